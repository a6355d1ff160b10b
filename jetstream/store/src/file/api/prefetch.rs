//! Prefetching the blocks that a publish or a removal will need, preparing the directory and the
//! key of a new block, and freeing space on a full disk.

use crate::Access;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::format::record::NewRecord;
use crate::filter::SubjectFilter;
use crate::limits::limit;
use jetstream_api::config::DiscardPolicy;

impl FileStore {
    /// Loads and indexes the blocks that `access` needs. It changes no message.
    pub(in crate::file) fn load_for(&mut self, access: &Access<'_>) -> StoreResult<()> {
        match access {
            Access::Read(seq) => self.next_message(&SubjectFilter::All, seq.get()).map(drop),
            Access::Metadata(seq) => self.find_metadata(seq.get()).map(drop),
            Access::Remove(seq) => {
                self.prepare_key(NewRecord::tombstone(seq.get(), 0).encoded_len())?;
                self.load_for_request(seq.get())
            }
            Access::Expire(seq) => {
                if self.displacements.has_unrecorded {
                    self.meter.spend_slowly(0)?;
                    self.removable()?;
                    self.bury_displaced()?;
                }
                self.load_for(&Access::Remove(*seq))
            }
            Access::Purge(request) => self.search_for_purge(request),
            Access::Sync(seq) if seq.get() <= self.syncs.durable() => Ok(()),
            Access::Skip(count) if !self.must_sync_before_skip(*count) => Ok(()),
            Access::Sync(_) | Access::Skip(_) => {
                self.meter.spend_slowly(0)?;
                self.sync_now().map(drop)
            }
            Access::Publish { subject, bytes, last_of } => {
                if let Some(subject) = last_of
                    && let Some(seq) = self.last_of_subject(subject)?
                    && let Some(position) = self.blocks.position_of(seq)
                    && !self.blocks[position].has_tail_from(seq)
                    && !self.is_remote(position)
                    && !self.cold().can_read_cold(position, seq)
                {
                    self.load_block(position)?;
                }

                if self.must_sync_before(*bytes) && self.failed.is_none() {
                    self.meter.spend_slowly(0)?;
                    self.sync_now()?;
                }

                // The message starts a new block, which needs the message directory, so wait for
                // the purge that is replacing that directory.
                if self.syncs.is_purging() && !self.last_block_takes(*bytes) {
                    self.meter.spend_slowly(0)?;
                    self.settle_purge()?;
                }

                self.prepare_key(*bytes)?;
                if self.finds_room_slowly(*bytes) {
                    self.meter.spend_slowly(0)?;
                    self.sync_now()?;
                }
                self.load_for_limits(subject, *bytes)
            }
        }
    }

    fn load_for_limits(&mut self, subject: &[u8], bytes: u64) -> StoreResult<()> {
        if let Some(max) = limit(self.config.max_msgs_per_subject)
            && self.subjects.find(subject).is_some_and(|info| info.total >= max)
            && let Some(oldest) = self.first_of_subject(subject)?
        {
            self.load_for_removal(oldest)?;
        }
        let totals = &self.totals;
        let is_full = limit(self.config.max_msgs).is_some_and(|max| totals.messages >= max)
            || limit(self.config.max_bytes).is_some_and(|max| totals.bytes + bytes > max);
        if is_full && self.config.discard == DiscardPolicy::Old {
            self.load_for_removal(totals.first.seq)?;
        }
        Ok(())
    }

    /// Prepares a removal by a limit. Admitting the new message may need the block too.
    fn load_for_removal(&mut self, seq: u64) -> StoreResult<()> {
        let Some(position) = self.blocks.position_of(seq) else { return Ok(()) };
        if self.blocks[position].file().is_packed() || self.is_remote(position) {
            self.unpack_for_removal(position, seq)?;
        } else if !self.cold().removes_cold(position, seq) {
            self.load_block(position)?;
        }
        Ok(())
    }

    /// Prepares a requested removal, for which the message table is enough. After startup,
    /// retention calls this for every delivered message, and usually needs only the message's
    /// subject.
    fn load_for_request(&mut self, seq: u64) -> StoreResult<()> {
        let Some(position) = self.blocks.position_of(seq) else { return Ok(()) };
        if self.blocks[position].file().is_packed() || self.is_remote(position) {
            self.unpack_for_removal(position, seq)?;
        } else if self.blocks[position].cached().table().is_some()
            || !self.cold().removes_cold(position, seq)
        {
            self.load_outlines_for_removal(position)?;
        }
        Ok(())
    }
}
