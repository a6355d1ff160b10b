//! Changes a group's membership, step by step, to the peers in its assignment.
//!
//! [`convergence`] chooses the next step; this module supplies the facts and takes the step. A new
//! peer confirms a stream's snapshot in the RAFT log before it has fetched the messages that the
//! snapshot covers. Before any other peer may leave, the leader therefore asks each peer whether it
//! has those messages on disk. A consumer's leader asks the same question, so that the consumer
//! keeps a server that can deliver.
//!
//! Invariant: each migrating group is in the schedule once, at the earliest requested time.

use super::registry::{Registry, ReplicatedAsset};
use super::scale_down_marker::ScaleDownMarker;
use super::verification::Verification;
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::convergence::asset;
use crate::meta::convergence::{
    self, Asset, Kind, Member, MigrationAction, ReconcileRequest, View,
};
use crate::meta::group::{Group, peer_of};
use crate::meta::op::Op;
use cluster_raft::types::{Index, PeerId, Term};
use cluster_replication::context::LocalContext;
use cluster_replication::context::ReplicationContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::replicas::Replicas;
use cluster_replication::stream::StreamReplica;
use jetstream::shard::{AssetId, ClientId, GroupId, Level, ShardEvent};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::responses::MigrationStatus;
use jetstream_store::ScrubProgress;
use jetstream_store::error::StoreResult;
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// How soon a group is checked after something has changed.
const SOON: Time = Time::from_millis(5);
/// How often a migrating group is checked otherwise.
const INTERVAL: Time = Time::from_millis(100);
/// How often the same request to the meta leader is repeated.
const REPEAT: Time = Time::from_millis(500);
/// How long a peer's confirmation that it has the messages is valid, and how long a peer counts as
/// online after a RAFT response.
const RECENT: Time = Time::from_secs(3);
/// The prefix of the subjects on which our servers answer whether their replica is complete. Go
/// servers are asked for `HEALTHZ` or `RAFTZ` instead.
pub(crate) const CHECK_PREFIX: &str = "$JSC.STORED.";

#[derive(Default)]
struct Migration {
    due: Time,
    status: Option<MigrationStatus>,
    /// The last step that was sent to the meta leader, and when it was sent.
    requested: Option<(MigrationAction, Time)>,
    preparation: Preparation,
    verification: Verification,
}

/// Records which peers have the messages of a stream. The stream and its consumers share one
/// `Inquiry`.
#[derive(Default)]
struct Inquiry {
    asked_at: Time,
    /// When each peer last confirmed that it has the messages.
    complete: BTreeMap<PeerId, Time>,
}

/// The progress of preparing an asset to run without its log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Preparation {
    #[default]
    No,
    /// A job is writing the asset's files.
    Running,
    Done,
}

/// The groups that may have to change their peers.
#[derive(Default)]
pub(crate) struct Migrations {
    groups: BTreeMap<GroupId, Migration>,
    due: BTreeSet<(Time, GroupId)>,
    /// The inquiries, by the group of their stream.
    inquiries: BTreeMap<GroupId, Inquiry>,
    /// The groups whose preparation could not start a job. When a job ends, the next of these
    /// groups is checked immediately.
    unprepared: BTreeSet<GroupId>,
    /// The prefix of the subjects on which peers answer.
    inbox: String,
}

/// A request to check whether a replica is complete. It also serves as a `HEALTHZ` or `RAFTZ`
/// request, because a Go server ignores the fields that it does not know.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Check {
    account: String,
    stream: String,
    /// Makes the Go server list all its errors, with their types.
    details: bool,
    /// The group that `RAFTZ` reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    applied: u64,
}

impl Migrations {
    pub(crate) fn new(random: &mut Random) -> Migrations {
        Migrations { inbox: new_inbox(random), ..Migrations::default() }
    }

