//! The checks that a message must pass before it is stored. They run in the same order as in the Go
//! server, so that a message that breaks several rules gets the same error.

mod staged;
mod trace_text;

use super::Stream;
use super::context::StreamContext;
use super::counter::Counter;
use super::decimal::Decimal;
use super::lookup::WildcardLookup;
use super::message::{InboundMessage, Origin};
use super::message_ids::MessageIds;
use super::outbox::Outbox;
use super::replicated::Leader;
use super::retention::Interest;
use super::rules::{self, ScheduleKind};
use super::transform::InputTransform;
use bytes::Bytes;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, expected_sequence, given};
use jetstream_api::stream::reach::check_reach;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreSlot;
use jetstream_store::limits::{Admission, StreamUsage};
use jetstream_util::random::Random;
use jetstream_util::time::{Now, Timestamp};
use parser::line::has_no_separator;
pub(super) use staged::{BatchSummary, committed_header};
use sublist::subject::MAX_SUBJECT_BYTES;
pub(super) use trace_text::error_text;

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
    /// Whether the message comes from a source, a mirror's origin or the stream itself.
    pub trusted: bool,
}

impl Proposal {
    /// The bytes that a store of this type accounts for the message.
    pub(super) fn stored_size(&self, storage: StorageType) -> u64 {
        rules::stored_size(storage, self.subject.len(), self.header.len(), self.payload.len())
    }

    /// Adds `increment` to `counter`, and replaces the header and payload with those of the new
    /// value. Fails if together they are longer than `max_len`.
    fn add_to_counter(
        &mut self,
        counter: &mut Counter,
        increment: Decimal,
        max_len: u64,
    ) -> Result<(), ApiError> {
        let source = headers::value(&self.header, headers::STREAM_SOURCE);
        let (header, payload) =
            counter.add(increment, source, &self.subject, &self.header, &self.payload)?;
        if (header.len() as u64).saturating_add(payload.len() as u64) > max_len {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        self.header = header.into();
        self.payload = payload.into();
        Ok(())
    }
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

/// The parts of a stream that the checks of a message use, for the duration of one call. A check
/// reads the store and the message ids, but never stores a message.
pub(super) struct Checker<'a> {
    config: &'a StreamConfig,
    context: &'a StreamContext,
    transform: &'a InputTransform,
    interest: &'a Interest,
    lookup: &'a WildcardLookup,
    store: &'a mut StoreSlot,
    /// Mutable because the ids are read from the store on first use.
    ids: &'a mut MessageIds,
    random: &'a mut Random,
    outbox: &'a mut Outbox,
    /// The leader of a replicated stream, whose proposals may have newer values of counters.
    leader: Option<&'a mut Leader>,
    is_replicated: bool,
    last_sequence: StreamSequence,
    /// The last sequence once all proposals in flight are applied.
    expected_last: u64,
}

impl Stream {
    /// Checks a message outside any batch against all rules that depend only on the stream. The
    /// message is not stored.
    ///
    /// # Errors
    /// The first rule that the message breaks, or the sequence of the message that it duplicates.
    pub fn check(&mut self, message: InboundMessage, now: Now) -> Result<Proposal, Refusal> {
        self.checker().check(message, now.wall)
    }

    #[inline]
    pub(super) fn checker(&mut self) -> Checker<'_> {
        Checker {
            is_replicated: self.is_replicated(),
            last_sequence: self.last_sequence,
            expected_last: self.expected_last(),
            config: &self.config,
            context: &self.context,
            transform: &self.transform,
            interest: &self.interest,
            lookup: &self.lookup,
            store: &mut self.store,
            ids: &mut self.ids,
            random: &mut self.random,
            outbox: &mut self.outbox,
            leader: self.replication.leader_mut(),
        }
    }
}

