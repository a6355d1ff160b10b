//! Events for the system account, as connections and delivery report them.

use crate::account::Account;
use crate::latency::{LatencyReport, PartialLatency};
use crate::peers::ClientShared;
use crate::server::ServerCore;
use nats_base::closed::ClosedState;
use nats_base::config::options::Options;
use nats_base::format::Time;
use nats_base::process::banner::KNOWN_FEATURE_FLAGS;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

/// Publishes events in the system account. No method blocks, and no method builds an event that
/// nobody has subscribed to.
pub trait Events: Send + Sync {
    /// A client has logged in, or a reload has checked its login again.
    fn connected(&self, client: &ClientShared, account: &Account);

    /// A client connection has ended.
    fn disconnected(&self, client: &ClientShared, account: &Account, reason: ClosedState);

    /// The server has refused a client.
    fn refused(&self, client: &ClientShared, account: &Account, reason: ClosedState);

    /// The server has refused a client for that reason; the event is published in `account`.
    fn refused_in_account(&self, client: &ClientShared, account: &Arc<Account>, reason: &str);

    /// The number of an account's connections has changed.
    fn connections_changed(&self, account: &Account);

    /// A leafnode has connected. From then on, the Go server sends all interest of the leafnode's
    /// account to other clusters.
    fn leafnode_connected(&self, account: &Account);

    /// The latency of a service was measured.
    fn measured(&self, report: LatencyReport);

    /// Reports one half of a latency measurement whose requestor and responder are on different
    /// servers.
    fn half_measured(&self, half: PartialLatency);

    /// The sequence number for the next [`ServerInfo`].
    fn next_seq(&self) -> u64;
}

/// The `server` block of every published event and reply.
#[derive(Clone, Debug, Serialize)]
pub struct ServerInfo {
    name: String,
    host: String,
    id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    ver: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
    feature_flags: BTreeMap<&'static str, bool>,
    jetstream: bool,
    flags: u64,
    seq: u64,
    time: Time,
}

/// JetStream is enabled.
const FLAG_JETSTREAM: u64 = 1;

/// Snapshots of streams in binary form are understood.
const FLAG_BINARY_SNAPSHOT: u64 = 2;

/// RAFT groups follow `cluster_traffic: owner`.
const FLAG_ACCOUNT_TRAFFIC: u64 = 4;

impl ServerInfo {
    /// Creates the block for the message with sequence number `seq`.
    pub fn stamp(server: &ServerCore, seq: u64) -> ServerInfo {
        let info = server.info();
        let options = server.options();
        let jetstream = options.jetstream.enabled;
        let cluster = match options.gateway.name.as_str() {
            "" => &info.cluster,
            name => name,
        };
        ServerInfo {
            name: info.server_name.clone(),
            host: info.host.clone(),
            id: info.server_id.clone(),
            cluster: cluster.to_owned(),
            domain: options.jetstream.domain.clone(),
            ver: info.version,
            tags: options.server_tags.clone(),
            metadata: options.server_metadata.clone(),
            feature_flags: feature_flags(&options),
            jetstream,
            flags: if jetstream {
                FLAG_JETSTREAM | FLAG_BINARY_SNAPSHOT | FLAG_ACCOUNT_TRAFFIC
            } else {
                0
            },
            seq,
            time: Time::utc(SystemTime::now()),
        }
    }
}

/// Returns the effective values of the known feature flags; unknown flags are not shown.
pub fn feature_flags(o: &Options) -> BTreeMap<&'static str, bool> {
    let in_force = |(name, default): &(&'static str, bool)| {
        (*name, o.feature_flags.get(*name).copied().unwrap_or(*default))
    };
    KNOWN_FEATURE_FLAGS.iter().map(in_force).collect()
}
