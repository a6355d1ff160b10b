//! Deleting and stopping streams.
//!
//! A stream may have very many consumers, so they are removed in steps. Meanwhile the stream is
//! suspended: it stores, delivers and removes nothing. This prevents a message from being removed
//! just because the consumer that needs it has already been removed.
//!
//! Invariant: a stream leaves the shard after its last consumer, and frees its name and subjects
//! only then.

use crate::shard::api::request::ApiResult;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::run_queue::{Progress, steps};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{ClosingAssets, Host, Shard, StreamEntry, StreamId};
use jetstream_api::error::ErrorKind;
use jetstream_store::error::StoreError;
use jetstream_util::time::Now;

impl Shard {
    /// Like [`Shard::delete_stream`], for a stream that may be offline or missing.
    pub(crate) fn delete_by_name(
        &mut self,
        account: &str,
        name: &str,
        now: Now,
        out: &mut dyn Host,
        then: impl FnOnce(&mut Shard, ApiResult<Option<SyncTarget>>, Now, &mut dyn Host)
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
        if removed.as_ref().is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound) {
            // The stream's files still exist, and the next startup would find them.
            self.offline.insert(account, offline, &self.catalog);
        } else {
            self.context(now, out).forget_stream_name(account, name);
        }
        then(
            self,
            removed.map(Some).map_err(|error| ErrorKind::StreamDelete.with(error)),
            now,
            out,
        );
    }

    /// Deletes a stream with its consumers. `then` gets the sync that a reply must wait for, if
    /// any. A stream with few consumers and no job is gone when this returns.
    pub(crate) fn delete_stream(
        &mut self,
        id: StreamId,
        then: impl FnOnce(&mut Shard, ApiResult<Option<SyncTarget>>, Now, &mut dyn Host)
        + Send
        + 'static,
        now: Now,
        out: &mut dyn Host,
    ) {
        let part = move |shard: &mut Shard, now, out: &mut dyn Host| {
            shard
                .with_stream(id, now, out, StreamEntry::dismiss_consumers)
                .unwrap_or(Progress::Done(()))
        };

        let end = move |shard: &mut Shard, (), now, out: &mut dyn Host| {
            // A standalone server keeps the waiting requests, and answers them after the deletion.
            // In a cluster they are dropped, because the stream may continue on another server.
            let is_alone = shard.settings().clustered.is_none();
            let entry = if is_alone { shard.streams.get_mut(id) } else { None };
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

    /// Deletes a stream that has no consumers. Fails with "not found" if the stream was deleted or
    /// unloaded meanwhile.
    fn delete_lone_stream(
        &mut self,
        id: StreamId,
        now: Now,
        out: &mut dyn Host,
    ) -> ApiResult<Option<SyncTarget>> {
        let started = self.with_stream(id, now, out, |entry, cx| {
            cx.abort_snapshots_of(id);
            let is_large = entry.is_large();
            let deleted = entry.change_stream(cx, |entry, _| entry.stream.start_delete(now));
            (is_large, deleted)
        });
        let (is_large, deleted) = started.ok_or(ErrorKind::StreamNotFound)?;

        let Some(mut entry) = self.take_stream(id, now, out) else { return Ok(None) };
        let responses = std::mem::take(&mut entry.responses);
        let mut cx = self.context(now, out);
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
    fn take_stream(&mut self, id: StreamId, now: Now, out: &mut dyn Host) -> Option<StreamEntry> {
        let mut entry = *self.streams.remove(id)?;
        entry.subscriptions.end(entry.consumers.ids(), &mut self.context(now, out));
        entry.queue.close(&mut self.ready);
        self.commits.set_broken(id, false);
        self.schedule.forget(Asset::Stream(id));
        self.replies.set_publish_acks(&mut entry.held, 0);
        self.catalog.assignments().unassign(&entry.account, &entry.name);
        self.context(now, out).forget_stream_name(&entry.account, &entry.name);
        self.accounts.set_stream(&entry.account, &entry.name, None);
        self.run_step(entry.subscriptions.forget_subjects(), now, out);
        Some(entry)
    }

    /// Stops a stream and removes it from the engine. The stream's files are kept. This function
    /// blocks on the disk, so use it only when the server stops all of JetStream.
    pub fn unload_stream(&mut self, id: StreamId, now: Now, out: &mut dyn Host) {
        let mut closing = ClosingAssets::default();
        while !self.unload_step(id, &mut closing, now, out) {}
        closing.run_now(&mut self.context(now, out));
    }

    /// Begins to stop a stream, while other streams are served. The stream's files are closed once
    /// it is neither running nor [`is_opening`](crate::shard::Openings::is_opening).
    pub fn start_unloading(&mut self, id: StreamId, now: Now, out: &mut dyn Host) {
        let entry = self.streams.get(id).filter(|entry| entry.queue.phase() != Phase::Ending);
        let Some(key) = entry.map(StreamEntry::key) else { return };
        let part = move |shard: &mut Shard, now, out: &mut dyn Host| {
            let mut closing = ClosingAssets::default();
            if shard.unload_step(id, &mut closing, now, out) {
                return Progress::Done(closing);
            }
            if let Some(entry) = shard.streams.get_mut(id) {
                entry.keep_closing(closing);
            }
            Progress::More
        };

        let close = move |shard: &mut Shard, closing: ClosingAssets, now, _: &mut dyn Host| {
            let parallel_for = shard.files.parallel_for().clone();
            shard.openings.close(key, &mut shard.jobs, move || closing.run(&parallel_for, now));
        };
        self.run_step(steps(part, close), now, out);
    }

    /// Moves a bounded number of a stream's consumers into `closing`, and then the stream. Returns
    /// whether the stream has been removed from the shard.
    pub(crate) fn unload_step(
        &mut self,
        id: StreamId,
        closing: &mut ClosingAssets,
        now: Now,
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

#[cfg(test)]
mod tests {
    use crate::shard::tests::deletion::{CONSUMERS, MAX_STEPS, crowded};
    use crate::shard::tests::*;

    #[test]
    #[ignore = "long"]
    fn a_stream_with_many_consumers_is_deleted_in_short_turns() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = crowded(&disk);
        bench.world.listeners.push("$JS.EVENT.ADVISORY.*.DELETED.>".to_owned());
        let longest = bench.longest_turn("$JS.API.STREAM.DELETE.s", "", "");
        assert!(longest <= MAX_STEPS, "{longest} steps in one turn");
        assert_eq!(bench.json_to("_INBOX.costs")[0]["success"], true);
        let told: Vec<&str> = bench
            .world
            .sent
            .iter()
            .map(|(to, ..)| &**to)
            .filter(|to| to.contains("DELETED"))
            .collect();
        assert_eq!(told.len(), CONSUMERS + 1);
        assert_eq!(told.last(), Some(&"$JS.EVENT.ADVISORY.STREAM.DELETED.s"));
        assert!(bench.world.subscriptions.iter().all(|(.., target)| *target == Target::Api));
        assert!(!disk.exists(&settings().paths().account("$G")));
        bench.engine.check_invariants();
    }

    /// Regression test: these requests used to be dropped with the stream.
    #[test]
    #[ignore = "long"]
    fn requests_that_wait_behind_a_deletion_are_answered_in_order() {
        let mut bench = crowded(&Arc::new(SimDisk::new(1)));
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
        bench.publish_in("$G", "s", "lost", "", "x");
        bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "created", "", r#"{"name":"s"}"#);
        for _ in 0..20 {
            bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "info", "", "");
        }
        bench.settle();
        assert_eq!(bench.json_to("deleted")[0]["success"], true);
        assert_eq!(bench.json_to("created")[0]["did_create"], true);
        let infos = bench.json_to("info");
        assert_eq!(infos.iter().filter(|info| info["state"]["consumer_count"] == 0).count(), 20);
        assert!(bench.sent_to("lost").is_empty());
        assert_eq!((bench.engine.backlog.queue_count(), bench.engine.backlog.bytes()), (0, 0));
    }

    #[test]
    #[ignore = "long"]
    fn a_stream_deletion_in_progress_fails_with_not_found_if_its_account_is_removed() {
        let mut bench = crowded(&Arc::new(SimDisk::new(1)));
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
        bench.engine.remove_account("$G", bench.now, &mut bench.world);
        bench.settle();
        assert_eq!(code(&bench.json_to("deleted")[0]), 10059);
    }

    #[test]
    #[ignore = "long"]
    fn power_loss_during_a_deletion_leaves_the_stream_intact() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = crowded(&disk);
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
        bench.engine.work(bench.now, &mut bench.world);
        bench.engine.commit(bench.now, &mut bench.world);
        assert!(bench.sent_to("deleted").is_empty());
        drop(bench);
        disk.power_loss();
        let state = &Bench::on(disk).api("STREAM.INFO.s", "")["state"];
        assert_eq!((&state["messages"], &state["consumer_count"]), (&1.into(), &CONSUMERS.into()));
    }

    /// Regression test: the second deletion used to remove the hidden files of the first deletion
    /// itself.
    #[test]
    fn stream_can_be_recreated_and_deleted_before_its_old_files_are_unlinked() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        for _ in 0..3 {
            bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "", "", r#"{"name":"s"}"#);
            bench.create_files();
            bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
        }
        let streams = settings().paths().streams("$G");
        assert_eq!(disk.list(&streams).expect("there").len(), 3);
        bench.settle();
        assert_eq!(
            bench.json_to("deleted").iter().filter(|json| json["success"] == true).count(),
            3
        );
        assert!(!disk.exists(&streams));
    }
}
