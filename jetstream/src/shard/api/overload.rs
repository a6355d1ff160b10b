//! Dropping messages and requests when more arrive at once than may wait.
//!
//! The limits count what waited together: everything dispatched to a shard at the same time, or as one backlog
//! ([`Shard::set_backlog`]). A stream has limits only where the operator set them, because the shard's inbox is
//! bounded already: it pauses clients, and refuses what routes and gateways bring. Requests always have limits; here
//! those within the limit are served, where the reference drops these too.

use crate::api::subjects::{Call, ConsumerCall, StreamCall};
use crate::shard::advisory::DroppedRequests;
use crate::shard::{Host, Incoming, Settings, Shard, StreamEntry};
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use std::collections::BTreeMap;

/// The input that arrived at one time.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    at: Timestamp,
    count: u64,
    bytes: u64,
}

/// The most that may arrive at one time; 0 for no limit.
#[derive(Clone, Copy, Debug, Default)]
struct BurstLimit {
    count: u64,
    bytes: u64,
}

impl Burst {
    /// Counts one more message; false if it exceeds the limit.
    fn takes(&mut self, bytes: u64, max: BurstLimit, now: Timestamp) -> bool {
        if self.at != now {
            *self = Burst { at: now, ..Burst::default() };
        }
        let within = |used: u64, max: u64| max == 0 || used <= max;
        let (count, bytes) = (self.count + 1, self.bytes.saturating_add(bytes));
        if !within(count, max.count) || !within(bytes, max.bytes) {
            return false;
        }
        (self.count, self.bytes) = (count, bytes);
        true
    }
}

/// The requests that arrived at one time.
#[derive(Debug, Default)]
struct RequestBurst {
    all: Burst,
    /// How many of them each account has sent.
    by_account: BTreeMap<String, u64>,
}

/// Requests of an account that are served although other accounts have filled the queue.
const SPARED_REQUESTS: u64 = 64;

impl RequestBurst {
    /// Counts one more request; false if it exceeds `limit`.
    fn takes(&mut self, account: &str, limit: u64, now: Timestamp) -> bool {
        if self.all.at != now {
            self.by_account.clear();
        }
        let own = self.by_account.entry(account.to_owned()).or_default();
        *own += 1;
        self.all.takes(0, BurstLimit { count: limit, bytes: 0 }, now)
            || *own <= SPARED_REQUESTS.min(limit)
    }
}

/// The current bursts of requests, and how many requests were dropped.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// When the driver took the messages that it is handing in, if it needs several turns for them.
    backlog: Option<Timestamp>,
    changes: RequestBurst,
    questions: RequestBurst,
    dropped_changes: u64,
    dropped_questions: u64,
}

impl Requests {
    /// Follows a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.changes.all.at, &mut self.questions.all.at]);
        step.shift(self.backlog.iter_mut());
    }

    /// When a message that is dispatched now counts as arrived.
    pub(crate) fn arrival(&self, now: Timestamp) -> Timestamp {
        self.backlog.unwrap_or(now)
    }
}

/// Whether a request is an info or list request.
fn is_question(call: &Call<'_>) -> bool {
    match call {
        Call::AccountInfo | Call::StreamNames | Call::StreamList => true,
        Call::Stream { call, .. } => {
            matches!(call, StreamCall::Info | StreamCall::ConsumerNames | StreamCall::ConsumerList)
        }
        Call::Consumer { call, .. } => matches!(call, ConsumerCall::Info),
        _ => false,
    }
}

impl Shard {
    /// The messages that follow were all taken from the inbox at `taken`, and count together against the queue
    /// limits however many turns they take. `None` ends that.
    pub fn set_backlog(&mut self, taken: Option<Timestamp>) {
        self.requests.backlog = taken;
    }

    /// Counts a request against the queue limits. Returns whether to serve it.
    pub fn takes_request(&mut self, account: &str, call: &Call<'_>, now: Timestamp) -> bool {
        let now = self.requests.arrival(now);
        let requests = &mut self.requests;
        let (burst, max, dropped) = if is_question(call) {
            let max = self.settings.info_queue_limit;
            (&mut requests.questions, max, &mut requests.dropped_questions)
        } else {
            let max = self.settings.request_queue_limit;
            (&mut requests.changes, max, &mut requests.dropped_changes)
        };
        let spans_shards = matches!(call, Call::AccountInfo | Call::StreamNames | Call::StreamList);
        let takes = burst.takes(account, max, now) && !(spans_shards && self.exchange.is_full());
        *dropped += u64::from(!takes);
        takes
    }

    /// When dropped requests must be reported.
    pub(crate) fn drops_deadline(&self) -> Option<Timestamp> {
        let requests = &self.requests;
        let changes = (requests.dropped_changes > 0).then_some(requests.changes.all.at);
        let questions = (requests.dropped_questions > 0).then_some(requests.questions.all.at);
        // One advisory tells of a whole backlog.
        changes.into_iter().chain(questions).min().filter(|_| requests.backlog.is_none())
    }

    /// Reports dropped requests.
    pub(crate) fn report_drops(&mut self, now: Timestamp, out: &mut dyn Host) {
        let requests = &mut self.requests;
        let dropped = [
            ("JetStream API queue", std::mem::take(&mut requests.dropped_changes)),
            ("JetStream API info queue", std::mem::take(&mut requests.dropped_questions)),
        ];
        for (queue, count) in dropped.into_iter().filter(|(_, count)| *count > 0) {
            self.advise_dropped(DroppedRequests { queue, count }, now, out);
        }
    }
}

impl StreamEntry {
    /// Whether the stream accepts a message; if not, its publisher has been notified.
    pub(crate) fn takes(
        &mut self,
        message: &Incoming,
        settings: &Settings,
        now: Timestamp,
    ) -> bool {
        let max = BurstLimit {
            count: settings.max_buffered_messages,
            bytes: settings.max_buffered_bytes,
        };
        let bytes = message.subject.len() + message.header.len() + message.payload.len();
        let takes = self.burst.takes(bytes as u64, max, now);
        if !takes {
            self.stream.dropped(&message.reply);
        }
        takes
    }
}
