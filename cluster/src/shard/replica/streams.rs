//! Replicated streams.
//!
//! Each has a RAFT group, which orders its changes. The group's leader serves publishers; every replica applies the
//! committed entries. Once entries are durable in the stream's own files, a snapshot replaces them in the log.

use super::apply::Progress;
use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::raft::Config;
use crate::raft::storage::LogOptions;
use crate::raft::types::{Entry, EntryKind, PeerId, PeerState, Term};
use crate::shard::groups::GroupEvent;
use crate::shard::groups::job::Opening;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::metadata::Metadata;
use jetstream::shard::{GroupId, Level, StreamEntry, StreamId};
use std::path::PathBuf;
use xxhash_rust::xxh64::xxh64;

/// This server's replica of a stream, keyed by group id.
pub(crate) struct StreamReplica {
    /// The stream's id in the engine.
    pub stream: StreamId,
    pub account: String,
    pub name: String,
    /// The name of its group.
    pub group: String,
    /// The subject on which replicas ask the leader for a catch-up.
    pub sync: String,
    pub leads: Option<Term>,
    pub leader: Option<PeerId>,
    pub progress: Progress,
    /// The error that stopped this replica from applying entries.
    pub failure: Option<String>,
}

impl StreamReplica {
    /// The stream's name in log messages.
    pub fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }
}

impl ClusterState {
    /// Opens the group of a stream or consumer; returns the group id.
    pub(crate) fn open_group(
        &mut self,
        group: &Group,
        labels: &[(&str, &str)],
        cx: &mut ClusterContext<'_>,
    ) -> GroupId {
        let id = cx.engine.next_id(GroupId::new);
        let mut metadata = Metadata::default();
        for (key, value) in labels {
            metadata.insert(key, value);
        }
        let members = u32::try_from(group.peers.len()).unwrap_or(u32::MAX);
        let options = LogOptions {
            disk: cx.engine.disk().clone(),
            dir: self.group_dir(&group.name, cx),
            group: group.name.clone(),
            storage: group.storage,
            keys: cx.engine.settings().keys.clone(),
            metadata,
            secrets: cx.engine.files().secrets().clone(),
            bootstrap: Some(PeerState::expecting(members, &group.peers)),
            was_member: self.meta.is_starting,
        };
        let hash = xxh64(group.name.as_bytes(), 0);
        let mut config = Config::new(self.own, hash, self.random.next());
        config.parameters = self.settings.raft.clone();
        config.assigned.clone_from(&group.peers);
        config.initializing = !self.meta.is_starting;
        // The preferred peer may have the only copy of the data in its store, and an empty log like everybody else.
        // After a restart the assignment may be old: wait for that peer only if it still belongs to the group.
        let can_wait =
            !self.meta.is_starting || group.preferred.is_some_and(|peer| group.has(peer));
        config.joining = group.scale_up && group.preferred != Some(self.own) && can_wait;
        config.has_only_state = group.scale_up && group.preferred == Some(self.own);
        self.groups.open(id, config, Opening::new(id, options, cx.now));
        id
    }

    pub(crate) fn group_dir(&self, group: &str, cx: &ClusterContext<'_>) -> PathBuf {
        self.logs_dir(cx).join(group)
    }

    /// Leaves a group, and removes its log.
    pub(crate) fn close_group(&mut self, id: GroupId, group: &str, cx: &mut ClusterContext<'_>) {
        let dir = self.group_dir(group, cx);
        self.groups.leave(id, cx.engine.disk().clone(), dir, cx.out);
    }

    /// Joins a stream's group.
    pub(crate) fn join_group(
        &mut self,
        stream: StreamId,
        assignment: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) {
        let group = &assignment.group;
        let (account, name) = (assignment.account().to_owned(), assignment.name().to_owned());
        let labels = [("type", "stream"), ("account", &*account), ("stream", &*name)];
        let id = self.open_group(group, &labels, cx);
        self.groups_of.insert(stream.into(), id);
        let replica = StreamReplica {
            stream,
            account,
            name,
            group: group.name.clone(),
            sync: assignment.sync.clone(),
            leads: None,
            leader: None,
            progress: Progress::default(),
            failure: None,
        };
        self.stream_replicas.insert(id, replica);
        self.choose_traffic_account(id, cx);
    }

