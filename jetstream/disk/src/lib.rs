//! All access to files goes through [`Disk`]: the stores never use `std::fs`. Start with that
//! trait.
//!
//! ```
//! use jetstream_disk::{Disk, Durability, RealDisk};
//! let dir = std::env::temp_dir().join(format!("jetstream-disk-example-{}", std::process::id()));
//! RealDisk.create_dir_all(&dir)?;
//!
//! // After a crash, the file has either its old content or its new content.
//! let path = dir.join("meta.inf");
//! RealDisk.write_atomic(&path, b"{}", Durability::Synced)?;
//! assert_eq!(RealDisk.read(&path)?, b"{}");
//! # std::fs::remove_dir_all(dir)?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! [`RealDisk`] is the operating system's file system; `SimDisk` is a deterministic model of one
//! that loses unsynced writes, tears them, flips bits, truncates, fills up, and fails or crashes at
//! a chosen call. Crash tests run the stores on the model, which exists only in builds with debug
//! assertions.
//! [`JournaledDisk`] wraps either, and lets small [`DiskJob`]s share one sync.
//!
//! Callers rely on these guarantees only:
//! * bytes written are durable after [`DiskFile::sync_data`] returned, not before;
//! * a directory entry that was created, renamed or removed is durable after [`Disk::sync_dir`] of
//!   its directory returned, not before;
//! * a rename within one directory is atomic: after a crash, the file has either its old or its new
//!   name.

#![warn(unreachable_pub)]

mod exact_names;
mod gate;
mod job;
mod journal;
mod mounts;
mod name;
mod overlay;
mod real;
mod side_file;
#[cfg(any(test, debug_assertions))]
mod sim;
mod witness;

use std::ffi::OsStr;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;

pub use exact_names::{ExactNamesDisk, NameConflict, ignores_case};
pub use job::{DiskJob, JobError, OptionalFile};
pub use journal::CheckpointNeed;
pub use journal::{
    DAMAGED_JOURNAL_DIR, JOURNAL_DIR, Journal, JournaledDisk, MAX_JOB_BYTES,
    MAX_JOURNALED_REFILL_BYTES, OLD_JOURNAL_DIR, ReplayReport,
};
pub use mounts::{sync_store_dir, watch_store_dir};
pub use name::{FileName, STORE_DIR_NAME, is_file_name, shown_path};
pub use overlay::{OverlayDisk, Scratch};
pub use real::RealDisk;
pub use side_file::SideFile;
#[cfg(any(test, debug_assertions))]
pub use sim::{Fault, SimDisk, SyncCounts};
pub use witness::{WITNESS, take_over};

/// The only entry of a store directory that the Go server does not treat as an account. The Go
/// server removes this directory at every startup.
pub const SCRATCH_DIR: &str = ".snap-staging";
/// The empty file in the store directory that a running server keeps locked.
pub const LOCK_FILE: &str = ".snap-staging/lock";

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading only.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// For reading and writing; created (mode 0600) if missing.
    Create,
    /// As [`OpenMode::Create`], but truncated if it exists.
    CreateTruncate,
}

/// Whether a small file's replacement must survive a power loss before the call returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The file and its directory are synced.
    Synced,
    /// The directory is not synced. Readers see the replacement atomically, but a power loss may
    /// undo the replacement.
    Lazy,
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The last component of the path. Listings omit names that are not UTF-8, because no file of a
    /// store has such a name.
    pub name: String,
    /// Whether the entry is a directory. `false` for a link to a directory.
    pub is_dir: bool,
}

impl DirEntry {
    /// Whether this entry of `dir` is a directory or a link to one. Fails for a [`BrokenLink`].
    fn leads_to_dir(&self, disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        Ok(self.is_dir || disk.metadata(&dir.join(&self.name))?.is_dir)
    }

    /// Whether this entry of `dir` may hold a stream, a consumer or a log. A [`BrokenLink`] counts,
    /// so that opening it reports the error.
    pub fn may_hold_asset(&self, disk: &dyn Disk, dir: &Path) -> bool {
        self.leads_to_dir(disk, dir).unwrap_or(true)
    }
}

/// The length and kind of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Length in bytes; 0 for directories.
    pub len: u64,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// An open file. Dropping it closes it, without a sync.
