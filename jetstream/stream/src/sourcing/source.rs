//! The state that only a source has: its position in the origin.
//!
//! A mirror needs no such state, because its own last sequence is its position.
//!
//! Invariants:
//! * A source has not copied past the last sequence that its link has processed.
//! * After the origin is recreated, the source copies nothing until it has compared the epochs of
//!   both origins.

use super::comparison::{epochs_of, last_shared, last_shared_with_successor};
use super::context::LinkContext;
use super::delivery::source_header;
use super::gaps::CopyPosition;
use super::link::LinkConfig;
use super::request::Start;
use crate::epochs::OriginHistory;
use crate::message::InboundMessage;
use crate::rules::MAX_HEADER_LEN;
use bytes::Bytes;
use jetstream_api::config::StreamConfig;
use jetstream_api::headers;
use jetstream_api::types::StreamState;
use jetstream_store::epochs::{EpochRecord, Rewind, SourceEpochs};
use jetstream_store::former_sources::Predecessor;
use jetstream_store::source_positions::{SourcePosition, SourcePositions};
use jetstream_util::time::{DateTime, Timestamp};

/// How many epochs a source keeps up to its position. If its origin returns to a state before
/// those epochs, the source starts over.
const KEPT_EPOCHS: usize = 32;

/// The part of a link that is specific to a source.
#[derive(Debug)]
pub(super) struct SourceState {
    last_copy: LastCopy,
    /// The origin's sequence that the next request asks for.
    next_sequence: u64,
    /// The sequence that this stream has used or proposed for the last message of the source.
    proposed_through: u64,
    /// Messages of this source may have been stored and removed without a record of its position.
    is_position_lost: bool,
    /// The origin's stream identity; empty while unknown.
    identity: String,
    /// The position in the former origin. Set from the origin's recreation until the new origin
    /// provides a consumer.
    former_position: Option<u64>,
    /// The removed sources that may already have stored messages of this source.
    predecessors: Vec<Predecessor>,
    /// After this sequence, the origin's messages differ from those that the predecessors have
    /// stored.
    predecessors_end: Option<u64>,
}

/// The last message that a source has accepted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastCopy {
    /// The message's sequence in the origin; 0 before the first message.
    sequence: u64,
    /// When the origin stored the last message that this link has received.
    timestamp: Option<Timestamp>,
}

impl Default for SourceState {
    fn default() -> Self {
        SourceState {
            last_copy: LastCopy::default(),
            next_sequence: 1,
            proposed_through: 0,
            is_position_lost: false,
            identity: String::new(),
            former_position: None,
            predecessors: Vec::new(),
            predecessors_end: None,
        }
    }
}

impl SourceState {
    /// Reads what the store has recorded about this source, except its position.
    pub(super) fn load_history(&mut self, config: &LinkConfig, known: &SourcePositions) {
        self.predecessors = known.predecessors(config.source());
        self.is_position_lost = known.is_lost(config.index_name());
    }

    /// Resumes after this position in the origin.
    pub(super) fn resume_after(&mut self, position: SourcePosition) {
        self.move_to(position.sequence);
        self.identity = position.identity;
    }

    /// Restarts from the beginning, because the origin was recreated.
    pub(super) fn restart(&mut self) {
        self.former_position.get_or_insert(self.last_copy.sequence);
        self.resume_after(SourcePosition::default());
    }

    /// Returns the origin's sequence of the last message that was accepted; 0 before the first.
    pub(super) fn last_copied(&self) -> u64 {
        self.last_copy.sequence
    }

    /// Whether [`SourceState::last_copied`] is known to be the source's position.
    pub(super) fn has_position(&self) -> bool {
        self.last_copy.sequence > 0 || !self.is_position_lost
    }

    /// Returns the position from which missing messages count as lost.
    pub(super) fn copy_position(&self, has_start: bool) -> CopyPosition {
        if self.is_position_lost {
            return CopyPosition::Unknown;
        }
        let copied = if self.predecessors.is_empty() { self.last_copy.sequence } else { 0 };
        CopyPosition::new(copied, has_start)
    }

    /// Makes the next request ask for the messages from `sequence` on.
    pub(super) fn ask_from(&mut self, sequence: u64) {
        self.next_sequence = sequence;
    }

