//! A consumer with replicas on several servers.
//!
//! The leader delivers messages and proposes every change of state ([`ConsumerEffect::Propose`]).
//! Its driver holds back the effects that follow a change until the RAFT group has committed the
//! change. Every replica keeps the committed state ([`Consumer::apply_committed`]), and the next
//! leader starts from that state. Followers are *asleep*: they do nothing else.

use super::pending_scan::MAX_CHECKED_PER_TURN;
use super::{Acknowledged, Consumer, ConsumerEffect, Mode, OpenPull};
use crate::store::ConsumerStore;
use crate::store::pending_map::moved;
use crate::store::run::DeliveryRun;
use crate::store::state::ConsumerState;
use bytes::Bytes;
use jetstream_api::config::{AckPolicy, ConsumerConfig, RetentionPolicy};
use jetstream_api::types::{ConsumerSequence, SequencePair, StreamSequence};
use jetstream_store::error::StoreResult;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use std::sync::{Arc, OnceLock};

/// An operation in a consumer's RAFT log.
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
        /// The time of the delivery.
        timestamp: Timestamp,
    },
    /// A message has reached `max_deliver`, and is no longer pending. A replica cannot infer this
    /// from the count, because updates of `max_deliver` are not in the consumer's log.
    Exhausted {
        /// The number of the message's first delivery.
        consumer: ConsumerSequence,
        /// The message.
        stream: StreamSequence,
        /// The count that a further delivery would have.
        count: u64,
        /// The time of the last delivery.
        timestamp: Timestamp,
    },
    /// A message was acknowledged.
    Acked {
        /// The number of its delivery.
        consumer: ConsumerSequence,
        /// The message.
        stream: StreamSequence,
    },
    /// A delivered message is forgotten. This is used where an acknowledgement would wrongly remove
    /// the message or earlier messages.
    Dropped(StreamSequence),
    /// A run of deliveries begins, or goes on after a reset.
    Run {
        /// The run.
        run: DeliveryRun,
        /// The first sequence that the leader has not passed.
        next: StreamSequence,
    },
    /// Delivery continues at this sequence.
    Skip(StreamSequence),
    /// A pull request is waiting at this reply subject, and is notified if the leader changes.
    PullAdded(Bytes),
    /// The pull request with this reply subject has ended.
    PullRemoved(Bytes),
    /// The consumer is reset to this sequence; the response goes to the reply subject.
    Reset(StreamSequence, Bytes),
    /// The [`ConsumerState::stream_end`] of the skip or reset before it.
    StreamEnd(StreamSequence),
    /// The client with this id is pinned; none if it is empty.
    Pinned(Bytes),
}

impl ConsumerOp {
    /// Changes a committed state. `clock_offset` is added to the leader's times, in nanoseconds.
    pub fn apply_to(&self, store: &mut ConsumerStore, clock_offset: i64) {
        // Store errors are ignored: a replayed log repeats operations.
        match self {
            ConsumerOp::Delivered { consumer, stream, count, timestamp } => {
                let timestamp = moved(*timestamp, clock_offset);
                let _ = store.update_delivered(*consumer, *stream, *count, timestamp);
            }
            ConsumerOp::Exhausted { consumer, stream, count, timestamp } => {
                let timestamp = moved(*timestamp, clock_offset);
                let _ = store.update_exhausted(*consumer, *stream, *count, timestamp);
            }
            ConsumerOp::Acked { consumer, stream } => {
                let _ = store.update_acks(*consumer, *stream);
            }
            ConsumerOp::Dropped(stream) => store.drop_unacknowledged(*stream),
            ConsumerOp::Run { run, next } => {
                // During a replay, the state may already be newer, and this operation then does not
                // apply to it.
                if store.state().is_ok_and(|state| state.delivered.stream < *next) {
                    store.set_run(Some(*run));
                }
            }
            ConsumerOp::Skip(next) => {
                store.update_starting(next.previous());
                // Mark the state as set, even if the consumer starts at the first message.
                if let Ok(state) = store.state().cloned() {
                    let _ = store.force_update(state, Timestamp::ZERO);
                }
            }
            ConsumerOp::Reset(next, _) => {
                let _ = store.reset(next.previous(), Timestamp::ZERO);
            }
            ConsumerOp::StreamEnd(end) => store.set_stream_end(*end),
            ConsumerOp::PullAdded(_) | ConsumerOp::PullRemoved(_) | ConsumerOp::Pinned(_) => {}
        }
    }
}

