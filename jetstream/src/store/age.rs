//! Who decides that a message has passed its stream's `max_age`.
//!
//! Each server learns of a new age at another time, so a replica that went by its own configuration
//! could remove what the others keep. Instead the leader's store proposes how far messages have
//! expired, and all replicas remove them when that entry is committed.
//!
//! Invariant: a store that follows a log removes on its own only what it has proposed at least
//! [`MAX_OVERDUE`] ago, under the age that it still has.

use crate::store::StoreEffect;
use crate::store::ttl::MAX_OVERDUE;
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;

/// What a store does with messages that are older than its `max_age`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AgeRule {
    /// The store keeps old messages: the leader decides, or the age may have been raised without
    /// its knowledge.
    #[default]
    Keep,
    /// The store reports old messages with [`StoreEffect::ProposeExpiry`]. A leader of an earlier
    /// version proposes nothing, so the store removes those that are long overdue.
    Propose,
    /// The store removes old messages: the stream is unreplicated, or a Go server leads it.
    Remove,
}

/// What a pass does with one message that is too old.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Aged {
    Remove,
    /// It waits for the log. The pass goes on after this sequence.
    SkipThrough(u64),
    /// It stays, and so do all later ones.
    Stop,
}

/// A store's [`AgeRule`], and what it has proposed.
#[derive(Debug)]
pub(crate) struct AgeExpiry {
    rule: AgeRule,
    proposed_through: u64,
    /// The value of `proposed_through` before the current pass.
    reported_through: u64,
    /// The first message that the current pass has left.
    first_left: Option<u64>,
    /// The oldest proposal that may be outstanding: its last sequence and its time.
    oldest: Option<(u64, Timestamp)>,
}

impl AgeExpiry {
    pub(crate) fn new(rule: AgeRule) -> AgeExpiry {
        AgeExpiry { rule, proposed_through: 0, reported_through: 0, first_left: None, oldest: None }
    }

    pub(crate) fn rule(&self) -> AgeRule {
        self.rule
    }

    /// Changes the rule. Returns a past time if that makes a pass due.
    pub(crate) fn set_rule(&mut self, rule: AgeRule) -> Option<Timestamp> {
        let before = std::mem::replace(&mut self.rule, rule);
        self.waits_since().filter(|_| rule != before && rule != AgeRule::Keep)
    }

    /// Since when messages that the last pass has left may be waiting.
    pub(crate) fn waits_since(&self) -> Option<Timestamp> {
        self.oldest.map(|(_, since)| since)
    }

    /// Forgets the proposals, after a change of the age, the leader or the sequences.
    pub(crate) fn forget(&mut self) {
        *self = AgeExpiry::new(self.rule);
    }

    /// Decides about a message that is too old. A pass asks in the order of the sequences.
    pub(crate) fn decide(&mut self, sequence: u64, now: Timestamp) -> Aged {
        let is_overdue = |(through, since): (u64, Timestamp)| {
            sequence <= through && now.saturating_since(since) >= MAX_OVERDUE
        };
        match self.rule {
            AgeRule::Remove => Aged::Remove,
            AgeRule::Propose if self.oldest.is_some_and(is_overdue) => Aged::Remove,
            AgeRule::Propose => {
                self.first_left.get_or_insert(sequence);
                self.proposed_through = self.proposed_through.max(sequence);
                Aged::SkipThrough(self.proposed_through)
            }
            AgeRule::Keep => {
                self.first_left.get_or_insert(sequence);
                Aged::Stop
            }
        }
    }

    /// Ends a pass, which `is_complete` unless its budget ran out. Returns its proposal.
    pub(crate) fn end_pass(&mut self, is_complete: bool, now: Timestamp) -> Option<StoreEffect> {
        match self.first_left.take() {
            Some(first) if self.oldest.is_none_or(|(through, _)| through < first) => {
                self.oldest = Some((self.proposed_through, now));
            }
            None if is_complete => self.oldest = None,
            _ => {}
        }

        let last = self.proposed_through;
        let reported = std::mem::replace(&mut self.reported_through, last);
        (last > reported).then(|| StoreEffect::ProposeExpiry { last: last.into() })
    }

    /// Shifts the time of the oldest proposal after a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        if let Some((_, since)) = &mut self.oldest {
            let mut nanos = since.nanos();
            step.shift_nanos([&mut nanos]);
            *since = Timestamp::from_nanos(nanos);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_proposed_once_and_removed_only_long_after_that() {
        let at = Timestamp::from_seconds;
        let mut age = AgeExpiry::new(AgeRule::Keep);
        assert_eq!(age.decide(1, at(1)), Aged::Stop);
        assert_eq!(age.end_pass(true, at(1)), None);

        assert_eq!(age.set_rule(AgeRule::Propose), Some(at(1)));
        assert_eq!(age.decide(1, at(100)), Aged::SkipThrough(1));
        assert_eq!(age.decide(2, at(100)), Aged::SkipThrough(2));
        assert_eq!(
            age.end_pass(true, at(100)),
            Some(StoreEffect::ProposeExpiry { last: 2.into() })
        );
        assert_eq!(age.decide(1, at(109)), Aged::SkipThrough(2));
        assert_eq!(age.end_pass(true, at(109)), None);

        assert_eq!(age.decide(2, at(110)), Aged::Remove);
        assert_eq!(age.decide(3, at(110)), Aged::SkipThrough(3));
        age.set_rule(AgeRule::Keep);
        assert_eq!(age.decide(1, at(200)), Aged::Stop);
    }
}
