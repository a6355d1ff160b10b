//! Scanning the bytes of a block that may be corrupt.
//!
//! Every record is verified by its checksum. After an invalid record, the scan searches byte by
//! byte for the next valid one, so that only the corrupt records are lost (the Go server truncates
//! the block there).
//!
//! The checksum's key is no secret, so a publisher can put valid records into a payload. The search
//! therefore skips the bytes of an invalid record, unless its length or its sequence is destroyed.

use std::ops::Range;

use super::record::{
    DEPENDENT_TIME, NamedHash, RawRecord, Record, RecordError, RecordKind, RecordRun,
    claimed_len_and_seq, find_next, is_valid_with_len,
};
use jetstream_disk::written_len;

/// The smallest part of a write that a disk keeps or loses as a whole.
const SECTOR_BYTES: usize = 512;
/// The start of an invalid record counts as intact if its sequence is at most this far ahead. Noise
/// rarely is.
const MAX_SEQUENCE_STEP: u64 = 1 << 40;

/// An item found by a scan.
#[derive(Debug)]
pub(in crate::file) enum ScanItem<'a> {
    /// A verified record at this offset.
    Record(usize, &'a Record),
    /// Bytes that are not a valid record.
    Damage(Range<usize>),
}

/// Reports the records and the damage of `data` in the order of their offsets.
pub(in crate::file) fn scan_verified(
    data: &[u8],
    hash: &NamedHash,
    visit: &mut dyn FnMut(ScanItem<'_>),
) {
    let mut at = 0usize;
    let mut previous = 0u64;
    let mut run = RecordRun::default();
    while at < data.len() {
        let start = at;
        for (offset, record) in run.read(data, at, hash) {
            if record.kind != RecordKind::Tombstone {
                previous = previous.max(record.seq);
            }
            jetstream_util::cpu_yield::offer_in_round(record.seq);
            visit(ScanItem::Record(*offset, record));
            at = offset + record.len;
        }
        if at > start {
            continue;
        }

        let end = next_after_damage(data, at, previous, hash).unwrap_or(data.len());
        visit(ScanItem::Damage(at..end));
        at = end;
    }
}

/// Returns the offset of the first valid record after the invalid record at `at`. `previous` is the
/// highest sequence before that record.
fn next_after_damage(data: &[u8], mut at: usize, previous: u64, hash: &NamedHash) -> Option<usize> {
    // Stale records in reused disk space have lower sequences than the records before the
    // corruption, so accept only records that continue the block. Dependent tombstones are
    // discarded along with the corrupt bytes.
    let continues = |raw: &RawRecord| match raw.kind {
        RecordKind::Tombstone => raw.timestamp != DEPENDENT_TIME,
        _ => raw.seq > previous,
    };
    let search = |from| find_next(data, from, hash, &continues).map(|(offset, _)| offset);

    let mut next = search(at + 1)?;
    if is_valid_with_len(&data[at..], next - at, hash) {
        return Some(next);
    }
    while at < next
        && let Some((claimed, seq)) = claimed_len_and_seq(&data[at..])
        && (1..=MAX_SEQUENCE_STEP).contains(&seq.saturating_sub(previous))
    {
        // Either the length is wrong, or the record that was found is a part of a payload.
        let is_inside = next < at + claimed;
        let mut flipped = (0..31).map(|bit| claimed ^ (1 << bit));
        let corrected = flipped.find(|len| is_inside && is_valid_with_len(&data[at..], *len, hash));
        at += corrected.unwrap_or(claimed);
        if next < at {
            next = search(at)?;
        }
    }
    Some(next)
}

/// If corruption other than a torn write follows the last message of a block, returns the highest
/// sequence in the block, or 0 if the block has no sequence. Only the first `written` bytes have
/// reached the disk.
pub(in crate::file) fn last_before_damage(
    data: &[u8],
    written: usize,
    hash: &NamedHash,
) -> Option<u64> {
    let mut last = 0;
    let mut is_damaged = false;
    scan_verified(data, hash, &mut |item| match item {
        ScanItem::Record(_, record) => {
            last = last.max(record.seq);
            is_damaged &= record.kind == RecordKind::Tombstone;
        }
        ScanItem::Damage(range) => {
            is_damaged |=
                range.end < data.len() || !is_never_written(data, range.start, written, hash);
        }
    });
    is_damaged.then_some(last)
}

/// If the first invalid bytes of a block look unwritten, and written bytes follow, returns their
/// offset and the highest sequence before that offset. `file` is `data` before decryption.
///
/// After a power loss, an unwritten part of a file reads as zeros. A payload may have zeros too, so
/// only whole sectors, the start of a record and the end of its checksum count.
pub(in crate::file) fn find_unwritten(
    data: &[u8],
    file: &[u8],
    hash: &NamedHash,
) -> Option<(usize, u64)> {
    let (mut last, mut gap) = (0, None);
    scan_verified(data, hash, &mut |item| match item {
        _ if gap.is_some() => {}
        ScanItem::Record(_, record) => last = last.max(record.seq),
        ScanItem::Damage(range) => gap = Some(range),
    });
    let gap = gap?;

    let sectors = gap.start.next_multiple_of(SECTOR_BYTES)..gap.end.min(written_len(file));
    let (sectors, _) = file.get(sectors).unwrap_or_default().as_chunks::<SECTOR_BYTES>();
    if sectors.contains(&[0; SECTOR_BYTES]) {
        return Some((gap.start, last));
    }

    let bytes = file.get(gap.clone()).filter(|_| gap.end < data.len())?;
    let first_len = RawRecord::parse(data.get(gap.clone())?).map_or(0, |record| record.len);
    let is_unwritten = [0, first_len, bytes.len()].into_iter().any(|boundary| {
        let (before, after) = bytes.split_at(boundary);
        before.ends_with(&[0; 4]) || after.starts_with(&[0; 8])
    });
    is_unwritten.then_some((gap.start, last))
}

/// Whether the bytes of a block from `offset` on are what a power loss leaves of an unfinished write:
/// the start of a record, then zeros. The zeros are those of the file, whose first `written` bytes
/// precede them, because decryption turns zeros into noise.
pub(in crate::file) fn is_never_written(
    data: &[u8],
    offset: usize,
    written: usize,
    hash: &NamedHash,
) -> bool {
    is_torn(data.get(offset..written).unwrap_or_default(), hash)
}

/// Whether `tail` is only the start of a record.
fn is_torn(tail: &[u8], hash: &NamedHash) -> bool {
    match RawRecord::parse(tail) {
        Err(RecordError::TooShort) => true,
        Err(RecordError::Overrun) => {
            // A complete record with a flipped bit in its length also looks truncated.
            let mut record = tail.to_vec();
            !(0..32).any(|bit| {
                record[..4].copy_from_slice(&tail[..4]);
                record[bit / 8] ^= 1 << (bit % 8);
                Record::read(&record, hash).is_ok()
            })
        }
        _ => false,
    }
}

/// Visits a block's valid records with their bytes. Skips damage, so that a rewrite does not lose
/// the records after it.
pub(in crate::file) fn each_record(
    content: &[u8],
    hash: &NamedHash,
    mut visit: impl FnMut(&RawRecord, &[u8]),
) {
    scan_verified(content, hash, &mut |item| {
        if let ScanItem::Record(at, record) = item
            && let Some(bytes) = content.get(at..at + record.len)
        {
            visit(record, bytes);
        }
    });
}

/// The highest sequence of the records of a block.
pub(in crate::file) fn highest(content: &[u8], hash: &NamedHash) -> u64 {
    let mut highest = 0;
    each_record(content, hash, |raw, _| highest = highest.max(raw.seq));
    highest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::format::record::NewRecord;

    fn block(hash: &NamedHash, sequences: std::ops::RangeInclusive<u64>) -> Vec<u8> {
        let mut data = Vec::new();
        for seq in sequences {
            let record = NewRecord {
                seq,
                timestamp: seq as i64,
                kind: RecordKind::Message,
                subject: b"foo",
                header: b"",
                payload: b"payload",
            };
            record.encode(&mut data, hash).unwrap();
        }
        data
    }

    fn walk(data: &[u8], hash: &NamedHash) -> (Vec<u64>, Vec<Range<usize>>) {
        let (mut records, mut damage) = (Vec::new(), Vec::new());
        scan_verified(data, hash, &mut |item| match item {
            ScanItem::Record(_, record) => records.push(record.seq),
            ScanItem::Damage(range) => damage.push(range),
        });
        (records, damage)
    }

    #[test]
    fn any_corrupt_byte_loses_at_most_one_record() {
        let hash = NamedHash::for_block("S", 1);
        let good = block(&hash, 1..=5);
        let len = good.len() / 5;
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            let (records, damage) = walk(&bad, &hash);
            let hit = (at / len) as u64 + 1;
            let expected: Vec<u64> = (1..=5).filter(|seq| *seq != hit).collect();
            if records.len() == 5 {
                // The boundary between subject and payload has moved, which the format cannot
                // detect.
                assert!((20..22).contains(&(at % len)), "byte {at}");
                continue;
            }
            assert_eq!(records, expected, "byte {at}");
            let start = (hit as usize - 1) * len;
            assert_eq!(damage.len(), 1, "byte {at}");
            assert_eq!(damage[0], start..start + len, "byte {at}");
        }
    }

    #[test]
    fn records_inside_a_torn_or_corrupt_message_are_not_believed() {
        let hash = NamedHash::for_block("S", 1);
        let payload = [&[b'x'; 64][..], &block(&hash, 3..=9), &[b'x'; 64]].concat();
        let mut good = block(&hash, 1..=1);
        let start = good.len();
        for seq in [2, 3] {
            let kind = RecordKind::Message;
            let (subject, header) = (b"foo", b"");
            let outer = NewRecord { seq, timestamp: 1, kind, subject, header, payload: &payload };
            outer.encode(&mut good, &hash).unwrap();
        }
        let len = (good.len() - start) / 2;
        let (second, end) = (start + len, good.len());
        good.extend(block(&hash, 4..=4));

        for cut in start + 1..second - 8 {
            assert_eq!(walk(&good[..cut], &hash).0, [1], "cut at {cut}");
            let zeros = [&good[..cut], &vec![0; good.len() - cut]].concat();
            assert_eq!(walk(&zeros, &hash).0, [1], "zeros from {cut}");
        }
        for at in start + 22..second {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(walk(&bad, &hash).0, [1, 3, 4], "byte {at}");
            bad[at + len] ^= 1;
            let (records, damage) = walk(&bad, &hash);
            assert_eq!((records, damage.first()), (vec![1, 4], Some(&(start..end))), "byte {at}");
        }
    }

    #[test]
    fn any_wrong_length_loses_only_its_record() {
        let hash = NamedHash::for_block("S", 1);
        let good = block(&hash, 1..=5);
        let len = good.len() / 5;
        for wrong in (0..600).chain([1 << 20, u32::MAX]).filter(|it| *it as usize != len) {
            let mut bad = good.clone();
            bad[len..len + 4].copy_from_slice(&wrong.to_le_bytes());
            assert_eq!(walk(&bad, &hash).0, [1, 3, 4, 5], "{wrong}");
        }
    }

    #[test]
    fn truncated_blocks_keep_their_complete_records() {
        let hash = NamedHash::for_block("S", 1);
        let good = block(&hash, 1..=3);
        let len = good.len() / 3;
        for cut in 0..good.len() {
            let (records, damage) = walk(&good[..cut], &hash);
            assert_eq!(records.len(), cut / len);
            assert_eq!(damage.is_empty(), cut % len == 0);
        }
    }
}
