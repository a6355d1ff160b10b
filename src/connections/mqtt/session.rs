//! The session state that an MQTT connection shares with the threads that deliver to it.

use super::connection::ClientProfile;
use super::deliveries::{AccountQueues, Deliveries};
use super::names::IdHash;
use crate::reactors::Reactors;
use nats_core::peers::ClientShared;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use parser::mqtt::Version;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

/// Size limit for live messages held back for a new subscription. Beyond this limit, live messages
/// overtake the subscription's retained messages.
const MAX_HELD_BYTES: usize = 1024 * 1024;

/// Live messages held back until the retained messages of new subscriptions are sent.
#[derive(Default)]
struct HeldMessages {
    packets: Vec<u8>,
    /// The subjects of held messages that have the retain flag. The stored retained copy of such a
    /// message must not be sent in addition.
    retained: BTreeSet<Box<[u8]>>,
}

/// The requests that JetStream has to confirm, by number. A request may get several replies, from
/// the streams on both sides of a leafnode, and the client may have used its packet id again by
/// then.
#[derive(Default)]
struct Requests {
    last: u32,
    unconfirmed: BTreeSet<u32>,
}

/// A connected client's session.
pub(crate) struct Session {
    /// The connection.
    pub client: Arc<ClientShared>,
    /// The reactors, which pass messages to the connection.
    pub reactors: Arc<Reactors>,
    /// The client's protocol version.
    pub version: Version,
    /// The hash of the client id.
    pub hash: IdHash,
    /// The largest packet that the client accepts.
    pub max_packet_bytes: usize,
    /// The session outlasts the connection.
    is_resumable: bool,
    /// The maximum number of unacknowledged packets that the client accepts.
    limit: AtomicU16,
    /// The unacknowledged packets. Allocated on first use: most sessions are idle or use QoS 0.
    deliveries: Mutex<Option<Box<Deliveries>>>,
    /// The bytes that the account's connections have queued while their windows are full.
    queues: AccountQueues,
    /// Packets for new subscriptions whose retained messages are not sent yet.
    held: Mutex<Option<Box<HeldMessages>>>,
    requests: Mutex<Requests>,
    /// The packet ids of retained messages, each of which needs two confirmations.
    doubly: Mutex<Vec<u16>>,
}

impl Session {
    /// Creates the session of a client that accepts `limit` unacknowledged packets.
    pub(super) fn new(
        client: Arc<ClientShared>,
        reactors: Arc<Reactors>,
        peer: &ClientProfile,
        limit: u16,
        queues: AccountQueues,
    ) -> Arc<Session> {
        Arc::new(Session {
            client,
            reactors,
            version: peer.version,
            hash: peer.hash,
            max_packet_bytes: peer.max_packet_bytes,
            is_resumable: !peer.ends,
            limit: AtomicU16::new(limit),
            deliveries: Mutex::new(None),
            queues,
            held: Mutex::new(None),
            requests: Mutex::default(),
            doubly: Mutex::default(),
        })
    }

