//! The file store: a stream's messages in message blocks.
//!
//! A [`FileStore`] owns one stream's directory. It has no thread and no clock: its driver appends,
//! then calls [`Store::sync`](crate::Store::sync), which makes everything appended so far
//! durable with one sync of one file, and runs its timers with
//! [`Store::tick`](crate::Store::tick).
//!
//! How acknowledged data stays safe:
//! * Removals reach the files only after everything appended before them is durable: emptied blocks
//!   are unlinked, and blocks are rewritten, only after a sync. So a crash that loses a new message
//!   never also loses the message that it displaced.
//! * A removal that recovery would not repeat by enforcing the limits writes a tombstone, which is
//!   synced like a message.
//! * A replacement file is synced before it is renamed into place.
//! * After a failed write or sync, the store accepts nothing until it is reopened. After a
//!   transient error, such as a full disk, the unwritten data is still in memory, and
//!   [`Store::try_again`](crate::Store::try_again) writes it.
//!
//! We assume that changes to a directory become durable in the order in which they were made.
//!
//! [`FileStore`] coordinates the operations that change several parts of the store. These parts own
//! their state, and have no access to the store:
//!
//! | Part | State |
//! |---|---|
//! | [`StoreFiles`], [`StoreKeys`] | the directory, and the encryption keys |
//! | [`BlockList`], [`Totals`], [`Subjects`] | which messages exist, and in which blocks |
//! | [`BlockSize`], `SyncOrder` | when a new block starts, and what the next sync does |
//! | `BlockCache`, `Summaries`, `Reclaimer` | which blocks are loaded, summarised and compacted |
//! | [`LostMessages`], `LostSubjects`, [`PendingErasures`], [`OverdueLimits`] | the consequences of disk errors |
//! | `Expiry`, [`SourceFile`], `EpochFile` | timers, source positions and epochs |
//! | `IdFiles` | the ids of removed messages |
//! | `RemoteBlocks` | which blocks are in remote storage, and their transfers |
//! | `LengthFile` | the saved sums of the lengths that no checksum covers |
//!
//! Other types borrow only the parts that one task needs: `ColdReader` reads blocks without loading
//! them, `BlockSource` and `SummaryWriter` read and write summaries, `MetaWriter` writes the meta
//! files, and recovery uses `IndexCheck`, `BlockRepair` and `LossCheck`.
//!
//! Each folder uses only the earlier folders of this table, both by import and by calling a method
//! of `FileStore` (`tests/repo/store_layers.rs`). The folders before this module cannot name
//! `FileStore`; the folders after it have the store's methods.
//!
//! | Folder | Job |
//! |---|---|
//! | `format` | records, checksums, compression, encryption, the index file, archives |
//! | `block` | one block: its accounting, its file, its cached content and its indexes |
//! | `contents` | the list of blocks, the totals and the subject tree |
//! | `directory` | keys, side files, lost messages, and the order of syncs and unlinks |
//! | `summary` | the summaries that recovery reads instead of blocks |
//! | `cache` | which bytes stay in memory |
//! | `cold` | reading and searching a block that is not loaded |
//! | `pending` | the state of work that is due later |
//! | this module | `FileStore`, which owns all these parts |
//! | `write` | appending, syncing, and writing on a full disk |
//! | `read` | loading blocks, lookups and counts |
//! | `removal` | removals, limits, expiry, schedules, purges and compaction |
//! | `upkeep` | maintenance, writing summaries and the index file, restoring lost messages |
//! | `backup` | frozen views and archives |
//! | `open` | recovery and the offline audit |
//! | `api` | the calls of the owner: [`Store`](crate::Store), publishing, prefetching, RAFT logs |

