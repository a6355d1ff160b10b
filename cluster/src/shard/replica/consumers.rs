//! Replicated consumers.
//!
//! Each has its own RAFT group. The group's leader delivers from its local replica of the stream.

use super::pull_requests::MAX_KEPT;
use crate::entries::consumer;
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::raft::types::{Entry, EntryKind, Index, PeerId, Record, Term};
use crate::shard::groups::GroupEvent;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::consumer::ConsumerOp;
use jetstream::shard::{
    ConsumerEntry, ConsumerId, DecodedState, GroupId, JobId, Level, ShardEvent, StreamEntry,
};
use jetstream::stream::Stream;
use std::sync::Arc;

/// When to ask again for a consumer to be deleted.
const RETRY_INTERVAL: Time = Time::from_secs(30);
/// How long a leader waits for pending messages that a current stream replica lacks. They never
/// come if all replicas have lost them.
const MAX_PENDING_WAIT: Time = Time::from_secs(10);

/// This server's replica of a consumer, keyed by group id.
pub(crate) struct ConsumerReplica {
    /// The consumer's id in the engine.
    pub consumer: ConsumerId,
    pub account: String,
    label: String,
    /// The name of its group.
    pub group: String,
    pub leads: Option<Term>,
    pub leader: Option<PeerId>,
    /// The error that stopped this replica from applying entries.
    pub failure: Option<String>,
    /// When this server was last elected.
    pub elected_at: Time,
    /// This server leads, and has started delivering because its stream replica was ready.
    pub delivers: bool,
    /// The reply subjects of the pull requests that the leader holds.
    pub requests: Vec<Bytes>,
    /// Operations applied since the last snapshot.
    pub operations: usize,
    /// The last entry in the snapshot that a task encodes.
    pub encoding: Option<Index>,
    /// The mark of the task that decodes a snapshot. Later entries wait for it.
    pub decoding: Option<JobId>,
}

impl ClusterState {
    /// Joins a consumer's group, or updates the group's assigned peers.
    pub(crate) fn follow_consumer_group(
        &mut self,
        id: ConsumerId,
        assignment: &ConsumerAssignment,
        cx: &mut ClusterContext<'_>,
    ) {
        let (group, time) = (&assignment.group, cx.time);
        if let Some(known) = self.groups_of.get(&id.into()).copied() {
            let peers = group.peers.clone();
            self.groups.call(known, time, cx.out, |raft, effects| {
                raft.assign(peers, time, effects);
            });
            return;
        }
        let (account, stream, name) = (assignment.account(), &assignment.stream, &assignment.name);
        let labels =
            [("type", "consumer"), ("account", account), ("stream", stream), ("consumer", name)];
        let number = self.open_group(group, &labels, cx);
        self.groups_of.insert(id.into(), number);
        let replica = ConsumerReplica {
            consumer: id,
            account: account.to_owned(),
            label: format!("'{account} > {stream} > {name}'"),
            group: group.name.clone(),
            leads: None,
            leader: None,
            failure: None,
            elected_at: time,
            delivers: false,
            requests: Vec::new(),
            operations: 0,
            encoding: None,
            decoding: None,
        };
        self.replication.consumer_groups.insert(group.name.clone(), number);
        self.consumers.insert(number, replica);
        self.choose_traffic_account(number, cx);
    }

    /// Leaves a consumer's group and removes its log.
    pub(crate) fn leave_consumer_group(&mut self, id: ConsumerId, cx: &mut ClusterContext<'_>) {
        let Some(number) = self.groups_of.remove(&id.into()) else { return };
        if let Some(replica) = self.consumers.remove(&number) {
            self.replication.consumer_groups.remove(&replica.group);
            self.close_group(number, &replica.group, cx);
        }
    }

