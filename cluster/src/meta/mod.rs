//! The meta layer: which streams and consumers there are in a cluster, how they are configured and which
//! servers hold them (spec 08b, spec 10a).
//!
//! All of it is agreed on in one RAFT group, whose log has the operations of [`op`]. [`Assignments`] is what
//! they add up to, [`nodes`] what is known of the servers, [`placement`] chooses among them, [`planner`]
//! decides what an assignment becomes, and
//! [`convergence`] brings groups from the servers they have to those they should have. Nothing here has a
//! socket, a thread or a clock.

pub mod assignment;
pub mod assignments;
pub mod convergence;
pub mod group;
pub(crate) mod json;
pub mod nodes;
pub mod op;
pub mod placement;
pub mod planner;
mod snapshot;

#[cfg(test)]
mod tests;

pub use assignments::{Assignments, Change};

/// What another server wrote cannot be understood.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed(pub String);

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Malformed {}
