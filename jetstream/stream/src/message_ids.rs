//! The message ids that a stream checks new messages against, and their recovery from the store.

use super::context::StreamContext;
use super::dedupe::{Dedupe, RecentIds};
use jetstream_api::config::StreamConfig;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::lease::StoreSlot;
use jetstream_util::time::Timestamp;

/// The ids in a stream's duplicate window, and the id of its last message.
pub(super) struct MessageIds {
    recent: Dedupe,
    /// The id of the message with the last sequence; empty if that message has no id.
    last: Vec<u8>,
    /// The ids that another thread has read before the stream started.
    preloaded: Option<Box<RecentIds>>,
    recovery: IdRecovery,
}

/// Whether a stream knows the ids of the messages in its store.
enum IdRecovery {
    /// The ids are still to be read.
    Due,
    /// Reading the ids failed in this second (Unix time). It is retried in a different second.
    Failed { error: Box<StoreError>, second: i64 },
    /// The ids have been read, and updated for every message since, whether or not the stream is
    /// replicated.
    Done,
}

impl MessageIds {
    pub(super) fn new(config: &StreamConfig, context: &StreamContext) -> MessageIds {
        MessageIds {
            recent: Dedupe::new(config.duplicate_window).charged_to(&context.memory),
            last: Vec::new(),
            preloaded: None,
            recovery: IdRecovery::Due,
        }
    }

    /// The ids in the duplicate window.
    pub(super) fn recent(&self) -> &Dedupe {
        &self.recent
    }

    pub(super) fn recent_mut(&mut self) -> &mut Dedupe {
        &mut self.recent
    }

    /// The id of the message with the last sequence; empty if that message has no id.
    pub(super) fn last(&self) -> &[u8] {
        &self.last
    }

    /// Supplies ids that [`MessageIds::recover`] uses instead of reading the messages.
    pub(super) fn preload(&mut self, ids: Option<Box<RecentIds>>) {
        self.preloaded = ids;
    }

    /// Records the id of the last message, for deduplication and `Nats-Expected-Last-Msg-Id`.
    pub(super) fn record(&mut self, id: &[u8], sequence: StreamSequence, stored: Timestamp) {
        if self.last != id {
            self.last.clear();
            self.last.extend_from_slice(id);
        }
        if !id.is_empty() {
            self.recent.insert(id, sequence, stored);
        }
    }

    /// Forgets the ids of the messages after `last`, which were truncated.
    pub(super) fn forget_above(&mut self, last: StreamSequence, store: &mut StoreSlot) {
        self.recent.forget_above(last);
        if self.read_last(store, last).is_err() {
            self.recovery = IdRecovery::Due;
        }
    }

    /// Reads the ids from a store that ends at `last`, unless they are already known. No id may be
    /// checked before this has succeeded.
    pub(super) fn recover(
        &mut self,
        store: &mut StoreSlot,
        config: &StreamConfig,
        context: &StreamContext,
        last: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<()> {
        match &self.recovery {
            IdRecovery::Done => return Ok(()),
            IdRecovery::Failed { error, second } if *second == now.seconds() => {
                return Err(StoreError::clone(error));
            }
            IdRecovery::Due | IdRecovery::Failed { .. } => {}
        }

        match self.read(store, config.duplicate_window, last, now) {
            Ok(recent) => {
                self.recent = recent.charged_to(&context.memory);
                self.recovery = IdRecovery::Done;
                Ok(())
            }
            Err(error) => {
                let second = now.seconds();
                self.recovery = IdRecovery::Failed { error: Box::new(error.clone()), second };
                Err(error)
            }
        }
    }

    fn read(
        &mut self,
        store: &mut StoreSlot,
        window: i64,
        last: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<Dedupe> {
        self.read_last(store, last)?;
        match self.preloaded.take().and_then(|ids| ids.into_dedupe(window, last)) {
            Some(recent) => Ok(recent),
            None => store.with(|store| Dedupe::read(store, window, last, now)),
        }
    }

    fn read_last(&mut self, store: &mut StoreSlot, last: StreamSequence) -> StoreResult<()> {
        let last = store.with(|store| store.load_unless_lost(last))?;
        let id = last.as_ref().and_then(|last| headers::value(last.header(), headers::MESSAGE_ID));
        self.last = id.unwrap_or_default().to_vec();
        Ok(())
    }
}
