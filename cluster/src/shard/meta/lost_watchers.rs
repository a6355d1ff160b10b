//! Has clients replace at once the ordered consumers whose server has died or hangs.
//!
//! Only the client still knows such a consumer's position. It starts a new one from there when
//! heartbeats are missing, which takes 10 to 90 s, or when a delivery has an unexpected number. So
//! the meta leader assigns the consumer to another server with a number that no client expects.
//!
//! Invariant: no message is skipped, because the consumer starts at the beginning of its stream,
//! or [where it first started](starts_over).

use super::membership::is_missing;
use crate::meta::assignment::ConsumerAssignment;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use crate::shard::assets::watchers::{MAX_MOVING, destinations, is_watcher_on, propose_move};
use jetstream::config::{ConsumerConfig, DeliverPolicy};
use jetstream::types::{SequencePair, StreamSequence};
use std::collections::BTreeMap;

/// More deliveries than a consumer ever makes, and still exact as a number of JavaScript.
const UNEXPECTED_SEQUENCE: u64 = 1 << 50;
/// Settings of the libraries' ordered consumers, in nanoseconds: 22 hours and 5 minutes.
const ORDERED_ACK_WAIT: i64 = 22 * 3_600 * 1_000_000_000;
const ORDERED_INACTIVE_THRESHOLD: i64 = 300 * 1_000_000_000;
/// How long a server that still runs has for moving its watchers itself, with their positions.
const GRACE: Time = Time::from_secs(3);

/// Reassigns the ordered consumers of servers that have died or hang.
#[derive(Default)]
pub(super) struct LostWatchers {
    /// When to deal with each server that takes no work; `None` once this meta leader has done so.
    due: BTreeMap<PeerId, Option<Time>>,
}

impl LostWatchers {
    /// Reassigns a bounded number of the consumers of a server that takes no work.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        let is_lost = |peer: &PeerId| cx.meta.leads() && !cx.nodes.takes_work(*peer);
        self.due.retain(|peer, _| is_lost(peer) && cx.meta_members().contains(peer));
        let is_due = |peer: &PeerId| {
            let due = self.due.entry(*peer).or_insert(Some(cx.time + GRACE));
            due.is_some_and(|due| due <= cx.time || is_missing(*peer, cx))
        };
        let mut lost = cx.meta_members().iter().copied().filter(is_lost);
        let Some(server) = lost.find(is_due) else { return };

        let mut moves = Vec::new();
        for stream in cx.meta.planned().all() {
            let group = &stream.assignment.group;
            let consumers = stream.consumers.values();
            let watchers = consumers.filter(|it| {
                is_watcher_on(server, it) && is_ordered(&it.name, &it.consumer.config)
            });
            for watcher in watchers.take(MAX_MOVING - moves.len()) {
                let peers = destinations(group, server, cx);
                if peers.is_empty() {
                    break;
                }
                moves.push((ConsumerAssignment::clone(watcher), peers));
            }
        }
        if moves.len() < MAX_MOVING {
            self.due.insert(server, None);
        }

        let position =
            SequencePair { consumer: UNEXPECTED_SEQUENCE.into(), stream: StreamSequence::ZERO };
        for (watcher, peers) in moves {
            propose_move(watcher, peers, position, StreamSequence::ZERO, cx);
        }
    }
}

/// Whether a consumer that is assigned with `position` is a lost watcher that must start as it
/// first did, with the first delivery.
///
/// A client that has had no delivery resumes at the stream's beginning after a gap, whatever its
/// deliver policy was. This way it sees none, while any other client still does.
pub(crate) fn starts_over(config: &ConsumerConfig, position: SequencePair) -> bool {
    position.consumer.get() == UNEXPECTED_SEQUENCE
        && !matches!(config.deliver_policy, DeliverPolicy::All | DeliverPolicy::LastPerSubject)
}

/// Whether an ordered consumer was reassigned without its position, or has lost it in a restart.
pub(crate) fn has_lost_position(watcher: &ConsumerAssignment, is_restart: bool) -> bool {
    let config = &watcher.consumer.config;
    let is_watcher = watcher.group.peers.iter().any(|peer| is_watcher_on(*peer, watcher));
    if !is_watcher || !is_ordered(&watcher.name, config) {
        return false;
    }
    match watcher.initial_state() {
        Ok(Some(state)) if state.delivered.consumer.get() == UNEXPECTED_SEQUENCE => true,
        _ => is_restart && config.mem_storage,
    }
}

