//! The meta group on this server: its log, the resulting assignments, and start-up.
//!
//! After a start the assignments are *recovering*: the log may be out of date, so nothing is created or removed
//! until a leader has confirmed it. If no leader shows up, the server runs the assets whose files agree with its
//! last snapshot, so that streams with their own quorum go on.

pub(crate) mod foreign_cluster;
pub(crate) mod leader_queue;
pub(crate) mod legacy_leaders;
pub(crate) mod membership;
pub(crate) mod reconcile;
pub(crate) mod results;

use super::control::Origin;
use super::groups::job::Opening;
use super::groups::{GroupEvent, Groups};
use super::{ClusterContext, ClusterState, ServerShard};
use crate::meta::op::Op;
use crate::meta::{Assignments, Malformed};
use crate::raft::storage::LogOptions;
use crate::raft::types::{EntryKind, Index, PeerId, Record, Term};
use crate::raft::{Config, Time};
use bytes::Bytes;
use jetstream::api::error::ErrorKind;
use jetstream::api::responses::{EmptyBody, Response};
use jetstream::api::subjects::Call;
use jetstream::config::StorageType;
use jetstream::metadata::Metadata;
use jetstream::shard::{GroupId, Level, Target};
use jetstream::util::time::Timestamp;
use std::collections::VecDeque;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The name of the meta group.
pub(super) const NAME: &str = "_meta_";
/// The subjects on which other servers report to the meta leader.
const LEADER_SUBJECTS: &str = "$SYS.JSC.*.ASSIGNMENT.*";
/// A server that has seen no meta leader for this long starts from its last snapshot.
const START_WITHOUT_LEADER: Time = Time::from_secs(5);
/// Requests are refused for lack of a leader only after the server has run this long.
const LEADERLESS_AFTER: Time = Time::from_secs(10);
/// How long after a change a snapshot is taken, for a few assignments and for very many.
const SNAPSHOT_DELAY: (Time, Time) = (Time::from_secs(2), Time::from_secs(60));
/// What each byte of the last snapshot adds to that delay.
const SNAPSHOT_DELAY_PER_BYTE: Time = Time::from_micros(100);

/// How long the log of the meta group must be before a snapshot replaces it. One threshold that is passed is enough;
/// without any, a snapshot follows soon after every change. A shutdown always takes one.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetaCompaction {
    /// `meta_compact`: entries in the log; 0 for no such threshold.
    pub entries: u64,
    /// `meta_compact_size`: bytes of the log; 0 for no such threshold.
    pub bytes: u64,
}

impl MetaCompaction {
    fn is_due(self, entries: u64, bytes: u64) -> bool {
        (self.entries == 0 && self.bytes == 0)
            || (self.entries > 0 && entries > self.entries)
            || (self.bytes > 0 && bytes > self.bytes)
    }
}

impl ServerShard {
    /// Sets the thresholds of the meta log after a reload, on the meta shard. A single server has no such log.
    pub fn set_meta_compaction(&mut self, thresholds: MetaCompaction) {
        if let Some(cluster) = &mut self.cluster {
            cluster.settings.meta_compaction = thresholds;
            cluster.meta.snapshot_due = Some(Time::ZERO);
        }
    }
}

/// The meta group as this server sees it. A stream shard uses only `assignments` and `is_starting`.
pub(super) struct Meta {
    /// The id of its RAFT group; on a stream shard 0, which no group has.
    pub id: GroupId,
    assignments: Assignments,
    /// The last entry in the snapshot that a task encodes.
    encoding: Option<Index>,
    /// The assignments with the proposals in flight; only the leader has them.
    proposed: Option<Assignments>,
    /// The log entries of those proposals.
    in_flight: VecDeque<Index>,
    /// A forwarded proposal was applied to `proposed` out of order.
    is_proposed_stale: bool,
    /// The term in which this server leads.
    pub leads: Option<Term>,
    pub leader: Option<PeerId>,
    /// When this server last became the leader.
    pub leader_since: Option<Timestamp>,
    /// When the log was opened.
    opened: Option<Time>,
    /// The entry of the current leader that ends the recovery when it is applied.
    recovered_at: Option<(Term, Index)>,
    has_started_alone: bool,
    /// This server has been a member since its recovery.
    is_member: bool,
    snapshot_due: Option<Time>,
    snapshot_bytes: usize,
    /// The asset that is being started was assigned before this server started.
    pub is_starting: bool,
    /// The error that stopped this server from applying meta entries.
    pub failure: Option<String>,
}

