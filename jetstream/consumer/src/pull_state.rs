//! The state of a pull consumer: the waiting requests, and the choice of the request that receives
//! the next message.

use super::absent_pulls::AbsentPulls;
use super::delivery::Stall;
use super::outbox::Outbox;
use super::pinning::Pinning;
use super::receivers::Receiver;
use super::replication::Replication;
use super::wait_queue::{QueueFull, RemainingBatch, WaitingQueue, WaitingRequest};
use super::workers::WorkerId;
use super::{ConsumerEffect, OpenPull, ReplyInterest, Turn, UnservedRequest};
use jetstream_api::config::{AckPolicy, ConsumerConfig, PriorityPolicy};
use jetstream_api::consumer::pull_status::status_with_counts;
use jetstream_api::consumer::pull_tag::tagged;
use jetstream_util::random::Random;
use jetstream_util::time::{Instant, Now};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// The shortest interval between searches of a full queue for expired requests.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Each expiry or heartbeat scans all waiting requests, so the next scan is delayed by this much
/// for each request. The total is 10 ms at the default `max_waiting`.
const CHECK_INTERVAL_PER_REQUEST: Duration = Duration::from_micros(20);

/// The largest memory size of an ordinary request. A scan looks up every reply subject, so a larger
/// request counts as one more for each [`EXTRA_BYTES_PER_REQUEST`].
const ORDINARY_REQUEST_BYTES: usize = 768;
const EXTRA_BYTES_PER_REQUEST: usize = 256;

/// While at most this many requests wait, every request of a client may cause a scan of the queue.
/// The value is the default `max_waiting`.
const MAX_ALWAYS_CHECKED: usize = 512;
/// The longest reply subject that a withdrawal may name. Imports make much shorter subjects.
const MAX_WITHDRAWN_BYTES: usize = 64;
/// How long withdrawals are remembered. Another thread sends them, so they can overtake their
/// requests.
const WITHDRAWAL_MEMORY: Duration = Duration::from_secs(5);

/// The parts of a consumer that the selection of a request and pinning need.
pub(super) struct PullContext<'a> {
    pub(super) config: &'a ConsumerConfig,
    /// The source of pin ids.
    pub(super) random: &'a mut Random,
    /// Holds the pin that the previous leader has granted.
    pub(super) replication: &'a mut Replication,
    pub(super) outbox: &'a mut Outbox,
}

/// The counts that the `overflow` policy compares with the minimums of a request.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    /// The messages that are still to be delivered, including the next message.
    pending: i64,
    ack_pending: i64,
}

impl Backlog {
    pub(super) fn new(pending: u64, ack_pending: usize) -> Backlog {
        Backlog {
            pending: i64::try_from(pending).unwrap_or(i64::MAX),
            ack_pending: i64::try_from(ack_pending).unwrap_or(i64::MAX),
        }
    }
}

/// The request that is selected to receive a message.
pub(super) struct SelectedRequest {
    /// The reply subject and the remaining counts of the request.
    pub(super) served: RemainingBatch,
    /// The pin id to send with the message: empty if no client is pinned, `None` without the
    /// pinned-client policy.
    pub(super) pin_id: Option<String>,
    /// The request's connection, for a consumer with explicit acknowledgements.
    pub(super) receiver: Option<Receiver>,
}

/// The decision about the request at the front of the queue.
enum Verdict {
    Serve,
    /// The request stays at the front until its receiver has room.
    Wait,
    /// The request does not get this message. It moves to the end of the queue, and waits for
    /// another message.
    Rotate,
    /// The request ends with this status and its remaining counts. There is no status if its reply
    /// subject lacks interest.
    End(Option<&'static str>),
}

/// The reply subjects of withdrawn requests.
#[derive(Default)]
struct Withdrawn {
    /// Those that may still be in the queue.
    queued: BTreeSet<Box<[u8]>>,
    /// The latest, whose requests may still arrive, and until when.
    recent: VecDeque<(Box<[u8]>, Instant)>,
}

impl Withdrawn {
    fn has(&self, request: &WaitingRequest) -> bool {
        self.queued.contains(&request.reply[..])
    }

