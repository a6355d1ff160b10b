//! Resetting a consumer to another sequence.

use super::info::{RESET_TYPE, ResetResponse};
use super::progress::Progress;
use super::replicated::ConsumerOp;
use super::skip_list::SkipListState;
use super::{Consumer, Turn};
use crate::store::reopened::ReopenedChange;
use jetstream_api::config::{ConsumerConfig, DeliverPolicy, RetentionPolicy};
use jetstream_api::consumer::config::request::EARLIER_START;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::ClusterInfo;
use jetstream_api::types::StreamSequence;
use jetstream_api::{gojson, level};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::time::{DateTime, Timestamp};
use parser::compat::json_read;
use parser::compat::json_read::{Kind, Value};
use std::fmt;

const FIELDS: [(&str, Kind); 1] = [("seq", Kind::Integer("uint64", 0, i64::MAX))];

/// The sequence in a reset request, if it has one.
///
/// # Errors
/// `10025` if the body is not a valid JSON request.
pub fn sequence_of(body: &[u8]) -> Result<Option<StreamSequence>, ApiError> {
    let mut sequence = 0;
    if !body.is_empty() {
        json_read::decode(body, "JSApiConsumerResetRequest", &FIELDS, &mut |_, value| {
            if let Value::Integer(number) = value {
                sequence = u64::try_from(number).unwrap_or(0);
            }
        })
        .map_err(|error| ErrorKind::InvalidJson.with(error))?;
    }
    Ok((sequence != 0).then_some(sequence.into()))
}

/// The reason why a consumer cannot be reset to a sequence. Clients see the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ResetError {
    BelowStartSequence,
    BelowStartTime,
    UnreadableStream,
    /// The deliver policy allows no reset to a given sequence.
    NotAllowed,
}

impl fmt::Display for ResetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ResetError::BelowStartSequence => "below start seq",
            ResetError::BelowStartTime => "below start time",
            ResetError::UnreadableStream => "the stream cannot be read",
            ResetError::NotAllowed => "not allowed",
        })
    }
}

