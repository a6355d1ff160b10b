//! Pull requests with heartbeats that no consumer knows, while their client or their consumer is
//! out of reach.
//!
//! When both are back, the consumer's leader is told. It ends a request unless the client has
//! pulled again (`jetstream/src/consumer/lost_pulls.rs`). A server that stops leaves its parked
//! requests to another one:
//!
//! ```text
//! $JSC.PARKED.<peer id>:  JSON [account, stream, consumer, reply subject, messages, bytes]
//! ```
//!
//! Invariant: the requests of an account take at most [`MAX_BYTES`].

use super::held_requests::find_leader;
use crate::meta::convergence::Asset;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use crate::shard::control::asset;
use crate::shard::meta::membership::is_missing;
use bytes::Bytes;
use jetstream::consumer::{OpenPull, Unserved, Wanted};
use jetstream::shard::{AssetId, ClientId, ConsumerEntry, ConsumerId};
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};

pub(crate) const PREFIX: &str = "$JSC.PARKED.";
/// By then the client has left, or has missed its heartbeats.
const MAX_WAIT: Time = Time::from_secs(60);
/// The bytes of one account's requests on a shard: some 5,000.
const MAX_BYTES: usize = if cfg!(test) { 16 << 10 } else { 1 << 20 };
/// How often requests are looked at, and how many each time.
const INTERVAL: Time = Time::from_millis(100);
const MAX_CHECKED: usize = 256;

/// The subject on which a server takes over requests.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Whether a server is reachable, and holds and parks pull requests.
pub(crate) fn keeps_pulls(peer: PeerId, cx: &ClusterContext<'_>) -> bool {
    cx.out.has_literal_interest(&cx.settings.system_account, subject(peer).as_bytes())
}

struct Parked {
    consumer: Asset,
    reply: Bytes,
    wanted: Wanted,
    until: Time,
}

/// The parked requests of one shard; see the module.
#[derive(Default)]
pub(crate) struct ParkedPulls {
    /// In the order in which they are checked.
    queue: VecDeque<Parked>,
    bytes_by_account: BTreeMap<String, usize>,
    due: Time,
}

impl ParkedPulls {
    /// When [`ParkedPulls::tick`] has something to do; `None` if no request is parked.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.queue.is_empty()).then_some(self.due)
    }

    /// Parks a request. If there is no room, its client has to miss its heartbeats.
    pub(crate) fn park(&mut self, consumer: Asset, reply: &[u8], wanted: Wanted, now: Time) {
        let reply = Bytes::copy_from_slice(reply);
        let parked = Parked { consumer, reply, wanted, until: now + MAX_WAIT };
        let account = &parked.consumer.account;
        let bytes = self.bytes_by_account.get(account).unwrap_or(&0) + parked.size();
        if bytes > MAX_BYTES {
            return;
        }

        if self.queue.is_empty() {
            self.due = now + INTERVAL;
        }
        self.bytes_by_account.insert(account.clone(), bytes);
        self.queue.push_back(parked);
    }

    /// Takes over a request from a server that stops. Every shard gets the message.
    pub(crate) fn received(&mut self, payload: &[u8], cx: &mut ClusterContext<'_>) {
        type Passed = (String, String, String, Vec<u8>, i64, i64);
        let Ok(passed) = serde_json::from_slice::<Passed>(payload) else {
            return cx.out.warn_rate_limited("JetStream cluster got a malformed pull request");
        };
        let (account, stream, name, reply, messages, bytes) = passed;
        if cx.shard.holds(&account, &stream) && !reply.iter().any(u8::is_ascii_whitespace) {
            let consumer = Asset { account, stream, consumer: Some(name) };
            self.park(consumer, &reply, Wanted { messages, bytes }, cx.time);
        }
    }

    /// Reports the requests whose clients can pull again, and forgets those that waited in vain.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        if self.deadline().is_none_or(|due| cx.time < due) {
            return;
        }
        self.due = cx.time + INTERVAL;

        for _ in 0..self.queue.len().min(MAX_CHECKED) {
            let Some(parked) = self.queue.pop_front() else { break };
            if parked.until <= cx.time {
                self.uncount(&parked);
            } else if parked.can_pull_again(cx) {
                self.uncount(&parked);
                parked.report(cx);
            } else {
                self.queue.push_back(parked);
            }
        }
    }

    /// Leaves the parked requests to another server, with those of the consumers that stop with
    /// this one.
    pub(super) fn stop(&mut self, cx: &mut ClusterContext<'_>) {
        for (consumer, id) in unreplicated_pull_consumers(cx) {
            let entry = cx.engine.consumer(id);
            for pull in entry.map(ConsumerEntry::unfinished_requests).into_iter().flatten() {
                let Some(left) = pull.wanted else { continue };
                // `409 Server Shutdown` tells a client within reach what was left.
                let is_told = cx.out.has_interest(&consumer.account, &pull.reply);
                let wanted = if is_told { Wanted::default() } else { left };
                self.park(consumer.clone(), &pull.reply, wanted, cx.time);
            }
        }

        let Some(to) = successor(cx).map(subject) else { return };
        for Parked { consumer, reply, wanted, .. } in std::mem::take(self).queue {
            let Asset { account, stream, consumer: name } = consumer;
            let passed =
                json!([account, stream, name, reply.to_vec(), wanted.messages, wanted.bytes]);
            cx.send_request(&to, "", passed.to_string().as_bytes());
        }
    }

    fn uncount(&mut self, parked: &Parked) {
        let account = &parked.consumer.account;
        let Some(bytes) = self.bytes_by_account.get_mut(account) else { return };
        *bytes -= parked.size();
        if *bytes == 0 {
            self.bytes_by_account.remove(account);
        }
    }
}

