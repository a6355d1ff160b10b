//! The entries of a shard: each stream with its store and its consumers. No entry reaches another.

use super::accounts::account::Account;
use super::api::overload::Burst;
use super::assets::subscriptions::Subscriptions;
use super::commit::group_commit::SyncState;
use super::commit::pending_replies::PendingReply;
use super::consumer_set::Parents;
use super::effects::Notifications;
use super::replica::consumer_state::StateWrites;
use super::replica::stream::Changed;
use super::scheduler::run_queue::Runnable;
use super::scheduler::slow_read::ReaderQueue;
use super::scheduler::store_jobs::Maintenance;
use super::scheduler::store_queue::{Phase, StoreQueue};
use super::{
    AssetId, ById, Closing, ConsumerId, ConsumerSet, Incoming, ShardContext, StreamId, StreamView,
    Target, Trace,
};
use crate::config::{RetentionPolicy, StorageType, StreamConfig};
use crate::consumer::store::files::ConsumerDirectory;
use crate::consumer::subjects::acked_consumer_v2;
use crate::store::error::StoreError;
use crate::stream::{Inbound, LARGE, Origin, Stream, SubscriptionId};
use crate::types::StreamSequence;
use crate::util::clock::ClockStep;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use thin_vec::ThinVec;

/// The bytes from which a stream is large, however few messages it has.
const LARGE_BYTES: u64 = 8 << 20;

/// A stream with its store and its consumers, and the shard's state for them.
///
/// Invariant: while it has a `store_queue`, all its input goes through that, so nothing overtakes.
pub struct StreamEntry {
    pub(super) id: StreamId,
    pub(super) account: String,
    pub(super) name: String,
    pub(super) stream: Stream,
    pub(super) consumers: ConsumerSet,
    pub(super) subscriptions: Subscriptions,
    /// What it has added to the usage of its server and its tier.
    pub(super) used_bytes: i64,
    /// Some consumer takes acknowledgements, so the stream is subscribed to the version 2 ack subjects.
    pub(super) takes_acks: bool,
    /// The directory of its consumers' files, once the first consumer is created.
    pub(super) consumer_directory: Option<Arc<ConsumerDirectory>>,
    pub(super) sync: SyncState,
    /// The current burst of messages.
    pub(super) burst: Burst,
    pub(super) maintenance: Maintenance,
    /// The stream's creation is not durable yet.
    pub(super) is_new: bool,
    /// Replies of the API that wait for a sync.
    pub(super) responses: ThinVec<PendingReply>,
    /// The number of publish answers that wait for a sync.
    pub(super) held: usize,
    /// Consumers and other work that wait for the stream: the next message is not durable yet, or a task has the store.
    pub(super) parked: Vec<Runnable>,
    /// Input that arrived while its store was lent; kept until the stream has caught up.
    pub(super) store_queue: Option<Box<StoreQueue>>,
    pub(super) notifications: Notifications,
    /// Consumers whose pending messages must be counted or indexed, which takes long.
    pub(super) uncounted: BTreeSet<ConsumerId>,
    /// New replicated consumers that lead once a task has found their start.
    pub(super) unstarted: VecDeque<ConsumerId>,
    /// What its info shows of the cluster, if there is one.
    pub(super) cluster: Option<Box<StreamView>>,
    /// Consumers that have left it because it is being unloaded.
    pub(super) closing: Closing,
    /// Why a task has failed to apply a committed configuration or to create a consumer, until the cluster asks.
    pub(super) failed_update: Option<StoreError>,
    /// What a task has changed in its replica, until the cluster asks.
    pub(super) changed: Option<Box<Changed>>,
    /// Who has had its store for reading, and who is next.
    pub(super) readers: ReaderQueue,
    /// The trace of the message that it is handling in steps.
    pub(super) trace: Option<Box<Trace>>,
    /// The work on the files of its consumers that are replicas.
    pub(super) saving: StateWrites,
    /// See [`StreamEntry::set_remote_consumers`].
    pub(super) remote_consumers: Vec<crate::backup::ConsumerBackup>,
}

impl StreamEntry {
    pub(crate) fn new(id: StreamId, account: &str, stream: Stream) -> StreamEntry {
        StreamEntry {
            id,
            account: account.to_owned(),
            name: stream.config().name.clone(),
            stream,
            consumers: ConsumerSet::new(),
            subscriptions: Subscriptions::default(),
            used_bytes: 0,
            takes_acks: false,
            consumer_directory: None,
            sync: SyncState::default(),
            burst: Burst::default(),
            maintenance: Maintenance::default(),
            is_new: false,
            responses: ThinVec::new(),
            held: 0,
            parked: Vec::new(),
            store_queue: None,
            notifications: Notifications::default(),
            uncounted: BTreeSet::new(),
            unstarted: VecDeque::new(),
            cluster: None,
            closing: Closing::default(),
            failed_update: None,
            changed: None,
            readers: ReaderQueue::default(),
            trace: None,
            saving: StateWrites::default(),
            remote_consumers: Vec::new(),
        }
    }

