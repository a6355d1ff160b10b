//! `sources.db`: the stream's position in each of its sources.
//!
//! The file is outside the message directory, so that it survives a purge. The file is written with
//! the index file, once all messages that it covers are durable: with a position ahead of the
//! durable messages, a lost message would never be sourced again. On open, messages stored after
//! the file was written are rescanned, including removed messages: in a stream that retains
//! nothing, they may be the only record of the position.
//!
//! Invariant: the file is durable before any change after which the rescan would miss a position.
//! Such changes are a configuration that names a new source, a purge, a truncation, the unlinking
//! of a block, and the last entry of a catch-up.

use super::purge::each_record;
use super::record::RecordKind;
use super::{FileStore, disk_error};
use crate::error::StoreResult;
use jetstream_api::config::{RetentionPolicy, StreamSource};
use jetstream_disk::{DiskJob, Durability, is_full, remove_file_if_exists};
use jetstream_util::time::Timestamp;

impl FileStore {
    /// The file's content; `None` if the file should not exist.
    pub(super) fn sources_content(&self) -> Option<Vec<u8>> {
        self.sources.encode(self.totals.last.seq + 1)
    }

    /// Adds the file to a sync, after the blocks, if a rescan would miss the positions. That is the
    /// case if no message records the positions, or if the sync then unlinks blocks.
    pub(super) fn save_sources(&mut self, job: &mut DiskJob) {
        if (std::mem::take(&mut self.sources_unsaved) || self.syncs.has_dropped())
            && let Some(content) = self.sources_content()
        {
            job.replace_if_room(self.disk.clone(), self.paths.sources_db(), content);
        }
    }

    /// Saves the start positions of the sources that a configuration is about to add. After a
    /// crash, the position of a configured source that is missing from the file would count as
    /// lost, and the source would resume after messages that were never copied.
    pub(super) fn add_sources(&mut self, sources: &[StreamSource]) -> StoreResult<()> {
        let is_configured = |source| self.config.sources.contains(source);
        if !sources.iter().all(is_configured) {
            self.sources.add(sources);
            self.sources_unsaved = true;
            self.sync_now()?;
        }
        Ok(())
    }

    /// Saves the positions for a store that is about to be truncated after `last`. The positions
    /// stay ahead of the store's messages: replay restores those messages, but the log need not
    /// reach back to the last message of each source. With its old stamp, the file would look as if
    /// the stream had lost its newest messages.
    pub(super) fn save_sources_for_truncation(&mut self, last: u64) -> StoreResult<()> {
        let Some(content) = self.sources.encode(last.saturating_add(1)) else { return Ok(()) };
        let path = self.paths.sources_db();
        match self.disk.write_atomic(&path, &content, Durability::Synced) {
            Err(error) if !is_full(&error) => Err(disk_error("write", &path, &error)),
            _ => Ok(()),
        }
    }

    /// Reads the file, then scans the messages stored since it was written.
    pub(super) fn recover_sources(&mut self) -> StoreResult<()> {
        let path = self.paths.sources_db();
        if self.sources.is_empty() {
            return self.recover_former_sources();
        }

        let last = self.totals.last.seq;
        if last == 0 {
            // A replica may be killed long before its first sync, so write the file now. The sync
            // retries a failed write.
            let content = self.sources_content().unwrap_or_default();
            let _ = self.disk.write_atomic(&path, &content, Durability::Lazy);
            self.sources_unsaved = true;
            return Ok(());
        }

        self.sources.forget(|_| true);
        let Some(file) = self.read_file(&path)? else { return Ok(()) };
        let stamp = match self.sources.decode(&file) {
            Ok(stamp) if stamp <= last.saturating_add(1) => stamp,
            // A replica has stored only committed messages, and receives any lost messages again
            // before it becomes leader.
            Ok(_) if self.config.num_replicas > 1 => return Ok(()),
            Ok(_) => {
                // The stream lost its tail, including messages that the file covers.
                self.sources.forget(|position| position.sequence > 0);
                return Ok(());
            }
            Err(error) => {
                self.warn(format!("Error decoding sources state: {error}"));
                let _ = remove_file_if_exists(self.disk.as_ref(), &path);
                return Ok(());
            }
        };

        if stamp <= last {
            self.warn(format!(
                "Sourcing state is outdated; attempting to recover using linear scan (seq {stamp} to {last})"
            ));
            self.rescan_sources(stamp)?;
        }
        Ok(())
    }

    /// Reads the file of a stream without sources, and removes the file unless it names former
    /// sources.
    fn recover_former_sources(&mut self) -> StoreResult<()> {
        let path = self.paths.sources_db();
        let next = self.totals.last.seq.saturating_add(1);
        if self.config.retention != RetentionPolicy::Limits
            && next > 1
            && let Some(file) = self.read_file(&path)?
        {
            match self.sources.decode(&file) {
                // The stream lost its tail, including messages that the file covers.
                Ok(stamp) if stamp > next => self.sources.forget(|_| true),
                Ok(_) => {}
                Err(error) => self.warn(format!("Error decoding sources state: {error}")),
            }
        }
        if !self.sources.has_former() {
            let _ = remove_file_if_exists(self.disk.as_ref(), &path);
        }
        Ok(())
    }

    /// Updates the source positions from every message record from `from` on, live or removed.
    fn rescan_sources(&mut self, from: u64) -> StoreResult<()> {
        for position in 0..self.blocks.len() {
            if self.blocks[position].last.seq < from {
                continue;
            }
            self.load_outlines(position)?;
            let Some(block) = self.blocks.get_mut(position) else { break };
            if let Some(table) = &block.table {
                for outline in table.outlines(from) {
                    self.sources.record(outline.header, Timestamp::from_nanos(outline.timestamp));
                }
                continue;
            }

            let content = block.content()?;
            let sources = &mut self.sources;
            each_record(&content, &block.hash, |raw, bytes| {
                if raw.kind == RecordKind::Message
                    && raw.seq >= from
                    && let Some(header) = bytes.get(raw.header.clone())
                {
                    sources.record(header, Timestamp::from_nanos(raw.timestamp));
                }
            });
        }
        Ok(())
    }
}
