//! The index file `index.db`: the full state of a stream, so that opening it need not read its
//! blocks.
//!
//! ```text
//! u8 11 | u8 version
//! uvarint messages | uvarint bytes | uvarint first | varint time | uvarint last | varint time
//! uvarint subjects { uvarint len | bytes | uvarint total | uvarint first block | uvarint last }
//! uvarint blocks { uvarint number | uvarint bytes | uvarint first | varint time - base
//!                  | uvarint last | varint time - base | uvarint deleted
//!                  | uvarint ttls (v2) | uvarint schedules (v3) | sequence set if deleted > 0 }
//! uvarint number of the last block | 8 bytes checksum of its last record
//! "tomb" if all dead records have tombstones; the Go server ignores it, and does not write it
//! 8 bytes HighwayHash-64 of all before
//! ```
//! [`IndexFile`] is the decoded content; recovery checks it against the blocks.

use super::encryption::AssetKey;
use super::files::MAX_SPAN;
use super::record::{CHECKSUM_LEN, Checksum, EMPTY_RECORD_LEN, MAX_RECORD_LEN, NamedHash};
use crate::seqset::SequenceSet;
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_util::varint::{put_uvarint, put_varint, take_uvarint, take_varint};

const MAGIC: u8 = 11;
const VERSION: u8 = 4;
/// See [`IndexFile::has_all_tombstones`].
const ALL_TOMBSTONES: &[u8] = b"tomb";
/// The minimum length of an index file.
const MIN_LEN: usize = 32;
/// The maximum live bytes of a block. A block that exceeds the block size holds only a single
/// message.
const MAX_LISTED_BYTES: u64 = MAX_RECORD_LEN as u64;

/// The reason why an index file is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The file is shorter than any valid index. The value is the file's length in bytes.
    #[error("Stream state too short ({0} bytes)")]
    TooShort(usize),
    /// The file's own checksum is wrong.
    #[error("Stream state checksum did not match")]
    Checksum,
    /// The stream's key does not decrypt the file.
    #[error("Stream state error reading encryption key: {0}")]
    Encryption(String),
    /// Not an index, or of an unknown version.
    #[error("Stream state magic and version mismatch")]
    Version,
    /// A subject of an impossible length.
    #[error("Stream state bad subject len ({0})")]
    SubjectLength(u64),
    /// An invalid subject.
    #[error("Stream state corrupt subject detected")]
    Subject,
    /// A corrupt delete set.
    #[error("Stream state error decoding avl dmap: {0}")]
    Deletes(String),
    /// A number is missing or overlong.
    #[error("Stream state has no checksum present")]
    Truncated,
    /// The checksum of the last record is missing.
    #[error("Stream state has no checksum present")]
    NoChecksum,
    /// The block named as the last block is not the last block in the list.
    #[error("Stream state block does not exist or index mismatch")]
    LastBlock,
    /// Totals that do not add up.
    #[error("Stream state encountered internal inconsistency on recover")]
    Inconsistent,
}

/// A subject as the index file lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexedSubject<'a> {
    /// The subject.
    pub subject: &'a [u8],
    /// The number of messages on the subject.
    pub total: u64,
    /// No block with a lower number holds the subject.
    pub first_block: u32,
    /// The block of the subject's last message.
    pub last_block: u32,
}

/// The subjects of an index file. The subjects stay encoded, because there may be millions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IndexedSubjects {
    count: u64,
    /// The number of messages on all subjects.
    messages: u64,
    encoded: Vec<u8>,
}

impl IndexedSubjects {
    /// The number of subjects.
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Whether there are no subjects.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a subject.
    pub fn push(&mut self, subject: IndexedSubject<'_>) {
        let out = &mut self.encoded;
        put_uvarint(out, subject.subject.len() as u64);
        out.extend_from_slice(subject.subject);
        put_uvarint(out, subject.total);
        put_uvarint(out, u64::from(subject.first_block));
        put_uvarint(out, u64::from(subject.last_block));
        self.count += 1;
        self.messages = self.messages.saturating_add(subject.total);
    }

    /// The subjects in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = IndexedSubject<'_>> {
        let mut rest = &self.encoded[..];
        // The content was validated when decoded, or built here.
        std::iter::from_fn(move || take_subject(&mut rest, VERSION).ok())
    }
}

/// A block as the index file lists it. Times are nanoseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IndexedBlock {
    /// The block's number.
    pub index: u32,
    /// Bytes of its live messages.
    pub bytes: u64,
    /// First live sequence; one past the last when empty.
    pub first_seq: u64,
    /// The timestamp of the first sequence.
    pub first_time: i64,
    /// Last sequence.
    pub last_seq: u64,
    /// The timestamp of the last sequence.
    pub last_time: i64,
    /// The deleted sequences between the first and the last.
    pub deleted: SequenceSet,
    /// Messages with a time to live.
    pub ttls: u64,
    /// Schedules.
    pub schedules: u64,
}

