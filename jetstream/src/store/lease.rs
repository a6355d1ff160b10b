//! Lending a stream's store to another thread for slow work.
//!
//! Some work takes time proportional to a stream's size, so [`StoreLease::with`] runs it on any
//! thread. Meanwhile the stream holds a [`Stand-in`](LeasedStore), which answers simple state
//! queries from a copy, postpones a few calls, and blocks on the store for everything else. Using
//! the stream then is safe, but a caller that must not block should leave it alone.

use crate::backup::Frozen;
use crate::config::StreamConfig;
use crate::disk::DiskJob;
use crate::schedules::ScheduleEvent;
use crate::store::age::{AgeRule, Expired};
use crate::store::deletes::DeleteBlock;
use crate::store::error::{StoreError, StoreResult};
use crate::store::filter::SubjectFilter;
use crate::store::message::StoredMessage;
use crate::store::read_budget::ReadMeter;
use crate::store::source_positions::{ExportedPositions, SourcePosition, SourcePositions};
use crate::store::{
    DiscardNewCheck, Lookup, NewMessage, Pending, PurgeRequest, RandomSource, Restored, Scrubbed,
    Snapshot, SnapshotRequest, Store, StoreEffect, Stored,
};
use crate::types::{SimpleState, StreamSequence, StreamState};
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// A lent store; empty once it has been taken back.
#[derive(Default)]
pub(crate) struct StoreLease {
    store: Mutex<Option<Box<dyn Store>>>,
    /// Calls without a result, which are made before the store is next used.
    postponed: Mutex<Vec<Postponed>>,
}

type Postponed = Box<dyn FnOnce(&mut dyn Store) + Send>;

impl fmt::Debug for StoreLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LentStore")
    }
}

impl StoreLease {
    fn lock(&self) -> MutexGuard<'_, Option<Box<dyn Store>>> {
        let mut store = self.store.lock();
        let calls = std::mem::take(&mut *self.postponed.lock());
        if let Some(store) = store.as_mut() {
            calls.into_iter().for_each(|call| call(&mut **store));
        }
        store
    }

    fn postpone(&self, call: impl FnOnce(&mut dyn Store) + Send + 'static) {
        self.postponed.lock().push(Box::new(call));
    }

    /// Works on the store; `None` when it was taken back.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut dyn Store) -> T) -> Option<T> {
        self.lock().as_mut().map(|store| work(&mut **store))
    }
}

/// Lends the store that is in `place`, which gets a stand-in.
pub(crate) fn lend(place: &mut Box<dyn Store>) -> Arc<StoreLease> {
    let lease = Arc::new(StoreLease::default());
    let stand_in = LeasedStore {
        config: place.config().clone(),
        state: place.fast_state(),
        durable: place.durable_sequence(),
        lost: place.lost(),
        unreadable: place.unreadable(),
        meter: ReadMeter::default(),
        store: lease.clone(),
    };
    let store = std::mem::replace(place, Box::new(stand_in));
    *lease.lock() = Some(store);
    lease
}

/// Returns a leased store to `place`, waiting for any work on it to finish.
pub(crate) fn take_back(place: &mut Box<dyn Store>, lease: &StoreLease) {
    if let Some(store) = lease.lock().take() {
        *place = store;
    }
}

/// What a stream has in place of its store.
struct LeasedStore {
    config: StreamConfig,
    state: StreamState,
    durable: StreamSequence,
    lost: Option<(StreamSequence, StreamSequence)>,
    unreadable: Option<StreamSequence>,
    /// Nothing is charged to it: reads wait for the store.
    meter: ReadMeter,
    store: Arc<StoreLease>,
}

/// Methods that wait for the store.
macro_rules! wait_for_the_store {
    ($(fn $name:ident(&mut self $(, $argument:ident: $type:ty)*) -> StoreResult<$result:ty>;)*) => {
        $(fn $name(&mut self $(, $argument: $type)*) -> StoreResult<$result> {
            self.store.with(|store| store.$name($($argument),*)).unwrap_or(Err(StoreError::Closed))
        })*
    };
}

impl Store for LeasedStore {
    fn config(&self) -> &StreamConfig {
        &self.config
    }

    fn is_leased(&self) -> bool {
        true
    }

    fn meter(&self) -> &ReadMeter {
        &self.meter
    }

    fn durable_sequence(&self) -> StreamSequence {
        self.durable
    }

    fn fast_state(&self) -> StreamState {
        self.state.clone()
    }

    /// Nothing is due before the store is back.
    fn next_deadline(&self) -> Option<Timestamp> {
        None
    }

