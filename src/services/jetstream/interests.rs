//! The subscriptions of a shard, where another thread can reach them while the shard hangs.
//!
//! A shard writes to its stores under its lock, so a frozen file system stops it. Its groups then
//! elect other leaders, but its subscriptions would go on taking a share of the direct gets, and
//! fill its inbox. Those of unreplicated assets stay: their messages can only wait.

use super::driver::target_of;
use ::sublist::SublistError;
use ahash::RandomState;
use jetstream::shard::{AssetId, Target};
use nats_core::internal::Interest;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use smallvec::SmallVec;
use std::collections::{BTreeSet, HashMap};

pub(super) type Interests = SmallVec<[Interest; 2]>;
/// The subscriptions of each stream and consumer, by what their tags have in common.
type ByNumber = HashMap<u64, Interests, RandomState>;

/// The subscriptions of a shard. Nobody holds their lock during a call to the disk.
#[derive(Default)]
pub(super) struct ShardInterests(Mutex<InterestsState>);

#[derive(Default)]
struct InterestsState {
    all: ByNumber,
    replicated: BTreeSet<AssetId>,
    is_suspended: bool,
}

impl ShardInterests {
    pub fn lock(&self) -> MappedMutexGuard<'_, ByNumber> {
        MutexGuard::map(self.0.lock(), |state| &mut state.all)
    }

    pub fn set_replicated(&self, asset: AssetId, is_replicated: bool) {
        let replicated = &mut self.0.lock().replicated;
        if is_replicated {
            replicated.insert(asset);
        } else {
            replicated.remove(&asset);
        }
    }

    /// Leaves the clients of replicated assets to the other servers.
    pub fn suspend(&self) {
        let state = &mut *self.0.lock();
        if std::mem::replace(&mut state.is_suspended, true) {
            return;
        }
        for interest in state.all.values().flatten() {
            if served_asset(interest).is_some_and(|asset| state.replicated.contains(&asset)) {
                interest.suspend();
            }
        }
    }

    /// Undoes [`ShardInterests::suspend`]. After an error, the next call tries again.
    pub fn resume(&self) -> Result<(), SublistError> {
        let state = &mut *self.0.lock();
        if state.is_suspended {
            state.all.values_mut().flatten().try_for_each(Interest::resume)?;
            state.is_suspended = false;
        }
        Ok(())
    }
}

/// The stream or consumer whose clients a subscription serves.
fn served_asset(interest: &Interest) -> Option<AssetId> {
    match target_of(interest.tag())? {
        Target::Publish(id)
        | Target::StreamAck(id)
        | Target::DirectGet(id)
        | Target::DirectGetLast(id) => Some(id.into()),
        Target::Ack(id) | Target::FlowControl(id) | Target::Next(id) => Some(id.into()),
        _ => None,
    }
}
