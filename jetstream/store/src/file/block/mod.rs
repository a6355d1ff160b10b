//! A message block in memory: its accounting, and its bytes while they are loaded.
//!
//! The accounting ([`Block`]) is always in memory. The bytes ([`LoadedRecords`]) are in memory for
//! the block being written and for recently read blocks; readers get slices of these bytes. The
//! bytes are held as segments, and no record spans two segments. The newest records of the block
//! being written are in a tail buffer, which is not shared yet and becomes a segment when it is
//! flushed.
//!
//! Invariants: a sequence is live in a block when it lies in `first..=last` and is not in
//! `deleted`; `messages` counts them. An empty block has `first = last + 1`. Live sequences of
//! different blocks are disjoint and ascend with the block's number.

pub(super) mod block_index;
pub(super) mod block_scan;
pub(super) mod block_search;
mod block_use;
pub(super) mod costs;
pub(super) mod loaded_search;
pub(super) mod marks;
pub(super) mod message_table;
pub(super) mod records;
pub(super) mod sketch;
pub(super) mod spare_tails;
pub(super) mod subject_index;
pub(super) mod summary_file;

use std::sync::Arc;

use bytes::Bytes;

use self::block_search::BlockSearch;
use self::block_use::BlockUse;
use self::marks::Marks;
use self::message_table::{MessageTable, Outline};

use self::records::{BlockSlots, Content, LoadedRecords, MissingRecords, NO_RECORD};
use self::spare_tails::SpareTails;
use crate::error::{StoreError, StoreResult};
use crate::file::format::encryption::AssetKey;
use crate::file::format::record::{
    Checksum, NamedHash, NewRecord, RawRecord, RecordError, RecordKind, RecordRun,
    trailing_checksum,
};
use crate::file::format::scan::{ScanItem, scan_verified};
use crate::seqset::SequenceSet;
use jetstream_api::headers;
use jetstream_api::types::MessageTtl;
use jetstream_disk::DiskFile;
use jetstream_util::work_counter;

/// A sequence and its timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Mark {
    pub seq: u64,
    pub timestamp: i64,
}

/// The maximum number of sequences that a block may span. The value is far beyond what writers
/// produce, and bounds the memory that a corrupt or malicious file can make the store allocate.
pub(super) const MAX_SPAN: u64 = 1 << 24;

#[derive(Debug)]
pub(super) struct Block {
    pub index: u32,
    pub hash: NamedHash,
    pub key: Option<AssetKey>,
    /// The total length of all records, including dead records. Equals the file's length unless the
    /// file is compressed.
    pub raw_len: u64,
    /// Live messages.
    pub messages: u64,
    /// The bytes of the live messages.
    pub bytes: u64,
    pub first: Mark,
    pub last: Mark,
    pub deleted: SequenceSet,
    /// The sequences that limits have removed, whose records are still in the file and have no
    /// tombstone.
    pub displaced: SequenceSet,
    /// The numbers of messages with a TTL and of schedules, which let a rescan skip the block.
    pub ttls: u64,
    pub schedules: u64,
    /// A scan has found no message with an id, and no message was added since.
    pub is_without_ids: bool,
    pub last_checksum: Checksum,
    /// The first sequence that the block's file holds or ever held. Tombstones in other blocks may
    /// be needed for this sequence and later sequences.
    pub file_first: u64,
    /// The highest sequence known to be in a record of this block, tombstones included: a lower
    /// bound on the stream's last sequence that the file alone proves. May be too low, never too
    /// high.
    pub highest_seq: u64,
    pub file: Option<Arc<dyn DiskFile>>,
    /// The number of bytes written to the file.
    pub written: u64,
    /// The file offset of the first byte that is not durable, if there is such a byte.
    pub unsynced_from: Option<u64>,
    /// Whether nothing can be appended any more, because the file is compressed or corrupt.
    pub sealed: bool,
    /// Whether the file is known to be compressed, in which case the marks cannot locate records in
    /// the file.
    pub packed: bool,
    pub marks: Marks,
    pub loaded: Option<LoadedRecords>,
    /// The message table from the block's summary. It is cached instead of `loaded` for work that
    /// needs no payloads.
    pub table: Option<Box<MessageTable>>,
    pub usage: BlockUse,
    pub search: BlockSearch,
}