    pub(crate) fn subjects(&self, own: PeerId) -> [String; 2] {
        [format!("{CHECK_PREFIX}{own}"), inbox_subjects(&self.inbox)]
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(crate) fn check_soon(&mut self, id: GroupId, now: Time) {
        self.schedule(id, now + SOON);
    }

    fn schedule(&mut self, id: GroupId, at: Time) {
        let migration = self.groups.entry(id).or_default();
        let is_earlier = self.due.remove(&(migration.due, id)) && migration.due < at;
        if !is_earlier {
            migration.due = at;
        }
        self.due.insert((migration.due, id));
    }

    pub(crate) fn forget(&mut self, id: GroupId) {
        self.inquiries.remove(&id);
        self.unprepared.remove(&id);
        if let Some(migration) = self.groups.remove(&id) {
            self.due.remove(&(migration.due, id));
        }
    }

    /// Returns what the leader of a migrating group is waiting for, if this server has recorded a
    /// status.
    pub(crate) fn status(&self, id: GroupId) -> Option<&MigrationStatus> {
        self.groups.get(&id)?.status.as_ref()
    }

    /// Returns the prefix of the subjects on which peers reply.
    pub(crate) fn inbox(&self) -> &str {
        &self.inbox
    }

    /// Handles a peer's reply to a check. `source` is the part of the reply subject after the inbox
    /// prefix.
    pub(crate) fn peer_replied(
        &mut self,
        source: &str,
        payload: &[u8],
        cx: &ReplicationContext<'_>,
    ) {
        let response: Value = serde_json::from_slice(payload).unwrap_or_default();
        if let Some((id, peer)) = source.split_once('.')
            && let (Ok(id), Some(peer)) = (id.parse().map(GroupId::new), peer_of(peer))
            && let Some(inquiry) = self.inquiries.get_mut(&id)
            && let Some(raft) = cx.groups.raft(id)
        {
            if says_complete(&response, raft.log_start().index, raft.last().index) {
                inquiry.complete.insert(peer, cx.time);
            } else {
                inquiry.complete.remove(&peer);
            }
        }
    }

    /// Takes the next step of each group that is due.
    pub(crate) fn tick(
        &mut self,
        registry: &Registry,
        replicas: &mut Replicas,
        cx: &mut ReplicationContext<'_>,
    ) {
        let mut served = 0;
        while let Some((at, id)) = self.due.first().copied()
            && at <= cx.time
            && !cx.out.is_turn_over_after(served)
        {
            served += 1;
            self.due.pop_first();
            if registry.get(id).is_some_and(|it| self.migrate(id, it, replicas, cx)) {
                self.schedule(id, cx.time + INTERVAL);
            } else {
                self.forget(id);
            }
        }
    }

    /// Takes a group's next migration step. Returns whether the group must be checked again.
    fn migrate(
        &mut self,
        id: GroupId,
        replicated: &ReplicatedAsset,
        replicas: &mut Replicas,
        cx: &mut ReplicationContext<'_>,
    ) -> bool {
        let asset = &replicated.asset;
        let leads = replicated.leads;
        let assigned =
            cx.facts.assigned_group(asset).filter(|(group, _)| group.name == replicated.group);
        let Some((group, wanted)) = assigned else { return false };
        if cx.facts.assignments.is_recovering() {
            return false;
        }
        if replicas.awaits_consumers(id) {
            return true;
        }
        let Some((term, _)) = leads else {
            let removed = group.desired.iter().flat_map(|desired| &desired.removed);
            let removed: Vec<PeerId> = removed.copied().filter(|peer| !group.has(*peer)).collect();
            let peers = group.peers.clone();
            return evict(id, replicated, peers, &removed, replicas, cx);
        };

        let stream = Asset { consumer: None, ..asset.clone() };
        let stream_group = replicas.group_of(&stream, &cx.engine);
        let local = stream_group.and_then(|id| replicas.stream(id));
        let has_messages = |peer| match asset.consumer {
            None => peer == cx.facts.own || self.has_confirmed(id, peer, cx.time),
            Some(_) => local.is_none_or(|local| self.can_deliver(peer, &stream, local, cx)),
        };
        let successors: Vec<PeerId> =
            replicas.successors(id, cx).iter().map(|it| it.peer).collect();
        let step =
            self.next_step(id, asset, (group, wanted), (term, &successors), &has_messages, cx);
        if step == MigrationAction::Done {
            return false;
        }

        match (&step, stream_group) {
            (MigrationAction::Wait(..), _) if asset.consumer.is_none() => {
                self.check_peers(id, asset, &mut cx.local())
            }
            (MigrationAction::Wait("catchup", _), Some(id))
                if !self.has_just_asked(id, cx.time) =>
            {
                self.check_peers(id, &stream, &mut cx.local());
            }
            _ => {}
        }
        if let MigrationAction::Add(_) = step {
            self.groups.entry(id).or_default().preparation = Preparation::No;
        }
        let (kind, description) = self.take_step(id, replicated, step, replicas, cx);
        if let Some(migration) = self.groups.get_mut(&id) {
            migration.status = Some(MigrationStatus { description, kind });
        }
        true
    }

    fn has_just_asked(&self, stream: GroupId, now: Time) -> bool {
        self.inquiries.get(&stream).is_some_and(|it| now < it.asked_at + INTERVAL)
    }

    /// Returns whether a peer has recently confirmed that it has a stream's messages.
    fn has_confirmed(&self, stream: GroupId, peer: PeerId, now: Time) -> bool {
        let said = self.inquiries.get(&stream).and_then(|it| it.complete.get(&peer));
        said.is_some_and(|at| now < *at + RECENT)
    }

    /// Returns whether a consumer on `peer` can deliver without waiting for the stream to be copied
    /// there. `local` is this server's replica of the stream.
    fn can_deliver(
        &self,
        peer: PeerId,
        stream: &Asset,
        local: &StreamReplica,
        cx: &ReplicationContext<'_>,
    ) -> bool {
        let assigned = cx.facts.assignments.stream(&stream.account, &stream.stream);
        let Some(desired) = assigned.and_then(|it| it.assignment.group.desired.as_ref()) else {
            return true;
        };
        if desired.origin.as_ref().is_some_and(|origin| origin.peers.contains(&peer)) {
            return true;
        }
        if peer == cx.facts.own {
            return local.current_at().is_some();
        }
        // Assume that an online Go server can deliver. Its health check cannot be used, because the
        // result may depend on this same consumer.
        cx.facts.nodes.is_online_go_server(peer) || self.has_confirmed(local.id(), peer, cx.time)
    }

    fn next_step(
        &self,
        id: GroupId,
        asset: &Asset,
        (group, replicas): (&Group, usize),
        (term, successors): (Term, &[PeerId]),
        has_messages: &dyn Fn(PeerId) -> bool,
        cx: &ReplicationContext<'_>,
    ) -> MigrationAction {
        let now = cx.time;
        let stream = cx.facts.assignments.stream(&asset.account, &asset.stream);
        let (Some(raft), Some(stream)) = (cx.groups.raft(id), stream) else {
            return MigrationAction::Done;
        };

        let progress = raft.replicas();
        let of = |peer: PeerId| progress.iter().find(|replica| replica.peer == peer);
        let silence = |peer: PeerId| of(peer).map(|replica| now.saturating_sub(replica.last_seen));
        let member = |peer: &PeerId| {
            let (peer, is_own) = (*peer, *peer == cx.facts.own);
            let lag = if is_own { 0 } else { of(peer).map_or(u64::MAX, |replica| replica.lag) };
            let responds =
                cx.facts.nodes.is_online(peer) && silence(peer).is_some_and(|ago| ago < RECENT);
            Member { peer, online: is_own || responds, lag, has_messages: has_messages(peer) }
        };
        let members: Vec<Member> = raft.members().peers.iter().map(member).collect();

        let is_changing = group.desired.is_some() || group.peers.len() > replicas;
        let mut consumers: Vec<(&str, &[PeerId])> = Vec::new();
        if is_changing && asset.consumer.is_none() {
            let all = stream.consumers.iter();
            consumers.extend(all.map(|(name, found)| (name.as_str(), &*found.group.peers)));
        }

        let local = cx.engine.hosted(&asset.account, &asset.stream);
        let local = local.and_then(|local| cx.engine.stream(local));
        let is_verified = self
            .groups
            .get(&id)
            .zip(local)
            .is_some_and(|(it, local)| it.verification.has_passed(local));
        let cannot_read = |peer: PeerId| cx.facts.nodes.cannot_read(peer, &stream.assignment.group);

        let view = View {
            own: cx.facts.own,
            term: term.0,
            group,
            replicas,
            members: &members,
            successors,
            is_changing: raft.membership_change_in_progress(),
            is_adding: raft.pending_member().is_some(),
            has_snapshot: raft.log_start().index > Index(0),
            is_verified,
            cannot_read: &cannot_read,
            servers: &cx.facts.view.members,
            silence: &silence,
            kind: match asset.consumer {
                None => Kind::Stream(&consumers),
                Some(_) => Kind::Consumer(&stream.assignment.group.peers),
            },
        };

        let has_old_server =
            cx.facts.view.leader.is_some_and(|leader| cx.facts.nodes.is_old(leader))
                || cx.facts.nodes.has_old_peer(&stream.assignment.group);
        if group.desired.is_none() && has_old_server {
            return convergence::next_without_desired_state(&view);
        }

        let step = convergence::next(&view);
        let is_only_copy = asset.consumer.is_none() && group.peers == [cx.facts.own];
        if is_only_copy && !is_verified && assigns_go_server(&step, cx.facts) {
            return MigrationAction::Verify;
        }
        step
    }

    /// Takes a migration step. Returns the type and the description of the group's resulting
    /// migration status.
    fn take_step(
        &mut self,
        id: GroupId,
        group: &ReplicatedAsset,
        step: MigrationAction,
        replicas: &mut Replicas,
        cx: &mut ReplicationContext<'_>,
    ) -> (&'static str, String) {
        // RAFT refuses a change while another is under way; the next check tries again.
        match step {
            MigrationAction::Done => ("", String::new()),
            MigrationAction::Wait(kind, text) => (kind, text),
            MigrationAction::Snapshot => {
                replicas.compact(id, cx);
                ("snapshot", "installing snapshot".to_owned())
            }
            MigrationAction::Verify => {
                if let AssetId::Stream(stream) = group.local {
                    self.groups.entry(id).or_default().verification.read_next(
                        id,
                        stream,
                        &mut cx.local(),
                    );
                }
                ("catchup", "verifying the messages of the remaining peer".to_owned())
            }
            MigrationAction::Add(peer) => {
                cx.with_raft(id, |raft, time, effects| raft.add_peer(peer, time, effects));
                ("membership", format!("adding peer {}", cx.facts.nodes.name(peer)))
            }
            MigrationAction::Remove(peer) => {
                cx.with_raft(id, |raft, time, effects| raft.remove_peer(peer, time, effects));
                ("membership", format!("removing peer {}", cx.facts.nodes.name(peer)))
            }
            MigrationAction::StepDown(to) => {
                replicas.hand_over(id, to, cx);
                ("membership", "stepping down before removing ourselves".to_owned())
            }
            MigrationAction::Ask(_) | MigrationAction::Finish(_)
                if !self.is_durable_without_log(id, group, &step, &mut cx.local()) =>
            {
                ("snapshot", "waiting to flush stream before finalizing R1 assignment".to_owned())
            }
            MigrationAction::Ask(_) | MigrationAction::Finish(_) => {
                ("meta", self.request_step(id, &group.asset, step, cx).to_owned())
            }
        }
    }

    /// Prepares an asset for a step that leaves this server as the only peer, because that step
    /// deletes the log. Returns whether the step may proceed.
    fn is_durable_without_log(
        &mut self,
        id: GroupId,
        group: &ReplicatedAsset,
        step: &MigrationAction,
        cx: &mut LocalContext<'_>,
    ) -> bool {
        let ends_alone = match step {
            MigrationAction::Ask(request) => {
                request.matches && request.meta_peers == Some(vec![cx.facts.own])
            }
            MigrationAction::Finish(peers) => *peers == [cx.facts.own],
            _ => false,
        };
        if !ends_alone {
            return true;
        }

        let Some(migration) = self.groups.get_mut(&id) else { return false };
        if migration.preparation != Preparation::No {
            return migration.preparation == Preparation::Done;
        }

        let file = ScaleDownMarker::of(&group.asset, &cx.engine);
        let log = group.group.clone();
        let has_task = match group.local {
            AssetId::Consumer(consumer) => cx
                .with_stream(consumer, |it, cx| {
                    it.save_consumer(consumer, id, move || file.write(&log), cx)
                })
                .unwrap_or(false),
            AssetId::Stream(stream) => cx
                .with_stream(stream, |it, cx| {
                    it.spawn_job(move |_| Some(ShardEvent::Saved(id, file.write(&log).is_ok())), cx)
                })
                .unwrap_or(false),
        };

        if has_task {
            migration.preparation = Preparation::Running;
            self.unprepared.remove(&id);
        } else {
            self.unprepared.insert(id);
        }
        false
    }

    /// Handles the end of a job started by [`Migrations::is_durable_without_log`]. After a failure
    /// the next check tries again.
    pub(crate) fn end_preparing(&mut self, id: GroupId, is_saved: bool, now: Time) {
        if let Some(next) = self.unprepared.pop_first() {
            self.schedule(next, now);
        }
        let migration = self.groups.get_mut(&id);
        if let Some(migration) = migration.filter(|it| it.preparation == Preparation::Running) {
            migration.preparation = if is_saved { Preparation::Done } else { Preparation::No };
            if is_saved {
                self.check_soon(id, now);
            }
        }
    }

    /// Handles the end of a [`Verification`] job. The next read waits as long as the job took, or
    /// until the next regular check, so that the stream can use its store in between.
    pub(crate) fn end_verifying(
        &mut self,
        id: GroupId,
        outcome: StoreResult<Option<ScrubProgress>>,
        now: Time,
    ) {
        if let Some(since) =
            self.groups.get_mut(&id).and_then(|it| it.verification.end_read(outcome))
        {
            self.schedule(id, now + SOON.max(now.saturating_sub(since)));
        }
    }

    /// Sends a step to the meta leader, unless the same step was sent recently. Returns the
    /// description for the migration status.
    fn request_step(
        &mut self,
        id: GroupId,
        asset: &Asset,
        step: MigrationAction,
        cx: &mut ReplicationContext<'_>,
    ) -> &'static str {
        let status = match &step {
            MigrationAction::Ask(ReconcileRequest { scale_down_peers: Some(_), .. }) => {
                "selecting peers to scale down to"
            }
            MigrationAction::Ask(ReconcileRequest { meta_peers: None, .. }) => {
                "requesting desired state from meta leader"
            }
            _ => "waiting for peer set to settle",
        };

        let Some(migration) = self.groups.get_mut(&id) else { return status };
        if migration
            .requested
            .as_ref()
            .is_some_and(|(last, at)| *last == step && cx.time < *at + REPEAT)
        {
            return status;
        }

        migration.requested = Some((step.clone(), cx.time));
        match step {
            MigrationAction::Ask(request) => {
                let kind = if asset.consumer.is_some() { "CONSUMER" } else { "STREAM" };
                let subject = format!("$SYS.JSC.{kind}.ASSIGNMENT.RECONCILE");
                cx.out.send_system(&subject, &request.encode(asset));
            }
            MigrationAction::Finish(peers) => finish_move(asset, peers, cx),
            _ => {}
        }
        status
    }

