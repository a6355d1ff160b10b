//! The meta leader's work that goes through many assignments, done in steps.
//!
//! A part reads the assignments as they are when its turn comes. A leader that steps down drops the rest: its successor
//! heals all streams and their consumers, and an operator's request stays unanswered.

use crate::meta::convergence::Asset;
use crate::raft::types::Index;
use crate::shard::{ClusterContext, ClusterState};
use std::collections::{BTreeMap, VecDeque};

type LeaderTask = Box<dyn FnOnce(&mut ClusterState, &mut ClusterContext<'_>) + Send>;

#[derive(Default)]
pub(crate) struct LeaderQueue {
    queued: VecDeque<LeaderTask>,
    /// The last log entry of the latest part. The next part waits for it, so other requests queue behind one part at most.
    proposed: Index,
    /// Streams whose consumers a queued chore goes on remapping, with the name of the next consumer.
    pub remapping: BTreeMap<Asset, String>,
}

impl ClusterState {
    /// Queues work behind all earlier chores.
    pub(crate) fn add_leader_task(
        &mut self,
        task: impl FnOnce(&mut ClusterState, &mut ClusterContext<'_>) + Send + 'static,
    ) {
        self.control.leader_queue.queued.push_back(Box::new(task));
    }

    pub(crate) fn has_leader_task(&self) -> bool {
        let leader_queue = &self.control.leader_queue;
        !leader_queue.queued.is_empty()
            && self.meta.in_flight().front().is_none_or(|first| *first > leader_queue.proposed)
    }

    /// Does chores until the turn is over.
    pub(crate) fn run_leader_tasks(&mut self, cx: &mut ClusterContext<'_>) {
        if !self.has_leader_task() {
            return;
        }
        let before = self.meta.in_flight().len();
        while let Some(task) = self.control.leader_queue.queued.pop_front() {
            task(self, cx);
            if cx.out.is_turn_over() {
                break;
            }
        }
        if let Some(last) = self.meta.in_flight().iter().skip(before).next_back() {
            self.control.leader_queue.proposed = *last;
        }
    }

    pub(crate) fn drop_leader_tasks(&mut self) {
        self.control.leader_queue = LeaderQueue::default();
    }
}
