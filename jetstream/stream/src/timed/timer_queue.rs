//! The requests of a store's timers, from the moment that the store makes them until their outcome.
//!
//! Invariants:
//! * A queued message has no reply subject, and its origin matches its cause.
//! * The queue holds at most one firing of each schedule, because the store waits for the outcome.

use crate::message::{InboundMessage, Origin, PublishOutcome};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::types::StreamSequence;
use jetstream_store::Cause;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreSlot;
use jetstream_store::schedules::{ScheduleEvent, ends_schedule};
use jetstream_util::time::Now;
use std::collections::{BTreeSet, VecDeque};

/// The number of queued messages that [`TimerQueue::check_invariants`] examines. The check runs
/// after every step, and a queue may hold a firing of every schedule.
const MAX_CHECKED: usize = 64;

/// The work that a store's timers have left to the stream, oldest first.
#[derive(Debug, Default)]
pub(crate) struct TimerQueue {
    /// The messages that have expired, and that the stream must remove.
    expired: VecDeque<StreamSequence>,
    /// The markers and scheduled messages that the stream must publish.
    messages: VecDeque<(InboundMessage, Cause)>,
}

impl TimerQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.expired.is_empty() && self.messages.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.expired.clear();
        self.messages.clear();
    }

    /// Drops the markers and scheduled messages. The caller must make the store repeat its
    /// requests.
    pub(crate) fn clear_messages(&mut self) {
        self.messages.clear();
    }

    pub(crate) fn push_expired(&mut self, sequence: StreamSequence) {
        self.expired.push_back(sequence);
    }

    pub(crate) fn pop_expired(&mut self) -> Option<StreamSequence> {
        self.expired.pop_front()
    }

    /// Undoes [`TimerQueue::pop_expired`], because the removal must wait for a block.
    pub(crate) fn put_back_expired(&mut self, sequence: StreamSequence) {
        self.expired.push_front(sequence);
    }

    /// Queues a marker or a scheduled message.
    pub(crate) fn push_message(
        &mut self,
        subject: Bytes,
        header: Bytes,
        payload: Bytes,
        cause: Cause,
    ) {
        let (reply, from) = (Bytes::new(), origin_of(&cause));
        self.messages.push_back((InboundMessage { subject, reply, header, payload, from }, cause));
    }

    pub(crate) fn pop_message(&mut self) -> Option<(InboundMessage, Cause)> {
        self.messages.pop_front()
    }

    /// Undoes [`TimerQueue::pop_message`], because the message must wait for a block.
    pub(crate) fn put_back_message(&mut self, message: InboundMessage, cause: Cause) {
        self.messages.push_front((message, cause));
    }

    /// Returns whether the marker or scheduled message for `cause` may be stored directly after the
    /// sequence `last`. If a marker must not be published, the expired message is removed without a
    /// marker. `misplaces_marker` says whether a replica would store a marker under the wrong
    /// subject.
    pub(super) fn check_cause(
        &mut self,
        cause: &Cause,
        store: &mut StoreSlot,
        last: StreamSequence,
        misplaces_marker: impl FnOnce() -> bool,
    ) -> StoreResult<bool> {
        if store.with(|store| store.next_sequence_from(cause.sequence)) != Some(cause.sequence) {
            return Ok(false);
        }
        if cause.is_schedule {
            return Ok(!has_successor(cause, store, last)?);
        }

        if misplaces_marker() || has_successor(cause, store, last)? {
            self.push_expired(cause.sequence);
            return Ok(false);
        }
        Ok(true)
    }

    /// Handles the result of publishing the marker or scheduled message for `cause`.
    pub(super) fn record_outcome(
        &mut self,
        cause: &Cause,
        published: &PublishOutcome,
        store: &mut StoreSlot,
        now: Now,
    ) {
        if cause.is_schedule {
            if published.sequence().is_none() && *published != PublishOutcome::Staged {
                let event = ScheduleEvent::Refused(cause.sequence);
                store.notify(move |store| store.record_schedule_event(event, now));
            }
        } else if matches!(published, PublishOutcome::Refused(error) if is_limit(error)) {
            // A limit has refused the marker. Remove the expired message without a marker, because
            // freeing space must not require space.
            self.push_expired(cause.sequence);
        }
    }

    /// Panics if an invariant does not hold for the first messages of the queue.
    pub(crate) fn check_invariants(&self) {
        let mut schedules = BTreeSet::new();
        for (message, cause) in self.messages.iter().take(MAX_CHECKED) {
            let sequence = cause.sequence;
            let is_internal = message.reply.is_empty() && message.from == origin_of(cause);
            assert!(is_internal, "the message for {sequence} is not from a timer");
            assert!(sequence <= cause.seen, "a timer has run before its cause {sequence}");
            assert!(!cause.is_schedule || schedules.insert(sequence), "{sequence} fires twice");
        }
    }
}

fn origin_of(cause: &Cause) -> Origin {
    if cause.is_schedule { Origin::Schedule } else { Origin::Marker }
}

/// Whether the subject of `cause` has received a message since the timer ran. `last` is the
/// stream's last sequence.
fn has_successor(cause: &Cause, store: &mut StoreSlot, last: StreamSequence) -> StoreResult<bool> {
    let filter = SubjectFilter::new(&cause.subject);
    let mut seen = cause.seen;
    while seen < last
        && let Some(next) = store.with(|store| store.load_next(&filter, seen.next()))?.found()
    {
        if !cause.is_schedule || ends_schedule(next.header()) {
            return Ok(true);
        }
        seen = next.sequence();
    }
    Ok(false)
}

/// Whether `error` means that a limit of the stream, the account or the server has refused a
/// message. If a marker is refused for another reason, such as a disk fault, the store requests the
/// marker again.
fn is_limit(error: &ApiError) -> bool {
    let kinds = [
        ErrorKind::AccountResourcesExceeded,
        ErrorKind::InsufficientResources,
        ErrorKind::StreamMessageExceedsMaximum,
    ];
    let of_store = [StoreError::MaxBytes, StoreError::MaxMessages];
    kinds.into_iter().any(|kind| error.is(kind))
        || of_store.into_iter().any(|limit| *error == ErrorKind::StreamStoreFailed.with(limit))
}
