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
pub(super) mod sketch;
pub(super) mod subject_index;
pub(super) mod summary_file;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use self::block_search::BlockSearch;
use self::block_use::BlockUse;
use self::marks::Marks;
use self::message_table::{MessageTable, Outline};
use self::sketch::{Sketch, SketchPatterns};
use self::subject_index::{Slots, SubjectHash, SubjectIndex};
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

/// Buffered bytes at which the store writes to the file without waiting for a flush.
pub(super) const FLUSH_THRESHOLD: u64 = 256 << 10;

/// A sequence and its timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Mark {
    pub seq: u64,
    pub timestamp: i64,
}

/// Marks a slot that has no live record.
const NO_RECORD: u32 = u32::MAX;
/// The maximum number of sequences that a block may span. The value is far beyond what writers
/// produce, and bounds the memory that a corrupt or malicious file can make the store allocate.
pub(super) const MAX_SPAN: u64 = 1 << 24;
/// Scanning this many sketches takes as long as checking the subject of one record.
const SKETCHES_FOR_A_RECORD: usize = 32;

/// The capacity of a tail buffer. A larger record gets its own buffer. The capacity exceeds the
/// flush threshold by one ordinary record, so that a flush needs only one write.
const TAIL_CAPACITY: usize = crate::file::block::FLUSH_THRESHOLD as usize + (16 << 10);

/// The maximum number of spare tails, which is enough for one block of the largest size.
const SPARE_TAILS: usize = crate::file::format::files::MAX_BLOCK_SIZE as usize
    / crate::file::block::FLUSH_THRESHOLD as usize;

/// The capacity of the first tail buffer after a stream was idle. The capacity is small because a
/// server may have thousands of quiet streams.
const FIRST_TAIL_CAPACITY: usize = 4 << 10;

/// The pool of a store's tail buffers. Buffers of evicted and dropped blocks are reused for new
/// records, because obtaining fresh memory costs more than writing to it.
#[derive(Debug, Default)]
pub(super) struct SpareTails {
    tails: Vec<BytesMut>,
    /// The capacity of the last new tail. The next tail doubles it, up to [`TAIL_CAPACITY`].
    last_capacity: usize,
    /// A tail was taken since the last call of [`SpareTails::take_change`].
    has_changed: bool,
}

impl SpareTails {
    fn take(&mut self, len: usize) -> BytesMut {
        self.has_changed = true;
        if len <= TAIL_CAPACITY
            && let Some(tail) = self.tails.pop()
        {
            self.last_capacity = TAIL_CAPACITY;
            return tail;
        }
        let capacity = (2 * self.last_capacity).max(len).clamp(FIRST_TAIL_CAPACITY, TAIL_CAPACITY);
        self.last_capacity = capacity;
        BytesMut::with_capacity(capacity.max(len))
    }

    /// Returns whether the last tail was smaller than the full capacity that a busy stream uses.
    fn is_growing(&self) -> bool {
        self.last_capacity < TAIL_CAPACITY
    }

    /// Whether a tail was taken since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// The bytes of the spare buffers.
    pub(super) fn memory(&self) -> usize {
        self.tails.len() * TAIL_CAPACITY
    }

    /// Keeps the buffer of a segment for reuse, if the buffer has no readers left and has the size
    /// of a tail.
    fn keep(&mut self, segment: Bytes) {
        if self.tails.len() < SPARE_TAILS
            && let Ok(mut tail) = segment.try_into_mut()
        {
            tail.clear();
            if tail.try_reclaim(TAIL_CAPACITY) && tail.capacity() <= 2 * TAIL_CAPACITY {
                self.tails.push(tail);
            }
        }
    }

    /// Frees the spare buffers.
    pub(super) fn free(&mut self) {
        self.tails = Vec::new();
    }

    /// Frees the spare buffers, and starts again with a small tail.
    pub(super) fn clear(&mut self) {
        *self = SpareTails::default();
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.tails.len()
    }
}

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

/// The part of a block's bytes that is in memory.
#[derive(Debug)]
struct Content {
    segments: Vec<(usize, Bytes)>,
    tail: BytesMut,
    tail_start: usize,
}

impl Content {
    /// The bytes from a file offset on, to the end of their segment.
    fn bytes_at(&self, offset: usize) -> Option<&[u8]> {
        let (start, bytes) = self.piece_at(offset)?;
        bytes.get(offset - start..)
    }

