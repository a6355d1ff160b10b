//! Validation of a leafnode peer's CONNECT and INFO.

use crate::Reason;
use parser::compat::json_read::SubjectLists;
use parser::line::has_no_separator;
use parser::link::{Info, LeafConnect};
use std::time::Duration;

/// The longest cluster name of a leafnode.
const MAX_CLUSTER_NAME_BYTES: usize = 1024;

/// The reason why a connection is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The error text sent to the peer.
    pub text: String,
    /// The state in which the connection is closed.
    pub reason: Reason,
}

fn refusal(text: impl Into<String>, reason: Reason) -> Refusal {
    Refusal { text: text.into(), reason }
}

/// Validates the CONNECT of an authenticated leafnode.
///
/// # Errors
/// The peer is a client or a gateway, its cluster name is invalid or the same as this server's, its
/// version is too old, or its deny list is too costly.
pub fn validate_connect(
    connect: &LeafConnect,
    own_cluster: &str,
    min_version: &str,
) -> Result<(), Refusal> {
    if !connect.lang.is_empty() {
        return Err(refusal("attempted to connect to leaf node port", Reason::WrongPort));
    }
    check_cluster_name(&connect.cluster)?;
    if !connect.cluster.is_empty() && connect.cluster == own_cluster {
        let text = "remote leafnode has same cluster name";
        return Err(refusal(text, Reason::ClusterNamesIdentical));
    }
    if !connect.gateway.is_empty() {
        let name = &connect.gateway;
        let text = format!("Rejecting connection from gateway \"{name}\" on the leafnode port");
        return Err(refusal(text, Reason::WrongGateway));
    }
    if !min_version.is_empty() && !is_at_least(&connect.version, min_version) {
        let text =
            format!("connection rejected since minimum version required is \"{min_version}\"");
        return Err(refusal(text, Reason::MinimumVersionRequired));
    }
    check_list(&connect.deny_pub)
}

/// Checks the publish and subscribe permissions of a leafnode's user, or those in an INFO.
///
/// # Errors
/// A list would take too much memory, or too much time for each message.
pub fn check_permissions(permissions: [Option<&SubjectLists>; 2]) -> Result<(), Refusal> {
    for lists in permissions.into_iter().flatten() {
        check_list(&lists.allow)?;
        check_list(&lists.deny)?;
    }
    Ok(())
}

fn check_list(texts: &[String]) -> Result<(), Refusal> {
    sublist::permission_list::check(texts).map_err(|excess| {
        refusal(format!("leafnode permissions have {excess}"), Reason::ProtocolViolation)
    })
}

/// Validates the first INFO of the server that a leafnode has connected to.
///
/// # Errors
/// The port is not a leafnode port, or the cluster name is invalid.
pub fn validate_info(info: &Info) -> Result<(), Refusal> {
    // A server that does not advertise its address sends no URLs.
    if info.client_id == 0 || (info.leafnode_urls.is_empty() && !info.info_on_connect) {
        return Err(refusal("attempted to connect to wrong port", Reason::WrongPort));
    }
    check_cluster_name(&info.cluster)
}

/// Validates a leafnode's cluster name, which becomes a field of the protocol lines on routes.
///
/// # Errors
/// The name is reserved, too long, or has white space.
pub fn check_cluster_name(name: &str) -> Result<(), Refusal> {
    super::check_not_reserved(name)
        .map_err(|error| refusal(error.to_string(), Reason::ProtocolViolation))?;
    if !has_no_separator(name.as_bytes()) {
        return Err(refusal("cluster name cannot contain spaces", Reason::ProtocolViolation));
    }
    if name.len() > MAX_CLUSTER_NAME_BYTES {
        let text = format!("cluster name cannot be longer than {MAX_CLUSTER_NAME_BYTES} bytes");
        return Err(refusal(text, Reason::ProtocolViolation));
    }
    Ok(())
}

/// Returns the payload limit, in bytes, above which the server that sent this INFO closes a
/// leafnode connection. Returns `None` if the server announces no limit, or is older than the
/// versions known to enforce the limit.
#[must_use]
pub fn payload_limit(info: &Info) -> Option<usize> {
    let limit = usize::try_from(info.max_payload).ok()?;
    (limit > 0 && is_at_least(&info.version, "2.14.5")).then_some(limit)
}

/// The error text for a detected loop.
#[must_use]
pub fn loop_text(account: &str) -> String {
    format!(
        "Loop detected for leafnode account=\"{account}\". Delaying attempt to reconnect for 30s"
    )
}