    /// The stream's id.
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// Its consumers.
    pub fn consumers(&self) -> &ConsumerSet {
        &self.consumers
    }

    /// Handles a message for the stream or one of its consumers, whose turn it is.
    pub(crate) fn receive(&mut self, target: Target, message: Incoming, cx: &mut ShardContext<'_>) {
        let Incoming { subject, reply, header, payload } = &message;
        match target {
            Target::Publish(_) => self.publish(message, cx),
            Target::Source(_, source) => self.source_message(source, message, cx),
            Target::DirectGet(_) => self.direct_get(&message, None, cx),
            Target::DirectGetLast(_) => self.direct_get(&message, Some(last_subject(subject)), cx),
            Target::StreamAck(_) => {
                let id = acked_consumer_v2(subject).and_then(|name| self.consumers.id_of(name));
                if let Some(entry) = id.and_then(|id| self.consumers.get(id))
                    && entry.consumer.config().takes_acks()
                {
                    self.receive(Target::Ack(entry.id), message, cx);
                }
            }
            Target::Ack(id) => {
                self.with_consumer(id, cx, |it, turn| {
                    it.consumer.ack(turn, subject, reply, payload)
                });
            }
            Target::Next(id) => {
                self.with_consumer(id, cx, |it, turn| {
                    it.consumer.pull(turn, reply, header, payload);
                    if let Some(unsent) = &mut it.unsent {
                        unsent.has_new_requests = true;
                    }
                });
            }
            Target::FlowControl(id) => {
                self.with_consumer(id, cx, |it, turn| {
                    it.consumer.flow_control_reply(turn, subject, header);
                });
            }
            Target::DeadLetter(id) => {
                self.with_consumer(id, cx, |it, turn| {
                    it.consumer.dead_letter_replied(turn, subject, payload);
                });
            }
            _ => debug_assert!(false, "{target:?} has no asset"),
        }
    }

    /// Whether a job has its store.
    pub(crate) fn is_leased(&self) -> bool {
        self.store_queue.as_ref().is_some_and(|queue| queue.is_leased())
    }

    /// Whether work on the stream must wait: a job has its store, or its consumers are not up to date.
    pub(crate) fn is_busy(&self) -> bool {
        self.store_queue.as_ref().is_some_and(|queue| queue.is_busy())
    }

    /// Whether a reader may lease the store now.
    pub(crate) fn can_lend_to_reader(&self) -> bool {
        self.store_queue.as_ref().is_none_or(|queue| queue.can_lend_to_reader())
    }

    /// Lets everything that has waited for a reader's job go before the next such job.
    pub(crate) fn owe_turn(&mut self) {
        if let Some(queue) = &mut self.store_queue {
            queue.owe_turn();
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.store_queue.as_ref().map_or(Phase::Running, |queue| queue.phase())
    }

    /// Whether work on its store may take long.
    pub(crate) fn is_large(&self) -> bool {
        let state = self.stream.state();
        state.messages >= LARGE || state.bytes >= LARGE_BYTES
    }

    /// Whether a purge, an erasure, an update or a snapshot may take long or wait for the disk.
    pub(crate) fn changes_slowly(&self) -> bool {
        self.stream.config().storage == StorageType::File || self.is_large()
    }

    /// The stream's name in log messages.
    pub(crate) fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }

    /// Marks a stream for the next commit.
    pub(crate) fn mark_dirty(&mut self, cx: &mut ShardContext<'_>) {
        cx.commits.mark_dirty(self.id, &mut self.sync);
    }

    /// Adds bytes to the usage of its server and its tier.
    pub(crate) fn add_usage(&mut self, delta: i64, cx: &ShardContext<'_>) {
        self.used_bytes += delta;
        cx.catalog.usage.used.add_on(cx.shard, self.stream.config().storage, delta);
        cx.accounts.add_usage(&self.account, self.stream.config(), delta);
    }

    /// Handles a message on one of a stream's subjects.
    fn publish(&mut self, message: Incoming, cx: &mut ShardContext<'_>) {
        let Some(message) = self.unless_prefetching(Target::Publish(self.id), message, cx) else {
            return;
        };
        if self.takes(&message, cx.settings, cx.requests.arrival(cx.now)) {
            self.stream.start_publish(inbound(message, Origin::Client), cx.now);
            if let Some(job) = self.stream.awaited() {
                return self.spawn_commit(job, cx);
            }
            self.mark_dirty(cx);
        }
        self.pump_stream(cx);
    }

