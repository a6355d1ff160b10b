//! The engines of one server and the messages between them.
//!
//! A server runs one [`Shard`] engine for each shard. Account and name decide which shard holds a stream,
//! with its consumers, and the driver hands every request about a stream to that shard ([`shard_of_request`]).
//! So a client's publishes and requests for one stream keep their order.
//!
//! A shard never touches another one. For a reply that needs all shards, it sends each a [`ShardMessage`] and
//! continues; their parts come back the same way ([`Shard::gather`]). The driver must deliver the messages from one
//! shard to another in order.

use super::scheduler::job::Continuation;
use super::{Host, Shard};
use crate::api::subjects::Call;
use crate::consumer::subjects::reset_consumer;
use crate::util::time::Timestamp;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

/// Gatherings of one shard that the others work on at the same time. A part can be a page of stream infos.
const MAX_ACTIVE: usize = 16;
/// Bytes of requests that may wait for a gathering on one shard; further ones are dropped.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// The position of a shard among those of its server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardId {
    /// Its number, from 0.
    pub index: usize,
    /// How many shards the server has; at least 1.
    pub count: usize,
    /// The first shard that holds streams. In a cluster this is 1, because shard 0 runs the meta group.
    pub first: usize,
}

impl ShardId {
    /// The only shard of a server.
    pub const ONLY: ShardId = ShardId { index: 0, count: 1, first: 0 };

    /// Whether the stream of that name belongs to this shard.
    pub fn holds(self, account: &str, stream: &str) -> bool {
        self.holder_of(account, stream) == self.index
    }

    /// The number of the shard that holds the stream of that name.
    pub fn holder_of(self, account: &str, stream: &str) -> usize {
        self.first + shard_of_stream(account, stream, self.stream_shards().len())
    }

    /// The numbers of the shards that hold streams.
    pub fn stream_shards(self) -> Range<usize> {
        self.first..self.count
    }

    fn others(self) -> impl Iterator<Item = usize> {
        (0..self.count).filter(move |index| *index != self.index)
    }
}

/// Which of `count` shards holds a stream. Nothing on the disk depends on it: `count` may differ at each start.
///
/// Names that end in consecutive numbers, as those of partitions do, go to consecutive shards. A plain hash would put
/// seven of eight such streams on one of two shards every fourteenth time.
pub fn shard_of_stream(account: &str, stream: &str, count: usize) -> usize {
    if count <= 1 {
        return 0;
    }
    let stem = stream.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let number = stream.get(stem.len()..).and_then(|digits| digits.parse::<u64>().ok());
    let (stem, number) = number.map_or((stream, 0), |number| (stem, number));
    let (round, place) = (number / count as u64, number % count as u64);
    let sum = crc32c::crc32c_append(crc32c::crc32c(account.as_bytes()), stem.as_bytes());
    // Each round starts at another shard, or numbers in steps of ten could all get the same one.
    let first = super::Random::new(u64::from(sum).wrapping_add(round << 32)).next() % count as u64;
    usize::try_from((first + place) % count as u64).unwrap_or(0)
}

/// Which of `count` shards answers an API request: the shard of the stream that the subject names, or else one chosen
/// by the account.
pub fn shard_of_request(account: &str, subject: &[u8], count: usize) -> usize {
    shard_of_stream(account, stream_of_request(subject).unwrap_or_default(), count)
}

/// The stream that the subject of a request names.
pub(super) fn stream_of_request(subject: &[u8]) -> Option<&str> {
    if let Some((stream, _)) = reset_consumer(subject) {
        return Some(stream);
    }
    Some(Call::parse(std::str::from_utf8(subject).ok()?)?.stream()).filter(|name| !name.is_empty())
}

/// Adds a shard's part to the results of a gathering, which its completion shares.
type Query = Arc<dyn Fn(&mut Shard, Timestamp, &mut dyn Host) + Send + Sync>;

/// A message from one shard to another. The driver gives it to [`Shard::shard_message`] of the receiver.
pub struct ShardMessage(Content);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct GatheringId(u64);

enum Content {
    /// Shard `from` asks for a part of its gathering `number`.
    Query { from: usize, number: GatheringId, query: Query },
    /// The receiver has added its part.
    Part { number: GatheringId },
    /// Work that the receiver continues.
    Call(Continuation),
    /// The sender cannot store anything any more, and JetStream ends on all shards.
    Failed(String),
}

impl fmt::Debug for ShardMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardMessage")
    }
}

/// A query to all shards, and what the asking shard does with their replies.
struct Gathering {
    number: GatheringId,
    query: Query,
    /// The shards that have added their part.
    parts: usize,
    completion: Continuation,
    /// Memory of the request that waits for it.
    bytes: usize,
}

