//! Parses `host:port` addresses, and determines the addresses that a server advertises.

use std::fmt;
use std::net::IpAddr;

use crate::config::url::{AddressError, split_host_port};
use crate::process::host::is_global_unicast;
use parser::compat::quote::quoted;

/// Joins host and port; a host that holds a colon is put in brackets.
pub fn join_host_port(host: &str, port: impl fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The reason why a `host:port` text is invalid, in the Go server's wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    /// The text is empty.
    #[error("no hostport specified")]
    Empty,
    /// The text does not split into host and port.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The port is not a number, or is too large.
    #[error("strconv.Atoi: parsing {}: {}", quoted(.0), .1)]
    Port(String, &'static str),
}

/// Parses `host[:port]`. A port that is missing, 0 or -1 becomes the default; blanks around
/// either part are dropped. A port outside 1 to 65535 is returned like any other, because the
/// receiver may give it a meaning.
///
/// # Errors
/// The text is empty, or does not have that form.
pub fn parse_host_port(text: &str, default_port: u16) -> Result<(String, i64), HostPortError> {
    if text.is_empty() {
        return Err(HostPortError::Empty);
    }

    let completed;
    let (host, port) = match split_host_port(text) {
        Err(error) if error.is_missing_port() => {
            completed = format!("{text}:{default_port}");
            split_host_port(&completed)?
        }
        other => other?,
    };

    let port = port.trim();
    let number: i64 = match port.parse() {
        Ok(number) => number,
        Err(error) => {
            use std::num::IntErrorKind::{NegOverflow, PosOverflow};
            let reason = match error.kind() {
                PosOverflow | NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            return Err(HostPortError::Port(port.to_owned(), reason));
        }
    };

    let port = if matches!(number, 0 | -1) { default_port.into() } else { number };
    Ok((host.trim().to_owned(), port))
}

/// Returns this machine's externally reachable addresses if `host` is a wildcard address (`0.0.0.0`
/// or `::`), and otherwise `None`.
pub(crate) fn non_local_ips(host: &str, interfaces: &[IpAddr]) -> Option<Vec<IpAddr>> {
    let ip: IpAddr = host.parse().ok()?;
    if !ip.to_canonical().is_unspecified() {
        return None;
    }
    Some(interfaces.iter().copied().filter(|ip| is_global_unicast(*ip)).collect())
}

/// The URLs a server advertises for a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectUrls {
    /// `host:port` texts, in order.
    pub urls: Vec<String>,
    /// The host is a wildcard address, but the machine has no address that can be advertised. The
    /// caller logs the error `Address "<host>" can not be resolved properly`.
    pub is_unresolved: bool,
}

/// Determines the addresses to advertise: the configured address if there is one, all reachable
/// addresses if the listener is bound to a wildcard address, and otherwise the listener's own
/// address. `port` is the listener's port, and `interfaces` are this machine's addresses.
///
/// # Errors
/// The configured text is not `host[:port]`.
pub fn connect_urls(
    advertise: &str,
    host: &str,
    port: u16,
    interfaces: &[IpAddr],
) -> Result<ConnectUrls, HostPortError> {
    if !advertise.is_empty() {
        let (host, port) = parse_host_port(advertise, port)?;
        return Ok(ConnectUrls { urls: vec![join_host_port(&host, port)], is_unresolved: false });
    }

    let urls: Vec<String> = non_local_ips(host, interfaces)
        .unwrap_or_default()
        .iter()
        .map(|ip| join_host_port(&ip.to_canonical().to_string(), port))
        .collect();
    if !urls.is_empty() {
        return Ok(ConnectUrls { urls, is_unresolved: false });
    }

    if host == "0.0.0.0" || host == "::" {
        return Ok(ConnectUrls { urls, is_unresolved: true });
    }
    Ok(ConnectUrls { urls: vec![join_host_port(host, port)], is_unresolved: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().expect("an address")).collect()
    }

    #[test]
    fn host_and_port_are_parsed_with_a_default_port() {
        let table = [
            ("hub.test:80", "hub.test", 80),
            ("  hub.test :  80 ", "hub.test", 80),
            // A missing port, zero and -1 select the default port.
            ("hub", "hub", 4222),
            ("  hub ", "hub", 4222),
            ("hub:0", "hub", 4222),
            ("hub: 0 ", "hub", 4222),
            ("hub:-1", "hub", 4222),
            ("hub : -1", "hub", 4222),
            ("[::1]:80", "::1", 80),
            ("[::1]", "::1", 4222),
            (":80", "", 80),
            ("hub:70000", "hub", 70_000),
            ("hub:-5", "hub", -5),
        ];
        for (text, host, port) in table {
            assert_eq!(parse_host_port(text, 4222), Ok((host.to_owned(), port)), "{text}");
        }
    }

    #[test]
    fn bad_host_ports_are_refused_with_the_go_servers_text() {
        let table = [
            ("", "no hostport specified"),
            ("hub:http", r#"strconv.Atoi: parsing "http": invalid syntax"#),
            ("hub:80:81", "address hub:80:81: too many colons in address"),
            ("::1", "address ::1: too many colons in address"),
            ("[::1", "address [::1: missing ']' in address"),
            ("[::1]x:1", "address [::1]x:1:0: missing port in address"),
            ("a[b:1", "address a[b:1: unexpected '[' in address"),
            ("a]b:1", "address a]b:1: unexpected ']' in address"),
            (
                "addr:99999999999999999999",
                r#"strconv.Atoi: parsing "99999999999999999999": value out of range"#,
            ),
        ];
        for (text, expected) in table {
            let error = parse_host_port(text, 0).expect_err(text);
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn the_configured_advertise_address_takes_precedence() {
        let urls = |advertise| connect_urls(advertise, "0.0.0.0", 4222, &ips(&["10.0.0.7"]));
        let one = |url: &str| Ok(ConnectUrls { urls: vec![url.into()], is_unresolved: false });
        assert_eq!(urls("nats.example:1"), one("nats.example:1"));
        assert_eq!(urls("nats.example"), one("nats.example:4222"));
        assert_eq!(urls("[::1]:-1"), one("[::1]:4222"));
        assert!(urls("nats.example:x").is_err());
    }

    #[test]
    fn a_wildcard_host_is_advertised_by_its_reachable_addresses() {
        let interfaces = ips(&["127.0.0.1", "10.0.0.7", "::1", "2001:db8::7", "fe80::1"]);
        for host in ["0.0.0.0", "::"] {
            let found = connect_urls("", host, 4222, &interfaces).expect("nothing to parse");
            assert_eq!(found.urls, ["10.0.0.7:4222", "[2001:db8::7]:4222"]);
            assert!(!found.is_unresolved);
            let none = connect_urls("", host, 4222, &ips(&["127.0.0.1"])).expect("no text");
            assert_eq!(none, ConnectUrls { urls: vec![], is_unresolved: true });
        }
    }

    #[test]
    fn a_non_wildcard_host_is_advertised_unchanged() {
        let interfaces = ips(&["10.0.0.7"]);
        for (host, expected) in [
            ("127.0.0.1", "127.0.0.1:4222"),
            ("localhost", "localhost:4222"),
            ("::1", "[::1]:4222"),
        ] {
            let found = connect_urls("", host, 4222, &interfaces).expect("nothing to parse");
            assert_eq!(found.urls, [expected]);
        }
    }
}