/// A longer pause before the next attempt to connect, after an error that will not go away soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The length of the pause.
    pub time: Duration,
    /// The end of the log line that begins with "Leafnode connection dropped".
    pub cause: &'static str,
}

impl Delay {
    /// The pause after a loop detection subject has come back.
    pub const LOOP: Delay = Delay::new(30, "due to a loop");
    /// The pause after a dialing hub has detected a permissions violation by its peer.
    pub const PERMISSIONS: Delay = Delay::new(30, "due to a permissions violation");
    const SAME_CLUSTER: Delay = Delay::new(30, "with same cluster name error");
    const VERSION: Delay = Delay::new(5, "due to minimum version requirement");

    const fn new(seconds: u64, cause: &'static str) -> Delay {
        Delay { time: Duration::from_secs(seconds), cause }
    }

    /// Returns the pause that a peer's `-ERR` requires, if any.
    #[must_use]
    pub fn after(error: &str) -> Option<Delay> {
        let delays = [
            ("Loop detected", Delay::LOOP),
            ("remote leafnode has same cluster name", Delay::SAME_CLUSTER),
            ("connection rejected since minimum version required is", Delay::VERSION),
        ];
        delays.into_iter().find(|(text, _)| error.contains(text)).map(|(_, delay)| delay)
    }
}

/// Whether `version` is at least `minimum`. False if either cannot be parsed.
fn is_at_least(version: &str, minimum: &str) -> bool {
    let parts = |text: &str| -> Option<[u64; 3]> {
        let text = text.trim_start_matches('v');
        let text = text.split(['-', '+']).next()?;
        let mut parts = text.split('.').map(str::parse);
        let all = [parts.next()?.ok()?, parts.next()?.ok()?, parts.next()?.ok()?];
        parts.next().is_none().then_some(all)
    };
    matches!((parts(version), parts(minimum)), (Some(version), Some(minimum)) if version >= minimum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_leafnode_connect_is_refused_with_a_reason() {
        let validate = |edit: fn(&mut LeafConnect)| {
            let mut connect = LeafConnect { version: "2.14.5".into(), ..LeafConnect::default() };
            edit(&mut connect);
            validate_connect(&connect, "hub", "2.9.0").map_err(|refusal| refusal.reason)
        };
        assert_eq!(validate(|_| {}), Ok(()));
        assert_eq!(validate(|c| c.cluster = "edge".into()), Ok(()));
        assert_eq!(validate(|c| c.version = "v2.10.0-RC.1".into()), Ok(()));
        assert_eq!(validate(|c| c.lang = "go".into()), Err(Reason::WrongPort));
        assert_eq!(validate(|c| c.cluster = "a b".into()), Err(Reason::ProtocolViolation));
        assert_eq!(validate(|c| c.cluster = "a\r\nb".into()), Err(Reason::ProtocolViolation));
        assert_eq!(validate(|c| c.cluster = "a".repeat(1025)), Err(Reason::ProtocolViolation));
        assert_eq!(validate(|c| c.cluster = "hub".into()), Err(Reason::ClusterNamesIdentical));
        assert_eq!(validate(|c| c.gateway = "G".into()), Err(Reason::WrongGateway));
        assert_eq!(validate(|c| c.version = "2.8.9".into()), Err(Reason::MinimumVersionRequired));
        assert_eq!(validate(|c| c.version.clear()), Err(Reason::MinimumVersionRequired));
    }

    #[test]
    fn a_port_that_is_not_a_leafnode_port_is_detected() {
        let leaf = Info { client_id: 5, info_on_connect: true, ..Info::default() };
        assert_eq!(validate_info(&leaf), Ok(()));
        let older = Info { info_on_connect: false, leafnode_urls: vec!["a:1".into()], ..leaf };
        assert_eq!(validate_info(&older), Ok(()));
        let client = Info { leafnode_urls: Vec::new(), ..older.clone() };
        assert_eq!(validate_info(&client).unwrap_err().reason, Reason::WrongPort);
        let route = Info { client_id: 0, ..older };
        assert_eq!(validate_info(&route).unwrap_err().reason, Reason::WrongPort);
    }

    #[test]
    fn persistent_errors_delay_the_next_connection_attempt() {
        assert_eq!(Delay::after(&loop_text("A")), Some(Delay::LOOP));
        assert_eq!(Delay::after("Authorization Violation"), None);
    }
}
