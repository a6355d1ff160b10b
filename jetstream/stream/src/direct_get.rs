//! Direct gets: read requests that a stream or one of its replicas answers itself, without the
//! JetStream API handlers.
//!
//! A request becomes a [`DirectGet`], which produces the reply one message at a time, so that a
//! driver can spread a large reply over time. Each step reads the current state of the stream.

use super::Stream;
use super::message::OutboundMessage;
use super::republish::{open_block, put, put_bytes};
use bytes::Bytes;
use jetstream_api::guarantees::Commit;
use jetstream_api::headers;
use jetstream_api::level;
use jetstream_api::stream::get_request::{GetRequest, GetRequestError};
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::message::StoredMessage;
use std::collections::VecDeque;

/// The maximum number of subjects that a `multi_last` request may match.
const MAX_SUBJECTS: usize = 1024;

const LEVEL_TOO_HIGH: &str = "412 Required Api Level";
const NOT_FOUND: &str = "404 Message Not Found";
const NO_RESULTS: &str = "404 No Results";
const TOO_MANY: &str = "413 Too Many Results";
const BUSY: &str = "429 Too Many Requests";

/// A direct get response in progress. Until it is done, pass each result of [`DirectGet::read`] to
/// [`Stream::advance_direct`].
#[derive(Debug)]
pub struct DirectGet {
    reply: Bytes,
    no_headers: bool,
    /// Bytes still to be sent before the reply ends.
    bytes_left: u64,
    /// The highest sequence among the messages of the reply so far.
    newest: StreamSequence,
    /// Whether the last message of the reply has waited for a sync.
    is_held: bool,
    phase: GetPhase,
}

#[derive(Debug)]
enum GetPhase {
    /// The store must first determine which messages the request selects.
    Start(Box<GetRequest>),
    /// The reply is a single message.
    Single(Target),
    /// The reply is a run of matching messages.
    Batch(Batch),
    /// The last messages of several subjects.
    Multi(MultiLastReply),
    /// A status ends the reply.
    Status(Vec<u8>),
    Done,
}

/// The data that was read from the store for the next step of a [`DirectGet`].
#[derive(Debug)]
pub struct DirectRead(ReadResult);

#[derive(Debug)]
enum ReadResult {
    /// There is nothing to send; the reply continues with this phase.
    NextPhase(GetPhase),
    Message(StoredMessage),
    /// The header of the status message that ends the reply.
    End(Vec<u8>),
    /// The message is being downloaded. The reply stays in its phase.
    Fetching,
}

impl DirectRead {
    /// Whether the read must be repeated in a moment, because it waits for remote storage.
    pub fn is_fetching(&self) -> bool {
        matches!(self.0, ReadResult::Fetching)
    }
}

#[derive(Debug)]
enum Target {
    Sequence(StreamSequence),
    Last(SubjectFilter),
    Next(SubjectFilter, StreamSequence),
    /// The message with this sequence, if the filter matches its subject.
    Matching(SubjectFilter, StreamSequence),
}

#[derive(Debug)]
struct Batch {
    filter: SubjectFilter,
    next: StreamSequence,
    /// The number of messages still to send.
    left: u64,
    is_first: bool,
    pending: u64,
    /// The last sequence that `pending` covers.
    valid_through: StreamSequence,
    last: StreamSequence,
}

#[derive(Debug)]
struct MultiLastReply {
    sequences: VecDeque<StreamSequence>,
    /// The number of messages still to send, if the request has a limit.
    left: Option<u64>,
    pending: u64,
    up_to: StreamSequence,
    last: StreamSequence,
}

fn status(text: &str) -> Vec<u8> {
    format!("NATS/1.0 {text}\r\n\r\n").into_bytes()
}

impl DirectGet {
    fn ended_by(reply: Bytes, text: &str) -> Self {
        DirectGet::new(reply, false, 0, GetPhase::Status(status(text)))
    }

    fn new(reply: Bytes, no_headers: bool, bytes_left: u64, phase: GetPhase) -> Self {
        DirectGet {
            reply,
            no_headers,
            bytes_left,
            newest: StreamSequence::ZERO,
            is_held: false,
            phase,
        }
    }

