//! The registry of links to other servers, for monitoring and lookups.

use crate::core::delivery::Kind;
use crate::core::peers::link::{HubAccounts, Link};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The registered links, by id.
#[derive(Default)]
pub struct Links {
    in_use: Mutex<BTreeMap<u64, Arc<Link>>>,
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
        self.in_use.lock().remove(&id);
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
