//! Removing the messages that no consumer of an interest or work-queue stream needs any more.
//!
//! A large range takes several turns, and messages for the stream wait until it is done.
//!
//! Invariant: a message is removed only while no consumer needs it, and a message of a work queue
//! is removed only if a consumer has acknowledged it.

use super::kept;
use super::store_jobs::Cost;
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::timers::Asset;
use crate::shard::{ConsumerSet, Level, ShardContext, StreamEntry};
use jetstream_api::config::RetentionPolicy;
use jetstream_api::types::StreamSequence;
use jetstream_consumer::AckedMessages;
use jetstream_consumer::index::filters as filters_of;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::{Access, Store};
use jetstream_stream::{Demand, Stream};
use jetstream_util::time::{Instant, Now};
use jetstream_util::work_counter;
use std::collections::VecDeque;
use std::time::Duration;
use sublist::gsl::SimpleSublist;

/// The maximum number of messages per turn that are checked to see whether a consumer still needs
/// them.
const MAX_RELEASED_PER_TURN: usize = 250;
/// The maximum number of [`FailedReleases`] of a stream. Further failures are handled at the next
/// startup.
const MAX_FAILED: usize = 65_536;
/// Each retry adds a second to the retry interval, up to this maximum, because a bad disk is slow
/// to fail.
const MAX_RETRY_SECONDS: u64 = 20;

/// Pending work to check messages, and to remove those that no consumer needs any more.
pub(crate) enum Release {
    /// A range of sequences.
    Range(Range),
    /// The remainder of an acknowledgement of many messages.
    Acknowledged(Box<AckedMessages>),
    /// The messages whose subjects no consumer takes. A job finds them.
    Unwanted,
    /// A job that prepares the next removal. This variant checks no messages.
    Preparation(Preparation),
    /// The job of [`kept::update`]. This variant checks no messages.
    KeptMessages,
    /// Retries the [`FailedReleases`] one after the other, until a release fails again.
    Retry,
}

impl Release {
    /// Returns the release for a range that [`StreamEntry::release_acked`] checks.
    pub(crate) fn acked(first: StreamSequence, last: StreamSequence) -> Release {
        Release::Range(Range { first, last, only_consumed: false, prepared: None })
    }

    /// Returns a release that checks for messages that were acknowledged earlier but were not
    /// removed at the time.
    pub(super) fn consumed(first: StreamSequence, last: StreamSequence) -> Release {
        Release::Range(Range { first, last, only_consumed: true, prepared: None })
    }
}

/// The releases of an unreplicated stream that a transient error has stopped. A replica does not
/// need this list, because its retention scans find the messages that were left behind.
#[derive(Default)]
pub(crate) struct FailedReleases {
    waiting: VecDeque<Release>,
    retries: u64,
    /// No release has failed since the last retry began.
    is_retrying: bool,
}

impl FailedReleases {
    fn next_retry(&self, now: Instant) -> Instant {
        now.saturating_add(Duration::from_secs(MAX_RETRY_SECONDS.min(self.retries + 1)))
    }
}

/// Keeps a release for [`retry_failed`], if its error is transient.
fn keep_failed(
    entry: &mut StreamEntry,
    release: Release,
    error: &StoreError,
    cx: &mut ShardContext<'_>,
) {
    if !error.is_passing() || entry.stream.is_replicated() {
        return;
    }
    let failed = entry.queue.failed_releases.get_or_insert_default();
    failed.is_retrying = false;
    if failed.waiting.len() < MAX_FAILED {
        failed.waiting.push_back(release);
    }
    cx.schedule.arm(Asset::FailedReleases(entry.id), Some(failed.next_retry(cx.now.steady)));
}

/// Repeats a stream's failed releases, before its next input.
pub(crate) fn retry_failed(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    entry.queue.failed_releases.take_if(|failed| failed.waiting.is_empty());
    let Some(failed) = &mut entry.queue.failed_releases else { return };
    failed.retries += 1;
    failed.is_retrying = true;
    cx.schedule.arm(Asset::FailedReleases(entry.id), Some(failed.next_retry(cx.now.steady)));
    entry.queue.push_release(Release::Retry, cx.backlog, cx.ready);
}

/// The work that a job does before the check of a range continues.
#[derive(Clone, Copy)]
pub(crate) enum Preparation {
    /// The syncs that the next removal needs.
    Sync,
    /// Loading the block of this message.
    Load(StreamSequence),
}

/// Sequences from `first` to `last`.
#[derive(Clone, Copy)]
pub(crate) struct Range {
    first: StreamSequence,
    last: StreamSequence,
    /// If set, a message is removed only if it matches a consumer, and a message of a work queue is
    /// removed only if that consumer's state proves that the consumer has acknowledged the message.
    only_consumed: bool,
    /// The preparation that a job has already done for the first message. It is not repeated,
    /// because if that job has failed, a second job would fail too.
    prepared: Option<Preparation>,
}