impl Default for Meta {
    fn default() -> Meta {
        Meta {
            encoding: None,
            id: GroupId::default(),
            assignments: Assignments::recovering(),
            proposed: None,
            in_flight: VecDeque::new(),
            is_proposed_stale: false,
            leads: None,
            leader: None,
            leader_since: None,
            opened: None,
            recovered_at: None,
            has_started_alone: false,
            is_member: false,
            snapshot_due: None,
            snapshot_bytes: 0,
            is_starting: false,
            failure: None,
        }
    }
}

impl Meta {
    /// For a stream shard, which keeps its copy of the assignments current.
    pub fn assignments_mut(&mut self) -> &mut Assignments {
        &mut self.assignments
    }

    /// The committed assignments.
    pub fn assignments(&self) -> &Assignments {
        &self.assignments
    }

    /// The assignments including proposals in flight. New requests are validated against these.
    pub fn planned(&self) -> &Assignments {
        self.proposed.as_ref().unwrap_or(&self.assignments)
    }

    /// The entries that this leader has proposed and not applied yet.
    pub fn in_flight(&self) -> &VecDeque<Index> {
        &self.in_flight
    }

    /// Whether there is no leader although the server has run for a while.
    pub fn is_leaderless(&self, now: Time) -> bool {
        self.leader.is_none() && self.opened.is_some_and(|opened| opened + LEADERLESS_AFTER < now)
    }

    fn record_change(&mut self, now: Time) {
        let bytes = u32::try_from(self.snapshot_bytes).unwrap_or(u32::MAX);
        let delay = (SNAPSHOT_DELAY_PER_BYTE * bytes).clamp(SNAPSHOT_DELAY.0, SNAPSHOT_DELAY.1);
        self.snapshot_due.get_or_insert(now + delay);
    }
}

impl ClusterState {
    /// Opens the meta group, and forgets all assignments until its log is replayed.
    pub(super) fn start_meta(&mut self, cx: &mut ClusterContext<'_>) {
        let id = cx.engine.next_id(GroupId::new);
        let options = LogOptions {
            disk: cx.engine.disk().clone(),
            dir: self.logs_dir(cx).join(NAME),
            group: NAME.to_owned(),
            storage: StorageType::File,
            keys: cx.engine.settings().keys.clone(),
            metadata: Metadata::default(),
            secrets: cx.engine.files().secrets().clone(),
            bootstrap: Some(self.settings.first_members(self.own)),
            // An empty directory may be a new server or a lost disk.
            was_member: true,
        };
        let mut config = Config::new(self.own, xxh64(NAME.as_bytes(), 0), self.random.next());
        config.parameters = self.settings.raft.clone();
        config.managed = false;
        self.groups.open(id, config, Opening::new(id, options, cx.now));
        self.meta = Meta { id, ..Meta::default() };
    }

    /// Proposes a change to the assignments. On a follower it does nothing, and the client gets no reply.
    pub(super) fn propose(&mut self, op: Op, cx: &mut ClusterContext<'_>) {
        self.propose_ops(vec![op], cx);
    }

