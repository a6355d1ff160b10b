//! Jobs that run outside the thread that holds the engine.

use super::GroupWork;
use crate::raft::storage::{GroupLog, LogOptions};
use crate::raft::types::{Found, Index, LogEvent, LogRead, PeerId, Recovered, Snapshot};
use jetstream::shard::{GroupId, Job};
use jetstream::store::error::StoreResult;
use jetstream::util::time::Timestamp;
use std::sync::Arc;

/// A job that takes long or waits for the disk.
pub struct Work(pub(crate) Kind);

pub(crate) enum Kind {
    /// A job for this server's streams.
    Streams(Job),
    /// A job for RAFT groups.
    Groups(GroupWork),
}

impl Work {
    /// As [`Job::computes`].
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

type Opened = (GroupLog, Recovered, Option<Arc<Snapshot>>);

/// A job that opens a group's log.
pub(crate) struct Opening {
    id: GroupId,
    options: LogOptions,
    now: Timestamp,
    opened: Option<StoreResult<Opened>>,
}

impl Opening {
    pub fn new(id: GroupId, options: LogOptions, now: Timestamp) -> Opening {
        Opening { id, options, now, opened: None }
    }

    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The group's name.
    pub fn name(&self) -> &str {
        &self.options.group
    }

    pub fn options(&self) -> &LogOptions {
        &self.options
    }

    /// Whether the log is that of a consumer that was assigned before this server started. There may be 100,000 of them,
    /// and none is of use without its stream.
    pub fn is_of_restarted_consumer(&self) -> bool {
        self.options.was_member && self.options.metadata.get("type") == Some("consumer")
    }

    pub fn run(&mut self) {
        self.opened = Some(open(self.options.clone(), self.now));
    }

    /// Returns the group id and the result.
    pub fn finish(self) -> (GroupId, StoreResult<Opened>) {
        let not_run = || Err(jetstream::store::error::StoreError::Closed);
        (self.id, self.opened.unwrap_or_else(not_run))
    }
}

/// Opens a log, and reads the snapshot that its group's state begins with.
fn open(options: LogOptions, now: Timestamp) -> StoreResult<Opened> {
    let (mut log, recovered) = GroupLog::open(options, now)?;
    let start = recovered.snapshot.index;
    if start == Index(0) {
        return Ok((log, recovered, None));
    }
    log.read(LogRead {
        peer: PeerId([0; 8]),
        from: Index(0),
        through: start,
        max_bytes: usize::MAX,
    });
    let events = log.begin(now).map(|mut job| {
        job.run();
        log.finish(job)
    });
    let snapshot = events.into_iter().flatten().find_map(|event| match event {
        LogEvent::Read(outcome) => match outcome.found {
            Found::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        },
        _ => None,
    });
    match snapshot {
        Some(snapshot) => Ok((log, recovered, Some(snapshot))),
        None => Err(jetstream::store::error::StoreError::CorruptState),
    }
}
