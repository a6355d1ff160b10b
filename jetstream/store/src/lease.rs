//! Lending a stream's store to another thread for slow work.
//!
//! Some work takes time proportional to a stream's size, so [`StoreLease::with`] runs that work on
//! any thread. The stream's [`StoreSlot`] is not a store, and makes each caller choose what happens
//! during a lease:
//!
//! | Method | While a job has the store |
//! |---|---|
//! | `config`, `fast_state`, `lost` and the like | answer as at the start of the lease |
//! | `free` | returns `None` |
//! | `notify` | makes the call before the store is next used |
//! | `with`, `peek` | block the thread until the job's work has ended |
//!
//! Invariant: a lease holds its store until the slot takes the store back.

use crate::{Store, StoreEffect};
use jetstream_api::config::StreamConfig;
use jetstream_api::remote::RemoteInfo;
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_util::time::{Instant, Now};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::Arc;

/// A store that is lent to a job. The lease is empty once the store has been taken back.
#[derive(Default)]
pub struct StoreLease {
    store: Mutex<Option<Box<dyn Store>>>,
    /// Calls without a result, which are made before the store is next used.
    postponed: Mutex<Vec<PostponedCall>>,
}

type PostponedCall = Box<dyn FnOnce(&mut dyn Store) + Send>;

impl StoreLease {
    fn lock(&self) -> MutexGuard<'_, Option<Box<dyn Store>>> {
        let mut store = self.store.lock();
        let calls = std::mem::take(&mut *self.postponed.lock());
        if let Some(store) = store.as_mut() {
            calls.into_iter().for_each(|call| call(&mut **store));
        }
        store
    }

    /// Works on the store; `None` if the store was taken back.
    pub fn with<T>(&self, work: impl FnOnce(&mut dyn Store) -> T) -> Option<T> {
        self.lock().as_mut().map(|store| work(&mut **store))
    }
}

/// What a stream knows of its store while a job has the store.
pub struct LeasedStore {
    config: StreamConfig,
    state: StreamState,
    durable: StreamSequence,
    lost: Option<(StreamSequence, StreamSequence)>,
    unreadable: Option<StreamSequence>,
    remote: Option<RemoteInfo>,
    lease: Arc<StoreLease>,
}

impl LeasedStore {
    #[cold]
    fn wait(&self) -> MappedMutexGuard<'_, Box<dyn Store>> {
        MutexGuard::map(self.lease.lock(), |store| store.as_mut().expect("a lease has its store"))
    }
}

/// The holder of a stream's store. See the module documentation.
pub enum StoreSlot {
    /// No job uses the store.
    Free(Box<dyn Store>),
    /// A job uses the store.
    Leased(Box<LeasedStore>),
}

impl StoreSlot {
    /// Lends the store, which must not be leased already.
    pub fn lend(&mut self) -> Arc<StoreLease> {
        let lease = Arc::new(StoreLease::default());
        let lent = LeasedStore {
            config: self.config().clone(),
            state: self.fast_state(),
            durable: self.durable_sequence(),
            lost: self.lost(),
            unreadable: self.unreadable(),
            remote: self.remote(),
            lease: lease.clone(),
        };
        let StoreSlot::Free(store) = std::mem::replace(self, StoreSlot::Leased(lent.into())) else {
            panic!("a store has one lease");
        };
        *lease.lock() = Some(store);
        lease
    }

    /// Takes the store back from `lease`, if that has not happened yet. Waits for any work on the
    /// store to end.
    pub fn take_back(&mut self, lease: &StoreLease) {
        if let Some(store) = lease.lock().take() {
            *self = StoreSlot::Free(store);
        }
    }

    /// Borrows the store, or what is known of the store during a lease.
    #[inline]
    pub fn get(&mut self) -> StoreRef<'_> {
        match self {
            StoreSlot::Free(store) => StoreRef::Free(&mut **store),
            StoreSlot::Leased(lent) => StoreRef::Leased(lent),
        }
    }

    /// Whether a job uses the store.
    pub fn is_leased(&self) -> bool {
        matches!(self, StoreSlot::Leased(_))
    }

    /// See [`StoreRef::with`].
    #[inline]
    pub fn with<T>(&mut self, work: impl FnOnce(&mut dyn Store) -> T) -> T {
        self.get().with(work)
    }

    /// Like [`StoreSlot::with`], for a caller that changes nothing.
    pub fn peek<T>(&self, read: impl FnOnce(&dyn Store) -> T) -> T {
        match self {
            StoreSlot::Free(store) => read(&**store),
            StoreSlot::Leased(lent) => read(&**lent.wait()),
        }
    }

    /// See [`StoreRef::notify`].
    pub fn notify(&mut self, call: impl FnOnce(&mut dyn Store) + Send + 'static) {
        self.get().notify(call);
    }

    /// Like [`Store::config`], but also available during a lease.
    pub fn config(&self) -> &StreamConfig {
        match self {
            StoreSlot::Free(store) => store.config(),
            StoreSlot::Leased(lent) => &lent.config,
        }
    }

    /// Like [`Store::fast_state`], but also available during a lease.
    #[inline]
    pub fn fast_state(&self) -> StreamState {
        match self {
            StoreSlot::Free(store) => store.fast_state(),
            StoreSlot::Leased(lent) => lent.state.clone(),
        }
    }

    /// Like [`Store::durable_sequence`], but also available during a lease.
    pub fn durable_sequence(&self) -> StreamSequence {
        match self {
            StoreSlot::Free(store) => store.durable_sequence(),
            StoreSlot::Leased(lent) => lent.durable,
        }
    }

    /// Like [`Store::lost`], but also available during a lease.
    pub fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        match self {
            StoreSlot::Free(store) => store.lost(),
            StoreSlot::Leased(lent) => lent.lost,
        }
    }

    /// Like [`Store::unreadable`], but also available during a lease.
    pub fn unreadable(&self) -> Option<StreamSequence> {
        match self {
            StoreSlot::Free(store) => store.unreadable(),
            StoreSlot::Leased(lent) => lent.unreadable,
        }
    }

    /// Like [`Store::remote`], but also available during a lease.
    pub fn remote(&self) -> Option<RemoteInfo> {
        match self {
            StoreSlot::Free(store) => store.remote(),
            StoreSlot::Leased(lent) => lent.remote.clone(),
        }
    }

    /// When the store's maintenance is due. Nothing is due before a leased store is back.
    pub fn next_deadline(&self, now: Now) -> Option<Instant> {
        match self {
            StoreSlot::Free(store) => store.next_deadline(now),
            StoreSlot::Leased(_) => None,
        }
    }

    /// The store's oldest effect. While a job works on the store, the effects wait.
    #[inline]
    pub fn poll_effect(&mut self) -> Option<StoreEffect> {
        match self {
            StoreSlot::Free(store) => store.poll_effect(),
            StoreSlot::Leased(lent) => lent.lease.store.try_lock()?.as_mut()?.poll_effect(),
        }
    }
}

