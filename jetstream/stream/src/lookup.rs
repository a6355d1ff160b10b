//! The search for the last message that matches a wildcard subject.
//!
//! A publisher may expect a last sequence for a wildcard subject, which is slow to find in a large
//! stream. The message then waits while the driver runs the search on another thread.

use super::message::InboundMessage;
use bytes::Bytes;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreSlot;
use jetstream_store::limits::LARGE;
use sublist::subject::subject_has_wildcard;

/// The search that the check of the current message needs, if any.
#[derive(Debug, Default)]
pub(super) struct WildcardLookup(Option<Search>);

#[derive(Debug)]
struct Search {
    subject: Bytes,
    /// The sequence of the last message, or 0 if there is none; `None` until the search has run.
    sequence: Option<StoreResult<StreamSequence>>,
    /// The message that waits for the search. A message of an atomic batch stays in its batch.
    suspended: Option<InboundMessage>,
}

impl WildcardLookup {
    /// Starts a search if a message with these headers needs one that has not begun yet. Returns
    /// whether the message must wait.
    pub(super) fn start(&mut self, fields: &PublishHeaders<'_>, store: &StoreSlot) -> bool {
        let Some(subject) = given(fields.expected_subject) else { return false };
        if given(fields.expected_last_subject_sequence).is_none()
            || !subject_has_wildcard(subject)
            || SubjectFilter::new(subject).cost_of(store.fast_state().messages) < LARGE
            || self.0.as_ref().is_some_and(|search| search.subject == subject)
        {
            return false;
        }
        let subject = Bytes::copy_from_slice(subject);
        self.0 = Some(Search { subject, sequence: None, suspended: None });
        true
    }

    /// Keeps the message for which a search has just started, until the next step.
    pub(super) fn suspend(&mut self, message: InboundMessage) {
        if let Some(search) = &mut self.0 {
            search.suspended = Some(message);
        }
    }

    pub(super) fn has_suspended(&self) -> bool {
        self.0.as_ref().is_some_and(|search| search.suspended.is_some())
    }

    pub(super) fn take_suspended(&mut self) -> Option<InboundMessage> {
        self.0.as_mut()?.suspended.take()
    }

    /// Returns the filter of a search that has no result yet.
    pub(super) fn pending_filter(&self) -> Option<SubjectFilter> {
        let search = self.0.as_ref().filter(|search| search.sequence.is_none())?;
        Some(SubjectFilter::new(&search.subject))
    }

    pub(super) fn set_result(&mut self, sequence: StoreResult<StreamSequence>) {
        if let Some(search) = &mut self.0 {
            search.sequence = Some(sequence);
        }
    }

    /// Returns the last sequence of `subject`, if the driver has searched for that subject.
    pub(super) fn result_for(&self, subject: &[u8]) -> Option<StoreResult<StreamSequence>> {
        self.0.as_ref().filter(|search| search.subject == subject)?.sequence.clone()
    }

    /// Forgets the search, and drops any message that waits for it.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }
}
