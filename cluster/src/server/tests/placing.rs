//! Streams with one replica, somewhere in the cluster.

use super::net::Net;
use serde_json::json;
use std::time::Duration;

#[test]
fn a_stream_is_made_on_one_server_and_found_from_all() {
    let mut net = Net::new(3);
    let made = net.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s.>"]}"#);
    assert_eq!(made["did_create"], true);
    for server in 0..3 {
        let ack = net.ask(server, "s.a", "hello").expect("an acknowledgement");
        assert_eq!(ack, json!({ "stream": "S", "seq": server + 1 }));
        let info = net.api(server, "STREAM.INFO.S", "");
        assert_eq!(info["state"]["messages"], server + 1);
        let names = net.api(server, "STREAM.NAMES", "");
        assert_eq!(names["streams"], json!(["S"]));
        let list = net.api(server, "STREAM.LIST", "");
        assert_eq!(list["streams"][0]["config"]["name"], "S");
    }
    net.api(1, "STREAM.DELETE.S", "");
    assert_eq!(net.api(2, "STREAM.NAMES", "")["total"], 0);
    let gone = net.ask(0, "$JS.API.STREAM.INFO.S", "").expect("an answer");
    assert_eq!(gone["error"]["err_code"], 10059);
}

#[test]
fn consumers_are_where_their_stream_is() {
    let mut net = Net::new(3);
    net.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    for n in 0..3 {
        net.ask(n, "s", &format!("m{n}")).expect("an acknowledgement");
    }
    let asked = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    let made = net.api(1, "CONSUMER.DURABLE.CREATE.S.c", asked);
    assert_eq!(made["num_pending"], 3);
    for server in 0..3 {
        let inbox = net.subscribe(server, "next");
        net.publish(server, "$JS.API.CONSUMER.MSG.NEXT.S.c", "next", "", "1");
        net.run_for(Duration::from_millis(100));
        let got = net.take(inbox);
        assert_eq!(got[0].payload, format!("m{server}"));
        let confirmed = String::from_utf8_lossy(&got[0].reply).into_owned();
        net.ask(server, &confirmed, "+ACK").expect("a confirmation");
    }
    let info = net.api(2, "CONSUMER.INFO.S.c", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 3);
    assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    assert_eq!(net.api(1, "CONSUMER.LIST.S", "")["consumers"][0]["name"], "c");
    net.api(1, "CONSUMER.DELETE.S.c", "");
    assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
    let info = net.api(0, "INFO", "");
    assert_eq!((&info["streams"], &info["consumers"]), (&json!(1), &json!(0)));
}

/// The server that has the only copy was away.
#[test]
fn streams_are_there_again_after_a_crash_of_everything() {
    let mut net = Net::new(3);
    for n in 0..6 {
        net.api(
            n % 3,
            &format!("STREAM.CREATE.S{n}"),
            &format!(r#"{{"name":"S{n}","subjects":["s{n}"]}}"#),
        );
        net.ask(0, &format!("s{n}"), "kept").expect("an acknowledgement");
    }
    let hosts = |net: &mut Net| {
        let count = |net: &mut Net, server| {
            (0..6).filter(|n| net.member(server).hosted("A", &format!("S{n}")).is_some()).count()
        };
        (0..3).map(|server| count(net, server)).collect::<Vec<_>>()
    };
    assert_eq!(hosts(&mut net), [2, 2, 2], "they are spread");
    (0..3).for_each(|server| net.kill(server, true));
    (0..3).for_each(|server| net.start(server));
    net.wait_until("a meta leader", |net| net.meta_leader().is_some());
    net.run_for(Duration::from_secs(1));
    assert_eq!(hosts(&mut net), [2, 2, 2]);
    for n in 0..6 {
        assert_eq!(net.api(n % 3, &format!("STREAM.INFO.S{n}"), "")["state"]["messages"], 1);
    }
}

#[test]
fn the_cluster_goes_on_without_its_leader() {
    let mut net = Net::new(3);
    let leader = net.meta_leader().expect("a leader");
    let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
    net.kill(leader, false);
    net.wait_until("another leader", |net| net.meta_leader().is_some_and(|new| new != leader));
    // Until then, the only replica could be placed on the server that is gone.
    net.wait_until("the loss is noticed", |net| {
        let meta = net.meta_of(net.meta_leader().expect("a leader"));
        !meta.nodes.is_online(crate::meta::nodes::peer_id(&format!("s{leader}")))
    });
    net.api(other, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    net.start(leader);
    net.run_for(Duration::from_secs(15));
    assert_eq!(net.api(leader, "STREAM.NAMES", "")["streams"], json!(["S"]));
    net.api(third, "STREAM.DELETE.S", "");
}

#[test]
fn what_is_wrong_with_a_request_is_told_once() {
    let mut net = Net::new(3);
    net.api(0, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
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
        let inbox = net.subscribe(1, "inbox");
        net.publish(1, &format!("$JS.API.{subject}"), "inbox", "", body);
        net.run_for(Duration::from_secs(1));
        let answers = net.take(inbox);
        assert_eq!(answers.len(), 1, "{subject} {body}");
        let answer: serde_json::Value = serde_json::from_slice(&answers[0].payload).expect("JSON");
        assert_eq!(answer["error"]["err_code"], code, "{subject} {body}: {answer}");
    }
}
