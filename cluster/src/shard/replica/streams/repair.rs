//! Repairs a damaged replica from its peers.
//!
//! A repair is a catch-up for only the lost range. The replica applies no entries meanwhile, and a
//! peer answers only when it has applied at least as many entries. The peer therefore has no
//! message that this replica has deleted.
//!
//! The replica asks its peers in turn: the leader on the sync subject, which a Go server also
//! understands, and the other peers on `$JSC.REPAIR.<peer id>`. Replicas that are damaged in
//! different places can therefore repair each other without a leader.
//!
//! A lagging peer may itself be waiting for this replica, which does not lead while it is damaged.
//! Such a peer therefore reports which messages it cannot supply, even after it has applied its
//! whole log. If the peer is catching up and the group has no leader, the peer continues from this
//! replica's store, and can then supply the rest.
//!
//! Invariant: a sequence counts as unrecoverable only when none of the other members and assigned
//! peers has the message, because each of them has also lost it or has not fetched it yet.

use super::StreamReplica;
use super::catchup::SyncRequest;
use crate::entries::stream::StreamOp;
use crate::meta::group::peer_of;
use crate::shard::ClusterContext;
use bytes::Bytes;
use cluster_raft::types::PeerId;
use jetstream::shard::{ClientId, Level};
use jetstream_api::message::Outgoing;
use jetstream_api::problem::Kind;
use jetstream_api::types::StreamSequence;
use jetstream_stream::{Repairs, Stream};
use jetstream_util::time::Time;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the subjects on which followers receive repair requests.
pub(crate) const PREFIX: &str = "$JSC.REPAIR.";
/// The maximum number of sequences that one request spans.
const SPAN: u64 = 4_096;
/// The first byte of a message in which a peer reports that it has also lost a sequence. No log
/// contains this operation.
const ALSO_LOST: u8 = 0xff;
/// The first byte of a message with the first and the last sequence that a peer has not fetched
/// yet. These messages are neither in the peer's store nor in its log. The final byte is 1 if the
/// peer's files may come back.
const UNFETCHED: u8 = 0xfe;
/// How long an [`UNFETCHED`] reply is valid, which is long enough to ask all peers. The reply
/// expires because its sender may fetch the messages from another peer.
const UNFETCHED_FOR: Time = Time::from_secs(10);

/// Counters of repairs and the scrub since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// The number of times that a replica was found damaged.
    pub damaged: u64,
    /// The number of messages restored from peers.
    pub restored: u64,
    /// The number of messages that all replicas had lost.
    pub unrecoverable: u64,
    /// The number of bytes that the scrub has read.
    pub scrubbed_bytes: u64,
    /// The number of stream parts whose digests a follower has compared with its leader's digests.
    pub compared: u64,
    /// The number of compared parts whose digests differed from the leader's digests.
    pub mismatched: u64,
}

impl RepairCounts {
    /// Returns the sum of two shards' counters.
    #[must_use]
    pub fn with_shard(self, other: RepairCounts) -> RepairCounts {
        RepairCounts {
            damaged: self.damaged + other.damaged,
            restored: self.restored + other.restored,
            unrecoverable: self.unrecoverable + other.unrecoverable,
            scrubbed_bytes: self.scrubbed_bytes + other.scrubbed_bytes,
            compared: self.compared + other.compared,
            mismatched: self.mismatched + other.mismatched,
        }
    }
}

/// A repair in progress.
#[derive(Default)]
pub(crate) struct Repair {
    /// The peer that was asked last.
    pub peer: Option<PeerId>,
    /// The first sequence of the last request. When that message has been restored or given up, the
    /// next request is due.
    pub asked_from: StreamSequence,
    /// For each lost sequence, the peers that have also lost it.
    also_lost: BTreeMap<StreamSequence, BTreeSet<PeerId>>,
    /// The ranges that peers in a catch-up have not fetched yet.
    unfetched: UnfetchedByPeer,
    pub restored: u64,
    unrecoverable: u64,
}

/// A peer's latest [`UNFETCHED`] reply.
pub(super) struct UnfetchedRange {
    first: u64,
    last: u64,
    /// Whether the peer has started without its files.
    misses_files: bool,
    expires: Time,
}

