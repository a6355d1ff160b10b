//! Which internal subjects the peer of a leafnode connection may use.
//!
//! A peer that shares the system account can be a member of RAFT groups, and with
//! `cluster_traffic: owner` their messages come over its connections for other accounts.

use cluster_links::gateways::replies::routed_reply;
use jetstream_api::reserved::Sender;
use nats_core::delivery::Message;
use nats_core::peers::Link;
use nats_core::server::ServerCore;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long to cache whether the peer also has a connection for the system account. Finding that
/// out scans all leafnode connections.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Caches whether the peer counts as a server or as an ordinary leafnode, with the time of that
/// check.
#[derive(Default)]
pub(super) struct PeerTrust(Cell<Option<(Sender, Instant)>>);

impl PeerTrust {
    /// Returns whether the peer of `link` may send a message. The routing prefix has already been
    /// removed from the reply subject.
    #[inline]
    pub(super) fn allows(&self, server: &ServerCore, link: &Link, message: &Message<'_>) -> bool {
        let subject = message.routed_by();
        let allows =
            |sender: Sender, to| sender.may_publish(to) && sender.may_use_reply(message.reply);
        allows(Sender::Leafnode, subject)
            || routed_reply(subject).is_some_and(|way| allows(Sender::Leafnode, way.subject))
            || allows(self.sender(server, link), subject)
    }

    fn sender(&self, server: &ServerCore, link: &Link) -> Sender {
        let Some(system) = server.system_account() else { return Sender::Leafnode };
        if link.shown.account == system.name {
            return Sender::Server;
        }
        if let Some((sender, at)) = self.0.get()
            && at.elapsed() < SEARCH_INTERVAL
        {
            return sender;
        }

        // A peer can claim any server id, so also compare the IP addresses.
        let shares_system = server.leafnodes_of(system).iter().any(|other| {
            other.shown.server_id == link.shown.server_id
                && other.shown.peer.ip() == link.shown.peer.ip()
        });
        let sender = if shares_system { Sender::Server } else { Sender::Leafnode };
        self.0.set(Some((sender, Instant::now())));
        sender
    }
}
