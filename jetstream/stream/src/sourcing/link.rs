//! The connection to one origin: asking for a consumer, and following what it delivers.
//!
//! A link is in one [`Phase`], which owns the link's subscription:
//!
//! ```text
//! (new) --> Recovering
//!   |           | position found
//!   |           v          due            reply              refusal
//!   +------> Waiting ---------> Asking ---------> Receiving ---------> Draining
//!             ^   ^               |                   |                   |
//!             |   +---------------+-------------------+-------------------+
//!           Idle      error reply, silence, lost delivery, end of draining
//! ```
//!
//! | Phase | The timer | A message |
//! |---|---|---|
//! | `Recovering` | continues the search for the position | (no subscription) |
//! | `Waiting` | sends the request | shows that a provided consumer is back, and ends the backoff |
//! | `Asking` | repeats the request, or gives up | is the reply: see [`setup`] |
//! | `Receiving` | gives up a silent consumer | is a delivery or a heartbeat: see [`receiving`] |
//! | `Draining` | gives up the consumer | counts only if it is flow control or a heartbeat |
//! | `Idle` | (none) | (no subscription) |
//!
//! A link becomes `Idle` instead of asking or receiving while the stream has a write error. A link
//! that is `Waiting` or `Asking` returns to `Receiving` if its [`SilentConsumer`] delivers again.
//!
//! Invariants:
//! * Only a link that is `Waiting` or `Asking` has a silent consumer, which is never durable.
//! * A link has a timer unless it is `Idle`.
//! * A mirror with a conflict has no consumer, and neither has a source whose recreated origin has
//!   not been compared with the former origin.

mod backoff;
mod config;
mod consumer;
mod liveness;
mod pending_request;
mod receiving;
mod setup;
mod status;

use super::context::LinkContext;
use super::gaps::Gaps;
use super::info::StreamSourceInfo;
use super::mirror::MirrorState;
use super::origin_gets::MirrorCondition;
use super::recovery::{UnfinishedSearch, recover_positions};
use super::request::Kind;
use super::source::SourceState;
use crate::message::{InboundMessage, StreamEffect, SubscriptionId};
use crate::outbox::Outbox;
pub(super) use backoff::MAX_BACKOFF;
use backoff::{Backoff, JITTER};
use bytes::Bytes;
pub(super) use config::LinkConfig;
use consumer::{ConsumerRecord, OriginConsumer};
use jetstream_api::config::StreamSource;
use jetstream_api::error::ApiError;
use jetstream_api::problem::{self, Finding};
use jetstream_api::types::StreamSequence;
use jetstream_store::source_positions::{SourcePosition, SourcePositions};
use jetstream_util::time::Instant;
use liveness::Liveness;
use pending_request::PendingRequest;
pub(super) use pending_request::REPEAT_INTERVAL;
pub(super) use receiving::{NextMessage, StoreOutcome};
pub(super) use setup::{ConsumerOffer, EpochUpdate};
use status::Status;
use std::time::Duration;

/// The connection to a mirror's origin or to a source.
#[derive(Debug)]
pub(super) struct Link {
    config: LinkConfig,
    role: Role,
    phase: Phase,
    silent: Option<SilentConsumer>,
    /// The last sequence of the origin that was processed.
    origin_sequence: u64,
    /// The stream had used no sequence when the link began, so no delivery can be a duplicate.
    began_empty: bool,
    last_consumer: ConsumerRecord,
    gaps: Gaps,
    backoff: Backoff,
    liveness: Liveness,
    status: Status,
}

/// The state that only a mirror or only a source has.
#[derive(Debug)]
enum Role {
    Mirror(MirrorState),
    Source(SourceState),
}

/// What a link is doing; see the module documentation.
#[derive(Debug, Default)]
enum Phase {
    /// The link does nothing until the stream can store messages again. A link also passes through
    /// this phase between two other phases.
    #[default]
    Idle,
    /// The search for a source's position is interrupted, and must continue from `next` before the
    /// origin is asked.
    Recovering { until: Instant, next: StreamSequence },
    /// The link waits until its next request is due.
    Waiting {
        until: Instant,
        /// A subscription that detects the return of a provided consumer that did not answer.
        probe: Option<SubscriptionId>,
    },
    /// The link waits for the reply to its request.
    Asking(PendingRequest),
    /// The link copies the deliveries of a consumer.
    Receiving(OriginConsumer),
    /// The stream has refused a delivery of a durable consumer. The link drops further deliveries,
    /// and waits for flow control in order to acknowledge the earlier deliveries.
    Draining { consumer: OriginConsumer, until: Instant },
}

