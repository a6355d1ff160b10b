//! Read permissions, rate limits, OIDC logins and the HTTP gateway (docs/extensions.md), over
//! sockets.

mod http;
mod oidc;
mod rate_limits;
mod read_permissions;

use serde_json::Value;
use support::{Server, Wire};

const MONITOR: &str = "http: \"127.0.0.1:-1\"\n";

fn jetstream(store: &tempfile::TempDir) -> String {
    format!("{MONITOR}jetstream {{ store_dir: {:?} }}\n", store.path())
}

/// A client of a user whose password is its name; it gets replies on `_INBOX.<name>`.
fn user(server: &Server, name: &str) -> Wire {
    let mut wire = server.client(&format!(r#""user":"{name}","pass":"{name}","headers":true"#));
    wire.send(format!("SUB _INBOX.{name} 1\r\n"));
    wire.expect_nothing();
    wire
}

/// A request of the user `admin`, which must succeed.
fn admin_request(admin: &mut Wire, subject: &str, body: &str) -> Value {
    admin.send(format!("PUB {subject} _INBOX.admin {}\r\n{body}\r\n", body.len()));
    let response: Value = serde_json::from_slice(&admin.message().1).expect("JSON");
    assert!(response["error"].is_null(), "{response}");
    response
}

/// Checks that `-t` refuses a configuration with this text.
fn assert_invalid(config: &str, text: &str) {
    let (code, log) = Server::launch(Some(config), &["-t"]).wait_for_exit();
    assert!(code == Some(1) && log.contains(text), "{config}: {log}");
}

/// The address at the end of the log line that begins with this text.
fn address_after(server: &Server, text: &str) -> std::net::SocketAddr {
    let line = server.wait_for_log(text);
    line.rsplit([' ', '/']).next().and_then(|address| address.parse().ok()).expect("an address")
}

/// A connection of MQTT 3.1.1 that was let in.
fn mqtt(server: &Server, name: &str, password: &str) -> Wire {
    let mut wire = mqtt_connect(server, 4, name, password);
    wire.expect([0x20, 2, 0, 0]);
    wire
}

/// A connection that has sent CONNECT with this protocol level.
fn mqtt_connect(server: &Server, level: u8, name: &str, password: &str) -> Wire {
    let mut wire = Wire::raw(address_after(server, "Listening for MQTT clients on"));
    let properties: &[u8] = if level == 5 { &[0] } else { &[] };
    let texts = ["id", name, password].map(mqtt_text).concat();
    wire.send(mqtt_packet(
        0x10,
        &[b"\0\x04MQTT", &[level, 0xc2, 0, 0][..], properties, &texts].concat(),
    ));
    wire
}

#[test]
fn a_full_account_closes_an_mqtt_connection_without_a_refusing_connack() {
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&format!(
        "{}server_name: s\nmqtt {{ listen: \"127.0.0.1:-1\" }}\naccounts {{ A {{ jetstream: enabled\n\
         users: [{{ user: a, password: a }}], limits {{ max_connections: 1 }} }} }}",
        jetstream(&store)
    ));
    let _first = user(&server, "a");
    for (level, not_authorized) in [(4, &[0x20, 2, 0, 5][..]), (5, &[0x20, 3, 0, 0x87, 0])] {
        mqtt_connect(&server, level, "a", "a").expect_close();
        mqtt_connect(&server, level, "a", "wrong").expect(not_authorized);
    }
}

fn mqtt_publish(topic: &str, payload: &str) -> Vec<u8> {
    mqtt_packet(0x30, &[&mqtt_text(topic)[..], payload.as_bytes()].concat())
}

fn mqtt_text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

fn mqtt_packet(first: u8, body: &[u8]) -> Vec<u8> {
    let length = match body.len() {
        short @ ..128 => vec![short as u8],
        long => vec![long as u8 | 0x80, (long >> 7) as u8],
    };
    [&[first][..], &length, body].concat()
}
