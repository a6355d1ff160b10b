//! The store errors that prevent a stream from storing some or all messages.
//!
//! Invariant: a retry is scheduled if and only if one of the errors is transient.

use jetstream_store::error::StoreError;
use jetstream_util::time::Instant;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The store errors that keep a stream from storing messages, and the time of the next retry.
#[derive(Default)]
pub(super) struct WriteFailure {
    error: Option<StoreError>,
    refusal: Option<(StoreError, u64)>,
    /// The time of the next retry. If unset, the retry is due immediately.
    retry_at: Option<Instant>,
}

impl WriteFailure {
    /// The error of the first failed write. Nothing is stored until this error is cleared.
    pub(super) fn error(&self) -> Option<&StoreError> {
        self.error.as_ref()
    }

    pub(super) fn set_error(&mut self, error: Option<StoreError>) {
        self.error = error;
    }

    /// The transient error with which the store last refused a message, and that message's size.
    /// Smaller messages may still fit.
    pub(super) fn refusal(&self) -> Option<&(StoreError, u64)> {
        self.refusal.as_ref()
    }

    pub(super) fn refused(&mut self, error: StoreError, size: u64) {
        self.refusal = Some((error, size));
    }

    /// When to check whether a transient error has cleared.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let is_transient =
            self.error().is_some_and(StoreError::is_passing) || self.refusal.is_some();
        is_transient.then(|| self.retry_at.unwrap_or(Instant::EARLIEST))
    }

    pub(super) fn retry_later(&mut self, now: Instant) {
        self.retry_at = Some(now.saturating_add(RETRY_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let mut failure = WriteFailure::default();
        failure.set_error(Some(StoreError::CorruptState));
        assert_eq!(failure.deadline(), None);
        failure.set_error(Some(StoreError::NoSpace("full".to_owned())));
        assert_eq!(failure.deadline(), Some(Instant::EARLIEST));
        failure.retry_later(Instant::from_seconds(5));
        assert_eq!(failure.deadline(), Some(Instant::from_seconds(6)));
    }
}
