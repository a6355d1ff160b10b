//! Log entries that an older server, a newer one or a defect has written.

use super::operator::{assert_has, assert_refused, durable};
use super::script::numbers;
use super::test_cluster::TestCluster;
use crate::meta::assignment::ProposedConfig;
use crate::meta::op::Op;
use jetstream_api::level::{API_LEVEL, REQUIRED_LEVEL};
use jetstream_api::metadata::Metadata;
use serde_json::{Value, json};

/// Replaces the metadata of the stream `S` or its consumer `S.c` in the meta group.
fn set_metadata(cluster: &mut TestCluster, asset: &str, metadata: Metadata) {
    let op = if asset == "S" {
        let mut stream = cluster.assignment("S");
        let mut config = stream.stream.config;
        config.metadata = metadata;
        stream.stream = ProposedConfig::new(config);
        Op::UpdateStream(stream)
    } else {
        let mut consumer =
            (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
        let mut config = consumer.consumer.config;
        config.metadata = metadata;
        consumer.consumer = ProposedConfig::new(config);
        Op::AssignConsumer(consumer)
    };
    cluster.propose_to_meta(&op);
    cluster.seconds(1);
}

/// Makes an asset require an API level. Returns the reason why the asset is then offline.
fn require_level(cluster: &mut TestCluster, asset: &str, level: u32) -> String {
    let mut metadata = Metadata::default();
    metadata.insert(REQUIRED_LEVEL, &level.to_string());
    set_metadata(cluster, asset, metadata);
    format!("unsupported - required API level: {level}, current API level: {API_LEVEL}")
}

/// Runs `check` before and after all servers restart from their snapshots. The servers must be
/// healthy, or a downgrade could not continue.
fn also_after_a_restart(cluster: &mut TestCluster, check: impl Fn(&mut TestCluster)) {
    for restarts in [false, true] {
        if restarts {
            cluster.compact_logs();
            cluster.restart_all(false);
        }
        check(cluster);
        assert_eq!([0, 1, 2].map(|server| cluster.health_problem(server)), [None, None, None]);
    }
}

#[test]
#[ignore = "long"]
fn assets_of_a_newer_api_level_are_offline_until_they_are_deleted() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.add_consumer(durable("other", json!({})));
    cluster.fill(0..2);
    for level in [98, 99] {
        let reason = require_level(&mut cluster, "S.c", level);
        also_after_a_restart(&mut cluster, |cluster| {
            assert_refused(&cluster.info("S.c"), 10195, &reason);
            assert_refused(&cluster.info("S"), 10194, "stopped - unsupported consumer \"c\"");
            assert_has!(cluster.call("CONSUMER.NAMES.S", Value::Null), { "consumers": ["c", "other"] });
            let list = cluster.call("CONSUMER.LIST.S", Value::Null);
            assert_has!(list, { "consumers": [], "missing": ["c", "other"], "offline": { "c": reason } });
        });
    }
    cluster.call_ok("CONSUMER.DELETE.S.c", Value::Null);
    cluster.settled("S.other");
    assert_eq!(cluster.consume("other", 2), numbers(0..2));

    for level in [98, 99] {
        let reason = require_level(&mut cluster, "S", level);
        also_after_a_restart(&mut cluster, |cluster| {
            assert_refused(&cluster.info("S"), 10194, &reason);
            assert_has!(cluster.call("STREAM.NAMES", Value::Null), { "streams": ["S"] });
            let list = cluster.call("STREAM.LIST", Value::Null);
            assert_has!(list, { "streams": [], "missing": ["S"], "offline": { "S": reason } });
        });
    }
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    assert!(cluster.assignments().snapshot().is_empty());
}

#[test]
fn a_configuration_with_an_unknown_field_is_unsupported_and_kept() {
    let assignment =
        r#"{"stream":"S","name":"c","consumer":{"unknown":true},"group":{"name":"G"}}"#;
    let mut compressed = minlz::Writer::new(vec![9]);
    std::io::Write::write_all(&mut compressed, assignment.as_bytes()).expect("written");
    std::io::Write::flush(&mut compressed).expect("written");
    let stream = b"\0{\"stream\":{\"unknown\":true},\"group\":{\"name\":\"G\"}}".to_vec();
    for entry in [stream, [&[1], assignment.as_bytes()].concat(), compressed.get_ref().clone()] {
        let op = Op::decode(&entry).expect("an operation");
        let reason = match &op {
            Op::AssignStream(stream) => stream.stream.unsupported(),
            Op::AssignConsumer(consumer) => consumer.consumer.unsupported(),
            _ => None,
        };
        assert_eq!(reason, Some("unsupported - config error: unknown field \"unknown\""));
        assert!(super::script::text(&op.encode()).contains(r#"{"unknown":true}"#));
    }
}

#[test]
fn missing_api_level_is_set_by_an_update_but_not_by_a_repeated_create() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    ["S", "S.c"]
        .into_iter()
        .for_each(|asset| set_metadata(&mut cluster, asset, Metadata::default()));
    let metadata = json!({ REQUIRED_LEVEL: "0", "_nats.ver": "2.15.0", "_nats.level": "5" });
    let stream =
        json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3, "metadata": metadata });
    let consumer = |action: &str| {
        let config = durable("c", json!({ "ack_policy": "explicit", "metadata": metadata }));
        json!({ "stream_name": "S", "config": config, "action": action })
    };
    for (call, request, level) in [
        ("STREAM.CREATE.S", stream.clone(), Value::Null),
        ("STREAM.UPDATE.S", stream, json!("0")),
        ("CONSUMER.CREATE.S.c", consumer("create"), Value::Null),
        ("CONSUMER.CREATE.S.c", consumer("update"), json!("0")),
    ] {
        assert_eq!(
            cluster.call_ok(call, request)["config"]["metadata"][REQUIRED_LEVEL],
            level,
            "{call}"
        );
    }
}

