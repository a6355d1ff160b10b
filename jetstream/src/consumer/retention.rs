//! Which messages a stream must keep for a consumer.

use super::Consumer;
use crate::config::{AckPolicy, RetentionPolicy};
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
            && match self.config().ack_policy {
                AckPolicy::None | AckPolicy::All | AckPolicy::FlowControl => true,
                AckPolicy::Explicit => {
                    sequence >= progress.next_stream || progress.pending.contains_key(&sequence)
                }
            };
        // A message past its last delivery is kept until it is deleted or acknowledged late.
        is_awaited || progress.redelivered.contains_key(&sequence)
    }
}