/// A consumer that has stopped delivering, kept while a new consumer is being requested. On a slow
/// connection, its next delivery arrives before the reply, and the link then continues with this
/// consumer.
#[derive(Debug)]
struct SilentConsumer {
    consumer: OriginConsumer,
    /// The link's `origin_sequence` when the consumer fell silent.
    origin_sequence: u64,
}

/// A change that a link needs its stream to make.
pub(super) enum Task {
    /// The origin has replied. The stream must record the `epochs`, and then pass the `offer` to
    /// [`Link::connect`].
    Follow { epochs: Option<Box<EpochUpdate>>, offer: Option<Box<ConsumerOffer>> },
    /// The origin has delivered its next message. The stream must call [`Link::advance`], store the
    /// result, and call [`Link::finish_copy`].
    Copy(NextMessage),
}

impl Phase {
    fn subscription(&self) -> Option<SubscriptionId> {
        match self {
            Phase::Idle | Phase::Recovering { .. } => None,
            Phase::Waiting { probe, .. } => *probe,
            Phase::Asking(request) => Some(request.subscription()),
            Phase::Receiving(consumer) | Phase::Draining { consumer, .. } => {
                Some(consumer.subscription())
            }
        }
    }

    fn consumer(&self) -> Option<&OriginConsumer> {
        match self {
            Phase::Receiving(consumer) | Phase::Draining { consumer, .. } => Some(consumer),
            _ => None,
        }
    }

    fn consumer_mut(&mut self) -> Option<&mut OriginConsumer> {
        match self {
            Phase::Receiving(consumer) | Phase::Draining { consumer, .. } => Some(consumer),
            _ => None,
        }
    }

    fn is_draining(&self) -> bool {
        matches!(self, Phase::Draining { .. })
    }
}

impl Link {
    /// Creates a link. The caller must then call [`Link::begin`].
    pub(super) fn new(kind: Kind, source: &StreamSource, began_empty: bool) -> Self {
        Link {
            config: LinkConfig::new(source),
            role: match kind {
                Kind::Mirror => Role::Mirror(MirrorState::default()),
                Kind::Source => Role::Source(SourceState::default()),
            },
            phase: Phase::Idle,
            silent: None,
            origin_sequence: 0,
            began_empty,
            last_consumer: ConsumerRecord::default(),
            gaps: Gaps::default(),
            backoff: Backoff::default(),
            liveness: Liveness::default(),
            status: Status::default(),
        }
    }

    /// Schedules the first request, or the rest of the `search` for the position.
    pub(super) fn begin(&mut self, search: Option<&UnfinishedSearch>, cx: &mut LinkContext<'_>) {
        if search.is_some_and(|search| search.pause.is_none()) {
            self.backoff.record_failure(None);
        }
        let until = self.end_attempt(cx);
        self.phase = match search {
            Some(&UnfinishedSearch { next, pause, .. }) => {
                let until = pause.map_or(until, |pause| cx.now.steady.saturating_add(pause));
                Phase::Recovering { until, next }
            }
            None => Phase::Waiting { until, probe: None },
        };
    }

    /// Drops all subscriptions of the link.
    pub(super) fn stop(&mut self, outbox: &mut Outbox) {
        self.disconnect(outbox);
        self.drop_silent(outbox);
    }

    /// Disconnects the link and schedules its next attempt.
    pub(super) fn retry(&mut self, cx: &mut LinkContext<'_>) {
        let search =
            if let Phase::Recovering { next, .. } = self.phase { Some(next) } else { None };
        let until = self.end_attempt(cx);
        self.phase = match search {
            Some(next) => Phase::Recovering { until, next },
            None => Phase::Waiting { until, probe: None },
        };
    }

    /// Like [`Link::retry`], but earlier failures do not delay the attempt.
    pub(super) fn retry_without_backoff(&mut self, cx: &mut LinkContext<'_>) {
        self.backoff.reset();
        self.retry(cx);
    }

    /// Records that an attempt has failed with this error, and schedules the next attempt.
    pub(super) fn fail(&mut self, error: ApiError, cx: &mut LinkContext<'_>) {
        self.backoff.record_failure(Some(&error));
        self.status.set_error(error);
        self.retry(cx);
    }

    /// Schedules the request that the link has skipped during a write error, if any.
    pub(super) fn wake_if_idle(&mut self, now: Instant) {
        if self.is_idle() {
            let until = self.backoff.next_attempt(Duration::ZERO, now);
            self.phase = Phase::Waiting { until, probe: None };
        }
    }

