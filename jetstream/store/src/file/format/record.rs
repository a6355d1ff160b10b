//! The records of message blocks: encoding, parsing, checksums.
//!
//! ```text
//! 0   4  u32 LE  total length; bit 31: a header section is present
//! 4   8  u64 LE  sequence; bit 63: erased or skipped, bit 62: tombstone
//! 12  8  i64 LE  timestamp, nanoseconds
//! 20  2  u16 LE  subject length S
//! 22  S          subject
//! ..  4  u32 LE  header length H   } only with bit 31
//! ..  H          header            }
//! ..  M          payload, the rest
//! -8  8          HighwayHash-64 over bytes 4..20, subject, header, payload
//! ```
//!
//! [`RawRecord`] is parsed but unverified; it becomes a [`Record`] when its checksum matches.
//!
//! The checksum does not cover the lengths. However, the total length and the header bit determine
//! which bytes are hashed, so a wrong value causes a checksum mismatch. A wrong header length, or a
//! wrong subject length in a record without a header, only moves a boundary between parts that are
//! hashed together, and the format cannot detect that. The content does not reveal the corruption
//! either: clients may end a header anywhere, so the result is byte for byte the valid record of
//! another message. The store therefore keeps sums of these lengths (`length_sums`).

use std::fmt;
use std::ops::{Deref, Range};

use highway::{HighwayHash, HighwayHasher, Key};
use sha2::{Digest, Sha256};

use super::highway64;
use super::highway64::{LANES, Pieces};
use jetstream_api::types::MAX_SEQUENCE;

/// Bytes before the subject.
pub const FIXED_LEN: usize = 22;
/// Bytes of the checksum.
pub const CHECKSUM_LEN: usize = 8;
/// Length of a record with neither subject, header nor payload: skips and tombstones.
pub const EMPTY_RECORD_LEN: usize = FIXED_LEN + CHECKSUM_LEN;
/// The timestamp that marks a *dependent* tombstone. Such a tombstone follows, in the same block,
/// the message that replaced the tombstone's target. The tombstone is void if that message is
/// corrupt.
pub(in crate::file) const DEPENDENT_TIME: i64 = 1;
/// The longest record that is stored or accepted when reading, in bytes.
pub const MAX_RECORD_LEN: usize = 32 << 20;

const HEADER_BIT: u32 = 1 << 31;
const ERASED_BIT: u64 = 1 << 63;
const TOMBSTONE_BIT: u64 = 1 << 62;
const _: () = assert!(MAX_SEQUENCE < TOMBSTONE_BIT);

/// The checksum of a record, or of a file.
pub type Checksum = [u8; CHECKSUM_LEN];

/// HighwayHash-64 with a key derived from a name.
#[derive(Clone)]
pub struct NamedHash {
    key: [u64; 4],
}

impl fmt::Debug for NamedHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NamedHash")
    }
}

impl NamedHash {
    /// The hash keyed with SHA-256 of `name`.
    pub fn new(name: &str) -> NamedHash {
        let digest = Sha256::digest(name.as_bytes());
        let mut key = [0u64; 4];
        for (word, bytes) in key.iter_mut().zip(digest.as_slice().as_chunks().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        NamedHash { key }
    }

    /// The hash for the records of block `index` of a stream.
    pub fn for_block(stream: &str, index: u32) -> NamedHash {
        NamedHash::new(&format!("{stream}-{index}"))
    }

    /// The checksum of one piece of data.
    pub fn sum(&self, data: &[u8]) -> Checksum {
        let mut hasher = HighwayHasher::new(Key(self.key));
        hasher.append(data);
        hasher.finalize64().to_le_bytes()
    }

    fn sum_record(&self, pieces: Pieces<'_>) -> Checksum {
        highway64::sum(&self.key, pieces).to_le_bytes()
    }
}

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// A message.
    Message,
    /// A sequence without a message: skipped, or erased with its bytes randomised.
    Erased,
    /// Records a delete, or the last sequence of an emptied stream.
    Tombstone,
}

/// The reason why bytes are not a valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// Fewer bytes than the smallest record.
    #[error("record too short")]
    TooShort,
    /// Lengths that contradict each other.
    #[error("sanity check failed")]
    Sanity,
    /// The record extends beyond the end of the data.
    #[error("message overrun")]
    Overrun,
    /// The lengths are valid, but the checksum does not match.
    #[error("invalid checksum")]
    Checksum,
}

