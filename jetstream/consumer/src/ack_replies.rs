//! Ack confirmations that wait for the consumer's state to be written.
//!
//! Invariant: the acknowledgements in `writing` arrived before the current write started. The
//! acknowledgements in `later` wait for the next write.

use super::outbox::Outbox;
use crate::store::ConsumerStore;
use bytes::Bytes;

/// The reply subjects of the waiting confirmations. Their number is bounded by the acknowledgements
/// that arrive during one write, which the driver limits.
///
/// Invariant: the box exists only while a confirmation waits.
#[derive(Debug, Default)]
pub(super) struct Confirmations(Option<Box<WaitingReplies>>);

#[derive(Debug, Default)]
struct WaitingReplies {
    later: Vec<Bytes>,
    writing: Vec<Bytes>,
}

impl Confirmations {
    /// Holds the confirmation of an acknowledgement until the next write is done.
    pub(super) fn hold(&mut self, reply: Bytes) {
        self.0.get_or_insert_default().later.push(reply);
    }

    /// Records the start of a write, which covers all acknowledgements so far.
    pub(super) fn start_write(&mut self) {
        if let Some(held) = &mut self.0 {
            held.writing.append(&mut held.later);
        }
    }

    /// Returns the reply subjects to confirm after a write. If the write has failed, all
    /// confirmations wait for the next write.
    pub(super) fn end_write(&mut self, written: bool) -> Vec<Bytes> {
        let Some(held) = &mut self.0 else { return Vec::new() };
        if !written {
            held.writing.append(&mut held.later);
            held.later = std::mem::take(&mut held.writing);
            return Vec::new();
        }
        let confirmed = std::mem::take(&mut held.writing);
        if held.later.is_empty() {
            self.0 = None;
        }
        confirmed
    }

    /// Whether no confirmation waits.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether confirmations wait for a write that has not begun.
    pub(super) fn is_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|held| !held.later.is_empty())
    }

    /// Confirms an acknowledgement that has a reply subject. The confirmation waits until the state
    /// is written, even with a `sync_interval`, because a confirmed acknowledgement must survive a
    /// crash of the process.
    pub(super) fn confirm(&mut self, reply: &[u8], store: &mut ConsumerStore, outbox: &mut Outbox) {
        if reply.is_empty() {
            return;
        }
        let subject = Bytes::copy_from_slice(reply);
        if store.is_in_files() && !store.is_written() {
            self.hold(subject);
            hurry_write(store);
        } else {
            outbox.send_confirmation(subject);
        }
    }

    /// Handles the end of a write job. Sends the confirmations that the write covers, and requests
    /// another write if confirmations still wait.
    pub(super) fn write_ended(
        &mut self,
        is_ok: bool,
        store: &mut ConsumerStore,
        outbox: &mut Outbox,
    ) {
        if is_ok && store.is_written() {
            // The acknowledgements that arrived during the write changed nothing, so no further
            // write will follow. Confirm them now.
            self.start_write();
        }
        for subject in self.end_write(is_ok) {
            outbox.send_confirmation(subject);
        }

        // A failed write is retried at the usual time.
        if self.is_waiting() && is_ok {
            hurry_write(store);
        }
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        assert!(self.0.as_ref().is_none_or(|held| held.later.len() + held.writing.len() > 0));
    }
}

/// Makes a write job due at once, unless the changes can be appended to the log without a job.
fn hurry_write(store: &mut ConsumerStore) {
    if !store.can_write_without_sync() {
        store.hurry();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(name: &'static str) -> Bytes {
        Bytes::from_static(name.as_bytes())
    }

    #[test]
    fn write_confirms_only_acknowledgements_that_arrived_before_it_started() {
        let mut waiting = Confirmations::default();
        waiting.hold(subject("a"));
        waiting.start_write();
        waiting.hold(subject("b"));
        assert_eq!(waiting.end_write(true), ["a"]);
        assert!(waiting.is_waiting());
        waiting.start_write();
        assert_eq!(waiting.end_write(true), ["b"]);
        assert!(!waiting.is_waiting());
    }

    #[test]
    fn a_failed_write_confirms_nothing_and_keeps_the_order() {
        let mut waiting = Confirmations::default();
        waiting.hold(subject("a"));
        waiting.start_write();
        waiting.hold(subject("b"));
        assert_eq!(waiting.end_write(false), [] as [Bytes; 0]);
        waiting.start_write();
        assert_eq!(waiting.end_write(true), ["a", "b"]);
    }
}
