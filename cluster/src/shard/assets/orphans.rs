//! Stored streams, consumers and logs that no assignment names.
//!
//! The server looks for orphans only after a meta leader has confirmed the assignments. It never deletes a stream for
//! being unknown: the stream's directory moves to `.orphans` in the store directory, and stays there for a day. A
//! server without meta state, such as a single server that was given a `cluster` block, proposes its streams as
//! assignments.
//!
//! Each stream shard checks its own streams. When all have finished, the meta shard removes the logs that nobody uses.

use super::assignments::Files;
use crate::meta::assignment::{ConsumerAssignment, Requester, StreamAssignment};
use crate::meta::assignments::is_removed_by;
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::planner::group_name;
use crate::raft::Time;
use crate::shard::control::asset;
use crate::shard::exchange::META_SHARD;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::config::{StorageType, StreamMeta};
use jetstream::disk::Durability;
use jetstream::shard::{Level, StreamKey};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use sublist::subject::subjects_collide;

/// The directory of streams that were set aside, each named `<seconds since 1970>.<account>.<stream>`.
const ORPHANS_DIR: &str = ".orphans";
/// The same for streams that the cluster could not take over. These stay until an operator removes them.
const CONFLICTS_DIR: &str = ".conflicts";
/// This file exists while the server still has to propose streams that it stored before joining the cluster.
const ADOPTION_FILE: &str = "adopting";
/// How long an orphaned stream is kept.
const KEPT_SECONDS: i64 = 24 * 60 * 60;
/// Orphans are deleted sooner when the disk has less room than this.
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// How often orphans are checked for deletion.
const SWEEP_INTERVAL: Time = Time::from_secs(600);
/// Streams that are compared with their assignments in one turn.
const CHECKED_PER_TURN: usize = 32;
/// Orphaned logs that one check removes. If there are more, another check follows.
const LOGS_PER_CHECK: usize = 64;
/// How soon proposals that may have been lost are repeated.
const ADOPTION_RETRY: Time = Time::from_millis(500);

/// The state of orphan checks and adoption.
#[derive(Default)]
pub(crate) struct Orphans {
    /// The server had no meta state when it started.
    pub is_new_member: bool,
    /// The meta group starts anew when its old log has been deleted.
    pub restarts_meta: bool,
    /// When stored streams are compared with the assignments again.
    next_check: Option<Time>,
    /// This shard has nothing left to propose, though others may.
    has_adopted: bool,
    /// On the meta shard: the groups of each stream shard that has finished its check.
    checked: BTreeMap<usize, Vec<String>>,
    next_sweep: Option<Time>,
    /// The check that is under way.
    check: Option<Check>,
}

/// A comparison of the stored streams with the assignments, which takes several turns.
struct Check {
    /// The accounts and names of the streams that are left.
    streams: BTreeSet<StreamKey>,
    /// Some stream must be checked again.
    is_waiting: bool,
}

impl Orphans {
    pub fn is_checking(&self) -> bool {
        self.check.is_some()
    }
}

impl ClusterState {
    fn adoption_file(&self, cx: &ClusterContext<'_>) -> PathBuf {
        self.logs_dir(cx).join(ADOPTION_FILE)
    }

    fn is_adopting(&self, cx: &ClusterContext<'_>) -> bool {
        !self.control.orphans.has_adopted && cx.engine.disk().exists(&self.adoption_file(cx))
    }

    /// The accounts and names of this shard's streams that have a directory.
    fn stored_streams(&self, cx: &ClusterContext<'_>) -> Vec<StreamKey> {
        let mut streams = cx.engine.files().stored_stream_names();
        streams.retain(|StreamKey { account, name }| self.shard.holds(account, name));
        streams
    }

    /// Records that the stored streams are new to the meta group, so that they are not treated as orphans.
    pub(crate) fn begin_adoption(&mut self, cx: &mut ClusterContext<'_>) {
        if cx.engine.files().stored_stream_names().is_empty() {
            return;
        }
        let disk = cx.engine.disk();
        let written = disk
            .create_dir_all(&self.logs_dir(cx))
            .and_then(|()| disk.write_atomic(&self.adoption_file(cx), b"", Durability::Synced));
        if let Err(error) = written {
            cx.out.log(
                Level::Error,
                &format!("JetStream cannot offer its streams to the cluster: {error}"),
            );
        }
    }

