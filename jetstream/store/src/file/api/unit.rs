//! Writing a [unit](crate::file::format::unit).
//!
//! Invariant: while a unit is open, the store starts no block, writes nothing to a file, and needs
//! no further disk space. So the unit is in one block, and a full disk cannot interrupt it.

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::format::unit::{Unit, marker};
use crate::file::write::append::Placement;

/// The bytes reserved for a unit's markers.
const MARKER_BYTES: u64 = 128;

impl FileStore {
    /// Implements [`crate::Store::start_unit`].
    pub(super) fn open_unit(&mut self, unit: Unit, bytes: u64) -> StoreResult<()> {
        debug_assert!(self.config.resumes_from_last_message(), "recovery would ignore the unit");
        self.writable()?;
        self.overdue_limits.check()?;
        self.prepare_append(Some(unit.timestamp), bytes + MARKER_BYTES)?;
        self.roll_if_full(bytes)?;
        self.unit = Some(unit);
        self.index.mark_stale();
        self.append_record(&marker(&unit.encode()), Placement::WithLastMessage)
    }

    /// Implements [`crate::Store::end_unit`].
    pub(super) fn close_unit(&mut self) {
        if self.unit.is_some_and(|unit| self.totals.last.seq < unit.last) {
            let given_up = self.append_record(&marker(&[]), Placement::WithLastMessage);
            debug_assert!(given_up.is_ok(), "an open unit only appends to a buffer");
        }
        self.unit = None;
        self.flush_if_due();
    }
}
