//! An ordered map that needs no allocation for one entry.
//!
//! Most nodes of a subject list have one child or one value, and a B-tree allocates room for
//! eleven.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Bound;

#[derive(Clone, Debug, Default)]
pub(super) enum SmallMap<K, V> {
    #[default]
    Empty,
    One(K, V),
    /// Never empty.
    #[expect(clippy::box_collection, reason = "a thin pointer keeps the other variants small")]
    Many(Box<BTreeMap<K, V>>),
}

impl<K, V> SmallMap<K, V> {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, SmallMap::Empty)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            SmallMap::Empty => 0,
            SmallMap::One(..) => 1,
            SmallMap::Many(map) => map.len(),
        }
    }

    /// The entries in the order of their keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (one, many) = match self {
            SmallMap::Empty => (None, None),
            SmallMap::One(key, value) => (Some((key, value)), None),
            SmallMap::Many(map) => (None, Some(map.iter())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self {
            SmallMap::Empty => None,
            SmallMap::One(only, value) => (only.borrow() == key).then_some(value),
            SmallMap::Many(map) => map.get(key),
        }
    }

    /// The smallest key that is not below `start`.
    pub(super) fn first_key_from<Q: Ord + ?Sized>(&self, start: &Q) -> Option<&K>
    where
        K: Borrow<Q>,
    {
        match self {
            SmallMap::Empty => None,
            SmallMap::One(only, _) => (only.borrow() >= start).then_some(only),
            SmallMap::Many(map) => {
                let from = (Bound::Included(start), Bound::Unbounded);
                map.range::<Q, _>(from).next().map(|(key, _)| key)
            }
        }
    }

    /// Sets the value of a key.
    pub(super) fn insert(&mut self, key: K, value: V) {
        *self = match std::mem::take(self) {
            SmallMap::One(first, other) if first != key => {
                SmallMap::Many(Box::new([(first, other), (key, value)].into()))
            }
            SmallMap::Empty | SmallMap::One(..) => SmallMap::One(key, value),
            SmallMap::Many(mut map) => {
                map.insert(key, value);
                SmallMap::Many(map)
            }
        };
    }

    /// Removes a key, and returns whether it was there.
    pub(super) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        let (found, is_empty) = match self {
            SmallMap::Many(map) => (map.remove(key).is_some(), map.is_empty()),
            _ => {
                let found = self.get(key).is_some();
                (found, found)
            }
        };
        if is_empty {
            *self = SmallMap::Empty;
        }
        found
    }
}
