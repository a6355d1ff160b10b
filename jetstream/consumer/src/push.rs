//! Push delivery: interest, heartbeats and flow control.

use super::acks::AckTarget;
use super::{Consumer, ConsumerEffect, Mode, Turn};
use bytes::Bytes;
use jetstream_api::config::AckPolicy;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::limits::limit;
use jetstream_util::time::Timestamp;
use std::time::Duration;

const FLOW_CONTROL_NAME_LEN: usize = 4;

impl Consumer {
    /// Whether anybody listens on the deliver subject.
    pub fn is_active(&self) -> bool {
        !self.is_closed() && matches!(&self.mode, Mode::Push(push) if push.active)
    }

    /// Records whether the deliver subject has interest, in the deliver group if there is one.
    pub fn interest_changed(&mut self, active: bool, now: Timestamp) {
        if self.is_closed() {
            return;
        }
        if self.must_resend(active) {
            self.expire_all_pending_later();
        }
        self.set_active(active, now);
    }

    /// Whether this change of interest makes all pending messages due. A resumed MQTT session must
    /// receive them first [MQTT-4.4.0-1], and only the consumer knows which messages were still in
    /// transit.
    pub fn must_resend(&self, active: bool) -> bool {
        if !self.config().is_mqtt() || self.progress.pending.is_empty() {
            false
        } else if self.config().deliver_group.is_empty() {
            // This also applies to a new leader: messages that the former leader has not sent may
            // fill the client's window.
            active && !self.is_active()
        } else {
            // While a group has members, they may be working on the messages.
            !active
        }
    }

    pub(super) fn set_active(&mut self, active: bool, now: Timestamp) {
        let interval = self.heartbeat_interval();
        let Mode::Push(push) = &mut self.mode else { return };
        if active && !push.active {
            self.ready = true;
            push.heartbeat = interval.map(|interval| now.saturating_add(interval));
        }
        push.active = active;
        if active {
            self.inactivity.set_deadline(None);
        } else {
            push.heartbeat = None;
            if self.inactivity.deadline().is_none() {
                self.restart_inactivity(now);
            }
        }
    }

    fn heartbeat_interval(&self) -> Option<Duration> {
        limit(self.config().idle_heartbeat).map(Duration::from_nanos)
    }

    /// Schedules the next heartbeat, which is due after a whole interval without messages.
    pub(super) fn restart_heartbeat(&mut self, now: Timestamp) {
        let interval = self.heartbeat_interval();
        if let Mode::Push(push) = &mut self.mode {
            push.heartbeat = interval.map(|interval| now.saturating_add(interval));
        }
    }

    /// Sends an idle heartbeat.
    pub(super) fn send_push_heartbeat(&mut self, now: Timestamp) {
        let mut header = self.heartbeat_header().into_bytes();
        self.mark_new_epoch(&mut header);
        let Mode::Push(push) = &self.mode else { return };
        let subject = push.subject.clone();
        let unanswered = push.flow.as_ref().and_then(|flow| flow.unanswered());
        let has_reply = push.flow.is_some() && unanswered.is_none();
        if let Some(reply) = unanswered {
            let reply = String::from_utf8_lossy(reply).into_owned();
            headers::append(&mut header, headers::CONSUMER_STALLED, &reply);
        }
        let header = Bytes::from(header);
        self.effect(ConsumerEffect::Send { subject, reply: Bytes::new(), header });

        let by_flow_control = self.config().ack_policy == AckPolicy::FlowControl;
        if by_flow_control && has_reply && !self.progress.pending.is_empty() {
            self.send_flow_control();
        }
        self.restart_heartbeat(now);
    }

    /// Tells the mirror or source that reads this consumer to ask the stream's next leader.
    pub fn announce_step_down(&mut self) {
        if let Mode::Push(push) = &self.mode {
            self.send_status(push.subject.clone(), headers::ORIGIN_STEPS_DOWN.to_owned());
        }
    }

    /// Asks the client to confirm that it keeps up.
    pub(super) fn send_flow_control(&mut self) {
        let mut reply = self.context.flow_control_prefix(self.stream(), self.name());
        self.random.append_name(FLOW_CONTROL_NAME_LEN, &mut reply);
        let reply = Bytes::from(reply);
        let Mode::Push(push) = &mut self.mode else { return };
        let Some(flow) = &mut push.flow else { return };
        flow.requested(reply.clone());
        let subject = push.subject.clone();
        let mut header = b"NATS/1.0 100 FlowControl Request\r\n\r\n".to_vec();
        self.mark_new_epoch(&mut header);
        self.effect(ConsumerEffect::Send { subject, reply, header: header.into() });
    }

    /// Handles a message on the consumer's flow control subject. Only the reply to the latest
    /// request counts.
    pub fn flow_control_reply(&mut self, turn: &mut Turn<'_>, subject: &[u8], header: &[u8]) {
        if self.is_closed() {
            return;
        }
        let Mode::Push(push) = &mut self.mode else { return };
        let Some(flow) = &mut push.flow else { return };
        if !flow.replied(subject) {
            return;
        }
        self.ready = true;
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

    /// Handles a delivery to `to` that reached nobody. This ends a pull request even if it seems to
    /// have interest; otherwise the request would get the same message forever.
    pub fn delivery_failed(&mut self, turn: &mut Turn<'_>, stream: StreamSequence, to: &[u8]) {
        self.drop_requests(to, turn);
        if self.is_closed() || !self.progress.pending.contains_key(&stream) {
            if self.config().is_push() && !self.is_closed() {
                let active = turn.interest.has_interest(to);
                self.set_active(active, turn.now);
            }
            return;
        }
        self.progress.forget_delivery(stream);
        if self.config().is_push() {
            // The message expires like any unacknowledged message, and is then sent to whoever
            // subscribes at that time.
            let active = turn.interest.has_interest(to);
            self.set_active(false, turn.now);
            self.set_active(active, turn.now);
        } else {
            self.redelivery.push(stream);
            self.ready = true;
        }
        self.check_invariants();
    }
}
