//! Flow control for a peer that is catching up. A single window covers all transfers from this
//! server to the peer: log entries, and the messages of catch-ups and repairs. The shards of a
//! server share the windows.
//!
//! Heartbeats and new entries use the same connection as these transfers, and wait behind any
//! queued transfer data. The window is therefore derived from the receiver's acknowledgements: it
//! is the number of bytes acknowledged within about the last [`HORIZON`]. The queue then takes
//! about that long to drain on any link. On a fast link, the window doubles with every round trip.
//!
//! A connection delivers in order, so an acknowledgement covers all earlier bytes of every
//! transfer. A transfer whose receiver is stuck therefore does not block other transfers for long.
//!
//! Invariant: a transfer is admitted only if the window has room for all transfers that have waited
//! longer. The bytes in flight exceed the window by at most one read or message per shard.

use cluster_raft::types::PeerId;
use jetstream_util::time::{Instant, Time};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The target time for delivering the bytes in flight. A follower is no longer current after it
/// misses two heartbeats.
const HORIZON: Time = Time::from_millis(500);
/// The window of a peer that has acknowledged nothing.
const MIN_BYTES: u64 = 64 << 10;
/// Unacknowledged bytes stop counting as in flight after this time plus their expected transmission
/// time.
const PATIENCE: Time = Time::from_secs(1);
/// The minimum number of bytes that a link is expected to carry from one server within [`HORIZON`].
/// This equals 2 Mbit/s.
const MIN_CARRIED: u64 = 128 << 10;
/// How often a waiting transfer polls its window. Polling is needed because the acknowledgements
/// may arrive on another shard.
pub(crate) const POLL_INTERVAL: Time = Time::from_millis(10);

/// The windows of all peers, shared by the shards of a server.
#[derive(Default)]
pub struct SharedWindows(Mutex<State>);

#[derive(Default)]
struct State {
    /// The instant at which the first shard's [`Time`] was zero.
    since: Option<Instant>,
    peers: BTreeMap<PeerId, Window>,
    next_ticket: u64,
    /// When bytes of any transfer to this server last arrived.
    received_at: Time,
}

#[derive(Default)]
struct Window {
    sent: Offset,
    /// The bytes before this offset are no longer in flight.
    arrived: Offset,
    /// The number of recently acknowledged bytes as of `acknowledged_at`. The value decays to zero
    /// within [`HORIZON`].
    granted: u64,
    acknowledged_at: Time,
    /// The time since which the bytes in flight have been waiting for an acknowledgement.
    waits_since: Time,
    /// The bytes that each waiting transfer wants to send, by its ticket.
    waiting: BTreeMap<u64, u64>,
}

/// A position in the sequence of all bytes that transfers have sent to one peer.
pub(crate) type Offset = u64;

/// A shard's access to the windows.
#[derive(Clone, Default)]
pub struct PeerWindows {
    shared: Arc<SharedWindows>,
    /// How far the shard's clock is behind that of the first shard.
    clock_offset: Time,
}

/// A transfer's place in the queue for a window. Dropping the value leaves the queue.
pub(crate) struct Place {
    shared: Arc<SharedWindows>,
    peer: PeerId,
    ticket: u64,
}

impl Place {
    /// Returns the ticket number. Lower tickets are admitted first.
    pub(crate) fn ticket(&self) -> u64 {
        self.ticket
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(window) = self.shared.0.lock().peers.get_mut(&self.peer) {
            window.waiting.remove(&self.ticket);
        }
    }
}

impl Window {
    fn granted_at(&self, now: Time) -> u64 {
        let left = HORIZON.saturating_sub(now.saturating_sub(self.acknowledged_at));
        self.granted.saturating_mul(left.as_micros() as u64) / HORIZON.as_micros() as u64
    }

    /// Returns the number of bytes that may be sent now.
    fn room(&mut self, now: Time) -> u64 {
        let horizons = (self.sent - self.arrived) as f64 / self.granted.max(MIN_CARRIED) as f64;
        if self.waits_since + PATIENCE + HORIZON.mul_f64(horizons) <= now {
            self.arrived = self.sent;
        }
        (MIN_BYTES + self.granted_at(now)).saturating_sub(self.sent - self.arrived)
    }
}

impl PeerWindows {
    /// Creates the handle for a shard whose [`Time`] was zero at `since`.
    pub(crate) fn new(shared: Arc<SharedWindows>, since: Instant) -> PeerWindows {
        let first = *shared.0.lock().since.get_or_insert(since);
        PeerWindows { shared, clock_offset: since.saturating_since(first) }
    }

    fn with<T>(&self, peer: PeerId, now: Time, call: impl FnOnce(&mut Window, Time) -> T) -> T {
        call(self.shared.0.lock().peers.entry(peer).or_default(), now + self.clock_offset)
    }

