//! Moves input into a stream's [`StoreQueue`], and dispatches it once the stream has caught up.

use super::job::Continuation;
use super::run_queue::{MAX_CONSUMERS_PER_TURN, Progress, Runnable};
use super::store_queue::{Input, Phase, StoreQueue, Waiting};
use crate::shard::api::request::RequesterInfo;
use crate::shard::assets::retention::Release;
use crate::shard::exchange::stream_of_request;
use crate::shard::scheduler::job::Rest;
use crate::shard::scheduler::run_queue::{NextStep, steps};
use crate::shard::timers::Asset;
use crate::shard::{
    Host, Incoming, Requester, Shard, ShardContext, StreamEntry, StreamId, StreamKey, Target,
};
use crate::util::time::Timestamp;
use serde_json::Value;

/// Waiting inputs of a stream that are dispatched in one turn.
const MAX_DISPATCHED_PER_TURN: usize = 256;

impl Input {
    pub fn message(
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
    ) -> Input {
        let requester = if target == Target::Api { requester.info() } else { Value::Null };
        Input::Message { target, account: account.to_owned(), message, requester }
    }
}

impl Shard {
    /// The stream that a message is for, if that stream's input has to wait.
    pub(crate) fn queued_stream(
        &self,
        target: Target,
        account: &str,
        subject: &[u8],
    ) -> Option<StreamId> {
        if self.backlog.queue_count() == 0 {
            return None;
        }
        let entry = match target {
            Target::Api => self.entry(self.hosted(account, stream_of_request(subject)?)?),
            _ => self.entry(target.asset()?),
        };
        entry.filter(|entry| entry.store_queue.is_some()).map(StreamEntry::id)
    }

    /// Does a bounded part of the work that waits for a stream.
    pub(crate) fn run_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let (Some(entry), mut cx) = self.split(Some(id), now, out) else { return };
        if entry.phase() != Phase::Running {
            return;
        }
        if entry.is_busy() && !entry.is_leased() {
            entry.run_unfinished(&mut cx);
        } else if !entry.change_subjects(&mut cx) {
            // The input waits for the remaining subscriptions.
        } else if let Some(release) = entry.store_queue.as_mut().and_then(|it| it.pop_release()) {
            entry.resume_release(release, &mut cx);
        } else if !self.dispatch_queued(id, now, out) {
            return;
        }
        self.ready.push(Runnable::Stream(id));
    }

    /// Dispatches a bounded number of a stream's inputs. Returns whether it needs another turn.
    fn dispatch_queued(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) -> bool {
        for dispatched in 0..MAX_DISPATCHED_PER_TURN {
            if dispatched > 0 && out.is_turn_over() {
                break;
            }
            let Some(entry) = self.streams.get_mut(id) else { return false };
            let Some(queue) = &mut entry.store_queue else { return false };
            if queue.is_leased() {
                // The stream is queued again when its store returns.
                return false;
            }
            if entry.subscriptions.is_changing() || queue.is_busy() || queue.has_releases() {
                // The last input has started work that must finish first.
                break;
            }
            let Some(waiting) = queue.pop() else {
                entry.store_queue = None;
                self.with_stream(id, now, out, StreamEntry::spawn_rollup);
                return false;
            };
            self.dispatch(waiting, now, out);
        }
        true
    }

    fn dispatch(&mut self, waiting: Waiting, now: Timestamp, out: &mut dyn Host) {
        match waiting.into_input() {
            Input::Message { target, account, message, requester } => {
                self.receive(target, &account, message, &RequesterInfo(requester), now, out);
            }
            Input::Traced { stream, message, trace } => {
                self.with_stream(stream, now, out, |it, cx| it.publish_traced(message, trace, cx));
            }
            Input::Resume(rest) => rest(self, now, out),
        }
    }

    /// Serves the requests that are queued under a stream's name. Once that stream exists, the rest
    /// wait for it, before any message for it.
    pub(crate) fn dispatch_requests(
        &mut self,
        name: StreamKey,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let step = move |shard: &mut Shard, now, out: &mut dyn Host| {
            let mut queue = shard.backlog.unblock_name(&name);
            for dispatched in 0.. {
                if shard.creations.contains(&name) {
                    // The end of the creation resumes them.
                    shard.backlog.block_name(name.clone(), queue);
                    return Progress::Done(());
                }
                if queue.is_empty() {
                    return Progress::Done(());
                }
                if let Some(id) = shard.hosted(&name.account, &name.name) {
                    shard.with_stream(id, now, out, |entry, cx| {
                        entry.lag(cx);
                        cx.backlog.open(&mut entry.store_queue).prepend(queue);
                    });
                    return Progress::Done(());
                }
                if dispatched == MAX_DISPATCHED_PER_TURN || (dispatched > 0 && out.is_turn_over()) {
                    break;
                }
                // Messages for the deleted stream find nothing.
                if let Some(waiting) = queue.pop_front() {
                    shard.dispatch(waiting, now, out);
                }
            }
            shard.backlog.block_name(name.clone(), queue);
            Progress::More
        };
        self.run_step(steps(step, |_, (), _, _| {}), now, out);
    }

    /// Does one step, and queues the next one.
    pub(crate) fn run_step(&mut self, mut next: NextStep, now: Timestamp, out: &mut dyn Host) {
        let awaited = match next(self, now, out) {
            Progress::Done(()) => return,
            Progress::More => None,
            Progress::AwaitsStore(stream) => Some(stream),
        };
        match awaited.and_then(|stream| self.streams.get_mut(stream)) {
            Some(entry) => entry.parked.push(Runnable::Step(next)),
            None => self.ready.push(Runnable::Step(next)),
        }
    }
}

