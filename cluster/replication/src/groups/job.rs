//! Jobs that run outside the thread that holds the engine.
//!
//! Invariant: a log counts as opened only together with the snapshot that its entries follow.

use super::Groups;
use bytes::Bytes;
use cluster_raft::storage::{GroupLog, LogJob, LogOptions};
use cluster_raft::types::{Record, RecoveredState, Snapshot};
use jetstream::shard::{GroupId, Job};
use jetstream::shard::{Host, Shard};
use jetstream_disk::{SharedDisk, remove_dir_if_exists};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::time::{Now, Time};
use std::path::PathBuf;
use std::sync::Arc;

/// A job that takes a long time or waits for the disk, and therefore runs without the shard's lock.
pub struct Work(Kind);

enum Kind {
    /// A job for this server's streams.
    Streams(Job),
    /// A job for RAFT groups.
    Groups(GroupWork),
}

impl Work {
    /// Returns [`Job::computes`] for a job of the streams, and `false` for a job of the RAFT
    /// groups.
    pub fn computes(&self) -> bool {
        matches!(&self.0, Kind::Streams(job) if job.computes())
    }

    /// Runs the job.
    pub fn run(&mut self) {
        match &mut self.0 {
            Kind::Streams(job) => job.run(),
            Kind::Groups(work) => work.run(),
        }
    }
}

/// Work that another thread does for RAFT groups. Running the work may block on the disk.
pub(crate) enum GroupWork {
    Open(Box<OpeningJob>),
    Logs(Vec<(GroupId, LogJob)>),
    Remove(SharedDisk, PathBuf),
    /// Encodes the payload of a large append entry in the form that
    /// [`Host::send_shared`](jetstream::shard::Host::send_shared) takes.
    Encode {
        id: GroupId,
        record: Arc<Record>,
        payload_crlf: Option<Bytes>,
    },
}

impl GroupWork {
    pub(crate) fn run(&mut self) {
        match self {
            GroupWork::Open(opening) => opening.run(),
            // A directory that cannot be removed now is removed as an orphan after the next
            // startup.
            GroupWork::Remove(disk, dir) => drop(remove_dir_if_exists(disk.as_ref(), dir)),
            // A record that is too long to encode was not accepted into the log either.
            GroupWork::Encode { record, payload_crlf, .. } => {
                *payload_crlf =
                    record.bytes().ok().map(|bytes| [bytes, &b"\r\n"[..]].concat().into());
            }
            GroupWork::Logs(jobs) => {
                LogJob::run_together(&mut jobs.iter_mut().map(|(_, job)| job).collect::<Vec<_>>());
            }
        }
    }
}

type OpenedLog = (GroupLog, RecoveredState, Option<Arc<Snapshot>>);

/// A job that opens a group's log.
pub struct OpeningJob {
    id: GroupId,
    options: LogOptions,
    kept: Option<Arc<[Record]>>,
    now: Now,
    opened: Option<StoreResult<OpenedLog>>,
}

impl OpeningJob {
    /// Creates the job that opens the log of the group `id`.
    pub fn new(id: GroupId, options: LogOptions, now: Now) -> OpeningJob {
        OpeningJob { id, options, kept: None, now, opened: None }
    }

    /// Makes the new log start with the entries that were kept from the previous log; see
    /// [`GroupLog::kept_entries`].
    pub(crate) fn with_entries(self, kept: Option<Arc<[Record]>>) -> OpeningJob {
        OpeningJob { kept, ..self }
    }

    /// Returns the group's id.
    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the group's name.
    pub(crate) fn name(&self) -> &str {
        &self.options.group
    }

    pub(crate) fn options(&self) -> &LogOptions {
        &self.options
    }

    /// Returns whether the log belongs to a consumer that was assigned before this server started.
    /// There may be 100,000 such logs, and a consumer's log is useless without the consumer's
    /// stream.
    pub(crate) fn is_of_restarted_consumer(&self) -> bool {
        self.options.was_member && self.options.metadata.get("type") == Some("consumer")
    }

    pub(crate) fn run(&mut self) {
        self.opened = Some(open(self.options.clone(), self.kept.as_deref(), self.now));
    }

    /// Returns the group id and the result.
    pub(crate) fn finish(self) -> (GroupId, StoreResult<OpenedLog>) {
        let not_run = || Err(StoreError::Closed);
        (self.id, self.opened.unwrap_or_else(not_run))
    }
}

/// Opens a log, and reads the snapshot from which the group's state starts.
fn open(options: LogOptions, kept: Option<&[Record]>, now: Now) -> StoreResult<OpenedLog> {
    let (log, recovered, snapshot) = GroupLog::open_with_snapshot(options, kept, now)?;
    Ok((log, recovered, snapshot.map(Arc::new)))
}

/// Takes the next job of a shard's engine or of its `groups`, which a standalone server lacks.
pub fn next(engine: &mut Shard, mut groups: Option<&mut Groups>, now: Now) -> Option<Work> {
    // RAFT jobs normally go first, because quorums wait for them. An engine job goes first only
    // when the groups give way, which keeps the engine's jobs from starving.
    if engine.has_jobs()
        && groups.as_deref_mut().is_some_and(Groups::gives_way)
        && let Some(job) = engine.next_job()
    {
        return Some(Work(Kind::Streams(job)));
    }
    let of_groups = groups.and_then(|groups| next_of_groups(groups, now));
    of_groups.or_else(|| Some(Work(Kind::Streams(engine.next_job()?))))
}

/// Takes the next job of the groups.
pub fn next_of_groups(groups: &mut Groups, now: Now) -> Option<Work> {
    Some(Work(Kind::Groups(groups.next_work(now)?)))
}

/// Returns a job that has run to the engine or to the groups, with their monotonic time.
pub fn finish(
    work: Work,
    engine: &mut Shard,
    groups: Option<(&mut Groups, Time)>,
    now: Now,
    out: &mut dyn Host,
) {
    match work.0 {
        Kind::Streams(job) => engine.finish(&job, now, out),
        Kind::Groups(work) => {
            let (groups, time) = groups.expect("the groups have handed out the job");
            if let GroupWork::Logs(jobs) = &work {
                groups.log_jobs_ended(jobs, now.steady);
            }
            groups.finish(work, time, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::log_options;
    use cluster_raft::types::{Index, LogWrite, Position};

    #[test]
    fn an_opening_job_yields_a_log_only_after_it_has_run() {
        let opening = || OpeningJob::new(GroupId::new(1), log_options("g"), Now::ZERO);
        assert_eq!(opening().finish().1.err(), Some(StoreError::Closed));
        let mut opening = opening();
        opening.run();
        let (_, recovered, snapshot) = opening.finish().1.expect("a new log");
        assert!(recovered.snapshot.index == Index(0) && snapshot.is_none());
    }

    #[test]
    fn a_compacted_log_is_opened_with_its_snapshot() {
        let options = log_options("g");
        let (mut log, recovered, _) = open(options.clone(), None, Now::ZERO).expect("a new log");
        let (last, data) = (Position::new(2, 20), Bytes::from_static(b"state"));
        let installed = Arc::new(Snapshot { last, peers: recovered.peers, data });
        log.write(LogWrite::Install(installed.clone()));
        let mut job = log.begin_last(Now::ZERO).expect("a write");
        job.run();
        log.finish(job);
        let (_, recovered, snapshot) = open(options, None, Now::ZERO).expect("the same log");
        assert_eq!((recovered.snapshot, snapshot), (last, Some(installed)));
    }
}
