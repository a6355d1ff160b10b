//! Requests to the API: from the subject to the reply.
//!
//! Each request is parsed into a [`Command`] and handled once. A handler that needs a job hands the
//! rest of its work to [`Shard::serve_on_store`].

use crate::api::command::{self, Admission, Body, Command};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::limits::MAX_REQUEST_BYTES;
use crate::api::responses::Response;
use crate::api::subjects::{Call, is_direct, is_for_cluster};
use crate::api::subjects::{ConsumerCall, StreamCall};
use crate::headers;
use crate::shard::Level;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::job::{Continuation, JobClass};
use crate::shard::scheduler::store_jobs::{Cost, Moment};
use crate::shard::scheduler::store_queue::{Input, size};
use crate::shard::{ClientId, Host, Incoming, Outgoing, Shard, StreamId, Target};
use crate::store::Store;
use crate::util::time::Timestamp;
use bytes::Bytes;
use serde::Serialize;
use std::sync::atomic::Ordering;

/// The client that sent a request.
pub trait Requester {
    /// The client's description in advisories.
    fn info(&self) -> serde_json::Value;
}

/// A requester without client info.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoRequester;

impl Requester for NoRequester {
    fn info(&self) -> serde_json::Value {
        serde_json::Value::Null
    }
}

/// A request that was answered, for counters and the audit advisory.
pub struct CompletedRequest<'a> {
    /// The account whose API was used.
    pub account: &'a str,
    /// The subject of the request.
    pub subject: &'a str,
    /// Its body.
    pub request: &'a [u8],
    /// The body of the reply.
    pub response: &'a [u8],
    /// Whether the reply is an error.
    pub is_error: bool,
    /// The client that sent the request.
    pub requester: &'a dyn Requester,
}

/// The reply to a request.
pub(crate) struct ApiResponse {
    /// The header block; usually empty.
    pub header: Vec<u8>,
    pub json: Vec<u8>,
    /// It counts as an error.
    pub is_error: bool,
    /// It is counted and audited.
    pub is_counted: bool,
    /// It is sent after half a second.
    pub is_delayed: bool,
    /// It is sent once this change is durable.
    pub awaits: Option<SyncTarget>,
}

/// Request bodies longer than this are decoded by a job.
pub(crate) const LONG_BODY: usize = 16 << 10;

/// A client's info, recorded when its message arrived.
pub(crate) struct RequesterInfo(pub serde_json::Value);

impl Requester for RequesterInfo {
    fn info(&self) -> serde_json::Value {
        self.0.clone()
    }
}

/// An API request and its context.
pub(crate) struct Request<'a> {
    pub account: &'a str,
    pub subject: &'a str,
    pub header: &'a [u8],

    /// The message of which subject and header are parts.
    pub message: &'a Incoming,
    pub requester: &'a dyn Requester,
    pub call: Call<'a>,
}

impl<'a> Request<'a> {
    fn new(
        account: &'a str,
        subject: &'a str,
        call: Call<'a>,
        message: &'a Incoming,
        requester: &'a dyn Requester,
    ) -> Request<'a> {
        Request { account, subject, header: &message.header, message, requester, call }
    }

    /// The `type` of the reply. A Go server asks for a stream's info in place of a repeated creation.
    pub fn response_type(&self) -> String {
        let is_create = matches!(self.call, Call::Stream { call: StreamCall::Info, .. })
            && headers::value(self.header, headers::RESPONSE_TYPE) == Some(b"create");
        let create = Call::Stream { stream: "", call: StreamCall::Create };
        if is_create { create } else { self.call }.response_type()
    }

    /// A successful reply.
    pub fn response(&self, body: impl Serialize) -> ApiResponse {
        ApiResponse::new(Response { kind: self.response_type(), error: None, body }.to_json())
    }

    /// The reply to a request that is refused.
    pub fn refusal(&self, error: ApiError) -> ApiResponse {
        let is_delayed =
            error.is(ErrorKind::StreamOfflineReason) || error.is(ErrorKind::ConsumerOfflineReason);
        let json = command::error_response(&self.call, self.response_type(), error);
        ApiResponse { is_error: true, is_delayed, ..ApiResponse::new(json) }
    }

    /// The reply to a valid removal that has failed. The reference does not count it as an error.
    pub fn failure(&self, error: ApiError) -> ApiResponse {
        ApiResponse { is_error: false, ..self.refusal(error) }
    }

    /// Returns the command, and a warning for the log.
    fn parse(&self, admission: Admission, is_strict: bool) -> Parsed {
        let mut body = Body::new(&self.message.payload, is_strict);
        let command = command::parse(&self.call, self.subject, self.header, &mut body, admission);
        (command, body.warning(self.account, self.subject))
    }
}

