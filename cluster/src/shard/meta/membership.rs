//! The other servers of the domain, and this server's own membership.

use crate::meta::nodes::{Node, peer_id};
use crate::raft::Time;
use crate::raft::types::{Index, PeerId};
use crate::shard::assets::assignments::Files;
use crate::shard::meta::Meta;
use crate::shard::{ClusterContext, ClusterState, meta};
use jetstream::disk::Durability;
use jetstream::shard::{Level, StreamKey};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

/// The meta leader marks a member offline that has not answered heartbeats for this long.
const UNRESPONSIVE: Time = Time::from_secs(4);
/// How long a server with an empty or damaged log keeps asking a newly seen server for its state.
const INQUIRE_FOR: Time = Time::from_secs(2);
/// How often the reason for having no meta leader is logged.
const LEADERLESS_REPORT: Time = Time::from_secs(10);
/// The file with the names of the members, so that the log can name those that are missing after a restart.
const NAMES_FILE: &str = "members.json";
/// This file exists if the last leafnode connection showed that the server does not extend the hub's domain.
pub(crate) const NOT_EXTENDED_FILE: &str = "not-extended";

/// This server's view of the other servers and of its own membership.
#[derive(Default)]
pub(crate) struct Servers {
    /// Why this server has left the cluster's JetStream.
    pub disabled: Option<String>,
    /// New members of the meta group that have not published their statistics yet.
    newcomers: BTreeSet<PeerId>,
    /// Servers whose subscriptions have been seen. When these vanish, the connection to the server has closed.
    connected: BTreeSet<PeerId>,
    /// When to log next why there is no meta leader.
    next_report: Option<Time>,
    /// Until when to keep asking a newly seen server, whose RAFT groups may not have subscribed yet.
    inquire_until: Time,
    /// The content of [`NAMES_FILE`].
    saved_names: Vec<String>,
    names_file: Hint,
    not_extended_file: Hint,
}

/// A small file that the server can do without. Tasks write it, in any order; the latest content stays.
#[derive(Default)]
struct Hint {
    version: u64,
    /// Locked only by tasks.
    written: Arc<Mutex<u64>>,
}

impl Hint {
    /// Starts a task that replaces the file, or removes it.
    fn set(&mut self, path: PathBuf, content: Option<String>, cx: &mut ClusterContext<'_>) {
        self.version += 1;
        let (version, written, disk) =
            (self.version, self.written.clone(), cx.engine.disk().clone());
        cx.services().spawn_write(move || {
            let mut written = written.lock().unwrap_or_else(PoisonError::into_inner);
            if *written < version {
                *written = version;
                let _ = match content {
                    Some(content) => disk.write_atomic(&path, content.as_bytes(), Durability::Lazy),
                    None => disk.remove_file(&path),
                };
            }
        });
    }
}

impl ClusterState {
    /// The directory of the RAFT logs.
    pub(crate) fn logs_dir(&self, cx: &ClusterContext<'_>) -> PathBuf {
        self.settings.logs_dir(cx.engine)
    }

    /// Reads the files that the last run left beside the logs. Must be called before the meta group's log is opened.
    pub(crate) fn start_control(&mut self, cx: &mut ClusterContext<'_>) {
        let (dir, disk) = (self.logs_dir(cx), cx.engine.disk().clone());
        let names = disk.read(&dir.join(NAMES_FILE)).unwrap_or_default();
        let names: Vec<String> = serde_json::from_slice(&names).unwrap_or_default();
        names.iter().for_each(|name| self.nodes.remember(name));
        self.control.servers.saved_names = names;
        if self.settings.is_observer && disk.exists(&dir.join(NOT_EXTENDED_FILE)) {
            self.observe_meta(false, cx);
        }
        if !disk.exists(&dir.join(meta::NAME)) {
            self.control.orphans.is_new_member = true;
            self.begin_adoption(cx);
        }
    }

