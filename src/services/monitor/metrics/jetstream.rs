//! JetStream metrics, with the exporter's names and labels: for the server, accounts, streams (at
//! most [`MAX_STREAMS`]) and, on request, consumers (at most [`MAX_CONSUMERS`]).

use super::families::{Families, Labels, labelled};
use super::{MAX_ACCOUNTS, NANOS_PER_SECOND, Scrape, fields};
use crate::monitor::jetstream::{free_disk, running};
use crate::monitor::jsz::{JszOptions, RequestedDetails, account_details, jsz};
use crate::server::ServerServices;
use jetstream_remote::RemoteStats;
use jetstream_store::memory_budget::MemoryReport;
use nats_connections::mqtt::names::SESSIONS;
use serde_json::Value;
use std::time::SystemTime;

/// The default prefix of metric names.
pub(super) const PREFIX: &str = "jetstream";
/// The maximum number of streams shown, ordered by account and name.
pub(super) const MAX_STREAMS: usize = 1000;
/// The maximum number of consumers shown, if they are requested.
pub(super) const MAX_CONSUMERS: usize = 10_000;

/// The exporter's names for the metrics of an account, and their locations in the account's
/// details.
const ACCOUNT: [(&str, &str); 4] = [
    ("max_memory", "/reserved_memory"),
    ("max_storage", "/reserved_storage"),
    ("memory_used", "/memory"),
    ("storage_used", "/storage"),
];

/// The exporter's names for the metrics of a stream, and their JSON pointers.
const STREAM: [(&str, &str); 8] = [
    ("total_messages", "/state/messages"),
    ("total_bytes", "/state/bytes"),
    ("first_seq", "/state/first_seq"),
    ("last_seq", "/state/last_seq"),
    ("consumer_count", "/state/consumer_count"),
    ("subject_count", "/state/num_subjects"),
    ("limit_bytes", "/config/max_bytes"),
    ("limit_messages", "/config/max_msgs"),
];

/// Figures that only streams with `remote_after` have.
const STREAM_REMOTE: [(&str, &str); 2] =
    [("remote_blocks", "/remote/blocks"), ("remote_bytes", "/remote/bytes")];

/// The exporter's names for the metrics of a consumer, and their JSON pointers.
const CONSUMER: [(&str, &str); 8] = [
    ("delivered_consumer_seq", "/delivered/consumer_seq"),
    ("delivered_stream_seq", "/delivered/stream_seq"),
    ("num_ack_pending", "/num_ack_pending"),
    ("num_redelivered", "/num_redelivered"),
    ("num_waiting", "/num_waiting"),
    ("num_pending", "/num_pending"),
    ("ack_floor_stream_seq", "/ack_floor/stream_seq"),
    ("ack_floor_consumer_seq", "/ack_floor/consumer_seq"),
];

/// Figures that only consumers with order per key or dead letters have.
const CONSUMER_EXTENSIONS: [(&str, &str); 6] = [
    ("num_held", "/num_held"),
    ("num_deferred", "/num_deferred"),
    ("num_workers", "/num_workers"),
    ("dead_letters_stored", "/dead_letters/stored"),
    ("dead_letters_waiting", "/dead_letters/waiting"),
    ("dead_letters_failed_attempts", "/dead_letters/failed_attempts"),
];

/// The metrics for a consumer's last activity, and their JSON pointers.
const CONSUMER_TIMES: [(&str, &str); 2] = [
    ("last_delivery_seconds", "/delivered/last_active"),
    ("last_ack_seconds", "/ack_floor/last_active"),
];

/// Resolves a JSON pointer that has only plain keys. [`Value::pointer`] would allocate twice for
/// each key, which is a tenth of the cost of a scrape.
fn field<'a>(value: &'a Value, pointer: &str) -> Option<&'a Value> {
    pointer.split('/').skip(1).try_fold(value, Value::get)
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    field(value, pointer).and_then(Value::as_str).unwrap_or_default()
}

fn flag(is_set: bool) -> &'static str {
    if is_set { "true" } else { "false" }
}

fn number(value: &Value, pointer: &str) -> Value {
    field(value, pointer).cloned().unwrap_or_else(|| 0.into())
}

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

/// Labels in the order of their names.
fn sorted<'a>(labels: &Labels<'a>, more: &Labels<'a>) -> Vec<(&'a str, &'a str)> {
    let mut all = [labels, more].concat();
    all.sort_unstable();
    all
}

