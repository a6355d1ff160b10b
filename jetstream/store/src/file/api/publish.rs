//! Storing a message or a skip: checking it, appending its record, and enforcing the limits.

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Mark;
use crate::file::format::record::{NewRecord, RecordKind, stored_len};
use crate::file::write::append::{Placement, fits_skips};
use crate::{DiscardNewCheck, NewMessage, StoreEffect, StoreReceipt};
use jetstream_api::headers;
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_util::time::{Now, Timestamp};

impl FileStore {
    /// Prepares to append messages of `len` bytes. `timestamp` is theirs, if it comes from this
    /// server's clock.
    #[inline]
    pub(super) fn prepare_append(&mut self, timestamp: Option<i64>, len: u64) -> StoreResult<()> {
        if self.unit.is_some() {
            return Ok(());
        }
        if !self.maintenance.displaced.is_empty() && self.records_displacements() {
            // Recovery or expiry has removed messages without writing tombstones. Storing a message
            // may free room under the limits, and the next recovery would then keep those messages.
            self.append_tombstones_of_displaced(Placement::Anywhere)?;
        }
        if let Some(timestamp) = timestamp {
            self.roll_if_earlier(timestamp)?;
        }
        self.find_room(len)
    }

    /// Implements [`crate::Store::store_raw_message`].
    pub(super) fn store(
        &mut self,
        message: NewMessage<'_>,
        sequence: u64,
        timestamp: i64,
        check: DiscardNewCheck,
    ) -> StoreResult<StoreReceipt> {
        self.writable()?;
        self.overdue_limits.check()?;
        let seq = self.totals.next_sequence(sequence)?;
        let len = stored_len(message.subject.len(), message.header.len(), message.payload.len());
        let replaced = self.admit(&message, len, check)?;
        if seq != self.totals.last.seq + 1 {
            return Err(StoreError::SequenceMismatch);
        }

        // If the caller supplies the sequence, the timestamp comes from an origin or a backup. Such
        // a timestamp must not force a new block.
        self.prepare_append((sequence == 0).then_some(timestamp), len)?;

        let record = NewRecord {
            seq,
            timestamp,
            kind: RecordKind::Message,
            subject: message.subject,
            header: message.header,
            payload: message.payload,
        };
        self.append_record(&record, Placement::Anywhere)?;

        let block = self.blocks.back_mut().expect("the record was appended to it");
        block.count_message(&record, len, message.ttl);
        self.totals.add_message(Mark { seq, timestamp }, len);
        let held = self.subjects.add_message(message.subject, seq, block.index());
        self.lost_subjects.superseded(message.subject);
        self.sources.positions_mut().record(message.header, Timestamp::from_nanos(timestamp));
        self.effects
            .push_back(StoreEffect::Added { sequence: StreamSequence::new(seq), bytes: len });
        self.expiry.on_stored(
            seq,
            Timestamp::from_nanos(timestamp),
            &message,
            &self.config,
            self.now.wall,
        );

        let had_unrecorded = self.displacements.has_unrecorded;
        // If the subject had only one message, no search is needed.
        let enforced = if replaced && held.messages > 1 {
            self.remove_oldest_of(message.subject).map(drop)
        } else {
            self.enforce_per_subject_on(message.subject, held)
        };
        let enforced = enforced.and_then(|()| self.enforce_stream_limits());
        self.overdue_limits.defer_if_unreadable(&mut self.effects, enforced)?;
        if self.displacements.has_unrecorded && !self.maintenance.displaced.is_empty() {
            // The message is stored regardless. A later call reports the write error.
            let _ = self.record_displacements(had_unrecorded);
        }
        self.tidy()?;

        self.flush_if_due();
        self.index.mark_stale();
        Ok(StoreReceipt {
            sequence: StreamSequence::new(seq),
            timestamp: Timestamp::from_nanos(timestamp),
            bytes: len,
        })
    }

    /// Skips a sequence. The skip's timestamp becomes the last timestamp of its block, so it must
    /// not be earlier than a message's timestamp. Otherwise a search by time would miss the block.
    pub(super) fn skip_one(&mut self, sequence: u64, now: Now) -> StoreResult<u64> {
        self.writable()?;
        let seq = self.totals.next_sequence(sequence)?;
        let last_time = self.totals.last.timestamp;
        let timestamp = if last_time == 0 { now.wall.nanos() } else { last_time };
        self.append_skip(Mark { seq, timestamp }, &[])?;
        Ok(seq)
    }

    /// Skips the sequence of a message that no consumer wants. The skip's record keeps the
    /// message's `id`, which so becomes durable without another write.
    pub(super) fn skip_unwanted(&mut self, sequence: u64, id: &[u8], now: Now) -> StoreResult<u64> {
        self.writable()?;
        let seq = self.totals.next_sequence(sequence)?;
        let timestamp = now.wall.nanos();
        if sequence == 0 {
            self.roll_if_earlier(timestamp)?;
        }

        let mut header = Vec::new();
        if !id.is_empty() && self.config.duplicate_window > 0 {
            header =
                [b"NATS/1.0\r\n", headers::MESSAGE_ID.as_bytes(), b": ", id, b"\r\n\r\n"].concat();
        }
        self.append_skip(Mark { seq, timestamp }, &header)?;
        Ok(seq)
    }

    /// Skips `count` sequences with one record.
    pub(super) fn skip_range(&mut self, sequence: u64, count: u64, now: Now) -> StoreResult<()> {
        self.writable()?;
        let first = self.totals.next_sequence(sequence)?;
        if count == 0 {
            return Ok(());
        }
        let last = first.saturating_add(count - 1);
        if last > MAX_SEQUENCE {
            return Err(StoreError::SequencesExhausted);
        }

        if self.blocks.back().is_some_and(|block| !fits_skips(block, count)) {
            self.roll_early()?;
        }

        let last_time = self.totals.last.timestamp;
        let timestamp = if last_time == 0 { now.wall.nanos() } else { last_time };
        self.append_skip(Mark { seq: last, timestamp }, &[])?;
        Ok(())
    }

    /// Appends a record that skips all sequences up to `last`.
    fn append_skip(&mut self, last: Mark, header: &[u8]) -> StoreResult<()> {
        let record = NewRecord { header, ..NewRecord::skip(last.seq, last.timestamp) };
        self.append_record(&record, Placement::Anywhere)?;
        self.blocks.back_mut().expect("the record was appended to it").count_skip(last, header);
        self.totals.skip_to(last);
        self.index.mark_stale();
        Ok(())
    }
}