impl Block {
    /// Whether the file has bytes that are not durable.
    pub(super) fn is_unsynced(&self) -> bool {
        self.unsynced_from.is_some()
    }

    pub(super) fn new(index: u32, hash: NamedHash, key: Option<AssetKey>, last: Mark) -> Block {
        Block {
            index,
            hash,
            key,
            raw_len: 0,
            messages: 0,
            bytes: 0,
            first: Mark { seq: last.seq + 1, timestamp: 0 },
            last,
            deleted: SequenceSet::new(),
            displaced: SequenceSet::new(),
            ttls: 0,
            schedules: 0,
            is_without_ids: false,
            last_checksum: [0; 8],
            file_first: last.seq + 1,
            highest_seq: 0,
            file: None,
            written: 0,
            unsynced_from: None,
            sealed: false,
            packed: false,
            marks: Marks::default(),
            loaded: None,
            table: None,
            usage: BlockUse::default(),
            search: BlockSearch::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages == 0
    }

    pub(super) fn is_live(&self, seq: u64) -> bool {
        seq >= self.first.seq
            && seq <= self.last.seq
            && self.messages > 0
            && !self.deleted.contains(seq)
    }

    /// The first live sequence at or after `seq`.
    pub(super) fn next_live(&self, seq: u64) -> Option<u64> {
        if self.is_empty() {
            return None;
        }
        self.deleted.next_absent(seq.max(self.first.seq)).filter(|next| *next <= self.last.seq)
    }

    /// The last live sequence at or before `seq`.
    pub(super) fn previous_live(&self, seq: u64) -> Option<u64> {
        if self.is_empty() {
            return None;
        }
        let mut seq = seq.min(self.last.seq);
        while seq >= self.first.seq && self.deleted.contains(seq) {
            seq -= 1;
        }
        (seq >= self.first.seq).then_some(seq)
    }

    /// Returns the number of live messages at or after `seq`.
    pub(super) fn live_from(&self, seq: u64) -> u64 {
        if self.is_empty() || seq > self.last.seq {
            return 0;
        }
        if seq <= self.first.seq {
            return self.messages;
        }
        let span = self.last.seq - seq + 1;
        span.saturating_sub(self.deleted.count_from(seq))
    }

    /// Returns the total size of the loaded live records, without using an index.
    pub(super) fn live_bytes_loaded(&mut self) -> u64 {
        let Some(mut loaded) = self.loaded.take() else { return 0 };
        let content = loaded.contiguous();
        self.loaded = Some(loaded);
        let mut at = 0usize;
        let mut previous = 0u64;
        let mut bytes = 0u64;
        while let Some(rest) = content.get(at..)
            && let Ok(raw) = RawRecord::parse(rest)
        {
            if raw.kind == RecordKind::Message && raw.seq > previous {
                previous = raw.seq;
                if self.is_live(raw.seq) {
                    bytes += raw.len as u64;
                }
            }
            at += raw.len;
        }
        bytes
    }

    /// Marks the block as empty, with its first sequence following its last sequence.
    pub(super) fn set_empty(&mut self) {
        self.messages = 0;
        self.bytes = 0;
        self.first = Mark { seq: self.last.seq + 1, timestamp: 0 };
        self.deleted.clear();
    }

    /// Records that the block's file holds `content` and that no bytes are pending.
    pub(super) fn set_written(&mut self, content: &[u8]) {
        self.raw_len = content.len() as u64;
        self.written = self.raw_len;
        self.last_checksum = trailing_checksum(content).unwrap_or_default();
        self.search.reset();
    }

    /// Whether all bytes of the block are loaded.
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.as_ref().is_some_and(|loaded| loaded.start == 0)
    }

    /// All bytes of the block in one piece.
    ///
    /// # Errors
    /// The block is not loaded.
    pub(super) fn content(&mut self) -> StoreResult<Bytes> {
        match &mut self.loaded {
            Some(loaded) if loaded.start == 0 => Ok(loaded.contiguous()),
            _ => Err(StoreError::NoMessageBlock),
        }
    }

    /// Returns the number of buffered bytes that have not been written yet.
    pub(super) fn pending(&self) -> u64 {
        self.raw_len - self.written
    }

