//! Removing the messages that no consumer of an interest or work-queue stream needs any more.
//!
//! A large range takes several turns, and messages for the stream wait until it is done.

use crate::config::RetentionPolicy;
use crate::consumer::Acknowledged;
use crate::consumer::index::filters as filters_of;
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{ConsumerId, Host, Level, Shard, StreamEntry, StreamId};
use crate::store::error::StoreResult;
use crate::store::filter::SubjectFilter;
use crate::store::{Access, Store};
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use crate::util::work_counter;
use sublist::gsl::SimpleSublist;

/// The maximum number of messages that one turn checks for whether a consumer still needs them.
const MAX_RELEASED_PER_TURN: usize = 250;

/// Messages that are still to be checked.
pub(crate) enum Release {
    /// A range of sequences.
    Range(Range),
    /// What is left of an acknowledgement of many messages.
    Acknowledged(Box<Acknowledged>),
    /// Those whose subjects no consumer takes. A task finds them.
    Unwanted,
    /// No messages, but a task.
    Preparation(Preparation),
}

impl Release {
    /// What [`Shard::release_acked`] checks.
    pub fn acked(first: StreamSequence, last: StreamSequence) -> Release {
        Release::Range(Range { first, last, keeps_unwanted: false, prepared: None })
    }
}

/// What a task does before a range goes on.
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
    /// Messages that match no consumer stay: in a work queue, one may be added later.
    keeps_unwanted: bool,
    /// The task that has prepared the first message. If it failed, a second one would fail too.
    prepared: Option<Preparation>,
}

/// The first message whose subject matches none of the filters.
fn first_unwanted(
    store: &mut dyn Store,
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
            let own = store.filtered_state(StreamSequence::ZERO, &filter)?.first;
            first = Some(first.map_or(own, |first| own.min(first)));
        }
    }
    Ok(first)
}

impl Shard {
    /// Checks a range after acknowledgements or a change of interest.
    pub(crate) fn release_acked(
        &mut self,
        stream: StreamId,
        first: StreamSequence,
        last: StreamSequence,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        // A consumer acknowledges each pending message that a limit has removed, and there may be millions.
        if self.stream(stream).is_some_and(|stream| last < stream.state().first_seq) {
            return;
        }
        self.resume_release(stream, Release::acked(first, last), now, out);
    }

    /// After a change of a consumer's interest, checks an interest stream from `first` on.
    pub(crate) fn release_from(
        &mut self,
        stream_id: StreamId,
        first: StreamSequence,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let stream = self.streams.get_mut(&stream_id).map(|entry| &mut entry.stream);
        if let Some(stream) = stream
            && stream.config().retention == RetentionPolicy::Interest
        {
            let last = stream.last_sequence();
            if stream.is_replicated() {
                return stream.request_review(first, last);
            }
            self.release_acked(stream_id, first, last, now, out);
        }
    }

    /// Checks an unreplicated stream that was opened, or was a replica. It may have stopped between an
    /// acknowledgement or a consumer's deletion and the removal of the messages.
    pub(crate) fn release_opened(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get(&id) else { return };
        let stream = &entry.stream;
        if !stream.removes_acknowledged() || stream.is_replicated() {
            return;
        }
        let is_interest = stream.config().retention == RetentionPolicy::Interest;
        let searches = is_interest && entry.is_large();
        // A consumer needs every message that it takes and has not delivered yet.
        let states = entry
            .consumers
            .values()
            .filter_map(|c| c.consumer.committed_state().or(c.consumer.store().state().ok()));
        let delivered = states.map(|state| state.delivered.stream.max(state.ack_floor.stream));
        let delivered = delivered.max().unwrap_or_default().min(stream.last_sequence());
        let last = if is_interest && !searches { stream.last_sequence() } else { delivered };
        let range = Range {
            first: StreamSequence::ZERO,
            last,
            keeps_unwanted: !is_interest,
            prepared: None,
        };
        self.release_range(id, range, now, out);
        if searches {
            self.release_later(id, Release::Unwanted);
        }
    }