/// The layout of a record whose checksum has not been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    /// Sequence, without the marking bits.
    pub seq: u64,
    /// Message, erased or tombstone.
    pub kind: RecordKind,
    /// Nanoseconds since 1970.
    pub timestamp: i64,
    /// Total length in bytes.
    pub len: usize,
    /// Subject, relative to the record's start.
    pub subject: Range<usize>,
    /// Header, relative to the record's start; empty when there is none.
    pub header: Range<usize>,
    /// Payload, relative to the record's start.
    pub payload: Range<usize>,
}

fn u32_at(data: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(data.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

impl RawRecord {
    /// Reads the lengths of the record at the start of `data`.
    ///
    /// # Errors
    /// The reason why the bytes cannot be a record. Never [`RecordError::Checksum`].
    #[inline]
    pub fn parse(data: &[u8]) -> Result<RawRecord, RecordError> {
        let fixed: &[u8; FIXED_LEN] = data.first_chunk().ok_or(RecordError::TooShort)?;
        let [l0, l1, l2, l3, rest @ ..] = fixed;
        let [s0, s1, s2, s3, s4, s5, s6, s7, rest @ ..] = rest;
        let [t0, t1, t2, t3, t4, t5, t6, t7, n0, n1] = rest;
        let raw_len = u32::from_le_bytes([*l0, *l1, *l2, *l3]);
        let raw_seq = u64::from_le_bytes([*s0, *s1, *s2, *s3, *s4, *s5, *s6, *s7]);
        let timestamp = i64::from_le_bytes([*t0, *t1, *t2, *t3, *t4, *t5, *t6, *t7]);
        let subject_len = usize::from(u16::from_le_bytes([*n0, *n1]));

        let has_header = raw_len & HEADER_BIT != 0;
        let len = (raw_len & !HEADER_BIT) as usize;
        if !(EMPTY_RECORD_LEN..=MAX_RECORD_LEN).contains(&len) {
            return Err(RecordError::Sanity);
        }
        let body_end = len - CHECKSUM_LEN;
        let subject_end = FIXED_LEN + subject_len;
        let header_start = subject_end + if has_header { 4 } else { 0 };
        if header_start > body_end {
            return Err(RecordError::Sanity);
        }
        if len > data.len() {
            return Err(RecordError::Overrun);
        }

        let header_len = if has_header {
            u32_at(data, subject_end).ok_or(RecordError::Sanity)? as usize
        } else {
            0
        };
        if header_len > body_end - header_start {
            return Err(RecordError::Sanity);
        }
        let header_end = header_start + header_len;

        let kind = if raw_seq & TOMBSTONE_BIT != 0 {
            RecordKind::Tombstone
        } else if raw_seq & ERASED_BIT != 0 || raw_seq == 0 {
            RecordKind::Erased
        } else {
            RecordKind::Message
        };

        Ok(RawRecord {
            seq: raw_seq & !(ERASED_BIT | TOMBSTONE_BIT),
            kind,
            timestamp,
            len,
            subject: FIXED_LEN..subject_end,
            header: header_start..header_end,
            payload: header_end..body_end,
        })
    }

    /// Verifies the record's checksum; `data` is what it was parsed from.
    ///
    /// # Errors
    /// [`RecordError::Checksum`], or [`RecordError::Overrun`] if `data` is shorter than the data
    /// that was parsed.
    #[inline]
    pub fn verify(self, data: &[u8], hash: &NamedHash) -> Result<Record, RecordError> {
        let computed = hash.sum_record(self.pieces(data).ok_or(RecordError::Overrun)?);
        let checksum = self.stored_checksum(data).ok_or(RecordError::Overrun)?;
        if computed == checksum {
            Ok(Record { raw: self, checksum })
        } else {
            Err(RecordError::Checksum)
        }
    }

    /// Returns the bytes that the checksum covers.
    fn pieces<'a>(&self, data: &'a [u8]) -> Option<Pieces<'a>> {
        let head = data.get(4..)?.first_chunk()?;
        // Only the header's length field can interrupt the hashed bytes between subject and
        // payload.
        let (body, rest) = if self.header.start == self.subject.end {
            (self.subject.start..self.payload.end, 0..0)
        } else {
            (self.subject.clone(), self.header.start..self.payload.end)
        };
        Some(Pieces { head, body: data.get(body)?, rest: data.get(rest)? })
    }

    fn stored_checksum(&self, data: &[u8]) -> Option<Checksum> {
        data.get(self.len - CHECKSUM_LEN..self.len)?.try_into().ok()
    }
}

