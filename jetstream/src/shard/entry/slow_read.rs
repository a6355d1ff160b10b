//! Reads that are too slow for a turn, done by tasks (see [`crate::store::read_budget`]).
//!
//! A direct get or a consumer repeats its lookup in a task, and goes on with the result. A publish or a removal has a task
//! load the blocks that it needs, and is then handled again. Meanwhile the stream's other messages wait, as for any task.
//!
//! A reader that needs one task after the other must not keep the store to itself. So the messages and consumers that
//! have waited for one of its tasks go before the next ([`super::readers`]). Only a get for the last messages of
//! several subjects keeps the store, for at most 1,024 messages: its reply must be of one moment.

use super::readers::Reader;
use super::store_jobs::Cost;
use crate::shard::scheduler::run_queue::Runnable;
use crate::shard::{ConsumerId, Host, Incoming, Outgoing, ShardContext, StreamEntry};
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{Access, Store};
use crate::stream::{DirectGet, Reading};

/// Bytes of a reply to a direct get that are sent in one turn.
const MAX_SENT_PER_TURN: usize = 256 << 10;
/// The cost in bytes of reading and sending a message, in addition to its size.
const COST_OF_SENDING: usize = 1 << 10;
/// The most unfinished answers to direct gets of one stream. Further requests for several messages are refused.
pub(crate) const MAX_UNFINISHED: usize = 4_096;

impl StreamEntry {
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

    /// Starts a task that loads the blocks which `access` needs. False if the stream is busy, and no task has started.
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
            entry.readers.record_prefetch(access);
            entry.readers.end_lease(borrower, &mut entry.queue);
        })
    }

    /// Starts a task if a message for the stream needs blocks that are not loaded. Returns whether it did.
    pub(crate) fn prefetches_for(&mut self, message: &Incoming, cx: &mut ShardContext<'_>) -> bool {
        let access = self.stream.access_of(&message.subject, &message.header, &message.payload);
        let access =
            access.filter(|access| self.readers.needs_prefetch(access, self.stream.store()));
        access.is_some_and(|access| self.prefetch(access, Reader::Message, cx))
    }

    /// Whether `access` to a replica must wait for a task that loads blocks. It must then be
    /// repeated once the stream [`can_apply`](crate::shard::Shard::can_apply).
    pub fn awaits_prefetch(&mut self, access: Access<'_>, cx: &mut ShardContext<'_>) -> bool {
        if !self.readers.needs_prefetch(&access, self.stream.store()) {
            return false;
        }
        // Earlier entries must be finished before the store leaves.
        self.end_applying(cx);
        let is_free = self.can_apply() && self.queue.can_lend_to_reader();
        !self.readers.admits_replica(is_free, cx.ready)
            || self.prefetch(access, Reader::Replica, cx)
    }

    /// Starts a task for the lookup that a consumer has given up, or queues the consumer to try that again.
    pub(crate) fn spawn_lookup(&mut self, consumer: ConsumerId, cx: &mut ShardContext<'_>) {
        let can_lend = self.queue.can_lend_to_reader();
        let Some(entry) = self.consumers.get_mut(consumer) else { return };
        let Some(read) = can_lend.then(|| entry.consumer.take_slow_read()).flatten() else {
            return self.readers.push(Runnable::Consumer(consumer), &self.queue, cx.ready);
        };
        let search = move |store: &mut dyn Store| (read.run(store), read);
        self.spawn_on_store(Cost::Waits, search, cx, move |entry, (next, read), cx| {
            entry.readers.end_lease(Reader::Queued, &mut entry.queue);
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
        if self.unfinished_gets >= MAX_UNFINISHED {
            get.refuse_if_long();
        }
        self.send_direct(get, Reader::Message, cx);
    }

    /// Resumes an unfinished reply.
    pub(crate) fn resume_direct(&mut self, get: DirectGet, cx: &mut ShardContext<'_>) {
        self.unfinished_gets = self.unfinished_gets.saturating_sub(1);
        self.send_direct(get, Reader::Queued, cx);
    }

    /// Sends the reply to a direct get, a bounded part at a time.
    fn send_direct(&mut self, mut get: DirectGet, borrower: Reader, cx: &mut ShardContext<'_>) {
        let (mut sent, mut allowance) = (0, ALLOWANCE);
        while !get.is_done() && !self.is_busy() && sent <= MAX_SENT_PER_TURN {
            // With a whole allowance, it would give up in the next turn too.
            let is_deferred = allowance == ALLOWANCE
                && (borrower == Reader::Message || self.queue.can_lend_to_reader());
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
        self.unfinished_gets += 1;
        if self.is_busy() {
            self.queue.park(rest)
        } else {
            self.readers.push(rest, &self.queue, cx.ready)
        }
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
            entry.readers.end_lease(borrower, &mut entry.queue);
            entry.queue_direct(get, cx);
        });
    }
}