impl Range {
    /// Removes a bounded number of messages. Returns the rest of the range, if any is left, or the
    /// sequence that could not be removed. If the returned range has `prepared` set, the caller
    /// must run that preparation before it continues.
    fn step(
        self,
        stream: &mut Stream,
        consumers: &mut ConsumerSet,
        now: Now,
    ) -> Result<Option<Range>, (StreamSequence, StoreError)> {
        let Range { first, last, only_consumed, prepared } = self;
        if !stream.removes_acknowledged() {
            return Ok(None);
        }

        let rest = |first, prepared| Range { first, prepared, ..self };
        let mut sequence = first.max(stream.state().first_seq);
        // A removal may need a sync first, except on a replica, which only proposes removals here.
        let is_synced = matches!(prepared, Some(Preparation::Sync));
        let waits = !is_synced
            && !stream.is_replicated()
            && stream.store().with(|store| store.removal_waits());
        let is_queue = stream.config().retention == RetentionPolicy::WorkQueue;
        let mut spent = 0;
        for round in 0..MAX_RELEASED_PER_TURN {
            if sequence > last {
                return Ok(None);
            }
            if spent >= Demand::MAX_COST_PER_TURN {
                break;
            }
            let is_loaded = round == 0 && prepared.is_some();
            if !is_loaded
                && !stream.store().with(|store| store.is_cached(&Access::Remove(sequence)))
            {
                return Ok(Some(rest(sequence, Some(Preparation::Load(sequence)))));
            }

            work_counter::count(1);
            let mut is_put_off = false;
            let stays = |subject: &[u8]| {
                let demand = consumers.demand(sequence, subject);
                spent += demand.cost;
                let is_consumed = if is_queue { demand.is_finished } else { demand.is_taken };
                let is_needed = demand.is_needed || (only_consumed && !is_consumed);
                is_put_off = waits && !is_needed;
                is_needed || is_put_off
            };
            stream.acknowledged(sequence, stays, now).map_err(|error| (sequence, error))?;
            if is_put_off {
                return Ok(Some(rest(sequence, Some(Preparation::Sync))));
            }
            sequence = sequence.next();
        }

        // Skip to the next stored message, because there may be a wide gap.
        let first = stream
            .store()
            .with(|store| store.next_sequence_from(sequence))
            .filter(|next| *next <= last);
        Ok(first.map(|first| rest(first, None)))
    }
}

/// The first message from `start` on whose subject matches none of the filters.
fn first_unwanted(
    store: &mut dyn Store,
    start: StreamSequence,
    filters: &[String],
) -> StoreResult<Option<StreamSequence>> {
    let mut wanted = SimpleSublist::new();
    for filter in filters {
        // Filters of consumers are valid subjects.
        let _ = wanted.insert(filter.as_bytes(), ());
    }
    let mut first = None;
    for (subject, _) in store.subjects_totals(b">")? {
        if !wanted.has_interest(&subject) {
            let filter = SubjectFilter::new(&subject);
            let own = store.filtered_state(start, &filter)?.first;
            if !own.is_zero() {
                first = Some(first.map_or(own, |first| own.min(first)));
            }
        }
    }
    Ok(first)
}

impl StreamEntry {
    /// Checks a range after acknowledgements or a change of interest.
    pub(crate) fn release_acked(
        &mut self,
        first: StreamSequence,
        last: StreamSequence,
        cx: &mut ShardContext<'_>,
    ) {
        // Return early if the messages are already gone. The shortcut matters because a consumer
        // acknowledges each pending message that a limit has removed, and there may be millions.
        if last < self.stream.state().first_seq {
            return;
        }
        self.resume_release(Release::acked(first, last), cx);
    }

    /// Checks an interest stream from `first` on, after a change of a consumer's interest.
    pub(crate) fn release_from(&mut self, first: StreamSequence, cx: &mut ShardContext<'_>) {
        let stream = &mut self.stream;
        if stream.config().retention == RetentionPolicy::Interest {
            let last = stream.last_sequence();
            if stream.is_replicated() {
                stream.give_up_restored();
                return stream.request_review(first, last);
            }
            self.release_acked(first, last, cx);
        }
    }

