//! Syncing a directory tree without `syncfs`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Makes everything below `dir` durable, file by file.
///
/// On macOS, `fsync` only hands a file to the drive. `sync_all` uses `F_FULLFSYNC`, which takes
/// many milliseconds but flushes the drive's whole cache, so one call at the end serves all files.
pub(crate) fn sync_each(dir: &Path) -> io::Result<()> {
    walk(dir, |path| Ok(nix::unistd::fsync(File::open(path)?)?))?;
    File::open(dir)?.sync_all()
}

/// Visits `dir`, and the directories and regular files below it. Does not follow symbolic links
/// below `dir`, and skips entries that other threads remove during the walk.
pub(crate) fn walk(dir: &Path, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    fs::metadata(dir)?;
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        let Some(entries) = unless_removed(fs::read_dir(&directory))? else { continue };
        for entry in entries {
            let entry = entry?;
            let Some(kind) = unless_removed(entry.file_type())? else { continue };
            if kind.is_dir() {
                directories.push(entry.path());
            } else if kind.is_file() {
                unless_removed(visit(&entry.path()))?;
            }
        }
        unless_removed(visit(&directory))?;
    }
    Ok(())
}

fn unless_removed<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
