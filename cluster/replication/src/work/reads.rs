//! Serves reads of streams with `read_consistency: strong` (docs/consistency.md).
//!
//! A strong read waits here until its replica has applied everything that was committed when the
//! read arrived ([`Raft::read`]). The read is then served like any other read.
//!
//! Invariant: a waiting read is either served after its group has confirmed the read, or gets an
//! error within [`MAX_WAIT`].

use crate::groups::handle::GroupHandle;
use crate::request::PendingRequest;
use cluster_raft::types::Term;
use cluster_raft::{Raft, ReadTicket, State};
use jetstream::shard::Host;
use jetstream::shard::{GroupId, Shard, StreamId, Target};
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::message::Incoming;
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_stream::OutboundMessage;
use jetstream_util::meter::Charge;
use jetstream_util::time::{Time, Timestamp};
use std::collections::{BTreeMap, VecDeque};

/// How long a read may wait. The time is long enough for an election after a crash, and short
/// enough for the error to reach most clients.
const MAX_WAIT: Time = Time::from_secs(2);

/// How often waiting reads are checked against [`MAX_WAIT`].
pub(crate) const EXPIRY_INTERVAL: Time = Time::from_millis(50);

/// The memory charged for a waiting read in addition to its subjects, header and payload.
const READ_BYTES: usize = 256;

/// An operation that waits for a stream's group to confirm a read.
pub enum Read {
    /// A direct get.
    DirectGet(Target, Incoming),
    /// A `STREAM.MSG.GET` request.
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
    pub(crate) fn subject(&self) -> &[u8] {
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
    pub(crate) fn is_outdated(&self, raft: Option<&Raft>) -> bool {
        matches!(self, Read::Refusal(_, term) if term.is_none() || *term != raft.and_then(led_term))
    }
}

pub(crate) fn led_term(raft: &Raft) -> Option<Term> {
    (raft.state() == State::Leader).then(|| raft.hard_state().term)
}

/// The reads of one stream, in the order of their tickets and their deadlines.
#[derive(Default)]
pub(crate) struct Queue {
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
    pub(crate) queues: BTreeMap<GroupId, Queue>,
    /// The reads of new consumers, by the stream's group and the consumer's name and creation time.
    starts: BTreeMap<(GroupId, String, Timestamp), (ReadTicket, Time)>,
    pub(crate) due: Time,
    /// The group at which the next turn starts, so that a busy group does not starve the other
    /// groups.
    first: GroupId,
}

/// Returns whether a stream asks for strong reads.
pub fn is_strong(stream: StreamId, engine: &Shard) -> bool {
    engine.stream(stream).is_some_and(|it| it.guarantees().reads == ReadConsistency::Strong)
}

impl Reads {
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.queues.is_empty()).then_some(self.due)
    }

    /// Returns whether the stream of `group` has applied everything that was committed
    /// before a consumer was created. If the result is `false`, a retry is triggered when the
    /// result may have changed. For a replicated consumer, the consumer's group `own` is checked.
    /// For an unreplicated consumer, the stream's deferred changes are queued again.
    pub(crate) fn may_start(
        &mut self,
        group: &mut GroupHandle<'_>,
        (name, created): (&str, Timestamp),
        own: Option<GroupId>,
        now: Time,
        out: &mut dyn Host,
    ) -> bool {
        let key = (group.id(), name.to_owned(), created);
        match self.starts.get(&key) {
            Some((ticket, _)) if group.raft().is_some_and(|it| it.can_read(*ticket)) => true,
            Some((_, until)) if now < *until => false,
            _ => match group.with_raft(now, out, Raft::read) {
                Some(Some(ticket)) => {
                    self.starts.insert(key, (ticket, now + MAX_WAIT));
                    self.push(group.id(), ticket, Read::Start(own), now);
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

    pub(crate) fn push(&mut self, id: GroupId, ticket: ReadTicket, read: Read, now: Time) {
        if self.queues.is_empty() {
            self.due = now + EXPIRY_INTERVAL;
        }
        let queue = self.queues.entry(id).or_default();
        queue.set_bytes(queue.bytes + read.bytes());
        queue.reads.push_back((ticket, now + MAX_WAIT, read));
    }

    /// Returns whether `memory` has room for another read of the group `id`. An empty queue always
    /// has room.
    pub(crate) fn admits(&mut self, id: GroupId, memory: &WorkingMemory) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else { return true };
        memory.admits(Use::Replies, queue.charge.get_or_insert_with(|| memory.charge(Use::Replies)))
    }

    /// Returns the groups that have reads, in the order in which they are served.
    pub(crate) fn waiting_groups(&self) -> Vec<GroupId> {
        let circle = self.queues.range(self.first..).chain(self.queues.range(..self.first));
        circle.map(|(id, _)| *id).collect()
    }

    /// Records that the turn ended while serving the group `id`. The next turn is due immediately,
    /// and serves this group last.
    pub(crate) fn pause_after(&mut self, id: GroupId, now: Time) {
        self.first = GroupId::new(id.get().wrapping_add(1));
        self.due = now;
    }

    /// Takes a group's first read if the read `is_ready` or has expired. The returned flag is
    /// `true` if the read is ready.
    pub(crate) fn pop(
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
