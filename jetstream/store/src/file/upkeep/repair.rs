//! Restoring lost messages in a replica's store.
//!
//! An unreplicated store reports a corrupt message once, and readers continue after it. For a
//! replica, *lost is not deleted*: the store records lost sequences in `lost.db`, and neither
//! readers nor the first sequence move past a lost sequence until a peer sends the message or
//! reports it as deleted.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Mark;
use crate::file::contents::subjects::{LAST_BLOCK_IS_BOUND, SubjectInfo};
use crate::file::format::files::MAX_SPAN;
use crate::file::format::record::{NewRecord, RecordKind, stored_len};
use crate::file::format::scan::each_record;
use crate::{NewMessage, RestoredMessage, ScrubProgress, StoreEffect};
use jetstream_api::types::StreamSequence;

impl FileStore {
    /// Writes lost messages back into their blocks, ignoring those in `messages` that are not lost.
    /// Returns the number restored.
    pub(in crate::file) fn restore_lost(
        &mut self,
        messages: &[RestoredMessage<'_>],
    ) -> StoreResult<u64> {
        self.writable()?;

        let mut by_block: BTreeMap<u32, BTreeMap<u64, &RestoredMessage<'_>>> = BTreeMap::new();
        for restored in messages {
            let seq = restored.sequence.get();
            if self.lost.sequences().contains(&seq) && self.blocks.position_of(seq).is_none() {
                let block = self.blocks.get(self.blocks.position_at_or_after(seq));
                let index = block.ok_or(StoreError::NoMessageBlock)?.index();
                by_block.entry(index).or_default().insert(seq, restored);
            }
        }
        // A remote block is recalled first. Its messages stay lost, so the repair is repeated.
        let is_remote = |index: &u32| {
            self.blocks.position_of_block(*index).is_some_and(|at| self.is_remote(at))
        };
        if by_block.extract_if(.., |index, _| is_remote(index)).count() > 0 {
            self.remote_state().is_changed = true;
        }
        if by_block.is_empty() {
            return Ok(0);
        }

        // Corruption may have destroyed tombstones too. Write them again from the block's summary
        // now, because rewriting the block removes the summary.
        for index in by_block.keys() {
            if self.maintenance.erase.contains(index)
                && let Some(position) = self.blocks.position_of_block(*index)
            {
                self.repeat_tombstones(position)?;
            }
        }

        self.sync_now()?;
        self.drop_index_file()?;
        self.sync_names()?;
        if self.lost.may_have_tombstones() {
            self.drop_tombstones(&by_block.values().flat_map(BTreeMap::keys).copied().collect())?;
        }

        let mut count = 0;
        for (index, restored) in &by_block {
            let position =
                self.blocks.position_of_block(*index).ok_or(StoreError::NoMessageBlock)?;
            self.merge_records(position, restored)?;
            self.account_restored(position, restored);
            count += restored.len() as u64;
        }
        self.sync_names()?;
        self.lost.save(&self.files, &mut self.effects);

        // While the messages were missing, the limits may have kept older messages that must now be
        // removed.
        let mut restored = by_block.values().flat_map(BTreeMap::values);
        let enforced = restored.try_for_each(|it| self.enforce_per_subject(it.message.subject));
        let enforced = enforced.and_then(|()| self.enforce_stream_limits());
        self.overdue_limits.defer_if_unreadable(&mut self.effects, enforced)?;
        self.effects.push_back(StoreEffect::RemovedMany { messages: 0, bytes: 0 });
        self.tidy()?;
        Ok(count)
    }

    /// Rewrites the blocks that have tombstones for the `restored` sequences. Otherwise the next
    /// startup would remove those messages again.
    fn drop_tombstones(&mut self, restored: &BTreeSet<u64>) -> StoreResult<()> {
        let Some(first) = restored.first() else { return Ok(()) };
        for position in self.blocks.position_at_or_after(*first) + 1..self.blocks.len() {
            if self.is_remote(position) {
                let listed = self.source().listed_tombstones(&self.blocks[position])?;
                if !listed.iter().any(|tombstone| restored.contains(&tombstone.seq)) {
                    continue;
                }
            }
            self.load_block(position)?;
            let block = self.blocks.get_mut(position).ok_or(StoreError::NoMessageBlock)?;
            let content = block.content()?;
            let mut kept = Vec::with_capacity(content.len());
            each_record(&content, block.file().hash(), |raw, bytes| {
                if raw.kind != RecordKind::Tombstone || !restored.contains(&raw.seq) {
                    kept.extend_from_slice(bytes);
                }
            });
            if kept.len() < content.len() {
                self.rewrite_block(position, kept, position + 1 < self.blocks.len())?;
            }
        }
        Ok(())
    }

    /// Rewrites a block with its valid records and the restored ones, in sequence order.
    fn merge_records(
        &mut self,
        position: usize,
        restored: &BTreeMap<u64, &RestoredMessage<'_>>,
    ) -> StoreResult<()> {
        self.load_block(position)?;
        let is_last = position + 1 == self.blocks.len();
        let block = self.blocks.get_mut(position).ok_or(StoreError::NoMessageBlock)?;
        if restored.keys().next().is_some_and(|first| block.last().seq - first >= MAX_SPAN) {
            return Err(StoreError::BlockSizeExceeded);
        }

        let content = block.content()?;
        let mut merged = Vec::with_capacity(content.len());
        let mut fits = true;
        let mut left = restored.iter().peekable();
        let mut add_below = |end: u64, merged: &mut Vec<u8>| {
            while let Some((seq, restored)) = left.next_if(|(seq, _)| **seq < end) {
                let NewMessage { subject, header, payload, .. } = restored.message;
                let timestamp = restored.timestamp.nanos();
                let kind = RecordKind::Message;
                let record = NewRecord { seq: *seq, timestamp, kind, subject, header, payload };
                fits &= record.encode(merged, block.file().hash()).is_some();
            }
        };

        each_record(&content, block.file().hash(), |raw, bytes| {
            if raw.kind != RecordKind::Tombstone {
                add_below(raw.seq, &mut merged);
            }
            // Drop any old record of a restored sequence. If the lost message was the stream's
            // last, a tombstone may have preserved its sequence.
            if !restored.contains_key(&raw.seq) {
                merged.extend_from_slice(bytes);
            }
        });
        add_below(u64::MAX, &mut merged);

        if !fits {
            return Err(StoreError::MessageTooLarge);
        }
        self.rewrite_block(position, merged, !is_last)
    }

    fn account_restored(
        &mut self,
        position: usize,
        restored: &BTreeMap<u64, &RestoredMessage<'_>>,
    ) {
        let Some(block) = self.blocks.get_mut(position) else { return };
        for (&seq, RestoredMessage { timestamp, message, .. }) in restored {
            let mark = Mark { seq, timestamp: timestamp.nanos() };

            let (subject, header) = (message.subject, message.header);
            let bytes = stored_len(subject.len(), header.len(), message.payload.len());
            block.count_restored(mark, bytes, header, message.ttl);

            if self.totals.messages == 0 || seq < self.totals.first.seq {
                self.totals.first = mark;
            }
            self.totals.messages += 1;
            self.totals.bytes += bytes;

            let index = block.index();
            let fresh = SubjectInfo { total: 0, first_block: index, last_block: index, last: 0 };
            if let Some((info, _)) = self.subjects.entry_or_insert_with(subject, || fresh) {
                info.total += 1;
                info.first_block = info.first_block.min(index);
                info.last_block = info.last_block.max(index);
                info.last = LAST_BLOCK_IS_BOUND;
            }

            let now = self.now.wall;
            self.expiry.track(seq, *timestamp, message, &self.config, now);
            if let Some(schedules) = self.expiry.schedules_mut() {
                schedules.on_restored(seq, subject, header, *timestamp, now);
            }
            self.lost.remove(seq);
            self.effects
                .push_back(StoreEffect::Added { sequence: StreamSequence::new(seq), bytes });
        }

        block.cached_mut().search_mut().reset();

        self.reclaimer.mark_unread(block);
        self.lost.reset_bytes_if_repaired();
        self.index.mark_stale();
        if let Some(missing) = block.index_loaded() {
            self.declare_lost(position, missing);
        }
    }

    /// Scrubs one of the `SuspectBlocks`, which marks the block's corrupt messages as lost.
    pub(in crate::file) fn scrub_suspect(&mut self) {
        let Some(index) = self.maintenance.suspects.pop() else { return };
        if self.blocks.position_of_block(index).is_some_and(|position| self.is_remote(position)) {
            return self.remote_state().suspect(index);
        }
        if let Some(position) = self.blocks.position_of_block(index)
            && !self.blocks[position].is_empty()
            && let Err(error) = self.scrub_block(self.blocks[position].first().seq)
        {
            self.effects.warn(format!("Could not check message block {index}.blk: {error}"));
        }
    }

    /// Checks what the disk has of a remote block, and returns how many bytes that is. The daily
    /// listing of the bucket checks that the object exists.
    fn scrub_remote(&mut self, position: usize) -> StoreResult<u64> {
        let index = self.blocks[position].index();
        let path = self.files.paths().block(index);
        let stub = self.remote_state().disk.stub(&path);
        let stub = stub.map_err(|error| self.block_read_failed(index, &error))?;
        self.unreadable.take_if(|unreadable| *unreadable == index);
        if stub.is_none() || !self.source().has_complete_summary(&self.blocks[position]) {
            self.remote_state().suspect(index);
        }
        Ok(self.remote_state().blocks.get(&index).map_or(0, |block| block.local_bytes))
    }

    /// Rereads the first non-empty block at or after `from` from the disk, and verifies every
    /// record.
    pub(in crate::file) fn scrub_block(&mut self, from: u64) -> StoreResult<Option<ScrubProgress>> {
        self.check_open()?;
        let mut positions = self.blocks.position_at_or_after(from)..self.blocks.len();
        let has_messages = |at: &usize| self.blocks.get(*at).is_some_and(|block| !block.is_empty());
        let Some(position) = positions.find(has_messages) else { return Ok(None) };
        let block = &mut self.blocks[position];
        let next = StreamSequence::new(block.last().seq).next();
        let bytes = block.file().raw_len();
        if block.file().is_remote() {
            return self.scrub_remote(position).map(|bytes| Some(ScrubProgress { next, bytes }));
        }

        // Drop the cached copy, so that the bytes on the disk are read and verified.
        let was_loaded = block.is_loaded();
        block.unload();
        let index = block.index();
        self.load_block_thoroughly(position)?;
        self.unreadable.take_if(|unreadable| *unreadable == index);
        if let Some(block) = self.blocks.get_mut(position)
            && !was_loaded
        {
            block.unload();
        }
        Ok(Some(ScrubProgress { next, bytes }))
    }
}
