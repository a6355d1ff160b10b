//! Who decides that a message has passed its stream's `max_age`, or its own time to live.
//!
//! Each server has its own clock, and learns of a new age at another time, so a replica that decided
//! alone could remove what the others keep. Instead the leader's store proposes how far messages have
//! expired, and all replicas remove them when that entry is committed.
//!
//! Invariant: a store that follows a log removes on its own only what it has proposed at least
//! [`MAX_OVERDUE`] ago, under the age that it still has.

use crate::store::StoreEffect;
use crate::store::timewheel::TimeWheel;
use crate::store::ttl::MAX_OVERDUE;
use crate::types::StreamSequence;
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;

/// The times to live that one proposal ends, unless more end in the same nanosecond.
const TTLS_PER_PROPOSAL: usize = 10_000;
/// The proposals for due times to live in one pass. The next pass repeats those not applied yet.
const MAX_TTL_PROPOSALS: usize = 25;

/// The messages that have expired by the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expired {
    /// No later message is among them.
    pub last: StreamSequence,
    /// Those whose time to live ends by this time. `None`: all have passed `max_age`, except those
    /// that never expire.
    pub ttls_until: Option<Timestamp>,
}

impl Expired {
    /// The messages up to `last`, which have passed `max_age`.
    pub fn by_age(last: u64) -> Expired {
        Expired { last: last.into(), ttls_until: None }
    }

    /// The messages up to `last` whose time to live ends by `until`.
    pub fn by_ttl(last: u64, until: Timestamp) -> Expired {
        Expired { last: last.into(), ttls_until: Some(until) }
    }

    /// Leaves out the messages after `last`.
    #[must_use]
    pub fn up_to(self, last: StreamSequence) -> Expired {
        Expired { last: self.last.min(last), ..self }
    }
}

/// The latest expiry that the [`AgeRule`] applies to, if any. The stream decides about each later
/// message by itself. For `proposes` see [`Store::set_proposes_expiry`](super::Store::set_proposes_expiry).
pub(crate) fn rule_cutoff(has_markers: bool, proposes: bool, now: Timestamp) -> Option<Timestamp> {
    let cutoff = if proposes { now.saturating_sub(MAX_OVERDUE) } else { now };
    (!has_markers).then_some(cutoff)
}

/// What a store does with messages that are past its `max_age` or their time to live.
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
    /// The cutoff of the oldest pass whose proposals for times to live may be outstanding.
    oldest_cutoff: Option<Timestamp>,
    /// See [`AgeExpiry::alignment_due`].
    has_aligned: bool,
}

impl AgeExpiry {
    pub(crate) fn new(rule: AgeRule) -> AgeExpiry {
        AgeExpiry {
            rule,
            proposed_through: 0,
            reported_through: 0,
            first_left: None,
            oldest: None,
            oldest_cutoff: None,
            has_aligned: false,
        }
    }

    pub(crate) fn rule(&self) -> AgeRule {
        self.rule
    }

    /// Changes the rule. Returns a past time if that makes a pass due.
    pub(crate) fn set_rule(&mut self, rule: AgeRule) -> Option<Timestamp> {
        let before = std::mem::replace(&mut self.rule, rule);
        if rule != before {
            self.oldest_cutoff = None;
            self.has_aligned = false;
        }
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
        (last > reported).then(|| StoreEffect::ProposeExpiry(Expired::by_age(last)))
    }

    /// A past time if a new leader has yet to propose the times to live that it has ended already.
    /// It did that on its own under a Go server or version 0.1, and its followers may not have.
    pub(crate) fn alignment_due(&self) -> Option<Timestamp> {
        (self.rule == AgeRule::Propose && !self.has_aligned).then_some(Timestamp::from_nanos(0))
    }

    /// Applies the rule to the times to live that end by the [`rule_cutoff`], in a store that ends at
    /// `last`. Returns the entries of `wheel` that the store must remove or leave to the stream, in
    /// the order of their sequences.
    pub(crate) fn decide_ttls(
        &mut self,
        wheel: &TimeWheel,
        last: u64,
        cutoff: Option<Timestamp>,
        now: Timestamp,
        effects: &mut VecDeque<StoreEffect>,
    ) -> Vec<(u64, Timestamp)> {
        let mut due: Vec<(u64, Timestamp)> = match (self.rule, cutoff) {
            (AgeRule::Remove, _) | (_, None) => wheel.expired(now).collect(),
            (AgeRule::Keep, Some(cutoff)) => wheel.expired_after(cutoff, now).collect(),
            (AgeRule::Propose, Some(cutoff)) => {
                for until in self.propose_ttls(wheel, cutoff, now) {
                    effects.push_back(StoreEffect::ProposeExpiry(Expired::by_ttl(last, until)));
                }
                let overdue = self
                    .oldest_cutoff
                    .filter(|oldest| cutoff.saturating_since(*oldest) >= MAX_OVERDUE);
                let overdue = overdue.into_iter().flat_map(|until| wheel.expired(until));
                overdue.chain(wheel.expired_after(cutoff, now)).collect()
            }
        };
        due.sort_unstable();
        due
    }

