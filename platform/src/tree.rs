//! Syncing a directory, and a directory tree without `syncfs`.

use nix::errno::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Makes a directory's entries durable.
///
/// # Errors
/// The kind is [`ErrorKind::Unsupported`] if the file system has no such operation, as on some
/// shared folders (`EINVAL` in fsync(2)).
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            Err(io::Error::new(ErrorKind::Unsupported, "the file system cannot sync a directory"))
        }
        synced => synced,
    }
}

/// Like [`sync_dir`], but succeeds on a file system that cannot sync a directory.
///
/// # Errors
/// The directory cannot be opened, or the disk reports an error.
pub fn sync_dir_if_supported(dir: &Path) -> io::Result<()> {
    match sync_dir(dir) {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
        synced => synced,
    }
}

/// Makes everything below `dir` durable, file by file.
///
/// On macOS, `fsync` only hands a file to the drive. `sync_all` uses `F_FULLFSYNC`, which takes
/// many milliseconds but flushes the drive's whole cache, so one call at the end serves all files.
pub(crate) fn sync_each(dir: &Path) -> io::Result<()> {
    walk(dir, |path| match nix::unistd::fsync(File::open(path)?) {
        Err(Errno::EINVAL) if path.is_dir() => Ok(()),
        synced => Ok(synced?),
    })?;
    sync_dir_if_supported(dir)
}

/// Visits `dir`, and the directories and regular files below it. Does not follow symbolic links
/// below `dir`, and skips entries that other threads remove during the walk, or that this process
/// may not open, such as `lost+found`.
pub(crate) fn walk(dir: &Path, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    fs::metadata(dir)?;
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        let Some(entries) = unless_unavailable(fs::read_dir(&directory))? else { continue };
        for entry in entries {
            let entry = entry?;
            let Some(kind) = unless_unavailable(entry.file_type())? else { continue };
            if kind.is_dir() {
                directories.push(entry.path());
            } else if kind.is_file() {
                unless_unavailable(visit(&entry.path()))?;
            }
        }
        unless_unavailable(visit(&directory))?;
    }
    Ok(())
}

fn unless_unavailable<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}
