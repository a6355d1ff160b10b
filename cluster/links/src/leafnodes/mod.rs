//! Leafnodes: connections that extend one account to a remote server.
//!
//! The side that connects is the *spoke*, unless it asks to be the hub. A hub sends its spokes all
//! interest in the account; a spoke sends its hub only its own and its leafnodes' interest, so that
//! each message has one path.
//!
//! - [`handshake`]: validation of the peer's CONNECT and INFO;
//! - [`remotes`]: which servers to connect to, and when;
//! - [`interest`]: propagation of subscriptions;
//! - [`rules`]: permissions for messages and interest.

pub mod handshake;
pub mod interest;
pub mod remotes;
pub mod rules;

/// The prefix of the subjects that detect leafnode loops.
pub const LOOP_MARK: &[u8] = b"$LDS.";

/// The origin of the interest of an isolated leafnode that has no cluster name.
pub const UNNAMED_ORIGIN: &[u8] = b"_";

/// The error of [`check_not_reserved`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster name is reserved")]
pub struct ReservedClusterName;

/// Checks that a cluster name cannot be mistaken for [`UNNAMED_ORIGIN`].
///
/// # Errors
/// The name is reserved.
pub fn check_not_reserved(name: &str) -> Result<(), ReservedClusterName> {
    if name.as_bytes() == UNNAMED_ORIGIN { Err(ReservedClusterName) } else { Ok(()) }
}
