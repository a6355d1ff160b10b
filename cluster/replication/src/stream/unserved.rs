//! Handles a catch-up that no leader serves although all peers are running, because every peer may
//! be waiting for the same messages.
//!
//! The replica then asks its peers in turn, as a [`repair`] does. Each peer sends the part that it
//! has, or reports which messages it has not fetched yet. All replicas thus get the longest copy,
//! and learn that no replica has the rest.
//!
//! The stream then reports the loss and continues, unless a replica has started without its files.
//! Such files may come back, for example when a forgotten volume is mounted, and if the stream had
//! continued in the meantime, its snapshots would then remove the messages from those files. The
//! side file `refilling.db` records across restarts that the files are missing.
//!
//! Invariant: messages are given up only when no other member or assigned peer has fetched them
//! either. In addition, either no files can come back, or an operator has removed a peer or
//! accepted the loss.

use super::repair::{self, UnfetchedByPeer, UnfetchedRange};
use super::transfer::SyncRequest;
use super::{StreamReplica, has_new_files};
use crate::entries::stream::StreamOp;
use crate::turn::ReplicaTurn;
use cluster_raft::types::PeerId;
use jetstream::shard::Level;
use jetstream_api::config::StorageType;
use jetstream_api::message::Incoming;
use jetstream_api::problem::Kind;
use jetstream_api::types::StreamSequence;
use jetstream_disk::{SideFile, remove_file_if_exists, write_new};
use jetstream_store::deletes::ReplicatedState;
use jetstream_stream::loss_acceptance;
use jetstream_util::time::Time;
use std::path::PathBuf;

/// How long a replica waits for a leader before it asks its peers. This is longer than an election
/// timeout.
const ASK_PEERS_AFTER: Time = Time::from_secs(10);

/// The state of a catch-up that has no leader, and that asks the other peers instead.
#[derive(Default)]
pub(super) struct UnservedCatchUp {
    /// When the replica begins to ask its peers.
    asks_from: Time,
    peers: Vec<PeerId>,
    /// The peer that was asked last.
    asked: Option<PeerId>,
    unfetched: UnfetchedByPeer,
    loss: Option<Loss>,
}

/// Messages that no replica has.
struct Loss {
    first: u64,
    last: u64,
    /// The value of [`loss_acceptance`] when this loss was detected. An operator set that value for
    /// an earlier loss, so only a different value accepts this loss.
    earlier: Option<String>,
    consent: Option<Consent>,
}

/// The reason why a stream may continue without the lost messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consent {
    /// No replica is missing its files, or an operator has removed the peer that had the messages.
    Implied,
    /// An operator has accepted this specific loss, so the loss is not reported as a problem.
    Given,
}

impl UnservedCatchUp {
    /// Chooses the peer for the next request: `preferred`, or else the next peer in turn. Returns
    /// `None` if no peer is to be asked now. A replica that is waiting for the operator sends no
    /// requests, so that other streams can use the shard's limited number of requests.
    pub(super) fn ask_next(&mut self, preferred: Option<PeerId>, now: Time) -> Option<PeerId> {
        let asks =
            self.asks_from <= now && self.loss.as_ref().is_none_or(|it| it.consent.is_some());
        let next = if asks { repair::next_peer(&self.peers, self.asked) } else { None };
        self.asked = preferred.or(next);
        self.unfetched.forget(self.asked);
        self.asked
    }

    /// Records the reply of the peer that was asked.
    pub(super) fn declined(&mut self, unfetched: UnfetchedRange) {
        if let Some(peer) = self.asked {
            self.unfetched.insert(peer, unfetched);
        }
    }
}

impl StreamReplica {
    /// Records that the store's files are missing, or recalls this fact from an earlier run. Call
    /// this before the store is made to match `snapshot`.
    pub(super) fn record_missing_files(
        &mut self,
        snapshot: &ReplicatedState,
        cx: &mut ReplicaTurn<'_>,
    ) {
        let stream = cx.entry.stream();
        let is_behind = stream.last_sequence() < snapshot.last;
        let is_on_disk = stream.config().storage == StorageType::File;
        if self.misses_files || !self.is_restart || !is_behind || !is_on_disk {
            return;
        }

        let (disk, path) = (cx.engine.files.disk().as_ref(), self.refilling_file(cx));
        if !has_new_files(stream) {
            // If the check fails, assume that `refilling.db` exists.
            self.misses_files = !matches!(disk.try_exists(&path), Ok(false));
            return;
        }
        self.misses_files = true;
        // The file is not synced, because a server that has lost its disk writes such a file for
        // every stream.
        if let Err(error) = write_new(disk, &path, &SideFile::Refilling.encode(&[])) {
            cx.engine.out.log(Level::Warn, &format!("Could not write {}: {error}", path.display()));
        }
    }

    /// Records that the replica has caught up, and no longer needs its former files.
    pub(super) fn forget_missing_files(&mut self, cx: &mut ReplicaTurn<'_>) {
        let path = self.refilling_file(cx);
        if std::mem::take(&mut self.misses_files)
            && let Err(error) = remove_file_if_exists(cx.engine.files.disk().as_ref(), &path)
        {
            cx.engine
                .out
                .log(Level::Warn, &format!("Could not remove {}: {error}", path.display()));
        }
    }

    fn refilling_file(&self, cx: &ReplicaTurn<'_>) -> PathBuf {
        SideFile::Refilling.path(&cx.engine.files.stream_dir(&self.account, &self.name))
    }

