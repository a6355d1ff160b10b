//! The entries of a shard: each stream with its store and its consumers. No entry accesses another
//! entry.
//!
//! The private parts of an entry are visible only within this module, which makes all calls between
//! those parts.

pub(crate) mod closing;
pub(crate) mod consumer_replica;
pub(crate) mod consumers;
mod effects;
pub(crate) mod kept;
mod notifications;
mod readers;
mod remote;
pub(crate) mod retention;
pub(crate) mod slow_read;
pub(super) mod source_consumers;
mod state_writes;
pub(crate) mod store_jobs;
pub(super) mod stream_replica;

use super::accounts::account::Account;
use super::api::info::InfoOptions;
use super::api::overload::Burst;
use super::assets::subscriptions::Subscriptions;
use super::assets::update::UpdateOutcome;
use super::commit::group_commit::SyncState;
use super::commit::pending_replies::PendingReply;
use super::consumer_set::Parents;
use super::scheduler::store_queue::{Input, Phase, StoreQueue, StoreState};
use super::tracing::Tracer;
use super::{
    AssetId, ById, ClosingAssets, ConsumerId, ConsumerSet, NoRequester, ShardContext, StreamId,
    StreamKey, StreamView, Target, Trace,
};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::consumer::subjects::{acked_consumer_v2, leader_subscription};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::level;
use jetstream_api::message::Incoming;
use jetstream_api::responses::StreamInfo;
use jetstream_api::types::StreamSequence;
use jetstream_consumer::store::files::ConsumerDirectory;
use jetstream_consumer::{ConsumerInfo, UnservedRequest};
use jetstream_store::limits::LARGE;
use jetstream_stream::sourcing::StreamSourceInfo;
use jetstream_stream::{InboundMessage, Origin, Stream, SubscriptionId};
use jetstream_util::clock::ClockStep;
use notifications::Notifications;
use readers::Readers;
pub(crate) use remote::await_download;
use slow_read::WaitingGets;
use state_writes::StateWrites;
use std::sync::Arc;
use store_jobs::Maintenance;
use thin_vec::ThinVec;

/// The size in bytes at which a stream counts as large, even if it has few messages.
const LARGE_BYTES: u64 = 8 << 20;

/// A stream with its store and its consumers. The entry passes input and effects between the
/// stream's engine, the consumers' engines and the entry's other parts, each of which keeps its own
/// state.
///
/// Invariant: the stream's next effect is taken only when all consumers have handled the previous
/// effect.
pub struct StreamEntry {
    pub(super) id: StreamId,
    pub(super) account: String,
    pub(super) name: String,
    pub(super) stream: Stream,
    pub(super) consumers: ConsumerSet,
    pub(super) subscriptions: Subscriptions,
    pub(super) queue: StoreQueue,
    readers: Readers,
    notifications: Notifications,
    maintenance: Maintenance,
    saving: StateWrites,
    tracer: Tracer,
    burst: Burst,
    /// See [`StreamEntry::last_at_open`].
    last_at_open: StreamSequence,
    /// Whether the last turn ended before all notifications and effects were handled.
    is_cut_short: bool,
    gets: WaitingGets,
    /// The bytes that the stream has added to the usage of its server and its tier.
    pub(super) used_bytes: i64,
    /// The directory of its consumers' files, once the first consumer is created.
    consumer_directory: Option<Arc<ConsumerDirectory>>,
    /// The cluster information for the stream's info, in a cluster.
    cluster: Option<Box<StreamView>>,
    /// The consumers that have been removed from the stream because it is being unloaded.
    closing: ClosingAssets,
    pub(super) sync: SyncState,
    /// The stream's creation is not durable yet.
    pub(super) is_new: bool,
    /// Replies of the API that wait for a sync.
    pub(super) responses: ThinVec<PendingReply>,
    /// The number of publish acknowledgements that wait for a sync.
    pub(super) held: usize,
}

