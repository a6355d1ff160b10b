//! Divides the work of a clustered server among its shards, and passes commands between them.
//!
//! The **meta shard**, number 0, runs the meta group and holds no streams. It receives all API
//! requests and keeps track of the other servers. Each **stream shard** runs the streams and
//! consumers that hash to it, with their RAFT groups. A replicated message therefore touches one
//! shard on each server, and no stream delays the meta group.
//!
//! A stream shard keeps a copy of the meta shard's state that it needs: the assignments of all
//! streams and of the shard's own consumers, the known servers, and a [`MetaView`]. The meta shard
//! keeps these copies current with [`ShardCommand`]s, which arrive in the order in which they were
//! sent. Requests travel as ordinary messages ([`ClusterContext::forward`]).
//!
//! Invariant: a stream shard receives an update of the meta group's state (such as its leader)
//! before it receives the assignment changes that were applied after that update.

use super::assets::changes::Origin;
use super::groups::Groups;
use super::meta_state::Meta;
use super::meta_state::MetaProgress;
use super::peer_windows::SharedWindows;
use super::requests::request::Request;
use super::write_budget::WriteBudget;
use super::{ClusterContext, ClusterState, ServerShard, Settings};
use crate::meta::Change;
use crate::meta::nodes::{Nodes, peer_id};
use crate::meta::status::UnreadableStream;
use cluster_raft::types::PeerId;
use jetstream::shard::{ClientId, Host, ShardId};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_util::time::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The number of the meta shard.
pub(super) const META_SHARD: usize = 0;
/// The maximum size of one account's forwarded requests that may wait for a shard. Forwarding does
/// not pause the requesting client, so the limit must stay below the size at which the shard's
/// inbox pauses the publishers of all accounts.
const MAX_FORWARDED_BYTES: usize = 4 << 20;

/// A command from one shard to another. The driver passes commands to [`ServerShard::carry_out`] of
/// the receiving shard in order, and before any message that arrived after the command.
pub struct ShardCommand(Box<Action>);

type Action = dyn FnOnce(&mut ClusterState, &mut ClusterContext<'_>) + Send;

/// The state that all shards of a clustered server share. The path of an ordinary message does not
/// touch this state.
pub struct SharedState {
    /// The number of RAFT groups of streams and consumers.
    pub(super) groups: Total,
    /// The number of catch-ups that this server serves.
    pub(super) catch_ups: Total,
    /// The number of this server's replicas that are fetching messages.
    pub(super) refills: Total,
    /// The number of shards that cannot write to the disk.
    pub(super) unwritable: Total,
    /// The streams in which this server cannot read a block, by shard.
    pub(super) unreadable: Mutex<BTreeMap<usize, Vec<UnreadableStream>>>,
    /// The number of shards that have carried out the assignments they received at startup.
    pub(super) started: Total,
    /// The free disk space in bytes at the meta shard's last check, or `u64::MAX` if unknown.
    pub(super) free_disk_bytes: AtomicU64,
    pub(super) write_budget: Arc<WriteBudget>,
    pub(super) windows: Arc<SharedWindows>,
    pub(super) forwarded: ForwardedBytes,
    /// By shard and peer: how many more groups this server leads than the peer does, counting only
    /// groups of which both are members.
    pub(super) surplus_leaders: Mutex<BTreeMap<usize, BTreeMap<PeerId, i64>>>,
}

/// A server-wide sum to which each shard contributes its own part.
pub(crate) struct Total(Box<[AtomicUsize]>);

/// The size in bytes of the waiting forwarded requests, by receiving shard and account.
#[derive(Default)]
pub(crate) struct ForwardedBytes(Mutex<BTreeMap<(usize, String), usize>>);

/// The state of the meta group that stream shards need to know.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MetaView {
    pub leader: Option<PeerId>,
    pub members: Vec<PeerId>,
    /// Whether this server is the meta leader and is ready to serve.
    pub is_led_here: bool,
    /// Whether the meta group is leaderless, as [`Meta::is_leaderless`] defines it.
    pub is_leaderless: bool,
    /// Whether this server has applied every assignment that a client may know about. Also true
    /// while there is no meta leader, because no new assignments can be made then.
    pub is_current: bool,
}

