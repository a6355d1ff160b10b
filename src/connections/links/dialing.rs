//! Connecting to other servers: looking up names and waiting for sockets is done by threads of their own.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Time for a connection to come about, unless another one is configured.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to one of the addresses that a `host:port` stands for, tried in an order that `random` decides;
/// those for which `is_own` holds are left out.
///
/// # Errors
/// The text of the last failure, or that only this server is there.
pub fn dial(
    address: &str,
    random: u64,
    timeout: Duration,
    is_own: impl Fn(&SocketAddr) -> bool,
) -> Result<(TcpStream, SocketAddr), String> {
    let (host, _) = crate::base::config::url::split_host_port(address)?;
    let looked_up = address.to_socket_addrs();
    let found = looked_up.map_err(|e| format!("lookup for host \"{host}\": {}", plain(&e)))?;
    let mut found: Vec<SocketAddr> = found.collect();
    if host.parse::<IpAddr>().is_err() {
        found.retain(|address| !is_own(address));
        if found.is_empty() {
            return Err("no other server has that name".to_owned());
        }
        let start = (random % found.len() as u64) as usize;
        found.rotate_left(start);
    }
    let mut failure = String::new();
    for address in found {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => {
                stream.set_nonblocking(true).map_err(|e| e.to_string())?;
                return Ok((stream, address));
            }
            Err(e) => failure = format!("dial tcp {address}: {}", failed(&e)),
        }
    }
    Err(failure)
}

fn failed(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => format!("connect: {}", crate::base::process::errno::error_text(error)),
    }
}

fn plain(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.rsplit(": ").next().unwrap_or_default();
    if text == "Name or service not known" { "no such host".to_owned() } else { text.to_owned() }
}
