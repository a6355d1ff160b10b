//! A stream of which several servers have a copy (spec 08b §6).
//!
//! The server that leads checks a message and proposes it ([`StreamEffect::Propose`]); what the servers have
//! agreed on, each of them stores with [`Stream::apply_agreed`], in the same order and at the same places. So
//! nothing may be refused there for reasons that only one of them has.
//!
//! A check sees the stream as it is stored. A message whose check depends on one that is under way waits until
//! that is stored; most depend on none.

use super::apply::{Member, Place};
use super::check::{Consequences, Proposal, Refusal};
use super::message::{Inbound, Published, StreamEffect};
use super::outbox::OnFailure;
use super::publish_headers::{PublishHeaders, given};
use super::{Stream, rules};
use crate::api_error::{ApiError, ErrorKind};
use crate::config::DiscardPolicy;
use crate::deletes::ReplicatedState;
use crate::error::{StoreError, StoreResult};
use crate::store::{DiscardNewCheck, NewMessage};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use sublist::subject::subject_has_wildcard;

/// Messages that may wait for others; further ones are refused.
const MAX_WAITING: usize = 10_000;

/// A message that the copies of a stream agree on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Agreed {
    /// How many were proposed before it and stored or refused: its place, were none refused.
    pub after: u64,
    /// When it was proposed: that is when it counts as stored.
    pub timestamp: Timestamp,
    /// The subject that it came with.
    pub subject: Bytes,
    /// Where its acknowledgement goes.
    pub reply: Bytes,
    /// The header block to store.
    pub header: Bytes,
    /// The payload to store.
    pub payload: Bytes,
    /// Whether it comes from the origin of a mirror.
    pub from_mirror: bool,
}

impl Agreed {
    /// Whether it stands for a sequence without a message.
    fn is_skip(&self) -> bool {
        self.subject.is_empty() && self.header.is_empty() && self.payload.is_empty()
    }
}

/// What became of a message that was agreed on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Applied {
    /// It is stored, or its sequence is passed over.
    Stored(StreamSequence),
    /// It was stored before.
    Known,
    /// All copies refuse it.
    Refused,
    /// It does not follow on what this copy has.
    Mismatch,
    /// The store does not take it.
    Failed(StoreError),
}

/// What a copy has besides the stream.
#[derive(Debug, Default)]
pub(super) struct Replica {
    leads: bool,
    /// Messages that were agreed on, and that all copies refused.
    failed: u64,
    /// Messages that were proposed and are not agreed on.
    in_flight: VecDeque<InFlight>,
    /// Their subjects, and how many have each.
    subjects: HashMap<Bytes, usize, ahash::RandomState>,
    /// Their ids.
    ids: HashSet<Bytes, ahash::RandomState>,
    /// Messages whose checks depend on one of these, and those behind them.
    waiting: VecDeque<Inbound>,
    /// Bytes of those in flight.
    bytes: u64,
    /// Messages whose removal was proposed.
    removing: BTreeSet<StreamSequence>,
}

#[derive(Debug)]
struct InFlight {
    subject: Bytes,
    id: Bytes,
    bytes: u64,
}

impl Replica {
    fn note(&mut self, subject: Bytes, id: Bytes, bytes: u64) {
        self.bytes += bytes;
        *self.subjects.entry(subject.clone()).or_insert(0) += 1;
        if !id.is_empty() {
            self.ids.insert(id.clone());
        }
        self.in_flight.push_back(InFlight { subject, id, bytes });
    }

    /// The oldest of those in flight is agreed on.
    fn landed(&mut self) {
        let Some(InFlight { subject, id, bytes }) = self.in_flight.pop_front() else { return };
        self.bytes = self.bytes.saturating_sub(bytes);
        self.ids.remove(&id);
        if let Some(count) = self.subjects.get_mut(&subject) {
            *count -= 1;
            if *count == 0 {
                self.subjects.remove(&subject);
            }
        }
    }
}

impl Stream {
    /// Makes the stream one of several copies; `failed` is what their last snapshot says was refused.
    pub fn replicate(&mut self, failed: u64) {
        self.replica = Some(Box::new(Replica { failed, ..Replica::default() }));
    }

    /// The stream has no other copies any more.
    pub fn stand_alone(&mut self) {
        self.replica = None;
    }

