//! The entries of a shard: each stream with its store and its consumers. No entry reaches another.

use super::scheduler::store_queue::Phase;
use super::{ById, ConsumerEntry, ConsumerId, StreamEntry, StreamId};
use crate::config::StorageType;
use crate::stream::LARGE;

/// The entries of one shard, by the ids of their streams.
#[derive(Default)]
pub(super) struct StreamEntries {
    /// Boxed, because a map moves all its values when it grows.
    entries: ById<StreamId, Box<StreamEntry>>,
    /// The stream of each consumer. Acknowledgements and pull requests name only their consumer.
    streams_of: ById<ConsumerId, StreamId>,
}

/// The bytes from which a stream is large, however few messages it has.
const LARGE_BYTES: u64 = 8 << 20;

impl StreamEntry {
    /// Whether a job has its store.
    pub fn is_leased(&self) -> bool {
        self.store_queue.as_ref().is_some_and(|queue| queue.is_leased())
    }

    /// Whether work on the stream must wait: a job has its store, or its consumers are not up to date.
    pub fn is_busy(&self) -> bool {
        self.store_queue.as_ref().is_some_and(|queue| queue.is_busy())
    }

    /// Whether a reader may lease the store now.
    pub fn can_lend_to_reader(&self) -> bool {
        self.store_queue.as_ref().is_none_or(|queue| queue.can_lend_to_reader())
    }

    /// Lets everything that has waited for a reader's job go before the next such job.
    pub fn owe_turn(&mut self) {
        if let Some(queue) = &mut self.store_queue {
            queue.owe_turn();
        }
    }

    pub fn phase(&self) -> Phase {
        self.store_queue.as_ref().map_or(Phase::Running, |queue| queue.phase())
    }

    /// Whether work on its store may take long.
    pub fn is_large(&self) -> bool {
        let state = self.stream.state();
        state.messages >= LARGE || state.bytes >= LARGE_BYTES
    }

    /// Whether a purge, an erasure, an update or a snapshot may take long or wait for the disk.
    pub fn changes_slowly(&self) -> bool {
        self.stream.config().storage == StorageType::File || self.is_large()
    }
}

impl StreamEntries {
    pub fn get(&self, stream: &StreamId) -> Option<&StreamEntry> {
        self.entries.get(stream).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, stream: &StreamId) -> Option<&mut StreamEntry> {
        self.entries.get_mut(stream).map(Box::as_mut)
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// In random order.
    pub fn iter(&self) -> impl Iterator<Item = (&StreamId, &StreamEntry)> {
        self.entries.iter().map(|(id, entry)| (id, &**entry))
    }

    /// In random order.
    pub fn values(&self) -> impl Iterator<Item = &StreamEntry> {
        self.entries.values().map(Box::as_ref)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut StreamEntry> {
        self.entries.values_mut().map(Box::as_mut)
    }

    /// Adds an entry that has no consumers yet.
    pub fn insert(&mut self, stream: StreamId, entry: StreamEntry) {
        self.entries.insert(stream, Box::new(entry));
    }

    /// Takes an entry out, with its consumers.
    pub fn remove(&mut self, stream: &StreamId) -> Option<StreamEntry> {
        let entry = self.entries.remove(stream)?;
        for consumer in entry.consumers.keys() {
            self.streams_of.remove(consumer);
        }
        Some(*entry)
    }

    /// The number of consumers in all entries.
    pub fn consumer_count(&self) -> usize {
        self.streams_of.len()
    }

    /// The entry that holds a consumer.
    pub fn of_consumer_mut(&mut self, id: ConsumerId) -> Option<&mut StreamEntry> {
        self.entries.get_mut(self.streams_of.get(&id)?).map(Box::as_mut)
    }

    pub fn consumer(&self, id: ConsumerId) -> Option<&ConsumerEntry> {
        self.entries.get(self.streams_of.get(&id)?)?.consumers.get(&id).map(Box::as_ref)
    }

    pub fn consumer_mut(&mut self, id: ConsumerId) -> Option<&mut ConsumerEntry> {
        self.of_consumer_mut(id)?.consumers.get_mut(&id).map(Box::as_mut)
    }

    /// Adds a consumer to the entry of its stream. Returns `None` if there is no such entry.
    pub fn insert_consumer(&mut self, id: ConsumerId, entry: ConsumerEntry) -> Option<()> {
        let stream_entry = self.entries.get_mut(&entry.stream)?;
        self.streams_of.insert(id, entry.stream);
        stream_entry.consumer_ids.insert(entry.consumer.name().to_owned(), id);
        stream_entry.direct_consumers.extend(entry.consumer.config().direct.then_some(id));
        stream_entry.filters.insert(id, entry.consumer.config());
        stream_entry.consumers.insert(id, Box::new(entry));
        Some(())
    }

    /// Takes a consumer out of its entry.
    pub fn remove_consumer(&mut self, id: ConsumerId) -> Option<Box<ConsumerEntry>> {
        let stream_entry = self.entries.get_mut(&self.streams_of.remove(&id)?)?;
        let entry = stream_entry.consumers.remove(&id)?;
        stream_entry.consumer_ids.remove(entry.consumer.name());
        stream_entry.direct_consumers.remove(&id);
        stream_entry.filters.remove(id, entry.consumer.config());
        Some(entry)
    }
}