    pub(crate) fn on_consumer_event(
        &mut self,
        number: GroupId,
        events: GroupEvent,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(replica) = self.consumers.get_mut(&number) else { return };
        let (id, time) = (replica.consumer, cx.time);
        match events {
            GroupEvent::Opened(snapshot) => {
                if let Some(snapshot) = snapshot {
                    self.restore_consumer(number, &snapshot.data, cx);
                }
            }
            GroupEvent::Restore(snapshot) => {
                if self.restore_consumer(number, &snapshot.data, cx) {
                    self.groups.applied(number, time, cx.out);
                }
            }
            GroupEvent::Leads(term) => {
                (replica.leads, replica.leader) = (Some(term), Some(self.own));
                let text = format!("JetStream cluster new consumer leader for {}", replica.label);
                cx.out.log(Level::Info, &text);
                replica.elected_at = time;
                self.start_delivering(number, cx);
            }
            GroupEvent::Follows => {
                (replica.leads, replica.delivers) = (None, false);
                if let Err(error) =
                    cx.with_stream(id, |it, cx| it.lead_consumer(id, false, cx)).unwrap_or(Ok(()))
                {
                    self.fail_consumer(number, error.to_string(), cx);
                }
            }
            GroupEvent::Leader(leader) => replica.leader = leader,
            // The assignment decides whether the replica is removed.
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail_consumer(number, error, cx),
        }
    }

    /// Lets an elected leader deliver once the local stream replica is readable: a consumer treats a missing message as
    /// deleted.
    pub(crate) fn start_delivering(&mut self, number: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.consumers.get_mut(&number) else { return };
        let id = replica.consumer;
        let Some(stream) = cx.engine.entry(id).map(StreamEntry::id) else { return };
        let replica_status =
            cx.engine.stream(stream).map(Stream::replica_status).unwrap_or_default();
        let has_waited =
            replica_status.is_current && replica.elected_at + MAX_PENDING_WAIT <= cx.time;
        // Where a new consumer starts depends on the stream's last message.
        let is_ready = replica.decoding.is_none()
            && replica_status.is_consistent
            && (has_waited
                || !cx.engine.entry(id).is_some_and(|entry| entry.lacks_pending_subjects(id)))
            && (replica_status.is_current
                || cx.engine.consumer(id).is_some_and(ConsumerEntry::has_start));
        if replica.leads.is_none() || replica.delivers || replica.failure.is_some() || !is_ready {
            return;
        }
        replica.delivers = true;
        let requests = std::mem::take(&mut replica.requests);
        if let Err(error) =
            cx.with_stream(id, |it, cx| it.lead_consumer(id, true, cx)).unwrap_or(Ok(()))
        {
            return self.fail_consumer(number, error.to_string(), cx);
        }
        cx.with_stream(id, |it, cx| it.end_requests(&requests, cx));
        // Tell the followers to forget the ended requests.
        if !requests.is_empty() {
            self.record_new_requests(number, cx);
        }
    }

    /// Returns whether the snapshot is restored; a large one is when a task has decoded it.
    fn restore_consumer(
        &mut self,
        number: GroupId,
        state: &Bytes,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let Some(replica) = self.consumers.get_mut(&number) else { return true };
        let mark = cx.engine.next_id(JobId::new);
        if cx
            .with_stream(replica.consumer, |it, cx| it.spawn_state_decoding(mark, state, cx))
            .unwrap_or(false)
        {
            replica.decoding = Some(mark);
            self.replication.decoding.insert(mark, number);
            return false;
        }
        self.adopt_state(number, DecodedState::of(state), cx);
        true
    }

    /// Handles the results of the engine's tasks.
    pub(crate) fn end_tasks(&mut self, cx: &mut ClusterContext<'_>) {
        while let Some(events) = cx.engine.outbox().poll_event() {
            match events {
                ShardEvent::Encoded(number, state) if number == self.meta.id => {
                    self.meta_encoded(state, cx);
                }
                ShardEvent::Encoded(number, state) => {
                    let replica = self.consumers.get_mut(&number);
                    if let Some(index) = replica.and_then(|replica| replica.encoding.take()) {
                        self.install_snapshot(number, index, state.into(), cx);
                    }
                }
                ShardEvent::Decoded(mark, state) => {
                    // A newer snapshot may have come meanwhile.
                    if let Some(number) = self.replication.decoding.remove(&mark)
                        && self.consumers.get(&number).is_some_and(|it| it.decoding == Some(mark))
                    {
                        self.adopt_state(number, state, cx);
                        self.groups.applied(number, cx.time, cx.out);
                        self.forget_sent_replies(number, cx.engine);
                    }
                }
                ShardEvent::Inactive(id) => self.delete_unused(id, cx),
                ShardEvent::Reached(id, is_synced) => self.end_snapshot(id, is_synced, cx),
                ShardEvent::Scrubbed(scrubbed) => self.replication.scrub.outcome = Some(scrubbed),
                ShardEvent::NotLed(id, error) => {
                    if let Some(number) = self.groups_of.get(&id.into()).copied() {
                        self.fail_consumer(number, error.to_string(), cx);
                    }
                }
                ShardEvent::Saved(number, is_saved) => {
                    self.end_preparing(number, is_saved, cx.time)
                }
                ShardEvent::Ready(key) => self.retry_stream(&key.account, &key.name, cx),
            }
        }
    }

