//! Finding the messages of a replicated interest or work-queue stream that no consumer needs.
//!
//! The leader usually proposes a removal as soon as it applies an acknowledgement. The leader
//! cannot propose the removal if this server has not applied the message yet, or does not run all
//! consumers yet. An earlier leader may also have crashed or stepped down before it proposed the
//! removal. Such sequences are recorded as one range, which a *review* scans in steps. A review
//! needs no payloads, so it reads only the summaries of blocks.

use super::Leader;
use super::replica::Replica;
use super::review::OPEN_END;
use crate::Stream;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::read_budget::{ALLOWANCE, quickly};
use jetstream_util::time::Now;
use std::time::Duration;

/// The maximum number of messages that one step of a retention scan examines.
const MAX_SCANNED_PER_TURN: usize = 250;
/// How long a follower of a Go server keeps a message that matches no consumer's filter. The leader
/// may know of a consumer that this server has not heard of yet.
const GRACE: Duration = Duration::from_secs(5);

/// The consumers' interest in one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Demand {
    /// The filter of a consumer matches the message.
    pub is_taken: bool,
    /// A consumer whose filter matches has not acknowledged the message.
    pub is_needed: bool,
    /// The state of a consumer proves that it has acknowledged the job, rather than skipped it.
    /// This is determined only if `is_needed` is false.
    pub is_finished: bool,
    /// The cost of computing this result, measured in ordinary subject matches.
    pub cost: usize,
}

impl Demand {
    /// The cost after which a turn checks no further message.
    pub const MAX_COST_PER_TURN: usize = 16_384;
}

impl Stream {
    /// Records committed acknowledgements for later retention scans. Followers record them too.
    pub fn record_finished(&mut self, jobs: &[StreamSequence]) {
        let Some(replica) = self.replication.replica_mut() else { return };
        if !jobs.is_empty() {
            replica.review_mut().record_ack();
        }
        if self.config.retention == RetentionPolicy::WorkQueue {
            replica.review_mut().record_finished(jobs, self.store.fast_state().first_seq);
        }
    }

    /// Whether this replica has applied an acknowledgement of a job, and not yet its removal.
    pub fn is_finished(&self, job: StreamSequence) -> bool {
        self.replication.replica().is_some_and(|replica| replica.review().is_finished(job))
    }

    /// Whether this is an interest stream with messages of a backup, whose consumers may be
    /// created later.
    pub fn keeps_restored(&self) -> bool {
        let state = self.store.fast_state();
        self.config.retention == RetentionPolicy::Interest
            && state.messages > 0
            && self.epochs.is_from_backup(
                state.first_seq,
                state.first_time,
                &self.config,
                self.created,
            )
            && self
                .replication
                .replica()
                .is_none_or(|replica| !replica.review().has_given_up_restored())
    }

    /// Lets retention scans remove restored messages that match no consumer's filter. Call this
    /// after the interest of a consumer has changed. A change of leader alone does not remove
    /// restored messages.
    pub fn give_up_restored(&mut self) {
        if let Some(replica) = self.replication.replica_mut() {
            replica.review_mut().give_up_restored();
        }
    }

    /// Adds the sequences from `first` to `last` to the next retention scan.
    pub fn request_review(&mut self, first: StreamSequence, last: StreamSequence) {
        if self.removes_acknowledged()
            && let Some(replica) = self.replication.replica_mut()
        {
            replica.review_mut().request(first, last);
        }
    }

    /// Requests a retention scan of all messages that a former leader may have failed to remove.
    pub fn request_full_review(&mut self) {
        // In a work queue, the end of the range depends on the consumers, which may not run on this
        // server yet. `bound_review` sets the end later.
        let is_queue = self.config.retention == RetentionPolicy::WorkQueue;
        let last = if is_queue { OPEN_END } else { self.last_sequence };
        self.request_review(StreamSequence::ZERO, last);
    }

    /// Sets the end of a work queue's full retention scan to the last job that may be finished,
    /// once the scan can begin. `furthest` returns the position of the furthest consumer. Later
    /// acknowledgements cause their own removals.
    pub fn bound_review(&mut self, furthest: impl FnOnce() -> StreamSequence) {
        if self.config.retention == RetentionPolicy::WorkQueue
            && self.has_review()
            && let Some(replica) = self.replication.replica_mut()
        {
            replica.review_mut().bound(furthest);
        }
    }

    /// Whether [`Stream::retention_scan_step`] has messages to examine now.
    pub fn has_review(&self) -> bool {
        self.replication.replica().is_some_and(|replica| replica.has_review(self.last_sequence))
            && !self.keeps_all()
    }

    /// Returns the sequence at which [`Stream::retention_scan_step`] continues.
    pub fn review_position(&self) -> Option<StreamSequence> {
        if self.has_review() { self.replication.replica()?.review().start() } else { None }
    }

    /// Runs one step of the retention scan, which examines a bounded number of messages. Returns
    /// whether the next step can follow immediately.
    pub fn retention_scan_step(
        &mut self,
        has_consumers: bool,
        mut demand: impl FnMut(StreamSequence, &[u8]) -> Demand,
        now: Now,
    ) -> bool {
        if !self.has_review() || self.replication.leader().is_some_and(Leader::has_many_removals) {
            return false;
        }
        let review =
            self.replication.replica_mut().and_then(|replica| replica.review_mut().take_range());
        if !self.removes_acknowledged() {
            return false;
        }
        let Some((mut next, last)) = review else { return false };

        let leads = self.leads();
        let is_interest = self.config.retention == RetentionPolicy::Interest;
        let keeps_restored = self.keeps_restored();
        if leads && is_interest && !has_consumers && !keeps_restored && last <= self.last_sequence {
            if self.store.fast_state().messages > 0
                && let Some(leader) = self.replication.leader_mut()
            {
                leader.propose_purge(self.last_sequence);
            }
            return false;
        }

        let has_seen_ack = self
            .replication
            .replica()
            .map(Replica::review)
            .is_some_and(|review| review.has_seen_ack());
        let mut goes_on = true;
        let mut allowance = ALLOWANCE;
        let mut spent = 0;
        for round in 0..MAX_SCANNED_PER_TURN {
            if spent >= Demand::MAX_COST_PER_TURN {
                break;
            }
            let start = next.max(StreamSequence::new(1));
            let load = |store: &mut dyn Store| store.next_metadata(start);
            // The driver prefetches only the first message of a step. The other messages use quick
            // reads, and the step ends if such a read gives up.
            let found = match round {
                0 => Some(self.store.with(load)),
                _ => self.store.with(|store| quickly(store, &mut allowance, load)),
            };
            let Some(found) = found else { break };
            let Ok(Some(message)) = found else {
                // After a read error, the next retention scan starts at the same sequence.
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
            // Jobs and restored messages are kept even if they match no consumer's filter, because
            // their consumer may be created later.
            let is_restored = keeps_restored
                && self.epochs.is_from_backup(next, message.timestamp, &self.config, self.created);
            let is_unwanted = is_interest && !is_taken && !is_restored;
            let is_consumed = if is_interest {
                // A restored message counts as consumed only once some consumer has acknowledged a
                // message. Until then, a consumer that is past the message has only skipped it.
                is_taken && (has_seen_ack || !is_restored)
            } else {
                is_finished || self.is_finished(next)
            };
            if leads && !is_needed && (is_unwanted || is_consumed) {
                if let Some(leader) = self.replication.leader_mut() {
                    leader.propose_removal(next);
                }
            } else if !leads && is_unwanted {
                if now.wall.saturating_since(message.timestamp) < GRACE {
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
