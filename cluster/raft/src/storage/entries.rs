//! Stores the log entries of one group in a message store. Each append entry is stored exactly as
//! it was sent, as a message without a subject. The message's sequence is the entry's index.
//!
//! A log needs only the contiguous entries after its snapshot. Older entries are kept for lagging
//! members as long as that is cheap.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::metadata::Metadata;
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_disk::DiskJob;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::{FileStore, FileStoreOptions, SuspendedLog};
use jetstream_store::memory::MemoryStore;
use jetstream_store::{DiscardNewCheck, NewMessage, Store, StoreEffect};
use jetstream_util::time::Now;

use super::location::LogLocation;
use crate::types::{Index, LogSummary, Position, Record};

/// The block sizes of the Go server.
const META_BLOCK: u64 = 1 << 20;
const BLOCK: u64 = 4 << 20;
/// Once compacted entries exceed this many bytes, they are removed even if that requires more work
/// than deleting files.
const MAX_STALE: u64 = 256 << 10;
/// The highest index of a log: the store's files use two bits of a sequence for other purposes.
const LAST_INDEX: Index = Index((1 << 62) - 2);

/// The message store that holds a group's log entries.
pub(super) struct Entries {
    location: Arc<LogLocation>,
    /// `None` while the log is idle, because a store takes several times as much memory as the rest
    /// of the log.
    store: Option<EntryStore>,
    /// The retained state of a closed store that had one block.
    suspended: Option<Box<SuspendedLog>>,
    /// The entries up to this index may contain a message that was erased from its stream.
    erased_through: Index,
    warnings: Vec<String>,
}

enum EntryStore {
    File(Box<FileStore>),
    Memory(Box<MemoryStore>),
}

impl EntryStore {
    fn as_store(&mut self) -> &mut dyn Store {
        match self {
            EntryStore::File(store) => store.as_mut(),
            EntryStore::Memory(store) => store.as_mut(),
        }
    }
}

/// The result of [`Entries::find`].
pub(super) struct FoundEntries {
    /// The intact entries.
    pub log: LogSummary,
    /// The stored entries connect to the snapshot and can be kept.
    follows: bool,
    /// The last entry of a log whose snapshot is lost, or (0, 0).
    pub headless: Position,
    /// Whether the store has further entries, but the next entry is unreadable. That entry may have
    /// been confirmed.
    pub is_incomplete: bool,
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entries").field("location", &self.location).finish_non_exhaustive()
    }
}

fn sequence(index: Index) -> StreamSequence {
    StreamSequence::new(index.0)
}

/// Whether a log can have this index.
pub(super) fn check(index: Index) -> StoreResult<()> {
    if index <= LAST_INDEX { Ok(()) } else { Err(StoreError::SequencesExhausted) }
}

impl Entries {
    /// Opens the store of a group, or creates it. The entries up to `synced` are durable.
    pub(super) fn open(
        location: &Arc<LogLocation>,
        metadata: Metadata,
        synced: Option<Index>,
        now: Now,
    ) -> StoreResult<Entries> {
        let store = Some(open_store(location, metadata, synced, now)?);
        let mut entries = Entries {
            location: location.clone(),
            store,
            suspended: None,
            erased_through: Index(0),
            warnings: Vec::new(),
        };
        entries.drain();
        Ok(entries)
    }

    /// The store, opened again if it was closed.
    fn store(&mut self, now: Now) -> StoreResult<&mut EntryStore> {
        // Pass empty metadata, because metadata is written only when the store is created.
        if let Some(suspended) = self.suspended.take() {
            let config = store_config(&self.location, Metadata::default());
            let store =
                FileStore::resume(*suspended, store_options(&self.location, now), config, now)?;
            self.store = Some(EntryStore::File(Box::new(store)));
        } else if self.store.is_none() {
            self.store = Some(open_store(&self.location, Metadata::default(), None, now)?);
        }
        self.store.as_mut().ok_or(StoreError::Closed)
    }

