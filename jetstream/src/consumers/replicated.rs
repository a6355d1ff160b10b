//! A consumer with replicas on several servers (spec 08b §10).
//!
//! The leader delivers and proposes every change of state ([`ConsumerEffect::Propose`]); its driver holds back what
//! follows from a change until the RAFT group has committed it. Every replica keeps the committed state
//! ([`Consumer::apply_agreed`]), and the next leader starts from it. Followers are asleep: they do nothing else.

use super::{Consumer, ConsumerEffect, Mode};
use crate::config::{AckPolicy, ConsumerConfig, RetentionPolicy};
use crate::consumer::ConsumerStore;
use crate::consumer::state::ConsumerState;
use crate::error::StoreResult;
use crate::time::Timestamp;
use crate::types::{ConsumerSequence, StreamSequence};
use bytes::Bytes;

/// What the servers agree on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsumerOp {
    /// A message was delivered.
    Delivered {
        /// The number of the delivery.
        consumer: ConsumerSequence,
        /// The message.
        stream: StreamSequence,
        /// How often it was delivered by now.
        count: u64,
        /// When.
        timestamp: Timestamp,
    },
    /// A message was acknowledged.
    Acked {
        /// The number of its delivery.
        consumer: ConsumerSequence,
        /// The message.
        stream: StreamSequence,
    },
    /// Delivery goes on at this message.
    Skip(StreamSequence),
    /// A client has asked for messages, and is told here when another server leads.
    Asked(Bytes),
    /// It waits no more.
    Served(Bytes),
    /// The consumer begins anew at this message; who asked for that is answered there.
    Reset(StreamSequence, Bytes),
}

/// What was agreed on.
#[derive(Debug)]
pub(super) struct Agreement {
    store: ConsumerStore,
    /// Another server delivers.
    asleep: bool,
}

impl Consumer {
    /// Has several servers agree on the state from now on; `state` is what they have agreed on.
    ///
    /// # Errors
    /// When the state contradicts itself.
    pub fn replicate(&mut self, state: Option<ConsumerState>, asleep: bool) -> StoreResult<()> {
        let mut store = ConsumerStore::in_memory(self.name(), self.config().clone())?;
        let is_known = state.is_some();
        if let Some(state) = state {
            store.force_update(state, Timestamp::ZERO)?;
        }
        self.agreement = Some(Box::new(Agreement { store, asleep }));
        if asleep {
            return Ok(());
        }
        // What the consumer did while it started comes before everything that it has sent.
        let started = std::mem::take(&mut self.effects);
        if !is_known {
            self.propose(ConsumerOp::Skip(self.progress.next_stream));
        } else if self.config().sourcing {
            self.propose(ConsumerOp::Reset(self.progress.floor.stream.next(), Bytes::new()));
        } else if let Some(before) = self.agreed_state().cloned() {
            self.propose_acks_since(&before);
        }
        self.effects.extend(started);
        Ok(())
    }

    /// Proposes acknowledgements for the messages that the store has as pending and the consumer awaits no more,
    /// as they are gone from the stream. The log has no other operation for that.
    pub(super) fn propose_dropped(&mut self) {
        if self.agreement.is_some()
            && let Ok(before) = self.store.state().cloned()
        {
            self.propose_acks_since(&before);
        }
    }

    fn propose_acks_since(&mut self, before: &ConsumerState) {
        let pending = &self.progress.pending;
        let is_explicit = self.config().ack_policy == AckPolicy::Explicit;
        // With the other policies an acknowledgement covers all earlier messages.
        let first = pending.keys().next().copied().filter(|_| !is_explicit);
        let dropped = before.pending.iter().filter(|(stream, _)| {
            !pending.contains_key(stream) && first.is_none_or(|first| **stream < first)
        });
        let acks = dropped.map(|(stream, delivery)| {
            ConsumerEffect::Propose(ConsumerOp::Acked {
                consumer: delivery.sequence,
                stream: *stream,
            })
        });
        self.effects.extend(acks);
    }

    /// The reply subjects of the pull requests that wait.
    pub fn waiting_requests(&self) -> Vec<Bytes> {
        match &self.mode {
            Mode::Pull(pull) => pull.waiting.replies().cloned().collect(),
            Mode::Push(_) => Vec::new(),
        }
    }

    /// Whether the consumer has replicas on other servers.
    pub fn is_replica(&self) -> bool {
        self.agreement.is_some()
    }

    /// Whether another server delivers.
    pub fn is_asleep(&self) -> bool {
        self.agreement.as_ref().is_some_and(|agreement| agreement.asleep)
    }

