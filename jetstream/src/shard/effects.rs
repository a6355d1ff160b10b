//! Carrying out the effects of streams and consumers.

use super::assets::retention::Release;
use super::scheduler::job::JobClass;
use super::scheduler::run_queue::Runnable;
use super::timers::Asset;
use super::{
    ClientId, ConsumerEntry, ConsumerId, Handover, Host, Level, Outgoing, ShardContext, ShardEvent,
    StreamEntry, Target,
};
use crate::config::RetentionPolicy;
use crate::consumer::index::filters as filters_of;
use crate::consumer::{Budget, ConsumerEffect, ReplyInterest, Turn};
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::filter::SubjectFilter;
use crate::stream::{Outbound, StreamEffect};
use crate::types::StreamSequence;
use crate::util::work_counter;

/// The budget for notifying a stream's consumers in one turn. A new message costs one unit per consumer, and a removed
/// message several.
const MAX_NOTIFIED_PER_TURN: usize = 4_000;
const COST_OF_REMOVAL: usize = 4;
/// The maximum number of messages that a stream sends in one turn. One sync can release four times as many acknowledgements.
const MAX_SENT_PER_TURN: usize = 16_384;

/// What a stream's consumers have not been notified of, because that takes several turns.
///
/// Invariant: the stream's next effect is taken only when all consumers have had these.
#[derive(Default)]
pub(super) struct Notifications {
    is_cut_short: bool,
    event: Option<Box<ConsumerEvent>>,
    /// Consumers that do not know of a new retention policy yet.
    unaware: Vec<ConsumerId>,
}

impl Notifications {
    /// Whether the last turn has left notifications or effects.
    pub fn is_cut_short(&self) -> bool {
        self.is_cut_short
    }

    /// Whether consumers are still checking a removal of many messages.
    pub fn has_event(&self) -> bool {
        self.event.is_some()
    }

    #[cfg(test)]
    pub fn has_unaware(&self) -> bool {
        !self.unaware.is_empty()
    }
}

/// A notification for every consumer of a stream.
struct ConsumerEvent {
    what: EventKind,
    /// The consumers not yet notified.
    consumers: Vec<ConsumerId>,
}

enum EventKind {
    /// Many messages were removed at once.
    Removed,
    /// Messages matching `filter` were purged; `first` is the first remaining match, or the next sequence.
    Purged { filter: SubjectFilter, first: StreamSequence },
}

/// Answers consumers' questions about interest.
pub(super) struct Listeners<'a> {
    pub out: &'a dyn Host,
    pub account: &'a str,
}

impl ReplyInterest for Listeners<'_> {
    fn has_interest(&self, subject: &[u8]) -> bool {
        self.out.has_interest(self.account, subject)
    }
}

/// Follow-up work that a stream's effects require.
#[derive(Default)]
struct FollowUp {
    failed: Option<StoreError>,
    caught_up: bool,
}

/// The subject a purge was about; `None` for everything.
fn filter_text(filter: &SubjectFilter) -> Option<&str> {
    filter.as_subject().and_then(|subject| std::str::from_utf8(subject).ok())
}

fn send(out: &mut dyn Host, account: &str, from: ClientId, message: &Outbound) {
    out.send(
        account,
        from,
        Outgoing {
            to: &message.subject,
            subject: &message.subject,
            reply: &message.reply,
            header: &message.header,
            payload: &message.payload,
        },
    );
}

