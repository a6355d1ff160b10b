//! Handles pull requests and acknowledgements for a consumer that has no leader.
//!
//! JetStream holds these messages, and republishes them for the next leader. Only one server may
//! hold a message: the client's server, or the server that received the message for a subscription
//! that has since ended.

use super::{Fanout, Kind, Message, Origin, Share};
use crate::account::Account;
use crate::subscription::{Destination, Subscription};
use ::sublist::{Matches, Subscription as _};
use eventloop::Stager;
use jetstream_api::consumer::subjects::{ANY_ADDRESS, address};
use std::sync::Arc;

impl Fanout {
    /// Passes a message to JetStream if the message is for a consumer that may exist, but reaches
    /// no leader. Returns whether JetStream accepted the message.
    pub(super) fn serve_fallback(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        (matched, is_delivered): (&Matches<Arc<Subscription>>, bool),
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let Some(address) = address(message.routed_by()) else { return false };
        // If nothing received the message, ignore closed subscriptions, because the consumer's
        // leader may have unsubscribed between the match and the delivery.
        let mut plain = matched.plain().iter().filter(|it| is_delivered || !it.is_closed());
        let misses_leader = match origin.kind {
            Kind::Client | Kind::Leaf => !plain.any(|it| it.subject().starts_with(address)),
            Kind::Router | Kind::Gateway => {
                matched.queues().is_empty() && !plain.any(|it| is_announced_to(origin.kind, it))
            }
            Kind::System | Kind::JetStream | Kind::Account => false,
        };
        if !misses_leader || message.is_delivery() || self.tracer.is_some() {
            return false;
        }

        // Use the catch-all fallback for an unknown consumer only if nothing received the message.
        // Otherwise an import or a link may have taken it to a consumer of another JetStream.
        let may_be_unknown = !is_delivered && matches!(origin.kind, Kind::Client | Kind::Leaf);
        let fallback = match account.fallbacks.get(address) {
            None if may_be_unknown => account.fallbacks.get(ANY_ADDRESS.as_bytes()),
            known => known,
        };
        let Some(fallback) = fallback else { return false };
        let Destination::Internal(endpoint) = &fallback.to else { return false };
        endpoint.serve(stager, &fallback, origin, message, share).is_ok()
    }
}

/// Returns whether a route or gateway sends messages for the subscription to this server. `link` is
/// the kind of link.
fn is_announced_to(link: Kind, subscription: &Subscription) -> bool {
    match &subscription.to {
        Destination::Internal(endpoint) => !endpoint.is_everywhere(),
        Destination::Link(remote) => remote.link.kind != link && remote.link.kind != Kind::Gateway,
        _ => true,
    }
}
