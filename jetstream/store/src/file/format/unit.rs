//! A *unit* is a run of messages in one block that a crash leaves whole or not at all.
//!
//! A marker precedes the messages. It is a dependent tombstone for sequence 0, which removes
//! nothing on any server, and has a payload of two little-endian numbers:
//!
//! ```text
//! 0  8  u64  the unit's last sequence
//! 8  8  i64  the time of its start
//! ```
//!
//! A marker without a payload gives a unit up, so that the messages written so far stay.

use super::record::{DEPENDENT_TIME, NamedHash, NewRecord, RawRecord, RecordKind};
use super::scan::{ScanItem, scan_verified};
use bytes::Buf;
use jetstream_util::time::MAX_LEAD;

/// What a marker says of its unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::file) struct Unit {
    pub last: u64,
    pub timestamp: i64,
}

impl Unit {
    pub(in crate::file) fn encode(self) -> Vec<u8> {
        [self.last.to_le_bytes(), self.timestamp.to_le_bytes()].concat()
    }

    fn decode(mut payload: &[u8]) -> Option<Unit> {
        Some(Unit {
            last: payload.try_get_u64_le().ok()?,
            timestamp: payload.try_get_i64_le().ok()?,
        })
    }

    /// Returns whether the unit continues after `record`. A record that is not the unit's own means
    /// that another server has taken the block over, and may have confirmed that record.
    fn continues_after(self, record: &RawRecord) -> bool {
        let is_dependent =
            record.kind == RecordKind::Tombstone && record.timestamp == DEPENDENT_TIME;
        let is_own = record.timestamp.abs_diff(self.timestamp) <= MAX_LEAD.as_nanos() as u64;
        record.seq < self.last && (is_dependent || is_own)
    }
}

/// Returns a marker with an [encoded](Unit::encode) unit, or with no payload.
pub(in crate::file) fn marker(payload: &[u8]) -> NewRecord<'_> {
    NewRecord { payload, ..NewRecord::tombstone(0, DEPENDENT_TIME) }
}

/// A unit whose last message is missing.
#[derive(Debug)]
pub(in crate::file) struct UnfinishedUnit {
    pub unit: Unit,
    /// Where the marker begins.
    pub offset: usize,
    /// Where the first invalid bytes after the marker begin.
    pub invalid_from: Option<usize>,
}

/// How the records of a block end.
#[derive(Default, Debug)]
pub(in crate::file) struct BlockEnd {
    pub unfinished: Option<UnfinishedUnit>,
    /// The highest sequence in any record.
    pub last: u64,
    pub has_messages: bool,
}

impl BlockEnd {
    pub(in crate::file) fn of(data: &[u8], hash: &NamedHash) -> BlockEnd {
        let mut end = BlockEnd::default();
        scan_verified(data, hash, &mut |item| match item {
            ScanItem::Damage(range) => {
                if let Some(unfinished) = &mut end.unfinished {
                    unfinished.invalid_from.get_or_insert(range.start);
                }
            }
            ScanItem::Record(offset, record)
                if record.kind == RecordKind::Tombstone && record.seq == 0 =>
            {
                let unit = Unit::decode(&data[offset..][record.payload.clone()]);
                end.unfinished =
                    unit.map(|unit| UnfinishedUnit { unit, offset, invalid_from: None });
            }
            ScanItem::Record(_, record) => {
                end.unfinished.take_if(|it| !it.unit.continues_after(record));
                end.last = end.last.max(record.seq);
                end.has_messages |= record.kind != RecordKind::Tombstone;
            }
        });
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: Unit = Unit { last: 13, timestamp: 500 };

    fn message(seq: u64, timestamp: i64) -> NewRecord<'static> {
        NewRecord { kind: RecordKind::Message, subject: b"a", ..NewRecord::skip(seq, timestamp) }
    }

    /// Returns whether the unit is unfinished if `records` follow its first message.
    fn is_unfinished(records: &[NewRecord<'_>]) -> bool {
        let (hash, unit) = (NamedHash::new("block"), UNIT.encode());
        let mut data = Vec::new();
        for record in [marker(&unit), message(11, 500)].iter().chain(records) {
            record.encode(&mut data, &hash);
        }
        BlockEnd::of(&data, &hash).unfinished.is_some()
    }

    #[test]
    fn a_unit_is_unfinished_until_its_last_sequence_is_used_or_it_is_given_up() {
        assert!(is_unfinished(&[NewRecord::tombstone(3, DEPENDENT_TIME), message(12, 501)]));
        assert!(!is_unfinished(&[message(12, 500), message(13, 500)]));
        assert!(!is_unfinished(&[message(12, 500), NewRecord::skip(13, 500)]));
        assert!(!is_unfinished(&[marker(&[]), message(12, 500)]));
    }

    #[test]
    fn a_unit_stays_once_another_server_has_written_after_it() {
        assert!(!is_unfinished(&[message(12, 5_000_000)]));
        assert!(!is_unfinished(&[NewRecord::tombstone(3, -5_000_000)]));
    }
}
