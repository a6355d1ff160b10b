//! Creates, updates and removes this server's streams and consumers so that they match their
//! assignments.
//!
//! Changes are queued and carried out a few at a time, in order for each stream. Changes to a
//! stream whose store is busy wait without blocking other streams. If an account is not loaded, its
//! streams are queued again when the account loads.
//!
//! A change that has started a job or needs more turns returns [`Poll::Pending`]. The change is
//! later carried out again from the beginning, because the assignments and the stream may have
//! changed in the meantime. Each step of a change therefore checks whether it has already been
//! done.
//!
//! Invariant: a change is repeated until it has been carried out in full, and a scale-down deletes
//! a log only after the asset's own files hold the asset's state.

use super::deferral::try_defer;
use super::failures::Failures;
use super::orphans::{self, Orphans};
use super::replies::Reply;
use super::restore::{Restores, lacks_archive};
use super::scale_down_marker::ScaleDownMarker;
use super::startup_interest::StartupInterest;
use super::watchers::idle_time_of_move;
use super::{Assets, Files, ready_if};
use crate::meta::Change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::group::Group;
use crate::shard::cluster_log::ClusterLog;
use crate::shard::requests::held_requests::Fallbacks;
use cluster_replication::changes::Origin;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::hosting::HostingContext;
use cluster_replication::interest_barrier::literal;
use cluster_replication::stream::emptied;
use jetstream::shard::{
    AssetId, ConsumerEntry, ConsumerId, DirectoryError, Level, Shard, ShardEvent, StreamEntry,
    StreamId, StreamKey,
};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::consumer::subjects::leader_subscription;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::subjects::PREFIX;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::{Poll, ready};

/// The maximum number of assets to open or remove in one turn.
pub(crate) const CHANGES_PER_TURN: usize = 8;

/// How long changes wait for the claims of their account.
const ACCOUNT_WAIT: Time = Time::from_secs(4);
/// How often the claims of a missing account are requested again.
const ACCOUNT_RETRY: Time = Time::from_secs(30);

/// Returns the stream that a change affects, itself or through a consumer.
pub(crate) fn stream_of(change: &Change) -> Asset {
    let (account, stream) = change.stream();
    asset(account, stream, None)
}

/// Returns the stream or consumer that a change affects.
fn asset_of(change: &Change) -> Asset {
    let mut changed = stream_of(change);
    if let Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) = change {
        changed.consumer = Some(consumer.name.clone());
    }
    changed
}

/// The circumstances of one attempt to carry out a change.
struct Attempt {
    origin: Origin,
    /// Whether the asset was assigned before this server started.
    is_starting: bool,
    /// Whether the job of [`sync_first`] has ended.
    has_synced: bool,
    /// See [`Hosting::attempt`].
    is_settling: bool,
    /// The error of the previous attempt's job, if the job failed.
    failed_job: Option<ApiError>,
}

impl Attempt {
    /// Returns whether an assignment shows that a scale-down was cancelled. An assignment that is
    /// read at startup does not count, because it may be older than the scale-down.
    fn keeps_log(&self, group: &Group) -> bool {
        group.peers.len() > 1 && !self.is_starting
    }
}

/// Carries out the changes in the [`ChangeQueue`](super::changes::ChangeQueue), so that the streams
/// and consumers of this shard match their assignments.
#[derive(Default)]
pub(crate) struct Hosting {
    /// The errors of failed jobs, kept until the jobs' changes are carried out again.
    failed_jobs: BTreeMap<Asset, ApiError>,
    /// The logs that consumers no longer use, by engine id. Each log is kept until its consumer's
    /// state is saved.
    retired_logs: BTreeMap<ConsumerId, String>,
    /// The accounts that have streams on this server but are not loaded, and when to request each
    /// account again.
    missing_accounts: BTreeMap<String, Time>,
    /// The streams whose changes wait for a job that has their store. Any job may have it, so no
    /// event says when it is free.
    awaiting_store: BTreeMap<StreamId, Asset>,
    /// Accounts with running streams.
    accounts: BTreeSet<String>,
    failures: Failures,
    fallbacks: Fallbacks,
    restores: Restores,
    orphans: Orphans,
    startup_interest: StartupInterest,
}

impl Hosting {
    pub(crate) fn failures(&self) -> &Failures {
        &self.failures
    }

    pub(crate) fn restores(&self) -> &Restores {
        &self.restores
    }

    pub(crate) fn orphans(&self) -> &Orphans {
        &self.orphans
    }

    pub(crate) fn orphans_mut(&mut self) -> &mut Orphans {
        &mut self.orphans
    }

    pub(crate) fn startup_interest(&self) -> &StartupInterest {
        &self.startup_interest
    }

    pub(crate) fn startup_interest_mut(&mut self) -> &mut StartupInterest {
        &mut self.startup_interest
    }

    pub(crate) fn restores_mut(&mut self) -> &mut Restores {
        &mut self.restores
    }

    /// Completes the stream's restore if its archive has ended.
    pub(crate) fn follow_restore(&mut self, assets: &Assets, cx: &mut HostingContext<'_>) {
        self.restores.follow(&mut self.failures, assets, cx);
    }

    /// Forgets the state derived from the assignments of a meta group that this server has left.
    pub(crate) fn reset(&mut self) {
        let Hosting { mut failures, restores, .. } = std::mem::take(self);
        failures.reset_backoff();
        *self = Hosting { failures, restores, ..Hosting::default() };
    }

