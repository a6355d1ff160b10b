//! The messages that a store's timers publish: delete markers and scheduled messages.
//!
//! A timer sees only the store, not the writes that are queued or in flight before its message.
//!
//! Invariant: such a message gets a sequence only while its [`Cause`] is still valid. A leader
//! checks the cause when no write to the cause's subject is in flight, so the cause is also valid
//! at that position in the log.
//!
//! Invariant: a store asks only once for a scheduled message, so it must be told of every outcome.

use super::{Inbound, Published, Stream};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_store::Cause;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::schedules::{ScheduleEvent, ends_schedule};
use jetstream_util::time::Timestamp;

impl Stream {
    /// Stores or proposes a timer's message, unless its cause is gone or has a successor.
    pub(super) fn publish_timed(
        &mut self,
        message: Inbound,
        cause: &Cause,
        now: Timestamp,
    ) -> Published {
        let published = self.publish_if_cause_holds(message, cause, now);
        if cause.is_schedule && published.sequence().is_none() && published != Published::Staged {
            let event = ScheduleEvent::Refused(cause.sequence);
            self.store.notify(move |store| store.record_schedule_event(event, now));
        }
        published
    }

    /// Advances a schedule if the skipped message, which no consumer wants, is one of its firings.
    pub(super) fn record_skipped_firing(&mut self, header: &Bytes, now: Timestamp) {
        if self.config.allow_msg_schedules && headers::has_value(header, headers::SCHEDULER) {
            let event = ScheduleEvent::Skipped(header.clone());
            self.store.notify(move |store| store.record_schedule_event(event, now));
        }
    }

    fn publish_if_cause_holds(
        &mut self,
        message: Inbound,
        cause: &Cause,
        now: Timestamp,
    ) -> Published {
        if self.store.with(|store| store.next_sequence_from(cause.sequence)) != Some(cause.sequence)
        {
            return Published::Handled;
        }
        if !cause.is_schedule && self.would_misplace_marker(cause) {
            self.expired.push_back(cause.sequence);
            return Published::Handled;
        }

        match self.has_successor(cause) {
            Ok(false) => {
                let published = self.publish_single(message, now);
                if !cause.is_schedule
                    && matches!(&published, Published::Refused(error) if is_limit(error))
                {
                    // Freeing space must not require space, so the message expires without a
                    // marker.
                    self.expired.push_back(cause.sequence);
                }
                return published;
            }
            Ok(true) if cause.is_schedule => {}
            // The message has expired regardless.
            Ok(true) => self.expired.push_back(cause.sequence),
            Err(error) => {
                self.warn(format!(
                    "JetStream stream '{} > {}' postpones a marker or a scheduled message: {error}",
                    self.context.account, self.config.name
                ));
            }
        }
        Published::Handled
    }

    /// Whether a replica on a Go server would transform the marker's subject again. It would keep
    /// the expired message, and remove those of another subject.
    fn would_misplace_marker(&mut self, cause: &Cause) -> bool {
        self.replica_status().has_go_member
            && self.transformed(cause.subject.clone()) != cause.subject
    }

    /// Whether the subject of `cause` has got a message since the timer ran.
    fn has_successor(&mut self, cause: &Cause) -> StoreResult<bool> {
        let filter = SubjectFilter::new(&cause.subject);
        let mut seen = cause.seen;
        while seen < self.last_sequence
            && let Some(next) =
                self.store.with(|store| store.load_next(&filter, seen.next()))?.found()
        {
            if !cause.is_schedule || ends_schedule(next.header()) {
                return Ok(true);
            }
            seen = next.sequence();
        }
        Ok(false)
    }
}

/// Whether a limit of the stream, the account or the server has refused a message. After other
/// refusals, such as a fault of the disk, the store asks for its marker again.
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
