//! Expiry by age and by time to live, delete markers, and message schedules.

use std::collections::HashMap;

use super::FileStore;
use super::block_list::BlockList;
use super::effects::Effects;
use super::remove::Removal;
use super::store_files::StoreFiles;
use super::subjects::Subjects;
use super::sync_order::SyncOrder;
use super::totals::Totals;
use crate::age::{AgeDecision, AgeExpiry, AgeRule, rule_cutoff};
use crate::error::{StoreError, StoreResult};
use crate::filter::SubjectFilter;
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
use jetstream_util::time::Timestamp;

/// Expiry does not run more often than this.
const MIN_INTERVAL: i64 = 250_000_000;
/// If removals go through proposals, their outcome is checked after this time. A sequence is not
/// proposed again any sooner.
const PROPOSAL_INTERVAL: i64 = 2_000_000_000;

/// The maximum number of messages that one pass removes or proposes to remove. The next pass
/// follows immediately and handles the rest.
const MAX_PER_PASS: usize = 10_000;

/// A longer `sched.db` is written only with the index file, because writing it would cost more than
/// the block that is removed.
const MAX_SAVED_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
struct Proposal {
    at: i64,
    last_of_subject: bool,
}

/// The timers of one stream.
#[derive(Debug)]
pub(super) struct Expiry {
    pub ttls: Option<TimeWheel>,
    pub schedules: Option<Schedules>,
    /// The next sync must save the schedules, because records of removed messages are about to be
    /// dropped from their file.
    pub saves_schedules: bool,
    /// See [`Store::set_proposes_expiry`](crate::Store::set_proposes_expiry).
    pub proposes: bool,
    age: AgeExpiry,
    /// All messages below this sequence never expire, so a pass by age starts here.
    age_cursor: u64,
    deadline: Option<i64>,
    /// Proposed removals that have not been applied yet, with their subjects.
    proposed: HashMap<u64, (Box<[u8]>, Proposal)>,
    proposed_of_subject: HashMap<Box<[u8]>, u64>,
}

impl Expiry {
    pub(super) fn new(rule: AgeRule) -> Expiry {
        Expiry {
            ttls: None,
            schedules: None,
            saves_schedules: false,
            proposes: false,
            age: AgeExpiry::new(rule),
            age_cursor: 0,
            deadline: None,
            proposed: HashMap::new(),
            proposed_of_subject: HashMap::new(),
        }
    }

    pub(super) fn set_age_rule(&mut self, rule: AgeRule) {
        self.deadline = self.age.set_rule(rule).map(Timestamp::nanos).or(self.deadline);
    }

    /// Forgets the proposals for `max_age` expiry, so that the next pass examines those messages
    /// again.
    pub(super) fn forget_aged(&mut self) {
        self.deadline = self.age.waits_since().map(Timestamp::nanos).or(self.deadline);
        self.age.forget();
    }

    pub(super) fn has_ttls(&self) -> bool {
        self.ttls.as_ref().is_some_and(|wheel| !wheel.is_empty())
    }

