//! Checks for batch messages, which must account for earlier messages that are not stored yet.

use super::{Checker, Proposal, Refusal, is_no_schedule, unreadable};
use crate::counter::{self, Counter};
use crate::rules::{self, ScheduleKind};
use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use jetstream_api::config::{DiscardPolicy, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, expected_sequence, given};
use jetstream_api::types::MessageTtl;
use jetstream_store::error::StoreError;
use jetstream_store::limits::limit;
use jetstream_store::schedules::next_firing;
use jetstream_util::time::Timestamp;

/// The combined effect of the batch's messages that have been checked so far.
#[derive(Debug, Default)]
pub(crate) struct BatchSummary {
    message_ids: HashSet<Bytes, ahash::RandomState>,
    counters: HashMap<Bytes, Counter, ahash::RandomState>,
    subjects: HashMap<Bytes, Subject, ahash::RandomState>,
    /// For each subject, the last sequence that a message expected and the check confirmed.
    expected: HashMap<Bytes, u64, ahash::RandomState>,
    messages: u64,
    bytes: u64,
    /// If the batch ends with `eob`, the batch sequence of the last stored message. The commit
    /// header is added to that message.
    gets_commit: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Subject {
    messages: u64,
    is_schedule: bool,
}

impl BatchSummary {
    /// Creates an empty state. The message with the batch sequence `gets_commit` will get the
    /// commit header.
    pub(crate) fn new(gets_commit: Option<u64>) -> BatchSummary {
        BatchSummary { gets_commit, ..BatchSummary::default() }
    }

    /// Whether the last sequence of the publisher's expected subject was already looked up.
    pub(crate) fn knows_last(&self, fields: &PublishHeaders<'_>) -> bool {
        given(fields.expected_subject).is_some_and(|subject| self.expected.contains_key(subject))
    }

    /// Bytes of all messages together.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Checker<'_> {
    /// Checks a message that follows the messages in `staged`, and adds it to `staged`. Its subject
    /// must already be transformed. The caller must not change the returned proposal, because the
    /// limits were checked for the size of that proposal.
    pub(crate) fn check_staged(
        &mut self,
        staged: &mut BatchSummary,
        mut proposal: Proposal,
        now: Timestamp,
    ) -> Result<Proposal, Refusal> {
        self.check_record(&proposal)?;
        self.take_request_info(&mut proposal)?;
        let header = proposal.header.clone();
        let fields = PublishHeaders::parse(&header);
        if header.len() > rules::MAX_HEADER_LEN {
            return Err(ErrorKind::StreamHeaderExceedsMaximum.into());
        }
        let increment =
            rules::check_increment(&fields, &proposal.payload, self.config, proposal.trusted)?;
        rules::check_expected_stream(&fields, self.config)?;
        check_ttl(&fields, self.config)?;
        self.check_staged_id(staged, &fields, &proposal.subject, now)?;
        rules::check_stream_source(&fields, proposal.trusted)?;

        if self.config.allow_msg_counter {
            let Some(increment) = increment else {
                return Err(ErrorKind::MessageIncrMissing.into());
            };
            let mut counter = match staged.counters.remove(&proposal.subject) {
                Some(counter) => counter,
                None => self.load_counter(&proposal.subject)?,
            };
            let max_len = match u64::try_from(self.config.max_msg_size) {
                Ok(max) => max.min(self.context.max_payload),
                Err(_) => self.context.max_payload,
            };
            proposal.add_to_counter(&mut counter, increment, max_len)?;
            staged.counters.insert(proposal.subject.clone(), counter);
        }

        self.check_staged_expectations(staged, &fields, &proposal.subject)?;
        let mut is_schedule = false;
        if !proposal.trusted && !header.is_empty() {
            let store = &mut *self.store;
            let subjects = &staged.subjects;
            let is_other = |scheduler: &[u8]| match subjects.get(scheduler) {
                Some(subject) => Ok(!subject.is_schedule),
                None => store.with(|it| is_no_schedule(it, scheduler)),
            };
            let subject = &proposal.subject;
            let config = self.config;
            match rules::check_schedule(&fields, &header, subject, config, now, is_other)? {
                ScheduleKind::None => {}
                ScheduleKind::Schedule { add_rollup } => {
                    self.check_schedule_is_kept(&proposal.subject)?;
                    is_schedule = true;
                    if add_rollup {
                        proposal.header = rules::with_rollup(&proposal.header).into();
                    }
                }
            }
        }

        if staged.gets_commit == Some(staged.messages + 1) {
            proposal.header = committed_header(&proposal.header);
            self.check_record(&proposal)?;
        }

        self.check_staged_rollup(staged, &fields, &proposal)?;
        let has_rollup = headers::has_value(&proposal.header, headers::ROLLUP);
        self.stage(staged, &fields, &proposal, is_schedule, has_rollup)?;
        Ok(proposal)
    }

    fn check_staged_id(
        &mut self,
        staged: &mut BatchSummary,
        fields: &PublishHeaders<'_>,
        subject: &Bytes,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let Some(id) = given(fields.message_id) else { return Ok(()) };
        if staged.message_ids.contains(id) {
            return Err(ErrorKind::AtomicPublishContainsDuplicateMessage.into());
        }
        self.check_message_id(id, subject, now)?;
        staged.message_ids.insert(Bytes::copy_from_slice(id));
        Ok(())
    }

