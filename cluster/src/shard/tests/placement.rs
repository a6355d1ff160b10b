//! The placement of streams with one replica.

use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

#[test]
fn a_stream_is_created_on_one_server_and_reachable_through_all_servers() {
    let mut cluster = TestCluster::new(3);
    let made = cluster.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s.>"]}"#);
    assert_eq!(made["did_create"], true);
    for server in 0..3 {
        let ack = cluster.ask(server, "s.a", "hello").expect("an acknowledgement");
        assert_eq!(ack, json!({ "stream": "S", "seq": server + 1 }));
        let info = cluster.api(server, "STREAM.INFO.S", "");
        assert_eq!(info["state"]["messages"], server + 1);
        let names = cluster.api(server, "STREAM.NAMES", "");
        assert_eq!(names["streams"], json!(["S"]));
        let list = cluster.api(server, "STREAM.LIST", "");
        assert_eq!(list["streams"][0]["config"]["name"], "S");
    }
    cluster.api(1, "STREAM.DELETE.S", "");
    assert_eq!(cluster.api(2, "STREAM.NAMES", "")["total"], 0);
    let gone = cluster.ask(0, "$JS.API.STREAM.INFO.S", "").expect("an answer");
    assert_eq!(gone["error"]["err_code"], 10059);
}

#[test]
fn consumers_are_placed_on_the_server_of_their_stream() {
    let mut cluster = TestCluster::new(3);
    cluster.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    for n in 0..3 {
        cluster.ask(n, "s", &format!("m{n}")).expect("an acknowledgement");
    }
    let requested = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    let made = cluster.api(1, "CONSUMER.DURABLE.CREATE.S.c", requested);
    assert_eq!(made["num_pending"], 3);
    for server in 0..3 {
        let inbox = cluster.subscribe(server, "next");
        cluster.publish(server, "$JS.API.CONSUMER.MSG.NEXT.S.c", "next", "", "1");
        cluster.run_for(Duration::from_millis(100));
        let got = cluster.take(inbox);
        assert_eq!(got[0].payload, format!("m{server}"));
        let confirmed = String::from_utf8_lossy(&got[0].reply).into_owned();
        cluster.ask(server, &confirmed, "+ACK").expect("a confirmation");
    }
    let info = cluster.api(2, "CONSUMER.INFO.S.c", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 3);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    assert_eq!(cluster.api(1, "CONSUMER.LIST.S", "")["consumers"][0]["name"], "c");
    cluster.api(1, "CONSUMER.DELETE.S.c", "");
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
    let info = cluster.api(0, "INFO", "");
    assert_eq!((&info["streams"], &info["consumers"]), (&json!(1), &json!(0)));
}

/// The server that has the only copy was down.
#[test]
#[ignore = "long"]
fn streams_are_recovered_after_all_servers_crash() {
    let mut cluster = TestCluster::new(3);
    for n in 0..6 {
        cluster.api(
            n % 3,
            &format!("STREAM.CREATE.S{n}"),
            &format!(r#"{{"name":"S{n}","subjects":["s{n}"]}}"#),
        );
        cluster.ask(0, &format!("s{n}"), "kept").expect("an acknowledgement");
    }
    let hosts = |cluster: &mut TestCluster| {
        let count = |cluster: &mut TestCluster, server| {
            (0..6)
                .filter(|n| cluster.member(server).engine().hosted("A", &format!("S{n}")).is_some())
                .count()
        };
        (0..3).map(|server| count(cluster, server)).collect::<Vec<_>>()
    };
    assert_eq!(hosts(&mut cluster), [2, 2, 2], "they are spread");
    (0..3).for_each(|server| cluster.kill(server, true));
    (0..3).for_each(|server| cluster.start(server));
    cluster.wait_until("a meta leader", |cluster| cluster.meta_leader().is_some());
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(hosts(&mut cluster), [2, 2, 2]);
    for n in 0..6 {
        assert_eq!(cluster.api(n % 3, &format!("STREAM.INFO.S{n}"), "")["state"]["messages"], 1);
    }
}

#[test]
fn an_invalid_request_gets_exactly_one_error_reply() {
    let mut cluster = TestCluster::new(3);
    cluster.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    for (subject, body, code) in [
        ("STREAM.CREATE.T", r#"{"name":"T","subjects":["s"]}"#, 10065),
        ("STREAM.CREATE.S", r#"{"name":"S","subjects":["t"]}"#, 10058),
        ("STREAM.CREATE.T", r#"{"name":"T","subjects":["t"],"num_replicas":5}"#, 10005),
        ("STREAM.UPDATE.T", r#"{"name":"T"}"#, 10059),
        ("STREAM.DELETE.T", "", 10059),
        ("STREAM.CREATE.T", "{", 10025),
        ("CONSUMER.CREATE.T", r#"{"stream_name":"T","config":{}}"#, 10059),
        ("CONSUMER.INFO.S.c", "", 10014),
    ] {
        let inbox = cluster.subscribe(1, "inbox");
        cluster.publish(1, &format!("$JS.API.{subject}"), "inbox", "", body);
        cluster.run_for(Duration::from_secs(1));
        let responses = cluster.take(inbox);
        assert_eq!(responses.len(), 1, "{subject} {body}");
        let response: serde_json::Value =
            serde_json::from_slice(&responses[0].payload).expect("JSON");
        assert_eq!(response["error"]["err_code"], code, "{subject} {body}: {response}");
    }
}
