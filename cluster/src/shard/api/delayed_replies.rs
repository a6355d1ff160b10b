//! Delays a reply until its request has taken effect, so that the client's next request succeeds.
//!
//! Invariant: a step-down is confirmed within [`MAX_ELECTION`]. A consumer's pause is confirmed
//! only after the pause is committed, and either the consumer's leader has applied the pause or the
//! consumer cannot have a leader. A committed pause gets its confirmation or an error within
//! [`MAX_PAUSE_WAIT`].

use crate::meta::convergence::Asset;
use cluster_raft::Raft;
use cluster_raft::types::{PeerId, Position};
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::PendingRequest;
use cluster_replication::request::Request;
use jetstream::shard::GroupId;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::{EmptyBody, Response};
use jetstream_util::time::DateTime;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use std::task::Poll;

/// A step-down is confirmed after this time even if there is no leader.
const MAX_ELECTION: Time = Time::from_millis(1_250);
/// How long a committed pause waits for the consumer's leader. Clients give up after five seconds.
const MAX_PAUSE_WAIT: Time = Time::from_secs(4);
/// The longest time between two queries of a consumer's leader.
const MAX_QUERY_INTERVAL: Time = Time::from_millis(250);
/// How long a successor's subscriptions may take to reach the other servers.
const PROPAGATION_DELAY: Time = Time::from_millis(20);
/// The maximum number of delayed replies. Further replies, and replies to requests larger than
/// `MAX_REQUEST_BYTES`, are sent immediately, as the Go server does.
const MAX_DELAYED: usize = 1_024;
const MAX_REQUEST_BYTES: usize = 4_096;

/// The condition that a reply waits for, in a group that this server leads.
pub(super) enum ReplyCondition {
    /// The next leader has committed an entry.
    Successor,
    /// Every entry proposed so far has been applied, and a consumer's leader reports the assigned
    /// pause.
    PauseApplied(PauseQuery),
}

/// Asks a consumer's leader for its info, in the same way as a list request. The consumer's leader
/// cannot be left to answer the pause request itself, because a Go server would answer it as if it
/// were an update.
pub(super) struct PauseQuery {
    consumer: Asset,
    inbox: String,
    ask_at: Time,
    interval: Time,
    /// Whether the consumer's leader has reported the assigned pause.
    is_applied: bool,
}

#[derive(Deserialize)]
struct Info {
    config: Config,
}

#[derive(Deserialize)]
struct Config {
    pause_until: Option<DateTime>,
}

impl PauseQuery {
    /// Creates a query. `inbox` is a subject in the system account that no other request uses.
    pub(super) fn new(consumer: Asset, inbox: String) -> PauseQuery {
        PauseQuery {
            consumer,
            inbox,
            ask_at: Time::ZERO,
            interval: PROPAGATION_DELAY,
            is_applied: false,
        }
    }

    /// Requests the consumer's info if a request is due. The interval doubles after each request.
    fn ask_if_due(&mut self, cx: &mut LocalContext<'_>) {
        if self.ask_at <= cx.time
            && let Asset { account, stream, consumer: Some(name) } = &self.consumer
        {
            cx.send_request(&format!("$JSC.CI.{account}.{stream}.{name}"), &self.inbox, b"");
            self.ask_at = cx.time + self.interval;
            self.interval = MAX_QUERY_INTERVAL.min(self.interval * 2);
        }
    }

    /// Returns whether the committed pause is in effect. This is the case if the leader has applied
    /// the pause, the consumer is deleted, or too few of the consumer's servers are running to
    /// elect a leader.
    fn is_in_effect(&self, facts: &ClusterFacts) -> bool {
        // Also count a server in lame duck mode as running. It counts as offline, but may still
        // deliver.
        let runs = |peer: &&PeerId| facts.nodes.is_online(**peer) || facts.has_extensions(**peer);
        self.is_applied
            || facts.assigned_group(&self.consumer).is_none_or(|(group, _)| {
                group.peers.iter().filter(runs).count() <= group.peers.len() / 2
            })
    }

