//! `remote.db`, the side file of a stream that may have objects. It is durable before the first
//! upload, and its content is JSON.

use crate::name::FolderId;
use jetstream_disk::{Disk, SideFile};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The content of `remote.db`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FolderRecord {
    /// The folder of the stream's objects.
    pub folder: FolderId,
    /// The stream's directory, relative to the store directory. Deleting a copy of the stream's
    /// directory must not delete the objects.
    pub home: PathBuf,
    /// The blocks that still have the bytes of an erased message.
    pub erase: BTreeSet<u32>,
}

impl FolderRecord {
    /// Reads the record of the stream in `dir`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The file is unreadable, or damaged ([`io::ErrorKind::InvalidData`]).
    pub fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<FolderRecord>> {
        let file = disk.read_if_exists(&SideFile::Remote.path(dir))?;
        file.map(|file| FolderRecord::decode(&file)).transpose()
    }

    /// The bytes of the file.
    ///
    /// # Errors
    /// The path of the stream's directory is not UTF-8.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(SideFile::Remote.encode(&serde_json::to_vec(self)?))
    }

    pub(crate) fn decode(file: &[u8]) -> io::Result<FolderRecord> {
        serde_json::from_slice(SideFile::Remote.decode(file)?)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}
