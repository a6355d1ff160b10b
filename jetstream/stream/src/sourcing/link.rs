//! The connection to one origin: asking for a consumer, and following what it delivers.
//!
//! A link is idle, waits for the time of its next attempt, waits for the reply to a request, or
//! receives. Whatever goes wrong leads back to waiting for the next attempt.

use super::delivery::Delivery;
use super::gaps::Gaps;
use super::request::{Kind, MAX_TEXT_BYTES};
use crate::message::SubscriptionId;
use bytes::Bytes;
use jetstream_api::config::{ConsumerConfig, StreamSource};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::source_names::index_name;
use jetstream_store::former_sources::Predecessor;
use jetstream_store::source_positions::SourcePosition;
use jetstream_util::clock::ClockStep;
use jetstream_util::text::shortened;
use jetstream_util::time::Timestamp;
use std::time::Duration;
use sublist::subject::{Tokenized, is_valid_literal_subject};
use sublist::transform::SubjectTransform;

/// How long the reply to a request for a consumer may take. The next attempt follows at once.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the reply to a request that resets an existing consumer may take.
pub(super) const RESET_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which an unanswered request for a consumer is repeated. A request that is lost
/// in an election, or while the origin is unreachable, causes no error.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(3);
/// After this much silence the consumer is requested again: three heartbeats are missing.
const STALLED_AFTER: Duration = Duration::from_millis(3_500);
/// The silence that is tolerated after a stall, until the link has caught up. The time doubles with
/// each further stall at the same message, which may be a large message on a slow connection.
const STALLED_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The longest silence that is tolerated.
const MAX_SILENCE: Duration = Duration::from_secs(120);
/// How long an origin may ask for the same flow control reply before that is reported.
const FLOW_STALLED_AFTER: Duration = Duration::from_secs(3);
/// The minimum time between two requests.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// How much longer the wait for the next attempt gets with each failure.
const BACKOFF: Duration = Duration::from_secs(10);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// Each attempt is delayed by this much, plus a random part of it, to spread the requests of many
/// streams.
pub(super) const JITTER: Duration = Duration::from_millis(100);

/// What a link is doing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The link has not been started, or has been stopped.
    Idle,
    /// Waiting until the next request is due.
    Waiting {
        until: Timestamp,
        /// A subscription that detects the return of a provided consumer that did not answer.
        probe: Option<SubscriptionId>,
    },
    /// Waiting for a reply.
    Asking {
        responses: SubscriptionId,
        /// The subject of `responses`.
        reply: Bytes,
        until: Timestamp,
        /// The time between two repetitions of the request.
        interval: Duration,
        /// The requested configuration, or `None` if the request resets an existing consumer.
        requested: Option<Box<ConsumerConfig>>,
        /// The deliver subjects that repetitions have replaced in `requested`.
        replaced: Vec<String>,
        level: Level,
    },
    /// Receiving deliveries.
    Receiving {
        deliveries: SubscriptionId,
        /// A new request would reset this consumer, instead of creating a second one.
        is_durable: bool,
        /// The stream has refused a delivery. Until this time, the link only waits for flow control
        /// in order to acknowledge the earlier deliveries.
        drains_until: Option<Timestamp>,
    },
}

/// A consumer that has stopped delivering, kept while a new consumer is being requested. On a slow
/// connection, its next delivery arrives before the reply, and the link then continues with this
/// consumer.
#[derive(Clone, Debug)]
pub(super) struct SilentConsumer {
    pub(super) deliveries: SubscriptionId,
    name: Bytes,
    origin_sequence: u64,
}

/// The API level that a request requires of the origin's server. An older server refuses, and is
/// asked again with a lower level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Level {
    /// The server supports stream identities, which reveal a recreated origin.
    Identity,
    /// The server supports consumers for mirrors and sources.
    Sourcing,
    /// No API level is required.
    Any,
}

