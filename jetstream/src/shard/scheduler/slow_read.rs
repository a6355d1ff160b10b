//! Reads that are too slow for a turn, done by tasks (see [`crate::store::read_budget`]).
//!
//! A direct get or a consumer repeats its lookup in a task, and goes on with the result. A publish or a removal has a task
//! load the blocks that it needs, and is then handled again. Meanwhile the stream's other messages wait, as for any task.
//!
//! A reader that needs one task after the other must not keep the store to itself. So the messages and consumers that
//! have waited for one of its tasks go before the next ([`StreamEntry::can_lend_to_reader`]). Only a get for the last messages of
//! several subjects keeps the store, for at most 1,024 messages: its reply must be of one moment.

use super::run_queue::Runnable;
use super::store_jobs::Cost;
use super::store_queue::Input;
use crate::shard::{ConsumerId, Host, Incoming, Outgoing, Shard, StreamEntry, StreamId, Target};
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{Access, Store};
use crate::stream::{DirectGet, Reading};
use crate::util::time::Timestamp;

/// Bytes of a reply to a direct get that are sent in one turn.
const MAX_SENT_PER_TURN: usize = 256 << 10;
/// The cost in bytes of reading and sending a message, in addition to its size.
const COST_OF_SENDING: usize = 1 << 10;
/// The most unfinished answers to direct gets of one stream. Further requests for several messages are refused.
pub(crate) const MAX_UNFINISHED: usize = 4_096;
/// How many accesses are remembered as prefetched: more than can wait for one stream at the same time.
const MAX_PREFETCHED: usize = 16;

/// Who needs a task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// The message whose turn it is.
    Message,
    /// A consumer, or the rest of a direct get. It waits in the engine's queue.
    Queued,
    /// The cluster, which applies, reviews or copies messages after each turn of the engine.
    Replica,
}

/// The state of those who borrow a stream's store to read.
#[derive(Default)]
pub(crate) struct ReaderQueue {
    /// Accesses whose blocks a task has loaded, and that were not repeated yet.
    prefetched: Vec<Access<'static>>,
    /// Set if the replica has had the store since the last reader. It then leaves the store to the readers that were
    /// refused, until the engine has served this many of its queue.
    readers_first_until: Option<u64>,
    /// The replica has been refused, and has not had a try with a free store since.
    is_replica_refused: bool,
    /// The stream's [`Runnable::DirectGet`]s.
    unfinished_gets: usize,
}

impl StreamEntry {
    /// Whether a task should load blocks before `access`. Right after such a task the reply is no, so that a block
    /// which cannot be loaded, or does not stay, stops nothing for good.
    fn needs_prefetch(&mut self, access: &Access<'_>) -> bool {
        let prefetched = &mut self.readers.prefetched;
        let Some(position) = prefetched.iter().position(|known| known == access) else {
            return !self.stream.store().is_cached(access);
        };
        prefetched.remove(position);
        false
    }

    /// Decides who may borrow the store after a task of `borrower`.
    fn end_borrowing(&mut self, borrower: Reader) {
        if borrower != Reader::Message {
            self.owe_turn();
            self.readers.readers_first_until = (borrower == Reader::Replica).then_some(0);
        }
    }

    /// Sends what follows from a direct get's `reading`. Returns its cost in bytes.
    fn send_reading(
        &self,
        id: StreamId,
        get: &mut DirectGet,
        reading: Reading,
        out: &mut dyn Host,
    ) -> usize {
        let Some(response) = self.stream.advance_direct(get, reading) else { return 0 };
        let plain = Outgoing::plain(&response.subject, &response.payload);
        let message = Outgoing { reply: &response.reply, header: &response.header, ..plain };
        if !out.send(&self.account, id.client(), message)
            && !out.has_interest(&self.account, &response.subject)
        {
            get.cancel();
        }
        response.header.len() + response.payload.len() + COST_OF_SENDING
    }
}

