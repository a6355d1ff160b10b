//! Checks a write against the storage limit of the account.
//!
//! A stream that discards old messages never holds more than its `max_bytes`, so a write is charged
//! for no more than the room that is left below `max_bytes`. Such streams can thus share out the
//! whole quota. A write that is larger than `max_bytes` is charged in full.
//!
//! Invariant: no write is exempt. An account that is above its limit stores nothing.

use super::Stream;
use jetstream_api::error::ApiError;
use jetstream_store::limits::Limits;

impl Stream {
    /// Checks that the account has room for a message or batch of `size` bytes. `own` is the size
    /// of this stream's proposals, and `of_others` is the size of the proposals of the account's
    /// other streams.
    pub(super) fn check_quota(&self, size: u64, own: u64, of_others: u64) -> Result<(), ApiError> {
        let bytes = size.saturating_add(own);
        let (storage, replicas) = (self.config.storage, self.config.num_replicas);
        let resources = &self.context.resources;
        let checked = resources.account_allows(storage, replicas, bytes.saturating_add(of_others));
        checked.or_else(|error| {
            // A larger write would displace all old messages, and then itself.
            let Some(max) = self.displacing_limit().filter(|max| size <= *max) else {
                return Err(error);
            };
            let room = max.saturating_sub(self.store.fast_state().bytes);
            let growth = self.outbox.unreported_usage();
            let growth = growth.saturating_add_unsigned(bytes.min(room).saturating_add(of_others));
            if resources.allows_growth(storage, replicas, growth) { Ok(()) } else { Err(error) }
        })
    }

    /// Returns the maximum number of bytes by which the stream can outgrow its reported usage, or
    /// `None` if there is no limit.
    pub(super) fn max_growth(&self) -> Option<u64> {
        let max = self.displacing_limit()?;
        // Removals that are not reported yet still count as used.
        let removed = self.outbox.unreported_usage().min(0).unsigned_abs();
        Some(max.saturating_sub(self.store.fast_state().bytes.saturating_add(removed)))
    }

    /// The size above which the next message displaces old messages, if there is such a limit.
    fn displacing_limit(&self) -> Option<u64> {
        let Limits { bytes, .. } = self.limits_of_next_message();
        (bytes > 0).then_some(bytes)
    }
}
