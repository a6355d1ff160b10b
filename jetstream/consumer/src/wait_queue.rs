//! Pull requests waiting for messages.
//!
//! Requests are served round robin. The request at the front gets a message and, if it wants more,
//! moves to the end of the queue. With priorities, it moves behind the requests of the same rank.
//! The number of requests is bounded by the consumer's `max_waiting`, and their size by the
//! account's working memory.

use super::imported_inbox::{IMPORT_REPLY_PREFIX, ImportedInbox};
use super::outbox::Outbox;
use super::pinning::PIN_ID_LEN;
use super::receivers::Receiver;
use super::workers::WorkerId;
use super::{OpenPull, ReplyInterest};
use bytes::Bytes;
use jetstream_api::consumer::pull_request::PriorityRequest;
use jetstream_api::consumer::pull_status::status_with_counts;
use jetstream_api::consumer::pull_tag::PullTag;
use jetstream_util::time::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// The maximum number of requests that wait, whatever `max_waiting` says.
const MAX_WAITING: usize = 65_536;
/// The size of a request without its strings, in bytes.
const REQUEST_BYTES: usize = 256;
/// Sizes are counted in this unit, so that their sum fits into 32 bits, which keeps an idle
/// consumer small.
const UNIT_BYTES: usize = 64;

/// A request that waits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct WaitingRequest {
    /// The reply subject, to which the messages are sent.
    pub(super) reply: Bytes,
    /// The client's original inbox, if the request has come through an import.
    pub(super) inbox: Option<Box<ImportedInbox>>,
    /// The tag that the request's owner has assigned, if the request has an owner.
    pub(super) tag: Option<PullTag>,
    /// The sender of the request.
    pub(super) worker: WorkerId,
    pub(super) receiver: Option<Receiver>,
    /// Messages still wanted.
    pub(super) remaining: i64,
    /// Messages delivered.
    pub(super) delivered: u64,
    /// Bytes still wanted; 0 for any number.
    pub(super) bytes: i64,
    /// When the request expires.
    pub(super) expires: Option<Instant>,
    /// When the request arrived.
    pub(super) received: Instant,
    /// Time between heartbeats; zero for none.
    pub(super) heartbeat: Duration,
    /// When the next heartbeat is due.
    pub(super) next_heartbeat: Option<Instant>,
    /// Whether the request ends when there is nothing to deliver.
    pub(super) no_wait: bool,
    /// The request's parameters for its priority group.
    pub(super) priority: Option<Box<PriorityRequest>>,
}

impl WaitingRequest {
    /// The memory that the request takes, in [`UNIT_BYTES`]. Pinning the request does not change
    /// the size.
    fn size(&self) -> u32 {
        let texts = |it: &PriorityRequest| it.group.len() + it.id.len().max(PIN_ID_LEN);
        let group = self.priority.as_deref().map_or(0, texts);
        let inbox = self.inbox.as_ref().map_or(0, |it| it.size());
        let receiver = self.receiver.as_ref().map_or(0, Receiver::bytes);
        let bytes = REQUEST_BYTES + self.reply.len() + group + inbox + receiver;
        u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
    }

    /// Whether the client still subscribes to the reply subject.
    pub(super) fn has_interest(&self, interest: &dyn ReplyInterest) -> bool {
        interest.has_interest(&self.reply)
            && !self.inbox.as_ref().is_some_and(|inbox| inbox.is_closed(interest))
    }

    /// Whether this is a request of `worker`, and its receiver has room for a message.
    pub(super) fn is_open_for(&self, worker: WorkerId, interest: &dyn ReplyInterest) -> bool {
        self.worker == worker && !interest.is_backed_up(&self.reply)
    }

    /// Returns the request's rank. Requests without a group come last.
    fn rank(&self) -> i64 {
        self.priority.as_ref().map_or(i64::MAX, |request| request.priority)
    }

    pub(super) fn open_pull(&self) -> OpenPull {
        let left = (!self.heartbeat.is_zero()).then_some((self.remaining, self.bytes));
        OpenPull { reply: self.reply.clone(), tag: self.tag, left }
    }

