//! `sources.db`: the stream's position in each of its sources (spec 10b §5.1).
//!
//! The file is outside the message directory, so that it survives a purge. It is written with the index file, once
//! all messages it covers are durable: with a position ahead of them, a lost message would never be sourced again.
//! On open, messages stored after the file was written are rescanned, including removed ones: in a stream that
//! retains nothing, they may be the only record of the position.

use super::FileStore;
use super::block::Loaded;
use super::purge::each_record;
use super::record::RecordKind;
use crate::disk::remove_file_if_exists;
use crate::positions::SourcePositions;

impl FileStore {
    /// The file's content; `None` if the file should not exist.
    pub(super) fn sources_content(&self) -> Option<Vec<u8>> {
        self.sources.encode(self.totals.last.seq + 1)
    }

    /// Reads the file, then scans the messages stored since it was written.
    pub(super) fn recover_sources(&mut self) {
        let path = self.paths.sources_db();
        if self.sources.is_empty() {
            // Left over from sources that were removed.
            let _ = remove_file_if_exists(self.disk.as_ref(), &path);
            return;
        }
        let Ok(file) = self.disk.read(&path) else { return };
        let last = self.totals.last.seq;
        let stamp = match self.sources.decode(&file) {
            Ok(stamp) if stamp <= last.saturating_add(1) => stamp,
            Ok(_) => {
                // The stream lost its tail, including messages that the file covers.
                self.sources = SourcePositions::of(&self.config);
                return;
            }
            Err(error) => {
                self.warn(format!("Error decoding sources state: {error}"));
                let _ = remove_file_if_exists(self.disk.as_ref(), &path);
                return;
            }
        };
        if stamp <= last {
            self.warn(format!(
                "Sourcing state is outdated; attempting to recover using linear scan (seq {stamp} to {last})"
            ));
            self.rescan_sources(stamp);
        }
    }

    /// Updates the source positions from every message record from `from` on, live or removed.
    fn rescan_sources(&mut self, from: u64) {
        for position in 0..self.blocks.len() {
            if self.blocks[position].last.seq < from || self.load_block(position).is_err() {
                continue;
            }
            let Some(block) = self.blocks.get_mut(position) else { break };
            let content = block.loaded.as_mut().map(Loaded::contiguous).unwrap_or_default();
            let sources = &mut self.sources;
            each_record(&content, &block.hash, |raw, bytes| {
                if raw.kind == RecordKind::Message
                    && raw.seq >= from
                    && let Some(header) = bytes.get(raw.header.clone())
                {
                    sources.note(header);
                }
            });
        }
    }
}
