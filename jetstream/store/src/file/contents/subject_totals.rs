//! Counting the subjects of a store while all its blocks are read.
//!
//! The subject tree is built for lookups and matching; counting millions of messages in it in
//! random order is dominated by cache misses. So messages are counted in hash tables, and each
//! subject is inserted into the tree once. There are many tables, and a block's subjects are first
//! grouped by table: each table is small enough to stay in the CPU cache, and threads that read
//! different blocks rarely contend for one.

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use parking_lot::Mutex;

use super::subjects::SubjectInfo;
use crate::file::block::block_index::word_at;
use sublist::stree::SubjectTree;

#[derive(Debug)]
struct Entry {
    hash: u64,
    /// The subject's offset in `names`.
    start: usize,
    len: usize,
    total: u64,
    first_block: u32,
    last_block: u32,
}

#[derive(Debug, Default)]
struct Table {
    entries: HashTable<Entry>,
    names: Vec<u8>,
}

const TABLES: usize = 256;

/// How often each subject was seen, and in which blocks.
#[derive(Debug)]
pub(in crate::file) struct SubjectTotals {
    tables: Vec<Mutex<Table>>,
    hasher: ahash::RandomState,
}

impl Default for SubjectTotals {
    fn default() -> Self {
        SubjectTotals {
            tables: (0..TABLES).map(|_| Mutex::default()).collect(),
            hasher: ahash::RandomState::with_seeds(1, 2, 3, 4),
        }
    }
}

/// Selects a table by hash bits that the tables themselves do not use first.
fn table_of(hash: u64) -> usize {
    (hash >> 40) as usize % TABLES
}

impl SubjectTotals {
    /// Counts one message in `block` for each of `subjects`.
    pub(in crate::file) fn add(&self, subjects: &[&[u8]], block: u32) {
        let runs = subjects.chunk_by(|a, b| a == b).map(|run| (run[0], run.len() as u64));
        self.add_counts(runs, block);
    }

    /// Counts the given number of messages in `block` for each subject.
    pub(in crate::file) fn add_counts<'a>(
        &self,
        counts: impl Iterator<Item = (&'a [u8], u64)>,
        block: u32,
    ) {
        let hashed =
            Vec::from_iter(counts.map(|(name, count)| (self.hasher.hash_one(name), name, count)));

        // A counting sort by table, so that each table is locked only once.
        let mut ends = [0usize; TABLES];
        for (hash, ..) in &hashed {
            ends[table_of(*hash)] += 1;
        }
        let mut start = 0;
        for end in &mut ends {
            let count = *end;
            *end = start;
            start += count;
        }

        let mut sorted: Vec<(u64, &[u8], u64)> = vec![(0, &[], 0); hashed.len()];
        for (hash, subject, count) in hashed {
            let end = &mut ends[table_of(hash)];
            sorted[*end] = (hash, subject, count);
            *end += 1;
        }

        let mut start = 0;
        for (table, end) in self.tables.iter().zip(ends) {
            if end > start {
                let mut table = table.lock();
                for (hash, name, count) in &sorted[start..end] {
                    table.add(name, *hash, *count, block);
                }
                start = end;
            }
        }
    }

    /// Moves the counts into an empty tree.
    pub(in crate::file) fn move_to(self, tree: &mut SubjectTree<SubjectInfo>) {
        let tables: Vec<Table> = self.tables.into_iter().map(Mutex::into_inner).collect();
        let all = || {
            tables
                .iter()
                .flat_map(|table| table.entries.iter().map(|entry| (table.name(entry), entry)))
        };

        let common = all().map(|(name, _)| name).reduce(common_start).unwrap_or_default().len();
        let mut entries: Vec<(u64, &[u8], &Entry)> =
            all().map(|(name, entry)| (word_at(name, common), name, entry)).collect();
        // Inserting in sorted order keeps consecutive inserts close together in the tree. Most
        // subjects differ in the eight bytes after the common prefix, so the sort rarely compares
        // whole subjects.
        entries.sort_unstable_by_key(|(word, name, _)| (*word, *name));

        for (_, name, entry) in entries {
            let info = SubjectInfo {
                total: entry.total,
                first_block: entry.first_block,
                last_block: entry.last_block,
                last: 0,
            };
            if !name.is_empty() {
                tree.insert(name, info);
            }
        }
    }
}

fn common_start<'a>(a: &'a [u8], b: &[u8]) -> &'a [u8] {
    let len = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    a.get(..len).unwrap_or_default()
}

impl Table {
    fn name(&self, entry: &Entry) -> &[u8] {
        self.names.get(entry.start..entry.start + entry.len).unwrap_or_default()
    }

    fn add(&mut self, subject: &[u8], hash: u64, count: u64, block: u32) {
        let names = &mut self.names;
        let slot = self.entries.entry(
            hash,
            |entry| {
                entry.hash == hash
                    && names.get(entry.start..entry.start + entry.len) == Some(subject)
            },
            |entry| entry.hash,
        );
        match slot {
            Slot::Occupied(mut found) => {
                let entry = found.get_mut();
                entry.total += count;
                entry.first_block = entry.first_block.min(block);
                entry.last_block = entry.last_block.max(block);
            }
            Slot::Vacant(free) => {
                let (start, len) = (names.len(), subject.len());
                names.extend_from_slice(subject);
                free.insert(Entry {
                    hash,
                    start,
                    len,
                    total: count,
                    first_block: block,
                    last_block: block,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_totals_track_the_count_and_the_first_and_last_block() {
        let totals = SubjectTotals::default();
        let names: Vec<String> = (0..1000).map(|n| format!("orders.{n}")).collect();
        for block in [4, 9, 3] {
            let subjects: Vec<&[u8]> =
                names.iter().step_by(block as usize).map(|name| name.as_bytes()).collect();
            totals.add(&subjects, block);
            totals.add(&subjects[..1], block);
            totals.add(&[], block);
        }
        let mut tree = SubjectTree::default();
        totals.move_to(&mut tree);
        for (n, name) in names.iter().enumerate() {
            let blocks: Vec<u32> =
                [3, 4, 9].into_iter().filter(|b| (n as u32).is_multiple_of(*b)).collect();
            let expected = blocks.first().map(|first| SubjectInfo {
                total: if n == 0 { 6 } else { blocks.len() as u64 },
                first_block: *first,
                last_block: *blocks.last().unwrap_or(first),
                last: 0,
            });
            assert_eq!(tree.find(name.as_bytes()).copied(), expected, "{name}");
        }
    }
}
