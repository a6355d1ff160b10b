//! The stream engine: checks, stores and acknowledges published messages.
//!
//! ```
//! use jetstream_api::config::{StorageType, StreamConfig};
//! use jetstream_api::stream::config::{ConfigContext, validate};
//! use jetstream_store::memory::MemoryStore;
//! use jetstream_stream::{InboundMessage, Stream, StreamContext, StreamEffect};
//! use jetstream_util::time::Now;
//! let (name, storage) = ("ORDERS".into(), StorageType::Memory);
//! let requested = StreamConfig { name, storage, ..StreamConfig::default() };
//! let config = validate(&requested, &ConfigContext::default()).unwrap();
//! let store = Box::new(MemoryStore::new(config.clone()).unwrap());
//! let now = Now::from_seconds(1_700_000_000);
//! let mut stream = Stream::new(config, now.wall, store, StreamContext::default());
//! stream.start(now);
//!
//! let (subject, reply) = ("ORDERS".into(), "inbox".into());
//! let order = InboundMessage { subject, reply, ..InboundMessage::default() };
//! stream.start_publish(order, now);
//!
//! // The acknowledgement waits until the driver reports that the message is durable.
//! stream.committed(stream.last_sequence());
//! let reply = std::iter::from_fn(|| stream.poll_effect()).find_map(|effect| match effect {
//!     StreamEffect::Send(message) if message.subject == "inbox" => Some(message.payload),
//!     _ => None,
//! });
//! assert_eq!(reply.unwrap(), r#"{"stream":"ORDERS","seq":1}"#);
//! ```
//!
//! A [`Stream`] owns its store and all state that decides what is stored. The stream does no I/O of
//! its own. The driver of a stream
//! 1. creates the stream over a store with [`Stream::new`], then calls [`Stream::start`] and
//!    [`Stream::finish_batch`];
//! 2. passes published messages to [`Stream::start_publish`], deliveries for its mirror and sources
//!    to [`Stream::received`], and API requests to the corresponding methods;
//! 3. calls [`Stream::tick`] once [`Stream::next_deadline`] has passed;
//! 4. syncs the store periodically and passes the result to [`Stream::committed`], which releases
//!    the acknowledgements and other output held for those messages. A driver that does not wait
//!    for the disk passes [`Stream::last_sequence`] instead;
//! 5. drains [`Stream::poll_effect`] after each of these calls, and calls [`Stream::next_step`]
//!    while [`Stream::has_more`].
//!
//! Checking a message ([`Stream::check`]) is separate from storing it, so that a replicated stream
//! can commit a checked message through RAFT before applying it.
//!
//! A stream does not own its consumers: it reports stored and removed messages, and the driver
//! reports interest ([`Stream::set_interest`]) and acknowledgements ([`Stream::acknowledged`]).
//!
//! # Terms
//! * The *driver* is the code that owns a stream and performs its I/O. In the server, the driver is
//!   a shard.
//! * A *turn* is one call from the driver. Work that is too long for one turn is divided into
//!   *steps*.
//! * A *job* is slow disk work that the driver runs on another thread. In a work queue, a job is
//!   also a message that waits for a worker.
//! * A *marker* is the message that a stream stores when the last message of a subject expires.
//! * A *firing* is a message that a schedule produces.
//! * An *origin* is the stream from which a mirror or source copies messages.
//!
//! # Structure
//! [`Stream`] determines the order in which things happen. Each concern keeps its state in a
//! separate type, for example `AtomicBatches`, `MessageIds`, `EpochState` and `Leader`. Code that
//! needs several of these types borrows them through a short-lived view, for example `Checker`,
//! `Responder` and `StorageLimits`.

#![warn(unreachable_pub)]

mod ack;
mod advisory;
mod allowance;
mod apply;
mod batch;
mod check;
mod confirmations;
pub mod context;
mod counter;
mod decimal;
mod dedupe;
mod deferred_purges;
mod direct_get;
mod discards;
mod disk_use;
mod epochs;
mod findings;
mod following;
mod full_disk;
mod id_log;
mod incidents;
mod lookup;
mod message;
mod message_ids;
mod outbox;
mod prefetch;
mod quota;
mod removal;
mod replicated;
mod republish;
mod responder;
mod retention;
mod rules;
pub mod sourcing;
mod steps;
#[cfg(test)]
mod tests;
mod timed;
mod tracing;
mod transform;
mod update;
mod write_failure;

