//! Handles lookups of the next message that are too slow for one turn
//! ([`jetstream_store::read_budget`]). The driver repeats such a lookup in a job. A timer retries
//! lookups that have failed.

use super::delivery::load_known;
use super::subject_order::IndexState;
use super::{Consumer, Turn};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{RemoteError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreRef;
use jetstream_store::message::StoredMessage;
use jetstream_store::read_budget::{ALLOWANCE, briefly, quickly};
use jetstream_store::{Lookup, Search, Store};
use jetstream_util::time::Instant;
use std::time::Duration;

/// The number of block bytes that one call searches for a message that matches the filter. The
/// value is less than [`ALLOWANCE`], so that a search of loaded blocks pauses instead of being
/// handed to a job.
pub(super) const MAX_SEARCHED_PER_TURN: u64 = 2 << 20;
/// The highest [`SubjectFilter::cost`] for which a search counts as a short job.
const MAX_COST_OF_SHORT_READ: usize = 2;
/// How long a consumer waits after it could not read its stream.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How a consumer makes its next lookup.
#[derive(Debug, Default)]
pub(super) enum Reading {
    /// The lookup gives up if it would take long.
    #[default]
    Quick,
    /// The last lookup gave up, and the driver has not taken it over yet.
    Wanted(Box<SlowRead>),
    /// A job has loaded the data that the lookup needs. The lookup does not give up again, even if
    /// the data has been evicted since, unless an expensive filter requires a long search.
    Prepared,
    /// A lookup, a count or the indexing has just failed. The next tick sets the time of the retry.
    Failed,
    /// The next message is in remote storage. The next tick sets the time of the next attempt,
    /// after this pause.
    Remote(Duration),
    /// Nothing is delivered before the retry at this time.
    RetryAt(Instant),
    /// The receiver is backed up, or a download is under way. Nothing is delivered before the next
    /// check at this time.
    BackedUpUntil(Instant),
}

/// The search for the first message at or after `start` that matches `filter`.
#[derive(Debug)]
pub struct SlowRead {
    pub(super) filter: SubjectFilter,
    pub(super) start: StreamSequence,
}

impl SlowRead {
    /// Whether the filter makes the search too long for a short job.
    pub fn is_long(&self) -> bool {
        self.filter.cost() > MAX_COST_OF_SHORT_READ
    }

    /// Runs the search, which covers one or two blocks of a file store. Returns a sequence before
    /// which nothing matches, or `None` after an error.
    pub fn run(&self, store: &mut dyn Store) -> Option<StreamSequence> {
        let mut allowance = MAX_SEARCHED_PER_TURN;
        let search = store.search_next(&self.filter, self.start, &mut allowance).ok()?;
        Some(match search {
            Search::Ended(Lookup::Found(message)) => message.sequence(),
            Search::Ended(Lookup::Exhausted(last)) => last.next(),
            Search::Paused(next) => next,
        })
    }
}

impl Reading {
    /// The state after a lookup has needed remote storage. That storage reports its own failures.
    pub(super) fn awaiting(error: &RemoteError) -> Reading {
        Reading::Remote(error.pause())
    }

    /// When [`Consumer::retry_reading`] is due, if reading has stopped.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Reading::Failed | Reading::Remote(_) => Some(Instant::EARLIEST),
            Reading::RetryAt(at) | Reading::BackedUpUntil(at) => Some(*at),
            Reading::Quick | Reading::Wanted(_) | Reading::Prepared => None,
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        matches!(self, Reading::Wanted(_))
    }

    /// Takes the lookup that has given up, if any. The next lookup does not give up.
    pub(super) fn take_wanted(&mut self) -> Option<SlowRead> {
        match std::mem::take(self) {
            Reading::Wanted(read) => {
                *self = Reading::Prepared;
                Some(*read)
            }
            other => {
                *self = other;
                None
            }
        }
    }

    /// Runs `read`, which looks for `filter` from `start` on. Returns `None` if the lookup must be
    /// repeated in a later turn.
    #[inline(always)]
    pub(super) fn look_up<T>(
        &mut self,
        store: &mut dyn Store,
        allowance: &mut u64,
        (filter, start): (&SubjectFilter, StreamSequence),
        read: impl FnOnce(&mut dyn Store) -> T,
    ) -> Option<T> {
        if !matches!(self, Reading::Quick) {
            *self = Reading::Quick;
            if filter.cost() <= MAX_COST_OF_SHORT_READ {
                return Some(read(store));
            }
            // Limit the search again. It may still be long, because the message that the job has
            // found may be gone, or the filter may have changed.
            let found = briefly(store, read);
            if found.is_none() {
                *self = Reading::Wanted(Box::new(SlowRead { filter: filter.clone(), start }));
            }
            return found;
        }
        let is_fresh = *allowance == ALLOWANCE;
        let found = quickly(store, allowance, read);
        if found.is_none() && is_fresh {
            *self = Reading::Wanted(Box::new(SlowRead { filter: filter.clone(), start }));
        }
        found
    }

    /// Loads a message whose sequence is known. Returns `None` if the load must be repeated in a
    /// later turn.
    pub(super) fn load(
        &mut self,
        store: &mut StoreRef<'_>,
        sequence: StreamSequence,
        allowance: &mut u64,
    ) -> Option<StoreResult<Option<StoredMessage>>> {
        let wanted = (&SubjectFilter::All, sequence);
        let load = |store: &mut dyn Store| load_known(store, sequence);
        store.with(|store| self.look_up(store, allowance, wanted, load))
    }
}

