//! Purge, compact and truncate.

use std::collections::VecDeque;

use bytes::Bytes;

use super::remove::Removal;
use crate::deletes::DeleteBlock;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::costs::COST_OF_SEEK;
use crate::file::block::loaded_search::visit_matches;
use crate::file::block::{Block, Mark};
use crate::file::cold::index_search::SearchPlan;
use crate::file::contents::subjects::{Candidate, MAX_REQUESTED, MatchCount};
use crate::file::contents::totals::Totals;
use crate::file::directory::store_files::{StoreFiles, file_is_compressed};
use crate::file::format::files::{disk_error, numbered, read_block, replace_block};
use crate::file::format::index_db::{IndexedSubject, IndexedSubjects};
use crate::file::format::record::{EMPTY_RECORD_LEN, NewRecord, RecordKind};
use crate::file::format::scan::each_record;
use crate::file::pending::reclaimer::{Reclaimer, URGENT_BYTES};
use crate::filter::SubjectFilter;
use crate::limits::MAX_PURGED_QUICKLY;
use crate::purge_list::PurgeList;
use crate::{PurgeRequest, StoreEffect};
use jetstream_api::config::StoreCompression;
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_disk::{DiskJob, remove_dir_if_exists, write_new};
use jetstream_util::time::{Now, Timestamp};

/// A purge of more than this many messages from the start of a stream drops whole blocks. Dropping
/// blocks needs no tombstones, for which a full disk would have no space.
const MAX_PURGED_SINGLY: u64 = 1_000;
/// A purge of more than this many messages from one block reads the block's table instead of the
/// messages' records.
const MAX_READ_SINGLY: usize = 8;
/// Like [`MAX_READ_SINGLY`], for a block that has no table and must be loaded instead.
const MAX_READ_WITHOUT_TABLE: usize = 128;

impl FileStore {
    /// Removes everything; the next message gets `next`, or one past the last sequence.
    ///
    /// A new block with a tombstone for the last sequence is synced in a new directory, which then
    /// replaces the message directory: after a crash either all messages are there or none. The
    /// slow disk work runs in a sync, which has started when this returns.
    ///
    /// On a full disk, the oldest blocks are removed first to make room, and the purge completes at
    /// once. That also clears the full-disk failure, since the unwritten data is purged.
    pub(super) fn purge_to(&mut self, next: Option<u64>) -> StoreResult<u64> {
        self.check_open()?;
        // The call of `writable` below reports a failure.
        let _ = self.settle_purge();
        if self.failed.can_retry()
            && matches!(self.failed.error(), Some(StoreError::Exhausted(_)))
            && let Err(error @ StoreError::Exhausted(_)) = self.write_again()
        {
            // The store lacks file descriptors. A purge frees only disk space, so it cannot help.
            return Err(error);
        }
        self.keep_ids_of_all_blocks();
        let mut is_full = match self.writable() {
            Ok(()) => false,
            Err(error) if error.is_passing() => true,
            Err(error) => return Err(error),
        };

        let Totals { messages: held, mut last, .. } = self.totals;
        if let Some(next) = next.filter(|next| *next > last.seq + 1) {
            last.seq = next - 1;
        }
        let index = match self.blocks.back() {
            None => self.maintenance.next_block_index,
            Some(block) => block.index().checked_add(1).ok_or(StoreError::NoMessageBlock)?,
        };
        let before = std::mem::replace(&mut self.totals.last, last);

        let mut redo_meta = false;
        if is_full && self.settle_sync().is_err() {
            // Drop the failing sync, which would block the purge.
            redo_meta = self.syncs.give_up();
        }

        let mut swapped = self.swap_directory(index, last);
        if !is_full
            && let Err(error @ StoreError::Exhausted(_)) = &swapped
            && self.files.discard_staged(index)
        {
            self.totals.last = before;
            return Err(error.clone());
        }
        if swapped.as_ref().is_err_and(StoreError::is_passing) {
            is_full = true;
            let _ = self.settle_sync();
            self.rescue_ids();
            let _ =
                remove_dir_if_exists(self.files.disk().as_ref(), &self.files.paths().new_msgs());
            swapped = self.purge_first_blocks().and_then(|()| self.swap_directory(index, last));
        }
        match swapped {
            Ok(block) => {
                self.blocks.clear();
                self.blocks.push_back(block);
            }
            Err(error) => {
                self.totals.last = before;
                return Err(self.fail(error));
            }
        }

        let Totals { messages, bytes, .. } = self.totals;
        self.totals = Totals {
            messages: 0,
            bytes: 0,
            first: Mark { seq: last.seq + 1, timestamp: Timestamp::ZERO.nanos() },
            last,
        };
        self.subjects.clear();
        self.expiry.clear();
        self.maintenance.forget_all_blocks(index);
        self.reclaimer = Reclaimer::default();
        self.index = Default::default();
        self.index.mark_stale();
        self.clear_failure();
        self.overdue_limits.clear();
        self.displacements.renew();
        self.effects.report_many(messages, bytes);

        if is_full {
            self.settle_sync()?;
        }
        if redo_meta {
            self.change_meta()?;
        }
        Ok(held)
    }