impl StreamEntry {
    /// Carries out a stream's pending effects.
    pub(super) fn pump_stream(&mut self, cx: &mut ShardContext<'_>) {
        let (mut cost, mut sent) = (0, 0);
        while !self.notifications.unaware.is_empty() && cost < MAX_NOTIFIED_PER_TURN {
            cost += self.notify_retention().unwrap_or(0) * COST_OF_REMOVAL;
        }
        let visible = self.stream.committed_sequence();
        let mut follow = FollowUp::default();
        // Consumers that may have effects of their own now.
        let mut touched: Vec<ConsumerId> = Vec::new();
        self.notifications.is_cut_short = false;
        loop {
            if cost >= MAX_NOTIFIED_PER_TURN || sent >= MAX_SENT_PER_TURN {
                self.notifications.is_cut_short = true;
                break;
            }
            if let Some(event) = &mut self.notifications.event {
                let Some(consumer) = event.consumers.pop() else {
                    self.notifications.event = None;
                    continue;
                };
                let Some(c) = self.consumers.get_mut(consumer) else { continue };
                let interest = Listeners { out: cx.out, account: &self.account };
                let store = self.stream.store();
                let mut turn = Turn { store, interest: &interest, visible, now: cx.now };
                cost += COST_OF_REMOVAL + c.consumer.deliveries_under_way();
                let is_done = match &event.what {
                    EventKind::Removed => c.consumer.removed_many(&mut turn),
                    EventKind::Purged { filter, first } => {
                        c.consumer.purged(&mut turn, filter_text(filter), *first)
                    }
                };
                if !is_done {
                    event.consumers.push(consumer);
                }
                touched.push(consumer);
                continue;
            }
            let Some(effect) = self.stream.poll_effect() else { break };
            let account = &self.account;
            match effect {
                StreamEffect::Send(message) => {
                    sent += 1;
                    send(cx.out, account, self.id.client(), &message);
                }
                StreamEffect::Stored { sequence, subject } => {
                    self.consumers.matching(&subject, |c| {
                        cost += 1;
                        c.consumer.stored(sequence, &subject);
                        if c.consumer.is_ready() && !c.queued {
                            c.queued = true;
                            if sequence <= visible {
                                cx.ready.push(Runnable::Consumer(c.id));
                            } else {
                                self.parked.push(Runnable::Consumer(c.id));
                            }
                        }
                    });
                }
                StreamEffect::Removed { sequence, subject } => {
                    let store = self.stream.store();
                    let interest = Listeners { out: cx.out, account };
                    let mut turn = Turn { store, interest: &interest, visible, now: cx.now };
                    cost += COST_OF_REMOVAL;
                    let mut notify = |c: &mut ConsumerEntry| {
                        c.consumer.removed(&mut turn, sequence, &subject);
                        touched.push(c.id);
                    };
                    self.consumers.matching(&subject, |c| {
                        cost += COST_OF_REMOVAL;
                        notify(c);
                    });
                    cost += self.consumers.formerly_matching(&subject, notify);
                }
                StreamEffect::RemovedMany { .. } => {
                    let consumers = self.consumers.ids().collect();
                    self.notifications.event =
                        Some(Box::new(ConsumerEvent { what: EventKind::Removed, consumers }));
                }
                StreamEffect::Purged { filter, matching_first, last, .. } => {
                    let consumers = self.consumers.ids().collect();
                    // No matching message is left, so the next one follows the stream's last.
                    let first = if matching_first.is_zero() { last.next() } else { matching_first };
                    let what = EventKind::Purged { filter, first };
                    self.notifications.event = Some(Box::new(ConsumerEvent { what, consumers }));
                }
                StreamEffect::Advisory { subject, json } => {
                    if cx.out.has_interest(account, subject.as_bytes()) {
                        let message = Outgoing::plain(subject.as_bytes(), &json);
                        cx.out.send(account, ClientId::API, message);
                    }
                }
                StreamEffect::SystemAdvisory { subject, json } => {
                    cx.out.send_system(&subject, &json)
                }
                StreamEffect::Usage { delta } => self.add_usage(delta, cx),
                StreamEffect::Subscribe { id: source, subject } => {
                    let subject = String::from_utf8_lossy(&subject).into_owned();
                    let target = Target::Source(self.id, source);
                    self.subscriptions.set_source(source, true);
                    cx.out.subscribe(account, self.id.client(), &subject, None, target);
                }
                StreamEffect::Unsubscribe { id: source } => {
                    self.subscriptions.set_source(source, false);
                    cx.out.unsubscribe_all(Target::Source(self.id, source));
                }
                StreamEffect::MirrorCaughtUp => follow.caught_up = true,
                StreamEffect::StoreFailed(error) => follow.failed = Some(error),
                StreamEffect::Warn(text) => cx.out.warn_rate_limited(&text),
            }
        }
        if self.stream.proposed_bytes().is_some() {
            cx.for_cluster.add_proposer(self.id);
        }
        let deadline = if self.maintenance.is_queued() {
            self.stream.own_deadline()
        } else {
            self.stream.next_deadline()
        };
        cx.schedule.arm(Asset::Stream(self.id), deadline);
        let is_behind = self.stream.last_sequence() > self.stream.committed_sequence();
        let must_commit = is_behind && self.stream.write_error().is_none();
        cx.replies.set_publish_acks(&mut self.held, self.stream.pending_acks());
        let replaces = self.stream.has_rollup();
        let lags = self.notifications.is_cut_short || self.stream.has_more();
        for removal in self.stream.take_removals() {
            // No reply waits for this job.
            cx.jobs.spawn(
                JobClass::Long,
                &self.account,
                move || drop(removal.run()),
                |_, (), _, _| {},
            );
        }
        work_counter::count(cost + sent);
        if must_commit {
            self.mark_dirty(cx);
        }
        // First, or a consumer's acknowledgements would come back here and do the next part in the same turn.
        if lags {
            self.lag(cx);
        }
        // Pump each consumer once.
        touched.sort_unstable();
        touched.dedup();
        for consumer in touched {
            self.pump_consumer(consumer, cx);
        }
        if replaces {
            self.spawn_rollup(cx);
        }
        cx.bound_kept_messages(self);
        if follow.caught_up {
            self.serve_origin_gets(cx);
        }
        if let Some(error) = follow.failed {
            cx.store_failed(&self.name, error);
        }
    }

