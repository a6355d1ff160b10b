//! A stream's effects. Output about stored messages is held until they are durable.
//!
//! Acknowledgements, republished messages and flow control leave in order, and only after all
//! messages stored before them are durable. Other effects do not wait.

use super::message::{OutboundMessage, StreamEffect};
use bytes::Bytes;
use jetstream_api::intervention::Intervention;
use jetstream_api::types::StreamSequence;
use std::collections::VecDeque;

/// What to do with a held message if the store fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OnFailure {
    /// Drop the held message, because it refers to a message that may not have been stored.
    Drop,
    /// Replace this acknowledgement with the error.
    SendError,
    /// Send the held message anyway, because it was held only to keep the order.
    Send,
}

/// A message that waits for a sync.
#[derive(Debug)]
struct HeldMessage {
    /// The sequence that must be durable first.
    after: StreamSequence,
    message: OutboundMessage,
    on_failure: OnFailure,
}

/// The effects that the driver has not taken yet. The outbox holds at most the responses to the
/// messages that were published since the last sync began, and the driver limits their number.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    ready: VecDeque<StreamEffect>,
    /// In the order of the sequences they wait for.
    held: VecDeque<HeldMessage>,
    durable: StreamSequence,
    /// The change in stored bytes that has not been reported yet.
    usage: i64,
    /// After a store failure: the error response that replaces acknowledgements.
    failed: Option<Bytes>,
}

impl Outbox {
    pub(super) fn new(durable: StreamSequence) -> Self {
        Outbox { durable, ..Outbox::default() }
    }

    /// Adds an effect that need not wait.
    pub(super) fn push(&mut self, effect: StreamEffect) {
        self.ready.push_back(effect);
    }

    /// Adds a warning for the server's log.
    pub(super) fn warn(&mut self, text: String) {
        self.push(StreamEffect::Warn(text));
    }

    /// Reports that a message on `subject` was dropped or rewritten.
    pub(super) fn intervene(&mut self, reason: Intervention, subject: Bytes) {
        self.push(StreamEffect::Intervened { reason, subject });
    }

    /// Sends a message once everything up to `after` is durable, and after all messages that were
    /// held earlier.
    pub(super) fn hold(
        &mut self,
        after: StreamSequence,
        message: OutboundMessage,
        on_failure: OnFailure,
    ) {
        debug_assert!(self.held.back().is_none_or(|earlier| earlier.after <= after));
        let held = HeldMessage { after, message, on_failure };
        match self.failed.clone() {
            Some(error) if after > self.durable => self.give_up(held, &error),
            _ => self.held.push_back(held),
        }
    }

    /// Handles a store failure: waiting publishers get `error`.
    pub(super) fn fail(&mut self, error: Bytes) {
        let kept = self.held.partition_point(|held| held.after <= self.durable);
        for held in self.held.split_off(kept) {
            self.give_up(held, &error);
        }
        self.failed = Some(error);
    }

    fn give_up(&mut self, held: HeldMessage, error: &Bytes) {
        let message = match held.on_failure {
            OnFailure::Drop => return,
            OnFailure::SendError => OutboundMessage::answer(held.message.subject, error.clone()),
            OnFailure::Send => held.message,
        };
        self.ready.push_back(StreamEffect::Send(message));
    }

    /// Clears the failure.
    pub(super) fn resume(&mut self) {
        self.failed = None;
    }

    pub(super) fn stored(&mut self, sequence: StreamSequence, subject: Bytes) {
        self.ready.push_back(StreamEffect::Stored { sequence, subject });
    }

    pub(super) fn add_usage(&mut self, delta: i64) {
        self.usage = self.usage.saturating_add(delta);
    }

    /// The change in stored bytes that has not yet been reported to the account and the server.
    pub(super) fn unreported_usage(&self) -> i64 {
        self.usage
    }

    /// Records that everything up to `sequence` is durable.
    pub(super) fn committed(&mut self, sequence: StreamSequence) {
        self.durable = self.durable.max(sequence);
    }