impl Parked {
    fn size(&self) -> usize {
        let Asset { account, stream, consumer } = &self.consumer;
        let names = account.len() + stream.len() + consumer.as_ref().map_or(0, String::len);
        size_of::<Parked>() + names + self.reply.len()
    }

    fn can_pull_again(&self, cx: &ClusterContext<'_>) -> bool {
        // The subscriptions of a server that stops are seen for a moment longer.
        let stays = |peer: &PeerId| *peer == cx.own || cx.nodes.is_online(*peer);
        cx.out.reaches(&self.consumer.account, &self.reply)
            && find_leader(&self.consumer, cx).is_ok()
            && cx
                .meta
                .assigned_group(&self.consumer, cx.nodes)
                .is_some_and(|(group, _)| group.peers.iter().any(stays))
    }

    /// Tells the consumer's leader, or else the client if that leader might not understand.
    fn report(self, cx: &mut ClusterContext<'_>) {
        let Parked { consumer, reply, wanted, .. } = self;
        let Some(name) = &consumer.consumer else { return };
        let Some((group, _)) = cx.meta.assigned_group(&consumer, cx.nodes) else { return };
        let is_understood =
            group.peers.iter().all(|peer| keeps_pulls(*peer, cx) || is_missing(*peer, cx));
        let request = if is_understood {
            Unserved::lost_pull(&consumer.stream, name, reply, wanted)
        } else {
            Unserved::interrupted_pull(OpenPull { reply, wanted: Some(wanted) })
        };
        request.forward(Time::ZERO, |it| _ = cx.out.send(&consumer.account, ClientId::API, it));
    }
}

/// The pull consumers of this shard that no other server has a replica of.
pub(crate) fn unreplicated_pull_consumers(cx: &ClusterContext<'_>) -> Vec<(Asset, ConsumerId)> {
    let mut hosted = Vec::new();
    let all = cx.meta.assignments().all().flat_map(|stream| stream.consumers.values());
    for found in all.filter(|it| !it.group.is_replicated() && it.group.has(cx.own)) {
        let consumer = asset(found.account(), &found.stream, Some(&found.name));
        if !found.consumer.config.is_push()
            && let Some(id) = super::local_id(&consumer, cx.engine).and_then(AssetId::consumer)
        {
            hosted.push((consumer, id));
        }
    }
    hosted
}

