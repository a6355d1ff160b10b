//! Remembers which QoS 2 messages were released recently.
//!
//! A client that loses its connection between PUBREL and PUBCOMP repeats the PUBREL, and the
//! message may still be staged. A message id prevents the message from being stored twice; this
//! module prevents it from reaching live subscribers twice.

use super::api::StoredMessage;
use ahash::RandomState;
use parking_lot::Mutex;
use std::collections::HashSet;

/// At least this many releases are remembered, and at most twice as many.
const REMEMBERED: usize = 16_384;

/// The recent releases of all accounts on this server.
#[derive(Default)]
pub(super) struct Releases {
    hasher: RandomState,
    /// Hashes of the staged messages: the newer generation, then the older one.
    generations: Mutex<[HashSet<u64>; 2]>,
}

impl Releases {
    /// Records the release of a staged message. Returns whether this is the message's first
    /// release.
    pub(super) fn is_first(&self, account: u32, staged: &StoredMessage) -> bool {
        let key = self.hasher.hash_one((account, &staged.subject, staged.seq, &staged.time));
        let [newer, older] = &mut *self.generations.lock();
        if newer.len() >= REMEMBERED {
            *older = std::mem::take(newer);
        }
        newer.insert(key) && !older.contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_qos_2_releases_are_remembered_as_duplicates() {
        let (releases, mut staged) = (Releases::default(), StoredMessage::default());
        let mut release = |account, sequence: usize| {
            staged.seq = sequence as u64;
            releases.is_first(account, &staged)
        };
        assert_eq!([release(1, 0), release(1, 0), release(2, 0)], [true, false, true]);
        assert!((1..=2 * REMEMBERED).all(|sequence| release(1, sequence)));
        assert_eq!([release(1, REMEMBERED + 1), release(1, 0)], [false, true]);
    }
}
