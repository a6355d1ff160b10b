//! Asks the servers of the cluster for their monitoring documents, with the requests of the system
//! account.
//!
//! The queried servers are this server, the servers to which it has routes, and the members of its
//! meta group. Each server is addressed by its id, because a ping would also reach every leafnode
//! that shares the system account. The first round fetches totals, and the second round requests
//! only the details that fit the bounds below.

use super::assets::AssetSettings;
use super::reports::{Gatewayz, Healthz, Jsz, Leafz, Varz, extended_varz};
use crate::monitor::healthz::{HealthzOptions, healthz};
use crate::monitor::jetstream::running;
use crate::monitor::jsz::{JszOptions, RequestedDetails, jsz};
use crate::monitor::links::{GatewayzOptions, gatewayz, leafz};
use crate::server::ServerServices;
use crate::system::PendingReply;
use cluster::meta::Assignments;
use cluster::meta::nodes::Nodes;
use jetstream_util::time::Timestamp;
use nats_core::delivery::Kind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The maximum number of servers that are queried.
const MAX_SERVERS: usize = 64;
/// The maximum number of accounts, streams, consumers and leafnodes that are requested from one
/// server. Each item takes up to about 1 kB.
const MAX_ITEMS_OF_SERVER: usize = 25_000;
/// The maximum number of accounts, streams, consumers and leafnodes that are requested from all
/// servers together.
const MAX_ITEMS: usize = 100_000;
/// How long a server has for the replies of one round, plus [`TIMEOUT_PER_ITEM`].
const TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT_PER_ITEM: Duration = Duration::from_millis(1);

/// The data gathered for one snapshot.
pub(super) struct GatheredData {
    pub started: Instant,
    /// When the gathering started, by this server's wall clock.
    pub clock: Timestamp,
    /// The reports, by server name.
    pub servers: BTreeMap<String, ServerReport>,
    /// The meta group's state, if this server is a member.
    pub meta: Option<(Assignments, Nodes)>,
    /// The accounts, replicas and leafnodes that were asked for.
    pub items: usize,
}

/// The documents of one server. A document is `None` if it was not requested or did not arrive in
/// time.
#[derive(Default)]
pub(super) struct ServerReport {
    /// Empty if the server cannot be reached.
    pub id: String,
    pub is_own: bool,
    pub varz: Option<Varz>,
    pub totals: Option<Jsz>,
    pub health: Option<Healthz>,
    pub details: Option<Jsz>,
    pub gateways: Option<Gatewayz>,
    pub leafnodes: Option<Leafz>,
    /// The server has more streams, consumers or leafnodes than were requested, so the report is
    /// truncated.
    pub is_cut: bool,
}

/// The details that one server is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Plan {
    streams: bool,
    consumers: bool,
    leafnodes: bool,
    items: usize,
    is_cut: bool,
}

impl Plan {
    /// Selects the details that fit, streams first, and deducts them from the `budget` that all
    /// servers share.
    fn new(totals: &Jsz, leafnodes: usize, budget: &mut usize) -> Plan {
        let room = MAX_ITEMS_OF_SERVER.min(*budget);
        let mut items = 0;
        let mut is_cut = false;
        let mut take = |count: usize| {
            let fits = count <= room - items;
            items += if fits { count } else { 0 };
            is_cut |= !fits;
            fits && count > 0
        };
        let streams = totals.streams > 0 && take(totals.streams.saturating_add(totals.accounts));
        let consumers = streams && take(totals.consumers);
        let leafnodes = take(leafnodes);
        *budget -= items;
        Plan { streams, consumers, leafnodes, items, is_cut }
    }
}

/// A document that has been requested from another server, or that this server will render when it
/// is needed.
enum PendingDocument<'a> {
    Remote(PendingReply),
    Local(Box<dyn FnOnce() -> Option<Vec<u8>> + 'a>),
}

impl PendingDocument<'_> {
    fn read<T: DeserializeOwned>(self) -> Option<T> {
        #[derive(Deserialize)]
        struct Envelope<T> {
            data: T,
        }
        match self {
            PendingDocument::Remote(reply) => {
                serde_json::from_slice::<Envelope<T>>(&reply.wait()?).ok().map(|it| it.data)
            }
            PendingDocument::Local(make) => serde_json::from_slice(&make()?).ok(),
        }
    }
}

