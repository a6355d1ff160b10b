//! The lag and the errors that a link reports.

use crate::sourcing::request::{Kind, MAX_TEXT_BYTES};
use jetstream_api::error::ApiError;
use jetstream_util::text::shortened;

/// How far a link is behind its origin, and why it makes no progress.
#[derive(Debug, Default)]
pub(super) struct Status {
    /// How many messages the origin has that are not here yet.
    lag: u64,
    /// The reason why the last request or the current consumer has failed.
    error: Option<ApiError>,
    /// The reason why the origin's next message is not stored. Unlike `error`, it is not cleared by
    /// a new request.
    refusal: Option<ApiError>,
}

impl Status {
    pub(super) fn lag(&self) -> u64 {
        self.lag
    }

    pub(super) fn set_lag(&mut self, lag: u64) {
        self.lag = lag;
    }

    /// Returns the reason why the link is stalled, if known.
    pub(super) fn obstacle(&self) -> Option<&ApiError> {
        self.error.as_ref().or(self.refusal.as_ref())
    }

    pub(super) fn has_error(&self) -> bool {
        self.error.is_some()
    }

    pub(super) fn set_error(&mut self, error: ApiError) {
        self.error = Some(error);
    }

    pub(super) fn clear_error(&mut self) {
        self.error = None;
    }

    pub(super) fn has_refusal(&self) -> bool {
        self.refusal.is_some()
    }

    /// Records that the stream has refused the origin's message with this sequence.
    pub(super) fn record_refusal(&mut self, kind: Kind, sequence: u64, error: &ApiError) {
        // Shorten the error, because it may quote a header of the origin's message.
        let error = shortened(&error.to_string(), MAX_TEXT_BYTES);
        let text = format!("cannot store message {sequence}: {error}");
        self.refusal = Some(kind.setup_error().with(text));
    }

    pub(super) fn clear_refusal(&mut self) {
        self.refusal = None;
    }
}
