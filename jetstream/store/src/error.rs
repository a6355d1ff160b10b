//! The errors of a store, with the texts that clients receive.

use jetstream_api::error::{MAX_MESSAGES_PER_SUBJECT, MESSAGE_NOT_FOUND, STORE_EOF};
pub use jetstream_remote::RemoteError;

/// An error of a message store or consumer store.
///
/// `Display` gives the Go server's exact texts: publish failures carry them to clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store was stopped or deleted.
    #[error("store is closed")]
    Closed,
    /// No message matches the request.
    #[error("{MESSAGE_NOT_FOUND}")]
    MessageNotFound,
    /// The requested sequence is beyond the last sequence.
    #[error("{STORE_EOF}")]
    Eof,
    /// A stream that discards new messages already holds `max_msgs` messages.
    #[error("maximum messages exceeded")]
    MaxMessages,
    /// A stream that discards new messages would exceed `max_bytes`.
    #[error("maximum bytes exceeded")]
    MaxBytes,
    /// A stream that discards new messages already holds `max_msgs_per_subject` messages on the
    /// subject.
    #[error("{MAX_MESSAGES_PER_SUBJECT}")]
    MaxMessagesPerSubject,
    /// Another snapshot of the stream is being taken.
    #[error("snapshot in progress")]
    SnapshotInProgress,
    /// The message exceeds the maximum size of a record.
    #[error("message too large")]
    MessageTooLarge,
    /// An acknowledgement arrived for a consumer with `ack_policy: none`.
    #[error("ack policy is none")]
    NoAckPolicy,
    /// The given sequence does not directly follow the last sequence.
    #[error("expected sequence does not match store")]
    SequenceMismatch,
    /// The stream has used the highest possible sequence.
    #[error("no sequence is left to give out")]
    SequencesExhausted,
    /// The number of matching subjects exceeds the allowed maximum.
    #[error("too many matching results for request")]
    TooManyResults,
    /// A quick read would take too long (see [`crate::read_budget`]).
    #[error("the read would take long")]
    WouldBlock,
    /// A binary stream state is truncated or inconsistent.
    #[error("stream state snapshot is corrupt")]
    CorruptStreamState,
    /// The data is not a binary stream state.
    #[error("bad stream state encoding")]
    BadStreamStateEncoding,
    /// A state file (`index.db`, `o.dat`) is corrupt.
    #[error("corrupt state file")]
    CorruptState,
    /// A state file has this unknown version.
    #[error("unsupported version: {0}")]
    UnsupportedVersion(u8),
    /// A key file has a wrong length.
    #[error("encryption bad key size")]
    EncryptionBadKeySize,
    /// No known key decrypts the data.
    #[error("unable to recover keys")]
    UnableToRecoverKeys,
    /// The store is encrypted, but no key is configured.
    #[error("encrypted store encountered with no main key")]
    NoMainKey,
    /// No such message block.
    #[error("no message block")]
    NoMessageBlock,
    /// A message block is larger than memory can address.
    #[error("message block size exceeded int capacity")]
    BlockSizeExceeded,
    /// A record of message block `block` is corrupt; `reason` is one of the Go server's texts, such
    /// as `invalid checksum`.
    #[error("malformed or corrupt message in {block}.blk: {reason}")]
    CorruptMessage {
        /// The number of the block.
        block: u64,
        /// What is wrong with the record.
        reason: String,
    },
    /// The memory store was given a configuration for files.
    #[error("memStore requires memory storage type in config")]
    MemoryStorageRequired,
    /// The file store was given a configuration for memory.
    #[error("fileStore requires file storage type in config")]
    FileStorageRequired,
    /// The store has no name.
    #[error("name required")]
    NameRequired,
    /// The directory of a new stream or consumer already belongs to a different name.
    #[error("{}", jetstream_disk::NameConflict)]
    NameConflict,
    /// The memory store cannot be purged to a sequence inside it.
    #[error("partial purges not supported on memory store")]
    PartialPurgeUnsupported,
    /// The memory store does not support snapshots.
    #[error("no impl")]
    NotImplemented,
    /// A consumer without name or configuration.
    #[error("bad consumer config")]
    BadConsumerConfig,
    /// The consumer sequence of the ack floor is beyond the delivered consumer sequence.
    #[error("bad ack floor for consumer")]
    BadConsumerAckFloor,
    /// The stream sequence of the ack floor is beyond the delivered stream sequence.
    #[error("bad ack floor for stream")]
    BadStreamAckFloor,
    /// A pending entry is at or below the ack floor, or beyond the delivered sequence.
    #[error("bad pending entry, sequence [{0}] out of range")]
    BadPendingEntry(u64),
    /// A system call failed; the text names the file and the cause.
    #[error("{0}")]
    Io(String),
    /// The disk is full.
    #[error("{0}")]
    NoSpace(String),
    /// The process or the machine temporarily lacks file descriptors or memory. The text names the
    /// file.
    #[error("{0}")]
    Exhausted(String),
    /// A block of a stream could not be read, for any reason. The text names the file and the
    /// cause. Unlike a failed write, a failed read does not make the stored state uncertain.
    #[error("{0}")]
    ReadFailed(String),
    /// A block is in remote storage, and not in the cache. The replica itself is sound, and the
    /// same read succeeds once the download has.
    #[error("{0}")]
    Remote(RemoteError),
    /// The operating system refuses access; the text names the file.
    #[error("{0}")]
    PermissionDenied(String),
    /// An error that fits no other variant, with its complete text.
    #[error("{0}")]
    Other(String),
}

impl StoreError {
    /// Whether a system call has failed. Such an error says nothing about the stored data.
    pub fn is_io(&self) -> bool {
        self.is_passing() || self.needs_restart()
    }

    /// Whether the disk error is permanent, so the server does not retry. A caller that stops an
    /// asset for such an error must fail the liveness probe.
    pub fn needs_restart(&self) -> bool {
        matches!(self, StoreError::Io(_) | StoreError::PermissionDenied(_))
    }

    /// Makes this error permanent, for a call that cannot be retried. An example is an fsync that
    /// has found the disk full.
    pub fn into_lasting(self) -> StoreError {
        match self {
            StoreError::NoSpace(text)
            | StoreError::Exhausted(text)
            | StoreError::ReadFailed(text) => StoreError::Io(text),
            StoreError::Remote(error) => StoreError::Io(error.to_string()),
            lasting => lasting,
        }
    }

    /// Whether the error is transient: a lack of disk space, descriptors or memory, or a failed
    /// read. The same call may succeed soon.
    pub fn is_passing(&self) -> bool {
        matches!(self, StoreError::NoSpace(_) | StoreError::Exhausted(_)) || self.is_failed_read()
    }

    /// Whether a block could not be read from the disk or from remote storage.
    pub fn is_failed_read(&self) -> bool {
        matches!(self, StoreError::ReadFailed(_) | StoreError::Remote(_))
    }

    /// Whether the read should be repeated in a moment, because its download is under way.
    pub fn is_fetching(&self) -> bool {
        matches!(self, StoreError::Remote(RemoteError::Fetching))
    }
}

/// The result of an operation of a store.
pub type StoreResult<T> = Result<T, StoreError>;