impl StreamEntry {
    /// Keeps an input until its stream, which has a queue, can take it.
    pub(crate) fn queue_last(&mut self, input: Input, cx: &mut ShardContext<'_>) {
        let waiting = cx.backlog.admit(input);
        if let Some(queue) = &mut self.store_queue {
            queue.push_back(waiting);
        }
    }

    /// Like [`StreamEntry::queue_last`], for an input whose turn had come already.
    pub(crate) fn queue_first(&mut self, input: Input, cx: &mut ShardContext<'_>) {
        let waiting = cx.backlog.admit(input);
        if let Some(queue) = &mut self.store_queue {
            queue.push_front(waiting);
        }
    }

    /// Marks a stream whose work or consumer notifications exceed one turn. The rest follows in
    /// later turns, and the stream's input waits until then.
    pub(crate) fn lag(&mut self, cx: &mut ShardContext<'_>) {
        let queue = cx.backlog.open(&mut self.store_queue);
        if !queue.is_busy() {
            cx.ready.push(Runnable::Stream(self.id));
        }
        queue.begin_lag();
    }

    /// Suspends a stream while consumers come or go. Its input waits.
    pub(crate) fn suspend(&mut self, phase: Phase, cx: &mut ShardContext<'_>) {
        cx.backlog.open(&mut self.store_queue).suspend(phase);
    }

    /// Lets a stream run that was starting.
    pub(crate) fn resume(&mut self, cx: &mut ShardContext<'_>) {
        if self.store_queue.as_deref_mut().is_some_and(StoreQueue::resume) {
            cx.ready.push(Runnable::Stream(self.id));
        }
    }

    /// Defers the removal of messages that no consumer needs.
    pub(crate) fn release_later(&mut self, release: Release, cx: &mut ShardContext<'_>) {
        if self.store_queue.is_none() {
            cx.ready.push(Runnable::Stream(self.id));
        }
        cx.backlog.open(&mut self.store_queue).push_release(release);
    }

    /// Notifies consumers of a bounded number of changes to messages, and starts counting their
    /// pending messages. When that is done, handles the writes that finished and the deadlines that
    /// passed meanwhile.
    pub(crate) fn catch_up(&mut self, cx: &mut ShardContext<'_>) {
        let queue = cx.backlog.open(&mut self.store_queue);
        if queue.phase() != Phase::Running {
            return self.wake_waiting(cx);
        }
        // A stream that lags already does not add itself to the run queue.
        queue.begin_lag();
        self.pump_stream(cx);
        self.end_trace();
        if self.notifications.is_cut_short()
            || self.stream.has_more()
            || self.spawn_count(cx)
            || self.spawn_start(cx)
        {
            return;
        }
        let Some(queue) = &mut self.store_queue else { return };
        let (flushed, due) = queue.end_lag();
        cx.commits.requeue(self.id, &self.sync);
        for flush in flushed {
            self.apply_flush(flush, cx);
        }
        self.mark_dirty(cx);
        self.pump_stream(cx);
        self.wake_waiting(cx);
        for (position, consumer) in due.into_iter().enumerate() {
            if position < MAX_CONSUMERS_PER_TURN {
                self.tick_consumer(consumer, cx);
            } else {
                cx.schedule.arm(Asset::Consumer(consumer), Some(cx.now));
            }
        }
    }

    /// A stream's queue, if work on the stream has to wait too.
    pub(crate) fn busy_queue(&mut self) -> Option<&mut StoreQueue> {
        self.store_queue.as_deref_mut().filter(|queue| queue.is_busy())
    }
}

/// Runs the rest of a request as soon as its stream is not busy, before any other input.
pub(crate) fn resume_first(
    entry: Option<&mut StreamEntry>,
    cx: &mut ShardContext<'_>,
    rest: impl Rest,
) {
    match entry {
        Some(entry) if entry.is_busy() => {
            let id = entry.id;
            let rest: Continuation = Box::new(move |shard, now, out| {
                let (entry, mut cx) = shard.split(Some(id), now, out);
                rest(entry, &mut cx);
            });
            entry.queue_first(Input::Resume(rest), cx);
        }
        entry => rest(entry, cx),
    }
}
