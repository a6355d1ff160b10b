//! Queues the work of a shard's RAFT groups for other threads, and decides the order in which
//! threads get the work. Logs that are written at the same time share their fsyncs.
//!
//! Invariant: no log is opened in a directory that is waiting to be removed, and no directory is
//! opened or removed while a thread holds its log.

use super::job::{GroupWork, OpeningJob};
use cluster_raft::storage::LogJob;
use cluster_raft::types::Record;
use jetstream::shard::GroupId;
use jetstream_disk::SharedDisk;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How many jobs of logs that are already open run before each job that opens another log. A new
/// group soon needs several such jobs for its election. If logs were opened faster than these jobs
/// complete, the votes of all groups would wait behind thousands of jobs.
const LONE_JOBS_PER_OPENING: u8 = 15;
/// The maximum number of log jobs that one thread runs together. The limit bounds the memory that
/// one journal commit holds.
const MAX_SHARED_JOBS: usize = 256;
/// The number of logs that may wait for the disk before elections and leadership transfers are
/// slowed down.
const MAX_BACKLOG: usize = 128;

/// A callback that begins the next job of a group's log, if the log has work.
type JobStarter<'a> = dyn FnMut(GroupId) -> Option<LogJob> + 'a;

/// The work of a shard's RAFT groups that waits for another thread.
#[derive(Default)]
pub struct WorkQueue {
    /// Groups whose logs have something to write or read.
    logs: VecDeque<GroupId>,
    /// The jobs that wait for I/O on their own files. Each job gets its own thread, so that shared
    /// fsyncs do not wait behind these jobs.
    lone_jobs: VecDeque<(GroupId, LogJob)>,
    /// The number of log jobs that have begun but not finished.
    open_jobs: usize,
    /// See [`WorkQueue::next`].
    shared_first: bool,
    /// See [`LONE_JOBS_PER_OPENING`].
    lone_turn: u8,
    /// See [`WorkQueue::gives_way`].
    jobs_ahead: u8,
    openings: VecDeque<OpeningJob>,
    /// The jobs that open logs only after all other logs have been opened.
    late_openings: VecDeque<OpeningJob>,
    /// The openings that wait until an earlier log in the same directory has been removed. This is
    /// needed because a server can leave a group and rejoin it immediately.
    postponed: Vec<OpeningJob>,
    /// The large records to encode. Each record is the first of its group's unsent messages.
    large_records: VecDeque<(GroupId, Arc<Record>)>,
    /// The directories to remove when a thread returns the files of a group that this server has
    /// left.
    leaving: BTreeMap<GroupId, (SharedDisk, PathBuf)>,
    /// The log directories that are kept for groups that this server has left, while another thread
    /// still holds the log's files. No removal has been requested for these directories.
    kept: BTreeMap<GroupId, PathBuf>,
    removals: VecDeque<(SharedDisk, PathBuf)>,
    /// Directories that jobs are removing.
    removing: Vec<PathBuf>,
}

impl WorkQueue {
    pub(crate) fn push_log(&mut self, id: GroupId) {
        self.logs.push_back(id);
    }

    /// Takes the logs for which `is_wanted` holds out of the queue.
    pub(crate) fn take_logs(&mut self, is_wanted: impl Fn(&GroupId) -> bool) -> VecDeque<GroupId> {
        let taken;
        (taken, self.logs) = self.logs.drain(..).partition(is_wanted);
        taken
    }

    pub(crate) fn end_log_jobs(&mut self, count: usize) {
        self.open_jobs -= count;
    }

    /// Takes the log jobs that have begun but have not been given to a thread yet.
    pub(crate) fn take_lone_jobs(&mut self) -> VecDeque<(GroupId, LogJob)> {
        std::mem::take(&mut self.lone_jobs)
    }

    pub(crate) fn push_opening(&mut self, opening: OpeningJob) {
        let doomed = self.leaving.values().chain(&self.removals).map(|(_, dir)| dir);
        let mut busy = doomed.chain(&self.removing).chain(self.kept.values());
        if busy.any(|dir| *dir == opening.options().dir) {
            self.postponed.push(opening);
        } else if opening.is_of_restarted_consumer() {
            self.late_openings.push_back(opening);
        } else {
            self.openings.push_back(opening);
        }
    }

