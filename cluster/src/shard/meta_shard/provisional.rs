//! Passes the messages about [provisional consumers](crate::shard::meta::provisional) between this
//! server's part as a member and its part as the leader, and applies the confirmed changes.

use super::MetaShard;
use crate::shard::driver_call::DriverCall;
use crate::shard::meta::provisional::leader;
use crate::shard::meta::provisional::message::{Message, OfferId};
use cluster_raft::types::PeerId;
use cluster_replication::changes::Origin;

impl MetaShard {
    /// Handles another server's message. A message that this server cannot read counts as lost.
    pub(super) fn provisional_message(&mut self, payload: &[u8], call: &mut DriverCall<'_>) {
        match serde_json::from_slice(payload) {
            Ok(Message::Offer(offer)) => {
                if self.services.meta.leader() == Some(PeerId(offer.leader)) {
                    self.services.meta.provisional.receive(offer);
                }
            }
            Ok(Message::Held { peer, offer }) => self.offer_held(PeerId(peer), offer, call),
            Ok(Message::Confirmed(offer)) => self.apply_offers(offer, call),
            Ok(Message::Unsettled { applied, changes }) => {
                leader::settle(applied, changes, &mut self.services.leader(call));
            }
            Err(_) => {}
        }
    }

    /// Holds the offers that follow the last applied entry, and tells the leader.
    pub(super) fn hold_offers(&mut self, call: &mut DriverCall<'_>) {
        let (facts, meta) = (&self.services.facts, &mut self.services.meta);
        let Some(raft) = self.services.groups.raft(meta.id()) else { return };
        let place = (raft.hard_state().term, facts.progress.completed);
        let Some(offer) = meta.provisional.hold(place, &facts.assignments, call.time) else {
            return;
        };

        let own = facts.own;
        match meta.leader() {
            Some(leader) if leader == own => self.offer_held(own, offer, call),
            Some(leader) => {
                Message::Held { peer: own.0, offer }
                    .send(&[leader], &mut self.services.local(call));
            }
            None => {}
        }
    }

    fn offer_held(&mut self, peer: PeerId, offer: OfferId, call: &mut DriverCall<'_>) {
        if let Some(confirmed) = leader::held(peer, offer, &mut self.services.leader(call)) {
            self.apply_offers(confirmed, call);
        }
    }

    fn apply_offers(&mut self, last: OfferId, call: &mut DriverCall<'_>) {
        let changes = self.services.meta.apply_offers(last, &mut self.services.facts.assignments);
        self.services.distribute(call.time, &changes, Origin::Log);
    }
}