    pub(crate) fn meta_opened(&mut self, cx: &mut ClusterContext<'_>) {
        if self.control.leadership.is_meta_observer() {
            cx.out.log(Level::Info, "Turning JetStream metadata controller Observer Mode on");
        }
        self.apply_observer_rules(self.meta.id, cx);
        let known: Vec<PeerId> = self.nodes.iter().map(|(peer, _)| peer).collect();
        self.groups.call(self.meta.id, cx.time, cx.out, |raft, _| {
            known.into_iter().for_each(|peer| raft.admit(peer));
        });
    }

    pub(crate) fn remember_extension(&mut self, extends: bool, cx: &mut ClusterContext<'_>) {
        let path = self.logs_dir(cx).join(NOT_EXTENDED_FILE);
        // Without the file the next start waits for its leafnode connection, as the first one did.
        self.control.servers.not_extended_file.set(path, (!extends).then(String::new), cx);
    }

    /// `STATSZ`, `SHUTDOWN` or `LAMEDUCK` of a server.
    pub(crate) fn server_event(
        &mut self,
        subject: &str,
        payload: &[u8],
        cx: &mut ClusterContext<'_>,
    ) {
        let outcome = if subject.ends_with(".STATSZ") {
            Node::from_statsz(payload, cx.time).map(|node| self.server_seen(node, cx))
        } else {
            self.nodes.gone_by(payload)
        };
        if let Err(error) = outcome {
            cx.out.log(Level::Warn, &format!("A message on {subject} cannot be read: {error}"));
        }
    }

    fn server_seen(&mut self, node: Node, cx: &mut ClusterContext<'_>) {
        let (peer, domain, time) = (peer_id(&node.name), &self.settings.domain, cx.time);
        if !domain.is_empty() && !node.domain.is_empty() && node.domain != *domain {
            return;
        }
        if peer == self.own && node.server_id != self.settings.server_id {
            return self.namesake_seen(&node, cx);
        }
        let before = self.nodes.get(peer).map(|known| known.server_id.clone());
        let (has_jetstream, has_started) =
            (node.jetstream, before.as_ref() != Some(&node.server_id));
        if !self.nodes.update(node) || !has_jetstream {
            return;
        }
        if has_started {
            self.control.servers.connected.remove(&peer);
            self.control.servers.inquire_until = time + INQUIRE_FOR;
            self.control.usage.publish_all();
            if self.shards.shared.groups.get() > 0 {
                self.command_all(|shard, cx| shard.control.leadership.balance_soon(cx.time));
            }
            self.groups.call(self.meta.id, time, cx.out, |raft, effects| {
                raft.admit(peer);
                raft.peer_came(time, effects);
            });
        }
        if self.control.servers.newcomers.remove(&peer) {
            self.server_added(peer, cx);
        }
    }

    /// Two servers with one name have one peer id and would vote twice. The one that started later gives up.
    fn namesake_seen(&mut self, other: &Node, cx: &mut ClusterContext<'_>) {
        let Some(own) = self.nodes.get(self.own).filter(|own| own.room.is_some()) else { return };
        let is_later = (own.started, &own.server_id) > (other.started, &other.server_id);
        if other.jetstream && is_later && !self.control.is_disabled() {
            let reason = format!(
                "server name {:?} is used by {} in cluster {:?} and by this server, {} in cluster {:?}",
                own.name, other.server_id, other.cluster, own.server_id, own.cluster,
            );
            cx.out.log(Level::Error, &format!("JetStream being DISABLED, {reason}"));
            self.disable(reason, Files::Keep, cx);
        }
    }

    /// Handles a new member of the meta group, which may take the missing replicas of streams.
    pub(crate) fn server_added(&mut self, peer: PeerId, cx: &mut ClusterContext<'_>) {
        if self.nodes.get(peer).is_none_or(|node| node.room.is_none()) {
            self.control.servers.newcomers.insert(peer);
            return;
        }
        let name = self.nodes.names(&[peer]);
        cx.out.log(Level::Info, &format!("JetStream cluster added server {name}"));
        if self.meta.leads.is_some() {
            self.heal_streams(Some(peer), cx);
        }
    }

