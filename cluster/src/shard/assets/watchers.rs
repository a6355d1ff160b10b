//! Moves watchers off a server that is about to stop, is impaired, or cannot read the watchers'
//! stream.
//!
//! A *watcher* is an unreplicated, ephemeral consumer without acknowledgements, such as an ordered
//! consumer or a key-value watch. A client would notice the loss of its watcher only through missed
//! heartbeats. A watcher's whole state is its last delivery and its idle time. The server therefore stops the
//! watcher, and asks the meta leader to assign the watcher with that state to another peer of the
//! stream. A Go meta leader does not know this request, so the server forwards a complete
//! assignment instead.
//!
//! Invariant: a watcher that was stopped on this server either moves, or resumes here after
//! [`MAX_WAIT`].

use crate::meta::assignment::ConsumerAssignment;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::placement::shuffle;
use cluster_raft::types::PeerId;
use cluster_replication::context::ReplicationContext;
use cluster_replication::facts::ClusterFacts;
use jetstream::shard::{AssetId, ConsumerId};
use jetstream_api::config::AckPolicy;
use jetstream_api::types::{SequencePair, StreamSequence};
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// The subject on which the meta leader receives [`Move`] requests.
pub(crate) const SUBJECT: &str = "$SYS.JSC.CONSUMER.ASSIGNMENT.MOVE";
/// How long one watcher's move may take, including the election of a meta leader.
const MAX_WAIT: Time = Time::from_secs(2);
/// How often the moves are checked. At most `MAX_MOVING` moves are in progress at once.
const INTERVAL: Time = Time::from_millis(10);
const MAX_MOVING: usize = 128;
/// How often a move request is repeated, because a request is lost if the meta leader changes.
const REPEAT: Time = Time::from_millis(100);

/// A request to assign a watcher to another server.
#[derive(Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) account: String,
    pub(crate) stream: String,
    pub(crate) consumer: String,
    /// The name of the watcher's group, which distinguishes the watcher from a later consumer with
    /// the same name.
    pub(crate) group: String,
    pub(crate) from: [u8; 8],
    pub(crate) delivered: SequencePair,
    #[serde(default)]
    pub(crate) stream_end: StreamSequence,
    /// For how many milliseconds the watcher has been unused.
    #[serde(default)]
    pub(crate) idle_ms: u64,
}

struct Watcher {
    asset: Asset,
    id: ConsumerId,
    /// When the watcher's move began; `None` while the watcher waits for its turn.
    since: Option<Time>,
    request_due: Time,
    /// The idle time before the watcher was stopped.
    idle: Option<Duration>,
}

/// The watchers that a shard still has to move to other servers.
#[derive(Default)]
pub(crate) struct LeavingWatchers {
    queue: VecDeque<Watcher>,
    /// Whether the queue was filled with the watchers of all streams.
    has_all: bool,
    due: Time,
}