impl UnfetchedRange {
    fn encode(first: u64, last: u64, misses_files: bool) -> Bytes {
        let misses_files = [u8::from(misses_files)];
        [&[UNFETCHED][..], &first.to_le_bytes(), &last.to_le_bytes(), &misses_files].concat().into()
    }

    pub(super) fn decode(payload: &[u8], now: Time) -> Option<UnfetchedRange> {
        let [UNFETCHED, range @ .., misses_files] = payload else { return None };
        let (first, last) = range.split_first_chunk::<8>()?;
        Some(UnfetchedRange {
            first: u64::from_le_bytes(*first),
            last: u64::from_le_bytes(last.try_into().ok()?),
            misses_files: *misses_files != 0,
            expires: now + UNFETCHED_FOR,
        })
    }
}

/// The range that each peer last reported as not fetched yet.
#[derive(Default)]
pub(super) struct UnfetchedByPeer(BTreeMap<PeerId, UnfetchedRange>);

impl UnfetchedByPeer {
    pub(super) fn insert(&mut self, peer: PeerId, unfetched: UnfetchedRange) {
        self.0.insert(peer, unfetched);
    }

    /// Drops the reply of a peer that is being asked again, because a peer stays silent while it
    /// stores the messages that it has fetched.
    pub(super) fn forget(&mut self, peer: Option<PeerId>) {
        self.0.retain(|other, _| Some(*other) != peer);
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.0.retain(|_, it| now < it.expires);
    }

    /// Returns whether none of the `peers` has fetched any sequence from `first` to `last`.
    pub(super) fn covers(&self, peers: &[PeerId], first: u64, last: u64) -> bool {
        self.common_to(peers).is_some_and(|(from, to)| from <= first && last <= to)
    }

    /// Returns whether any peer has started without its files.
    pub(super) fn has_missing_files(&self) -> bool {
        self.0.values().any(|it| it.misses_files)
    }

    /// Returns the first and the last sequence that none of the `peers` has fetched, or `None` if a
    /// peer has not replied. Without peers, the range covers all sequences.
    fn common_to(&self, peers: &[PeerId]) -> Option<(u64, u64)> {
        peers.iter().try_fold((0_u64, u64::MAX), |(first, last), peer| {
            self.0.get(peer).map(|it| (first.max(it.first), last.min(it.last)))
        })
    }
}

/// Returns the peer that follows `last` in the order of ids, wrapping around.
pub(super) fn next_peer(peers: &[PeerId], last: Option<PeerId>) -> Option<PeerId> {
    let peers = || peers.iter().copied();
    peers().filter(|peer| Some(*peer) > last).min().or(peers().min())
}

/// Returns the subject on which a follower receives repair requests.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Encodes the message in which a peer reports that it has also lost `sequence`.
pub(crate) fn also_lost(sequence: StreamSequence) -> Bytes {
    [&[ALSO_LOST][..], &sequence.get().to_le_bytes()].concat().into()
}

/// Returns the range of lost messages that a replica requests next, if any. If `is_up_to_date` is
/// false, the range ends at the replica's position, because replay restores the lost messages after
/// that position.
pub(crate) fn wanted(
    stream: &Stream,
    is_up_to_date: bool,
) -> Option<(StreamSequence, StreamSequence)> {
    let (first, last) = stream.lost()?;
    let last = last.min(StreamSequence::new(first.get().saturating_add(SPAN - 1)));
    let last = if is_up_to_date { last } else { last.min(stream.position()) };
    (first <= last).then_some((first, last))
}

impl Repair {
    /// Records the peer that gets the next request.
    pub(super) fn ask(&mut self, peer: Option<PeerId>) {
        self.peer = peer;
        self.unfetched.forget(peer);
    }