/// A shard's link to the other shards.
pub(crate) struct Shards {
    shard: ShardId,
    shared: Arc<SharedState>,
    /// Commands that the driver has not taken yet, with the numbers of the receiving shards.
    outbox: Vec<(usize, ShardCommand)>,
    /// The prefix of the subjects on which shards receive forwarded requests. The shard's number
    /// follows the prefix.
    prefix: String,
    /// The state that the meta shard last sent to the stream shards.
    view: MetaView,
    reported_nodes: Nodes,
    reported_progress: MetaProgress,
    /// The reason why this server has left the cluster's JetStream.
    disabled: Option<String>,
}

impl SharedState {
    /// Creates the shared state for a server with the given number of shards.
    pub fn new(shards: usize) -> Arc<SharedState> {
        let total = || Total((0..shards).map(|_| AtomicUsize::new(0)).collect());
        Arc::new(SharedState {
            groups: total(),
            catch_ups: total(),
            refills: total(),
            unwritable: total(),
            unreadable: Mutex::default(),
            started: total(),
            free_disk_bytes: AtomicU64::new(u64::MAX),
            write_budget: Arc::default(),
            windows: Arc::default(),
            forwarded: ForwardedBytes::default(),
            surplus_leaders: Mutex::default(),
        })
    }

    /// Returns the number of RAFT groups on this server, including the meta group.
    pub(super) fn ha_assets(&self) -> usize {
        1 + self.groups.get()
    }
}

impl Total {
    pub(super) fn get(&self) -> usize {
        self.0.iter().map(|part| part.load(Ordering::Relaxed)).sum()
    }

    /// Sets a shard's part of the sum. The parts share a cache line, so an unchanged value is not
    /// written.
    pub(super) fn set(&self, shard: usize, value: usize) {
        if let Some(part) = self.0.get(shard).filter(|part| part.load(Ordering::Relaxed) != value) {
            part.store(value, Ordering::Relaxed);
        }
    }
}

impl ForwardedBytes {
    /// Counts a request, unless its account is at the limit. Returns whether the request was
    /// counted.
    fn add(&self, shard: usize, request: &Request<'_>) -> bool {
        let mut all = self.0.lock();
        let bytes = all.entry((shard, request.account.clone())).or_default();
        let has_room = *bytes < MAX_FORWARDED_BYTES;
        if has_room {
            *bytes += size(request.message);
        }
        has_room
    }

    pub(super) fn remove(&self, shard: usize, request: &Request<'_>) {
        let mut all = self.0.lock();
        if let Entry::Occupied(mut bytes) = all.entry((shard, request.account.clone())) {
            *bytes.get_mut() = bytes.get().saturating_sub(size(request.message));
            if *bytes.get() == 0 {
                bytes.remove();
            }
        }
    }
}

fn size(message: &Incoming) -> usize {
    message.subject.len() + message.reply.len() + message.header.len() + message.payload.len()
}

impl Shards {
    pub(crate) fn new(shard: ShardId, shared: Arc<SharedState>, settings: &Settings) -> Shards {
        Shards {
            shard,
            disabled: None,
            shared,
            outbox: Vec::new(),
            prefix: format!("$JSC.SHARD.{}.", peer_id(&settings.server_id)),
            view: MetaView::default(),
            reported_nodes: Nodes::default(),
            reported_progress: MetaProgress::default(),
        }
    }

    /// Returns the subject on which a shard receives forwarded requests.
    pub(crate) fn subject(&self, shard: usize) -> String {
        format!("{}{shard}", self.prefix)
    }

    /// Returns whether this shard runs the meta group.
    pub(crate) fn is_meta_shard(&self) -> bool {
        self.shard.index == META_SHARD
    }

