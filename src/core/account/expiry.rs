//! Expiry of pending service responses. One thread serves the tables of all accounts, and sleeps
//! until the earliest deadline. The thread also sends the [withdrawals](super::imported_pulls) of pull
//! requests.

use super::Account;
use super::imported_pulls::Withdrawal;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The minimum interval between scans of the tables, however short the response thresholds are.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
/// The pause after a scan, as a multiple of the scan's duration. Reactors have to wait for a
/// table's lock during the scan.
const PAUSE_PER_SCAN: u32 = 10;
/// The upper limit of the pause, because the process may have been suspended during the scan.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The time limit for checking ended subscriptions between two scans.
const MAX_CHECK_TIME: Duration = Duration::from_secs(2);
/// The maximum number of ended subscriptions that are queued for checking. The responses of further
/// subscriptions simply time out.
const MAX_ENDED_INTEREST: usize = 1024;
/// The maximum number of queued withdrawals, which is the most requests that a consumer holds.
/// Further requests stay until they expire.
const MAX_WITHDRAWALS: usize = 65_536;

/// The work for which the thread has woken up.
enum Task {
    /// Check these ended subscriptions, and scan the tables.
    Scan(Vec<(u32, Box<[u8]>)>),
    Withdraw(Vec<Withdrawal>),
}

#[derive(Default)]
struct ExpiryState {
    /// When the next scan is due.
    next: Option<Instant>,
    /// The account id and subject of each ended subscription to check.
    ended_interest: Vec<(u32, Box<[u8]>)>,
    withdrawals: Vec<Withdrawal>,
    ended: bool,
}

/// The schedule of the expiry thread.
#[derive(Default)]
pub struct Expiry {
    state: Mutex<ExpiryState>,
    changed: Condvar,
}

impl Expiry {
    /// Makes the thread wake up no later than `deadline`.
    pub(crate) fn wake_by(&self, deadline: Instant) {
        let mut state = self.state.lock();
        if state.next.is_none_or(|next| deadline < next) {
            state.next = Some(deadline);
            self.changed.notify_one();
        }
    }

    /// Queues a check for an ended subscription to `subject`, in an account that awaits too many
    /// responses to check inline.
    pub(super) fn queue_check(&self, account: u32, subject: &[u8]) {
        let mut state = self.state.lock();
        if state.ended_interest.len() < MAX_ENDED_INTEREST {
            state.ended_interest.push((account, subject.into()));
            self.changed.notify_one();
        }
    }

    pub(super) fn queue_withdrawal(&self, withdrawal: Withdrawal) {
        let mut state = self.state.lock();
        if !state.ended && state.withdrawals.len() < MAX_WITHDRAWALS {
            state.withdrawals.push(withdrawal);
            self.changed.notify_one();
        }
    }

    /// Ends the thread.
    pub fn end(&self) {
        let unsent = {
            let mut state = self.state.lock();
            state.ended = true;
            std::mem::take(&mut state.withdrawals)
        };
        // Dropping an account can queue a withdrawal, so the lock must be free.
        drop(unsent);
        self.changed.notify_all();
    }

    /// Expires the pending responses of all accounts, until the thread is ended. `withdraw` must
    /// publish its messages.
    pub fn run(
        &self,
        accounts: impl Fn() -> Vec<Arc<Account>>,
        mut withdraw: impl FnMut(&[Withdrawal]),
    ) {
        let mut earliest_scan = Instant::now();
        while let Some(task) = self.wait() {
            let ended_interest = match task {
                Task::Scan(ended_interest) => ended_interest,
                Task::Withdraw(withdrawals) => {
                    withdraw(&withdrawals);
                    continue;
                }
            };
            let accounts = accounts();
            let deadline = Instant::now() + MAX_CHECK_TIME;
            for (id, subject) in ended_interest {
                if let Some(account) = accounts.iter().find(|account| account.id == id) {
                    account.prune_all_awaited(&subject, deadline);
                }
            }

            let now = Instant::now();
            if now < earliest_scan {
                self.wake_by(earliest_scan);
                continue;
            }
            let next = accounts.iter().filter_map(|a| a.existing_responses()?.expire(now)).min();
            earliest_scan =
                now + (now.elapsed() * PAUSE_PER_SCAN).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            if let Some(next) = next {
                self.wake_by(next.max(earliest_scan));
            }
        }
    }

    /// Waits until work is due. Returns `None` when the thread must end.
    fn wait(&self) -> Option<Task> {
        let mut state = self.state.lock();
        loop {
            if state.ended {
                return None;
            }
            if !state.ended_interest.is_empty() {
                // Clearing the deadline is safe, because the caller either scans all tables or
                // schedules a new scan.
                state.next = None;
                return Some(Task::Scan(std::mem::take(&mut state.ended_interest)));
            }
            match state.next {
                Some(next) if next <= Instant::now() => {
                    state.next = None;
                    return Some(Task::Scan(Vec::new()));
                }
                _ if !state.withdrawals.is_empty() => {
                    return Some(Task::Withdraw(std::mem::take(&mut state.withdrawals)));
                }
                None => self.changed.wait(&mut state),
                Some(next) => {
                    self.changed.wait_until(&mut state, next);
                }
            }
        }
    }
}