impl Checker<'_> {
    /// See [`Stream::check`].
    fn check(&mut self, message: InboundMessage, now: Timestamp) -> Result<Proposal, Refusal> {
        let trusted = message.from.is_trusted();
        let mut proposal = Proposal {
            subject: match message.from {
                Origin::Client => self.transform.try_apply(message.subject, self.random)?,
                Origin::Source | Origin::Mirror | Origin::Schedule => {
                    self.transform.apply(message.subject, self.random)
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
    fn take_request_info(&mut self, proposal: &mut Proposal) -> Result<(), ApiError> {
        if proposal.header.is_empty() {
            return Ok(());
        }
        let fields = PublishHeaders::parse(&proposal.header);
        if fields.request_info.is_none() {
            return Ok(());
        }

        if !proposal.trusted
            && let Err(error) = check_reach(&fields, self.config)
        {
            self.outbox.intervene(Intervention::UncoveredHeader, proposal.subject.clone());
            return Err(error);
        }
        proposal.header = without_request_info(std::mem::take(&mut proposal.header));
        Ok(())
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), ApiError> {
        if rules::exceeds_max_msg_size(self.config, proposal.header.len(), proposal.payload.len()) {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        Ok(())
    }

    /// Checks that a message can be stored, and delivered again through any server.
    fn check_record(&self, proposal: &Proposal) -> Result<(), ApiError> {
        if proposal.subject.len() > MAX_SUBJECT_BYTES {
            return Err(ErrorKind::StreamStoreFailed.with("subject is too long"));
        }
        if !has_no_separator(&proposal.subject) {
            return Err(ErrorKind::StreamStoreFailed.with("subject contains white space"));
        }
        if rules::is_too_large(self.config, proposal.stored_size(self.config.storage)) {
            return Err(ErrorKind::StreamStoreFailed.with(StoreError::MessageTooLarge));
        }
        Ok(())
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

        *increment = rules::check_increment(&fields, &proposal.payload, self.config, trusted)?;
        rules::check_expected_stream(&fields, self.config)?;
        if !trusted
            && !self.config.allow_msg_ttl
            && rules::ttl(&fields).is_ok_and(|ttl| ttl != jetstream_api::types::MessageTtl::Unset)
        {
            return Err(ErrorKind::MessageTtlDisabled.into());
        }

        // If a publisher retries a message that is already stored, the retry is both a duplicate
        // and has an outdated expected sequence. As in the Go server, a replicated stream reports
        // the duplicate, and an unreplicated stream reports the wrong sequence.
        let mut id = if self.config.mirror.is_none() { given(fields.message_id) } else { None };
        if self.is_replicated
            && let Some(id) = id.take()
        {
            self.check_message_id(id, &proposal.subject, now)?;
        }

        let expected = rules::expected_last_of_subject(&fields, &proposal.subject)?;
        if let Some((expected, subject)) = expected {
            self.check_last_of_subject(expected, subject)?;
        }
        if let Some(expected) = expected_sequence(fields.expected_last_sequence)
            && expected != self.expected_last
        {
            return Err(ErrorKind::StreamWrongLastSequence.with(self.expected_last).into());
        }

        if !trusted {
            let store = &mut *self.store;
            let config = self.config;
            let is_other = |subject: &[u8]| store.with(|it| is_no_schedule(it, subject));
            let scheduling =
                rules::check_schedule(&fields, &header, &proposal.subject, config, now, is_other)?;
            if scheduling != ScheduleKind::None {
                self.check_schedule_is_kept(&proposal.subject)?;
            }
            if scheduling == (ScheduleKind::Schedule { add_rollup: true }) {
                proposal.header = rules::with_rollup(&header).into();
            }
        }

        rules::check_stream_source(&fields, trusted)?;
        if let Some(id) = id {
            self.check_message_id(id, &proposal.subject, now)?;
        }
        self.check_last_message_id(&fields, now)?;
        rules::check_rollup(&fields, self.config, trusted)?;
        Ok(())
    }

    /// Checks that a message id is new, and that the account has room to remember it.
    fn check_message_id(
        &mut self,
        id: &[u8],
        subject: &Bytes,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        self.recover_ids(now)?;
        if let Some(sequence) = self.ids.recent().find(id, now) {
            return Err(Refusal::Duplicate(sequence));
        }
        if !self.ids.recent().has_room(&self.context.memory) {
            self.outbox.intervene(Intervention::WorkingMemory, subject.clone());
            let reason = "too many message ids in duplicate windows";
            return Err(ErrorKind::AccountResourcesExceeded.because(reason).into());
        }
        Ok(())
    }

    /// Checks that the last message on `subject` has the sequence `expected`. The subject may have
    /// wildcards, and 0 means that the subject must have no message.
    fn check_last_of_subject(&mut self, expected: u64, subject: &[u8]) -> Result<(), ApiError> {
        let actual = match self.lookup.result_for(subject) {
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
        self.recover_ids(now)?;
        if expected != self.ids.last() {
            let last = String::from_utf8_lossy(self.ids.last());
            return Err(ErrorKind::StreamWrongLastMsgId.with(last));
        }
        Ok(())
    }

    /// Returns the current state of the counter on `subject`, including any proposal in flight.
    fn load_counter(&mut self, subject: &[u8]) -> Result<Counter, ApiError> {
        if let Some((header, payload)) =
            self.leader.as_mut().and_then(|it| it.counter_in_flight(subject))
        {
            return Counter::of_message(&header, &payload);
        }
        let last = self.store.with(|store| store.load_last(&SubjectFilter::new(subject)));
        match last.map_err(|error| unreadable(error, self.store.lost()))? {
            Some(last) => Counter::of_message(last.header(), last.payload()),
            None => Ok(Counter::default()),
        }
    }

    /// Refuses a schedule that an interest stream would drop, and that would therefore never fire.
    fn check_schedule_is_kept(&self, subject: &[u8]) -> Result<(), ApiError> {
        if self.interest.excludes(subject, self.config, self.is_replicated) {
            let text = "an interest stream keeps a schedule only if a consumer takes its subject";
            return Err(ErrorKind::StreamGeneral.with(text));
        }
        Ok(())
    }

    /// Checks the limits of a stream that discards new messages. An unreplicated store runs this
    /// check itself, but replicas skip it, so their leader must run it.
    pub(super) fn check_discard_new(
        &mut self,
        proposal: &Proposal,
        header: &[u8],
    ) -> Result<(), ApiError> {
        let checked = self.check_admission(proposal, header);
        checked.map_err(|error| unreadable(error, self.store.lost()))
    }

    fn check_admission(&mut self, proposal: &Proposal, header: &[u8]) -> StoreResult<()> {
        let storage = self.config.storage;
        let subject: &[u8] = &proposal.subject;
        let stored_size = |header: &[u8], payload: &[u8]| {
            rules::stored_size(storage, subject.len(), header.len(), payload.len())
        };

        let of_subject = if self.config.max_msgs_per_subject > 0 {
            let totals = self.store.with(|store| store.subjects_totals(subject))?;
            totals.iter().find(|(other, _)| **other == *subject).map_or(0, |(_, count)| *count)
        } else {
            0
        };
        let state = self.store.fast_state();
        let held = StreamUsage { messages: state.messages, bytes: state.bytes, of_subject };

        let size = stored_size(header, &proposal.payload);
        Admission::check(self.config, held, header, size)?.confirm(|| {
            let filter = SubjectFilter::Literal(subject.into());
            let oldest =
                self.store.with(|store| store.load_next(&filter, state.first_seq))?.found();
            Ok(oldest.map_or(0, |oldest| stored_size(oldest.header(), oldest.payload())))
        })?;
        Ok(())
    }

    /// Reads the message ids from the store, unless they are already known.
    fn recover_ids(&mut self, now: Timestamp) -> Result<(), ApiError> {
        let recovered =
            self.ids.recover(self.store, self.config, self.context, self.last_sequence, now);
        recovered.map_err(|error| unreadable(error, self.store.lost()))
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
        proposal.add_to_counter(&mut counter, increment, self.context.max_payload)
    }
}

/// Returns the error for a message that cannot be checked because a read from the store has failed.
pub(super) fn unreadable(
    error: StoreError,
    lost: Option<(StreamSequence, StreamSequence)>,
) -> ApiError {
    if lost.is_some() {
        // This replica has lost messages, so another replica will take over as leader. Report a
        // temporary error.
        return ErrorKind::ClusterNotAvail.into();
    }
    ErrorKind::StreamStoreFailed.with(error)
}

/// The sequence of the last matching message; 0 if there is none.
pub fn last_sequence_of(
    store: &mut dyn Store,
    filter: &SubjectFilter,
) -> StoreResult<StreamSequence> {
    Ok(store.last_sequence(filter)?.unwrap_or_default())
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
            ended_schedule: if ends { given(fields.scheduler) } else { None },
        }
    }
}
