//! Tests of the store as a whole. The formats are tested in their own modules.

mod append;
mod block_cache;
mod compaction;
mod config;
mod counts;
mod crashes;
mod encrypted;
mod every_store;
mod false_index;
mod faults;
mod full_disk;
mod indexed_search;
mod large_buckets;
mod lengths;
mod lost_subjects;
mod many_subjects;
mod memory_budget;
mod model;
mod ranges;
mod read_costs;
mod recovery;
mod remote;
mod removal;
mod removal_costs;
mod removed_ids;
mod restart;
mod schedules;
mod sources;
mod space;
mod start_reads;
mod summaries;
mod takeover;
mod timed;

use std::path::PathBuf;
use std::sync::Arc;

use super::encryption::{Cipher, EncryptionConfig};
use super::{FileStore, FileStoreOptions};
use crate::error::StoreError;
use crate::filter::SubjectFilter;
use crate::{NewMessage, RandomSource, Store, StoreEffect};
use jetstream_api::config::{StorageType, StoreCompression, StreamConfig};
use jetstream_api::types::{MessageTtl, StreamSequence, StreamState};
use jetstream_disk::{Disk, JournaledDisk, OpenMode, SimDisk};
use jetstream_util::time::{DateTime, Now, Timestamp};

/// A deterministic pseudo-random generator for tests.
#[derive(Debug, Clone)]
pub(super) struct TestRandom(pub u64);

impl TestRandom {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }
}

