//! Makes this server's streams and consumers follow their assignments (spec 08b §5, §14, §19).
//!
//! Changes are queued and carried out a few at a time, in order for each stream. Changes to a stream whose store is
//! busy wait without blocking other streams. The streams of an account that is not loaded are queued again when it
//! loads.

use super::asset;
use super::assets::Reply;
use super::last_log::LastLog;
use crate::meta::Change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::raft::Time;
use crate::server::{Cluster, Turn};
use jetstream::api_error::{ApiError, ErrorKind};
use jetstream::config::{RetentionPolicy, StorageType};
use jetstream::error::StoreResult;
use jetstream::server::{Asked, Level};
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
pub(super) struct Changes {
    queued: VecDeque<(Change, Origin)>,
    /// The change that is being carried out needs more turns, and is to be repeated.
    is_unfinished: bool,
    /// It is repeated after the task of [`Cluster::syncs_first`].
    has_synced: bool,
    /// Unreplicated streams that were opened, by their ids, with the consumers that they still wait for.
    reopening: VecDeque<(u64, VecDeque<Change>)>,
    /// The logs that consumers have left, by engine id. Each stays until its consumer's state is saved.
    retired_logs: BTreeMap<u64, String>,
    /// By stream.
    blocked: BTreeMap<Asset, Blocked>,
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

    fn block(&mut self, stream: Asset, change: Change, origin: Origin, now: Time) {
        let new = || Blocked { since: now, changes: VecDeque::new() };
        self.blocked.entry(stream).or_insert_with(new).changes.push_back((change, origin));
    }
}

fn stream_of(change: &Change) -> Asset {
    let (account, stream) = change.stream();
    asset(account, stream, None)
}

impl Cluster {
    pub(crate) fn queue_changes(&mut self, changes: Vec<Change>, origin: Origin) {
        self.control.changes.queued.extend(changes.into_iter().map(|change| (change, origin)));
    }

    /// Queues a stream and its consumers as they are assigned now.
    pub(super) fn requeue(&mut self, account: &str, name: Option<&str>) {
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
    pub(super) fn host_queued(&mut self, turn: &mut Turn<'_>) {
        if let Some((stream, consumers)) = self.control.changes.reopening.pop_front()
            && turn.engine.is_starting(stream)
        {
            self.meta.is_starting = true;
            self.reopen_consumers(stream, consumers, turn);
            self.meta.is_starting = false;
        }
        let mut left = CHANGES_PER_TURN;
        for _ in 0..BLOCKED_PER_TURN {
            let Some((change, origin)) = self.control.changes.queued.pop_front() else { return };
            let stream = stream_of(&change);
            let is_behind = self.control.changes.blocked.contains_key(&stream);
            if is_behind || self.must_wait(&stream, &change, turn.time, turn) {
                self.control.changes.block(stream, change, origin, turn.time);
            } else if !self.control.is_disabled() {
                self.meta.is_starting = origin != Origin::Log;
                self.control.changes.is_unfinished = false;
                self.control.changes.has_synced = self.thaw(&stream, turn);
                self.follow(&change, origin, turn);
                (self.meta.is_starting, self.control.changes.has_synced) = (false, false);
                turn.engine.close_opened(&stream.account, &stream.stream);
                if self.control.changes.is_unfinished
                    || turn.engine.is_opening(&stream.account, &stream.stream)
                {
                    // The change is carried out again soon, and not before the store is open or closed.
                    self.control.changes.block(stream, change, origin, turn.time);
                }
                left -= 1;
                if left == 0 || turn.out.is_turn_over() {
                    return;
                }
            }
        }
    }

    /// Carries out blocked changes before a stalled replica goes on. With a backlog of entries that each lend its store
    /// to a task, the store would otherwise never be free for them.
    pub(crate) fn host_before_resuming(&mut self, turn: &mut Turn<'_>) {
        let is_awaited = |id: &u64| {
            let copy = self.copies.get(id);
            copy.is_some_and(|copy| self.control.changes.is_blocked(&copy.account, &copy.name))
                && self.can_resume_one(*id, turn.engine)
        };
        if self.replication.stalled.iter().any(is_awaited) {
            self.retry_blocked(turn);
            self.host_queued(turn);
        }
    }

    fn must_wait(&self, stream: &Asset, change: &Change, since: Time, turn: &mut Turn<'_>) -> bool {
        if let Some(id) = turn.engine.hosted(&stream.account, &stream.stream) {
            let changed = match change {
                Change::Stream(..) | Change::NoStream(..) => Some(id),
                Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) => {
                    turn.engine.hosted_consumer(id, &consumer.name)
                }
            };
            return !turn.engine.can_apply(id)
                || changed.is_some_and(|id| turn.engine.is_saving(id));
        }
        if turn.engine.is_opening(&stream.account, &stream.stream) {
            return true;
        }
        matches!(change, Change::Stream(new, _) if new.group.has(self.own))
            && !turn.engine.is_enabled(&stream.account)
            && !self.control.changes.missing_accounts.contains_key(&stream.account)
            && turn.time < since + ACCOUNT_WAIT
            // The claims take effect shortly before the engine learns of them.
            && (since < turn.time || turn.out.load_account(&stream.account))
    }

