//! The stream engine (spec 07a): takes messages in, decides on them, stores them, answers.
//!
//! A [`Stream`] owns its store and everything that decides what goes into it. It opens nothing and
//! asks nobody. Its driver
//! 1. makes it over a store, with [`Stream::new`], then calls [`Stream::start`], and if
//!    [`Stream::unfinished_batch`] names a batch, [`Stream::recover_batch`];
//! 2. hands in messages with [`Stream::publish`], what its mirror and sources send with
//!    [`Stream::received`], and what clients ask of it with the methods named after that;
//! 3. calls [`Stream::tick`] once [`Stream::next_deadline`] has passed;
//! 4. syncs the store now and then, and hands the result to [`Stream::committed`]: what speaks of
//!    messages that are not durable yet is held back until then. A driver that does not wait for
//!    the disk calls it with [`Stream::last_sequence`] instead;
//! 5. takes [`Stream::poll_effect`] until it is empty after each of these, and calls [`Stream::next_part`] as
//!    long as [`Stream::has_more`].
//!
//! Publishing is made of checking ([`Stream::check`]) and applying ([`Stream::apply`]), so that a
//! replicated stream can have what was checked agreed on before it is applied.
//!
//! Consumers are no part of a stream: it says what was stored and removed, and is told of
//! interest ([`Stream::set_interest`]) and acknowledgements ([`Stream::acknowledged`]).

mod ack;
mod advisory;
mod apply;
mod batch;
mod check;
pub mod config;
pub mod context;
mod counter;
mod decimal;
mod dedupe;
mod direct_get;
mod full_disk;
mod message;
mod outbox;
mod parts;
mod publish_headers;
mod removal;
mod replicated;
mod republish;
mod retention;
mod rules;
pub mod sourcing;
#[cfg(test)]
mod tests;
mod tracing;
mod update;

pub use advisory::Action;
pub use apply::Place;
pub use check::{Proposal, Refusal};
pub use context::StreamContext;
pub use direct_get::{DirectGet, GetRequest};
pub use message::{Inbound, Origin, Outbound, Published, StreamEffect, SubscriptionId};
pub use removal::{LARGE, PurgedStore};
pub use replicated::{
    Agreed, BatchPlace, Change, Demand, NotApplied, QueueLimits, Standing, Verdict,
};
pub use retention::{ConsumerView, is_unneeded};
pub use rules::stored_size;
pub use tracing::Traced;

use crate::clock::ClockStep;
use crate::config::StreamConfig;
use crate::disk::DiskJob;
use crate::error::{StoreError, StoreResult};
use crate::headers;
use crate::lent::{self, LentStore};
use crate::random::Random;
use crate::store::{PurgeRequest, Store};
use crate::time::Timestamp;
use crate::types::{StreamSequence, StreamState};
use ack::AckWriter;
use apply::Member;
use batch::{AtomicBatches, FastBatches, FastReply};
use bytes::Bytes;
use dedupe::Dedupe;
use outbox::Outbox;
use parts::LastOf;
use publish_headers::{PublishHeaders, given};
use replicated::{Queued, Replica};
use republish::Republish;
use retention::Interest;
use sourcing::Sourcing;
use std::collections::VecDeque;
use std::sync::Arc;
use sublist::transform::SubjectTransform;

