//! Opening listeners.

use crate::advertise::join_host_port;
use crate::config::options::listen::Port;
use crate::lookup::{LookupError, lookup};
use crate::process::errno::error_text;
use socket2::{Domain, Protocol, Socket, Type};
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

/// The maximum number of connections that may wait to be accepted. The kernel may lower this limit.
const BACKLOG: i32 = 4096;

/// A listener could not be opened.
#[derive(Debug)]
pub struct ListenError {
    host: String,
    port: Port,
    reason: Reason,
}

#[derive(Debug)]
enum Reason {
    /// The port number is out of range.
    Port,
    /// The host has no address.
    Lookup(LookupError),
    /// A system call failed. The string is the call's name, which precedes the error in the
    /// message.
    System(&'static str, io::Error),
}

impl ListenError {
    /// `host:port` as configured; 0 for any port.
    pub fn address(&self) -> String {
        let port = self.port.to_bind().map_or(self.port.configured(), i64::from);
        join_host_port(&self.host, port)
    }

    /// Returns advice for the operator. `option` is the option that selects another port.
    pub fn hint(&self, option: &str) -> Option<String> {
        let Reason::System(_, error) = &self.reason else { return None };
        let port = self.port;
        Some(match error.raw_os_error()? {
            libc::EADDRINUSE => format!(
                "Another process listens on port {port}: stop it, or choose another port with \
                 {option}"
            ),
            libc::EACCES => format!(
                "Port {port} is for privileged processes: choose one above 1023 with {option}"
            ),
            libc::EADDRNOTAVAIL => format!("This machine has no address {}", self.host),
            _ => return None,
        })
    }
}

impl fmt::Display for ListenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reason {
            Reason::Port => write!(f, "listen tcp: address {}: invalid port", self.port),
            Reason::Lookup(error) => {
                write!(f, "listen tcp: lookup {}: {error}", self.host)
            }
            Reason::System(step, error) => {
                write!(f, "listen tcp {}: {step}{}", self.address(), error_text(error))
            }
        }
    }
}

impl std::error::Error for ListenError {}

/// `host:port`, with brackets around an IPv6 address.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Listens on a host and port, and returns the listener with its actual address. `0.0.0.0` and `::`
/// accept both IPv4 and IPv6 connections.
///
/// # Errors
/// The host has no address, the port is out of range, or a system call fails.
pub fn listen(host: &str, port: Port) -> Result<(TcpListener, SocketAddr), ListenError> {
    let failed = |reason| ListenError { host: host.to_owned(), port, reason };
    let number = port.to_bind().ok_or_else(|| failed(Reason::Port))?;

    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let any = matches!(bare, "" | "0.0.0.0" | "::");
    let result = if any {
        open(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), number), true)
            // Fall back to IPv4 on a system without IPv6.
            .or_else(|_| open(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), number), false))
    } else {
        lookup(&host_port(bare, number))
            .and_then(|addresses| preferred_address(addresses).ok_or(LookupError::NotFound))
            .map_err(Reason::Lookup)
            .and_then(|address| open(address, false))
    };

    let listener = result.map_err(failed)?;
    let address = listener.local_addr().map_err(|e| failed(Reason::System("", e)))?;
    Ok((listener, address))
}

/// Picks the first IPv4 address of a host name, or else the first address, as the Go server does.
/// Resolvers list `::1` first for `localhost`, but many clients dial `127.0.0.1`.
fn preferred_address(addresses: impl IntoIterator<Item = SocketAddr>) -> Option<SocketAddr> {
    addresses.into_iter().min_by_key(SocketAddr::is_ipv6)
}

/// Opens the listener, or tells which step failed.
fn open(address: SocketAddr, both_families: bool) -> Result<TcpListener, Reason> {
    let at = |step: &'static str| move |e: io::Error| Reason::System(step, e);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))
        .map_err(at("socket: "))?;
    if address.is_ipv6() {
        socket.set_only_v6(!both_families).map_err(at("setsockopt: "))?;
    }
    socket.set_reuse_address(true).map_err(at("setsockopt: "))?;
    socket.bind(&address.into()).map_err(at("bind: "))?;
    socket.listen(BACKLOG).map_err(at("listen: "))?;
    socket.set_nonblocking(true).map_err(at("setnonblock: "))?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[test]
    fn a_wildcard_address_accepts_ipv4_and_ipv6() {
        let (listener, address) = listen("0.0.0.0", Port::RANDOM).unwrap();
        listener.set_nonblocking(false).unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).unwrap();
        let (_, peer) = listener.accept().unwrap();
        assert_eq!(peer.ip().to_canonical(), IpAddr::V4(Ipv4Addr::LOCALHOST));
    }

    #[test]
    fn listen_errors_name_the_address_and_the_cause() {
        let (_listener, address) = listen("127.0.0.1", Port::RANDOM).unwrap();
        let e = listen("127.0.0.1", Port::from(address.port())).unwrap_err();
        let at = format!("127.0.0.1:{}", address.port());
        assert_eq!(e.to_string(), format!("listen tcp {at}: bind: address already in use"));
        assert_eq!(e.address(), at);
        let hint = e.hint("-p").unwrap();
        assert!(hint.ends_with("stop it, or choose another port with -p"), "{hint}");
        let e = listen("192.0.2.1", Port::RANDOM).unwrap_err();
        assert_eq!(e.hint("-p").as_deref(), Some("This machine has no address 192.0.2.1"));
        let e = listen("127.0.0.1", Port::new(70_000)).unwrap_err();
        assert_eq!(e.to_string(), "listen tcp: address 70000: invalid port");
        let e = listen("not a host", Port::RANDOM).unwrap_err();
        assert!(e.to_string().starts_with("listen tcp: lookup not a host: "), "{e}");
        assert_eq!(e.address(), "not a host:0");
    }

    #[test]
    fn a_host_name_with_both_families_listens_on_its_first_ipv4_address() {
        let [ipv6, first, second] = ["[::1]:1", "127.0.0.2:1", "127.0.0.1:1"]
            .map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(preferred_address([ipv6, first, second]), Some(first));
        assert_eq!(preferred_address([ipv6]), Some(ipv6));
    }

    #[test]
    fn ipv6_hosts_get_brackets() {
        assert_eq!(host_port("::1", 4222), "[::1]:4222");
        assert_eq!(host_port("127.0.0.1", 1), "127.0.0.1:1");
    }
}
