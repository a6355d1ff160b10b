//! Streams with copies on several servers (spec 08b §6, §14).
//!
//! Each has a RAFT group, which agrees on what is done to it. The server that leads the group serves publishers;
//! all of them apply what was agreed on. What the stream's own files have for good need not stay in the log: a
//! snapshot takes its place.

use super::catching_up::CatchUp;
use super::groups::News;
use super::requests::Request;
use super::work::Opening;
use super::{Cluster, Turn};
use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::raft::Config;
use crate::raft::storage::LogOptions;
use crate::raft::types::{EntryKind, Index, PeerId, PeerState, Record, Term};
use crate::replica::stream::{Asked, Delete, Purge, PurgeRequest, StreamOp};
use bytes::Bytes;
use jetstream::api::requests::{self, MessageDeleteRequest};
use jetstream::api::responses::{ClusterInfo, Purged, ReplicaInfo, Response, Success};
use jetstream::api::shapes;
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::api_error::{ApiError, ErrorKind};
use jetstream::deletes::ReplicatedState;
use jetstream::filter::SubjectFilter;
use jetstream::metadata::Metadata;
use jetstream::server::{Level, Proposal};
use jetstream::store;
use jetstream::stream::Applied;
use jetstream::time::Timestamp;
use jetstream::types::StreamSequence;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// Entries of a log after which a snapshot takes their place.
const MANY_ENTRIES: u64 = 65_536;
/// Bytes of entries after which one does.
const MANY_BYTES: usize = 8 << 20;

/// This server's copy of a stream, by the number of its group.
pub(super) struct Copy {
    /// The stream's number.
    pub stream: u64,
    pub account: String,
    pub name: String,
    /// The name of its group.
    pub group: String,
    /// The subject on which its leader is asked for what a copy lacks.
    pub sync: String,
    pub leads: Option<Term>,
    leads_since: Timestamp,
    pub leader: Option<PeerId>,
    /// Who waits to hear that there is the stream, and whether it was there before.
    asked: Option<(String, bool)>,
    /// It leads first.
    is_preferred: bool,
    /// An entry that was applied in part.
    rest: Option<(Arc<Record>, usize)>,
    /// Bytes that were applied since the last snapshot.
    bytes: usize,
    /// A snapshot that waits for the stream's files: its mark, the last entry it has, and the state.
    snapshot: Option<(u64, Index, Bytes)>,
    pub catch_up: Option<CatchUp>,
    /// Why nothing more is applied.
    pub failure: Option<String>,
}

/// An entry of the log, or the state it begins with.
fn state_of(snapshot: &[u8]) -> Result<ReplicatedState, String> {
    ReplicatedState::decode(snapshot).map_err(|error| error.to_string())
}

impl Cluster {
    /// The copy that this server has of a stream.
    fn copy_of(&mut self, stream: u64) -> Option<(u64, &mut Copy)> {
        let group = *self.groups_of.get(&stream)?;
        self.copies.get_mut(&group).map(|copy| (group, copy))
    }

