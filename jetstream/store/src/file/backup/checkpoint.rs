//! A point-in-time view of a store's messages, for a backup.
//!
//! The block files are hard-linked into the backup's directory, so they survive later removals and
//! rewrites. If the file system has no hard links, the blocks are read in place, and messages
//! removed by then are missing.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{RemoteError, StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::directory::store_files::kept_path;
use crate::file::format::encryption::AssetKey;
use crate::file::format::files::read_block;
use crate::file::format::length_sums::LengthSums;
use crate::file::format::record::{NamedHash, RawRecord, RecordKind, stored_len};
use crate::file::format::scan::{ScanItem, scan_verified};
use crate::file::read::lookup::message_of;
use crate::file::read::remote::BLOCKS_AHEAD;
use crate::file::summary::suspect_blocks::SuspectBlocks;
use crate::filter::SubjectFilter;
use crate::frozen::{FrozenMessages, FrozenStore};
use crate::message::StoredMessage;
use crate::seqset::SequenceSet;
use jetstream_disk::SharedDisk;
use jetstream_remote::{Folder, FolderPin, RemoteDisk};

/// The state of a block when the view was created.
struct FrozenBlock {
    index: u32,
    path: PathBuf,
    key: Option<AssetKey>,
    hash: NamedHash,
    sums: LengthSums,
    first: u64,
    last: u64,
    deleted: SequenceSet,
    live_messages: u64,
}

struct FrozenBlocks {
    disk: SharedDisk,
    blocks: VecDeque<FrozenBlock>,
    /// The messages up to this sequence are omitted. A block without later messages is not read.
    after: u64,
    /// The files are hard-linked, so they cannot disappear.
    are_kept: bool,
    /// The messages of the block that is being read.
    messages: VecDeque<StoredMessage>,
    suspects: SuspectBlocks,
    /// The view of a store with remote blocks, and the pin that keeps their objects.
    remote: Option<(Arc<RemoteDisk>, Option<FolderPin>)>,
}

impl FrozenBlocks {
    /// Fails unless the next block can be read now. Also requests the blocks that follow.
    fn request_next(&self) -> StoreResult<()> {
        let (Some((disk, _)), Some(next)) = (&self.remote, self.blocks.front()) else {
            return Ok(());
        };
        let requested = disk.request_block(&next.path);
        for later in self.blocks.iter().skip(1).take(BLOCKS_AHEAD) {
            disk.read_block_ahead(&later.path);
        }
        requested.map_err(|error| crate::file::disk_error("read", &next.path, &error))
    }

    /// Reads the live messages of the next block. After a [`StoreError::Remote`], the call can be
    /// repeated.
    fn read_next(&self, block: &FrozenBlock) -> StoreResult<VecDeque<StoredMessage>> {
        self.request_next()?;
        let read = read_block(self.disk.as_ref(), &block.path, block.key.as_ref(), &block.hash);
        if let Some((disk, _)) = &self.remote
            && let (Ok(_), Ok(Some(stub))) = (&read, disk.stub(&block.path))
        {
            disk.pass(stub.name());
        }
        match read.and_then(|content| block.sums.restored(content, &block.hash)) {
            Ok(content) => block.messages(&content.data, self.are_kept),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !self.are_kept => {
                Ok(VecDeque::new())
            }
            Err(error) => Err(crate::file::disk_error("read", &block.path, &error)),
        }
    }
}

impl FrozenMessages for FrozenBlocks {
    fn next_message(&mut self) -> StoreResult<Option<StoredMessage>> {
        loop {
            if let Some(message) = self.messages.pop_front() {
                return Ok(Some(message));
            }
            let Some(block) = self.blocks.front() else { return Ok(None) };
            if block.last <= self.after {
                self.blocks.pop_front();
                continue;
            }
            let found = self.read_next(block);
            if let Err(StoreError::Remote(error)) = &found
                && *error != RemoteError::Damaged
            {
                return Err(StoreError::Remote(error.clone()));
            }
            let is_whole = found.as_ref().is_ok_and(|it| it.len() as u64 == block.live_messages);
            if !is_whole {
                self.suspects.report(block.index);
            }
            self.blocks.pop_front();
            self.messages = found?;
            self.messages.retain(|message| message.sequence().get() > self.after);
        }
    }

    fn list_omitted(&self, each: &mut dyn FnMut(RangeInclusive<u64>)) {
        for block in self.blocks.iter().take_while(|block| block.first <= self.after) {
            let last = block.last.min(self.after);
            if block.deleted.is_empty() {
                each(block.first..=last);
                continue;
            }
            let mut next = block.first;
            while let Some(live) = block.deleted.next_absent(next).filter(|seq| *seq <= last) {
                each(live..=live);
                next = live + 1;
            }
        }
    }
}

