//! Mirrors and sources: messages of other streams.
//!
//! Each origin has a link, which asks the origin for a consumer and follows its deliveries. The
//! stream's driver holds the subscriptions, as requested by [`StreamEffect::Subscribe`] and
//! [`StreamEffect::Unsubscribe`], and passes the incoming messages to [`Stream::received`].

mod comparison;
mod delivery;
pub(super) mod gaps;
mod info;
mod link;
mod mirror;
mod origin_gets;
mod recovery;
mod request;
mod setup;
#[cfg(test)]
mod simulation;
mod source;
mod succession;
#[cfg(test)]
mod tests;

pub use info::StreamSourceInfo;
pub use origin_gets::Withdrawal;

use super::Stream;
use super::apply::{BatchMember, StorePosition};
use super::check::Refusal;
use super::message::{Inbound, Outbound, Published, StreamEffect, SubscriptionId};
use super::replicated::Queued;
use bytes::Bytes;
pub(super) use delivery::is_control;
use jetstream_api::config::{StreamConfig, StreamSource};
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::source_names;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use link::{Link, Phase};
use request::Kind;
use succession::Retired;

/// The longest subject that a heartbeat may name for a flow control reply. Each link keeps one.
const MAX_FLOW_REPLY_BYTES: usize = 4096;

/// The maximum number of links serviced in one turn, since each may request a consumer.
const MAX_PER_TURN: usize = 16;

/// The links of a stream: one for a mirror, or one for each source in the order of the
/// configuration.
#[derive(Debug, Default)]
pub(super) struct Sourcing {
    links: Vec<Link>,
    /// The consumers that are still to be deleted, oldest first.
    retired: Vec<Retired>,
    next_subscription: u64,
    /// The subscriptions for deliveries that wait until the epochs of their origins are durable.
    postponed: Vec<(SubscriptionId, Bytes)>,
    /// See [`Stream::set_emptied`].
    is_emptied: bool,
    /// When the last [`Withdrawal`] expires.
    withdrawn_until: Option<Timestamp>,
    /// When the leader renews its withdrawal.
    next_withdrawal: Option<Timestamp>,
    /// The [`Withdrawal::is_stopped`] of the last withdrawal.
    is_stopped: bool,
    /// When the mirror has last asked to start over.
    start_over_requested: Option<Timestamp>,
}

impl Sourcing {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let deletions = self.retired.iter().filter_map(|it| it.due);
        let others = deletions.chain(self.withdrawn_until).chain(self.next_withdrawal);
        self.links.iter().filter_map(Link::deadline).chain(others).min()
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        self.links.iter_mut().for_each(|link| link.clock_stepped(step));
        step.shift(self.retired.iter_mut().filter_map(|it| it.due.as_mut()));
        step.shift(self.withdrawn_until.iter_mut().chain(&mut self.next_withdrawal));
        step.shift(&mut self.start_over_requested);
    }

    /// Schedules the requests that links have skipped during a write error.
    pub(super) fn wake_idle(&mut self, now: Timestamp) {
        for link in self.links.iter_mut().filter(|link| matches!(link.phase, Phase::Idle)) {
            link.wait(std::time::Duration::ZERO, now);
        }
    }

    fn link(&self, number: usize) -> Option<&Link> {
        self.links.get(number)
    }

    fn link_mut(&mut self, number: usize) -> Option<&mut Link> {
        self.links.get_mut(number)
    }

    fn mirror(&self) -> Option<&Link> {
        self.links.iter().find(|link| link.kind == Kind::Mirror)
    }

    fn sources(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| link.kind == Kind::Source)
    }

    fn subscription(&mut self) -> SubscriptionId {
        self.next_subscription += 1;
        SubscriptionId(self.next_subscription)
    }

    pub(super) fn check_invariants(&self) {
        let mirrors = self.links.iter().filter(|link| link.kind == Kind::Mirror).count();
        assert!(mirrors == 0 || self.links.len() == 1, "a mirror has no sources");
        let mut subscriptions: Vec<_> = self.links.iter().filter_map(Link::subscription).collect();
        let count = subscriptions.len();
        subscriptions.sort_unstable();
        subscriptions.dedup();
        assert_eq!(subscriptions.len(), count, "each subscription belongs to one link");
    }
}

impl Stream {
    /// Records that this server has started without the messages that the stream had.
    pub fn set_emptied(&mut self) {
        self.sourcing.is_emptied = true;
    }

    /// Makes the postponed subscriptions that links still want, unless epochs wait for a sync.
    #[inline]
    pub(super) fn subscribe_when_saved(&mut self) {
        if self.sourcing.postponed.is_empty() || self.has_unsaved_epochs() {
            return;
        }
        for (id, subject) in std::mem::take(&mut self.sourcing.postponed) {
            if self.sourcing.links.iter().any(|link| link.subscription() == Some(id)) {
                self.outbox.push(StreamEffect::Subscribe { id, subject });
            }
        }
    }

