//! The meta leader's work that goes through many assignments, done in parts.
//!
//! A part reads the assignments as they are when its turn comes. A leader that steps down drops the rest: its successor
//! heals all streams and their consumers, and an operator's request stays unanswered.

use crate::meta::convergence::Asset;
use crate::raft::types::Index;
use crate::server::{Cluster, Turn};
use std::collections::{BTreeMap, VecDeque};

type Chore = Box<dyn FnOnce(&mut Cluster, &mut Turn<'_>) + Send>;

#[derive(Default)]
pub(super) struct Chores {
    queued: VecDeque<Chore>,
    /// The last log entry of the latest part. The next part waits for it, so other requests queue behind one part at most.
    proposed: Index,
    /// Streams whose consumers a queued chore goes on remapping, with the name of the next consumer.
    pub remapping: BTreeMap<Asset, String>,
}

impl Cluster {
    /// Queues work behind all earlier chores.
    pub(super) fn add_chore(
        &mut self,
        chore: impl FnOnce(&mut Cluster, &mut Turn<'_>) + Send + 'static,
    ) {
        self.control.chores.queued.push_back(Box::new(chore));
    }

    pub(crate) fn has_chore_to_do(&self) -> bool {
        let chores = &self.control.chores;
        !chores.queued.is_empty()
            && self.meta.in_flight().front().is_none_or(|first| *first > chores.proposed)
    }

    /// Does chores until the turn is over.
    pub(super) fn do_chores(&mut self, turn: &mut Turn<'_>) {
        if !self.has_chore_to_do() {
            return;
        }
        let before = self.meta.in_flight().len();
        while let Some(chore) = self.control.chores.queued.pop_front() {
            chore(self, turn);
            if turn.out.is_turn_over() {
                break;
            }
        }
        if let Some(last) = self.meta.in_flight().iter().skip(before).next_back() {
            self.control.chores.proposed = *last;
        }
    }

    pub(crate) fn drop_chores(&mut self) {
        self.control.chores = Chores::default();
    }
}
