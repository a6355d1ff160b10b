//! The dead letters of one consumer that no stream has stored yet, and the attempts to publish
//! them.
//!
//! See [`dead_letters`](super::dead_letters) for the protocol.

use super::info::DeadLetterInfo;
use super::outbox::Outbox;
use super::slow_read::{Reading, SlowRead};
use super::{ConsumerEffect, Turn};
use crate::store::paged_map::PagedMap;
use bytes::Bytes;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::consumer::subjects::Names;
use jetstream_api::headers;
use jetstream_api::subjects::DEAD_LETTER_REPLY_PREFIX;
use jetstream_api::types::{ConsumerSequence, StreamSequence};
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::message::StoredMessage;
use jetstream_util::random::Random;
use jetstream_util::text::shortened;
use jetstream_util::time::{Instant, Timestamp};
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Duration;

/// A publish that failed or got no reply is repeated after this time.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The maximum number of publishes that await a reply. The limit is large enough for many publishes
/// to share one fsync of the target stream.
pub(super) const MAX_IN_FLIGHT: usize = 128;
/// The maximum size of the publishes that await a reply; a single message may exceed it. This also
/// bounds the work of one turn.
const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;
/// The maximum number of bytes that are kept of a client's TERM reason or of a stream's error.
const MAX_TEXT_LEN: usize = 256;
/// A longer reply cannot be a stream's acknowledgement, and is not parsed.
const MAX_RESPONSE_LEN: usize = 4096;
/// Failures of one consumer are logged at most this often.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// A dead letter for the driver to publish.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// The dead-letter subject.
    pub subject: String,
    /// The subject on which the target stream acknowledges the dead letter.
    pub reply: String,
    /// The original headers except the `Nats-` headers, followed by the original's sender and by
    /// headers that describe the failure.
    pub header: Vec<u8>,
    /// The original payload.
    pub payload: Bytes,
}

/// The dead letters of one consumer that are not stored yet.
#[derive(Default)]
pub(super) struct DeadLetters {
    /// The prefix of the reply subjects. The message's sequence is appended to the prefix.
    reply_prefix: String,
    /// Invariant: all these messages are pending.
    unsettled: UnsettledLetters,
    /// The dead letters to publish. New dead letters go before retries, so that messages which the
    /// target refuses do not delay others. Both queues may list messages that have been settled
    /// since.
    new: VecDeque<StreamSequence>,
    repeated: VecDeque<StreamSequence>,
    /// The publishes that await a reply, oldest first.
    in_flight: VecDeque<Attempt>,
    /// How the next message is loaded.
    reading: Reading,
    stored: u64,
    failed_attempts: u64,
    last_error: String,
    last_failure: Option<Instant>,
    last_warning: Option<Instant>,
}

/// The dead letters that no stream has stored yet, by stream sequence.
pub(super) type UnsettledLetters = PagedMap<StreamSequence, Failure>;

/// What distinguishes the dead letters of one message. The parts are stored and replicated, so a
/// new leader repeats a dead letter with the same id.
#[derive(Clone, Copy)]
pub(super) struct LetterId {
    /// The consumer sequence with which the message has become pending.
    pub(super) delivery: ConsumerSequence,
    /// The time at which the consumer sequences began, in nanoseconds: the consumer's creation or
    /// its last reset.
    pub(super) since: u64,
}

impl LetterId {
    /// Returns the `Nats-Msg-Id` for a message. Its `time` distinguishes the messages of streams that
    /// had the same name.
    pub(super) fn format(self, names: &Names, sequence: StreamSequence, time: Timestamp) -> String {
        let (stream, consumer, LetterId { delivery, since }) =
            (names.stream(), names.consumer(), self);
        format!("{stream}.{consumer}.{sequence}.{}.{delivery}.{since}", time.nanos())
    }

    /// Returns the sequence and the time of the message that a `Nats-Msg-Id` names. The ids of
    /// version 0.4 end after these.
    pub(super) fn original_of(id: &str) -> Option<(StreamSequence, Timestamp)> {
        let mut numbers = id.split('.').skip(2);
        let sequence = StreamSequence::new(numbers.next()?.parse().ok()?);
        Some((sequence, Timestamp::from_nanos(numbers.next()?.parse().ok()?)))
    }
}

