//! A disk that counts how long it takes to make something durable.

use crate::base::histogram::{Histogram, Snapshot};
use jetstream::disk::{DirEntry, Disk, DiskFile, Metadata, OpenMode, RealDisk};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A mean time of syncs that leaves a client which waits for each reply fewer than 200 a second.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// How many syncs it takes to say so.
const MIN_SYNCS: u64 = 1_000;

/// The disk of the machine. What it measures are nanoseconds.
#[derive(Debug)]
pub(super) struct TimedDisk {
    disk: RealDisk,
    syncs: Arc<Histogram>,
}

#[derive(Debug)]
struct TimedFile {
    file: Box<dyn DiskFile>,
    syncs: Arc<Histogram>,
}

impl TimedDisk {
    pub fn new(syncs: &Arc<Histogram>) -> TimedDisk {
        TimedDisk { disk: RealDisk, syncs: syncs.clone() }
    }
}

fn measured(syncs: &Histogram, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let began = Instant::now();
    let outcome = sync();
    syncs.record(u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX));
    outcome
}

impl DiskFile for TimedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        measured(&self.syncs, || self.file.sync_data())
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.reserve(offset, len)
    }

    fn may_stay_open(&self) -> bool {
        self.file.may_stay_open()
    }
}

impl Disk for TimedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path, mode)?;
        Ok(Box::new(TimedFile { file, syncs: self.syncs.clone() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn read_ahead(&self, path: &Path) {
        self.disk.read_ahead(path);
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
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

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        self.disk.is_mount_point(path)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_file_system(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        measured(&self.syncs, || self.disk.sync_dir(dir))
    }

    fn cache_id(&self, dir: &Path) -> Option<String> {
        self.disk.cache_id(dir)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.disk.free_bytes(path)
    }
}

/// Notices, once, that the disk is slow.
#[derive(Default)]
pub(super) struct SlowSyncs {
    calls: AtomicU64,
    is_reported: AtomicBool,
}

impl SlowSyncs {
    /// Call this after each job. Returns the mean time of all syncs when that is first seen to be
    /// slow.
    pub fn check(&self, syncs: &Histogram) -> Option<Duration> {
        if !(self.calls.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(MIN_SYNCS) {
            return None;
        }
        let Snapshot { count, sum, .. } = syncs.snapshot();
        let mean = Duration::from_nanos(sum.checked_div(count)?);
        (count >= MIN_SYNCS && mean > SLOW_SYNC && !self.is_reported.swap(true, Ordering::Relaxed))
            .then_some(mean)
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
    fn every_sync_is_counted_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a directory");
        let syncs = Arc::new(Histogram::new(1));
        let disk = TimedDisk::new(&syncs);
        let file = disk.open(&dir.path().join("f"), OpenMode::CreateTruncate).expect("opens");
        file.write_at(b"x", 0).expect("writes");
        assert_eq!(syncs.snapshot().count, 0);
        file.sync_data().expect("syncs");
        disk.sync_dir(dir.path()).expect("syncs");
        assert_eq!(syncs.snapshot().count, 2);
    }
}