    /// Runs `f` on a consumer with its turn, then carries out the consumer's effects.
    pub(super) fn with_consumer<R>(
        &mut self,
        id: ConsumerId,
        cx: &mut ShardContext<'_>,
        f: impl FnOnce(&mut ConsumerEntry, &mut Turn<'_>) -> R,
    ) -> Option<R> {
        let entry = self.consumers.get_mut(id)?;
        let result = {
            let interest = Listeners { out: cx.out, account: &self.account };
            let visible = self.stream.committed_sequence();
            let store: &mut dyn Store = self.stream.store();
            let mut turn = Turn { store, interest: &interest, visible, now: cx.now };
            f(entry, &mut turn)
        };
        self.pump_consumer(id, cx);
        Some(result)
    }

    /// Carries out a consumer's pending effects.
    pub(super) fn pump_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let mut acked: Vec<(StreamSequence, StreamSequence)> = Vec::new();
        let mut acked_in_bulk = Vec::new();
        let mut review = None;
        let mut delete = false;
        let is_clustered = cx.settings.clustered.is_some();
        let Some(entry) = self.consumers.get_mut(id) else { return };
        let (account, from) = (&self.account, self.id.client());
        while let Some(effect) = entry.next_effect() {
            match effect {
                ConsumerEffect::Deliver(delivery) => {
                    let message = Outgoing {
                        to: &delivery.to,
                        subject: delivery.subject(),
                        reply: &delivery.reply,
                        header: delivery.header(),
                        payload: delivery.payload(),
                    };
                    if !cx.out.send(account, from, message) {
                        let visible = self.stream.committed_sequence();
                        let interest = Listeners { out: cx.out, account };
                        let store = self.stream.store();
                        let mut turn = Turn { store, interest: &interest, visible, now: cx.now };
                        let sequence = delivery.message.sequence();
                        entry.consumer.delivery_failed(&mut turn, sequence, &delivery.to);
                    }
                }
                ConsumerEffect::Send { subject, reply, header } => {
                    let (reply, header) = (&reply[..], &header[..]);
                    let message = Outgoing { reply, header, ..Outgoing::plain(&subject, b"") };
                    // Ignore the result: a client that has left needs no status.
                    cx.out.send(account, from, message);
                }
                // Not from the stream's client, which does not get its own messages: the consumer's
                // stream may be the one that stores its dead letters.
                ConsumerEffect::DeadLetter(letter) => {
                    let plain = Outgoing::plain(letter.subject.as_bytes(), &letter.payload);
                    let (reply, header) = (letter.reply.as_bytes(), &letter.header[..]);
                    cx.out.send(account, ClientId::API, Outgoing { reply, header, ..plain });
                }
                ConsumerEffect::DeadLetterReplies(subject) => {
                    cx.out.unsubscribe_all(Target::DeadLetter(id));
                    if let Some(subject) = subject {
                        cx.out.subscribe(
                            account,
                            ClientId::API,
                            &subject,
                            None,
                            Target::DeadLetter(id),
                        );
                    }
                }
                ConsumerEffect::Advisory(advisory) => {
                    let subject = advisory.subject();
                    if cx.out.has_interest(account, subject.as_bytes()) {
                        let domain = cx.settings.domain.as_deref();
                        let json = advisory.to_json(&cx.random.id(), domain);
                        let message = Outgoing::plain(subject.as_bytes(), &json);
                        cx.out.send(account, ClientId::API, message);
                    }
                }
                // `next_effect` has already taken the proposals.
                ConsumerEffect::Propose(_) => {}
                ConsumerEffect::Acked { first, last } => acked.push((first, last)),
                ConsumerEffect::AckedMany(all) => acked_in_bulk.push(all),
                ConsumerEffect::InterestChanged { from } => review = Some(from),
                ConsumerEffect::Delete if is_clustered && !entry.consumer.config().direct => {
                    cx.for_cluster.push(ShardEvent::Inactive(id));
                }
                ConsumerEffect::Delete => delete = true,
                ConsumerEffect::Warn(text) => cx.out.log(Level::Warn, &text),
                ConsumerEffect::Error(text) => cx.out.log(Level::Error, &text),
            }
        }
        cx.schedule.arm(Asset::Consumer(id), entry.consumer.next_deadline());
        if entry.consumer.wants_write() {
            cx.commits.hurry(id);
        }
        if let Some(unsent) = &mut entry.unsent {
            unsent.send_responses(cx.out);
            if unsent.has_proposals() {
                cx.for_cluster.add_proposer(id);
            }
        }
        let needs_task = entry.consumer.needs_task();
        if entry.consumer.is_ready() && !entry.queued && !entry.awaits_quorum() {
            entry.queued = true;
            cx.ready.push(Runnable::Consumer(id));
        }
        if needs_task && self.uncounted.insert(id) {
            self.lag(cx);
        }
        for (first, last) in acked {
            self.release_acked(first, last, cx);
        }
        for all in acked_in_bulk {
            // Only the stream's leader proposes removals.
            if !self.stream.is_replicated() || self.stream.leads() {
                self.release_later(Release::Acknowledged(all), cx);
            }
        }
        if let Some(from) = review {
            self.release_from(from, cx);
        }
        if delete {
            self.remove_consumer(id, cx);
        }
    }

