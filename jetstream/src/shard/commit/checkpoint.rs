//! Schedules the checkpoints of the journal. Any shard may have written to the journal, so each
//! shard keeps a timer, and the first shard whose timer is due runs the job.

use crate::shard::scheduler::job::JobClass;
use crate::shard::{Level, ShardContext};
use jetstream_disk::{CheckpointNeed, Journal};
use jetstream_util::time::Instant;
use std::time::Duration;

/// How long a file's data may be durable only in the journal. Each busy file costs one sync in this
/// interval.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Invariant: the timer runs only for the journal segment in which it was started.
#[derive(Default)]
pub(crate) struct CheckpointTimer {
    at: Option<Instant>,
    segment: u64,
}

impl CheckpointTimer {
    /// Updates the timer from the journal's state. Returns whether a checkpoint is due.
    fn poll(&mut self, (need, segment): (CheckpointNeed, u64), now: Instant) -> bool {
        if std::mem::replace(&mut self.segment, segment) != segment || need == CheckpointNeed::None
        {
            self.at = None;
        }
        if need == CheckpointNeed::Later {
            self.at.get_or_insert(now.saturating_add(CHECKPOINT_INTERVAL));
        }
        self.at.take_if(|at| *at <= now).is_some() || need == CheckpointNeed::Now
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.at
    }
}

impl ShardContext<'_> {
    /// Queues a checkpoint if one is due and no other shard runs one.
    pub(crate) fn spawn_due_checkpoint(&mut self) {
        let Some(journal) = self.files.disk().journal() else { return };
        if self.commits.checkpoint.poll(journal.checkpoint_need(), self.now.steady)
            && journal.claim_checkpoint()
        {
            let disk = self.files.disk().clone();
            let run = move || disk.journal().map_or(Ok(()), Journal::checkpoint);
            self.jobs.spawn(JobClass::Short, "", run, |_, result, _, out| {
                if let Err(error) = result {
                    out.log(Level::Error, &format!("Could not checkpoint the journal: {error}"));
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckpointNeed::{Later, Now};

    #[test]
    fn checkpoint_by_another_shard_restarts_the_interval() {
        let (mut timer, at) = (CheckpointTimer::default(), Instant::from_seconds);
        assert!(!timer.poll((Later, 1), at(0)));
        assert!(!timer.poll((Later, 2), at(20)));
        assert!(!timer.poll((Later, 2), at(49)));
        assert!(timer.poll((Later, 2), at(50)));
        assert!(timer.poll((Now, 3), at(51)));
        assert!(!timer.poll((CheckpointNeed::None, 4), at(52)));
        assert_eq!(timer.deadline(), None);
    }
}