    /// Puts changes that need not wait any longer back in front of the queue.
    pub(crate) fn retry_blocked(&mut self, turn: &mut Turn<'_>) {
        for (stream, blocked) in std::mem::take(&mut self.control.changes.blocked) {
            self.unblock(stream, blocked, turn);
        }
    }

    /// The same for one stream.
    pub(crate) fn retry_stream(&mut self, account: &str, name: &str, turn: &mut Turn<'_>) {
        let stream = asset(account, name, None);
        match self.control.changes.blocked.remove(&stream) {
            Some(blocked) => self.unblock(stream, blocked, turn),
            // A reset of the meta state has dropped the change.
            None if !self.control.changes.has_queued() => turn.engine.close_opened(account, name),
            None => {}
        }
    }

    fn unblock(&mut self, stream: Asset, blocked: Blocked, turn: &mut Turn<'_>) {
        let Some((first, _)) = blocked.changes.front() else { return };
        if self.must_wait(&stream, first, blocked.since, turn) {
            self.control.changes.blocked.insert(stream, blocked);
            return;
        }
        if !turn.engine.is_enabled(&stream.account) {
            self.control.changes.missing_accounts.insert(stream.account, turn.time + ACCOUNT_RETRY);
        }
        for change in blocked.changes.into_iter().rev() {
            self.control.changes.queued.push_front(change);
        }
    }

    /// Leaves a bounded number of the groups of an account that is being removed. Returns whether it had any.
    pub(crate) fn leave_account_groups(&mut self, account: &str, turn: &mut Turn<'_>) -> bool {
        let groups: Vec<u64> =
            self.control.assets.of_account(account).take(GROUPS_PER_TURN).collect();
        for id in &groups {
            self.stop_group(*id, Files::Keep, turn);
        }
        !groups.is_empty()
    }

    /// Starts the streams of newly loaded accounts, and stops the groups of removed accounts.
    pub(crate) fn tick_accounts(&mut self, turn: &mut Turn<'_>) {
        let accounts = self.control.changes.accounts.iter();
        let gone: Vec<String> =
            accounts.filter(|name| !turn.engine.has_streams(name)).cloned().collect();
        for account in gone {
            self.control.changes.accounts.remove(&account);
            while self.leave_account_groups(&account, turn) {}
            if !turn.engine.is_enabled(&account) {
                self.control.changes.missing_accounts.insert(account, turn.time + ACCOUNT_RETRY);
            }
        }
        for (account, mut retry) in std::mem::take(&mut self.control.changes.missing_accounts) {
            if turn.engine.is_enabled(&account) {
                self.requeue(&account, None);
            } else if self.meta.assignments().streams(&account).next().is_some() {
                if retry <= turn.time {
                    retry = turn.time + ACCOUNT_RETRY;
                    turn.out.load_account(&account);
                }
                self.control.changes.missing_accounts.insert(account, retry);
            }
        }
    }