impl LeavingWatchers {
    /// Returns when [`LeavingWatchers::tick`] must be called next, or `None` if no watcher is left.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.queue.is_empty()).then_some(self.due)
    }

    /// Queues the watchers of this shard, unless they are moving already.
    pub(crate) fn begin(&mut self, cx: &ReplicationContext<'_>) {
        if self.queue.is_empty() || !self.has_all {
            self.has_all = true;
            self.add(|_| true, cx);
        }
    }

    /// Queues the watchers of the streams that this server cannot read, unless other watchers are
    /// still queued.
    pub(crate) fn begin_unreadable(&mut self, cx: &ReplicationContext<'_>) {
        if self.queue.is_empty() {
            self.has_all = false;
            self.add(|stream| cx.facts.nodes.cannot_read(cx.facts.own, stream), cx);
        }
    }

    /// Queues the watchers of the streams for whose groups `chosen` returns `true`.
    fn add(&mut self, chosen: impl Fn(&Group) -> bool, cx: &ReplicationContext<'_>) {
        let queued: BTreeSet<ConsumerId> = self.queue.iter().map(|watcher| watcher.id).collect();
        let streams = cx.facts.assignments.all().filter(|it| chosen(&it.assignment.group));
        let all = streams.flat_map(|stream| stream.consumers.values());
        for found in all.filter(|it| is_watcher_on(cx.facts.own, it)) {
            let asset = asset(found.account(), &found.stream, Some(&found.name));
            if let Some(AssetId::Consumer(id)) =
                cluster_replication::replicas::local_id(&asset, &cx.engine)
                && !queued.contains(&id)
            {
                self.queue.push_back(Watcher {
                    asset,
                    id,
                    since: None,
                    request_due: cx.time,
                    idle: None,
                });
            }
        }
    }

    /// Takes the next step of the moves that are under way.
    pub(crate) fn tick(&mut self, cx: &mut ReplicationContext<'_>) {
        if self.deadline().is_none_or(|due| cx.time < due) {
            return;
        }
        self.due = cx.time + INTERVAL;

        let moving: Vec<Watcher> = self.queue.drain(..self.queue.len().min(MAX_MOVING)).collect();
        for mut watcher in moving {
            if watcher.step(cx) {
                self.queue.push_front(watcher);
            } else {
                cx.with_stream(watcher.id, |it, cx| it.resume_consumer(watcher.id, cx));
            }
        }
    }

    /// Panics if the state is inconsistent.
    pub(crate) fn check_invariants(&self) {
        let moving = self.queue.iter().filter(|watcher| watcher.since.is_some()).count();
        assert!(moving <= MAX_MOVING, "{moving} watchers move at once");
        let distinct: BTreeSet<ConsumerId> = self.queue.iter().map(|watcher| watcher.id).collect();
        assert_eq!(distinct.len(), self.queue.len(), "a watcher is queued once");
    }
}

impl Watcher {
    /// Requests the move if a request is due. Returns `false` when the move has ended or cannot
    /// succeed.
    fn step(&mut self, cx: &mut ReplicationContext<'_>) -> bool {
        let Asset { account, stream, consumer: Some(name) } = &self.asset else { return false };
        let assignments = &cx.facts.assignments;
        let Some(parent) = assignments.stream(account, stream) else { return false };
        let Some(assigned) = parent.consumers.get(name) else { return false };
        if cx.engine.consumer(self.id).is_none() {
            return false;
        }
        if !assigned.group.has(cx.facts.own) {
            // The watcher runs elsewhere now, and stays stopped here until it is removed.
            return true;
        }

        let leader = cx.facts.view.leader.filter(|leader| cx.facts.nodes.is_online(*leader));
        let peers = destinations(&parent.assignment.group, cx.facts.own, cx.facts);
        if *self.since.get_or_insert(cx.time) + MAX_WAIT <= cx.time
            || !is_watcher_on(cx.facts.own, assigned)
            || peers.is_empty()
        {
            return false;
        }

        // With a Go meta leader, wait for its first commit, because it drops proposals until then.
        // After that commit, the outcome of earlier requests is also known.
        let is_go = leader.and_then(|it| cx.facts.nodes.get(it)).is_some_and(|it| it.is_go());
        let is_ready = leader.is_some() && (!is_go || cx.facts.view.is_current);
        let is_due = is_ready && self.request_due <= cx.time;
        let position =
            cx.engine.consumer(self.id).and_then(|it| Some((it.position()?, it.stream_end())));
        if !is_due {
            return true;
        }
        let Some((delivered, stream_end)) = position else { return true };

        let idle = cx.engine.consumer(self.id).map(|it| it.idle_time(cx.now)).unwrap_or_default();
        let idle = *self.idle.get_or_insert(idle);

        let assigned = ConsumerAssignment::clone(assigned);
        let request = Move {
            account: account.clone(),
            stream: stream.clone(),
            consumer: name.clone(),
            group: assigned.group.name.clone(),
            from: cx.facts.own.0,
            delivered,
            stream_end,
            idle_ms: u64::try_from(idle.as_millis()).unwrap_or(u64::MAX),
        };
        cx.with_stream(self.id, |it, cx| it.drain_consumer(self.id, cx));
        if is_go {
            let op = move_op(assigned, peers, &request, cx.facts, cx.random);
            cx.forward_proposal(&op);
            // Never repeat the proposal. The meta leader does not check a forwarded assignment, so
            // a second proposal would rewind the watcher.
            self.request_due = Time::MAX;
        } else {
            cx.out.send_system(SUBJECT, json!(request).to_string().as_bytes());
            self.request_due = cx.time + REPEAT;
        }
        true
    }
}

