//! Stream leaders that step down without leaving a publish unanswered.
//!
//! A publish that reaches a former leader gets no reply, and its client waits for seconds. So the
//! leader first retracts its subjects from the other servers, and takes what is in transit. Then it
//! unsubscribes, proposes what it has queued, and steps down. Its successor answers the proposals.
//! A later publish finds no responder, which its client learns at once.
//!
//! Invariant: a stream that has retracted its subjects stops leading, or subscribes anew.

use super::streams::{StreamReplica, StreamReplicas};
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use jetstream::shard::{GroupId, Target};
use jetstream::stream::Stream;
use std::collections::BTreeMap;

/// How long a publish may be in transit after the retraction has left.
const TRANSIT: Time = Time::from_millis(25);
/// How long a leader waits for its queue to empty. What is left then is refused.
const MAX_DRAIN: Time = Time::from_millis(500);
/// The time between two steps. In it, the shard takes what its inbox holds.
const INTERVAL: Time = Time::from_millis(5);

struct Drain {
    successor: Option<PeerId>,
    since: Time,
    is_subscribed: bool,
}

/// The streams of a shard that are about to step down; see the module.
#[derive(Default)]
pub(super) struct StreamDrains {
    by_group: BTreeMap<GroupId, Drain>,
    due: Time,
}

impl StreamDrains {
    /// When [`tick`] has something to do; `None` if no stream drains.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.by_group.is_empty()).then_some(self.due)
    }

    /// Forgets a stream that has stopped leading.
    pub(super) fn forget(&mut self, id: GroupId) {
        self.by_group.remove(&id);
    }
}

/// Begins a stream's hand-over. One that is idle steps down at once.
pub(super) fn begin(
    replica: &StreamReplica,
    successor: Option<PeerId>,
    cx: &mut ClusterContext<'_>,
) {
    let id = replica.id();
    let is_busy = replica.leads()
        && cx.engine.stream(replica.stream()).is_some_and(Stream::is_replicated)
        && cx.groups.raft(id).is_some_and(|raft| !raft.is_quiescent());
    if !is_busy {
        return cx.step_down(id, successor);
    }

    cx.out.retract(Target::Publish(replica.stream()));
    let drain = Drain { successor, since: cx.time, is_subscribed: true };
    cx.work.stream_drains.by_group.entry(id).or_insert(drain);
}

/// Takes the next step of each hand-over.
pub(super) fn tick(streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
    let drains = &mut cx.work.stream_drains;
    if drains.deadline().is_none_or(|due| cx.time < due) {
        return;
    }
    drains.due = cx.time + INTERVAL;

    let ids = drains.by_group.iter().filter(|(_, drain)| drain.since + TRANSIT <= cx.time);
    let replicas: Vec<_> = ids.filter_map(|(id, _)| streams.get(id)).collect();
    for replica in replicas {
        let Some(drain) = cx.work.stream_drains.by_group.get_mut(&replica.id()) else { continue };
        let stream = replica.stream();
        let is_empty = cx.engine.can_apply(stream)
            && cx.engine.stream(stream).is_none_or(|it| it.queued_bytes() == 0);
        if std::mem::take(&mut drain.is_subscribed) {
            cx.with_stream(stream, |it, cx| it.take_publishes(false, cx));
        } else if is_empty || drain.since + MAX_DRAIN <= cx.time {
            end(replica, cx);
        }
    }
}

/// Steps down now, if the stream's hand-over is under way.
pub(super) fn end(replica: &StreamReplica, cx: &mut ClusterContext<'_>) {
    let Some(drain) = cx.work.stream_drains.by_group.remove(&replica.id()) else { return };
    replica.propose(None, cx);
    cx.step_down(replica.id(), drain.successor);

    // It was scaled down meanwhile, and goes on without a group.
    if cx.engine.stream(replica.stream()).is_some_and(|it| !it.is_replicated()) {
        cx.with_stream(replica.stream(), |it, cx| {
            it.take_publishes(false, cx);
            it.take_publishes(true, cx);
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{header, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn the_publishes_that_a_leader_has_taken_are_stored_before_it_steps_down() {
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
