//! Units: each stream with its store and its consumers. No unit reaches another.

use super::{ById, ConsumerEntry, StreamEntry};
use std::ops::Deref;

/// The units of one shard, by the ids of their streams.
#[derive(Default)]
pub(super) struct StreamEntries {
    /// Boxed, because a map moves all its values when it grows.
    units: ById<Box<StreamEntry>>,
    /// The stream of each consumer. Acknowledgements and pull requests name only their consumer.
    homes: ById<u64>,
}

impl Deref for StreamEntries {
    type Target = ById<Box<StreamEntry>>;

    fn deref(&self) -> &ById<Box<StreamEntry>> {
        &self.units
    }
}

impl StreamEntries {
    pub fn get(&self, stream: &u64) -> Option<&StreamEntry> {
        self.units.get(stream).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, stream: &u64) -> Option<&mut StreamEntry> {
        self.units.get_mut(stream).map(Box::as_mut)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut StreamEntry> {
        self.units.values_mut().map(Box::as_mut)
    }

    /// Adds a unit that has no consumers yet.
    pub fn insert(&mut self, stream: u64, entry: StreamEntry) {
        self.units.insert(stream, Box::new(entry));
    }

    /// Takes a unit out, with its consumers.
    pub fn remove(&mut self, stream: &u64) -> Option<StreamEntry> {
        let entry = self.units.remove(stream)?;
        for consumer in entry.consumers.keys() {
            self.homes.remove(consumer);
        }
        Some(*entry)
    }

    /// The number of consumers in all units.
    pub fn consumer_count(&self) -> usize {
        self.homes.len()
    }

    /// The unit that holds a consumer.
    pub fn of_consumer_mut(&mut self, id: u64) -> Option<&mut StreamEntry> {
        self.units.get_mut(self.homes.get(&id)?).map(Box::as_mut)
    }

    pub fn consumer(&self, id: u64) -> Option<&ConsumerEntry> {
        self.units.get(self.homes.get(&id)?)?.consumers.get(&id).map(Box::as_ref)
    }

    pub fn consumer_mut(&mut self, id: u64) -> Option<&mut ConsumerEntry> {
        self.of_consumer_mut(id)?.consumers.get_mut(&id).map(Box::as_mut)
    }

    /// Adds a consumer to the unit of its stream. Returns `None` if there is no such unit.
    pub fn insert_consumer(&mut self, id: u64, entry: ConsumerEntry) -> Option<()> {
        let stream_entry = self.units.get_mut(&entry.stream)?;
        self.homes.insert(id, entry.stream);
        stream_entry.consumer_ids.insert(entry.consumer.name().to_owned(), id);
        stream_entry.direct_consumers.extend(entry.consumer.config().direct.then_some(id));
        stream_entry.filters.insert(id, entry.consumer.config());
        stream_entry.consumers.insert(id, Box::new(entry));
        Some(())
    }

    /// Takes a consumer out of its unit.
    pub fn remove_consumer(&mut self, id: u64) -> Option<Box<ConsumerEntry>> {
        let stream_entry = self.units.get_mut(&self.homes.remove(&id)?)?;
        let entry = stream_entry.consumers.remove(&id)?;
        stream_entry.consumer_ids.remove(entry.consumer.name());
        stream_entry.direct_consumers.remove(&id);
        stream_entry.filters.remove(id, entry.consumer.config());
        Some(entry)
    }
}
