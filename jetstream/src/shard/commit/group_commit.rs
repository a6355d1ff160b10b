//! Group commits: stored data becomes durable, then the replies that waited for it are sent.
//!
//! The shard never waits for the disk here. A stream that has stored something gets a flush, which
//! another thread runs; data that is stored meanwhile waits for the next flush. A consumer's state
//! is written in the same way. Small flushes are combined into one [`Job`], and share a sync of the
//! journal.

use super::checkpoint::CheckpointTimer;
use super::deferred_writes::DeferredWrites;
use super::flush_order::FlushOrder;
use super::gathering::{Crowd, Gathering};
use super::pending_replies::{PendingReply, RemovalId, SyncTarget, take_due};
use super::reservation::Reservation;
use crate::shard::assets::staging::FileStaging;
use crate::shard::entry::kept::{self, KeptMessages};
use crate::shard::entry::store_jobs::{Cost, Moment};
use crate::shard::scheduler::job::Job;
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::{AssetId, ConsumerId, ShardContext, StreamEntry, StreamId};
use jetstream_api::config::{PersistMode, StorageType};
use jetstream_api::guarantees::Commit;
use jetstream_api::types::StreamSequence;
use jetstream_disk::DiskJob;
use jetstream_store::Store;
use jetstream_stream::Stream;
use jetstream_util::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// When to retry a stream that cannot be synced now.
const WAIT_FOR_STORE: Duration = Duration::from_millis(100);
/// How long an idle stream keeps its [`Reservation`] after its last sync.
const RESERVED_FOR: Duration = Duration::from_secs(60);

/// The kind of a stream's current sync job. A stream has at most one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum SyncJob {
    #[default]
    None,
    /// A periodic sync, for which no reply waits.
    Background,
    /// A sync for which replies wait.
    Awaited,
    /// An awaited sync that has not begun, because [`Gathering`] waits for more messages.
    Held,
}

impl SyncJob {
    fn is_awaited(self) -> bool {
        matches!(self, SyncJob::Awaited | SyncJob::Held)
    }
}

/// One stream's part of the [`GroupCommit`].
#[derive(Default, Debug)]
pub(crate) struct SyncState {
    /// Something was stored that is not committed yet.
    is_dirty: bool,
    job: SyncJob,
    /// Counts only the awaited syncs that are small enough to share a sync of the journal.
    crowd: Crowd,
    /// When the current job began, if [`Gathering`] knows of it.
    shared_since: Option<Instant>,
    /// When to sync the data that was acknowledged without a sync.
    late_at: Option<Instant>,
    reservation: Reservation,
    pub(crate) kept: KeptMessages,
    /// Sequences beyond the stream's end that its recovered consumers had delivered.
    lost_deliveries: Vec<StreamSequence>,
    pub(crate) deferred_writes: DeferredWrites,
    pub(crate) flush_order: FlushOrder,
}

impl SyncState {
    /// Keeps a sequence for [`StreamEntry::recover_last_writes`].
    pub(crate) fn record_lost_delivery(&mut self, last: StreamSequence) {
        self.lost_deliveries.push(last);
    }
}

/// A directory from which entries were removed. The fields are the directory's account, and the id
/// of the removal that replies wait for.
pub(crate) type VacatedDirectory = (String, RemovalId);

/// What the next commit has to write.
///
/// Invariant: a dirty stream is in `dirty`, unless it is `held`, replies wait for its job, or it is
/// busy. The stream is added when that ends.
#[derive(Default)]
pub(crate) struct GroupCommit {
    dirty: Vec<StreamId>,
    gathering: Gathering,
    /// Whether the current commit holds new messages back.
    holds: bool,
    /// The streams whose job is [`SyncJob::Held`].
    held: Vec<StreamId>,
    /// Consumers whose states are to be written at once, because replies wait for these writes.
    hurried: Vec<ConsumerId>,
    /// Directories from which entries were removed.
    vacated: BTreeMap<PathBuf, VacatedDirectory>,
    /// Streams with acknowledged data that is not durable yet, and when to sync them.
    unsynced: BTreeSet<(Instant, StreamId)>,
    /// Streams whose stores take no writes until they are opened again.
    broken: BTreeSet<StreamId>,
    pub(super) checkpoint: CheckpointTimer,
}

impl GroupCommit {
    /// Sets whether a stream needs a restart before it can store messages again.
    pub(crate) fn set_broken(&mut self, id: StreamId, is_broken: bool) {
        if is_broken {
            self.broken.insert(id);
        } else {
            self.broken.remove(&id);
        }
    }

