//! The rows of one gathering, their totals, and the alerts that decide the page's badge.

use super::State;
use super::assets::{AssetRow, Assets, ConsumerRow, StreamRow};
use super::clients::Clients;
use super::gather::{Gathered, Report};
use super::links::{self, LinkRow};
use super::servers::{self, ServerRow};
use crate::services::server::ServerServices;
use serde::Serialize;
use std::time::Instant;

/// A certificate that expires within fewer days is a notice, and a warning.
const CERTIFICATE_DAYS: (i64, i64) = (30, 7);
/// The most alerts that are shown.
const MAX_ALERTS: usize = 12;

pub(super) struct Snapshot {
    /// When the gathering started.
    pub at: Instant,
    /// A measure of the work that it took.
    pub items: usize,
    pub summary: Summary,
    pub servers: Vec<ServerRow>,
    pub streams: Vec<StreamRow>,
    pub consumers: Vec<ConsumerRow>,
    pub links: Vec<LinkRow>,
    pub clients: Clients,
}

/// The part of the document that no parameter changes.
#[derive(Serialize)]
pub(super) struct Summary {
    /// The name of this server, and that of its cluster, which may be empty.
    server: String,
    cluster: String,
    /// The level of the worst alert.
    level: Level,
    /// The worst first.
    alerts: Vec<Alert>,
    /// Whether any server runs JetStream.
    jetstream: bool,
    meta_leader: Option<String>,
    totals: Totals,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// Nothing is wrong now; an alert of this level is a notice.
    Ok,
    /// Redundancy or figures are missing.
    Warning,
    /// Clients cannot do something.
    Critical,
}

#[derive(Serialize)]
struct Alert {
    level: Level,
    text: String,
    /// The list that has the details.
    list: &'static str,
}

/// Sums over the rows that have figures.
#[derive(Serialize)]
struct Totals {
    servers: usize,
    /// The servers that have figures.
    servers_reporting: usize,
    connections: u64,
    /// `None` unless all of those have rates.
    rates: Option<[f64; 4]>,
    streams: usize,
    /// The streams that have figures.
    streams_reporting: usize,
    /// Counted once for all replicas.
    messages: u64,
    bytes: u64,
    consumers: usize,
    consumers_reporting: usize,
    consumers_behind: usize,
    links: usize,
}

impl Snapshot {
    pub(super) fn new(
        server: &ServerServices,
        gathered: Gathered,
        previous: Option<&Snapshot>,
    ) -> Snapshot {
        let servers = servers::rows(&gathered.servers, previous.map_or(&[], |it| &it.servers));
        let assets = Assets::new(&gathered);
        let streams = assets.stream_rows(&servers, previous.map_or(&[], |it| &it.streams));
        let consumers = assets.consumer_rows(&servers, previous.map_or(&[], |it| &it.consumers));
        let links = links::rows(&gathered.servers);
        let clients = Clients::sample(server.core(), previous.map(|it| &it.clients));

        // This server's own view of the meta group, or that of another if it is no member.
        let mut reports: Vec<&Report> = gathered.servers.values().collect();
        reports.sort_by_key(|report| !report.is_own);
        let meta = reports.iter().find_map(|report| report.totals.as_ref()?.meta_cluster.as_ref());
        let mut alerts = Alerts::default();
        if meta.is_some_and(|meta| meta.meta_leader().is_none()) {
            let text = "No meta leader: streams and consumers cannot be created or changed";
            alerts.add(Level::Critical, "servers", text.to_owned());
        }
        alerts.add_servers(&servers, &gathered);
        alerts.add_assets(&streams, "stream", "streams");
        alerts.add_assets(&consumers, "consumer", "consumers");
        let missing = links.iter().filter(|link| link.state != State::Ok).count();
        alerts.add_count(Level::Warning, missing, ("link", "links"), "not connected");
        let Alerts(mut alerts) = alerts;
        alerts.sort_by_key(|alert| std::cmp::Reverse(alert.level));
        alerts.truncate(MAX_ALERTS);

        let info = server.core().info();
        let summary = Summary {
            server: info.server_name.clone(),
            cluster: info.cluster.clone(),
            level: alerts.first().map_or(Level::Ok, |alert| alert.level),
            alerts,
            jetstream: servers.iter().any(|row| row.storage.is_some()),
            meta_leader: meta.and_then(|meta| meta.meta_leader()).map(str::to_owned),
            totals: Totals::new(&servers, &streams, &consumers, links.len()),
        };
        // Sampling a connection takes a small part of the time for a replica.
        let items = gathered.items.max(streams.len() + consumers.len()) + clients.count() / 20;
        let at = gathered.started;
        Snapshot { at, items, summary, servers, streams, consumers, links, clients }
    }
}