/// Requests a document from another server. For this server, `own` renders the document. Returns
/// `None` without a system account.
fn ask<'a, T: Serialize>(
    server: &ServerServices,
    report: &ServerReport,
    (service, body): (&str, &str),
    deadline: Instant,
    own: impl FnOnce() -> T + 'a,
) -> Option<PendingDocument<'a>> {
    if report.is_own {
        return Some(PendingDocument::Local(Box::new(|| serde_json::to_vec(&own()).ok())));
    }
    Some(PendingDocument::Remote(server.system()?.request(&report.id, service, body, deadline)))
}

/// Gathers the documents. Takes as long as the slowest server, within the timeouts.
pub(super) fn gather(server: &ServerServices) -> GatheredData {
    let started = Instant::now();
    let clock =
        Timestamp::from_nanos(jiff::Timestamp::now().as_nanosecond().try_into().unwrap_or(0));
    let meta_state = || running(server)?.ask(|shard, _, _| shard.meta_state())?;
    let mut servers = BTreeMap::<String, ServerReport>::new();
    if let Some((_, nodes, members)) = &meta_state() {
        for peer in members {
            let online = nodes.get(*peer).filter(|node| node.online);
            let id = online.map(|node| node.server_id.clone()).unwrap_or_default();
            servers.insert(nodes.names(&[*peer]), ServerReport { id, ..ServerReport::default() });
        }
    }
    for link in server.core().links.of_kind(Kind::Router) {
        let report = servers.entry(link.shown.server_name.clone()).or_default();
        if !link.health.is_suspect() {
            report.id.clone_from(&link.shown.server_id);
        }
    }
    let info = server.core().info();
    let own = ServerReport { id: info.server_id.clone(), is_own: true, ..ServerReport::default() };
    servers.insert(info.server_name.clone(), own);

    let mut asked: Vec<&mut ServerReport> =
        servers.values_mut().filter(|it| !it.id.is_empty()).collect();
    asked.sort_by_key(|report| !report.is_own);
    asked.truncate(MAX_SERVERS);
    gather_totals(server, &mut asked);
    asked.retain(|report| report.varz.is_some());
    let items = gather_details(server, &mut asked);
    // Read last, so that an asset that was deleted meanwhile does not seem to have lost its leader.
    let meta = meta_state().map(|(assignments, nodes, _)| (assignments, nodes));
    GatheredData { started, clock, servers, meta, items }
}