    /// The segment, or the tail, that a file offset lies in.
    fn piece_at(&self, offset: usize) -> Option<(usize, &[u8])> {
        if offset >= self.tail_start {
            return Some((self.tail_start, &self.tail[..]));
        }
        let (start, bytes) = self.segment_at(offset)?;
        Some((*start, &bytes[..]))
    }

    fn segment_at(&self, offset: usize) -> Option<&(usize, Bytes)> {
        if let [only] = self.segments.as_slice() {
            return Some(only);
        }
        let after = self.segments.partition_point(|(start, _)| *start <= offset);
        self.segments.get(after.checked_sub(1)?)
    }

    fn subject_at(&self, offset: usize) -> Option<&[u8]> {
        subject_of_record(self.bytes_at(offset)?)
    }
}

/// Returns the subject of the record at the start of `bytes`.
fn subject_of_record(bytes: &[u8]) -> Option<&[u8]> {
    let len = usize::from(u16::from_le_bytes([*bytes.get(20)?, *bytes.get(21)?]));
    bytes.get(22..22 + len)
}

/// The loaded bytes of a block, with the offsets of its live records.
#[derive(Debug)]
pub(super) struct LoadedRecords {
    /// The file offset of the first loaded byte, which is 0 if the whole block is loaded.
    pub start: usize,
    content: Content,
    /// Sequence of slot 0.
    pub base: u64,
    pub offsets: Vec<u32>,
    subjects: Option<SubjectIndex>,
    /// The subject sketches by slot. Searches fill them in once they are worth keeping.
    sketches: Option<Vec<Sketch>>,
    /// The number of records that searches have examined individually since the block was loaded. A
    /// high number means that an index is worth building.
    looked_at: usize,
}

/// Reads the subjects of live slots in order. Neighbouring records are usually in the same segment.
struct SlotSubjects<'a> {
    content: &'a Content,
    offsets: &'a [u32],
    piece: &'a [u8],
    piece_start: usize,
}

impl<'a> SlotSubjects<'a> {
    fn of(content: &'a Content, offsets: &'a [u32]) -> SlotSubjects<'a> {
        SlotSubjects { content, offsets, piece: &[], piece_start: 0 }
    }

    fn at(&mut self, slot: usize) -> Option<&'a [u8]> {
        let offset = self.offsets.get(slot).copied().filter(|offset| *offset != NO_RECORD)?;
        let offset = offset as usize;
        if !(self.piece_start..self.piece_start + self.piece.len()).contains(&offset) {
            (self.piece_start, self.piece) = self.content.piece_at(offset)?;
        }
        subject_of_record(self.piece.get(offset - self.piece_start..)?)
    }
}

/// The view of a loaded block that the subject index needs.
struct BlockSlots<'a> {
    content: &'a Content,
    offsets: &'a [u32],
}

impl Slots for BlockSlots<'_> {
    fn subject(&self, offset: u32) -> Option<&[u8]> {
        self.content.subject_at(offset as usize)
    }

    fn offset(&self, slot: u32) -> Option<u32> {
        let offset = *self.offsets.get(slot as usize)?;
        (offset != NO_RECORD).then_some(offset)
    }
}

impl LoadedRecords {
    /// Creates an empty value that will hold only the records appended from file offset `start` on.
    fn partial(start: usize, base: u64) -> LoadedRecords {
        LoadedRecords {
            start,
            content: Content { segments: Vec::new(), tail: BytesMut::new(), tail_start: start },
            base,
            offsets: Vec::new(),
            subjects: None,
            sketches: None,
            looked_at: 0,
        }
    }

    /// Creates a value that holds a block's content from its first byte on, and has no slots yet.
    pub(super) fn whole(content: Bytes) -> LoadedRecords {
        let len = content.len();
        let mut loaded = LoadedRecords::partial(0, 0);
        if len > 0 {
            loaded.content.segments.push((0, content));
        }
        loaded.content.tail_start = len;
        loaded
    }

    /// Prepends the missing start of the block to the loaded bytes. Bytes that a corrupt file lacks
    /// are filled with zeros, because the loaded records must keep their offsets.
    pub(super) fn prepend(&mut self, mut content: Bytes) {
        if content.len() < self.start {
            let mut padded = Vec::from(content);
            padded.resize(self.start, 0);
            content = padded.into();
        }
        if !content.is_empty() {
            self.content.segments.insert(0, (0, content));
        }
        self.start = 0;
    }

