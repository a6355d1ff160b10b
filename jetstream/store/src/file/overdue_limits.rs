//! The removals by limits that a failed read has postponed.

use super::effects::Effects;
use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};

/// Whether the limits must still remove messages, because those messages could not be read. The
/// store refuses new messages and requested removals meanwhile.
#[derive(Debug, Default)]
pub(super) struct OverdueLimits {
    /// The error of [`StoreEffect::LimitsOverdue`].
    error: Option<StoreError>,
}

impl OverdueLimits {
    pub(super) fn is_overdue(&self) -> bool {
        self.error.is_some()
    }

    /// Marks the limits as overdue, without reporting an effect.
    pub(super) fn set(&mut self, error: StoreError) {
        self.error = Some(error);
    }

    /// Marks the limits as enforced. Returns whether they were overdue.
    pub(super) fn clear(&mut self) -> bool {
        self.error.take().is_some()
    }

    /// Handles the result of enforcing the limits after a change. A failed read does not undo the
    /// change, so the failure only marks the limits as overdue.
    #[inline]
    pub(super) fn defer_if_unreadable(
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
    pub(super) fn check(&self) -> StoreResult<()> {
        self.error.as_ref().map_or(Ok(()), |error| Err(error.clone()))
    }
}
