//! Removing single messages and whole blocks from the store's totals and indexes, and dropping
//! emptied blocks.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::compression;
use crate::file::format::files::{disk_error, replace_block};
use crate::file::format::record::{RawRecord, erase_in_place};
use crate::file::format::scan::highest;
use crate::file::write::append::Placement;
use crate::file::write::full_disk::Content;
use crate::{RandomSource, StoreEffect};
use jetstream_api::config::StoreCompression;
use jetstream_api::types::MessageTtl;
use jetstream_disk::write_new;
use jetstream_util::work_counter;

/// The reason why a message is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::file) enum Removal {
    /// An explicit request. A tombstone records the removal.
    Request,
    /// A removal that the stream's last message has caused, such as a rollup. If a crash loses that
    /// message, the removal must be undone too. Until the message is durable, the removal therefore
    /// writes a dependent tombstone.
    Replacement,
    /// A limit displaced the message. Recovery derives the removal from the newer messages, so a
    /// tombstone is needed only before one of the newer messages is removed too.
    Limit,
    /// The oldest message has reached `max_age`. Recovery derives the removal from the time, so a
    /// tombstone is needed only before `max_age` changes.
    Age,
    /// Recovery found a tombstone for the message.
    Replay,
}

impl Removal {
    fn is_requested(self) -> bool {
        matches!(self, Removal::Request | Removal::Replacement)
    }
}

/// The subject and size of a removed message.
#[derive(Debug)]
pub(in crate::file) struct RemovedMessage {
    pub subject: Bytes,
    pub bytes: u64,
}

impl FileStore {
    /// Removes a message on request.
    pub(in crate::file) fn remove_message(&mut self, seq: u64) -> StoreResult<bool> {
        self.removable()?;
        self.totals.check_removable(seq)?;
        if !self.remove_one(seq, Removal::Request)? {
            return Ok(false);
        }
        self.tidy()?;
        Ok(true)
    }

    /// Removes a message and reports the removal. Returns `false` if the message did not exist.
    pub(super) fn remove_one(&mut self, seq: u64, why: Removal) -> StoreResult<bool> {
        let Some(RemovedMessage { subject, bytes }) = self.take_out(seq, why)? else {
            return Ok(false);
        };
        self.effects.push_back(StoreEffect::Removed { sequence: seq.into(), subject, bytes });
        Ok(true)
    }