pub use advisory::Action;
pub use apply::StorePosition;
pub use check::{Proposal, Refusal, last_sequence_of};
pub use context::StreamContext;
pub use dedupe::{RecentIds, RemovedId};
pub use direct_get::{DirectGet, DirectRead, find_message};
pub use discards::DiscardedAtOpen;
pub use following::{FollowingMessages, read_following};
pub use incidents::{count_expired, loss_acceptance};
pub use message::{
    InboundMessage, Origin, OutboundMessage, PublishOutcome, StreamEffect, SubscriptionId,
};
pub use removal::PurgedStore;
pub use replicated::{
    ApplyError, BatchPosition, Change, Demand, QueueLimits, QueueReaders, Repairs, ReplicaStatus,
    ReplicatedMessage, Standby, StoreRules, StoreTail, Verdict,
};
pub use rules::stored_size;

use ack::AckWriter;
use apply::BatchMember;
use batch::{AtomicBatches, FastBatches, FastReply};
use bytes::Bytes;
use confirmations::HeldConfirmations;
use deferred_purges::DeferredPurges;
use discards::Discards;
use disk_use::DiskUse;
use epochs::EpochState;
use incidents::Incidents;
use jetstream_api::config::StreamConfig;
use jetstream_api::guarantees::Guarantees;
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_api::working_memory::WorkingMemory;
use jetstream_disk::DiskJob;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::lease::{StoreLease, StoreRef, StoreSlot};
use jetstream_util::clock::ClockStep;
use jetstream_util::flow::Flow;
use jetstream_util::random::Random;
use jetstream_util::time::{Instant, Now, Timestamp};
use lookup::WildcardLookup;
use message_ids::MessageIds;
use outbox::Outbox;
use prefetch::Prefetch;
use replicated::{QueuedMessage, Replication};
use republish::Republish;
use retention::{Copies, Interest};
use sourcing::Sourcing;
use std::ops::Range;
use std::sync::Arc;
use timed::TimerQueue;
use tracing::Trace;
use transform::InputTransform;
use write_failure::WriteFailure;

/// A stream on one server. The module doc gives the order of calls.
pub struct Stream {
    config: StreamConfig,
    /// Invariant: the server's default guarantees, with the overrides in `config`.
    guarantees: Guarantees,
    created: Timestamp,
    context: StreamContext,
    store: StoreSlot,
    outbox: Outbox,
    random: Random,
    ack: AckWriter,
    /// The last sequence assigned. Invariant: between calls, this equals the store's last sequence.
    last_sequence: StreamSequence,
    /// The timestamp that this run has last given to an unreplicated message.
    last_stamp: Timestamp,
    ids: MessageIds,
    interest: Interest,
    copies: Copies,
    /// Tracks whether a work queue proposes or syncs new messages at a steady rate.
    flow: Flow,
    /// Not part of `replication`, because held confirmations must survive a scale-down to one
    /// replica.
    confirmations: HeldConfirmations,
    transform: InputTransform,
    republish: Option<Republish>,
    atomic: AtomicBatches,
    fast: FastBatches,
    sourcing: Sourcing,
    epochs: EpochState,
    rollups: DeferredPurges,
    /// Bytes of messages removed since the stream was opened.
    removed_bytes: u64,
    discards: Discards,
    disk_use: DiskUse,
    timers: TimerQueue,
    /// The block that the next step waits for. This is separate from `lookup`, because a message of
    /// a batch may need a block after its lookup has finished.
    prefetch: Prefetch,
    lookup: WildcardLookup,
    trace: Trace,
    failure: WriteFailure,
    incidents: Incidents,
    replication: Replication,
    /// Set if this server is about to be elected, and already subscribes to the stream's subjects.
    standby: Option<Standby>,
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream")
            .field("account", &self.context.account)
            .field("name", &self.config.name)
            .field("last_sequence", &self.last_sequence)
            .finish_non_exhaustive()
    }
}

