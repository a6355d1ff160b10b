//! Group commits: stored data becomes durable, then the replies that waited for it are sent.
//!
//! The engine never waits for the disk here. A stream that has stored something gets one [`Job`], which another thread
//! runs while the engine continues; data stored meanwhile waits for the next job. Consumer state writes and snapshot
//! reads are jobs too.
//!
//! Invariants: a stream or a consumer has at most one job, from [`Shard::start_commit`] or [`Shard::tick`]
//! until [`Shard::finish`]. A stream marked dirty is in the dirty list unless answers wait for its job, whose end
//! adds it.

use super::pending_replies::{PendingReply, SyncTarget, take_due};
use crate::config::{PersistMode, StorageType};
use crate::disk::DiskJob;
use crate::shard::backup::snapshot::Archive;
use crate::shard::scheduler::job::Task;
use crate::shard::{Commit, Host, Shard};
use crate::util::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// Replies that may wait for the disk before the engine takes no more input: about 20 MiB.
const MAX_PENDING_REPLIES: usize = 1 << 16;

/// The most consumer state writes and snapshot reads that run at once: a thousand of them must not keep the threads
/// from syncing streams.
const MAX_WRITING: usize = 3;
/// When to retry a stream that cannot be synced now.
const WAIT_FOR_STORE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Owner {
    Stream(u64),
    Consumer(u64),
    Snapshot(u64),
    /// The removal of a directory.
    Removal(u64),
    /// Short work that no stream or consumer follows up, such as the sync after a removal.
    Shard(u64),
    Restore(u64),
    LongWork(u64),
    Maintenance(u64),
    Batch(u64),
}

#[derive(Clone, Debug)]
enum Work {
    Disk(Arc<DiskJob>),
    Archive(Arc<Archive>),
    Task(Arc<Task>),
    /// A task that mostly waits for the disk.
    ShortTask(Arc<Task>),
}

/// Work for a stream, a consumer or a request that the engine does not wait for.
#[derive(Debug)]
pub struct Job {
    pub(crate) owner: Owner,
    work: Work,
}

impl Job {
    pub(crate) fn disk(owner: Owner, disk: Arc<DiskJob>) -> Job {
        Job { owner, work: Work::Disk(disk) }
    }

    /// Reads a part of a snapshot's archive.
    pub(crate) fn reading(snapshot: u64, archive: Arc<Archive>) -> Job {
        Job { owner: Owner::Snapshot(snapshot), work: Work::Archive(archive) }
    }

    /// Runs a long task.
    pub(crate) fn task(owner: Owner, task: Arc<Task>) -> Job {
        Job { owner, work: Work::Task(task) }
    }

    /// Runs a task that computes little.
    pub(crate) fn short_task(owner: Owner, task: Arc<Task>) -> Job {
        Job { owner, work: Work::ShortTask(task) }
    }

    /// Runs the job. [`Shard::finish`] handles the result.
    pub fn run(&self) {
        match &self.work {
            // A failure is kept for the owner.
            Work::Disk(disk) => drop(disk.run()),
            Work::Archive(archive) => archive.read(),
            Work::Task(task) | Work::ShortTask(task) => task.run(),
        }
    }

    /// Whether the job may compute for long, and does not only wait for the disk. Removing many files does.
    pub fn computes(&self) -> bool {
        matches!(self.work, Work::Archive(_) | Work::Task(_))
            || matches!(self.owner, Owner::Removal(_))
    }

