//! How mirrors and sources notice that their origin has given known sequences to other messages.
//!
//! The rule: a sequence and a time name a message. Every origin says where and when its messages
//! begin, and a copy that had reached that sequence before that time has it from another history.
//! A source then starts over. A mirror cannot, and stops. An origin that may yet get older messages
//! cannot tell, and its copy asks again.
//!
//! So a mirror that refills continues its history, because it keeps sequences and times. A stream
//! that refills from sources begins another one: it numbers whatever they still have.
//!
//! The identity does not tell. In a cluster it outlives the loss of all messages, and a promoted
//! mirror has the same messages under another one.
//!
//! Neither side stores anything for this, so every leader of a copy comes to the same result.

use super::RestorePoint;
use super::delivery::Delivery;
use crate::api::error::{ApiError, ErrorKind};
use crate::headers;
use crate::store::error::StoreResult;
use crate::store::filter::SubjectFilter;
use crate::store::source_positions::SourcePosition;
use crate::stream::Stream;
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How far a source's clock may be behind its origin's, beyond the skew that its cluster knows of.
pub(super) const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// Where and when an origin's messages begin.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct HistoryStart {
    /// The sequence of the first message; in an empty stream, the next one.
    sequence: u64,
    /// No message is older, nor is the store.
    time: Timestamp,
    /// When this replica started without its messages, if it has.
    emptied: Option<Timestamp>,
    /// The replica is empty, but may just not have caught up with its leader or its own origin.
    may_lag: bool,
}

impl HistoryStart {
    /// The start in an origin's reply, if it has a valid one.
    pub(super) fn of_header(header: &[u8]) -> Option<HistoryStart> {
        serde_json::from_slice(headers::value(header, headers::STREAM_START)?).ok()
    }

    /// Whether a message with this sequence and time belongs to another history.
    fn excludes(&self, sequence: u64, time: Timestamp) -> bool {
        self.sequence <= sequence && !time.is_zero() && time < self.time
    }
}

/// How a mirror's messages relate to those of its origin.
enum Comparison {
    /// The origin's next messages continue the mirror, which may differ in earlier ones.
    Continues(Option<ApiError>),
    /// The origin's replica cannot tell yet.
    Unknown,
    /// From this sequence on, the origin has or will have messages that the mirror cannot store.
    Conflicts(u64, ApiError),
}

fn other_messages(sequence: u64) -> ApiError {
    ErrorKind::MirrorConsumerSetupFailed.with(format!(
        "the origin has begun again at sequence {sequence}, and the mirror has other messages from there on"
    ))
}

fn not_comparable(error: impl std::fmt::Display) -> ApiError {
    ErrorKind::MirrorConsumerSetupFailed
        .with(format!("the mirror cannot be compared with its origin: {error}"))
}

impl Stream {
    /// Records that this server has started without the messages that the stream had.
    pub fn set_emptied(&mut self, now: Timestamp) {
        self.sourcing.emptied = Some(now);
    }

    /// [`Stream::origin_header`], and where this stream's messages begin.
    pub(crate) fn history_header(&self) -> Vec<u8> {
        let mut header = self.origin_header();
        let state = self.store.fast_state();
        let emptied = self.sourcing.emptied;
        let opened = emptied.unwrap_or(self.created);
        let start = if state.messages == 0 {
            let may_lag = self.config.mirror.is_some()
                || (!self.leads() && !self.replica_status().is_current);
            HistoryStart { sequence: state.last_seq.next().get(), time: opened, emptied, may_lag }
        } else {
            // The clock may have gone back since the first message.
            let time = opened.min(state.first_time).min(state.last_time);
            HistoryStart { sequence: state.first_seq.get(), time, emptied, may_lag: false }
        };
        headers::append(&mut header, headers::STREAM_START, &serde_json::json!(start).to_string());
        header
    }

    /// Starts a source over if its origin has lost all messages under the same identity. Returns
    /// whether it has to ask again.
    pub(super) fn resume_emptied(&mut self, number: usize, start: &HistoryStart) -> bool {
        let Some(emptied) = start.emptied else { return false };
        let margin = CLOCK_MARGIN.saturating_add(self.replica_status().clock_skew);
        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let reached = match link.taken_time {
            Some(time) => time,
            // If this stream's clock is behind, its times are older than the same messages in an
            // origin that has got them back.
            None if start.time < emptied && !link.resumed_by.is_zero() => {
                link.resumed_by.saturating_add(margin)
            }
            None => link.resumed_by,
        };
        if link.taken == 0 || !start.excludes(link.taken, reached) {
            return false;
        }
        if start.may_lag {
            return true;
        }

        let identity = link.identity.clone();
        link.resume_after(SourcePosition { identity, ..SourcePosition::default() });
        let origin = crate::quote::quote(&link.source.name);
        self.warn(format!(
            "JetStream stream '{} > {}' starts over with source {origin}, which has lost its messages",
            self.context.account, self.config.name
        ));
        true
    }

