//! Deleting and stopping streams.
//!
//! A stream may have very many consumers, so they leave in steps. Meanwhile the stream is suspended: it stores,
//! delivers and removes nothing, so no message is removed because the consumer that needs it has left already.

use crate::api::error::ErrorKind;
use crate::consumer::Consumer;
use crate::disk::DiskJob;
use crate::shard::api::request::ApiResult;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::run_queue::{MAX_CONSUMERS_PER_TURN, Progress, steps};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{Host, Level, ParallelFor, Shard, ShardContext, StreamEntry, StreamId};
use crate::store::error::StoreError;
use crate::stream::Stream;
use crate::util::time::Timestamp;
use std::sync::{Arc, Mutex, PoisonError};

/// Streams and consumers that have left the engine, and whose files are still to be written and closed.
#[derive(Default)]
pub struct Closing {
    assets: Vec<Mutex<Stopped>>,
}

enum Stopped {
    Stream(Box<Stream>),
    Consumer(Box<Consumer>),
}

impl Closing {
    /// Writes and closes everything, and returns warnings for the log. It waits for the disk.
    pub fn run(self, parallel_for: &ParallelFor, now: Timestamp) -> Vec<String> {
        let stop = |asset: &Mutex<Stopped>| match &mut *asset
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
        {
            Stopped::Stream(stream) => {
                let error = match stream.start_stop(now) {
                    Ok(job) => job?.run().err()?.error().to_string(),
                    Err(error) => error.to_string(),
                };
                Some(format!("Could not stop stream '{}': {error}", stream.config().name))
            }
            Stopped::Consumer(consumer) => {
                let error = consumer.stop(now).err()?;
                Some(format!("Could not stop consumer '{}': {error}", consumer.name()))
            }
        };
        crate::util::parallel::all_of(parallel_for, &self.assets, stop)
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether one part has done enough.
    pub(crate) fn is_full(&self) -> bool {
        self.assets.len() >= MAX_CONSUMERS_PER_TURN
    }

    /// Like [`Closing::run`], under the shard's lock.
    pub(crate) fn run_now(self, cx: &mut ShardContext<'_>) {
        for warning in self.run(cx.files.parallel_for(), cx.now) {
            cx.out.log(Level::Warn, &warning);
        }
    }
}

impl Shard {
    /// Like [`Shard::delete_stream`], for a stream that may be offline or missing.
    pub(crate) fn delete_by_name(
        &mut self,
        account: &str,
        name: &str,
        now: Timestamp,
        out: &mut dyn Host,
        then: impl FnOnce(&mut Shard, ApiResult<Option<SyncTarget>>, Timestamp, &mut dyn Host)
        + Send
        + 'static,
    ) {
        if let Some(id) = self.hosted(account, name) {
            return self.delete_stream(id, then, now, out);
        }
        let Some(offline) = self.offline.remove(account, name) else {
            return then(self, Err(ErrorKind::StreamNotFound.into()), now, out);
        };
        let removed = self.context(now, out).discard_dir(account, &offline.dir);
        self.catalog.assignments().unassign(account, name);
        then(
            self,
            removed.map(Some).map_err(|error| ErrorKind::StreamDelete.with(error)),
            now,
            out,
        );
    }

    /// Deletes a stream with its consumers. `then` gets what a reply must wait for until that is durable, if
    /// anything. A stream with few consumers and no task is gone when this returns.
    pub(crate) fn delete_stream(
        &mut self,
        id: StreamId,
        then: impl FnOnce(&mut Shard, ApiResult<Option<SyncTarget>>, Timestamp, &mut dyn Host)
        + Send
        + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let part = move |shard: &mut Shard, now, out: &mut dyn Host| {
            shard
                .with_stream(id, now, out, StreamEntry::dismiss_consumers)
                .unwrap_or(Progress::Done(()))
        };
        let end = move |shard: &mut Shard, (), now, out: &mut dyn Host| {
            // In a cluster the requests that wait are dropped: the stream may go on elsewhere.
            let is_alone = shard.settings().clustered.is_none();
            let entry = shard.streams.get_mut(id).filter(|_| is_alone);
            let name =
                entry.and_then(|entry| shard.backlog.keep_for_name(entry.key(), &mut entry.queue));
            let deleted = shard.delete_lone_stream(id, now, out);
            then(shard, deleted, now, out);
            if let Some(name) = name {
                shard.dispatch_requests(name, now, out);
            }
        };
        self.run_step(steps(part, end), now, out);
    }

