//! The clients that were refused at a connection limit, for `/varz` and the list of problems.

use jetstream_api::problem::RecentCount;
use jetstream_util::time::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;

/// Counts refused connections by reason.
#[derive(Default)]
pub struct RefusedConnections(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    totals: Totals,
    /// By the account whose limit was reached; `None` stands for the server's limit.
    recent: BTreeMap<Option<String>, RecentCount>,
}

/// The refused connections since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Totals {
    server_limit: u64,
    account_limit: u64,
}

impl RefusedConnections {
    /// Counts a refusal at the limit of an account, or else at the limit of the server.
    pub fn count(&self, account: Option<&str>) {
        let mut counts = self.0.lock();
        match account {
            None => counts.totals.server_limit += 1,
            Some(_) => counts.totals.account_limit += 1,
        }
        counts.recent.entry(account.map(str::to_owned)).or_default().add(1, now());
    }

    /// Returns the totals, or `None` if no connection was ever refused.
    pub fn totals(&self) -> Option<Totals> {
        Some(self.0.lock().totals).filter(|totals| *totals != Totals::default())
    }

    /// Returns the number of recent refusals at each limit, and forgets older refusals.
    pub fn recent(&self) -> Vec<(Option<String>, u64)> {
        let (now, mut counts) = (now(), self.0.lock());
        counts.recent.retain(|_, count| count.get(now) > 0);
        counts.recent.iter().map(|(account, count)| (account.clone(), count.get(now))).collect()
    }

    /// Forgets the recent refusals, because the limits may have changed.
    pub fn forget_recent(&self) {
        self.0.lock().recent.clear();
    }
}

fn now() -> Timestamp {
    Timestamp::from_seconds(jiff::Timestamp::now().as_second())
}