    /// Makes the purge save the message ids of all blocks before it removes their files.
    pub(super) fn keep_ids_of_all_blocks(&mut self) {
        if self.failed.is_none()
            && self.blocks.back().is_some_and(|it| self.may_have_recent_ids(it))
        {
            // The ids are read from the files. The store remembers any error.
            let _ = self.flush_last();
        }
        for block in self.blocks.iter() {
            if self.may_have_recent_ids(block) {
                self.ids.keep_block(&self.files, block);
            }
        }
    }

    fn swap_directory(&mut self, index: u32, last: Mark) -> StoreResult<Block> {
        let staging = self.files.paths().new_msgs();
        let old = self.files.paths().purged();
        let disk = self.files.disk().clone();
        let failed = |action: &str, path: &std::path::Path| {
            let action = action.to_owned();
            let path = path.to_path_buf();
            move |error: std::io::Error| disk_error(&action, &path, &error)
        };

        remove_dir_if_exists(disk.as_ref(), &staging).map_err(failed("remove", &staging))?;
        disk.create_dir_all(&staging).map_err(failed("create", &staging))?;
        let mut swap = DiskJob::default();
        let mut key = None;
        if let Some((new_key, content)) = self.keys.generate_key(&self.config.name, index) {
            // The job syncs the key, so that the shard does not wait for the disk.
            let path = staging.join(format!("{index}.key.tmp"));
            write_new(disk.as_ref(), &path, &content).map_err(failed("write", &path))?;
            swap.sync_named(disk.clone(), path.clone());
            swap.rename(disk.clone(), path, staging.join(format!("{index}.key")));
            key = Some(new_key);
        }
        // The block is renamed last, because its final name tells recovery to finish the purge.
        let mut block = self.create_block_in(&staging, index, "blk.tmp", key)?;
        if last.seq > 0 {
            let record = NewRecord::tombstone(last.seq, last.timestamp);
            block.append(&record, self.cache.spare_tails()).ok_or(StoreError::MessageTooLarge)?;
        }
        let path = staging.join(format!("{index}.blk.tmp"));
        block.write_pending(disk.as_ref(), &path).map_err(failed("write", &path))?;

        if let Some(content) = self.sources.content(&self.totals) {
            // Save the source positions, because the messages that record them are about to be
            // purged.
            swap.replace_if_room(disk.clone(), self.files.paths().sources_db(), content);
        }
        let since = self.ids_since();
        self.ids.save(&self.files, &mut self.keys, since, &mut swap);
        if let Some(file) = block.file().handle() {
            swap.sync_file(file.clone(), path.clone());
        }
        block.file_mut().take_unsynced();
        swap.rename(disk.clone(), path, staging.join(format!("{index}.blk")));
        swap.sync_dir(disk.clone(), staging.clone());
        swap.remove_dir(disk.clone(), old.clone());
        // This must be durable before the old directory is moved away. From here on, recovery
        // finishes the purge.
        swap.sync_dir(disk.clone(), self.files.paths().dir.clone());
        swap.rename_or_remove(disk.clone(), self.files.paths().msgs.clone(), old);
        swap.rename(disk.clone(), staging, self.files.paths().msgs.clone());
        swap.sync_dir(disk, self.files.paths().dir.clone());

        self.syncs.start_purge(swap, last.seq);
        Ok(block)
    }

    /// Removes the messages that `request` selects.
    pub(in crate::file) fn purge_request(&mut self, request: &PurgeRequest) -> StoreResult<u64> {
        let before = self.totals.bytes;
        let messages = self.remove_requested(request)?;
        if before.saturating_sub(self.totals.bytes) >= URGENT_BYTES {
            self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
        }
        Ok(messages)
    }

