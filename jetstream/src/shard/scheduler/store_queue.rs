//! The input that waits while a stream cannot take it: a job has its store, it lags behind its own
//! work, or it is suspended.

use super::job::Continuation;
use crate::shard::assets::retention::Release;
use crate::shard::exchange::stream_of_request;
use crate::shard::{AssetId, ConsumerId, Incoming, StreamId, StreamKey, Target, Trace};
use crate::util::meter::{Charge, Meter};
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};

/// Bytes that may wait before nothing more is taken from the inbox.
const MAX_WAITING_BYTES: u64 = 64 << 20;
/// What a waiting message takes besides its own bytes.
const OVERHEAD: usize = 256;

/// The memory that a waiting message takes.
pub(crate) fn size(message: &Incoming) -> usize {
    let Incoming { subject, reply, header, payload } = message;
    subject.len() + reply.len() + header.len() + payload.len() + OVERHEAD
}

/// Something for a stream that must keep its place in the order of arrival.
pub(crate) enum Input {
    /// `requester` is null unless it is an API request.
    Message {
        target: Target,
        account: String,
        message: Incoming,
        requester: Value,
    },
    Traced {
        stream: StreamId,
        message: Incoming,
        trace: Box<Trace>,
    },
    /// The rest of a request, which holds its own [`Backlog::charge`].
    Resume(Continuation),
}

/// An [`Input`] that counts towards its shard's [`Backlog`] until it is dropped.
pub(crate) struct Waiting {
    input: Input,
    _charge: Charge,
}

impl Waiting {
    pub fn into_input(self) -> Input {
        self.input
    }
}

/// The totals of a shard's [`StoreQueue`]s, and the requests that wait for a name.
///
/// Invariant: the totals cover exactly the queues and inputs that exist, because each holds a charge.
#[derive(Default)]
pub(crate) struct Backlog {
    bytes: Meter,
    queues: Meter,
    /// Requests about a stream that is being created, or that waited for one that is deleted now.
    /// By account and name.
    by_name: BTreeMap<StreamKey, VecDeque<Waiting>>,
}

impl Backlog {
    /// Counts memory of a request that waits for a job.
    pub fn charge(&self, bytes: usize) -> Charge {
        self.bytes.charge(bytes as u64)
    }

    pub fn admit(&self, input: Input) -> Waiting {
        let bytes = match &input {
            Input::Message { message, .. } | Input::Traced { message, .. } => size(message),
            Input::Resume(_) => 0,
        };
        Waiting { input, _charge: self.charge(bytes) }
    }

    /// A stream's queue, which is created if the stream has none.
    pub fn open<'a>(&self, queue: &'a mut Option<Box<StoreQueue>>) -> &'a mut StoreQueue {
        queue.get_or_insert_with(|| Box::new(StoreQueue::new(self.queues.charge(1))))
    }

    /// The number of streams that have a queue.
    pub fn queue_count(&self) -> u64 {
        self.queues.total()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.total()
    }

    /// Whether so many bytes wait that the shard must take no more input.
    pub fn is_full(&self) -> bool {
        self.bytes() > MAX_WAITING_BYTES
    }

    /// Whether requests wait for any name.
    pub fn has_names(&self) -> bool {
        !self.by_name.is_empty()
    }

    /// Makes requests about a name wait from now on, behind `first` and those that wait already.
    pub fn block_name(&mut self, name: StreamKey, mut first: VecDeque<Waiting>) {
        let queue = self.by_name.entry(name).or_default();
        first.append(queue);
        *queue = first;
    }

    /// Queues a request behind the others that wait for a name.
    pub fn push_by_name(&mut self, name: StreamKey, waiting: Waiting) {
        self.by_name.entry(name).or_default().push_back(waiting);
    }

    /// Ends the wait for a name, and returns the requests.
    pub fn unblock_name(&mut self, name: &StreamKey) -> VecDeque<Waiting> {
        self.by_name.remove(name).unwrap_or_default()
    }

    /// The name that a request must wait for, if any.
    pub fn blocked_name(&self, account: &str, subject: &[u8]) -> Option<StreamKey> {
        let name = self.has_names().then(|| stream_of_request(subject))??;
        Some(StreamKey::new(account, name)).filter(|name| self.by_name.contains_key(name))
    }
}

/// Whether a stream runs. One that does not is suspended: it stores, delivers and removes nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Its consumers are being opened, or copied for an archive.
    Starting,
    Running,
    /// It is being deleted or unloaded.
    Ending,
}

/// What has arrived for one stream that could not take it. While a stream has a queue, all its
/// input goes through that, so that nothing overtakes.
///
/// Invariant: a stream that does not run also lags.
pub(crate) struct StoreQueue {
    phase: Phase,
    is_leased: bool,
    /// The stream has unfinished work, or its consumers have not been notified of all changes.
    lags: bool,
    waiting: VecDeque<Waiting>,
    /// How many of those, and a turn more, come before the next reader may lease the store.
    owed: usize,
    /// Writes that have finished.
    flushed: Vec<AssetId>,
    /// Consumers whose deadline has passed.
    due: Vec<ConsumerId>,
    /// Messages that no consumer may need any more.
    releases: VecDeque<Release>,
    _count: Charge,
}

