//! Requests of the API as they are acted upon.

use crate::config::{ConsumerConfig, Placement, StreamConfig};
use jetstream_util::time::DateTime;
use serde::Deserialize;

/// A stream to create or update.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamConfigRequest {
    /// The configuration.
    #[serde(flatten)]
    pub config: StreamConfig,
    /// Refuse what would be changed silently.
    pub pedantic: bool,
}

/// What a consumer request may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsumerAction {
    /// Create it, or update the one there is.
    #[default]
    #[serde(rename = "")]
    CreateOrUpdate,
    /// Create it only.
    Create,
    /// Update it only.
    Update,
}

/// A consumer to create or update.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CreateConsumerRequest {
    /// The stream's name.
    pub stream_name: String,
    /// The configuration.
    pub config: ConsumerConfig,
    /// What may be done.
    pub action: ConsumerAction,
    /// Refuse what would be changed silently.
    pub pedantic: bool,
}

/// A page of names or streams.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PageRequest {
    /// Where the page starts; a negative offset counts as 0.
    pub offset: i64,
    /// Only streams with subjects that have one in common with this.
    pub subject: String,
}

/// What of a stream's state is asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamInfoRequest {
    /// Where the page of subjects starts.
    pub offset: i64,
    /// Whether to list the deleted sequences.
    pub deleted_details: bool,
    /// Count the messages of each subject that matches this filter.
    pub subjects_filter: String,
}

/// A request to purge a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PurgeRequest {
    /// Purge only messages below this sequence.
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// Purge only messages that match this subject filter.
    pub filter: String,
    /// The number of newest messages to keep.
    pub keep: u64,
}

/// A request to delete a message.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct MessageDeleteRequest {
    /// The message's stream sequence.
    #[serde(rename = "seq")]
    pub sequence: u64,
    /// Delete the message without overwriting its bytes.
    pub no_erase: bool,
}

/// A request to pause or resume a consumer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PauseRequest {
    /// When the pause ends; `None` or a past time resumes the consumer.
    pub pause_until: Option<DateTime>,
}

/// A request for a page of a consumer's unacknowledged messages.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UnackedRequest {
    /// The lowest stream sequence of the page.
    pub seq: u64,
    /// The most messages of the page; 0 for the server's bound.
    pub limit: u64,
}

/// Which group loses its pinned client.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UnpinRequest {
    /// The group.
    pub group: String,
}

/// A request for a snapshot of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SnapshotRequest {
    /// Where the archive goes.
    pub deliver_subject: String,
    /// Leave the consumers out.
    pub no_consumers: bool,
    /// Bytes of a chunk; 0 for the usual.
    pub chunk_size: i64,
    /// Bytes that may be unacknowledged; 0 for the usual.
    pub window_size: i64,
    /// Check every message first.
    #[serde(rename = "jsck")]
    pub check_messages: bool,
}

/// A request to restore a stream. Its `state` field is ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RestoreRequest {
    /// The configuration it gets.
    pub config: StreamConfig,
}

/// A peer of a stream or consumer, or a server of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PeerRequest {
    /// The server's name; for streams and consumers also its peer id.
    pub peer: String,
    /// The server's peer id, which counts instead of the name.
    pub peer_id: String,
}

/// A request to a leader to step down.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StepdownRequest {
    /// What the successor must be.
    pub placement: Option<Placement>,
}

/// A request to move a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct MoveRequest {
    /// The server that it is to leave; empty for any.
    pub server: String,
    /// That server's cluster, if it is to be checked.
    pub cluster: String,
    /// That server's domain, if it is to be checked.
    pub domain: String,
    /// Tags that the new servers must have.
    pub tags: Vec<String>,
}

/// A request to lower the quorum of the meta group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RescueRequest {
    /// The new quorum.
    pub quorum_needed: i64,
}