    /// Sets up the links and schedules their first attempts.
    pub(super) fn start_sourcing(&mut self, now: Timestamp) {
        self.stop_sourcing();
        let mirror = self.config.mirror.iter().map(|source| Link::new(Kind::Mirror, source));
        let sources = self.config.sources.iter().map(|source| Link::new(Kind::Source, source));
        self.sourcing.links = mirror.chain(sources).collect();
        for link in &mut self.sourcing.links {
            link.began_empty = self.last_sequence.get() < self.config.first_seq.max(1);
        }
        if self.config.mirror.is_none() {
            self.recover_positions((0..self.sourcing.links.len()).collect());
        }
        for number in 0..self.sourcing.links.len() {
            self.retry(number, now);
        }
    }

    /// Ends all links.
    pub(super) fn stop_sourcing(&mut self) {
        for number in 0..self.sourcing.links.len() {
            self.disconnect(number);
            self.drop_silent(number);
        }
        self.sourcing.links.clear();
        self.forget_retired(|_| true);
    }

    /// Asks the origins to delete the consumers created for this stream. If a request is lost, a
    /// direct consumer expires, but a durable stays.
    pub(super) fn delete_sourcing_consumers(&mut self) {
        let mut consumers = self.own_consumers(&self.config);
        let retired = self.sourcing.retired.iter();
        consumers.extend(retired.map(|it| (it.origin.clone(), it.name.clone())));
        for (source, name) in consumers {
            // Nobody reads the reply, but a message without a reply subject would not be treated as
            // a request.
            let prefix = request::reply_prefix_for(&source, Some(name.as_str()), &self.context);
            let deletion = Outbound::request(request::delete_subject(&source, &name));
            self.send_now(Outbound { reply: format!("{prefix}.unread").into(), ..deletion });
        }
    }

    fn send_now(&mut self, message: Outbound) {
        self.outbox.push(StreamEffect::Send(message));
    }

    /// The consumers that are made for a stream of this configuration.
    fn own_consumers(&self, config: &StreamConfig) -> Vec<(StreamSource, String)> {
        let mirror = config.mirror.iter().map(|source| (Kind::Mirror, source));
        let all = mirror.chain(config.sources.iter().map(|source| (Kind::Source, source)));
        all.filter(|(_, source)| source.consumer.is_none())
            .map(|(kind, source)| (source.clone(), self.consumer_name(config, kind, source)))
            .collect()
    }

    /// The name of the consumer that a stream with `config` creates at the origin of `source`.
    fn consumer_name(&self, config: &StreamConfig, kind: Kind, source: &StreamSource) -> String {
        let (stream, account) = (&config.name, &self.context.account);
        let domain = self.context.domain.as_deref();
        let hash = match kind {
            Kind::Mirror => source_names::mirror_hash(stream, account, domain),
            Kind::Source => {
                source_names::source_hash(stream, account, domain, source, &config.sources)
            }
        };
        format!("{}{hash}", kind.name_prefix())
    }

    /// Adapts the links to a changed configuration: sources may be added or removed, and a mirror
    /// may be promoted to an ordinary stream.
    pub(super) fn update_sourcing(&mut self, old: &StreamConfig, now: Timestamp) {
        // A stopped mirror compares itself with its origin again, without its backoff.
        if self.config.starts_over()
            && !old.starts_over()
            && let Some(link) = self.sourcing.link_mut(0).filter(|link| link.divergence.is_some())
        {
            link.reset_backoff();
            self.retry(0, now);
        }

        if self.config.mirror.is_some()
            || (old.mirror.is_none() && old.sources == self.config.sources)
        {
            return;
        }

        let mut existing = std::mem::take(&mut self.sourcing.links);
        let mut added = Vec::new();
        for (number, source) in self.config.sources.clone().iter().enumerate() {
            let name = source_names::index_name(source);
            // A source that has copied nothing follows a change of its start.
            let start = |it: &StreamSource| (it.opt_start_seq, it.opt_start_time);
            let is_same = |link: &Link| {
                link.kind == Kind::Source
                    && link.index_name == name
                    && (link.taken > 0 || start(&link.source) == start(source))
            };
            let link = match existing.iter().position(is_same) {
                Some(position) => existing.swap_remove(position).with_start_of(source),
                None => {
                    added.push(number);
                    Link::new(Kind::Source, source)
                }
            };
            self.sourcing.links.push(link);
        }

        for link in existing {
            let silent = link.silent.as_ref().map(|silent| silent.deliveries);
            for id in link.subscription().into_iter().chain(silent) {
                self.outbox.push(StreamEffect::Unsubscribe { id });
            }
        }

        self.replace_consumers(old, &added, now);
        self.recover_positions(added.clone());
        for number in added {
            self.retry(number, now);
        }
    }

