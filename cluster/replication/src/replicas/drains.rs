//! Takes the steps of the [leadership transfers of streams](crate::work::drains).

use super::Replicas;
use crate::context::LocalContext;
use crate::context::ReplicationContext;
use crate::stream::StreamReplica;
use crate::work::drains::{Drain, Phase, STANDBY_TOKEN, inbox};
use jetstream::shard::StreamId;
use jetstream::shard::{GroupId, Target};
use jetstream_util::time::Time;

/// How long a leader waits for its successor's answer. The leader serves publishers meanwhile, so
/// the limit is needed only to avoid delaying a shutdown.
const MAX_ANSWER_WAIT: Time = Time::from_secs(1);
/// How long a leader waits for its queue to empty. Publishes that are still queued then are
/// rejected.
const MAX_DRAIN: Time = Time::from_millis(500);
/// The time between two steps, in which the shard processes its inbox.
const INTERVAL: Time = Time::from_millis(5);

impl Replicas {
    /// Takes the next step that precedes the probe. Either the successor subscribes, or the leader
    /// retracts its subjects.
    fn prepare_drain(&mut self, id: GroupId, stream: StreamId, cx: &mut LocalContext<'_>) {
        let Some(&Drain { successor, since, phase }) = self.work.stream_drains.by_group.get(&id)
        else {
            return;
        };
        let has_subjects =
            cx.engine.stream(stream).is_some_and(|it| !it.config().subjects.is_empty());
        let successor = successor.filter(|peer| has_subjects && cx.facts.has_extensions(*peer));
        // A successor that stops at the same time may never answer.
        let may_wait = cx.time < since + MAX_ANSWER_WAIT
            && successor.is_some_and(|peer| cx.facts.nodes.is_online(peer));
        let probing = Phase::Probing(self.work.stream_drains.next_probe);

        let phase = match (phase, successor) {
            (Phase::Probing(_) | Phase::Listening(_), _) => return,
            (Phase::Unsubscribed | Phase::Applying(_), _) => return,
            (Phase::Asking, _) if may_wait => return,
            // This server still holds publishes from its own election. Wait until they are stored
            // before asking the successor to stand by.
            (Phase::Unasked, Some(_)) if may_wait && self.work.standbys.is_holding(stream) => {
                return;
            }
            (Phase::Unasked, Some(successor)) if !self.work.standbys.is_holding(stream) => {
                let reply = format!("{}.{STANDBY_TOKEN}.{}", inbox(cx.facts), id.get());
                if let Some(term) = cx.groups.raft(id).map(|raft| raft.hard_state().term) {
                    self.work.standbys.request(stream, successor, term, &reply, cx);
                }
                Phase::Asking
            }
            (Phase::Answered { stands_by: true }, _) => probing,
            (Phase::Unasked | Phase::Asking | Phase::Answered { stands_by: false }, _) => {
                // Keep recording publishes for a successor that has not answered, because it may be
                // standing by nevertheless.
                if phase != Phase::Asking {
                    self.work.standbys.declined(stream);
                }
                cx.out.retract(Target::Publish(stream));
                probing
            }
        };
        if let Some(drain) = self.work.stream_drains.by_group.get_mut(&id) {
            drain.phase = phase;
            drain.since = cx.time;
        }
    }

    /// Takes the next step of each leadership transfer.
    pub(super) fn tick_drains(&mut self, cx: &mut ReplicationContext<'_>) {
        let drains = &mut self.work.stream_drains;
        if drains.deadline().is_none_or(|due| cx.time < due) {
            return;
        }
        drains.due = cx.time + INTERVAL;
        let draining =
            drains.by_group.keys().filter_map(|id| Some((*id, self.streams.get(id)?.stream())));
        let draining: Vec<_> = draining.collect();
        for (id, stream) in &draining {
            self.prepare_drain(*id, *stream, &mut cx.local());
        }

        let drains = &mut self.work.stream_drains;
        let unsent = Phase::Probing(drains.next_probe);
        if drains.by_group.values().any(|drain| drain.phase == unsent) {
            drains.probe(&mut cx.local());
        }

        let now = cx.time;
        let drains = &mut self.work.stream_drains;
        let unanswered =
            drains.unanswered_from.values().copied().min().unwrap_or(drains.next_probe);

        for (id, stream) in draining {
            let Some(drain) = self.work.stream_drains.by_group.get_mut(&id) else { continue };

            let age = cx.time.saturating_sub(drain.since);
            let has_standby = self.work.standbys.is_recording(stream);
            // Wait until the inbox has been read. The successor has no copy of the publishes that
            // arrived before it subscribed, so they would otherwise get no reply.
            let has_unread = has_standby
                && self.streams.get(&id).is_some_and(|it| cx.out.unread_bytes(it.account()) > 0);
            let is_empty = !has_unread
                && cx.engine.can_apply(stream)
                && cx.engine.stream(stream).is_none_or(|it| it.queued_bytes() == 0);
            if drain.advance(unanswered, now) {
                cx.with_stream(stream, |it, cx| it.take_publishes(false, cx));
                continue;
            }

            let phase = drain.phase;
            let applied = cx.groups.raft(id).map(|raft| raft.progress().1);
            let is_late = MAX_DRAIN <= age;
            match phase {
                Phase::Unsubscribed if is_empty && has_standby && !is_late => {
                    self.await_log(id, cx)
                }
                Phase::Unsubscribed if is_empty || is_late => self.end_drain(id, cx),
                Phase::Applying(last) if applied >= Some(last) || is_late => self.end_drain(id, cx),
                _ => {}
            }
        }
    }

    /// Proposes the last publishes, and begins [`Phase::Applying`]. This phase is used only if a
    /// successor stands by; otherwise the wait would only fail more publishes.
    fn await_log(&mut self, id: GroupId, cx: &mut ReplicationContext<'_>) {
        self.propose(id, None, cx);
        let last = cx.groups.raft(id).map(|raft| raft.last().index).unwrap_or_default();
        if let Some(drain) = self.work.stream_drains.by_group.get_mut(&id) {
            drain.phase = Phase::Applying(last);
        }
    }

    /// Steps down now if the stream's leadership transfer is in progress.
    pub(super) fn end_drain(&mut self, id: GroupId, cx: &mut ReplicationContext<'_>) {
        let Some(stream) = self.stream(id).map(StreamReplica::stream) else { return };
        let Some(drain) = self.work.stream_drains.by_group.remove(&id) else { return };
        self.propose(id, None, cx);
        self.work.standbys.pass_on(stream, cx.facts, cx.out);
        cx.groups.one(id).step_down(drain.successor, cx.facts, cx.time, cx.out);

        // The stream was scaled down meanwhile, and keeps running without a group.
        if cx.engine.stream(stream).is_some_and(|it| !it.is_replicated()) {
            self.work.standbys.resume(stream);
            cx.with_stream(stream, |it, cx| {
                it.take_publishes(false, cx);
                it.take_publishes(true, cx);
            });
        }
    }

    /// Handles a reply on a subject with the prefix of [`drains`](crate::work::drains).
    pub fn drain_replied(&mut self, subject: &str, payload: &[u8]) {
        self.work.stream_drains.peer_replied(subject, payload);
    }
}
