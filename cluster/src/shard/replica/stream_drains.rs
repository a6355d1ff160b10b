//! Lets stream leaders step down without leaving a publish unanswered.
//!
//! A publish that reaches a former leader gets no reply, and its client waits for seconds. The
//! leader therefore first asks its successor to [stand by](super::standby), and accepts the
//! publishes that were sent before the successor subscribed. Then the leader unsubscribes, answers
//! its queued publishes, and steps down. The successor sends the replies for the proposals that are
//! still uncommitted.
//!
//! A Go server does not stand by. In that case, the leader retracts its subjects from the other
//! servers. A later publish then fails with "no responders", so its client sees the failure
//! immediately.
//!
//! How long a publish is in transit depends on the distance and the load of its client's server.
//! The leader therefore sends a probe to each server, and waits for replies on these subjects:
//!
//! ```text
//! $JSC.DRAIN.<own peer id>.<shard>.<peer id of the server>.<number of the probe>
//! $JSC.DRAIN.<own peer id>.<shard>.standby.<number of the group>     the successor's answer
//! ```
//!
//! Invariant: a stream that has retracted its subjects either stops leading or subscribes again.

use super::standby;
use super::streams::{StreamReplica, StreamReplicas};
use crate::meta::group::peer_of;
use crate::shard::ClusterContext;
use crate::shard::requests::interest_barrier;
use cluster_raft::types::{Index, PeerId};
use jetstream::shard::{GroupId, Target};
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The subject prefix of the replies to probes.
pub(crate) const PREFIX: &str = "$JSC.DRAIN.";
/// The token in the subject of a successor's answer.
const STANDBY_TOKEN: &str = "standby";
/// How long a leader waits for its successor's answer. The leader serves publishers meanwhile, so
/// the limit is needed only to avoid delaying a shutdown.
const MAX_ANSWER_WAIT: Time = Time::from_secs(1);
/// How long a leader waits for the replies to a probe.
const MAX_PROBE_WAIT: Time = Time::from_millis(250);
/// How long after the replies to a probe a publish may still arrive, because publishes use another
/// connection.
const TRANSIT: Time = Time::from_millis(25);
/// How long a leader waits for its queue to empty. Publishes that are still queued then are
/// rejected.
const MAX_DRAIN: Time = Time::from_millis(500);
/// The time between two steps, in which the shard processes its inbox.
const INTERVAL: Time = Time::from_millis(5);

struct Drain {
    successor: Option<PeerId>,
    since: Time,
    phase: Phase,
}

