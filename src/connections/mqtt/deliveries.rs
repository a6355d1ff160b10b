//! What a session has sent and its client has not acknowledged yet (spec 09 §21).
//!
//! An engine without sockets: JetStream's thread offers messages, the connection's reactor tells what the
//! client has answered. It lasts as long as the connection. What is open then is given back to JetStream,
//! which delivers it again when the client is back; nothing has to be kept for sessions without a client.
//!
//! The packet id of a message follows from its place in the stream. So a message that is sent again after a
//! restart, or on another server of this kind, has the id with which the client knows it, and a client that
//! has taken a message with QoS 2 already recognises it.
//!
//! Invariants: an id stands for one packet at a time; what waits because the client has enough unanswered
//! packets goes out in order, as soon as it answers.

use parser::mqtt::PacketId;
use std::collections::{BTreeMap, VecDeque};

/// Packets that wait for room may take this much. Beyond it a message is not taken, and JetStream delivers
/// it again after `ack_wait`.
const MAX_WAITING_BYTES: usize = 1024 * 1024;

/// A message as JetStream delivers it: which consumer, and the sequence in the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// A hash of the consumer's name.
    pub consumer: u64,
    /// The stream sequence.
    pub sequence: u64,
}

impl Source {
    /// The packet id that the message has unless that one is taken.
    fn first_id(self) -> u16 {
        let place = self.consumer.wrapping_add(self.sequence) % u64::from(u16::MAX);
        // Below 65,535, so that the next number is an id.
        u16::try_from(place).unwrap_or(0) + 1
    }
}

/// A PUBLISH that the client has not answered.
struct Sent {
    /// Retained messages come from no consumer.
    source: Option<Source>,
    /// Where JetStream wants its acknowledgement; empty if it wants none.
    ack: Box<[u8]>,
    /// Its subscription has ended.
    abandoned: bool,
}

/// A message with QoS 2 that the client has taken, until it has forgotten the packet id.
#[derive(Default)]
struct Releasing {
    source: Option<Source>,
    /// Where the PUBREL is acknowledged, once JetStream has delivered that.
    ack: Box<[u8]>,
}

/// A whole PUBLISH packet that waits for room.
struct Waiting {
    source: Source,
    ack: Box<[u8]>,
    packet: Vec<u8>,
    /// Where the packet id stands in it.
    id_at: usize,
}

/// What is to be done with an offered message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// It goes out with this id.
    Send(PacketId),
    /// The client has to answer first: the packet is to be given to [`Deliveries::wait`].
    Wait,
    /// The client has it, or it waits already.
    Known,
}

/// See the module.
#[derive(Default)]
pub struct Deliveries {
    sent: BTreeMap<PacketId, Sent>,
    /// Those of them whose subscription has ended.
    abandoned: usize,
    releasing: BTreeMap<PacketId, Releasing>,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// Unanswered packets that the client takes.
    limit: usize,
    /// MQTT 5: a packet counts until the last answer, and is sent once a connection.
    strict: bool,
    /// Packets that had to wait are on their way to the socket: later ones must not overtake them.
    catching_up: bool,
    last_own: u16,
}

impl Deliveries {
    /// Nothing is on its way. The client takes `limit` unanswered packets; `strict` says that it speaks
    /// MQTT 5.
    pub fn new(limit: u16, strict: bool) -> Deliveries {
        Deliveries { limit: usize::from(limit).max(1), strict, ..Deliveries::default() }
    }

    /// The configured limit has changed.
    pub fn set_limit(&mut self, limit: u16) {
        self.limit = usize::from(limit).max(1);
    }

    /// Whether the client has to answer before it gets more.
    fn is_full(&self) -> bool {
        let open = if self.strict {
            self.sent.len() + self.releasing.len()
        } else {
            self.sent.len() - self.abandoned
        };
        open >= self.limit
    }

    fn is_free(&self, id: PacketId) -> bool {
        !self.sent.contains_key(&id) && !self.releasing.contains_key(&id)
    }

    /// The first free id from `first` on.
    fn free_id(&self, first: u16) -> Option<PacketId> {
        let ids = (first.max(1)..=u16::MAX).chain(1..first.max(1));
        ids.filter_map(PacketId::new).find(|id| self.is_free(*id))
    }

