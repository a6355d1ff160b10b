//! What a session has sent and its client has not acknowledged yet.
//!
//! An engine without sockets: JetStream's thread offers messages, and the connection's reactor
//! reports the client's acknowledgements. It lives as long as the connection. Messages still
//! unacknowledged at the end are returned to JetStream, which redelivers them when the client is
//! back, so an offline session needs no state here.
//!
//! The packet id of a message is derived from its consumer and stream sequence. A message that is
//! resent after a restart, or by another server of this implementation, therefore keeps its id, and
//! a client that has already received it with QoS 2 recognises the duplicate.
//!
//! Invariants: an id belongs to one packet at a time; packets queued because the client's in-flight
//! window is full are sent in order as it acknowledges.

use super::message::seconds_left;
use super::packet_ids::PacketIds;
use super::pending_retained::{MessageId, Tracker};
use super::pubrel_queue::PubrelQueue;
use parser::mqtt::{PacketId, QoS};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Size limit of the queued packets. A message beyond it is dropped, and JetStream redelivers it
/// after `ack_wait`.
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;
/// Size limit of the queued packets while the queues of the account's connections hold
/// [`MAX_ACCOUNT_BYTES`]. Each connection has a copy of its own, and keeps it for as long as the
/// client acknowledges nothing.
const ASSURED_WAITING_BYTES: usize = 256 * 1024;
const MAX_ACCOUNT_BYTES: usize = 64 * 1024 * 1024;
/// About what a queued packet takes besides its bytes: its entries and its ack subject.
const WAITING_OVERHEAD_BYTES: usize = 256;

/// Identifies a JetStream delivery by consumer and stream sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DeliveryId {
    /// A hash of the consumer's name.
    pub consumer: u64,
    /// The stream sequence.
    pub sequence: u64,
}

impl DeliveryId {
    /// The message's preferred packet id, used unless it is taken.
    fn first_id(self) -> u16 {
        let place = self.consumer.wrapping_add(self.sequence) % u64::from(u16::MAX);
        // `place` is below 65,535, so adding 1 gives a valid id.
        u16::try_from(place).unwrap_or(0) + 1
    }
}

/// A PUBLISH that the client has not acknowledged.
struct Sent {
    /// `None` for a retained message, which comes from no consumer.
    source: Option<DeliveryId>,
    /// The JetStream ack subject; empty if no ack is needed.
    ack: Box<[u8]>,
    /// The subscription that the packet was sent for has ended.
    abandoned: bool,
}

/// A QoS 2 message between the client's PUBREC and its PUBCOMP.
#[derive(Default)]
struct Releasing {
    source: Option<DeliveryId>,
    /// The ack subject of the stored PUBREL, once JetStream has delivered it.
    ack: Box<[u8]>,
}

/// An encoded PUBLISH packet that waits for room in the in-flight window.
pub struct QueuedPublish {
    /// The whole packet.
    pub packet: Vec<u8>,
    /// The offset of the packet id in `packet`.
    pub id_at: usize,
    /// When the message expires, in milliseconds since the epoch.
    pub expires_at: Option<u64>,
    /// The offset of the expiry interval in `packet`, if it has one.
    pub expiry_at: Option<usize>,
    /// For a retained message of a session that can be resumed: which one it is, and its QoS.
    pub retained: Option<(MessageId, QoS)>,
}

impl QueuedPublish {
    fn bytes(&self) -> usize {
        self.packet.len() + WAITING_OVERHEAD_BYTES
    }

    /// Appends the packet with its id, and with what is left of its expiry interval.
    fn put(mut self, id: PacketId, now: u64, out: &mut Vec<u8>) {
        let mut set = |at: usize, bytes: &[u8]| {
            if let Some(place) = self.packet.get_mut(at..at + bytes.len()) {
                place.copy_from_slice(bytes);
            }
        };
        set(self.id_at, &id.get().to_be_bytes());
        if let (Some(at), Some(expires_at)) = (self.expiry_at, self.expires_at) {
            set(at, &seconds_left(expires_at, now).to_be_bytes());
        }
        out.extend_from_slice(&self.packet);
    }
}