    /// Whether the reply is complete.
    pub fn is_done(&self) -> bool {
        matches!(self.phase, GetPhase::Done)
    }

    /// Refuses a new request with status 429, unless a single lookup in the store can answer the
    /// request.
    pub fn refuse_if_long(&mut self) {
        if matches!(self.phase, GetPhase::Start(_)) {
            self.refuse();
        }
    }

    /// Replaces the reply with status 429.
    pub fn refuse(&mut self) {
        self.phase = GetPhase::Status(status(BUSY));
    }

    /// Returns the reply subject if the next step may wait until the receiver has buffer space. A
    /// status does not wait, because it is small. The messages of a `multi_last` request do not
    /// wait, because they must be sent before the stream changes.
    pub fn receiver_to_await(&self) -> Option<&[u8]> {
        match self.phase {
            GetPhase::Start(_) | GetPhase::Single(_) | GetPhase::Batch(_) => Some(&self.reply),
            _ => None,
        }
    }

    /// Copies the reply subject, so that a long wait does not keep the buffer of the request.
    pub fn detach(&mut self) {
        self.reply = Bytes::copy_from_slice(&self.reply);
    }

    /// Sends no more of the reply.
    pub fn cancel(&mut self) {
        self.phase = GetPhase::Done;
    }

    /// Whether the get has listed the messages that it will send. If so, the stream must not change
    /// until the get is done.
    pub fn has_listed(&self) -> bool {
        matches!(self.phase, GetPhase::Multi(_))
    }

    /// Reads the data that the next step needs. The read changes nothing, so it can be repeated on
    /// another thread.
    pub fn read(&self, store: &mut dyn Store) -> DirectRead {
        DirectRead(match self.try_read(store) {
            Ok(read) => read,
            Err(error) if error.is_fetching() => ReadResult::Fetching,
            Err(error) => ReadResult::End(failure(&error)),
        })
    }

    fn try_read(&self, store: &mut dyn Store) -> StoreResult<ReadResult> {
        let or_not_found = |message: Option<StoredMessage>| {
            message.map_or_else(|| ReadResult::End(status(NOT_FOUND)), ReadResult::Message)
        };
        Ok(match &self.phase {
            GetPhase::Start(request) if request.multi_last_for.is_empty() => {
                ReadResult::NextPhase(start_sequential(request, store)?)
            }
            GetPhase::Start(request) => ReadResult::NextPhase(
                start_multi(request, store).map_or_else(GetPhase::Status, GetPhase::Multi),
            ),
            GetPhase::Single(target) => or_not_found(target.load(store)?),
            GetPhase::Batch(batch) => batch.read(store)?,
            GetPhase::Multi(multi) => {
                if multi.left != Some(0)
                    && let Some(sequence) = multi.sequences.front()
                {
                    or_not_found(store.load(*sequence)?)
                } else {
                    ReadResult::End(end_of_batch(multi.pending, multi.last, Some(multi.up_to)))
                }
            }
            GetPhase::Status(header) => ReadResult::End(header.clone()),
            GetPhase::Done => ReadResult::NextPhase(GetPhase::Done),
        })
    }
}

impl Stream {
    /// Handles a request to `$JS.API.DIRECT.GET.<stream>`. Returns `None` if the request has no
    /// reply subject.
    pub fn direct_get(&self, reply: Bytes, header: &[u8], body: &[u8]) -> Option<DirectGet> {
        if reply.is_empty() {
            return None;
        }
        let request = if level::exceeds_level(header) {
            Err(LEVEL_TOO_HIGH)
        } else if body.is_empty() {
            Err(GetRequestError::Empty.status())
        } else {
            GetRequest::parse(body)
                .and_then(|request| request.check().map(|()| request))
                .map_err(GetRequestError::status)
        };
        Some(match request {
            Ok(request) => DirectGet::start(request, reply, self.context.max_pending),
            Err(text) => DirectGet::ended_by(reply, text),
        })
    }