    /// Decodes the peer's replies into repairs. If the `others` (the remaining peers) are known,
    /// also gives up the messages that none of them can supply. For `is_up_to_date`, see
    /// [`wanted`].
    pub(crate) fn read(
        &mut self,
        stream: &mut Stream,
        sent: &[Bytes],
        others: Option<&[PeerId]>,
        is_up_to_date: bool,
        now: Time,
    ) -> Repairs {
        let sender = self.peer;
        self.unfetched.expire(now);

        let mut messages = Vec::new();
        let mut gone = Vec::new();
        for payload in sent {
            if let Some((peer, unfetched)) = sender.zip(UnfetchedRange::decode(payload, now)) {
                self.unfetched.insert(peer, unfetched);
                continue;
            }
            if let [ALSO_LOST, sequence @ ..] = &**payload
                && let Ok(sequence) = sequence.try_into().map(u64::from_le_bytes)
            {
                self.also_lost.entry(sequence.into()).or_default().extend(sender);
                if others.is_some_and(|all| all.iter().all(|peer| self.lacks(*peer, sequence)))
                    && stream.is_lost(sequence.into())
                {
                    self.unrecoverable += 1;
                    gone.push((sequence, 1));
                }
                continue;
            }

            match StreamOp::decode(payload) {
                Ok(StreamOp::Message(committed)) if committed.subject.is_empty() => {
                    gone.push((committed.after, 1))
                }
                Ok(StreamOp::Message(committed)) => messages.push(committed),
                Ok(StreamOp::Gap { first, count }) => gone.push((first, count)),
                _ => {}
            }
        }

        let mut repairs = Repairs { messages, gone, positions: None };
        if repairs.is_empty()
            && let Some((first, last)) = others.and_then(|all| self.unfetched.common_to(all))
        {
            let last = if is_up_to_date { last } else { last.min(stream.position().get()) };
            // If the store cannot list its lost messages, give up nothing.
            let Ok(lost) = stream.store().with(|store| store.lost_between(first, last)) else {
                return repairs;
            };
            self.unrecoverable += lost.len() as u64;
            if let Some((lowest, highest)) = lost.first().zip(lost.last()) {
                repairs.gone.push((*lowest, (highest - lowest).saturating_add(1)));
            }
        }
        repairs
    }

    /// Returns whether a peer has said that it cannot supply a message.
    fn lacks(&self, peer: PeerId, sequence: u64) -> bool {
        self.also_lost.get(&StreamSequence::new(sequence)).is_some_and(|it| it.contains(&peer))
            || self.unfetched.covers(&[peer], sequence, sequence)
    }
}

impl StreamReplica {
    /// Returns the peers that may have the messages that this replica has lost. Returns `None` if
    /// no repair is running or the log is not open.
    pub(super) fn repair_peers(&self, cx: &ClusterContext<'_>) -> Option<Vec<PeerId>> {
        if !self.phase.catch_up()?.is_repair() {
            return None;
        }
        self.other_peers(cx)
    }

    /// Returns the other servers that may have messages of the stream. Returns `None` if the log is
    /// not open or the stream is not assigned.
    pub(super) fn other_peers(&self, cx: &ClusterContext<'_>) -> Option<Vec<PeerId>> {
        let raft = cx.groups.raft(self.id)?;
        let group = &cx.meta.assignments().stream(&self.account, &self.name)?.assignment.group;

        // A peer that an operator has removed remains a RAFT member until a leader commits its
        // removal, and the group may have no leader before the repair.
        let is_removed = |peer: &PeerId| {
            !group.has(*peer) && group.desired.iter().any(|it| it.removed.contains(peer))
        };
        // Combine the RAFT members with the assigned peers. A peer has its copy before it becomes a
        // member and keeps the copy until it leaves the assignment, and this log may not name all
        // members.
        let mut peers = raft.members().peers.clone();
        peers.extend_from_slice(&group.peers);
        peers.retain(|peer| *peer != cx.own && !is_removed(peer));
        Some(peers)
    }

    /// Replies to a direct request that this replica is too far behind to serve, if the replica is
    /// itself waiting for a peer. The reply lists the messages that this replica cannot supply.
    pub(in crate::shard::replica) fn decline(
        &mut self,
        request: &SyncRequest,
        inbox: &[u8],
        cx: &mut ClusterContext<'_>,
    ) {
        if !request.is_repair() && !self.is_unserved(cx) {
            return;
        }
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        // The requested messages may be among the messages that this replica is about to store.
        if catch_up.has_entries() || !cx.engine.can_apply(self.stream) {
            return;
        }
        let Some(stream) = cx.engine.replica(self.stream) else { return };

        let mut replies: Vec<Bytes> = if catch_up.is_repair() {
            let last = request.last_seq.min(request.first_seq.saturating_add(SPAN - 1));
            let last = last.min(stream.position().get());
            let Ok(lost) = stream.store().with(|store| store.lost_between(request.first_seq, last))
            else {
                return;
            };
            lost.into_iter().map(StreamSequence::new).map(also_lost).collect()
        } else {
            if request.is_repair() {
                catch_up.damaged_peer = peer_of(&request.peer);
            }
            let first = stream.last_sequence().next().get();
            vec![UnfetchedRange::encode(first, catch_up.last.get(), self.misses_files)]
        };
        replies.push(Bytes::new());
        for reply in replies {
            cx.out.send(
                &cx.settings.system_account,
                ClientId::API,
                Outgoing::to_peer(inbox, &reply),
            );
        }
    }

