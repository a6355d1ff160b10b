//! Choosing the pull request that gets a message, with priority groups.

use super::advisory::Event;
use super::delivery::Stall;
use super::wait_queue::Served;
use super::{Consumer, ConsumerOp, Mode, Pull, Turn};
use bytes::Bytes;
use jetstream_api::config::PriorityPolicy;
use jetstream_api::consumer::pull_request::PriorityRequest;
use jetstream_api::consumer::pull_status::PIN_ID;
use jetstream_api::consumer::pull_status::{PIN_TIME_LEFT, pin_time_left};
use jetstream_api::headers;
use jetstream_util::time::Timestamp;
use std::time::Duration;

pub(super) const PIN_ID_LEN: usize = 22;

/// The pinned client, which alone receives messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Pin {
    /// The id it was given.
    pub(super) id: String,
    /// The client's priority group.
    group: String,
    /// When the client was pinned.
    pub(super) since: Timestamp,
    /// When the pin expires, unless the client sends another request.
    pub(super) deadline: Option<Timestamp>,
}

/// The request that is selected to receive a message.
pub(super) struct SelectedRequest {
    /// Where the message goes, and what is left of the request.
    pub(super) served: Served,
    /// The pin id to send with the message: empty if no client is pinned, `None` without the
    /// pinned-client policy.
    pub(super) pin_id: Option<String>,
}

/// The decision about the request at the front of the queue.
enum Verdict {
    Serve,
    /// The request stays at the front until its receiver has room.
    Wait,
    /// The request waits for another message.
    Rotate,
    /// The request ends with this status and its remaining counts. There is no status if its reply
    /// subject lacks interest.
    End(Option<&'static str>),
}

impl Consumer {
    /// Picks the request for the next message of `size` bytes, ending requests that cannot be
    /// served.
    ///
    /// `min_pending` is the number of messages to be delivered, counting this one.
    pub(super) fn select_request(
        &mut self,
        turn: &mut Turn<'_>,
        size: usize,
        min_pending: u64,
    ) -> Result<SelectedRequest, Stall> {
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        let mut rotated = 0;
        loop {
            match self.validate_front(turn, size, min_pending).ok_or(Stall::Idle)? {
                Verdict::Serve => return self.serve_front(size, turn.now).ok_or(Stall::Idle),
                Verdict::Wait => return Err(Stall::BackedUp),
                Verdict::Rotate => {
                    let Mode::Pull(pull) = &mut self.mode else { return Err(Stall::Idle) };
                    pull.waiting.rotate();
                    rotated += 1;
                    if rotated >= pull.waiting.len() {
                        return Err(Stall::Idle);
                    }
                }
                Verdict::End(status) => {
                    let Mode::Pull(pull) = &mut self.mode else { return Err(Stall::Idle) };
                    let request = pull.waiting.remove_front().ok_or(Stall::Idle)?;
                    match status {
                        Some(status) => self.end_request(&request, status),
                        None => pull.set_aside(request, turn.now),
                    }
                }
            }
        }
    }

    /// Decides what to do with the request at the front. Returns `None` if the queue is empty.
    fn validate_front(
        &mut self,
        turn: &mut Turn<'_>,
        size: i64,
        min_pending: u64,
    ) -> Option<Verdict> {
        let now = turn.now;
        let policy = self.config().priority_policy;
        let pending = i64::try_from(self.progress.pending.len()).unwrap_or(i64::MAX);
        let min_pending = i64::try_from(min_pending).unwrap_or(i64::MAX);
        let Mode::Pull(pull) = &mut self.mode else { return None };
        let request = pull.waiting.front()?;
        if request.has_expired(now) {
            return Some(Verdict::End(Some("408 Request Timeout")));
        }

        let mut pins_it = false;
        if policy == PriorityPolicy::PinnedClient || pull.pin.is_some() {
            let id = request.pin_id();
            match &pull.pin {
                None if id.is_empty() => pins_it = true,
                Some(pin) if id == pin.id => {}
                Some(_) if id.is_empty() => return Some(Verdict::Rotate),
                // The id of an expired pin.
                _ => return Some(Verdict::End(Some("423 Nats-Wrong-Pin-Id"))),
            }
        }

        if policy == PriorityPolicy::Overflow
            && let Some(group) = &request.priority
        {
            let is_limited = group.min_pending > 0 || group.min_ack_pending > 0;
            let overflows = (group.min_pending > 0 && group.min_pending <= min_pending)
                || (group.min_ack_pending > 0 && group.min_ack_pending <= pending);
            if is_limited && !overflows {
                return Some(Verdict::Rotate);
            }
        }

        if request.bytes > 0 && size > request.bytes {
            // A client that was about to be pinned stays unpinned, because it cannot take the
            // message.
            return Some(Verdict::End(Some("409 Message Size Exceeds MaxBytes")));
        }
        if !request.has_interest(turn.interest) {
            return Some(Verdict::End(None));
        }
        // A single request needs no check here, because each turn checks the front request at its
        // start.
        if pull.waiting.len() > 1 && turn.interest.is_backed_up(&request.reply) {
            return Some(Verdict::Wait);
        }

        if pins_it {
            self.pin_front(now);
        }
        Some(Verdict::Serve)
    }

    /// Gives the front request its message.
    fn serve_front(&mut self, size: i64, now: Timestamp) -> Option<SelectedRequest> {
        let pins = self.config().priority_policy == PriorityPolicy::PinnedClient;
        let Mode::Pull(pull) = &mut self.mode else { return None };
        let pin_id = pins.then(|| pull.pin.as_ref().map(|pin| pin.id.clone()).unwrap_or_default());
        let served = pull.waiting.serve_front(size, now)?;
        Some(SelectedRequest { served, pin_id })
    }

