//! The messages that one acknowledgement of policy `all` covers, which may be millions.

use crate::store::paged_map::PagedMap;
use crate::store::pending_map::PendingMap;
use jetstream_api::types::StreamSequence;
use jetstream_util::work_counter;

/// The maximum number of messages that [`AckedMessages::take_part`] takes from each map.
const PART: usize = 250;

/// The delivered messages that an acknowledgement covers for the first time: pending messages, and
/// messages that have reached `max_deliver`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AckedMessages {
    pending: PendingMap,
    redelivered: PagedMap<StreamSequence, u64>,
}

impl AckedMessages {
    pub(super) fn new(pending: PendingMap, redelivered: PagedMap<StreamSequence, u64>) -> Self {
        AckedMessages { pending, redelivered }
    }

    /// Returns the highest acknowledged sequence among the messages that were pending.
    pub(super) fn last_pending(&self) -> Option<StreamSequence> {
        self.pending.last_key_value().map(|(last, _)| *last)
    }

    /// Returns the highest acknowledged sequence, if that message had reached `max_deliver`.
    pub(super) fn last_if_exhausted(&self) -> Option<StreamSequence> {
        let last = self.redelivered.last_key_value().map(|(last, _)| *last);
        if last > self.last_pending() { last } else { None }
    }

    /// Whether all messages were taken.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.redelivered.is_empty()
    }

    /// Takes the next few hundred messages, as ascending inclusive ranges. Gaps are excluded: this
    /// consumer did not deliver those messages, and they may be waiting for a future consumer.
    pub fn take_part(&mut self) -> Vec<(StreamSequence, StreamSequence)> {
        let ends = [self.pending.keys().nth(PART), self.redelivered.keys().nth(PART)];
        let end = ends.into_iter().flatten().min().copied().unwrap_or(StreamSequence::MAX);
        let mut part: Vec<StreamSequence> = self.pending.take_below(&end).keys().copied().collect();
        part.extend(self.redelivered.take_below(&end).keys());
        // This sort merges the two ascending runs in one pass.
        part.sort();
        part.dedup();
        work_counter::count(part.len());
        let runs = part.chunk_by(|before, after| before.next() == *after);
        runs.filter_map(|run| Some((*run.first()?, *run.last()?))).collect()
    }
}