    /// Proposes changes that are applied in this order.
    pub(super) fn propose_ops(&mut self, mut ops: Vec<Op>, cx: &mut ClusterContext<'_>) {
        let (Some(term), id) = (self.meta.leads, self.meta.id) else { return };
        ops.iter_mut().for_each(|op| op.date_desired_state(cx.now.to_date_time()));
        let last = |groups: &Groups| groups.raft(id).map_or(0, |raft| raft.last().index.0);
        let before = last(&self.groups);
        let encoded = match ops.iter().map(|op| op.encode_checked().map(Bytes::from)).collect() {
            Ok(encoded) => encoded,
            Err(error) => return self.refuse_proposal(&ops, &error, cx),
        };
        if ops.is_empty() || self.groups.propose(id, term, encoded, cx.time, cx.out).is_err() {
            return;
        }
        let meta = &mut self.meta;
        meta.in_flight.extend((before + 1..=last(&self.groups)).map(Index));
        let planned = meta.proposed.get_or_insert_with(|| meta.assignments.clone());
        for op in ops {
            planned.apply(op);
        }
    }

    /// Reports operations that validation has let through although servers could not apply them.
    fn refuse_proposal(&self, ops: &[Op], error: &Malformed, cx: &mut ClusterContext<'_>) {
        cx.out.log(
            Level::Error,
            &format!("JetStream cluster refused an invalid assignment: {error}"),
        );
        for (subject, reply) in ops.iter().map(Op::request) {
            let kind = Call::parse(subject).unwrap_or(Call::System).response_type();
            let error = Some(ErrorKind::StreamAssignment.with(error));
            let response = Response { kind, error, body: EmptyBody {} };
            self.send_response(&reply.to_owned().into(), &response.to_json(), cx);
        }
    }

    /// Sends a change to the meta leader to propose. The proposal is lost if the leader changes.
    pub(super) fn forward_proposal(&mut self, op: Op, cx: &mut ClusterContext<'_>) {
        if self.meta.leads.is_some() {
            return self.propose(op, cx);
        }
        cx.out.send_system(&format!("$NRG.P.{NAME}"), &op.encode());
    }

    pub(super) fn events(&mut self, id: GroupId, events: GroupEvent, cx: &mut ClusterContext<'_>) {
        if id == self.meta.id {
            return self.on_meta_event(events, cx);
        }
        if self.consumers.contains_key(&id) {
            self.on_consumer_event(id, events.clone(), cx);
        } else {
            self.on_stream_event(id, events.clone(), cx);
        }
        self.on_asset_event(id, &events, cx);
    }

