//! Listeners, the pid file and the ports file.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use support::{Server, Wire, wait_until};

#[test]
fn a_random_port_is_announced_and_served() {
    let first = Server::start("");
    let second = Server::start("");
    assert_ne!(first.port(), second.port());
    assert_eq!(first.connect().info["port"], first.port());
    assert_eq!(second.connect().info["port"], second.port());
}

#[test]
fn a_wildcard_address_serves_ipv4_and_ipv6() {
    let server = Server::start("listen: \"0.0.0.0:-1\"\ndebug: true");
    let v4 = Wire::open(SocketAddr::from((Ipv4Addr::LOCALHOST, server.port())));
    assert_eq!(v4.info["client_ip"], "127.0.0.1");
    assert_eq!(v4.info["host"], "0.0.0.0");
    let local = v4.stream.local_addr().unwrap();
    server.wait_for_log(&format!("{local} - cid:"));
    let Ok(stream) =
        std::net::TcpStream::connect(SocketAddr::from((Ipv6Addr::LOCALHOST, server.port())))
    else {
        // On a machine without IPv6, there is nothing more to test.
        assert!(std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err());
        return;
    };
    let mut v6 = Wire::over(stream);
    v6.take_first_info();
    assert_eq!(v6.info["client_ip"], "::1");
    let port = v6.stream.local_addr().unwrap().port();
    server.wait_for_log(&format!("[::1]:{port} - cid:"));
}

#[test]
fn the_pid_file_contains_the_pid_and_remains_after_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("nats.pid");
    let mut server = Server::start(&format!("pid_file: \"{}\"", path.display()));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), server.pid().to_string());
    server.signal("TERM");
    server.wait_for_exit();
    assert!(path.exists());
}

#[test]
fn a_pid_file_that_cannot_be_written_is_fatal() {
    let config = "listen: \"127.0.0.1:-1\"\npid_file: \"/no/such/directory/pid\"";
    let (code, output) = Server::launch(Some(config), &[]).wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("Could not write pidfile: "), "{output}");
}

#[test]
fn the_ports_file_lists_the_listeners_and_is_removed_on_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!("ports_file_dir: \"{}\"\nhttp: \"127.0.0.1:-1\"", dir.path().display());
    let mut server = Server::start(&config);
    let path: PathBuf = dir.path().join(format!("nats-server_{}.ports", server.pid()));
    let text = wait_until("the ports file", || {
        std::fs::read_to_string(&path).ok().filter(|t| t.ends_with('}'))
    });
    let ports: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(ports["nats"][0], server.url());
    let monitoring = ports["monitoring"][0].as_str().unwrap();
    assert!(monitoring.starts_with("http://127.0.0.1:"), "{monitoring}");
    assert!(ports.get("cluster").is_none());
    server.signal("TERM");
    server.wait_for_exit();
    assert!(!path.exists());
}

#[test]
fn the_startup_log_shows_version_name_config_file_and_listener_in_order() {
    let server = Server::start("server_name: named");
    let id = server.connect().info["server_id"].as_str().unwrap().to_owned();
    let log = server.log_lines();
    let at = |text: &str| {
        log.iter().position(|l| l.contains(text)).unwrap_or_else(|| panic!("no {text:?}: {log:?}"))
    };
    let config = server.path("server.conf");
    let order = [
        at("Starting nats-server"),
        at("  Version:  2.15.3"),
        at("  Name:     named"),
        at(&format!("  ID:       {id}")),
        at(&format!("Using configuration file: {} (sha256:", config.display())),
        at(&format!("Listening for client connections on {}", server.address())),
        at("Server is ready"),
    ];
    assert!(order.is_sorted(), "{log:?}");
    assert!(!log.iter().any(|line| line.contains("  Node:")), "{log:?}");
}

#[test]
fn the_node_name_is_logged_if_jetstream_is_enabled() {
    let store = tempfile::tempdir().expect("a directory");
    let config =
        format!("server_name: same\njetstream {{ store_dir: '{}' }}", store.path().display());
    Server::start(&config).wait_for_log("  Node:     9fHXeJdM");
}

#[test]
fn an_advertised_port_may_be_out_of_range() {
    let server = Server::start("client_advertise: 'me:70000'");
    let info = server.connect().info;
    assert_eq!((&info["host"], &info["port"]), (&"me".into(), &70_000.into()));
}

#[test]
fn a_configuration_may_end_in_a_comment() {
    let text = "{\n  \"listen\": \"127.0.0.1:-1\"\n}\n# ending\n";
    let server = Server::launch(Some(text), &[]);
    server.wait_for_log("Server is ready");
}

#[test]
fn a_server_name_with_blanks_keeps_the_server_from_starting() {
    let text = "listen: \"127.0.0.1:-1\"\nserver_name: \"my server\"";
    let (code, output) = Server::launch(Some(text), &[]).wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("server name cannot contain spaces"), "{output}");
}

#[test]
fn the_log_file_is_reopened_on_a_signal() {
    let text = "listen: \"127.0.0.1:-1\"\nlogfile: \"nats.log\"";
    let mut server = Server::launch(Some(text), &[]);
    let (path, moved) = (server.path("nats.log"), server.path("moved.log"));
    let wait_for = |path: &PathBuf, text: &str| {
        wait_until(text, || std::fs::read_to_string(path).ok().filter(|t| t.contains(text)))
    };
    wait_for(&path, "Server is ready");
    std::fs::rename(&path, &moved).unwrap();
    server.signal("USR1");
    wait_for(&path, "File log re-opened");
    server.signal("TERM");
    server.wait_for_exit();
    assert!(wait_for(&path, "Server Exiting..").contains("Trapped \"terminated\" signal"));
    assert!(!std::fs::read_to_string(&moved).unwrap().contains("re-opened"));
}

#[test]
fn logfile_max_num_limits_the_number_of_log_files() {
    for (limits, max) in [
        ("logfile_size_limit: 100\nlogfile_max_num: 1", 1),
        ("log_size_limit: 100\nlog_max_num: 5", 5),
        ("logfile_size_limit: 100\nlogfile_max_num: 0", usize::MAX),
        ("logfile_size_limit: 100\nlogfile_max_num: -42", usize::MAX),
        ("logfile_size_limit: 100", usize::MAX),
    ] {
        let config = "listen: \"127.0.0.1:-1\"\npid_file: pid\nlog_file: \"server.log\"";
        let mut server = Server::launch(Some(&format!("{config}\n{limits}")), &[]);
        wait_until("the pid file", || server.path("pid").exists().then_some(()));
        server.signal("TERM");
        server.wait_for_exit();
        let files = std::fs::read_dir(server.path("")).expect("the directory");
        let logs = files.filter_map(|f| f.expect("a file").file_name().into_string().ok());
        let logs = logs.filter(|name| name.starts_with("server.log")).count();
        if max == usize::MAX {
            assert!(logs > 5, "{limits}: {logs}");
        } else {
            assert_eq!(logs, max, "{limits}");
        }
    }
}
