//! Quorum arithmetic: the outcome of an election, and the last index that a majority has.

use std::collections::BTreeMap;

use super::types::{Index, PeerId};

/// The votes of one candidate in one term.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally(BTreeMap<PeerId, Vote>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vote {
    /// A vote from a member whose log has all entries that the member ever confirmed.
    Full,
    /// A vote from a member whose log is empty or damaged, and may therefore lack entries that the
    /// member has confirmed.
    Empty,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Open,
    Won,
    /// The election cannot be won in this term.
    Lost,
}

impl Tally {
    pub(super) fn take(&mut self, voter: PeerId, vote: Vote) {
        // A voter whose state has changed since its vote may refuse a repeated request. Its earlier
        // vote still counts.
        if vote != Vote::Refused || !self.0.contains_key(&voter) {
            self.0.insert(voter, vote);
        }
    }

    /// Returns the outcome of the election. A majority of full votes wins. Otherwise every member
    /// must have granted its vote, so that the most up-to-date of all logs wins, no matter which
    /// entries the other logs have lost. The `dropped` members need not answer, as long as a
    /// majority does.
    pub(super) fn outcome(&self, majority: usize, members: usize, dropped: &[PeerId]) -> Outcome {
        let count = |vote| self.0.values().filter(|cast| **cast == vote).count();
        let full = count(Vote::Full);
        let empty = count(Vote::Empty);
        let refused = count(Vote::Refused);
        let silent = dropped.iter().filter(|peer| !self.0.contains_key(peer)).count();
        let needed = members.saturating_sub(silent).max(majority).min(members);
        if full >= majority || full + empty >= needed {
            return Outcome::Won;
        }
        let open = members.saturating_sub(full + empty + refused);
        if refused > 0 && full + open < majority { Outcome::Lost } else { Outcome::Open }
    }

    /// Returns whether the winner may lack committed entries. This is the case if the members that
    /// did not cast a full vote form a majority, because that majority may have committed entries
    /// on its own.
    pub(super) fn may_lack_entries(&self, majority: usize, members: usize) -> bool {
        let full = self.0.values().filter(|vote| **vote == Vote::Full).count();
        members.saturating_sub(full) >= majority
    }

    /// Returns the members that have granted a full or an empty vote.
    pub(super) fn granted(&self) -> impl Iterator<Item = PeerId> {
        self.0.iter().filter(|(_, vote)| **vote != Vote::Refused).map(|(voter, _)| *voter)
    }
}

/// Returns the last entry that `majority` members have, given the last entry of each member.
pub(super) fn common_to(matched: &mut [Index], majority: usize) -> Index {
    let Some(place) = majority.checked_sub(1).filter(|place| *place < matched.len()) else {
        return Index(0);
    };
    let (_, common, _) = matched.select_nth_unstable_by(place, |a, b| b.cmp(a));
    *common
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_of_an_election_follows_from_the_votes_cast() {
        use Outcome::{Lost, Open, Won};
        use Vote::{Empty, Full, Refused};
        let table: &[(&[Vote], usize, usize, Outcome)] = &[
            (&[Full], 1, 1, Won),
            (&[Full], 2, 3, Open),
            (&[Full, Full], 2, 3, Won),
            (&[Full, Empty], 2, 3, Open),
            (&[Full, Empty, Empty], 2, 3, Won),
            (&[Empty, Empty, Empty], 2, 3, Won),
            (&[Full, Empty, Refused], 2, 3, Lost),
            (&[Full, Refused], 2, 3, Open),
            (&[Full, Refused, Refused], 2, 3, Lost),
            (&[Full, Full, Empty], 3, 5, Open),
            (&[Full, Refused, Refused, Refused], 3, 5, Lost),
        ];
        for (votes, majority, members, outcome) in table {
            let mut tally = Tally::default();
            for (voter, vote) in votes.iter().enumerate() {
                tally.take(PeerId([voter as u8; 8]), *vote);
            }
            assert_eq!(tally.outcome(*majority, *members, &[]), *outcome, "{votes:?} of {members}");
        }
    }

    #[test]
    fn election_does_not_wait_for_dropped_members_if_a_majority_has_voted() {
        use Outcome::{Lost, Open, Won};
        use Vote::{Empty, Full, Refused};
        let table: &[(&[Vote], &[u8], Outcome)] = &[
            (&[Full, Full, Empty, Empty], &[4], Won),
            (&[Full, Empty, Empty], &[3, 4], Won),
            (&[Full, Full, Empty], &[4], Open),
            (&[Full, Full, Empty, Empty], &[3], Open),
            (&[Full, Full], &[2, 3, 4], Open),
            (&[Full, Full, Empty, Empty, Refused], &[4], Lost),
        ];
        for (votes, dropped, outcome) in table {
            let mut tally = Tally::default();
            (0..).zip(*votes).for_each(|(voter, vote)| tally.take(PeerId([voter; 8]), *vote));
            let dropped: Vec<PeerId> = dropped.iter().map(|peer| PeerId([*peer; 8])).collect();
            assert_eq!(tally.outcome(3, 5, &dropped), *outcome, "{votes:?} without {dropped:?}");
        }
    }

    #[test]
    fn quorum_index_is_the_highest_index_that_a_majority_has_reached() {
        let table: &[(&[u64], usize, u64)] = &[
            (&[7], 1, 7),
            (&[7, 3], 2, 3),
            (&[7, 3, 5], 2, 5),
            (&[0, 0, 5], 2, 0),
            (&[9, 8, 7, 6, 5], 3, 7),
            (&[9, 8], 3, 0),
            (&[], 1, 0),
            (&[4], 0, 0),
        ];
        for (matched, majority, common) in table {
            let mut matched: Vec<Index> = matched.iter().map(|index| Index(*index)).collect();
            assert_eq!(common_to(&mut matched, *majority), Index(*common), "{matched:?}");
        }
    }
}
