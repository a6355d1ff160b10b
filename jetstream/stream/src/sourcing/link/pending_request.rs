//! A link's request for a consumer, from the first transmission until the reply.

use crate::message::{OutboundMessage, StreamEffect, SubscriptionId};
use crate::sourcing::context::LinkContext;
use crate::sourcing::request::{self, Kind};
use bytes::Bytes;
use jetstream_api::config::{ConsumerConfig, StreamSource};
use jetstream_api::headers;
use jetstream_util::random::Random;
use jetstream_util::time::Instant;
use std::time::Duration;

/// How long the reply to a request for a consumer may take. The next attempt follows at once.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the reply to a request that resets an existing consumer may take.
const RESET_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which an unanswered request for a consumer is repeated. A request that is lost
/// in an election, or while the origin is unreachable, causes no error.
pub(in crate::sourcing) const REPEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The API level that a request requires of the origin's server. An older server refuses, and is
/// asked again with a lower level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Level {
    /// The server supports stream identities, which reveal a recreated origin.
    Identity,
    /// The server supports consumers for mirrors and sources.
    Sourcing,
    /// No API level is required.
    Any,
}

/// What a request asks the origin to do.
#[derive(Debug)]
pub(super) enum Action {
    /// Create a consumer with this configuration.
    Create(Box<ConsumerConfig>),
    /// Reset the provided consumer of this name to its ack floor.
    Reset(String),
}

/// A request whose reply has not arrived.
#[derive(Debug)]
pub(super) struct PendingRequest {
    action: Action,
    level: Level,
    responses: SubscriptionId,
    /// The subject of `responses`.
    reply: Bytes,
    until: Instant,
    /// The time between two repetitions. A reset is not repeated.
    interval: Duration,
    /// The deliver subjects that repetitions have replaced in `action`.
    replaced: Vec<String>,
}

impl PendingRequest {
    /// Subscribes to the reply. The caller must send [`PendingRequest::message`].
    pub(super) fn open(
        action: Action,
        level: Level,
        source: &StreamSource,
        cx: &mut LinkContext<'_>,
    ) -> Self {
        let (consumer, timeout) = match &action {
            Action::Create(config) => (&config.name, REPLY_TIMEOUT),
            Action::Reset(name) => (name, RESET_TIMEOUT),
        };
        let prefix = request::reply_prefix(source, consumer, cx.settings);
        // Each attempt has its own reply subject, so that a late reply to the previous attempt is
        // not mistaken for the reply to this attempt.
        let reply = Bytes::from(cx.random.inbox(&prefix));
        let responses = cx.subscriptions.next_id();
        cx.outbox.push(StreamEffect::Subscribe { id: responses, subject: reply.clone() });

        let until = cx.now.steady.saturating_add(timeout);
        let (interval, replaced) = (REPEAT_INTERVAL, Vec::new());
        PendingRequest { action, level, responses, reply, until, interval, replaced }
    }

    /// Returns the message for the origin. `identity` is the origin's identity, or empty if
    /// unknown.
    pub(super) fn message(
        &self,
        kind: Kind,
        source: &StreamSource,
        identity: &str,
    ) -> OutboundMessage {
        let (subject, payload) = match &self.action {
            Action::Create(config) => (
                request::create_subject(source, config),
                request::create_body(&source.name, config),
            ),
            Action::Reset(name) => (request::reset_subject(source, name), Bytes::new()),
        };

        let mut header = Vec::new();
        match self.level {
            Level::Identity => {
                headers::append(&mut header, headers::REQUIRED_API_LEVEL, "5");
                headers::append(&mut header, headers::STREAM_IDENTITY, identity);
            }
            Level::Sourcing => headers::append(&mut header, headers::REQUIRED_API_LEVEL, "4"),
            // The reply to a reset describes the origin only if the request has this field.
            Level::Any if self.is_reset() && kind == Kind::Mirror => {
                headers::append(&mut header, headers::STREAM_IDENTITY, "");
            }
            Level::Any => {}
        }
        let reply = self.reply.clone();
        OutboundMessage {
            reply,
            header: header.into(),
            payload,
            ..OutboundMessage::request(subject)
        }
    }

    /// Prepares a repetition. The reply subject stays, so that the reply of a slow origin still
    /// counts. The deliver subject changes, because each request may create a consumer.
    pub(super) fn renew(&mut self, kind: Kind, source: &StreamSource, random: &mut Random) {
        if let Action::Create(config) = &mut self.action {
            let subject = request::deliver_subject(kind, source, random);
            self.replaced.push(std::mem::replace(&mut config.deliver_subject, subject));
        }
    }

    /// Checks the deliver subject of the consumer in a reply, and replaces a subject that was never
    /// requested. Returns `false` if the link must wait for the reply to a later repetition.
    pub(super) fn accept_offer(&mut self, offered: &mut ConsumerConfig) -> bool {
        let Action::Create(latest) = &self.action else { return true };
        if offered.is_durable() && offered.deliver_subject != latest.deliver_subject {
            // The origin is slow, and a repeated request is about to change this consumer's deliver
            // subject.
            self.interval = self.interval.saturating_mul(2);
            return false;
        }

        // The origin may be in another account, and must not choose the subjects that this account
        // subscribes to.
        if !self.replaced.contains(&offered.deliver_subject) {
            offered.deliver_subject.clone_from(&latest.deliver_subject);
        }
        true
    }

    /// Returns the request for an older server, or `None` if there is no lower level.
    pub(super) fn into_fallback(self, random: &mut Random) -> Option<(Action, Level)> {
        match (self.level, self.action) {
            (Level::Identity, action @ Action::Create(_)) => Some((action, Level::Sourcing)),
            (Level::Identity, action @ Action::Reset(_)) => Some((action, Level::Any)),
            (Level::Sourcing, Action::Create(mut config)) => {
                config.sourcing = false;
                // A server without support for sourcing consumers cannot recreate a consumer under
                // the same name, so make the name unique.
                config.name.push('_');
                config.name.push_str(&request::unique_suffix(random));
                Some((Action::Create(config), Level::Any))
            }
            (Level::Sourcing, Action::Reset(_)) | (Level::Any, _) => None,
        }
    }

    pub(super) fn subscription(&self) -> SubscriptionId {
        self.responses
    }

    pub(super) fn level(&self) -> Level {
        self.level
    }

    pub(super) fn is_reset(&self) -> bool {
        matches!(self.action, Action::Reset(_))
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.until <= now
    }

    /// Returns when the request, which was last sent at `sent`, is repeated or expires.
    pub(super) fn deadline(&self, sent: Instant) -> Instant {
        match self.action {
            Action::Create(_) => sent.saturating_add(self.interval).min(self.until),
            Action::Reset(_) => self.until,
        }
    }
}
