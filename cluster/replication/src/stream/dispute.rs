//! Decides which replica is wrong when [digests](super::digest) differ.
//!
//! A follower whose hash differs from its leader's publishes that hash as a [`Vote`]. A replica that
//! hears of a hash other than its own publishes its own too.
//!
//! ```text
//! $JSC.DIGEST    {account, stream, part, peer, hash, start}
//! ```
//!
//! | A replica | is | and so |
//! |---|---|---|
//! | whose hash a majority shares | right | serves as before |
//! | against whose hash a majority agrees | *outvoted* | is suspect, and also gives up its leadership and its consumers |
//! | that follows, and differs without any majority | *suspect* | answers no direct gets, and is unhealthy |
//!
//! Invariant: a replica stays suspect until the disputed sequences have matched in a later
//! comparison, or have been removed. A replica that starts later than a peer never had some of
//! them, so only a comparison clears it. Nothing is discarded because of a vote.
//!
//! `suspect.db` keeps the suspicion across a restart. The file is not synced, because the shard
//! must not wait for the disk. If a power loss takes it, the next comparison finds the difference
//! again.

use super::StreamReplica;
use super::digest::Digest;
use crate::turn::ReplicaTurn;
use cluster_meta::group::peer_of;
use cluster_raft::types::PeerId;
use jetstream::shard::Level;
use jetstream_api::config::StorageType;
use jetstream_api::types::StreamSequence;
use jetstream_disk::{SideFile, remove_file_if_exists, write_new};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

/// The subject of votes in the system account.
pub const SUBJECT: &str = "$JSC.DIGEST";

/// A replica's hash of a disputed part.
#[derive(Deserialize, Serialize)]
pub(crate) struct Vote {
    pub account: String,
    pub stream: String,
    part: u64,
    peer: String,
    hash: u64,
    /// The replica's first sequence.
    start: u64,
}

/// The content of `suspect.db`.
#[derive(Deserialize, Serialize, PartialEq, Eq)]
struct Suspicion {
    /// The RAFT group. The suspicion is void in a later group, whose members copy this replica.
    group: String,
    first: u64,
    last: u64,
    is_outvoted: bool,
    starts_late: bool,
}

/// What a replica knows about differences from its peers.
#[derive(Default)]
pub(super) struct Dispute {
    /// The part to which `votes` refer.
    part: u64,
    votes: BTreeMap<PeerId, u64>,
    /// The lowest first sequence of the voters.
    earliest_start: Option<u64>,
    /// The first and the last sequence between which this replica may be wrong.
    suspect: Option<(StreamSequence, StreamSequence)>,
    /// Invariant: set only while the replica is suspect.
    is_outvoted: bool,
    /// Whether a peer had messages before this replica's first. Set only while the replica is
    /// suspect.
    starts_late: bool,
    saved: Option<Suspicion>,
}

impl Dispute {
    /// Records a hash. Returns whether the peer had not voted on the part yet.
    fn record(&mut self, part: u64, peer: PeerId, hash: u64) -> bool {
        if std::mem::replace(&mut self.part, part) != part {
            self.votes.clear();
            self.earliest_start = None;
        }
        self.votes.insert(peer, hash).is_none()
    }

    /// Draws the conclusion from the votes of a group of `size` members, if a majority agrees.
    fn count(&mut self, own: Digest, size: usize) {
        let hashes = || self.votes.values().copied();
        let majority = hashes().find(|hash| hashes().filter(|it| it == hash).count() > size / 2);
        if majority.is_none() {
            return;
        }
        if majority == own.hash {
            self.clear(own.first, own.last);
        } else {
            self.mark(own);
            self.is_outvoted = true;
        }
    }

    fn mark(&mut self, part: Digest) {
        let (first, last) = self.suspect.unwrap_or((part.first, part.first));
        self.suspect = Some((first.min(part.first), last.max(part.last)));
    }

    /// Records that the replica is right about these sequences. Parts are compared in ascending
    /// order, so only the start of the suspect range can advance.
    fn clear(&mut self, first: StreamSequence, last: StreamSequence) {
        if let Some((from, to)) = self.suspect
            && first <= from
        {
            self.suspect = (last < to).then(|| (from.max(last.next()), to));
            self.is_outvoted &= self.suspect.is_some();
            self.starts_late &= self.suspect.is_some();
        }
    }
}