    fn remove_requested(&mut self, request: &PurgeRequest) -> StoreResult<u64> {
        self.removable()?;
        let below = request.below.get();
        if below == 1 {
            return Ok(0);
        }
        if request.filter.is_all() {
            if below > 1 {
                return self.compact_to(below);
            }
            if request.keep == 0 {
                return self.purge_all();
            }
        }

        let MatchCount { total, subjects, blocks } =
            self.subjects.count_matches(&self.totals, &request.filter);
        let wanted = match total {
            Some(total) => total.saturating_sub(request.keep),
            None if request.keep > 0 => 0,
            None => u64::MAX,
        };
        if wanted == 0 {
            return Ok(0);
        }
        if request.filter.is_all()
            && wanted > MAX_PURGED_SINGLY
            && let Some(first_kept) = self.blocks.nth_live(wanted)
        {
            return self.compact_to(first_kept);
        }

        let candidates = match &request.filter {
            SubjectFilter::Wildcard(_) | SubjectFilter::Any(_) if subjects <= MAX_REQUESTED => {
                Some(self.subjects.candidates(&self.meter, &request.filter)?)
            }
            _ => None,
        };
        let search = (&request.filter, candidates.as_deref());
        let why = self.removal_for(request, wanted);

        let (mut messages, mut bytes) = (0u64, 0u64);
        let mut last_removed = 0u64;
        let mut listed = PurgeList::new(self.totals.messages);
        let mut position = self.blocks.partition_point(|block| block.index() < *blocks.start());
        let Totals { messages: mut held, first, .. } = self.totals;
        // The matches that turn out to be corrupt, each recorded at the lowest sequence that it can
        // have. They count towards `wanted`. Otherwise, messages that must be kept would be removed
        // in their place.
        let mut lost: Vec<u64> = Vec::new();
        'blocks: while messages < wanted
            && let Some(block) = self.blocks.get(position).filter(|b| blocks.contains(&b.index()))
            && (below == 0 || block.first().seq < below)
        {
            let found = self.matches_in_block(position, search, below, wanted - messages);
            for seq in found.inspect_err(|_| self.effects.report_many(messages, bytes))? {
                if request.keep > 0 && self.totals.messages + messages != held {
                    // If the store could not recount its subjects, the store has failed.
                    self.removable()?;
                    held = self.totals.messages + messages;
                    let left = self
                        .subjects
                        .count_matches(&self.totals, &request.filter)
                        .total
                        .unwrap_or(0);
                    let count = total.unwrap_or(0).saturating_sub(messages + left) as usize;
                    lost = self.lost.sequences().range(first.seq..).take(count).copied().collect();
                }
                if messages + lost.partition_point(|it| *it < seq) as u64 >= wanted {
                    break 'blocks;
                }

                let taken = self.take_out(seq, why);
                if let Some(removed) =
                    taken.inspect_err(|_| self.effects.report_many(messages, bytes))?
                {
                    messages += 1;
                    bytes += removed.bytes;
                    last_removed = seq;
                    listed.push(seq, &removed.subject);
                }
            }
            // A removal may append a block but never drops one, so `position` stays valid.
            position += 1;
        }

        match messages {
            0 => {}
            1 => {
                let (sequence, subject) = listed.pop().unwrap_or_else(|| {
                    let filter = request.filter.as_subject().unwrap_or_default();
                    (StreamSequence::new(last_removed), Bytes::copy_from_slice(filter))
                });
                self.effects.push_back(StoreEffect::Removed { sequence, subject, bytes });
            }
            _ => self.effects.push_back(StoreEffect::RemovedMany { messages, bytes }),
        }
        self.effects.extend(listed.finish());
        self.tidy()?;
        Ok(messages)
    }

    /// Chooses how a purge removes up to `count` messages. If a purge keeps the newest messages, as
    /// a rollup does, a power loss that loses those messages must also undo the purge.
    fn removal_for(&mut self, request: &PurgeRequest, count: u64) -> Removal {
        let keeps_newest = request.keep > 0 || request.below.get() == self.totals.last.seq;
        // On a full disk, the store erases records in place instead of writing their tombstones.
        // That is not possible for dependent tombstones.
        if !keeps_newest || !self.room.is_ample() || self.failed.is_some() {
            return Removal::Request;
        }
        if count <= MAX_PURGED_SINGLY {
            return Removal::Replacement;
        }
        self.sync_displacing();
        Removal::Request
    }

    /// Syncs the newest messages of a stream at its limits, before a large purge that keeps those
    /// messages. A dependent tombstone must be in the same block as the message that replaces
    /// the removed message, and a large purge has too many tombstones for one block.
    fn sync_displacing(&mut self) {
        if self.syncs.has_unsynced_displacement() {
            // The store remembers any error. Continue, because the purge may free the missing
            // space.
            let _ = self.sync_now();
        }
    }

    /// Runs the searches of a purge in advance, if the purge removes only a few messages of one
    /// subject. For any other purge, a quick read gives up.
    pub(in crate::file) fn search_for_purge(&mut self, request: &PurgeRequest) -> StoreResult<()> {
        let filter = &request.filter;
        if !matches!(filter, SubjectFilter::Literal(_)) {
            return self.meter.spend_slowly(0);
        }
        let MatchCount { total, blocks, .. } = self.subjects.count_matches(&self.totals, filter);
        let mut left = total.map_or(u64::MAX, |total| total.saturating_sub(request.keep));
        if left > MAX_PURGED_QUICKLY || self.displacements.has_unrecorded || self.failed.is_some() {
            return self.meter.spend_slowly(0);
        }
        self.prepare_key(left * EMPTY_RECORD_LEN as u64)?;

        let mut position = self.blocks.partition_point(|block| block.index() < *blocks.start());
        while left > 0 && self.blocks.get(position).is_some_and(|it| blocks.contains(&it.index())) {
            self.index_for_purge(position, filter)?;
            let found = self.matches_in_block(position, (filter, None), 0, left)?.len() as u64;
            if self.blocks[position].cached().loaded().is_none() {
                self.meter.spend(found * COST_OF_SEEK)?;
            }
            left -= found;
            position += 1;
        }

        // Also prepare the search for the first remaining match, which is reported to consumers
        // after the purge.
        if let Some(last) = self.blocks.position_of_block(*blocks.end()) {
            self.index_for_purge(last, filter)?;
        }
        Ok(())
    }

