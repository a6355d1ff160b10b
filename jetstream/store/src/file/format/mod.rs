//! The stored formats: records, checksums, compression, encryption, the index file and archives.
//! Nothing here knows a store's state.

pub mod archive;
pub mod compression;
pub mod encryption;
pub(super) mod files;
// Checksums are most of the cost of storing; the module explains its unsafe code.
#[allow(unsafe_code)]
mod highway64;
pub mod index_db;
pub(super) mod length_sums;
pub mod record;
pub(super) mod salvage;
pub(super) mod scan;
pub(super) mod unit;
