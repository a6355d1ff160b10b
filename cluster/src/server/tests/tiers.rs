//! Limits and usage of an account whose streams are on several servers.

use super::net::{Net, Profile};
use super::operating::figures;
use super::script::{error_code, numbers};
use jetstream::api::responses::AccountLimits;
use jetstream::server::Tiers;
use serde_json::{Value, json};

fn limits(bytes: i64, max_streams: i64, max_consumers: i64) -> AccountLimits {
    AccountLimits {
        max_memory: bytes,
        max_storage: bytes,
        max_streams,
        max_consumers,
        ..AccountLimits::UNLIMITED
    }
}

fn tiers(all: &[(&str, AccountLimits)]) -> Tiers {
    all.iter().map(|(name, limits)| ((*name).to_owned(), *limits)).collect()
}

fn limited(all: &[(&str, AccountLimits)]) -> Net {
    let mut net = Net::new(3);
    net.set_tiers(&tiers(all));
    net
}

fn usage(net: &mut Net, paths: &str) -> Vec<u64> {
    net.seconds(1);
    figures(&net.api(net.any(), "INFO", ""), paths)
}

fn stream(name: &str, replicas: usize, max_bytes: i64) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_bytes": max_bytes })
}

#[test]
fn a_tier_holds_its_bytes_on_each_replica_and_all_agree_on_what_was_refused() {
    let body = "x".repeat(220);
    for (storage, replicas) in [("file", 1), ("file", 3), ("memory", 3)] {
        let mut net = limited(&[("R1", limits(1_100, -1, -1)), ("R3", limits(1_100, -1, -1))]);
        net.add_stream(json!({ "storage": storage, "num_replicas": replicas }));
        for expected in [4, 0] {
            let acks: Vec<Value> = (0..6).map(|_| net.send("s.a", "", &body)).collect();
            assert_eq!(
                acks.iter().filter(|ack| error_code(ack) == 10002).count(),
                6 - expected,
                "{storage} {acks:?}"
            );
            net.step_down("S");
        }
        assert_eq!(net.extent("S"), [4, 1, 4]);
        let bytes = figures(&net.info_of("S"), "state/bytes")[0] * replicas;
        let path =
            format!("tiers/R{replicas}/{}", if storage == "file" { "storage" } else { "memory" });
        assert_eq!(usage(&mut net, &path), [bytes]);
    }
}

#[test]
fn reservations_count_once_in_a_tier_and_for_each_replica_without_tiers() {
    let mut net = limited(&[("", limits(31, -1, -1))]);
    for (config, code) in [
        (stream("A", 1, 1), 0),
        (stream("B", 3, 11), 10047),
        (stream("B", 3, 10), 0),
        (stream("C", 1, 1), 10047),
    ] {
        assert_eq!(net.stream_refusal(config), code);
    }
    net.set_tiers(&tiers(&[("R1", limits(5, -1, -1)), ("R3", limits(20, -1, -1))]));
    assert_eq!(net.stream_refusal(stream("C", 3, 11)), 10047);
    assert_eq!(net.stream_refusal(stream("C", 3, 9)), 0);
    for (name, changes, code) in [
        ("C", json!({ "max_bytes": 11 }), 10047),
        ("C", json!({ "num_replicas": 1 }), 10047),
        ("A", json!({ "num_replicas": 3, "max_bytes": 2 }), 10047),
        ("A", json!({ "num_replicas": 3 }), 0),
    ] {
        assert_eq!(error_code(&net.try_update(name, changes.clone())), code, "{name} {changes}");
    }
    assert_eq!(usage(&mut net, "tiers/R1/reserved_storage tiers/R3/reserved_storage"), [0, 20]);
}

#[test]
fn a_reservation_that_overflows_takes_all_of_the_account() {
    let limits = Some(AccountLimits { max_storage: i64::MAX, ..AccountLimits::UNLIMITED });
    let mut net = Net::three_of(Profile { max_store: i64::MAX, limits, ..Profile::default() });
    assert_eq!(net.stream_refusal(stream("A", 3, 4_000_000_000_000_000_000)), 0);
    assert_eq!(net.stream_refusal(stream("B", 3, 1)), 10047);
}

#[test]
fn an_account_may_require_and_bound_the_size_of_each_stream() {
    let bounded = AccountLimits {
        max_bytes_required: true,
        storage_max_stream_bytes: 300,
        memory_max_stream_bytes: 300,
        ..limits(600, -1, -1)
    };
    for (storage, full) in [("file", 10047), ("memory", 10028)] {
        let mut net = limited(&[("R3", bounded)]);
        for (name, max_bytes, code) in
            [("A", -1, 10113), ("A", 301, 10122), ("A", 300, 0), ("B", 300, 0), ("C", 1, full)]
        {
            let mut config = stream(name, 3, max_bytes);
            config["storage"] = json!(storage);
            assert_eq!(net.stream_refusal(config), code, "{storage} {name} {max_bytes}");
        }
    }
}

