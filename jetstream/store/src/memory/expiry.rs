//! Time limits: the stream's `max_age`, per-message TTLs, delete markers, and schedules.

use super::record::Record;
use super::{MemoryStore, Slots, SubjectState, ttl_of};
use crate::StoreEffect;
use crate::age::{AgeDecision, ExpiryLimit, LIMITED_INTERVAL, rule_cutoff};
use crate::error::StoreResult;
use crate::limits::limit;
use crate::markers::marker_for;
use crate::message::StoredMessage;
use crate::schedules::{ScheduleSource, Schedules};
use crate::timewheel::TimeWheel;
use jetstream_api::ttl;
use jetstream_api::types::MessageTtl;
use jetstream_util::time::{Now, Timestamp};
use std::time::Duration;
use sublist::stree::SubjectTree;

/// The minimum interval between expiry passes, so that they do not slow down storing.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between passes while proposed removals wait to be applied.
const PROPOSED_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of messages one pass removes or proposes. If more remain, the next pass is
/// due immediately.
const MAX_PER_PASS: usize = 10_000;

/// Gives the schedules access to the store's messages.
struct Source<'a> {
    slots: &'a Slots,
    subjects: &'a SubjectTree<SubjectState>,
}

impl ScheduleSource for Source<'_> {
    fn message(&mut self, sequence: u64) -> StoreResult<Option<StoredMessage>> {
        Ok(self.slots.get(sequence).map(|slot| Record(&slot.record).message(sequence)))
    }

    fn last_message(&mut self, subject: &[u8]) -> StoreResult<Option<StoredMessage>> {
        let Some(found) = self.subjects.find(subject) else { return Ok(None) };
        self.message(found.last)
    }
}

impl MemoryStore {
    /// Makes the store follow the server's limit for expiry.
    #[must_use]
    pub fn with_expiry_limit(mut self, limit: ExpiryLimit) -> MemoryStore {
        self.expiry_limit = limit;
        self
    }

    fn max_age(&self) -> Option<Duration> {
        limit(self.config.max_age).map(Duration::from_nanos)
    }

    /// Records when a stored message expires, and arms the expiry deadline.
    pub(super) fn track_expiry(
        &mut self,
        sequence: u64,
        ttl: MessageTtl,
        stored: Timestamp,
        now: Now,
    ) {
        // After a truncation, a new message may get a sequence below `age_cursor`.
        self.age_cursor = self.age_cursor.min(sequence);
        if let (Some(wheel), Some(expiry)) = (&mut self.wheel, ttl.expiry(stored)) {
            wheel.insert(sequence, expiry);
            self.arm_expiry(None, now);
        } else if self.age_deadline.is_none()
            && let Some(max_age) = self.max_age()
        {
            self.age_deadline = Some(now.wall.saturating_add(max_age));
        }
    }

    /// The first message with a caller-supplied timestamp may already be old, so schedule an early
    /// expiry pass.
    pub(super) fn record_replicated(&mut self, timestamp: Timestamp, now: Now) {
        if !self.received_any && self.config.max_age != 0 && timestamp.nanos() > 0 {
            self.received_any = true;
            self.arm_expiry(Some(MIN_INTERVAL), now);
        }
    }

    pub(super) fn forget_expiry(&mut self, sequence: u64, record: Record<'_>) {
        let Some(wheel) = self.wheel.as_mut().filter(|wheel| !wheel.is_empty()) else { return };
        if let Some(expiry) = ttl_of(record.header()).expiry(record.timestamp()) {
            wheel.remove(sequence, expiry);
        }
    }

    /// Sets the deadline of the next expiry pass. An existing deadline is never postponed, and a
    /// new deadline is at least [`MIN_INTERVAL`] away. `oldest_left` is the time until the oldest
    /// message expires, if known.
    fn arm_expiry(&mut self, oldest_left: Option<Duration>, now: Now) {
        // A sealed store tracks TTLs only to apply the expiries that are already in its log.
        let next_ttl = if self.config.sealed {
            None
        } else {
            self.wheel.as_ref().and_then(TimeWheel::next_expiry)
        };
        let max_age = self.max_age();
        if max_age.is_none() && next_ttl.is_none() {
            self.age_deadline = None;
            return;
        }
        let waiting = oldest_left.is_none() && !self.slots.is_empty() && max_age.is_some();
        let wait = [
            max_age,
            waiting.then_some(PROPOSED_INTERVAL),
            next_ttl.map(|expiry| expiry.saturating_since(now.wall)),
            oldest_left,
        ];
        let wait = wait.into_iter().flatten().min().unwrap_or(MIN_INTERVAL).max(MIN_INTERVAL);
        let deadline = now.saturating_add(wait);
        self.age_deadline =
            Some(self.age_deadline.map_or(deadline.wall, |armed| armed.min(deadline.wall)));
    }