    /// Whether the stream is one of several copies.
    pub fn is_replicated(&self) -> bool {
        self.replica.is_some()
    }

    /// Whether publishers are served by this copy.
    pub fn leads(&self) -> bool {
        self.replica.as_ref().is_none_or(|replica| replica.leads)
    }

    /// This copy serves publishers, or does not any more. What it had proposed may or may not be agreed on:
    /// whoever leads then answers.
    pub fn set_leads(&mut self, leads: bool, now: Timestamp) {
        let Some(replica) = &mut self.replica else { return };
        let failed = replica.failed;
        **replica = Replica { leads, failed, ..Replica::default() };
        if leads {
            self.store.reset_proposals();
            self.start(now);
        } else {
            self.stop_sourcing();
            self.atomic.clear();
            self.fast.clear();
        }
    }

    /// The last sequence there will be once all that is in flight is stored.
    pub(super) fn expected_last(&self) -> u64 {
        let in_flight = self.replica.as_ref().map_or(0, |replica| replica.in_flight.len());
        self.last_sequence.get().saturating_add(in_flight as u64)
    }

    /// Checks a message, and proposes it to the other copies.
    pub(super) fn propose(&mut self, message: Inbound, now: Timestamp) -> Published {
        let Some(replica) = &mut self.replica else { return Published::OutOfSequence };
        if !replica.leads {
            return Published::OutOfSequence;
        }
        let fields = PublishHeaders::parse(&message.header);
        if given(fields.batch_id).is_some() || self.is_fast(&message) {
            let text = "batches are not there yet in replicated streams";
            return self.refuse(&message.reply, ErrorKind::StreamStoreFailed.with(text));
        }
        let depends = self.depends(&message);
        let Some(replica) = &mut self.replica else { return Published::OutOfSequence };
        if depends || !replica.waiting.is_empty() {
            if replica.waiting.len() >= MAX_WAITING {
                self.dropped(&message.reply);
                return Published::Handled;
            }
            replica.waiting.push_back(message);
            return Published::Staged;
        }
        self.propose_now(message, now)
    }

    fn is_fast(&self, message: &Inbound) -> bool {
        super::FastReply::of(&message.reply, &message.header).is_some()
    }

    fn propose_now(&mut self, message: Inbound, now: Timestamp) -> Published {
        let (subject, from) = (message.subject.clone(), message.from);
        let reply = message.reply.clone();
        let proposal = match self.check(message, now).and_then(|proposal| {
            self.check_room(&proposal)?;
            Ok(proposal)
        }) {
            Ok(proposal) => proposal,
            Err(refusal) => return self.answer_refusal(&reply, refusal),
        };
        let (after, size) = (self.expected_last(), self.stored_size(&proposal));
        let Some(replica) = &mut self.replica else { return Published::OutOfSequence };
        let fields = PublishHeaders::parse(&proposal.header);
        let id = fields.message_id.map(|id| proposal.header.slice_ref(id)).unwrap_or_default();
        replica.note(proposal.subject, id, size);
        let agreed = Agreed {
            after: after.saturating_add(replica.failed),
            timestamp: now,
            subject,
            reply,
            header: proposal.header,
            payload: proposal.payload,
            from_mirror: from == super::Origin::Mirror,
        };
        self.outbox.push(StreamEffect::Propose(Box::new(agreed)));
        Published::Staged
    }

    /// What becomes of a message of a mirror or source that is no copy: it is checked. For one of several copies it
    /// is proposed, a mirror's at the place that it has at the origin.
    pub(super) fn check_or_propose(
        &mut self,
        message: Inbound,
        place: Option<Place>,
        now: Timestamp,
    ) -> Result<Result<Proposal, Published>, Refusal> {
        if self.replica.is_none() {
            return self.check(message, now).map(Ok);
        }
        let Some(Place::At { sequence, timestamp }) = place else {
            return Ok(Err(self.propose(message, now)));
        };
        let subject = message.subject.clone();
        let proposal = self.check(message, now)?;
        let Some(replica) = &mut self.replica else { return Ok(Err(Published::OutOfSequence)) };
        replica.note(proposal.subject, Bytes::new(), 0);
        let agreed = Agreed {
            after: sequence.previous().get().saturating_add(replica.failed),
            timestamp,
            subject,
            reply: Bytes::new(),
            header: proposal.header,
            payload: proposal.payload,
            from_mirror: true,
        };
        self.outbox.push(StreamEffect::Propose(Box::new(agreed)));
        Ok(Err(Published::Staged))
    }

