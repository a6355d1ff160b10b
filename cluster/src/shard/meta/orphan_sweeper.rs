//! The part of orphan handling (see [`super::orphans`]) that runs on the meta shard. The meta shard
//! starts the checks on the stream shards, removes unused logs, and deletes streams that have been
//! set aside long enough. It also reports conflicting streams, which only an operator deletes.
//!
//! Invariant: a log is removed only after all stream shards have reported which groups they run
//! according to the confirmed assignments.

use crate::meta::convergence::asset;
use crate::shard::assets::orphans::ADOPTION_RETRY;
use crate::shard::assets::orphans::CONFLICTS_DIR;
use crate::shard::assets::orphans::ORPHANS_DIR;
use crate::shard::assets::orphans::adoption_file;
use crate::shard::assets::orphans::begin_adoption;
use crate::shard::assets::scale_down_marker::ScaleDownMarker;
use crate::shard::commands::StreamCommand;
use crate::shard::join_error::JoinError;
use crate::shard::meta::context::MembershipContext;
use cluster_replication::context::LocalContext;
use jetstream::shard::{DirectoryError, Level};
use jetstream_api::problem::{Finding, Kind};
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// How long an orphaned stream is kept.
const KEPT_SECONDS: i64 = 24 * 60 * 60;
/// Orphans are deleted early when the disk has less free space than this.
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// How often orphans are checked for deletion.
const SWEEP_INTERVAL: Time = Time::from_secs(600);
/// The maximum number of orphaned logs that one check removes. If there are more, another check
/// follows.
const LOGS_PER_CHECK: usize = 64;
/// How often a directory that has conflicts is listed again.
const CONFLICTS_INTERVAL: Time = Time::from_secs(5);
/// The maximum number of conflicts that are reported for one directory.
const MAX_CONFLICTS: usize = 100;

/// Starts the checks for orphans, and deletes unused logs and expired orphans on the meta shard.
#[derive(Default)]
pub(crate) struct OrphanSweeper {
    /// Whether the server had no meta state when it started.
    is_new_member: bool,
    /// The groups of each stream shard that has finished its check.
    checked: BTreeMap<usize, Vec<String>>,
    next_sweep: Option<Time>,
    /// The streams that the cluster could not take over, by the directory that holds them.
    conflicts: BTreeMap<PathBuf, Vec<PathBuf>>,
    next_listing: Time,
}

impl OrphanSweeper {
    /// Records that this server has started without meta state, so that its streams are offered to
    /// the cluster.
    pub(crate) fn start_as_new_member(
        &mut self,
        cx: &MembershipContext<'_>,
    ) -> Result<(), JoinError> {
        self.is_new_member = true;
        begin_adoption(cx.facts, cx.engine)
    }

    /// Tells the stream shards to compare their stored streams with the confirmed assignments.
    pub(crate) fn start_check(&mut self, cx: &mut MembershipContext<'_>) {
        let own = cx.facts.own;
        let has_assets = cx.facts.assignments.all().any(|stream| stream.assignment.group.has(own));
        if std::mem::take(&mut self.is_new_member) && has_assets {
            let text = format!(
                "JetStream started with an empty meta state, but streams are assigned to this \
                 server. Replicas are rebuilt from peers that still have the data; all other \
                 streams have lost their messages. Check that {} is on the right volume",
                cx.engine.settings().store_dir.display(),
            );
            cx.out.log(Level::Warn, &text);
        }
        self.checked.clear();
        cx.shards.command_all(&StreamCommand::CheckOrphans);
    }

    /// Records that a stream shard has finished its check. `running` lists the groups that the
    /// shard runs.
    pub(crate) fn checked(
        &mut self,
        shard: usize,
        running: Vec<String>,
        cx: &mut MembershipContext<'_>,
    ) {
        let checked = &mut self.checked;
        checked.insert(shard, running);
        // Continue only when all stream shards have reported and the meta group is still open. The
        // meta state may have been reset since the check began.
        if checked.len() < cx.facts.shard.stream_shards().len()
            || cx.groups.raft(cx.meta.id()).is_none()
        {
            return;
        }

        let running: Vec<String> = std::mem::take(checked).into_values().flatten().collect();
        if !cx.facts.assignments.is_recovering() {
            self.list_conflicts(dirs_named(CONFLICTS_DIR, &mut cx.local()), &mut cx.local());
            if let Err(error) = self.remove_orphaned_logs(&running, cx) {
                let text = format!("JetStream could not remove orphaned RAFT logs: {error}");
                cx.out.log(Level::Warn, &text);
            }
            // Errors are ignored. If the file remains, the next startup proposes streams that were
            // deleted in the meantime, but no data is lost.
            if cx.engine.files().exists(&adoption_file(cx.facts)) != Ok(false) {
                let _ = cx.engine.disk().remove_file(&adoption_file(cx.facts));
            }
        }
    }

