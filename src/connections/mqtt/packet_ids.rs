//! The packet ids that are in use on a connection. The client controls how many are in use, and a
//! shard looks for a free id for every delivery, so the search must not need a scan.

use parser::mqtt::PacketId;
use std::collections::BTreeMap;

/// A set of packet ids.
#[derive(Default)]
pub(super) struct PacketIds {
    /// The first and the last id of each run. Invariant: a free id lies between two runs.
    runs: BTreeMap<u16, u16>,
}

impl PacketIds {
    pub(super) fn insert(&mut self, id: PacketId) {
        let id = id.get();
        let first = match self.runs.range(..=id).next_back() {
            Some((_, last)) if *last >= id => return,
            Some((first, last)) if *last == id - 1 => *first,
            _ => id,
        };
        let last = id.checked_add(1).and_then(|next| self.runs.remove(&next)).unwrap_or(id);
        self.runs.insert(first, last);
    }

    pub(super) fn remove(&mut self, id: PacketId) {
        let id = id.get();
        let Some((first, last)) = self.run_of(id) else { return };
        if id < last {
            self.runs.insert(id + 1, last);
        }
        if first < id {
            self.runs.insert(first, id - 1);
        } else {
            self.runs.remove(&first);
        }
    }

    /// Returns the first free id from `start` on, wrapping around after the highest id.
    pub(super) fn next_free(&self, start: u16) -> Option<PacketId> {
        let from = |id: u16| match self.run_of(id) {
            Some((_, last)) => last.checked_add(1),
            None => Some(id),
        };
        from(start.max(1)).or_else(|| from(1)).and_then(PacketId::new)
    }

    fn run_of(&self, id: u16) -> Option<(u16, u16)> {
        let (first, last) = self.runs.range(..=id).next_back()?;
        (*last >= id).then_some((*first, *last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_util::random::Random;
    use std::collections::BTreeSet;

    #[test]
    fn the_next_free_id_is_the_one_that_a_scan_finds() {
        let mut ids = PacketIds::default();
        let mut model: BTreeSet<u16> = BTreeSet::new();
        let mut random = Random::new(1);
        for _ in 0..5_000 {
            // Pick ids near 0 and near `u16::MAX`, so that the search has to wrap around.
            let [changed, start] = [(); 2].map(|()| (random.below(16) as u16).wrapping_sub(8));
            let Some(id) = PacketId::new(changed) else { continue };
            if random.below(3) > 0 {
                ids.insert(id);
                model.insert(changed);
            } else {
                ids.remove(id);
                model.remove(&changed);
            }
            let free = (start.max(1)..=u16::MAX).chain(1..start).find(|it| !model.contains(it));
            assert_eq!(ids.next_free(start).map(PacketId::get), free);
        }

        (1..=u16::MAX).filter_map(PacketId::new).for_each(|id| ids.insert(id));
        assert_eq!((ids.next_free(9), ids.runs.len()), (None, 1));
    }
}
