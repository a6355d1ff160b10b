//! What a worker sees while its consumer changes leaders.

use crate::harness::Cluster;
use serde_json::json;

const NEXT: &str = "$JS.API.CONSUMER.MSG.NEXT.S.c";

/// A pull during the election found no responder, and deliveries and acknowledgements were lost.
#[test]
fn a_worker_gets_nothing_but_its_messages_through_step_downs_and_a_shutdown() {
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

#[test]
fn only_a_pull_for_a_consumer_that_does_not_exist_finds_no_responder() {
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

/// A server sends `409 Server Shutdown` right before it closes its routes. A peer whose next write
/// failed did not read on.
#[test]
fn the_last_message_of_a_route_arrives_although_writes_to_it_fail() {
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