/// A stream of one server. See the module for how to drive it.
pub struct Stream {
    config: StreamConfig,
    created: Timestamp,
    context: StreamContext,
    store: Box<dyn Store>,
    outbox: Outbox,
    random: Random,
    ack: AckWriter,
    /// The last sequence given out. Invariant: the store's, between calls.
    last_sequence: StreamSequence,
    /// The id of the message with the last sequence; empty if it has none.
    last_message_id: Vec<u8>,
    dedupe: Dedupe,
    interest: Interest,
    transform: Option<SubjectTransform>,
    republish: Option<Republish>,
    atomic: AtomicBatches,
    fast: FastBatches,
    sourcing: Sourcing,
    /// What messages of a large stream replace, until somebody has removed it.
    rollups: VecDeque<PurgeRequest>,
    /// Bytes of messages that were removed since the stream is here.
    removed_bytes: u64,
    /// Messages that expired, which the store left for the stream to remove.
    expired: VecDeque<StreamSequence>,
    /// Messages the store wants published: markers and scheduled ones.
    internal: VecDeque<Inbound>,
    /// A message that waits for [`Stream::next_part`].
    suspended: Option<Inbound>,
    /// What is looked for, or known, while a message is checked.
    last_of: Option<LastOf>,
    /// Set by the first failed write: nothing is stored from then on, unless it was for a full disk,
    /// which may have room again.
    write_error: Option<StoreError>,
    /// What the store lacked when it did not take the last message, and the size of that message.
    /// Smaller ones may be taken all the same.
    lacking: Option<(StoreError, u64)>,
    /// When to see whether that has passed; at once if this is not set.
    try_again_at: Option<Timestamp>,
    /// Set if the stream has replicas on other servers.
    replica: Option<Box<Replica>>,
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
    /// A stream over a store, which is new or recovered. The configuration must be one that
    /// [`config::validate`] gave.
    pub fn new(
        config: StreamConfig,
        created: Timestamp,
        store: Box<dyn Store>,
        context: StreamContext,
    ) -> Self {
        let state = store.fast_state();
        let durable = store.durable_sequence().max(state.last_seq);
        Stream {
            created,
            outbox: Outbox::new(durable),
            random: Random::new(context.seed),
            ack: AckWriter::new(&config.name, context.domain.as_deref()),
            last_sequence: state.last_seq,
            last_message_id: Vec::new(),
            dedupe: Dedupe::new(config.duplicate_window),
            interest: Interest::default(),
            transform: update::transform_of(&config),
            republish: Republish::of(&config),
            atomic: AtomicBatches::new(context.batch_count.clone()),
            fast: FastBatches::new(context.batch_count.clone()),
            sourcing: Sourcing::default(),
            rollups: VecDeque::new(),
            removed_bytes: 0,
            expired: VecDeque::new(),
            internal: VecDeque::new(),
            suspended: None,
            last_of: None,
            write_error: None,
            lacking: None,
            try_again_at: None,
            replica: None,
            config,
            context,
            store,
        }
    }

    /// Starts the work of an unreplicated stream: remembers the ids of recent messages, and sets up
    /// mirror and sources.
    pub fn start(&mut self, now: Timestamp) {
        self.recover_ids(now);
        self.start_sourcing(now);
        self.settle(now);
    }

    /// Rebuilds what is known of message ids from the messages of the window (spec 07a §A7.4).
    fn recover_ids(&mut self, now: Timestamp) {
        self.dedupe = Dedupe::new(self.config.duplicate_window);
        if let Ok(last) = self.store.load(self.last_sequence) {
            let id = headers::value(last.header(), headers::MESSAGE_ID);
            self.last_message_id = id.unwrap_or_default().to_vec();
        }
        let Ok(window) = u64::try_from(self.config.duplicate_window) else { return };
        if window == 0 {
            return;
        }
        let since = now.saturating_sub(std::time::Duration::from_nanos(window));
        let mut next = self.store.sequence_from_time(since);
        while next <= self.last_sequence {
            let found = self.store.load_next(&crate::filter::SubjectFilter::All, next);
            let message = match found {
                Ok(crate::store::Lookup::Found(message)) => message,
                // The id of a lost message comes back with it.
                Err(StoreError::CorruptMessage { .. }) => {
                    next = next.next();
                    continue;
                }
                _ => break,
            };
            if let Some(id) = headers::value(message.header(), headers::MESSAGE_ID)
                && !id.is_empty()
            {
                self.dedupe.insert(id, message.sequence(), message.timestamp());
            }
            next = message.sequence().next();
        }
        self.dedupe.expire(now);
    }

