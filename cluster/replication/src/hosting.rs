//! What a function may use to make one stream, and its consumers, match their assignments.
//!
//! Invariant: this is the only context that opens, closes, moves or deletes a stream, a consumer or
//! a RAFT group, and it does so only for its own stream.

use crate::changes::{ChangeQueue, Origin};
use crate::context::{LocalContext, ReplicationContext};
use crate::facts::ClusterFacts;
use crate::groups::job::OpeningJob;
use crate::groups::{Files, Groups};
use crate::lent::LentEngine;
use bytes::Bytes;
use cluster_meta::Change;
use cluster_meta::convergence::Asset;
use cluster_raft::Config;
use cluster_raft::storage::LogOptions;
use jetstream::shard::{
    AssetId, GroupId, Host, ReplyTo, RestoreId, Shard, ShardContext, StreamEntry, StreamId,
};
use jetstream_api::config::StreamConfig;
use jetstream_api::error::ApiError;
use jetstream_api::responses::RestoreStarted;
use jetstream_util::random::Random;
use jetstream_util::time::{DateTime, Now, Time};
use serde_json::Value;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::task::Poll;

/// The parts of a stream shard from which its owner makes a [`HostingContext`].
pub struct ShardParts<'a> {
    /// The streams and consumers.
    pub engine: &'a mut Shard,
    /// The RAFT groups.
    pub groups: &'a mut Groups,
    /// The assignment changes that the shard has not carried out yet.
    pub changes: &'a mut ChangeQueue,
    /// The seeded randomness.
    pub random: &'a mut Random,
}

/// Lets a function open, close, move and delete one stream, its consumers and their RAFT groups.
pub struct HostingContext<'a> {
    /// What the shard knows about its cluster.
    pub facts: &'a ClusterFacts,
    /// The time on both clocks.
    pub now: Now,
    /// The shard's uptime.
    pub time: Time,
    /// The shard's seeded randomness.
    pub random: &'a mut Random,
    /// The rest of the server.
    pub out: &'a mut dyn Host,
    /// The stream, which need not exist.
    pub stream: &'a Asset,
    engine: &'a mut Shard,
    groups: &'a mut Groups,
    changes: &'a mut ChangeQueue,
}