    /// Asks the other members of a stream's group whether they have its messages.
    fn check_peers(&mut self, id: GroupId, asset: &Asset, cx: &mut LocalContext<'_>) {
        let Some(raft) = cx.groups.raft(id) else { return };
        let system = &cx.facts.settings.system_account;
        self.inquiries.entry(id).or_default().asked_at = cx.time;

        let (account, stream) = (asset.account.clone(), asset.stream.clone());
        let applied = raft.log_start().index.0;
        // For a stream with one replica, ask Go servers for `RAFTZ` instead of `HEALTHZ`. A Go
        // server reports every such stream as healthy, even while the stream is catching up.
        let single = cx.facts.assigned_group(asset).filter(|(_, replicas)| *replicas == 1);
        let group = single.map(|(group, _)| group.name.clone());
        let endpoint = if group.is_some() { "RAFTZ" } else { "HEALTHZ" };
        let body = json!(Check { account, stream, details: true, group, applied }).to_string();

        for peer in raft.members().peers.iter().filter(|peer| **peer != cx.facts.own) {
            let subject = match cx.facts.nodes.get(*peer).filter(|node| node.is_go()) {
                Some(node) => format!("$SYS.REQ.SERVER.{}.{endpoint}", node.server_id),
                None => format!("{CHECK_PREFIX}{peer}"),
            };
            let reply = format!("{}{}.{peer}", self.inbox, id.get());
            cx.out.send(
                system,
                ClientId::API,
                Outgoing::request(&subject, &reply, body.as_bytes()),
            );
        }
    }