impl Consumer {
    /// Handles a request on the consumer's reset subject. Returns the JSON response and whether the
    /// reset succeeded.
    pub fn reply_to_reset(
        &mut self,
        turn: &mut Turn<'_>,
        header: &[u8],
        body: &[u8],
        cluster: Option<Box<ClusterInfo>>,
    ) -> (Vec<u8>, bool) {
        let (error, info, reset_seq) = match self.take_reset(turn, header, body) {
            Ok(sequence) => {
                let mut info = self.info(turn);
                info.remove_measures();
                info.cluster = cluster;
                if let Some(config) = &mut info.config {
                    level::add_dynamic(&mut config.metadata);
                }
                (None, Some(info), sequence)
            }
            Err(error) => (Some(error), None, StreamSequence::ZERO),
        };
        let response = ResetResponse { r#type: RESET_TYPE, error, info, reset_seq };
        // Strings and numbers can always be encoded as JSON.
        (gojson::to_vec(&response).unwrap_or_default(), response.error.is_none())
    }

    fn take_reset(
        &mut self,
        turn: &mut Turn<'_>,
        header: &[u8],
        body: &[u8],
    ) -> Result<StreamSequence, ApiError> {
        if level::exceeds_level(header) {
            return Err(ErrorKind::RequiredApiLevel.into());
        }
        self.reset(turn, sequence_of(body)?)
    }

    /// Moves the consumer to `sequence`, or to just after the ack floor if none is given. Waiting
    /// pull requests stay.
    ///
    /// Returns the first message that is delivered next.
    ///
    /// # Errors
    /// `10204` if the consumer's deliver policy forbids the reset.
    pub fn reset(
        &mut self,
        turn: &mut Turn<'_>,
        sequence: Option<StreamSequence>,
    ) -> Result<StreamSequence, ApiError> {
        let result = self.reset_to(turn, sequence);
        self.check_invariants();
        result.map_err(|reason| ErrorKind::ConsumerInvalidReset.with(reason))
    }

    /// Resets the durable consumer of a mirror or source before the reply to the consumer request
    /// is sent. The current leader may have applied the request while it was a follower, and a
    /// follower does not reset the consumer. Without the reset, a source on a Go server would skip
    /// all messages that the reply shows as delivered.
    ///
    /// # Errors
    /// `10012` if the stream cannot be searched for the requested start.
    pub fn reset_for_source(&mut self, turn: &mut Turn<'_>) -> Result<(), ApiError> {
        let is_waiting = self.config().sourcing && !self.config().direct && !self.is_active();
        if !is_waiting || self.is_silent() {
            return Ok(());
        }
        let earlier = self.earlier_start(self.config(), turn);
        let earlier = earlier.map_err(|error| self.start_not_found(&error))?;
        if earlier.is_some() || !self.progress.delivered().consumer.is_zero() {
            self.move_to(turn, earlier);
        }
        Ok(())
    }

    /// Returns the sequence to which a mirror or source asks to rewind its consumer, with the
    /// metadata key [`EARLIER_START`] in `config`. Returns `None` if there is no such request, or
    /// if the sequence is above the ack floor.
    pub(super) fn earlier_start(
        &self,
        config: &ConsumerConfig,
        turn: &mut Turn<'_>,
    ) -> StoreResult<Option<StreamSequence>> {
        let Some(start) = config.metadata.get(EARLIER_START) else { return Ok(None) };
        let sequence = if let Ok(sequence) = start.parse::<u64>() {
            StreamSequence::new(sequence)
        } else if let Ok(time) = DateTime::parse(start) {
            turn.store.with(|store| store.sequence_from_time(time.to_timestamp()))?
        } else {
            // A server never sends a malformed value, so the value is ignored.
            return Ok(None);
        };
        let first = sequence.max(turn.store.fast_state().first_seq);
        Ok((first <= self.progress.floor().stream).then_some(first))
    }

    /// Logs a failure of [`Consumer::earlier_start`], and returns the error that makes the source
    /// repeat its request. If the reply reported success instead, the source would miss the
    /// messages below the ack floor.
    pub(super) fn start_not_found(&mut self, error: &StoreError) -> ApiError {
        self.outbox.warn(format!(
            "JetStream consumer '{}' could not find its new start: {error}",
            self.outbox.label()
        ));
        ErrorKind::ConsumerCreate.with("the stream cannot be read")
    }

    pub(super) fn reset_to(
        &mut self,
        turn: &mut Turn<'_>,
        sequence: Option<StreamSequence>,
    ) -> Result<StreamSequence, ResetError> {
        if let Some(sequence) = sequence {
            self.check_reset(turn, sequence)?;
        }
        Ok(self.move_to(turn, sequence))
    }

    /// Resets the consumer whatever its deliver policy is. Returns the sequence to deliver next.
    pub(super) fn move_to(
        &mut self,
        turn: &mut Turn<'_>,
        sequence: Option<StreamSequence>,
    ) -> StreamSequence {
        let first = self.progress.first_after_reset(sequence);
        let run = self.recorder.run_after_reset(first, &self.progress);
        self.progress = Progress::starting_at(first);
        self.redelivery.clear();
        self.passes.cancel_for_reset();
        self.skip_list = SkipListState::default();
        self.index_subjects(turn);
        if let Some(letters) = &mut self.dead_letters {
            letters.clear();
        }
        self.caught_up = false;
        self.forget_oldest();
        self.ack_timer.stop();
        self.recorder.clear_activity();

        let was_reset = self.recorder.store().last_state().reopened.reset_at() > 0;
        let since = self.sequences_since();
        let end = Some(turn.store.fast_state().last_seq.next()).filter(|end| *end < first);
        if let Err(error) = self.recorder.store_mut().reset_in_stream(
            first.previous(),
            end.unwrap_or_default(),
            turn.now.wall,
        ) {
            self.outbox.warn(format!(
                "JetStream consumer '{}' could not write its reset: {error}",
                self.outbox.label()
            ));
        }
        self.recorder.propose_reset(first, run, &mut self.outbox);
        if let Some(end) = end {
            self.outbox.propose(ConsumerOp::StreamEnd(end));
        }
        if self.dead_letters.is_some() || was_reset {
            let now = u64::try_from(turn.now.wall.nanos()).unwrap_or(0);
            let change = ReopenedChange::Reset(now.max(since.saturating_add(1)));
            self.recorder.record_reopened(change, &mut self.outbox);
        }
        self.reset_missed(turn);
        if self.retention == RetentionPolicy::Interest {
            // Release the messages before the new start. The stream checks them over several turns,
            // and keeps those that another consumer needs.
            let state = turn.store.fast_state();
            if state.first_seq < first && first.previous() <= state.last_seq {
                self.outbox.release(self.retention, state.first_seq, first.previous());
            }
        }

        self.recount(turn);
        self.readiness.wake();
        first
    }

    /// Returns the start time that must be looked up in the stream to validate a reset to a given
    /// sequence, if there is such a time.
    pub fn time_of_reset_check(&self) -> Option<Timestamp> {
        let config = self.config();
        let time = config.opt_start_time.map(|time| time.to_timestamp()).unwrap_or_default();
        (config.deliver_policy == DeliverPolicy::ByStartTime).then_some(time)
    }

    fn check_reset(&self, turn: &mut Turn<'_>, sequence: StreamSequence) -> Result<(), ResetError> {
        let config = self.config();
        match config.deliver_policy {
            DeliverPolicy::All => Ok(()),
            DeliverPolicy::ByStartSequence if sequence.get() < config.opt_start_seq => {
                Err(ResetError::BelowStartSequence)
            }
            DeliverPolicy::ByStartSequence => Ok(()),
            DeliverPolicy::ByStartTime => {
                let time = self.time_of_reset_check().unwrap_or_default();
                let first = turn
                    .store
                    .with(|store| store.sequence_from_time(time))
                    .map_err(|_| ResetError::UnreadableStream)?;
                if sequence < first { Err(ResetError::BelowStartTime) } else { Ok(()) }
            }
            _ => Err(ResetError::NotAllowed),
        }
    }
}