/// A record with a verified checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    raw: RawRecord,
    checksum: Checksum,
}

impl Record {
    /// Parses and verifies the record at the start of `data`.
    ///
    /// # Errors
    /// The bytes are not a valid record, or the checksum does not match.
    pub fn read(data: &[u8], hash: &NamedHash) -> Result<Record, RecordError> {
        RawRecord::parse(data)?.verify(data, hash)
    }

    /// The checksum found in the record.
    pub fn checksum(&self) -> Checksum {
        self.checksum
    }
}

/// Consecutive records, verified several at a time.
#[derive(Debug, Default)]
pub(in crate::file) struct RecordRun {
    found: Vec<(usize, Record)>,
}

impl RecordRun {
    /// The maximum number of records in one run: enough to keep the hash function busy, and few
    /// enough to stay in the nearest CPU cache until they are used.
    const MAX: usize = 32;

    /// Reads one run of records from `at` on. Returns those before the first invalid one, with
    /// their offsets.
    pub(in crate::file) fn read(
        &mut self,
        data: &[u8],
        at: usize,
        hash: &NamedHash,
    ) -> impl Iterator<Item = &(usize, Record)> {
        let mut next = at;
        self.found.clear();
        while self.found.len() < Self::MAX
            && let Some(rest) = data.get(next..)
            && let Ok(raw) = RawRecord::parse(rest)
            && let Some(checksum) = raw.stored_checksum(rest)
        {
            let len = raw.len;
            // Not verified yet: invalid records are truncated below.
            self.found.push((next, Record { raw, checksum }));
            next += len;
        }

        let proved = self.proved(data, hash);
        self.found.truncate(proved);
        self.found.iter()
    }

    /// The number of leading records with a valid checksum.
    fn proved(&self, data: &[u8], hash: &NamedHash) -> usize {
        let pieces = |(at, record): &(usize, Record)| record.raw.pieces(data.get(*at..)?);
        let (groups, last) = self.found.as_chunks::<LANES>();
        for (group, records) in groups.iter().enumerate() {
            let mut covered = [Pieces::NONE; LANES];
            for (covered, found) in covered.iter_mut().zip(records) {
                let Some(pieces) = pieces(found) else { return group * LANES };
                *covered = pieces;
            }
            let sums = highway64::sum_lanes(&hash.key, &covered);
            let right = sums
                .iter()
                .zip(records)
                .take_while(|(sum, (_, record))| sum.to_le_bytes() == record.checksum)
                .count();
            if right < LANES {
                return group * LANES + right;
            }
        }

        let right = last
            .iter()
            .take_while(|found| {
                pieces(found).is_some_and(|pieces| hash.sum_record(pieces) == found.1.checksum)
            })
            .count();
        groups.len() * LANES + right
    }
}

impl std::ops::Deref for Record {
    type Target = RawRecord;

    fn deref(&self) -> &RawRecord {
        &self.raw
    }
}

/// Stored size of a message in bytes, which is also what counts against a stream's limits.
/// An empty header is stored as none.
#[inline]
pub fn stored_len(subject: usize, header: usize, payload: usize) -> u64 {
    let header = if header == 0 { 0 } else { 4 + header as u64 };
    EMPTY_RECORD_LEN as u64 + subject as u64 + header + payload as u64
}

/// A record to append.
#[derive(Debug, Clone, Copy)]
pub struct NewRecord<'a> {
    /// Sequence, without marking bits.
    pub seq: u64,
    /// Nanoseconds since 1970.
    pub timestamp: i64,
    /// Message, skip or tombstone. A skip may have a header, and a [marker](super::unit) a payload.
    pub kind: RecordKind,
    /// Subject; at most 65,535 bytes.
    pub subject: &'a [u8],
    /// Header block; empty for none.
    pub header: &'a [u8],
    /// Payload.
    pub payload: &'a [u8],
}

