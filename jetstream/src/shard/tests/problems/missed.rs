//! What a consumer has missed, and how far it is behind.

use super::findings;
use crate::shard::tests::test_server::{TestServer, both};
use crate::shard::tests::*;
use jetstream_api::problem::Kind;
use jetstream_util::random::Random;
use jetstream_util::time::MAX_LEAD;
use serde_json::json;
use std::collections::BTreeSet;

const SECOND: u64 = 1_000_000_000;

/// Creates the stream `name` on `s.*`, with the consumers `all` and `a`, which reads `s.a`.
fn prepare(server: &mut TestServer, name: &str, mut config: Value) {
    config["name"] = name.into();
    config["subjects"] = json!(["s.*"]);
    server.stream(config);
    for (consumer, filter) in [("all", ""), ("a", "s.a")] {
        let config = json!({"durable_name": consumer, "filter_subject": filter,
            "ack_policy": "explicit", "ack_wait": 100_000 * SECOND});
        server.consumer(name, config);
    }
}

fn missed(server: &mut TestServer, stream: &str) -> [u64; 2] {
    ["all", "a"].map(|name| server.consumer_info(stream, name)["num_missed"].as_u64().unwrap_or(0))
}

fn publish_pairs(server: &mut TestServer, pairs: u64) {
    for _ in 0..pairs {
        server.publish("s.a", "order");
        server.publish("s.b", "order");
    }
}

