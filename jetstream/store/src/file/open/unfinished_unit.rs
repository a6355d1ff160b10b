//! Removing a [unit](crate::file::format::unit) that a crash has left unfinished.
//!
//! The unit was never confirmed. Its bytes are cut off before the blocks are read, so the messages
//! that it has displaced come back.

use std::io;
use std::path::PathBuf;

use super::block_repair::truncate;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Mark;
use crate::file::directory::store_files::BlockKey;
use crate::file::format::files::{disk_error, read_block};
use crate::file::format::index_db::IndexFile;
use crate::file::format::record::NamedHash;
use crate::file::format::scan::{find_unwritten, is_never_written};
use crate::file::format::unit::{BlockEnd, UnfinishedUnit};
use jetstream_disk::{Disk, written_len};

/// Where opening a store has cut a block, to remove an unfinished unit.
#[derive(Clone, Debug)]
pub struct UnitCut {
    path: PathBuf,
    offset: usize,
}

impl UnitCut {
    /// Cuts the block on `disk`, durably.
    ///
    /// # Errors
    /// The file cannot be changed.
    pub fn apply(&self, disk: &dyn Disk) -> StoreResult<()> {
        truncate(disk, &self.path, self.offset)
            .map_err(|error| disk_error("truncate", &self.path, &error))
    }
}

/// The end of a block, and whether its invalid bytes, if any, were merely never written.
struct ReadEnd {
    end: BlockEnd,
    is_torn: bool,
}

impl FileStore {
    /// Returns the cut that opening the store has made, for a caller that has opened a copy.
    pub fn unit_cut(&self) -> Option<&UnitCut> {
        self.unit_cut.as_deref()
    }

    /// Cuts an unfinished unit off the blocks with these `numbers`. If the unit is damaged instead,
    /// it may have been confirmed. It then stays, and the result is its last message.
    pub(super) fn cut_unfinished_unit(
        &mut self,
        numbers: &[u32],
        prior: Option<&IndexFile>,
    ) -> StoreResult<Option<Mark>> {
        // An index file lists only synced messages.
        let mut known = prior.map_or(0, |prior| prior.last_seq);
        // A block gets messages only when the block before is durable, but may get tombstones.
        for &number in numbers.iter().rev().take(2) {
            let Some(ReadEnd { end, is_torn }) = self.read_end(number, known)? else { break };
            let Some(UnfinishedUnit { unit, offset, .. }) = end.unfinished else {
                if end.has_messages {
                    break;
                }
                known = known.max(end.last);
                continue;
            };
            if known >= unit.last {
                break;
            } else if !is_torn {
                return Ok(Some(Mark { seq: unit.last, timestamp: unit.timestamp }));
            }

            let cut = UnitCut { path: self.files.paths().block(number), offset };
            cut.apply(self.files.disk().as_ref())?;
            self.unit_cut = Some(Box::new(cut));
            self.effects.warn(format!(
                "Message block {number}.blk ends in an atomic batch that was never confirmed: \
                 discarding the batch"
            ));
            break;
        }
        Ok(None)
    }

    /// Returns `None` if the block cannot hold an unfinished unit. The messages up to `synced` are
    /// known to have been durable.
    fn read_end(&self, number: u32, synced: u64) -> StoreResult<Option<ReadEnd>> {
        let name = &self.config.name;
        let Some(BlockKey { key, .. }) =
            self.files.block_key(self.keys.encryption(), name, number)?
        else {
            return Ok(None);
        };
        let (path, hash) = (self.files.paths().block(number), NamedHash::for_block(name, number));
        let unreadable = |error: io::Error| disk_error("read", &path, &error);
        let content = read_block(self.files.disk().as_ref(), &path, key.as_ref(), &hash)
            .map_err(unreadable)?;
        if content.compressed {
            return Ok(None);
        }

        let file = self.files.disk().read(&path).map_err(unreadable)?;
        // The records after a part that was never written are about to be discarded.
        let gap = find_unwritten(&content.data, &file, &hash).filter(|(_, last)| synced <= *last);
        let data = &content.data[..gap.map_or(content.data.len(), |(offset, _)| offset)];
        let end = BlockEnd::of(data, &hash);
        let invalid_from = end.unfinished.as_ref().and_then(|it| it.invalid_from);
        let is_torn =
            invalid_from.is_none_or(|at| is_never_written(data, at, written_len(&file), &hash));
        Ok(Some(ReadEnd { end, is_torn }))
    }
}