    pub(crate) fn has_broken(&self) -> bool {
        !self.broken.is_empty()
    }

    pub(crate) fn mark_dirty(&mut self, id: StreamId, state: &mut SyncState) {
        if state.crowd.is_crowded() {
            self.gathering.arrived();
        }
        if !std::mem::replace(&mut state.is_dirty, true) && !state.job.is_awaited() {
            self.dirty.push(id);
        }
    }

    /// Lists a stream as dirty again after a commit has skipped the stream because it was busy.
    pub(crate) fn requeue(&mut self, id: StreamId, state: &SyncState) {
        if state.is_dirty && !state.job.is_awaited() && !self.dirty.contains(&id) {
            self.dirty.push(id);
        }
    }

    /// Records the end of a stream's job. `is_behind` means that another sync is needed.
    fn end_sync(&mut self, id: StreamId, state: &mut SyncState, is_behind: bool) {
        let was_listed = state.is_dirty && !state.job.is_awaited();
        state.job = SyncJob::None;
        state.is_dirty |= is_behind;
        if state.is_dirty && !was_listed {
            self.dirty.push(id);
        }
    }

    /// Makes the next commit write a consumer's state.
    pub(crate) fn hurry(&mut self, consumer: ConsumerId) {
        self.hurried.push(consumer);
    }

    /// Makes the next commit sync a directory. Returns the removal id that all removals from the
    /// directory share until then.
    pub(super) fn vacate(
        &mut self,
        dir: PathBuf,
        new: impl FnOnce() -> VacatedDirectory,
    ) -> RemovalId {
        self.vacated.entry(dir).or_insert_with(new).1
    }

    /// Schedules a sync of a stream at `at`, unless one is due sooner.
    pub(crate) fn sync_later(&mut self, id: StreamId, state: &mut SyncState, at: Instant) {
        if state.late_at.is_none_or(|known| at < known) {
            if let Some(known) = state.late_at.replace(at) {
                self.unsynced.remove(&(known, id));
            }
            self.unsynced.insert((at, id));
        }
    }

    /// Takes the streams whose periodic sync is due.
    pub(crate) fn take_late(&mut self, now: Instant) -> Vec<StreamId> {
        let pop_due = || {
            self.unsynced.first().filter(|(at, _)| *at <= now)?;
            self.unsynced.pop_first().map(|(_, id)| id)
        };
        std::iter::from_fn(pop_due).collect()
    }

    /// Decides whether this commit holds new messages back, and returns the streams that are no
    /// longer held. A consumer's write does not wait, so the messages share its sync.
    pub(crate) fn gather(&mut self, may_hold: bool, now: Instant) -> Vec<StreamId> {
        self.holds = self.gathering.holds(now) && may_hold && self.hurried.is_empty();
        if self.holds { Vec::new() } else { std::mem::take(&mut self.held) }
    }

    /// Lists a stream that [`GroupCommit::gather`] has returned.
    pub(crate) fn release(&mut self, id: StreamId, state: &mut SyncState) {
        self.end_sync(id, state, true);
    }

    /// Takes the directories, consumers and streams that a commit must write.
    pub(crate) fn take(
        &mut self,
    ) -> (BTreeMap<PathBuf, VacatedDirectory>, Vec<ConsumerId>, Vec<StreamId>) {
        use std::mem::take;
        (take(&mut self.vacated), take(&mut self.hurried), take(&mut self.dirty))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.dirty.is_empty() && self.hurried.is_empty() && self.vacated.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let late = self.unsynced.first().map(|(at, _)| *at);
        [late, self.checkpoint.deadline(), self.gathering.deadline()].into_iter().flatten().min()
    }
}

