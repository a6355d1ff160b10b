//! Deleting and stopping streams.
//!
//! A stream may have very many consumers, so they leave in steps. Meanwhile the stream is suspended: it stores,
//! delivers and removes nothing, so no message is removed because the consumer that needs it has left already.

use crate::api::error::ErrorKind;
use crate::consumer::Consumer;
use crate::shard::api::dispatch::ApiResult;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::run_queue::{MAX_CONSUMERS_PER_TURN, Progress};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{ConsumerId, Host, Level, ParallelFor, Shard, StreamEntry, StreamId};
use crate::store::error::StoreError;
use crate::stream::Stream;
use crate::util::time::Timestamp;
use std::sync::{Mutex, PoisonError};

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
}

impl Shard {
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
        let part = move |engine: &mut Shard, now, out: &mut dyn Host| {
            engine.dismiss_consumers(id, now, out)
        };
        let end = move |engine: &mut Shard, (), now, out: &mut dyn Host| {
            let name = engine.keep_requests_of(id);
            let deleted = engine.delete_lone_stream(id, now, out);
            then(engine, deleted, now, out);
            if let Some(name) = name {
                engine.dispatch_requests(name, now, out);
            }
        };
        self.in_steps(part, end, now, out);
    }

    /// Deletes a bounded number of the consumers of a stream that is being deleted. Their files go with the stream's.
    fn dismiss_consumers(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Progress<()> {
        let Some(entry) = self.streams.get(&id) else { return Progress::Done(()) };
        let is_leased = entry.is_leased();
        if entry.is_busy() || !entry.consumers.is_empty() {
            self.suspend(id, Phase::Ending);
        }
        if is_leased {
            return Progress::AwaitsStore(id);
        }
        for _ in 0..MAX_CONSUMERS_PER_TURN {
            let Some(consumer) = self.first_consumer(id) else {
                return if self.drain_effects(id, now, out) {
                    Progress::Done(())
                } else {
                    Progress::More
                };
            };
            if let Some(entry) = self.streams.consumer_mut(consumer) {
                entry.consumer.delete_with_stream(now);
            }
            self.pump_consumer(consumer, now, out);
            if let Some(entry) = self.take_consumer(consumer, out) {
                self.record_interest(id, entry.consumer.config());
                self.release(entry.responses, None, out);
            }
        }
        Progress::More
    }

    fn first_consumer(&self, stream: StreamId) -> Option<ConsumerId> {
        self.streams.get(&stream)?.consumer_ids.values().next().copied()
    }

    /// Carries out a bounded number of the effects that a suspended stream has left, among them changes of its usage.
    /// Returns whether that was all.
    fn drain_effects(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) -> bool {
        self.pump_stream(id, now, out);
        self.streams.get(&id).is_none_or(|entry| !entry.is_cut_short)
    }

    /// Deletes a stream that has no consumers. It is not found if it was deleted or unloaded meanwhile.
    fn delete_lone_stream(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<SyncTarget>> {
        self.abort_snapshots_of(id, now, out);
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        let is_large = entry.is_large();
        let deleted = entry.stream.start_delete(now);
        self.pump_stream(id, now, out);
        let Some(entry) = self.take_stream(id, now, out) else { return Ok(None) };
        self.release(entry.responses, None, out);
        if is_large {
            self.spawn_free(&entry.account, entry.stream);
        }
        match deleted {
            Ok(removal) => Ok(removal.map(|disk| self.start_removal(&entry.account, disk))),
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
        self.leave_stream(id, out);
        let mut entry = self.streams.remove(&id)?;
        self.ready.wake(&mut entry.parked);
        entry.store_queue = None;
        self.schedule.forget(Asset::Stream(id));
        self.replies.set_publish_acks(&mut entry.held, 0);
        self.catalog.assignments().unassign(&entry.account, &entry.name);
        if let Some(state) = self.accounts.get_mut(&entry.account) {
            state.streams.remove(&entry.name);
            self.accounts_changed |= state.streams.is_empty();
        }
        self.forget_subjects(id, &entry, now, out);
        Some(entry)
    }

    /// Stops a stream and removes it from the engine. Its files stay. It waits for the disk, so it is for a server that
    /// stops all of JetStream.
    pub fn unload_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let mut closing = Closing::default();
        while !self.unload_step(id, &mut closing, now, out) {}
        self.close_now(closing, now, out);
    }

    pub(crate) fn close_now(&self, closing: Closing, now: Timestamp, out: &mut dyn Host) {
        for warning in closing.run(&self.parallel_for, now) {
            out.log(Level::Warn, &warning);
        }
    }

    /// Begins to stop a stream, while others are served. Its files are closed once it neither runs nor
    /// [`is_opening`](Shard::is_opening).
    pub fn start_unloading(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let entry = self.streams.get(&id).filter(|entry| entry.phase() != Phase::Ending);
        let Some(StreamEntry { account, name, .. }) = entry else { return };
        let (account, name) = (account.clone(), name.clone());
        let part = move |engine: &mut Shard, now, out: &mut dyn Host| {
            let mut closing = Closing::default();
            if engine.unload_step(id, &mut closing, now, out) {
                return Progress::Done(closing);
            }
            if let Some(entry) = engine.streams.get_mut(&id) {
                entry.closing.assets.append(&mut closing.assets);
            }
            Progress::More
        };
        let close = move |engine: &mut Shard, closing: Closing, now, _: &mut dyn Host| {
            let parallel_for = engine.parallel_for();
            engine.start_closing(&account, &name, move || closing.run(&parallel_for, now));
        };
        self.in_steps(part, close, now, out);
    }

    /// Moves a bounded number of a stream's consumers into `closing`, and then the stream. Returns whether it is gone.
    pub(crate) fn unload_step(
        &mut self,
        id: StreamId,
        closing: &mut Closing,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> bool {
        self.suspend(id, Phase::Ending);
        for _ in 0..MAX_CONSUMERS_PER_TURN {
            let Some(consumer) = self.first_consumer(id) else { break };
            self.with_consumer(consumer, now, out, |entry, _| entry.consumer.announce_shutdown());
            if let Some(entry) = self.take_consumer(consumer, out) {
                closing.assets.push(Mutex::new(Stopped::Consumer(Box::new(entry.consumer))));
            }
        }
        if self.first_consumer(id).is_some() || !self.drain_effects(id, now, out) {
            return false;
        }
        self.abort_snapshots_of(id, now, out);
        let Some(mut entry) = self.take_stream(id, now, out) else { return true };

        closing.assets.append(&mut entry.closing.assets);
        let bytes = i64::try_from(entry.stream.state().bytes).unwrap_or(i64::MAX);
        let config = entry.stream.config();
        self.usage.used.add_on(self.shard, config.storage, -bytes);
        if let Some(state) = self.accounts.get(&entry.account) {
            state.usage.with_tier(config.num_replicas, |_, _, used| {
                used.add_on(self.shard, config.storage, -bytes);
            });
        }
        closing.assets.push(Mutex::new(Stopped::Stream(Box::new(entry.stream))));
        true
    }
}