    /// Updates the TTL wheel, the schedules and the expiry deadline after a configuration change.
    pub(super) fn update_tracking(&mut self, now: Now) {
        if self.config.allow_msg_ttl {
            self.track_ttls();
        } else {
            self.wheel = None;
        }

        if !self.config.allow_msg_schedules {
            self.schedules = None;
        } else if self.schedules.is_none() {
            let mut schedules = Schedules::new();
            for (sequence, slot) in self.slots.from(0) {
                let record = Record(&slot.record);
                let (subject, header) = (record.subject(), record.header());
                schedules.replay(sequence, subject, header, record.timestamp(), now.wall);
            }
            schedules.arm(now.wall);
            self.schedules = Some(schedules);
        }

        self.age_deadline = None;
        self.arm_expiry(None, now);
    }

    /// Builds the timer wheel for TTLs, unless the wheel exists already.
    fn track_ttls(&mut self) {
        if self.wheel.is_none() {
            let mut wheel = TimeWheel::new();
            for (sequence, slot) in self.slots.from(0) {
                let record = Record(&slot.record);
                if let Some(expiry) = ttl_of(record.header()).expiry(record.timestamp()) {
                    wheel.insert(sequence, expiry);
                }
            }
            self.wheel = Some(wheel);
        }
    }

    /// Removes expired messages, or asks the stream to remove them.
    pub(super) fn expire(&mut self, now: Now) {
        let mut budget = MAX_PER_PASS;
        let until = self.expiry_limit.apply(now.wall, self.config.max_age);
        let mut oldest_left = None;
        if let Some(until) = until {
            oldest_left = self.expire_by_age(Now { wall: until, ..now }, &mut budget);
            self.effects.extend(self.age.end_pass(budget > 0, until));
            self.expire_by_ttl(Now { wall: until, ..now }, &mut budget);
        }

        if until != Some(now.wall) && !self.slots.is_empty() {
            oldest_left = Some(LIMITED_INTERVAL);
        } else if self.age.waits_since().is_some() {
            oldest_left = oldest_left.map(|left| left.min(PROPOSED_INTERVAL));
        }
        self.age_deadline = None;
        if budget == 0 {
            self.age_deadline = Some(now.wall);
        } else {
            self.arm_expiry(oldest_left, now);
        }
    }

    /// Expires messages by the stream's `max_age`. Returns the time until the next message expires.
    fn expire_by_age(&mut self, now: Now, budget: &mut usize) -> Option<Duration> {
        let max_age = self.max_age()?;
        let cutoff = now.wall.saturating_sub(max_age);
        let mut from = self.first.max(self.age_cursor);
        let mut is_at_cursor = true;
        while *budget > 0 {
            let (sequence, slot) = self.slots.next(from)?;
            let record = Record(&slot.record);
            if record.timestamp() > cutoff {
                return Some(record.timestamp().saturating_since(cutoff));
            }
            from = sequence.saturating_add(1);
            if ttl_of(record.header()) == MessageTtl::Never {
                jetstream_util::work_counter::count(1);
                // A message that never expires counts against the budget only if the cursor moves
                // past the message. Otherwise every pass could use up its budget on the same
                // messages.
                if is_at_cursor {
                    self.age_cursor = from;
                    *budget -= 1;
                }
                continue;
            }

            let expiry = record.timestamp().saturating_add(max_age);
            if self.leaves_to_stream(expiry, now) {
                is_at_cursor = false;
                *budget -= usize::from(self.expire_one(sequence, expiry, now));
                continue;
            }
            match self.age.decide(sequence) {
                AgeDecision::Remove => _ = self.remove_one(sequence),
                AgeDecision::SkipThrough(last) => {
                    is_at_cursor = false;
                    from = last.saturating_add(1);
                }
                AgeDecision::Stop => break,
            }
            *budget -= 1;
        }
        None
    }

