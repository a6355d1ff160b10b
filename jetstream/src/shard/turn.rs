//! The entry points for a shard's driver. Each finds the owner of a message, timer, step or job.
//!
//! Invariant: work and timers that do not fit into a turn stay queued or due.

use super::backup::restore::ActiveRestore;
use super::backup::snapshot::Snapshot;
use super::commit::group_commit::confirm_without_sync;
use super::entry::retention::retry_failed;
use super::scheduler::job::Outcome;
use super::scheduler::run_queue::RunnableTask;
use super::scheduler::store_queue::Input;
use super::timers::Asset;
use super::{
    Host, Job, Level, Requester, Shard, ShardMessage, StreamEntry, Target, Trace, Watcher,
};
use jetstream_api::message::Incoming;
use jetstream_disk::Journal;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Now};

/// The maximum number of due streams and consumers that one call handles. Thousands of streams may
/// be due at once, and writing a stream's index waits for the disk.
const MAX_DUE: usize = 16;

impl Shard {
    /// Handles a message that arrived on a subscription.
    pub fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Now,
        out: &mut dyn Host,
    ) {
        self.debug_check();
        let input = |message| Input::message(target, account, message, requester);
        if target == Target::Api
            && let Some(name) = self.backlog.blocked_name(account, &message.subject)
        {
            return self.backlog.push_by_name(name, self.backlog.admit(input(message)));
        }
        match self.queued_stream(target, account, &message.subject) {
            Some(id) => {
                _ = self.with_stream(id, now, out, |it, cx| {
                    it.queue.push_back(input(message), cx.backlog)
                })
            }
            None => self.receive(target, account, message, requester, now, out),
        }
    }

    /// Handles a message that need not wait.
    pub(super) fn receive(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Now,
        out: &mut dyn Host,
    ) {
        match (target, target.asset()) {
            (_, Some(id)) => {
                _ = self.with_stream(id, now, out, |it, cx| it.receive(target, message, cx))
            }
            (Target::Api, _) => self.api(account, &message, requester, now, out),
            (Target::SnapshotAck(id), _) => {
                self.context(now, out).with_snapshot(id, Snapshot::acknowledged)
            }
            (Target::Restore(id), _) => {
                _ = self.with_restore(id, now, out, |it, cx| it.receive_chunk(&message, cx))
            }
            // The cluster layer around this shard handles the other targets.
            _ => {}
        }
    }

    /// Like [`Shard::received`], for a traced message. Only streams handle traced messages.
    pub fn received_traced(
        &mut self,
        target: Target,
        mut message: Incoming,
        trace: Box<Trace>,
        now: Now,
        out: &mut dyn Host,
    ) {
        self.debug_check();
        if let Target::Publish(id) = target {
            trace.exclude_deliveries(&mut message);
            let trace = Some(trace);
            self.with_stream(id, now, out, |it, cx| match it.queue.is_open() {
                true => {
                    it.queue.push_back(Input::Publish { stream: id, message, trace }, cx.backlog)
                }
                false => it.publish(message, trace, cx),
            });
        }
    }

    /// Handles a possible change of the interest in the deliver subject of a consumer or a
    /// snapshot.
    pub fn interest_changed(
        &mut self,
        watcher: Watcher,
        active: bool,
        now: Now,
        out: &mut dyn Host,
    ) {
        match watcher {
            Watcher::Consumer(id) => {
                _ = self.with_stream(id, now, out, |it, cx| it.interest_changed(id, active, cx))
            }
            Watcher::Snapshot(id) => {
                self.context(now, out).with_snapshot(id, |it, cx| it.interest_changed(active, cx))
            }
        }
    }

    /// Declares that the following messages were all taken from the inbox at `taken`. They count
    /// together against the queue limits, however many turns they take. `None` ends the backlog.
    pub fn set_backlog(&mut self, taken: Option<Instant>) {
        self.requests.set_backlog(taken);
    }

    /// Takes the messages for other shards, with the numbers of their receivers.
    pub fn take_shard_messages(&mut self) -> Vec<(usize, ShardMessage)> {
        self.exchange.take_outbox()
    }

    /// Handles a message of another shard.
    pub fn shard_message(&mut self, message: ShardMessage, now: Now, out: &mut dyn Host) {
        self.debug_check();
        self.exchange.received(message);
        self.run_exchange(now, out);
    }

    /// Runs the calls that the exchange has queued for this shard.
    pub(super) fn run_exchange(&mut self, now: Now, out: &mut dyn Host) {
        while let Some(call) = self.exchange.poll() {
            call(self, now, out);
        }
    }

    /// Whether [`Shard::work`] has something to do.
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Gives each queued piece of work one turn. Call this while [`Shard::has_work`] is true.
    pub fn work(&mut self, now: Now, out: &mut dyn Host) {
        self.debug_check();
        for served in 0..self.ready.len() {
            if served > 0 && out.is_turn_over() {
                return;
            }
            match self.ready.pop() {
                None => return,
                Some(RunnableTask::Consumer(id)) => {
                    self.with_stream(id, now, out, |it, cx| it.run_consumer(id, cx));
                }
                Some(RunnableTask::Snapshot(id)) => {
                    self.context(now, out).with_snapshot(id, Snapshot::step)
                }
                Some(RunnableTask::DirectGet(id, get)) => {
                    self.with_stream(id, now, out, |it, cx| it.resume_direct(*get, cx));
                }
                Some(RunnableTask::Step(next)) => self.run_step(next, now, out),
                Some(RunnableTask::Stream(id))
                    if self.entry(id).is_none_or(|it| !it.queue.is_open()) => {}
                Some(RunnableTask::Stream(id)) => {
                    self.run_stream(id, now, out);
                    if self.entry_mut(id).is_some_and(StreamEntry::yields_to_replica) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the time at which [`Shard::tick`] is next due.
    pub fn next_deadline(&self) -> Option<Instant> {
        let (delayed, drops) = (self.replies.deadline(), self.requests.deadline());
        [self.schedule.next(), self.commits.deadline(), delayed, drops].into_iter().flatten().min()
    }

    /// Runs a bounded number of due timers; the rest stay due.
    pub fn tick(&mut self, now: Now, out: &mut dyn Host) {
        self.debug_check();
        self.context(now, out).spawn_due_checkpoint();
        for id in self.commits.take_late(now.steady) {
            self.with_stream(id, now, out, StreamEntry::sync_late);
        }
        self.replies.send_delayed(now, out);
        self.context(now, out).retry_removals();
        for dropped in self.requests.take_dropped() {
            self.context(now, out).advise_dropped(dropped);
        }

        // Collect first, so that deadlines armed during this call wait for the next call.
        let due: Vec<_> =
            std::iter::from_fn(|| self.schedule.take_due(now.steady)).take(MAX_DUE).collect();
        for (served, (deadline, asset)) in due.into_iter().enumerate() {
            match asset {
                _ if served > 0 && out.is_turn_over() => self.schedule.arm(asset, Some(deadline)),
                Asset::Stream(id) => _ = self.with_stream(id, now, out, StreamEntry::tick_stream),
                Asset::HeldGets(id) => _ = self.with_stream(id, now, out, StreamEntry::retry_gets),
                Asset::FailedReleases(id) => _ = self.with_stream(id, now, out, retry_failed),
                Asset::Snapshot(id) => self.context(now, out).with_snapshot(id, Snapshot::tick),
                Asset::Restore(id) => _ = self.with_restore(id, now, out, ActiveRestore::tick),
                Asset::Consumer(id) => {
                    self.with_stream(id, now, out, |entry, cx| {
                        if !entry.queue.defer_tick(id) {
                            entry.tick_consumer(id, cx);
                        }
                    });
                }
            }
        }
    }

    /// Adjusts what depends on timestamps after a step of the wall clock. Call it before giving the
    /// shard the new time.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.streams.clock_stepped(step);
        self.schedule.clock_stepped(step);
    }

    /// Starts making stored data durable. Replies that need not wait for the disk are sent at once.
    /// Stores release memory if the server's budget needs that.
    pub fn start_commit(&mut self, now: Now, out: &mut dyn Host) {
        self.start_syncs(true, now, out);
    }

    fn start_syncs(&mut self, may_hold: bool, now: Now, out: &mut dyn Host) {
        self.debug_check();
        self.context(now, out).spawn_due_checkpoint();
        for id in self.commits.gather(may_hold, now.steady) {
            if let Some(entry) = self.streams.get_mut(id) {
                self.commits.release(id, &mut entry.sync);
            }
        }
        let (vacated, hurried, dirty) = self.commits.take();
        for (dir, vacated) in vacated {
            self.context(now, out).sync_vacated(dir, vacated);
        }
        for &id in &hurried {
            self.with_stream(id, now, out, |it, cx| it.write_consumer(id, cx));
        }
        for id in dirty {
            self.with_stream(id, now, out, StreamEntry::start_commit);
        }
        // Confirm the acknowledgements only now, after the streams have written the removals of the
        // acknowledged messages.
        for id in hurried {
            self.with_stream(id, now, out, |it, cx| confirm_without_sync(it, id, cx));
        }
        super::memory::evict(self, now, out);
    }

    /// Makes stored data durable, and sends the replies that waited for it.
    pub fn commit(&mut self, now: Now, out: &mut dyn Host) {
        self.start_syncs(false, now, out);
        while let jobs = std::iter::from_fn(|| self.next_job()).collect::<Vec<_>>()
            && !jobs.is_empty()
        {
            self.files.parallel_for()(jobs.len(), &|at| jobs[at].run());
            jobs.iter().for_each(|job| self.finish(job, now, out));
            self.start_syncs(false, now, out);
        }
    }

    /// Whether [`Shard::start_commit`] has something to do.
    pub fn has_uncommitted(&self) -> bool {
        !self.commits.is_empty() || self.evictions.is_pending()
    }

    /// Whether so many replies wait for the disk that the driver must stop dispatching messages
    /// until some are sent: a slow disk must hold publishers back, not fill the memory.
    pub fn is_congested(&self) -> bool {
        self.replies.is_full() || self.backlog.is_full()
    }

    /// Whether [`Shard::next_job`] has a job.
    pub fn has_jobs(&self) -> bool {
        self.jobs.has_next()
    }

    /// The next job that no thread has taken yet.
    pub fn next_job(&mut self) -> Option<Job> {
        let mut next = self.jobs.pop_urgent();
        while next.is_none()
            && let Some((id, due)) = self.jobs.pop_maintenance()
        {
            let entry = self.streams.get_mut(id);
            next = entry.and_then(|it| it.maintenance_job(due, &self.backlog, &mut self.jobs));
        }
        next.or_else(|| self.jobs.pop_long())
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, job: &Job, now: Now, out: &mut dyn Host) {
        self.debug_check();
        self.jobs.finished(job.class());
        match job.take_outcome() {
            Some(Outcome::Flushed(ids)) => {
                for id in ids {
                    self.with_stream(id, now, out, |it, cx| it.end_flush(id, cx));
                }
            }
            Some(Outcome::Call(done)) => done(self, now, out),
            None => debug_assert!(false, "a job is finished once, after it has run"),
        }
    }

    /// Stops the shard: notifies waiting clients, and closes the stores, in parallel where
    /// possible.
    pub fn stop(&mut self, now: Now, out: &mut dyn Host) {
        // First carry out the effects that were left for later turns, because they include the
        // publish acknowledgements of stored messages.
        let has_effects = |it: &&StreamEntry| it.has_effects();
        while let Some(id) = self.streams.values().filter(has_effects).map(StreamEntry::id).min() {
            self.with_stream(id, now, out, StreamEntry::catch_up);
            self.commit(now, out);
        }

        let mut jobs = Vec::new();
        for id in self.accounts.stream_ids() {
            self.with_stream(id, now, out, |it, cx| it.start_stop(&mut jobs, cx));
        }
        // The results are checked below.
        self.files.parallel_for()(jobs.len(), &|at| _ = jobs.get(at).map(|(_, job)| job.run()));
        for (label, job) in jobs {
            if let Err(failure) = job.run() {
                out.log(Level::Warn, &format!("Could not stop {label}: {}", failure.error()));
            }
        }

        if let Some(Err(error)) = self.files.disk().journal().map(Journal::close) {
            out.log(Level::Warn, &format!("Could not close the journal: {error}"));
        }
        self.leave(now, out);
    }

    /// Ends all subscriptions.
    fn leave(&mut self, now: Now, out: &mut dyn Host) {
        for id in self.accounts.stream_ids() {
            self.with_stream(id, now, out, |it, cx| it.subscriptions.end(it.consumers.ids(), cx));
        }
        let transfers = self.snapshots.targets().chain(self.restores.targets());
        transfers.chain([Target::Api]).for_each(|target| out.unsubscribe_all(target));
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::deletion::{MESSAGES, with_unsent_acknowledgements};
    use crate::shard::tests::*;
    use jetstream_util::time::Timestamp;

    #[test]
    #[ignore = "long"]
    fn a_shard_that_stops_sends_the_remaining_acknowledgements() {
        let mut bench = with_unsent_acknowledgements();
        bench.engine.stop(bench.now, &mut bench.world);
        assert_eq!(bench.sent_to("stored").len(), MESSAGES);
    }

    #[test]
    fn timers_that_do_not_fit_into_a_turn_stay_due() {
        let mut bench = Bench::new();
        bench.create("s", "");
        for name in ["a", "b", "c"] {
            bench.consumer("s", name, r#","inactive_threshold":1000000000"#);
        }
        bench.now = bench.now.saturating_add(std::time::Duration::from_secs(5));
        bench.world.is_turn_over = true;
        bench.engine.tick(bench.now, &mut bench.world);
        assert!(bench.engine.streams.consumer_count() >= 2);
        bench.world.is_turn_over = false;
        bench.after(0);
        assert_eq!(bench.engine.streams.consumer_count(), 0);
    }

    #[test]
    fn ready_consumers_wait_for_the_next_turn_when_the_turn_budget_is_spent() {
        let mut bench = Bench::new();
        bench.create("S", r#","storage":"memory""#);
        for name in ["a", "b", "c"] {
            bench.world.listeners.push(format!("to.{name}"));
            bench.consumer("S", name, &format!(r#","deliver_subject":"to.{name}""#));
        }
        bench.publish_in("$G", "S", "", "", "x");
        let Bench { engine, world, now, .. } = &mut bench;
        engine.commit(*now, world);
        world.is_turn_over = true;
        for served in 1..=3 {
            engine.work(*now, world);
            assert_eq!(world.sent.iter().filter(|(to, ..)| to.starts_with("to.")).count(), served);
        }
    }

    /// Regression test: after the clock was set back by an hour, no running timer fired for that
    /// hour.
    #[test]
    fn running_timers_fire_on_time_after_a_clock_step() {
        for seconds in [-3600, 3600] {
            let mut bench = Bench::new();
            bench.create("S", "");
            bench.consumer("S", "C", "");
            bench.world.listeners.push("r".to_owned());
            let request = r#"{"expires":10000000000}"#;
            bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.C", "r", "", request);
            bench.settle();
            let told = |bench: &Bench| bench.world.sent.iter().filter(|(to, ..)| to == "r").count();
            let wall = Timestamp::from_seconds(bench.now.wall.seconds() + seconds);
            bench.engine.clock_stepped(bench.now.set_wall(wall));
            bench.after(9);
            assert_eq!(told(&bench), 0);
            bench.after(2);
            assert_eq!(told(&bench), 1, "it has expired");
        }
    }
}
