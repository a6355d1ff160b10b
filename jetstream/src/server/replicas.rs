//! Streams of which other servers have copies: the cluster has them agree on what is done, and drives these
//! copies with it (spec 08b §6).

use super::held::{Awaited, HeldAnswer};
use super::{JetStream, Outside};
use crate::api::responses::ClusterInfo;
use crate::api::subjects::{Call, StreamCall};
use crate::api_error::{ApiError, ErrorKind};
use crate::consumers::ConsumerOp;
use crate::deletes::ReplicatedState;
use crate::error::{StoreError, StoreResult};
use crate::filter::SubjectFilter;
use crate::message::StoredMessage;
use crate::store::{Lookup, PurgeRequest};
use crate::stream::{Agreed, Applied};
use crate::time::Timestamp;
use crate::types::{StreamSequence, StreamState};
use bytes::Bytes;

/// What the copies of a stream or consumer are to agree on.
#[derive(Clone, Debug, PartialEq)]
pub enum Proposal {
    /// A message.
    Message(Box<Agreed>),
    /// That a message is removed which nobody needs.
    Removal(StreamSequence),
    /// That sequences have no messages: the first, and how many.
    Gap(u64, u64),
    /// What a consumer does.
    Consumer(ConsumerOp),
    /// That a consumer is deleted which nobody uses.
    Unused,
}

impl JetStream {
    /// What a stream or consumer wants its copies to agree on, the oldest first.
    pub fn take_proposal(&mut self) -> Option<(u64, Proposal)> {
        self.proposals.pop_front()
    }

    /// A mark of [`mark_stream`](JetStream::mark_stream) that was reached.
    pub fn take_reached(&mut self) -> Option<u64> {
        self.reached.pop_front()
    }

    /// Has this server serve the publishers of a stream, or not any more.
    pub fn lead_stream(&mut self, id: u64, leads: bool, now: Timestamp, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.stream.leads() == leads {
            return;
        }
        entry.stream.set_leads(leads, now);
        if !leads {
            // Mirrors and sources ask whoever leads now for others.
            let is_direct = |id: &u64| {
                self.consumers.get(id).is_some_and(|entry| entry.consumer.config().direct)
            };
            let consumers = entry.consumers.values().copied();
            for consumer in consumers.filter(is_direct).collect::<Vec<_>>() {
                self.remove_consumer(consumer, now, out);
            }
        }
        self.update_subscriptions(id, out);
        self.pump_stream(id, now, out);
    }

    /// Whether this server serves the publishers of a stream.
    pub fn leads_stream(&self, id: u64) -> bool {
        self.streams.get(&id).is_some_and(|entry| entry.stream.leads())
    }

    /// Makes a stream one of several copies, or the only one. `state` is that of the last snapshot: what the
    /// copies have agreed on since is applied again.
    ///
    /// # Errors
    /// Those of its store.
    pub fn replicate_stream(
        &mut self,
        id: u64,
        state: Option<&ReplicatedState>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> StoreResult<()> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        entry.stream.replicate(0);
        if let Some(state) = state {
            entry.stream.go_back_to(state, now)?;
        }
        self.update_subscriptions(id, out);
        self.pump_stream(id, now, out);
        Ok(())
    }

