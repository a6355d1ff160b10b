//! Limits by count and size.
//!
//! A removal by a limit needs no tombstone, because opening the store enforces the limits again.
//! The limits then remove the same messages only if nothing has made room in the meantime, so the
//! tombstones must be durable before any operation that makes room. A tombstone that directly
//! follows the displacing message becomes durable with that message, whereas a later tombstone
//! needs a sync before and after it. `Displacements` chooses between the two.
//!
//! Invariant: if a failed read has postponed removals, no new message and no requested removal is
//! processed before them. Otherwise the limits would remove different messages than on a replica
//! whose read succeeded.

use super::remove::Removal;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::contents::subjects::{LAST_BLOCK_IS_BOUND, PriorSubjectState};
use crate::file::write::append::Placement;
use crate::filter::SubjectFilter;
use crate::limits::{Admission, Limits, StreamUsage, limit, removing_subject_limit};
use crate::{DiscardNewCheck, NewMessage, StoreEffect};
use jetstream_api::config::DiscardPolicy;
use jetstream_api::headers;

/// The maximum number of messages that a lowered limit removes one by one; more are removed in one
/// scan.
const MAX_REMOVED_SINGLY: u64 = 1_000;

impl FileStore {
    /// Checks a message against the limits of a stream that discards new messages. Returns `true`
    /// if the message replaces the oldest message of its subject.
    pub(in crate::file) fn admit(
        &mut self,
        message: &NewMessage<'_>,
        len: u64,
        check: DiscardNewCheck,
    ) -> StoreResult<bool> {
        if self.config.discard != DiscardPolicy::New || check == DiscardNewCheck::Skip {
            return Ok(false);
        }

        let of_subject = if self.config.max_msgs_per_subject > 0 && !message.subject.is_empty() {
            self.subjects.find(message.subject).map_or(0, |info| info.total)
        } else {
            0
        };
        let held =
            StreamUsage { messages: self.totals.messages, bytes: self.totals.bytes, of_subject };
        let admission = Admission::check(&self.config, held, message.header, len)?;
        admission.confirm(|| match self.first_of_subject(message.subject)? {
            Some(seq) => self.record_len(seq),
            None => Ok(0),
        })
    }

    /// Returns whether displaced messages must get their tombstones immediately.
    ///
    /// With both a byte limit and a per-subject limit, a message that replaces a larger message
    /// makes room, so recovery could not tell which messages `max_bytes` had removed. With both a
    /// message limit and a per-subject limit, a Go server that takes over after a kill would count
    /// replaced messages against `max_msgs`, and would remove live messages.
    pub(in crate::file) fn records_displacements(&self) -> bool {
        let Limits { messages, bytes, per_subject } = Limits::of(&self.config);
        (messages > 0 || bytes > 0) && per_subject > 0
    }

    /// Writes tombstones for the messages that the last message has displaced, if the tombstones
    /// are required or let a later removal avoid its syncs. `had_unrecorded` is
    /// `Displacements::has_unrecorded` before that message.
    pub(in crate::file) fn record_displacements(
        &mut self,
        had_unrecorded: bool,
    ) -> StoreResult<()> {
        if self.records_displacements() || (!had_unrecorded && self.takes_spare_tombstones()) {
            self.append_tombstones_of_displaced(Placement::WithLastMessage)?;
            self.displacements.has_unrecorded = had_unrecorded;
        }
        Ok(())
    }

    /// Returns whether the displaced messages may get optional tombstones, and subtracts them from
    /// the remaining number. Returns `false` if the disk is nearly full.
    fn takes_spare_tombstones(&mut self) -> bool {
        let blocks =
            self.maintenance.displaced.iter().filter_map(|it| self.blocks.position_of_block(*it));
        let count = blocks.map(|position| self.blocks[position].displaced().len()).sum();
        self.room.is_ample() && self.displacements.take_spare(count)
    }

