//! Messages that an origin has removed before a mirror or source had copied them.
//!
//! A copy cannot distinguish such a loss from a sequence that it was never meant to receive, such
//! as an overwritten key or a subject outside its filter. The origin's reply therefore states
//! whether the reader should receive every sequence, and only then does the copy count gaps.
//!
//! Invariant: a link counts a sequence at most once, and counts none before the copy's starting
//! position.

use super::request::Kind;
use crate::Stream;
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

impl Gaps {
    /// Records a delivery, and returns the number of messages that are missing before it.
    #[inline]
    pub(super) fn delivered(&mut self, sequence: u64) -> u64 {
        let Some(gapless_after) = self.gapless_after else { return 0 };
        let settled = self.settled.unwrap_or(sequence);
        self.settled = Some(settled.max(sequence));
        sequence.saturating_sub(settled.max(gapless_after)).saturating_sub(1)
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
    // A mirror has the gaps of its own origin.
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

impl Stream {
    /// Counts the messages between a link's position and the first message of the origin that has
    /// just replied.
    pub(super) fn count_gap_at_start(&mut self, number: usize, origin: Option<&OriginHistory>) {
        let (last, has_messages) = (self.expected_last(), self.store.fast_state().messages > 0);
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let Some(origin) = origin.filter(|origin| origin.gapless_after.is_some()) else {
            link.gaps = Gaps::default();
            return;
        };

        // A copy skips to its configured start on purpose.
        let source = &link.source;
        let has_start = source.opt_start_seq > 0
            || source.opt_start_time.is_some()
            || source.consumer.is_some();
        let copied = match link.kind {
            Kind::Mirror if has_messages || !has_start => last,
            Kind::Source if link.predecessors.is_empty() && !link.is_position_lost => link.taken,
            Kind::Mirror | Kind::Source => 0,
        };
        let position = link.gaps.settled.max((copied > 0).then_some(copied));

        let removed = origin.first.saturating_sub(1);
        let settled = match position {
            Some(position) => {
                self.incidents.not_copied(&source.name, removed.saturating_sub(position));
                Some(position.max(removed))
            }
            None if has_start || link.is_position_lost => None,
            None => Some(removed),
        };
        link.gaps = Gaps { settled, gapless_after: origin.gapless_after };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_between_deliveries_counts_once_and_only_where_the_origin_is_gapless() {
        let mut gaps = Gaps { settled: Some(0), gapless_after: Some(5) };
        assert_eq!([1, 4, 6, 10, 7, 10, 11].map(|at| gaps.delivered(at)), [0, 0, 0, 3, 0, 0, 0]);
        let mut normal = Gaps::default();
        assert_eq!([1, 9].map(|at| normal.delivered(at)), [0, 0]);
    }
}