/// The reason why a message is a dead letter.
#[derive(Clone)]
pub(super) struct Failure {
    id: LetterId,
    deliveries: u64,
    /// The reason that came with TERM; `None` at `max_deliver`.
    terminated: Option<String>,
    /// The reply subject for the confirmation of the client's TERM; empty if there is none.
    confirm_to: Bytes,
}

impl Failure {
    /// A message has reached `max_deliver`.
    pub(super) fn exhausted(id: LetterId, deliveries: u64) -> Failure {
        Failure { id, deliveries, terminated: None, confirm_to: Bytes::new() }
    }

    /// A client has sent a TERM, and waits for the confirmation at `reply`.
    pub(super) fn terminated(id: LetterId, deliveries: u64, reason: &str, reply: &[u8]) -> Failure {
        let terminated = Some(shortened(reason, MAX_TEXT_LEN));
        Failure { id, deliveries, terminated, confirm_to: Bytes::copy_from_slice(reply) }
    }

    pub(super) fn deliveries(&self) -> u64 {
        self.deliveries
    }

    pub(super) fn is_terminated(&self) -> bool {
        self.terminated.is_some()
    }

    pub(super) fn confirm_to(&self) -> &[u8] {
        &self.confirm_to
    }
}

/// The result of [`DeadLetters::publish_next`].
pub(super) enum PublishStep {
    /// One entry of the queue was handled, and more may follow.
    Continue,
    /// The stream has removed this message, so the consumer must terminate the message.
    Gone(StreamSequence),
    /// Loading the next message would take too long for this turn.
    Postponed,
    /// No dead letter waits, or too many are in flight.
    Done,
}

struct Attempt {
    sequence: StreamSequence,
    bytes: usize,
    retry_at: Instant,
    is_refused: bool,
}

impl DeadLetters {
    /// Creates an empty queue, and asks the driver to subscribe to the queue's reply subjects.
    pub(super) fn new(random: &mut Random, outbox: &mut Outbox) -> DeadLetters {
        let reply_prefix = format!("{DEAD_LETTER_REPLY_PREFIX}{:016x}.", random.below(u64::MAX));
        outbox.push(ConsumerEffect::DeadLetterReplies(Some(format!("{reply_prefix}*"))));
        DeadLetters { reply_prefix, ..Default::default() }
    }

    pub(super) fn into_unsettled(self) -> UnsettledLetters {
        self.unsettled
    }

    pub(super) fn contains(&self, sequence: StreamSequence) -> bool {
        self.unsettled.contains_key(&sequence)
    }

    pub(super) fn add(&mut self, sequence: StreamSequence, failure: Failure) {
        self.unsettled.insert(sequence, failure);
        self.new.push_back(sequence);
    }

    /// Handles a TERM for a message that is already a dead letter: the client now waits at the
    /// latest reply subject. Returns `false` if the message is not a dead letter.
    pub(super) fn repeat_termination(&mut self, sequence: StreamSequence, reply: &[u8]) -> bool {
        let Some(failure) = self.unsettled.get_mut(&sequence) else { return false };
        if !reply.is_empty() {
            failure.confirm_to = Bytes::copy_from_slice(reply);
        }
        true
    }

    pub(super) fn has_slow_read(&self) -> bool {
        self.reading.is_wanted()
    }

    /// Takes the load that was abandoned because it was too slow for a turn, if any. The next load
    /// runs to completion.
    pub(super) fn take_slow_read(&mut self) -> Option<SlowRead> {
        self.reading.take_wanted()
    }

    /// Queues the dead letters again that no stream has stored in time.
    pub(super) fn retry_overdue(
        &mut self,
        now: Instant,
        config: &ConsumerConfig,
        outbox: &mut Outbox,
    ) {
        while self.in_flight.front().is_some_and(|attempt| attempt.retry_at <= now)
            && let Some(attempt) = self.in_flight.pop_front()
        {
            if self.contains(attempt.sequence) {
                self.repeated.push_back(attempt.sequence);
                if !attempt.is_refused {
                    self.record_failed_attempt("no stream acknowledged it", now, config, outbox);
                }
            }
        }
    }

