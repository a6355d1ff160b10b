//! The timers of a file store: when messages expire and schedules fire, and which removals were
//! proposed. The `expiry` and `schedules` modules run the passes that read and remove messages.

use std::collections::HashMap;

use crate::age::{AgeDecision, AgeExpiry, AgeRule, ExpiryLimit, rule_cutoff};
use crate::file::contents::block_list::BlockList;
use crate::file::contents::subjects::Subjects;
use crate::file::contents::totals::Totals;
use crate::file::directory::effects::Effects;
use crate::file::directory::store_files::StoreFiles;
use crate::file::directory::sync_order::SyncOrder;
use crate::markers::marker_for;
use crate::message::StoredMessage;
use crate::schedules::Schedules;
use crate::timewheel::TimeWheel;
use crate::{NewMessage, StoreEffect};
use jetstream_api::config::StreamConfig;
use jetstream_api::ttl;
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_disk::DiskJob;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Timestamp};

/// Expiry does not run more often than this.
const MIN_INTERVAL: i64 = 250_000_000;
/// If removals go through proposals, their outcome is checked after this time. A sequence is not
/// proposed again any sooner.
pub(in crate::file) const PROPOSAL_INTERVAL: i64 = 2_000_000_000;
/// A longer `sched.db` is written only with the index file, because writing it would cost more than
/// the block that is removed.
const MAX_SAVED_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
struct Proposal {
    at: Instant,
    last_of_subject: bool,
}

/// The timers of one stream.
#[derive(Debug)]
pub(in crate::file) struct Expiry {
    ttls: Option<TimeWheel>,
    schedules: Option<Schedules>,
    /// The next sync must save the schedules, because records of removed messages are about to be
    /// dropped from their file.
    saves_schedules: bool,
    /// See [`Store::set_proposes_expiry`](crate::Store::set_proposes_expiry).
    proposes: bool,
    age: AgeExpiry,
    limit: ExpiryLimit,
    /// All messages below this sequence never expire, so a pass by age starts here.
    age_cursor: u64,
    deadline: Option<i64>,
    /// Proposed removals that have not been applied yet, with their subjects.
    proposed: HashMap<u64, (Box<[u8]>, Proposal)>,
    /// The number of entries in `proposed` for each subject.
    proposed_of_subject: HashMap<Box<[u8]>, u64>,
}

impl Expiry {
    pub(in crate::file) fn new(rule: AgeRule, limit: ExpiryLimit) -> Expiry {
        Expiry {
            ttls: None,
            schedules: None,
            saves_schedules: false,
            proposes: false,
            age: AgeExpiry::new(rule),
            limit,
            age_cursor: 0,
            deadline: None,
            proposed: HashMap::new(),
            proposed_of_subject: HashMap::new(),
        }
    }

    pub(in crate::file) fn set_age_rule(&mut self, rule: AgeRule) {
        self.deadline = self.age.set_rule(rule).map(Timestamp::nanos).or(self.deadline);
    }

    /// Forgets the proposals for `max_age` expiry, so that the next pass examines those messages
    /// again.
    pub(in crate::file) fn forget_aged(&mut self) {
        self.deadline = self.age.waits_since().map(Timestamp::nanos).or(self.deadline);
        self.age.forget();
    }

    pub(in crate::file) fn has_ttls(&self) -> bool {
        self.ttls.as_ref().is_some_and(|wheel| !wheel.is_empty())
    }

    pub(in crate::file) fn on_stored(
        &mut self,
        seq: u64,
        timestamp: Timestamp,
        message: &NewMessage<'_>,
        config: &StreamConfig,
        now: Timestamp,
    ) {
        self.track(seq, timestamp, message, config, now);
        if let Some(schedules) = &mut self.schedules {
            schedules.on_stored(seq, message.subject, message.header, timestamp, now);
        }
    }

    /// Records when a message expires.
    pub(in crate::file) fn track(
        &mut self,
        seq: u64,
        timestamp: Timestamp,
        message: &NewMessage<'_>,
        config: &StreamConfig,
        now: Timestamp,
    ) {
        // A repair, or an append after a truncation, may store below the cursor.
        self.age_cursor = self.age_cursor.min(seq);
        if let Some(wheel) = &mut self.ttls
            && let Some(expiry) = message.ttl.expiry(timestamp)
        {
            wheel.insert(seq, expiry);
            self.arm(config, now, None);
        } else if config.max_age > 0 {
            // A message from a catch-up or from the origin of a mirror may be old already.
            let expiry = timestamp.nanos().saturating_add(config.max_age);
            if self.deadline.is_none_or(|armed| expiry < armed) {
                self.arm(config, now, Some(expiry.saturating_sub(now.nanos())));
            }
        }
    }