    /// Performs the removals that a failed read has postponed, in the same order as recovery would.
    pub(in crate::file) fn enforce_overdue_limits(&mut self) -> StoreResult<()> {
        if !self.overdue_limits.clear() {
            return Ok(());
        }
        self.removable()?;
        self.enforce_per_subject_everywhere()
            .and_then(|()| self.enforce_stream_limits())
            .inspect_err(|error| self.overdue_limits.set(error.clone()))?;

        self.tidy()?;
        // Write the tombstones now. Otherwise the next message would write them before the change
        // that caused the removals is durable.
        if self.records_displacements() { self.bury_displaced() } else { Ok(()) }
    }

    /// Enforces the per-subject limit after a message was stored on `subject`.
    pub(in crate::file) fn enforce_per_subject_on(
        &mut self,
        subject: &[u8],
        before: PriorSubjectState,
    ) -> StoreResult<()> {
        let Some(max) = removing_subject_limit(&self.config) else { return Ok(()) };
        if before.messages < max {
            return Ok(());
        }
        // The subject's only previous message is its oldest message, and its sequence is known.
        if before.messages == 1 && before.last != 0 && before.last != LAST_BLOCK_IS_BOUND {
            self.remove_one(before.last, Removal::Limit)?;
            return Ok(());
        }
        self.enforce_per_subject(subject)
    }

    /// Removes the oldest messages of a subject until the subject is within its limit.
    pub(in crate::file) fn enforce_per_subject(&mut self, subject: &[u8]) -> StoreResult<()> {
        let Some(max) = removing_subject_limit(&self.config) else { return Ok(()) };
        while self.subjects.find(subject).is_some_and(|info| info.total > max) {
            if !self.remove_oldest_of(subject)? {
                break;
            }
        }
        Ok(())
    }

    /// Removes the oldest message of a subject that is above its limit. Returns whether a message
    /// was removed.
    pub(in crate::file) fn remove_oldest_of(&mut self, subject: &[u8]) -> StoreResult<bool> {
        let Some(seq) = self.first_of_subject(subject)? else { return Ok(false) };

        // The lookup may have found older messages to be corrupt, which may already satisfy the
        // limit.
        let held = self.subjects.find(subject).map_or(0, |info| info.total);
        if removing_subject_limit(&self.config).is_none_or(|max| held <= max) {
            return Ok(false);
        }
        self.remove_one(seq, Removal::Limit)
    }

    /// Removes the oldest messages that exceed the stream's limits. A stream that discards new
    /// messages keeps its messages, even if they exceed a lowered limit.
    pub(in crate::file) fn enforce_stream_limits(&mut self) -> StoreResult<()> {
        if self.config.discard != DiscardPolicy::Old {
            return Ok(());
        }
        self.enforce_max_messages()?;
        self.enforce_max_bytes()
    }

    /// Removes the oldest messages until the stream is within `max_msgs`.
    fn enforce_max_messages(&mut self) -> StoreResult<()> {
        let Some(max) = limit(self.config.max_msgs) else { return Ok(()) };
        while self.totals.messages > max {
            let excess = self.totals.messages - max;
            if !self.remove_front(|messages, _| messages <= excess)? {
                break;
            }
        }
        Ok(())
    }

    /// Removes the oldest messages until the stream is within `max_bytes`.
    fn enforce_max_bytes(&mut self) -> StoreResult<()> {
        let Some(max) = limit(self.config.max_bytes) else { return Ok(()) };
        while self.totals.bytes > max {
            let excess = self.totals.bytes - max;
            if !self.remove_front(|_, bytes| bytes <= excess)? {
                break;
            }
        }
        Ok(())
    }

    /// Removes the whole first block if `whole` accepts its messages and bytes, else the first
    /// message. Returns false if there is nothing to remove.
    fn remove_front(&mut self, whole: impl Fn(u64, u64) -> bool) -> StoreResult<bool> {
        let Some(position) = self.blocks.iter().position(|block| !block.is_empty()) else {
            return Ok(false);
        };
        let block = &self.blocks[position];
        if position + 1 < self.blocks.len() && whole(block.messages(), block.bytes()) {
            let (messages, bytes) = self.empty_block(position, Removal::Limit)?;
            self.effects.push_back(StoreEffect::RemovedMany { messages, bytes });
            return Ok(true);
        }
        let seq = block.first().seq;
        let before = self.totals.messages;
        // A message that turned out to be corrupt has left the totals, so it counts as removed too.
        Ok(self.remove_one(seq, Removal::Limit)? || self.totals.messages < before)
    }

