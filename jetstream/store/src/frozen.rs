//! A view of a store at one moment, from which a backup is written.

use crate::epochs::EpochRecord;
use crate::error::StoreResult;
use crate::message::StoredMessage;
use crate::source_positions::ExportedPositions;
use jetstream_api::types::StreamState;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A point-in-time view of a store's messages, read in order while the store keeps changing.
pub trait FrozenMessages: Send {
    /// The next message; `None` after the last.
    ///
    /// # Errors
    /// A message cannot be read. The caller should stop, or may repeat the call after a
    /// [`StoreError::Remote`](crate::error::StoreError::Remote).
    fn next_message(&mut self) -> StoreResult<Option<StoredMessage>>;

    /// Reports the sequences of the messages that
    /// [`Store::freeze_after`](crate::Store::freeze_after) has left out, in ascending ranges. Reads
    /// no file. Call it before the first message is read.
    fn list_omitted(&self, _each: &mut dyn FnMut(RangeInclusive<u64>)) {}
}

/// What a store held at one moment.
pub struct FrozenStore {
    /// The stream's state, without lists.
    pub state: StreamState,
    /// The stream's positions in its sources.
    pub sources: ExportedPositions,
    /// The epochs of the stream and of its sources, if the store has any.
    pub epochs: Option<Arc<EpochRecord>>,
    /// The stream's messages.
    pub messages: Box<dyn FrozenMessages>,
}