impl Stream {
    /// Creates a stream over a new or recovered store. The configuration must come from
    /// [`validate`](jetstream_api::stream::config::validate).
    pub fn new(
        config: StreamConfig,
        created: Timestamp,
        store: Box<dyn Store>,
        context: StreamContext,
    ) -> Self {
        let store = StoreSlot::Free(store);
        let state = store.fast_state();
        let durable = store.durable_sequence().max(state.last_seq);
        Stream {
            guarantees: context.guarantees.of_stream(&config),
            created,
            outbox: Outbox::new(durable),
            random: Random::new(context.seed),
            ack: AckWriter::new(&config.name, context.domain.as_deref()),
            last_sequence: state.last_seq,
            last_stamp: Timestamp::ZERO,
            ids: MessageIds::new(&config, &context),
            interest: Interest::default(),
            copies: Copies::default(),
            flow: Flow::default(),
            confirmations: HeldConfirmations::new(&context.memory),
            transform: InputTransform::of(&config),
            republish: Republish::of(&config),
            atomic: AtomicBatches::default(),
            fast: FastBatches::default(),
            sourcing: Sourcing::default(),
            epochs: EpochState::new(store.peek(|store| store.epochs()), context.is_clustered),
            rollups: DeferredPurges::default(),
            removed_bytes: 0,
            discards: Discards::default(),
            disk_use: DiskUse::default(),
            timers: TimerQueue::default(),
            prefetch: Prefetch::default(),
            lookup: WildcardLookup::default(),
            trace: Trace::default(),
            failure: WriteFailure::default(),
            incidents: Incidents::default(),
            replication: Replication::default(),
            standby: None,
            config,
            context,
            store,
        }
    }

    /// Starts the work of an unreplicated stream: remembers the ids of recent messages, and sets up
    /// mirror and sources.
    pub fn start(&mut self, now: Now) {
        self.discards.forget_opening();
        self.start_id_recovery(now);
        self.start_epoch(now);
        if let Err(error) = self.end_fired_schedules() {
            self.start_failed(error);
        }
        self.start_sourcing(now);
        self.settle(now);
    }

    /// Skips the sequences up to `last`, whose messages may have been lost in a power failure.
    pub fn skip_lost(&mut self, last: StreamSequence, now: Now) {
        let stored = self.last_sequence;
        if last <= stored || self.write_error().is_some() {
            return;
        }
        self.outbox.warn(format!(
            "JetStream stream '{} > {}' may have lost unsynced messages after sequence {stored}, \
             and goes on after {last}",
            self.context.account, self.config.name
        ));
        if let Err(error) = self.skip_to(last, now) {
            self.store_failed(error.into_lasting());
        }
    }

    /// Skips the sequences after the stream's end that consumers have `delivered`, and reports
    /// their loss. A mirror fetches those messages again instead.
    pub fn skip_delivered(&mut self, delivered: impl Iterator<Item = StreamSequence>, now: Now) {
        // A consumer's state from a Go server has no checksum. A corrupt state must not exhaust the
        // sequence numbers.
        const MAX_GAP: u64 = 1 << 40;

        if self.config.mirror.is_some() || self.write_error().is_some() {
            return;
        }
        let stored = self.last_sequence.get();
        let lost = delivered.filter(|it| (1..=MAX_GAP).contains(&it.get().saturating_sub(stored)));
        let Some(last) = lost.max() else { return };

        self.record_unreadable(last.get() - stored, stored + 1, last.get());
        if let Err(error) = self.skip_to(last, now) {
            self.store_failed(error.into_lasting());
        }
    }

    /// Reads the ids of recent messages, and logs a warning if the read fails.
    fn start_id_recovery(&mut self, now: Now) {
        if let Err(error) = self.ids.recover(
            &mut self.store,
            &self.config,
            &self.context,
            self.last_sequence,
            now.wall,
        ) {
            let label = self.context.label(&self.config);
            self.outbox.warn(format!("Stream {label} cannot check message ids for now: {error}"));
        }
    }

    /// Supplies message ids that have already been read, so that [`Stream::start`] need not read
    /// the messages.
    pub fn set_recent_ids(&mut self, ids: Option<Box<RecentIds>>) {
        self.ids.preload(ids);
    }

    /// The positions of all remembered ids, for [`Stream::removed_ids`].
    pub fn id_positions(&self) -> Range<u64> {
        self.ids.recent().positions()
    }

    /// Takes a bounded number of `positions`, and returns the ids at those positions whose messages
    /// have been removed. A replica that copies the store up to `last` cannot read those ids from
    /// the messages.
    pub fn removed_ids(
        &mut self,
        positions: &mut Range<u64>,
        last: StreamSequence,
    ) -> Vec<RemovedId> {
        self.ids.recent().removed_ids(&mut self.store, positions, last)
    }

