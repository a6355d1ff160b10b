//! Determines where the acknowledgement of another account's message is sent.
//!
//! The sender chooses the reply subject, and the receiver publishes there in its own account. So a
//! stream's acknowledgement must reach only the publisher's account, and a subscriber's
//! acknowledgement of a delivery must reach only the consumer that sent the delivery.

use super::subjects::ACK_PREFIX;
use super::{Kind, Message};
use crate::account::{Account, StreamImport};
use crate::subscription::{Destination, Shadow, Subscription};
use ::sublist::subject::match_literal;
use ::sublist::{Matches, Subscription as _};
use jetstream_api::consumer::subjects::{ack_address_of_v2, address};
use jetstream_api::intervention::Intervention;
use jetstream_api::reserved::Sender;
use std::sync::Arc;

/// The reply subject that an internal client receives with a message from a stream import.
pub(super) enum AckReply {
    /// The publisher's reply subject.
    Unchanged,
    /// No reply subject.
    Never,
    /// A subject that leads only to the publisher's account; see [`destination`].
    On(Vec<u8>),
}

/// Decides where the importer acknowledges `message`. `random` seeds the importer's reply prefix.
///
/// If the importer exports the reply subject as a stream, the subject may be an inbox of the
/// exporter. It may also be an event subject of the importer on which the exporter wants to forge a
/// message. The stream therefore publishes on a replacement subject: `<prefix of responses><id of
/// the exporter>.<reply subject>`. The replacement needs no entry in the table of responses, which
/// messages that are never acknowledged would otherwise fill.
pub(super) fn acknowledged(shadow: &Shadow, message: &Message<'_>, random: u64) -> AckReply {
    let (importer, exporter, reply) = (&shadow.importer, &shadow.import.exporter, message.reply);
    let is_acknowledged =
        shadow.parent.is_of_stream() && !reply.is_empty() && !message.is_delivery();
    if !is_acknowledged || importer.id == exporter.id || imports_service(importer, exporter, reply)
    {
        return AckReply::Unchanged;
    }
    if import_back(importer, exporter, reply).is_some() {
        let id = format!("{}.", exporter.id);
        return AckReply::On([importer.responses(random).prefix(), id.as_bytes(), reply].concat());
    }

    // Report the dropped reply subject if the importer has interest in it. Reserved reply subjects,
    // such as those of MQTT and of dead letters, are not reported, because they have the same form
    // in every account.
    if Sender::Client.may_use_reply(reply) && importer.sublist().has_interest(reply) {
        importer.intervene(Intervention::UnansweredImport, message.routed_by());
    }
    AckReply::Never
}

/// Returns the account and the subject that an [`AckReply::On`] subject of `importer` leads to.
/// Returns `None` for other subjects, and if one of the two imports has been removed.
pub(super) fn destination(importer: &Account, subject: &[u8]) -> Option<(Arc<Account>, Vec<u8>)> {
    let rest = subject.strip_prefix(importer.existing_responses()?.prefix())?;
    let (id, reply) = rest.split_at(memchr::memchr(b'.', rest)?);
    let id: u32 = str::from_utf8(id).ok()?.parse().ok()?;
    let reply = reply.strip_prefix(b".")?;

    let imports = importer.stream_imports();
    let exporter = &imports.iter().find(|import| import.exporter.id == id)?.exporter;
    let back = import_back(importer, exporter, reply)?;
    Some((exporter.clone(), back.delivered_subject(reply)))
}

/// The stream import by which `exporter` gets the messages that `importer` publishes on `reply`.
fn import_back(importer: &Account, exporter: &Account, reply: &[u8]) -> Option<Arc<StreamImport>> {
    let leads_back = |back: &&Arc<StreamImport>| {
        back.exporter.id == importer.id && match_literal(reply, &back.from)
    };
    exporter.stream_imports().iter().find(leads_back).cloned()
}

/// Whether `importer` sends its messages on `subject` to a service of `exporter`.
pub(super) fn imports_service(importer: &Account, exporter: &Account, subject: &[u8]) -> bool {
    importer.service_imports().iter().any(|import| {
        matches!(&import.to, Destination::Service(service) if service.exporter.id == exporter.id)
            && match_literal(subject, import.subject())
    })
}

/// Returns whether `reply` is the reply subject of a delivery from `sender`, and a response from a
/// service of `account` would acknowledge a message of a consumer outside the sender's account.
pub(super) fn reaches_other_consumer(account: &Account, sender: &Account, reply: &[u8]) -> bool {
    if !reply.starts_with(ACK_PREFIX) || account.id == sender.id {
        return false;
    }
    // The fallback represents a consumer that has no leader at the moment.
    if reaches_consumer_leader(account, reply)
        || address(reply).is_some_and(|address| account.fallbacks.get(address).is_some())
    {
        return true;
    }
    if imports_service(account, sender, reply) {
        return false;
    }

    // The consumer may also be on a leafnode, or in a third account.
    let mut matches: Matches<Arc<Subscription>> = Matches::new();
    account.sublist().match_into(reply, &mut matches);
    matches.plain().iter().any(|found| match &found.to {
        Destination::Service(_) => true,
        Destination::Link(_) | Destination::Shadow(_) => found.subject().starts_with(ACK_PREFIX),
        Destination::Client(_)
        | Destination::Mqtt(_)
        | Destination::Internal(_)
        | Destination::Responses(_) => false,
    })
}

/// Returns whether a response to `reply` is an acknowledgement for a consumer on this server, or in
/// its cluster or super-cluster. A consumer on a leafnode does not count, even if the leafnode has
/// the same domain.
pub fn reaches_consumer_leader(account: &Account, reply: &[u8]) -> bool {
    let Some(address) = address(reply) else { return false };
    let mut matches: Matches<Arc<Subscription>> = Matches::new();
    account.sublist().match_into(reply, &mut matches);

    // A route's or gateway's interest in the ack subject may come from a client, or from a leafnode
    // behind a gateway. So also check that the cluster has assigned the consumer.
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
