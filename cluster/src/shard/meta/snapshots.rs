//! Snapshots of the assignments, which replace the meta group's log.
//!
//! Invariant: at most one snapshot is being encoded, and every change is followed by a check
//! whether a snapshot is due.

use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::Index;
use jetstream_util::time::Time;

/// The minimum and the maximum delay between a change and the snapshot. The delay grows with the
/// size of the last snapshot.
const SNAPSHOT_DELAY: (Time, Time) = (Time::from_secs(2), Time::from_secs(60));
/// The delay per byte of the last snapshot.
const SNAPSHOT_DELAY_PER_BYTE: Time = Time::from_micros(100);

/// Schedules and installs the snapshots of the meta group.
#[derive(Default)]
pub(crate) struct MetaSnapshots {
    due: Option<Time>,
    /// The size of the last snapshot.
    bytes: usize,
    /// The last entry in the snapshot that a task is encoding.
    encoding: Option<Index>,
}

impl MetaSnapshots {
    /// Schedules a snapshot after a change. The larger the last snapshot was, the longer the delay.
    pub(crate) fn record_change(&mut self, now: Time) {
        let bytes = u32::try_from(self.bytes).unwrap_or(u32::MAX);
        let delay = (SNAPSHOT_DELAY_PER_BYTE * bytes).clamp(SNAPSHOT_DELAY.0, SNAPSHOT_DELAY.1);
        self.due.get_or_insert(now + delay);
    }

    /// Makes the next tick compare the log with the thresholds.
    pub(crate) fn check_now(&mut self) {
        self.due = Some(Time::ZERO);
    }

    /// Records the size of a snapshot that was read.
    pub(crate) fn restored(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// Starts a task that encodes a snapshot, if a snapshot is due.
    pub(crate) fn tick(&mut self, cx: &mut LeaderContext<'_>) {
        if self.due.take_if(|due| *due <= cx.time).is_some()
            && is_log_long(cx)
            && let Some(applied) = snapshot_index(cx)
        {
            if self.encoding.is_some() {
                return self.record_change(cx.time);
            }
            self.encoding = Some(applied);
            let account = &cx.facts.settings.system_account;
            let id = cx.meta.id();
            let all = cx.meta.provisional.logged(&cx.facts.assignments);
            cx.engine.context(cx.now, cx.out).spawn_encode(account, id, move || all.snapshot());
        }
    }

    /// Takes a snapshot synchronously, which is slow if there are many assignments.
    pub(crate) fn take(&mut self, cx: &mut LeaderContext<'_>) {
        if let Some(applied) = snapshot_index(cx) {
            let data = cx.meta.provisional.logged(&cx.facts.assignments).snapshot();
            self.install(applied, data, cx);
        }
    }

    /// Installs the snapshot that a task has encoded.
    pub(crate) fn encoded(&mut self, data: Vec<u8>, cx: &mut LeaderContext<'_>) {
        if let Some(index) = self.encoding.take() {
            self.install(index, data, cx);
        }
    }

    fn install(&mut self, index: Index, data: Vec<u8>, cx: &mut LeaderContext<'_>) {
        self.bytes = data.len();
        cx.groups.install_snapshot(cx.meta.id(), index, data.into(), cx.time, cx.out);
    }
}

fn is_log_long(cx: &LeaderContext<'_>) -> bool {
    let (raft, log) = (cx.groups.raft(cx.meta.id()), cx.groups.log(cx.meta.id()));
    let entries =
        raft.map_or(0, |raft| raft.last().index.0.saturating_sub(raft.log_start().index.0));
    cx.facts.settings.meta_compaction.is_due(entries, log.map_or(0, |log| log.state().bytes))
}

/// Returns the last entry that a snapshot would replace now, or `None` if there is nothing to
/// replace.
fn snapshot_index(cx: &LeaderContext<'_>) -> Option<Index> {
    if cx.meta.failure().is_some() {
        return None;
    }
    let raft = cx.groups.raft(cx.meta.id())?;
    Some(raft.progress().1).filter(|applied| *applied > raft.log_start().index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixtures::ms;
    use cluster_replication::settings::MetaCompaction;

    #[test]
    fn snapshot_delay_grows_with_snapshot_size_and_is_not_extended_by_later_changes() {
        for (bytes, delay) in [(0, 2_000), (100_000, 10_000), (usize::MAX, 60_000)] {
            let mut snapshots = MetaSnapshots::default();
            snapshots.restored(bytes);
            snapshots.record_change(ms(0));
            snapshots.record_change(ms(500));
            assert_eq!(snapshots.due, Some(ms(delay)));
        }
    }

    #[test]
    fn snapshot_is_due_when_either_the_entry_or_the_byte_threshold_is_exceeded() {
        let both = MetaCompaction { entries: 10, bytes: 100 };
        assert!(!both.is_due(10, 100) && both.is_due(11, 0) && both.is_due(0, 101));
        assert!(!MetaCompaction { bytes: 0, ..both }.is_due(10, 1_000));
        assert!(MetaCompaction::default().is_due(0, 0));
    }
}