    /// Panics if the state is inconsistent.
    pub(crate) fn check_invariants(&self, registry: &Registry) {
        assert_eq!(self.due.len(), self.groups.len(), "each migration is scheduled once");
        for (id, migration) in &self.groups {
            assert!(self.due.contains(&(migration.due, *id)), "{id:?} is never checked again");
            assert!(
                migration.status.is_none() || registry.get(*id).is_some(),
                "{id:?} migrates, but was left"
            );
        }
        assert!(
            self.unprepared.iter().all(|id| self.groups.contains_key(id)),
            "only a migration prepares"
        );
        assert!(
            self.inquiries
                .keys()
                .all(|id| registry.get(*id).is_some_and(|it| it.asset.consumer.is_none())),
            "only the peers of a running stream are asked"
        );
    }
}

/// Returns whether a step assigns the asset to a Go server, in which case the leader must verify
/// its copy first. A Go server does not tell a corrupt replica which messages it still has to
/// fetch. If the corruption were found only during the copy, both servers would wait for each
/// other.
fn assigns_go_server(step: &MigrationAction, facts: &ClusterFacts) -> bool {
    let MigrationAction::Ask(ReconcileRequest { meta_peers: Some(peers), .. }) = step else {
        return false;
    };
    peers.iter().any(|peer| *peer != facts.own && facts.nodes.is_online_go_server(*peer))
}

