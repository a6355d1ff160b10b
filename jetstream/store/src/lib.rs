//! The message stores. Start with the trait [`Store`], and then read [`memory`], the simpler of its
//! two implementations. [`mod@file`] keeps the format of the Go server.
//!
//! ```
//! use jetstream_api::config::{StorageType, StreamConfig};
//! use jetstream_store::{NewMessage, Store, memory::MemoryStore};
//! use jetstream_util::time::Now;
//! let (name, storage) = ("ORDERS".into(), StorageType::Memory);
//! let config = StreamConfig { name, storage, max_msgs: 1, ..StreamConfig::default() };
//! let mut store = MemoryStore::new(config)?;
//!
//! let now = Now::from_seconds(1_700_000_000);
//! let order = |payload| NewMessage { subject: b"orders.new", payload, ..NewMessage::default() };
//! let tea = store.store_message(order(b"1 tea"), now)?;
//! let coffee = store.store_message(order(b"1 coffee"), now)?;
//!
//! // The limit has displaced the first message.
//! assert!(store.load(tea.sequence)?.is_none());
//! assert_eq!(store.load(coffee.sequence)?.unwrap().payload(), b"1 coffee");
//! # Ok::<(), jetstream_store::error::StoreError>(())
//! ```
//!
//! A store is an engine: it has no clock, no thread and no callback. Its driver
//! 1. calls an operation, passing the time where the operation depends on it;
//! 2. drains [`Store::poll_effect`] after *every* call that can change the store, so that the queue
//!    never holds more effects than one call can cause;
//! 3. calls [`Store::tick`] once [`Store::next_deadline`] has passed, and then repeats step 2;
//! 4. acknowledges an appended message only after [`Store::sync`] has returned a sequence at or
//!    above the message's sequence (unless the stream's configuration asks for less durability).
//!
//! A lookup returns `None` only if the store knows that it has no such message. An error means that
//! the answer is unknown, and the caller must not treat the error as absence.
//!
//! Loads take `&mut self` because stores keep caches and update lazy totals.

#![warn(unreachable_pub)]

pub mod age;
#[cfg(test)]
pub(crate) mod conformance;
pub mod deletes;
pub mod epochs;
pub mod error;
pub mod file;
pub mod filter;
pub mod former_sources;
pub mod frozen;
pub mod id_digest;
pub mod keys;
pub mod lease;
pub mod limits;
pub(crate) mod markers;
pub mod memory;
pub mod memory_budget;
pub mod message;
mod purge_list;
pub mod read_budget;
pub mod schedules;
pub mod seqset;
pub mod source_positions;
pub mod timewheel;

use crate::age::{AgeRule, ExpiredRange};
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::epochs::EpochRecord;
use crate::error::{RemoteError, StoreError, StoreResult};
use crate::filter::SubjectFilter;
use crate::frozen::FrozenStore;
use crate::id_digest::IdDigest;
use crate::message::{MessageMetadata, StoredMessage};
use crate::read_budget::ReadMeter;
use crate::schedules::ScheduleEvent;
use crate::source_positions::{ExportedPositions, SourcePosition, SourcePositions};
use bytes::Bytes;
use jetstream_api::config::StreamConfig;
use jetstream_api::remote::RemoteInfo;
use jetstream_api::types::{MessageTtl, SimpleState, StreamSequence, StreamState};
use jetstream_disk::DiskJob;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Now, Timestamp};
use std::borrow::Cow;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

/// A message to be stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct NewMessage<'a> {
    /// The subject; records of RAFT logs have none.
    pub subject: &'a [u8],
    /// The header block with its `NATS/1.0` line, empty for none.
    pub header: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The time to live from the header. Has no effect unless the stream allows message TTLs.
    pub ttl: MessageTtl,
}

/// Where a message was stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreReceipt {
    /// The stream sequence of the message.
    pub sequence: StreamSequence,
    /// The timestamp of the message.
    pub timestamp: Timestamp,
    /// The accounted size of the message, in bytes.
    pub bytes: u64,
}

/// Another replica's copy of a lost message.
#[derive(Clone, Copy, Debug)]
pub struct RestoredMessage<'a> {
    /// The stream sequence of the message.
    pub sequence: StreamSequence,
    /// When the message was first stored.
    pub timestamp: Timestamp,
    /// The content of the message.
    pub message: NewMessage<'a>,
}