    /// Prepares a block for the searches of one subject's purge. A loaded block gets its subject
    /// index, because the purge would otherwise scan the block several times.
    fn index_for_purge(&mut self, position: usize, filter: &SubjectFilter) -> StoreResult<()> {
        if self.blocks[position].is_empty() {
            return Ok(());
        }
        let plan = self.prepare_search(position, filter, None)?;
        self.blocks.pay_for_index(&self.meter, position)?;
        if plan == SearchPlan::Loaded
            && let Some(loaded) = self.blocks[position].cached_mut().loaded_mut()
        {
            loaded.count_subjects();
        }
        Ok(())
    }

    /// Returns whether to write a tombstone for each message below `seq`. Otherwise a purge unlinks
    /// or replaces files, and needs syncs even to survive a crash of the process.
    fn purges_singly(&self, seq: u64) -> bool {
        let (mut messages, mut bytes) = (0, 0);
        for block in self.blocks.iter().take_while(|block| block.first().seq < seq) {
            messages += block.messages() - block.live_from(seq);
            if block.last().seq < seq {
                bytes += block.bytes();
            }
        }
        messages < self.displacements.max_spare.min(MAX_PURGED_SINGLY)
            && bytes <= URGENT_BYTES
            && self.failed.is_none()
            && !self.overdue_limits.is_overdue()
            && self.unreadable.is_none()
            && self.files.has_ample_room()
    }

    /// Removes the messages below `seq` with a tombstone for each.
    fn purge_singly(&mut self, seq: u64, why: Removal) -> StoreResult<u64> {
        let (mut messages, mut bytes) = (0, 0);
        let mut listed = PurgeList::new(self.totals.messages);
        let mut next = 0;
        let removed = loop {
            let mut blocks = self.blocks.range(self.blocks.position_at_or_after(next)..);
            let Some(found) = blocks.find_map(|it| it.next_live(next)).filter(|it| *it < seq)
            else {
                break Ok(());
            };
            next = found + 1;
            match self.take_out(found, why) {
                Ok(Some(removed)) => {
                    messages += 1;
                    bytes += removed.bytes;
                    listed.push(found, &removed.subject);
                }
                Ok(None) => {}
                Err(error) => break Err(error),
            }
        };
        self.effects.report_many(messages, bytes);
        removed?;
        self.effects.extend(listed.finish());
        self.tidy().map(|()| messages)
    }

    /// Removes all messages.
    pub(in crate::file) fn purge_all(&mut self) -> StoreResult<u64> {
        self.check_open()?;
        let end = self.totals.last.seq + 1;
        if self.totals.messages == 0
            || self.displacements.has_unrecorded
            || !self.purges_singly(end)
        {
            return self.purge_to(None);
        }
        let held = self.totals.messages;
        if self.purge_singly(end, Removal::Request).is_err() {
            // Fall back to replacing the message directory, which works without reading any block.
            self.purge_to(None)?;
        }
        Ok(held)
    }

    /// Returns up to `max` of the first matches in a block. If `below` is not 0, returns only
    /// sequences below it.
    fn matches_in_block(
        &mut self,
        position: usize,
        (filter, candidates): (&SubjectFilter, Option<&[Candidate]>),
        below: u64,
        max: u64,
    ) -> StoreResult<Vec<u64>> {
        let mut found = Vec::new();
        if self.blocks[position].is_empty() {
            return Ok(found);
        }

        if filter.is_all() && self.is_remote(position) {
            let block = &self.blocks[position];
            let live = std::iter::successors(block.next_live(0), |seq| block.next_live(seq + 1));
            let live = live.take_while(|seq| below == 0 || *seq < below);
            return Ok(live.take(usize::try_from(max).unwrap_or(usize::MAX)).collect());
        }

        let prepared = if filter.is_all() {
            // No index lists the messages without a subject.
            self.load_block(position).map(|()| SearchPlan::Loaded)?
        } else {
            self.prepare_search(position, filter, candidates)?
        };
        match prepared {
            SearchPlan::RuledOut => return Ok(found),
            SearchPlan::Listed => return self.listed_for_purge(position, below, max),
            SearchPlan::Loaded => {}
        }

        let block = &mut self.blocks[position];
        let sequences = block.first().seq..if below == 0 { u64::MAX } else { below };
        let Some(loaded) = block.cached_mut().loaded_mut() else { return Ok(found) };
        visit_matches(loaded, filter, sequences, &self.meter, |seq| {
            found.push(seq);
            (found.len() as u64) < max
        });
        Ok(found)
    }