    /// Removes a message and overwrites its bytes in the file. Encrypted blocks are not
    /// overwritten: reusing the keystream for different bytes would reveal the plaintext.
    pub(in crate::file) fn erase_message(
        &mut self,
        seq: u64,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool> {
        self.removable()?;
        self.totals.check_removable(seq)?;
        if self.failed.is_some() {
            return self.remove_message(seq);
        }

        self.settle_sync()?;
        let Some(position) = self.blocks.position_of(seq) else { return Ok(false) };
        if self.keys.is_encrypted() || self.blocks[position].file().key().is_some() {
            return self.remove_message(seq);
        }

        // The message's header may be the only record of its id, or of a source's position.
        self.sources.save_with_next_sync();
        let id = self.ids_of(position, |it| it == seq)?;
        self.ids.keep(id);
        if self.sources.is_unsaved() || self.ids.is_due() {
            self.sync_now()?;
        }

        self.load_block(position)?;
        let Some(position) = self.blocks.position_of(seq) else { return Ok(false) };
        let block = &mut self.blocks[position];
        let index = block.index();
        let place = block
            .verified(seq)
            .ok()
            .and_then(|raw| Some((block.cached().loaded()?.record_offset(seq)?, raw.len)));

        if !self.remove_one(seq, Removal::Request)? {
            return Ok(false);
        }
        if let Some((offset, len)) = place {
            match self.overwrite(index, seq, offset, len, random) {
                Err(error) if error.is_passing() && self.failed.is_none() => {
                    // There is no room for a new file, so overwrite the record in place. In a
                    // compressed block, the overwrite must wait for free space; meanwhile a
                    // tombstone marks the removal.
                    if !self.erase_records(&BTreeSet::from([seq]), Content::Overwritten(random))? {
                        self.maintenance.erase.insert(index);
                    }
                }
                overwritten => overwritten?,
            }
        }

        self.tidy()?;
        self.expiry.save_schedules_with_next_sync();
        self.sync_now()?;
        self.maintenance.scrub_journal(&self.files, &self.totals, seq)?;
        Ok(true)
    }

    fn overwrite(
        &mut self,
        index: u32,
        seq: u64,
        offset: usize,
        len: usize,
        random: &mut dyn RandomSource,
    ) -> StoreResult<()> {
        self.flush_last()?;
        let Some(position) = self.blocks.position_of_block(index) else { return Ok(()) };
        self.load_block(position)?;
        let is_last = position + 1 == self.blocks.len();
        let block = &mut self.blocks[position];
        let Some(loaded) = block.cached_mut().loaded_mut() else { return Ok(()) };
        let mut content = loaded.contiguous().to_vec();
        let Some(record) = content.get_mut(offset..) else { return Ok(()) };
        if !erase_in_place(record, len, seq, block.file().hash(), &mut |bytes| random.fill(bytes)) {
            return Ok(());
        }
        // The erased record keeps its sequence, so the block's highest sequence is unchanged.
        self.replace_content(position, content, !is_last)
    }

    /// Replaces a block's records with `content`, which must hold the same live messages. The block
    /// must have no pending writes.
    pub(in crate::file) fn rewrite_block(
        &mut self,
        position: usize,
        content: Vec<u8>,
        may_compress: bool,
    ) -> StoreResult<()> {
        let highest_seq = highest(&content, self.blocks[position].file().hash());
        self.replace_content(position, content, may_compress)?;
        self.blocks[position].file_mut().learn_highest_seq(highest_seq);
        Ok(())
    }

    /// Like [`FileStore::rewrite_block`], for `content` with the same highest sequence.
    fn replace_content(
        &mut self,
        position: usize,
        content: Vec<u8>,
        may_compress: bool,
    ) -> StoreResult<()> {
        self.cache.forget_windows_of(self.blocks[position].index());
        self.settle_sync()?;
        self.discard_summaries(&[self.blocks[position].index()])?;

        let compress =
            may_compress && self.compression == StoreCompression::S2 && content.len() >= 8;
        let path = self.files.paths().block(self.blocks[position].index());
        let block = &self.blocks[position];
        debug_assert_eq!(block.file().pending(), 0);
        let stored = if compress {
            let packed = compression::compress_block(&content);
            Cow::Owned(packed.map_err(|error| StoreError::Other(error.to_string()))?)
        } else {
            Cow::Borrowed(content.as_slice())
        };

        let replaced = replace_block(self.files.disk().as_ref(), &path, block.file().key(), stored);
        if let Err(error) = replaced {
            let error = disk_error("write", &path, &error);
            // The block is unchanged.
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }
        self.syncs.names_changed();

        self.lengths.changed(self.blocks.len(), self.now.steady);
        let missing = self.blocks[position].set_replaced(Bytes::from(content), compress);
        if let Some(missing) = missing {
            self.declare_lost(position, missing);
        }
        Ok(())
    }

    /// Returns the number of bytes that removing a message would free, or 0 if the message is
    /// absent or corrupt.
    pub(super) fn record_len(&mut self, seq: u64) -> StoreResult<u64> {
        Ok(self.read_for_removal(seq, Removal::Limit)?.map_or(0, |(removed, ..)| removed.bytes))
    }

    /// Removes a live message from all totals and indexes, and writes a tombstone if the removal
    /// was requested. Returns `None` if the message is absent or damaged.
    pub(in crate::file) fn take_out(
        &mut self,
        seq: u64,
        why: Removal,
    ) -> StoreResult<Option<RemovedMessage>> {
        work_counter::count(1);
        jetstream_util::cpu_yield::offer_in_round(self.totals.messages);
        if self.blocks.position_of(seq).is_none() {
            return Ok(None);
        }

        if why.is_requested() {
            self.prepare_request()?;
        }

        let Some((removed, timestamp, ttl)) = self.read_for_removal(seq, why)? else {
            return Ok(None);
        };
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        let len = removed.bytes;

        if why.is_requested() {
            let is_dependent =
                why == Removal::Replacement && self.syncs.durable() < self.totals.last.seq;
            let placement =
                if is_dependent { Placement::WithLastMessage } else { Placement::Anywhere };
            let time = self.time_of_tombstones(placement);
            // If this rolls the block, the new one is appended, so `position` stays valid.
            match self.place_tombstone(seq, time.unwrap_or(timestamp), placement) {
                Err(error) if error.is_passing() => {
                    if !self.erase_records(&BTreeSet::from([seq]), Content::Kept)? {
                        return Err(error);
                    }
                }
                written => written?,
            }
            if self.failed.can_retry() {
                self.erasures.add([seq]);
            }
        }

        let is_last = position + 1 == self.blocks.len();
        let block = &mut self.blocks[position];
        self.displacements.has_unrecorded |= why == Removal::Limit;
        if matches!(why, Removal::Limit | Removal::Age) {
            if block.displaced().is_empty() {
                self.maintenance.displaced.insert(block.index());
            }
            block.mark_displaced(seq);
        }
        block.remove(seq, len);
        self.maintenance.remote.iter_mut().for_each(|remote| remote.subtract(block, len));
        self.maintenance.emptied |= block.is_empty();
        if !is_last && !block.is_empty() {
            self.reclaimer.consider(block);
        }

        let index = block.index();
        self.totals.messages -= 1;
        self.totals.bytes = self.totals.bytes.saturating_sub(len);
        self.subjects.forget_message(&removed.subject, seq, index);
        // A timestamp that cannot be read now is looked up on demand.
        let _ = self.refresh_first_time(position);
        if seq == self.totals.first.seq {
            self.totals.select_first(&self.blocks);
        }

        self.expiry.on_removed(seq, timestamp, ttl);
        self.index.mark_stale();
        Ok(Some(removed))
    }

    /// The subject, size, timestamp and TTL of a message; `None` if it is absent or damaged.
    fn read_for_removal(
        &mut self,
        seq: u64,
        why: Removal,
    ) -> StoreResult<Option<(RemovedMessage, i64, MessageTtl)>> {
        if let Some(position) = self.blocks.position_of(seq) {
            self.unpack_for_removal(position, seq)?;
        }
        // Loading the block may have found the message damaged.
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        if let Some(outline) = self.blocks[position].listed(seq) {
            let subject = Bytes::copy_from_slice(outline.subject);
            let removed = RemovedMessage { subject, bytes: outline.len };
            return Ok(Some((removed, outline.timestamp, outline.ttl())));
        }

        let cold = if self.is_remote(position) {
            // The block is loaded, or else its table would have listed the message.
            None
        } else if !why.is_requested() && self.cold().is_worth_loading_to_remove(position, seq) {
            None
        } else {
            self.cold().read_cold(position, seq)
        };
        let (raw, record) = match cold {
            Some(cold) => (cold.raw, cold.bytes),
            None => match self.loaded_record(seq)? {
                Some(found) => found,
                None => return Ok(None),
            },
        };

        let subject = record.slice(raw.subject.clone());
        let ttl = match record.get(raw.header.clone()) {
            Some(header) if !header.is_empty() && self.expiry.has_ttls() => {
                MessageTtl::of_header(header).unwrap_or_default()
            }
            _ => MessageTtl::Unset,
        };
        Ok(Some((RemovedMessage { subject, bytes: raw.len as u64 }, raw.timestamp, ttl)))
    }

    /// The record of a live message, from its block; `None` when it turns out to be damaged.
    fn loaded_record(&mut self, seq: u64) -> StoreResult<Option<(RawRecord, Bytes)>> {
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        let block = &self.blocks[position];
        if !(block.has_tail_from(seq) && block.verified(seq).is_ok()) {
            self.load_block(position)?;
        }
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        if self.blocks[position].verified(seq).is_err() {
            self.find_damage(position);
        }
        let Some(block) = self.blocks.get_mut(position).filter(|block| block.is_live(seq)) else {
            return Ok(None);
        };
        let Ok(raw) = block.verified(seq) else { return Ok(None) };
        let Some(bytes) = block.record_bytes(seq) else { return Ok(None) };
        // Only the bytes before the payload are needed. Copy them: a slice would keep the whole
        // block in memory.
        let Some(before) = bytes.get(..raw.payload.start) else { return Ok(None) };
        Ok(Some((raw, Bytes::copy_from_slice(before))))
    }

    /// Removes all messages of a block from the totals and indexes. Returns their count and bytes.
    pub(super) fn empty_block(&mut self, position: usize, why: Removal) -> StoreResult<(u64, u64)> {
        self.forget_subjects_and_ttls(position)?;

        let block = &mut self.blocks[position];
        let (index, messages, bytes) = (block.index(), block.messages(), block.bytes());
        if messages > 0 && block.schedules() > 0 {
            let mut seq = block.first().seq;
            while let Some(live) = block.next_live(seq) {
                self.expiry.unschedule(live);
                seq = live + 1;
            }
        }
        if messages > 0 && why == Removal::Limit {
            let mut next = block.next_live(0);
            while let Some(seq) = next {
                block.mark_displaced(seq);
                next = block.next_live(seq + 1);
            }
            self.maintenance.displaced.insert(index);
            self.displacements.has_unrecorded = true;
        }

        block.remove_all();
        self.maintenance.remote.iter_mut().for_each(|remote| remote.subtract(block, bytes));

        self.maintenance.emptied = true;
        self.totals.messages -= messages;
        self.totals.bytes = self.totals.bytes.saturating_sub(bytes);
        self.totals.select_first(&self.blocks);
        self.index.mark_stale();
        Ok((messages, bytes))
    }

    /// Removes a block's messages from the subject tree and the TTL wheel. Reads the block only if
    /// its summary lacks the necessary information.
    fn forget_subjects_and_ttls(&mut self, position: usize) -> StoreResult<()> {
        let block = &self.blocks[position];
        let index = block.index();
        if block.is_empty() || (self.subjects.is_empty() && block.ttls() == 0) {
            return Ok(());
        }

        self.forget_ttls(position)?;
        if let Some(listed) = self.source().listed_subjects(&self.blocks[position]) {
            for it in listed.iter() {
                self.subjects.forget_many(it.subject, it.total, index);
            }
            return Ok(());
        }

        self.load_block(position)?;
        if let Some(loaded) = self.blocks[position].cached_mut().loaded_mut() {
            let subjects = &mut self.subjects;
            loaded.visit_subjects(|subject, count| subjects.forget_many(subject, count, index));
        }
        Ok(())
    }

    /// Removes a block's messages from the TTL wheel.
    fn forget_ttls(&mut self, position: usize) -> StoreResult<()> {
        if self.blocks[position].ttls() == 0 || !self.expiry.has_ttls() {
            return Ok(());
        }

        self.load_outlines(position)?;
        let block = &self.blocks[position];
        let mut next = block.next_live(block.first().seq);
        while let Some(seq) = next {
            if let Some(outline) = block.outline(seq) {
                self.expiry.on_removed(seq, outline.timestamp, outline.ttl());
            }
            next = block.next_live(seq + 1);
        }
        Ok(())
    }

    /// Writes the missing tombstones of displaced messages. Call this before any requested removal:
    /// once the newer messages are gone, recovery cannot derive which messages they have displaced.
    /// Syncs only if [`Store::removal_waits`](crate::Store::removal_waits) returns `true`.
    pub(in crate::file) fn prepare_request(&mut self) -> StoreResult<()> {
        if self.displacements.has_unrecorded {
            return self.bury_displaced();
        }
        self.displacements.renew();
        Ok(())
    }

    /// Durably writes the missing tombstones of the displaced and expired messages that are still
    /// in block files.
    pub(in crate::file) fn bury_displaced(&mut self) -> StoreResult<()> {
        let is_unlink_unsynced = self.displacements.has_unrecorded
            && self.syncs.has_unsynced_names()
            && self.failed.is_none();
        if !self.maintenance.displaced.is_empty()
            || self.syncs.has_dropped_displaced()
            || is_unlink_unsynced
        {
            // A crash must not keep the tombstones but lose the messages that caused the
            // displacement. A crash must not bring back the files of dropped blocks either, whose
            // displaced messages get no tombstones.
            self.sync_now()?;
        }
        let has_appended = self.append_tombstones_of_displaced(Placement::Anywhere)?;
        self.displacements.renew();
        if has_appended {
            // Later writes may remove the displacing messages. A crash must not keep those writes
            // and lose these tombstones, and disks do not guarantee the order of writes.
            self.sync_now()?;
        }
        Ok(())
    }

    /// Returns the timestamp that marks the next tombstones as dependent, if they need that mark.
    fn time_of_tombstones(&mut self, placement: Placement) -> Option<i64> {
        match placement {
            Placement::Anywhere => None,
            Placement::WithLastMessage => {
                self.syncs.depend_on_last_message(&self.lost, &self.totals)
            }
        }
    }

    /// Appends a tombstone for each displaced message. A tombstone that is not dependent has the
    /// last timestamp of the message's block. Returns whether any tombstone was appended.
    pub(in crate::file) fn append_tombstones_of_displaced(
        &mut self,
        placement: Placement,
    ) -> StoreResult<bool> {
        let time = self.time_of_tombstones(placement);
        let mut has_any = false;
        while let Some(index) = self.maintenance.displaced.pop_first() {
            work_counter::count(1);
            let Some(position) = self.blocks.position_of_block(index) else { continue };
            let block = &mut self.blocks[position];
            let displaced = block.take_displaced();
            let timestamp = time.unwrap_or(block.last().timestamp);
            for seq in displaced.iter() {
                // Recovery takes the stream's last timestamp from any record with the last
                // sequence, so a tombstone for that sequence must have the exact timestamp.
                let last = self.totals.last;
                let timestamp = if seq == last.seq { last.timestamp } else { timestamp };
                self.place_tombstone(seq, timestamp, placement)?;
                has_any = true;
            }
        }
        Ok(has_any)
    }

    /// Drops blocks that hold no live message and no needed tombstone. The next sync unlinks their
    /// files.
    pub(in crate::file) fn tidy(&mut self) -> StoreResult<()> {
        if !std::mem::take(&mut self.maintenance.emptied) {
            return Ok(());
        }
        let mut position = 0;
        while position + 1 < self.blocks.len() {
            let block = &self.blocks[position];
            let needed =
                !block.is_empty() || self.reclaimer.has_needed_tombstones(&self.blocks, position);
            if needed {
                self.reclaimer.consider(block);
                position += 1;
            } else {
                self.drop_block(position);
            }
        }
        Ok(())
    }

    fn drop_block(&mut self, position: usize) {
        let Some(mut block) = self.blocks.remove(position) else { return };
        if self.may_have_recent_ids(&block) {
            self.ids.keep_block(&self.files, &block);
        }
        if block.file().is_remote() {
            // Without this file, a start after a crash may need the bucket, and loses nothing.
            let _ = write_new(
                self.files.disk().as_ref(),
                &self.files.paths().dropped(block.index()),
                b"",
            );
        }
        block.recycle(self.cache.spare_tails());
        self.reclaimer.record_dropped(&block);
        self.maintenance.forget_block(block.index());
        self.syncs.drop_block(block, self.files.paths());
    }
}
