//! The parts of a stream that its open atomic batches may use.

use super::AtomicBatches;
use crate::outbox::Outbox;
use crate::{Stream, StreamContext};
use jetstream_api::config::StreamConfig;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreError;
use jetstream_store::lease::StoreSlot;
use jetstream_util::random::Random;

/// The view that [`AtomicBatches`] has of its stream, for the duration of one call.
pub(crate) struct StagingContext<'a> {
    pub config: &'a StreamConfig,
    /// Mutable because it creates the staging stores.
    pub settings: &'a mut StreamContext,
    /// The stream's store. Batches only sync it.
    pub store: &'a mut StoreSlot,
    pub outbox: &'a mut Outbox,
    pub random: &'a mut Random,
    /// See [`Stream::write_error`].
    pub write_error: Option<&'a StoreError>,
    pub last_sequence: StreamSequence,
    pub is_replicated: bool,
}

impl Stream {
    /// Borrows the atomic batches together with the parts of the stream that they may use.
    pub(crate) fn atomic_and_context(&mut self) -> (&mut AtomicBatches, StagingContext<'_>) {
        let cx = StagingContext {
            is_replicated: self.is_replicated(),
            last_sequence: self.last_sequence,
            write_error: self.failure.error(),
            config: &self.config,
            settings: &mut self.context,
            store: &mut self.store,
            outbox: &mut self.outbox,
            random: &mut self.random,
        };
        (&mut self.atomic, cx)
    }
}
