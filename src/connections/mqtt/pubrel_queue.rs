//! PUBREL packets that wait until JetStream has confirmed the acknowledgement of their messages.
//!
//! A client forgets a packet id at its PUBREL, and would treat a later redelivery as a new message.
//! The stored PUBREL names its message's ack subject, so that any server can continue from there.
//!
//! Invariant: the packets are sent in the order in which they were queued, and an id is queued only
//! once.

use parser::mqtt::PacketId;
use std::collections::{BTreeMap, VecDeque};

/// The interval of [`PubrelQueue::overdue`].
pub(super) const CHECK_MS: u64 = 500;
/// The maximum number of checks, enough to outlast several elections. The limit is needed because a
/// deleted consumer never confirms, and a client may withhold the message from its application
/// until the PUBREL.
const MAX_CHECKS: u8 = 30;

struct UnconfirmedPubrel {
    ack: Box<[u8]>,
    checks: u8,
}

/// The unsent PUBREL packets of one connection; see the module.
#[derive(Default)]
pub(super) struct PubrelQueue {
    order: VecDeque<PacketId>,
    /// `None` for a packet that waits only for earlier packets.
    by_id: BTreeMap<PacketId, Option<UnconfirmedPubrel>>,
}

impl PubrelQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn contains(&self, id: PacketId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Queues a packet, with the ack subject of its message if that is known. Returns whether the
    /// packet was not queued yet.
    pub(super) fn push(&mut self, id: PacketId, ack: Option<&[u8]>) -> bool {
        let is_new = !self.by_id.contains_key(&id);
        if is_new {
            self.by_id.insert(id, ack.map(|ack| UnconfirmedPubrel { ack: ack.into(), checks: 0 }));
            self.order.push_back(id);
        }
        is_new
    }

    /// Records JetStream's confirmation for a packet. Returns whether the packet was waiting for
    /// the confirmation.
    pub(super) fn confirm(&mut self, id: PacketId) -> bool {
        self.by_id.get_mut(&id).and_then(Option::take).is_some()
    }

    /// Takes the next packet that may be sent.
    pub(super) fn pop(&mut self) -> Option<PacketId> {
        let id = *self.order.front()?;
        if self.by_id.get(&id)?.is_some() {
            return None;
        }
        self.by_id.remove(&id);
        self.order.pop_front()
    }

    /// Returns the acknowledgements to resend, and stops waiting for those that have reached the
    /// retry limit.
    pub(super) fn overdue(&mut self) -> Vec<(PacketId, Box<[u8]>)> {
        let mut overdue = Vec::new();
        for (id, slot) in &mut self.by_id {
            let Some(unconfirmed) = slot.as_mut() else { continue };
            unconfirmed.checks += 1;
            if unconfirmed.checks > MAX_CHECKS {
                *slot = None;
            } else if unconfirmed.checks > 1 {
                overdue.push((*id, unconfirmed.ack.clone()));
            }
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACK: Option<&[u8]> = Some(b"ack");

    #[test]
    fn pubrel_packets_are_sent_in_queue_order_once_their_acks_are_confirmed() {
        let [a, b, c] = [3, 2, 1].map(|number| PacketId::new(number).unwrap());
        let mut queue = PubrelQueue::default();
        assert!(queue.push(a, ACK) && queue.push(b, None) && queue.push(c, ACK));
        assert!(!queue.push(a, None));
        assert!(queue.confirm(c) && queue.pop().is_none());
        assert!(queue.confirm(a));
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.pop())), [a, b, c]);
    }

    #[test]
    fn an_unconfirmed_acknowledgement_is_retried_a_limited_number_of_times() {
        let mut queue = PubrelQueue::default();
        queue.push(PacketId::MIN, ACK);
        assert!(queue.overdue().is_empty());
        assert!((1..MAX_CHECKS).all(|_| queue.overdue().len() == 1 && queue.pop().is_none()));
        assert!(queue.overdue().is_empty());
        assert_eq!(queue.pop(), Some(PacketId::MIN));
    }
}