    /// Disables JetStream after an operator has removed this server. Deletes the logs and sets the streams aside, so
    /// that nothing can restart under the old assignments.
    pub(crate) fn removed_from_cluster(&mut self, cx: &mut ClusterContext<'_>) {
        cx.out
            .log(Level::Error, "JetStream being DISABLED, our server was removed from the cluster");
        let settings = &self.settings;
        let fields = json!({
            "server": settings.server_name, "server_id": settings.server_id, "cluster": settings.cluster,
        });
        self.advise_system("SERVER.REMOVED", "server_removed", fields, cx);
        self.disable("this server was removed from the cluster".to_owned(), Files::Delete, cx);
        self.command_all(|shard, cx| shard.set_aside_all(cx));
    }

    fn disable(&mut self, reason: String, logs: Files, cx: &mut ClusterContext<'_>) {
        self.control.servers.disabled = Some(reason.clone());
        self.command_all(move |shard, _| shard.control.servers.disabled = Some(reason));
        self.stop_all(logs, cx);
    }

    /// Stops all streams and leaves the meta group.
    fn stop_all(&mut self, logs: Files, cx: &mut ClusterContext<'_>) {
        self.command_all(move |shard, cx| {
            for StreamKey { account, name: stream } in cx.engine.accounts().hosted_streams() {
                while !shard.leave_stream_groups(
                    &crate::shard::control::asset(&account, &stream, None),
                    logs,
                    cx,
                ) {}
                if let Some(id) = cx.engine.hosted(&account, &stream) {
                    cx.engine.unload_stream(id, cx.now, cx.out);
                }
            }
        });
        self.withdraw(self.meta.id, cx);
        self.stop_leading_meta(cx);
        self.meta.leader = None;
        if logs == Files::Keep {
            self.groups.keep_log(self.meta.id);
        }
        self.close_group(self.meta.id, meta::NAME, cx);
    }

    /// Gives up this server's own meta state to join another meta group. Its streams are offered to that one.
    pub(crate) fn reset_meta(&mut self, cx: &mut ClusterContext<'_>) {
        if self.control.is_disabled() {
            return;
        }
        self.stop_all(Files::Delete, cx);
        self.begin_adoption(cx);
        self.command_all(|shard, _| {
            shard.meta = Meta::default();
            shard.control.changes = crate::shard::assets::assignments::Changes::default();
            shard.control.orphans = crate::shard::assets::orphans::Orphans::default();
        });
        self.control.orphans.restarts_meta = true;
    }

    /// Why this server has left the cluster's JetStream, if it has.
    pub(crate) fn disabled_reason(&self) -> Option<&str> {
        self.control.servers.disabled.as_deref()
    }

    pub(crate) fn tick_servers(&mut self, cx: &mut ClusterContext<'_>) {
        let dir = self.logs_dir(cx);
        // The old log is deleted by another thread.
        if self.control.orphans.restarts_meta && !cx.engine.disk().exists(&dir.join(meta::NAME)) {
            self.control.orphans.restarts_meta = false;
            self.start_meta(cx);
        }
        if cx.time < self.control.servers.inquire_until {
            let time = cx.time;
            self.groups
                .call(self.meta.id, time, cx.out, |raft, effects| raft.peer_came(time, effects));
        }
        self.check_presence(cx);
        self.leave_out_servers_without_jetstream(cx);
        self.save_names(cx);
        if self.meta.leader.is_some() || self.control.is_disabled() {
            self.control.servers.next_report = None;
        } else if *self.control.servers.next_report.get_or_insert(cx.time + LEADERLESS_REPORT / 2)
            <= cx.time
        {
            self.control.servers.next_report = Some(cx.time + LEADERLESS_REPORT);
            let text = if self.groups.has_failed_log(self.meta.id) {
                "JetStream cannot write its metadata log, and follows no leader".to_owned()
            } else {
                format!("JetStream cluster has no metadata leader: {}", self.quorum_report())
            };
            cx.out.log(Level::Warn, &text);
        }
    }