    /// Checks an unreplicated stream that was just opened, or was a replica until now. The stream
    /// may have stopped after an acknowledgement or a consumer's deletion, before the messages were
    /// removed.
    pub(crate) fn release_opened(&mut self, cx: &mut ShardContext<'_>) {
        if !self.stream.removes_acknowledged() || self.stream.is_replicated() {
            return;
        }

        let is_interest = self.stream.config().retention == RetentionPolicy::Interest;
        let searches = is_interest && self.is_large();
        let delivered = self.consumers.furthest_position();
        kept::recover(self, cx);

        let first = self.sync.kept.through.next();
        let end = self.stream.last_sequence();
        let last = if is_interest && !searches { end } else { delivered.min(end) };
        let release =
            if is_interest { Release::acked(first, last) } else { Release::consumed(first, last) };
        self.resume_release(release, cx);
        if searches && first <= end {
            self.queue.push_release(Release::Unwanted, cx.backlog, cx.ready);
        }
    }

    /// Continues a deferred check.
    pub(crate) fn resume_release(&mut self, release: Release, cx: &mut ShardContext<'_>) {
        let cost = self.cost_by_size();
        let StoreState::Free(store) = self.store_state() else {
            return self.queue.push_release(release, cx.backlog, cx.ready);
        };
        match release {
            Release::Range(range) => self.release_range(range, cx),
            Release::Acknowledged(mut all) => {
                for (first, last) in all.take_part() {
                    if self.stream.is_replicated() {
                        let jobs = (first.get()..=last.get()).map(StreamSequence::new);
                        self.stream.record_finished(&jobs.collect::<Vec<_>>());
                        if !self.stream.leads() {
                            continue;
                        }
                    }
                    // Each range gets a new budget of messages, so only this check bounds the total
                    // work of the turn.
                    if cx.out.is_turn_over() {
                        self.queue.push_release(Release::acked(first, last), cx.backlog, cx.ready);
                    } else {
                        self.release_acked(first, last, cx);
                    }
                }
                if !all.is_empty() {
                    self.queue.push_release(Release::Acknowledged(all), cx.backlog, cx.ready);
                }
            }
            Release::Preparation(Preparation::Sync) => {
                // The error can be ignored here, because the removal gets the same error and
                // reports it.
                store.spawn(Cost::Waits, |store| store.prepare_removal(), cx, |_, _, _| {});
            }
            Release::Preparation(Preparation::Load(sequence)) => {
                let load = move |store: &mut dyn Store| store.prefetch(&Access::Remove(sequence));
                store.spawn(Cost::Waits, load, cx, |_, (), _| {});
            }
            Release::KeptMessages => kept::update(store, cx),
            Release::Retry => {
                let failed = self.queue.failed_releases.as_mut().filter(|it| it.is_retrying);
                if let Some(next) = failed.and_then(|it| it.waiting.pop_front()) {
                    self.queue.push_release(next, cx.backlog, cx.ready);
                    self.queue.push_release(Release::Retry, cx.backlog, cx.ready);
                }
            }
            Release::Unwanted => {
                let configs = store.entry().consumers.configs().map(|(_, config)| config);
                let filters: Vec<String> =
                    configs.flat_map(filters_of).map(str::to_owned).collect();
                let start = store.entry().sync.kept.through.next();
                let search = move |store: &mut dyn Store| first_unwanted(store, start, &filters);
                store.spawn(cost, search, cx, move |entry, found, cx| match found {
                    Ok(None) => {}
                    Ok(Some(first)) => entry.release_from(first, cx),
                    Err(error) => {
                        let label = entry.label();
                        let text = format!("Could not remove messages of stream {label}: {error}");
                        cx.out.log(Level::Warn, &text);
                        keep_failed(entry, Release::Unwanted, &error, cx);
                    }
                });
            }
        }
    }

    fn release_range(&mut self, range: Range, cx: &mut ShardContext<'_>) {
        let StoreState::Free(_) = self.store_state() else {
            return self.queue.push_release(Release::Range(range), cx.backlog, cx.ready);
        };
        let first = range.first.max(self.sync.kept.awaited_through().next());
        let range = Range { first, ..range };
        self.write_stream(cx, |entry, cx| {
            let rest = range.step(&mut entry.stream, &mut entry.consumers, cx.now);
            let rest = rest.unwrap_or_else(|(sequence, error)| {
                let label = entry.label();
                let text =
                    format!("Could not remove message {sequence} of stream {label}: {error}");
                cx.out.log(Level::Warn, &text);
                let rest = Range { first: sequence, prepared: None, ..range };
                keep_failed(entry, Release::Range(rest), &error, cx);
                None
            });

            if let Some(rest) = rest {
                if let Some(preparation) = rest.prepared {
                    entry.queue.push_release(
                        Release::Preparation(preparation),
                        cx.backlog,
                        cx.ready,
                    );
                }
                entry.queue.push_release(Release::Range(rest), cx.backlog, cx.ready);
            }
        });
    }
}

#[cfg(test)]
mod tests;
