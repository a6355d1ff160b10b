//! Streams and consumers change their peers: scaling, moving, removal and evacuation.

use serde_json::{Value, json};
use std::sync::mpsc::{TryRecvError, channel};
use support::harness::{Client, Cluster, Layout, error_code, eventually};

fn config(replicas: usize) -> Value {
    json!({ "name": "S", "subjects": ["s"], "num_replicas": replicas })
}

fn with(mut config: Value, field: &str, value: Value) -> Value {
    config[field] = value;
    config
}

fn durable(name: &str) -> Value {
    json!({ "durable_name": name, "ack_policy": "explicit" })
}

/// A stream `S` with the messages "1" to "5", and a consumer `c` that has acknowledged the first
/// two.
fn filled(cluster: &Cluster, config: Value) -> Client {
    let mut client = cluster.client(0);
    client.create_stream(config);
    client.create_consumer("S", durable("c"));
    (1..=5).for_each(|n| assert_eq!(client.publish("s", &n.to_string()), n));
    take(&mut client, "c", 1);
    take(&mut client, "c", 2);
    client
}

#[track_caller]
fn take(client: &mut Client, consumer: &str, expected: u64) {
    let message = client.fetch("S", consumer);
    assert_eq!(message.text(), expected.to_string());
    client.ack(&message);
}

#[track_caller]
fn assert_messages(client: &mut Client, count: u64) {
    let state = &client.api_ok("STREAM.INFO.S", Value::Null)["state"];
    assert_eq!((&state["messages"], &state["last_seq"]), (&json!(count), &json!(count)), "{state}");
}

/// A stream is scaled up from one replica while clients publish.
#[test]
#[ignore = "long"]
fn a_stream_scales_up_and_down_under_load_and_its_consumers_follow() {
    let cluster = Cluster::start(5);
    let mut client = filled(&cluster, config(1));
    let mut single = durable("single");
    single["num_replicas"] = 1.into();
    client.create_consumer("S", single);
    take(&mut client, "single", 1);
    let mut publisher = cluster.client(1);
    let published = std::thread::scope(|scope| {
        let (running, stopped) = channel::<()>();
        let publishing = scope.spawn(move || {
            let mut last = 5;
            // The sender is dropped when the test is done with scaling, or has failed.
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                last += 1;
                assert_eq!(publisher.publish("s", &last.to_string()), last);
            }
            last
        });
        for (replicas, next) in [(3, 3), (5, 4), (3, 5), (1, 6), (3, 7)] {
            let updated = client.api_ok("STREAM.UPDATE.S", config(replicas));
            assert_eq!(updated["config"]["num_replicas"], replicas);
            let peers = cluster.settled_peers("S", replicas);
            assert_eq!(cluster.settled_peers("S.c", replicas), peers);
            cluster.settled_on("S.single", |own| own.len() == 1 && peers.contains(&own[0]));
            take(&mut client, "c", next);
            take(&mut client, "single", next - 1);
        }
        drop(running);
        publishing.join().expect("every publish got the next sequence")
    });
    for _ in 0..3 {
        assert_messages(&mut client, published);
        client.api_ok("STREAM.LEADER.STEPDOWN.S", Value::Null);
        cluster.settled_peers("S", 3);
    }
}

#[test]
#[ignore = "long"]
fn scaled_streams_and_consumers_survive_a_restart_of_all_servers() {
    let mut cluster = Cluster::start(3);
    let mut client = filled(&cluster, config(1));
    for (replicas, next) in [(3, 3), (1, 4)] {
        client.api_ok("STREAM.UPDATE.S", config(replicas));
        let peers = cluster.settled_peers("S", replicas);
        cluster.settled_peers("S.c", replicas);
        (0..3).for_each(|n| cluster.kill(n));
        cluster.start_all();
        client = cluster.client(0);
        assert_eq!(cluster.settled_peers("S", replicas), peers);
        assert_messages(&mut client, 5);
        take(&mut client, "c", next);
    }
    // The servers that the stream has left keep none of its data.
    let keeper = cluster.stream_leader("S");
    for node in (0..3).filter(|n| *n != keeper).map(|n| &cluster.nodes[n]) {
        let dir = node.store.path().join("jetstream/A/streams/S");
        eventually("the replica is deleted", || {
            if dir.exists() { Err(node.name.clone()) } else { Ok(()) }
        });
    }
}

