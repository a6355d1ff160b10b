//! Handling of pull requests.

use super::imported_inbox::ImportedInbox;
use super::wait_queue::{Served, WaitingRequest};
use super::{Consumer, ConsumerEffect, Mode, Pull, ReplyInterest, Turn, Unserved};
use bytes::Bytes;
use jetstream_api::config::PriorityPolicy;
use jetstream_api::consumer::pull_request::PullRequest;
use jetstream_api::consumer::pull_status::status_with_counts;
use jetstream_api::consumer::pull_tag::{
    PROBES, PullTag, REPLACES, RESENT, WITHDRAWN, has_flag, tagged,
};
use jetstream_api::headers;
use jetstream_util::time::Timestamp;
use parser::compat::duration;
use std::time::Duration;

/// The shortest interval between searches of a full queue for expired requests.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Each expiry or heartbeat scans all waiting requests, so the next scan is delayed by this much
/// for each request. The total is 10 ms at the default `max_waiting`.
const CHECK_INTERVAL_PER_REQUEST: Duration = Duration::from_micros(20);

/// Up to this many waiting requests, the default `max_waiting`, are scanned on every request of a
/// client.
const MAX_ALWAYS_CHECKED: usize = 512;
/// The largest priority value of a request.
const MAX_PRIORITY: i64 = 9;

/// The status when the account's working memory is full. Client libraries recognise its first
/// words, and pull again later.
const OUT_OF_MEMORY: &str = "409 Exceeded MaxWaiting - the account's working memory is full";

/// The status line for a refused request.
type Refusal = String;

impl Pull {
    /// When to look for expired requests and due heartbeats.
    pub(super) fn next_check(&self) -> Option<Timestamp> {
        let due = self.waiting.deadline()?;
        Some(due.max(self.earliest_check()))
    }

    fn earliest_check(&self) -> Timestamp {
        let others = u32::try_from(self.waiting.len().saturating_sub(1)).unwrap_or(u32::MAX);
        self.last_checked.saturating_add(CHECK_INTERVAL_PER_REQUEST * others)
    }

    /// Whether a client's request may cause a visit of all waiting requests now.
    pub(super) fn may_check(&self, now: Timestamp) -> bool {
        self.waiting.len() <= MAX_ALWAYS_CHECKED || self.earliest_check() <= now
    }
}

impl Consumer {
    /// Handles a pull request or `+NXT`. The messages are sent to `reply`. A request without a
    /// reply subject is ignored.
    pub fn pull(&mut self, turn: &mut Turn<'_>, reply: &[u8], header: &[u8], body: &[u8]) {
        if reply.is_empty() || self.is_closed() {
            return;
        }
        if let Err(refusal) = self.take_request(turn, reply, header, body) {
            let header = format!("NATS/1.0 {refusal}\r\n\r\n");
            self.send_status(Bytes::copy_from_slice(reply), header);
        }
        self.check_invariants();
    }

    fn take_request(
        &mut self,
        turn: &mut Turn<'_>,
        reply: &[u8],
        header: &[u8],
        body: &[u8],
    ) -> Result<(), Refusal> {
        if self.config().is_push() {
            return Err("409 Consumer is push based".to_owned());
        }
        let tag = PullTag::of(header);
        let is_probe = tag.is_some() && has_flag(header, PROBES);
        if !is_probe && jetstream_api::level::exceeds_level(header) {
            return Err("412 Required Api Level".to_owned());
        }

        let request =
            PullRequest::parse(body).map_err(|error| format!("400 Bad Request - {error}"))?;
        let Some(pull) = self.as_pull() else { return Ok(()) };
        if let Some(tag) = tag
            && has_flag(header, REPLACES)
            && pull.may_check(turn.now)
        {
            pull.waiting.remove_replaced(tag);
            if let Some(absent) = &mut pull.absent {
                absent.remove_replaced(tag);
            }
            if pull.waiting.len() > MAX_ALWAYS_CHECKED {
                // This counts as a scan of all requests, which limits how often a client can cause
                // a scan.
                self.check_waiting(turn.interest, turn.now, false);
            }
        }

        self.check_request(&request)?;
        self.check_group(&request, header, turn.now)?;
        if is_probe {
            let status =
                status_with_counts(&format!("409 {WITHDRAWN}"), request.batch, request.max_bytes);
            self.send_status(Bytes::copy_from_slice(reply), tagged(status, tag));
            return Ok(());
        }
        self.make_room(turn);
        if request.no_wait {
            self.check_no_wait(turn, &request)?;
        }
        if !self.has_memory_for_pull() {
            self.report_lack_of_memory();
            return Err(OUT_OF_MEMORY.to_owned());
        }

        let now = turn.now;
        let next_heartbeat =
            (!request.heartbeat.is_zero()).then(|| now.saturating_add(request.heartbeat));
        let waiting = WaitingRequest {
            reply: Bytes::copy_from_slice(reply),
            inbox: ImportedInbox::of(reply, header, turn.interest),
            tag,
            remaining: request.batch,
            delivered: 0,
            bytes: request.max_bytes.max(0),
            expires: request.deadline(now),
            received: now,
            heartbeat: request.heartbeat,
            next_heartbeat,
            no_wait: request.no_wait,
            priority: request.priority,
        };

        let Some(pull) = self.as_pull() else { return Ok(()) };
        if pull.waiting.add(waiting).is_err() {
            // A client with heartbeats notices the refusal itself, and should not retry
            // immediately.
            let is_notified = request.heartbeat.is_zero();
            return if is_notified { Err("409 Exceeded MaxWaiting".to_owned()) } else { Ok(()) };
        }
        pull.last_used = now;
        self.ready = true;

        // For a resent request, the client has already waited for a part of the heartbeat interval.
        if next_heartbeat.is_some() && has_flag(header, RESENT) {
            self.send_status(Bytes::copy_from_slice(reply), self.heartbeat_header());
        }
        Ok(())
    }