    /// Returns the bytes of a record. The caller must know that the record is live.
    pub(super) fn record_bytes(&self, seq: u64) -> Option<&[u8]> {
        self.loaded.as_ref()?.record(seq)
    }

    /// The time of a live record.
    pub(super) fn timestamp(&self, seq: u64) -> Option<i64> {
        Some(self.outline(seq)?.timestamp)
    }

    /// The outline of a live message, if the table or the record is in memory.
    pub(super) fn outline(&self, seq: u64) -> Option<Outline<'_>> {
        self.listed(seq).or_else(|| {
            let bytes = self.record_bytes(seq)?;
            let RawRecord { timestamp, len, subject, header, .. } = RawRecord::parse(bytes).ok()?;
            let (subject, header) = (bytes.get(subject)?, bytes.get(header)?);
            Some(Outline { timestamp, len: len as u64, subject, header })
        })
    }

    /// The outline of a live message, if the table is in memory.
    pub(super) fn listed(&self, seq: u64) -> Option<Outline<'_>> {
        self.table.as_ref()?.get(seq)
    }

    /// A live record. Its checksum was verified when the block was loaded.
    ///
    /// # Errors
    /// The record is not loaded.
    pub(super) fn verified(&self, seq: u64) -> Result<RawRecord, RecordError> {
        let loaded = self.loaded.as_ref().ok_or(RecordError::TooShort)?;
        RawRecord::parse(loaded.record(seq).ok_or(RecordError::TooShort)?)
    }

    /// Appends a record to the tail. The caller must have checked that the record fits into the
    /// block. Returns the record's length, or `None` if the record is too large.
    pub(super) fn append(&mut self, record: &NewRecord<'_>, spare: &mut SpareTails) -> Option<u64> {
        let len = record.encoded_len();
        let start = self.raw_len as usize;
        let loaded =
            self.loaded.get_or_insert_with(|| LoadedRecords::partial(start, self.last.seq + 1));
        let (offset, checksum) = loaded.append(record, len, &self.hash, spare)?;

        self.last_checksum = checksum;
        self.raw_len += len;
        self.highest_seq = self.highest_seq.max(record.seq);
        if record.kind == RecordKind::Message {
            self.is_without_ids = false;
            loaded.put_slot(record.seq, offset);
            self.marks.record(offset, record.seq);
            let slot = loaded.slot_from(record.seq);
            if let Some(sketches) = &mut loaded.sketches {
                sketches.resize(loaded.offsets.len(), sketch::UNKNOWN);
            }
            if let Some(index) = &mut loaded.subjects {
                let places = BlockSlots { content: &loaded.content, offsets: &loaded.offsets };
                index.append(slot, record.subject, offset, &places);
            }
        }
        Some(len)
    }

    /// Adds a message of `len` bytes, which was just appended, to the block's accounting.
    #[inline]
    pub(super) fn count_message(&mut self, record: &NewRecord<'_>, len: u64, ttl: MessageTtl) {
        let mark = Mark { seq: record.seq, timestamp: record.timestamp };
        if self.raw_len == len {
            self.file_first = record.seq;
        }
        self.file_first = self.file_first.min(record.seq);
        if self.is_empty() {
            self.first = mark;
        } else if record.seq > self.last.seq + 1 {
            self.deleted.insert_range(self.last.seq + 1..=record.seq - 1);
        }
        self.last = mark;
        self.messages += 1;
        self.bytes += len;

        if matches!(ttl, MessageTtl::Seconds(_)) {
            self.ttls += 1;
        }
        if !record.header.is_empty() && headers::has_value(record.header, headers::SCHEDULE) {
            self.schedules += 1;
        }
    }

    /// Adds a skip of all sequences up to `last`, which was just appended, to the block's
    /// accounting.
    pub(super) fn count_skip(&mut self, last: Mark) {
        self.file_first = self.file_first.min(last.seq);
        if self.is_empty() {
            self.last = last;
            self.set_empty();
        } else {
            self.deleted.insert_range(self.last.seq + 1..=last.seq);
            self.last = last;
        }
    }

    /// Prepends `content`, the records from file offset `start` on, to the loaded records.
    /// `offsets` has the position of each live message in `content`. Returns `None` and changes
    /// nothing if the block would then lack a live message at or after the first message in
    /// `offsets`.
    pub(super) fn extend_tail(
        &mut self,
        start: usize,
        content: Bytes,
        offsets: &[(u64, u32)],
    ) -> Option<()> {
        let (end, held_seq) = match &self.loaded {
            Some(loaded) => (loaded.start, loaded.base),
            None => (self.raw_len as usize, self.last.seq + 1),
        };
        let (base, _) = *offsets.first()?;
        let span = held_seq.checked_sub(base).filter(|span| *span <= MAX_SPAN)?;
        let missing = self.live_from(base).checked_sub(self.live_from(held_seq))?;
        if start == 0 || start + content.len() != end || missing != offsets.len() as u64 {
            return None;
        }
        let mut slots = vec![NO_RECORD; span as usize];
        for &(seq, offset) in offsets {
            *slots.get_mut(usize::try_from(seq.checked_sub(base)?).ok()?)? = offset;
        }

        let loaded = self.loaded.get_or_insert_with(|| LoadedRecords::partial(end, held_seq));
        slots.append(&mut loaded.offsets);
        loaded.content.segments.insert(0, (start, content));
        (loaded.start, loaded.base, loaded.offsets) = (start, base, slots);
        loaded.subjects = None;
        loaded.sketches = None;
        Some(())
    }

    /// Forgets the record of a sequence that is not live any more.
    pub(super) fn forget_slot(&mut self, seq: u64) {
        if let Some(loaded) = &mut self.loaded {
            loaded.clear_slot(seq);
        }
    }

    /// Frees the loaded bytes, except those not written yet.
    pub(super) fn unload(&mut self) {
        self.table = None;
        self.search.forget_matches();
        if self.pending() == 0 {
            self.loaded = None;
        } else if let Some(loaded) = &mut self.loaded {
            loaded.drop_written(self.written as usize);
        }
    }

    /// Frees the loaded bytes, except the records that begin within the last `bytes` bytes. A
    /// reader that follows the writer needs those records next. Does nothing if records are waiting
    /// to be written.
    pub(super) fn keep_newest(&mut self, bytes: usize) {
        if self.pending() == 0 && self.loaded.as_mut().is_some_and(|it| !it.keep_newest(bytes)) {
            self.loaded = None;
        }
    }

    /// Returns the memory that the block's records use, excluding any index.
    pub(super) fn content_bytes(&self) -> usize {
        self.loaded.as_ref().map_or(0, |loaded| loaded.content_bytes())
    }

    /// Like [`Block::unload`], but keeps the tail buffers in `spare` for reuse.
    pub(super) fn recycle(&mut self, spare: &mut SpareTails) {
        self.table = None;
        self.search.forget_matches();
        if self.pending() > 0 {
            self.unload();
        } else if let Some(LoadedRecords { content: Content { segments, tail, .. }, .. }) =
            self.loaded.take()
        {
            drop(tail);
            segments.into_iter().for_each(|(_, segment)| spare.keep(segment));
        }
    }

    /// Returns whether any of the block's bytes, its message table or its search matches are in
    /// memory.
    pub(super) fn is_cached(&self) -> bool {
        self.loaded.is_some() || self.table.is_some() || self.search.has_matches()
    }

    /// Returns the memory used by the loaded bytes, the message table and the search matches.
    pub(super) fn loaded_bytes(&self) -> usize {
        self.loaded.as_ref().map_or(0, LoadedRecords::memory)
            + self.table.as_deref().map_or(0, MessageTable::memory)
            + self.search.match_bytes()
    }
}

