//! The disk space that a store may use without asking the file system.

use jetstream_util::time::Instant;

/// The amount of data that may be stored without checking the disk for free space.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::file) struct SpaceReserve {
    pub(in crate::file) bytes: u64,
    pub(in crate::file) until: Instant,
}

impl SpaceReserve {
    /// Whether the disk had ample room for the last message.
    pub(in crate::file) fn is_ample(self) -> bool {
        self.until != Instant::EARLIEST
    }
}
