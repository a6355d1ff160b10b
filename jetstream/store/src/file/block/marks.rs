//! The sparse index from sequences to offsets in a block's file, by which single records are read.

use jetstream_util::varint::{put_uvarint, take_uvarint};

/// The minimum distance between two marks, in bytes.
pub(in crate::file) const SPACING: u32 = 16 << 10;

/// A window's size in bytes, unless the requested record is longer.
pub(in crate::file) const WINDOW: u64 = 256 << 10;

/// A sparse index of a block's file: the offsets and sequences of some of its records, in ascending
/// order.
#[derive(Debug, Default)]
pub(in crate::file) struct Marks {
    places: Vec<(u32, u64)>,
    /// The sequence of the last single read, and the number of such reads.
    last_read: u64,
    reads: u32,
    /// The sequence from which a filtered reader should read a whole window, because more matches
    /// follow closely.
    window_at: u64,
    /// Whether the marks were already requested from the block's index.
    has_asked_index: bool,
}

impl Marks {
    /// Whether there are no marks.
    #[inline]
    pub(in crate::file) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The sequence of the last single read, or 0.
    #[inline]
    pub(in crate::file) fn last_read(&self) -> u64 {
        self.last_read
    }

    /// The number of single reads.
    #[inline]
    pub(in crate::file) fn reads(&self) -> u32 {
        self.reads
    }

    /// Records that the record of `seq` was read alone.
    #[inline]
    pub(in crate::file) fn count_single_read(&mut self, seq: u64) {
        self.last_read = seq;
        self.reads = self.reads.saturating_add(1);
    }

    /// Whether a filtered reader should read a whole window from `seq` on.
    #[inline]
    pub(in crate::file) fn wants_window_at(&self, seq: u64) -> bool {
        self.window_at == seq
    }

    /// Whether the marks were already requested from the block's index.
    #[inline]
    pub(in crate::file) fn has_asked_index(&self) -> bool {
        self.has_asked_index
    }

    /// Takes the marks of the block's index, unless the index has none.
    #[inline]
    pub(in crate::file) fn adopt(&mut self, indexed: Marks) {
        self.has_asked_index = true;
        if !indexed.places.is_empty() {
            self.places = indexed.places;
        }
    }

    /// Makes the next read of `seq` read a whole window.
    pub(super) fn request_window_at(&mut self, seq: u64) {
        self.window_at = seq;
    }

    /// Adds a mark for a message, unless the last mark is close. Messages must be passed in the
    /// order of their offsets.
    #[inline]
    pub(in crate::file) fn record(&mut self, offset: u32, seq: u64) {
        match self.places.last() {
            Some((last, _)) if offset - last < SPACING => {}
            _ => self.places.push((offset, seq)),
        }
    }

    /// Like [`Marks::record`], for a message that was read. Ignores a message that is not after the
    /// last mark.
    pub(in crate::file) fn record_read(&mut self, offset: u32, seq: u64) {
        if self.places.last().is_none_or(|(last, marked)| *last < offset && *marked < seq) {
            self.record(offset, seq);
        }
    }

    pub(in crate::file) fn clear(&mut self) {
        self.places.clear();
        self.reads = 0;
        self.has_asked_index = false;
    }

    /// Appends the marks in the form that they have in a summary.
    pub(in crate::file) fn encode(&self, out: &mut Vec<u8>) {
        put_uvarint(out, self.places.len() as u64);
        let (mut last_offset, mut last_seq) = (0_u32, 0_u64);
        for &(offset, seq) in &self.places {
            put_uvarint(out, u64::from(offset - last_offset));
            put_uvarint(out, seq - last_seq);
            (last_offset, last_seq) = (offset, seq);
        }
    }

    /// Decodes marks from the start of `input`. Returns `None` unless they lie within `raw_len`
    /// bytes.
    pub(in crate::file) fn decode(input: &mut &[u8], raw_len: u64) -> Option<Marks> {
        let mut marks = Marks::default();
        let (mut offset, mut seq) = (0_u64, 0_u64);
        for _ in 0..take_uvarint(input)? {
            offset = offset.checked_add(take_uvarint(input)?).filter(|it| *it < raw_len)?;
            seq = seq.checked_add(take_uvarint(input)?)?;
            marks.record_read(u32::try_from(offset).ok()?, seq);
        }
        Some(marks)
    }

    /// Returns the offsets between which the record of a sequence begins. The second offset is
    /// `None` after the last mark.
    pub(in crate::file) fn around(&self, seq: u64) -> Option<(u32, Option<u32>)> {
        let after = self.places.partition_point(|(_, marked)| *marked <= seq);
        let (start, _) = *self.places.get(after.checked_sub(1)?)?;
        Some((start, self.places.get(after).map(|(offset, _)| *offset)))
    }
}
