//! A queue in which accounts take turns, and no account occupies all threads.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

struct AccountQueue<T> {
    waiting: VecDeque<T>,
    running: usize,
}

/// Work of several accounts. Each account's work is served in order.
pub(crate) struct Turns<T> {
    /// Has only the accounts with waiting or running work.
    accounts: BTreeMap<Arc<str>, AccountQueue<T>>,
    max_running: usize,
    last_served: Arc<str>,
}

impl<T> Turns<T> {
    /// Creates a queue in which an account may have `max_running` items under way.
    pub(crate) fn new(max_running: usize) -> Turns<T> {
        Turns { accounts: BTreeMap::new(), max_running, last_served: "".into() }
    }

    pub(crate) fn waiting(&self, account: &str) -> usize {
        self.accounts.get(account).map_or(0, |queue| queue.waiting.len())
    }

    pub(crate) fn push(&mut self, account: &Arc<str>, item: T) {
        let empty = || AccountQueue { waiting: VecDeque::new(), running: 0 };
        self.accounts.entry(account.clone()).or_insert_with(empty).waiting.push_back(item);
    }

    /// The item that [`Turns::start`] would return.
    pub(crate) fn peek(&self) -> Option<(&Arc<str>, &T)> {
        let last = &*self.last_served;
        let later = self.accounts.range::<str, _>((Bound::Excluded(last), Bound::Unbounded));
        let earlier = self.accounts.range::<str, _>((Bound::Unbounded, Bound::Included(last)));
        let mut admitted = later.chain(earlier).filter(|(_, it)| it.running < self.max_running);
        admitted.find_map(|(account, queue)| Some((account, queue.waiting.front()?)))
    }

    /// Takes the next item. The caller must call [`Turns::end`] when the item is done.
    pub(crate) fn start(&mut self) -> Option<(Arc<str>, T)> {
        let account = self.peek()?.0.clone();
        let queue = self.accounts.get_mut(&account)?;
        queue.running += 1;
        self.last_served = account.clone();
        Some((account, queue.waiting.pop_front()?))
    }

    /// Counts work that has not waited in this queue. Returns `false` if the account has no turn
    /// left.
    pub(crate) fn start_other(&mut self, account: &Arc<str>) -> bool {
        let empty = || AccountQueue { waiting: VecDeque::new(), running: 0 };
        let queue = self.accounts.entry(account.clone()).or_insert_with(empty);
        let has_turn = queue.running < self.max_running;
        queue.running += usize::from(has_turn);
        has_turn
    }

    pub(crate) fn end(&mut self, account: &str) {
        let Some(queue) = self.accounts.get_mut(account) else { return };
        queue.running -= 1;
        if queue.running == 0 && queue.waiting.is_empty() {
            self.accounts.remove(account);
        }
    }
}