impl StreamEntry {
    pub(crate) fn new(id: StreamId, account: &str, stream: Stream) -> StreamEntry {
        let name = stream.config().name.clone();
        StreamEntry {
            id,
            subscriptions: Subscriptions::new(id, StreamKey::new(account, &name)),
            account: account.to_owned(),
            name,
            last_at_open: stream.last_sequence(),
            stream,
            consumers: ConsumerSet::default(),
            queue: StoreQueue::new(id),
            readers: Readers::default(),
            notifications: Notifications::default(),
            maintenance: Maintenance::default(),
            saving: StateWrites::default(),
            tracer: Tracer::default(),
            burst: Burst::default(),
            is_cut_short: false,
            gets: WaitingGets::default(),
            used_bytes: 0,
            consumer_directory: None,
            cluster: None,
            closing: ClosingAssets::default(),
            sync: SyncState::default(),
            is_new: false,
            responses: ThinVec::new(),
            held: 0,
        }
    }

    /// The stream's last sequence when this server opened it, before any replay or catch-up.
    pub fn last_at_open(&self) -> StreamSequence {
        self.last_at_open
    }

    /// The stream's id.
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// The stream's account and name.
    pub fn key(&self) -> StreamKey {
        StreamKey::new(&self.account, &self.name)
    }

    /// The stream's consumers.
    pub fn consumers(&self) -> &ConsumerSet {
        &self.consumers
    }

    /// The stream's consumers, for changes.
    pub fn consumers_mut(&mut self) -> &mut ConsumerSet {
        &mut self.consumers
    }

    /// Sets the cluster information for the stream's next infos.
    pub fn show_stream(&mut self, view: StreamView) {
        self.cluster = Some(Box::new(view));
    }

    /// The stream with its state.
    pub fn stream_info(
        &self,
        shown: InfoOptions,
        cx: &ShardContext<'_>,
    ) -> StreamInfo<StreamSourceInfo> {
        shown.stream_info(&self.stream, self.consumers.public_count(), self.cluster.as_deref(), cx)
    }

    /// Returns a consumer's info.
    pub fn consumer_info(
        &mut self,
        id: ConsumerId,
        shown: InfoOptions,
        cx: &mut ShardContext<'_>,
    ) -> Option<ConsumerInfo> {
        let mut info = self.with_consumer(id, cx, |entry, turn| entry.consumer.info(turn))?;
        if info.lag_seconds.is_some() && self.stream.config().storage == StorageType::File {
            slow_read::arm_after_reads(self, cx);
        }
        info.cluster = self.consumers.get(id).and_then(|entry| entry.cluster.clone());
        if !shown.measures {
            info.remove_measures();
        }
        if shown.versions
            && let Some(config) = &mut info.config
        {
            level::add_dynamic(&mut config.metadata);
        }
        Some(info)
    }