    /// Starts the repair of a replica that has lost messages.
    pub(super) fn repair_if_damaged(&mut self, cx: &mut ClusterContext<'_>) {
        if self.failure().is_some() || !self.phase.is_applying() {
            return;
        }
        let is_up_to_date = self.is_up_to_date(cx);
        let stream = cx.engine.stream(self.stream);
        let Some(stream) = stream.filter(|stream| wanted(stream, is_up_to_date).is_some()) else {
            return;
        };
        let (first, last) = stream.lost().unwrap_or_default();

        let text = format!(
            "JetStream stream {} is damaged on this server between sequences {first} and {last}: \
             fetching the messages from other replicas",
            self.label()
        );
        cx.out.log(Level::Warn, &text);
        cx.work.repairs.damaged += 1;
        self.advise_repair("REPLICA_DAMAGED", json!({ "first_seq": first, "last_seq": last }), cx);

        let end = if is_up_to_date { last } else { StreamSequence::ZERO };
        self.start_fetching(end, Some(Repair::default()), cx);
    }

    /// Logs, counts and announces a finished repair.
    pub(super) fn report_repair(&mut self, repair: &Repair, cx: &mut ClusterContext<'_>) {
        let label = self.label();
        let Repair { restored, unrecoverable, .. } = repair;
        let text = format!("JetStream stream {label} is repaired: {restored} messages restored");
        cx.out.log(Level::Info, &text);

        if *unrecoverable > 0 {
            let text = format!(
                "JetStream stream {label} has lost {unrecoverable} messages on all its replicas"
            );
            cx.out.log(Level::Error, &text);
            let cause = format!("Messages that are damaged on all replicas: {unrecoverable}.");
            cx.record_damage(self.stream, Kind::MessagesLost, cause);
            if cx.groups.raft(self.id).is_some_and(|raft| raft.leader().is_none()) {
                // Campaign now. The messages were lost on every replica, so no other member was
                // able to take over the leadership.
                cx.with_raft(self.id, |raft, time, _| raft.campaign(time));
            }
        }

        cx.work.repairs.restored += restored;
        cx.work.repairs.unrecoverable += unrecoverable;
        let facts = json!({ "restored": restored, "unrecoverable": unrecoverable });
        self.advise_repair("REPLICA_REPAIRED", facts, cx);
    }

    /// Compares a follower's digest with its leader's digest. Logs, counts and announces a
    /// difference.
    pub(super) fn compare_digest(&mut self, part: u64, hash: u64, cx: &mut ClusterContext<'_>) {
        if self.leads() {
            return;
        }
        let Some((digest, matches)) = self.progress.digest.compare(part, hash) else { return };
        cx.work.repairs.compared += 1;
        cx.work.repairs.mismatched += u64::from(!matches);
        if matches || !self.progress.digest.may_report(cx.time) {
            return;
        }

        let label = self.label();
        let (first, last) = (digest.first, digest.last);
        let text = format!(
            "JetStream stream {label} on this server differs from its leader between sequences \
             {first} and {last}"
        );
        cx.out.log(Level::Error, &text);
        let own = &cx.settings.server_name;
        let cause = format!("{own} differs from its leader between sequences {first} and {last}.");
        cx.record_damage(self.stream, Kind::ReplicaDiffers, cause);
        let facts = json!({ "first_seq": first, "last_seq": last });
        self.advise_repair("REPLICA_DIVERGED", facts, cx);
    }

