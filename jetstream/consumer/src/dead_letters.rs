//! Dead letters: a message that reached `max_deliver` or was terminated is stored under another
//! subject, and acknowledged only then (docs/extensions.md).
//!
//! The consumer publishes the message with a reply subject, like a client, so the target stream may
//! be on any server. Until that stream's acknowledgement arrives, the message stays pending and is
//! not redelivered.
//!
//! None of this state is stored. After a restart or a change of leader, the message is still
//! pending with its delivery count, so it expires and is published again; its message id prevents a
//! duplicate. A TERM that has not been settled yet is lost like any unconfirmed acknowledgement,
//! and the message is redelivered.

use super::acks::{AckTarget, UNACKED_DELETED};
use super::advisory::Event;
use super::delivery::load_known;
use super::info::DeadLetterInfo;
use super::pending_scan::{MAX_CHECKED_PER_TURN, Pass};
use super::slow_read::Reading;
use super::{Consumer, ConsumerEffect, Turn};
use crate::store::paged_map::PagedMap;
use bytes::Bytes;
use jetstream_api::headers;
use jetstream_api::subjects::DEAD_LETTER_REPLY_PREFIX;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::message::StoredMessage;
use jetstream_store::read_budget::ALLOWANCE;
use jetstream_util::clock::ClockStep;
use jetstream_util::text::shortened;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Duration;

/// A publish that failed or got no reply is repeated after this time.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The maximum number of publishes that await a reply. It is large enough for them to share the
/// target stream's syncs.
const MAX_IN_FLIGHT: usize = 128;
/// The maximum size of the publishes that await a reply; a single message may exceed it. This also
/// bounds the work of one turn.
const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;
/// Bytes of a client's TERM reason, or of a stream's error, that are kept.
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
    /// Where the target stream acknowledges it.
    pub reply: String,
    /// The original headers without the server's, and those that describe the failure.
    pub header: Vec<u8>,
    /// The original payload.
    pub payload: Bytes,
}

/// The dead letters of one consumer that are not stored yet.
#[derive(Default)]
pub(super) struct DeadLetters {
    /// The prefix of the reply subjects. The message's sequence is appended to it.
    reply_prefix: String,
    /// Invariant: all these messages are pending.
    unsettled: Unsettled,
    /// The dead letters to publish. New dead letters go before retries, so that messages which the
    /// target refuses do not delay others. Both queues may list messages that have been settled
    /// since.
    new: VecDeque<StreamSequence>,
    repeated: VecDeque<StreamSequence>,
    /// Oldest first.
    in_flight: VecDeque<Attempt>,
    /// How the next message is loaded.
    pub(super) reading: Reading,
    stored: u64,
    failed_attempts: u64,
    last_error: String,
    last_failure: Option<Timestamp>,
    last_warning: Option<Timestamp>,
}

/// The unsettled dead letters, by stream sequence.
pub(super) type Unsettled = PagedMap<StreamSequence, Failure>;

/// The reason why a message is a dead letter.
#[derive(Clone)]
pub(super) struct Failure {
    deliveries: u64,
    /// The reason that came with TERM; `None` at `max_deliver`.
    terminated: Option<String>,
    /// The reply subject for the confirmation of the client's TERM; empty if there is none.
    confirm_to: Bytes,
}

struct Attempt {
    sequence: StreamSequence,
    bytes: usize,
    retry_at: Timestamp,
    is_refused: bool,
}

impl DeadLetters {
    fn can_publish(&self) -> bool {
        let bytes: usize = self.in_flight.iter().map(|attempt| attempt.bytes).sum();
        self.in_flight.len() < MAX_IN_FLIGHT
            && bytes < MAX_IN_FLIGHT_BYTES
            && !self.reading.is_wanted()
    }

