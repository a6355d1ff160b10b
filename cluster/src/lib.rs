//! RAFT, the meta layer of clustered JetStream, and the engines of route, gateway and leafnode
//! links.
//!
//! The engines have no socket, thread or clock: they take an input and the time, and return
//! effects. Here a RAFT group of one campaigns, and leads only once its vote is durable:
//!
//! ```
//! use cluster::raft::types::{LogEvent, PeerId, PeerState, Recovered, WriteId};
//! use cluster::raft::{Config, Effects, Input, Raft, State, Time};
//!
//! let id = PeerId(*b"server-1");
//! let config = Config { initializing: true, ..Config::new(id, 1, 42) };
//! let log = Recovered::nothing(PeerState::expecting(1, &[id]), false);
//! let mut effects = Effects::default();
//! let mut raft = Raft::new(config, &log, Time::ZERO, &mut effects);
//!
//! let now = raft.deadline();
//! raft.step(Input::Time, now, &mut effects);
//! assert_eq!(raft.state(), State::Candidate);
//!
//! // A real driver hands the writes to a log, which reports when they are synced.
//! let synced = LogEvent::Synced(WriteId(effects.writes.len() as u64));
//! raft.step(Input::Log(synced), now, &mut effects);
//! assert_eq!(raft.state(), State::Leader);
//! ```

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod entries;
pub mod inspect;
pub mod links;
pub mod meta;
pub mod raft;
mod recovery;
pub mod shard;

pub use recovery::recover_store;