    /// Takes in a message published on one of the stream's subjects.
    pub fn publish(&mut self, message: Inbound, now: Timestamp) -> Published {
        let mut published = self.start_publish(message, now);
        while self.awaited().is_some() || self.has_more() {
            published = self.next_part(now).unwrap_or(published);
        }
        published
    }

    /// The same for a driver that does not wait for the disk, nor for anything else that takes long: if
    /// [`awaited`](Stream::awaited) has a job then, nothing else may be asked of the stream until that was
    /// run and [`next_part`](Stream::next_part) called.
    pub fn start_publish(&mut self, mut message: Inbound, now: Timestamp) -> Published {
        if let Some(header) = headers::without_status(&message.header) {
            message.header = header.into();
        }
        let published = match self.replica {
            Some(_) => self.admit(Queued { message, link: None }, now),
            None => self.take_in(message, now),
        };
        self.settle(now);
        published
    }

    fn take_in(&mut self, message: Inbound, now: Timestamp) -> Published {
        let fast = FastReply::of(&message.reply, &message.header);
        if !message.header.is_empty() {
            let fields = PublishHeaders::parse(&message.header);
            if fast.is_none()
                && let Some(id) = given(fields.batch_id)
            {
                let id = message.header.slice_ref(id);
                return self.publish_atomic(message, id, now);
            }
            if self.must_look_for_last(&fields) {
                return self.suspend(message);
            }
        }
        match fast {
            Some(fast) => self.publish_fast(message, fast, now),
            None => self.publish_single(message, now),
        }
    }

    /// What a batch waits for before it is stored.
    pub fn awaited(&self) -> Option<Arc<DiskJob>> {
        self.atomic.awaited()
    }

    /// Takes in a message that is in no batch.
    fn publish_single(&mut self, message: Inbound, now: Timestamp) -> Published {
        let (subject, reply) = (message.subject.clone(), message.reply.clone());
        match self.check(message, now) {
            Ok(proposal) => self.store_or_propose(proposal, subject, Place::Next, Member::No, now),
            Err(refusal) => self.answer_refusal(&reply, refusal),
        }
    }

    fn answer_refusal(&mut self, reply: &Bytes, refusal: Refusal) -> Published {
        match refusal {
            Refusal::Error(error) => self.refuse(reply, error),
            Refusal::Duplicate(sequence) => {
                if self.answers(reply) {
                    let ack = self.ack.ack(sequence, ack::Tail::Duplicate);
                    self.send_held(Outbound::plain(reply.clone(), ack));
                }
                Published::Duplicate(sequence)
            }
        }
    }

    /// Answers a message that was dropped because more came in than the stream's queue holds
    /// (spec 07a §A7.10). Streams that acknowledge nothing answer too.
    pub fn dropped(&mut self, reply: &Bytes) {
        if reply.is_empty() {
            return;
        }
        let message = Outbound {
            subject: reply.clone(),
            reply: Bytes::new(),
            header: Bytes::from_static(b"NATS/1.0 429 Too Many Requests\r\n\r\n"),
            payload: self.ack.too_many_requests(),
        };
        self.outbox.push(StreamEffect::Send(message));
    }

    /// Everything up to `durable` survives a power loss: what was held back for that may leave.
    pub fn committed(&mut self, durable: StreamSequence) {
        self.outbox.committed(durable);
        self.atomic.durable(durable);
    }

    /// How many messages wait for [`committed`](Stream::committed).
    pub fn held_answers(&self) -> usize {
        self.outbox.held()
    }

    /// Whether answers wait for [`committed`](Stream::committed).
    pub fn is_holding_answers(&self) -> bool {
        self.outbox.is_holding()
    }

