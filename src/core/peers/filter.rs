//! The rules for which messages may be sent on a link. The link's reactor replaces the rules, and
//! every publisher reads them.

use cluster_links::gateways::optimistic::Refusals;
use cluster_links::leafnodes::rules::{Groups, Subjects, is_mqtt};
use cluster_links::permissions::Permissions;
use parking_lot::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The rules of one kind of link.
#[derive(Default)]
pub enum Rules {
    /// Everything may go out.
    #[default]
    None,
    /// The `export` permissions of the cluster.
    Route(Permissions),
    /// The subscribe permissions of the leafnode's user, and the subjects that either side denies.
    Leaf(Subjects),
    /// The accounts and subjects that a cluster in optimistic mode has refused.
    Gateway(Refusals),
}

/// The outgoing message rules of one link. A link without rules costs a publisher one flag check.
#[derive(Default)]
pub struct Filter {
    active: AtomicBool,
    rules: RwLock<Rules>,
}

impl Filter {
    /// Replaces the rules.
    pub fn set(&self, rules: Rules) {
        let active = match &rules {
            Rules::None => false,
            Rules::Route(permissions) => permissions.screens_messages(),
            Rules::Leaf(subjects) => !subjects.is_everything(),
            Rules::Gateway(_) => true,
        };
        *self.rules.write() = rules;
        self.active.store(active, Ordering::Relaxed);
    }

    /// Returns whether the rules can block any message.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    /// Whether a message of the account may go out for plain subscriptions.
    #[inline]
    pub fn sends(&self, account: &[u8], subject: &[u8]) -> bool {
        !self.is_active()
            || match &*self.rules.read() {
                Rules::None => true,
                Rules::Route(permissions) => permissions.sends(subject),
                Rules::Leaf(subjects) => subjects.allow_message(subject),
                Rules::Gateway(refusals) => refusals.sends(account, subject),
            }
    }

    /// Whether the subject is an MQTT subject that a leafnode's permissions forbid.
    pub(crate) fn is_stricter_than_go(&self, subject: &[u8]) -> bool {
        is_mqtt(subject)
            && matches!(&*self.rules.read(), Rules::Leaf(subjects) if subjects.needs_grant(subject))
    }

    /// The queue groups for which a message may go out.
    #[inline]
    pub fn groups(&self, subject: &[u8]) -> Groups {
        match &*self.rules.read() {
            Rules::Leaf(subjects) => subjects.groups(subject),
            Rules::Route(permissions) if !permissions.sends(subject) => Groups::NONE,
            Rules::None | Rules::Route(_) | Rules::Gateway(_) => Groups::ALL,
        }
    }

    /// Calls `call` with the refusals of a cluster in optimistic mode. Returns `None` for other
    /// links.
    pub fn with_refusals<R>(&self, call: impl FnOnce(&mut Refusals) -> R) -> Option<R> {
        match &mut *self.rules.write() {
            Rules::Gateway(refusals) => Some(call(refusals)),
            _ => None,
        }
    }
}
