//! Priority groups: validates the group parameters of pull requests, and tracks the pinned client.
//!
//! With the `pinned_client` policy, only the pinned client receives messages. The leader proposes
//! every change of the pin, so that its successor adopts only a pin that is still valid.

use super::ConsumerOp;
use super::advisory::Event;
use super::info::PriorityGroupInfo;
use super::outbox::Role;
use super::pull::Refusal;
use super::pull_state::PullContext;
use bytes::Bytes;
use jetstream_api::config::{ConsumerConfig, PriorityPolicy};
use jetstream_api::consumer::pull_request::{PriorityRequest, PullRequest};
use jetstream_api::consumer::pull_status::{PIN_ID, PIN_TIME_LEFT, pin_time_left};
use jetstream_api::headers;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Now, Timestamp};
use std::time::Duration;

/// The largest priority value of a request.
const MAX_PRIORITY: i64 = 9;
pub(super) const PIN_ID_LEN: usize = 22;

/// The pinned client, which alone receives messages.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Pin {
    /// The pin id that the client has received.
    id: String,
    /// The client's priority group.
    group: String,
    /// When the client was pinned.
    since: Timestamp,
    /// When the pin expires, unless the client sends another request.
    deadline: Option<Instant>,
}

/// The pin of a pull consumer. Empty unless a client is pinned.
#[derive(Default)]
pub(super) struct Pinning(Option<Box<Pin>>);

impl Pinning {
    /// Returns the id of the pinned client, or `None` if no client is pinned.
    pub(super) fn pinned_id(&self) -> Option<&str> {
        self.0.as_ref().map(|pin| pin.id.as_str())
    }

    /// Like [`Pinning::pinned_id`], but returns an empty id if no client is pinned.
    pub(super) fn id(&self) -> &str {
        self.pinned_id().unwrap_or_default()
    }