    /// The number of held messages.
    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    /// The last sequence that is durable.
    pub(super) fn durable(&self) -> StreamSequence {
        self.durable
    }

    /// Whether the oldest held message waits for a sync.
    pub(super) fn is_holding(&self) -> bool {
        self.held.front().is_some_and(|held| held.after > self.durable)
    }

    pub(super) fn poll(&mut self) -> Option<StreamEffect> {
        if let Some(effect) = self.ready.pop_front() {
            return Some(effect);
        }
        if self.held.front().is_some_and(|held| held.after <= self.durable) {
            return self.held.pop_front().map(|held| StreamEffect::Send(held.message));
        }
        let delta = std::mem::take(&mut self.usage);
        (delta != 0).then_some(StreamEffect::Usage { delta })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(subject: &'static str) -> OutboundMessage {
        OutboundMessage::answer(Bytes::from_static(subject.as_bytes()), "")
    }

    fn sent(outbox: &mut Outbox) -> Vec<Bytes> {
        std::iter::from_fn(|| outbox.poll())
            .filter_map(|effect| match effect {
                StreamEffect::Send(message) => Some(message.subject),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn replies_wait_for_the_commit_of_their_sequence_and_keep_their_order() {
        let mut outbox = Outbox::new(StreamSequence::new(4));
        for (after, subject) in [(4, "a"), (5, "b"), (5, "c"), (7, "d")] {
            outbox.hold(StreamSequence::new(after), message(subject), OnFailure::Drop);
        }
        outbox.push(StreamEffect::Send(message("now")));
        assert_eq!(sent(&mut outbox), ["now", "a"]);
        assert!(outbox.is_holding());
        outbox.committed(StreamSequence::new(6));
        assert_eq!(sent(&mut outbox), ["b", "c"]);
        outbox.committed(StreamSequence::new(3));
        assert_eq!(sent(&mut outbox), [] as [Bytes; 0]);
        outbox.committed(StreamSequence::new(7));
        assert!(!outbox.is_holding());
        assert_eq!(sent(&mut outbox), ["d"]);
    }

    #[test]
    fn waiting_publishers_get_the_error_when_the_store_fails() {
        let mut outbox = Outbox::new(StreamSequence::new(4));
        let hold = |outbox: &mut Outbox, after, subject, on_failure| {
            outbox.hold(StreamSequence::new(after), message(subject), on_failure);
        };
        hold(&mut outbox, 4, "durable", OnFailure::SendError);
        hold(&mut outbox, 5, "republished", OnFailure::Drop);
        hold(&mut outbox, 5, "stored", OnFailure::SendError);
        hold(&mut outbox, 5, "refused", OnFailure::Send);
        outbox.fail(Bytes::from_static(b"full"));
        hold(&mut outbox, 5, "late", OnFailure::SendError);
        let told: Vec<(Bytes, Bytes)> = std::iter::from_fn(|| outbox.poll())
            .filter_map(|effect| match effect {
                StreamEffect::Send(message) => Some((message.subject, message.payload)),
                _ => None,
            })
            .collect();
        let told: Vec<(&[u8], &[u8])> =
            told.iter().map(|(to, text)| (&to[..], &text[..])).collect();
        let expected: [(&[u8], &[u8]); 4] =
            [(b"stored", b"full"), (b"refused", b""), (b"late", b"full"), (b"durable", b"")];
        assert_eq!(told, expected);
        outbox.resume();
        hold(&mut outbox, 6, "next", OnFailure::SendError);
        assert!(outbox.is_holding());
    }

    #[test]
    fn usage_changes_are_reported_as_one_sum() {
        let mut outbox = Outbox::default();
        outbox.add_usage(10);
        outbox.add_usage(-4);
        assert_eq!(outbox.poll(), Some(StreamEffect::Usage { delta: 6 }));
        outbox.add_usage(3);
        outbox.add_usage(-3);
        assert_eq!(outbox.poll(), None);
    }
}