/// A part of a store that was read and checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubProgress {
    /// Where the next part begins.
    pub next: StreamSequence,
    /// Bytes that were read.
    pub bytes: u64,
}

/// Whether a store refuses a message when a stream that discards new messages is full.
///
/// Followers must accept what their leader accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiscardNewCheck {
    /// Refuse the message, as a leader or an unreplicated stream does.
    Enforce,
    /// Accept the message.
    Skip,
}

/// What a search for the next or previous message found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// The message.
    Found(StoredMessage),
    /// The search found no message up to this sequence, which is the last sequence for a forward
    /// search and the first sequence for a backward search. Clients receive
    /// [`crate::error::StoreError::Eof`].
    Exhausted(StreamSequence),
}

/// An operation that is about to read from a store, or to wait for its disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Access<'a> {
    /// Loading the first message at or after this sequence.
    Read(StreamSequence),
    /// [`Store::next_metadata`] from this sequence.
    Metadata(StreamSequence),
    /// Removing this message.
    Remove(StreamSequence),
    /// Removing this expired message: [`Store::prepare_removal`], and then [`Access::Remove`].
    Expire(StreamSequence),
    /// Running this purge. `is_cached` returns `true` only for a purge that removes a few messages
    /// of one subject.
    Purge(PurgeRequest),
    /// Skipping this many sequences.
    Skip(u64),
    /// Making the messages up to this sequence durable.
    Sync(StreamSequence),
    /// Storing a message, which may displace others.
    Publish {
        /// The subject that is stored.
        subject: Cow<'a, [u8]>,
        /// The size of the message's record.
        bytes: u64,
        /// A subject whose last message is loaded first.
        last_of: Option<Cow<'a, [u8]>>,
    },
}

impl Access<'_> {
    /// A copy for another thread.
    pub fn into_owned(self) -> Access<'static> {
        let own = |subject: Cow<'_, [u8]>| Cow::Owned(subject.into_owned());
        match self {
            Access::Read(sequence) => Access::Read(sequence),
            Access::Metadata(sequence) => Access::Metadata(sequence),
            Access::Remove(sequence) => Access::Remove(sequence),
            Access::Expire(sequence) => Access::Expire(sequence),
            Access::Purge(request) => Access::Purge(request),
            Access::Skip(count) => Access::Skip(count),
            Access::Sync(sequence) => Access::Sync(sequence),
            Access::Publish { subject, bytes, last_of } => {
                Access::Publish { subject: own(subject), bytes, last_of: last_of.map(own) }
            }
        }
    }
}

/// The result of a search that may stop early.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Search {
    /// The search is complete.
    Ended(Lookup),
    /// The allowance is used up. No message before this sequence matches.
    Paused(StreamSequence),
}

impl Lookup {
    /// The message found, if any.
    pub fn found(self) -> Option<StoredMessage> {
        match self {
            Lookup::Found(message) => Some(message),
            Lookup::Exhausted(_) => None,
        }
    }

    /// The sequence of the message that was found, or the sequence at which the search ended.
    pub fn sequence(&self) -> StreamSequence {
        match self {
            Lookup::Found(message) => message.sequence(),
            Lookup::Exhausted(sequence) => *sequence,
        }
    }
}

/// A count of messages to be delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingCount {
    /// The number of matching messages.
    pub total: u64,
    /// The last sequence that was counted; later messages are not included.
    pub valid_through: StreamSequence,
}

/// Which messages a purge removes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PurgeRequest {
    /// The subjects to purge.
    pub filter: SubjectFilter,
    /// Only messages below this sequence are purged; 0 for no bound.
    pub below: StreamSequence,
    /// How many of the matching messages to leave.
    pub keep: u64,
}

/// The sequences and subjects of the messages that a purge has removed.
pub type ListedMessages = Box<[(StreamSequence, Bytes)]>;

/// A subject whose latest message may be lost, as replicas exchange it: the subject with one
/// character for each byte, an upper bound for the message's sequence, and the time at which the
/// loss was found.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct LostSubject(String, u64, i64);

