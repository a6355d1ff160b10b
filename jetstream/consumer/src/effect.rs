//! The actions that a consumer asks its driver to perform.

use super::ack_all::AckedMessages;
use super::advisory::Advisory;
use super::dead_letter_queue::DeadLetter;
use super::replicated::ConsumerOp;
use super::unserved::UnservedRequest;
use bytes::Bytes;
use jetstream_api::types::StreamSequence;
use jetstream_store::message::StoredMessage;

/// An instruction to the driver. Effects must be carried out in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsumerEffect {
    /// Deliver a message of the stream.
    Deliver(Delivery),
    /// Send a status, a heartbeat, a flow control request, or the empty confirmation of an
    /// acknowledgement. These messages have no payload.
    Send {
        /// The subject to which the message is sent. The receiver sees the same subject.
        subject: Bytes,
        /// The reply subject, empty for none.
        reply: Bytes,
        /// The header block, empty for none.
        header: Bytes,
    },
    /// Confirm an acknowledgement once the replicated work queue has removed its job.
    ConfirmRemoval {
        /// The acknowledged message.
        job: StreamSequence,
        /// Where the empty confirmation is sent.
        subject: Bytes,
    },
    /// Publish a dead letter.
    DeadLetter(Box<DeadLetter>),
    /// Replace the subscription for dead-letter replies with this subject, or unsubscribe if there
    /// is no subject. Pass the received messages to
    /// [`Consumer::dead_letter_replied`](super::Consumer::dead_letter_replied).
    DeadLetterReplies(Option<String>),
    /// Publish an advisory, if anybody listens.
    Advisory(Box<Advisory>),
    /// These messages are acknowledged, so the stream may remove the messages that no other
    /// consumer needs. Only emitted for interest and work-queue streams.
    Acked {
        /// The first acknowledged sequence.
        first: StreamSequence,
        /// The last acknowledged sequence.
        last: StreamSequence,
    },
    /// Like [`ConsumerEffect::Acked`], for more messages than one turn can handle. A follower also
    /// emits this effect.
    AckedMany(Box<AckedMessages>),
    /// `last_per_subject` has skipped messages in this range, which the stream may have kept for
    /// the consumer. Only emitted for interest streams.
    Skipped {
        /// The first message to look at.
        first: StreamSequence,
        /// The last message to look at.
        last: StreamSequence,
    },
    /// The consumer's filters changed, so the stream must recheck which messages are needed. Only
    /// emitted for interest streams.
    InterestChanged {
        /// The first message to look at.
        from: StreamSequence,
    },
    /// Propose this operation to the RAFT group. Later effects must wait until the operation is
    /// committed.
    Propose(ConsumerOp),
    /// Keep this pull request until the consumer has another leader. Only emitted in a cluster.
    PassOn(Box<UnservedRequest>),
    /// The inactive threshold has passed: delete the consumer.
    Delete,
    /// The consumer was recovered, and had delivered messages beyond its stream's end.
    DeliveredLost {
        /// The last sequence that the consumer had delivered.
        last: StreamSequence,
    },
    /// The account's working memory is full, so a pull request was refused or new messages wait.
    /// The value is the consumer's pull request subject or deliver subject.
    OutOfMemory(Bytes),
    /// A warning for the log.
    Warn(String),
    /// An error for the log.
    Error(String),
}

impl ConsumerEffect {
    /// Returns the approximate number of bytes that the effect keeps in memory while it waits.
    pub fn bytes(&self) -> u64 {
        let texts = match self {
            ConsumerEffect::Deliver(it) => {
                it.reply.len() + it.subject().len() + it.header().len() + it.payload().len()
            }
            ConsumerEffect::Send { subject, reply, header } => {
                subject.len() + reply.len() + header.len()
            }
            ConsumerEffect::ConfirmRemoval { subject, .. } => subject.len(),
            _ => 0,
        };
        (size_of::<ConsumerEffect>() + texts) as u64
    }

    /// Whether the effect confirms an acknowledgement.
    pub fn is_confirmation(&self) -> bool {
        match self {
            ConsumerEffect::Send { header, .. } => header.is_empty(),
            ConsumerEffect::ConfirmRemoval { .. } => true,
            _ => false,
        }
    }
}

/// A message on its way to a client.
///
/// Subject, header and payload are parts of the stored message: nothing was copied, unless the
/// consumer adds to the header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery {
    /// The subject by which the message is routed: the deliver subject, or the reply subject of a
    /// pull request.
    pub to: Bytes,
    /// The subject on which the client acknowledges the message.
    pub reply: Bytes,
    /// The header, if it differs from the stored header.
    pub(super) header: Option<Bytes>,
    /// Whether the payload is left out.
    pub(super) headers_only: bool,
    /// The stored message.
    pub message: StoredMessage,
    /// The bytes that the delivery counts towards the `max_bytes` of a pull request.
    pub size: usize,
}

impl Delivery {
    /// Returns the subject that the client sees, which is the subject under which the message was
    /// stored.
    pub fn subject(&self) -> &[u8] {
        self.message.subject()
    }

    /// The header block the client sees; empty for none.
    pub fn header(&self) -> &[u8] {
        self.header.as_deref().unwrap_or_else(|| self.message.header())
    }

    /// The payload the client sees.
    pub fn payload(&self) -> &[u8] {
        if self.headers_only { &[] } else { self.message.payload() }
    }

    /// The header as a shared slice.
    pub fn header_bytes(&self) -> Bytes {
        self.header.clone().unwrap_or_else(|| self.message.header_bytes())
    }

    /// The payload as a shared slice.
    pub fn payload_bytes(&self) -> Bytes {
        if self.headers_only { Bytes::new() } else { self.message.payload_bytes() }
    }
}