    /// Queues a transfer that wants to send approximately `bytes` bytes to `peer`.
    pub(crate) fn enqueue(&self, peer: PeerId, bytes: usize) -> Place {
        let mut state = self.shared.0.lock();
        state.next_ticket += 1;
        let ticket = state.next_ticket;
        state.peers.entry(peer).or_default().waiting.insert(ticket, bytes as u64);
        Place { shared: self.shared.clone(), peer, ticket }
    }

    /// Returns the number of bytes that the transfer at `place` may send now, or 0 if the transfer
    /// must wait. The transfer's last read or message may exceed this number.
    pub(crate) fn room(&self, place: &Place, now: Time) -> usize {
        self.with(place.peer, now, |window, now| {
            let room = window.room(now);
            let mut ahead = window.waiting.range(..place.ticket).map(|(_, bytes)| *bytes);
            ahead.try_fold(room, u64::checked_sub).unwrap_or(0) as usize
        })
    }

    /// Records that `bytes` bytes are being sent to `peer`. Returns the offset at which they end.
    pub(crate) fn send(&self, peer: PeerId, bytes: usize, now: Time) -> Offset {
        self.with(peer, now, |window, now| {
            if window.sent == window.arrived {
                window.waits_since = now;
            }
            window.sent += bytes as u64;
            window.sent
        })
    }

    /// Records that the peer has acknowledged `bytes` bytes, which end at `offset`.
    pub(crate) fn acknowledge(&self, peer: PeerId, offset: Offset, bytes: usize, now: Time) {
        self.with(peer, now, |window, now| {
            window.arrived = offset.clamp(window.arrived, window.sent);
            // If the acknowledgement took longer than `HORIZON`, as it can for a large message,
            // count only the share of the bytes that the link carried in one `HORIZON`.
            let took = now.saturating_sub(window.waits_since).max(HORIZON);
            let carried = (bytes as f64 * HORIZON.div_duration_f64(took)) as u64;
            window.granted = window.granted_at(now).saturating_add(carried).min(window.sent);
            window.acknowledged_at = window.acknowledged_at.max(now);
            window.waits_since = now;
        });
    }

    /// Records that the bytes ending at `offset` will never be acknowledged.
    pub(crate) fn abandon(&self, peer: PeerId, offset: Offset) {
        if let Some(window) = self.shared.0.lock().peers.get_mut(&peer) {
            window.arrived = offset.clamp(window.arrived, window.sent);
        }
    }

    /// Returns whether a transfer waits for the window of any peer.
    pub fn is_any_full(&self) -> bool {
        self.shared.0.lock().peers.values().any(|window| !window.waiting.is_empty())
    }

    /// Records that bytes of a transfer to this server have arrived.
    pub(crate) fn record_received(&self, now: Time) {
        self.shared.0.lock().received_at = now + self.clock_offset;
    }

    /// Returns when bytes of any transfer to this server last arrived. While bytes keep arriving,
    /// an unanswered request is not necessarily lost. Its reply may be queued for the sending
    /// server's window, or may be waiting on this server's link behind the bytes of other peers.
    pub(crate) fn received_at(&self) -> Time {
        self.shared.0.lock().received_at.saturating_sub(self.clock_offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::ms;

    const PEER: PeerId = PeerId([1; 8]);
    const MIN: usize = MIN_BYTES as usize;

    #[test]
    fn ack_enlarges_the_send_window_temporarily() {
        let windows = PeerWindows::default();
        let place = windows.enqueue(PEER, 1);
        let first = windows.send(PEER, MIN / 2, ms(0));
        let second = windows.send(PEER, MIN / 2, ms(0));
        assert_eq!(windows.room(&place, ms(0)), 0);

        // The first transfer is stuck, and its acknowledgement comes late.
        windows.acknowledge(PEER, second, MIN / 2, ms(10));
        windows.abandon(PEER, first);
        let rooms = [10, 260, 510].map(|at| windows.room(&place, ms(at)));
        assert_eq!(rooms, [MIN + MIN / 2, MIN + MIN / 4, MIN]);
    }

    #[test]
    fn slow_ack_enlarges_the_send_window_in_proportion_to_the_measured_rate() {
        let windows = PeerWindows::default();
        let end = windows.send(PEER, 16 * MIN, ms(0));
        windows.acknowledge(PEER, end, 16 * MIN, ms(2_000));
        assert_eq!(windows.room(&windows.enqueue(PEER, 1), ms(2_000)), MIN + 4 * MIN);
    }

    #[test]
    fn waiting_transfers_get_the_send_window_in_order_after_unacked_bytes_time_out() {
        let windows = PeerWindows::default();
        windows.send(PEER, 2 * MIN, ms(0));
        let [first, second] = [MIN, 1].map(|bytes| windows.enqueue(PEER, bytes));
        assert_eq!(windows.room(&first, ms(1_499)), 0);
        assert_eq!([&first, &second].map(|it| windows.room(it, ms(1_500))), [MIN, 0]);
        drop(first);
        assert_eq!(windows.room(&second, ms(1_500)), MIN);
    }
}