    /// Opens the group of a stream or consumer; returns its number.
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
        config.assigned.clone_from(&group.peers);
        config.initializing = !self.meta.is_starting;
        config.joining = group.scale_up && !self.meta.is_starting;
        self.groups.open(id, config, Opening::new(id, options, turn.now));
        id
    }

    fn group_dir(&self, group: &str, turn: &Turn<'_>) -> PathBuf {
        let system = &self.settings.system_account;
        turn.engine.settings().store_dir.join(system).join("_js_").join(group)
    }

    /// Leaves a group, and removes its log.
    pub(super) fn close_group(&mut self, id: u64, group: &str, turn: &mut Turn<'_>) {
        let dir = self.group_dir(group, turn);
        self.groups.leave(id, turn.engine.disk().clone(), dir, turn.out);
    }

    /// Has others lead a group from now on.
    pub(super) fn withdraw(&mut self, id: u64, turn: &mut Turn<'_>) {
        let time = turn.time;
        self.groups.call(id, time, turn.out, |raft, effects| {
            // Who does not lead need not hand over.
            let _refused = raft.step_down(None, time, effects);
            raft.set_observer(true, time);
        });
    }

    /// Begins to take part in the group of a stream.
    pub(super) fn join_group(
        &mut self,
        stream: u64,
        assignment: &StreamAssignment,
        asked: Option<(String, bool)>,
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
            leads_since: turn.now,
            leader: None,
            asked,
            is_preferred: group.preferred == Some(self.own),
            rest: None,
            bytes: 0,
            snapshot: None,
            catch_up: None,
            failure: None,
        };
        self.copies.insert(id, copy);
    }

    /// Leaves the group of a stream; its log goes.
    pub(super) fn leave_group(&mut self, stream: u64, turn: &mut Turn<'_>) {
        let Some(group) = self.groups_of.remove(&stream) else { return };
        if let Some(copy) = self.copies.remove(&group) {
            self.end_catch_up_of(&copy, turn);
            self.close_group(group, &copy.group, turn);
        }
    }

    /// The assignment of a stream that is here has changed.
    pub(super) fn follow_group(
        &mut self,
        stream: u64,
        assignment: &StreamAssignment,
        asked: Option<(String, bool)>,
        turn: &mut Turn<'_>,
    ) {
        let (time, system) = (turn.time, self.settings.system_account.clone());
        let Some((group, copy)) = self.copy_of(stream) else { return };
        if copy.leads.is_some() {
            if let Some((reply, is_update)) = asked {
                let asked = jetstream::server::Asked { account: &system, reply: &reply };
                turn.engine.announce_stream(stream, asked, is_update, turn.now, turn.out);
            }
        } else {
            copy.asked = asked.filter(|_| copy.leader.is_none());
        }
        let peers = assignment.group.peers.clone();
        self.groups.call(group, time, turn.out, |raft, effects| raft.assign(peers, time, effects));
    }

    pub(super) fn stream_news(&mut self, id: u64, news: News, turn: &mut Turn<'_>) {
        let system = self.settings.system_account.clone();
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let (stream, time) = (copy.stream, turn.time);
        let label = format!("'{} > {}'", copy.account, copy.name);
        match news {
            News::Opened(snapshot) => {
                let state = match snapshot.map(|snapshot| state_of(&snapshot.data)).transpose() {
                    Ok(state) => state.unwrap_or_default(),
                    Err(error) => return self.fail_copy(id, error, turn),
                };
                let replicated =
                    turn.engine.replicate_stream(stream, Some(&state), turn.now, turn.out);
                if let Err(error) = replicated {
                    return self.fail_copy(id, error.to_string(), turn);
                }
                if copy.is_preferred {
                    self.groups.call(id, time, turn.out, |raft, _| raft.campaign(time));
                }
                self.compare_with(id, &state, turn);
            }
            News::Restore(snapshot) => match state_of(&snapshot.data) {
                Ok(state) => self.compare_with(id, &state, turn),
                Err(error) => self.fail_copy(id, error, turn),
            },
            News::Leads(term) => {
                (copy.leads, copy.leader, copy.leads_since) =
                    (Some(term), Some(self.own), turn.now);
                let (sync, asked) = (copy.sync.clone(), copy.asked.take());
                turn.engine.lead_stream(stream, true, turn.now, turn.out);
                let client = jetstream::server::ClientId(id);
                let target = jetstream::server::Target::Cluster;
                turn.out.subscribe(&system, client, &sync, None, target);
                turn.engine.review_stream(stream, turn.now, turn.out);
                let text = format!("JetStream cluster new stream leader for {label}");
                turn.out.log(Level::Info, &text);
                if let Some((reply, is_update)) = asked {
                    let asked = jetstream::server::Asked { account: &system, reply: &reply };
                    turn.engine.announce_stream(stream, asked, is_update, turn.now, turn.out);
                }
            }
            News::Follows => {
                copy.leads = None;
                let sync = copy.sync.clone();
                turn.out.unsubscribe(&system, &sync, jetstream::server::Target::Cluster);
                turn.engine.lead_stream(stream, false, turn.now, turn.out);
            }
            News::Leader(leader) => {
                copy.leader = leader;
                if leader.is_some_and(|leader| leader != self.own) {
                    // It answers.
                    copy.asked = None;
                }
            }
            // Its assignment says what becomes of it.
            News::Removed => {}
            News::Failed(error) => self.fail_copy(id, error, turn),
        }
    }

    /// Nothing more is applied to a stream: what would come next may build on what is missing.
    pub(super) fn fail_copy(&mut self, id: u64, error: String, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let text = format!(
            "JetStream stream '{} > {}' critical write error: {error}",
            copy.account, copy.name
        );
        turn.out.log(Level::Error, &text);
        copy.failure.get_or_insert(error);
        self.withdraw(id, turn);
    }

    /// Whether what a group has agreed on can be applied now.
    pub(super) fn can_apply(&self, id: u64, engine: &jetstream::server::JetStream) -> bool {
        self.copies.get(&id).is_none_or(|copy| {
            copy.failure.is_none() && copy.catch_up.is_none() && engine.can_apply(copy.stream)
        })
    }

    /// Applies an entry to a stream. Whether all of it is applied.
    pub(super) fn apply_to_stream(
        &mut self,
        id: u64,
        record: &Arc<Record>,
        from: usize,
        turn: &mut Turn<'_>,
    ) -> bool {
        for (at, entry) in record.entry.entries.iter().enumerate().skip(from) {
            if entry.kind != EntryKind::Normal {
                continue;
            }
            if !self.can_apply(id, turn.engine) {
                if let Some(copy) = self.copies.get_mut(&id) {
                    copy.rest = Some((record.clone(), at));
                }
                return false;
            }
            let Some(copy) = self.copies.get_mut(&id) else { return true };
            copy.bytes += entry.data.len();
            let stream = copy.stream;
            match StreamOp::decode(&entry.data) {
                Ok(StreamOp::Message(agreed)) => {
                    match turn.engine.apply_agreed(stream, &agreed, turn.now, turn.out) {
                        Applied::Stored(_) | Applied::Known | Applied::Refused => {}
                        Applied::Mismatch => {
                            self.fail_copy(id, "last sequence mismatch".to_owned(), turn);
                        }
                        Applied::Failed(error) => self.fail_copy(id, error.to_string(), turn),
                    }
                }
                Ok(StreamOp::Purge(purge)) => self.apply_purge(id, purge, turn),
                Ok(StreamOp::Delete(delete)) => self.apply_delete(id, &delete, turn),
                Ok(StreamOp::Gap { first, count }) => {
                    let gap = jetstream::server::Missing::Gap { first, count };
                    let filled = turn.engine.fill_stream(stream, &gap, turn.now, turn.out);
                    if let Err(error) = filled {
                        self.fail_copy(id, error.to_string(), turn);
                    }
                }
                Err(error) => self.fail_copy(id, error.to_string(), turn),
            }
        }
        true
    }

    /// Goes on with entries that were applied in part.
    pub(super) fn apply_rests(&mut self, turn: &mut Turn<'_>) {
        let waiting: Vec<u64> =
            self.copies.iter().filter(|(_, copy)| copy.rest.is_some()).map(|(id, _)| *id).collect();
        for id in waiting {
            if !self.can_apply(id, turn.engine) {
                continue;
            }
            let rest = self.copies.get_mut(&id).and_then(|copy| copy.rest.take());
            if let Some((record, from)) = rest
                && self.apply_to_stream(id, &record, from, turn)
            {
                self.groups.applied(id, turn.time, turn.out);
            }
        }
    }

    /// Whether the last entry that was taken is not applied yet.
    pub(super) fn has_rest(&self, id: u64) -> bool {
        self.copies.get(&id).is_some_and(|copy| copy.rest.is_some())
    }

    fn apply_purge(&mut self, id: u64, purge: Purge, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get(&id) else { return };
        let (stream, leads) = (copy.stream, copy.leads.is_some());
        let PurgeRequest { sequence, filter, keep } = purge.request.unwrap_or_default();
        // What came since it was asked for stays.
        let below =
            if sequence == 0 && keep == 0 { purge.last.saturating_add(1) } else { sequence };
        let filter =
            if filter.is_empty() { SubjectFilter::All } else { SubjectFilter::any([&*filter]) };
        let request = store::PurgeRequest { filter, below: StreamSequence::new(below), keep };
        let purged = turn.engine.purge_agreed(stream, request, turn.now, turn.out);
        if leads {
            let purged = purged.map(|purged| Purged { success: true, purged });
            self.tell(&purge.asked, StreamCall::Purge, purged, Purged::default(), turn);
        }
    }

    fn apply_delete(&mut self, id: u64, delete: &Delete, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get(&id) else { return };
        let (stream, leads) = (copy.stream, copy.leads.is_some());
        let (sequence, erase) = (StreamSequence::new(delete.sequence), !delete.no_erase);
        let deleted = turn.engine.remove_agreed(stream, sequence, erase, turn.now, turn.out);
        if leads {
            let deleted = deleted.map(|()| Success { success: true });
            self.tell(&delete.asked, StreamCall::MessageDelete, deleted, Success::default(), turn);
        }
    }

    fn tell<T: Serialize>(
        &self,
        asked: &Asked,
        call: StreamCall,
        outcome: Result<T, ApiError>,
        empty: T,
        turn: &mut Turn<'_>,
    ) {
        let (body, error) = match outcome {
            Ok(body) => (body, None),
            Err(error) => (empty, Some(error)),
        };
        let kind = Call::Stream { stream: "", call }.response_type();
        let json = Response { kind, error, body }.to_json();
        self.send_answer(&Bytes::copy_from_slice(asked.reply.as_bytes()), &json, turn);
    }

    /// Proposes what the streams that are led here want their copies to agree on.
    pub(super) fn propose_changes(&mut self, turn: &mut Turn<'_>) {
        let mut batch: Vec<Bytes> = Vec::new();
        let mut of = None;
        while let Some((stream, proposal)) = turn.engine.take_proposal() {
            if proposal == Proposal::Unused {
                self.delete_unused(stream, turn);
                continue;
            }
            if let Proposal::Consumer(op) = &proposal {
                if let Some(number) = self.groups_of.get(&stream).copied() {
                    self.propose_for_consumer(number, std::slice::from_ref(op), turn);
                }
                continue;
            }
            if of != Some(stream) {
                self.propose_batch(of, std::mem::take(&mut batch), turn);
                of = Some(stream);
            }
            let op = match proposal {
                Proposal::Consumer(_) | Proposal::Unused => continue,
                Proposal::Gap(first, count) => StreamOp::Gap { first, count },
                Proposal::Message(agreed) => StreamOp::Message(agreed),
                Proposal::Removal(sequence) => StreamOp::Delete(Delete {
                    sequence: sequence.get(),
                    no_erase: true,
                    ..Delete::default()
                }),
            };
            // A message whose parts are too long for that has not come in.
            batch.extend(op.encode().ok());
        }
        self.propose_batch(of, batch, turn);
    }

    fn propose_batch(&mut self, stream: Option<u64>, batch: Vec<Bytes>, turn: &mut Turn<'_>) {
        let Some(stream) = stream.filter(|_| !batch.is_empty()) else { return };
        let Some((group, copy)) = self.copy_of(stream) else { return };
        if let Some(term) = copy.leads {
            // If it does not lead any more, whoever does has not heard of these: clients publish again.
            let _refused = self.groups.propose(group, term, batch, turn.time, turn.out);
        }
    }

    /// Requests that change what is in a stream, which its copies have to agree on. Whether it was one.
    pub(super) fn change_stream(
        &mut self,
        stream: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some(id) = turn.engine.hosted(&request.account, stream) else { return false };
        let Some((group, copy)) = self.copy_of(id) else { return false };
        let Some(term) = copy.leads else { return false };
        let asked = Asked {
            client: request.client.clone(),
            stream: stream.to_owned(),
            subject: request.subject.to_owned(),
            reply: String::from_utf8_lossy(&request.message.reply).into_owned(),
        };
        let op = match call {
            Call::Stream { call: StreamCall::Purge, .. } => {
                self.purge_of(id, asked, request, turn).map(StreamOp::Purge)
            }
            Call::Stream { call: StreamCall::MessageDelete, .. } => {
                self.delete_of(id, asked, request, turn).map(StreamOp::Delete)
            }
            _ => return false,
        };
        match op {
            Ok(op) => {
                let batch = op.encode().ok().into_iter().collect();
                let _refused = self.groups.propose(group, term, batch, turn.time, turn.out);
            }
            Err(error) if matches!(call, Call::Stream { call: StreamCall::Purge, .. }) => {
                self.answer(call, request, Err(error), Purged::default(), turn);
            }
            Err(error) => self.answer(call, request, Err(error), Success::default(), turn),
        }
        true
    }

    fn purge_of(
        &self,
        id: u64,
        asked: Asked,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<Purge, ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let body = &request.message.payload;
        let mut wanted = None;
        if !body.trim_ascii().is_empty() {
            let shape = &shapes::STREAM_PURGE_REQUEST;
            let read: requests::PurgeRequest =
                turn.engine.read_request(request.subject, body, shape, turn.out)?;
            let requests::PurgeRequest { sequence, keep, filter } = read;
            wanted = Some(PurgeRequest { sequence, keep, filter });
        }
        let PurgeRequest { sequence, keep, .. } = wanted.clone().unwrap_or_default();
        let (filter, below) = (SubjectFilter::All, StreamSequence::new(sequence));
        let request = store::PurgeRequest { filter, below, keep };
        turn.engine.check_removal(id, Some(&request))?;
        let last = turn.engine.state_of_stream(id).map_or(0, |state| state.last_seq.get());
        Ok(Purge { asked, last, request: wanted })
    }

    fn delete_of(
        &self,
        id: u64,
        asked: Asked,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<Delete, ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let body = &request.message.payload;
        if body.trim_ascii().is_empty() {
            return Err(ErrorKind::BadRequest.into());
        }
        let shape = &shapes::MSG_DELETE_REQUEST;
        let read: MessageDeleteRequest =
            turn.engine.read_request(request.subject, body, shape, turn.out)?;
        turn.engine.check_removal(id, None)?;
        Ok(Delete { asked, sequence: read.sequence, no_erase: read.no_erase })
    }

    /// Lets snapshots take the place of long logs.
    pub(super) fn shorten_logs(&mut self, only_long: bool, turn: &mut Turn<'_>) {
        for (id, copy) in &mut self.copies {
            let Some(raft) = self.groups.raft(*id) else { continue };
            let (applied, start) = (raft.progress().1, raft.log_start().index);
            let entries = applied.0.saturating_sub(start.0);
            let is_long = entries >= MANY_ENTRIES || copy.bytes >= MANY_BYTES;
            let waits = copy.snapshot.is_some() || copy.rest.is_some() || copy.catch_up.is_some();
            if waits || entries == 0 || copy.failure.is_some() || (only_long && !is_long) {
                continue;
            }
            let mark = turn.engine.next_id();
            match turn.engine.mark_stream(copy.stream, mark, turn.out) {
                Ok(state) => {
                    copy.snapshot = Some((mark, applied, state.into()));
                    copy.bytes = 0;
                }
                Err(error) => {
                    let text = format!("No snapshot of stream '{}': {error}", copy.name);
                    turn.out.log(Level::Warn, &text);
                }
            }
        }
    }

    /// Puts snapshots in force whose streams are durable up to there.
    pub(super) fn end_snapshots(&mut self, turn: &mut Turn<'_>) {
        while let Some(reached) = turn.engine.take_reached() {
            let is_it =
                |copy: &Copy| copy.snapshot.as_ref().is_some_and(|(mark, ..)| *mark == reached);
            let found = self.copies.iter_mut().find(|(_, copy)| is_it(copy));
            let Some((id, copy)) = found else { continue };
            if let Some((_, index, state)) = copy.snapshot.take() {
                self.groups.call(*id, turn.time, turn.out, |raft, effects| {
                    // A later one may have taken its place.
                    let _refused = raft.snapshot(index, state, effects);
                });
            }
        }
    }

    /// Which servers have copies of a stream, for whoever asks about it.
    pub(super) fn show_copies(&mut self, stream: u64, turn: &mut Turn<'_>) {
        let Some((group, _)) = self.copy_of(stream) else { return };
        if let Some(info) = self.cluster_info(group, turn) {
            turn.engine.show_cluster(stream, info);
        }
    }

    fn cluster_info(&self, id: u64, turn: &Turn<'_>) -> Option<ClusterInfo> {
        let (copy, raft) = (self.copies.get(&id)?, self.groups.raft(id)?);
        let progress = raft.replicas();
        let replica = |peer: &PeerId| {
            let found = progress.iter().find(|replica| replica.peer == *peer);
            let heard = found.map(|found| turn.time.saturating_sub(found.heard));
            let lag = found.map_or(0, |found| found.lag);
            let is_recent = heard.is_some_and(|ago| ago.as_secs() < 10);
            ReplicaInfo {
                name: self.nodes.name(*peer),
                current: lag == 0 && (is_recent || copy.leader == Some(*peer)),
                offline: !self.nodes.is_online(*peer),
                active: heard.map_or(0, |ago| u64::try_from(ago.as_nanos()).unwrap_or(u64::MAX)),
                lag,
                peer: peer.to_string(),
            }
        };
        let others = raft.members().peers.iter().filter(|peer| **peer != self.own);
        let mut replicas: Vec<ReplicaInfo> = others.map(replica).collect();
        replicas.sort_by(|a, b| a.name.cmp(&b.name));
        Some(ClusterInfo {
            name: self.settings.cluster.clone(),
            raft_group: copy.group.clone(),
            leader: copy.leader.map(|leader| self.nodes.name(leader)).unwrap_or_default(),
            leader_since: copy.leads.map(|_| copy.leads_since),
            system_account: true,
            traffic_account: self.settings.system_account.clone(),
            replicas,
        })
    }
}