    /// Deletes a stream that has no consumers. It is not found if it was deleted or unloaded meanwhile.
    fn delete_lone_stream(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<SyncTarget>> {
        let started = self.with_stream(id, now, out, |entry, cx| {
            cx.abort_snapshots_of(id);
            let started = (entry.is_large(), entry.stream.start_delete(now));
            entry.pump_stream(cx);
            started
        });
        let (is_large, deleted) = started.ok_or(ErrorKind::StreamNotFound)?;
        let Some(mut entry) = self.take_stream(id, now, out) else { return Ok(None) };
        let (responses, mut cx) = (std::mem::take(&mut entry.responses), self.context(now, out));
        entry.release(responses, None, &mut cx);
        if is_large {
            cx.jobs.spawn_free(&entry.account, entry.stream);
        }
        match deleted {
            Ok(removal) => Ok(removal.map(|disk| cx.start_removal(&entry.account, disk))),
            Err(StoreError::Closed) => Ok(None),
            Err(error) => Err(ErrorKind::StreamDelete.with(error)),
        }
    }

    /// Takes a stream that has no consumers out of the engine, and frees its name and subjects.
    fn take_stream(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<StreamEntry> {
        let mut entry = *self.streams.remove(id)?;
        entry.subscriptions.end(entry.consumers.ids(), &mut self.context(now, out));
        entry.queue.close(&mut self.ready);
        self.schedule.forget(Asset::Stream(id));
        self.replies.set_publish_acks(&mut entry.held, 0);
        self.catalog.assignments().unassign(&entry.account, &entry.name);
        self.accounts.set_stream(&entry.account, &entry.name, None);
        self.run_step(entry.subscriptions.forget_subjects(), now, out);
        Some(entry)
    }

    /// Stops a stream and removes it from the engine. Its files stay. It waits for the disk, so it is for a server that
    /// stops all of JetStream.
    pub fn unload_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let mut closing = Closing::default();
        while !self.unload_step(id, &mut closing, now, out) {}
        closing.run_now(&mut self.context(now, out));
    }

    /// Begins to stop a stream, while others are served. Its files are closed once it neither runs
    /// nor [`is_opening`](crate::shard::Openings::is_opening).
    pub fn start_unloading(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let entry = self.streams.get(id).filter(|entry| entry.queue.phase() != Phase::Ending);
        let Some(key) = entry.map(StreamEntry::key) else { return };
        let part = move |shard: &mut Shard, now, out: &mut dyn Host| {
            let mut closing = Closing::default();
            if shard.unload_step(id, &mut closing, now, out) {
                return Progress::Done(closing);
            }
            if let Some(entry) = shard.streams.get_mut(id) {
                entry.closing.assets.append(&mut closing.assets);
            }
            Progress::More
        };
        let close = move |shard: &mut Shard, closing: Closing, now, _: &mut dyn Host| {
            let parallel_for = shard.files.parallel_for().clone();
            shard.openings.close(key, &mut shard.jobs, move || closing.run(&parallel_for, now));
        };
        self.run_step(steps(part, close), now, out);
    }

    /// Moves a bounded number of a stream's consumers into `closing`, and then the stream. Returns whether it is gone.
    pub(crate) fn unload_step(
        &mut self,
        id: StreamId,
        closing: &mut Closing,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> bool {
        if self.with_stream(id, now, out, |it, cx| it.unload_consumers(closing, cx)) == Some(false)
        {
            return false;
        }
        self.context(now, out).abort_snapshots_of(id);
        let Some(mut entry) = self.take_stream(id, now, out) else { return true };
        entry.add_usage(-entry.used_bytes, &self.context(now, out));
        closing.assets.append(&mut entry.closing.assets);
        closing.assets.push(Mutex::new(Stopped::Stream(Box::new(entry.stream))));
        true
    }
}

impl StreamEntry {
    /// Deletes a bounded number of the consumers of a stream that is being deleted. Their files go with the stream's.
    fn dismiss_consumers(&mut self, cx: &mut ShardContext<'_>) -> Progress<()> {
        let is_leased = self.queue.is_leased();
        if self.is_busy() || !self.consumers.is_empty() {
            self.queue.suspend(Phase::Ending, cx.backlog);
        }
        if is_leased {
            return Progress::AwaitsStore(self.id);
        }
        for _ in 0..MAX_CONSUMERS_PER_TURN {
            let Some(consumer) = self.consumers.first() else {
                return if self.drain_effects(cx) { Progress::Done(()) } else { Progress::More };
            };
            if let Some(entry) = self.consumers.get_mut(consumer) {
                entry.consumer.delete_with_stream(cx.now);
            }
            self.drop_consumer(consumer, cx);
        }
        Progress::More
    }

    /// Carries out a bounded number of the effects that a suspended stream has left, among them changes of its usage.
    /// Returns whether that was all.
    fn drain_effects(&mut self, cx: &mut ShardContext<'_>) -> bool {
        self.pump_stream(cx);
        !self.is_cut_short
    }

    /// Moves a bounded number of its consumers into `closing`. Returns whether the stream can follow.
    fn unload_consumers(&mut self, closing: &mut Closing, cx: &mut ShardContext<'_>) -> bool {
        self.queue.suspend(Phase::Ending, cx.backlog);
        for _ in 0..MAX_CONSUMERS_PER_TURN {
            let Some(id) = self.consumers.first() else { break };
            self.with_consumer(id, cx, |entry, _| entry.consumer.announce_shutdown());
            if let Some(entry) = self.take_consumer(id, cx) {
                closing.assets.push(Mutex::new(Stopped::Consumer(Box::new(entry.consumer))));
            }
        }
        self.consumers.is_empty() && self.drain_effects(cx)
    }

    /// Stops the stream and its consumers with the server, and adds their final writes to `jobs`.
    pub(crate) fn start_stop(
        &mut self,
        jobs: &mut Vec<(String, Arc<DiskJob>)>,
        cx: &mut ShardContext<'_>,
    ) {
        for id in self.consumers.ids().collect::<Vec<_>>() {
            self.with_consumer(id, cx, |entry, _| entry.consumer.announce_shutdown());
            if let Some(entry) = self.consumers.get_mut(id)
                && let Some(job) = entry.consumer.start_stop(cx.now)
            {
                jobs.push((format!("consumer '{}'", entry.consumer.name()), job));
            }
        }
        std::mem::take(&mut self.closing).run_now(cx);
        let label = format!("stream '{}'", self.name);
        match self.stream.start_stop(cx.now) {
            Ok(job) => jobs.extend(job.map(|job| (label, job))),
            Err(error) => cx.out.log(Level::Warn, &format!("Could not stop {label}: {error}")),
        }
    }
}