    /// The error of a finished disk job. A snapshot keeps its own error.
    pub(crate) fn failure(&self) -> Option<std::io::Error> {
        match &self.work {
            // Running a finished job again only returns its result.
            Work::Disk(disk) => disk.run().err().map(|failure| failure.error()),
            Work::Archive(_) | Work::Task(_) | Work::ShortTask(_) => None,
        }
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

    /// Starts making stored data durable. Answers that need not wait for the disk are sent at once.
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        self.sync_vacated();
        for id in std::mem::take(&mut self.hurried) {
            self.write_consumer(id, now);
        }
        for id in std::mem::take(&mut self.dirty) {
            // A stream whose store is leased rejoins the list when the store returns.
            let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_busy());
            let Some(entry) = entry else { continue };
            entry.dirty = false;
            let config = entry.stream.config();
            let in_files = config.storage == StorageType::File;
            let is_async = config.persist_mode == PersistMode::Async;
            let is_durable = self.settings.commit == Commit::Durable && !is_async;
            // A replicated stream is durable through its replicas' logs.
            let is_replicated = entry.stream.is_replicated();
            let is_durable = is_durable && !is_replicated;
            let syncs = in_files && (is_durable || !entry.responses.is_empty());
            if syncs && entry.has_sync_job {
                // A periodic sync is under way. Its end starts another one if that is needed.
                (entry.syncing, entry.dirty) = (true, true);
                continue;
            }
            if (syncs || !is_replicated) && entry.stream.must_make_room() {
                self.commit_on_full_disk(id);
                continue;
            }
            if syncs {
                if let Some(disk) = entry.stream.start_sync() {
                    (entry.syncing, entry.has_sync_job) = (true, true);
                    self.jobs.push_back(Job::disk(Owner::Stream(id), disk));
                    continue;
                }
            } else if !is_replicated {
                entry.stream.flush();
                if let Commit::Lazy(interval) = self.settings.commit
                    && in_files
                {
                    self.unsynced.insert(id);
                    self.sync_at.get_or_insert(now.saturating_add(interval));
                }
            }
            self.release_of_stream(id, false, out);
            self.wake_waiting(id);
            self.pump_stream(id, now, out);
        }
    }

    /// Sends the replies that waited for a stream. `is_behind` means that another sync is needed.
    pub(crate) fn release_of_stream(&mut self, id: u64, is_behind: bool, out: &mut dyn Host) {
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
        !self.dirty.is_empty() || !self.hurried.is_empty() || !self.vacated.is_empty()
    }

    /// Whether so many replies wait for the disk that the driver must stop handing in messages until some are sent: a
    /// slow disk must hold publishers back, not fill the memory.
    pub fn is_congested(&self) -> bool {
        self.held + self.pending_api_replies > MAX_PENDING_REPLIES || self.has_too_much_waiting()
    }

    /// The next job that no thread has taken yet. Stream syncs go first: publishers wait for them. A server
    /// that is short of processor time always has a sync to start, so now and then a task goes ahead.
    pub fn next_job(&mut self) -> Option<Job> {
        let overdue = self.tasks.next_overdue().or_else(|| self.removal_jobs.next_overdue());
        if let Some(job) = overdue.or_else(|| self.jobs.pop_front()) {
            return Some(job);
        }
        if self.writing < MAX_WRITING
            && let Some(job) = self.writes.pop_front()
        {
            self.writing += 1;
            return Some(job);
        }
        self.next_maintenance().or_else(|| self.tasks.next()).or_else(|| self.removal_jobs.next())
    }

    /// Whether [`Shard::next_job`] has a job.
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
            || (!self.writes.is_empty() && self.writing < MAX_WRITING)
            || self.maintenance.has_next()
            || self.tasks.has_next()
            || self.removal_jobs.has_next()
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, job: &Job, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        match job.owner {
            Owner::Stream(id) => {
                if !self.put_off(id, |store_queue| store_queue.record_end(job.owner)) {
                    self.end_sync(id, now, out);
                }
            }
            Owner::Consumer(id) => {
                self.writing = self.writing.saturating_sub(1);
                let stream = self.streams.consumer(id).map_or(0, |entry| entry.stream);
                if !self.put_off(stream, |store_queue| store_queue.record_end(job.owner)) {
                    self.end_write(id, now, out);
                }
            }
            Owner::Snapshot(id) => {
                self.writing = self.writing.saturating_sub(1);
                self.send_chunks(id, now, out);
            }
            Owner::Removal(id) => {
                self.removal_jobs.ended();
                self.end_removal(id, job, out);
            }
            Owner::Shard(id) => self.end_removal(id, job, out),
            Owner::Restore(id) => self.end_restore_task(id, now, out),
            Owner::LongWork(id) => self.end_long_work(id, now, out),
            Owner::Maintenance(id) => self.end_maintenance(id, now, out),
            Owner::Batch(id) => self.commit_batch(id, now, out),
        }
    }

    /// Handles a stream's finished sync.
    pub(crate) fn end_sync(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let was_waited_for = std::mem::take(&mut entry.syncing);
        entry.has_sync_job = false;
        let is_behind = entry.stream.end_sync();
        entry.is_new = false;
        let was_dirty = entry.dirty;
        entry.dirty |= is_behind;
        // A stream that stored data during an awaited sync is not in the dirty list yet.
        if entry.dirty && (was_waited_for || !was_dirty) {
            self.dirty.push(id);
        }
        self.release_of_stream(id, is_behind, out);
        self.wake_waiting(id);
        self.pump_stream(id, now, out);
    }

    /// Handles a finished write of a consumer's state.
    pub(crate) fn end_write(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let written = self.with_consumer(id, now, out, |entry, _| entry.consumer.end_write());
        let failed = written.and_then(Result::err).map(|error| error.to_string());
        self.release_of_consumer(id, failed.as_deref(), out);
    }

    /// Sends the replies that waited for a consumer to be written.
    fn release_of_consumer(&mut self, id: u64, failed: Option<&str>, out: &mut dyn Host) {
        let Some(entry) = self.streams.consumer_mut(id) else { return };
        if entry.responses.is_empty() {
            return;
        }
        let is_behind = failed.is_none() && !entry.consumer.store().is_written();
        let due = take_due(&mut entry.responses, is_behind);
        if !entry.responses.is_empty() {
            entry.consumer.hurry();
            self.hurried.push(id);
        }
        let stream = entry.stream;
        if failed.is_none() && self.streams.get(&stream).is_some_and(|stream| stream.is_new) {
            // The new stream is not durable yet, and without it the consumer would be lost.
            self.pending_api_replies = self.pending_api_replies.saturating_sub(due.len());
            for response in due {
                self.hold(SyncTarget::Stream(stream), response, out);
            }
        } else {
            self.release(due, failed, out);
        }
    }

    /// Wakes the consumers that waited for more of a stream to become deliverable.
    pub(crate) fn wake_waiting(&mut self, id: u64) {
        if let Some(entry) = self.streams.get_mut(&id) {
            self.ready.extend(entry.waiting.drain(..));
        }
    }

    /// Starts writing a consumer's state, if that is due.
    pub(crate) fn write_consumer(&mut self, id: u64, now: Timestamp) {
        if let Some(entry) = self.streams.consumer_mut(id)
            && let Some(disk) = entry.consumer.start_write(now)
        {
            self.writes.push_back(Job::disk(Owner::Consumer(id), disk));
        }
    }

    /// Syncs the streams that have acknowledged data without syncing it, once the interval is over.
    pub(crate) fn sync_late(&mut self, now: Timestamp) {
        if self.sync_at.is_none_or(|at| at > now) {
            return;
        }
        self.sync_at = None;
        for id in std::mem::take(&mut self.unsynced) {
            if self.streams.get(&id).is_some_and(|entry| entry.is_busy() || entry.has_sync_job) {
                self.unsynced.insert(id);
                self.sync_at = Some(now.saturating_add(WAIT_FOR_STORE));
                continue;
            }
            // No reply waits for this sync.
            if let Some(entry) = self.streams.get_mut(&id)
                && let Some(disk) = entry.stream.start_sync()
            {
                entry.has_sync_job = true;
                self.jobs.push_back(Job::disk(Owner::Stream(id), disk));
            }
        }
    }
}