/// Whether a watcher has exactly the settings that a client library gives an ordered consumer. The
/// client of any other would take the replayed messages for new ones.
fn is_ordered(name: &str, config: &ConsumerConfig) -> bool {
    let is_of_go_or_python =
        config.flow_control && config.mem_storage && config.ack_wait == ORDERED_ACK_WAIT;

    let has_serial = name.rsplit_once('_').is_some_and(|(_, serial)| serial.parse::<u64>().is_ok());
    let is_of_javascript = has_serial
        && config.inactive_threshold == ORDERED_INACTIVE_THRESHOLD
        && if config.is_push() { config.flow_control } else { config.mem_storage };

    (is_of_go_or_python || is_of_javascript)
        && config.max_deliver == 1
        && config.num_replicas == 1
        && config.deliver_group.is_empty()
        && !config.is_internal()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    #[test]
    fn a_consumer_for_at_most_once_delivery_is_not_ordered() {
        let once = ConsumerConfig {
            max_deliver: 1,
            num_replicas: 1,
            mem_storage: true,
            ..ConsumerConfig::default()
        };
        assert!(!is_ordered("worker_1", &once));
        let lasting = ConsumerConfig { inactive_threshold: ORDERED_INACTIVE_THRESHOLD, ..once };
        assert!(!is_ordered("worker", &lasting));
        assert!(is_ordered("8zgCM3AC_1", &lasting));
    }

    #[test]
    fn only_an_ordered_consumer_shows_its_client_a_gap_when_its_server_is_killed() {
        for is_ordered in [true, false] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({
                "name": "w", "ack_policy": "none", "num_replicas": 1, "deliver_subject": "watch",
                "max_deliver": 1, "flow_control": true, "idle_heartbeat": 30 * SECOND,
                "mem_storage": is_ordered, "ack_wait": ORDERED_ACK_WAIT,
            }));
            let host = cluster.leader("S.w");
            let inbox = cluster.subscribe((host + 1) % 3, "watch");
            cluster.fill(0..1);
            assert_eq!(cluster.take(inbox).len(), 1);

            cluster.kill(host, false);
            cluster.seconds(8);
            let gap = format!(".S.w.1.1.{}.", UNEXPECTED_SEQUENCE + 1);
            let got: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.reply)).collect();
            assert_eq!(got.iter().any(|reply| reply.contains(&gap)), is_ordered, "{got:?}");
        }
    }

    /// After the gap, the client of an updates-only watch asked for the bucket's whole history.
    #[test]
    fn a_lost_watcher_keeps_its_deliver_policy() {
        for (policy, start) in [("new", 0), ("by_start_sequence", 4)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.fill(0..3);
            cluster.add_consumer(json!({
                "name": "w", "ack_policy": "none", "num_replicas": 1, "deliver_subject": "watch",
                "max_deliver": 1, "flow_control": true, "idle_heartbeat": 30 * SECOND,
                "mem_storage": true, "ack_wait": ORDERED_ACK_WAIT,
                "deliver_policy": policy, "opt_start_seq": start,
            }));
            let host = cluster.leader("S.w");
            cluster.fill(3..4);

            cluster.kill(host, false);
            let inbox = cluster.subscribe((host + 1) % 3, "watch");
            cluster.seconds(8);
            let got: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.reply)).collect();
            assert!(got.len() == 1 && got[0].contains(".S.w.1.4.1."), "{policy}: {got:?}");
        }
    }

    /// nats.js waited for missed heartbeats twice: for its lost pull, and for the one with the gap.
    #[test]
    fn a_client_that_pulls_sees_the_gap_at_once_and_counts_on_no_request_then() {
        for (event, replicas) in [("kill", 3), ("restart", 1)] {
            let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
            cluster.add_consumer(json!({
                "name": "w_1", "ack_policy": "none", "num_replicas": 1, "max_deliver": 1,
                "mem_storage": true, "inactive_threshold": ORDERED_INACTIVE_THRESHOLD,
            }));
            let host = cluster.leader("S.w_1");
            let client = (host + 1) % 3;
            let pull =
                json!({ "batch": 9, "expires": 600 * SECOND, "idle_heartbeat": 300 * SECOND });
            let inbox = cluster.pull_at(client, "w_1", "reader", pull.clone());
            cluster.fill(0..2);
            cluster.seconds(2);
            assert_eq!(cluster.take(inbox).len(), 2);

            if event == "kill" {
                cluster.kill(host, false);
            } else {
                cluster.stop(host);
                cluster.seconds(3);
                cluster.profiles[host].id_suffix = "b";
                cluster.start(host);
            }

            // The client subtracts the counts of every status, and pulls after a 408.
            let mut pending = 7;
            let mut pending_at_deliveries = Vec::new();
            for _ in 0..20 {
                cluster.seconds(1);
                for message in cluster.take(inbox) {
                    match jetstream::headers::value(&message.header, "Nats-Pending-Messages") {
                        Some(left) => pending -= text(left).parse::<i64>().expect("a number"),
                        None => pending_at_deliveries.push(pending),
                    }
                    if message.header.starts_with(b"NATS/1.0 408") {
                        pending += 9;
                        let subject = "$JS.API.CONSUMER.MSG.NEXT.S.w_1";
                        cluster.publish(client, subject, "reader", "", &pull.to_string());
                    }
                }
            }
            assert_eq!(pending_at_deliveries, [0], "{event}");
        }
    }
}
