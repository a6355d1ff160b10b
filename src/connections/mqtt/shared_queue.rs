//! Messages of shared subscriptions that wait for room in one member's window.
//!
//! The group's consumer may be on any server, and does not know the members' windows. While a
//! message waits in this queue, its `ack_wait` timer runs and the message counts towards the
//! group's `max_ack_pending`. Queued messages are therefore soon returned with NAKs, and the
//! consumer distributes them again.
//!
//! Invariants: a message is sent or returned within a quarter of `ack_wait`, and never both; the
//! oldest message is sent first, so that a returned message keeps its position.

use super::deliveries::{AccountQueues, DeliveryId, QueuedBytes, QueuedPublish};
use std::collections::BTreeMap;

/// How long a message may wait in a small queue.
const WAIT_MS: u64 = 1_000;
/// A large queue waits longer, so that redeliveries are limited to about this rate if all members
/// are busy.
const RETURNED_BYTES_PER_MS: u64 = 512;

/// The time between two calls of [`SharedQueue::check`].
pub(super) fn check_interval_ms(ack_wait_ms: u64) -> u64 {
    (ack_wait_ms / 8).clamp(10, WAIT_MS / 4)
}

struct Entry {
    ack: Box<[u8]>,
    packet: QueuedPublish,
    /// The value of [`SharedQueue::clock_ms`] when the message was queued.
    since_ms: u64,
}

/// The queue of one connection, for all its groups.
#[derive(Default)]
pub(super) struct SharedQueue {
    /// By stream sequence and consumer.
    entries: BTreeMap<(u64, u64), Entry>,
    bytes: QueuedBytes,
    /// The ack subjects of messages whose subscription has ended. The next check returns them, so
    /// that they get a NAK.
    ended: Vec<Box<[u8]>>,
    /// The sum of the intervals of all checks.
    clock_ms: u64,
    is_check_scheduled: bool,
}

