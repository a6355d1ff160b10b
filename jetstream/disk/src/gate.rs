//! Stopping a running job from changing files, without waiting for its syncs.
//!
//! A deleted stream or consumer frees its paths immediately, and a successor may reuse them. A job
//! of the deleted asset must then not create, rename or remove anything. The job may finish writing
//! or syncing a file that it already has open, because that file belongs to the deleted asset.

use super::{DirEntry, Disk, DiskFile, Journal, Metadata, OpenMode, SharedDisk};
use parking_lot::Mutex;
use std::io;
use std::path::Path;

/// A switch that allows a job's disk calls until the job is abandoned.
#[derive(Debug, Default)]
pub(super) struct Gate {
    is_closed: Mutex<bool>,
}

impl Gate {
    /// Waits for the call in progress, and refuses all later calls.
    pub(super) fn close(&self) {
        *self.is_closed.lock() = true;
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.lock()
    }

    /// Makes a call that opens or changes paths, unless the gate is closed.
    pub(super) fn pass<T>(&self, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.is_closed.lock();
        if *is_closed { Err(io::Error::other("the job was abandoned")) } else { call() }
    }

    /// Returns a view of `disk` whose calls must pass this gate.
    pub(super) fn on<'a>(&'a self, disk: &'a SharedDisk) -> GatedDisk<'a> {
        GatedDisk { gate: self, disk: disk.as_ref() }
    }
}

/// A disk on which calls that open or change a path fail once the gate is closed.
#[derive(Debug)]
pub(super) struct GatedDisk<'a> {
    gate: &'a Gate,
    disk: &'a dyn Disk,
}

impl Disk for GatedDisk<'_> {
    fn journal(&self) -> Option<&Journal> {
        self.disk.journal()
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.gate.pass(|| self.disk.open(path, mode))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.gate.pass(|| self.disk.create_dir_all(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.gate.pass(|| self.disk.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.gate.pass(|| self.disk.hard_link(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.gate.pass(|| self.disk.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.gate.pass(|| self.disk.remove_dir_all(path))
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

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }
}
