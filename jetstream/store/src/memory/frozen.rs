//! A point-in-time view of a store's messages, for a backup.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::MemoryStore;
use super::record::Record;
use crate::Store;
use crate::error::StoreResult;
use crate::frozen::{FrozenMessages, FrozenStore};
use crate::message::StoredMessage;

/// A point-in-time copy of the messages. Each is released once it is read.
struct FrozenRecords {
    records: std::vec::IntoIter<(u64, Arc<[u8]>)>,
    omitted: Vec<RangeInclusive<u64>>,
}

impl FrozenMessages for FrozenRecords {
    fn next_message(&mut self) -> StoreResult<Option<StoredMessage>> {
        Ok(self.records.next().map(|(sequence, record)| Record(&record).message(sequence)))
    }

    fn list_omitted(&self, each: &mut dyn FnMut(RangeInclusive<u64>)) {
        self.omitted.iter().cloned().for_each(each);
    }
}

impl MemoryStore {
    /// Implements [`Store::freeze_after`].
    pub(super) fn freeze_messages(&mut self, after: u64) -> StoreResult<FrozenStore> {
        self.check_open()?;
        let state = self.fast_state();
        let mut records = Vec::new();
        let mut omitted: Vec<RangeInclusive<u64>> = Vec::new();
        for (sequence, slot) in self.slots.from(0) {
            match omitted.last_mut() {
                _ if sequence > after => records.push((sequence, slot.record.clone())),
                Some(range) if range.end() + 1 == sequence => *range = *range.start()..=sequence,
                _ => omitted.push(sequence..=sequence),
            }
        }
        jetstream_util::work_counter::count(state.messages as usize);
        let sources = self.sources.export();
        Ok(FrozenStore {
            state,
            sources,
            epochs: self.epochs.clone(),
            messages: Box::new(FrozenRecords { records: records.into_iter(), omitted }),
        })
    }
}
