//! The calls by which a cluster drives the replicas of streams on this server (spec 08b §6 to §9).
//!
//! The cluster takes a leader's proposals ([`JetStream::take_proposers`]), and applies committed entries to
//! [`JetStream::replica`] while [`JetStream::can_apply`], with [`JetStream::end_applying`] after each run.

use super::beside::Cost;
use super::held::{Awaited, HeldAnswer};
use super::{JetStream, Outside, TaskNews, Unit};
use crate::api::subjects::{Call, StreamCall};
use crate::api_error::{ApiError, ErrorKind};
use crate::config::StorageType;
use crate::deletes::ReplicatedState;
use crate::error::{StoreError, StoreResult};
use crate::store::{Access, PurgeRequest, Scrubbed, Store};
use crate::stream::{Demand, NotApplied, PurgedStore, QueueLimits, Repairs, Standing, Stream};
use crate::time::Timestamp;
use crate::types::{StreamSequence, StreamState};
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};

/// The engine's pending output for the cluster layer.
#[derive(Default)]
pub(super) struct ForCluster {
    /// Streams and consumers with proposals.
    pub proposers: BTreeSet<u64>,
    /// Inactive consumers.
    pub unused: VecDeque<u64>,
    /// Marks of streams, and whether the stream's files are durable up to the mark.
    pub marks: VecDeque<(u64, bool)>,
    /// Streams whose committed purge has ended, and how many messages it removed.
    pub purged: VecDeque<(u64, StoreResult<u64>)>,
    /// The results of other tasks.
    pub tasks: VecDeque<TaskNews>,
    /// The outcome of [`JetStream::start_scrub`].
    pub scrubbed: Option<StoreResult<Option<Scrubbed>>>,
}

/// The result of a task that has changed a replica.
pub(super) enum Changed {
    /// A committed removal was applied.
    Message(StreamSequence, StoreResult<bool>),
    /// The messages that a snapshot does not have were removed.
    Absent(ReplicatedState, StoreResult<()>),
    /// So many lost messages were put back.
    Repaired(StoreResult<u64>),
}

impl JetStream {
    /// Whether there are proposers, inactive consumers, marks, finished purges or results of tasks to take.
    pub fn has_news_for_cluster(&self) -> bool {
        let ForCluster { proposers, unused, marks, purged, tasks, .. } = &self.for_cluster;
        !(proposers.is_empty()
            && unused.is_empty()
            && marks.is_empty()
            && purged.is_empty()
            && tasks.is_empty())
    }

