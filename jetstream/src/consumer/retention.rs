//! Which messages a stream must keep for a consumer.

use super::Consumer;
use crate::config::RetentionPolicy;
use crate::consumer::store::state::ConsumerState;
use crate::types::StreamSequence;

impl Consumer {
    /// Records a change of the stream's retention policy.
    pub fn follow_retention(&mut self, retention: RetentionPolicy) {
        self.retention = retention;
    }

    /// The last sequence that the consumer has delivered or skipped.
    pub(crate) fn last_passed(&self) -> StreamSequence {
        self.progress.delivered().stream
    }

    /// The state that a successor starts from: that of its replicas, or else of its store.
    fn recorded_state(&self) -> Option<&ConsumerState> {
        self.committed_store().unwrap_or(&self.store).state().ok()
    }

    /// The last sequence that the consumer is recorded to have delivered or skipped.
    pub(crate) fn recorded_position(&self) -> StreamSequence {
        let position = |state: &ConsumerState| state.delivered.stream.max(state.ack_floor.stream);
        self.recorded_state().map_or(StreamSequence::ZERO, position)
    }

    /// The lowest sequence that the stream may have kept for this consumer. The ack floor passes
    /// messages that reach `max_deliver`, and those that `last_per_subject` leaves out.
    pub(crate) fn first_retained(&self) -> StreamSequence {
        let Ok(state) = self.store.state() else { return StreamSequence::ZERO };
        let exhausted = state.redelivered.keys().next().copied();
        let skipped = self.skip_list.as_ref().map(|list| list.first);
        exhausted.into_iter().chain(skipped).fold(state.ack_floor.stream.next(), Ord::min)
    }

    /// Whether a message of this subject is still needed here.
    pub fn needs(&self, sequence: StreamSequence, subject: &[u8]) -> bool {
        if !self.filter.matches(subject) {
            return false;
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
}
