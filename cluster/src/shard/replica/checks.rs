//! Periodic checks of a server's replicas.
//!
//! - A replica answers direct gets only while it is current, and feeds consumers only while it is
//!   consistent.
//! - A replica that is elected but cannot serve transfers the leadership. Such a replica does not
//!   become an observer, because its log may be the only log that can win an election. Once
//!   elected, the replica replicates its log to a member that has the messages.
//! - A replica that failed because the disk was full tries again.
//!
//! Replicas that are busy or have a problem are checked four times a second. Idle replicas are
//! checked once a second, in a *sweep*, because a server may have thousands. Quiescent consumers
//! are checked only when something has happened to them or to their stream. Quiescent streams stay
//! in the sweep, because their stores can fail without any new entry.
//!
//! Invariant: a check or a sweep reaches all its replicas before the next check or sweep of the
//! same kind begins.

use super::consumers::{BEHIND_FOR, ConsumerReplica};
use super::streams::read_failure;
use super::{Replicas, Worklists, standby, stream_drains};
use crate::shard::ClusterContext;
use jetstream::shard::{GroupId, Shard, StreamEntry, StreamId};
use jetstream_api::config::RetentionPolicy;
use jetstream_util::time::Time;
use std::collections::{BTreeSet, VecDeque};

/// How often replicas that are busy or have a problem are checked.
const INTERVAL: Time = Time::from_millis(250);
/// How often all replicas are checked.
const SWEEP_INTERVAL: Time = Time::from_secs(1);
/// The quiescent consumers of a lagging stream are checked once in this many sweeps. After startup,
/// every stream may be lagging.
const SWEEPS_PER_CONSUMER_CHECK: u64 = 4;
/// The maximum number of replicas that a sweep, or a check of the busy replicas, visits in one
/// turn.
const MAX_SWEPT_PER_TURN: usize = 256;

/// Which replicas are checked next.
#[derive(Default)]
pub(super) struct CheckSchedule {
    check_due: Time,
    /// Replicas that were busy or had a problem at the last check.
    watched: BTreeSet<GroupId>,
    /// The watched replicas that the current check has not reached yet.
    unchecked: BTreeSet<GroupId>,
    sweep_due: Time,
    /// Replicas that the current sweep has not reached yet.
    unswept: VecDeque<GroupId>,
    /// The number of sweeps so far. Used to spread the snapshots of idle groups across sweeps.
    sweeps: u64,
    /// Whether the next sweep also visits the quiescent consumers.
    includes_quiescent: bool,
}

impl CheckSchedule {
    /// Includes a replica in the next check.
    pub(super) fn watch(&mut self, id: GroupId) {
        self.watched.insert(id);
    }

    /// Schedules a replica to be checked in the next turn.
    pub(super) fn check_now(&mut self, id: GroupId) {
        self.unchecked.insert(id);
    }

    pub(super) fn include_quiescent(&mut self) {
        self.includes_quiescent = true;
    }

    pub(super) fn deadline(&self) -> Time {
        if self.unswept.is_empty() && self.unchecked.is_empty() {
            self.check_due
        } else {
            Time::ZERO
        }
    }

    /// Returns `None` if no check is due. Otherwise schedules the next check, and returns whether
    /// the due check is a sweep of all replicas.
    fn take_due(&mut self, now: Time) -> Option<bool> {
        if now < self.check_due {
            return None;
        }
        self.check_due = now + INTERVAL;
        Some(self.sweep_due <= now && self.unswept.is_empty())
    }

    /// Begins to check the watched replicas and the `active` replicas.
    fn begin_check(&mut self, active: BTreeSet<GroupId>) {
        let watched = std::mem::replace(&mut self.watched, active);
        if self.unchecked.is_empty() {
            self.unchecked.extend(watched.union(&self.watched));
        } else {
            // The previous check is not finished. Starting again would keep the check from ever
            // reaching the groups with high ids.
            self.watched.extend(watched);
        }
    }

    /// Begins a sweep of the replicas in `all`, the watched replicas and the `active` replicas.
    fn begin_sweep(&mut self, active: BTreeSet<GroupId>, mut all: BTreeSet<GroupId>, now: Time) {
        all.extend(self.watched.union(&active));
        self.watched = active;
        self.unswept = all.into_iter().collect();
        self.sweep_due = now + SWEEP_INTERVAL;
        self.sweeps += 1;
    }
}