/// The approximate size of a waiting request's client info.
const REQUESTER_BYTES: usize = 1 << 10;

/// A request that is answered in a later turn.
pub(crate) struct PendingRequest {
    pub account: String,
    pub message: Incoming,
    pub requester: RequesterInfo,
}

impl PendingRequest {
    pub fn new(request: &Request<'_>) -> PendingRequest {
        PendingRequest {
            account: request.account.to_owned(),
            message: request.message.clone(),
            requester: RequesterInfo(request.requester.info()),
        }
    }

    pub fn bytes(&self) -> usize {
        size(&self.message) + REQUESTER_BYTES
    }

    pub fn request(&self) -> Request<'_> {
        // The subject has been parsed before.
        let subject = std::str::from_utf8(&self.message.subject).unwrap_or_default();
        let call = Call::parse(subject).unwrap_or(Call::System);
        Request::new(&self.account, subject, call, &self.message, &self.requester)
    }

    /// Replies with a body once `awaited` is durable, or with an error.
    pub fn respond(
        &self,
        shard: &mut Shard,
        outcome: ApiResult<(impl Serialize, Option<SyncTarget>)>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let request = self.request();
        let served =
            outcome.map(|(body, awaited)| Some(request.response(body).once_durable(awaited)));
        shard.reply(&request, served, now, out);
    }

    /// Makes a continuation that runs the rest of a handler, and sends its response.
    pub fn then(
        self,
        rest: impl FnOnce(&mut Shard, &Request<'_>, Timestamp, &mut dyn Host) -> Served + Send + 'static,
    ) -> Continuation {
        Box::new(move |shard, now, out| {
            let request = self.request();
            let served = rest(shard, &request, now, out);
            shard.reply(&request, served, now, out);
        })
    }
}

/// The body of a successful reply, or the error.
pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// What a handler returns. `None` means that the reply is sent later.
pub(crate) type Served = ApiResult<Option<ApiResponse>>;

impl ApiResponse {
    /// A successful reply.
    pub fn new(json: Vec<u8>) -> ApiResponse {
        ApiResponse {
            header: Vec::new(),
            json,
            is_error: false,
            is_counted: true,
            is_delayed: false,
            awaits: None,
        }
    }

    /// The answer with a header field.
    pub fn with_field(mut self, name: &str, value: &str) -> ApiResponse {
        headers::append(&mut self.header, name, value);
        self
    }
}

impl Shard {
    /// Handles an API request. A job parses one with a long body, which then goes behind whatever
    /// waits for its stream.
    pub(crate) fn api(
        &mut self,
        account: &str,
        message: &Incoming,
        requester: &dyn Requester,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        let Some(call) = self.call(account, subject) else { return };
        let request = Request::new(account, subject, call, message, requester);
        if !self.takes_request(account, &call, now) || self.ignores(&request) {
            return;
        }
        let admission = Admission { is_enabled: self.is_enabled(account), is_clustered: false };
        let (body, is_strict) = (&message.payload, self.settings.strict);
        if !(LONG_BODY + 1..=MAX_REQUEST_BYTES).contains(&body.len()) || call == Call::System {
            let served = self.execute(&request, request.parse(admission, is_strict), now, out);
            return self.reply(&request, served, now, out);
        }
        let pending = PendingRequest::new(&request);
        let charge = self.backlog.charge(pending.bytes());
        let parse = move || (pending.request().parse(admission, is_strict), pending);
        self.spawn(JobClass::Long, account, parse, move |shard, (parsed, pending), now, out| {
            let queued =
                shard.queued_stream(Target::Api, &pending.account, &pending.message.subject);
            let rest = pending.then(move |shard, request, now, out| {
                drop(charge);
                if admission.is_enabled && !shard.is_enabled(request.account) {
                    return Err(ErrorKind::NotEnabledForAccount.into());
                }
                shard.execute(request, parsed, now, out)
            });
            match queued {
                Some(stream) => shard.queue_last(stream, Input::Resume(rest)),
                None => rest(shard, now, out),
            }
        });
    }