impl<'a> NewRecord<'a> {
    /// A tombstone for `seq`.
    pub fn tombstone(seq: u64, timestamp: i64) -> NewRecord<'a> {
        let kind = RecordKind::Tombstone;
        NewRecord { seq, timestamp, kind, subject: &[], header: &[], payload: &[] }
    }

    /// A skip that reserves everything up to `seq`.
    pub fn skip(seq: u64, timestamp: i64) -> NewRecord<'a> {
        let kind = RecordKind::Erased;
        NewRecord { seq, timestamp, kind, subject: &[], header: &[], payload: &[] }
    }

    /// Length in bytes when encoded.
    pub fn encoded_len(&self) -> u64 {
        stored_len(self.subject.len(), self.header.len(), self.payload.len())
    }

    /// Appends the record to `out` and returns its checksum. Returns `None` and leaves `out`
    /// unchanged if the record is longer than [`MAX_RECORD_LEN`] or its subject is longer than
    /// 65,535 bytes.
    #[inline]
    pub fn encode(
        &self,
        out: &mut (impl bytes::BufMut + Deref<Target = [u8]>),
        hash: &NamedHash,
    ) -> Option<Checksum> {
        let len = self.encoded_len();
        if len > MAX_RECORD_LEN as u64 {
            return None;
        }
        let subject_len = u16::try_from(self.subject.len()).ok()?;
        let mut raw_len = u32::try_from(len).ok()?;
        if !self.header.is_empty() {
            raw_len |= HEADER_BIT;
        }
        let marks = match self.kind {
            RecordKind::Message => 0,
            RecordKind::Erased => ERASED_BIT,
            RecordKind::Tombstone => TOMBSTONE_BIT,
        };

        let start = out.len();
        let mut fixed = [0u8; FIXED_LEN];
        fixed[0..4].copy_from_slice(&raw_len.to_le_bytes());
        fixed[4..12].copy_from_slice(&(self.seq | marks).to_le_bytes());
        fixed[12..20].copy_from_slice(&self.timestamp.to_le_bytes());
        fixed[20..22].copy_from_slice(&subject_len.to_le_bytes());
        out.put_slice(&fixed);

        out.put_slice(self.subject);
        let subject_end = start + FIXED_LEN + self.subject.len();
        let mut header_start = subject_end;
        if !self.header.is_empty() {
            out.put_u32_le(u32::try_from(self.header.len()).ok()?);
            out.put_slice(self.header);
            header_start += 4;
        }
        out.put_slice(self.payload);

        let head = fixed[4..].first_chunk().expect("the checksum covers sixteen bytes of it");
        let written: &[u8] = out;
        // The checksum excludes the header's length field. Without a header, the hashed body is
        // contiguous.
        let (body, rest) = if self.header.is_empty() {
            (&written[start + FIXED_LEN..], &[][..])
        } else {
            (&written[start + FIXED_LEN..subject_end], &written[header_start..])
        };
        let checksum = hash.sum_record(Pieces { head, body, rest });
        out.put_slice(&checksum);
        Some(checksum)
    }
}

/// Overwrites a record of `len` bytes at the start of `data` with an erased record for `seq`. The
/// length stays, and the content becomes `filler`, which the caller generates at random. Returns
/// whether `data` was long enough.
pub fn erase_in_place(
    data: &mut [u8],
    len: usize,
    seq: u64,
    hash: &NamedHash,
    filler: &mut dyn FnMut(&mut [u8]),
) -> bool {
    overwrite(data, len, seq | ERASED_BIT, 0, hash, filler)
}

/// Turns the message at the start of `data` into an erased record, and keeps its time and content.
/// The record so still shows its header. Returns whether `data` begins with a record.
pub(in crate::file) fn mark_erased(data: &mut [u8], hash: &NamedHash) -> bool {
    let Ok(raw) = RawRecord::parse(data) else { return false };
    data[4..12].copy_from_slice(&(raw.seq | ERASED_BIT).to_le_bytes());
    let Some(checksum) = raw.pieces(data).map(|pieces| hash.sum_record(pieces)) else {
        return false;
    };
    data[raw.payload.end..raw.len].copy_from_slice(&checksum);
    true
}

