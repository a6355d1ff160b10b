//! Whether a snapshot of a store is being read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a snapshot is in progress; shared with its archive.
#[derive(Debug, Default, Clone)]
pub(in crate::file) struct SnapshotFlag(Arc<AtomicBool>);

impl SnapshotFlag {
    /// Marks a snapshot as running. Returns `None` if another snapshot is still running.
    pub(in crate::file) fn start(&self) -> Option<RunningGuard> {
        let was_running = self.0.swap(true, Ordering::AcqRel);
        (!was_running).then(|| RunningGuard(self.clone()))
    }
}

/// Marks the snapshot as running until it is dropped.
pub(in crate::file) struct RunningGuard(SnapshotFlag);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Release);
    }
}
