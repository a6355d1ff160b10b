//! The rule for which server decides that a message has passed its stream's `max_age` or its own
//! time to live (TTL).
//!
//! Each server has its own clock and learns of a new `max_age` at a different time, so a replica
//! that decided alone could remove messages that the other replicas keep. Instead, the leader's
//! store proposes up to where messages have expired, and all replicas remove the messages when that
//! entry is committed.
//!
//! Invariant: a replicated store expires messages on its own only if the leader is a Go server.

use crate::StoreEffect;
use crate::timewheel::TimeWheel;
use jetstream_api::ttl::MAX_OVERDUE;
use jetstream_api::types::StreamSequence;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// The maximum number of TTLs that one proposal expires, unless more TTLs end in the same
/// nanosecond.
const TTLS_PER_PROPOSAL: usize = 10_000;
/// The maximum number of TTL proposals in one pass. The next pass repeats proposals that have not
/// been applied yet.
const MAX_TTL_PROPOSALS: usize = 25;

/// How soon a pass is repeated while the [`ExpiryLimit`] holds it back.
pub(crate) const LIMITED_INTERVAL: Duration = Duration::from_millis(250);

/// The latest time that all stores of a server may take for the present when they expire messages. A
/// clustered server sets the limit by the clocks of the other servers, so that its own clock cannot
/// expire messages early. Clones share the limit. By default, there is no limit.
#[derive(Clone, Debug)]
pub struct ExpiryLimit(Arc<SharedLimit>);

#[derive(Debug)]
struct SharedLimit {
    latest: AtomicI64,
    /// How long the server has run, in nanoseconds.
    uptime: AtomicI64,
}

impl Default for ExpiryLimit {
    fn default() -> ExpiryLimit {
        ExpiryLimit(Arc::new(SharedLimit { latest: i64::MAX.into(), uptime: 0.into() }))
    }
}

impl ExpiryLimit {
    /// Sets the limit of a server that has run for `uptime`. With `None`, a store expires nothing
    /// until the uptime reaches its `max_age`. From then on, the messages of earlier runs are too old
    /// by any clock.
    pub fn set(&self, latest: Option<Timestamp>, uptime: Duration) {
        let uptime = i64::try_from(uptime.as_nanos()).unwrap_or(i64::MAX);
        self.0.uptime.store(uptime, Ordering::Relaxed);
        self.0.latest.store(latest.map_or(i64::MIN, Timestamp::nanos), Ordering::Relaxed);
    }

    /// Returns the time by which the messages of a store with `max_age` expire while the clock shows
    /// `now`, if any may expire.
    pub(crate) fn apply(&self, now: Timestamp, max_age: i64) -> Option<Timestamp> {
        match self.0.latest.load(Ordering::Relaxed) {
            i64::MIN => {
                (1..=self.0.uptime.load(Ordering::Relaxed)).contains(&max_age).then_some(now)
            }
            latest => Some(now.min(Timestamp::from_nanos(latest))),
        }
    }
}

/// The messages that have expired by the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExpiredRange {
    /// The highest sequence that can belong to an expired message.
    pub last: StreamSequence,
    /// Selects the messages whose time to live ends by this time. With `None`, all messages up to
    /// `last` have passed `max_age`, except messages that never expire.
    pub ttls_until: Option<Timestamp>,
}

impl ExpiredRange {
    /// The messages up to `last`, which have passed `max_age`.
    pub fn by_age(last: u64) -> ExpiredRange {
        ExpiredRange { last: last.into(), ttls_until: None }
    }

    /// The messages up to `last` whose time to live ends by `until`.
    pub fn by_ttl(last: u64, until: Timestamp) -> ExpiredRange {
        ExpiredRange { last: last.into(), ttls_until: Some(until) }
    }

    /// Excludes the messages after `last`.
    #[must_use]
    pub fn up_to(self, last: StreamSequence) -> ExpiredRange {
        ExpiredRange { last: self.last.min(last), ..self }
    }
}

/// Returns the latest expiry time to which the [`AgeRule`] applies, if any. The stream decides
/// individually about each message that expires later. For `proposes`, see
/// [`Store::set_proposes_expiry`](super::Store::set_proposes_expiry).
pub(crate) fn rule_cutoff(has_markers: bool, proposes: bool, now: Timestamp) -> Option<Timestamp> {
    let cutoff = if proposes { now.saturating_sub(MAX_OVERDUE) } else { now };
    (!has_markers).then_some(cutoff)
}