/// A server that can take over the parked requests, if possible in this cluster.
pub(crate) fn successor(cx: &ClusterContext<'_>) -> Option<PeerId> {
    let others = cx.nodes.iter().filter(|(peer, node)| *peer != cx.own && node.online);
    let able = others.filter(|(peer, _)| keeps_pulls(*peer, cx));
    able.max_by_key(|(_, node)| node.cluster == cx.settings.cluster).map(|(peer, _)| peer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;

    const ENDED: [&str; 2] = ["409 Leadership Change", "408 Request Timeout"];

    fn pull(cluster: &mut TestCluster, server: usize) -> usize {
        let pull = json!({ "batch": 5, "expires": 600 * SECOND, "idle_heartbeat": 300 * SECOND });
        let inbox = cluster.pull_at(server, "c", "worker", pull);
        cluster.seconds(1);
        inbox
    }

    fn statuses(cluster: &mut TestCluster, inbox: usize) -> Vec<String> {
        let headers = cluster.take(inbox).into_iter().map(|it| text(&it.header));
        headers.map(|it| it.lines().next().unwrap_or_default().replace("NATS/1.0 ", "")).collect()
    }

    /// Pulls as nats.js does when it has reconnected: after a round trip, with the same inbox.
    fn pull_again(cluster: &mut TestCluster, server: usize) {
        cluster.run_for(Time::from_millis(600));
        cluster.publish(server, "$JS.API.CONSUMER.MSG.NEXT.S.c", "worker", "", "5");
    }

    /// A single server did not end it. In a cluster, the status ended the client's next pull.
    #[test]
    fn a_pull_that_lost_its_interest_is_ended_unless_its_client_pulls_again() {
        for event in ["message, alone", "message", "message, stop", "step-down", "kill"] {
            for reconnects in [false, true] {
                let is_alone = event.ends_with("alone");
                let mut cluster =
                    if is_alone { TestCluster::standalone() } else { TestCluster::new(3) };
                cluster.add_stream(json!({ "num_replicas": if is_alone { 1 } else { 3 } }));
                cluster.add_consumer(json!({}));
                if !is_alone {
                    cluster.hand_over("S.c", 1);
                }

                let inbox = pull(&mut cluster, 0);
                cluster.without_subscriptions("worker", |cluster| {
                    match event {
                        "step-down" => cluster.step_down("S.c"),
                        "kill" => cluster.kill(1, false),
                        _ => drop(cluster.send("s.a", "", "")),
                    }
                    if event.ends_with("stop") {
                        cluster.stop(1);
                    }
                    cluster.seconds(12);
                });
                if reconnects {
                    pull_again(&mut cluster, 0);
                }
                cluster.seconds(3);

                let mut got = statuses(&mut cluster, inbox);
                got.retain(|status| !status.is_empty());
                let expected: &[&str] = if reconnects { &[] } else { &ENDED };
                assert_eq!(got, expected, "{event}, reconnects: {reconnects}");
            }
        }
    }

    #[test]
    fn the_copy_of_a_pull_does_not_end_the_next_one() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({ "num_replicas": 1 }));
        let host = cluster.leader("S.c");
        let inbox = pull(&mut cluster, host);
        cluster.without_subscriptions("worker", |cluster| {
            cluster.kill(host, false);
            cluster.profiles[host].id_suffix = "b";
            cluster.start(host);
            cluster.seconds(15);
        });
        pull_again(&mut cluster, host);
        cluster.seconds(3);
        assert!(cluster.take(inbox).is_empty());
    }

    #[test]
    fn a_pull_is_ended_when_the_only_server_of_its_consumer_is_back() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({ "num_replicas": 1 }));
        let host = cluster.leader("S.c");
        let inbox = pull(&mut cluster, (host + 1) % 3);
        cluster.stop(host);
        cluster.seconds(8);
        assert_eq!(statuses(&mut cluster, inbox), ["409 Server Shutdown"]);

        cluster.profiles[host].id_suffix = "b";
        cluster.start(host);
        cluster.seconds(12);
        assert_eq!(statuses(&mut cluster, inbox), ENDED);
    }

    /// A pull that was in transit at the stop got no status.
    #[test]
    fn a_pull_at_any_step_of_a_planned_stop_is_ended_when_the_server_is_back() {
        for (is_late, first) in [(false, "409 Server Shutdown"), (true, "503")] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({ "num_replicas": 1 }));
            let host = cluster.leader("S.c");
            cluster.drain(host);
            let send_pull = |cluster: &mut TestCluster| {
                let body =
                    json!({ "batch": 1, "expires": 600 * SECOND, "idle_heartbeat": 300 * SECOND });
                let inbox = cluster.pull_at((host + 1) % 3, "c", "worker", body);
                cluster.transit().delay = Time::from_millis(10);
                cluster.deliver_queued();
                cluster.transit().delay = Time::ZERO;
                inbox
            };

            let early = (!is_late).then(|| send_pull(&mut cluster));
            cluster.drive_all(host, |shard, now, out| shard.retract_pulls(now, out));
            cluster.run_until(|it| !it.shards(host).iter().any(|shard| shard.awaits_pulls()));
            let inbox = early.unwrap_or_else(|| send_pull(&mut cluster));
            cluster.stop(host);
            cluster.seconds(8);
            assert_eq!(statuses(&mut cluster, inbox), [first]);

            cluster.profiles[host].id_suffix = "b";
            cluster.start(host);
            cluster.seconds(12);
            assert_eq!(statuses(&mut cluster, inbox), ENDED, "late: {is_late}");
        }
    }

    /// Nobody else knew of it, so its client waited for missed heartbeats.
    #[test]
    fn a_pull_is_ended_when_the_only_server_of_its_consumer_is_back_from_a_crash() {
        for (delivered, down_for) in [(0, 0), (2, 8), (5, 8)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({ "num_replicas": 1 }));
            let host = cluster.leader("S.c");
            let inbox = pull(&mut cluster, (host + 1) % 3);
            cluster.fill(0..delivered);
            cluster.seconds(2);
            assert_eq!(cluster.take(inbox).len(), delivered);

            cluster.kill(host, false);
            cluster.seconds(down_for);
            cluster.profiles[host].id_suffix = "b";
            cluster.start(host);
            cluster.seconds(15);
            let ended = cluster.take(inbox);
            assert_eq!(ended.len(), if delivered < 5 { ENDED.len() } else { 0 }, "{delivered}");
            let left = format!("Nats-Pending-Messages: {}", 5 - delivered);
            assert!(ended.first().is_none_or(|it| text(&it.header).contains(&left)));
        }
    }

    #[test]
    fn an_account_has_limited_room_and_gets_it_back() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let mut parked = ParkedPulls::default();
        for _ in 0..1_000 {
            parked.park(asset("A", "S", Some("c")), b"gone", Wanted::default(), Time::ZERO);
        }
        assert!((1..MAX_CHECKED).contains(&parked.queue.len()));
        cluster.inside(0, "S", |_, cx| {
            cx.time = MAX_WAIT;
            parked.tick(cx);
        });
        assert!(parked.deadline().is_none() && parked.bytes_by_account.is_empty());
    }
}