impl<'a> HostingContext<'a> {
    /// Makes the context of `stream`.
    pub fn new(
        stream: &'a Asset,
        facts: &'a ClusterFacts,
        ShardParts { engine, groups, changes, random }: ShardParts<'a>,
        now: Now,
        out: &'a mut dyn Host,
    ) -> HostingContext<'a> {
        debug_assert!(stream.consumer.is_none(), "{stream} is no stream");
        let time = facts.uptime(now);
        HostingContext { facts, now, time, random, out, stream, engine, groups, changes }
    }

    /// Returns the context in which replicas get their turns.
    pub fn replication(&mut self) -> ReplicationContext<'_> {
        let HostingContext { facts, now, time, engine, groups, changes, random, out, .. } = self;
        let parts = ShardParts { engine, groups, changes, random };
        ReplicationContext::new(facts, parts, *now, *time, &mut **out)
    }

    /// Returns the narrowest context.
    pub fn local(&mut self) -> LocalContext<'_> {
        let HostingContext { facts, now, time, engine, groups, out, .. } = self;
        let engine = LentEngine::new(engine);
        LocalContext { facts, now: *now, time: *time, engine, groups, out: &mut **out }
    }

    /// Returns the engine, for reading.
    pub fn engine(&self) -> &Shard {
        self.engine
    }

    /// Returns the RAFT groups, for reading.
    pub fn groups(&self) -> &Groups {
        self.groups
    }

    /// Returns the queue of assignment changes, for reading.
    pub fn changes(&self) -> &ChangeQueue {
        self.changes
    }

    /// Returns the stream's id in the engine, if the stream runs on this server.
    pub fn hosted(&self) -> Option<StreamId> {
        self.engine.hosted(&self.stream.account, &self.stream.stream)
    }

    /// Returns whether a job is opening, closing or moving the stream's files.
    pub fn is_opening(&self) -> bool {
        self.engine.openings().is_opening(&self.stream.account, &self.stream.stream)
    }

    /// Returns whether a change of the stream or its consumers is blocked.
    pub fn is_blocked(&self) -> bool {
        self.changes.is_blocked(&self.stream.account, &self.stream.stream)
    }

    /// Runs `f` on the stream's entry. `id` is the stream or one of its consumers.
    pub fn with_stream<R>(
        &mut self,
        id: impl Into<AssetId>,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        let id = id.into();
        debug_assert!(self.owns(id), "{id:?} does not belong to {}", self.stream);
        self.engine.with_stream(id, self.now, self.out, f)
    }

    /// Returns `false` if `id` is a running asset of another stream.
    pub(crate) fn owns(&self, id: AssetId) -> bool {
        self.engine.entry(id).is_none_or(|entry| Some(entry.id()) == self.hosted())
    }

    /// Opens or creates the stream; see [`Shard::host_stream`].
    pub fn open_stream(
        &mut self,
        config: StreamConfig,
        created: DateTime,
        is_replica: bool,
    ) -> Poll<Result<(StreamId, bool), ApiError>> {
        debug_assert_eq!(config.name, self.stream.stream);
        self.engine.set_stale_assignments(self.facts.assignments.is_recovering());
        let account = &self.stream.account;
        self.engine.host_stream(account, config, created, is_replica, self.now, self.out)
    }

    /// Closes the stream if a job has opened it and no change has taken it over.
    pub fn close_opened(&mut self) {
        self.engine.close_opened(&self.stream.account, &self.stream.stream, self.now, self.out);
    }

    /// Begins to close the stream, and keeps its files. Returns `false` if the stream does not run.
    pub fn start_unloading(&mut self) -> bool {
        let id = self.hosted();
        id.inspect(|id| self.engine.start_unloading(*id, self.now, self.out)).is_some()
    }

    /// Closes the stream now, if it runs, and keeps its files.
    pub fn unload(&mut self) {
        if let Some(id) = self.hosted() {
            self.engine.unload_stream(id, self.now, self.out);
        }
    }

    /// Deletes the stream, if it runs. Replies to `reply` in any case.
    pub fn remove_stream(&mut self, reply: Option<&str>) {
        let requested = reply.map(|it| ReplyTo::new(&self.facts.settings.system_account, it));
        self.engine.remove_hosted_stream(self.hosted(), requested, self.now, self.out);
    }

    /// Deletes a consumer of the stream, if it runs. Replies to `reply` in any case.
    pub fn remove_consumer(&mut self, name: &str, reply: Option<&str>) {
        let id = self.hosted().and_then(|stream| self.engine.hosted_consumer(stream, name));
        let requested = reply.map(|it| ReplyTo::new(&self.facts.settings.system_account, it));
        self.engine.remove_hosted_consumer(id, requested, self.now, self.out);
    }

    /// Deletes the files of the stream, which must not run.
    pub fn remove_stored_stream(&mut self) {
        let Asset { account, stream, .. } = self.stream;
        self.engine.remove_stored_stream(account, stream, self.now, self.out);
    }

    /// Deletes the files of a consumer that does not run.
    pub fn remove_stored_consumer(&mut self, name: &str) {
        let Asset { account, stream, .. } = self.stream;
        self.engine.files().remove_stored_consumer(account, stream, name, self.out);
    }

    /// Moves the files of the stream, which must not run, to `to`.
    ///
    /// # Errors
    /// The directory cannot be moved.
    pub fn move_files(&mut self, to: &Path) -> io::Result<()> {
        let Asset { account, stream, .. } = self.stream;
        self.engine.move_stored_stream(account, stream, to, self.now, self.out)
    }

    /// Reverses [`HostingContext::move_files`].
    ///
    /// # Errors
    /// The directory cannot be moved.
    pub fn move_files_back(&mut self, from: &Path) -> io::Result<()> {
        debug_assert!(self.hosted().is_none(), "{} runs on other files", self.stream);
        self.engine.move_stream_back(&self.stream.account, &self.stream.stream, from)
    }

    /// See [`Shard::start_restore`].
    ///
    /// # Errors
    /// The stream cannot be restored.
    pub fn start_restore(
        &mut self,
        config: StreamConfig,
        created: DateTime,
        client: Value,
    ) -> Result<(RestoreId, RestoreStarted), ApiError> {
        debug_assert_eq!(config.name, self.stream.stream);
        let account = &self.stream.account;
        self.engine.start_restore(account, config, Some(created), client, self.now, self.out)
    }

    /// See [`Shard::poll_restore`].
    pub fn poll_restore(&mut self, id: RestoreId) -> Poll<Option<(Bytes, Vec<u8>)>> {
        self.engine.poll_restore(id)
    }

    /// Queues the opening of a group's log, and returns the new group's id.
    pub(crate) fn open_group(&mut self, config: Config, options: LogOptions) -> GroupId {
        let id = self.engine.next_id(GroupId::new);
        self.groups.open(id, config, OpeningJob::new(id, options, self.now));
        id
    }

    /// Leaves the group `id` with this `name`.
    pub(crate) fn close_group(&mut self, id: GroupId, name: &str, log: Files) {
        let (disk, dir) = (self.engine.disk().clone(), self.facts.log_dir(name));
        self.groups.leave(id, log, disk, dir, self.out);
    }

    /// Deletes the log of a group that does not run.
    pub fn remove_log(&mut self, group: &str) {
        self.groups.remove_dir(self.engine.disk().clone(), self.facts.log_dir(group));
    }

    /// Queues the current assignments of the stream and its consumers to be carried out again.
    pub fn requeue(&mut self) {
        self.changes.requeue(&self.stream.account, Some(&self.stream.stream), self.facts);
    }

    /// Queues changes of the stream.
    pub fn queue(&mut self, changes: Vec<Change>, origin: Origin) {
        debug_assert!(changes.iter().all(|change| self.is_own(change)));
        self.changes.extend(changes, origin);
    }

    /// See [`ChangeQueue::block`].
    pub fn block(&mut self, change: Change, origin: Origin) {
        debug_assert!(self.is_own(&change));
        self.changes.block(self.stream.clone(), change, origin, self.time);
    }

    /// See [`ChangeQueue::unblock`].
    pub fn unblock(&mut self) {
        self.changes.unblock(self.stream);
    }

    /// See [`ChangeQueue::defer`].
    pub fn defer(&mut self, consumer: &str, changes: Vec<(Change, Origin)>) {
        debug_assert!(changes.iter().all(|(change, _)| self.is_own(change)));
        self.changes.defer(self.stream.clone(), consumer, changes);
    }

    /// See [`ChangeQueue::take_deferred`].
    pub fn take_deferred(&mut self, consumer: &str) -> Vec<(Change, Origin)> {
        self.changes.take_deferred(self.stream, consumer)
    }

    /// See [`ChangeQueue::resume_deferred`].
    pub(crate) fn resume_deferred(&mut self) {
        self.changes.resume_deferred(&self.stream.account, &self.stream.stream);
    }

    /// See [`ChangeQueue::push_reopening`].
    pub fn reopen_later(&mut self, stream: StreamId, consumers: VecDeque<Change>) {
        debug_assert!(self.owns(stream.into()) && consumers.iter().all(|it| self.is_own(it)));
        self.changes.push_reopening(stream, consumers);
    }

    fn is_own(&self, change: &Change) -> bool {
        change.stream() == (&self.stream.account, &self.stream.stream)
    }
}