impl StreamEntry {
    /// Starts the sync of a dirty stream, or sends its replies if they need no sync.
    pub(crate) fn start_commit(&mut self, cx: &mut ShardContext<'_>) {
        // A stream whose store is leased rejoins the list when the store returns.
        let StoreState::Free(_) = self.store_state() else { return };
        self.sync.is_dirty = false;

        let config = self.stream.config();
        let in_files = config.storage == StorageType::File;
        let is_async = config.persist_mode == PersistMode::Async;
        // A replicated stream is durable through its replicas' logs.
        let is_replicated = self.stream.is_replicated();
        let commit = self.stream.guarantees().commit;
        let is_durable = commit == Commit::Durable && !is_async && !is_replicated;
        let is_purging =
            !is_replicated && self.stream.store().with(|store| store.has_unfinished_purge());
        let is_awaited = self.responses.iter().any(|response| response.needs_sync(commit))
            || self.stream.has_unsaved_epochs();
        let syncs = in_files && (is_durable || is_purging || is_awaited);

        if syncs && self.sync.job != SyncJob::None {
            // A periodic sync is under way. When that sync ends, another sync is started if needed.
            self.sync.is_dirty = true;
            self.sync.job = SyncJob::Awaited;
            return;
        }
        if (syncs || !is_replicated)
            && self.stream.must_make_room()
            && let StoreState::Free(store) = self.store_state()
        {
            return store.commit_on_full_disk(cx);
        }

        if syncs {
            if self.start_needed_sync(cx) {
                return;
            }
        } else if !is_replicated
            && let Commit::Lazy(interval) = commit
            && in_files
        {
            cx.commits.sync_later(self.id, &mut self.sync, cx.now.steady.saturating_add(interval));
            if self.needs_reservation() {
                return self.commit_with_reservation(cx);
            }
        }

        self.change_stream(cx, |entry, cx| {
            if !syncs && !is_replicated {
                entry.stream.flush();
            }
            entry.release_of_stream(false, cx);
            entry.wake_waiting(cx);
        });
    }

    /// Starts a sync, together with the deferred writes of consumers. Returns `false` if everything
    /// is durable, or if nothing waits for the sync and a steady flow of messages will soon cause
    /// the next sync.
    fn start_needed_sync(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let has_messages = self.stream.last_sequence() > self.stream.committed_sequence();
        let is_awaited = has_messages
            || self.stream.has_pending_replies()
            || !self.responses.is_empty()
            || self.stream.has_unsaved_epochs();
        if !is_awaited && self.stream.flow_deadline().is_some() {
            return false;
        }
        if cx.commits.holds && has_messages && self.sync.crowd.is_crowded() {
            self.sync.job = SyncJob::Held;
            cx.commits.held.push(self.id);
            return true;
        }

        let Some(disk) = self.stream.start_sync() else { return false };
        self.sync.job = SyncJob::Awaited;
        if disk.shares_syncs() && !self.stream.is_replicated() {
            self.sync.shared_since = Some(cx.now.steady);
            self.sync.crowd.began(uncommitted(&self.stream));
            if self.sync.crowd.is_crowded() {
                cx.commits.gathering.began(cx.now.steady);
            }
        } else {
            self.sync.crowd = Crowd::default();
        }
        cx.jobs.push(&self.account, Job::flush(self.id.into(), disk, true));
        if has_messages && !self.stream.is_replicated() {
            // No timer needs to be set for the flow's deadline here, because the stream's timer is
            // set when the sync ends.
            self.stream.record_flow(cx.now);
        }

        for id in self.sync.deferred_writes.take() {
            if let Some(entry) = self.consumers.get_mut(id)
                && entry.consumer.store().can_hurry(cx.now.steady)
            {
                entry.consumer.hurry();
                self.write_consumer(id, cx);
            }
        }
        true
    }

    /// Stops treating a work queue as having a steady flow of messages, so that this turn syncs or
    /// proposes its deferred removals.
    pub fn flush_deferred(&mut self, cx: &mut ShardContext<'_>) {
        let was_steady = self.stream.flow_deadline().is_some();
        self.stream.end_flow();
        if !was_steady {
            return;
        }

        self.mark_dirty(cx);
        if self.stream.proposed_bytes().is_some() {
            cx.for_cluster.add_proposer(self.id);
        }
    }

    fn needs_reservation(&self) -> bool {
        let stream = &self.stream;
        let last = self.stream.last_sequence();
        // A mirror needs no reservation, because after a loss it gets the same messages again under
        // the same sequences.
        !self.sync.reservation.covers(last)
            && last > stream.committed_sequence()
            && stream.config().mirror.is_none()
            && stream.write_error().is_none()
    }

