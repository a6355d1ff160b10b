//! Backups of streams in the format of the Go server since 2.15.
//!
//! A backup is an S2 stream of entries: the stream's state, its consumers, its messages, and an end
//! mark. [`BackupWriter`] encodes a point-in-time view of a stream; [`BackupReader`] decodes a
//! backup that arrives in chunks. Neither depends on the storage type, so a file stream can be
//! restored as a memory stream. [`TarReader`] decodes the format of earlier versions.
//!
//! Our backups have additional fields that the Go server ignores: the creation times of the stream
//! and its consumers, the stream's epochs, and its positions in its own sources. The epochs tell
//! mirrors and sources of the stream where to resume, and the positions let a restored stream
//! resume its own sources.

mod entry;
mod manifest;
mod partial;
mod ranges;
mod reader;
mod tar;
mod writer;

#[cfg(test)]
mod tests;

pub use entry::{BackupError, EntryHeader, MAGIC};
pub use manifest::{BackupState, ConsumerBackup, read_consumer_state};
pub(crate) use partial::History;
pub use partial::Omitted;
pub use ranges::SequenceRanges;
pub(crate) use reader::EntryReader;
pub use reader::{BackupItem, BackupMessage, BackupReader};
pub use tar::{Removals, TarItem, TarReader};
pub use writer::{BackupWriter, EntryWriter};
