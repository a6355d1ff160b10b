//! No acknowledged message is lost or duplicated when real processes are killed, restarted and
//! corrupted under load.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use support::harness::{Client, Cluster, eventually};

const STREAM: &str = "S";
/// The pause between two publishes of a producer. It bounds the data to read back after a slow
/// restart.
const PACE: Duration = Duration::from_millis(10);

fn with_stream() -> Cluster {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({
        "name": STREAM, "subjects": ["s"], "num_replicas": 3, "duplicate_window": 600_000_000_000_i64,
    }));
    cluster
}

/// Publishes `<name>.<number>` through one server until `stop`; returns the payloads by
/// acknowledged sequence.
fn produce(
    address: SocketAddr,
    name: &str,
    count: &AtomicU64,
    stop: &AtomicBool,
) -> BTreeMap<u64, String> {
    let (mut client, mut acknowledged) = (Client::connect(address, "a"), BTreeMap::new());
    while !stop.load(Ordering::Relaxed) {
        let payload = format!("{name}.{}", acknowledged.len());
        let earlier = acknowledged.insert(client.publish("s", &payload), payload);
        assert_eq!(earlier, None, "a sequence was acknowledged twice");
        count.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(PACE);
    }
    acknowledged
}

/// Runs `disturb` on a server while two producers publish through another one. Returns what was
/// acknowledged.
fn under_load(
    cluster: &mut Cluster,
    victim: usize,
    round: usize,
    disturb: fn(&mut Cluster, usize),
) -> BTreeMap<u64, String> {
    let address = cluster[cluster.other_than(&[victim])].address();
    let (count, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let wait_for_more = || {
        let wanted = count.load(Ordering::Relaxed) + 40;
        eventually("more acknowledgements", || {
            if count.load(Ordering::Relaxed) >= wanted { Ok(()) } else { Err("too few".to_owned()) }
        });
    };
    std::thread::scope(|scope| {
        let producers = ["a", "b"].map(|name| {
            let (count, stop) = (&count, &stop);
            scope.spawn(move || produce(address, &format!("{name}{round}"), count, stop))
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_for_more();
            disturb(cluster, victim);
            wait_for_more();
            cluster.launch(victim);
            wait_for_more();
        }));
        stop.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        producers.into_iter().flat_map(|producer| producer.join().expect("no panic")).collect()
    })
}

fn wait_until_current(cluster: &Cluster) {
    cluster.client(cluster.other_than(&[])).api_until("STREAM.INFO.S", |info| {
        let replicas = info["cluster"]["replicas"].as_array();
        replicas.is_some_and(|replicas| {
            replicas.len() == 2 && replicas.iter().all(|r| r["current"] == true)
        })
    });
}

/// Makes a server the leader, and reads its replica.
fn content_on(cluster: &Cluster, server: usize) -> BTreeMap<u64, String> {
    let mut client = cluster.client(server);
    eventually("the wanted leader", || {
        if cluster.stream_leader(STREAM) == server {
            return Ok(());
        }
        let wanted = json!({ "placement": { "preferred": cluster.nodes[server].name } });
        Err(client.try_api("STREAM.LEADER.STEPDOWN.S", &wanted)?.to_string())
    });
    let last = client.api_ok("STREAM.INFO.S", Value::Null)["state"]["last_seq"]
        .as_u64()
        .expect("a sequence");
    let read = |sequence: u64| {
        let message = client.api_ok("STREAM.MSG.GET.S", json!({ "seq": sequence }));
        let data = message["message"]["data"].as_str().expect("a payload").as_bytes();
        let payload = data_encoding::BASE64.decode(data).expect("base 64");
        (sequence, String::from_utf8(payload).expect("text"))
    };
    (1..=last).map(read).collect()
}

fn assert_all_replicas_have(cluster: &Cluster, acknowledged: &BTreeMap<u64, String>) {
    wait_until_current(cluster);
    for server in 0..3 {
        assert_eq!(&content_on(cluster, server), acknowledged, "server {server}");
    }
}

#[test]
#[ignore = "long"]
fn every_replica_has_each_acknowledged_message_once_after_leaders_were_killed() {
    let (mut cluster, mut acknowledged) = (with_stream(), BTreeMap::new());
    for round in 0..2 {
        let leader = cluster.stream_leader(STREAM);
        acknowledged.extend(under_load(&mut cluster, leader, round, Cluster::kill));
    }
    (0..3).for_each(|server| cluster.kill(server));
    cluster.start_all();
    assert_all_replicas_have(&cluster, &acknowledged);
}

