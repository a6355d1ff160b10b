//! Reads that are too slow for a turn, done by jobs (see [`jetstream_store::read_budget`]).
//!
//! A direct get or a consumer repeats its lookup in a job, and continues with the result. For a
//! publish or a removal, a job loads the needed blocks, and the message is then handled again.
//! Meanwhile the stream's other messages wait, as for any job.
//!
//! A reader that needs many consecutive jobs must not monopolize the store. The messages and
//! consumers that have waited for one of the reader's jobs are therefore served before the reader's
//! next job ([`super::readers`]). Only a get for the last messages of several subjects keeps the
//! store, for at most 1,024 messages, because its reply must show a single point in time.
//!
//! Invariant: a message whose block a job has loaded is handled before any later message for its
//! stream.

use super::readers::Reader;
use super::remote::{HeldRequest, RecallRoom, retry_requests};
use super::store_jobs::Cost;
use crate::shard::scheduler::run_queue::RunnableTask;
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::timers::Asset;
use crate::shard::{ConsumerId, ShardContext, StreamEntry, StreamId};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_store::file::DEFAULT_CACHE_EXPIRE;
use jetstream_store::read_budget::{ALLOWANCE, briefly, quickly};
use jetstream_store::{Access, Store};
use jetstream_stream::{DirectGet, DirectRead};
use std::collections::VecDeque;
use std::time::Duration;

/// Bytes of a reply to a direct get that are sent in one turn.
const MAX_SENT_PER_TURN: usize = 256 << 10;
/// The cost in bytes of reading and sending a message, in addition to its size.
const COST_OF_SENDING: usize = 1 << 10;
/// The maximum number of unfinished replies to direct gets for one stream. Further requests for
/// multiple messages are refused.
pub(crate) const MAX_UNFINISHED: usize = 4_096;
/// A request larger than this is refused if it would have to wait for its receiver.
const MAX_HELD_REQUEST_BYTES: usize = 4 << 10;
/// How often the gets that wait for their receivers are retried, and how many are retried at once.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
pub(super) const MAX_RETRIED: usize = 256;

/// The gets of a stream that are not answered yet.
#[derive(Default)]
pub(super) struct WaitingGets {
    /// The number of replies to direct gets that wait for a turn.
    unfinished: usize,
    /// The unfinished direct gets that wait for their receivers or for downloads.
    held: VecDeque<DirectGet>,
    /// The requests of the API that wait for downloads.
    pub(super) requests: VecDeque<HeldRequest>,
    /// The room for a recall that has been checked, and has not begun. It shares the gets' timer.
    pub(super) recall_room: Option<RecallRoom>,
}

impl WaitingGets {
    fn hold(&mut self, mut get: DirectGet, stream: StreamId, cx: &mut ShardContext<'_>) {
        get.detach();
        self.unfinished += 1;
        self.held.push_back(get);
        arm_retry(stream, cx);
    }
}

/// Holds a get whose download is under way, or refuses it if too many gets wait.
fn hold_for_download(entry: &mut StreamEntry, mut get: DirectGet, cx: &mut ShardContext<'_>) {
    if entry.gets.unfinished < MAX_UNFINISHED {
        return entry.gets.hold(get, entry.id, cx);
    }
    get.refuse();
    entry.send_direct(get, Reader::Queued, cx);
}

/// Arms the timer that frees the data that quick reads have cached. This is needed because no write
/// or job arms that timer in a stream that is only read. Reads do not pass the current time to the
/// store, so the store's own deadline may be long past.
pub(crate) fn arm_after_reads(entry: &StreamEntry, cx: &mut ShardContext<'_>) {
    let idle_at = cx.now.steady.saturating_add(DEFAULT_CACHE_EXPIRE);
    let deadline = entry.stream.next_deadline(cx.now).map(|deadline| deadline.max(idle_at));
    cx.schedule.arm(Asset::Stream(entry.id), deadline);
}

