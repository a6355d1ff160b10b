//! The blocks in which a reader has found corruption that maintenance has yet to examine.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The blocks in which a reader has found corruption that the reader cannot record itself. An
/// example of such a reader is a backup on another thread. The store's maintenance scrubs these
/// blocks. Clones share the set.
#[derive(Debug, Default, Clone)]
pub(in crate::file) struct SuspectBlocks(Arc<Mutex<BTreeSet<u32>>>);

impl SuspectBlocks {
    pub(in crate::file) fn report(&self, index: u32) {
        self.0.lock().insert(index);
    }

    pub(in crate::file) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(in crate::file) fn pop(&self) -> Option<u32> {
        self.0.lock().pop_first()
    }
}