    /// Carries out a change, or blocks it if it must wait. Returns whether the change was attempted.
    /// `is_settling` is passed on to [`Replicas::reassign`].
    ///
    /// [`Replicas::reassign`]: cluster_replication::replicas::Replicas::reassign
    pub(crate) fn attempt(
        &mut self,
        change: Change,
        origin: Origin,
        is_settling: bool,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> bool {
        debug_assert_eq!(stream_of(&change), *cx.stream);
        if cx.is_blocked() || self.must_wait(cx.stream, &change, cx.time, &mut cx.local()) {
            cx.block(change, origin);
            self.watch_store(cx);
            return false;
        }
        if cx.facts.is_disabled() {
            return false;
        }

        let attempt = Attempt {
            origin,
            is_starting: origin != Origin::Log,
            has_synced: thaw(assets, cx),
            is_settling,
            failed_job: self.failed_jobs.remove(&asset_of(&change)),
        };
        let followed = self.follow(&change, &attempt, assets, cx);
        cx.close_opened();
        if followed.is_pending() || cx.is_opening() {
            // Retry the change soon, but not before the store has finished opening or closing.
            cx.block(change, origin);
            self.watch_store(cx);
        }
        true
    }

    fn watch_store(&mut self, cx: &HostingContext<'_>) {
        if let Some(id) = cx.hosted().filter(|id| !cx.engine().is_store_idle(*id)) {
            self.awaiting_store.entry(id).or_insert_with(|| cx.stream.clone());
        }
    }

    /// Returns the streams with blocked changes whose stores have become free.
    pub(crate) fn take_freed(&mut self, engine: &Shard) -> Vec<Asset> {
        let freed = self.awaiting_store.extract_if(.., |id, _| engine.is_store_idle(*id));
        freed.map(|(_, stream)| stream).collect()
    }

    fn must_wait(
        &self,
        stream: &Asset,
        change: &Change,
        since: Time,
        cx: &mut LocalContext<'_>,
    ) -> bool {
        if let Some(id) = cx.engine.hosted(&stream.account, &stream.stream) {
            let changed = match change {
                Change::Stream(..) | Change::NoStream(..) => Some(id.into()),
                Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) => {
                    cx.engine.hosted_consumer(id, &consumer.name).map(AssetId::from)
                }
            };
            let follows_removal = matches!(change, Change::Consumer(new, _)
                if cx.engine.is_removing_consumer(&stream.account, &stream.stream, &new.name));
            return !cx.engine.can_apply(id)
                || follows_removal
                || changed.is_some_and(|id| {
                    cx.engine.entry(id).is_some_and(|entry| entry.is_saving(id))
                });
        }

        if cx.engine.openings().is_opening(&stream.account, &stream.stream) {
            return true;
        }
        matches!(change, Change::Stream(new, _) if new.group.has(cx.facts.own))
            && !cx.engine.accounts().is_enabled(&stream.account)
            && !self.missing_accounts.contains_key(&stream.account)
            && cx.time < since + ACCOUNT_WAIT
            // Request the account's claims only on the first check. On later checks keep waiting,
            // because the claims take effect shortly before the engine learns about the account.
            && (since < cx.time || cx.out.load_account(&stream.account))
    }

    /// Queues the blocked changes of one stream again, unless they must still wait.
    pub(crate) fn retry_stream(&mut self, cx: &mut HostingContext<'_>) {
        if cx.is_blocked() {
            self.unblock(cx);
        } else if !cx.changes().has_queued() {
            // No change is waiting for the stream, so close it if a job has just opened it. This
            // happens when a reset of the meta state has dropped the change that opened the stream.
            cx.close_opened();
        }
    }

    /// Records that a job for a stream or one of its consumers has failed, and retries the stream's
    /// blocked changes.
    pub(crate) fn job_failed(
        &mut self,
        consumer: Option<&str>,
        error: ApiError,
        cx: &mut HostingContext<'_>,
    ) {
        if cx.is_blocked() {
            self.failed_jobs.insert(asset(&cx.stream.account, &cx.stream.stream, consumer), error);
        }
        self.retry_stream(cx);
    }

    /// Moves the stream's blocked changes back to the front of the queue, unless they must still
    /// wait.
    pub(crate) fn unblock(&mut self, cx: &mut HostingContext<'_>) {
        let stream = cx.stream;
        let Some((first, since)) = cx.changes().first_blocked(stream) else { return };
        if self.must_wait(stream, &first, since, &mut cx.local()) {
            return self.watch_store(cx);
        }
        cx.unblock();
        if !cx.engine().accounts().is_enabled(&stream.account) {
            self.missing_accounts.insert(stream.account.clone(), cx.time + ACCOUNT_RETRY);
        }
    }

    /// Returns the streams whose failed assignments are due for a retry.
    pub(crate) fn take_due_failures(&mut self, now: Time) -> BTreeSet<Asset> {
        self.failures.take_due(now)
    }

    /// Queues the changes of a stream again after it, or one of its consumers, has failed.
    pub(crate) fn retry_failure(&mut self, cx: &mut HostingContext<'_>) {
        let Asset { account, stream, .. } = cx.stream;
        let Some(found) = cx.facts.assignments.stream(account, stream) else { return };
        if lacks_archive(&found.assignment, cx) {
            // A failed restore must not come back as an empty stream.
            self.restores.repeat_failure(&found.assignment, &mut self.failures, &mut cx.local());
        } else if cx.engine().accounts().is_enabled(account) {
            cx.requeue();
        }
    }

