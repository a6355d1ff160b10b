//! The rules for which messages the server's privileged receivers accept.
//!
//! Permissions apply only to the subjects on which clients and leafnodes publish. The server also
//! sends to subjects that users merely name, such as reply subjects, and imports rename subjects.
//! The subject of a message therefore does not show whose permissions were checked. Instead, every
//! message carries its [`Cause`] and its [`Via`], every subscription of the server is a
//! [`Receiver`], and [`Receiver::admits`] decides. SECURITY.md states the resulting guarantees.
//!
//! The rules are applied in two places. Each subscription checks the messages that it receives. A
//! link between servers transmits only whether a message is an answer or a copy, and not the full
//! cause, so the sender's server also checks on behalf of the receivers that it can recognise by
//! subject ([`Receiver::of_subject`]).

use crate::reserved::{AUTH_CALLOUT, is_api, is_command};

/// The prefixes of the reply subjects on which the servers of a cluster expect a [`Cause::Answer`]:
/// for relayed API requests, for their own requests, for barriers, and for leadership transfers.
const PEER_INBOXES: [&[u8]; 4] = [b"_R_.", b"$JSC.R.", b"$JSC.KNOWS.", b"$JSC.DRAIN."];

/// The reason why a message was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A client or leafnode has published the message, and its permissions allow the subject.
    Publish,
    /// The server responds on a subject that a requester has chosen. This includes the deliveries
    /// to a pull request, the statuses of consumers and the chunks of a backup.
    Answer,
    /// A push consumer delivers to its configured subject.
    Delivery,
    /// A stream republishes a message, or a consumer publishes a dead letter.
    Copy,
    /// The server reports an advisory, an event, a trace or a latency measurement.
    Event,
    /// The server makes a request of its own, or passes on a request that was admitted before.
    Request,
    /// The server talks to the other servers of its JetStream cluster.
    Peer,
    /// A route or gateway has passed the message on, and has not marked it as an answer or a copy.
    Relayed,
}

/// How a message has entered the receiver's account on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// The message was sent in this account.
    Own,
    /// A service import has carried the message, and has written its `Nats-Request-Info`.
    ServiceImport,
    /// A stream import has carried the message.
    StreamImport,
    /// The message is another account's response.
    Response,
}

/// A kind of subscription of the server itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receiver {
    /// The JetStream API.
    Api,
    /// Pull requests, direct gets, acknowledgements, flow control, and transfers of backups.
    Command,
    /// The subjects of a stream.
    Stream,
    /// The inbox of a mirror or source.
    Source,
    /// The inbox for the acknowledgements of dead letters.
    DeadLetter,
    /// The inbox of MQTT, an auth callout, the account resolver or the system account.
    Inbox,
    /// A service under `$SYS`, or a listener for the events of other servers.
    Service,
    /// A RAFT group, or another subject between the servers of a JetStream cluster.
    Peer,
    /// The requests that the shards of one server pass to each other.
    Shard,
}

impl Receiver {
    /// Returns whether the receiver accepts a message on `subject`.
    ///
    /// No arm has a wildcard, so that the compiler asks for a decision about each new variant.
    #[inline]
    pub fn admits(self, cause: Cause, via: Via, subject: &[u8]) -> bool {
        use Cause::{Answer, Copy, Delivery, Event, Peer, Publish, Relayed, Request};
        use Receiver as R;

        let admits_cause = match cause {
            // No stream may store auth callout requests, because any user who may create a stream
            // could then read the credentials in them.
            Publish | Request | Relayed => self != R::Stream || subject != AUTH_CALLOUT.as_bytes(),
            Answer => match self {
                // A stream accepts an answer only on an inbox subject, because a stream on such
                // subjects is meant to record responses.
                R::Stream => is_inbox(subject),
                // Accept answers only on the peers' inboxes. On any other subject, an answer could
                // be mistaken for a server's event or request.
                R::Peer => PEER_INBOXES.iter().any(|inbox| subject.starts_with(inbox)),
                R::Source | R::DeadLetter | R::Inbox => true,
                R::Api | R::Command | R::Service | R::Shard => false,
            },
            Delivery | Copy => match self {
                R::Stream | R::Source => true,
                R::Api
                | R::Command
                | R::DeadLetter
                | R::Inbox
                | R::Service
                | R::Peer
                | R::Shard => false,
            },
            Event => match self {
                // Peers accept events because the members of a cluster track the statistics and
                // shutdowns of all servers.
                R::Stream | R::Service | R::Peer => true,
                R::Api | R::Command | R::Source | R::DeadLetter | R::Inbox | R::Shard => false,
            },
            Peer => match self {
                R::Peer | R::Shard | R::Stream => true,
                R::Api | R::Command | R::Source | R::DeadLetter | R::Inbox | R::Service => false,
            },
        };
        admits_cause && self.admits_via(via)
    }