impl IndexedBlock {
    /// Live messages.
    pub fn messages(&self) -> u64 {
        (self.last_seq.wrapping_add(1))
            .checked_sub(self.first_seq)
            .map_or(0, |span| span.saturating_sub(self.deleted.len()))
    }
}

/// The decoded content of an index file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IndexFile {
    /// Messages of the stream.
    pub messages: u64,
    /// The bytes of the stream's messages.
    pub bytes: u64,
    /// First sequence.
    pub first_seq: u64,
    /// The timestamp of the first sequence, 0 for none.
    pub first_time: i64,
    /// Last sequence.
    pub last_seq: u64,
    /// The timestamp of the last sequence, 0 for none.
    pub last_time: i64,
    /// The subjects.
    pub subjects: IndexedSubjects,
    /// The blocks, by ascending number.
    pub blocks: Vec<IndexedBlock>,
    /// The block that was being written.
    pub last_block: u32,
    /// The checksum of the last record in `last_block`, or zeros if the block had no record.
    pub last_checksum: Checksum,
    /// Whether all removed messages have tombstones, so that the blocks alone show which messages
    /// are removed.
    pub has_all_tombstones: bool,
}

impl IndexFile {
    /// The file's content without its own checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![MAGIC, VERSION];
        put_uvarint(&mut out, self.messages);
        put_uvarint(&mut out, self.bytes);
        put_uvarint(&mut out, self.first_seq);
        put_varint(&mut out, self.first_time);
        put_uvarint(&mut out, self.last_seq);
        put_varint(&mut out, self.last_time);

        put_uvarint(&mut out, self.subjects.len());
        out.extend_from_slice(&self.subjects.encoded);

        put_uvarint(&mut out, self.blocks.len() as u64);
        for block in &self.blocks {
            put_uvarint(&mut out, u64::from(block.index));
            put_uvarint(&mut out, block.bytes);
            put_uvarint(&mut out, block.first_seq);
            put_varint(&mut out, block.first_time.wrapping_sub(self.first_time));
            put_uvarint(&mut out, block.last_seq);
            put_varint(&mut out, block.last_time.wrapping_sub(self.first_time));
            put_uvarint(&mut out, block.deleted.len());
            put_uvarint(&mut out, block.ttls);
            put_uvarint(&mut out, block.schedules);
            if !block.deleted.is_empty() {
                block.deleted.encode_into(&mut out);
            }
        }