/// Adds all JetStream metrics. Metrics that an unresponsive shard would falsify are omitted, so
/// that the scrape still returns the others.
pub(super) fn all(figures: &mut Scrape, server: &ServerServices, consumers: bool) {
    let Ok(document) = jsz(server, &JszOptions::default()) else { return };
    let document = Value::Object(fields(&document));
    let info = server.core().info();
    let options = server.core().options();
    let name = info.server_name.as_str();
    if let Some(handle) = running(server) {
        figures.histogram("jetstream_sync_seconds", &handle.sync_durations(), NANOS_PER_SECOND);
    }

    let families = &mut figures.families;
    let meta = running(server).and_then(|handle| handle.meta());
    let labels = [
        ("cluster", info.cluster.as_str()),
        ("domain", options.jetstream.domain.as_str()),
        ("is_meta_leader", flag(meta.as_ref().is_none_or(|meta| meta.is_leader))),
        ("meta_leader", meta.as_ref().map_or("", |meta| meta.leader.as_str())),
        ("server_id", name),
        ("server_name", name),
    ];
    let disabled = document["disabled"].as_bool().unwrap_or(false);
    let shown = labelled(&labels);
    let of_server = [
        ("jetstream_disabled", Value::from(u8::from(disabled))),
        ("total_streams", number(&document, "/streams")),
        ("total_consumers", number(&document, "/consumers")),
        ("total_messages", number(&document, "/messages")),
        ("total_message_bytes", number(&document, "/bytes")),
        ("max_memory", number(&document, "/config/max_memory")),
        ("max_storage", number(&document, "/config/max_storage")),
    ];
    for (figure, value) in of_server {
        families.gauge(PREFIX, &format!("server_{figure}"), &shown, value);
    }

    let Some(handle) = running(server) else { return };
    // Omit the labels of the meta leader, because they would start a new series at each election.
    let own = [("server_id", name), ("server_name", name)];
    if let Some(bytes) = free_disk(&handle) {
        families.gauge(PREFIX, "server_disk_free_bytes", &labelled(&own), bytes);
    }
    cache_memory(families, &handle.settings().memory_budget.report(), &own);
    if let Some(remote) = &handle.settings().remote {
        remote_storage(families, &remote.stats(), &own);
    }
    if let Some(meta) = &meta {
        super::raft::all(families, &handle, meta, name, consumers);
    }

    let requested = RequestedDetails {
        accounts: true,
        streams: true,
        consumers,
        config: true,
        raft: true,
        limit: i64::try_from(MAX_ACCOUNTS).unwrap_or(i64::MAX),
        ..RequestedDetails::default()
    };
    let mut consumers_left = MAX_CONSUMERS;
    let Ok(accounts) = account_details(server, &handle, &requested.into(), MAX_STREAMS) else {
        return;
    };
    for account in accounts {
        let account = Value::Object(fields(&account));
        let (id, tag) = (text(&account, "/id"), text(&account, "/name"));
        let own = [("account", tag), ("account_id", id), ("account_name", tag)];
        let labels = sorted(&labels, &own);
        let shown = labelled(&labels);
        for (figure, pointer) in ACCOUNT {
            let value = number(&account, pointer);
            families.gauge(PREFIX, &format!("account_{figure}"), &shown, value);
        }
        working_memory(families, &account["working_memory"], &labels);
        for detail in list(&account, "stream_detail") {
            stream(families, detail, &labels, name, &mut consumers_left);
        }
    }
}

fn cache_memory(families: &mut Families, report: &MemoryReport, server: &Labels<'_>) {
    let labels = labelled(server);
    families.gauge(PREFIX, "server_cache_memory_limit_bytes", &labels, report.limit);
    families.counter(PREFIX, "server_cache_evictions", &labels, report.evictions);
    for (name, bytes) in &report.uses {
        let shown = labelled(&sorted(server, &[("use", *name)]));
        families.gauge(PREFIX, "server_cache_memory_bytes", &shown, *bytes);
    }
}

fn remote_storage(families: &mut Families, stats: &RemoteStats, server: &Labels<'_>) {
    let labels = labelled(server);
    for (figure, value) in [
        ("failing", u64::from(stats.problem.is_some())),
        ("bytes", stats.bytes),
        ("cache_bytes", stats.cached_bytes),
    ] {
        families.gauge(PREFIX, &format!("remote_{figure}"), &labels, value);
    }
    for (figure, value) in [
        ("uploads", stats.uploads),
        ("uploaded_bytes", stats.uploaded_bytes),
        ("downloads", stats.downloads),
        ("downloaded_bytes", stats.downloaded_bytes),
        ("deletions", stats.deletions),
        ("failures", stats.failures),
        ("damaged_objects", stats.damaged_objects),
    ] {
        families.counter(PREFIX, &format!("remote_{figure}"), &labels, value);
    }
}

fn working_memory(families: &mut Families, report: &Value, account: &Labels<'_>) {
    let limit = number(report, "/limit");
    families.gauge(PREFIX, "account_working_memory_limit_bytes", &labelled(account), limit);
    for (name, bytes) in report["uses"].as_object().into_iter().flatten() {
        let shown = labelled(&sorted(account, &[("use", name.as_str())]));
        families.gauge(PREFIX, "account_working_memory_bytes", &shown, bytes.clone());
    }
}