    /// Returns whether a consumer's info shows the pause that is currently assigned. A later
    /// request may have assigned that pause.
    fn is_confirmed_by(&self, json: &[u8], facts: &ClusterFacts) -> bool {
        let Asset { account, stream, consumer: Some(name) } = &self.consumer else { return false };
        let Ok(info) = serde_json::from_slice::<Info>(json) else { return false };
        let assigned = facts.assignments.consumer(account, stream, name);
        assigned.is_some_and(|it| it.consumer.config.pause_until == info.config.pause_until)
    }
}

struct DelayedReply {
    request: PendingRequest,
    /// The response's type, and the encoded response for a success.
    kind: String,
    json: Vec<u8>,
    group: GroupId,
    until: ReplyCondition,
    /// The end of the group's log when the request was served.
    last: Position,
    /// When the wait ends; `Time::MAX` for a pause that is not committed yet.
    due: Time,
}

impl DelayedReply {
    fn is_committed(&self, raft: &Raft) -> bool {
        let term = raft.hard_state().term;
        let (commit, applied) = raft.progress();
        match self.until {
            ReplyCondition::Successor => term > self.last.term && raft.is_of_current_term(commit),
            ReplyCondition::PauseApplied(_) => term == self.last.term && applied >= self.last.index,
        }
    }

    /// Returns the request's outcome if the wait is over.
    fn poll(&mut self, cx: &mut LocalContext<'_>) -> Poll<Result<(), ApiError>> {
        if cx.groups.raft(self.group).is_some_and(|raft| self.is_committed(raft)) {
            let wait = match self.until {
                ReplyCondition::Successor => PROPAGATION_DELAY,
                ReplyCondition::PauseApplied(_) => MAX_PAUSE_WAIT,
            };
            self.due = self.due.min(cx.time + wait);
        }

        let is_due = self.due <= cx.time;
        match &mut self.until {
            ReplyCondition::Successor if is_due => Poll::Ready(Ok(())),
            ReplyCondition::Successor => Poll::Pending,
            ReplyCondition::PauseApplied(_) if self.due == Time::MAX => Poll::Pending,
            ReplyCondition::PauseApplied(query) if query.is_in_effect(cx.facts) => {
                Poll::Ready(Ok(()))
            }
            ReplyCondition::PauseApplied(_) if is_due => {
                let reason = "the change is stored, but the consumer's leader has not confirmed it";
                Poll::Ready(Err(ErrorKind::ClusterNotAvail.because(reason)))
            }
            ReplyCondition::PauseApplied(query) => {
                query.ask_if_due(cx);
                Poll::Pending
            }
        }
    }

    fn send(self, outcome: Result<(), ApiError>, cx: &mut LocalContext<'_>) {
        self.request.resume(|request| match outcome {
            Ok(()) => request.send_and_record(&self.json, false, cx),
            Err(error) => request.respond(self.kind, Some(error), EmptyBody {}, cx),
        });
    }
}

/// The replies that one shard holds back until their requests have taken effect.
#[derive(Default)]
pub(crate) struct DelayedReplies {
    all: Vec<DelayedReply>,
}

impl DelayedReplies {
    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Holds a successful response of type `kind` until the condition `until` is met in `group`.
    pub(super) fn hold(
        &mut self,
        group: GroupId,
        until: ReplyCondition,
        request: &Request<'_>,
        kind: String,
        body: impl Serialize,
        cx: &mut LocalContext<'_>,
    ) {
        let json = Response { kind: kind.clone(), error: None, body }.to_json();
        let fits =
            self.all.len() < MAX_DELAYED && request.message.payload.len() <= MAX_REQUEST_BYTES;
        let last = match cx.groups.raft(group) {
            Some(raft) if fits => raft.last(),
            _ => return request.send_and_record(&json, false, cx),
        };
        let due = match until {
            ReplyCondition::Successor => cx.time + MAX_ELECTION,
            ReplyCondition::PauseApplied(_) => Time::MAX,
        };
        self.all.push(DelayedReply {
            request: PendingRequest::new(request),
            kind,
            json,
            group,
            until,
            last,
            due,
        });
    }