impl Replicas {
    /// Runs the checks that are due. For `is_settling`, see [`trusts_assignments`].
    pub(crate) fn check(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) {
        for id in cx.work.pulls.due(cx.time) {
            if let Some(replica) = self.consumers.get_mut(&id) {
                if !cx.work.pulls.has_credit(replica.account(), cx.time) {
                    continue;
                }
                replica.send_requests(cx);
            }
            cx.work.pulls.remove(id);
        }

        standby::tick(self, cx);
        stream_drains::tick(&self.streams, cx);
        self.wake_suspects(cx);

        let Some(is_sweep) = cx.work.checks.take_due(cx.time) else {
            return self.check_step(is_settling, cx);
        };

        cx.work.reads.forget_starts(cx.time);
        let is_electing =
            |id| cx.groups.raft(id).is_some_and(|raft| !raft.has_live_leader(cx.time));
        cx.work.wakeups.end_elections(cx.time, is_electing);

        cx.groups.reopen_due(cx.time, cx.now, cx.out);
        let mut refills = 0;
        for id in cx.work.stalled.clone() {
            if let Some(replica) = self.streams.get_mut(&id) {
                replica.check_catch_up(cx);
                refills += usize::from(replica.is_catching_up());
            }
        }
        cx.shards.shared().refills.set(cx.shard.index, refills);

        read_failure::report(&self.streams, cx);
        self.senders.stop_finished(&self.streams, cx);
        self.scrub.end(&self.streams, cx);
        self.scrub.start(&self.streams, cx);
        self.digests.step(&self.streams, cx);

        let active = cx.groups.take_active();
        if is_sweep {
            let mut all: BTreeSet<_> =
                self.streams.keys().copied().chain(cx.groups.awake()).collect();
            if std::mem::take(&mut cx.work.checks.includes_quiescent) {
                all.extend(self.consumers.keys());
            }
            cx.work.checks.begin_sweep(active, all, cx.time);
            self.sweep_step(is_settling, cx);
        } else {
            cx.work.checks.begin_check(active);
            self.check_step(is_settling, cx);
        }
    }

    /// Wakes a bounded number of the groups that have no leader, or that have lost contact with
    /// another member or disagree with that member.
    fn wake_suspects(&self, cx: &mut ClusterContext<'_>) {
        cx.work.wakeups.extend(cx.groups.take_suspects());
        cx.work.wakeups.set_backlog(cx.groups.work().has_backlog());
        let now = cx.time;
        for _ in 0..MAX_SWEPT_PER_TURN {
            if !cx.work.wakeups.has_work() {
                return;
            }
            let wake = |id, why| cx.groups.wake(id, why, now, cx.out);
            cx.work.wakeups.step(now, |id| self.has_clients(id, now), wake);
        }
    }

    /// Checks the next replicas that are busy or have a problem, and continues any sweep in
    /// progress.
    fn check_step(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) {
        for _ in 0..MAX_SWEPT_PER_TURN {
            let Some(id) = cx.work.checks.unchecked.pop_first() else { break };
            self.check_one(id, is_settling, cx);
        }
        self.sweep_step(is_settling, cx);
    }

    /// Checks the next replicas of a sweep, and takes the snapshots that are due.
    fn sweep_step(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) {
        let period = cx.settings.compaction.interval.div_duration_f64(SWEEP_INTERVAL) as u64;
        for _ in 0..MAX_SWEPT_PER_TURN {
            let Some(id) = cx.work.checks.unswept.pop_front() else { return };
            self.choose_traffic_account(id, cx);
            self.check_one(id, is_settling, cx);

            let turn = cx.work.checks.sweeps.wrapping_add(id.get());
            if turn.is_multiple_of(period.max(1)) {
                self.compact_if_worthwhile(id, cx);
            } else if let Some(replica) = self.streams.get_mut(&id) {
                replica.compact_if_crowding(cx);
            }
            if turn.is_multiple_of(SWEEPS_PER_CONSUMER_CHECK)
                && self.stream(id).is_some_and(|it| it.is_behind(Time::ZERO, BEHIND_FOR, cx))
            {
                // The stream's replica is behind, so check the consumers that this server leads and
                // that have clients. Unused consumers keep their leaders, because thousands of
                // leadership transfers would delay the stream's recovery.
                let now = cx.time;
                self.watch_consumers(id, |it| it.leads() && it.has_clients(now), cx);
            }
        }
    }

    /// Includes the `chosen` consumers in the next check, if `id` is the group of a stream.
    fn watch_consumers(
        &self,
        id: GroupId,
        chosen: impl Fn(&ConsumerReplica) -> bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(entry) = self.stream(id).and_then(|it| cx.engine.entry(it.stream())) else {
            return;
        };
        let groups = entry.consumers().ids().filter_map(|consumer| self.group_id(consumer));
        let groups = groups.filter(|id| self.consumer(*id).is_some_and(&chosen));
        groups.for_each(|id| cx.work.checks.watch(id));
    }

