//! Writing a replicated consumer's state to its own files, when the consumer gains or loses its RAFT log.
//!
//! A task does that. Nothing else may change the files meanwhile, so the cluster changes neither the consumer nor its
//! stream while it [`is_saving`](StreamEntry::is_saving).

use super::consumer::LARGE_STATE;
use crate::consumer::store::{ConsumerStore, codec};
use crate::consumer::{AlwaysInterested, Consumer};
use crate::disk::DiskJob;
use crate::shard::assets::consumers::unsubscribe;
use crate::shard::recovery::files::open_consumer;
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{
    AssetId, ConsumerId, GroupId, Handover, Job, ShardContext, ShardEvent, StreamEntry,
};
use crate::store::error::{StoreError, StoreResult};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

/// The maximum number of tasks of [`StreamEntry::save_consumer`] for one stream. A state that waited for long would be stale.
const MAX_SAVING: usize = 2;

/// The work on the files of a stream's replicated consumers.
#[derive(Default)]
pub(crate) struct StateWrites {
    /// The consumers whose tasks have not ended.
    tasks: Vec<ConsumerId>,
    /// The consumer whose conversion has had its task, with its reopened files.
    result: Option<Box<(ConsumerId, StoreResult<ConsumerStore>)>>,
    /// Jobs that write configurations, by consumer. A task must come after them.
    writes: VecDeque<(ConsumerId, Weak<DiskJob>)>,
}

impl StateWrites {
    pub fn record_write(&mut self, consumer: ConsumerId, job: &Arc<DiskJob>) {
        while self.writes.front().is_some_and(|(_, job)| job.strong_count() == 0) {
            self.writes.pop_front();
        }
        self.writes.push_back((consumer, Arc::downgrade(job)));
    }

    pub fn forget_result(&mut self) {
        self.result = None;
    }
}

