//! The registry of links to other servers, for monitoring and lookups.

use crate::delivery::Kind;
use crate::peers::link::{HubAccounts, Link};
use cluster_links::watchdog::Health;
use jetstream_api::route::Route;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How long a server counts as foreign after the last report. The time is limited because the
/// server's cluster may later join this cluster.
const FOREIGN_FOR: Duration = Duration::from_secs(60);

/// The registered links, by id.
#[derive(Default)]
pub struct Links {
    in_use: Mutex<BTreeMap<u64, Arc<Link>>>,
    /// The number of suspect links. While it is zero, lookups of reachability cost nothing extra.
    suspect_count: AtomicUsize,
    /// When each server of another cluster was last reported, by its id.
    foreign: Mutex<BTreeMap<String, Instant>>,
    /// See [`HubAccounts`].
    pub hub_accounts: HubAccounts,
}

impl Links {
    /// Registers a link.
    pub fn add(&self, link: Arc<Link>) {
        self.in_use.lock().insert(link.id, link);
    }

    /// Removes a closed link.
    pub fn remove(&self, id: u64) {
        if self.in_use.lock().remove(&id).is_some_and(|link| link.health.is_suspect()) {
            self.suspect_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Publishes the health of a registered link, from its reactor. Returns whether the link has
    /// become suspect or has stopped being suspect.
    pub fn set_health(&self, link: &Link, health: Health) -> bool {
        let was_suspect = link.health.is_suspect();
        link.health.set(health);
        match (was_suspect, health == Health::Suspect) {
            (false, true) => self.suspect_count.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.suspect_count.fetch_sub(1, Ordering::Relaxed),
            _ => return false,
        };
        true
    }

    /// Whether any link is suspect.
    pub fn has_suspects(&self) -> bool {
        self.suspect_count.load(Ordering::Relaxed) > 0
    }

    /// Returns the servers to which this server has routes.
    ///
    /// A route is stalling if one of its connections is suspect while another connection is steady,
    /// for example on a network path that drops large packets. A crash of the server or a network
    /// partition would affect all connections.
    pub fn routes(&self, system_account: &str) -> Vec<Route> {
        let connections = self.of_kind(Kind::Router);
        let mut by_server: BTreeMap<&str, Vec<&Link>> = BTreeMap::new();
        for link in &connections {
            by_server.entry(&link.shown.server_id).or_default().push(link);
        }

        let route = |pool: Vec<&Link>| {
            // Without a dedicated connection, the system account shares a connection with other
            // accounts.
            let pinned = pool.iter().find(|link| link.shown.account == system_account);
            let is_shared_and_responsive =
                |link: &&Link| link.shown.account.is_empty() && !link.health.is_suspect();
            let shown = &pool.first()?.shown;
            Some(Route {
                server_id: shown.server_id.clone(),
                server_name: shown.name_or_id().to_owned(),
                is_responsive: match pinned {
                    Some(link) => !link.health.is_suspect(),
                    None => pool.iter().any(is_shared_and_responsive),
                },
                is_stalling: pool.iter().any(|link| link.health.is_suspect())
                    && pool.iter().any(|link| link.health.is_steady()),
            })
        };
        by_server.into_values().filter_map(route).collect()
    }

    /// Returns whether a responsive process has joined the cluster under the name of the route's
    /// server since the route was opened.
    pub fn has_successor(&self, route: &Link) -> bool {
        self.of_kind(Kind::Router).iter().any(|other| {
            other.id > route.id
                && other.shown.name_or_id() == route.shown.name_or_id()
                && other.shown.server_id != route.shown.server_id
                && !other.health.is_suspect()
        })
    }

    /// Records that a routed server belongs to another cluster of the same name.
    pub fn record_foreign_server(&self, server_id: &str) {
        let mut foreign = self.foreign.lock();
        foreign.retain(|_, at| at.elapsed() < FOREIGN_FOR);
        foreign.insert(server_id.to_owned(), Instant::now());
    }

    /// The ids of the servers that were recently recorded as foreign.
    pub fn foreign_servers(&self) -> Vec<String> {
        let mut foreign = self.foreign.lock();
        foreign.retain(|_, at| at.elapsed() < FOREIGN_FOR);
        foreign.keys().cloned().collect()
    }

    /// All links of a kind, ordered by id.
    pub fn of_kind(&self, kind: Kind) -> Vec<Arc<Link>> {
        self.in_use.lock().values().filter(|link| link.kind == kind).cloned().collect()
    }

    /// Returns the clusters to which this server has an outbound gateway, ordered by round-trip
    /// time, shortest first.
    pub fn nearest_clusters(&self) -> Vec<String> {
        let mut gateways = self.of_kind(Kind::Gateway);
        gateways.retain(|link| !link.shown.accepted);
        // Read each round-trip time only once, because other threads may update it during the sort.
        gateways.sort_by_cached_key(|link| link.shown.distance());
        gateways.iter().map(|link| link.shown.cluster.clone()).collect()
    }

    /// The number of links of a kind.
    pub fn count(&self, kind: Kind) -> usize {
        self.in_use.lock().values().filter(|link| link.kind == kind).count()
    }

    /// The link with that id.
    pub fn get(&self, id: u64) -> Option<Arc<Link>> {
        self.in_use.lock().get(&id).cloned()
    }
}
