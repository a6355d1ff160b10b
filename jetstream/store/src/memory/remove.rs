//! Removing messages from the indexes and totals, and reporting the removals.

use std::sync::Arc;

use bytes::Bytes;

use super::MemoryStore;
use super::record::Record;
use crate::error::StoreResult;
use crate::{RandomSource, StoreEffect};
use jetstream_api::types::StreamSequence;

/// A removed message.
pub(super) struct RemovedRecord {
    record: Arc<[u8]>,
    bytes: u64,
}

impl MemoryStore {
    /// Removes a message and reports it.
    pub(super) fn remove_one(&mut self, sequence: u64) -> bool {
        let Some(removed) = self.take_out(sequence) else { return false };
        self.effects.push_back(StoreEffect::Removed {
            sequence: sequence.into(),
            subject: Bytes::copy_from_slice(Record(&removed.record).subject()),
            bytes: removed.bytes,
        });
        true
    }

    /// Removes a message from all indexes and totals, without reporting it.
    pub(super) fn take_out(&mut self, sequence: u64) -> Option<RemovedRecord> {
        let slot = self.slots.remove(sequence)?;
        let record = Record(&slot.record);
        let bytes = record.accounted_size();
        self.bytes = self.bytes.saturating_sub(bytes);
        if sequence == self.first {
            self.first = self
                .slots
                .next(sequence)
                .map_or(self.last.saturating_add(1), |(sequence, _)| sequence);
        }
        self.unlink(sequence, record.subject(), slot.previous, slot.next);
        self.markers.remove(sequence, record.subject());
        self.forget_expiry(sequence, record);
        if let Some(schedules) = &mut self.schedules {
            schedules.remove(sequence);
        }
        Some(RemovedRecord { bytes, record: slot.record })
    }

    /// Removes messages without reporting each one. Returns their count and bytes.
    pub(super) fn take_out_all(&mut self, sequences: &[u64]) -> (u64, u64) {
        let mut messages = 0_u64;
        let mut bytes = 0;
        for removed in sequences.iter().filter_map(|sequence| self.take_out(*sequence)) {
            jetstream_util::cpu_yield::offer_in_round(messages);
            messages += 1;
            bytes += removed.bytes;
        }
        (messages, bytes)
    }

    pub(super) fn report_many(&mut self, messages: u64, bytes: u64) {
        if messages > 0 || bytes > 0 {
            self.effects.push_back(StoreEffect::RemovedMany { messages, bytes });
        }
    }

    /// Replaces the queued effects with a single usage report. Call this for a store that was
    /// filled before it was put into use.
    pub fn report_anew(&mut self) {
        self.effects.clear();
        let bytes = i64::try_from(self.bytes).unwrap_or(i64::MAX);
        self.effects.push_back(StoreEffect::Usage { bytes });
    }

    /// Implements [`Store::erase`](crate::Store::erase).
    pub(super) fn erase_message(
        &mut self,
        sequence: StreamSequence,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool> {
        self.check_open()?;
        let Some(mut removed) = self.take_out(sequence.get()) else { return Ok(false) };
        self.effects.push_back(StoreEffect::Removed {
            sequence,
            subject: Bytes::copy_from_slice(Record(&removed.record).subject()),
            bytes: removed.bytes,
        });
        // If a reader still holds the message, its bytes are not overwritten, only freed with the
        // last reference.
        if let Some(bytes) = Arc::get_mut(&mut removed.record) {
            random.fill(bytes);
        }
        Ok(true)
    }
}
