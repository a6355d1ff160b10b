//! JetStream of one server: accounts with their streams and consumers, and the API.
//!
//! A [`Shard`] is one shard of the server: it owns the streams whose names hash to it, with their
//! consumers ([`Shard::shards`]). State that spans streams is in `catalog`, which all shards share.
//! A shard does I/O only through its disk and its [`Host`]. Its driver
//! 1. adds the accounts ([`Shard::set_account`]), which recovers their stored streams, and
//!    reports changes of their limits in the same way;
//! 2. dispatches the messages that arrive on the shard's subscriptions ([`Shard::received`]) and
//!    changes of the interest that it watches ([`Shard::interest_changed`]);
//! 3. calls [`Shard::start_commit`] after handing in all pending input, runs every job from
//!    [`Shard::next_job`] on any thread, and passes it to [`Shard::finish`]: stored messages become
//!    durable with one sync per stream, and are then acknowledged and delivered. Alternatively, the
//!    driver calls [`Shard::commit`], which does all this synchronously;
//! 4. calls [`Shard::tick`] once [`Shard::next_deadline`] has passed, and
//!    [`Shard::work`] as long as [`Shard::has_work`];
//! 5. with several shards, hands each request to the shard that [`shard_of_request`] names, gives
//!    all shards the same accounts in the same order ([`Shard::admit_account`]), and delivers their
//!    messages to each other ([`Shard::take_shard_messages`]).
//!
//! A shard only routes input, and handles the work that concerns several streams or a stream's
//! name. The work on one stream is done by its [`StreamEntry`], with the services of a
//! [`ShardContext`].
//!
//! Invariant: accounts, entries and the catalog agree on which streams run
//! ([`Shard::check_invariants`]).

pub mod accounts;
mod advisory;
mod api;
mod assets;
mod backup;
mod catalog;
mod commit;
mod consumer_set;
mod context;
mod disk_use;
mod entry;
mod exchange;
mod host;
mod ids;
mod inspection;
mod memory;
mod monitor;
mod outbox;
mod recovery;
mod scheduler;
mod settings;
mod timers;
mod tracing;
mod turn;

#[cfg(test)]
mod tests;

pub use accounts::account::{AccountSpec, Accounts};
pub use api::announce::{Announcement, ReplyTo};
pub use api::info::InfoOptions;
pub use api::info::StreamView;
pub use api::request::{CompletedRequest, NoRequester, Requester};
pub use assets::saved_tail::SavedTail;
pub use catalog::validate::{CatalogView, PlannedConsumer, PlannedStream};
pub use commit::gathering::{Crowd, Gathering};
pub use consumer_set::{ConsumerEntry, ConsumerSet};
pub use context::ShardContext;
pub use disk_use::{FileTotals, measure_disk_use};
pub use entry::StreamEntry;
pub use entry::closing::ClosingAssets;
pub use entry::consumer_replica::DecodedState;
pub use entry::stream_replica::{remove_absent, withdraw_mirror};
pub use exchange::{ShardId, ShardMessage, shard_of_request, shard_of_stream};
pub use host::{ClientId, Delivery, Host, Level, Target};
pub use ids::{
    AssetId, ConsumerId, GroupId, JobId, RestoreId, SnapshotId, StreamId, StreamKey, Watcher,
};
pub use inspection::{Inspection, TopConsumers};
use jetstream_util::parallel::ParallelFor;
pub use monitor::{
    AccountDetail, AccountsInUse, ConsumerRaftGroup, DetailCursor, DetailOptions, HealthProblem,
    StreamDetail, Totals,
};
pub use outbox::{ClusterOutbox, RemovalResult, ShardEvent};
pub use recovery::files::{DirectoryError, Files};
pub use recovery::inspect::StreamFiles;
pub use recovery::inventory::StoredStreams;
pub use recovery::open::{AccountOpener, OpenedAccount, Openings};
pub use scheduler::job::Job;
pub use settings::Settings;
pub use tracing::Trace;

