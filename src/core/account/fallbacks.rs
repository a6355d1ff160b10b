//! The subscriptions that receive pull requests and acknowledgements for consumers without a
//! leader.

use crate::subscription::Subscription;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// An internal subscription for each [address](jetstream_api::consumer::subjects::address) of the
/// consumers that a cluster has assigned in an account. These subscriptions are not in a sublist,
/// and are not announced to routes or gateways.
#[derive(Default)]
pub struct Fallbacks(RwLock<HashMap<Box<[u8]>, Arc<Subscription>>>);

impl Fallbacks {
    /// Returns the subscription for an address.
    pub fn get(&self, address: &[u8]) -> Option<Arc<Subscription>> {
        self.0.read().get(address).cloned()
    }

    /// Sets or removes the subscription for an address.
    pub fn set(&self, address: &[u8], subscription: Option<Arc<Subscription>>) {
        let mut all = self.0.write();
        match subscription {
            Some(subscription) => all.insert(address.into(), subscription),
            None => all.remove(address),
        };
    }

    /// Removes a subscription from all its addresses.
    pub fn remove(&self, subscription: &Arc<Subscription>) {
        self.0.write().retain(|_, other| !Arc::ptr_eq(other, subscription));
    }
}