/// The messages of a small purge, which spare a consumer any search or recount.
pub struct PurgedMessages {
    /// The purged messages that were not reported one by one.
    pub messages: ListedMessages,
    /// The stream's first sequence directly after the purge. Later removals, which the consumer
    /// does not know yet, may have raised it.
    pub stream_first: StreamSequence,
}

/// What has removed many messages at once. The cause decides what the consumers already know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BulkCause {
    /// A purge that was reported just before, with a list of the messages.
    ListedPurge,
    /// A purge that was reported just before, without a list.
    Purge,
    /// Anything else, such as a limit or damage. The messages can be anywhere in the stream.
    Other,
}

/// Something the store asks its driver to do or to account for.
///
/// Effects are queued in the order in which they occurred.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreEffect {
    /// A message was added.
    Added {
        /// The stream sequence of the added message.
        sequence: StreamSequence,
        /// The accounted size of the message, in bytes.
        bytes: u64,
    },
    /// A message was removed.
    Removed {
        /// The stream sequence of the removed message.
        sequence: StreamSequence,
        /// The message's subject. If a purge of a file store has removed only this message, the
        /// filter of the purge.
        subject: Bytes,
        /// The accounted size of the message, in bytes.
        bytes: u64,
    },
    /// Many messages were removed at once: consumers must recount.
    RemovedMany {
        /// The number of removed messages.
        messages: u64,
        /// The accounted size of the removed messages, in bytes.
        bytes: u64,
    },
    /// The messages that the [`StoreEffect::RemovedMany`] of a purge stands for. The list is empty
    /// if the purge has no such effect. A store reports this list for a small purge of a large
    /// stream, so that consumers need not recount their pending messages.
    Listed(ListedMessages),
    /// The accounted bytes changed although no message was added or removed. The change is negative
    /// when the store stops, and positive when a recovered store is added to the account's usage.
    Usage {
        /// Signed change in bytes.
        bytes: i64,
    },
    /// A message has expired, but the stream decides about its removal. An unreplicated stream
    /// calls [`Store::remove`], and the leader of a replicated stream proposes the removal.
    ProposeRemoval {
        /// The stream sequence of the expired message.
        sequence: StreamSequence,
    },
    /// Messages have passed `max_age` or their TTL. The leader proposes that all replicas call
    /// [`Store::expire_through`].
    ProposeExpiry(ExpiredRange),
    /// The stream is to publish this message to itself, through its usual path: a delete marker or
    /// a scheduled message.
    Publish {
        /// The subject, which is the target in the case of a scheduled message.
        subject: Bytes,
        /// The header block.
        header: Bytes,
        /// The payload.
        payload: Bytes,
        /// The reason why the message is published.
        cause: Cause,
    },
    /// The store has found corruption. Only the store's owner knows whether another copy exists.
    /// The figures cover all corruption found since the store was opened.
    Unreadable {
        /// The number of unreadable messages, or 0 if the content of the corrupt bytes is unknown.
        messages: u64,
        /// The lowest unreadable sequence.
        first: u64,
        /// The highest unreadable sequence.
        last: u64,
    },
    /// The disk has refused to read messages, which may be intact. The reader gets the error too.
    ReadFailed(StoreError),
    /// A change has succeeded, but the messages that the limits must remove as a result could not
    /// be read. The store refuses messages and removals with this error until [`Store::try_again`]
    /// succeeds.
    LimitsOverdue(StoreError),
    /// A warning for the log.
    Warn {
        /// The text, without a prefix.
        text: String,
    },
}

/// The expired message or the schedule for which a timer publishes a message. The published message
/// removes the subject's earlier messages. It is therefore valid only if the cause is still stored
/// and no newer message has the same subject.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cause {
    /// The sequence of the expired message or the schedule.
    pub sequence: StreamSequence,
    /// The subject of the expired message or the schedule.
    pub subject: Bytes,
    /// The store's last sequence when the timer ran.
    pub seen: StreamSequence,
    /// Whether the cause is a schedule.
    pub is_schedule: bool,
}

/// What a snapshot includes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotRequest {
    /// Whether every message is checked first.
    pub check_messages: bool,
    /// The consumers to include.
    pub consumers: Vec<ConsumerSnapshot>,
    /// The time of the snapshot, which becomes the timestamp of the archive's entries.
    pub now: Timestamp,
}

