//! Requests to the API: from the subject to the reply.
//!
//! Each request is handled once. A handler returns its response, or `None` if there is none or it is
//! sent later. One that needs a job hands the rest of its work to [`Shard::with_body`] or
//! [`Shard::serve_on_store`].

use crate::api::decode::{Object, decode, looks_like_json};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::limits::check_request_size;
use crate::api::responses::{EmptyBody, Response};
use crate::api::subjects::{Call, is_direct, is_for_cluster};
use crate::api::{level, shapes};
use crate::headers;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::job::{Continuation, JobClass};
use crate::shard::scheduler::store_jobs::{Cost, Moment};
use crate::shard::scheduler::store_queue::{Input, size};
use crate::shard::{ClientId, Host, Incoming, Outgoing, Shard, StreamId, Target};
use crate::store::Store;
use crate::util::time::Timestamp;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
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
    pub body: &'a Bytes,
    /// The message of which subject, header and body are parts.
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
        let (header, body) = (&*message.header, &message.payload);
        Request { account, subject, header, body, message, requester, call }
    }

    /// The stream that the subject names; empty if it names none.
    pub fn stream(&self) -> &'a str {
        match self.call {
            Call::Stream { stream, .. }
            | Call::ConsumerCreate { stream }
            | Call::ConsumerDurableCreate { stream }
            | Call::Consumer { stream, .. } => stream,
            _ => "",
        }
    }

    /// The same for the consumer.
    pub fn consumer(&self) -> &'a str {
        if let Call::Consumer { consumer, .. } = self.call { consumer } else { "" }
    }
}

/// A decoded request body. Its handler decides when an error in it is reported, because the reference
/// orders errors differently for each call.
pub(crate) struct Body<T>(ApiResult<Reading<T>>);

impl<T> Body<T> {
    /// The value. Logs an error of strict decoding that the server ignores.
    pub fn get(self, request: &Request<'_>, out: &mut dyn Host) -> ApiResult<T> {
        self.0?.report(format_args!("{} > {}", request.account, request.subject), out)
    }
}