#[test]
fn limits_and_ages_count_as_missed_but_deliberate_removals_do_not() {
    type Removal = fn(&mut TestServer, &str);
    let nothing: Removal = |_, _| {};
    let cases: [(&str, Value, Removal, [u64; 2]); 10] = [
        ("S", json!({"max_msgs": 4}), nothing, [6, 3]),
        ("S", json!({"max_msgs_per_subject": 2}), nothing, [6, 3]),
        ("S", json!({"max_age": 5 * SECOND}), |it, _| it.seconds(10), [10, 5]),
        ("S", json!({}), |it, name| it.change(name, &json!({"max_msgs": 3})), [7, 4]),
        ("S", json!({"max_msgs_per_subject": 1}), nothing, [0, 0]),
        ("KV_b", json!({"max_msgs_per_subject": 2}), nothing, [0, 0]),
        (
            "KV_b",
            json!({"max_msgs_per_subject": 9}),
            |it, name| it.change(name, &json!({"max_msgs_per_subject": 2})),
            [0, 0],
        ),
        ("S", json!({"max_msgs": 20}), |it, name| _ = it.purge(name, r#"{"keep":1}"#), [0, 0]),
        ("S", json!({"max_msgs": 20}), |it, name| it.delete_message(name, 1), [0, 0]),
        (
            "S",
            json!({"max_msgs": 20, "allow_rollup_hdrs": true}),
            |it, _| _ = it.publish_with("s.a", &[("Nats-Rollup", "all")], ""),
            [0, 0],
        ),
    ];
    for (name, mut config, remove, expected) in cases {
        for storage in ["memory", "file"] {
            let mut server = TestServer::new();
            config["storage"] = storage.into();
            prepare(&mut server, name, config.clone());
            publish_pairs(&mut server, 5);
            remove(&mut server, name);
            assert_eq!(missed(&mut server, name), expected, "{config}");
        }
    }
}

#[test]
fn whole_blocks_that_a_limit_drops_are_counted_for_each_filter() {
    let mut server = TestServer::new();
    prepare(&mut server, "S", json!({"max_bytes": 120_000}));
    for number in 0..100 {
        server.publish(["s.a", "s.b"][number % 2], &"x".repeat(1_000));
    }
    let first = server.pull_one("S", "a");
    server.ack(&first);
    server.pull_one("S", "a");
    server.change("S", &json!({"max_msgs": 2}));
    assert_eq!(missed(&mut server, "S"), [98, 48]);
}

#[test]
fn the_initial_messages_of_last_per_subject_count_for_the_lag_and_as_missed() {
    both(|server, storage| {
        prepare(server, "S", json!({"storage": storage, "max_msgs": 6}));
        for subject in ["s.a", "s.b", "s.c", "s.b", "s.c", "s.d"] {
            server.publish(subject, "order");
            server.seconds(10);
        }
        let config = json!({"durable_name": "last", "filter_subject": "s.*",
            "ack_policy": "explicit", "deliver_policy": "last_per_subject"});
        server.consumer("S", config);
        let first = server.pull_one("S", "last");
        server.ack(&first);
        assert_eq!(server.consumer_info("S", "last")["lag_seconds"], 30);

        publish_pairs(server, 3);
        assert_eq!(server.consumer_info("S", "last")["num_missed"], 3);
    });
}

#[test]
fn the_problem_ends_with_an_acceptance_a_reset_or_after_three_days() {
    let names = |server: &mut TestServer| {
        let own = findings(server).into_iter().filter(|it| it.kind == Kind::MessagesMissed);
        own.map(|it| it.place.consumer).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>()
    };
    let mut server = TestServer::new();
    prepare(&mut server, "S", json!({"max_msgs": 1}));
    publish_pairs(&mut server, 1);
    server.restart();
    assert_eq!(names(&mut server), ["a", "all"]);

    server.change("S", &json!({"metadata": {"loss_accepted": "monday"}}));
    server.restart();
    assert_eq!((names(&mut server).len(), missed(&mut server, "S")), (0, [1, 1]));
    publish_pairs(&mut server, 1);
    assert_eq!((names(&mut server).len(), missed(&mut server, "S")), (2, [3, 2]));

    server.api("CONSUMER.RESET.S.a", json!({"seq": 1}));
    server.seconds(2);
    server.crash();
    assert_eq!(missed(&mut server, "S"), [3, 0]);
    assert_eq!(names(&mut server), ["all"]);
    server.down(Duration::from_secs(3 * 24 * 3600));
    assert_eq!((names(&mut server).len(), missed(&mut server, "S")), (0, [3, 0]));
}

#[test]
fn a_backup_has_the_latest_count() {
    let mut bench = Bench::new();
    bench.create("S", r#","max_msgs":1"#);
    bench.consumer("S", "c", "");
    (0..5).for_each(|_| drop(bench.request("S", "order")));
    let (_, archive) = bench.snapshot("S", "");
    let mut other = Bench::new();
    other.restore("S", r#"{"config":{"name":"S","max_msgs":1}}"#, &archive);
    let missed = |bench: &mut Bench| {
        let header = "NATS/1.0\r\nNats-Measures: true\r\n\r\n";
        bench.request_in("$G", "$JS.API.CONSUMER.INFO.S.c", header, "").remove(0)
    };
    assert!(missed(&mut other).contains(r#""num_missed":4,"#));
    other.request("S", "order");
    assert!(missed(&mut other).contains(r#""num_missed":5,"#));
}

/// The strict mode of the Python client refuses a field that the Go server does not send.
#[test]
fn only_a_request_with_the_header_gets_the_measures() {
    let mut server = TestServer::new();
    let stream = json!({"name": "S", "subjects": ["s"], "max_msgs": 1});
    let consumer =
        json!({"stream_name": "S", "config": {"durable_name": "c", "ack_policy": "explicit"}});
    server.stream(stream.clone());
    server.api("CONSUMER.CREATE.S.c", &consumer);
    server.publish_many("s", 2);
    let id = server.engine.hosted("$G", "S").expect("a stream");
    crate::shard::disk_use::measure_disk_use(
        &mut server.engine,
        &[id],
        |_| std::iter::empty(),
        server.now,
    );
    server.seconds(30);

    let measures_in = |reply: Value| {
        assert!(reply["error"].is_null(), "{reply}");
        let fields = ["lag_seconds", "num_missed", "last_missed", "disk_bytes"];
        fields.iter().filter(|field| reply.to_string().contains(**field)).count()
    };
    for (call, count) in
        [("STREAM.INFO.S", 1), ("STREAM.LIST", 1), ("CONSUMER.INFO.S.c", 3), ("CONSUMER.LIST.S", 3)]
    {
        assert_eq!(measures_in(server.measured(call)), count, "{call}");
        assert_eq!(measures_in(server.api(call, "")), 0, "{call}");
    }
    let new = json!({"stream_name": "S", "config": {"durable_name": "d"}});
    for (call, body) in [
        ("STREAM.CREATE.S", &stream),
        ("STREAM.UPDATE.S", &stream),
        ("CONSUMER.CREATE.S.c", &consumer),
        ("CONSUMER.CREATE.S.d", &new),
        ("CONSUMER.RESET.S.c", &json!({})),
    ] {
        assert_eq!(measures_in(server.api(call, body)), 0, "{call}");
    }
}

/// Runs random operations, and compares the counts and the lags with a model after each.
fn run(seed: u64) {
    let (mut random, mut server) = (Random::new(seed), TestServer::new());
    prepare(&mut server, "S", json!({"max_msgs": 12, "max_age": 60 * SECOND}));
    // For each consumer: the messages that it has not acknowledged, with their times.
    let mut open = [BTreeMap::new(), BTreeMap::new()];
    let mut expected = [0, 0];
    for step in 0..120 {
        let which = usize::from(random.below(2) == 1);
        let operation = random.below(20);
        match operation {
            0..=8 => {
                let sequence = server.publish(["s.b", "s.a"][which], "order");
                open[..=which].iter_mut().for_each(|it| _ = it.insert(sequence, server.now.wall));
            }
            9..=12 => {
                let got = server.pull("S", ["all", "a"][which], r#"{"batch":1,"no_wait":true}"#);
                if let Some(message) =
                    got.first().filter(|it| !it.reply.is_empty() && operation > 9)
                {
                    server.ack(message);
                    open[which].remove(&message.stream_sequence());
                }
            }
            13 => {
                if let Some(&sequence) = open[which].keys().next() {
                    server.delete_message("S", sequence);
                    open.iter_mut().for_each(|it| _ = it.remove(&sequence));
                }
            }
            14 => _ = server.purge("S", r#"{"keep":6}"#),
            15 => server.change("S", &json!({"max_msgs": 4 + random.below(12)})),
            16 => server.seconds(random.below(50)),
            17 => server.down(Duration::from_secs(random.below(50))),
            18 => {
                server.seconds(2);
                server.crash();
            }
            _ => server.restart(),
        }

        let first = server.state("S")["first_seq"].as_u64().expect("a sequence");
        for (which, name) in ["all", "a"].into_iter().enumerate() {
            let before = open[which].len();
            open[which].retain(|sequence, _| *sequence >= first);
            if operation != 14 {
                expected[which] += (before - open[which].len()) as u64;
            }
            let oldest = open[which].values().next();
            // A timestamp may be slightly ahead of the clock.
            let lags = [server.now.wall, server.now.wall.saturating_sub(MAX_LEAD)]
                .map(|now| oldest.map(|stored| now.saturating_since(*stored).as_secs()));
            // The first info after a restart may have to leave the read to a job.
            server.consumer_info("S", name);
            let shown = server.consumer_info("S", name)["lag_seconds"].as_u64();
            assert!(lags.contains(&shown), "seed {seed}, step {step}, {name}: {shown:?}, {lags:?}");
        }
        assert_eq!(
            missed(&mut server, "S"),
            expected,
            "seed {seed}, step {step}, operation {operation}"
        );
    }
}

#[test]
#[ignore = "long"]
fn the_count_and_the_lag_are_exact_across_restarts_and_power_losses() {
    (1..=20).for_each(run);
}

#[test]
fn the_lag_is_the_age_of_the_oldest_unacknowledged_message() {
    both(|server, storage| {
        let lags = |it: &mut TestServer| {
            ["all", "a"].map(|name| it.consumer_info("S", name)["lag_seconds"].as_u64())
        };
        prepare(server, "S", json!({"storage": storage}));
        assert_eq!(lags(server), [None, None]);
        for subject in ["s.b", "s.a", "s.a"] {
            server.publish(subject, "order");
            server.seconds(10);
        }
        let held = server.pull_one("S", "a");
        let later = server.pull_one("S", "a");
        assert_eq!(lags(server), [Some(30), Some(20)]);
        server.ack(&held);
        assert_eq!(lags(server), [Some(30), Some(10)]);
        server.ack(&later);
        server.delete_message("S", 1);
        assert_eq!(lags(server), [Some(20), None]);
    });
}

#[test]
#[ignore = "long"]
fn an_info_leaves_the_read_of_a_compressed_block_to_a_job() {
    let mut server = TestServer::new();
    prepare(&mut server, "S", json!({"compression": "s2", "max_bytes": 120_000}));
    for number in 0..100 {
        server.publish(if number == 40 { "s.a" } else { "s.b" }, &"x".repeat(1_000));
        server.seconds(1);
    }
    server.restart();
    // The caches expire meanwhile.
    server.seconds(600);
    assert_eq!(server.consumer_info("S", "a")["lag_seconds"], Value::Null);
    server.seconds(600);
    assert_eq!(server.consumer_info("S", "a")["lag_seconds"], 1_260);
}
