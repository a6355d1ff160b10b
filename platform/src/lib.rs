//! The system calls that differ among operating systems (docs/compatibility.md#platforms).
//!
//! `linux` and `portable` have the same functions, and this crate exports one of the two sets.
//! `portable` keeps to what Linux and macOS have in common, so Linux runs the same tests on both.
//!
//! # Example
//!
//! ```
//! let file = tempfile::tempfile()?;
//!
//! // A full disk is reported now, before anything is written. The file keeps its length.
//! platform::reserve(&file, 0, 4096)?;
//! assert_eq!(file.metadata()?.len(), 0);
//! # Ok::<(), std::io::Error>(())
//! ```

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;
#[cfg(test)]
mod tests;
mod tree;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

use nix::sys::statvfs::{Statvfs, statvfs};
use std::io;
use std::path::Path;

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The capacity of the file system, in bytes.
    pub total_bytes: u64,
    /// The bytes that a user without privileges can still write.
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that has `path`.
    ///
    /// # Errors
    /// The path does not exist or may not be searched.
    pub fn of(path: &Path) -> io::Result<DiskSpace> {
        Ok(DiskSpace::from_blocks(&statvfs(path)?))
    }

    fn from_blocks(found: &Statvfs) -> DiskSpace {
        // The width of these numbers differs among systems.
        fn bytes(blocks: impl Into<u64>, block_bytes: impl Into<u64>) -> u64 {
            blocks.into().saturating_mul(block_bytes.into())
        }
        DiskSpace {
            total_bytes: bytes(found.blocks(), found.fragment_size()),
            free_bytes: bytes(found.blocks_available(), found.fragment_size()),
        }
    }
}
