//! The configurations that a server refuses, with the error codes, in the order of the checks.

use super::Stream;
use crate::ledger::rules::{ConsumerRules, Retention, StreamRules, elements, limit, matches};
use serde_json::Value;

const INVALID_STREAM: u64 = 10052;
/// The flags that a sealed stream has, and that no update may clear.
const SET_BY_SEALING: [&str; 3] = ["sealed", "deny_delete", "deny_purge"];

/// The code of the first rule that is broken.
pub(super) fn first_error<const N: usize>(rules: [(bool, u64); N]) -> Option<u64> {
    rules.into_iter().find_map(|(is_broken, code)| is_broken.then_some(code))
}

pub(super) fn stream_error(config: &Value) -> Option<u64> {
    let (rules, has) = (StreamRules::new(config), |field: &str| config[field] == true);
    let is_invalid = config["duplicate_window"].as_u64() > Some(limit(&config["max_age"]))
        || (has("deny_purge") && has("allow_rollup_hdrs"))
        || (rules.discards_new_per_subject && !rules.discards_new)
        || (rules.discards_new_per_subject && rules.limits.messages_per_subject == u64::MAX)
        || (rules.discards_new && has("allow_msg_schedules"))
        || (rules.writes_late && (rules.is_in_memory || rules.replicas > 1 || has("allow_atomic")));
    is_invalid.then_some(INVALID_STREAM)
}

pub(super) fn update_error(stream: &Stream, config: &Value) -> Option<u64> {
    let is_queue = |rules: &StreamRules| rules.limits.retention == Retention::WorkQueue;
    let max_ack_pending = |config: &Value| limit(&config["consumer_limits"]["max_ack_pending"]);
    // The durable consumer of a mirror or source counts too.
    let has_durable = !stream.readers.is_empty() && !stream.keeps_what_it_stores();
    let of_durable = has_durable.then(|| self::max_ack_pending(&stream.config, &Value::Null));
    let mut given = stream.consumers.values().map(|it| it.max_ack_pending).chain(of_durable);
    let is_exceeded = max_ack_pending(config) < max_ack_pending(&stream.config)
        && given.any(|it| (max_ack_pending(config) + 1..u64::MAX).contains(&it));
    first_error([
        (is_queue(&stream.rules) != is_queue(&StreamRules::new(config)), INVALID_STREAM),
        (
            stream.has("sealed") && !SET_BY_SEALING.iter().all(|it| config[it] == true),
            INVALID_STREAM,
        ),
        (is_exceeded, 10069),
    ])
}

/// The limit that a consumer gets on this stream.
pub(super) fn max_ack_pending(stream: &Value, config: &Value) -> u64 {
    let usual = if config["ack_policy"] == "none" { u64::MAX } else { 1_000 };
    let given = [&config["max_ack_pending"], &stream["consumer_limits"]["max_ack_pending"]];
    given.into_iter().find(|it| it.is_number()).map_or(usual, limit)
}

/// The error for the creation or the update of a consumer.
pub(super) fn consumer_error(stream: &Stream, name: &str, config: &Value) -> Option<u64> {
    let (rules, retention) = (ConsumerRules::new(config), stream.rules.limits.retention);
    let (is_queue, is_new) =
        (retention == Retention::WorkQueue, !stream.consumers.contains_key(name));
    let is_push = config["deliver_subject"].is_string();
    let replicas = config["num_replicas"].as_u64().unwrap_or(0);
    let has_other_replicas = replicas > 0 && replicas != stream.rules.replicas;
    let max_ack_pending = max_ack_pending(&stream.config, config);

    let policy = config["deliver_policy"].as_str().unwrap_or("all");
    let has_wrong_start = (policy == "by_start_sequence") != config["opt_start_seq"].is_u64()
        || (policy == "by_start_time") != config["opt_start_time"].is_string()
        || (policy == "last_per_subject" && rules.filters.is_empty());

    let mut others = stream.consumers.iter().filter(|(other, _)| *other != name).peekable();
    let has_others = others.peek().is_some();
    let overlaps = others.any(|(_, other)| {
        let collides = |own: &String| {
            other.rules.matches(own) || other.rules.filters.iter().any(|it| matches(own, it))
        };
        rules.filters.iter().any(collides)
    });
    first_error([
        (retention != Retention::Limits && has_other_replicas, 10134),
        (elements(&config["backoff"]).count() as u64 > rules.max_deliver, 10116),
        (is_push && rules.needs_no_acks && max_ack_pending < u64::MAX, 10082),
        (!is_push && rules.needs_no_acks && is_queue, 10084),
        (has_wrong_start, 10094),
        (config["metadata"]["nak_backoff"].is_string() && !rules.is_explicit, 10012),
        (is_new && stream.consumers.len() as u64 >= limit(&stream.config["max_consumers"]), 10026),
        (is_new && is_queue && !rules.is_explicit, 10098),
        (is_new && is_queue && policy != "all", 10101),
        (is_new && is_queue && has_others && rules.filters.is_empty(), 10099),
        (is_queue && overlaps, 10100),
    ])
}
