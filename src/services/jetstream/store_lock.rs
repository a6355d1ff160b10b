//! Ensures that only one server at a time uses a store directory.
//!
//! Two servers on one directory would overwrite each other's messages. The lock is on the directory
//! itself: the kernel releases it when the process ends for any reason, and no lock file is left to
//! confuse a Go server. The Go server takes no lock, so its processes are detected by the files
//! that they have open for writing, as far as `/proc` shows them.

use super::StartError;
use jetstream_disk::if_exists;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The maximum number of other processes' open files to inspect. This takes a few tenths of a
/// second.
const MAX_FILES: usize = 100_000;

/// Keeps other servers off a store directory.
#[derive(Debug)]
pub(super) enum StoreLock {
    Locked(Flock<File>),
    /// The file system does not support locks. The open directory is still used to detect that it
    /// was moved or replaced.
    Unsupported(File),
}

impl StoreLock {
    /// Returns whether `dir` no longer refers to the locked directory. Unrelated I/O errors are
    /// inconclusive.
    pub(super) fn is_displaced(&self, dir: &Path) -> bool {
        let held = match self {
            StoreLock::Locked(directory) => directory.metadata(),
            StoreLock::Unsupported(directory) => directory.metadata(),
        };
        match (if_exists(fs::metadata(dir)), held) {
            (Ok(None), _) => true,
            (Ok(found), Ok(locked)) => !is_same(Some(locked), found),
            _ => false,
        }
    }
}

/// Locks the store directory for this server. Returns `None` if the directory cannot be opened.
///
/// # Errors
/// Another process uses the directory.
pub(super) fn take(dir: &Path, warn: impl FnOnce(String)) -> Result<Option<StoreLock>, StartError> {
    let locked = File::open(dir)
        .map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw))
        .and_then(|directory| {
            Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| errno)
        });
    let lock = match locked {
        Ok(directory) => Some(StoreLock::Locked(directory)),
        Err(Errno::EWOULDBLOCK) => return Err(in_use(dir, holder(dir))),
        Err(errno) => {
            warn(format!(
                "The store directory could not be locked against other servers: {}",
                errno.desc()
            ));
            File::open(dir).ok().map(StoreLock::Unsupported)
        }
    };

    match writer(dir) {
        Some(process) => Err(in_use(dir, Some(process))),
        None => Ok(lock),
    }
}

/// Checks that no server uses a store directory, without keeping one from starting later.
pub fn check_unused(dir: &Path) -> Result<(), StartError> {
    // `/proc` does not show the lock of a server in another container.
    let is_locked = File::open(dir).is_ok_and(|directory| {
        matches!(Flock::lock(directory, FlockArg::LockSharedNonblock), Err((_, Errno::EWOULDBLOCK)))
    });
    if is_locked {
        return Err(in_use(dir, holder(dir)));
    }
    writer(dir).map_or(Ok(()), |process| Err(in_use(dir, Some(process))))
}

fn in_use(dir: &Path, process: Option<u32>) -> StartError {
    let by = process.map_or_else(|| "another server".to_owned(), |id| format!("process {id}"));
    StartError(format!("store directory {dir:?} is in use by {by}"))
}

/// The id of another server's process that uses the store directory, as far as `/proc` shows.
pub(super) fn user(dir: &Path) -> Option<u32> {
    holder(dir).or_else(|| writer(dir))
}

/// The process that has locked a directory, as `/proc/locks` tells:
/// `1: FLOCK ADVISORY WRITE <process> <device>:<inode> 0 EOF`.
fn holder(dir: &Path) -> Option<u32> {
    let inode = fs::metadata(dir).ok()?.ino().to_string();
    let locks = fs::read_to_string("/proc/locks").ok()?;
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, "FLOCK", _, "WRITE", process, file, ..] = fields[..] else { return None };
        let is_it = file.rsplit(':').next() == Some(&inode);
        process.parse().ok().filter(|id| is_it && *id > 0)
    })
}

/// Another process that has a message block below that directory open for writing.
fn writer(dir: &Path) -> Option<u32> {
    let dir = fs::canonicalize(dir).ok()?;
    let mut left = MAX_FILES;
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let id = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        let Some(id) = id.filter(|id| *id != std::process::id()) else { continue };
        // Files of other users' processes are not shown.
        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        for file in files.flatten() {
            left = left.checked_sub(1)?;
            let Ok(path) = fs::read_link(file.path()) else { continue };
            if path.extension() == Some(OsStr::new("blk"))
                && path.starts_with(&dir)
                && is_same(fs::metadata(file.path()).ok(), fs::metadata(&path).ok())
                && is_written(&process.path(), &file.file_name())
            {
                return Some(id);
            }
        }
    }
    None
}

/// Returns whether both are the same file. A process in a container may use the same path for a
/// different file.
fn is_same(one: Option<Metadata>, other: Option<Metadata>) -> bool {
    let file_id = |found: Metadata| (found.dev(), found.ino());
    one.map(file_id).is_some_and(|one| other.map(file_id) == Some(one))
}

/// Whether a process has a file open for writing, by the access mode in its `flags`: a backup only
/// reads.
fn is_written(process: &Path, file: &OsStr) -> bool {
    let info = fs::read_to_string(process.join("fdinfo").join(file)).unwrap_or_default();
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    flags.is_some_and(|flags| !flags.trim().ends_with(['0', '4']))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    struct Running(Child);

    impl Drop for Running {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn holding(input: Stdio, output: Stdio) -> Running {
        let child = Command::new("sleep").arg("600").stdin(input).stdout(output).spawn();
        Running(child.expect("started"))
    }

    #[test]
    fn a_process_that_writes_message_blocks_is_found_and_one_that_reads_is_not() {
        let store = tempfile::tempdir().expect("a directory");
        let blocks = store.path().join("$G/streams/S/msgs");
        fs::create_dir_all(&blocks).expect("made");
        let block = File::create(blocks.join("1.blk")).expect("made");
        assert_eq!(writer(store.path()), None, "this process is no other");
        let reader = File::open(blocks.join("1.blk")).expect("opened");
        let reader = holding(reader.into(), Stdio::null());
        assert_eq!(writer(store.path()), None);
        let other = holding(Stdio::null(), block.into());
        assert_eq!(writer(store.path()), Some(other.0.id()));
        drop((other, reader));
        assert_eq!(writer(store.path()), None);
    }

    #[test]
    fn who_has_locked_a_directory_is_told() {
        let store = tempfile::tempdir().expect("a directory");
        assert_eq!(holder(store.path()), None);
        let directory = File::open(store.path()).expect("opened");
        let lock = Flock::lock(directory, FlockArg::LockExclusiveNonblock).expect("locked");
        assert_eq!(holder(store.path()), Some(std::process::id()));
        drop(lock);
        assert_eq!(holder(store.path()), None);
    }

    #[test]
    fn a_directory_that_is_deleted_or_made_anew_is_not_the_locked_one() {
        let store = tempfile::tempdir().expect("a directory");
        let dir = store.path().join("jetstream");
        fs::create_dir(&dir).expect("made");
        let lock = take(&dir, drop).ok().flatten().expect("locked");
        let locks = [lock, StoreLock::Unsupported(File::open(&dir).expect("opened"))];
        assert!(!locks.iter().any(|lock| lock.is_displaced(&dir)));
        fs::remove_dir(&dir).expect("removed");
        assert!(locks.iter().all(|lock| lock.is_displaced(&dir)));
        fs::create_dir(&dir).expect("made");
        assert!(locks.iter().all(|lock| lock.is_displaced(&dir)));
    }
}
