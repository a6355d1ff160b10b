//! JetStream of one server: accounts with their streams and consumers, and the API.
//!
//! A [`Shard`] is one shard of the server: it owns the streams whose names hash to it, with their consumers
//! ([`Shard::shards`]). State that spans streams is in `catalog`, which all shards share. A shard does I/O only
//! through its disk and its [`Host`]. Its driver
//! 1. adds the accounts ([`Shard::add_account`]), which recovers their stored streams, and reports changes of their
//!    limits ([`Shard::set_account`]);
//! 2. dispatches the messages that arrive on the shard's subscriptions ([`Shard::received`]) and changes of the
//!    interest that it watches ([`Shard::interest_changed`]);
//! 3. calls [`Shard::start_commit`] after handing in all pending input, runs every job from [`Shard::next_job`]
//!    on any thread, and passes it to [`Shard::finish`]: stored messages become durable with one sync per stream,
//!    and are then acknowledged and delivered. Or it calls [`Shard::commit`], which does all this synchronously;
//! 4. calls [`Shard::tick`] once [`Shard::next_deadline`] has passed, and
//!    [`Shard::work`] as long as [`Shard::has_work`];
//! 5. with several shards, hands each request to the shard that [`shard_of_request`] names, gives all shards the
//!    same accounts in the same order ([`Shard::admit_account`]), and delivers their messages to each other
//!    ([`Shard::take_shard_messages`]).
//!
//! A shard never reuses the id of a stream or consumer, so a message for a deleted one finds nothing.

pub mod accounts;
mod advisory;
mod api;
mod assets;
mod backup;
mod catalog;
mod clock;
mod commit;
mod effects;
mod entry;
mod exchange;
mod host;
mod ids;
mod invariants;
mod monitor;
mod recovery;
mod replica;
mod scheduler;
mod settings;
mod timers;
mod tracing;

#[cfg(test)]
mod tests;

pub use crate::util::parallel::ParallelFor;
pub use accounts::account::AccountSpec;
pub use accounts::usage::Tiers;
pub use api::dispatch::{CompletedRequest, NoRequester, Requester};
pub use api::info::StreamView;
pub use assets::assignments::{Announcement, ReplyTo};
pub use assets::delete::Closing;
pub use catalog::validate::{CatalogView, Planned, PlannedConsumer};
pub use exchange::{ShardId, ShardMessage, shard_of_request, shard_of_stream};
pub use host::{ClientId, Delivery, Host, Incoming, Level, Outgoing, Target};
pub use ids::{
    AssetId, ConsumerId, GroupId, JobId, RestoreId, SnapshotId, StreamId, StreamKey, Watcher,
};
pub use monitor::{
    AccountDetail, AccountsInUse, ConsumerRaftGroup, DetailCursor, DetailOptions, StoredStreams,
    StreamDetail, Totals, Unhealthy,
};
pub use recovery::open::{AccountOpener, OpenedAccount};
pub use scheduler::job::Job;
pub use settings::{Commit, Keys, Settings};
pub use tracing::Trace;

use crate::api::responses::ClusterInfo;
use crate::config::StreamMeta;
use crate::consumer::store::files::ConsumerDirectory;
use crate::consumer::subjects::reset_consumer;
use crate::consumer::{Consumer, FilterIndex};
use crate::disk::{DiskJob, SharedDisk};
use crate::store::RandomSource;
use crate::store::error::StoreError;
use crate::stream::{Stream, SubscriptionId};
use crate::util::random::Random;
use crate::util::time::Timestamp;
use accounts::account::Account;
use accounts::usage::ServerUsage;
use ahash::RandomState;
use api::overload::{Burst, Requests};
use assets::create::Creation;
use assets::update::SubjectChanges;
use backup::restore::Restoring;
use backup::snapshot::Snapshot;
use catalog::Catalog;
use commit::group_commit::{GroupCommit, SyncState};
use commit::pending_replies::{PendingReplies, PendingReply};
use effects::ConsumerEvent;
use entry::StreamEntries;
use exchange::Exchange;
use ids::{GlobalStreamId, IdSource};
use recovery::files::{Files, Opened};
use replica::consumer::Unsent;
pub use replica::consumer::{DecodedState, TaskEvent};
use replica::stream::ClusterOutbox;
use scheduler::job_queue::JobQueue;
use scheduler::run_queue::{RunQueue, Runnable};
use scheduler::store_queue::{Backlog, Input, StoreQueue};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use thin_vec::ThinVec;
use timers::Schedule;

