//! Handles messages that are published on the reply subject of a recent request from another
//! cluster. The account remembers which gateway the request came from.
//!
//! The requester's server forwards a message with a routing prefix to all clusters, including this
//! cluster. A message is therefore either sent only to the remembered gateway, with the prefix, or
//! delivered as usual. Doing both would duplicate the message.
//!
//! Invariant: a requester may name any reply subject, so the remembered gateway must not divert
//! other publishers' messages from their receivers. For those messages, that gateway is only one
//! more destination.

use super::{Fanout, Kind, Message, Origin, Share};
use crate::account::Account;
use crate::account::gateway_replies::GatewayReply;
use crate::latency::Requests;
use crate::subscription::{Destination, Subscription};
use ::sublist::{Matches, steps};
use eventloop::Stager;
use std::sync::Arc;

/// Returns the gateway that the account remembers for the message's subject, if the subject is the
/// reply subject of a recent request from another cluster.
#[inline]
pub(super) fn way_back(
    account: &Account,
    origin: &Origin<'_>,
    message: &Message<'_>,
) -> Option<GatewayReply> {
    if !account.gateway_replies.any()
        || matches!(origin.kind, Kind::Router | Kind::Gateway)
        || origin.detours.is_groups_only()
    {
        return None;
    }
    // Do not send a reply back over the link that it arrived on.
    account.gateway_replies.get(message.routed_by()).filter(|way| way.link.id != origin.id)
}

impl Fanout {
    /// Whether a message goes only to the remembered gateway, instead of to `matched`. That is the
    /// case if nothing matches, or if the publisher is a responder of the request and no server
    /// component needs the message.
    #[cold]
    pub(super) fn takes_only_route(
        &mut self,
        account: &Account,
        way: &GatewayReply,
        matched: &Matches<Arc<Subscription>>,
        origin: &Origin<'_>,
    ) -> bool {
        if matched.is_empty() {
            return true;
        }
        let Some(request) = &way.request else { return false };
        let has_crossed = !self.hops.is_empty();
        !any_of(matched, is_part_of_server)
            && self.any_match(account, request, |sub| is_of_publisher(sub, origin, has_crossed))
    }

    /// Returns whether a local receiver of `subject` could miss the message if the message were
    /// only sent to the remembered gateway, and came back from the other cluster.
    pub fn needs_local_delivery(&mut self, account: &Account, subject: &[u8]) -> bool {
        self.any_match(account, subject, is_part_of_server)
    }

    /// Sends a reply with its routing prefix. Returns whether the link took it.
    #[cold]
    pub(super) fn send_back(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        way: &GatewayReply,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        if let Some(client) = origin.client
            && Requests::is_measured(message.routed_by())
        {
            account.results().responses(account, message.routed_by(), client);
        }
        let message = message.routed_to(&way.subject);
        self.forward_to(stager, account, origin, &message, (&way.link, &[]), share)
    }

    /// Whether a subscription that matches `subject` passes `test`.
    fn any_match(
        &mut self,
        account: &Account,
        subject: &[u8],
        test: impl Fn(&Subscription) -> bool,
    ) -> bool {
        match self.matches(account, subject) {
            Ok(cached) => any_of(cached.matches(), test),
            Err(hash) => {
                let mut matches = Matches::new();
                account.sublist().match_hashed_into(hash, subject, &mut matches);
                any_of(&matches, test)
            }
        }
    }
}

fn any_of(matches: &Matches<Arc<Subscription>>, test: impl Fn(&Subscription) -> bool) -> bool {
    let members = matches.queues().iter().flat_map(|group| group.members());
    matches.plain().iter().chain(members).any(|sub: &Arc<Subscription>| {
        steps::add(1);
        test(sub)
    })
}

/// Returns whether the subscription belongs to a server component. Such subscriptions need local
/// delivery: service imports accept nothing from a gateway, responses are not passed back, and
/// streams need their messages in order.
fn is_part_of_server(sub: &Subscription) -> bool {
    matches!(sub.to, Destination::Internal(_) | Destination::Service(_) | Destination::Responses(_))
}

/// Whether the subscription leads to the publisher. `has_crossed` means that the publisher is in
/// another account.
fn is_of_publisher(sub: &Subscription, origin: &Origin<'_>, has_crossed: bool) -> bool {
    match &sub.to {
        Destination::Client(client) => client.cid == origin.id,
        Destination::Mqtt(receiver) => receiver.client().is_some_and(|it| it.cid == origin.id),
        // One internal client may respond to a request that another internal client received.
        Destination::Internal(_) => !origin.kind.is_connection(),
        Destination::Shadow(_) | Destination::Service(_) | Destination::Responses(_) => has_crossed,
        // A responder behind a link does not count, because its own server adds the routing prefix.
        Destination::Link(_) => false,
    }
}
