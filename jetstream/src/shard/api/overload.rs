//! Drops messages and requests when more of them arrive at once than the queue limits allow.
//!
//! The limits apply to a *burst* of input, which is everything that is dispatched to a shard at the
//! same time, or as one backlog ([`Shard::set_backlog`](crate::shard::Shard::set_backlog)). A
//! stream has limits only if the operator has set them, because the shard's inbox is already
//! bounded: it pauses clients, and refuses messages from routes and gateways. Requests always have
//! limits. When a limit is exceeded, this server still serves the requests that fit within the
//! limit, whereas the Go server drops those requests too.

use crate::shard::Settings;
use crate::shard::advisory::DroppedRequests;
use jetstream_api::message::Incoming;
use jetstream_api::subjects::{Call, ConsumerCall, StreamCall};
use jetstream_util::time::Instant;
use std::collections::BTreeMap;

/// The input that arrived at one time.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    at: Instant,
    count: u64,
    bytes: u64,
}

/// The limit on the size of one burst; 0 for no limit.
#[derive(Clone, Copy, Debug, Default)]
struct BurstLimit {
    count: u64,
    bytes: u64,
}

impl Burst {
    /// Counts a message for a stream. Returns `false` if the message exceeds the operator's limits.
    pub(crate) fn takes_message(
        &mut self,
        message: &Incoming,
        settings: &Settings,
        now: Instant,
    ) -> bool {
        let (count, bytes) = (settings.max_buffered_messages, settings.max_buffered_bytes);
        let size = message.subject.len() + message.header.len() + message.payload.len();
        self.takes(size as u64, BurstLimit { count, bytes }, now)
    }

    /// Counts one more message. Returns `false` if the message exceeds the limit.
    fn takes(&mut self, bytes: u64, max: BurstLimit, now: Instant) -> bool {
        if self.at != now {
            *self = Burst { at: now, ..Burst::default() };
        }
        let within = |used: u64, max: u64| max == 0 || used <= max;
        let (count, bytes) = (self.count + 1, self.bytes.saturating_add(bytes));
        if !within(count, max.count) || !within(bytes, max.bytes) {
            return false;
        }
        self.count = count;
        self.bytes = bytes;
        true
    }
}

/// The requests that arrived at one time.
#[derive(Debug, Default)]
struct RequestBurst {
    all: Burst,
    /// The number of requests that each account has sent.
    by_account: BTreeMap<String, u64>,
}

/// The number of requests of an account that are served even if other accounts have filled the
/// queue.
const SPARED_REQUESTS: u64 = 64;

impl RequestBurst {
    /// Counts one more request. Returns `false` if the request exceeds `limit`.
    fn takes(&mut self, account: &str, limit: u64, now: Instant) -> bool {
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
///
/// Invariant: each dropped request is reported once.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// The time at which the driver took the current backlog, if the driver needs several turns to
    /// dispatch the backlog.
    backlog: Option<Instant>,
    changes: RequestBurst,
    infos: RequestBurst,
    dropped_changes: u64,
    dropped_infos: u64,
}

impl Requests {
    /// Returns the arrival time of a message that is dispatched now.
    pub(crate) fn arrival(&self, now: Instant) -> Instant {
        self.backlog.unwrap_or(now)
    }

    pub(crate) fn set_backlog(&mut self, taken: Option<Instant>) {
        self.backlog = taken;
    }

    /// Counts a request against the queue limits. Returns whether to serve it. A request that needs
    /// all shards is dropped if `can_gather` is false.
    pub(crate) fn takes(
        &mut self,
        account: &str,
        call: &Call<'_>,
        can_gather: bool,
        settings: &Settings,
        now: Instant,
    ) -> bool {
        let now = self.arrival(now);
        let (burst, max, dropped) = if is_info_request(call) {
            (&mut self.infos, settings.info_queue_limit, &mut self.dropped_infos)
        } else {
            (&mut self.changes, settings.request_queue_limit, &mut self.dropped_changes)
        };

        let spans_shards = matches!(call, Call::AccountInfo | Call::StreamNames | Call::StreamList);
        let takes = burst.takes(account, max, now) && (can_gather || !spans_shards);
        *dropped += u64::from(!takes);
        takes
    }

    /// When dropped requests must be reported.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let changes = (self.dropped_changes > 0).then_some(self.changes.all.at);
        let infos = (self.dropped_infos > 0).then_some(self.infos.all.at);
        // One advisory reports a whole backlog.
        if self.backlog.is_some() { None } else { changes.into_iter().chain(infos).min() }
    }

    pub(in crate::shard) fn take_dropped(
        &mut self,
    ) -> impl Iterator<Item = DroppedRequests> + use<> {
        let dropped = [
            ("JetStream API queue", std::mem::take(&mut self.dropped_changes)),
            ("JetStream API info queue", std::mem::take(&mut self.dropped_infos)),
        ];
        let dropped = dropped.into_iter().filter(|(_, count)| *count > 0);
        dropped.map(|(queue, count)| DroppedRequests { queue, count })
    }
}

/// Whether a request is an info or list request.
fn is_info_request(call: &Call<'_>) -> bool {
    match call {
        Call::AccountInfo | Call::StreamNames | Call::StreamList => true,
        Call::Stream { call, .. } => {
            matches!(call, StreamCall::Info | StreamCall::ConsumerNames | StreamCall::ConsumerList)
        }
        Call::Consumer { call, .. } => matches!(call, ConsumerCall::Info | ConsumerCall::Unacked),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_dropped_during_a_backlog_are_reported_once_when_the_backlog_ends() {
        let settings = Settings { info_queue_limit: 2, ..Settings::new("/js", 1, 1) };
        let (mut requests, at) = (Requests::default(), Instant::from_nanos);
        requests.set_backlog(Some(at(1)));
        let mut takes =
            |account, time| requests.takes(account, &Call::AccountInfo, true, &settings, at(time));
        assert_eq!((1..=5).filter(|time| takes("A", *time)).count(), 2);
        assert!(takes("B", 6), "another account is spared");
        assert_eq!(requests.deadline(), None);
        requests.set_backlog(None);
        assert_eq!(requests.deadline(), Some(at(1)));
        assert!(requests.take_dropped().map(|dropped| dropped.count).eq([3]));
        assert_eq!(requests.deadline(), None);
    }
}