use accounts::usage::ServerUsage;
use ahash::RandomState;
use api::overload::Requests;
use assets::create::Creations;
use assets::offline::OfflineStreams;
use backup::restore::Restores;
use backup::snapshot::Snapshots;
use catalog::Catalog;
use commit::group_commit::GroupCommit;
use commit::pending_replies::PendingReplies;
use consumer_set::Handover;
use entry::StreamEntries;
use exchange::Exchange;
use ids::{GlobalStreamId, IdSource};
use jetstream_disk::SharedDisk;
use jetstream_store::keys::Secrets;
use jetstream_stream::Stream;
use jetstream_util::random::Random;
use jetstream_util::time::{Instant, Now};
use memory::Evictions;
use scheduler::job_queue::JobQueue;
use scheduler::run_queue::RunQueue;
use scheduler::store_queue::Backlog;
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use timers::Schedule;

/// A map by id. Its order is random, and must not affect any output.
type ById<Id, T> = HashMap<Id, T, RandomState>;

/// One shard of a server's JetStream. See the module for how to drive it.
pub struct Shard {
    shard: ShardId,
    streams: StreamEntries,
    offline: OfflineStreams,
    creations: Creations,
    openings: Openings,
    restores: Restores,
    exchange: Exchange,
    evictions: Evictions,
    /// Calls of [`Shard::debug_check`] since its last check.
    unchecked: Cell<usize>,

    // The services of a `ShardContext`.
    catalog: Arc<Catalog>,
    files: Files,
    accounts: Accounts,
    requests: Requests,
    backlog: Backlog,
    random: Random,
    ids: IdSource,
    jobs: JobQueue,
    ready: RunQueue,
    schedule: Schedule,
    commits: GroupCommit,
    replies: PendingReplies,
    snapshots: Snapshots,
    for_cluster: ClusterOutbox,
}

/// The number of streams and consumers up to which debug builds check the invariants in every turn.
/// A check visits all of them.
const CHECKED_IN_EVERY_TURN: usize = 32;

impl Shard {
    /// The only shard of a server, without accounts.
    pub fn new(settings: Settings, disk: SharedDisk, secrets: Secrets, seed: u64) -> Shard {
        let catalog = Arc::new(Catalog::new(&settings, 1));
        Shard::at(ShardId::ONLY, catalog, Files::new(settings, disk, secrets), seed)
    }

    /// Creates the shards of a server, without accounts. `count` shards hold streams. In a cluster,
    /// they are preceded by one more shard for the meta group.
    pub fn shards(
        count: usize,
        settings: &Settings,
        disk: &SharedDisk,
        secrets: &Secrets,
        seed: u64,
    ) -> Vec<Shard> {
        let first = usize::from(settings.clustered.is_some());
        let count = first + count;
        let catalog = Arc::new(Catalog::new(settings, count));
        let mut seeds = Random::new(seed);
        let shard = |index| {
            let files = Files::new(settings.clone(), disk.clone(), secrets.clone());
            Shard::at(ShardId { index, count, first }, catalog.clone(), files, seeds.next())
        };
        (0..count).map(shard).collect()
    }

    fn at(shard: ShardId, catalog: Arc<Catalog>, files: Files, seed: u64) -> Shard {
        Shard {
            shard,
            streams: StreamEntries::default(),
            offline: OfflineStreams::default(),
            creations: Creations::default(),
            openings: Openings::default(),
            restores: Restores::default(),
            exchange: Exchange::new(shard),
            evictions: Evictions::default(),
            unchecked: Cell::new(0),
            accounts: Accounts::new(shard, catalog.clone(), files.settings().clone()),
            catalog,
            files,
            requests: Requests::default(),
            backlog: Backlog::default(),
            random: Random::new(seed),
            ids: IdSource::default(),
            jobs: JobQueue::default(),
            ready: RunQueue::default(),
            schedule: Schedule::default(),
            commits: GroupCommit::default(),
            replies: PendingReplies::default(),
            snapshots: Snapshots::default(),
            for_cluster: ClusterOutbox::default(),
        }
    }

    /// Lets several threads open streams at start-up.
    pub fn set_parallel_for(&mut self, parallel_for: ParallelFor) {
        self.files.set_parallel_for(parallel_for);
    }

    /// The position of this shard among those of its server.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The store directory.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// The disk.
    pub fn disk(&self) -> &SharedDisk {
        self.files.disk()
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        self.files.settings()
    }

    /// The server's used and reserved bytes.
    pub fn usage(&self) -> &Arc<ServerUsage> {
        &self.catalog.usage
    }

    /// The accounts.
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// The streams whose files are being opened or closed for the cluster.
    pub fn openings(&self) -> &Openings {
        &self.openings
    }