impl StoreQueue {
    fn new(count: Charge) -> StoreQueue {
        StoreQueue {
            phase: Phase::Running,
            is_leased: false,
            lags: false,
            waiting: VecDeque::new(),
            owed: 0,
            flushed: Vec::new(),
            due: Vec::new(),
            releases: VecDeque::new(),
            _count: count,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn suspend(&mut self, phase: Phase) {
        (self.phase, self.lags) = (phase, true);
    }

    /// Lets a stream run that was starting. Returns whether it was.
    pub fn resume(&mut self) -> bool {
        let was_starting = self.phase == Phase::Starting;
        if was_starting {
            self.phase = Phase::Running;
        }
        was_starting
    }

    /// Whether a job has the store.
    pub fn is_leased(&self) -> bool {
        self.is_leased
    }

    pub fn set_leased(&mut self, is_leased: bool) {
        self.is_leased = is_leased;
    }

    /// Whether work on the stream must wait.
    pub fn is_busy(&self) -> bool {
        self.is_leased || self.lags
    }

    pub fn begin_lag(&mut self) {
        self.lags = true;
    }

    /// Ends the lag of a running stream. Returns the writes that finished meanwhile, and the
    /// consumers that became due.
    pub fn end_lag(&mut self) -> (Vec<AssetId>, Vec<ConsumerId>) {
        self.lags = self.phase != Phase::Running;
        (std::mem::take(&mut self.flushed), std::mem::take(&mut self.due))
    }

    pub fn record_flush(&mut self, flush: AssetId) {
        self.flushed.push(flush);
    }

    pub fn record_due(&mut self, consumer: ConsumerId) {
        self.due.push(consumer);
    }

    pub fn push_back(&mut self, waiting: Waiting) {
        self.waiting.push_back(waiting);
    }

    /// Queues an input whose turn had come already.
    pub fn push_front(&mut self, waiting: Waiting) {
        self.waiting.push_front(waiting);
    }

    /// Queues `first` before all that waits.
    pub fn prepend(&mut self, mut first: VecDeque<Waiting>) {
        first.append(&mut self.waiting);
        self.waiting = first;
    }

    pub fn pop(&mut self) -> Option<Waiting> {
        self.owed = self.owed.saturating_sub(1);
        self.waiting.pop_front()
    }

    pub fn take_all(&mut self) -> VecDeque<Waiting> {
        std::mem::take(&mut self.waiting)
    }

    /// Lets everything that has waited for a reader's job go before the next such job.
    pub fn owe_turn(&mut self) {
        self.owed = self.waiting.len() + 1;
    }

    pub fn can_lend_to_reader(&self) -> bool {
        !self.is_busy() && self.owed == 0
    }

    pub fn push_release(&mut self, release: Release) {
        self.releases.push_back(release);
    }

    pub fn has_releases(&self) -> bool {
        !self.releases.is_empty()
    }

    /// The next release, unless a job has the store.
    pub fn pop_release(&mut self) -> Option<Release> {
        if self.is_leased { None } else { self.releases.pop_front() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(backlog: &Backlog, payload: &'static str) -> Waiting {
        let none = bytes::Bytes::new;
        let message =
            Incoming { subject: none(), reply: none(), header: none(), payload: payload.into() };
        let (account, requester) = (String::new(), Value::Null);
        backlog.admit(Input::Message { target: Target::Api, account, message, requester })
    }

    fn payloads(all: impl IntoIterator<Item = Waiting>) -> Vec<bytes::Bytes> {
        let payload = |waiting: Waiting| match waiting.into_input() {
            Input::Message { message, .. } => message.payload,
            _ => panic!("only messages were queued"),
        };
        all.into_iter().map(payload).collect()
    }

    #[test]
    fn totals_follow_the_queues_however_those_end() {
        let (backlog, mut queue) = (Backlog::default(), None);
        backlog.open(&mut queue).push_back(waiting(&backlog, "one"));
        backlog.open(&mut queue).push_back(waiting(&backlog, "three"));
        assert_eq!((backlog.queue_count(), backlog.bytes()), (1, 8 + 2 * OVERHEAD as u64));
        backlog.open(&mut queue).pop();
        assert_eq!(backlog.bytes(), 5 + OVERHEAD as u64);
        drop(queue);
        assert_eq!((backlog.queue_count(), backlog.bytes()), (0, 0));
        let _request = backlog.charge(MAX_WAITING_BYTES as usize + 1);
        assert!(backlog.is_full());
    }

    #[test]
    fn requests_that_waited_for_a_name_go_before_those_of_its_new_stream() {
        let (mut backlog, mut queue) = (Backlog::default(), None);
        let name = StreamKey::new("A", "S");
        backlog.push_by_name(name.clone(), waiting(&backlog, "2"));
        backlog.block_name(name.clone(), [waiting(&backlog, "1")].into());
        let queue = backlog.open(&mut queue);
        queue.push_back(waiting(&backlog, "3"));
        queue.prepend(backlog.unblock_name(&name));
        assert_eq!(payloads(queue.take_all()), ["1", "2", "3"]);
        assert!(!backlog.has_names());
    }

    #[test]
    fn a_reader_waits_for_what_has_waited_for_the_last_one() {
        let (backlog, mut queue) = (Backlog::default(), None);
        let queue = backlog.open(&mut queue);
        queue.push_back(waiting(&backlog, "1"));
        queue.owe_turn();
        queue.push_back(waiting(&backlog, "2"));
        queue.pop();
        assert!(!queue.can_lend_to_reader());
        queue.pop();
        assert!(queue.can_lend_to_reader());
    }

    #[test]
    fn a_suspended_stream_is_busy_until_it_runs_and_has_caught_up() {
        let (backlog, mut queue) = (Backlog::default(), None);
        let queue = backlog.open(&mut queue);
        queue.suspend(Phase::Starting);
        queue.record_due(ConsumerId::new(7));
        assert!(queue.resume() && queue.is_busy());
        assert_eq!(queue.end_lag(), (vec![], vec![ConsumerId::new(7)]));
        assert!(!queue.is_busy());
        queue.suspend(Phase::Ending);
        assert!(!queue.resume());
    }
}
