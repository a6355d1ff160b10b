//! The ordered map for a consumer's pending messages, of which there may be millions.
//!
//! A shard must copy, split and drop such a map within one turn, and a `BTreeMap` with a million
//! entries needs tens of milliseconds for that. Here, these operations cost one step for each page,
//! and copies share a page until one of the copies changes the page.
//!
//! Invariants: a page's bound is at most its first key, and above all keys of earlier pages; only
//! the sole page may be empty; no page has more than [`PAGE`] entries.

use std::collections::VecDeque;
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use thin_vec::ThinVec;

/// The maximum number of entries of a page. Debug builds have small pages, so that the tests of all
/// crates cross page boundaries.
const PAGE: usize = if cfg!(debug_assertions) { 8 } else { 256 };
/// The capacity up to which an emptied page is kept for the next entry.
const KEPT: usize = 16;
/// The maximum number of pages of a map whose invariants are checked. The check runs after every
/// call of a consumer.
const MAX_CHECKED_PAGES: usize = 8;

/// A map with the methods of `BTreeMap` that consumers need. Adding at the end and removing at the
/// start are fastest.
#[derive(Clone)]
pub struct PagedMap<K, V> {
    /// A `ThinVec` takes one word, which matters because every idle consumer has five maps.
    pages: ThinVec<Page<K, V>>,
    len: usize,
}

#[derive(Clone)]
struct Page<K, V> {
    bound: K,
    entries: Arc<VecDeque<(K, V)>>,
}

impl<K: Copy + Ord, V: Clone> Page<K, V> {
    fn new(bound: K, entries: VecDeque<(K, V)>) -> Self {
        Page { bound, entries: Arc::new(entries) }
    }

    fn search(&self, key: &K) -> Result<usize, usize> {
        match (self.entries.front(), self.entries.back()) {
            (Some((first, _)), _) if first == key => Ok(0),
            (_, Some((last, _))) if last < key => Err(self.entries.len()),
            _ => self.entries.binary_search_by(|(other, _)| other.cmp(key)),
        }
    }

    fn entries_mut(&mut self) -> &mut VecDeque<(K, V)> {
        Arc::make_mut(&mut self.entries)
    }
}

impl<K: Copy + Ord, V: Clone> PagedMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = PagedMap::default();
    }

    /// The position of the page that has `key`, or would get it.
    fn page_of(&self, key: &K) -> usize {
        if self.pages.last().is_some_and(|last| last.bound <= *key) {
            return self.pages.len() - 1;
        }
        self.pages.partition_point(|page| page.bound <= *key).saturating_sub(1)
    }

    /// The value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        let page = self.pages.get(self.page_of(key))?;
        page.entries.get(page.search(key).ok()?).map(|(_, value)| value)
    }

    /// The value of `key`, to change it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let position = self.page_of(key);
        let page = self.pages.get_mut(position)?;
        let index = page.search(key).ok()?;
        page.entries_mut().get_mut(index).map(|(_, value)| value)
    }

    /// Whether `key` has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Sets the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        let position = self.page_of(&key);
        let is_last = position + 1 >= self.pages.len();
        let page = self.pages.get_mut(position);
        // Start a new page instead of splitting, so that entries in ascending order leave full
        // pages.
        let follows = |page: &Page<K, V>| is_last && page.search(&key) == Err(PAGE);
        let Some(page) = page.filter(|page| !follows(page)) else {
            self.pages.push(Page::new(key, VecDeque::from([(key, value)])));
            self.len += 1;
            return;
        };

        match page.search(&key) {
            Ok(index) => {
                if let Some(entry) = page.entries_mut().get_mut(index) {
                    entry.1 = value;
                }
            }
            Err(_) if page.entries.len() == PAGE => {
                let upper = page.entries_mut().split_off(PAGE / 2);
                let bound = upper.front().map_or(key, |(first, _)| *first);
                self.pages.insert(position + 1, Page::new(bound, upper));
                self.insert(key, value);
            }
            Err(index) => {
                page.bound = page.bound.min(key);
                page.entries_mut().insert(index, (key, value));
                self.len += 1;
            }
        }
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let position = self.page_of(key);
        let page = self.pages.get_mut(position)?;
        let index = page.search(key).ok()?;
        let (_, value) = page.entries_mut().remove(index)?;
        self.len -= 1;
        if page.entries.len() <= PAGE / 4 {
            self.merge_small(position);
        }
        Some(value)
    }

    /// Drops an empty page, or merges a small page with a small neighbour, so that memory use stays
    /// proportional to the number of entries.
    fn merge_small(&mut self, position: usize) {
        if let [sole] = self.pages.as_slice() {
            if self.len == 0 && sole.entries.capacity() > KEPT {
                self.clear();
            }
            return;
        }
        if self.pages.get(position).is_some_and(|page| page.entries.is_empty()) {
            self.pages.remove(position);
            return;
        }
        for lower in [position.saturating_sub(1), position] {
            if let Some([first, second]) = self.pages.get_mut(lower..lower + 2)
                && first.entries.len() + second.entries.len() <= PAGE / 2
            {
                first.entries_mut().extend(second.entries.iter().cloned());
                self.pages.remove(lower + 1);
                return;
            }
        }
    }

    /// Removes the entries below `key`, and returns them.
    pub fn take_below(&mut self, key: &K) -> Self {
        if self.first_key_value().is_none_or(|(first, _)| first >= key) {
            return PagedMap::default();
        }
        let mut pages: ThinVec<_> = self.pages.drain(..self.page_of(key)).collect();
        if let Some(page) = self.pages.first_mut() {
            let (Ok(count) | Err(count)) = page.search(key);
            if count == page.entries.len() {
                pages.push(self.pages.remove(0));
            } else if count > 0 {
                pages.push(Page::new(page.bound, page.entries_mut().drain(..count).collect()));
            }
        }
        let len = pages.iter().map(|page| page.entries.len()).sum();
        self.len -= len;
        PagedMap { pages, len }
    }

    /// The entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.pages.first()?.entries.front().map(|(key, value)| (key, value))
    }

    /// The entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.pages.last()?.entries.back().map(|(key, value)| (key, value))
    }

    /// The entries, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.pages.iter().flat_map(|page| page.entries.iter()).map(|(key, value)| (key, value))
    }

    /// The entries with keys in `range`, in order.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        let (start, end) = (range.start_bound().cloned(), range.end_bound().cloned());
        let position = match &start {
            Bound::Included(key) | Bound::Excluded(key) => self.page_of(key),
            Bound::Unbounded => 0,
        };
        let from_start = self.pages.iter().skip(position).flat_map(move |page| {
            let is_before = |(key, _): &(K, V)| !(start, Bound::Unbounded).contains(key);
            page.entries.range(page.entries.partition_point(is_before)..)
        });
        let within = from_start.take_while(move |(key, _)| (Bound::Unbounded, end).contains(key));
        within.map(|(key, value)| (key, value))
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Panics if the pages of a small map would hide an entry from a search, or from the count.
    pub(crate) fn check_invariants(&self) {
        if self.pages.len() > MAX_CHECKED_PAGES {
            return;
        }

        let mut highest: Option<K> = None;
        for Page { bound, entries } in self.pages.iter() {
            assert!(entries.len() <= PAGE && (!entries.is_empty() || self.pages.len() == 1));
            assert!(highest.is_none_or(|key| key < *bound), "pages overlap");
            assert!(entries.front().is_none_or(|(first, _)| bound <= first), "bound of a page");
            highest = entries.back().map(|(key, _)| *key);
        }
        assert_eq!(self.len, self.pages.iter().map(|page| page.entries.len()).sum::<usize>());
    }
}

