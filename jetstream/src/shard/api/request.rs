//! An API request in progress, and its reply.
//!
//! Invariant: every reply leaves through [`Request::reply`], which also counts and audits it.

use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::entry::store_jobs::{Cost, Moment};
use crate::shard::scheduler::dispatch::resume_first;
use crate::shard::scheduler::store_queue::{StoreState, size};
use crate::shard::{Accounts, ClientId, ShardContext, StreamEntry};
use bytes::Bytes;
use jetstream_api::command::{self, Admission, Body, Command};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::responses::Response;
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_store::Store;
use serde::Serialize;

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

/// A client's info, recorded when its message arrived. It is kept as JSON text, because the parsed
/// value takes several times the memory of a typical request.
#[derive(Default)]
pub(crate) struct RequesterInfo(Box<str>);

impl RequesterInfo {
    pub(crate) fn of(requester: &dyn Requester) -> RequesterInfo {
        RequesterInfo(requester.info().to_string().as_str().into())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl Requester for RequesterInfo {
    fn info(&self) -> serde_json::Value {
        // The default is no JSON, and stands for no info.
        serde_json::from_str(&self.0).unwrap_or_default()
    }
}

/// A request that was answered, for counters and the audit advisory.
pub struct CompletedRequest<'a> {
    /// The account whose API was used.
    pub account: &'a str,
    /// The subject of the request.
    pub subject: &'a str,
    /// The body of the request.
    pub request: &'a [u8],
    /// The body of the reply.
    pub response: &'a [u8],
    /// Whether the reply is an error.
    pub is_error: bool,
    /// The client that sent the request.
    pub requester: &'a dyn Requester,
}

/// The body of a successful reply, or the error.
pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// What a handler returns. `None` means that the reply is sent later.
pub(crate) type HandlerResult = ApiResult<Option<ApiResponse>>;

/// A request's command or error, and a warning for the log.
pub(super) type ParsedRequest = (ApiResult<Command>, Option<String>);

/// The reply to a request.
pub(crate) struct ApiResponse {
    /// The header block; usually empty.
    pub header: Vec<u8>,
    pub json: Vec<u8>,
    /// The reply counts as an error.
    pub is_error: bool,
    /// The reply is counted and audited.
    pub is_counted: bool,
    /// The reply is sent after half a second.
    pub is_delayed: bool,
    /// The reply is sent once this change is durable.
    pub awaits: Option<SyncTarget>,
    /// The reply must not overtake the deliveries to this subject.
    pub follows: Option<String>,
}

impl ApiResponse {
    /// A successful reply.
    pub(crate) fn new(json: Vec<u8>) -> ApiResponse {
        ApiResponse {
            header: Vec::new(),
            json,
            is_error: false,
            is_counted: true,
            is_delayed: false,
            awaits: None,
            follows: None,
        }
    }

    /// Returns the reply with this header block.
    pub(crate) fn with_header(mut self, header: Vec<u8>) -> ApiResponse {
        self.header = header;
        self
    }
}

/// An API request and its context.
pub(crate) struct Request<'a> {
    pub account: &'a str,
    pub subject: &'a str,
    pub header: &'a [u8],
    /// The message that contains the subject and the header.
    pub message: &'a Incoming,
    pub requester: &'a dyn Requester,
    pub call: Call<'a>,
}

