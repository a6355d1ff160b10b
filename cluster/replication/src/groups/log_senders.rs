//! Flow control for log catch-ups: keeps the entries that a leader sends to a lagging member within
//! the member's [window](crate::peer_windows).
//!
//! A leader reads its next entries only after it has sent the previous entries, so delaying the
//! result of one log read (its *outcome*) pauses the whole catch-up. A member acknowledges entries
//! when they arrive ([`Received`](cluster_raft::types::ExtensionKind::Received)) and again when
//! they are durable. A Go server sends neither acknowledgement, so it gets its entries immediately.
//!
//! Invariant: an outcome is sent only in the term in which it was read, because the log may differ
//! in a later term.

use crate::peer_windows::Offset;
use crate::peer_windows::POLL_INTERVAL;
use crate::peer_windows::PeerWindows;
use crate::peer_windows::Place;
use cluster_raft::types::{Index, LogReadOutcome, PeerId, ReadContent, Term};
use jetstream::shard::GroupId;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, VecDeque};

/// A member acknowledges the arrival of entries after this many bytes.
pub(super) const ACKNOWLEDGED_BYTES: usize = 16 << 10;
/// The bytes that an entry takes on a route in addition to its operations.
const OVERHEAD: usize = 128;
/// The maximum number of bytes that may be sent to a member but not yet synced by it. The member
/// starts to drop entries at [`MAX_UNWRITTEN_BYTES`](super::MAX_UNWRITTEN_BYTES).
const MAX_UNSYNCED_BYTES: usize = super::MAX_UNWRITTEN_BYTES / 2;
/// A catch-up ends if its member acknowledges nothing for this long. The member then requests a new
/// catch-up.
const SILENT_FOR: Time = Time::from_secs(30);

/// The log catch-ups that one shard serves.
#[derive(Default)]
pub(super) struct LogSenders {
    windows: PeerWindows,
    senders: BTreeMap<(GroupId, PeerId), LogSender>,
    /// The groups whose read outcome is waiting for room in a member's window, by member and
    /// ticket.
    queues: BTreeMap<PeerId, BTreeMap<u64, (GroupId, Place)>>,
    /// When to look at the queues again.
    poll_at: Time,
    /// When to look for silent members again.
    sweep_at: Time,
}

#[derive(Default)]
struct LogSender {
    held: Option<(Term, LogReadOutcome)>,
    /// The ticket that gives `held` its position in the queue for the window.
    ticket: Option<u64>,
    /// The sent entries that are not yet durable on the member. The first `arrived` entries have
    /// reached the member.
    unsynced: VecDeque<SentRecord>,
    arrived: usize,
    unsynced_bytes: usize,
    /// The time since which the `unsynced` entries have been waiting for an acknowledgement.
    waits_since: Time,
}

struct SentRecord {
    index: Index,
    bytes: usize,
    end: Offset,
}

/// Returns the index and the size of each message in which an outcome is sent.
fn messages(outcome: &LogReadOutcome) -> Vec<(Index, usize)> {
    match &outcome.found {
        ReadContent::Entries(records) => {
            records.iter().map(|it| (it.entry.position().index, it.weight() + OVERHEAD)).collect()
        }
        ReadContent::Snapshot(snapshot) => {
            vec![(snapshot.last.index, snapshot.data.len() + OVERHEAD)]
        }
        ReadContent::Nothing => Vec::new(),
    }
}

impl LogSenders {
    pub(super) fn new(windows: PeerWindows) -> LogSenders {
        LogSenders { windows, ..LogSenders::default() }
    }

    pub(super) fn windows(&self) -> &PeerWindows {
        &self.windows
    }

    /// Holds the outcome of a read by the leader of `term`, until [`LogSenders::take_admitted`]
    /// returns the outcome.
    pub(super) fn hold(&mut self, id: GroupId, term: Term, outcome: LogReadOutcome) {
        let peer = outcome.read.peer;
        self.senders.entry((id, peer)).or_default().held = Some((term, outcome));
        self.enqueue(id, peer);
    }

    /// Queues a held outcome until the member's window has room, unless the member's disk is too
    /// far behind.
    fn enqueue(&mut self, id: GroupId, peer: PeerId) {
        if let Some(sender) = self.senders.get_mut(&(id, peer))
            && let Some((_, outcome)) = &sender.held
            && sender.ticket.is_none()
            && sender.unsynced_bytes < MAX_UNSYNCED_BYTES
        {
            let bytes = messages(outcome).iter().map(|(_, bytes)| bytes).sum();
            let place = self.windows.enqueue(peer, bytes);
            sender.ticket = Some(place.ticket());
            self.queues.entry(peer).or_default().insert(place.ticket(), (id, place));
            self.poll_at = Time::ZERO;
        }
    }

