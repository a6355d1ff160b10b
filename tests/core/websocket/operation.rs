//! What the operator sees of the WebSocket port and its clients.

use crate::websocket::start;
use crate::websocket::wire::{Client, port_of};
use std::net::TcpStream;
use support::{Server, wait_until};

#[test]
fn clients_of_both_ports_reach_each_other() {
    let server = start("", "");
    let mut plain = server.client("\"headers\":true");
    let mut browser = Client::greeted(&server, "", "\"headers\":true");
    plain.send("SUB to.plain 1\r\n");
    browser.send("SUB to.web 2\r\n");
    plain.sync();
    browser.sync();
    browser.send("HPUB to.plain 12 14\r\nNATS/1.0\r\n\r\nhi\r\n");
    assert_eq!(plain.message().0, "HMSG to.plain 1 12 14");
    plain.send("PUB to.web 5\r\nthere\r\n");
    assert_eq!(browser.expect_message("MSG to.web 2 5"), b"there");
}

#[test]
fn info_shows_the_websocket_host_and_port() {
    let server = start("", "");
    let info = Client::connect(&server, "").info;
    assert_eq!(info["port"], port_of(&server).port());
    assert_eq!(info["host"], "127.0.0.1");
    for absent in ["tls_required", "tls_available", "ws_connect_urls", "connect_urls"] {
        assert!(info.get(absent).is_none(), "{info}");
    }
}

#[test]
fn monitoring_shows_port_and_clients() {
    let members = "compression: true\nallowed_origins: [\"https://a\"]\nhandshake_timeout: 3";
    let server = start(members, "http: \"127.0.0.1:-1\"");
    let mut client = Client::greeted(&server, "", "\"name\":\"page\"");
    client.send("SUB a 1\r\nPUB a 2\r\nhi\r\n");
    client.expect_message("MSG a 1 2");
    let varz = server.monitor("/varz")["websocket"].clone();
    assert_eq!(varz["port"], port_of(&server).port());
    assert_eq!((&varz["compression"], &varz["no_tls"]), (&true.into(), &true.into()));
    assert_eq!(varz["handshake_timeout"], 3_000_000_000_u64);
    let connz = server.monitor("/connz?subs=true");
    let connection = &connz["connections"][0];
    assert_eq!(connection["type"], "websocket");
    assert_eq!(connection["kind"], "Client");
    assert_eq!(connection["name"], "page");
    assert_eq!((&connection["in_msgs"], &connection["out_bytes"]), (&1.into(), &2.into()));
    assert_eq!(connection["subscriptions_list"][0], "a");
    client.close(1000, "");
    let closed = server.wait_for_monitor("/connz?state=closed", |v| v["num_connections"] == 1);
    assert_eq!(closed["connections"][0]["type"], "websocket");
    assert_eq!(closed["connections"][0]["reason"], "Client Closed");
    assert_eq!(closed["connections"][0]["pending_bytes"], 0);
}

#[test]
fn connect_events_have_the_client_type_websocket() {
    let users = "accounts { SYS { users: [{user: s, password: p}] }\n\
                 A { users: [{user: a, password: p}] } }\nsystem_account: SYS";
    let server = start("", users);
    let mut system = server.client("\"user\":\"s\",\"pass\":\"p\"");
    system.send("SUB $SYS.ACCOUNT.A.CONNECT 1\r\n");
    system.sync();
    let _client = Client::greeted(&server, "", "\"user\":\"a\",\"pass\":\"p\"");
    let event: serde_json::Value = serde_json::from_slice(&system.message().1).expect("JSON");
    assert_eq!(event["client"]["client_type"], "websocket", "{event}");
}

#[test]
fn the_websocket_block_has_its_own_ping_interval() {
    let server = start("ping_interval: \"1s\"", "ping_interval: \"10m\"\nping_max: 1");
    let mut client = Client::connect(&server, "");
    client.send(crate::websocket::connect_line(""));
    let mut pings = 0;
    while pings < 3 {
        if client.line() == "PING" {
            client.send("PONG\r\n");
            pings += 1;
        }
    }
    // A client that does not answer is disconnected.
    let (lines, goodbye) = client.end();
    assert_eq!(lines.last().map(String::as_str), Some("-ERR 'Stale Connection'"), "{lines:?}");
    assert_eq!(goodbye, Some((1001, "Stale Connection".to_owned())));
}

