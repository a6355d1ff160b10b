//! The passes that remove expired messages, by `max_age` and by time to live. The `timers` module
//! has their state.

use super::remove::Removal;
use crate::age::{AgeDecision, LIMITED_INTERVAL};
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::pending::timers::PROPOSAL_INTERVAL;
use crate::filter::SubjectFilter;
use crate::schedules::Schedules;
use crate::timewheel::TimeWheel;
use jetstream_api::types::MessageTtl;
use jetstream_util::time::{Now, Timestamp};

/// The maximum number of messages that one pass removes or proposes to remove. The next pass
/// follows immediately and handles the rest.
const MAX_PER_PASS: usize = 10_000;

/// When an expiry pass must be followed by another.
enum NextPass {
    /// The pass has used up its budget.
    Now,
    /// The store has messages. The value is the number of nanoseconds until the oldest message
    /// expires, if known.
    After(Option<i64>),
    /// Nothing is left to expire.
    Never,
}

impl FileStore {
    /// Runs the expiries and schedules that are due by `now`.
    pub(in crate::file) fn run_timers(&mut self, now: Now) -> StoreResult<()> {
        if self.expiry.is_pass_due(now.wall) {
            let expired = self.expire(now);
            if let Err(error) = expired {
                self.expiry.set_next_pass(now.wall.nanos().saturating_add(PROPOSAL_INTERVAL));
                if self.failed.is_some()
                    || !(matches!(error, StoreError::Io(_)) || error.is_failed_read())
                {
                    return Err(error);
                }
                // A failed read leaves the store as it was, and need not stop its writes.
                self.effects.warn(format!("Could not expire messages: {error}"));
            }
        }
        let fires = self.expiry.schedules().and_then(Schedules::next_deadline);
        if fires.is_some_and(|due| due <= now.wall) {
            self.fire_schedules(now);
        }
        Ok(())
    }