    /// Starts a job that writes the new messages and reserves their sequences. If the reservation
    /// fails, the job syncs the messages instead.
    fn commit_with_reservation(&mut self, cx: &mut ShardContext<'_>) {
        let last = self.stream.last_sequence();
        let dir = cx.files.stream_dir(&self.account, &self.name);
        let reserve = self.sync.reservation.extend(cx.files.disk().clone(), dir, last);
        // Flush first, because the store's buffer may hold the gap that the previous reservation
        // requires.
        let commit = move |store: &mut dyn Store| match store.flush().map(|()| reserve()) {
            Ok(Some(reserved)) => (Some(reserved), Ok(last)),
            Ok(None) => (None, store.sync()),
            Err(error) => (None, Err(error)),
        };

        let StoreState::Free(store) = self.store_state() else {
            unreachable!("a commit starts only on a free store");
        };
        store.spawn_at(
            Cost::Waits,
            Moment::BeforeConsumers,
            commit,
            cx,
            |entry, (reserved, committed), cx| {
                entry.sync.reservation.extended(reserved);
                // The stream remembers any error.
                let _ = entry.stream.synced(committed);
                if !entry.responses.is_empty() {
                    entry.mark_dirty(cx);
                }
                entry.wake_waiting(cx);
            },
        );
    }

    /// Completes an interrupted batch, then skips the sequences whose messages may have been lost
    /// to a power failure or corruption. Call this once a stored, unreplicated stream has started.
    /// If it were called before the consumers are open, an interest stream would drop the rest of
    /// the batch.
    pub fn recover_last_writes(&mut self, cx: &mut ShardContext<'_>) {
        self.change_stream(cx, |entry, cx| {
            let dir = cx.files.stream_dir(&entry.account, &entry.name);
            if !entry.stream.is_replicated() {
                FileStaging::new(cx.files, &entry.account, &dir, cx.now)
                    .recover(&mut entry.stream, cx.out);
                entry.stream.recover_rollups();
            }

            let disk = cx.files.disk();
            match entry.sync.reservation.recover(&**disk, &dir, entry.stream.last_sequence()) {
                Ok(last) => entry.stream.skip_lost(last, cx.now),
                Err(error) => drop(entry.stream.store_failed(error.into_lasting())),
            }
            let delivered = std::mem::take(&mut entry.sync.lost_deliveries).into_iter();
            entry.stream.skip_delivered(delivered, cx.now);
            if entry.sync.reservation.may_have_file() {
                cx.commits.sync_later(entry.id, &mut entry.sync, cx.now.steady);
            }
        });
    }

    /// Returns the job that runs `sync`, after which all messages are durable, and then gives up
    /// the stream's reservation.
    pub(crate) fn release_reservation(
        &mut self,
        sync: Option<Arc<DiskJob>>,
        cx: &ShardContext<'_>,
    ) -> Option<Arc<DiskJob>> {
        if !self.sync.reservation.may_have_file() || self.stream.trouble().is_some() {
            return sync;
        }
        let mut job = DiskJob::default();
        if let Some(sync) = sync {
            job.after(sync);
        }
        let dir = cx.files.stream_dir(&self.account, &self.name);
        self.sync.reservation.release(cx.files.disk(), dir, &mut job);
        Some(Arc::new(job))
    }

    /// Syncs the data that was acknowledged without a sync, at the end of the sync interval.
    pub(crate) fn sync_late(&mut self, cx: &mut ShardContext<'_>) {
        self.sync.late_at = None;
        if !matches!(self.store_state(), StoreState::Free(_)) || self.sync.job != SyncJob::None {
            cx.commits.sync_later(
                self.id,
                &mut self.sync,
                cx.now.steady.saturating_add(WAIT_FOR_STORE),
            );
        } else if !self.stream.is_replicated()
            && let Some(disk) = self.stream.start_sync()
        {
            self.sync.job = SyncJob::Background;
            cx.jobs.push(&self.account, Job::flush(self.id.into(), disk, false));
            if self.sync.reservation.may_have_file() {
                cx.commits.sync_later(
                    self.id,
                    &mut self.sync,
                    cx.now.steady.saturating_add(RESERVED_FOR),
                );
            }
        } else if let Some(release) = self.release_reservation(None, cx)
            && let StoreState::Free(store) = self.store_state()
        {
            // The job leases the store, so that the next reservation cannot be written before this
            // release. An error is ignored, because a leftover file only causes a gap in the
            // sequences.
            store.spawn(Cost::Waits, move |_| drop(release.run()), cx, |_, (), _| {});
        }
        kept::tick(self, cx);
    }

