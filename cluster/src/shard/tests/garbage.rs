//! Sends garbage to the cluster's API, and to every subject on which servers listen to each other.

use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use bytes::Bytes;
use cluster_raft::types::EntryKind;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::time::Duration;

/// A stream with a consumer that has acknowledged four of ten messages.
fn at_work(mut cluster: TestCluster) -> TestCluster {
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));
    cluster
}

fn assert_unharmed(cluster: &mut TestCluster) {
    for power in [false, true] {
        cluster.converge();
        assert_eq!(
            (cluster.content("S"), cluster.progress("S.c")),
            (numbers(0..10), vec![4, 4, 0])
        );
        cluster.restart_all(power);
    }
    cluster.add_stream(json!({ "name": "NEXT" }));
    cluster.fill(10..11);
    assert_eq!(cluster.consume("c", 10), numbers(4..11));
}

/// Returns payloads that are not valid messages in any of the protocols.
fn garbage() -> Vec<Bytes> {
    let mut random = Random::new(1);
    let mut all: Vec<Bytes> =
        ["", "{", "{}", "[]", "null", "0", "\"\"", r#"{"account":7}"#].map(Bytes::from).into();
    all.push("[".repeat(20_000).into());
    all.push(r#"{"a":"#.repeat(5_000).into());
    all.extend((0..20_u8).map(|first| Bytes::from([&[first][..], b"{}"].concat())));
    for length in [1, 7, 24, 25, 32, 41, 42, 43, 300] {
        all.push(vec![0xff; length].into());
        all.push((0..length).map(|_| random.next() as u8).collect());
    }
    all
}

/// Regression test: a leader proposed whatever arrived on the subject for forwarded proposals. All
/// members then stopped at that entry, even after a restart.
#[test]
#[ignore = "long"]
fn garbage_on_any_subject_of_the_system_account_changes_nothing() {
    let mut cluster = at_work(TestCluster::new(3));
    let mut subjects: Vec<String> =
        (0..3).flat_map(|server| cluster.subjects_of(server, true)).collect();
    subjects.sort();
    subjects.dedup();
    assert!(
        subjects.iter().filter(|subject| subject.starts_with("$NRG.P.")).count() == 3,
        "{subjects:?}"
    );
    for subject in subjects {
        for filler in ["1", "A.S"] {
            let subject = subject.replace('*', "1").replace('>', filler);
            for payload in garbage() {
                cluster.publish_as_system(0, &subject, "reply", &payload);
            }
        }
        cluster.run_for(Duration::from_millis(100));
    }
    assert_unharmed(&mut cluster);
}

/// The wire format has no checksums, so a message with a flipped bit may be accepted. This test
/// only checks for panics and hangs.
#[test]
fn damaged_copies_of_real_messages_between_servers_crash_no_server() {
    let seeds = jetstream_util::seeds::chosen(0..4);
    for seed in seeds {
        let (mut cluster, mut random) = (TestCluster::new(3), Random::new(seed));
        let tap = cluster.subscribe_as_system(0, ">");
        let mut cluster = at_work(cluster);
        for replicas in [1, 3] {
            cluster.edit("S", json!({ "num_replicas": replicas }));
        }
        cluster.api(0, "STREAM.LIST", "");
        cluster.pull("c", json!({ "batch": 100, "expires": SECOND }));
        cluster.api(0, "STREAM.PURGE.S", r#"{"keep":3}"#);
        cluster.seconds(1);
        let mut recorded = cluster.take_routed(tap);
        cluster.unsubscribe(tap);
        // Keep one message for each subject and payload length. Otherwise heartbeats and their
        // replies would make up most of the input.
        let mut seen = std::collections::BTreeSet::new();
        recorded.retain(|(to, message)| seen.insert((to.clone(), message.payload.len())));
        for _ in 0..600 {
            let (to, message) = &recorded[random.below(recorded.len() as u64) as usize];
            let mut payload = message.payload.to_vec();
            let at = random.below(payload.len() as u64 + 1) as usize;
            match random.below(4) {
                0 => payload.truncate(at),
                1 => payload.iter_mut().skip(at).take(8).for_each(|byte| *byte = 0xff),
                2 => payload.iter_mut().skip(at).take(8).for_each(|byte| *byte = 0),
                _ => payload
                    .iter_mut()
                    .skip(at)
                    .take(1)
                    .for_each(|byte| *byte ^= 1 << random.below(8)),
            }
            cluster.publish_as_system(0, to, &text(&message.reply), &payload);
            cluster.run_for(Duration::from_millis(20));
        }
        cluster.restart_all(true);
    }
}

#[test]
#[ignore = "long"]
fn an_entry_that_cannot_be_read_stops_its_group_and_shows_in_the_health_check() {
    for (asset, kind, entry) in [
        ("", EntryKind::Normal, ""),
        ("S", EntryKind::Normal, ""),
        ("S", EntryKind::Snapshot, "no snapshot"),
        ("S.c", EntryKind::Normal, ""),
    ] {
        let mut cluster = at_work(TestCluster::new(3));
        cluster.seconds(6);
        let leader = cluster.leading(asset);
        cluster.forge(asset, kind, vec![Bytes::from(entry)]);
        cluster.seconds(2);
        assert!(
            cluster.health_problem(leader).is_some_and(|why| why.contains("error")),
            "{asset}: {:?}",
            cluster.health_problem(leader)
        );
        assert!(cluster.log().contains("critical write error"));
    }
}

const CALLS: [&str; 28] = [
    "INFO",
    "STREAM.NAMES",
    "STREAM.LIST",
    "STREAM.CREATE.S",
    "STREAM.UPDATE.S",
    "STREAM.INFO.S",
    "STREAM.RESTORE.S",
    "STREAM.SNAPSHOT.S",
    "STREAM.MSG.GET.S",
    "STREAM.MSG.DELETE.S",
    "STREAM.PEER.REMOVE.S",
    "STREAM.PEER.EVACUATE.S",
    "STREAM.CANCEL_MOVE.S",
    "STREAM.LEADER.STEPDOWN.S",
    "CONSUMER.NAMES.S",
    "CONSUMER.LIST.S",
    "CONSUMER.CREATE.S.c",
    "CONSUMER.INFO.S.c",
    "CONSUMER.PAUSE.S.c",
    "CONSUMER.UNPIN.S.c",
    "CONSUMER.PEER.EVACUATE.S.c",
    "CONSUMER.LEADER.STEPDOWN.S.c",
    "META.LEADER.STEPDOWN",
    "META.RESCUE",
    "SERVER.REMOVE",
    "SERVER.EVACUATE",
    "ACCOUNT.STREAM.MOVE.A.S",
    "ACCOUNT.STREAM.CANCEL_MOVE.A.S",
];

#[test]
#[ignore = "long"]
fn garbage_for_any_call_of_the_api_changes_nothing() {
    let mut cluster = at_work(TestCluster::new(3));
    let mut bodies = garbage();
    for value in [
        json!(-1),
        json!(u64::MAX),
        json!(1e300),
        json!("\u{0}. *>"),
        json!([[]]),
        json!({ "tags": [""], "preferred": " " }),
    ] {
        let fields = [
            "peer",
            "peer_id",
            "placement",
            "server",
            "cluster",
            "tags",
            "offset",
            "quorum_needed",
            "config",
            "seq",
        ];
        bodies.extend(fields.map(|field| Bytes::from(json!({ field: value }).to_string())));
    }
    for call in CALLS.map(|call| format!("$JS.API.{call}")) {
        for body in &bodies {
            cluster.publish_bytes(1, &call, "reply", body.clone());
            cluster.publish_as_system(1, &call, "reply", body);
        }
        for header in [
            "x",
            "NATS/1.0\r\nNats-Request-Info: {\r\n\r\n",
            "NATS/1.0\r\nNats-Request-Info:",
            "NATS/1.0\r\nNats-Required-Api-Level: x\r\n\r\n",
        ] {
            cluster.publish(1, &call, "reply", header, "{");
        }
        cluster.converge();
    }
    assert_unharmed(&mut cluster);
}

/// The engine's `costing.rs` bounds the work of the code that the meta leader shares with a single
/// server.
#[test]
#[ignore = "long"]
fn huge_requests_get_one_reply_of_bounded_size_and_change_no_state() {
    let mut cluster = at_work(TestCluster::new(3));
    let many = |name: &str| -> Vec<String> { (0..15_000).map(|n| format!("{name}{n}")).collect() };
    let repeated = format!("NATS/1.0\r\n{}\r\n", "Nats-Request-Info: {}\r\n".repeat(9_000));
    let nested = format!(
        "NATS/1.0\r\n{}{}\r\n",
        "Nats-Request-".repeat(5_000),
        "Info: {}\r\n".repeat(5_000)
    );
    let consumer = json!({ "stream_name": "S", "config": { "filter_subjects": many("s.*."), "num_replicas": 5 } });
    let requests: [(&str, &str, Value); 8] = [
        ("INFO", &repeated, Value::Null),
        ("INFO", &nested, Value::Null),
        ("STREAM.CREATE.T", "", json!({ "name": "T", "placement": { "tags": many("tag") } })),
        (
            "STREAM.CREATE.T",
            "",
            json!({ "name": "T", "subjects": many("t.*."), "num_replicas": 5 }),
        ),
        ("STREAM.NAMES", "", json!({ "subject": "*.".repeat(100_000) + ">" })),
        ("STREAM.LEADER.STEPDOWN.S", "", json!({ "placement": { "tags": many("tag") } })),
        ("STREAM.PEER.REMOVE.S", "", json!({ "peer": "x".repeat(200_000) })),
        ("CONSUMER.CREATE.S", "", consumer),
    ];
    let inbox = cluster.subscribe(1, "reply");
    for (call, header, body) in requests {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        cluster.publish(1, &format!("$JS.API.{call}"), "reply", header, &body);
        cluster.seconds(1);
        let responses = cluster.take(inbox);
        assert_eq!(responses.len(), 1, "{call}");
        assert!(responses[0].payload.len() < 2 * body.len() + 2_000, "{call}");
    }
    assert_unharmed(&mut cluster);
}