    /// Has the stream shards compare what is stored with the confirmed assignments.
    pub(crate) fn start_orphan_check(&mut self, cx: &mut ClusterContext<'_>) {
        let own = self.own;
        let has_assets =
            self.meta.assignments().all().any(|stream| stream.assignment.group.has(own));
        if std::mem::take(&mut self.control.orphans.is_new_member) && has_assets {
            let text = format!(
                "JetStream started with an empty meta state, but the cluster has streams on this server: \
                 replicated ones are refilled from their peers, others have lost their messages. \
                 Check that {} is on the right volume",
                cx.engine.settings().store_dir.display(),
            );
            cx.out.log(Level::Warn, &text);
        }
        self.control.orphans.checked.clear();
        self.command_all(|shard, cx| shard.check_orphans(cx));
    }

    fn check_orphans(&mut self, cx: &mut ClusterContext<'_>) {
        let mut streams: BTreeSet<StreamKey> = self.stored_streams(cx).into_iter().collect();
        streams.extend(cx.engine.accounts().hosted_streams());
        self.control.orphans.check = Some(Check { streams, is_waiting: false });
        self.resume_orphan_check(cx);
    }

    /// Does the next step of the check that is under way.
    pub(crate) fn resume_orphan_check(&mut self, cx: &mut ClusterContext<'_>) {
        let check = self.control.orphans.check.take().filter(|_| !self.control.is_disabled());
        let Some(Check { mut streams, mut is_waiting }) = check else { return };
        let (own, is_adopting) = (self.own, self.is_adopting(cx));
        for checked in 0..CHECKED_PER_TURN {
            let next = (checked == 0 || !cx.out.is_turn_over()).then(|| streams.pop_first());
            let Some(StreamKey { account, name }) = next.flatten() else { break };
            let assigned = self.meta.assignments().stream(&account, &name);
            if cx.engine.openings().is_opening(&account, &name) {
                is_waiting = true;
            } else if assigned.is_some_and(|stream| stream.assignment.group.has(own)) {
                is_waiting |= self.check_consumers(&account, &name, is_adopting, cx);
            } else if self.control.is_blocked(&account, &name)
                || cx.engine.hosted(&account, &name).is_some_and(|id| !cx.engine.can_apply(id))
            {
                // Its deletion may be under way.
                is_waiting = true;
            } else if is_adopting && assigned.is_none() {
                is_waiting |= self.adopt_stream(&account, &name, cx);
            } else {
                is_waiting |= !self.set_aside(&account, &name, is_adopting, cx);
            }
        }
        if !streams.is_empty() {
            self.control.orphans.check = Some(Check { streams, is_waiting });
            return;
        }
        self.control.orphans.next_check = is_waiting.then_some(cx.time + ADOPTION_RETRY);
        if is_waiting {
            return;
        }
        self.control.orphans.has_adopted = true;
        if is_adopting {
            for StreamKey { account, name } in self.stored_streams(cx) {
                self.requeue(&account, Some(&name));
            }
        }
        let running = self.control.assets.iter().map(|(_, found)| found.group.clone()).collect();
        let shard = self.shard.index;
        self.command(META_SHARD, move |meta, cx| meta.orphans_checked(shard, running, cx));
    }

    /// Records that a stream shard has finished its check, and which groups it runs.
    fn orphans_checked(&mut self, shard: usize, running: Vec<String>, cx: &mut ClusterContext<'_>) {
        let checked = &mut self.control.orphans.checked;
        checked.insert(shard, running);
        // The meta state may have been reset meanwhile.
        if checked.len() < self.shard.stream_shards().len()
            || self.groups.raft(self.meta.id).is_none()
        {
            return;
        }
        let running: Vec<String> = std::mem::take(checked).into_values().flatten().collect();
        if !self.meta.assignments().is_recovering() {
            self.remove_orphaned_logs(&running, cx);
            // If the file remains, the next start proposes streams that were deleted meanwhile; nothing is lost.
            if self.is_adopting(cx) {
                let _ = cx.engine.disk().remove_file(&self.adoption_file(cx));
            }
        }
    }

