//! Serves reads of streams with `read_consistency: strong` (docs/consistency.md).
//!
//! A strong read waits here until its replica has applied everything that was committed when the
//! read arrived ([`Raft::read`]). The read is then served like any other read.
//!
//! Invariant: a waiting read is either served after its group has confirmed the read, or gets an
//! error within [`MAX_WAIT`].

use super::Replicas;
use crate::shard::requests::request::{PendingRequest, RequestInfo};
use crate::shard::{ClusterContext, is_over_after};
use cluster_raft::types::Term;
use cluster_raft::{Raft, ReadTicket, State};
use jetstream::shard::{GroupId, Shard, StreamId, Target};
use jetstream_api::error::ErrorKind;
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::intervention::Intervention;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::subjects::Call;
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_stream::OutboundMessage;
use jetstream_util::meter::Charge;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};

/// How long a read may wait. The time is long enough for an election after a crash, and short
/// enough for the error to reach most clients.
const MAX_WAIT: Time = Time::from_secs(2);
/// How often waiting reads are checked against [`MAX_WAIT`].
const EXPIRY_INTERVAL: Time = Time::from_millis(50);
/// The memory charged for a waiting read in addition to its subjects, header and payload.
const READ_BYTES: usize = 256;

const NO_QUORUM: &[u8] = b"NATS/1.0 503 No Quorum\r\n\r\n";
const TOO_MANY: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

/// An operation that waits for a stream's group to confirm a read.
pub(crate) enum Read {
    DirectGet(Target, Incoming),
    MessageGet(PendingRequest),
    /// The rejection of a publish that expected a different stream state, with the term in which
    /// this server led when it rejected the publish.
    Refusal(OutboundMessage, Option<Term>),
    /// The start of a new consumer, with the consumer's group if it is replicated. The consumer
    /// asks again after the wait; see [`Reads::may_start`].
    Start(Option<GroupId>),
}

impl Read {
    fn bytes(&self) -> usize {
        let of =
            |it: &Incoming| it.subject.len() + it.reply.len() + it.header.len() + it.payload.len();
        READ_BYTES
            + match self {
                Read::DirectGet(_, message) => of(message),
                Read::MessageGet(request) => of(request.message()),
                Read::Refusal(reply, _) => reply.subject.len() + reply.payload.len(),
                Read::Start(_) => 0,
            }
    }

    /// Returns the subject of the request, or of the refusal.
    fn subject(&self) -> &[u8] {
        match self {
            Read::DirectGet(_, message) => &message.subject,
            Read::MessageGet(request) => &request.message().subject,
            Read::Refusal(reply, _) => &reply.subject,
            Read::Start(_) => b"",
        }
    }

    /// Returns whether this is a `Refusal` and the leader has changed since the publish was
    /// rejected. The rejection is based on state that was read before the ReadIndex round, so the
    /// round proves that this state was current only if the same leader still leads.
    fn is_outdated(&self, raft: Option<&Raft>) -> bool {
        matches!(self, Read::Refusal(_, term) if term.is_none() || *term != raft.and_then(led_term))
    }
}

fn led_term(raft: &Raft) -> Option<Term> {
    (raft.state() == State::Leader).then(|| raft.hard_state().term)
}

/// The reads of one stream, in the order of their tickets and their deadlines.
#[derive(Default)]
struct Queue {
    reads: VecDeque<(ReadTicket, Time, Read)>,
    bytes: usize,
    /// Charges `bytes` to the account's working memory. Set when a read is first admitted behind
    /// another read.
    charge: Option<Charge>,
}

impl Queue {
    fn set_bytes(&mut self, bytes: usize) {
        self.bytes = bytes;
        if let Some(charge) = &mut self.charge {
            charge.set_rounded(bytes as u64);
        }
    }
}

/// The strong reads that are waiting on one shard.
#[derive(Default)]
pub(crate) struct Reads {
    queues: BTreeMap<GroupId, Queue>,
    /// The reads of new consumers, by the stream's group and the consumer's name and creation time.
    starts: BTreeMap<(GroupId, String, Timestamp), (ReadTicket, Time)>,
    due: Time,
    /// The group at which the next turn starts, so that a busy group does not starve the other
    /// groups.
    first: GroupId,
}

/// Returns whether a stream asks for strong reads.
pub(crate) fn is_strong(stream: StreamId, engine: &Shard) -> bool {
    engine.stream(stream).is_some_and(|it| it.guarantees().reads == ReadConsistency::Strong)
}