/// Overwrites `record` with a tombstone of the same length. Returns whether it was long enough.
pub fn tombstone_in_place(record: &mut [u8], seq: u64, timestamp: i64, hash: &NamedHash) -> bool {
    overwrite(record, record.len(), seq | TOMBSTONE_BIT, timestamp, hash, &mut |_| {})
}

fn overwrite(
    data: &mut [u8],
    len: usize,
    marked_seq: u64,
    timestamp: i64,
    hash: &NamedHash,
    filler: &mut dyn FnMut(&mut [u8]),
) -> bool {
    let Some(record) = data.get_mut(..len) else { return false };
    let Ok(raw_len) = u32::try_from(len) else { return false };
    if len < EMPTY_RECORD_LEN {
        return false;
    }

    record[0..4].copy_from_slice(&raw_len.to_le_bytes());
    record[4..12].copy_from_slice(&marked_seq.to_le_bytes());
    record[12..20].copy_from_slice(&timestamp.to_le_bytes());
    record[20..FIXED_LEN].fill(0);
    let body_end = len - CHECKSUM_LEN;
    filler(&mut record[FIXED_LEN..body_end]);
    let (head, body) = record.split_at(FIXED_LEN);
    let head = head.get(4..).and_then(|head| head.first_chunk()).expect("that long");
    let body = &body[..body_end - FIXED_LEN];
    let checksum = hash.sum_record(Pieces { head, body, rest: &[] });
    record[body_end..].copy_from_slice(&checksum);
    true
}

/// Searches `data` from `from` on for the next valid record, for example after corruption. A record
/// may start at any offset, and only the checksum identifies it. `plausible` may reject impossible
/// sequences before the checksum is computed.
pub fn find_next(
    data: &[u8],
    from: usize,
    hash: &NamedHash,
    plausible: &dyn Fn(&RawRecord) -> bool,
) -> Option<(usize, Record)> {
    // Corrupt lengths could cause megabytes to be hashed at each offset. So the work is bounded by
    // a multiple of the data's length, after which only records of ordinary size are tried.
    let mut budget = (data.len() as u64).saturating_mul(64).saturating_add(1 << 20);
    for at in from..data.len().saturating_sub(EMPTY_RECORD_LEN - 1) {
        let rest = &data[at..];
        let Ok(raw) = RawRecord::parse(rest) else { continue };
        if !plausible(&raw) {
            continue;
        }
        let cost = raw.len as u64;
        if cost > budget && cost > 4096 {
            continue;
        }
        budget = budget.saturating_sub(cost);
        if let Ok(record) = raw.verify(rest, hash) {
            return Some((at, record));
        }
    }
    None
}

/// Returns the length and the sequence at the start of an invalid record, unless the length is
/// impossible. The sequence of a tombstone keeps its marking bit.
pub(in crate::file) fn claimed_len_and_seq(data: &[u8]) -> Option<(usize, u64)> {
    let len = (u32_at(data, 0)? & !HEADER_BIT) as usize;
    let seq = u64::from_le_bytes(*data.get(4..)?.first_chunk()?) & !ERASED_BIT;
    (EMPTY_RECORD_LEN..=MAX_RECORD_LEN).contains(&len).then_some((len, seq))
}

/// Whether `data` would begin with a valid record if its length field said `len`.
pub(in crate::file) fn is_valid_with_len(data: &[u8], len: usize, hash: &NamedHash) -> bool {
    let fits = (EMPTY_RECORD_LEN..=MAX_RECORD_LEN.min(data.len())).contains(&len);
    let Some(field) = u32_at(data, 0).filter(|_| fits) else { return false };
    let mut record = data[..len].to_vec();
    record[..4].copy_from_slice(&(field & HEADER_BIT | len as u32).to_le_bytes());
    Record::read(&record, hash).is_ok()
}

