//! A disk wrapper that measures sync durations and detects stalled calls.

use jetstream_api::guarantees::Commit;
use jetstream_disk::{DirEntry, Disk, DiskFile, Metadata, OpenMode, RealDisk};
use nats_base::histogram::{FIRST_NANOS, Histogram, Snapshot};
use parking_lot::Mutex;
use slab::Slab;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The mean sync time at which the disk counts as slow: a client that waits for each reply gets
/// fewer than 200 replies per second.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// How many syncs are needed before the disk is reported as slow.
const MIN_SYNCS: u64 = 1_000;
/// A call counts as stalled after this time (when clients have timed out), plus a multiple of the
/// mean sync time.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const STALLED_FACTOR: u32 = 10;

/// The machine's disk, with durations measured in nanoseconds.
#[derive(Debug)]
pub(super) struct TimedDisk {
    disk: RealDisk,
    times: Arc<DiskTimes>,
    commit: Commit,
}

#[derive(Debug)]
struct TimedFile {
    file: Box<dyn DiskFile>,
    times: Arc<DiskTimes>,
}

impl TimedDisk {
    pub fn new(times: &Arc<DiskTimes>, commit: Commit) -> TimedDisk {
        TimedDisk { disk: RealDisk, times: times.clone(), commit }
    }
}

/// The durations of completed syncs, and the start times of calls in progress.
#[derive(Debug)]
pub(super) struct DiskTimes {
    syncs: Histogram,
    /// When each call that is under way began.
    calls: Mutex<Slab<Instant>>,
}

impl DiskTimes {
    pub fn new() -> DiskTimes {
        DiskTimes { syncs: Histogram::new(FIRST_NANOS), calls: Mutex::default() }
    }

    /// The durations of the syncs that have ended, in nanoseconds.
    pub fn syncs(&self) -> &Histogram {
        &self.syncs
    }

    /// Whether a call has been under way for far longer than this disk's syncs take.
    pub fn is_stalled(&self, now: Instant) -> bool {
        let Snapshot { count, sum, .. } = self.syncs.snapshot();
        let limit = STALLED_AFTER + Duration::from_nanos(sum / count.max(1)) * STALLED_FACTOR;
        self.calls.lock().iter().any(|(_, began)| now.saturating_duration_since(*began) > limit)
    }

    fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let key = self.calls.lock().insert(began);
        let outcome = call();
        self.calls.lock().remove(key);
        outcome
    }

    fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let began = Instant::now();
        let outcome = self.watch(sync);
        self.syncs.record(u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX));
        outcome
    }
}

impl DiskFile for TimedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.times.watch(|| self.file.write_at(data, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.times.watch(|| self.file.set_len(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.times.sync(|| self.file.sync_data())
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        self.times.watch(|| self.file.reserve(offset, len))
    }

    fn is_unlinked(&self) -> bool {
        self.times.watch(|| self.file.is_unlinked())
    }

    fn may_stay_open(&self) -> bool {
        self.file.may_stay_open()
    }
}

impl Disk for TimedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.times.watch(|| self.disk.open(path, mode))?;
        Ok(Box::new(TimedFile { file, times: self.times.clone() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.times.watch(|| self.disk.create_dir_all(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn evict(&self, path: &Path) {
        self.disk.evict(path);
    }

    fn read_ahead(&self, path: &Path) {
        self.disk.read_ahead(path);
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.times.watch(|| self.disk.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        self.disk.file_id(path)
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        self.disk.is_mount_point(path)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_file_system(dir)
    }

    fn has_bulk_sync(&self, dir: &Path) -> bool {
        self.disk.has_bulk_sync(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // Startup has checked the store directory, but an account may be on another file system.
        self.times.sync(|| match self.commit {
            Commit::Durable => platform::sync_dir(dir),
            Commit::Lazy(_) => self.disk.sync_dir(dir),
        })
    }

    fn cache_id(&self, dir: &Path) -> Option<String> {
        self.disk.cache_id(dir)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.disk.free_bytes(path)
    }
}

/// Detects a slow disk, and reports it only once.
#[derive(Default)]
pub(super) struct SlowSyncs {
    calls: AtomicU64,
    is_reported: AtomicBool,
}

impl SlowSyncs {
    /// Call this after each job. Returns the mean duration of all syncs the first time that this
    /// mean counts as slow.
    pub fn check(&self, syncs: &Histogram) -> Option<Duration> {
        let calls = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        if !calls.is_multiple_of(MIN_SYNCS) {
            return None;
        }
        let Snapshot { count, sum, .. } = syncs.snapshot();
        let mean = Duration::from_nanos(sum.checked_div(count)?);
        if count < MIN_SYNCS || mean <= SLOW_SYNC {
            return None;
        }

        let was_reported = self.is_reported.swap(true, Ordering::Relaxed);
        (!was_reported).then_some(mean)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_is_reported_once_and_a_fast_one_never() {
        for (millis, expected) in [(4, vec![]), (6, vec![Duration::from_millis(6)])] {
            let (syncs, slow) = (Histogram::new(1), SlowSyncs::default());
            let reports = (0..3 * MIN_SYNCS).filter_map(|_| {
                syncs.record(millis * 1_000_000);
                slow.check(&syncs)
            });
            assert_eq!(reports.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn the_stall_threshold_of_a_running_disk_call_is_higher_on_a_slow_disk() {
        let times = DiskTimes::new();
        let stalls = || times.is_stalled(Instant::now() + Duration::from_secs(6));
        assert!(times.watch(stalls));
        assert!(!stalls());
        times.syncs().record(3_000_000_000);
        assert!(!times.watch(stalls));
    }

    #[test]
    fn file_and_directory_syncs_are_counted_but_writes_are_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let times = Arc::new(DiskTimes::new());
        let (disk, syncs) = (TimedDisk::new(&times, Commit::Durable), times.syncs());
        let file = disk.open(&dir.path().join("f"), OpenMode::CreateTruncate).expect("opens");
        file.write_at(b"x", 0).expect("writes");
        assert_eq!(syncs.snapshot().count, 0);
        file.sync_data().expect("syncs");
        disk.sync_dir(dir.path()).expect("syncs");
        assert_eq!(syncs.snapshot().count, 2);
    }
}
