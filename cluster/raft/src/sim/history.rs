//! Checks the replies that clients received against the group's final state.
//!
//! The rules are as follows. If an operation was answered before another operation was requested,
//! the first operation is ordered before the second. No confirmed operation is lost or reordered.
//! All members apply the same entries. A term has at most one leader.

use std::collections::BTreeMap;

use super::list::{List, Outcome};
use crate::types::{PeerId, Position, Term};
use jetstream_util::time::Time;

#[derive(Default)]
pub(super) struct History {
    requested: BTreeMap<u64, Time>,
    responses: Vec<Answer>,
    /// The number of replies that confirm an operation. The run reads this number after every step.
    confirmed: usize,
    applied: BTreeMap<u64, (Position, u64)>,
    leaders: BTreeMap<Term, PeerId>,
}

struct Answer {
    id: u64,
    requested: Time,
    replied: Time,
    outcome: Outcome,
}

impl History {
    pub(super) fn ask(&mut self, id: u64, now: Time) {
        self.requested.entry(id).or_insert(now);
    }

    pub(super) fn respond(&mut self, id: u64, outcome: Outcome, now: Time) {
        if let Some(requested) = self.requested.get(&id) {
            self.confirmed += usize::from(matches!(outcome, Outcome::At(_)));
            self.responses.push(Answer { id, requested: *requested, replied: now, outcome });
        }
    }

    /// Operations that were confirmed.
    pub(super) fn confirmed(&self) -> usize {
        self.confirmed
    }

    /// The highest index that any member has ever applied.
    pub(super) fn last_applied(&self) -> Option<u64> {
        self.applied.last_key_value().map(|(index, _)| *index)
    }

    pub(super) fn apply(&mut self, position: Position, content: u64) -> Result<(), String> {
        let first = *self.applied.entry(position.index.0).or_insert((position, content));
        if first == (position, content) {
            return Ok(());
        }
        Err(format!("two entries were committed in one place: {:?} and {position:?}", first.0))
    }

    pub(super) fn lead(&mut self, term: Term, leader: PeerId) -> Result<(), String> {
        let first = *self.leaders.entry(term).or_insert(leader);
        if first == leader {
            return Ok(());
        }
        Err(format!("{first} and {leader} both lead in {term:?}"))
    }

    /// Checks all answers against the group's final list.
    pub(super) fn check(&mut self, list: &List) -> Result<(), String> {
        for response in &self.responses {
            if let Outcome::At(place) = response.outcome
                && list.items.get(place as usize) != Some(&response.id)
            {
                return Err(format!("{} was confirmed at {place} and is not there", response.id));
            }
        }

        // A request made after a reply must see a list at least as long as that reply showed.
        let length = |response: &Answer| match response.outcome {
            Outcome::At(place) => (place, place + 1),
            Outcome::Rejected(length) => (length, length),
        };
        let mut by_response: Vec<&Answer> = self.responses.iter().collect();
        by_response.sort_by_key(|response| response.replied);
        // For each reply, the longest list that this reply or an earlier reply has shown.
        let longest_shown: Vec<_> = by_response
            .iter()
            .scan(0, |longest, response| {
                *longest = length(response).1.max(*longest);
                Some(*longest)
            })
            .collect();

        self.responses.iter().try_for_each(|later| {
            let before = by_response.partition_point(|earlier| earlier.replied < later.requested);
            let shown = longest_shown[..before].last().copied();
            match shown.filter(|shown| *shown > length(later).0) {
                Some(shown) => Err(format!("{} was asked for after {shown} were known", later.id)),
                None => Ok(()),
            }
        })
    }
}