/// The last eight bytes of a block, as index files remember them.
pub fn trailing_checksum(data: &[u8]) -> Option<Checksum> {
    data.last_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TS: i64 = 1_700_000_000_000_000_000;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(|b| !b.is_ascii_whitespace()).collect();
        digits
            .chunks(2)
            .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
            .collect()
    }

    fn message<'a>(seq: u64, header: &'a [u8]) -> NewRecord<'a> {
        NewRecord {
            seq,
            timestamp: TS,
            kind: RecordKind::Message,
            subject: b"foo",
            header,
            payload: b"hello",
        }
    }

    #[test]
    fn known_records_are_encoded_bit_for_bit() {
        let hash = NamedHash::for_block("TEST", 1);
        let cases: [(NewRecord<'_>, &str); 4] = [
            (
                message(1, b""),
                "26000000 0100000000000000 00002a36fe9c9717 0300 666f6f 68656c6c6f
                 8da3424d916143b5",
            ),
            (
                message(2, b"NATS/1.0\r\nA: b\r\n\r\n"),
                "3c000080 0200000000000000 00002a36fe9c9717 0300 666f6f 12000000
                 4e4154532f312e300d0a413a20620d0a0d0a 68656c6c6f 72fc85a0c98543f3",
            ),
            (
                NewRecord::tombstone(1, TS),
                "1e000000 0100000000000040 00002a36fe9c9717 0000 b9fb55455802a657",
            ),
            (
                NewRecord::skip(3, TS),
                "1e000000 0300000000000080 00002a36fe9c9717 0000 66fdc7ec46f712cd",
            ),
        ];
        for (record, expected) in cases {
            let mut out = Vec::new();
            record.encode(&mut out, &hash).unwrap();
            assert_eq!(out, hex(expected), "{record:?}");
            assert_eq!(out.len() as u64, record.encoded_len());
            let read = Record::read(&out, &hash).unwrap();
            assert_eq!((read.seq, read.kind, read.timestamp), (record.seq, record.kind, TS));
            assert_eq!(&out[read.subject.clone()], record.subject);
            assert_eq!(&out[read.header.clone()], record.header);
            assert_eq!(&out[read.payload.clone()], record.payload);
            assert_eq!(trailing_checksum(&out), Some(read.checksum()));
        }
    }

    /// Regression test: about one record in tens of millions produces a carry that the hash once
    /// lost.
    #[test]
    fn checksum_with_a_carry_between_hash_halves_matches_the_go_server() {
        let hash = NamedHash::for_block("S", 22);
        let record = NewRecord {
            seq: 1_046_160,
            timestamp: 1_797_706_523_665_950_702,
            kind: RecordKind::Message,
            subject: b"orders.533.121",
            header: b"",
            payload: &[0; 128],
        };
        let mut out = Vec::new();
        for _ in 0..2 * LANES {
            let sum = record.encode(&mut out, &hash).unwrap();
            assert_eq!(sum, [0x52, 0x61, 0x60, 0xa7, 0xf9, 0xe4, 0xfa, 0xe4]);
        }
        let mut run = RecordRun::default();
        let read = run.read(&out, 0, &hash).count();
        assert_eq!(read, 2 * LANES);
    }

    #[test]
    fn the_meta_sum_checksum_matches_a_known_test_vector() {
        let sum = NamedHash::new("TEST").sum(b"{}");
        let text: String = sum.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(text, "b4a729b397bd5b14");
    }

    #[test]
    fn every_flipped_bit_is_detected_except_in_unprotected_lengths() {
        let hash = NamedHash::for_block("TEST", 1);
        for header in [&b""[..], b"NATS/1.0\r\nA: b\r\n\r\n"] {
            let mut good = Vec::new();
            message(2, header).encode(&mut good, &hash).unwrap();
            // The offset of the length field that the checksum does not protect: the subject
            // length, or the header length if there is a header.
            let unprotected = if header.is_empty() { FIXED_LEN - 2 } else { FIXED_LEN + 3 };
            let mut unnoticed = 0;
            for bit in 0..good.len() * 8 {
                let mut bad = good.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                let Ok(read) = Record::read(&bad, &hash) else { continue };
                assert_eq!(bit / 8, unprotected, "bit {bit}");
                unnoticed += 1;

                // The corrupt record is byte for byte the record of another valid message, so no
                // check could reject it.
                let other = NewRecord {
                    subject: &bad[read.subject.clone()],
                    payload: &bad[read.payload.clone()],
                    ..message(2, &bad[read.header.clone()])
                };
                let mut sound = Vec::new();
                other.encode(&mut sound, &hash).unwrap();
                assert_eq!(sound, bad, "bit {bit}");
            }
            assert_eq!(unnoticed, if header.is_empty() { 3 } else { 4 });
            for cut in 0..good.len() {
                assert!(Record::read(&good[..cut], &hash).is_err(), "cut {cut}");
            }
        }
    }

    #[test]
    fn record_with_header_bit_but_no_header_is_invalid() {
        let hash = NamedHash::for_block("TEST", 1);
        let mut record = Vec::new();
        NewRecord::skip(1, TS).encode(&mut record, &hash).unwrap();
        record[3] |= 0x80;
        assert_eq!(Record::read(&record, &hash), Err(RecordError::Sanity));
        assert_eq!(RawRecord::parse(&record), Err(RecordError::Sanity));
        // Only the invalid record is lost, not the records after it.
        message(2, b"").encode(&mut record, &hash).unwrap();
        let (at, found) = find_next(&record, 0, &hash, &|_| true).unwrap();
        assert_eq!((at, found.seq), (EMPTY_RECORD_LEN, 2));
    }

    #[test]
    #[ignore = "long"]
    fn message_over_32_mib_is_refused() {
        let hash = NamedHash::for_block("TEST", 1);
        let payload = vec![0; MAX_RECORD_LEN - EMPTY_RECORD_LEN - 3];
        let mut record = message(1, b"");
        record.payload = &payload;
        assert!(record.encode(&mut Vec::new(), &hash).is_some());
        let payload = vec![0; MAX_RECORD_LEN - EMPTY_RECORD_LEN - 2];
        record.payload = &payload;
        let mut out = Vec::new();
        assert!(record.encode(&mut out, &hash).is_none());
        assert!(out.is_empty());
    }

    #[test]
    fn erased_record_keeps_its_length_and_none_of_its_bytes() {
        let hash = NamedHash::for_block("TEST", 1);
        let mut data = Vec::new();
        message(7, b"NATS/1.0\r\nA: b\r\n\r\n").encode(&mut data, &hash).unwrap();
        let len = data.len();
        assert!(erase_in_place(&mut data, len, 7, &hash, &mut |bytes| bytes.fill(0xAA)));
        let record = Record::read(&data, &hash).unwrap();
        assert_eq!((record.seq, record.kind, record.timestamp), (7, RecordKind::Erased, 0));
        assert_eq!(record.len, len);
        assert!(record.subject.is_empty());
        assert!(!data.windows(5).any(|w| w == b"hello"));
        assert!(!erase_in_place(&mut data, len + 1, 7, &hash, &mut |_| {}));
    }

    #[test]
    fn record_run_ends_before_the_first_corrupt_record() {
        let hash = NamedHash::for_block("TEST", 1);
        let mut good = Vec::new();
        let mut starts = Vec::new();
        let payload = [7; 200];
        for seq in 1..=11 {
            starts.push(good.len());
            let header: &[u8] = if seq % 5 == 0 { b"NATS/1.0\r\nA: b\r\n\r\n" } else { b"" };
            let mut record = message(seq, header);
            record.payload = &payload[..seq as usize * 17 % 120];
            record.encode(&mut good, &hash).unwrap();
        }
        let read = |data: &[u8]| -> Vec<(usize, u64)> {
            let mut run = RecordRun::default();
            run.read(data, 0, &hash).map(|(at, record)| (*at, record.seq)).collect()
        };
        let all: Vec<(usize, u64)> = starts.iter().copied().zip(1..).collect();
        assert_eq!(read(&good), all);
        for damaged in 0..starts.len() {
            let mut bad = good.clone();
            bad[starts[damaged] + 5] ^= 1;
            assert_eq!(read(&bad), all[..damaged]);
            assert_eq!(read(&good[..starts[damaged] + 20]), all[..damaged]);
        }
    }

    #[test]
    fn records_after_corruption_are_found() {
        let hash = NamedHash::for_block("TEST", 1);
        let mut data = Vec::new();
        for seq in 1..=3 {
            message(seq, b"").encode(&mut data, &hash).unwrap();
        }
        let len = data.len() / 3;
        data[len + 1] = 0xff;
        assert!(Record::read(&data[len..], &hash).is_err());
        let (at, record) = find_next(&data, len, &hash, &|_| true).unwrap();
        assert_eq!((at, record.seq), (2 * len, 3));
        assert!(find_next(&data, len, &hash, &|raw| raw.seq < 3).is_none());
    }
}