    /// Whether a request gets no reply, not even an error.
    fn ignores(&self, request: &Request<'_>) -> bool {
        match request.call {
            Call::AccountPurge { .. } => {
                !self.accounts.get(request.account).is_some_and(|account| account.is_system)
            }
            Call::Stream { stream, call: StreamCall::MessageGet }
            | Call::Consumer { stream, call: ConsumerCall::Pause | ConsumerCall::Unpin, .. } => {
                self.is_offline(request.account, stream)
            }
            _ => false,
        }
    }

    fn execute(
        &mut self,
        request: &Request<'_>,
        (command, warning): Parsed,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        if let Some(warning) = warning {
            out.log(Level::Warn, &warning);
        }
        match command? {
            Command::AccountInfo => self.account_info_request(request, now, out),
            Command::PurgeAccount(account) => self.purge_account(&account, request, now, out),
            Command::StreamNames(page) => self.stream_names(request, page, now, out),
            Command::StreamList(page) => self.stream_list(request, page, now, out),
            Command::CreateStream(body) => {
                let created = self.create_stream(request, &body.config, body.pedantic, now, out)?;
                created.map_or(Ok(None), |id| self.creation_response(request, id, now))
            }
            Command::UpdateStream(body) => self.update_request(request, body, now, out),
            Command::StreamInfo(body) => self.info_request(request, body, now, out),
            Command::DeleteStream => self.delete_request(request, now, out),
            Command::PurgeStream(body) => {
                self.purge_request(request, body.unwrap_or_default(), now, out)
            }
            Command::GetMessage(get) => self.message_get(request, get, now, out),
            Command::DeleteMessage(body) => self.message_delete(request, body, now, out),
            Command::Snapshot(body) => self.snapshot_request(request, body, now, out),
            Command::Restore(config) => self.restore_request(request, &config, now, out),
            Command::ConsumerNames(page) => self.consumer_names(request, page),
            Command::ConsumerList(page) => self.consumer_list(request, page, now, out),
            Command::CreateConsumer(body) => self.consumer_create(request, body, now, out),
            Command::ConsumerInfo => {
                Ok(Some(request.response(self.consumer_info_request(request, now, out)?)))
            }
            Command::DeleteConsumer => {
                let awaited = self.delete_consumer_request(request, now, out)?;
                Ok(Some(
                    request
                        .response(crate::api::responses::Success { success: true })
                        .once_durable(awaited),
                ))
            }
            Command::PauseConsumer(body) => self.pause(request, body, now, out),
            Command::UnpinConsumer(body) => {
                Ok(Some(request.response(self.unpin_request(request, body, now, out)?)))
            }
            Command::StepDown(_) | Command::RemovePeer(_) | Command::CancelMove => {
                Err(ErrorKind::ClusterRequired.into())
            }
        }
    }

    /// Runs `work` on a stream's store, and then `finish`: at once if that is [`Cost::Trivial`], and
    /// otherwise in a job. No other input reaches the stream in between. `finish` gets an error if the
    /// stream is gone by then, and the result of `work` is dropped.
    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    pub(crate) fn serve_on_store<T: Send + 'static>(
        &mut self,
        request: &Request<'_>,
        id: StreamId,
        cost: Cost,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        finish: impl FnOnce(&mut Shard, &Request<'_>, ApiResult<T>, Timestamp, &mut dyn Host) -> Served
        + Send
        + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let Some(entry) = self.streams.get_mut(&id) else {
            return finish(self, request, Err(self.stream_gone(request)), now, out);
        };
        let is_busy = entry.is_busy();
        if cost == Cost::Trivial && !is_busy {
            let result = work(entry.stream.store());
            return finish(self, request, Ok(result), now, out);
        }
        let pending = PendingRequest::new(request);
        let charge = self.backlog.charge(pending.bytes());
        if is_busy {
            let again = pending.then(move |shard, request, now, out| {
                drop(charge);
                shard.serve_on_store(request, id, cost, work, finish, now, out)
            });
            self.queue_first(id, Input::Resume(again));
            return Ok(None);
        }
        let done = move |shard: &mut Shard, result: Option<T>, now, out: &mut dyn Host| {
            let rest = pending.then(move |shard, request, now, out| {
                drop(charge);
                let result = result.filter(|_| shard.streams.get(&id).is_some());
                let result = result.ok_or_else(|| shard.stream_gone(request));
                finish(shard, request, result, now, out)
            });
            shard.resume_first(id, rest, now, out);
        };
        let job = self.store_job(id, cost.class(), Moment::AfterFirstRound, work, done);
        self.queue_store_job(id, job);
        Ok(None)
    }