    /// The oldest effect not yet taken that may leave.
    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        self.outbox.poll()
    }

    /// When [`tick`](Stream::tick) has work, if ever.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        [self.store.next_deadline(), self.own_deadline()].into_iter().flatten().min()
    }

    /// When [`tick_own`](Stream::tick_own) has work, if ever.
    pub(crate) fn own_deadline(&self) -> Option<Timestamp> {
        [
            self.dedupe.next_deadline(),
            self.atomic.next_deadline(),
            self.fast.next_deadline(),
            self.sourcing.next_deadline(),
            self.full_disk_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Does what has fallen due.
    pub fn tick(&mut self, now: Timestamp) {
        if self.is_upkeep_due(now) {
            let done = self.store.tick(now);
            self.end_upkeep(done);
        }
        self.tick_own(now);
    }

    /// Whether something has fallen due in the store.
    pub(crate) fn is_upkeep_due(&self, now: Timestamp) -> bool {
        self.store.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// The store did what had fallen due.
    pub(crate) fn end_upkeep(&mut self, done: StoreResult<()>) {
        if let Err(error) = done {
            self.store_failed(error);
        }
    }

    /// Does what has fallen due, but for what the store has to do.
    pub(crate) fn tick_own(&mut self, now: Timestamp) {
        let due = |deadline: Option<Timestamp>| deadline.is_some_and(|deadline| deadline <= now);
        if due(self.full_disk_deadline()) {
            self.go_on(now);
        }
        if due(self.dedupe.next_deadline()) {
            self.dedupe.expire(now);
        }
        self.expire_atomic(now);
        self.fast.expire(now);
        if due(self.sourcing.next_deadline()) {
            self.tick_sourcing(now);
        }
        self.settle(now);
    }

    /// The wall clock was set: what runs moves along.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.store.clock_stepped(step);
        self.dedupe.clock_stepped(step);
        self.atomic.clock_stepped(step);
        self.fast.clock_stepped(step);
        self.sourcing.clock_stepped(step);
        step.shift(&mut self.try_again_at);
    }

    /// The configuration in force.
    pub fn config(&self) -> &StreamConfig {
        &self.config
    }

    /// When the stream was created.
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// Which stream of its name this is: the hash of when it was created.
    pub fn identity(&self) -> String {
        sourcing::names::identity(self.created)
    }

    /// The last sequence given out.
    pub fn last_sequence(&self) -> StreamSequence {
        self.last_sequence
    }

    /// The state, without lists.
    pub fn state(&self) -> StreamState {
        self.store.fast_state()
    }

    /// The store, for consumers to read and the driver to sync. Changes go through the stream.
    pub fn store(&mut self) -> &mut dyn Store {
        &mut *self.store
    }

    /// Lends the store for long work. What changes the stream has to wait until
    /// [`take_back_store`](Stream::take_back_store).
    pub(crate) fn lend_store(&mut self) -> Arc<LentStore> {
        lent::lend(&mut self.store)
    }

    /// The work is done.
    pub(crate) fn take_back_store(&mut self, lent: &LentStore, now: Timestamp) {
        lent::take_back(&mut self.store, lent);
        self.drain_store();
        // A purge up to a sequence not yet given out makes the numbering go on there.
        self.last_sequence = self.last_sequence.max(self.store.fast_state().last_seq);
        self.settle(now);
    }

    /// Makes everything stored so far durable, and lets go what waited for that.
    ///
    /// # Errors
    /// Those of the store, after which nothing is stored any more.
    pub fn sync(&mut self) -> StoreResult<StreamSequence> {
        match self.store.sync() {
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

    /// Hands everything stored so far to the operating system, which is enough for what waits where
    /// nobody asked for more.
    pub fn flush(&mut self) {
        match self.store.flush() {
            Ok(()) => self.committed(self.last_sequence),
            Err(error) => {
                self.store_failed(error);
            }
        }
    }

    /// Starts what [`Stream::sync`] does in one call: with a job, that is to be run by whatever
    /// thread, and then [`Stream::end_sync`] called. Without one it is over already.
    pub fn start_sync(&mut self) -> Option<Arc<DiskJob>> {
        match self.store.start_sync() {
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

    /// Ends a sync whose job was run: lets go what waited for it. Whether there is something to
    /// sync anew.
    pub fn end_sync(&mut self) -> bool {
        match self.store.end_sync() {
            Ok(durable) => self.committed(durable),
            Err(error) => {
                self.store_failed(error);
            }
        }
        self.store.has_unsynced()
    }

    /// The last sequence that [`committed`](Stream::committed) was told of.
    pub fn committed_sequence(&self) -> StreamSequence {
        self.outbox.durable()
    }

    /// Bytes of messages that were removed since the stream is here. Backups keep some of them.
    pub fn removed_bytes(&self) -> u64 {
        self.removed_bytes
    }

    /// The binary state for replication (spec 06 §9.2).
    ///
    /// # Errors
    /// Those of the store.
    pub fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>> {
        self.store.encoded_state(failed)
    }

    /// Why nothing is stored any more, if a write failed.
    pub fn write_error(&self) -> Option<&StoreError> {
        self.write_error.as_ref()
    }

    /// Why messages are not stored at the moment, or not all.
    pub fn trouble(&self) -> Option<&StoreError> {
        self.write_error().or(self.lacking.as_ref().map(|(error, _)| error))
    }

    /// What is to be done on the disk beside all other work: stages of batches are removed.
    pub(crate) fn take_removals(&mut self) -> Vec<Arc<DiskJob>> {
        self.atomic.take_removals()
    }

    /// How many message ids are remembered.
    pub fn message_ids(&self) -> usize {
        self.dedupe.len()
    }

    /// How many atomic and fast batches are open.
    pub fn open_batches(&self) -> (usize, usize) {
        (self.atomic.len(), self.fast.len())
    }

    /// Ends work and closes the store. Open batches are dropped. What is left to wait for the disk, if
    /// anything, is the job's.
    ///
    /// # Errors
    /// Those of the store.
    pub fn start_stop(&mut self, now: Timestamp) -> StoreResult<Option<Arc<DiskJob>>> {
        // A batch that has begun to be stored is stored as a whole.
        while self.atomic.is_storing() {
            self.commit_part(now);
        }
        (self.suspended, self.last_of) = (None, None);
        self.atomic.clear();
        self.fast.clear();
        self.stop_sourcing();
        let stopped = self.store.start_stop(now);
        self.drain_store();
        stopped
    }

    /// Ends work and removes all that is stored. Who listens is told, and so are the origins of
    /// mirror and sources, which need not keep their consumers. What is left to be done on the disk,
    /// if anything, is the job's.
    ///
    /// # Errors
    /// Those of the store.
    pub fn start_delete(&mut self, now: Timestamp) -> StoreResult<Option<Arc<DiskJob>>> {
        if self.leads() {
            self.advise(Action::Delete, now);
            self.delete_sourcing_consumers();
        }
        (self.suspended, self.last_of) = (None, None);
        self.expired.clear();
        self.internal.clear();
        self.atomic.clear();
        self.fast.clear();
        self.stop_sourcing();
        let deleted = self.store.start_delete();
        self.drain_store();
        deleted
    }

    /// Panics when an invariant of the type does not hold.
    pub fn check_invariants(&self) {
        let state = self.store.fast_state();
        assert!(
            self.write_error.is_some() || self.last_sequence == state.last_seq,
            "last sequence {} but the store's is {}",
            self.last_sequence,
            state.last_seq
        );
        self.sourcing.check_invariants();
    }
}

/// The batch a header names.
fn batch_id(header: &Bytes) -> Option<Bytes> {
    if header.is_empty() {
        return None;
    }
    let id = given(PublishHeaders::parse(header).batch_id)?;
    Some(header.slice_ref(id))
}