mod api;
mod backup;
mod block;
mod cache;
mod cold;
mod contents;
mod directory;
mod format;
mod open;
mod pending;
mod read;
mod removal;
mod summary;
#[cfg(test)]
mod tests;
mod upkeep;
mod write;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use self::block::{Block, Mark};
use self::cache::BlockCache;
use self::cold::ColdReader;
use self::contents::block_list::BlockList;
use self::contents::block_size::BlockSize;
use self::contents::subjects::Subjects;
use self::contents::surcharge::Surcharge;
use self::contents::totals::Totals;
use self::directory::effects::Effects;
use self::directory::epochs::EpochFile;
use self::directory::failure::Failure;
use self::directory::id_files::IdFiles;
use self::directory::index_state::IndexState;
use self::directory::length_file::LengthFile;
use self::directory::lost::LostMessages;
use self::directory::lost_subjects::LostSubjects;
use self::directory::source_file::SourceFile;
use self::directory::store_files::StoreFiles;
use self::directory::store_keys::StoreKeys;
use self::directory::sync_order::SyncOrder;
use self::format::encryption::EncryptionConfig;
use self::format::record::NamedHash;
use self::format::unit::Unit;
use self::pending::displacements::Displacements;
use self::pending::maintenance_plan::Maintenance;
use self::pending::overdue_limits::OverdueLimits;
use self::pending::pending_erasures::PendingErasures;
use self::pending::reclaimer::Reclaimer;
use self::pending::snapshot_flag::SnapshotFlag;
use self::pending::space_reserve::SpaceReserve;
use self::pending::timers::Expiry;
use self::summary::block_source::BlockSource;
use crate::age::{AgeRule, ExpiryLimit};
use crate::error::{StoreError, StoreResult};
use crate::memory_budget::MemoryBudget;
use crate::read_budget::ReadMeter;
use crate::{RandomSource, StoreEffect};
use jetstream_api::config::{StoreCompression, StreamConfig};
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_disk::SharedDisk;
use jetstream_util::meter::Meter;
use jetstream_util::parallel::{ParallelFor, in_turn};
use jetstream_util::time::{DateTime, Instant, Now, Timestamp};

pub use self::api::raft_log::SuspendedLog;
pub use self::directory::epochs::forget_stored_epochs;
pub use self::directory::length_file::LENGTHS_FILE;
pub use self::format::files::{MAX_BLOCK_SIZE, disk_error};
pub use self::format::{archive, compression, encryption, index_db, record};
pub use self::open::audit;
pub use self::open::unfinished_unit::UnitCut;
pub use self::pending::remote_blocks::RemoteAccess;
pub use self::upkeep::remote::recall::ROOM_AFTER_RECALL;
pub use self::write::meta::block_size_for;

/// How long a loaded block stays in memory after its last use.
pub const DEFAULT_CACHE_EXPIRE: Duration = Duration::from_secs(10);
/// The default for `summaries_from`. A stream with fewer blocks is quick to read, and its blocks
/// are usually removed soon.
const DEFAULT_SUMMARIES_FROM: usize = 8;
/// The default for `max_spare_tombstones`: 300 kB, which take about as long to write as a sync.
const DEFAULT_SPARE_TOMBSTONES: u64 = 10_000;

/// The options for opening a store. The stream's own settings are in its [`StreamConfig`].
pub struct FileStoreOptions {
    /// The disk.
    pub disk: SharedDisk,
    /// The stream's directory.
    pub dir: PathBuf,
    /// Bytes of a message block; 0 for the default of the stream's configuration. At most
    /// [`MAX_BLOCK_SIZE`].
    pub block_size: u64,
    /// The budget for loaded blocks, buffers, read windows and indexes. By default the store has a
    /// budget of its own.
    pub memory: MemoryBudget,
    /// How long a loaded block stays in memory after its last use.
    pub cache_expire: Duration,
    /// The settings for encryption at rest, or `None` for unencrypted files.
    pub encryption: Option<EncryptionConfig>,
    /// When the stream was created; written to `meta.inf`.
    pub created: DateTime,
    /// Randomness for keys and nonces.
    pub random: Box<dyn RandomSource + Send>,
    /// The threads that scan the blocks if there is no valid index file.
    pub parallel_for: ParallelFor,
    /// Closed blocks get summaries while the store has at least this many blocks. Recovery need not
    /// scan a block that has a summary.
    pub summaries_from: usize,
    /// The maximum number of optional tombstones, which the store writes so that a removal needs no
    /// sync. The limit applies to the messages that limits displace after each requested removal,
    /// and to the messages of one purge.
    pub max_spare_tombstones: u64,
    /// How many directories above `dir` may exist without being durable. The first sync makes these
    /// directories durable.
    pub unsynced_parents: usize,
    /// After a crash, the store is opened only if it was completely synced, so a block's key need
    /// not be durable before the block.
    pub is_temporary: bool,
    /// The store holds a RAFT log. A log has no consumers, sources or repairs, and therefore none
    /// of their files. Corruption after the last message of a block uses up one sequence, so that
    /// it appears as a gap like all other corruption, even after a crash during recovery. A torn
    /// write uses up no sequence.
    pub is_log: bool,
    /// The caller knows that the messages up to this sequence are durable. If the store has a
    /// single block that ends at this sequence, opening the store needs no fsync, even without an
    /// index file.
    pub synced_through: Option<StreamSequence>,
    /// The rule that applies until [`Store::set_age_rule`](crate::Store::set_age_rule) is called.
    /// With [`AgeRule::Remove`], opening the store removes the messages that are too old.
    pub age_rule: AgeRule,
    /// The server's limit for expiry.
    pub expiry_limit: ExpiryLimit,
    /// Where old blocks go, if the stream asks for that.
    pub remote: Option<RemoteAccess>,
}

