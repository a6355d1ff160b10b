//! Acknowledgements and pull requests that wait for a consumer's next leader.
//!
//! The next leader gets a waiting message unchanged, unless the message is a pull request with an
//! [owner](jetstream_api::consumer::pull_owner::PullOwner). Only the owner repeats such a request,
//! so the owner is told with `409 Leadership Change` when there is a leader again.

use bytes::Bytes;
use jetstream_api::admission::Cause;
use jetstream_api::consumer::pull_request::PullRequest;
use jetstream_api::consumer::pull_status::status_with_counts;
use jetstream_api::consumer::pull_tag::{PullTag, tagged};
use jetstream_api::consumer::subjects::NEXT_PREFIX;
use jetstream_api::message::{Incoming, Outgoing};
use std::time::Duration;

const LEADERSHIP_CHANGE: &str = "NATS/1.0 409 Leadership Change\r\n\r\n";
pub(super) const CONSUMER_DELETED: &str = "NATS/1.0 409 Consumer Deleted\r\n\r\n";
/// The header block of the status for a request that no subscriber has received.
pub const NO_RESPONDERS: &str = "NATS/1.0 503\r\n\r\n";

/// The information that is needed to end the pull requests with one reply subject after their
/// leader is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenPull {
    /// The reply subject.
    pub reply: Bytes,
    /// The tag of the latest request, if the requests have an owner.
    pub tag: Option<PullTag>,
    /// The numbers of messages and bytes that the requests still want. Only requests with
    /// heartbeats count; `None` if there is no such request.
    pub left: Option<(i64, i64)>,
}

impl OpenPull {
    /// Creates a pull request for which only the reply subject is known.
    pub fn to(reply: Bytes) -> OpenPull {
        OpenPull { reply, tag: None, left: None }
    }

    /// Adds up the requests that share a reply subject.
    pub fn merge(mut all: Vec<OpenPull>) -> Vec<OpenPull> {
        all.sort_unstable_by(|a, b| a.reply.cmp(&b.reply).then(b.tag.cmp(&a.tag)));
        all.dedup_by(|next, first| {
            let is_same = next.reply == first.reply;
            if is_same && let Some((messages, bytes)) = next.left {
                let sum = first.left.get_or_insert_default();
                *sum = (sum.0.saturating_add(messages), sum.1.saturating_add(bytes));
            }
            is_same
        });
        all
    }
}

/// A pull request or an acknowledgement that no leader has served.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnservedRequest {
    reply: Bytes,
    content: Content,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Content {
    Acknowledgement(Message),
    /// A pull request without an owner. A malformed request has the default values.
    Pull(Message, PullRequest),
    OwnedPull(PullTag, PullRequest),
    /// A pull request that a former leader had accepted, with the status that ends the request.
    Interrupted {
        status: String,
        is_awaited: bool,
    },
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Message {
    subject: Bytes,
    header: Bytes,
    payload: Bytes,
}

/// The reason why an [`UnservedRequest`] reaches no leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// No leader has been elected.
    NoLeader,
    /// The consumer's only server is down or out of reach.
    ServerDown,
    /// The request cannot wait, because too many requests are waiting or the consumer is unknown.
    Unavailable,
    /// The consumer no longer exists.
    Deleted,
}

impl UnservedRequest {
    /// Copies a client's message, which may be part of a much larger buffer.
    pub fn of(message: &Incoming) -> UnservedRequest {
        let copy = || Message {
            subject: Bytes::copy_from_slice(&message.subject),
            header: Bytes::copy_from_slice(&message.header),
            payload: Bytes::copy_from_slice(&message.payload),
        };
        let content = if message.subject.starts_with(NEXT_PREFIX.as_bytes()) {
            // The leader refuses a malformed request.
            let parsed = PullRequest::parse(&message.payload).unwrap_or_default();
            let request = PullRequest { priority: None, ..parsed };
            match PullTag::of(&message.header) {
                Some(tag) => Content::OwnedPull(tag, request),
                None => Content::Pull(copy(), request),
            }
        } else {
            Content::Acknowledgement(copy())
        };
        UnservedRequest { reply: Bytes::copy_from_slice(&message.reply), content }
    }

    /// A former leader's pull request, which must be repeated. `pin_fields` are header lines that
    /// the request's owner passes to the next leader.
    pub fn interrupted_pull(request: OpenPull, pin_fields: &str) -> UnservedRequest {
        let mut status = leadership_change(request.left, request.tag);
        if request.tag.is_some() {
            status.insert_str(status.len() - "\r\n".len(), pin_fields);
        }
        let is_awaited = request.tag.is_some() && request.left.is_some();
        UnservedRequest {
            reply: request.reply,
            content: Content::Interrupted { status, is_awaited },
        }
    }