    /// The stream has no other copies any more.
    pub fn release_replica(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.stand_alone();
            entry.stream.start(now);
            self.mark_dirty(id);
            self.update_subscriptions(id, out);
            self.pump_stream(id, now, out);
        }
    }

    /// Whether something that was agreed on can be applied to a stream now: another thread may have its store,
    /// or consumers have not heard of all yet.
    pub fn can_apply(&self, id: u64) -> bool {
        let busy = |entry: &super::StreamEntry| {
            entry.rests() || entry.meanwhile.is_some() || entry.stream.has_rollup()
        };
        !self.streams.get(&id).is_some_and(busy)
    }

    /// Applies a message that the copies of a stream have agreed on.
    pub fn apply_agreed(
        &mut self,
        id: u64,
        agreed: &Agreed,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Applied {
        let Some(entry) = self.streams.get_mut(&id) else { return Applied::Known };
        let applied = entry.stream.apply_agreed(agreed, now);
        self.pump_stream(id, now, out);
        applied
    }

    /// Removes a message, which is overwritten if `erase` is set. Whether it was there.
    ///
    /// # Errors
    /// Those of a request to delete a message.
    pub fn remove_agreed(
        &mut self,
        id: u64,
        sequence: StreamSequence,
        erase: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(), ApiError> {
        let mut random = erase.then(|| (self.secrets)());
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        let removed = match &mut random {
            Some(random) => {
                let removed = entry.stream.store().erase(sequence, &mut **random);
                entry.stream.end_delete(sequence, removed, now)
            }
            None => {
                let removed = entry.stream.remove_agreed(sequence, now);
                entry.stream.end_delete(sequence, removed, now)
            }
        };
        self.pump_stream(id, now, out);
        removed
    }

    /// Whether a stream may be purged by clients, or a message of it deleted.
    ///
    /// # Errors
    /// What speaks against it.
    pub fn check_removal(&self, id: u64, purge: Option<&PurgeRequest>) -> Result<(), ApiError> {
        let entry = self.streams.get(&id).ok_or(ErrorKind::StreamNotFound)?;
        match purge {
            Some(purge) => entry.stream.check_purge(purge),
            None => entry.stream.check_delete(),
        }
    }

    /// Purges a stream as the copies have agreed; returns how many messages that removed.
    ///
    /// # Errors
    /// Those of a request to purge a stream.
    pub fn purge_agreed(
        &mut self,
        id: u64,
        request: PurgeRequest,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<u64, ApiError> {
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        let purged = entry.stream.purge(request, now);
        self.pump_stream(id, now, out);
        purged
    }

    /// The state of a stream for a snapshot. It may take the place of what was agreed on once `mark` is reached:
    /// then the stream's own files have all of it.
    ///
    /// # Errors
    /// Those of its store.
    pub fn mark_stream(
        &mut self,
        id: u64,
        mark: u64,
        out: &mut dyn Outside,
    ) -> StoreResult<Vec<u8>> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        let state = entry.stream.agreed_state()?;
        let call = Call::Stream { stream: "", call: StreamCall::Purge };
        let answer = HeldAnswer::new(&call, "", Bytes::new(), Vec::new()).into_mark(mark);
        self.hold(Awaited::Stream(id), answer, out);
        Ok(state)
    }

    /// Takes over a snapshot of the stream; the first sequence that this copy lacks then.
    ///
    /// # Errors
    /// Those of its store.
    pub fn follow_snapshot(
        &mut self,
        id: u64,
        state: &ReplicatedState,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> StoreResult<Option<StreamSequence>> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        let missing = entry.stream.follow_snapshot(state, now);
        self.pump_stream(id, now, out);
        missing
    }

    /// Stores a message that this copy lacks, or passes over sequences that have none.
    ///
    /// # Errors
    /// Those of its store.
    pub fn fill_stream(
        &mut self,
        id: u64,
        missing: &Missing,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> StoreResult<()> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        let filled = match missing {
            Missing::Message(agreed) => entry.stream.fill(agreed, now),
            Missing::Gap { first, count } => entry.stream.fill_gap(*first, *count, now),
        };
        self.pump_stream(id, now, out);
        filled
    }

    /// The next message from a sequence on, for a copy that lacks it; or the last sequence that was looked at.
    ///
    /// # Errors
    /// Those of its store.
    pub fn next_of_stream(&mut self, id: u64, from: StreamSequence) -> StoreResult<Lookup> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        entry.stream.store().load_next(&SubjectFilter::All, from)
    }

    /// Which servers have copies of a stream, for whoever asks about it.
    pub fn show_cluster(&mut self, id: u64, cluster: ClusterInfo) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.cluster = Some(Box::new(cluster));
        }
    }

    /// What a stream holds.
    pub fn state_of_stream(&self, id: u64) -> Option<StreamState> {
        self.streams.get(&id).map(|entry| entry.stream.state())
    }
}

/// What a copy lacks.
#[derive(Clone, Debug, PartialEq)]
pub enum Missing {
    /// A message; `after` is its own sequence here.
    Message(Box<Agreed>),
    /// Sequences without messages.
    Gap {
        /// The first of them.
        first: u64,
        /// How many.
        count: u64,
    },
}

impl Missing {
    /// A message as another copy gets it.
    pub fn of(message: &StoredMessage) -> Missing {
        let agreed = Agreed {
            after: message.sequence().get(),
            timestamp: message.timestamp(),
            subject: message.subject_bytes(),
            reply: Bytes::new(),
            header: Bytes::copy_from_slice(message.header()),
            payload: Bytes::copy_from_slice(message.payload()),
            from_mirror: false,
        };
        Missing::Message(Box::new(agreed))
    }
}