/// The bytes that are queued for all connections of an account.
#[derive(Clone, Default)]
pub struct AccountQueues(Arc<AtomicUsize>);

/// The bytes of one connection's queue. They count for its account until this is dropped.
#[derive(Default)]
struct QueuedBytes {
    own: usize,
    account: AccountQueues,
}

impl QueuedBytes {
    fn has_room_for(&self, bytes: usize) -> bool {
        let is_spent = self.account.0.load(Ordering::Relaxed) + bytes > MAX_ACCOUNT_BYTES;
        let limit = if is_spent { ASSURED_WAITING_BYTES } else { MAX_WAITING_BYTES };
        self.own + bytes <= limit
    }

    fn set(&mut self, bytes: usize) {
        // Wraps around to subtract.
        self.account.0.fetch_add(bytes.wrapping_sub(self.own), Ordering::Relaxed);
        self.own = bytes;
    }
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// What the caller must do with an offered message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// Send it with this id.
    Send(PacketId),
    /// The window is full: pass the packet to [`Deliveries::wait`].
    Wait,
    /// Nothing: the client already has it, or it is already queued.
    Known,
}

/// The unacknowledged and queued packets of one connection.
#[derive(Default)]
pub struct Deliveries {
    sent: BTreeMap<PacketId, Sent>,
    /// The number of entries in `sent` whose subscription has ended.
    abandoned: usize,
    releasing: BTreeMap<PacketId, Releasing>,
    /// The keys of `sent` and `releasing`.
    used: PacketIds,
    /// The messages in `sent` and `releasing` that have not got their preferred id.
    displaced: BTreeMap<DeliveryId, PacketId>,
    pub(super) pubrels: PubrelQueue,
    pub(super) retained: Tracker,
    /// Retained messages have no source.
    waiting: VecDeque<(Option<DeliveryId>, QueuedPublish)>,
    /// The ack subject of each source in `waiting`.
    waiting_acks: BTreeMap<DeliveryId, Box<[u8]>>,
    /// The ack subjects of messages that expired while they waited.
    expired: Vec<Box<[u8]>>,
    waiting_bytes: QueuedBytes,
    /// The most unacknowledged packets that the client accepts.
    limit: usize,
    /// MQTT 5 rules: a packet counts until its final acknowledgement, and is sent only once per
    /// connection.
    strict: bool,
    /// Queued packets are being handed over to the socket; later ones must not overtake them.
    catching_up: bool,
    last_own: u16,
}

impl Deliveries {
    /// Creates an empty state for a client that accepts `limit` unacknowledged packets. `strict`
    /// selects MQTT 5 rules.
    pub fn new(limit: u16, strict: bool) -> Deliveries {
        Deliveries { limit: usize::from(limit).max(1), strict, ..Deliveries::default() }
    }

    /// Counts the queued packets together with those of the account's other connections.
    #[must_use]
    pub fn within(self, account: AccountQueues) -> Deliveries {
        Deliveries { waiting_bytes: QueuedBytes { own: 0, account }, ..self }
    }

    /// Changes the limit of unacknowledged packets.
    pub fn set_limit(&mut self, limit: u16) {
        self.limit = usize::from(limit).max(1);
    }

    /// Whether the client must acknowledge a packet before it is sent more.
    fn is_full(&self) -> bool {
        let open = if self.strict {
            self.sent.len() + self.releasing.len()
        } else {
            self.sent.len() - self.abandoned
        };
        open >= self.limit
    }

    /// Enters an id that `sent` or `releasing` has got into `used` and `displaced`.
    fn index(&mut self, id: PacketId, source: Option<DeliveryId>) {
        self.used.insert(id);
        if let Some(source) = source.filter(|source| source.first_id() != id.get()) {
            self.displaced.insert(source, id);
        }
    }