impl FrozenBlock {
    /// Returns the block's live messages in `content`.
    fn messages(
        &self,
        content: &Bytes,
        must_have_all: bool,
    ) -> StoreResult<VecDeque<StoredMessage>> {
        let mut messages = VecDeque::new();
        // Records that were erased in place on a full disk count as removed, not as lost.
        let mut erased = SequenceSet::new();
        let mut previous = 0;
        scan_verified(content, &self.hash, &mut |item| {
            let ScanItem::Record(at, record) = item else { return };
            let is_here = (self.first..=self.last).contains(&record.seq);
            if record.kind == RecordKind::Tombstone || !is_here || self.deleted.contains(record.seq)
            {
                return;
            }
            if record.kind == RecordKind::Erased {
                erased.insert(record.seq);
            } else if record.seq > previous {
                previous = record.seq;
                messages.extend(self.message(record, at, content));
            }
        });

        let mut expected = self.first;
        for message in &messages {
            self.expect(expected, message.sequence().get(), &erased, must_have_all)?;
            expected = message.sequence().get() + 1;
        }
        self.expect(expected, self.last + 1, &erased, must_have_all)?;
        Ok(messages)
    }

    fn message(&self, record: &RawRecord, at: usize, content: &Bytes) -> Option<StoredMessage> {
        let end = at.checked_add(record.payload.end).filter(|end| *end <= content.len())?;
        message_of(record, content.slice(at..end), record.seq)
    }

    /// Checks that no live message is missing in `from..below`.
    fn expect(
        &self,
        from: u64,
        below: u64,
        erased: &SequenceSet,
        must_have_all: bool,
    ) -> StoreResult<()> {
        let mut next = from;
        while let Some(missing) = self.deleted.next_absent(next).filter(|seq| *seq < below) {
            if must_have_all && !erased.contains(missing) {
                let reason = format!("message {missing} cannot be read");
                return Err(StoreError::CorruptMessage { block: self.index.into(), reason });
            }
            next = missing + 1;
        }
        Ok(())
    }
}

impl FileStore {
    /// Flushes the store and returns a point-in-time view of its messages.
    pub(in crate::file) fn freeze_messages(
        &mut self,
        place: &Path,
        after: u64,
    ) -> StoreResult<FrozenStore> {
        self.check_open()?;
        self.settle_purge()?;
        self.flush_last()?;
        // A failed backup may be retried before maintenance has scrubbed the corrupt block that the
        // backup reported, so scrub that block now.
        self.scrub_suspect();

        let mut withheld = Vec::new();
        for seq in self.withheld_values(&SubjectFilter::All, 0)? {
            let Some(message) = self.load_message(seq)? else { continue };
            let (subject, header, payload) =
                (message.subject(), message.header(), message.payload());
            withheld.push((seq, stored_len(subject.len(), header.len(), payload.len())));
        }

        let are_kept = self.files.link_blocks(&self.blocks, place, after).is_ok();
        if !are_kept {
            // Remove the links made so far.
            let _ = jetstream_disk::remove_dir_if_exists(self.files.disk().as_ref(), place);
        }

        let blocks = self.blocks.iter().filter(|block| !block.is_empty());
        let blocks = blocks.map(|block| FrozenBlock {
            index: block.index(),
            path: if are_kept {
                kept_path(place, block)
            } else {
                self.files.paths().block(block.index())
            },
            key: block.file().key().cloned(),
            hash: block.file().hash().clone(),
            sums: block.file().length_sums(),
            first: block.first().seq,
            last: block.last().seq,
            deleted: block.deleted().clone(),
            live_messages: block.messages(),
        });

        let disk = self.files.disk().clone();
        let messages = VecDeque::new();
        let suspects = self.maintenance.suspects.clone();
        let mut blocks: VecDeque<FrozenBlock> = blocks.collect();
        let mut state = self.state_without_lists();
        for (seq, bytes) in withheld {
            let at = blocks.partition_point(|block| block.last < seq);
            let Some(block) = blocks.get_mut(at) else { continue };
            block.deleted.insert(seq);
            block.live_messages = block.live_messages.saturating_sub(1);
            state.messages = state.messages.saturating_sub(1);
            state.bytes = state.bytes.saturating_sub(bytes);
        }
        let remote = self.maintenance.remote.as_ref();
        let remote = remote.map(|it| (it.disk.clone(), it.folder.as_ref().map(Folder::pin)));
        let frozen = FrozenBlocks { disk, blocks, after, are_kept, messages, suspects, remote };
        let sources = self.sources.positions().export();
        Ok(FrozenStore { state, sources, epochs: self.epochs.record(), messages: Box::new(frozen) })
    }
}
