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

impl Groups {
    /// Records that the jobs of some logs have begun together.
    pub(super) fn log_jobs_began(&mut self, jobs: &[(GroupId, LogJob)]) {
        for (id, job) in jobs {
            let Some(group) = self.groups.get_mut(id) else { continue };
            let Some(now) = job.shared_sync_since() else { continue };
            group.crowd.began(job.write_count() as u64);
            if group.crowd.is_crowded() {
                self.held.gathering.began(now);
            }
        }
    }

    /// Records that those jobs have ended.
    pub(super) fn log_jobs_ended(&mut self, jobs: &[(GroupId, LogJob)], now: Instant) {
        for (id, job) in jobs {
            let Some(began) = job.shared_sync_since() else { continue };
            self.held.gathering.ended(began, now);
            if let Some(group) = self.groups.get_mut(id) {
                group.crowd.ended(group.log.has_work());
            }
        }
    }

    /// Holds back or releases the logs that have work. Call this at the end of each turn.
    #[inline]
    pub fn gather(&mut self, now: Instant) {
        if !self.held.gathering.holds(now) {
            return self.release_held();
        }
        let can_wait = |id: &GroupId| {
            self.groups.get(id).is_some_and(|it| {
                it.crowd.is_crowded() && !it.refills && it.log.awaits_shared_sync()
            })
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