    /// Handles a request to `$JS.API.DIRECT.GET.<stream>.<subject>`, for the last message of that
    /// subject.
    pub fn direct_get_last(
        &self,
        subject: &[u8],
        reply: Bytes,
        header: &[u8],
        body: &[u8],
    ) -> Option<DirectGet> {
        if reply.is_empty() {
            return None;
        }

        let request = if level::exceeds_level(header) {
            Err(LEVEL_TOO_HIGH)
        } else if body.is_empty() {
            Ok(GetRequest::default())
        } else {
            GetRequest::parse(body).map_err(GetRequestError::status)
        };
        let request = request.and_then(|request| {
            if subject.is_empty() || !request.is_blank() {
                Err(GetRequestError::Conflicting.status())
            } else {
                Ok(request)
            }
        });

        Some(match request {
            Ok(request) => {
                let phase = GetPhase::Single(Target::Last(SubjectFilter::new(subject)));
                DirectGet::new(reply, request.no_headers, u64::MAX, phase)
            }
            Err(text) => DirectGet::ended_by(reply, text),
        })
    }

    /// Advances a get with the result of [`DirectGet::read`]. Returns the next message of the
    /// reply, if this step produces one.
    pub fn advance_direct(
        &self,
        get: &mut DirectGet,
        reading: DirectRead,
    ) -> Option<OutboundMessage> {
        get.advance(&self.config.name, reading)
    }

    /// Whether a reply that shows messages up to `newest` must wait, because a power loss could
    /// still remove one of them. Unless reads are strong, a reply with older messages does not wait.
    pub fn reply_awaits_sync(&self, newest: StreamSequence) -> bool {
        let shows_unsynced = newest > self.outbox.durable()
            && self.guarantees.reads.is_linearizable()
            && self.guarantees.commit == Commit::Durable
            && !self.is_replicated()
            && self.write_error().is_none();
        shows_unsynced || self.reads_await_sync()
    }

    /// Whether the next message of a get's reply must be [held](Stream::send_after_sync). A message
    /// never overtakes an earlier message of the same reply.
    pub fn holds_reply(&self, get: &mut DirectGet) -> bool {
        get.is_held = self.reply_awaits_sync(get.newest) || (get.is_held && self.outbox.held() > 0);
        get.is_held
    }
}

impl DirectGet {
    /// Starts the reply to a validated request.
    fn start(request: GetRequest, reply: Bytes, max_pending: u64) -> DirectGet {
        let bytes_left = match u64::try_from(request.max_bytes) {
            Ok(0) => max_pending,
            Ok(bytes) => bytes,
            Err(_) => 0,
        };
        let no_headers = request.no_headers;
        let is_single = request.batch == 0 && request.multi_last_for.is_empty();
        let phase = if is_single && request.start_time.is_none() {
            GetPhase::Single(target_of(&request, StreamSequence::new(request.seq)))
        } else {
            GetPhase::Start(Box::new(request))
        };
        DirectGet::new(reply, no_headers, bytes_left, phase)
    }

    /// See [`Stream::advance_direct`]. `stream` is the name of the stream.
    fn advance(&mut self, stream: &str, reading: DirectRead) -> Option<OutboundMessage> {
        if let ReadResult::Message(message) = &reading.0 {
            self.newest = self.newest.max(message.sequence());
        }
        match (reading.0, std::mem::replace(&mut self.phase, GetPhase::Done)) {
            (ReadResult::NextPhase(phase), _) | (ReadResult::Fetching, phase) => {
                self.phase = phase;
                None
            }
            (ReadResult::End(header), _) => {
                Some(OutboundMessage::status(self.reply.clone(), header))
            }
            (ReadResult::Message(message), GetPhase::Batch(batch)) => {
                Some(self.next_of_batch(stream, batch, &message))
            }
            (ReadResult::Message(message), GetPhase::Multi(multi)) => {
                Some(self.next_of_multi(stream, multi, &message))
            }
            (ReadResult::Message(message), _) => Some(self.respond(stream, &message, None)),
        }
    }