    /// Undoes [`Deliveries::index`], as far as neither `sent` nor `releasing` needs it.
    fn unindex(&mut self, id: PacketId, source: Option<DeliveryId>) {
        let sent = self.sent.get(&id).map(|it| it.source);
        let releasing = self.releasing.get(&id).map(|it| it.source);
        if sent.is_none() && releasing.is_none() {
            self.used.remove(id);
        }
        if ![sent, releasing].contains(&Some(source))
            && let Some(source) = source
            && self.displaced.get(&source) == Some(&id)
        {
            self.displaced.remove(&source);
        }
    }

    /// Keeps an id in use until its PUBCOMP. `source` is its message, if that is known.
    fn begin_release(&mut self, id: PacketId, source: Option<DeliveryId>) {
        let releasing = self.releasing.entry(id).or_default();
        let former = releasing.source;
        releasing.source = source.or(former);
        self.unindex(id, former);
        self.index(id, source);
        self.check_invariants();
    }

    /// Decides what to do with a message that JetStream delivers for the `deliveries`th time, with
    /// the ack subject `ack`.
    pub fn offer(&mut self, source: DeliveryId, deliveries: u64, ack: &[u8]) -> Offer {
        if deliveries > 1 {
            let ids = [PacketId::new(source.first_id()), self.displaced.get(&source).copied()];
            for id in ids.into_iter().flatten() {
                if let Some(sent) = self.sent.get_mut(&id).filter(|it| it.source == Some(source)) {
                    sent.ack = ack.into();
                    return if self.strict { Offer::Known } else { Offer::Send(id) };
                }
            }
            if let Some(waiting) = self.waiting_acks.get_mut(&source) {
                *waiting = ack.into();
                return Offer::Known;
            }
            let mut releasing = ids.iter().flatten().filter_map(|id| self.releasing.get(id));
            if releasing.any(|it| it.source == Some(source)) {
                return Offer::Known;
            }
        }

        if self.is_full() || !self.waiting.is_empty() || self.catching_up {
            return Offer::Wait;
        }
        match self.used.next_free(source.first_id()) {
            Some(id) => {
                self.send(id, Some(source), ack.into());
                Offer::Send(id)
            }
            None => Offer::Wait,
        }
    }

    fn send(&mut self, id: PacketId, source: Option<DeliveryId>, ack: Box<[u8]>) {
        self.sent.insert(id, Sent { source, ack, abandoned: false });
        self.index(id, source);
        self.check_invariants();
    }

    fn has_room_for(&self, waiting: &QueuedPublish) -> bool {
        self.waiting.is_empty() || self.waiting_bytes.has_room_for(waiting.bytes())
    }

    fn push(&mut self, source: Option<DeliveryId>, waiting: QueuedPublish) {
        self.waiting_bytes.set(self.waiting_bytes.own + waiting.bytes());
        self.waiting.push_back((source, waiting));
        self.check_invariants();
    }

    /// Queues a packet after [`Offer::Wait`]. No acknowledgement may come between the two calls: it
    /// could be the last.
    pub fn wait(&mut self, source: DeliveryId, ack: &[u8], waiting: QueuedPublish) {
        if self.has_room_for(&waiting) && self.waiting_acks.insert(source, ack.into()).is_none() {
            self.push(Some(source), waiting);
        }
    }

    /// Queues a retained message for [`Deliveries::take_waiting`]. Returns `false` if the queue is
    /// full.
    pub fn wait_retained(&mut self, mut waiting: QueuedPublish) -> bool {
        if !self.has_room_for(&waiting) {
            return false;
        }
        if let Some((message, _)) = waiting.retained {
            self.retained.queued(message);
            if self.retained.held_id(message).is_some() {
                // Its delivery has begun [MQTT-4.3.3-7].
                waiting.expires_at = None;
            }
        }
        self.push(None, waiting);
        true
    }