/// A shard's exchanges in progress with the other shards.
#[derive(Default)]
pub(super) struct Exchange {
    /// Messages that the driver has not taken yet, with the numbers of their receivers.
    outbox: Vec<(usize, ShardMessage)>,
    /// Gatherings in the order in which they began and will complete. The first `active` were sent out.
    gatherings: VecDeque<Gathering>,
    active: usize,
    last_number: GatheringId,
    waiting_bytes: usize,
}

impl Exchange {
    /// Whether so many requests wait for the other shards that another one must be dropped. Holding back the
    /// inbox instead would let one account's lists stop the publishers of all.
    pub fn is_full(&self) -> bool {
        self.waiting_bytes > MAX_WAITING_BYTES
    }

    /// Counts the memory of a request that waits for the other shards.
    pub fn add_waiting(&mut self, bytes: usize) {
        self.waiting_bytes += bytes;
    }

    /// That request is answered.
    pub fn remove_waiting(&mut self, bytes: usize) {
        self.waiting_bytes -= bytes;
    }
}

impl Shard {
    /// The position of this shard among those of its server.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Takes the messages for other shards, with the numbers of their receivers.
    pub fn take_shard_messages(&mut self) -> Vec<(usize, ShardMessage)> {
        std::mem::take(&mut self.exchange.outbox)
    }

    /// Handles a message of another shard.
    pub fn shard_message(&mut self, message: ShardMessage, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        match message.0 {
            Content::Query { from, number, query } => {
                query(self, now, out);
                self.exchange.outbox.push((from, ShardMessage(Content::Part { number })));
            }
            Content::Part { number } => {
                let mut gatherings = self.exchange.gatherings.iter_mut();
                if let Some(gathering) = gatherings.find(|found| found.number == number) {
                    gathering.parts += 1;
                }
                self.advance_gatherings(now, out);
            }
            Content::Call(call) => call(self, now, out),
            Content::Failed(reason) => self.stop_serving(reason, out),
        }
    }

    /// Tells the other shards that JetStream ends.
    pub(super) fn announce_failure(&mut self, reason: &str) {
        let failed = |to| (to, ShardMessage(Content::Failed(reason.to_owned())));
        self.exchange.outbox.extend(self.shard.others().map(failed));
    }

    /// Continues with `call` on a shard, at once if it is this one.
    pub(super) fn on_shard(
        &mut self,
        shard: usize,
        call: impl FnOnce(&mut Shard, Timestamp, &mut dyn Host) + Send + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if shard == self.shard.index {
            call(self, now, out);
        } else {
            self.exchange.outbox.push((shard, ShardMessage(Content::Call(Box::new(call)))));
        }
    }

    /// Runs `query` on every shard, then `completion` here with the results in any order. Without other shards
    /// both have run when this returns. `bytes` is the memory that `completion` holds meanwhile.
    pub(super) fn gather<T: Send + 'static>(
        &mut self,
        bytes: usize,
        query: impl Fn(&mut Shard, Timestamp, &mut dyn Host) -> T + Send + Sync + 'static,
        completion: impl FnOnce(&mut Shard, Vec<T>, Timestamp, &mut dyn Host) + Send + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let parts = Arc::new(Mutex::new(Vec::new()));
        let gathered = parts.clone();
        let exchange = &mut self.exchange;
        exchange.last_number.0 += 1;
        exchange.add_waiting(bytes);
        exchange.gatherings.push_back(Gathering {
            number: exchange.last_number,
            query: Arc::new(move |shard, now, out| {
                let part = query(shard, now, out);
                parts.lock().unwrap_or_else(PoisonError::into_inner).push(part);
            }),
            parts: 0,
            completion: Box::new(move |shard, now, out| {
                let parts =
                    std::mem::take(&mut *gathered.lock().unwrap_or_else(PoisonError::into_inner));
                completion(shard, parts, now, out);
            }),
            bytes,
        });
        self.advance_gatherings(now, out);
    }

    /// Completes the gatherings that have all their parts, and sends out those that wait.
    fn advance_gatherings(&mut self, now: Timestamp, out: &mut dyn Host) {
        let ShardId { index: from, count, .. } = self.shard;
        loop {
            let exchange = &mut self.exchange;
            if exchange.gatherings.front().is_some_and(|first| first.parts == count)
                && let Some(complete) = exchange.gatherings.pop_front()
            {
                exchange.active -= 1;
                exchange.remove_waiting(complete.bytes);
                (complete.completion)(self, now, out);
                continue;
            }
            let at = exchange.active;
            let Some(next) = exchange.gatherings.get(at).filter(|_| at < MAX_ACTIVE) else {
                return;
            };
            let (number, query) = (next.number, next.query.clone());
            exchange.active += 1;
            let ask =
                |to| (to, ShardMessage(Content::Query { from, number, query: query.clone() }));
            exchange.outbox.extend(self.shard.others().map(ask));
            query(self, now, out);
            if let Some(next) = self.exchange.gatherings.get_mut(at) {
                next.parts += 1;
            }
        }
    }
}
