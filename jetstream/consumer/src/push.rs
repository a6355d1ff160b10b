//! Push delivery: interest, heartbeats and flow control.

use super::acks::AckTarget;
use super::mode::Mode;
use super::push_state::PushState;
use super::{Consumer, Turn};
use jetstream_api::config::AckPolicy;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::{Instant, Now};

impl Consumer {
    /// Whether anybody listens on the deliver subject.
    pub fn is_active(&self) -> bool {
        !self.is_closed() && self.mode.push().is_some_and(PushState::is_active)
    }

    /// Records whether the deliver subject has interest, in the deliver group if there is one.
    pub fn interest_changed(&mut self, active: bool, now: Now) {
        if self.is_closed() {
            return;
        }
        if self.must_resend(active) {
            self.passes.redeliver_all(&self.progress);
        }
        self.set_active(active, now.steady);
    }

    /// Whether this change of interest makes all pending messages due. A resumed MQTT session must
    /// receive the pending messages first [MQTT-4.4.0-1], and only the consumer knows which
    /// messages were still in transit.
    pub fn must_resend(&self, active: bool) -> bool {
        if !self.config().is_mqtt() || self.progress.pending().is_empty() {
            false
        } else if self.config().deliver_group.is_empty() {
            // Resend when the subscription appears. This includes the first subscription that a new
            // leader sees, because pending messages that the former leader never sent may fill the
            // client's window.
            active && !self.is_active()
        } else {
            // Resend only when the last member of the deliver group has left. Until then, the
            // members may still be processing the messages.
            !active
        }
    }

    pub(super) fn set_active(&mut self, active: bool, now: Instant) {
        let Some(push) = self.mode.push_mut() else { return };
        self.readiness.wake_if(push.set_active(active, self.recorder.config(), now));
        if active {
            self.inactivity.set_deadline(None);
        } else if self.inactivity.deadline().is_none() {
            self.restart_inactivity(now);
        }
    }

    /// Sends an idle heartbeat.
    pub(super) fn send_push_heartbeat(&mut self, now: Instant) {
        let header = self.heartbeat_header().into_bytes();
        let Some(push) = self.mode.push_mut() else { return };
        push.send_heartbeat(header, &mut self.outbox);

        let config = self.recorder.config();
        let wants_acks =
            config.ack_policy == AckPolicy::FlowControl && !self.progress.pending().is_empty();
        if wants_acks && push.may_request_flow_control() {
            push.send_flow_control(&mut self.random, &mut self.outbox);
        }
        push.restart_heartbeat(config, now);
    }

    /// Tells the mirror or source that reads from this consumer to request a consumer from the
    /// stream's next leader.
    pub fn announce_step_down(&mut self) {
        if let Mode::Push(push) = &self.mode {
            self.outbox.send_status(push.subject().clone(), headers::ORIGIN_STEPS_DOWN.to_owned());
        }
    }

    /// Handles a message on the consumer's flow control subject. Only the reply to the latest
    /// request counts.
    pub fn flow_control_reply(&mut self, turn: &mut Turn<'_>, subject: &[u8], header: &[u8]) {
        if self.is_closed() {
            return;
        }
        if !self.mode.push_mut().is_some_and(|push| push.flow_control_replied(subject)) {
            return;
        }
        self.readiness.wake();
        if self.config().ack_policy == AckPolicy::FlowControl {
            let number = |name| {
                let value = headers::value(header, name)?;
                std::str::from_utf8(value).ok()?.parse::<u64>().ok()
            };
            let stream = number(headers::LAST_STREAM).unwrap_or(0);
            let consumer = number(headers::LAST_CONSUMER).unwrap_or(0);
            if stream > 0 {
                let target =
                    AckTarget { stream: stream.into(), consumer: consumer.into(), deliveries: 1 };
                self.acknowledge(turn, target, false);
            }
        }
        self.check_invariants();
    }

    /// Handles a delivery of [`size`](crate::Delivery::size) bytes to `to` that reached nobody. A
    /// pull request is ended even if its reply subject seems to have interest; otherwise the request
    /// would get the same message forever.
    pub fn delivery_failed(
        &mut self,
        turn: &mut Turn<'_>,
        stream: StreamSequence,
        to: &[u8],
        size: usize,
    ) {
        if let Some(pull) = self.mode.pull_mut() {
            pull.delivery_failed(to, size, turn);
        }
        if self.is_closed() || !self.progress.pending().contains_key(&stream) {
            if self.config().is_push() && !self.is_closed() {
                let active = turn.interest.has_interest(to);
                self.set_active(active, turn.now.steady);
            }
            return;
        }
        self.progress.forget_delivery(stream);
        if self.config().is_push() {
            // The message expires like any unacknowledged message, and is then sent to whoever
            // subscribes at that time.
            let active = turn.interest.has_interest(to);
            self.set_active(false, turn.now.steady);
            self.set_active(active, turn.now.steady);
        } else {
            self.redelivery.push(stream);
            self.readiness.wake();
        }
        self.check_invariants();
    }
}
