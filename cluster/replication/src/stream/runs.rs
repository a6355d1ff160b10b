//! Sets of sequences as ascending runs, for comparing the states of replicas.
//!
//! Invariant: the runs of a set are not empty, and do not overlap.

use jetstream_store::deletes::{DeleteBlock, ReplicatedState};
use std::collections::BTreeMap;
use std::ops::Range;

/// A set of sequences, stored as a map from the start of each run to its exclusive end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Runs(BTreeMap<u64, u64>);

impl FromIterator<Range<u64>> for Runs {
    /// Builds a set from ranges, which must not overlap.
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Runs {
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        Runs(ranges.map(|range| (range.start, range.end)).collect())
    }
}

impl Runs {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn last(&self) -> Option<u64> {
        self.0.last_key_value().map(|(_, end)| end - 1)
    }

    /// Returns the lowest member at or above `sequence`, if any.
    pub(super) fn next_from(&self, sequence: u64) -> Option<u64> {
        match self.0.range(..=sequence).next_back() {
            Some((_, end)) if sequence < *end => Some(sequence),
            _ => self.0.range(sequence..).next().map(|(start, _)| *start),
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) {
        if let Some((&start, &end)) = self.0.range(..=sequence).next_back()
            && sequence < end
        {
            self.0.remove(&start);
            let parts = [(start, sequence), (sequence + 1, end)];
            self.0.extend(parts.into_iter().filter(|(start, end)| start < end));
        }
    }

    /// Removes the lowest `count` members, and returns a state that holds only these members.
    /// Returns `None` if the set is empty.
    pub(super) fn take_lowest(&mut self, mut count: u64) -> Option<ReplicatedState> {
        let first = *self.0.first_key_value()?.0;
        let mut deleted = Vec::new();
        let mut next = first;
        while count > 0
            && let Some((start, end)) = self.0.pop_first()
        {
            if next < start {
                deleted.push(DeleteBlock::Range { first: next, count: start - next });
            }
            next = end.min(start.saturating_add(count));
            count -= next - start;
            if next < end {
                self.0.insert(next, end);
            }
        }
        let (first, last) = (first.into(), next.saturating_sub(1).into());
        Some(ReplicatedState { first, last, deleted, ..ReplicatedState::default() })
    }
}

/// Returns the runs of sequences that have a message in `state`, which must be the state of a file
/// store.
pub(super) fn held(state: &ReplicatedState) -> impl Iterator<Item = Range<u64>> + '_ {
    let end = if state.messages == 0 { 0 } else { state.last.get().saturating_add(1) };
    let deleted = state.deleted.iter().flat_map(|block| -> Box<dyn Iterator<Item = _>> {
        match block {
            DeleteBlock::Set(set) => Box::new(set.iter().map(single)),
            DeleteBlock::Range { first, count } => {
                Box::new(std::iter::once(*first..first.saturating_add(*count)))
            }
        }
    });
    without(std::iter::once(state.first.get().max(1)..end), deleted)
}

/// Returns the run that contains only `sequence`.
pub(super) fn single(sequence: u64) -> Range<u64> {
    sequence..sequence.saturating_add(1)
}

/// Returns the parts of `runs` that are not in `removed`. Both inputs must be in ascending order.
pub(super) fn without(
    runs: impl Iterator<Item = Range<u64>>,
    removed: impl Iterator<Item = Range<u64>>,
) -> impl Iterator<Item = Range<u64>> {
    let mut runs = runs.filter(|run| !run.is_empty());
    let mut removed = removed.filter(|run| !run.is_empty()).peekable();
    let mut rest = 0..0;
    std::iter::from_fn(move || {
        loop {
            if rest.is_empty() {
                rest = runs.next()?;
            }
            while removed.next_if(|gap| gap.end <= rest.start).is_some() {}
            let gap = removed.peek().cloned().unwrap_or(rest.end..rest.end);
            let kept = rest.start..gap.start.min(rest.end);
            rest.start = gap.end;
            if !kept.is_empty() {
                return Some(kept);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(runs: impl Iterator<Item = Range<u64>>) -> Vec<u64> {
        runs.flatten().collect()
    }

    /// The sequences from 1 to 7 whose bits are set in `bits`, in runs of maximal length.
    fn runs_of(bits: u64) -> Runs {
        let mut runs: Runs = std::iter::once(1..8).collect();
        (1..8).filter(|it| bits >> it & 1 == 0).for_each(|it| runs.remove(it));
        runs
    }

    #[test]
    fn sequence_runs_match_a_set_model() {
        for one in (0..256).step_by(2) {
            let runs = runs_of(one);
            let all: Vec<u64> = (1..8).filter(|it| one >> it & 1 == 1).collect();
            assert_eq!((members(runs.iter()), runs.last()), (all.clone(), all.last().copied()));
            for from in 0..9 {
                assert_eq!(runs.next_from(from), all.iter().copied().find(|it| *it >= from));
            }
            for other in (0..256).step_by(2) {
                let difference = members(without(runs.iter(), runs_of(other).iter()));
                assert_eq!(difference, members(runs_of(one & !other).iter()));
            }

            let mut rest = runs.clone();
            let Some(lowest) = rest.take_lowest(3) else { continue };
            let lowest = ReplicatedState { messages: 1, ..lowest };
            let (taken, left) = all.split_at(all.len().min(3));
            assert_eq!((&*members(held(&lowest)), &*members(rest.iter())), (taken, left));
        }
    }
}
