//! Carrying out the effects of streams and consumers.

use super::assets::retention::Release;
use super::scheduler::job::{Job, JobClass};
use super::scheduler::run_queue::Runnable;
use super::timers::Asset;
use super::{
    ClientId, ConsumerEntry, ConsumerId, Handover, Host, Level, Outgoing, Shard, StreamId, Target,
};
use crate::consumer::{Budget, ConsumerEffect, ReplyInterest, Turn};
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::filter::SubjectFilter;
use crate::stream::{Outbound, StreamEffect};
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use crate::util::work_counter;

/// The most due streams and consumers that one call handles. Thousands of streams may be due at once, and writing a
/// stream's index waits for the disk.
const MAX_DUE: usize = 16;

/// The budget for notifying a stream's consumers in one turn. A new message costs one unit per consumer, and a removed
/// message several.
const MAX_NOTIFIED_PER_TURN: usize = 4_000;
const COST_OF_REMOVAL: usize = 4;
/// The maximum number of messages that a stream sends in one turn. One sync can release four times as many acknowledgements.
const MAX_SENT_PER_TURN: usize = 16_384;

/// A notification for every consumer of a stream.
pub(super) struct ConsumerEvent {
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

impl Shard {
    /// Carries out a stream's pending effects.
    pub(super) fn pump_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let (mut cost, mut sent) = (0, 0);
        while !entry.unaware.is_empty() && cost < MAX_NOTIFIED_PER_TURN {
            cost += entry.notify_retention().unwrap_or(0) * COST_OF_REMOVAL;
        }
        let (consumers, ready, parked) = (&mut entry.consumers, &mut self.ready, &mut entry.parked);
        let visible = entry.stream.committed_sequence();
        let mut follow = FollowUp::default();
        // Consumers that may have effects of their own now.
        let mut touched: Vec<ConsumerId> = Vec::new();
        entry.is_cut_short = false;
        loop {
            if cost >= MAX_NOTIFIED_PER_TURN || sent >= MAX_SENT_PER_TURN {
                entry.is_cut_short = true;
                break;
            }
            if let Some(event) = &mut entry.event {
                let Some(consumer) = event.consumers.pop() else {
                    entry.event = None;
                    continue;
                };
                let Some(c) = consumers.get_mut(&consumer) else { continue };
                let interest = Listeners { out, account: &entry.account };
                let store = entry.stream.store();
                let mut turn = Turn { store, interest: &interest, visible, now };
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
            let Some(effect) = entry.stream.poll_effect() else { break };
            let account = &entry.account;
            match effect {
                StreamEffect::Send(message) => {
                    sent += 1;
                    send(out, account, id.client(), &message);
                }
                StreamEffect::Stored { sequence, subject } => {
                    entry.filters.matching(&subject, |consumer| {
                        cost += 1;
                        if let Some(c) = consumers.get_mut(&consumer) {
                            c.consumer.stored(sequence, &subject);
                            if c.consumer.is_ready() && !c.queued {
                                c.queued = true;
                                if sequence <= visible {
                                    ready.push(Runnable::Consumer(consumer));
                                } else {
                                    parked.push(Runnable::Consumer(consumer));
                                }
                            }
                        }
                    });
                }
                StreamEffect::Removed { sequence, subject } => {
                    let store = entry.stream.store();
                    let interest = Listeners { out, account };
                    let mut turn = Turn { store, interest: &interest, visible, now };
                    cost += COST_OF_REMOVAL;
                    entry.filters.matching(&subject, |consumer| {
                        cost += COST_OF_REMOVAL;
                        if let Some(c) = consumers.get_mut(&consumer) {
                            c.consumer.removed(&mut turn, sequence, &subject);
                            touched.push(consumer);
                        }
                    });
                    cost += entry.refiltered.len();
                    entry.refiltered.retain(|consumer| {
                        let Some(c) = consumers.get_mut(consumer) else { return false };
                        if !c.consumer.takes(&subject) {
                            c.consumer.removed(&mut turn, sequence, &subject);
                            touched.push(*consumer);
                        }
                        c.consumer.holds_deliveries()
                    });
                }
                StreamEffect::RemovedMany { .. } => {
                    let consumers = entry.consumer_ids.values().copied().collect();
                    entry.event =
                        Some(Box::new(ConsumerEvent { what: EventKind::Removed, consumers }));
                }
                StreamEffect::Purged { filter, matching_first, last, .. } => {
                    let consumers = entry.consumer_ids.values().copied().collect();
                    // No matching message is left, so the next one follows the stream's last.
                    let first = if matching_first.is_zero() { last.next() } else { matching_first };
                    let what = EventKind::Purged { filter, first };
                    entry.event = Some(Box::new(ConsumerEvent { what, consumers }));
                }
                StreamEffect::Advisory { subject, json } => {
                    if out.has_interest(account, subject.as_bytes()) {
                        let message = Outgoing::plain(subject.as_bytes(), &json);
                        out.send(account, ClientId::API, message);
                    }
                }
                StreamEffect::SystemAdvisory { subject, json } => out.send_system(&subject, &json),
                StreamEffect::Usage { delta } => {
                    let config = entry.stream.config();
                    let (shard, storage) = (self.shard, config.storage);
                    self.usage.used.add_on(shard, storage, delta);
                    if let Some(state) = self.accounts.get(account) {
                        state.usage.with_tier(config.num_replicas, |_, _, used| {
                            used.add_on(shard, storage, delta);
                        });
                    }
                }
                StreamEffect::Subscribe { id: source, subject } => {
                    let subject = String::from_utf8_lossy(&subject).into_owned();
                    let target = Target::Source(id, source);
                    entry.sources.insert(source);
                    out.subscribe(account, id.client(), &subject, None, target);
                }
                StreamEffect::Unsubscribe { id: source } => {
                    entry.sources.remove(&source);
                    out.unsubscribe_all(Target::Source(id, source));
                }
                StreamEffect::MirrorCaughtUp => follow.caught_up = true,
                StreamEffect::StoreFailed(error) => follow.failed = Some(error),
                StreamEffect::Warn(text) => out.warn_rate_limited(&text),
            }
        }
        if entry.stream.proposed_bytes().is_some() {
            self.for_cluster.proposers.insert(id.into());
        }
        let deadline = if entry.awaits_maintenance {
            entry.stream.own_deadline()
        } else {
            entry.stream.next_deadline()
        };
        self.schedule.arm(Asset::Stream(id), deadline);
        let is_behind = entry.stream.last_sequence() > entry.stream.committed_sequence();
        let must_commit = is_behind && entry.stream.write_error().is_none();
        self.replies.set_publish_acks(&mut entry.held, entry.stream.pending_acks());
        let replaces = entry.stream.has_rollup();
        let lags = entry.is_cut_short || entry.stream.has_more();
        for removal in entry.stream.take_removals() {
            // No reply waits for this job.
            let job = Job::new(JobClass::Long, move || drop(removal.run()), |_, (), _, _| {});
            self.jobs.push(&entry.account, job);
        }
        work_counter::count(cost + sent);
        let failed = follow.failed.map(|error| (entry.name.clone(), error));
        if must_commit {
            self.mark_dirty(id);
        }
        // First, or a consumer's acknowledgements would come back here and do the next part in the same turn.
        if lags {
            self.lag(id);
        }
        // Pump each consumer once.
        touched.sort_unstable();
        touched.dedup();
        for consumer in touched {
            self.pump_consumer(consumer, now, out);
        }
        if replaces {
            self.spawn_rollup(id);
        }
        if !self.snapshots.is_empty() {
            self.bound_kept_messages(id, now, out);
        }
        if follow.caught_up {
            self.serve_origin_gets(id, out);
        }
        if let Some((name, error)) = failed {
            self.store_failed(&name, error, now, out);
        }
    }

