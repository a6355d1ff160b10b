//! Message ids in the order in which they were stored, with an index.
//!
//! A duplicate window can hold millions of ids, and a single hash table or vector of that size
//! would block its shard for hundreds of milliseconds whenever it grows. The ids are therefore kept
//! in small pages, and a large index is split into many tables.
//!
//! Invariant: the index has at most one position for an id, which is the position of the id's
//! latest record, and no position below `first`.

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use std::collections::VecDeque;
use std::ops::Range;

/// Records in a page.
const PAGE: u64 = 256;
/// The maximum number of ids that are indexed in a single table.
const MAX_IN_ONE_TABLE: usize = 7_000;
/// The number of tables of an index that has outgrown [`MAX_IN_ONE_TABLE`].
const TABLES: usize = 256;

/// Where and when a message with an id was stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub sequence: StreamSequence,
    pub stored: Timestamp,
}

#[derive(Debug)]
struct Record {
    id: Box<[u8]>,
    entry: Entry,
}

#[derive(Debug)]
struct Page {
    records: Vec<Record>,
    /// The highest sequence among the page's records.
    highest: StreamSequence,
}

/// Records by position. Positions count up from zero, and the oldest record leaves first.
#[derive(Debug, Default)]
struct Pages {
    /// Each page begins at a multiple of [`PAGE`]. The first page contains the position `first`.
    pages: VecDeque<Page>,
    first: u64,
    /// The position of the next record.
    end: u64,
}

impl Pages {
    fn get(&self, position: u64) -> Option<&Record> {
        let page = (position / PAGE).checked_sub(self.first / PAGE)?;
        self.pages.get(usize::try_from(page).ok()?)?.records.get((position % PAGE) as usize)
    }

    fn push(&mut self, record: Record) {
        let sequence = record.entry.sequence;
        match self.pages.back_mut() {
            Some(page) if !self.end.is_multiple_of(PAGE) => {
                page.highest = page.highest.max(sequence);
                page.records.push(record);
            }
            _ => self.pages.push_back(Page { records: vec![record], highest: sequence }),
        }
        self.end += 1;
    }

    fn pop_oldest(&mut self) {
        self.first += 1;
        if self.first.is_multiple_of(PAGE) {
            self.pages.pop_front();
        }
    }
}

/// The position of a record. The hash is stored too, so that a table can grow without reading the
/// ids.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    hash: u64,
    position: u64,
}

/// Ids, the oldest first.
#[derive(Debug, Default)]
pub(super) struct IdLog {
    records: Pages,
    /// Zero, one or [`TABLES`] tables.
    tables: Vec<HashTable<IndexEntry>>,
    hasher: ahash::RandomState,
}

impl IdLog {
    /// Selects a table by hash bits that the tables themselves do not use. The last table gets
    /// twice as many ids as the first table. With equal shares, all tables would double in size at
    /// almost the same time, and dozens of tables would be rehashed in one turn.
    fn table_of(&self, hash: u64) -> usize {
        const ONE: u64 = 1 << 16;
        let even = (hash >> 40) % ONE;
        // x(4 - x)/3 maps 0..1 to itself, with a slope that falls from 4/3 to 2/3.
        let skewed = even * (4 * ONE - even) / (3 * ONE);
        skewed as usize * self.tables.len() / ONE as usize
    }