    fn next_of_batch(
        &mut self,
        stream: &str,
        mut batch: Batch,
        message: &StoredMessage,
    ) -> OutboundMessage {
        if !self.no_headers {
            batch.pending = batch.pending.saturating_sub(1);
        }
        let response = self.respond(stream, message, Some((batch.pending, batch.last)));
        batch.is_first = false;
        batch.last = message.sequence();
        batch.next = message.sequence().next();
        batch.left -= 1;
        if !self.spend(message) {
            batch.left = 0;
        }
        self.phase = GetPhase::Batch(batch);
        response
    }

    fn next_of_multi(
        &mut self,
        stream: &str,
        mut multi: MultiLastReply,
        message: &StoredMessage,
    ) -> OutboundMessage {
        multi.sequences.pop_front();
        multi.pending = multi.pending.saturating_sub(1);
        let no_headers = std::mem::replace(&mut self.no_headers, false);
        let response = self.respond(stream, message, Some((multi.pending, multi.last)));
        self.no_headers = no_headers;
        multi.last = message.sequence();
        multi.left = multi.left.map(|left| left - 1);
        if !self.spend(message) {
            multi.left = Some(0);
        }
        self.phase = GetPhase::Multi(multi);
        response
    }

    /// Builds the response for a message. If the reply has several messages, `follows` holds the
    /// number of pending messages and the sequence of the previous message.
    fn respond(
        &self,
        stream: &str,
        message: &StoredMessage,
        follows: Option<(u64, StreamSequence)>,
    ) -> OutboundMessage {
        let subject = self.reply.clone();
        let payload = message.payload_bytes();
        if self.no_headers {
            return OutboundMessage::answer(subject, payload);
        }

        let mut header = open_block(message.header(), 160 + message.subject().len());
        put(&mut header, headers::STREAM, stream);
        put_bytes(&mut header, headers::SUBJECT, message.subject());
        put(&mut header, headers::SEQUENCE, message.sequence());
        put(&mut header, headers::TIME_STAMP, message.timestamp());
        if let Some((pending, last)) = follows {
            put(&mut header, headers::NUM_PENDING, pending);
            put(&mut header, headers::LAST_SEQUENCE, last);
        }
        header.extend_from_slice(b"\r\n");
        OutboundMessage { header: header.into(), ..OutboundMessage::answer(subject, payload) }
    }

    /// Counts a message as sent. Returns `false` if the byte limit of the reply is reached.
    fn spend(&mut self, message: &StoredMessage) -> bool {
        let len = message.subject().len() + message.header().len() + message.payload().len();
        self.bytes_left = self.bytes_left.saturating_sub(len as u64);
        self.bytes_left > 0
    }
}

fn end_of_batch(pending: u64, last: StreamSequence, up_to: Option<StreamSequence>) -> Vec<u8> {
    let mut header = b"NATS/1.0 204 EOB\r\n".to_vec();
    put(&mut header, headers::NUM_PENDING, pending);
    put(&mut header, headers::LAST_SEQUENCE, last);
    if let Some(up_to) = up_to {
        put(&mut header, "Nats-UpTo-Sequence", up_to);
    }
    header.extend_from_slice(b"\r\n");
    header
}

/// Returns the status for a failed lookup. A client must not mistake the failure for "not found".
fn failure(error: &StoreError) -> Vec<u8> {
    status(&format!("500 {error}").replace(['\r', '\n'], " "))
}

impl Batch {
    fn read(&self, store: &mut dyn Store) -> StoreResult<ReadResult> {
        if self.left > 0 {
            match store.load_next(&self.filter, self.next)?.found() {
                Some(message) => return Ok(ReadResult::Message(message)),
                None if self.is_first => return Ok(ReadResult::End(status(NOT_FOUND))),
                None => {}
            }
        }
        let mut pending = self.pending;
        // Messages stored meanwhile are pending too.
        if store.fast_state().last_seq > self.valid_through {
            pending = store.num_pending(self.next, &self.filter, false)?.total;
        }
        Ok(ReadResult::End(end_of_batch(pending, self.last, None)))
    }
}

