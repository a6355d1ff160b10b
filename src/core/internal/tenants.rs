//! Fair scheduling for a thread that works for many accounts, such as `system`, `mqtt` and
//! `callout`. Tenants control both the amount of work and the cost of each item.
//!
//! Each account has a queue and a debt. The debt is the time that the account's work has taken,
//! plus the time that sending its replies takes at a fixed rate. The debt decreases as time passes.
//! The account whose debt ends first is served next, and an account whose debt exceeds [`MAX_DEBT`]
//! has to wait.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

/// The memory overhead of a work item, in addition to its strings.
const ITEM_BYTES: usize = 1024;
/// Allows 8 MB of replies per second, because the replies share the system account's route with
/// RAFT.
const NANOS_PER_BYTE: u64 = 125;
/// How far an account may be ahead of its rate.
const MAX_DEBT: Duration = Duration::from_secs(1);

/// The waiting work of all accounts. The driver calls [`TenantQueues::pop`], does the work, and
/// calls [`TenantQueues::charge`].
pub struct TenantQueues<T> {
    /// By the id of the account.
    tenants: HashMap<u32, Tenant<T>>,
    /// Invariant: contains `debt_ends` and the id of exactly those accounts that have queued work.
    order: BTreeSet<(Instant, u32)>,
    /// The maximum queued bytes per account. Further work is dropped, because pausing the inbox
    /// would stop all accounts.
    max_bytes: usize,
}

struct Tenant<T> {
    /// The work items, each with its size in bytes.
    queue: VecDeque<(T, usize)>,
    queued_bytes: usize,
    debt_ends: Instant,
}

impl<T> TenantQueues<T> {
    /// Creates queues that hold at most `max_bytes` for each account.
    pub fn new(max_bytes: usize) -> Self {
        TenantQueues { tenants: HashMap::new(), order: BTreeSet::new(), max_bytes }
    }

    /// Queues a work item whose strings take `bytes` bytes. Returns whether the account's queue had
    /// room for the item.
    pub fn push(&mut self, account: u32, work: T, bytes: usize, now: Instant) -> bool {
        let bytes = bytes + ITEM_BYTES;
        let queued = self.tenants.get(&account).map_or(0, |tenant| tenant.queued_bytes);
        let has_room = queued + bytes <= self.max_bytes;
        if has_room {
            self.enqueue(account, work, bytes, now);
        }
        has_room
    }

    /// Queues work that must not be dropped. The work does not count towards the limit, so the
    /// caller must bound it.
    pub fn push_uncounted(&mut self, account: u32, work: T, now: Instant) {
        self.enqueue(account, work, 0, now);
    }

    fn enqueue(&mut self, account: u32, work: T, bytes: usize, now: Instant) {
        if self.tenants.len() == self.tenants.capacity() {
            self.tenants.retain(|_, tenant| !tenant.queue.is_empty() || tenant.debt_ends > now);
            // Leave room for the table to double, so that this scan is rare.
            self.tenants.reserve(self.tenants.len());
        }
        let new = || Tenant { queue: VecDeque::new(), queued_bytes: 0, debt_ends: now };
        let tenant = self.tenants.entry(account).or_insert_with(new);
        tenant.queued_bytes += bytes;
        tenant.queue.push_back((work, bytes));
        self.order.insert((tenant.debt_ends, account));
    }

    /// Returns the time from `now` until work is due, or `None` if no work is queued.
    pub fn due_in(&self, now: Instant) -> Option<Duration> {
        let (debt_ends, _) = self.order.first()?;
        Some(debt_ends.saturating_duration_since(now + MAX_DEBT))
    }

    /// Takes the next work that is due, with the id of its account.
    pub fn pop(&mut self, now: Instant) -> Option<(u32, T)> {
        if !self.due_in(now)?.is_zero() {
            return None;
        }
        let (_, account) = *self.order.first()?;
        let tenant = self.tenants.get_mut(&account)?;
        let (work, bytes) = tenant.queue.pop_front()?;
        tenant.queued_bytes -= bytes;
        if tenant.queue.is_empty() {
            tenant.queue.shrink_to_fit();
            self.order.pop_first();
        }
        Some((account, work))
    }

    /// Adds work that has ended at `now` to the debt of its account.
    pub fn charge(&mut self, account: u32, took: Duration, sent_bytes: u64, now: Instant) {
        let Some(tenant) = self.tenants.get_mut(&account) else { return };
        let has_work = self.order.remove(&(tenant.debt_ends, account));
        let sending = Duration::from_nanos(sent_bytes.saturating_mul(NANOS_PER_BYTE));
        // Cap `took`, because the process may have been suspended during the work.
        tenant.debt_ends = tenant.debt_ends.max(now) + took.min(MAX_DEBT) + sending;
        if has_work {
            self.order.insert((tenant.debt_ends, account));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_QUEUED_BYTES: usize = 1024 * 1024;

    #[test]
    fn push_uncounted_succeeds_on_a_full_queue_and_keeps_the_order() {
        let (mut queues, now) = (TenantQueues::new(ITEM_BYTES), Instant::now());
        assert!(queues.push(1, "reply", 0, now) && !queues.push(1, "dropped", 0, now));
        queues.push_uncounted(1, "command", now);
        assert_eq!([queues.pop(now), queues.pop(now)], [Some((1, "reply")), Some((1, "command"))]);
    }

    #[test]
    fn a_flooding_account_delays_another_account_by_at_most_one_request() {
        let (mut queues, now) = (TenantQueues::new(MAX_QUEUED_BYTES), Instant::now());
        let bytes = MAX_QUEUED_BYTES / 8 - ITEM_BYTES;
        assert_eq!((0..100).filter(|number| queues.push(1, *number, bytes, now)).count(), 8);
        assert!(queues.push(2, 0, bytes, now));

        for expected in [(1, 0), (2, 0), (1, 1), (1, 2)] {
            assert_eq!(queues.pop(now), Some(expected));
            queues.charge(expected.0, Duration::from_millis(1), 0, now);
        }
        assert!(queues.push(1, 100, bytes, now));
    }

    #[test]
    fn large_replies_delay_only_their_own_account() {
        let (mut queues, now) = (TenantQueues::new(MAX_QUEUED_BYTES), Instant::now());
        queues.push(1, "large", 0, now);
        assert_eq!(queues.pop(now), Some((1, "large")));
        queues.charge(1, Duration::ZERO, 24_000_000, now);
        assert_eq!(queues.due_in(now), None);

        queues.push(1, "next", 0, now);
        queues.push(2, "other", 0, now);
        assert_eq!([queues.pop(now), queues.pop(now)], [Some((2, "other")), None]);
        let wait = Duration::from_secs(2);
        assert_eq!(queues.due_in(now), Some(wait));
        assert_eq!(queues.pop(now + wait), Some((1, "next")));
    }
}