    /// Whether a stream that is being taken over has stored consumers without an assignment. Opened without them,
    /// an interest stream would drop its messages.
    pub(crate) fn awaits_adopted_consumers(
        &self,
        account: &str,
        stream: &str,
        cx: &ClusterContext<'_>,
    ) -> bool {
        let is_unknown =
            |name: &String| self.meta.assignments().consumer(account, stream, name).is_none();
        cx.engine.hosted(account, stream).is_none()
            && self.is_adopting(cx)
            && cx.engine.consumer_names_of(account, stream).iter().any(is_unknown)
    }

    /// Removes or proposes a stream's consumers that have no assignment. Returns whether any was proposed.
    fn check_consumers(
        &mut self,
        account: &str,
        stream: &str,
        is_adopting: bool,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let Some(found) = self.meta.assignments().stream(account, stream) else { return false };
        let parent = found.assignment.clone();
        let mut names = cx.engine.consumer_names_of(account, stream);
        names.retain(|name| {
            found.consumers.get(name).is_none_or(|known| !known.group.has(self.own))
        });
        let stored =
            (is_adopting && !names.is_empty()).then(|| cx.engine.stored_stream(account, stream));
        let stored = stored.flatten().map(|stored| stored.created.to_timestamp());
        if stored.is_some_and(|created| created != parent.created.to_timestamp()) {
            // They belong to another stream of this name, and are set aside with it.
            return false;
        }
        let adopts = is_adopting && !parent.group.is_replicated();
        let mut is_waiting = false;
        for name in names {
            let is_known = self.meta.assignments().consumer(account, stream, &name).is_some();
            let stored = (adopts && !is_known)
                .then(|| cx.engine.files().stored_consumer(account, stream, &name));
            if let Some(mut stored) = stored.flatten().filter(|stored| !stored.config.direct) {
                stored.config.num_replicas = stored.config.num_replicas.min(1);
                let (client, group) = (parent.client.clone(), self.own_group('C'));
                let new = ConsumerAssignment::new(
                    client,
                    stored.created,
                    stream,
                    &name,
                    stored.config,
                    group,
                );
                self.forward_proposal(Op::AssignConsumer(new), cx);
                is_waiting = true;
            } else {
                let consumer = asset(account, stream, Some(&name));
                cx.out.log(Level::Warn, &format!("Detected orphaned {consumer}, will cleanup"));
                self.remove_local_consumer(&consumer, None, cx);
                cx.engine.files().remove_stored_consumer(account, stream, &name, cx.out);
            }
        }
        is_waiting
    }

    fn own_group(&mut self, kind: char) -> Group {
        let (storage, cluster) = (StorageType::File, self.settings.cluster.clone());
        let name = group_name(kind, 1, storage, &mut self.random);
        Group { name, peers: vec![self.own], storage, cluster, ..Group::default() }
    }

    /// Proposes a stored stream with one replica on this server. Returns whether it must be checked again.
    fn adopt_stream(&mut self, account: &str, name: &str, cx: &mut ClusterContext<'_>) -> bool {
        let stored = cx.engine.stored_stream(account, name);
        let collides = |stored: &StreamMeta| {
            let others = self.meta.assignments().streams(account);
            let mut taken = others.flat_map(|other| other.assignment.stream.config.subjects.iter());
            let own = &stored.config.subjects;
            taken.any(|other| {
                own.iter().any(|own| subjects_collide(own.as_bytes(), other.as_bytes()))
            })
        };
        // One replica of a replicated stream cannot be adopted as the whole stream.
        let Some(stored) =
            stored.filter(|stored| stored.config.num_replicas <= 1 && !collides(stored))
        else {
            return !self.set_aside(account, name, true, cx);
        };
        if self.meta_members().contains(&self.own) && self.shards.view.leader.is_some() {
            cx.out.log(
                Level::Info,
                &format!("JetStream cluster takes over stream '{account} > {name}'"),
            );
            let cluster = self.settings.cluster.clone();
            let client = Requester { account: account.to_owned(), cluster, ..Requester::default() };
            let group = self.own_group('S');
            let assignment = self.new_assignment(client, stored.created, stored.config, group);
            self.forward_proposal(Op::AssignStream(assignment), cx);
        }
        true
    }

