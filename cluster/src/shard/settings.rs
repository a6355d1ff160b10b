//! The settings of a server and its cluster.

use super::replica::disk_reserve::DiskReserve;
use super::{Compaction, MetaCompaction, Scrub};
use crate::meta::assignment::Requester;
use crate::meta::nodes::{Implementation, Node, PROTOCOL};
use crate::meta::placement::Rules;
use cluster_raft::Parameters;
use cluster_raft::types::PeerState;
use jetstream::shard::Shard;
use std::path::PathBuf;

/// Cluster settings, from the configuration.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// This server's name, which must be unique.
    pub server_name: String,
    /// This server's id.
    pub server_id: String,
    /// This server's version.
    pub version: String,
    /// The cluster's name.
    pub cluster: String,
    /// JetStream's domain; may be empty.
    pub domain: String,
    /// Whether the server expects to extend the domain of its leafnode hub, and therefore does not
    /// lead the meta group.
    pub is_observer: bool,
    /// The server's tags.
    pub tags: Vec<String>,
    /// The account in which servers communicate with each other.
    pub system_account: String,
    /// The number of servers expected when the cluster first starts: the configured routes plus the
    /// servers of other clusters, and at least 2.
    pub expected_servers: u32,
    /// The rules for placing streams.
    pub rules: Rules,
    /// Timers and thresholds of all RAFT groups.
    pub raft: Parameters,
    /// When snapshots replace the logs of streams and consumers.
    pub compaction: Compaction,
    /// When a snapshot replaces the log of the meta group.
    pub meta_compaction: MetaCompaction,
    /// `max_outstanding_catchup`: the total bytes that may be in flight to replicas catching up
    /// from this server; 0 means 32 MiB. Each replica may always have one message in flight,
    /// regardless of its size.
    pub max_catch_up_bytes: usize,
    /// `max_catchup_rate`: the total bytes per second that this server sends to replicas that are
    /// catching up, in addition to the bytes that their streams receive meanwhile; 0 means no
    /// limit. The limit does not apply to a replica on which a quorum depends.
    pub max_catch_up_rate: usize,
    /// How fast the scrub reads replicas to detect corruption.
    pub scrub: Scrub,
    /// The disk space in bytes that is reserved and then released when the disk is full; 0 disables
    /// the reserve.
    pub disk_reserve_bytes: u64,
}

impl Settings {
    /// Returns the directory of the RAFT logs.
    pub(super) fn logs_dir(&self, engine: &Shard) -> PathBuf {
        engine.settings().store_dir.join(&self.system_account).join(cluster_raft::storage::LOGS_DIR)
    }

    pub(super) fn disk_reserve(&self, engine: &Shard) -> DiskReserve {
        DiskReserve::new(engine.disk().clone(), &self.logs_dir(engine), self.disk_reserve_bytes)
    }

    /// Returns this server's node entry as it is before the server has published any statistics.
    pub(super) fn own_node(&self) -> Node {
        Node {
            name: self.server_name.clone(),
            server_id: self.server_id.clone(),
            version: self.version.clone(),
            cluster: self.cluster.clone(),
            tags: self.tags.iter().map(|tag| tag.to_lowercase()).collect(),
            jetstream: true,
            implementation: Implementation::Ours(PROTOCOL),
            domain: self.domain.clone(),
            is_reachable: true,
            online: true,
            ..Node::default()
        }
    }

    /// Returns the initial membership of the meta group in a cluster that has never run.
    pub(super) fn first_members(&self, own: cluster_raft::types::PeerId) -> PeerState {
        PeerState::expecting(self.expected_servers.max(2), &[own])
    }

    /// Returns the clusters in which a client's streams may be placed, nearest first.
    pub(super) fn nearest_clusters(&self, client: &Requester) -> Vec<String> {
        let first = if client.cluster.is_empty() { &self.cluster } else { &client.cluster };
        std::iter::once(first).chain(&client.alternates).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_raft::types::PeerId;

    #[test]
    fn the_initial_meta_group_size_is_at_least_two() {
        let size = |expected_servers| {
            Settings { expected_servers, ..Settings::default() }
                .first_members(PeerId([1; 8]))
                .cluster_size
        };
        assert_eq!([0, 1, 5].map(size), [2, 2, 5]);
    }
}
