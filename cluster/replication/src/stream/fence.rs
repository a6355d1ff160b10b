//! Fences in the log of an interest stream, which record the consumers that the stream's leader
//! must know about.
//!
//! The leader drops and removes the messages that no consumer wants. However, consumers are created
//! in the meta group's log, and any server may lag in that log without knowing it. A consumer is
//! therefore confirmed to its client only when the stream's log has a
//! [`Marker::Fence`] with a position of the meta log at which the consumer exists.
//!
//! Invariant: a replica that has seen a fence keeps every message until its shard has the
//! assignments of that position. Every later leader applies the fence before it serves.

use super::StreamReplica;
use crate::entries::stream::{Marker, StreamOp};
use crate::turn::ReplicaTurn;
use cluster_raft::types::Position;
use jetstream_api::config::RetentionPolicy;
use jetstream_stream::Stream;
use jetstream_util::time::Time;

/// A fence is ignored if, this long after the fence, the server is current with a meta leader but
/// has still not reached the fence's position. The server must then have a different meta log,
/// because the cluster was rebuilt while the stream kept its existing log.
const LAPSES_AFTER: Time = Time::from_secs(30);
/// A snapshot may have replaced log entries that contained fences. Within this many heartbeats, the
/// server either receives the assignments of those fences or notices that it is behind.
const HEARTBEATS_AFTER_SNAPSHOT: u32 = 3;
/// A leader repeats a fence that is not committed, because proposals are refused during a
/// leadership transfer, even if the transfer then fails.
const REPEAT_AFTER: Time = Time::from_secs(1);

/// The fences of one replica; see the module documentation.
#[derive(Default)]
pub(super) struct Fences {
    /// The highest fence that the replica has proposed or applied, and when.
    seen: (Position, Time),
    /// The highest fence that the replica has applied.
    applied: Position,
    /// When a leader's snapshot last replaced entries that the replica had not applied.
    skipped_at: Option<Time>,
    /// The last review that [`StreamReplica::ensure_removals`] has found to be complete.
    review: Option<Review>,
}

/// A leader's finished search for the messages that no consumer wants.
#[derive(Clone, Copy)]
struct Review {
    /// The position of the meta log whose consumers the review took into account.
    assignments: Position,
    /// The end of the stream's log after the removals were proposed.
    last: Position,
}

impl Fences {
    /// Records that a leader's snapshot has arrived.
    pub(super) fn log_replaced(&mut self, now: Time) {
        self.skipped_at = Some(now);
    }
}

impl StreamReplica {
    /// Returns whether the log has a committed fence at or after `position`. If not, the leader
    /// proposes the fence.
    pub(crate) fn ensure_fence(&mut self, position: Position, cx: &mut ReplicaTurn<'_>) -> bool {
        if self.fences.applied >= position {
            return true;
        }

        let (seen, seen_at) = self.fences.seen;
        if self.leads() && (seen < position || seen_at + REPEAT_AFTER <= cx.time) {
            // The followers may apply the fence, and confirm the consumer, before the leader does.
            let Position { term, index } = seen.max(position);
            self.fences.seen = (Position { term, index }, cx.time);
            self.update_status(cx);
            let fence = Marker::Fence { term: term.0, index: index.0 };
            self.propose(Some(StreamOp::Marker(fence)), cx);
        }
        false
    }

    /// Returns whether this replica leads, and has removed the messages that no consumer wants at
    /// `position` of the meta log. If not, a leader starts its review now, instead of at the next
    /// periodic check.
    pub(crate) fn ensure_removals(&mut self, position: Position, cx: &mut ReplicaTurn<'_>) -> bool {
        let Some((term, raft)) = self.term().zip(cx.group.raft()) else { return false };
        if let Some(review) = self.fences.review.filter(|review| review.last.term == term) {
            // A later review must not replace this review while another client is waiting for it.
            if raft.progress().1 < review.last.index {
                return false;
            }
            if position <= review.assignments {
                return true;
            }
        }

        self.update_status(cx);
        let assignments = cx.facts.progress.completed;
        let stream = cx.entry.stream();
        let status = stream.replica_status();
        if stream.has_review() {
            cx.work.reviewing.insert(self.id);
        } else if position <= assignments
            && status.knows_consumers
            && status.is_consistent
            && stream.leads()
        {
            self.propose(None, cx);
            self.fences.review =
                cx.group.raft().map(|raft| Review { assignments, last: raft.last() });
        }
        false
    }

    pub(super) fn apply_fence(&mut self, position: Position, cx: &mut ReplicaTurn<'_>) {
        self.fences.applied = self.fences.applied.max(position);
        cx.work.has_new_fence = true;
        if self.fences.seen.0 < position {
            self.fences.seen = (position, cx.time);
            self.update_status(cx);
        }
    }

    /// Returns whether the shard may lack a consumer of `stream` whose creation was confirmed to a
    /// client.
    pub(super) fn is_behind_fence(&self, stream: &Stream, cx: &ReplicaTurn<'_>) -> bool {
        let is_unconfirmed = |until| self.progress.confirmed_at < Some(until);
        let (seen, seen_at) = self.fences.seen;
        let is_behind =
            cx.facts.progress.completed < seen && is_unconfirmed(seen_at + LAPSES_AFTER);

        let wait = HEARTBEATS_AFTER_SNAPSHOT * cx.facts.settings.raft.heartbeat;
        let may_have_skipped = self.fences.skipped_at.is_some_and(|at| is_unconfirmed(at + wait));
        stream.config().retention == RetentionPolicy::Interest && (is_behind || may_have_skipped)
    }
}