/// What a store does with messages that are past its `max_age` or their time to live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AgeRule {
    /// The store keeps old messages, because the leader decides, or because `max_age` may have been
    /// raised without the store's knowledge.
    #[default]
    Keep,
    /// The store is the leader's, and reports old messages with [`StoreEffect::ProposeExpiry`].
    Propose,
    /// The store removes old messages: the stream is unreplicated, or a Go server leads it.
    Remove,
}

/// What an expiry pass does with one message that is too old.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AgeDecision {
    Remove,
    /// The message stays until the log removes it. The pass continues after this sequence.
    SkipThrough(u64),
    /// The message and all later messages stay.
    Stop,
}

/// A store's [`AgeRule`], and the expiries that the store has proposed.
#[derive(Debug)]
pub(crate) struct AgeExpiry {
    rule: AgeRule,
    proposed_through: u64,
    /// The value of `proposed_through` before the current pass.
    reported_through: u64,
    /// Whether the current pass has left an expired message in the store.
    has_left_message: bool,
    /// See [`AgeExpiry::waits_since`].
    waits_since: Option<Timestamp>,
    /// See [`AgeExpiry::alignment_due`].
    has_aligned: bool,
}

impl AgeExpiry {
    pub(crate) fn new(rule: AgeRule) -> AgeExpiry {
        AgeExpiry {
            rule,
            proposed_through: 0,
            reported_through: 0,
            has_left_message: false,
            waits_since: None,
            has_aligned: false,
        }
    }

    pub(crate) fn rule(&self) -> AgeRule {
        self.rule
    }

    /// Changes the rule. Returns a past time if the change makes an expiry pass due.
    pub(crate) fn set_rule(&mut self, rule: AgeRule) -> Option<Timestamp> {
        let before = std::mem::replace(&mut self.rule, rule);
        if rule != before {
            self.has_aligned = false;
        }
        if rule != before && rule != AgeRule::Keep { self.waits_since() } else { None }
    }

    /// If the last pass has left expired messages in the store, returns the earliest time at which
    /// those messages may have started to wait for their removal.
    pub(crate) fn waits_since(&self) -> Option<Timestamp> {
        self.waits_since
    }

    /// Forgets the proposals. Call this after `max_age` or the leader has changed, or after a purge
    /// or truncation.
    pub(crate) fn forget(&mut self) {
        *self = AgeExpiry::new(self.rule);
    }

    /// Decides what to do with a message that is too old. A pass calls this in sequence order.
    pub(crate) fn decide(&mut self, sequence: u64) -> AgeDecision {
        match self.rule {
            AgeRule::Remove => AgeDecision::Remove,
            AgeRule::Propose => {
                self.has_left_message = true;
                self.proposed_through = self.proposed_through.max(sequence);
                AgeDecision::SkipThrough(self.proposed_through)
            }
            AgeRule::Keep => {
                self.has_left_message = true;
                AgeDecision::Stop
            }
        }
    }

    /// Ends a pass, and returns the proposal of the pass. `is_complete` is `false` if the budget of
    /// the pass ran out.
    pub(crate) fn end_pass(&mut self, is_complete: bool, now: Timestamp) -> Option<StoreEffect> {
        if std::mem::take(&mut self.has_left_message) {
            self.waits_since.get_or_insert(now);
        } else if is_complete {
            self.waits_since = None;
        }

        let last = self.proposed_through;
        let reported = std::mem::replace(&mut self.reported_through, last);
        (last > reported).then(|| StoreEffect::ProposeExpiry(ExpiredRange::by_age(last)))
    }

    /// Returns a time in the past if a new leader must still propose the expiry of messages that
    /// its own store has already removed because their TTL ended. Under a Go leader each replica
    /// removes such messages independently, so the followers may still have them.
    pub(crate) fn alignment_due(&self) -> Option<Timestamp> {
        (self.rule == AgeRule::Propose && !self.has_aligned).then_some(Timestamp::from_nanos(0))
    }