    /// Queues the streams again whose assignments have failed, or those of their consumers.
    pub(super) fn retry_failures(&mut self, turn: &Turn<'_>) {
        let (changes, failures) = (&mut self.control.changes, &self.control.failures);
        if failures.is_empty() {
            changes.retry = None;
            return;
        }
        let (due, wait) =
            *changes.retry.get_or_insert((turn.time + FAILURE_RETRY.0, FAILURE_RETRY.0));
        if turn.time < due {
            return;
        }
        let wait = (wait * 2).min(FAILURE_RETRY.1);
        changes.retry = Some((turn.time + wait, wait));
        let streams: BTreeSet<Asset> =
            failures.keys().map(|failed| asset(&failed.account, &failed.stream, None)).collect();
        for Asset { account, stream, .. } in streams {
            // A restore that has failed must not come back as an empty stream.
            let assigned = self.meta.assignments().stream(&account, &stream);
            if assigned.is_some_and(|found| found.assignment.restore_state.is_none())
                && turn.engine.is_enabled(&account)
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

    fn follow(&mut self, change: &Change, origin: Origin, turn: &mut Turn<'_>) {
        // Rate limits apply on the publisher's server, whichever servers host the stream.
        if let Change::Stream(stream, _) | Change::NoStream(stream, _) = change {
            let config = matches!(change, Change::Stream(..)).then_some(&stream.stream.config);
            turn.out.limit_rate(stream.account(), stream.name(), config);
        }
        let failure = self.forget_failures(change);
        match change {
            Change::Stream(new, old) => {
                self.follow_stream(new, old.as_deref(), origin, turn);
                let (account, name) = (new.account(), new.name());
                let Some(failure) = failure else { return };
                if turn.engine.is_opening(account, name) || self.control.changes.is_unfinished {
                    self.control.failures.insert(asset(account, name, None), failure);
                } else if turn.engine.hosted(account, name).is_some() {
                    // Its consumers were skipped while it did not run.
                    self.requeue(account, Some(name));
                }
            }
            Change::NoStream(gone, reply) => {
                if origin != Origin::Recovery || self.set_aside_missing(gone, turn) {
                    self.follow_stream_removal(gone, reply, turn);
                }
            }
            Change::Consumer(new, old) => self.follow_consumer(new, old.as_deref(), origin, turn),
            Change::NoConsumer(gone, reply) => self.follow_consumer_removal(gone, reply, turn),
        }
    }

    fn follow_stream(
        &mut self,
        new: &StreamAssignment,
        old: Option<&StreamAssignment>,
        origin: Origin,
        turn: &mut Turn<'_>,
    ) {
        let (account, name) = (new.account(), new.name());
        let stream = asset(account, name, None);
        if origin == Origin::Unconfirmed && !self.is_stored_as_assigned(new, turn) {
            return;
        }
        if origin != Origin::Unconfirmed && !self.set_aside_namesake(new, turn) {
            return;
        }
        if !new.group.has(self.own) {
            return self.remove_local_stream(&stream, None, turn);
        }
        let assigned = self.meta.assignments().stream(account, name);
        if let Some(reason) = assigned.and_then(|found| found.offline_reason()) {
            return self.take_offline(&stream, &reason, turn);
        }
        if self.awaits_adopted_consumers(account, name, turn) {
            return;
        }
        if new.restore_state.is_some() && origin == Origin::Log && old.is_none() {
            if let Some(waiting) = self.follow_restore(new, turn) {
                self.follow_stream(&waiting, None, origin, turn);
            }
            return;
        }
        if turn.engine.is_enabled(account)
            && turn.engine.open_ahead(account, &new.running_config(), new.created, turn.now)
        {
            return;
        }
        let reply = Reply::of_stream(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, self.own));
        let grown = grown.map(|group| new.with_group(group));
        match self.host_stream(grown.as_ref().unwrap_or(new), turn) {
            Ok(None) => self.control.changes.is_unfinished = true,
            Ok(Some(id)) => {
                self.control.changes.accounts.insert(account.to_owned());
                self.assignment_hosted(stream, id, reply, turn);
            }
            Err(error) => {
                if error.is(ErrorKind::NotEnabledForAccount) {
                    let missing = &mut self.control.changes.missing_accounts;
                    missing.insert(account.to_owned(), turn.time + ACCOUNT_RETRY);
                }
                self.report_failure(&stream, error, reply, turn);
            }
        }
    }

    /// Opens or updates a stream, and joins or leaves its group. Returns its id in the engine; `None` while a task
    /// updates or syncs its store.
    fn host_stream(
        &mut self,
        new: &StreamAssignment,
        turn: &mut Turn<'_>,
    ) -> Result<Option<u64>, ApiError> {
        let stream = asset(new.account(), new.name(), None);
        if let Some(group) = self.unreplayed_log(&stream, &new.group, turn) {
            return self.host_stream(&new.with_group(group), turn);
        }
        let (account, group, config) = (new.account(), &new.group, new.running_config());
        let id = match turn.engine.hosted(account, new.name()) {
            Some(id) => {
                if !turn.engine.change_hosted_stream(id, config, turn.now, turn.out)? {
                    return Ok(None);
                }
                id
            }
            None if !turn.engine.is_enabled(account) => {
                return Err(ErrorKind::NotEnabledForAccount.into());
            }
            None => {
                let (created, is_replica) = (new.created, group.is_replicated());
                if is_replica
                    && !turn.engine.is_created_ahead(account, new.name())
                    && Self::set_aside_unsynced(account, new.name(), turn)
                {
                    return Ok(None);
                }
                let (id, is_new) = turn
                    .engine
                    .host_stream(account, config, created, is_replica, turn.now, turn.out)?;
                if !is_new && !is_replica {
                    let assigned = self.meta.assignments().stream(account, new.name());
                    let mut changes = assigned.map(|found| found.as_changes()).unwrap_or_default();
                    changes.retain(|change| matches!(change, Change::Consumer(..)));
                    self.reopen_consumers(id, changes.into(), turn);
                }
                id
            }
        };
        if self.syncs_first(id, new, turn) {
            return Ok(None);
        }
        if !group.is_replicated() && self.groups_of.contains_key(&id) {
            // The log is about to be deleted.
            let synced = turn.engine.replica(id).map(Stream::sync).transpose();
            synced.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
            turn.engine.release_replica(id, turn.now, turn.out);
        }
        if self.leave_replaced_group(id, group, turn) || self.keeps_log(group) {
            LastLog::of(&stream, turn.engine).clear();
        }
        if !self.groups_of.contains_key(&id) {
            // A replica may have led the group that it has left.
            if turn.engine.stream(id).is_some_and(Stream::is_replicated) {
                turn.engine.lead_stream(id, false, turn.now, turn.out);
            }
        }
        if self.groups_of.contains_key(&id) {
            self.follow_group(id, new, turn);
        } else if group.is_replicated() {
            if turn.engine.replicates_beside(id) {
                return Ok(None);
            }
            self.join_group(id, new, turn);
            self.group_joined(stream, id, group, turn);
        }
        Ok(Some(id))
    }

    /// Reopens a bounded number of an unreplicated stream's consumers, and starts the stream after the last one: it must
    /// know which consumers need a message before it accepts one.
    fn reopen_consumers(
        &mut self,
        stream: u64,
        mut consumers: VecDeque<Change>,
        turn: &mut Turn<'_>,
    ) {
        turn.engine.suspend_hosted_stream(stream);
        for change in consumers.drain(..consumers.len().min(CHANGES_PER_TURN)) {
            if let Change::Consumer(consumer, _) = change {
                self.follow_consumer(&consumer, None, Origin::Unconfirmed, turn);
            }
        }
        if consumers.is_empty() {
            turn.engine.begin_hosted_stream(stream, turn.now, turn.out);
        } else {
            self.control.changes.reopening.push_back((stream, consumers));
        }
    }

    /// Starts a task that syncs a stream and clears its [`LastLog`], if the assignment needs that. Returns whether it did.
    /// The replica applies nothing until the change is repeated, so nothing is left to sync then.
    fn syncs_first(&mut self, id: u64, new: &StreamAssignment, turn: &mut Turn<'_>) -> bool {
        let keeps_log = self.keeps_log(&new.group);
        let copy = self.groups_of.get(&id).and_then(|group| self.copies.get_mut(group));
        let Some(copy) = copy.filter(|_| !self.control.changes.has_synced) else { return false };
        let file = LastLog::of(&asset(new.account(), new.name(), None), turn.engine);
        let is_needed = !new.group.is_replicated()
            || ((keeps_log || copy.group != new.group.name) && file.read().is_some());
        copy.progress.is_frozen = is_needed && turn.engine.syncs_beside(id, move || file.clear());
        copy.progress.is_frozen
    }

    /// Lets a stream's replica apply entries again. Returns whether [`Cluster::syncs_first`] had stopped it.
    fn thaw(&mut self, stream: &Asset, turn: &Turn<'_>) -> bool {
        let copy = self.group_of(stream, turn.engine).and_then(|id| self.copies.get_mut(&id));
        copy.is_some_and(|copy| std::mem::take(&mut copy.progress.is_frozen))
    }

    /// The logs that this server's streams and consumers are giving up: see [`LastLog`].
    pub(super) fn last_logs(&self, turn: &Turn<'_>) -> BTreeSet<String> {
        let mut logs = BTreeSet::new();
        for stream in self.meta.assignments().all() {
            let own = &stream.assignment;
            let consumers = stream.consumers.values().map(|it| (Some(&*it.name), &it.group));
            for (consumer, group) in consumers.chain([(None, &own.group)]) {
                if group.peers == [self.own] {
                    let asset = asset(own.account(), own.name(), consumer);
                    logs.extend(LastLog::of(&asset, turn.engine).read());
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

    /// The group of an asset's [`LastLog`], if it must run in place of the `assigned` one: until
    /// this server leads it, and so has applied the whole log.
    fn unreplayed_log(&self, asset: &Asset, assigned: &Group, turn: &Turn<'_>) -> Option<Group> {
        let running = self.group_of(asset, turn.engine).and_then(|id| self.control.assets.get(id));
        if assigned.peers.len() > 1 || running.is_some_and(|group| group.leads.is_some()) {
            return None;
        }
        // A scale-up may have begun since, with a new log.
        let is_given_up = |name: &String| !assigned.is_replicated() || *name != assigned.name;
        let name = LastLog::of(asset, turn.engine).read().filter(is_given_up)?;
        let group =
            Group { name, desired: Some(Box::default()), scale_up: false, ..assigned.clone() };
        self.has_log(&group, turn).then_some(group)
    }

    /// Moves a consumer's state from a log that ends with this server as its only member to the
    /// consumer's files, and only then deletes the log. Returns `false` while a task does that.
    fn retire_consumer_log(
        &mut self,
        id: u64,
        file: LastLog,
        group: &Group,
        turn: &mut Turn<'_>,
    ) -> StoreResult<bool> {
        let mut retired = self.control.changes.retired_logs.remove(&id);
        if let Some(number) = self.groups_of.get(&id).copied()
            && let Some(log) = self.control.assets.get(number).map(|found| found.group.clone())
        {
            if !group.is_replicated() || (log != group.name && file.read().as_ref() == Some(&log)) {
                self.stop_group(number, Files::Keep, turn);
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
        let is_saved = turn.engine.convert_consumer(id, false, clear, turn.now, turn.out)?;
        if is_saved {
            let dir = self.group_dir(&log, turn);
            self.groups.remove_dir(turn.engine.disk().clone(), dir);
        } else {
            self.control.changes.retired_logs.insert(id, log);
        }
        Ok(is_saved)
    }

    /// Leaves a local asset's group if `group` replaces it or needs no log. Returns whether it left.
    fn leave_replaced_group(&mut self, local: u64, group: &Group, turn: &mut Turn<'_>) -> bool {
        let Some(id) = self.groups_of.get(&local).copied() else { return false };
        let is_same = self.control.assets.get(id).is_some_and(|found| found.group == group.name);
        if is_same && group.is_replicated() {
            return false;
        }
        self.stop_group(id, Files::Delete, turn);
        true
    }

    /// Whether this server answers a request to delete an asset. The asset's leader answers, or the meta leader if no
    /// replica can.
    fn answers_removal(
        &self,
        asset: &Asset,
        group: &Group,
        is_offline: bool,
        turn: &Turn<'_>,
    ) -> bool {
        if self.shards.view.is_led_here
            && (is_offline || !group.peers.iter().any(|peer| self.nodes.is_online(*peer)))
        {
            return true;
        }
        let raft = self.group_of(asset, turn.engine).and_then(|id| self.groups.raft(id));
        let leader = raft.and_then(|raft| raft.leader()).filter(|peer| self.nodes.is_online(*peer));
        group.has(self.own) && leader.is_none_or(|leader| leader == self.own)
    }

    fn follow_stream_removal(&mut self, gone: &StreamAssignment, reply: &str, turn: &mut Turn<'_>) {
        let stream = asset(gone.account(), gone.name(), None);
        let is_offline = gone.stream.unsupported().is_some();
        let answers = self.answers_removal(&stream, &gone.group, is_offline, turn);
        let reply = Some(reply).filter(|reply| answers && !reply.is_empty());
        let hosted = turn.engine.hosted(gone.account(), gone.name());
        let created = hosted.and_then(|id| turn.engine.stream(id).map(Stream::created));
        if created.is_some_and(|created| created != gone.created.to_timestamp()) {
            // The local stream is a newer one with the same name.
            return;
        }
        if hosted.is_none() && gone.group.has(self.own) {
            Self::remove_stored_stream(gone, turn);
            self.remove_unopened_log(&stream, &gone.group, turn);
        }
        self.remove_local_stream(&stream, reply, turn);
    }

    /// Deletes the local replica of a stream, if there is one, with those of its consumers.
    fn remove_local_stream(&mut self, stream: &Asset, reply: Option<&str>, turn: &mut Turn<'_>) {
        if !self.leave_stream_groups(stream, Files::Delete, turn) {
            return;
        }
        let id = turn.engine.hosted(&stream.account, &stream.stream);
        let asked = reply.map(|reply| Asked { account: &self.settings.system_account, reply });
        turn.engine.remove_hosted_stream(id, asked, turn.now, turn.out);
    }

    /// Leaves a bounded number of the groups of a stream's consumers, and last the stream's own. Returns whether none is
    /// left; if not, the current change is repeated.
    pub(super) fn leave_stream_groups(
        &mut self,
        stream: &Asset,
        logs: Files,
        turn: &mut Turn<'_>,
    ) -> bool {
        let mut groups: Vec<u64> =
            self.control.assets.of_stream(stream).take(GROUPS_PER_TURN + 1).collect();
        let is_done = groups.len() <= GROUPS_PER_TURN;
        if !is_done {
            // The stream's own group comes first, if it has one.
            groups.remove(0);
            self.control.changes.is_unfinished = true;
        }
        for id in groups {
            self.stop_group(id, logs, turn);
        }
        is_done
    }

    /// Stops a stream that needs a newer server, and leaves its files alone.
    fn take_offline(&mut self, stream: &Asset, reason: &str, turn: &mut Turn<'_>) {
        // The change may be repeated.
        turn.out.warn_seldom(&format!("JetStream cluster {stream} is offline: {reason}"));
        self.unload_stream(stream, Files::Keep, turn);
    }

    /// Takes the next step to stop a stream and its consumers. Their stores stay; `logs` says whether their RAFT logs
    /// do. Returns whether the files are closed; if not, the current change is repeated.
    pub(super) fn unload_stream(
        &mut self,
        stream: &Asset,
        logs: Files,
        turn: &mut Turn<'_>,
    ) -> bool {
        if !self.leave_stream_groups(stream, logs, turn) {
            return false;
        }
        if let Some(id) = turn.engine.hosted(&stream.account, &stream.stream) {
            turn.engine.start_unloading(id, turn.now, turn.out);
            self.control.changes.is_unfinished = true;
            return false;
        }
        !turn.engine.is_opening(&stream.account, &stream.stream)
    }

    /// Whether a stream's files match this assignment, which then cannot be badly out of date.
    fn is_stored_as_assigned(&self, assignment: &StreamAssignment, turn: &Turn<'_>) -> bool {
        let (group, config) = (&assignment.group, assignment.running_config());
        if !group.has(self.own) || config.storage == StorageType::Memory {
            return group.has(self.own);
        }
        let (account, name) = (assignment.account(), assignment.name());
        let stored = turn.engine.stored_stream(account, name);
        // A stream that is opened without one of its consumers would remove the messages that only this one needs.
        let is_assigned =
            |consumer: &String| self.meta.assignments().consumer(account, name, consumer).is_some();
        self.has_log(group, turn)
            && (config.retention == RetentionPolicy::Limits
                || turn.engine.consumer_names_of(account, name).iter().all(is_assigned))
            && stored.is_some_and(|stored| {
                stored.created.to_timestamp() == assignment.created.to_timestamp()
                    && stored.config == config
            })
    }

    /// Whether the group needs no stored log or has one.
    fn has_log(&self, group: &Group, turn: &Turn<'_>) -> bool {
        !group.is_replicated()
            || group.storage == StorageType::Memory
            || turn.engine.disk().exists(&self.logs_dir(turn).join(&group.name))
    }

    fn follow_consumer(
        &mut self,
        new: &ConsumerAssignment,
        old: Option<&ConsumerAssignment>,
        origin: Origin,
        turn: &mut Turn<'_>,
    ) {
        let Some(stream) = turn.engine.hosted(new.account(), &new.stream) else { return };
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        if new.consumer.unsupported().is_some() {
            let reason = format!("stopped - unsupported consumer {:?}", new.name);
            return self.take_offline(&asset(new.account(), &new.stream, None), &reason, turn);
        }
        if origin == Origin::Unconfirmed
            && !(new.group.has(self.own) && self.has_log(&new.group, turn))
        {
            return;
        }
        if self.meta.assignments().is_recovering() {
            let stored = turn.engine.stored_consumer(new.account(), &new.stream, &new.name);
            if stored
                .is_some_and(|stored| stored.created.to_timestamp() > new.created.to_timestamp())
            {
                return;
            }
        }
        if !new.group.has(self.own) {
            return self.remove_local_consumer(&consumer, None, turn);
        }
        let running = turn.engine.hosted_consumer(stream, &new.name);
        let created = running.and_then(|id| turn.engine.consumer_created(id));
        if created.is_some_and(|created| created != new.created.to_timestamp()) {
            self.remove_local_consumer(&consumer, None, turn);
        }
        let reply = Reply::of_consumer(new, old);
        let grown = old.and_then(|old| new.group.with_roles_of_scale_up(&old.group, self.own));
        let grown = grown.map(|group| ConsumerAssignment { group, ..new.clone() });
        match self.host_consumer(stream, grown.as_ref().unwrap_or(new), turn) {
            Ok(None) => self.control.changes.is_unfinished = true,
            Ok(Some(id)) => self.assignment_hosted(consumer, id, reply, turn),
            Err(error) => self.report_failure(&consumer, error, reply, turn),
        }
    }

    /// Opens or updates a consumer, and joins or leaves its group. Returns its id in the engine; `None` while a task
    /// creates it, saves it or counts its messages.
    fn host_consumer(
        &mut self,
        stream: u64,
        new: &ConsumerAssignment,
        turn: &mut Turn<'_>,
    ) -> Result<Option<u64>, ApiError> {
        let consumer = asset(new.account(), &new.stream, Some(&new.name));
        if let Some(group) = self.unreplayed_log(&consumer, &new.group, turn) {
            return self.host_consumer(stream, &ConsumerAssignment { group, ..new.clone() }, turn);
        }
        let (group, now) = (&new.group, turn.now);
        let (config, is_replica) = (new.consumer.config.clone(), group.is_replicated());
        let was_running = turn.engine.hosted_consumer(stream, &new.name).is_some();
        let initial = new.initial_state().unwrap_or_else(|error| {
            let text =
                format!("JetStream cluster ignores the assigned state of {consumer}: {error}");
            turn.out.log(Level::Warn, &text);
            None
        });
        let id = turn.engine.host_consumer(
            stream,
            &new.name,
            config,
            new.created,
            is_replica,
            initial,
            now,
            turn.out,
        )?;
        let Some(id) = id else { return Ok(None) };
        let retired =
            self.retire_consumer_log(id, LastLog::of(&consumer, turn.engine), group, turn);
        if !retired.map_err(|error| ErrorKind::ConsumerCreate.with(error))? {
            return Ok(None);
        }
        self.leave_replaced_group(id, group, turn);
        let has_group = self.groups_of.contains_key(&id);
        if !has_group {
            let converted = turn.engine.convert_consumer(id, is_replica, || Ok(()), now, turn.out);
            if !converted.map_err(|error| ErrorKind::ConsumerCreate.with(error))? {
                return Ok(None);
            }
        }
        if is_replica {
            self.follow_consumer_group(id, new, turn);
            if !has_group {
                self.group_joined(consumer, id, group, turn);
            }
        }
        // The answer shows the count. A replica's waits in `send_replies`.
        Ok(Some(id).filter(|id| is_replica || !was_running || !turn.engine.is_counting(*id)))
    }

    fn follow_consumer_removal(
        &mut self,
        gone: &ConsumerAssignment,
        reply: &str,
        turn: &mut Turn<'_>,
    ) {
        let consumer = asset(gone.account(), &gone.stream, Some(&gone.name));
        let is_offline = gone.consumer.unsupported().is_some();
        let answers = self.answers_removal(&consumer, &gone.group, is_offline, turn);
        let reply = Some(reply).filter(|reply| answers && !reply.is_empty());
        if self.group_of(&consumer, turn.engine).is_none() {
            self.remove_unopened_log(&consumer, &gone.group, turn);
        }
        self.remove_local_consumer(&consumer, reply, turn);
        if is_offline {
            // This consumer may have been the only reason that its stream was offline.
            turn.engine.remove_stored_consumer(gone.account(), &gone.stream, &gone.name, turn.out);
            self.requeue(gone.account(), Some(&gone.stream));
        }
    }

    pub(super) fn remove_local_consumer(
        &mut self,
        consumer: &Asset,
        reply: Option<&str>,
        turn: &mut Turn<'_>,
    ) {
        if let Some(id) = self.group_of(consumer, turn.engine) {
            self.stop_group(id, Files::Delete, turn);
        }
        let id = super::assets::local_id(consumer, turn.engine);
        let asked = reply.map(|reply| Asked { account: &self.settings.system_account, reply });
        turn.engine.remove_hosted_consumer(id, asked, turn.now, turn.out);
    }
}

/// Whether a stopped group's log is kept or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Files {
    Keep,
    Delete,
}
