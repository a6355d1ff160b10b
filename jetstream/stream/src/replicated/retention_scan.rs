//! Finding the messages of a replicated interest or work-queue stream that no consumer needs.
//!
//! The leader usually proposes a removal as soon as it applies an acknowledgement. It cannot do so
//! if the message is not applied here yet or a consumer is not running here yet, and an earlier
//! leader may have crashed or stepped down before it proposed the removal. Such sequences are
//! recorded as one range, which a *review* scans in parts. The review needs no payloads, so it
//! reads the summaries of blocks.

use crate::Stream;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::read_budget::{ALLOWANCE, quickly};
use jetstream_util::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// Messages that one part of a review looks at.
const MAX_SCANNED_PER_TURN: usize = 250;
/// How long a follower of a Go server keeps a message that no consumer takes: the leader may
/// know of a consumer that this server has not heard of yet.
const GRACE: Duration = Duration::from_secs(5);
/// The maximum number of [`FinishedJobs`]. Beyond that, the oldest jobs are forgotten.
const MAX_FINISHED_JOBS: usize = 16_384;
/// The placeholder for the end of a review's range, until [`Stream::bound_review`] sets the real
/// end.
const OPEN_END: StreamSequence = StreamSequence::MAX;

/// The consumers' interest in one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Demand {
    /// The filter of a consumer matches the message.
    pub is_taken: bool,
    /// A consumer whose filter matches has not acknowledged the message.
    pub is_needed: bool,
    /// The state of a consumer proves that it has acknowledged the job, rather than skipped it.
    /// Only known for a job that is not needed.
    pub is_finished: bool,
    /// The cost of computing this result, measured in ordinary subject matches.
    pub cost: usize,
}

impl Demand {
    /// The cost after which a turn checks no further message.
    pub const MAX_COST_PER_TURN: usize = 16_384;
}

/// The acknowledged messages of a work queue whose removal this replica has not applied yet.
/// Outside their consumer's run of deliveries, only this set distinguishes them from skipped jobs.
#[derive(Debug, Default)]
pub(super) struct FinishedJobs(BTreeSet<StreamSequence>);

impl FinishedJobs {
    /// Adds jobs, and forgets those below the stream's `first` sequence.
    fn record(&mut self, jobs: &[StreamSequence], first: StreamSequence) {
        self.0.extend(jobs);
        while self.0.len() > MAX_FINISHED_JOBS || self.0.first().is_some_and(|job| *job < first) {
            self.0.pop_first();
        }
    }

    pub(super) fn forget(&mut self, job: StreamSequence) {
        self.0.remove(&job);
    }
}

impl Stream {
    /// Records committed acknowledgements for the reviews, also on a follower.
    pub fn record_finished(&mut self, jobs: &[StreamSequence]) {
        let Some(replica) = &mut self.replica else { return };
        replica.has_seen_ack |= !jobs.is_empty();
        if self.config.retention == RetentionPolicy::WorkQueue {
            replica.finished_jobs.record(jobs, self.store.fast_state().first_seq);
        }
    }

