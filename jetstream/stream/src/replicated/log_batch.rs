//! An atomic batch that a replica reads from the log, one entry at a time.

use super::{BatchPosition, ReplicatedMessage};
use bytes::Bytes;

/// The entries of an atomic batch that are committed, but not all stored yet.
#[derive(Debug)]
pub(super) struct LogBatch {
    id: Bytes,
    messages: Vec<ReplicatedMessage>,
    /// Set once the batch is complete, while its messages are stored in steps.
    progress: Option<BatchProgress>,
}

/// How far a complete batch is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchProgress {
    /// The index of the next message.
    pub next: usize,
    /// Whether the publisher is answered and the messages are republished.
    pub should_reply: bool,
}

impl LogBatch {
    pub(super) fn new(id: Bytes) -> LogBatch {
        LogBatch { id, messages: Vec::new(), progress: None }
    }

    pub(super) fn id(&self) -> &Bytes {
        &self.id
    }

    pub(super) fn messages(&self) -> &[ReplicatedMessage] {
        &self.messages
    }

    /// Adds a message. Returns whether the message directly follows the previous message.
    pub(super) fn push(&mut self, position: &BatchPosition, message: ReplicatedMessage) -> bool {
        self.messages.push(message);
        self.messages.len() as u64 == position.sequence
    }

    /// Removes the last message, because its entry will be applied again.
    pub(super) fn pop(&mut self) {
        self.messages.pop();
    }

    pub(super) fn is_storing(&self) -> bool {
        self.progress.is_some()
    }

    /// Sets where the next step continues to store the batch.
    pub(super) fn set_progress(&mut self, progress: BatchProgress) {
        self.progress = Some(progress);
    }

    pub(super) fn take_progress(&mut self) -> Option<BatchProgress> {
        self.progress.take()
    }
}
