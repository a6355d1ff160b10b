//! Iterating over the messages of a filter that matches few subjects.
//!
//! For every subject that matched when the cursor was created, the cursor holds the first message
//! that it has not passed yet, and follows the subject's links from there. A cursor covers only the
//! messages that existed at its creation, because later messages may have subjects that the cursor
//! does not know.

use super::Slots;
use crate::filter::SubjectFilter;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The maximum number of messages a cursor skips to reach the start of a search; beyond that, a new
/// cursor is cheaper.
const MAX_PASSED: usize = 256;

/// The next matches of a filter.
#[derive(Debug)]
pub(super) struct MatchCursor {
    filter: SubjectFilter,
    /// The start of the latest search. The cursor cannot answer for earlier sequences.
    from: u64,
    /// The store's last sequence when the cursor was created.
    end: u64,
    next: BinaryHeap<Reverse<u64>>,
}

impl MatchCursor {
    /// A cursor over the first messages, at or after `from`, of all subjects that match.
    pub(super) fn new(filter: &SubjectFilter, from: u64, end: u64, firsts: Vec<u64>) -> Self {
        let next = firsts.into_iter().map(Reverse).collect();
        MatchCursor { filter: filter.clone(), from, end, next }
    }

    /// The first match at or after `start`; `None` when the cursor cannot tell.
    pub(super) fn next(
        &mut self,
        slots: &Slots,
        filter: &SubjectFilter,
        start: u64,
    ) -> Option<u64> {
        if start < self.from || self.filter != *filter {
            return None;
        }
        self.from = start;
        for _ in 0..MAX_PASSED {
            let Reverse(first) = *self.next.peek()?;
            // If the message was removed, its link to the subject's next message is gone too, so
            // the cursor gives up.
            let slot = slots.get(first)?;
            if first > self.end {
                return None;
            }
            if first >= start {
                return Some(first);
            }
            self.next.pop();
            if slot.next != 0 {
                self.next.push(Reverse(slot.next));
            }
        }
        None
    }
}
