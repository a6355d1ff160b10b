//! Dispatches the input in a stream's [`StoreQueue`](super::store_queue::StoreQueue) once the
//! stream has caught up.
//!
//! Invariant: a stream's input is handled in the order in which it came, also across the stream's
//! creation and deletion.

use super::job::Continuation;
use super::run_queue::{Progress, RunnableTask};
use super::store_queue::{Input, Phase, StoreState, WaitingInput};
use crate::shard::api::request::RequesterInfo;
use crate::shard::exchange::stream_of_request;
use crate::shard::scheduler::job::Rest;
use crate::shard::scheduler::run_queue::{NextStep, steps};
use crate::shard::{
    Host, Requester, Shard, ShardContext, StreamEntry, StreamId, StreamKey, Target,
};
use jetstream_api::message::Incoming;
use jetstream_util::time::Now;

/// The maximum number of a stream's waiting inputs that are dispatched in one turn.
const MAX_DISPATCHED_PER_TURN: usize = 256;

impl Input {
    pub(crate) fn message(
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
    ) -> Input {
        let requester = if target == Target::Api {
            RequesterInfo::of(requester)
        } else {
            RequesterInfo::default()
        };
        Input::Message { target, account: account.to_owned(), message, requester }
    }
}

impl Shard {
    /// Returns the stream that a message is for, if input for that stream currently has to wait.
    pub(crate) fn queued_stream(
        &self,
        target: Target,
        account: &str,
        subject: &[u8],
    ) -> Option<StreamId> {
        if self.backlog.queue_count() == 0 {
            return None;
        }
        let entry = match target {
            Target::Api => self.entry(self.hosted(account, stream_of_request(subject)?)?),
            _ => self.entry(target.asset()?),
        };
        entry.filter(|entry| entry.queue.is_open()).map(StreamEntry::id)
    }

    /// Does a bounded part of the work that waits for a stream.
    pub(crate) fn run_stream(&mut self, id: StreamId, now: Now, out: &mut dyn Host) {
        let (Some(entry), mut cx) = self.split(Some(id), now, out) else { return };
        if entry.queue.phase() != Phase::Running {
            return;
        }
        if let StoreState::Lagging(store) = entry.store_state() {
            store.run_unfinished(&mut cx);
        } else if !entry.change_subjects(&mut cx) {
            // The input waits for the remaining subscriptions.
        } else if let Some(release) = entry.queue.pop_release() {
            entry.resume_release(release, &mut cx);
        } else if !self.dispatch_queued(id, now, out) {
            return;
        }
        self.ready.push(RunnableTask::Stream(id));
    }

    /// Dispatches a bounded number of a stream's inputs. Returns whether it needs another turn.
    fn dispatch_queued(&mut self, id: StreamId, now: Now, out: &mut dyn Host) -> bool {
        for dispatched in 0..MAX_DISPATCHED_PER_TURN {
            if dispatched > 0 && out.is_turn_over() {
                break;
            }

            let Some(entry) = self.streams.get_mut(id) else { return false };
            let queue = &mut entry.queue;
            if !queue.is_open() || queue.state() == StoreState::Leased {
                // The stream is queued again when its store returns.
                return false;
            }
            if entry.subscriptions.is_changing() || queue.has_work() {
                // The last input has started work that must finish first.
                break;
            }

            let Some(waiting) = queue.pop() else {
                self.with_stream(id, now, out, StreamEntry::spawn_rollup);
                return false;
            };
            self.dispatch(waiting, now, out);
        }
        true
    }

    fn dispatch(&mut self, waiting: WaitingInput, now: Now, out: &mut dyn Host) {
        match waiting.into_input() {
            Input::Message { target, account, message, requester } => {
                self.receive(target, &account, message, &requester, now, out);
            }
            Input::Publish { stream, message, trace } => {
                self.with_stream(stream, now, out, |it, cx| it.publish(message, trace, cx));
            }
            Input::Resume(rest) => rest(self, now, out),
        }
    }

