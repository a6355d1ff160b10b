//! Startup errors and messages, and what `-t` detects in advance.

use std::os::unix::net::UnixDatagram;
use support::{DEADLINE, Server};

/// Runs `-t` on a configuration. Returns its status, and its output lines without the file name.
fn checked(config: &str) -> (Option<i32>, Vec<String>) {
    let mut server = Server::launch(Some(config), &["-t"]);
    let file = format!("{}:", server.path("server.conf").display());
    let (code, output) = server.wait_for_exit();
    let line = |line: &str| line.trim_start_matches("nats-server: ").replace(&file, "");
    (code, output.lines().map(line).collect())
}

/// Regression test: `-t` accepted all of these, and startup refused each.
#[test]
fn a_config_check_reports_every_startup_error_with_its_position() {
    let config = "port: 70000\n\
                  http: 'localhost:8222'\n\
                  prof_port: 8222\n\
                  max_payload: 9000\n\
                  max_pending: 8000\n\
                  lame_duck_grace_period: '3m'\n\
                  client_advertise: 'a:b:c'\n\
                  no_auth_user: nobody\n\
                  system_account: MISSING\n\
                  log_file: '/nonexistent/nats.log'\n\
                  jetstream { store_dir: '/dev/null/js' }\n\
                  server_name: x\n";
    let (code, lines) = checked(config);
    assert_eq!(code, Some(1), "{lines:?}");
    for (place, text) in [
        ("1:0", "Error listening on port: 0.0.0.0:70000"),
        ("3:1", "port 8222 is that for monitoring already"),
        ("4:1", "max_payload (9000) cannot be higher than max_pending (8000)"),
        ("6:1", "lame duck grace period (3m0s) should be strictly lower"),
        ("7:1", "Error setting server INFO with ClientAdvertise value of a:b:c"),
        ("8:1", "no_auth_user: \"nobody\" present, but users/nkeys are not defined"),
        ("9:1", "error resolving system account: account missing"),
        ("10:1", "open /nonexistent/nats.log: no such file or directory"),
        ("11:13", "Can't start JetStream: storage directory is not a directory"),
    ] {
        let expected = format!("{place}: {text}");
        assert!(lines.iter().any(|line| line.starts_with(&expected)), "{expected} in {lines:#?}");
    }
}

#[test]
fn a_config_check_finds_port_conflicts_of_routes_gateways_and_leafnodes() {
    for block in [
        "cluster { name: c, port: 4000 }",
        "gateway { name: c, port: 4000 }",
        "leafnodes { port: 4000 }",
    ] {
        let (code, lines) = checked(&format!("port: 4000\n{block}"));
        assert_eq!(code, Some(1), "{block}: {lines:?}");
        let expected = "port 4000 is that for clients already";
        assert!(lines.iter().any(|line| line.contains(expected)), "{block}: {lines:?}");
    }
}

#[test]
fn a_config_check_of_a_valid_file_succeeds_and_creates_no_store_directory() {
    let (code, lines) =
        checked("jetstream { store_dir: './js' }\npid_file: './nats.pid'\nport: 4222");
    assert_eq!((code, lines.len()), (Some(0), 1), "{lines:?}");
    assert!(lines[0].contains(" is valid (sha256:"), "{lines:?}");
    let mut server = Server::launch(Some("jetstream { store_dir: './js' }"), &["-t"]);
    assert_eq!(server.wait_for_exit().0, Some(0));
    assert!(!server.path("js").exists());
}

/// The configuration of the official image also has a cluster without routes.
#[test]
fn a_clustered_server_without_routes_starts_and_listens_for_routes() {
    let config = "cluster { name: c, listen: \"127.0.0.1:-1\", authorization { user: r, password: p }, \
                  routes: [] }";
    let server = Server::start(config);
    server.wait_for_log("Listening for route connections on ");
    server.client("").expect_nothing();
    assert_eq!(checked(config).0, Some(0));
}

#[test]
fn a_port_in_use_is_reported_with_a_hint() {
    let first = Server::start("");
    let config = format!("listen: \"{}\"", first.address());
    let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    let port = first.port();
    let hint = format!("Another process listens on port {port}: stop it, or choose another port");
    assert!(output.contains("address already in use") && output.contains(&hint), "{output}");
}

#[test]
fn an_unknown_flag_fails_startup_with_a_suggestion() {
    let (code, output) = Server::launch(None, &["--prot", "4333"]).wait_for_exit();
    assert_eq!(code, Some(1));
    let last: Vec<&str> = output.lines().rev().take(2).collect();
    assert_eq!(last, ["  Did you mean --port?", "flag provided but not defined: -prot"]);
}

/// Regression test: without `store_dir`, a service stored its streams in a directory that is
/// cleared on every stop.
#[test]
fn a_systemd_service_signals_readiness_and_uses_its_state_directory() {
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("notify");
    let listener = UnixDatagram::bind(&socket).expect("a socket");
    listener.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    let path = |path: &std::path::Path| path.to_str().expect("UTF-8").to_owned();
    let variables = [
        ("NOTIFY_SOCKET", path(&socket)),
        ("STATE_DIRECTORY", format!("{}:/nonexistent", path(directory.path()))),
    ];
    let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
    let server = Server::start_with_variables(&variables, "jetstream: enabled");
    let mut text = [0; 64];
    let length = support::uninterrupted(|| listener.recv(&mut text)).expect("a message");
    assert_eq!(&text[..length], b"READY=1");
    server.wait_for_log(&format!("Store Directory: \"{}/jetstream\"", directory.path().display()));
    assert!(directory.path().join("jetstream").is_dir());
}

#[test]
fn json_log_lines_have_fields_for_cid_account_user_and_subject() {
    let server = Server::start(
        "log_format: json\naccounts { A { users: [ {user: u, password: p, permissions: {publish: x}} ] } }",
    );
    let mut client = server.client("\"user\":\"u\",\"pass\":\"p\"");
    client.send("PUB secret.plans 0\r\n\r\n");
    let line = server.wait_for_log("Publish Violation");
    let line: serde_json::Value = serde_json::from_str(&line).expect("JSON");
    let cid = client.info["client_id"].clone();
    assert_eq!(
        (&line["cid"], &line["account"], &line["user"], &line["subject"]),
        (&cid, &"A".into(), &"u".into(), &"secret.plans".into()),
        "{line}"
    );
}

#[test]
fn the_test_reload_flag_reports_whether_a_new_config_file_can_be_reloaded() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("new.conf").display().to_string();
    for (new, flags, status, text) in [
        ("port: 4000\nmax_payload: 1000", &["-t"][..], 0, "new.conf can be reloaded"),
        ("port: 4001", &["-t"], 3, "config reload not supported for Port: old=4000, new=4001"),
        ("port: 4000\nnonsense: 1", &["-t"], 1, "nonsense"),
        ("port: 4000", &[], 1, "--test_reload can only be used together with -t"),
    ] {
        std::fs::write(&path, new).expect("written");
        let flags = [flags, &["--test_reload", &path]].concat();
        let (code, output) = Server::launch(Some("port: 4000"), &flags).wait_for_exit();
        assert!(code == Some(status) && output.contains(text), "{new}: {code:?} {output}");
    }
}
