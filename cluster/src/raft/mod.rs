//! RAFT as the reference speaks it (spec 08a): one group's engine, and what it says and stores.
//!
//! [`Raft`] is one member. Its driver owns a log ([`storage`]), a way to send messages, and the
//! replicated state; the doc of the type says what to call when.
//!
//! # Why nothing that was confirmed is lost
//!
//! A leader commits an entry, and its client is told so, when a majority of the members has it on
//! disk, and every entry before it. Then:
//!
//! 1. A confirmation and a vote leave when what they promise is durable (`durable`).
//! 2. A later leader needs votes from a majority. One of its voters has the entry, and votes only
//!    for a log that is at least as good, which has the entry too.
//! 3. A log changes only where a leader's entry follows on one that both have, and never up to the
//!    commit index (`follower`). So whoever has a leader's last entry has all of its log.
//! 4. Members change one at a time, and not before the leader has committed an entry of its own
//!    term (`leader`). So the majorities before and after a change have a member in common.
//! 5. A member that has lost entries or votes does not count as one that never had them
//!    (`recovery`).
//!
//! This holds while a majority keeps its disks. What is assumed of these: what was synced is there
//! after a crash, or is noticeably damaged. A directory that is replaced by an older copy of itself
//! is not noticed: empty it instead. Members of the reference's kind confirm before they sync, so a
//! power loss may take what only they had.
//!
//! When most members are damaged or gone for good, the group waits, and [`Notice::WaitsFor`] says
//! for whom. An operator can remove the lost ones ([`Raft::evict`]) or rescue the meta group
//! ([`Raft::rescue`]).
//!
//! `_meta_` has no layer above that names its members, so it relies on the operator in two ways. New
//! servers that reach only each other, and are as many as their routes say, found a second group:
//! add servers one at a time. And a group of one whose leader restarts while it adds a second member
//! may need a rescue, because the newcomer waits for servers that are gone: keep two members at least.
//!
//! The simulator (`sim`) takes out the rules one by one and has to find the loss.

mod durable;
mod effects;
mod election;
mod engine;
mod follower;
mod leader;
mod log_view;
mod members;
mod parameters;
mod quorum;
mod recovery;
mod refused;
pub mod storage;
#[cfg(test)]
mod tests;
pub mod types;
pub mod wire;

pub use effects::{Effects, Event, Incoming, Input, Notice, Outgoing, Time};
pub use engine::{Raft, State};
pub use leader::Replica;
pub use parameters::{Config, Parameters, Safeguard};
pub use refused::Refused;
