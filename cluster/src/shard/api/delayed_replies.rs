//! Delays a reply until its request has taken effect, so that the client's next request succeeds.
//!
//! Invariant: a step-down is confirmed within [`MAX_ELECTION`]. A consumer's pause is confirmed
//! only if the pause is committed, and then within [`MAX_ELECTION`].

use crate::meta::convergence::Asset;
use crate::shard::ClusterContext;
use crate::shard::requests::request::{PendingRequest, Request};
use cluster_raft::Raft;
use cluster_raft::types::Position;
use jetstream::shard::GroupId;
use jetstream_api::responses::Response;
use jetstream_util::time::DateTime;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};

/// A step-down or a committed pause is confirmed after this time even if there is no leader.
const MAX_ELECTION: Time = Time::from_millis(1_250);
/// How long a successor's subscriptions may take to reach the other servers.
const PROPAGATION_DELAY: Time = Time::from_millis(20);
/// The maximum number of delayed replies. Further replies, and replies to requests larger than
/// `MAX_REQUEST_BYTES`, are sent immediately, as the Go server does.
const MAX_DELAYED: usize = 1_024;
const MAX_REQUEST_BYTES: usize = 4_096;

/// The condition that a reply waits for, in a group that this server leads.
pub(super) enum Until {
    /// The next leader has committed an entry.
    Successor,
    /// Every entry proposed so far has been applied, and a consumer's leader reports the assigned
    /// pause.
    PauseApplied(PauseQuery),
}

/// Asks a consumer's leader for its info, as a list does. The leader cannot confirm a pause itself,
/// because a Go server answers every assignment as if it were an update.
pub(super) struct PauseQuery {
    consumer: Asset,
    inbox: String,
    ask_at: Time,
    interval: Time,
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
        PauseQuery { consumer, inbox, ask_at: Time::ZERO, interval: PROPAGATION_DELAY }
    }

    /// Requests the info, at intervals that double.
    fn ask_if_due(&mut self, cx: &mut ClusterContext<'_>) {
        if self.ask_at <= cx.time
            && let Asset { account, stream, consumer: Some(name) } = &self.consumer
        {
            cx.send_request(&format!("$JSC.CI.{account}.{stream}.{name}"), &self.inbox, b"");
            self.ask_at = cx.time + self.interval;
            self.interval *= 2;
        }
    }

    /// Returns whether an info shows the assigned pause, which may be that of a later request.
    fn is_confirmed_by(&self, json: &[u8], cx: &ClusterContext<'_>) -> bool {
        let Asset { account, stream, consumer: Some(name) } = &self.consumer else { return false };
        let Ok(info) = serde_json::from_slice::<Info>(json) else { return false };
        let assigned = cx.meta.assignments().consumer(account, stream, name);
        assigned.is_some_and(|it| it.consumer.config.pause_until == info.config.pause_until)
    }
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
    fn is_committed(&self, raft: &Raft) -> bool {
        let term = raft.hard_state().term;
        let (commit, applied) = raft.progress();
        match self.until {
            Until::Successor => term > self.last.term && raft.is_of_current_term(commit),
            Until::PauseApplied(_) => term == self.last.term && applied >= self.last.index,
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
        let due = match until {
            Until::Successor => cx.time + MAX_ELECTION,
            Until::PauseApplied(_) => Time::MAX,
        };
        self.all.push(Delayed {
            request: PendingRequest::new(request),
            json,
            group,
            until,
            last,
            due,
        });
    }

    /// Handles a consumer's info. If the info confirms a pause, the next tick sends the reply.
    pub(super) fn info_received(&mut self, subject: &str, json: &[u8], cx: &ClusterContext<'_>) {
        for reply in &mut self.all {
            if let Until::PauseApplied(query) = &reply.until
                && query.inbox == subject
                && query.is_confirmed_by(json, cx)
            {
                reply.due = cx.time;
            }
        }
    }

    /// Sends the replies that are due, and drops the replies whose proposals may have been lost.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        for mut reply in std::mem::take(&mut self.all) {
            let raft = cx.groups.raft(reply.group);
            let leads = raft.and_then(Raft::leader) == Some(cx.own);
            if cx.time < reply.due && raft.is_some_and(|raft| reply.is_committed(raft)) {
                let wait = match &mut reply.until {
                    Until::Successor => PROPAGATION_DELAY,
                    Until::PauseApplied(query) => {
                        query.ask_if_due(cx);
                        MAX_ELECTION
                    }
                };
                reply.due = reply.due.min(cx.time + wait);
            }

            if reply.due <= cx.time {
                reply.request.resume(|it| it.send_and_record(&reply.json, false, cx));
            } else if reply.due < Time::MAX || leads {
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
    #[ignore = "long"]
    fn a_pause_waits_for_the_consumers_leader_but_not_for_ever() {
        for (resumes, millis) in [(true, 400), (false, 1_200)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.make_meta_leader(0);
            let stream = json!({ "name": "T", "placement": { "tags": ["s1"] } });
            cluster.api(0, "STREAM.CREATE.T", &stream.to_string());
            let consumer = json!({ "stream_name": "T", "config": { "durable_name": "c" } });
            cluster.api(0, "CONSUMER.CREATE.T.c", &consumer.to_string());
            let replies = cluster.subscribe(0, "reply");

            cluster.pause(1);
            let body = r#"{"pause_until":"2200-01-01T00:00:00+01:00"}"#;
            cluster.publish(0, "$JS.API.CONSUMER.PAUSE.T.c", "reply", "", body);
            cluster.run_for(Duration::from_millis(300));
            assert_eq!(cluster.take(replies).len(), 0);

            if resumes {
                cluster.resume(1);
            }
            cluster.run_for(Duration::from_millis(millis));
            assert_eq!(cluster.take(replies).len(), 1);
        }
    }

    #[test]
    #[ignore = "long"]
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