    /// Sets aside a local stream that has the assigned stream's name but a different creation time. False while
    /// that is under way.
    pub(crate) fn set_aside_namesake(
        &mut self,
        assigned: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let (account, name) = (assigned.account(), assigned.name());
        let created = match cx.engine.hosted(account, name) {
            Some(id) => cx.engine.stream(id).map(jetstream::stream::Stream::created),
            None if !assigned.group.has(self.own) => None,
            None => {
                cx.engine.stored_stream(account, name).map(|stored| stored.created.to_timestamp())
            }
        };
        created.is_none_or(|created| created == assigned.created.to_timestamp())
            || self.set_aside(account, name, self.is_adopting(cx), cx)
    }

    /// Sets aside a stream whose assignment went while this server was down. It may only be missing from a snapshot,
    /// which does not show that anybody deleted it. False while that is under way.
    pub(crate) fn set_aside_missing(
        &mut self,
        gone: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let stored = cx.engine.stored_stream(gone.account(), gone.name());
        let is_here = gone.group.has(self.own)
            && stored.is_some_and(|stored| is_removed_by(stored.created, gone));
        !is_here || self.set_aside(gone.account(), gone.name(), false, cx)
    }

    /// Deletes the files of a stream that was deleted while it did not run here.
    pub(crate) fn remove_stored_stream(gone: &StreamAssignment, cx: &mut ClusterContext<'_>) {
        let stored = cx.engine.stored_stream(gone.account(), gone.name());
        if stored.is_some_and(|stored| is_removed_by(stored.created, gone)) {
            cx.services().remove_stored_stream(gone.account(), gone.name());
        }
    }

    /// Removes directories in the background. They are moved away first, because their names may be used again before
    /// that has happened. If the server stops in between, the next sweep finds orphans from 1970. Returns whether any
    /// was moved.
    fn discard(&mut self, dirs: Vec<PathBuf>, cx: &mut ClusterContext<'_>) -> bool {
        let (disk, orphans) = (cx.engine.disk(), cx.engine.settings().store_dir.join(ORPHANS_DIR));
        let mut moved = Vec::new();
        for from in dirs {
            let to = orphans.join(format!("0.{}", self.random.id()));
            match disk.create_dir_all(&orphans).and_then(|()| disk.rename(&from, &to)) {
                Ok(()) => moved.push(to),
                Err(error) => cx
                    .out
                    .log(Level::Warn, &format!("Could not remove {}: {error}", from.display())),
            }
        }
        // One sync for all, or a power loss could bring back half a log. If it fails, they wait for the sweep.
        let is_moved = !moved.is_empty() && disk.sync_dir(&orphans).is_ok();
        if is_moved {
            moved.into_iter().for_each(|dir| self.groups.remove_dir(disk.clone(), dir));
        }
        is_moved
    }

    /// Deletes the log of an asset that was deleted while it did not run here.
    pub(crate) fn remove_unopened_log(
        &mut self,
        asset: &Asset,
        group: &Group,
        cx: &ClusterContext<'_>,
    ) {
        let is_assigned = self.assigned_group(asset).is_some_and(|(now, _)| now.name == group.name);
        // The name comes from another server, so check it before using it as a path.
        let is_log = group.name.contains("-R") && !group.name.contains('/');
        if is_log && group.has(self.own) && group.is_replicated() && !is_assigned {
            self.groups.remove_dir(cx.engine.disk().clone(), self.logs_dir(cx).join(&group.name));
        }
    }

    /// Sets aside all stored streams. None of them may be running.
    pub(crate) fn set_aside_all(&mut self, cx: &mut ClusterContext<'_>) {
        for StreamKey { account, name } in self.stored_streams(cx) {
            Self::move_files(&account, &name, false, cx);
        }
    }

    /// Sets aside the store of a replica that stopped before its first sync, which names the metadata files. The
    /// group's log stays and refills the replica: no snapshot replaces a log before the store is synced. Returns whether
    /// the store is being moved.
    pub(crate) fn set_aside_unsynced(
        account: &str,
        name: &str,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let (disk, dir) = (cx.engine.disk(), cx.engine.files().stream_dir(account, name));
        let has = |file| disk.exists(&dir.join(file));
        has("msgs")
            && !(has("meta.inf") && has("meta.sum"))
            && Self::move_files(account, name, false, cx)
    }

    /// Stops a stream and moves its files away. False while that is under way: the call must be repeated.
    fn set_aside(
        &mut self,
        account: &str,
        name: &str,
        is_conflict: bool,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        self.unload_stream(&asset(account, name, None), Files::Delete, cx)
            && !Self::move_files(account, name, is_conflict, cx)
    }