    /// Continues with the silent consumer. A consumer that was requested in the meantime gets no
    /// subscriber, and expires.
    pub(super) fn revive(&mut self, outbox: &mut Outbox, now: Instant) {
        let Some(SilentConsumer { consumer, origin_sequence }) = self.silent.take() else { return };
        self.disconnect(outbox);
        self.phase = Phase::Receiving(consumer);
        self.origin_sequence = origin_sequence;
        self.liveness.record_contact(now);
        self.liveness.end_stall();
    }

    /// Makes the link request its consumer under a new name.
    pub(super) fn ask_for_successor(&mut self, cx: &mut LinkContext<'_>) {
        if self.phase.consumer().is_some_and(|consumer| !consumer.is_durable()) {
            // A direct consumer is never requested by name again, so its name does not matter.
            return;
        }

        if let Role::Source(source) = &mut self.role {
            source.prepare_successor(self.last_consumer.ack_floor().is_some());
        }
        self.last_consumer.rename();
        self.retry(cx);
    }

    /// Runs the link's timer, which must be due.
    pub(super) fn tick(&mut self, cx: &mut LinkContext<'_>) {
        match &self.phase {
            Phase::Idle => {}
            &Phase::Recovering { next, .. } => {
                let search = recover_positions(std::slice::from_mut(self), vec![0], next, cx);
                self.begin(search.as_ref(), cx);
            }
            Phase::Waiting { .. } => self.ask(cx),
            Phase::Asking(request) if !request.has_expired(cx.now.steady) => {
                self.repeat_request(cx)
            }
            Phase::Asking(request) if !request.is_reset() => self.ask(cx),
            Phase::Asking(_) => {
                self.backoff.record_failure(None);
                self.wait_with_probe(cx);
            }
            Phase::Receiving(_) => self.give_up_silent_consumer(cx),
            Phase::Draining { .. } => self.retry(cx),
        }
    }

    /// Handles a message on the link's subscription, and returns what the stream must do for it.
    pub(super) fn received(
        &mut self,
        message: &InboundMessage,
        cx: &mut LinkContext<'_>,
    ) -> Option<Task> {
        match self.phase {
            Phase::Idle | Phase::Recovering { .. } => None,
            Phase::Waiting { .. } => {
                self.retry_without_backoff(cx);
                None
            }
            Phase::Asking(_) => self.replied(message, cx),
            Phase::Receiving(_) | Phase::Draining { .. } => {
                self.delivered(message, cx).map(Task::Copy)
            }
        }
    }

