//! The checks a message passes before it is stored, in the Go server's order.

use super::Stream;
use super::counter::Counter;
use super::decimal::Decimal;
use super::message::{Inbound, Origin};
use super::rules::{self, Scheduling};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, expected_sequence, given};
use jetstream_api::stream::reach::check_reach;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_util::time::Timestamp;
use parser::line::has_no_separator;
use sublist::subject::MAX_SUBJECT_BYTES;
use sublist::transform::TransformError;

/// A message that has passed the checks, with the transformed subject and the header and payload to
/// store. A replicated stream proposes the message; other streams apply it immediately.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Proposal {
    /// The subject to store.
    pub subject: Bytes,
    /// Where the acknowledgement goes.
    pub reply: Bytes,
    /// The header block to store.
    pub header: Bytes,
    /// The payload to store.
    pub payload: Bytes,
    /// Whether it comes from a source, a mirror's origin or the stream itself.
    pub trusted: bool,
}

/// The reason why a message is not stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The message breaks a rule.
    Error(ApiError),
    /// A message with the same id is stored at this sequence.
    Duplicate(StreamSequence),
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Refusal::Error(error)
    }
}

impl From<ErrorKind> for Refusal {
    fn from(kind: ErrorKind) -> Self {
        Refusal::Error(kind.into())
    }
}

impl Stream {
    /// Applies the stream's subject transform to a message that cannot be refused any more. If the
    /// result is too long, the message keeps its subject.
    pub(super) fn transformed(&mut self, subject: Bytes) -> Bytes {
        if self.transform.is_none() {
            return subject;
        }
        self.try_transform(subject.clone()).unwrap_or(subject)
    }

    /// Applies the stream's subject transform to a publish. Fails if the result is too long.
    pub(super) fn try_transform(&mut self, subject: Bytes) -> Result<Bytes, ApiError> {
        let Some(transform) = &self.transform else { return Ok(subject) };
        let random = &mut self.random;
        match transform.match_subject(&subject, || random.bits()) {
            Ok(transformed) => Ok(transformed.into()),
            Err(error @ TransformError::ResultTooLong) => Err(ErrorKind::BadRequest.because(error)),
            // A subject that does not match the transform is unchanged.
            Err(_) => Ok(subject),
        }
    }

    /// Checks a message outside any batch against all rules that depend only on the stream. Changes
    /// nothing.
    ///
    /// # Errors
    /// The first rule it breaks, or the sequence of the message it duplicates.
    pub fn check(&mut self, message: Inbound, now: Timestamp) -> Result<Proposal, Refusal> {
        let trusted = message.from.is_trusted();
        let mut proposal = Proposal {
            subject: match message.from {
                Origin::Client => self.try_transform(message.subject)?,
                Origin::Source | Origin::Mirror | Origin::Schedule => {
                    self.transformed(message.subject)
                }
                Origin::Marker => message.subject,
            },
            reply: message.reply,
            header: message.header,
            payload: message.payload,
            trusted,
        };

        self.check_record(&proposal)?;
        if self.config.sealed {
            return Err(ErrorKind::StreamSealed.into());
        }

        self.take_request_info(&mut proposal)?;
        self.check_size(&proposal)?;

        let mut increment = None;
        if !proposal.header.is_empty() {
            self.check_header(&mut proposal, &mut increment, now)?;
        }
        if self.config.allow_msg_counter {
            self.count(&mut proposal, increment)?;
        }

        // The checks of schedules and counters may have enlarged the message.
        self.check_size(&proposal)?;
        if proposal.header.len() > rules::MAX_HEADER_LEN {
            return Err(ErrorKind::StreamHeaderExceedsMaximum.into());
        }
        Ok(proposal)
    }

