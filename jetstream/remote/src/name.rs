//! The names of objects: `<owner>/<folder>/<object>`, each part in hexadecimal digits.

use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh64::xxh64;

/// The random id of a store directory. Only that directory deletes objects below its id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct OwnerId(pub u64);

impl OwnerId {
    /// The object whose presence proves that a bucket is the one that has this owner's objects.
    pub(crate) fn marker(self) -> String {
        format!("{self}/owner")
    }

    pub(crate) fn folder(self, folder: FolderId) -> String {
        format!("{self}/{folder}")
    }
}

impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies one replica of a stream, from its creation to its deletion.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct FolderId {
    /// A hash of the account and the stream's name, which exposes a directory that was copied to
    /// another account.
    pub(crate) stream: u64,
    pub(crate) random: u64,
}

impl FolderId {
    /// Creates the id of a new folder.
    pub fn new(account: &str, stream: &str, random: u64) -> FolderId {
        FolderId { stream: xxh64(stream.as_bytes(), xxh64(account.as_bytes(), 0)), random }
    }

    /// Whether the folder was created for this stream.
    pub fn is_of(self, account: &str, stream: &str) -> bool {
        self == FolderId::new(account, stream, self.random)
    }
}

impl fmt::Display for FolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.stream, self.random)
    }
}

/// The name of an object. A name is used for one upload only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ObjectName {
    pub(crate) owner: OwnerId,
    pub(crate) folder: FolderId,
    pub(crate) id: u64,
}

impl ObjectName {
    /// The folder that has the object.
    pub fn folder(self) -> FolderId {
        self.folder
    }

    /// Reads an entry in the listing of a folder. Returns `None` for a name that no server writes.
    pub(crate) fn listed(owner: OwnerId, folder: FolderId, entry: &str) -> Option<ObjectName> {
        let id = u64::from_str_radix(entry, 16).ok()?;
        (format!("{id:016x}") == entry).then_some(ObjectName { owner, folder, id })
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{:016x}", self.owner, self.folder, self.id)
    }
}