    /// Returns an upper bound of the memory size.
    fn bytes(&self) -> u64 {
        const ENTRY_BYTES: usize = MAX_WITHDRAWN_BYTES + size_of::<(Box<[u8]>, Instant)>();
        ((self.queued.len() + self.recent.len()) * ENTRY_BYTES) as u64
    }

    fn forget_old(&mut self, now: Instant) {
        self.recent.retain(|(_, until)| now < *until);
    }
}

/// The state that only a pull consumer has.
pub(super) struct PullState {
    waiting: WaitingQueue,
    absent: AbsentPulls,
    withdrawn: Option<Box<Withdrawn>>,
    pinning: Pinning,
    /// When a client last used the consumer.
    last_used: Instant,
    /// When the waiting requests were last checked for expiry.
    last_checked: Instant,
}

impl PullState {
    pub(super) fn new(config: &ConsumerConfig, now: Instant) -> PullState {
        let max = usize::try_from(config.max_waiting).unwrap_or(0);
        let ranked = config.priority_policy == PriorityPolicy::Prioritized;
        PullState {
            waiting: WaitingQueue::new(max, ranked),
            absent: AbsentPulls::default(),
            withdrawn: None,
            pinning: Pinning::default(),
            last_used: now,
            last_checked: now,
        }
    }

    pub(super) fn waiting(&self) -> &WaitingQueue {
        &self.waiting
    }

    pub(super) fn pinning(&self) -> &Pinning {
        &self.pinning
    }

    pub(super) fn pinning_mut(&mut self) -> &mut Pinning {
        &mut self.pinning
    }

    pub(super) fn last_used(&self) -> Instant {
        self.last_used
    }

    pub(super) fn record_use(&mut self, now: Instant) {
        self.last_used = now;
    }

    /// Returns the memory size of the waiting requests, of the withdrawals, and of the *absent*
    /// requests, which are set aside while their clients reconnect.
    pub(super) fn bytes(&self) -> u64 {
        self.waiting.bytes()
            + self.absent.bytes()
            + self.withdrawn.as_ref().map_or(0, |it| it.bytes())
    }

    /// Returns the waiting requests and the requests of reconnecting clients, merged by reply
    /// subject.
    pub(super) fn open_pulls(&self) -> Vec<OpenPull> {
        OpenPull::merge(self.waiting.open_pulls().chain(self.absent.open_pulls()).collect())
    }

    /// Queues a request, and records the use of the consumer.
    pub(super) fn add(&mut self, request: WaitingRequest, now: Instant) -> Result<(), QueueFull> {
        self.waiting.add(request)?;
        self.last_used = now;
        Ok(())
    }

    /// Drops the requests that a new request replaces.
    pub(super) fn remove_replaced(&mut self, is_replaced: impl Fn(&WaitingRequest) -> bool) {
        self.waiting.remove_replaced(&is_replaced);
        self.absent.remove_replaced(&is_replaced);
    }

    /// Drops the requests with a reply subject that an import has given up. In a long queue, many
    /// withdrawals share one scan, and their requests get no message meanwhile.
    pub(super) fn withdraw(&mut self, reply: &[u8], now: Instant) {
        if reply.len() > MAX_WITHDRAWN_BYTES {
            return;
        }
        let withdrawn = self.withdrawn.get_or_insert_default();
        withdrawn.forget_old(now);
        if withdrawn.recent.len() >= MAX_ALWAYS_CHECKED {
            withdrawn.recent.pop_front();
        }
        withdrawn.recent.push_back((reply.into(), now.saturating_add(WITHDRAWAL_MEMORY)));

        withdrawn.queued.insert(reply.into());
        if withdrawn.queued.len() * MAX_ALWAYS_CHECKED >= self.waiting.len() {
            self.waiting.remove_replaced(|request| withdrawn.has(request));
            withdrawn.queued.clear();
        }
    }

