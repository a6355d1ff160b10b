//! The queue of effects that a consumer has produced and its driver has not polled yet.

use super::advisory::{Advisory, Event};
use super::{AckedMessages, ConsumerEffect, ConsumerOp};
use bytes::Bytes;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::consumer::subjects::{ConsumerContext, Names};
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;
use std::collections::VecDeque;
use std::sync::Arc;

/// The part that a consumer plays in replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// The consumer has no replicas on other servers, and proposes nothing.
    Standalone,
    Leader,
    /// The consumer only applies committed operations, and publishes no advisories.
    Follower,
}

/// Builds and queues the effects of one consumer. Effects that do not apply to the consumer's
/// [`Role`] are discarded.
pub(super) struct Outbox {
    names: Names,
    context: Arc<ConsumerContext>,
    role: Role,
    effects: VecDeque<ConsumerEffect>,
}

impl Outbox {
    pub(super) fn new(names: Names, context: Arc<ConsumerContext>) -> Outbox {
        Outbox { names, context, role: Role::Standalone, effects: VecDeque::new() }
    }

    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    pub(super) fn context(&self) -> &ConsumerContext {
        &self.context
    }

    pub(super) fn role(&self) -> Role {
        self.role
    }

    pub(super) fn set_role(&mut self, role: Role) {
        self.role = role;
    }

    pub(super) fn push(&mut self, effect: ConsumerEffect) {
        self.effects.push_back(effect);
    }

    /// Takes the oldest effect. Frees the buffer of the queue if there is no effect.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<ConsumerEffect> {
        let effect = self.effects.pop_front();
        if effect.is_none() {
            self.effects = VecDeque::new();
        }
        effect
    }

    /// Takes all effects, so that the caller can queue other effects ahead of them.
    pub(super) fn take_all(&mut self) -> VecDeque<ConsumerEffect> {
        std::mem::take(&mut self.effects)
    }

    pub(super) fn extend(&mut self, effects: VecDeque<ConsumerEffect>) {
        self.effects.extend(effects);
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.effects.capacity()
    }

    pub(super) fn warn(&mut self, text: String) {
        self.push(ConsumerEffect::Warn(text));
    }

    /// Returns the consumer's label for log messages.
    pub(super) fn label(&self) -> String {
        format!("{} > {} > {}", self.context.account, self.names.stream(), self.names.consumer())
    }

    pub(super) fn advise(&mut self, event: Event, now: Timestamp) {
        if self.role == Role::Follower {
            // Only the leader publishes advisories.
            return;
        }
        let (stream, consumer) = (self.names.stream().to_owned(), self.names.consumer().to_owned());
        let advisory = Advisory { time: now, stream, consumer, event };
        self.push(ConsumerEffect::Advisory(Box::new(advisory)));
    }

    /// Sends a status message, which has a header and no payload.
    pub(super) fn send_status(&mut self, subject: Bytes, header: String) {
        let header = Bytes::from(header);
        self.push(ConsumerEffect::Send { subject, reply: Bytes::new(), header });
    }

    pub(super) fn send_confirmation(&mut self, subject: Bytes) {
        self.push(ConsumerEffect::Send { subject, reply: Bytes::new(), header: Bytes::new() });
    }

    /// Proposes an operation, if the consumer is replicated.
    pub(super) fn propose(&mut self, op: ConsumerOp) {
        if self.role != Role::Standalone {
            self.push(ConsumerEffect::Propose(op));
        }
    }

    /// Reports acknowledged messages to an interest or work-queue stream.
    pub(super) fn release(
        &mut self,
        retention: RetentionPolicy,
        first: StreamSequence,
        last: StreamSequence,
    ) {
        // A replicated consumer releases messages when the acknowledgement is committed.
        if retention != RetentionPolicy::Limits && !last.is_zero() && self.role == Role::Standalone
        {
            self.push(ConsumerEffect::Acked { first, last });
        }
    }

    /// Like [`Outbox::release`], for an acknowledgement of many messages.
    pub(super) fn release_all(
        &mut self,
        retention: RetentionPolicy,
        mut acknowledged: AckedMessages,
    ) {
        if retention == RetentionPolicy::Limits || self.role != Role::Standalone {
            return;
        }
        for (first, last) in acknowledged.take_part() {
            self.release(retention, first, last);
        }
        if !acknowledged.is_empty() {
            self.push(ConsumerEffect::AckedMany(Box::new(acknowledged)));
        }
    }
}
