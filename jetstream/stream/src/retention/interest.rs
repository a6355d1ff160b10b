//! The subjects that the consumers of a stream want.

use jetstream_api::config::{RetentionPolicy, StreamConfig};
use sublist::gsl::SimpleSublist;

/// The filters of all consumers of the stream.
#[derive(Debug, Default)]
pub(crate) struct Interest {
    filters: SimpleSublist,
    /// Filters are still being added. Every subject has interest meanwhile, so that no needed
    /// message is dropped.
    is_partial: bool,
    /// A consumer exists but is not running, so it is unknown which messages it needs.
    has_offline_consumer: bool,
    /// A mirror or source had a direct consumer before the restart, and has not created a new
    /// consumer yet. The stream retains its messages meanwhile.
    awaits_source: bool,
}

impl Interest {
    /// Whether this is an interest stream that drops a message on `subject`, because no consumer
    /// wants it.
    pub(crate) fn excludes(
        &self,
        subject: &[u8],
        config: &StreamConfig,
        is_replicated: bool,
    ) -> bool {
        config.retention == RetentionPolicy::Interest
            && !self.has_interest(subject)
            && !self.keeps_all(config, is_replicated)
    }

    /// Whether this is an interest stream that must keep every message for a consumer that is
    /// offline or awaited.
    pub(super) fn keeps_all(&self, config: &StreamConfig, is_replicated: bool) -> bool {
        // A replicated stream waits for the copies that its log lists instead.
        let awaits_source = self.awaits_source && !is_replicated;
        config.retention == RetentionPolicy::Interest
            && (self.has_offline_consumer || awaits_source)
    }

    /// Forgets all filters. Unless `is_complete` is set, every subject has interest until
    /// [`Interest::complete`].
    pub(super) fn restart(&mut self, is_complete: bool) {
        self.filters = SimpleSublist::new();
        self.is_partial = !is_complete;
    }

    pub(super) fn complete(&mut self) {
        self.is_partial = false;
    }

    pub(super) fn set_has_offline_consumer(&mut self, has_offline_consumer: bool) {
        self.has_offline_consumer = has_offline_consumer;
    }

    pub(super) fn set_awaits_source(&mut self, awaits_source: bool) {
        self.awaits_source = awaits_source;
    }

    fn has_interest(&self, subject: &[u8]) -> bool {
        self.is_partial || self.has_offline_consumer || self.filters.has_interest(subject)
    }

    /// Adds or removes one filter.
    pub(super) fn record(&mut self, filter: &[u8], wanted: bool) {
        // Errors are harmless: an invalid filter matches nothing, and an absent filter need not be
        // removed.
        let _ = match wanted {
            true => self.filters.insert(filter, ()),
            false => self.filters.remove(filter, &()),
        };
    }

    /// Replaces all filters. An empty filter matches every subject.
    pub(super) fn set<'a>(&mut self, filters: impl IntoIterator<Item = &'a [u8]>) {
        self.filters = SimpleSublist::new();
        for filter in filters {
            let filter = if filter.is_empty() { b">" } else { filter };
            // Consumers have valid filters, and an invalid filter would match nothing.
            let _ = self.filters.insert(filter, ());
        }
    }
}
