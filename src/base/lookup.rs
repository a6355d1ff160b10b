//! Looking up host names.
//!
//! The resolver of musl, which the static binaries use, gives up earlier than those of Go and
//! glibc. musl ignores the search domains for a name with at least `ndots` dots, and stops at a
//! search domain that returns an empty answer. [`lookup`] then tries the remaining names.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

/// How glibc and musl report that a name has no address. The standard library gives the resolver's
/// error only as text.
const NOT_FOUND_TEXTS: [&str; 3] =
    ["Name or service not known", "Name does not resolve", "Name has no usable address"];

/// Returns the addresses of a `host:port`. Blocks while it waits for a name server.
///
/// # Errors
/// The text is not `host:port`, or the host does not resolve.
pub fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    match resolve(address) {
        Err(error) if cfg!(target_env = "musl") && is_not_found(&error) => {
            // Without the file, there are no search domains.
            let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
            let candidates = absolute_addresses(address, &resolv_conf);
            candidates.iter().find_map(|candidate| resolve(candidate).ok()).ok_or(error)
        }
        result => result,
    }
}

/// Asks the system's resolver once.
fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    // The resolver takes an address with a zone, such as `fe80::1%eth0`, only without brackets.
    address.replace(['[', ']'], "").to_socket_addrs().map(Vec::from_iter)
}

/// Returns whether a lookup failed because the name has no address, rather than because no answer
/// arrived.
pub(crate) fn is_not_found(error: &io::Error) -> bool {
    let text = error.to_string();
    NOT_FOUND_TEXTS.iter().any(|ending| text.ends_with(ending))
}

/// Returns `address` in each search domain, and then in the root domain.
fn absolute_addresses(address: &str, resolv_conf: &str) -> Vec<String> {
    let Some((host, port)) = address.rsplit_once(':') else { return Vec::new() };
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
        .map(|domain| format!("{host}.{domain}.:{port}"))
        .chain([format!("{host}.:{port}")])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_tried_in_each_domain_of_the_last_search_list() {
        let resolv_conf = "domain old.test\nsearch a.test\tb.test. .\n# search c.test\n";
        assert_eq!(
            absolute_addresses("n1.east:6222", resolv_conf),
            ["n1.east.a.test.:6222", "n1.east.b.test.:6222", "n1.east.:6222"]
        );
        assert!(absolute_addresses("n1.east.:6222", resolv_conf).is_empty());
        assert!(absolute_addresses("n1.east:6222", "nameserver 192.0.2.1\n").is_empty());
    }

    #[test]
    fn an_ip_address_resolves_to_itself() {
        for text in ["127.0.0.1:4222", "[::1]:4222", "[fe80::1%1]:4222"] {
            assert_eq!(lookup(text).unwrap(), [text.parse::<SocketAddr>().unwrap()]);
        }
    }

    #[test]
    fn a_dns_timeout_is_not_reported_as_name_not_found() {
        let error =
            |text| io::Error::other(format!("failed to lookup address information: {text}"));
        assert!(is_not_found(&error("Name does not resolve")));
        assert!(!is_not_found(&error("Try again")));
    }
}