    /// JetStream delivers a message for the `deliveries`th time, and wants its acknowledgement at `ack`.
    pub fn offer(&mut self, source: Source, deliveries: u64, ack: &[u8]) -> Offer {
        if deliveries > 1 {
            let known = self.sent.iter_mut().find(|(_, sent)| sent.source == Some(source));
            if let Some((id, sent)) = known {
                sent.ack = ack.into();
                return if self.strict { Offer::Known } else { Offer::Send(*id) };
            }
            if let Some(waiting) = self.waiting.iter_mut().find(|w| w.source == source) {
                waiting.ack = ack.into();
                return Offer::Known;
            }
            if self.releasing.values().any(|releasing| releasing.source == Some(source)) {
                return Offer::Known;
            }
        }
        if self.is_full() || !self.waiting.is_empty() || self.catching_up {
            return Offer::Wait;
        }
        match self.free_id(source.first_id()) {
            Some(id) => {
                self.send(id, source, ack.into());
                Offer::Send(id)
            }
            None => Offer::Wait,
        }
    }

    fn send(&mut self, id: PacketId, source: Source, ack: Box<[u8]>) {
        self.sent.insert(id, Sent { source: Some(source), ack, abandoned: false });
        self.check_invariants();
    }

    /// Keeps a packet for which [`Offer::Wait`] was the answer. `id_at` is where its id is to be written.
    pub fn wait(&mut self, source: Source, ack: &[u8], packet: Vec<u8>, id_at: usize) {
        if self.waiting_bytes + packet.len() > MAX_WAITING_BYTES && !self.waiting.is_empty() {
            return;
        }
        self.waiting_bytes += packet.len();
        self.waiting.push_back(Waiting { source, ack: ack.into(), packet, id_at });
        self.check_invariants();
    }

    /// Appends the packets that the client has room for by now. To be called again when these were handed
    /// over, until it returns `false`: others wait behind them for so long.
    pub fn take_waiting(&mut self, out: &mut Vec<u8>) -> bool {
        let before = out.len();
        while !self.is_full()
            && let Some(first) = self.waiting.front()
            && let Some(id) = self.free_id(first.source.first_id())
            && let Some(Waiting { source, ack, mut packet, id_at }) = self.waiting.pop_front()
        {
            self.waiting_bytes -= packet.len();
            if let Some(place) = packet.get_mut(id_at..id_at + 2) {
                place.copy_from_slice(&id.get().to_be_bytes());
            }
            out.extend_from_slice(&packet);
            self.send(id, source, ack);
        }
        if self.waiting.is_empty() {
            self.waiting = VecDeque::new();
        }
        self.catching_up = out.len() > before;
        self.catching_up
    }

    /// An id for a retained message, which comes from no consumer; `None` if the client has to answer
    /// first.
    pub fn send_own(&mut self) -> Option<PacketId> {
        if self.is_full() {
            return None;
        }
        let id = self.free_id(self.last_own.wrapping_add(1))?;
        self.last_own = id.get();
        self.sent.insert(id, Sent { source: None, ack: Box::default(), abandoned: false });
        self.check_invariants();
        Some(id)
    }

    /// The client has answered a PUBLISH with PUBACK, or refused it. Where JetStream wants to know it, if
    /// it does; `None` for an id that is not in use.
    pub fn acked(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        let sent = self.sent.remove(&id)?;
        self.abandoned -= usize::from(sent.abandoned);
        self.check_invariants();
        Some(sent.ack)
    }

    /// The client has taken a message with QoS 2. Where JetStream wants to know it; `None` for an id that
    /// is not in use.
    pub fn received(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        let sent = self.sent.remove(&id);
        self.abandoned -= usize::from(sent.as_ref().is_some_and(|sent| sent.abandoned));
        let (source, ack) = sent.map_or((None, None), |sent| (sent.source, Some(sent.ack)));
        self.releasing.entry(id).or_default().source = source;
        self.check_invariants();
        ack
    }

    /// JetStream delivers the PUBREL of a packet, which is to be sent.
    pub fn release(&mut self, id: PacketId, ack: &[u8]) {
        self.releasing.entry(id).or_default().ack = ack.into();
        self.check_invariants();
    }

    /// The client has forgotten a packet id. Where JetStream wants to know it; `None` for an id that is not
    /// being released.
    pub fn completed(&mut self, id: PacketId) -> Option<Box<[u8]>> {
        Some(self.releasing.remove(&id)?.ack)
    }

