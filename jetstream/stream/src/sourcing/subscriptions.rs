//! The subscriptions that a stream asks its driver to hold for mirrors and sources.
//!
//! Invariant: an id is issued only once, and has at most one owner. A late message on a dropped
//! subscription therefore reaches no link.

use crate::message::{StreamEffect, SubscriptionId};
use crate::outbox::Outbox;
use bytes::Bytes;

/// Issues the ids of subscriptions, and keeps the subscriptions that must wait for a sync.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    last_id: u64,
    /// The subscriptions for deliveries that wait until the epochs of their origins are durable.
    postponed: Vec<(SubscriptionId, Bytes)>,
}

impl Subscriptions {
    /// Returns an unused id.
    pub(super) fn next_id(&mut self) -> SubscriptionId {
        self.last_id += 1;
        SubscriptionId(self.last_id)
    }

    /// Returns the id of a subscription that [`Subscriptions::subscribe_postponed`] will make.
    pub(super) fn postpone(&mut self, subject: Bytes) -> SubscriptionId {
        let id = self.next_id();
        self.postponed.push((id, subject));
        id
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Makes the postponed subscriptions that are still wanted, and forgets the others.
    pub(super) fn subscribe_postponed(
        &mut self,
        is_wanted: impl Fn(SubscriptionId) -> bool,
        outbox: &mut Outbox,
    ) {
        for (id, subject) in std::mem::take(&mut self.postponed) {
            if is_wanted(id) {
                outbox.push(StreamEffect::Subscribe { id, subject });
            }
        }
    }

    /// Panics unless the ids that are `in_use` are distinct and have been issued.
    pub(super) fn check_invariants(&self, in_use: impl Iterator<Item = SubscriptionId>) {
        let mut ids: Vec<_> = in_use.collect();
        ids.sort_unstable();
        assert!(ids.is_sorted_by(|a, b| a < b), "a subscription has two owners");
        assert!(ids.last().is_none_or(|id| id.0 <= self.last_id), "an id was never issued");
        assert!(self.postponed.is_sorted_by(|a, b| a.0 < b.0), "an id is postponed twice");
    }
}