    /// Whether a request that has just arrived was overtaken by its withdrawal.
    pub(super) fn is_withdrawn(&mut self, reply: &[u8], now: Instant) -> bool {
        let Some(withdrawn) = &mut self.withdrawn else { return false };
        withdrawn.forget_old(now);
        let is_withdrawn = withdrawn.recent.iter().any(|(recent, _)| **recent == *reply);
        self.withdrawn.take_if(|it| it.recent.is_empty() && it.queued.is_empty());
        is_withdrawn
    }

    /// Whether so many requests wait that the rate of scans is limited.
    pub(super) fn has_many_requests(&self) -> bool {
        self.scan_cost() > MAX_ALWAYS_CHECKED
    }

    /// Returns the cost of a scan, as a number of ordinary requests.
    fn scan_cost(&self) -> usize {
        let (len, bytes) = (self.waiting.len(), self.waiting.bytes() as usize);
        len + bytes.saturating_sub(len * ORDINARY_REQUEST_BYTES) / EXTRA_BYTES_PER_REQUEST
    }

    /// Whether enough time has passed since the last scan to search a full queue for expired
    /// requests.
    pub(super) fn may_make_room(&self, now: Instant) -> bool {
        now.saturating_since(self.last_checked) > MIN_CHECK_INTERVAL
    }

    /// Returns when [`PullState::check_absent`] is due.
    pub(super) fn next_absent_check(&self) -> Option<Instant> {
        self.absent.deadline()
    }

    /// See [`AbsentPulls::check`].
    pub(super) fn check_absent(&mut self, turn: &Turn<'_>) -> bool {
        self.absent.check(&mut self.waiting, turn)
    }

    /// When to look for expired requests and due heartbeats.
    pub(super) fn next_check(&self) -> Option<Instant> {
        if self.waiting.is_end_deferred && self.waiting.has_no_wait() {
            return Some(self.earliest_check());
        }
        let due = self.waiting.deadline()?;
        Some(due.max(self.earliest_check()))
    }

    fn earliest_check(&self) -> Instant {
        let others = u32::try_from(self.scan_cost().saturating_sub(1)).unwrap_or(u32::MAX);
        self.last_checked.saturating_add(CHECK_INTERVAL_PER_REQUEST * others)
    }

    /// Whether a client's request may cause a scan of all waiting requests now.
    pub(super) fn may_check(&self, now: Instant) -> bool {
        !self.has_many_requests() || self.earliest_check() <= now
    }

    /// Records whether the last attempt to deliver could not read its message.
    pub(super) fn set_unreadable(&mut self, is_unreadable: bool) {
        self.waiting.is_unreadable = is_unreadable;
    }

    /// Records that there is nothing to deliver. Returns whether a scan may end `no_wait` requests
    /// now. Otherwise [`PullState::next_check`] says when.
    pub(super) fn reach_end(&mut self, now: Instant) -> bool {
        let (ends, may_check) = (self.waiting.has_no_wait(), self.may_check(now));
        self.waiting.is_end_deferred = ends && !may_check;
        ends && may_check
    }

    /// Ends requests that have expired or lost interest, and sends the `heartbeat` header where a
    /// heartbeat is due. `at_end` means that there is nothing to deliver, so `no_wait` requests end
    /// too. Returns how many messages the remaining requests want.
    pub(super) fn check_waiting(
        &mut self,
        interest: &dyn ReplyInterest,
        now: Instant,
        at_end: bool,
        heartbeat: &str,
        outbox: &mut Outbox,
    ) -> i64 {
        self.last_checked = now;
        self.waiting.is_end_deferred &= !at_end;
        let at_end = at_end && !self.waiting.is_unreadable;

        let mut send = |request: &WaitingRequest, header: String| {
            outbox.send_status(request.reply.clone(), header);
        };

        // A waiting request is use. Nothing shows when its client left, so it counts until now.
        if !self.waiting.is_empty() {
            self.last_used = now;
        }
        let mut absent = Vec::new();
        let withdrawn = self.withdrawn.as_mut().map(|it| std::mem::take(&mut it.queued));
        self.waiting.retain(|request| {
            if withdrawn.as_ref().is_some_and(|it| it.contains(&request.reply[..])) {
                return false;
            }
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
                send(request, heartbeat.to_owned());
                request.next_heartbeat = Some(now.saturating_add(request.heartbeat));
            }
            true
        });
        absent.into_iter().for_each(|request| self.absent.set_aside(request, now));
        self.waiting.wanted()
    }