/// The connection to a mirror's origin or to a source.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) kind: Kind,
    pub(super) source: StreamSource,
    /// See [`index_name`].
    pub(super) index_name: String,
    /// The subject transforms in the order of the configuration, except those that change nothing.
    transforms: Vec<SubjectTransform>,
    pub(super) phase: Phase,
    /// The name of the consumer that delivers, or empty if there is none yet.
    pub(super) consumer: Bytes,
    /// The last sequence of the origin that was processed.
    pub(super) origin_sequence: u64,
    /// The last source sequence that was accepted, for stream info; 0 before the first.
    pub(super) taken: u64,
    /// Where a source starts next: the sequence to ask for.
    pub(super) next_sequence: u64,
    /// The origin's stream identity; empty while unknown.
    pub(super) identity: String,
    /// The position in the former origin. Set from the origin's recreation until the new origin
    /// provides a consumer.
    pub(super) former: Option<u64>,
    /// The removed sources that may already have stored messages of this source.
    pub(super) predecessors: Vec<Predecessor>,
    /// After this sequence, the origin's messages differ from those that the predecessors have
    /// stored.
    pub(super) predecessors_end: Option<u64>,
    /// When the origin stored the message of `taken`, if this link has received it.
    pub(super) taken_time: Option<Timestamp>,
    /// The sequence that this stream has used or proposed for the last message of the source.
    pub(super) proposed_through: u64,
    /// Messages of this source may have been stored and removed without a record of its position.
    pub(super) is_position_lost: bool,
    /// The stream had used no sequence when the link began, so no delivery can be a duplicate.
    pub(super) began_empty: bool,
    /// The search for the position has failed, and must be repeated before the origin is asked.
    pub(super) is_position_unread: bool,
    /// The origin's sequence at the last stall, and the silence that is tolerated since; see
    /// [`STALLED_AGAIN_AFTER`].
    stall: Option<(u64, Duration)>,
    pub(super) silent: Option<SilentConsumer>,
    /// The flow control reply that the origin is waiting for, and since when.
    unanswered: Option<(Bytes, Timestamp)>,
    /// The reason why a mirror differs from its origin.
    pub(super) divergence: Option<ApiError>,
    /// The first of the origin's sequences at which a mirror holds a different message. While this
    /// is set, the mirror accepts no deliveries.
    pub(super) conflict: Option<u64>,
    /// The origin has reported its newest epoch. A Go server does not report epochs.
    pub(super) knows_history: bool,
    /// The origin's sequence after which the consumer has started; 0 if unknown.
    pub(super) consumer_start: u64,
    pub(super) gaps: Gaps,
    /// The last delivery of the consumer.
    pub(super) delivered: u64,
    /// How many messages the origin has that are not here yet.
    pub(super) lag: u64,
    /// When the origin's consumer was last heard of.
    pub(super) last_seen: Option<Timestamp>,
    last_request: Option<Timestamp>,
    failures: u32,
    pub(super) error: Option<ApiError>,
    /// The reason why the origin's next message is not stored. Unlike `error`, it is not cleared by
    /// a new request.
    pub(super) refusal: Option<ApiError>,
    /// Whether a mirror has come close enough to its origin to answer its direct gets.
    pub(super) has_caught_up: bool,
    /// Whether the origin has confirmed a consumer since the link began or was renamed.
    pub(super) has_consumer: bool,
    /// The ack floor of the link's last consumer, if that consumer was durable.
    pub(super) ack_floor: Option<u64>,
}

impl Link {
    pub(super) fn new(kind: Kind, source: &StreamSource) -> Self {
        let transforms = source
            .subject_transforms
            .iter()
            .filter_map(|config| {
                let (from, to) = (config.source.as_bytes(), config.destination.as_bytes());
                SubjectTransform::new(from, to).ok().flatten()
            })
            .collect();
        Link {
            kind,
            source: source.clone(),
            index_name: index_name(source),
            transforms,
            phase: Phase::Idle,
            consumer: Bytes::new(),
            origin_sequence: 0,
            taken: 0,
            next_sequence: 1,
            identity: String::new(),
            former: None,
            predecessors: Vec::new(),
            predecessors_end: None,
            taken_time: None,
            proposed_through: 0,
            is_position_lost: false,
            began_empty: false,
            is_position_unread: false,
            stall: None,
            silent: None,
            unanswered: None,
            divergence: None,
            conflict: None,
            knows_history: false,
            consumer_start: 0,
            gaps: Gaps::default(),
            delivered: 0,
            lag: 0,
            last_seen: None,
            last_request: None,
            failures: 0,
            error: None,
            refusal: None,
            has_caught_up: false,
            has_consumer: false,
            ack_floor: None,
        }
    }