/// Each server is stopped as soon as the one before is back.
#[test]
#[ignore = "long"]
fn a_rolling_restart_under_load_loses_no_message_and_no_acknowledgement() {
    let (mut cluster, mut acknowledged) = (with_stream(), BTreeMap::new());
    let config =
        json!({ "durable_name": "c", "ack_policy": "explicit", "ack_wait": 2_000_000_000 });
    cluster.client(0).create_consumer(STREAM, config);
    let mut consumed = Vec::new();
    for server in 0..3 {
        acknowledged.extend(under_load(&mut cluster, server, server, Cluster::stop));
        let mut client = cluster.client(cluster.other_than(&[server]));
        for _ in 0..10 {
            let message = client.fetch(STREAM, "c");
            client.ack(&message);
            assert!(!consumed.contains(&message.text()), "{} came again", message.text());
            consumed.push(message.text());
        }
    }
    assert_all_replicas_have(&cluster, &acknowledged);
}

#[test]
#[ignore = "long"]
fn a_server_with_an_empty_disk_is_rebuilt_from_the_others() {
    let mut cluster = with_stream();
    let acknowledged = under_load(&mut cluster, 2, 0, Cluster::wipe);
    assert_all_replicas_have(&cluster, &acknowledged);
}

#[test]
fn a_replica_with_a_damaged_block_is_repaired() {
    let mut cluster = with_stream();
    let mut client = cluster.client(0);
    let publish = |n: u64| (client.publish("s", &format!("payload {n}.")), format!("payload {n}."));
    let acknowledged: BTreeMap<u64, String> = (0..20).map(publish).collect();
    wait_until_current(&cluster);
    cluster.stop(1);
    let messages = cluster.nodes[1].store.path().join("jetstream/A/streams/S/msgs");
    let mut block = std::fs::read(messages.join("1.blk")).expect("a block");
    let at = block.windows(10).position(|bytes| bytes == b"payload 7.").expect("the message");
    block[at] ^= 1;
    std::fs::write(messages.join("1.blk"), block).expect("writes");
    cluster.launch(1);
    cluster.wait_for_log(1, "is repaired: 1 messages restored");
    assert_all_replicas_have(&cluster, &acknowledged);
}

/// Covers the log operations other than plain messages; a mixed cluster must agree on them too.
#[test]
#[ignore = "long"]
fn batches_purges_sources_and_work_queues_survive_a_full_cluster_restart() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(
        json!({ "name": "S", "subjects": ["s"], "num_replicas": 3, "allow_atomic": true }),
    );
    client.create_stream(json!({ "name": "M", "mirror": { "name": "S" }, "num_replicas": 3 }));
    client.create_stream(json!({
        "name": "Q", "sources": [{ "name": "S" }], "num_replicas": 3, "retention": "workqueue",
    }));
    client.create_consumer("Q", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    let large = "x".repeat(20_000);
    for round in 0..3 {
        let id = format!("batch{round}");
        eventually("a batch", || {
            client.send(
                "s",
                "",
                &[("Nats-Batch-Id", &id), ("Nats-Batch-Sequence", "1")],
                large.as_bytes(),
            );
            let last =
                [("Nats-Batch-Id", &*id), ("Nats-Batch-Sequence", "2"), ("Nats-Batch-Commit", "1")];
            let ack = client
                .try_request("s", &last, b"end", Duration::from_secs(20))
                .ok_or("no reply")?;
            if ack.json()["count"] == 2 { Ok(()) } else { Err(ack.text()) }
        });
        let message = client.fetch("Q", "c");
        client.ack(&message);
        for call in
            ["STREAM.LEADER.STEPDOWN.S", "STREAM.LEADER.STEPDOWN.Q", "CONSUMER.LEADER.STEPDOWN.Q.c"]
        {
            client.api(call, Value::Null);
        }
    }
    client.api_until("STREAM.INFO.M", |info| info["state"]["messages"] == 6);
    client.api_until("STREAM.INFO.Q", |info| info["state"]["last_seq"] == 6);
    client.api_ok("STREAM.MSG.DELETE.S", json!({ "seq": 5 }));
    client.api_ok("STREAM.PURGE.S", json!({ "keep": 3 }));
    let expected = BTreeMap::from([("M", (1, 6, 6)), ("Q", (4, 6, 3)), ("S", (3, 6, 3))]);
    for restarts in [true, false] {
        for server in 0..3 {
            eventually("the replicas of a server", || {
                let report = cluster[server].monitor("/jsz?accounts=true&streams=true&acc=A");
                let streams = report["account_details"][0]["stream_detail"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                let states: BTreeMap<_, _> = streams
                    .iter()
                    .map(|stream| {
                        let number = |name: &str| stream["state"][name].as_u64().unwrap_or(0);
                        (
                            stream["name"].as_str().unwrap_or(""),
                            (number("first_seq"), number("last_seq"), number("messages")),
                        )
                    })
                    .collect();
                if states == expected {
                    Ok(())
                } else {
                    Err(format!("server {server}: {states:?}"))
                }
            });
        }
        if restarts {
            (0..3).for_each(|server| cluster.kill(server));
            cluster.start_all();
        }
    }
}
