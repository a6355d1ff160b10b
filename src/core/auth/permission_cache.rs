//! A small cache of permission results by subject, for publish and delivery checks.

use ahash::RandomState;
use hashbrown::HashTable;

/// Entries dropped at once when the cache is over its bound.
const MAX_DROPPED_PER_TURN: usize = 33;

struct CachedVerdict {
    hash: u64,
    subject_len: usize,
    /// The subject and the queue group, concatenated.
    key: Box<[u8]>,
    verdict: bool,
}

/// A bounded cache of verdicts by subject and queue group (empty for none).
pub struct PermissionCache {
    table: HashTable<CachedVerdict>,
    hasher: RandomState,
    bound: usize,
}

impl PermissionCache {
    /// An empty cache for `bound` entries. Allocates nothing yet.
    pub fn new(bound: usize) -> PermissionCache {
        PermissionCache { table: HashTable::new(), hasher: RandomState::new(), bound }
    }

    /// Returns the cached verdict for a subject and queue group, or else the result of `validate`.
    #[inline]
    pub fn get(&mut self, subject: &[u8], queue: &[u8], validate: impl FnOnce() -> bool) -> bool {
        let hash = if queue.is_empty() {
            self.hasher.hash_one(subject)
        } else {
            self.hasher.hash_one((subject, queue))
        };
        let known = self.table.find(hash, |e| {
            e.hash == hash
                && e.key.get(..e.subject_len) == Some(subject)
                && e.key.get(e.subject_len..) == Some(queue)
        });
        match known {
            Some(entry) => entry.verdict,
            None => self.learn(hash, subject, queue, validate()),
        }
    }

    #[cold]
    fn learn(&mut self, hash: u64, subject: &[u8], queue: &[u8], verdict: bool) -> bool {
        let key = [subject, queue].concat().into_boxed_slice();
        let entry = CachedVerdict { hash, subject_len: subject.len(), key, verdict };
        self.table.insert_unique(hash, entry, |e| e.hash);
        if self.table.len() > self.bound {
            let mut dropped = 0;
            // The hash keys are random, so the first entries of the table are an arbitrary
            // selection.
            self.table.retain(|e| {
                let drop = dropped < MAX_DROPPED_PER_TURN && e.hash != hash;
                dropped += usize::from(drop);
                !drop
            });
        }
        verdict
    }

    /// How many verdicts are known.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_verdict_is_not_computed_again() {
        let mut verdicts = PermissionCache::new(8);
        for (subject, queue, verdict) in [
            ("a.b", "", true),
            ("a", "", false),
            ("a", "b", true),
            ("ab", "", false),
            ("", "", true),
        ] {
            let (s, q) = (subject.as_bytes(), queue.as_bytes());
            assert_eq!(verdicts.get(s, q, || verdict), verdict);
            assert_eq!(verdicts.get(s, q, || panic!("judged again")), verdict, "{subject} {queue}");
        }
    }

    #[test]
    fn the_cache_stays_within_its_bound_and_keeps_the_latest_verdict() {
        let mut verdicts = PermissionCache::new(128);
        for n in 0..10_000_u32 {
            let subject = format!("subject.{n}");
            verdicts.get(subject.as_bytes(), b"", || n % 2 == 0);
            assert!(verdicts.len() <= 128);
            let known = verdicts.get(subject.as_bytes(), b"", || panic!("judged again"));
            assert_eq!(known, n % 2 == 0);
        }
        assert!(verdicts.len() > 128 - MAX_DROPPED_PER_TURN - 1);
    }
}