impl Drain {
    /// Moves to the next phase when the current phase is over. All probes numbered below
    /// `unanswered` have been answered. Returns whether the wait for messages in transit has just
    /// ended.
    fn advance(&mut self, unanswered: u64, now: Time) -> bool {
        match self.phase {
            Phase::Probing(number) if number < unanswered || self.since + MAX_PROBE_WAIT <= now => {
                self.phase = Phase::Listening(now + TRANSIT);
                false
            }
            Phase::Listening(until) if until <= now => {
                self.phase = Phase::Unsubscribed;
                true
            }
            _ => false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The leader has not asked its successor to stand by yet.
    Unasked,
    /// The leader waits for the successor's answer.
    Asking,
    /// The successor has answered.
    Answered { stands_by: bool },
    /// The leader waits for the replies to the probe with this number, or to a later probe.
    Probing(u64),
    /// The leader accepts the last publishes until this time.
    Listening(Time),
    /// The leader has unsubscribed, and proposes its queued publishes.
    Unsubscribed,
    /// The leader applies its log up to this entry, and thereby answers its last publishes itself.
    /// No other server can acknowledge a publish that has come through a stream import.
    Applying(Index),
}

/// The streams of a shard whose leaders are about to step down.
#[derive(Default)]
pub(super) struct StreamDrains {
    by_group: BTreeMap<GroupId, Drain>,
    due: Time,
    /// The number of the next probe. Streams that begin to drain within the same step share a
    /// probe.
    next_probe: u64,
    /// For each server that was sent the last probe, the number of the first probe that the server
    /// has not answered.
    unanswered_from: BTreeMap<PeerId, u64>,
}

impl StreamDrains {
    /// Returns when [`tick`] must be called next, or `None` if no stream is draining.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.by_group.is_empty()).then_some(self.due)
    }

    /// Forgets a stream that has stopped leading.
    pub(super) fn forget(&mut self, id: GroupId) {
        self.by_group.remove(&id);
    }
}

/// Begins a stream's leadership transfer. Steps down immediately if the replica is not accepting
/// publishes as a leader.
pub(super) fn begin(
    replica: &StreamReplica,
    successor: Option<PeerId>,
    cx: &mut ClusterContext<'_>,
) {
    let id = replica.id();
    let takes_publishes =
        replica.leads() && cx.engine.stream(replica.stream()).is_some_and(Stream::is_replicated);
    if !takes_publishes {
        return cx.step_down(id, successor);
    }

    let drain = Drain { successor, since: cx.time, phase: Phase::Unasked };
    cx.work.stream_drains.by_group.entry(id).or_insert(drain);
}

/// Takes the next step that precedes the probe. Either the successor subscribes, or the leader
/// retracts its subjects.
fn prepare(replica: &StreamReplica, cx: &mut ClusterContext<'_>) {
    let (id, stream) = (replica.id(), replica.stream());
    let Some(&Drain { successor, since, phase }) = cx.work.stream_drains.by_group.get(&id) else {
        return;
    };
    let has_subjects = cx.engine.stream(stream).is_some_and(|it| !it.config().subjects.is_empty());
    let successor = successor.filter(|peer| has_subjects && cx.has_extensions(*peer));
    let may_wait = cx.time < since + MAX_ANSWER_WAIT;
    let probing = Phase::Probing(cx.work.stream_drains.next_probe);

    let phase = match (phase, successor) {
        (Phase::Probing(_) | Phase::Listening(_), _) => return,
        (Phase::Unsubscribed | Phase::Applying(_), _) => return,
        (Phase::Asking, _) if may_wait => return,
        // This server still holds publishes from its own election. Wait until they are stored
        // before asking the successor to stand by.
        (Phase::Unasked, Some(_)) if may_wait && cx.work.standbys.is_holding(stream) => return,
        (Phase::Unasked, Some(successor)) if !cx.work.standbys.is_holding(stream) => {
            let reply = format!("{}.{STANDBY_TOKEN}.{}", inbox(cx), id.get());
            standby::request(replica, successor, &reply, cx);
            Phase::Asking
        }
        (Phase::Answered { stands_by: true }, _) => probing,
        (Phase::Unasked | Phase::Asking | Phase::Answered { stands_by: false }, _) => {
            // Keep recording publishes for a successor that has not answered, because it may be
            // standing by nevertheless.
            if phase != Phase::Asking {
                cx.work.standbys.declined(stream);
            }
            cx.out.retract(Target::Publish(stream));
            probing
        }
    };
    if let Some(drain) = cx.work.stream_drains.by_group.get_mut(&id) {
        drain.phase = phase;
        drain.since = cx.time;
    }
}

/// Takes the next step of each leadership transfer.
pub(super) fn tick(streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
    let drains = &mut cx.work.stream_drains;
    if drains.deadline().is_none_or(|due| cx.time < due) {
        return;
    }
    drains.due = cx.time + INTERVAL;
    let replicas: Vec<_> = drains.by_group.keys().filter_map(|id| streams.get(id)).collect();
    replicas.iter().for_each(|replica| prepare(replica, cx));

    let drains = &mut cx.work.stream_drains;
    let unsent = Phase::Probing(drains.next_probe);
    if drains.by_group.values().any(|drain| drain.phase == unsent) {
        probe(cx);
    }

    let now = cx.time;
    let drains = &mut cx.work.stream_drains;
    let unanswered = drains.unanswered_from.values().copied().min().unwrap_or(drains.next_probe);

    for replica in replicas {
        let Some(drain) = cx.work.stream_drains.by_group.get_mut(&replica.id()) else { continue };
        let stream = replica.stream();
        let age = cx.time.saturating_sub(drain.since);
        let has_standby = cx.work.standbys.is_recording(stream);
        // Wait until the inbox has been read. The successor has no copy of the publishes that
        // arrived before it subscribed, so they would otherwise get no reply.
        let has_unread = has_standby && cx.out.unread_bytes(replica.account()) > 0;
        let is_empty = !has_unread
            && cx.engine.can_apply(stream)
            && cx.engine.stream(stream).is_none_or(|it| it.queued_bytes() == 0);
        if drain.advance(unanswered, now) {
            cx.with_stream(stream, |it, cx| it.take_publishes(false, cx));
            continue;
        }

        let phase = drain.phase;
        let applied = cx.groups.raft(replica.id()).map(|raft| raft.progress().1);
        let is_late = MAX_DRAIN <= age;
        match phase {
            Phase::Unsubscribed if is_empty && has_standby && !is_late => await_log(replica, cx),
            Phase::Unsubscribed if is_empty || is_late => end(replica, cx),
            Phase::Applying(last) if applied >= Some(last) || is_late => end(replica, cx),
            _ => {}
        }
    }
}

/// Proposes the last publishes, and begins [`Phase::Applying`]. This phase is used only if a
/// successor stands by; otherwise the wait would only fail more publishes.
fn await_log(replica: &StreamReplica, cx: &mut ClusterContext<'_>) {
    replica.propose(None, cx);
    let last = cx.groups.raft(replica.id()).map(|raft| raft.last().index).unwrap_or_default();
    if let Some(drain) = cx.work.stream_drains.by_group.get_mut(&replica.id()) {
        drain.phase = Phase::Applying(last);
    }
}

fn inbox(cx: &ClusterContext<'_>) -> String {
    format!("{PREFIX}{}.{}", cx.own, cx.shard.index)
}

/// Returns the wildcard subject on which this shard receives the replies to its probes.
pub(crate) fn subjects(cx: &ClusterContext<'_>) -> String {
    format!("{}.*.*", inbox(cx))
}

/// Sends the next probe to the other servers, except servers that are known to be in trouble.
fn probe(cx: &mut ClusterContext<'_>) {
    let drains = &mut cx.work.stream_drains;
    let before = std::mem::take(&mut drains.unanswered_from);
    let number = drains.next_probe;
    drains.next_probe += 1;

    let others = cx.nodes.iter().filter(|(peer, _)| *peer != cx.own && cx.nodes.takes_work(*peer));
    let others: Vec<_> = others.map(|(peer, node)| (peer, node.server_id.clone())).collect();
    for (peer, server_id) in others {
        let reply = format!("{}.{peer}.{number}", inbox(cx));
        // Probe a Go server, or a server without JetStream, with an `IDZ` request, because such a
        // server does not answer interest queries.
        let is_sent = if cx.has_extensions(peer) {
            let question = interest_barrier::EMPTY_QUESTION;
            cx.send_request(&interest_barrier::subject(peer), &reply, question)
        } else {
            cx.send_request(&format!("$SYS.REQ.SERVER.{server_id}.IDZ"), &reply, b"")
        };
        if is_sent {
            let from = before.get(&peer).copied().unwrap_or(number);
            cx.work.stream_drains.unanswered_from.insert(peer, from);
        }
    }
}

/// Handles a server's reply to a probe, or a successor's answer.
pub(crate) fn peer_replied(subject: &str, payload: &[u8], cx: &mut ClusterContext<'_>) {
    let drains = &mut cx.work.stream_drains;
    let mut tokens = subject.rsplit('.');
    let (Some(Ok(number)), Some(sender)) = (tokens.next().map(str::parse::<u64>), tokens.next())
    else {
        return;
    };

    if sender == STANDBY_TOKEN {
        let drain = drains.by_group.get_mut(&GroupId::new(number));
        if let Some(drain) = drain.filter(|drain| drain.phase == Phase::Asking) {
            drain.phase = Phase::Answered { stands_by: payload == standby::ACCEPTED };
        }
    } else if let Some(from) = peer_of(sender).and_then(|it| drains.unanswered_from.get_mut(&it))
        && (*from..drains.next_probe).contains(&number)
    {
        *from = number + 1;
    }
}

/// Steps down now if the stream's leadership transfer is in progress.
pub(super) fn end(replica: &StreamReplica, cx: &mut ClusterContext<'_>) {
    let Some(drain) = cx.work.stream_drains.by_group.remove(&replica.id()) else { return };
    replica.propose(None, cx);
    standby::pass_on(replica.stream(), cx);
    cx.step_down(replica.id(), drain.successor);

    // The stream was scaled down meanwhile, and keeps running without a group.
    if cx.engine.stream(replica.stream()).is_some_and(|it| !it.is_replicated()) {
        cx.work.standbys.resume(replica.stream());
        cx.with_stream(replica.stream(), |it, cx| {
            it.take_publishes(false, cx);
            it.take_publishes(true, cx);
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::Settings;
    use crate::shard::tests::script::{error_code, header, text};
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use jetstream::shard::{NoRequester, Target};
    use jetstream_api::message::Incoming;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    #[ignore = "long"]
    fn a_step_down_waits_until_all_servers_answer_its_drain_probe_or_a_timeout_passes() {
        for (muted, waits) in [(&[][..], false), (&[super::PREFIX][..], true)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            let leader = cluster.leader_of("S");
            // The group becomes quiescent.
            cluster.seconds(10);
            cluster.mute(muted);
            cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.S", "nobody", "", "");
            for still_leads in [waits, false] {
                cluster.run_for(super::MAX_ANSWER_WAIT + Duration::from_millis(200));
                assert_eq!(cluster.leader_of("S") == leader, still_leads, "{muted:?}");
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn late_publish_is_refused_after_a_transfer_unless_the_new_leader_also_received_it() {
        assert_eq!(replies_to_late_publish(&[]), [0; 0]);
        assert_eq!(replies_to_late_publish(&[0, 1, 2]), [10008]);
    }

    /// Returns the error codes that a former leader sends for a publish that it did not read before
    /// stepping down.
    fn replies_to_late_publish(go_servers: &[usize]) -> Vec<u64> {
        let profile =
            |server| Profile { is_like_go: go_servers.contains(&server), ..Profile::default() };
        let mut cluster = TestCluster::of((0..3).map(profile).collect(), Settings::default(), 0);
        cluster.add_stream(json!({}));
        let leader = cluster.leader_of("S");
        let acks = cluster.subscribe(leader, "acks");
        cluster.step_down("S");
        cluster.drive_all(leader, |shard, now, out| {
            let Some(stream) = shard.engine().hosted("A", "S") else { return };
            let message =
                Incoming { subject: "s.a".into(), reply: "acks".into(), ..Incoming::default() };
            shard.received(Target::Publish(stream), "A", message, &NoRequester, now, out);
        });
        cluster.seconds(1);
        cluster.take_json(acks).iter().map(error_code).collect()
    }

    #[test]
    fn leader_stores_all_accepted_publishes_before_stepping_down() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let leader = cluster.leader_of("S");
        cluster.transit().delay = Duration::from_millis(4);
        let acks = cluster.subscribe(leader, "acks");
        for last in 0..10 {
            let expects = header(&format!("Nats-Expected-Last-Subject-Sequence: {last}"));
            cluster.publish(leader, "s.a", "acks", &expects, "");
        }
        cluster.step_down("S");

        let acks: Vec<_> = cluster.take(acks).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(acks.iter().filter(|it| !it.contains("error")).count(), 10, "{acks:?}");
        assert_ne!(cluster.leader_of("S"), leader);
    }
}