    /// Publishes a repair advisory, which is specific to our server, in the stream's account and in
    /// the system account.
    fn advise_repair(
        &self,
        kind: &str,
        mut advisory: serde_json::Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(fields) = advisory.as_object_mut() else { return };
        let mut nuid = String::new();
        cx.random.append_name(22, &mut nuid);
        let name = format!("io.nats.jetstream.advisory.v1.stream_{}", kind.to_lowercase());
        let common = json!({
            "type": name, "id": nuid, "timestamp": cx.now, "account": self.account,
            "stream": self.name, "server": cx.settings.server_name,
        });
        fields.extend(common.as_object().cloned().unwrap_or_default());

        let subject = format!("$JS.EVENT.ADVISORY.STREAM.{kind}.{}", self.name);
        let json = advisory.to_string();
        cx.out.send(
            &self.account,
            ClientId::API,
            Outgoing::event(subject.as_bytes(), json.as_bytes()),
        );
        cx.out.send_system(&subject, json.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::{Repair, UnfetchedRange};
    use crate::meta::nodes::peer_id;
    use crate::shard::Settings;
    use crate::shard::tests::membership::dismiss;
    use crate::shard::tests::repair::{at_rest, counts, damage, payloads, put_to_rest};
    use crate::shard::tests::script::error_code;
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use jetstream_disk::Disk;
    use jetstream_util::time::Time;
    use serde_json::json;
    use std::path::Path;

    #[test]
    #[ignore = "long"]
    fn a_consumer_does_not_skip_a_damaged_message() {
        let mut cluster = at_rest(json!({}));
        cluster.add_consumer(json!({}));
        let leader = cluster.consumer_leader();
        damage(&cluster, leader, 5);
        let mut seen = Vec::new();
        for _ in 0..6 {
            seen.extend(cluster.consume("c", 20));
        }
        assert_eq!(seen, payloads());
        assert_eq!(counts(&mut cluster)[leader], (1, 0));
    }

    #[test]
    #[ignore = "long"]
    fn a_damaged_leader_does_not_report_a_lost_key_as_nonexistent() {
        let mut cluster = at_rest(json!({}));
        let leader = cluster.leader_of("S");
        damage(&cluster, leader, 5);
        for _ in 0..3 {
            let response = cluster.send("s.5", "Nats-Expected-Last-Subject-Sequence: 0", "created");
            assert!(matches!(error_code(&response), 10008 | 10071), "{response}");
        }
        assert_eq!(cluster.content("S"), payloads());
    }

    #[test]
    #[ignore = "long"]
    fn replicas_repair_each_other_and_lose_only_messages_corrupt_on_all_replicas() {
        let mut cluster = at_rest(json!({}));
        for server in 0..3 {
            cluster.stop(server);
            [server, (server + 1) % 3, 10]
                .into_iter()
                .for_each(|number| damage(&cluster, server, number));
        }
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(620);
        let mut expected = payloads();
        expected.remove(10);
        assert_eq!(cluster.content("S"), expected);
        assert!(
            counts(&mut cluster).iter().all(|(restored, _)| *restored == 2),
            "{}",
            cluster.log()
        );
        assert!(cluster.log().contains("has lost 1 messages on all its replicas"));
        assert!((0..3).any(|server| cluster.findings(server) == [super::Kind::MessagesLost]));
    }

    /// Makes the leader read the message `number`, so that it finds the corruption.
    fn read(cluster: &mut TestCluster, number: usize) {
        let body = json!({ "seq": number + 1 }).to_string();
        cluster.publish(0, "$JS.API.STREAM.MSG.GET.S", "nobody", "", &body);
        cluster.seconds(2);
    }

    /// Asserts that the stream accepts messages, and that all its replicas lack only the message
    /// `lost`.
    fn assert_goes_on_without(cluster: &mut TestCluster, lost: usize, case: &str) {
        cluster.converge();
        let mut expected = payloads();
        expected.remove(lost);
        assert_eq!(cluster.content("S"), expected, "{case}");
        assert_eq!(cluster.send("s.a", "", "next")["seq"], 21, "{case}");
        assert!(cluster.log().contains("has lost 1 messages on all its replicas"), "{case}");
    }

    /// Regression test: the replica waited for a repair from its new peers, while the peers waited
    /// for a catch-up from the replica.
    #[test]
    #[ignore = "long"]
    fn a_damaged_single_replica_scales_up_and_moves() {
        for change in ["scale", "move", "STREAM.PEER.EVACUATE", "SERVER.EVACUATE"] {
            for (lost, is_known) in [(0, true), (7, true), (7, false), (19, false)] {
                let case = format!("{change}, message {lost}, known: {is_known}");
                let mut cluster = at_rest(json!({ "num_replicas": 1 }));
                let host = cluster.peers("S")[0];
                damage(&cluster, host, lost);
                if is_known {
                    read(&mut cluster, lost);
                }

                match change {
                    "scale" => cluster.begin_edit(json!({ "num_replicas": 3 })),
                    "move" => {
                        let tag = format!("s{}", (host + 1) % 3);
                        cluster.begin_edit(json!({ "placement": { "tags": [tag] } }));
                    }
                    call => assert_eq!(error_code(&dismiss(&mut cluster, call, host)), 0),
                }
                cluster.seconds(5);
                assert_goes_on_without(&mut cluster, lost, &case);
                assert_eq!(cluster.peers("S").contains(&host), change == "scale", "{case}");
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn move_or_scale_up_of_a_damaged_replica_survives_cancellation_and_crashes() {
        for (moves, then) in [(true, "cancel"), (false, "update"), (true, "kill"), (false, "kill")]
        {
            let mut cluster = at_rest(json!({ "num_replicas": 1 }));
            let host = cluster.peers("S")[0];
            damage(&cluster, host, 7);
            let elsewhere = json!({ "placement": { "tags": [format!("s{}", (host + 1) % 3)] } });
            cluster.begin_edit(if moves { elsewhere } else { json!({ "num_replicas": 3 }) });
            cluster.wait_until("the repair", |it| it.log().contains("is damaged on this server"));

            match then {
                "cancel" => cluster.publish(host, "$JS.API.STREAM.CANCEL_MOVE.S", "nobody", "", ""),
                "update" => cluster.begin_edit(json!({ "num_replicas": 1 })),
                _ => cluster.restart_all(false),
            }
            cluster.converge();
            let mut expected = payloads();
            expected.remove(7);
            assert_eq!(cluster.content("S"), expected, "{then}, moves: {moves}");
            assert_eq!(cluster.send("s.a", "", "next")["seq"], 21, "{then}, moves: {moves}");
        }
    }

    /// Regression test: at the end of a move or a scale-down, the last member assumed that it had
    /// the only copy.
    #[test]
    #[ignore = "long"]
    fn a_corrupt_message_is_fetched_from_a_peer_that_is_assigned_but_left_the_raft_group() {
        let mut cluster = at_rest(json!({ "num_replicas": 2 }));
        let leader = cluster.leading("S");
        let other = cluster.peers("S").into_iter().find(|it| *it != leader).expect("a follower");
        let other = peer_id(&format!("s{other}"));
        let id = cluster.group_id(leader, "S").expect("a group");
        cluster.drop_messages("ASSIGNMENT.RECONCILE", None);
        let removed = cluster.inside(leader, "S", |_, cx| {
            cx.with_raft(id, |raft, now, effects| raft.remove_peer(other, now, effects))
        });
        assert_eq!(removed, Some(Ok(())));
        cluster.seconds(1);

        damage(&cluster, leader, 7);
        read(&mut cluster, 7);
        cluster.seconds(5);
        assert_eq!(counts(&mut cluster)[leader], (1, 0), "{}", cluster.log());
    }

    #[test]
    fn a_new_repair_request_to_a_peer_clears_the_range_that_the_peer_was_known_to_lack() {
        let [fetching, other] = ["a", "b"].map(peer_id);
        let mut repair = Repair::default();
        repair.unfetched.insert(
            fetching,
            UnfetchedRange { first: 1, last: 9, misses_files: false, expires: Time::MAX },
        );
        repair.ask(Some(other));
        assert!(repair.lacks(fetching, 5));
        repair.ask(Some(fetching));
        assert!(!repair.lacks(fetching, 5));
    }

    #[test]
    #[ignore = "long"]
    fn a_damaged_single_replica_scales_up_to_go_servers() {
        let profile = |n: usize| Profile { is_like_go: n > 0, ..Profile::default() };
        let mut cluster = TestCluster::of((0..3).map(profile).collect(), Settings::default(), 0);
        cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s0"] } }));
        put_to_rest(&mut cluster);
        damage(&cluster, 0, 7);
        cluster.begin_edit(json!({ "num_replicas": 3, "placement": null }));
        assert_goes_on_without(&mut cluster, 7, "");
    }

    #[test]
    #[ignore = "long"]
    fn a_stream_can_scale_up_although_the_same_message_is_corrupt_on_all_its_replicas() {
        let mut cluster = at_rest(json!({ "num_replicas": 2 }));
        cluster.discard_log(Some("S"));
        cluster.seconds(130);
        for server in cluster.peers("S") {
            damage(&cluster, server, 7);
        }
        cluster.begin_edit(json!({ "num_replicas": 3 }));
        assert_goes_on_without(&mut cluster, 7, "");
    }

    #[test]
    #[ignore = "long"]
    fn damaged_message_is_repaired_from_the_log_of_a_peer_that_is_catching_up() {
        let mut cluster = at_rest(json!({ "num_replicas": 1 }));
        let host = cluster.peers("S")[0];
        cluster.mute(&["$JSC.SYNC."]);
        cluster.begin_edit(json!({ "num_replicas": 2 }));
        cluster.seconds(5);
        assert_eq!(cluster.send("s.a", "", "payload 20")["seq"], 21);
        cluster.seconds(130);
        damage(&cluster, host, 20);
        read(&mut cluster, 20);

        cluster.mute(&[]);
        cluster.converge();
        assert_eq!(cluster.content("S").len(), 21);
        assert_eq!(counts(&mut cluster)[host], (1, 0), "{}", cluster.log());
    }

    #[test]
    #[ignore = "long"]
    fn damaged_message_is_not_declared_lost_while_one_peer_catches_up_and_one_is_down() {
        let mut cluster = at_rest(json!({}));
        cluster.hand_over("S", 0);
        cluster.discard_log(Some("S"));
        cluster.mute(&["$JSC.SYNC."]);
        cluster.wipe(1);
        cluster.start(1);
        cluster.seconds(130);
        cluster.stop(2);
        damage(&cluster, 0, 7);
        cluster.mute(&[]);
        cluster.seconds(30);

        cluster.start(2);
        cluster.converge();
        assert_eq!(cluster.content("S"), payloads());
        assert_eq!(counts(&mut cluster)[0], (1, 0), "{}", cluster.log());
    }

    #[test]
    #[ignore = "long"]
    fn damage_found_during_a_partition_is_repaired_after_a_restart() {
        let mut cluster = at_rest(json!({}));
        damage(&cluster, 2, 4);
        cluster.cut_off(2, true);
        cluster.seconds(500);
        assert!(cluster.log().contains("is damaged on this server between sequences 5 and 5"));
        cluster.stop(2);
        cluster.cut_off(2, false);
        cluster.start(2);
        assert_eq!(cluster.content("S"), payloads());
    }

    #[test]
    #[ignore = "long"]
    fn a_missing_block_is_restored_from_peers() {
        let mut cluster = TestCluster::with_stream(json!({ "max_bytes": 100_000 }));
        let body = "x".repeat(1_000);
        assert_eq!(cluster.send_all(&vec![("s.a", "", body.as_str()); 90]).len(), 90);
        cluster.stop(1);
        cluster
            .disk(1)
            .remove_file(Path::new("/js/A/streams/S/msgs/2.blk"))
            .expect("a second block");
        cluster.start(1);
        cluster.seconds(620);
        assert_eq!(cluster.content("S").len(), 90);
        assert!(counts(&mut cluster)[1].0 > 0);
    }

    /// Regression test: every second request went to the Go follower, and waited three seconds for
    /// a reply.
    #[test]
    #[ignore = "long"]
    fn a_long_repair_does_not_wait_for_a_follower_that_serves_no_repairs() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.ask(0, "s.a", "payload 00").expect("an acknowledgement");
        cluster.fill(0..4_100);
        cluster.ask(0, "s.a", "payload 01").expect("an acknowledgement");
        cluster.ask(0, "s.a", "last").expect("an acknowledgement");
        cluster.seconds(1);
        cluster.compact_logs();
        let [follower, other] = cluster.followers("S")[..].try_into().expect("two followers");
        cluster.profiles[other].is_like_go = true;
        cluster.kill(follower, false);
        (0..2).for_each(|number| damage(&cluster, follower, number));
        cluster.disk(follower).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
        cluster.without_subscriptions("$JSC.REPAIR.", |cluster| {
            cluster.start(follower);
            cluster.wait_until("the repair", |cluster| {
                cluster.log().contains("is damaged on this server")
            });
            cluster.seconds(2);
        });
        assert_eq!(counts(&mut cluster)[follower], (2, 0), "{}", cluster.log());
    }
}