/// Commits the assignment of `S` or `S.c` again, with one more field in its configuration.
fn commit_with_field(cluster: &mut TestCluster, asset: &str, field: &str, value: Value) {
    let (op, config) = match asset {
        "S" => (Op::UpdateStream(cluster.assignment("S")), "stream"),
        _ => {
            let consumer = cluster.assignments().consumer("A", "S", "c").expect("a consumer");
            (Op::AssignConsumer((**consumer).clone()), "consumer")
        }
    };
    let entry = op.encode();
    let mut json: Value = serde_json::from_slice(&entry[1..]).expect("JSON");
    json[config][field] = value;
    cluster.propose_bytes("", &[&entry[..1], json.to_string().as_bytes()].concat());
    cluster.seconds(1);
}

#[test]
#[ignore = "long"]
fn an_unreadable_configuration_takes_only_its_asset_offline() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.add_stream(json!({ "name": "T" }));
    for (asset, field, code, delete) in [
        ("S.c", "pause_until", 10195, "CONSUMER.DELETE.S.c"),
        ("S", "max_msgs", 10194, "STREAM.DELETE.S"),
    ] {
        commit_with_field(&mut cluster, asset, field, "nonsense".into());
        also_after_a_restart(&mut cluster, |cluster| {
            assert_eq!(cluster.info(asset)["error"]["err_code"], code);
            assert!(cluster.send("T", "", "other streams go on")["seq"].as_u64() > Some(0));
        });
        cluster.call_ok(delete, Value::Null);
        cluster.seconds(5);
    }
    assert_has!(cluster.call("STREAM.NAMES", Value::Null), { "streams": ["T"] });
}

/// A Go leader proposes such assignments when it cannot encode a date in the configuration.
#[test]
#[ignore = "long"]
fn an_assignment_without_a_configuration_stops_no_other_asset() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let consumer = (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    for (op, config) in [
        (Op::UpdateStream(cluster.assignment("S")), "stream"),
        (Op::AssignConsumer(consumer), "consumer"),
    ] {
        let entry = op.encode();
        let mut json: Value = serde_json::from_slice(&entry[1..]).expect("JSON");
        json.as_object_mut().expect("an object").remove(config);
        cluster.propose_bytes("", &[&entry[..1], json.to_string().as_bytes()].concat());
        cluster.seconds(1);
    }
    also_after_a_restart(&mut cluster, |cluster| {
        assert_eq!(cluster.info("S.c")["error"]["err_code"], 10195);
        cluster.add_stream(json!({ "name": "T", "subjects": ["t"] }));
        assert!(cluster.send("t", "", "other streams go on")["seq"].as_u64() > Some(0));
        assert_has!(cluster.call("STREAM.NAMES", Value::Null), { "streams": ["S", "T"] });
    });
}

#[test]
#[ignore = "long"]
fn committed_entries_with_a_date_or_sequence_out_of_range_are_applied() {
    use crate::entries::stream::{Purge, PurgeRequest, StreamOp};
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..2);
    commit_with_field(&mut cluster, "S.c", "pause_until", "10000-01-01T04:59:59Z".into());
    let request = Some(PurgeRequest { sequence: 1 << 62, ..PurgeRequest::default() });
    let purge = StreamOp::Purge(Purge { last: 2, request, ..Purge::default() });
    for op in [purge, StreamOp::Gap { first: 3, count: 1 << 62 }] {
        cluster.propose_bytes("S", &op.encode().expect("an entry"));
    }
    cluster.seconds(1);
    also_after_a_restart(&mut cluster, |cluster| {
        cluster.settled("S.c");
        assert_has!(cluster.info("S.c"), { "paused": true });
        assert_has!(cluster.info("S"), { "state": { "messages": 0, "last_seq": 2 } });
    });
}

#[test]
#[ignore = "long"]
fn an_empty_stream_that_has_exhausted_its_sequences_can_be_scaled_up() {
    use jetstream_api::types::MAX_SEQUENCE;
    for storage in ["file", "memory"] {
        let mut cluster =
            TestCluster::with_stream(json!({ "num_replicas": 1, "storage": storage }));
        cluster.call_ok("STREAM.PURGE.S", json!({ "seq": MAX_SEQUENCE }));
        assert_has!(cluster.send("s.a", "", "last"), { "seq": MAX_SEQUENCE });
        cluster.call_ok("STREAM.PURGE.S", Value::Null);
        assert!(cluster.try_update("S", json!({ "num_replicas": 3 }))["error"].is_null());
        cluster.settled("S");
        assert_eq!([0, 1, 2].map(|server| cluster.health_problem(server)), [None, None, None]);
    }
}
