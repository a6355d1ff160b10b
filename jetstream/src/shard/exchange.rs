//! The engines of one server and the messages between them.
//!
//! A server runs one [`Shard`] engine for each shard. A stream's account and name determine which
//! shard holds the stream and its consumers. The driver hands every request about a stream to that
//! shard ([`shard_of_request`]). A client's publishes and requests for one stream therefore keep
//! their order.
//!
//! A shard never accesses another shard. For a reply that needs all shards, a shard sends a
//! [`ShardMessage`] to every other shard and continues with other work. The other shards send their
//! parts of the reply back in the same way. This is called a *gathering* ([`Exchange::gather`]).
//! The driver must deliver the messages from one shard to another in order.

use super::scheduler::job::Continuation;
use super::{Host, Shard};
use jetstream_api::consumer::subjects::reset_consumer;
use jetstream_api::subjects::Call;
use jetstream_util::time::Now;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of one shard's gatherings that the other shards work on at the same time.
/// Each part can be as large as a page of stream infos.
const MAX_ACTIVE: usize = 16;
/// The maximum total size of the requests that may wait for a gathering on one shard. Further
/// requests are dropped.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// The position of a shard among those of its server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardId {
    /// The shard's number, from 0.
    pub index: usize,
    /// How many shards the server has; at least 1.
    pub count: usize,
    /// The first shard that holds streams. In a cluster this is 1, because shard 0 runs the meta
    /// group.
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
}

/// Returns which of `count` shards holds a stream. Nothing on disk depends on the result, so
/// `count` may differ at each startup.
///
/// Names that end in consecutive numbers, such as the names of partitions, go to consecutive
/// shards. A plain hash would be uneven: with two shards and eight such streams, it would put seven
/// or more streams on the same shard in one case out of fourteen.
pub fn shard_of_stream(account: &str, stream: &str, count: usize) -> usize {
    if count <= 1 {
        return 0;
    }
    let stem = stream.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let number = stream.get(stem.len()..).and_then(|digits| digits.parse::<u64>().ok());
    let (stem, number) = number.map_or((stream, 0), |number| (stem, number));
    let (round, place) = (number / count as u64, number % count as u64);
    let sum = crc32c::crc32c_append(crc32c::crc32c(account.as_bytes()), stem.as_bytes());
    // Each run of `count` consecutive numbers starts at a different shard. Otherwise numbers in
    // steps of ten could all map to the same shard.
    let first = super::Random::new(u64::from(sum).wrapping_add(round << 32)).next() % count as u64;
    usize::try_from((first + place) % count as u64).unwrap_or(0)
}

/// Which of `count` shards answers an API request: the shard of the stream that the subject names,
/// or else one chosen by the account.
pub fn shard_of_request(account: &str, subject: &[u8], count: usize) -> usize {
    shard_of_stream(account, stream_of_request(subject).unwrap_or_default(), count)
}

/// The stream that the subject of a request names.
pub(super) fn stream_of_request(subject: &[u8]) -> Option<&str> {
    if let Some((stream, _)) = reset_consumer(subject) {
        return Some(stream);
    }
    let call = Call::parse(std::str::from_utf8(subject).ok()?)?;
    Some(call.stream()).filter(|name| !name.is_empty())
}

/// Adds a shard's part to the results of a gathering. The results are shared with the gathering's
/// completion handler.
type Query = Arc<dyn Fn(&mut Shard, Now, &mut dyn Host) + Send + Sync>;

/// A message from one shard to another. The driver gives it to [`Shard::shard_message`] of the
/// receiver.
pub struct ShardMessage(Continuation);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct GatheringId(u64);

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
    /// The memory used by the request that waits for this gathering.
    bytes: usize,
}

/// A shard's exchanges in progress with the other shards.
///
/// Invariant: gatherings complete in the order in which they began, and at most [`MAX_ACTIVE`] have
/// been sent out.
pub(super) struct Exchange {
    shard: ShardId,
    /// Calls for this shard.
    inbox: VecDeque<Continuation>,
    /// Messages that the driver has not taken yet, with the numbers of their receivers.
    outbox: Vec<(usize, ShardMessage)>,
    /// Gatherings in the order in which they began and will complete. The first `active` were sent
    /// out.
    gatherings: VecDeque<Gathering>,
    active: usize,
    last_number: GatheringId,
    waiting_bytes: usize,
}

impl Exchange {
    pub(super) fn new(shard: ShardId) -> Exchange {
        Exchange {
            shard,
            inbox: VecDeque::new(),
            outbox: Vec::new(),
            gatherings: VecDeque::new(),
            active: 0,
            last_number: GatheringId::default(),
            waiting_bytes: 0,
        }
    }