    fn as_pull(&mut self) -> Option<&mut Pull> {
        match &mut self.mode {
            Mode::Pull(pull) => Some(pull),
            Mode::Push(_) => None,
        }
    }

    /// Checks a request against the consumer's limits.
    fn check_request(&self, request: &PullRequest) -> Result<(), Refusal> {
        let config = self.config();
        if config.max_batch > 0 && request.batch > config.max_batch {
            return Err(format!("409 Exceeded MaxRequestBatch of {}", config.max_batch));
        }
        if config.max_expires > 0
            && request.expires.is_some_and(|expires| expires > config.max_expires)
        {
            let limit = duration::format(config.max_expires);
            return Err(format!("409 Exceeded MaxRequestExpires of {limit}"));
        }
        if config.max_bytes > 0 && request.max_bytes > config.max_bytes {
            return Err(format!("409 Exceeded MaxRequestMaxBytes of {}", config.max_bytes));
        }
        Ok(())
    }

    /// Checks how a request takes part in a priority group, and keeps a pin alive.
    fn check_group(
        &mut self,
        request: &PullRequest,
        header: &[u8],
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let Some(group) = &request.priority else { return Ok(()) };
        let policy = self.config().priority_policy;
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
        if !self.config().priority_groups.contains(&group.group) {
            return bad("Invalid Priority Group");
        }

        if policy == PriorityPolicy::PinnedClient {
            self.inherit_pin(group, header, now);
        }
        let pinned = self.pinned_id();
        if pinned.is_empty() || group.id.is_empty() {
            return Ok(());
        }
        if group.id != pinned {
            return Err("423 Nats-Pin-Id mismatch".to_owned());
        }
        self.keep_pin(&group.group, header, now);
        Ok(())
    }

    /// Drops expired requests if the queue or the account's working memory is full.
    fn make_room(&mut self, turn: &Turn<'_>) {
        let now = turn.now;
        let Mode::Pull(pull) = &self.mode else { return };
        let is_due = now.saturating_since(pull.last_checked) > MIN_CHECK_INTERVAL;
        if is_due && (pull.waiting.is_full() || !self.has_memory_for_pull()) {
            self.check_waiting(turn.interest, now, false);
            self.update_charges();
        }
    }

    /// Refuses a `no_wait` request that cannot get any message.
    fn check_no_wait(&mut self, turn: &Turn<'_>, request: &PullRequest) -> Result<(), Refusal> {
        let queued = u64::try_from(self.redelivery.len()).unwrap_or(u64::MAX);
        let available = self.num_pending().saturating_add(queued);
        let refusal = if available == 0 {
            request.expires.is_none().then_some("404 No Messages")
        } else {
            let wanted = match self.as_pull().filter(|pull| !pull.may_check(turn.now)) {
                // Each request wants at least one message.
                Some(pull) => pull.waiting.len() as i64,
                None => self.check_waiting(turn.interest, turn.now, false),
            };
            let is_short = i64::try_from(available).is_ok_and(|available| available < wanted);
            is_short.then_some("408 Requests Pending")
        };
        let Some(refusal) = refusal else { return Ok(()) };
        if let Some(pull) = self.as_pull() {
            pull.last_used = turn.now;
        }
        Err(refusal.to_owned())
    }

