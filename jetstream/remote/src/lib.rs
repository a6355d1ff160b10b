//! Message blocks in a bucket (docs/internals/remote.md). This crate knows files and objects, but
//! no messages.
//!
//! A file store replaces an old block file with a small [`Stub`], which names the block's object.
//! [`RemoteDisk`] shows a stub as the block that it stands for. No call of a store waits for the
//! bucket: a read that the cache cannot serve queues a download, and fails with a [`RemoteError`].
//!
//! Start with [`RemoteStorage`], of which a server has one, and [`Folder`], of which a stream has
//! one.
//!
//! | Module | Job |
//! |---|---|
//! | `objects` | the bucket, or a directory in its place |
//! | `name`, `stub`, `record` | the names of objects, and the formats of the local files |
//! | `cache`, `download` | which ranges are downloaded and kept; getting and reading them |
//! | `folder`, `upload` | the objects of a stream; adding one |
//! | `owners`, `deletion` | which objects this directory may delete; deleting them |
//! | `disk` | the views of a disk that know stubs and deleted streams |

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

mod cache;
mod deletion;
mod disk;
mod download;
mod error;
mod folder;
mod name;
mod objects;
mod owners;
mod record;
#[cfg(any(test, debug_assertions))]
pub mod sim;
mod storage;
mod stub;
#[cfg(test)]
mod tests;
mod turns;
mod upload;

pub use deletion::{cancel_deletion, record_deletion};
pub use disk::{DeletionDisk, RemoteDisk};
pub use download::Recalled;
pub use error::RemoteError;
pub use folder::{Folder, FolderPin};
pub use name::{FolderId, ObjectName};
pub use objects::{DirectoryObjects, ObjectStore};
pub use record::FolderRecord;
pub use storage::{AccountLimits, RemoteOptions, RemoteStats, RemoteStorage, STATE_DIR};
pub use stub::{HEAD_BYTES, Stub};
pub use upload::{Upload, UploadError};
