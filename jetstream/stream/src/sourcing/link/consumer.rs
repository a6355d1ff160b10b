//! What a link knows about its consumer on the origin.
//!
//! Invariant: the texts that an origin chooses have a bounded length.

use crate::message::SubscriptionId;
use crate::sourcing::delivery::Delivery;
use bytes::Bytes;
use jetstream_api::stream::config::MAX_NAME_LEN;
use jetstream_util::time::Instant;
use std::time::Duration;

/// The longest subject that a heartbeat may name for a flow control reply. Each link keeps one.
pub(super) const MAX_FLOW_REPLY_BYTES: usize = 4096;
/// How long an origin may ask for the same flow control reply before that is reported.
const FLOW_STALLED_AFTER: Duration = Duration::from_secs(3);

/// A consumer as the origin's reply describes it.
#[derive(Debug)]
pub(super) struct ConsumerDescription {
    pub name: Bytes,
    /// The consumer takes acknowledgements, and a new request would reset it instead of creating a
    /// second consumer.
    pub is_durable: bool,
    /// The origin's sequence after which the consumer has started; 0 if unknown.
    pub start: u64,
    /// The origin has reported its newest epoch. A Go server does not report epochs.
    pub has_epochs: bool,
}

/// A consumer to whose deliveries a link subscribes.
#[derive(Debug)]
pub(super) struct OriginConsumer {
    description: ConsumerDescription,
    deliveries: SubscriptionId,
    /// The consumer sequence of the last delivery that was processed.
    delivered: u64,
    /// The flow control reply that the origin is waiting for, and since when.
    unanswered: Option<(Bytes, Instant)>,
}

/// What a heartbeat shows about a link's replies to flow control.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowControl {
    /// The origin waits for no reply, or for a different reply than before.
    Progressing,
    /// The origin still waits for the same reply, which may be on its way.
    Repeated,
    /// The replies do not reach the origin.
    Stalled,
}

impl OriginConsumer {
    pub(super) fn new(description: ConsumerDescription, deliveries: SubscriptionId) -> Self {
        OriginConsumer { description, deliveries, delivered: 0, unanswered: None }
    }

    pub(super) fn subscription(&self) -> SubscriptionId {
        self.deliveries
    }

    pub(super) fn is_durable(&self) -> bool {
        self.description.is_durable
    }

    /// Whether the origin could be replaced by another stream without the link noticing.
    pub(super) fn may_change_origin(&self) -> bool {
        self.is_durable() && !self.description.has_epochs
    }

    pub(super) fn delivered(&self) -> u64 {
        self.delivered
    }

    pub(super) fn set_delivered(&mut self, consumer_sequence: u64) {
        self.delivered = consumer_sequence;
    }

    /// Whether this consumer has sent the delivery, and has not sent the message before.
    pub(super) fn is_first_delivery(&self, delivery: &Delivery<'_>) -> bool {
        self.description.name == delivery.consumer && delivery.deliveries <= 1
    }

    /// Whether the delivery directly follows the last delivery that was processed.
    pub(super) fn is_next(&self, delivery: &Delivery<'_>) -> bool {
        delivery.consumer_sequence == self.delivered.saturating_add(1)
    }

    /// Whether a first delivery shows that the durable consumer has restarted its sequence. The
    /// consumer may then belong to another stream, with the same name and subject, and only a new
    /// request can determine that.
    pub(super) fn has_restarted(&self, delivery: &Delivery<'_>) -> bool {
        self.is_durable()
            && (delivery.consumer_sequence <= self.delivered
                || delivery.stream_sequence <= self.description.start)
    }

    /// Records a heartbeat, with the flow control reply that it asks for.
    pub(super) fn record_heartbeat(&mut self, wanted: Option<&Bytes>, now: Instant) -> FlowControl {
        match &self.unanswered {
            Some((reply, since)) if Some(reply) == wanted => {
                if now.saturating_since(*since) < FLOW_STALLED_AFTER {
                    FlowControl::Repeated
                } else {
                    FlowControl::Stalled
                }
            }
            _ => {
                self.unanswered = wanted.map(|reply| (reply.clone(), now));
                FlowControl::Progressing
            }
        }
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.description.name.len() <= MAX_NAME_LEN, "a consumer's name is too long");
        let reply_bytes = self.unanswered.as_ref().map_or(0, |(reply, _)| reply.len());
        assert!(reply_bytes <= MAX_FLOW_REPLY_BYTES, "a flow control subject is too long");
    }
}

/// What a link remembers about its last consumer, also while it is disconnected.
#[derive(Debug, Default)]
pub(super) struct ConsumerRecord {
    /// Whether the origin has confirmed a consumer since the link began or was renamed.
    is_confirmed: bool,
    /// The ack floor of the consumer, if the consumer was durable.
    ack_floor: Option<u64>,
}

impl ConsumerRecord {
    /// Returns the record of a confirmed consumer, which is durable if it has an `ack_floor`.
    pub(super) fn confirmed(ack_floor: Option<u64>) -> Self {
        ConsumerRecord { is_confirmed: true, ack_floor }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub(super) fn ack_floor(&self) -> Option<u64> {
        self.ack_floor
    }

    /// Returns the ack floor of a renamed durable whose successor does not exist yet.
    pub(super) fn inherited_floor(&self) -> Option<u64> {
        if self.is_confirmed { None } else { self.ack_floor }
    }

    /// Records that the link has acknowledged all messages up to this sequence of the origin.
    pub(super) fn record_ack(&mut self, origin_sequence: u64) {
        if let Some(floor) = &mut self.ack_floor {
            *floor = origin_sequence;
        }
    }

    /// Records that the link's next consumer has another name.
    pub(super) fn rename(&mut self) {
        self.is_confirmed = false;
    }
}
