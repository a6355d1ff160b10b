//! The parts of a stream that its links may use.

use super::mirror::StartOverRequest;
use super::origin_gets::{MirrorCondition, OriginGets, Withdrawal};
use super::subscriptions::Subscriptions;
use crate::StreamContext;
use crate::epochs::EpochState;
use crate::incidents::Incidents;
use crate::message::{OutboundMessage, StreamEffect};
use crate::outbox::{OnFailure, Outbox};
use jetstream_api::config::StreamConfig;
use jetstream_api::types::StreamSequence;
use jetstream_store::lease::StoreSlot;
use jetstream_util::random::Random;
use jetstream_util::time::Now;

/// A link's view of its stream, for the duration of one call.
pub(super) struct LinkContext<'a> {
    pub now: Now,
    /// The last sequence that the stream has stored.
    pub last_sequence: StreamSequence,
    /// The last sequence once all proposals in flight are applied.
    pub expected_last: u64,
    pub is_replicated: bool,
    /// The stream stores nothing at the moment.
    pub has_write_error: bool,
    /// This server has started without the messages that the stream had.
    pub is_emptied: bool,
    pub config: &'a StreamConfig,
    pub settings: &'a StreamContext,
    pub epochs: &'a EpochState,
    /// Links only read messages, and record the positions of sources.
    pub store: &'a mut StoreSlot,
    pub outbox: &'a mut Outbox,
    pub random: &'a mut Random,
    pub incidents: &'a mut Incidents,
    pub subscriptions: &'a mut Subscriptions,
    pub origin_gets: &'a mut OriginGets,
    pub start_over: &'a mut StartOverRequest,
}

impl LinkContext<'_> {
    /// Returns the account and the name of the stream, as log lines show them.
    pub(super) fn label(&self) -> String {
        format!("'{} > {}'", self.settings.account, self.config.name)
    }

    pub(super) fn warn(&mut self, text: String) {
        self.outbox.push(StreamEffect::Warn(text));
    }

    pub(super) fn send(&mut self, message: OutboundMessage) {
        self.outbox.push(StreamEffect::Send(message));
    }

    /// Sends a message after all earlier replies, once everything stored so far is durable.
    pub(super) fn send_held(&mut self, message: OutboundMessage) {
        self.outbox.hold(self.last_sequence, message, OnFailure::SendError);
    }

    /// Begins, renews or ends a withdrawal from the origin's direct gets, if such a change is due.
    pub(super) fn review_withdrawal(&mut self, condition: MirrorCondition) {
        let has_withdrawn =
            self.origin_gets.review(condition, self.config, self.outbox, self.now.steady);
        if has_withdrawn && self.is_replicated {
            let is_stopped = condition == MirrorCondition::Stopped;
            let (account, stream) = (self.settings.account.clone(), self.config.name.clone());
            self.outbox.push(Withdrawal { account, stream, is_stopped }.into_advisory());
        }
    }

    /// Asks for a new mirror, if the configuration allows that. The caller must have proof that the
    /// origin has other messages: a failed read is no reason to discard a copy.
    pub(super) fn start_over_if_allowed(&mut self) {
        if self.config.starts_over() {
            self.start_over.record(self.now.steady);
            self.outbox.push(StreamEffect::StartOver);
        }
    }
}