    /// Continues with a check that was put off.
    pub(crate) fn resume_release(
        &mut self,
        id: StreamId,
        release: Release,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        match release {
            Release::Range(range) => self.release_range(id, range, now, out),
            Release::Acknowledged(mut all) => {
                for (first, last) in all.take_part() {
                    self.release_acked(id, first, last, now, out);
                }
                if !all.is_empty() {
                    self.release_later(id, Release::Acknowledged(all));
                }
            }
            Release::Preparation(Preparation::Sync) => self.spawn_prepare_removal(id),
            Release::Preparation(Preparation::Load(sequence)) => {
                let load = move |store: &mut dyn Store| store.prefetch(&Access::Remove(sequence));
                self.spawn_on_store(id, Cost::Waits, load, |_, (), _, _| {});
            }
            Release::Unwanted => {
                let configs = self.consumer_configs(id).map(|(_, config)| config);
                let filters: Vec<String> =
                    configs.flat_map(filters_of).map(str::to_owned).collect();
                let search = move |store: &mut dyn Store| first_unwanted(store, &filters);
                self.spawn_on_store(
                    id,
                    self.cost_by_size(id),
                    search,
                    move |engine, found, now, out| match found {
                        Ok(None) => {}
                        Ok(Some(first)) => engine.release_from(id, first, now, out),
                        Err(error) => {
                            let label =
                                engine.streams.get(&id).map(StreamEntry::label).unwrap_or_default();
                            let text =
                                format!("Could not remove messages of stream {label}: {error}");
                            out.log(Level::Warn, &text);
                        }
                    },
                );
            }
        }
    }

    fn release_range(&mut self, id: StreamId, range: Range, now: Timestamp, out: &mut dyn Host) {
        if self.streams.get(&id).is_some_and(|entry| entry.is_busy()) {
            return self.release_later(id, Release::Range(range));
        }
        if let Some(rest) = self.release_step(id, range, now, out) {
            if let Some(preparation) = rest.prepared {
                self.release_later(id, Release::Preparation(preparation));
            }
            self.release_later(id, Release::Range(rest));
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
    }

    /// Returns the rest of the range, if any is left. The caller must prepare a rest that is marked as prepared.
    fn release_step(
        &mut self,
        id: StreamId,
        range: Range,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<Range> {
        let Range { first, last, keeps_unwanted, prepared } = range;
        let StreamEntry { account, name, stream, consumers, filters, last_needed_by, .. } =
            self.streams.get_mut(&id)?;
        if !stream.removes_acknowledged() {
            return None;
        }
        let mut sequence = first.max(stream.state().first_seq);
        // A replica only proposes removals here.
        let is_synced = matches!(prepared, Some(Preparation::Sync));
        let waits = !is_synced && !stream.is_replicated() && stream.store().removal_waits();
        for round in 0..MAX_RELEASED_PER_TURN {
            if sequence > last {
                return None;
            }
            let is_loaded = round == 0 && prepared.is_some();
            if !is_loaded && !stream.store().is_cached(&Access::Remove(sequence)) {
                let prepared = Some(Preparation::Load(sequence));
                return Some(Range { first: sequence, prepared, ..range });
            }
            work_counter::count(1);
            let needs = |consumer: ConsumerId, subject: &[u8]| {
                let entry = consumers.get(&consumer);
                entry.is_some_and(|entry| entry.consumer.needs(sequence, subject))
            };
            let mut is_needed = |subject: &[u8]| {
                if needs(*last_needed_by, subject) {
                    return true;
                }
                let (mut found, mut is_wanted) = (None, false);
                filters.matching(subject, |id| {
                    is_wanted = true;
                    if needs(id, subject) {
                        found = Some(id);
                    }
                });
                *last_needed_by = found.unwrap_or(*last_needed_by);
                found.is_some() || (keeps_unwanted && !is_wanted)
            };
            let mut is_put_off = false;
            let stays = |subject: &[u8]| {
                let is_needed = is_needed(subject);
                is_put_off = waits && !is_needed;
                is_needed || is_put_off
            };
            if let Err(error) = stream.acknowledged(sequence, stays, now) {
                let text = format!(
                    "Could not remove message {sequence} of stream '{account} > {name}': {error}"
                );
                out.log(Level::Warn, &text);
                return None;
            }
            if is_put_off {
                return Some(Range { first: sequence, prepared: Some(Preparation::Sync), ..range });
            }
            sequence = sequence.next();
        }
        // There may be a wide gap.
        let first = stream.store().next_sequence_from(sequence).filter(|next| *next <= last)?;
        Some(Range { first, prepared: None, ..range })
    }
}