    pub(in crate::file) fn on_removed(&mut self, seq: u64, timestamp: i64, ttl: MessageTtl) {
        if let Some(wheel) = &mut self.ttls
            && let Some(expiry) = ttl.expiry(Timestamp::from_nanos(timestamp))
        {
            wheel.remove(seq, expiry);
        }
        if let Some(schedules) = &mut self.schedules {
            schedules.remove(seq);
        }
        self.forget_proposal(seq);
    }

    fn forget_proposal(&mut self, seq: u64) {
        if let Some((subject, _)) = self.proposed.remove(&seq)
            && let Some(count) = self.proposed_of_subject.get_mut(&subject)
        {
            *count -= 1;
            if *count == 0 {
                self.proposed_of_subject.remove(&subject);
            }
        }
    }

    /// Forgets all timers and proposals, after all messages were removed.
    pub(in crate::file) fn clear(&mut self) {
        if let Some(wheel) = &mut self.ttls {
            wheel.clear();
        }
        if let Some(schedules) = &mut self.schedules {
            schedules.clear();
        }
        self.forget_proposals();
    }

    /// Forgets the schedule of a message that was removed together with its block.
    pub(in crate::file) fn unschedule(&mut self, seq: u64) {
        if let Some(schedules) = &mut self.schedules {
            schedules.remove(seq);
        }
    }

    pub(in crate::file) fn forget_proposals(&mut self) {
        self.forget_aged();
        self.proposed.clear();
        self.proposed_of_subject.clear();
        if let Some(schedules) = &mut self.schedules {
            schedules.clear_in_flight();
        }
    }

    pub(in crate::file) fn deadline(&self) -> Option<i64> {
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        [self.deadline, schedules.map(Timestamp::nanos)].into_iter().flatten().min()
    }

    /// Sets the time of the next expiry pass. `oldest` is the time until the oldest message
    /// expires, if known.
    pub(in crate::file) fn arm(
        &mut self,
        config: &StreamConfig,
        now: Timestamp,
        oldest: Option<i64>,
    ) {
        // A sealed store tracks TTLs only to apply the expiries that are already in its log.
        let next_ttl =
            if config.sealed { None } else { self.ttls.as_ref().and_then(TimeWheel::next_expiry) };
        if config.max_age <= 0 && next_ttl.is_none() {
            self.deadline = None;
            return;
        }

        let mut wait = (config.max_age > 0).then_some(config.max_age);
        let mut sooner = |by: i64| wait = Some(wait.map_or(by, |wait| wait.min(by)));
        if let Some(next) = next_ttl {
            sooner(next.nanos().saturating_sub(now.nanos()));
        }
        if let Some(oldest) = oldest {
            sooner(oldest);
        }

        let wait = wait.unwrap_or(PROPOSAL_INTERVAL).max(MIN_INTERVAL);
        let due = now.nanos().saturating_add(wait);
        self.deadline = Some(self.deadline.map_or(due, |armed| armed.min(due)));
    }

    /// Adjusts the deadlines after a step of the wall clock.
    pub(in crate::file) fn clock_stepped(&mut self, step: ClockStep) {
        let mut deadline = self.deadline.map(Timestamp::from_nanos);
        step.hasten(&mut deadline);
        self.deadline = deadline.map(Timestamp::nanos);
        self.age.clock_stepped(step);
        if let Some(schedules) = &mut self.schedules {
            schedules.clock_stepped(step);
        }
    }

    pub(in crate::file) fn disarm(&mut self) {
        self.deadline = None;
    }

    /// Makes a new leader's first expiry pass due, if its followers may still have messages with
    /// expired TTLs.
    pub(in crate::file) fn arm_alignment(&mut self, config: &StreamConfig, totals: &Totals) {
        let has_ttls = config.allow_msg_ttl && !config.sealed;
        if has_ttls && !has_markers(config) && totals.last.seq > 0 {
            let due = self.age.alignment_due().map(Timestamp::nanos);
            self.deadline = due.or(self.deadline);
        }
    }

