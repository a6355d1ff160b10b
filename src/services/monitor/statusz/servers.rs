//! The rows of servers.

use super::Condition;
use super::gather::ServerReport;
use super::reports::{Clock, Varz};
use crate::monitor::history::{Counters, rates};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
pub(super) struct ServerRow {
    pub name: String,
    /// This is the server that serves the page.
    pub own: bool,
    pub state: Condition,
    /// The reason why the state is not `ok`.
    pub reason: String,
    pub figures: Option<ServerFigures>,
    /// `None` without JetStream.
    pub storage: Option<Storage>,
    /// The server's client traffic of the last minutes, oldest first; empty for a Go server.
    #[serde(skip)]
    pub traffic: Vec<[f64; 4]>,
}

#[derive(Serialize)]
pub(super) struct ServerFigures {
    id: String,
    /// The NATS version with which the server is compatible.
    version: String,
    /// `Go 2.15.3`, or `Rust` with the version of this implementation.
    implementation: String,
    pub cluster: String,
    uptime: String,
    /// Percent of one core.
    pub cpu: f64,
    cores: u64,
    pub memory: u64,
    pub connections: u64,
    subscriptions: u64,
    slow_consumers: u64,
    /// The days until the server's first certificate expires; negative if the certificate has
    /// expired.
    certificate_days: Option<i64>,
    /// Per second: messages and bytes from clients, messages and bytes to clients.
    pub rates: Option<[f64; 4]>,
    #[serde(skip)]
    counters: Option<(Clock, Counters)>,
}

#[derive(Serialize)]
pub(super) struct Storage {
    /// How many replicas of streams and of consumers the server has.
    streams: usize,
    consumers: usize,
    /// The bytes of the server's streams with file storage, and the limit for these bytes.
    pub bytes: u64,
    max_bytes: i64,
    pub free_disk: Option<u64>,
    /// The mean sync duration in the last interval that had syncs. Initially, the mean since the
    /// server started.
    pub sync_seconds: Option<f64>,
    #[serde(skip)]
    syncs: (u64, u64),
}

/// A row for each server, by name.
pub(super) fn rows(
    reports: &BTreeMap<String, ServerReport>,
    previous: &[ServerRow],
) -> Vec<ServerRow> {
    let mut rows: Vec<ServerRow> =
        reports.iter().map(|(name, report)| ServerRow::new(name, report, previous)).collect();
    // A server without JetStream learns of the other members of the meta group from their reports.
    let groups =
        reports.values().filter_map(|report| report.totals.as_ref()?.meta_cluster.as_ref());
    let is_member = |report: &ServerReport| {
        report.is_own && report.totals.as_ref().is_some_and(|it| it.meta_cluster.is_some())
    };
    if !reports.values().any(is_member) {
        for replica in groups.flat_map(|group| &group.replicas) {
            if !rows.iter().any(|row| row.name == replica.name) {
                let mut row = ServerRow::new(&replica.name, &ServerReport::default(), &[]);
                if !replica.offline {
                    row.state = Condition::Unknown;
                    row.reason = "was not asked".to_owned();
                }
                rows.push(row);
            }
        }
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}

impl ServerRow {
    fn new(name: &str, report: &ServerReport, previous: &[ServerRow]) -> ServerRow {
        let (state, reason) = match (&report.varz, &report.health) {
            _ if report.id.is_empty() => (Condition::Unavailable, "cannot be reached".to_owned()),
            (None, _) | (_, None) => (Condition::Unknown, "does not answer".to_owned()),
            (_, Some(health)) if health.status == "ok" => (Condition::Ok, String::new()),
            (_, Some(health)) => (Condition::Degraded, format!("is not healthy: {}", health.error)),
        };

        // Compare only with a row of the same process. A restarted server has a new id, and its
        // counters start again.
        let is_same = |row: &&ServerRow| row.figures.as_ref().is_some_and(|it| it.id == report.id);
        let previous = previous.iter().find(is_same);
        let varz = report.varz.as_ref();
        let storage = report.totals.as_ref().filter(|totals| !totals.disabled).zip(varz);
        let storage = storage.map(|(totals, varz)| {
            let before = previous.and_then(|row| row.storage.as_ref());
            let syncs = varz.status_page.syncs;
            let sync_seconds = mean_seconds(before.map_or((0, 0), |it| it.syncs), syncs);
            Storage {
                streams: totals.streams,
                consumers: totals.consumers,
                bytes: totals.storage,
                max_bytes: totals.config.max_storage,
                free_disk: varz.status_page.free_disk,
                sync_seconds: sync_seconds.or(before.and_then(|it| it.sync_seconds)),
                syncs,
            }
        });

        let counters = previous.and_then(|row| row.figures.as_ref()?.counters);
        ServerRow {
            name: name.to_owned(),
            own: report.is_own,
            state,
            reason,
            figures: varz.map(|varz| ServerFigures::new(varz, counters)),
            storage,
            traffic: varz.map(|varz| varz.status_page.traffic.clone()).unwrap_or_default(),
        }
    }
}

impl ServerFigures {
    fn new(varz: &Varz, previous: Option<(Clock, Counters)>) -> ServerFigures {
        let counters = varz.in_client_msgs.map(|messages| {
            [messages, varz.in_client_bytes, varz.out_client_msgs, varz.out_client_bytes]
        });
        let rates = counters
            .zip(previous)
            .and_then(|(after, (at, before))| Some(rates(&before, &after, varz.now.since(at)?)))
            .or(varz.status_page.traffic.last().copied());

        ServerFigures {
            id: varz.server_id.clone(),
            version: varz.version.clone(),
            implementation: if varz.go.starts_with("rust") {
                format!("Rust {}", varz.implementation_version)
            } else {
                format!("Go {}", varz.version)
            },
            cluster: varz.cluster.name.clone(),
            uptime: varz.uptime.clone(),
            cpu: varz.cpu,
            cores: varz.cores,
            memory: varz.mem,
            connections: varz.connections,
            subscriptions: varz.subscriptions,
            slow_consumers: varz.slow_consumers,
            certificate_days: varz.status_page.certificate_days,
            rates,
            counters: counters.map(|counters| (varz.now, counters)),
        }
    }
}

/// Returns the mean duration between two readings. Each reading is a count and a total in
/// nanoseconds.
fn mean_seconds(before: (u64, u64), after: (u64, u64)) -> Option<f64> {
    let nanoseconds =
        after.1.saturating_sub(before.1).checked_div(after.0.saturating_sub(before.0))?;
    Some(std::time::Duration::from_nanos(nanoseconds).as_secs_f64())
}