    /// Serves the requests that are queued under a stream's name. Once that stream exists, the
    /// remaining requests move to its queue, ahead of any message for the stream.
    pub(crate) fn dispatch_requests(&mut self, name: StreamKey, now: Now, out: &mut dyn Host) {
        let step = move |shard: &mut Shard, now, out: &mut dyn Host| {
            let mut queue = shard.backlog.unblock_name(&name);
            for dispatched in 0.. {
                if shard.creations.contains(&name) {
                    // The requests are resumed when the creation ends.
                    shard.backlog.block_name(name.clone(), queue);
                    return Progress::Done(());
                }
                if queue.is_empty() {
                    return Progress::Done(());
                }
                if let Some(id) = shard.hosted(&name.account, &name.name) {
                    shard.with_stream(id, now, out, |entry, cx| {
                        entry.queue.lag(cx.backlog, cx.ready);
                        entry.queue.prepend(queue, cx.backlog);
                    });
                    return Progress::Done(());
                }

                if dispatched == MAX_DISPATCHED_PER_TURN || (dispatched > 0 && out.is_turn_over()) {
                    break;
                }
                // Messages for the deleted stream have no target any more.
                if let Some(waiting) = queue.pop_front() {
                    shard.dispatch(waiting, now, out);
                }
            }

            shard.backlog.block_name(name.clone(), queue);
            Progress::More
        };
        self.run_step(steps(step, |_, (), _, _| {}), now, out);
    }

    /// Does one step, and queues the next one.
    pub(crate) fn run_step(&mut self, mut next: NextStep, now: Now, out: &mut dyn Host) {
        let awaited = match next(self, now, out) {
            Progress::Done(()) => return,
            Progress::More => None,
            Progress::AwaitsStore(stream) => Some(stream),
        };
        match awaited.and_then(|stream| self.streams.get_mut(stream)) {
            Some(entry) => entry.queue.park(RunnableTask::Step(next)),
            None => self.ready.push(RunnableTask::Step(next)),
        }
    }
}

/// Runs the rest of a request as soon as its stream is not busy, before any other input.
pub(crate) fn resume_first(
    entry: Option<&mut StreamEntry>,
    cx: &mut ShardContext<'_>,
    rest: impl Rest,
) {
    match entry {
        Some(entry) if entry.queue.state() != StoreState::Free(()) => {
            let id = entry.id;
            let rest: Continuation = Box::new(move |shard, now, out| {
                let (entry, mut cx) = shard.split(Some(id), now, out);
                rest(entry, &mut cx);
            });
            entry.queue.push_front(Input::Resume(rest), cx.backlog);
        }
        entry => rest(entry, cx),
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::deletion::crowded;
    use crate::shard::tests::*;

    #[test]
    fn new_request_does_not_overtake_requests_queued_behind_a_deletion() {
        let mut bench = crowded(&Arc::new(SimDisk::new(1)));
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "", "", "");
        for _ in 0..1_000 {
            bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "", "", "");
        }
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "again", "", "");
        while bench.engine.has_streams("$G") {
            bench.engine.work(bench.now, &mut bench.world);
        }
        assert!(bench.sent_to("again").is_empty());
        assert_eq!(bench.create("s", "")["did_create"], true);
        assert_eq!(code(&bench.json_to("again")[0]), 10059);
        assert_eq!(bench.request("s", "x"), r#"{"stream":"s","seq":1}"#);
        assert_eq!(bench.engine.backlog.bytes(), 0);
    }

    #[test]
    #[ignore = "long"]
    fn publish_does_not_overtake_requests_queued_behind_a_stream_creation() {
        let mut bench = crowded(&Arc::new(SimDisk::new(1)));
        bench.world.is_turn_over = true;
        for (call, body) in [("DELETE", ""), ("CREATE", r#"{"name":"s"}"#), ("PURGE", "")] {
            bench.publish_in("$G", &format!("$JS.API.STREAM.{call}.s"), call, "", body);
        }
        while bench.engine.streams.consumer_count() > 0 {
            bench.engine.work(bench.now, &mut bench.world);
        }
        bench.create_files();
        assert!(bench.engine.has_streams("$G") && bench.sent_to("PURGE").is_empty());
        assert_eq!(bench.request("s", "x"), r#"{"stream":"s","seq":1}"#);
        assert_eq!(bench.json_to("PURGE")[0]["purged"], 0);
    }
}