#[test]
fn lame_duck_mode_notifies_the_clients_and_closes_the_port() {
    let mut server = start("", "lame_duck_duration: \"30s\"\nlame_duck_grace_period: \"10s\"");
    let address = port_of(&server);
    let mut client = Client::greeted(&server, "", "\"protocol\":1");
    client.next_info();
    server.signal("USR2");
    let info = client.next_info();
    assert_eq!((&info["ldm"], &info["port"]), (&true.into(), &address.port().into()));
    wait_until("the port is closed", || TcpStream::connect(address).is_err().then_some(()));
    client.sync();
    server.signal("INT");
    assert_eq!(client.end(), (Vec::new(), Some((1001, "Server Shutdown".to_owned()))));
    assert_eq!(server.wait_for_exit().0, Some(0));
}

#[test]
fn a_server_at_its_connection_limit_sends_an_error() {
    let server = start("", "max_connections: 1");
    let _first = Client::greeted(&server, "", "");
    let (lines, goodbye) = Client::connect(&server, "").end();
    assert_eq!(lines, ["-ERR 'maximum connections exceeded'"]);
    assert_eq!(goodbye, Some((1008, "Maximum Connections Exceeded".to_owned())));
}

#[test]
fn the_ports_file_lists_the_websocket_port() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start("", &format!("ports_file_dir: {:?}", dir.path()));
    let port = port_of(&server).port();
    let text = wait_until("the file", || {
        let file = std::fs::read_dir(dir.path()).expect("a directory").next()?.ok()?;
        std::fs::read_to_string(file.path()).ok().filter(|text| text.ends_with('}'))
    });
    assert!(text.contains(&format!("\"websocket\":[\"ws://127.0.0.1:{port}\"]")), "{text}");
}

#[test]
fn startup_fails_with_a_reason_if_the_port_cannot_be_served() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("an address").port();
    for (block, text) in [
        (format!("port: {port}"), "Unable to listen for websocket connections: listen tcp"),
        ("port: -1, advertise: \"a:b:c\"".to_owned(), "Unable to get websocket connect URLs: "),
    ] {
        let config =
            format!("port: -1\nwebsocket {{ host: \"127.0.0.1\", no_tls: true, {block} }}");
        let mut server = Server::launch(Some(&config), &[]);
        let (code, output) = server.wait_for_exit();
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains(text), "{output}");
    }
}

#[test]
fn a_reload_refuses_changes_to_websocket_options_other_than_tls() {
    let server = start("", "");
    let text = "config reload not supported for Websocket";
    let block = "websocket { listen: \"127.0.0.1:-1\", no_tls: true, same_origin: true }";
    let refusal = server.reload(block).expect_err("a change");
    assert!(refusal.starts_with(text), "{refusal}");
    let mut client = Client::greeted(&server, "", "");
    let block = "websocket { listen: \"127.0.0.1:-1\", no_tls: true }\nmax_payload: 100";
    assert_eq!(server.reload(block), Ok(()));
    client.sync();
    assert_eq!(Client::connect(&server, "").info["max_payload"], 100);
}

#[test]
fn a_slow_consumer_is_closed_without_affecting_other_clients() {
    let server = start("", "max_payload: 60000\nmax_pending: 100000\nhttp: \"127.0.0.1:-1\"");
    let mut slow = Client::greeted(&server, "", "");
    slow.send("SUB flood 1\r\n");
    slow.sync();
    let mut publisher = server.client("");
    let message = format!("PUB flood 50000\r\n{}\r\n", "x".repeat(50_000)).repeat(20);
    wait_until("it is closed", || {
        publisher.send(&message);
        publisher.sync();
        (server.monitor("/varz")["slow_consumers"] == 1).then_some(())
    });
    Client::greeted(&server, "", "").sync();
}

/// Compressors and their windows take hundreds of KiB each, so an idle client must not keep one.
#[test]
#[ignore = "long"]
fn idle_clients_do_not_keep_compressor_memory() {
    const CLIENTS: u64 = 300;
    const EACH: u64 = 24 * 1024;
    let server = start("compression: true", "");
    let connect = || {
        let deflate = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
        let mut client = Client::greeted(&server, deflate, "");
        // Long enough to be compressed, in both directions.
        let text = "a".repeat(500);
        client.send(format!("SUB own 1\r\nPUB own 500\r\n{text}\r\nUNSUB 1\r\n"));
        assert_eq!(client.expect_message("MSG own 1 500"), text.as_bytes());
        client.sync();
        assert!(client.compressed);
        client
    };
    let mut all: Vec<Client> = (0..20).map(|_| connect()).collect();
    let before = server.resident_bytes();
    all.extend((0..CLIENTS).map(|_| connect()));
    let after = server.resident_bytes();
    assert!(after < before + CLIENTS * EACH, "{} bytes each", (after - before) / CLIENTS);
}