    /// Returns the events and proposals that the cluster has not taken yet.
    pub fn outbox(&mut self) -> &mut ClusterOutbox {
        &mut self.for_cluster
    }

    /// Whether the [`outbox`](Shard::outbox) has anything.
    pub fn has_events_for_cluster(&self) -> bool {
        !self.for_cluster.is_empty()
    }

    /// Whether an error of the disk keeps a stream or a file unusable until the next start.
    pub fn needs_restart(&self) -> bool {
        self.commits.has_broken() || self.disk().journal().is_some_and(|it| !it.is_restored())
    }

    /// A new id, from the same sequence as those of streams and consumers.
    pub fn next_id<T>(&mut self, new: fn(u64) -> T) -> T {
        self.ids.next(new)
    }

    /// The id of a stream that runs on this shard.
    pub fn hosted(&self, account: &str, stream: &str) -> Option<StreamId> {
        self.accounts.stream_id(account, stream)
    }

    /// The id of a consumer that runs on this shard.
    pub fn hosted_consumer(&self, stream: StreamId, consumer: &str) -> Option<ConsumerId> {
        self.entry(stream)?.consumers.id_of(consumer)
    }

    /// The entry of a stream, or of a consumer's stream.
    pub fn entry(&self, id: impl Into<AssetId>) -> Option<&StreamEntry> {
        self.streams.get(id)
    }

    /// The entry of a stream, or of a consumer's stream, for changes that need no [`ShardContext`].
    pub fn entry_mut(&mut self, id: impl Into<AssetId>) -> Option<&mut StreamEntry> {
        self.streams.get_mut(id)
    }

    /// A stream, to read its state.
    pub fn stream(&self, id: StreamId) -> Option<&Stream> {
        Some(&self.entry(id)?.stream)
    }

    /// A stream, to take its proposals or to apply committed entries.
    pub fn replica(&mut self, id: StreamId) -> Option<&mut Stream> {
        Some(&mut self.entry_mut(id)?.stream)
    }

    /// The bytes that a stream has received and not stored yet: the input that waits for its
    /// store, and the messages that wait for its quorum.
    pub fn unstored_bytes(&self, id: StreamId) -> u64 {
        self.entry(id).map_or(0, |it| it.queue.waiting_bytes() + it.stream.queued_bytes())
    }

    /// Calls [`StreamEntry::can_apply`]. Returns `true` for a stream that is gone, so that nothing
    /// waits for it.
    pub fn can_apply(&self, id: StreamId) -> bool {
        self.entry(id).is_none_or(StreamEntry::can_apply)
    }

    /// Like [`Shard::can_apply`], but a new consumer may also begin its search at once.
    pub fn is_store_idle(&self, id: StreamId) -> bool {
        self.entry(id).is_none_or(|entry| entry.can_apply() && entry.queue.can_lend_to_reader())
    }

    /// The entry of a consumer.
    pub fn consumer(&self, id: ConsumerId) -> Option<&ConsumerEntry> {
        self.entry(id)?.consumers.get(id)
    }

    /// The entry of a consumer, for changes.
    pub fn consumer_mut(&mut self, id: ConsumerId) -> Option<&mut ConsumerEntry> {
        self.entry_mut(id)?.consumers.get_mut(id)
    }

    /// Calls `f` with the entry of a stream, or of a consumer's stream, unless the stream no longer
    /// exists.
    #[inline]
    pub fn with_stream<R>(
        &mut self,
        id: impl Into<AssetId>,
        now: Now,
        out: &mut dyn Host,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        let (entry, mut cx) = self.open_entry(id, now, out)?;
        Some(f(entry, &mut cx))
    }

    /// The services of this shard.
    pub fn context<'a>(&'a mut self, now: Now, out: &'a mut dyn Host) -> ShardContext<'a> {
        self.split(None::<StreamId>, now, out).1
    }