impl StreamReplica {
    /// Whether the replica's messages differ from its peers', and may be the wrong ones.
    pub fn is_suspect(&self) -> bool {
        self.progress.dispute.suspect.is_some()
    }

    /// Whether a majority of the replicas agrees on other messages than this replica has.
    pub(super) fn is_outvoted(&self) -> bool {
        self.progress.dispute.is_outvoted
    }

    /// Takes over the suspicion that an earlier run has saved.
    pub(crate) fn recall_suspicion(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some(path) = self.suspect_file(cx) else { return };
        let Some(file) = cx.engine.files.disk().read_if_exists(&path).transpose() else { return };
        let decode = |file: Vec<u8>| -> io::Result<Suspicion> {
            Ok(serde_json::from_slice(SideFile::Suspect.decode(&file)?)?)
        };
        match file.and_then(decode) {
            Ok(saved) => {
                let dispute = &mut self.progress.dispute;
                if saved.group == self.group {
                    dispute.suspect = Some((saved.first.into(), saved.last.into()));
                    dispute.is_outvoted = saved.is_outvoted;
                    dispute.starts_late = saved.starts_late;
                }
                dispute.saved = Some(saved);
            }
            Err(error) => {
                cx.engine
                    .out
                    .log(Level::Warn, &format!("Could not read {}: {error}", path.display()));
                // The next comparison finds the difference again, and writes a new file.
                if error.kind() == io::ErrorKind::InvalidData {
                    let _ = remove_file_if_exists(cx.engine.files.disk().as_ref(), &path);
                }
            }
        }
        if self.is_outvoted() && !cx.work.unreadable.contains(&self.id) {
            cx.work.unreadable.push_back(self.id);
        }
    }

    /// Writes or removes `suspect.db`, if the suspicion has changed.
    fn save_suspicion(&mut self, cx: &mut ReplicaTurn<'_>) {
        let dispute = &self.progress.dispute;
        let current = dispute.suspect.map(|(first, last)| Suspicion {
            group: self.group.clone(),
            first: first.get(),
            last: last.get(),
            is_outvoted: dispute.is_outvoted,
            starts_late: dispute.starts_late,
        });
        if current == dispute.saved {
            return;
        }
        let Some(path) = self.suspect_file(cx) else { return };

        let disk = cx.engine.files.disk().as_ref();
        let saved = match &current {
            Some(current) => write_new(
                disk,
                &path,
                &SideFile::Suspect.encode(json!(current).to_string().as_bytes()),
            ),
            None => remove_file_if_exists(disk, &path).map(drop),
        };
        if let Err(error) = saved {
            cx.engine.out.log(Level::Warn, &format!("Could not write {}: {error}", path.display()));
        }
        self.progress.dispute.saved = current;
    }

    /// Returns `None` for a stream in memory, whose replica is copied again after a restart.
    fn suspect_file(&self, cx: &ReplicaTurn<'_>) -> Option<PathBuf> {
        let path =
            || SideFile::Suspect.path(&cx.engine.files.stream_dir(&self.account, &self.name));
        (cx.entry.stream().config().storage == StorageType::File).then(path)
    }

    /// Compares a follower's digest with its leader's `hash`.
    pub(super) fn compare_digest(&mut self, part: u64, hash: u64, cx: &mut ReplicaTurn<'_>) {
        if self.leads() {
            return;
        }
        let Some((digest, matches)) = self.progress.digest.compare(part, hash) else { return };
        cx.work.repairs.compared += 1;
        cx.work.repairs.mismatched += u64::from(!matches);
        if matches {
            self.progress.dispute.clear(digest.first, digest.last);
        } else {
            self.progress.dispute.mark(digest);
            self.report_difference("its leader", digest, cx);
        }

        // Votes may have arrived before this replica had its hash.
        if !matches || self.progress.dispute.part == part {
            self.vote(part, cx);
        }
        self.save_suspicion(cx);
    }

