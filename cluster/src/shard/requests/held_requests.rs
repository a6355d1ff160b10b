//! Holds pull requests and acknowledgements for consumers that currently have no leader.
//!
//! Only a consumer's leader subscribes to these messages. During a leader change, the server on
//! which a message finds no subscription holds the message until a new leader has subscribed, even
//! if that server has no replica. A former leader also holds the status messages that end its pull
//! requests, because a Go server rejects a repeated request while there is no leader.
//! [`UnservedRequest`] defines what is sent when the wait ends.
//!
//! A starting server does not know its consumers yet. Until the server knows them, the meta shard
//! holds the requests for all consumers ([`StartFallback`]).
//!
//! Invariant: each request is either forwarded or ended, exactly once. A consumer's requests are
//! forwarded in order, and an account's requests use at most [`MAX_BYTES`].

use crate::meta::Change;
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::nodes::Nodes;
use cluster_replication::context::LocalContext;
use cluster_replication::settings::Settings;
use cluster_replication::work::pull_requests::WAKE_SUBJECT;
use jetstream::shard::{ClientId, Host};
use jetstream_api::consumer::subjects::{
    ANY_ADDRESS, ack_address, ack_subscription, addressed_consumer, leader_subscription,
    next_subscription,
};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_consumer::{Failure, UnservedRequest};
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How long a request is held, which is enough for several elections. After this time, the owner of
/// a pull request repeats the request.
const MAX_WAIT: Time = Time::from_secs(5);
/// The maximum size of one account's held requests on a shard: about 25,000 pulls or
/// acknowledgements.
const MAX_BYTES: usize = if cfg!(test) { 256 << 10 } else { 8 << 20 };
/// How often the shard checks for leaders. Each check covers up to `MAX_CHECKED` consumers.
const INTERVAL: Time = Time::from_millis(5);
const MAX_CHECKED: usize = 256;
/// How long the status that ends a client's previous pull request is delayed after the client
/// reconnects. If the client sends a new pull request within this time, the owner of the new
/// request withholds that status.
const RECONNECT_GRACE: Time = Time::from_millis(500);
/// How often the shard checks whether a disconnected client has subscribed to its inbox again.
const AWAY_INTERVAL: Time = Time::from_millis(100);

struct HeldRequest {
    request: UnservedRequest,
    since: Time,
    until: Time,
    /// When the inbox of an [awaited](UnservedRequest::awaited_reply) status last had no
    /// subscription.
    away_at: Option<Time>,
}

/// The pull requests and acknowledgements that one shard holds until their consumers have leaders.
#[derive(Default)]
pub(crate) struct HeldRequests {
    by_consumer: BTreeMap<Asset, Vec<HeldRequest>>,
    /// The consumers with held requests, in the order in which they are checked.
    turns: VecDeque<Asset>,
    bytes_by_account: BTreeMap<String, usize>,
    due: Time,
    scope: Scope,
}

/// Directs requests for unknown consumers to the meta shard at startup, until all stream shards
/// have set their [`Fallbacks`].
#[derive(Default)]
pub(crate) struct StartFallback {
    /// The accounts in which the fallback is set.
    accounts: BTreeSet<String>,
    is_over: bool,
}

/// The consumers for which a shard holds requests.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The consumers that are assigned to the shard's streams.
    #[default]
    Assigned,
    /// Any consumer, even one that may never have existed; see [`StartFallback`].
    Any,
}

impl StartFallback {
    /// Sets the fallback in the accounts that were loaded since the last call.
    pub(crate) fn follow_accounts(&mut self, cx: &mut LocalContext<'_>) {
        if self.is_over {
            return;
        }
        for account in cx.engine.accounts().account_names() {
            if cx.engine.accounts().is_enabled(&account) && !self.accounts.contains(&account) {
                cx.out.set_fallback(&account, ANY_ADDRESS, true);
                self.accounts.insert(account);
            }
        }
    }

    /// Stops holding the requests for all consumers when every stream shard has carried out the
    /// assignments that it received at startup.
    pub(crate) fn check(&mut self, cx: &mut LocalContext<'_>) {
        let has_started = || cx.facts.shared.started.get() == cx.facts.shard.stream_shards().len();
        if !self.is_over && (has_started() || cx.facts.is_disabled()) {
            self.is_over = true;
            for account in std::mem::take(&mut self.accounts) {
                cx.out.set_fallback(&account, ANY_ADDRESS, false);
            }
        }
    }
}

/// Directs requests that find no leader to this shard, for as long as their consumer is assigned.
#[derive(Default)]
pub(crate) struct Fallbacks {
    /// The accounts that have consumers but are not loaded on this server. The server loads an
    /// account when one of its clients connects.
    unloaded: BTreeSet<String>,
}