impl StreamEntry {
    /// Starts a task that writes the state of a replica to the consumer's own files, and then runs
    /// `after_write`; [`ShardEvent::Saved`] follows with `mark`. False while enough such tasks run.
    pub fn save_consumer(
        &mut self,
        id: ConsumerId,
        mark: GroupId,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let notify =
            move |_: Option<&mut StreamEntry>, saved: StoreResult<_>, cx: &mut ShardContext<'_>| {
                cx.for_cluster.push(ShardEvent::Saved(mark, saved.is_ok()));
            };
        self.saving.tasks.len() < MAX_SAVING
            && !self.is_saving(id.into())
            && self.start_saving(id, None, after_write, cx, notify).is_ok()
    }

    /// Starts a task that stops `former`, writes the committed state of a replica, and opens the files again.
    fn start_saving(
        &mut self,
        id: ConsumerId,
        former: Option<Consumer>,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
        then: impl FnOnce(Option<&mut StreamEntry>, StoreResult<ConsumerStore>, &mut ShardContext<'_>)
        + Send
        + 'static,
    ) -> StoreResult<()> {
        let now = cx.now;
        let directory = self.consumer_directory(cx);
        let consumer = &mut self.consumers.get_mut(id).ok_or(StoreError::Closed)?.consumer;
        let (name, config) = (consumer.name().to_owned(), consumer.config().clone());
        let (created, state) = (consumer.created(), consumer.committed_state().cloned());
        let is_large = state.as_ref().is_some_and(|state| state.entries() > LARGE_STATE);
        // The state of a consumer that gains its replicas will be the first entry of their log.
        let first_entry = (is_large && former.is_some()).then(|| Arc::new(OnceLock::new()));
        consumer.replace_encoded(first_entry.clone());
        let storage = self.stream.config().storage;
        let writes = self.saving.writes.iter().filter(|(consumer, _)| *consumer == id);
        let writes: Vec<_> = writes.filter_map(|(_, job)| job.upgrade()).collect();
        let save = move || {
            // What fails here is written again below.
            for job in writes.into_iter().chain(former.and_then(|mut it| it.start_stop(now))) {
                let _ = job.run();
            }
            let open = || open_consumer(&directory, storage, &name, created, config.clone());
            let mut store = open()?;
            store.update_config(config.clone())?;
            if let Some(state) = state {
                if let Some(first_entry) = first_entry {
                    first_entry.get_or_init(|| codec::encode(&state, now).into());
                }
                store.force_update(state, now)?;
            }
            if !store.is_in_files() {
                return Ok(store);
            }
            store.stop(now)?;
            after_write()?;
            open()
        };
        self.saving.tasks.push(id);
        let class = if is_large { Cost::Grows } else { Cost::Waits }.class();
        let job = Job::for_stream(self.id, class, save, move |mut entry, saved, cx| {
            if let Some(entry) = &mut entry {
                entry.saving.tasks.retain(|consumer| *consumer != id);
            }
            then(entry, saved, cx);
        });
        cx.jobs.push(&self.account, job);
        Ok(())
    }

    /// Makes a consumer that is in no group a replica that does not lead yet, or an unreplicated consumer. It keeps its
    /// state; clients with pull requests are told to ask again. Returns whether that is done and durable. If not, the
    /// call must be repeated once it is not [saving](StreamEntry::is_saving). The task runs `after_write`
    /// once the files have the state.
    ///
    /// # Errors
    /// When its files cannot be read or written.
    pub fn convert_consumer(
        &mut self,
        id: ConsumerId,
        is_replica: bool,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<bool> {
        if self.consumers.get(id).is_some_and(|entry| entry.unsent.is_some()) {
            self.lead_consumer(id, false, cx)?;
        }
        let entry = self.consumers.get_mut(id).ok_or(StoreError::Closed)?;
        let is_asleep = entry.consumer.is_asleep();
        if let Some(result) = self.saving.result.take_if(|result| result.0 == id) {
            let store = result.1?;
            entry.handover = Handover::None;
            if is_replica {
                cx.jobs.spawn_free(&self.account, store);
            } else {
                let former = self.restart_consumer(id, store, false, cx)?;
                cx.jobs.spawn_free(&self.account, former);
            }
            return Ok(true);
        }
        if is_asleep == is_replica && entry.handover != Handover::Unsaved {
            return Ok(true);
        }
        let responses = std::mem::take(&mut entry.responses);
        let mut former = None;
        if !is_asleep {
            let consumer = &entry.consumer;
            let store = ConsumerStore::in_memory(consumer.name(), consumer.config().clone())?;
            entry.handover = Handover::Unsaved;
            former = Some(self.restart_consumer(id, store, true, cx)?);
        }
        self.start_saving(id, former, after_write, cx, move |entry, saved, cx| {
            let failed = saved.as_ref().err().map(ToString::to_string);
            let Some(entry) = entry else {
                return responses.into_iter().for_each(|it| it.send(failed.as_deref(), cx.out));
            };
            entry.release(responses, failed.as_deref(), cx);
            entry.saving.result = Some(Box::new((id, saved)));
            entry.notify_ready(cx);
        })?;
        Ok(false)
    }

    /// Replaces a consumer with one on `store`, and returns the former. A replica takes over the former's state.
    fn restart_consumer(
        &mut self,
        id: ConsumerId,
        store: ConsumerStore,
        is_replica: bool,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<Consumer> {
        let entry = self.consumers.get(id).ok_or(StoreError::Closed)?;
        let name = entry.consumer.name().to_owned();
        let (created, requests) = (entry.consumer.created(), entry.consumer.waiting_requests());
        let state = is_replica.then(|| entry.consumer.store().state().cloned()).transpose()?;
        let mut found = self.new_consumer(&name, created, cx).ok_or(StoreError::Closed)?;
        (found.recovering, found.asleep) = (store.has_state(), is_replica);
        let mut consumer = found.start(self.stream.store(), store, &AlwaysInterested)?;
        state.map_or(Ok(()), |state| consumer.restore_committed(state))?;
        let entry = self.consumers.get_mut(id).ok_or(StoreError::Closed)?;
        let former = std::mem::replace(&mut entry.consumer, consumer);
        if is_replica {
            unsubscribe(id, &self.account, cx.out);
            self.end_requests(&requests, cx);
        } else {
            self.subscribe_consumer(id, cx);
            self.watch_delivery(id, cx);
        }
        self.pump_consumer(id, cx);
        Ok(former)
    }

    /// Whether a task is writing the files of this consumer, or of any consumer of this stream.
    pub fn is_saving(&self, id: AssetId) -> bool {
        self.saving.tasks.iter().any(|saved| id.consumer().is_none_or(|id| id == *saved))
    }
}