    /// Whether so many requests wait for the other shards that the next request must be dropped.
    /// Pausing the inbox instead would let one account's list requests stop the publishers of all
    /// accounts.
    pub(super) fn is_full(&self) -> bool {
        self.waiting_bytes > MAX_WAITING_BYTES
    }

    /// Counts the memory of a request that waits for the other shards.
    pub(super) fn add_waiting(&mut self, bytes: usize) {
        self.waiting_bytes += bytes;
    }

    /// Stops counting the memory of a request that no longer waits for the other shards.
    pub(super) fn remove_waiting(&mut self, bytes: usize) {
        self.waiting_bytes -= bytes;
    }

    /// Queues a call for a shard, which may be this one.
    pub(super) fn send(
        &mut self,
        to: usize,
        call: impl FnOnce(&mut Shard, Now, &mut dyn Host) + Send + 'static,
    ) {
        let message = ShardMessage(Box::new(call));
        if to == self.shard.index {
            self.received(message)
        } else {
            self.outbox.push((to, message))
        }
    }

    pub(super) fn received(&mut self, message: ShardMessage) {
        self.inbox.push_back(message.0);
    }

    pub(super) fn take_outbox(&mut self) -> Vec<(usize, ShardMessage)> {
        std::mem::take(&mut self.outbox)
    }

    /// Runs `query` on every shard, and then `completion` on this shard with the results in any
    /// order. `bytes` is the memory that `completion` holds meanwhile.
    pub(super) fn gather<T: Send + 'static>(
        &mut self,
        bytes: usize,
        query: impl Fn(&mut Shard, Now, &mut dyn Host) -> T + Send + Sync + 'static,
        completion: impl FnOnce(&mut Shard, Vec<T>, Now, &mut dyn Host) + Send + 'static,
    ) {
        let parts = Arc::new(Mutex::new(Vec::new()));
        let gathered = parts.clone();
        self.last_number.0 += 1;
        self.add_waiting(bytes);
        self.gatherings.push_back(Gathering {
            number: self.last_number,
            query: Arc::new(move |shard, now, out| {
                let part = query(shard, now, out);
                parts.lock().push(part);
            }),
            parts: 0,
            completion: Box::new(move |shard, now, out| {
                let parts = std::mem::take(&mut *gathered.lock());
                completion(shard, parts, now, out);
            }),
            bytes,
        });
    }

    /// The next call that this shard must run. Sends out the gatherings that may begin.
    pub(super) fn poll(&mut self) -> Option<Continuation> {
        let ShardId { index: from, count, .. } = self.shard;
        if let Some(call) = self.inbox.pop_front() {
            return Some(call);
        }

        if self.gatherings.front()?.parts == count {
            let complete = self.gatherings.pop_front()?;
            self.active -= 1;
            self.remove_waiting(complete.bytes);
            return Some(complete.completion);
        }

        if self.active >= MAX_ACTIVE {
            return None;
        }
        let next = self.gatherings.get(self.active)?;
        let (number, query) = (next.number, next.query.clone());
        self.active += 1;
        for to in 0..count {
            let query = query.clone();
            self.send(to, move |shard, now, out| {
                query(shard, now, out);
                shard.exchange.send(from, move |shard, _, _| shard.exchange.add_part(number));
            });
        }
        self.inbox.pop_front()
    }

    fn add_part(&mut self, number: GatheringId) {
        if let Some(gathering) = self.gatherings.iter_mut().find(|it| it.number == number) {
            gathering.parts += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_shard_queries_are_limited_in_number_and_complete_in_order() {
        let mut exchange = Exchange::new(ShardId { index: 0, count: 2, first: 0 });
        (0..=MAX_ACTIVE).for_each(|_| exchange.gather(1, |_, _, _| (), |_, _, _, _| {}));
        assert_eq!(std::iter::from_fn(|| exchange.poll()).count(), MAX_ACTIVE);
        assert_eq!(exchange.take_outbox().len(), MAX_ACTIVE);
        [2, 2, 1].into_iter().for_each(|number| exchange.add_part(GatheringId(number)));
        assert!(exchange.poll().is_none(), "the second waits for the first");
        exchange.add_part(GatheringId(1));
        assert_eq!(std::iter::from_fn(|| exchange.poll()).count(), 3, "two end, and one begins");
        assert_eq!(exchange.waiting_bytes, MAX_ACTIVE - 1);
    }
}