#[test]
#[ignore = "long"]
fn a_consumer_has_its_own_replica_count_until_its_stream_changes_to_interest_retention() {
    let cluster = Cluster::start(3);
    let mut client = filled(&cluster, config(3));
    let scaled = |replicas: usize| with(durable("c"), "num_replicas", replicas.into());
    for (replicas, next) in [(1, 3), (3, 4), (1, 5)] {
        client.create_consumer("S", scaled(replicas));
        cluster.settled_peers("S.c", replicas);
        take(&mut client, "c", next);
    }
    let body = json!({ "stream_name": "S", "config": scaled(5) });
    assert_eq!(error_code(&client.api("CONSUMER.CREATE.S.c", body)), 10126);

    let before = cluster.consumer_leader("S", "c");
    client.api_ok("CONSUMER.PEER.EVACUATE.S.c", json!({ "peer": cluster.nodes[before].name }));
    cluster.settled_on("S.c", |peers| peers.len() == 1 && peers != [before]);

    assert_eq!(client.publish("s", "6"), 6);
    let updated = client.api_ok("STREAM.UPDATE.S", with(config(3), "retention", json!("interest")));
    assert_eq!(updated["config"]["retention"], "interest");
    cluster.settled_peers("S.c", 3);
    client.api_until("STREAM.INFO.S", |info| info["state"]["messages"] == 1);
    take(&mut client, "c", 6);
}

/// Six servers; the first three have the tag `old`, the others `new`.
fn tagged() -> Cluster {
    let mut cluster = Cluster::plan(Layout::of(6));
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        node.extra = format!("server_tags: [{}]", if n < 3 { "old" } else { "new" });
    }
    cluster.start_all();
    cluster
}

fn placed(replicas: usize, tag: &str) -> Value {
    with(config(replicas), "placement", json!({ "tags": [tag] }))
}

#[test]
fn a_stream_moves_with_its_consumers_and_a_move_can_be_cancelled() {
    let mut cluster = tagged();
    let mut client = filled(&cluster, placed(3, "old"));
    assert_eq!(cluster.settled_peers("S", 3), [0, 1, 2]);
    assert_eq!(error_code(&client.api("STREAM.CANCEL_MOVE.S", Value::Null)), 10129);
    assert_eq!(error_code(&client.api("STREAM.UPDATE.S", placed(1, "new"))), 10123);
    assert_eq!(error_code(&client.api("STREAM.UPDATE.S", placed(3, "other"))), 10005);

    client.api_ok("STREAM.UPDATE.S", placed(3, "new"));
    cluster.settled_on("S", |peers| peers == [3, 4, 5]);
    cluster.settled_on("S.c", |peers| peers == [3, 4, 5]);
    assert_messages(&mut client, 5);
    take(&mut client, "c", 3);

    // Two of the three destination servers do not answer, so the move stalls.
    cluster.move_meta_leader_to(3);
    let mut client = cluster.client(3);
    cluster.pause(1);
    cluster.pause(2);
    client.api_ok("STREAM.UPDATE.S", placed(3, "old"));
    let moving =
        client.api_until("STREAM.INFO.S", |info| info["cluster"]["desired"]["status"].is_object());
    assert_eq!(moving["config"]["placement"]["tags"], json!(["old"]));
    assert_eq!(moving["cluster"]["desired"]["origin"]["placement"]["tags"], json!(["new"]));
    assert_eq!(error_code(&client.api("STREAM.UPDATE.S", placed(5, "old"))), 10124);
    assert_eq!(error_code(&client.api("STREAM.UPDATE.S", placed(3, "new"))), 10124);
    let cancelled = client.api_ok("STREAM.CANCEL_MOVE.S", Value::Null);
    assert_eq!(cancelled["type"], "io.nats.jetstream.api.v1.stream_cancel_move_response");
    assert_eq!(cancelled["config"]["placement"]["tags"], json!(["new"]));
    cluster.resume(1);
    cluster.resume(2);
    cluster.settled_on("S", |peers| peers == [3, 4, 5]);
    cluster.settled_on("S.c", |peers| peers == [3, 4, 5]);
    take(&mut client, "c", 4);
}