    fn check_staged_expectations(
        &mut self,
        staged: &mut BatchSummary,
        fields: &PublishHeaders<'_>,
        subject: &[u8],
    ) -> Result<(), ApiError> {
        if let Some(expected) = expected_sequence(fields.expected_last_sequence) {
            let actual = self.expected_last.saturating_add(staged.messages);
            if expected != actual {
                return Err(ErrorKind::StreamWrongLastSequence.with(actual));
            }
            if staged.messages > 0 {
                return Err(ErrorKind::StreamWrongLastSequenceConstant.into());
            }
        }
        let Some((expected, subject)) = rules::expected_last_of_subject(fields, subject)? else {
            return Ok(());
        };
        // A message cannot expect a last sequence for a subject that the batch has already written.
        if staged.subjects.contains_key(subject) {
            return Err(ErrorKind::StreamWrongLastSequenceConstant.into());
        }
        match staged.expected.get(subject) {
            Some(found) if *found == expected => Ok(()),
            Some(found) => Err(ErrorKind::StreamWrongLastSequence.with(found)),
            None => {
                self.check_last_of_subject(expected, subject)?;
                staged.expected.insert(Bytes::copy_from_slice(subject), expected);
                Ok(())
            }
        }
    }

    fn check_staged_rollup(
        &self,
        staged: &BatchSummary,
        fields: &PublishHeaders<'_>,
        proposal: &Proposal,
    ) -> Result<(), ApiError> {
        match rules::check_rollup(fields, self.config, proposal.trusted)? {
            Some(Rollup::Subject) if staged.subjects.contains_key(&proposal.subject) => {
                Err(ErrorKind::StreamRollupFailed.with("batch rollup sub invalid"))
            }
            Some(Rollup::All) if staged.messages > 0 => {
                Err(ErrorKind::StreamRollupFailed.with("batch rollup all invalid"))
            }
            _ => Ok(()),
        }
    }

    /// Repeats the changes that the checks make to a message, for a batch that is recovered from
    /// its staging store: computes the value of a counter, and adds the rollup header of a
    /// schedule.
    pub(crate) fn redo_changes(
        &mut self,
        proposal: &mut Proposal,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let header = proposal.header.clone();
        let fields = PublishHeaders::parse(&header);
        if self.config.allow_msg_counter
            && let Ok(Some(increment)) = counter::increment(fields.increment)
        {
            // The counter has already been validated, so only reading it can fail.
            let counter = self.load_counter(&proposal.subject);
            let mut counter = counter.map_err(|error| StoreError::Io(error.to_string()))?;
            // The size of the message has already been checked.
            let _ = proposal.add_to_counter(&mut counter, increment, u64::MAX);
        }
        if given(fields.rollup).is_none() && matches!(next_firing(&header, now, now), Ok(Some(_))) {
            proposal.header = rules::with_rollup(&header).into();
        }
        Ok(())
    }

    /// Adds a message to `staged`. Fails if the stream discards new messages and would be full.
    fn stage(
        &mut self,
        staged: &mut BatchSummary,
        fields: &PublishHeaders<'_>,
        proposal: &Proposal,
        is_schedule: bool,
        has_rollup: bool,
    ) -> Result<(), ApiError> {
        // Storing may raise the TTL, which changes the header's length.
        let Proposal { subject, header, payload, .. } = proposal;
        let (_, header) = rules::time_to_live(self.config, fields, header)?;
        let size =
            rules::stored_size(self.config.storage, subject.len(), header.len(), payload.len());

        staged.messages += 1;
        staged.bytes = staged.bytes.saturating_add(size);
        let subject = staged.subjects.entry(proposal.subject.clone()).or_default();
        subject.messages += 1;
        subject.is_schedule = is_schedule;

        if self.config.discard != DiscardPolicy::New {
            return Ok(());
        }
        let full = |error: StoreError| Err(ErrorKind::StreamStoreFailed.with(error));
        let state = self.store.fast_state();
        let exceeds = |max: i64, held: u64, more: u64| {
            limit(max).is_some_and(|max| held.saturating_add(more) > max)
        };
        if exceeds(self.config.max_msgs, state.messages, staged.messages) {
            return full(StoreError::MaxMessages);
        }
        if exceeds(self.config.max_bytes, state.bytes, staged.bytes) {
            return full(StoreError::MaxBytes);
        }
        if self.config.discard_new_per_subject && !has_rollup {
            let totals = self.store.with(|store| store.subjects_totals(&proposal.subject));
            let totals = totals.map_err(|error| unreadable(error, self.store.lost()))?;
            let held = totals
                .iter()
                .find(|(subject, _)| **subject == *proposal.subject)
                .map_or(0, |(_, held)| *held);
            if exceeds(self.config.max_msgs_per_subject, held, subject.messages) {
                return full(StoreError::MaxMessagesPerSubject);
            }
        }
        Ok(())
    }
}

/// Checks the TTL of a batch message. If the stream does not allow TTLs, a malformed TTL gets the
/// same error as a valid TTL. A single message gets the error for a malformed TTL instead.
fn check_ttl(fields: &PublishHeaders<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    let ttl = rules::ttl(fields);
    if !config.allow_msg_ttl && ttl != Ok(MessageTtl::Unset) {
        return Err(ErrorKind::MessageTtlDisabled.into());
    }
    ttl.map(|_| ())
}

/// Adds the commit header to the batch's last stored message.
pub(crate) fn committed_header(header: &[u8]) -> Bytes {
    let mut header = header.to_vec();
    headers::append(&mut header, headers::BATCH_COMMIT, "1");
    header.into()
}