impl Target {
    fn load(&self, store: &mut dyn Store) -> StoreResult<Option<StoredMessage>> {
        match self {
            Target::Sequence(sequence) => store.load_unless_lost(*sequence),
            Target::Matching(filter, sequence) => {
                let found = store.load_unless_lost(*sequence)?;
                Ok(found.filter(|message| filter.matches(message.subject())))
            }
            Target::Last(filter) => store.load_last(filter),
            Target::Next(filter, start) => Ok(store.load_next(filter, *start)?.found()),
        }
    }
}

/// The message that a request to `$JS.API.STREAM.MSG.GET.<stream>` asks for. The request must have
/// passed [`GetRequest::check_single`].
///
/// # Errors
/// The store cannot tell whether it has the message, or cannot read it.
pub fn find_message(
    request: &GetRequest,
    store: &mut dyn Store,
) -> StoreResult<Option<StoredMessage>> {
    target_of(request, start_of(request, store)?).load(store)
}

fn start_of(request: &GetRequest, store: &mut dyn Store) -> StoreResult<StreamSequence> {
    match request.start_time {
        Some(time) => store.sequence_from_time(time.to_timestamp()),
        None => Ok(StreamSequence::new(request.seq)),
    }
}

/// Returns the lookup for a request that asks for one message.
fn target_of(request: &GetRequest, start: StreamSequence) -> Target {
    if !request.next_for.is_empty() && request.seq > 0 && request.up_to_seq == request.seq {
        // Load exactly this sequence, and only if its subject matches. `read_permissions` forwards
        // a get for one revision of a key in this form.
        Target::Matching(SubjectFilter::new(&request.next_for), start)
    } else if !request.next_for.is_empty() {
        Target::Next(SubjectFilter::new(&request.next_for), start)
    } else if start.is_zero() || !request.last_for.is_empty() {
        Target::Last(SubjectFilter::new(&request.last_for))
    } else {
        Target::Sequence(start)
    }
}

fn start_sequential(request: &GetRequest, store: &mut dyn Store) -> StoreResult<GetPhase> {
    let start = start_of(request, store)?;
    let left = match u64::try_from(request.batch) {
        Ok(0) => return Ok(GetPhase::Single(target_of(request, start))),
        Ok(left) => left,
        // A request for a negative number of messages gets no messages.
        Err(_) => 0,
    };
    let filter = SubjectFilter::new(&request.next_for);
    let pending = store.num_pending(start, &filter, false)?;
    Ok(GetPhase::Batch(Batch {
        filter,
        next: start,
        left,
        is_first: true,
        pending: pending.total,
        valid_through: pending.valid_through,
        last: StreamSequence::default(),
    }))
}

fn start_multi(request: &GetRequest, store: &mut dyn Store) -> Result<MultiLastReply, Vec<u8>> {
    let mut up_to = StreamSequence::new(request.up_to_seq);
    if let Some(time) = request.up_to_time {
        let ceiling =
            store.sequence_from_time(time.to_timestamp()).map_err(|error| failure(&error))?;
        if ceiling <= store.fast_state().first_seq {
            return Err(status(NO_RESULTS));
        }
        up_to = ceiling.previous();
    }
    if up_to.is_zero() {
        up_to = store.fast_state().last_seq;
    }

    // As a filter, an empty subject would match every subject.
    let subjects = request.multi_last_for.iter().filter(|subject| !subject.is_empty());
    let filters: Vec<SubjectFilter> = subjects.map(SubjectFilter::new).collect();
    let sequences = match store.multi_last_sequences(&filters, up_to, MAX_SUBJECTS) {
        Ok(sequences) => sequences,
        Err(StoreError::TooManyResults) => return Err(status(TOO_MANY)),
        Err(error) => return Err(failure(&error)),
    };
    if sequences.is_empty() {
        return Err(status(NO_RESULTS));
    }

    let sequences: VecDeque<StreamSequence> =
        sequences.into_iter().filter(|sequence| sequence.get() >= request.seq).collect();
    Ok(MultiLastReply {
        left: u64::try_from(request.batch).ok().filter(|batch| *batch > 0),
        pending: sequences.len() as u64,
        sequences,
        up_to,
        last: StreamSequence::default(),
    })
}