    /// Handles a message for the stream or one of its consumers, after all earlier input has been
    /// handled.
    pub(crate) fn receive(&mut self, target: Target, message: Incoming, cx: &mut ShardContext<'_>) {
        let Incoming { subject, reply, header, payload } = &message;
        match target {
            Target::Publish(_) => self.publish(message, None, cx),
            Target::Source(_, source) => self.source_message(source, message, cx),
            Target::DirectGet(_) | Target::DirectGetLast(_)
                if self.subscriptions.redirect_get(&message, &self.stream, cx) => {}
            Target::DirectGet(_) => self.direct_get(&message, None, cx),
            Target::DirectGetLast(_) => self.direct_get(&message, Some(last_subject(subject)), cx),
            Target::StreamAck(_) => {
                let id = acked_consumer_v2(subject).and_then(|name| self.consumers.id_of(name));
                if let Some(entry) = id.and_then(|id| self.consumers.get(id))
                    && entry.consumer.config().takes_acks()
                {
                    // A follower also receives these acknowledgements if its server has led any
                    // consumer of the stream. Ignore them if the consumer's leader is known to be
                    // subscribed.
                    let is_led_elsewhere = !entry.serves_clients() && {
                        let config = entry.consumer.config();
                        let of_leader = leader_subscription(&self.name, entry.name(), config);
                        cx.out.has_literal_interest(&self.account, of_leader.as_bytes())
                    };
                    if !is_led_elsewhere {
                        self.receive(Target::Ack(entry.id), message, cx);
                    }
                }
            }
            Target::Ack(id) | Target::Next(id)
                if self.consumers.get(id).is_some_and(|it| !it.serves_clients()) =>
            {
                self.pass_on(id, UnservedRequest::of(&message), cx);
            }
            Target::Ack(id) => {
                if !reply.is_empty() {
                    // The client waits for a confirmation, so the removal of the acknowledged
                    // message must not be deferred.
                    self.flush_deferred(cx);
                }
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

    /// Whether the last turn has left effects that the stream can carry out now.
    pub(crate) fn has_effects(&self) -> bool {
        self.is_cut_short
            && self.queue.state() != StoreState::Leased
            && self.queue.phase() == Phase::Running
    }

    /// See [`Readers::yields_to_replica`].
    pub(crate) fn yields_to_replica(&mut self) -> bool {
        self.readers.yields_to_replica(&self.queue)
    }

    /// Whether some consumers do not know of a new retention policy yet.
    #[cfg(test)]
    pub(crate) fn has_unaware_consumers(&self) -> bool {
        self.notifications.has_unaware()
    }

    /// Suspends a stream until [`StreamEntry::begin_stream`], so that its consumers can be opened
    /// in several turns.
    pub fn suspend(&mut self, cx: &mut ShardContext<'_>) {
        self.queue.suspend(Phase::Starting, cx.backlog);
    }

    /// Whether the stream is [suspended](StreamEntry::suspend), and will run afterwards.
    pub fn is_starting(&self) -> bool {
        self.queue.phase() == Phase::Starting
    }

    /// Starts a stream once its consumers are recovered.
    pub fn begin_stream(&mut self, cx: &mut ShardContext<'_>) {
        self.release_opened(cx);
        self.queue.resume(cx.ready);
        self.write_stream(cx, |entry, cx| entry.stream.start(cx.now));
    }

    /// Makes the stream's subscriptions match its configuration. Many changes take several turns,
    /// and messages and requests for the stream wait until then.
    pub(crate) fn update_subscriptions(&mut self, cx: &mut ShardContext<'_>) {
        self.subscriptions.update(&self.stream, cx);
        if !self.change_subjects(cx) {
            self.queue.hold_input(cx.backlog, cx.ready);
        }
    }

    /// Applies a bounded number of the pending changes of subscriptions. Returns whether all are
    /// done.
    pub(crate) fn change_subjects(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let delays_replies = self.subscriptions.is_changing() && !self.responses.is_empty();
        self.subscriptions.apply_changes(cx);
        let is_done = !self.subscriptions.is_changing();
        if is_done && delays_replies {
            self.mark_dirty(cx);
        }
        is_done
    }

    /// Whether work on the stream's store may take long.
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

    /// Handles a message on one of a stream's subjects, after all earlier input has been handled.
    pub(super) fn publish(
        &mut self,
        message: Incoming,
        trace: Option<Box<Trace>>,
        cx: &mut ShardContext<'_>,
    ) {
        if self.start_prefetch_for(&message, cx) {
            let input = Input::Publish { stream: self.id, message, trace };
            return self.queue.push_front(input, cx.backlog);
        }

        if let Some(trace) = trace {
            self.tracer.publish(inbound(message, Origin::Client), trace, &mut self.stream, cx.now);
        } else if self.burst.takes_message(
            &message,
            cx.settings,
            cx.requests.arrival(cx.now.steady),
        ) {
            self.stream.start_publish(inbound(message, Origin::Client), cx.now);
        } else {
            return self.change_stream(cx, |entry, _| entry.stream.dropped(&message.reply));
        }

        if let Some(job) = self.stream.awaited() {
            if let StoreState::Free(store) = self.store_state() {
                store.spawn_commit(job, cx);
            }
            return;
        }
        self.mark_dirty(cx);
        self.pump_stream(cx);
    }

    /// A message or a reply for a mirror or source.
    fn source_message(
        &mut self,
        source: SubscriptionId,
        message: Incoming,
        cx: &mut ShardContext<'_>,
    ) {
        if self.start_prefetch_for(&message, cx) {
            let input = Input::message(Target::Source(self.id, source), "", message, &NoRequester);
            return self.queue.push_front(input, cx.backlog);
        }
        if !self.subscriptions.has_source(source) {
            return;
        }
        self.write_stream(cx, |entry, cx| {
            entry.stream.received(source, inbound(message, Origin::Source), cx.now)
        });
    }

    /// Applies a configuration that was given to the stream's store. It is too late to refuse the
    /// configuration, even after an error.
    pub(crate) fn adopt_config(
        &mut self,
        (config, stored): UpdateOutcome,
        cx: &mut ShardContext<'_>,
    ) -> Result<(), ApiError> {
        cx.catalog.assignments().assign(&self.account, &config);
        let old = self.stream.config();
        let names = (&*self.account, &*self.name, None);
        super::catalog::policies::log_removed_extensions(
            names,
            &old.metadata,
            &config.metadata,
            cx.out,
        );
        let changes_retention = old.retention != config.retention;
        let becomes_interest = changes_retention && config.retention == RetentionPolicy::Interest;
        if old.num_replicas != config.num_replicas {
            // The new configuration may belong to another tier.
            cx.accounts.add_usage(&self.account, old, -self.used_bytes);
            cx.accounts.add_usage(&self.account, &config, self.used_bytes);
        }

        self.change_stream(cx, |entry, cx| {
            let commit = entry.stream.guarantees().commit;
            entry.stream.adopt_config(config, cx.now);
            if entry.stream.guarantees().commit != commit {
                let directory = cx.files.consumer_directory(&entry.account, entry.stream.config());
                entry.consumers.set_directory(entry.consumer_directory.insert(directory));
            }
            entry.update_subscriptions(cx);

            if changes_retention {
                entry.change_stream(cx, |entry, _| {
                    entry.notifications.begin_retention(&mut entry.stream, &entry.consumers)
                });
                source_consumers::follow_retention(entry, cx);
            }
            if becomes_interest {
                entry.release_from(StreamSequence::ZERO, cx);
            }
        });
        if jetstream_api::remote::age(self.stream.config()).is_none() {
            self.gets.recall_room = None;
        }
        kept::check(self, cx);
        stored.map_err(|error| ErrorKind::StreamUpdate.with(error))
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
    pub(super) fn get(&self, id: impl Into<AssetId>) -> Option<&StreamEntry> {
        self.entries.get(&self.stream_of(id.into())?).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, id: impl Into<AssetId>) -> Option<&mut StreamEntry> {
        self.split(Some(id.into())).0
    }

    /// An entry, and the index in which it registers its consumers.
    #[inline]
    pub(super) fn split(
        &mut self,
        id: Option<AssetId>,
    ) -> (Option<&mut StreamEntry>, &mut Parents) {
        let id = id.and_then(|id| self.stream_of(id));
        (id.and_then(|id| self.entries.get_mut(&id)).map(Box::as_mut), &mut self.parents)
    }

    /// The entries of an account, in the order of their names.
    pub(super) fn of_account(&self, account: &Account) -> impl Iterator<Item = &StreamEntry> {
        account.streams.values().filter_map(|id| self.get(*id))
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn consumer_count(&self) -> usize {
        self.parents.len()
    }

    /// All entries, in random order.
    pub(super) fn values(&self) -> impl Iterator<Item = &StreamEntry> {
        self.entries.values().map(Box::as_ref)
    }

    /// Returns the entries in arbitrary order. The order must not affect any output.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut StreamEntry> {
        self.entries.values_mut().map(Box::as_mut)
    }

    pub(super) fn insert(&mut self, entry: StreamEntry) {
        self.entries.insert(entry.id, Box::new(entry));
    }

    /// Removes an entry whose consumers have all been removed.
    pub(super) fn remove(&mut self, id: StreamId) -> Option<Box<StreamEntry>> {
        self.entries.remove(&id).inspect(|entry| debug_assert!(entry.consumers.is_empty()))
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        for entry in self.entries.values_mut() {
            entry.stream.clock_stepped(step);
            entry.consumers.clock_stepped(step);
        }
    }

    pub(super) fn check_invariants(&self) {
        for entry in self.values() {
            let (consumers, names) = (&entry.consumers, entry.consumers.by_name());
            for (name, id) in names {
                let parent = consumers.get(*id).and(self.parents.get(id));
                assert_eq!(parent, Some(&entry.id), "consumer '{name}' of {}", entry.label());
            }
            assert_eq!(consumers.len(), names.len(), "names of consumers");
            consumers.values().for_each(|found| found.consumer.check_invariants());
            // A stream that is in the middle of long-running work is checked after that work has
            // ended.
            if !entry.queue.is_open() {
                entry.stream.check_invariants();
            }
        }
        let consumers: usize = self.values().map(|entry| entry.consumers.len()).sum();
        assert_eq!(self.consumer_count(), consumers, "every consumer belongs to one stream");
    }
}

/// A message for the engine of a stream.
fn inbound(message: Incoming, from: Origin) -> InboundMessage {
    let Incoming { subject, reply, header, payload } = message;
    InboundMessage { subject, reply, header, payload, from }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::*;

    #[test]
    fn stream_update_changes_subscriptions_and_the_storage_reservation() {
        let mut bench = Bench::new();
        bench.create("S", r#","subjects":["a","b"],"max_bytes":1000"#);
        assert_eq!(bench.engine.usage().reserved.get(StorageType::File), 1000);
        let updated = bench.api(
            "STREAM.UPDATE.S",
            r#"{"name":"S","subjects":["b","c"],"allow_direct":true,"max_bytes":3000}"#,
        );
        assert_eq!(updated["config"]["max_bytes"], 3000);
        assert_eq!(bench.engine.usage().reserved.get(StorageType::File), 3000);
        assert_eq!(bench.request_in("$G", "a", "", "x"), [] as [String; 0]);
        assert_eq!(bench.request("c", "x"), r#"{"stream":"S","seq":1}"#);
        let direct = bench.request("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#);
        assert!(direct.ends_with("\r\n\r\nx"), "{direct}");
        let last = bench.request("$JS.API.DIRECT.GET.S.c", "");
        assert!(last.contains("Nats-Sequence: 1\r\n"), "{last}");
        bench.api("STREAM.DELETE.S", "");
        assert_eq!(bench.engine.usage().reserved.get(StorageType::File), 0);
    }

    /// Regression test: consumers kept the retention policy that the stream had when they were
    /// created. After an update to interest retention, their acknowledged messages were not
    /// removed.
    #[test]
    fn retention_update_applies_to_existing_consumers() {
        let mut bench = Bench::new();
        bench.create("S", "");
        bench.consumer("S", "c", "");
        for n in 1..=4 {
            bench.request("S", &n.to_string());
        }
        let messages =
            |bench: &mut Bench| bench.api("STREAM.INFO.S", "")["state"]["messages"].clone();
        let mut acked = 0;
        let mut acknowledge = |bench: &mut Bench| {
            acked += 1;
            bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
            let ack = format!("$JS.ACK.S.c.1.{acked}.{acked}.0.0");
            bench.publish_in("$G", &ack, "", "", "+ACK");
            bench.settle();
        };
        acknowledge(&mut bench);
        assert_eq!(messages(&mut bench), 4);
        let update = |bench: &mut Bench, retention: &str| {
            let body = format!(r#"{{"name":"S","retention":"{retention}"}}"#);
            assert_eq!(code(&bench.api("STREAM.UPDATE.S", &body)), 0);
        };
        update(&mut bench, "interest");
        assert_eq!(messages(&mut bench), 3, "the first was acknowledged");
        acknowledge(&mut bench);
        assert_eq!(messages(&mut bench), 2);
        update(&mut bench, "limits");
        acknowledge(&mut bench);
        assert_eq!(messages(&mut bench), 2);
    }
}
