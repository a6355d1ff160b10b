//! Steps: work that needs the shard and is too long for one turn. It is done one bounded step at a
//! time, in turns with the deliveries of consumers.

use crate::shard::{ConsumerId, Host, Shard, SnapshotId, StreamId};
use jetstream_stream::DirectGet;
use jetstream_util::time::Now;
use std::collections::VecDeque;

/// The maximum number of consumers that one step starts, stops or deletes.
pub(crate) const MAX_CONSUMERS_PER_TURN: usize = 32;

/// The outcome of one step.
pub(crate) enum Progress<T> {
    /// The work is finished.
    Done(T),
    /// Another step follows.
    More,
    /// The next step needs the store of this suspended stream, which a job has.
    AwaitsStore(StreamId),
}

/// Does the next step of unfinished work.
pub(crate) type NextStep = Box<dyn FnMut(&mut Shard, Now, &mut dyn Host) -> Progress<()> + Send>;

/// Work for one turn. An id may outlive its asset, in which case the work is skipped.
pub(crate) enum RunnableTask {
    /// A consumer has something to deliver.
    Consumer(ConsumerId),
    /// A stream has unfinished work, or input that waits.
    Stream(StreamId),
    /// A snapshot has something to send.
    Snapshot(SnapshotId),
    /// The rest of the reply to a direct get of a stream.
    DirectGet(StreamId, Box<DirectGet>),
    Step(NextStep),
}

/// The work that waits for a turn.
///
/// Invariant: the queue is first in, first out. All work that is queued now has had its turn once
/// [`RunQueue::served`] has reached the current value of [`RunQueue::queued`].
#[derive(Default)]
pub(crate) struct RunQueue {
    ready: VecDeque<RunnableTask>,
    served: u64,
}

impl RunQueue {
    pub(crate) fn push(&mut self, runnable: RunnableTask) {
        self.ready.push_back(runnable);
    }

    /// Moves the work that was waiting for a stream into this queue.
    pub(crate) fn wake(&mut self, parked: &mut Vec<RunnableTask>) {
        self.ready.extend(parked.drain(..));
    }

    pub(crate) fn pop(&mut self) -> Option<RunnableTask> {
        let next = self.ready.pop_front()?;
        self.served += 1;
        Some(next)
    }

    pub(crate) fn len(&self) -> usize {
        self.ready.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns the total number of entries that have been taken.
    pub(crate) fn served(&self) -> u64 {
        self.served
    }

    /// Returns the total number of entries that have been queued.
    pub(crate) fn queued(&self) -> u64 {
        self.served + self.ready.len() as u64
    }

    /// Calls `step` in a later turn.
    pub(crate) fn push_call(
        &mut self,
        step: impl FnOnce(&mut Shard, Now, &mut dyn Host) + Send + 'static,
    ) {
        let call = steps(|_, _, _| Progress::Done(()), |shard, (), now, out| step(shard, now, out));
        self.push(RunnableTask::Step(call));
    }
}

/// Work that calls `step` once in each turn until it is done. `then` gets the result.
pub(crate) fn steps<T>(
    mut step: impl FnMut(&mut Shard, Now, &mut dyn Host) -> Progress<T> + Send + 'static,
    then: impl FnOnce(&mut Shard, T, Now, &mut dyn Host) + Send + 'static,
) -> NextStep {
    let mut then = Some(then);
    Box::new(move |shard, now, out| match step(shard, now, out) {
        Progress::Done(result) => {
            if let Some(then) = then.take() {
                then(shard, result, now, out);
            }
            Progress::Done(())
        }
        Progress::More => Progress::More,
        Progress::AwaitsStore(stream) => Progress::AwaitsStore(stream),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_woken_task_goes_to_the_back_of_the_run_queue_and_counts_as_queued() {
        let (mut queue, mut parked) =
            (RunQueue::default(), vec![RunnableTask::Consumer(ConsumerId::new(2))]);
        queue.push(RunnableTask::Stream(StreamId::new(1)));
        queue.wake(&mut parked);
        assert!(parked.is_empty());
        assert!(matches!(queue.pop(), Some(RunnableTask::Stream(_))));
        assert_eq!((queue.served(), queue.queued()), (1, 2));
        assert!(matches!(queue.pop(), Some(RunnableTask::Consumer(_))));
        assert!(queue.pop().is_none());
        assert_eq!((queue.served(), queue.queued()), (2, 2));
    }
}