    /// Forgets the retired logs of consumers that were closed before their state was saved. The log
    /// files are kept, because they may be the only copy of that state. Log files that are not
    /// needed are later removed as orphans.
    pub(crate) fn forget_closed_consumers(&mut self, engine: &Shard) {
        self.retired_logs.retain(|id, _| engine.consumer(*id).is_some());
    }

    /// Clears the failures that a change supersedes. Returns the reason why the replaced assignment
    /// failed, if it did.
    fn forget_failures(&mut self, change: &Change) -> Option<String> {
        let changed = asset_of(change);
        if let Change::NoStream(..) = change {
            self.failures.forget_stream(&changed.account, &changed.stream);
        }
        self.failures.forget(&changed)
    }

    /// Returns the accounts whose streams the engine has closed. The caller must leave their groups.
    pub(crate) fn take_gone_accounts(&mut self, cx: &mut LocalContext<'_>) -> Vec<String> {
        self.fallbacks.follow_accounts(cx);
        let accounts = self.accounts.iter();
        let gone: Vec<String> =
            accounts.filter(|name| !cx.engine.has_streams(name)).cloned().collect();
        for account in &gone {
            self.accounts.remove(account);
            if !cx.engine.accounts().is_enabled(account) {
                self.missing_accounts.insert(account.clone(), cx.time + ACCOUNT_RETRY);
            }
        }
        gone
    }

    /// Returns the missing accounts that have been loaded, and requests the others again. The caller
    /// must queue the changes of the loaded accounts.
    pub(crate) fn take_loaded_accounts(&mut self, cx: &mut LocalContext<'_>) -> Vec<String> {
        let mut loaded = Vec::new();
        for (account, mut retry) in std::mem::take(&mut self.missing_accounts) {
            if cx.engine.accounts().is_enabled(&account) {
                loaded.push(account);
            } else if cx.facts.assignments.streams(&account).next().is_some() {
                if retry <= cx.time {
                    retry = cx.time + ACCOUNT_RETRY;
                    cx.out.load_account(&account);
                }
                self.missing_accounts.insert(account, retry);
            }
        }
        loaded
    }