    /// The memory that the request takes.
    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.size()) * UNIT_BYTES as u64
    }

    /// Whether this request comes from the same inbox as a request with `tag`.
    pub(super) fn has_inbox_of(&self, tag: PullTag) -> bool {
        self.tag.is_some_and(|own| own.inbox == tag.inbox)
    }

    /// Whether the reply subject is that of a service import, which forgets the subject when the
    /// client's subscription ends.
    pub(super) fn is_imported(&self) -> bool {
        self.reply.starts_with(IMPORT_REPLY_PREFIX)
    }

    /// Whether the request is [set aside](super::absent_pulls) when it loses its interest.
    pub(super) fn may_outlive_connection(&self) -> bool {
        self.tag.is_some() && !self.heartbeat.is_zero() && !self.is_imported()
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Returns the earliest time at which the request expires, needs a heartbeat, or needs a check
    /// of its inbox.
    fn deadline(&self) -> Option<Instant> {
        let recheck = self.inbox.as_ref().and_then(|inbox| inbox.deadline(self.received));
        self.expires.into_iter().chain(self.next_heartbeat).chain(recheck).min()
    }

    /// Returns the request's pin id, or an empty string if it has none.
    pub(super) fn pin_id(&self) -> &str {
        self.priority.as_ref().map_or("", |request| &request.id)
    }
}

/// The requests of one consumer.
#[derive(Debug, Default)]
pub(super) struct WaitingQueue {
    requests: VecDeque<WaitingRequest>,
    /// The maximum number of waiting requests.
    max: u32,
    /// Whether the requests are ordered by rank.
    ranked: bool,
    /// The number of requests that end when there is nothing to deliver.
    no_wait: u32,
    /// The consumer has run out of messages, and those requests end at the next scan.
    pub(super) is_end_deferred: bool,
    /// The next message cannot be read now. That is not the end of the messages, so those requests
    /// stay.
    pub(super) is_unreadable: bool,
    /// The sum of [`WaitingRequest::size`].
    size: u32,
    /// A lower bound for the next expiry or heartbeat.
    deadline: Option<Instant>,
}

/// The remaining counts of a request that has just received a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RemainingBatch {
    /// The reply subject, to which the messages are sent.
    pub(super) reply: Bytes,
    /// Messages still wanted; below 1 when the request is done.
    pub(super) remaining: i64,
    /// The number of bytes still wanted. It is also 0 if the request has no byte limit.
    pub(super) bytes: i64,
}

impl RemainingBatch {
    /// Sends `409 Batch Completed` if the request has received its last message and still has bytes
    /// left.
    pub(super) fn send_completion(self, outbox: &mut Outbox) {
        if self.remaining <= 0 && self.bytes > 0 {
            let header = status_with_counts("409 Batch Completed", self.remaining, self.bytes);
            outbox.send_status(self.reply, header);
        }
    }
}

/// The error for a full queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct QueueFull;

impl WaitingQueue {
    pub(super) fn new(max: usize, ranked: bool) -> Self {
        let max = u32::try_from(max.min(MAX_WAITING)).unwrap_or(u32::MAX);
        WaitingQueue { max, ranked, ..WaitingQueue::default() }
    }

    /// Sets whether requests are ordered by rank, including the requests that are already waiting.
    pub(super) fn set_ranked(&mut self, ranked: bool) {
        self.ranked = ranked;
        if ranked {
            self.requests.make_contiguous().sort_by_key(WaitingRequest::rank);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn open_pulls(&self) -> impl Iterator<Item = OpenPull> {
        self.requests.iter().map(WaitingRequest::open_pull)
    }

    pub(super) fn is_full(&self) -> bool {
        self.requests.len() >= self.max as usize
    }

    /// The memory that the requests take.
    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.size) * UNIT_BYTES as u64
    }

    /// Whether any request ends when there is nothing to deliver.
    pub(super) fn has_no_wait(&self) -> bool {
        self.no_wait > 0
    }