    /// Queues the reopening of a failed log whose group this server has not left.
    pub(crate) fn push_reopening(&mut self, opening: OpeningJob) {
        self.openings.push_back(opening);
    }

    /// Drops a group's opening if the opening is waiting for its directory. Returns whether an
    /// opening was dropped.
    pub(crate) fn cancel_opening(&mut self, id: GroupId) -> bool {
        self.postponed.extract_if(.., |opening| opening.id() == id).count() > 0
    }

    pub(crate) fn push_record(&mut self, id: GroupId, to_encode: Option<Arc<Record>>) {
        if let Some(record) = to_encode {
            self.large_records.push_back((id, record));
        }
    }

    pub(crate) fn cancel_records(&mut self, id: GroupId) {
        self.large_records.retain(|(other, _)| *other != id);
    }

    /// Queues a directory for removal as soon as no thread holds the log in it.
    pub(crate) fn remove_dir(&mut self, disk: SharedDisk, dir: PathBuf) {
        match self.kept.iter().find(|(_, kept)| **kept == dir) {
            Some((&id, _)) => self.remove_dir_when_returned(id, disk, dir),
            None => self.removals.push_back((disk, dir)),
        }
    }

    /// Records that this server has left a group and keeps its directory, while another thread
    /// still holds the group's log.
    pub(crate) fn keep_dir_until_returned(&mut self, id: GroupId, dir: PathBuf) {
        self.kept.insert(id, dir);
    }

    /// Removes the directory of a group's log after [`WorkQueue::returned`].
    pub(crate) fn remove_dir_when_returned(&mut self, id: GroupId, disk: SharedDisk, dir: PathBuf) {
        self.leaving.insert(id, (disk, dir));
    }

    /// Records that another thread has returned the log of a group that this server has left.
    pub(crate) fn returned(&mut self, id: GroupId) {
        self.removals.extend(self.leaving.remove(&id));
        if self.kept.remove(&id).is_some() {
            self.retry_postponed();
        }
    }

    pub(crate) fn removed(&mut self, dir: &Path) {
        if let Some(at) = self.removing.iter().position(|other| other == dir) {
            self.removing.swap_remove(at);
        }
        self.retry_postponed();
    }

    fn retry_postponed(&mut self) {
        std::mem::take(&mut self.postponed).into_iter().for_each(|it| self.push_opening(it));
    }

    /// Returns whether so many logs wait for the disk that further elections would only time out.
    pub fn has_backlog(&self) -> bool {
        self.logs.len() + self.open_jobs > MAX_BACKLOG
    }

    /// Returns whether any work is queued for [`WorkQueue::next`].
    pub fn has_work(&self) -> bool {
        !self.logs.is_empty()
            || !self.lone_jobs.is_empty()
            || !self.openings.is_empty()
            || !self.late_openings.is_empty()
            || !self.large_records.is_empty()
            || !self.removals.is_empty()
    }

    /// Takes the next work for another thread. Writes that share an fsync alternate with all other
    /// work, so that neither kind waits behind a long queue of the other kind.
    pub(crate) fn next(&mut self, begin: &mut JobStarter<'_>) -> Option<GroupWork> {
        self.shared_first = !self.shared_first;
        if self.shared_first {
            self.shared_work(begin).or_else(|| self.lone_work())
        } else {
            self.lone_work().or_else(|| self.shared_work(begin)).or_else(|| self.lone_work())
        }
    }

    /// Returns whether a waiting job of the engine should run before the groups' work, which is
    /// true on every fourth call. Otherwise the engine's jobs could starve, because a server that
    /// is short of CPU time always has a log to write.
    pub(crate) fn gives_way(&mut self) -> bool {
        self.jobs_ahead = (self.jobs_ahead + 1) % 4;
        self.jobs_ahead == 0
    }

    fn lone_work(&mut self) -> Option<GroupWork> {
        self.lone_turn = (self.lone_turn + 1) % (LONE_JOBS_PER_OPENING + 1);
        if let Some((id, record)) = self.large_records.pop_front() {
            Some(GroupWork::Encode { id, record, payload_crlf: None })
        } else if (self.lone_turn == 0 || self.lone_jobs.is_empty())
            && let Some(opening) =
                self.openings.pop_front().or_else(|| self.late_openings.pop_front())
        {
            Some(GroupWork::Open(Box::new(opening)))
        } else if let Some(job) = self.lone_jobs.pop_front() {
            Some(GroupWork::Logs(vec![job]))
        } else {
            let (disk, dir) = self.removals.pop_front()?;
            self.removing.push(dir.clone());
            Some(GroupWork::Remove(disk, dir))
        }
    }

