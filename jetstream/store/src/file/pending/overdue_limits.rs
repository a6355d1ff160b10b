//! The removals by limits that a failed read has postponed.

use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};
use crate::file::directory::effects::Effects;

/// Whether the limits must still remove messages, because those messages could not be read. The
/// store refuses new messages and requested removals meanwhile.
#[derive(Debug, Default)]
pub(in crate::file) struct OverdueLimits {
    /// The error of [`StoreEffect::LimitsOverdue`].
    error: Option<StoreError>,
}

impl OverdueLimits {
    pub(in crate::file) fn is_overdue(&self) -> bool {
        self.error.is_some()
    }

    /// Marks the limits as overdue, without reporting an effect.
    pub(in crate::file) fn set(&mut self, error: StoreError) {
        self.error = Some(error);
    }

    /// Marks the limits as enforced. Returns whether they were overdue.
    pub(in crate::file) fn clear(&mut self) -> bool {
        self.error.take().is_some()
    }

    /// Handles the result of enforcing the limits after a change. A failed read does not undo the
    /// change, so the failure only marks the limits as overdue.
    #[inline]
    pub(in crate::file) fn defer_if_unreadable(
        &mut self,
        effects: &mut Effects,
        enforced: StoreResult<()>,
    ) -> StoreResult<()> {
        match enforced {
            Err(error @ StoreError::ReadFailed(_)) => {
                self.error = Some(error.clone());
                effects.push_back(StoreEffect::LimitsOverdue(error));
                Ok(())
            }
            other => other,
        }
    }

    /// Fails while limits are overdue.
    #[inline]
    pub(in crate::file) fn check(&self) -> StoreResult<()> {
        self.error.as_ref().map_or(Ok(()), |error| Err(error.clone()))
    }
}
