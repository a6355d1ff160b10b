//! Requests to the API: from the subject to the reply.

use crate::api::decode::{Object, decode, looks_like_json};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::level;
use crate::api::limits::check_request_size;
use crate::api::responses::{EmptyBody, Response};
use crate::api::subjects::{Call, is_direct, is_for_cluster};
use crate::headers;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::job::{BackgroundWork, LONG_BODY, RequesterInfo, size};
use crate::shard::{ClientId, Host, Incoming, Outgoing, Shard};
use crate::util::time::Timestamp;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::atomic::Ordering;
use std::time::Duration;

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
    /// It is sent after [`OFFLINE_DELAY`].
    pub is_delayed: bool,
    /// It is sent once this change is durable.
    pub awaits: Option<SyncTarget>,
}

/// How long a reply about an offline asset is delayed, because clients ask again at once.
const OFFLINE_DELAY: Duration = Duration::from_millis(500);
/// The most delayed replies; further ones are sent at once.
const MAX_DELAYED: usize = 10_000;

/// A delayed reply.
pub(crate) struct Delayed {
    pub at: Timestamp,
    account: String,
    reply: Bytes,
    json: Vec<u8>,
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
    /// The background work that the request has asked for, and its result.
    pub background: BackgroundWork,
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
    pub fn of(request: &Request<'_>) -> PendingRequest {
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
        if self.takes_request(account, &call, now) {
            self.handle_request(account, message, requester, BackgroundWork::default(), now, out);
        }
    }

    /// Answers a request, or starts the background task that it needs first.
    pub(crate) fn handle_request(
        &mut self,
        account: &str,
        message: &Incoming,
        requester: &dyn Requester,
        background: BackgroundWork,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if let Some(id) = self.consumer_to_reset(account, &message.subject) {
            self.take_prepared(id, &background);
            self.reset_consumer(id, message, account, now, out);
            return self.forget_prepared(id);
        }
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        let Some(call) = self.call(account, subject) else { return };
        let (header, body) = (&*message.header, &message.payload);
        let request = Request { account, subject, header, body, message, requester, background };
        let response = self.respond(&call, &request, now, out);
        if request.background.is_requested() {
            return self.defer_request(&request, message);
        }
        self.spawn_drop(account, request.background);
        if let Some(response) = response {
            self.send_response(account, message, requester, response, now, out);
        }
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
        if api_response.is_delayed && self.delayed.len() < MAX_DELAYED {
            self.delayed.push_back(Delayed {
                at: now.saturating_add(OFFLINE_DELAY),
                account: replies_in,
                reply: message.reply.clone(),
                json: api_response.json.clone(),
            });
        } else if !message.reply.is_empty() {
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
        if self.delayed.len() < MAX_DELAYED {
            let account = self.settings.replies_in("").to_owned();
            let at = now.saturating_add(OFFLINE_DELAY);
            self.delayed.push_back(Delayed { at, account, reply: reply.clone(), json });
        }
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
        while self.delayed.front().is_some_and(|response| response.at <= now)
            && let Some(response) = self.delayed.pop_front()
        {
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
        call: &Call<'_>,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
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
            Call::StreamNames => self.stream_names(request, now, out),
            Call::StreamList => self.stream_list(request, now, out),
            Call::Stream { stream, call: what } => {
                self.stream_call(call, stream, *what, request, now, out)
            }
            Call::ConsumerCreate { stream } | Call::ConsumerDurableCreate { stream } => {
                self.consumer_create(call, stream, request, now, out)
            }
            Call::Consumer { stream, consumer, call: what } => {
                self.consumer_call(call, stream, consumer, *what, request, now, out)
            }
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
        let read = Reading::of(body, shape, self.settings.strict);
        if let Some(error) = read.passed_over {
            let text = format!("Invalid JetStream request '{subject}': {error}");
            out.log(crate::shard::Level::Warn, &text);
        }
        read.value.map_err(|text| ErrorKind::InvalidJson.with(text))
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

    /// Decodes a request. A long one is decoded by a background task: this call then fails with an error that is never
    /// sent, and the request is handled again when the task is done.
    pub(crate) fn read<T: DeserializeOwned + Clone + Send + Sync + 'static>(
        &self,
        request: &Request<'_>,
        shape: &'static Object,
        out: &mut dyn Host,
    ) -> Result<T, ApiError> {
        check_request_size(request.body.len())?;
        let strict = self.settings.strict;
        let read = if request.body.len() <= LONG_BODY {
            Reading::of(request.body, shape, strict)
        } else {
            let body = request.body.clone();
            let read = request.background.read(move || Reading::of(&body, shape, strict));
            read.ok_or(ErrorKind::InvalidJson)?
        };
        if let Some(error) = read.passed_over {
            let text = format!(
                "Invalid JetStream request '{} > {}': {error}",
                request.account, request.subject
            );
            out.log(crate::shard::Level::Warn, &text);
        }
        read.value.map_err(|text| ErrorKind::InvalidJson.with(text))
    }

    /// Decodes a request whose body may be missing.
    pub(crate) fn read_optional<T: DeserializeOwned + Default + Clone + Send + Sync + 'static>(
        &self,
        request: &Request<'_>,
        shape: &'static Object,
        out: &mut dyn Host,
    ) -> Result<T, ApiError> {
        if looks_like_json(request.body) {
            self.read(request, shape, out)
        } else {
            Ok(T::default())
        }
    }
}

/// A decoded request body.
#[derive(Clone)]
struct Reading<T> {
    value: Result<T, String>,
    /// The error of strict decoding, if the server ignores it.
    passed_over: Option<String>,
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
