//! Where a mirror or source resumes in its origin.
//!
//! A position consists of an [epoch](jetstream_store::epochs) and a sequence. Each reply of an
//! origin carries the origin's epochs, and the copy (the mirror or sourcing stream) compares them
//! with the epochs that it has recorded. A source resumes after the last shared sequence. A mirror
//! that is past that sequence cannot resume: it stops, or [starts
//! over](jetstream_api::stream::start_over) if its metadata allows that. If an epoch is unknown,
//! the Go server's rule applies: the position is valid as long as the origin has the same identity.
//!
//! Invariant: a copy stores a message only after it has recorded the epoch of the message. An origin
//! marks the deliveries that follow a change of its epochs, and the copy then asks again.

use super::delivery::Delivery;
use crate::Stream;
use crate::epochs::OriginHistory;
use crate::message::StreamEffect;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::types::StreamSequence;
use jetstream_store::epochs::{EpochId, Epochs, Rewind, SourceEpochs};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::source_positions::SourcePosition;
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// How long a meta leader may take to replace a mirror. A later deletion is attributed to a client.
const START_OVER_WAIT: Duration = Duration::from_secs(5);

/// How many epochs a source keeps up to its position. If its origin returns to a state before
/// those epochs, the source starts over.
const KEPT_EPOCHS: usize = 32;

/// Returns the last sequence, up to `last`, that refers to the same message in a copy with these
/// `epochs` and in its `origin`. Returns `None` if the origin has not yet received the messages
/// that would decide this.
fn last_shared(epochs: &Epochs, last: u64, origin: Option<&OriginHistory>) -> Option<u64> {
    let Some(origin) = origin else { return Some(last) };
    let proven = epochs.shared_with(last, &origin.epochs);
    // The origin has no message that the copy could miss.
    if proven == last || origin.first > last {
        return Some(last);
    }

    let is_unknown = [epochs.at(last), origin.epochs.at(last)].contains(&EpochId::UNKNOWN);
    if origin.last >= last {
        if is_unknown {
            return Some(last);
        }
    } else if !origin.is_writer && (is_unknown || epochs.end_of(origin.epochs.newest()).is_some()) {
        return None;
    }
    Some(proven.max(origin.epochs.forgotten_through().min(origin.last).min(last)))
}

/// Like [`last_shared`], for an origin with a new identity, which shares only what its epochs prove.
/// A mirror that was created again has the same epochs, but its filters may have changed.
fn last_shared_with_successor(epochs: &Epochs, last: u64, origin: Option<&OriginHistory>) -> u64 {
    origin
        .filter(|origin| !origin.is_mirror || origin.restored_through.is_some())
        .map_or(0, |origin| epochs.shared_with(last, &origin.epochs))
}

fn epochs_of(origin: Option<&OriginHistory>) -> Epochs {
    origin.map(|origin| origin.epochs.clone()).unwrap_or_default()
}

fn other_messages(sequence: u64) -> ApiError {
    ErrorKind::MirrorConsumerSetupFailed.with(format!(
        "the origin has begun again at sequence {sequence}, and the mirror has other messages from there on"
    ))
}

fn restored_to(sequence: u64) -> ApiError {
    ErrorKind::MirrorConsumerSetupFailed.with(format!(
        "the origin was restored to sequence {sequence}, and the mirror has other messages after that"
    ))
}

impl Stream {
    /// Sets a source's position in the origin that has replied, and records the origin's epochs.
    /// Returns whether the source must repeat its request.
    pub(super) fn check_source(&mut self, number: usize, origin: Option<&OriginHistory>) -> bool {
        let Some(link) = self.sourcing.link(number) else { return false };
        let name = link.index_name.clone();
        let known = self.epochs.record().sources.get(&name).cloned().unwrap_or_default();
        let reached = link.former.unwrap_or(link.taken);
        let shared = match link.former {
            Some(_) => Some(last_shared_with_successor(&known.epochs, reached, origin)),
            None => last_shared(&known.epochs, reached, origin),
        };
        // A rewind refers to the stored position, which a message in flight is about to change.
        let is_in_flight = link.proposed_through > self.last_sequence.get();
        let Some(shared) = shared.filter(|it| *it == reached || !is_in_flight) else { return true };

        let mut source = SourceEpochs {
            epochs: known.epochs.continued_by(shared, &epochs_of(origin)),
            rewind: None,
            predecessors_end: self.predecessors_end(number, &known, origin),
        };
        source.epochs.shorten(shared, KEPT_EPOCHS);
        // Without epochs, only a new identity changes a source's position, and that is detected
        // again after a restart.
        let has_epochs = origin.is_some() || known != SourceEpochs::default();
        if has_epochs && (shared < reached || known.rewind.is_some()) {
            let positions = self.store.peek(|store| store.source_positions());
            source.rewind = positions.get(&name).and_then(|at| {
                let rewind = Rewind { from: at.sequence, stored: at.stored, to: shared };
                if shared < reached && shared < known.resumes_after(at) {
                    Some(rewind)
                } else {
                    known.rewind.filter(|earlier| earlier.applies_to(at))
                }
            });
        }
        let predecessors_end = source.predecessors_end;
        self.set_source_epochs(&name, source);

        let Some(link) = self.sourcing.link_mut(number) else { return false };
        link.predecessors_end = predecessors_end;
        let (is_recreated, moves) = (link.former.take().is_some(), shared != link.taken);
        let origin = parser::compat::quote::quote(&link.source.name);
        let stream = format!("'{} > {}'", self.context.account, self.config.name);
        if moves {
            let identity = link.identity.clone();
            link.resume_after(SourcePosition { sequence: shared, identity, ..Default::default() });
            self.warn(if shared == 0 {
                format!(
                    "JetStream stream {stream} starts over with source {origin}, which has lost its messages"
                )
            } else {
                format!(
                    "JetStream stream {stream} resumes its restored source {origin} after sequence {shared}"
                )
            });
        } else if is_recreated {
            self.warn(format!(
                "JetStream source stream {origin} for stream {stream} was recreated, resetting source state"
            ));
        }
        moves
    }

