//! Replicated consumers (spec 08b §10, §14).
//!
//! Each has its own RAFT group. The group's leader delivers from its local replica of the stream.

use super::groups::News;
use super::pull_requests::MAX_KEPT;
use super::{Cluster, Turn};
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::raft::types::{Entry, EntryKind, Index, PeerId, Record, Term};
use crate::replica::consumer;
use bytes::Bytes;
use jetstream::consumers::ConsumerOp;
use jetstream::server::{DecodedState, Level, TaskNews};
use jetstream::stream::Stream;
use std::sync::Arc;

/// When to ask again for a consumer to be deleted.
const ASK_AGAIN: Time = Time::from_secs(30);
/// How long a leader waits for pending messages that a current stream replica lacks. They never
/// come if all replicas have lost them.
const MAX_PENDING_WAIT: Time = Time::from_secs(10);

/// This server's replica of a consumer, keyed by group id.
pub(super) struct ConsumerCopy {
    /// The consumer's id in the engine.
    pub consumer: u64,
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
    pub decoding: Option<u64>,
}

impl Cluster {
    /// Joins a consumer's group, or updates the group's assigned peers.
    pub(super) fn follow_consumer_group(
        &mut self,
        id: u64,
        assignment: &ConsumerAssignment,
        turn: &mut Turn<'_>,
    ) {
        let (group, time) = (&assignment.group, turn.time);
        if let Some(known) = self.groups_of.get(&id).copied() {
            let peers = group.peers.clone();
            self.groups.call(known, time, turn.out, |raft, effects| {
                raft.assign(peers, time, effects);
            });
            return;
        }
        let (account, stream, name) = (assignment.account(), &assignment.stream, &assignment.name);
        let labels =
            [("type", "consumer"), ("account", account), ("stream", stream), ("consumer", name)];
        let number = self.open_group(group, &labels, turn);
        self.groups_of.insert(id, number);
        let copy = ConsumerCopy {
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
        self.consumers.insert(number, copy);
        self.choose_traffic_account(number, turn);
    }

    /// Leaves a consumer's group and removes its log.
    pub(super) fn leave_consumer_group(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some(number) = self.groups_of.remove(&id) else { return };
        if let Some(copy) = self.consumers.remove(&number) {
            self.replication.consumer_groups.remove(&copy.group);
            self.close_group(number, &copy.group, turn);
        }
    }

    pub(super) fn consumer_news(&mut self, number: u64, news: News, turn: &mut Turn<'_>) {
        let Some(copy) = self.consumers.get_mut(&number) else { return };
        let (id, time) = (copy.consumer, turn.time);
        match news {
            News::Opened(snapshot) => {
                if let Some(snapshot) = snapshot {
                    self.restore_consumer(number, &snapshot.data, turn);
                }
            }
            News::Restore(snapshot) => {
                if self.restore_consumer(number, &snapshot.data, turn) {
                    self.groups.applied(number, time, turn.out);
                }
            }
            News::Leads(term) => {
                (copy.leads, copy.leader) = (Some(term), Some(self.own));
                let text = format!("JetStream cluster new consumer leader for {}", copy.label);
                turn.out.log(Level::Info, &text);
                copy.elected_at = time;
                self.start_delivering(number, turn);
            }
            News::Follows => {
                (copy.leads, copy.delivers) = (None, false);
                if let Err(error) = turn.engine.lead_consumer(id, false, turn.now, turn.out) {
                    self.fail_consumer(number, error.to_string(), turn);
                }
            }
            News::Leader(leader) => copy.leader = leader,
            // The assignment decides whether the replica is removed.
            News::Removed => {}
            News::Failed(error) => self.fail_consumer(number, error, turn),
        }
    }

    /// Lets an elected leader deliver once the local stream replica is readable: a consumer treats a missing message as
    /// deleted.
    pub(super) fn start_delivering(&mut self, number: u64, turn: &mut Turn<'_>) {
        let Some(copy) = self.consumers.get_mut(&number) else { return };
        let id = copy.consumer;
        let Some(stream) = turn.engine.stream_of_consumer(id) else { return };
        let standing = turn.engine.stream(stream).map(Stream::standing).unwrap_or_default();
        let has_waited = standing.is_current && copy.elected_at + MAX_PENDING_WAIT <= turn.time;
        // Where a new consumer starts depends on the stream's last message.
        let is_ready = copy.decoding.is_none()
            && standing.is_consistent
            && (has_waited || !turn.engine.lacks_pending_subjects(id))
            && (standing.is_current || turn.engine.knows_consumer(id));
        if copy.leads.is_none() || copy.delivers || copy.failure.is_some() || !is_ready {
            return;
        }
        copy.delivers = true;
        let requests = std::mem::take(&mut copy.requests);
        if let Err(error) = turn.engine.lead_consumer(id, true, turn.now, turn.out) {
            return self.fail_consumer(number, error.to_string(), turn);
        }
        turn.engine.end_requests(id, &requests, turn.out);
        // Tell the followers to forget the ended requests.
        if !requests.is_empty() {
            self.note_new_requests(number, turn);
        }
    }

    /// Returns whether the snapshot is restored; a large one is when a task has decoded it.
    fn restore_consumer(&mut self, number: u64, state: &Bytes, turn: &mut Turn<'_>) -> bool {
        let Some(copy) = self.consumers.get_mut(&number) else { return true };
        let mark = turn.engine.next_id();
        if turn.engine.decodes_state_beside(copy.consumer, mark, state) {
            copy.decoding = Some(mark);
            self.replication.decoding.insert(mark, number);
            return false;
        }
        self.adopt_state(number, DecodedState::of(state), turn);
        true
    }

    /// Handles the results of the engine's tasks.
    pub(super) fn end_tasks(&mut self, turn: &mut Turn<'_>) {
        while let Some(news) = turn.engine.take_task_news() {
            match news {
                TaskNews::Encoded(number, state) if number == self.meta.id => {
                    self.meta_encoded(state, turn);
                }
                TaskNews::Encoded(number, state) => {
                    let copy = self.consumers.get_mut(&number);
                    if let Some(index) = copy.and_then(|copy| copy.encoding.take()) {
                        self.install_snapshot(number, index, state.into(), turn);
                    }
                }
                TaskNews::Decoded(mark, state) => {
                    // A newer snapshot may have come meanwhile.
                    if let Some(number) = self.replication.decoding.remove(&mark)
                        && self.consumers.get(&number).is_some_and(|it| it.decoding == Some(mark))
                    {
                        self.adopt_state(number, state, turn);
                        self.groups.applied(number, turn.time, turn.out);
                        self.forget_sent_replies(number, turn.engine);
                    }
                }
                TaskNews::NotLed(id, error) => {
                    if let Some(number) = self.groups_of.get(&id).copied() {
                        self.fail_consumer(number, error.to_string(), turn);
                    }
                }
                TaskNews::Saved(number, is_saved) => {
                    self.end_preparing(number, is_saved, turn.time)
                }
                TaskNews::Ready(account, stream) => self.retry_stream(&account, &stream, turn),
            }
        }
    }

    fn adopt_state(&mut self, number: u64, state: DecodedState, turn: &mut Turn<'_>) {
        let Some(copy) = self.consumers.get_mut(&number) else { return };
        copy.decoding = None;
        if let Err(error) = turn.engine.restore_consumer_state(copy.consumer, state, turn.now) {
            self.fail_consumer(number, error.to_string(), turn);
        }
    }

    fn fail_consumer(&mut self, number: u64, error: String, turn: &mut Turn<'_>) {
        let Some(copy) = self.consumers.get_mut(&number) else { return };
        let text = format!("JetStream consumer {} critical write error: {error}", copy.label);
        turn.out.log(Level::Error, &text);
        copy.failure.get_or_insert(error);
        self.give_up_leadership(number, turn);
    }

    /// Applies an entry to a consumer. False if a task finishes that.
    pub(super) fn apply_to_consumer(
        &mut self,
        number: u64,
        record: &Arc<Record>,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some(copy) = self.consumers.get_mut(&number).filter(|c| c.failure.is_none()) else {
            return true;
        };
        if let [Entry { kind: EntryKind::Snapshot, data }] = record.entry.entries.as_slice()
            && !copy.delivers
        {
            copy.operations += 1;
            return self.restore_consumer(number, data, turn);
        }
        let id = copy.consumer;
        let mut ops = Vec::with_capacity(record.entry.entries.len());
        let mut failure = None;
        for entry in &record.entry.entries {
            match entry.kind {
                EntryKind::Normal => match consumer::decode(&entry.data) {
                    Ok(ConsumerOp::Asked(reply)) if copy.requests.len() < MAX_KEPT => {
                        copy.requests.push(Bytes::copy_from_slice(&reply));
                    }
                    Ok(ConsumerOp::Served(reply)) => copy.requests.retain(|kept| *kept != reply),
                    Ok(op) => ops.push(op),
                    Err(error) => failure = Some(error.to_string()),
                },
                // A leader sends its state to new replicas.
                EntryKind::Snapshot if !copy.delivers => {
                    ops.clear();
                    let state = DecodedState::of(&entry.data);
                    let restored = turn.engine.restore_consumer_state(id, state, turn.now);
                    failure = restored.err().map(|error| error.to_string());
                }
                _ => {}
            }
            if let Some(error) = failure {
                self.fail_consumer(number, error, turn);
                return true;
            }
        }
        copy.operations += record.entry.entries.len();
        turn.engine.apply_to_consumer(id, &ops, turn.now, turn.out);
        true
    }

    /// Asks the meta leader to delete an inactive consumer.
    pub(super) fn delete_unused(&mut self, id: u64, turn: &mut Turn<'_>) {
        self.unused.remove(&id);
        let Some((account, stream, name)) = turn.engine.place_of_consumer(id) else { return };
        let found = self.meta.assignments().consumer(&account, &stream, &name);
        let Some(assignment) = found.map(|found| (**found).clone()) else { return };
        let op = Op::RemoveConsumer(ConsumerAssignment { reply: String::new(), ..assignment });
        self.forward_proposal(op, turn);
        // A change of meta leader may lose the proposal, so retry later.
        self.unused.insert(id, turn.time + ASK_AGAIN);
    }

    pub(super) fn tick_unused(&mut self, turn: &mut Turn<'_>) {
        let due = self.unused.iter().filter(|(_, at)| **at <= turn.time);
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.delete_unused(id, turn));
    }
}