    /// Sets whether the unreplicated file streams of all shards refuse messages, because the disk
    /// space that is left is reserved. Reports a change.
    pub fn set_disk_full(&mut self, is_full: bool, now: Timestamp, out: &mut dyn Host) {
        if self.usage.is_disk_full.swap(is_full, std::sync::atomic::Ordering::Relaxed) == is_full {
            return;
        }
        if is_full {
            out.log(Level::Error, "JetStream is out of disk space: purge streams or add space");
            self.advise_out_of_space("", now, out);
        } else {
            out.log(Level::Info, "JetStream has disk space again");
        }
    }

    /// Handles a failed store. Other stores keep running, and deletions free space. JetStream stops
    /// entirely only if it may not write at all.
    fn store_failed(
        &mut self,
        stream: &str,
        error: StoreError,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        out.log(
            Level::Error,
            &format!("JetStream failed to store messages of '{stream}': {error}"),
        );
        match error {
            StoreError::NoSpace(_) => self.advise_out_of_space(stream, now, out),
            StoreError::PermissionDenied(_) => self.shut_down(error, out),
            _ => {}
        }
    }

    /// Runs `f` on a consumer with its turn, then carries out the consumer's effects.
    pub(super) fn with_consumer<R>(
        &mut self,
        id: ConsumerId,
        now: Timestamp,
        out: &mut dyn Host,
        f: impl FnOnce(&mut ConsumerEntry, &mut Turn<'_>) -> R,
    ) -> Option<R> {
        let stream = self.streams.of_consumer_mut(id)?;
        let entry = stream.consumers.get_mut(&id)?;
        let result = {
            let interest = Listeners { out, account: &stream.account };
            let visible = stream.stream.committed_sequence();
            let store: &mut dyn Store = stream.stream.store();
            let mut turn = Turn { store, interest: &interest, visible, now };
            f(entry, &mut turn)
        };
        self.pump_consumer(id, now, out);
        Some(result)
    }

    /// Carries out a consumer's pending effects.
    pub(super) fn pump_consumer(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        let mut acked: Vec<(StreamSequence, StreamSequence)> = Vec::new();
        let mut acked_in_bulk = Vec::new();
        let mut review = None;
        let mut delete = false;
        let is_clustered = self.settings.clustered.is_some();
        let Some(stream) = self.streams.of_consumer_mut(id) else { return };
        let Some(entry) = stream.consumers.get_mut(&id) else { return };
        let (stream_id, account) = (entry.stream, &stream.account);
        let from = stream_id.client();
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
                    if !out.send(account, from, message) {
                        let visible = stream.stream.committed_sequence();
                        let interest = Listeners { out, account };
                        let store = stream.stream.store();
                        let mut turn = Turn { store, interest: &interest, visible, now };
                        let sequence = delivery.message.sequence();
                        entry.consumer.delivery_failed(&mut turn, sequence, &delivery.to);
                    }
                }
                ConsumerEffect::Send { subject, reply, header } => {
                    let (reply, header) = (&reply[..], &header[..]);
                    let message = Outgoing { reply, header, ..Outgoing::plain(&subject, b"") };
                    // Ignore the result: a client that has left needs no status.
                    out.send(account, from, message);
                }
                // Not from the stream's client, which does not get its own messages: the consumer's
                // stream may be the one that stores its dead letters.
                ConsumerEffect::DeadLetter(letter) => {
                    let plain = Outgoing::plain(letter.subject.as_bytes(), &letter.payload);
                    let (reply, header) = (letter.reply.as_bytes(), &letter.header[..]);
                    out.send(account, ClientId::API, Outgoing { reply, header, ..plain });
                }
                ConsumerEffect::DeadLetterReplies(subject) => {
                    out.unsubscribe_all(Target::DeadLetter(id));
                    if let Some(subject) = subject {
                        out.subscribe(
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
                    if out.has_interest(account, subject.as_bytes()) {
                        let domain = self.settings.domain.as_deref();
                        let json = advisory.to_json(&self.random.id(), domain);
                        let message = Outgoing::plain(subject.as_bytes(), &json);
                        out.send(account, ClientId::API, message);
                    }
                }
                // `next_effect` has already taken the proposals.
                ConsumerEffect::Propose(_) => {}
                ConsumerEffect::Acked { first, last } => acked.push((first, last)),
                ConsumerEffect::AckedMany(all) => acked_in_bulk.push(all),
                ConsumerEffect::InterestChanged { from } => review = Some(from),
                ConsumerEffect::Delete if is_clustered && !entry.consumer.config().direct => {
                    self.for_cluster.unused.push_back(id);
                }
                ConsumerEffect::Delete => delete = true,
                ConsumerEffect::Warn(text) => out.log(Level::Warn, &text),
                ConsumerEffect::Error(text) => out.log(Level::Error, &text),
            }
        }
        self.schedule.arm(Asset::Consumer(id), entry.consumer.next_deadline());
        if entry.consumer.wants_write() {
            self.commits.hurry(id);
        }
        if let Some(unsent) = &mut entry.unsent {
            unsent.send_responses(out);
            if unsent.has_proposals() {
                self.for_cluster.proposers.insert(id.into());
            }
        }
        let needs_task = entry.consumer.needs_task();
        if entry.consumer.is_ready() && !entry.queued && !entry.awaits_quorum() {
            entry.queued = true;
            self.ready.push(Runnable::Consumer(id));
        }
        if needs_task && stream.uncounted.insert(id) {
            self.lag(stream_id);
        }
        for (first, last) in acked {
            self.release_acked(stream_id, first, last, now, out);
        }
        for all in acked_in_bulk {
            // Only the stream's leader proposes removals.
            if self.stream(stream_id).is_some_and(|found| !found.is_replicated() || found.leads()) {
                self.release_later(stream_id, Release::Acknowledged(all));
            }
        }
        if let Some(from) = review {
            self.release_from(stream_id, from, now, out);
        }
        if delete {
            self.remove_consumer(id, now, out);
        }
    }

