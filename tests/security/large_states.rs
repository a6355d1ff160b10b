//! Large requests on a large state: a tenant creates many long subscriptions, and sends requests
//! that visit all of them. The responses are bounded, and another account is still served.

use serde_json::{Value, json};
use support::mqtt_wire::{Device, Hello};
use support::{Server, Wire};

const ACCOUNTS: &str = "accounts {
    A { users: [{user: tenant, password: x}] }
    B { users: [{user: bystander, password: x}] }
}";

/// Logs in with a subscription to `inbox`.
fn connect(server: &Server, user: &str, name: &str) -> Wire {
    let options = format!(r#""user":"{user}","pass":"x","headers":true,"name":"{name}""#);
    let mut wire = server.client(&options);
    wire.send("SUB inbox inbox\r\n");
    wire
}

/// A text that fits into a control line, and takes 18,000 bytes in JSON.
fn long_text() -> String {
    "<".repeat(3_000)
}

/// A connection of the tenant with a long name, and `count` subscriptions to `subject`.
fn subscriber(server: &Server, subject: &str, count: usize) -> Wire {
    let mut wire = connect(server, "tenant", &long_text());
    wire.send("UNSUB inbox\r\n");
    for sid in 0..count {
        wire.send(format!("SUB {subject} {sid}\r\n"));
    }
    wire.expect_nothing();
    wire
}

fn request(wire: &mut Wire, subject: &str, body: &Value) -> Value {
    let body = body.to_string();
    wire.send(format!("PUB {subject} inbox {}\r\n{body}\r\n", body.len()));
    serde_json::from_slice(&wire.message().1).expect("JSON")
}

fn assert_bystander_is_served(server: &Server) {
    let mut bystander = connect(server, "bystander", "");
    assert_eq!(request(&mut bystander, "$SYS.REQ.USER.INFO", &json!({}))["data"]["account"], "B");
}

#[test]
fn a_truncated_trace_reports_the_number_of_omitted_events() {
    let server = Server::start(ACCOUNTS);
    let _subscriber = subscriber(&server, "s", 1_000);
    let mut tenant = connect(&server, "tenant", "");

    let header = "NATS/1.0\r\nNats-Trace-Dest: inbox\r\nNats-Trace-Only: true\r\n\r\n";
    tenant.send(format!("HPUB s {0} {0}\r\n{header}\r\n", header.len()));
    let (_, body) = tenant.message();
    assert!(body.len() < 300_000, "{} bytes", body.len());

    let trace: Value = serde_json::from_slice(&body).expect("JSON");
    let shown = trace["events"].as_array().expect("events").len();
    assert_eq!(trace["omitted_events"], 1_001 - shown);
    assert_bystander_is_served(&server);
}

#[test]
fn an_mqtt_client_with_overlapping_filters_gets_one_copy_if_the_header_is_huge() {
    let server = Server::start(
        "server_name: s\njetstream { store_dir: store }\nmqtt { listen: \"127.0.0.1:-1\" }",
    );
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("a/b", 0), ("a/+", 0), ("+/b", 0)]);
    // Use an UNSUBSCRIBE as a barrier. Once it is answered, the SUBSCRIBE above no longer holds
    // back live messages.
    device.unsubscribe(&["other"]);

    let mut publisher = server.client(r#""headers":true"#);
    for (fields, copies) in [(50_000, 1), (100, 3)] {
        let header = format!("NATS/1.0\r\n{}\r\n", "k: v\r\n".repeat(fields));
        publisher.send(format!("HPUB a.b {0} {0}\r\n{header}\r\n", header.len()));
        publisher.expect_nothing();
        assert_eq!(device.drain().len(), copies);
    }
}

const CONNZ: &str = "$SYS.REQ.ACCOUNT.PING.CONNZ";

#[test]
fn connz_refuses_an_overlong_filter_subject() {
    let server = Server::start(ACCOUNTS);
    let _subscriber = subscriber(&server, "s", 1_000);
    let mut tenant = connect(&server, "tenant", "");

    for part in ["aa", "a.", "*."] {
        let body = json!({"filter_subject": part.repeat(100_000) + "z"});
        let reply = request(&mut tenant, CONNZ, &body);
        assert_eq!(reply["error"]["description"], "subject is longer than 1024 bytes");
    }
    let reply = request(&mut tenant, CONNZ, &json!({"filter_subject": "s"}));
    assert_eq!(reply["data"]["num_connections"], 1);
}

#[test]
#[ignore = "long"]
fn connz_pages_are_limited_in_bytes_and_a_request_flood_delays_no_other_account() {
    let server = Server::start(ACCOUNTS);
    let subject = "s".repeat(3_000);
    let _subscribers = [(); 2].map(|()| subscriber(&server, &subject, 800));
    let mut tenant = connect(&server, "tenant", "");

    let body = json!({"subscriptions": true});
    let reply = request(&mut tenant, CONNZ, &body);
    for (field, expected) in [("num_connections", 1), ("limit", 1), ("total", 3)] {
        assert_eq!(reply["data"][field], expected, "{field}");
    }

    // Served in order, these requests would take minutes.
    let body = body.to_string();
    tenant.send(format!("PUB {CONNZ} nobody {}\r\n{body}\r\n", body.len()).repeat(5_000));
    tenant.expect_nothing();
    assert_bystander_is_served(&server);
}
