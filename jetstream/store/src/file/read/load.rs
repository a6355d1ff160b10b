//! Loading a block or its table, and recording the messages that a load finds to be lost.

use bytes::Bytes;

use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::costs::LOADED_DISCOUNT;
use crate::file::block::records::MissingRecords;
use crate::file::contents::subjects::{LAST_BLOCK_IS_BOUND, SubjectInfo, Subjects};
use crate::file::format::files;
use crate::file::format::length_sums::{LengthCheck, LengthSums, restored_text};
use crate::file::format::record::RawRecord;
use crate::file::format::salvage::reject_moved_subjects;
use crate::file::format::scan::each_record;

impl FileStore {
    /// Loads and indexes a block. Live messages without a valid record are removed and reported as
    /// lost.
    pub(in crate::file) fn load_block(&mut self, position: usize) -> StoreResult<()> {
        // The check costs a lookup for each record. A bucket pays for it, because a record that is
        // not found under its key would leave the key's previous value.
        let checks_subjects = self.config.max_msgs_per_subject > 0;
        self.load_block_with(position, checks_subjects, Self::declare_lost)
    }

    /// Like [`FileStore::load_block`], and also compares the records with the subject tree.
    pub(in crate::file) fn load_block_thoroughly(&mut self, position: usize) -> StoreResult<()> {
        self.load_block_with(position, true, Self::declare_lost)
    }

    /// Loads and indexes a block, and passes the live messages without a valid record to `on_loss`.
    fn load_block_with(
        &mut self,
        position: usize,
        checks_subjects: bool,
        on_loss: fn(&mut Self, usize, MissingRecords),
    ) -> StoreResult<()> {
        let now = self.now;
        let Some(block) = self.blocks.get_mut(position) else {
            return Err(StoreError::NoMessageBlock);
        };
        self.cache.record_read(block, now.steady);
        if block.is_loaded() {
            return Ok(());
        }

        let len = block.file().raw_len();
        self.request_block(position)?;
        self.meter.spend_slowly(len)?;
        self.settle_purge()?;
        let block = &mut self.blocks[position];
        let load = self.cache.budget().begin_load(block.file().raw_len());
        self.cache.record_miss(block, now.steady);
        let path = self.files.paths().block(block.index());
        let (sums, hash) = (block.file().length_sums(), block.file().hash());
        let read = files::read_block(self.files.disk().as_ref(), &path, block.file().key(), hash);
        let checked = read.and_then(|mut read| Ok((sums.restore(&mut read, hash)?, read)));
        let (lengths, mut content) = match checked {
            Ok((lengths, content)) => {
                block.file_mut().learn_packed(content.compressed);
                (lengths, content.data)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                (LengthCheck::Inapplicable, Bytes::new())
            }
            Err(error) => {
                let index = block.index();
                return Err(self.block_read_failed(index, &error));
            }
        };

        if let LengthCheck::Restored(seq) = lengths
            && self.maintenance.erase.insert(block.index())
        {
            self.effects.warn(restored_text(block.index(), seq));
            self.index.mark_stale();
        }

        // The sums lack the records that a Go server or version 0.4 has written. For those, only
        // the subject tree can show a wrong length.
        let is_summed =
            lengths != LengthCheck::Inapplicable && sums.covered_prefix() == content.len();
        let is_known = |subject: &[u8]| self.subjects.find(subject).is_some();
        if checks_subjects
            && !is_summed
            && let Some(checked) =
                reject_moved_subjects(&content, |seq| block.is_live(seq), is_known)
        {
            content = checked.into();
            // Rewrite the block, because a scan would accept the records again.
            self.maintenance.erase.insert(block.index());
        }

        let learns_sums = !is_summed && block.file().pending() == 0;
        if learns_sums {
            block.file_mut().learn_length_sums(LengthSums::of(&content));
        }

        let damage = block.load(content);
        let index = block.index();
        if learns_sums {
            self.lengths.changed(self.blocks.len(), now.steady);
        }
        // Release the permission to load first, because handling corruption loads further blocks.
        drop(load);
        self.cache.arm(now.steady);
        match damage {
            None => {}
            Some(missing) if missing.sequences.is_empty() => {
                self.maintenance.plan_mending(&mut self.effects, &mut self.index, index)
            }
            Some(missing) => {
                on_loss(self, position, missing);
                // Counting the subjects of all blocks may have evicted this block, and a search
                // would then miss its intact messages.
                if self.blocks.get(position).is_some_and(|block| !block.is_loaded()) {
                    return self.load_block_with(position, checks_subjects, on_loss);
                }
            }
        }
        self.cache.shrink(&mut self.blocks, position, now.steady);
        Ok(())
    }