    /// Handles a consumer's info. If the info confirms a pause, the next tick sends the reply.
    pub(super) fn info_received(&mut self, subject: &str, json: &[u8], facts: &ClusterFacts) {
        for reply in &mut self.all {
            if let ReplyCondition::PauseApplied(query) = &mut reply.until
                && query.inbox == subject
                && query.is_confirmed_by(json, facts)
            {
                query.is_applied = true;
            }
        }
    }

    /// Sends the replies that are due, and drops the replies whose proposals may have been lost.
    pub(super) fn tick(&mut self, cx: &mut LocalContext<'_>) {
        for mut reply in std::mem::take(&mut self.all) {
            let leads = cx.groups.raft(reply.group).and_then(Raft::leader) == Some(cx.facts.own);
            match reply.poll(cx) {
                Poll::Ready(outcome) => reply.send(outcome, cx),
                Poll::Pending if reply.due < Time::MAX || leads => self.all.push(reply),
                Poll::Pending => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::error_code;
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

    /// A cluster whose meta leader is server 0, and whose consumer runs only on server 1.
    fn with_remote_consumer() -> TestCluster {
        let mut cluster = TestCluster::new(3);
        cluster.make_meta_leader(0);
        cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s1"] } }));
        cluster.add_consumer(json!({}));
        cluster
    }

    /// Requests a pause. Returns the inbox of the reply.
    fn request_pause(cluster: &mut TestCluster) -> usize {
        let replies = cluster.subscribe(0, "reply");
        let body = r#"{"pause_until":"2200-01-01T00:00:00+01:00"}"#;
        cluster.publish(0, "$JS.API.CONSUMER.PAUSE.S.c", "reply", "", body);
        replies
    }

    fn error_codes(cluster: &mut TestCluster, inbox: usize) -> Vec<u64> {
        cluster.take_json(inbox).iter().map(error_code).collect()
    }

    /// Regression test: the pause was confirmed after 1.25 s, although the consumer kept
    /// delivering.
    #[test]
    #[ignore = "long"]
    fn a_pause_is_not_confirmed_while_the_consumers_server_lags() {
        for (lag_millis, code) in [(300, 0), (2_500, 0), (4_500, 10008)] {
            let mut cluster = with_remote_consumer();
            cluster.drop_messages("_meta_", Some(1));
            let replies = request_pause(&mut cluster);
            cluster.run_for(Duration::from_millis(lag_millis));
            if code == 0 {
                assert_eq!(error_codes(&mut cluster, replies), [0; 0], "{lag_millis}");
                cluster.drop_nothing();
                cluster.run_for(Duration::from_millis(1_400));
            }
            assert_eq!(error_codes(&mut cluster, replies), [code], "{lag_millis}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn pause_is_confirmed_even_if_the_meta_leader_changes_after_the_commit() {
        let mut cluster = with_remote_consumer();
        cluster.mute(&["$JSC.CI."]);
        let replies = request_pause(&mut cluster);
        cluster.run_for(Duration::from_millis(100));
        cluster.make_meta_leader(2);
        cluster.drop_nothing();
        cluster.run_for(Duration::from_millis(300));
        assert_eq!(error_codes(&mut cluster, replies), [0]);
    }

    #[test]
    #[ignore = "long"]
    fn pause_is_confirmed_on_commit_if_the_consumers_server_is_down() {
        let mut cluster = with_remote_consumer();
        cluster.take_down(1);
        let replies = request_pause(&mut cluster);
        cluster.run_for(Duration::from_millis(100));
        assert_eq!(error_codes(&mut cluster, replies), [0]);
    }

    #[test]
    #[ignore = "long"]
    fn a_step_down_reply_waits_for_the_successor_for_a_limited_time() {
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
