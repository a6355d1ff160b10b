//! The state of a push consumer: interest in the deliver subject, heartbeats and flow control.

use super::ConsumerEffect;
use super::flow_control::FlowControl;
use super::outbox::{Outbox, Role};
use bytes::Bytes;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::headers;
use jetstream_store::epochs::EpochId;
use jetstream_util::random::Random;
use jetstream_util::time::Instant;

const FLOW_CONTROL_NAME_LEN: usize = 4;

/// The newest stream epoch that was reported to the mirror or source that reads from this consumer.
/// The value is lost at a restart or a change of leader, and the reader then requests the epochs
/// again.
#[derive(Clone, Copy, Debug, Default)]
struct ToldEpoch {
    newest: EpochId,
    is_outdated: bool,
}

/// The state that only a push consumer has.
pub(super) struct PushState {
    /// The deliver subject.
    subject: Bytes,
    /// Whether the deliver subject has interest.
    active: bool,
    /// When the next heartbeat is due.
    heartbeat: Option<Instant>,
    flow: Option<Box<FlowControl>>,
    epoch: ToldEpoch,
}

impl PushState {
    pub(super) fn new(config: &ConsumerConfig) -> PushState {
        let flow = config.flow_control.then(|| Box::new(FlowControl::new()));
        let subject = Bytes::copy_from_slice(config.deliver_subject.as_bytes());
        PushState { subject, active: false, heartbeat: None, flow, epoch: ToldEpoch::default() }
    }

    pub(super) fn subject(&self) -> &Bytes {
        &self.subject
    }

    pub(super) fn set_subject(&mut self, subject: &str) {
        self.subject = Bytes::copy_from_slice(subject.as_bytes());
    }

    /// Whether the deliver subject has interest.
    pub(super) fn is_active(&self) -> bool {
        self.active
    }

    /// Whether the deliver subject has interest, and flow control allows another delivery.
    pub(super) fn can_deliver(&self) -> bool {
        self.active && !self.flow.as_ref().is_some_and(|flow| flow.is_stalled())
    }

    /// Records whether the deliver subject has interest, and starts or stops the heartbeats.
    /// Returns whether the interest is new.
    pub(super) fn set_active(
        &mut self,
        active: bool,
        config: &ConsumerConfig,
        now: Instant,
    ) -> bool {
        let is_new = active && !self.active;
        self.active = active;
        if is_new {
            self.restart_heartbeat(config, now);
        } else if !active {
            self.heartbeat = None;
        }
        is_new
    }

    pub(super) fn next_heartbeat(&self) -> Option<Instant> {
        self.heartbeat
    }

    /// Schedules the next heartbeat, which is due after a whole interval without messages.
    pub(super) fn restart_heartbeat(&mut self, config: &ConsumerConfig, now: Instant) {
        self.heartbeat = config.heartbeat_interval().map(|interval| now.saturating_add(interval));
    }

    /// Sends an idle heartbeat. If a flow control request is unanswered, the heartbeat names the
    /// reply subject of that request.
    pub(super) fn send_heartbeat(&self, mut header: Vec<u8>, outbox: &mut Outbox) {
        self.mark_new_epoch(&mut header);
        if let Some(reply) = self.flow.as_ref().and_then(|flow| flow.unanswered()) {
            headers::append(
                &mut header,
                headers::CONSUMER_STALLED,
                &String::from_utf8_lossy(reply),
            );
        }
        let subject = self.subject.clone();
        outbox.push(ConsumerEffect::Send { subject, reply: Bytes::new(), header: header.into() });
    }

    /// Counts a delivery for flow control, and returns whether a flow control request is due. See
    /// [`FlowControl::sent`].
    pub(super) fn count_sent(&mut self, bytes: usize, wants_acks: bool) -> bool {
        self.flow.as_mut().is_some_and(|flow| flow.sent(bytes as u64, wants_acks))
    }

    /// Whether flow control is enabled, and the client has answered all requests.
    pub(super) fn may_request_flow_control(&self) -> bool {
        self.flow.as_ref().is_some_and(|flow| flow.unanswered().is_none())
    }

    /// Sends a flow control request, which the client answers after processing the earlier
    /// deliveries.
    pub(super) fn send_flow_control(&mut self, random: &mut Random, outbox: &mut Outbox) {
        let names = outbox.names();
        let mut reply = outbox.context().flow_control_prefix(names.stream(), names.consumer());
        random.append_name(FLOW_CONTROL_NAME_LEN, &mut reply);
        let reply = Bytes::from(reply);

        let Some(flow) = &mut self.flow else { return };
        flow.requested(reply.clone());
        let subject = self.subject.clone();
        let mut header = b"NATS/1.0 100 FlowControl Request\r\n\r\n".to_vec();
        self.mark_new_epoch(&mut header);
        outbox.push(ConsumerEffect::Send { subject, reply, header: header.into() });
    }

    /// Handles a flow control reply. Returns whether the reply answers the latest request.
    pub(super) fn flow_control_replied(&mut self, subject: &[u8]) -> bool {
        self.flow.as_mut().is_some_and(|flow| flow.replied(subject))
    }

    /// Records that the reader knows the stream's epochs up to `newest`.
    pub(super) fn tell_epoch(&mut self, newest: EpochId) {
        self.epoch = ToldEpoch { newest, is_outdated: false };
    }

    /// Compares the stream's `newest` epoch with the epoch that the reader knows.
    pub(super) fn compare_epoch(&mut self, newest: EpochId, role: Role) {
        if role == Role::Follower {
            // A follower cannot know which epochs the leader has reported to the reader.
            self.epoch.newest = EpochId::UNKNOWN;
        }
        self.epoch.is_outdated = self.epoch.newest != newest;
    }

    /// Whether the reader must be told that the stream has a new epoch. See
    /// [`Consumer::follow_epoch`](super::Consumer::follow_epoch).
    pub(super) fn has_new_epoch(&self) -> bool {
        self.epoch.is_outdated
    }

    /// Marks the header of a heartbeat or flow control request if the stream has a new epoch.
    fn mark_new_epoch(&self, header: &mut Vec<u8>) {
        if self.has_new_epoch() {
            headers::append(header, headers::NEW_EPOCH, "true");
        }
    }
}