    /// Lets a consumer deliver within its budget, or parks it at its stream.
    pub(super) fn run_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let Some(entry) = self.consumers.get_mut(id) else { return };
        if entry.unannounced || entry.handover == Handover::Created || entry.awaits_quorum() {
            entry.queued = false;
            return;
        }
        let has_slow_read = entry.consumer.has_slow_read();
        if self.is_busy() || !self.stream.replica_status().is_consistent {
            return self.parked.push(Runnable::Consumer(id));
        }
        if has_slow_read {
            return self.spawn_lookup(id, cx);
        }
        let waits = self.with_consumer(id, cx, |entry, turn| {
            let is_replica = entry.consumer.is_replica();
            let budget = if is_replica { Budget::REPLICATED } else { Budget::default() };
            entry.consumer.deliver(turn, budget);
            entry.queued = entry.consumer.awaits_commit();
            entry.queued
        });
        if waits == Some(true) {
            self.parked.push(Runnable::Consumer(id));
        }
    }

    /// Runs a consumer's due timers.
    pub(super) fn tick_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        self.with_consumer(id, cx, |entry, turn| entry.consumer.tick(turn));
        self.write_consumer(id, cx);
    }

    /// Tells the next consumer of a new retention policy, and the stream of that consumer's filters. Returns how many
    /// filters that were; `None` if all consumers know.
    fn notify_retention(&mut self) -> Option<usize> {
        let id = self.notifications.unaware.pop()?;
        let (retention, mut told) = (self.stream.config().retention, 1);
        let count = self.consumers.public_count() as u64;
        if let Some(entry) = self.consumers.get_mut(id) {
            entry.consumer.follow_retention(retention);
            if retention == RetentionPolicy::Interest {
                for filter in filters_of(entry.consumer.config()) {
                    self.stream.record_interest(filter.as_bytes(), true, count);
                    told += 1;
                }
            }
        }
        if self.notifications.unaware.is_empty() {
            self.notifications.unaware = Vec::new();
            self.stream.complete_interest();
        }
        Some(told)
    }

    /// Begins to notify the consumers of a new retention policy.
    pub(super) fn adopt_retention(&mut self, cx: &mut ShardContext<'_>) {
        self.notifications.unaware = self.consumers.ids().collect();
        self.stream.restart_interest(self.consumers.is_empty());
        self.pump_stream(cx);
    }
}
