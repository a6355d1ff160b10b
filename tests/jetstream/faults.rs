//! Full disks and other storage faults.

use crate::{api, client, config, create, request, start};
use std::net::TcpStream;
use support::Server;

#[test]
fn a_write_error_affects_only_its_own_stream_and_fails_the_health_check() {
    let store = tempfile::tempdir().expect("a directory");
    let settings = config(store.path(), "", "");
    let mut server = Server::start_with_file_size(256 * 1024, &settings);
    let mut wire = client(&server, "");
    create(&mut wire, "F", "");
    create(&mut wire, "M", r#","storage":"memory""#);
    let (mut stored, mut refused) = (0, 0);
    for _ in 0..4 {
        assert!(request(&mut wire, "F", &"x".repeat(10_000)).contains("\"seq\""));
        stored += 1;
    }
    // Publish more than fits: acknowledged messages are stored, and the rest are not acknowledged.
    for _ in 0..60 {
        wire.send(format!("PUB F inbox 10000\r\n{}\r\n", "x".repeat(10_000)));
    }
    server.wait_for_monitor("/healthz?js-enabled-only=false", |health| {
        health["status"] == "unavailable"
            && health["error"].as_str().is_some_and(|text| text.contains("'$G > F'"))
    });
    // Acknowledgements come in order, then the reply of the other stream.
    wire.send("PUB M inbox 1\r\nx\r\n");
    loop {
        let (_, response) = wire.message();
        let response: serde_json::Value = serde_json::from_slice(&response).expect("JSON");
        if response["error"]["err_code"] == 10077 {
            refused += 1;
            continue;
        }
        if response["stream"] == "M" {
            assert_eq!(response["seq"], 1, "the server goes on");
            break;
        }
        stored += 1;
        assert_eq!(response["seq"], stored, "{response}");
    }
    assert!(stored < 64, "not everything fits");
    assert_eq!(stored + refused, 64, "everybody is answered");
    server.signal("KILL");
    server.wait_for_exit();
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    let found = api(&mut wire, "STREAM.INFO.F", "")["state"]["messages"].as_u64();
    assert!(found >= Some(stored), "{found:?} of {stored}");
}

/// Regression test: unauthenticated connections used up all descriptors. A stream that needed a new
/// file then accepted no messages until the server was restarted.
#[test]
fn idle_connections_cannot_use_up_the_file_descriptors_that_streams_need() {
    let store = tempfile::tempdir().expect("a directory");
    let settings = config(store.path(), "", "");
    let server = Server::start_with_open_files(128, &settings);
    let mut wire = client(&server, "");
    // A new file is needed for every few messages.
    create(&mut wire, "F", r#","max_bytes":100000"#);
    let connect = |_| TcpStream::connect(server.address()).expect("connected");
    let idle: Vec<TcpStream> = (0..150).map(connect).collect();
    server.wait_for_log("Temporary Client Accept Error");
    for _ in 0..40 {
        let response = request(&mut wire, "F", &"x".repeat(10_000));
        assert!(!response.contains("error"), "{response}");
    }
    assert_eq!(server.monitor("/healthz")["status"], "ok");
    drop(idle);
    client(&server, "");
}

/// Regression test: both servers wrote to the same files, and acknowledged messages were lost.
#[test]
fn a_second_server_on_a_store_directory_is_refused() {
    let store = tempfile::tempdir().expect("a directory");
    let settings = config(store.path(), "", "");
    let mut first = Server::start(&settings);
    let second = format!("listen: \"127.0.0.1:-1\"\n{settings}");
    let (code, output) = Server::launch(Some(&second), &[]).wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    let text = if support::is_portable() {
        "is in use by another server".to_owned()
    } else {
        format!("is in use by process {}", first.pid())
    };
    assert!(output.contains(&text) && output.contains("-sd DIRECTORY"), "{output}");
    // A crash leaves no lock behind.
    first.signal("KILL");
    first.wait_for_exit();
    Server::start(&settings);
}