    /// A subscription has ended: its messages do not come again, and nobody waits for their
    /// acknowledgements. Their ids stay in use until the client answers.
    pub fn abandon(&mut self, consumer: u64) {
        let is_its = |source: &Option<Source>| source.is_some_and(|s| s.consumer == consumer);
        for sent in self.sent.values_mut().filter(|sent| is_its(&sent.source) && !sent.abandoned) {
            sent.abandoned = true;
            sent.ack = Box::default();
            self.abandoned += 1;
        }
        self.waiting.retain(|waiting| waiting.source.consumer != consumer);
        self.waiting_bytes = self.waiting.iter().map(|waiting| waiting.packet.len()).sum();
        self.check_invariants();
    }

    /// The client has gone: the acknowledgement subjects of everything that it is to get again, in the
    /// order of the stream.
    pub fn give_back(&mut self) -> Vec<Box<[u8]>> {
        let sent = std::mem::take(&mut self.sent)
            .into_values()
            .filter_map(|sent| Some((sent.source?.sequence, sent.ack)));
        let waiting = self.waiting.drain(..).map(|waiting| (waiting.source.sequence, waiting.ack));
        let mut open: Vec<_> = sent.chain(waiting).filter(|(_, ack)| !ack.is_empty()).collect();
        open.sort_by_key(|(sequence, _)| *sequence);
        let released =
            std::mem::take(&mut self.releasing).into_values().map(|releasing| releasing.ack);
        let released = released.filter(|ack| !ack.is_empty());
        let all = released.chain(open.into_iter().map(|(_, ack)| ack)).collect();
        *self = Deliveries { limit: self.limit, strict: self.strict, ..Deliveries::default() };
        all
    }

    /// Panics if the state makes no sense; only in debug builds.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) && self.sent.len() < 64 {
            let abandoned = self.sent.values().filter(|sent| sent.abandoned).count();
            assert_eq!(self.abandoned, abandoned);
            let waiting: usize = self.waiting.iter().map(|waiting| waiting.packet.len()).sum();
            assert_eq!(self.waiting_bytes, waiting);
            assert!(self.sent.keys().all(|id| !self.releasing.contains_key(id)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOO: u64 = 100;
    const BAR: u64 = 9_000;

    fn at(consumer: u64, sequence: u64) -> Source {
        Source { consumer, sequence }
    }

    fn id(number: u16) -> PacketId {
        PacketId::new(number).unwrap()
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
            deliveries.wait(at(BAR, sequence), b"x", vec![sequence as u8, 0, 0], 1);
        }
        assert_eq!(deliveries.offer(at(BAR, 2), 2, b"y"), Offer::Known);
        let mut out = Vec::new();
        assert!(!deliveries.take_waiting(&mut out) && out.is_empty());
        deliveries.acked(first);
        assert_eq!(deliveries.offer(at(FOO, 9), 1, b"z"), Offer::Wait, "others come first");
        assert!(deliveries.take_waiting(&mut out));
        let [2, high, low] = out[..] else { panic!("{out:?}") };
        let second = id(u16::from_be_bytes([high, low]));
        assert_eq!(deliveries.acked(second).as_deref(), Some(&b"y"[..]));
    }

    #[test]
    fn packets_that_wait_take_bounded_memory() {
        let mut deliveries = Deliveries::new(1, false);
        deliveries.offer(at(FOO, 1), 1, b"1");
        for sequence in 2..100 {
            deliveries.wait(at(FOO, sequence), b"x", vec![0; 64 * 1024], 0);
        }
        assert_eq!(deliveries.waiting.len(), 16);
        let mut large = Deliveries::new(1, false);
        large.wait(at(FOO, 2), b"x", vec![0; 2 * MAX_WAITING_BYTES], 0);
        assert_eq!(large.waiting.len(), 1, "one may be larger than all");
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
        deliveries.wait(at(FOO, 2), b"2", vec![0; 3], 1);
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
        deliveries.send_own();
        deliveries.wait(at(FOO, 6), b"6", vec![0; 3], 1);
        let open: Vec<Vec<u8>> = deliveries.give_back().into_iter().map(Vec::from).collect();
        assert_eq!(open, [&b"release"[..], b"2", b"5", b"6"]);
        assert!(deliveries.give_back().is_empty());
    }

    #[test]
    fn retained_messages_have_ids_that_are_free() {
        let mut deliveries = Deliveries::new(2, false);
        let first = deliveries.send_own().unwrap();
        let second = deliveries.send_own().unwrap();
        assert_ne!(first, second);
        assert_eq!(deliveries.send_own(), None);
        assert_eq!(deliveries.acked(first).as_deref(), Some(&b""[..]));
    }
}