    /// Loads and publishes the next dead letter, if the in-flight limits allow it.
    pub(super) fn publish_next(
        &mut self,
        turn: &mut Turn<'_>,
        allowance: &mut u64,
        filter: &SubjectFilter,
        config: &ConsumerConfig,
        outbox: &mut Outbox,
    ) -> PublishStep {
        if !self.can_publish() {
            return PublishStep::Done;
        }
        let next = self.new.pop_front().or_else(|| self.repeated.pop_front());
        let Some(sequence) = next else { return PublishStep::Done };
        if !self.contains(sequence) {
            return PublishStep::Continue;
        }
        let Some(loaded) = self.reading.load(&mut turn.store, sequence, allowance) else {
            self.new.push_front(sequence);
            return PublishStep::Postponed;
        };

        let retry_at = turn.now.steady.saturating_add(RETRY_AFTER);
        let mut attempt = Attempt { sequence, bytes: 0, retry_at, is_refused: false };
        match loaded {
            // Do not publish a message outside the consumer's current filters, because the
            // permissions of the user who set the dead-letter subject were checked only against the
            // filters of that update. The message stays pending, so that a work queue does not lose
            // it.
            Ok(Some(message)) if !filter.matches(message.subject()) => {
                attempt.is_refused = true;
                self.record_failed_attempt(
                    "the consumer's filters no longer match it",
                    turn.now.steady,
                    config,
                    outbox,
                );
            }
            Ok(Some(message)) => {
                let Some(letter) = self.dead_letter_of(&message, config, outbox.names()) else {
                    return PublishStep::Continue;
                };
                attempt.bytes = letter.header.len() + letter.payload.len();
                outbox.push(ConsumerEffect::DeadLetter(Box::new(letter)));
            }
            Ok(None) => return PublishStep::Gone(sequence),
            // Remote storage reports its own failures.
            Err(StoreError::Remote(error)) => {
                attempt.is_refused = true;
                attempt.retry_at = turn.now.steady.saturating_add(error.pause());
            }
            Err(error) => {
                attempt.is_refused = true;
                self.record_failed_attempt(&error.to_string(), turn.now.steady, config, outbox);
            }
        }

        let at = self.in_flight.partition_point(|it| it.retry_at <= attempt.retry_at);
        self.in_flight.insert(at, attempt);
        PublishStep::Continue
    }

    fn dead_letter_of(
        &self,
        message: &StoredMessage,
        config: &ConsumerConfig,
        names: &Names,
    ) -> Option<DeadLetter> {
        let sequence = message.sequence();
        let failure = self.unsettled.get(&sequence)?;

        let original = message.header();
        let mut header = headers::without_status(original).unwrap_or_else(|| original.to_vec());
        // These headers were instructions to the first stream: expectations, rollups, batches,
        // schedules, TTLs.
        headers::remove_with_prefix(&mut header, "Nats-");
        if let Some(sender) = headers::value(original, headers::SENDER) {
            headers::append(&mut header, headers::SENDER, &String::from_utf8_lossy(sender));
        }

        let stream = names.stream();
        let consumer = names.consumer();
        let id = failure.id.format(names, sequence, message.timestamp());
        headers::append(&mut header, headers::MESSAGE_ID, &id);

        let mut describe = |name: &str, value: &str| {
            if !value.is_empty() {
                headers::append(&mut header, &format!("Nats-Dead-Letter-{name}"), value);
            }
        };
        describe("Stream", stream);
        describe("Consumer", consumer);
        describe("Subject", &String::from_utf8_lossy(message.subject()));
        describe("Sequence", &sequence.to_string());
        describe("Deliveries", &failure.deliveries.to_string());
        describe("Reason", if failure.terminated.is_some() { "terminated" } else { "max_deliver" });
        describe("Detail", failure.terminated.as_deref().unwrap_or_default());
        let original_id = headers::value(original, headers::MESSAGE_ID).unwrap_or_default();
        describe("Msg-Id", &String::from_utf8_lossy(original_id));

        Some(DeadLetter {
            subject: config.dead_letter_subject()?.to_owned(),
            reply: format!("{}{sequence}", self.reply_prefix),
            header,
            payload: message.payload_bytes(),
        })
    }

    /// Returns the message that a reply on `subject` refers to.
    pub(super) fn sequence_of_reply(&self, subject: &[u8]) -> Option<StreamSequence> {
        let digits = subject.strip_prefix(self.reply_prefix.as_bytes())?;
        std::str::from_utf8(digits).ok()?.parse().ok().map(StreamSequence::new)
    }

