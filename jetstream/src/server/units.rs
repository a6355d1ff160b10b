//! Units: each stream with its store and its consumers. No unit reaches another.

use super::{ById, ConsumerEntry, Unit};
use std::ops::Deref;

/// The units of one shard, by the ids of their streams.
#[derive(Default)]
pub(super) struct Units {
    /// Boxed, because a map moves all its values when it grows.
    units: ById<Box<Unit>>,
    /// The stream of each consumer. Acknowledgements and pull requests name only their consumer.
    homes: ById<u64>,
}

impl Deref for Units {
    type Target = ById<Box<Unit>>;

    fn deref(&self) -> &ById<Box<Unit>> {
        &self.units
    }
}

impl Units {
    pub fn get(&self, stream: &u64) -> Option<&Unit> {
        self.units.get(stream).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, stream: &u64) -> Option<&mut Unit> {
        self.units.get_mut(stream).map(Box::as_mut)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Unit> {
        self.units.values_mut().map(Box::as_mut)
    }

    /// Adds a unit that has no consumers yet.
    pub fn insert(&mut self, stream: u64, unit: Unit) {
        self.units.insert(stream, Box::new(unit));
    }

    /// Takes a unit out, with its consumers.
    pub fn remove(&mut self, stream: &u64) -> Option<Unit> {
        let unit = self.units.remove(stream)?;
        for consumer in unit.consumers.keys() {
            self.homes.remove(consumer);
        }
        Some(*unit)
    }

    /// The number of consumers in all units.
    pub fn consumer_count(&self) -> usize {
        self.homes.len()
    }

    /// The unit that holds a consumer.
    pub fn of_consumer_mut(&mut self, id: u64) -> Option<&mut Unit> {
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
        let unit = self.units.get_mut(&entry.stream)?;
        self.homes.insert(id, entry.stream);
        unit.consumer_ids.insert(entry.consumer.name().to_owned(), id);
        unit.direct_consumers.extend(entry.consumer.config().direct.then_some(id));
        unit.filters.insert(id, entry.consumer.config());
        unit.consumers.insert(id, Box::new(entry));
        Some(())
    }

    /// Takes a consumer out of its unit.
    pub fn remove_consumer(&mut self, id: u64) -> Option<Box<ConsumerEntry>> {
        let unit = self.units.get_mut(&self.homes.remove(&id)?)?;
        let entry = unit.consumers.remove(&id)?;
        unit.consumer_ids.remove(entry.consumer.name());
        unit.direct_consumers.remove(&id);
        unit.filters.remove(id, entry.consumer.config());
        Some(entry)
    }
}
