//! Makes this server's streams and consumers follow their assignments.
//!
//! Changes are queued and carried out a few at a time, in order for each stream. Changes to a stream whose store is
//! busy wait without blocking other streams. The streams of an account that is not loaded are queued again when it
//! loads.

use super::Reply;
use super::scale_down_marker::ScaleDownMarker;
use crate::meta::Change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::raft::Time;
use crate::shard::control::asset;
use crate::shard::monitor::peer_changes;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::config::{RetentionPolicy, StorageType};
use jetstream::shard::{
    AssetId, ConsumerEntry, ConsumerId, GroupId, Level, ReplyTo, StreamEntry, StreamId,
};
use jetstream::store::error::StoreResult;
use jetstream::stream::Stream;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Assets that are opened or removed in one turn.
const CHANGES_PER_TURN: usize = 8;
/// Changes that are looked at in one turn, if most of them must wait.
const BLOCKED_PER_TURN: usize = 1_024;
/// RAFT groups that are left in one turn when a stream or an account goes.
const GROUPS_PER_TURN: usize = 64;
/// How long changes wait for the claims of their account.
const ACCOUNT_WAIT: Time = Time::from_secs(4);
/// How often the claims of a missing account are requested again.
const ACCOUNT_RETRY: Time = Time::from_secs(30);

/// How soon assignments that have failed are tried again, at first and at least. The disk may have been full.
const FAILURE_RETRY: (Time, Time) = (Time::from_secs(2), Time::from_secs(300));

/// Where a change comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Committed while this server was running.
    Log,
    /// Committed earlier, and confirmed by a meta leader.
    Recovery,
    /// Read from this server's last snapshot and possibly stale: the change may only open assets that are stored.
    Unconfirmed,
}

/// Changes that wait behind the first one, which cannot be carried out yet.
struct Blocked {
    since: Time,
    changes: VecDeque<(Change, Origin)>,
}

/// The changes that have not been carried out yet.
#[derive(Default)]
pub(crate) struct Changes {
    queued: VecDeque<(Change, Origin)>,
    /// The change that is being carried out needs more turns, and is to be repeated.
    is_unfinished: bool,
    /// It is repeated after the task of [`ClusterState::syncs_first`].
    has_synced: bool,
    /// Unreplicated streams that were opened, by their ids, with the consumers that they still wait for.
    reopening: VecDeque<(StreamId, VecDeque<Change>)>,
    /// The logs that consumers have left, by engine id. Each stays until its consumer's state is saved.
    retired_logs: BTreeMap<ConsumerId, String>,
    /// By stream.
    blocked: BTreeMap<Asset, Blocked>,
    /// By stream and name: the latest change of each consumer that waits for the stream's replica.
    /// These block no other change, because that may be the one that restores the stream's quorum.
    deferred: BTreeMap<Asset, BTreeMap<String, (Change, Origin)>>,
    /// Accounts with streams on this server that are not loaded, and when to ask for each again.
    missing_accounts: BTreeMap<String, Time>,
    /// Accounts with running streams.
    accounts: BTreeSet<String>,
    /// While assignments have failed: when they are tried next, and how long that wait is.
    retry: Option<(Time, Time)>,
}

impl Changes {
    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty() || !self.reopening.is_empty()
    }

    pub fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Whether changes of a stream or of its consumers wait.
    pub fn is_blocked(&self, account: &str, stream: &str) -> bool {
        self.has_blocked() && self.blocked.contains_key(&asset(account, stream, None))
    }

    /// Puts the deferred changes of a stream's consumers before all later ones.
    pub fn resume_deferred(&mut self, stream: &Asset) {
        let Some(deferred) = self.deferred.remove(stream) else { return };
        let blocked = self.blocked.get_mut(stream).map(|blocked| &mut blocked.changes);
        let queue = blocked.unwrap_or(&mut self.queued);
        deferred.into_values().for_each(|change| queue.push_front(change));
    }

    fn block(&mut self, stream: Asset, change: Change, origin: Origin, now: Time) {
        let new = || Blocked { since: now, changes: VecDeque::new() };
        self.blocked.entry(stream).or_insert_with(new).changes.push_back((change, origin));
    }
}

fn stream_of(change: &Change) -> Asset {
    let (account, stream) = change.stream();
    asset(account, stream, None)
}

impl ClusterState {
    pub(crate) fn queue_changes(&mut self, changes: Vec<Change>, origin: Origin) {
        self.control.changes.queued.extend(changes.into_iter().map(|change| (change, origin)));
    }

    /// Queues a stream and its consumers as they are assigned now.
    pub(crate) fn requeue(&mut self, account: &str, name: Option<&str>) {
        let assignments = self.meta.assignments();
        let origin =
            if assignments.is_recovering() { Origin::Unconfirmed } else { Origin::Recovery };
        let streams = assignments.streams(account);
        let streams = streams.filter(|found| self.shard.holds(account, found.assignment.name()));
        let streams =
            streams.filter(|found| name.is_none_or(|name| found.assignment.name() == name));
        let changes = streams.flat_map(|stream| stream.as_changes()).collect();
        self.queue_changes(changes, origin);
    }

