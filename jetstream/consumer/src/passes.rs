//! Work that visits all pending messages, of which there may be millions. One call does a bounded
//! part, and [`Consumer::tick`](super::Consumer::tick) is due at once for the rest.
//!
//! Clients are served between two parts, so each pass must be correct whatever happens to the
//! messages meanwhile.

use super::Turn;
use super::dead_letter_queue::Unsettled;
use super::progress::Progress;
use jetstream_api::types::StreamSequence;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use thin_vec::ThinVec;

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

/// The unfinished passes of one consumer, oldest first.
#[derive(Default)]
pub(super) struct Passes(ThinVec<Pass>);

impl Passes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, pass: Pass) {
        self.0.push(pass);
    }

    /// Removes the oldest pass. The caller pushes the pass again if work remains.
    pub(super) fn pop(&mut self) -> Option<Pass> {
        (!self.0.is_empty()).then(|| self.0.remove(0))
    }

    /// Frees the buffer if no pass remains.
    pub(super) fn release_if_empty(&mut self) {
        if self.0.is_empty() {
            self.0 = ThinVec::new();
        }
    }

    pub(super) fn is_redelivering(&self) -> bool {
        self.0.iter().any(|pass| matches!(pass, Pass::Redeliver { .. }))
    }

    /// Whether a [`Pass::EndDeadLetters`] has not reached this dead letter yet.
    pub(super) fn has_dead_letter(&self, sequence: StreamSequence) -> bool {
        self.0
            .iter()
            .any(|pass| matches!(pass, Pass::EndDeadLetters(rest) if rest.contains_key(&sequence)))
    }

    pub(super) fn cancel_redelivery(&mut self) {
        self.0.retain(|pass| !matches!(pass, Pass::Redeliver { .. }));
    }

    pub(super) fn cancel_activity_search(&mut self) {
        self.0.retain(|pass| !matches!(pass, Pass::FindActivity { .. }));
    }

    /// Cancels the passes that a reset makes obsolete. The inactivity check continues.
    pub(super) fn cancel_for_reset(&mut self) {
        self.0.retain(|pass| matches!(pass, Pass::FindActivity { .. }));
    }

    /// Schedules the redelivery of all pending messages. The work is left to the consumer's own
    /// turns, because one subscription may wake any number of consumers.
    pub(super) fn redeliver_all(&mut self, progress: &Progress) {
        self.cancel_redelivery();
        let through = progress.delivered().stream;
        self.push(Pass::Redeliver { from: StreamSequence::ZERO, through });
    }

    /// Starts a [`Pass::DropGoneExhausted`] after removals whose sequences the consumer does not
    /// know. A redelivery notices any other message that is gone.
    pub(super) fn look_for_gone_exhausted(&mut self, progress: &Progress, turn: &Turn<'_>) {
        if has_gaps(turn) && !progress.redelivered().is_empty() {
            self.0.retain(|pass| !matches!(pass, Pass::DropGoneExhausted { .. }));
            self.0.push(Pass::DropGoneExhausted { from: StreamSequence::ZERO });
        }
    }

    /// Starts a [`Pass::DropGoneInterior`]. A crash can come between the removal of a message and
    /// the write of the consumer's state, and the message would then count towards
    /// `max_ack_pending` until its redelivery.
    pub(super) fn look_for_gone_interior(&mut self, progress: &Progress, turn: &Turn<'_>) {
        if has_gaps(turn) && !progress.pending().is_empty() {
            self.0.push(Pass::DropGoneInterior { from: turn.store.fast_state().first_seq });
        }
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        for pass in &mut self.0 {
            if let Pass::FindActivity { latest, .. } = pass {
                step.shift([latest]);
            }
        }
    }
}

/// Whether messages are missing between the stream's first and last message.
fn has_gaps(turn: &Turn<'_>) -> bool {
    let state = turn.store.fast_state();
    state.messages < state.last_seq.get().saturating_sub(state.first_seq.previous().get())
}
