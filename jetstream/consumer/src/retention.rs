//! Which messages a stream must keep for a consumer.

use super::{Consumer, ConsumerOp};
use crate::store::ConsumerStore;
use crate::store::run::DeliveryRun;
use jetstream_api::config::{AckPolicy, RetentionPolicy};
use jetstream_api::types::StreamSequence;

impl Consumer {
    /// Records a change of the stream's retention policy.
    pub fn follow_retention(&mut self, retention: RetentionPolicy) {
        self.retention = retention;
    }

    /// Returns the store from which a successor starts: the committed store if replicated, or else
    /// the consumer's own store.
    fn recorded(&self) -> &ConsumerStore {
        self.committed_store().unwrap_or(&self.store)
    }

    /// The last sequence that the consumer is recorded to have delivered or skipped.
    pub fn recorded_position(&self) -> StreamSequence {
        let state = self.recorded().last_state();
        state.delivered.stream.max(state.ack_floor.stream)
    }

    /// Returns the lowest sequence that the stream may have kept for this consumer. It can be below
    /// the ack floor, which advances past messages that reach `max_deliver` or that
    /// `last_per_subject` skips.
    pub fn first_retained(&self) -> StreamSequence {
        if self.awaits_durable() {
            return StreamSequence::ZERO;
        }
        let state = self.store.last_state();
        let exhausted = state.redelivered.keys().next().copied();
        let skipped = self.skip_list.as_ref().map(|list| list.first);
        exhausted.into_iter().chain(skipped).fold(state.ack_floor.stream.next(), Ord::min)
    }

    /// Whether this consumer still needs the message with this sequence and subject.
    pub fn needs(&self, sequence: StreamSequence, subject: &[u8]) -> bool {
        if !self.filter.matches(subject) {
            return false;
        }
        if self.awaits_durable() {
            // No acknowledgement shows which of the consumer's deliveries its reader has stored.
            return true;
        }
        if let Some(is_needed) = self.committed_needs(sequence) {
            return is_needed;
        }
        let progress = &self.progress;
        let is_awaited = sequence > progress.floor.stream
            && (sequence >= progress.next_stream || progress.pending.contains_key(&sequence));
        // A message past its last delivery is kept until it is deleted or acknowledged late.
        is_awaited || progress.redelivered.contains_key(&sequence)
    }

    /// Whether a job is in the consumer's [`DeliveryRun`]. If such a job matches the consumer's
    /// filters and is no longer needed, the consumer has acknowledged it.
    pub fn has_in_run(&self, job: StreamSequence) -> bool {
        // A closed consumer proves no acknowledgement, so the job is kept.
        self.recorded().state().is_ok_and(|state| {
            state.run.is_some_and(|run| run.filters == self.filter_digest && run.first <= job)
                && job <= state.delivered.stream
        })
    }

    /// Begins a run with the job that is delivered next, unless one is under way.
    pub(super) fn include_in_run(&mut self, job: StreamSequence) {
        if self.retention == RetentionPolicy::WorkQueue
            && self.store.run().is_none_or(|run| run.first > job)
        {
            self.record_run(DeliveryRun { first: job, filters: self.filter_digest }, job);
        }
    }

    /// Persists and proposes a run that continues at `next`.
    pub(super) fn record_run(&mut self, run: DeliveryRun, next: StreamSequence) {
        self.store.set_run(Some(run));
        // For a consumer without acknowledgements, a Go server would mistake the entry for an
        // invalid delivery.
        if self.config().ack_policy != AckPolicy::None {
            self.propose(ConsumerOp::Run { run, next });
        }
    }

    /// Ends the run before the consumer skips jobs under different filters. The replicas need not
    /// be told: their position moves only with the next delivery, which begins a new run, and a
    /// [`ConsumerOp::Dropped`] removes its job from the old run.
    pub(super) fn end_run_of_other_filters(&mut self) {
        let run = self.store.run().filter(|run| run.filters == self.filter_digest);
        self.store.set_run(run);
    }

    /// Returns the current run, unless a reset to `next` skips or forgets one of its jobs.
    pub(super) fn run_after_reset(&self, next: StreamSequence) -> Option<DeliveryRun> {
        let progress = &self.progress;
        self.store.run().filter(|run| {
            run.first < next
                && next <= progress.next_stream
                && progress.pending.range(run.first..next).next().is_none()
                && progress.redelivered.range(run.first..next).next().is_none()
        })
    }
}