    /// Drops the requests with this reply subject, after a delivery of `size` bytes to the subject
    /// has reached nobody.
    pub(super) fn delivery_failed(&mut self, reply: &[u8], size: usize, turn: &Turn<'_>) {
        // Set the requests aside only if the subject has no subscriber. If a subscriber exists but
        // is not permitted to receive the message, the delivery would be retried endlessly.
        let is_absent = !turn.interest.has_interest(reply);
        let mut absent = Vec::new();
        self.waiting.retain(|request| {
            if is_absent && request.reply == reply {
                absent.push(request.clone());
            }
            request.reply != reply
        });
        absent.into_iter().for_each(|request| self.absent.set_aside(request, turn.now.steady));
        self.absent.uncount_delivery(reply, size);
    }

    /// Passes all requests on to the driver, which has them repeated for the next leader.
    pub(super) fn interrupt(&mut self, now: Instant, outbox: &mut Outbox) {
        let (requests, pin_fields) = (self.open_pulls(), self.pinning.header_fields(now));
        self.waiting.retain(|_| false);
        self.absent = AbsentPulls::default();
        for request in requests {
            let request = UnservedRequest::interrupted_pull(request, &pin_fields);
            outbox.push(ConsumerEffect::PassOn(Box::new(request)));
        }
    }

    /// Ends all waiting requests with the status that `header` returns.
    pub(super) fn end_all(
        &mut self,
        header: impl Fn(&WaitingRequest) -> String,
        outbox: &mut Outbox,
    ) {
        for request in self.waiting.drain() {
            let header = header(&request);
            outbox.send_status(request.reply, header);
        }
    }

    /// Whether a worker has a request whose receiver has room.
    pub(super) fn can_serve(&self, worker: WorkerId, turn: &Turn<'_>) -> bool {
        self.waiting.iter().any(|request| request.is_open_for(worker, turn.interest))
    }

    /// Picks the request for the next message of `size` bytes, ending requests that cannot be
    /// served. With a `worker`, only its requests are considered.
    pub(super) fn select_request(
        &mut self,
        turn: &Turn<'_>,
        size: usize,
        backlog: Backlog,
        worker: Option<WorkerId>,
        cx: &mut PullContext<'_>,
    ) -> Result<SelectedRequest, Stall> {
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        let mut rotated = 0;
        loop {
            if let Some(worker) = worker
                && !self.waiting.bring_forward(|it| it.is_open_for(worker, turn.interest))
            {
                // The worker's last request has just ended. The next turn holds the message.
                return Err(Stall::Searching);
            }
            match self.validate_front(turn, size, backlog, cx).ok_or(Stall::Idle)? {
                Verdict::Serve => {
                    self.last_used = turn.now.steady;
                    return self.serve_front(size, turn.now.steady, cx.config).ok_or(Stall::Idle);
                }
                Verdict::Wait => return Err(Stall::BackedUp),
                Verdict::Rotate => {
                    self.waiting.rotate();
                    rotated += 1;
                    if rotated >= self.waiting.len() {
                        return Err(Stall::Idle);
                    }
                }
                Verdict::End(status) => {
                    let request = self.waiting.remove_front().ok_or(Stall::Idle)?;
                    self.last_used = turn.now.steady;
                    match status {
                        Some(status) => {
                            cx.outbox.send_status(request.reply.clone(), ended(&request, status))
                        }
                        None => self.absent.set_aside(request, turn.now.steady),
                    }
                }
            }
        }
    }