impl Shard {
    /// Starts a task that loads the blocks which `access` needs. False if the stream rests, and no task has started.
    fn prefetch(&mut self, id: StreamId, access: Access<'_>, borrower: Reader) -> bool {
        let access = access.into_owned();
        let load = move |store: &mut dyn Store| {
            store.prefetch(&access);
            access
        };
        self.spawn_on_store(id, Cost::Waits, load, move |engine, access, _, _| {
            let Some(entry) = engine.streams.get_mut(&id) else { return };
            let prefetched = &mut entry.readers.prefetched;
            prefetched.truncate(MAX_PREFETCHED - 1);
            prefetched.insert(0, access);
            entry.end_borrowing(borrower);
        })
    }

    /// Queues a reader of stream `id` that may still need a task.
    fn queue_reader(&mut self, id: StreamId, reader: Runnable) {
        self.ready.push(reader);
        let entry = self.streams.get_mut(&id).filter(|entry| !entry.can_lend_to_reader());
        if let Some(until) = entry.and_then(|entry| entry.readers.readers_first_until.as_mut()) {
            *until = self.ready.queued();
        }
    }

    /// Returns a message for stream `id` if it can be stored at once. Otherwise it waits for a task that loads blocks.
    pub(crate) fn unless_prefetching(
        &mut self,
        id: StreamId,
        target: Target,
        message: Incoming,
    ) -> Option<Incoming> {
        if self.prefetches_for(id, &message) {
            self.queue_first(id, Input::message(target, "", message, &crate::shard::NoRequester));
            return None;
        }
        Some(message)
    }

