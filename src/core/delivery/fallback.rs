//! Pull requests and acknowledgements that find their consumer without a leader.
//!
//! JetStream holds them, and publishes them again for the next leader. Only one server may do so:
//! the client's, or the one that got the message for a subscription that has ended meanwhile.
//!
//! A leafnode parks the pull requests that it cannot send to its hub (`account/hub_pulls.rs`).

use super::{Fanout, Kind, Message, Origin, OwnedMessage, Share};
use crate::core::account::Account;
use crate::core::subscription::{Destination, Subscription};
use ::sublist::{Matches, Subscription as _};
use eventloop::Stager;
use jetstream::admission::Cause;
use jetstream::consumer::Wanted;
use jetstream::consumer::subjects::{ANY_ADDRESS, address, is_pull};
use std::sync::Arc;
use std::time::Instant;

impl Fanout {
    /// Gives JetStream a message for a consumer that may exist, if the message reaches no leader.
    /// Returns whether JetStream took it.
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
        let mut plain = matched.plain().iter();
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

        // An import or a link may have taken the message to a consumer of another JetStream.
        let may_be_unknown = !is_delivered && matches!(origin.kind, Kind::Client | Kind::Leaf);
        let fallback = match account.fallbacks.get(address) {
            None if may_be_unknown => account.fallbacks.get(ANY_ADDRESS.as_bytes()),
            known => known,
        };
        let Some(fallback) = fallback else { return false };
        let Destination::Internal(endpoint) = &fallback.to else { return false };
        endpoint.serve(stager, &fallback, origin, message, share).is_ok()
    }

    /// Has a pull request with heartbeats that nobody has taken parked on its client's leafnode,
    /// which is this server or the sender. One that `is_taken` replaces those that are parked.
    #[cold]
    pub(super) fn follow_leafnode_pull(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        is_taken: bool,
        origin: &Origin<'_>,
        message: &Message<'_>,
    ) {
        let reply = message.reply;
        // An import forgets its reply subject for a request that nobody takes.
        let is_plain = self.hops.is_empty() && self.tracer.is_none() && !message.is_delivery();
        if reply.is_empty() || !is_plain || !is_pull(message.routed_by()) {
            return;
        }
        if is_taken {
            return account.forget_hub_pulls(reply, Instant::now());
        }

        let Some(client) = origin.client else { return };
        let Some(body) = message.payload_crlf.get(message.header_len..message.len()) else {
            return;
        };
        let options = client.server.options();
        let has_hub = options.leafnode.remotes.iter().any(|it| it.local_account == account.name);
        // JetStream stops before the links close, and a leafnode sends requests until then.
        let is_too_late = origin.kind == Kind::Leaf && client.server.is_shutting_down();
        if !has_hub && !is_too_late {
            return;
        }

        stager.charge(reply.len() + body.len());
        let Some(wanted) = Wanted::of_counted_pull(body) else { return };
        let mut matches: Matches<Arc<Subscription>> = Matches::new();
        account.sublist().match_into(reply, &mut matches);
        let Some(inbox) = matches.plain().iter().find(|it| is_of_connection(it, origin.id)) else {
            return;
        };

        if is_too_late {
            self.send_status(stager, account, inbox, reply, wanted.shutdown_status().as_bytes());
        } else {
            account.park_hub_pull(reply, Some(inbox), wanted, Instant::now());
        }
    }

    /// Sends a status to one subscription of a client or link, and to no other that matches.
    pub(crate) fn send_status(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        inbox: &Arc<Subscription>,
        subject: &[u8],
        header: &[u8],
    ) {
        let owned = OwnedMessage::new(header, b"");
        let status = owned.message(subject, b"");
        let from = Origin::internal(Kind::JetStream, 0, Cause::Answer);
        let mut share = || owned.payload();
        match &inbox.to {
            Destination::Client(client) => {
                self.serve_client(stager, account, inbox, client, &from, &status, &mut share);
            }
            Destination::Link(remote) => {
                self.forward_to(stager, account, &from, &status, (&remote.link, &[]), &mut share);
            }
            _ => {}
        }
    }
}

/// Whether the NATS client or the link with this id has made the subscription.
fn is_of_connection(subscription: &Subscription, id: u64) -> bool {
    match &subscription.to {
        Destination::Client(client) => client.cid == id,
        Destination::Link(remote) => remote.link.id == id,
        _ => false,
    }
}

/// Whether a route or a gateway, as `link` says, sends this server messages for a subscription.
fn is_announced_to(link: Kind, subscription: &Subscription) -> bool {
    match &subscription.to {
        Destination::Internal(endpoint) => !endpoint.is_everywhere(),
        Destination::Link(remote) => remote.link.kind != link && remote.link.kind != Kind::Gateway,
        _ => true,
    }
}
