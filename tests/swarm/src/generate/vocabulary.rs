//! The settings that programs draw.
//!
//! Each line is one feature: fields that belong together, each with the values to choose from.
//! A seed enables about half of the lines. `SEC` turns a number of seconds into nanoseconds.

/// Settings of any stream that an update can change.
pub(super) const STREAM: &str = r#"
    "max_msgs": [5, 40, -1]
    "max_bytes": [20000, 120000, 120000]
    "max_msgs_per_subject": [1, 3, -1]
    "max_age": [2SEC, 20SEC, 0], "duplicate_window": [1SEC]
    "discard": ["new"], "max_msgs": [10, 60]
    "discard": ["new"], "discard_new_per_subject": [true], "max_msgs_per_subject": [4]
    "retention": ["interest", "limits"]
    "max_msg_size": [1000, -1]
    "max_consumers": [2, -1]
    "duplicate_window": [1SEC, 2SEC]
    "compression": ["s2", "none"]
    "allow_direct": [true, true, false]
    "consumer_limits": [{"max_ack_pending": 500}]
    "metadata": [{"sync_interval": "2s"}, {"sync_interval": "always"}]
    "metadata": [{"read_consistency": "strong"}]
    "description": ["text"]
"#;

/// Settings that a stream keeps for life.
pub(super) const NEW_STREAM: &str = r#"
    "retention": ["workqueue"]
    "retention": ["interest"]
    "storage": ["memory"]
"#;

/// Settings that only a stream with subjects can have.
pub(super) const NEW_ORIGIN: &str = r#"
    "allow_rollup_hdrs": [true]
    "allow_msg_ttl": [true]
    "allow_atomic": [true]
    "allow_msg_schedules": [true]
"#;

/// Settings that few streams get, because each setting disables other features or checks.
pub(super) const RARE_ORIGIN: &str = r#"
    "allow_msg_ttl": [true], "subject_delete_marker_ttl": [1SEC]
    "first_seq": [20]
    "persist_mode": ["async"], "num_replicas": [1], "storage": ["file"], "allow_atomic": [false]
    "republish": [{"src": ">", "dest": "republished.>"}, {"src": ">", "dest": "republished.>", "headers_only": true}]
    "deny_delete": [true]
    "deny_purge": [true], "allow_rollup_hdrs": [false], "allow_msg_schedules": [false]
"#;

/// Settings of a consumer that an update can change. `$` stands for the first token of a subject.
pub(super) const CONSUMER: &str = r#"
    "filter_subject": ["$.x", "$.y", ""], "filter_subjects": [null]
    "filter_subjects": [["$.x", "$.y"], ["$.y", "$.z"]], "filter_subject": [""]
    "max_ack_pending": [1, 5, 100]
    "max_deliver": [1, 3, -1]
    "backoff": [[1SEC, 2SEC]]
    "ack_wait": [1SEC, 5SEC]
    "metadata": [{"max_ack_pending_per_subject": "1"}, {"max_ack_pending_per_subject": "2", "max_held_messages": "5"}]
    "sample_freq": ["100%"]
    "description": ["text"]
"#;

/// Settings that a consumer keeps for life.
pub(super) const NEW_CONSUMER: &str = r#"
    "ack_policy": ["all", "none"]
    "deliver_policy": ["new", "last"]
    "deliver_policy": ["last_per_subject"], "filter_subject": ["$.*"], "filter_subjects": [null]
    "deliver_policy": ["by_start_sequence"], "opt_start_seq": [1, 10]
    "deliver_policy": ["by_start_time"], "opt_start_time": ["2001-01-01T00:00:00Z"]
    "mem_storage": [true]
    "num_replicas": [1]
    "durable_name": [""], "inactive_threshold": [5SEC, 600SEC]
"#;

/// How a consumer delivers. A consumer has one of these settings at most.
pub(super) const DELIVERY: &str = r#"
    "deliver_subject": ["push"]
    "deliver_subject": ["push"], "flow_control": [true], "idle_heartbeat": [1SEC]
    "priority_groups": [["g"]], "priority_policy": ["overflow", "prioritized"]
    "priority_groups": [["g"]], "priority_policy": ["pinned_client"], "priority_timeout": [5SEC]
    "max_waiting": [8], "max_batch": [100], "max_expires": [60SEC]
"#;

pub(super) const HEADERS: &str = r#"
    "Nats-Msg-Id": ["a", "b"]
    "Nats-Expected-Stream": ["A", "B"]
    "Nats-Expected-Last-Sequence": ["last"]
    "Nats-Expected-Last-Subject-Sequence": ["last", "last", "0"]
    "Nats-Expected-Last-Msg-Id": ["a0"]
    "Nats-Rollup": ["sub", "sub", "all"]
    "Nats-TTL": ["1s", "10s", "never"]
    "Nats-Required-Api-Level": ["1"]
"#;

pub(super) const PURGE: &str = r#"
    "filter": ["$.x", "$.y"]
    "filter": ["", "$.x"], "seq": [3, 10, 30]
    "filter": ["", "$.x"], "keep": [1, 5]
"#;

pub(super) const BACKUP: &str = r#"
    "no_consumers": [true]
    "jsck": [true]
    "chunk_size": [4096], "window_size": [16384]
"#;

/// Calls that only read. `$` stands for a stream, and `%` for a consumer with its stream.
pub(super) const READS: [(&str, &str); 8] = [
    ("INFO", "{}"),
    ("STREAM.NAMES", r#"{"subject": "A.x"}"#),
    ("STREAM.LIST", r#"{"offset": 1}"#),
    ("STREAM.INFO.$", r#"{"deleted_details": true, "subjects_filter": ">"}"#),
    ("CONSUMER.NAMES.$", "{}"),
    ("CONSUMER.LIST.$", "{}"),
    ("CONSUMER.INFO.%", "{}"),
    ("CONSUMER.UNPIN.%", r#"{"group": "g"}"#),
];

/// Calls that move leaders or replicas. `@` stands for a server.
pub(super) const MOVES: [(&str, &str); 6] = [
    ("STREAM.LEADER.STEPDOWN.$", "{}"),
    ("STREAM.LEADER.STEPDOWN.$", r#"{"placement": {"preferred": "@"}}"#),
    ("CONSUMER.LEADER.STEPDOWN.%", "{}"),
    ("STREAM.PEER.EVACUATE.$", r#"{"peer": "@"}"#),
    ("CONSUMER.PEER.EVACUATE.%", r#"{"peer": "@"}"#),
    ("STREAM.CANCEL_MOVE.$", "{}"),
];

/// Calls of the system account.
pub(super) const ADMIN: [(&str, &str); 7] = [
    ("META.LEADER.STEPDOWN", "{}"),
    ("META.BALANCE", "{}"),
    ("META.BALANCE.INFO", "{}"),
    ("META.BALANCE.CANCEL", "{}"),
    ("SERVER.EVACUATE", r#"{"peer": "@"}"#),
    ("ACCOUNT.STREAM.MOVE.A.$", r#"{"server": "@"}"#),
    ("ACCOUNT.STREAM.CANCEL_MOVE.A.$", "{}"),
];