    fn content_bytes(&self) -> usize {
        let Content { segments, tail, tail_start } = &self.content;
        let list = segments.capacity() * size_of::<(usize, Bytes)>();
        tail_start.saturating_sub(self.start) + tail.capacity() + list
    }

    /// See [`Block::keep_newest`]. Returns `false` if no record is left.
    fn keep_newest(&mut self, bytes: usize) -> bool {
        self.seal_tail();
        let end = self.content.tail_start;
        let from = end.saturating_sub(bytes);
        let mut records = self.offsets.iter().filter(|it| **it != NO_RECORD).map(|it| *it as usize);
        let start =
            if from <= self.start { Some(self.start) } else { records.find(|it| *it >= from) };
        let Some(start) = start.filter(|start| *start < end) else { return false };

        // Copy the bytes, because a slice would keep its whole buffer allocated.
        let mut kept = Vec::with_capacity(end - start);
        for (at, segment) in self.segments_from(start) {
            kept.extend_from_slice(&segment[start.saturating_sub(at)..]);
        }
        if kept.len() != end - start {
            // The file of a damaged block was shorter than its records.
            return false;
        }
        self.content.segments = vec![(start, kept.into())];
        self.content.tail = BytesMut::new();
        self.drop_written(start);
        self.offsets.shrink_to_fit();
        true
    }

    fn memory(&self) -> usize {
        let index = self.subjects.as_ref().map_or(0, SubjectIndex::memory);
        let sketches = self.sketches.as_ref().map_or(0, Vec::capacity);
        self.content_bytes() + (self.offsets.capacity() + sketches) * 4 + index
    }

    fn append(
        &mut self,
        record: &NewRecord<'_>,
        len: u64,
        hash: &NamedHash,
        spare: &mut SpareTails,
    ) -> Option<(u32, Checksum)> {
        let len = usize::try_from(len).ok()?;
        if self.content.tail.capacity() - self.content.tail.len() < len {
            // A small tail is copied into a larger buffer, so that a flush still needs only one
            // write. A full-sized tail is sealed instead, because a busy stream must not copy its
            // records.
            if !spare.is_growing() || self.content.tail.len() + len > TAIL_CAPACITY {
                self.seal_tail();
            }
            let mut tail = spare.take(self.content.tail.len() + len);
            tail.extend_from_slice(&self.content.tail);
            self.content.tail = tail;
        }
        let offset = self.content.tail_start + self.content.tail.len();
        let checksum = record.encode(&mut self.content.tail, hash)?;
        Some((u32::try_from(offset).ok()?, checksum))
    }

    /// Makes the tail a segment, which readers and the writer can share.
    pub(super) fn seal_tail(&mut self) {
        let content = &mut self.content;
        if content.tail.is_empty() {
            return;
        }
        let sealed = content.tail.split().freeze();
        let start = content.tail_start;
        content.tail_start += sealed.len();
        content.segments.push((start, sealed));
    }

    /// Returns the segments at or after the file offset `from`. The tail must be sealed.
    pub(super) fn segments_from(&self, from: usize) -> impl Iterator<Item = (usize, &Bytes)> {
        // Use a binary search: every flush adds a segment, so a block may have as many segments as
        // records.
        let segments = &self.content.segments;
        let first = segments.partition_point(|(start, bytes)| {
            work_counter::count(1);
            start + bytes.len() <= from
        });
        segments[first..].iter().map(|(start, bytes)| (*start, bytes))
    }

    fn drop_written(&mut self, written: usize) {
        let content = &mut self.content;
        content.segments.retain(|(start, _)| *start >= written);
        self.start = content.segments.first().map_or(content.tail_start, |(start, _)| *start);
        let start = self.start as u32;
        let keep_from = self
            .offsets
            .iter()
            .position(|offset| *offset != NO_RECORD && *offset >= start)
            .unwrap_or(self.offsets.len());
        self.offsets.drain(..keep_from);
        self.base += keep_from as u64;
        self.subjects = None;
        self.sketches = None;
    }

    /// All bytes in one piece.
    pub(super) fn contiguous(&mut self) -> Bytes {
        self.seal_tail();
        match self.content.segments.as_slice() {
            [] => Bytes::new(),
            [(_, only)] => only.clone(),
            many => {
                let mut all = Vec::with_capacity(many.iter().map(|(_, b)| b.len()).sum());
                for (_, bytes) in many {
                    all.extend_from_slice(bytes);
                }
                Bytes::from(all)
            }
        }
    }

