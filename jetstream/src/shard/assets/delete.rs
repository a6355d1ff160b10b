//! Deleting and stopping streams.
//!
//! A stream may have very many consumers, so they leave in steps. Meanwhile the stream is suspended: it stores,
//! delivers and removes nothing, so no message is removed because the consumer that needs it has left already.

use crate::api::error::ErrorKind;
use crate::shard::api::request::ApiResult;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::run_queue::{Progress, steps};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{Closing, Host, Shard, StreamEntry, StreamId};
use crate::store::error::StoreError;
use crate::util::time::Timestamp;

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
                entry.keep_closing(closing);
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
        entry.close(closing);
        true
    }
}
