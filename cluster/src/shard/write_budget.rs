//! The bytes that a server's catch-ups and repairs may have written and not synced, in stores and
//! RAFT logs together. Without a bound they would reach the disk in bursts, and the syncs that
//! clients wait for would queue behind them.
//!
//! A writer reserves its bytes, writes once they are granted, and drops the [`Reservation`] after
//! its sync. Grants follow the order of the requests, so small writes do not starve a large one.
//!
//! Invariant: at most [`MAX_BYTES`] are granted, or one larger reservation alone.

use jetstream::disk::MAX_JOURNALED_REFILL_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of the budget. Below the 16 MiB of docs/scaling.md, it leaves room for what is synced
/// only in the journal, for the headers of records and for tombstones.
pub(crate) const MAX_BYTES: usize = 12 << 20;
const _: () = assert!(MAX_BYTES as u64 + MAX_JOURNALED_REFILL_BYTES <= 14 << 20);

/// The budget of one server, which its shards share.
#[derive(Default)]
pub(crate) struct WriteBudget {
    state: Mutex<State>,
    /// See [`WriteBudget::demand`]. Shards read it in every turn, so it needs no lock.
    demand: AtomicUsize,
}

#[derive(Default)]
struct State {
    granted_bytes: usize,
    /// The bytes of each reservation that is not granted yet.
    waiting: BTreeMap<Ticket, usize>,
    next: Ticket,
}

/// A reservation's place in the order of requests.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

/// A part of the budget, granted or waiting. Dropping it gives it back.
pub(crate) struct Reservation {
    budget: Arc<WriteBudget>,
    ticket: Ticket,
    bytes: usize,
}

impl WriteBudget {
    /// Requests `bytes`. Nothing announces the grant: the caller must poll for it.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.demand.fetch_add(bytes, Ordering::Relaxed);
        let mut state = self.state.lock();
        let ticket = state.next;
        state.next.0 += 1;
        state.waiting.insert(ticket, bytes);
        state.grant();
        Reservation { budget: Arc::clone(self), ticket, bytes }
    }

    /// Whether a reservation is neither granted nor dropped.
    pub(crate) fn is_waiting(&self, ticket: Ticket) -> bool {
        self.state.lock().waiting.contains_key(&ticket)
    }

    /// The bytes of all reservations. They exceed [`MAX_BYTES`] while one waits.
    pub(crate) fn demand(&self) -> usize {
        self.demand.load(Ordering::Relaxed)
    }
}

impl State {
    fn grant(&mut self) {
        while let Some(first) = self.waiting.first_entry()
            && (self.granted_bytes == 0 || self.granted_bytes + *first.get() <= MAX_BYTES)
        {
            self.granted_bytes += first.remove();
        }
    }
}

impl Reservation {
    pub(crate) fn ticket(&self) -> Ticket {
        self.ticket
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_granted(&self) -> bool {
        !self.budget.is_waiting(self.ticket)
    }

    /// Takes over the bytes of `other`. Both must be granted.
    pub(crate) fn merge(&mut self, mut other: Reservation) {
        debug_assert!(self.is_granted() && other.is_granted());
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        if state.waiting.remove(&self.ticket).is_none() {
            state.granted_bytes -= self.bytes;
        }
        state.grant();
        self.budget.demand.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_above_the_budget_goes_alone_and_in_its_turn() {
        let budget = Arc::new(WriteBudget::default());
        let [before, large, after] = [1, 2 * MAX_BYTES, 1].map(|bytes| budget.reserve(bytes));
        assert!(before.is_granted() && !large.is_granted() && !after.is_granted());
        drop(before);
        assert!(large.is_granted() && !after.is_granted());
        drop(large);
        assert!(after.is_granted());
    }

    #[test]
    fn merged_and_abandoned_reservations_give_back_just_their_bytes() {
        let budget = Arc::new(WriteBudget::default());
        let [mut first, second, abandoned, last] =
            [MAX_BYTES / 2; 4].map(|bytes| budget.reserve(bytes));
        first.merge(second);
        drop(abandoned);
        assert!(!last.is_granted());
        drop(first);
        assert!(last.is_granted());
        assert_eq!(budget.demand(), MAX_BYTES / 2);
    }
}