    /// Enforces the per-subject limit on all subjects, for example after the limit was lowered.
    pub(in crate::file) fn enforce_per_subject_everywhere(&mut self) -> StoreResult<()> {
        self.enforce_on_all_subjects(MAX_REMOVED_SINGLY)
    }

    /// Removes the replaced messages that recovery has found. Consumers need no notification of
    /// each removal, so this always uses the scan, which needs only the summaries.
    pub(in crate::file) fn enforce_per_subject_at_open(&mut self) -> StoreResult<()> {
        self.remove_displaced_by_rollups()?;
        self.enforce_on_all_subjects(0)
    }

    /// With `discard_new_per_subject`, the Go server and releases before 0.5 let a rollup displace
    /// a message of a full subject without a tombstone. No limit removes that message again.
    fn remove_displaced_by_rollups(&mut self) -> StoreResult<()> {
        let Some(max) = limit(self.config.max_msgs_per_subject) else { return Ok(()) };
        if !self.config.allow_rollup_hdrs || removing_subject_limit(&self.config).is_some() {
            return Ok(());
        }
        let mut over: Vec<(u32, Box<[u8]>)> = Vec::new();
        self.subjects.iter_ordered(|subject, info| {
            if info.total > max {
                over.push((info.last_block, subject.into()));
            }
            true
        });

        over.sort_unstable();
        for (_, subject) in over {
            let Some(seq) = self.last_of_subject(&subject)? else { continue };
            let last = self.load_message(seq)?;
            if !last.is_some_and(|last| headers::has_value(last.header(), headers::ROLLUP)) {
                continue;
            }
            while self.subjects.find(&subject).is_some_and(|info| info.total > max)
                && let Some(oldest) = self.first_of_subject(&subject)?
                && self.remove_one(oldest, Removal::Limit)?
            {}
        }
        self.bury_displaced()
    }

    fn enforce_on_all_subjects(&mut self, max_singly: u64) -> StoreResult<()> {
        let Some(max) = removing_subject_limit(&self.config) else { return Ok(()) };
        let mut excess = 0;
        let mut first_block = u32::MAX;
        let mut over: Vec<(u32, Box<[u8]>)> = Vec::new();
        self.subjects.iter_ordered(|subject, info| {
            if info.total > max {
                excess += info.total - max;
                first_block = first_block.min(info.first_block);
                if excess <= max_singly {
                    over.push((info.first_block, subject.into()));
                }
            }
            true
        });

        if excess > max_singly {
            return self.remove_excess(max, excess, first_block);
        }
        // Process the subjects in the order of their first blocks. In subject order, each subject
        // would load a block that the previous subject has evicted.
        over.sort_unstable();
        for (_, subject) in over {
            self.enforce_per_subject(&subject)?;
        }
        self.tidy()
    }

    /// Removes the `excess` oldest messages of the subjects that have more than `max` messages. One
    /// scan costs less than a lookup for each message. No block below `first_block` has such a
    /// subject.
    fn remove_excess(&mut self, max: u64, excess: u64, first_block: u32) -> StoreResult<()> {
        let (mut messages, mut bytes) = (0, 0);
        let mut next = self.totals.first.seq;
        while messages < excess
            && let Some((seq, position)) = self.find_next(&SubjectFilter::All, next)?
        {
            let block = &self.blocks[position];
            if block.index() < first_block {
                next = block.last().seq + 1;
                continue;
            }

            next = seq + 1;
            self.load_outlines(position)
                .inspect_err(|_| self.effects.report_many(messages, bytes))?;
            let Some(outline) = self.blocks[position].outline(seq) else { continue };
            if self.subjects.find(outline.subject).is_some_and(|info| info.total > max)
                && let Some(removed) = self.take_out(seq, Removal::Limit)?
            {
                messages += 1;
                bytes += removed.bytes;
            }
        }
        self.effects.report_many(messages, bytes);
        self.tidy()
    }
}
