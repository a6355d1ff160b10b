//! Which messages of interest and work queue streams may go (spec 07a §A6).
//!
//! Consumers are not known here: the driver tells the stream what they filter by, and shows them
//! as [`ConsumerView`]s where a decision depends on what they still need.

use super::Stream;
use crate::config::RetentionPolicy;
use crate::error::StoreResult;
use crate::filter::SubjectFilter;
use crate::store::{Lookup, PurgeRequest};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use sublist::gsl::SimpleSublist;

/// What retention asks of a consumer.
pub trait ConsumerView {
    /// Whether the consumer has not yet acknowledged the message of this sequence and subject,
    /// and is to deliver it.
    fn needs(&self, sequence: StreamSequence, subject: &[u8]) -> bool;

    /// Whether the consumer is to deliver messages of this subject.
    fn takes(&self, subject: &[u8]) -> bool;

    /// The last sequence that was delivered or acknowledged: the consumer still needs every later
    /// message that it takes.
    fn delivered(&self) -> StreamSequence;
}

/// The subjects any consumer of the stream takes.
#[derive(Debug, Default)]
pub(super) struct Interest {
    filters: SimpleSublist,
}

impl Interest {
    pub(super) fn has_interest(&self, subject: &[u8]) -> bool {
        self.filters.has_interest(subject)
    }

    fn note(&mut self, filter: &[u8], wanted: bool) {
        // As below; a filter that is not there need not be removed.
        let _ = match wanted {
            true => self.filters.insert(filter, ()),
            false => self.filters.remove(filter, &()),
        };
    }

    fn set<'a>(&mut self, filters: impl IntoIterator<Item = &'a [u8]>) {
        self.filters = SimpleSublist::new();
        for filter in filters {
            let filter = if filter.is_empty() { b">" } else { filter };
            // Filters of consumers are valid subjects; one that is not can match nothing.
            let _ = self.filters.insert(filter, ());
        }
    }
}

/// Whether no consumer needs a message any more.
pub fn is_unneeded<'a>(
    sequence: StreamSequence,
    subject: &[u8],
    consumers: impl IntoIterator<Item = &'a dyn ConsumerView>,
) -> bool {
    !consumers.into_iter().any(|consumer| consumer.needs(sequence, subject))
}

impl Stream {
    /// Whether messages go when consumers have acknowledged them.
    pub fn removes_acknowledged(&self) -> bool {
        self.config.retention != RetentionPolicy::Limits
    }

    /// Whether this is an interest stream, and none of its consumers takes the subject.
    pub(super) fn lacks_interest(&self, subject: &[u8]) -> bool {
        self.config.retention == RetentionPolicy::Interest && !self.interest.has_interest(subject)
    }

    /// Tells the stream the filters of all its consumers, where an empty one means everything.
    /// Interest streams store only what one of them takes. See [`Stream::note_interest`].
    pub fn set_interest<'a>(
        &mut self,
        filters: impl IntoIterator<Item = &'a [u8]>,
        consumers: u64,
    ) {
        self.interest.set(filters);
        self.store.set_consumers(consumers);
    }

    /// Tells the stream whether any of its consumers has this filter, and how many there are. To be called
    /// for each filter whenever a consumer is added, changed or deleted.
    pub fn note_interest(&mut self, filter: &[u8], wanted: bool, consumers: u64) {
        self.interest.note(filter, wanted);
        self.store.set_consumers(consumers);
    }

    /// A consumer acknowledged this message. It is removed unless another one still needs it, which
    /// `is_needed` tells by its subject; returns whether it was removed.
    ///
    /// # Errors
    /// Those of the store.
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
        let Ok(subject) = self.store.subject_for_sequence(sequence) else { return Ok(false) };
        if is_needed(&subject) {
            return Ok(false);
        }
        self.acknowledged_by_all(sequence, now)
    }

    /// All consumers have acknowledged this message: it is removed. Returns whether it was there.
    ///
    /// # Errors
    /// Those of the store.
    pub fn acknowledged_by_all(
        &mut self,
        sequence: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<bool> {
        if !self.removes_acknowledged() || sequence.is_zero() {
            return Ok(false);
        }
        if self.replica.is_some() {
            if self.standing().knows_consumers {
                self.propose_removal(sequence);
            } else {
                self.request_review(sequence, sequence);
            }
            return Ok(false);
        }
        let removed = self.store.remove(sequence);
        self.settle(now);
        removed
    }

    /// Removes everything that no consumer needs: after a restart, and when the stream becomes one
    /// by interest. Returns how many messages went. A work queue keeps what no consumer takes: one may
    /// come for it yet.
    ///
    /// Each message up to the last one delivered is asked for: there are few, as most went when they
    /// were acknowledged, and one below every floor may still be needed after its last delivery.
    ///
    /// # Errors
    /// Those of the store.
    pub fn remove_unneeded(
        &mut self,
        consumers: &[&dyn ConsumerView],
        now: Timestamp,
    ) -> StoreResult<u64> {
        if !self.removes_acknowledged() || self.replica.is_some() {
            return Ok(0);
        }
        let end = consumers.iter().map(|consumer| consumer.delivered()).max().unwrap_or_default();
        let removed = self.remove_unneeded_to(end, consumers, now)?;
        Ok(removed + self.remove_unwanted(now)?)
    }

    /// Removes what only a consumer took that is gone: the server may have ended after it was removed
    /// and before its messages were.
    fn remove_unwanted(&mut self, now: Timestamp) -> StoreResult<u64> {
        if self.config.retention != RetentionPolicy::Interest {
            return Ok(0);
        }
        let mut removed = 0;
        for (subject, _) in self.store.subjects_totals(b">")? {
            if !self.interest.has_interest(&subject) {
                let (filter, below) = (SubjectFilter::new(&subject), StreamSequence::default());
                removed += self.purge_store(PurgeRequest { filter, below, keep: 0 })?;
            }
        }
        self.settle(now);
        Ok(removed)
    }

    fn remove_unneeded_to(
        &mut self,
        end: StreamSequence,
        consumers: &[&dyn ConsumerView],
        now: Timestamp,
    ) -> StoreResult<u64> {
        let mut removed = 0;
        // A work queue keeps what nobody takes yet.
        let needs_taker = self.config.retention == RetentionPolicy::WorkQueue;
        let mut next = self.store.fast_state().first_seq;
        while next <= end {
            let Ok(Lookup::Found(message)) = self.store.load_next(&SubjectFilter::All, next) else {
                break;
            };
            let (sequence, subject) = (message.sequence(), message.subject_bytes());
            if sequence > end {
                break;
            }
            let unneeded = (!needs_taker || consumers.iter().any(|view| view.takes(&subject)))
                && is_unneeded(sequence, &subject, consumers.iter().copied());
            if unneeded && self.store.remove(sequence)? {
                removed += 1;
            }
            self.drain_store();
            next = sequence.next();
        }
        self.settle(now);
        Ok(removed)
    }
}