/// A consumer's unencrypted files in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerSnapshot {
    /// The name of the consumer's directory.
    pub name: String,
    /// The contents of `meta.inf`.
    pub meta: Bytes,
    /// The encoded state, or the error that prevented reading the state.
    pub state: StoreResult<Bytes>,
}

/// A snapshot whose archive is being read.
pub struct Snapshot {
    /// The state of the stream when the snapshot was taken.
    pub state: StreamState,
    /// The archive. Reading the archive does not block the store.
    pub archive: Box<dyn Read + Send>,
}

/// A source of random bytes, supplied by the driver.
pub trait RandomSource {
    /// Fills `buffer` with cryptographically secure random bytes.
    fn fill(&mut self, buffer: &mut [u8]);
}

/// The most deleted sequences that [`Store::state`] lists; the count is still exact. A backup or a
/// mirror's origin can create a gap of any length at no cost, so the list needs a bound.
pub const MAX_DELETED_LISTED: usize = 1 << 20;

/// A new value for this key in a stream's metadata accepts the stream's losses.
pub const LOSS_ACCEPTED: &str = "loss_accepted";

/// Whether an update from `old` to `new` sets a new value for [`LOSS_ACCEPTED`].
pub fn accepts_loss(old: &StreamConfig, new: &StreamConfig) -> bool {
    let accepted = new.metadata.get(LOSS_ACCEPTED);
    accepted.is_some() && accepted != old.metadata.get(LOSS_ACCEPTED)
}

/// A store of the messages of one stream.
///
/// No method has an empty default implementation, so a store cannot omit an operation by accident.
pub trait Store: Send {
    /// The configuration in force.
    fn config(&self) -> &StreamConfig;