impl Block {
    /// Locates and verifies the records of the live sequences in the loaded bytes. After a damaged
    /// record, searches for the next valid one.
    pub(super) fn index_loaded(&mut self) -> Option<MissingRecords> {
        self.index_and_find_damage().filter(|missing| !missing.sequences.is_empty())
    }

    /// Like [`Block::index_loaded`], but also reports corruption that affects no live message.
    pub(super) fn index_and_find_damage(&mut self) -> Option<MissingRecords> {
        let mut loaded = self.loaded.take()?;
        loaded.subjects = None;
        loaded.sketches = None;
        let sound = self.index_sound(&mut loaded);
        let missing = if sound { None } else { Some(self.index_damaged(&mut loaded)) };
        self.loaded = Some(loaded);
        missing
    }

    /// Like [`Block::index_loaded`], for a block known to be damaged.
    pub(super) fn index_loaded_verifying(&mut self) -> Option<MissingRecords> {
        let mut loaded = self.loaded.take()?;
        loaded.subjects = None;
        loaded.sketches = None;
        let missing = self.index_damaged(&mut loaded);
        self.loaded = Some(loaded);
        Some(missing).filter(|missing| !missing.sequences.is_empty())
    }

    fn reset_slots(&self, loaded: &mut LoadedRecords) {
        loaded.base = self.first.seq;
        loaded.offsets.clear();
        if !self.is_empty() {
            let span = (self.last.seq - self.first.seq + 1).min(MAX_SPAN);
            loaded.offsets.resize(span as usize, NO_RECORD);
        }
    }

