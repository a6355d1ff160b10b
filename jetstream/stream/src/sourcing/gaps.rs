//! Messages that an origin has removed before a mirror or source had copied them.
//!
//! A copy cannot distinguish such a loss from a sequence that it was never meant to receive, such
//! as an overwritten key or a subject outside its filter. The origin's reply therefore states
//! whether the reader should receive every sequence, and only then does the copy count gaps.
//!
//! Invariant: a link counts a sequence at most once, and counts none before the copy's starting
//! position.

use crate::epochs::OriginHistory;
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_api::types::StreamState;
use sublist::subject::is_subset_match;

/// The most pairs of a subject and a filter that one reply compares.
const MAX_COMPARISONS: usize = 1024;

/// What a link knows about the sequences of its origin.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gaps {
    /// The last sequence that was delivered, counted as lost, or never expected. `None` while gaps
    /// are not counted.
    settled: Option<u64>,
    /// See [`OriginHistory::gapless_after`].
    gapless_after: Option<u64>,
}

/// The position of a mirror or source at the time when its origin replies.
#[derive(Clone, Copy, Debug)]
pub(super) enum CopyPosition {
    /// The copy has reached this sequence of the origin.
    After(u64),
    /// The copy is new, and begins with the origin's first message.
    Beginning,
    /// The copy begins at a configured start, or has lost its position.
    Unknown,
}

impl CopyPosition {
    /// Returns the position of a copy that has reached `copied`, which is 0 for a new copy.
    pub(super) fn new(copied: u64, has_start: bool) -> Self {
        match copied {
            0 if has_start => CopyPosition::Unknown,
            0 => CopyPosition::Beginning,
            _ => CopyPosition::After(copied),
        }
    }
}

impl Gaps {
    /// Records a reply of the origin, and returns the number of messages that are missing between
    /// the copy's position and the origin's first message.
    pub(super) fn restart(&mut self, copy: CopyPosition, origin: Option<&OriginHistory>) -> u64 {
        let Some(origin) = origin.filter(|origin| origin.gapless_after.is_some()) else {
            *self = Gaps::default();
            return 0;
        };

        let removed = origin.first.saturating_sub(1);
        let position = match copy {
            CopyPosition::After(copied) => self.settled.max(Some(copied)),
            CopyPosition::Beginning => self.settled.or(Some(removed)),
            CopyPosition::Unknown => self.settled,
        };
        self.settled = position.map(|position| position.max(removed));
        self.gapless_after = origin.gapless_after;
        position.map_or(0, |position| removed.saturating_sub(position))
    }

    /// Records a delivery, and returns the number of messages that are missing before it.
    #[inline]
    pub(super) fn delivered(&mut self, sequence: u64) -> u64 {
        let Some(gapless_after) = self.gapless_after else { return 0 };
        let settled = self.settled.unwrap_or(sequence);
        self.settled = Some(settled.max(sequence));
        sequence.saturating_sub(settled.max(gapless_after)).saturating_sub(1)
    }

    pub(super) fn check_invariants(&self) {
        let is_counting = self.gapless_after.is_some();
        assert!(is_counting || self.settled.is_none(), "gaps are counted where they are normal");
    }
}

/// Computes [`OriginHistory::gapless_after`] on an origin, for the consumer `reader`.
pub(crate) fn gapless_after(
    origin: &StreamConfig,
    state: &StreamState,
    reader: &ConsumerConfig,
) -> Option<u64> {
    let replaces_messages = origin.max_msgs_per_subject > 0
        || origin.allow_rollup_hdrs
        || origin.allow_msg_ttl
        || origin.allow_msg_schedules;
    // Gaps are also normal if the origin is a mirror, because a mirror has the gaps of the stream
    // that it copies.
    if replaces_messages || origin.mirror.is_some() || !reads_everything(reader, origin) {
        return None;
    }
    Some(if state.num_deleted > 0 { state.last_seq.get() } else { 0 })
}

fn reads_everything(reader: &ConsumerConfig, origin: &StreamConfig) -> bool {
    let filters = || {
        let all = std::iter::once(&reader.filter_subject).chain(reader.filter_subjects.iter());
        all.filter(|filter| !filter.is_empty())
    };
    if filters().next().is_none() || filters().any(|filter| filter == ">") {
        return true;
    }

    let is_covered = |subject: &String| {
        filters().any(|filter| is_subset_match(subject.as_bytes(), filter.as_bytes()))
    };
    origin.sources.is_empty()
        && origin.subject_transform.is_none()
        && origin.subjects.len().saturating_mul(filters().count()) <= MAX_COMPARISONS
        && origin.subjects.iter().all(is_covered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_sequences_count_as_missed_once_and_only_where_the_origin_had_no_gaps() {
        let mut gaps = Gaps { settled: Some(0), gapless_after: Some(5) };
        assert_eq!([1, 4, 6, 10, 7, 10, 11].map(|at| gaps.delivered(at)), [0, 0, 0, 3, 0, 0, 0]);
        let mut normal = Gaps::default();
        assert_eq!([1, 9].map(|at| normal.delivered(at)), [0, 0]);
    }
}