    /// Returns the times up to which this pass proposes to end times to live.
    fn propose_ttls(
        &mut self,
        wheel: &TimeWheel,
        cutoff: Timestamp,
        now: Timestamp,
    ) -> Vec<Timestamp> {
        let next = wheel.next_expiry();
        let has_aligned = std::mem::replace(&mut self.has_aligned, true);
        let Some(first) = next.filter(|next| *next <= cutoff) else {
            self.oldest_cutoff = None;
            let ended =
                next.map_or(now, |next| now.min(next.saturating_sub(Duration::from_nanos(1))));
            return if has_aligned { Vec::new() } else { vec![ended] };
        };

        if self.oldest_cutoff.is_none_or(|oldest| oldest < first) {
            self.oldest_cutoff = Some(cutoff);
        }
        let ends = wheel.expired(cutoff).skip(TTLS_PER_PROPOSAL - 1).step_by(TTLS_PER_PROPOSAL);
        ends.map(|(_, expiry)| expiry).chain([cutoff]).take(MAX_TTL_PROPOSALS).collect()
    }

    /// Shifts the time of the oldest proposal after a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        // A shifted cutoff would cover messages that were never proposed.
        self.oldest_cutoff = None;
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
            Some(StoreEffect::ProposeExpiry(Expired::by_age(2)))
        );
        assert_eq!(age.decide(1, at(109)), Aged::SkipThrough(2));
        assert_eq!(age.end_pass(true, at(109)), None);

        assert_eq!(age.decide(2, at(110)), Aged::Remove);
        assert_eq!(age.decide(3, at(110)), Aged::SkipThrough(3));
        age.set_rule(AgeRule::Keep);
        assert_eq!(age.decide(1, at(200)), Aged::Stop);
    }

    /// What a pass at `second` proposes, and the sequences that it removes.
    fn ttl_pass(
        age: &mut AgeExpiry,
        wheel: &TimeWheel,
        second: i64,
    ) -> (Vec<StoreEffect>, Vec<u64>) {
        let (now, mut effects) = (Timestamp::from_seconds(second), VecDeque::new());
        let due = age.decide_ttls(wheel, 99_999, Some(now), now, &mut effects);
        (effects.into(), due.iter().map(|(sequence, _)| *sequence).collect())
    }

    fn until(second: i64) -> StoreEffect {
        StoreEffect::ProposeExpiry(Expired::by_ttl(99_999, Timestamp::from_seconds(second)))
    }

    #[test]
    fn times_to_live_follow_the_same_rule() {
        let mut wheel = TimeWheel::new();
        wheel.insert(1, Timestamp::from_seconds(105));
        wheel.insert(2, Timestamp::from_seconds(10));
        let mut age = AgeExpiry::new(AgeRule::Keep);
        for (rule, second, proposed, removed) in [
            (AgeRule::Propose, 1, vec![until(1)], vec![]),
            (AgeRule::Propose, 2, vec![], vec![]),
            (AgeRule::Propose, 100, vec![until(100)], vec![]),
            (AgeRule::Propose, 110, vec![until(110)], vec![2]),
            (AgeRule::Keep, 200, vec![], vec![]),
            (AgeRule::Propose, 300, vec![until(300)], vec![]),
            (AgeRule::Remove, 301, vec![], vec![1, 2]),
        ] {
            age.set_rule(rule);
            assert_eq!(ttl_pass(&mut age, &wheel, second), (proposed, removed), "at {second}");
        }
    }

    #[test]
    fn many_times_to_live_end_in_several_proposals() {
        let mut wheel = TimeWheel::new();
        for second in 1..=25_000_i64 {
            wheel.insert(second.unsigned_abs(), Timestamp::from_seconds(second));
        }
        let (proposed, _) = ttl_pass(&mut AgeExpiry::new(AgeRule::Propose), &wheel, 24_000);
        assert_eq!(proposed, [10_000, 20_000, 24_000].map(until));
    }
}
