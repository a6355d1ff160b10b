//! The limits on the work that one account can cause on the meta leader (docs/limits.md).

use super::operator::{assert_has, assert_refused, durable};
use super::script::error_code;
use super::test_cluster::TestCluster;
use serde_json::{Value, json};

#[test]
fn large_requests_are_limited_in_size_and_rate() {
    let mut cluster = TestCluster::new(3);
    let request = |bytes| json!({ "name": "S", "description": "d".repeat(bytes) });
    assert_refused(
        &cluster.call("STREAM.CREATE.S", request(600_000)),
        10003,
        "request is too long",
    );
    let mut burst = vec![("STREAM.CREATE.S".to_owned(), request(450_000)); 12];
    burst.push(("INFO".to_owned(), Value::Null));
    assert_eq!(cluster.call_at_once(&burst), [&[0][..], &[10052; 9], &[10167; 3]].concat());
    assert_eq!(error_code(&cluster.call("STREAM.CREATE.S", request(450_000))), 10052);
}

#[test]
#[ignore = "long"]
fn large_configurations_are_listed_in_short_pages() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    for n in 0..6 {
        cluster.add_consumer(durable(
            &format!("c{n}"),
            json!({ "metadata": { "a": "a".repeat(120_000) } }),
        ));
    }
    let first = cluster.call("CONSUMER.LIST.S", Value::Null);
    assert_eq!(first["consumers"].as_array().map(Vec::len), Some(5));
    assert_has!(first, { "total": 6, "limit": 5, "missing": null });
    assert_eq!(
        cluster.call("CONSUMER.LIST.S", json!({ "offset": 5 }))["consumers"][0]["name"],
        "c5"
    );
}

#[test]
#[ignore = "long"]
fn replies_with_large_configurations_are_limited_in_rate() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.add_consumer(json!({ "metadata": { "a": "a".repeat(120_000) } }));
    // Each of the three servers admits 4 MB at once. A small reply is never refused.
    let mut burst = vec![("CONSUMER.INFO.S.c".to_owned(), Value::Null); 120];
    burst.push(("STREAM.INFO.S".to_owned(), Value::Null));
    assert_eq!(cluster.call_at_once(&burst), [&[0; 3 * 34 + 1][..], &[10167; 3 * 6]].concat());
    cluster.seconds(1);
    assert_eq!(error_code(&cluster.call("CONSUMER.INFO.S.c", Value::Null)), 0);
}

#[test]
#[ignore = "long"]
fn concurrent_stream_list_requests_are_limited_per_account() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.meta_leader().expect("a meta leader");
    cluster.make_leader("S", (leader + 1) % 3);
    let codes = cluster.call_at_once(&vec![("STREAM.LIST".to_owned(), Value::Null); 600]);
    assert_eq!((codes[255], codes[599]), (0, 10167));
    cluster.call_ok("STREAM.LIST", Value::Null);
}
