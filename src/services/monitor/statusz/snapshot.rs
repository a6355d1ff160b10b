//! The rows of one snapshot, their totals, and the problems that determine the page's status badge.

use super::assets::{Assets, ConsumerRow, StreamRow};
use super::clients::Clients;
use super::gather::{GatheredData, ServerReport};
use super::links::{self, LinkRow};
use super::problems::{ClusterProblems, mark_rows};
use super::servers::{self, ServerRow};
use crate::monitor::problems::Problem;
use crate::server::ServerServices;
use jetstream_api::problem::{Finding, Kind, Severity};
use serde::Serialize;
use std::time::Instant;

pub(super) struct Snapshot {
    /// When the gathering started.
    pub at: Instant,
    /// A measure of the work that the gathering took.
    pub items: usize,
    pub summary: Summary,
    /// The problems of the cluster, the worst first.
    pub problems: Vec<Problem>,
    pub servers: Vec<ServerRow>,
    pub streams: Vec<StreamRow>,
    pub consumers: Vec<ConsumerRow>,
    pub links: Vec<LinkRow>,
    pub clients: Clients,
}

/// The part of the document that does not depend on the request's parameters.
#[derive(Serialize)]
pub(super) struct Summary {
    /// The name of this server, and that of its cluster, which may be empty.
    server: String,
    cluster: String,
    /// The severity of the worst problem, or `ok`.
    level: &'static str,
    /// Whether any server runs JetStream.
    jetstream: bool,
    meta_leader: Option<String>,
    totals: Totals,
}

/// Sums over the rows that have figures.
#[derive(Serialize)]
struct Totals {
    servers: usize,
    /// The servers that have figures.
    servers_reporting: usize,
    connections: u64,
    /// The summed traffic rates; `None` unless all reporting servers have rates.
    rates: Option<[f64; 4]>,
    streams: usize,
    /// The streams that have figures.
    streams_reporting: usize,
    /// Each message is counted once, regardless of the number of replicas.
    messages: u64,
    bytes: u64,
    consumers: usize,
    consumers_reporting: usize,
    consumers_behind: usize,
    links: usize,
    problems: usize,
}

impl Snapshot {
    pub(super) fn new(
        server: &ServerServices,
        gathered: GatheredData,
        previous: Option<&Snapshot>,
    ) -> Snapshot {
        let mut servers = servers::rows(&gathered.servers, previous.map_or(&[], |it| &it.servers));
        let assets = Assets::new(&gathered);
        let mut streams = assets.stream_rows(&servers, previous.map_or(&[], |it| &it.streams));
        let mut consumers =
            assets.consumer_rows(&servers, previous.map_or(&[], |it| &it.consumers));
        let links = links::rows(&gathered.servers);
        let clients = Clients::sample(server.core(), previous.map(|it| &it.clients));

        // Prefer this server's view of the meta group, and use another server's view if this server
        // is not a member.
        let mut reports: Vec<&ServerReport> = gathered.servers.values().collect();
        reports.sort_by_key(|report| !report.is_own);
        let meta = reports.iter().find_map(|report| report.totals.as_ref()?.meta_cluster.as_ref());

        let info = server.core().info();
        let own = info.server_name.as_str();
        let mut problems =
            ClusterProblems::new(&gathered, own, previous.map_or(&[], |it| &it.problems));
        if meta.is_some_and(|meta| meta.meta_leader().is_none()) {
            let cause = "Streams and consumers cannot be created or changed.";
            problems.add(own, Finding::new(Kind::NoMetaLeader, cause));
        }
        problems.add_servers(&servers);
        problems.add_assets(&streams, &consumers);
        problems.add_links(&links);
        let problems = problems.finish();
        mark_rows(&problems, &mut servers, &mut streams, &mut consumers);

        let summary = Summary {
            server: info.server_name.clone(),
            cluster: info.cluster.clone(),
            level: match problems.first().map(|problem| problem.severity) {
                None => "ok",
                Some(Severity::Warning) => "warning",
                Some(Severity::Critical) => "critical",
            },
            jetstream: servers.iter().any(|row| row.storage.is_some()),
            meta_leader: meta.and_then(|meta| meta.meta_leader()).map(str::to_owned),
            totals: Totals::new(&servers, &streams, &consumers, links.len(), problems.len()),
        };
        // Count 20 connections as one item of work, because sampling a connection costs much less
        // than gathering the state of a replica.
        let items = gathered.items.max(streams.len() + consumers.len()) + clients.count() / 20;
        let at = gathered.started;
        Snapshot { at, items, summary, problems, servers, streams, consumers, links, clients }
    }
}

impl Totals {
    fn new(
        servers: &[ServerRow],
        streams: &[StreamRow],
        consumers: &[ConsumerRow],
        links: usize,
        problems: usize,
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
            problems,
        }
    }
}

/// The sum of two sets of rates.
pub(super) fn add(a: [f64; 4], b: [f64; 4]) -> [f64; 4] {
    std::array::from_fn(|kind| a[kind] + b[kind])
}