    /// Removes the logs of groups that this server has left, so that it never votes with them or
    /// reuses them.
    fn remove_orphaned_logs(
        &mut self,
        running: &[String],
        cx: &mut MembershipContext<'_>,
    ) -> Result<(), DirectoryError> {
        let mut used: BTreeSet<&str> = running.iter().map(String::as_str).collect();
        for stream in cx.facts.assignments.all() {
            let consumers = stream.consumers.values().map(|consumer| &consumer.group);
            let groups = consumers.chain([&stream.assignment.group]);
            used.extend(groups.filter(|group| group.has(cx.facts.own)).map(|group| &*group.name));
        }

        let dir = cx.facts.logs_dir();
        let mut logs = cx.engine.files().list(&dir)?;
        logs.retain(|entry| {
            entry.name.contains("-R")
                && !used.contains(&*entry.name)
                && entry.may_hold_asset(cx.engine.disk().as_ref(), &dir)
        });
        if !logs.is_empty() {
            let last_logs = last_logs(cx)?;
            logs.retain(|entry| !last_logs.contains(&entry.name));
        }

        let dirs = logs.iter().take(LOGS_PER_CHECK).map(|entry| dir.join(&entry.name)).collect();
        if discard(dirs, cx) && logs.len() > LOGS_PER_CHECK {
            let at = cx.time + ADOPTION_RETRY;
            cx.shards.command_all(&StreamCommand::CheckOrphansAt(at));
        }
        Ok(())
    }

    /// Returns a finding for each stream that the cluster could not take over.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.conflicts.values().flatten().map(|path| {
            let cause = "Its name, subjects or replicas kept the cluster from taking it over.";
            Finding::new(Kind::StreamSetAside, cause).with_item(path.display())
        })
    }

    fn list_conflicts(&mut self, dirs: BTreeSet<PathBuf>, cx: &mut LocalContext<'_>) {
        self.next_listing = cx.time + CONFLICTS_INTERVAL;
        for dir in dirs {
            match cx.engine.files().list(&dir) {
                Ok(entries) => {
                    let disk = cx.engine.disk().as_ref();
                    let streams = entries.iter().filter(|it| it.may_hold_asset(disk, &dir));
                    let paths = streams.take(MAX_CONFLICTS).map(|it| dir.join(&it.name)).collect();
                    self.conflicts.insert(dir, paths);
                }
                Err(error) => report_kept(&error, cx),
            }
        }
        self.conflicts.retain(|_, paths| !paths.is_empty());
    }

    /// Deletes the orphans that have been set aside long enough, and forgets conflicts whose files
    /// are gone.
    pub(crate) fn sweep(&mut self, cx: &mut MembershipContext<'_>) {
        if self.next_listing <= cx.time {
            let dirs = self.conflicts.keys().cloned().collect();
            self.list_conflicts(dirs, &mut cx.local());
        }
        if cx.time < *self.next_sweep.get_or_insert(cx.time + SWEEP_INTERVAL) {
            return;
        }
        self.next_sweep = Some(cx.time + SWEEP_INTERVAL);

        for dir in dirs_named(ORPHANS_DIR, &mut cx.local()) {
            if let Err(error) = delete_expired(&dir, cx) {
                report_kept(&error, &mut cx.local());
            }
        }
    }
}

/// Returns the path of the directory `name`, which holds orphans or conflicts, in each account.
fn dirs_named(name: &str, cx: &mut LocalContext<'_>) -> BTreeSet<PathBuf> {
    let files = cx.engine.files();
    let mut dirs = BTreeSet::from([cx.facts.logs_dir().with_file_name(name)]);
    match files.stored_accounts(&cx.engine.accounts().account_names()) {
        Ok(all) => dirs.extend(all.iter().map(|it| files.account_dir(it).join(name))),
        Err(error) => report_kept(&error, cx),
    }
    dirs
}

fn report_kept(error: &DirectoryError, cx: &mut LocalContext<'_>) {
    cx.out.warn_rate_limited(&format!("JetStream could not clean up orphaned streams: {error}"));
}

/// Deletes the streams in `dir` that have been set aside long enough, or all of them if the disk is
/// low on space.
fn delete_expired(dir: &Path, cx: &mut MembershipContext<'_>) -> Result<(), DirectoryError> {
    let disk = cx.engine.disk();
    let is_low = || disk.free_bytes(dir).is_some_and(|free| free < LOW_SPACE_BYTES);
    for entry in cx.engine.files().list(dir)? {
        let since = entry.name.split('.').next().and_then(|since| since.parse::<i64>().ok());
        if since.is_some_and(|since| {
            since.saturating_add(KEPT_SECONDS) <= cx.now.wall.seconds() || is_low()
        }) {
            let text = format!("Deleting the files of orphaned stream {}", entry.name);
            cx.out.log(Level::Info, &text);
            cx.groups.remove_dir(disk.clone(), dir.join(entry.name));
        }
    }
    Ok(())
}