    /// Has the copies of a mirror pass over what its origin does not have. Whether there are copies.
    pub(super) fn propose_gap(&mut self, last: StreamSequence) -> bool {
        let expected = self.expected_last();
        if self.replica.is_none() {
            return false;
        }
        let gap = last.get().saturating_sub(expected);
        if gap > 0 {
            self.outbox.push(StreamEffect::ProposeGap { first: expected + 1, count: gap });
        }
        true
    }

    /// What one server alone may lack is looked at before the others are asked.
    fn check_room(&mut self, proposal: &Proposal) -> Result<(), Refusal> {
        let (storage, replicas) = (self.config.storage, self.config.num_replicas);
        if self.context.resources.server_exhausted(storage) {
            return Err(ErrorKind::InsufficientResources.into());
        }
        let size = self.stored_size(proposal);
        self.context.resources.account_allows(storage, replicas, size)?;
        let full = |error: StoreError| Err(ErrorKind::StreamStoreFailed.with(error).into());
        let config = &self.config;
        if config.discard != DiscardPolicy::New {
            return Ok(());
        }
        let state = self.store.fast_state();
        let limit = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0);
        let mut replaces = false;
        if let Some(max) = limit(config.max_msgs_per_subject) {
            let totals = self.store.subjects_totals(&proposal.subject).unwrap_or_default();
            replaces = totals.iter().any(|(_, messages)| *messages >= max);
            let rolls_up = PublishHeaders::parse(&proposal.header).rollup.is_some();
            if replaces && config.discard_new_per_subject && !rolls_up {
                return full(StoreError::MaxMessagesPerSubject);
            }
        }
        if replaces {
            return Ok(());
        }
        if limit(config.max_msgs).is_some_and(|max| state.messages >= max) {
            return full(StoreError::MaxMessages);
        }
        if limit(config.max_bytes).is_some_and(|max| state.bytes + size > max) {
            return full(StoreError::MaxBytes);
        }
        Ok(())
    }

    /// Whether the limits of the stream may be reached with what is in flight.
    fn is_nearly_full(&self, replica: &Replica, message: &Inbound) -> bool {
        let config = &self.config;
        if config.discard != DiscardPolicy::New {
            return false;
        }
        let state = self.store.fast_state();
        let limit = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0);
        let messages = state.messages + replica.in_flight.len() as u64;
        let size = message.subject.len() + message.header.len() + message.payload.len() + 64;
        let bytes = state.bytes + replica.bytes + size as u64;
        limit(config.max_msgs).is_some_and(|max| messages >= max)
            || limit(config.max_bytes).is_some_and(|max| bytes > max)
            || (config.discard_new_per_subject && replica.subjects.contains_key(&message.subject))
    }

    /// Whether the outcome of a message's check depends on one that is in flight.
    fn depends(&self, message: &Inbound) -> bool {
        let Some(replica) = self.replica.as_ref().filter(|r| !r.in_flight.is_empty()) else {
            return false;
        };
        let is_under_way = |subject: &[u8]| {
            subject_has_wildcard(subject) || replica.subjects.contains_key(subject)
        };
        if self.config.allow_msg_counter {
            return self.transform.is_some() || is_under_way(&message.subject);
        }
        if self.is_nearly_full(replica, message) {
            return true;
        }
        if message.header.is_empty() {
            return false;
        }
        let fields = PublishHeaders::parse(&message.header);
        let asks_for_last = given(fields.expected_last_subject_sequence).is_some();
        let subject = given(fields.expected_subject).unwrap_or(&message.subject);
        (asks_for_last && (self.transform.is_some() || is_under_way(subject)))
            || given(fields.message_id).is_some_and(|id| replica.ids.contains(id))
            || given(fields.expected_last_message_id).is_some()
            || given(fields.scheduler).is_some()
    }

    /// Proposes what has waited for others.
    fn propose_waiting(&mut self, now: Timestamp) {
        while let Some(replica) = &mut self.replica
            && let Some(message) = replica.waiting.pop_front()
        {
            if self.depends(&message) {
                if let Some(replica) = &mut self.replica {
                    replica.waiting.push_front(message);
                }
                return;
            }
            self.propose_now(message, now);
        }
    }

    /// Stores a message that the copies have agreed on. Its publisher is answered where the stream is led.
    pub fn apply_agreed(&mut self, agreed: &Agreed, now: Timestamp) -> Applied {
        let applied = self.store_agreed(agreed, now);
        if let Some(replica) = &mut self.replica
            && applied != Applied::Known
        {
            replica.landed();
            replica.failed += u64::from(applied == Applied::Refused);
        }
        // It is durable in the log that the copies share.
        self.committed(self.last_sequence);
        self.propose_waiting(now);
        self.settle(now);
        applied
    }

    fn store_agreed(&mut self, agreed: &Agreed, now: Timestamp) -> Applied {
        let Some(replica) = &self.replica else { return Applied::Mismatch };
        let (leads, failed) = (replica.leads, replica.failed);
        if let Some(error) = self.write_error.clone() {
            return Applied::Failed(error);
        }
        let next = self.last_sequence.get().saturating_add(failed);
        if agreed.after < next {
            return Applied::Known;
        }
        if agreed.after > next {
            // An empty copy begins where the others do.
            let first = StreamSequence::new(agreed.after.saturating_sub(failed)).next();
            if self.store.fast_state().messages > 0 || self.store.compact(first).is_err() {
                return Applied::Mismatch;
            }
            self.drain_store();
            self.last_sequence = first.previous();
        }
        let sequence = self.last_sequence.next();
        if agreed.is_skip() {
            return match self.store.skip(sequence, now) {
                Ok(sequence) => {
                    self.last_sequence = sequence;
                    self.drain_store();
                    Applied::Stored(sequence)
                }
                Err(error) => self.failed_to_apply(error),
            };
        }
        let proposal = Proposal {
            subject: self.transformed(agreed.subject.clone()),
            reply: if leads { agreed.reply.clone() } else { Bytes::new() },
            header: agreed.header.clone(),
            payload: agreed.payload.clone(),
            trusted: true,
        };
        let fields = PublishHeaders::parse(&proposal.header);
        if let Err(error) = self.check_last_message_id(&fields) {
            return self.refuse_agreed(&proposal, error);
        }
        let republish = if leads { self.republish_destination(&proposal.subject) } else { None };
        // It was read before it was proposed.
        let (ttl, header) = self
            .time_to_live(&fields, &proposal.header)
            .unwrap_or((crate::types::MessageTtl::Unset, proposal.header.clone()));
        let message = NewMessage {
            subject: &proposal.subject,
            header: &header,
            payload: &proposal.payload,
            ttl,
        };
        // Whoever proposed it has looked at the limits.
        let check = DiscardNewCheck::Skip;
        let stored =
            match self.store.store_raw_message(message, sequence, agreed.timestamp, check, now) {
                Ok(stored) => stored,
                Err(
                    error @ (StoreError::MaxMessages
                    | StoreError::MaxBytes
                    | StoreError::MaxMessagesPerSubject
                    | StoreError::MessageTooLarge),
                ) => {
                    self.drain_store();
                    return self.refuse_agreed(&proposal, ErrorKind::StreamStoreFailed.with(error));
                }
                Err(error) => return self.failed_to_apply(error),
            };
        self.last_sequence = stored.sequence;
        let what_follows = Consequences::of(&fields);
        self.remember(what_follows.message_id, stored.sequence, stored.timestamp);
        self.drain_store();
        self.outbox.stored(stored.sequence, proposal.subject.clone());
        if let Err(error) = self.roll_up(&proposal.subject, &what_follows, 1) {
            return self.failed_to_apply(error);
        }
        if let Some((destination, last)) = republish {
            let message = self.republished(destination, last, &proposal, &header, &stored);
            self.outbox.hold(self.last_sequence, message, OnFailure::Drop);
        }
        self.acknowledge(&proposal, stored.sequence, Member::No, now);
        Applied::Stored(stored.sequence)
    }

    fn refuse_agreed(&mut self, proposal: &Proposal, error: ApiError) -> Applied {
        self.refuse(&proposal.reply, error);
        Applied::Refused
    }

    fn failed_to_apply(&mut self, error: StoreError) -> Applied {
        self.store_failed(error.clone());
        Applied::Failed(error)
    }

    /// Has the copies remove a message that nobody needs any more.
    pub(super) fn propose_removal(&mut self, sequence: StreamSequence) {
        if let Some(replica) = &mut self.replica
            && replica.leads
            && replica.removing.insert(sequence)
        {
            self.outbox.push(StreamEffect::ProposeRemoval { sequence });
        }
    }

    /// The copies have agreed that a message is removed. Whether it was there.
    ///
    /// # Errors
    /// Those of the store.
    pub fn remove_agreed(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<bool> {
        if let Some(replica) = &mut self.replica {
            replica.removing.remove(&sequence);
        }
        self.remove(sequence, now)
    }

    /// The state that a snapshot of the copies has.
    ///
    /// # Errors
    /// Those of the store.
    pub fn agreed_state(&mut self) -> StoreResult<Vec<u8>> {
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
        self.store.encoded_state(failed)
    }

    /// Goes back to a snapshot: what the log has behind it is applied again.
    ///
    /// # Errors
    /// Those of the store.
    pub fn go_back_to(&mut self, state: &ReplicatedState, now: Timestamp) -> StoreResult<()> {
        if let Some(replica) = &mut self.replica {
            replica.failed = state.failed;
        }
        if self.last_sequence > state.last {
            self.store.truncate(state.last, now)?;
            self.drain_store();
            self.last_sequence = self.store.fast_state().last_seq;
        }
        self.recover_ids(now);
        Ok(())
    }

    /// Takes over what a snapshot says is gone. What is missing then, another copy has: returns the first of
    /// these sequences, if there are any.
    ///
    /// # Errors
    /// Those of the store.
    pub fn follow_snapshot(
        &mut self,
        state: &ReplicatedState,
        now: Timestamp,
    ) -> StoreResult<Option<StreamSequence>> {
        if let Some(replica) = &mut self.replica {
            replica.failed = state.failed;
        }
        if self.store.fast_state().first_seq < state.first {
            self.store.compact(state.first)?;
        }
        self.store.sync_deleted(&state.deleted)?;
        self.drain_store();
        self.last_sequence = self.last_sequence.max(self.store.fast_state().last_seq);
        self.committed(self.last_sequence);
        self.settle(now);
        Ok((self.last_sequence < state.last).then(|| self.last_sequence.next()))
    }

    /// Stores what another copy has sent of what is missing here.
    ///
    /// # Errors
    /// Those of the store; a sequence that is not the next one.
    pub fn fill(&mut self, agreed: &Agreed, now: Timestamp) -> StoreResult<()> {
        // Here the place is the sequence itself.
        let sequence = StreamSequence::new(agreed.after);
        if sequence <= self.last_sequence {
            return Ok(());
        }
        if sequence != self.last_sequence.next() {
            if self.store.fast_state().messages > 0 {
                return Err(StoreError::SequenceMismatch);
            }
            self.store.compact(sequence)?;
        }
        if agreed.is_skip() {
            self.store.skip(sequence, now)?;
        } else {
            let fields = PublishHeaders::parse(&agreed.header);
            let ttl = rules::ttl(&fields).unwrap_or_default();
            let message = NewMessage {
                subject: &agreed.subject,
                header: &agreed.header,
                payload: &agreed.payload,
                ttl,
            };
            let check = DiscardNewCheck::Skip;
            self.store.store_raw_message(message, sequence, agreed.timestamp, check, now)?;
            self.outbox.stored(sequence, agreed.subject.clone());
        }
        self.last_sequence = sequence;
        self.drain_store();
        self.committed(sequence);
        Ok(())
    }

    /// Passes over sequences that other copies have no messages for.
    ///
    /// # Errors
    /// Those of the store.
    pub fn fill_gap(&mut self, first: u64, count: u64, now: Timestamp) -> StoreResult<()> {
        let next = self.last_sequence.next().get();
        let end = first.saturating_add(count);
        if end <= next {
            return Ok(());
        }
        if first > next {
            return Err(StoreError::SequenceMismatch);
        }
        self.store.skip_many(StreamSequence::new(next), end - next, now)?;
        self.last_sequence = StreamSequence::new(end - 1);
        self.drain_store();
        self.committed(self.last_sequence);
        Ok(())
    }
}
