//! Clustered JetStream: replicates the streams and consumers of [`jetstream`] with [`cluster_raft`].
//! The engines have no socket, thread or clock.
//!
//! In this example, the meta leader assigns a stream to three servers, and a server applies the
//! committed entry:
//!
//! ```
//! use cluster::meta::assignment::{Requester, StreamAssignment};
//! use cluster::meta::{Assignments, Change, group::Group, nodes::peer_id, op::Op};
//! use jetstream_api::config::StreamConfig;
//! use jetstream_util::time::DateTime;
//!
//! let client = Requester::decode(br#"{"acc":"A"}"#).unwrap();
//! let config = StreamConfig { name: "ORDERS".into(), num_replicas: 3, ..Default::default() };
//! let mut group = Group::default();
//! group.name = "S-R3F-example".into();
//! group.peers = ["n1", "n2", "n3"].map(peer_id).into();
//! let sync = "$JSC.SYNC.example".into();
//! let assignment = StreamAssignment::new(client, DateTime::ZERO, config, group, sync);
//! let entry = Op::AssignStream(assignment).encode();
//!
//! // The meta group replicates the entry. Each server then learns which replicas it must run.
//! let mut assignments = Assignments::default();
//! let changes = assignments.apply(Op::decode(&entry).unwrap());
//! let [Change::Stream(stream, None)] = &changes[..] else { panic!("expected a new stream") };
//! assert_eq!((stream.account(), stream.name()), ("A", "ORDERS"));
//! assert!(stream.group.peers.contains(&peer_id("n2")));
//! ```
//!
//! Start with [`shard`], which adds replicas and their groups to a shard of one server. [`meta`] has
//! the assignments on which all servers agree, [`entries`] the contents of the logs of streams and
//! consumers, and [`inspect`] reads the directory of a stopped server.

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod inspect;

mod recovery;
pub mod shard;

pub use cluster_meta as meta;
pub use cluster_replication::entries;
pub use recovery::recover_store;
