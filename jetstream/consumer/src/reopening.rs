//! Redelivery on request, for `$JS.API.CONSUMER.REDELIVER` (docs/extensions.md).
//!
//! A message that the consumer has finished or given up becomes [reopened](crate::store::reopened)
//! and held. It then waits for `max_ack_pending` and for its key like any other held message. The
//! stream does not change, so no other consumer, mirror or source sees the message again.

use super::dead_letter_queue::LetterId;
use super::delivery::load_known;
use super::key::hash;
use super::{Consumer, Turn};
use jetstream_api::config::{AckPolicy, RetentionPolicy};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::requests::RedeliverRequest;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::message::MessageMetadata;
use jetstream_util::time::Timestamp;
use serde::Serialize;

/// The maximum number of messages in one request.
const MAX_REQUESTED: usize = 1_024;
/// How many messages may wait for their delivery in addition to `max_held_messages`.
const MAX_WAITING: usize = 131_072;

/// A checked request. [`Redelivery::look_up`] must read its messages before
/// [`Consumer::redeliver`] can serve it.
pub struct Redelivery(Vec<Requested>);

/// A request whose messages have been read.
pub struct LookedUp(StoreResult<Vec<(Requested, Option<Original>)>>);

struct Requested {
    sequence: StreamSequence,
    /// The id of the dead letter, and the time of its message. The time shows whether the sequence
    /// belongs to another message now, because the stream was created again or restored.
    letter: Option<(String, Timestamp)>,
}

struct Original {
    subject: Vec<u8>,
    time: Timestamp,
}

/// The reply to a request.
#[derive(Debug, Serialize)]
pub struct Redelivered {
    /// In the order of the request.
    pub(crate) messages: Vec<RequestedMessage>,
}

#[derive(Debug, Serialize)]
pub(crate) struct RequestedMessage {
    seq: StreamSequence,
    pub(crate) result: Outcome,
}

/// What a request has done about one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// The message will be delivered again.
    Queued,
    /// The consumer has not finished the message, so nothing has changed.
    Pending,
    /// The message is still to be delivered for the first time.
    NotReached,
    /// The dead letter was given back before, and the consumer has finished the message since.
    Done,
    /// The message does not match the consumer's filters, or precedes its configured start.
    FilteredOut,
    /// The stream does not have the message, or no longer keeps the message for this consumer.
    NotFound,
}

impl Redelivery {
    /// Checks a request.
    ///
    /// # Errors
    /// `10025` if the request names no message or too many, or has an id of no dead letter.
    pub fn new(
        RedeliverRequest { seqs, dead_letters }: RedeliverRequest,
    ) -> Result<Self, ApiError> {
        if seqs.is_empty() == dead_letters.is_empty()
            || seqs.len() + dead_letters.len() > MAX_REQUESTED
        {
            let text =
                format!("either seqs or dead_letters must list 1 to {MAX_REQUESTED} messages");
            return Err(ErrorKind::InvalidJson.with(text));
        }

        let plain = |sequence: u64| Requested { sequence: sequence.into(), letter: None };
        let mut requested: Vec<Requested> = seqs.into_iter().map(plain).collect();
        for (index, id) in dead_letters.into_iter().enumerate() {
            let Some((sequence, time)) = LetterId::original_of(&id) else {
                let text = format!("dead_letters[{index}] is not the Nats-Msg-Id of a dead letter");
                return Err(ErrorKind::InvalidJson.with(text));
            };
            requested.push(Requested { sequence, letter: Some((id, time)) });
        }
        Ok(Redelivery(requested))
    }

    /// Reads the requested messages, which may take long.
    pub fn look_up(self, store: &mut dyn Store) -> LookedUp {
        let mut found: Vec<_> = self.0.into_iter().map(|it| (it, None)).collect();
        let mut ascending: Vec<_> = found.iter_mut().collect();
        ascending.sort_by_key(|(requested, _)| requested.sequence);

        let state = store.fast_state();
        let last_remote = store.remote().map_or(0, |remote| remote.last_seq);
        let stored = state.first_seq.max(1.into())..=state.last_seq;
        for (requested, original) in ascending {
            if !stored.contains(&requested.sequence) {
                continue;
            }
            let sequence = requested.sequence;
            // The summary of a remote block has all that is needed.
            let metadata = if sequence.get() <= last_remote {
                store.next_metadata(sequence).map(|it| it.filter(|it| it.sequence == sequence))
            } else {
                load_known(store, sequence).map(|it| it.map(MessageMetadata::from))
            };
            match metadata {
                Ok(metadata) => {
                    *original = metadata
                        .map(|it| Original { subject: it.subject.to_vec(), time: it.timestamp });
                }
                Err(error) => return LookedUp(Err(error)),
            }
        }
        LookedUp(Ok(found))
    }
}

