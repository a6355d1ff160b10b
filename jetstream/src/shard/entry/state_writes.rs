//! Writing a replicated consumer's state to its own files, when the consumer gains or loses its
//! RAFT log.
//!
//! A job writes the state. Nothing else may change the files meanwhile, so the cluster changes
//! neither the consumer nor its stream while [`is_saving`](crate::shard::StreamEntry::is_saving) is
//! true.

use super::consumer_replica::LARGE_STATE;
use crate::shard::assets::consumer_builder::ConsumerFiles;
use crate::shard::scheduler::job::JobClass;
use crate::shard::{AssetId, ConsumerId};
use jetstream_consumer::Consumer;
use jetstream_consumer::store::{ConsumerStore, codec};
use jetstream_disk::DiskJob;
use jetstream_store::error::StoreResult;
use jetstream_util::time::Now;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

/// The maximum number of a stream's consumers whose state is being saved for a scale-down at one
/// time. A job copies the consumer's state when it is queued, so in a long queue the copies would
/// become stale.
const MAX_SAVING: usize = 2;

/// The work on the files of a stream's replicated consumers.
///
/// Invariant: a consumer's state is written after all earlier writes to its files.
#[derive(Default)]
pub(crate) struct StateWrites {
    /// The consumers whose jobs have not ended.
    running: Vec<ConsumerId>,
    /// The consumer whose conversion job has finished, with its reopened files.
    result: Option<Box<(ConsumerId, StoreResult<ConsumerStore>)>>,
    /// Jobs that write configurations, by consumer.
    writes: VecDeque<(ConsumerId, Weak<DiskJob>)>,
}

impl StateWrites {
    pub(super) fn record_write(&mut self, consumer: ConsumerId, job: &Arc<DiskJob>) {
        while self.writes.front().is_some_and(|(_, job)| job.strong_count() == 0) {
            self.writes.pop_front();
        }
        self.writes.push_back((consumer, Arc::downgrade(job)));
    }

    /// Whether a job is writing the files of this consumer, or of any consumer of this stream.
    pub(super) fn is_saving(&self, id: AssetId) -> bool {
        self.running.iter().any(|saved| id.consumer().is_none_or(|id| id == *saved))
    }

    /// Whether the preparation of a consumer's scale-down may start.
    pub(super) fn has_room_for(&self, id: ConsumerId) -> bool {
        self.running.len() < MAX_SAVING && !self.running.contains(&id)
    }

    /// Returns the job that stops `former`, writes the committed state of a replica, runs
    /// `after_write` and opens the files again. [`StateWrites::end`] must follow.
    pub(super) fn begin<F: FnOnce() -> StoreResult<()>>(
        &mut self,
        (id, replica): (ConsumerId, &mut Consumer),
        files: ConsumerFiles,
        former: Option<Consumer>,
        after_write: F,
        now: Now,
    ) -> (JobClass, impl FnOnce() -> StoreResult<ConsumerStore> + use<F>) {
        let state = replica.committed_state().cloned();
        let is_large = state.as_ref().is_some_and(|state| state.entries() > LARGE_STATE);
        // If a consumer is gaining replicas, its state will be the first entry of the new log. The
        // job therefore also encodes a large state for that entry.
        let first_entry = (is_large && former.is_some()).then(|| Arc::new(OnceLock::new()));
        replica.replace_encoded(first_entry.clone());

        let writes = self.writes.iter().filter(|(consumer, _)| *consumer == id);
        let writes: Vec<_> = writes.filter_map(|(_, job)| job.upgrade()).collect();
        self.running.push(id);

        let save = move || {
            // Anything that fails here is written again below.
            for job in writes.into_iter().chain(former.and_then(|mut it| it.start_stop(now))) {
                let _ = job.run();
            }
            let mut store = files.open_updated()?;
            if let Some(state) = state {
                if let Some(first_entry) = first_entry {
                    first_entry.get_or_init(|| codec::encode(&state, now.wall).into());
                }
                store.force_update(state, now.wall)?;
            }
            if !store.is_in_files() {
                return Ok(store);
            }
            store.stop(now.wall)?;
            after_write()?;
            files.open()
        };
        (if is_large { JobClass::Long } else { JobClass::Short }, save)
    }

    pub(super) fn end(&mut self, id: ConsumerId) {
        self.running.retain(|consumer| *consumer != id);
    }

    /// Keeps the outcome of a conversion's job until its assignment is carried out again.
    pub(super) fn keep_result(&mut self, id: ConsumerId, saved: StoreResult<ConsumerStore>) {
        self.result = Some(Box::new((id, saved)));
    }

    pub(super) fn take_result(&mut self, id: ConsumerId) -> Option<StoreResult<ConsumerStore>> {
        self.result.take_if(|result| result.0 == id).map(|result| result.1)
    }

    pub(super) fn forget_result(&mut self) {
        self.result = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::StreamId;
    use jetstream_store::error::StoreError;

    #[test]
    fn a_running_state_write_marks_consumer_and_stream_as_saving_and_its_result_is_taken_once() {
        let ([a, b], stream) = ([1, 2].map(ConsumerId::new), StreamId::new(3).into());
        let mut writes = StateWrites { running: vec![a], ..StateWrites::default() };
        assert!(writes.is_saving(a.into()) && writes.is_saving(stream) && !writes.has_room_for(a));
        assert!(!writes.is_saving(b.into()) && writes.has_room_for(b));
        writes.end(a);
        writes.keep_result(a, Err(StoreError::Closed));
        assert!(!writes.is_saving(stream) && writes.take_result(b).is_none());
        assert!(writes.take_result(a).is_some() && writes.take_result(a).is_none());
    }
}