    /// A message or a reply for a mirror or source.
    fn source_message(
        &mut self,
        source: SubscriptionId,
        message: Incoming,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(message) = self.unless_prefetching(Target::Source(self.id, source), message, cx)
        else {
            return;
        };
        if !self.subscriptions.has_source(source) {
            return;
        }
        self.stream.received(source, inbound(message, Origin::Source), cx.now);
        self.mark_dirty(cx);
        self.pump_stream(cx);
    }

    /// Applies a configuration that the stream's store already has.
    pub(crate) fn adopt_config(&mut self, config: StreamConfig, cx: &mut ShardContext<'_>) {
        cx.catalog.assignments().assign(&self.account, &config);
        let old = self.stream.config();
        let changes_retention = old.retention != config.retention;
        let becomes_interest = changes_retention && config.retention == RetentionPolicy::Interest;
        if old.num_replicas != config.num_replicas {
            // That may be another tier.
            cx.accounts.add_usage(&self.account, old, -self.used_bytes);
            cx.accounts.add_usage(&self.account, &config, self.used_bytes);
        }
        self.stream.adopt_config(config, cx.now);
        self.update_subscriptions(cx);
        if changes_retention {
            self.adopt_retention(cx);
        }
        if becomes_interest {
            self.release_from(StreamSequence::ZERO, cx);
        }
        self.pump_stream(cx);
    }
}

/// The subject after `$JS.API.DIRECT.GET.<stream>.`.
fn last_subject(subject: &[u8]) -> &[u8] {
    let mut tokens = subject.splitn(6, |byte| *byte == b'.');
    tokens.nth(5).unwrap_or_default()
}

/// The entries of one shard.
///
/// Invariant: `parents` has exactly the consumers of these entries.
#[derive(Default)]
pub(super) struct StreamEntries {
    /// Boxed, because a map moves all its values when it grows.
    entries: ById<StreamId, Box<StreamEntry>>,
    parents: Parents,
}

impl StreamEntries {
    fn stream_of(&self, id: AssetId) -> Option<StreamId> {
        match id {
            AssetId::Stream(id) => Some(id),
            AssetId::Consumer(id) => self.parents.get(&id).copied(),
        }
    }

    /// The entry of a stream, or of a consumer's stream.
    pub fn get(&self, id: impl Into<AssetId>) -> Option<&StreamEntry> {
        self.entries.get(&self.stream_of(id.into())?).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, id: impl Into<AssetId>) -> Option<&mut StreamEntry> {
        self.split(Some(id.into())).0
    }

    /// An entry, and the index in which it registers its consumers.
    #[inline]
    pub fn split(&mut self, id: Option<AssetId>) -> (Option<&mut StreamEntry>, &mut Parents) {
        let id = id.and_then(|id| self.stream_of(id));
        (id.and_then(|id| self.entries.get_mut(&id)).map(Box::as_mut), &mut self.parents)
    }

    /// Those of an account, by name.
    pub fn of_account(&self, account: &Account) -> impl Iterator<Item = &StreamEntry> {
        account.streams.values().filter_map(|id| self.get(*id))
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn consumer_count(&self) -> usize {
        self.parents.len()
    }

    /// In random order.
    pub fn values(&self) -> impl Iterator<Item = &StreamEntry> {
        self.entries.values().map(Box::as_ref)
    }

    pub fn insert(&mut self, entry: StreamEntry) {
        self.entries.insert(entry.id, Box::new(entry));
    }

    /// Takes out an entry whose consumers have left.
    pub fn remove(&mut self, id: StreamId) -> Option<Box<StreamEntry>> {
        self.entries.remove(&id).inspect(|entry| debug_assert!(entry.consumers.is_empty()))
    }

    pub fn clock_stepped(&mut self, step: ClockStep) {
        for entry in self.entries.values_mut() {
            entry.stream.clock_stepped(step);
            entry.consumers.clock_stepped(step);
        }
    }

    pub fn check_invariants(&self) {
        for entry in self.values() {
            let (consumers, names) = (&entry.consumers, entry.consumers.by_name());
            for (name, id) in names {
                let parent = consumers.get(*id).and(self.parents.get(id));
                assert_eq!(parent, Some(&entry.id), "consumer '{name}' of {}", entry.label());
            }
            assert_eq!(consumers.len(), names.len(), "names of consumers");
            consumers.values().for_each(|found| found.consumer.check_invariants());
            // A stream in the middle of long work checks itself when that has ended.
            if entry.store_queue.is_none() {
                entry.stream.check_invariants();
            }
        }
        let consumers: usize = self.values().map(|entry| entry.consumers.len()).sum();
        assert_eq!(self.consumer_count(), consumers, "every consumer belongs to one stream");
    }
}

/// A message for the engine of a stream.
pub(crate) fn inbound(message: Incoming, from: Origin) -> Inbound {
    let Incoming { subject, reply, header, payload } = message;
    Inbound { subject, reply, header, payload, from }
}
