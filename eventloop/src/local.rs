//! Unix sockets as connections of a reactor.
//!
//! Their descriptors are held as [`TcpStream`]s. Reading, writing, polling and closing are the same
//! system calls, so the message path needs no special case. Only the calls for addresses and TCP
//! options fail.

use mio::net::{TcpStream, UnixListener, UnixStream};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The address of a peer that has no IP address. It is not the loopback address, which rules may
/// trust.
pub const LOCAL_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Creates an in-process connection. Returns the end for a reactor, and a blocking end for the
/// peer.
///
/// # Errors
/// The system has no file descriptors left.
pub fn local_pair() -> io::Result<(TcpStream, std::os::unix::net::UnixStream)> {
    let (own, other) = std::os::unix::net::UnixStream::pair()?;
    own.set_nonblocking(true)?;
    Ok((OwnedFd::from(own).into(), other))
}

/// A listening Unix socket. The socket's file is removed when this value is dropped.
pub struct LocalListener {
    pub(crate) socket: UnixListener,
    path: PathBuf,
}

impl LocalListener {
    /// Listens at `path`, replacing a stale socket file that a killed process has left there.
    ///
    /// # Errors
    /// Returns the system's error, for example if another process listens there or the path is
    /// another kind of file.
    pub fn bind(path: &Path) -> io::Result<LocalListener> {
        let is_stale = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
            && UnixStream::connect(path)
                .is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused);
        if is_stale {
            fs::remove_file(path)?;
        }
        Ok(LocalListener { path: std::path::absolute(path)?, socket: UnixListener::bind(path)? })
    }

    pub(crate) fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, _) = self.socket.accept()?;
        Ok((OwnedFd::from(stream).into(), LOCAL_PEER))
    }
}

impl Drop for LocalListener {
    fn drop(&mut self) {
        // If the removal fails, the file is replaced at the next startup.
        let _ = fs::remove_file(&self.path);
    }
}