    fn adopt_state(&mut self, number: GroupId, state: DecodedState, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.consumers.get_mut(&number) else { return };
        replica.decoding = None;
        if let Err(error) = cx.try_with_stream(replica.consumer, |it, cx| {
            it.restore_consumer_state(replica.consumer, state, cx)
        }) {
            self.fail_consumer(number, error.to_string(), cx);
        }
    }

    fn fail_consumer(&mut self, number: GroupId, error: String, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.consumers.get_mut(&number) else { return };
        let text = format!("JetStream consumer {} critical write error: {error}", replica.label);
        cx.out.log(Level::Error, &text);
        replica.failure.get_or_insert(error);
        self.give_up_leadership(number, cx);
    }

    /// Applies an entry to a consumer. False if a task finishes that.
    pub(crate) fn apply_to_consumer(
        &mut self,
        number: GroupId,
        record: &Arc<Record>,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let Some(replica) = self.consumers.get_mut(&number).filter(|c| c.failure.is_none()) else {
            return true;
        };
        if let [Entry { kind: EntryKind::Snapshot, data }] = record.entry.entries.as_slice()
            && !replica.delivers
        {
            replica.operations += 1;
            return self.restore_consumer(number, data, cx);
        }
        let id = replica.consumer;
        let mut ops = Vec::with_capacity(record.entry.entries.len());
        let mut failure = None;
        for entry in &record.entry.entries {
            match entry.kind {
                EntryKind::Normal => match consumer::decode(&entry.data) {
                    Ok(ConsumerOp::PullAdded(reply)) if replica.requests.len() < MAX_KEPT => {
                        replica.requests.push(Bytes::copy_from_slice(&reply));
                    }
                    Ok(ConsumerOp::PullRemoved(reply)) => {
                        replica.requests.retain(|kept| *kept != reply)
                    }
                    Ok(op) => ops.push(op),
                    Err(error) => failure = Some(error.to_string()),
                },
                // A leader sends its state to new replicas.
                EntryKind::Snapshot if !replica.delivers => {
                    ops.clear();
                    let state = DecodedState::of(&entry.data);
                    let restored =
                        cx.try_with_stream(id, |it, cx| it.restore_consumer_state(id, state, cx));
                    failure = restored.err().map(|error| error.to_string());
                }
                _ => {}
            }
            if let Some(error) = failure {
                self.fail_consumer(number, error, cx);
                return true;
            }
        }
        replica.operations += record.entry.entries.len();
        cx.with_stream(id, |it, cx| it.apply_to_consumer(id, &ops, cx));
        true
    }

    /// Asks the meta leader to delete an inactive consumer.
    pub(crate) fn delete_unused(&mut self, id: ConsumerId, cx: &mut ClusterContext<'_>) {
        self.unused.remove(&id);
        let Some((account, stream, name)) =
            cx.engine.entry(id).and_then(|it| it.place_of_consumer(id))
        else {
            return;
        };
        let found = self.meta.assignments().consumer(&account, &stream, &name);
        let Some(assignment) = found.map(|found| (**found).clone()) else { return };
        let op = Op::RemoveConsumer(ConsumerAssignment { reply: String::new(), ..assignment });
        self.forward_proposal(op, cx);
        // A change of meta leader may lose the proposal, so retry later.
        self.unused.insert(id, cx.time + RETRY_INTERVAL);
    }

    pub(crate) fn tick_unused(&mut self, cx: &mut ClusterContext<'_>) {
        let due = self.unused.iter().filter(|(_, at)| **at <= cx.time);
        let due: Vec<ConsumerId> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.delete_unused(id, cx));
    }
}