    fn slot(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.base)?).ok()
    }

    /// The slot of the first sequence at or after `seq`.
    fn slot_from(&self, seq: u64) -> u32 {
        u32::try_from(seq.saturating_sub(self.base)).unwrap_or(NO_RECORD)
    }

    fn put_slot(&mut self, seq: u64, offset: u32) {
        if self.offsets.is_empty() {
            self.base = seq;
        }
        let Some(slot) = self.slot(seq) else { return };
        if slot >= self.offsets.len() {
            self.offsets.resize(slot + 1, NO_RECORD);
            if let Some(index) = &mut self.subjects {
                index.grow(slot + 1);
            }
        }
        self.offsets[slot] = offset;
    }

    fn clear_slot(&mut self, seq: u64) {
        let Some(slot) = self.slot(seq) else { return };
        let Some(offset) = self.offsets.get(slot).copied().filter(|o| *o != NO_RECORD) else {
            return;
        };
        if let Some(index) = &mut self.subjects
            && let Some(subject) = self.content.subject_at(offset as usize)
        {
            index.remove(subject, &BlockSlots { content: &self.content, offsets: &self.offsets });
        }
        self.offsets[slot] = NO_RECORD;
    }

    pub(super) fn has_record(&self, seq: u64) -> bool {
        self.record_offset(seq).is_some()
    }

    fn record(&self, seq: u64) -> Option<&[u8]> {
        self.prefetch_record(seq);
        self.content.bytes_at(self.record_offset(seq)?)
    }

    /// Prefetches the record's estimated position, so that a random read waits for the offset and
    /// the record in parallel.
    #[inline]
    fn prefetch_record(&self, seq: u64) {
        if let [(_, content)] = self.content.segments.as_slice()
            && let Some(slot) = self.slot(seq)
        {
            let about = (content.len() as u64).saturating_mul(slot as u64);
            let about = about / (self.offsets.len() as u64 + 1);
            std::hint::black_box(content.get(about as usize).copied());
        }
    }

    /// File offset of a live record.
    pub(super) fn record_offset(&self, seq: u64) -> Option<usize> {
        let offset = *self.offsets.get(self.slot(seq)?)?;
        (offset != NO_RECORD).then_some(offset as usize)
    }

    /// Returns a record of `len` bytes as a shared slice. Small records that are still in the tail
    /// are copied, so that a reader that closely follows the writer does not fragment the tail.
    pub(super) fn shared(&mut self, seq: u64, len: usize) -> Option<Bytes> {
        const COPY: usize = 4 << 10;
        let offset = self.record_offset(seq)?;
        if offset >= self.content.tail_start {
            let at = offset - self.content.tail_start;
            if len <= COPY {
                return Some(Bytes::copy_from_slice(self.content.tail.get(at..at + len)?));
            }
            self.seal_tail();
        }
        let (start, bytes) = self.content.segment_at(offset)?;
        let at = offset - start;
        (at + len <= bytes.len()).then(|| bytes.slice(at..at + len))
    }

    /// Returns the block's subject index and the slots to which the index refers. Builds the index
    /// on first use.
    fn index(&mut self) -> (&mut SubjectIndex, BlockSlots<'_>) {
        let places = BlockSlots { content: &self.content, offsets: &self.offsets };
        let index = self.subjects.get_or_insert_with(|| {
            work_counter::count(places.offsets.len());
            let mut index = SubjectIndex::with_slots(places.offsets.len());
            for slot in 0..places.offsets.len() as u32 {
                jetstream_util::cpu_yield::offer_in_round(slot.into());
                if let Some(offset) = places.offset(slot)
                    && let Some(subject) = places.subject(offset)
                {
                    index.append(slot, subject, offset, &places);
                }
            }
            index
        });
        (index, places)
    }

    /// Returns the number of records that must be indexed before the subject index can be used.
    pub(super) fn unindexed(&self) -> usize {
        if self.subjects.is_some() { 0 } else { self.offsets.len() }
    }

    /// The number of different subjects.
    pub(super) fn count_subjects(&mut self) -> usize {
        self.index().0.len()
    }

    /// Calls `visit` with every subject and its number of live messages, in no order.
    pub(super) fn visit_subjects(&mut self, mut visit: impl FnMut(&[u8], u64)) {
        let (index, places) = self.index();
        for (subject, count) in index.subjects(&places) {
            work_counter::count(1);
            visit(subject, count);
        }
    }

    /// Calls `visit` with every subject and its last live sequence, in no order.
    pub(super) fn visit_lasts(&mut self, mut visit: impl FnMut(&[u8], u64)) {
        let base = self.base;
        let (index, places) = self.index();
        for (subject, last) in index.lasts(&places) {
            visit(subject, base + u64::from(last));
        }
    }

    /// The first live sequence of a subject at or after `from`.
    pub(super) fn first_of(&mut self, subject: &[u8], hash: SubjectHash, from: u64) -> Option<u64> {
        let base = self.base;
        let from = self.slot_from(from);
        let (index, places) = self.index();
        Some(base + u64::from(index.first_from(subject, hash, from, &places)?))
    }

    /// The last live sequence of a subject at or before `to`.
    pub(super) fn last_of(&mut self, subject: &[u8], hash: SubjectHash, to: u64) -> Option<u64> {
        let base = self.base;
        let to = u32::try_from(to.checked_sub(base)?).unwrap_or(NO_RECORD - 1);
        let (index, places) = self.index();
        Some(base + u64::from(index.last_to(subject, hash, to, &places)?))
    }

    /// How many live messages of a subject there are at or after `from`.
    pub(super) fn count_of(&mut self, subject: &[u8], hash: SubjectHash, from: u64) -> u64 {
        let from = self.slot_from(from);
        let (index, places) = self.index();
        index.count_from(subject, hash, from, &places)
    }

    /// Calls `visit` with each live sequence from `from` on and its subject, in ascending order,
    /// until `visit` returns `false`.
    pub(super) fn visit_from(&mut self, from: u64, mut visit: impl FnMut(u64, &[u8]) -> bool) {
        let mut subjects = SlotSubjects::of(&self.content, &self.offsets);
        for slot in self.slot_from(from) as usize..self.offsets.len() {
            let Some(subject) = subjects.at(slot) else { continue };
            self.looked_at += 1;
            work_counter::count(1);
            if !visit(self.base + slot as u64, subject) {
                return;
            }
        }
    }

    /// The first live sequence from `from` on whose subject matches, using sketches to skip
    /// records. Computes missing sketches on the way.
    pub(super) fn next_by_sketch(
        &mut self,
        from: u64,
        wanted: &SketchPatterns,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Option<u64> {
        let mut subjects = SlotSubjects::of(&self.content, &self.offsets);
        let unknown = || vec![sketch::UNKNOWN; self.offsets.len()];
        let sketches = self.sketches.get_or_insert_with(unknown);
        let start = usize::try_from(from.saturating_sub(self.base)).ok()?;
        let mut at = start;
        let mut records = 0;

        let found = loop {
            let Some(sketch) = sketches.get_mut(at) else { break None };
            if !wanted.fits(*sketch) {
                match wanted.first_in(sketches, at + 1) {
                    Some(next) => at = next,
                    None => break None,
                }
                continue;
            }
            let subject = subjects.at(at);
            records += 1;
            if *sketch == sketch::UNKNOWN {
                // A slot without a subject never gets one later, so it gets a placeholder sketch.
                *sketch = subject.map_or(Sketch::MAX, sketch::of);
            }
            if wanted.fits(*sketch) && subject.is_some_and(&matches) {
                break Some(at);
            }
            at += 1;
        };

        let passed = found.unwrap_or(sketches.len()).saturating_sub(start);
        work_counter::count(records + passed / SKETCHES_FOR_A_RECORD);
        self.looked_at += records + passed / SKETCHES_FOR_A_RECORD;
        found.map(|slot| self.base + slot as u64)
    }

    /// Returns whether sketches exist, or searches have examined so many records that sketches are
    /// worth keeping.
    pub(super) fn deserves_sketches(&self) -> bool {
        self.sketches.is_some() || self.looked_at > self.offsets.len() / 16
    }

    /// Returns whether an index exists, or searches have examined so many records individually that
    /// an index would have been cheaper.
    pub(super) fn deserves_index(&self) -> bool {
        self.subjects.is_some() || self.looked_at > 2 * self.offsets.len()
    }

    /// The subject of a live sequence.
    pub(super) fn subject_of(&self, seq: u64) -> Option<&[u8]> {
        self.content.subject_at(self.record_offset(seq)?)
    }
}

/// The live sequences for which indexing a block found no valid record.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MissingRecords {
    pub sequences: Vec<u64>,
    /// The total size of the records that were found.
    pub live_bytes: u64,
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
}