    /// Drops a link's subscription.
    fn disconnect(&mut self, number: usize) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let subscription = link.subscription();
        link.phase = Phase::Idle;
        link.consumer = Bytes::new();
        if let Some(id) = subscription {
            self.outbox.push(StreamEffect::Unsubscribe { id });
        }
    }

    /// Gives up a link's silent consumer.
    fn drop_silent(&mut self, number: usize) {
        if let Some(silent) = self.sourcing.link_mut(number).and_then(|link| link.silent.take()) {
            self.outbox.push(StreamEffect::Unsubscribe { id: silent.deliveries });
        }
    }

    /// Switches back to a silent consumer if `id` is its subscription. A consumer that was
    /// requested in the meantime gets no subscriber, and expires.
    fn revive_silent(&mut self, id: SubscriptionId, now: Timestamp) {
        let is_its = |link: &Link| link.silent.as_ref().is_some_and(|it| it.deliveries == id);
        let Some(number) = self.sourcing.links.iter().position(is_its) else { return };
        self.disconnect(number);
        if let Some(link) = self.sourcing.link_mut(number) {
            link.revive(now);
        }
    }

    /// Disconnects a link and schedules its next attempt.
    fn retry(&mut self, number: usize, now: Timestamp) {
        self.disconnect(number);
        let jitter = self.random.duration(link::JITTER);
        if let Some(link) = self.sourcing.link_mut(number) {
            link.wait(jitter, now);
        }
    }

    /// Subscribes to the deliver subject of a provided consumer that did not answer, to notice its
    /// return before the next attempt.
    fn probe(&mut self, number: usize) {
        let id = self.sourcing.subscription();
        let Some(link) = self.sourcing.link_mut(number) else { return };
        if let Some(consumer) = &link.source.consumer
            && let Phase::Waiting { probe, .. } = &mut link.phase
        {
            *probe = Some(id);
            let subject = Bytes::copy_from_slice(consumer.deliver_subject.as_bytes());
            self.outbox.push(StreamEffect::Subscribe { id, subject });
        }
    }

    /// Runs the link timers that are due.
    pub(super) fn tick_sourcing(&mut self, now: Timestamp) {
        self.delete_retired(now);
        self.review_withdrawal(now);

        let mut left = MAX_PER_TURN;
        for number in 0..self.sourcing.links.len() {
            let Some(link) = self.sourcing.link_mut(number) else { break };
            if link.deadline().is_none_or(|deadline| deadline > now) {
                continue;
            }
            // The others are still due.
            if left == 0 {
                break;
            }
            left -= 1;

            match link.phase {
                Phase::Idle => {}
                Phase::Waiting { .. } if link.is_position_unread => {
                    self.recover_positions(vec![number]);
                    self.retry(number, now);
                }
                Phase::Waiting { .. } => self.ask(number, now),
                Phase::Asking { until, .. } if now < until => self.repeat_request(number, now),
                Phase::Asking { requested: Some(_), .. } => self.ask(number, now),
                Phase::Asking { .. } => {
                    link.failed(None);
                    self.retry(number, now);
                    self.probe(number);
                }
                Phase::Receiving { drains_until: Some(_), .. } => self.retry(number, now),
                Phase::Receiving { .. } => {
                    link.stalled();
                    self.retry(number, now);
                }
            }
        }
    }

    /// Handles a message on one of this stream's subscriptions. Messages on dropped subscriptions
    /// are ignored.
    pub fn received(&mut self, id: SubscriptionId, message: Inbound, now: Timestamp) {
        self.revive_silent(id, now);
        if self.is_replicated() {
            self.admit(Queued { message, link: Some(id), cause: None }, now);
        } else {
            self.take_from_origin(id, message, now);
        }
        self.settle(now);
    }

    /// Whether the message is a stream message from the origin, not an API response, heartbeat or
    /// flow control.
    pub(super) fn is_delivery(&self, id: SubscriptionId, message: &Inbound) -> bool {
        let link = self.sourcing.links.iter().find(|link| link.subscription() == Some(id));
        link.is_some_and(|link| matches!(link.phase, Phase::Receiving { .. }))
            && !is_control(&message.header, &message.payload)
    }

    pub(super) fn take_from_origin(
        &mut self,
        id: SubscriptionId,
        message: Inbound,
        now: Timestamp,
    ) {
        let links = &mut self.sourcing.links;
        let Some(number) = links.iter().position(|link| link.subscription() == Some(id)) else {
            return self.deletion_replied(id, &message.payload);
        };
        match links[number].phase {
            Phase::Receiving { .. } => self.delivered(number, message, now),
            Phase::Waiting { .. } => {
                links[number].reset_backoff();
                self.retry(number, now);
            }
            _ => self.replied(number, &message, now),
        }
    }

    /// Handles a message that the origin's consumer has delivered.
    fn delivered(&mut self, number: usize, message: Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.last_seen = Some(now);
        if delivery::is_of_new_epoch(&message) {
            link.next_sequence = link.origin_sequence.saturating_add(1);
            return self.retry(number, now);
        }
        if is_control(&message.header, &message.payload) {
            self.control(number, &message, now);
            return;
        }
        if !link.expects(&message.subject) {
            // The message is treated as lost, so it is never acknowledged.
            self.intervene(Intervention::OutsideFilter, message.subject);
            return;
        }
        match link.kind {
            Kind::Mirror => self.mirror_delivered(number, message, now),
            Kind::Source => self.source_delivered(number, message, now),
        }
    }

    /// Checks and stores the message at a link's position. A refusal shows in the link's info.
    fn store_delivered(
        &mut self,
        number: usize,
        message: Inbound,
        place: StorePosition,
        now: Timestamp,
    ) -> Published {
        let subject = message.subject.clone();
        let checked = self.check(message, now);
        let is_valid = checked.is_ok();
        let published = match checked {
            Ok(proposal) => self.store_or_propose(proposal, subject, place, BatchMember::No, now),
            Err(Refusal::Error(error)) => Published::Refused(error),
            // The message has already been sourced, or published to this stream.
            Err(Refusal::Duplicate(sequence)) => Published::Duplicate(sequence),
        };

        if let Some(link) = self.sourcing.link_mut(number) {
            match &published {
                // A full stream is not an error: the link waits until there is room.
                Published::Refused(error)
                    if !is_valid || !error.is(ErrorKind::StreamStoreFailed) =>
                {
                    link.record_refusal(error);
                    self.review_withdrawal(now);
                }
                _ => link.refusal = None,
            }
        }
        published
    }

    /// Acknowledges what a link has stored.
    fn answer_flow_control(&mut self, number: usize, reply: Bytes, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        if !is_flow_control_reply(&reply) {
            return;
        }

        let mut header = b"NATS/1.0\r\n".to_vec();
        super::republish::put(&mut header, headers::LAST_CONSUMER, link.delivered);
        super::republish::put(&mut header, headers::LAST_STREAM, link.origin_sequence);
        header.extend_from_slice(b"\r\n");
        link.ack_floor = link.ack_floor.and(Some(link.origin_sequence));
        let is_drained = link.is_draining();
        // The reply must not be sent before the messages that it acknowledges are durable.
        self.send_held(Outbound { header: header.into(), ..Outbound::request(reply) });
        if is_drained {
            self.retry(number, now);
        }
    }

    /// Answers flow control, and uses heartbeats to detect lost deliveries.
    fn control(&mut self, number: usize, message: &Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        if !message.reply.is_empty() {
            return self.answer_flow_control(number, message.reply.clone(), now);
        }

        let wanted = headers::value(&message.header, headers::CONSUMER_STALLED);
        let wanted = wanted.filter(|reply| (1..=MAX_FLOW_REPLY_BYTES).contains(&reply.len()));
        let wanted = wanted.map(Bytes::copy_from_slice);
        let is_unheard = link.heartbeat(wanted.as_ref(), now);
        let delivered = headers::value(&message.header, headers::LAST_CONSUMER);
        let delivered =
            delivered.and_then(jetstream_api::stream::publish_headers::number).unwrap_or(0);
        if delivered == link.delivered {
            // The origin has removed a message that was refused.
            link.refusal = None;
        }

        // A durable consumer may have been recreated with the same name and subject.
        let starts_anew = delivered == 0 && link.is_durable();
        let has_ended = message.header == headers::ORIGIN_STEPS_DOWN;
        if link.is_draining() && delivered > link.delivered {
            // A flow control request follows the heartbeat, unless an earlier request is
            // unanswered.
            if let Some(reply) = wanted {
                self.answer_flow_control(number, reply, now);
            }
        } else if has_ended || ((delivered > 0 || starts_anew) && delivered != link.delivered) {
            link.next_sequence = link.origin_sequence.saturating_add(1);
            self.retry(number, now);
        } else if let Some(reply) = wanted.filter(|reply| is_flow_control_reply(reply)) {
            if is_unheard {
                let origin = parser::compat::quote::quote(&link.source.name);
                self.warn(format!(
                    "JetStream stream '{} > {}' is stalled on flow control: no reply reaches \
                     {origin}; check the export, import and permissions of '$JS.FC.>'",
                    self.context.account, self.config.name
                ));
            }
            self.send_held(Outbound::request(reply));
        }
    }
}

/// Whether a stream may answer its origin's flow control on this subject, directly or through a
/// service import. The origin may be in another account, and an empty message to an API subject
/// could delete an asset.
fn is_flow_control_reply(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.FC.") || subject.starts_with(b"_R_.")
}
