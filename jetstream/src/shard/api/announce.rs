//! Replies to requests that a cluster's meta group has committed. A server that hosts the stream or
//! consumer sends the reply.
//!
//! Invariant: a success is sent only once the change survives a power loss.

use super::info::InfoOptions;
use super::request::ApiResult;
use super::request::{CompletedRequest, Requester};
use crate::shard::commit::pending_replies::{PendingReplies, PendingReply, SyncTarget};
use crate::shard::entry::source_consumers;
use crate::shard::{AssetId, Host, ShardContext, StreamEntry};
use bytes::Bytes;
use jetstream_api::error::ApiError;
use jetstream_api::responses::{EmptyBody, Response, Success};
use jetstream_api::subjects::{Call, StreamCall, is_cancel_move};
use jetstream_consumer::ConsumerInfo;
use jetstream_stream::Action;

/// Where to send the reply to a request.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTo<'a> {
    account: &'a str,
    reply: &'a str,
}

impl<'a> ReplyTo<'a> {
    /// The subject `reply` in an account.
    pub fn new(account: &'a str, reply: &'a str) -> ReplyTo<'a> {
        ReplyTo { account, reply }
    }

    /// Answers the request for a stream or consumer with its info, once the change is durable.
    /// `request` is the subject and the client of the request.
    pub fn announce(
        self,
        entry: &mut StreamEntry,
        id: AssetId,
        announcement: Announcement,
        request: (&str, &dyn Requester),
        cx: &mut ShardContext<'_>,
    ) {
        let error = id.consumer().and_then(|id| {
            entry.with_consumer(id, cx, |it, turn| it.consumer.reset_for_source(turn))?.err()
        });
        let is_error = error.is_some();

        let is_new = announcement == Announcement::Created;
        let (call, json, awaited) = match id {
            AssetId::Stream(_) => {
                let info = entry.stream_info(InfoOptions::announced(is_new), cx);
                if is_new && entry.stream.is_replicated() {
                    entry.change_stream(cx, |it, cx| it.stream.advise(Action::Create, cx.now.wall));
                }
                let call = match announcement {
                    Announcement::Updated if is_cancel_move(request.0) => StreamCall::CancelMove,
                    Announcement::Updated => StreamCall::Update,
                    _ => StreamCall::Create,
                };
                let call = Call::Stream { stream: "", call };
                (call, success(&call, info), SyncTarget::Stream)
            }
            AssetId::Consumer(id) if is_error => {
                let call = Call::ConsumerCreate { stream: "" };
                let refusal = Response { kind: call.response_type(), error, body: EmptyBody {} };
                (call, refusal.to_json(), SyncTarget::Consumer(id))
            }
            AssetId::Consumer(id) => {
                let Some(mut info) = entry.consumer_info(id, InfoOptions::REQUESTED, cx) else {
                    return;
                };
                // A replicated consumer has already begun to deliver. Clients expect the
                // `num_pending` from before the first delivery.
                let unsent = entry.consumers.get_mut(id).and_then(|it| it.unsent.as_mut());
                let first_info = unsent.and_then(|unsent| unsent.first_info.take());
                if is_new && let Some(first) = first_info {
                    info = ConsumerInfo {
                        cluster: info.cluster,
                        push_bound: info.push_bound,
                        ..*first
                    };
                }

                let call = Call::ConsumerCreate { stream: "" };
                let awaited =
                    if is_new { SyncTarget::Creation(id) } else { SyncTarget::Consumer(id) };
                (call, success(&call, info), awaited)
            }
        };

        let (subject, requester) = request;
        let account = entry.account.as_str();
        let replied = CompletedRequest {
            account,
            subject,
            request: b"",
            response: &json,
            is_error,
            requester,
        };
        cx.record_response(&replied);

        // The reply to a mirror or source identifies the origin stream, because different streams
        // can have had the same name.
        let is_sourcing =
            |id: &_| entry.consumers.get(*id).is_some_and(|c| c.consumer.config().sourcing);
        let sourcing = id.consumer().filter(is_sourcing);
        if is_new && let Some(id) = id.consumer() {
            source_consumers::tell_epoch(entry, id);
        }
        let header =
            sourcing.map(|id| source_consumers::tell_history(entry, id)).unwrap_or_default();
        entry.hold(awaited, self.respond(&call, json).with_header(header), cx);
    }

    /// Answers the request for a consumer of the stream `entry` with an error.
    pub fn refuse_consumer(
        self,
        entry: &StreamEntry,
        error: ApiError,
        (subject, requester): (&str, &dyn Requester),
        cx: &mut ShardContext<'_>,
    ) {
        let call = Call::ConsumerCreate { stream: "" };
        let kind = call.response_type();
        let json = Response { kind, error: Some(error), body: EmptyBody {} }.to_json();
        cx.record_response(&CompletedRequest {
            account: entry.account.as_str(),
            subject,
            request: b"",
            response: &json,
            is_error: true,
            requester,
        });
        cx.replies.hold(None, self.respond(&call, json), cx.out);
    }

    fn respond(self, call: &Call<'_>, json: Vec<u8>) -> PendingReply {
        let reply = Bytes::copy_from_slice(self.reply.as_bytes());
        PendingReply::new(call, self.account, reply, json)
    }
}

/// The outcome that the reply to a request for a stream or consumer reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announcement {
    /// The asset was created.
    Created,
    /// The asset already existed as requested.
    Exists,
    /// The asset was updated.
    Updated,
}

/// The reply to the deletion of a stream or consumer, which can be sent in a later turn than the
/// request.
pub(crate) struct RemovalReply {
    call: Call<'static>,
    /// The account and the reply subject, if this server replies.
    to: Option<(String, String)>,
}

impl RemovalReply {
    pub(crate) fn new(call: Call<'static>, to: Option<ReplyTo<'_>>) -> RemovalReply {
        RemovalReply { call, to: to.map(|to| (to.account.to_owned(), to.reply.to_owned())) }
    }

    /// Sends an error at once, and a success when the removal is durable.
    pub(crate) fn send(
        self,
        removed: ApiResult<Option<SyncTarget>>,
        replies: &mut PendingReplies,
        out: &mut dyn Host,
    ) {
        let Some((account, reply)) = self.to else { return };
        let error = removed.as_ref().err().cloned();
        let body = Success { success: removed.is_ok() };
        let json = Response { kind: self.call.response_type(), error, body }.to_json();
        let reply = ReplyTo::new(&account, &reply).respond(&self.call, json);
        replies.hold(removed.ok().flatten(), reply, out);
    }
}

fn success(call: &Call<'_>, body: impl serde::Serialize) -> Vec<u8> {
    Response { kind: call.response_type(), error: None, body }.to_json()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::NoRequester;
    use crate::shard::tests::Bench;

    #[test]
    fn a_stream_update_is_answered_only_after_the_stream_is_synced() {
        let mut bench = Bench::new();
        bench.create("S", "");
        let id = bench.engine.hosted("$G", "S").expect("it runs");
        bench.publish_in("$G", "S", "", "", "not synced");
        bench.engine.with_stream(id, bench.now, &mut bench.world, |entry, cx| {
            let request = ("$JS.API.STREAM.UPDATE.S", &NoRequester as &dyn Requester);
            ReplyTo::new("$G", "reply").announce(
                entry,
                id.into(),
                Announcement::Updated,
                request,
                cx,
            );
        });
        let replies =
            |bench: &Bench| bench.world.sent.iter().filter(|(to, ..)| to == "reply").count();
        assert_eq!(replies(&bench), 0);
        bench.settle();
        assert_eq!(replies(&bench), 1);
    }
}