    /// Decides whether a mirror may follow the origin that has replied. Returns whether it has to
    /// ask again instead.
    pub(super) fn check_mirror(
        &mut self,
        number: usize,
        start: Option<&HistoryStart>,
        point: Option<&RestorePoint>,
        now: Timestamp,
    ) -> bool {
        let comparison = self.compare_mirror(start, point);
        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let (conflict, divergence) = match comparison {
            Ok(Comparison::Continues(divergence)) => (None, divergence),
            Ok(Comparison::Conflicts(sequence, error)) => (Some(sequence), Some(error)),
            Ok(Comparison::Unknown) => return true,
            Err(error) => {
                link.failed(Some(not_comparable(error)));
                return true;
            }
        };

        // When a conflict begins or ends, the consumer must move, and that does not wait.
        let had_conflict = std::mem::replace(&mut link.conflict, conflict).is_some();
        if had_conflict && conflict.is_some() {
            link.failed(None);
        } else if had_conflict || conflict.is_some() {
            link.reset_backoff();
        }
        if had_conflict && conflict.is_none() {
            let origin = crate::quote::quote(&link.source.name);
            self.warn(format!(
                "JetStream stream '{} > {}' follows {origin} again, after sequence {}",
                self.context.account, self.config.name, self.last_sequence
            ));
        }
        self.set_divergence(number, divergence, now);
        had_conflict || conflict.is_some()
    }

    fn compare_mirror(
        &mut self,
        start: Option<&HistoryStart>,
        point: Option<&RestorePoint>,
    ) -> StoreResult<Comparison> {
        let state = self.store.fast_state();
        let configured = self.config.mirror.as_ref().map_or(0, |it| it.opt_start_seq);
        // The origin's clock may have gone back since the first message.
        let time = state.last_time.max(state.first_time);
        let conflict_at = |last: u64| {
            let has_copied = last >= configured.max(1) && time.nanos() > 0;
            if !has_copied || start.is_some_and(|it| it.sequence > last) {
                return None;
            }
            if let Some((sequence, error)) = point.and_then(|it| it.conflict(last, time)) {
                return Some(Comparison::Conflicts(sequence, error));
            }
            let start = start.filter(|it| it.excludes(last, time))?;
            Some(if start.may_lag {
                Comparison::Unknown
            } else {
                Comparison::Conflicts(start.sequence, other_messages(start.sequence))
            })
        };

        let mut conflict = conflict_at(state.last_seq.get());
        // Sequences that were only skipped have the time of the message before them.
        if conflict.is_some()
            && let Some(message) = self.store.with(|store| store.load_last(&SubjectFilter::All))?
            && message.timestamp() == state.last_time
        {
            conflict = conflict_at(message.sequence().get());
        }
        Ok(match (conflict, point) {
            (Some(conflict), _) => conflict,
            (None, Some(point)) => Comparison::Continues(self.divergence(point)?),
            (None, None) => Comparison::Continues(None),
        })
    }

    /// Stops a mirror that holds another message under the sequence of a delivery. This covers an
    /// origin that does not say where its history starts.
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
                other_messages(delivery.stream_sequence)
            }
            Ok(_) => return,
            Err(error) => not_comparable(error),
        };

        self.set_divergence(number, Some(error), now);
        if let Some(link) = self.sourcing.link_mut(number) {
            link.failed(None);
        }
        self.retry(number, now);
    }

    /// Sets why a mirror differs from its origin, and logs it if that is news.
    fn set_divergence(&mut self, number: usize, divergence: Option<ApiError>, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let had_diverged = std::mem::replace(&mut link.divergence, divergence.clone()).is_some();
        if let Some(error) = divergence.filter(|_| !had_diverged) {
            let origin = crate::quote::quote(&link.source.name);
            self.warn(format!(
                "JetStream stream '{} > {}' differs from {origin}: {error}",
                self.context.account, self.config.name
            ));
        }
        self.review_withdrawal(now);
    }
}