impl fmt::Debug for FileStoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStoreOptions")
            .field("dir", &self.dir)
            .field("block_size", &self.block_size)
            .field("encryption", &self.encryption)
            .finish_non_exhaustive()
    }
}

impl FileStoreOptions {
    /// Options with defaults: derived block size, default cache, no encryption.
    pub fn new(
        disk: SharedDisk,
        dir: impl Into<PathBuf>,
        created: DateTime,
        random: Box<dyn RandomSource + Send>,
    ) -> FileStoreOptions {
        FileStoreOptions {
            disk,
            dir: dir.into(),
            block_size: 0,
            unsynced_parents: 0,
            is_temporary: false,
            is_log: false,
            synced_through: None,
            age_rule: AgeRule::Remove,
            expiry_limit: ExpiryLimit::default(),
            remote: None,
            memory: MemoryBudget::default(),
            cache_expire: DEFAULT_CACHE_EXPIRE,
            encryption: None,
            created,
            random,
            parallel_for: in_turn(),
            summaries_from: DEFAULT_SUMMARIES_FROM,
            max_spare_tombstones: DEFAULT_SPARE_TOMBSTONES,
        }
    }
}

/// The file store of one stream. The module documentation gives its durability rules.
pub struct FileStore {
    files: StoreFiles,
    config: StreamConfig,
    created: DateTime,
    keys: StoreKeys,
    /// See [`FileStoreOptions::is_log`].
    is_log: bool,
    block_size: BlockSize,
    /// How blocks are compressed. A configuration change applies only to blocks rolled after the
    /// next open.
    compression: StoreCompression,
    cache: BlockCache,
    meter: ReadMeter,
    name_hash: NamedHash,

    totals: Totals,
    blocks: BlockList,
    subjects: Subjects,
    /// The memory of the indexes that the blocks keep.
    index_bytes: Meter,
    lost: LostMessages,
    lost_subjects: LostSubjects,
    /// The index of the block that had the latest read error; see
    /// [`Store::unreadable`](crate::Store::unreadable).
    unreadable: Option<u32>,
    /// When a write last checked that its file has not been unlinked.
    link_checked_at: Instant,
    consumers: u64,
    sources: SourceFile,
    epochs: EpochFile,
    ids: IdFiles,
    lengths: LengthFile,

    failed: Failure,
    overdue_limits: OverdueLimits,
    displacements: Displacements,
    erasures: PendingErasures,
    room: SpaceReserve,
    /// The unit that is being written.
    unit: Option<Unit>,
    unit_cut: Option<Box<UnitCut>>,
    closed: bool,
    syncs: SyncOrder,
    index: IndexState,

    effects: Effects,
    surcharge: Surcharge,
    /// The latest time passed to any call.
    now: Now,
    maintenance: Maintenance,
    reclaimer: Reclaimer,
    expiry: Expiry,
    snapshots: SnapshotFlag,
    remote_access: Option<RemoteAccess>,
}

impl fmt::Debug for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStore")
            .field("dir", &self.files.paths().dir)
            .field("totals", &self.totals)
            .field("blocks", &self.blocks.len())
            .finish_non_exhaustive()
    }
}

impl FileStore {
    /// Checks that messages can be removed. That is still possible after a transient write error.
    fn removable(&self) -> StoreResult<()> {
        if self.failed.can_retry() {
            self.check_open()?;
        } else {
            self.writable()?;
        }
        self.overdue_limits.check()
    }

    fn check_open(&self) -> StoreResult<()> {
        if self.closed { Err(StoreError::Closed) } else { Ok(()) }
    }

    fn writable(&self) -> StoreResult<()> {
        if let Some(error) = self.failed.error() {
            return Err(error.clone());
        }
        self.check_open()
    }

    /// Records a failed write, after which the state on the disk is unknown.
    fn fail(&mut self, error: StoreError) -> StoreError {
        self.record_failure(error, false)
    }

    fn record_failure(&mut self, error: StoreError, can_retry: bool) -> StoreError {
        if self.failed.record(&error, can_retry) {
            self.effects.warn(format!("Critical write error: {error}"));
        }
        error
    }

    fn record_time(&mut self, now: Now) {
        self.now.wall = self.now.wall.max(now.wall);
        self.now.steady = self.now.steady.max(now.steady);
    }