    /// A server is offline when the connection to it has closed, or when it does not answer the meta leader.
    fn check_presence(&mut self, cx: &mut ClusterContext<'_>) {
        let progress =
            self.groups.raft(self.meta.id).map(|raft| raft.replicas()).unwrap_or_default();
        let (system, connected) =
            (&self.settings.system_account, &mut self.control.servers.connected);
        self.nodes.check(self.own, cx.time, |peer, node| {
            let subject = format!("$SYS.REQ.SERVER.{}.STATSZ", node.server_id);
            let has_interest = cx.out.has_interest(system, subject.as_bytes());
            connected.extend(has_interest.then_some(peer));
            let last_seen =
                progress.iter().find(|found| found.peer == peer).map(|found| found.last_seen);
            (has_interest || !connected.contains(&peer))
                && last_seen
                    .is_none_or(|last_seen| cx.time < last_seen.max(node.seen) + UNRESPONSIVE)
        });
    }

    /// A new meta group expects a member for each configured route. Once all of these servers are known, those
    /// without JetStream are left out.
    fn leave_out_servers_without_jetstream(&mut self, cx: &mut ClusterContext<'_>) {
        let Some(raft) =
            self.groups.raft(self.meta.id).filter(|raft| raft.last().index == Index(0))
        else {
            return;
        };
        let expected = raft.members().cluster_size;
        // A server publishes its first statistics while JetStream may still be starting.
        let settled = || {
            self.nodes
                .iter()
                .filter(|(_, node)| node.online && (node.jetstream || node.reports > 2))
        };
        let with_jetstream = u32::try_from(settled().filter(|(_, node)| node.jetstream).count())
            .unwrap_or(expected)
            .max(2);
        if settled().count() >= expected as usize && with_jetstream < expected {
            let text = format!(
                "Adjusting JetStream expected peer set size to {with_jetstream} from original {expected}"
            );
            cx.out.log(Level::Info, &text);
            let time = cx.time;
            self.groups.call(self.meta.id, time, cx.out, |raft, effects| {
                raft.expect_members(with_jetstream, time, effects);
            });
        }
    }

    fn save_names(&mut self, cx: &mut ClusterContext<'_>) {
        let members = self.meta_members().iter().filter_map(|peer| self.nodes.get(*peer));
        let names: Vec<String> = members.map(|node| node.name.clone()).collect();
        if self.meta.leader.is_some() && names != self.control.servers.saved_names {
            let (path, content) = (self.logs_dir(cx).join(NAMES_FILE), json!(names).to_string());
            // The names only make messages clearer; without them, peer ids are shown.
            self.control.servers.names_file.set(path, Some(content), cx);
            self.control.servers.saved_names = names;
        }
    }

    /// Which members of the meta group are missing, and what an operator can do about it.
    pub(crate) fn quorum_report(&self) -> String {
        let Some(raft) = self.groups.raft(self.meta.id) else {
            return "its log is not open".to_owned();
        };
        if self.control.leadership.is_meta_observer() {
            return "this server waits for the leader behind its leafnode connection; \
                    set `extension_hint: no_extend` if it is to have its own"
                .to_owned();
        }
        let (members, expected) = (&raft.members().peers, raft.members().cluster_size as usize);
        if members.len() < expected {
            let here = self.nodes.iter().filter(|(_, node)| node.online && node.jetstream).count();
            return format!(
                "{here} of {expected} servers here; a new or emptied server waits for all of them"
            );
        }
        let missing: Vec<PeerId> =
            members.iter().copied().filter(|peer| !self.nodes.is_online(*peer)).collect();
        let (here, needed) = (expected.saturating_sub(missing.len()), raft.quorum());
        let mut report = format!("{here} of {expected} servers here, {needed} needed");
        if !missing.is_empty() {
            report += &format!(
                "; missing: {}. Start them under these names, even with empty disks; if they are lost for good, \
                 request $JS.API.META.RESCUE and then $JS.API.SERVER.REMOVE for each",
                self.nodes.names(&missing),
            );
        }
        report
    }
}