    /// Loads a block, and visits all its valid records, including those of removed messages.
    pub(in crate::file) fn visit_records(
        &mut self,
        position: usize,
        visit: impl FnMut(&RawRecord, &[u8]),
    ) -> StoreResult<()> {
        self.load_block(position)?;
        if !self.blocks[position].is_loaded() {
            // Corruption has caused a recount of the subjects of all blocks, which has evicted this
            // block.
            self.load_block(position)?;
        }
        let block = &mut self.blocks[position];
        let loaded = block.cached_mut().loaded_mut().ok_or(StoreError::NoMessageBlock)?;
        each_record(&loaded.contiguous(), block.file().hash(), visit);
        Ok(())
    }

    /// Loads a block whose subjects are then looked up in its index.
    pub(super) fn load_for_index(&mut self, position: usize) -> StoreResult<()> {
        self.load_block(position)?;
        self.blocks.pay_for_index(&self.meter, position)
    }

    /// Ensures that `Block::outline` works for all live messages of a block. Loads the block
    /// itself only if the block has no valid table.
    pub(in crate::file) fn load_outlines(&mut self, position: usize) -> StoreResult<()> {
        let block = self.blocks.get(position).ok_or(StoreError::NoMessageBlock)?;
        if block.cached().table().is_none() {
            if block.is_loaded() || !self.maintenance.summaries.is_available(block.index()) {
                return self.load_block(position);
            }
            self.meter.spend_slowly(block.file().raw_len() / LOADED_DISCOUNT)?;
            let summary = self.source().summary_unless_loaded(block);
            let table =
                summary.as_ref().and_then(|summary| self.source().read_table(summary, block));
            let Some((summary, table)) = summary.zip(table) else {
                if let Some(remote) =
                    self.maintenance.remote.as_mut().filter(|_| block.file().is_remote())
                {
                    remote.suspect(block.index());
                }
                return self.load_block(position);
            };

            let block = &mut self.blocks[position];
            block.cached_mut().keep_table(table, summary.into_marks());
            self.cache.arm(self.now.steady);
            self.cache.shrink(&mut self.blocks, position, self.now.steady);
        }
        self.cache.record_read(&mut self.blocks[position], self.now.steady);
        Ok(())
    }

    /// Prepares the removal of a message from a compressed or remote block, which cannot be read in
    /// pieces or not at once.
    /// If the block has a message table, the table is loaded and serves all removals from the
    /// block. Otherwise a read window is kept, which serves the next removals even if the block is
    /// evicted.
    pub(in crate::file) fn unpack_for_removal(
        &mut self,
        position: usize,
        seq: u64,
    ) -> StoreResult<()> {
        let block = &mut self.blocks[position];
        if block.file().is_remote() {
            return self.load_outlines_for_removal(position);
        }
        if !block.file().is_packed() {
            return Ok(());
        }
        if block.is_loaded() || block.cached().table().is_some() {
            self.cache.record_read(block, self.now.steady);
            return Ok(());
        }
        // Removing a block's first message also needs the timestamp of the next message.
        let next = if block.first().seq == seq { block.next_live(seq + 1) } else { None };
        let mut needed = [Some(seq), next].into_iter().flatten();
        if needed.all(|seq| self.cache.find(block.index(), seq, self.now.steady).is_some()) {
            return Ok(());
        }

        self.load_outlines_for_removal(position)?;
        self.cold().keep_unpacked_window(position, seq);
        Ok(())
    }

    pub(in crate::file) fn load_outlines_for_removal(
        &mut self,
        position: usize,
    ) -> StoreResult<()> {
        let had_table = self.blocks[position].cached().table().is_some();
        self.load_outlines(position)?;

        // Count the load of the table as a cache miss, so that the cache grows if removals in many
        // different blocks keep evicting each other's tables.
        let block = &mut self.blocks[position];
        if !had_table && block.cached().table().is_some() {
            self.cache.record_miss(block, self.now.steady);
        }
        Ok(())
    }

    /// Looks up the timestamp of a block's first message, if the timestamp is not known.
    pub(in crate::file) fn refresh_first_time(&mut self, position: usize) -> StoreResult<()> {
        let Some(block) = self.blocks.get(position) else { return Ok(()) };
        if block.is_empty() || block.first().timestamp != 0 {
            return Ok(());
        }
        let first = block.first().seq;
        if block.file().is_remote() {
            self.load_outlines(position)?;
        } else if let Some(record) = self.cold().read_cold(position, first) {
            self.blocks[position].learn_first_time(record.raw.timestamp);
            return Ok(());
        } else {
            self.load_block(position)?;
        }
        if let Some(block) = self.blocks.get_mut(position)
            && let Some(timestamp) = block.timestamp(block.first().seq)
        {
            block.learn_first_time(timestamp);
        }
        Ok(())
    }