    /// The streams and consumers that have new proposals since the last call.
    pub fn take_proposers(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.for_cluster.proposers)
    }

    /// A consumer that has been inactive for too long. The meta group deletes it.
    pub fn take_unused(&mut self) -> Option<u64> {
        self.for_cluster.unused.pop_front()
    }

    /// A mark of [`JetStream::mark_stream`], and whether the stream's files have everything up to it.
    pub fn take_reached(&mut self) -> Option<(u64, bool)> {
        self.for_cluster.marks.pop_front()
    }

    /// A stream whose [`JetStream::purge_agreed`] has ended, and how many messages that removed.
    pub fn take_purged(&mut self) -> Option<(u64, StoreResult<u64>)> {
        self.for_cluster.purged.pop_front()
    }

    /// The outcome of [`JetStream::start_scrub`], once.
    pub fn take_scrubbed(&mut self) -> Option<StoreResult<Option<Scrubbed>>> {
        self.for_cluster.scrubbed.take()
    }

    /// Tells the cluster that it can repeat the change of a stream's assignment, or of one of its consumers.
    pub(super) fn tell_ready(&mut self, stream: u64) {
        if let Some(Unit { account, name, .. }) = self.streams.get(&stream) {
            self.for_cluster.tasks.push_back(TaskNews::Ready(account.clone(), name.clone()));
        }
    }

    /// A stream, to read its state.
    pub fn stream(&self, id: u64) -> Option<&Stream> {
        self.streams.get(&id).map(|entry| &entry.stream)
    }

    /// A stream, to take its proposals or to apply committed entries.
    pub fn replica(&mut self, id: u64) -> Option<&mut Stream> {
        self.streams.get_mut(&id).map(|entry| &mut entry.stream)
    }

    /// Starts or stops serving the publishers of a stream.
    pub fn lead_stream(&mut self, id: u64, leads: bool, now: Timestamp, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.stream.leads() == leads {
            return;
        }
        entry.stream.set_leads(leads, now);
        if leads {
            // The last leader may have stopped before it removed the messages that consumers had acknowledged.
            let last = entry.stream.last_sequence();
            entry.stream.request_review(StreamSequence::ZERO, last);
        } else {
            // Mirrors and sources ask the next leader for new consumers.
            for consumer in entry.direct_consumers.clone() {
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

    /// The queue limits of a stream's leader: the operator's settings, or else the defaults.
    pub(super) fn queue_limits(&self) -> QueueLimits {
        let (usual, settings) = (QueueLimits::default(), &self.settings);
        let or = |set: u64, usual: u64| if set == 0 { usual } else { set };
        QueueLimits {
            messages: or(settings.max_buffered_messages, usual.messages),
            bytes: or(settings.max_buffered_bytes, usual.bytes),
        }
    }

    /// Makes an unreplicated stream a replica that does not lead yet. Does nothing to a replica.
    ///
    /// # Errors
    /// When syncing its store fails.
    pub fn replicate_stream(
        &mut self,
        id: u64,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> StoreResult<()> {
        let limits = self.queue_limits();
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        if entry.stream.is_replicated() {
            return Ok(());
        }
        // No log has these messages, and their acknowledgements may still wait for the disk.
        entry.stream.sync()?;
        entry.stream.replicate(limits, now);
        self.update_subscriptions(id, out);
        self.pump_stream(id, now, out);
        Ok(())
    }

    /// Starts a task that syncs an unreplicated stream in files, which becomes a replica as soon as that is done. Returns
    /// whether it did; [`TaskNews::Ready`] then follows. An error shows in [`JetStream::replicate_stream`].
    pub fn replicates_beside(&mut self, id: u64) -> bool {
        let must_sync = |stream: &Stream| {
            !stream.is_replicated()
                && stream.config().storage == StorageType::File
                && stream.write_error().is_none()
        };
        let replicate = move |engine: &mut JetStream, _, now, out: &mut dyn Outside| {
            let _ = engine.replicate_stream(id, now, out);
            engine.tell_ready(id);
        };
        self.stream(id).is_some_and(must_sync)
            && self.with_lent_store_at(Cost::Waits, id, |store| store.sync(), replicate)
    }

    /// Starts a task that syncs a stream in files and, if that succeeds, runs `then`. Returns whether it did;
    /// [`TaskNews::Ready`] then follows. The store keeps an error.
    pub fn syncs_beside(&mut self, id: u64, then: impl FnOnce() + Send + 'static) -> bool {
        let sync = move |store: &mut dyn Store| _ = store.sync().map(|_| then());
        self.stream(id).is_some_and(|stream| stream.config().storage == StorageType::File)
            && self.with_lent_store_at(Cost::Waits, id, sync, move |engine, (), _, _| {
                engine.tell_ready(id);
            })
    }

    /// Starts a task that writes to a stream's directory; [`TaskNews::Saved`] follows with `mark` and its result. False
    /// while the store is busy.
    pub fn write_for_stream(
        &mut self,
        id: u64,
        mark: u64,
        write: impl FnOnce() -> bool + Send + 'static,
    ) -> bool {
        self.with_lent_store_at(
            Cost::Waits,
            id,
            |_| write(),
            move |engine, is_written, _, _| {
                engine.for_cluster.tasks.push_back(TaskNews::Saved(mark, is_written));
            },
        )
    }

    /// Starts a task that repairs a replica; [`JetStream::take_repaired`] has the result once the stream
    /// [`can_apply`](JetStream::can_apply). Must be called only while it can.
    pub fn repair_beside(&mut self, id: u64, repairs: Repairs) {
        let repair = move |store: &mut dyn Store| (repairs.apply_to(store), repairs);
        self.with_lent_store(id, repair, move |engine, (result, repairs), _, _| {
            if let Some(entry) = engine.streams.get_mut(&id) {
                entry.stream.repaired(&repairs, &result);
                entry.changed = Some(Box::new(Changed::Repaired(result)));
            }
        });
    }

    /// How many messages the task of [`JetStream::repair_beside`] has put back.
    ///
    /// # Errors
    /// Those of the store.
    pub fn take_repaired(&mut self, id: u64) -> StoreResult<u64> {
        match self.streams.get_mut(&id).and_then(|entry| entry.changed.take()).map(|done| *done) {
            Some(Changed::Repaired(result)) => result,
            _ => Ok(0),
        }
    }

    /// Makes a replica an unreplicated stream.
    pub fn release_replica(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.stand_alone();
            entry.stream.start(now);
            self.mark_dirty(id);
            self.update_subscriptions(id, out);
            self.wake_waiting(id);
            self.pump_stream(id, now, out);
            // The removals that were proposed or left to a review have ended with the log.
            self.release_opened(id, now, out);
        }
    }

    /// Sets a replica's standing, which pauses or resumes its consumers and direct gets.
    pub fn set_standing(&mut self, id: u64, standing: Standing, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let before = entry.stream.standing();
        entry.stream.set_standing(standing);
        if before.is_current != standing.is_current {
            self.update_direct_subscriptions(id, out);
        }
        if standing.is_consistent && !before.is_consistent {
            self.wake_waiting(id);
        }
    }

    /// The number of consumers of a stream on this server, without those that mirrors and sources read with.
    pub fn hosted_consumers(&self, id: u64) -> usize {
        self.streams.get(&id).map_or(0, Unit::public_count)
    }

    /// Whether committed entries can be applied to a stream now. They cannot while another thread has its store,
    /// or while work that an earlier entry began is unfinished.
    pub fn can_apply(&self, id: u64) -> bool {
        let is_busy =
            |entry: &Unit| entry.rests() || entry.stream.has_more() || entry.stream.has_rollup();
        !self.streams.get(&id).is_some_and(is_busy)
    }

    /// Carries out the effects of the entries applied to a stream: acknowledgements, deliveries, proposals.
    pub fn end_applying(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id).filter(|entry| !entry.is_lent()) else {
            return;
        };
        entry.stream.end_applying(now);
        self.pump_stream(id, now, out);
        self.wake_waiting(id);
    }

    /// Applies a committed removal, which overwrites the message if `erase` is set. Returns the answer for the
    /// client that asked for it. A removal that waits for the disk is left to a task: the result is then `None`, and
    /// the call must be repeated once the stream [`can_apply`](JetStream::can_apply).
    ///
    /// # Errors
    /// When the store fails.
    pub fn remove_agreed(
        &mut self,
        id: u64,
        sequence: StreamSequence,
        erase: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<Option<Result<(), ApiError>>, NotApplied> {
        if !erase && self.awaits_prefetch(id, Access::Remove(sequence), now, out) {
            return Ok(None);
        }
        let Some(entry) = self.streams.get_mut(&id) else {
            return Ok(Some(Err(ErrorKind::StreamNotFound.into())));
        };
        let stream = &mut entry.stream;
        let in_files = stream.config().storage == StorageType::File;
        let waits = in_files && (erase || stream.store().removal_waits());
        let removed = match (stream.begin_removal(sequence), entry.changed.take().map(|done| *done))
        {
            (false, _) => Err(StoreError::Eof),
            (true, Some(Changed::Message(done, removed))) if done == sequence => removed,
            (true, _) if waits => {
                self.remove_beside(id, sequence, erase, now, out);
                return Ok(None);
            }
            (true, _) if erase => stream.store().erase(sequence, &mut *(self.secrets)()),
            (true, _) => stream.store().remove(sequence),
        };
        match removed {
            Err(error) if error.is_passing() || matches!(error, StoreError::Io(_)) => {
                Err(stream.removal_failed(error))
            }
            removed => Ok(Some(stream.end_delete(sequence, removed, now))),
        }
    }

    /// Starts the task of [`JetStream::remove_agreed`], unless work of earlier entries is unfinished.
    fn remove_beside(
        &mut self,
        id: u64,
        sequence: StreamSequence,
        erase: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        self.end_applying(id, now, out);
        if !self.can_apply(id) {
            return;
        }
        let mut random = erase.then(|| (self.secrets)());
        self.remove_in_task(id, move |store| {
            let removed = match &mut random {
                Some(random) => store.erase(sequence, &mut **random),
                None => store.remove(sequence),
            };
            Changed::Message(sequence, removed)
        });
    }

    fn remove_in_task(
        &mut self,
        id: u64,
        remove: impl FnOnce(&mut dyn Store) -> Changed + Send + 'static,
    ) {
        self.with_lent_store(id, remove, move |engine, removed, _, _| {
            if let Some(entry) = engine.streams.get_mut(&id) {
                entry.changed = Some(Box::new(removed));
            }
        });
    }

    /// Has a replica take over a snapshot, see [`Stream::follow_snapshot`]. Slow removals are left to a task: the
    /// result is then `None`, and the call must be repeated. Must be called only while [`JetStream::can_apply`].
    pub fn follow_snapshot(
        &mut self,
        id: u64,
        state: &ReplicatedState,
        now: Timestamp,
    ) -> Option<StoreResult<()>> {
        let Some(entry) = self.streams.get_mut(&id) else { return Some(Err(StoreError::Closed)) };
        let first = entry.stream.state().first_seq.max(StreamSequence::new(1));
        let may_remove = first < state.first || !state.deleted.is_empty();
        let removed = match entry.changed.take().map(|done| *done) {
            Some(Changed::Absent(done, removed)) if done == *state => removed,
            _ if may_remove && entry.changes_slowly() => {
                let state = state.clone();
                self.remove_in_task(id, move |store| {
                    let removed = remove_absent(store, &state);
                    Changed::Absent(state, removed)
                });
                return None;
            }
            _ => remove_absent(entry.stream.store(), state),
        };
        Some(removed.map(|()| entry.stream.follow_snapshot(state, now)))
    }

    /// Whether clients may purge a stream, or delete one of its messages.
    ///
    /// # Errors
    /// When the stream's configuration forbids it.
    pub fn check_removal(&self, id: u64, purge: Option<&PurgeRequest>) -> Result<(), ApiError> {
        let entry = self.streams.get(&id).ok_or(ErrorKind::StreamNotFound)?;
        match purge {
            Some(purge) => entry.stream.check_purge(purge),
            None => entry.stream.check_delete(),
        }
    }

    /// Begins to apply a committed purge; another thread does it if the stream is large or in files.
    /// [`JetStream::take_purged`] reports its end. Must be called only while [`JetStream::can_apply`].
    ///
    /// # Errors
    /// When the store fails.
    pub fn purge_agreed(
        &mut self,
        id: u64,
        request: PurgeRequest,
        now: Timestamp,
    ) -> Result<(), NotApplied> {
        let Some(entry) = self.streams.get_mut(&id) else { return Ok(()) };
        entry.stream.begin_purge(now)?;
        if entry.changes_slowly() && self.purge_beside(id, &request) {
            return Ok(());
        }
        if let Some(entry) = self.streams.get_mut(&id) {
            let purged = PurgedStore::of(entry.stream.store(), &request);
            self.end_agreed_purge(id, request, purged, now);
        }
        Ok(())
    }

    pub(super) fn end_agreed_purge(
        &mut self,
        id: u64,
        request: PurgeRequest,
        purged: PurgedStore,
        now: Timestamp,
    ) {
        if let Some(entry) = self.streams.get_mut(&id) {
            let purged = entry.stream.purge_applied(request, purged, now);
            self.for_cluster.purged.push_back((id, purged));
        }
    }

    /// Returns the state of a stream for a snapshot, and starts a sync of its store. The snapshot may replace the
    /// log once [`JetStream::take_reached`] reports `mark`.
    ///
    /// # Errors
    /// When its store fails.
    pub fn mark_stream(
        &mut self,
        id: u64,
        mark: u64,
        out: &mut dyn Outside,
    ) -> StoreResult<Vec<u8>> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        let state = entry.stream.agreed_state(self.settings.snapshot_sources)?;
        self.hold_mark(id, mark, out);
        Ok(state)
    }

    /// Whether a replica's messages up to `last` would survive a power loss without its log. If not, starts a sync.
    pub fn sync_through(&mut self, id: u64, last: StreamSequence, out: &mut dyn Outside) -> bool {
        let Some(entry) = self.streams.get_mut(&id).filter(|entry| !entry.rests()) else {
            return false;
        };
        let last = last.min(entry.stream.last_sequence());
        if entry.stream.config().storage == StorageType::Memory
            || last.is_zero()
            || (!entry.is_new && entry.stream.store().durable_sequence() >= last)
        {
            return true;
        }
        if entry.answers.is_empty() {
            // No group has the id 0, so nobody waits for this mark.
            self.hold_mark(id, 0, out);
        }
        false
    }

    fn hold_mark(&mut self, id: u64, mark: u64, out: &mut dyn Outside) {
        let call = Call::Stream { stream: "", call: StreamCall::Purge };
        let answer = HeldAnswer::new(&call, "", Bytes::new(), Vec::new()).into_mark(mark);
        self.hold(Awaited::Stream(id), answer, out);
    }

    /// Runs one step of an interest or work-queue stream's review. Returns whether the next step can follow at once.
    pub fn review_part(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) -> bool {
        if !self.can_apply(id) {
            return false;
        }
        let next = self.stream(id).and_then(Stream::review_position);
        if next.is_some_and(|next| self.awaits_prefetch(id, Access::Read(next), now, out)) {
            return true;
        }
        let Some(Unit { stream, filters, consumers, .. }) = self.streams.get_mut(&id) else {
            return false;
        };
        let demand = |sequence, subject: &[u8]| {
            let mut demand = Demand::default();
            filters.matching(subject, |consumer| {
                let entry = consumers.get(&consumer);
                demand.is_taken = true;
                demand.is_needed |=
                    entry.is_some_and(|entry| entry.consumer.needs(sequence, subject));
            });
            demand
        };
        let goes_on = stream.review_part(!consumers.is_empty(), demand, now);
        self.pump_stream(id, now, out);
        goes_on
    }

    /// A stream's state.
    pub fn state_of_stream(&self, id: u64) -> Option<StreamState> {
        self.streams.get(&id).map(|entry| entry.stream.state())
    }
}

/// Removes the messages that a snapshot does not have.
fn remove_absent(store: &mut dyn Store, state: &ReplicatedState) -> StoreResult<()> {
    let own = store.fast_state();
    // The positions of sources come with a catch-up, so one sequence must be left to fetch.
    let needs_positions = own.last_seq < state.last && !store.config().sources.is_empty();
    let first = if needs_positions { state.first.min(state.last) } else { state.first };
    if own.first_seq.max(StreamSequence::new(1)) < first {
        store.compact(first)?;
    }
    store.sync_deleted(&state.deleted)
}
