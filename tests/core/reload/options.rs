//! Options other than users and accounts.

use crate::reload::told;
use serde_json::json;
use support::{Server, Wire, wait_until};

const MONITOR: &str = "http: \"127.0.0.1:-1\"\n";

#[test]
fn a_reload_without_changes_logs_the_usual_lines_and_keeps_clients() {
    let server = Server::start("");
    let mut client = server.client("");
    client.send("SUB foo 1\r\n");
    client.expect_nothing();
    assert_eq!(server.reload(""), Ok(()));
    assert_eq!(told(&server), ["Reloaded: authorization users", "Reloaded: accounts"]);
    let line = server.wait_for_log("Reloaded server configuration (sha256:");
    assert!(line.ends_with(')'), "{line}");
    client.send("PUB foo 2\r\nhi\r\n");
    assert_eq!(client.message().1, b"hi");
}

#[test]
fn a_server_without_a_file_has_nothing_to_reload() {
    let server = Server::launch(None, &["-a", "127.0.0.1", "-p", "-1"]);
    server.wait_for_log("Server is ready");
    let text = "can only reload config when a file is provided using -c or --config";
    assert_eq!(server.reload_file(), Err(text.to_owned()));
}

#[test]
fn every_change_is_logged_in_order() {
    let server = Server::start("");
    let config = "
        client_advertise: \"me:1\"
        debug: false
        max_traced_msg_len: 7
        max_connections: 10
        ping_interval: \"5s\"
        ping_max: 1
        authorization { timeout: 1.5 }
        max_control_line: 512
        max_payload: 1024
        no_fast_producer_stall: true
        write_deadline: \"3s\"
        connect_error_reports: 2
        reconnect_error_reports: 3
        server_tags: [\"a:b\"]
        server_metadata { k: v }
        prof_block_rate: 9
    ";
    assert_eq!(server.reload(config), Ok(()));
    let expected = [
        "Reload: client_advertise = me:1",
        "Reloaded: max_connections = 10",
        "Reloaded: authorization users",
        "Reloaded: accounts",
        "Reloaded: ping_interval = 5s",
        "Reloaded: ping_max = 1",
        "Reloaded: authorization timeout = 1.5",
        "Reloaded: max_control_line = 512",
        "Reloaded: max_payload = 1024",
        "Reloaded: fast producers will not be stalled",
        "Reloaded: prof_block_rate = 9",
        "Reloaded: write_deadline = 3s",
        "Reloaded: max_traced_msg_len = 7",
        "Reloaded: connect_error_reports = 2",
        "Reloaded: reconnect_error_reports = 3",
        "Reloaded: tags",
        "Reloaded: metadata",
    ];
    assert_eq!(told(&server), expected);
    server.wait_for_log("`prof_block_rate` has no effect: waits for locks are not recorded");
    assert_eq!(server.reload(""), Ok(()));
    let back = told(&server);
    assert_eq!(back.len(), expected.len());
    assert!(back.contains(&"Reloaded: fast producers will be stalled".to_owned()));
    assert!(back.contains(&"Reload: client_advertise = ".to_owned()));
}

#[test]
fn jetstream_starts_after_all_other_changes_are_applied() {
    let server = Server::start("");
    let store = server.path("store");
    let config = format!("jetstream {{ store_dir: '{}' }}\nmax_payload: 1024", store.display());
    assert_eq!(server.reload(&config), Ok(()));
    let told = told(&server);
    let at = |text: &str| told.iter().position(|line| line == text).expect(text);
    let order = [at("Reloaded: JetStream"), at("Restarting JetStream"), at("Starting JetStream")];
    assert!(order.is_sorted() && at("Reloaded: max_payload = 1024") < order[1], "{told:?}");
    assert_eq!(server.connect().info["jetstream"], true);
}

#[test]
fn varz_shows_reloaded_options_and_the_config_load_time() {
    let server = Server::start(MONITOR);
    let before = server.monitor("/varz");
    let config = "
        max_connections: 12
        max_payload: 1000
        max_control_line: 500
        ping_interval: \"7s\"
        ping_max: 3
        write_deadline: \"4s\"
        authorization { user: u, password: p, timeout: 9 }
        server_tags: [\"t\"]
        server_metadata { key1: value1, key2: value2 }
    ";
    assert_eq!(server.reload(&format!("{MONITOR}{config}")), Ok(()));
    let after = server.monitor("/varz");
    let expected = json!({
        "max_connections": 12, "max_payload": 1000, "max_control_line": 500,
        "ping_interval": 7_000_000_000_i64, "ping_max": 3, "write_deadline": 4_000_000_000_i64,
        "auth_required": true, "auth_timeout": 9, "tags": ["t"],
        "metadata": {"key1": "value1", "key2": "value2"},
    });
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(after[key], *value, "{key}");
        assert_ne!(before[key], *value, "{key}");
    }
    for key in ["config_load_time", "config_digest"] {
        assert_ne!(after[key], before[key], "{key}");
    }
    assert_eq!(after["start"], before["start"]);
    let refusal = server.reload(&format!("{MONITOR}max_pending: 12345678"));
    let text = "config reload not supported for MaxPending: old=67108864, new=12345678";
    assert_eq!(refusal, Err(text.to_owned()));
    let unchanged = server.monitor("/varz");
    for key in ["config_load_time", "config_digest", "max_payload", "max_pending", "tags"] {
        assert_eq!(unchanged[key], after[key], "{key}");
    }
}

#[test]
fn an_invalid_file_changes_nothing() {
    let server = Server::start("max_payload: 100");
    let mut client = server.client("");
    let wrong = |config: &str, text: &str| {
        let refusal = server.reload(config).expect_err("a refusal");
        assert!(refusal.contains(text), "{refusal}");
    };
    wrong("max_payload: 200, nonsense: 1", "unknown field \"nonsense\"");
    wrong("max_payload: 200, debug: 5", "interface conversion");
    wrong("max_payload: {", "");
    wrong("max_payload: 200, max_pending: 100", "max_payload (200) cannot be higher");
    wrong("max_payload: 200, max_subs: 10", "MaxSubs: old=0, new=10");
    wrong("max_payload: 200, server_name: other", "ServerName: old=, new=other");
    wrong("max_payload: 200, no_auth_user: nobody", "no_auth_user");
    wrong("max_payload: 200, log_file: \"/nonexistent/dir/a.log\"", "error opening file: open");
    wrong("max_payload: 200, tls { cert_file: \"/nonexistent\", key_file: \"x\" }", "nonexistent");
    std::fs::remove_file(server.path("server.conf")).unwrap();
    assert!(server.reload_file().is_err_and(|e| e.contains("no such file or directory")));
    client.send(format!("PUB foo 101\r\n{}\r\n", "x".repeat(101)));
    client.expect_error("Maximum Payload Violation");
    assert_eq!(server.client("").info["max_payload"], 100);
}

#[test]
fn new_limits_apply_to_connected_clients() {
    let server = Server::start("");
    let (mut payload, mut line) = (server.client(""), server.client(""));
    let mut subscriber = server.client("");
    subscriber.send("SUB foo 1\r\n");
    subscriber.expect_nothing();
    payload.send("PUB foo 5\r\nhello\r\n");
    assert_eq!(subscriber.message().1, b"hello");
    assert_eq!(server.reload("max_payload: 1, max_control_line: 100"), Ok(()));
    payload.send("PUB foo 5\r\nhello\r\n");
    payload.expect_error("Maximum Payload Violation");
    payload.expect_close();
    line.send(format!("SUB {} 1\r\n", "a".repeat(100)));
    line.expect_error("maximum control line exceeded");
    line.expect_close();
    subscriber.expect_nothing();
    assert_eq!(server.connect().info["max_payload"], 1);
}

#[test]
fn lowering_max_connections_closes_excess_clients_with_an_error() {
    let server = Server::start(MONITOR);
    let mut clients: Vec<Wire> = (0..5).map(|_| server.client("")).collect();
    assert_eq!(server.reload(&format!("{MONITOR}max_connections: 2")), Ok(()));
    let told = told(&server);
    assert_eq!(
        told[..2],
        ["Closed 3 connections to fall within max_connections", "Reloaded: max_connections = 2"]
    );
    server.wait_for_monitor("/varz", |v| v["connections"] == 2);
    let closed = server.monitor("/connz?state=closed");
    assert_eq!(closed["num_connections"], 3);
    let mut open = 0;
    for client in &mut clients {
        client.send("PING\r\n");
        match client.line().as_str() {
            "PONG" => open += 1,
            line => assert_eq!(line, "-ERR 'maximum connections exceeded'"),
        }
    }
    assert_eq!(open, 2);
    let mut refused = server.connect();
    refused.expect_error("maximum connections exceeded");
    assert_eq!(server.reload(&format!("{MONITOR}max_connections: -1")), Ok(()));
    server.wait_for_monitor("/varz", |v| v["connections"] == 0);
}

#[test]
fn a_reload_of_client_advertise_changes_the_address_in_info_for_new_connections() {
    let server = Server::start("");
    let at = |server: &Server| {
        let info = server.connect().info;
        (info["host"].as_str().unwrap().to_owned(), info["port"].as_u64().unwrap())
    };
    let port = u64::from(server.port());
    let cases = [("me:1", 1), ("me", port), ("me:-1", port)];
    for (text, port) in cases {
        assert_eq!(server.reload(&format!("client_advertise: \"{text}\"")), Ok(()));
        assert_eq!(at(&server), ("me".to_owned(), port), "{text}");
    }
    assert_eq!(server.reload(""), Ok(()));
    assert_eq!(at(&server), ("127.0.0.1".to_owned(), port));
    let refusal = server.reload("client_advertise: \"a:b:c\"").unwrap_err();
    assert!(refusal.starts_with("invalid ClientAdvertise value of a:b:c, err="), "{refusal}");
}

#[test]
fn flags_win_over_the_file_at_every_reload() {
    let server = Server::start_with("max_payload: 10\ndebug: false", &["-n", "named", "-D"]);
    assert_eq!(server.reload("max_payload: 20\ndebug: false"), Ok(()));
    let lines = told(&server);
    assert!(lines.contains(&"Reloaded: max_payload = 20".to_owned()));
    assert!(!lines.iter().any(|l| l.contains("debug")));
    assert_eq!(server.connect().info["server_name"], "named");
    server.wait_for_log("[DBG]");
}

#[test]
fn the_signal_reload_command_reloads_a_running_server() {
    let server = Server::start("");
    server.rewrite_config("max_payload: 33");
    let command = format!("reload={}", server.pid());
    let mut other = Server::launch(None, &["--signal", &command]);
    assert_eq!(other.wait_for_exit(), (Some(0), String::new()));
    server.wait_for_log("Reloaded: max_payload = 33");
    wait_until("INFO", || (server.connect().info["max_payload"] == 33).then_some(()));
}

#[test]
fn a_reload_cannot_enable_mqtt_gateways_or_clustering() {
    let server = Server::start("");
    for config in ["mqtt { port: -1 }", "gateway { name: a, port: -1 }"] {
        assert!(server.reload(config).is_err(), "{config}");
    }
    let text = "config reload not supported for cluster host: old=, new=0.0.0.0";
    assert_eq!(server.reload("cluster { name: a, port: -1 }"), Err(text.to_owned()));
    server.client("").expect_nothing();
}

#[test]
fn a_reload_moves_the_log_to_a_remote_syslog() {
    let daemon = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    daemon.set_read_timeout(Some(support::DEADLINE)).expect("a timeout");
    let server = Server::start("");
    let address = daemon.local_addr().expect("an address");
    server.rewrite_config(&format!("remote_syslog: \"udp://{address}\""));
    server.signal("HUP");
    let mut datagram = [0; 2048];
    loop {
        let len = support::uninterrupted(|| daemon.recv(&mut datagram)).expect("a line of the log");
        if String::from_utf8_lossy(&datagram[..len]).contains("Reloaded server configuration") {
            break;
        }
    }
}
