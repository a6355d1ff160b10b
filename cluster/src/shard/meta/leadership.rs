//! Decides whether this server may lead the meta group.

use super::context::LeaderContext;
use crate::shard::assets::lame_duck::LameDuck;
use crate::shard::assets::leadership::requested_successor;
use cluster_raft::types::PeerId;
use cluster_replication::groups::successors::{self, Successor};
use jetstream_api::error::ApiError;
use jetstream_api::requests::StepdownRequest;

/// The reasons for which this server only observes the meta group.
pub(crate) struct MetaLeadership {
    pub lame_duck: LameDuck,
    /// Whether this server extends the domain of its leafnode hub.
    is_observer: bool,
}

impl MetaLeadership {
    pub(crate) fn new(is_observer: bool) -> MetaLeadership {
        MetaLeadership { lame_duck: LameDuck::default(), is_observer }
    }

    /// Returns whether this server extends the domain of its leafnode hub.
    pub(crate) fn is_observer(&self) -> bool {
        self.is_observer
    }

    /// Sets whether this server extends the domain of its hub. Returns whether that is a change.
    pub(crate) fn set_observer(&mut self, observes: bool) -> bool {
        std::mem::replace(&mut self.is_observer, observes) != observes
    }

    /// Returns whether this server must not lead the meta group.
    pub(crate) fn must_observe(&self) -> bool {
        self.lame_duck.has_begun() || self.is_observer
    }

    /// Makes this server an observer if it must not lead, and another member can.
    pub(crate) fn apply_observer_rules(&self, cx: &mut LeaderContext<'_>) {
        let raft = cx.groups.raft(cx.meta.id());
        if raft.is_some_and(|raft| raft.members().cluster_size > 1) && self.must_observe() {
            withdraw(cx);
        }
    }
}

/// Returns the other members of the meta group, best successor first.
pub(crate) fn ranked_successors(cx: &LeaderContext<'_>) -> Vec<Successor> {
    let id = cx.meta.id();
    let rank = |raft| successors::rank(id, raft, None, |_| false, cx.facts, cx.time);
    cx.groups.raft(id).map(rank).unwrap_or_default()
}

/// Steps down in favour of `successor`, or else the best-ranked member.
pub(crate) fn step_down(successor: Option<PeerId>, cx: &mut LeaderContext<'_>) {
    cx.groups.step_down(cx.meta.id(), successor, cx.facts, cx.time, cx.out);
}

/// Steps down at an operator's request. Fails if no member has the requested placement.
pub(crate) fn step_down_on_request(
    StepdownRequest { placement }: StepdownRequest,
    cx: &mut LeaderContext<'_>,
) -> Result<(), ApiError> {
    let members = cx.groups.peers(cx.meta.id());
    let choose = |it| requested_successor(&it, members, &ranked_successors(cx), cx.facts);
    let successor = placement.map(choose).transpose()?;
    step_down(successor, cx);
    Ok(())
}

/// Steps down, and stays out of further elections.
pub(crate) fn withdraw(cx: &mut LeaderContext<'_>) {
    step_down(None, cx);
    cx.with_raft(cx.meta.id(), |raft, now, _| raft.set_observer(true, now));
}
