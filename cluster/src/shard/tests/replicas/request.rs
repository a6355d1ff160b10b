use crate::shard::tests::operator::{assert_has, assert_refused, durable, ephemeral};
use crate::shard::tests::script::error_code;
use crate::shard::tests::stream_api::advisories;
use crate::shard::tests::test_cluster::TestCluster;

use serde_json::{Value, json};

#[test]
fn account_info_is_answered_once_and_counts_the_requests_of_all_servers() {
    let mut cluster = TestCluster::new(3);
    for (name, replicas) in [("A", 1), ("B", 2), ("C", 3)] {
        cluster.add_stream(json!({ "name": name, "num_replicas": replicas }));
        assert_eq!(error_code(&cluster.try_consumer(name, ephemeral())), 0);
        assert_refused(&cluster.info(&format!("{name}.missing")), 10014, "");
    }
    assert_refused(&cluster.info("MISSING"), 10059, "");
    assert_eq!(cluster.call_at_once(&[("INFO".to_owned(), Value::Null)]), [0]);
    let info = cluster.call("INFO", Value::Null);
    assert_has!(info, { "streams": 3, "consumers": 3, "api": { "total": 11, "errors": 4 } });
    assert_refused(&cluster.call_as_system("INFO", Value::Null), 10039, "");
}

/// Regression test: after a "not found" error, nats-pure created a second consumer, and then
/// got every update twice.
#[test]
#[ignore = "long"]
fn a_consumer_is_offline_while_its_server_is_down() {
    for (policy, durable) in [("none", ""), ("none", "w"), ("all", "")] {
        let mut cluster = TestCluster::with_stream(json!({}));
        let config = json!({ "name": "w", "durable_name": durable, "ack_policy": policy, "num_replicas": 1 });
        cluster.add_consumer(config);
        let host = cluster.leader("S.w");
        cluster.kill(host, false);
        cluster.seconds(20);
        assert_refused(&cluster.info("S.w"), 10119, "");
    }
}

/// Regression test: deletions and purges had no audit advisory in a cluster.
#[test]
#[ignore = "long"]
fn each_request_is_audited_and_restarts_repeat_no_advisory() {
    let mut cluster = TestCluster::new(3);
    let inbox = cluster.subscribe(0, "$JS.EVENT.ADVISORY.>");
    let without_elections = |cluster: &mut TestCluster| {
        let mut kinds = advisories(cluster, inbox);
        kinds.retain(|kind| !kind.ends_with("LEADER_ELECTED"));
        kinds
    };
    cluster.add_stream(json!({}));
    cluster.add_stream(json!({ "name": "T", "num_replicas": 1 }));
    cluster.add_consumer(json!({}));
    cluster.add_consumer(durable("single", json!({ "num_replicas": 1 })));
    let created = ["CONSUMER.CREATED", "CONSUMER.CREATED", "STREAM.CREATED", "STREAM.CREATED"];
    assert_eq!(without_elections(&mut cluster), [["API"; 4], created].concat());
    for server in [0, 1, 2, 0, 1, 2] {
        cluster.kill(server, false);
        cluster.start(server);
        cluster.seconds(6);
    }
    assert_eq!(without_elections(&mut cluster), [""; 0]);
    cluster.fill(0..1);
    cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 1 }));
    cluster.call_ok("STREAM.PURGE.S", Value::Null);
    assert_eq!(without_elections(&mut cluster), ["API"; 2]);
    cluster.call_ok("CONSUMER.DELETE.S.single", Value::Null);
    assert_eq!(without_elections(&mut cluster), ["API", "CONSUMER.DELETED"]);
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    assert_eq!(without_elections(&mut cluster), ["API", "CONSUMER.DELETED", "STREAM.DELETED"]);
}
