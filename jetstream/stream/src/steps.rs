//! Work too long for one turn of the driver, done in parts by [`Stream::next_step`]: committing a
//! batch or storing one from the log, and handling many messages that expire at once.
//!
//! A publisher may also expect a last sequence for a wildcard subject, which is slow to find in a
//! large stream. The message then waits ([`Stream::wanted_last`]) while the driver looks it up on
//! any thread ([`Stream::found_last`]).
//!
//! A part ends before it would load a block, so that the driver can load the block instead
//! ([`Stream::take_wanted_access`]).
//!
//! Invariant: while [`Stream::has_more`] is true, the driver must not give the stream any other
//! work.

use super::replicated::Queued;
use super::tracing::Tracing;
use super::{Inbound, Published, Stream, rules};
use bytes::Bytes;
use jetstream_api::config::StorageType;
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::StreamSequence;
use jetstream_store::Access;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreSlot;
use jetstream_store::limits::LARGE;
use jetstream_util::time::Timestamp;
use std::borrow::Cow;
use sublist::subject::subject_has_wildcard;

/// The maximum number of expired messages and timer messages that one part handles.
const MAX_SETTLED_PER_TURN: usize = 250;
/// After this many bytes of such messages, the driver must account for them. Otherwise the
/// following messages could exceed the limits.
const MAX_UNREPORTED_BYTES: i64 = 64 << 10;

/// The search for the last message of a subject with wildcards, which the check of a message needs.
#[derive(Debug)]
pub(super) struct Lookup {
    subject: Bytes,
    /// The sequence of the last message, 0 if there is none; `None` until it is found.
    sequence: Option<StoreResult<StreamSequence>>,
    /// The message, until [`Stream::next_step`] checks it. An atomic batch keeps its own.
    suspended: Option<Inbound>,
}

/// Whether the next part waits for a block of the store.
#[derive(Debug, Default)]
pub(super) enum Loading {
    #[default]
    No,
    /// The next part needs this access, and the driver has not taken the request yet.
    Wanted(Box<Access<'static>>),
    /// The driver loads the block.
    Taken,
    /// This part makes one access even if the block is not loaded, so that the stream makes
    /// progress if the block has been evicted again.
    Done,
}

impl Stream {
    /// Whether work remains that did not fit into one turn.
    pub fn has_more(&self) -> bool {
        self.has_suspended()
            || self.atomic.is_committing()
            || self.is_applying()
            || !self.timers.is_empty()
            || !matches!(self.loading, Loading::No)
            || self.has_unblocked_queue()
    }

    /// Takes the access that the driver should prefetch. Without the prefetch, the next call of
    /// [`next_step`](Stream::next_step) is slow.
    pub fn take_wanted_access(&mut self) -> Option<Access<'static>> {
        match std::mem::replace(&mut self.loading, Loading::Taken) {
            Loading::Wanted(access) => Some(*access),
            other => {
                self.loading = other;
                None
            }
        }
    }

    /// Whether `access` must wait for the next part, because it would load a block.
    pub(super) fn must_load(&mut self, access: Option<Access<'_>>) -> bool {
        let Some(access) = access else { return false };
        match self.loading {
            Loading::Wanted(_) | Loading::Taken => {}
            Loading::No if self.store.get().free().is_none_or(|it| it.is_cached(&access)) => {
                return false;
            }
            Loading::No => self.loading = Loading::Wanted(Box::new(access.into_owned())),
            Loading::Done => {
                self.loading = Loading::No;
                return false;
            }
        }
        true
    }

    /// Does the next part of the remaining work. Returns the outcome of a publish if that is now
    /// known.
    pub fn next_step(&mut self, now: Timestamp) -> Option<Published> {
        if !matches!(self.loading, Loading::No) {
            self.loading = Loading::Done;
        }

        let published = match self.lookup.as_mut().and_then(|lookup| lookup.suspended.take()) {
            Some(message) => {
                let published = match self.tracing.as_deref() {
                    Some(&Tracing::Suspended { only }) => {
                        self.end_traced(message, only, now);
                        None
                    }
                    _ => Some(self.take_in(message, now)),
                };
                self.lookup = None;
                published
            }
            None if self.is_applying() => {
                self.next_committed_step(now);
                None
            }
            None => self.commit_step(now),
        };

        self.record_traced(published.as_ref());
        self.settle(now);
        if matches!(self.loading, Loading::Done) {
            self.loading = Loading::No;
        }
        published
    }

    /// Returns the filter whose last message the driver should look up. Without the lookup, the
    /// next call of [`next_step`](Stream::next_step) is slow.
    pub fn wanted_last(&self) -> Option<SubjectFilter> {
        let wanted = self.lookup.as_ref().filter(|last| last.sequence.is_none())?;
        Some(SubjectFilter::new(&wanted.subject))
    }

    /// Supplies the result of the lookup for [`Stream::wanted_last`]; 0 if there is no message.
    pub fn found_last(&mut self, sequence: StoreResult<StreamSequence>) {
        if let Some(wanted) = &mut self.lookup {
            wanted.sequence = Some(sequence);
        }
    }

