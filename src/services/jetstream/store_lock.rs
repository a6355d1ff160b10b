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
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Keeps other servers off a store directory.
#[derive(Debug)]
pub(super) enum StoreLock {
    Locked(Flock<File>),
    /// The file system does not support locks. The open directory is still used to detect that it
    /// was moved or replaced.
    Unsupported(File),
}

impl StoreLock {
    /// Returns whether `dir` no longer refers to the locked directory. An unrelated I/O error does
    /// not count as a displacement.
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
        Err(Errno::EWOULDBLOCK) => return Err(in_use(dir, platform::lock_holder(dir))),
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

/// Checks that no server uses a store directory, without preventing a server from starting later.
pub fn check_unused(dir: &Path) -> Result<(), StartError> {
    // `/proc` does not show the lock of a server in another container.
    let is_locked = File::open(dir).is_ok_and(|directory| {
        matches!(Flock::lock(directory, FlockArg::LockSharedNonblock), Err((_, Errno::EWOULDBLOCK)))
    });
    if is_locked {
        return Err(in_use(dir, platform::lock_holder(dir)));
    }
    writer(dir).map_or(Ok(()), |process| Err(in_use(dir, Some(process))))
}

fn in_use(dir: &Path, process: Option<u32>) -> StartError {
    let by = process.map_or_else(|| "another server".to_owned(), |id| format!("process {id}"));
    StartError(format!(
        "store directory {dir:?} is in use by {by}; give this server another one with -sd DIRECTORY"
    ))
}

/// The id of another server's process that uses the store directory, as far as `/proc` shows.
pub(super) fn user(dir: &Path) -> Option<u32> {
    platform::lock_holder(dir).or_else(|| writer(dir))
}

/// Another process that has a message block below that directory open for writing.
fn writer(dir: &Path) -> Option<u32> {
    platform::other_writer(dir, "blk")
}

/// Whether both are the same file.
fn is_same(one: Option<Metadata>, other: Option<Metadata>) -> bool {
    let file_id = |found: Metadata| (found.dev(), found.ino());
    one.map(file_id).is_some_and(|one| other.map(file_id) == Some(one))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_or_recreated_directory_is_detected_as_displaced() {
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
