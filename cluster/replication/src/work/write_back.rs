//! Keeps the data that catch-ups and repairs store within the server's [write
//! budget](crate::write_budget), and syncs the data while they run. The log entries that a
//! replica applies before it is current count as part of its catch-up.
//!
//! Invariant: while any writer waits for the budget, each granted reservation of a store either
//! covers data that is being synced, or is released at the end of the turn.

use crate::context::LocalContext;
use crate::write_budget::MAX_BYTES;
use crate::write_budget::Reservation;
use crate::write_budget::Ticket;
use crate::write_budget::WriteBudget;
use jetstream::shard::StreamId;
use jetstream_api::types::StreamSequence;
use jetstream_stream::Stream;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// Syncs begin when all shards together have reserved this much.
const SYNC_BYTES: usize = 2 << 20;
/// A store that has reserved this much waits for its own sync. If that sync hangs, the rest of the
/// budget still has room for the largest job of a log.
const SHARE_BYTES: usize = MAX_BYTES / 3;
const _: () = assert!(SYNC_BYTES <= SHARE_BYTES);

/// The reservations of one shard's stores.
#[derive(Default)]
pub(crate) struct WriteBack {
    /// The reservation for the next write of each replica that had to wait.
    requested: BTreeMap<StreamId, Reservation>,
    /// The reservations for data that was stored and is not covered by a running sync.
    stored: BTreeMap<StreamId, Reservation>,
    /// The reservations for data that is being synced. The data is durable when the given sequence
    /// is durable.
    syncing: BTreeMap<StreamId, (StreamSequence, Reservation)>,
    /// Whether a replica has stored data in its current turn.
    is_due: bool,
}

impl WriteBack {
    /// Returns whether any replica had to wait and has not continued yet.
    #[inline]
    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
            || (!self.syncing.is_empty() && self.syncing.keys().any(|it| self.has_full_share(*it)))
    }

    /// Returns whether a replica must still wait.
    pub(crate) fn holds_back(&self, stream: StreamId) -> bool {
        self.requested.get(&stream).is_some_and(|it| !it.is_granted())
            || self.has_full_share(stream)
    }

    fn has_full_share(&self, stream: StreamId) -> bool {
        let stored = self.stored.get(&stream).map_or(0, Reservation::bytes);
        let syncing = self.syncing.get(&stream).map_or(0, |(_, it)| it.bytes());
        stored + syncing >= SHARE_BYTES
    }

    /// Returns the tickets of the requests that are granted but not used yet.
    pub(crate) fn granted(&self) -> Vec<Ticket> {
        self.requested.values().filter(|it| it.is_granted()).map(Reservation::ticket).collect()
    }

    /// Releases the `granted` requests that are still unused. Their replicas are busy, have failed
    /// or are gone, and must not block the other replicas.
    pub(crate) fn drop_unused(&mut self, granted: &[Ticket]) {
        self.requested.retain(|_, it| !granted.contains(&it.ticket()));
    }

    /// Reserves the bytes that a replica is about to store. Returns `false` if the replica must wait.
    pub(crate) fn reserve(
        &mut self,
        stream: StreamId,
        bytes: usize,
        budget: &Arc<WriteBudget>,
    ) -> bool {
        if self.has_full_share(stream) {
            return false;
        }

        let earlier = self.requested.remove(&stream).filter(|it| it.bytes() >= bytes);
        let reservation = earlier.unwrap_or_else(|| budget.reserve(bytes));
        if !reservation.is_granted() {
            self.requested.insert(stream, reservation);
            return false;
        }

        match self.stored.entry(stream) {
            Entry::Occupied(stored) => stored.into_mut().merge(reservation),
            Entry::Vacant(place) => _ = place.insert(reservation),
        }
        true
    }

    /// Asks for a call of [`WriteBack::advance`] when the current replica's turn ends.
    pub(crate) fn advance_soon(&mut self) {
        self.is_due = true;
    }

    /// Returns whether a replica has asked for a call of [`WriteBack::advance`].
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Releases the reservations whose syncs have finished, and starts the next syncs.
    pub(crate) fn advance(&mut self, cx: &mut LocalContext<'_>) {
        self.is_due = false;
        self.syncing.retain(|stream, (last, _)| awaits_sync(*stream, *last, cx));
        if self.stored.is_empty() || cx.facts.shared.write_budget.demand() < SYNC_BYTES {
            return;
        }

        for (stream, reservation) in std::mem::take(&mut self.stored) {
            if self.syncing.contains_key(&stream) {
                self.stored.insert(stream, reservation);
                continue;
            }
            if let Some(last) = cx.engine.stream(stream).map(Stream::last_sequence)
                && awaits_sync(stream, last, cx)
            {
                self.syncing.insert(stream, (last, reservation));
            }
        }
    }
}

/// Returns whether a stream's messages up to `last` still need a sync, and starts the sync if so.
/// Returns `false` for a stream that is gone or has failed, so that it does not block other
/// streams.
fn awaits_sync(stream: StreamId, last: StreamSequence, cx: &mut LocalContext<'_>) -> bool {
    cx.engine.stream(stream).is_some_and(|it| it.write_error().is_none())
        && cx.with_stream(stream, |it, cx| it.sync_through(last, cx)) == Some(false)
}