    /// Implements [`FileStore::matches_in_block`] with the matches from the block's index.
    fn listed_for_purge(&mut self, position: usize, below: u64, max: u64) -> StoreResult<Vec<u64>> {
        let block = &self.blocks[position];
        let listed = block.listed_from(0).take_while(|seq| below == 0 || *seq < below);
        let found = Vec::from_iter(listed.take(usize::try_from(max).unwrap_or(usize::MAX)));

        let has_table = self.maintenance.summaries.has(block.index());
        let most = if has_table { MAX_READ_SINGLY } else { MAX_READ_WITHOUT_TABLE };
        let Some(&first) = found.first() else { return Ok(found) };
        // Without the table, removing a compressed message loads the block.
        if found.len() > most
            || !(block.has_tail_from(first) || self.cold().can_read_cold(position, first))
        {
            self.load_outlines(position)?;
        }
        Ok(found)
    }

    /// Removes everything below `seq`.
    pub(in crate::file) fn compact_to(&mut self, seq: u64) -> StoreResult<u64> {
        self.removable()?;
        if seq == 0 {
            return self.purge_to(None);
        }
        // An empty stream that has used all sequences begins after the last one.
        if seq > MAX_SEQUENCE + 1 {
            return Err(StoreError::SequencesExhausted);
        }
        if seq == self.totals.last.seq + 1 {
            return self.purge_all();
        }
        if seq > self.totals.last.seq {
            return self.purge_to(Some(seq));
        }
        if self.totals.messages == 0 || seq <= self.totals.first.seq {
            return Ok(0);
        }

        if self.purges_singly(seq) {
            let keeps_only_last = seq == self.totals.last.seq && self.room.is_ample();
            let why = if keeps_only_last { Removal::Replacement } else { Removal::Request };
            return self.purge_singly(seq, why);
        }

        self.prepare_request()?;
        self.sync_displacing();
        let (mut messages, mut bytes) = (0, 0);
        let mut position = 0;
        while let Some(block) = self.blocks.get(position)
            && block.last().seq < seq
        {
            if !block.is_empty() {
                let emptied = self.empty_block(position, Removal::Request);
                let (gone, size) =
                    emptied.inspect_err(|_| self.effects.report_many(messages, bytes))?;
                messages += gone;
                bytes += size;
                self.syncs.record_purged_block();
            }
            position += 1;
        }

        if let Some(block) = self.blocks.get(position)
            && block.first().seq < seq
            && !block.is_empty()
        {
            let removed = self.remove_head(position, seq);
            let (gone, size) =
                removed.inspect_err(|_| self.effects.report_many(messages, bytes))?;
            messages += gone;
            bytes += size;
        }

        self.totals.select_first(&self.blocks);
        if self.totals.messages > 0 {
            let position = self.blocks.position_of(self.totals.first.seq).unwrap_or_default();
            // A timestamp that cannot be read now is looked up on demand.
            let _ = self.refresh_first_time(position);
            self.totals.select_first(&self.blocks);
        }

        self.effects.report_many(messages, bytes);
        self.tidy()?;
        Ok(messages)
    }

    /// Removes the messages of one block that are below `seq`. Writes a tombstone for each message,
    /// or rewrites the block if most of it is removed.
    fn remove_head(&mut self, position: usize, seq: u64) -> StoreResult<(u64, u64)> {
        if !self.is_remote(position) {
            self.load_block(position)?;
        }
        let block = &self.blocks[position];
        let index = block.index();
        let goes = block.messages() - block.live_from(seq);
        let rewrite = block.file().raw_len() > 2 << 20
            && !block.file().is_remote()
            && goes * 2 > block.messages()
            && self.files.has_ample_room();

        let (mut messages, mut bytes) = (0, 0);
        let mut unburied = Vec::new();
        while let Some(block) = self.blocks.get(position)
            && let Some(first) = block.next_live(block.first().seq)
            && first < seq
        {
            let removal = if rewrite { Removal::Replay } else { Removal::Request };
            match self
                .take_out(first, removal)
                .inspect_err(|_| self.effects.report_many(messages, bytes))?
            {
                Some(removed) => {
                    messages += 1;
                    bytes += removed.bytes;
                    if rewrite {
                        unburied.push(first);
                    }
                }
                None if self.blocks.get(position).is_some_and(|b| b.is_live(first)) => break,
                None => {}
            }
        }

        if rewrite {
            // These removals have no tombstones, so the rewrite must be durable before anything
            // relies on it, and the files of dropped blocks must be gone first.
            self.tidy()?;
            self.sync_now()?;
            if let Some(position) = self.blocks.position_of_block(index) {
                match self.rewrite_live(position) {
                    Err(error) if error.is_passing() => {
                        let timestamp = self.totals.last.timestamp;
                        for seq in unburied {
                            self.append_tombstone(seq, timestamp)?;
                        }
                    }
                    rewritten => rewritten?,
                }
                self.sync_names()?;
            }
        }
        Ok((messages, bytes))
    }

