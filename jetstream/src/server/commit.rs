//! Group commits: what was stored becomes durable, then what waited for that leaves.
//!
//! The engine waits for no disk here. A stream that stored something gets one [`Job`], which some
//! thread runs while the engine goes on; what is stored meanwhile waits for the next one. So does a
//! consumer whose state is to be written, and a snapshot that is to be read.
//!
//! Invariants: a stream whose answers wait, or a consumer, has one job at most, from
//! [`JetStream::start_commit`] (or [`JetStream::tick`], for consumers) until [`JetStream::finish`]; a stream that is
//! marked as dirty is in the list of those unless it has such a job, whose end puts it there.

use super::beside::Task;
use super::held::{Awaited, HeldAnswer, take_due};
use super::snapshots::Archive;
use super::{Commit, JetStream, Outside};
use crate::config::{PersistMode, StorageType};
use crate::disk::DiskJob;
use crate::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// Answers that wait for the disk before nothing more is taken in: some 20 MiB.
const MAX_HELD_ANSWERS: usize = 1 << 16;

/// Consumers whose states are written, and snapshots that are read, at the same time: a thousand of
/// them must not keep the threads from syncing streams.
const MAX_WRITING: usize = 3;
/// When to look again at a stream that cannot be synced for now.
const WAIT_FOR_STORE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Stream(u64),
    Consumer(u64),
    Snapshot(u64),
    Removal(u64),
    Restore(u64),
    LongWork(u64),
    Upkeep(u64),
    Batch(u64),
}

#[derive(Clone, Debug)]
enum Work {
    Disk(Arc<DiskJob>),
    Archive(Arc<Archive>),
    Task(Arc<Task>),
}

/// Work for a stream, a consumer or a request that the engine does not wait for.
#[derive(Debug)]
pub struct Job {
    pub(super) owner: Owner,
    work: Work,
}

impl Job {
    pub(super) fn disk(owner: Owner, disk: Arc<DiskJob>) -> Job {
        Job { owner, work: Work::Disk(disk) }
    }

    /// Reads a part of a snapshot's archive.
    pub(super) fn reading(snapshot: u64, archive: Arc<Archive>) -> Job {
        Job { owner: Owner::Snapshot(snapshot), work: Work::Archive(archive) }
    }

    /// Does what takes long.
    pub(super) fn task(owner: Owner, task: Arc<Task>) -> Job {
        Job { owner, work: Work::Task(task) }
    }

    /// Does it. What came of it is found by [`JetStream::finish`].
    pub fn run(&self) {
        match &self.work {
            // A failure is kept for the owner.
            Work::Disk(disk) => drop(disk.run()),
            Work::Archive(archive) => archive.read(),
            Work::Task(task) => task.run(),
        }
    }

    /// What went wrong when it was done. A snapshot knows that itself.
    pub(super) fn failure(&self) -> Option<std::io::Error> {
        match &self.work {
            // A job that was run only tells what came of it.
            Work::Disk(disk) => disk.run().err().map(|failure| failure.error()),
            Work::Archive(_) | Work::Task(_) => None,
        }
    }
}

impl JetStream {
    /// Makes what was stored durable, and lets go what waited for that.
    pub fn commit(&mut self, now: Timestamp, out: &mut dyn Outside) {
        self.start_commit(now, out);
        while let jobs = std::iter::from_fn(|| self.next_job()).collect::<Vec<_>>()
            && !jobs.is_empty()
        {
            self.spread()(jobs.len(), &|at| jobs[at].run());
            jobs.iter().for_each(|job| self.finish(job, now, out));
            self.start_commit(now, out);
        }
    }

