//! What can go wrong in a store, with the texts that reach the wire.

/// An error of a message store or consumer store.
///
/// `Display` gives the Go server's exact texts: publish failures carry them to clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The store was stopped or deleted.
    #[error("store is closed")]
    Closed,
    /// No message is held under what was asked for.
    #[error("no message found")]
    MessageNotFound,
    /// The sequence asked for is past the last one.
    #[error("stream store EOF")]
    Eof,
    /// A stream that discards new messages holds `max_msgs`.
    #[error("maximum messages exceeded")]
    MaxMessages,
    /// A stream that discards new messages would exceed `max_bytes`.
    #[error("maximum bytes exceeded")]
    MaxBytes,
    /// A stream that discards new messages holds `max_msgs_per_subject` of the subject.
    #[error("maximum messages per subject exceeded")]
    MaxMessagesPerSubject,
    /// Another snapshot of the stream is being taken.
    #[error("snapshot in progress")]
    SnapshotInProgress,
    /// The record would exceed what a record can hold.
    #[error("message too large")]
    MessageTooLarge,
    /// An acknowledgement for a consumer that takes none.
    #[error("ack policy is none")]
    NoAckPolicy,
    /// The given sequence is not the one after the last.
    #[error("expected sequence does not match store")]
    SequenceMismatch,
    /// The stream has given out its last sequence.
    #[error("no sequence is left to give out")]
    SequencesExhausted,
    /// More subjects match than were allowed for.
    #[error("too many matching results for request")]
    TooManyResults,
    /// A quick read would take long ([`crate::store::read_budget`]).
    #[error("the read would take long")]
    WouldBlock,
    /// A consumer state older than what is held.
    #[error("old update ignored")]
    OldUpdate,
    /// A binary stream state broke off or contradicts itself.
    #[error("stream state snapshot is corrupt")]
    CorruptStreamState,
    /// Not a binary stream state at all.
    #[error("bad stream state encoding")]
    BadStreamStateEncoding,
    /// A state file (`index.db`, `o.dat`) cannot be understood.
    #[error("corrupt state file")]
    CorruptState,
    /// A state file has this unknown version.
    #[error("unsupported version: {0}")]
    UnsupportedVersion(u8),
    /// A key file has a wrong length.
    #[error("encryption bad key size")]
    EncryptionBadKeySize,
    /// No known key opens the data.
    #[error("unable to recover keys")]
    UnableToRecoverKeys,
    /// An encrypted store, but no key is configured.
    #[error("encrypted store encountered with no main key")]
    NoMainKey,
    /// No such message block.
    #[error("no message block")]
    NoMessageBlock,
    /// A message block is larger than memory can address.
    #[error("message block size exceeded int capacity")]
    BlockSizeExceeded,
    /// A record of message block `block` is damaged; `reason` is one of the Go server's texts,
    /// such as `invalid checksum`.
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
    /// The memory store cannot be purged to a sequence inside it.
    #[error("partial purges not supported on memory store")]
    PartialPurgeUnsupported,
    /// The memory store takes no snapshots.
    #[error("no impl")]
    NotImplemented,
    /// A consumer without name or configuration.
    #[error("bad consumer config")]
    BadConsumerConfig,
    /// A consumer's acknowledged sequence is past its delivered one.
    #[error("bad ack floor for consumer")]
    BadConsumerAckFloor,
    /// A stream sequence acknowledged is past the delivered one.
    #[error("bad ack floor for stream")]
    BadStreamAckFloor,
    /// A pending entry at or below the floor, or past what was delivered.
    #[error("bad pending entry, sequence [{0}] out of range")]
    BadPendingEntry(u64),
    /// A call of the operating system failed; the text names file and cause.
    #[error("{0}")]
    Io(String),
    /// The disk has no room left.
    #[error("{0}")]
    NoSpace(String),
    /// The process or the machine lacks descriptors or memory at the moment; the text names the
    /// file.
    #[error("{0}")]
    Exhausted(String),
    /// A block of a stream could not be read, for whatever reason; the text names file and cause.
    /// Unlike a failed write, this leaves no doubt about what is stored.
    #[error("{0}")]
    ReadFailed(String),
    /// The operating system refuses access; the text names the file.
    #[error("{0}")]
    PermissionDenied(String),
    /// A text that fits no other variant, given whole.
    #[error("{0}")]
    Other(String),
}

impl StoreError {
    /// Whether a call of the operating system has failed, which says nothing about what is stored.
    pub fn is_io(&self) -> bool {
        self.is_passing() || self.needs_restart()
    }

    /// Whether the disk has failed in a way that no retry is made for. Whoever stops an asset for
    /// such an error must fail the liveness probe.
    pub fn needs_restart(&self) -> bool {
        matches!(self, StoreError::Io(_) | StoreError::PermissionDenied(_))
    }

    /// This error for a call that cannot be repeated, such as a sync that has found the disk full.
    pub(crate) fn into_lasting(self) -> StoreError {
        match self {
            StoreError::NoSpace(text)
            | StoreError::Exhausted(text)
            | StoreError::ReadFailed(text) => StoreError::Io(text),
            lasting => lasting,
        }
    }

    /// Whether the same call may succeed soon: only room on the disk, a descriptor or memory
    /// lacked, or a read has failed.
    pub fn is_passing(&self) -> bool {
        matches!(
            self,
            StoreError::NoSpace(_) | StoreError::Exhausted(_) | StoreError::ReadFailed(_)
        )
    }
}

/// The result of an operation of a store.
pub type StoreResult<T> = Result<T, StoreError>;
