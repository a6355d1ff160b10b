//! Leafnodes: servers that extend one account to another place (spec 05 §8).
//!
//! The side that connects is the *spoke*, unless it asks to be the hub. A hub tells its spokes everything
//! that there is to hear in the account; a spoke tells its hub only what there is behind it, so that a
//! message finds one way.
//!
//! - [`handshake`]: what each side makes of what the other one says of itself;
//! - [`remotes`]: which servers to connect to, and when;
//! - [`interest`]: what the other side is told of subscriptions;
//! - [`rules`]: what may cross.

pub mod handshake;
pub mod interest;
pub mod remotes;
pub mod rules;

/// Subjects by which a server finds out that leafnode connections lead back to it.
pub const LOOP_MARK: &[u8] = b"$LDS.";

/// The origin of the interest of an isolated leafnode that has no cluster name (spec 10b §14.4).
pub const UNNAMED_ORIGIN: &[u8] = b"_";
