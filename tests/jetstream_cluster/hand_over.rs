//! What a worker sees while its consumer changes leaders.

use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};
use support::harness::{Client, Cluster};

const NEXT: &str = "$JS.API.CONSUMER.MSG.NEXT.S.c";

/// Regression test: a pull during the election found no responder, and deliveries and
/// acknowledgements were lost.
#[test]
#[ignore = "long"]
fn a_pull_client_gets_every_message_and_no_error_during_step_downs_and_a_shutdown() {
    let mut cluster = Cluster::start(3);
    let mut worker = cluster.client(0);
    worker.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    let config = json!({ "durable_name": "c", "ack_policy": "explicit", "max_ack_pending": 1 });
    worker.create_consumer("S", config);
    for n in 0..40 {
        worker.publish("s", &n.to_string());
    }

    worker.subscribe("work");
    worker.send(NEXT, "work", &[], b"2");
    for n in 0..40 {
        let message = worker.next_message();
        assert_eq!((message.status(), message.text()), (None, n.to_string()));
        if n == 35 {
            cluster.make_leader("S.c", 1);
            cluster.stop(1);
        } else if n % 5 == 0 {
            worker.send("$JS.API.CONSUMER.LEADER.STEPDOWN.S.c", "nobody", &[], b"");
        }
        worker.send(&message.reply, "", &[], b"+ACK");
        worker.send(NEXT, "work", &[], b"1");
    }
    worker.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 2, "num_ack_pending": 0 }));
}

/// Regression test: publishes during the leader change found no responder.
#[test]
#[ignore = "long"]
fn publishers_get_no_errors_during_step_downs_and_a_shutdown() {
    let mut cluster = Cluster::start(3);
    let config = json!({ "name": "S", "subjects": ["s.*"], "num_replicas": 3 });
    cluster.client(0).create_stream(config);
    cluster.settled_peers("S", 3);
    let is_done = AtomicBool::new(false);
    let publish = |mut client: Client| {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            let reply = client.request("s.a", "same");
            assert!(reply.status().is_none() && reply.json()["seq"].is_u64(), "{}", reply.text());
            count += 1;
        }
        count
    };

    let published: u64 = std::thread::scope(|scope| {
        let clients = [cluster.client(0), cluster.client(2)];
        let publishers = clients.map(|client| scope.spawn(|| publish(client)));
        let changes = scope.spawn(|| {
            [1, 2, 0, 2, 1].into_iter().for_each(|server| cluster.make_leader("S", server));
            cluster.stop(1);
            cluster.stream_leader("S");
        });
        let changed = changes.join();
        is_done.store(true, Ordering::Relaxed);
        changed.expect("the leaders have changed");
        publishers.into_iter().map(|it| it.join().expect("every publish succeeds")).sum()
    });
    cluster.client(0).wait_for_messages("S", published);
}

#[test]
#[ignore = "long"]
fn a_pull_gets_a_503_for_a_missing_consumer_but_a_timeout_for_a_leaderless_one() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    cluster.settled_peers("S.c", 3);
    cluster.make_leader("S.c", 1);
    [2, 1].into_iter().for_each(|n| cluster.kill(n));
    cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": 0 }));

    assert_eq!(client.request("$JS.API.CONSUMER.MSG.NEXT.S.other", "").status(), Some(503));
    assert_eq!(client.request(NEXT, r#"{"batch":1,"expires":50000000}"#).status(), Some(408));
}

/// Regression test: the pull request of each former connection stayed, because the client's inbox
/// had interest again.
#[test]
#[ignore = "long"]
fn a_worker_that_reconnects_with_the_same_inbox_has_one_waiting_pull() {
    let cluster = Cluster::start(3);
    let mut admin = cluster.client(0);
    admin.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    admin.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));

    // Each connection stays open, as if its server had not noticed the end yet.
    let pull = br#"{"batch":2,"expires":600000000000,"idle_heartbeat":300000000000}"#;
    let inbox = "_INBOX.Zu3Kd0PnVb6LqXr1sTaYcE";
    let _connections = [0, 1, 2].map(|server| {
        let mut worker = cluster.client(server);
        worker.subscribe(inbox);
        worker.send(NEXT, inbox, &[], pull);
        // The info request uses a different route connection, and could overtake the pull. So first
        // wait for a subscription that follows the pull on the same route.
        worker.subscribe("pulled");
        cluster.wait_for_interest(server, "A", "pulled");
        worker.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 1 }));
        worker
    });
    for _ in 0..3 {
        admin.publish("s", "job");
    }
    admin.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 0, "num_pending": 1 }));
}