    /// Removes everything above `seq`, which becomes the last sequence.
    pub(in crate::file) fn truncate_to(&mut self, seq: u64, now: Now) -> StoreResult<()> {
        self.writable()?;
        self.settle_sync()?;
        self.lost.give_up(&self.files, &mut self.effects, seq.saturating_add(1), u64::MAX);
        // The sequences above `seq` will be reused for new messages, of which the journal may get
        // copies.
        self.maintenance.scrubbed_through = self.maintenance.scrubbed_through.min(seq);
        self.rescue_ids();
        self.ids.forget_above(&self.files, &mut self.keys, &mut self.effects, seq)?;
        if seq == 0 {
            self.sources.save_for_truncation(&self.files, seq)?;
            return self.reset(now);
        }
        if seq >= self.totals.last.seq {
            return if seq == self.totals.last.seq { Ok(()) } else { Err(StoreError::Eof) };
        }

        self.cache.forget_windows();
        self.bury_displaced()?;
        self.sync_now()?;
        self.drop_index_file()?;
        self.sync_names()?;

        let position = self.blocks.position_of_cut(seq);
        if self.is_remote(position) {
            // A failed read after the first change would fail the store.
            self.load_block(position)?;
        }
        let changing = Vec::from_iter(self.blocks.range(position..).map(|block| block.index()));
        let before = (self.totals.messages, self.lost.count());
        let truncated = self.subjects_above(position, seq)?;
        self.discard_summaries(&changing)?;
        let timestamp = self.truncated_time(position, seq)?;
        let absent = self.blocks.position_of(seq).is_none();

        // The blocks to be removed may hold tombstones, so copy those to new blocks first.
        // Tombstones for sequences below the cut survive the truncation. Tombstones for sequences
        // above the cut are kept only until their messages are removed from the files.
        let (mut kept, above) =
            self.tombstones_behind(position, seq)?.into_iter().partition::<Vec<_>, _>(below(seq));
        if absent {
            // No message has the new last sequence, so only this tombstone preserves it.
            kept.push((seq, timestamp));
        }

        let end = self.blocks.len();
        self.append_block_of_tombstones(kept)?;
        let kept_end = self.blocks.len();
        self.append_block_of_tombstones(above)?;
        self.sync_now()?;

        self.sources.save_for_truncation(&self.files, seq)?;
        let cut = self.cut_blocks(position, (end, kept_end), Mark { seq, timestamp });
        // Blocks may have been removed even if the cut has failed.
        self.recount_after_truncation();
        let synced = cut.and_then(|()| self.sync_now());
        let (messages, lost) = before;
        let is_exact = |truncated: &IndexedSubjects| {
            let counted: u64 = truncated.iter().map(|it| it.total).sum();
            counted + self.totals.messages == messages && self.lost.count() == lost
        };
        match (truncated, changing.first()) {
            (Some(truncated), Some(&last_block)) if synced.is_ok() && is_exact(&truncated) => {
                self.subjects.forget_truncated(&truncated, last_block);
            }
            _ if self.subjects.is_empty() => {}
            _ => self.rebuild_subjects(),
        }
        synced?;

        self.expiry.truncate(seq);
        self.maintenance.emptied = true;
        self.tidy()?;
        self.sync_now()?;
        self.index.mark_stale();
        Ok(())
    }

    /// Returns the subjects of the messages above `seq`, which lie in the blocks from `position`
    /// on. Returns `None` if the store indexes no subjects, or if a block that is about to be
    /// removed cannot be read.
    fn subjects_above(
        &mut self,
        position: usize,
        seq: u64,
    ) -> StoreResult<Option<IndexedSubjects>> {
        if self.subjects.is_empty() {
            return Ok(None);
        }
        let mut subjects = IndexedSubjects::default();
        let mut add = |subject: &[u8], total| {
            subjects.push(IndexedSubject { subject, total, first_block: 0, last_block: 0 });
        };
        for at in position..self.blocks.len() {
            let block = &self.blocks[at];
            if block.live_from(seq + 1) == 0 {
                continue;
            }
            if block.first().seq > seq
                && let Some(listed) = self.source().listed_subjects(block)
            {
                listed.iter().for_each(|it| add(it.subject, it.total));
                continue;
            }

            if at == position || self.reclaimer.has_needed_tombstones(&self.blocks, at) {
                // The truncation needs this block anyway, to cut it or to copy its tombstones.
                self.load_block(at)?;
            }
            let block = &mut self.blocks[at];
            if let Some(loaded) =
                block.cached_mut().loaded_mut().filter(|loaded| loaded.start() == 0)
            {
                loaded.visit_from(seq + 1, |_, subject| {
                    add(subject, 1);
                    true
                });
                continue;
            }

            // Loading the block would report corrupt messages as lost, although they are about to
            // be removed.
            let path = self.files.paths().block(block.index());
            let Ok(content) = read_block(
                self.files.disk().as_ref(),
                &path,
                block.file().key(),
                block.file().hash(),
            ) else {
                return Ok(None);
            };
            let mut previous = seq;
            each_record(&content.data, block.file().hash(), |raw, bytes| {
                if raw.kind == RecordKind::Message
                    && raw.seq > previous
                    && block.is_live(raw.seq)
                    && let Some(subject) = bytes.get(raw.subject.clone())
                {
                    previous = raw.seq;
                    add(subject, 1);
                }
            });
        }
        Ok(Some(subjects))
    }

