//! Clients on a Unix socket.

use std::os::unix::net::{UnixListener, UnixStream};
use support::{Server, Wire, connect_line};

#[test]
fn a_unix_socket_replaces_a_stale_socket_file_serves_clients_and_is_removed_on_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let config = format!("unix_socket: {path:?}\nauthorization {{ token: secret }}");
    let mut killed = Server::start(&config);
    killed.signal("KILL");
    killed.wait_for_exit();
    assert!(path.exists());
    let mut server = Server::start(&config);
    let connect = |options| {
        let mut wire = Wire::over_socket(UnixStream::connect(&path).unwrap());
        wire.take_first_info();
        wire.send(connect_line(options));
        wire
    };
    connect("").expect_error("Authorization Violation");
    let login = r#""auth_token":"secret""#;
    let mut local = connect(login);
    local.until_pong();
    local.send("SUB a 1\r\n");
    local.sync();
    let (mut remote, payload) = (server.client(login), "x".repeat(1_000_000));
    remote.send(format!("PUB a 1000000\r\n{payload}\r\n"));
    assert!(local.message().1 == payload.as_bytes());
    assert!(server.reload("unix_socket: other").unwrap_err().contains("UnixSocket"));
    server.signal("TERM");
    server.wait_for_exit();
    assert!(!path.exists());
}

#[test]
fn startup_fails_if_the_socket_path_is_a_file_or_a_socket_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let [file, socket] = ["file", "socket"].map(|name| directory.path().join(name));
    std::fs::write(&file, "data").unwrap();
    let _other = UnixListener::bind(&socket).unwrap();
    for path in [file, socket] {
        let config = nats_server::embed::Config::from_text(&format!("unix_socket: {path:?}"));
        let builder = nats_server::embed::Builder::new(config.unwrap()).without_client_port();
        let error = builder.log(|_, _| {}).start().err().expect("an error");
        assert!(error.to_string().contains("Unable to listen on Unix socket"), "{error}");
        assert!(path.exists());
    }
}
