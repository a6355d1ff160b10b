//! The two subjects of a JetStream delivery, and what becomes of them in another account.
//!
//! Permissions, exports and imports check only the routed subject. The sender's account is free to
//! choose the shown subject and the `$JS.ACK` reply. So a receiver in another account gets those
//! two only if it expects deliveries; for all others the delivery is a publish on the routed
//! subject.

use super::{Kind, Message};
use crate::core::account::{Account, ServiceImport};
use crate::core::subscription::{Destination, Shadow, Subscription};
use ::sublist::subject::{match_literal, subject_has_wildcard};
use ::sublist::{Matches, Subscription as _};
use jetstream::consumer::subjects::{ack_address_of_v2, address};
use jetstream::reserved::Sender;
use std::sync::Arc;

/// What the reply subject of a delivery begins with.
pub(super) const ACK_PREFIX: &[u8] = b"$JS.ACK.";

/// Ends the queue groups of a delivery on a link if it [shows a forbidden
/// subject](super::Origin::shows_forbidden). Other kinds of server ignore groups that they lack. A
/// real group is named only once, so no subscriber can cause the mark.
pub(crate) const FORBIDDEN_MARK: [&[u8]; 2] = [b"$FORBIDDEN", b"$FORBIDDEN"];

/// The subject that subscriptions match, and that permissions and imports have checked.
#[derive(Clone, Copy, Debug)]
pub struct RoutedSubject<'a>(pub &'a [u8]);

/// The subject of a stored message that a consumer delivers. It is content: nothing has checked
/// that the sender may publish to it.
#[derive(Clone, Copy, Debug)]
pub struct ShownSubject<'a>(pub &'a [u8]);

impl<'a> Message<'a> {
    /// The subject for matching, and for receivers that act on a subject.
    #[inline]
    pub fn routed_by(&self) -> &'a [u8] {
        self.routed.0
    }

    /// The subject that subscribers see: the shown one if there is one, or else the routed one.
    #[inline]
    pub fn shown_as(&self) -> &'a [u8] {
        self.shown.map_or(self.routed.0, |shown| shown.0)
    }

    /// Returns the message with another routed subject.
    #[must_use]
    #[inline]
    pub fn routed_to(&self, subject: &'a [u8]) -> Message<'a> {
        Message { routed: RoutedSubject(subject), ..*self }
    }

    /// Whether it is a consumer's delivery, or claims to be one.
    #[inline]
    pub fn is_delivery(&self) -> bool {
        self.shown.is_some() || self.reply.starts_with(ACK_PREFIX)
    }

    /// Returns the message as a publish on its routed subject, without a reply subject.
    #[must_use]
    pub fn as_publish(&self) -> Message<'a> {
        Message { shown: None, reply: b"", far_reply: None, tail: None, ..*self }
    }

    /// The message as the subscriber of a stream import gets it, if at all. `subject` is its routed
    /// subject in the importing account.
    pub(super) fn imported(&self, shadow: &Shadow, subject: &'a [u8]) -> Option<Message<'a>> {
        let message = Message { far_reply: None, ..self.routed_to(subject) };
        let is_client = matches!(shadow.parent.to, Destination::Client(_) | Destination::Mqtt(_));
        if !is_client && !Sender::OnBehalf.may_publish(subject) {
            return None;
        }
        if shadow.import.withholds(subject, &shadow.parent) {
            return None;
        }

        let keeps_form = match &shadow.parent.to {
            // A stream publishes its acknowledgement in its own account.
            Destination::Internal(endpoint) if endpoint.stores() => {
                !self.is_delivery() && (self.reply.is_empty() || leads_back(shadow, self.reply))
            }
            // The subscriber must not take it for a publish that the import does not cover.
            _ => self.shown.is_none_or(|ShownSubject(shown)| {
                !match_literal(shown, shadow.parent.subject())
                    || match_literal(shown, &shadow.import.to)
            }),
        };
        Some(if keeps_form { message } else { message.as_publish() })
    }
}

/// Whether a reply that the importer of a stream publishes goes to the exporter.
///
/// The importer may export its own events too, which the exporter must not be able to forge. So of
/// an exported stream only inboxes count.
fn leads_back(shadow: &Shadow, reply: &[u8]) -> bool {
    let (importer, exporter) = (&shadow.importer, &shadow.import.exporter);
    let streams = exporter.stream_imports();
    let is_exported_back = streams
        .iter()
        .any(|back| back.exporter.id == importer.id && match_literal(reply, &back.from));
    (is_exported_back && reply.starts_with(b"_INBOX")) || imports_service(importer, exporter, reply)
}

fn imports_service(importer: &Account, exporter: &Account, subject: &[u8]) -> bool {
    importer.service_imports().iter().any(|import| {
        matches!(&import.to, Destination::Service(service) if service.exporter.id == exporter.id)
            && match_literal(subject, import.subject())
    })
}

/// Whether the exporter of a service expects a delivery of `sender` that comes through `import`.
///
/// It does if its acknowledgement goes to `sender` and to no consumer of its own, and if no
/// receiver can take the shown subject for a publish that the import does not cover. A receiver may
/// be on another server, so no more than its subscription is known here.
pub(super) fn expects_delivery(
    import: &ServiceImport,
    sender: &Account,
    delivery: &Message<'_>,
) -> bool {
    let account = &import.exporter;
    let subject = delivery.routed_by();
    if subject_has_wildcard(subject)
        || !imports_service(account, sender, delivery.reply)
        || reaches_own_consumer(account, delivery.reply)
    {
        return false;
    }

    let mut matches: Matches<Arc<Subscription>> = Matches::new();
    account.sublist().match_into(subject, &mut matches);
    let members = matches.queues().iter().flat_map(|group| group.members());
    // Watching all subjects must not change what the receivers get.
    let subscribed = matches.plain().iter().chain(members).map(|found| found.subject());
    let mut receivers = subscribed.filter(|subject| *subject != b">").peekable();

    let shown = delivery.shown_as();
    let is_covered = shown == subject || match_literal(shown, &import.to);
    receivers.peek().is_some() && (is_covered || !receivers.any(|it| match_literal(shown, it)))
}

/// Whether a consumer of the account takes acknowledgements on `reply`, now or when it has a leader.
fn reaches_own_consumer(account: &Account, reply: &[u8]) -> bool {
    reaches_consumer_leader(account, reply)
        || address(reply).is_some_and(|address| account.fallbacks.get(address).is_some())
}

/// Whether an answer to `reply` is an acknowledgement for a consumer that runs on this server, or in
/// its cluster or super-cluster. One on a leafnode does not count, even if it has the same domain.
pub(crate) fn reaches_consumer_leader(account: &Account, reply: &[u8]) -> bool {
    let Some(address) = address(reply) else { return false };
    let mut matches: Matches<Arc<Subscription>> = Matches::new();
    account.sublist().match_into(reply, &mut matches);

    // The interest of another server may also be that of a client, or of a leafnode behind a gateway.
    let is_assigned = || {
        let is_known = |address: &[u8]| account.fallbacks.get(address).is_some();
        is_known(address) || ack_address_of_v2(reply).is_some_and(|it| is_known(it.as_bytes()))
    };
    let mut addressed = matches.plain().iter().filter(|it| it.subject().starts_with(address));
    addressed.any(|found| match &found.to {
        Destination::Internal(endpoint) => !endpoint.stores(),
        Destination::Link(remote) => {
            remote.link.kind != Kind::Leaf && found.origin().is_empty() && is_assigned()
        }
        _ => false,
    })
}