impl Fallbacks {
    /// Sets or removes a consumer's fallbacks after an assignment change.
    pub(crate) fn follow(&mut self, change: &Change, cx: &mut LocalContext<'_>) {
        let (Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _)) = change else {
            return;
        };
        if cx.engine.accounts().is_enabled(consumer.account()) {
            set_fallbacks(
                consumer,
                matches!(change, Change::Consumer(..)),
                &cx.facts.settings,
                &cx.facts.nodes,
                cx.out,
            );
        } else {
            self.unloaded.insert(consumer.account().to_owned());
        }
    }

    /// Sets the fallbacks for the consumers of accounts that were loaded since the last call.
    pub(crate) fn follow_accounts(&mut self, cx: &mut LocalContext<'_>) {
        self.unloaded.retain(|account| {
            let mut streams = cx.facts.assignments.streams(account);
            if !cx.engine.accounts().is_enabled(account) {
                return streams.next().is_some();
            }
            for consumer in streams.flat_map(|stream| stream.consumers.values()) {
                set_fallbacks(consumer, true, &cx.facts.settings, &cx.facts.nodes, cx.out);
            }
            false
        });
    }
}

fn set_fallbacks(
    assignment: &ConsumerAssignment,
    exists: bool,
    settings: &Settings,
    nodes: &Nodes,
    out: &mut dyn Host,
) {
    let (account, stream, name) = (assignment.account(), &assignment.stream, &assignment.name);
    let config = &assignment.consumer.config;
    let takes_acks = exists && config.takes_acks();
    out.set_fallback(account, &next_subscription(stream, name), exists && !config.is_push());
    out.set_fallback(account, &ack_address(stream, name), takes_acks);

    // A leafnode always forwards pull requests, because they match the subscription of the
    // JetStream API. Acknowledgements would be dropped during a leader change unless the fallback
    // is announced. However, a leafnode that hosts the consumer itself must not send all
    // acknowledgements to its hub.
    let group = &assignment.group;
    let cluster = nodes.cluster_of(&group.cluster, &group.peers);
    let is_announced = takes_acks
        && group.is_replicated()
        && (settings.cluster == cluster || out.nearest_clusters().iter().any(|it| it == cluster));
    out.announce_to_leafnodes(account, &ack_subscription(stream, name), is_announced);
}

impl HeldRequests {
    pub(crate) fn new(scope: Scope) -> HeldRequests {
        HeldRequests { scope, ..HeldRequests::default() }
    }

    /// Returns when [`HeldRequests::tick`] must be called next, or `None` if no request is held.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.turns.is_empty()).then_some(self.due)
    }

    /// Holds a client's message that has found no leader.
    pub(crate) fn received(
        &mut self,
        account: &str,
        message: &Incoming,
        cx: &mut LocalContext<'_>,
    ) {
        let Some((stream, name)) = addressed_consumer(&message.subject) else { return };
        let consumer = asset(account, stream, Some(name));
        if !self.by_consumer.contains_key(&consumer)
            && let Some(assigned) = cx.facts.assignments.consumer(account, stream, name)
            && assigned.group.is_replicated()
        {
            // Wake the consumer's group, because the election of an unused consumer may be queued
            // behind thousands of other elections.
            let wake = Outgoing::to_peer(WAKE_SUBJECT.as_bytes(), assigned.group.name.as_bytes());
            cx.out.send(&cx.facts.settings.system_account, ClientId::API, wake);
        }
        self.hold(consumer, UnservedRequest::of(message), cx);
    }

    /// Holds a request until its consumer has a leader. Fails the request if its account has
    /// reached the size limit.
    pub(crate) fn hold(
        &mut self,
        consumer: Asset,
        request: UnservedRequest,
        cx: &mut LocalContext<'_>,
    ) {
        let account = &consumer.account;
        let bytes = self.bytes_by_account.get(account).unwrap_or(&0) + request.size();
        let wait = request.expires().map_or(MAX_WAIT, |expires| expires.min(MAX_WAIT));
        let held = HeldRequest { request, since: cx.time, until: cx.time + wait, away_at: None };
        if bytes > MAX_BYTES {
            cx.out.warn_rate_limited(&format!(
                "JetStream is dropping requests of account '{account}': too many requests are \
                 waiting for consumer leaders"
            ));
            return held.end(&consumer, Err(Failure::Unavailable), cx);
        }

        self.bytes_by_account.insert(account.clone(), bytes);
        if !self.by_consumer.contains_key(&consumer) {
            self.turns.push_back(consumer.clone());
        }
        self.by_consumer.entry(consumer).or_default().push(held);
    }

    /// Forwards the requests whose consumers have leaders, and ends the requests that have timed
    /// out or cannot succeed.
    pub(crate) fn tick(&mut self, cx: &mut LocalContext<'_>) {
        if self.deadline().is_none_or(|due| cx.time < due) {
            return;
        }
        self.due = cx.time + INTERVAL;
        for _ in 0..self.turns.len().min(MAX_CHECKED) {
            self.check_next(cx.time, cx);
        }
    }

    /// Forwards or ends all held requests at shutdown.
    pub(crate) fn stop(&mut self, cx: &mut LocalContext<'_>) {
        for _ in 0..self.turns.len() {
            self.check_next(Time::MAX, cx);
        }
    }

    /// Checks the next consumer in turn. Requests whose deadline is at or before `limit` are
    /// forwarded or ended in any case.
    fn check_next(&mut self, limit: Time, cx: &mut LocalContext<'_>) {
        let Some(consumer) = self.turns.pop_front() else { return };
        let Some(requests) = self.by_consumer.get_mut(&consumer) else { return };
        let Some(bytes) = self.bytes_by_account.get_mut(&consumer.account) else { return };

        let leader = find_leader(&consumer, self.scope, cx);
        let (account, now, out) = (&consumer.account, cx.time, &*cx.out);
        let is_due = |held: &mut HeldRequest| match leader {
            _ if held.until <= limit => true,
            Ok(()) => !held.waits_for_client(account, now, out),
            Err(failure) => !held.request.waits_through(failure),
        };
        let due: Vec<HeldRequest> = requests.extract_if(.., is_due).collect();
        for held in due {
            *bytes -= held.request.size();
            held.end(&consumer, leader, cx);
        }

        if *bytes == 0 {
            self.bytes_by_account.remove(&consumer.account);
        }
        if requests.is_empty() {
            self.by_consumer.remove(&consumer);
        } else {
            self.turns.push_back(consumer);
        }
    }
}

