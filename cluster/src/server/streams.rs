//! Replicated streams (spec 08b §6, §14).
//!
//! Each has a RAFT group, which orders its changes. The group's leader serves publishers; every replica applies the
//! committed entries. Once entries are durable in the stream's own files, a snapshot replaces them in the log.

use super::applying::Progress;
use super::groups::News;
use super::work::Opening;
use super::{Cluster, Turn};
use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::raft::Config;
use crate::raft::storage::LogOptions;
use crate::raft::types::{Entry, EntryKind, PeerId, PeerState, Term};
use jetstream::metadata::Metadata;
use jetstream::server::Level;
use std::path::PathBuf;
use xxhash_rust::xxh64::xxh64;

/// This server's replica of a stream, keyed by group id.
pub(super) struct Copy {
    /// The stream's id in the engine.
    pub stream: u64,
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

impl Copy {
    /// The stream's name in log messages.
    pub fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }
}

impl Cluster {
    /// Opens the group of a stream or consumer; returns the group id.
    pub(super) fn open_group(
        &mut self,
        group: &Group,
        labels: &[(&str, &str)],
        turn: &mut Turn<'_>,
    ) -> u64 {
        let id = turn.engine.next_id();
        let mut metadata = Metadata::default();
        for (key, value) in labels {
            metadata.insert(key, value);
        }
        let members = u32::try_from(group.peers.len()).unwrap_or(u32::MAX);
        let options = LogOptions {
            disk: turn.engine.disk().clone(),
            dir: self.group_dir(&group.name, turn),
            group: group.name.clone(),
            storage: group.storage,
            keys: turn.engine.settings().keys.clone(),
            metadata,
            secrets: turn.engine.secrets().clone(),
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
        self.groups.open(id, config, Opening::new(id, options, turn.now));
        id
    }

    pub(super) fn group_dir(&self, group: &str, turn: &Turn<'_>) -> PathBuf {
        self.logs_dir(turn).join(group)
    }

    /// Leaves a group, and removes its log.
    pub(super) fn close_group(&mut self, id: u64, group: &str, turn: &mut Turn<'_>) {
        let dir = self.group_dir(group, turn);
        self.groups.leave(id, turn.engine.disk().clone(), dir, turn.out);
    }

    /// Joins a stream's group.
    pub(super) fn join_group(
        &mut self,
        stream: u64,
        assignment: &StreamAssignment,
        turn: &mut Turn<'_>,
    ) {
        let group = &assignment.group;
        let (account, name) = (assignment.account().to_owned(), assignment.name().to_owned());
        let labels = [("type", "stream"), ("account", &*account), ("stream", &*name)];
        let id = self.open_group(group, &labels, turn);
        self.groups_of.insert(stream, id);
        let copy = Copy {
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
        self.copies.insert(id, copy);
        self.choose_traffic_account(id, turn);
    }

    /// Leaves a stream's group and removes its log.
    pub(super) fn leave_group(&mut self, stream: u64, turn: &mut Turn<'_>) {
        let Some(group) = self.groups_of.remove(&stream) else { return };
        self.end_catch_up(group, turn);
        if let Some(copy) = self.copies.remove(&group) {
            turn.out.unsubscribe(
                &self.settings.system_account,
                &copy.sync,
                jetstream::server::Target::Cluster,
            );
            self.close_group(group, &copy.group, turn);
        }
    }

    /// Updates the assigned peers of a local stream's group.
    pub(super) fn follow_group(
        &mut self,
        stream: u64,
        assignment: &StreamAssignment,
        turn: &mut Turn<'_>,
    ) {
        let (Some(group), time) = (self.groups_of.get(&stream).copied(), turn.time) else { return };
        let peers = assignment.group.peers.clone();
        self.groups.call(group, time, turn.out, |raft, effects| raft.assign(peers, time, effects));
    }

    pub(super) fn stream_news(&mut self, id: u64, news: News, turn: &mut Turn<'_>) {
        let system = self.settings.system_account.clone();
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let stream = copy.stream;
        let label = format!("'{} > {}'", copy.account, copy.name);
        match news {
            News::Opened(snapshot) => {
                if let Err(error) = turn.engine.replicate_stream(stream, turn.now, turn.out) {
                    return self.fail_copy(id, error.to_string(), turn);
                }
                copy.progress.is_open = true;
                copy.progress.replayed_through =
                    self.groups.raft(id).map(|raft| raft.last().index).unwrap_or_default();
                if let Some(snapshot) = snapshot {
                    self.restore_stream(id, &snapshot.data, turn);
                }
                self.update_standing(id, turn);
            }
            News::Restore(snapshot) => self.restore_stream(id, &snapshot.data, turn),
            News::Leads(term) => {
                (copy.leads, copy.leader) = (Some(term), Some(self.own));
                let sync = copy.sync.clone();
                self.start_leading_stream(id, term, turn);
                let client = jetstream::server::ClientId(id);
                let target = jetstream::server::Target::Cluster;
                turn.out.subscribe(&system, client, &sync, None, target);
                let text = format!("JetStream cluster new stream leader for {label}");
                turn.out.log(Level::Info, &text);
            }
            News::Follows => {
                if copy.leads.take().is_some()
                    && let Some(raft) = self.groups.raft(id)
                {
                    copy.progress.led_through = raft.progress().0;
                }
                let sync = copy.sync.clone();
                turn.out.unsubscribe(&system, &sync, jetstream::server::Target::Cluster);
                turn.engine.lead_stream(stream, false, turn.now, turn.out);
            }
            News::Leader(leader) => {
                copy.leader = leader;
                if leader.is_some_and(|leader| leader != self.own) {
                    self.request_catch_up(id, turn);
                }
            }
            // The assignment decides whether the replica is removed.
            News::Removed => {}
            News::Failed(error) => self.fail_copy(id, error, turn),
        }
    }

    /// Starts serving publishers. If the store has messages that the log does not account for (the stream was
    /// unreplicated, or restored), a snapshot in the log tells the followers to fetch them.
    fn start_leading_stream(&mut self, id: u64, term: Term, turn: &mut Turn<'_>) {
        let Some(stream) = self.copies.get(&id).map(|copy| copy.stream) else { return };
        let with_sources = turn.engine.settings().snapshot_sources;
        let ahead = turn.engine.replica(stream).filter(|replica| replica.is_ahead_of_log());
        if let Some(Ok(state)) = ahead.map(|replica| replica.agreed_state(with_sources)) {
            let (entry, time) =
                (Entry { kind: EntryKind::Snapshot, data: state.into() }, turn.time);
            self.groups.call(id, time, turn.out, |raft, effects| {
                // If the leadership has ended already, followers notice the gap before the next message.
                let _refused = raft.propose(term, [entry], time, effects);
            });
        }
        turn.engine.lead_stream(stream, true, turn.now, turn.out);
        self.update_standing(id, turn);
    }
}
