//! What monitoring, events and the log say of MQTT clients.

use super::start;
use support::mqtt_wire::{Device, Hello};

#[test]
fn clients_are_shown_with_their_ids() {
    let server = start("ack_wait: 10s", "http: \"127.0.0.1:-1\"");
    let mut device = Device::connect(&server, &Hello::clean("thermometer"));
    device.subscribe(&[("a/#", 0)]);
    let connz = server.monitor("/connz?subs=1&mqtt_client=thermometer");
    let shown = &connz["connections"][0];
    assert_eq!((&shown["type"], &shown["kind"]), (&"mqtt".into(), &"Client".into()));
    assert_eq!(shown["mqtt_client"], "thermometer");
    let mut subjects: Vec<&str> =
        shown["subscriptions_list"].as_array().unwrap().iter().filter_map(|s| s.as_str()).collect();
    subjects.sort_unstable();
    assert_eq!(subjects, ["a", "a.>"]);
    assert_eq!(server.monitor("/connz?mqtt_client=other")["connections"], serde_json::json!([]));
    assert_eq!(server.monitor("/varz")["mqtt"]["ack_wait"], 10_000_000_000_u64);
    let _other = server.client("");
    let metrics = server.monitor_text("/metrics");
    let connected = metrics.lines().find(|it| it.starts_with("gnatsd_mqtt_sessions_connected{"));
    assert!(connected.is_some_and(|line| line.ends_with("} 1")), "{connected:?}");
}

#[test]
fn events_and_log_lines_name_the_client_id() {
    let server = start(
        "",
        r#"accounts { $SYS { users: [{ user: sys, password: p }] }
            A { jetstream: enabled, users: [{ user: a, password: p }] } }
            debug: true, trace: true"#,
    );
    let mut events = server.client(r#""user":"sys","pass":"p""#);
    events.send("SUB $SYS.ACCOUNT.A.* 1\r\nSUB $SYS.SERVER.*.CLIENT.AUTH.ERR 2\r\n");
    events.sync();
    let mut device = Device::connect(&server, &Hello::clean("thermo meter").user("a", "p"));
    let (_, event) = events.message();
    let event = String::from_utf8(event).unwrap();
    assert!(event.contains(r#""client_type":"mqtt","client_id":"thermo meter""#), "{event}");
    device.publish("t", 1, false, "hello");
    let mut next_event = |subject: &str, client: &str| {
        let (line, event) = events.message();
        assert!(line.contains(subject), "{line}");
        let event: serde_json::Value = serde_json::from_slice(&event).expect("JSON");
        assert_eq!(event["client"]["client_id"], client, "{event}");
    };
    Device::connect(&server, &Hello::clean("short").user("a", "p")).leave();
    next_event(".CONNECT ", "short");
    next_event(".DISCONNECT ", "short");
    assert_eq!(Device::open(&server).hello(&Hello::clean("stranger").user("a", "x")), 5);
    next_event(".AUTH.ERR ", "stranger");
    for line in [
        "- \"thermo meter\" - <<- [CONNECT clientID=thermo meter clean username=a password=****]",
        "->> [CONNACK sp=false rc=0]",
        "<<- [PUBLISH t dup=false QoS=1 retain=false size=5 pi=1]",
        "<<- MSG_PAYLOAD: [\"hello\"]",
        "->> [PUBACK pi=1]",
    ] {
        server.wait_for_log(line);
    }
}

#[test]
fn a_reload_changes_max_ack_pending_for_connected_clients() {
    let server = start("max_ack_pending: 1", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("a", 1), ("b", 1)]);
    server.reload(&super::config("max_ack_pending: 10", "")).unwrap();
    server.wait_for_log("Reloaded: MQTT max_ack_pending = 10");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("a", 1, false, "a");
    publisher.publish("b", 1, false, "b");
    assert_eq!((device.message().payload, device.message().payload), ("a".into(), "b".into()));
    let refused = server.reload(&super::config("reject_qos2_publish: true", "")).unwrap_err();
    assert!(refused.contains("config reload not supported for MQTT"), "{refused}");
}
