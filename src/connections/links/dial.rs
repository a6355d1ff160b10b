//! Dialing other servers. Name lookups and connects block, so they run on threads of their own.

use super::SetupError;
use crate::server::ServerConnections;
use crate::worker::{ConnectionOrigin, ReactorMessage};
use cluster_links::Endpoint;
use nats_base::advertise::parse_host_port;
use nats_base::config::options::Options;
use nats_base::config::url::{AddressError, Url, split_host_port};
use nats_base::lookup::lookup;
use nats_base::process::host::interface_addresses;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// The default connect timeout.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why [`dial`] failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DialError {
    /// The address is not of the form `host:port`.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The name does not resolve.
    #[error("lookup for host \"{host}\": {reason}")]
    Lookup { host: String, reason: String },
    /// The name resolves only to this server.
    #[error("no other server has that name")]
    OnlyItself,
    /// No address accepted the connection; holds the last failure.
    #[error("{0}")]
    Connect(String),
}

/// Connects to one of the addresses that a `host:port` resolves to. `random` picks the first one to
/// try.
///
/// # Errors
/// The name does not resolve to another server that accepts the connection.
pub(crate) fn dial(
    address: &str,
    random: u64,
    timeout: Duration,
) -> Result<(TcpStream, SocketAddr), DialError> {
    connect_to_any(resolve(address, |_| false)?, random, timeout).map_err(DialError::Connect)
}

/// Returns the addresses of a `host:port`. For a host name, the addresses for which `is_own`
/// returns `true` are omitted.
///
/// # Errors
/// The name does not resolve to another server.
pub(crate) fn resolve(
    address: &str,
    is_own: impl Fn(&SocketAddr) -> bool,
) -> Result<Vec<SocketAddr>, DialError> {
    let (host, _) = split_host_port(address)?;
    let mut found = lookup(address)
        .map_err(|e| DialError::Lookup { host: host.to_owned(), reason: e.to_string() })?;
    if host.parse::<IpAddr>().is_err() {
        found.retain(|address| !is_own(address));
        if found.is_empty() {
            return Err(DialError::OnlyItself);
        }
    }
    Ok(found)
}

/// Tries the addresses in turn, from the one that `random` picks.
pub(crate) fn connect_to_any(
    mut found: Vec<SocketAddr>,
    random: u64,
    timeout: Duration,
) -> Result<(TcpStream, SocketAddr), String> {
    let start = random.checked_rem(found.len() as u64).unwrap_or(0);
    found.rotate_left(start as usize);
    let mut failure = String::new();
    for address in found {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => {
                stream.set_nonblocking(true).map_err(|e| e.to_string())?;
                return Ok((stream, address));
            }
            Err(e) => failure = format!("dial tcp {address}: {}", connect_error_text(&e)),
        }
    }
    Err(failure)
}

/// Returns whether a failed attempt should be logged above debug level. `again` marks a reconnect.
pub(crate) fn is_reported(options: &Options, attempt: u32, again: bool) -> bool {
    let every = if again { options.reconnect_error_reports } else { options.connect_error_reports };
    attempt == 1 || attempt.is_multiple_of(u32::try_from(every).unwrap_or(1).max(1))
}

/// The address and the credentials in a configured URL.
pub(crate) fn endpoint(url: &Url) -> Endpoint {
    let user = url.user.as_ref().map(|user| {
        let password = user.password.as_ref().map_or("", |password| password.expose());
        (user.name.clone(), password.to_owned())
    });
    Endpoint { address: url.host.clone(), user }
}

/// Hands a dialed connection to the reactor with the fewest connections.
pub(crate) fn hand_over(
    server: &ServerConnections,
    origin: ConnectionOrigin,
    (stream, peer): (TcpStream, SocketAddr),
) {
    let index = server.reactors.choose();
    match server.reactors.get(index) {
        Some(reactor) if !server.core().is_shutting_down() => {
            reactor.send(ReactorMessage::Adopt(
                origin,
                eventloop::TcpStream::from_std(stream),
                peer,
            ));
        }
        _ => server.reactors.release(index),
    }
}

/// Returns the host and port to announce for a listener: `advertise` if set, else the configured
/// host, or one of the machine's addresses if it listens on all of them.
///
/// # Errors
/// `advertise` is not a valid address; the text names `option`.
pub(crate) fn advertised(
    option: &'static str,
    advertise: &str,
    host: &str,
    address: SocketAddr,
) -> Result<(String, i64), SetupError> {
    if !advertise.is_empty() {
        return parse_host_port(advertise, address.port()).map_err(|source| {
            SetupError::Advertise { option, advertise: advertise.to_owned(), source }
        });
    }
    let all = address.ip().is_unspecified().then(interface_addresses);
    let reachable = all.into_iter().flatten().find(|ip| !ip.is_loopback());
    Ok((reachable.map_or_else(|| host.to_owned(), |ip| ip.to_string()), address.port().into()))
}

fn connect_error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => format!("connect: {}", nats_base::process::errno::error_text(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dials_spread_over_the_addresses_of_a_name() {
        let listeners = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let reached = |random| connect_to_any(addresses.to_vec(), random, DIAL_TIMEOUT).unwrap().1;
        assert_eq!([3, 4, 5].map(reached), addresses);
    }

    #[test]
    fn a_host_name_is_resolved_and_the_servers_own_addresses_are_skipped() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let reached = |host: &str, random, is_own: bool| {
            let address = format!("{host}:{}", at.port());
            resolve(&address, |_| is_own)
                .map(|found| connect_to_any(found, random, DIAL_TIMEOUT).unwrap().1)
        };
        // All addresses of the name are tried, whichever address comes first.
        for random in 0..4 {
            assert_eq!(reached("localhost", random, false), Ok(at));
        }
        assert_eq!(reached("localhost", 0, true), Err(DialError::OnlyItself));
        assert_eq!(reached("127.0.0.1", 0, true), Ok(at), "an address is taken as it is");
        let error = dial("localhost", 0, DIAL_TIMEOUT).unwrap_err();
        assert!(error.to_string().contains("missing port"));
    }
}