    /// The next expiry or heartbeat, if any. May be too early, never too late.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn add(&mut self, request: WaitingRequest) -> Result<(), QueueFull> {
        if self.is_full() {
            return Err(QueueFull);
        }
        self.no_wait += u32::from(request.no_wait);
        self.size = self.size.saturating_add(request.size());
        self.deadline = self.deadline.into_iter().chain(request.deadline()).min();
        self.insert(request);
        Ok(())
    }

    fn insert(&mut self, request: WaitingRequest) {
        if self.ranked {
            let rank = request.rank();
            let at = self.requests.partition_point(|other| other.rank() <= rank);
            self.requests.insert(at, request);
        } else {
            self.requests.push_back(request);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &WaitingRequest> {
        self.requests.iter()
    }

    /// Moves the first request that `is_wanted` to the front. Returns whether there is one.
    pub(super) fn bring_forward(&mut self, is_wanted: impl Fn(&WaitingRequest) -> bool) -> bool {
        let Some(index) = self.requests.iter().position(is_wanted) else { return false };
        self.requests.rotate_left(index);
        true
    }

    pub(super) fn front(&self) -> Option<&WaitingRequest> {
        self.requests.front()
    }

    pub(super) fn front_mut(&mut self) -> Option<&mut WaitingRequest> {
        self.requests.front_mut()
    }

    /// Puts the front request to the end.
    pub(super) fn rotate(&mut self) {
        if !self.requests.is_empty() {
            self.requests.rotate_left(1);
        }
    }

    /// Takes the front request out.
    pub(super) fn remove_front(&mut self) -> Option<WaitingRequest> {
        let removed = self.requests.pop_front();
        self.record_removed(removed.as_ref());
        removed
    }

    fn record_removed(&mut self, removed: Option<&WaitingRequest>) {
        let no_wait = removed.is_some_and(|request| request.no_wait);
        self.no_wait = self.no_wait.saturating_sub(u32::from(no_wait));
        self.size = self.size.saturating_sub(removed.map_or(0, WaitingRequest::size));
        if self.requests.is_empty() {
            self.deadline = None;
        }
        self.release_spare_room();
    }

    /// Frees spare capacity. An idle consumer should hold no memory for requests, and empty slots
    /// are not charged to the working memory.
    fn release_spare_room(&mut self) {
        let len = self.requests.len();
        if len == 0 || self.requests.capacity() > 4 * len.max(16) {
            self.requests.shrink_to(2 * len);
        }
    }

    /// Counts a message of `size` bytes for the front request, and then requeues or removes the
    /// request.
    pub(super) fn serve_front(&mut self, size: i64, now: Instant) -> Option<RemainingBatch> {
        let request = self.requests.front_mut()?;
        if request.bytes > 0 {
            request.bytes = request.bytes.saturating_sub(size).max(0);
            if request.bytes == 0 {
                // This message is the last that fits.
                request.remaining = 1;
            }
        }
        request.delivered += 1;
        request.remaining = request.remaining.saturating_sub(1);
        let served = RemainingBatch {
            reply: request.reply.clone(),
            remaining: request.remaining,
            bytes: request.bytes,
        };

        if request.remaining <= 0 {
            self.remove_front();
            return Some(served);
        }
        if !request.heartbeat.is_zero() {
            request.next_heartbeat = Some(now.saturating_add(request.heartbeat));
        }
        if self.requests.len() > 1
            && let Some(request) = self.requests.pop_front()
        {
            self.insert(request);
        }
        Some(served)
    }

    /// Passes every request to `keep`, which may change it, and removes the requests for which
    /// `keep` returns `false`. The deadline is exact afterwards.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut WaitingRequest) -> bool) {
        self.requests.retain_mut(&mut keep);
        self.size = self.requests.iter().map(WaitingRequest::size).fold(0, u32::saturating_add);
        self.no_wait = self.requests.iter().map(|request| u32::from(request.no_wait)).sum();
        self.deadline = self.requests.iter().filter_map(WaitingRequest::deadline).min();
        self.release_spare_room();
    }

    /// Drops the requests that a new request replaces.
    pub(super) fn remove_replaced(&mut self, is_replaced: impl Fn(&WaitingRequest) -> bool) {
        if self.requests.iter().any(&is_replaced) {
            self.retain(|request| !is_replaced(request));
        }
    }

    /// The sum of the messages still wanted.
    pub(super) fn wanted(&self) -> i64 {
        self.requests.iter().fold(0, |sum, request| sum.saturating_add(request.remaining))
    }

    pub(super) fn drain(&mut self) -> VecDeque<WaitingRequest> {
        self.no_wait = 0;
        self.size = 0;
        self.deadline = None;
        std::mem::take(&mut self.requests)
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        assert!(self.requests.len() <= self.max.max(1) as usize);
        assert_eq!(self.no_wait as usize, self.requests.iter().filter(|r| r.no_wait).count());
        assert!(!self.ranked || self.requests.iter().is_sorted_by_key(WaitingRequest::rank));
        let due = self.requests.iter().filter_map(WaitingRequest::deadline).min();
        assert!(due.is_none_or(|due| self.deadline.is_some_and(|deadline| deadline <= due)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(reply: &'static str, remaining: i64, priority: Option<i64>) -> WaitingRequest {
        WaitingRequest {
            inbox: None,
            tag: None,
            worker: WorkerId::UNKNOWN,
            receiver: None,
            reply: Bytes::from_static(reply.as_bytes()),
            remaining,
            delivered: 0,
            bytes: 0,
            expires: None,
            received: Instant::from_nanos(0),
            heartbeat: Duration::ZERO,
            next_heartbeat: None,
            no_wait: false,
            priority: priority.map(|priority| {
                Box::new(PriorityRequest { priority, ..PriorityRequest::default() })
            }),
        }
    }

    fn served(queue: &mut WaitingQueue, count: usize) -> Vec<Bytes> {
        let mut replies = Vec::new();
        for _ in 0..count {
            let Some(front) = queue.front() else { break };
            replies.push(front.reply.clone());
            queue.serve_front(0, Instant::from_nanos(1)).expect("a request");
            queue.check_invariants();
        }
        replies
    }

    #[test]
    fn requests_are_served_round_robin() {
        let mut queue = WaitingQueue::new(8, false);
        for (reply, batch) in [("a", 2), ("b", 1), ("c", 3)] {
            queue.add(request(reply, batch, None)).expect("room");
        }
        assert_eq!(queue.wanted(), 6);
        assert_eq!(served(&mut queue, 9), ["a", "b", "c", "a", "c", "c"]);
        assert!(queue.is_empty());
    }

    #[test]
    fn requests_of_higher_rank_are_served_first_and_plain_ones_last() {
        let mut queue = WaitingQueue::new(8, true);
        for (reply, priority) in
            [("plain", None), ("b", Some(2)), ("a", Some(0)), ("c", Some(2)), ("z", Some(9))]
        {
            queue.add(request(reply, 2, priority)).expect("room");
        }
        let order = ["a", "a", "b", "c", "b", "c", "z", "z", "plain", "plain"];
        assert_eq!(served(&mut queue, 20), order);
    }

    #[test]
    fn full_queue_refuses_a_request() {
        let mut queue = WaitingQueue::new(1, false);
        assert_eq!(queue.add(request("a", 1, None)), Ok(()));
        assert_eq!(queue.add(request("b", 1, None)), Err(QueueFull));
    }

    #[test]
    fn queue_deadline_is_no_later_than_the_earliest_expiry_or_heartbeat() {
        let mut queue = WaitingQueue::new(8, false);
        let at = Instant::from_nanos;
        queue.add(WaitingRequest { expires: Some(at(50)), ..request("a", 2, None) }).expect("room");
        queue
            .add(WaitingRequest {
                next_heartbeat: Some(at(20)),
                expires: Some(at(90)),
                heartbeat: Duration::from_nanos(20),
                ..request("b", 2, None)
            })
            .expect("room");
        assert_eq!(queue.deadline(), Some(at(20)));
        served(&mut queue, 2);
        assert!(queue.deadline() <= Some(at(21)));
        queue.retain(|request| request.reply != "a");
        assert_eq!(queue.deadline(), Some(at(21)));
    }
}
