//! When answers that are waited for are forgotten: one thread looks after the tables of all
//! accounts, and sleeps until the first of them is due.

use super::Account;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The tables are not looked at more often than this, however short the configured times are.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
/// Ended subscriptions that wait to be looked at. What they leave behind beyond that is forgotten
/// with time.
const MAX_ENDED_INTEREST: usize = 1024;

#[derive(Default)]
struct State {
    /// When a table has to be looked at next.
    next: Option<Instant>,
    /// Accounts, by their number, in which subscriptions to these subjects have ended.
    ended_interest: Vec<(u32, Box<[u8]>)>,
    ended: bool,
}

/// Tells the thread when to look.
#[derive(Default)]
pub struct Expiry {
    state: Mutex<State>,
    changed: Condvar,
}

impl Expiry {
    /// Something is due then.
    pub fn wake_by(&self, deadline: Instant) {
        let mut state = self.state.lock();
        if state.next.is_none_or(|next| deadline < next) {
            state.next = Some(deadline);
            self.changed.notify_one();
        }
    }

    /// A subscription to `subject` has ended in the account of that number, where many answers are
    /// waited for.
    pub(super) fn look_at(&self, account: u32, subject: &[u8]) {
        let mut state = self.state.lock();
        if state.ended_interest.len() < MAX_ENDED_INTEREST {
            state.ended_interest.push((account, subject.into()));
            self.changed.notify_one();
        }
    }

    /// Ends the thread.
    pub fn end(&self) {
        self.state.lock().ended = true;
        self.changed.notify_all();
    }

    /// Forgets what is due in the accounts there are, until it is ended.
    pub fn run(&self, accounts: impl Fn() -> Vec<Arc<Account>>) {
        while let Some(ended_interest) = self.wait() {
            let now = Instant::now();
            let accounts = accounts();
            for (id, subject) in ended_interest {
                if let Some(account) = accounts.iter().find(|account| account.id == id) {
                    account.look_at_all_awaited(&subject);
                }
            }
            let next = accounts.iter().filter_map(|a| a.existing_responses()?.expire(now)).min();
            if let Some(next) = next {
                self.wake_by(next.max(now + SHORTEST_PAUSE));
            }
        }
    }

    /// Waits until something is due; returns the subscriptions that have ended. `None` at the end.
    fn wait(&self) -> Option<Vec<(u32, Box<[u8]>)>> {
        let mut state = self.state.lock();
        loop {
            if state.ended {
                return None;
            }
            if !state.ended_interest.is_empty() {
                // The tables are looked at as well, so nothing is missed.
                state.next = None;
                return Some(std::mem::take(&mut state.ended_interest));
            }
            match state.next {
                None => self.changed.wait(&mut state),
                Some(next) if next <= Instant::now() => {
                    state.next = None;
                    return Some(Vec::new());
                }
                Some(next) => {
                    self.changed.wait_until(&mut state, next);
                }
            }
        }
    }
}
