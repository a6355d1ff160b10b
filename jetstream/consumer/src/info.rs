//! Consumer info for the API.

use super::mode::Mode;
use super::pinning::Pinning;
use super::pull_state::PullState;
use super::{Consumer, Turn};
use jetstream_api::config::ConsumerConfig;
use jetstream_api::error::ApiError;
use jetstream_api::gojson::is_default;
use jetstream_api::responses::ClusterInfo;
use jetstream_api::types::{SequencePair, StreamSequence};
use jetstream_util::time::{DateTime, Timestamp};
use serde::Serialize;

/// The maximum number of [`ConsumerInfo::blocked_keys`].
const MAX_BLOCKED_KEYS: usize = 5;

/// The type of the reply to a reset.
pub const RESET_TYPE: &str = "io.nats.jetstream.api.v1.consumer_reset_response";

/// The state of a consumer, in the form of the API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ConsumerInfo {
    /// The consumer's stream.
    pub stream_name: String,
    /// The consumer's name.
    pub name: String,
    /// When the consumer was created.
    pub created: DateTime,
    /// The consumer's configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<ConsumerConfig>,
    /// The last delivery.
    pub delivered: SequenceInfo,
    /// The ack floor: all deliveries up to this position are acknowledged.
    pub ack_floor: SequenceInfo,
    /// Messages delivered and not acknowledged.
    pub num_ack_pending: usize,
    /// Messages delivered more than once.
    pub num_redelivered: usize,
    /// Pull requests that wait.
    pub num_waiting: usize,
    /// Messages to be delivered.
    pub num_pending: u64,
    /// The servers that host the consumer, in a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Box<ClusterInfo>>,
    /// Whether anybody listens on its deliver subject.
    #[serde(skip_serializing_if = "is_default")]
    pub push_bound: bool,
    /// Whether the consumer is paused.
    #[serde(skip_serializing_if = "is_default")]
    pub paused: bool,
    /// The remaining pause, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_remaining: Option<u64>,
    /// When this info was collected.
    #[serde(rename = "ts")]
    pub timestamp: Timestamp,
    /// The consumer's first priority group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub priority_groups: Vec<PriorityGroupInfo>,
    /// The messages that wait for their keys or workers, or for a requested redelivery. They are part
    /// of `num_pending`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub num_held: Option<usize>,
    /// The messages of busy keys that the consumer has passed, and will read again. They are part of
    /// `num_pending`.
    #[serde(skip_serializing_if = "is_default")]
    pub num_deferred: u64,
    /// The sequence up to which the consumer has read, while a busy key keeps `delivered` behind it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_ahead_seq: Option<StreamSequence>,
    /// With `key_affinity`: the workers that have a share of the keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub num_workers: Option<usize>,
    /// The oldest failed messages for which later messages of their keys wait.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocked_keys: Vec<BlockedKey>,
    /// The age of the oldest message that is not acknowledged, in whole seconds. Absent if there is
    /// no such message, and until a message in a cold block has been read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_seconds: Option<u64>,
    /// The messages that retention has removed before the consumer had acknowledged them.
    #[serde(skip_serializing_if = "is_default")]
    pub num_missed: u64,
    /// When the last of those messages was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_missed: Option<Timestamp>,
    /// The counters of dead letters, if a `dead_letter_subject` is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<DeadLetterInfo>,
}

impl ConsumerInfo {
    /// Removes the fields that a client gets only with [`jetstream_api::headers::MEASURES`].
    pub fn remove_measures(&mut self) {
        (self.lag_seconds, self.num_missed, self.last_missed) = (None, 0, None);
    }
}

/// A failed message for which later messages of its key wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct BlockedKey {
    /// The subject of the message.
    pub subject: String,
    /// The stream sequence of the message.
    pub seq: StreamSequence,
    /// How often the message was delivered.
    pub deliveries: u64,
    /// The number of messages that wait.
    pub waiting: u64,
    /// The time since this leader has seen the first failure, in whole seconds.
    pub seconds: u64,
}

/// The dead letters of a consumer since this server became the consumer's leader.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct DeadLetterInfo {
    /// Dead letters that a stream has acknowledged.
    pub stored: u64,
    /// Dead letters that are not stored yet. They are part of `num_ack_pending`.
    pub waiting: usize,
    /// Publishes that were refused or not answered.
    pub failed_attempts: u64,
    /// The error of the last failed publish.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_error: String,
}

