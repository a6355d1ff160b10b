//! Provisional consumers: assignments that all servers keep in memory instead of the meta log, so
//! that a short-lived watcher causes no sync (docs/internals/replication.md).
//!
//! The meta leader checks a request as usual, and *offers* the creation or the removal to every
//! member. A member *holds* the offer once it has applied the log as far as the leader had written
//! it. When all members hold the offer, the leader *confirms* it, and each member applies it like
//! an entry of the log. The consumer's server then replies.
//!
//! The log settles everything else. A change goes into the log when it is 100 ms old, confirmed or
//! not, and before any operation that depends on it. A new leader proposes the changes that it
//! holds. A member reports the changes that stay unsettled, because a message can be lost and a
//! leader that has restarted holds nothing.
//!
//! Invariants:
//!
//! - Every member has held a confirmed change, and all earlier changes, before it entered a later
//!   term. So a later leader knows the names and the numbers of the consumers, unless it has
//!   restarted.
//! - A member does not apply a provisional change after an entry of the log that supersedes it.
//! - A snapshot contains no provisional consumer.

pub(crate) mod leader;
pub(crate) mod member;
pub(crate) mod message;
pub(crate) mod offers;
