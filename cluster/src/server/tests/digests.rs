//! The background comparison of replicas.

use super::net::Net;
use super::script::SECOND;
use crate::server::{RepairCounts, Scrub, Settings};
use serde_json::{Value, json};
use std::time::Duration;

fn comparing(config: Value) -> Net {
    let scrub =
        Scrub { first_after: Duration::ZERO, pause: Duration::from_secs(1), ..Scrub::default() };
    let mut net = Net::with(3, Settings { scrub, ..Settings::default() }, 0);
    net.add_stream(config);
    net
}

fn counts(net: &Net, server: usize) -> RepairCounts {
    net.running(server).repair_counts().expect("a cluster")
}

#[test]
fn a_follower_that_lacks_a_message_in_a_later_part_says_so_once() {
    let mut net = comparing(json!({ "storage": "memory" }));
    let advisories = net.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.REPLICA_DIVERGED.S");
    net.send_all(&[("s.a", "", "x".repeat(600_000).as_str()); 2]);
    net.fill(0..3);
    let follower = (net.leader_of("S") + 1) % 3;
    let member = net.member(follower);
    let replica = member.hosted("A", "S").and_then(|id| member.replica(id)).expect("a replica");
    replica.store().remove(4.into()).expect("it is removed");
    net.seconds(10);
    let [advisory] = &net.take(advisories)[..] else { panic!("one advisory\n{}", net.log()) };
    let advisory: Value = serde_json::from_slice(&advisory.payload).expect("JSON");
    assert_eq!(advisory["server"], format!("s{follower}"));
    assert!(net.log().contains("differs from its leader between sequences 3 and 5"));
    assert!(counts(&net, follower).mismatched > 1);
    assert_eq!(counts(&net, (follower + 1) % 3).mismatched, 0);
}

#[test]
fn expiring_messages_raise_no_alarm() {
    let mut net = comparing(json!({ "max_age": 3 * SECOND, "allow_msg_ttl": true }));
    net.transit().delay = Duration::from_millis(100);
    for n in 0..600 {
        let header = if n % 2 == 0 { "NATS/1.0\r\nNats-TTL: 1\r\n\r\n" } else { "" };
        net.publish(0, "s.a", "", header, "m");
        net.run_for(Duration::from_millis(30));
    }
    let all =
        (0..3).map(|at| counts(&net, at)).fold(RepairCounts::default(), RepairCounts::with_shard);
    assert!(all.compared >= 10 && all.mismatched == 0, "{all:?}");
}