/// A position, and when it was last reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct SequenceInfo {
    /// The position.
    #[serde(flatten)]
    pub sequence: SequencePair,
    /// The time of the last delivery or acknowledgement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_active: Option<Timestamp>,
}

/// A priority group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PriorityGroupInfo {
    /// The group's name.
    pub group: String,
    /// The client that is pinned, empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pinned_client_id: String,
    /// When the client was pinned.
    pub pinned_ts: Timestamp,
}

/// The response to a reset request.
#[derive(Serialize)]
pub(super) struct ResetResponse {
    pub(super) r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<ApiError>,
    #[serde(flatten)]
    pub(super) info: Option<ConsumerInfo>,
    /// Where the consumer starts; zero if the reset was refused.
    pub(super) reset_seq: StreamSequence,
}

impl Consumer {
    /// The consumer's current info. Also ends expired pull requests and corrects an impossible
    /// pending count.
    pub fn info(&mut self, turn: &mut Turn<'_>) -> ConsumerInfo {
        if !self.awaits_recount_of_discarded() {
            self.num_pending.cap(self.progress.next_stream(), turn);
        }
        let is_throttled =
            matches!(&self.mode, Mode::Pull(pull) if !pull.may_check(turn.now.steady));
        if !is_throttled {
            self.check_waiting(turn.interest, turn.now.steady, false);
        }

        let lag_seconds = self.lag_seconds(turn);
        let missed = self.missed();

        let config = self.config();
        let mut delivered = self.progress.delivered();
        let mut ack_floor = self.progress.floor();
        if let Ok(state) = self.recorder.store().state() {
            // Use the recorded state: the next sequence may be far beyond the last delivery.
            if self.recorder.store().has_state() {
                delivered = state.delivered;
            }
            ack_floor = state.ack_floor;
        }
        // A new leader's own store is empty until its first delivery.
        if let Some(state) = self.committed_state()
            && !self.recorder.store().has_state()
        {
            ack_floor.stream = ack_floor.stream.max(state.ack_floor.stream);
        }
        // A follower delivers nothing: it shows the state that its group has committed.
        let committed = if self.is_asleep() { self.committed_state() } else { None };
        if let Some(state) = committed {
            delivered = state.delivered;
            ack_floor = state.ack_floor;
        }

        let remaining = self.pause_remaining(turn.now);
        // Without redeliveries, the count would only show messages that reached `max_deliver`.
        let num_redelivered = if config.max_deliver == 1 {
            0
        } else if let Some(state) = committed {
            state.redelivered.len()
        } else {
            self.progress.redelivered().len()
        };

        let no_pin = Pinning::default();
        let pinning = self.mode.pull().map_or(&no_pin, PullState::pinning);
        let priority_groups =
            config.priority_groups.first().map(|group| pinning.info(group)).into_iter().collect();

        ConsumerInfo {
            cluster: None,
            stream_name: self.stream().to_owned(),
            name: self.name().to_owned(),
            created: self.created,
            config: Some(config.clone()),
            delivered: SequenceInfo {
                sequence: delivered,
                last_active: self.recorder.last_delivery(),
            },
            ack_floor: SequenceInfo { sequence: ack_floor, last_active: self.recorder.last_ack() },
            num_ack_pending: committed.map_or_else(
                || self.num_ack_pending(),
                |state| state.pending.len() + state.reopened.len(),
            ),
            num_redelivered,
            num_waiting: match &self.mode {
                Mode::Pull(pull) => pull.waiting().len(),
                Mode::Push(_) => 0,
            },
            num_pending: self.num_pending(),
            push_bound: self.is_active(),
            paused: remaining.is_some(),
            pause_remaining: remaining
                .map(|remaining| u64::try_from(remaining.as_nanos()).unwrap_or(u64::MAX)),
            timestamp: turn.now.wall,
            priority_groups,
            num_held: self.subjects.order().map(|order| order.held()),
            num_deferred: self.progress.num_in_backlogs(),
            read_ahead_seq: self.progress.ahead().map(|ahead| ahead.through),
            num_workers: self.subjects.affinity().map(|affinity| affinity.workers().len()),
            blocked_keys: self.blocked_keys(turn.now).take(MAX_BLOCKED_KEYS).collect(),
            lag_seconds,
            num_missed: missed.messages,
            last_missed: (missed.messages > 0).then_some(missed.last),
            dead_letters: self.dead_letters.as_ref().map(|letters| letters.info()),
        }
    }
}