pub trait DiskFile: Debug + Send + Sync {
    /// Reads at most `buf.len()` bytes at `offset`; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `data` at `offset`; on an error any part may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros, to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// The current length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Makes content and length durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;

    /// Reserves disk space for `len` bytes from `offset` on, even beyond the end of the file,
    /// without changing its length. Fails if the disk is full. Does nothing if the file system does
    /// not support it.
    fn reserve(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether the file has been unlinked, so that its content is lost when it is closed.
    /// Returns `false` if this disk cannot tell.
    fn is_unlinked(&self) -> bool {
        false
    }

    /// Whether the file may stay open while idle. False when the process is short of file
    /// descriptors.
    fn may_stay_open(&self) -> bool {
        true
    }
}

/// The file system operations that a store needs.
pub trait Disk: Debug + Send + Sync {
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Creates a directory (mode 0700) and its parents, unless it exists.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// The entries of a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;

    /// Length and kind of a path.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;

    /// Renames a file or directory, replacing a file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Renames a directory that is about to be removed, so its content need not be durable.
    fn discard(&self, dir: &Path, to: &Path) -> io::Result<()> {
        self.rename(dir, to)
    }

    /// Creates a hard link, which keeps the content when `from` is removed or replaced. Not every
    /// file system supports this.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with everything below it.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes the removals of a directory's entries durable. Unlike [`Disk::sync_dir`], this
    /// promises nothing about its other entries, so a [journal](Journal) can keep their records.
    fn sync_removals(&self, dir: &Path) -> io::Result<()> {
        self.sync_dir(dir)
    }

    /// Makes everything below `dir` durable, whichever process wrote it. It may stop at
    /// [mount points](Disk::is_mount_point).
    fn sync_file_system(&self, dir: &Path) -> io::Result<()>;

    /// Whether [`Disk::sync_file_system`] is cheaper than syncing many single paths. Otherwise it
    /// syncs every file below `dir`, also the unchanged ones.
    fn has_bulk_sync(&self, _dir: &Path) -> bool {
        true
    }

    /// Whether `path` is a directory on another file system than its parent, or a symbolic link to
    /// a directory. False if it does not exist.
    fn is_mount_point(&self, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }

    /// The device and inode that `path` leads to. `None` if it does not exist, or if this disk has
    /// no such numbers.
    fn file_id(&self, _path: &Path) -> io::Result<Option<(u64, u64)>> {
        Ok(None)
    }

    /// The free space in bytes on the file system of `path`, if known.
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Returns an identifier of the page cache that holds the unsynced writes below `dir`. As long
    /// as the identifier is unchanged, none of those writes is lost. Returns `None` if the system
    /// cannot tell.
    fn cache_id(&self, _dir: &Path) -> Option<String> {
        None
    }

    /// The journal that [`DiskJob`]s on this disk can use, if any.
    fn journal(&self) -> Option<&Journal> {
        None
    }

    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let len = usize::try_from(file.len()?)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "file too large"))?;
        let mut data = vec![0; len];
        let got = read_full_at(file.as_ref(), &mut data, 0)?;
        data.truncate(got);
        Ok(data)
    }

    /// Hints that the whole file will be read soon. Errors are ignored.
    fn read_ahead(&self, _path: &Path) {}

    /// Hints that the next read of a file should not come from the page cache. Errors are ignored.
    fn evict(&self, _path: &Path) {}

    /// Replaces a small file atomically. The content is written to `<name>.tmp`, which is then
    /// renamed to `path`. A reader, or the server after a restart, finds either the old or the new
    /// content, but never a mixture. The staged bytes are synced before the rename, since a rename
    /// may become durable before the data does.
    fn write_atomic(&self, path: &Path, data: &[u8], durability: Durability) -> io::Result<()> {
        let staged = staging_path(path);
        let written = (|| {
            let file = self.open(&staged, OpenMode::CreateTruncate)?;
            file.write_at(data, 0)?;
            file.sync_data()?;
            drop(file);
            self.rename(&staged, path)
        })();
        if let Err(error) = written {
            // The staged file is useless now. Report the original error even if removing it fails
            // too.
            let _ = self.remove_file(&staged);
            return Err(error);
        }
        if durability == Durability::Synced
            && let Some(dir) = path.parent()
        {
            self.sync_dir(dir)?;
        }
        Ok(())
    }

    /// Whether a file or directory exists at `path`.
    fn try_exists(&self, path: &Path) -> io::Result<bool> {
        Ok(if_exists(self.metadata(path))?.is_some())
    }

    /// Reads a whole file; `None` if it does not exist.
    fn read_if_exists(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        if_exists(self.read(path))
    }

    /// The entries of a directory, sorted by name; none if it does not exist.
    fn list_if_exists(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        Ok(if_exists(self.list(dir))?.unwrap_or_default())
    }
}