    /// Carries out a bounded number of queued changes.
    pub(crate) fn host_queued(&mut self, cx: &mut ClusterContext<'_>) {
        if let Some((stream, consumers)) = self.control.changes.reopening.pop_front()
            && cx.engine.entry(stream).is_some_and(StreamEntry::is_starting)
        {
            self.meta.is_starting = true;
            self.reopen_consumers(stream, consumers, cx);
            self.meta.is_starting = false;
        }
        let mut left = CHANGES_PER_TURN;
        for _ in 0..BLOCKED_PER_TURN {
            let Some((change, origin)) = self.control.changes.queued.pop_front() else { return };
            let stream = stream_of(&change);
            let is_behind = self.control.changes.blocked.contains_key(&stream);
            if is_behind || self.must_wait(&stream, &change, cx.time, cx) {
                self.control.changes.block(stream, change, origin, cx.time);
            } else if !self.control.is_disabled() {
                self.meta.is_starting = origin != Origin::Log;
                self.control.changes.is_unfinished = false;
                self.control.changes.has_synced = self.thaw(&stream, cx);
                self.follow(&change, origin, cx);
                (self.meta.is_starting, self.control.changes.has_synced) = (false, false);
                cx.engine.close_opened(&stream.account, &stream.stream, cx.now, cx.out);
                if self.control.changes.is_unfinished
                    || cx.engine.openings().is_opening(&stream.account, &stream.stream)
                {
                    // The change is carried out again soon, and not before the store is open or closed.
                    self.control.changes.block(stream, change, origin, cx.time);
                }
                left -= 1;
                if left == 0 || cx.out.is_turn_over() {
                    return;
                }
            }
        }
    }

    /// Carries out blocked changes before a stalled replica goes on. With a backlog of entries that each lend its store
    /// to a task, the store would otherwise never be free for them.
    pub(crate) fn host_before_resuming(&mut self, cx: &mut ClusterContext<'_>) {
        let is_awaited = |id: &GroupId| {
            let replica = self.stream_replicas.get(id);
            replica.is_some_and(|replica| {
                self.control.changes.is_blocked(&replica.account, &replica.name)
            }) && self.can_resume_one(*id, cx.engine)
        };
        if self.replication.stalled.iter().any(is_awaited) {
            self.retry_blocked(cx);
            self.host_queued(cx);
        }
    }