impl HeldRequest {
    /// Returns whether the client is disconnected or has only just reconnected, for example after
    /// its server crashed.
    fn waits_for_client(&mut self, account: &str, now: Time, out: &dyn Host) -> bool {
        if self.away_at.is_none_or(|at| at + AWAY_INTERVAL <= now)
            && self.request.awaited_reply().is_some_and(|reply| !out.has_interest(account, reply))
        {
            self.away_at = Some(now);
        }
        self.away_at.is_some_and(|at| now < at + RECONNECT_GRACE)
    }

    fn end(self, consumer: &Asset, leader: Result<(), Failure>, cx: &mut LocalContext<'_>) {
        let account = &consumer.account;
        let waited = cx.time.saturating_sub(self.since);
        // This server may be the new leader, so do not send as the stream's client, which does not
        // receive its own messages.
        let from = ClientId::API;
        match leader {
            Ok(()) => self.request.forward(|it| _ = cx.out.send(account, from, it)),
            Err(why) => self.request.fail(why, waited, |it| _ = cx.out.send(account, from, it)),
        }
    }
}

/// Checks that a request for the consumer would reach its leader.
fn find_leader(consumer: &Asset, scope: Scope, cx: &LocalContext<'_>) -> Result<(), Failure> {
    let name = consumer.consumer.as_deref().ok_or(Failure::Deleted)?;
    if scope == Scope::Any && cx.facts.assignments.is_recovering() {
        let subject = next_subscription(&consumer.stream, name);
        let is_led = cx.out.has_literal_interest(&consumer.account, subject.as_bytes());
        return if is_led { Ok(()) } else { Err(Failure::NoLeader) };
    }

    let absent = if scope == Scope::Any { Failure::Unavailable } else { Failure::Deleted };
    let assigned = cx.facts.assignments.consumer(&consumer.account, &consumer.stream, name);
    let assigned = assigned.ok_or(absent)?;
    let subject = leader_subscription(&consumer.stream, name, &assigned.consumer.config);
    if cx.out.has_literal_interest(&consumer.account, subject.as_bytes()) {
        return Ok(());
    }

    let (group, _) = cx.facts.assigned_group(consumer).ok_or(Failure::Deleted)?;
    // A server in lame duck mode counts as offline, but is still running and moving its watchers.
    let runs = |peer| cx.facts.nodes.is_online(peer) || cx.facts.has_extensions(peer);
    let is_down = !group.is_replicated() && !group.peers.iter().any(|peer| runs(*peer));
    Err(if is_down { Failure::ServerDown } else { Failure::NoLeader })
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    /// A cluster whose consumer has lost its leader and cannot elect one.
    fn leaderless() -> TestCluster {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.fill(0..3);
        cluster.mute(&["$NRG.V.C-"]);
        cluster.step_down("S.c");
        cluster
    }

    fn statuses(cluster: &mut TestCluster, inbox: usize) -> Vec<String> {
        let lines = cluster.take(inbox).into_iter().map(|it| text(&it.header));
        lines.map(|it| it.trim_start_matches("NATS/1.0 ").trim_end().to_owned()).collect()
    }

    #[test]
    fn a_pull_waits_through_an_election_and_is_served_once() {
        let mut cluster = leaderless();
        let inbox = cluster.pull("c", json!({ "batch": 1 }));
        cluster.seconds(1);
        cluster.mute(&[]);
        cluster.seconds(10);
        let payloads: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(payloads, ["0"]);
    }

    #[test]
    #[ignore = "long"]
    fn a_pull_on_a_leaderless_consumer_ends_with_a_timeout_503_or_consumer_deleted_status() {
        let mut cluster = leaderless();
        let short = cluster.pull_at(0, "c", "short", json!({ "batch": 7, "expires": SECOND }));
        let long = cluster.pull_at(0, "c", "long", json!({ "batch": 1 }));
        cluster.seconds(2);
        let timeout = "408 Request Timeout\r\nNats-Pending-Messages: 7\r\nNats-Pending-Bytes: 0";
        assert_eq!(statuses(&mut cluster, short), [timeout]);
        assert!(cluster.take(long).is_empty());
        cluster.seconds(4);
        assert_eq!(statuses(&mut cluster, long), ["503"]);

        let last = cluster.pull("c", json!({ "batch": 1 }));
        cluster.api(0, "CONSUMER.DELETE.S.c", "");
        cluster.seconds(1);
        assert_eq!(statuses(&mut cluster, last), ["409 Consumer Deleted"]);
    }

    #[test]
    #[ignore = "long"]
    fn held_requests_are_limited_per_account_and_their_space_is_released() {
        let mut cluster = leaderless();
        // Subscribe to the replies on another server than the one that gets the pull requests, so
        // that the requests have no pull owner.
        let inbox = cluster.subscribe(1, "many");
        let refused = [(); 2].map(|()| {
            for _ in 0..2_000 {
                cluster.publish(0, "$JS.API.CONSUMER.MSG.NEXT.S.c", "many", "", "1");
            }
            cluster.seconds(1);
            let refused = cluster.take(inbox).len();
            cluster.seconds(5);
            assert_eq!(refused + cluster.take(inbox).len(), 2_000);
            refused
        });
        assert!(refused[0] == refused[1] && (1..2_000).contains(&refused[0]), "{refused:?}");
    }

    /// Regression test: the consumers of MQTT sessions, which accept no pull requests, lost these
    /// acknowledgements.
    #[test]
    #[ignore = "long"]
    fn an_acknowledgement_waits_through_an_election() {
        for subject in ["deliver", "$MQTT.sub.x"] {
            let mut cluster = TestCluster::with_stream(json!({}));
            let inbox = cluster.subscribe(0, subject);
            cluster.add_consumer(json!({ "deliver_subject": subject, "ack_wait": 600 * SECOND }));
            cluster.fill(0..1);
            let message = cluster.take(inbox).pop().expect("a message");

            cluster.mute(&["$NRG.V.C-"]);
            cluster.step_down("S.c");
            cluster.publish(0, &text(&message.reply), "", "", "");
            cluster.seconds(1);
            cluster.mute(&[]);
            cluster.seconds(10);
            assert_eq!(cluster.progress("S.c"), [1, 1, 0], "{subject}");
        }
    }

    /// Regression test: requests during cluster startup got "no responders", after which nats.go
    /// waits until it has missed heartbeats.
    #[test]
    #[ignore = "long"]
    fn requests_wait_while_a_whole_cluster_starts() {
        for replicas in [1, 3] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({ "num_replicas": replicas, "ack_wait": 600 * SECOND }));
            cluster.fill(0..2);
            let first = cluster.fetch("c", 1).pop().expect("a message");
            cluster.seconds(2);
            (0..3).for_each(|server| cluster.kill(server, false));
            (0..3).for_each(|server| cluster.start(server));

            cluster.publish(0, &text(&first.reply), "", "", "+ACK");
            let known = cluster.pull_at(0, "c", "known", json!({ "batch": 1 }));
            let unknown = cluster.pull_at(0, "other", "unknown", json!({ "batch": 1 }));
            cluster.seconds(12);
            assert_eq!(text(&cluster.take(known).pop().expect("a reply").payload), "1");
            assert_eq!(statuses(&mut cluster, unknown), ["503"]);
            assert_eq!(cluster.info_of("S.c")["num_ack_pending"], 1, "R{replicas}");
            assert!(cluster.tables_with_assets(0).iter().all(|it| it != "fallback of >"));
        }
    }
}