/// Creates cryptographically secure random sources.
pub type Secrets = Arc<dyn Fn() -> Box<dyn RandomSource + Send> + Send + Sync>;

/// A map by id. Its order is random, and must not affect any output.
type ById<Id, T> = HashMap<Id, T, RandomState>;

/// A stream with its store and its consumers, and the engine's state for them.
pub(crate) struct StreamEntry {
    account: String,
    name: String,
    stream: Stream,
    /// Its consumers by id. Boxed: a consumer is large, and a growing map has room for twice as many as there are.
    consumers: ById<ConsumerId, Box<ConsumerEntry>>,
    /// Their ids by name.
    consumer_ids: BTreeMap<String, ConsumerId>,
    /// Some consumer takes acknowledgements, so the stream is subscribed to the version 2 ack subjects.
    takes_acks: bool,
    /// The directory of its consumers' files, once the first consumer is created.
    consumer_directory: Option<Arc<ConsumerDirectory>>,
    /// Its consumers that serve mirrors and sources.
    direct_consumers: BTreeSet<ConsumerId>,
    /// Its consumers by filter, to find those that get a message.
    filters: FilterIndex<ConsumerId>,
    /// The consumer that last still needed a message which another one had acknowledged. It is checked first next time,
    /// because consumers mostly follow each other.
    last_needed_by: ConsumerId,
    /// Consumers that may hold deliveries their filters do not match any more.
    refiltered: BTreeSet<ConsumerId>,
    /// The subjects it is subscribed to.
    subjects: Arc<[String]>,
    sync: SyncState,
    /// The current burst of messages.
    burst: Burst,
    /// Its store's maintenance is due, may take long, and has not started.
    awaits_maintenance: bool,
    /// Its maintenance was passed over because a task had the store.
    is_maintenance_overdue: bool,
    /// The stream's creation is not durable yet.
    is_new: bool,
    /// Replies of the API that wait for a sync.
    responses: ThinVec<PendingReply>,
    /// The number of publish answers that wait for a sync.
    held: usize,
    /// Consumers and other work that wait for the stream: the next message is not durable yet, or a task has the store.
    parked: Vec<Runnable>,
    /// Its subscriptions for mirror and sources.
    sources: BTreeSet<SubscriptionId>,
    /// Its subscriptions for direct gets, with their targets.
    direct: Vec<(String, Target)>,
    /// Input that arrived while its store was lent; kept until the stream has caught up.
    store_queue: Option<Box<StoreQueue>>,
    /// Subscriptions that are still to be made or ended.
    subject_changes: Option<Box<SubjectChanges>>,
    /// Its consumers have more notifications pending than fit into one turn.
    is_cut_short: bool,
    /// The notification that the remaining consumers must get first.
    event: Option<Box<ConsumerEvent>>,
    /// Consumers that have not been told of a new retention policy yet.
    unaware: Vec<ConsumerId>,
    /// Consumers whose pending messages must be counted or indexed, which takes long.
    uncounted: BTreeSet<ConsumerId>,
    /// New replicated consumers that lead once a task has found their start.
    unstarted: VecDeque<ConsumerId>,
    /// What its info shows of the cluster, if there is one.
    cluster: Option<Box<StreamView>>,
    /// Consumers that have left it because it is being unloaded.
    closing: Closing,
    /// Why a task has failed to apply a committed configuration or to create a consumer, until the cluster asks.
    failed_update: Option<StoreError>,
    /// What a task has changed in its replica, until the cluster asks.
    changed: Option<Box<replica::stream::Changed>>,
    /// Who has had its store for reading, and who is next.
    readers: scheduler::slow_read::ReaderQueue,
    /// The trace of the message that it is handling in steps.
    trace: Option<Box<Trace>>,
    /// The work on the files of its consumers that are replicas.
    saving: replica::consumer_state::StateWrites,
    /// See [`Shard::set_remote_consumers`].
    remote_consumers: Vec<crate::backup::ConsumerBackup>,
}

