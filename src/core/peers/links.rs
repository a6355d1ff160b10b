//! The registry of links to other servers, for monitoring and lookups.

use crate::core::delivery::Kind;
use crate::core::peers::link::Link;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The registered links, by id.
#[derive(Default)]
pub struct Links(Mutex<BTreeMap<u64, Arc<Link>>>);

impl Links {
    /// Registers a link.
    pub fn add(&self, link: Arc<Link>) {
        self.0.lock().insert(link.id, link);
    }

    /// Removes a closed link.
    pub fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    /// All links of a kind, ordered by id.
    pub fn of_kind(&self, kind: Kind) -> Vec<Arc<Link>> {
        self.0.lock().values().filter(|link| link.kind == kind).cloned().collect()
    }

    /// How many there are of a kind.
    pub fn count(&self, kind: Kind) -> usize {
        self.0.lock().values().filter(|link| link.kind == kind).count()
    }

    /// The link with that id.
    pub fn get(&self, id: u64) -> Option<Arc<Link>> {
        self.0.lock().get(&id).cloned()
    }
}
