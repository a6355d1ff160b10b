//! Reads the log of a group that is not running.

use std::io;
use std::sync::Arc;

use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::audit::BlockAudit;
use jetstream_util::time::Now;

use super::LogOptions;
use super::group::GroupFiles;
use super::location::LogLocation;
use super::mark::MarkFile;
use crate::types::{
    Condition, Index, LogRead, PeerId, ReadContent, Record, RecoveredState, Snapshot,
};

/// A recovered log. It iterates over the entries that follow its snapshot.
///
/// Invariant: the snapshot's index <= `committed` <= `last`.
pub struct LogReader {
    files: GroupFiles,
    recovered: RecoveredState,
    committed: Index,
    next: Index,
    last: Index,
    now: Now,
}

impl LogReader {
    /// Recovers a log, which changes its files as a server startup does.
    pub fn open(options: LogOptions, now: Now) -> StoreResult<LogReader> {
        let (files, recovered, _) = GroupFiles::open(options, now)?;
        let start = recovered.snapshot.index;
        let last = recovered.log.last().index;
        let mut log =
            LogReader { files, recovered, committed: start, next: start.next(), last, now };

        // No file records the commit index, but each entry carries the commit index of its leader.
        while let Some(record) = log.next() {
            log.committed = log.committed.max(record?.entry.commit.min(last));
        }
        log.next = start.next();
        Ok(log)
    }

    /// Begins to check the block files of a log, which also hold entries before its snapshot.
    pub fn audit(options: LogOptions) -> io::Result<BlockAudit> {
        let encryption = super::encryption(options.keys.as_ref(), &options.group);
        BlockAudit::new(options.disk, &options.dir, &options.group, encryption)
    }

    /// The last entry that a log is known to have synced.
    pub fn synced(options: &LogOptions) -> StoreResult<Index> {
        Ok(MarkFile::open(&LogLocation::new(options))?.marked().index)
    }

    /// The last entry that is known to be committed.
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// The last entry that the iteration returns.
    pub fn last_index(&self) -> Index {
        self.last
    }

    /// Ends the iteration with the last entry that is known to be committed.
    pub fn skip_uncommitted(&mut self) {
        self.last = self.committed;
    }

    /// Whether the log may lack something that its server has confirmed.
    pub fn is_damaged(&self) -> bool {
        self.recovered.condition != Condition::Sound
    }

    /// The snapshot, if the log has one.
    ///
    /// # Errors
    /// The snapshot can no longer be read.
    pub fn snapshot(&mut self) -> StoreResult<Option<Arc<Snapshot>>> {
        let index = self.recovered.snapshot.index;
        if index == Index(0) {
            return Ok(None);
        }
        match self.read(index, index.before()) {
            ReadContent::Snapshot(snapshot) => Ok(Some(snapshot)),
            _ => Err(StoreError::Other("the snapshot cannot be read".to_owned())),
        }
    }

    fn read(&mut self, from: Index, through: Index) -> ReadContent {
        self.files.read(&LogRead { peer: PeerId([0; 8]), from, through, max_bytes: 0 }, self.now)
    }
}

impl Iterator for LogReader {
    type Item = StoreResult<Arc<Record>>;

    fn next(&mut self) -> Option<Self::Item> {
        let index = Some(self.next).filter(|next| *next <= self.last)?;
        self.next = index.next();
        let record = match self.read(index, index) {
            ReadContent::Entries(mut records) => records.pop(),
            _ => None,
        };
        Some(record.ok_or_else(|| StoreError::Other(format!("entry {} cannot be read", index.0))))
    }
}