/// A reference to a stream's store, which may be leased. See the module documentation.
pub enum StoreRef<'a> {
    /// No job has the store, or the caller is that job.
    Free(&'a mut dyn Store),
    /// A job has the store.
    Leased(&'a LeasedStore),
}

impl<'a> StoreRef<'a> {
    /// Whether a job has the store.
    pub fn is_leased(&self) -> bool {
        matches!(self, StoreRef::Leased(_))
    }

    /// The store, unless a job has the store.
    pub fn free(self) -> Option<&'a mut dyn Store> {
        match self {
            StoreRef::Free(store) => Some(store),
            StoreRef::Leased(_) => None,
        }
    }

    /// Reborrows the store for a shorter lifetime.
    pub fn reborrow(&mut self) -> StoreRef<'_> {
        match self {
            StoreRef::Free(store) => StoreRef::Free(&mut **store),
            StoreRef::Leased(lent) => StoreRef::Leased(lent),
        }
    }

    /// Works on the store. If a job is working on the store, this blocks the thread meanwhile.
    #[inline(always)]
    pub fn with<T>(&mut self, work: impl FnOnce(&mut dyn Store) -> T) -> T {
        let mut guard;
        work(match self {
            StoreRef::Free(store) => &mut **store,
            StoreRef::Leased(lent) => {
                guard = lent.wait();
                &mut **guard
            }
        })
    }

    /// Makes a call that has no result: at once, or before a leased store is next used.
    pub fn notify(&mut self, call: impl FnOnce(&mut dyn Store) + Send + 'static) {
        match self {
            StoreRef::Free(store) => call(&mut **store),
            StoreRef::Leased(lent) => lent.lease.postponed.lock().push(Box::new(call)),
        }
    }

    /// See [`Store::config`].
    pub fn config(&self) -> &StreamConfig {
        match self {
            StoreRef::Free(store) => store.config(),
            StoreRef::Leased(lent) => &lent.config,
        }
    }

    /// See [`Store::fast_state`].
    #[inline]
    pub fn fast_state(&self) -> StreamState {
        match self {
            StoreRef::Free(store) => store.fast_state(),
            StoreRef::Leased(lent) => lent.state.clone(),
        }
    }

    /// See [`Store::lost`].
    pub fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        match self {
            StoreRef::Free(store) => store.lost(),
            StoreRef::Leased(lent) => lent.lost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NewMessage;
    use crate::memory::MemoryStore;
    use jetstream_api::config::StorageType;
    use std::sync::mpsc::channel;

    fn slot() -> StoreSlot {
        let storage = StorageType::Memory;
        let config = StreamConfig { name: "S".to_owned(), storage, ..StreamConfig::default() };
        let mut store = MemoryStore::new(config).expect("a store in memory");
        let message = NewMessage { subject: b"a", ..NewMessage::default() };
        store.store_message(message, Now::from_seconds(1)).expect("stored");
        StoreSlot::Free(Box::new(store))
    }

    #[test]
    fn state_queries_do_not_wait_for_a_lease_but_store_access_does() {
        let mut slot = slot();
        let lease = slot.lend();
        let ((started, wait), (release, released)) = (channel(), channel());
        let worker = std::thread::spawn(move || {
            lease.with(|store| {
                started.send(()).expect("somebody waits");
                released.recv().expect("released");
                store.purge().expect("purged")
            })
        });
        wait.recv().expect("the work has begun");
        assert_eq!(slot.fast_state().messages, 1, "as it was");
        assert_eq!(slot.config().name, "S");
        assert!(slot.get().free().is_none());
        slot.notify(|store| store.set_consumers(7));

        release.send(()).expect("the worker waits");
        assert_eq!(slot.with(|store| store.load(1.into())), Ok(None), "after the purge");
        assert_eq!(slot.peek(|store| store.fast_state().consumers), 7);
        assert_eq!(worker.join().expect("no panic"), Some(1));
    }

    #[test]
    fn take_back_returns_the_store_to_its_slot_and_ends_the_lease() {
        let mut slot = slot();
        let lease = slot.lend();
        assert_eq!(lease.with(|store| store.purge()), Some(Ok(1)));
        slot.take_back(&lease);
        assert_eq!(slot.fast_state().messages, 0);
        assert_eq!(lease.with(|_| ()), None);
    }
}