        put_uvarint(&mut out, u64::from(self.last_block));
        out.extend_from_slice(&self.last_checksum);
        if self.has_all_tombstones {
            out.extend_from_slice(ALL_TOMBSTONES);
        }
        out
    }

    /// Decodes the content of a file whose checksum was already verified and removed.
    ///
    /// # Errors
    /// The content is corrupt, or has an unknown version.
    pub fn decode(content: &[u8]) -> Result<IndexFile, IndexError> {
        IndexFile::decode_within(content, u64::MAX)
    }

    /// Like [`IndexFile::decode`], and refuses a file that lists more than `max_blocks`.
    pub fn decode_within(content: &[u8], max_blocks: u64) -> Result<IndexFile, IndexError> {
        let (&[magic, version], mut rest) =
            content.split_first_chunk::<2>().ok_or(IndexError::TooShort(content.len()))?;
        if magic != MAGIC || !(1..=VERSION).contains(&version) {
            return Err(IndexError::Version);
        }

        let input = &mut rest;
        let mut index = IndexFile {
            messages: number(input)?,
            bytes: number(input)?,
            first_seq: number(input)?,
            first_time: signed(input)?,
            last_seq: number(input)?,
            last_time: signed(input)?,
            ..IndexFile::default()
        };

        let subjects = number(input)?;
        for _ in 0..subjects {
            index.subjects.push(take_subject(input, version)?);
        }

        let blocks = number(input)?;
        if blocks > max_blocks {
            return Err(IndexError::Inconsistent);
        }
        for _ in 0..blocks {
            index.blocks.push(take_block(input, version, index.first_time)?);
        }

        index.last_block = block_number(number(input)?)?;
        let checksum = input.first_chunk::<CHECKSUM_LEN>().ok_or(IndexError::NoChecksum)?;
        index.last_checksum = *checksum;
        index.has_all_tombstones = input.get(CHECKSUM_LEN..) == Some(ALL_TOMBSTONES);
        Ok(index)
    }

    /// Verifies the checksum of a file, decrypts the file with the stream's key, and decodes the
    /// content.
    ///
    /// # Errors
    /// The file is corrupt, has an unknown version, or cannot be decrypted.
    pub fn open(
        file: &[u8],
        hash: &NamedHash,
        key: Option<&AssetKey>,
    ) -> Result<IndexFile, IndexError> {
        if file.len() < MIN_LEN {
            return Err(IndexError::TooShort(file.len()));
        }
        let (content, sum) =
            file.split_last_chunk::<CHECKSUM_LEN>().ok_or(IndexError::TooShort(file.len()))?;
        if hash.sum(content) != *sum {
            return Err(IndexError::Checksum);
        }
        match key {
            None => IndexFile::decode(content),
            Some(key) => {
                let opened =
                    key.open(content).map_err(|e| IndexError::Encryption(e.to_string()))?;
                IndexFile::decode(&opened)
            }
        }
    }

    /// Whether the file is internally consistent.
    ///
    /// # Errors
    /// [`IndexError::LastBlock`] and [`IndexError::Inconsistent`].
    pub fn check(&self) -> Result<(), IndexError> {
        let (mut messages, mut bytes) = (0u64, 0u64);
        let mut previous: Option<&IndexedBlock> = None;
        for block in &self.blocks {
            if let Some(previous) = previous
                && (previous.index >= block.index
                    || (block.messages() > 0 && block.first_seq <= previous.last_seq))
            {
                return Err(IndexError::Inconsistent);
            }

            let (low, high, count) = block.deleted.state();
            let outside = count > 0 && (low < block.first_seq || high > block.last_seq);
            let span = block.last_seq.wrapping_add(1).checked_sub(block.first_seq);
            if outside || span.is_none_or(|span| span < count || span > MAX_SPAN) {
                return Err(IndexError::Inconsistent);
            }

            let most_bytes = if block.messages() == 0 { 0 } else { MAX_LISTED_BYTES };
            if !(block.messages() * EMPTY_RECORD_LEN as u64..=most_bytes).contains(&block.bytes) {
                return Err(IndexError::Inconsistent);
            }

            messages = messages.checked_add(block.messages()).ok_or(IndexError::Inconsistent)?;
            bytes = bytes.checked_add(block.bytes).ok_or(IndexError::Inconsistent)?;
            previous = Some(block);
        }

        let last = self.blocks.iter().map(|block| block.last_seq).max().unwrap_or(0);
        let first = self.blocks.iter().find(|block| block.messages() > 0);
        let first_agrees = self.first_seq <= 1
            || first.map_or(self.first_seq == self.last_seq.saturating_add(1), |block| {
                block.first_seq == self.first_seq
            });
        // Messages without a subject count too, so the total may exceed the sum over subjects.
        if messages != self.messages
            || self.subjects.messages > messages
            || bytes != self.bytes
            || last != self.last_seq
            || last > MAX_SEQUENCE
            || !first_agrees
        {
            return Err(IndexError::Inconsistent);
        }

        // This check comes last, because recovery still trusts the messages of an index that has
        // only this error.
        if self.blocks.last().map_or(0, |block| block.index) != self.last_block {
            return Err(IndexError::LastBlock);
        }
        Ok(())
    }
}

fn number(input: &mut &[u8]) -> Result<u64, IndexError> {
    take_uvarint(input).ok_or(IndexError::Truncated)
}

fn signed(input: &mut &[u8]) -> Result<i64, IndexError> {
    take_varint(input).ok_or(IndexError::Truncated)
}

fn block_number(value: u64) -> Result<u32, IndexError> {
    u32::try_from(value).map_err(|_| IndexError::LastBlock)
}

fn take_subject<'a>(input: &mut &'a [u8], version: u8) -> Result<IndexedSubject<'a>, IndexError> {
    let len = number(input)?;
    let taken = usize::try_from(len).ok().and_then(|len| input.split_at_checked(len));
    let (subject, rest) =
        taken.filter(|(s, _)| !s.is_empty()).ok_or(IndexError::SubjectLength(len))?;
    *input = rest;
    // Subjects never hold bytes that could end a protocol line or a token. A replacement character
    // results from memory corruption in an older server.
    let replaced = memchr::memmem::find(subject, "\u{fffd}".as_bytes()).is_some();
    if replaced || subject.iter().any(|byte| matches!(byte, 0 | b' ' | b'\t' | b'\r' | b'\n')) {
        return Err(IndexError::Subject);
    }
    let total = number(input)?;
    let first_block = block_number(number(input)?)?;
    let last_block =
        if version >= 4 || total > 1 { block_number(number(input)?)? } else { first_block };
    Ok(IndexedSubject { subject, total, first_block, last_block })
}