    pub(super) fn on_stored(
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
    pub(super) fn track(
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

    pub(super) fn on_removed(&mut self, seq: u64, timestamp: i64, ttl: MessageTtl) {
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
    pub(super) fn clear(&mut self) {
        if let Some(wheel) = &mut self.ttls {
            wheel.clear();
        }
        if let Some(schedules) = &mut self.schedules {
            schedules.clear();
        }
        self.forget_proposals();
    }

    /// Forgets the schedule of a message that was removed together with its block.
    pub(super) fn unschedule(&mut self, seq: u64) {
        if let Some(schedules) = &mut self.schedules {
            schedules.remove(seq);
        }
    }

    pub(super) fn forget_proposals(&mut self) {
        self.forget_aged();
        self.proposed.clear();
        self.proposed_of_subject.clear();
        if let Some(schedules) = &mut self.schedules {
            schedules.clear_in_flight();
        }
    }

    pub(super) fn deadline(&self) -> Option<i64> {
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        [self.deadline, schedules.map(Timestamp::nanos)].into_iter().flatten().min()
    }

    /// Sets the time of the next expiry pass. `oldest` is the time until the oldest message
    /// expires, if known.
    pub(super) fn arm(&mut self, config: &StreamConfig, now: Timestamp, oldest: Option<i64>) {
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
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        let mut deadline = self.deadline.map(Timestamp::from_nanos);
        step.hasten(&mut deadline);
        self.deadline = deadline.map(Timestamp::nanos);
        self.age.clock_stepped(step);
        step.shift_nanos(self.proposed.values_mut().map(|(_, proposal)| &mut proposal.at));
        if let Some(schedules) = &mut self.schedules {
            schedules.clock_stepped(step);
        }
    }

    pub(super) fn disarm(&mut self) {
        self.deadline = None;
    }

    /// Makes a new leader's first expiry pass due, if its followers may still have messages with
    /// expired TTLs.
    pub(super) fn arm_alignment(&mut self, config: &StreamConfig, totals: &Totals) {
        let has_ttls = config.allow_msg_ttl && !config.sealed;
        if has_ttls && !has_markers(config) && totals.last.seq > 0 {
            let due = self.age.alignment_due().map(Timestamp::nanos);
            self.deadline = due.or(self.deadline);
        }
    }

    /// Returns whether the stream, rather than the store, decides about a message that expired at
    /// `expiry`.
    pub(super) fn leaves_to_stream(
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
    pub(super) fn forget_proposals_of_absent(&mut self, blocks: &BlockList) {
        let proposed = self.proposed.keys().copied();
        let absent: Vec<u64> = proposed.filter(|seq| blocks.position_of(*seq).is_none()).collect();
        for seq in absent {
            self.forget_proposal(seq);
        }
    }

    /// Asks the stream to remove an expired message, or to publish a marker if the message is the
    /// last of its subject. Returns `false` if the same request was made recently.
    pub(super) fn propose_removal(
        &mut self,
        config: &StreamConfig,
        totals: &Totals,
        subjects: &Subjects,
        effects: &mut Effects,
        message: &StoredMessage,
        now: Timestamp,
    ) -> bool {
        let seq = message.sequence().get();
        let subject = message.subject();
        let held = subjects.find(subject).map_or(0, |info| info.total);
        let pending = self.proposed_of_subject.get(subject).copied().unwrap_or(0);
        let last = match self.proposed.get_mut(&seq) {
            Some((_, proposal)) => {
                if now.nanos() - proposal.at < PROPOSAL_INTERVAL {
                    return false;
                }
                if proposal.last_of_subject && held > pending {
                    proposal.last_of_subject = false;
                }
                proposal.at = now.nanos();
                proposal.last_of_subject
            }
            None => {
                let last = held.saturating_sub(pending) == 1;
                let proposal = Proposal { at: now.nanos(), last_of_subject: last };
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
    pub(super) fn arm_after_open(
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

    /// Adds `sched.db` to a sync, after the blocks, if a replay may soon miss a change.
    pub(super) fn save_schedules(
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
}

impl FileStore {
    /// Runs the expiries and schedules that are due by `now`.
    pub(super) fn run_timers(&mut self, now: Timestamp) -> StoreResult<()> {
        if self.expiry.deadline.is_some_and(|due| due <= now.nanos()) {
            let expired = self.expire(now);
            if let Err(error) = expired {
                self.expiry.deadline = Some(now.nanos().saturating_add(PROPOSAL_INTERVAL));
                if self.failed.is_some()
                    || !matches!(error, StoreError::Io(_) | StoreError::ReadFailed(_))
                {
                    return Err(error);
                }
                // A failed read leaves the store as it was, and need not stop its writes.
                self.effects.warn(format!("Could not expire messages: {error}"));
            }
        }
        let fires = self.expiry.schedules.as_ref().and_then(Schedules::next_deadline);
        if fires.is_some_and(|due| due <= now) {
            self.fire_schedules(now);
        }
        Ok(())
    }

    /// Removes, or proposes to remove, messages older than `max_age`. Returns the time until the
    /// next message expires, and whether any proposal is outstanding. `left` is the remaining
    /// budget of messages, and is decremented.
    fn expire_by_age(
        &mut self,
        now: Timestamp,
        left: &mut usize,
    ) -> StoreResult<(Option<i64>, bool)> {
        let mut waiting = false;
        if self.config.max_age <= 0 {
            return Ok((None, false));
        }

        let cutoff = now.nanos().saturating_sub(self.config.max_age);
        let mut start = self.expiry.age_cursor;
        let mut is_at_cursor = true;
        while *left > 0
            && let Some((seq, position)) = self.find_next(&SubjectFilter::All, start)?
        {
            start = seq + 1;
            let first = self.blocks[position].first;
            if seq == first.seq && first.timestamp != 0 && first.timestamp > cutoff {
                return Ok((Some(first.timestamp.saturating_sub(cutoff)), waiting));
            }

            let (timestamp, ttl) = match self.time_and_ttl(seq, position) {
                Ok(found) => found,
                Err(error) if error.is_io() => return Ok((Some(PROPOSAL_INTERVAL), waiting)),
                // Reading a damaged message already accounts for it as lost.
                Err(_) => {
                    is_at_cursor = false;
                    continue;
                }
            };
            let age_left = timestamp.saturating_sub(cutoff);
            if age_left > 0 {
                return Ok((Some(age_left), waiting));
            }
            if ttl == MessageTtl::Never {
                // A message that never expires counts against the budget only if the cursor moves
                // past the message. Otherwise every pass could use up its budget on the same
                // messages.
                if is_at_cursor {
                    self.expiry.age_cursor = start;
                    *left -= 1;
                }
                continue;
            }

            let expiry = Timestamp::from_nanos(now.nanos().saturating_add(age_left));
            if self.expiry.leaves_to_stream(&self.config, expiry, now) {
                is_at_cursor = false;
                waiting = true;
                match self.read_message(seq, position) {
                    Ok(message) => {
                        *left -= usize::from(self.expiry.propose_removal(
                            &self.config,
                            &self.totals,
                            &self.subjects,
                            &mut self.effects,
                            &message,
                            now,
                        ))
                    }
                    Err(error) if error.is_io() => break,
                    Err(_) => {}
                }
                continue;
            }
            match self.expiry.age.decide(seq) {
                AgeDecision::Remove => self.remove_aged(seq)?,
                AgeDecision::SkipThrough(last) => {
                    is_at_cursor = false;
                    start = last + 1;
                }
                AgeDecision::Stop => break,
            }
            *left -= 1;
        }
        Ok((None, waiting))
    }

    /// Removes a message that has reached `max_age`.
    ///
    /// Recovery enforces the limits first, and the limits remove the oldest messages. So a message
    /// that expires behind an older message needs a tombstone, or the limits would remove the older
    /// message in its place. On a full disk, expiry must still free space without that tombstone.
    fn remove_aged(&mut self, seq: u64) -> StoreResult<()> {
        if seq > self.totals.first.seq && self.failed.is_none() && !self.overdue_limits.is_overdue()
        {
            match self.remove_one(seq, Removal::Request) {
                Err(StoreError::NoSpace(_) | StoreError::Exhausted(_)) => {}
                removed => return removed.map(drop),
            }
        }
        self.remove_one(seq, Removal::Age).map(drop)
    }

    /// The timestamp and TTL of a live message, from the summary if its block has one.
    fn time_and_ttl(&mut self, seq: u64, position: usize) -> StoreResult<(i64, MessageTtl)> {
        if self.maintenance.summaries.is_available(self.blocks[position].index) {
            self.load_outlines(position)?;
        }
        if let Some(outline) = self.blocks[position].listed(seq) {
            return Ok((outline.timestamp, outline.ttl()));
        }
        let message = self.read_message(seq, position)?;
        let ttl = MessageTtl::of_header(message.header()).unwrap_or_default();
        Ok((message.timestamp().nanos(), ttl))
    }

    /// Removes the messages up to `last`, except those that never expire.
    pub(super) fn remove_expired(&mut self, last: u64) -> StoreResult<()> {
        self.removable()?;
        let mut start = self.expiry.age_cursor;
        while let Some((seq, position)) = self.find_next(&SubjectFilter::All, start)?
            && seq <= last
        {
            start = seq + 1;
            match self.time_and_ttl(seq, position) {
                Ok((_, MessageTtl::Never)) => {}
                Ok(_) => self.remove_aged(seq)?,
                Err(error) if error.is_io() => return Err(error),
                // Reading a damaged message already accounts for it as lost.
                Err(_) => {}
            }
        }
        self.tidy()
    }

    /// Removes the messages up to `last` whose time to live ends by `until`.
    pub(super) fn end_ttls(&mut self, last: u64, until: Timestamp) -> StoreResult<()> {
        self.removable()?;
        // This replica may not have applied the configuration that allows TTLs yet.
        self.track_ttls()?;
        let mut due: Vec<(u64, Timestamp)> =
            self.expiry.ttls.iter().flat_map(|wheel| wheel.expired(until)).collect();
        due.sort_unstable();

        for (seq, expiry) in due {
            if self.blocks.position_of(seq).is_some() {
                if seq > last {
                    continue;
                }
                match self.remove_message(seq) {
                    // Reading a damaged message already accounts for it as lost.
                    Ok(_) | Err(StoreError::CorruptMessage { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(wheel) = &mut self.expiry.ttls {
                wheel.remove(seq, expiry);
            }
        }
        self.tidy()
    }

    /// Removes the messages that expired while the store was closed, before any client can read
    /// them.
    pub(super) fn expire_at_open(&mut self, now: Timestamp) -> StoreResult<()> {
        if has_markers(&self.config) || self.expiry.age.rule() != AgeRule::Remove {
            return Ok(());
        }
        self.expire_by_age(now, &mut { usize::MAX }).map(drop)
    }

    /// Runs one expiry pass, for `max_age` and for per-message TTLs.
    pub(super) fn expire(&mut self, now: Timestamp) -> StoreResult<()> {
        self.expiry.disarm();
        self.expiry.forget_proposals_of_absent(&self.blocks);
        let mut left = MAX_PER_PASS;
        let (mut oldest, mut waiting) = self.expire_by_age(now, &mut left)?;
        self.effects.extend(self.expiry.age.end_pass(left > 0, now));
        waiting |= self.expiry.age.waits_since().is_some();

        let cutoff = rule_cutoff(has_markers(&self.config), self.expiry.proposes, now);
        let last = self.totals.last.seq;
        let due = match &self.expiry.ttls {
            Some(wheel) if !self.config.sealed => {
                self.expiry.age.decide_ttls(wheel, last, cutoff, now, &mut self.effects)
            }
            _ => Vec::new(),
        };
        for (seq, expiry) in due {
            if left == 0 {
                break;
            }
            let Some(position) = self.blocks.position_of(seq) else {
                if let Some(wheel) = &mut self.expiry.ttls {
                    wheel.remove(seq, expiry);
                }
                continue;
            };

            if !self.expiry.leaves_to_stream(&self.config, expiry, now) {
                self.remove_message(seq)?;
                if let Some(wheel) = &mut self.expiry.ttls {
                    wheel.remove(seq, expiry);
                }
                left -= 1;
                continue;
            }
            if let Ok(message) = self.read_message(seq, position) {
                waiting = true;
                left -= usize::from(self.expiry.propose_removal(
                    &self.config,
                    &self.totals,
                    &self.subjects,
                    &mut self.effects,
                    &message,
                    now,
                ));
            }
        }
        self.tidy()?;

        if left == 0 {
            self.expiry.deadline = Some(now.nanos());
            return Ok(());
        }
        if self.totals.messages == 0 && !self.expiry.has_ttls() {
            self.expiry.disarm();
            return Ok(());
        }

        if waiting {
            oldest = Some(oldest.map_or(PROPOSAL_INTERVAL, |o| o.min(PROPOSAL_INTERVAL)));
        }
        self.expiry.arm(&self.config, now, oldest);
        Ok(())
    }

    /// Starts or stops the timers, as the configuration requires.
    pub(super) fn adopt_timers(&mut self, now: Timestamp) -> StoreResult<()> {
        if self.config.allow_msg_ttl {
            self.track_ttls()?;
        } else {
            self.expiry.ttls = None;
        }
        if !self.config.allow_msg_schedules {
            self.expiry.schedules = None;
        } else if self.expiry.schedules.is_none() {
            self.replay_schedules(Schedules::new(), 0, Some(now), now)?;
        }
        Ok(())
    }

    /// Builds the timer wheel for TTLs, unless the wheel exists already.
    fn track_ttls(&mut self) -> StoreResult<()> {
        if self.expiry.ttls.is_none() {
            self.expiry.ttls = Some(TimeWheel::new());
            self.rescan_ttls(0)?;
        }
        Ok(())
    }

    /// Adds the TTLs of all messages from the sequence `from` on to the timer wheel.
    pub(super) fn rescan_ttls(&mut self, from: u64) -> StoreResult<()> {
        let mut found = Vec::new();
        self.scan_headers(
            from,
            |block| block.ttls > 0,
            |seq, time, _, header| {
                if let Ok(ttl) = MessageTtl::of_header(header)
                    && let Some(expiry) = ttl.expiry(time)
                {
                    found.push((seq, expiry));
                }
            },
        )?;
        if let Some(wheel) = &mut self.expiry.ttls {
            for (seq, expiry) in found {
                wheel.insert(seq, expiry);
            }
        }
        Ok(())
    }

    fn scan_headers(
        &mut self,
        from: u64,
        wanted: impl Fn(&super::block::Block) -> bool,
        mut visit: impl FnMut(u64, Timestamp, &[u8], &[u8]),
    ) -> StoreResult<()> {
        for position in 0..self.blocks.len() {
            let Some(block) = self.blocks.get(position) else { break };
            if block.is_empty() || block.last.seq < from || !wanted(block) {
                continue;
            }

            self.load_outlines(position)?;
            let block = &self.blocks[position];
            let mut seq = from;
            while let Some(live) = block.next_live(seq) {
                seq = live + 1;
                if let Some(it) = block.outline(live).filter(|it| !it.header.is_empty()) {
                    visit(live, Timestamp::from_nanos(it.timestamp), it.subject, it.header);
                }
            }
        }
        Ok(())
    }
}

/// Whether the stream publishes a delete marker when the last message of a subject expires.
fn has_markers(config: &StreamConfig) -> bool {
    config.subject_delete_marker_ttl > 0
}