/// Turns the errors that prove that a path does not exist into `None`. Any other error is returned,
/// because it does not show whether the path exists.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidFilename) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// An entry that may be a link to a directory, but cannot be followed. A missing target counts too:
/// its volume may not be mounted.
#[derive(Debug)]
pub struct BrokenLink {
    /// The name of the entry.
    pub name: String,
    /// The reason why the link cannot be followed.
    pub error: io::Error,
}

/// Returns the sorted names of the directories in `dir`, including linked directories but not
/// hidden ones. The list is empty if `dir` does not exist. Each link has its own result, so that a
/// broken link hides no other entry.
///
/// # Errors
/// `dir` cannot be listed.
pub fn subdirectories(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<Result<String, BrokenLink>>> {
    let follow = |entry: DirEntry| match entry.leads_to_dir(disk, dir) {
        Ok(is_dir) => is_dir.then_some(Ok(entry.name)),
        Err(error) => Some(Err(BrokenLink { name: entry.name, error })),
    };
    let entries = disk.list_if_exists(dir)?.into_iter();
    Ok(entries.filter(|entry| !entry.name.starts_with('.')).filter_map(follow).collect())
}

/// Whether an entry of a store directory may belong to an account. The store may be the root of a
/// file system, which has entries of its own.
pub fn may_be_account(name: &str) -> bool {
    !name.starts_with('.') && name != "lost+found"
}

/// Counts the directories that do not exist, from `dir` upwards.
pub fn missing_levels(disk: &dyn Disk, dir: &Path) -> io::Result<usize> {
    let mut missing = 0;
    for above in dir.ancestors() {
        if disk.try_exists(above)? {
            break;
        }
        missing += 1;
    }
    Ok(missing)
}

/// Whether the error means that the disk is full or the quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the error means that no file descriptor was available.
fn lacks_descriptor(error: &io::Error) -> bool {
    let found = error.raw_os_error().map(Errno::from_raw);
    matches!(found, Some(Errno::EMFILE | Errno::ENFILE))
}

/// Whether the error is a transient shortage other than disk space (descriptors, memory) or an
/// interruption. A retry may succeed.
pub fn is_exhausted(error: &io::Error) -> bool {
    let found = error.raw_os_error().map(Errno::from_raw);
    lacks_descriptor(error) || matches!(found, Some(Errno::EINTR | Errno::EAGAIN | Errno::ENOMEM))
}

/// A shared handle to a disk.
pub type SharedDisk = Arc<dyn Disk>;

/// The name under which the replacement of `path` is staged.
pub fn staging_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    PathBuf::from(name)
}

/// Durably replaces several related small files in one directory. They are renamed back to back
/// once all their contents are durable, which is as close to atomic as a file system allows.
pub fn replace_together(
    disk: &dyn Disk,
    dir: &Path,
    files: &[(PathBuf, Vec<u8>)],
) -> io::Result<()> {
    stage_together(disk, files)?;
    let paths: Vec<PathBuf> = files.iter().map(|(path, _)| path.clone()).collect();
    name_together(disk, dir, &paths)
}

/// Durably replaces a key file, and then the files that are sealed with the new key. The sealed
/// files are first made durable under their [staging names](staging_path), where recovery finds
/// them.
pub fn replace_with_key(
    disk: &dyn Disk,
    dir: &Path,
    key_path: &Path,
    key: &[u8],
    files: &[(PathBuf, Vec<u8>)],
) -> io::Result<()> {
    stage_together(disk, files)?;
    for (path, _) in files {
        disk.open(&staging_path(path), OpenMode::ReadWrite)?.sync_data()?;
    }
    disk.sync_dir(dir)?;

    disk.write_atomic(key_path, key, Durability::Synced)?;
    for (path, _) in files {
        disk.rename(&staging_path(path), path)?;
    }
    disk.sync_dir(dir)
}