/// The handler of a request with a body.
type Handler<T> =
    fn(&mut Shard, &Request<'_>, Body<T>, Timestamp, &mut dyn Host) -> Option<ApiResponse>;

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

    pub fn respond(
        &self,
        engine: &mut Shard,
        response: ApiResponse,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        engine.send_response(&self.account, &self.message, &self.requester, response, now, out);
    }

    /// Makes a continuation that runs the rest of a handler, and sends its response.
    pub fn then(
        self,
        rest: impl FnOnce(&mut Shard, &Request<'_>, Timestamp, &mut dyn Host) -> Option<ApiResponse>
        + Send
        + 'static,
    ) -> Continuation {
        Box::new(move |shard, now, out| {
            let subject = std::str::from_utf8(&self.message.subject).unwrap_or_default();
            let Some(call) = Call::parse(subject) else { return };
            let request =
                Request::new(&self.account, subject, call, &self.message, &self.requester);
            if let Some(response) = rest(shard, &request, now, out) {
                self.respond(shard, response, now, out);
            }
        })
    }
}

/// The body of a successful reply, or the error.
pub(crate) type ApiResult<T> = Result<T, ApiError>;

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

/// Builds the reply for an outcome; `empty` is the body that accompanies an error.
pub(crate) fn respond<T: Serialize>(
    call: &Call<'_>,
    outcome: ApiResult<T>,
    empty: T,
) -> ApiResponse {
    let (body, error) = match outcome {
        Ok(body) => (body, None),
        Err(error) => (empty, Some(error)),
    };
    let is_error = error.is_some();
    let is_delayed = error.as_ref().is_some_and(|error| {
        error.is(ErrorKind::StreamOfflineReason) || error.is(ErrorKind::ConsumerOfflineReason)
    });
    let json = Response { kind: call.response_type(), error, body }.to_json();
    ApiResponse { is_error, is_delayed, ..ApiResponse::new(json) }
}

/// Builds the reply for an outcome; an error has no body.
pub(crate) fn response_or_error<T: Serialize>(
    call: &Call<'_>,
    outcome: ApiResult<T>,
) -> ApiResponse {
    match outcome {
        Ok(body) => {
            ApiResponse::new(Response { kind: call.response_type(), error: None, body }.to_json())
        }
        Err(error) => respond(call, Err(error), EmptyBody {}),
    }
}

impl Shard {
    /// Handles an API request.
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
        if self.takes_request(account, &call, now)
            && let Some(response) = self.respond(&request, now, out)
        {
            self.send_response(account, message, requester, response, now, out);
        }
    }

    /// Decodes a request's body and calls `handler`. A long body is decoded by a job; the request then
    /// goes behind whatever waits for its stream.
    pub(crate) fn with_body<T: DeserializeOwned + Send + 'static>(
        &mut self,
        request: &Request<'_>,
        shape: &'static Object,
        handler: Handler<T>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let (size, strict) = (check_request_size(request.body.len()), self.settings.strict);
        if size.is_err() || request.body.len() <= LONG_BODY {
            let body = Body(size.map(|()| Reading::of(request.body, shape, strict)));
            return handler(self, request, body, now, out);
        }
        let (pending, bytes) = (PendingRequest::new(request), request.body.clone());
        let charge = self.backlog.charge(pending.bytes());
        let decode = move || Body(Ok(Reading::of(&bytes, shape, strict)));
        self.spawn(JobClass::Long, request.account, decode, move |shard, body, now, out| {
            let queued =
                shard.queued_stream(Target::Api, &pending.account, &pending.message.subject);
            let rest = pending.then(move |shard, request, now, out| {
                drop(charge);
                handler(shard, request, body, now, out)
            });
            match queued {
                Some(stream) => shard.queue_last(stream, Input::Resume(rest)),
                None => rest(shard, now, out),
            }
        });
        None
    }

    /// Like [`Shard::with_body`], for a request whose body may be missing.
    pub(crate) fn with_optional_body<T: DeserializeOwned + Default + Send + 'static>(
        &mut self,
        request: &Request<'_>,
        shape: &'static Object,
        handler: Handler<T>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        if looks_like_json(request.body) {
            return self.with_body(request, shape, handler, now, out);
        }
        let body = Body(Ok(Reading { value: Ok(T::default()), passed_over: None }));
        handler(self, request, body, now, out)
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
        finish: impl FnOnce(
            &mut Shard,
            &Request<'_>,
            ApiResult<T>,
            Timestamp,
            &mut dyn Host,
        ) -> Option<ApiResponse>
        + Send
        + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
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
            return None;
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
        None
    }

    /// The error for a request whose stream has gone while it waited, perhaps with its account.
    pub(crate) fn stream_gone(&self, request: &Request<'_>) -> ApiError {
        self.admit(request).err().unwrap_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// Sends, delays or holds the reply to a request, and counts it.
    pub(crate) fn send_response(
        &mut self,
        account: &str,
        message: &Incoming,
        requester: &dyn Requester,
        api_response: ApiResponse,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        let replies_in = self.settings.replies_in(account).to_owned();
        let is_delayed = api_response.is_delayed
            && self.replies.delay(&replies_in, &message.reply, &api_response.json, now);
        if !is_delayed && !message.reply.is_empty() {
            match api_response.awaits.and_then(|awaited| Some((awaited, Call::parse(subject)?))) {
                Some((awaited, call)) => {
                    let (reply, json) = (message.reply.clone(), api_response.json.clone());
                    let held = PendingReply::new(&call, &replies_in, reply, json);
                    self.hold(awaited, held.with_header(api_response.header.clone()), out);
                }
                None => {
                    let plain = Outgoing::plain(&message.reply, &api_response.json);
                    let message = Outgoing { header: &api_response.header, ..plain };
                    out.send(&replies_in, ClientId::API, message);
                }
            }
        }
        if api_response.is_counted {
            let (request, response, is_error) =
                (&message.payload, &api_response.json, api_response.is_error);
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

    /// The reply; `None` if there is none, or if it is sent later.
    fn respond(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let call = &request.call;
        match call {
            Call::AccountInfo => self.account_info_request(request, now, out),
            Call::AccountPurge { account } => {
                let is_system =
                    self.accounts.get(request.account).is_some_and(|account| account.is_system);
                if !is_system {
                    return None;
                }
                self.purge_account(account, request, now, out)
            }
            Call::System => {
                Some(respond(call, Err(ErrorKind::NotEnabledForAccount.into()), EmptyBody {}))
            }
            Call::StreamNames => self.with_optional_body(
                request,
                &shapes::STREAM_NAMES_REQUEST,
                Shard::stream_names,
                now,
                out,
            ),
            Call::StreamList => self.with_optional_body(
                request,
                &shapes::STREAM_LIST_REQUEST,
                Shard::stream_list,
                now,
                out,
            ),
            Call::Stream { call, .. } => self.stream_call(*call, request, now, out),
            Call::ConsumerCreate { .. } | Call::ConsumerDurableCreate { .. } => self.with_body(
                request,
                &shapes::CREATE_CONSUMER_REQUEST,
                Shard::consumer_create,
                now,
                out,
            ),
            Call::Consumer { call, .. } => self.consumer_call(*call, request, now, out),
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
        check_level(request)?;
        if self.is_enabled(request.account) {
            return Ok(());
        }
        Err(ErrorKind::NotEnabledForAccount.into())
    }

    /// Decodes a request for a caller that answers it instead of this engine.
    ///
    /// # Errors
    /// When the body cannot be decoded.
    pub fn read_request<T: DeserializeOwned + Default>(
        &self,
        subject: &str,
        body: &[u8],
        shape: &'static Object,
        out: &mut dyn Host,
    ) -> Result<T, ApiError> {
        check_request_size(body.len())?;
        Reading::of(body, shape, self.settings.strict).report(subject, out)
    }

    /// Checks the API level that a request's header requires, and that its account may use JetStream.
    ///
    /// # Errors
    /// When the level is too high, or the account has no JetStream.
    pub fn admit_request(&self, account: &str, header: &[u8]) -> Result<(), ApiError> {
        if level::exceeds_level(header) {
            return Err(ErrorKind::RequiredApiLevel.into());
        }
        if self.is_enabled(account) { Ok(()) } else { Err(ErrorKind::NotEnabledForAccount.into()) }
    }
}

/// The outcome of decoding.
struct Reading<T> {
    value: Result<T, String>,
    /// The error of strict decoding, if the server ignores it.
    passed_over: Option<String>,
}

impl<T> Reading<T> {
    /// The value. `request` names it in the warning about an error that the server ignores.
    fn report(self, request: impl std::fmt::Display, out: &mut dyn Host) -> ApiResult<T> {
        if let Some(error) = self.passed_over {
            out.log(
                crate::shard::Level::Warn,
                &format!("Invalid JetStream request '{request}': {error}"),
            );
        }
        self.value.map_err(|text| ErrorKind::InvalidJson.with(text))
    }
}

impl<T: DeserializeOwned> Reading<T> {
    fn of(body: &[u8], shape: &'static Object, strict: bool) -> Reading<T> {
        match decode(body, shape, true) {
            Err(error) if !strict => {
                Reading { value: decode(body, shape, false), passed_over: Some(error) }
            }
            value => Reading { value, passed_over: None },
        }
    }
}

/// Checks that this server supports the API level that a request requires.
pub(crate) fn check_level(request: &Request<'_>) -> Result<(), ApiError> {
    if level::exceeds_level(request.header) {
        return Err(ErrorKind::RequiredApiLevel.into());
    }
    Ok(())
}