fn stream(
    families: &mut Families,
    detail: &Value,
    account: &Labels<'_>,
    server: &str,
    consumers_left: &mut usize,
) {
    // The infos of a single server name no leader, because that server leads everything.
    let leads = |info: &Value| info["cluster"].is_null() || text(info, "/cluster/leader") == server;
    let own = [
        ("is_stream_leader", flag(leads(detail))),
        ("stream_leader", if leads(detail) { server } else { text(detail, "/cluster/leader") }),
        ("stream_name", text(detail, "/name")),
        ("stream_raft_group", text(detail, "/stream_raft_group")),
    ];
    let labels = sorted(account, &own);
    let shown = labelled(&labels);
    for (figure, pointer) in STREAM {
        families.gauge(PREFIX, &format!("stream_{figure}"), &shown, number(detail, pointer));
    }
    if let Some(bytes) = detail.get("disk_bytes") {
        families.gauge(PREFIX, "stream_disk_bytes", &shown, bytes.clone());
    }
    for (figure, pointer) in STREAM_REMOTE {
        if let Some(value) = field(detail, pointer) {
            families.gauge(PREFIX, &format!("stream_{figure}"), &shown, value.clone());
        }
    }
    if text(detail, "/name") == SESSIONS {
        families.gauge(PREFIX, "mqtt_sessions_stored", &shown, number(detail, "/state/messages"));
    }

    let mut origin = |kind: &str, from: &Value| {
        let keys = ["api", "deliver", "name"].map(|key| format!("{kind}_{key}"));
        let values = ["/external/api", "/external/deliver", "/name"].map(|at| text(from, at));
        let own: Vec<(&str, &str)> = keys.iter().map(String::as_str).zip(values).collect();
        let labels = labelled(&sorted(&labels, &own));
        for (figure, at) in [("lag", "/lag"), ("active_duration_ns", "/active")] {
            let rest = format!("stream_{kind}_{figure}");
            families.gauge(PREFIX, &rest, &labels, number(from, at));
        }
    };
    if detail["mirror"].is_object() {
        origin("mirror", &detail["mirror"]);
    }
    list(detail, "sources").iter().for_each(|source| origin("source", source));

    let shown = list(detail, "consumer_detail");
    for consumer in shown.iter().take(*consumers_left) {
        let own = [
            ("consumer_desc", text(consumer, "/config/description")),
            ("consumer_leader", text(consumer, "/cluster/leader")),
            ("consumer_name", text(consumer, "/name")),
            ("is_consumer_leader", flag(leads(consumer))),
        ];
        let labels = labelled(&sorted(&labels, &own));
        for (figure, pointer) in CONSUMER {
            let value = number(consumer, pointer);
            families.gauge(PREFIX, &format!("consumer_{figure}"), &labels, value);
        }
        for (figure, pointer) in CONSUMER_EXTENSIONS {
            if let Some(value) = field(consumer, pointer) {
                families.gauge(PREFIX, &format!("consumer_{figure}"), &labels, value.clone());
            }
        }
        let blocked = list(consumer, "blocked_keys").first();
        if let Some(seconds) = blocked.and_then(|oldest| oldest.get("seconds")) {
            families.gauge(PREFIX, "consumer_key_blocked_seconds", &labels, seconds.clone());
        }
        families.gauge(PREFIX, "consumer_num_missed", &labels, number(consumer, "/num_missed"));
        if let Some(lag) = lag_seconds(consumer).filter(|_| leads(consumer)) {
            families.gauge(PREFIX, "consumer_lag_seconds", &labels, lag);
        }
        for (figure, pointer) in CONSUMER_TIMES {
            if let Some(age) = seconds_since(text(consumer, pointer)) {
                let rest = format!("consumer_{figure}");
                families.gauge(PREFIX, &rest, &labels, age);
            }
        }
    }
    *consumers_left = consumers_left.saturating_sub(shown.len());
}

/// Returns the lag in a leader's info, which is 0 if nothing is unprocessed; `None` if it is unknown.
fn lag_seconds(consumer: &Value) -> Option<u64> {
    let is_done = consumer["num_pending"] == 0 && consumer["num_ack_pending"] == 0;
    consumer["lag_seconds"].as_u64().or(is_done.then_some(0))
}

/// How long ago a point in time was, in seconds.
fn seconds_since(at: &str) -> Option<f64> {
    let at = at.parse::<jiff::Timestamp>().ok()?;
    let passed = SystemTime::now().duration_since(at.try_into().ok()?).unwrap_or_default();
    Some(passed.as_secs_f64())
}