    /// Whether it takes part in nothing: it is closed, or asleep.
    pub(super) fn is_silent(&self) -> bool {
        self.closed || self.is_asleep()
    }

    /// The state that was agreed on, once there is one.
    pub fn agreed_state(&self) -> Option<&ConsumerState> {
        let agreement = self.agreement.as_ref()?;
        agreement.store.state().ok().filter(|_| agreement.store.has_state())
    }

    /// The same for a snapshot.
    pub fn encoded_agreement(&self, now: Timestamp) -> Option<Vec<u8>> {
        self.agreement.as_ref()?.store.encoded_state(now).ok()
    }

    /// Takes over the state of a snapshot.
    ///
    /// # Errors
    /// When it contradicts itself.
    pub fn restore_agreement(&mut self, state: ConsumerState) -> StoreResult<()> {
        match &mut self.agreement {
            Some(agreement) => agreement.store.force_update(state, Timestamp::ZERO),
            None => Ok(()),
        }
    }

    /// The configuration has changed.
    pub(super) fn change_agreement(&mut self, config: &ConsumerConfig) -> StoreResult<()> {
        match &mut self.agreement {
            Some(agreement) => agreement.store.update_config(config.clone()),
            None => Ok(()),
        }
    }

    /// Has something agreed on.
    pub(super) fn propose(&mut self, op: ConsumerOp) {
        if self.agreement.is_some() {
            self.effect(ConsumerEffect::Propose(op));
        }
    }

    /// Takes note of what was agreed on. Returns the messages that are acknowledged by it, where the stream keeps
    /// only what is needed.
    pub fn apply_agreed(&mut self, op: &ConsumerOp) -> Vec<StreamSequence> {
        let (retention, policy) = (self.retention, self.config().ack_policy);
        let Some(agreement) = &mut self.agreement else { return Vec::new() };
        let store = &mut agreement.store;
        let mut gone = Vec::new();
        // What a store refuses, it need not know: a log that is read again tells things twice.
        match op {
            ConsumerOp::Delivered { consumer, stream, count, timestamp } => {
                let _ = store.update_delivered(*consumer, *stream, *count, *timestamp);
                if policy == AckPolicy::None {
                    gone.push(*stream);
                }
            }
            ConsumerOp::Acked { consumer, stream } => {
                if retention != RetentionPolicy::Limits
                    && let Ok(state) = store.state()
                {
                    match policy {
                        // What this consumer never delivered may be for another one.
                        AckPolicy::Explicit | AckPolicy::None => {
                            let was_delivered = state.pending.contains_key(stream)
                                || state.redelivered.contains_key(stream);
                            gone.extend(was_delivered.then_some(*stream));
                        }
                        AckPolicy::All | AckPolicy::FlowControl => {
                            gone.extend(state.pending.range(..=*stream).map(|(stream, _)| *stream));
                        }
                    }
                }
                let _ = store.update_acks(*consumer, *stream);
            }
            ConsumerOp::Skip(next) => {
                store.update_starting(next.previous());
                // It is known now where the consumer begins, be it at the first message.
                if let Ok(state) = store.state().cloned() {
                    let _ = store.force_update(state, Timestamp::ZERO);
                }
            }
            ConsumerOp::Reset(next, _) => {
                let _ = store.reset(next.previous(), Timestamp::ZERO);
            }
            ConsumerOp::Asked(_) | ConsumerOp::Served(_) => {}
        }
        if retention == RetentionPolicy::Limits { Vec::new() } else { gone }
    }

    /// Lets a follower keep the times of the last delivery and acknowledgement, which the state does not have.
    pub fn note_activity(&mut self, op: &ConsumerOp, now: Timestamp) {
        match op {
            _ if !self.is_asleep() => {}
            ConsumerOp::Delivered { .. } => self.last_delivery = Some(now),
            ConsumerOp::Acked { .. } => self.last_ack = Some(now),
            ConsumerOp::Reset(..) => (self.last_delivery, self.last_ack) = (None, None),
            _ => {}
        }
    }

    /// Takes those times over from the consumer that this one replaces when the leadership changes.
    pub fn inherit_activity(&mut self, before: &Consumer) {
        (self.last_delivery, self.last_ack) = (before.last_delivery, before.last_ack);
    }

    /// Whether the state that was agreed on needs a message.
    pub(super) fn agreement_needs(&self, sequence: StreamSequence) -> Option<bool> {
        let state = self.agreement.as_ref()?.store.state().ok()?;
        let is_awaited = sequence > state.delivered.stream || state.pending.contains_key(&sequence);
        Some(is_awaited || state.redelivered.contains_key(&sequence))
    }
}