    /// Removes the header that an import has added, and checks that the message keeps within the
    /// imported subjects.
    pub(super) fn take_request_info(&mut self, proposal: &mut Proposal) -> Result<(), ApiError> {
        if proposal.header.is_empty() {
            return Ok(());
        }
        let fields = PublishHeaders::parse(&proposal.header);
        if fields.request_info.is_none() {
            return Ok(());
        }

        if !proposal.trusted
            && let Err(error) = check_reach(&fields, &self.config)
        {
            self.intervene(Intervention::UncoveredHeader, proposal.subject.clone());
            return Err(error);
        }
        proposal.header = without_request_info(std::mem::take(&mut proposal.header));
        Ok(())
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), ApiError> {
        if rules::exceeds_max_msg_size(&self.config, proposal.header.len(), proposal.payload.len())
        {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        Ok(())
    }

    /// Checks that a message can be stored, and delivered again through any server.
    pub(super) fn check_record(&self, proposal: &Proposal) -> Result<(), ApiError> {
        if proposal.subject.len() > MAX_SUBJECT_BYTES {
            return Err(ErrorKind::StreamStoreFailed.with("subject is too long"));
        }
        if !has_no_separator(&proposal.subject) {
            return Err(ErrorKind::StreamStoreFailed.with("subject contains white space"));
        }
        if rules::is_too_large(&self.config, self.stored_size(proposal)) {
            return Err(ErrorKind::StreamStoreFailed.with(StoreError::MessageTooLarge));
        }
        Ok(())
    }

    pub(super) fn stored_size(&self, proposal: &Proposal) -> u64 {
        rules::stored_size(
            self.config.storage,
            proposal.subject.len(),
            proposal.header.len(),
            proposal.payload.len(),
        )
    }

    fn check_header(
        &mut self,
        proposal: &mut Proposal,
        increment: &mut Option<Decimal>,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let header = proposal.header.clone();
        let fields = PublishHeaders::parse(&header);
        let trusted = proposal.trusted;

        *increment = rules::check_increment(&fields, &proposal.payload, &self.config, trusted)?;
        rules::check_expected_stream(&fields, &self.config)?;
        if !trusted
            && !self.config.allow_msg_ttl
            && rules::ttl(&fields).is_ok_and(|ttl| ttl != jetstream_api::types::MessageTtl::Unset)
        {
            return Err(ErrorKind::MessageTtlDisabled.into());
        }

        // When a stored message is retried, the first attempt has already changed the sequence that
        // the retry expects. As in the Go server, only a replicated stream detects the duplicate
        // before it checks that sequence.
        let mut id = given(fields.message_id).filter(|_| self.config.mirror.is_none());
        if let Some(id) = id.take_if(|_| self.is_replicated()) {
            self.check_message_id(id, &proposal.subject, now)?;
        }

        let expected = rules::expected_last_of_subject(&fields, &proposal.subject)?;
        if let Some((expected, subject)) = expected {
            self.check_last_of_subject(expected, subject)?;
        }
        if let Some(expected) = expected_sequence(fields.expected_last_sequence)
            && expected != self.expected_last()
        {
            return Err(ErrorKind::StreamWrongLastSequence.with(self.expected_last()).into());
        }

        if !trusted {
            let store = &mut self.store;
            let config = &self.config;
            let is_other = |subject: &[u8]| store.with(|it| is_no_schedule(it, subject));
            let scheduling =
                rules::check_schedule(&fields, &header, &proposal.subject, config, now, is_other)?;
            if scheduling != Scheduling::None {
                self.check_schedule_is_kept(&proposal.subject)?;
            }
            if scheduling == (Scheduling::Schedule { add_rollup: true }) {
                proposal.header = rules::with_rollup(&header).into();
            }
        }

        rules::check_stream_source(&fields, trusted)?;
        if let Some(id) = id {
            self.check_message_id(id, &proposal.subject, now)?;
        }
        self.check_last_message_id(&fields, now)?;
        rules::check_rollup(&fields, &self.config, trusted)?;
        Ok(())
    }

    /// Checks that a message id is new, and that the account has room to remember it.
    pub(super) fn check_message_id(
        &mut self,
        id: &[u8],
        subject: &Bytes,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        self.recover_ids(now).map_err(|error| unreadable(error, self.store.lost()))?;
        if let Some(sequence) = self.dedupe.find(id, now) {
            return Err(Refusal::Duplicate(sequence));
        }
        if !self.dedupe.has_room(&self.context.memory) {
            self.intervene(Intervention::WorkingMemory, subject.clone());
            let reason = "too many message ids in duplicate windows";
            return Err(ErrorKind::AccountResourcesExceeded.because(reason).into());
        }
        Ok(())
    }

    /// Checks that the last message on `subject`, which may have wildcards, has this sequence; 0
    /// means no message.
    pub(super) fn check_last_of_subject(
        &mut self,
        expected: u64,
        subject: &[u8],
    ) -> Result<(), ApiError> {
        let actual = match self.known_last(subject) {
            Some(known) => known,
            None => self.store.with(|store| last_sequence_of(store, &SubjectFilter::new(subject))),
        };
        let actual = actual.map_err(|error| unreadable(error, self.store.lost()))?.get();
        if actual == expected {
            Ok(())
        } else {
            Err(ErrorKind::StreamWrongLastSequence.with(actual))
        }
    }

    /// Checks `Nats-Expected-Last-Msg-Id`.
    pub(super) fn check_last_message_id(
        &mut self,
        fields: &PublishHeaders<'_>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let Some(expected) = given(fields.expected_last_message_id) else { return Ok(()) };
        self.recover_ids(now).map_err(|error| unreadable(error, self.store.lost()))?;
        if expected != &self.last_message_id[..] {
            let last = String::from_utf8_lossy(&self.last_message_id);
            return Err(ErrorKind::StreamWrongLastMsgId.with(last));
        }
        Ok(())
    }

    /// The last state of the counter of a subject.
    pub(super) fn load_counter(&mut self, subject: &[u8]) -> Result<Counter, ApiError> {
        if let Some((header, payload)) = self.counter_in_flight(subject) {
            return Counter::of_message(&header, &payload);
        }
        let last = self.store.with(|store| store.load_last(&SubjectFilter::new(subject)));
        match last.map_err(|error| unreadable(error, self.store.lost()))? {
            Some(last) => Counter::of_message(last.header(), last.payload()),
            None => Ok(Counter::default()),
        }
    }

    /// Turns an increment into the counter's new value.
    fn count(
        &mut self,
        proposal: &mut Proposal,
        increment: Option<Decimal>,
    ) -> Result<(), ApiError> {
        let Some(increment) = increment else {
            return Err(ErrorKind::MessageIncrMissing.into());
        };
        let mut counter = self.load_counter(&proposal.subject)?;
        self.advance(&mut counter, proposal, increment, self.context.max_payload)
    }

    /// Adds to a counter, and replaces header and payload by those of its new value, which may
    /// have `max_len` bytes.
    pub(super) fn advance(
        &self,
        counter: &mut Counter,
        proposal: &mut Proposal,
        increment: Decimal,
        max_len: u64,
    ) -> Result<(), ApiError> {
        let source = headers::value(&proposal.header, headers::STREAM_SOURCE);
        let (header, payload) = counter.add(
            increment,
            source,
            &proposal.subject,
            &proposal.header,
            &proposal.payload,
        )?;
        if (header.len() as u64).saturating_add(payload.len() as u64) > max_len {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        proposal.header = header.into();
        proposal.payload = payload.into();
        Ok(())
    }
}

/// Returns the error for a message that cannot be checked because a read from the store has failed.
pub(super) fn unreadable(
    error: StoreError,
    lost: Option<(StreamSequence, StreamSequence)>,
) -> ApiError {
    if lost.is_some() {
        // Another replica takes over.
        return ErrorKind::ClusterNotAvail.into();
    }
    ErrorKind::StreamStoreFailed.with(error)
}

/// The sequence of the last matching message; 0 if there is none.
pub fn last_sequence_of(
    store: &mut dyn Store,
    filter: &SubjectFilter,
) -> StoreResult<StreamSequence> {
    Ok(store.load_last(filter)?.map_or(StreamSequence::ZERO, |last| last.sequence()))
}

/// Whether a subject has a last message that is not a schedule.
pub(super) fn is_no_schedule(store: &mut dyn Store, subject: &[u8]) -> Result<bool, ApiError> {
    let last = store.load_last(&SubjectFilter::new(subject));
    let last = last.map_err(|error| unreadable(error, store.lost()))?;
    Ok(last.is_some_and(|last| !headers::has_value(last.header(), headers::SCHEDULE)))
}

/// Removes the `Nats-Request-Info` header that a service import adds.
pub(super) fn without_request_info(header: Bytes) -> Bytes {
    if headers::value(&header, headers::REQUEST_INFO).is_none() {
        return header;
    }
    let mut rest = header.to_vec();
    headers::remove(&mut rest, headers::REQUEST_INFO);
    rest.into()
}

/// The actions that a message requests in addition to being stored. They are parsed from its header
/// again when the message is applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PostStoreActions<'a> {
    pub(super) message_id: &'a [u8],
    pub(super) rollup: Option<Rollup>,
    /// The schedule that the message ends.
    pub(super) ended_schedule: Option<&'a [u8]>,
}

impl<'a> PostStoreActions<'a> {
    pub(super) fn of(fields: &PublishHeaders<'a>) -> Self {
        let ends = given(fields.schedule_next) == Some(rules::PURGE);
        PostStoreActions {
            message_id: fields.message_id.unwrap_or_default(),
            rollup: given(fields.rollup).and_then(|value| Rollup::parse(value).ok()),
            ended_schedule: given(fields.scheduler).filter(|_| ends),
        }
    }
}
