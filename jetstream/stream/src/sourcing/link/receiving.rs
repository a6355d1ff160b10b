//! Deliveries, heartbeats and flow control: the phases `Receiving` and `Draining`.
//!
//! A message is copied in three steps, between which the stream acts:
//! 1. [`Link::delivered`] decides whether a delivery is the origin's next message. A mirror then
//!    skips the sequences before the message.
//! 2. [`Link::advance`] moves the link's position past the message, and returns the copy. The
//!    stream then checks and stores the copy.
//! 3. [`Link::finish_copy`] takes the position back if the copy was not stored.

use super::backoff::JITTER;
use super::consumer::{FlowControl, MAX_FLOW_REPLY_BYTES};
use super::{Link, Phase, Role};
use crate::apply::StorePosition;
use crate::message::{InboundMessage, Origin, OutboundMessage, PublishOutcome, StreamEffect};
use crate::republish;
use crate::sourcing::context::LinkContext;
use crate::sourcing::delivery::{self, Delivery, is_control};
use crate::sourcing::mirror;
use crate::sourcing::request::Kind;
use crate::sourcing::source::LastCopy;
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::number;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::{Instant, Timestamp};
use parser::compat::quote::quote;
use std::time::Duration;

/// The metadata of the delivery that a link copies next.
#[derive(Clone, Copy)]
pub(in crate::sourcing) struct NextMessage {
    kind: Kind,
    stream_sequence: u64,
    consumer_sequence: u64,
    /// When the origin stored the message.
    timestamp: Timestamp,
    /// How many messages are to follow.
    pending: u64,
    /// The origin of a mirror no longer has the messages just before this message.
    follows_gap: bool,
}

impl NextMessage {
    /// Returns the last of the sequences that a mirror must skip before it stores the message.
    pub(in crate::sourcing) fn gap_end(&self) -> Option<StreamSequence> {
        self.follows_gap.then(|| StreamSequence::new(self.stream_sequence).previous())
    }

    /// Returns where the copy is stored. Only a mirror keeps the sequence and the timestamp.
    pub(in crate::sourcing) fn place(&self) -> StorePosition {
        let (sequence, timestamp) = (StreamSequence::new(self.stream_sequence), self.timestamp);
        match self.kind {
            Kind::Mirror => StorePosition::At { sequence, timestamp },
            Kind::Source => StorePosition::Next,
        }
    }
}

/// The position of a link before [`Link::advance`].
pub(in crate::sourcing) struct PreviousPosition {
    origin_sequence: u64,
    consumer_sequence: u64,
    lag: u64,
    /// Used only by a source.
    last_copy: LastCopy,
}

/// What a stream has done with the copy of a delivery.
pub(in crate::sourcing) enum StoreOutcome {
    /// The stream has stored or proposed the copy, or does not need it.
    Accepted,
    /// The store has no room. This is not an error: the link waits until there is room.
    Full(ApiError),
    /// The copy breaks a rule of the stream, or a limit of the account or the server.
    Refused(ApiError),
    /// The copy does not have the stream's next sequence.
    OutOfSequence,
    /// The stream has a write error.
    Failed,
}

impl StoreOutcome {
    /// Returns the outcome for a copy that has passed the stream's checks.
    pub(in crate::sourcing) fn of(published: PublishOutcome) -> Self {
        match published {
            PublishOutcome::Refused(error) if error.is(ErrorKind::StreamStoreFailed) => {
                Self::Full(error)
            }
            PublishOutcome::Refused(error) => Self::Refused(error),
            PublishOutcome::OutOfSequence => Self::OutOfSequence,
            PublishOutcome::Failed(_) => Self::Failed,
            _ => Self::Accepted,
        }
    }
}