    /// Returns when the pin expires.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.as_ref()?.deadline
    }

    /// Describes the pin for the consumer info.
    pub(super) fn info(&self, group: &str) -> PriorityGroupInfo {
        PriorityGroupInfo {
            group: group.to_owned(),
            pinned_client_id: self.id().to_owned(),
            pinned_ts: self.0.as_ref().map(|pin| pin.since).unwrap_or_default(),
        }
    }

    /// Returns the header lines that describe the pin, or an empty string if there is no pin.
    pub(super) fn header_fields(&self, now: Instant) -> String {
        let Some(pin) = &self.0 else { return String::new() };
        let left = pin.deadline.map_or(Duration::ZERO, |at| at.saturating_since(now)).as_nanos();
        format!("{PIN_ID}: {}\r\n{PIN_TIME_LEFT}: {left}\r\n", pin.id)
    }

    /// Validates the priority group parameters of a request. A request of the pinned client renews
    /// the pin.
    pub(super) fn check_group(
        &mut self,
        request: &PullRequest,
        header: &[u8],
        now: Now,
        cx: &mut PullContext<'_>,
    ) -> Result<(), Refusal> {
        let Some(group) = &request.priority else { return Ok(()) };
        let policy = cx.config.priority_policy;
        let bad = |text: &str| Err(format!("400 Bad Request - {text}"));
        let has_minimum = group.min_pending != 0 || group.min_ack_pending != 0;
        if has_minimum && policy != PriorityPolicy::Overflow {
            return bad("Not a Overflow Priority consumer");
        }
        if !group.id.is_empty() && policy != PriorityPolicy::PinnedClient {
            return bad("Not a Pinned Client Priority consumer");
        }
        if !(0..=MAX_PRIORITY).contains(&group.priority) {
            return bad("Priority must be between 0 and 9");
        }

        if policy == PriorityPolicy::None {
            return Ok(());
        }
        if group.group.is_empty() {
            return bad("Priority Group missing");
        }
        if !cx.config.priority_groups.contains(&group.group) {
            return bad("Invalid Priority Group");
        }

        if policy == PriorityPolicy::PinnedClient {
            self.inherit(group, header, now, cx);
        }
        let pinned = self.id();
        if pinned.is_empty() || group.id.is_empty() {
            return Ok(());
        }
        if group.id != pinned {
            return Err("423 Nats-Pin-Id mismatch".to_owned());
        }
        self.renew(&group.group, header, now.steady, cx.config);
        Ok(())
    }

    /// Pins the client of `request`, if the request belongs to a group.
    pub(super) fn pin(
        &mut self,
        request: Option<&mut PriorityRequest>,
        now: Now,
        cx: &mut PullContext<'_>,
    ) {
        let timeout = cx.config.pin_timeout();
        let mut id = String::with_capacity(PIN_ID_LEN);
        cx.random.append_name(PIN_ID_LEN, &mut id);
        let Some(request) = request else { return };
        if request.group.is_empty() {
            return;
        }
        request.id.clone_from(&id);
        let group = request.group.clone();
        let deadline = Some(now.steady.saturating_add(timeout));
        self.0 =
            Some(Box::new(Pin { id: id.clone(), group: group.clone(), since: now.wall, deadline }));
        self.record(cx);
        let account = cx.outbox.context().account.clone();
        cx.outbox.advise(Event::Pinned { account, group, id }, now.wall);
    }

    /// Adopts the former leader's pin when the first request with that pin id arrives. A resent
    /// request has the id in its `header`, and a new request of the pinned client has the id in its
    /// body.
    fn inherit(
        &mut self,
        request: &PriorityRequest,
        header: &[u8],
        now: Now,
        cx: &mut PullContext<'_>,
    ) {
        let named = headers::value(header, PIN_ID).unwrap_or(request.id.as_bytes());
        let Some(id) = cx.replication.inheritable_pin().filter(|id| id.as_bytes() == named) else {
            return;
        };
        let timeout = cx.config.pin_timeout();
        let left = pin_time_left(header).map_or(timeout, |left| left.min(timeout));
        let deadline = Some(now.steady.saturating_add(left));
        let pin =
            Pin { id: id.to_owned(), group: request.group.clone(), since: now.wall, deadline };
        self.0 = Some(Box::new(pin));
        self.record(cx);
    }

    /// Tells the followers which client is pinned now, so that no follower adopts a revoked id.
    fn record(&self, cx: &mut PullContext<'_>) {
        cx.replication.set_inheritable_pin("");
        if cx.outbox.role() != Role::Follower {
            let id = Bytes::copy_from_slice(self.id().as_bytes());
            cx.outbox.propose(ConsumerOp::Pinned(id));
        }
    }

    /// Renews the pin after a request of the pinned client, unless `header` shows that the request
    /// was only resent.
    fn renew(&mut self, group: &str, header: &[u8], now: Instant, config: &ConsumerConfig) {
        if pin_time_left(header).is_some() {
            return;
        }
        let deadline = now.saturating_add(config.pin_timeout());
        if let Some(pin) = &mut self.0 {
            pin.deadline = Some(deadline);
            group.clone_into(&mut pin.group);
        }
    }

    /// Ends the pin, because the pinned client has sent no request in time.
    pub(super) fn expire(&mut self, now: Now, cx: &mut PullContext<'_>) {
        let Some(pin) = self.0.take() else { return };
        self.announce_unpinned(pin.group, "timeout", now.wall, cx);
    }

    /// Ends the pin, if there is one, at an operator's request.
    pub(super) fn unpin(&mut self, group: &str, now: Now, cx: &mut PullContext<'_>) {
        self.0 = None;
        self.announce_unpinned(group.to_owned(), "admin", now.wall, cx);
    }

    /// Ends the pin after a change of the priority policy. Otherwise the pin would block all other
    /// clients.
    pub(super) fn end_with_policy(&mut self, now: Now, cx: &mut PullContext<'_>) {
        let pin = self.0.take();
        cx.replication.set_inheritable_pin("");
        if cx.outbox.role() != Role::Follower
            && let Some(pin) = pin
        {
            self.announce_unpinned(pin.group, "admin", now.wall, cx);
        }
    }

    fn announce_unpinned(
        &self,
        group: String,
        reason: &'static str,
        now: Timestamp,
        cx: &mut PullContext<'_>,
    ) {
        self.record(cx);
        let account = cx.outbox.context().account.clone();
        cx.outbox.advise(Event::Unpinned { account, group, reason }, now);
    }

    /// Shifts the reported time of the pinning after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.0.as_mut().map(|pin| &mut pin.since));
    }
}