    fn check_one(&mut self, id: GroupId, is_settling: bool, cx: &mut ClusterContext<'_>) {
        if self.follow_sync_interval(id, cx) {
            self.watch_consumers(id, |_| true, cx);
        }
        if let Some(replica) = self.streams.get_mut(&id) {
            if !replica.check(is_settling, cx) {
                cx.work.checks.watch(id);
            } else if !cx.work.checks.watched.contains(&id) {
                // A healthy, idle replica is not checked again until the next sweep, so treat it as
                // current during the checks that it skips.
                let last_check = cx.work.checks.sweep_due.saturating_sub(INTERVAL);
                replica.extend_current(last_check.max(cx.time));
            }
        } else if let Some(replica) = self.consumers.get_mut(&id) {
            let stream = cx.engine.entry(replica.consumer()).map(StreamEntry::id);
            let stream = stream.and_then(|it| self.streams.get(self.groups_of.get(&it.into())?));
            if !replica.check(stream, cx) {
                cx.work.checks.watch(id);
            }
        }
    }

    /// Notifies interest and work-queue streams when the result of [`trusts_assignments`] changes.
    pub(crate) fn follow_assignments(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) {
        let trusts = trusts_assignments(is_settling, cx);
        if std::mem::replace(&mut cx.work.trusts_assignments, trusts) == trusts {
            return;
        }
        let has_retention = |stream: StreamId, engine: &Shard| {
            let stream = engine.stream(stream);
            stream.is_some_and(|stream| stream.config().retention != RetentionPolicy::Limits)
        };
        for replica in self.streams.values_mut() {
            if has_retention(replica.stream(), cx.engine) {
                replica.update_status(cx);
            }
        }
    }

    /// Returns whether a work queue's replica is delaying the confirmations of acknowledgements
    /// until it has removed the acknowledged messages.
    pub(crate) fn holds_confirmations(&self, engine: &Shard) -> bool {
        let mut streams = self.streams.values().filter_map(|it| engine.stream(it.stream()));
        streams.any(|stream| stream.holds_confirmations())
    }

    /// Returns whether [`Replicas::review_streams`] can continue a stream's search for the messages
    /// that no consumer needs.
    pub(crate) fn can_review(&self, work: &Worklists, engine: &Shard) -> bool {
        let is_ready =
            |id| self.streams.get(id).is_none_or(|replica| engine.can_apply(replica.stream()));
        work.reviewing.iter().any(is_ready)
    }

    /// Runs one step of each pending review, in which an interest or work-queue stream searches for
    /// the messages that no consumer wants.
    pub(crate) fn review_streams(&mut self, cx: &mut ClusterContext<'_>) {
        for id in std::mem::take(&mut cx.work.reviewing) {
            let Some(replica) = self.streams.get(&id) else { continue };
            let waits = !cx.engine.can_apply(replica.stream());
            if waits
                || cx
                    .with_stream(replica.stream(), StreamEntry::retention_scan_step)
                    .unwrap_or(false)
            {
                cx.work.reviewing.insert(id);
            }
        }
    }

    /// Schedules the streams that this shard leads to be checked in the next turn.
    pub(crate) fn check_led_streams(&self, cx: &mut ClusterContext<'_>) {
        let led = self.streams.iter().filter(|(_, replica)| replica.leads());
        cx.work.checks.unchecked.extend(led.map(|(id, _)| *id));
    }
}

/// Returns whether this shard has carried out every assignment that a client may know about.
/// `is_settling` means that the shard is looking for orphans, or is changing which groups it may
/// lead.
pub(super) fn trusts_assignments(is_settling: bool, cx: &ClusterContext<'_>) -> bool {
    cx.shards.view().is_current
        && !cx.meta.assignments().is_recovering()
        && !cx.changes.has_queued()
        && !is_settling
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixtures::ms;

    fn ids<T: FromIterator<GroupId>>(numbers: &[u64]) -> T {
        numbers.iter().copied().map(GroupId::new).collect()
    }

    #[test]
    fn a_sweep_is_due_each_second_unless_the_previous_sweep_is_unfinished() {
        let mut checks = CheckSchedule::default();
        assert_eq!(checks.take_due(ms(0)), Some(true));
        checks.begin_sweep(ids(&[]), ids(&[1]), ms(0));
        assert_eq!((checks.take_due(ms(249)), checks.deadline()), (None, Time::ZERO));
        assert_eq!(checks.take_due(ms(1_000)), Some(false));
        checks.unswept.clear();
        assert_eq!(checks.deadline(), ms(1_250));
        assert_eq!(checks.take_due(ms(1_250)), Some(true));
    }

    #[test]
    fn replica_check_in_progress_is_not_restarted_and_keeps_all_watched_groups() {
        let mut checks = CheckSchedule::default();
        checks.watch(GroupId::new(1));
        checks.begin_check(ids(&[2]));
        assert_eq!(checks.unchecked.pop_first(), Some(GroupId::new(1)));
        checks.watch(GroupId::new(1));
        checks.begin_check(ids(&[3]));
        assert_eq!((checks.unchecked, checks.watched), (ids(&[2]), ids(&[1, 2, 3])));
    }
}
