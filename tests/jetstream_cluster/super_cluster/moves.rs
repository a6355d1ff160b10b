//! Streams that move between servers and clusters.

use super::{durable, ephemeral, in_region, run, start, wait_until_in};
use serde_json::{Value, json};
use support::harness::{Cluster, assert_contains, assert_error, cases, merged};

#[test]
fn streams_move_to_another_cluster() {
    run(
        &start(&[3, 3, 3], ""),
        &cases![
            one_replica_and_back,
            three_replicas_and_back,
            under_a_publisher_and_a_mirror,
            by_the_system_account
        ],
    );
}

fn one_replica_and_back(cluster: &Cluster) {
    there_and_back(cluster, "ONE", 1);
}

fn three_replicas_and_back(cluster: &Cluster) {
    there_and_back(cluster, "THREE", 3);
}

/// Regression test: the catch-up request overtook the interest in its inbox, and the move never
/// finished.
fn there_and_back(cluster: &Cluster, name: &str, replicas: usize) {
    const OLD: u64 = 1_000;
    let (mut client, info) = (cluster.client(7), format!("STREAM.INFO.{name}"));
    client.create_stream(in_region(name, replicas, "C0"));
    client.fill_stream(name, OLD);
    let new = json!({ "deliver_policy": "new" });
    client.create_consumer(name, merged(durable("pull"), new.clone()));
    let mut subscribers = [(0, durable("push")), (4, ephemeral("e"))].map(|(n, config)| {
        let (mut subscriber, subject) = (cluster.client(n), format!("{name}.{n}"));
        subscriber.subscribe(&subject);
        client.create_consumer(
            name,
            merged(merged(config, new.clone()), json!({ "deliver_subject": subject })),
        );
        subscriber
    });
    client.publish(name, "acknowledged");
    let first = client.fetch(name, "pull");
    client.ack(&first);
    for subscriber in &mut subscribers {
        let first = subscriber.next_message();
        subscriber.ack(&first);
    }
    for (round, from, to) in [(1, "C0", "C1"), (2, "C1", "C0")] {
        let before = client
            .wait_for(&info, json!({ "state": { "messages": OLD + round, "consumer_count": 3 } }));
        let update = client.api_ok(&format!("STREAM.UPDATE.{name}"), in_region(name, replicas, to));
        assert_eq!(update["cluster"]["name"], from);
        wait_until_in(cluster, name, replicas, to);
        assert_eq!(client.api_ok(&info, Value::Null)["state"], before["state"]);
        client.publish(name, to);
        for (consumer, replicas, open) in
            [("pull", replicas, 0), ("push", replicas, round), ("e", 1, round)]
        {
            wait_until_in(cluster, &format!("{name}.{consumer}"), replicas, to);
            let at = |n: u64| json!({ "consumer_seq": n, "stream_seq": OLD + n });
            let expected =
                json!({ "delivered": at(1 + open), "ack_floor": at(1), "num_ack_pending": open });
            client.wait_for(&format!("CONSUMER.INFO.{name}.{consumer}"), expected);
        }
        subscribers
            .iter_mut()
            .for_each(|subscriber| assert_eq!(subscriber.next_message().text(), to));
    }
    client.api_ok(&format!("STREAM.DELETE.{name}"), Value::Null);
}

fn under_a_publisher_and_a_mirror(cluster: &Cluster) {
    let mut client = cluster.client(6);
    client.create_stream(in_region("BUSY", 3, "C0"));
    client.create_stream(merged(in_region("M", 1, "C1"), json!({ "mirror": { "name": "BUSY" } })));
    let mut last = client.publish("BUSY", "m");
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            cluster.client(0).api_ok("STREAM.UPDATE.BUSY", in_region("BUSY", 3, "C1"));
            wait_until_in(cluster, "BUSY", 3, "C1");
        });
        while !mover.is_finished() || last < 50 {
            last += 1;
            assert_eq!(client.publish("BUSY", "m"), last);
        }
    });
    assert_eq!(
        client.wait_for_messages("M", last)["state"],
        client.wait_for_messages("BUSY", last)["state"]
    );
}

fn by_the_system_account(cluster: &Cluster) {
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.fill_stream("S", 100);
    let moving =
        cluster.system(1).api_ok_once("ACCOUNT.STREAM.MOVE.A.S", json!({ "tags": ["region:C2"] }));
    assert_contains(&moving["cluster"], json!({ "name": "C0", "desired": { "name": "C2" } }));
    wait_until_in(cluster, "S", 3, "C2");
    // The stream is scaled in its current cluster, not in its client's cluster.
    for replicas in [1, 3] {
        client.api_ok("STREAM.UPDATE.S", json!({ "name": "S", "num_replicas": replicas }));
        wait_until_in(cluster, "S", replicas, "C2");
        client.wait_for_messages("S", 100);
    }
}

