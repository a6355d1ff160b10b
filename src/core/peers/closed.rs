//! Closed connections, as `/connz` shows them.
//!
//! A [`ClosedClient`] holds only copies of the fields that monitoring shows, so that permissions,
//! subscriptions and queues are freed when the connection ends. [`ClosedClients`] is bounded in
//! number (`max_closed_clients`) and in bytes, because clients control the size of names, tokens
//! and subscriptions.

use crate::peers::client::{ClientShared, Details};
use crate::peers::token::UserToken;
use crate::shares::plain_name;
use crate::subscription::Subscription;
use ::sublist::Subscription as _;
use nats_base::closed::ClosedState;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

/// The memory limit for all closed connections together. It is enough for 10,000 connections that
/// each have a 2 KiB token and some subscriptions.
const MAX_BYTES: usize = 32 * 1024 * 1024;

/// A connection that has ended.
#[derive(Clone, Debug)]
pub struct ClosedClient {
    /// The connection's id.
    pub cid: u64,
    /// The connection's `kind`, as monitoring shows it.
    pub kind: &'static str,
    /// The connection's client type, as monitoring shows it.
    pub client_type: &'static str,
    /// The client's address.
    pub peer: SocketAddr,
    /// When the connection was accepted.
    pub start: SystemTime,
    /// When the connection ended.
    pub stop: SystemTime,
    /// When the last message went either way.
    pub last_activity: SystemTime,
    /// The reason why the connection was closed.
    pub reason: ClosedState,
    /// The last round-trip time, zero if none was measured.
    pub rtt: Duration,
    /// Messages and bytes received.
    pub received: (i64, i64),
    /// Messages and bytes delivered.
    pub delivered: (i64, i64),
    /// Bytes of output that were still pending.
    pub pending_bytes: usize,
    /// How often a publisher was stalled because of this connection.
    pub stalls: i64,
    /// The connection's CONNECT details and identity.
    pub details: Details,
    /// The TLS version, the cipher suite, and whether the handshake came first, if the connection
    /// used TLS.
    pub tls: Option<(&'static str, String, bool)>,
    /// The key of the trusted proxy that vouched for the connection.
    pub proxy_key: Option<Box<str>>,
    /// The number of subscriptions that the connection had.
    pub subscription_count: usize,
    /// The connection's subscriptions, until their memory is needed for later connections.
    subscriptions: Arc<ClosedSubscriptions>,
}

impl ClosedClient {
    /// Takes a snapshot of a connection that is closing.
    pub fn new(
        client: &ClientShared,
        reason: ClosedState,
        subscriptions: &[Arc<Subscription>],
    ) -> ClosedClient {
        ClosedClient {
            cid: client.cid,
            kind: client.kind_name(),
            client_type: client.client_type(),
            peer: client.peer(),
            start: client.start,
            stop: SystemTime::now(),
            last_activity: client.last_activity(),
            reason,
            rtt: client.rtt(),
            received: (
                client.in_messages.load(Ordering::Relaxed),
                client.in_bytes.load(Ordering::Relaxed),
            ),
            delivered: client.egress.delivered(),
            pending_bytes: client.egress.pending_bytes(),
            stalls: client.egress.stalls(),
            details: client.details(),
            tls: client.tls().map(|tls| (tls.version, tls.cipher_suite.clone(), tls.first)),
            proxy_key: client.proxy_key().map(Into::into),
            subscription_count: subscriptions.len(),
            subscriptions: Arc::new(ClosedSubscriptions::new(
                subscriptions.iter().map(|s| ShownSubscription::of(s)),
            )),
        }
    }

    /// The connection's subscriptions, in no order.
    pub fn subscriptions(&self) -> impl Iterator<Item = ShownSubscription<'_>> {
        self.subscriptions.iter()
    }

    /// Returns the entry's memory use, excluding its subscriptions.
    fn own_bytes(&self) -> usize {
        let d = &self.details;
        let texts: [&str; 6] = [&d.name, &d.lang, &d.version, &d.user, &d.account, &d.mqtt_client];
        size_of::<ClosedClient>()
            + texts.map(str::len).iter().sum::<usize>()
            + d.token.as_deref().map_or(0, UserToken::bytes)
    }
}

