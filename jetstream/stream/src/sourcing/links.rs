//! The links of one stream, and the consumers that former links have left on their origins.
//!
//! Invariant: a stream has either one mirror link or only source links.

use super::MAX_PER_TURN;
use super::context::LinkContext;
use super::link::{ConsumerOffer, Link, Task};
use super::origin_gets::MirrorCondition;
use super::recovery::recover_positions;
use super::request::{self, Kind};
use super::subscriptions::Subscriptions;
use super::succession::{self, OriginKey, RetiredConsumers, origin_of};
use crate::StreamContext;
use crate::message::{InboundMessage, OutboundMessage, StreamEffect, SubscriptionId};
use crate::outbox::Outbox;
use jetstream_api::config::{StreamConfig, StreamSource};
use jetstream_api::stream::source_names;
use jetstream_util::time::{Instant, Now};
use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

/// The links of a stream. A link's number is its index, and stays valid until the next call of
/// [`Links::start`], [`Links::stop`] or [`Links::update`].
#[derive(Debug, Default)]
pub(super) struct Links {
    /// One link for a mirror, or one for each source in the order of the configuration.
    links: Vec<Link>,
    retired: RetiredConsumers,
}

impl Links {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.links.iter()
    }

    pub(super) fn mirror(&self) -> Option<&Link> {
        self.iter().find(|link| link.kind() == Kind::Mirror)
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = &Link> {
        self.iter().filter(|link| link.kind() == Kind::Source)
    }

    /// Replaces all links with those of the configuration, and schedules their first attempts.
    pub(super) fn start(&mut self, cx: &mut LinkContext<'_>) {
        self.stop(cx.outbox);
        let began_empty = cx.last_sequence.get() < cx.config.first_seq.max(1);
        let origins = request::origins(cx.config);
        self.links = origins.map(|(kind, source)| Link::new(kind, source, began_empty)).collect();
        let all: Vec<usize> = (0..self.links.len()).collect();
        self.begin(&all, cx);

        // A new leader or a restarted server cannot tell why the mirror has stopped, and may be
        // unable to ask the origin.
        if (cx.origin_gets.is_stopped() || cx.epochs.record().is_stopped)
            && let Some(link) = self.links.first_mut()
        {
            link.doubt_mirror(cx);
        }
    }

    /// Ends all links, and forgets the retired consumers.
    pub(super) fn stop(&mut self, outbox: &mut Outbox) {
        for mut link in self.links.drain(..) {
            link.stop(outbox);
        }
        self.retired.clear(outbox);
    }

    /// Adapts the links to a changed configuration: sources may be added or removed, and a mirror
    /// may be promoted to an ordinary stream.
    pub(super) fn update(&mut self, old: &StreamConfig, cx: &mut LinkContext<'_>) {
        let config = cx.config;
        // A stopped mirror compares itself with its origin again, without its backoff.
        if config.starts_over()
            && !old.starts_over()
            && let Some(link) = self.links.first_mut()
            && link.has_diverged()
        {
            link.retry_without_backoff(cx);
        }

        if config.mirror.is_some() || (old.mirror.is_none() && old.sources == config.sources) {
            return;
        }

        let mut existing = std::mem::take(&mut self.links);
        let mut added = Vec::new();
        for (number, source) in config.sources.iter().enumerate() {
            let index_name = source_names::index_name(source);
            let link = match existing.iter().position(|link| link.can_serve(source, &index_name)) {
                Some(position) => existing.swap_remove(position).with_start_of(source),
                None => {
                    added.push(number);
                    Link::new(Kind::Source, source, false)
                }
            };
            self.links.push(link);
        }
        for mut link in existing {
            link.stop(cx.outbox);
        }

        self.replace_consumers(old, &added, cx);
        self.begin(&added, cx);
    }

    /// Runs the timers that are due.
    pub(super) fn tick(&mut self, cx: &mut LinkContext<'_>) {
        self.retired.send_due_deletions(cx);
        let condition = self.mirror().map(|link| link.mirror_condition(cx.is_replicated));
        cx.review_withdrawal(condition.unwrap_or(MirrorCondition::Following));

        let now = cx.now;
        let is_due =
            |link: &&mut Link| link.deadline().is_some_and(|deadline| deadline <= now.steady);
        // Further links stay due for the next turn.
        for link in self.links.iter_mut().filter(is_due).take(MAX_PER_TURN) {
            link.tick(cx);
        }
    }

    /// Schedules the requests that links have skipped during a write error.
    pub(super) fn wake_idle(&mut self, now: Instant) {
        self.links.iter_mut().for_each(|link| link.wake_if_idle(now));
    }

    /// Switches a link back to its silent consumer if `id` is that consumer's subscription.
    pub(super) fn revive_silent(&mut self, id: SubscriptionId, outbox: &mut Outbox, now: Now) {
        let mut links = self.links.iter_mut();
        if let Some(link) = links.find(|link| link.silent_subscription() == Some(id)) {
            link.revive(outbox, now.steady);
        }
    }

    /// Handles a message on the subscription `id`. If the stream has to act on the message, returns
    /// the number of the link and its task.
    pub(super) fn received(
        &mut self,
        id: SubscriptionId,
        message: &InboundMessage,
        cx: &mut LinkContext<'_>,
    ) -> Option<(usize, Task)> {
        let Some(number) = self.iter().position(|link| link.subscription() == Some(id)) else {
            self.retired.replied(id, &message.payload, cx.outbox);
            return None;
        };
        Some((number, self[number].received(message, cx)?))
    }

    /// Connects a link to the consumer that its origin has offered. The link subscribes to the
    /// deliveries only when the origin's epochs are durable.
    pub(super) fn connect(
        &mut self,
        number: usize,
        offer: ConsumerOffer,
        are_epochs_saved: bool,
        cx: &mut LinkContext<'_>,
    ) {
        let is_first_consumer = self[number].lacks_consumer();
        self[number].connect(offer, cx);
        if are_epochs_saved {
            self.subscribe_postponed(cx.subscriptions, cx.outbox);
        }
        if is_first_consumer {
            self.release_retired(cx);
        }
    }

    /// Makes the postponed subscriptions that links still want.
    pub(super) fn subscribe_postponed(
        &self,
        subscriptions: &mut Subscriptions,
        outbox: &mut Outbox,
    ) {
        let is_wanted = |id| self.iter().any(|link| link.subscription() == Some(id));
        subscriptions.subscribe_postponed(is_wanted, outbox);
    }

    /// Asks the origins to delete the consumers created for this stream. If a request is lost, a
    /// direct consumer expires, but a durable stays.
    pub(super) fn delete_consumers(
        &self,
        config: &StreamConfig,
        settings: &StreamContext,
        outbox: &mut Outbox,
    ) {
        let own = own_consumers(config, settings);
        let own = own.iter().map(|(source, name)| (*source, name.as_str()));
        for (source, name) in own.chain(self.retired.iter()) {
            // Nobody reads the reply, but a message without a reply subject would not be treated as
            // a request.
            let prefix = request::reply_prefix(source, name, settings);
            let reply = format!("{prefix}.unread").into();
            let deletion = OutboundMessage::request(request::delete_subject(source, name));
            outbox.push(StreamEffect::Send(OutboundMessage { reply, ..deletion }));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.iter().filter_map(Link::deadline).chain(self.retired.next_deadline()).min()
    }

    /// Returns the subscriptions of all links and of all pending deletions.
    pub(super) fn subscriptions(&self) -> impl Iterator<Item = SubscriptionId> {
        let of_links = self.iter().flat_map(|it| [it.subscription(), it.silent_subscription()]);
        of_links.flatten().chain(self.retired.subscriptions())
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.mirror().is_none() || self.links.len() == 1, "a mirror has sources");
        self.iter().for_each(Link::check_invariants);
        if !self.retired.is_empty() {
            self.retired.check_invariants(&awaited_origins(&self.links));
        }
    }

    /// Finds the positions of the `new` links, whose numbers are in ascending order, and schedules
    /// their first attempts.
    fn begin(&mut self, new: &[usize], cx: &mut LinkContext<'_>) {
        let mut search = None;
        if cx.config.mirror.is_none() {
            search = recover_positions(&mut self.links, new.to_vec(), cx.last_sequence, cx);
        }
        for number in new {
            let search = search.as_ref().filter(|it| it.links.binary_search(number).is_ok());
            self[*number].begin(search, cx);
        }
    }

    /// Retires the consumers that exist only in the configuration `old`, and requests their
    /// successors. The links already match the new configuration, and `added` lists the new links.
    fn replace_consumers(&mut self, old: &StreamConfig, added: &[usize], cx: &mut LinkContext<'_>) {
        let before = own_consumers(old, cx.settings);
        let after = own_consumers(cx.config, cx.settings);
        let wanted = succession::keys(&after);
        self.retired.carry_over(&wanted, cx.outbox);

        for (source, name) in before {
            if wanted.contains(&(origin_of(source), name.as_str())) {
                continue;
            }
            let index_name = source_names::index_name(source);
            let renamed = self.iter().position(|link| link.config().index_name() == index_name);
            // A new source with the same origin may be this source with different filters.
            let has_same_origin =
                |number: &usize| origin_of(self[*number].config().source()) == origin_of(source);
            let has_successor = renamed.is_some() || added.iter().any(has_same_origin);

            self.retired.add(source, name, has_successor, cx.now.steady);
            if let Some(number) = renamed {
                self[number].ask_for_successor(cx);
            }
        }
        self.release_retired(cx);
    }

    /// Begins to delete the retired consumers of each origin on which every link has its new
    /// consumer.
    fn release_retired(&mut self, cx: &mut LinkContext<'_>) {
        if !self.retired.is_empty() {
            self.retired.release(&awaited_origins(&self.links), cx);
        }
    }
}

impl Index<usize> for Links {
    type Output = Link;

    fn index(&self, number: usize) -> &Link {
        &self.links[number]
    }
}

impl IndexMut<usize> for Links {
    fn index_mut(&mut self, number: usize) -> &mut Link {
        &mut self.links[number]
    }
}

/// Returns the origins on which a link does not have its consumer yet.
fn awaited_origins(links: &[Link]) -> BTreeSet<OriginKey<'_>> {
    let lacking = links.iter().filter(|link| link.lacks_consumer());
    lacking.map(|link| origin_of(link.config().source())).collect()
}

/// Returns the origins and names of the consumers that a stream with this configuration creates.
fn own_consumers<'a>(
    config: &'a StreamConfig,
    settings: &StreamContext,
) -> Vec<(&'a StreamSource, String)> {
    request::origins(config)
        .filter(|(_, source)| source.consumer.is_none())
        .map(|(kind, source)| (source, request::consumer_name(kind, source, config, settings)))
        .collect()
}
