//! The parts of a server's monitoring documents that the status page reads. Go servers send the
//! same documents, without [`Extension`].

use super::assets::AssetSettings;
use crate::monitor::jetstream::{free_disk, running};
use crate::monitor::problems::ProblemList;
use crate::monitor::varz;
use crate::server::ServerServices;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The reply to `VARZ` with the option `status_page`: the usual document, and an extension under
/// that name.
pub(crate) fn extended_varz(server: &ServerServices) -> impl Serialize + use<> {
    #[derive(Serialize)]
    struct ExtendedVarz {
        #[serde(flatten)]
        varz: varz::Varz,
        status_page: Extension,
    }
    let jetstream = running(server);
    let syncs = jetstream.as_ref().map(|handle| handle.sync_durations());
    let status_page = Extension {
        free_disk: jetstream.and_then(|handle| free_disk(&handle)),
        syncs: syncs.map_or((0, 0), |syncs| (syncs.count, syncs.sum)),
        certificate_days: server.monitor.certificates.days_left(&server.core().options()),
        problems: Some(server.monitor.problems.latest().for_operator("")),
        traffic: server.monitor.history.rates(),
    };
    ExtendedVarz { varz: varz::varz(server), status_page }
}

/// Figures that the documents of the Go server lack.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Extension {
    pub free_disk: Option<u64>,
    /// The number of syncs since the start, and their total time in nanoseconds.
    pub syncs: (u64, u64),
    pub certificate_days: Option<i64>,
    /// `None` if the server keeps no list of problems.
    pub problems: Option<ProblemList>,
    /// See [`History::rates`](crate::monitor::history::History::rates).
    pub traffic: Vec<[f64; 4]>,
}

/// The time when a server created a document, by that server's clock.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Clock(jiff::Timestamp);

impl TryFrom<String> for Clock {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Clock, jiff::Error> {
        text.parse().map(Clock)
    }
}

impl Clock {
    /// Returns the time since `earlier`, or `None` if that is Go's zero time. A document's
    /// timestamp is taken before its contents, so `earlier` may be slightly later; the result is
    /// then zero.
    pub(super) fn since(self, earlier: Clock) -> Option<std::time::Duration> {
        let passed = self.0.duration_since(earlier.0).try_into().unwrap_or_default();
        (earlier.0.as_second() > 0).then_some(passed)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Varz {
    pub server_id: String,
    pub version: String,
    /// The runtime.
    pub go: String,
    pub implementation_version: String,
    pub now: Clock,
    pub uptime: String,
    pub mem: u64,
    pub cpu: f64,
    pub cores: u64,
    pub connections: u64,
    pub subscriptions: u64,
    pub slow_consumers: u64,
    pub leafnodes: usize,
    /// Older Go servers do not count client traffic separately.
    pub in_client_msgs: Option<i64>,
    pub in_client_bytes: i64,
    pub out_client_msgs: i64,
    pub out_client_bytes: i64,
    pub cluster: Named,
    pub gateway: GatewayConfig,
    pub leaf: LeafConfig,
    pub status_page: Extension,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Named {
    pub name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct GatewayConfig {
    pub name: String,
    pub gateways: Vec<Named>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LeafConfig {
    pub remotes: Vec<LeafRemote>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LeafRemote {
    pub local_account: String,
    /// Hosts and ports, without credentials.
    pub urls: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Healthz {
    pub status: String,
    #[serde(default)]
    pub error: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Gatewayz {
    pub outbound_gateways: Option<BTreeMap<String, Gateway>>,
}

#[derive(Deserialize)]
pub(super) struct Gateway {
    pub connection: Option<Connection>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Leafz {
    pub leafs: Option<Vec<Connection>>,
}

/// A gateway or leafnode connection.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Connection {
    pub name: String,
    pub account: String,
    pub ip: String,
    pub port: u16,
    pub rtt: String,
    pub in_msgs: u64,
    pub out_msgs: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Jsz {
    pub now: Clock,
    pub disabled: bool,
    pub config: JetStreamConfig,
    /// Bytes in files.
    pub storage: u64,
    pub accounts: usize,
    pub streams: usize,
    pub consumers: usize,
    pub meta_cluster: Option<Group>,
    pub account_details: Vec<Account>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct JetStreamConfig {
    pub max_storage: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    pub id: String,
    pub name: String,
    pub stream_detail: Vec<Stream>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Stream {
    pub name: String,
    pub cluster: Option<Group>,
    pub state: StreamState,
    pub consumer_detail: Vec<Consumer>,
    pub mirror: Option<Origin>,
    pub sources: Vec<Origin>,
    /// Set only by a single server, for itself.
    #[serde(skip)]
    pub settings: Option<AssetSettings>,
}

/// The origin of a mirror or source.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Origin {
    name: String,
    lag: u64,
    /// Nanoseconds since the origin was last heard from; negative if it never was.
    active: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamState {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    pub last_ts: Clock,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Consumer {
    pub name: String,
    pub cluster: Option<Group>,
    pub delivered: Position,
    pub ack_floor: Position,
    pub num_pending: u64,
    pub num_ack_pending: u64,
    pub num_redelivered: u64,
    pub num_waiting: u64,
    pub push_bound: bool,
    pub paused: bool,
    /// Set only by a single server, for itself.
    #[serde(skip)]
    pub settings: Option<AssetSettings>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Position {
    pub consumer_seq: u64,
    pub stream_seq: u64,
    pub last_active: Option<Clock>,
}

/// A RAFT group as one of its members sees it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Group {
    pub raft_group: String,
    pub leader: String,
    pub replicas: Vec<Replica>,
    /// Set only for the meta group.
    pub quorum_needed: usize,
}

impl Group {
    /// Returns the leader of the meta group, unless too few members are online for the leader to
    /// commit.
    pub(super) fn meta_leader(&self) -> Option<&str> {
        // If there is a leader, the list omits the reporting server.
        let online = 1 + self.replicas.iter().filter(|replica| !replica.offline).count();
        Some(self.leader.as_str()).filter(|name| !name.is_empty() && online >= self.quorum_needed)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Replica {
    pub name: String,
    pub current: bool,
    pub offline: bool,
    /// The replica has not joined the group yet.
    pub pending: bool,
    /// Nanoseconds since the leader last heard from this peer.
    pub active: u64,
    pub lag: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_time_is_zero_for_a_future_timestamp_and_none_for_the_zero_timestamp() {
        let at = |text: &str| Clock::try_from(text.to_owned()).expect("a time");
        let seconds = |text| at("2026-01-01T00:00:09Z").since(at(text)).map(|it| it.as_secs());
        assert_eq!(seconds("2026-01-01T00:00:02Z"), Some(7));
        assert_eq!(seconds("2026-01-01T00:00:10Z"), Some(0));
        assert_eq!(seconds("0001-01-01T00:00:00Z"), None);
    }
}