    /// Remembers the ids from another replica's [`Stream::removed_ids`], except ids that later
    /// messages have used.
    pub fn import_ids(&mut self, ids: Vec<RemovedId>) {
        let digests = self.ids.recent_mut().import_ids(ids);
        self.store.notify(move |store| store.import_removed_ids(digests));
    }

    /// Handles a message published on one of the stream's subjects, without waiting for the disk or
    /// other slow work. If [`awaited`](Stream::awaited) then returns a job, the driver must run the
    /// job and call [`next_step`](Stream::next_step) before any other method.
    pub fn start_publish(&mut self, mut message: InboundMessage, now: Now) -> PublishOutcome {
        if let Some(mut header) = headers::without_status(&message.header) {
            // Remove the trace destination too. A message with a status line is not traced, so that
            // destination has not been checked.
            headers::remove(&mut header, "Nats-Trace-Dest");
            message.header = header.into();
        }
        let published = if self.is_replicated() {
            self.admit(QueuedMessage { message, link: None, cause: None }, now)
        } else {
            self.take_in(message, now)
        };
        self.settle(now);
        published
    }

    fn take_in(&mut self, message: InboundMessage, now: Now) -> PublishOutcome {
        let fast = FastReply::of(&message.reply, &message.header);
        if !message.header.is_empty() {
            let fields = PublishHeaders::parse(&message.header);
            if fast.is_none()
                && let Some(id) = given(fields.batch_id)
            {
                let id = message.header.slice_ref(id);
                return self.publish_atomic(message, id, now);
            }
            if self.lookup.start(&fields, &self.store) {
                self.lookup.suspend(message);
                return PublishOutcome::Staged;
            }
        }
        match fast {
            Some(fast) => self.publish_fast(message, fast, now),
            None => self.publish_single(message, now),
        }
    }

    /// The disk job that must run before an atomic batch can be stored.
    pub fn awaited(&self) -> Option<Arc<DiskJob>> {
        self.atomic.awaited()
    }

    /// Handles a message that is not part of a batch.
    fn publish_single(&mut self, message: InboundMessage, now: Now) -> PublishOutcome {
        let subject = message.subject.clone();
        let reply = message.reply.clone();
        match self.check(message, now) {
            Ok(proposal) => {
                self.store_or_propose(proposal, subject, StorePosition::Next, BatchMember::No, now)
            }
            Err(refusal) => self.responder().reply_with_refusal(&reply, refusal),
        }
    }

    /// Sends status 429 for a message dropped because the stream's queue was full, even with
    /// `no_ack`.
    pub fn dropped(&mut self, reply: &Bytes) {
        self.responder().report_dropped(reply);
    }

    /// Records that all messages up to `durable` survive a power loss, and releases the output held
    /// for them.
    pub fn committed(&mut self, durable: StreamSequence) {
        self.outbox.committed(durable);
        self.atomic.durable(durable);
        self.subscribe_when_saved();
    }

    /// How many messages wait for [`committed`](Stream::committed).
    pub fn pending_acks(&self) -> usize {
        self.outbox.held()
    }

    /// Whether any reply waits for [`committed`](Stream::committed).
    pub fn has_pending_replies(&self) -> bool {
        self.outbox.is_holding()
    }