/// Returns whether a peer's reply shows that the peer has the messages of the leader's snapshot.
/// The leader's log holds the entries after `snapshot` up to `last`.
fn says_complete(response: &Value, snapshot: Index, last: Index) -> bool {
    fn first(object: &Value) -> Option<&Value> {
        object.as_object()?.values().next()
    }
    let Some(data) = response.get("data") else { return false };
    // Ignore errors about consumers. The Go server also checks the consumers of a healthy stream,
    // including consumers on other servers, which it then fails to find.
    if let Some(errors) = data.get("errors").and_then(Value::as_array).filter(|it| !it.is_empty()) {
        return errors.iter().all(|error| error.get("type").is_some_and(|it| it == "CONSUMER"));
    }
    if let Some(status) = data.get("status") {
        return status == "ok";
    }
    // `RAFTZ` lists groups by account. A Go server counts a snapshot as applied before it has
    // fetched the messages, and pauses its group while it fetches them.
    first(data).and_then(first).is_some_and(|group| {
        let applied = Index(group.get("applied").and_then(Value::as_u64).unwrap_or(0));
        group.get("paused").is_none_or(|paused| paused == false)
            && (applied > snapshot || applied == last)
    })
}

/// Ends a move as version 2.14 does: the group's leader proposes the final assignment itself.
fn finish_move(asset: &Asset, peers: Vec<PeerId>, cx: &mut ReplicationContext<'_>) {
    let Some((old, _)) = cx.facts.assigned_group(asset) else { return };
    let cluster = cx.facts.settings.cluster.clone();
    let group = Group { peers, cluster, preferred: None, ..old.clone() };
    let Some(stream) = cx.facts.assignments.stream(&asset.account, &asset.stream) else {
        return;
    };

    let op = match asset.consumer.as_ref().and_then(|name| stream.consumers.get(name)) {
        Some(consumer) => Op::AssignConsumer(ConsumerAssignment {
            group,
            reply: String::new(),
            state: None,
            ..(**consumer).clone()
        }),
        None => Op::UpdateStream(stream.assignment.with_group(group)),
    };
    cx.forward_proposal(&op);
}

