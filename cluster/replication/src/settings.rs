//! The settings of a server and its cluster.

use cluster_meta::assignment::Requester;
use cluster_meta::nodes::Implementation;
use cluster_meta::nodes::Node;
use cluster_meta::nodes::PROTOCOL;
use cluster_meta::placement::Rules;
use cluster_raft::Parameters;
use cluster_raft::types::PeerState;
use jetstream::shard::Shard;
use jetstream_util::time::Time;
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
    /// Sizes that only tests change.
    pub thresholds: Thresholds,
}

impl Settings {
    /// Returns the directory of the RAFT logs.
    pub(super) fn logs_dir(&self, engine: &Shard) -> PathBuf {
        engine.settings().store_dir.join(&self.system_account).join(cluster_raft::storage::LOGS_DIR)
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
    pub fn first_members(&self, own: cluster_raft::types::PeerId) -> PeerState {
        PeerState::expecting(self.expected_servers.max(2), &[own])
    }

    /// Returns the clusters in which a client's streams may be placed, nearest first.
    pub fn nearest_clusters(&self, client: &Requester) -> Vec<String> {
        let first = if client.cluster.is_empty() { &self.cluster } else { &client.cluster };
        std::iter::once(first).chain(&client.alternates).cloned().collect()
    }
}

/// The thresholds at which snapshots replace the logs of streams and consumers.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// The number of entries in a stream's log that triggers a snapshot.
    pub stream_entries: u64,
    /// The uncompressed size of a stream's log on disk that triggers a snapshot. For a log in
    /// memory, the threshold is a quarter of this size.
    pub stream_bytes: usize,
    /// The number of operations in a consumer's log that triggers a snapshot.
    pub consumer_operations: usize,
    /// How often every log that has entries is replaced by a snapshot, regardless of its length.
    pub interval: Time,
}

impl Default for Compaction {
    fn default() -> Compaction {
        Compaction {
            stream_entries: 65_536,
            stream_bytes: 32 << 20,
            consumer_operations: 65_536,
            interval: Time::from_secs(120),
        }
    }
}

impl Compaction {
    /// Returns whether a stream's log with the given entries and bytes is due for a snapshot.
    pub(super) fn is_stream_log_long(
        self,
        entries: Option<u64>,
        bytes: usize,
        in_memory: bool,
    ) -> bool {
        let max_bytes = if in_memory { self.stream_bytes / 4 } else { self.stream_bytes };
        bytes >= max_bytes || entries.is_some_and(|entries| entries >= self.stream_entries)
    }
}

/// The pace at which a server reads all its replicas to find corruption, and compares the replicas
/// of the streams that it leads.
#[derive(Clone, Copy, Debug)]
pub struct Scrub {
    /// The delay between server startup and the first pass.
    pub first_after: Time,
    /// The delay between two passes.
    pub pause: Time,
    /// The read rate within a pass.
    pub bytes_per_second: u64,
}

impl Default for Scrub {
    fn default() -> Scrub {
        Scrub {
            first_after: Time::from_secs(600),
            pause: Time::from_secs(24 * 3_600),
            bytes_per_second: 4 << 20,
        }
    }
}

/// The thresholds above which a snapshot replaces the meta group's log. Exceeding either threshold
/// is enough. If no threshold is set, a snapshot follows soon after every change. A shutdown always
/// takes a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetaCompaction {
    /// `meta_compact`: the number of entries in the log; 0 disables this threshold.
    pub entries: u64,
    /// `meta_compact_size`: the size of the log in bytes; 0 disables this threshold.
    pub bytes: u64,
}

impl MetaCompaction {
    /// Returns whether a log with this many entries and bytes is due for a snapshot.
    pub fn is_due(self, entries: u64, bytes: u64) -> bool {
        (self.entries == 0 && self.bytes == 0)
            || (self.entries > 0 && entries > self.entries)
            || (self.bytes > 0 && bytes > self.bytes)
    }
}

/// Sizes that no configuration changes. Tests lower them, so that small inputs reach them.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// The size of the entries at or above which a job encodes their append entry. Copying 10 MB to
    /// fresh memory takes about 7 ms.
    pub large_record_bytes: usize,
    /// The maximum number of simultaneous elections on a shard for groups without clients.
    pub ordinary_elections: usize,
}

impl Thresholds {
    /// The sizes of a real server.
    pub const DEFAULT: Thresholds =
        Thresholds { large_record_bytes: 2 << 20, ordinary_elections: 256 };
}

impl Default for Thresholds {
    fn default() -> Thresholds {
        Thresholds::DEFAULT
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