    /// Sends the replies that waited for a stream. `is_behind` means that another sync is needed.
    pub(crate) fn release_of_stream(&mut self, is_behind: bool, cx: &mut ShardContext<'_>) {
        if !self.responses.is_empty() && !self.subscriptions.is_changing() {
            let failed = self.stream.write_error().map(ToString::to_string);
            let keeps_removals = self.stream.store().with(|store| store.keeps_removals());
            let due = take_due(&mut self.responses, is_behind && failed.is_none());
            // A store on a full disk can still persist removals. The replies to removals then
            // report success, although the stream has a write error.
            let is_kept = |response: &PendingReply| keeps_removals && response.removes;
            let (kept, others) = due.into_iter().partition(is_kept);
            self.release(kept, None, cx);
            self.release(others, failed.as_deref(), cx);
        }
    }

    /// Handles a finished sync or write, or records it until its stream is no longer busy.
    pub(crate) fn end_flush(&mut self, flush: AssetId, cx: &mut ShardContext<'_>) {
        if !self.queue.defer_flush(flush) {
            self.apply_flush(flush, cx);
        }
    }

    pub(crate) fn apply_flush(&mut self, flush: AssetId, cx: &mut ShardContext<'_>) {
        match flush {
            AssetId::Stream(_) => self.end_sync(cx),
            AssetId::Consumer(id) => self.end_write(id, cx),
        }
    }

    /// Handles a stream's finished sync.
    fn end_sync(&mut self, cx: &mut ShardContext<'_>) {
        self.change_stream(cx, |entry, cx| {
            let is_behind = entry.stream.end_sync();
            entry.is_new = false;
            if let Some(began) = entry.sync.shared_since.take() {
                entry.sync.crowd.ended(uncommitted(&entry.stream) > 0);
                cx.commits.gathering.ended(began, cx.now.steady);
            }
            cx.commits.end_sync(entry.id, &mut entry.sync, is_behind);
            entry.release_of_stream(is_behind, cx);
            entry.wake_waiting(cx);
        });
    }

    /// Handles a finished write of a consumer's state.
    fn end_write(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let written = self.with_consumer(id, cx, |entry, _| entry.consumer.end_write());
        let failed = written.and_then(Result::err).map(|error| error.to_string());
        self.release_of_consumer(id, failed.as_deref(), cx);
    }

    /// Sends the replies that waited for a consumer to be written.
    fn release_of_consumer(
        &mut self,
        id: ConsumerId,
        failed: Option<&str>,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(entry) = self.consumers.get_mut(id) else { return };
        if entry.responses.is_empty() {
            return;
        }

        let is_behind = failed.is_none() && !entry.consumer.store().is_written();
        let due = take_due(&mut entry.responses, is_behind);
        if !entry.responses.is_empty() {
            entry.consumer.hurry();
            cx.commits.hurry(id);
        }

        if failed.is_none() && self.is_new {
            // Hold the replies until the new stream is durable too, because the consumer would be
            // lost together with its stream.
            for response in due {
                self.hold(SyncTarget::Stream, response, cx);
            }
        } else {
            self.release(due, failed, cx);
        }
    }

    /// Wakes the consumers that waited for more of a stream to become deliverable.
    pub(crate) fn wake_waiting(&mut self, cx: &mut ShardContext<'_>) {
        self.queue.wake(cx.ready);
    }

    /// Starts writing a consumer's state, if that is due.
    pub(crate) fn write_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let Some(entry) = self.consumers.get_mut(id) else { return };
        if entry.consumer.store().next_deadline().is_none_or(|deadline| deadline > cx.now.steady) {
            return;
        }

        self.sync.flush_order.before_state(&mut self.stream);
        let is_awaited = entry.consumer.store().is_hurried();
        if let Some(disk) = entry.consumer.start_write(last_durable(&self.stream), cx.now) {
            cx.jobs.push("", Job::flush(AssetId::Consumer(id), disk, is_awaited));
        }
    }
}

/// With a `sync_interval`, writes a consumer's changes and confirms its acknowledgements. Like the
/// stream's own writes, this write needs no job.
pub(crate) fn confirm_without_sync(
    entry: &mut StreamEntry,
    id: ConsumerId,
    cx: &mut ShardContext<'_>,
) {
    if let Some(found) = entry.consumers.get_mut(id)
        && found.consumer.confirms_without_sync()
    {
        entry.sync.flush_order.before_state(&mut entry.stream);
        found.consumer.confirm_without_sync(last_durable(&entry.stream), cx.now);
        entry.pump_consumer(id, cx);
    }
}

