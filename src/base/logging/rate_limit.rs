//! Suppresses repeated log statements, and floods of different statements from one account.
//!
//! The first statement with a given key is logged. Further statements with that key are suppressed
//! until a tick removes the expired entry. The key is the rendered text or, if the caller chooses,
//! the text without its variable parts. Callers first call [`StatementLimiter::tick_if_due`], which
//! ticks at most once per [`TICK`], so no background work is needed while nothing is logged.
//!
//! Unlike in the Go server, the table is bounded: statements can contain text that a peer controls,
//! so a peer could otherwise grow the table without limit within one second.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The minimum time between two ticks, and the age at which an entry expires.
pub const TICK: Duration = Duration::from_secs(1);

/// The maximum number of keys that are remembered. Further new statements are suppressed until the
/// next tick, so this is also the maximum number of rate-limited lines per second.
const MAX_STATEMENTS: usize = 16 * 1024;

/// Decides which of the repeated statements are logged; shared by all threads.
#[derive(Default)]
pub struct StatementLimiter {
    hasher: ahash::RandomState,
    seen: Mutex<std::collections::HashMap<u64, Instant, ahash::RandomState>>,
    /// The time of the last tick; `None` before the first statement.
    ticked: Mutex<Option<Instant>>,
}

impl StatementLimiter {
    /// An empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether a statement with this key may be logged now.
    pub fn allow(&self, key: &str, now: Instant) -> bool {
        let hash = self.hasher.hash_one(key);
        let mut seen = self.seen.lock();
        if seen.contains_key(&hash) || seen.len() >= MAX_STATEMENTS {
            return false;
        }
        seen.insert(hash, now);
        true
    }

    /// Ticks if at least [`TICK`] has passed since the last tick.
    pub fn tick_if_due(&self, now: Instant) {
        let mut ticked = self.ticked.lock();
        if ticked.is_none_or(|last| now.saturating_duration_since(last) >= TICK) {
            *ticked = Some(now);
            drop(ticked);
            self.tick(now);
        }
    }

    /// Forgets the statements logged at least [`TICK`] ago.
    pub fn tick(&self, now: Instant) {
        let mut seen = self.seen.lock();
        seen.retain(|_, logged| now.saturating_duration_since(*logged) < TICK);
    }
}

/// The bytes of warnings and errors that one account may cause in a second, in the long run.
const ACCOUNT_BYTES_PER_SECOND: u32 = 16 * 1024;
/// The burst allowance: an account may log at once as many bytes as its rate allows in this period.
const ACCOUNT_BURST: Duration = Duration::from_secs(64);

/// Tracks how much log output each account has caused. Shared by all threads.
#[derive(Default)]
pub(super) struct AccountBudgets {
    /// For each account, the time at which its whole budget is available again.
    restored: Mutex<std::collections::HashMap<String, Instant>>,
}

impl AccountBudgets {
    /// Charges a line to an account, unless its budget is used up. Returns whether the line was
    /// charged.
    pub(super) fn spend(&self, account: &str, bytes: usize, now: Instant) -> bool {
        let mut restored = self.restored.lock();
        let from = restored.get(account).map_or(now, |at| now.max(*at));
        if from >= now + ACCOUNT_BURST {
            return false;
        }

        if restored.len() == restored.capacity() {
            restored.retain(|_, at| *at > now);
            // Leave room for as many entries again, so that this scan is rare.
            let kept = restored.len();
            restored.reserve(kept);
        }
        let cost = Duration::from_secs(bytes as u64) / ACCOUNT_BYTES_PER_SECOND;
        restored.insert(account.to_owned(), from + cost);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_suppressed_until_a_tick_expires_their_entry() {
        let limiter = StatementLimiter::new();
        let start = Instant::now();
        assert!(limiter.allow("maximum connections exceeded", start));
        assert!(!limiter.allow("maximum connections exceeded", start + TICK * 5));
        assert!(limiter.allow("another statement", start));
        limiter.tick(start + TICK / 2);
        assert!(!limiter.allow("maximum connections exceeded", start + TICK));
        limiter.tick(start + TICK);
        assert!(limiter.allow("maximum connections exceeded", start + TICK));
    }

    #[test]
    fn a_suppressed_repeat_does_not_prolong_the_entry() {
        let limiter = StatementLimiter::new();
        let start = Instant::now();
        assert!(limiter.allow("x", start));
        assert!(!limiter.allow("x", start + TICK / 2));
        limiter.tick(start + TICK);
        assert!(limiter.allow("x", start + TICK));
    }

    #[test]
    fn a_tick_is_due_once_per_interval() {
        let limiter = StatementLimiter::new();
        let start = Instant::now();
        limiter.tick_if_due(start);
        assert!(limiter.allow("x", start + TICK / 4));
        limiter.tick_if_due(start + TICK);
        assert!(!limiter.allow("x", start + TICK), "not old enough at that tick");
        limiter.tick_if_due(start + TICK * 3 / 2);
        assert!(!limiter.allow("x", start + TICK * 3 / 2), "no tick was due");
        limiter.tick_if_due(start + TICK * 2);
        assert!(limiter.allow("x", start + TICK * 2));
    }

    #[test]
    fn the_number_of_tracked_log_statements_is_bounded() {
        let limiter = StatementLimiter::new();
        let start = Instant::now();
        let logged = (0..MAX_STATEMENTS * 2).filter(|n| limiter.allow(&n.to_string(), start));
        assert_eq!(logged.count(), MAX_STATEMENTS);
        limiter.tick(start + TICK);
        assert!(limiter.allow("new", start + TICK));
    }

    #[test]
    fn each_account_has_its_own_burst_and_sustained_rate() {
        let budgets = AccountBudgets::default();
        let start = Instant::now();
        let kibibytes = |account: &str, second: u64| {
            let now = start + Duration::from_secs(second);
            (0..2_000).filter(|_| budgets.spend(account, 1024, now)).count()
        };
        assert_eq!(kibibytes("A", 0), 1024);
        assert_eq!(kibibytes("B", 0), 1024);
        assert_eq!(kibibytes("A", 1), 16);
        assert_eq!(kibibytes("A", 3_600), 1024);
    }
}
