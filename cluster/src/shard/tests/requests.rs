//! The API in a cluster: what the meta leader accepts and refuses, also while earlier requests are
//! in flight.

use super::script::{SECOND, error_code, numbers, text};
use super::test_cluster::TestCluster;
use crate::meta::placement::Rules;
use cluster_replication::settings::Settings;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) fn consumer(name: &str, mut config: Value) -> Value {
    (config["durable_name"], config["ack_policy"]) = (json!(name), json!("explicit"));
    json!({ "stream_name": "S", "config": config })
}

/// Sends requests at the same moment, each through a different server than the previous request.
/// Returns the replies in order, with null for a missing reply.
pub(crate) fn at_once(cluster: &mut TestCluster, requests: &[(String, Value)]) -> Vec<Value> {
    let prefix = format!("at.{}", cluster.now.nanos());
    let running: Vec<usize> =
        (0..cluster.servers()).filter(|server| cluster.runs(*server)).collect();
    let inbox = cluster.subscribe(running[0], &format!("{prefix}.*"));
    for (n, (call, body)) in requests.iter().enumerate() {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        cluster.publish(
            running[n % running.len()],
            &format!("$JS.API.{call}"),
            &format!("{prefix}.{n}"),
            "",
            &body,
        );
    }
    cluster.seconds(2);
    let mut responses = vec![Value::Null; requests.len()];
    for (to, response) in cluster.take_routed(inbox) {
        let n: usize = to[prefix.len() + 1..].parse().expect("a number");
        assert!(responses[n].is_null(), "{:?} is answered twice", requests[n]);
        responses[n] = serde_json::from_slice(&response.payload).expect("JSON");
    }
    responses
}

#[test]
fn stream_names_are_null_only_if_no_stream_matches() {
    let mut cluster = TestCluster::with_stream(json!({}));
    assert_eq!(cluster.call_ok("STREAM.NAMES", json!({ "offset": 1 }))["streams"], json!([]));
    assert!(cluster.call_ok("STREAM.NAMES", json!({ "subject": "other" }))["streams"].is_null());
}

#[test]
fn a_negative_offset_returns_the_first_page() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    for (call, body, list) in [
        ("STREAM.NAMES", json!({ "offset": -1 }), "/streams/0"),
        ("STREAM.LIST", json!({ "offset": -1 }), "/streams/0"),
        ("STREAM.INFO.S", json!({ "offset": -1, "subjects_filter": ">" }), "/state/subjects/s.a"),
        ("CONSUMER.NAMES.S", json!({ "offset": -1 }), "/consumers/0"),
        ("CONSUMER.LIST.S", json!({ "offset": -1 }), "/consumers/0"),
    ] {
        let page = cluster.call(call, body.clone());
        assert!(
            page["offset"] == 0 && page["total"] == 1 && page.pointer(list).is_some(),
            "{page}"
        );
    }
}

#[test]
#[ignore = "long"]
fn many_clients_that_create_the_same_asset_at_once_get_one_group() {
    let mut cluster = TestCluster::new(3);
    cluster.transit().delay = Duration::from_millis(5);
    let stream = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3 });
    for request in [
        ("STREAM.CREATE.S".to_owned(), stream),
        ("CONSUMER.CREATE.S.c".to_owned(), consumer("c", json!({}))),
    ] {
        let responses = at_once(&mut cluster, &vec![request; 30]);
        let facts = |response: &Value| {
            (response["created"].clone(), response["cluster"]["raft_group"].clone())
        };
        assert!(responses[0]["created"].is_string(), "{}", responses[0]);
        assert!(
            responses.iter().all(|response| facts(response) == facts(&responses[0])),
            "{responses:?}"
        );
    }
    // Force a catch-up, to check that all replicas also agree on the subject for catch-ups.
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.start(away);
    assert_eq!(cluster.content("S"), numbers(0..10));
    let groups = vec![cluster.assigned("S.c").name, cluster.assigned("S").name];
    assert!((0..3).all(|server| cluster.stored_logs(server) == groups));
}

#[test]
fn max_ha_assets_is_enforced_for_concurrent_create_requests() {
    let rules = Rules { max_ha_assets: 2, ..Rules::default() };
    let mut cluster = TestCluster::with(3, Settings { rules, ..Settings::default() }, 0);
    cluster.transit().delay = Duration::from_millis(5);
    let create =
        |n| (format!("STREAM.CREATE.T{n}"), json!({ "name": format!("T{n}"), "num_replicas": 3 }));
    let mut codes: Vec<u64> =
        at_once(&mut cluster, &[0, 1, 2, 3, 4].map(create)).iter().map(error_code).collect();
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 10005, 10005, 10005]);
}

#[test]
#[ignore = "long"]
fn a_new_stream_is_ready_without_an_election_timeout_and_answers_info_requests_meanwhile() {
    let mut cluster = TestCluster::new(3);
    cluster.transit().delay = Duration::from_millis(4);
    let (created, infos) = (cluster.subscribe(0, "created"), cluster.subscribe(1, "info"));
    cluster.publish(
        0,
        "$JS.API.STREAM.CREATE.S",
        "created",
        "",
        r#"{"name":"S","num_replicas":3}"#,
    );
    cluster.wait_until("the assignment", |cluster| {
        (0..3).all(|at| cluster.running(at).engine().hosted("A", "S").is_some())
    });
    for _ in 0..10 {
        cluster.publish(1, "$JS.API.STREAM.INFO.S", "info", "", "");
        cluster.run_for(Duration::from_millis(10));
    }
    assert_eq!(cluster.take(created).len(), 1);
    cluster.seconds(3);
    let infos = cluster.take_json(infos);
    assert!(
        infos.len() == 10 && infos.iter().all(|info| info["cluster"]["leader"].is_string()),
        "{infos:?}"
    );
}

#[test]
fn pull_requests_end_when_their_consumer_or_stream_is_deleted() {
    let mut cluster = TestCluster::with_stream(json!({}));
    ["c", "d"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
    for (name, call) in [("c", "CONSUMER.DELETE.S.c"), ("d", "STREAM.DELETE.S")] {
        let inbox = cluster.pull(name, json!({ "batch": 1, "expires": 60 * SECOND }));
        cluster.seconds(1);
        cluster.api(0, call, "");
        let statuses: Vec<String> =
            cluster.take(inbox).iter().map(|status| text(&status.header)).collect();
        assert!(
            statuses.len() == 1 && statuses[0].starts_with("NATS/1.0 409 Consumer Deleted"),
            "{statuses:?}"
        );
    }
}

#[test]
fn direct_gets_can_be_allowed_later() {
    let mut cluster =
        TestCluster::with_stream(json!({ "max_msgs_per_subject": 1, "discard": "new" }));
    cluster.send("s.key", "", "7");
    assert!((0..3).all(|server| {
        !cluster.subjects_of(server, false).iter().any(|subject| subject.contains("DIRECT"))
    }));
    cluster.edit("S", json!({ "allow_direct": true }));
    assert!((0..6).all(|n| cluster.ask(n % 3, "$JS.API.DIRECT.GET.S.s.key", "") == Some(json!(7))));
}
