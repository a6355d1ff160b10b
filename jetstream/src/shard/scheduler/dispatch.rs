//! Moves input into a stream's [`StoreQueue`], and dispatches it once the stream has caught up.

use super::job::Continuation;
use super::run_queue::{MAX_CONSUMERS_PER_TURN, Progress, Runnable};
use super::store_queue::{Input, Phase, StoreQueue, Waiting};
use crate::shard::api::dispatch::RequesterInfo;
use crate::shard::assets::retention::Release;
use crate::shard::exchange::stream_of_request;
use crate::shard::timers::Asset;
use crate::shard::{Host, Incoming, Requester, Shard, StreamEntry, StreamId, StreamKey, Target};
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
    /// A stream's queue, if its input has to wait.
    pub(crate) fn store_queue(&mut self, id: StreamId) -> Option<&mut StoreQueue> {
        self.streams.get_mut(&id)?.store_queue.as_deref_mut()
    }

    /// A stream's queue, if work on the stream has to wait too.
    pub(crate) fn busy_queue(&mut self, id: StreamId) -> Option<&mut StoreQueue> {
        self.store_queue(id).filter(|queue| queue.is_busy())
    }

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
        let id = match target {
            Target::Publish(id)
            | Target::DirectGet(id)
            | Target::DirectGetLast(id)
            | Target::Source(id, _)
            | Target::StreamAck(id) => Some(id),
            Target::Ack(id)
            | Target::FlowControl(id)
            | Target::Next(id)
            | Target::DeadLetter(id) => self.streams.consumer(id).map(|entry| entry.stream),
            Target::Api => self.stream_id(account, stream_of_request(subject)?),
            Target::SnapshotAck(_)
            | Target::Restore(_)
            | Target::Group(_)
            | Target::Cluster
            | Target::Forwarded => None,
        };
        id.filter(|id| self.streams.get(id).is_some_and(|entry| entry.store_queue.is_some()))
    }

    /// Keeps an input until its stream, which has a queue, can take it.
    pub(crate) fn queue_last(&mut self, stream: StreamId, input: Input) {
        let waiting = self.backlog.admit(input);
        if let Some(queue) = self.store_queue(stream) {
            queue.push_back(waiting);
        }
    }

    /// Like [`Shard::queue_last`], for an input whose turn had come already.
    pub(crate) fn queue_first(&mut self, stream: StreamId, input: Input) {
        let waiting = self.backlog.admit(input);
        if let Some(queue) = self.store_queue(stream) {
            queue.push_front(waiting);
        }
    }

    /// Runs the rest of a request as soon as its stream is not busy, before any other input.
    pub(crate) fn resume_first(
        &mut self,
        stream: StreamId,
        rest: Continuation,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        match self.busy_queue(stream) {
            Some(_) => self.queue_first(stream, Input::Resume(rest)),
            None => rest(self, now, out),
        }
    }

    /// Marks a stream whose work or consumer notifications exceed one turn. The rest follows in
    /// later turns, and the stream's input waits until then.
    pub(crate) fn lag(&mut self, id: StreamId) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let queue = self.backlog.open(&mut entry.store_queue);
        if !queue.is_busy() {
            self.ready.push(Runnable::Stream(id));
        }
        queue.begin_lag();
    }

    /// Suspends a stream while consumers come or go. Its input waits.
    pub(crate) fn suspend(&mut self, id: StreamId, phase: Phase) {
        if let Some(entry) = self.streams.get_mut(&id) {
            self.backlog.open(&mut entry.store_queue).suspend(phase);
        }
    }

    /// Lets a stream run that was starting.
    pub(crate) fn resume(&mut self, id: StreamId) {
        if self.store_queue(id).is_some_and(StoreQueue::resume) {
            self.ready.push(Runnable::Stream(id));
        }
    }

    /// Defers the removal of messages that no consumer needs.
    pub(crate) fn release_later(&mut self, id: StreamId, release: Release) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.store_queue.is_none() {
            self.ready.push(Runnable::Stream(id));
        }
        self.backlog.open(&mut entry.store_queue).push_release(release);
    }

    /// Notifies consumers of a bounded number of changes to messages, and starts counting their
    /// pending messages. When that is done, handles the writes that finished and the deadlines that
    /// passed meanwhile.
    pub(super) fn catch_up(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let queue = self.backlog.open(&mut entry.store_queue);
        if queue.phase() != Phase::Running {
            return self.wake_waiting(id);
        }
        // A stream that lags already does not add itself to the run queue.
        queue.begin_lag();
        self.pump_stream(id, now, out);
        let Some(entry) = self.streams.get_mut(&id) else { return };
        entry.end_trace();
        if entry.is_cut_short
            || entry.stream.has_more()
            || self.spawn_count(id)
            || self.spawn_start(id, now)
        {
            return;
        }
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let Some(queue) = &mut entry.store_queue else { return };
        let (flushed, due) = queue.end_lag();
        self.commits.requeue(id, &entry.sync);
        for flush in flushed {
            self.apply_flush(flush, now, out);
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        self.wake_waiting(id);
        for (position, consumer) in due.into_iter().enumerate() {
            if position < MAX_CONSUMERS_PER_TURN {
                self.tick_consumer(consumer, now, out);
            } else {
                self.schedule.arm(Asset::Consumer(consumer), Some(now));
            }
        }
    }

    /// Carries out the effects that streams have left for later turns, because there will be none.
    /// They include the acknowledgements of stored messages.
    pub(crate) fn finish_effects(&mut self, now: Timestamp, out: &mut dyn Host) {
        let can_continue = |entry: &StreamEntry| {
            entry.is_cut_short && !entry.is_leased() && entry.phase() == Phase::Running
        };
        while let Some(id) =
            self.streams.iter().filter(|(_, entry)| can_continue(entry)).map(|(id, _)| *id).min()
        {
            self.catch_up(id, now, out);
            self.commit(now, out);
        }
    }

    /// Does a bounded part of the work that waits for a stream.
    pub(crate) fn run_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(queue) = self.store_queue(id).filter(|it| it.phase() == Phase::Running) else {
            return;
        };
        if queue.is_busy() && !queue.is_leased() {
            self.run_unfinished(id, now, out);
        } else if !self.change_subjects(id, out) {
            // The input waits for the remaining subscriptions.
        } else if let Some(release) = self.store_queue(id).and_then(StoreQueue::pop_release) {
            self.resume_release(id, release, now, out);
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
            let Some(entry) = self.streams.get_mut(&id) else { return false };
            let Some(queue) = &mut entry.store_queue else { return false };
            if queue.is_leased() {
                // The stream is queued again when its store returns.
                return false;
            }
            if entry.subject_changes.is_some() || queue.is_busy() || queue.has_releases() {
                // The last input has started work that must finish first.
                break;
            }
            let Some(waiting) = queue.pop() else {
                entry.store_queue = None;
                self.spawn_rollup(id);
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
                self.publish_traced(stream, message, trace, now, out);
            }
            Input::Resume(rest) => rest(self, now, out),
        }
    }

    /// Keeps the requests that wait for a stream which is about to be deleted, and returns its
    /// account and name if there are any. In a cluster they are dropped: the stream may go on
    /// elsewhere.
    pub(crate) fn keep_requests_of(&mut self, id: StreamId) -> Option<StreamKey> {
        let entry = self.streams.get_mut(&id).filter(|_| self.settings.clustered.is_none())?;
        let waiting = entry.store_queue.as_mut()?.take_all();
        let name = StreamKey::new(&entry.account, &entry.name);
        (!waiting.is_empty()).then(|| {
            waiting.into_iter().for_each(|it| self.backlog.push_by_name(name.clone(), it));
            name
        })
    }

    /// Queues a request about a stream that is being created, or behind those that waited for a
    /// deleted stream of that name. Returns it if it need not wait.
    pub(crate) fn queue_by_name(
        &mut self,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
    ) -> Option<Incoming> {
        let name = stream_of_request(&message.subject).map(|name| StreamKey::new(account, name));
        let Some(name) = name.filter(|name| self.backlog.is_blocked(name)) else {
            return Some(message);
        };
        let waiting = self.backlog.admit(Input::message(Target::Api, account, message, requester));
        self.backlog.push_by_name(name, waiting);
        None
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
                if shard.creations.contains_key(&name) {
                    // The end of the creation resumes them.
                    shard.backlog.block_name(name.clone(), queue);
                    return Progress::Done(());
                }
                if queue.is_empty() {
                    return Progress::Done(());
                }
                if let Some(id) = shard.stream_id(&name.account, &name.name) {
                    shard.lag(id);
                    if let Some(own) = shard.store_queue(id) {
                        own.prepend(queue);
                    }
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
        self.in_steps(step, |_, (), _, _| {}, now, out);
    }
}