/// A server sends `409 Server Shutdown` right before it closes its routes. Regression test: a peer
/// whose next write failed stopped reading.
#[test]
fn input_from_a_closed_route_is_still_processed_after_a_write_error() {
    let routes = support::reserved_address();
    let server = support::Server::start(&format!(
        "cluster {{ name: C, listen: \"{routes}\", pool_size: -1 }}"
    ));
    let mut client = server.client("");
    client.send("SUB last 1\r\n");
    client.sync();
    // So many deliveries take several turns, between which the server notices the failed write.
    let mut crowd = server.client("");
    (0..500).for_each(|sid| crowd.send(format!("SUB all {sid}\r\n")));
    crowd.sync();
    let mut peer = support::Wire::open(routes);
    peer.send("CONNECT {\"name\":\"P\",\"cluster\":\"C\"}\r\n");
    peer.send("INFO {\"server_id\":\"P\",\"server_name\":\"P\",\"cluster\":\"C\"}\r\n");
    peer.sync();

    let burst = "PING\r\n".to_owned() + &"RMSG $G all 0\r\n\r\n".repeat(50);
    server.signal("STOP");
    peer.send(burst.repeat(30) + "RMSG $G last 3\r\nbye\r\n");
    drop(peer);
    server.signal("CONT");
    assert_eq!(client.message().1, b"bye");
}

/// Regression test: a bucket watcher stalled until its client had missed two heartbeats.
#[test]
#[ignore = "long"]
fn an_ephemeral_push_consumer_continues_without_a_gap_when_its_server_stops() {
    let mut cluster = Cluster::start(3);
    let mut owner = cluster.client(0);
    owner.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    let config = json!({
        "name": "w", "ack_policy": "none", "deliver_subject": "watch", "mem_storage": true,
        "num_replicas": 1, "inactive_threshold": 600_000_000_000_u64,
    });
    owner.create_consumer("S", config);
    let host = cluster.consumer_leader("S", "w");
    cluster.move_meta_leader_to(host);
    let mut client = cluster.client(cluster.other_than(&[host]));
    client.subscribe("watch");

    for n in 1..=4 {
        if n == 3 {
            cluster.stop(host);
        }
        client.publish("S", "");
        let reply = client.next_message().reply;
        assert!(reply.contains(&format!(".S.w.1.{n}.{n}.")), "{reply}");
    }
}

/// Regression test: deliveries that were committed but not sent arrived only after `ack_wait`.
/// `NATS_CONSUMERS=1500` runs this test at scale.
#[test]
#[ignore = "long"]
fn every_consumer_delivers_each_message_once_during_a_server_restart() {
    let count = std::env::var("NATS_CONSUMERS").map_or(30, |it| it.parse().expect("a number"));
    let mut cluster = Cluster::start(3);
    let mut worker = cluster.client(0);
    worker.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    worker.publish("S", "");
    for n in 0..count {
        let hour = 3_600_000_000_000_u64;
        worker.create_consumer(
            "S",
            json!({ "durable_name": format!("c{n}"), "ack_policy": "explicit", "ack_wait": hour }),
        );
    }
    worker.subscribe("work.*");

    let mut pull_from_all = |sequence: u64| {
        let pull = |worker: &mut Client, name: &str| {
            worker.send(
                &format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}"),
                &format!("work.{name}"),
                &[],
                b"1",
            );
        };
        (0..count).for_each(|n| pull(&mut worker, &format!("c{n}")));
        let mut delivered = 0;
        while delivered < count {
            let message = worker.next_message();
            if message.status() == Some(409) {
                pull(&mut worker, message.subject.trim_start_matches("work."));
            } else {
                assert!(
                    message.reply.contains(&format!(".1.{sequence}.{sequence}.")),
                    "{message:?}"
                );
                delivered += 1;
            }
        }
    };
    cluster[1].signal("TERM");
    pull_from_all(1);
    cluster.wait_for_exit(1);
    cluster.launch(1);
    cluster.wait_for_monitor(1, "/healthz", json!({ "status": "ok" }));
    // Publish only now: a 409 can arrive for a pull that was already served, and the repeated pull
    // is then still waiting.
    cluster.client(0).publish("S", "");
    pull_from_all(2);
}