    /// Starts a task if a message for stream `id` needs blocks that are not loaded. Returns whether it did.
    pub(crate) fn prefetches_for(&mut self, id: StreamId, message: &Incoming) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return false };
        let access = entry.stream.access_of(&message.subject, &message.header, &message.payload);
        let access = access.filter(|access| entry.needs_prefetch(access));
        access.is_some_and(|access| self.prefetch(id, access, Reader::Message))
    }

    /// Whether `access` to a replica must wait for a task that loads blocks. It must then be repeated once the stream
    /// [`can_apply`](Shard::can_apply).
    pub fn awaits_prefetch(
        &mut self,
        id: StreamId,
        access: Access<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> bool {
        if !self.streams.get_mut(&id).is_some_and(|entry| entry.needs_prefetch(&access)) {
            return false;
        }
        // Earlier entries must be finished before the store leaves.
        self.end_applying(id, now, out);
        let can_apply = self.can_apply(id);
        let Some(entry) = self.streams.get_mut(&id) else { return true };
        let can_lend = can_apply
            && entry.can_lend_to_reader()
            && entry.readers.readers_first_until <= Some(self.ready.served());
        entry.readers.is_replica_refused = !can_lend;
        !can_lend || self.prefetch(id, access, Reader::Replica)
    }

    /// Whether the engine's turn must end, so that the next reader does not take the store before a refused replica.
    pub(crate) fn yields_to_replica(&mut self, id: StreamId) -> bool {
        let entry = self.streams.get_mut(&id).filter(|entry| entry.can_lend_to_reader());
        entry.is_some_and(|entry| std::mem::take(&mut entry.readers.is_replica_refused))
    }

    /// Starts a task for the lookup that a consumer has given up, or queues the consumer to try that again.
    pub(crate) fn spawn_lookup(&mut self, consumer: ConsumerId) {
        let Some(stream_entry) = self.streams.of_consumer_mut(consumer) else { return };
        let can_lend = stream_entry.can_lend_to_reader();
        let Some(entry) = stream_entry.consumers.get_mut(&consumer) else { return };
        let stream = entry.stream;
        let Some(read) = can_lend.then(|| entry.consumer.take_slow_read()).flatten() else {
            return self.queue_reader(stream, Runnable::Consumer(consumer));
        };
        let search = move |store: &mut dyn Store| (read.run(store), read);
        self.spawn_on_store(stream, Cost::Waits, search, move |engine, (next, read), _, _| {
            let Some(stream_entry) = engine.streams.get_mut(&stream) else { return };
            stream_entry.end_borrowing(Reader::Queued);
            if let Some((entry, next)) = stream_entry.consumers.get_mut(&consumer).zip(next) {
                entry.consumer.end_slow_read(&read, next);
            }
            engine.ready.push(Runnable::Consumer(consumer));
        });
    }

    /// A direct get; `subject` is the one at the end of the request's.
    pub(crate) fn direct_get(
        &mut self,
        id: StreamId,
        message: &Incoming,
        subject: Option<&[u8]>,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get(&id) else { return };
        let (reply, header, body) = (message.reply.clone(), &message.header, &message.payload);
        let get = match subject {
            None => entry.stream.direct_get(reply, header, body),
            Some(subject) => entry.stream.direct_get_last(subject, reply, header, body),
        };
        let Some(mut get) = get else { return };
        if entry.readers.unfinished_gets >= MAX_UNFINISHED {
            get.refuse_if_long();
        }
        self.send_direct(id, get, Reader::Message, out);
    }

    /// Resumes an unfinished reply.
    pub(crate) fn resume_direct(&mut self, id: StreamId, get: DirectGet, out: &mut dyn Host) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.readers.unfinished_gets = entry.readers.unfinished_gets.saturating_sub(1);
        }
        self.send_direct(id, get, Reader::Queued, out);
    }

    /// Sends the reply to a direct get, a bounded part at a time.
    fn send_direct(
        &mut self,
        id: StreamId,
        mut get: DirectGet,
        borrower: Reader,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let (mut sent, mut allowance) = (0, ALLOWANCE);
        while !get.is_done() && !entry.is_busy() && sent <= MAX_SENT_PER_TURN {
            // With a whole allowance, it would give up in the next turn too.
            let is_deferred = allowance == ALLOWANCE
                && (borrower == Reader::Message || entry.can_lend_to_reader());
            match quickly(entry.stream.store(), &mut allowance, |store| get.read(store)) {
                Some(reading) => sent += entry.send_reading(id, &mut get, reading, out),
                None if is_deferred => return self.spawn_get(id, get, Cost::Waits, borrower),
                None => break,
            }
        }
        if get.has_listed() {
            return self.spawn_get(id, get, Cost::Waits, borrower);
        }
        self.queue_direct(id, get);
    }

    /// Leaves the rest of a reply for a later turn.
    fn queue_direct(&mut self, id: StreamId, get: DirectGet) {
        if get.is_done() {
            return;
        }

        let Some(entry) = self.streams.get_mut(&id) else { return };
        let rest = Runnable::DirectGet(id, Box::new(get));
        entry.readers.unfinished_gets += 1;
        if entry.is_busy() { entry.parked.push(rest) } else { self.queue_reader(id, rest) }
    }

    /// Starts a task for the next lookup of a direct get: a short one, and a long one if that gives up.
    fn spawn_get(&mut self, id: StreamId, get: DirectGet, cost: Cost, borrower: Reader) {
        if self.streams.get(&id).is_some_and(StreamEntry::is_busy) {
            return self.queue_direct(id, get);
        }
        let read = move |store: &mut dyn Store| match cost {
            Cost::Grows => (Some(get.read(store)), get),
            _ => (briefly(store, |store| get.read(store)), get),
        };
        self.spawn_on_store(id, cost, read, move |engine, (reading, mut get), _, out| {
            let Some(entry) = engine.streams.get_mut(&id) else { return };
            let Some(reading) = reading else {
                return engine.spawn_get(id, get, Cost::Grows, borrower);
            };
            entry.send_reading(id, &mut get, reading, out);
            if get.has_listed() {
                return engine.send_direct(id, get, borrower, out);
            }
            entry.end_borrowing(borrower);
            engine.queue_direct(id, get);
        });
    }
}
