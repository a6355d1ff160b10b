//! Messages to be delivered again, in the order in which they are due.
//!
//! A late acknowledgement can remove a message from any position, so each message has a ticket that
//! gives its position in the queue.

use super::passes::MAX_CHECKED_PER_TURN;
use crate::store::paged_map::PagedMap;
use jetstream_api::types::StreamSequence;
use jetstream_util::work_counter;

/// A queue without duplicates. Invariant: the boxed queue is never empty.
#[derive(Debug, Default)]
pub(super) struct RedeliveryQueue(Option<Box<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    by_ticket: PagedMap<u64, StreamSequence>,
    tickets: PagedMap<StreamSequence, u64>,
    next_ticket: u64,
    /// The messages that were removed from `tickets` in bulk, and must still be removed from
    /// `by_ticket`.
    stale: Vec<PagedMap<StreamSequence, u64>>,
}

impl RedeliveryQueue {
    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |queue| queue.tickets.len())
    }

    pub(super) fn contains(&self, sequence: StreamSequence) -> bool {
        self.0.as_ref().is_some_and(|queue| queue.tickets.contains_key(&sequence))
    }

    /// Adds a message at the end, unless it is queued already.
    pub(super) fn push(&mut self, sequence: StreamSequence) {
        if self.contains(sequence) {
            return;
        }
        let queue = self.0.get_or_insert_default();
        queue.tickets.insert(sequence, queue.next_ticket);
        queue.by_ticket.insert(queue.next_ticket, sequence);
        queue.next_ticket += 1;
    }

    /// Returns the next message.
    pub(super) fn front(&self) -> Option<StreamSequence> {
        let Queue { by_ticket, tickets, stale, .. } = self.0.as_deref()?;
        let is_queued = |(ticket, sequence): &(&u64, &StreamSequence)| {
            stale.is_empty() || tickets.get(sequence) == Some(ticket)
        };
        by_ticket.iter().find(is_queued).map(|(_, sequence)| *sequence)
    }

    /// Removes and returns the next message.
    pub(super) fn pop(&mut self) -> Option<StreamSequence> {
        let sequence = self.front()?;
        self.remove(sequence);
        Some(sequence)
    }

    /// Removes a message. Returns whether it was queued.
    pub(super) fn remove(&mut self, sequence: StreamSequence) -> bool {
        let Some(queue) = &mut self.0 else { return false };
        let Some(ticket) = queue.tickets.remove(&sequence) else { return false };
        queue.by_ticket.remove(&ticket);
        if queue.tickets.is_empty() {
            self.clear();
        }
        true
    }

    /// Keeps only messages from `first` on.
    pub(super) fn keep_from(&mut self, first: StreamSequence) {
        let Some(queue) = &mut self.0 else { return };
        let gone = queue.tickets.take_below(&first);
        if queue.tickets.is_empty() {
            return self.clear();
        }
        if !gone.is_empty() {
            queue.stale.push(gone);
            self.remove_stale();
        }
    }

    /// Whether [`RedeliveryQueue::keep_from`] has left entries to clean up.
    /// [`RedeliveryQueue::front`] is slow until the cleanup is complete.
    pub(super) fn has_stale(&self) -> bool {
        self.0.as_ref().is_some_and(|queue| !queue.stale.is_empty())
    }

    /// Does a part of the work that [`RedeliveryQueue::keep_from`] has left.
    pub(super) fn remove_stale(&mut self) {
        let Some(queue) = &mut self.0 else { return };
        let Some(mut part) = queue.stale.pop() else { return };
        let end = part.keys().nth(MAX_CHECKED_PER_TURN).copied();
        if let Some(end) = end {
            let mut rest = part;
            part = rest.take_below(&end);
            queue.stale.push(rest);
        }
        work_counter::count(part.len());
        for ticket in part.values() {
            queue.by_ticket.remove(ticket);
        }
    }

    pub(super) fn clear(&mut self) {
        self.0 = None;
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        let Some(Queue { by_ticket, tickets, stale, .. }) = self.0.as_deref() else { return };
        let all = || stale.iter().chain([tickets]);
        assert!(!tickets.is_empty() && by_ticket.len() == all().map(PagedMap::len).sum::<usize>());
        assert!(
            all().flat_map(PagedMap::iter).all(|(at, ticket)| by_ticket.get(ticket) == Some(at))
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn bulk_removed_messages_are_cleaned_up_in_parts_and_never_delivered() {
        let (mut queue, last) = (RedeliveryQueue::default(), 3 * MAX_CHECKED_PER_TURN as u64);
        (1..=last).for_each(|number| queue.push(number.into()));
        queue.keep_from(last.into());
        for _ in 0..2 {
            assert!(queue.has_stale());
            assert_eq!((queue.front(), queue.len()), (Some(last.into()), 1));
            queue.check_invariants();
            queue.remove_stale();
        }
        assert!(!queue.has_stale());
        assert_eq!(queue.pop(), Some(last.into()));
    }

    proptest! {
        #[test]
        fn redelivery_queue_matches_a_list_model(operations in prop::collection::vec((0_u8..5, 1_u64..12), 0..200)) {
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