#[test]
#[ignore = "long"]
fn a_move_to_another_cluster_can_be_cancelled_but_not_changed() {
    let mut cluster = start(&[3, 3, 3], "");
    cluster.move_meta_leader_to(0);
    let mut client = cluster.client(1);
    assert_error(&client.api("STREAM.CANCEL_MOVE.S", Value::Null), 10059, "");
    client.create_stream(in_region("S", 3, "C0"));
    client.create_consumer("S", durable("c"));
    client.fill_stream("S", 100);
    for (user, cancel) in
        [("a", "STREAM.CANCEL_MOVE.S"), ("sys", "ACCOUNT.STREAM.CANCEL_MOVE.A.S"), ("", "")]
    {
        assert_error(&client.api("STREAM.CANCEL_MOVE.S", Value::Null), 10129, "");
        // The move cannot end while its destination is silent.
        (6..9).for_each(|n| cluster.pause(n));
        client.api_ok("STREAM.UPDATE.S", in_region("S", 3, "C2"));
        client.api_until("STREAM.INFO.S", |info| cluster.peers_in(info).len() > 3);
        for (replicas, region) in [(1, "C2"), (3, "C1"), (3, "C0")] {
            let response = client.api("STREAM.UPDATE.S", in_region("S", replicas, region));
            assert_error(&response, 10124, "stream move already in progress");
        }
        if !cancel.is_empty() {
            cluster.client_as(3, user).api_ok(cancel, Value::Null);
        }
        (6..9).for_each(|n| cluster.resume(n));
        let region = if cancel.is_empty() { "C2" } else { "C0" };
        for asset in ["S.c", "S"] {
            wait_until_in(&cluster, asset, 3, region);
        }
        assert_contains(&client.wait_for_messages("S", 100)["config"], in_region("S", 3, region));
    }

    // A desired state that was not caused by a request has no original placement to return to.
    let reconcile = json!({ "account": "A", "stream": "S", "term": u64::MAX }).to_string();
    let mut system = cluster.system(0);
    system.send("$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE", "", &[], reconcile.as_bytes());
    let desired = json!({ "name": "C2", "desired": { "origin": null } });
    assert_eq!(
        cluster.peers_in(&client.wait_for("STREAM.INFO.S", json!({ "cluster": desired }))),
        [6, 7, 8]
    );
    assert_error(&system.api("ACCOUNT.STREAM.CANCEL_MOVE.A.S", Value::Null), 10129, "");
}

#[test]
#[ignore = "long"]
fn replicas_move_off_a_server_and_leave_it_empty() {
    let mut cluster = start(&[4, 3], "");
    let (mut client, mut system) = (cluster.client(0), cluster.system(0));
    for replicas in 1..=3 {
        client.create_stream(json!({ "name": "S", "num_replicas": replicas }));
        client.create_consumer("S", durable("c"));
        client.create_consumer("S", ephemeral("e"));
        client.fill_stream("S", 100);
        let mut peers = wait_until_only_peers_store(&cluster, replicas);
        for (round, names_source, names_target) in
            [(1, true, false), (2, true, true), (3, false, false)]
        {
            let from = cluster.stream_leader("S");
            let to = cluster.other_than(&peers);
            let tags = Vec::from_iter(names_target.then(|| format!("S{to}")));
            let body = json!({ "server": names_source.then(|| format!("S{from}")), "tags": tags });
            system.api_ok_once("ACCOUNT.STREAM.MOVE.A.S", body);
            let before =
                std::mem::replace(&mut peers, wait_until_only_peers_store(&cluster, replicas));
            let new: Vec<_> = peers.iter().copied().filter(|n| !before.contains(n)).collect();
            assert!(
                matches!(new[..], [n @ 0..4] if n == to || !names_target),
                "{before:?} {peers:?}"
            );
            assert!(!(names_source && peers.contains(&from)));
            assert_eq!(client.fetch("S", "e").text(), round.to_string());
        }
        if replicas < 3 {
            client.api_ok("STREAM.DELETE.S", Value::Null);
        }
    }

    // The cancellation follows the request on one connection, so it always finds the move.
    let peers = cluster.settled_peers("S", 3);
    for from in &peers {
        let body = json!({ "server": format!("S{from}") }).to_string();
        system.send("$JS.API.ACCOUNT.STREAM.MOVE.A.S", "unread", &[], body.as_bytes());
        system.api_ok("ACCOUNT.STREAM.CANCEL_MOVE.A.S", Value::Null);
        assert_eq!(wait_until_only_peers_store(&cluster, 3), peers);
    }

    // The replacement of a server that is removed comes from the same cluster.
    let gone = *peers.iter().rfind(|n| **n != cluster.meta_leader()).expect("a peer");
    // Delete the ephemeral consumer first. It would be lost if its only server is the one removed.
    client.api_ok("CONSUMER.DELETE.S.e", Value::Null);
    cluster.stop(gone);
    cluster.wait_until_ready();
    system.api_ok("SERVER.REMOVE", json!({ "peer": format!("S{gone}") }));
    cluster.settled_on("S", |peers| peers == &cluster.running()[..3]);
    client.create_consumer("S", ephemeral("e"));
    wait_until_only_peers_store(&cluster, 3);

    system.api_ok_once("ACCOUNT.STREAM.MOVE.A.S", json!({ "server": "S0", "tags": ["region:C1"] }));
    assert_eq!(wait_until_only_peers_store(&cluster, 3), [4, 5, 6]);
}

/// Waits until `S` and its consumers have settled, and no other server stores any of their data or
/// reports usage for the account. Returns the stream's peers.
#[track_caller]
fn wait_until_only_peers_store(cluster: &Cluster, replicas: usize) -> Vec<usize> {
    let peers = cluster.settled_peers("S", replicas);
    cluster.settled_on("S.c", |found| found == peers);
    cluster.settled_on("S.e", |found| matches!(found, [n] if peers.contains(n)));
    let mut client = cluster.client(0);
    let bytes = client.wait_for_messages("S", 100)["state"]["bytes"].as_u64().expect("a number");
    for n in cluster.running() {
        let expected = if peers.contains(&n) {
            json!({ "streams": 1, "messages": 100, "storage": bytes })
        } else {
            json!({ "streams": 0, "consumers": 0, "storage": 0 })
        };
        cluster.wait_for_monitor(n, "/jsz", expected);
    }
    client.wait_for("INFO", json!({ "storage": bytes * replicas as u64 }));
    peers
}
