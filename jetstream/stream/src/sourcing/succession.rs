//! Replacing and deleting the consumers that a stream has on its origins.
//!
//! The name of a source's consumer depends on the stream's other sources
//! ([`source_hash`]), so an update can rename the consumer of an unchanged source.
//! Keeping the former name would not work: a Go server that takes over the stream would request the
//! new name, and the former durable would retain the origin's messages forever.
//!
//! Only the leader that applies the update knows the former name, so a restart during a rename
//! leaves the former durable behind. Guessing the name could delete the durable of another stream.
//!
//! Invariant: a durable is deleted only when the consumers that take over its backlog exist.
//!
//! [`source_hash`]: jetstream_api::stream::source_names::source_hash

use super::MAX_PER_TURN;
use super::context::LinkContext;
use super::link::{MAX_BACKOFF, REPEAT_INTERVAL};
use super::request::{self, CreateResponse};
use crate::message::{OutboundMessage, StreamEffect, SubscriptionId};
use crate::outbox::Outbox;
use bytes::Bytes;
use jetstream_api::config::StreamSource;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_util::time::Instant;
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum number of pending deletions that an update carries over from earlier updates. An
/// origin may never answer.
const MAX_CARRIED_OVER: usize = 64;

/// The name of a stream and its external API prefix.
pub(super) type OriginKey<'a> = (&'a str, Option<&'a str>);
/// The origin and the name of a consumer.
type ConsumerKey<'a> = (OriginKey<'a>, &'a str);

/// The consumers that no link uses any more, oldest first. Each is tracked until its origin
/// confirms the deletion.
#[derive(Debug, Default)]
pub(super) struct RetiredConsumers(Vec<RetiredConsumer>);

#[derive(Debug)]
struct RetiredConsumer {
    /// Only the origin's name and external prefixes are set.
    origin: StreamSource,
    name: String,
    /// When to ask for the deletion; `None` while a successor is missing.
    due: Option<Instant>,
    interval: Duration,
    /// The subscription for the reply to the last request.
    responses: Option<SubscriptionId>,
}

impl RetiredConsumers {
    /// Retires the consumer `name` of `source`. If the consumer has a successor, its deletion waits
    /// for [`RetiredConsumers::release`].
    pub(super) fn add(
        &mut self,
        source: &StreamSource,
        name: String,
        has_successor: bool,
        now: Instant,
    ) {
        let origin = StreamSource {
            name: source.name.clone(),
            external: source.external.clone(),
            ..StreamSource::default()
        };
        let due = if has_successor { None } else { Some(now) };
        let interval = REPEAT_INTERVAL;
        self.0.push(RetiredConsumer { origin, name, due, interval, responses: None });
    }

    /// Prepares for an update of the stream. Forgets the consumers that are `wanted` again, and the
    /// oldest consumers beyond [`MAX_CARRIED_OVER`].
    pub(super) fn carry_over(&mut self, wanted: &BTreeSet<ConsumerKey<'_>>, outbox: &mut Outbox) {
        let mut excess = self.0.len().saturating_sub(MAX_CARRIED_OVER);
        self.forget(outbox, |it| {
            let is_too_old = excess > 0;
            excess = excess.saturating_sub(1);
            is_too_old || wanted.contains(&(origin_of(&it.origin), it.name.as_str()))
        });
    }

    /// Begins to delete the consumers on all origins except those on which a successor is
    /// `awaited`.
    pub(super) fn release(&mut self, awaited: &BTreeSet<OriginKey<'_>>, cx: &mut LinkContext<'_>) {
        for retired in &mut self.0 {
            if retired.due.is_none() && !awaited.contains(&origin_of(&retired.origin)) {
                retired.due = Some(cx.now.steady);
            }
        }
        self.send_due_deletions(cx);
    }

    /// Sends a bounded number of the requests for deletion that are due.
    pub(super) fn send_due_deletions(&mut self, cx: &mut LinkContext<'_>) {
        let now = cx.now;
        let due = self.0.iter_mut().filter(|it| it.due.is_some_and(|at| at <= now.steady));
        for retired in due.take(MAX_PER_TURN) {
            retired.due = Some(now.steady.saturating_add(retired.interval));
            retired.interval = retired.interval.saturating_mul(2).min(MAX_BACKOFF);

            let id = cx.subscriptions.next_id();
            if let Some(id) = retired.responses.replace(id) {
                cx.outbox.push(StreamEffect::Unsubscribe { id });
            }
            let (origin, name) = (&retired.origin, retired.name.as_str());
            let prefix = request::reply_prefix(origin, name, cx.settings);
            let reply = Bytes::from(cx.random.inbox(&prefix));
            cx.outbox.push(StreamEffect::Subscribe { id, subject: reply.clone() });
            let deletion = OutboundMessage::request(request::delete_subject(origin, name));
            cx.send(OutboundMessage { reply, ..deletion });
        }
    }

    /// Handles a message on a subscription that belongs to no link. The message may confirm a
    /// deletion.
    pub(super) fn replied(&mut self, id: SubscriptionId, payload: &[u8], outbox: &mut Outbox) {
        let is_answered = |retired: &RetiredConsumer| retired.responses == Some(id);
        let is_absent = |error: ApiError| {
            error.is(ErrorKind::ConsumerNotFound) || error.is(ErrorKind::StreamNotFound)
        };
        if self.0.iter().any(is_answered)
            && CreateResponse::decode(payload).is_some_and(|it| it.error.is_none_or(is_absent))
        {
            self.forget(outbox, is_answered);
        }
    }

    /// Gives up all deletions.
    pub(super) fn clear(&mut self, outbox: &mut Outbox) {
        self.forget(outbox, |_| true);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the origin and the name of each consumer.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&StreamSource, &str)> {
        self.0.iter().map(|it| (&it.origin, it.name.as_str()))
    }

    pub(super) fn subscriptions(&self) -> impl Iterator<Item = SubscriptionId> {
        self.0.iter().filter_map(|it| it.responses)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.iter().filter_map(|it| it.due).min()
    }

    /// Panics if a consumer that waits for its successor is being deleted, or waits although no
    /// successor is `awaited` on its origin.
    pub(super) fn check_invariants(&self, awaited: &BTreeSet<OriginKey<'_>>) {
        for RetiredConsumer { origin, name, due, responses, .. } in &self.0 {
            if due.is_none() {
                assert!(responses.is_none(), "{name} is deleted before its successor exists");
                assert!(awaited.contains(&origin_of(origin)), "{name} is never deleted");
            }
        }
    }

    /// Forgets the consumers that `is_over` selects. `is_over` is called for the oldest first.
    fn forget(&mut self, outbox: &mut Outbox, mut is_over: impl FnMut(&RetiredConsumer) -> bool) {
        for id in self.0.extract_if(.., |it| is_over(it)).filter_map(|it| it.responses) {
            outbox.push(StreamEffect::Unsubscribe { id });
        }
    }
}

pub(super) fn origin_of(source: &StreamSource) -> OriginKey<'_> {
    (source.name.as_str(), source.external.as_ref().map(|it| it.api_prefix.as_str()))
}

pub(super) fn keys<'a>(consumers: &'a [(&StreamSource, String)]) -> BTreeSet<ConsumerKey<'a>> {
    consumers.iter().map(|(source, name)| (origin_of(source), name.as_str())).collect()
}