/// A slot for a state that another thread encodes.
type EncodedState = Arc<OnceLock<Bytes>>;

/// The committed state of a replicated consumer.
#[derive(Debug)]
pub(super) struct CommittedState {
    /// The committed state, with times of this server's clock.
    pub(super) store: ConsumerStore,
    /// This replica is a follower.
    pub(super) asleep: bool,
    /// Nanoseconds to add to a time of the leader's clock. Never positive, because a leader whose
    /// clock is behind cannot be distinguished from an entry that is applied late.
    pub(super) clock_offset: i64,
    /// The encoding of `store`'s state, which a job fills in. Every change of the state drops it.
    pub(super) encoded: Option<EncodedState>,
    /// The only pin that this replica may adopt as leader. It is not part of snapshots.
    pub(super) pin: Option<Box<str>>,
}

/// Whether an acknowledgement of all messages `below` a sequence covers too many for one turn.
fn has_many(state: &ConsumerState, below: StreamSequence) -> bool {
    state.pending.range(..below).nth(MAX_CHECKED_PER_TURN).is_some()
        || state.redelivered.range(..below).nth(MAX_CHECKED_PER_TURN).is_some()
}

impl Consumer {
    /// Makes the consumer replicated, as a follower if `asleep`. `state` is the committed state.
    ///
    /// # Errors
    /// The state is inconsistent.
    pub fn replicate(&mut self, state: Option<ConsumerState>, asleep: bool) -> StoreResult<()> {
        let mut store = ConsumerStore::in_memory(self.name(), self.config().clone())?;
        let is_known = state.is_some();
        if let Some(state) = state {
            store.force_update(state, Timestamp::ZERO)?;
        }
        self.committed = Some(Box::new(CommittedState {
            store,
            asleep,
            clock_offset: 0,
            encoded: None,
            pin: None,
        }));

        if asleep {
            return Ok(());
        }

        // The proposals for the starting state must precede the effects already queued.
        let started = std::mem::take(&mut self.effects);
        if !is_known {
            self.propose(ConsumerOp::Skip(self.progress.next_stream));
            if let Some(end) = self.skip_list.as_ref().map(|list| list.resume.next()) {
                self.propose(ConsumerOp::StreamEnd(end));
            }
        } else if self.config().sourcing && self.progress.delivered().consumer.is_zero() {
            let first = self.progress.floor.stream.next();
            self.propose_reset(first, self.run_after_reset(first));
        } else if let Some(before) = self.committed_state() {
            let dropped = self.dropped_since(before);
            let exhausted = self.exhausted_dropped_since(before);
            self.propose_drops(dropped);
            for stream in exhausted {
                // With sequence 0, followers only forget the count of redeliveries.
                self.propose(ConsumerOp::Acked { consumer: 0.into(), stream });
            }
        }
        self.effects.extend(started);
        Ok(())
    }

    /// Returns the messages past `max_deliver` that the consumer has forgotten when it started,
    /// because the stream begins after them.
    fn exhausted_dropped_since(&self, before: &ConsumerState) -> Vec<StreamSequence> {
        let forgotten = before.redelivered.keys().copied();
        let forgotten = forgotten.take_while(|it| !self.progress.redelivered.contains_key(it));
        // A consumer also forgets a tail that the stream has lost, whose sequences will be used again.
        let passed = forgotten.take_while(|stream| *stream < self.progress.next_stream);
        passed.filter(|stream| !before.pending.contains_key(stream)).collect()
    }

    /// Proposes to forget the messages that are pending in the store but were dropped because the
    /// stream removed them.
    pub(super) fn propose_dropped(&mut self) {
        if self.committed.is_some()
            && let Ok(before) = self.store.state()
        {
            let dropped = self.dropped_since(before);
            self.propose_drops(dropped);
        }
    }

    /// Like [`Consumer::propose_dropped`], for the given messages. Also removes them from the
    /// store.
    pub(super) fn record_dropped(&mut self, dropped: &[StreamSequence]) {
        for &stream in dropped {
            if let Some(delivery) = self.store.remove_pending(stream) {
                self.propose_drop(stream, delivery.sequence);
            }
        }
    }