/// Returns the number of a stream's messages that wait for a sync.
fn uncommitted(stream: &Stream) -> u64 {
    stream.last_sequence().get().saturating_sub(stream.committed_sequence().get())
}

/// Returns a stream's last durable sequence, if a crash could lose later messages.
fn last_durable(stream: &Stream) -> Option<StreamSequence> {
    let committed = stream.committed_sequence();
    (!stream.is_replicated() && committed < stream.last_sequence()).then_some(committed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::{Bench, journaled};
    use jetstream_disk::SimDisk;
    use jetstream_util::time::{Now, Timestamp};

    #[test]
    fn a_dirty_stream_is_queued_for_sync_once_and_only_after_a_running_awaited_sync_ends() {
        for (job, listed_at_once) in [(SyncJob::Background, true), (SyncJob::Awaited, false)] {
            let (mut commits, mut state) =
                (GroupCommit::default(), SyncState { job, ..SyncState::default() });
            commits.mark_dirty(StreamId::new(1), &mut state);
            commits.mark_dirty(StreamId::new(1), &mut state);
            commits.requeue(StreamId::new(1), &state);
            assert_eq!(commits.dirty.len(), usize::from(listed_at_once));
            commits.end_sync(StreamId::new(1), &mut state, true);
            assert_eq!(commits.dirty, [StreamId::new(1)]);
        }
    }

    #[test]
    fn stream_is_queued_for_another_sync_only_if_its_store_has_unsynced_writes() {
        for is_behind in [false, true] {
            let mut commits = GroupCommit::default();
            commits.end_sync(
                StreamId::new(1),
                &mut SyncState { job: SyncJob::Awaited, ..SyncState::default() },
                is_behind,
            );
            assert_eq!(commits.is_empty(), !is_behind);
        }
    }

    /// Regression test: such a sync was taken to have begun with the stream's last awaited sync.
    #[test]
    fn a_periodic_sync_for_which_a_reply_comes_to_wait_does_not_count_as_slow() {
        let mut bench = Bench::on(journaled(&SimDisk::new(1)));
        let config = r#"{"name":"S","metadata":{"sync_interval":"1s"}}"#;
        bench.api("STREAM.CREATE.S", config);
        bench.request("S", "x");
        bench.api("STREAM.CREATE.S", config);
        bench.after(600);

        bench.request("S", "x");
        bench.now = bench.now.saturating_add(Duration::from_secs(1));
        bench.engine.tick(bench.now, &mut bench.world);
        bench.publish_in("$G", "$JS.API.STREAM.CREATE.S", "created", "", config);
        let jobs = bench.start_commit();
        assert!(!jobs.is_empty() && bench.got("created").is_empty());
        for job in jobs {
            job.run();
            bench.engine.finish(&job, bench.now, &mut bench.world);
        }
        assert!(!bench.engine.commits.gathering.is_slow());
    }

    #[test]
    fn each_stream_is_synced_at_the_earliest_of_its_own_deadlines() {
        let (mut commits, at) = (GroupCommit::default(), Instant::from_nanos);
        for (id, deadlines) in [(1, [30, 10]), (2, [20, 40])] {
            let mut state = SyncState::default();
            for it in deadlines {
                commits.sync_later(StreamId::new(id), &mut state, at(it));
            }
        }
        assert!(commits.take_late(at(9)).is_empty());
        assert_eq!(commits.take_late(at(10)), [StreamId::new(1)]);
        assert_eq!(commits.take_late(at(20)), [StreamId::new(2)]);
        assert_eq!(commits.deadline(), None);
    }

    #[test]
    fn earlier_sync_deadline_replaces_a_later_deadline_after_a_clock_step() {
        let mut bench = Bench::new();
        bench.create("S", "");
        let id = bench.engine.streams.values().next().expect("a stream").id();
        bench.now = Now::from_seconds(100);
        let at = |bench: &Bench, seconds| bench.now.instant_of(Timestamp::from_seconds(seconds));
        let sync_at = |bench: &mut Bench, seconds| {
            let deadline = at(bench, seconds);
            let entry = bench.engine.streams.get_mut(id).expect("a stream");
            bench.engine.commits.sync_later(id, &mut entry.sync, deadline);
        };

        sync_at(&mut bench, 160);
        bench.engine.clock_stepped(bench.now.set_wall(Timestamp::from_seconds(1000)));
        sync_at(&mut bench, 1001);
        assert_eq!(bench.engine.commits.unsynced, BTreeSet::from([(at(&bench, 1001), id)]));
    }
}
