//! Where a new consumer starts.

use super::progress::Progress;
use super::skip_list::SkipListState;
use super::{Consumer, Turn};
use crate::store::state::ConsumerState;
use jetstream_api::config::{ConsumerConfig, DeliverPolicy, RetentionPolicy};
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreRef;
use jetstream_store::limits::LARGE;
use jetstream_store::read_budget::{ALLOWANCE, quickly};
use jetstream_util::time::Timestamp;
use std::time::Duration;
use sublist::subject::subject_has_wildcard;

/// A search with a wildcard filter fits into one turn only if the stream has at most this many
/// subjects.
const MAX_SUBJECTS: u64 = 2_048;
/// A consumer that has lost its state restarts somewhat before its creation time, to allow for
/// clock skew. This is the maximum of that margin.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);

/// The highest start sequence: one past the last sequence that a stream can have. A stored state
/// with a higher sequence could not be decoded.
pub(super) const MAX_START: StreamSequence = StreamSequence::new(MAX_SEQUENCE + 1);

impl Consumer {
    /// Whether creating a consumer with this configuration searches the stream, for its start or
    /// its pending count.
    pub fn searches_at_start(config: &ConsumerConfig) -> bool {
        config.filters().next().is_some() || config.deliver_policy == DeliverPolicy::ByStartTime
    }

    /// Whether a new consumer's searches fit into a turn. This tries the searches, without loading
    /// any block.
    pub fn starts_quickly(config: &ConsumerConfig, store: &mut dyn Store) -> bool {
        let state = store.fast_state();
        let filter = SubjectFilter::any(config.filters());
        if filter.cost_of(state.messages) < LARGE || !Consumer::searches_at_start(config) {
            return true;
        }

        let has_wildcard = config.filters().any(|filter| subject_has_wildcard(filter.as_bytes()));
        let search = |store: &mut dyn Store| {
            let first = chosen_start(
                config,
                &filter,
                &mut StoreRef::Free(store),
                &mut SkipListState::default(),
            )?
            .max(state.first_seq);
            store.num_pending(
                first,
                &filter,
                config.deliver_policy == DeliverPolicy::LastPerSubject,
            )
        };
        (!has_wildcard || filter.cost_of(state.num_subjects) <= MAX_SUBJECTS)
            && quickly(store, &mut { ALLOWANCE / 4 }, search).is_some()
    }

    /// Returns the starting state for a consumer that has lost its state and has not seen the
    /// messages after `seen`. Deliver policies that start at the stream's end would skip those
    /// messages. Returns `None` if the consumer's policy already gives a safe start. `clock_skew`
    /// is the known amount by which `created` may be ahead of the timestamps of messages.
    pub fn state_after_loss(
        config: &ConsumerConfig,
        created: Timestamp,
        clock_skew: Duration,
        seen: StreamSequence,
        store: &mut dyn Store,
    ) -> StoreResult<Option<ConsumerState>> {
        // An interest stream still has all unacknowledged messages, and removes the messages that
        // are skipped.
        let is_interest = store.config().retention == RetentionPolicy::Interest;
        let seen = if is_interest { StreamSequence::ZERO } else { seen };
        let starts_at_end = match config.deliver_policy {
            DeliverPolicy::New | DeliverPolicy::Last => true,
            // An ephemeral consumer, or a consumer of a stream with one message per subject, only
            // needs the current values, and so can start afresh.
            DeliverPolicy::LastPerSubject => {
                config.is_durable() && store.config().max_msgs_per_subject != 1
            }
            DeliverPolicy::All | DeliverPolicy::ByStartSequence | DeliverPolicy::ByStartTime => {
                false
            }
        };
        let last = store.fast_state().last_seq;
        if !starts_at_end || last <= seen {
            return Ok(None);
        }

        // An interest stream would lose any skipped message, so the maximum margin is used instead
        // of the known skew. The messages that `last_per_subject` skips are superseded anyway.
        let may_lose = is_interest && config.deliver_policy != DeliverPolicy::LastPerSubject;
        let margin = if may_lose { MAX_CLOCK_SKEW } else { clock_skew.min(MAX_CLOCK_SKEW) };
        let missed = store.sequence_from_time(created.saturating_sub(margin))?.max(seen.next());
        if config.deliver_policy == DeliverPolicy::LastPerSubject {
            let state = ConsumerState { stream_end: missed, ..ConsumerState::default() };
            return Ok((missed <= last).then_some(state));
        }
        let filter = SubjectFilter::any(config.filters());
        let chosen = chosen_start(
            config,
            &filter,
            &mut StoreRef::Free(store),
            &mut SkipListState::default(),
        )?;
        Ok((missed < chosen).then(|| Progress::starting_at(missed).to_state()))
    }