/// Evicts peers that an operator has removed, from a group that cannot elect a leader while it
/// counts the removed peers. `peers` lists the peers that remain assigned. Returns whether the
/// group must be checked again.
fn evict(
    id: GroupId,
    group: &ReplicatedAsset,
    peers: Vec<PeerId>,
    removed: &[PeerId],
    replicas: &mut Replicas,
    cx: &mut ReplicationContext<'_>,
) -> bool {
    let Some(raft) = cx.groups.raft(id) else { return false };
    if !peers.contains(&cx.facts.own) || !removed.iter().any(|peer| raft.may_be_member(*peer)) {
        return false;
    }
    if cx.facts.view.leader.is_none() {
        return true;
    }

    // Let a joining peer with an empty log campaign only if the peer that had the data is removed.
    // Otherwise it could win against that peer, which has the data but may have an empty log too.
    if let Some(source) = group.source.filter(|peer| removed.contains(peer))
        && cx.with_raft(id, |raft, time, _| raft.stop_joining(time)) == Some(true)
    {
        replicas.record_lost_source(id, source, cx);
    }

    let evicted = cx.with_raft(id, |raft, time, effects| {
        // Set the peers here, because the assignment change may still be queued.
        raft.assign(peers, time, effects);
        raft.record_dropped(removed);
        raft.evict(removed, time, effects).inspect(|_| raft.campaign(time))
    });
    if let Some(Ok(evicted)) = evicted {
        let asset = &group.asset;
        let names = cx.facts.nodes.names(&evicted);
        cx.out.log(Level::Info, &format!("JetStream cluster evicted peers [{names}] for {asset}"));
    }
    true
}