    /// Ends requests that have expired or lost interest, and sends heartbeats. `at_end` means that
    /// there is nothing to deliver, so `no_wait` requests end too. Returns how many messages the
    /// remaining requests want.
    pub(super) fn check_waiting(
        &mut self,
        interest: &dyn ReplyInterest,
        now: Timestamp,
        at_end: bool,
    ) -> i64 {
        let heartbeat = self.heartbeat_header();
        let Mode::Pull(pull) = &mut self.mode else { return 0 };
        pull.last_checked = now;
        let effects = &mut self.effects;
        let mut send = |request: &WaitingRequest, header: String| {
            effects.push_back(status(request.reply.clone(), header));
        };

        let mut absent = Vec::new();
        pull.waiting.retain(|request| {
            if let Some(inbox) = &mut request.inbox {
                inbox.look_up(interest, now.saturating_since(request.received));
            }
            let has_interest = request.has_interest(interest);
            if !has_interest && request.may_outlive_connection() {
                absent.push(request.clone());
                return false;
            }
            if request.has_expired(now) {
                send(request, ended(request, "408 Request Timeout"));
                return false;
            }
            if at_end && request.no_wait && (request.expires.is_none() || request.delivered > 0) {
                send(request, "NATS/1.0 404 No Messages\r\n\r\n".to_owned());
                return false;
            }
            if !has_interest {
                return false;
            }
            if let Some(due) = request.next_heartbeat
                && due <= now
            {
                send(request, heartbeat.clone());
                request.next_heartbeat = Some(now.saturating_add(request.heartbeat));
            }
            true
        });
        absent.into_iter().for_each(|request| pull.set_aside(request, now));
        pull.waiting.wanted()
    }

    /// Drops the requests with this reply subject, which reaches nobody.
    pub(super) fn drop_requests(&mut self, reply: &[u8], turn: &Turn<'_>) {
        let Mode::Pull(pull) = &mut self.mode else { return };
        // Keep the requests only if their client is absent. For a subscriber that may not receive
        // the message, delivery would be retried endlessly.
        let is_absent = !turn.interest.has_interest(reply);
        let mut absent = Vec::new();
        pull.waiting.retain(|request| {
            if is_absent && request.reply == reply {
                absent.push(request.clone());
            }
            request.reply != reply
        });
        absent.into_iter().for_each(|request| pull.set_aside(request, turn.now));
    }

    /// Tells the client how a request ended, and what was left of it.
    pub(super) fn end_request(&mut self, request: &WaitingRequest, reason: &str) {
        self.send_status(request.reply.clone(), ended(request, reason));
    }

    /// Sends `409 Batch Completed` if a request has received its last message and still has bytes
    /// left.
    pub(super) fn finish_request(&mut self, served: Served) {
        if served.remaining <= 0 && served.bytes > 0 {
            let header = status_with_counts("409 Batch Completed", served.remaining, served.bytes);
            self.send_status(served.reply, header);
        }
    }

    /// Returns the header of a heartbeat, which reports the consumer's position.
    pub(super) fn heartbeat_header(&self) -> String {
        let mut delivered = self.progress.delivered();
        if self.awaits_durable() {
            // Report a missed delivery, which makes a mirror or source on any server repeat its
            // request.
            delivered.consumer = self.progress.next_consumer;
        }
        format!(
            "NATS/1.0 100 Idle Heartbeat\r\n{}: {}\r\n{}: {}\r\n\r\n",
            headers::LAST_CONSUMER,
            delivered.consumer,
            headers::LAST_STREAM,
            delivered.stream
        )
    }

    /// Gives up the waiting requests, which must be repeated for the next leader.
    pub(super) fn interrupt_requests(&mut self, now: Timestamp) {
        let (requests, pin_fields) = (self.waiting_requests(), self.pin_fields(now));
        let Mode::Pull(pull) = &mut self.mode else { return };
        pull.waiting.retain(|_| false);
        pull.absent = None;
        for request in requests {
            let request = Unserved::interrupted_pull(request, &pin_fields);
            self.effects.push_back(ConsumerEffect::PassOn(Box::new(request)));
        }
    }

    /// Ends all requests because the server stops.
    pub(super) fn end_all_requests(&mut self, header: impl Fn(&WaitingRequest) -> String) {
        let Mode::Pull(pull) = &mut self.mode else { return };
        for request in pull.waiting.drain() {
            let header = header(&request);
            self.effects.push_back(status(request.reply, header));
        }
    }
}

fn status(subject: Bytes, header: String) -> ConsumerEffect {
    ConsumerEffect::Send { subject, reply: Bytes::new(), header: Bytes::from(header) }
}

/// The header that tells how a request ended.
pub(super) fn ended(request: &WaitingRequest, reason: &str) -> String {
    tagged(status_with_counts(reason, request.remaining, request.bytes), request.tag)
}