/// Arms the timer that gives the held gets of a stream their next turn.
pub(super) fn arm_retry(stream: StreamId, cx: &mut ShardContext<'_>) {
    cx.schedule.arm(Asset::HeldGets(stream), Some(cx.now.steady.saturating_add(RETRY_INTERVAL)));
}

impl StreamEntry {
    /// Sends the result of a direct get's `reading`. Returns its cost in bytes.
    fn send_reading(
        &mut self,
        get: &mut DirectGet,
        reading: DirectRead,
        cx: &mut ShardContext<'_>,
    ) -> usize {
        let Some(response) = self.stream.advance_direct(get, reading) else { return 0 };
        let cost = response.header.len() + response.payload.len() + COST_OF_SENDING;
        if self.stream.holds_reply(get) {
            self.stream.send_after_sync(response);
            cx.replies.set_publish_acks(&mut self.held, self.stream.pending_acks());
            return cost;
        }

        let plain = Outgoing::answer(&response.subject, &response.payload);
        let message = Outgoing { reply: &response.reply, header: &response.header, ..plain };
        if !cx.out.send(&self.account, self.id.client(), message)
            && (!cx.out.has_interest(&self.account, &response.subject)
                || cx.out.is_backed_up(&self.account, &response.subject))
        {
            get.cancel();
        }
        cost
    }

    /// Starts a job that loads the blocks which `access` needs. Returns `false` without starting a
    /// job if the stream is busy.
    fn prefetch(
        &mut self,
        access: Access<'_>,
        borrower: Reader,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let StoreState::Free(store) = self.store_state() else { return false };
        let access = access.into_owned();
        let load = move |store: &mut dyn Store| {
            if matches!(access, Access::Purge(_)) {
                // A purge that needs many blocks loads them itself, in a long job.
                briefly(store, |store| store.prefetch(&access));
            } else {
                store.prefetch(&access);
            }
            access
        };
        store.spawn(Cost::Waits, load, cx, move |entry, access, _| {
            entry.readers.record_prefetch(access);
            entry.readers.end_lease(borrower, &mut entry.queue);
        });
        true
    }

    /// Starts a job if a message for the stream needs blocks that are not loaded. Returns whether a
    /// job was started.
    pub(crate) fn start_prefetch_for(
        &mut self,
        message: &Incoming,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let skip = self.stream.skip_before(&message.reply);
        let publish = self.stream.access_of(&message.subject, &message.header, &message.payload);
        let mut is_needed =
            |access: &Access<'_>| self.readers.needs_prefetch(access, self.stream.store());
        let access = match skip {
            Some(skip) if is_needed(&skip) => Some(skip),
            _ => publish.filter(is_needed),
        };
        access.is_some_and(|access| self.prefetch(access, Reader::Message, cx))
    }

    /// Whether `access` to a replica must wait for a job that loads blocks. If so, the caller must
    /// repeat the access once [`can_apply`](crate::shard::Shard::can_apply) returns `true` for the
    /// stream.
    pub fn awaits_prefetch(&mut self, access: Access<'_>, cx: &mut ShardContext<'_>) -> bool {
        if !self.readers.needs_prefetch(&access, self.stream.store()) {
            return false;
        }
        // Earlier entries must be finished before the store is leased.
        self.end_applying(cx);
        let is_free = self.can_apply() && self.queue.can_lend_to_reader();
        !self.readers.admits_replica(is_free, cx.ready)
            || self.prefetch(access, Reader::Replica, cx)
    }