    /// Returns the approximate memory size of the request, in bytes.
    pub fn size(&self) -> usize {
        let content = match &self.content {
            Content::Acknowledgement(message) | Content::Pull(message, _) => {
                message.subject.len() + message.header.len() + message.payload.len()
            }
            Content::OwnedPull(..) => 0,
            Content::Interrupted { status, .. } => status.len(),
        };
        size_of::<UnservedRequest>() + self.reply.len() + content
    }

    /// Returns how long the client waits, if the request has an expiry.
    pub fn expires(&self) -> Option<Duration> {
        let (Content::Pull(_, request) | Content::OwnedPull(_, request)) = &self.content else {
            return None;
        };
        Some(Duration::from_nanos(request.expires?.max(0).unsigned_abs()))
    }

    /// Returns the reply subject of an interrupted request that has an owner and heartbeats. Its
    /// client may be reconnecting, and may still rely on the request afterwards.
    pub fn awaited_reply(&self) -> Option<&[u8]> {
        matches!(self.content, Content::Interrupted { is_awaited: true, .. })
            .then_some(&self.reply[..])
    }

    /// Whether the request should wait for the end of a failure.
    pub fn waits_through(&self, failure: Failure) -> bool {
        match (failure, &self.content) {
            (Failure::NoLeader, _) => true,
            // Keep the request waiting. If it failed with "no responders", a client that pulls
            // continuously would not pull again until it had missed heartbeats.
            (Failure::ServerDown, Content::OwnedPull(_, request)) => !request.heartbeat.is_zero(),
            (Failure::ServerDown | Failure::Unavailable | Failure::Deleted, _) => false,
        }
    }

    /// Sends the request to the consumer's new leader, or sends a status that makes the owner or
    /// the client repeat the request.
    pub fn forward(self, send: impl FnOnce(Outgoing<'_>)) {
        match &self.content {
            Content::Acknowledgement(message) | Content::Pull(message, _) => {
                let plain = Outgoing::new(Cause::Request, &message.subject, &message.payload);
                send(Outgoing { reply: &self.reply, header: &message.header, ..plain });
            }
            Content::OwnedPull(tag, request) => {
                let has_heartbeats = !request.heartbeat.is_zero();
                let left = has_heartbeats.then_some((request.batch, request.max_bytes.max(0)));
                self.send_status(&leadership_change(left, Some(*tag)), send);
            }
            Content::Interrupted { status, .. } => self.send_status(status, send),
        }
    }

    /// Sends the status that ends a pull request after it has `waited`.
    pub fn fail(self, failure: Failure, waited: Duration, send: impl FnOnce(Outgoing<'_>)) {
        let expires = self.expires();
        let status = match &self.content {
            // No status is sent, because a client may mistake any reply to an acknowledgement for
            // the confirmation.
            Content::Acknowledgement(_) => return,
            _ if failure == Failure::Deleted => CONSUMER_DELETED.to_owned(),
            Content::Interrupted { .. } => return self.forward(send),
            // The owner repeats the request until the request expires.
            Content::OwnedPull(..) if self.waits_through(failure) && expires.is_some() => {
                return self.forward(send);
            }
            Content::OwnedPull(tag, _) => tagged(NO_RESPONDERS.to_owned(), Some(*tag)),
            Content::Pull(_, request) if expires.is_some_and(|expires| expires <= waited) => {
                status_with_counts("408 Request Timeout", request.batch, request.max_bytes.max(0))
            }
            Content::Pull(..) => NO_RESPONDERS.to_owned(),
        };
        self.send_status(&status, send);
    }

    fn send_status(&self, status: &str, send: impl FnOnce(Outgoing<'_>)) {
        if !self.reply.is_empty() {
            send(Outgoing { header: status.as_bytes(), ..Outgoing::answer(&self.reply, b"") });
        }
    }
}

/// Returns the status for an interrupted request. The status reaches the client if the request has
/// no owner, or has outlived the owner's connection. Some libraries pull again only if the status
/// has the remaining counts from `left`.
fn leadership_change(left: Option<(i64, i64)>, tag: Option<PullTag>) -> String {
    let status = match left {
        Some((messages, bytes)) => status_with_counts("409 Leadership Change", messages, bytes),
        None => LEADERSHIP_CHANGE.to_owned(),
    };
    tagged(status, tag)
}
