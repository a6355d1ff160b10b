//! Responses of the API; the order of fields is that of the JSON.

use crate::config::{Placement, RetentionPolicy, StreamConfig};
use crate::error::ApiError;
use crate::gojson::{self, is_default};
use crate::types::StreamState;
use jetstream_util::time::{DateTime, Timestamp};
use serde::Serialize;
use std::collections::BTreeMap;

/// The maximum number of names on a page.
pub const NAMES_LIMIT: usize = 1024;
/// The maximum number of streams or consumers on a page.
pub const LIST_LIMIT: usize = 256;
/// The maximum number of subjects on a page of a stream's state.
pub const SUBJECTS_LIMIT: usize = 100_000;

/// A response with its type, an optional error, and the fields that are specific to the call.
#[derive(Debug, Serialize)]
pub struct Response<T: Serialize> {
    /// The response type, such as `io.nats.jetstream.api.v1.stream_info_response`.
    #[serde(rename = "type")]
    pub kind: String,
    /// What went wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ApiError>,
    /// The fields that are specific to the call.
    #[serde(flatten)]
    pub body: T,
}

impl<T: Serialize> Response<T> {
    /// Encodes the response as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        // Serializing plain structures cannot fail.
        gojson::to_vec(self).unwrap_or_default()
    }
}

/// Nothing besides the type.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct EmptyBody {}

/// A response that only reports success.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Success {
    /// Whether the request succeeded; omitted if not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub success: bool,
}

/// A response that reports the start of an operation.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct InitiationResponse {
    /// Whether the operation has started; omitted if not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub initiated: bool,
}

/// The position of a page in a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Page {
    /// The number of items on all pages.
    pub total: usize,
    /// Where the page starts.
    pub offset: usize,
    /// The maximum number of items on this page.
    pub limit: usize,
}

impl Page {
    /// The part of `all` from `offset` on.
    pub fn of<T>(all: &[T], offset: i64, limit: usize) -> (Page, &[T]) {
        let total = all.len();
        let offset = usize::try_from(offset).unwrap_or(0).min(total);
        let rest = all.get(offset..).unwrap_or_default();
        (Page { total, offset, limit }, rest.get(..limit).unwrap_or(rest))
    }
}

/// The response to a purge.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct PurgeResponse {
    /// Whether the purge succeeded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub success: bool,
    /// The number of messages removed.
    pub purged: u64,
}

/// A snapshot has started.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotStarted {
    /// The configuration of the stream.
    pub config: StreamConfig,
    /// The stream's state in the snapshot.
    pub state: StreamState,
}

/// Where the chunks of an archive are expected.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RestoreStarted {
    /// The subject, or empty in an error response.
    pub deliver_subject: String,
}

/// Names of streams.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StreamNames {
    /// The position of this page in the whole list.
    #[serde(flatten)]
    pub page: Page,
    /// The names; `null` when there are none.
    pub streams: Option<Vec<String>>,
}

/// Names of consumers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerNames {
    /// The position of this page in the whole list.
    #[serde(flatten)]
    pub page: Page,
    /// The names.
    pub consumers: Vec<String>,
}

/// Streams or consumers, under the name `streams` or `consumers`.
#[derive(Clone, Debug, Serialize)]
pub struct List<T: Serialize> {
    /// The position of this page in the whole list.
    #[serde(flatten)]
    pub page: Page,
    /// The assets.
    #[serde(flatten)]
    pub assets: BTreeMap<&'static str, Vec<T>>,
    /// The names of the assets that cannot be shown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The reasons why assets are offline, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub offline: BTreeMap<String, String>,
}

impl<T: Serialize> List<T> {
    /// An empty list whose JSON field is named `assets`.
    pub fn empty(assets: &'static str) -> List<T> {
        List {
            page: Page::default(),
            assets: BTreeMap::from([(assets, Vec::new())]),
            missing: Vec::new(),
            offline: BTreeMap::new(),
        }
    }
}

