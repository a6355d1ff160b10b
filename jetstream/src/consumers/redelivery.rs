//! Messages to be delivered again, in the order in which they are due (spec 07b §B5).
//!
//! A late acknowledgement can remove a message from any position. Its entry stays and is skipped, until stale
//! entries outnumber the live ones.

use crate::types::StreamSequence;
use std::collections::{BTreeMap, VecDeque};

/// A queue without duplicates. Invariant: what is boxed has members.
#[derive(Debug, Default)]
pub(super) struct RedeliveryQueue(Option<Box<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// Messages with the ticket they got when they were added. An entry counts if its ticket is
    /// the one in `members`.
    entries: VecDeque<(StreamSequence, u64)>,
    members: BTreeMap<StreamSequence, u64>,
    next_ticket: u64,
}

impl RedeliveryQueue {
    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |queue| queue.members.len())
    }

    pub(super) fn contains(&self, sequence: StreamSequence) -> bool {
        self.0.as_ref().is_some_and(|queue| queue.members.contains_key(&sequence))
    }

    /// Adds a message at the end, unless it is queued already.
    pub(super) fn push(&mut self, sequence: StreamSequence) {
        if self.contains(sequence) {
            return;
        }
        let queue = self.0.get_or_insert_default();
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        queue.members.insert(sequence, ticket);
        queue.entries.push_back((sequence, ticket));
    }

    /// The message that is next.
    pub(super) fn front(&mut self) -> Option<StreamSequence> {
        let queue = self.0.as_mut()?;
        while let Some((sequence, ticket)) = queue.entries.front() {
            if queue.members.get(sequence) == Some(ticket) {
                return Some(*sequence);
            }
            queue.entries.pop_front();
        }
        None
    }

    /// Takes the message out that is next.
    pub(super) fn pop(&mut self) -> Option<StreamSequence> {
        let sequence = self.front()?;
        self.remove(sequence);
        Some(sequence)
    }

    /// Takes a message out; returns whether it was queued.
    pub(super) fn remove(&mut self, sequence: StreamSequence) -> bool {
        let queue = self.0.as_mut();
        let removed = queue.is_some_and(|queue| queue.members.remove(&sequence).is_some());
        if removed {
            self.shrink();
        }
        removed
    }

    /// Keeps only messages from `first` on.
    pub(super) fn keep_from(&mut self, first: StreamSequence) {
        if let Some(queue) = &mut self.0 {
            queue.members = queue.members.split_off(&first);
            self.shrink();
        }
    }

    pub(super) fn clear(&mut self) {
        self.0 = None;
    }

    fn shrink(&mut self) {
        let Some(Queue { entries, members, .. }) = self.0.as_deref_mut() else { return };
        if members.is_empty() {
            self.clear();
        } else if entries.len() > 2 * members.len() + 16 {
            entries.retain(|(sequence, ticket)| members.get(sequence) == Some(ticket));
        }
    }

    /// Checks what the structure relies on.
    pub(super) fn check_invariants(&self) {
        let Some(queue) = &self.0 else { return };
        let valid = |entry: &&(StreamSequence, u64)| queue.members.get(&entry.0) == Some(&entry.1);
        assert!(!queue.members.is_empty());
        assert_eq!(queue.entries.iter().filter(valid).count(), queue.members.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn queue_agrees_with_a_list(operations in prop::collection::vec((0_u8..5, 1_u64..12), 0..200)) {
            let mut queue = RedeliveryQueue::default();
            let mut model: Vec<u64> = Vec::new();
            for (operation, number) in operations {
                let sequence = StreamSequence::new(number);
                match operation {
                    0 | 1 => {
                        queue.push(sequence);
                        if !model.contains(&number) {
                            model.push(number);
                        }
                    }
                    2 => {
                        let expected = (!model.is_empty()).then(|| model.remove(0));
                        prop_assert_eq!(queue.pop().map(StreamSequence::get), expected);
                    }
                    3 => {
                        prop_assert_eq!(queue.remove(sequence), model.contains(&number));
                        model.retain(|queued| *queued != number);
                    }
                    _ => {
                        queue.keep_from(sequence);
                        model.retain(|queued| *queued >= number);
                    }
                }
                queue.check_invariants();
                prop_assert_eq!(queue.len(), model.len());
                prop_assert_eq!(queue.front().map(StreamSequence::get), model.first().copied());
            }
        }
    }
}