/// The fields of a subscription that monitoring shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShownSubscription<'a> {
    /// The subject.
    pub subject: &'a [u8],
    /// The queue group, empty for none.
    pub queue: &'a [u8],
    /// The client's id of the subscription.
    pub sid: &'a [u8],
    /// Messages delivered.
    pub delivered: i64,
    /// The auto-unsubscribe limit, or zero.
    pub max: i64,
}

impl<'a> ShownSubscription<'a> {
    /// Returns the fields of a subscription that monitoring shows.
    pub fn of(subscription: &'a Subscription) -> ShownSubscription<'a> {
        ShownSubscription {
            subject: subscription.subject(),
            queue: plain_name(subscription.queue().unwrap_or_default()),
            sid: subscription.sid(),
            delivered: subscription.delivered(),
            max: subscription.max(),
        }
    }
}

/// The subscriptions of a closed connection, packed into two allocations.
#[derive(Debug, Default)]
struct ClosedSubscriptions {
    /// The subject, queue group and id of each subscription, concatenated.
    texts: Box<[u8]>,
    entries: Box<[PackedClient]>,
}

/// One subscription of a closed connection: the lengths of its three strings in `texts`, and its
/// counters.
#[derive(Debug)]
struct PackedClient {
    subject: u32,
    queue: u32,
    sid: u32,
    delivered: i64,
    max: i64,
}

impl ClosedSubscriptions {
    fn new<'a>(shown: impl Iterator<Item = ShownSubscription<'a>> + Clone) -> ClosedSubscriptions {
        let bytes = shown.clone().map(|s| s.subject.len() + s.queue.len() + s.sid.len()).sum();
        let mut texts = Vec::with_capacity(bytes);
        let mut put = |text: &[u8]| {
            texts.extend_from_slice(text);
            // Each text comes from one protocol line, so its length fits.
            text.len() as u32
        };
        let entries = shown.map(|s| PackedClient {
            subject: put(s.subject),
            queue: put(s.queue),
            sid: put(s.sid),
            delivered: s.delivered,
            max: s.max,
        });
        let entries = entries.collect();
        ClosedSubscriptions { texts: texts.into_boxed_slice(), entries }
    }

    fn iter(&self) -> impl Iterator<Item = ShownSubscription<'_>> {
        let mut rest = &*self.texts;
        self.entries.iter().map(move |entry| {
            let mut take = |len: u32| {
                let (text, behind) = rest.split_at(len as usize);
                rest = behind;
                text
            };
            ShownSubscription {
                subject: take(entry.subject),
                queue: take(entry.queue),
                sid: take(entry.sid),
                delivered: entry.delivered,
                max: entry.max,
            }
        })
    }

    fn bytes(&self) -> usize {
        self.texts.len() + size_of_val(&*self.entries)
    }
}

/// The last closed connections, oldest first.
///
/// Invariants: `bytes` is the memory use of the entries; the first `without_subscriptions` entries
/// have dropped their subscriptions.
pub struct ClosedClients {
    entries: VecDeque<Arc<ClosedClient>>,
    capacity: usize,
    max_bytes: usize,
    bytes: usize,
    without_subscriptions: usize,
}

impl ClosedClients {
    /// Creates a list with room for at most `capacity` connections (`max_closed_clients`).
    pub fn new(capacity: usize) -> ClosedClients {
        ClosedClients {
            entries: VecDeque::new(),
            capacity,
            max_bytes: MAX_BYTES,
            bytes: 0,
            without_subscriptions: 0,
        }
    }