    /// The error for a request whose stream has gone while it waited, perhaps with its account.
    pub(crate) fn stream_gone(&self, request: &Request<'_>) -> ApiError {
        self.admit(request).err().unwrap_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// Sends, delays or holds the reply to a request, and counts it.
    pub(crate) fn reply(
        &mut self,
        request: &Request<'_>,
        served: Served,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(response) = served.unwrap_or_else(|error| Some(request.refusal(error))) else {
            return;
        };
        let Request { account, subject, message, requester, call, .. } = *request;
        let ApiResponse { header, json, is_error, .. } = response;
        let replies_in = self.settings.replies_in(account);
        let is_delayed =
            response.is_delayed && self.replies.delay(replies_in, &message.reply, &json, now);
        if !is_delayed && !message.reply.is_empty() {
            if let Some(awaited) = response.awaits {
                let held =
                    PendingReply::new(&call, replies_in, message.reply.clone(), json.clone());
                self.hold(awaited, held.with_header(header), out);
            } else {
                let plain = Outgoing::plain(&message.reply, &json);
                out.send(replies_in, ClientId::API, Outgoing { header: &header, ..plain });
            }
        }
        if response.is_counted {
            let (request, response) = (&message.payload, &json);
            self.record_response(
                &CompletedRequest { account, subject, request, response, is_error, requester },
                now,
                out,
            );
        }
    }

    /// Counts a reply and publishes its audit advisory.
    pub fn record_response(
        &mut self,
        replied: &CompletedRequest<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.count_response(replied.account, replied.is_error);
        self.audit(replied, now, out);
    }

    /// Sends a cluster's reply after half a second, so that a better one from another server arrives first.
    pub fn reply_later(&mut self, reply: &Bytes, json: Vec<u8>, now: Timestamp) {
        self.replies.delay(self.settings.replies_in(""), reply, &json, now);
    }

    /// Parses a request's subject in an account; `None` if the request gets no reply.
    fn call<'a>(&self, account: &str, subject: &'a str) -> Option<Call<'a>> {
        let is_system = self.accounts.get(account).is_some_and(|account| account.is_system);
        match Call::parse(subject) {
            call if !is_system => call.filter(|_| !is_direct(subject.as_bytes())),
            Some(call @ (Call::AccountInfo | Call::AccountPurge { .. })) => Some(call),
            _ => (!is_for_cluster(subject)).then_some(Call::System),
        }
    }

    /// Sends the replies that were held back until now.
    pub(crate) fn send_delayed(&mut self, now: Timestamp, out: &mut dyn Host) {
        while let Some(response) = self.replies.pop_due(now) {
            if !response.reply.is_empty() {
                let message = Outgoing::plain(&response.reply, &response.json);
                out.send(&response.account, ClientId::API, message);
            }
        }
    }

    /// Counts a reply, unless its account has no JetStream.
    fn count_response(&mut self, account: &str, is_error: bool) {
        if !self.is_enabled(account) {
            return;
        }
        self.api_total += 1;
        self.api_errors += u64::from(is_error);
        if let Some(account) = self.accounts.get(account) {
            account.counters.api_total.fetch_add(1, Ordering::Relaxed);
            account.counters.api_errors.fetch_add(u64::from(is_error), Ordering::Relaxed);
        }
    }

    /// Whether an account is known and may use JetStream.
    pub fn is_enabled(&self, account: &str) -> bool {
        self.accounts
            .get(account)
            .is_some_and(|account| account.enabled && account.recovery.is_none())
    }

    /// Checks the API level that a request requires, and that its account may use JetStream.
    pub(crate) fn admit(&self, request: &Request<'_>) -> Result<(), ApiError> {
        Admission { is_enabled: self.is_enabled(request.account), is_clustered: false }
            .check(request.header)
    }
}

type Parsed = (ApiResult<Command>, Option<String>);
