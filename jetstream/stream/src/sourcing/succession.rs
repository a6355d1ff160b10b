//! Replacing and deleting the consumers that a stream has on its origins.
//!
//! The name of a source's consumer depends on the stream's other sources
//! ([`source_names::source_hash`]), so an update can rename the consumer of an unchanged source.
//! Keeping the former name would not work: a Go server that takes over the stream would request the
//! new name, and the former durable would retain the origin's messages forever.
//!
//! Only the leader that applies the update knows the former name, so a restart during a rename
//! leaves the former durable behind. Guessing the name could delete the durable of another stream.
//!
//! Invariant: a durable is deleted only when the consumers that take over its backlog exist.

use super::MAX_PER_TURN;
use super::link::{Link, MAX_BACKOFF, Phase, REPEAT_INTERVAL};
use super::request::{self, CreateResponse};
use crate::Stream;
use crate::message::{Outbound, StreamEffect, SubscriptionId};
use bytes::Bytes;
use jetstream_api::config::{StreamConfig, StreamSource};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::source_names;
use jetstream_util::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum number of pending deletions that an update carries over from earlier updates. An
/// origin may never answer.
const MAX_CARRIED_OVER: usize = 64;

/// A consumer that no link uses any more. It is tracked until its origin confirms the deletion.
#[derive(Debug)]
pub(super) struct Retired {
    /// Only the name and the prefixes.
    pub(super) origin: StreamSource,
    pub(super) name: String,
    /// When to ask for the deletion; `None` while a successor is missing.
    pub(super) due: Option<Timestamp>,
    interval: Duration,
    /// The subscription for the reply to the last request.
    responses: Option<SubscriptionId>,
}

impl Retired {
    fn new(source: &StreamSource, name: String, due: Option<Timestamp>) -> Retired {
        let origin = StreamSource {
            name: source.name.clone(),
            external: source.external.clone(),
            ..StreamSource::default()
        };
        Retired { origin, name, due, interval: REPEAT_INTERVAL, responses: None }
    }

    fn key(&self) -> (OriginKey<'_>, &str) {
        (origin_of(&self.origin), self.name.as_str())
    }
}

/// The name of a stream and its external API prefix.
type OriginKey<'a> = (&'a str, Option<&'a str>);

fn origin_of(source: &StreamSource) -> OriginKey<'_> {
    (source.name.as_str(), source.external.as_ref().map(|it| it.api_prefix.as_str()))
}

fn keys(consumers: &[(StreamSource, String)]) -> BTreeSet<(OriginKey<'_>, &str)> {
    consumers.iter().map(|(source, name)| (origin_of(source), name.as_str())).collect()
}

fn lacks_consumer(link: &Link) -> bool {
    !link.has_consumer && link.source.consumer.is_none()
}

impl Stream {
    /// Retires the consumers that exist only in the configuration `old`, and requests their
    /// successors. The links already match the new configuration, and `added` lists the new links.
    pub(super) fn replace_consumers(
        &mut self,
        old: &StreamConfig,
        added: &[usize],
        now: Timestamp,
    ) {
        let before = self.own_consumers(old);
        let after = self.own_consumers(&self.config);
        let wanted = keys(&after);

        let mut excess = self.sourcing.retired.len().saturating_sub(MAX_CARRIED_OVER);
        self.forget_retired(|it| {
            let is_too_old = excess > 0;
            excess = excess.saturating_sub(1);
            is_too_old || wanted.contains(&it.key())
        });

        for (source, name) in &before {
            if wanted.contains(&(origin_of(source), name.as_str())) {
                continue;
            }
            let index_name = source_names::index_name(source);
            let links = &self.sourcing.links;
            let renamed = links.iter().position(|link| link.index_name == index_name);
            // A new source with the same origin may be this source with different filters.
            let mut new = added.iter().filter_map(|number| links.get(*number));
            let has_successor =
                renamed.is_some() || new.any(|link| origin_of(&link.source) == origin_of(source));

            let due = (!has_successor).then_some(now);
            self.sourcing.retired.push(Retired::new(source, name.clone(), due));
            if let Some(number) = renamed {
                self.ask_for_successor(number, now);
            }
        }
        self.release_retired(now);
    }