    /// The messages that were pending `before`, and are not now.
    fn dropped_since(&self, before: &ConsumerState) -> Vec<(StreamSequence, ConsumerSequence)> {
        // No message was added, so the search can end after this many. They are usually the first
        // entries.
        let count = before.pending.len().saturating_sub(self.progress.pending.len());
        let mut left = self.progress.pending.keys().peekable();
        let dropped = before.pending.iter().filter(|(stream, _)| {
            work_counter::count(1);
            while left.next_if(|other| other < stream).is_some() {}
            left.peek() != Some(stream)
        });
        dropped.take(count).map(|(stream, delivery)| (*stream, delivery.sequence)).collect()
    }

    fn propose_drops(&mut self, dropped: Vec<(StreamSequence, ConsumerSequence)>) {
        for (stream, consumer) in dropped {
            self.propose_drop(stream, consumer);
        }
    }

    fn propose_drop(&mut self, stream: StreamSequence, consumer: ConsumerSequence) {
        // With the other policies an acknowledgement covers all earlier messages.
        let is_first = self.progress.pending.range(..=stream).next().is_none()
            && self.progress.redelivered.range(..stream).next().is_none();
        if is_first || self.config().ack_policy == AckPolicy::Explicit {
            self.propose(ConsumerOp::Acked { consumer, stream });
        } else {
            self.propose(ConsumerOp::Dropped(stream));
        }
    }

    /// Whether a pull request waits.
    pub fn has_waiting_requests(&self) -> bool {
        matches!(&self.mode, Mode::Pull(pull) if !pull.waiting.is_empty())
    }

    /// Returns the last delivery, if that is all that another server needs in order to continue.
    pub fn position(&self) -> Option<SequencePair> {
        (self.config().ack_policy == AckPolicy::None).then(|| self.progress.delivered())
    }

    /// The pull requests that wait, by reply subject.
    pub fn waiting_requests(&self) -> Vec<OpenPull> {
        match &self.mode {
            Mode::Pull(pull) => {
                let absent = pull.absent.iter().flat_map(|absent| absent.open_pulls());
                OpenPull::merge(pull.waiting.open_pulls().chain(absent).collect())
            }
            Mode::Push(_) => Vec::new(),
        }
    }

    /// Whether the consumer has replicas on other servers.
    pub fn is_replica(&self) -> bool {
        self.committed.is_some()
    }

    /// Whether this replica is a follower.
    pub fn is_asleep(&self) -> bool {
        self.committed.as_ref().is_some_and(|committed| committed.asleep)
    }

    /// Whether the consumer is closed or a follower.
    pub(super) fn is_silent(&self) -> bool {
        self.is_closed() || self.is_asleep()
    }

    /// The committed state, once there is one.
    pub fn committed_state(&self) -> Option<&ConsumerState> {
        let committed = self.committed.as_ref()?;
        committed.store.state().ok().filter(|_| committed.store.has_state())
    }

    /// The store of the committed state, if the consumer is replicated.
    pub fn committed_store(&self) -> Option<&ConsumerStore> {
        self.committed.as_ref().map(|committed| &committed.store)
    }

    /// Replaces the encoding of the current committed state, and returns the previous encoding.
    pub fn replace_encoded(&mut self, encoded: Option<EncodedState>) -> Option<EncodedState> {
        std::mem::replace(&mut self.committed.as_mut()?.encoded, encoded)
    }