#[test]
#[ignore = "long"]
fn the_system_account_moves_a_single_replica_and_evacuates_a_server() {
    let cluster = Cluster::start(4);
    let mut client = filled(&cluster, config(1));
    let (mut system, first) = (cluster.system(0), cluster.stream_leader("S"));
    let name = |n: usize| cluster.nodes[n].name.clone();
    for (call, server, code) in [
        ("ACCOUNT.STREAM.MOVE.B.S", name(first), 10035),
        ("ACCOUNT.STREAM.MOVE.A.T", name(first), 10059),
        ("ACCOUNT.STREAM.MOVE.A.S", "nobody".to_owned(), 10044),
        ("ACCOUNT.STREAM.MOVE.A.S", name(cluster.other_than(&[first])), 10040),
    ] {
        assert_eq!(error_code(&system.api(call, json!({ "server": server }))), code, "{call}");
    }
    system.api_ok_once("ACCOUNT.STREAM.MOVE.A.S", json!({ "server": name(first) }));
    let second = cluster.settled_on("S", |peers| peers.len() == 1 && peers != [first])[0];
    take(&mut client, "c", 3);

    client.create_stream(json!({ "name": "T", "num_replicas": 3 }));
    client.publish("T", "kept");
    assert_eq!(error_code(&system.api("SERVER.EVACUATE", json!({ "peer": "nobody" }))), 10044);
    system.api_ok("SERVER.EVACUATE", json!({ "peer": name(second) }));
    cluster.settled_on("S", |peers| peers.len() == 1 && peers != [second]);
    let rest = cluster.settled_on("T", |peers| peers.len() == 3 && !peers.contains(&second));
    assert_messages(&mut client, 5);
    take(&mut client, "c", 4);

    client.api_ok("STREAM.PEER.EVACUATE.T", json!({ "peer": name(rest[0]) }));
    cluster.settled_on("T", |peers| peers.len() == 3 && !peers.contains(&rest[0]));
    assert_eq!(client.api_ok("STREAM.INFO.T", Value::Null)["state"]["messages"], 1);
    cluster.wait_for_no_problems(0);
}

/// A stream with a dead peer stays writable, and its consumers move with it.
#[test]
#[ignore = "long"]
fn a_removed_peer_is_replaced_and_the_consumers_follow() {
    let mut cluster = Cluster::start(4);
    filled(&cluster, config(3));
    let peers = cluster.settled_peers("S", 3);
    let (dead, spare) = (cluster.stream_leader("S"), cluster.other_than(&peers));
    cluster.kill(dead);
    let mut client = cluster.client(spare);
    assert_eq!(client.publish("s", "6"), 6);
    for (body, code) in
        [(Value::Null, 10003), (json!({ "peer": cluster.nodes[spare].name }), 10040)]
    {
        assert_eq!(error_code(&client.api("STREAM.PEER.REMOVE.S", body)), code);
    }
    client.api_ok("STREAM.PEER.REMOVE.S", json!({ "peer": cluster.nodes[dead].name }));
    let running = cluster.running();
    cluster.settled_on("S", |peers| peers == running);
    cluster.settled_on("S.c", |peers| peers == running);
    cluster.wait_for_log(spare, &format!("stream 'A > S' removed peers: S{dead}"));
    cluster.wait_for_log(spare, &format!("stream 'A > S' added peers: S{spare}"));
    assert_messages(&mut client, 6);
    take(&mut client, "c", 3);
}

#[test]
#[ignore = "long"]
fn a_stream_without_a_quorum_recovers_when_its_dead_peers_are_removed() {
    let mut cluster = Cluster::start(5);
    filled(&cluster, config(3));
    let peers = cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    let (survivor, dead) = (peers[0], &peers[1..]);
    for asset in ["S", "S.c"] {
        cluster.make_leader(asset, dead[0]);
    }
    dead.iter().for_each(|n| cluster.kill(*n));
    let mut client = cluster.client(survivor);
    let stalled = client.api_until("STREAM.INFO.S", |info| info["cluster"]["leader"].is_null());
    assert_eq!(cluster.peers_in(&stalled), peers);
    assert_eq!(error_code(&client.request("$JS.API.STREAM.PURGE.S", "").json()), 10008);
    for n in dead {
        client.api_ok("STREAM.PEER.REMOVE.S", json!({ "peer": cluster.nodes[*n].name }));
    }
    let running = cluster.running();
    cluster.settled_on("S", |peers| peers == running);
    assert_eq!(client.publish("s", "6"), 6);
    take(&mut client, "c", 3);
}

#[test]
#[ignore = "long"]
fn without_a_spare_server_peer_removal_fails_but_server_evacuation_succeeds() {
    let mut cluster = Cluster::start(3);
    let mut client = filled(&cluster, config(3));
    assert_eq!(error_code(&client.api("STREAM.PEER.EVACUATE.S", json!({ "peer": "S2" }))), 10075);
    assert_eq!(error_code(&client.api("STREAM.PEER.REMOVE.S", json!({ "peer": "S2" }))), 10075);
    cluster.system(0).api_ok("SERVER.EVACUATE", json!({ "peer": "S2" }));
    cluster.settled_on("S", |peers| peers == [0, 1]);
    // A new meta leader does not hand the stream back, and a new server fills the gap.
    cluster.system(0).api_ok("META.LEADER.STEPDOWN", Value::Null);
    let newcomer = cluster.add("C0");
    cluster.launch(newcomer);
    cluster.settled_on("S", |peers| peers == [0, 1, newcomer]);
    cluster.settled_on("S.c", |peers| peers == [0, 1, newcomer]);
    take(&mut client, "c", 3);
}