    /// Records that all retained messages of a snapshot are queued. Returns the ids to send a
    /// PUBREL for: their messages are gone, and the client would discard the next with such an id.
    pub(super) fn snapshot_loaded(&mut self, snapshot: u64) -> Vec<PacketId> {
        let mut released = Vec::new();
        for (message, id) in self.retained.loaded(snapshot) {
            if self.used.next_free(id.get()) == Some(id) {
                self.release(id, b"");
                self.retained.sent(message, id, true);
                released.push(id);
            } else {
                self.retained.settle(message);
            }
        }
        released
    }

    /// The preferred packet id of a queued retained message.
    fn retained_id(&self, waiting: &QueuedPublish) -> u16 {
        let Some((message, _)) = waiting.retained else { return self.last_own.wrapping_add(1) };
        let derived = DeliveryId { consumer: message.0, sequence: message.1 }.first_id();
        self.retained.held_id(message).map_or(derived, PacketId::get)
    }

    /// Whether a retained message is queued.
    pub fn has_waiting_retained(&self) -> bool {
        self.waiting.len() > self.waiting_acks.len()
    }

    /// Returns the ack subjects of the messages that [`Deliveries::take_waiting`] found expired.
    pub fn take_expired(&mut self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.expired)
    }

    /// Appends the queued packets that now fit the window. Hand them over and call again until it
    /// returns `false`; until then, new messages queue behind them. `now` is in milliseconds since
    /// the epoch.
    pub fn take_waiting(&mut self, out: &mut Vec<u8>, now: u64) -> bool {
        let before = out.len();
        while !self.is_full()
            && let Some((source, next)) = self.waiting.front()
            && let Some(id) = self
                .used
                .next_free(source.map_or_else(|| self.retained_id(next), DeliveryId::first_id))
            && let Some((source, waiting)) = self.waiting.pop_front()
        {
            self.waiting_bytes.set(self.waiting_bytes.own - waiting.bytes());
            let ack = source.and_then(|source| self.waiting_acks.remove(&source));
            if waiting.expires_at.is_some_and(|at| at <= now) {
                self.expired.extend(ack);
                if let Some((message, _)) = waiting.retained {
                    self.retained.settle(message);
                }
                continue;
            }

            if let Some((message, qos)) = waiting.retained {
                self.retained.sent(message, id, qos == QoS::ExactlyOnce);
            } else if source.is_none() {
                self.last_own = id.get();
            }
            waiting.put(id, now, out);
            self.send(id, source, ack.unwrap_or_default());
        }

        if self.waiting.is_empty() {
            self.waiting = VecDeque::new();
        }
        self.catching_up = out.len() > before;
        self.catching_up
    }

    /// Handles a PUBACK, or the client's refusal of a PUBLISH. Returns the JetStream ack subject,
    /// which may be empty, or `None` for an id that is not in use.
    pub fn acked(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        let sent = self.sent.remove(&id)?;
        self.retained.answered(id);
        self.abandoned -= usize::from(sent.abandoned);
        self.unindex(id, sent.source);
        self.check_invariants();
        Some(sent.ack)
    }

    /// Handles a PUBREC. Returns the JetStream ack subject, or `None` for an id that is not in use.
    pub fn received(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        let sent = self.sent.remove(&id);
        self.retained.answered(id);
        self.abandoned -= usize::from(sent.as_ref().is_some_and(|sent| sent.abandoned));
        let (source, ack) = sent.map_or((None, None), |sent| (sent.source, Some(sent.ack)));
        // An unknown id may be from the client's last connection, which had at most one window.
        if ack.is_some() || self.releasing.len() < self.limit {
            self.begin_release(id, source);
        }
        ack
    }

    /// Records that the client has received a message under this id, perhaps on an earlier
    /// connection. A redelivery must not reach it under another id, or after the PUBREL.
    pub(super) fn was_received(&mut self, id: PacketId, source: DeliveryId) {
        if self.sent.get(&id).is_some_and(|sent| sent.source == Some(source)) {
            self.acked(id);
        }
        if self.waiting_acks.remove(&source).is_some() {
            self.waiting.retain(|(other, _)| *other != Some(source));
            self.waiting_bytes.set(self.waiting.iter().map(|(_, waiting)| waiting.bytes()).sum());
        }
        self.begin_release(id, Some(source));
    }

    /// Records the ack subject of a PUBREL that JetStream has delivered for sending.
    pub fn release(&mut self, id: PacketId, ack: &[u8]) {
        if self.retained.has_sent(id) {
            // A server that got the PUBREC was killed before it stored its progress.
            self.acked(id);
        }
        self.releasing.entry(id).or_default().ack = ack.into();
        self.index(id, None);
        self.check_invariants();
    }

    /// Handles a PUBCOMP. Returns the JetStream ack subject, or `None` for an id that is not being
    /// released.
    pub fn completed(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        let releasing = self.releasing.remove(&id)?;
        self.unindex(id, releasing.source);
        self.retained.answered(id);
        Some(releasing.ack)
    }

    /// Abandons a consumer's messages after its subscription has ended: they are neither resent nor
    /// acknowledged to JetStream. Their ids stay in use until the client acknowledges them.
    pub fn abandon(&mut self, consumer: u64) {
        let is_its = |source: &Option<DeliveryId>| source.is_some_and(|s| s.consumer == consumer);
        for sent in self.sent.values_mut().filter(|sent| is_its(&sent.source) && !sent.abandoned) {
            sent.abandoned = true;
            sent.ack = Box::default();
            self.abandoned += 1;
        }

        let its =
            DeliveryId { consumer, sequence: 0 }..=DeliveryId { consumer, sequence: u64::MAX };
        if self.waiting_acks.range(its).next().is_some() {
            self.waiting.retain(|(source, _)| !is_its(source));
            self.waiting_acks.retain(|source, _| source.consumer != consumer);
            self.waiting_bytes.set(self.waiting.iter().map(|(_, waiting)| waiting.bytes()).sum());
        }
        self.check_invariants();
    }

    /// Resets the state after a disconnect. Returns the ack subjects of everything to redeliver:
    /// PUBREL packets first, then messages in stream order.
    pub fn give_back(&mut self) -> Vec<Box<[u8]>> {
        let sent = std::mem::take(&mut self.sent)
            .into_values()
            .filter_map(|sent| Some((sent.source?.sequence, sent.ack)));
        let waiting = std::mem::take(&mut self.waiting_acks)
            .into_iter()
            .map(|(source, ack)| (source.sequence, ack));
        let mut open: Vec<_> = sent.chain(waiting).filter(|(_, ack)| !ack.is_empty()).collect();
        open.sort_by_key(|(sequence, _)| *sequence);

        let released =
            std::mem::take(&mut self.releasing).into_values().map(|releasing| releasing.ack);
        let released = released.filter(|ack| !ack.is_empty());
        let all = released.chain(open.into_iter().map(|(_, ack)| ack)).collect();

        let empty = Deliveries { limit: self.limit, strict: self.strict, ..Deliveries::default() };
        *self = empty.within(self.waiting_bytes.account.clone());
        all
    }

    /// Panics if the state is inconsistent; only in debug builds.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) && self.sent.len() + self.waiting.len() < 128 {
            let abandoned = self.sent.values().filter(|sent| sent.abandoned).count();
            assert_eq!(self.abandoned, abandoned);
            let waiting: usize = self.waiting.iter().map(|(_, waiting)| waiting.bytes()).sum();
            let sources = self.waiting.iter().filter(|(source, _)| source.is_some());
            assert_eq!(sources.count(), self.waiting_acks.len());
            assert_eq!(self.waiting_bytes.own, waiting);
            assert!(self.sent.keys().all(|id| self.used.next_free(id.get()) != Some(*id)));
            assert!(self.displaced.len() <= self.sent.len() + self.releasing.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOO: u64 = 100;
    const BAR: u64 = 9_000;

    fn at(consumer: u64, sequence: u64) -> DeliveryId {
        DeliveryId { consumer, sequence }
    }

    fn id(number: u16) -> PacketId {
        PacketId::new(number).unwrap()
    }

    fn waiting(packet: Vec<u8>) -> QueuedPublish {
        QueuedPublish { packet, id_at: 1, expires_at: None, expiry_at: None, retained: None }
    }

    fn sent(offer: Offer) -> PacketId {
        match offer {
            Offer::Send(id) => id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_message_keeps_its_packet_id_over_a_restart() {
        let mut before = Deliveries::new(10, false);
        let first = sent(before.offer(at(FOO, 7), 1, b"ack.1"));
        assert_eq!(sent(before.offer(at(FOO, 7), 2, b"ack.2")), first, "while connected");
        let mut after = Deliveries::new(10, false);
        assert_eq!(sent(after.offer(at(FOO, 7), 2, b"ack.3")), first);
        assert_eq!(after.acked(first).as_deref(), Some(&b"ack.3"[..]));
        assert_eq!(after.acked(first), None);
        assert_ne!(sent(after.offer(at(FOO, 8), 1, b"ack.4")), first, "the next one has another");
    }

    #[test]
    fn ids_in_use_are_passed_over() {
        let mut deliveries = Deliveries::new(u16::MAX, false);
        let one = sent(deliveries.offer(at(FOO, 1), 1, b"a"));
        // Another consumer whose message would have the same id.
        let two = sent(deliveries.offer(at(FOO + 1, 0), 1, b"b"));
        assert_eq!(two.get(), one.get() + 1);
        deliveries.received(one);
        assert_eq!(sent(deliveries.offer(at(FOO + 2, u64::MAX), 1, b"c")).get(), two.get() + 1);
        let last = sent(deliveries.offer(at(0, 65_534), 1, b"d"));
        assert_eq!(last.get(), u16::MAX);
        assert_eq!(sent(deliveries.offer(at(65_534, 0), 1, b"e")).get(), 1, "they go round");
    }

    #[test]
    fn what_a_client_has_no_room_for_goes_out_when_it_answers() {
        let mut deliveries = Deliveries::new(1, false);
        let first = sent(deliveries.offer(at(FOO, 1), 1, b"1"));
        for sequence in [2, 3] {
            assert_eq!(deliveries.offer(at(BAR, sequence), 1, b"x"), Offer::Wait);
            deliveries.wait(at(BAR, sequence), b"x", waiting(vec![sequence as u8, 0, 0]));
        }
        assert_eq!(deliveries.offer(at(BAR, 2), 2, b"y"), Offer::Known);
        let mut out = Vec::new();
        assert!(!deliveries.take_waiting(&mut out, 0) && out.is_empty());
        deliveries.acked(first);
        assert_eq!(deliveries.offer(at(FOO, 9), 1, b"z"), Offer::Wait, "others come first");
        assert!(deliveries.take_waiting(&mut out, 0));
        let [2, high, low] = out[..] else { panic!("{out:?}") };
        let second = id(u16::from_be_bytes([high, low]));
        assert_eq!(deliveries.acked(second).as_deref(), Some(&b"y"[..]));
    }

    #[test]
    fn packets_that_wait_take_bounded_memory() {
        let mut deliveries = Deliveries::new(1, false);
        deliveries.offer(at(FOO, 1), 1, b"1");
        for sequence in 2..100 {
            deliveries.wait(
                at(FOO, sequence),
                b"x",
                waiting(vec![0; MAX_WAITING_BYTES / 16 - WAITING_OVERHEAD_BYTES]),
            );
        }
        assert_eq!(deliveries.waiting.len(), 16);
        assert!(!deliveries.wait_retained(waiting(vec![0; 3])));
        let mut large = Deliveries::new(1, false);
        large.wait(at(FOO, 2), b"x", waiting(vec![0; 2 * MAX_WAITING_BYTES]));
        assert_eq!(large.waiting.len(), 1, "one may be larger than all");
    }

    #[test]
    fn the_connections_of_an_account_share_the_room_for_packets_that_wait() {
        let account = AccountQueues::default();
        let filled = || {
            let mut deliveries = Deliveries::new(1, false).within(account.clone());
            let packet = || waiting(vec![0; ASSURED_WAITING_BYTES / 2 - WAITING_OVERHEAD_BYTES]);
            while deliveries.wait_retained(packet()) {}
            deliveries
        };
        let mut all = [(); 6].map(|()| filled());
        let (most, least) = (MAX_WAITING_BYTES, ASSURED_WAITING_BYTES);
        let bytes = all.each_ref().map(|it| it.waiting_bytes.own);
        assert_eq!(bytes, [most, most, most, most, least, least]);
        all[0].give_back();
        assert_eq!(filled().waiting_bytes.own, most - 2 * least);
        drop(all);
        assert_eq!(account.0.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn exactly_once_goes_through_all_its_steps() {
        let mut deliveries = Deliveries::new(10, false);
        let first = sent(deliveries.offer(at(FOO, 1), 1, b"publish"));
        assert_eq!(deliveries.received(first).as_deref(), Some(&b"publish"[..]));
        assert_eq!(deliveries.offer(at(FOO, 1), 2, b"again"), Offer::Known, "the client has it");
        deliveries.release(first, b"release.1");
        deliveries.release(first, b"release.2");
        assert_eq!(deliveries.completed(first).as_deref(), Some(&b"release.2"[..]));
        assert_eq!(deliveries.completed(first), None);
        assert_eq!(deliveries.received(id(99)), None, "an id that is not in use");
        assert!(deliveries.completed(id(99)).is_some());
    }

    #[test]
    fn in_mqtt_5_a_packet_is_sent_once_and_counts_to_the_end() {
        let mut deliveries = Deliveries::new(1, true);
        let first = sent(deliveries.offer(at(FOO, 1), 1, b"1"));
        assert_eq!(deliveries.offer(at(FOO, 1), 2, b"2"), Offer::Known);
        deliveries.received(first);
        assert_eq!(deliveries.offer(at(FOO, 2), 1, b"3"), Offer::Wait);
        deliveries.completed(first);
        assert!(matches!(deliveries.offer(at(FOO, 2), 1, b"3"), Offer::Send(_)));
    }

    #[test]
    fn ended_subscriptions_make_room_but_keep_their_ids() {
        let mut deliveries = Deliveries::new(1, false);
        let first = sent(deliveries.offer(at(FOO, 1), 1, b"1"));
        deliveries.wait(at(FOO, 2), b"2", waiting(vec![0; 3]));
        deliveries.abandon(FOO);
        let second = sent(deliveries.offer(at(FOO, 1), 1, b"3"));
        assert_ne!(first, second);
        assert_eq!(deliveries.acked(first).as_deref(), Some(&b""[..]), "nobody waits for it");
    }

    #[test]
    fn what_is_open_is_given_back_in_order() {
        let mut deliveries = Deliveries::new(3, false);
        deliveries.offer(at(FOO, 5), 1, b"5");
        deliveries.offer(at(BAR, 2), 1, b"2");
        let third = sent(deliveries.offer(at(FOO, 3), 1, b"3"));
        deliveries.received(third);
        deliveries.release(third, b"release");
        deliveries.wait_retained(waiting(vec![0; 3]));
        deliveries.wait(at(FOO, 6), b"6", waiting(vec![0; 3]));
        let open: Vec<Vec<u8>> = deliveries.give_back().into_iter().map(Vec::from).collect();
        assert_eq!(open, [&b"release"[..], b"2", b"5", b"6"]);
        assert!(deliveries.give_back().is_empty());
    }

    #[test]
    fn retained_messages_have_ids_that_are_free() {
        let mut deliveries = Deliveries::new(2, false);
        assert!((0..3).all(|_| deliveries.wait_retained(waiting(vec![9; 3]))));
        let mut out = Vec::new();
        deliveries.take_waiting(&mut out, 0);
        assert_eq!(out, [9, 0, 1, 9, 0, 2]);
        assert!(deliveries.has_waiting_retained());
        assert_eq!(deliveries.acked(id(1)).as_deref(), Some(&b""[..]));
    }

    /// Queues the messages of the snapshot `FOO` that the client lacks, with their sequences as
    /// first bytes. Returns the packets that fit the window, and the ids to release.
    fn load(deliveries: &mut Deliveries, sequences: &[u8]) -> (Vec<u8>, Vec<PacketId>) {
        for sequence in sequences {
            let message = (FOO, u64::from(*sequence));
            if !deliveries.retained.knows(message) {
                let retained = Some((message, QoS::ExactlyOnce));
                let packet = QueuedPublish { retained, ..waiting(vec![*sequence; 3]) };
                assert!(deliveries.wait_retained(packet));
            }
        }
        let released = deliveries.snapshot_loaded(FOO);
        let mut out = Vec::new();
        deliveries.take_waiting(&mut out, 0);
        (out, released)
    }

    #[test]
    fn the_next_connection_resends_or_releases_what_was_retained() {
        let mut first = Deliveries::new(4, false);
        assert_eq!(sent(first.offer(at(FOO + 1, 1), 1, b"ack")), id(103));
        assert_eq!(load(&mut first, &[1, 2, 3, 9]).0, [1, 0, 102, 2, 0, 104, 3, 0, 105]);
        first.received(id(102));

        // The third message has been replaced meanwhile.
        let mut second = Deliveries::new(4, false);
        second.retained = Tracker::resume(first.retained.progress().unwrap());
        assert_eq!(load(&mut second, &[1, 2, 9]), (vec![2, 0, 104, 9, 0, 110], vec![id(105)]));
        second.received(id(104));
        second.release(id(110), b"stored");
        assert!(second.retained.take_finished().is_empty());
        second.completed(id(105));
        assert_eq!(second.retained.take_finished(), [FOO]);
        assert_eq!(second.retained.progress(), None);
    }

    #[test]
    fn the_time_in_the_queue_counts_against_the_expiry_interval() {
        let mut deliveries = Deliveries::new(1, true);
        for (sequence, expires_at) in [(1, Some(1_000)), (2, Some(7_500))] {
            let packet = QueuedPublish { expires_at, expiry_at: Some(3), ..waiting(vec![9; 7]) };
            deliveries.wait(at(FOO, sequence), b"ack", packet);
        }
        let mut out = Vec::new();
        deliveries.take_waiting(&mut out, 1_000);
        assert_eq!((&out[3..], deliveries.take_expired().len()), (&[0, 0, 0, 7][..], 1));
    }

    #[test]
    fn a_message_whose_pubrel_is_stored_gets_no_second_id_on_the_next_connection() {
        let source = at(FOO, 1);
        for earlier in ["nothing", "sent", "queued"] {
            let mut deliveries = Deliveries::new(10, false);
            match earlier {
                "sent" => _ = deliveries.offer(source, 2, b"ack"),
                "queued" => deliveries.wait(source, b"ack", waiting(vec![0; 3])),
                _ => {}
            }
            deliveries.was_received(id(source.first_id()), source);
            assert_eq!(deliveries.offer(source, 3, b"ack"), Offer::Known, "{earlier}");
            assert!(!deliveries.take_waiting(&mut Vec::new(), 0), "{earlier}");
        }
    }

    /// A client reserved nearly all ids, and a shard scanned them for each delivery.
    #[test]
    fn unsolicited_pubrecs_reserve_no_more_than_a_window() {
        let mut deliveries = Deliveries::new(10, false);
        assert!((1..1_000).all(|number| deliveries.received(id(number)).is_none()));
        let source = at(0, 0);
        for attempt in 1..=2 {
            assert_eq!(deliveries.offer(source, attempt, b"ack"), Offer::Send(id(11)));
        }

        assert!(deliveries.received(id(11)).is_some());
        assert_eq!(deliveries.offer(source, 3, b"ack"), Offer::Known);
        deliveries.completed(id(11));
        assert!(deliveries.displaced.is_empty());
        assert_eq!(deliveries.used.next_free(1), Some(id(11)));
    }
}
