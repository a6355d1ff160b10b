//! Looking up host names with the C library's `getaddrinfo`.
//!
//! The resolver of musl, which the static binaries use, gives up earlier than those of Go and
//! glibc. musl ignores the search domains for a name with at least `ndots` dots, and stops at a
//! search domain that returns an empty answer. [`lookup`] then tries the remaining names. With any
//! other C library, a lookup is one call.

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// The reason why [`lookup`] failed.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The address has no port.
    #[error("invalid socket address")]
    MissingPort,
    /// The port is not a number from 0 to 65535.
    #[error("invalid port value")]
    InvalidPort,
    /// The name does not exist, or has no address. The text is the Go server's.
    #[error("no such host")]
    NotFound,
    /// The resolver failed, for example because no name server answered.
    #[error("{}", reason_of(.0))]
    Resolver(io::Error),
}

impl From<dns_lookup::LookupError> for LookupError {
    fn from(error: dns_lookup::LookupError) -> LookupError {
        match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => LookupError::NotFound,
            _ => LookupError::Resolver(error.into()),
        }
    }
}

impl From<LookupError> for io::Error {
    fn from(error: LookupError) -> io::Error {
        io::Error::other(format!("failed to lookup address information: {error}"))
    }
}

/// Returns the resolver's own words, without the introduction that `dns_lookup` adds.
fn reason_of(error: &io::Error) -> String {
    error.to_string().rsplit(": ").next().unwrap_or_default().to_owned()
}

/// Returns the addresses of a `host:port`. Blocks while it waits for a name server.
///
/// # Errors
/// The text is not `host:port`, or the host does not resolve.
pub fn lookup(address: &str) -> Result<Vec<SocketAddr>, LookupError> {
    // The resolver takes an address with a zone, such as `fe80::1%eth0`, only without brackets.
    let address = address.replace(['[', ']'], "");
    let (host, port) = address.rsplit_once(':').ok_or(LookupError::MissingPort)?;
    let port = port.parse().map_err(|_| LookupError::InvalidPort)?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    match resolve(host, port) {
        Err(LookupError::NotFound) if cfg!(target_env = "musl") => {
            // Without the file, there are no search domains.
            let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
            let names = absolute_names(host, &resolv_conf);
            names.iter().find_map(|name| resolve(name, port).ok()).ok_or(LookupError::NotFound)
        }
        result => result,
    }
}

/// Asks the system's resolver once.
fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    // Without a socket type, the resolver returns each address once for every type.
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let mut addresses = Vec::new();
    // An entry is an error if its address is neither IPv4 nor IPv6.
    for mut entry in getaddrinfo(Some(host), None, Some(hints))?.flatten() {
        entry.sockaddr.set_port(port);
        addresses.push(entry.sockaddr);
    }
    Ok(addresses)
}

/// Returns `host` in each search domain, and then in the root domain.
fn absolute_names(host: &str, resolv_conf: &str) -> Vec<String> {
    if host.ends_with('.') {
        return Vec::new();
    }
    let mut lines = resolv_conf.lines().rev();
    let search = lines.find_map(|line| line.strip_prefix("search").or(line.strip_prefix("domain")));
    let Some(search) = search else { return Vec::new() };
    search
        .split_whitespace()
        .map(|domain| domain.trim_end_matches('.'))
        .filter(|domain| !domain.is_empty())
        .map(|domain| format!("{host}.{domain}."))
        .chain([format!("{host}.")])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_tried_in_each_domain_of_the_last_search_list() {
        let resolv_conf = "domain old.test\nsearch a.test\tb.test. .\n# search c.test\n";
        assert_eq!(
            absolute_names("n1.east", resolv_conf),
            ["n1.east.a.test.", "n1.east.b.test.", "n1.east."]
        );
        assert!(absolute_names("n1.east.", resolv_conf).is_empty());
        assert!(absolute_names("n1.east", "nameserver 192.0.2.1\n").is_empty());
    }

    #[test]
    fn an_ip_address_resolves_to_itself() {
        for text in ["127.0.0.1:4222", "[::1]:4222", "[fe80::1%1]:4222"] {
            assert_eq!(lookup(text).unwrap(), [text.parse::<SocketAddr>().unwrap()]);
        }
    }

    #[test]
    fn a_dns_timeout_is_not_reported_as_name_not_found() {
        let error = |code| LookupError::from(dns_lookup::LookupError::new(code));
        assert!(matches!(error(libc::EAI_NONAME), LookupError::NotFound));
        assert!(matches!(error(libc::EAI_NODATA), LookupError::NotFound));
        assert!(matches!(error(libc::EAI_AGAIN), LookupError::Resolver(_)));
        assert!(!error(libc::EAI_AGAIN).to_string().contains(':'));
    }

    #[test]
    fn localhost_resolves_to_loopback_addresses_with_the_port() {
        let addresses = lookup("localhost:4222").unwrap();
        assert!(!addresses.is_empty());
        assert!(addresses.iter().all(|it| it.ip().is_loopback() && it.port() == 4222));
    }

    #[test]
    fn a_malformed_address_is_refused_without_a_query() {
        assert!(matches!(lookup("localhost"), Err(LookupError::MissingPort)));
        assert!(matches!(lookup("localhost:65536"), Err(LookupError::InvalidPort)));
        assert!(matches!(lookup("local\0host:1"), Err(LookupError::Resolver(_))));
    }
}