impl Reads {
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.queues.is_empty()).then_some(self.due)
    }

    /// Returns whether the stream of the group `id` has applied everything that was committed
    /// before a consumer was created. If the result is `false`, a retry is triggered when the
    /// result may have changed. For a replicated consumer, the consumer's group `own` is checked.
    /// For an unreplicated consumer, the stream's deferred changes are queued again.
    pub(crate) fn may_start(
        id: GroupId,
        (name, created): (&str, Timestamp),
        own: Option<GroupId>,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let key = (id, name.to_owned(), created);
        match cx.work.reads.starts.get(&key) {
            Some((ticket, _)) if cx.groups.raft(id).is_some_and(|it| it.can_read(*ticket)) => true,
            Some((_, until)) if cx.time < *until => false,
            _ => match begin(id, cx) {
                Some(Some(ticket)) => {
                    cx.work.reads.starts.insert(key, (ticket, cx.time + MAX_WAIT));
                    cx.work.reads.push(id, ticket, Read::Start(own), cx.time);
                    false
                }
                // A group with a Go member cannot confirm reads, so the consumer starts without
                // waiting.
                Some(None) => true,
                None => false,
            },
        }
    }

    /// Forgets the tickets of consumers that started long ago or no longer exist.
    pub(crate) fn forget_starts(&mut self, now: Time) {
        self.starts.retain(|_, (_, until)| now < *until + MAX_WAIT);
    }

    fn push(&mut self, id: GroupId, ticket: ReadTicket, read: Read, now: Time) {
        if self.queues.is_empty() {
            self.due = now + EXPIRY_INTERVAL;
        }
        let queue = self.queues.entry(id).or_default();
        queue.set_bytes(queue.bytes + read.bytes());
        queue.reads.push_back((ticket, now + MAX_WAIT, read));
    }

    /// Returns whether `memory` has room for another read of the group `id`. An empty queue always
    /// has room.
    fn admits(&mut self, id: GroupId, memory: &WorkingMemory) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else { return true };
        memory.admits(Use::Replies, queue.charge.get_or_insert_with(|| memory.charge(Use::Replies)))
    }

    /// Returns the groups that have reads, in the order in which they are served.
    fn waiting_groups(&self) -> Vec<GroupId> {
        let circle = self.queues.range(self.first..).chain(self.queues.range(..self.first));
        circle.map(|(id, _)| *id).collect()
    }

    /// Records that the turn ended while serving the group `id`. The next turn is due immediately,
    /// and serves this group last.
    fn pause_after(&mut self, id: GroupId, now: Time) {
        self.first = GroupId::new(id.get().wrapping_add(1));
        self.due = now;
    }

    /// Takes a group's first read if the read `is_ready` or has expired. The returned flag is
    /// `true` if the read is ready.
    fn pop(
        &mut self,
        id: GroupId,
        now: Time,
        is_ready: impl Fn(ReadTicket) -> bool,
    ) -> Option<(Read, bool)> {
        let queue = self.queues.get_mut(&id)?;
        let (ticket, until, _) = queue.reads.front()?;
        let is_ready = is_ready(*ticket);
        if !is_ready && now < *until {
            return None;
        }

        let (.., read) = queue.reads.pop_front()?;
        queue.set_bytes(queue.bytes - read.bytes());
        if queue.reads.is_empty() {
            self.queues.remove(&id);
        }
        Some((read, is_ready))
    }
}

/// Asks a group to confirm a read. Returns `None` while the group's log is not open, and
/// `Some(None)` if the group has a Go member.
fn begin(id: GroupId, cx: &mut ClusterContext<'_>) -> Option<Option<ReadTicket>> {
    cx.with_raft(id, |raft, now, effects| raft.read(now, effects))
}

impl Replicas {
    /// Serves a read of a stream that [`is_strong`] after the stream's group has confirmed the
    /// read. Serves the read immediately if the stream is not replicated or its group has a Go
    /// member.
    pub(crate) fn read(&self, stream: StreamId, read: Read, cx: &mut ClusterContext<'_>) {
        let Some(id) = self.group_id(stream) else { return serve(stream, read, None, cx) };
        let memory = cx.engine.stream(stream).map(|it| it.working_memory());
        let is_full = memory.is_some_and(|memory| !cx.work.reads.admits(id, memory));
        match begin(id, cx) {
            None => serve(stream, read, Some(NO_QUORUM), cx),
            Some(None) => serve(stream, read, None, cx),
            Some(Some(_)) if is_full => {
                if let Some(account) = cx.engine.stream(stream).map(|it| it.account()) {
                    cx.out.intervene(account, Intervention::WorkingMemory, read.subject());
                }
                serve(stream, read, Some(TOO_MANY), cx);
            }
            Some(Some(ticket)) => cx.work.reads.push(id, ticket, read, cx.time),
        }
    }

    /// Sends the rejection of a publish as a [read](Replicas::read), so that the group first
    /// confirms the state behind the rejection.
    pub(crate) fn send_refusal(
        &self,
        stream: StreamId,
        reply: OutboundMessage,
        cx: &mut ClusterContext<'_>,
    ) {
        let term = self.group_id(stream).and_then(|id| led_term(cx.groups.raft(id)?));
        self.read(stream, Read::Refusal(reply, term), cx);
    }