/// Returns whether a consumer is a watcher that is assigned to `server`.
pub(crate) fn is_watcher_on(server: PeerId, assignment: &ConsumerAssignment) -> bool {
    let (group, config) = (&assignment.group, &assignment.consumer.config);
    group.peers == [server]
        && !group.is_replicated()
        && config.ack_policy == AckPolicy::None
        && !config.is_durable()
}

/// Returns the peers of a stream that can take over a watcher from the server `from`. Returns no
/// peers for a stream that is changing its peers, because that change moves the stream's watchers.
pub(crate) fn destinations(stream: &Group, from: PeerId, facts: &ClusterFacts) -> Vec<PeerId> {
    let suits = |peer: &PeerId| {
        *peer != from
            && facts.nodes.takes_work(*peer)
            && !facts.nodes.cannot_read(*peer, stream)
            && facts.has_extensions(*peer)
    };
    stream.peers.iter().copied().filter(|peer| stream.desired.is_none() && suits(peer)).collect()
}

/// Returns the change that assigns a watcher to one of `peers`, where the watcher resumes with
/// the state in `request`.
pub(crate) fn move_op(
    mut watcher: ConsumerAssignment,
    mut peers: Vec<PeerId>,
    request: &Move,
    facts: &ClusterFacts,
    random: &mut Random,
) -> Op {
    shuffle(&mut peers, random);
    peers.sort_by_key(|peer| facts.nodes.is_refilling(*peer));
    peers.truncate(1);
    watcher.group.preferred = peers.first().copied();
    watcher.group.peers = peers;

    let Move { delivered, stream_end, idle_ms, .. } = request;
    let state = json!({
        "delivered": delivered, "ack_floor": delivered, "stream_end": stream_end, "idle_ms": idle_ms,
    });
    watcher.state = Some(state.to_string().as_bytes().into());
    watcher.reply.clear();
    Op::AssignConsumer(watcher)
}

