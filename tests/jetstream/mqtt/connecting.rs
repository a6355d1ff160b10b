//! CONNECT, its replies, and the end of connections.

use super::start;
use support::mqtt_wire::{Device, Hello, packet, text};

#[test]
fn clients_connect_and_ping() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("a"));
    assert!(!device.present);
    device.expect_nothing();
    device.leave();
    server.wait_for_log("Creating MQTT streams/consumers with replicas 1 for account \"$G\"");
}

#[test]
fn malformed_connects_are_closed_with_the_expected_return_code_if_any() {
    let server = start("reject_qos2_publish: true", "");
    let connect = |level: u8, flags: u8, rest: &[u8]| {
        packet(0x10, &[&text("MQTT")[..], &[level, flags, 0, 0], rest].concat())
    };
    let will = [text("a"), text("will"), text("x")].concat();
    for (bytes, code, log) in [
        (connect(3, 2, &text("a")), Some(1), "unacceptable protocol version of 3"),
        (connect(4, 0, &text("")), Some(2), "when client ID is empty, clean session flag"),
        (connect(4, 2, &text(b"a\0")), Some(2), "invalid null character in client ID"),
        (connect(4, 0x82, &[text("a"), text("")].concat()), Some(4), "empty user name not allowed"),
        (connect(4, 0x16, &will), Some(0x10), "server does not accept QoS2 for Will messages"),
        (connect(4, 3, &text("a")), None, "connect flags reserved bit not set to 0"),
        (connect(4, 0x42, &text("a")), None, "password flag set but username flag is not"),
        (packet(0x10, &text("MQIsdp")), None, "older protocol \"MQIsdp\" not supported"),
        (vec![0x30, 0], None, "the first packet should be a CONNECT (16), got 48"),
        (vec![0x10, 0xff, 0xff, 0xff, 0xff], None, "malformed variable int"),
        (b"GET / HTTP/1.1\r\n".to_vec(), None, "must connect to the Websocket port"),
    ] {
        let mut device = Device::open(&server);
        device.send(&bytes);
        if let Some(code) = code {
            assert_eq!(device.expect(0x20), [0, code], "{log}");
        }
        device.expect_end();
        server.wait_for_log(log);
    }
}

#[test]
#[ignore = "long"]
fn client_ids_may_have_any_characters() {
    let server = start("", "");
    let long = "x".repeat(65_000);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    for id in ["two words", "a.b.c", "*", ">", "\u{fc}\u{1f600}", "a/b+c#", &long] {
        let mut device = Device::connect(&server, &Hello::new(id));
        assert_eq!(device.subscribe(&[("any", 2)]), [2], "{id}");
        publisher.publish("any", 2, false, "hello");
        assert_eq!(device.receive().brief(), ("any", "hello", 2));
        device.leave();
        assert!(Device::connect(&server, &Hello::new(id)).present);
    }
    let mut nameless = Device::connect(&server, &Hello::clean(""));
    nameless.expect_nothing();
}

#[test]
fn unexpected_packets_close_the_connection() {
    let server = start("", "");
    for (bytes, log) in [
        (Hello::clean("a").packet(), "received a second CONNECT packet"),
        (vec![0xc1, 0], "invalid fixed header flags 1 for packet type c0"),
        (vec![0x40, 1, 0], "invalid remaining length 1 for packet type 40"),
        (vec![0x40, 2, 0, 0], "packet identifier cannot be 0"),
        (packet(0x30, &text("a+")), "wildcards not allowed in publish's topic: \\\"a+\\\""),
        (packet(0x30, &text("")), "topic cannot be empty"),
        (packet(0x30, &text("a\tb")), "not supported"),
        (packet(0x30, &text("a\r\nb")), "not supported"),
        (packet(0x36, &text("a")), "QoS=3 is invalid in MQTT"),
        (packet(0x82, &[0, 1]), "subscribe protocol must contain at least 1 topic filter"),
        (packet(0x82, &[&[0, 1][..], &text("a"), &[3]].concat()), "QoS value must be 0, 1 or 2"),
        (vec![0xf0, 0], "received unknown packet type 15"),
    ] {
        let mut device = Device::connect(&server, &Hello::clean("a"));
        device.send(&bytes);
        device.expect_end();
        server.wait_for_log(&log.replace("\\\"", "\""));
    }
}

#[test]
fn users_are_checked_as_on_other_ports() {
    let server = start(
        "",
        r#"accounts { A { jetstream: enabled, users: [
            { user: alice, password: secret },
            { user: "nats-only", password: secret, allowed_connection_types: [STANDARD] },
            { user: hashed, password: "$2a$04$yICZk7hWtUfGgm9wJVGqfuypGHd2Ax/6wcSguZRaY2sZfwqDhXo/G" }
        ] } }"#,
    );
    let code = |name: &str, password: &str| {
        let mut device = Device::open(&server);
        device.hello(&Hello::clean("a").user(name, password))
    };
    assert_eq!(code("alice", "secret"), 0);
    for (name, password) in [("alice", "wrong"), ("bob", "secret"), ("nats-only", "secret")] {
        assert_eq!(code(name, password), 5, "{name}");
    }
    assert_eq!(code("hashed", "wrong"), 5);
    let mut nobody = Device::open(&server);
    assert_eq!(nobody.hello(&Hello::clean("a")), 5);
    nobody.expect_end();
    server.wait_for_log("authentication error - User \"alice\"");
}

