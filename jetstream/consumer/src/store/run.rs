//! Tracks the range of a work queue in which the consumer is known to have delivered every matching
//! message before its position.
//!
//! If a consumer is past a job and does not await its acknowledgement, the job was either
//! acknowledged, or skipped by a reset or under another filter. The [`DeliveryRun`] in the
//! consumer's state distinguishes these cases. The Go server and version 0.1 ignore and drop the
//! run, so their states prove no acknowledgement.

use jetstream_api::config::ConsumerConfig;
use jetstream_api::types::StreamSequence;
use jetstream_store::file::record::NamedHash;
use jetstream_util::varint::{put_uvarint, take_uvarint};

/// Begins an encoded run. Other extensions of `o.dat` use 1 and 3.
const TAG: u8 = 2;

/// A range of a work queue without skipped messages. From `first` up to its position, the consumer
/// has delivered every message that its filters match, and has forgotten no message without an
/// acknowledgement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeliveryRun {
    /// The first job of the run.
    pub first: StreamSequence,
    /// The digest of the filters. The configuration is stored and replicated separately from the
    /// state, so it may be older or newer than the state.
    pub filters: u64,
}

impl DeliveryRun {
    /// Appends `u8 2 | uvarint first | uvarint filters`.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.push(TAG);
        put_uvarint(out, self.first.get());
        put_uvarint(out, self.filters);
    }

    /// Reads the run that `bytes` begin with, if any.
    pub fn decode(mut bytes: &[u8]) -> Option<DeliveryRun> {
        DeliveryRun::take(&mut bytes)
    }

    /// Like [`DeliveryRun::decode`], and advances `input` past the run.
    pub(super) fn take(input: &mut &[u8]) -> Option<DeliveryRun> {
        *input = input.strip_prefix(&[TAG])?;
        let first = StreamSequence::new(take_uvarint(input)?);
        Some(DeliveryRun { first, filters: take_uvarint(input)? })
    }
}

/// The digest of a consumer's filters, whatever their order.
pub(crate) fn filter_digest(config: &ConsumerConfig) -> u64 {
    let hash = NamedHash::new("filters");
    let sums = config.filters().map(|filter| u64::from_le_bytes(hash.sum(filter.as_bytes())));
    sums.fold(0, u64::wrapping_add)
}