impl Link {
    /// Handles a message of the origin's consumer. Returns the message's metadata if the stream
    /// must copy the message.
    pub(super) fn delivered(
        &mut self,
        message: &InboundMessage,
        cx: &mut LinkContext<'_>,
    ) -> Option<NextMessage> {
        self.liveness.record_contact(cx.now.steady);
        if delivery::is_of_new_epoch(message) {
            self.reconnect(Duration::ZERO, cx);
        } else if is_control(&message.header, &message.payload) {
            if message.reply.is_empty() {
                self.heartbeat(&message.header, cx);
            } else {
                self.answer_flow_control(message.reply.clone(), cx);
            }
        } else if !self.config.expects(&message.subject) {
            // The message is treated as lost, so it is never acknowledged.
            let (reason, subject) = (Intervention::OutsideFilter, message.subject.clone());
            cx.outbox.push(StreamEffect::Intervened { reason, subject });
        } else {
            return self.check_order(&Delivery::of_reply(&message.reply)?, cx);
        }
        None
    }

    /// Moves the link's position past `next`. Returns the copy of `message` that the stream must
    /// store, and the position for [`Link::finish_copy`]. Returns `None` if a removed source has
    /// stored the message.
    pub(in crate::sourcing) fn advance(
        &mut self,
        next: &NextMessage,
        message: InboundMessage,
        cx: &mut LinkContext<'_>,
    ) -> Option<(InboundMessage, PreviousPosition)> {
        let Phase::Receiving(consumer) = &mut self.phase else { return None };
        let sequence = next.stream_sequence;
        let mut previous = PreviousPosition {
            origin_sequence: self.origin_sequence,
            consumer_sequence: consumer.delivered(),
            lag: self.status.lag(),
            last_copy: LastCopy::default(),
        };

        consumer.set_delivered(next.consumer_sequence);
        self.origin_sequence = sequence;
        self.status.set_lag(next.pending.saturating_sub(1));
        self.status.clear_error();
        if next.pending == 0 {
            self.liveness.end_stall();
        }
        cx.incidents.not_copied(&self.config.source().name, self.gaps.delivered(sequence));

        let (header, from) = match &mut self.role {
            Role::Mirror(mirror) => {
                if cx.config.mirror_direct && mirror.record_pending(next.pending) {
                    cx.outbox.push(StreamEffect::OriginGetsChanged);
                } else if cx.config.mirror_direct && self.is_backfilling() {
                    cx.review_withdrawal(self.mirror_condition(cx.is_replicated));
                }
                (headers::without_conditions(&message.header), Origin::Mirror)
            }
            Role::Source(source) => {
                previous.last_copy = source.record_copy(sequence, next.timestamp);
                // Skip a message that a removed source has already stored, but not with a durable
                // consumer. A durable consumer tracks earlier copies itself, and its origin would
                // remove a message that is skipped by mistake.
                if !consumer.is_durable() && source.was_copied_before(sequence, &message.subject) {
                    return None;
                }
                (source.header_of_copy(&message, sequence, &self.config, cx.config), Origin::Source)
            }
        };

        let subject = self.config.transformed(message.subject, cx.random);
        let copy =
            InboundMessage { subject, reply: Bytes::new(), header, payload: message.payload, from };
        Some((copy, previous))
    }

    /// Handles the outcome of storing the copy from [`Link::advance`]. A refusal shows in the
    /// link's info.
    pub(in crate::sourcing) fn finish_copy(
        &mut self,
        next: &NextMessage,
        previous: PreviousPosition,
        outcome: StoreOutcome,
        cx: &mut LinkContext<'_>,
    ) {
        if let StoreOutcome::Refused(error) = &outcome {
            self.status.record_refusal(self.kind(), next.stream_sequence, error);
            cx.review_withdrawal(self.mirror_condition(cx.is_replicated));
        } else {
            self.status.clear_refusal();
        }

        match (outcome, &mut self.role) {
            (StoreOutcome::Failed, _) => self.disconnect(cx.outbox),
            (StoreOutcome::Accepted, Role::Mirror(_)) => {}
            (StoreOutcome::Accepted | StoreOutcome::OutOfSequence, Role::Source(source)) => {
                source.record_proposal(cx.expected_last);
            }
            (StoreOutcome::OutOfSequence, Role::Mirror(_)) => {
                self.take_back(&previous);
                self.status.set_lag(previous.lag);
                if next.stream_sequence <= cx.expected_last {
                    self.origin_sequence = cx.expected_last;
                }
                self.retry(cx);
            }
            (StoreOutcome::Full(error) | StoreOutcome::Refused(error), Role::Mirror(_)) => {
                cx.warn(format!(
                    "Error processing inbound mirror message for '{}' > '{}': {error}",
                    cx.settings.account, cx.config.name
                ));
                // Move the position back before the refused message, so that flow control does not
                // acknowledge the message and no later gap skips it.
                self.take_back(&previous);
                self.drain_if_ack_is_owed(cx.now.steady);
            }
            (StoreOutcome::Full(error) | StoreOutcome::Refused(error), Role::Source(source)) => {
                // A full stream is not an error: its source waits until there is room.
                if !error.is(ErrorKind::StreamStoreFailed) {
                    cx.warn(format!(
                        "Error processing inbound source {} for '{}' > '{}': {error}",
                        quote(self.config.index_name()),
                        cx.settings.account,
                        cx.config.name
                    ));
                }
                source.take_back(previous.last_copy);
                source.ask_from(next.stream_sequence);
                self.take_back(&previous);
                self.drain_if_ack_is_owed(cx.now.steady);
                if !self.phase.is_draining() {
                    self.retry(cx);
                }
            }
        }
    }