/// The servers that an asset is on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClusterInfo {
    /// The cluster's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The name of the RAFT group, if there are several servers.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub raft_group: String,
    /// The name of the server that leads; empty if none does.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub leader: String,
    /// When the responding server became leader, if it leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_since: Option<Timestamp>,
    /// Whether the servers talk to each other in the system account.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub system_account: bool,
    /// The account that carries the replication traffic.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub traffic_account: String,
    /// The other servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ReplicaInfo>,
    /// The change of peers that is under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired: Option<Box<DesiredInfo>>,
}

/// The peers to which an asset is moving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DesiredInfo {
    /// When the meta leader recorded the change; unknown while there is only a `status`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<DateTime>,
    /// The cluster of the desired peers.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The desired peers. Empty until the peers that stay have been chosen.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ReplicaInfo>,
    /// The configuration that a cancellation restores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<DesiredOrigin>,
    /// What the leader does or waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<MigrationStatus>,
}

/// The configuration of a stream before its change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DesiredOrigin {
    /// `num_replicas`.
    pub replicas: i64,
    /// `placement`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// `retention`, if that changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<RetentionPolicy>,
}

/// The current step of a change of peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MigrationStatus {
    /// A human-readable description of the step.
    pub description: String,
    /// For programs: `meta`, `membership`, `snapshot`, `catchup`, `quorum` or `blocked`.
    #[serde(rename = "type")]
    pub kind: &'static str,
}

/// A stream or one of its mirrors, which clients may read instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Alternate {
    /// The stream's name.
    pub name: String,
    /// The stream's domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// The stream's cluster.
    pub cluster: String,
}

/// A server that has a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicaInfo {
    /// The server's name.
    pub name: String,
    /// Whether the replica is up to date.
    pub current: bool,
    /// Whether the server is offline.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// The nanoseconds since the replica was last heard from.
    pub active: u64,
    /// The number of entries by which the replica lags.
    #[serde(skip_serializing_if = "is_default")]
    pub lag: u64,
    /// The server's peer id.
    pub peer: String,
    /// The replica is assigned, but has not joined the RAFT group yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pending: bool,
}

/// A stream with its state.
#[derive(Clone, Debug, Serialize)]
pub struct StreamInfo<S: Serialize> {
    /// The stream's configuration.
    pub config: StreamConfig,
    /// When the stream was created.
    pub created: Timestamp,
    /// The stream's state.
    pub state: StreamState,
    /// The server's domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The servers that have the stream, in a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterInfo>,
    /// The state of the mirror, if the stream is a mirror.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirror: Option<S>,
    /// Whether the stream is a mirror that refuses direct gets, because its origin was deleted or has
    /// other messages. The Go server does not have this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mirror_stopped: bool,
    /// The state of each source of the stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<S>,
    /// The stream and its mirrors, the nearest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub alternates: Vec<Alternate>,
    /// The stream's guarantees, unless they are the defaults. The Go server does not have this
    /// field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantees: Option<crate::guarantees::GuaranteesInfo>,
    /// The size of the stream's files on this server, as last measured. The Go server does not have
    /// this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// The blocks of this server's replica that are in remote storage. The Go server does not have
    /// this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<crate::remote::RemoteInfo>,
    /// When this info was collected.
    pub ts: Timestamp,
    /// Whether this request has created the stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub did_create: bool,
}

/// A stream with its state, on a page of subjects.
#[derive(Clone, Debug, Serialize)]
pub struct PagedStreamInfo<S: Serialize> {
    /// The position of this page in the list of all subjects.
    #[serde(flatten)]
    pub page: Page,
    /// The stream; nothing when there is an error.
    #[serde(flatten)]
    pub info: Option<StreamInfo<S>>,
}

/// The response to a request for a message.
#[derive(Clone, Debug, Serialize)]
pub struct MessageGet {
    /// The message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<StoredMessageJson>,
}

/// The response to a request for a message and those that follow it.
#[derive(Clone, Debug, Serialize)]
pub struct MessageBatch {
    /// The first message.
    pub message: StoredMessageJson,
    /// The next messages that match the request's subject.
    pub following: Vec<StoredMessageJson>,
    /// The response has every matching message from the first up to this sequence.
    pub through: u64,
}

