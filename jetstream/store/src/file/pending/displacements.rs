//! Whether the messages that limits displace get tombstones. The `limits` module has the rules.

/// Decides whether the messages that a limit displaces get their tombstones immediately.
///
/// Displaced messages get their tombstones immediately until `max_spare` such tombstones have been
/// written since the last requested removal. A stream without requested removals therefore soon
/// stops writing tombstones, and a requested removal needs a sync only after that many
/// displacements.
#[derive(Debug)]
pub(in crate::file) struct Displacements {
    /// See [`FileStoreOptions::max_spare_tombstones`](crate::file::FileStoreOptions).
    pub max_spare: u64,
    /// How many more displaced messages get their tombstones at once.
    spare_left: u64,
    /// A displaced message has no tombstone. After a crash, recovery removes that message only by
    /// enforcing the limits again.
    pub has_unrecorded: bool,
}

impl Displacements {
    pub(in crate::file) fn new(max_spare: u64) -> Displacements {
        Displacements { max_spare, spare_left: max_spare, has_unrecorded: false }
    }

    /// Records that every displaced message has a tombstone, and resets `spare_left` to its
    /// maximum.
    pub(in crate::file) fn renew(&mut self) {
        *self = Displacements::new(self.max_spare);
    }

    /// Subtracts `count` from the number of optional tombstones that may still be written. Returns
    /// `false` if too few are left.
    pub(in crate::file) fn take_spare(&mut self, count: u64) -> bool {
        let left = self.spare_left.checked_sub(count);
        self.spare_left = left.unwrap_or(0);
        left.is_some()
    }
}