impl Totals {
    fn new(
        servers: &[ServerRow],
        streams: &[StreamRow],
        consumers: &[ConsumerRow],
        links: usize,
    ) -> Totals {
        let of_servers = || servers.iter().filter_map(|row| row.figures.as_ref());
        let of_streams = || streams.iter().filter_map(|row| row.figures.as_ref());
        Totals {
            servers: servers.len(),
            servers_reporting: of_servers().count(),
            connections: of_servers().map(|it| it.connections).fold(0, u64::saturating_add),
            rates: of_servers().try_fold([0.0; 4], |sum, it| Some(add(sum, it.rates?))),
            streams: streams.len(),
            streams_reporting: of_streams().count(),
            messages: of_streams().map(|it| it.messages).fold(0, u64::saturating_add),
            bytes: of_streams().map(|it| it.bytes).fold(0, u64::saturating_add),
            consumers: consumers.len(),
            consumers_reporting: consumers.iter().filter(|row| row.figures.is_some()).count(),
            consumers_behind: consumers.iter().filter(|row| row.is_behind()).count(),
            links,
        }
    }
}

/// The sum of two sets of rates.
pub(super) fn add(a: [f64; 4], b: [f64; 4]) -> [f64; 4] {
    std::array::from_fn(|kind| a[kind] + b[kind])
}

#[derive(Default)]
struct Alerts(Vec<Alert>);

impl Alerts {
    fn add(&mut self, level: Level, list: &'static str, text: String) {
        self.0.push(Alert { level, text, list });
    }

    /// Adds "2 streams are `what`", unless the count is 0. The plural is the name of the list.
    fn add_count(&mut self, level: Level, count: usize, names: (&str, &'static str), what: &str) {
        match (count, names) {
            (0, _) => {}
            (1, (one, list)) => self.add(level, list, format!("1 {one} is {what}")),
            (_, (_, list)) => self.add(level, list, format!("{count} {list} are {what}")),
        }
    }

    fn add_assets<F>(&mut self, rows: &[AssetRow<F>], one: &str, list: &'static str) {
        let count = |state| rows.iter().filter(|row| row.state == state).count();
        let degraded = rows.iter().filter(|row| row.is_degraded()).count();
        self.add_count(Level::Critical, count(State::Unavailable), (one, list), "unavailable");
        self.add_count(Level::Warning, degraded, (one, list), "short of a replica");
        self.add_count(Level::Warning, count(State::Unknown), (one, list), "in an unknown state");
    }

    fn add_servers(&mut self, rows: &[ServerRow], gathered: &Gathered) {
        for ServerRow { name, state, reason, figures, .. } in rows {
            let mut add = |level, text: &str| self.add(level, "servers", format!("{name} {text}"));
            if *state != State::Ok {
                add(if rows.len() == 1 { Level::Critical } else { Level::Warning }, reason);
            }
            match gathered.servers.get(name).filter(|report| report.varz.is_some()) {
                Some(Report { is_cut: true, .. }) => add(
                    Level::Warning,
                    "has more streams, consumers or leafnodes than this page gathers",
                ),
                Some(Report { totals, details: None, .. })
                    if totals.as_ref().is_none_or(|totals| totals.streams > 0) =>
                {
                    add(Level::Warning, "has not reported its streams");
                }
                _ => {}
            }
            let Some(figures) = figures else { continue };
            match figures.certificate_days {
                Some(..0) => add(Level::Critical, "has an expired certificate"),
                Some(days) if days < CERTIFICATE_DAYS.0 => {
                    let level = if days < CERTIFICATE_DAYS.1 { Level::Warning } else { Level::Ok };
                    add(level, &format!("has a certificate that expires in {days} d"));
                }
                _ => {}
            }
            if figures.slow_consumers > 0 {
                let count = figures.slow_consumers;
                add(Level::Ok, &format!("has had slow consumers since its start: {count}"));
            }
        }
    }
}
