//! Replies to step-downs, which wait for the successor so that the client's next request works.
//!
//! Invariant: each request gets one reply, within [`MAX_WAIT`].

use super::request::{PendingRequest, Request};
use crate::raft::types::Term;
use crate::raft::{Raft, Time};
use crate::shard::ClusterContext;
use jetstream::api::responses::Success;
use jetstream::shard::GroupId;
use std::collections::BTreeMap;

/// The leader has stepped down whether or not another one is elected.
const MAX_WAIT: Time = Time::from_secs(1);
/// How long the successor's subscriptions may take to reach the other servers.
const INTEREST_WAIT: Time = Time::from_millis(20);

struct StepDown {
    request: PendingRequest,
    response_type: String,
    term: Term,
    until: Time,
}

impl StepDown {
    fn reply(self, cx: &mut ClusterContext<'_>) {
        self.request
            .resume(|it| it.respond(self.response_type, None, Success { success: true }, cx));
    }
}

/// The step-downs that wait, at most one for each group.
#[derive(Default)]
pub(super) struct StepDowns {
    by_group: BTreeMap<GroupId, StepDown>,
}

impl StepDowns {
    pub(super) fn count(&self) -> usize {
        self.by_group.len()
    }

    /// Holds the reply to a request for which this server gives up a group.
    pub(super) fn hold(
        &mut self,
        id: GroupId,
        request: &Request<'_>,
        response_type: String,
        cx: &mut ClusterContext<'_>,
    ) {
        let term = cx.groups.raft(id).map_or(Term(0), |raft| raft.hard_state().term);
        let request = PendingRequest::new(request);
        let new = StepDown { request, response_type, term, until: cx.time + MAX_WAIT };
        if let Some(earlier) = self.by_group.insert(id, new) {
            earlier.reply(cx);
        }
    }

    /// Sends the replies that need not wait any longer.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        for (id, mut held) in std::mem::take(&mut self.by_group) {
            let has_successor = |raft: &Raft| {
                raft.hard_state().term > held.term && raft.is_of_current_term(raft.progress().0)
            };
            if cx.groups.raft(id).is_none_or(has_successor) {
                held.until = held.until.min(cx.time + INTEREST_WAIT);
            }
            if held.until <= cx.time {
                held.reply(cx);
            } else {
                self.by_group.insert(id, held);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn a_reply_waits_for_the_successor_but_not_for_ever() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let replies = cluster.subscribe(0, "reply");
        cluster.mute(&["$NRG.V.S-"]);
        cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.S", "reply", "", "");
        cluster.run_for(Duration::from_millis(500));
        assert_eq!(cluster.take(replies).len(), 0);
        cluster.seconds(1);
        assert_eq!(cluster.take(replies).len(), 1);
    }
}
