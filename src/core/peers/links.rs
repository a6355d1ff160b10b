//! The registry of links to other servers, for monitoring and lookups.

use crate::core::delivery::Kind;
use crate::core::peers::link::{HubAccounts, Link};
use crate::core::peers::route_stalls::RouteStalls;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a server counts as foreign after the last report. Its cluster may join this one.
const FOREIGN_FOR: Duration = Duration::from_secs(60);

/// The registered links, by id.
#[derive(Default)]
pub struct Links {
    in_use: Mutex<BTreeMap<u64, Arc<Link>>>,
    stalls: Mutex<RouteStalls>,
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
        let removed = self.in_use.lock().remove(&id);
        let Some(route) = removed.filter(|link| link.kind == Kind::Router) else { return };
        let server_id = &route.shown.server_id;
        if self.of_kind(Kind::Router).iter().all(|other| other.shown.server_id != *server_id) {
            self.stalls.lock().forget(server_id);
        }
    }

    /// Records that a registered route, which was `opened` then, has gone stale. Returns whether
    /// that has made [`Links::has_stalling_route`] true.
    pub(crate) fn record_stale_route(&self, route: &Link, opened: Instant) -> bool {
        self.stalls.lock().record(&route.shown.server_id, opened, Instant::now())
    }

    /// Whether connections to a server keep going stale while others to it stay up.
    pub(crate) fn has_stalling_route(&self, server_id: &str) -> bool {
        self.stalls.lock().keeps_stalling(server_id, Instant::now())
    }

    /// Records that a routed server belongs to another cluster of the same name.
    pub(crate) fn record_foreign_server(&self, server_id: &str) {
        let mut foreign = self.foreign.lock();
        foreign.retain(|_, at| at.elapsed() < FOREIGN_FOR);
        foreign.insert(server_id.to_owned(), Instant::now());
    }

    /// The ids of the servers that were recently recorded as foreign.
    pub(crate) fn foreign_servers(&self) -> Vec<String> {
        let mut foreign = self.foreign.lock();
        foreign.retain(|_, at| at.elapsed() < FOREIGN_FOR);
        foreign.keys().cloned().collect()
    }

    /// All links of a kind, ordered by id.
    pub fn of_kind(&self, kind: Kind) -> Vec<Arc<Link>> {
        self.in_use.lock().values().filter(|link| link.kind == kind).cloned().collect()
    }

    /// The clusters that this server has dialled a gateway of, the one with the shortest round trip
    /// first.
    pub fn nearest_clusters(&self) -> Vec<String> {
        let mut gateways = self.of_kind(Kind::Gateway);
        gateways.retain(|link| !link.shown.accepted);
        // Other threads update the round trips during the sort.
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