/// Removes directories in the background. The directories are first moved to the orphans directory,
/// because their names may be reused before the removal has finished. If the server stops in
/// between, the next sweep deletes them as orphans dated 1970. Returns whether any directory was
/// moved and the move was synced.
fn discard(dirs: Vec<PathBuf>, cx: &mut MembershipContext<'_>) -> bool {
    let disk = cx.engine.disk();
    let orphans = cx.facts.logs_dir().with_file_name(ORPHANS_DIR);
    let mut moved = Vec::new();
    for from in dirs {
        let to = orphans.join(format!("0.{}", cx.random.id()));
        match disk.create_dir_all(&orphans).and_then(|()| disk.rename(&from, &to)) {
            Ok(()) => moved.push(to),
            Err(error) => {
                cx.out.log(Level::Warn, &format!("Could not remove {}: {error}", from.display()))
            }
        }
    }

    // Sync the moves once, or a power loss could bring back half a log. If the sync fails, the
    // directories are left for the sweep.
    let is_moved = !moved.is_empty() && disk.sync_dir(&orphans).is_ok();
    if is_moved {
        moved.into_iter().for_each(|dir| cx.groups.remove_dir(disk.clone(), dir));
    }
    is_moved
}

/// Returns the logs that this server's streams and consumers will stop using after a scale-down in
/// progress; see [`ScaleDownMarker`].
fn last_logs(cx: &MembershipContext<'_>) -> Result<BTreeSet<String>, DirectoryError> {
    let mut logs = BTreeSet::new();
    for stream in cx.facts.assignments.all() {
        let own = &stream.assignment;
        let consumers = stream.consumers.values().map(|it| (Some(&*it.name), &it.group));
        for (consumer, group) in consumers.chain([(None, &own.group)]) {
            if group.peers == [cx.facts.own] {
                let asset = asset(own.account(), own.name(), consumer);
                logs.extend(ScaleDownMarker::of(&asset, cx.engine).read()?);
            }
        }
    }
    Ok(logs)
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::sharding::{assert_all_served, name, with_streams};
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_disk::Disk;
    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn many_orphaned_logs_are_removed_in_bounded_batches() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.stop(0);
        for number in 0..200 {
            let log = format!("/js/$SYS/_js_/C-R3F-{number}");
            cluster.disk(0).create_dir_all(log.as_ref()).expect("a directory");
        }
        assert_eq!(cluster.stored_logs(0).len(), 201);
        cluster.start(0);
        cluster.seconds(60);
        assert_eq!(cluster.stored_logs(0).len(), 1);
        assert_eq!(cluster.syncs_in_steps, 4);
    }

    #[test]
    fn a_restarted_server_removes_from_every_shard_the_streams_deleted_while_it_was_down() {
        let mut cluster = with_streams([3; 3], 9, 3);
        cluster.kill(2, false);
        cluster.seconds(12);
        (3..9).for_each(|n| drop(cluster.api(0, &format!("STREAM.DELETE.{}", name(n)), "")));
        cluster.discard_log(None);
        cluster.start(2);
        assert_all_served(&mut cluster, 3);
        let stored = cluster.meta_shard(2).engine().files().stored_stream_names(&[]);
        assert_eq!(stored.expect("readable").len(), 3);
        assert_eq!(cluster.stored_logs(2).len(), 6);
    }

    #[test]
    #[ignore = "long"]
    fn orphaned_streams_on_a_separate_mount_are_set_aside_and_later_deleted_within_that_mount() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let layouts = [("/js/A", false), ("/js/A", true), ("/js/$SYS", true)];
        for (server, (mounted, is_link)) in layouts.into_iter().enumerate() {
            cluster.stop(server);
            for dir in ["/js/A/streams/X/msgs", "/js/A/.orphans/1.A.OLD"] {
                cluster.disk(server).create_dir_all(dir.as_ref()).expect("a directory");
            }
            cluster.disk(server).mount(mounted, is_link);
            cluster.start(server);
        }

        cluster.seconds(super::SWEEP_INTERVAL.as_secs() + 10);
        for server in 0..3 {
            let kept = cluster.disk(server).list("/js/A/.orphans".as_ref()).expect("a directory");
            assert!(kept.len() == 1 && kept[0].name.ends_with(".A.X"), "{server}: {kept:?}");
        }
    }
}