    /// Applies the rule to the TTLs that end by the [`rule_cutoff`], in a store whose last sequence
    /// is `last`. Returns, in sequence order, the entries of `wheel` that the store must remove or
    /// leave to the stream.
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
                    effects
                        .push_back(StoreEffect::ProposeExpiry(ExpiredRange::by_ttl(last, until)));
                }
                wheel.expired_after(cutoff, now).collect()
            }
        };
        due.sort_unstable();
        due
    }

    /// Returns the times up to which this pass proposes to expire TTLs.
    fn propose_ttls(
        &mut self,
        wheel: &TimeWheel,
        cutoff: Timestamp,
        now: Timestamp,
    ) -> Vec<Timestamp> {
        let next = wheel.next_expiry();
        let has_aligned = std::mem::replace(&mut self.has_aligned, true);
        if next.is_none_or(|next| cutoff < next) {
            let ended =
                next.map_or(now, |next| now.min(next.saturating_sub(Duration::from_nanos(1))));
            return if has_aligned { Vec::new() } else { vec![ended] };
        }

        let ends = wheel.expired(cutoff).skip(TTLS_PER_PROPOSAL - 1).step_by(TTLS_PER_PROPOSAL);
        ends.map(|(_, expiry)| expiry).chain([cutoff]).take(MAX_TTL_PROPOSALS).collect()
    }

    /// Shifts [`AgeExpiry::waits_since`] after a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(&mut self.waits_since);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_proposed_once_and_the_message_is_not_removed_locally() {
        let at = Timestamp::from_seconds;
        let mut age = AgeExpiry::new(AgeRule::Keep);
        assert_eq!(age.decide(1), AgeDecision::Stop);
        assert_eq!(age.end_pass(true, at(1)), None);

        assert_eq!(age.set_rule(AgeRule::Propose), Some(at(1)));
        assert_eq!(age.decide(1), AgeDecision::SkipThrough(1));
        assert_eq!(age.decide(2), AgeDecision::SkipThrough(2));
        assert_eq!(
            age.end_pass(true, at(100)),
            Some(StoreEffect::ProposeExpiry(ExpiredRange::by_age(2)))
        );
        assert_eq!(age.decide(1), AgeDecision::SkipThrough(2));
        assert_eq!(age.end_pass(true, at(109)), None);

        assert_eq!(age.decide(3), AgeDecision::SkipThrough(3));
        age.set_rule(AgeRule::Keep);
        assert_eq!(age.decide(1), AgeDecision::Stop);
    }

    /// Runs a pass at `second`. Returns the proposals of the pass and the sequences that it
    /// removes.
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
        StoreEffect::ProposeExpiry(ExpiredRange::by_ttl(99_999, Timestamp::from_seconds(second)))
    }

    #[test]
    fn the_age_rule_decides_whether_due_ttl_messages_are_proposed_for_expiry_kept_or_removed() {
        let mut wheel = TimeWheel::new();
        wheel.insert(1, Timestamp::from_seconds(105));
        wheel.insert(2, Timestamp::from_seconds(10));
        let mut age = AgeExpiry::new(AgeRule::Keep);
        for (rule, second, proposed, removed) in [
            (AgeRule::Propose, 1, vec![until(1)], vec![]),
            (AgeRule::Propose, 2, vec![], vec![]),
            (AgeRule::Propose, 100, vec![until(100)], vec![]),
            (AgeRule::Propose, 110, vec![until(110)], vec![]),
            (AgeRule::Keep, 200, vec![], vec![]),
            (AgeRule::Propose, 300, vec![until(300)], vec![]),
            (AgeRule::Remove, 301, vec![], vec![1, 2]),
        ] {
            age.set_rule(rule);
            assert_eq!(ttl_pass(&mut age, &wheel, second), (proposed, removed), "at {second}");
        }
    }

    #[test]
    fn many_due_ttls_are_split_into_several_proposals() {
        let mut wheel = TimeWheel::new();
        for second in 1..=25_000_i64 {
            wheel.insert(second.unsigned_abs(), Timestamp::from_seconds(second));
        }
        let (proposed, _) = ttl_pass(&mut AgeExpiry::new(AgeRule::Propose), &wheel, 24_000);
        assert_eq!(proposed, [10_000, 20_000, 24_000].map(until));
    }
}