    /// The number of different ids.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.tables.iter().map(HashTable::len).sum()
    }

    /// The number of entries, including those of repeated and forgotten ids.
    pub(super) fn entries(&self) -> u64 {
        self.records.end - self.records.first
    }

    /// The positions of all entries.
    pub(super) fn positions(&self) -> Range<u64> {
        self.records.first..self.records.end
    }

    /// The id and the entry at a position, unless the id has a later entry or is forgotten.
    pub(super) fn at(&self, position: u64) -> Option<(&[u8], Entry)> {
        let record = self.records.get(position)?;
        (self.latest(&record.id) == Some(record.entry)).then_some((&*record.id, record.entry))
    }

    /// The latest entry of an id.
    pub(super) fn latest(&self, id: &[u8]) -> Option<Entry> {
        let hash = self.hasher.hash_one(id);
        let found = self.tables.get(self.table_of(hash))?.find(hash, |indexed| {
            indexed.hash == hash && self.records.get(indexed.position).is_some_and(|r| *r.id == *id)
        })?;
        Some(self.records.get(found.position)?.entry)
    }

    /// Adds an entry, unless the id already has this entry as its latest entry. That happens when a
    /// replica replays its log.
    pub(super) fn push(&mut self, id: &[u8], entry: Entry) {
        self.make_room();
        let hash = self.hasher.hash_one(id);
        let at = self.table_of(hash);
        let records = &mut self.records;
        let Some(table) = self.tables.get_mut(at) else { return };
        let is_it = |indexed: &IndexEntry| {
            indexed.hash == hash && records.get(indexed.position).is_some_and(|r| *r.id == *id)
        };
        let rehash = |indexed: &IndexEntry| {
            work_counter::count(1);
            indexed.hash
        };

        let slot = table.entry(hash, is_it, rehash);
        if let Slot::Occupied(known) = &slot
            && records.get(known.get().position).is_some_and(|record| record.entry == entry)
        {
            return;
        }
        slot.insert(IndexEntry { hash, position: records.end });
        records.push(Record { id: id.into(), entry });
    }

    /// Creates the first table, or splits that table when it is full.
    fn make_room(&mut self) {
        match self.tables.as_mut_slice() {
            [] => self.tables = vec![HashTable::new()],
            [only] if only.len() >= MAX_IN_ONE_TABLE => {
                let all = std::mem::take(only);
                work_counter::count(all.len());
                self.tables.resize_with(TABLES, HashTable::new);
                for indexed in all {
                    let at = self.table_of(indexed.hash);
                    if let Some(table) = self.tables.get_mut(at) {
                        table.insert_unique(indexed.hash, indexed, |indexed| indexed.hash);
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the oldest entry. The entry's id may have a later entry, or may be forgotten.
    pub(super) fn oldest(&self) -> Option<Entry> {
        Some(self.records.get(self.records.first)?.entry)
    }

    /// Removes the oldest entry.
    pub(super) fn pop_oldest(&mut self) {
        work_counter::count(1);
        if self.records.first + 1 >= self.records.end {
            // Release the memory, so that a burst of ids does not hold it permanently.
            self.records = Pages::default();
            self.tables = Vec::new();
            return;
        }
        self.unindex(self.records.first);
        self.records.pop_oldest();
    }

    /// Removes the id of a record from the index, unless the id has a later record.
    fn unindex(&mut self, position: u64) {
        let Some(record) = self.records.get(position) else { return };
        let hash = self.hasher.hash_one(&*record.id);
        let at = self.table_of(hash);
        if let Some(table) = self.tables.get_mut(at)
            && let Ok(found) = table.find_entry(hash, |indexed| indexed.position == position)
        {
            found.remove();
            // Shrink the table, because the working memory is charged for each id, not for spare
            // capacity.
            if table.capacity() > 8 * table.len().max(8) {
                table.shrink_to(2 * table.len(), |indexed| indexed.hash);
            }
        }
    }

    /// Forgets the ids whose latest entries have a sequence above `last`.
    pub(super) fn forget_above(&mut self, last: StreamSequence) {
        let pages = (self.records.first / PAGE..).zip(&self.records.pages);
        let pages: Vec<u64> =
            pages.filter(|(_, page)| page.highest > last).map(|(n, _)| n).collect();
        for position in pages.into_iter().flat_map(|page| page * PAGE..(page + 1) * PAGE) {
            work_counter::count(1);
            if self.records.get(position).is_some_and(|record| record.entry.sequence > last) {
                self.unindex(position);
            }
        }
    }

    /// The times of all entries.
    pub(super) fn times_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        self.records
            .pages
            .iter_mut()
            .flat_map(|page| &mut page.records)
            .map(|record| &mut record.entry.stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    /// Runs long enough to split the index, fill pages, and empty the log in between.
    #[test]
    fn id_log_matches_a_queue_and_map_model() {
        let (mut log, mut queue, mut latest) = (IdLog::default(), VecDeque::new(), HashMap::new());
        let mut number = 0_u64;
        for (pushes, pops) in
            [(1, 1), (256, 256), (300, 44), (12_000, 5_000), (3_000, 10_256), (2, 1)]
        {
            for _ in 0..pushes {
                number += 1;
                let id = (number * number % 20_011).to_le_bytes();
                let entry =
                    Entry { sequence: StreamSequence::new(number), stored: Timestamp::ZERO };
                log.push(&id, entry);
                log.push(&id, entry);
                queue.push_back((id, entry));
                latest.insert(id, entry);
            }
            for (id, entry) in queue.drain(..pops) {
                assert_eq!(log.oldest(), Some(entry));
                log.pop_oldest();
                if latest.get(&id) == Some(&entry) {
                    latest.remove(&id);
                }
                assert_eq!(log.latest(&id), latest.get(&id).copied());
            }
            assert_eq!(log.len(), latest.len());
            assert_eq!(log.oldest(), queue.front().map(|(_, entry)| *entry));
            assert!(latest.iter().all(|(id, entry)| log.latest(id) == Some(*entry)));
        }
    }

    #[test]
    #[ignore = "long"]
    fn the_hash_tables_of_the_id_log_do_not_all_resize_at_once() {
        let mut log = IdLog::default();
        let entry = Entry { sequence: StreamSequence::new(1), stored: Timestamp::ZERO };
        // If all tables had the same size, they would all double at about 229,000 ids, and rehash
        // some 24,000 ids in one round.
        for round in 0..125_u64 {
            let mut ids = round * 2_000..(round + 1) * 2_000;
            let (moved, ()) =
                work_counter::of(|| ids.by_ref().for_each(|id| log.push(&id.to_le_bytes(), entry)));
            assert!(moved < 20_000, "{moved} in round {round}");
        }
    }

    #[test]
    fn forgetting_ids_above_a_sequence_visits_only_pages_with_higher_sequences() {
        let (mut log, id) = (IdLog::default(), u64::to_le_bytes);
        // Sequences repeat after a truncation.
        for (number, sequence) in (0..).zip([9_999].into_iter().chain(1..10_000)) {
            let sequence = StreamSequence::new(sequence);
            log.push(&id(number), Entry { sequence, stored: Timestamp::ZERO });
        }
        let (visited, ()) = work_counter::of(|| log.forget_above(StreamSequence::new(9_990)));
        assert_eq!(visited, 2 * PAGE);
        assert_eq!((log.len(), log.latest(&id(0)), log.latest(&id(9_991))), (9_990, None, None));
    }
}
