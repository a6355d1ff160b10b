//! Keeps the entries that leaders read for members that catch up within the members'
//! [windows](crate::shard::peer_windows).
//!
//! A leader reads its next entries when it has sent the last ones, so holding a read's outcome holds
//! the whole catch-up. A member acknowledges entries when they arrive
//! ([`Received`](crate::raft::types::ExtensionKind::Received)) and again when they are durable. A
//! Go server does neither, so it gets its entries at once.
//!
//! Invariant: an outcome is sent only in the term in which it was read. The log may differ later.

use crate::raft::Time;
use crate::raft::types::{Found, Index, LogReadOutcome, PeerId, Term};
use crate::shard::peer_windows::{Offset, POLL_INTERVAL, PeerWindows, Place};
use jetstream::shard::GroupId;
use std::collections::{BTreeMap, VecDeque};

/// A member acknowledges the arrival of entries after so many bytes.
pub(super) const ACKNOWLEDGED_BYTES: usize = 16 << 10;
/// Bytes that an entry takes on a route besides its operations.
const OVERHEAD: usize = 128;
/// The most bytes that a member may have been sent and not have synced. The member drops entries
/// at [`MAX_UNWRITTEN_BYTES`](super::MAX_UNWRITTEN_BYTES).
const MAX_UNSYNCED_BYTES: usize = super::MAX_UNWRITTEN_BYTES / 2;
/// A catch-up ends if its member acknowledges nothing for so long. The member then asks again.
const SILENT_FOR: Time = Time::from_secs(30);

/// The catch-ups of logs that one shard serves.
#[derive(Default)]
pub(super) struct LogSenders {
    windows: PeerWindows,
    senders: BTreeMap<(GroupId, PeerId), LogSender>,
    /// The groups with an outcome that waits for the window, by member and ticket.
    queues: BTreeMap<PeerId, BTreeMap<u64, (GroupId, Place)>>,
    /// When to look at the queues again.
    poll_at: Time,
    /// When to look for silent members again.
    sweep_at: Time,
}

#[derive(Default)]
struct LogSender {
    held: Option<(Term, LogReadOutcome)>,
    /// The ticket with which `held` waits for the window.
    ticket: Option<u64>,
    /// The entries that are not durable on the member; the first `arrived` ones have arrived.
    unsynced: VecDeque<Sent>,
    arrived: usize,
    unsynced_bytes: usize,
    /// Since when the `unsynced` entries have waited for an acknowledgement.
    waits_since: Time,
}

struct Sent {
    index: Index,
    bytes: usize,
    end: Offset,
}

/// The index and the bytes of each message that an outcome becomes.
fn messages(outcome: &LogReadOutcome) -> Vec<(Index, usize)> {
    match &outcome.found {
        Found::Entries(records) => {
            records.iter().map(|it| (it.entry.position().index, it.weight() + OVERHEAD)).collect()
        }
        Found::Snapshot(snapshot) => vec![(snapshot.last.index, snapshot.data.len() + OVERHEAD)],
        Found::Nothing => Vec::new(),
    }
}

impl LogSenders {
    pub(super) fn new(windows: PeerWindows) -> LogSenders {
        LogSenders { windows, ..LogSenders::default() }
    }

    pub(super) fn windows(&self) -> &PeerWindows {
        &self.windows
    }

    /// Holds what the leader of `term` has read, until [`LogSenders::take_admitted`] returns it.
    pub(super) fn hold(&mut self, id: GroupId, term: Term, outcome: LogReadOutcome) {
        let peer = outcome.read.peer;
        self.senders.entry((id, peer)).or_default().held = Some((term, outcome));
        self.enqueue(id, peer);
    }

    /// Lets a held outcome wait for the window, unless the member's disk is too far behind.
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

    /// The next outcome that may be sent, with its term. [`LogSenders::record_sent`] must follow if
    /// the outcome is sent.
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
            sender.unsynced.push_back(Sent { index, bytes, end });
            sender.unsynced_bytes += bytes;
        }
    }

    /// Records that a member has got the entries up to `index`.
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

    /// Records that a member has asked anew, and so discards what is on its way. The member keeps
    /// its place, or the transfers in a long queue would all start again just before their turn.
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

    /// Ends the catch-ups whose members are silent, and forgets those that have ended.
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

    /// When [`LogSenders::take_admitted`] may have an outcome.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.queues.is_empty()).then_some(self.poll_at)
    }
}