    /// Decides what to do with the request at the front. Returns `None` if the queue is empty.
    fn validate_front(
        &mut self,
        turn: &Turn<'_>,
        size: i64,
        backlog: Backlog,
        cx: &mut PullContext<'_>,
    ) -> Option<Verdict> {
        let now = turn.now;
        let policy = cx.config.priority_policy;

        let request = self.waiting.front()?;
        if request.has_expired(now.steady) {
            return Some(Verdict::End(Some("408 Request Timeout")));
        }

        let mut pins_it = false;
        if policy == PriorityPolicy::PinnedClient || self.pinning.pinned_id().is_some() {
            let id = request.pin_id();
            match self.pinning.pinned_id() {
                None if id.is_empty() => pins_it = true,
                Some(pinned) if id == pinned => {}
                Some(_) if id.is_empty() => return Some(Verdict::Rotate),
                // The request has the id of a pin that has ended.
                _ => return Some(Verdict::End(Some("423 Nats-Wrong-Pin-Id"))),
            }
        }

        if policy == PriorityPolicy::Overflow
            && let Some(group) = &request.priority
        {
            let is_limited = group.min_pending > 0 || group.min_ack_pending > 0;
            let overflows = (group.min_pending > 0 && group.min_pending <= backlog.pending)
                || (group.min_ack_pending > 0 && group.min_ack_pending <= backlog.ack_pending);
            if is_limited && !overflows {
                return Some(Verdict::Rotate);
            }
        }

        if request.bytes > 0 && size > request.bytes {
            // A client that was about to be pinned stays unpinned, because its request has no room
            // for the message.
            return Some(Verdict::End(Some("409 Message Size Exceeds MaxBytes")));
        }
        if !request.has_interest(turn.interest)
            || self.withdrawn.as_ref().is_some_and(|it| it.has(request))
        {
            return Some(Verdict::End(None));
        }
        // A single request needs no check here, because each turn checks the front request at its
        // start.
        if self.waiting.len() > 1 && turn.interest.is_backed_up(&request.reply) {
            return Some(Verdict::Wait);
        }

        if pins_it {
            let request = self.waiting.front_mut().and_then(|front| front.priority.as_deref_mut());
            self.pinning.pin(request, now, cx);
        }
        Some(Verdict::Serve)
    }

    /// Gives the front request its message.
    fn serve_front(
        &mut self,
        size: i64,
        now: Instant,
        config: &ConsumerConfig,
    ) -> Option<SelectedRequest> {
        let pins = config.priority_policy == PriorityPolicy::PinnedClient;
        let pin_id = pins.then(|| self.pinning.id().to_owned());
        // Other policies settle many messages at once, without visiting each.
        let is_explicit = config.ack_policy == AckPolicy::Explicit;
        let receiver = if is_explicit { self.waiting.front()?.receiver.clone() } else { None };
        let served = self.waiting.serve_front(size, now)?;
        Some(SelectedRequest { served, pin_id, receiver })
    }

    /// Applies a changed priority policy to the waiting requests, and ends the pin.
    pub(super) fn priority_policy_changed(&mut self, now: Now, cx: &mut PullContext<'_>) {
        self.waiting.set_ranked(cx.config.priority_policy == PriorityPolicy::Prioritized);
        self.pinning.end_with_policy(now, cx);
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        self.waiting.check_invariants();
    }
}

/// Returns the header of the status that ends a request.
pub(super) fn ended(request: &WaitingRequest, reason: &str) -> String {
    tagged(status_with_counts(reason, request.remaining, request.bytes), request.tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawals_count_as_memory_up_to_their_limit_and_until_they_are_forgotten() {
        let now = Instant::from_seconds(1);
        let mut state = PullState::new(&ConsumerConfig::default(), now);
        let mut withdraw = |numbers: std::ops::Range<usize>| {
            numbers.for_each(|number| state.withdraw(format!("_R_.{number}").as_bytes(), now));
            state.bytes()
        };
        let full = withdraw(0..MAX_ALWAYS_CHECKED);
        assert!(full >= (MAX_ALWAYS_CHECKED * MAX_WITHDRAWN_BYTES) as u64);
        assert_eq!(withdraw(MAX_ALWAYS_CHECKED..5_000), full);

        assert!(!state.is_withdrawn(b"_R_.4999", now.saturating_add(WITHDRAWAL_MEMORY)));
        assert_eq!(state.bytes(), 0);
    }
}
