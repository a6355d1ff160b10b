//! The purges that are too slow to run during a publish, and that the driver runs as jobs. Most of
//! them are rollups in large streams.

use super::check::PostStoreActions;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, given, number};
use jetstream_api::types::StreamSequence;
use jetstream_store::PurgeRequest;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreSlot;
use std::collections::VecDeque;

/// The purges that wait for the driver, oldest first.
#[derive(Debug, Default)]
pub(super) struct DeferredPurges {
    waiting: VecDeque<PurgeRequest>,
    /// The purges of an unreplicated stream that have failed, and run again when it resumes.
    failed: Vec<PurgeRequest>,
}

impl DeferredPurges {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn push(&mut self, request: PurgeRequest) {
        self.waiting.push_back(request);
    }

    pub(super) fn pop(&mut self) -> Option<PurgeRequest> {
        self.waiting.pop_front()
    }

    /// Makes a failed purge the next purge to run.
    pub(super) fn retry_first(&mut self, request: PurgeRequest) {
        self.waiting.push_front(request);
    }

    /// Keeps a failed purge until [`DeferredPurges::resume`].
    pub(super) fn retry_on_resume(&mut self, request: PurgeRequest) {
        self.failed.push(request);
    }

    pub(super) fn resume(&mut self) {
        self.waiting.extend(std::mem::take(&mut self.failed));
    }

    /// Drops the waiting purges, because the store has been truncated.
    pub(super) fn clear_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Adds the purges that the last write has requested and a crash has prevented. The last write
    /// is the message with the sequence `last`, or the atomic batch that ends with that message.
    /// The messages up to `inherited` have requested no purge here.
    pub(super) fn recover(
        &mut self,
        store: &mut StoreSlot,
        inherited: StreamSequence,
        last: StreamSequence,
    ) -> StoreResult<()> {
        for below in (inherited.next().get()..=last.get()).rev().map(StreamSequence::new) {
            let loaded = store.with(|store| store.load_unless_lost(below))?;
            let Some(message) = loaded else { break };
            let fields = PublishHeaders::parse(message.header());
            if fields.stream_source.is_some() {
                break;
            }

            if let Some(rollup) = PostStoreActions::of(&fields).rollup {
                let filter = replaced_by(rollup, message.subject());
                let first = store.fast_state().first_seq;
                let oldest = store.with(|store| store.load_next(&filter, first))?;
                if oldest.found().is_some_and(|oldest| oldest.sequence() < below) {
                    self.push(PurgeRequest { filter, below, keep: 0 });
                }
            }

            // Version 0.3 stored a whole atomic batch before its first deferred purge ran, so also
            // check the earlier messages of the batch.
            let member = given(fields.batch_id).and(fields.batch_sequence).and_then(number);
            if member.is_none_or(|member| member <= 1) {
                break;
            }
        }
        Ok(())
    }
}

/// The subjects whose earlier messages a rollup on `subject` replaces.
pub(super) fn replaced_by(rollup: Rollup, subject: &[u8]) -> SubjectFilter {
    match rollup {
        Rollup::Subject => SubjectFilter::new(subject),
        Rollup::All => SubjectFilter::All,
    }
}