    /// Pins the client of the front request, if it belongs to a group.
    fn pin_front(&mut self, now: Timestamp) {
        let timeout = self.priority_timeout();
        let mut id = String::with_capacity(PIN_ID_LEN);
        self.random.append_name(PIN_ID_LEN, &mut id);
        let Mode::Pull(pull) = &mut self.mode else { return };
        let Some(request) = pull.waiting.front_mut().and_then(|front| front.priority.as_mut())
        else {
            return;
        };
        if request.group.is_empty() {
            return;
        }
        request.id.clone_from(&id);
        let group = request.group.clone();
        let deadline = Some(now.saturating_add(timeout));
        pull.pin =
            Some(Box::new(Pin { id: id.clone(), group: group.clone(), since: now, deadline }));
        self.record_pin();
        let account = self.context.account.clone();
        self.advise(Event::Pinned { account, group, id }, now);
    }

    /// The header lines that tell the next leader of the pin, through the owners of the waiting
    /// requests. Empty without a pin.
    pub fn pin_fields(&self, now: Timestamp) -> String {
        let Mode::Pull(Pull { pin: Some(pin), .. }) = &self.mode else { return String::new() };
        let left = pin.deadline.map_or(Duration::ZERO, |at| at.saturating_since(now)).as_nanos();
        format!("{PIN_ID}: {}\r\n{PIN_TIME_LEFT}: {left}\r\n", pin.id)
    }

    /// Adopts the former leader's pin from the first request that names it. A resent request names
    /// the pin in its `header`, and a request of the pinned client names it by its id.
    pub(super) fn inherit_pin(&mut self, request: &PriorityRequest, header: &[u8], now: Timestamp) {
        let named = headers::value(header, PIN_ID).unwrap_or(request.id.as_bytes());
        let Some(id) = self.inheritable_pin().filter(|id| id.as_bytes() == named) else { return };
        let timeout = self.priority_timeout();
        let left = pin_time_left(header).map_or(timeout, |left| left.min(timeout));
        let deadline = Some(now.saturating_add(left));
        let pin = Pin { id: id.to_owned(), group: request.group.clone(), since: now, deadline };
        if let Mode::Pull(pull) = &mut self.mode {
            pull.pin = Some(Box::new(pin));
            self.record_pin();
        }
    }

    /// Returns the id that the previous leader has pinned, until this replica makes its own
    /// decision as leader.
    pub(super) fn inheritable_pin(&self) -> Option<&str> {
        self.committed.as_ref()?.pin.as_deref()
    }

    /// Sets [`Consumer::inheritable_pin`]; an empty id stands for none.
    pub fn set_inheritable_pin(&mut self, id: &str) {
        if let Some(committed) = &mut self.committed {
            committed.pin = (id.len() == PIN_ID_LEN).then(|| id.into());
        }
    }

    /// Tells the followers which client is pinned now, so that no follower adopts a revoked id.
    fn record_pin(&mut self) {
        self.set_inheritable_pin("");
        if !self.is_asleep() {
            let id = Bytes::copy_from_slice(self.pinned_id().as_bytes());
            self.propose(ConsumerOp::Pinned(id));
        }
    }

    /// Applies a changed priority policy to the waiting requests. A pin ends with its policy: it
    /// would hold back all other clients.
    pub(super) fn priority_policy_changed(&mut self, now: Timestamp) {
        let ranked = self.config().priority_policy == PriorityPolicy::Prioritized;
        let Mode::Pull(pull) = &mut self.mode else { return };
        pull.waiting.set_ranked(ranked);
        let pin = pull.pin.take();
        self.set_inheritable_pin("");
        if self.is_asleep() {
            return;
        }

        if let Some(pin) = pin {
            self.announce_unpinned(pin.group, "admin", now);
        }
        self.ready = true;
    }

    fn priority_timeout(&self) -> Duration {
        Duration::from_nanos(u64::try_from(self.config().priority_timeout).unwrap_or(0))
    }

    /// The id of the pinned client, empty if there is none.
    pub(super) fn pinned_id(&self) -> &str {
        match &self.mode {
            Mode::Pull(pull) => pull.pin.as_ref().map_or("", |pin| &pin.id),
            Mode::Push(_) => "",
        }
    }

    /// Renews the pin after a request of the pinned client, unless `header` shows that the request
    /// was only resent.
    pub(super) fn keep_pin(&mut self, group: &str, header: &[u8], now: Timestamp) {
        if pin_time_left(header).is_some() {
            return;
        }
        let deadline = now.saturating_add(self.priority_timeout());
        if let Mode::Pull(pull) = &mut self.mode
            && let Some(pin) = &mut pull.pin
        {
            pin.deadline = Some(deadline);
            group.clone_into(&mut pin.group);
        }
    }

    /// Ends the pin, because the pinned client has sent no request in time.
    pub(super) fn pin_timed_out(&mut self, now: Timestamp) {
        let Mode::Pull(pull) = &mut self.mode else { return };
        let Some(pin) = pull.pin.take() else { return };
        self.announce_unpinned(pin.group, "timeout", now);
    }

    /// Unpins the client of a group at an operator's request. No client needs to be pinned.
    pub fn unpin(&mut self, group: &str, now: Timestamp) {
        if let Mode::Pull(pull) = &mut self.mode {
            pull.pin = None;
            self.announce_unpinned(group.to_owned(), "admin", now);
        }
    }

    fn announce_unpinned(&mut self, group: String, reason: &'static str, now: Timestamp) {
        self.record_pin();
        let account = self.context.account.clone();
        self.advise(Event::Unpinned { account, group, reason }, now);
        self.ready = true;
    }
}
