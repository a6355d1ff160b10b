//! A repository in a directory.

use super::{MAX_LISTED, MAX_OBJECT_BYTES, Storage};
use crate::error::{Error, Result};
use jetstream_disk::{Disk, RealDisk};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The start of the name of a file that is still being written.
pub(crate) const TEMPORARY_PREFIX: &str = ".tmp";

pub(crate) struct Directory(pub PathBuf);

impl Directory {
    fn failed(&self, action: &str, name: &str, error: io::Error) -> Error {
        Error::Storage(format!("cannot {action} {}: {error}", self.0.join(name).display()))
    }
}

impl Storage for Directory {
    fn put(&self, object: &str, bytes: &[u8]) -> Result<()> {
        write_durably(&self.0.join(object), bytes).map_err(|it| self.failed("write", object, it))
    }

    fn get(&self, object: &str) -> Result<Option<Vec<u8>>> {
        let path = self.0.join(object);
        let failed = |error| self.failed("read", object, error);
        match path.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
            // Opening a named pipe would block.
            Ok(found) if !found.is_file() => return Err(Error::damaged(object, "it is no file")),
            Ok(found) if found.len() > MAX_OBJECT_BYTES as u64 => {
                return Err(Error::damaged(object, "it is too large"));
            }
            Ok(_) => {}
        }
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(failed)?;
        file.take(MAX_OBJECT_BYTES as u64).read_to_end(&mut bytes).map_err(failed)?;
        Ok(Some(bytes))
    }

    fn contains(&self, object: &str) -> Result<bool> {
        self.0.join(object).try_exists().map_err(|it| self.failed("read", object, it))
    }

    fn delete(&self, object: &str) -> Result<()> {
        match fs::remove_file(self.0.join(object)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(self.failed("delete", object, error))
            }
            _ => Ok(()),
        }
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        let failed = |error| self.failed("list", folder, error);
        let entries = match fs::read_dir(self.0.join(folder)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed)?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let name = entry.map_err(failed)?.file_name().into_string();
            names.extend(name.ok());
            if names.len() > MAX_LISTED {
                return Err(failed(io::Error::other("too many files")));
            }
        }
        names.sort();
        Ok(names)
    }

    fn finish_deleting(&self, folder: &str) -> Result<()> {
        let path = self.0.join(folder);
        match RealDisk.sync_dir(&path).and_then(|()| fs::remove_dir(path)) {
            Err(error)
                if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) =>
            {
                Err(self.failed("delete", folder, error))
            }
            _ => Ok(()),
        }
    }
}

/// Makes the file appear whole or not at all, also after a power loss.
fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().ok_or(ErrorKind::InvalidInput)?;
    create_durably(dir)?;
    let mut file = tempfile::NamedTempFile::with_prefix_in(TEMPORARY_PREFIX, dir)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    RealDisk.sync_dir(dir)
}

fn create_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let Some(parent) = dir.parent() else { return Ok(()) };
    create_durably(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    RealDisk.sync_dir(parent)
}
