//! What the choice of queue members looks up for one message.
//!
//! A tenant controls the number of groups, the weights of its leafnodes and the names in a line. So
//! nothing that takes as long as one of these may be repeated for each group or slot.

use super::Message;
use super::links::{member, target};
use crate::core::subscription::{Destination, Subscription};
use cluster::links::forwarding::Target;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Up to this many chosen groups are searched without an index.
const MAX_SEARCHED_NAMES: usize = 32;
/// Beyond this product of a group's slots and the subject's length, permissions are checked once
/// for a member instead of once for each of its slots.
const MAX_RECHECKED_BYTES: usize = 256 * 1024;

/// Indexes that are built when they are first needed; most messages need none.
pub(super) struct QueueLookups<'a> {
    chosen: &'a [&'a [u8]],
    plain: &'a [Arc<Subscription>],
    chosen_index: OnceCell<BTreeSet<&'a [u8]>>,
    /// The ids of the links among `plain`.
    plain_links: OnceCell<BTreeSet<u64>>,
    /// Whether a member must not get the message, by its address.
    denied: OnceCell<RefCell<BTreeMap<usize, bool>>>,
}

impl<'a> QueueLookups<'a> {
    /// `chosen` are the groups that the sending server has named, and `plain` the matching
    /// subscriptions without a group.
    #[inline]
    pub(super) fn new(chosen: &'a [&'a [u8]], plain: &'a [Arc<Subscription>]) -> Self {
        QueueLookups {
            chosen,
            plain,
            chosen_index: OnceCell::new(),
            plain_links: OnceCell::new(),
            denied: OnceCell::new(),
        }
    }

    /// Whether the sending server has named the group.
    #[inline]
    pub(super) fn is_chosen(&self, group: &[u8]) -> bool {
        if self.chosen.len() <= MAX_SEARCHED_NAMES {
            return self.chosen.contains(&group);
        }
        self.chosen_index.get_or_init(|| self.chosen.iter().copied().collect()).contains(group)
    }

    /// Whether a member is a link that has a matching plain subscription too.
    pub(super) fn has_plain(&self, subscription: &Subscription) -> bool {
        let Some(id) = link_id(subscription) else { return false };
        let links = self.plain.iter().filter_map(|plain| link_id(plain));
        self.plain_links.get_or_init(|| links.collect()).contains(&id)
    }

    /// Returns [`member`] for one of a group's `slots`.
    #[inline]
    pub(super) fn member<'m>(
        &self,
        subscription: &'m Arc<Subscription>,
        slots: usize,
        message: &Message<'_>,
        exports: bool,
    ) -> Target<'m> {
        if slots.saturating_mul(message.routed_by().len()) <= MAX_RECHECKED_BYTES {
            return member(subscription, message, exports);
        }
        let mut known = self.denied.get_or_init(RefCell::default).borrow_mut();
        let entry = known.entry(Arc::as_ptr(subscription).addr());
        let denied = *entry.or_insert_with(|| member(subscription, message, exports).denied);
        Target { denied, ..target(subscription) }
    }
}

fn link_id(subscription: &Subscription) -> Option<u64> {
    match &subscription.to {
        Destination::Link(remote) => Some(remote.link.id),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_chosen_groups_are_found_through_an_index() {
        for count in [MAX_SEARCHED_NAMES, MAX_SEARCHED_NAMES + 1] {
            let names: Vec<String> = (0..count).map(|number| number.to_string()).collect();
            let chosen: Vec<&[u8]> = names.iter().map(String::as_bytes).collect();
            let lookups = QueueLookups::new(&chosen, &[]);
            assert!(lookups.is_chosen(b"7") && !lookups.is_chosen(b"other"));
            assert_eq!(lookups.chosen_index.get().is_some(), count > MAX_SEARCHED_NAMES);
        }
    }
}