    fn on_meta_event(&mut self, events: GroupEvent, cx: &mut ClusterContext<'_>) {
        let id = self.meta.id;
        match events {
            GroupEvent::Opened(snapshot) => {
                self.meta.opened = Some(cx.time);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot.data, cx);
                }
                self.meta_opened(cx);
            }
            GroupEvent::Restore(snapshot) => {
                self.restore(&snapshot.data, cx);
                self.groups.applied(id, cx.time, cx.out);
                // The snapshot may have replaced the entry that removed this server.
                if self.meta.is_member && !snapshot.peers.peers.contains(&self.own) {
                    self.removed_from_cluster(cx);
                }
            }
            GroupEvent::Leads(term) => {
                (self.meta.leads, self.meta.leader) = (Some(term), Some(self.own));
                self.meta.leader_since = Some(cx.now);
                cx.out.log(Level::Info, "Self is new JetStream cluster metadata leader");
                let system = &self.settings.system_account;
                cx.out.subscribe(system, id.client(), LEADER_SUBJECTS, None, Target::Cluster);
                cx.out.send_system("$SYS.REQ.SERVER.PING", b"");
                self.check_recovered(cx);
                self.advise_meta_leader(cx);
                self.heal_streams(None, cx);
            }
            GroupEvent::Follows => self.stop_leading_meta(cx),
            GroupEvent::Leader(leader) => {
                self.meta.leader = leader;
                let text = match leader.map(|leader| (leader, self.nodes.get(leader))) {
                    Some((leader, _)) if leader == self.own => return,
                    Some((_, Some(node))) => {
                        format!("new metadata leader: {}/{}", node.name, node.cluster)
                    }
                    Some((_, None)) => "new remote metadata leader".to_owned(),
                    None => "no metadata leader".to_owned(),
                };
                cx.out.log(Level::Info, &format!("JetStream cluster {text}"));
            }
            // The removal is handled when its entry is applied.
            GroupEvent::Removed => {}
            GroupEvent::Failed(error) => self.fail_meta(error, cx),
        }
    }

    pub(super) fn stop_leading_meta(&mut self, cx: &mut ClusterContext<'_>) {
        self.meta.leads = None;
        self.meta.proposed = None;
        self.meta.in_flight.clear();
        self.drop_leader_tasks();
        cx.out.unsubscribe(&self.settings.system_account, LEADER_SUBJECTS, Target::Cluster);
    }

    /// Stops applying meta entries: later ones may build on the one that failed.
    fn fail_meta(&mut self, error: String, cx: &mut ClusterContext<'_>) {
        let text = format!("JetStream cluster meta group critical write error: {error}");
        cx.out.log(Level::Error, &text);
        self.meta.failure.get_or_insert(error);
        self.stop_leading_meta(cx);
        self.withdraw(self.meta.id, cx);
    }

    /// Restores the assignments from a snapshot. An unreadable snapshot fails the meta group and removes no assets.
    fn restore(&mut self, snapshot: &[u8], cx: &mut ClusterContext<'_>) {
        self.meta.snapshot_bytes = snapshot.len();
        match self.meta.assignments.restore(snapshot) {
            Ok(changes) => self.distribute(&changes, Origin::Log, cx),
            Err(error) => {
                let text = format!("Error applying JetStream cluster entries: {error}");
                cx.out.log(Level::Error, &text);
                self.fail_meta(error.to_string(), cx);
            }
        }
    }

    /// Applies a group's committed record. Returns whether all of it was applied.
    pub(super) fn apply(
        &mut self,
        id: GroupId,
        record: &Arc<Record>,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if id == self.meta.id {
            self.apply_meta(record, cx);
            return true;
        }
        if self.consumers.contains_key(&id) {
            return self.apply_to_consumer(id, record, cx);
        }
        self.apply_to_stream(id, record, 0, cx)
    }

    fn apply_meta(&mut self, record: &Arc<Record>, cx: &mut ClusterContext<'_>) {
        if self.meta.failure.is_some() {
            return;
        }
        let index = record.entry.position().index;
        let is_own = self.meta.in_flight.front() == Some(&index);
        if is_own {
            self.meta.in_flight.pop_front();
        }
        for entry in &record.entry.entries {
            let peer = <[u8; 8]>::try_from(&*entry.data).ok().map(PeerId);
            match (entry.kind, peer) {
                (EntryKind::Normal, _) => match Op::decode(&entry.data) {
                    Ok(op) if op.is_nameless() => {
                        let text =
                            "JetStream cluster skipped a stream assignment without a configuration";
                        cx.out.log(Level::Warn, text);
                    }
                    Ok(op) => {
                        if is_own {
                            Self::audit_deletion(&op, cx);
                        }
                        self.apply_op(op, is_own, cx);
                    }
                    Err(error) => return self.fail_meta(error.to_string(), cx),
                },
                _ if self.meta.assignments.is_recovering() => {}
                (EntryKind::AddPeer, Some(peer)) => self.server_added(peer, cx),
                (EntryKind::RemovePeer, Some(peer)) => {
                    self.server_removed(peer, cx);
                    if peer == self.own {
                        return self.removed_from_cluster(cx);
                    }
                }
                _ => {}
            }
        }
        if self.meta.in_flight.is_empty() && std::mem::take(&mut self.meta.is_proposed_stale) {
            self.meta.proposed = None;
        }
        self.meta.record_change(cx.time);
    }

    fn apply_op(&mut self, op: Op, is_own: bool, cx: &ClusterContext<'_>) {
        if let Some(planned) = self.meta.proposed.as_mut().filter(|_| !is_own) {
            planned.apply(op.clone());
            self.meta.is_proposed_stale |= !self.meta.in_flight.is_empty();
        }
        let changes = self.meta.assignments.apply(op);
        self.distribute(&changes, Origin::Log, cx);
    }

    /// Ends the recovery once this server has applied an entry of the current leader's own term: everything that
    /// was ever committed comes before it. The leader's commit index alone proves nothing; it lags after an
    /// election.
    pub(super) fn check_recovered(&mut self, cx: &mut ClusterContext<'_>) {
        let meta = &mut self.meta;
        if !meta.assignments.is_recovering() || meta.failure.is_some() {
            return;
        }
        let (Some(opened), Some(raft)) = (meta.opened, self.groups.raft(meta.id)) else { return };
        let (term, last) = (raft.hard_state().term, raft.last());
        if meta.leader.is_some() && last.term == term && raft.current(cx.time) {
            meta.recovered_at = meta.recovered_at.filter(|(of, _)| *of == term);
            let (_, index) = *meta.recovered_at.get_or_insert((term, last.index));
            if raft.progress().1 >= index {
                let changes = meta.assignments.recovered(self.since);
                self.distribute(&changes, Origin::Recovery, cx);
                return self.start_orphan_check(cx);
            }
        }
        if meta.leader.is_none()
            && opened + START_WITHOUT_LEADER <= cx.time
            && !std::mem::replace(&mut meta.has_started_alone, true)
        {
            let changes: Vec<_> =
                meta.assignments.all().flat_map(|stream| stream.as_changes()).collect();
            self.distribute(&changes, Origin::Unconfirmed, cx);
        }
    }

    /// Replaces the log by a snapshot, if that is due.
    pub(super) fn tick_meta(&mut self, cx: &mut ClusterContext<'_>) {
        if !self.meta.is_member && !self.meta.assignments.is_recovering() {
            let members = self.groups.raft(self.meta.id).map(|raft| raft.committed_members().peers);
            self.meta.is_member = members.is_some_and(|members| members.contains(&self.own));
        }
        if self.meta.snapshot_due.take_if(|due| *due <= cx.time).is_some()
            && self.is_meta_log_long()
            && let Some(applied) = self.meta_snapshot_index()
        {
            if self.meta.encoding.is_some() {
                return self.meta.record_change(cx.time);
            }
            self.meta.encoding = Some(applied);
            let (account, all) =
                (self.settings.system_account.clone(), self.meta.assignments.clone());
            cx.services().spawn_encode(account, self.meta.id, move || all.snapshot());
        }
    }

    fn is_meta_log_long(&self) -> bool {
        let (raft, log) = (self.groups.raft(self.meta.id), self.groups.log(self.meta.id));
        let entries =
            raft.map_or(0, |raft| raft.last().index.0.saturating_sub(raft.log_start().index.0));
        self.settings.meta_compaction.is_due(entries, log.map_or(0, |log| log.state().bytes))
    }

    /// The last entry that a snapshot would replace now; `None` if there is none.
    fn meta_snapshot_index(&self) -> Option<Index> {
        let raft = self.groups.raft(self.meta.id).filter(|_| self.meta.failure.is_none())?;
        Some(raft.progress().1).filter(|applied| *applied > raft.log_start().index)
    }

    /// Takes a snapshot at once, which takes long with many assignments.
    pub(super) fn snapshot_meta(&mut self, cx: &mut ClusterContext<'_>) {
        if let Some(applied) = self.meta_snapshot_index() {
            self.install_meta_snapshot(applied, self.meta.assignments.snapshot(), cx);
        }
    }

    /// Installs the snapshot that a task has encoded.
    pub(super) fn meta_encoded(&mut self, data: Vec<u8>, cx: &mut ClusterContext<'_>) {
        if let Some(index) = self.meta.encoding.take() {
            self.install_meta_snapshot(index, data, cx);
        }
    }

    fn install_meta_snapshot(&mut self, index: Index, data: Vec<u8>, cx: &mut ClusterContext<'_>) {
        self.meta.snapshot_bytes = data.len();
        self.install_snapshot(self.meta.id, index, data.into(), cx);
    }
}