impl SharedQueue {
    /// Creates an empty queue whose bytes count towards the given account's total.
    pub(super) fn within(account: AccountQueues) -> SharedQueue {
        SharedQueue { bytes: QueuedBytes::within(account), ..SharedQueue::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn contains(&self, source: DeliveryId) -> bool {
        self.entries.contains_key(&(source.sequence, source.consumer))
    }

    /// Queues a message, replacing any earlier delivery of the same message. If the queue is full,
    /// the message is dropped and redelivered after `ack_wait`. No NAK is sent, because it would
    /// cause an immediate redelivery.
    pub(super) fn push(&mut self, source: DeliveryId, ack: &[u8], packet: QueuedPublish) {
        self.remove(source);
        if self.is_empty() || self.bytes.has_room_for(packet.bytes()) {
            self.bytes.set(self.bytes.get() + packet.bytes());
            let entry = Entry { ack: ack.into(), packet, since_ms: self.clock_ms };
            self.entries.insert((source.sequence, source.consumer), entry);
        }
    }

    /// The message to send next.
    pub(super) fn oldest(&self) -> Option<DeliveryId> {
        self.entries.keys().next().map(|&(sequence, consumer)| DeliveryId { consumer, sequence })
    }

    /// Takes out the ack subject and the packet of a message.
    pub(super) fn remove(&mut self, source: DeliveryId) -> Option<(Box<[u8]>, QueuedPublish)> {
        let Entry { ack, packet, .. } = self.entries.remove(&(source.sequence, source.consumer))?;
        self.bytes.set(self.bytes.get() - packet.bytes());
        Some((ack, packet))
    }

    /// Leaves the messages of a consumer to the other members, because the subscription has ended.
    pub(super) fn leave(&mut self, consumer: u64) {
        self.entries.retain(|&(_, of), entry| {
            if of == consumer {
                self.bytes.set(self.bytes.get() - entry.packet.bytes());
                self.ended.push(std::mem::take(&mut entry.ack));
            }
            of != consumer
        });
    }

    /// Returns whether the caller must schedule a call of [`SharedQueue::check`], which then counts
    /// as scheduled. Call this function after a push and after a check.
    pub(super) fn take_due_check(&mut self) -> bool {
        !self.is_empty() && !std::mem::replace(&mut self.is_check_scheduled, true)
    }

    /// Returns the ack subjects to send a NAK to, after [`check_interval_ms`] has passed.
    pub(super) fn check(&mut self, ack_wait_ms: u64) -> Vec<Box<[u8]>> {
        let interval_ms = check_interval_ms(ack_wait_ms);
        self.is_check_scheduled = false;
        self.clock_ms += interval_ms;

        let by_size_ms = self.bytes.get() as u64 / RETURNED_BYTES_PER_MS;
        let limit_ms = by_size_ms.max(WAIT_MS).min(ack_wait_ms / 4);
        let next_check_ms = self.clock_ms + interval_ms;
        if self.entries.values().any(|entry| next_check_ms - entry.since_ms > limit_ms) {
            // Return the later messages too, because they would otherwise overtake the overdue
            // message.
            self.give_back()
        } else {
            std::mem::take(&mut self.ended)
        }
    }

    /// Empties the queue, and returns its ack subjects.
    pub(super) fn give_back(&mut self) -> Vec<Box<[u8]>> {
        let mut acks = std::mem::take(&mut self.ended);
        acks.extend(std::mem::take(&mut self.entries).into_values().map(|entry| entry.ack));
        self.bytes.set(0);
        acks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mqtt::deliveries::{Deliveries, Offer};
    use parser::mqtt::{PacketId, QoS};

    const ACK_WAIT_MS: u64 = 30_000;
    const QOS: QoS = QoS::AtLeastOnce;

    fn source(job: u8) -> DeliveryId {
        DeliveryId { consumer: 0, sequence: job.into() }
    }

    /// A packet of `len` bytes, each of which is the number of its job.
    fn packet(job: u8, len: usize) -> QueuedPublish {
        let packet = vec![job; len];
        QueuedPublish {
            packet,
            id_at: 1,
            qos: QOS,
            expires_at: None,
            expiry_at: None,
            retained: None,
            grant: None,
        }
    }

    #[test]
    fn queued_shared_messages_return_to_the_group_after_a_size_dependent_delay() {
        for (len, ack_wait_ms, expected_ms) in
            [(3, 30_000, 1_000), (3, 800, 200), (1 << 20, 30_000, 2_000), (8 << 20, 30_000, 7_500)]
        {
            let mut queue = SharedQueue::default();
            queue.push(source(1), &[0], packet(1, len));
            queue.push(source(1), &[1], packet(1, len));
            let (mut waited_ms, mut returned) = (0, Vec::new());
            while queue.take_due_check() {
                assert!(!queue.take_due_check());
                waited_ms += check_interval_ms(ack_wait_ms);
                returned.extend(queue.check(ack_wait_ms).concat());
            }
            assert_eq!((waited_ms, returned, queue.bytes.get()), (expected_ms, vec![1_u8], 0));
        }
    }

    #[test]
    fn shared_and_ordinary_messages_are_sent_in_stream_order() {
        let mut deliveries = Deliveries::new(4, true);
        for job in [5, 3, 1] {
            deliveries.wait_shared(source(job), &[job], packet(job, 3));
        }
        for job in [2, 4] {
            let own = DeliveryId { consumer: 100, ..source(job) };
            assert_eq!(deliveries.offer(own, QOS, 1, &[job]), Offer::Wait);
            deliveries.wait(own, &[job], packet(job, 3));
        }
        let mut out = Vec::new();
        deliveries.take_waiting(&mut out, 0);
        assert_eq!(out, [1, 0, 2, 2, 0, 103, 3, 0, 4, 4, 0, 105]);
        assert_eq!(deliveries.give_back().concat(), [1, 2, 3, 4, 5]);
    }

    /// Regression test: jobs were redelivered to one member while they were queued for another, and
    /// both got them. The consumer here ignores the windows, as it does for members on other
    /// servers.
    #[test]
    fn a_shared_subscription_delivers_each_message_once_even_if_its_backlog_outlasts_ack_wait() {
        const JOBS: u8 = 200;
        let step_ms = check_interval_ms(ACK_WAIT_MS);
        for job_ms in [[1_000, 1_000, 1_000], [250, 3_000, 25_000]] {
            let mut members = job_ms.map(|_| Deliveries::new(1, true));
            // The packet that each member works on, and when it is done.
            let mut working: [Option<(PacketId, u64)>; 3] = [None; 3];
            // When each unacknowledged job is delivered next.
            let mut due: BTreeMap<u8, u64> = (0..JOBS).map(|job| (job, 0)).collect();
            let (mut handled, mut turn) = (Vec::new(), 0_usize);

            for now in (0..2_000).map(|step: u64| step * step_ms) {
                for (&job, at) in due.iter_mut().filter(|(_, at)| **at <= now) {
                    *at = now + ACK_WAIT_MS;
                    turn = (turn + 1) % members.len();
                    let member = &mut members[turn];
                    match member.offer(source(job), QOS, 2, &[job]) {
                        Offer::Send(id) => {
                            handled.push(job);
                            working[turn] = Some((id, now + job_ms[turn]));
                        }
                        Offer::Wait => _ = member.wait_shared(source(job), &[job], packet(job, 3)),
                        Offer::Known => {}
                    }
                }

                for ((member, work), job_ms) in members.iter_mut().zip(&mut working).zip(job_ms) {
                    if let Some((id, _)) = work.take_if(|(_, done)| *done <= now) {
                        due.remove(&member.acked(id).unwrap()[0]);
                    }
                    let mut out = Vec::new();
                    while member.take_waiting(&mut out, 0) {}
                    if let [job, high, low] = out[..] {
                        handled.push(job);
                        let id = PacketId::new(u16::from_be_bytes([high, low])).unwrap();
                        *work = Some((id, now + job_ms));
                    }
                    for ack in member.shared.check(ACK_WAIT_MS) {
                        due.insert(ack[0], now);
                    }
                }
            }
            handled.sort_unstable();
            assert_eq!(handled, Vec::from_iter(0..JOBS), "{job_ms:?}");
        }
    }
}