    /// Recomputes the totals from the remaining blocks, and reports what was removed. Must be
    /// called after the blocks are removed and before anything can fail, because a failed store
    /// still serves reads.
    fn recount_after_truncation(&mut self) {
        let before = self.totals;
        self.totals.messages = self.blocks.iter().map(|block| block.messages()).sum();
        self.totals.bytes = self.blocks.iter().map(|block| block.bytes()).sum();
        self.totals.select_first(&self.blocks);
        let messages = before.messages.saturating_sub(self.totals.messages);
        let bytes = before.bytes.saturating_sub(self.totals.bytes);
        self.effects.report_many(messages, bytes);
    }

    /// Truncates the block at `position` after `last`, and removes all later blocks except those
    /// from `end` to `kept_end`.
    fn cut_blocks(
        &mut self,
        position: usize,
        (end, kept_end): (usize, usize),
        last: Mark,
    ) -> StoreResult<()> {
        let Mark { seq, timestamp } = last;
        let above = self.blocks.split_off(kept_end);
        let spared = self.blocks.split_off(end);
        let after_cut = self.blocks.len().min(position + 1);
        let behind = self.blocks.split_off(after_cut);

        self.unlink_blocks(behind)?;
        if position < self.blocks.len() {
            self.cut_block(position, seq, timestamp)?;
            let block = &self.blocks[position];
            if !spared.is_empty() && self.compression == StoreCompression::S2 {
                // The cut block is followed by the blocks of tombstones, so it is closed and can be
                // compressed.
                self.maintenance.compress.insert(block.index());
            }
        }
        self.unlink_blocks(above)?;

        for mut block in spared {
            block.restart_after(last);
            self.blocks.push_back(block);
        }
        self.totals.last = last;
        Ok(())
    }

    /// Writes tombstones to new blocks.
    fn append_block_of_tombstones(&mut self, tombstones: Vec<(u64, i64)>) -> StoreResult<()> {
        if !tombstones.is_empty() {
            self.roll()?;
        }
        for (target, timestamp) in tombstones {
            self.append_tombstone(target, timestamp)?;
        }
        Ok(())
    }