    #[cfg(test)]
    pub(super) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Prepares the request for the successor of a renamed consumer. The successor must not start
    /// by time, which might leave out a part of the backlog.
    pub(super) fn prepare_successor(&mut self, was_durable: bool) {
        if was_durable || self.last_copy.sequence > 0 {
            self.is_position_lost = false;
        }
    }

    /// Returns where the next consumer must start, and logs a start that is only an estimate.
    pub(super) fn start(&self, config: &LinkConfig, cx: &mut LinkContext<'_>) -> Start {
        let source = config.source();
        if self.next_sequence > 1 {
            return Start::Sequence(self.next_sequence);
        }

        if self.is_position_lost
            && source.opt_start_seq == 0
            && let Some(time) =
                start_without_position(source.opt_start_time, &cx.store.fast_state())
        {
            let (stream, origin) = (cx.label(), config.quoted_origin());
            cx.warn(format!(
                "JetStream stream {stream} has no record of its position in source {origin}, and \
                 resumes it at {}",
                time.to_timestamp()
            ));
            return Start::Time(time);
        }
        Start::configured(source)
    }

    pub(super) fn identity(&self) -> &str {
        &self.identity
    }

    /// Whether a reply with this identity is known to come from a recreated origin.
    pub(super) fn is_other_origin(&self, identity: &[u8]) -> bool {
        !identity.is_empty() && !self.identity.is_empty() && self.identity.as_bytes() != identity
    }

    pub(super) fn set_identity(&mut self, identity: &[u8]) {
        self.identity = String::from_utf8_lossy(identity).into_owned();
    }

    /// Moves the position to the last message that the source shares with the origin that has
    /// replied. Returns the epochs that the stream must record, or `None` if that message cannot be
    /// determined yet.
    pub(super) fn follow_history(
        &mut self,
        config: &LinkConfig,
        origin: Option<&OriginHistory>,
        cx: &mut LinkContext<'_>,
    ) -> Option<SourceEpochs> {
        let (name, record) = (config.index_name(), cx.epochs.record());
        let known = record.sources.get(name).cloned().unwrap_or_default();
        let reached = self.former_position.unwrap_or(self.last_copy.sequence);
        let shared = match self.former_position {
            Some(_) => last_shared_with_successor(&known.epochs, reached, origin),
            None => last_shared(&known.epochs, reached, origin)?,
        };
        // Postpone a rewind while a message of this source is in flight. The rewind must refer to
        // the stored position, which that message is about to change.
        if shared != reached && self.proposed_through > cx.last_sequence.get() {
            return None;
        }

        let mut source = SourceEpochs {
            epochs: known.epochs.continued_by(shared, &epochs_of(origin)),
            rewind: None,
            predecessors_end: self.find_predecessors_end(&known, record, origin),
        };
        source.epochs.shorten(shared, KEPT_EPOCHS);
        // Without epochs, no rewind needs to be recorded: only a new identity of the origin changes
        // the source's position, and the new identity is detected again after a restart.
        let has_epochs = origin.is_some() || known != SourceEpochs::default();
        if has_epochs && (shared < reached || known.rewind.is_some()) {
            let positions = cx.store.peek(|store| store.source_positions());
            source.rewind = positions.get(name).and_then(|at| {
                let rewind = Rewind { from: at.sequence, stored: at.stored, to: shared };
                if shared < reached && shared < known.resumes_after(at) {
                    Some(rewind)
                } else {
                    known.rewind.filter(|earlier| earlier.applies_to(at))
                }
            });
        }

        self.predecessors_end = source.predecessors_end;
        let is_recreated = self.former_position.take().is_some();
        let (stream, origin) = (cx.label(), config.quoted_origin());
        if shared != self.last_copy.sequence {
            self.move_to(shared);
            cx.warn(if shared == 0 {
                format!(
                    "JetStream stream {stream} starts over with source {origin}, which has lost its messages"
                )
            } else {
                format!(
                    "JetStream stream {stream} resumes its restored source {origin} after sequence {shared}"
                )
            });
        } else if is_recreated {
            cx.warn(format!(
                "JetStream source stream {origin} for stream {stream} was recreated, resetting source state"
            ));
        }
        Some(source)
    }

