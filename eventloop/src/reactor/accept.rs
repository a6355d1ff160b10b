//! Listeners, and accepting connections.

use super::service::{ListenerId, Service};
use super::{Core, KIND_ACCEPT, LISTENERS, Timer, WAKER};
use crate::Token;
use crate::local::LocalListener;
use mio::Interest;
use mio::net::{TcpListener, TcpStream};
use mio::unix::SourceFd;
use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// The maximum number of connections accepted in one pass.
const ACCEPTS_PER_PASS: usize = 128;
/// The first pause after a failed accept. The pause doubles up to the maximum.
const ACCEPT_PAUSE_MIN_MS: u64 = 10;
const ACCEPT_PAUSE_MAX_MS: u64 = 1000;

enum Socket {
    Tcp(TcpListener),
    Local(LocalListener),
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Tcp(socket) => socket.as_fd(),
            Socket::Local(local) => local.socket.as_fd(),
        }
    }
}

pub(super) struct Listener {
    socket: Socket,
    pause_ms: u64,
    /// Accepting has failed, and is retried when a timer fires instead of when a peer connects.
    pub(super) paused: bool,
    pub(super) ready: bool,
    /// The last accepted connection got a reserved file descriptor.
    is_short: bool,
}

impl Listener {
    /// Accepts a connection, unless that would use a second reserved file descriptor. Descriptors
    /// from `reserved_from` up are reserved.
    pub(super) fn accept(&mut self, reserved_from: RawFd) -> io::Result<(TcpStream, SocketAddr)> {
        if self.is_short {
            // Duplicate a descriptor to find the number that `accept` would return. The system
            // always assigns the lowest free number.
            let next = self.socket.as_fd().try_clone_to_owned()?;
            if next.as_raw_fd() >= reserved_from {
                return Err(io::Error::from_raw_os_error(libc::EMFILE));
            }
        }
        let accepted = match &self.socket {
            Socket::Tcp(socket) => socket.accept(),
            Socket::Local(socket) => socket.accept(),
        };
        self.is_short =
            accepted.as_ref().is_ok_and(|(stream, _)| stream.as_raw_fd() >= reserved_from);
        accepted
    }
}

impl<S: Service> Core<S> {
    /// Starts listening. New connections are reported through [`Service::accepted`].
    ///
    /// # Errors
    /// The listener cannot be registered with the poll.
    pub fn listen(&mut self, id: ListenerId, socket: TcpListener) -> io::Result<()> {
        self.add_listener(id, Socket::Tcp(socket))
    }

    /// Like [`Core::listen`], on a Unix socket.
    ///
    /// # Errors
    /// The listener cannot be registered with the poll.
    pub fn listen_locally(&mut self, id: ListenerId, socket: LocalListener) -> io::Result<()> {
        self.add_listener(id, Socket::Local(socket))
    }

    fn add_listener(&mut self, id: ListenerId, socket: Socket) -> io::Result<()> {
        let at = id.0 as usize;
        debug_assert!(at < WAKER - LISTENERS);
        let descriptor = socket.as_fd().as_raw_fd();
        let source = &mut SourceFd(&descriptor);
        self.registry.register(source, mio::Token(LISTENERS + at), Interest::READABLE)?;
        if self.listeners.len() <= at {
            self.listeners.resize_with(at + 1, || None);
        }
        self.listeners[at] =
            Some(Listener { socket, pause_ms: 0, paused: false, ready: false, is_short: false });
        Ok(())
    }

    /// Reserves the file descriptors from `first` up for the rest of the process. While no lower
    /// descriptor is free, accepting pauses as if the process had run out of descriptors.
    pub fn keep_descriptors(&mut self, first: RawFd) {
        self.reserved_from = first;
    }

    /// Stops listening and closes the socket.
    pub fn unlisten(&mut self, id: ListenerId) {
        if let Some(l) = self.listeners.get_mut(id.0 as usize)
            && let Some(l) = l.take()
        {
            // The socket is closed below in any case, which also takes it out of the poll.
            let _ = self.registry.deregister(&mut SourceFd(&l.socket.as_fd().as_raw_fd()));
        }
    }

    pub(super) fn accept(&mut self, service: &mut S, id: ListenerId) {
        for _ in 0..ACCEPTS_PER_PASS {
            let Some(Some(l)) = self.listeners.get_mut(id.0 as usize) else { return };
            match l.accept(self.reserved_from) {
                Ok((stream, peer)) => {
                    l.pause_ms = 0;
                    service.accepted(self, id, stream, peer);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    l.ready = false;
                    return;
                }
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted
                    ) => {}
                Err(e) => {
                    l.pause_ms = (l.pause_ms * 2).clamp(ACCEPT_PAUSE_MIN_MS, ACCEPT_PAUSE_MAX_MS);
                    l.ready = false;
                    l.paused = true;
                    let pause = l.pause_ms;
                    service.accept_failed(id, &e, Duration::from_millis(pause));
                    let token = Token { key: u32::from(id.0), generation: 0 };
                    let tick = self.now + pause;
                    self.wheel.arm(tick, Timer { token, kind: KIND_ACCEPT, tick });
                    return;
                }
            }
        }
    }
}