    /// Durably removes the files of blocks, newest first.
    fn unlink_blocks(&mut self, blocks: VecDeque<Block>) -> StoreResult<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        for block in blocks.into_iter().rev() {
            for path in self.files.paths().files_of(block.index()) {
                self.remove_file(&path)?;
            }
            self.maintenance.forget_block(block.index());
            self.reclaimer.forget(block.index());
        }
        self.syncs.names_changed();
        self.sync_names()
    }

    fn truncated_time(&mut self, position: usize, seq: u64) -> StoreResult<i64> {
        let Some(block) = self.blocks.get(position) else {
            return Ok(self.totals.last.timestamp);
        };
        if !block.is_live(seq) {
            return Ok(block.last().timestamp);
        }
        self.load_block(position)?;
        let block = &self.blocks[position];
        Ok(block.timestamp(seq).unwrap_or(block.last().timestamp))
    }

    /// Returns the tombstones of the blocks from `position` on that earlier blocks may still need.
    /// Omits the tombstones for `seq`, the sequence at which the store is truncated.
    fn tombstones_behind(&mut self, position: usize, seq: u64) -> StoreResult<Vec<(u64, i64)>> {
        let mut kept = Vec::new();
        for at in position..self.blocks.len() {
            let block = &self.blocks[at];
            if !self.reclaimer.has_needed_tombstones(&self.blocks, at) {
                continue;
            }
            if at == position && block.file().first_seq() <= seq {
                // This block is truncated, and its own tombstones are handled at that point.
                continue;
            }

            let was_loaded = block.is_loaded();
            self.load_block(at)?;
            let block = &mut self.blocks[at];
            let content = block.content()?;
            each_record(&content, block.file().hash(), |raw, _| {
                if raw.kind == RecordKind::Tombstone && raw.seq != seq {
                    kept.push((raw.seq, raw.timestamp));
                }
            });
            if !was_loaded {
                block.unload();
            }
        }
        Ok(kept)
    }

    /// Takes all records of sequences above `seq` out of a block.
    fn cut_block(&mut self, position: usize, seq: u64, timestamp: i64) -> StoreResult<()> {
        // A read error here fails the store: the later blocks are already gone, so the truncation
        // cannot be retried.
        self.load_block(position).map_err(|error| self.fail(error))?;
        let block = &mut self.blocks[position];
        let content = block.content()?;
        // Tombstones of sequences that will be reused must be removed too.
        let mut kept = Vec::with_capacity(content.len());
        each_record(&content, block.file().hash(), |raw, bytes| {
            if raw.seq <= seq {
                kept.extend_from_slice(bytes);
            }
        });

        let path = self.files.paths().block(block.index());
        let in_place = content.starts_with(&kept)
            && !block.file().is_sealed()
            && !block.file().is_remote()
            && is_raw_file(&self.files, block);
        let block = &mut self.blocks[position];
        let result = if in_place {
            block.file_mut().cut(self.files.disk().as_ref(), &path, kept.len() as u64)
        } else {
            block.file_mut().close();
            replace_block(self.files.disk().as_ref(), &path, block.file().key(), kept.clone())
                .and_then(|()| self.files.disk().sync_dir(&self.files.paths().msgs))
        };
        if let Err(error) = result {
            return Err(self.fail(disk_error("truncate", &path, &error)));
        }

        let block = &mut self.blocks[position];
        block.truncate(Mark { seq, timestamp }, Bytes::from(kept));
        self.reclaimer.mark_unread(block);
        if let Some(missing) = block.index_loaded() {
            self.declare_lost(position, missing);
        }
        Ok(())
    }

    /// Removes everything and forgets the sequences: numbering starts again.
    fn reset(&mut self, now: Now) -> StoreResult<()> {
        // Remove all summaries first. A crash during the reset may leave any block as the last
        // block, even a dropped block, and the last block must have no summary.
        let numbers = self
            .maintenance
            .summaries
            .list_blocks(&self.files)
            .map_err(|error| self.fail(error))?;
        self.discard_summaries(&numbers)?;

        self.cache.forget_windows();
        self.syncs.forget_all_blocks();
        self.drop_index_file()?;
        let mut files = Vec::new();
        while let Some(block) = self.blocks.pop_back() {
            files.extend(self.files.paths().files_of(block.index()));
        }
        self.recount_after_truncation();
        self.subjects.clear();
        self.expiry.clear();

        // Blocks that were dropped before must not come back either.
        let entries =
            self.files.list_files(&self.files.paths().msgs).map_err(|error| self.fail(error))?;
        for entry in entries.into_iter().rev() {
            if numbered(&entry.name, ".blk").is_some() || numbered(&entry.name, ".key").is_some() {
                files.push(self.files.paths().msgs.join(entry.name));
            }
        }

        for path in files {
            self.remove_file(&path)?;
        }
        self.syncs.names_changed();
        self.sync_names()?;

        self.maintenance.forget_all_blocks(0);
        self.displacements.renew();
        self.reclaimer = Reclaimer::default();
        self.totals = Totals::default();
        self.totals.last.timestamp = 0;
        self.roll()?;
        self.totals.last.timestamp = now.wall.nanos();
        self.totals.first = Mark::default();
        if let Some(block) = self.blocks.back_mut() {
            block.empty_at(Mark { timestamp: now.wall.nanos(), ..block.last() });
        }

        self.sync_now()?;
        self.index.mark_stale();
        Ok(())
    }

    /// Removes the messages of a replica's delete blocks. `announce` is called before each removal
    /// of a single message.
    pub(in crate::file) fn remove_deleted(
        &mut self,
        blocks: &[DeleteBlock],
        announce: &mut dyn FnMut(&mut FileStore) -> StoreResult<()>,
    ) -> StoreResult<()> {
        self.removable()?;
        for block in blocks {
            let (first, last, _) = block.state();
            if first > self.totals.last.seq {
                break;
            }
            if matches!(block, DeleteBlock::Range { .. }) {
                self.empty_blocks_within(first, last)?;
            }

            let mut seq = first.max(self.totals.first.seq);
            while seq <= last
                && let Some((live, _)) = self.find_next(&SubjectFilter::All, seq)?
                && live <= last
            {
                let listed = match block {
                    DeleteBlock::Range { .. } => true,
                    DeleteBlock::Set(set) => set.contains(live),
                };
                if listed {
                    announce(self)?;
                    self.remove_one(live, Removal::Request)?;
                }
                seq = live + 1;
            }
        }
        self.tidy()
    }
}

impl FileStore {
    /// Empties the blocks that lie entirely within a range of deletes. No tombstones are written,
    /// so the blocks' files must be removed. Therefore this skips the last block, and blocks with
    /// tombstones that earlier blocks need.
    fn empty_blocks_within(&mut self, first: u64, last: u64) -> StoreResult<()> {
        let inside = |block: &Block| {
            !block.is_empty() && block.first().seq >= first && block.last().seq <= last
        };
        let (mut messages, mut bytes) = (0, 0);
        let mut position = 0;
        while position + 1 < self.blocks.len() {
            let goes = inside(&self.blocks[position])
                && !self.reclaimer.has_needed_tombstones(&self.blocks, position);
            if goes {
                if messages == 0 {
                    self.prepare_request()?;
                }
                let emptied = self.empty_block(position, Removal::Request);
                let (gone, size) =
                    emptied.inspect_err(|_| self.effects.report_many(messages, bytes))?;
                messages += gone;
                bytes += size;
            }
            position += 1;
        }
        self.effects.report_many(messages, bytes);
        self.tidy()
    }
}

fn below(seq: u64) -> impl FnMut(&(u64, i64)) -> bool {
    move |(target, _)| *target < seq
}

fn is_raw_file(files: &StoreFiles, block: &Block) -> bool {
    let path = files.paths().block(block.index());
    files.disk().metadata(&path).is_ok_and(|found| found.len == block.file().raw_len())
        && matches!(file_is_compressed(files, block), Ok(false))
}
