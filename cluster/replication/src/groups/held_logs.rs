//! Holds back the small writes of the groups' logs while [`Gathering`] waits for more.
//!
//! Invariant: a log that is held back keeps its `has_work`, so it is queued only once.

use super::Groups;
use cluster_raft::storage::LogJob;
use jetstream::shard::{Gathering, GroupId};
use jetstream_util::time::Instant;

/// The logs that are held back, and the rule that decides for how long.
#[derive(Default)]
pub(super) struct HeldLogs {
    pub(super) gathering: Gathering,
    logs: Vec<GroupId>,
}

impl HeldLogs {
    pub(super) fn began(&mut self, jobs: &[(GroupId, LogJob)]) {
        if let Some(now) = syncs_since(jobs) {
            self.gathering.began(now);
        }
    }

    pub(super) fn ended(&mut self, jobs: &[(GroupId, LogJob)], now: Instant) {
        if let Some(began) = syncs_since(jobs) {
            self.gathering.ended(began, now);
        }
    }
}

fn syncs_since(jobs: &[(GroupId, LogJob)]) -> Option<Instant> {
    jobs.iter().find_map(|(_, job)| job.shared_sync_since())
}

impl Groups {
    /// Holds back or releases the logs that have work. Call this at the end of each turn.
    #[inline]
    pub fn gather(&mut self, now: Instant) {
        if !self.held.gathering.holds(now) {
            return self.release_held();
        }
        let can_wait = |id: &GroupId| {
            self.groups.get(id).is_some_and(|it| !it.refills && it.log.awaits_shared_sync())
        };
        self.held.logs.extend(self.work.take_logs(can_wait));
    }

    /// Queues the logs that are held back.
    #[inline]
    pub fn release_held(&mut self) {
        self.held.logs.drain(..).for_each(|id| self.work.push_log(id));
    }

    /// Returns whether entries should go to the followers at once, so that they are in time for the
    /// followers' next sync.
    pub(crate) fn has_slow_syncs(&self) -> bool {
        self.held.gathering.is_slow()
    }
}
