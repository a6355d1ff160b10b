//! The place that keeps the objects.

use jetstream_disk::{
    Durability, OpenMode, SharedDisk, if_exists, missing_levels, read_full_at,
    remove_file_if_exists, staging_path,
};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A bucket or a directory. Its methods block. Names have slashes between their folders.
pub trait ObjectStore: Send + Sync {
    /// Stores an object durably and atomically.
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Reads a range that is not empty. The result is shorter if the object ends earlier, and
    /// `None` only if the object is known not to exist.
    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>>;

    /// Whether a small object exists.
    fn contains(&self, name: &str) -> io::Result<bool>;

    /// Deletes an object, unless the object is gone already.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// Lists the objects and folders in a folder. A folder that does not exist is empty.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Removes what is left of a folder whose objects were deleted.
    fn remove_folder(&self, _folder: &str) -> io::Result<()> {
        Ok(())
    }
}

/// Objects as files below a directory, which is usually a mounted volume.
pub struct DirectoryObjects {
    disk: SharedDisk,
    root: PathBuf,
}

impl DirectoryObjects {
    /// Uses the directory `root`. Touches no file.
    pub fn new(disk: SharedDisk, root: PathBuf) -> DirectoryObjects {
        DirectoryObjects { disk, root }
    }
}

impl ObjectStore for DirectoryObjects {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // Never create the root: it may be a volume that is not mounted yet.
        if !self.disk.try_exists(&self.root)? {
            return Err(io::Error::other("its directory does not exist"));
        }
        write_durably(&self.disk, &self.root.join(name), bytes)?;
        // The upload is read back, and that read must come from the volume.
        self.disk.evict(&self.root.join(name));
        Ok(())
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = if_exists(self.disk.open(&self.root.join(name), OpenMode::Read))? else {
            return Ok(None);
        };
        let mut bytes =
            vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        let len = read_full_at(file.as_ref(), &mut bytes, range.start)?;
        bytes.truncate(len);
        Ok(Some(bytes))
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        self.disk.try_exists(&self.root.join(name))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        remove_file_if_exists(self.disk.as_ref(), &staging_path(&path))?;
        if remove_file_if_exists(self.disk.as_ref(), &path)? {
            return path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir));
        }
        // The object is not gone if its whole volume is.
        let owner = name.split('/').next().unwrap_or(name);
        if self.contains(owner)? {
            Ok(())
        } else {
            Err(io::Error::other(format!("the directory {owner} is missing")))
        }
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        // An interrupted upload is listed under its final name, so that a sweep deletes it.
        let entries = self.disk.list_if_exists(&self.root.join(folder))?.into_iter();
        Ok(entries.map(|it| it.name.trim_end_matches(".tmp").to_owned()).collect())
    }

    fn remove_folder(&self, folder: &str) -> io::Result<()> {
        let dir = self.root.join(folder);
        if self.disk.list_if_exists(&dir)?.is_empty() {
            if_exists(self.disk.remove_dir_all(&dir))?;
        }
        Ok(())
    }
}

/// Replaces a file atomically and durably, and creates the directories that it needs.
pub(crate) fn write_durably(disk: &SharedDisk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // Another thread may have created a directory and not synced its parent yet.
    let levels = missing_levels(disk.as_ref(), dir)?.max(2);
    disk.create_dir_all(dir)?;
    for parent in dir.ancestors().skip(1).take(levels).filter(|it| !it.as_os_str().is_empty()) {
        disk.sync_dir(parent)?;
    }
    disk.write_atomic(path, bytes, Durability::Synced)
}
