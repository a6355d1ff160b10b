//! Ack confirmations that wait for the consumer's state to be written.
//!
//! Invariant: acks in `writing` arrived before the current write started; those in `later` wait for
//! the next write.

use bytes::Bytes;

/// The waiting reply subjects. Bounded by the acks that arrive during one write, which the driver
/// limits.
#[derive(Debug, Default)]
pub(super) struct Confirmations(Option<Box<Held>>);

#[derive(Debug, Default)]
struct Held {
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