    /// Checks every record of a block, after one was found damaged.
    pub(in crate::file) fn find_damage(&mut self, position: usize) {
        let missing = self.blocks[position].index_loaded_verifying();
        if let Some(missing) = missing {
            self.declare_lost(position, missing);
        }
    }

    /// Removes messages with damaged records from the totals, and reports them as lost.
    pub(in crate::file) fn declare_lost(&mut self, position: usize, missing: MissingRecords) {
        self.subtract_lost(position, missing);
        // The subjects of the lost messages are unknown, so all subjects are recounted.
        self.rebuild_subjects();
    }

    /// Like [`FileStore::declare_lost`], for a caller that counts the subjects itself.
    fn subtract_lost(&mut self, position: usize, missing: MissingRecords) {
        let Some(block) = self.blocks.get_mut(position) else { return };
        let count = missing.sequences.len() as u64;
        let bytes = block.bytes().saturating_sub(missing.live_bytes);

        block.remove_lost(&missing);
        let index = block.index();

        self.totals.messages = self.totals.messages.saturating_sub(count);
        self.totals.bytes = self.totals.bytes.saturating_sub(bytes);
        self.lost.add(&missing.sequences, bytes);
        self.lost.save(&self.files, &mut self.effects);
        if !self.is_log {
            self.lost_subjects.add_uncounted(missing.sequences.last().copied());
        }
        self.totals.select_first(&self.blocks);
        self.index.mark_stale();

        let (low, high) = (missing.sequences.first(), missing.sequences.last());
        self.effects.warn(format!(
            "Message block {index}.blk is damaged: {count} messages ({bytes} bytes) between \
             sequences {} and {} cannot be read",
            low.copied().unwrap_or_default(),
            high.copied().unwrap_or_default()
        ));
        self.lost.report_unreadable(&mut self.effects);
        self.effects.push_back(StoreEffect::RemovedMany { messages: count, bytes });

        if let Err(error) = self.retire_summary(position) {
            self.effects.warn(format!("The next start may overlook the damage: {error}"));
        }
    }

    /// Recounts all subjects from the blocks, after the loss of messages whose subjects are
    /// unknown.
    pub(in crate::file) fn rebuild_subjects(&mut self) {
        // A quick read that has found damage must not give up halfway.
        let meter = std::mem::take(&mut self.meter);
        let counted = self.count_subjects();
        self.meter = meter;
        let Err(error) = counted else { return };

        // The old entries still cover all blocks of their subjects, so lookups stay correct. Their
        // totals are too high, and must not be used for the limits or written to the index file.
        std::mem::take(&mut self.subjects).iter_unordered(|subject, info| {
            self.subjects.insert(subject, SubjectInfo { last: LAST_BLOCK_IS_BOUND, ..*info });
            true
        });
        self.fail(error);
    }

    /// Replaces the subject tree, if all blocks can be read.
    fn count_subjects(&mut self) -> StoreResult<()> {
        let mut subjects = Subjects::default();
        for position in 0..self.blocks.len() {
            let was_loaded = self.blocks[position].is_loaded();
            if self.blocks[position].is_empty() {
                continue;
            }

            let block = &self.blocks[position];
            if let Some(listed) = self.source().listed_subjects(block) {
                for it in listed.iter() {
                    subjects.add_many(it.subject, it.total, block.index());
                }
                continue;
            }

            // Use `subtract_lost`, which does not recount the subjects. A nested recount for each
            // corrupt block would overflow the stack.
            let messages = self.totals.messages;
            self.load_block_with(position, false, Self::subtract_lost)?;
            let is_damaged = self.totals.messages != messages;
            let block = &mut self.blocks[position];
            let index = block.index();
            if let Some(loaded) = block.cached_mut().loaded_mut() {
                loaded.visit_subjects(|subject, messages| {
                    subjects.add_many(subject, messages, index);
                });
            }
            if !was_loaded && !is_damaged && position + 1 < self.blocks.len() {
                self.blocks[position].unload();
            }
        }
        let before = std::mem::replace(&mut self.subjects, subjects);
        if let Some(highest) = self.lost_subjects.take_uncounted() {
            self.record_shrunken_subjects(&before, highest);
        }
        Ok(())
    }

    /// Remembers the subjects that have fewer messages than `before` a loss. `highest` is the last
    /// lost sequence.
    fn record_shrunken_subjects(&mut self, before: &Subjects, highest: u64) {
        before.iter_unordered(|subject, info| {
            if self.subjects.find(subject).map_or(0, |now| now.total) < info.total {
                let block = self.blocks.position_of_block(info.last_block);
                let last = match info.last {
                    0 | LAST_BLOCK_IS_BOUND => {
                        block.map_or(highest, |at| self.blocks[at].last().seq)
                    }
                    last => last,
                };
                self.record_lost_subject(subject, last.min(highest));
            }
            true
        });
    }
}