    /// Serves the confirmed reads and rejects the expired reads, until the turn is over.
    pub(crate) fn serve_reads(&self, cx: &mut ClusterContext<'_>) {
        if cx.work.reads.queues.is_empty() {
            return;
        }

        let mut served = 0;
        for id in cx.work.reads.waiting_groups() {
            let Some(stream) = self.stream(id).map(|replica| replica.stream()) else {
                // The stream has left this server, so drop its waiting reads. Their clients time
                // out, as they do for any request in transit to the stream.
                cx.work.reads.queues.remove(&id);
                continue;
            };

            // A store that is being caught up or repaired may lack messages from entries that count
            // as applied.
            let is_whole =
                cx.engine.stream(stream).is_some_and(|it| it.replica_status().is_consistent);
            while let Some((read, is_ready)) = cx.work.reads.pop(id, cx.time, |ticket| {
                is_whole && cx.groups.raft(id).is_some_and(|raft| raft.can_read(ticket))
            }) {
                let fails = !is_ready || read.is_outdated(cx.groups.raft(id));
                serve(stream, read, fails.then_some(NO_QUORUM), cx);
                served += 1;
                if is_over_after(served, cx.out) {
                    cx.work.reads.pause_after(id, cx.time);
                    return;
                }
            }
        }

        if cx.work.reads.due <= cx.time {
            cx.work.reads.due = cx.time + EXPIRY_INTERVAL;
        }
    }
}

/// Serves a read, or sends the status `error`.
fn serve(stream: StreamId, read: Read, error: Option<&[u8]>, cx: &mut ClusterContext<'_>) {
    let Some(entry) = cx.engine.entry(stream) else { return };
    let key = entry.key();
    let from = stream.client();
    let account = &key.account;
    match (read, error) {
        (Read::DirectGet(target, message), None) => {
            cx.engine.received(
                target,
                account,
                message,
                &RequestInfo(&Value::Null),
                cx.now,
                cx.out,
            );
        }
        (Read::Refusal(reply, _), None) => {
            cx.out.send(account, from, Outgoing::answer(&reply.subject, &reply.payload));
        }
        (
            Read::DirectGet(_, Incoming { reply: to, .. })
            | Read::Refusal(OutboundMessage { subject: to, .. }, _),
            Some(header),
        ) => {
            if !to.is_empty() {
                cx.out.send(account, from, Outgoing { header, ..Outgoing::answer(&to, b"") });
            }
        }
        (Read::MessageGet(request), _) => {
            request.resume(|request| match Call::parse(request.subject) {
                Some(call) if error.is_some() => {
                    request.refuse(&call, ErrorKind::ClusterNotAvail.into(), cx)
                }
                _ => request.serve_locally(cx),
            })
        }
        (Read::Start(Some(consumer)), _) => cx.work.checks.check_now(consumer),
        (Read::Start(None), _) => cx.changes.resume_deferred(account, &key.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(1);

    /// Returns the reads of rounds 1 and 2, which arrived at 0 s and at 1 s.
    fn two_reads() -> Reads {
        let mut reads = Reads::default();
        for round in [1, 2] {
            let (ticket, now) = (ReadTicket::for_round(round), Time::from_secs(round - 1));
            reads.push(GROUP, ticket, Read::Start(None), now);
        }
        reads
    }

    /// For each read that leaves the queue, whether it is served.
    fn popped(reads: &mut Reads, now: Time, confirmed: &[u64]) -> Vec<bool> {
        let is_ready = |ticket| confirmed.iter().any(|it| ReadTicket::for_round(*it) == ticket);
        std::iter::from_fn(|| Some(reads.pop(GROUP, now, is_ready)?.1)).collect()
    }

    #[test]
    fn read_is_released_only_when_its_own_round_is_confirmed() {
        let mut reads = two_reads();
        assert_eq!(popped(&mut reads, Time::from_secs(1), &[]), [false; 0]);
        assert_eq!(popped(&mut reads, Time::from_secs(1), &[1]), [true]);
        assert_eq!(reads.queues[&GROUP].bytes, READ_BYTES);
        assert_eq!(popped(&mut reads, Time::from_secs(1), &[1, 2]), [true]);
        assert_eq!(reads.deadline(), None);
    }

    #[test]
    fn an_unconfirmed_read_is_refused_at_its_own_deadline() {
        let mut reads = two_reads();
        assert_eq!(popped(&mut reads, MAX_WAIT, &[]), [false]);
        assert!(reads.deadline().is_some());
        assert_eq!(popped(&mut reads, MAX_WAIT + Time::from_secs(1), &[]), [false]);
    }

    #[test]
    fn group_that_exhausts_its_time_slice_moves_to_the_back_of_the_read_queue() {
        let mut reads = two_reads();
        let other = GroupId::new(5);
        reads.push(other, ReadTicket::for_round(1), Read::Start(None), Time::ZERO);

        reads.pause_after(GROUP, Time::ZERO);
        assert_eq!(reads.waiting_groups(), [other, GROUP]);
        reads.pause_after(other, Time::ZERO);
        assert_eq!(reads.waiting_groups(), [GROUP, other]);
    }
}
