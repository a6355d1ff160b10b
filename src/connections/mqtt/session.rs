//! What the threads that deliver to a client of MQTT share with its connection.

use super::deliveries::Deliveries;
use super::names::IdHash;
use crate::connections::reactors::Reactors;
use crate::core::peers::ClientShared;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use parser::mqtt::Version;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

/// Messages that are held back for a new subscription take at most this much; beyond it they overtake its
/// retained messages.
const MAX_HELD_BYTES: usize = 1024 * 1024;

/// What is held back for new subscriptions.
#[derive(Default)]
struct Held {
    packets: Vec<u8>,
    /// Subjects of messages among them that are retained as well: they must not come twice.
    retained: Vec<Box<[u8]>>,
}

/// A connected client's session.
pub struct Session {
    /// The connection.
    pub client: Arc<ClientShared>,
    /// For messages to the connection on its reactor.
    pub reactors: Arc<Reactors>,
    /// What it speaks.
    pub version: Version,
    /// What its client id is known by.
    pub hash: IdHash,
    /// The longest packet that it takes.
    pub max_packet_bytes: usize,
    /// Unanswered packets that it takes.
    limit: AtomicU16,
    /// What it has not acknowledged. Made on first use: most sessions are idle or use QoS 0.
    deliveries: Mutex<Option<Box<Deliveries>>>,
    /// Packets for new subscriptions whose retained messages are not sent yet.
    held: Mutex<Option<Box<Held>>>,
    /// Messages of the client that JetStream has not confirmed; see [`Session::sent`].
    sent: AtomicU32,
    confirmed: AtomicU32,
    /// Retained messages with QoS 1, each of which takes two confirmations.
    doubly: Mutex<Vec<u16>>,
}

impl Session {
    /// The session of a client that takes packets up to that length, and `limit` unanswered ones.
    pub fn new(
        client: Arc<ClientShared>,
        reactors: Arc<Reactors>,
        version: Version,
        hash: IdHash,
        max_packet_bytes: usize,
        limit: u16,
    ) -> Arc<Session> {
        Arc::new(Session {
            client,
            reactors,
            version,
            hash,
            max_packet_bytes,
            limit: AtomicU16::new(limit),
            deliveries: Mutex::new(None),
            held: Mutex::new(None),
            sent: AtomicU32::new(0),
            confirmed: AtomicU32::new(0),
            doubly: Mutex::default(),
        })
    }

    /// What the client has not acknowledged.
    pub fn deliveries(&self) -> MappedMutexGuard<'_, Deliveries> {
        let new = || {
            let limit = self.limit.load(Ordering::Relaxed);
            Box::new(Deliveries::new(limit, self.version == Version::V5))
        };
        MutexGuard::map(self.deliveries.lock(), |deliveries| {
            &mut **deliveries.get_or_insert_with(new)
        })
    }

    /// Whether a packet that the client has to answer was ever sent.
    pub fn has_deliveries(&self) -> bool {
        self.deliveries.lock().is_some()
    }

    /// Changes the number of unanswered packets that the client takes.
    pub fn set_limit(&self, limit: u16) {
        self.limit.store(limit, Ordering::Relaxed);
        if let Some(deliveries) = self.deliveries.lock().as_mut() {
            deliveries.set_limit(limit);
        }
    }

    /// Packets of new subscriptions are held back from now on.
    pub fn hold(&self) {
        self.held.lock().get_or_insert_default();
    }

    /// Holds a packet back, if packets of new subscriptions still are and there is room. `retained` is the
    /// subject of a message that is retained, too.
    pub fn held(&self, retained: Option<&[u8]>, put: impl FnOnce(&mut Vec<u8>)) -> bool {
        match &mut *self.held.lock() {
            Some(held) if held.packets.len() < MAX_HELD_BYTES => {
                put(&mut held.packets);
                held.retained.extend(retained.map(Box::from));
                true
            }
            _ => false,
        }
    }

    /// Whether the retained message of that subject, or a newer one, is held back.
    pub fn holds_retained(&self, subject: &[u8]) -> bool {
        let held = self.held.lock();
        held.as_ref().is_some_and(|held| held.retained.iter().any(|other| **other == *subject))
    }

    /// Appends what was held back. To be called again when that was handed over, until it returns `false`:
    /// then nothing is held back any more.
    pub fn take_held(&self, out: &mut Vec<u8>) -> bool {
        let mut held = self.held.lock();
        let Some(waiting) = held.as_mut().filter(|held| !held.packets.is_empty()) else {
            *held = None;
            return false;
        };
        out.append(&mut waiting.packets);
        true
    }

    /// The client has sent a message that JetStream has to confirm.
    pub fn sent(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    /// JetStream has confirmed one.
    pub fn confirmed(&self) {
        self.confirmed.fetch_add(1, Ordering::Relaxed);
    }

    /// How many were confirmed, and whether that is all.
    pub fn progress(&self) -> (u32, bool) {
        let confirmed = self.confirmed.load(Ordering::Relaxed);
        (confirmed, confirmed == self.sent.load(Ordering::Relaxed))
    }

    /// That message is stored twice, and acknowledged when both are.
    pub fn await_both(&self, id: u16) {
        self.doubly.lock().push(id);
    }

    /// One of the two is. Whether it is the second one.
    pub fn one_of_both(&self, id: u16) -> bool {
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

/// The sessions whose clients publish with QoS 1 or 2, by the connection's id: answers of JetStream find them
/// here.
#[derive(Default)]
pub struct Publishers(RwLock<HashMap<u64, Arc<Session>, ahash::RandomState>>);

impl Publishers {
    /// The session of that connection.
    pub fn get(&self, cid: u64) -> Option<Arc<Session>> {
        self.0.read().get(&cid).cloned()
    }

    /// Its client publishes.
    pub fn add(&self, session: &Arc<Session>) {
        self.0.write().insert(session.client.cid, session.clone());
    }

    /// The connection has ended.
    pub fn remove(&self, cid: u64) {
        self.0.write().remove(&cid);
    }
}