    /// Borrows the entry of a stream, or of a consumer's stream, and the services. Returns `None` if
    /// the stream no longer exists.
    #[inline]
    pub fn open_entry<'a>(
        &'a mut self,
        id: impl Into<AssetId>,
        now: Now,
        out: &'a mut dyn Host,
    ) -> Option<(&'a mut StreamEntry, ShardContext<'a>)> {
        let (entry, cx) = self.split(Some(id), now, out);
        Some((entry?, cx))
    }

    /// Borrows one entry, if it exists, and the services.
    #[inline]
    fn split<'a>(
        &'a mut self,
        id: Option<impl Into<AssetId>>,
        now: Now,
        out: &'a mut dyn Host,
    ) -> (Option<&'a mut StreamEntry>, ShardContext<'a>) {
        let (entry, parents) = self.streams.split(id.map(Into::into));
        let cx = ShardContext {
            now,
            out,
            shard: self.shard,
            settings: self.files.settings(),
            catalog: &self.catalog,
            files: &self.files,
            accounts: &self.accounts,
            requests: &self.requests,
            backlog: &self.backlog,
            parents,
            random: &mut self.random,
            ids: &mut self.ids,
            jobs: &mut self.jobs,
            ready: &mut self.ready,
            schedule: &mut self.schedule,
            commits: &mut self.commits,
            replies: &mut self.replies,
            snapshots: &mut self.snapshots,
            for_cluster: &mut self.for_cluster,
        };
        (entry, cx)
    }

    /// Whether the account has a stream of that name, running or not.
    fn is_taken(&self, account: &str, name: &str) -> bool {
        self.hosted(account, name).is_some()
            || self.offline.contains(account, name)
            || self.restores.is_being_placed(account, name)
            || self.creations.contains(&StreamKey::new(account, name))
    }

    /// Checks that accounts, streams, consumers, counters and assignments agree with each other.
    ///
    /// # Panics
    /// Panics if they disagree, which is a defect of the engine.
    pub fn check_invariants(&self) {
        let running = self.accounts.hosted_streams();
        for StreamKey { account, name } in &running {
            let entry = self.hosted(account, name).and_then(|id| self.entry(id));
            let is_it = entry.is_some_and(|it| it.account == *account && it.name == *name);
            assert!(is_it, "'{account} > {name}' is listed and does not run");
        }
        for StreamKey { account, name } in running.iter().chain(self.offline.keys()) {
            assert!(self.shard.holds(account, name), "'{account} > {name}' is on the wrong shard");
            let is_assigned = self.catalog.is_assigned(account, name);
            assert!(is_assigned, "'{account} > {name}' has no assignment");
        }

        self.streams.check_invariants();
        self.usage().used.check_invariants(self.shard);
        let busy = self.streams.values().filter(|entry| entry.queue.is_open()).count();
        assert_eq!(self.backlog.queue_count(), busy as u64, "streams whose messages have to wait");
        let held: usize = self.streams.values().map(|entry| entry.held).sum();
        assert_eq!(self.replies.publish_acks(), held, "pending acknowledgements");
    }

    /// Returns the sizes of the tables that must be empty on a shard without streams. Simulations
    /// use this.
    pub fn table_sizes(&self) -> [(&'static str, usize); 5] {
        [
            ("streams", self.streams.len()),
            ("consumers", self.streams.consumer_count()),
            ("offline streams", self.offline.keys().count()),
            ("waiting bytes", self.backlog.bytes() as usize),
            ("blocked names", usize::from(self.backlog.has_names())),
        ]
    }

    /// Checks the invariants in debug builds. The driver calls this after every call of the engine;
    /// the entry points for messages, jobs and time also call it first. A shard with a large number
    /// `n` of assets is checked only on every `n`th call.
    #[inline]
    pub fn debug_check(&self) {
        self.debug_check_with(|| ());
    }

    /// Like [`Shard::debug_check`], and also runs `check` whenever the invariants are checked.
    #[inline]
    pub fn debug_check_with(&self, check: impl FnOnce()) {
        if !cfg!(debug_assertions) {
            return;
        }
        let assets =
            self.accounts.iter().len() + self.streams.len() + self.streams.consumer_count();
        self.unchecked.set(self.unchecked.get() + 1);
        if assets <= CHECKED_IN_EVERY_TURN || self.unchecked.get() >= assets {
            self.unchecked.set(0);
            self.check_invariants();
            check();
        }
    }
}

/// The time between two moments, formatted for log lines.
fn elapsed(from: Instant, to: Instant) -> String {
    let nanos = to.saturating_since(from).as_nanos();
    parser::compat::duration::format(i64::try_from(nanos).unwrap_or(i64::MAX))
}