    /// Leaves a stream's group and removes its log.
    pub(crate) fn leave_group(&mut self, stream: StreamId, cx: &mut ClusterContext<'_>) {
        let Some(group) = self.groups_of.remove(&stream.into()) else { return };
        self.end_catch_up(group, cx);
        if let Some(replica) = self.stream_replicas.remove(&group) {
            cx.out.unsubscribe(
                &self.settings.system_account,
                &replica.sync,
                jetstream::shard::Target::Cluster,
            );
            self.close_group(group, &replica.group, cx);
            self.control.resume_deferred(&replica.account, &replica.name);
        }
    }

    /// Updates the assigned peers of a local stream's group.
    pub(crate) fn follow_group(
        &mut self,
        stream: StreamId,
        assignment: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) {
        let (Some(group), time) = (self.groups_of.get(&stream.into()).copied(), cx.time) else {
            return;
        };
        let peers = assignment.group.peers.clone();
        self.groups.call(group, time, cx.out, |raft, effects| raft.assign(peers, time, effects));
        self.follow_limits(group, cx);
    }

    pub(crate) fn on_stream_event(
        &mut self,
        id: GroupId,
        events: GroupEvent,
        cx: &mut ClusterContext<'_>,
    ) {
        let system = self.settings.system_account.clone();
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return };
        let stream = replica.stream;
        let label = format!("'{} > {}'", replica.account, replica.name);
        match events {
            GroupEvent::Opened(snapshot) => {
                if let Err(error) = cx.try_with_stream(stream, StreamEntry::replicate_stream) {
                    return self.fail_replica(id, error.to_string(), cx);
                }
                replica.progress.is_open = true;
                replica.progress.replayed_through =
                    self.groups.raft(id).map(|raft| raft.last().index).unwrap_or_default();
                if let Some(snapshot) = snapshot {
                    self.restore_stream(id, &snapshot.data, cx);
                }
                self.update_replica_status(id, cx);
            }
            GroupEvent::Restore(snapshot) => self.restore_stream(id, &snapshot.data, cx),
            GroupEvent::Leads(term) => {
                (replica.leads, replica.leader) = (Some(term), Some(self.own));
                replica.progress.elected_at = cx.time;
                let sync = replica.sync.clone();
                self.start_leading_stream(id, term, cx);
                let client = id.client();
                let target = jetstream::shard::Target::Cluster;
                cx.out.subscribe(&system, client, &sync, None, target);
                let text = format!("JetStream cluster new stream leader for {label}");
                cx.out.log(Level::Info, &text);
            }
            GroupEvent::Follows => {
                if replica.leads.take().is_some()
                    && let Some(raft) = self.groups.raft(id)
                {
                    replica.progress.led_through = raft.progress().0;
                }
                let sync = replica.sync.clone();
                cx.out.unsubscribe(&system, &sync, jetstream::shard::Target::Cluster);
                cx.with_stream(stream, |it, cx| it.lead_stream(false, cx));
            }
            GroupEvent::Leader(leader) => {
                replica.leader = leader;
                if leader.is_some_and(|leader| leader != self.own) {
                    self.request_catch_up(id, cx);
                }
            }
            // The assignment decides whether the replica is removed.
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail_replica(id, error, cx),
        }
    }

    /// Starts serving publishers. If the store has messages that the log does not account for (the stream was
    /// unreplicated, or restored), a snapshot in the log tells the followers to fetch them.
    fn start_leading_stream(&mut self, id: GroupId, term: Term, cx: &mut ClusterContext<'_>) {
        let Some(stream) = self.stream_replicas.get(&id).map(|local| local.stream) else { return };
        let with_sources = cx.engine.settings().snapshot_sources;
        let ahead = cx.engine.replica(stream).filter(|replica| replica.is_ahead_of_log());
        if let Some(Ok(state)) = ahead.map(|replica| replica.committed_state(with_sources)) {
            let (entry, time) = (Entry { kind: EntryKind::Snapshot, data: state.into() }, cx.time);
            self.groups.call(id, time, cx.out, |raft, effects| {
                // If the leadership has ended already, followers notice the gap before the next message.
                let _refused = raft.propose(term, [entry], time, effects);
            });
        }
        cx.with_stream(stream, |it, cx| it.lead_stream(true, cx));
        self.update_replica_status(id, cx);
    }
}