    /// Gives the work that is queued a turn each. To be called while [`Shard::has_work`].
    pub fn work(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        for served in 0..self.ready.len() {
            if served > 0 && out.is_turn_over() {
                return;
            }
            match self.ready.pop() {
                None => return,
                Some(Runnable::Consumer(id)) => self.run_consumer(id, now, out),
                Some(Runnable::Snapshot(id)) => self.send_snapshot(id, now, out),
                Some(Runnable::DirectGet(id, get)) => self.resume_direct(id, *get, out),
                Some(Runnable::Step(next)) => self.run_step(next, now, out),
                Some(Runnable::Stream(id)) if self.store_queue(id).is_none() => {}
                Some(Runnable::Stream(id)) => {
                    self.run_stream(id, now, out);
                    if self.yields_to_replica(id) {
                        return;
                    }
                }
            }
        }
    }

    /// Lets a consumer deliver within its budget, or parks it at its stream.
    fn run_consumer(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        let Some(stream) = self.streams.of_consumer_mut(id) else { return };
        let Some(entry) = stream.consumers.get_mut(&id) else { return };
        if entry.unannounced || entry.handover == Handover::Created || entry.awaits_quorum() {
            entry.queued = false;
            return;
        }
        let (stream_id, has_slow_read) = (entry.stream, entry.consumer.has_slow_read());
        if stream.is_busy() || !stream.stream.replica_status().is_consistent {
            return stream.parked.push(Runnable::Consumer(id));
        }
        if has_slow_read {
            return self.spawn_lookup(id);
        }
        let waits = self.with_consumer(id, now, out, |entry, turn| {
            let is_replica = entry.consumer.is_replica();
            let budget = if is_replica { Budget::REPLICATED } else { Budget::default() };
            entry.consumer.deliver(turn, budget);
            entry.queued = entry.consumer.awaits_commit();
            entry.queued
        });
        if waits == Some(true)
            && let Some(stream) = self.streams.get_mut(&stream_id)
        {
            stream.parked.push(Runnable::Consumer(id));
        }
    }

