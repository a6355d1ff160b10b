//! Group commits: stored data becomes durable, then the replies that waited for it are sent.
//!
//! The shard never waits for the disk here. A stream that has stored something gets one [`Job`], which
//! another thread runs; data stored meanwhile waits for the next job. A consumer's state is written in
//! the same way.

use super::pending_replies::{PendingReply, RemovalId, SyncTarget, take_due};
use crate::config::{PersistMode, StorageType};
use crate::shard::scheduler::job::{Flush, Job};
use crate::shard::{Commit, ConsumerId, Host, Shard, StreamId};
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// When to retry a stream that cannot be synced now.
const WAIT_FOR_STORE: Duration = Duration::from_millis(100);

/// A stream's sync job, of which it has at most one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum SyncJob {
    #[default]
    None,
    /// A periodic sync, for which no reply waits.
    Background,
    /// Replies wait for its end.
    Awaited,
}

/// One stream's part of the [`GroupCommit`].
#[derive(Default, Debug)]
pub(crate) struct SyncState {
    /// Something was stored that is not committed yet.
    is_dirty: bool,
    job: SyncJob,
}

/// The directory from which entries were removed: its account, and the removal that replies wait for.
pub(super) type Vacated = (String, RemovalId);

/// What the next commit has to write.
///
/// Invariant: a dirty stream is in `dirty`, unless replies wait for its job or the stream is busy.
/// The end of either adds it.
#[derive(Default)]
pub(crate) struct GroupCommit {
    dirty: Vec<StreamId>,
    /// Consumers whose states are to be written at once, because replies wait for that.
    hurried: Vec<ConsumerId>,
    /// Directories from which entries were removed.
    vacated: BTreeMap<PathBuf, Vacated>,
    /// Streams with acknowledged data that is not durable yet, and when to sync them.
    unsynced: BTreeSet<StreamId>,
    sync_at: Option<Timestamp>,
}

impl GroupCommit {
    pub fn mark_dirty(&mut self, id: StreamId, state: &mut SyncState) {
        if !std::mem::replace(&mut state.is_dirty, true) && state.job != SyncJob::Awaited {
            self.dirty.push(id);
        }
    }

    /// Adds a stream again that a commit has skipped because it was busy.
    pub fn requeue(&mut self, id: StreamId, state: &SyncState) {
        if state.is_dirty && state.job != SyncJob::Awaited && !self.dirty.contains(&id) {
            self.dirty.push(id);
        }
    }

    /// Records the end of a stream's job. `is_behind` means that another sync is needed.
    fn end_sync(&mut self, id: StreamId, state: &mut SyncState, is_behind: bool) {
        let was_listed = state.is_dirty && state.job != SyncJob::Awaited;
        (state.job, state.is_dirty) = (SyncJob::None, state.is_dirty || is_behind);
        if state.is_dirty && !was_listed {
            self.dirty.push(id);
        }
    }

    /// Has the next commit write a consumer's state.
    pub fn hurry(&mut self, consumer: ConsumerId) {
        self.hurried.push(consumer);
    }

    /// Has the next commit sync a directory. Returns the removal that all its entries share until then.
    pub(super) fn vacate(&mut self, dir: PathBuf, new: impl FnOnce() -> Vacated) -> RemovalId {
        self.vacated.entry(dir).or_insert_with(new).1
    }

    /// Has a stream synced at `at`, or with the streams that wait already.
    fn sync_later(&mut self, id: StreamId, at: Timestamp) {
        self.unsynced.insert(id);
        self.sync_at.get_or_insert(at);
    }

    /// Takes those streams, if their time has come.
    fn take_late(&mut self, now: Timestamp) -> BTreeSet<StreamId> {
        let is_due = self.sync_at.take_if(|at| *at <= now).is_some();
        if is_due { std::mem::take(&mut self.unsynced) } else { BTreeSet::new() }
    }

    fn is_empty(&self) -> bool {
        self.dirty.is_empty() && self.hurried.is_empty() && self.vacated.is_empty()
    }

    pub fn deadline(&self) -> Option<Timestamp> {
        self.sync_at
    }

    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(&mut self.sync_at);
    }
}