    /// Returns whether there were files to move, and a task now makes that durable.
    fn move_files(
        account: &str,
        name: &str,
        is_conflict: bool,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let stream = asset(account, name, None);
        if !cx.engine.disk().exists(&cx.engine.files().stream_dir(account, name)) {
            return false;
        }
        let dir = cx.engine.settings().store_dir.join(if is_conflict {
            CONFLICTS_DIR
        } else {
            ORPHANS_DIR
        });
        let to = dir.join(format!("{}.{account}.{name}", seconds(cx)));
        let moved = cx.engine.move_stored_stream(account, name, &to, cx.now, cx.out);
        let to = to.display();
        let text = match &moved {
            Err(error) => {
                format!("Detected orphaned {stream}, which cannot be moved to {to}: {error}")
            }
            Ok(()) if is_conflict => {
                format!(
                    "The cluster cannot take over {stream}: its name, subjects or replicas conflict; its files are kept in {to}"
                )
            }
            Ok(()) => format!("Detected orphaned {stream}; its files are kept for a day in {to}"),
        };
        cx.out.log(Level::Warn, &text);
        moved.is_ok()
    }

    /// Removes the logs of groups that this server has left, so that it never votes with them or reuses them.
    fn remove_orphaned_logs(&mut self, running: &[String], cx: &mut ClusterContext<'_>) {
        let mut used: BTreeSet<&str> = running.iter().map(String::as_str).collect();
        for stream in self.meta.assignments().all() {
            let consumers = stream.consumers.values().map(|consumer| &consumer.group);
            let groups = consumers.chain([&stream.assignment.group]);
            used.extend(groups.filter(|group| group.has(self.own)).map(|group| &*group.name));
        }
        let (dir, disk) = (self.logs_dir(cx), cx.engine.disk());
        let mut logs = disk.list(&dir).unwrap_or_default();
        logs.retain(|entry| {
            entry.is_dir && entry.name.contains("-R") && !used.contains(&*entry.name)
        });
        if !logs.is_empty() {
            let last_logs = self.last_logs(cx);
            logs.retain(|entry| !last_logs.contains(&entry.name));
        }
        let dirs = logs.iter().take(LOGS_PER_CHECK).map(|entry| dir.join(&entry.name)).collect();
        if self.discard(dirs, cx) && logs.len() > LOGS_PER_CHECK {
            let at = cx.time + ADOPTION_RETRY;
            self.command_all(move |shard, _| shard.control.orphans.next_check = Some(at));
        }
    }

    pub(crate) fn tick_orphans(&mut self, cx: &mut ClusterContext<'_>) {
        let is_due = |at: &mut Time| *at <= cx.time;
        let is_confirmed = !self.meta.assignments().is_recovering() && !self.control.is_disabled();
        let is_settled = !self.control.changes.has_queued() && !self.control.changes.has_blocked();
        if is_confirmed && is_settled && self.control.orphans.next_check.take_if(is_due).is_some() {
            self.check_orphans(cx);
        }
    }

    /// Deletes the streams that were set aside long enough.
    pub(crate) fn sweep_orphans(&mut self, cx: &mut ClusterContext<'_>) {
        if cx.time < *self.control.orphans.next_sweep.get_or_insert(cx.time + SWEEP_INTERVAL) {
            return;
        }
        self.control.orphans.next_sweep = Some(cx.time + SWEEP_INTERVAL);
        let (dir, disk) = (cx.engine.settings().store_dir.join(ORPHANS_DIR), cx.engine.disk());
        let is_low = disk.free_bytes(&dir).is_some_and(|free| free < LOW_SPACE_BYTES);
        for entry in disk.list(&dir).unwrap_or_default() {
            let since = entry.name.split('.').next().and_then(|since| since.parse::<i64>().ok());
            if since
                .is_some_and(|since| is_low || since.saturating_add(KEPT_SECONDS) <= seconds(cx))
            {
                cx.out.log(
                    Level::Info,
                    &format!("Deleting the files of orphaned stream {}", entry.name),
                );
                self.groups.remove_dir(disk.clone(), dir.join(entry.name));
            }
        }
    }
}

fn seconds(cx: &ClusterContext<'_>) -> i64 {
    cx.now.seconds()
}
