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
use crate::shard::{ConsumerId, Host, Incoming, Outgoing, ShardContext, StreamEntry, Target};
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{Access, Store};
use crate::stream::{DirectGet, Reading};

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
    fn send_reading(&self, get: &mut DirectGet, reading: Reading, out: &mut dyn Host) -> usize {
        let Some(response) = self.stream.advance_direct(get, reading) else { return 0 };
        let plain = Outgoing::plain(&response.subject, &response.payload);
        let message = Outgoing { reply: &response.reply, header: &response.header, ..plain };
        if !out.send(&self.account, self.id.client(), message)
            && !out.has_interest(&self.account, &response.subject)
        {
            get.cancel();
        }
        response.header.len() + response.payload.len() + COST_OF_SENDING
    }

    /// Starts a task that loads the blocks which `access` needs. False if the stream rests, and no task has started.
    fn prefetch(
        &mut self,
        access: Access<'_>,
        borrower: Reader,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let access = access.into_owned();
        let load = move |store: &mut dyn Store| {
            store.prefetch(&access);
            access
        };
        self.spawn_on_store(Cost::Waits, load, cx, move |entry, access, _| {
            let prefetched = &mut entry.readers.prefetched;
            prefetched.truncate(MAX_PREFETCHED - 1);
            prefetched.insert(0, access);
            entry.end_borrowing(borrower);
        })
    }

    /// Queues a reader of the stream that may still need a task.
    fn queue_reader(&mut self, reader: Runnable, cx: &mut ShardContext<'_>) {
        cx.ready.push(reader);
        if !self.can_lend_to_reader()
            && let Some(until) = &mut self.readers.readers_first_until
        {
            *until = cx.ready.queued();
        }
    }

    /// Returns a message for the stream if it can be stored at once. Otherwise it waits for a task that loads blocks.
    pub(crate) fn unless_prefetching(
        &mut self,
        target: Target,
        message: Incoming,
        cx: &mut ShardContext<'_>,
    ) -> Option<Incoming> {
        if self.prefetches_for(&message, cx) {
            self.queue_first(Input::message(target, "", message, &crate::shard::NoRequester), cx);
            return None;
        }
        Some(message)
    }

    /// Starts a task if a message for the stream needs blocks that are not loaded. Returns whether it did.
    pub(crate) fn prefetches_for(&mut self, message: &Incoming, cx: &mut ShardContext<'_>) -> bool {
        let access = self.stream.access_of(&message.subject, &message.header, &message.payload);
        let access = access.filter(|access| self.needs_prefetch(access));
        access.is_some_and(|access| self.prefetch(access, Reader::Message, cx))
    }

    /// Whether `access` to a replica must wait for a task that loads blocks. It must then be
    /// repeated once the stream [`can_apply`](crate::shard::Shard::can_apply).
    pub fn awaits_prefetch(&mut self, access: Access<'_>, cx: &mut ShardContext<'_>) -> bool {
        if !self.needs_prefetch(&access) {
            return false;
        }
        // Earlier entries must be finished before the store leaves.
        self.end_applying(cx);
        let can_apply = self.can_apply();
        let can_lend = can_apply
            && self.can_lend_to_reader()
            && self.readers.readers_first_until <= Some(cx.ready.served());
        self.readers.is_replica_refused = !can_lend;
        !can_lend || self.prefetch(access, Reader::Replica, cx)
    }

    /// Whether the engine's turn must end, so that the next reader does not take the store before a refused replica.
    pub(crate) fn yields_to_replica(&mut self) -> bool {
        self.can_lend_to_reader() && std::mem::take(&mut self.readers.is_replica_refused)
    }

    /// Starts a task for the lookup that a consumer has given up, or queues the consumer to try that again.
    pub(crate) fn spawn_lookup(&mut self, consumer: ConsumerId, cx: &mut ShardContext<'_>) {
        let can_lend = self.can_lend_to_reader();
        let Some(entry) = self.consumers.get_mut(consumer) else { return };
        let Some(read) = can_lend.then(|| entry.consumer.take_slow_read()).flatten() else {
            return self.queue_reader(Runnable::Consumer(consumer), cx);
        };
        let search = move |store: &mut dyn Store| (read.run(store), read);
        self.spawn_on_store(Cost::Waits, search, cx, move |entry, (next, read), cx| {
            entry.end_borrowing(Reader::Queued);
            if let Some((entry, next)) = entry.consumers.get_mut(consumer).zip(next) {
                entry.consumer.end_slow_read(&read, next);
            }
            cx.ready.push(Runnable::Consumer(consumer));
        });
    }

    /// A direct get; `subject` is the one at the end of the request's.
    pub(crate) fn direct_get(
        &mut self,
        message: &Incoming,
        subject: Option<&[u8]>,
        cx: &mut ShardContext<'_>,
    ) {
        let (reply, header, body) = (message.reply.clone(), &message.header, &message.payload);
        let get = match subject {
            None => self.stream.direct_get(reply, header, body),
            Some(subject) => self.stream.direct_get_last(subject, reply, header, body),
        };
        let Some(mut get) = get else { return };
        if self.readers.unfinished_gets >= MAX_UNFINISHED {
            get.refuse_if_long();
        }
        self.send_direct(get, Reader::Message, cx);
    }

    /// Resumes an unfinished reply.
    pub(crate) fn resume_direct(&mut self, get: DirectGet, cx: &mut ShardContext<'_>) {
        self.readers.unfinished_gets = self.readers.unfinished_gets.saturating_sub(1);
        self.send_direct(get, Reader::Queued, cx);
    }

    /// Sends the reply to a direct get, a bounded part at a time.
    fn send_direct(&mut self, mut get: DirectGet, borrower: Reader, cx: &mut ShardContext<'_>) {
        let (mut sent, mut allowance) = (0, ALLOWANCE);
        while !get.is_done() && !self.is_busy() && sent <= MAX_SENT_PER_TURN {
            // With a whole allowance, it would give up in the next turn too.
            let is_deferred = allowance == ALLOWANCE
                && (borrower == Reader::Message || self.can_lend_to_reader());
            match quickly(self.stream.store(), &mut allowance, |store| get.read(store)) {
                Some(reading) => sent += self.send_reading(&mut get, reading, cx.out),
                None if is_deferred => return self.spawn_get(get, Cost::Waits, borrower, cx),
                None => break,
            }
        }
        if get.has_listed() {
            return self.spawn_get(get, Cost::Waits, borrower, cx);
        }
        self.queue_direct(get, cx);
    }

    /// Leaves the rest of a reply for a later turn.
    fn queue_direct(&mut self, get: DirectGet, cx: &mut ShardContext<'_>) {
        if get.is_done() {
            return;
        }
        let rest = Runnable::DirectGet(self.id, Box::new(get));
        self.readers.unfinished_gets += 1;
        if self.is_busy() { self.parked.push(rest) } else { self.queue_reader(rest, cx) }
    }

    /// Starts a task for the next lookup of a direct get: a short one, and a long one if that gives up.
    fn spawn_get(
        &mut self,
        get: DirectGet,
        cost: Cost,
        borrower: Reader,
        cx: &mut ShardContext<'_>,
    ) {
        if self.is_busy() {
            return self.queue_direct(get, cx);
        }
        let read = move |store: &mut dyn Store| match cost {
            Cost::Grows => (Some(get.read(store)), get),
            _ => (briefly(store, |store| get.read(store)), get),
        };
        self.spawn_on_store(cost, read, cx, move |entry, (reading, mut get), cx| {
            let Some(reading) = reading else {
                return entry.spawn_get(get, Cost::Grows, borrower, cx);
            };
            entry.send_reading(&mut get, reading, cx.out);
            if get.has_listed() {
                return entry.send_direct(get, borrower, cx);
            }
            entry.end_borrowing(borrower);
            entry.queue_direct(get, cx);
        });
    }
}