    /// Returns the time of the link's next timer, if any.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.phase {
            Phase::Idle => None,
            Phase::Recovering { until, .. }
            | Phase::Waiting { until, .. }
            | Phase::Draining { until, .. } => Some(*until),
            Phase::Asking(request) => Some(request.deadline(self.backoff.last_request()?)),
            Phase::Receiving(_) => self.liveness.deadline(),
        }
    }

    pub(super) fn config(&self) -> &LinkConfig {
        &self.config
    }

    pub(super) fn kind(&self) -> Kind {
        match self.role {
            Role::Mirror(_) => Kind::Mirror,
            Role::Source(_) => Kind::Source,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// Returns the subscription of the current phase.
    pub(super) fn subscription(&self) -> Option<SubscriptionId> {
        self.phase.subscription()
    }

    pub(super) fn silent_subscription(&self) -> Option<SubscriptionId> {
        self.silent.as_ref().map(|silent| silent.consumer.subscription())
    }

    /// Whether `id` is the subscription for the deliveries of the link's current consumer.
    pub(super) fn receives_on(&self, id: SubscriptionId) -> bool {
        self.phase.consumer().is_some_and(|consumer| consumer.subscription() == id)
    }

    /// Whether the link creates its own consumer, and the origin has not confirmed that consumer
    /// under its current name.
    pub(super) fn lacks_consumer(&self) -> bool {
        !self.last_consumer.is_confirmed() && !self.config.has_provided_consumer()
    }

    /// Whether this link can continue as the link of `source`, which has this index name. A source
    /// that has copied nothing follows a change of its start, and needs a new link for that.
    pub(super) fn can_serve(&self, source: &StreamSource, index_name: &str) -> bool {
        let Role::Source(state) = &self.role else { return false };
        self.config.index_name() == index_name
            && (state.last_copied() > 0 || self.config.has_start_of(source))
    }

    /// Adopts an updated start position, which applies if the origin is recreated.
    pub(super) fn with_start_of(mut self, source: &StreamSource) -> Self {
        self.config.adopt_start(source);
        self
    }

    /// Reads what the store has recorded about a source, except the source's position.
    pub(super) fn load_history(&mut self, known: &SourcePositions) {
        if let Role::Source(source) = &mut self.role {
            source.load_history(&self.config, known);
        }
    }

    /// Resumes a source after this position in its origin.
    pub(super) fn resume_after(&mut self, position: SourcePosition) {
        if let Role::Source(source) = &mut self.role {
            source.resume_after(position);
            self.follow_source_position();
        }
    }

    /// Whether the link is that of a mirror that differs from its origin.
    pub(super) fn has_diverged(&self) -> bool {
        self.divergence().is_some()
    }

    /// Whether the link is that of a mirror that has come close enough to its origin to answer the
    /// origin's direct gets.
    pub(super) fn has_caught_up(&self) -> bool {
        matches!(&self.role, Role::Mirror(mirror) if mirror.has_caught_up())
    }

    /// Returns whether a mirror is accurate enough to answer the direct gets of its origin.
    pub(super) fn mirror_condition(&self, is_replicated: bool) -> MirrorCondition {
        let lags = self.status.has_refusal() || (is_replicated && self.is_backfilling());
        match &self.role {
            Role::Mirror(mirror) if self.has_diverged() || mirror.is_in_doubt() => {
                MirrorCondition::Stopped
            }
            Role::Mirror(_) if lags => MirrorCondition::Lagging,
            Role::Mirror(_) | Role::Source(_) => MirrorCondition::Following,
        }
    }

    /// Stops a mirror's direct gets until an origin has agreed with the mirror. A mirror that has
    /// copied nothing has no old values to withhold.
    pub(super) fn doubt_mirror(&mut self, cx: &mut LinkContext<'_>) {
        if let Role::Mirror(mirror) = &mut self.role
            && !cx.last_sequence.is_zero()
        {
            mirror.doubt();
            cx.review_withdrawal(MirrorCondition::Stopped);
        }
    }

    /// Returns the status for API responses.
    pub(super) fn info(&self, now: Instant) -> StreamSourceInfo {
        let source = self.config.source();
        let silence = self.liveness.silence(now);
        StreamSourceInfo {
            name: source.name.clone(),
            external: source.external.clone(),
            lag: self.status.lag(),
            seq: match &self.role {
                Role::Source(state) if state.last_copied() > 0 => Some(state.last_copied()),
                Role::Source(_) | Role::Mirror(_) => None,
            },
            active: silence.map_or(-1, |it| i64::try_from(it.as_nanos()).unwrap_or(i64::MAX)),
            error: self.status.obstacle().or(self.divergence()).cloned(),
            filter_subject: source.filter_subject.clone(),
            subject_transforms: source.subject_transforms.to_vec(),
        }
    }

    /// Returns the link's problem, if it has one.
    pub(super) fn finding(&self) -> Option<Finding> {
        let origin = &self.config.source().name;
        let unreachable = |why: &str| {
            let cause = format!("It receives nothing from {origin}: {why}.");
            Finding::new(problem::Kind::OriginUnreachable, cause)
        };
        let finding = match (&self.phase, self.status.obstacle(), self.divergence()) {
            (Phase::Idle, ..) | (Phase::Receiving(_) | Phase::Draining { .. }, None, None) => {
                return None;
            }
            (_, Some(error), _) => unreachable(&error.description),
            (_, None, Some(divergence)) => {
                let cause = format!("It differs from {origin}: {}.", divergence.description);
                Finding::new(problem::Kind::MirrorDiverged, cause)
            }
            (Phase::Recovering { .. }, None, None) => {
                unreachable("the last message that was copied from it cannot be read")
            }
            (Phase::Waiting { .. } | Phase::Asking(_), None, None) => unreachable("no reply"),
        };
        Some(finding.with_item(origin))
    }

    /// Panics if an invariant of the link or of one of its parts does not hold.
    pub(super) fn check_invariants(&self) {
        let name = self.config.index_name();
        let is_provided = self.config.has_provided_consumer();
        assert_eq!(self.deadline().is_none(), self.is_idle(), "the timer of {name}");
        match &self.phase {
            Phase::Idle | Phase::Receiving(_) => {}
            Phase::Recovering { .. } => assert_eq!(self.kind(), Kind::Source, "{name} recovers"),
            Phase::Waiting { probe, .. } => {
                assert!(probe.is_none() || is_provided, "{name} probes its own consumer");
            }
            Phase::Asking(request) => {
                assert_eq!(request.is_reset(), is_provided, "the request of {name}");
            }
            Phase::Draining { consumer, .. } => {
                assert!(consumer.is_durable(), "{name} drains a direct consumer");
            }
        }

        let silent = self.silent.as_ref().map(|silent| &silent.consumer);
        if let Some(consumer) = silent {
            let seeks_consumer = matches!(self.phase, Phase::Waiting { .. } | Phase::Asking(_));
            assert!(seeks_consumer && !consumer.is_durable(), "the silent consumer of {name}");
        }
        let consumer = self.phase.consumer().or(silent);
        if let Some(consumer) = consumer {
            consumer.check_invariants();
        }

        match &self.role {
            Role::Mirror(mirror) => mirror.check_invariants(consumer.is_some()),
            Role::Source(source) => {
                source.check_invariants(self.origin_sequence, consumer.is_some())
            }
        }
        self.gaps.check_invariants();
        self.liveness.check_invariants();
    }

    fn divergence(&self) -> Option<&ApiError> {
        match &self.role {
            Role::Mirror(mirror) => mirror.divergence(),
            Role::Source(_) => None,
        }
    }

    /// Whether a new mirror is still far behind its origin. Only the mirror's leader knows this.
    fn is_backfilling(&self) -> bool {
        let Role::Mirror(mirror) = &self.role else { return false };
        self.began_empty && mirror.is_far_behind(self.status.lag())
    }

    /// Makes the link continue at its source's position, after that position has been changed.
    fn follow_source_position(&mut self) {
        if let Role::Source(source) = &self.role {
            self.origin_sequence = source.last_copied();
            self.gaps = Gaps::default();
        }
    }

    /// Drops the subscription of the current phase, and makes the link idle.
    fn disconnect(&mut self, outbox: &mut Outbox) {
        if let Some(id) = std::mem::take(&mut self.phase).subscription() {
            outbox.push(StreamEffect::Unsubscribe { id });
        }
    }

    fn drop_silent(&mut self, outbox: &mut Outbox) {
        if let Some(silent) = self.silent.take() {
            outbox.push(StreamEffect::Unsubscribe { id: silent.consumer.subscription() });
        }
    }

    /// Disconnects the link, and returns the time of its next attempt.
    fn end_attempt(&mut self, cx: &mut LinkContext<'_>) -> Instant {
        self.disconnect(cx.outbox);
        self.backoff.next_attempt(cx.random.duration(JITTER), cx.now.steady)
    }

    /// Schedules a request for the messages after `origin_sequence`.
    fn retry_from_position(&mut self, cx: &mut LinkContext<'_>) {
        if let Role::Source(source) = &mut self.role {
            source.ask_from(self.origin_sequence.saturating_add(1));
        }
        self.retry(cx);
    }

    /// Like [`Link::retry_from_position`], for an origin that asks for a new request although nothing
    /// has failed. The request follows after `delay`, because the origin may not keep its messages
    /// for the usual interval.
    fn reconnect(&mut self, delay: Duration, cx: &mut LinkContext<'_>) {
        self.retry_from_position(cx);
        if self.backoff.allows_prompt(cx.now.steady) {
            self.phase = Phase::Waiting { until: cx.now.steady.saturating_add(delay), probe: None };
        }
    }

    /// Schedules a request for another consumer, because the current consumer has been silent for
    /// too long. A direct consumer keeps its subscription as a [`SilentConsumer`].
    fn give_up_silent_consumer(&mut self, cx: &mut LinkContext<'_>) {
        let origin_sequence = self.origin_sequence;
        self.liveness.record_stall(origin_sequence);
        match std::mem::take(&mut self.phase) {
            Phase::Receiving(consumer) if !consumer.is_durable() => {
                self.silent = Some(SilentConsumer { consumer, origin_sequence });
            }
            phase => self.phase = phase,
        }
        self.retry_from_position(cx);
    }

    /// Schedules the next attempt, and subscribes to the deliver subject of a provided consumer
    /// that did not answer, to notice its return before that attempt.
    fn wait_with_probe(&mut self, cx: &mut LinkContext<'_>) {
        let until = self.end_attempt(cx);
        let mut probe = None;
        if let Some(consumer) = &self.config.source().consumer {
            let id = cx.subscriptions.next_id();
            let subject = Bytes::copy_from_slice(consumer.deliver_subject.as_bytes());
            cx.outbox.push(StreamEffect::Subscribe { id, subject });
            probe = Some(id);
        }
        self.phase = Phase::Waiting { until, probe };
    }
}

#[cfg(test)]
impl Link {
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
    }

    /// Returns the sequence that a source would ask for.
    pub(super) fn next_sequence(&self) -> Option<u64> {
        let Role::Source(source) = &self.role else { return None };
        Some(source.next_sequence())
    }
}