    /// Begins the jobs of the logs that have work, and returns the jobs that share an fsync.
    fn shared_work(&mut self, begin: &mut JobStarter<'_>) -> Option<GroupWork> {
        let mut jobs = Vec::new();
        while jobs.len() < MAX_SHARED_JOBS
            && let Some(id) = self.logs.pop_front()
        {
            let Some(job) = begin(id) else { continue };
            self.open_jobs += 1;
            if job.shares_syncs() {
                jobs.push((id, job))
            } else {
                self.lone_jobs.push_back((id, job))
            }
        }
        (!jobs.is_empty()).then_some(GroupWork::Logs(jobs))
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert!(self.lone_jobs.len() <= self.open_jobs, "a waiting job counts as open");
        let doomed = || self.leaving.values().chain(&self.removals).map(|(_, dir)| dir);
        for opening in &self.postponed {
            let dir = &opening.options().dir;
            let mut busy = doomed().chain(&self.removing).chain(self.kept.values());
            assert!(busy.any(|it| it == dir), "{} is never opened", dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::log_options;
    use jetstream_util::time::Now;

    /// Takes all work, without finishing any.
    fn take_all(queue: &mut WorkQueue) -> Vec<String> {
        let describe = |work| match work {
            GroupWork::Open(opening) => format!("open {}", opening.name()),
            GroupWork::Remove(_, dir) => format!("remove {}", dir.display()),
            _ => unreachable!("no log has work"),
        };
        std::iter::from_fn(|| queue.next(&mut |_| None)).map(describe).collect()
    }

    #[test]
    fn a_log_is_reopened_only_after_its_job_has_ended_and_its_directory_is_removed() {
        let (mut queue, left, options) = (WorkQueue::default(), GroupId::new(1), log_options("g"));
        queue.remove_dir_when_returned(left, options.disk.clone(), options.dir.clone());
        queue.push_opening(OpeningJob::new(GroupId::new(2), options, Now::ZERO));
        queue.push_opening(OpeningJob::new(GroupId::new(3), log_options("other"), Now::ZERO));
        assert_eq!(take_all(&mut queue), ["open other"]);
        queue.returned(left);
        assert_eq!(take_all(&mut queue), ["remove /g"]);
        queue.removed(Path::new("/g"));
        assert_eq!(take_all(&mut queue), ["open g"]);
    }

    #[test]
    fn a_kept_log_is_reopened_only_after_its_job_has_ended() {
        let (mut queue, left, options) = (WorkQueue::default(), GroupId::new(1), log_options("g"));
        queue.keep_dir_until_returned(left, options.dir.clone());
        queue.push_opening(OpeningJob::new(GroupId::new(2), options, Now::ZERO));
        assert!(!queue.has_work());
        queue.returned(left);
        assert_eq!(take_all(&mut queue), ["open g"]);
    }

    #[test]
    fn at_restart_stream_logs_are_opened_before_consumer_logs() {
        let (mut queue, mut consumer) = (WorkQueue::default(), log_options("consumer"));
        consumer.was_member = true;
        consumer.metadata.insert("type", "consumer");
        for (id, options) in [(1, consumer), (2, log_options("stream"))] {
            queue.push_opening(OpeningJob::new(GroupId::new(id), options, Now::ZERO));
        }
        assert_eq!(take_all(&mut queue), ["open stream", "open consumer"]);
    }

    /// Regression test: a consumer that was scaled down removed its log, and a job then wrote a
    /// snapshot into the log's directory.
    #[test]
    fn removal_of_a_log_directory_waits_for_the_running_job_of_the_log() {
        let (mut queue, left, options) = (WorkQueue::default(), GroupId::new(1), log_options("g"));
        queue.keep_dir_until_returned(left, options.dir.clone());
        queue.remove_dir(options.disk, options.dir);
        assert!(!queue.has_work());
        queue.returned(left);
        assert_eq!(take_all(&mut queue), ["remove /g"]);
    }
}