    /// Returns whether the stream, rather than the store, decides about a message that expired at
    /// `expiry`.
    pub(in crate::file) fn leaves_to_stream(
        &self,
        config: &StreamConfig,
        expiry: Timestamp,
        now: Timestamp,
    ) -> bool {
        rule_cutoff(has_markers(config), self.proposes, now).is_none_or(|it| it < expiry)
    }

    /// Forgets the proposals for messages that no longer exist. A message that was removed with its
    /// whole block would otherwise still count as proposed, and make another message look like the
    /// last message of its subject.
    pub(in crate::file) fn forget_proposals_of_absent(&mut self, blocks: &BlockList) {
        let proposed = self.proposed.keys().copied();
        let absent: Vec<u64> = proposed.filter(|seq| blocks.position_of(*seq).is_none()).collect();
        for seq in absent {
            self.forget_proposal(seq);
        }
    }

    /// Asks the stream to remove an expired message, or to publish a marker if the message is the
    /// last of its subject. Returns `false` if the same request was made recently.
    pub(in crate::file) fn propose_removal(
        &mut self,
        config: &StreamConfig,
        totals: &Totals,
        subjects: &Subjects,
        effects: &mut Effects,
        message: &StoredMessage,
        now: Instant,
    ) -> bool {
        let seq = message.sequence().get();
        let subject = message.subject();
        let held = subjects.find(subject).map_or(0, |info| info.total);
        let pending = self.proposed_of_subject.get(subject).copied().unwrap_or(0);
        let last = match self.proposed.get_mut(&seq) {
            Some((_, proposal)) => {
                if now.saturating_since(proposal.at) < crate::markers::PROPOSAL_INTERVAL {
                    return false;
                }
                if proposal.last_of_subject && held > pending {
                    proposal.last_of_subject = false;
                }
                proposal.at = now;
                proposal.last_of_subject
            }
            None => {
                let last = held.saturating_sub(pending) == 1;
                let proposal = Proposal { at: now, last_of_subject: last };
                self.proposed.insert(seq, (subject.into(), proposal));
                *self.proposed_of_subject.entry(subject.into()).or_default() += 1;
                last
            }
        };

        let marker_ttl = config.subject_delete_marker_ttl;
        if last && marker_ttl > 0 && !ttl::is_delete_marker(message.header()) {
            effects.push_back(marker_for(seq, subject, totals.last.seq, marker_ttl));
        } else {
            effects.push_back(StoreEffect::ProposeRemoval { sequence: StreamSequence::new(seq) });
        }
        true
    }

    /// Arms the expiry timer after opening, from the age of the oldest message.
    pub(in crate::file) fn arm_after_open(
        &mut self,
        config: &StreamConfig,
        totals: &Totals,
        now: Timestamp,
    ) {
        let oldest = (config.max_age > 0 && totals.messages > 0).then(|| {
            let age = now.nanos().saturating_sub(totals.first.timestamp);
            config.max_age.saturating_sub(age).max(0)
        });
        self.disarm();
        self.arm(config, now, oldest);
    }

    /// Adds `sched.db` to a sync, after the blocks, if the schedules have changed and records that
    /// recovery would need to replay the changes are about to be removed from the disk.
    pub(in crate::file) fn save_schedules(
        &mut self,
        files: &StoreFiles,
        syncs: &SyncOrder,
        totals: &Totals,
        job: &mut DiskJob,
    ) {
        if (std::mem::take(&mut self.saves_schedules) || syncs.has_dropped())
            && let Some(schedules) = &mut self.schedules
            && let Some(content) = schedules.take_unsaved(totals.last.seq + 1, MAX_SAVED_BYTES)
        {
            job.replace_if_room(files.disk().clone(), files.paths().schedules_db(), content);
        }
    }

    /// Returns the TTL timers, if the store tracks TTLs.
    pub(in crate::file) fn ttls(&self) -> Option<&TimeWheel> {
        self.ttls.as_ref()
    }

    pub(in crate::file) fn ttls_mut(&mut self) -> Option<&mut TimeWheel> {
        self.ttls.as_mut()
    }

    pub(in crate::file) fn set_ttls(&mut self, ttls: Option<TimeWheel>) {
        self.ttls = ttls;
    }

    /// Removes the TTL timer of a message, if the timer exists.
    pub(in crate::file) fn remove_ttl(&mut self, seq: u64, expiry: Timestamp) {
        if let Some(wheel) = &mut self.ttls {
            wheel.remove(seq, expiry);
        }
    }