impl Consumer {
    /// Delivers finished messages again. The caller must not send the reply before the consumer's
    /// state is written or committed.
    ///
    /// # Errors
    /// `10051` if this consumer cannot take the messages now or at all; `10008` on a follower.
    /// Nothing has changed then.
    pub fn redeliver(
        &mut self,
        turn: &mut Turn<'_>,
        looked_up: LookedUp,
    ) -> Result<Redelivered, ApiError> {
        self.check_redelivery(turn)?;
        let found = looked_up.0.map_err(|error| {
            let label = self.outbox.label();
            self.outbox.warn(format!("JetStream consumer '{label}' could not redeliver: {error}"));
            ErrorKind::StreamGeneral.with("the stream cannot be read")
        })?;

        let mut messages = Vec::with_capacity(found.len());
        let mut has_queued = false;
        for (requested, original) in found {
            let seq = requested.sequence;
            let result = self.outcome_of(&requested, original.as_ref(), turn.visible);
            if let (Outcome::Queued, Some(original)) = (result, &original) {
                if !std::mem::replace(&mut has_queued, true) {
                    // The stored position may be before messages that a filter has skipped.
                    self.recorder.record_position(&self.progress, turn.visible, &mut self.outbox);
                }
                self.reopen(seq, &original.subject);
            }
            if let Some((id, time)) = &requested.letter
                && matches!(result, Outcome::Queued | Outcome::Pending | Outcome::NotReached)
                && !self.is_unsettled_letter(id, seq, *time)
            {
                self.progress.remember_letter(seq, hash(id.as_bytes()));
            }
            messages.push(RequestedMessage { seq, result });
        }

        if has_queued && !self.subjects.is_complete() {
            self.index_subjects(turn);
        }
        self.readiness.wake_if(has_queued);
        self.check_invariants();
        Ok(Redelivered { messages })
    }

    fn check_redelivery(&self, turn: &Turn<'_>) -> Result<(), ApiError> {
        if self.is_silent() {
            return Err(ErrorKind::ClusterNotAvail.into());
        }
        let config = self.config();
        let max_waiting = MAX_WAITING.saturating_add(config.max_held_messages() as usize);
        let obstacle = if config.ack_policy != AckPolicy::Explicit {
            "redelivery requires ack policy explicit"
        } else if config.is_internal() || config.is_mqtt() {
            "the consumer of a mirror, a source or an MQTT session takes no redelivery"
        } else if self.progress.delivered().stream > turn.store.fast_state().last_seq {
            "the consumer is ahead of its stream"
        } else if self.subjects.num_held() >= max_waiting {
            "too many messages wait for their redelivery"
        } else if !self.charges.admits_pending(self.working_memory()) {
            "the account's working memory is full"
        } else {
            return Ok(());
        };
        Err(ErrorKind::StreamGeneral.with(obstacle))
    }

    fn outcome_of(
        &self,
        Requested { sequence, letter }: &Requested,
        original: Option<&Original>,
        visible: StreamSequence,
    ) -> Outcome {
        let is_meant = |it: &&Original| letter.as_ref().is_none_or(|(_, time)| *time == it.time);
        let Some(Original { subject, time }) = original.filter(is_meant) else {
            return Outcome::NotFound;
        };
        let (progress, config) = (&self.progress, self.config());
        let precedes_start = sequence.get() < config.opt_start_seq
            || config.opt_start_time.is_some_and(|start| *time < start.to_timestamp());
        // The removal of an acknowledged message may be on its way on another server, and would
        // take the message away after the reply.
        let is_released = self.retention != RetentionPolicy::Limits
            && !progress.redelivered().contains_key(sequence);
        let was_given_back =
            |(id, _): &(String, _)| progress.knows_letter(*sequence, hash(id.as_bytes()));

        if progress.pending().contains_key(sequence) {
            Outcome::Pending
        } else if precedes_start || !self.filter.matches(subject) {
            Outcome::FilteredOut
        } else if *sequence >= progress.next_stream()
            || progress.backlog_of(*sequence, subject).is_some()
        {
            Outcome::NotReached
        } else if letter.as_ref().is_some_and(was_given_back) {
            Outcome::Done
        } else if is_released || *sequence > visible {
            Outcome::NotFound
        } else {
            Outcome::Queued
        }
    }

    /// Whether a dead letter is the outcome of the deliveries that are still pending. Giving that
    /// letter back is not complete when these deliveries are settled.
    fn is_unsettled_letter(&self, id: &str, sequence: StreamSequence, time: Timestamp) -> bool {
        let current = self.letter_id(sequence);
        current.is_some_and(|it| it.format(self.outbox.names(), sequence, time) == id)
    }

    fn reopen(&mut self, sequence: StreamSequence, subject: &[u8]) {
        let consumer = self.progress.take_consumer_sequence();
        self.progress.reopen(sequence, consumer);
        self.recorder.record_taken(consumer, sequence, &mut self.outbox);
        if let Some(order) = self.subjects.order_mut() {
            order.hold(sequence, order.key(subject));
        }
    }
}
