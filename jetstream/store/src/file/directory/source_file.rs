//! `sources.db`: the stream's position in each of its sources.
//!
//! The file is outside the message directory, so that it survives a purge. The file is written with
//! the index file, once all messages that it covers are durable: with a position ahead of the
//! durable messages, a lost message would never be sourced again. On open, messages stored after
//! the file was written are rescanned, including removed messages: in a stream that retains
//! nothing, they may be the only record of the position.
//!
//! Invariant: the file is durable before any change after which the rescan would miss a position.
//! Such changes are a configuration that names a new source, a purge, a truncation, an erasure, the
//! rewrite or the unlinking of a block, and the last entry of a catch-up.

use super::effects::Effects;
use super::store_files::StoreFiles;
use super::sync_order::SyncOrder;
use crate::error::StoreResult;
use crate::file::contents::totals::Totals;
use crate::file::disk_error;
use crate::source_positions::{ExportedPositions, SourcePositions};
use jetstream_api::config::{RetentionPolicy, StreamConfig};
use jetstream_disk::{DiskJob, Durability, is_full, remove_file_if_exists};

/// The stream's position in each of its sources, and whether the next sync must save the positions.
pub(in crate::file) struct SourceFile {
    positions: SourcePositions,
    /// The positions have changed, and no message records the change.
    is_unsaved: bool,
}

impl SourceFile {
    pub(in crate::file) fn new(config: &StreamConfig) -> SourceFile {
        SourceFile { positions: SourcePositions::of(config), is_unsaved: false }
    }

    pub(in crate::file) fn positions(&self) -> &SourcePositions {
        &self.positions
    }

    #[inline]
    pub(in crate::file) fn positions_mut(&mut self) -> &mut SourcePositions {
        &mut self.positions
    }

    /// Whether the next sync must write the file.
    pub(in crate::file) fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    /// Makes the next sync write the file.
    pub(in crate::file) fn mark_unsaved(&mut self) {
        self.is_unsaved = true;
    }

    /// Makes the next sync save the positions, if the stream has sources. Call this before the
    /// records of removed messages are overwritten or dropped from a block's file.
    pub(in crate::file) fn save_with_next_sync(&mut self) {
        self.is_unsaved |= !self.positions.is_empty();
    }

    /// Adopts the sources of a new configuration.
    pub(in crate::file) fn update(&mut self, old: &StreamConfig, new: &StreamConfig) {
        self.positions.update(old, new);
        self.is_unsaved |= old.sources != new.sources;
    }

    /// See [`Store::import_source_positions`](crate::Store::import_source_positions).
    pub(in crate::file) fn import(&mut self, positions: Option<ExportedPositions>) {
        self.positions.import(positions);
        self.is_unsaved = !self.positions.is_empty() || self.positions.has_former();
    }

    /// Returns the content of `sources.db`, or `None` if the file should not exist.
    pub(in crate::file) fn content(&self, totals: &Totals) -> Option<Vec<u8>> {
        self.positions.encode(totals.last.seq + 1)
    }

    /// Adds the file to a sync, after the blocks, if a rescan would miss the positions. That is the
    /// case if no message records the positions, or if the sync then unlinks blocks.
    pub(in crate::file) fn save(
        &mut self,
        files: &StoreFiles,
        syncs: &SyncOrder,
        totals: &Totals,
        job: &mut DiskJob,
    ) {
        if (std::mem::take(&mut self.is_unsaved) || syncs.has_dropped())
            && let Some(content) = self.content(totals)
        {
            job.replace_if_room(files.disk().clone(), files.paths().sources_db(), content);
        }
    }

    /// Saves the positions for a store that is about to be truncated after `last`. The positions
    /// stay ahead of the store's messages: replay restores those messages, but the log need not
    /// reach back to the last message of each source. With its old stamp (the first sequence that
    /// the file does not cover), the file would look as if the stream had lost its newest messages.
    pub(in crate::file) fn save_for_truncation(
        &self,
        files: &StoreFiles,
        last: u64,
    ) -> StoreResult<()> {
        let Some(content) = self.positions.encode(last.saturating_add(1)) else { return Ok(()) };
        let path = files.paths().sources_db();
        match files.disk().write_atomic(&path, &content, Durability::Synced) {
            Err(error) if !is_full(&error) => Err(disk_error("write", &path, &error)),
            _ => Ok(()),
        }
    }

    /// Reads the file. If messages were stored after the file was written, returns the sequence
    /// from which the caller must rescan the messages.
    pub(in crate::file) fn recover(
        &mut self,
        files: &StoreFiles,
        effects: &mut Effects,
        config: &StreamConfig,
        totals: &Totals,
    ) -> StoreResult<Option<u64>> {
        let path = files.paths().sources_db();
        if self.positions.is_empty() {
            return self.recover_former(files, effects, config, totals).map(|()| None);
        }

        let last = totals.last.seq;
        if last == 0 {
            // A replica may be killed long before its first sync, so write the file now. The sync
            // retries a failed write.
            let content = self.content(totals).unwrap_or_default();
            let _ = files.disk().write_atomic(&path, &content, Durability::Lazy);
            self.is_unsaved = true;
            return Ok(None);
        }

        self.positions.forget(|_| true);
        let Some(file) = files.read_file(&path)? else { return Ok(None) };
        let stamp = match self.positions.decode(&file) {
            Ok(stamp) if stamp <= last.saturating_add(1) => stamp,
            // A replica has stored only committed messages, and receives any lost messages again
            // before it becomes leader.
            Ok(_) if config.num_replicas > 1 => return Ok(None),
            Ok(_) => {
                // The stream lost its tail, including messages that the file covers.
                self.positions.forget(|position| position.sequence > 0);
                return Ok(None);
            }
            Err(error) => {
                effects.warn(format!("Error decoding sources state: {error}"));
                let _ = remove_file_if_exists(files.disk().as_ref(), &path);
                return Ok(None);
            }
        };

        if stamp <= last {
            effects.warn(format!(
                "Sourcing state is outdated; attempting to recover using linear scan (seq {stamp} to {last})"
            ));
            return Ok(Some(stamp));
        }
        Ok(None)
    }

    /// Reads the file of a stream without sources, and removes the file unless it names former
    /// sources.
    fn recover_former(
        &mut self,
        files: &StoreFiles,
        effects: &mut Effects,
        config: &StreamConfig,
        totals: &Totals,
    ) -> StoreResult<()> {
        let path = files.paths().sources_db();
        let next = totals.last.seq.saturating_add(1);
        if config.retention != RetentionPolicy::Limits
            && next > 1
            && let Some(file) = files.read_file(&path)?
        {
            match self.positions.decode(&file) {
                // The stream lost its tail, including messages that the file covers.
                Ok(stamp) if stamp > next => self.positions.forget(|_| true),
                Ok(_) => {}
                Err(error) => effects.warn(format!("Error decoding sources state: {error}")),
            }
        }
        if !self.positions.has_former() {
            let _ = remove_file_if_exists(files.disk().as_ref(), &path);
        }
        Ok(())
    }
}