    /// Removes, or proposes to remove, messages older than `max_age`. Returns the time until the
    /// next message expires, and whether any proposal is outstanding. `left` is the remaining
    /// budget of messages, and is decremented.
    fn expire_by_age(&mut self, now: Now, left: &mut usize) -> StoreResult<(Option<i64>, bool)> {
        let mut waiting = false;
        if self.config.max_age <= 0 {
            return Ok((None, false));
        }

        let cutoff = now.wall.nanos().saturating_sub(self.config.max_age);
        let mut start = self.expiry.age_cursor();
        let mut is_at_cursor = true;
        while *left > 0
            && let Some((seq, position)) = self.find_next(&SubjectFilter::All, start)?
        {
            start = seq + 1;
            let first = self.blocks[position].first();
            if seq == first.seq && first.timestamp != 0 && first.timestamp > cutoff {
                return Ok((Some(first.timestamp.saturating_sub(cutoff)), waiting));
            }

            let (timestamp, ttl) = match self.time_and_ttl(seq, position) {
                Ok(found) => found,
                Err(error) if error.is_io() => return Ok((Some(PROPOSAL_INTERVAL), waiting)),
                // The message is corrupt, and the failed read has already recorded it as lost.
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
                    self.expiry.advance_age_cursor(start);
                    *left -= 1;
                }
                continue;
            }

            let expiry = Timestamp::from_nanos(now.wall.nanos().saturating_add(age_left));
            if self.expiry.leaves_to_stream(&self.config, expiry, now.wall) {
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
                            now.steady,
                        ))
                    }
                    Err(error) if error.is_io() => break,
                    Err(_) => {}
                }
                continue;
            }
            match self.expiry.decide_by_age(seq) {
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
        if self.maintenance.summaries.is_available(self.blocks[position].index()) {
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
    pub(in crate::file) fn remove_expired(&mut self, last: u64) -> StoreResult<()> {
        self.removable()?;
        let mut start = self.expiry.age_cursor();
        while let Some((seq, position)) = self.find_next(&SubjectFilter::All, start)?
            && seq <= last
        {
            start = seq + 1;
            match self.time_and_ttl(seq, position) {
                Ok((_, MessageTtl::Never)) => {}
                Ok(_) => self.remove_aged(seq)?,
                Err(error) if error.is_io() => return Err(error),
                // The message is corrupt, and the failed read has already recorded it as lost.
                Err(_) => {}
            }
        }
        self.tidy()
    }

    /// Removes the messages up to `last` whose time to live ends by `until`.
    pub(in crate::file) fn end_ttls(&mut self, last: u64, until: Timestamp) -> StoreResult<()> {
        self.removable()?;
        // This replica may not have applied the configuration that allows TTLs yet.
        self.track_ttls()?;
        let mut due: Vec<(u64, Timestamp)> =
            self.expiry.ttls().into_iter().flat_map(|wheel| wheel.expired(until)).collect();
        due.sort_unstable();

        for (seq, expiry) in due {
            if self.blocks.position_of(seq).is_some() {
                if seq > last {
                    continue;
                }
                match self.remove_message(seq) {
                    // If the message is corrupt, the failed read has already recorded it as lost.
                    Ok(_) | Err(StoreError::CorruptMessage { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            self.expiry.remove_ttl(seq, expiry);
        }
        self.tidy()
    }

    /// Removes the messages that expired while the store was closed, before any client can read
    /// them.
    pub(in crate::file) fn expire_at_open(&mut self, now: Now) -> StoreResult<()> {
        match self.expiry.limited(&self.config, now.wall) {
            Some(until) if self.expiry.removes_at_open(&self.config) => {
                self.expire_by_age(Now { wall: until, ..now }, &mut { usize::MAX }).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Runs one expiry pass, for `max_age` and for per-message TTLs.
    pub(in crate::file) fn expire(&mut self, now: Now) -> StoreResult<()> {
        self.expiry.disarm();
        let until = self.expiry.limited(&self.config, now.wall);
        let mut next = match until {
            Some(until) => self.expire_until(Now { wall: until, ..now })?,
            None => NextPass::After(None),
        };
        if until != Some(now.wall) && matches!(next, NextPass::After(_)) {
            next = NextPass::After(i64::try_from(LIMITED_INTERVAL.as_nanos()).ok());
        }

        match next {
            NextPass::Now => self.expiry.set_next_pass(now.wall.nanos()),
            NextPass::After(oldest) => self.expiry.arm(&self.config, now.wall, oldest),
            NextPass::Never => self.expiry.disarm(),
        }
        Ok(())
    }

    /// Expires the messages that are due by `now`, which may be earlier than the clock.
    fn expire_until(&mut self, now: Now) -> StoreResult<NextPass> {
        self.expiry.forget_proposals_of_absent(&self.blocks);
        let mut left = MAX_PER_PASS;
        let (mut oldest, mut waiting) = self.expire_by_age(now, &mut left)?;
        waiting |= self.expiry.end_age_pass(&mut self.effects, left > 0, now.wall);

        let due =
            self.expiry.due_ttls(&self.config, &mut self.effects, self.totals.last.seq, now.wall);
        for (seq, expiry) in due {
            if left == 0 {
                break;
            }
            let Some(position) = self.blocks.position_of(seq) else {
                self.expiry.remove_ttl(seq, expiry);
                continue;
            };

            if !self.expiry.leaves_to_stream(&self.config, expiry, now.wall) {
                self.remove_message(seq)?;
                self.expiry.remove_ttl(seq, expiry);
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
                    now.steady,
                ));
            }
        }
        self.tidy()?;

        if left == 0 {
            return Ok(NextPass::Now);
        }
        if self.totals.messages == 0 && !self.expiry.has_ttls() {
            return Ok(NextPass::Never);
        }

        if waiting {
            oldest = Some(oldest.map_or(PROPOSAL_INTERVAL, |o| o.min(PROPOSAL_INTERVAL)));
        }
        Ok(NextPass::After(oldest))
    }

    /// Starts or stops the timers, as the configuration requires.
    pub(in crate::file) fn adopt_timers(&mut self, now: Now) -> StoreResult<()> {
        if self.config.allow_msg_ttl {
            self.track_ttls()?;
        } else {
            self.expiry.set_ttls(None);
        }
        if !self.config.allow_msg_schedules {
            self.expiry.replace_schedules(None);
        } else if self.expiry.schedules().is_none() {
            self.replay_schedules(Schedules::new(), 0, Some(now.wall), now.wall)?;
        }
        Ok(())
    }

    /// Builds the timer wheel for TTLs, unless the wheel exists already.
    fn track_ttls(&mut self) -> StoreResult<()> {
        if self.expiry.ttls().is_none() {
            self.expiry.set_ttls(Some(TimeWheel::new()));
            self.rescan_ttls(0)?;
        }
        Ok(())
    }

    /// Adds the TTLs of all messages from the sequence `from` on to the timer wheel.
    pub(in crate::file) fn rescan_ttls(&mut self, from: u64) -> StoreResult<()> {
        let mut found = Vec::new();
        self.scan_headers(
            from,
            |block| block.ttls() > 0,
            |seq, time, _, header| {
                if let Ok(ttl) = MessageTtl::of_header(header)
                    && let Some(expiry) = ttl.expiry(time)
                {
                    found.push((seq, expiry));
                }
            },
        )?;
        if let Some(wheel) = self.expiry.ttls_mut() {
            for (seq, expiry) in found {
                wheel.insert(seq, expiry);
            }
        }
        Ok(())
    }

    fn scan_headers(
        &mut self,
        from: u64,
        wanted: impl Fn(&Block) -> bool,
        mut visit: impl FnMut(u64, Timestamp, &[u8], &[u8]),
    ) -> StoreResult<()> {
        for position in 0..self.blocks.len() {
            let Some(block) = self.blocks.get(position) else { break };
            if block.is_empty() || block.last().seq < from || !wanted(block) {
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