    fn utilization(&self) -> StoreResult<(u64, u64)> {
        self.store.with(|store| store.utilization()).unwrap_or(Err(StoreError::Closed))
    }

    fn mark_refill(&mut self) {
        self.store.postpone(|store| store.mark_refill());
    }

    fn has_unsynced(&self) -> bool {
        self.store.with(|store| store.has_unsynced()).unwrap_or_default()
    }

    fn flush_waits(&self) -> bool {
        self.store.with(|store| store.flush_waits()).unwrap_or_default()
    }

    fn removal_waits(&self) -> bool {
        self.store.with(|store| store.removal_waits()).unwrap_or_default()
    }

    fn is_taken_over(&self) -> bool {
        self.store.with(|store| store.is_taken_over()).unwrap_or(true)
    }

    fn keeps_removals(&self) -> bool {
        self.store.with(|store| store.keeps_removals()).unwrap_or(true)
    }

    fn has_room(&mut self, bytes: u64) -> bool {
        self.store.with(|store| store.has_room(bytes)).unwrap_or(true)
    }

    fn clock_stepped(&mut self, step: ClockStep) {
        self.store.postpone(move |store| store.clock_stepped(step));
    }

    fn state(&mut self) -> StreamState {
        self.store.with(|store| store.state()).unwrap_or_default()
    }

    fn sequence_from_time(&mut self, time: Timestamp) -> StoreResult<StreamSequence> {
        self.store.with(|store| store.sequence_from_time(time)).unwrap_or(Err(StoreError::Closed))
    }

    fn source_positions(&self) -> SourcePositions {
        self.store.with(|store| store.source_positions()).unwrap_or_default()
    }

    fn import_source_positions(&mut self, positions: Option<ExportedPositions>) {
        self.store.postpone(move |store| store.import_source_positions(positions));
    }

    fn set_source_position(&mut self, index_name: &str, position: SourcePosition) {
        self.store.with(|store| store.set_source_position(index_name, position));
    }

    fn set_consumers(&mut self, count: u64) {
        self.store.postpone(move |store| store.set_consumers(count));
    }

    fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        self.lost
    }

    fn unreadable(&self) -> Option<StreamSequence> {
        self.unreadable
    }

    fn set_replicated(&mut self, is_replica: bool) {
        self.store.with(|store| store.set_replicated(is_replica));
    }

    fn forget_lost(&mut self, first: StreamSequence, last: StreamSequence) {
        self.store.with(|store| store.forget_lost(first, last));
    }

    fn set_proposes_expiry(&mut self, proposes: bool) {
        self.store.postpone(move |store| store.set_proposes_expiry(proposes));
    }

    fn set_age_rule(&mut self, rule: AgeRule) {
        self.store.postpone(move |store| store.set_age_rule(rule));
    }

    fn record_schedule_event(&mut self, event: ScheduleEvent, now: Timestamp) {
        self.store.postpone(move |store| store.record_schedule_event(event, now));
    }

    fn reset_proposals(&mut self) {
        self.store.postpone(|store| store.reset_proposals());
    }

    /// While a job has the store, its effects wait until it is back.
    fn poll_effect(&mut self) -> Option<StoreEffect> {
        self.store.store.try_lock()?.as_mut()?.poll_effect()
    }

    wait_for_the_store! {
        fn lost_between(&mut self, first: u64, last: u64) -> StoreResult<Vec<u64>>;
        fn store_message(&mut self, message: NewMessage<'_>, now: Timestamp) -> StoreResult<Stored>;
        fn store_raw_message(
            &mut self,
            message: NewMessage<'_>,
            sequence: StreamSequence,
            timestamp: Timestamp,
            check: DiscardNewCheck,
            now: Timestamp
        ) -> StoreResult<Stored>;
        fn skip(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<StreamSequence>;
        fn skip_no_interest(
            &mut self,
            sequence: StreamSequence,
            now: Timestamp
        ) -> StoreResult<StreamSequence>;
        fn skip_many(
            &mut self,
            sequence: StreamSequence,
            count: u64,
            now: Timestamp
        ) -> StoreResult<()>;
        fn try_again(&mut self) -> StoreResult<()>;
        fn prepare_removal(&mut self) -> StoreResult<()>;
        fn flush(&mut self) -> StoreResult<()>;
        fn sync(&mut self) -> StoreResult<StreamSequence>;
        fn start_sync(&mut self) -> StoreResult<Option<Arc<DiskJob>>>;
        fn end_sync(&mut self) -> StoreResult<StreamSequence>;
        fn load(&mut self, sequence: StreamSequence) -> StoreResult<Option<StoredMessage>>;
        fn load_next(
            &mut self,
            filter: &SubjectFilter,
            start: StreamSequence
        ) -> StoreResult<Lookup>;
        fn load_previous(
            &mut self,
            filter: &SubjectFilter,
            start: StreamSequence
        ) -> StoreResult<Lookup>;
        fn load_last(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StoredMessage>>;
        fn subject_for_sequence(&mut self, sequence: StreamSequence) -> StoreResult<Option<Bytes>>;
        fn filtered_state(
            &mut self,
            start: StreamSequence,
            filter: &SubjectFilter
        ) -> StoreResult<SimpleState>;
        fn subjects_totals(&mut self, filter: &[u8]) -> StoreResult<Vec<(Box<[u8]>, u64)>>;
        fn multi_last_sequences(
            &mut self,
            filters: &[SubjectFilter],
            max_sequence: StreamSequence,
            max_allowed: usize
        ) -> StoreResult<Vec<StreamSequence>>;
        fn num_pending(
            &mut self,
            start: StreamSequence,
            filter: &SubjectFilter,
            last_per_subject: bool
        ) -> StoreResult<Pending>;
        fn remove(&mut self, sequence: StreamSequence) -> StoreResult<bool>;
        fn erase(
            &mut self,
            sequence: StreamSequence,
            random: &mut dyn RandomSource
        ) -> StoreResult<bool>;
        fn expire_through(&mut self, expired: Expired) -> StoreResult<()>;
        fn purge(&mut self) -> StoreResult<u64>;
        fn purge_matching(&mut self, request: &PurgeRequest) -> StoreResult<u64>;
        fn compact(&mut self, sequence: StreamSequence) -> StoreResult<u64>;
        fn truncate(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<()>;
        fn restore(&mut self, messages: &[Restored<'_>]) -> StoreResult<u64>;
        fn scrub(&mut self, from: StreamSequence) -> StoreResult<Option<Scrubbed>>;
        fn scrub_uncached(&mut self, from: StreamSequence) -> StoreResult<Option<Scrubbed>>;
        fn sync_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()>;
        fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>>;
        fn update_config(&mut self, config: StreamConfig, now: Timestamp) -> StoreResult<()>;
        fn tick(&mut self, now: Timestamp) -> StoreResult<()>;
        fn freeze(&mut self, place: &Path) -> StoreResult<Frozen>;
        fn snapshot(&mut self, request: SnapshotRequest) -> StoreResult<Snapshot>;
        fn stop(&mut self, now: Timestamp) -> StoreResult<()>;
        fn start_stop(&mut self, now: Timestamp) -> StoreResult<Option<Arc<DiskJob>>>;
        fn delete(&mut self) -> StoreResult<()>;
        fn start_delete(&mut self) -> StoreResult<Option<Arc<DiskJob>>>;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::StorageType;
    use crate::store::memory::MemoryStore;
    use std::sync::mpsc::channel;

    fn store() -> Box<dyn Store> {
        let storage = StorageType::Memory;
        let config = StreamConfig { name: "S".to_owned(), storage, ..StreamConfig::default() };
        let mut store = MemoryStore::new(config).expect("a store in memory");
        let message = NewMessage { subject: b"a", ..NewMessage::default() };
        store.store_message(message, Timestamp::from_seconds(1)).expect("stored");
        Box::new(store)
    }

    #[test]
    fn who_asks_how_things_stand_does_not_wait_and_others_do() {
        let mut place = store();
        let lease = lend(&mut place);
        let ((started, wait), (release, released)) = (channel(), channel());
        let worker = std::thread::spawn(move || {
            lease.with(|store| {
                started.send(()).expect("somebody waits");
                released.recv().expect("released");
                store.purge().expect("purged")
            })
        });
        wait.recv().expect("the work has begun");
        assert_eq!(place.fast_state().messages, 1, "as it was");
        assert_eq!(place.config().name, "S");
        release.send(()).expect("the worker waits");
        assert_eq!(place.load(1.into()), Ok(None), "what needs the store comes after the purge");
        assert_eq!(worker.join().expect("no panic"), Some(1));
    }

    #[test]
    fn a_store_comes_back_into_its_place() {
        let mut place = store();
        let lease = lend(&mut place);
        assert_eq!(lease.with(|store| store.purge()), Some(Ok(1)));
        take_back(&mut place, &lease);
        assert_eq!(place.fast_state().messages, 0);
        assert_eq!(lease.with(|_| ()), None);
    }
}
