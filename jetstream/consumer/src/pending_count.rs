//! The number of messages that a consumer has not delivered yet, which the API calls `num_pending`.

use super::Turn;
use super::num_pending::CountResult;
use jetstream_api::types::StreamSequence;
use jetstream_store::PendingCount;
use jetstream_store::error::StoreResult;

/// The number of messages that a consumer has not delivered yet.
///
/// Invariant: each stored message is counted exactly once, either by a full count or by
/// [`NumPending::stored`]. A full count runs only when all earlier removals have been reported,
/// because they would otherwise be subtracted again.
#[derive(Default)]
pub(super) struct NumPending {
    /// May be negative while the count is out of date.
    count: i64,
    /// The last sequence included in the last full count.
    counted_through: StreamSequence,
    /// Boxed, because a recount is rare and an idle consumer must stay small.
    recount: Option<Box<Recount>>,
}

#[derive(Default)]
struct Recount {
    /// A count computed in advance for the update or reset that is running.
    prepared: Option<CountResult>,
    /// The driver must recount the messages, once it has reported all removals.
    is_stale: bool,
}

impl NumPending {
    pub(super) fn get(&self) -> u64 {
        u64::try_from(self.count).unwrap_or(0)
    }

    /// Counts a matching message, unless the last full count has included it.
    pub(super) fn stored(&mut self, sequence: StreamSequence) {
        self.count += i64::from(sequence > self.counted_through);
    }

    /// Records that a message was delivered or removed.
    pub(super) fn decrement(&mut self) {
        self.count -= 1;
    }

    pub(super) fn set(&mut self, count: u64) {
        self.count = i64::try_from(count).unwrap_or(i64::MAX);
    }

    /// Resets the count to zero, because the consumer is past `last`, the stream's last message.
    pub(super) fn reached_end(&mut self, last: StreamSequence) {
        if self.count != 0 {
            self.count = 0;
            self.counted_through = last;
        }
    }

    pub(super) fn is_stale(&self) -> bool {
        self.recount.as_ref().is_some_and(|recount| recount.is_stale)
    }

    pub(super) fn mark_stale(&mut self) {
        self.recount.get_or_insert_default().is_stale = true;
    }

    /// Applies the result of a full count. After an error, the previous count is kept.
    pub(super) fn counted(&mut self, result: StoreResult<PendingCount>) -> StoreResult<()> {
        if let Some(recount) = &mut self.recount {
            recount.is_stale = false;
        }
        self.release_recount();
        let pending = result?;
        self.set(pending.total);
        self.counted_through = pending.valid_through;
        Ok(())
    }

    pub(super) fn prepared(&self) -> Option<&CountResult> {
        self.recount.as_ref()?.prepared.as_ref()
    }

    pub(super) fn set_prepared(&mut self, counted: Option<CountResult>) {
        if counted.is_some() || self.recount.is_some() {
            self.recount.get_or_insert_default().prepared = counted;
            self.release_recount();
        }
    }

    fn release_recount(&mut self) {
        self.recount.take_if(|recount| !recount.is_stale && recount.prepared.is_none());
    }

    /// Caps the count at the number of messages that the stream can have from `next` on.
    pub(super) fn cap(&mut self, next: StreamSequence, turn: &Turn<'_>) {
        let state = turn.store.fast_state();

        if next > state.last_seq {
            self.set(0);
        } else if self.get() > 0 {
            let ahead = state.last_seq.get().saturating_sub(next.get()).saturating_add(1);
            self.set(self.get().min(state.messages).min(ahead));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_is_counted_once_and_the_count_resets_at_the_end_of_the_stream() {
        let mut pending =
            NumPending { count: 2, counted_through: 5.into(), ..NumPending::default() };
        (4..=6).for_each(|sequence| pending.stored(sequence.into()));
        assert_eq!(pending.get(), 3);
        (0..4).for_each(|_| pending.decrement());
        assert_eq!(pending.get(), 0);
        pending.reached_end(7.into());
        (7..=8).for_each(|sequence| pending.stored(sequence.into()));
        assert_eq!(pending.get(), 1);
    }
}
