//! The messages that wait on a leader until they can be checked and proposed.

use crate::message::{InboundMessage, SubscriptionId};
use jetstream_store::Cause;
use std::collections::VecDeque;

/// The memory overhead of a waiting message, in bytes.
pub(super) const OVERHEAD: u64 = 200;
/// An estimate of the most bytes that a transform, a source or a counter adds to a message.
pub(super) const MAX_ADDED_BYTES: u64 = 1_024;

/// The limits of a stream leader's queue. Publishers of further messages get status 429.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLimits {
    /// The maximum number of queued messages.
    pub messages: u64,
    /// The maximum size of the queued messages, in bytes.
    pub bytes: u64,
}

impl Default for QueueLimits {
    fn default() -> QueueLimits {
        QueueLimits { messages: u64::MAX, bytes: 128 << 20 }
    }
}

/// A message that a leader has received and not yet checked.
#[derive(Debug)]
pub(crate) struct QueuedMessage {
    pub message: InboundMessage,
    /// The subscription, if the message comes from the origin of a mirror or source.
    pub link: Option<SubscriptionId>,
    /// Set for a marker or a scheduled message.
    pub cause: Option<Box<Cause>>,
}

impl QueuedMessage {
    pub(super) fn size(&self) -> u64 {
        let InboundMessage { subject, reply, header, payload, .. } = &self.message;
        (subject.len() + reply.len() + header.len() + payload.len()) as u64 + OVERHEAD
    }

    pub(super) fn max_stored_size(&self) -> u64 {
        self.size() + MAX_ADDED_BYTES
    }
}

/// The waiting messages, in the order of their arrival.
///
/// Invariant: `bytes` is the sum of the messages' sizes.
#[derive(Debug, Default)]
pub(super) struct PublishQueue {
    messages: VecDeque<QueuedMessage>,
    bytes: u64,
    /// The first message depends on no proposal, and waits only for the driver's next turn.
    is_unblocked: bool,
}

impl PublishQueue {
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_unblocked(&self) -> bool {
        self.is_unblocked
    }

    pub(super) fn has_room(&self, queued: &QueuedMessage, limits: QueueLimits) -> bool {
        (self.messages.len() as u64) < limits.messages
            && self.bytes.saturating_add(queued.size()) <= limits.bytes
    }

    pub(super) fn push(&mut self, queued: QueuedMessage) {
        self.bytes += queued.size();
        self.messages.push_back(queued);
    }

    /// Clears `is_unblocked`, because the turn that the first message was waiting for has begun.
    pub(super) fn start_turn(&mut self) {
        self.is_unblocked = false;
    }

    pub(super) fn pop(&mut self) -> Option<QueuedMessage> {
        let queued = self.messages.pop_front()?;
        self.bytes -= queued.size();
        Some(queued)
    }

    /// Undoes [`PublishQueue::pop`]. `is_unblocked` means that the message waits only for the next
    /// turn.
    pub(super) fn put_back(&mut self, queued: QueuedMessage, is_unblocked: bool) {
        self.is_unblocked = is_unblocked;
        self.bytes += queued.size();
        self.messages.push_front(queued);
    }

    /// Shrinks an empty queue, so that a burst does not hold memory permanently.
    pub(super) fn release_memory(&mut self) {
        if self.messages.is_empty() {
            self.messages.shrink_to(64);
        }
    }

    pub(super) fn into_messages(self) -> impl Iterator<Item = QueuedMessage> {
        self.messages.into_iter()
    }

    /// Panics if the sum does not agree with the messages.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.bytes, self.messages.iter().map(QueuedMessage::size).sum::<u64>());
    }
}
