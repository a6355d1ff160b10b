//! Runs the [passes](super::passes) over a consumer's pending messages.

use super::passes::Pass;
use super::{Consumer, Turn};

impl Consumer {
    /// Whether [`Consumer::continue_passes`] has work.
    pub(super) fn has_passes(&self) -> bool {
        !self.passes.is_empty() || self.redelivery.has_stale()
    }

    /// Does the next part of the oldest unfinished pass.
    pub(super) fn continue_passes(&mut self, turn: &mut Turn<'_>) {
        if self.redelivery.has_stale() {
            return self.redelivery.remove_stale();
        }
        let Some(pass) = self.passes.pop() else { return };
        match pass {
            Pass::Expire { from } => self.check_pending(turn, from),
            Pass::Redeliver { from, through } => self.redeliver_step(from, through, turn.now),
            Pass::FindActivity { from, latest } => self.check_inactivity(turn, from, latest),
            Pass::DropGone => self.drop_gone(turn),
            Pass::DropGoneInterior { from } => self.drop_gone_interior(turn, from),
            Pass::DropGoneExhausted { from } => self.drop_gone_exhausted(turn, from),
            Pass::EndDeadLetters(unsettled) => self.end_dead_letters(turn, unsettled),
        }
        self.passes.release_if_empty();
    }
}