    /// Runs a bounded number of due timers; the rest stay due.
    pub fn tick(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        self.sync_late(now);
        self.send_delayed(now, out);
        self.report_drops(now, out);
        // Collect first, so that deadlines armed during this call wait for the next one and the loop ends.
        let mut due = Vec::new();
        while due.len() < MAX_DUE
            && let Some(timer) = self.schedule.take_due(now)
        {
            due.push(timer);
        }
        for (served, (deadline, asset)) in due.into_iter().enumerate() {
            match asset {
                _ if served > 0 && out.is_turn_over() => self.schedule.arm(asset, Some(deadline)),
                Asset::Stream(id) => {
                    if self.tick_stream(id, now) {
                        self.mark_dirty(id);
                        self.pump_stream(id, now, out);
                    }
                }
                Asset::Snapshot(id) => self.tick_snapshot(id, now, out),
                Asset::Restore(id) => self.tick_restore(id, now, out),
                Asset::Consumer(id) => {
                    let stream = self.streams.consumer(id).map(|entry| entry.stream);
                    match stream.and_then(|stream| self.busy_queue(stream)) {
                        Some(queue) => queue.record_due(id),
                        None => self.tick_consumer(id, now, out),
                    }
                }
            }
        }
    }

    /// Runs a consumer's due timers.
    pub(super) fn tick_consumer(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        self.with_consumer(id, now, out, |entry, turn| entry.consumer.tick(turn));
        self.write_consumer(id, now);
    }
}