    fn follow(
        &mut self,
        change: &Change,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<()> {
        // Rate limits apply on the publisher's server, whichever servers host the stream.
        if let Change::Stream(stream, _) | Change::NoStream(stream, _) = change {
            let config = matches!(change, Change::Stream(..)).then_some(&stream.stream.config);
            cx.out.stream_changed(stream.account(), stream.name(), config);
            let group = &stream.group;
            let clusters = [
                (&*group.cluster, &*group.peers),
                (group.target_cluster(), group.target(stream.replicas())),
            ]
            .map(|(recorded, peers)| cx.facts.nodes.cluster_of(recorded, peers));
            cx.local().engine_context().record_stream_name(
                stream.account(),
                stream.name(),
                config.map(|config| (config, &clusters[..])),
            );
        }

        self.fallbacks.follow(change, &mut cx.local());
        let failure = self.forget_failures(change);
        if try_defer(change, attempt.origin, assets, cx) {
            return Poll::Ready(());
        }

        match change {
            Change::Stream(new, old) => {
                let followed = self.follow_stream(new, old.as_deref(), attempt, assets, cx);
                let Some(failure) = failure else { return followed };
                let stream = cx.stream.clone();
                if followed.is_pending() || cx.is_opening() {
                    self.failures.record(stream, failure);
                } else if cx.hosted().is_some() && self.failures.get(&stream).is_none() {
                    // Queue the stream's consumers again, because they were skipped while the
                    // stream was not running.
                    cx.requeue();
                }
                followed
            }
            Change::NoStream(gone, reply) => {
                follow_stream_removal(gone, reply, attempt.origin, assets, cx)
            }
            Change::Consumer(new, old) => {
                self.follow_consumer(new, old.as_deref(), attempt, assets, cx)
            }
            Change::NoConsumer(gone, reply) => {
                follow_consumer_removal(gone, reply, assets, cx);
                Poll::Ready(())
            }
        }
    }

    fn follow_stream(
        &mut self,
        new: &StreamAssignment,
        old: Option<&StreamAssignment>,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<()> {
        let (account, name, now) = (new.account(), new.name(), cx.now);
        let stream = asset(account, name, None);

        // Skip the stream for now. Its confirmed assignment is carried out later, and any unusable
        // files are reported then.
        if attempt.origin == Origin::Unconfirmed && is_stored_as_assigned(new, cx) != Ok(true) {
            return Poll::Ready(());
        }
        // If the stream starts over elsewhere because this server, its last peer, was removed, do
        // not set the local copy aside as a different stream. Remove the copy as on any other
        // removed peer, so that its clients follow their consumers to the new server.
        let is_removed = !new.group.has(cx.facts.own)
            && old
                .is_some_and(|old| old.group.has(cx.facts.own) && new.has_started_over_since(old));
        if attempt.origin != Origin::Unconfirmed && !is_removed {
            ready!(self.orphans.set_aside_namesake(new, assets, cx));
        }

        if !new.group.has(cx.facts.own) {
            if let Some(id) = cx.hosted() {
                cx.with_stream(id, |it, _| it.consumers_mut().set_moved(None));
            }
            return assets.remove_local_stream(None, cx);
        }
        let assigned = cx.facts.assignments.stream(account, name);
        if let Some(reason) = assigned.and_then(|found| found.offline_reason()) {
            return assets.take_offline(&reason, cx);
        }

        match self.orphans.awaits_adopted_consumers(cx) {
            Ok(false) => {}
            Ok(true) => return Poll::Ready(()),
            Err(error) => {
                let error = ErrorKind::StreamCreate.with(error);
                self.failures.report(&stream, error, Reply::of_stream(new, old), &mut cx.local());
                return Poll::Ready(());
            }
        }

        // Even when its assignment is retried, a replica must let the peer that restores the stream
        // win the first election.
        if attempt.origin != Origin::Log
            && !new.group.scale_up
            && self.restores.awaits_peer(&stream)
            && let Some(found) = cx.facts.assignments.stream(account, name)
        {
            let preferred = found.assignment.group.preferred;
            let waiting = new.with_group(Group { scale_up: true, preferred, ..new.group.clone() });
            return self.follow_stream(&waiting, None, attempt, assets, cx);
        }
        if new.restore_state.is_some() && attempt.origin == Origin::Log && old.is_none() {
            let Some(waiting) = self.restores.begin(new, &mut self.failures, cx) else {
                return Poll::Ready(());
            };
            return self.follow_stream(&waiting, None, attempt, assets, cx);
        }

        let reply = Reply::of_stream(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, cx.facts.own));
        let grown = grown.map(|group| new.with_group(group));
        self.host_stream(grown.as_ref().unwrap_or(new), attempt, assets, cx).map(|hosted| {
            if let Some(id) = cx.hosted() {
                assets.replicas_mut().end_scaling(id);
            }
            match hosted {
                Ok(id) => {
                    self.accounts.insert(account.to_owned());
                    // Compare the peers only for changes that come from the log. Between two
                    // snapshots, the stream may have moved to entirely new peers together with its
                    // messages.
                    if let Some(old) = old
                        && attempt.origin == Origin::Log
                        && !old.group.shares_peer_with(&new.group)
                    {
                        let removed = cx.facts.nodes.names(&old.group.peers);
                        let cause = format!("Its messages were only on {removed}.");
                        cx.with_stream(id, |it, engine| emptied::record(it, cause, now, engine));
                    }
                    assets.assignment_hosted(stream, id.into(), reply, &mut cx.replication());
                }
                Err(error) => {
                    if error.is(ErrorKind::NotEnabledForAccount) {
                        self.missing_accounts.insert(account.to_owned(), cx.time + ACCOUNT_RETRY);
                    }
                    self.failures.report(&stream, error, reply, &mut cx.local());
                }
            }
        })
    }

    /// Opens or updates a stream, and joins or leaves its group. Returns the stream's id in the
    /// engine.
    fn host_stream(
        &mut self,
        new: &StreamAssignment,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<Result<StreamId, ApiError>> {
        let stream = asset(new.account(), new.name(), None);
        let failed = |error: DirectoryError| ErrorKind::StreamCreate.with(error);
        if let Some(group) = unreplayed_log(&stream, &new.group, assets, cx).map_err(failed)? {
            return self.host_stream(&new.with_group(group), attempt, assets, cx);
        }

        let (account, now) = (new.account(), cx.now);
        let group = &new.group;
        let config = new.running_config();
        let id = match cx.hosted() {
            Some(id) => {
                if let Some(error) = &attempt.failed_job {
                    return Poll::Ready(Err(error.clone()));
                }
                let is_update = cx.engine().stream(id).is_some_and(|it| *it.config() != config);
                if let Some(replica) = assets.stream_replica_mut(id)
                    && is_update
                {
                    replica.record_update();
                }
                let is_replica = group.is_replicated();
                // Start scaling only for a change from the log. After a gap in the log, another
                // server may have been serving the stream.
                if attempt.origin == Origin::Log {
                    assets.replicas_mut().start_scaling(id, is_replica, &mut cx.local());
                }
                let changed =
                    cx.with_stream(id, |it, cx| it.change_hosted_stream(config, is_replica, cx));
                ready!(changed.ok_or(ErrorKind::StreamNotFound)?)?;
                id
            }
            None if !cx.engine().accounts().is_enabled(account) => {
                return Poll::Ready(Err(ErrorKind::NotEnabledForAccount.into()));
            }
            None => {
                let created = new.created;
                let is_replica = group.is_replicated();
                if is_replica && !cx.engine().openings().is_created_ahead(account, new.name()) {
                    if orphans::set_aside_unsynced(cx).map_err(failed)? {
                        return Poll::Pending;
                    }
                    check_owner(new, cx).map_err(failed)?;
                }

                let is_restart =
                    attempt.is_starting && cx.facts.started_after(created.to_timestamp(), cx.now);
                if is_restart && !is_replica && orphans::take_back(new, cx).map_err(failed)? {
                    return Poll::Pending;
                }

                let (id, is_new) = ready!(cx.open_stream(config, created, is_replica))?;
                if is_new
                    && is_restart
                    && let Some(emptied) = cx.local().engine.replica(id)
                {
                    emptied.set_emptied();
                }

                // Report the loss here only if no other copy exists. If the group has other peers,
                // its next leader reports the loss.
                let has_no_copy =
                    || !is_replica || (group.peers.len() == 1 && has_log(group, cx) == Ok(false));
                if is_new && is_restart && has_no_copy() {
                    ClusterLog::new(&cx.facts.nodes, cx.out)
                        .recreated(new, &cx.facts.settings.server_name);
                    // A stream in memory is expected to start empty.
                    if new.stream.config.storage == StorageType::File {
                        let cause =
                            format!("Its files were missing on {}.", cx.facts.settings.server_name);
                        cx.with_stream(id, |it, engine| emptied::record(it, cause, now, engine));
                    }
                }

                if !is_new {
                    cx.with_stream(id, |it, engine| emptied::recall(it, now, engine));
                }
                if !is_new && !is_replica {
                    let assigned = cx.facts.assignments.stream(account, new.name());
                    let mut changes = assigned.map(|found| found.as_changes()).unwrap_or_default();
                    changes.retain(|change| matches!(change, Change::Consumer(..)));
                    self.reopen_consumers(id, changes.into(), attempt.is_starting, assets, cx);
                } else if is_restart && !is_replica {
                    self.await_stream_interest(id, cx);
                }
                id
            }
        };

        if !group.is_replicated() && !attempt.has_synced {
            ready!(ready_if(!assets.replicas_mut().is_draining(id, &mut cx.replication())));
        }
        ready!(sync_first(id, new, attempt, assets, &mut cx.local()));
        if !group.is_replicated() && assets.replicas().group_id(id).is_some() {
            // Sync the stream first, because the log is about to be deleted.
            let synced = cx.local().engine.replica(id).map(Stream::sync).transpose();
            let cleared = synced.and_then(|_| ScaleDownMarker::of(&stream, cx.engine()).clear());
            cleared.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
            cx.with_stream(id, StreamEntry::release_replica);
        }

        let has_left = assets.leave_replaced_group(id.into(), group, cx);
        if (has_left || attempt.keeps_log(group))
            && let Err(error) = ScaleDownMarker::of(&stream, cx.engine()).clear()
        {
            cx.out.log(Level::Warn, &format!("JetStream cluster {stream}: {error}"));
        }
        if assets.replicas().group_id(id).is_none() {
            // Stop acting as the stream's leader, in case this server led the group that it has
            // just left.
            if cx.engine().stream(id).is_some_and(Stream::is_replicated) {
                cx.with_stream(id, |it, cx| it.lead_stream(false, cx));
            }
            if has_left {
                cx.with_stream(id, StreamEntry::restart_replica);
            }
        }

        if let Some(running) = assets.replicas().group_id(id) {
            assets.replicas_mut().reassign(
                running,
                group,
                attempt.is_settling,
                &mut cx.replication(),
            );
        } else if group.is_replicated() {
            if cx.with_stream(id, StreamEntry::spawn_replicate).unwrap_or(false) {
                return Poll::Pending;
            }
            // A failed assignment is retried, so a full disk only delays the scale-up.
            let replicated = cx.with_stream(id, StreamEntry::replicate_stream);
            let replicated = replicated.unwrap_or(Err(StoreError::Closed));
            replicated.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
            assets.join_stream(id, new, attempt.is_starting, cx);
        }
        Poll::Ready(Ok(id))
    }

    /// Reopens a bounded number of an unreplicated stream's consumers, and starts the stream after
    /// the last consumer is open. The stream must know which consumers need a message before it
    /// accepts messages.
    pub(crate) fn reopen_consumers(
        &mut self,
        stream: StreamId,
        mut consumers: VecDeque<Change>,
        is_starting: bool,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) {
        cx.with_stream(stream, StreamEntry::suspend);
        let attempt = Attempt {
            origin: Origin::Unconfirmed,
            is_starting,
            has_synced: false,
            is_settling: false,
            failed_job: None,
        };
        for change in consumers.drain(..consumers.len().min(CHANGES_PER_TURN)) {
            if let Change::Consumer(consumer, _) = change {
                // The result is ignored, because the consumer's own change is carried out later and
                // finishes any pending work.
                let _ = self.follow_consumer(&consumer, None, &attempt, assets, cx);
            }
        }

        if consumers.is_empty() {
            cx.with_stream(stream, StreamEntry::begin_stream);
            cx.with_stream(stream, StreamEntry::recover_last_writes);
            if is_starting {
                self.await_stream_interest(stream, cx);
            }
        } else {
            cx.reopen_later(stream, consumers);
        }
    }

    /// Adds the subjects of an unreplicated stream that has just started to the [`StartupInterest`].
    fn await_stream_interest(&mut self, id: StreamId, cx: &HostingContext<'_>) {
        let Some((entry, stream)) = cx.engine().entry(id).zip(cx.engine().stream(id)) else {
            return;
        };
        let config = stream.config();
        let publishes = config.subjects.last().map(|subject| literal(subject));
        let gets = config.allow_direct.then(|| format!("{PREFIX}DIRECT.GET.{}._", config.name));
        self.startup_interest.add(&entry.key().account, publishes.into_iter().chain(gets));
    }

    /// Saves a consumer's state to the consumer's files after a scale-down has left this server as
    /// the only member of the group, and only then deletes the log.
    fn retire_consumer_log(
        &mut self,
        id: ConsumerId,
        file: ScaleDownMarker,
        group: &Group,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<Result<(), ApiError>> {
        let mut retired = self.retired_logs.remove(&id);
        if let Some(number) = assets.replicas().group_id(id)
            && let Some(log) = assets.registry().get(number).map(|found| found.group.clone())
        {
            let marked = || file.read().map_err(|error| ErrorKind::ConsumerCreate.with(error));
            if !group.is_replicated() || (log != group.name && marked()?.as_ref() == Some(&log)) {
                // Acknowledgements that are not committed yet would be lost with the log. This
                // server keeps leading until they are committed; otherwise `unreplayed_log` would
                // wait for another election.
                if cx
                    .groups()
                    .raft(number)
                    .is_some_and(|raft| raft.members().peers == [cx.facts.own])
                {
                    cx.with_stream(id, |it, cx| it.drain_consumer(id, cx));
                    ready!(ready_if(
                        cx.engine().consumer(id).is_none_or(ConsumerEntry::is_drained)
                    ));
                }
                assets.stop_group(number, Files::Keep, cx);
                retired = Some(log);
            } else if attempt.keeps_log(group) {
                file.remove().map_err(|error| ErrorKind::ConsumerCreate.with(error))?;
            }
        }

        let Some(log) = retired else { return Poll::Ready(Ok(())) };
        let saved = convert_consumer(id, false, move || file.clear(), &mut cx.local())?;
        if saved.is_ready() {
            cx.remove_log(&log);
        } else {
            self.retired_logs.insert(id, log);
        }
        saved.map(Ok)
    }

    fn follow_consumer(
        &mut self,
        new: &ConsumerAssignment,
        old: Option<&ConsumerAssignment>,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<()> {
        let Some(stream) = cx.hosted() else {
            return Poll::Ready(());
        };
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        if new.consumer.unsupported().is_some() {
            let reason = format!("stopped - unsupported consumer {:?}", new.name);
            return assets.take_offline(&reason, cx);
        }

        if attempt.origin == Origin::Unconfirmed
            && !(new.group.has(cx.facts.own) && has_log(&new.group, cx) == Ok(true))
        {
            return Poll::Ready(());
        }
        if cx.facts.assignments.is_recovering() {
            let stored = cx.engine().files().stored_consumer(new.account(), &new.stream, &new.name);
            match stored {
                Ok(Some(stored)) if stored.created.to_timestamp() > new.created.to_timestamp() => {
                    return Poll::Ready(());
                }
                // Keep the consumer offline for now, because the unreadable files may belong to a
                // newer consumer. The confirmed assignment is carried out later.
                Err(error @ DirectoryError::Unreadable(_)) => {
                    cx.with_stream(stream, |it, cx| {
                        it.set_consumer_offline(&new.name, Some(error), cx)
                    });
                    return Poll::Ready(());
                }
                Ok(_) | Err(_) => {}
            }
        }

        if !new.group.has(cx.facts.own) {
            cx.with_stream(stream, |it, _| it.consumers_mut().set_moved(Some(&new.name)));
            assets.remove_local_consumer(&new.name, None, cx);
            return Poll::Ready(());
        }
        let running = cx.engine().hosted_consumer(stream, &new.name);
        let created = running.and_then(|id| cx.engine().consumer(id).map(ConsumerEntry::created));
        if created.is_some_and(|created| created != new.created.to_timestamp()) {
            assets.remove_local_consumer(&new.name, None, cx);
        }

        let reply = Reply::of_consumer(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, cx.facts.own));
        let grown = grown.map(|group| ConsumerAssignment { group, ..new.clone() });
        let new = grown.as_ref().unwrap_or(new);
        // Only the request that creates a consumer chooses the consumer's start position.
        let is_creation = old.is_none() && !new.reply.is_empty();
        self.host_consumer(stream, new, is_creation, attempt, assets, cx).map(|hosted| match hosted
        {
            Ok(id) => {
                // After a restart, the watcher may have been used since its move.
                let moved = old.filter(|_| !attempt.is_starting);
                if let Some(idle) = moved.and_then(|old| idle_time_of_move(new, old)) {
                    cx.with_stream(stream, |it, cx| it.continue_idle(id, idle, cx));
                }
                assets.assignment_hosted(consumer, id.into(), reply, &mut cx.replication());
            }
            Err(error) => {
                let reason = Some(DirectoryError::Unreadable(error.to_string()));
                cx.with_stream(stream, |it, cx| it.set_consumer_offline(&new.name, reason, cx));
                self.failures.report(&consumer, error, reply, &mut cx.local());
            }
        })
    }

    /// Opens or updates a consumer, and joins or leaves its group. Returns the consumer's id in the
    /// engine.
    fn host_consumer(
        &mut self,
        stream: StreamId,
        new: &ConsumerAssignment,
        is_creation: bool,
        attempt: &Attempt,
        assets: &mut Assets,
        cx: &mut HostingContext<'_>,
    ) -> Poll<Result<ConsumerId, ApiError>> {
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        let unreplayed = unreplayed_log(&consumer, &new.group, assets, cx);
        if let Some(group) = unreplayed.map_err(|error| ErrorKind::ConsumerCreate.with(error))? {
            let new = ConsumerAssignment { group, ..new.clone() };
            return self.host_consumer(stream, &new, is_creation, attempt, assets, cx);
        }

        if let Some(error) = &attempt.failed_job {
            return Poll::Ready(Err(error.clone()));
        }
        let group = &new.group;
        let config = new.consumer.config.clone();
        let is_replica = group.is_replicated();
        let was_running = cx.engine().hosted_consumer(stream, &new.name).is_some();

        let initial = new.initial_state().unwrap_or_else(|error| {
            let text = format!(
                "JetStream cluster ignored the invalid initial state of {consumer}: {error}"
            );
            cx.out.log(Level::Warn, &text);
            None
        });
        let is_restart =
            attempt.is_starting && cx.facts.started_after(new.created.to_timestamp(), cx.now);
        let start = if is_restart && config.mem_storage {
            // A consumer in memory loses its state at every restart. Pass it the last sequence that
            // the stream had when it was opened, so that it does not redeliver all messages each
            // time.
            (initial, cx.engine().entry(stream).map(StreamEntry::last_at_open))
        } else {
            (initial, (is_restart || !is_creation).then_some(StreamSequence::ZERO))
        };
        let hosted = cx.with_stream(stream, |it, cx| {
            it.host_consumer(&new.name, config, new.created, is_replica, start, cx)
        });
        let id = ready!(hosted.ok_or(ErrorKind::StreamNotFound)?)?;
        if is_restart && !is_replica && !was_running {
            let subject = leader_subscription(&new.stream, &new.name, &new.consumer.config);
            self.startup_interest.add(new.account(), [literal(&subject)]);
        }

        let marker = ScaleDownMarker::of(&consumer, cx.engine());
        ready!(self.retire_consumer_log(id, marker, group, attempt, assets, cx))?;
        assets.leave_replaced_group(id.into(), group, cx);

        let running = assets.replicas().group_id(id);
        if running.is_none() {
            ready!(convert_consumer(id, is_replica, || Ok(()), &mut cx.local()))?;
        }
        match running {
            // The reply shows the number of pending messages, so wait for the count. The reply for
            // a replicated consumer waits in `send_replies`.
            _ if !is_replica => {
                let is_counting = cx.engine().consumer(id).is_some_and(ConsumerEntry::is_counting);
                ready!(ready_if(!(was_running && is_counting)));
            }
            Some(running) => {
                let mut cx = cx.replication();
                cx.groups.one(running).assign(&group.peers, cx.time, cx.out);
            }
            None => assets.join_consumer(id, new, attempt.is_starting, cx),
        }
        Poll::Ready(Ok(id))
    }

    /// Panics if the state is inconsistent.
    pub(crate) fn check_invariants(&self, facts: &ClusterFacts) {
        self.failures.check_invariants();
        self.restores.check_invariants();
        for asset in self.failed_jobs.keys().chain(self.failures.reasons().keys()) {
            assert!(
                facts.shard.holds(&asset.account, &asset.stream),
                "{asset} is on another shard"
            );
        }
    }
}

/// Like [`StreamEntry::convert_consumer`], but returns an API error for the client.
fn convert_consumer(
    id: ConsumerId,
    is_replica: bool,
    after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
    cx: &mut LocalContext<'_>,
) -> Poll<Result<(), ApiError>> {
    let converted =
        cx.with_stream(id, |it, cx| it.convert_consumer(id, is_replica, after_write, cx));
    let converted = converted.unwrap_or(Poll::Ready(Err(StoreError::Closed)));
    converted.map_err(|error| ErrorKind::ConsumerCreate.with(error))
}

/// Returns whether a stream's files match an assignment. If they match, the assignment cannot be
/// badly out of date.
fn is_stored_as_assigned(
    assignment: &StreamAssignment,
    cx: &HostingContext<'_>,
) -> Result<bool, DirectoryError> {
    let (group, config) = (&assignment.group, assignment.running_config());
    if !group.has(cx.facts.own) || config.storage == StorageType::Memory {
        return Ok(group.has(cx.facts.own));
    }
    let (account, name) = (assignment.account(), assignment.name());
    let stored = cx.engine().stored_stream(account, name)?;

    // With interest or work-queue retention, every stored consumer must be assigned too. A stream
    // that is opened without one of its consumers would remove the messages that only the missing
    // consumer needs.
    let is_assigned =
        |consumer: &String| cx.facts.assignments.consumer(account, name, consumer).is_some();
    Ok(has_log(group, cx)?
        && (config.retention == RetentionPolicy::Limits
            || cx.engine().consumer_names_of(account, name)?.iter().all(is_assigned))
        && stored.is_some_and(|stored| {
            stored.created.to_timestamp() == assignment.created.to_timestamp()
                && stored.config == config
        }))
}

/// Checks that the stored files belong to the assigned replica before their corrupt metadata is
/// replaced. The existence of the group's log proves ownership, because the log is created only
/// after any earlier stream with the same name was set aside.
fn check_owner(
    assignment: &StreamAssignment,
    cx: &mut HostingContext<'_>,
) -> Result<(), DirectoryError> {
    match cx.engine().stored_stream(assignment.account(), assignment.name()) {
        Ok(_) | Err(DirectoryError::Incomplete(_)) => Ok(()),
        Err(DirectoryError::Damaged(text)) if has_log(&assignment.group, cx)? => {
            let text = format!("{text}; rewriting the metadata from the stream's assignment");
            cx.out.log(Level::Warn, &text);
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Returns whether a group has a log on disk or does not need a log on disk.
fn has_log(group: &Group, cx: &HostingContext<'_>) -> Result<bool, DirectoryError> {
    Ok(!group.is_replicated()
        || group.storage == StorageType::Memory
        || cx.engine().files().exists(&cx.facts.log_dir(&group.name))?)
}

/// Starts a job that syncs a stream and clears its [`ScaleDownMarker`], if the assignment requires
/// a sync. The replica applies no entries until the change is repeated, so the repeated change has
/// nothing left to sync.
fn sync_first(
    id: StreamId,
    new: &StreamAssignment,
    attempt: &Attempt,
    assets: &mut Assets,
    cx: &mut LocalContext<'_>,
) -> Poll<()> {
    if attempt.has_synced {
        return Poll::Ready(());
    }
    let Some(replica) = assets.stream_replica_mut(id) else { return Poll::Ready(()) };
    let file = ScaleDownMarker::of(&asset(new.account(), new.name(), None), &cx.engine);
    let is_replaced = attempt.keeps_log(&new.group) || replica.group() != new.group.name;
    let is_needed = (!new.group.is_replicated() || (is_replaced && file.read() != Ok(None)))
        && cx.engine.stream(id).is_some_and(|it| it.config().storage == StorageType::File);

    let key = StreamKey::new(new.account(), new.name());
    let sync = move |store: &mut dyn Store| {
        // Errors can be ignored here, because the change repeats both steps and handles their
        // errors.
        let _ = store.sync().and_then(|_| file.clear());
        Some(ShardEvent::Ready(key))
    };
    let is_frozen = is_needed && cx.with_stream(id, |it, cx| it.spawn_job(sync, cx)) == Some(true);
    replica.set_frozen(is_frozen);
    ready_if(!is_frozen)
}

/// Lets a stream's replica apply entries again. Returns whether [`sync_first`] had stopped the
/// replica.
fn thaw(assets: &mut Assets, cx: &HostingContext<'_>) -> bool {
    let id = cx.hosted();
    id.and_then(|id| assets.stream_replica_mut(id)).is_some_and(|it| it.set_frozen(false))
}

fn follow_stream_removal(
    gone: &StreamAssignment,
    reply: &str,
    origin: Origin,
    assets: &mut Assets,
    cx: &mut HostingContext<'_>,
) -> Poll<()> {
    let keeps_files = origin == Origin::Recovery;
    if keeps_files {
        ready!(orphans::set_aside_missing(gone, assets, cx));
    }

    let stream = asset(gone.account(), gone.name(), None);
    let is_offline = gone.stream.unsupported().is_some();
    let replies = assets.replies_to_removal(&stream, &gone.group, is_offline, cx);
    let reply = Some(reply).filter(|reply| replies && !reply.is_empty());

    let hosted = cx.hosted();
    let created = hosted.and_then(|id| cx.engine().stream(id).map(Stream::created));
    if created.is_some_and(|created| created != gone.created.to_timestamp()) {
        // The local stream is a newer stream with the same name.
        return Poll::Ready(());
    }

    if hosted.is_none() && gone.group.has(cx.facts.own) {
        if !keeps_files {
            orphans::remove_stored_stream(gone, cx);
        }
        orphans::remove_unopened_log(&stream, &gone.group, cx);
    }
    assets.remove_local_stream(reply, cx)
}

fn follow_consumer_removal(
    gone: &ConsumerAssignment,
    reply: &str,
    assets: &mut Assets,
    cx: &mut HostingContext<'_>,
) {
    let consumer = asset(gone.account(), &gone.stream, Some(&gone.name));
    let is_offline = gone.consumer.unsupported().is_some();
    let replies = assets.replies_to_removal(&consumer, &gone.group, is_offline, cx);
    let reply = Some(reply).filter(|reply| replies && !reply.is_empty());
    if assets.replicas().group_of(&consumer, cx.engine()).is_none() {
        orphans::remove_unopened_log(&consumer, &gone.group, cx);
    }
    assets.remove_local_consumer(&gone.name, reply, cx);
    if is_offline {
        // This consumer may have been the only reason that its stream was offline.
        cx.remove_stored_consumer(&gone.name);
        cx.requeue();
    }
}

/// Returns the group named in an asset's [`ScaleDownMarker`] if that group must run instead of the
/// `assigned` group. The marked group runs until this server becomes its leader, which proves that
/// the whole log has been applied.
fn unreplayed_log(
    asset: &Asset,
    assigned: &Group,
    assets: &Assets,
    cx: &HostingContext<'_>,
) -> Result<Option<Group>, DirectoryError> {
    let running =
        assets.replicas().group_of(asset, cx.engine()).and_then(|id| assets.registry().get(id));
    if assigned.peers.len() > 1 || running.is_some_and(|group| group.leads.is_some()) {
        return Ok(None);
    }
    // Ignore the marker only if the assigned group is replicated and still uses the marked log. The
    // names can differ, because a scale-up with a new log may have begun since the marker was
    // written.
    let is_given_up = |name: &String| !assigned.is_replicated() || *name != assigned.name;
    let Some(name) = ScaleDownMarker::of(asset, cx.engine()).read()?.filter(is_given_up) else {
        return Ok(None);
    };
    let group = Group { name, desired: Some(Box::default()), scale_up: false, ..assigned.clone() };
    Ok(has_log(&group, cx)?.then_some(group))
}

#[cfg(test)]
mod tests;