impl RandomSource for TestRandom {
    fn fill(&mut self, buffer: &mut [u8]) {
        for chunk in buffer.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

pub(super) fn seq(number: u64) -> StreamSequence {
    StreamSequence::new(number)
}

pub(super) fn filter(text: &str) -> SubjectFilter {
    SubjectFilter::new(text)
}

/// A budget in which a stream of `whole_bytes` may stay fully loaded.
pub(super) fn budget_for(whole_bytes: usize) -> crate::memory_budget::MemoryBudget {
    crate::memory_budget::MemoryBudget::new(whole_bytes as u64 * super::cache::WHOLE_STREAMS)
}

impl FileStore {
    /// Returns the index file that the store would write now.
    fn index_content(&self) -> super::index_db::IndexFile {
        self.current_index_file()
    }
}

/// A stream on a simulated disk with a clock of its own.
pub(super) struct Rig {
    pub disk: SimDisk,
    /// Whether each open first recovers and opens a journal.
    pub has_journal: bool,
    pub config: StreamConfig,
    pub block_size: u64,
    /// See [`budget_for`].
    pub cache_bytes: usize,
    pub summaries_from: usize,
    /// The default is 0, so that a test with only a few messages runs the code that normally
    /// handles removals of many messages.
    pub max_spare_tombstones: u64,
    pub encryption: Option<EncryptionConfig>,
    pub remote: Option<super::RemoteAccess>,
    pub now: i64,
    pub store: Option<FileStore>,
    pub opened: Vec<StoreEffect>,
}

impl Rig {
    pub(super) fn new() -> Rig {
        Rig::with(|_| {})
    }

    pub(super) fn with(edit: impl FnOnce(&mut StreamConfig)) -> Rig {
        let mut config = StreamConfig {
            name: "S".into(),
            subjects: vec![">".into()].into(),
            storage: StorageType::File,
            num_replicas: 1,
            ..StreamConfig::default()
        };
        edit(&mut config);
        let mut rig = Rig {
            disk: SimDisk::new(7),
            has_journal: false,
            config,
            block_size: 0,
            cache_bytes: super::cache::MAX_WHOLE_BYTES,
            summaries_from: super::DEFAULT_SUMMARIES_FROM,
            max_spare_tombstones: 0,
            encryption: None,
            remote: None,
            now: 1_700_000_000_000_000_000,
            store: None,
            opened: Vec::new(),
        };
        rig.open();
        rig
    }

    /// As [`Rig::with`], with blocks of this size.
    pub(super) fn small(block_size: u64, edit: impl FnOnce(&mut StreamConfig)) -> Rig {
        let mut rig = Rig::with(edit);
        rig.close_roughly();
        rig.disk = SimDisk::new(7);
        rig.block_size = block_size;
        rig.open();
        rig
    }

    /// Runs `work` on an unencrypted stream, a compressed stream and encrypted streams. A
    /// `block_size` of 0 selects the default size.
    pub(super) fn each(
        block_size: u64,
        edit: impl Fn(&mut StreamConfig),
        mut work: impl FnMut(&mut Rig),
    ) {
        for cipher in [None, Some(Cipher::ChaCha), Some(Cipher::Aes)] {
            for compression in [StoreCompression::None, StoreCompression::S2] {
                let mut rig = Rig::with(|config| {
                    edit(config);
                    config.compression = compression;
                });
                rig.close_roughly();
                rig.disk = SimDisk::new(7);
                rig.block_size = block_size;
                rig.encryption = cipher.map(|cipher| EncryptionConfig::new("key", "$G", cipher));
                rig.open();
                work(&mut rig);
            }
        }
    }

    /// Starts a new block.
    pub(super) fn roll(&mut self) {
        self.store().roll().unwrap();
    }

    /// First and last sequence of every block with messages.
    pub(super) fn spans(&mut self) -> Vec<(u64, u64)> {
        let blocks = self.store().blocks.iter().filter(|block| !block.is_empty());
        blocks.map(|block| (block.first().seq, block.last().seq)).collect()
    }

    /// Drops everything that is loaded.
    pub(super) fn unload(&mut self) {
        self.store().flush().unwrap();
        self.store().blocks.iter_mut().for_each(super::block::Block::unload);
        self.store().cache.forget_windows();
    }

    /// Returns the first sequences of the loaded blocks.
    pub(super) fn loaded(&mut self) -> Vec<u64> {
        let blocks = self.store().blocks.iter().filter(|block| block.cached().loaded().is_some());
        blocks.map(|block| block.first().seq).collect()
    }

    /// Advances time until every eligible block is compacted and compressed.
    pub(super) fn maintenance(&mut self) {
        self.tick_after(1.0);
        for _ in 0..4 {
            self.tick_after(130.0);
        }
    }

    pub(super) fn dir() -> PathBuf {
        PathBuf::from("/jetstream/S")
    }

    pub(super) fn options(&self) -> FileStoreOptions {
        let created = DateTime::parse("2024-01-01T00:00:00Z").unwrap();
        let disk = Arc::new(self.disk.clone());
        let mut options =
            FileStoreOptions::new(disk, Rig::dir(), created, Box::new(TestRandom(99)));
        options.block_size = self.block_size;
        options.memory = budget_for(self.cache_bytes);
        options.summaries_from = self.summaries_from;
        options.max_spare_tombstones = self.max_spare_tombstones;
        options.encryption = self.encryption.clone();
        options.remote = self.remote.clone();
        options
    }

    pub(super) fn try_open(&mut self) -> Result<(), StoreError> {
        let mut options = self.options();
        if self.has_journal {
            options.disk = Arc::new(JournaledDisk::new(options.disk, "/jetstream".into()));
            let journal = options.disk.journal().unwrap();
            let failed = |error| super::disk_error("recover", &Rig::dir(), &error);
            assert!(!journal.recover(|| Ok(())).map_err(failed)?.is_damaged);
            journal.open();
        }
        let store = FileStore::open(options, self.config.clone(), self.time())?;
        self.store = Some(store);
        self.opened = self.effects();
        self.store().check_invariants();
        Ok(())
    }

    pub(super) fn open(&mut self) {
        self.try_open().unwrap();
    }

    pub(super) fn store(&mut self) -> &mut FileStore {
        self.store.as_mut().unwrap()
    }

    pub(super) fn time(&self) -> Now {
        Now::from_wall(Timestamp::from_nanos(self.now))
    }

    /// The store's next deadline, in the nanoseconds of `now`.
    pub(super) fn deadline(&mut self) -> Option<i64> {
        let now = self.time();
        self.store().next_deadline(now).map(|due| now.timestamp_of(due).nanos())
    }

    /// Advances the clock by `seconds`.
    pub(super) fn wait(&mut self, seconds: f64) {
        self.now += (seconds * 1e9) as i64;
    }

    /// Advances the clock and ticks the store.
    pub(super) fn tick_after(&mut self, seconds: f64) {
        self.wait(seconds);
        let now = self.time();
        self.store().tick(now).unwrap();
        self.store().check_invariants();
    }

    /// Stops the store and opens it again.
    pub(super) fn reopen(&mut self) {
        let now = self.time();
        self.store().stop(now).unwrap();
        self.store = None;
        self.open();
    }

    /// Drops the store without stopping it. This simulates a killed process on a machine that keeps
    /// running.
    pub(super) fn close_roughly(&mut self) {
        self.store = None;
    }

    /// Opens the store after a power loss, which must not look like damage.
    #[track_caller]
    pub(super) fn open_undamaged(&mut self) {
        self.open();
        let is_report = |effect: &StoreEffect| match effect {
            StoreEffect::Warn { text } => text.contains("damaged"),
            other => matches!(other, StoreEffect::Unreadable { .. }),
        };
        let is_reported = self.opened.iter().any(is_report);
        assert!(!is_reported || self.disk.may_look_damaged(), "{:?}", self.opened);
    }

    /// Syncs, then kills the process.
    pub(super) fn kill_after_sync(&mut self) {
        self.store().sync().unwrap();
        self.close_roughly();
        self.open();
    }

    /// Kills the process with everything durable, and removes the index file.
    pub(super) fn lose_index(&mut self) {
        self.store().sync().unwrap();
        self.close_roughly();
        self.disk.sync_all();
        let _ = self.disk.remove_file(&self.file("index.db"));
        self.open();
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        Rig::dir().join("msgs").join(name)
    }

    pub(super) fn put(&mut self, subject: &str, payload: &str) -> u64 {
        self.put_with(subject, "", payload)
    }

    pub(super) fn put_with(&mut self, subject: &str, header: &str, payload: &str) -> u64 {
        self.try_put(subject, header, payload).unwrap()
    }

    pub(super) fn try_put(
        &mut self,
        subject: &str,
        header: &str,
        payload: &str,
    ) -> crate::error::StoreResult<u64> {
        self.now += 1_000;
        let now = self.time();
        let ttl = MessageTtl::of_header(header.as_bytes()).unwrap_or_default();
        let message = NewMessage {
            subject: subject.as_bytes(),
            header: header.as_bytes(),
            payload: payload.as_bytes(),
            ttl,
        };
        let stored = self.store().store_message(message, now)?;
        self.store().check_invariants();
        Ok(stored.sequence.get())
    }

    pub(super) fn put_many(&mut self, subject: &str, count: usize) {
        for _ in 0..count {
            self.put(subject, "payload");
        }
    }

    /// Tries to store in a store that may be closed.
    pub(super) fn try_put_closed(&mut self, subject: &str) -> crate::error::StoreResult<u64> {
        let now = self.time();
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        Ok(self.store().store_message(message, now)?.sequence.get())
    }

    pub(super) fn remove(&mut self, number: u64) -> bool {
        let removed = self.store().remove(seq(number)).unwrap();
        self.store().check_invariants();
        removed
    }

    pub(super) fn state(&mut self) -> StreamState {
        self.store().state()
    }

    /// Returns the number of messages, the first sequence and the last sequence.
    pub(super) fn shape(&mut self) -> (u64, u64, u64) {
        let state = self.store().fast_state();
        (state.messages, state.first_seq.get(), state.last_seq.get())
    }

    pub(super) fn effects(&mut self) -> Vec<StoreEffect> {
        let store = self.store();
        std::iter::from_fn(|| store.poll_effect()).collect()
    }

    /// Every message that can be read, as (sequence, subject, header, payload).
    pub(super) fn all(&mut self) -> Vec<(u64, String, String, String)> {
        let mut found = Vec::new();
        let mut start = 0;
        loop {
            let next = self.store().load_next(&SubjectFilter::All, seq(start)).unwrap();
            let Some(message) = next.found() else { return found };
            start = message.sequence().get() + 1;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            found.push((
                message.sequence().get(),
                text(message.subject()),
                text(message.header()),
                text(message.payload()),
            ));
        }
    }

    pub(super) fn sequences(&mut self) -> Vec<u64> {
        self.all().into_iter().map(|(number, ..)| number).collect()
    }

    /// Returns the names in the message directory that end with `suffix`.
    pub(super) fn files(&self, suffix: &str) -> Vec<String> {
        let entries = self.disk.list(&Rig::dir().join("msgs")).unwrap();
        entries.into_iter().map(|e| e.name).filter(|name| name.ends_with(suffix)).collect()
    }

    pub(super) fn read_file(&self, name: &str) -> Vec<u8> {
        self.disk.read(&self.file(name)).unwrap()
    }

    pub(super) fn write_file(&self, name: &str, content: &[u8]) {
        let file = self.disk.open(&self.file(name), OpenMode::CreateTruncate).unwrap();
        file.write_at(content, 0).unwrap();
        self.disk.sync_all();
    }
}