/// Returns whether a server is a Go server of version 2.15 or later.
pub(crate) fn is_new_go_server(peer: PeerId, facts: &ClusterFacts) -> bool {
    peer != facts.own && facts.nodes.is_go(peer) && !facts.nodes.is_old(peer)
}

/// Replies to a leader's check, if the local replica is complete.
pub(crate) fn reply_to_check(
    message: &Incoming,
    replicas: &mut Replicas,
    cx: &mut ReplicationContext<'_>,
) {
    let check: Check = serde_json::from_slice(&message.payload).unwrap_or_default();
    let stream = asset(&check.account, &check.stream, None);
    if replicas.complete_state(&stream, Index(check.applied.max(1)), cx).is_some() {
        cx.local().send_response(&message.reply, br#"{"data":{"status":"ok"}}"#);
    }
}

/// Returns a new prefix for the subjects on which other servers reply to a shard's questions.
pub(crate) fn new_inbox(random: &mut Random) -> String {
    let mut inbox = "$JSC.R.".to_owned();
    random.append_name(8, &mut inbox);
    inbox + "."
}

/// Returns the wildcard subject that matches the replies to an inbox from [`new_inbox`].
pub(crate) fn inbox_subjects(inbox: &str) -> String {
    format!("{inbox}*.*")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the leader of a single replica that moved to a Go server transferred
    /// leadership while that server was still fetching messages. The Go server did not campaign,
    /// and could not fetch without a leader.
    #[test]
    fn go_server_that_is_still_fetching_messages_does_not_count_as_caught_up() {
        let raftz = |fields: &str| {
            let group =
                format!(r#"{{"id":"rPnJoNnj","state":"FOLLOWER","size":2,{fields},"pindex":24}}"#);
            format!(r#"{{"server":{{"name":"S4"}},"data":{{"A":{{"S-R1F-AsPHRC0c":{group}}}}}}}"#)
        };
        for (response, is_complete) in [
            (raftz(r#""paused":true,"committed":1,"applied":1"#), false),
            (raftz(r#""paused":true,"committed":9,"applied":9"#), false),
            (raftz(r#""committed":1,"applied":1"#), false),
            (raftz(r#""committed":24,"applied":23"#), true),
            (r#"{"data":{}}"#.to_owned(), false),
            (r#"{"data":{"status":"unavailable","status_code":503}}"#.to_owned(), false),
            (r#"{"data":{"status":"ok"}}"#.to_owned(), true),
        ] {
            let parsed = serde_json::from_str(&response).expect("JSON");
            assert_eq!(says_complete(&parsed, Index(1), Index(24)), is_complete, "{response}");
        }
    }

    /// Regression test: a move to Go servers stalled for as long as the stream had a consumer with
    /// one replica.
    #[test]
    fn go_server_with_only_consumer_health_errors_counts_as_caught_up() {
        for (types, is_complete) in [
            (&["CONSUMER", "CONSUMER"][..], true),
            (&["STREAM"], false),
            (&["JETSTREAM", "CONSUMER"], false),
            (&[], false),
        ] {
            let errors: Vec<_> = types.iter().map(|kind| json!({ "type": kind })).collect();
            let response = json!({ "data": { "status": "error", "errors": errors } });
            assert_eq!(says_complete(&response, Index(1), Index(24)), is_complete, "{types:?}");
        }
    }

    #[test]
    fn migration_check_is_scheduled_once_per_group_at_the_earliest_time() {
        let (mut migrations, id) = (Migrations::new(&mut Random::new(1)), GroupId::new(1));
        migrations.schedule(id, INTERVAL);
        migrations.check_soon(id, Time::ZERO);
        migrations.schedule(id, INTERVAL);
        assert_eq!((migrations.deadline(), migrations.due.len()), (Some(SOON), 1));
        migrations.forget(id);
        assert_eq!(migrations.deadline(), None);
    }
}