impl<'a> Request<'a> {
    pub(super) fn new(
        account: &'a str,
        subject: &'a str,
        call: Call<'a>,
        message: &'a Incoming,
        requester: &'a dyn Requester,
    ) -> Request<'a> {
        Request { account, subject, header: &message.header, message, requester, call }
    }

    /// The `type` of the reply. When a client repeats a creation, a Go server sends a request for
    /// the stream's info instead, and the reply must then have the type of a creation.
    pub(crate) fn response_type(&self) -> String {
        let is_create = matches!(self.call, Call::Stream { call: StreamCall::Info, .. })
            && headers::value(self.header, headers::RESPONSE_TYPE) == Some(b"create");
        let create = Call::Stream { stream: "", call: StreamCall::Create };
        let call = if is_create { create } else { self.call };
        call.response_type()
    }

    /// See [`headers::MEASURES`].
    pub(crate) fn asks_for_measures(&self) -> bool {
        headers::asks_for_measures(self.header)
    }

    /// A successful reply.
    pub(crate) fn response(&self, body: impl Serialize) -> ApiResponse {
        ApiResponse::new(Response { kind: self.response_type(), error: None, body }.to_json())
    }

    /// The reply to a request that is refused.
    pub(crate) fn refusal(&self, error: ApiError) -> ApiResponse {
        let is_delayed =
            error.is(ErrorKind::StreamOfflineReason) || error.is(ErrorKind::ConsumerOfflineReason);
        let json = command::error_response(&self.call, self.response_type(), error);
        ApiResponse { is_error: true, is_delayed, ..ApiResponse::new(json) }
    }

    /// The reply to a valid removal that has failed. The Go server does not count this reply as an
    /// API error.
    pub(crate) fn failure(&self, error: ApiError) -> ApiResponse {
        ApiResponse { is_error: false, ..self.refusal(error) }
    }

    pub(super) fn parse(&self, admission: Admission, is_strict: bool) -> ParsedRequest {
        let mut body = Body::new(&self.message.payload, is_strict);
        let command = command::parse(&self.call, self.subject, self.header, &mut body, admission);
        (command, body.warning(self.account, self.subject))
    }

    /// Fails if the account has lost JetStream while the request waited.
    pub(crate) fn check_enabled(&self, accounts: &Accounts) -> ApiResult<()> {
        if !accounts.is_enabled(self.account) {
            return Err(ErrorKind::NotEnabledForAccount.into());
        }
        Ok(())
    }

    /// Sends, delays or holds the reply, if there is one, and counts it. `entry` is the request's
    /// stream.
    pub(crate) fn reply(
        &self,
        served: HandlerResult,
        entry: Option<&mut StreamEntry>,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(response) = served.unwrap_or_else(|error| Some(self.refusal(error))) else {
            return;
        };
        let Request { account, subject, message, requester, .. } = *self;
        let ApiResponse { header, json, is_error, .. } = response;

        let replies_in = cx.settings.replies_in(account);
        let is_delayed = response.is_delayed
            && cx.replies.delay(replies_in, &message.reply, &json, cx.now.steady);
        if !is_delayed && !message.reply.is_empty() {
            if let Some(awaited) = response.awaits {
                let held =
                    PendingReply::new(&self.call, replies_in, message.reply.clone(), json.clone());
                match entry {
                    Some(entry) => entry.hold(awaited, held.with_header(header), cx),
                    None => cx.replies.hold(Some(awaited), held.with_header(header), cx.out),
                }
            } else {
                let plain = Outgoing::answer(&message.reply, &json);
                let reply = Outgoing { header: &header, ..plain };
                match &response.follows {
                    Some(to) => cx.out.send_after_deliveries(account, to, replies_in, reply),
                    None => cx.out.send(replies_in, ClientId::API, reply),
                };
            }
        }

        if response.is_counted {
            let (request, response) = (&message.payload, &json);
            cx.record_response(&CompletedRequest {
                account,
                subject,
                request,
                response,
                is_error,
                requester,
            });
        }
    }

    /// Runs `work` on a stream's store, and then calls `finish`. `work` runs immediately if `cost`
    /// is [`Cost::Trivial`], and otherwise in a job. No other input reaches the stream in between.
    /// If the stream is gone by then, the request is refused.
    pub(crate) fn on_store<T: Send + 'static>(
        &self,
        entry: &mut StreamEntry,
        cost: Cost,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        cx: &mut ShardContext<'_>,
        finish: impl FnOnce(&mut StreamEntry, &Request<'_>, T, &mut ShardContext<'_>) -> HandlerResult
        + Send
        + 'static,
    ) -> HandlerResult {
        if cost == Cost::Trivial
            && let StoreState::Free(mut store) = entry.store_state()
        {
            let result = work(store.get());
            return finish(entry, self, result, cx);
        }

        let pending = PendingRequest::new(self);
        let charge = cx.backlog.charge(pending.bytes());
        let StoreState::Free(store) = entry.store_state() else {
            pending.resume(Some(entry), cx, move |entry, request, cx| {
                drop(charge);
                request.on_store(entry, cost, work, cx, finish)
            });
            return Ok(None);
        };

        let (class, moment) = (cost.class(), Moment::AfterFirstRound);
        let job = store.into_job(class, moment, cx.backlog, work, |entry, result, cx| {
            pending.resume(entry, cx, move |entry, request, cx| {
                drop(charge);
                finish(entry, request, result.ok_or(ErrorKind::StreamNotFound)?, cx)
            });
        });
        cx.jobs.push(&entry.account, job);
        Ok(None)
    }
}

