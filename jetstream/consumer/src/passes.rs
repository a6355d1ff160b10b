//! A *pass* is a task that visits all pending messages, of which there may be millions. One call
//! does a bounded part of the pass, and [`Consumer::tick`](super::Consumer::tick) is then due
//! immediately to continue the pass.
//!
//! Clients are served between two parts, so each pass must be correct whatever happens to the
//! messages meanwhile.

use super::Turn;
use super::dead_letter_queue::UnsettledLetters;
use super::progress::Progress;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Instant;
use thin_vec::ThinVec;

/// The maximum number of pending messages that one call checks or gives up.
pub(super) const MAX_CHECKED_PER_TURN: usize = 1_024;

/// An unfinished pass.
pub(super) enum Pass {
    /// Finding the messages whose ack wait has passed.
    Expire { from: StreamSequence },
    /// Redelivering the messages that went to the former deliver subject or MQTT connection.
    Redeliver { from: StreamSequence, through: StreamSequence },
    /// Finding the latest time until which clients may be processing messages; `latest` is the
    /// result so far.
    FindActivity { from: StreamSequence, latest: Instant },
    /// Giving up messages that were removed from the stream while the consumer was not running.
    DropGone,
    /// Like [`Pass::DropGone`], for messages that were removed from the middle of the stream.
    DropGoneInterior { from: StreamSequence },
    /// Forgetting messages that have had their last delivery and were removed from the middle of
    /// the stream.
    DropGoneExhausted { from: StreamSequence },
    /// Settling the remaining dead letters after the dead-letter subject was removed from the
    /// configuration.
    EndDeadLetters(UnsettledLetters),
}

/// The unfinished passes of one consumer. The state is boxed, because most consumers have none.
#[derive(Default)]
pub(super) struct Passes(Option<Box<UnfinishedWork>>);

#[derive(Default)]
struct UnfinishedWork {
    /// The passes that [`Consumer::tick`](super::Consumer::tick) continues, oldest first.
    passes: ThinVec<Pass>,
    /// The sequence at which the search for purged or bulk-removed messages continues; zero if no
    /// search is in progress. The driver continues this search by repeating its call.
    removal_cursor: StreamSequence,
}

impl Passes {
    fn all(&self) -> &[Pass] {
        self.0.as_ref().map_or(&[], |work| &work.passes)
    }

    fn retain(&mut self, keep: impl FnMut(&Pass) -> bool) {
        if let Some(work) = &mut self.0 {
            work.passes.retain(keep);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    pub(super) fn push(&mut self, pass: Pass) {
        self.0.get_or_insert_default().passes.push(pass);
    }

    /// Removes the oldest pass. The caller pushes the pass again if work remains.
    pub(super) fn pop(&mut self) -> Option<Pass> {
        let passes = &mut self.0.as_mut()?.passes;
        (!passes.is_empty()).then(|| passes.remove(0))
    }

    /// Frees the memory if no work remains.
    pub(super) fn release_if_empty(&mut self) {
        self.0.take_if(|work| work.passes.is_empty() && work.removal_cursor.is_zero());
    }

    /// Records where the next call continues the search for purged or bulk-removed messages.
    pub(super) fn set_removal_cursor(&mut self, next: StreamSequence) {
        self.0.get_or_insert_default().removal_cursor = next;
    }

    /// Returns and resets the removal cursor. Returns zero if no search is in progress.
    pub(super) fn take_removal_cursor(&mut self) -> StreamSequence {
        let Some(work) = &mut self.0 else { return StreamSequence::ZERO };
        let cursor = std::mem::take(&mut work.removal_cursor);
        self.release_if_empty();
        cursor
    }

    pub(super) fn is_redelivering(&self) -> bool {
        self.all().iter().any(|pass| matches!(pass, Pass::Redeliver { .. }))
    }

    /// Whether a [`Pass::EndDeadLetters`] has not reached this dead letter yet.
    pub(super) fn has_dead_letter(&self, sequence: StreamSequence) -> bool {
        self.all()
            .iter()
            .any(|pass| matches!(pass, Pass::EndDeadLetters(rest) if rest.contains_key(&sequence)))
    }

    pub(super) fn cancel_redelivery(&mut self) {
        self.retain(|pass| !matches!(pass, Pass::Redeliver { .. }));
    }

    pub(super) fn cancel_activity_search(&mut self) {
        self.retain(|pass| !matches!(pass, Pass::FindActivity { .. }));
    }

    /// Cancels the passes that a reset makes obsolete. The inactivity check continues.
    pub(super) fn cancel_for_reset(&mut self) {
        self.retain(|pass| matches!(pass, Pass::FindActivity { .. }));
    }

    /// Schedules the redelivery of all pending messages. The work is left to the consumer's own
    /// turns, because one subscription may wake any number of consumers.
    pub(super) fn redeliver_all(&mut self, progress: &Progress) {
        self.cancel_redelivery();
        let through = progress.delivered().stream;
        self.push(Pass::Redeliver { from: StreamSequence::ZERO, through });
    }

    /// Starts a [`Pass::DropGoneExhausted`] after removals whose sequences the consumer does not
    /// know. Messages that have reached `max_deliver` need this pass, because no attempt to
    /// redeliver them will notice the removal.
    pub(super) fn look_for_gone_exhausted(&mut self, progress: &Progress, turn: &Turn<'_>) {
        if has_gaps(turn) && !progress.redelivered().is_empty() {
            self.retain(|pass| !matches!(pass, Pass::DropGoneExhausted { .. }));
            self.push(Pass::DropGoneExhausted { from: StreamSequence::ZERO });
        }
    }

    /// Starts a [`Pass::DropGoneInterior`]. After an unlisted removal, or a crash between a removal
    /// and the write of the consumer's state, a removed message would otherwise count towards
    /// `max_ack_pending` until its redelivery.
    pub(super) fn look_for_gone_interior(&mut self, progress: &Progress, turn: &Turn<'_>) {
        if has_gaps(turn) && !progress.pending().is_empty() {
            self.retain(|pass| !matches!(pass, Pass::DropGoneInterior { .. }));
            self.push(Pass::DropGoneInterior { from: turn.store.fast_state().first_seq });
        }
    }
}

/// Whether messages are missing between the stream's first and last message.
fn has_gaps(turn: &Turn<'_>) -> bool {
    let state = turn.store.fast_state();
    state.messages < state.last_seq.get().saturating_sub(state.first_seq.previous().get())
}
