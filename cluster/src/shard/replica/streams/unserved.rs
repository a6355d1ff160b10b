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

use super::catchup::SyncRequest;
use super::repair::{self, UnfetchedByPeer, UnfetchedRange};
use super::{StreamReplica, has_new_files};
use crate::entries::stream::StreamOp;
use crate::shard::ClusterContext;
use crate::shard::replica::checks;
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
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(stream) = cx.engine.stream(self.stream) else { return };
        let is_behind = stream.last_sequence() < snapshot.last;
        let is_on_disk = stream.config().storage == StorageType::File;
        if self.misses_files || !self.is_restart || !is_behind || !is_on_disk {
            return;
        }

        let (disk, path) = (cx.engine.disk().as_ref(), self.refilling_file(cx));
        if !has_new_files(stream) {
            // If the check fails, assume that `refilling.db` exists.
            self.misses_files = !matches!(disk.try_exists(&path), Ok(false));
            return;
        }
        self.misses_files = true;
        // The file is not synced, because a server that has lost its disk writes such a file for
        // every stream.
        if let Err(error) = write_new(disk, &path, &SideFile::Refilling.encode(&[])) {
            cx.out.log(Level::Warn, &format!("Could not write {}: {error}", path.display()));
        }
    }

    /// Records that the replica has caught up, and no longer needs its former files.
    pub(super) fn forget_missing_files(&mut self, cx: &mut ClusterContext<'_>) {
        let path = self.refilling_file(cx);
        if std::mem::take(&mut self.misses_files)
            && let Err(error) = remove_file_if_exists(cx.engine.disk().as_ref(), &path)
        {
            cx.out.log(Level::Warn, &format!("Could not remove {}: {error}", path.display()));
        }
    }

    fn refilling_file(&self, cx: &ClusterContext<'_>) -> PathBuf {
        SideFile::Refilling.path(&cx.engine.files().stream_dir(&self.account, &self.name))
    }

    /// Returns whether the replica waits for a catch-up that no leader serves.
    pub(super) fn is_unserved(&self, cx: &ClusterContext<'_>) -> bool {
        self.phase.catch_up().is_some_and(|it| !it.is_repair())
            && self.failure().is_none()
            && !self.is_served(cx)
    }

    /// Returns the first and the last sequence that the replica is waiting for, if no peer has
    /// these messages either.
    pub(super) fn missing_everywhere(&self) -> Option<(u64, u64)> {
        let loss = self.phase.catch_up()?.unserved.as_ref()?.loss.as_ref()?;
        Some((loss.first, loss.last))
    }

    /// Returns the last sequence of a peer's request that this replica can send during its own
    /// catch-up, or `None` if the replica can send nothing.
    pub(in crate::shard::replica) fn fetched_part(
        &self,
        request: &SyncRequest,
        cx: &ClusterContext<'_>,
    ) -> Option<StreamSequence> {
        // Send nothing while RAFT events are pending, because one of them may be a snapshot that is
        // in the log but has not been applied to the store yet.
        if !self.is_unserved(cx) || cx.groups.has_events() {
            return None;
        }
        // Count the log's snapshot as applied. RAFT does so only after the catch-up, but the store
        // has made the snapshot's removals before the catch-up started.
        let raft = cx.groups.raft(self.id)?;
        let followed = raft.progress().1.max(raft.log_start().index);
        let last = cx.engine.stream(self.stream)?.last_sequence().get().min(request.last_seq);
        (followed.0 >= request.min_applied && last >= request.first_seq)
            .then(|| StreamSequence::new(last))
    }

    /// Runs the periodic check of a catch-up without a leader. Returns `true` if the replica has
    /// just stopped asking its peers, whose transfers are not rate-limited.
    pub(super) fn check_unserved(&mut self, cx: &mut ClusterContext<'_>) -> bool {
        let peers = if self.is_unserved(cx) { self.other_peers(cx) } else { None };
        let peers = peers.filter(|all| all.iter().all(|peer| cx.has_extensions(*peer)));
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
            && !catch_up.has_entries()
            && checks::trusts_assignments(false, cx)
            && let Some((first, last, consent)) = self.review_loss(cx)
        {
            self.give_up(first, last, consent, cx);
        }
        false
    }

    /// Records a loss if no peer has the messages that the catch-up still needs. If the stream may
    /// now continue without them, returns their first and last sequence and the reason why it may.
    fn review_loss(&mut self, cx: &ClusterContext<'_>) -> Option<(u64, u64, Consent)> {
        let assignment = &cx.meta.assignments().stream(&self.account, &self.name)?.assignment;
        let config = &assignment.stream.config;
        let catch_up = self.phase.catch_up_mut()?;
        let first = cx.engine.stream(self.stream)?.last_sequence().next().get();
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
    fn give_up(&mut self, first: u64, last: u64, consent: Consent, cx: &mut ClusterContext<'_>) {
        let gap = StreamOp::Gap { first, count: (last - first).saturating_add(1) };
        let payload = match gap.encode() {
            Ok(payload) => payload,
            Err(error) => return self.fail(error.to_string(), cx),
        };
        self.close_inbox(cx);
        self.catch_up_received(&Incoming { payload, ..Incoming::default() }, cx);

        let cause = format!("No replica has its messages from {first} to {last}.");
        let text =
            format!("JetStream stream {} is resuming after data loss. {cause}", self.label());
        cx.out.log(Level::Error, &text);
        if consent == Consent::Implied {
            cx.record_damage(self.stream, Kind::MessagesLost, cause);
        }
        if cx.groups.raft(self.id).is_some_and(|raft| raft.leader().is_none()) {
            cx.with_raft(self.id, |raft, time, _| raft.campaign(time));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Kind;
    use crate::shard::tests::balancing::slow;
    use crate::shard::tests::lost_peers::{lose, reports, stored_on};
    use crate::shard::tests::rejoin::remove;
    use crate::shard::tests::script::numbers;
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_disk::{Disk, Durability};
    use serde_json::json;
    use std::path::Path;

    #[test]
    #[ignore = "long"]
    fn new_peers_wait_for_the_most_complete_copy_after_losing_the_original_replica() {
        let mut cluster = slow(5, 1);
        let source = cluster.leading("S");
        cluster.begin_edit(json!({ "num_replicas": 3 }));
        cluster.mute(&["$JSC.SYNC."]);
        cluster.seconds(5);
        let [ahead, behind] = cluster.followers("S")[..] else { panic!("not two new peers") };
        cluster.make_meta_leader(behind);
        cluster.mute(&[]);
        cluster.drop_messages("$JSC.R.", Some(behind));
        cluster.run_until(|cluster| stored_on(cluster, ahead) > 0);

        lose(&mut cluster, source);
        let copied = stored_on(&cluster, ahead);
        cluster.stop(ahead);
        cluster.drop_nothing();
        cluster.seconds(40);
        assert_eq!(stored_on(&cluster, behind), 0, "{}", cluster.log());

        cluster.start(ahead);
        cluster.seconds(30);
        cluster.converge();
        assert_eq!(cluster.content("S").len() as u64, copied);
        assert_eq!(reports(&mut cluster, Kind::MessagesLost), copied < 200);
        assert_eq!(cluster.send("s.a", "", "next")["seq"], 201);
    }

    /// Regression test: all three replicas were "catching up" permanently, and nothing reported the
    /// reason.
    #[test]
    fn stream_without_files_on_any_replica_is_unavailable_until_loss_accepted_is_set() {
        for dir in ["/js/A/streams/S", "/js/A/streams/S/msgs"] {
            let mut cluster =
                TestCluster::with_stream(json!({ "metadata": { "loss_accepted": "old" } }));
            cluster.fill(0..10);
            cluster.discard_log(Some("S"));
            for server in 0..3 {
                cluster.stop(server);
                remove(&cluster, server, dir);
            }
            (0..3).for_each(|server| cluster.start(server));
            cluster.seconds(40);
            for server in 0..3 {
                let problem = cluster.health_problem(server).unwrap_or_default();
                assert!(problem.contains("no replica has the messages from 1 to 10"), "{problem}");
                assert!(cluster.findings(server).contains(&Kind::StreamUnavailable));
            }

            cluster.begin_edit(json!({ "metadata": { "loss_accepted": "new" } }));
            cluster.converge();
            assert_eq!(cluster.send("s.a", "", "10")["seq"], 11);
            assert_eq!(cluster.content("S"), numbers(10..11));
        }
    }

    /// Server 0 loses its files and fetches the part of the stream that the other servers have. At
    /// the second startup, therefore, no server has an empty store.
    #[test]
    #[ignore = "long"]
    fn lost_messages_stay_reported_across_restarts_while_one_replica_has_no_files() {
        let mut cluster = with_torn_ends(1);
        remove(&cluster, 0, "/js/A/streams/S");
        (0..3).for_each(|server| cluster.start(server));
        for _ in 0..2 {
            cluster.seconds(60);
            for server in 0..3 {
                let problem = cluster.health_problem(server).unwrap_or_default();
                assert!(problem.contains("no replica has the messages from 10 to 10"), "{problem}");
            }
            cluster.restart_all(false);
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_stream_whose_end_is_damaged_on_all_replicas_reports_the_loss_and_continues() {
        let mut cluster = with_torn_ends(0);
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(40);
        cluster.converge();
        assert!(reports(&mut cluster, Kind::MessagesLost));
        assert_eq!(cluster.send("s.a", "", "10")["seq"], 11);
        assert_eq!(cluster.content("S"), [numbers(0..9), numbers(10..11)].concat());
    }

    /// Three stopped servers with ten messages. On the servers numbered `first` and higher, the
    /// last message is truncated.
    fn with_torn_ends(first: usize) -> TestCluster {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..10);
        cluster.discard_log(Some("S"));
        (0..3).for_each(|server| cluster.stop(server));
        for server in first..3 {
            let disk = cluster.disk(server);
            let block = Path::new("/js/A/streams/S/msgs/1.blk");
            let bytes = disk.read(block).expect("a block");
            disk.write_atomic(block, &bytes[..bytes.len() - 5], Durability::Synced).expect("cut");
            disk.remove_file(&block.with_file_name("index.db")).expect("an index");
        }
        cluster
    }
}