    /// Returns the time at which [`Consumer::publish_dead_letters`] is next due.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        if !(self.new.is_empty() && self.repeated.is_empty()) && self.can_publish() {
            return Some(Timestamp::from_nanos(1));
        }
        self.in_flight.front().map(|attempt| attempt.retry_at)
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.in_flight.iter_mut().map(|attempt| &mut attempt.retry_at));
        step.shift(&mut self.last_failure);
        step.shift(&mut self.last_warning);
    }

    /// Forgets a message that is no longer pending.
    pub(super) fn forget(&mut self, sequence: StreamSequence) {
        if self.unsettled.remove(&sequence).is_some() && self.unsettled.is_empty() {
            self.clear();
        }
    }

    /// Forgets all messages, because none is pending any more.
    pub(super) fn clear(&mut self) {
        self.unsettled.clear();
        self.new = VecDeque::new();
        self.repeated = VecDeque::new();
        self.in_flight = VecDeque::new();
    }

    /// Whether dead letters wait, and attempts to store them keep failing.
    pub(super) fn are_stuck(&self, now: Timestamp) -> bool {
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

impl Consumer {
    /// Switches dead letters on or off as the configuration says.
    pub(super) fn configure_dead_letters(&mut self, turn: &mut Turn<'_>) {
        let is_wanted = self.config().dead_letter_subject().is_some();
        if is_wanted && self.dead_letters.is_none() {
            let reply_prefix =
                format!("{DEAD_LETTER_REPLY_PREFIX}{:016x}.", self.random.below(u64::MAX));
            self.effect(ConsumerEffect::DeadLetterReplies(Some(format!("{reply_prefix}*"))));
            self.dead_letters = Some(Box::new(DeadLetters { reply_prefix, ..Default::default() }));
        } else if !is_wanted && let Some(letters) = self.dead_letters.take() {
            self.effect(ConsumerEffect::DeadLetterReplies(None));
            self.end_dead_letters(turn, letters.unsettled);
        }
    }

    /// A part of [`Pass::EndDeadLetters`]: the messages end as they would have without dead
    /// letters.
    pub(super) fn end_dead_letters(&mut self, turn: &mut Turn<'_>, mut unsettled: Unsettled) {
        for _ in 0..MAX_CHECKED_PER_TURN {
            let Some(sequence) = unsettled.keys().next().copied() else { return };
            let Some(failure) = unsettled.remove(&sequence) else { return };
            work_counter::count(1);
            if failure.terminated.is_some() {
                self.settle_dead_letter(turn, sequence, &failure);
            } else if self.progress.pending.contains_key(&sequence) {
                self.redelivery.remove(sequence);
                self.progress.record_redelivery(sequence);
                self.give_up(sequence, failure.deliveries.saturating_add(1), turn.now);
            }
        }
        self.passes.push(Pass::EndDeadLetters(unsettled));
    }

    /// Lets the next dead letter load its block inline, if the driver has not taken over that
    /// lookup.
    pub(super) fn insist_on_dead_letter(&mut self) {
        if let Some(letters) = &mut self.dead_letters {
            letters.reading.take_wanted();
        }
    }

    /// Whether a pending message waits to be stored as a dead letter.
    pub(super) fn is_dead_letter(&self, sequence: StreamSequence) -> bool {
        let is_ending = |pass: &Pass| match pass {
            Pass::EndDeadLetters(rest) => rest.contains_key(&sequence),
            _ => false,
        };
        self.dead_letters.as_ref().is_some_and(|letters| letters.unsettled.contains_key(&sequence))
            || self.passes.iter().any(is_ending)
    }

    /// Makes a pending message a dead letter if it has had its last delivery; returns whether it
    /// did.
    pub(super) fn dead_letter_if_exhausted(
        &mut self,
        sequence: StreamSequence,
        now: Timestamp,
    ) -> bool {
        if self.dead_letters.is_none() || !self.progress.pending.contains_key(&sequence) {
            return false;
        }
        let deliveries = self.progress.next_count(sequence).saturating_sub(1);
        if self.max_deliver().is_none_or(|max| deliveries < max) {
            return false;
        }
        self.advise_exhausted(sequence, now);
        let failure = Failure { deliveries, terminated: None, confirm_to: Bytes::new() };
        self.add_dead_letter(sequence, failure);
        true
    }

    /// Handles a TERM and its confirmation if the consumer has dead letters enabled and the message
    /// is pending. Returns whether the TERM was handled.
    pub(super) fn dead_letter_terminated(
        &mut self,
        target: AckTarget,
        reason: &str,
        reply: &[u8],
        now: Timestamp,
    ) -> bool {
        let sequence = target.stream;
        let Some(letters) = &mut self.dead_letters else { return false };
        let confirm_to = Bytes::copy_from_slice(reply);
        if let Some(failure) = letters.unsettled.get_mut(&sequence) {
            // A client that repeats its TERM waits at the latest reply subject.
            if !reply.is_empty() {
                failure.confirm_to = confirm_to;
            }
            return true;
        }

        if !self.progress.pending.contains_key(&sequence) {
            return false;
        }
        // A held message is still to be delivered, and can be terminated then.
        if !self.is_held(sequence) {
            self.advise(Event::Terminated { delivery: target.info(), reason: reason.into() }, now);
            let deliveries = self.progress.redeliveries(sequence).saturating_add(1);
            let terminated = Some(shortened(reason, MAX_TEXT_LEN));
            self.add_dead_letter(sequence, Failure { deliveries, terminated, confirm_to });
        }
        true
    }

    fn add_dead_letter(&mut self, sequence: StreamSequence, failure: Failure) {
        self.redelivery.remove(sequence);
        if let Some(letters) = &mut self.dead_letters {
            letters.unsettled.insert(sequence, failure);
            letters.new.push_back(sequence);
        }
    }

    /// Publishes dead letters within the in-flight limits, and retries those that were not stored
    /// in time.
    pub(super) fn publish_dead_letters(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        while let Some(letters) = &mut self.dead_letters
            && letters.in_flight.front().is_some_and(|attempt| attempt.retry_at <= now)
            && let Some(attempt) = letters.in_flight.pop_front()
        {
            if letters.unsettled.contains_key(&attempt.sequence) {
                letters.repeated.push_back(attempt.sequence);
                if !attempt.is_refused {
                    self.record_failed_attempt("no stream acknowledged it", now);
                }
            }
        }

        let mut allowance = ALLOWANCE;
        for _ in 0..MAX_IN_FLIGHT {
            let Some(letters) = self.dead_letters.as_mut().filter(|all| all.can_publish()) else {
                return;
            };
            let next = letters.new.pop_front().or_else(|| letters.repeated.pop_front());
            let Some(sequence) = next else { return };
            if !letters.unsettled.contains_key(&sequence) {
                continue;
            }

            let wanted = (&SubjectFilter::All, sequence);
            let load = |store: &mut dyn Store| load_known(store, sequence);
            let Some(loaded) = turn
                .store
                .with(|store| letters.reading.look_up(store, &mut allowance, wanted, load))
            else {
                letters.new.push_front(sequence);
                // The driver looks for slow reads among the consumers that are ready.
                self.ready |= letters.reading.is_wanted();
                return;
            };
            self.publish_dead_letter(turn, sequence, loaded);
        }
    }

    fn publish_dead_letter(
        &mut self,
        turn: &mut Turn<'_>,
        sequence: StreamSequence,
        loaded: StoreResult<Option<StoredMessage>>,
    ) {
        let retry_at = turn.now.saturating_add(RETRY_AFTER);
        let mut attempt = Attempt { sequence, bytes: 0, retry_at, is_refused: false };
        match loaded {
            // The user who set the dead-letter subject was checked only against the filters of the
            // same update. The message stays pending, so a work queue does not lose it.
            Ok(Some(message)) if !self.filter.matches(message.subject()) => {
                attempt.is_refused = true;
                self.record_failed_attempt("the consumer's filters no longer match it", turn.now);
            }
            Ok(Some(message)) => {
                let Some(letter) = self.dead_letter_of(&message) else { return };
                attempt.bytes = letter.header.len() + letter.payload.len();
                self.effect(ConsumerEffect::DeadLetter(Box::new(letter)));
            }
            Ok(None) => {
                return self.terminate_gone(turn, sequence, UNACKED_DELETED);
            }
            Err(error) => {
                attempt.is_refused = true;
                self.record_failed_attempt(&error.to_string(), turn.now);
            }
        }

        if let Some(letters) = &mut self.dead_letters {
            letters.in_flight.push_back(attempt);
        }
    }

    fn dead_letter_of(&self, message: &StoredMessage) -> Option<DeadLetter> {
        let letters = self.dead_letters.as_ref()?;
        let sequence = message.sequence();
        let failure = letters.unsettled.get(&sequence)?;

        let original = message.header();
        let mut header = headers::without_status(original).unwrap_or_else(|| original.to_vec());
        // These headers were instructions to the first stream: expectations, rollups, batches,
        // schedules, TTLs.
        headers::remove_with_prefix(&mut header, "Nats-");

        let stream = self.stream();
        let consumer = self.name();
        let time = message.timestamp();
        // The timestamp distinguishes the messages of streams that had the same name.
        let id = format!("{stream}.{consumer}.{sequence}.{}", time.nanos());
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
            subject: self.config().dead_letter_subject()?.to_owned(),
            reply: format!("{}{sequence}", letters.reply_prefix),
            header,
            payload: message.payload_bytes(),
        })
    }

    /// Handles a message that has arrived on the subject of [`ConsumerEffect::DeadLetterReplies`].
    pub fn dead_letter_replied(&mut self, turn: &mut Turn<'_>, subject: &[u8], payload: &[u8]) {
        if self.is_closed() {
            return;
        }
        let Some(letters) = &mut self.dead_letters else { return };
        let number = subject.strip_prefix(letters.reply_prefix.as_bytes());
        let number = number.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let Some(sequence) = number.map(StreamSequence::new) else { return };
        let at = letters.in_flight.iter().position(|attempt| attempt.sequence == sequence);

        match stream_response(payload) {
            Some(Ok(())) => {
                if let Some(at) = at {
                    letters.in_flight.remove(at);
                }
                if let Some(failure) = letters.unsettled.remove(&sequence) {
                    letters.stored += 1;
                    if letters.unsettled.is_empty() {
                        letters.clear();
                    }
                    self.settle_dead_letter(turn, sequence, &failure);
                }
                self.publish_dead_letters(turn);
            }
            Some(Err(error)) => {
                // The attempt keeps its in-flight slot until it is retried, which paces the
                // retries.
                if let Some(attempt) = at.and_then(|at| letters.in_flight.get_mut(at))
                    && !std::mem::replace(&mut attempt.is_refused, true)
                {
                    self.record_failed_attempt(&error, turn.now);
                }
            }
            // An ordinary subscriber of the subject replied.
            None => {}
        }
        self.check_invariants();
    }

    fn settle_dead_letter(
        &mut self,
        turn: &mut Turn<'_>,
        stream: StreamSequence,
        failure: &Failure,
    ) {
        if let Some(pending) = self.progress.pending.get(&stream) {
            let target =
                AckTarget { stream, consumer: pending.sequence, deliveries: failure.deliveries };
            self.acknowledge(turn, target, false);
        }
        self.confirm_finished(stream, &failure.confirm_to);
    }

    fn record_failed_attempt(&mut self, error: &str, now: Timestamp) {
        let Some(letters) = &mut self.dead_letters else { return };
        letters.failed_attempts += 1;
        letters.last_failure = Some(now);
        letters.last_error = shortened(error, MAX_TEXT_LEN);
        if letters.last_warning.is_some_and(|last| now.saturating_since(last) < WARN_INTERVAL) {
            return;
        }
        letters.last_warning = Some(now);
        self.warn(format!(
            "JetStream consumer '{}' could not store a dead letter on {:?} and keeps trying: {:?}",
            self.label(),
            self.config().dead_letter_subject().unwrap_or_default(),
            shortened(error, MAX_TEXT_LEN),
        ));
    }
}

/// Parses a stream's reply into success or its error. Returns `None` if the reply is not from a
/// stream.
fn stream_response(payload: &[u8]) -> Option<Result<(), String>> {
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