    fn index_sound(&mut self, loaded: &mut LoadedRecords) -> bool {
        self.reset_slots(loaded);
        work_counter::count(loaded.offsets.len());
        self.marks.clear();

        let mut found = 0u64;
        let mut previous = 0u64;
        let mut offsets = std::mem::take(&mut loaded.offsets);
        let mut expected = loaded.start;
        let held = &loaded.content;
        let tail = (held.tail_start, &held.tail[..]);
        let segments = held.segments.iter().map(|(start, bytes)| (*start, &bytes[..]));
        let mut sound = true;
        let mut run = RecordRun::default();

        'all: for (start, bytes) in segments.chain(std::iter::once(tail)) {
            if start != expected {
                sound = false;
                break;
            }
            let mut at = 0usize;
            while at < bytes.len() {
                let run_start = at;
                for (offset, record) in run.read(bytes, at, &self.hash) {
                    jetstream_util::cpu_yield::offer_in_round(record.seq);
                    at = offset + record.len;
                    if record.kind != RecordKind::Message || record.seq <= previous {
                        continue;
                    }
                    previous = record.seq;
                    self.marks.record((start + offset) as u32, record.seq);
                    if self.is_live(record.seq)
                        && let Some(slot) = offsets.get_mut((record.seq - self.first.seq) as usize)
                    {
                        found += 1;
                        *slot = (start + offset) as u32;
                    }
                }
                if at == run_start {
                    sound = false;
                    break 'all;
                }
            }
            expected = start + bytes.len();
        }

        loaded.offsets = offsets;
        let sound = sound && found == self.messages;
        if !sound {
            self.marks.clear();
        }
        sound
    }

    fn index_damaged(&mut self, loaded: &mut LoadedRecords) -> MissingRecords {
        let content = loaded.contiguous();
        self.marks.clear();
        self.reset_slots(loaded);
        let mut missing = MissingRecords::default();
        let mut previous = 0u64;

        scan_verified(&content, &self.hash, &mut |item| {
            if let ScanItem::Record(at, record) = item
                && record.kind == RecordKind::Message
                && record.seq > previous
            {
                previous = record.seq;
                if self.is_live(record.seq)
                    && let Some(slot) =
                        loaded.offsets.get_mut((record.seq - self.first.seq) as usize)
                {
                    *slot = at as u32;
                    missing.live_bytes += record.len as u64;
                }
            }
        });

        let mut seq = self.first.seq;
        while let Some(live) = self.next_live(seq) {
            if !loaded.has_record(live) {
                missing.sequences.push(live);
                if missing.sequences.len() as u64 >= MAX_SPAN {
                    break;
                }
            }
            seq = live + 1;
        }
        missing
    }

    /// The first live sequence above `seq`.
    #[inline]
    pub(super) fn first_after(&self, seq: u64) -> Option<u64> {
        if seq < self.last.seq { self.next_live(seq + 1) } else { None }
    }

    /// Returns whether the record of a live sequence is only in the file, and may be found there by
    /// the marks.
    #[inline]
    pub(super) fn is_cold(&self, seq: u64) -> bool {
        !self.packed && self.loaded.as_ref().is_none_or(|it| it.start > 0 && seq < it.base)
    }

    /// Whether only the newest records are in memory, and they include all from `seq` on.
    #[inline]
    pub(super) fn has_tail_from(&self, seq: u64) -> bool {
        self.loaded.as_ref().is_some_and(|loaded| loaded.start > 0 && seq >= loaded.base)
    }
}
