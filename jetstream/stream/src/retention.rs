//! Retention for interest and work-queue streams: which messages may be removed.
//!
//! The stream does not own its consumers: the driver supplies their filters, and says whether one
//! of them still needs a message.
//!
//! While a work queue has a steady [`Flow`] of messages, its removals share the log entry or the
//! sync of the next message. The stream's timer ends the wait if no message comes.

use super::{QueueReaders, Stream};
use jetstream_api::config::RetentionPolicy;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::flow::Flow;
use jetstream_util::time::Timestamp;
use sublist::gsl::SimpleSublist;

/// The filters of all consumers of the stream.
#[derive(Debug, Default)]
pub(super) struct Interest {
    filters: SimpleSublist,
    /// Filters are still being added. Every subject has interest meanwhile, so that no needed
    /// message is dropped.
    is_partial: bool,
    /// A consumer exists but is not running, so it is unknown which messages it needs.
    has_offline_consumer: bool,
    /// A restart has lost the direct consumer that retained messages for a mirror or source.
    awaits_source: bool,
}

impl Interest {
    fn has_interest(&self, subject: &[u8]) -> bool {
        self.is_partial || self.has_offline_consumer || self.filters.has_interest(subject)
    }

    fn record(&mut self, filter: &[u8], wanted: bool) {
        // Errors are harmless: an invalid filter matches nothing, and an absent filter need not be
        // removed.
        let _ = match wanted {
            true => self.filters.insert(filter, ()),
            false => self.filters.remove(filter, &()),
        };
    }

    fn set<'a>(&mut self, filters: impl IntoIterator<Item = &'a [u8]>) {
        self.filters = SimpleSublist::new();
        for filter in filters {
            let filter = if filter.is_empty() { b">" } else { filter };
            // Consumers have valid filters, and an invalid filter would match nothing.
            let _ = self.filters.insert(filter, ());
        }
    }
}

impl Stream {
    /// Whether messages are removed when consumers have acknowledged them.
    pub fn removes_acknowledged(&self) -> bool {
        self.config.retention != RetentionPolicy::Limits
    }

    /// Records that new messages are being proposed or synced, together with all deferred work.
    pub fn record_flow(&mut self, now: Timestamp) {
        let is_strong = self.guarantees.reads == ReadConsistency::Strong;
        if self.config.retention == RetentionPolicy::WorkQueue && !is_strong {
            self.flow.record(now);
        }
    }

    /// Returns the time until which work may wait for the next message, or `None` without a steady
    /// flow.
    pub fn flow_deadline(&self) -> Option<Timestamp> {
        self.flow.deadline()
    }

    /// Stops deferring work until the flow is steady again. The driver must then commit the stream
    /// and take its proposals.
    pub fn end_flow(&mut self) {
        self.flow = Flow::default();
    }

    /// Whether this is an interest stream, and none of its consumers takes the subject.
    pub(super) fn lacks_interest(&self, subject: &[u8]) -> bool {
        self.config.retention == RetentionPolicy::Interest
            && !self.interest.has_interest(subject)
            && !self.keeps_all()
    }

    /// Refuses a schedule that an interest stream would drop, and that would therefore never fire.
    pub(super) fn check_schedule_is_kept(&self, subject: &[u8]) -> Result<(), ApiError> {
        if self.lacks_interest(subject) {
            let text = "an interest stream keeps a schedule only if a consumer takes its subject";
            return Err(ErrorKind::StreamGeneral.with(text));
        }
        Ok(())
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
        self.interest.filters = SimpleSublist::new();
        self.interest.is_partial = !is_complete;
    }

    /// Records whether any consumer is offline. An interest stream keeps every message meanwhile.
    pub fn set_has_offline_consumer(&mut self, has_offline_consumer: bool) {
        self.interest.has_offline_consumer = has_offline_consumer;
    }

    /// Records whether a mirror or source of this stream has had no consumer since startup.
    pub fn set_awaits_source(&mut self, awaits_source: bool) {
        self.interest.awaits_source = awaits_source;
    }

    /// Whether this is an interest stream that must keep every message for a consumer that is
    /// offline or awaited.
    pub fn keeps_all(&self) -> bool {
        // After a scale-up, the other replicas would not know of the source.
        let awaits_source = self.interest.awaits_source && !self.is_replicated();
        self.config.retention == RetentionPolicy::Interest
            && (self.interest.has_offline_consumer || awaits_source)
    }

    /// Records that all filters were added since [`Stream::restart_interest`].
    pub fn complete_interest(&mut self) {
        self.interest.is_partial = false;
    }

    /// Records whether any consumer has this filter, and the total number of consumers. Call for
    /// each filter whenever a consumer is added, changed or deleted.
    pub fn record_interest(&mut self, filter: &[u8], wanted: bool, consumers: u64) {
        self.interest.record(filter, wanted);
        self.store.notify(move |store| store.set_consumers(consumers));
    }

    /// Handles a consumer's acknowledgement: removes the message unless `is_needed`, given its
    /// subject, says that another consumer needs it. Returns whether it was removed.
    ///
    /// # Errors
    /// Any store error.
    pub fn acknowledged(
        &mut self,
        sequence: StreamSequence,
        is_needed: impl FnOnce(&[u8]) -> bool,
        now: Timestamp,
    ) -> StoreResult<bool> {
        if !self.removes_acknowledged() || sequence < self.store.fast_state().first_seq {
            return Ok(false);
        }
        if sequence > self.last_sequence {
            // The consumer's leader reads another replica, which is ahead of this one.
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
    pub fn acknowledged_by_all(
        &mut self,
        sequence: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<bool> {
        if !self.removes_acknowledged() || sequence.is_zero() || self.keeps_all() {
            return Ok(false);
        }
        if self.replica.is_some() {
            // A worker may wait for this removal, so it must not depend on the meta group.
            let status = self.replica_status();
            if status.knows_consumers
                || (status.readers == QueueReaders::Workers && self.is_finished(sequence))
            {
                self.propose_acknowledged(sequence);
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