/// The first phase of [`replace_together`]: writes the files under their staging names, without
/// syncing.
pub fn stage_together(disk: &dyn Disk, files: &[(PathBuf, Vec<u8>)]) -> io::Result<()> {
    let staged =
        files.iter().try_for_each(|(path, content)| write_new(disk, &staging_path(path), content));
    if staged.is_err() {
        for (path, _) in files {
            // The staged file is useless now. Report the original error even if removing the file
            // fails too.
            let _ = disk.remove_file(&staging_path(path));
        }
    }
    staged
}

fn name_together(disk: &dyn Disk, dir: &Path, paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        disk.open(&staging_path(path), OpenMode::ReadWrite)?.sync_data()?;
    }
    settle_together(disk, paths)?;
    for path in paths {
        disk.rename(&staging_path(path), path)?;
    }
    disk.sync_dir(dir)
}

/// Voids the journal's records of related files in one step, before the files are replaced without
/// the journal. Otherwise a crash between two renames would leave one new file, and replay would
/// give the next file its old content and remove its staged replacement.
fn settle_together(disk: &dyn Disk, paths: &[PathBuf]) -> io::Result<()> {
    disk.journal().map_or(Ok(()), |journal| journal.settle_live(paths))
}

/// Creates a small file. Neither its content nor its directory entry is synced.
pub fn write_new(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    disk.open(path, OpenMode::CreateTruncate)?.write_at(content, 0)
}

/// Fills `buf` from `offset` on, up to the end of the file. Returns the number of bytes read.
pub fn read_full_at(file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut done = 0usize;
    while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
        let at = offset.saturating_add(done as u64);
        match file.read_at(rest, at) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// The length of an appended file's raw content without the zeros at its end. After a power loss, a
/// file may have its new length without the new bytes. Fewer than four zeros count as written,
/// since a checksum may end in them.
pub fn written_len(content: &[u8]) -> usize {
    let len = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    if content.len() - len < 4 { content.len() } else { len }
}

/// Removes a file. Returns false if it did not exist.
pub fn remove_file_if_exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk.remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes a directory with its content. Returns false if it did not exist.
pub fn remove_dir_if_exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk.remove_dir_all(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Renames a directory to `.<label>` in the same parent, which marks the directory as deleted and
/// frees its name. If an earlier removal still uses the new name, a number is appended. Returns the
/// job that makes the rename durable and removes the directory.
///
/// # Errors
/// The directory can neither be renamed, for example on a full disk, nor be removed immediately.
pub fn hide_dir(disk: &SharedDisk, dir: &Path, label: &OsStr) -> io::Result<DiskJob> {
    hide_dir_in(disk, dir, dir.parent().unwrap_or(dir), label)
}

/// Like [`hide_dir`], but the new name is in the directory `place`.
pub fn hide_dir_in(
    disk: &SharedDisk,
    dir: &Path,
    place: &Path,
    label: &OsStr,
) -> io::Result<DiskJob> {
    let mut removal = DiskJob::default();
    let parent = dir.parent().unwrap_or(dir);
    let first = format!(".{}", label.to_string_lossy());
    let mut hidden = place.join(FileName::of(&first));
    let mut number = 0_u64;
    while disk.try_exists(&hidden)? {
        number += 1;
        hidden = place.join(FileName::of(&format!("{first}.{number}")));
    }

    let has_place = place == parent || disk.create_dir_all(place).is_ok();
    let is_hidden = has_place && disk.discard(dir, &hidden).is_ok();
    if !is_hidden {
        // Remove the directory now, because a later job could remove the files of a successor with
        // the same name.
        remove_dir_if_exists(disk.as_ref(), dir)?;
    }

    if is_hidden && place != parent {
        removal.sync_dir(disk.clone(), place.to_path_buf());
    }
    removal.sync_removals(disk.clone(), parent.to_path_buf());
    if is_hidden {
        removal.remove_dir(disk.clone(), hidden);
    }
    Ok(removal)
}

#[cfg(test)]
mod tests;
