//! The parts of the meta shard: the meta group's state, the other servers, and the meta leader's work.

mod broken_routes;
pub(crate) mod cluster_time;
pub(crate) mod context;
pub(crate) mod directories;
pub(crate) mod disk_reserve;
pub(crate) mod evacuation_room;
pub(crate) mod foreign_cluster;
mod generations;
pub(crate) mod identity;
pub(crate) mod interim_leader;
pub(crate) mod leader_queue;
pub(crate) mod leadership;
pub(crate) mod legacy_leaders;
pub(crate) mod membership;
pub(crate) mod merge;
pub(crate) mod move_queue;
pub(crate) mod orphan_sweeper;
pub(crate) mod provisional;
pub(crate) mod reconcile;
pub(crate) mod replacements;
pub(crate) mod results;
pub(crate) mod snapshots;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod stream_shards;
pub(crate) mod unreadable_replicas;