    /// Removes the messages up to `last`, except those that never expire.
    pub(super) fn remove_expired(&mut self, last: u64) {
        let mut from = self.first.max(self.age_cursor);
        while let Some((sequence, slot)) = self.slots.next(from)
            && sequence <= last
        {
            from = sequence.saturating_add(1);
            if ttl_of(Record(&slot.record).header()) != MessageTtl::Never {
                self.remove_one(sequence);
            }
        }
    }

    /// Removes the messages up to `last` whose time to live ends by `until`.
    pub(super) fn end_ttls(&mut self, last: u64, until: Timestamp) {
        // This replica may not have applied the configuration that allows TTLs yet.
        self.track_ttls();
        let mut due: Vec<(u64, Timestamp)> =
            self.wheel.iter().flat_map(|wheel| wheel.expired(until)).collect();
        due.retain(|(sequence, _)| *sequence <= last || self.slots.get(*sequence).is_none());
        due.sort_unstable();
        for (sequence, expiry) in due {
            self.remove_one(sequence);
            if let Some(wheel) = &mut self.wheel {
                wheel.remove(sequence, expiry);
            }
        }
    }

    /// Makes a new leader's first expiry pass due, if its followers may still have messages with
    /// expired TTLs.
    pub(super) fn arm_alignment(&mut self) {
        let has_ttls = self.config.allow_msg_ttl && !self.config.sealed;
        if has_ttls && !self.has_markers() && self.last > 0 {
            self.age_deadline = self.age.alignment_due().or(self.age_deadline);
        }
    }

    fn has_markers(&self) -> bool {
        self.config.subject_delete_marker_ttl >= 1_000_000_000
    }

    /// Returns whether the stream, rather than the store, decides about a message that expired at
    /// `expiry`.
    fn leaves_to_stream(&self, expiry: Timestamp, now: Now) -> bool {
        rule_cutoff(self.has_markers(), self.proposes_expiry, now.wall).is_none_or(|it| it < expiry)
    }

    /// Expires messages by their own TTL, in sequence order.
    fn expire_by_ttl(&mut self, now: Now, budget: &mut usize) {
        if self.config.sealed {
            return;
        }
        let Some(wheel) = self.wheel.as_ref() else { return };
        let cutoff = rule_cutoff(self.has_markers(), self.proposes_expiry, now.wall);
        let expired = self.age.decide_ttls(wheel, self.last, cutoff, now.wall, &mut self.effects);
        for (sequence, expiry) in expired {
            if *budget == 0 {
                return;
            }
            if self.slots.get(sequence).is_some() {
                *budget -= usize::from(self.expire_one(sequence, expiry, now));
            } else if let Some(wheel) = &mut self.wheel {
                wheel.remove(sequence, expiry);
            }
        }
    }

    /// Removes an expired message. With delete markers, asks the stream instead to remove it or
    /// replace it with a marker. Returns false if that request is already pending.
    fn expire_one(&mut self, sequence: u64, expiry: Timestamp, now: Now) -> bool {
        let marker_ttl = self.config.subject_delete_marker_ttl;
        if !self.leaves_to_stream(expiry, now) {
            return self.remove_one(sequence);
        }
        let Some(slot) = self.slots.get(sequence) else { return false };
        let record = Record(&slot.record);
        let subject = record.subject();
        let held = self.subjects.find(subject).map_or(0, |state| state.messages);
        let Some(last) = self.markers.propose(sequence, subject, held, now.steady) else {
            return false;
        };
        let effect = if last && self.has_markers() && !ttl::is_delete_marker(record.header()) {
            marker_for(sequence, subject, self.last, marker_ttl)
        } else {
            StoreEffect::ProposeRemoval { sequence: sequence.into() }
        };
        self.effects.push_back(effect);
        true
    }

    /// Emits the scheduled messages that are due.
    pub(super) fn fire_schedules(&mut self, now: Now) {
        let Some(schedules) = &mut self.schedules else { return };
        let mut source = Source { slots: &self.slots, subjects: &self.subjects };
        for message in schedules.fire(now.wall, &mut source) {
            self.effects.push_back(message.into_effect(self.last.into()));
        }
    }
}
