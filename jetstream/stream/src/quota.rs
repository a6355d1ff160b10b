//! Checks a write against the storage limits of the stream, the account and the server.
//!
//! A stream that discards old messages never holds more than its `max_bytes`, so a write is charged
//! for no more than the room that is left below `max_bytes`. The `max_bytes` of such streams may
//! therefore add up to the account's whole limit. A write that is larger than `max_bytes` is
//! charged in full.
//!
//! An account that is above its limit stores nothing, apart from the small allowance for MQTT.

use super::Stream;
use super::allowance::allowance_for;
use super::check::Proposal;
use super::context::StreamContext;
use super::outbox::Outbox;
use super::replicated::{Leader, Replication};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_store::lease::StoreSlot;
use jetstream_store::limits::{Limits, limit};

/// A read-only view of the limits and the usage of a stream, for the duration of one call.
pub(super) struct StorageLimits<'a> {
    config: &'a StreamConfig,
    context: &'a StreamContext,
    store: &'a StoreSlot,
    /// The change in stored bytes that the account and the server do not know of yet.
    unreported_usage: i64,
    /// The limits according to the log, if this server is the leader of a replicated stream.
    logged_limits: Option<Limits>,
    /// Whether too few replicas have disk space for a quorum; `None` if the stream is unreplicated.
    quorum_lacks_space: Option<bool>,
}

impl Stream {
    #[inline]
    pub(super) fn storage_limits(&self) -> StorageLimits<'_> {
        StorageLimits::new(
            &self.config,
            &self.context,
            &self.store,
            &self.outbox,
            &self.replication,
        )
    }
}

impl<'a> StorageLimits<'a> {
    #[inline]
    pub(super) fn new(
        config: &'a StreamConfig,
        context: &'a StreamContext,
        store: &'a StoreSlot,
        outbox: &Outbox,
        replication: &Replication,
    ) -> Self {
        StorageLimits {
            config,
            context,
            store,
            unreported_usage: outbox.unreported_usage(),
            logged_limits: replication.leader().map(Leader::limits),
            quorum_lacks_space: replication
                .is_replicated()
                .then(|| replication.status().lacks_space),
        }
    }

    /// Refuses a message that would use the disk reserve of a clustered server.
    pub(super) fn check_disk_space(&self) -> Result<(), ApiError> {
        let is_full =
            self.quorum_lacks_space.unwrap_or_else(|| self.context.resources.is_disk_full());
        if is_full && self.config.storage == StorageType::File {
            return Err(ErrorKind::StreamStoreFailed.with("no space left on device"));
        }
        Ok(())
    }

    /// Whether the server is above its limit for the stream's storage type.
    pub(super) fn is_server_exhausted(&self) -> bool {
        self.context.resources.server_exhausted(self.config.storage)
    }

    /// Whether the server's limit, or an [allowance](super::allowance), permits a single message.
    pub(super) fn server_admits(&self, proposal: &Proposal, bytes_in_flight: u64) -> bool {
        !self.is_server_exhausted() || self.is_within_allowance(proposal, bytes_in_flight)
    }

    /// Like [`StorageLimits::check_quota`], for a single message, which may have an
    /// [allowance](super::allowance).
    pub(super) fn check_account(
        &self,
        proposal: &Proposal,
        own: u64,
        of_others: u64,
    ) -> Result<(), ApiError> {
        match self.check_quota(proposal.stored_size(self.config.storage), own, of_others) {
            Err(error) if !self.is_within_allowance(proposal, own + of_others) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether a message may be stored although it exceeds a storage limit.
    #[cold]
    fn is_within_allowance(&self, proposal: &Proposal, bytes_in_flight: u64) -> bool {
        let Some(allowance) = allowance_for(&self.config.name, proposal) else { return false };
        let bytes = proposal.stored_size(self.config.storage).saturating_add(bytes_in_flight);
        self.config.storage == StorageType::File
            && self.context.resources.allows_excess(allowance, self.config.num_replicas, bytes)
    }

    /// Whether `messages` further messages of `bytes` bytes would exceed the stream's own limits.
    pub(super) fn would_overflow(&self, messages: u64, bytes: u64) -> bool {
        let state = self.store.fast_state();
        limit(self.config.max_msgs).is_some_and(|max| state.messages + messages > max)
            || limit(self.config.max_bytes).is_some_and(|max| state.bytes + bytes > max)
    }

    /// The limits with which the next message is stored.
    pub(super) fn of_next_message(&self) -> Limits {
        let configured = Limits::of(self.config);
        // On a new leader, either set of limits may be out of date, and a removal cannot be undone.
        self.logged_limits.map_or(configured, |logged| logged.loosest(configured))
    }

    /// Checks that the account has room for a message or batch of `size` bytes. `own` is the size
    /// of this stream's proposals, and `of_others` is the size of the proposals of the account's
    /// other streams.
    pub(super) fn check_quota(&self, size: u64, own: u64, of_others: u64) -> Result<(), ApiError> {
        let bytes = size.saturating_add(own);
        let (storage, replicas) = (self.config.storage, self.config.num_replicas);
        let resources = &self.context.resources;
        let checked = resources.account_allows(storage, replicas, bytes.saturating_add(of_others));
        checked.or_else(|error| {
            // A write that is larger than the stream's limit would displace all old messages and
            // then be removed itself, so such a write is charged in full.
            let Some(max) = self.displacing_limit().filter(|max| size <= *max) else {
                return Err(error);
            };
            let room = max.saturating_sub(self.store.fast_state().bytes);
            let growth = self.unreported_usage;
            let growth = growth.saturating_add_unsigned(bytes.min(room).saturating_add(of_others));
            if resources.allows_growth(storage, replicas, growth) { Ok(()) } else { Err(error) }
        })
    }

    /// Returns the maximum number of bytes by which the stream can grow beyond its reported usage,
    /// or `None` if there is no limit.
    pub(super) fn max_growth(&self) -> Option<u64> {
        let max = self.displacing_limit()?;
        // Removals that are not reported yet still count as used.
        let removed = self.unreported_usage.min(0).unsigned_abs();
        Some(max.saturating_sub(self.store.fast_state().bytes.saturating_add(removed)))
    }

    /// The size above which the next message displaces old messages, if there is such a limit.
    fn displacing_limit(&self) -> Option<u64> {
        let Limits { bytes, .. } = self.of_next_message();
        (bytes > 0).then_some(bytes)
    }
}