    /// Queues `command` to run on another shard.
    pub(crate) fn command(
        &mut self,
        shard: usize,
        command: impl FnOnce(&mut ClusterState, &mut ClusterContext<'_>) + Send + 'static,
    ) {
        self.outbox.push((shard, ShardCommand(Box::new(command))));
    }

    /// Queues `command` to run on every stream shard.
    pub(crate) fn command_all(
        &mut self,
        command: impl FnOnce(&mut ClusterState, &mut ClusterContext<'_>) + Clone + Send + 'static,
    ) {
        self.shard.stream_shards().for_each(|shard| self.command(shard, command.clone()));
    }

    pub(crate) fn shared(&self) -> &Arc<SharedState> {
        &self.shared
    }

    /// Returns the meta group state that the meta shard last sent to the stream shards.
    pub(crate) fn view(&self) -> &MetaView {
        &self.view
    }

    /// Returns the members of the meta group.
    pub(crate) fn meta_members<'a>(&'a self, meta: &Meta, groups: &'a Groups) -> &'a [PeerId] {
        if !self.is_meta_shard() {
            return &self.view.members;
        }
        groups.raft(meta.id()).map_or(&[], |raft| &raft.members().peers)
    }

    /// Returns the reason why this server has left the cluster's JetStream, or `None` if it has not
    /// left. A server that has left still relays the requests of its clients.
    pub(crate) fn disabled_reason(&self) -> Option<&str> {
        self.disabled.as_deref()
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.disabled.is_some()
    }

    /// Records on all shards that this server has left the cluster's JetStream.
    pub(crate) fn disable(&mut self, reason: String) {
        self.disabled = Some(reason.clone());
        self.command_all(move |_, cx| cx.shards.disabled = Some(reason));
    }
}

impl ServerShard {
    /// Takes the commands for other shards, with the numbers of the receiving shards.
    pub fn take_commands(&mut self) -> Vec<(usize, ShardCommand)> {
        let outbox = self.cluster.as_mut().map(|cluster| &mut cluster.services.shards.outbox);
        outbox.map(std::mem::take).unwrap_or_default()
    }

    /// Carries out a command from another shard.
    pub fn carry_out(&mut self, command: ShardCommand, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            (command.0)(cluster, &mut cx);
            cluster.follow_assignments(&mut cx);
        }
    }
}

impl ClusterContext<'_> {
    /// Passes a request to another shard. Drops the request if its account has reached the limit of
    /// waiting requests on that shard.
    pub(super) fn forward(&mut self, shard: usize, request: &Request<'_>) {
        let waiting = &self.shards.shared.forwarded;
        if !waiting.add(shard, request) {
            let text = format!(
                "JetStream API queue limit reached, dropping requests of account '{}'",
                request.account
            );
            return self.out.warn_rate_limited(&text);
        }

        let to = self.shards.subject(shard);
        let Incoming { subject, reply, header, payload } = request.message;
        let message =
            Outgoing { to: to.as_bytes(), reply, header, ..Outgoing::to_peer(subject, payload) };
        if !self.out.send(&self.settings.system_account, ClientId::API, message) {
            waiting.remove(shard, request);
        }
    }

    /// Notifies the stream shards of changes to the meta group and to the known servers. Runs on
    /// the meta shard.
    pub(super) fn share_meta_state(&mut self) {
        if self.shards.reported_nodes != *self.nodes {
            self.shards.reported_nodes.clone_from(self.nodes);
            let nodes = self.nodes.clone();
            self.groups.follow_servers(&nodes);
            self.shards.command_all(move |state, cx| {
                let has_filled = |(peer, _)| nodes.is_full(peer) && !cx.nodes.is_full(peer);
                if nodes.iter().any(has_filled) {
                    // A server's disk has just become full. Check the streams led here now, because
                    // publishers could use up that server's disk reserve before the next periodic
                    // check.
                    state.assets.replicas().check_led_streams(cx);
                }
                cx.take_nodes(nodes);
            });
        }

        let is_current = self.groups.raft(self.meta.id()).is_some_and(|raft| {
            raft.leader().is_none()
                || (raft.current(self.time) && raft.progress().1 == raft.last().index)
        });
        let view = MetaView {
            leader: self.meta.leader(),
            members: self.meta_members().to_vec(),
            is_led_here: self.meta.leads(),
            is_leaderless: self.meta.is_leaderless(self.groups, self.time),
            is_current,
        };
        if self.shards.view != view {
            self.shards.view = view.clone();
            self.shards.command_all(move |_, cx| cx.shards.view = view);
        }

        let progress = self.meta.progress();
        if std::mem::replace(&mut self.shards.reported_progress, progress) != progress {
            self.shards.command_all(move |_, cx| *cx.meta.progress_mut() = progress);
        }
    }

