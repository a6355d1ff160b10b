//! Sends the replies to publishers, in the order of their messages, and counts the refusals.

use super::Stream;
use super::ack::{AckWriter, Tail};
use super::apply::BatchMember;
use super::batch::FastBatches;
use super::check::{Proposal, Refusal};
use super::counter;
use super::incidents::Incidents;
use super::message::{OutboundMessage, PublishOutcome, StreamEffect};
use super::outbox::{OnFailure, Outbox};
use bytes::Bytes;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreError;

/// The parts of a stream that are needed to reply to a publisher, for the duration of one call.
pub(crate) struct Responder<'a> {
    config: &'a StreamConfig,
    ack: &'a AckWriter,
    outbox: &'a mut Outbox,
    incidents: &'a mut Incidents,
    last_sequence: StreamSequence,
    /// A reply that reveals the stream's state must wait until a quorum has confirmed the leader.
    confirms_reads: bool,
}

impl Stream {
    #[inline]
    pub(crate) fn responder(&mut self) -> Responder<'_> {
        self.fast_and_responder().1
    }

    /// Borrows the fast batches together with the responder that sends their flow control.
    #[inline]
    pub(crate) fn fast_and_responder(&mut self) -> (&mut FastBatches, Responder<'_>) {
        let responder = Responder {
            confirms_reads: self.is_replicated()
                && self.guarantees.reads == ReadConsistency::Strong,
            config: &self.config,
            ack: &self.ack,
            outbox: &mut self.outbox,
            incidents: &mut self.incidents,
            last_sequence: self.last_sequence,
        };
        (&mut self.fast, responder)
    }
}

impl Responder<'_> {
    /// The last sequence that the stream has assigned.
    pub(crate) fn last_sequence(&self) -> StreamSequence {
        self.last_sequence
    }

    pub(crate) fn ack_writer(&self) -> &AckWriter {
        self.ack
    }

    /// Whether the publisher of a message with this reply subject gets a response.
    pub(crate) fn should_reply(&self, reply: &[u8]) -> bool {
        !self.config.no_ack && !reply.is_empty()
    }

    /// Sends a message after all earlier replies, once everything stored so far is durable.
    pub(crate) fn send_held(&mut self, message: OutboundMessage) {
        self.outbox.hold(self.last_sequence, message, OnFailure::SendError);
    }

    /// Sends a message to the publisher of a fast batch, in order with all other replies. The
    /// message is sent even with `no_ack`.
    pub(crate) fn send_flow(&mut self, reply: &Bytes, payload: Bytes) {
        if !reply.is_empty() {
            self.send_held(OutboundMessage::answer(reply.clone(), payload));
        }
    }

    /// Acknowledges a stored message that is not part of a fast batch.
    pub(crate) fn acknowledge(
        &mut self,
        proposal: &Proposal,
        sequence: StreamSequence,
        member: BatchMember<'_>,
    ) {
        if !self.should_reply(&proposal.reply) {
            return;
        }

        let value;
        let tail = match member {
            BatchMember::Atomic { id, sequence } => Tail::Batch { id, count: sequence },
            _ if self.config.allow_msg_counter => {
                value = counter::value_of(&proposal.payload);
                Tail::Counter(&value)
            }
            _ => Tail::Plain,
        };
        let ack = self.ack.ack(sequence, tail);
        self.send_held(OutboundMessage::answer(proposal.reply.clone(), ack));
    }

    /// Counts a refused message for the stream's problem reports, without sending a reply.
    pub(crate) fn count_refusal(&mut self, error: &ApiError) {
        self.incidents.refused(error, self.last_sequence);
    }

    /// Sends the publisher an error response.
    pub(crate) fn refuse(&mut self, reply: &Bytes, error: ApiError) -> PublishOutcome {
        self.count_refusal(&error);
        if self.should_reply(reply) {
            let response = OutboundMessage::answer(reply.clone(), self.ack.error(&error));
            let is_read = [ErrorKind::StreamWrongLastSequence, ErrorKind::StreamWrongLastMsgId]
                .iter()
                .any(|kind| error.is(*kind));
            if is_read && self.confirms_reads {
                self.outbox.push(StreamEffect::SendAfterRead(response));
            } else if error.is(ErrorKind::StreamStoreFailed)
                && error == ErrorKind::StreamStoreFailed.with(StoreError::MaxMessagesPerSubject)
            {
                // A publisher may conclude from this error that its earlier attempt is stored, so
                // the reply is treated like an acknowledgement.
                self.send_held(response);
            } else {
                self.outbox.hold(self.last_sequence, response, OnFailure::Send);
            }
        }
        PublishOutcome::Refused(error)
    }

    /// Replies to the publisher of a message that has failed its checks.
    pub(crate) fn reply_with_refusal(&mut self, reply: &Bytes, refusal: Refusal) -> PublishOutcome {
        match refusal {
            Refusal::Error(error) => self.refuse(reply, error),
            Refusal::Duplicate(sequence) => {
                if self.should_reply(reply) {
                    let ack = self.ack.ack(sequence, Tail::Duplicate);
                    self.send_held(OutboundMessage::answer(reply.clone(), ack));
                }
                PublishOutcome::Duplicate(sequence)
            }
        }
    }

    /// Sends status 429, even with `no_ack`, and without waiting for earlier replies.
    pub(crate) fn report_dropped(&mut self, reply: &Bytes) {
        self.count_refusal(&ErrorKind::StreamTooManyRequests.into());
        if reply.is_empty() {
            return;
        }
        let message = OutboundMessage {
            header: Bytes::from_static(b"NATS/1.0 429 Too Many Requests\r\n\r\n"),
            ..OutboundMessage::answer(reply.clone(), self.ack.too_many_requests())
        };
        self.outbox.push(StreamEffect::Send(message));
    }
}
