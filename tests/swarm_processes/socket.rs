//! A connection that never blocks, because its server may be paused.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

pub struct Socket {
    stream: TcpStream,
    /// What has arrived and has yet to be parsed.
    pub input: Vec<u8>,
    output: Vec<u8>,
    /// Nothing more will arrive.
    pub has_ended: bool,
}

impl Socket {
    /// Returns `None` if nobody listens.
    pub fn open(address: SocketAddr) -> Option<Socket> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).ok()?;
        Some(Socket { stream, input: Vec::new(), output: Vec::new(), has_ended: false })
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
        self.flush();
    }

    /// After an error, the next read finds the end of the connection.
    fn flush(&mut self) {
        while !self.output.is_empty() {
            let Ok(count) = self.stream.write(&self.output) else { return };
            self.output.drain(..count);
        }
    }

    /// Writes and reads as much as the socket allows.
    pub fn exchange(&mut self) {
        self.flush();
        let outcome = self.stream.read_to_end(&mut self.input);
        self.has_ended |= !outcome.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    }
}

/// Waits until one of the sockets has input, but no longer than `limit`.
pub fn wait_for_input<'a>(sockets: impl Iterator<Item = &'a Socket>, limit: Duration) {
    let open = sockets.filter(|socket| !socket.has_ended);
    let mut fds: Vec<_> =
        open.map(|it| PollFd::new(it.stream.as_fd(), PollFlags::POLLIN)).collect();
    // After an interruption, the caller finds no input and waits again.
    let _ = poll(&mut fds, PollTimeout::try_from(limit).expect("a short wait"));
}