impl StreamEntry {
    /// Its consumers except those of mirrors and sources, in the order of their names.
    fn public_consumers(&self) -> impl Iterator<Item = &Consumer> {
        let all = self.consumer_ids.values().filter_map(|id| self.consumers.get(id));
        all.map(|entry| &entry.consumer).filter(|consumer| !consumer.config().direct)
    }

    /// How many those are.
    fn public_count(&self) -> usize {
        self.consumers.len().saturating_sub(self.direct_consumers.len())
    }

    /// The stream's name in log messages.
    fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }
}

/// A consumer and the engine's state for it.
pub(crate) struct ConsumerEntry {
    stream: StreamId,
    consumer: Consumer,
    /// It waits for its turn to deliver, or for a sync of its stream.
    queued: bool,
    /// API answers that wait for its state to be written.
    responses: ThinVec<PendingReply>,
    /// The reply to its creation has not been sent, so it delivers nothing yet: the client may not read before it has
    /// the reply, and messages that are not acknowledged in time are redelivered.
    unannounced: bool,
    /// What the cluster waits for, or the consumer waits for from the cluster.
    handover: Handover,
    /// On the leader of a replicated consumer: the proposals, and the output that waits for their commit.
    unsent: Option<Box<Unsent>>,
    /// What its info shows of the cluster, if there is one.
    cluster: Option<Box<ClusterInfo>>,
}

/// A consumer's state while a task starts it for the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    None,
    /// A task has created it. It delivers nothing until [`Shard::host_consumer`] has returned it.
    Created,
    /// It is elected, and sleeps until a task has found its start.
    Elected,
    /// It is a replica whose state is in no log and no file yet, so it must not join its group.
    Unsaved,
}

/// One shard of a server's JetStream. See the module for how to drive it.
pub struct Shard {
    shard: ShardId,
    catalog: Arc<Catalog>,
    exchange: Exchange,
    settings: Settings,
    disk: SharedDisk,
    secrets: Secrets,
    accounts: BTreeMap<String, Account>,
    /// An account has gained or lost JetStream, its first stream or its last.
    accounts_changed: bool,
    streams: StreamEntries,
    usage: Arc<ServerUsage>,
    random: Random,
    ids: IdSource,
    schedule: Schedule,
    commits: GroupCommit,
    replies: PendingReplies,
    snapshots: BTreeMap<SnapshotId, Snapshot>,
    /// See [`Shard::set_old_peers`].
    has_old_peers: bool,
    restores: BTreeMap<RestoreId, Restoring>,
    jobs: JobQueue,
    backlog: Backlog,
    /// Streams whose files a task creates, by account and name.
    creations: BTreeMap<StreamKey, Creation>,
    /// The current bursts of requests.
    requests: Requests,
    ready: RunQueue,
    /// How streams are opened at the start.
    parallel_for: ParallelFor,
    /// Assigned streams whose stores a task opens or closes, or (`Some`) has opened, by account and name.
    opening: BTreeMap<StreamKey, Option<Opened>>,
    /// Those of them that are new. Their directories must not be read: the first sync puts the metadata in place.
    created_ahead: BTreeMap<StreamKey, StreamMeta>,
    for_cluster: ClusterOutbox,
    /// Why the shard takes no more input.
    failed: Option<String>,
    api_total: u64,
    api_errors: u64,
    /// Calls of [`Shard::debug_check`] since its last check.
    unchecked: Cell<usize>,
}

