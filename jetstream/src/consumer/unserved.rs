//! Pull requests and acknowledgements that wait for a consumer's next leader.

use super::pull::{counts, interruption};
use super::pull_request::PullRequest;
use super::subjects::{NEXT_PREFIX, next_subscription};
use crate::admission::Cause;
use crate::headers;
use crate::shard::{Incoming, Outgoing};
use bytes::Bytes;
use std::time::Duration;

/// The header of [`Unserved::lost_pull`].
pub(super) const LOST_PULL: &str = "Nats-Lost-Pull";
const LEADERSHIP_CHANGE: &str = "NATS/1.0 409 Leadership Change\r\n\r\n";
const CONSUMER_DELETED: &str = "NATS/1.0 409 Consumer Deleted\r\n\r\n";
const NO_RESPONDERS: &str = "NATS/1.0 503\r\n\r\n";

/// What is left of pull requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// The messages that the client still expects.
    pub messages: i64,
    /// The bytes that it still expects; 0 if it has set no limit.
    pub bytes: i64,
}

impl Wanted {
    /// What the body of a pull request asks for, if it is valid and has heartbeats.
    pub fn of_counted_pull(body: &[u8]) -> Option<Wanted> {
        let request = PullRequest::parse(body).ok()?;
        (!request.heartbeat.is_zero()).then(|| request.wanted())
    }

    /// Adds what is left of another request.
    pub fn include(&mut self, more: Wanted) {
        self.messages = self.messages.saturating_add(more.messages);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }

    /// The header that ends the requests because their server stops.
    pub fn shutdown_status(self) -> String {
        counts("409 Server Shutdown", self.messages, self.bytes)
    }
}

/// What it takes to end the pull requests with one reply subject after their leader is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenPull {
    /// The reply subject.
    pub reply: Bytes,
    /// Known for requests with heartbeats, whose clients keep the same count.
    pub wanted: Option<Wanted>,
}

impl OpenPull {
    /// A pull request of which only the reply subject is known.
    pub fn to(reply: Bytes) -> OpenPull {
        OpenPull { reply, wanted: None }
    }

    /// Adds up the requests that share a reply subject.
    pub(crate) fn merge(mut all: Vec<OpenPull>) -> Vec<OpenPull> {
        all.sort_unstable_by(|a, b| a.reply.cmp(&b.reply));
        all.dedup_by(|next, first| {
            let is_same = next.reply == first.reply;
            if is_same && let Some(more) = next.wanted {
                first.wanted.get_or_insert_default().include(more);
            }
            is_same
        });
        all
    }
}

/// Which waiting pull requests move to a consumer's next leader without a word to their clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MovingPulls {
    /// Every request moves.
    All,
    /// Requests with heartbeats stay, because their clients must be told of the change.
    WithoutHeartbeats,
}

/// A pull request or an acknowledgement that no leader has served.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unserved {
    subject: Bytes,
    reply: Bytes,
    header: Bytes,
    body: Body,
    /// A leader had accepted it. Its client must ask again, which "no responders" does not make it.
    was_accepted: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Body {
    Pull(PullRequest),
    /// A pull request that cannot be repeated for its client.
    Interrupted(Option<Wanted>),
    /// An acknowledgement, or a pull request that the leader will refuse as malformed.
    Verbatim(Bytes),
}

/// Why an [`Unserved`] request reaches no leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// None was elected in time.
    NoLeader,
    /// The request cannot wait: too many do, or the consumer is unknown or its only server down.
    Unavailable,
    /// The consumer no longer exists.
    Deleted,
}

impl Unserved {
    /// Copies a client's message, which may be part of a much larger buffer.
    pub fn of(message: &Incoming) -> Unserved {
        let is_pull = message.subject.starts_with(NEXT_PREFIX.as_bytes());
        let body = match is_pull.then(|| PullRequest::parse(&message.payload)) {
            Some(Ok(request)) if headers::has_value(&message.header, LOST_PULL) => {
                Body::Interrupted(Some(request.wanted()))
            }
            Some(Ok(request)) => Body::Pull(request),
            Some(Err(_)) | None => Body::Verbatim(Bytes::copy_from_slice(&message.payload)),
        };
        Unserved {
            subject: Bytes::copy_from_slice(&message.subject),
            reply: Bytes::copy_from_slice(&message.reply),
            header: Bytes::copy_from_slice(&message.header),
            body,
            was_accepted: false,
        }
    }

    /// What a leader that hands over has not served of a pull request.
    pub(super) fn rest_of_pull(
        subject: Bytes,
        reply: Bytes,
        header: Bytes,
        rest: PullRequest,
    ) -> Unserved {
        Unserved {
            subject,
            header,
            body: Body::Pull(rest),
            ..Unserved::interrupted_pull(OpenPull::to(reply))
        }
    }

    /// A former leader's pull request, whose client must ask again.
    pub fn interrupted_pull(OpenPull { reply, wanted }: OpenPull) -> Unserved {
        Unserved {
            subject: Bytes::new(),
            reply,
            header: Bytes::new(),
            body: Body::Interrupted(wanted),
            was_accepted: true,
        }
    }

