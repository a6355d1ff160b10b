//! Work that visits all pending messages, of which there may be millions. One call does a bounded
//! part, and [`Consumer::tick`] is due at once for the rest.
//!
//! Clients are served between two parts, so each pass must be correct whatever happens to the
//! messages meanwhile.

use super::dead_letters::Unsettled;
use super::{Consumer, Turn};
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;

/// The most pending messages that one call checks or gives up.
pub(super) const MAX_CHECKED_PER_TURN: usize = 1_024;

/// An unfinished pass.
pub(super) enum Pass {
    /// Finding the messages whose ack wait has passed.
    Expire { from: StreamSequence },
    /// Redelivering the messages that went to the former deliver subject or MQTT connection.
    Redeliver { from: StreamSequence, through: StreamSequence },
    /// Finding the latest time until which clients may be processing messages; `latest` is the
    /// result so far.
    FindActivity { from: StreamSequence, latest: Timestamp },
    /// Giving up messages that were removed from the stream while the consumer was not running.
    DropGone,
    /// Like [`Pass::DropGone`], for messages that were removed from the middle of the stream.
    DropGoneInterior { from: StreamSequence },
    /// Forgetting messages that have had their last delivery and were removed from the middle of
    /// the stream.
    DropGoneExhausted { from: StreamSequence },
    /// Ending the dead letters of a consumer that has switched them off.
    EndDeadLetters(Unsettled),
}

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
        if self.passes.is_empty() {
            return;
        }
        match self.passes.remove(0) {
            Pass::Expire { from } => self.check_pending(turn, from),
            Pass::Redeliver { from, through } => self.redeliver_step(from, through, turn.now),
            Pass::FindActivity { from, latest } => self.check_inactivity_from(turn, from, latest),
            Pass::DropGone => self.drop_gone(turn),
            Pass::DropGoneInterior { from } => self.drop_gone_interior(turn, from),
            Pass::DropGoneExhausted { from } => self.drop_gone_exhausted(turn, from),
            Pass::EndDeadLetters(unsettled) => self.end_dead_letters(turn, unsettled),
        }
        if self.passes.is_empty() {
            self.passes = Default::default();
        }
    }
}