    /// Appends a message with the next sequence and the time `now`, enforcing the limits of a
    /// stream that discards new messages.
    fn store_message(&mut self, message: NewMessage<'_>, now: Now) -> StoreResult<StoreReceipt>;

    /// Appends a message whose sequence and time were decided elsewhere. The sequence must be the
    /// next sequence, or 0 to let the store choose. Otherwise the call fails with
    /// [`StoreError::SequenceMismatch`].
    ///
    /// [`StoreError::SequenceMismatch`]: crate::error::StoreError::SequenceMismatch
    fn store_raw_message(
        &mut self,
        message: NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Now,
    ) -> StoreResult<StoreReceipt>;

    /// Uses up the next sequence without a message; `sequence` as in
    /// [`Store::store_raw_message`].
    fn skip(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<StreamSequence>;

    /// Like [`Store::skip`], for a message without interest. Also sets the timestamp of the last
    /// sequence, and keeps the message's `id`, if it has one, for [`Store::removed_ids`].
    fn skip_no_interest(
        &mut self,
        sequence: StreamSequence,
        id: &[u8],
        now: Now,
    ) -> StoreResult<StreamSequence>;

    /// Uses up `count` sequences, from `sequence` as in [`Store::skip`].
    fn skip_many(&mut self, sequence: StreamSequence, count: u64, now: Now) -> StoreResult<()>;

    /// Retries a write that failed with a transient error, usually a full disk, and the removals
    /// of [`StoreEffect::LimitsOverdue`].
    ///
    /// # Errors
    /// The reason why nothing can be stored: the disk is still full, or another error has occurred.
    fn try_again(&mut self) -> StoreResult<()>;

    /// Panics when an invariant of the store does not hold. It may visit every message.
    fn check_invariants(&self);

    /// Whether the store was opened after a clean shutdown of a Go server or of version 0.1.0.
    fn is_taken_over(&self) -> bool;

    /// Whether removals are still persisted while the store cannot accept messages.
    fn keeps_removals(&self) -> bool;

    /// Whether the disk has space for a message of `bytes` bytes.
    fn has_room(&mut self, bytes: u64) -> bool;

    /// Makes the next `count` sequences a *unit*, which a crash leaves whole or not at all without
    /// any sync. Their messages have at most `bytes` bytes, and stay in memory until
    /// [`Store::end_unit`]. Until then, only store and skip messages, all with this `now`. The stream
    /// must be unreplicated and allow atomic batches.
    ///
    /// # Errors
    /// The store takes no messages, or has no room for these. No unit has begun then.
    fn start_unit(&mut self, count: u64, bytes: u64, now: Now) -> StoreResult<()>;

    /// Ends a unit. If some of its sequences are unused, the messages so far stay, also in a crash.
    fn end_unit(&mut self);

    /// Flushes without waiting for the disk. Returns `false` if the next flush or the start of a
    /// sync will block, for example to free space on a full disk. Those calls also report any
    /// error.
    fn try_flush(&mut self) -> bool;

    /// Writes all appended data to the operating system, so that the data survives a process crash.
    fn flush(&mut self) -> StoreResult<()>;

    /// Makes all appended data durable with fsync, so that the data survives a power loss. Returns
    /// the last durable sequence. A memory store only returns its last sequence.
    fn sync(&mut self) -> StoreResult<StreamSequence>;

    /// The asynchronous form of [`Store::sync`]. If it returns a job, run that on any thread, then
    /// call [`Store::end_sync`]; otherwise everything appended is already durable. During a sync,
    /// returns the same job again.
    fn start_sync(&mut self) -> StoreResult<Option<Arc<DiskJob>>>;

    /// Completes a sync, running its job if necessary, and returns the last durable sequence. To
    /// make removals durable, call [`Store::sync`] instead.
    fn end_sync(&mut self) -> StoreResult<StreamSequence>;

    /// Declares that the next sync covers messages of a catch-up, which the journal may leave
    /// unsynced in their blocks only [within a bound](jetstream_disk::MAX_JOURNALED_REFILL_BYTES).
    fn mark_refill(&mut self);

    /// Whether there are possibly unsynced changes that the current sync does not cover.
    fn has_unsynced(&self) -> bool;

    /// The last sequence known to survive a power loss.
    fn durable_sequence(&self) -> StreamSequence;

    /// Counts the cost of a quick read; see [`crate::read_budget::quickly`].
    fn meter(&self) -> &ReadMeter;

    /// Returns whether `access` can be served without loading or indexing a whole block.
    fn is_cached(&mut self, access: &Access<'_>) -> bool;

    /// Loads the blocks that `access` needs. Errors are left for the access itself to report.
    fn prefetch(&mut self, access: &Access<'_>);

    /// Starts the store's part in a round of the [memory budget](crate::memory_budget). Stores with
    /// a lower rank release their memory first. Returns `None` if the store has nothing to release.
    fn eviction_rank(&mut self, now: Instant) -> Option<u64>;

    /// Frees the cached bytes that the memory budget needs back. It may write buffered records to
    /// their file, but never syncs.
    fn release_memory(&mut self);

    /// Loads the message at `sequence`. Fails with [`StoreError::CorruptMessage`] if the message
    /// was lost to corruption.
    fn load(&mut self, sequence: StreamSequence) -> StoreResult<Option<StoredMessage>>;

    /// Like [`Store::load`], but a lost message that no peer can send again counts as deleted.
    fn load_unless_lost(&mut self, sequence: StreamSequence) -> StoreResult<Option<StoredMessage>> {
        match self.load(sequence) {
            Err(StoreError::CorruptMessage { .. }) if self.lost().is_none() => Ok(None),
            loaded => loaded,
        }
    }

    /// The first matching message at or after `start`.
    fn load_next(&mut self, filter: &SubjectFilter, start: StreamSequence) -> StoreResult<Lookup>;

    /// Like [`Store::load_next`], but subtracts the bytes that it searches from `allowance`, and
    /// pauses when none is left. A search with any allowance makes progress.
    fn search_next(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
        allowance: &mut u64,
    ) -> StoreResult<Search>;

    /// The metadata of the first message at or after `start`. A file store reads the metadata from
    /// the block's summary, if the block has a summary.
    fn next_metadata(&mut self, start: StreamSequence) -> StoreResult<Option<MessageMetadata>>;

    /// The sequence of the first message at or after `start`. Does not read from the disk.
    fn next_sequence_from(&mut self, start: StreamSequence) -> Option<StreamSequence>;

    /// The first and last sequence of the next span, from `start` on, whose messages may have a
    /// `Nats-Msg-Id`. The messages between `start` and the span have no id. Returns `None` if no
    /// later message has an id.
    fn next_span_with_ids(&self, start: StreamSequence)
    -> Option<(StreamSequence, StreamSequence)>;

    /// The ids of the removed and skipped messages in the duplicate window, in the order of their
    /// sequences. A memory store keeps none, because it does not outlive its stream.
    fn removed_ids(&mut self, now: Timestamp) -> StoreResult<Vec<IdDigest>>;

    /// Adds ids to [`Store::removed_ids`], of messages that this replica has never had. The next
    /// sync makes the ids durable.
    fn import_removed_ids(&mut self, ids: Vec<IdDigest>);

    /// The first and last sequence of the last span, up to `start`, that may have a message from a
    /// wanted source. Returns `None` if there is no such span. `is_wanted` gets a header, and must
    /// decide only by the source that the header names.
    fn previous_span_from_source(
        &self,
        start: StreamSequence,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<(StreamSequence, StreamSequence)>;

    /// The last matching message at or before `start`.
    fn load_previous(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
    ) -> StoreResult<Lookup>;

    /// The last message that matches. Fails with [`StoreError::CorruptMessage`] if a later match is
    /// known to be lost.
    fn load_last(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StoredMessage>>;

    /// Like [`Store::load_last`], but returns `None` if the last match is lost and no peer can send
    /// it again.
    fn load_last_unless_lost(
        &mut self,
        filter: &SubjectFilter,
    ) -> StoreResult<Option<StoredMessage>> {
        match self.load_last(filter) {
            Err(StoreError::CorruptMessage { .. }) if self.lost().is_none() => Ok(None),
            loaded => loaded,
        }
    }

    /// The sequence of [`Store::load_last`]. It needs no download from remote storage, so a publish
    /// can ask for it.
    fn last_sequence(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StreamSequence>> {
        Ok(self.load_last(filter)?.map(|last| last.sequence()))
    }

    /// The subject of the message at `sequence`.
    fn subject_for_sequence(&mut self, sequence: StreamSequence) -> StoreResult<Option<Bytes>>;

    /// The first sequence whose message was stored at or after `time`; one past the last when
    /// there is none.
    fn sequence_from_time(&mut self, time: Timestamp) -> StoreResult<StreamSequence>;

    /// The count and the first and last sequence of the matching messages at or after `start`.
    fn filtered_state(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
    ) -> StoreResult<SimpleState>;

    /// The number of messages of every matching subject, in byte order of the subjects. The filter
    /// is passed as bytes, not as a [`SubjectFilter`], because an empty filter matches everything
    /// in a file store and nothing in a memory store.
    fn subjects_totals(&mut self, filter: &[u8]) -> StoreResult<Vec<(Box<[u8]>, u64)>>;

    /// Returns the last sequence, at or below `max_sequence` (0 for no limit), of each subject that
    /// matches any of `filters`. The sequences are ascending and unique. Fails with
    /// [`StoreError::TooManyResults`] if `max_allowed` is not 0 and there are more results.
    fn multi_last_sequences(
        &mut self,
        filters: &[SubjectFilter],
        max_sequence: StreamSequence,
        max_allowed: usize,
    ) -> StoreResult<Vec<StreamSequence>>;

    /// Returns how many messages match at or after `start`. With `last_per_subject`, returns how
    /// many matching subjects have their last message at or after `start`.
    fn num_pending(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
        last_per_subject: bool,
    ) -> StoreResult<PendingCount>;

    /// Returns the state, including the lost data and the first [`MAX_DELETED_LISTED`] deleted
    /// sequences.
    fn state(&mut self) -> StreamState;

    /// Returns the state without the lists of lost and deleted sequences. This call is cheap.
    fn fast_state(&self) -> StreamState;

    /// Returns the bytes in use, including deleted messages whose space is not reclaimed yet, and
    /// the accounted bytes.
    fn utilization(&self) -> StoreResult<(u64, u64)>;

    /// Removes a message permanently. Returns `false` if the message was already removed.
    fn remove(&mut self, sequence: StreamSequence) -> StoreResult<bool>;

    /// Whether a purge needs a sync to survive a crash of the process. Meanwhile [`Store::flush`]
    /// may wait for the disk.
    fn has_unfinished_purge(&self) -> bool;

    /// Whether the next removal must first wait for the disk, as [`Store::prepare_removal`] does.
    fn removal_waits(&self) -> bool;

    /// Performs the disk work that must precede a removal. The caller can run this on another
    /// thread, so that the removal itself does not block. The preparation is valid at least until a
    /// limit displaces the next message.
    fn prepare_removal(&mut self) -> StoreResult<()>;

    /// Like [`Store::remove`], and overwrites the message's bytes, even if the message is gone.
    fn erase(
        &mut self,
        sequence: StreamSequence,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool>;

    /// Whether a crash has left an erasure for [`Store::erase_absent`] to finish.
    fn has_unfinished_erasure(&self) -> bool {
        false
    }

    /// Removes all messages, and returns their number. The last sequence is unchanged.
    fn purge(&mut self) -> StoreResult<u64>;

    /// Removes the messages that `request` selects, and returns their number.
    fn purge_matching(&mut self, request: &PurgeRequest) -> StoreResult<u64>;

    /// Removes all messages below `sequence`, and returns their number.
    fn compact(&mut self, sequence: StreamSequence) -> StoreResult<u64>;

    /// Removes all messages above `sequence`, which becomes the last sequence. A `sequence` of 0
    /// resets the store.
    fn truncate(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<()>;

    /// Tells the store whether peers can send lost messages again. If so, the store remembers the
    /// lost sequences across restarts, and a search that would skip a lost message fails with
    /// [`StoreError::CorruptMessage`].
    fn set_replicated(&mut self, is_replica: bool);

    /// Returns the first and the last lost sequence of a replica. A memory store never loses
    /// messages.
    fn lost(&self) -> Option<(StreamSequence, StreamSequence)>;

    /// Returns the first sequence of the block with the latest read error. Returns `None` again
    /// once [`Store::scrub`] has read the block or the block has no messages.
    fn unreadable(&self) -> Option<StreamSequence>;

    /// The blocks in remote storage, if the stream has a setting for that or has such blocks.
    fn remote(&self) -> Option<RemoteInfo> {
        None
    }

    /// Why the first message at or after `start` cannot be read now, if the reason is remote
    /// storage. Requests the message's download.
    fn remote_obstacle(&mut self, _start: StreamSequence) -> Option<RemoteError> {
        None
    }

    /// Marks a message as lost if `state` has the message and this replica has removed it.
    fn mark_missing(&mut self, state: &ReplicatedState);

    /// Durably restores each of `messages` that is lost. Returns the number of restored messages.
    fn restore(&mut self, messages: &[RestoredMessage<'_>]) -> StoreResult<u64>;

    /// The sequences from `first` to `last` whose messages are lost, lowest first.
    fn lost_between(&mut self, first: u64, last: u64) -> StoreResult<Vec<u64>>;

    /// Counts the lost messages from `first` to `last` as deleted.
    fn forget_lost(&mut self, first: StreamSequence, last: StreamSequence);

    /// Ends one step of a repair. `unrecoverable` is the lowest sequence of that step that no replica
    /// has. The subjects of such messages then fail as in an unreplicated stream.
    fn end_repair_step(&mut self, _unrecoverable: Option<u64>) {}

    /// The subjects whose latest message may be lost for good.
    fn lost_subjects(&self) -> Vec<LostSubject> {
        Vec::new()
    }

    /// Adds another replica's [`Store::lost_subjects`]. The next sync makes them durable.
    fn import_lost_subjects(&mut self, _subjects: Vec<LostSubject>) {}

    /// Reads and verifies a part of the store on the disk, at or after `from`. Corrupt messages are
    /// marked as lost. Returns `None` at the end of the store.
    fn scrub(&mut self, from: StreamSequence) -> StoreResult<Option<ScrubProgress>>;

    /// Like [`Store::scrub`], but bypasses the page cache, which may hide corruption on the disk.
    fn scrub_uncached(&mut self, from: StreamSequence) -> StoreResult<Option<ScrubProgress>>;

    /// Removes the sequences that another replica has deleted.
    fn sync_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()>;

    /// Removes the messages below `first` and those in `deleted`, which another replica may have
    /// erased. A store with files also removes their bytes.
    fn erase_absent(&mut self, first: StreamSequence, deleted: &[DeleteBlock]) -> StoreResult<()> {
        if self.fast_state().first_seq.max(StreamSequence::new(1)) < first {
            self.compact(first)?;
        }
        self.sync_deleted(deleted)
    }

    /// The binary stream state for replication; `failed` is the stream's count of refused
    /// proposals.
    fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>>;

    /// Applies a changed configuration and enforces its limits.
    fn update_config(&mut self, config: StreamConfig, now: Now) -> StoreResult<()>;

    /// The stream's position in each of its sources.
    fn source_positions(&self) -> SourcePositions;

    /// See [`SourcePositions::import`]. The next sync makes the positions durable.
    fn import_source_positions(&mut self, positions: Option<ExportedPositions>);

    /// Records a source position that was recovered from the stream's messages.
    fn set_source_position(&mut self, index_name: &str, position: SourcePosition);

    /// The epochs of the stream and of its sources, if any were ever set.
    fn epochs(&self) -> Option<Arc<EpochRecord>>;

    /// Replaces the epochs. The next sync makes them durable.
    fn set_epochs(&mut self, record: Arc<EpochRecord>);

    /// Whether the epochs wait for a sync.
    fn has_unsaved_epochs(&self) -> bool;

    /// Tells the store how many consumers the stream has, for its state.
    fn set_consumers(&mut self, count: u64);

    /// Forgets which removals, markers and scheduled messages were already proposed. Called when
    /// this server gains or loses leadership.
    fn reset_proposals(&mut self);

    /// Passes an event to the store's schedules, if it has any.
    fn record_schedule_event(&mut self, event: ScheduleEvent, now: Now);

    /// Sets whether expired messages get a [`StoreEffect::ProposeRemoval`] even without delete
    /// markers. Messages that are long overdue still follow the [`AgeRule`].
    fn set_proposes_expiry(&mut self, proposes: bool);

    /// Sets the rule for expired messages that get no [`StoreEffect::ProposeRemoval`].
    fn set_age_rule(&mut self, rule: AgeRule);

    /// Removes the messages that the leader has found expired.
    ///
    /// # Errors
    /// A block cannot be read, or the store has failed.
    fn expire_through(&mut self, expired: ExpiredRange) -> StoreResult<()>;

    /// Returns when [`Store::tick`] next has work, if ever.
    fn next_deadline(&self, now: Now) -> Option<Instant>;

    /// Runs the work that is due: expiry, schedules, and maintenance of files.
    fn tick(&mut self, now: Now) -> StoreResult<()>;

    /// Adjusts expiry and schedules after a step of the wall clock. Message timestamps stay.
    fn clock_stepped(&mut self, step: ClockStep);

    /// The oldest effect not yet taken.
    fn poll_effect(&mut self) -> Option<StoreEffect>;

    /// The messages as they are now, readable while the store keeps changing. A file store
    /// preserves the data that the view needs in the directory `place`, which the caller must
    /// remove.
    fn freeze(&mut self, place: &Path) -> StoreResult<FrozenStore> {
        self.freeze_after(place, 0)
    }

    /// Like [`Store::freeze`], but the view has only the sequences of the messages up to `after`.
    fn freeze_after(&mut self, place: &Path, after: u64) -> StoreResult<FrozenStore>;

    /// An archive of the stream in the form of servers before 2.15.
    fn snapshot(&mut self, request: SnapshotRequest) -> StoreResult<Snapshot>;

    /// Writes any buffered data and closes the store. Every later call fails with
    /// [`StoreError::Closed`].
    fn stop(&mut self, now: Now) -> StoreResult<()>;

    /// The asynchronous form of [`Store::stop`]. Returns a job for any remaining disk work.
    fn start_stop(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>>;

    /// Closes the store and removes all it holds.
    fn delete(&mut self) -> StoreResult<()>;

    /// The asynchronous form of [`Store::delete`]. Returns a job for any remaining disk work.
    fn start_delete(&mut self) -> StoreResult<Option<Arc<DiskJob>>>;
}