    /// Makes a link request its consumer under the new name.
    fn ask_for_successor(&mut self, number: usize, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        if matches!(link.phase, Phase::Receiving { is_durable: false, .. }) {
            // A direct consumer is never requested by name again, so its name does not matter.
            return;
        }

        // The successor must not start by time, which might leave out a part of the backlog.
        link.is_position_lost &= link.taken == 0 && link.ack_floor.is_none();
        link.has_consumer = false;
        self.retry(number, now);
    }

    /// Records that a link has its consumer, which is a durable if it has an `ack_floor`.
    pub(super) fn consumer_confirmed(
        &mut self,
        number: usize,
        ack_floor: Option<u64>,
        now: Timestamp,
    ) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let is_first = lacks_consumer(link);
        link.ack_floor = ack_floor;
        link.has_consumer = true;
        if is_first {
            self.release_retired(now);
        }
    }

    /// Begins to delete the retired consumers of each origin on which every link has its new
    /// consumer.
    fn release_retired(&mut self, now: Timestamp) {
        if self.sourcing.retired.is_empty() {
            return;
        }

        let lacking = self.sourcing.links.iter().filter(|link| lacks_consumer(link));
        let awaited: BTreeSet<_> = lacking.map(|link| origin_of(&link.source)).collect();
        for retired in &mut self.sourcing.retired {
            if retired.due.is_none() && !awaited.contains(&origin_of(&retired.origin)) {
                retired.due = Some(now);
            }
        }
        self.delete_retired(now);
    }

    /// Sends a bounded number of the requests for deletion that are due.
    pub(super) fn delete_retired(&mut self, now: Timestamp) {
        let mut all = std::mem::take(&mut self.sourcing.retired);
        let due = all.iter_mut().filter(|it| it.due.is_some_and(|at| at <= now));
        for retired in due.take(MAX_PER_TURN) {
            retired.due = Some(now.saturating_add(retired.interval));
            retired.interval = retired.interval.saturating_mul(2).min(MAX_BACKOFF);

            let id = self.sourcing.subscription();
            if let Some(id) = retired.responses.replace(id) {
                self.outbox.push(StreamEffect::Unsubscribe { id });
            }
            let (origin, name) = (&retired.origin, retired.name.as_str());
            let prefix = request::reply_prefix_for(origin, Some(name), &self.context);
            let reply = Bytes::from(self.random.inbox(&prefix));
            self.outbox.push(StreamEffect::Subscribe { id, subject: reply.clone() });
            let deletion = Outbound::request(request::delete_subject(origin, name));
            self.send_now(Outbound { reply, ..deletion });
        }
        self.sourcing.retired = all;
    }

    /// Handles a message on a subscription that belongs to no link. The message may confirm a
    /// deletion.
    pub(super) fn deletion_replied(&mut self, id: SubscriptionId, payload: &[u8]) {
        let is_its = |retired: &Retired| retired.responses == Some(id);
        let is_absent = |error: ApiError| {
            error.is(ErrorKind::ConsumerNotFound) || error.is(ErrorKind::StreamNotFound)
        };
        if self.sourcing.retired.iter().any(is_its)
            && CreateResponse::decode(payload).is_some_and(|it| it.error.is_none_or(is_absent))
        {
            self.forget_retired(is_its);
        }
    }

    /// Forgets the deletions that `is_over` selects. `is_over` is called for the oldest first.
    pub(super) fn forget_retired(&mut self, mut is_over: impl FnMut(&Retired) -> bool) {
        let ended = self.sourcing.retired.extract_if(.., |it| is_over(it));
        for id in ended.filter_map(|it| it.responses) {
            self.outbox.push(StreamEffect::Unsubscribe { id });
        }
    }
}
