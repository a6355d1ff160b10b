//! Limits and usage of an account whose streams are on several servers.

use super::inspection::figures;
use super::script::{error_code, numbers};
use super::test_cluster::{Profile, TestCluster};
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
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

fn limited(all: &[(&str, AccountLimits)]) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.set_tiers(&tiers(all));
    cluster
}

fn usage(cluster: &mut TestCluster, paths: &str) -> Vec<u64> {
    cluster.seconds(1);
    figures(&cluster.api(cluster.any(), "INFO", ""), paths)
}

fn stream(name: &str, replicas: usize, max_bytes: i64) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_bytes": max_bytes })
}

#[test]
#[ignore = "long"]
fn only_mqtt_state_and_retained_message_deletions_may_exceed_the_account_storage_limit() {
    for replicas in [1, 3] {
        // The storage limit of 20 bytes is too small for any message.
        let mut cluster = limited(&[("R1", limits(20, -1, -1)), ("R3", limits(20, -1, -1))]);
        let cases =
            [("sess", [0, 0]), ("out", [0, 0]), ("rmsgs", [0, 10002]), ("other", [10002, 10002])];
        for (subject, _) in cases {
            let name = format!("$MQTT_{subject}");
            cluster.add_stream(
                json!({ "name": name, "subjects": [subject], "num_replicas": replicas }),
            );
        }
        cluster.seconds(1);
        for (subject, expected) in cases {
            let codes = ["", "x"].map(|body| error_code(&cluster.send(subject, "", body)));
            assert_eq!(codes, expected, "{subject} {replicas}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_tier_limit_applies_per_replica_and_all_replicas_agree_on_the_refused_messages() {
    let body = "x".repeat(220);
    for (storage, replicas) in [("file", 1), ("file", 3), ("memory", 3)] {
        let mut cluster = limited(&[("R1", limits(1_100, -1, -1)), ("R3", limits(1_100, -1, -1))]);
        cluster.add_stream(json!({ "storage": storage, "num_replicas": replicas }));
        for expected in [4, 0] {
            let acks: Vec<Value> = (0..6).map(|_| cluster.send("s.a", "", &body)).collect();
            assert_eq!(
                acks.iter().filter(|ack| error_code(ack) == 10002).count(),
                6 - expected,
                "{storage} {acks:?}"
            );
            cluster.step_down("S");
        }
        assert_eq!(cluster.extent("S"), [4, 1, 4]);
        let bytes = figures(&cluster.info_of("S"), "state/bytes")[0] * replicas;
        let path =
            format!("tiers/R{replicas}/{}", if storage == "file" { "storage" } else { "memory" });
        assert_eq!(usage(&mut cluster, &path), [bytes]);
    }
}

/// Sends bursts of messages of many sizes, with and without an atomic batch, to each subject in turn.
/// Returns the codes of the refusals.
fn flood(cluster: &mut TestCluster, subjects: &[&str], unit: usize) -> Vec<u64> {
    let mut codes = Vec::new();
    for round in 0..4 {
        let bodies: Vec<_> = (0..12).map(|n| "x".repeat((n * 7 + round * 5) % 23 * unit)).collect();
        let batch = |n| format!("Nats-Batch-Id: b{round}\r\nNats-Batch-Sequence: {n}");
        let (first, last) = (batch(1), batch(2) + "\r\nNats-Batch-Commit: 1");
        let headers = [first.as_str(), &last].into_iter().chain(std::iter::repeat(""));
        let messages = headers.zip(&bodies).flat_map(|(header, body)| {
            subjects.iter().map(move |subject| (*subject, header, body.as_str()))
        });
        let acks = cluster.send_all(&messages.collect::<Vec<_>>());
        assert!(acks.len() >= 11 * subjects.len(), "{acks:?}");
        codes.extend(acks.iter().map(error_code).filter(|code| *code != 0));
    }
    codes
}

/// Regression test: a stream whose `max_bytes` was the account's quota got error 10002 instead of
/// discarding old messages.
#[test]
#[ignore = "long"]
fn discard_old_streams_accept_messages_when_max_bytes_add_up_to_the_whole_quota() {
    const MAX_BYTES: i64 = 200_000;
    for (storage, replicas) in [("file", 1), ("memory", 1), ("file", 3), ("memory", 3)] {
        for (scope, names) in
            [("", &["A"][..]), ("", &["A", "B"]), ("tier", &["A"]), ("server", &["A"])]
        {
            let bytes = MAX_BYTES * names.len() as i64;
            let mut cluster = match scope {
                "tier" => limited(&[(&format!("R{replicas}"), limits(bytes, -1, -1))]),
                "server" => {
                    let profile =
                        Profile { max_memory: bytes, max_store: bytes, ..Profile::default() };
                    TestCluster::of(vec![profile; 3], Default::default(), 1)
                }
                _ => limited(&[("", limits(bytes * replicas, -1, -1))]),
            };
            for name in names {
                cluster.add_stream(json!({
                    "name": name, "storage": storage, "num_replicas": replicas,
                    "max_bytes": MAX_BYTES, "allow_atomic": true,
                }));
            }
            if names.len() > 1 && replicas > 1 {
                // Put both leaders on one server, because only leaders on the same server count
                // each other's proposals towards the limit.
                let leader = cluster.leading("A");
                cluster.hand_over("B", leader);
            }
            let case = format!("{storage} R{replicas} {scope} {names:?}");
            assert_eq!(flood(&mut cluster, names, 3_000), [0; 0], "{case}");
            assert!(cluster.extent("A")[1] > 30, "{case}");
        }
    }
}

/// Regression test: such a message was acknowledged, and then discarded together with all older
/// messages.
#[test]
fn message_larger_than_the_quota_is_refused_without_evicting_other_messages() {
    const QUOTA: i64 = 100_000;
    for replicas in [1, 3] {
        let mut cluster = limited(&[("", limits(QUOTA * replicas, -1, -1))]);
        cluster.add_stream(json!({ "name": "RING", "num_replicas": replicas, "max_bytes": QUOTA }));
        for (bytes, code) in [(10, 0), (120_000, 10002)] {
            assert_eq!(error_code(&cluster.send("RING", "", &"x".repeat(bytes))), code);
        }
        assert_eq!(cluster.api(0, "STREAM.INFO.RING", "")["state"]["messages"], 1);
    }
}

#[test]
#[ignore = "long"]
fn stream_below_max_bytes_refuses_messages_when_another_stream_uses_up_the_quota() {
    const QUOTA: i64 = 100_000;
    for (storage, replicas) in [("file", 1), ("memory", 1), ("file", 3), ("memory", 3)] {
        for discard in ["old", "new"] {
            let mut cluster = limited(&[("", limits(QUOTA * replicas, -1, -1))]);
            for (name, max_bytes) in [("FREE", -1), ("RING", QUOTA - 1_000)] {
                cluster.add_stream(json!({
                    "name": name, "storage": storage, "num_replicas": replicas,
                    "max_bytes": max_bytes, "discard": discard, "allow_atomic": true,
                }));
            }
            let used = if storage == "file" { "storage" } else { "memory" };
            // The message of 95,000 bytes would displace only a small message.
            for (subject, bytes, code) in [
                ("RING", 10_000, 0),
                ("FREE", 80_000, 0),
                ("RING", 95_000, 10002),
                ("RING", 9_000, 0),
                ("RING", 9_000, 10002),
            ] {
                usage(&mut cluster, used);
                assert_eq!(error_code(&cluster.send(subject, "", &"x".repeat(bytes))), code);
            }
            assert!(flood(&mut cluster, &["RING"], 3_000).contains(&10002));
            assert!(usage(&mut cluster, used)[0] <= (QUOTA * replicas) as u64);
        }
    }
}

#[test]
#[ignore = "long"]
fn max_bytes_is_reserved_once_in_a_tiered_account_and_per_replica_in_an_untiered_one() {
    let mut cluster = limited(&[("", limits(31, -1, -1))]);
    for (config, code) in [
        (stream("A", 1, 1), 0),
        (stream("B", 3, 11), 10047),
        (stream("B", 3, 10), 0),
        (stream("C", 1, 1), 10047),
    ] {
        assert_eq!(cluster.stream_refusal(config), code);
    }
    cluster.set_tiers(&tiers(&[("R1", limits(5, -1, -1)), ("R3", limits(20, -1, -1))]));
    assert_eq!(cluster.stream_refusal(stream("C", 3, 11)), 10047);
    assert_eq!(cluster.stream_refusal(stream("C", 3, 9)), 0);
    for (name, changes, code) in [
        ("C", json!({ "max_bytes": 11 }), 10047),
        ("C", json!({ "num_replicas": 1 }), 10047),
        ("A", json!({ "num_replicas": 3, "max_bytes": 2 }), 10047),
        ("A", json!({ "num_replicas": 3 }), 0),
    ] {
        assert_eq!(
            error_code(&cluster.try_update(name, changes.clone())),
            code,
            "{name} {changes}"
        );
    }
    assert_eq!(usage(&mut cluster, "tiers/R1/reserved_storage tiers/R3/reserved_storage"), [0, 20]);
}

#[test]
fn a_reservation_that_overflows_i64_counts_as_the_accounts_whole_quota() {
    let limits = Some(AccountLimits { max_storage: i64::MAX, ..AccountLimits::UNLIMITED });
    let mut cluster =
        TestCluster::three_of(Profile { max_store: i64::MAX, limits, ..Profile::default() });
    assert_eq!(cluster.stream_refusal(stream("A", 3, 4_000_000_000_000_000_000)), 0);
    assert_eq!(cluster.stream_refusal(stream("B", 3, 1)), 10047);
}

#[test]
fn max_bytes_required_and_max_stream_bytes_of_an_account_are_enforced() {
    let bounded = AccountLimits {
        max_bytes_required: true,
        storage_max_stream_bytes: 300,
        memory_max_stream_bytes: 300,
        ..limits(600, -1, -1)
    };
    for (storage, full) in [("file", 10047), ("memory", 10028)] {
        let mut cluster = limited(&[("R3", bounded)]);
        for (name, max_bytes, code) in
            [("A", -1, 10113), ("A", 301, 10122), ("A", 300, 0), ("B", 300, 0), ("C", 1, full)]
        {
            let mut config = stream(name, 3, max_bytes);
            config["storage"] = json!(storage);
            assert_eq!(cluster.stream_refusal(config), code, "{storage} {name} {max_bytes}");
        }
    }
}

#[test]
#[ignore = "long"]
fn consumer_counts_against_the_tier_of_its_own_replica_count() {
    let mut cluster = limited(&[("R1", limits(1_100, 1, 2)), ("R3", limits(1_100, 1, 3))]);
    cluster.add_stream(json!({}));
    for (n, (replicas, code)) in
        [(3, 0), (1, 0), (0, 0), (1, 0), (1, 10026), (3, 0), (3, 10026), (2, 10120)]
            .into_iter()
            .enumerate()
    {
        assert_eq!(
            cluster.consumer_refusal(&format!("c{n}"), json!({ "num_replicas": replicas })),
            code,
            "{n}"
        );
    }
    let paths = "tiers/R1/streams tiers/R1/consumers tiers/R3/streams tiers/R3/consumers consumers";
    assert_eq!(usage(&mut cluster, paths), [0, 2, 1, 3, 5]);
}

#[test]
#[ignore = "long"]
fn stream_can_scale_into_a_tier_with_room_even_if_its_own_tier_was_removed() {
    let one = ("R1", limits(1_000, 1, 1));
    let mut cluster = limited(&[one, ("R3", limits(500, 1, 1))]);
    cluster.add_stream(json!({ "num_replicas": 1, "max_bytes": 1_000 }));
    cluster.fill(0..1);
    assert_eq!(error_code(&cluster.try_update("S", json!({ "num_replicas": 3 }))), 10047);
    cluster.set_tiers(&tiers(&[("R3", limits(1_000, 1, 1))]));
    assert_eq!(error_code(&cluster.send("s.a", "", "x")), 10120);
    cluster.edit("S", json!({ "num_replicas": 3 }));
    cluster.fill(1..2);
    assert_eq!(cluster.content("S"), numbers(0..2));
    let bytes = figures(&cluster.info_of("S"), "state/bytes")[0];
    assert_eq!(
        usage(&mut cluster, "tiers/R1/streams tiers/R3/streams tiers/R3/storage"),
        [0, 1, 3 * bytes]
    );
}

#[test]
#[ignore = "long"]
fn stream_that_uses_the_whole_account_quota_can_be_moved() {
    for (tier, replicas) in [("R1", 1), ("R3", 3), ("", 3)] {
        let mut cluster = TestCluster::new(4);
        cluster.set_tiers(&tiers(&[(
            tier,
            limits(if tier.is_empty() { 3_300 } else { 1_100 }, 1, 1),
        )]));
        cluster.add_stream(json!({ "num_replicas": replicas, "max_bytes": 1_100 }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..30);
        let leader = cluster.leading("S");
        cluster.edit("S", json!({ "placement": { "tags": [format!("!s{leader}")] } }));
        assert!(!cluster.peers("S").contains(&leader));
        assert_eq!(cluster.consume("c", 30), numbers(0..30));
    }
}

#[test]
#[ignore = "long"]
fn usage_and_reservations_stay_correct_through_scaling_restarts_and_purges() {
    let mut cluster = TestCluster::with_stream(json!({ "max_bytes": 1_000 }));
    cluster.fill(0..100);
    let bytes = figures(&cluster.info_of("S"), "state/bytes")[0];
    let reserved = |cluster: &TestCluster| -> i64 {
        (0..3)
            .map(|server| {
                cluster
                    .running(server)
                    .engine()
                    .usage()
                    .reserved
                    .get(jetstream_api::config::StorageType::File)
            })
            .sum()
    };
    for replicas in [3, 1, 3] {
        cluster.edit("S", json!({ "num_replicas": replicas }));
        assert_eq!(
            (usage(&mut cluster, "storage"), reserved(&cluster)),
            (vec![replicas * bytes], replicas as i64 * 1_000)
        );
    }
    for server in 0..3 {
        if server == 1 {
            cluster.wipe(server)
        } else {
            cluster.stop(server)
        }
        cluster.start(server);
        cluster.converge();
        cluster.seconds(6);
        assert_eq!((usage(&mut cluster, "storage"), reserved(&cluster)), (vec![3 * bytes], 3_000));
    }
    cluster.api(0, "STREAM.PURGE.S", "");
    assert_eq!(usage(&mut cluster, "storage"), [0]);
    // The stream is deleted while one store has failed.
    cluster.fill(0..10);
    let follower = cluster.followers("S")[0];
    cluster.disk(follower).fill_up();
    cluster.send_all(&[("s.a", "", "x".repeat(900).as_str()); 200]);
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.disk(follower).set_capacity(None);
    cluster.converge();
    assert_eq!((usage(&mut cluster, "storage"), reserved(&cluster)), (vec![0], 0));
}

#[test]
fn a_stream_cannot_be_scaled_down_into_a_full_tier() {
    let mut cluster = limited(&[("R1", limits(1_000, 1, 1)), ("R3", limits(1_000, 1, 1))]);
    cluster.add_stream(json!({}));
    cluster.call_ok("STREAM.CREATE.T", stream("T", 1, 1));
    assert_eq!(error_code(&cluster.try_update("S", json!({ "num_replicas": 1 }))), 10027);
}

#[test]
#[ignore = "long"]
fn a_consumer_cannot_be_scaled_into_a_full_tier() {
    let mut cluster = limited(&[("R1", limits(1_000, 1, 1)), ("R3", limits(1_000, 1, 1))]);
    cluster.add_stream(json!({}));
    for (name, replicas, code) in [("a", 1, 0), ("a", 3, 0), ("b", 1, 0), ("b", 3, 10026)] {
        assert_eq!(cluster.consumer_refusal(name, json!({ "num_replicas": replicas })), code);
        cluster.seconds(5);
    }
}

/// The limit must hold although a burst ends before the next usage report, which servers send only
/// a few times per second.
#[test]
#[ignore = "long"]
fn a_burst_into_replicated_streams_stays_within_the_limit_of_the_account() {
    const LIMIT: u64 = 1 << 20;
    let body = "x".repeat(64 << 10);
    // First publish one message at a time. Then publish all messages at once, to four leaders on
    // three servers.
    for (is_pipelined, allowed) in [(false, LIMIT), (true, 3 * LIMIT)] {
        let mut cluster = limited(&[("", limits(LIMIT as i64, -1, -1))]);
        let names = ["A", "B", "C", "D"];
        for name in names {
            cluster.add_stream(stream(name, 3, -1));
        }

        for name in names.iter().cycle().take(40) {
            cluster.publish(0, name, "", "", &body);
            if !is_pipelined {
                cluster.run_for(std::time::Duration::from_millis(1));
            }
        }

        let stored = usage(&mut cluster, "storage")[0];
        assert!((LIMIT / 2..=allowed).contains(&stored), "{stored}, pipelined: {is_pipelined}");
    }
}