    /// Locks and returns the unacknowledged packets.
    pub(crate) fn deliveries(&self) -> MappedMutexGuard<'_, Deliveries> {
        let new = || {
            let limit = self.limit.load(Ordering::Relaxed);
            let deliveries = Deliveries::new(limit, self.version == Version::V5);
            Box::new(deliveries.resumable(self.is_resumable).within(self.queues.clone()))
        };
        MutexGuard::map(self.deliveries.lock(), |deliveries| {
            &mut **deliveries.get_or_insert_with(new)
        })
    }

    /// Whether the client sees Response Topics, and its user has `allow_responses`.
    #[inline]
    pub(super) fn tracks_replies(&self) -> bool {
        self.version == Version::V5 && self.client.traits().tracks_replies()
    }

    /// Whether a packet that needs an acknowledgement was ever sent.
    pub(crate) fn has_deliveries(&self) -> bool {
        self.deliveries.lock().is_some()
    }

    /// Returns whether so many packets wait for their ids to be stored that consumers should pause.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.is_resumable && self.deliveries.lock().as_ref().is_some_and(|it| it.is_backed_up())
    }

    /// Whether a message would have to wait for room in the window.
    pub(crate) fn is_full(&self) -> bool {
        self.deliveries.lock().as_ref().is_some_and(|it| !it.has_room())
    }

    /// Whether a retained message is queued.
    pub(crate) fn has_waiting_retained(&self) -> bool {
        self.deliveries.lock().as_ref().is_some_and(|it| it.has_waiting_retained())
    }

    /// Changes the limit of unacknowledged packets.
    pub(crate) fn set_limit(&self, limit: u16) {
        self.limit.store(limit, Ordering::Relaxed);
        if let Some(deliveries) = self.deliveries.lock().as_mut() {
            deliveries.set_limit(limit);
        }
    }

    /// Starts holding back live messages for new subscriptions.
    pub(crate) fn hold(&self) {
        self.held.lock().get_or_insert_default();
    }

    /// Holds a packet back and returns `true`, unless holding has ended or the buffer is full.
    /// `retained` is the message's subject if it is also retained.
    pub(crate) fn held(&self, retained: Option<&[u8]>, put: impl FnOnce(&mut Vec<u8>)) -> bool {
        match &mut *self.held.lock() {
            Some(held) if held.packets.len() < MAX_HELD_BYTES => {
                let before = held.packets.len();
                put(&mut held.packets);
                // Record the subject only if the packet was added. A packet that is too large for
                // the client adds no bytes, so `MAX_HELD_BYTES` would not limit such subjects.
                if held.packets.len() > before {
                    held.retained.extend(retained.map(Box::<[u8]>::from));
                }
                true
            }
            _ => false,
        }
    }

    /// Returns whether the retained message of the subject, or a newer retained message, is held
    /// back.
    pub(crate) fn holds_retained(&self, subject: &[u8]) -> bool {
        let held = self.held.lock();
        held.as_ref().is_some_and(|held| held.retained.contains(subject))
    }

    /// Appends the held packets. The caller must hand the packets over and call this function again
    /// until it returns `false`, which ends the holding.
    pub(crate) fn take_held(&self, out: &mut Vec<u8>) -> bool {
        let mut held = self.held.lock();
        let Some(waiting) = held.as_mut().filter(|held| !held.packets.is_empty()) else {
            *held = None;
            return false;
        };
        out.append(&mut waiting.packets);
        true
    }

    /// Records a request that JetStream has to confirm, and returns its number.
    pub(crate) fn begin_request(&self) -> u32 {
        let mut requests = self.requests.lock();
        let number = requests.last.wrapping_add(1);
        requests.last = number;
        requests.unconfirmed.insert(number);
        number
    }

    /// Records a reply to the request of this number. Returns whether this is the first reply.
    pub(crate) fn confirm(&self, number: u32) -> bool {
        self.requests.lock().unconfirmed.remove(&number)
    }

    /// Returns the number of the oldest request that is not confirmed.
    pub(crate) fn oldest_unconfirmed(&self) -> Option<u32> {
        let requests = self.requests.lock();
        // Numbers above `last` were assigned before the counter wrapped around.
        let mut older = requests.unconfirmed.range(requests.last.wrapping_add(1)..);
        older.next().or(requests.unconfirmed.first()).copied()
    }

    /// Records that this packet is stored twice and may be acknowledged only after both
    /// confirmations.
    pub(crate) fn await_both(&self, id: u16) {
        self.doubly.lock().push(id);
    }

    /// Counts one of the two confirmations of a packet. Returns `true` for the second, and for a
    /// packet that needs only one.
    pub(crate) fn confirm_one_of_two(&self, id: u16) -> bool {
        let mut doubly = self.doubly.lock();
        match doubly.iter().position(|other| *other == id) {
            Some(at) => {
                doubly.swap_remove(at);
                false
            }
            None => true,
        }
    }
}

/// The sessions of one account's clients that publish with QoS 1 or 2, by connection id, for
/// routing JetStream's responses.
#[derive(Default)]
pub(crate) struct Publishers(RwLock<HashMap<u64, Arc<Session>, ahash::RandomState>>);

impl Publishers {
    /// The session of that connection.
    pub(crate) fn get(&self, cid: u64) -> Option<Arc<Session>> {
        self.0.read().get(&cid).cloned()
    }

    /// Registers the session of a publishing client.
    pub(crate) fn add(&self, session: &Arc<Session>) {
        self.0.write().insert(session.client.cid, session.clone());
    }

    /// Removes the session of a closed connection.
    pub(crate) fn remove(&self, cid: u64) {
        self.0.write().remove(&cid);
    }
}