impl Shard {
    /// The only shard of a server, without accounts.
    pub fn new(settings: Settings, disk: SharedDisk, secrets: Secrets, seed: u64) -> Shard {
        let catalog = Shard::catalog(&settings, 1);
        Shard::of_shard(ShardId::ONLY, catalog, settings, disk, secrets, seed)
    }

    /// The shards of a server, without accounts: `count` that hold streams, and in a cluster one before them for the
    /// meta group.
    pub fn shards(
        count: usize,
        settings: &Settings,
        disk: &SharedDisk,
        secrets: &Secrets,
        seed: u64,
    ) -> Vec<Shard> {
        let first = usize::from(settings.clustered.is_some());
        let count = first + count;
        let catalog = Shard::catalog(settings, count);
        let mut seeds = Random::new(seed);
        let engine = |index| {
            let (shard, catalog) = (ShardId { index, count, first }, catalog.clone());
            let (settings, disk, secrets) = (settings.clone(), disk.clone(), secrets.clone());
            Shard::of_shard(shard, catalog, settings, disk, secrets, seeds.next())
        };
        (0..count).map(engine).collect()
    }

    fn catalog(settings: &Settings, shards: usize) -> Arc<Catalog> {
        let usage = ServerUsage::new(settings.max_memory, settings.max_store, shards);
        usage.set_max_consumers(settings.default_max_consumers);
        Arc::new(Catalog::new(Arc::new(usage), settings.max_duplicate_window))
    }

    fn of_shard(
        shard: ShardId,
        catalog: Arc<Catalog>,
        settings: Settings,
        disk: SharedDisk,
        secrets: Secrets,
        seed: u64,
    ) -> Shard {
        Shard {
            shard,
            usage: catalog.usage.clone(),
            catalog,
            exchange: Exchange::default(),
            settings,
            disk,
            secrets,
            accounts: BTreeMap::new(),
            accounts_changed: false,
            streams: StreamEntries::default(),
            random: Random::new(seed),
            ids: IdSource::default(),
            schedule: Schedule::default(),
            snapshots: BTreeMap::new(),
            has_old_peers: false,
            restores: BTreeMap::new(),
            jobs: JobQueue::default(),
            backlog: Backlog::default(),
            commits: GroupCommit::default(),
            replies: PendingReplies::default(),
            creations: BTreeMap::new(),
            requests: Requests::default(),
            ready: RunQueue::default(),
            parallel_for: crate::util::parallel::in_turn(),
            opening: BTreeMap::new(),
            created_ahead: BTreeMap::new(),
            for_cluster: ClusterOutbox::default(),
            failed: None,
            api_total: 0,
            api_errors: 0,
            unchecked: Cell::new(0),
        }
    }

    /// Lets several threads open streams at start-up.
    pub fn set_parallel_for(&mut self, parallel_for: ParallelFor) {
        self.parallel_for = parallel_for;
    }