#[test]
fn a_consumer_counts_in_the_tier_of_its_own_replicas() {
    let mut net = limited(&[("R1", limits(1_100, 1, 2)), ("R3", limits(1_100, 1, 3))]);
    net.add_stream(json!({}));
    for (n, (replicas, code)) in
        [(3, 0), (1, 0), (0, 0), (1, 0), (1, 10026), (3, 0), (3, 10026), (2, 10120)]
            .into_iter()
            .enumerate()
    {
        assert_eq!(
            net.consumer_refusal(&format!("c{n}"), json!({ "num_replicas": replicas })),
            code,
            "{n}"
        );
    }
    let paths = "tiers/R1/streams tiers/R1/consumers tiers/R3/streams tiers/R3/consumers consumers";
    assert_eq!(usage(&mut net, paths), [0, 2, 1, 3, 5]);
}

#[test]
fn a_stream_scales_into_a_tier_that_has_room_also_when_its_own_tier_is_gone() {
    let one = ("R1", limits(1_000, 1, 1));
    let mut net = limited(&[one, ("R3", limits(500, 1, 1))]);
    net.add_stream(json!({ "num_replicas": 1, "max_bytes": 1_000 }));
    net.fill(0..1);
    assert_eq!(error_code(&net.try_update("S", json!({ "num_replicas": 3 }))), 10047);
    net.set_tiers(&tiers(&[("R3", limits(1_000, 1, 1))]));
    assert_eq!(error_code(&net.send("s.a", "", "x")), 10120);
    net.edit("S", json!({ "num_replicas": 3 }));
    net.fill(1..2);
    assert_eq!(net.content("S"), numbers(0..2));
    let bytes = figures(&net.info_of("S"), "state/bytes")[0];
    assert_eq!(
        usage(&mut net, "tiers/R1/streams tiers/R3/streams tiers/R3/storage"),
        [0, 1, 3 * bytes]
    );
}

#[test]
fn a_stream_that_fills_its_limits_can_be_moved() {
    for (tier, replicas) in [("R1", 1), ("R3", 3), ("", 3)] {
        let mut net = Net::new(4);
        net.set_tiers(&tiers(&[(tier, limits(if tier.is_empty() { 3_300 } else { 1_100 }, 1, 1))]));
        net.add_stream(json!({ "num_replicas": replicas, "max_bytes": 1_100 }));
        net.add_consumer(json!({}));
        net.fill(0..30);
        let leader = net.leading("S");
        net.edit("S", json!({ "placement": { "tags": [format!("!s{leader}")] } }));
        assert!(!net.peers("S").contains(&leader));
        assert_eq!(net.consume("c", 30), numbers(0..30));
    }
}

#[test]
fn usage_and_reservations_follow_the_replicas_through_scaling_losses_and_purges() {
    let mut net = Net::with_stream(json!({ "max_bytes": 1_000 }));
    net.fill(0..100);
    let bytes = figures(&net.info_of("S"), "state/bytes")[0];
    let reserved = |net: &Net| -> i64 {
        (0..3)
            .map(|server| {
                net.running(server).usage().reserved.get(jetstream::config::StorageType::File)
            })
            .sum()
    };
    for replicas in [3, 1, 3] {
        net.edit("S", json!({ "num_replicas": replicas }));
        assert_eq!(
            (usage(&mut net, "storage"), reserved(&net)),
            (vec![replicas * bytes], replicas as i64 * 1_000)
        );
    }
    for server in 0..3 {
        if server == 1 {
            net.wipe(server)
        } else {
            net.stop(server)
        }
        net.start(server);
        net.converge();
        net.seconds(6);
        assert_eq!((usage(&mut net, "storage"), reserved(&net)), (vec![3 * bytes], 3_000));
    }
    net.api(0, "STREAM.PURGE.S", "");
    assert_eq!(usage(&mut net, "storage"), [0]);
    // The stream is deleted while one store has failed.
    net.fill(0..10);
    let follower = net.followers("S")[0];
    net.disk(follower).fill_up();
    net.send_all(&[("s.a", "", "x".repeat(900).as_str()); 200]);
    net.api(0, "STREAM.DELETE.S", "");
    net.disk(follower).set_capacity(None);
    net.converge();
    assert_eq!((usage(&mut net, "storage"), reserved(&net)), (vec![0], 0));
}

#[test]
fn a_stream_cannot_be_scaled_down_into_a_full_tier() {
    let mut net = limited(&[("R1", limits(1_000, 1, 1)), ("R3", limits(1_000, 1, 1))]);
    net.add_stream(json!({}));
    net.call_ok("STREAM.CREATE.T", stream("T", 1, 1));
    assert_eq!(error_code(&net.try_update("S", json!({ "num_replicas": 1 }))), 10027);
}

#[test]
fn a_consumer_cannot_be_scaled_into_a_full_tier() {
    let mut net = limited(&[("R1", limits(1_000, 1, 1)), ("R3", limits(1_000, 1, 1))]);
    net.add_stream(json!({}));
    for (name, replicas, code) in [("a", 1, 0), ("a", 3, 0), ("b", 1, 0), ("b", 3, 10026)] {
        assert_eq!(net.consumer_refusal(name, json!({ "num_replicas": replicas })), code);
        net.seconds(5);
    }
}