    fn hash_for_block(&self, index: u32) -> NamedHash {
        NamedHash::for_block(&self.config.name, index)
    }

    /// Whether a lost message is gone for good, so that its subject must be remembered.
    fn is_only_copy(&self) -> bool {
        !self.is_log && self.config.num_replicas <= 1 && !self.lost.expects_repair()
    }

    /// Remembers that `subject` has lost a message with a sequence of at most `seq`.
    fn record_lost_subject(&mut self, subject: &[u8], seq: u64) {
        let is_final = self.is_only_copy();
        self.lost_subjects.add(subject, seq, self.now.wall.nanos(), is_final);
    }

    /// Saves the sums of the blocks' lengths, if they have changed.
    fn save_lengths(&mut self) {
        self.lengths.save(&self.files, &self.blocks, &self.name_hash);
    }

    /// The time up to which message ids have left the duplicate window.
    fn ids_since(&self) -> i64 {
        self.now.wall.nanos().saturating_sub(self.config.duplicate_window)
    }

    /// Whether a block's file may have message ids within the duplicate window. The ids of a remote
    /// block have left the window for good.
    fn may_have_recent_ids(&self, block: &Block) -> bool {
        !self.is_log
            && self.config.duplicate_window > 0
            && !block.is_without_ids()
            && !block.file().is_remote()
            && block.last().timestamp > self.ids_since()
    }

    /// Reports a failed read to the store's owner, and returns the error.
    fn read_failed(&mut self, error: StoreError) -> StoreError {
        // A RAFT log gets the original error, because the log has its own rules for which errors it
        // retries.
        let error = if self.is_log { error } else { StoreError::ReadFailed(error.to_string()) };
        if !matches!(self.effects.back(), Some(StoreEffect::ReadFailed(_))) {
            self.effects.push_back(StoreEffect::ReadFailed(error.clone()));
        }
        error
    }

    fn state_without_lists(&self) -> StreamState {
        let totals = &self.totals;
        let span = (totals.last.seq > totals.first.seq)
            .then(|| (totals.last.seq - totals.first.seq + 1).saturating_sub(totals.messages));
        StreamState {
            messages: totals.messages,
            bytes: totals.bytes,
            first_seq: StreamSequence::new(totals.first.seq),
            first_time: time_of(totals.first),
            last_seq: StreamSequence::new(totals.last.seq),
            last_time: time_of(totals.last),
            num_subjects: self.subjects.len() as u64,
            num_deleted: span.unwrap_or_default(),
            consumers: self.consumers,
            ..StreamState::default()
        }
    }

    /// Checks the invariants that must hold between calls. For tests and simulations.
    ///
    /// # Panics
    /// When an invariant does not hold.
    pub fn check_invariants(&self) {
        self.blocks.check_invariants(&self.totals);
        for block in self.blocks.iter() {
            assert!(
                block.cached().table().is_none() || self.maintenance.summaries.has(block.index()),
                "the table of block {} has outlived its summary",
                block.index()
            );
        }

        let indexed = self.subjects.check_invariants();

        if self.failed.is_none() {
            assert!(indexed <= self.totals.messages);
            self.reclaimer.check_invariants(|index| self.blocks.position_of_block(index).is_some());
        }
        if let Some(last) = self.blocks.back()
            && self.failed.is_none()
        {
            assert!(!self.maintenance.summaries.has(last.index()), "the last block has a summary");
            assert!(!last.file().is_remote(), "the last block is remote");
        }
        self.block_size.check_invariants();
        self.erasures.check_invariants();
        self.expiry.check_invariants();
        if !self.closed {
            self.cache.check_invariants(&self.blocks);
        }
    }

    #[inline]
    fn cold(&mut self) -> ColdReader<'_> {
        ColdReader {
            files: &self.files,
            meter: &self.meter,
            subjects: &self.subjects,
            index_bytes: &self.index_bytes,
            blocks: &mut self.blocks,
            cache: &mut self.cache,
            summaries: &mut self.maintenance.summaries,
            effects: &mut self.effects,
            block_size: self.block_size.get(),
            is_bucket: self.config.max_msgs_per_subject > 0,
            is_log: self.is_log,
            now: self.now.steady,
        }
    }

    fn source(&self) -> BlockSource<'_> {
        BlockSource::new(&self.files, &self.keys, &self.config.name, &self.maintenance.summaries)
    }
}

fn time_of(mark: Mark) -> Timestamp {
    if mark.timestamp == 0 { Timestamp::ZERO } else { Timestamp::from_nanos(mark.timestamp) }
}
