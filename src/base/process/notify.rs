//! Notifies systemd that the server is ready (`Type=notify`), by sending a datagram to the socket
//! that systemd names.

use std::io;
use std::os::unix::net::UnixDatagram;

/// Tells systemd that clients can connect, if the server is one of its services.
///
/// # Errors
/// The datagram cannot be sent.
pub fn ready() -> io::Result<()> {
    match std::env::var("NOTIFY_SOCKET") {
        Ok(socket) => send_ready(&socket),
        Err(_) => Ok(()),
    }
}

fn send_ready(socket: &str) -> io::Result<()> {
    let address = platform::socket_address(socket)?;
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(|_| ())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    #[test]
    fn sockets_have_a_path_or_an_abstract_name() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("notify");
        let path = path.to_str().expect("UTF-8");
        let name = format!("nats-server-test-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(&name).expect("a name");
        for (listener, socket) in [
            (UnixDatagram::bind(path), path.to_owned()),
            (UnixDatagram::bind_addr(&abstract_name), format!("@{name}")),
        ] {
            if socket.starts_with('@') && platform::is_portable() {
                continue;
            }
            let listener = listener.expect("bound");
            send_ready(&socket).expect("sent");
            let mut text = [0; 32];
            let length = listener.recv(&mut text).expect("received");
            assert_eq!(&text[..length], b"READY=1");
        }
        assert!(send_ready("/nonexistent/notify").is_err());
    }
}