fn take_block(input: &mut &[u8], version: u8, base: i64) -> Result<IndexedBlock, IndexError> {
    let mut block = IndexedBlock {
        index: block_number(number(input)?)?,
        bytes: number(input)?,
        first_seq: number(input)?,
        first_time: signed(input)?.wrapping_add(base),
        last_seq: number(input)?,
        last_time: signed(input)?.wrapping_add(base),
        ..IndexedBlock::default()
    };
    let deletes = number(input)?;
    block.ttls = if version >= 2 { number(input)? } else { 0 };
    block.schedules = if version >= 3 { number(input)? } else { 0 };
    if deletes > 0 {
        let (set, used) =
            SequenceSet::decode(input).map_err(|error| IndexError::Deletes(error.to_string()))?;
        *input = input.get(used..).ok_or(IndexError::Truncated)?;
        block.deleted = set;
    }
    Ok(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> IndexFile {
        let mut deleted = SequenceSet::new();
        deleted.insert(4);
        let mut subjects = IndexedSubjects::default();
        let subject = b"foo.bar";
        subjects.push(IndexedSubject { subject, total: 4, first_block: 2, last_block: 9 });
        IndexFile {
            messages: 4,
            bytes: 200,
            first_seq: 3,
            first_time: 1000,
            last_seq: 7,
            last_time: 5000,
            subjects,
            blocks: vec![
                IndexedBlock {
                    index: 2,
                    bytes: 150,
                    first_seq: 3,
                    first_time: 1000,
                    last_seq: 6,
                    last_time: 3000,
                    deleted,
                    ttls: 1,
                    schedules: 2,
                },
                IndexedBlock {
                    index: 9,
                    bytes: 50,
                    first_seq: 7,
                    first_time: 5000,
                    last_seq: 7,
                    last_time: 5000,
                    deleted: SequenceSet::new(),
                    ttls: 0,
                    schedules: 0,
                },
            ],
            last_block: 9,
            last_checksum: [1, 2, 3, 4, 5, 6, 7, 8],
            has_all_tombstones: false,
        }
    }

    #[test]
    fn index_round_trips_and_passes_its_consistency_check() {
        let index = sample();
        index.check().unwrap();
        assert_eq!(IndexFile::decode(&index.encode()).unwrap(), index);
        let subjects: Vec<_> = index.subjects.iter().collect();
        assert_eq!((subjects.len(), subjects[0].subject), (1, &b"foo.bar"[..]));
    }

    #[test]
    fn empty_index_written_by_an_old_server_is_read() {
        let mut file = vec![0x0b, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 1, 0, 0, 0, 0, 1];
        file.extend_from_slice(&[0; 8]);
        file.extend_from_slice(&[0x33, 0x98, 0xfa, 0xf1, 0x77, 0x79, 0xa6, 0xcd]);
        let index = IndexFile::open(&file, &NamedHash::new("STREAM"), None).unwrap();
        assert_eq!((index.messages, index.blocks.len(), index.last_block), (0, 1, 1));
        assert_eq!((index.blocks[0].first_seq, index.blocks[0].last_seq), (1, 0));
        index.check().unwrap();
    }

    #[test]
    fn truncated_and_modified_index_files_are_refused() {
        let hash = NamedHash::new("S");
        let mut file = sample().encode();
        for cut in 0..file.len() {
            assert!(IndexFile::decode(&file[..cut]).is_err(), "cut {cut}");
        }
        let sum = hash.sum(&file);
        file.extend_from_slice(&sum);
        for bit in 0..file.len() * 8 {
            let mut bad = file.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(IndexFile::open(&bad, &hash, None), Err(IndexError::Checksum));
        }
        assert_eq!(IndexFile::open(&file[..20], &hash, None), Err(IndexError::TooShort(20)));
    }

    #[test]
    fn inconsistent_index_fails_its_consistency_check() {
        type Break = fn(&mut IndexFile);
        let breaks: [Break; 7] = [
            |index| index.messages += 1,
            |index| index.bytes -= 1,
            |index| index.last_seq += 1,
            |index| index.first_seq += 1,
            |index| index.blocks[1].first_seq = 6,
            |index| index.blocks[0].last_seq = 1,
            |index| {
                let subject = b"x";
                let one = IndexedSubject { subject, total: 1, first_block: 2, last_block: 2 };
                index.subjects.push(one);
            },
        ];
        for (number, make_wrong) in breaks.iter().enumerate() {
            let mut index = sample();
            make_wrong(&mut index);
            assert_eq!(index.check(), Err(IndexError::Inconsistent), "{number}");
        }
        let mut index = sample();
        index.last_block = 2;
        assert_eq!(index.check(), Err(IndexError::LastBlock));
    }
}
