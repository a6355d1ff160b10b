//! Reading blocks that are in remote storage. No read waits: it fails with
//! [`StoreError::Remote`] until its bytes are in the cache, and its caller repeats it.

use std::io;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::files::disk_error;
use jetstream_remote::RemoteError;

/// After this many ascending reads in a block, a reader counts as sequential.
const SEQUENTIAL_RUN: u32 = 4;
/// A sequential reader renews its hints after this many reads, because the cache drops hints for
/// which it has no room.
const RENEWAL_RUN: u32 = 1_024;
/// The number of blocks that are downloaded ahead of a sequential reader.
pub(in crate::file) const BLOCKS_AHEAD: usize = 4;

impl FileStore {
    /// Whether the file of the block at `position` is a stub.
    #[inline]
    pub(in crate::file) fn is_remote(&self, position: usize) -> bool {
        self.maintenance.remote.is_some()
            && self.blocks.get(position).is_some_and(|block| block.file().is_remote())
    }

    /// Fails unless a whole block can be read now. Requests the download of a remote block.
    pub(in crate::file) fn request_block(&mut self, position: usize) -> StoreResult<()> {
        let Some(remote) = self.maintenance.remote.as_ref().filter(|_| self.is_remote(position))
        else {
            return Ok(());
        };
        let index = self.blocks[position].index();
        let requested = remote.disk.request_block(&self.files.paths().block(index));
        requested.map_err(|error| self.block_read_failed(index, &error))
    }

    /// Converts the error of a block's read. The failure of a disk is reported to the store's owner,
    /// but the absence of a remote block says nothing about this replica.
    pub(in crate::file) fn block_read_failed(
        &mut self,
        index: u32,
        error: &io::Error,
    ) -> StoreError {
        if let Some(remote) = RemoteError::of(error) {
            return self.remote_read_failed(index, remote.clone());
        }
        self.unreadable = Some(index);
        self.read_failed(disk_error("read", &self.files.paths().block(index), error))
    }

    pub(super) fn remote_read_failed(&mut self, index: u32, error: RemoteError) -> StoreError {
        if let (RemoteError::Damaged, Some(remote)) = (&error, &mut self.maintenance.remote) {
            remote.suspect(index);
        }
        StoreError::Remote(error)
    }

    /// Records a read of a remote block, and downloads whole blocks ahead of a sequential reader.
    /// A single get thus needs only one small range.
    pub(super) fn follow_reader(&mut self, position: usize, seq: u64) {
        let Some(remote) = &mut self.maintenance.remote else { return };
        let block = &self.blocks[position];
        let previous = position.checked_sub(1).map(|at| self.blocks[at].index());
        let is_at_start = block.next_live(0) == Some(seq);

        // A reader that leaves a block is still sequential in the next one.
        let left = previous.and_then(|index| remote.blocks.get_mut(&index));
        let left = left.filter(|it| is_at_start && it.run >= SEQUENTIAL_RUN).map(|it| {
            it.run = 0;
            it.name
        });
        let Some(reading) = remote.blocks.get_mut(&block.index()) else { return };
        if seq == reading.last_read && left.is_none() {
            return;
        }
        reading.run = match left {
            Some(_) => SEQUENTIAL_RUN,
            None if seq > reading.last_read
                && is_near(block.messages(), seq - reading.last_read) =>
            {
                reading.run.wrapping_add(1)
            }
            None => 0,
        };
        reading.last_read = seq;

        // A block with a few large messages is worth its download at once.
        let is_due = reading.run % RENEWAL_RUN == SEQUENTIAL_RUN
            || (reading.run > 0 && block.messages() <= u64::from(2 * SEQUENTIAL_RUN));
        if is_due {
            reading.run = reading.run.max(SEQUENTIAL_RUN);
            left.into_iter().for_each(|name| remote.disk.pass(name));
            let ahead = self.blocks.range(position..).take(1 + BLOCKS_AHEAD);
            for block in ahead.filter(|block| block.file().is_remote() && !block.is_empty()) {
                remote.disk.read_block_ahead(&self.files.paths().block(block.index()));
            }
        }
    }
}

/// Whether a step of `sequences` is so short that a reader would make many such steps in a block of
/// `messages`.
fn is_near(messages: u64, sequences: u64) -> bool {
    sequences <= (messages / 16).max(1)
}