impl<K, V> Default for PagedMap<K, V> {
    fn default() -> Self {
        PagedMap { pages: ThinVec::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V: Clone + PartialEq> PartialEq for PagedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        // An unchanged copy is recognised in one step for each page.
        let mut pages = self.pages.iter().zip(other.pages.iter());
        let is_copy = pages.all(|(own, other)| Arc::ptr_eq(&own.entries, &other.entries));
        self.len == other.len && (is_copy || self.iter().eq(other.iter()))
    }
}

impl<K: Copy + Ord, V: Clone + Eq> Eq for PagedMap<K, V> {}

impl<K: Copy + Ord + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for PagedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Copy + Ord, V: Clone> FromIterator<(K, V)> for PagedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = PagedMap::default();
        entries.into_iter().for_each(|(key, value)| map.insert(key, value));
        map
    }
}

impl<K: Copy + Ord, V: Clone, const N: usize> From<[(K, V); N]> for PagedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn check(map: &PagedMap<u8, u32>, model: &BTreeMap<u8, u32>) {
        assert!(map.iter().eq(model) && map.len() == model.len());
        assert_eq!(map.first_key_value(), model.first_key_value());
        assert_eq!(map.last_key_value(), model.last_key_value());
        assert!(model.iter().all(|(key, value)| map.get(key) == Some(value)));
        assert!(map.pages.iter().all(|page| page.entries.len() <= PAGE));
        assert!(map.pages.len() == 1 || map.pages.iter().all(|page| !page.entries.is_empty()));
    }

    proptest! {
        #[test]
        #[ignore = "long"]
        fn paged_map_matches_a_btree_map_and_clones_are_independent(
            operations in prop::collection::vec((0_u8..20, 0_u8..90, 0_u8..90), 0..400),
        ) {
            let (mut map, mut model) = (PagedMap::default(), BTreeMap::new());
            let mut copy = (map.clone(), model.clone());
            for (value, (operation, key, other)) in (0_u32..).zip(operations) {
                match operation {
                    0..=8 => {
                        map.insert(key, value);
                        model.insert(key, value);
                    }
                    9..=14 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    15 => {
                        map.get_mut(&key).into_iter().for_each(|old| *old = value);
                        model.get_mut(&key).into_iter().for_each(|old| *old = value);
                    }
                    16 if other < 30 => {
                        let kept = model.split_off(&key);
                        check(&map.take_below(&key), &std::mem::replace(&mut model, kept));
                    }
                    17 | 18 => copy = (map.clone(), model.clone()),
                    _ => {
                        let (low, high) = (key.min(other), key.max(other));
                        prop_assert!(map.range(low..high).eq(model.range(low..high)));
                        prop_assert!(map.range(..=high).eq(model.range(..=high)));
                        prop_assert!(map.range(low..).eq(model.range(low..)));
                    }
                }
                check(&map, &model);
                check(&copy.0, &copy.1);
            }
        }
    }

    #[test]
    fn pages_are_full_when_filled_in_order_and_merge_when_few_entries_stay() {
        let mut map: PagedMap<usize, ()> = (0..100 * PAGE).map(|key| (key, ())).collect();
        assert_eq!(map.pages.len(), 100);
        for key in (0..100 * PAGE).filter(|key| key % PAGE != 0) {
            map.remove(&key);
        }
        assert!(map.pages.len() <= 2 * map.len().div_ceil(PAGE / 2), "{}", map.pages.len());
    }
}