/// A stored message in JSON.
#[derive(Clone, Debug, Serialize)]
pub struct StoredMessageJson {
    /// The message's subject.
    pub subject: String,
    /// The message's sequence.
    pub seq: u64,
    /// The message's header block in base 64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hdrs: String,
    /// The message's payload in base 64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub data: String,
    /// When the message was stored.
    pub time: Timestamp,
}

/// The response to a request to pause or resume a consumer.
#[derive(Clone, Debug, Serialize)]
pub struct PauseResponse {
    /// Whether the consumer is paused.
    pub paused: bool,
    /// When the pause ends.
    pub pause_until: jetstream_util::time::DateTime,
    /// The remaining pause, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub pause_remaining: i64,
}

impl PauseResponse {
    /// The pause of a consumer with this configuration.
    pub fn new(config: &crate::config::ConsumerConfig, now: Timestamp) -> PauseResponse {
        let pause_until = config.pause_until.unwrap_or(DateTime::ZERO);
        let left = config.pause_until.map(|until| until.to_timestamp().saturating_since(now));
        let left = left.map_or(0, |left| i64::try_from(left.as_nanos()).unwrap_or(i64::MAX));
        PauseResponse { paused: left > 0, pause_until, pause_remaining: left }
    }
}

/// Limits of an account or of one of its tiers; -1 is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct AccountLimits {
    /// Bytes in memory.
    pub max_memory: i64,
    /// Bytes in files.
    pub max_storage: i64,
    /// Streams.
    pub max_streams: i64,
    /// Consumers of one stream.
    pub max_consumers: i64,
    /// Messages delivered and not acknowledged, of one consumer.
    pub max_ack_pending: i64,
    /// Bytes of one stream in memory.
    pub memory_max_stream_bytes: i64,
    /// Bytes of one stream in files.
    pub storage_max_stream_bytes: i64,
    /// Whether every stream must have `max_bytes`.
    pub max_bytes_required: bool,
}

impl AccountLimits {
    /// No limits.
    pub const UNLIMITED: AccountLimits = AccountLimits {
        max_memory: -1,
        max_storage: -1,
        max_streams: -1,
        max_consumers: -1,
        max_ack_pending: -1,
        memory_max_stream_bytes: -1,
        storage_max_stream_bytes: -1,
        max_bytes_required: false,
    };
    /// All limits zero, as shown in the total of an account with tiers.
    pub const ZERO: AccountLimits = AccountLimits {
        max_memory: 0,
        max_storage: 0,
        max_streams: 0,
        max_consumers: 0,
        max_ack_pending: 0,
        memory_max_stream_bytes: 0,
        storage_max_stream_bytes: 0,
        max_bytes_required: false,
    };
}

/// What an account, or one of its tiers, uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct TierUsage {
    /// Bytes in memory.
    pub memory: u64,
    /// Bytes in files.
    pub storage: u64,
    /// Bytes promised to streams in memory.
    pub reserved_memory: u64,
    /// Bytes promised to streams in files.
    pub reserved_storage: u64,
    /// Streams.
    pub streams: usize,
    /// Consumers.
    pub consumers: usize,
    /// The limits.
    pub limits: AccountLimits,
}

/// How much the API was used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ApiUsage {
    /// The level of the API.
    pub level: u32,
    /// The number of responses.
    pub total: u64,
    /// The number of error responses.
    pub errors: u64,
    /// Requests waiting.
    #[serde(skip_serializing_if = "is_default")]
    pub inflight: u64,
}

/// Usage and limits of an account.
#[derive(Clone, Debug, Serialize)]
pub struct AccountInfo {
    /// All tiers together.
    #[serde(flatten)]
    pub total: TierUsage,
    /// The server's domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The API.
    pub api: ApiUsage,
    /// Each tier by its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tiers: BTreeMap<String, TierUsage>,
}

/// The limits of an account, by tier name. An account without tiers has a single entry.
pub type Tiers = BTreeMap<String, AccountLimits>;
