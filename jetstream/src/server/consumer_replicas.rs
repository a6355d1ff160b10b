//! Consumers whose state other servers have too (spec 08b §10): what one does follows once the servers have
//! agreed on it.

use super::consumers::unsubscribe;
use super::replicas::Proposal;
use super::{ConsumerEntry, JetStream, Outside};
use crate::config::{AckPolicy, RetentionPolicy};
use crate::consumer::ConsumerStore;
use crate::consumer::codec;
use crate::consumers::{AlwaysInterested, ConsumerEffect, ConsumerOp};
use crate::error::{StoreError, StoreResult};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use std::collections::VecDeque;

/// Messages that wait until it is agreed on that they are sent.
#[derive(Default)]
pub(super) struct Unsent {
    /// Each with the number of the proposal that it waits for.
    effects: VecDeque<(u64, ConsumerEffect)>,
    proposed: u64,
    agreed: u64,
}

impl ConsumerEntry {
    /// What the consumer asks for next, unless that has to wait.
    pub(super) fn next_effect(
        &mut self,
        id: u64,
        proposals: &mut VecDeque<(u64, Proposal)>,
    ) -> Option<ConsumerEffect> {
        if let Some(unsent) = &mut self.unsent
            && unsent.effects.front().is_some_and(|(number, _)| *number <= unsent.agreed)
        {
            return unsent.effects.pop_front().map(|(_, effect)| effect);
        }
        loop {
            let effect = self.consumer.poll_effect()?;
            let Some(unsent) = &mut self.unsent else { return Some(effect) };
            let config = self.consumer.config();
            let waits = config.ack_policy != AckPolicy::None && !config.flow_control;
            match effect {
                ConsumerEffect::Propose(op) => {
                    unsent.proposed += 1;
                    proposals.push_back((id, Proposal::Consumer(op)));
                }
                ConsumerEffect::Deliver(_) | ConsumerEffect::Send { .. }
                    if waits && unsent.proposed > unsent.agreed =>
                {
                    unsent.effects.push_back((unsent.proposed, effect));
                }
                effect => return Some(effect),
            }
        }
    }
}

impl JetStream {
    /// Has this server deliver a consumer's messages, or not any more: then another one may.
    ///
    /// # Errors
    /// Those of reading messages to find its start.
    pub fn lead_consumer(
        &mut self,
        id: u64,
        leads: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> StoreResult<()> {
        let Some(entry) = self.consumers.get_mut(&id) else { return Ok(()) };
        if entry.consumer.is_asleep() != leads {
            return Ok(());
        }
        let state = entry.consumer.agreed_state().cloned();
        let (stream, name) = (entry.stream, entry.consumer.name().to_owned());
        let (config, created) = (entry.consumer.config().clone(), entry.consumer.created());
        let mut store = ConsumerStore::in_memory(&name, config)?;
        let mut found = self.new_consumer(stream, &name, created, now).ok_or(StoreError::Closed)?;
        (found.recovering, found.asleep) = (state.is_some(), !leads);
        if let Some(state) = state.clone().filter(|_| leads) {
            store.force_update(state, now)?;
        }
        let messages = self.streams.get_mut(&stream).ok_or(StoreError::Closed)?;
        let mut consumer = found.start(messages.stream.store(), store, &AlwaysInterested)?;
        consumer.replicate(state, !leads)?;
        let account = messages.account.clone();
        let Some(entry) = self.consumers.get_mut(&id) else { return Ok(()) };
        entry.consumer = consumer;
        entry.unsent = Some(Box::default());
        if leads {
            self.subscribe_consumer(id, out);
            self.watch_delivery(id, now, out);
        } else {
            unsubscribe(id, &account, out);
        }
        self.pump_consumer(id, now, out);
        Ok(())
    }

    /// Applies what the servers have agreed on for a consumer.
    pub fn apply_to_consumer(
        &mut self,
        id: u64,
        op: &ConsumerOp,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(entry) = self.consumers.get_mut(&id) else { return };
        let acknowledged = entry.consumer.apply_agreed(op);
        if let Some(unsent) = entry.unsent.as_mut().filter(|_| !entry.consumer.is_asleep()) {
            unsent.agreed += 1;
        }
        let stream = entry.stream;
        // Each server notes it; the one that leads the stream has the message removed.
        if !acknowledged.is_empty() && self.leads_stream(stream) {
            let (mut first, mut last) = (acknowledged[0], acknowledged[0]);
            for next in acknowledged.into_iter().skip(1) {
                if next != last.next() {
                    self.release_acked(stream, first, last, now, out);
                    first = next;
                }
                last = next;
            }
            self.release_acked(stream, first, last, now, out);
        }
        self.pump_consumer(id, now, out);
    }

    /// The account, the stream and the name of a consumer.
    pub fn place_of_consumer(&self, id: u64) -> Option<(String, String, String)> {
        let entry = self.consumers.get(&id)?;
        let stream = self.streams.get(&entry.stream)?;
        Some((stream.account.clone(), stream.name.clone(), entry.consumer.name().to_owned()))
    }

    /// Whether it was agreed on where a consumer begins.
    pub fn knows_consumer(&self, id: u64) -> bool {
        self.consumers.get(&id).is_some_and(|entry| entry.consumer.agreed_state().is_some())
    }

    /// The state of a consumer that was agreed on, for a snapshot.
    pub fn state_of_consumer(&self, id: u64, now: Timestamp) -> Option<Vec<u8>> {
        self.consumers.get(&id)?.consumer.encoded_agreement(now)
    }

    /// Takes over the state of a snapshot.
    ///
    /// # Errors
    /// When it cannot be read, or contradicts itself.
    pub fn restore_consumer_state(&mut self, id: u64, state: &[u8]) -> StoreResult<()> {
        let entry = self.consumers.get_mut(&id).ok_or(StoreError::Closed)?;
        entry.consumer.restore_agreement(codec::decode(state)?)
    }

    /// Has the copies remove what no consumer needs any more: whoever led the stream may not have come to it.
    pub fn review_stream(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get(&id) else { return };
        let state = entry.stream.state();
        let takes = entry.stream.config().retention != RetentionPolicy::Limits;
        if takes && !entry.consumers.is_empty() && state.messages > 0 {
            let delivered = entry.consumers.values().filter_map(|id| {
                let state = self.consumers.get(id)?.consumer.agreed_state()?;
                Some(state.delivered.stream)
            });
            let last = delivered.max().unwrap_or(StreamSequence::ZERO);
            self.release_acked(id, state.first_seq, last.min(state.last_seq), now, out);
        }
    }
}