    /// Starts making durable what was stored. What need not wait for the disk leaves at once.
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Outside) {
        self.debug_check();
        self.sync_vacated();
        for id in std::mem::take(&mut self.hurried) {
            self.write_consumer(id, now);
        }
        for id in std::mem::take(&mut self.dirty) {
            // One whose store is lent comes back into the list with it.
            let entry = self.streams.get_mut(&id).filter(|entry| !entry.rests());
            let Some(entry) = entry else { continue };
            entry.dirty = false;
            let config = entry.stream.config();
            let in_files = config.storage == StorageType::File;
            let is_async = config.persist_mode == PersistMode::Async;
            let is_durable = self.settings.commit == Commit::Durable && !is_async;
            // Its copies have everything in their logs.
            let is_replicated = entry.stream.is_replicated();
            let is_durable = is_durable && !is_replicated;
            if in_files && (is_durable || !entry.answers.is_empty()) {
                if let Some(disk) = entry.stream.start_sync() {
                    entry.syncing = true;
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

    /// Sends the answers that waited for a stream. `is_behind` says that there is something to sync
    /// again.
    fn release_of_stream(&mut self, id: u64, is_behind: bool, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if !entry.answers.is_empty() && entry.subject_changes.is_none() {
            let failed = entry.stream.write_error().map(ToString::to_string);
            let keeps_removals = entry.stream.store().keeps_removals();
            let due = take_due(&mut entry.answers, is_behind && failed.is_none());
            // What is removed from a full disk is gone, whether or not anything can be stored.
            let is_kept = |answer: &HeldAnswer| keeps_removals && answer.removes;
            let (kept, others) = due.into_iter().partition(is_kept);
            self.release(kept, None, out);
            self.release(others, failed.as_deref(), out);
        }
    }

    /// Whether [`JetStream::start_commit`] has something to do.
    pub fn has_uncommitted(&self) -> bool {
        !self.dirty.is_empty() || !self.hurried.is_empty() || !self.vacated.is_empty()
    }

    /// Whether so many answers wait for the disk that nothing more is to be handed in until some
    /// have left: a disk that does not keep up must hold publishers back, not fill the memory.
    pub fn is_congested(&self) -> bool {
        self.held + self.held_answers > MAX_HELD_ANSWERS || self.has_too_much_waiting()
    }

    /// Work on the disk that nobody has taken yet. Streams come first: publishers wait for them.
    pub fn next_job(&mut self) -> Option<Job> {
        if let Some(job) = self.jobs.pop_front() {
            return Some(job);
        }
        if self.writing < MAX_WRITING
            && let Some(job) = self.writes.pop_front()
        {
            self.writing += 1;
            return Some(job);
        }
        self.next_upkeep().or_else(|| self.tasks.next())
    }

    /// Whether [`JetStream::next_job`] gives one.
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
            || (!self.writes.is_empty() && self.writing < MAX_WRITING)
            || self.upkeep.has_next()
            || self.tasks.has_next()
    }

    /// A job was run.
    pub fn finish(&mut self, job: &Job, now: Timestamp, out: &mut dyn Outside) {
        self.debug_check();
        match job.owner {
            Owner::Stream(id) => {
                if !self.put_off(id, |meanwhile| meanwhile.note_end(job.owner)) {
                    self.end_sync(id, now, out);
                }
            }
            Owner::Consumer(id) => {
                self.writing = self.writing.saturating_sub(1);
                let stream = self.consumers.get(&id).map_or(0, |entry| entry.stream);
                if !self.put_off(stream, |meanwhile| meanwhile.note_end(job.owner)) {
                    self.end_write(id, now, out);
                }
            }
            Owner::Snapshot(id) => {
                self.writing = self.writing.saturating_sub(1);
                self.send_chunks(id, now, out);
            }
            Owner::Removal(id) => self.end_removal(id, job, out),
            Owner::Restore(id) => self.end_restore_task(id, now, out),
            Owner::LongWork(id) => self.end_long_work(id, now, out),
            Owner::Upkeep(id) => self.end_upkeep(id, now, out),
            Owner::Batch(id) => self.commit_batch(id, now, out),
        }
    }

    /// A stream was synced.
    pub(super) fn end_sync(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let was_waited_for = std::mem::take(&mut entry.syncing);
        let is_behind = entry.stream.end_sync();
        entry.is_new = false;
        let was_dirty = entry.dirty;
        entry.dirty |= is_behind;
        // What was stored during a sync that was waited for is not in the list yet.
        if entry.dirty && (was_waited_for || !was_dirty) {
            self.dirty.push(id);
        }
        self.release_of_stream(id, is_behind, out);
        self.wake_waiting(id);
        self.pump_stream(id, now, out);
    }

    /// The state of a consumer was written.
    pub(super) fn end_write(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let written = self.with_consumer(id, now, out, |entry, _| entry.consumer.end_write());
        let failed = written.and_then(Result::err).map(|error| error.to_string());
        self.release_of_consumer(id, failed.as_deref(), out);
    }

    /// Sends the answers that waited for a consumer to be written.
    fn release_of_consumer(&mut self, id: u64, failed: Option<&str>, out: &mut dyn Outside) {
        let Some(entry) = self.consumers.get_mut(&id) else { return };
        if entry.answers.is_empty() {
            return;
        }
        let is_behind = failed.is_none() && !entry.consumer.store().is_written();
        let due = take_due(&mut entry.answers, is_behind);
        if !entry.answers.is_empty() {
            entry.consumer.hurry();
            self.hurried.push(id);
        }
        let stream = entry.stream;
        if failed.is_none() && self.streams.get(&stream).is_some_and(|stream| stream.is_new) {
            // Without its stream, the consumer would be lost.
            self.held_answers = self.held_answers.saturating_sub(due.len());
            for answer in due {
                self.hold(Awaited::Stream(stream), answer, out);
            }
        } else {
            self.release(due, failed, out);
        }
    }

    /// More of a stream may be delivered.
    pub(super) fn wake_waiting(&mut self, id: u64) {
        if let Some(entry) = self.streams.get_mut(&id) {
            self.ready.extend(entry.waiting.drain(..));
        }
    }

    /// Starts writing a consumer's state, if that is due.
    pub(super) fn write_consumer(&mut self, id: u64, now: Timestamp) {
        if let Some(entry) = self.consumers.get_mut(&id)
            && let Some(disk) = entry.consumer.start_write(now)
        {
            self.writes.push_back(Job::disk(Owner::Consumer(id), disk));
        }
    }

    /// Makes durable what was acknowledged without being so.
    pub(super) fn sync_late(&mut self, now: Timestamp) {
        if self.sync_at.is_none_or(|at| at > now) {
            return;
        }
        self.sync_at = None;
        for id in std::mem::take(&mut self.unsynced) {
            if self.streams.get(&id).is_some_and(|entry| entry.rests()) {
                self.unsynced.insert(id);
                self.sync_at = Some(now.saturating_add(WAIT_FOR_STORE));
                continue;
            }
            // Nobody waits for it.
            if let Some(entry) = self.streams.get_mut(&id)
                && let Some(disk) = entry.stream.start_sync()
            {
                self.jobs.push_back(Job::disk(Owner::Stream(id), disk));
            }
        }
    }
}
