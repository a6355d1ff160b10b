//! What a replica remembers for the reviews of its retention; see
//! [`retention_scan`](super::retention_scan).

use jetstream_api::types::StreamSequence;
use std::collections::BTreeSet;

/// The maximum number of finished jobs that are remembered. The oldest jobs are forgotten first.
const MAX_FINISHED_JOBS: usize = 16_384;
/// The placeholder for the end of a retention scan's range, until [`Review::bound`] sets the real
/// end.
pub(super) const OPEN_END: StreamSequence = StreamSequence::MAX;

/// The messages that the next review must examine, and the acknowledgements that it relies on.
///
/// Invariant: at most [`MAX_FINISHED_JOBS`] jobs are remembered.
#[derive(Debug, Default)]
pub(super) struct Review {
    /// The first and the last sequence of messages that consumers may not need any more.
    range: Option<(StreamSequence, StreamSequence)>,
    /// The acknowledged messages of a work queue whose removal this replica has not applied yet. A
    /// consumer's state does not always show whether the consumer has acknowledged or skipped a
    /// job, and then only this set distinguishes the two cases.
    finished_jobs: BTreeSet<StreamSequence>,
    /// A replicated consumer has acknowledged a message since this replica started.
    has_seen_ack: bool,
    /// See [`Stream::give_up_restored`](crate::Stream::give_up_restored).
    has_given_up_restored: bool,
}

impl Review {
    /// Extends the range so that it includes the sequences from `first` to `last`.
    pub(super) fn request(&mut self, first: StreamSequence, last: StreamSequence) {
        let (from, to) = self.range.unwrap_or((first, last));
        self.range = Some((from.min(first), to.max(last)));
    }

    /// Replaces an [`OPEN_END`] with the last job that may be finished. `furthest` returns the
    /// position of the furthest consumer.
    pub(super) fn bound(&mut self, furthest: impl FnOnce() -> StreamSequence) {
        if let Some((_, last)) = &mut self.range
            && *last == OPEN_END
        {
            // Include all jobs that are known to be finished, because their consumer may have been
            // reset or deleted since.
            let finished = self.finished_jobs.last().copied().unwrap_or_default();
            *last = furthest().max(finished);
        }
    }

    /// The first sequence of the range, if a retention scan has been requested.
    pub(super) fn start(&self) -> Option<StreamSequence> {
        self.range.map(|(first, _)| first)
    }

    pub(super) fn take_range(&mut self) -> Option<(StreamSequence, StreamSequence)> {
        self.range.take()
    }

    pub(super) fn record_ack(&mut self) {
        self.has_seen_ack = true;
    }

    pub(super) fn has_seen_ack(&self) -> bool {
        self.has_seen_ack
    }

    /// Adds finished jobs, and forgets the jobs below the stream's `first` sequence.
    pub(super) fn record_finished(&mut self, jobs: &[StreamSequence], first: StreamSequence) {
        let finished = &mut self.finished_jobs;
        finished.extend(jobs);
        while finished.len() > MAX_FINISHED_JOBS || finished.first().is_some_and(|job| *job < first)
        {
            finished.pop_first();
        }
    }

    pub(super) fn is_finished(&self, job: StreamSequence) -> bool {
        self.finished_jobs.contains(&job)
    }

    pub(super) fn forget_finished(&mut self, job: StreamSequence) {
        self.finished_jobs.remove(&job);
    }

    pub(super) fn give_up_restored(&mut self) {
        self.has_given_up_restored = true;
    }

    pub(super) fn has_given_up_restored(&self) -> bool {
        self.has_given_up_restored
    }

    /// Panics if too many jobs are remembered.
    pub(super) fn check_invariants(&self) {
        assert!(self.finished_jobs.len() <= MAX_FINISHED_JOBS, "too many finished jobs");
    }
}
