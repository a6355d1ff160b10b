//! Messages for a client that [owns](crate::peers::pulls) pull requests.

use super::{Fanout, Message, Origin, OwnedMessage, Share};
use crate::account::Account;
use crate::peers::ClientShared;
use crate::server::Notice;
use crate::subscription::Subscription;
use eventloop::Stager;
use jetstream_api::consumer::pull_owner::StatusAction;
use jetstream_api::consumer::pull_tag::PULL_OWNER;
use std::sync::Arc;

impl Fanout {
    /// Passes a message to the owner of the subscription's pull requests, and then stages the
    /// output for the client.
    #[allow(clippy::too_many_arguments)] // The same arguments as `serve_client`.
    #[inline(never)]
    pub(super) fn serve_pull_owner<const COUNTS: bool>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        client: &Arc<ClientShared>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let to = (client, client.traits());
        let header = match follow(client, sub, message) {
            StatusAction::Deliver => {
                return self
                    .stage_for_client::<COUNTS>(stager, account, sub, to, origin, message, share);
            }
            StatusAction::RemoveTag => {
                let mut header = message.header().to_vec();
                jetstream_api::headers::remove(&mut header, PULL_OWNER);
                header
            }
            StatusAction::Replace(header) => header.into_bytes(),
            StatusAction::Withhold => return true,
        };
        let owned = OwnedMessage::new(&header, b"");
        let (status, share) = (owned.instead_of(message), &mut || owned.payload());
        self.stage_for_client::<COUNTS>(stager, account, sub, to, origin, &status, share)
    }
}

/// Passes a delivery or a status to the subscription's owner, if the subscription has an owner.
fn follow(client: &ClientShared, sub: &Arc<Subscription>, message: &Message<'_>) -> StatusAction {
    let (reply, header) = (message.routed_by(), message.header());
    if message.is_delivery() {
        let size = message.shown_as().len() + message.reply.len() + message.len();
        client.with_pulls(|pulls| {
            pulls.change(sub, |inbox, now| inbox.owner.delivered(reply, header, size, now))
        });
        return StatusAction::Deliver;
    }
    if header.is_empty() || header.len() < message.len() {
        return StatusAction::Deliver;
    }

    let followed = client.with_pulls(|pulls| {
        pulls.change(sub, |inbox, now| {
            let before = inbox.deadline();
            (inbox.owner.status(reply, header, now), inbox.deadline() < before)
        })
    });
    let Some((action, is_due_sooner)) = followed else { return StatusAction::Deliver };
    if is_due_sooner {
        client.notify(Notice::PullsInterrupted);
    }
    action
}
