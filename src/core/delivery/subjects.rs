//! The two subjects of a JetStream delivery.
//!
//! Permissions, exports and imports check only the routed subject, and the sender is free to choose
//! the shown subject. The following rule prevents a sender from forging a publish that way. If a
//! delivery passes a leafnode's permissions or imports that do not cover the shown subject, the
//! delivery is [marked](Origin::shows_forbidden). A receiver that listens on the shown subject gets
//! a marked delivery as a publish on the routed subject. All other receivers get the delivery
//! unchanged.

use super::imports::is_wider_than;
use super::{Message, Origin};
use crate::account::Account;
use crate::internal::Endpoint;
use crate::subscription::Destination;
use ::sublist::subject::{match_literal, subject_has_wildcard, subjects_overlap};
use jetstream_api::intervention::Intervention;

/// The prefix of a delivery's reply subject.
pub(super) const ACK_PREFIX: &[u8] = b"$JS.ACK.";

/// The subject that subscriptions match, and that permissions and imports have checked.
#[derive(Clone, Copy, Debug)]
pub struct RoutedSubject<'a>(pub &'a [u8]);

/// The subject of a stored message that a consumer delivers. This subject is untrusted content:
/// nothing has checked that the sender may publish to it.
#[derive(Clone, Copy, Debug)]
pub struct ShownSubject<'a>(pub &'a [u8]);

impl<'a> Message<'a> {
    /// The subject for matching, and for receivers that act on a subject.
    #[inline]
    pub fn routed_by(&self) -> &'a [u8] {
        self.routed.0
    }

    /// Returns the subject that subscribers see: the shown subject if the message has one,
    /// otherwise the routed subject.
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

    /// Returns whether the message is a consumer's delivery, or claims to be one.
    #[inline]
    pub fn is_delivery(&self) -> bool {
        self.shown.is_some() || self.reply.starts_with(ACK_PREFIX)
    }

    /// Returns the message with another reply subject, which may be empty.
    #[must_use]
    pub fn with_reply(&self, reply: &'a [u8]) -> Message<'a> {
        Message { reply, far_reply: None, tail: None, ..*self }
    }

    /// Returns the message as a publish on its routed subject, without a reply subject.
    #[must_use]
    pub(crate) fn as_publish(&self) -> Message<'a> {
        Message { shown: None, ..self.with_reply(b"") }
    }

    /// Returns the publish that `listener` must get instead of this delivery, or `None` if the
    /// listener gets the message unchanged.
    #[inline]
    pub(super) fn concealed_from(
        &self,
        listener: Listener<'_>,
        account: &Account,
        origin: &Origin<'_>,
    ) -> Option<Message<'a>> {
        if origin.shows_forbidden { self.conceal(listener, account) } else { None }
    }

    /// Like [`Message::concealed_from`], for an internal client. A stream never stores a delivery
    /// under a wildcard subject, regardless of the sender, because that message's delete marker
    /// would remove other subjects.
    #[inline]
    pub(super) fn concealed_from_endpoint(
        &self,
        endpoint: &Endpoint,
        account: &Account,
        origin: &Origin<'_>,
    ) -> Option<Message<'a>> {
        if origin.shows_forbidden || self.other_subject().is_some_and(subject_has_wildcard) {
            self.conceal(Listener::Internal(endpoint), account)
        } else {
            None
        }
    }

    #[cold]
    fn conceal(&self, listener: Listener<'_>, account: &Account) -> Option<Message<'a>> {
        let shown = self.shown?;
        let is_mistaken = match listener {
            // Wildcards in the shown subject count too, because the subscriber may be another
            // server's stream, which would read them as a filter.
            Listener::Filter(filter) if subject_has_wildcard(filter) => {
                subjects_overlap(shown.0, filter)
            }
            Listener::Filter(filter) => match_literal(shown.0, filter),
            Listener::Internal(endpoint) => {
                endpoint.stores() && endpoint.could_mistake(shown, self.routed_by())
            }
        };
        if !is_mistaken {
            return None;
        }
        account.intervene(Intervention::HiddenSubject, shown.0);
        Some(self.as_publish())
    }

    /// Whether this is a delivery whose sender could not have published on the shown subject
    /// through a service import of `sender` from `exporter`. The routed subject must be the subject
    /// in the account `exporter`.
    pub(super) fn exceeds_service_imports(&self, sender: &Account, exporter: &Account) -> bool {
        if sender.id == exporter.id {
            return false;
        }
        let Some(shown) = self.other_subject() else { return false };
        !sender.service_imports().iter().any(|import| {
            matches!(&import.to, Destination::Service(import)
                if import.exporter.id == exporter.id && covers(&import.to, shown))
        })
    }

    /// Like [`Message::exceeds_service_imports`], for the stream imports of `importer` from `sender`.
    pub(super) fn exceeds_stream_imports(&self, sender: &Account, importer: &Account) -> bool {
        let Some(shown) = self.other_subject() else { return false };
        let imports = importer.stream_imports();
        !imports.iter().any(|import| import.exporter.id == sender.id && covers(&import.to, shown))
    }

    /// The shown subject, if it differs from the routed subject.
    fn other_subject(&self) -> Option<&'a [u8]> {
        self.shown.map(|shown| shown.0).filter(|shown| *shown != self.routed_by())
    }
}

/// Whether an import of `imported` would carry a publish on `subject` to a stream.
fn covers(imported: &[u8], subject: &[u8]) -> bool {
    match_literal(subject, imported) && !is_wider_than(subject, imported)
}

/// A receiver of a delivery.
#[derive(Clone, Copy)]
pub(super) enum Listener<'a> {
    /// A subscriber with this subject, on this server or on another server.
    Filter(&'a [u8]),
    /// An internal client.
    Internal(&'a Endpoint),
}