    /// Starts a job for the lookup that a consumer has abandoned as too slow, or queues the
    /// consumer to try again later.
    pub(crate) fn spawn_lookup(&mut self, consumer: ConsumerId, cx: &mut ShardContext<'_>) {
        let can_lend = self.queue.can_lend_to_reader();
        let Some(entry) = self.consumers.get_mut(consumer) else { return };
        let read = if can_lend { entry.consumer.take_slow_read() } else { None };
        let (Some(read), StoreState::Free(store)) = (read, self.store_state()) else {
            return self.readers.push(RunnableTask::Consumer(consumer), &self.queue, cx.ready);
        };

        let cost = if read.is_long() { Cost::Grows } else { Cost::Waits };
        let search = move |store: &mut dyn Store| (read.run(store), read);
        store.spawn(cost, search, cx, move |entry, (next, read), cx| {
            entry.readers.end_lease(Reader::Queued, &mut entry.queue);
            if let Some(entry) = entry.consumers.get_mut(consumer) {
                entry.consumer.end_slow_read(&read, next);
            }
            cx.ready.push(RunnableTask::Consumer(consumer));
        });
    }

    /// Handles a direct get. `subject` is the subject at the end of the request's subject, if any.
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

        let is_full = self.gets.unfinished >= MAX_UNFINISHED;
        if is_full {
            get.refuse_if_long();
        }
        if (is_full || body.len() > MAX_HELD_REQUEST_BYTES) && self.must_wait(&get, cx) {
            get.refuse();
        }
        self.send_direct(get, Reader::Message, cx);
    }

    /// Whether a get's receiver is backed up. A request of a few bytes can cause a reply of a
    /// megabyte, on a route that other accounts need too.
    fn must_wait(&self, get: &DirectGet, cx: &ShardContext<'_>) -> bool {
        get.receiver_to_await().is_some_and(|reply| cx.out.is_backed_up(&self.account, reply))
    }

    /// Gives a turn to the gets that have waited longest for their receivers or their downloads.
    pub(crate) fn retry_gets(&mut self, cx: &mut ShardContext<'_>) {
        retry_requests(self, cx);
        for get in self.gets.held.drain(..self.gets.held.len().min(MAX_RETRIED)) {
            cx.ready.push(RunnableTask::DirectGet(self.id, Box::new(get)));
        }
        if self.gets.held.is_empty() {
            self.gets.held.shrink_to_fit();
        } else {
            arm_retry(self.id, cx);
        }
    }

    /// Resumes an unfinished reply.
    pub(crate) fn resume_direct(&mut self, get: DirectGet, cx: &mut ShardContext<'_>) {
        self.gets.unfinished = self.gets.unfinished.saturating_sub(1);
        self.send_direct(get, Reader::Queued, cx);
    }

    /// Sends the reply to a direct get, a bounded part at a time.
    fn send_direct(&mut self, mut get: DirectGet, borrower: Reader, cx: &mut ShardContext<'_>) {
        let mut sent = 0;
        let mut allowance = ALLOWANCE;
        while !get.is_done() && sent <= MAX_SENT_PER_TURN {
            if self.must_wait(&get, cx) {
                return self.gets.hold(get, self.id, cx);
            }

            // If the read exceeds even a full allowance, it would exceed the allowance in the next
            // turn too, so the read needs a job.
            let is_deferred = allowance == ALLOWANCE
                && (borrower == Reader::Message || self.queue.can_lend_to_reader());
            let StoreState::Free(mut store) = self.store_state() else { break };
            match quickly(store.get(), &mut allowance, |store| get.read(store)) {
                Some(reading) if reading.is_fetching() => return hold_for_download(self, get, cx),
                Some(reading) => sent += self.send_reading(&mut get, reading, cx),
                None if is_deferred => return self.spawn_get(get, Cost::Waits, borrower, cx),
                None => break,
            }
        }

        arm_after_reads(self, cx);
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
        let rest = RunnableTask::DirectGet(self.id, Box::new(get));
        self.gets.unfinished += 1;
        match self.store_state() {
            StoreState::Free(_) => self.readers.push(rest, &self.queue, cx.ready),
            StoreState::Lagging(_) | StoreState::Leased => self.queue.park(rest),
        }
    }

    /// Starts a job for the next lookup of a direct get: first a short job, and then a long job if
    /// the short job gives up.
    fn spawn_get(
        &mut self,
        get: DirectGet,
        cost: Cost,
        borrower: Reader,
        cx: &mut ShardContext<'_>,
    ) {
        let StoreState::Free(store) = self.store_state() else {
            return self.queue_direct(get, cx);
        };

        let read = move |store: &mut dyn Store| match cost {
            Cost::Grows => (Some(get.read(store)), get),
            _ => (briefly(store, |store| get.read(store)), get),
        };
        store.spawn(cost, read, cx, move |entry, (reading, mut get), cx| {
            let Some(reading) = reading else {
                return entry.spawn_get(get, Cost::Grows, borrower, cx);
            };
            if reading.is_fetching() {
                entry.readers.end_lease(borrower, &mut entry.queue);
                return hold_for_download(entry, get, cx);
            }
            entry.send_reading(&mut get, reading, cx);
            if get.has_listed() {
                return entry.send_direct(get, borrower, cx);
            }
            entry.readers.end_lease(borrower, &mut entry.queue);
            entry.queue_direct(get, cx);
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::disk_jobs::{STORED, WatchedBench, add_blocks, cold_stream};
    use crate::shard::tests::*;

    #[test]
    #[ignore = "long"]
    fn gets_load_blocks_only_in_jobs() {
        let gets: [(&str, &[usize]); 6] = [
            (r#"{"seq":30}"#, &[29]),
            (r#"{"last_by_subj":"S.7"}"#, &[57]),
            (r#"{"seq":20,"next_by_subj":"S.7"}"#, &[57]),
            (r#"{"start_time":"2023-11-14T22:13:50Z"}"#, &[30]),
            (r#"{"seq":2,"batch":5,"next_by_subj":"*.7"}"#, &[7, 57]),
            (r#"{"multi_last":["S.7","S.45"],"up_to_seq":60}"#, &[45, 57]),
        ];
        let disk = cold_stream(r#","max_msgs_per_subject":2"#, |_| {}).disk;
        let started = || WatchedBench::restarted(Arc::new(disk.fork(2)));
        for (body, expected) in gets {
            let mut watched = started();
            watched.check_loads_in_jobs(body, |watched| watched.ask("DIRECT.GET.S", body));
            assert_eq!(watched.numbers("answer"), expected, "{body}");
            if let [number] = expected {
                let mut watched = started();
                watched.check_loads_in_jobs(body, |watched| watched.ask("STREAM.MSG.GET.S", body));
                let response: Value =
                    serde_json::from_str(&watched.bench.got("answer")[0]).expect("JSON");
                assert_eq!(response["message"]["seq"], number + 1, "{body}");
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn publishes_load_blocks_only_in_jobs_and_keep_their_order() {
        let expects = "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 58\r\n\r\n";
        let cases = [
            (r#","max_msgs_per_subject":2"#, "", STORED),
            (r#","max_msgs":100"#, "", STORED),
            (r#","max_msgs_per_subject":9"#, expects, STORED + 2),
        ];
        for (config, header, left) in cases {
            let mut watched = cold_stream(config, |_| {});
            watched.check_loads_in_jobs(config, |watched| {
                watched.bench.publish_in("$G", "S.7", "first", header, "x");
                watched.bench.publish_in("$G", "S.45", "second", "", "x");
            });
            assert_eq!(watched.bench.got("first"), [r#"{"stream":"S","seq":101}"#], "{config}");
            assert_eq!(watched.bench.got("second"), [r#"{"stream":"S","seq":102}"#], "{config}");
            assert_eq!(watched.messages(), left, "{config}");
        }
    }

    #[test]
    fn unloadable_block_does_not_hold_back_a_publish_forever() {
        let mut watched = cold_stream(r#","max_msgs":100"#, |_| {});
        watched.disk.set_descriptors(Some(0));
        watched.under_lock(|watched| watched.bench.publish_in("$G", "S.7", "answer", "", "x"));
        assert_eq!(watched.bench.got("answer").len(), 1);
    }

    /// Regression test: a reader that needed a job for each block leased the store again before any
    /// waiting input was served.
    #[test]
    #[ignore = "long"]
    fn publishers_and_other_consumers_are_served_between_the_blocks_of_a_long_read() {
        let readers = [
            ("CONSUMER.MSG.NEXT.S.slow", r#"{"batch":100,"no_wait":true}"#),
            ("DIRECT.GET.S", r#"{"seq":1,"batch":100,"next_by_subj":"*.*"}"#),
        ];
        for (call, body) in readers {
            let mut watched = cold_stream(r#","retention":"interest""#, |bench| {
                bench.consumer("S", "slow", r#","filter_subject":"*.*""#);
                bench.consumer("S", "other", "");
            });
            watched.bench.world.listeners.extend(["answer", "other"].map(str::to_owned));
            watched.ask(call, body);
            let mut is_sent = false;
            while watched.bench.got("stored").is_empty() || watched.numbers("other").is_empty() {
                watched.bench.engine.work(watched.bench.now, &mut watched.bench.world);
                let jobs = watched.bench.start_commit();
                if !jobs.is_empty() && !std::mem::replace(&mut is_sent, true) {
                    watched.bench.publish_in(
                        "$G",
                        "$JS.API.CONSUMER.MSG.NEXT.S.other",
                        "other",
                        "",
                        "1",
                    );
                    watched.bench.publish_in("$G", "S.0", "stored", "", "x");
                }
                jobs.iter().for_each(|job| watched.run(job));
            }
            assert!(watched.numbers("answer").len() < STORED / 2, "{call}");
            watched.settle();
            assert_eq!(watched.numbers("answer"), Vec::from_iter(0..STORED), "{call}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn publisher_is_served_between_the_blocks_of_a_long_search_without_matches() {
        let mut watched = cold_stream(r#","retention":"workqueue""#, |bench| {
            bench.consumer("S", "c", r#","filter_subject":"S.rare""#);
            bench.request("S.rare", "first");
            // One job searches a block or two, so three blocks would be too few.
            add_blocks(bench, 2);
        });
        watched.bench.request("S.rare", "last");
        watched.bench.request("$JS.API.CONSUMER.MSG.NEXT.S.c", "1");
        watched.bench.world.listeners.push("answer".to_owned());
        watched.ask("CONSUMER.MSG.NEXT.S.c", "1");
        let id = watched.bench.engine.hosted("$G", "S").expect("the stream");
        let last =
            |watched: &WatchedBench| watched.bench.engine.stream(id).map(|s| s.last_sequence());
        let (before, mut tasks) = (last(&watched), 0);
        while last(&watched) == before {
            watched.bench.engine.work(watched.bench.now, &mut watched.bench.world);
            for job in watched.bench.start_commit() {
                tasks += 1;
                if tasks == 1 {
                    watched.bench.publish_in("$G", "S.0", "", "", "x");
                }
                watched.run(&job);
            }
        }
        assert!(tasks <= 2 && watched.bench.got("answer").is_empty(), "{tasks} tasks came first");
        watched.settle();
        assert_eq!(watched.bench.got("answer"), ["last"]);
    }

    /// Regression test: the reply continued in later turns. Meanwhile a put removed a listed
    /// message, and the reply ended with 404.
    #[test]
    #[ignore = "long"]
    fn multi_last_get_returns_the_messages_of_one_point_in_time() {
        let mut watched = cold_stream(r#","max_msgs_per_subject":1"#, |_| {});
        watched.ask("DIRECT.GET.S", r#"{"multi_last":["S.*"]}"#);
        watched.bench.publish_in("$G", "S.49", "stored", "", "x");
        watched.settle();
        assert_eq!(watched.numbers("answer"), Vec::from_iter(STORED / 2..STORED));
        assert_eq!(watched.bench.got("stored").len(), 1);
    }
}
