//! The settings that differ between the servers of a [`TestCluster`](super::TestCluster).

use super::name;
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use jetstream_remote::RemoteStorage;
use std::sync::Arc;

/// The configuration of one server.
#[derive(Clone)]
pub struct Profile {
    /// Change this suffix before a start to give the server a new id, like a restarted real server.
    pub id_suffix: &'static str,
    /// The name of the server's cluster.
    pub cluster: String,
    /// Every server also has its own name and that of its cluster as tags.
    pub tags: Vec<String>,
    /// The shards that hold streams.
    pub shards: usize,
    /// Like a Go server, the server speaks none of the protocols that we have added. How such a
    /// server differs within RAFT is simulated in `cluster_raft::sim::go_member`.
    pub is_like_go: bool,
    /// The version of our protocol that the server reports in its statistics.
    pub protocol: u32,
    /// The limit of all streams in memory, in bytes.
    pub max_memory: i64,
    /// The limit of all streams in files, in bytes.
    pub max_store: i64,
    /// The limits of the account; `None` turns its JetStream off.
    pub limits: Option<AccountLimits>,
    /// The account has `cluster_traffic: owner`.
    pub owns_cluster_traffic: bool,
    /// The `flags` in its statistics.
    pub flags: u64,
    /// The other clusters, the nearest first.
    pub nearest: Vec<String>,
    /// The server is a leafnode that extends the domain of its hub.
    pub extends_hub: bool,
    /// The number of servers that this server expects from its routes and gateways, if the other
    /// servers expect a different number.
    pub expected_servers: Option<u32>,
    /// The server's `remote_storage`. Each start needs a new one.
    pub remote: Option<Arc<RemoteStorage>>,
    /// Changes further settings of the engine.
    pub configure: fn(&mut jetstream::shard::Settings),
}

impl Default for Profile {
    fn default() -> Profile {
        Profile {
            id_suffix: "",
            cluster: "C".to_owned(),
            tags: Vec::new(),
            shards: 1,
            is_like_go: false,
            protocol: crate::meta::nodes::PROTOCOL,
            max_memory: 1 << 30,
            max_store: 1 << 40,
            limits: Some(AccountLimits::UNLIMITED),
            owns_cluster_traffic: false,
            flags: 7,
            nearest: Vec::new(),
            extends_hub: false,
            expected_servers: None,
            remote: None,
            configure: |_| {},
        }
    }
}

impl Profile {
    /// The servers of the clusters `C0`, `C1`, … with these sizes.
    pub(crate) fn clusters(sizes: &[usize]) -> Vec<Profile> {
        let cluster = |(number, size): (usize, &usize)| {
            vec![Profile { cluster: format!("C{number}"), ..Profile::default() }; *size]
        };
        sizes.iter().enumerate().flat_map(cluster).collect()
    }

    pub(super) fn all_tags(&self, server: usize) -> Vec<String> {
        [&self.tags[..], &[name(server), self.cluster.clone()]].concat()
    }

    pub(super) fn account_limits(&self) -> Option<Tiers> {
        self.limits.map(|limits| Tiers::from([(String::new(), limits)]))
    }
}