    /// Takes the next effect that is not held back.
    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        self.outbox.poll()
    }

    /// Returns the time at which [`tick`](Stream::tick) is next due, if any.
    pub fn next_deadline(&self, now: Now) -> Option<Instant> {
        [self.store.next_deadline(now), self.own_deadline(now)].into_iter().flatten().min()
    }

    /// Returns the time at which [`tick_own`](Stream::tick_own) is next due, if any.
    pub fn own_deadline(&self, now: Now) -> Option<Instant> {
        [
            self.ids.recent().next_deadline().map(|expiry| now.instant_of(expiry)),
            self.atomic.next_deadline(),
            self.fast.next_deadline(),
            self.sourcing.next_deadline(),
            self.failure.deadline(),
            self.flow.deadline(),
            self.confirmations.deadline(),
            self.copies.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Now) {
        if self.is_maintenance_due(now) {
            self.expect_expiry();
            let expired = self.store.with(|store| count_expired(store, |store| store.tick(now)));
            self.drain_store();
            self.end_maintenance(expired);
        }
        self.tick_own(now);
    }

    /// Whether the store's maintenance is due.
    pub fn is_maintenance_due(&self, now: Now) -> bool {
        self.store.next_deadline(now).is_some_and(|deadline| deadline <= now.steady)
    }

    /// Records the result of the store's maintenance: the number of messages that have expired.
    pub fn end_maintenance(&mut self, expired: StoreResult<u64>) {
        match expired {
            Ok(messages) => self.record_discarded(messages),
            Err(error) => _ = self.store_failed(error),
        }
    }

    /// Runs the timers that are due, except the timers of the store.
    pub fn tick_own(&mut self, now: Now) {
        let due =
            |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= now.steady);
        if due(self.failure.deadline()) {
            self.resume(now);
        }
        if self.ids.recent().next_deadline().is_some_and(|expiry| expiry <= now.wall) {
            self.ids.recent_mut().expire(now.wall);
        }
        if due(self.copies.deadline()) {
            self.review_copies(now.steady);
        }
        if due(self.flow.deadline()) {
            self.flow.pause();
        }
        if due(self.confirmations.deadline()) {
            // Once a mirror or source reads the queue, confirmations no longer wait for removals.
            let is_copied = self.replica_status().readers == QueueReaders::Copies;
            let Stream { replication, store, last_sequence, .. } = self;
            let is_due = |job| is_copied || replication.has_removed(job, store, *last_sequence);
            self.confirmations.sweep(is_due, &self.context.memory, &mut self.outbox, now.steady);
        }
        let (atomic, mut cx) = self.atomic_and_context();
        atomic.expire(&mut cx, now);
        self.fast.expire(now.steady);
        if due(self.sourcing.next_deadline()) {
            self.tick_sourcing(now);
        }
        self.settle(now);
    }

    /// Adjusts expiry, schedules and the duplicate window after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.store.notify(move |store| store.clock_stepped(step));
        self.ids.recent_mut().clock_stepped(step);
    }

    /// The current configuration.
    pub fn config(&self) -> &StreamConfig {
        &self.config
    }

    /// The guarantees of the stream: when the stream syncs, and whether reads may be stale.
    pub fn guarantees(&self) -> Guarantees {
        self.guarantees
    }

    /// When the stream was created.
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// A hash of the creation time, which distinguishes this stream from earlier streams of the
    /// same name.
    pub fn identity(&self) -> String {
        jetstream_api::stream::source_names::identity(self.created)
    }

    /// The last sequence assigned.
    pub fn last_sequence(&self) -> StreamSequence {
        self.last_sequence
    }

    /// The name of the stream's account.
    pub fn account(&self) -> &str {
        &self.context.account
    }

    /// The working memory of the stream's account.
    pub fn working_memory(&self) -> &WorkingMemory {
        &self.context.memory
    }

    /// Returns the state of the stream, without the fields that are lists.
    pub fn state(&self) -> StreamState {
        self.store.fast_state()
    }

    /// The store, for consumers to read and the driver to sync. All changes to the messages must go
    /// through the stream.
    pub fn store(&mut self) -> StoreRef<'_> {
        self.store.get()
    }

    /// Lends the store out for slow work. The stream must not be changed until
    /// [`take_back_store`](Stream::take_back_store).
    pub fn lend_store(&mut self) -> Arc<StoreLease> {
        self.store.lend()
    }

    /// Takes the store back after the slow work.
    pub fn take_back_store(&mut self, lease: &StoreLease, now: Now) {
        self.store.take_back(lease);
        self.end_truncation();
        self.drain_store();
        // A purge up to a sequence beyond the end of the stream advances the last sequence.
        self.last_sequence = self.last_sequence.max(self.store.fast_state().last_seq);
        self.settle(now);
    }

    /// Syncs the store and releases the held output.
    ///
    /// # Errors
    /// Store errors, after which the stream stores nothing more.
    pub fn sync(&mut self) -> StoreResult<StreamSequence> {
        let synced = self.store.with(|store| store.sync());
        self.synced(synced)
    }

    /// Handles the result of a sync: of [`Stream::sync`], or of a job while the store was lent out.
    pub fn synced(&mut self, synced: StoreResult<StreamSequence>) -> StoreResult<StreamSequence> {
        match synced {
            Ok(durable) => {
                self.committed(durable);
                Ok(durable)
            }
            Err(error) => {
                self.store_failed(error.clone());
                Err(error)
            }
        }
    }

    /// Flushes the store to the operating system without syncing, and releases the held output.
    pub fn flush(&mut self) {
        match self.store.with(|store| store.flush()) {
            Ok(()) => self.committed(self.last_sequence),
            Err(error) => {
                self.store_failed(error);
            }
        }
    }

    /// The asynchronous form of [`Stream::sync`]. If this method returns a job, run the job on any
    /// thread, then call [`Stream::end_sync`]. Otherwise the sync is already complete.
    pub fn start_sync(&mut self) -> Option<Arc<DiskJob>> {
        match self.store.with(|store| store.start_sync()) {
            Ok(Some(job)) => return Some(job),
            Ok(None) => {
                let durable = self.store.durable_sequence();
                self.committed(durable);
            }
            Err(error) => {
                self.store_failed(error);
            }
        }
        None
    }

    /// Completes a sync whose job has run, and releases the held output. Returns whether the store
    /// has further writes that are not synced.
    pub fn end_sync(&mut self) -> bool {
        match self.store.with(|store| store.end_sync()) {
            Ok(durable) => self.committed(durable),
            Err(error) => {
                self.store_failed(error);
            }
        }
        self.store.peek(|store| store.has_unsynced())
    }

    /// The highest sequence passed to [`committed`](Stream::committed).
    pub fn committed_sequence(&self) -> StreamSequence {
        self.outbox.durable()
    }

    /// Bytes of messages removed since the stream was opened. Running backups may still hold some
    /// of those messages.
    pub fn removed_bytes(&self) -> u64 {
        self.removed_bytes
    }

    /// The reason why the stream has stopped storing messages, if a write has failed.
    pub fn write_error(&self) -> Option<&StoreError> {
        self.failure.error()
    }

    /// The reason why some or all messages currently cannot be stored, if any.
    pub fn trouble(&self) -> Option<&StoreError> {
        self.write_error().or(self.failure.refusal().map(|(error, _)| error))
    }

    /// Takes the background jobs that delete the staging stores of batches.
    pub fn take_removals(&mut self) -> Vec<Arc<DiskJob>> {
        self.atomic.take_removals()
    }

    /// Stops the stream and closes the store. Open batches are dropped. Returns a job for any
    /// remaining disk work.
    ///
    /// # Errors
    /// Any store error.
    pub fn start_stop(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>> {
        // A partly stored batch must be stored completely.
        while self.atomic.is_storing() {
            self.prefetch.allow_one_load();
            self.commit_step(now);
        }

        self.lookup.clear();
        self.prefetch.clear();
        self.atomic.clear();
        self.fast.clear();
        self.sourcing.stop(&mut self.outbox);
        let stopped = self.store.with(|store| store.start_stop(now));
        self.drain_store();
        stopped
    }

    /// Stops the stream and deletes its data. Publishes the advisory and asks the origins of the
    /// mirror and sources to delete their consumers. Returns a job for any remaining disk work.
    ///
    /// # Errors
    /// Any store error.
    pub fn start_delete(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>> {
        if self.leads() {
            self.advise(Action::Delete, now.wall);
            self.sourcing.delete_consumers(&self.config, &self.context, &mut self.outbox, now);
        }

        self.lookup.clear();
        self.prefetch.clear();
        self.timers.clear();
        self.atomic.clear();
        self.fast.clear();
        self.sourcing.stop(&mut self.outbox);
        let deleted = self.store.with(|store| store.start_delete());
        self.drain_store();
        deleted
    }

    /// Panics if an invariant of the stream or of one of its parts does not hold.
    pub fn check_invariants(&self) {
        let state = self.store.fast_state();
        assert!(
            self.write_error().is_some() || self.last_sequence == state.last_seq,
            "last sequence {} but the store's is {}",
            self.last_sequence,
            state.last_seq
        );
        self.sourcing.check_invariants(self.leads(), self.trouble().is_some());
        self.timers.check_invariants();
        self.replication.check_invariants();
        self.confirmations.check_invariants();
        self.atomic.check_invariants();
        self.fast.check_invariants();
        // The store's check visits every message, which is too slow for a large store, because this
        // check runs after every entry of a shard.
        if state.messages <= 16
            && self.write_error().is_none()
            && let StoreSlot::Free(store) = &self.store
        {
            store.check_invariants();
        }
    }
}

/// Returns the id of the atomic batch that a header names, if any.
fn batch_id(header: &Bytes) -> Option<Bytes> {
    if header.is_empty() {
        return None;
    }
    let id = given(PublishHeaders::parse(header).batch_id)?;
    Some(header.slice_ref(id))
}