    fn files(&self) -> Files<'_> {
        Files {
            disk: &self.disk,
            settings: &self.settings,
            secrets: &self.secrets,
            parallel_for: &self.parallel_for,
            is_serving: false,
        }
    }

    /// How work is spread over threads at the start.
    pub fn parallel_for(&self) -> ParallelFor {
        self.parallel_for.clone()
    }

    /// The disk.
    pub fn disk(&self) -> &SharedDisk {
        &self.disk
    }

    /// Creates cryptographically secure random sources.
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The server's used and reserved bytes.
    pub fn usage(&self) -> &Arc<ServerUsage> {
        &self.usage
    }

    /// The number of this shard's API responses, and how many were errors.
    pub fn api_counts(&self) -> (u64, u64) {
        (self.api_total, self.api_errors)
    }

    /// Why the shard takes no more input, if it has failed.
    pub fn failed(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// Handles a message that arrived on a subscription.
    pub fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.debug_check();
        if self.failed.is_some() {
            return;
        }
        let message = if target == Target::Api && self.backlog.has_names() {
            let Some(message) = self.queue_by_name(account, message, requester) else {
                return;
            };
            message
        } else {
            message
        };
        if let Some(stream) = self.queued_stream(target, account, &message.subject) {
            return self.queue_last(stream, Input::message(target, account, message, requester));
        }
        self.receive(target, account, message, requester, now, out);
    }

    /// Handles a message that need not wait.
    fn receive(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        match target {
            Target::Publish(id) => self.publish(id, message, now, out),
            Target::Api => match self.consumer_to_reset(account, &message.subject) {
                // Only the consumer's leader answers.
                Some(id) if self.streams.consumer(id).is_some_and(|c| c.consumer.is_asleep()) => {}
                Some(id) => self.reset_request(id, message, account, now, out),
                None => self.api(account, &message, requester, now, out),
            },
            Target::DirectGet(id) => self.direct_get(id, &message, None, out),
            Target::DirectGetLast(id) => {
                let subject = last_subject(&message.subject);
                self.direct_get(id, &message, Some(subject), out);
            }
            Target::Source(id, source) => self.source_message(id, source, message, now, out),
            Target::Ack(id) => self.ack(id, &message, now, out),
            Target::StreamAck(id) => self.ack_by_name(id, &message, now, out),
            Target::FlowControl(id) => self.flow_control(id, &message, now, out),
            Target::Next(id) => self.pull(id, &message, now, out),
            Target::DeadLetter(id) => {
                self.with_consumer(id, now, out, |entry, turn| {
                    entry.consumer.dead_letter_replied(turn, &message.subject, &message.payload);
                });
            }
            Target::SnapshotAck(id) => self.snapshot_acked(id),
            Target::Restore(id) => self.restore_chunk(id, &message, now, out),
            // The cluster layer around this engine handles these.
            Target::Group(_) | Target::Cluster | Target::Forwarded => {}
        }
    }

    /// Whether [`Shard::work`] has something to do.
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// When [`Shard::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let delayed = self.replies.deadline();
        let drops = self.drops_deadline();
        [self.schedule.next(), self.commits.deadline(), delayed, drops].into_iter().flatten().min()
    }

    /// Stops the shard: notifies waiting clients, and closes the stores.
    pub fn stop(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.finish_effects(now, out);
        let accounts = self.accounts.values();
        let streams: Vec<StreamId> = accounts.flat_map(|a| a.streams.values().copied()).collect();
        self.stop_streams(&streams, now, out);
        self.leave(out);
    }

    /// Stops streams and their consumers. Their disk jobs run together, in parallel where possible.
    fn stop_streams(&mut self, streams: &[StreamId], now: Timestamp, out: &mut dyn Host) {
        let mut jobs = Vec::new();
        for id in streams {
            self.stop_consumers(*id, &mut jobs, now, out);
            let Some(entry) = self.streams.get_mut(id) else { continue };
            let closing = std::mem::take(&mut entry.closing);
            self.close_now(closing, now, out);
            let Some(entry) = self.streams.get_mut(id) else { continue };
            let label = format!("stream '{}'", entry.name);
            match entry.stream.start_stop(now) {
                Ok(job) => jobs.extend(job.map(|job| (label, job))),
                Err(error) => out.log(Level::Warn, &format!("Could not stop {label}: {error}")),
            }
        }
        let run = |at: usize| {
            // The result is checked below.
            let _ = jobs.get(at).map(|(_, job)| job.run());
        };
        (self.parallel_for)(jobs.len(), &run);
        for (label, job) in jobs {
            if let Err(failure) = job.run() {
                let error = failure.error();
                out.log(Level::Warn, &format!("Could not stop {label}: {error}"));
            }
        }
    }

    /// Stops a stream's consumers, and adds their final writes to `jobs`.
    fn stop_consumers(
        &mut self,
        stream: StreamId,
        jobs: &mut Vec<(String, Arc<DiskJob>)>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let consumers: Vec<ConsumerId> = entry.consumer_ids.values().copied().collect();
        for consumer in consumers {
            self.with_consumer(consumer, now, out, |entry, _| entry.consumer.announce_shutdown());
            if let Some(entry) = self.streams.consumer_mut(consumer)
                && let Some(job) = entry.consumer.start_stop(now)
            {
                jobs.push((format!("consumer '{}'", entry.consumer.name()), job));
            }
        }
    }

    /// A new id for anything that has its own messages, from the same sequence as stream and consumer ids.
    pub fn next_id<T>(&mut self, new: fn(u64) -> T) -> T {
        self.ids.next(new)
    }

    /// Stops JetStream on all shards because nothing can be stored, so that clients get no responders.
    fn shut_down(&mut self, error: StoreError, out: &mut dyn Host) {
        let reason = error.to_string();
        self.announce_failure(&reason);
        self.stop_serving(reason, out);
    }

    /// Stops taking input on this shard.
    fn stop_serving(&mut self, reason: String, out: &mut dyn Host) {
        self.failed = Some(reason);
        self.leave(out);
    }

    /// Ends all subscriptions.
    fn leave(&self, out: &mut dyn Host) {
        let streams: Vec<StreamId> =
            self.accounts.values().flat_map(|account| account.streams.values().copied()).collect();
        for id in streams {
            self.leave_stream(id, out);
        }
        for id in self.snapshots.keys() {
            out.unsubscribe_all(Target::SnapshotAck(*id));
        }
        for id in self.restores.keys() {
            out.unsubscribe_all(Target::Restore(*id));
        }
        out.unsubscribe_all(Target::Api);
    }

    fn leave_stream(&self, id: StreamId, out: &mut dyn Host) {
        let Some(entry) = self.streams.get(&id) else { return };
        if self.settings.clustered.is_none() {
            out.limit_rate(&entry.account, &entry.name, None);
        }
        for consumer in entry.consumer_ids.values() {
            assets::consumers::unsubscribe(*consumer, &entry.account, out);
        }
        for source in &entry.sources {
            out.unsubscribe_all(Target::Source(id, *source));
        }
        for target in of_stream(id) {
            out.unsubscribe_all(target);
        }
    }

    /// Marks a stream for the next commit.
    fn mark_dirty(&mut self, id: StreamId) {
        if let Some(entry) = self.streams.get_mut(&id) {
            self.commits.mark_dirty(id, &mut entry.sync);
        }
    }

    /// Whether the account has a stream of that name.
    fn is_taken(&self, account: &str, name: &str) -> bool {
        self.stream_id(account, name).is_some()
            || self.is_offline(account, name)
            || self.is_being_placed(account, name)
            || self.creations.contains_key(&StreamKey::new(account, name))
    }

    /// The consumer that a request asks to reset, if it is such a request.
    fn consumer_to_reset(&self, account: &str, subject: &[u8]) -> Option<ConsumerId> {
        let (stream, consumer) = reset_consumer(subject)?;
        self.streams.get(&self.stream_id(account, stream)?)?.consumer_ids.get(consumer).copied()
    }

    /// The stream of that name.
    fn stream_id(&self, account: &str, name: &str) -> Option<StreamId> {
        self.accounts.get(account)?.streams.get(name).copied()
    }
}

/// The time between two moments, formatted for log lines.
fn elapsed(from: Timestamp, to: Timestamp) -> String {
    let nanos = to.saturating_since(from).as_nanos();
    crate::duration::format(i64::try_from(nanos).unwrap_or(i64::MAX))
}

/// The targets of a stream's own subscriptions, except those for its mirror and sources.
fn of_stream(id: StreamId) -> [Target; 4] {
    [Target::Publish(id), Target::DirectGet(id), Target::DirectGetLast(id), Target::StreamAck(id)]
}

/// The subject after `$JS.API.DIRECT.GET.<stream>.`.
fn last_subject(subject: &[u8]) -> &[u8] {
    let mut tokens = subject.splitn(6, |byte| *byte == b'.');
    tokens.nth(5).unwrap_or_default()
}