    /// Selects and records the first message to deliver.
    pub(super) fn select_start(&mut self, turn: &mut Turn<'_>) -> StoreResult<()> {
        let state = turn.store.fast_state();
        let chosen = chosen_start(
            self.recorder.config(),
            &self.filter,
            &mut turn.store,
            &mut self.skip_list,
        )?;
        let config = self.config();
        // An explicit start sequence applies even if the stream has not reached it yet.
        let may_be_ahead = config.opt_start_seq > 0;
        let mut first = if state.first_seq.is_zero() && !may_be_ahead {
            StreamSequence::new(1)
        } else if chosen > state.last_seq && !may_be_ahead {
            state.last_seq.next()
        } else {
            chosen.max(state.first_seq)
        };

        // Do not start after removed sequences that are not durable yet. A mirror or source skips
        // ahead to its consumer's start, and after a crash the stream would reuse those sequences
        // for new messages.
        if config.is_internal() && first == state.first_seq {
            let passed = first.previous().min(turn.visible);
            first = passed.next().max(StreamSequence::new(config.opt_start_seq));
        }

        let first = first.clamp(StreamSequence::new(1), MAX_START);
        let is_alone = config.replicas(turn.store.config()) <= 1;
        self.progress = Progress::starting_at(first);
        if let Some(resume) = self.skip_list.resume() {
            self.recorder.store_mut().set_stream_end(resume.next());
        }
        if is_alone {
            self.recorder.store_mut().set_starting(first.previous(), turn.now.wall)?;
        }
        Ok(())
    }
}

/// Returns the start sequence that the deliver policy selects. For `last_per_subject`, this
/// function may also fill `skip_list`.
fn chosen_start(
    config: &ConsumerConfig,
    filter: &SubjectFilter,
    store: &mut StoreRef<'_>,
    skip_list: &mut SkipListState,
) -> StoreResult<StreamSequence> {
    let state = store.fast_state();
    if config.opt_start_seq > 0 {
        return Ok(config.opt_start_seq.into());
    }
    Ok(match config.deliver_policy {
        DeliverPolicy::All => state.first_seq,
        DeliverPolicy::Last if filter.is_all() => state.last_seq,
        DeliverPolicy::Last => {
            let first = StreamSequence::new(1);
            store.with(|store| store.filtered_state(first, filter))?.last
        }
        DeliverPolicy::LastPerSubject if store.config().max_msgs_per_subject == 1 => {
            state.first_seq
        }
        DeliverPolicy::LastPerSubject => store
            .with(|store| skip_list.start(filter, state.last_seq, store))?
            .unwrap_or(state.last_seq),
        DeliverPolicy::ByStartTime => {
            let time = config.opt_start_time.map(|time| time.to_timestamp());
            let from = store.with(|store| store.sequence_from_time(time.unwrap_or_default()))?;
            if filter.is_all() {
                return Ok(from);
            }
            // If all matching messages come after the start time, skip ahead to the first of them.
            let first = store.with(|store| store.filtered_state(state.first_seq, filter))?.first;
            if first > from && first < state.last_seq { first } else { from }
        }
        DeliverPolicy::New | DeliverPolicy::ByStartSequence => state.last_seq.next(),
    })
}
