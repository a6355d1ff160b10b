//! The configuration of a consumer: defaults, checks, and what may change.
//!
//! A request goes through [`request::check`], [`defaults::apply`] and [`validate::check`]; then
//! [`admission::check_weight`], and [`admission::check_new`] or, when a consumer of that name
//! exists, [`update::check`].

pub mod admission;
pub mod defaults;
pub mod extensions;
pub mod request;
pub mod update;
pub mod validate;

#[cfg(test)]
mod tests;

use crate::config::{
    AckPolicy, ConsumerConfig, PriorityPolicy, RetentionPolicy, StreamConfig, StreamConsumerLimits,
};

/// Heartbeats of consumers that are acknowledged by flow control, in nanoseconds.
pub const FLOW_CONTROL_HEARTBEAT: i64 = 1_000_000_000;

/// How the names begin that servers choose for the consumers of mirrors and sources.
const SOURCE_PREFIX: &str = "JS_";
/// The longest inactive threshold that passes for a mirror's or source's, in nanoseconds. Servers
/// ask for ten seconds.
const MAX_SOURCE_THRESHOLD: i64 = 60_000_000_000;

/// What server and account allow their consumers. Zero or less is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConsumerLimits {
    /// Messages delivered and not acknowledged, by the server's configuration.
    pub server_max_ack_pending: i64,
    /// Messages of one pull request, by the server's configuration.
    pub server_max_request_batch: i64,
    /// Consumers per stream, by the server's configuration. Applies if neither the stream nor the
    /// account sets a limit.
    pub server_max_consumers: i64,
    /// Messages delivered and not acknowledged, by the account's limits.
    pub account_max_ack_pending: i64,
    /// Consumers of one stream, by the account's limits.
    pub account_max_consumers: i64,
}

impl ConsumerConfig {
    /// Whether this is a push consumer.
    pub fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Whether it has a durable name.
    pub fn is_durable(&self) -> bool {
        !self.durable_name.is_empty()
    }

    /// Whether acknowledgements are published to the reply subjects of its messages.
    pub fn takes_acks(&self) -> bool {
        matches!(self.ack_policy, AckPolicy::Explicit | AckPolicy::All)
    }

    /// Whether the consumer subscribes to pull requests; a push consumer does to refuse them.
    /// Nobody pulls from the consumers of MQTT sessions, and there may be one for every device.
    pub fn answers_pulls(&self) -> bool {
        !self.is_mqtt()
    }

    /// Whether the consumer delivers to MQTT sessions.
    pub fn is_mqtt(&self) -> bool {
        self.deliver_subject.starts_with("$MQTT.")
    }

    /// The filters, in either of the two forms.
    pub fn filters(&self) -> impl Iterator<Item = &str> + Clone {
        let single = Some(self.filter_subject.as_str()).filter(|filter| !filter.is_empty());
        self.filter_subjects.iter().map(String::as_str).chain(single)
    }

    /// The name it is created under; empty when one must be made up.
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

    /// Whether it feeds a mirror or source. Such consumers do not count toward limits.
    pub fn is_internal(&self) -> bool {
        self.direct || self.sourcing
    }

    /// Whether it is what a limits stream makes of the request of a mirror or source.
    pub fn is_source_direct(&self) -> bool {
        self.sourcing && self.direct && self.name.starts_with(SOURCE_PREFIX)
    }

    /// Whether it is what an interest stream or a work queue makes of the request of a mirror or
    /// source.
    pub fn is_source_durable(&self) -> bool {
        self.sourcing
            && self.ack_policy == AckPolicy::FlowControl
            && self.durable_name.starts_with(SOURCE_PREFIX)
    }

    /// Whether none of a stream's `consumer_limits` apply. Any client can claim to be a source, so
    /// the consumer must have no pending messages, and expire soon by itself.
    pub fn is_exempt_from_limits(&self) -> bool {
        self.is_source_direct()
            && self.ack_policy == AckPolicy::None
            && self.inactive_threshold <= MAX_SOURCE_THRESHOLD
    }

    /// Returns those of a stream's `consumer_limits` that apply to this consumer. A mirror or source
    /// cannot adapt its request to them, and its durable holds what it has not copied yet.
    pub(crate) fn limits_in(&self, stream: &StreamConfig) -> StreamConsumerLimits {
        let limits = stream.consumer_limits;
        if self.is_exempt_from_limits() {
            StreamConsumerLimits::default()
        } else if self.is_source_durable() {
            // Acknowledgements by flow control need a bound.
            let max_ack_pending = limits.max_ack_pending.max(0);
            StreamConsumerLimits { inactive_threshold: 0, max_ack_pending }
        } else {
            limits
        }
    }

    /// The API level it needs, as it was requested.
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

/// Reads a sampling frequency: a whole number, with or without `%`. The error is the one shown to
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