    /// Adopts an updated start position, which applies if the origin is recreated.
    pub(super) fn with_start_of(mut self, source: &StreamSource) -> Self {
        self.source.opt_start_seq = source.opt_start_seq;
        self.source.opt_start_time = source.opt_start_time;
        self
    }

    /// The subject under which a message of the origin is stored.
    pub(super) fn transformed(&self, subject: &Bytes, mut random: impl FnMut() -> u32) -> Bytes {
        // Only the transform from `>` to `>` takes an invalid subject, and it changes nothing.
        if self.transforms.is_empty() || !is_valid_literal_subject(subject) {
            return subject.clone();
        }
        let tokenized = Tokenized::new(subject);
        self.transforms
            .iter()
            .filter(|transform| tokenized.is_subset_of(transform.source()))
            .find_map(|transform| transform.match_subject(subject, &mut random).ok())
            .map_or_else(|| subject.clone(), Bytes::from)
    }

    /// Whether the requested consumer can deliver this subject. The responder to the request
    /// chooses the deliver subject, and could choose the deliver subject of another user's
    /// consumer.
    pub(super) fn expects(&self, subject: &[u8]) -> bool {
        let source = &self.source;
        let is_unfiltered =
            source.filter_subject.is_empty() && source.subject_transforms.is_empty();
        // A provided consumer has filters of its own.
        if is_unfiltered || source.consumer.is_some() {
            return true;
        }

        let tokenized = Tokenized::new(subject);
        let takes = |filter: &str| tokenized.is_subset_of(filter.as_bytes());
        takes(&source.filter_subject)
|| source.subject_transforms.iter().any(|it| it.source.is_empty() || takes(&it.source))
// Stores differ in which filters match such a subject.
|| !is_valid_literal_subject(subject)
    }

    /// Whether the link receives from a durable consumer, which takes its acknowledgements.
    pub(super) fn is_durable(&self) -> bool {
        matches!(self.phase, Phase::Receiving { is_durable: true, .. })
    }

    /// After a refusal, waits for flow control until the next request is allowed. A request resets
    /// a durable consumer to its ack floor, so a stream that is always nearly full would otherwise
    /// never release any messages at its origin.
    pub(super) fn start_draining(&mut self, now: Timestamp) {
        let owes_ack = self.delivered > 0 && self.ack_floor != Some(self.origin_sequence);
        let next_request = self.last_request.map(|last| last.saturating_add(MIN_INTERVAL));
        if let Phase::Receiving { is_durable: true, drains_until, .. } = &mut self.phase {
            *drains_until = next_request.filter(|next| owes_ack && now < *next);
        }
    }