/// Returns the idle time of a watcher that the change from `old` to `new` has moved. Later
/// assignments keep the state of a move, whose idle time is then outdated.
pub(super) fn idle_time_of_move(
    new: &ConsumerAssignment,
    old: &ConsumerAssignment,
) -> Option<Duration> {
    let state = new.state.as_ref().filter(|_| new.state != old.state)?;
    let state: serde_json::Value = serde_json::from_slice(state).ok()?;
    state["idle_ms"].as_u64().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{SECOND, numbers, text};
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use cluster_replication::settings::Settings;
    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn watcher_consumers_move_off_a_server_whose_disk_hangs_and_new_ones_avoid_it() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let watcher = |name: &str| json!({ "name": name, "ack_policy": "none", "num_replicas": 1, "inactive_threshold": 600 * SECOND });
        cluster.add_consumer(watcher("w"));
        let host = cluster.leader("S.w");
        cluster.transit().stalled_disks.insert(host);
        for n in 0..12 {
            cluster.seconds(1);
            cluster.add_consumer(watcher(&format!("w{n}")));
            assert_ne!(cluster.leader(&format!("S.w{n}")), host);
        }
        assert_ne!(cluster.leader("S.w"), host);
    }

    /// Regression test: each move restarted the inactivity timer, so abandoned watchers piled up while
    /// servers restarted one after another.
    #[test]
    #[ignore = "long"]
    fn a_move_does_not_postpone_the_end_of_an_abandoned_watcher() {
        for (is_push, is_used) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({
                "name": "w", "ack_policy": "none", "num_replicas": 1, "inactive_threshold": 20 * SECOND,
                "deliver_subject": is_push.then_some("watch"),
            }));
            let host = cluster.leader("S.w");
            let other = (host + 1) % 3;
            cluster.seconds(12);
            if is_used && is_push {
                cluster.subscribe(other, "watch");
            } else if is_used {
                cluster.pull_at(other, "w", "watch", json!({ "no_wait": true }));
            }
            cluster.seconds(2);
            cluster.drive_all(host, |member, now, out| _ = member.enter_lame_duck(now, out));
            cluster.seconds(4);
            assert_ne!(cluster.leader("S.w"), host);

            cluster.seconds(6);
            let exists = cluster.assignments().consumer("A", "S", "w").is_some();
            assert_eq!(exists, is_used, "push: {is_push}");
        }
    }

    #[test]
    fn watchers_move_off_a_draining_server_when_the_meta_leader_is_a_go_server() {
        let mut profiles = vec![Profile::default(); 3];
        profiles[2].is_like_go = true;
        let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
        cluster.add_stream(json!({}));
        cluster.hand_over("", 2);
        cluster.mute(&[super::SUBJECT]);
        let on_first = (0..50).find_map(|n| {
            let name = format!("w{n}");
            let inbox = cluster.subscribe(1, &name);
            cluster.add_consumer(json!({
                "name": name, "ack_policy": "none", "num_replicas": 1, "deliver_subject": name,
            }));
            let asset = format!("S.{name}");
            (cluster.leader(&asset) == 0).then_some((asset, inbox))
        });
        let (watcher, inbox) = on_first.expect("a watcher on the first server");

        cluster.fill(0..2);
        cluster.drain(0);
        cluster.fill(2..4);
        assert_eq!(cluster.leader(&watcher), 1);
        let got: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(got, numbers(0..4));
    }

    #[test]
    #[ignore = "long"]
    fn a_watcher_resumes_at_its_position_whether_or_not_its_move_succeeds() {
        for moves in [true, false] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({ "name": "w", "ack_policy": "none", "num_replicas": 1 }));
            let host = cluster.leader("S.w");
            let inbox = cluster.pull_at((host + 1) % 3, "w", "watch", json!({ "batch": 9 }));
            cluster.fill(0..2);
            if !moves {
                cluster.mute(&[super::SUBJECT]);
            }
            cluster.drive_all(host, |member, now, out| _ = member.enter_lame_duck(now, out));
            cluster.seconds(1);
            cluster.fill(2..4);
            cluster.seconds(1);

            let got: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
            assert_eq!(got, numbers(0..4), "moves: {moves}");
            assert_eq!(cluster.leader("S.w") != host, moves);
        }
    }

    /// Regression test: old revisions used up the client's count of initial values, so that the
    /// client missed keys.
    #[test]
    #[ignore = "long"]
    fn a_kv_watcher_moved_while_it_receives_its_initial_values_gets_each_key_once() {
        let mut cluster = TestCluster::with_stream(json!({ "max_msgs_per_subject": 5 }));
        cluster.leading("S");
        for key in ["s.a", "s.b", "s.c"] {
            cluster.send_all(&[(key, "", "old"), (key, "", key)]);
        }
        cluster.add_consumer(json!({
            "name": "w", "ack_policy": "none", "num_replicas": 1, "mem_storage": true,
            "deliver_policy": "last_per_subject", "filter_subject": "s.>",
            "inactive_threshold": 600 * SECOND,
        }));
        let mut got = cluster.fetch("w", 1);

        let host = cluster.leader("S.w");
        cluster.drain(host);
        cluster.seconds(2);
        assert_ne!(cluster.leader("S.w"), host);
        got.extend(cluster.fetch("w", 9));

        let values: Vec<_> = got.iter().map(|it| text(&it.payload)).collect();
        assert_eq!(values, ["s.a", "s.b", "s.c"]);
        for (message, pending) in got.iter().zip([".2", ".1", ".0"]) {
            assert!(text(&message.reply).ends_with(pending));
        }
    }
}