    fn must_wait(
        &self,
        stream: &Asset,
        change: &Change,
        since: Time,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if let Some(id) = cx.engine.hosted(&stream.account, &stream.stream) {
            let changed = match change {
                Change::Stream(..) | Change::NoStream(..) => Some(id.into()),
                Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) => {
                    cx.engine.hosted_consumer(id, &consumer.name).map(AssetId::from)
                }
            };
            return !cx.engine.can_apply(id)
                || changed.is_some_and(|id| {
                    cx.engine.entry(id).is_some_and(|entry| entry.is_saving(id))
                });
        }
        if cx.engine.openings().is_opening(&stream.account, &stream.stream) {
            return true;
        }
        matches!(change, Change::Stream(new, _) if new.group.has(self.own))
            && !cx.engine.accounts().is_enabled(&stream.account)
            && !self.control.changes.missing_accounts.contains_key(&stream.account)
            && cx.time < since + ACCOUNT_WAIT
            // The claims take effect shortly before the engine learns of them.
            && (since < cx.time || cx.out.load_account(&stream.account))
    }

    /// Puts changes that need not wait any longer back in front of the queue.
    pub(crate) fn retry_blocked(&mut self, cx: &mut ClusterContext<'_>) {
        for (stream, blocked) in std::mem::take(&mut self.control.changes.blocked) {
            self.unblock(stream, blocked, cx);
        }
    }

    /// The same for one stream.
    pub(crate) fn retry_stream(&mut self, account: &str, name: &str, cx: &mut ClusterContext<'_>) {
        let stream = asset(account, name, None);
        match self.control.changes.blocked.remove(&stream) {
            Some(blocked) => self.unblock(stream, blocked, cx),
            // A reset of the meta state has dropped the change.
            None if !self.control.changes.has_queued() => {
                cx.engine.close_opened(account, name, cx.now, cx.out)
            }
            None => {}
        }
    }

    fn unblock(&mut self, stream: Asset, blocked: Blocked, cx: &mut ClusterContext<'_>) {
        let Some((first, _)) = blocked.changes.front() else { return };
        if self.must_wait(&stream, first, blocked.since, cx) {
            self.control.changes.blocked.insert(stream, blocked);
            return;
        }
        if !cx.engine.accounts().is_enabled(&stream.account) {
            self.control.changes.missing_accounts.insert(stream.account, cx.time + ACCOUNT_RETRY);
        }
        for change in blocked.changes.into_iter().rev() {
            self.control.changes.queued.push_front(change);
        }
    }

    /// Leaves a bounded number of the groups of an account that is being removed. Returns whether it had any.
    pub(crate) fn leave_account_groups(
        &mut self,
        account: &str,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let groups: Vec<GroupId> =
            self.control.assets.of_account(account).take(GROUPS_PER_TURN).collect();
        for id in &groups {
            self.stop_group(*id, Files::Keep, cx);
        }
        !groups.is_empty()
    }

    /// Starts the streams of newly loaded accounts, and stops the groups of removed accounts.
    pub(crate) fn tick_accounts(&mut self, cx: &mut ClusterContext<'_>) {
        let accounts = self.control.changes.accounts.iter();
        let gone: Vec<String> =
            accounts.filter(|name| !cx.engine.has_streams(name)).cloned().collect();
        for account in gone {
            self.control.changes.accounts.remove(&account);
            while self.leave_account_groups(&account, cx) {}
            if !cx.engine.accounts().is_enabled(&account) {
                self.control.changes.missing_accounts.insert(account, cx.time + ACCOUNT_RETRY);
            }
        }
        for (account, mut retry) in std::mem::take(&mut self.control.changes.missing_accounts) {
            if cx.engine.accounts().is_enabled(&account) {
                self.requeue(&account, None);
            } else if self.meta.assignments().streams(&account).next().is_some() {
                if retry <= cx.time {
                    retry = cx.time + ACCOUNT_RETRY;
                    cx.out.load_account(&account);
                }
                self.control.changes.missing_accounts.insert(account, retry);
            }
        }
    }

    /// Queues the streams again whose assignments have failed, or those of their consumers.
    pub(crate) fn retry_failures(&mut self, cx: &ClusterContext<'_>) {
        let (changes, failures) = (&mut self.control.changes, &self.control.failures);
        if failures.is_empty() {
            changes.retry = None;
            return;
        }
        let (due, wait) =
            *changes.retry.get_or_insert((cx.time + FAILURE_RETRY.0, FAILURE_RETRY.0));
        if cx.time < due {
            return;
        }
        let wait = (wait * 2).min(FAILURE_RETRY.1);
        changes.retry = Some((cx.time + wait, wait));
        let streams: BTreeSet<Asset> =
            failures.keys().map(|failed| asset(&failed.account, &failed.stream, None)).collect();
        for Asset { account, stream, .. } in streams {
            // A restore that has failed must not come back as an empty stream.
            let assigned = self.meta.assignments().stream(&account, &stream);
            if assigned.is_some_and(|found| found.assignment.restore_state.is_none())
                && cx.engine.accounts().is_enabled(&account)
            {
                self.requeue(&account, Some(&stream));
            }
        }
    }

    /// Clears the recorded failure of the assignment that a change replaces; removing a stream also clears those of its
    /// consumers. Returns why the assignment had failed.
    fn forget_failures(&mut self, change: &Change) -> Option<String> {
        let (mut changed, failures) = (stream_of(change), &mut self.control.failures);
        match change {
            Change::Stream(..) => {}
            Change::NoStream(..) => failures.retain(|failed, _| {
                failed.account != changed.account || failed.stream != changed.stream
            }),
            Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) => {
                changed.consumer = Some(consumer.name.clone());
            }
        }
        failures.remove(&changed)
    }

    /// Defers the start of an unreplicated consumer while its stream's replica cannot be read.
    /// Returns whether it did. Replicated consumers wait in [`ClusterState::start_delivering`].
    fn defers(&mut self, change: &Change, origin: Origin, cx: &mut ClusterContext<'_>) -> bool {
        let (Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _)) = change else {
            return false;
        };
        let (stream, name) = (stream_of(change), &consumer.name);
        let earlier = self.control.changes.deferred.get_mut(&stream).and_then(|it| it.remove(name));
        if matches!(change, Change::NoConsumer(..)) || !consumer.group.has(self.own) {
            if earlier.is_some() {
                cx.engine.files().remove_stored_consumer(
                    &stream.account,
                    &stream.stream,
                    name,
                    cx.out,
                );
            }
            return false;
        }
        let Some(id) = cx.engine.hosted(&stream.account, &stream.stream) else { return false };
        let Some(group) = self.groups_of.get(&id.into()).copied() else { return false };
        if consumer.group.is_replicated() || cx.engine.hosted_consumer(id, name).is_some() {
            return false;
        }
        self.update_replica_status(group, cx);
        let Some(replica) = cx.engine.stream(id) else { return false };
        // A stored consumer has chosen its start, so it can run without a leader, unless it must
        // read its pending messages. A stream that removes what no consumer needs must know it.
        let is_ordered = consumer.consumer.config.max_ack_pending_per_subject().is_some();
        let can_resume = (replica.replica_status().is_consistent && !is_ordered)
            || replica.removes_acknowledged();
        let stored = || cx.engine.files().stored_consumer(&stream.account, &stream.stream, name);
        if replica.replica_status().is_current || (can_resume && stored().is_some()) {
            return false;
        }
        let deferred = self.control.changes.deferred.entry(stream).or_default();
        deferred.insert(name.clone(), (change.clone(), origin));
        true
    }

    fn follow(&mut self, change: &Change, origin: Origin, cx: &mut ClusterContext<'_>) {
        // Rate limits apply on the publisher's server, whichever servers host the stream.
        if let Change::Stream(stream, _) | Change::NoStream(stream, _) = change {
            let config = matches!(change, Change::Stream(..)).then_some(&stream.stream.config);
            cx.out.limit_rate(stream.account(), stream.name(), config);
        }
        let failure = self.forget_failures(change);
        if self.defers(change, origin, cx) {
            return;
        }
        match change {
            Change::Stream(new, old) => {
                self.follow_stream(new, old.as_deref(), origin, cx);
                let (account, name) = (new.account(), new.name());
                let Some(failure) = failure else { return };
                if cx.engine.openings().is_opening(account, name)
                    || self.control.changes.is_unfinished
                {
                    self.control.failures.insert(asset(account, name, None), failure);
                } else if cx.engine.hosted(account, name).is_some() {
                    // Its consumers were skipped while it did not run.
                    self.requeue(account, Some(name));
                }
            }
            Change::NoStream(gone, reply) => {
                if origin != Origin::Recovery || self.set_aside_missing(gone, cx) {
                    self.follow_stream_removal(gone, reply, cx);
                }
            }
            Change::Consumer(new, old) => self.follow_consumer(new, old.as_deref(), origin, cx),
            Change::NoConsumer(gone, reply) => self.follow_consumer_removal(gone, reply, cx),
        }
    }

    fn follow_stream(
        &mut self,
        new: &StreamAssignment,
        old: Option<&StreamAssignment>,
        origin: Origin,
        cx: &mut ClusterContext<'_>,
    ) {
        let (account, name) = (new.account(), new.name());
        let stream = asset(account, name, None);
        if origin == Origin::Unconfirmed && !self.is_stored_as_assigned(new, cx) {
            return;
        }
        if origin != Origin::Unconfirmed && !self.set_aside_namesake(new, cx) {
            return;
        }
        if !new.group.has(self.own) {
            if let Some(id) = cx.engine.hosted(account, name) {
                cx.with_stream(id, |it, _| it.set_moved(None));
            }
            return self.remove_local_stream(&stream, None, cx);
        }
        let assigned = self.meta.assignments().stream(account, name);
        if let Some(reason) = assigned.and_then(|found| found.offline_reason()) {
            return self.take_offline(&stream, &reason, cx);
        }
        if self.awaits_adopted_consumers(account, name, cx) {
            return;
        }
        if new.restore_state.is_some() && origin == Origin::Log && old.is_none() {
            if let Some(waiting) = self.follow_restore(new, cx) {
                self.follow_stream(&waiting, None, origin, cx);
            }
            return;
        }
        let is_replica =
            new.group.is_replicated() || self.unreplayed_log(&stream, &new.group, cx).is_some();
        if cx.engine.accounts().is_enabled(account)
            && cx.engine.open_ahead(
                account,
                &new.running_config(),
                new.created,
                is_replica,
                cx.now,
                cx.out,
            )
        {
            return;
        }
        let reply = Reply::of_stream(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, self.own));
        let grown = grown.map(|group| new.with_group(group));
        match self.host_stream(grown.as_ref().unwrap_or(new), cx) {
            Ok(None) => self.control.changes.is_unfinished = true,
            Ok(Some(id)) => {
                self.control.changes.accounts.insert(account.to_owned());
                self.assignment_hosted(stream, id.into(), reply, cx);
            }
            Err(error) => {
                if error.is(ErrorKind::NotEnabledForAccount) {
                    let missing = &mut self.control.changes.missing_accounts;
                    missing.insert(account.to_owned(), cx.time + ACCOUNT_RETRY);
                }
                self.report_failure(&stream, error, reply, cx);
            }
        }
    }

    /// Opens or updates a stream, and joins or leaves its group. Returns its id in the engine; `None` while a task
    /// updates or syncs its store.
    fn host_stream(
        &mut self,
        new: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> Result<Option<StreamId>, ApiError> {
        let stream = asset(new.account(), new.name(), None);
        if let Some(group) = self.unreplayed_log(&stream, &new.group, cx) {
            return self.host_stream(&new.with_group(group), cx);
        }
        let (account, group, config) = (new.account(), &new.group, new.running_config());
        let id = match cx.engine.hosted(account, new.name()) {
            Some(id) => {
                let is_update = cx.engine.stream(id).is_some_and(|it| *it.config() != config);
                if let Some(replica) =
                    self.groups_of.get(&id.into()).and_then(|it| self.stream_replicas.get_mut(it))
                {
                    replica.progress.is_updated |= is_update;
                }
                let is_replica = group.is_replicated();
                let changed =
                    cx.with_stream(id, |it, cx| it.change_hosted_stream(config, is_replica, cx));
                if !changed.ok_or(ErrorKind::StreamNotFound)?? {
                    return Ok(None);
                }
                id
            }
            None if !cx.engine.accounts().is_enabled(account) => {
                return Err(ErrorKind::NotEnabledForAccount.into());
            }
            None => {
                let (created, is_replica) = (new.created, group.is_replicated());
                if is_replica
                    && !cx.engine.openings().is_created_ahead(account, new.name())
                    && Self::set_aside_unsynced(account, new.name(), cx)
                {
                    return Ok(None);
                }
                let (id, is_new) =
                    cx.engine.host_stream(account, config, created, is_replica, cx.now, cx.out)?;
                let is_restart = self.meta.is_starting && created.to_timestamp() < self.since;
                if is_new && !is_replica && is_restart {
                    peer_changes::log_recreated(new, &self.settings.server_name, cx.out);
                }
                if !is_new && !is_replica {
                    let assigned = self.meta.assignments().stream(account, new.name());
                    let mut changes = assigned.map(|found| found.as_changes()).unwrap_or_default();
                    changes.retain(|change| matches!(change, Change::Consumer(..)));
                    self.reopen_consumers(id, changes.into(), cx);
                }
                id
            }
        };
        if self.syncs_first(id, new, cx) {
            return Ok(None);
        }
        if !group.is_replicated() && self.groups_of.contains_key(&id.into()) {
            // The log is about to be deleted.
            let synced = cx.engine.replica(id).map(Stream::sync).transpose();
            synced.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
            cx.with_stream(id, StreamEntry::release_replica);
        }
        let has_left = self.leave_replaced_group(id.into(), group, cx);
        if has_left || self.keeps_log(group) {
            ScaleDownMarker::of(&stream, cx.engine).clear();
        }
        if !self.groups_of.contains_key(&id.into()) {
            // A replica may have led the group that it has left.
            if cx.engine.stream(id).is_some_and(Stream::is_replicated) {
                cx.with_stream(id, |it, cx| it.lead_stream(false, cx));
            }
            if has_left {
                cx.with_stream(id, StreamEntry::restart_replica);
            }
        }
        if self.groups_of.contains_key(&id.into()) {
            self.follow_group(id, new, cx);
        } else if group.is_replicated() {
            if cx.with_stream(id, StreamEntry::spawn_replicate).unwrap_or(false) {
                return Ok(None);
            }
            self.join_group(id, new, cx);
            self.group_joined(stream, id.into(), group, cx);
        }
        Ok(Some(id))
    }

    /// Reopens a bounded number of an unreplicated stream's consumers, and starts the stream after the last one: it must
    /// know which consumers need a message before it accepts one.
    fn reopen_consumers(
        &mut self,
        stream: StreamId,
        mut consumers: VecDeque<Change>,
        cx: &mut ClusterContext<'_>,
    ) {
        cx.with_stream(stream, StreamEntry::suspend_hosted_stream);
        for change in consumers.drain(..consumers.len().min(CHANGES_PER_TURN)) {
            if let Change::Consumer(consumer, _) = change {
                self.follow_consumer(&consumer, None, Origin::Unconfirmed, cx);
            }
        }
        if consumers.is_empty() {
            cx.with_stream(stream, StreamEntry::begin_stream);
        } else {
            self.control.changes.reopening.push_back((stream, consumers));
        }
    }

    /// Starts a task that syncs a stream and clears its [`ScaleDownMarker`], if the assignment needs that. Returns whether it did.
    /// The replica applies nothing until the change is repeated, so nothing is left to sync then.
    fn syncs_first(
        &mut self,
        id: StreamId,
        new: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let keeps_log = self.keeps_log(&new.group);
        let replica =
            self.groups_of.get(&id.into()).and_then(|group| self.stream_replicas.get_mut(group));
        let Some(replica) = replica.filter(|_| !self.control.changes.has_synced) else {
            return false;
        };
        let file = ScaleDownMarker::of(&asset(new.account(), new.name(), None), cx.engine);
        let is_needed = !new.group.is_replicated()
            || ((keeps_log || replica.group != new.group.name) && file.read().is_some());
        replica.progress.is_frozen = is_needed
            && cx
                .with_stream(id, |it, cx| it.spawn_sync(move || file.clear(), cx))
                .unwrap_or(false);
        replica.progress.is_frozen
    }

    /// Lets a stream's replica apply entries again. Returns whether [`ClusterState::syncs_first`] had stopped it.
    fn thaw(&mut self, stream: &Asset, cx: &ClusterContext<'_>) -> bool {
        let replica =
            self.group_of(stream, cx.engine).and_then(|id| self.stream_replicas.get_mut(&id));
        replica.is_some_and(|replica| std::mem::take(&mut replica.progress.is_frozen))
    }

    /// The logs that this server's streams and consumers are giving up: see [`ScaleDownMarker`].
    pub(crate) fn last_logs(&self, cx: &ClusterContext<'_>) -> BTreeSet<String> {
        let mut logs = BTreeSet::new();
        for stream in self.meta.assignments().all() {
            let own = &stream.assignment;
            let consumers = stream.consumers.values().map(|it| (Some(&*it.name), &it.group));
            for (consumer, group) in consumers.chain([(None, &own.group)]) {
                if group.peers == [self.own] {
                    let asset = asset(own.account(), own.name(), consumer);
                    logs.extend(ScaleDownMarker::of(&asset, cx.engine).read());
                }
            }
        }
        logs
    }

    /// Whether an assignment shows that a scale-down was called off. One that is read at the start
    /// may be older than the scale-down.
    fn keeps_log(&self, group: &Group) -> bool {
        group.peers.len() > 1 && !self.meta.is_starting
    }

    /// The group of an asset's [`ScaleDownMarker`], if it must run in place of the `assigned` one: until
    /// this server leads it, and so has applied the whole log.
    fn unreplayed_log(
        &self,
        asset: &Asset,
        assigned: &Group,
        cx: &ClusterContext<'_>,
    ) -> Option<Group> {
        let running = self.group_of(asset, cx.engine).and_then(|id| self.control.assets.get(id));
        if assigned.peers.len() > 1 || running.is_some_and(|group| group.leads.is_some()) {
            return None;
        }
        // A scale-up may have begun since, with a new log.
        let is_given_up = |name: &String| !assigned.is_replicated() || *name != assigned.name;
        let name = ScaleDownMarker::of(asset, cx.engine).read().filter(is_given_up)?;
        let group =
            Group { name, desired: Some(Box::default()), scale_up: false, ..assigned.clone() };
        self.has_log(&group, cx).then_some(group)
    }

    /// Moves a consumer's state from a log that ends with this server as its only member to the
    /// consumer's files, and only then deletes the log. Returns `false` while a task does that.
    fn retire_consumer_log(
        &mut self,
        id: ConsumerId,
        file: ScaleDownMarker,
        group: &Group,
        cx: &mut ClusterContext<'_>,
    ) -> StoreResult<bool> {
        let mut retired = self.control.changes.retired_logs.remove(&id);
        if let Some(number) = self.groups_of.get(&id.into()).copied()
            && let Some(log) = self.control.assets.get(number).map(|found| found.group.clone())
        {
            if !group.is_replicated() || (log != group.name && file.read().as_ref() == Some(&log)) {
                self.stop_group(number, Files::Keep, cx);
                retired = Some(log);
            } else if self.keeps_log(group) {
                file.remove();
            }
        }
        let Some(log) = retired else { return Ok(true) };
        let clear = move || {
            file.clear();
            Ok(())
        };
        let is_saved =
            cx.try_with_stream(id, |it, cx| it.convert_consumer(id, false, clear, cx))?;
        if is_saved {
            let dir = self.group_dir(&log, cx);
            self.groups.remove_dir(cx.engine.disk().clone(), dir);
        } else {
            self.control.changes.retired_logs.insert(id, log);
        }
        Ok(is_saved)
    }

    /// Leaves a local asset's group if `group` replaces it or needs no log. Returns whether it left.
    fn leave_replaced_group(
        &mut self,
        local: AssetId,
        group: &Group,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let Some(id) = self.groups_of.get(&local).copied() else { return false };
        let is_same = self.control.assets.get(id).is_some_and(|found| found.group == group.name);
        if is_same && group.is_replicated() {
            return false;
        }
        self.stop_group(id, Files::Delete, cx);
        true
    }

    /// Whether this server answers a request to delete an asset. The asset's leader answers, or the meta leader if no
    /// replica can.
    fn replies_to_removal(
        &self,
        asset: &Asset,
        group: &Group,
        is_offline: bool,
        cx: &ClusterContext<'_>,
    ) -> bool {
        if self.shards.view.is_led_here
            && (is_offline || !group.peers.iter().any(|peer| self.nodes.is_online(*peer)))
        {
            return true;
        }
        let raft = self.group_of(asset, cx.engine).and_then(|id| self.groups.raft(id));
        let leader = raft.and_then(|raft| raft.leader()).filter(|peer| self.nodes.is_online(*peer));
        group.has(self.own) && leader.is_none_or(|leader| leader == self.own)
    }

    fn follow_stream_removal(
        &mut self,
        gone: &StreamAssignment,
        reply: &str,
        cx: &mut ClusterContext<'_>,
    ) {
        let stream = asset(gone.account(), gone.name(), None);
        let is_offline = gone.stream.unsupported().is_some();
        let responses = self.replies_to_removal(&stream, &gone.group, is_offline, cx);
        let reply = Some(reply).filter(|reply| responses && !reply.is_empty());
        let hosted = cx.engine.hosted(gone.account(), gone.name());
        let created = hosted.and_then(|id| cx.engine.stream(id).map(Stream::created));
        if created.is_some_and(|created| created != gone.created.to_timestamp()) {
            // The local stream is a newer one with the same name.
            return;
        }
        if hosted.is_none() && gone.group.has(self.own) {
            Self::remove_stored_stream(gone, cx);
            self.remove_unopened_log(&stream, &gone.group, cx);
        }
        self.remove_local_stream(&stream, reply, cx);
    }

    /// Deletes the local replica of a stream, if there is one, with those of its consumers.
    fn remove_local_stream(
        &mut self,
        stream: &Asset,
        reply: Option<&str>,
        cx: &mut ClusterContext<'_>,
    ) {
        if !self.leave_stream_groups(stream, Files::Delete, cx) {
            return;
        }
        let id = cx.engine.hosted(&stream.account, &stream.stream);
        let requested =
            reply.map(|reply| ReplyTo { account: &self.settings.system_account, reply });
        cx.engine.remove_hosted_stream(id, requested, cx.now, cx.out);
    }

    /// Leaves a bounded number of the groups of a stream's consumers, and last the stream's own. Returns whether none is
    /// left; if not, the current change is repeated.
    pub(crate) fn leave_stream_groups(
        &mut self,
        stream: &Asset,
        logs: Files,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let mut groups: Vec<GroupId> =
            self.control.assets.of_stream(stream).take(GROUPS_PER_TURN + 1).collect();
        let is_done = groups.len() <= GROUPS_PER_TURN;
        if !is_done {
            // The stream's own group comes first, if it has one.
            groups.remove(0);
            self.control.changes.is_unfinished = true;
        }
        for id in groups {
            self.stop_group(id, logs, cx);
        }
        is_done
    }

    /// Stops a stream that needs a newer server, and leaves its files alone.
    fn take_offline(&mut self, stream: &Asset, reason: &str, cx: &mut ClusterContext<'_>) {
        // The change may be repeated.
        cx.out.warn_rate_limited(&format!("JetStream cluster {stream} is offline: {reason}"));
        self.unload_stream(stream, Files::Keep, cx);
    }

    /// Takes the next step to stop a stream and its consumers. Their stores stay; `logs` says whether their RAFT logs
    /// do. Returns whether the files are closed; if not, the current change is repeated.
    pub(crate) fn unload_stream(
        &mut self,
        stream: &Asset,
        logs: Files,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if !self.leave_stream_groups(stream, logs, cx) {
            return false;
        }
        if let Some(id) = cx.engine.hosted(&stream.account, &stream.stream) {
            cx.engine.start_unloading(id, cx.now, cx.out);
            self.control.changes.is_unfinished = true;
            return false;
        }
        !cx.engine.openings().is_opening(&stream.account, &stream.stream)
    }

    /// Whether a stream's files match this assignment, which then cannot be badly out of date.
    fn is_stored_as_assigned(
        &self,
        assignment: &StreamAssignment,
        cx: &ClusterContext<'_>,
    ) -> bool {
        let (group, config) = (&assignment.group, assignment.running_config());
        if !group.has(self.own) || config.storage == StorageType::Memory {
            return group.has(self.own);
        }
        let (account, name) = (assignment.account(), assignment.name());
        let stored = cx.engine.stored_stream(account, name);
        // A stream that is opened without one of its consumers would remove the messages that only this one needs.
        let is_assigned =
            |consumer: &String| self.meta.assignments().consumer(account, name, consumer).is_some();
        self.has_log(group, cx)
            && (config.retention == RetentionPolicy::Limits
                || cx.engine.consumer_names_of(account, name).iter().all(is_assigned))
            && stored.is_some_and(|stored| {
                stored.created.to_timestamp() == assignment.created.to_timestamp()
                    && stored.config == config
            })
    }

    /// Whether the group needs no stored log or has one.
    fn has_log(&self, group: &Group, cx: &ClusterContext<'_>) -> bool {
        !group.is_replicated()
            || group.storage == StorageType::Memory
            || cx.engine.disk().exists(&self.logs_dir(cx).join(&group.name))
    }

    fn follow_consumer(
        &mut self,
        new: &ConsumerAssignment,
        old: Option<&ConsumerAssignment>,
        origin: Origin,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(stream) = cx.engine.hosted(new.account(), &new.stream) else { return };
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        if new.consumer.unsupported().is_some() {
            let reason = format!("stopped - unsupported consumer {:?}", new.name);
            return self.take_offline(&asset(new.account(), &new.stream, None), &reason, cx);
        }
        if origin == Origin::Unconfirmed
            && !(new.group.has(self.own) && self.has_log(&new.group, cx))
        {
            return;
        }
        if self.meta.assignments().is_recovering() {
            let stored = cx.engine.files().stored_consumer(new.account(), &new.stream, &new.name);
            if stored
                .is_some_and(|stored| stored.created.to_timestamp() > new.created.to_timestamp())
            {
                return;
            }
        }
        if !new.group.has(self.own) {
            cx.with_stream(stream, |it, _| it.set_moved(Some(&new.name)));
            return self.remove_local_consumer(&consumer, None, cx);
        }
        let running = cx.engine.hosted_consumer(stream, &new.name);
        let created = running.and_then(|id| cx.engine.consumer(id).map(ConsumerEntry::created));
        if created.is_some_and(|created| created != new.created.to_timestamp()) {
            self.remove_local_consumer(&consumer, None, cx);
        }
        let reply = Reply::of_consumer(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, self.own));
        let grown = grown.map(|group| ConsumerAssignment { group, ..new.clone() });
        match self.host_consumer(stream, grown.as_ref().unwrap_or(new), cx) {
            Ok(None) => self.control.changes.is_unfinished = true,
            Ok(Some(id)) => self.assignment_hosted(consumer, id.into(), reply, cx),
            Err(error) => self.report_failure(&consumer, error, reply, cx),
        }
    }

    /// Opens or updates a consumer, and joins or leaves its group. Returns its id in the engine; `None` while a task
    /// creates it, saves it or counts its messages.
    fn host_consumer(
        &mut self,
        stream: StreamId,
        new: &ConsumerAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> Result<Option<ConsumerId>, ApiError> {
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        if let Some(group) = self.unreplayed_log(&consumer, &new.group, cx) {
            return self.host_consumer(stream, &ConsumerAssignment { group, ..new.clone() }, cx);
        }
        let group = &new.group;
        let (config, is_replica) = (new.consumer.config.clone(), group.is_replicated());
        let was_running = cx.engine.hosted_consumer(stream, &new.name).is_some();
        let initial = new.initial_state().unwrap_or_else(|error| {
            let text =
                format!("JetStream cluster ignores the assigned state of {consumer}: {error}");
            cx.out.log(Level::Warn, &text);
            None
        });
        let id = cx
            .with_stream(stream, |it, cx| {
                it.host_consumer(&new.name, config, new.created, is_replica, initial, cx)
            })
            .ok_or(ErrorKind::StreamNotFound)??;
        let Some(id) = id else { return Ok(None) };
        let retired =
            self.retire_consumer_log(id, ScaleDownMarker::of(&consumer, cx.engine), group, cx);
        if !retired.map_err(|error| ErrorKind::ConsumerCreate.with(error))? {
            return Ok(None);
        }
        self.leave_replaced_group(id.into(), group, cx);
        let has_group = self.groups_of.contains_key(&id.into());
        if !has_group {
            let converted =
                cx.try_with_stream(id, |it, cx| it.convert_consumer(id, is_replica, || Ok(()), cx));
            if !converted.map_err(|error| ErrorKind::ConsumerCreate.with(error))? {
                return Ok(None);
            }
        }
        if is_replica {
            self.follow_consumer_group(id, new, cx);
            if !has_group {
                self.group_joined(consumer, id.into(), group, cx);
            }
        }
        // The reply shows the count. A replica's waits in `send_replies`.
        Ok(Some(id).filter(|id| {
            is_replica
                || !was_running
                || !cx.engine.consumer(*id).is_some_and(ConsumerEntry::is_counting)
        }))
    }

    fn follow_consumer_removal(
        &mut self,
        gone: &ConsumerAssignment,
        reply: &str,
        cx: &mut ClusterContext<'_>,
    ) {
        let consumer = asset(gone.account(), &gone.stream, Some(&gone.name));
        let is_offline = gone.consumer.unsupported().is_some();
        let responses = self.replies_to_removal(&consumer, &gone.group, is_offline, cx);
        let reply = Some(reply).filter(|reply| responses && !reply.is_empty());
        if self.group_of(&consumer, cx.engine).is_none() {
            self.remove_unopened_log(&consumer, &gone.group, cx);
        }
        self.remove_local_consumer(&consumer, reply, cx);
        if is_offline {
            // This consumer may have been the only reason that its stream was offline.
            cx.engine.files().remove_stored_consumer(
                gone.account(),
                &gone.stream,
                &gone.name,
                cx.out,
            );
            self.requeue(gone.account(), Some(&gone.stream));
        }
    }

    pub(crate) fn remove_local_consumer(
        &mut self,
        consumer: &Asset,
        reply: Option<&str>,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Some(id) = self.group_of(consumer, cx.engine) {
            self.stop_group(id, Files::Delete, cx);
        }
        let id = super::local_id(consumer, cx.engine).and_then(AssetId::consumer);
        let requested =
            reply.map(|reply| ReplyTo { account: &self.settings.system_account, reply });
        cx.engine.remove_hosted_consumer(id, requested, cx.now, cx.out);
    }
}

/// Whether a stopped group's log is kept or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Files {
    Keep,
    Delete,
}