impl Consumer {
    /// Schedules or makes the next attempt after a failed read or a backed-up receiver.
    pub(super) fn retry_reading(&mut self, turn: &mut Turn<'_>) {
        if matches!(self.reading, Reading::Failed) {
            self.reading = Reading::RetryAt(turn.now.steady.saturating_add(RETRY_INTERVAL));
            return;
        }
        if let Reading::Remote(pause) = self.reading {
            self.reading = Reading::BackedUpUntil(turn.now.steady.saturating_add(pause));
            return;
        }
        self.readiness.wake();
        if let Reading::BackedUpUntil(_) = std::mem::take(&mut self.reading) {
            return;
        }
        self.recount(turn);
        if self.subjects.state() == IndexState::Failed {
            self.index_subjects(turn);
        }
    }

    /// Whether a lookup has given up. If the driver does not run the lookup in a job, the next
    /// [`Consumer::deliver`] runs the lookup inline.
    pub fn has_slow_read(&self) -> bool {
        self.reading.is_wanted()
            || self.dead_letters.as_ref().is_some_and(|letters| letters.has_slow_read())
    }

    /// Takes the lookup that has given up, to run it in a job.
    pub fn take_slow_read(&mut self) -> Option<SlowRead> {
        self.reading.take_wanted().or_else(|| self.dead_letters.as_mut()?.take_slow_read())
    }

    /// Takes the result of [`SlowRead::run`], unless the consumer has moved or changed its filter
    /// since.
    pub fn end_slow_read(&mut self, read: &SlowRead, next: Option<StreamSequence>) {
        if self.diagnostics.get_mut().is_some_and(|it| it.oldest.end_slow_read()) {
            // No delivery may follow, and a later lookup must be able to give up again.
            if matches!(self.reading, Reading::Prepared) {
                self.reading = Reading::Quick;
            }
            return;
        }
        let Some(next) = next else {
            // The job has failed. Normally, the next inline lookup hits the same error and handles
            // it. However, an expensive lookup may give up before reaching the error, and would
            // then start jobs endlessly.
            if read.is_long() && matches!(self.reading, Reading::Prepared) {
                self.reading = Reading::Failed;
            }
            return;
        };
        if next > read.start
            && read.start == self.progress.next_stream()
            && read.filter == self.filter
            && self.reading.deadline().is_none()
        {
            self.progress.skip_to(next);
            // The search goes on in another block, or has found its message.
            self.reading = Reading::Quick;
        }
    }
}