    /// Handles another replica's vote.
    pub(crate) fn vote_received(&mut self, vote: &Vote, cx: &mut ReplicaTurn<'_>) {
        let is_member = |peer: &PeerId| *peer != cx.facts.own && cx.group.peers().contains(peer);
        if let Some(peer) = peer_of(&vote.peer).filter(is_member) {
            let dispute = &mut self.progress.dispute;
            dispute.record(vote.part, peer, vote.hash);
            dispute.earliest_start = dispute.earliest_start.into_iter().chain([vote.start]).min();
            self.vote(vote.part, cx);
        }
    }

    /// Publishes this replica's hash of a disputed part once, and counts the votes.
    fn vote(&mut self, part: u64, cx: &mut ReplicaTurn<'_>) {
        let Some(digest) = self.progress.digest.result(part) else { return };
        let Some(hash) = digest.hash else { return };
        if self.progress.dispute.record(part, cx.facts.own, hash) {
            let (account, stream) = (self.account.clone(), self.name.clone());
            let (peer, start) = (cx.facts.own.to_string(), digest.start.get());
            let vote = Vote { account, stream, part, peer, hash, start };
            cx.engine.out.send_system(SUBJECT, json!(vote).to_string().as_bytes());
        }

        let was_outvoted = self.is_outvoted();
        let leads = self.leads();
        let dispute = &mut self.progress.dispute;
        let starts_late = dispute.earliest_start.is_some_and(|it| it < digest.start.get());
        // Before the vote, the missing messages of a follower have counted as removed.
        if starts_late && !leads {
            dispute.mark(digest);
        }
        dispute.count(digest, cx.group.peers().len());
        dispute.starts_late |= starts_late && dispute.suspect.is_some();
        if self.is_outvoted() && !was_outvoted {
            self.report_difference("the majority of its replicas", digest, cx);
            if !cx.work.unreadable.contains(&self.id) {
                cx.work.unreadable.push_back(self.id);
            }
        }
        self.save_suspicion(cx);
        cx.work.checks.watch(self.id);
    }

    /// Ends the suspicion of messages that have been removed, and makes an outvoted leader transfer
    /// its leadership.
    pub(super) fn check_dispute(&mut self, cx: &mut ReplicaTurn<'_>) {
        if !self.is_suspect() {
            return;
        }
        if !self.progress.dispute.starts_late {
            let removed = cx.entry.stream().state().first_seq.previous();
            self.progress.dispute.clear(StreamSequence::ZERO, removed);
        }
        self.save_suspicion(cx);
        if self.is_outvoted()
            && self.leads()
            && let Some(successor) = cx.ready_successor(true, true)
        {
            self.hand_over(Some(successor), cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_meta::nodes::peer_id;

    fn part(first: u64, last: u64) -> Digest {
        Digest { hash: Some(1), first: first.into(), last: last.into(), ..Digest::default() }
    }

    #[test]
    fn only_a_majority_decides_about_a_follower_that_differs() {
        for (others, size, is_suspect, is_outvoted) in [
            (&[2][..], 2, true, false),
            (&[2], 3, true, false),
            (&[2, 3], 3, true, false),
            (&[2, 2], 3, true, true),
            (&[2, 1], 3, false, false),
            (&[2, 2, 1], 5, true, false),
        ] {
            let mut dispute = Dispute::default();
            dispute.mark(part(1, 9));
            for (peer, hash) in [1].iter().chain(others).enumerate() {
                dispute.record(7, peer_id(&peer.to_string()), *hash);
            }
            dispute.count(part(1, 9), size);
            let found = (dispute.suspect.is_some(), dispute.is_outvoted);
            assert_eq!(found, (is_suspect, is_outvoted), "{others:?} of {size}");
        }
    }

    #[test]
    fn suspicion_ends_only_when_the_whole_range_has_matched() {
        let mut dispute = Dispute::default();
        dispute.mark(part(5, 9));
        for (first, last, is_suspect) in [(6, 20, true), (1, 3, true), (4, 7, true), (8, 9, false)]
        {
            dispute.clear(StreamSequence::new(first), StreamSequence::new(last));
            assert_eq!(dispute.suspect.is_some(), is_suspect, "{first} to {last}");
        }
    }
}