    /// Adds a connection. To make room, the subscription lists of older entries are dropped, oldest
    /// first. Whole entries are dropped only when no subscription lists are left.
    pub fn push(&mut self, client: ClosedClient) {
        if self.capacity == 0 {
            return;
        }
        if self.entries.len() == self.capacity {
            self.forget_oldest();
        }
        self.bytes += client.own_bytes() + client.subscriptions.bytes();
        self.entries.push_back(Arc::new(client));
        while self.bytes > self.max_bytes {
            match self.entries.get_mut(self.without_subscriptions) {
                Some(entry) => {
                    self.bytes -= entry.subscriptions.bytes();
                    if entry.subscriptions.bytes() > 0 {
                        Arc::make_mut(entry).subscriptions = Arc::default();
                    }
                    self.without_subscriptions += 1;
                }
                None => self.forget_oldest(),
            }
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.entries.pop_front() {
            self.bytes -= oldest.own_bytes() + oldest.subscriptions.bytes();
            self.without_subscriptions = self.without_subscriptions.saturating_sub(1);
        }
    }

    /// The kept connections, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<ClosedClient>> {
        self.entries.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(cid: u64, subscriptions: usize) -> ClosedClient {
        let subject = format!("subject.of.{cid}");
        let shown = ShownSubscription {
            subject: subject.as_bytes(),
            queue: b"q",
            sid: b"17",
            delivered: 3,
            max: 5,
        };
        ClosedClient {
            cid,
            kind: "Client",
            client_type: "nats",
            peer: SocketAddr::from(([127, 0, 0, 1], 1)),
            start: SystemTime::UNIX_EPOCH,
            stop: SystemTime::UNIX_EPOCH,
            last_activity: SystemTime::UNIX_EPOCH,
            reason: ClosedState::ClientClosed,
            rtt: Duration::ZERO,
            received: (0, 0),
            delivered: (0, 0),
            pending_bytes: 0,
            stalls: 0,
            details: Details { name: "n".repeat(100).into(), ..Details::default() },
            tls: None,
            proxy_key: None,
            subscription_count: subscriptions,
            subscriptions: Arc::new(ClosedSubscriptions::new(std::iter::repeat_n(
                shown,
                subscriptions,
            ))),
        }
    }

    fn check(clients: &ClosedClients) {
        let bytes = clients.iter().map(|c| c.own_bytes() + c.subscriptions.bytes()).sum::<usize>();
        assert_eq!(clients.bytes, bytes);
        assert!(bytes <= clients.max_bytes && clients.entries.len() <= clients.capacity);
        let mut first = clients.iter().take(clients.without_subscriptions);
        assert!(first.all(|c| c.subscriptions.entries.is_empty()));
    }

    fn ids(clients: &ClosedClients) -> Vec<u64> {
        clients.iter().map(|c| c.cid).collect()
    }

    #[test]
    fn the_oldest_connections_are_forgotten_first() {
        let mut clients = ClosedClients::new(3);
        for cid in 0..5 {
            clients.push(client(cid, 1));
            check(&clients);
        }
        assert_eq!(ids(&clients), [2, 3, 4]);
        let mut none = ClosedClients::new(0);
        none.push(client(1, 1));
        assert_eq!(ids(&none), [0; 0]);
    }

    #[test]
    fn packed_subscriptions_are_read_back_unchanged() {
        let client = client(7, 2);
        let expected = ShownSubscription {
            subject: b"subject.of.7",
            queue: b"q",
            sid: b"17",
            delivered: 3,
            max: 5,
        };
        assert_eq!(client.subscriptions().collect::<Vec<_>>(), [expected; 2]);
    }

    #[test]
    fn memory_is_bounded_and_old_subscriptions_are_dropped_before_connections() {
        let mut clients = ClosedClients::new(1_000);
        clients.max_bytes = 100_000;
        for cid in 0..50 {
            clients.push(client(cid, 500));
            check(&clients);
        }
        assert_eq!(ids(&clients), (0..50).collect::<Vec<_>>(), "all are still shown");
        let listed = |c: &&Arc<ClosedClient>| c.subscriptions().next().is_some();
        let last = clients.iter().rev().take_while(listed).count();
        assert!(last >= 2, "the last ones have their subscriptions");
        assert_eq!(clients.iter().filter(listed).count(), last);
        assert!(clients.iter().all(|c| c.subscription_count == 500));
        // Add a connection that exceeds the limit by itself, and then more connections than fit
        // into the byte limit.
        clients.push(client(50, 10_000));
        check(&clients);
        for cid in 51..1_000 {
            clients.push(client(cid, 0));
            check(&clients);
        }
        let kept = ids(&clients);
        assert!(kept.len() > 100 && kept.last() == Some(&999), "{kept:?}");
    }
}