/// A request that is answered in a later turn.
pub(crate) struct PendingRequest {
    account: String,
    message: Incoming,
    requester: RequesterInfo,
}

impl PendingRequest {
    pub(crate) fn new(request: &Request<'_>) -> PendingRequest {
        PendingRequest {
            account: request.account.to_owned(),
            message: request.message.detached(),
            requester: RequesterInfo::of(request.requester),
        }
    }

    pub(crate) fn account(&self) -> &str {
        &self.account
    }

    pub(crate) fn bytes(&self) -> usize {
        size(&self.message) + self.account.len() + self.requester.bytes()
    }

    pub(crate) fn request(&self) -> Request<'_> {
        // Parsing cannot fail, because the subject has been parsed before.
        let subject = std::str::from_utf8(&self.message.subject).unwrap_or_default();
        let call = Call::parse(subject).unwrap_or(Call::System);
        Request::new(&self.account, subject, call, &self.message, &self.requester)
    }

    /// Replies with an error, or with a body once the accompanying removal is durable.
    pub(crate) fn respond(
        &self,
        outcome: ApiResult<(impl Serialize, Option<SyncTarget>)>,
        cx: &mut ShardContext<'_>,
    ) {
        let request = self.request();
        let served =
            outcome.map(|(body, awaited)| Some(request.response(body).once_durable(awaited)));
        request.reply(served, None, cx);
    }

    /// Runs the rest of a handler as soon as the stream is not busy, and replies.
    pub(crate) fn resume(
        self,
        entry: Option<&mut StreamEntry>,
        cx: &mut ShardContext<'_>,
        rest: impl FnOnce(&mut StreamEntry, &Request<'_>, &mut ShardContext<'_>) -> HandlerResult
        + Send
        + 'static,
    ) {
        resume_first(entry, cx, move |mut entry, cx| {
            let request = self.request();
            let served = match &mut entry {
                Some(entry) => rest(entry, &request, cx),
                None => {
                    request.check_enabled(cx.accounts).and(Err(ErrorKind::StreamNotFound.into()))
                }
            };
            request.reply(served, entry, cx);
        });
    }
}

impl ShardContext<'_> {
    /// Counts a reply and publishes its audit advisory.
    pub fn record_response(&mut self, replied: &CompletedRequest<'_>) {
        self.accounts.count_response(replied.account, replied.is_error);
        if replied.is_error {
            self.accounts.count_refusal(replied.account, replied.response);
        }
        self.audit(replied);
    }

    /// Sends a cluster's reply after half a second, so that a better reply from another server can
    /// arrive first.
    pub fn reply_later(&mut self, reply: &Bytes, json: Vec<u8>) {
        self.replies.delay(self.settings.replies_in(""), reply, &json, self.now.steady);
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::durable_changes::bench;
    use crate::shard::tests::*;

    #[test]
    fn a_change_that_cannot_be_made_durable_is_answered_with_an_error() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = bench(&disk);
        let update = r#"{"name":"S","subjects":["s.*"],"description":"new"}"#;
        bench.publish_in("$G", "$JS.API.STREAM.UPDATE.S", "answer", "", update);
        disk.set_fault(disk.calls(), jetstream_disk::Fault::FailFromNow);
        bench.settle();
        let response = bench.got("answer").concat();
        assert!(response.contains(r#""error""#), "{response}");
    }

    #[test]
    fn replies_are_counted_and_published_as_audit_advisories() {
        let mut bench = Bench::new();
        bench.world.listeners.push("$JS.EVENT.ADVISORY.>".to_owned());
        bench.create("S", "");
        bench.api("STREAM.INFO.nope", "");
        assert_eq!(bench.engine.accounts().api_counts(), (2, 1));
        let told: Vec<&str> = bench.world.sent.iter().map(|(to, ..)| to.as_str()).collect();
        assert!(told.contains(&"$JS.EVENT.ADVISORY.STREAM.CREATED.S"));
        assert_eq!(told.iter().filter(|to| **to == "$JS.EVENT.ADVISORY.API").count(), 2);
        assert_eq!(bench.api("INFO", "")["api"]["total"], 2);
    }
}