    /// Returns the sequence after which a predecessor of a source has copied messages that differ
    /// from those in `origin`, if any. `known` is the earlier record of the source itself.
    fn predecessors_end(
        &self,
        number: usize,
        known: &SourceEpochs,
        origin: Option<&OriginHistory>,
    ) -> Option<u64> {
        let link = self.sourcing.link(number).filter(|link| !link.predecessors.is_empty())?;
        let ends = link.predecessors.iter().filter_map(|former| {
            let source = self.epochs.record().sources.get(&former.index_name)?;
            let reached = source.resumes_after(&former.position);
            let shared = last_shared(&source.epochs, reached, origin).unwrap_or(reached);
            (shared < former.position.sequence).then_some(shared)
        });
        ends.chain(known.predecessors_end).min()
    }

    /// Decides whether a mirror may follow the origin that has replied, and if so records the
    /// origin's epochs. Returns whether the mirror has to ask again instead.
    pub(super) fn check_mirror(
        &mut self,
        number: usize,
        origin: Option<&OriginHistory>,
        now: Timestamp,
    ) -> bool {
        // A mirror that waits for its configured start has copied nothing.
        let configured = self.config.mirror.as_ref().map_or(0, |it| it.opt_start_seq);
        let copied = self.epochs.copied_through(self.expected_last());
        let last = if copied < configured { 0 } else { copied };
        let own = &self.epochs.record().own;
        let Some(shared) = last_shared(own, last, origin) else { return true };
        let conflict = (shared < last).then(|| shared + 1);
        if conflict.is_none() {
            self.set_mirrored_epochs(own.continued_by(last, &epochs_of(origin)));
        }

        // When a conflict begins or ends, the consumer must be repositioned without delay.
        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let had_conflict = std::mem::replace(&mut link.conflict, conflict).is_some();
        if had_conflict && conflict.is_some() {
            link.failed(None);
        } else if had_conflict || conflict.is_some() {
            link.reset_backoff();
        }
        if had_conflict && conflict.is_none() {
            let origin = parser::compat::quote::quote(&link.source.name);
            self.warn(format!(
                "JetStream stream '{} > {}' follows {origin} again, after sequence {}",
                self.context.account, self.config.name, self.last_sequence
            ));
        }

        let is_restored = origin.is_some_and(|it| it.restored_through == Some(shared));
        let error = |first| if is_restored { restored_to(shared) } else { other_messages(first) };
        self.set_divergence(number, conflict.map(error), now);
        if conflict.is_some() {
            self.start_over_if_allowed(now);
        }
        had_conflict || conflict.is_some()
    }

    /// Stops a mirror that holds a different message at the sequence of a delivery. This detects
    /// divergence from an origin that has no epochs.
    pub(super) fn check_repeated(
        &mut self,
        number: usize,
        delivery: &Delivery<'_>,
        now: Timestamp,
    ) {
        if delivery.timestamp <= self.store.fast_state().last_time {
            return;
        }
        let sequence = StreamSequence::new(delivery.stream_sequence);
        let error = match self
            .store
            .with(|store| store.load_next(&SubjectFilter::All, sequence))
            .map(|it| it.found())
        {
            Ok(Some(own))
                if own.sequence() == sequence && own.timestamp() != delivery.timestamp =>
            {
                self.start_over_if_allowed(now);
                other_messages(delivery.stream_sequence)
            }
            Ok(_) => return,
            Err(error) => ErrorKind::MirrorConsumerSetupFailed
                .with(format!("the mirror cannot be compared with its origin: {error}")),
        };

        self.set_divergence(number, Some(error), now);
        if let Some(link) = self.sourcing.link_mut(number) {
            link.failed(None);
        }
        self.retry(number, now);
    }

    /// Asks for a new mirror, if the configuration allows that. The caller must have proof that the
    /// origin has other messages: a failed read is no reason to discard a copy.
    fn start_over_if_allowed(&mut self, now: Timestamp) {
        if self.config.starts_over() {
            self.sourcing.start_over_requested = Some(now);
            self.outbox.push(StreamEffect::StartOver);
        }
    }

    /// Whether a deletion now is the one that [`StreamEffect::StartOver`] has asked for.
    pub(crate) fn is_starting_over(&self, now: Timestamp) -> bool {
        let requested = self.sourcing.start_over_requested;
        requested.is_some_and(|at| now.saturating_since(at) < START_OVER_WAIT)
    }

    /// Sets the reason why a mirror differs from its origin, and logs a new divergence.
    fn set_divergence(&mut self, number: usize, divergence: Option<ApiError>, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let had_diverged = std::mem::replace(&mut link.divergence, divergence.clone()).is_some();
        if let Some(error) = divergence.filter(|_| !had_diverged) {
            let origin = parser::compat::quote::quote(&link.source.name);
            self.warn(format!(
                "JetStream stream '{} > {}' differs from {origin}: {error}",
                self.context.account, self.config.name
            ));
        }
        self.review_withdrawal(now);
    }
}