    /// Tells a consumer's leader of a lost pull request, which it ends unless the client has pulled
    /// again. A Go server would take it for a new request.
    pub fn lost_pull(stream: &str, consumer: &str, reply: Bytes, wanted: Wanted) -> Unserved {
        let mut header = Vec::new();
        headers::append(&mut header, LOST_PULL, "1");
        let request = PullRequest {
            batch: wanted.messages,
            max_bytes: wanted.bytes,
            priority: Some(Box::default()),
            ..PullRequest::default()
        };
        let subject = Bytes::from(next_subscription(stream, consumer));
        Unserved::rest_of_pull(subject, reply, header.into(), request)
    }

    /// About the bytes of memory that the request takes.
    pub fn size(&self) -> usize {
        let body = match &self.body {
            Body::Pull(PullRequest { priority: Some(it), .. }) => it.group.len() + it.id.len(),
            Body::Pull(_) | Body::Interrupted(_) => 0,
            Body::Verbatim(payload) => payload.len(),
        };
        size_of::<Unserved>() + self.subject.len() + self.reply.len() + self.header.len() + body
    }

    /// How long the client waits, if it has said so.
    pub fn expires(&self) -> Option<Duration> {
        let Body::Pull(request) = &self.body else { return None };
        Some(Duration::from_nanos(request.expires?.max(0).unsigned_abs()))
    }

    /// Sends the request to the consumer's new leader, less the time that it has `waited`. The
    /// client of an interrupted one is told to ask again.
    pub fn forward(self, waited: Duration, mut send: impl FnMut(Outgoing<'_>)) {
        let payload = match self.body {
            Body::Interrupted(_) => return self.fail(Failure::NoLeader, waited, send),
            Body::Verbatim(payload) => payload,
            Body::Pull(mut request) => {
                let waited = i64::try_from(waited.as_nanos()).unwrap_or(i64::MAX);
                request.expires = request.expires.map(|it| it.saturating_sub(waited).max(1));
                request.encode().into()
            }
        };
        let plain = Outgoing::new(Cause::Request, &self.subject, &payload);
        send(Outgoing { reply: &self.reply, header: &self.header, ..plain });
    }

    /// Sends the status that ends the request after it has `waited`, if its client expects a reply.
    pub fn fail(self, failure: Failure, waited: Duration, mut send: impl FnMut(Outgoing<'_>)) {
        if self.reply.is_empty() {
            return;
        }

        let mut send_status = |header: &str| {
            send(Outgoing { header: header.as_bytes(), ..Outgoing::answer(&self.reply, b"") });
        };
        let has_expired = self.expires().is_some_and(|expires| expires <= waited);
        let header = match (&self.body, failure) {
            // A client may take any reply to an acknowledgement for its confirmation.
            (Body::Verbatim(_), _) => return,
            (_, Failure::Deleted) => CONSUMER_DELETED.to_owned(),
            (_, Failure::Unavailable) if !self.was_accepted => NO_RESPONDERS.to_owned(),
            (Body::Pull(request), _) if has_expired => {
                counts("408 Request Timeout", request.batch, request.max_bytes.max(0))
            }
            _ => match self.wanted() {
                Some(wanted) => {
                    let [first, second] = interruption(wanted);
                    send_status(&first);
                    second
                }
                None => LEADERSHIP_CHANGE.to_owned(),
            },
        };
        send_status(&header);
    }

    /// Whether this is a pull request that [`Unserved::forward`] sends to the leader.
    pub fn is_pull(&self) -> bool {
        matches!(self.body, Body::Pull(_))
    }

    /// Whether a leader had accepted the request, so that it never ends with "no responders".
    pub fn was_accepted(&self) -> bool {
        self.was_accepted
    }

    /// The reply subject and the counts, if this is a pull request with heartbeats.
    pub fn counted_pull(&self) -> Option<(&[u8], Wanted)> {
        self.wanted().filter(|_| !self.reply.is_empty()).map(|wanted| (&self.reply[..], wanted))
    }

    /// See [`OpenPull::wanted`].
    fn wanted(&self) -> Option<Wanted> {
        match &self.body {
            Body::Pull(request) if !request.heartbeat.is_zero() => Some(request.wanted()),
            Body::Interrupted(wanted) => *wanted,
            Body::Pull(_) | Body::Verbatim(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client gives a consumer up for good when its request is refused as malformed.
    #[test]
    fn a_forwarded_pull_stays_valid_however_little_time_it_has_left() {
        let pull = Unserved::of(&Incoming {
            subject: "$JS.API.CONSUMER.MSG.NEXT.S.c".into(),
            payload: r#"{"expires":1000000000,"idle_heartbeat":400000000}"#.into(),
            ..Incoming::default()
        });
        for (waited, expires, heartbeat) in
            [(100, 900_000_000, 400), (600, 400_000_000, 200), (990, 10_000_000, 0), (1_000, 1, 0)]
        {
            let mut body = Vec::new();
            pull.clone().forward(Duration::from_millis(waited), |it| body = it.payload.to_vec());
            let request = PullRequest::parse(&body).expect("a valid request");
            assert_eq!(
                (request.expires, request.heartbeat.as_millis()),
                (Some(expires), heartbeat)
            );
        }
    }
}