#[test]
fn the_mqtt_block_can_have_credentials_of_its_own() {
    let server = start("authorization { user: device, password: pw }", "");
    assert_eq!(Device::open(&server).hello(&Hello::clean("a")), 5);
    Device::connect(&server, &Hello::clean("a").user("device", "pw"));
    server.client("");
    let server = start("authorization { token: abc }", "");
    assert_eq!(Device::open(&server).hello(&Hello::clean("a").user("x", "no")), 5);
    Device::connect(&server, &Hello::clean("a").user("x", "abc"));
}

#[test]
fn a_silent_client_is_closed_and_its_will_is_sent() {
    let server = start("", "http: \"127.0.0.1:-1\"");
    let mut watcher = Device::connect(&server, &Hello::clean("watcher"));
    watcher.subscribe(&[("gone", 0)]);
    let hello = Hello { keep_alive: 1, ..Hello::clean("silent") };
    let mut silent = Device::connect(&server, &hello.will("gone", "silent", 0, false));
    assert_eq!(watcher.message().brief(), ("gone", "silent", 0));
    silent.expect_end();
    let closed = server.wait_for_monitor("/connz?state=closed&mqtt_client=silent", |connz| {
        connz["connections"][0]["reason"] == "Read Error"
    });
    assert_eq!(closed["connections"][0]["mqtt_client"], "silent");
}

#[test]
fn a_client_that_does_not_authenticate_is_closed() {
    let server = start("authorization { user: a, password: b, timeout: 0.1 }", "");
    Device::open(&server).expect_end();
}

#[test]
fn payloads_beyond_the_limit_are_refused() {
    let server = start("", "max_payload: 1000");
    let mut device = Device::connect(&server, &Hello::clean("a"));
    device.subscribe(&[("t", 0)]);
    let payload = "x".repeat(975);
    device.send(device.publish_packet("t", 0, 0, &[], payload.as_bytes()));
    assert_eq!(device.message().payload, payload);
    device.send(device.publish_packet("t", 0, 0, &[], &[b'x'; 976]));
    device.expect_end();
    server.wait_for_log("maximum payload exceeded: 1001 vs 1000");
    // A CONNECT is checked as soon as its length is known.
    let mut large = Device::open(&server);
    large.send([0x10, 0xff, 0x7f]);
    large.expect_end();
}

#[test]
fn clients_are_closed_on_shutdown() {
    let mut server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("a"));
    server.signal("TERM");
    device.expect_end();
    assert_eq!(server.wait_for_exit().0, Some(0));
}

#[test]
fn a_new_connection_with_the_same_client_id_replaces_the_old_one() {
    let server = start("", "");
    let mut first = Device::connect(&server, &Hello::new("same"));
    let mut second = Device::connect(&server, &Hello::new("same"));
    assert!(second.present);
    first.expect_end();
    server.wait_for_log("Replacing old client");
    // The replaced client reconnects at once, and the server delays the new connection.
    let mut again = Device::connect(&server, &Hello::new("same"));
    assert!(again.present);
    second.expect_end();
    again.expect_nothing();
}

#[test]
fn connack_is_the_first_packet_sent() {
    let server = start("", "ping_interval: \"50ms\", ping_max: 10000");
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.subscribe(&[("flood", 0)]);
    device.leave();
    let mut nats = server.client("");
    let flood = "PUB flood 1\r\nx\r\n".repeat(1000);
    for _ in 0..20 {
        nats.send(&flood);
        let device = Device::connect(&server, &Hello::new("device"));
        assert!(device.present);
        nats.send(&flood);
        device.leave();
    }
    // In MQTT, the server sends no pings.
    let mut idle = Device::connect(&server, &Hello::clean("idle"));
    std::thread::sleep(std::time::Duration::from_millis(200));
    idle.expect_nothing();
}

#[test]
fn a_client_id_with_the_hash_of_another_is_refused() {
    let server = start("", "");
    let mut victim = Device::connect(&server, &Hello::new("dev-4c2270688888"));
    victim.subscribe(&[("foo", 1)]);
    victim.leave();
    let mut other = Device::open(&server);
    assert_eq!(other.hello(&Hello::new("dev-82a4e82bc51a")), 2);
    other.expect_end();
    let mut victim = Device::connect(&server, &Hello::new("dev-4c2270688888"));
    assert!(victim.present);
    server.client("").send("PUB foo 3\r\nmsg\r\n");
    assert_eq!(victim.message().brief(), ("foo", "msg", 0));
}

#[test]
fn max_payload_does_not_limit_the_topic_length() {
    let server = start("", "max_payload: 1000");
    let mut device = Device::connect(&server, &Hello::clean("a"));
    device.publish(&"a".repeat(1100), 0, false, "");
}

#[test]
fn clients_of_an_account_without_jetstream_are_refused() {
    let server = start(
        "no_auth_user: without",
        r#"accounts { A { jetstream: enabled, users: [{ user: with, password: p }] }
            B { users: [{ user: without, password: p }] } }"#,
    );
    let mut device = Device::open(&server);
    device.send(Hello::clean("a").packet());
    device.expect_end();
    server.wait_for_log("unable to connect: ");
    Device::connect(&server, &Hello::clean("a").user("with", "p"));
}
