//! Checks the answers that clients received against the group's final state.
//!
//! An operation answered before another was requested is ordered before it; no confirmed operation is lost or
//! reordered; all members apply the same entries; a term has at most one leader.

use std::collections::BTreeMap;

use super::list::{List, Outcome};
use crate::raft::Time;
use crate::raft::types::{PeerId, Position, Term};

#[derive(Default)]
pub(super) struct History {
    asked: BTreeMap<u64, Time>,
    answers: Vec<Answer>,
    /// The answers that confirm an operation. The run asks for this number after every step.
    confirmed: usize,
    applied: BTreeMap<u64, (Position, u64)>,
    leaders: BTreeMap<Term, PeerId>,
}

struct Answer {
    id: u64,
    asked: Time,
    answered: Time,
    outcome: Outcome,
}

impl History {
    pub(super) fn ask(&mut self, id: u64, now: Time) {
        self.asked.entry(id).or_insert(now);
    }

    pub(super) fn answer(&mut self, id: u64, outcome: Outcome, now: Time) {
        if let Some(asked) = self.asked.get(&id) {
            self.confirmed += usize::from(matches!(outcome, Outcome::At(_)));
            self.answers.push(Answer { id, asked: *asked, answered: now, outcome });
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
        for answer in &self.answers {
            if let Outcome::At(place) = answer.outcome
                && list.items.get(place as usize) != Some(&answer.id)
            {
                return Err(format!("{} was confirmed at {place} and is not there", answer.id));
            }
        }
        // A request made after an answer must see a list at least as long as that answer showed.
        let length = |answer: &Answer| match answer.outcome {
            Outcome::At(place) => (place, place + 1),
            Outcome::Rejected(length) => (length, length),
        };
        let mut by_answer: Vec<&Answer> = self.answers.iter().collect();
        by_answer.sort_by_key(|answer| answer.answered);
        // For each answer, the longest list that it or an earlier answer has shown.
        let longest_shown: Vec<_> = by_answer
            .iter()
            .scan(0, |longest, answer| {
                *longest = length(answer).1.max(*longest);
                Some(*longest)
            })
            .collect();
        self.answers.iter().try_for_each(|later| {
            let before = by_answer.partition_point(|earlier| earlier.answered < later.asked);
            let shown = longest_shown[..before].last().copied();
            match shown.filter(|shown| *shown > length(later).0) {
                Some(shown) => Err(format!("{} was asked for after {shown} were known", later.id)),
                None => Ok(()),
            }
        })
    }
}