    /// Takes the next outcome that may be sent, with its group and term. If the caller sends the
    /// outcome, it must call [`LogSenders::record_sent`].
    pub(super) fn take_admitted(&mut self, now: Time) -> Option<(GroupId, Term, LogReadOutcome)> {
        if self.queues.is_empty() || now < self.poll_at {
            return None;
        }
        let is_admitted = |queue: &BTreeMap<u64, (GroupId, Place)>| {
            queue.values().next().is_some_and(|(_, place)| self.windows.room(place, now) > 0)
        };
        let Some((&peer, queue)) = self.queues.iter_mut().find(|(_, queue)| is_admitted(queue))
        else {
            self.poll_at = now + POLL_INTERVAL;
            return None;
        };

        let (_, (id, _)) = queue.pop_first()?;
        if queue.is_empty() {
            self.queues.remove(&peer);
        }
        let sender = self.senders.get_mut(&(id, peer))?;
        sender.ticket = None;
        sender.held.take().map(|(term, outcome)| (id, term, outcome))
    }

    /// Charges an admitted outcome to its member's window.
    pub(super) fn record_sent(&mut self, id: GroupId, outcome: &LogReadOutcome, now: Time) {
        let peer = outcome.read.peer;
        let sender = self.senders.entry((id, peer)).or_default();
        if sender.unsynced.is_empty() {
            sender.waits_since = now;
        }
        for (index, bytes) in messages(outcome) {
            let end = self.windows.send(peer, bytes, now);
            sender.unsynced.push_back(SentRecord { index, bytes, end });
            sender.unsynced_bytes += bytes;
        }
    }

    /// Records that a member has received the entries up to `index`. `is_synced` says whether the
    /// entries are also durable.
    pub(super) fn acknowledge(
        &mut self,
        (id, peer): (GroupId, PeerId),
        index: Index,
        is_synced: bool,
        now: Time,
    ) {
        let Some(sender) = self.senders.get_mut(&(id, peer)) else { return };
        let count = sender.unsynced.partition_point(|sent| sent.index <= index);
        if count > sender.arrived {
            let new = sender.unsynced.range(sender.arrived..count);
            let (end, bytes) = new.fold((0, 0), |(_, bytes), sent| (sent.end, bytes + sent.bytes));
            self.windows.acknowledge(peer, end, bytes, now);
            sender.arrived = count;
            sender.waits_since = now;
            self.poll_at = Time::ZERO;
        }

        if is_synced && count > 0 {
            sender.unsynced_bytes -=
                sender.unsynced.drain(..count).map(|it| it.bytes).sum::<usize>();
            sender.arrived -= count;
            sender.waits_since = now;
            if sender.unsynced.is_empty() && sender.held.is_none() {
                self.senders.remove(&(id, peer));
            }
            self.enqueue(id, peer);
        }
    }

    /// Records that a member has requested a new catch-up, and therefore discards the entries in
    /// flight. The member keeps its place in the queue; otherwise, the transfers in a long queue
    /// would all restart just before their turn.
    pub(super) fn restart(&mut self, id: GroupId, peer: PeerId) {
        let Some(sender) = self.senders.get_mut(&(id, peer)) else { return };
        if let Some(last) = std::mem::take(&mut sender.unsynced).back() {
            self.windows.abandon(peer, last.end);
        }
        (sender.arrived, sender.unsynced_bytes) = (0, 0);
    }

    fn stop(&mut self, id: GroupId, peer: PeerId) {
        let Some(sender) = self.senders.remove(&(id, peer)) else { return };
        if let Some(last) = sender.unsynced.back() {
            self.windows.abandon(peer, last.end);
        }
        if let Some((ticket, queue)) = sender.ticket.zip(self.queues.get_mut(&peer)) {
            queue.remove(&ticket);
            if queue.is_empty() {
                self.queues.remove(&peer);
            }
        }
    }

    /// Ends the catch-ups whose members are silent, and forgets the catch-ups that have finished.
    pub(super) fn stop_silent(&mut self, now: Time) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SILENT_FOR / 10;
        let is_over = |sender: &LogSender| match sender.unsynced.is_empty() {
            true => sender.held.is_none(),
            false => sender.waits_since + SILENT_FOR <= now,
        };
        let over = self.senders.iter().filter(|(_, sender)| is_over(sender)).map(|(key, _)| *key);
        for (id, peer) in over.collect::<Vec<_>>() {
            self.stop(id, peer);
        }
    }

    /// Returns when [`LogSenders::take_admitted`] may next have an outcome, or `None` if no outcome
    /// is queued.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.queues.is_empty()).then_some(self.poll_at)
    }
}
