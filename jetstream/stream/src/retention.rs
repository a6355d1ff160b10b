//! Retention for interest and work-queue streams: which messages may be removed.
//!
//! The stream does not own its consumers: the driver supplies their filters, and says whether one
//! of them still needs a message.
//!
//! While a work queue has a steady [`Flow`] of messages, the removal of an acknowledged job is
//! deferred, so that it shares the log entry or the sync of the next message. If no message
//! arrives, a timer of the stream ends the deferral.

mod copies;
mod interest;

use super::{QueueReaders, Stream};
pub(super) use copies::Copies;
pub(super) use interest::Interest;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::flow::Flow;
use jetstream_util::time::{Instant, Now};

impl Stream {
    /// Whether messages are removed when consumers have acknowledged them.
    pub fn removes_acknowledged(&self) -> bool {
        self.config.retention != RetentionPolicy::Limits
    }

    /// Records that new messages are being proposed or synced, together with all deferred work.
    pub fn record_flow(&mut self, now: Now) {
        let is_strong = self.guarantees.reads == ReadConsistency::Strong;
        if self.config.retention == RetentionPolicy::WorkQueue && !is_strong {
            self.flow.record(now.steady);
        }
    }

    /// Returns the time until which work may wait for the next message, or `None` without a steady
    /// flow.
    pub fn flow_deadline(&self) -> Option<Instant> {
        self.flow.deadline()
    }

    /// Stops deferring work until the flow is steady again. The driver must then commit the stream
    /// and take its proposals.
    pub fn end_flow(&mut self) {
        self.flow = Flow::default();
    }

    /// Whether this is an interest stream, and the subject matches no consumer's filter.
    pub(super) fn lacks_interest(&self, subject: &[u8]) -> bool {
        self.interest.excludes(subject, &self.config, self.is_replicated())
            && !self.copies.awaits_any()
    }

    /// Sets the filters of all the stream's consumers; an empty filter matches everything. An
    /// interest stream stores only messages that match a filter. See [`Stream::record_interest`].
    pub fn set_interest<'a>(
        &mut self,
        filters: impl IntoIterator<Item = &'a [u8]>,
        consumers: u64,
    ) {
        self.interest.set(filters);
        self.store.notify(move |store| store.set_consumers(consumers));
    }

    /// Forgets all filters. Unless `is_complete` says that no filters follow, the stream keeps
    /// every message until [`Stream::complete_interest`].
    pub fn restart_interest(&mut self, is_complete: bool) {
        self.interest.restart(is_complete);
    }

    /// Records whether any consumer is offline. An interest stream keeps every message meanwhile.
    pub fn set_has_offline_consumer(&mut self, has_offline_consumer: bool) {
        self.interest.set_has_offline_consumer(has_offline_consumer);
    }

    /// Records whether a mirror or source of this stream has had no consumer since startup.
    pub fn set_awaits_source(&mut self, awaits_source: bool) {
        self.interest.set_awaits_source(awaits_source);
    }

    /// Whether this is an interest stream that must keep every message for a consumer that is
    /// offline or awaited.
    pub fn keeps_all(&self) -> bool {
        self.interest.keeps_all(&self.config, self.is_replicated())
            || (self.config.retention == RetentionPolicy::Interest && self.copies.awaits_any())
    }

    /// Records that all filters were added since [`Stream::restart_interest`].
    pub fn complete_interest(&mut self) {
        self.interest.complete();
    }

    /// Records whether any consumer has this filter, and the total number of consumers. Call for
    /// each filter whenever a consumer is added, changed or deleted.
    pub fn record_interest(&mut self, filter: &[u8], wanted: bool, consumers: u64) {
        self.interest.record(filter, wanted);
        self.store.notify(move |store| store.set_consumers(consumers));
    }

    /// Handles a consumer's acknowledgement: removes the message unless another consumer needs it.
    /// `is_needed` receives the message's subject and decides that. Returns whether the message was
    /// removed.
    ///
    /// # Errors
    /// Any store error.
    pub fn acknowledged(
        &mut self,
        sequence: StreamSequence,
        is_needed: impl FnOnce(&[u8]) -> bool,
        now: Now,
    ) -> StoreResult<bool> {
        if !self.removes_acknowledged() || sequence < self.store.fast_state().first_seq {
            return Ok(false);
        }
        if sequence > self.last_sequence {
            // This replica has not stored the message yet: the consumer's leader reads another
            // replica, which is ahead. A later retention scan checks the message.
            self.request_review(sequence, sequence);
            return Ok(false);
        }

        let subject = match self.store.with(|store| store.subject_for_sequence(sequence)) {
            Ok(Some(subject)) => subject,
            Ok(None) | Err(StoreError::CorruptMessage { .. }) => return Ok(false),
            Err(error) => {
                self.request_review(sequence, self.last_sequence);
                return Err(error);
            }
        };
        if is_needed(&subject) {
            return Ok(false);
        }
        self.acknowledged_by_all(sequence, now)
    }

    /// Removes a message that all consumers have acknowledged. Returns whether the message existed.
    ///
    /// # Errors
    /// Any store error.
    pub fn acknowledged_by_all(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<bool> {
        if !self.removes_acknowledged() || sequence.is_zero() || self.keeps_all() {
            return Ok(false);
        }
        if self.is_replicated() {
            // A worker may be waiting for this removal, so the removal must not depend on the
            // availability of the meta group.
            let status = self.replica_status();
            if status.knows_consumers
                || (status.readers == QueueReaders::Workers && self.is_finished(sequence))
            {
                if let Some(leader) = self.replication.leader_mut() {
                    leader.propose_acknowledged(sequence, self.flow.is_steady());
                }
            } else {
                self.request_review(sequence, sequence);
            }
            return Ok(false);
        }
        let removed = self.store.with(|store| store.remove(sequence));
        self.settle(now);
        removed
    }
}
