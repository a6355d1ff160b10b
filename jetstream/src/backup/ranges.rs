//! A set of sequences as a list of ranges, which stays encoded: a fragmented set takes two bytes
//! for each range.
//! ```text
//! for each range: uvarint first - (last of the previous range, or 0) | uvarint last - first
//! ```
//! In JSON, the list is a string in base64.

use data_encoding::BASE64;
use jetstream_util::varint::{put_uvarint, take_uvarint};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Ascending ranges of sequences above 0. Adjacent ranges are joined, so equal sets compare equal.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct SequenceRanges {
    /// All ranges but the last.
    encoded: Vec<u8>,
    /// The last sequence in `encoded`.
    encoded_through: u64,
    /// The last range, which may still grow.
    open: Option<RangeInclusive<u64>>,
    count: u64,
}

impl SequenceRanges {
    /// Adds the part of `range` that is above all sequences of the set.
    pub fn push(&mut self, range: RangeInclusive<u64>) {
        let Some(next) = self.last().checked_add(1) else { return };
        let (first, last) = (next.max(*range.start()), *range.end());
        if first > last {
            return;
        }

        self.count += last - first + 1;
        let start = match self.open.take() {
            Some(open) if first == next => *open.start(),
            Some(open) => {
                self.encode(open);
                first
            }
            None => first,
        };
        self.open = Some(start..=last);
    }

    /// The number of sequences.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The highest sequence, or 0 if the set is empty.
    pub fn last(&self) -> u64 {
        self.open.as_ref().map_or(0, |open| *open.end())
    }

    /// The ranges, lowest first.
    pub fn iter(&self) -> impl Iterator<Item = RangeInclusive<u64>> + '_ {
        let mut rest = &self.encoded[..];
        let mut previous = 0;
        let closed = std::iter::from_fn(move || {
            take_range(&mut rest, previous).inspect(|range| previous = *range.end())
        });
        closed.chain(self.open.clone())
    }

    fn encode(&mut self, range: RangeInclusive<u64>) {
        put_uvarint(&mut self.encoded, range.start() - self.encoded_through);
        put_uvarint(&mut self.encoded, range.end() - range.start());
        self.encoded_through = *range.end();
    }
}

fn take_range(input: &mut &[u8], previous: u64) -> Option<RangeInclusive<u64>> {
    let first = previous.checked_add(take_uvarint(input)?).filter(|first| *first > previous)?;
    Some(first..=first.checked_add(take_uvarint(input)?)?)
}

impl FromIterator<RangeInclusive<u64>> for SequenceRanges {
    fn from_iter<T: IntoIterator<Item = RangeInclusive<u64>>>(ranges: T) -> SequenceRanges {
        let mut set = SequenceRanges::default();
        ranges.into_iter().for_each(|range| set.push(range));
        set
    }
}

impl From<SequenceRanges> for String {
    fn from(mut set: SequenceRanges) -> String {
        if let Some(open) = set.open.take() {
            set.encode(open);
        }
        BASE64.encode(&set.encoded)
    }
}

impl TryFrom<String> for SequenceRanges {
    type Error = &'static str;

    fn try_from(text: String) -> Result<SequenceRanges, &'static str> {
        const INVALID: &str = "invalid list of sequences";
        let encoded = BASE64.decode(text.as_bytes()).map_err(|_| INVALID)?;
        let mut rest = &encoded[..];
        let mut set = SequenceRanges::default();
        while !rest.is_empty() {
            set.push(take_range(&mut rest, set.last()).ok_or(INVALID)?);
        }
        Ok(set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_and_overlapping_ranges_are_merged_and_round_trip_as_text() {
        let set = SequenceRanges::from_iter([0..=2, 3..=3, 2..=3, 7..=9, 8..=10, 20..=u64::MAX]);
        assert_eq!(set.iter().collect::<Vec<_>>(), [1..=3, 7..=10, 20..=u64::MAX]);
        assert_eq!(set.count(), u64::MAX - 12);
        assert_eq!(SequenceRanges::try_from(String::from(set.clone())), Ok(set));
    }

    #[test]
    fn overlapping_overflowing_or_truncated_ranges_are_refused() {
        let overflow = [&[2][..], &[0xff; 9], &[1]].concat();
        for bytes in [&[0, 0][..], &[1, 1, 0, 1], &[1], &overflow] {
            assert!(SequenceRanges::try_from(BASE64.encode(bytes)).is_err(), "{bytes:?}");
        }
    }
}