    /// Whether the last message that this link has received is older than `timestamp`.
    pub(super) fn precedes(&self, timestamp: Timestamp) -> bool {
        self.last_copy.timestamp.is_some_and(|last| last < timestamp)
    }

    /// Records that a message is being copied. Returns the value for [`SourceState::take_back`].
    pub(super) fn record_copy(&mut self, sequence: u64, timestamp: Timestamp) -> LastCopy {
        std::mem::replace(&mut self.last_copy, LastCopy { sequence, timestamp: Some(timestamp) })
    }

    /// Undoes [`SourceState::record_copy`], because the stream has refused the message.
    pub(super) fn take_back(&mut self, previous: LastCopy) {
        self.last_copy = previous;
    }

    /// Records the sequence that the stream has used or proposed for the last copy.
    pub(super) fn record_proposal(&mut self, sequence: u64) {
        self.proposed_through = sequence;
    }

    /// Whether a removed source has stored the origin's message with this sequence and subject.
    pub(super) fn was_copied_before(&self, sequence: u64, subject: &[u8]) -> bool {
        let has_copied = |former: &Predecessor| {
            former.covers(sequence, subject) && former.position.identity == self.identity
        };
        self.predecessors.iter().any(has_copied)
            && self.predecessors_end.is_none_or(|end| sequence <= end)
    }

    /// Returns the header with which `stream` stores the origin's message with this sequence.
    pub(super) fn header_of_copy(
        &self,
        message: &InboundMessage,
        sequence: u64,
        config: &LinkConfig,
        stream: &StreamConfig,
    ) -> Bytes {
        let mut header = headers::without_conditions(&message.header).to_vec();
        headers::remove(&mut header, headers::STREAM_SOURCE);
        let value = source_header(config.index_name(), sequence, &message.subject, &self.identity);
        headers::append(&mut header, headers::STREAM_SOURCE, &value);
        // A log entry cannot hold a longer header, and one message must not stop its source
        // permanently. Only counters need the field.
        if header.len() > MAX_HEADER_LEN && !stream.allow_msg_counter {
            headers::remove(&mut header, headers::STREAM_SOURCE);
        }
        header.into()
    }

    /// Panics if an invariant does not hold for a link that has processed `origin_sequence`.
    pub(super) fn check_invariants(&self, origin_sequence: u64, has_consumer: bool) {
        let copied = self.last_copy.sequence;
        assert!(copied <= origin_sequence, "a source has copied {copied} of {origin_sequence}");
        if self.former_position.is_some() {
            assert!(copied == 0 && !has_consumer, "a source copies from an unchecked origin");
        }
    }

    fn move_to(&mut self, sequence: u64) {
        self.last_copy.sequence = sequence;
        self.next_sequence = sequence.saturating_add(1);
        self.is_position_lost = false;
    }

    /// Returns the sequence after which a predecessor has copied messages that differ from those in
    /// `origin`, if any. `known` is the earlier record of this source.
    fn find_predecessors_end(
        &self,
        known: &SourceEpochs,
        record: &EpochRecord,
        origin: Option<&OriginHistory>,
    ) -> Option<u64> {
        if self.predecessors.is_empty() {
            return None;
        }
        let ends = self.predecessors.iter().filter_map(|former| {
            let source = record.sources.get(&former.index_name)?;
            let reached = source.resumes_after(&former.position);
            let shared = last_shared(&source.epochs, reached, origin).unwrap_or(reached);
            (shared < former.position.sequence).then_some(shared)
        });
        ends.chain(known.predecessors_end).min()
    }
}

/// Returns the start time for a source whose position a Go server has not passed on, or `None` if
/// the configured start applies. The stream holds no message of the source, so any copied messages
/// have been removed. The source resumes after the removed messages.
fn start_without_position(configured: Option<DateTime>, state: &StreamState) -> Option<DateTime> {
    let has_gaps = state.num_deleted > 0;
    let has_removed = state.first_seq.get() > 1 || (has_gaps && configured.is_some());
    let end = if has_gaps || state.messages == 0 { state.last_time } else { state.first_time };
    let is_later = !end.is_zero() && configured.is_none_or(|start| start.to_timestamp() < end);
    (has_removed && is_later).then(|| end.to_date_time())
}