    /// Returns the metadata of a delivery if it is the origin's next message. Asks for another
    /// consumer if deliveries are missing.
    fn check_order(
        &mut self,
        delivery: &Delivery<'_>,
        cx: &mut LinkContext<'_>,
    ) -> Option<NextMessage> {
        let kind = self.kind();
        let consumer = self.phase.consumer()?;
        if !consumer.is_first_delivery(delivery) {
            return None;
        }
        if consumer.has_restarted(delivery) {
            self.retry_from_position(cx);
            return None;
        }
        let Phase::Receiving(consumer) = &mut self.phase else { return None };

        // If in doubt, a source copies the message: a duplicate is better than the acknowledgement
        // of a message that was never stored.
        let is_in_doubt = consumer.may_change_origin()
            && matches!(&self.role, Role::Source(source) if source.precedes(delivery.timestamp));
        let is_next = consumer.is_next(delivery);
        if delivery.stream_sequence <= self.origin_sequence && !is_in_doubt {
            if is_next {
                consumer.set_delivered(delivery.consumer_sequence);
            }
            if kind == Kind::Mirror {
                self.check_repeated(delivery, cx);
            }
            return None;
        }

        // A mirror has missed nothing if the delivery has the origin's next stream sequence,
        // whatever its consumer sequence is.
        let is_adjacent = delivery.stream_sequence == self.origin_sequence.saturating_add(1);
        let is_in_order = is_next || (kind == Kind::Mirror && is_adjacent);
        if !is_in_order {
            // Deliveries were lost, or the consumer has restarted its sequence. Waiting until it
            // reaches the old sequence would skip messages.
            self.retry_from_position(cx);
            return None;
        }

        Some(NextMessage {
            kind,
            stream_sequence: delivery.stream_sequence,
            consumer_sequence: delivery.consumer_sequence,
            timestamp: delivery.timestamp,
            pending: delivery.pending,
            follows_gap: kind == Kind::Mirror && !is_adjacent,
        })
    }

    /// Stops a mirror that holds a different message at the sequence of a delivery. This detects
    /// divergence from an origin that has no epochs.
    fn check_repeated(&mut self, delivery: &Delivery<'_>, cx: &mut LinkContext<'_>) {
        let error = match mirror::holds_other_message(delivery, cx.store) {
            Ok(false) => return,
            Ok(true) => {
                cx.start_over_if_allowed();
                mirror::other_messages(delivery.stream_sequence)
            }
            Err(error) => ErrorKind::MirrorConsumerSetupFailed
                .with(format!("the mirror cannot be compared with its origin: {error}")),
        };
        self.set_divergence(Some(error), cx);
        self.backoff.record_failure(None);
        self.retry(cx);
    }

    /// Returns to the position before a message that was not stored.
    fn take_back(&mut self, previous: &PreviousPosition) {
        self.origin_sequence = previous.origin_sequence;
        if let Some(consumer) = self.phase.consumer_mut() {
            consumer.set_delivered(previous.consumer_sequence);
        }
    }