    /// Calls the store and collects its warnings.
    fn call<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut dyn Store) -> StoreResult<T>,
    ) -> StoreResult<T> {
        let result = call(self.store(now)?.as_store());
        self.drain();
        result
    }

    fn drain(&mut self) {
        let Some(store) = &mut self.store else { return };
        // Other effects are dropped: logs do not count toward storage usage.
        while let Some(effect) = store.as_store().poll_effect() {
            if let StoreEffect::Warn { text } = effect {
                self.warnings.push(format!("RAFT [{}] {text}", self.location.group));
            }
        }
    }

    /// The state of the store, unless it is closed.
    pub(super) fn state(&mut self) -> Option<StreamState> {
        self.store.as_mut().map(|store| store.as_store().fast_state())
    }

    /// Returns the first and last stored index. The first is greater than the last if the store is
    /// empty.
    fn bounds(&mut self, now: Now) -> StoreResult<(Index, Index)> {
        let state = self.store(now)?.as_store().fast_state();
        let last = state.last_seq.get();
        let first = if state.messages == 0 { last + 1 } else { state.first_seq.get() };
        Ok((Index(first), Index(last)))
    }

    /// Adds a warning about this log.
    pub(super) fn warn(&mut self, text: &str) {
        self.warnings.push(format!("RAFT [{}] {text}", self.location.group));
    }

    /// Takes the warnings collected since the last call.
    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Finds the entries that follow the snapshot `start`, up to the first entry that is corrupt,
    /// missing or from another history. Changes nothing; [`Entries::cut`] removes the rest.
    pub(super) fn find(&mut self, start: Position, now: Now) -> StoreResult<FoundEntries> {
        let mut log = LogSummary::new(start);
        let (first, last) = self.bounds(now)?;
        let is_headless = first <= last && first > start.index.next();
        let follows = if start.index < last {
            let next = self.read(start.index.next(), now)?;
            next.is_some_and(|next| next.entry.previous == start)
        } else {
            let held = if first <= last { self.read(last, now)? } else { None };
            let is_other = held.is_some_and(|held| held.entry.position() != start);
            start.index == last && !is_other
        };

        while follows && log.last().index < last {
            let Some(next) = self.read(log.last().index.next(), now)? else { break };
            if !log.push(&next.entry) {
                break;
            }
        }

        let end = log.last().index;
        // A crash during the installation of a leader's snapshot leaves entries of another history.
        let is_obsolete = !follows && self.read(end.next(), now)?.is_some();
        let is_incomplete = end < last && !is_obsolete;
        let last = if is_headless { self.read(last, now)? } else { None };
        let headless = last.map(|last| last.entry.position()).unwrap_or_default();
        Ok(FoundEntries { log, follows, headless, is_incomplete })
    }

    /// Removes everything that is not part of the log that was found.
    pub(super) fn cut(&mut self, found: &FoundEntries, now: Now) -> StoreResult<()> {
        let end = found.log.last().index;
        let last = self.bounds(now)?.1;
        if !found.follows {
            return self.begin_after(end, now);
        }
        if end < last {
            let text =
                format!("The log is damaged behind {} and cut there; it went to {}", end.0, last.0);
            self.warnings.push(text);
            self.truncate(end, now)?;
        }
        Ok(())
    }

    /// Reads an entry; `None` if it is not there, or damaged.
    pub(super) fn read(&mut self, index: Index, now: Now) -> StoreResult<Option<Record>> {
        let message = self.call(now, |store| store.load_unless_lost(sequence(index)))?;
        let Some(message) = message else { return Ok(None) };
        // The lengths of subject and header are not covered by the record's checksum.
        let is_entry = message.sequence() == sequence(index)
            && message.subject().is_empty()
            && message.header().is_empty();
        if !is_entry {
            return Ok(None);
        }
        // Copy the payload, because a slice would keep the whole read buffer in memory.
        let record = Record::decode(Bytes::copy_from_slice(message.payload())).ok();
        Ok(record.filter(|record| record.entry.previous.index.next() == index))
    }

    /// Appends an entry.
    pub(super) fn append(&mut self, record: &Record, now: Now) -> StoreResult<()> {
        let index = record.entry.previous.index.next();
        check(index)?;
        let bytes = record.bytes().map_err(|error| StoreError::Other(error.to_string()))?;
        let message = NewMessage { payload: bytes, ..NewMessage::default() };
        let check = DiscardNewCheck::Skip;
        self.call(now, |store| {
            store.store_raw_message(message, sequence(index), now.wall, check, now)
        })
        .map(|_| ())
    }

    /// Removes every entry above `last`.
    pub(super) fn truncate(&mut self, last: Index, now: Now) -> StoreResult<()> {
        let (first, end) = self.bounds(now)?;
        if last >= end {
            return Ok(());
        }
        if last < first {
            return self.begin_after(last, now);
        }
        self.call(now, |store| store.truncate(sequence(last), now))
    }

    /// Removes everything; the next entry is the one after `last`.
    pub(super) fn begin_after(&mut self, last: Index, now: Now) -> StoreResult<()> {
        check(last)?;
        if self.bounds(now)?.1 > last {
            self.call(now, |store| store.truncate(StreamSequence::ZERO, now))?;
        }
        if last > Index(0) && self.bounds(now)? != (last.next(), last) {
            self.call(now, |store| store.compact(sequence(last.next())))?;
        }
        Ok(())
    }

    /// Records that the entries up to `last` may hold an erased message.
    pub(super) fn mark_erased(&mut self, last: Index) {
        self.erased_through = last;
    }

    /// Drops the entries up to `last`, which a snapshot covers. A file store normally removes only
    /// whole blocks, which keeps some entries for lagging members. The exception is a snapshot that
    /// covers the whole log, if the log exceeds `MAX_STALE` or holds an erased message.
    pub(super) fn compact(&mut self, last: Index, now: Now) -> StoreResult<()> {
        let (first, end) = self.bounds(now)?;
        let holds_erased = first.max(Index(1)) <= self.erased_through;
        let behind = sequence(last.next());
        let upto = match self.store(now)? {
            EntryStore::Memory(_) => behind,
            EntryStore::File(store) => {
                let held = store.utilization().map_or(0, |(raw, _)| raw);
                if last >= end && (held > MAX_STALE || holds_erased) {
                    behind
                } else {
                    store.start_of_block(behind.min(sequence(end)))
                }
            }
        };
        if upto.is_zero() {
            return Ok(());
        }
        self.call(now, |store| store.compact(upto)).map(|_| ())
    }

    /// See [`Store::mark_refill`].
    pub(super) fn mark_refill(&mut self) {
        if let Some(store) = &mut self.store {
            store.as_store().mark_refill();
        }
    }

    /// Returns the job that does the blocking I/O of the next [`Entries::sync`], if there is any.
    pub(super) fn start_sync(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>> {
        if self.store.is_none() {
            return Ok(None);
        }
        self.call(now, |store| store.start_sync())
    }

    /// Passes all buffered data to the operating system. Entries that a snapshot has replaced by
    /// then never reach the disk.
    pub(super) fn flush(&mut self, now: Now) -> StoreResult<()> {
        self.call(now, |store| store.flush())?;
        match self.store(now)? {
            EntryStore::File(store) => {
                store.unlink_purged();
                store.unlink_compacted()
            }
            EntryStore::Memory(_) => Ok(()),
        }
    }

    /// Makes everything durable, and removes the files of entries that a snapshot has replaced.
    pub(super) fn sync(&mut self, now: Now) -> StoreResult<()> {
        if self.store.is_none() {
            return Ok(());
        }
        self.call(now, |store| store.sync())?;
        if let Some(EntryStore::File(store)) = &mut self.store {
            store.unlink_purged();
        }
        Ok(())
    }

    /// Releases open files and cached durable data until the next use.
    pub(super) fn rest(&mut self) {
        if let Some(EntryStore::File(store)) = &mut self.store {
            store.rest_until_used();
        }
    }

    /// Frees the cached entries that are also in the files. Does no disk I/O.
    pub(super) fn release_memory(&mut self) {
        if let Some(EntryStore::File(store)) = &mut self.store {
            store.release_memory();
        }
    }

    /// Whether [`Entries::close`] has nothing left to do.
    pub(super) fn is_closed(&self) -> bool {
        !matches!(self.store, Some(EntryStore::File(_)))
    }

    /// Whether the next use has to open the store from its files.
    pub(super) fn opens_slowly(&self) -> bool {
        self.store.is_none() && self.suspended.is_none()
    }

    /// Closes the store to free its memory. The next use reopens it.
    pub(super) fn close(&mut self, now: Now) -> StoreResult<()> {
        let Some(EntryStore::File(store)) = &mut self.store else { return Ok(()) };
        let suspended = store.suspend();
        self.drain();
        if let Some(suspended) = suspended? {
            self.suspended = Some(Box::new(suspended));
            self.store = None;
            return Ok(());
        }

        // Stopping writes an index, so that reopening the store does not have to scan the blocks.
        let stopped = self.call(now, |store| store.stop(now));
        self.store = None;
        stopped
    }
}