    /// Whether the link drops deliveries; see [`Link::start_draining`].
    pub(super) fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Receiving { drains_until: Some(_), .. })
    }

    /// Whether a first delivery shows that the durable consumer has restarted its sequence. The
    /// consumer may then belong to another stream, with the same name and subject, and only a new
    /// request can determine that.
    pub(super) fn counts_anew(&self, delivery: &Delivery<'_>) -> bool {
        self.is_durable()
            && (delivery.consumer_sequence <= self.delivered
                || delivery.stream_sequence <= self.consumer_start)
    }

    /// Whether a source has already processed this message. Returns `false` if in doubt: a
    /// duplicate is better than the acknowledgement of a message that was never stored.
    pub(super) fn has_seen(&self, delivery: &Delivery<'_>) -> bool {
        let may_be_other = || {
            !self.knows_history
                && self.is_durable()
                && self.taken_time.is_some_and(|time| time < delivery.timestamp)
        };
        delivery.stream_sequence <= self.origin_sequence && !may_be_other()
    }

    /// Whether a removed source has stored this message. A durable consumer tracks this itself, and
    /// its origin would remove a message that is skipped by mistake.
    pub(super) fn was_copied_before(&self, delivery: &Delivery<'_>, subject: &[u8]) -> bool {
        let sequence = delivery.stream_sequence;
        let has_copied = |former: &Predecessor| {
            former.covers(sequence, subject) && former.position.identity == self.identity
        };
        self.predecessors.iter().any(has_copied)
            && self.predecessors_end.is_none_or(|end| sequence <= end)
            && !self.is_durable()
    }

    /// Waits for the next attempt; `jitter` is shorter than [`JITTER`].
    pub(super) fn wait(&mut self, jitter: Duration, now: Timestamp) {
        let since = self.last_request.map(|last| now.saturating_since(last));
        let throttle = since.map_or(Duration::ZERO, |since| MIN_INTERVAL.saturating_sub(since));
        let backoff = BACKOFF.saturating_mul(self.failures).min(MAX_BACKOFF);
        let until = now.saturating_add(throttle + backoff + JITTER + jitter);
        self.phase = Phase::Waiting { until, probe: None };
    }

    /// Resumes after this position in the origin.
    pub(super) fn resume_after(&mut self, position: SourcePosition) {
        self.origin_sequence = position.sequence;
        self.taken = position.sequence;
        self.next_sequence = position.sequence.saturating_add(1);
        self.identity = position.identity;
        self.is_position_lost = false;
        self.gaps = Gaps::default();
    }

    /// Restarts from the beginning, because the origin was recreated.
    pub(super) fn start_anew(&mut self) {
        self.former.get_or_insert(self.taken);
        self.resume_after(SourcePosition::default());
        self.delivered = 0;
    }

    /// Records that the consumer was silent for too long. The caller must ask for another one.
    pub(super) fn stalled(&mut self) {
        let origin_sequence = self.origin_sequence;
        let silence = match self.stall {
            Some((at, silence)) if at == origin_sequence => (silence * 2).min(MAX_SILENCE),
            _ => STALLED_AGAIN_AFTER,
        };
        self.stall = Some((origin_sequence, silence));
        self.next_sequence = origin_sequence.saturating_add(1);

        if let Phase::Receiving { deliveries, is_durable: false, .. } = self.phase {
            let name = self.consumer.clone();
            self.silent = Some(SilentConsumer { deliveries, name, origin_sequence });
            self.phase = Phase::Idle;
        }
    }

    /// Continues with the silent consumer. The caller must have dropped the other subscription.
    pub(super) fn revive(&mut self, now: Timestamp) {
        let Some(SilentConsumer { deliveries, name, origin_sequence }) = self.silent.take() else {
            return;
        };
        self.phase = Phase::Receiving { deliveries, is_durable: false, drains_until: None };
        self.consumer = name;
        self.origin_sequence = origin_sequence;
        self.last_seen = Some(now);
        self.stall = None;
    }

    /// Records a heartbeat, with the flow control reply that it asks for. Returns whether it has
    /// just become clear that the replies do not reach the origin.
    pub(super) fn heartbeat(&mut self, wanted: Option<&Bytes>, now: Timestamp) -> bool {
        self.stall = None;
        match &self.unanswered {
            Some((reply, since)) if Some(reply) == wanted => {
                if now.saturating_since(*since) < FLOW_STALLED_AFTER {
                    return false;
                }
                let earlier = self.error.replace(ErrorKind::SourceFlowControlStalled.into());
                earlier.is_none()
            }
            _ => {
                self.unanswered = wanted.map(|reply| (reply.clone(), now));
                self.error = None;
                false
            }
        }
    }

    /// Records that a request is being made.
    pub(super) fn record_request(&mut self, now: Timestamp) {
        self.last_request = Some(now);
        self.error = None;
    }

    /// Records that an attempt failed.
    pub(super) fn failed(&mut self, error: Option<ApiError>) {
        // An origin that is only unavailable may be back at any moment.
        let outages =
            [ErrorKind::ClusterNotAvail, ErrorKind::StreamOffline, ErrorKind::ConsumerOffline];
        let is_outage =
            error.as_ref().is_some_and(|error| outages.iter().any(|kind| error.is(*kind)));
        self.failures = if is_outage { 0 } else { self.failures.saturating_add(1) };
        if error.is_some() {
            self.error = error;
        }
    }

    /// Records that the stream has refused the message at `origin_sequence`.
    pub(super) fn record_refusal(&mut self, error: &ApiError) {
        let kind = match self.kind {
            Kind::Mirror => ErrorKind::MirrorConsumerSetupFailed,
            Kind::Source => ErrorKind::SourceConsumerSetupFailed,
        };
        let sequence = self.origin_sequence;
        // The error may quote a header.
        let error = shortened(&error.to_string(), MAX_TEXT_BYTES);
        self.refusal = Some(kind.with(format!("cannot store message {sequence}: {error}")));
    }

    /// The reason why the link is stalled, if known.
    pub(super) fn obstacle(&self) -> Option<&ApiError> {
        self.error.as_ref().or(self.refusal.as_ref())
    }

    /// Resets the backoff, because the next request must not wait.
    pub(super) fn reset_backoff(&mut self) {
        self.failures = 0;
    }

    /// Records that a consumer delivers to us from now on.
    pub(super) fn connected(
        &mut self,
        deliveries: SubscriptionId,
        name: &str,
        is_durable: bool,
        now: Timestamp,
    ) {
        let is_durable = is_durable || self.source.consumer.is_some();
        self.phase = Phase::Receiving { deliveries, is_durable, drains_until: None };
        self.unanswered = None;
        self.consumer = Bytes::copy_from_slice(name.as_bytes());
        self.delivered = 0;
        self.last_seen = Some(now);
        self.failures = 0;
        self.error = None;
    }

    /// Shifts the link's times after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.last_seen.iter_mut().chain(&mut self.last_request));
        step.shift(self.unanswered.iter_mut().map(|(_, since)| since));
        match &mut self.phase {
            Phase::Waiting { until, .. }
            | Phase::Asking { until, .. }
            | Phase::Receiving { drains_until: Some(until), .. } => step.shift([until]),
            Phase::Idle | Phase::Receiving { .. } => {}
        }
    }

    /// Returns the time of the link's next timer, if any.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        match &self.phase {
            Phase::Idle => None,
            Phase::Asking { until, interval, requested: Some(_), .. } => {
                self.last_request.map(|sent| sent.saturating_add(*interval).min(*until))
            }
            Phase::Waiting { until, .. }
            | Phase::Asking { until, .. }
            | Phase::Receiving { drains_until: Some(until), .. } => Some(*until),
            Phase::Receiving { .. } => {
                let silence = self.stall.map_or(STALLED_AFTER, |(_, silence)| silence);
                self.last_seen.map(|last_seen| last_seen.saturating_add(silence))
            }
        }
    }

    /// The subscription the link has.
    pub(super) fn subscription(&self) -> Option<SubscriptionId> {
        match self.phase {
            Phase::Asking { responses, .. } => Some(responses),
            Phase::Receiving { deliveries, .. } => Some(deliveries),
            Phase::Waiting { probe, .. } => probe,
            Phase::Idle => None,
        }
    }

    /// Records a delivery, and how many messages follow it.
    pub(super) fn set_pending(&mut self, pending: u64) {
        self.lag = pending.saturating_sub(1);
        self.error = None;
        if pending == 0 {
            self.stall = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_spaced_and_back_off() {
        let now = Timestamp::from_seconds(1000);
        let mut link = Link::new(Kind::Source, &StreamSource::default());
        let waits = |link: &mut Link, now: Timestamp| {
            link.wait(Duration::from_millis(50), now);
            let until = link.deadline().expect("waiting");
            until.saturating_since(now).as_millis()
        };
        assert_eq!(waits(&mut link, now), 150);
        link.record_request(now);
        assert_eq!(waits(&mut link, now), 2150);
        assert_eq!(waits(&mut link, now.saturating_add(Duration::from_secs(1))), 1150);
        assert_eq!(waits(&mut link, now.saturating_add(Duration::from_secs(9))), 150);
        link.failed(None);
        assert_eq!(waits(&mut link, now), 12_150);
        for _ in 0..50 {
            link.failed(None);
        }
        assert_eq!(waits(&mut link, now), 122_150);
    }
}