impl Shard {
    /// Makes stored data durable, and sends the replies that waited for it.
    pub fn commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.start_commit(now, out);
        while let jobs = std::iter::from_fn(|| self.next_job()).collect::<Vec<_>>()
            && !jobs.is_empty()
        {
            self.parallel_for()(jobs.len(), &|at| jobs[at].run());
            jobs.iter().for_each(|job| self.finish(job, now, out));
            self.start_commit(now, out);
        }
    }

    /// Starts making stored data durable. Replies that need not wait for the disk are sent at once.
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        for (dir, vacated) in std::mem::take(&mut self.commits.vacated) {
            self.sync_vacated(dir, vacated);
        }
        for id in std::mem::take(&mut self.commits.hurried) {
            self.write_consumer(id, now);
        }
        for id in std::mem::take(&mut self.commits.dirty) {
            // A stream whose store is leased rejoins the list when the store returns.
            let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_busy());
            let Some(entry) = entry else { continue };
            entry.sync.is_dirty = false;
            let config = entry.stream.config();
            let in_files = config.storage == StorageType::File;
            let is_async = config.persist_mode == PersistMode::Async;
            let is_durable = self.settings.commit == Commit::Durable && !is_async;
            // A replicated stream is durable through its replicas' logs.
            let is_replicated = entry.stream.is_replicated();
            let is_durable = is_durable && !is_replicated;
            let syncs = in_files && (is_durable || !entry.responses.is_empty());
            if syncs && entry.sync.job != SyncJob::None {
                // A periodic sync is under way. Its end starts another one if that is needed.
                entry.sync = SyncState { is_dirty: true, job: SyncJob::Awaited };
                continue;
            }
            if (syncs || !is_replicated) && entry.stream.must_make_room() {
                self.commit_on_full_disk(id);
                continue;
            }
            if syncs {
                if let Some(disk) = entry.stream.start_sync() {
                    entry.sync.job = SyncJob::Awaited;
                    self.jobs.push(&entry.account, Job::flush(Flush::Stream(id), disk));
                    continue;
                }
            } else if !is_replicated {
                entry.stream.flush();
                if let Commit::Lazy(interval) = self.settings.commit
                    && in_files
                {
                    self.commits.sync_later(id, now.saturating_add(interval));
                }
            }
            self.release_of_stream(id, false, out);
            self.wake_waiting(id);
            self.pump_stream(id, now, out);
        }
    }

    /// Sends the replies that waited for a stream. `is_behind` means that another sync is needed.
    pub(crate) fn release_of_stream(&mut self, id: StreamId, is_behind: bool, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if !entry.responses.is_empty() && entry.subject_changes.is_none() {
            let failed = entry.stream.write_error().map(ToString::to_string);
            let keeps_removals = entry.stream.store().keeps_removals();
            let due = take_due(&mut entry.responses, is_behind && failed.is_none());
            // Removals succeed on a full disk, even though nothing can be stored.
            let is_kept = |response: &PendingReply| keeps_removals && response.removes;
            let (kept, others) = due.into_iter().partition(is_kept);
            self.release(kept, None, out);
            self.release(others, failed.as_deref(), out);
        }
    }

    /// Whether [`Shard::start_commit`] has something to do.
    pub fn has_uncommitted(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Whether so many replies wait for the disk that the driver must stop dispatching messages until some are sent: a
    /// slow disk must hold publishers back, not fill the memory.
    pub fn is_congested(&self) -> bool {
        self.replies.is_full() || self.backlog.is_full()
    }

    /// Handles a finished sync or write, or records it until its stream is no longer busy.
    pub(crate) fn end_flush(&mut self, flush: Flush, now: Timestamp, out: &mut dyn Host) {
        let stream = match flush {
            Flush::Stream(id) => Some(id),
            Flush::Consumer(id) => self.streams.consumer(id).map(|entry| entry.stream),
        };
        match stream.and_then(|id| self.busy_queue(id)) {
            Some(queue) => queue.record_flush(flush),
            None => self.apply_flush(flush, now, out),
        }
    }

    pub(crate) fn apply_flush(&mut self, flush: Flush, now: Timestamp, out: &mut dyn Host) {
        match flush {
            Flush::Stream(id) => self.end_sync(id, now, out),
            Flush::Consumer(id) => self.end_write(id, now, out),
        }
    }

    /// Handles a stream's finished sync.
    fn end_sync(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let is_behind = entry.stream.end_sync();
        entry.is_new = false;
        self.commits.end_sync(id, &mut entry.sync, is_behind);
        self.release_of_stream(id, is_behind, out);
        self.wake_waiting(id);
        self.pump_stream(id, now, out);
    }

    /// Handles a finished write of a consumer's state.
    fn end_write(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        let written = self.with_consumer(id, now, out, |entry, _| entry.consumer.end_write());
        let failed = written.and_then(Result::err).map(|error| error.to_string());
        self.release_of_consumer(id, failed.as_deref(), out);
    }

    /// Sends the replies that waited for a consumer to be written.
    fn release_of_consumer(&mut self, id: ConsumerId, failed: Option<&str>, out: &mut dyn Host) {
        let Some(entry) = self.streams.consumer_mut(id) else { return };
        if entry.responses.is_empty() {
            return;
        }
        let is_behind = failed.is_none() && !entry.consumer.store().is_written();
        let due = take_due(&mut entry.responses, is_behind);
        if !entry.responses.is_empty() {
            entry.consumer.hurry();
            self.commits.hurry(id);
        }
        let stream = entry.stream;
        if failed.is_none() && self.streams.get(&stream).is_some_and(|stream| stream.is_new) {
            // The new stream is not durable yet, and without it the consumer would be lost.

            for response in due {
                self.hold(SyncTarget::Stream(stream), response, out);
            }
        } else {
            self.release(due, failed, out);
        }
    }

    /// Wakes the consumers that waited for more of a stream to become deliverable.
    pub(crate) fn wake_waiting(&mut self, id: StreamId) {
        if let Some(entry) = self.streams.get_mut(&id) {
            self.ready.wake(&mut entry.parked);
        }
    }

    /// Starts writing a consumer's state, if that is due.
    pub(crate) fn write_consumer(&mut self, id: ConsumerId, now: Timestamp) {
        if let Some(entry) = self.streams.consumer_mut(id)
            && let Some(disk) = entry.consumer.start_write(now)
        {
            self.jobs.push("", Job::flush(Flush::Consumer(id), disk));
        }
    }

    /// Syncs the streams that have acknowledged data without syncing it, once the interval is over.
    pub(crate) fn sync_late(&mut self, now: Timestamp) {
        for id in self.commits.take_late(now) {
            let Some(entry) = self.streams.get_mut(&id) else { continue };
            if entry.is_busy() || entry.sync.job != SyncJob::None {
                self.commits.sync_later(id, now.saturating_add(WAIT_FOR_STORE));
            } else if let Some(disk) = entry.stream.start_sync() {
                entry.sync.job = SyncJob::Background;
                self.jobs.push(&entry.account, Job::flush(Flush::Stream(id), disk));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_listed_once_and_not_while_replies_wait_for_its_job() {
        for (job, listed_at_once) in [(SyncJob::Background, true), (SyncJob::Awaited, false)] {
            let (mut commits, mut state) =
                (GroupCommit::default(), SyncState { is_dirty: false, job });
            commits.mark_dirty(StreamId::new(1), &mut state);
            commits.mark_dirty(StreamId::new(1), &mut state);
            commits.requeue(StreamId::new(1), &state);
            assert_eq!(commits.dirty.len(), usize::from(listed_at_once));
            commits.end_sync(StreamId::new(1), &mut state, true);
            assert_eq!(commits.dirty, [StreamId::new(1)]);
        }
    }

    #[test]
    fn a_sync_is_followed_by_another_only_if_the_store_is_behind() {
        for is_behind in [false, true] {
            let mut commits = GroupCommit::default();
            commits.end_sync(
                StreamId::new(1),
                &mut SyncState { is_dirty: false, job: SyncJob::Awaited },
                is_behind,
            );
            assert_eq!(commits.is_empty(), !is_behind);
        }
    }

    #[test]
    fn late_syncs_share_the_first_deadline() {
        let (mut commits, at) = (GroupCommit::default(), Timestamp::from_nanos);
        commits.sync_later(StreamId::new(1), at(10));
        commits.sync_later(StreamId::new(2), at(20));
        assert!(commits.take_late(at(9)).is_empty());
        assert_eq!(commits.take_late(at(10)), BTreeSet::from([StreamId::new(1), StreamId::new(2)]));
        assert_eq!(commits.deadline(), None);
    }
}