fn gather_totals(server: &ServerServices, reports: &mut [&mut ServerReport]) {
    let deadline = Instant::now() + TIMEOUT;
    let request = |report: &&mut ServerReport| {
        let varz = ("VARZ", r#"{"status_page":true}"#);
        let totals = || jsz(server, &JszOptions::default()).ok();
        (
            ask(server, report, varz, deadline, || extended_varz(server)),
            ask(server, report, ("JSZ", ""), deadline, totals),
        )
    };
    let pending: Vec<_> = reports.iter().map(request).collect();
    for (report, (varz, totals)) in reports.iter_mut().zip(pending) {
        report.varz = varz.and_then(PendingDocument::read);
        report.totals = totals.and_then(PendingDocument::read);
    }
}

/// Returns the number of items that were asked for.
fn gather_details(server: &ServerServices, reports: &mut [&mut ServerReport]) -> usize {
    let mut budget = MAX_ITEMS;
    let none = Jsz::default();

    let request = |report: &&mut ServerReport| {
        let (leafnodes, has_gateway) = report
            .varz
            .as_ref()
            .map_or((0, false), |varz| (varz.leafnodes, !varz.gateway.name.is_empty()));
        let plan = Plan::new(report.totals.as_ref().unwrap_or(&none), leafnodes, &mut budget);
        let items = u32::try_from(plan.items).unwrap_or(u32::MAX);
        let deadline = Instant::now() + TIMEOUT + TIMEOUT_PER_ITEM * items;

        // Do not request configurations: clients control their size, and the assignments already
        // contain them.
        let details =
            json!({ "streams": true, "consumer": plan.consumers, "limit": MAX_ITEMS_OF_SERVER });
        let details = ("JSZ", &*details.to_string());
        let health = || healthz(server, &HealthzOptions::default()).1;
        let gateways = || gatewayz(server, &GatewayzOptions::default());
        let leafs = || leafz(server, false, "");
        let pending = [
            ask(server, report, ("HEALTHZ", ""), deadline, health),
            if has_gateway {
                ask(server, report, ("GATEWAYZ", ""), deadline, gateways)
            } else {
                None
            },
            if plan.leafnodes { ask(server, report, ("LEAFZ", ""), deadline, leafs) } else { None },
            if plan.streams && !report.is_own {
                ask(server, report, details, deadline, || ())
            } else {
                None
            },
        ];
        (plan, pending)
    };

    // All requests are sent before any reply is read, so that the servers work in parallel.
    let pending: Vec<_> = reports.iter().map(request).collect();
    for (report, (plan, [health, gateways, leafnodes, details])) in reports.iter_mut().zip(pending)
    {
        report.is_cut = plan.is_cut;
        report.health = health.and_then(PendingDocument::read);
        report.gateways = gateways.and_then(PendingDocument::read);
        report.leafnodes = leafnodes.and_then(PendingDocument::read);
        report.details = if report.is_own && plan.streams {
            own_details(server, plan.consumers)
        } else {
            details.and_then(PendingDocument::read)
        };
    }
    MAX_ITEMS - budget
}

/// Returns this server's streams in the same form as the streams of other servers. A single server
/// has no assignments, so it adds the settings.
fn own_details(server: &ServerServices, consumers: bool) -> Option<Jsz> {
    let config = running(server)?.settings().clustered.is_none();
    let requested =
        RequestedDetails { streams: true, consumers, config, limit: -1, ..Default::default() };
    let mut document =
        jsz(server, &JszOptions { leader_only: false, wanted: requested.into() }).ok()?;

    // Collect the settings in the order of the document: each stream, then its consumers.
    let mut settings = Vec::new();
    for stream in document.account_details.iter_mut().flat_map(|it| &mut it.stream_detail) {
        settings.push(stream.config.take().map(|config| AssetSettings::of_stream(&config)));
        let configs = stream.consumer_detail.iter_mut().map(|consumer| consumer.config.take());
        settings.extend(configs.map(|config| config.map(|it| AssetSettings::of_consumer(&it))));
    }

    let mut details: Jsz = serde_json::from_slice(&serde_json::to_vec(&document).ok()?).ok()?;
    let mut settings = settings.into_iter();
    for stream in details.account_details.iter_mut().flat_map(|it| &mut it.stream_detail) {
        stream.settings = settings.next()?;
        for consumer in &mut stream.consumer_detail {
            consumer.settings = settings.next()?;
        }
    }
    Some(details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_details_that_fit_the_item_budget_are_requested_from_a_server() {
        // Inputs: the numbers of streams, consumers and leafnodes, and the budget. Expected: the
        // requested details, their item count, and whether they are truncated.
        for (counts, budget, expected) in [
            ([0, 0, 0], MAX_ITEMS, ([false, false, false], 0, false)),
            ([9, 10_000, 5], MAX_ITEMS, ([true, true, true], 10_015, false)),
            ([9, 25_000, 5], MAX_ITEMS, ([true, false, true], 15, true)),
            ([usize::MAX, 1, 0], MAX_ITEMS, ([false, false, false], 0, true)),
            ([9, 100, 5], 12, ([true, false, false], 10, true)),
        ] {
            let [streams, consumers, leafnodes] = counts;
            let totals = Jsz { accounts: 1, streams, consumers, ..Jsz::default() };
            let mut left = budget;
            let plan = Plan::new(&totals, leafnodes, &mut left);
            let asked = [plan.streams, plan.consumers, plan.leafnodes];
            assert_eq!((asked, plan.items, plan.is_cut), expected, "{counts:?}");
            assert_eq!(left, budget - plan.items);
        }
    }
}