    /// Whether this replica has applied an acknowledgement of a job, and not yet its removal.
    pub fn is_finished(&self, job: StreamSequence) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.finished_jobs.0.contains(&job))
    }

    /// Whether this is an interest stream with messages of a backup, whose consumers may be
    /// created later.
    pub fn keeps_restored(&self) -> bool {
        let state = self.store.fast_state();
        self.config.retention == RetentionPolicy::Interest
            && state.messages > 0
            && self.is_from_backup(state.first_seq, state.first_time)
            && self.replica.as_ref().is_none_or(|replica| !replica.has_given_up_restored)
    }

    /// Lets reviews remove restored messages that no consumer takes, after a requested change of
    /// interest. A change of leader alone removes none.
    pub fn give_up_restored(&mut self) {
        if let Some(replica) = &mut self.replica {
            replica.has_given_up_restored = true;
        }
    }

    /// Adds the sequences from `first` to `last` to the next review.
    pub fn request_review(&mut self, first: StreamSequence, last: StreamSequence) {
        if self.removes_acknowledged()
            && let Some(replica) = &mut self.replica
        {
            let (from, to) = replica.review.unwrap_or((first, last));
            replica.review = Some((from.min(first), to.max(last)));
        }
    }

    /// Requests a review of all messages that a former leader may have failed to remove.
    pub fn request_full_review(&mut self) {
        // In a work queue, the end of the range depends on the consumers, which may not run here
        // yet.
        let is_queue = self.config.retention == RetentionPolicy::WorkQueue;
        let last = if is_queue { OPEN_END } else { self.last_sequence };
        self.request_review(StreamSequence::ZERO, last);
    }

    /// Sets the end of a work queue's full review to the last job that may be finished, once the
    /// review can begin. `furthest` returns the position of the furthest consumer. Later
    /// acknowledgements cause their own removals.
    pub fn bound_review(&mut self, furthest: impl FnOnce() -> StreamSequence) {
        if self.config.retention == RetentionPolicy::WorkQueue
            && self.has_review()
            && let Some(replica) = &mut self.replica
            && let Some((_, last)) = &mut replica.review
            && *last == OPEN_END
        {
            // The consumer of a finished job may have been reset or deleted since.
            let finished = replica.finished_jobs.0.last().copied().unwrap_or_default();
            *last = furthest().max(finished);
        }
    }

    /// Whether [`Stream::retention_scan_step`] has something to look at now.
    pub fn has_review(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| {
            replica.review.is_some_and(|(first, _)| first <= self.last_sequence)
                && replica.replica_status.knows_consumers
                && replica.replica_status.is_consistent
                && (replica.leader.is_some() || replica.follows_go_leader)
        })
    }

    /// Returns the sequence at which [`Stream::retention_scan_step`] continues.
    pub fn review_position(&self) -> Option<StreamSequence> {
        self.replica.as_ref()?.review.map(|(first, _)| first).filter(|_| self.has_review())
    }

    /// Reviews a bounded number of messages. Returns whether the next part can follow at once.
    pub fn retention_scan_step(
        &mut self,
        has_consumers: bool,
        mut demand: impl FnMut(StreamSequence, &[u8]) -> Demand,
        now: Timestamp,
    ) -> bool {
        if !self.has_review() || self.has_many_removals() {
            return false;
        }
        let review = self.replica.as_mut().and_then(|replica| replica.review.take());
        if !self.removes_acknowledged() {
            return false;
        }
        let Some((mut next, last)) = review else { return false };

        let leads = self.leads();
        let is_interest = self.config.retention == RetentionPolicy::Interest;
        let keeps_restored = self.keeps_restored();
        if leads && is_interest && !has_consumers && !keeps_restored && last <= self.last_sequence {
            if self.store.fast_state().messages > 0 {
                self.propose_purge();
            }
            return false;
        }

        let has_seen_ack = self.replica.as_ref().is_some_and(|replica| replica.has_seen_ack);
        let mut goes_on = true;
        let mut allowance = ALLOWANCE;
        let mut spent = 0;
        for round in 0..MAX_SCANNED_PER_TURN {
            if spent >= Demand::MAX_COST_PER_TURN {
                break;
            }
            let start = next.max(StreamSequence::new(1));
            let load = |store: &mut dyn Store| store.next_metadata(start);
            // The driver prefetches only the first message of a part.
            let found = match round {
                0 => Some(self.store.with(load)),
                _ => self.store.with(|store| quickly(store, &mut allowance, load)),
            };
            let Some(found) = found else { break };
            let Ok(Some(message)) = found else {
                // After a read error, the next review starts at the same sequence.
                if found.is_ok() {
                    next = next.max(self.last_sequence.next());
                }
                goes_on = false;
                break;
            };

            next = message.sequence;
            if next > last {
                break;
            }
            let Demand { is_taken, is_needed, is_finished, cost } =
                demand(next, &message.subject[..]);
            spent += cost;
            // Jobs and restored messages stay while no consumer takes them yet.
            let is_restored = keeps_restored && self.is_from_backup(next, message.timestamp);
            let is_unwanted = is_interest && !is_taken && !is_restored;
            let is_consumed = if is_interest {
                // Until the first acknowledgement, a consumer that is past a restored message has
                // only skipped it.
                is_taken && (has_seen_ack || !is_restored)
            } else {
                is_finished || self.is_finished(next)
            };
            if leads && !is_needed && (is_unwanted || is_consumed) {
                self.propose_removal(next);
            } else if !leads && is_unwanted {
                if now.saturating_since(message.timestamp) < GRACE {
                    goes_on = false;
                    break;
                }
                if let Err(error) = self.store.with(|store| store.remove(next)) {
                    self.store_failed(error);
                    goes_on = false;
                    break;
                }
            }
            next = next.next();
        }

        if next <= last {
            self.request_review(next, last);
        }
        self.settle(now);
        goes_on && next <= last
    }
}