    /// Sends assignment changes to the stream shards, each of which carries out the changes to its
    /// own streams. Runs on the meta shard. If `origin` is not the log, `changes` is the complete
    /// state and replaces the shards' copy of the assignments.
    pub(super) fn distribute(&mut self, changes: &[Change], origin: Origin) {
        if changes.is_empty() && origin == Origin::Log {
            return;
        }

        // Send the meta state first, because the current leader and the set of online servers
        // determine which server replies for a change.
        self.share_meta_state();
        let mut parts = vec![Vec::new(); self.shard.count];
        for change in changes {
            let (account, stream) = change.stream();
            let holder = self.shard.holder_of(account, stream);
            let receivers = match change {
                Change::Stream(..) | Change::NoStream(..) => self.shard.stream_shards(),
                Change::Consumer(..) | Change::NoConsumer(..) => holder..holder + 1,
            };
            receivers.for_each(|shard| parts[shard].push(change.clone()));
        }

        for (shard, part) in parts.into_iter().enumerate().skip(self.shard.first) {
            if !part.is_empty() || origin != Origin::Log {
                self.shards.command(shard, move |_, cx| {
                    cx.take_changes(part, origin);
                });
            }
        }
    }

    fn take_nodes(&mut self, nodes: Nodes) {
        let needing_system_account = |nodes: &Nodes| {
            let all = nodes.iter().filter(|(_, node)| node.needs_system_account);
            all.map(|(peer, _)| peer).collect::<Vec<_>>()
        };
        if needing_system_account(&nodes) != needing_system_account(self.nodes) {
            self.work.review_traffic_accounts();
        }
        self.groups.follow_servers(&nodes);
        *self.nodes = nodes;
    }

    fn take_changes(&mut self, mut changes: Vec<Change>, origin: Origin) {
        self.meta.follow(&changes, origin);
        changes.retain(|change| {
            let (account, stream) = change.stream();
            self.shard.holds(account, stream)
        });
        self.changes.extend(changes, origin);
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::sharding::{assert_all_served, with_streams};
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn streams_are_spread_over_shards_and_recovered_after_the_shard_count_changes() {
        let mut cluster = with_streams([4, 2, 3], 16, 3);
        for server in 0..3 {
            let held: Vec<usize> = cluster
                .shards(server)
                .iter()
                .map(|shard| shard.engine().totals().streams)
                .collect();
            assert!(held[0] == 0 && held[1..].iter().all(|count| *count > 0), "{held:?}");
            assert_eq!(held.iter().sum::<usize>(), 16);
            assert_eq!(
                cluster.meta_shard(server).meta_report(cluster.now).expect("a report").ha_assets,
                33
            );
        }
        assert_all_served(&mut cluster, 16);
        cluster
            .profiles
            .iter_mut()
            .zip([1, 5, 2])
            .for_each(|(profile, shards)| profile.shards = shards);
        cluster.restart_all(false);
        assert_all_served(&mut cluster, 16);
        assert!(!cluster.log().contains("orphan"), "{}", cluster.log());
    }

    /// Forwarding does not pause a client, and a full inbox would pause the publishers of all
    /// accounts.
    #[test]
    fn a_flood_of_requests_is_dropped_before_it_fills_the_inbox_of_a_shard() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..1);
        let (inbox, body) =
            (cluster.subscribe(0, "answers"), format!(r#"{{"seq":1}}{}"#, " ".repeat(1 << 20)));
        (0..8).for_each(|_| cluster.publish(0, "$JS.API.STREAM.MSG.GET.S", "answers", "", &body));
        cluster.seconds(1);
        assert_eq!(cluster.take(inbox).len(), 4);
        assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["messages"], 1);
    }
}