    /// Records that a stream has stored a dead letter. Returns the failure of the message, unless
    /// the message was settled before.
    pub(super) fn record_stored(&mut self, sequence: StreamSequence) -> Option<Failure> {
        if let Some(at) = self.in_flight.iter().position(|attempt| attempt.sequence == sequence) {
            self.in_flight.remove(at);
        }
        let failure = self.unsettled.remove(&sequence)?;
        self.stored += 1;
        if self.unsettled.is_empty() {
            self.clear();
        }
        Some(failure)
    }

    /// Records that a stream has refused a dead letter. The attempt keeps its in-flight slot until
    /// the retry, which limits the rate of retries.
    pub(super) fn record_refused(
        &mut self,
        sequence: StreamSequence,
        error: &str,
        now: Instant,
        config: &ConsumerConfig,
        outbox: &mut Outbox,
    ) {
        if let Some(attempt) = self.in_flight.iter_mut().find(|it| it.sequence == sequence)
            && !std::mem::replace(&mut attempt.is_refused, true)
        {
            self.record_failed_attempt(error, now, config, outbox);
        }
    }

    fn record_failed_attempt(
        &mut self,
        error: &str,
        now: Instant,
        config: &ConsumerConfig,
        outbox: &mut Outbox,
    ) {
        self.failed_attempts += 1;
        self.last_failure = Some(now);
        self.last_error = shortened(error, MAX_TEXT_LEN);
        if self.last_warning.is_some_and(|last| now.saturating_since(last) < WARN_INTERVAL) {
            return;
        }
        self.last_warning = Some(now);
        outbox.warn(format!(
            "JetStream consumer '{}' could not store a dead letter on {:?} and keeps trying: {:?}",
            outbox.label(),
            config.dead_letter_subject().unwrap_or_default(),
            shortened(error, MAX_TEXT_LEN),
        ));
    }

    fn can_publish(&self) -> bool {
        let bytes: usize = self.in_flight.iter().map(|attempt| attempt.bytes).sum();
        self.in_flight.len() < MAX_IN_FLIGHT
            && bytes < MAX_IN_FLIGHT_BYTES
            && !self.reading.is_wanted()
    }

    /// Returns the time at which a dead letter must next be published or retried.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if !(self.new.is_empty() && self.repeated.is_empty()) && self.can_publish() {
            return Some(Instant::EARLIEST);
        }
        self.in_flight.front().map(|attempt| attempt.retry_at)
    }

    /// Forgets a message that is no longer pending.
    pub(super) fn forget(&mut self, sequence: StreamSequence) {
        if self.unsettled.remove(&sequence).is_some() && self.unsettled.is_empty() {
            self.clear();
        }
    }

    /// Forgets all dead letters, because their messages are no longer pending.
    pub(super) fn clear(&mut self) {
        self.unsettled.clear();
        self.new = VecDeque::new();
        self.repeated = VecDeque::new();
        self.in_flight = VecDeque::new();
    }

    /// Whether dead letters wait, and attempts to store them keep failing.
    pub(super) fn are_stuck(&self, now: Instant) -> bool {
        let is_recent = |at| now.saturating_since(at) < 3 * RETRY_AFTER;
        !self.unsettled.is_empty() && self.last_failure.is_some_and(is_recent)
    }

    pub(super) fn info(&self) -> DeadLetterInfo {
        DeadLetterInfo {
            stored: self.stored,
            waiting: self.unsettled.len(),
            failed_attempts: self.failed_attempts,
            last_error: self.last_error.clone(),
        }
    }
}

/// Parses a stream's reply into success or its error. Returns `None` if the reply is not from a
/// stream.
pub(super) fn stream_response(payload: &[u8]) -> Option<Result<(), String>> {
    if payload.len() > MAX_RESPONSE_LEN {
        return None;
    }
    let response: Value = serde_json::from_slice(payload).ok()?;
    if let Some(error) = response.get("error") {
        return Some(Err(error.get("description")?.as_str()?.to_owned()));
    }
    let is_stored = response.get("stream")?.is_string() && response.get("seq")?.as_u64()? > 0;
    is_stored.then_some(Ok(()))
}
