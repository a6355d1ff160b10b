//! The real log of one member, on a simulated disk. It performs the operations that `Disk` only
//! models.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{Disk as _, SimDisk};
use jetstream_store::RandomSource;
use jetstream_util::time::Now;

use super::disk::DiskDamage;
use crate::storage::{GroupLog, LogJob, LogOptions};
use crate::types::{
    Index, LogEvent, LogRead, LogWrite, PeerId, PeerState, ReadContent, Record, RecoveredState,
    Snapshot,
};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

const GROUP: &str = "S-R3F-aaaaaaaa";

pub(crate) struct RealLog {
    disk: SimDisk,
    log: Option<GroupLog>,
    job: Option<LogJob>,
    has_run: bool,
}

/// What a log has when it is opened.
pub(crate) struct OpenedLog {
    pub(crate) recovered: RecoveredState,
    pub(crate) snapshot: Option<Arc<Snapshot>>,
    pub(crate) entries: VecDeque<Arc<Record>>,
}

/// The store's keys and nonces. The logs here are not encrypted.
struct Numbers(Random);

impl RandomSource for Numbers {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.iter_mut().for_each(|byte| *byte = self.0.next() as u8);
    }
}

fn moment(now: Time) -> Now {
    Now::from_seconds(1_700_000_000).saturating_add(now)
}

fn directory() -> PathBuf {
    Path::new("/js/$SYS/_js_").join(GROUP)
}

impl RealLog {
    pub(crate) fn new(seed: u64) -> RealLog {
        RealLog { disk: SimDisk::new(seed), log: None, job: None, has_run: false }
    }

    /// Opens the existing log, or creates a new log with the given members.
    pub(crate) fn open(&mut self, members: PeerState, was_member: bool, now: Time) -> OpenedLog {
        let options = LogOptions {
            disk: Arc::new(self.disk.clone()),
            dir: directory(),
            group: GROUP.to_owned(),
            storage: StorageType::File,
            keys: None,
            metadata: Metadata::default(),
            secrets: Arc::new(|| Box::new(Numbers(Random::new(1)))),
            bootstrap: Some(members),
            was_member,
            memory: Default::default(),
        };
        let (log, recovered) = GroupLog::open(options, moment(now)).expect("the disk works");
        self.log = Some(log);

        let (start, last) = (recovered.snapshot.index, recovered.log.last().index);
        let mut opened = OpenedLog { recovered, snapshot: None, entries: VecDeque::new() };
        if start > Index(0) {
            let ReadContent::Snapshot(snapshot) = self.read(Index(0), start, now) else {
                panic!("the log has a snapshot");
            };
            opened.snapshot = Some(snapshot);
        }
        if start < last {
            let ReadContent::Entries(entries) = self.read(start.next(), last, now) else {
                panic!("the log has entries");
            };
            assert_eq!(entries.len() as u64, last.0 - start.0);
            opened.entries = entries.into();
        }
        opened
    }

    fn read(&mut self, from: Index, through: Index, now: Time) -> ReadContent {
        let log = self.log.as_mut().expect("it is open");
        log.read(LogRead { peer: PeerId([0; 8]), from, through, max_bytes: usize::MAX });
        self.begin(now, true);
        let events = self.finish();
        let found = events.into_iter().find_map(|event| match event {
            LogEvent::Read(outcome) => Some(outcome.found),
            _ => None,
        });
        found.expect("a log answers what it is asked")
    }

    pub(crate) fn write(&mut self, write: LogWrite) {
        self.log.as_mut().expect("it is open").write(write);
    }

    /// Starts a job for the queued writes. With `at_once`, the job runs now, so a crash before
    /// [`RealLog::finish`] leaves the writes on disk but unreported.
    pub(crate) fn begin(&mut self, now: Time, at_once: bool) {
        self.job = self.log.as_mut().expect("it is open").begin(moment(now));
        self.has_run = at_once;
        if at_once && let Some(job) = &mut self.job {
            job.run();
        }
    }

    /// Ends what [`RealLog::begin`] began.
    pub(crate) fn finish(&mut self) -> Vec<LogEvent> {
        let Some(mut job) = self.job.take() else { return Vec::new() };
        if !self.has_run {
            job.run();
        }
        self.log.as_mut().expect("it is open").finish(job)
    }

    pub(crate) fn stop(&mut self, power: bool) {
        self.job = None;
        self.log = None;
        if power { self.disk.power_loss() } else { self.disk.sync_all() }
    }

    /// Damages the files of a stopped member. Settles the log first, because entries confirmed in
    /// the last second have no mark yet and their loss would be undetectable.
    pub(crate) fn harm(&mut self, harm: DiskDamage, now: Time, random: &mut Random) -> bool {
        self.open(PeerState::default(), true, now);
        if let Some(log) = &mut self.log
            && let Some(mut job) = log.begin_last(moment(now))
        {
            job.run();
            log.finish(job);
        }
        self.stop(false);

        match harm {
            DiskDamage::Tail => self.flip("msgs", ".blk", random),
            DiskDamage::Snapshot => self.flip("snapshots", "", random),
            DiskDamage::Votes => {
                let names = ["tav.idx", "checked.idx"];
                names.map(|name| self.disk.remove_file(&directory().join(name)).is_ok())[0]
            }
            DiskDamage::Everything => {
                self.disk = SimDisk::new(random.next());
                true
            }
        }
    }

    /// Inverts a bit somewhere in a file.
    fn flip(&self, below: &str, ending: &str, random: &mut Random) -> bool {
        let directory = directory().join(below);
        let files = self.disk.list(&directory).unwrap_or_default();
        let files: Vec<_> = files.iter().filter(|file| file.name.ends_with(ending)).collect();
        let Some(file) = files.get(random.below(files.len().max(1) as u64) as usize) else {
            return false;
        };
        let path = directory.join(&file.name);
        let length = self.disk.metadata(&path).map_or(0, |metadata| metadata.len);
        let offset = random.below(length.max(1)) as usize;
        self.disk.flip_bit(&path, offset, random.below(8) as u8)
    }
}