    /// Returns whether any message that has entered the account this way can be accepted.
    #[inline]
    pub fn admits_via(self, via: Via) -> bool {
        use Receiver as R;
        match via {
            Via::Own | Via::ServiceImport => true,
            Via::StreamImport => match self {
                // An import reaches command subjects only if it names them explicitly, as
                // `$JS.ACK.>` does.
                R::Command | R::Stream | R::Source | R::Inbox | R::Service => true,
                // The API needs the requester's identity, which only a service import provides.
                R::Api | R::DeadLetter | R::Peer | R::Shard => false,
            },
            Via::Response => match self {
                R::Command | R::Stream | R::Source | R::DeadLetter | R::Inbox | R::Peer => true,
                R::Api | R::Service | R::Shard => false,
            },
        }
    }

    /// Returns whether the receiver uses the original subject of a consumer's delivery, which
    /// differs from the deliver subject. The other receivers act on the subject that permissions
    /// and imports have checked, and get no deliveries.
    #[inline]
    pub fn reads_shown_subject(self) -> bool {
        use Receiver as R;
        match self {
            R::Stream | R::Source | R::Shard => true,
            R::Api | R::Command | R::DeadLetter | R::Inbox | R::Service | R::Peer => false,
        }
    }

    /// Returns the receiver that executes messages on `subject`, on whichever server it runs.
    #[inline]
    pub fn of_subject(subject: &[u8]) -> Option<Receiver> {
        if subject.first() != Some(&b'$') {
            None
        } else if is_api(subject) {
            Some(Receiver::Api)
        } else if is_command(subject) {
            Some(Receiver::Command)
        } else if subject.starts_with(b"$SYS.SERVER.") || subject.starts_with(b"$SYS.JSC.") {
            Some(Receiver::Peer)
        } else {
            subject.starts_with(b"$SYS.REQ.").then_some(Receiver::Service)
        }
    }
}

/// Returns whether the subject is an inbox of a client library, or of a service import.
#[inline]
pub fn is_inbox(subject: &[u8]) -> bool {
    subject.starts_with(b"_INBOX") || subject.starts_with(b"_R_.")
}

#[cfg(test)]
mod tests {
    use super::Cause::*;
    use super::*;

    #[test]
    fn each_internal_receiver_accepts_only_the_expected_message_causes_and_import_kinds() {
        let causes = [Publish, Answer, Delivery, Copy, Event, Request, Peer, Relayed];
        let ways = [Via::Own, Via::ServiceImport, Via::StreamImport, Via::Response];
        let mark = |is_admitted| if is_admitted { "y" } else { "-" };
        for (receiver, by_cause, by_via) in [
            (Receiver::Api, "y----y-y", "yy--"),
            (Receiver::Command, "y----y-y", "yyyy"),
            (Receiver::Stream, "y-yyyyyy", "yyyy"),
            (Receiver::Source, "yyyy-y-y", "yyyy"),
            (Receiver::DeadLetter, "yy---y-y", "yy-y"),
            (Receiver::Inbox, "yy---y-y", "yyyy"),
            (Receiver::Service, "y---yy-y", "yyy-"),
            (Receiver::Peer, "y---yyyy", "yy-y"),
            (Receiver::Shard, "y----yyy", "yy--"),
        ] {
            let admits = |cause, via| mark(receiver.admits(cause, via, b"a"));
            assert_eq!(causes.map(|it| admits(it, Via::Own)).concat(), by_cause, "{receiver:?}");
            assert_eq!(ways.map(|it| admits(Publish, it)).concat(), by_via, "{receiver:?}");
        }
        assert!(Receiver::Stream.admits(Answer, Via::Own, b"_INBOX.a"));
        assert!(Receiver::Peer.admits(Answer, Via::Own, b"$JSC.R.a"));
    }

    #[test]
    fn no_stream_stores_the_request_of_an_auth_callout() {
        for cause in [Publish, Request, Relayed] {
            assert!(!Receiver::Stream.admits(cause, Via::Own, AUTH_CALLOUT.as_bytes()));
            assert!(Receiver::Service.admits(cause, Via::Own, AUTH_CALLOUT.as_bytes()));
        }
    }
}
