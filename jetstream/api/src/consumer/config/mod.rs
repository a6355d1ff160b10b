//! The configuration of a consumer: defaults, checks, and what may change.
//!
//! A request goes through [`request::check`], [`defaults::apply`] and [`validate::check`]; then
//! [`admission::check_weight`], and [`admission::check_new`] or, when a consumer of that name
//! exists, [`update::check`].

pub mod admission;
pub mod defaults;
pub mod extensions;
pub mod request;
mod settings;
pub mod update;
pub mod validate;

#[cfg(test)]
mod tests;

use crate::config::{
    AckPolicy, ConsumerConfig, PriorityPolicy, RetentionPolicy, StreamConfig, StreamConsumerLimits,
};

/// The heartbeat interval of consumers that are acknowledged by flow control, in nanoseconds.
pub const FLOW_CONTROL_HEARTBEAT: i64 = 1_000_000_000;

/// The prefix of the names that servers choose for the consumers of mirrors and sources.
const SOURCE_PREFIX: &str = "JS_";
/// The longest inactive threshold that is accepted as belonging to a mirror or source, in
/// nanoseconds. Servers request ten seconds.
const MAX_SOURCE_THRESHOLD: i64 = 60_000_000_000;

/// The limits that the server and the account impose on consumers. Zero or less means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConsumerLimits {
    /// The server's limit on delivered but unacknowledged messages.
    pub server_max_ack_pending: i64,
    /// The server's limit on messages per pull request.
    pub server_max_request_batch: i64,
    /// The server's limit on consumers per stream. Applies if neither the stream nor the account
    /// sets a limit.
    pub server_max_consumers: i64,
    /// The account's limit on delivered but unacknowledged messages.
    pub account_max_ack_pending: i64,
    /// The account's limit on consumers per stream.
    pub account_max_consumers: i64,
}

/// How long an origin keeps messages for a mirror or source that must request another consumer. This
/// covers twice the copy's longest wait between requests.
pub const COPY_RETURN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(300);

impl ConsumerConfig {
    /// Whether this is a push consumer.
    pub fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Returns whether the consumer has a durable name.
    pub fn is_durable(&self) -> bool {
        !self.durable_name.is_empty()
    }

    /// Whether acknowledgements are published to the reply subjects of its messages.
    pub fn takes_acks(&self) -> bool {
        matches!(self.ack_policy, AckPolicy::Explicit | AckPolicy::All)
    }

    /// Returns whether the consumer subscribes to pull requests. A push consumer subscribes in
    /// order to refuse them. The consumers of MQTT sessions do not subscribe, because nobody pulls
    /// from them and there may be one for every device.
    pub fn answers_pulls(&self) -> bool {
        !self.is_mqtt()
    }

    /// Whether the consumer delivers to MQTT sessions.
    pub fn is_mqtt(&self) -> bool {
        self.deliver_subject.starts_with("$MQTT.")
    }

    /// Returns the filters from both `filter_subjects` and `filter_subject`.
    pub fn filters(&self) -> impl Iterator<Item = &str> + Clone {
        let single = Some(self.filter_subject.as_str()).filter(|filter| !filter.is_empty());
        self.filter_subjects.iter().map(String::as_str).chain(single)
    }

    /// Returns the name under which the consumer is created, or an empty string if a name must be
    /// generated.
    pub fn given_name(&self) -> &str {
        if self.is_durable() { &self.durable_name } else { &self.name }
    }

    /// The effective number of replicas.
    pub fn replicas(&self, stream: &StreamConfig) -> i64 {
        if self.num_replicas == 0 || self.num_replicas > stream.num_replicas {
            let is_plain_ephemeral = !self.is_durable()
                && stream.retention == RetentionPolicy::Limits
                && self.num_replicas == 0;
            return if is_plain_ephemeral { 1 } else { stream.num_replicas };
        }
        self.num_replicas
    }

    /// Returns whether the consumer feeds a mirror or source. Such consumers do not count toward
    /// limits.
    pub fn is_internal(&self) -> bool {
        self.direct || self.sourcing
    }

    /// Returns whether this is the kind of consumer that a stream with limits retention creates for
    /// a mirror or source.
    pub fn is_source_direct(&self) -> bool {
        self.sourcing && self.direct && self.name.starts_with(SOURCE_PREFIX)
    }

    /// Returns whether this is the kind of consumer that an interest stream or a work queue creates
    /// for a mirror or source.
    pub fn is_source_durable(&self) -> bool {
        self.sourcing
            && self.ack_policy == AckPolicy::FlowControl
            && self.durable_name.starts_with(SOURCE_PREFIX)
    }

    /// Returns the name of the durable consumer that the same mirror or source has or would have, if
    /// this consumer belongs to a mirror or source.
    pub fn copy_name(&self) -> Option<&str> {
        if self.is_source_direct() {
            self.name.rsplit_once('-').map(|(durable, _)| durable)
        } else {
            self.is_source_durable().then_some(&self.durable_name)
        }
    }

    /// Returns whether none of a stream's `consumer_limits` apply. Any client can claim to be a
    /// source, so an exempt consumer must have no pending messages, and must expire soon by itself.
    pub fn is_exempt_from_limits(&self) -> bool {
        self.is_source_direct()
            && self.ack_policy == AckPolicy::None
            && self.inactive_threshold <= MAX_SOURCE_THRESHOLD
    }

    /// Returns the stream's `consumer_limits` that apply to this consumer. The consumers of mirrors
    /// and sources are exempt from some limits, because they cannot adapt their requests to the
    /// limits, and because deleting an inactive durable consumer would release the messages that
    /// are not copied yet.
    pub(crate) fn limits_in(&self, stream: &StreamConfig) -> StreamConsumerLimits {
        let limits = stream.consumer_limits;
        if self.is_exempt_from_limits() {
            StreamConsumerLimits::default()
        } else if self.is_source_durable() {
            // Do not pass on a negative (unlimited) value, because the ack policy `flow_control`
            // requires a limit on pending messages.
            let max_ack_pending = limits.max_ack_pending.max(0);
            StreamConsumerLimits { inactive_threshold: 0, max_ack_pending }
        } else {
            limits
        }
    }

    /// Returns the API level that the requested configuration needs.
    pub fn required_api_level(&self) -> u32 {
        let pauses = self.pause_until.is_some_and(|until| !until.is_zero());
        let has_priorities = self.priority_policy != PriorityPolicy::None
            || self.priority_timeout != 0
            || !self.priority_groups.is_empty();
        if self.ack_policy == AckPolicy::FlowControl {
            4
        } else {
            u32::from(pauses || has_priorities)
        }
    }

    /// The share of acknowledgements to sample in percent; 0 when none.
    pub fn sample_percent(&self) -> u64 {
        sampling(&self.sample_freq).unwrap_or(0)
    }
}

/// Reads a sampling frequency: a whole number, with or without `%`. The error text is shown to
/// clients.
fn sampling(frequency: &str) -> Result<u64, String> {
    if frequency.is_empty() {
        return Ok(0);
    }
    let digits = frequency.strip_suffix('%').unwrap_or(frequency);
    let parsed: Result<i64, _> = digits.parse();
    match parsed {
        Ok(percent) => u64::try_from(percent).map_err(|_| "<nil>".to_owned()),
        Err(error) => {
            use std::num::IntErrorKind::{NegOverflow, PosOverflow};
            let reason = match error.kind() {
                PosOverflow | NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            let quoted = parser::compat::quote::quote(digits);
            Err(format!("strconv.Atoi: parsing {quoted}: {reason}"))
        }
    }
}