    /// Returns whether the replica waits for a catch-up that no leader serves.
    pub(super) fn is_unserved(&self, cx: &ReplicaTurn<'_>) -> bool {
        self.phase.catch_up().is_some() && self.failure().is_none() && !self.is_served(cx)
    }

    /// Returns the first and the last sequence that the replica is waiting for, if no peer has
    /// these messages either.
    pub(super) fn missing_everywhere(&self) -> Option<(u64, u64)> {
        let loss = self.phase.catch_up()?.unserved.as_ref()?.loss.as_ref()?;
        Some((loss.first, loss.last))
    }

    /// Returns the last sequence of a peer's request that this replica can send during its own
    /// catch-up, or `None` if the replica can send nothing.
    pub(crate) fn fetched_part(
        &self,
        request: &SyncRequest,
        cx: &ReplicaTurn<'_>,
    ) -> Option<StreamSequence> {
        // Send nothing while RAFT events are pending, because one of them may be a snapshot that is
        // in the log but has not been applied to the store yet.
        if !self.is_unserved(cx) || cx.group.may_have_events() {
            return None;
        }
        // Count the log's snapshot as applied. RAFT does so only after the catch-up, but the store
        // has made the snapshot's removals before the catch-up started.
        let raft = cx.group.raft()?;
        let followed = raft.progress().1.max(raft.log_start().index);
        let last = cx.entry.stream().last_sequence().get().min(request.last_seq);
        (followed.0 >= request.min_applied && last >= request.first_seq)
            .then(|| StreamSequence::new(last))
    }

    /// Runs the periodic check of a catch-up without a leader. Returns `true` if the replica has
    /// just stopped asking its peers, whose transfers are not rate-limited.
    pub(super) fn check_unserved(&mut self, cx: &mut ReplicaTurn<'_>) -> bool {
        let peers = if self.is_unserved(cx) { self.other_peers(cx) } else { None };
        let peers = peers.filter(|all| all.iter().all(|peer| cx.facts.has_extensions(*peer)));
        let Some(catch_up) = self.phase.catch_up_mut() else { return false };
        let Some(peers) = peers else {
            return catch_up.unserved.take().is_some_and(|it| it.asks_from <= cx.time);
        };

        let asks_from = cx.time + ASK_PEERS_AFTER;
        let unserved = catch_up
            .unserved
            .get_or_insert_with(|| UnservedCatchUp { asks_from, ..UnservedCatchUp::default() });
        unserved.peers = peers;
        unserved.unfetched.expire(cx.time);

        // Give up messages only if the assignments are current, because an outdated assignment may
        // omit a peer that has the messages.
        if unserved.asks_from <= cx.time
            && !catch_up.transfer.has_entries()
            && cx.facts.trusts_assignments(false, cx.changes)
            && let Some((first, last, consent)) = self.review_loss(cx)
        {
            self.give_up(first, last, consent, cx);
        }
        false
    }

    /// Records a loss if no peer has the messages that the catch-up still needs. If the stream may
    /// now continue without them, returns their first and last sequence and the reason why it may.
    fn review_loss(&mut self, cx: &ReplicaTurn<'_>) -> Option<(u64, u64, Consent)> {
        let assignment = &cx.facts.assignments.stream(&self.account, &self.name)?.assignment;
        let config = &assignment.stream.config;
        let catch_up = self.phase.catch_up_mut()?;
        let first = cx.entry.stream().last_sequence().next().get();
        let last = catch_up.last.get();
        let unserved = catch_up.unserved.as_mut()?;

        let is_missing = first <= last && unserved.unfetched.covers(&unserved.peers, first, last);
        let accepted = loss_acceptance(config);
        if is_missing && unserved.loss.is_none() {
            unserved.loss = Some(Loss { first, last, earlier: accepted.clone(), consent: None });
        }

        let loss = unserved.loss.as_mut()?;
        let is_implied = !(self.misses_files || unserved.unfetched.has_missing_files())
            || assignment.group.desired.as_ref().is_some_and(|it| !it.removed.is_empty());
        loss.consent = if accepted.is_some() && accepted != loss.earlier {
            Some(Consent::Given)
        } else {
            is_implied.then_some(Consent::Implied)
        };
        if is_missing { Some((first, last, loss.consent?)) } else { None }
    }

    /// Ends the catch-up with a gap, as if a leader had removed these messages.
    fn give_up(&mut self, first: u64, last: u64, consent: Consent, cx: &mut ReplicaTurn<'_>) {
        let gap = StreamOp::Gap { first, count: (last - first).saturating_add(1) };
        let payload = match gap.encode() {
            Ok(payload) => payload,
            Err(error) => return self.fail(error.to_string(), cx),
        };
        self.close_request(cx);
        self.transfer_received(&Incoming { payload, ..Incoming::default() }, cx);

        let cause = format!("No replica has its messages from {first} to {last}.");
        let text =
            format!("JetStream stream {} is resuming after data loss. {cause}", self.label());
        cx.engine.out.log(Level::Error, &text);
        if consent == Consent::Implied {
            cx.entry.stream_mut().record_damage(Kind::MessagesLost, cause);
        }
        if cx.group.raft().is_some_and(|raft| raft.leader().is_none()) {
            cx.with_raft(|raft, time, _| raft.campaign(time));
        }
    }
}