    /// The sequence of the last message of a subject, if it was looked for.
    pub(super) fn known_last(&self, subject: &[u8]) -> Option<StoreResult<StreamSequence>> {
        let known = self.lookup.as_ref().filter(|last| last.subject == subject)?;
        known.sequence.clone()
    }

    /// The lookup for which a message with these headers must wait, unless that has begun.
    pub(super) fn needed_lookup(&self, fields: &PublishHeaders<'_>) -> Option<Lookup> {
        let subject = given(fields.expected_subject)?;
        let is_requested = given(fields.expected_last_subject_sequence).is_some();
        if !is_requested
            || !subject_has_wildcard(subject)
            || SubjectFilter::new(subject).cost_of(self.store.fast_state().messages) < LARGE
        {
            return None;
        }
        if self.lookup.as_ref().is_some_and(|lookup| lookup.subject == subject) {
            return None;
        }
        Some(Lookup { subject: Bytes::copy_from_slice(subject), sequence: None, suspended: None })
    }

    /// Returns the access to the stream's files that checking and storing a message needs, or
    /// `None` if it only appends.
    pub fn access_of<'a>(
        &self,
        subject: &'a [u8],
        header: &'a [u8],
        payload: &[u8],
    ) -> Option<Access<'a>> {
        let config = &self.config;
        if config.storage != StorageType::File {
            return None;
        }

        if let Some(last) = self.atomic.stage_taken_until(header) {
            return Some(Access::Sync(last));
        }

        let value = |name| headers::value(header, name);
        let expects =
            !header.is_empty() && value(headers::EXPECTED_LAST_SUBJECT_SEQUENCE).is_some();
        let reads_last = expects || config.allow_msg_counter || self.republish.is_some();
        let has_limit = config.max_msgs > 0 || config.max_bytes > 0;
        if !(reads_last
            || has_limit
            || config.max_msgs_per_subject > 0
            || config.resumes_from_last_message()
            || self.context.is_encrypted
            || self.failure.refusal().is_some()
            || matches!(&self.store, StoreSlot::Free(store) if store.has_unfinished_purge()))
        {
            return None;
        }

        let bytes = rules::stored_size(config.storage, subject.len(), header.len(), payload.len());
        let transformed =
            self.transform.as_ref().and_then(|to| to.match_subject(subject, || 0).ok());
        let subject = transformed.map_or(Cow::Borrowed(subject), Cow::Owned);
        let other =
            if expects { value(headers::EXPECTED_LAST_SUBJECT_SEQUENCE_SUBJECT) } else { None };
        let last_of = reads_last.then(|| other.map_or_else(|| subject.clone(), Cow::Borrowed));
        Some(Access::Publish { subject, bytes, last_of })
    }

    /// Keeps a message until the next part, so that the driver can do its lookup.
    pub(super) fn suspend(&mut self, message: Inbound, lookup: Lookup) -> Published {
        self.lookup = Some(Lookup { suspended: Some(message), ..lookup });
        Published::Staged
    }

    /// Whether a [suspended](Stream::suspend) message waits for the next part.
    pub(super) fn has_suspended(&self) -> bool {
        self.lookup.as_ref().is_some_and(|lookup| lookup.suspended.is_some())
    }

    /// Handles a bounded number of the store's requests: expiries, markers and scheduled messages.
    /// Called at the end of every entry point that can cause them. Storing a message here causes no
    /// further requests, because only timers trigger them.
    pub(super) fn settle(&mut self, now: Timestamp) {
        self.drain_store();
        // Nothing may come between the messages of a batch.
        let mut left = if self.atomic.is_storing() { 0 } else { MAX_SETTLED_PER_TURN };
        while left > 0
            && let Some(sequence) = self.timers.pop_expired()
        {
            if self.replica.is_some() {
                self.propose_removal(sequence);
            } else if self.must_load(Some(Access::Expire(sequence))) {
                self.timers.put_back_expired(sequence);
                left = 0;
                break;
            } else if let Err(error) = self.store.with(|store| store.remove(sequence)) {
                self.store_failed(error);
            }
            self.record_discarded(1);
            self.drain_store();
            left -= 1;
        }

        while left > 0
            && (self.replica.is_some() || self.outbox.unreported_usage() < MAX_UNREPORTED_BYTES)
            && let Some((message, cause)) = self.timers.pop_message()
        {
            if self.replica.is_some() {
                // A follower drops the message, and receives it through the leader's log.
                self.admit(Queued { message, link: None, cause: Some(Box::new(cause)) }, now);
            } else if self.must_load(self.access_of(
                &message.subject,
                &message.header,
                &message.payload,
            )) {
                self.timers.put_back_message(message, cause);
                break;
            } else {
                self.publish_timed(message, &cause, now);
            }
            self.drain_store();
            left -= 1;
        }

        if self.replica.is_some() && !self.has_rollup() && !self.is_applying() {
            // A replica stores only what is durable in the logs of a quorum.
            self.committed(self.last_sequence);
            self.drain_queue(now);
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }
}