fn store_config(location: &LogLocation, metadata: Metadata) -> StreamConfig {
    let name = location.group.clone();
    StreamConfig { name, storage: location.storage, metadata, ..StreamConfig::default() }
}

fn store_options(location: &LogLocation, now: Now) -> FileStoreOptions {
    let disk = location.disk.clone();
    let dir = location.dir.clone();
    let random = (location.secrets)();
    let mut options = FileStoreOptions::new(disk, dir, now.wall.to_date_time(), random);
    options.block_size = if location.group == "_meta_" { META_BLOCK } else { BLOCK };
    options.memory = location.memory.clone();
    options.is_log = true;
    options.encryption = super::encryption(location.keys.as_ref(), &location.group);
    options
}

fn open_store(
    location: &LogLocation,
    metadata: Metadata,
    synced: Option<Index>,
    now: Now,
) -> StoreResult<EntryStore> {
    let config = store_config(location, metadata);
    if location.storage == StorageType::Memory {
        return Ok(EntryStore::Memory(Box::new(MemoryStore::new(config)?)));
    }

    let mut options = store_options(location, now);
    options.synced_through = synced.map(sequence);
    let mut store = FileStore::open(options, config, now)?;
    store.unlink_purged();
    Ok(EntryStore::File(Box::new(store)))
}
