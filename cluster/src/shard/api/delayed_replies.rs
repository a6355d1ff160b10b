//! Delays a reply until its request has taken effect, so that the client's next request succeeds.
//!
//! Invariant: a step-down is confirmed within [`MAX_ELECTION`]. A proposal whose reply is delayed
//! is confirmed only if the proposal is committed.

use super::request::{PendingRequest, Request};
use crate::raft::types::Position;
use crate::raft::{Raft, Time};
use crate::shard::ClusterContext;
use jetstream::api::responses::Response;
use jetstream::shard::GroupId;
use serde::Serialize;

/// A step-down is confirmed after this time even if no new leader has been elected.
const MAX_ELECTION: Time = Time::from_millis(1_250);
/// How long a commit, or a successor's subscriptions, may take to reach the other servers.
const PROPAGATION_DELAY: Time = Time::from_millis(20);
/// The maximum number of delayed replies. Further replies, and replies to requests larger than
/// `MAX_REQUEST_BYTES`, are sent immediately, as the Go server does.
const MAX_DELAYED: usize = 1_024;
const MAX_REQUEST_BYTES: usize = 4_096;

/// The condition that a reply waits for, in a group that this server leads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// The next leader has committed an entry.
    Successor,
    /// Every entry proposed so far has been applied.
    Applied,
}

struct Delayed {
    request: PendingRequest,
    json: Vec<u8>,
    group: GroupId,
    until: Until,
    /// The end of the group's log when the request was served.
    last: Position,
    due: Time,
}

impl Delayed {
    fn has_taken_effect(&self, raft: &Raft) -> bool {
        let term = raft.hard_state().term;
        let (commit, applied) = raft.progress();
        match self.until {
            Until::Successor => term > self.last.term && raft.is_of_current_term(commit),
            Until::Applied => term == self.last.term && applied >= self.last.index,
        }
    }
}

/// The replies that one shard holds back until their requests have taken effect.
#[derive(Default)]
pub(crate) struct DelayedReplies {
    all: Vec<Delayed>,
}

impl DelayedReplies {
    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Holds a successful response of type `kind` until the condition `until` is met in `group`.
    pub(super) fn hold(
        &mut self,
        group: GroupId,
        until: Until,
        request: &Request<'_>,
        kind: String,
        body: impl Serialize,
        cx: &mut ClusterContext<'_>,
    ) {
        let json = Response { kind, error: None, body }.to_json();
        let fits =
            self.all.len() < MAX_DELAYED && request.message.payload.len() <= MAX_REQUEST_BYTES;
        let Some(last) = cx.groups.raft(group).map(Raft::last).filter(|_| fits) else {
            return request.send_and_record(&json, false, cx);
        };
        let due = if until == Until::Successor { cx.time + MAX_ELECTION } else { Time::MAX };
        self.all.push(Delayed {
            request: PendingRequest::new(request),
            json,
            group,
            until,
            last,
            due,
        });
    }

    /// Sends the replies that are due, and drops the replies whose proposals may have been lost.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        for mut reply in std::mem::take(&mut self.all) {
            let raft = cx.groups.raft(reply.group);
            if raft.is_some_and(|raft| reply.has_taken_effect(raft)) {
                reply.due = reply.due.min(cx.time + PROPAGATION_DELAY);
            }
            if reply.due <= cx.time {
                reply.request.resume(|it| it.send_and_record(&reply.json, false, cx));
            } else if reply.due < Time::MAX || raft.and_then(Raft::leader) == Some(cx.own) {
                self.all.push(reply);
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
    fn a_pause_is_confirmed_only_when_it_is_committed() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        let replies = cluster.subscribe(0, "reply");
        cluster.mute(&["$NRG.AE._meta_"]);
        let body = r#"{"pause_until":"2200-01-01T00:00:00Z"}"#;
        cluster.publish(0, "$JS.API.CONSUMER.PAUSE.S.c", "reply", "", body);
        cluster.seconds(1);
        assert_eq!(cluster.take(replies).len(), 0);
        cluster.mute(&[]);
        cluster.seconds(2);
        assert_eq!(cluster.take(replies).len(), 1);
    }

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
