//! The schedules of a file store, and `sched.db`.
//!
//! The file is written with the index file. On open, the messages stored since then are replayed.
//! Removed messages are replayed too, because a firing re-arms its schedule even if a work queue
//! has since delivered and removed the fired message.
//!
//! Therefore the file is also written when such records are removed from the disk: when a block is
//! unlinked or compacted, and when a message is erased.

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::message_table::Outline;
use crate::file::format::record::RecordKind;
use crate::file::format::scan::each_record;
use crate::filter::SubjectFilter;
use crate::message::StoredMessage;
use crate::schedules::{ScheduleSource, Schedules, ends_schedule};
use jetstream_util::time::{Now, Timestamp};

impl FileStore {
    /// Asks the stream to publish the scheduled messages that are due.
    pub(super) fn fire_schedules(&mut self, now: Now) {
        let Some(mut schedules) = self.expiry.replace_schedules(None) else { return };
        let messages = schedules.fire(now.wall, &mut StoreSource(self));
        self.expiry.replace_schedules(Some(schedules));
        for message in messages {
            self.effects.push_back(message.into_effect(self.totals.last.seq.into()));
        }
    }

    /// Installs `schedules`, which cover the sequences below `from`, and replays the later
    /// messages. Replayed schedules count from their own timestamps, and skip the times before
    /// `since` if it is set. Returns the sequences of the schedules that have ended but are still
    /// stored.
    pub(in crate::file) fn replay_schedules(
        &mut self,
        mut schedules: Schedules,
        from: u64,
        since: Option<Timestamp>,
        now: Timestamp,
    ) -> StoreResult<Vec<u64>> {
        schedules.retain(|seq| self.blocks.position_of(seq).is_some());
        let from = from.max(self.totals.first.seq);
        let replayed = self.replay_into(&mut schedules, from, since);
        schedules.arm(now);
        self.expiry.replace_schedules(Some(schedules));
        replayed
    }

    fn replay_into(
        &mut self,
        schedules: &mut Schedules,
        from: u64,
        since: Option<Timestamp>,
    ) -> StoreResult<Vec<u64>> {
        let mut ended = Vec::new();
        for position in 0..self.blocks.len() {
            let Some(block) = self.blocks.get(position) else { break };
            if block.last().seq < from || (schedules.is_empty() && block.schedules() == 0) {
                continue;
            }

            self.visit_outlines(position, from, |seq, is_live, outline| {
                let time = Timestamp::from_nanos(outline.timestamp);
                ended.extend(schedules.purged_by(outline.header));
                schedules.replay(seq, outline.subject, outline.header, time, since.unwrap_or(time));
                if !is_live {
                    schedules.remove(seq);
                }
            })?;
        }
        Ok(ended)
    }

    /// Removes the ended schedules that a crash has prevented from being purged. The stream cannot
    /// find such a schedule if a limit has displaced the fired message. On a replica, the log
    /// repeats the purges.
    pub(in crate::file) fn remove_ended_schedules(&mut self, ended: &[u64]) {
        let purges = self.config.allow_rollup_hdrs && !self.config.deny_purge;
        if purges
            && self.config.num_replicas <= 1
            && let Err(error) = ended.iter().try_for_each(|seq| self.remove_message(*seq).map(drop))
        {
            self.effects.warn(format!("Cannot remove a schedule that has fired: {error}"));
        }
    }

    /// Visits each message in a block's file from `from` on, with its sequence and whether it is
    /// live.
    fn visit_outlines(
        &mut self,
        position: usize,
        from: u64,
        mut visit: impl FnMut(u64, bool, Outline<'_>),
    ) -> StoreResult<()> {
        self.load_outlines(position)?;
        let Some(block) = self.blocks.get_mut(position) else { return Ok(()) };
        if let Some(table) = block.cached().table() {
            for (seq, outline) in table.entries().filter(|(seq, _)| *seq >= from) {
                visit(seq, block.is_live(seq), outline);
            }
            return Ok(());
        }

        let content = block.content()?;
        let mut next = from;
        each_record(&content, block.file().hash(), |raw, bytes| {
            if raw.kind == RecordKind::Message
                && raw.seq >= next
                && let Some(subject) = bytes.get(raw.subject.clone())
                && let Some(header) = bytes.get(raw.header.clone())
            {
                next = raw.seq.saturating_add(1);
                let outline =
                    Outline { timestamp: raw.timestamp, len: raw.len as u64, subject, header };
                visit(raw.seq, block.is_live(raw.seq), outline);
            }
        });
        Ok(())
    }
}

struct StoreSource<'a>(&'a mut FileStore);

impl ScheduleSource for StoreSource<'_> {
    fn message(&mut self, sequence: u64) -> StoreResult<Option<StoredMessage>> {
        let loaded = crate::Store::load_unless_lost(self.0, sequence.into())?;
        let Some(schedule) = loaded else { return Ok(None) };

        // A repair, or the file of a Go server that was once killed, may bring back a cancelled
        // schedule. Firing that schedule would purge the message that cancelled it.
        if self.0.subjects.find(schedule.subject()).is_some_and(|info| info.total > 1)
            && let Some(last) = self.last_message(schedule.subject())?
            && last.sequence() > schedule.sequence()
            && ends_schedule(last.header())
        {
            return Ok(None);
        }
        Ok(Some(schedule))
    }

    fn last_message(&mut self, subject: &[u8]) -> StoreResult<Option<StoredMessage>> {
        self.0.last_message(&SubjectFilter::new(subject))
    }
}