    /// Returns the schedules, if the stream allows schedules.
    pub(in crate::file) fn schedules(&self) -> Option<&Schedules> {
        self.schedules.as_ref()
    }

    pub(in crate::file) fn schedules_mut(&mut self) -> Option<&mut Schedules> {
        self.schedules.as_mut()
    }

    /// Replaces the schedules, and returns the previous schedules.
    pub(in crate::file) fn replace_schedules(
        &mut self,
        schedules: Option<Schedules>,
    ) -> Option<Schedules> {
        std::mem::replace(&mut self.schedules, schedules)
    }

    /// Makes the next sync save the schedules. Call this before the records of removed messages are
    /// dropped from a block's file.
    pub(in crate::file) fn save_schedules_with_next_sync(&mut self) {
        self.saves_schedules = true;
    }

    /// See [`Store::set_proposes_expiry`](crate::Store::set_proposes_expiry).
    pub(in crate::file) fn set_proposes(&mut self, proposes: bool) {
        self.proposes = proposes;
    }

    /// Forgets the timers above the sequence `last`, and all proposals. Other messages may get
    /// these sequences after a truncation, and must not inherit a TTL or a schedule.
    pub(in crate::file) fn truncate(&mut self, last: u64) {
        if let Some(wheel) = &mut self.ttls {
            wheel.truncate(last);
        }
        if let Some(schedules) = &mut self.schedules {
            schedules.retain(|seq| seq <= last);
        }
        self.forget_proposals();
    }

    /// See [`ExpiryLimit::apply`].
    pub(in crate::file) fn limited(
        &self,
        config: &StreamConfig,
        now: Timestamp,
    ) -> Option<Timestamp> {
        self.limit.apply(now, config.max_age)
    }

    /// Whether an expiry pass is due.
    pub(in crate::file) fn is_pass_due(&self, now: Timestamp) -> bool {
        self.deadline.is_some_and(|due| due <= now.nanos())
    }

    /// Sets the time of the next expiry pass, whether it is earlier or later than the current
    /// deadline.
    pub(in crate::file) fn set_next_pass(&mut self, at: i64) {
        self.deadline = Some(at);
    }

    /// Whether the store removes expired messages when it is opened.
    pub(in crate::file) fn removes_at_open(&self, config: &StreamConfig) -> bool {
        !has_markers(config) && self.age.rule() == AgeRule::Remove
    }

    /// Returns the sequence at which a pass by age starts.
    pub(in crate::file) fn age_cursor(&self) -> u64 {
        self.age_cursor
    }

    /// Records that no message below `seq` ever expires.
    pub(in crate::file) fn advance_age_cursor(&mut self, seq: u64) {
        self.age_cursor = seq;
    }

    /// See [`AgeExpiry::decide`].
    pub(in crate::file) fn decide_by_age(&mut self, seq: u64) -> AgeDecision {
        self.age.decide(seq)
    }

    /// Ends a pass by age, and reports its proposal, if any. Returns whether expired messages still
    /// wait for their removal. `is_complete` is `false` if the budget of the pass ran out.
    pub(in crate::file) fn end_age_pass(
        &mut self,
        effects: &mut Effects,
        is_complete: bool,
        now: Timestamp,
    ) -> bool {
        effects.extend(self.age.end_pass(is_complete, now));
        self.age.waits_since().is_some()
    }

    /// Returns the expired TTLs that the current pass must handle, in sequence order. See
    /// [`AgeExpiry::decide_ttls`].
    pub(in crate::file) fn due_ttls(
        &mut self,
        config: &StreamConfig,
        effects: &mut Effects,
        last: u64,
        now: Timestamp,
    ) -> Vec<(u64, Timestamp)> {
        let cutoff = rule_cutoff(has_markers(config), self.proposes, now);
        match &self.ttls {
            Some(wheel) if !config.sealed => {
                self.age.decide_ttls(wheel, last, cutoff, now, effects)
            }
            _ => Vec::new(),
        }
    }

    /// Panics unless the counts of proposals by subject agree with the proposals.
    pub(in crate::file) fn check_invariants(&self) {
        let counted: u64 = self.proposed_of_subject.values().sum();
        assert_eq!(counted, self.proposed.len() as u64, "proposals are miscounted");
    }
}

/// Whether the stream publishes a delete marker when the last message of a subject expires.
fn has_markers(config: &StreamConfig) -> bool {
    config.subject_delete_marker_ttl > 0
}