    /// Takes over the state of a snapshot.
    ///
    /// # Errors
    /// The state is inconsistent.
    pub fn restore_committed(&mut self, state: ConsumerState) -> StoreResult<()> {
        match &mut self.committed {
            Some(committed) => {
                committed.encoded = None;
                committed.pin = None;
                committed.store.force_update(state, Timestamp::ZERO)?;
                self.update_charges();
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Updates the configuration of the committed state.
    pub(super) fn update_committed_config(&mut self, config: &ConsumerConfig) -> StoreResult<()> {
        match &mut self.committed {
            Some(committed) => committed.store.update_config(config.clone()),
            None => Ok(()),
        }
    }

    /// Proposes an operation, if the consumer is replicated.
    pub(super) fn propose(&mut self, op: ConsumerOp) {
        if self.committed.is_some() {
            self.effect(ConsumerEffect::Propose(op));
        }
    }

    /// Applies a committed operation. For interest and work-queue streams, returns the messages
    /// that it acknowledges, or emits [`ConsumerEffect::AckedMany`] for them.
    pub fn apply_committed(&mut self, op: &ConsumerOp, now: Timestamp) -> Vec<StreamSequence> {
        let retention = self.retention;
        let policy = self.config().ack_policy;
        let Some(committed) = &mut self.committed else { return Vec::new() };
        committed.encoded = None;
        if let ConsumerOp::Delivered { consumer, timestamp, .. } = op {
            committed.compare_clocks(*consumer, *timestamp, now);
        }

        // Collect the acknowledged messages first: applying the operation removes them.
        let store = &mut committed.store;
        let offset = committed.clock_offset;
        let mut gone = Vec::new();
        match op {
            ConsumerOp::Delivered { stream, .. } if policy == AckPolicy::None => gone.push(*stream),
            ConsumerOp::Acked { consumer, stream } => {
                if retention != RetentionPolicy::Limits
                    && let Ok(state) = store.state()
                {
                    match policy {
                        // A message that this consumer has never delivered may belong to another
                        // consumer.
                        AckPolicy::Explicit | AckPolicy::None => {
                            let was_delivered = state.pending.contains_key(stream)
                                || state.redelivered.contains_key(stream);
                            if was_delivered {
                                gone.push(*stream);
                            }
                        }
                        AckPolicy::All | AckPolicy::FlowControl => {
                            let below = state.acked_below(*consumer, *stream);
                            if has_many(state, below) {
                                let ConsumerState { mut pending, mut redelivered, .. } =
                                    state.clone();
                                let all = Acknowledged::new(
                                    pending.take_below(&below),
                                    redelivered.take_below(&below),
                                );
                                self.effects.push_back(ConsumerEffect::AckedMany(Box::new(all)));
                            } else {
                                gone.extend(state.pending.range(..below).map(|(at, _)| *at));
                                // Messages past `max_deliver` are no longer pending.
                                let exhausted = state.redelivered.range(..below).map(|(at, _)| *at);
                                gone.extend(exhausted.filter(|at| !state.pending.contains_key(at)));
                            }
                            // The state forgets the acknowledged message even if an earlier message
                            // is pending.
                            if *stream >= below
                                && state.redelivered.contains_key(stream)
                                && !state.pending.contains_key(stream)
                            {
                                gone.push(*stream);
                            }
                        }
                    }
                }
            }
            _ => {}
        }

        op.apply_to(store, offset);
        if retention == RetentionPolicy::Limits { Vec::new() } else { gone }
    }

    /// Lets a follower keep the pin and the times of the last delivery and acknowledgement, which
    /// the state does not have.
    pub fn record_activity(&mut self, op: &ConsumerOp, now: Timestamp) {
        match op {
            _ if !self.is_asleep() => {}
            ConsumerOp::Delivered { .. } | ConsumerOp::Exhausted { .. } => {
                self.last_delivery = Some(now);
            }
            ConsumerOp::Acked { .. } | ConsumerOp::Dropped(_) => self.last_ack = Some(now),
            ConsumerOp::Pinned(id) => self.set_inheritable_pin(&String::from_utf8_lossy(id)),
            ConsumerOp::Reset(..) => {
                self.last_delivery = None;
                self.last_ack = None;
            }
            _ => {}
        }
    }

    /// Copies the pin and the times of the last delivery and acknowledgement from `before`, which
    /// this consumer replaces when the leadership changes.
    pub fn inherit_activity(&mut self, before: &Consumer) {
        self.last_delivery = before.last_delivery;
        self.last_ack = before.last_ack;
        self.set_inheritable_pin(before.inheritable_pin().unwrap_or(before.pinned_id()));
    }

    /// Whether the committed state still needs a message; `None` if not replicated.
    pub(super) fn committed_needs(&self, sequence: StreamSequence) -> Option<bool> {
        let state = self.committed.as_ref()?.store.state().ok()?;
        let is_awaited = sequence > state.delivered.stream || state.pending.contains_key(&sequence);
        Some(is_awaited || state.redelivered.contains_key(&sequence))
    }
}