    /// After a refusal, waits for flow control until the next request is allowed. A request resets
    /// a durable consumer to its ack floor, so a stream that is always nearly full would otherwise
    /// never release any messages at its origin.
    fn drain_if_ack_is_owed(&mut self, now: Instant) {
        let Some(until) = self.backoff.throttled_until().filter(|until| now < *until) else {
            return;
        };
        let is_acknowledged = self.last_consumer.ack_floor() == Some(self.origin_sequence);
        self.phase = match std::mem::take(&mut self.phase) {
            Phase::Receiving(consumer)
                if consumer.is_durable() && consumer.delivered() > 0 && !is_acknowledged =>
            {
                Phase::Draining { consumer, until }
            }
            phase => phase,
        };
    }

    /// Acknowledges what the link has stored.
    fn answer_flow_control(&mut self, reply: Bytes, cx: &mut LinkContext<'_>) {
        let Some(consumer) = self.phase.consumer() else { return };
        if !is_flow_control_reply(&reply) {
            return;
        }

        let mut header = b"NATS/1.0\r\n".to_vec();
        republish::put(&mut header, headers::LAST_CONSUMER, consumer.delivered());
        republish::put(&mut header, headers::LAST_STREAM, self.origin_sequence);
        header.extend_from_slice(b"\r\n");
        self.last_consumer.record_ack(self.origin_sequence);
        // The reply must not be sent before the messages that it acknowledges are durable.
        cx.send_held(OutboundMessage { header: header.into(), ..OutboundMessage::request(reply) });
        if self.phase.is_draining() {
            self.retry(cx);
        }
    }

    /// Uses a heartbeat to detect lost deliveries and lost replies to flow control.
    fn heartbeat(&mut self, header: &[u8], cx: &mut LinkContext<'_>) {
        let is_draining = self.phase.is_draining();
        let Some(consumer) = self.phase.consumer_mut() else { return };
        let wanted = headers::value(header, headers::CONSUMER_STALLED)
            .filter(|reply| (1..=MAX_FLOW_REPLY_BYTES).contains(&reply.len()))
            .map(Bytes::copy_from_slice);
        let sent = headers::value(header, headers::LAST_CONSUMER).and_then(number).unwrap_or(0);

        self.liveness.end_stall();
        let flow_control = consumer.record_heartbeat(wanted.as_ref(), cx.now.steady);
        let is_newly_stalled = flow_control == FlowControl::Stalled && !self.status.has_error();
        match flow_control {
            FlowControl::Progressing => self.status.clear_error(),
            FlowControl::Repeated => {}
            FlowControl::Stalled => {
                self.status.set_error(ErrorKind::SourceFlowControlStalled.into())
            }
        }
        let processed = consumer.delivered();
        if sent == processed {
            // No delivery is outstanding, so if a message was refused, the origin has removed it
            // since.
            self.status.clear_refusal();
        }

        // A durable consumer that has sent nothing may have been recreated with the same name and
        // subject.
        let is_out_of_step = sent != processed && (sent > 0 || consumer.is_durable());
        if is_draining && sent > processed {
            // A flow control request follows the heartbeat, unless an earlier request is
            // unanswered.
            if let Some(reply) = wanted {
                self.answer_flow_control(reply, cx);
            }
        } else if header == headers::ORIGIN_STEPS_DOWN.as_bytes() {
            // The successor needs a moment to take over.
            let delay = JITTER + cx.random.duration(JITTER);
            self.reconnect(delay, cx);
        } else if is_out_of_step {
            self.retry_from_position(cx);
        } else if let Some(reply) = wanted.filter(|reply| is_flow_control_reply(reply)) {
            if is_newly_stalled {
                let (stream, origin) = (cx.label(), self.config.quoted_origin());
                cx.warn(format!(
                    "JetStream stream {stream} is stalled on flow control: no reply reaches \
                     {origin}; check the export, import and permissions of '$JS.FC.>'"
                ));
            }
            cx.send_held(OutboundMessage::request(reply));
        }
    }
}

/// Whether a stream may answer its origin's flow control on this subject, directly or through a
/// service import. The origin may be in another account, and an empty message to an API subject
/// could delete an asset.
fn is_flow_control_reply(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.FC.") || subject.starts_with(b"_R_.")
}
