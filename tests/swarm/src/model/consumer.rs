//! The model of a consumer: its start position, its next delivery, and the effects of
//! acknowledgements and timeouts.

use super::pattern::{anything, between, refusal, success};
use super::stream::parse_time;
use super::{Body, CONSUMER_NOT_FOUND, Predicted, Stream, Window, settings, unpredictable_if};
use crate::Time;
use crate::ledger::rules::{ConsumerRules, Retention, elements, text};
use crate::program::Answer;
use crate::violation::{Checked, require};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The stored state has a precision of one second, so a restart can delay a timeout by this much.
const STORED_PRECISION: Duration = Duration::from_secs(1);

/// A delivery, with the numbers in its reply subject.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub body: Body,
    pub count: u64,
    pub sequence: u64,
    pub consumer_sequence: u64,
    /// The messages that are left; `None` if the stream was changing at the time.
    pub left: Option<u64>,
}

/// A message that awaits its acknowledgement.
#[derive(Clone, Copy)]
struct Pending {
    count: u64,
    timeout: Window,
    /// When the request was sent that has started the timeout.
    started: Time,
    /// The consumer sequence of the latest delivery; `None` if the place in the queue is unknown.
    place: Option<u64>,
}

#[derive(Clone)]
pub(crate) struct Consumer {
    pub config: Rc<Value>,
    pub rules: ConsumerRules,
    pub(super) max_ack_pending: u64,
    slack: Duration,

    /// The lowest sequence that can still be delivered for the first time.
    next: u64,
    /// The superseded values that `last_per_subject` leaves out.
    superseded: BTreeSet<u64>,
    /// The matching messages that the stream has stored below a start that lay beyond the stream's
    /// end. As on the Go server, `num_pending` may include those messages.
    stored_below_start: u64,
    deliveries: u64,
    last_delivered: u64,
    pending: BTreeMap<u64, Pending>,
    /// The messages that have reached `max_deliver`, and are no longer pending.
    exhausted: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
    /// When the latest pause ends.
    pause: Option<Window>,

    /// The consumer was built from an observed info, and has more exhausted messages than
    /// `exhausted` lists.
    pub(super) has_unknown_exhausted: bool,
    has_changed_filter: bool,
    /// As on the Go server, the ack floor can stay behind once a pending message was given up or removed.
    has_unclear_floor: bool,
    /// The latest message of a subject may have been removed, so after a restart `last_per_subject`
    /// could deliver a value that it has left out as superseded.
    has_lost_latest_value: bool,
    /// A crash may undo a delivery, an answer or the creation, because no later acknowledgement was
    /// confirmed.
    pub has_unconfirmed: bool,
}

impl Consumer {
    fn new(stream: &Stream, config: &Value, next: u64) -> Predicted<Consumer> {
        let rules = ConsumerRules::new(config);
        unpredictable_if(rules.may_expire, "a consumer may expire")?;
        unpredictable_if(!rules.keeps_order, "a consumer holds messages back")?;
        unpredictable_if(config["priority_policy"] == "pinned_client", "a pin may expire")?;
        Ok(Consumer {
            config: Rc::new(config.clone()),
            rules,
            max_ack_pending: settings::max_ack_pending(&stream.config, config),
            slack: stream.slack,
            next,
            superseded: BTreeSet::new(),
            stored_below_start: 0,
            deliveries: 0,
            last_delivered: 0,
            pending: BTreeMap::new(),
            exhausted: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            pause: None,
            has_unknown_exhausted: false,
            has_changed_filter: false,
            has_unclear_floor: false,
            has_lost_latest_value: false,
            has_unconfirmed: false,
        })
    }

    /// A consumer at the start that its deliver policy names.
    fn starting(stream: &Stream, config: &Value) -> Predicted<Consumer> {
        let mut consumer = Consumer::new(stream, config, 1)?;
        // The creation of an ephemeral consumer waits for no sync.
        consumer.has_unconfirmed = consumer.rules.is_ephemeral;
        let mut matching = Vec::from_iter(consumer.undelivered(stream));
        consumer.next = match config["deliver_policy"].as_str().unwrap_or("all") {
            "new" => stream.last_sequence + 1,
            "last" if consumer.rules.filters.is_empty() => {
                let may_be_gap = stream.highest_sequence() > stream.last_sequence;
                unpredictable_if(may_be_gap, "a mirror may end in a gap")?;
                stream.last_sequence.max(1)
            }
            "last" => matching.pop().unwrap_or(1),
            "by_start_sequence" => consumer.rules.start_sequence,
            "by_start_time" => stream.sequence_at(&config["opt_start_time"])?,
            "last_per_subject" => {
                let mut subjects = BTreeSet::new();
                let is_superseded = |it: &u64| !subjects.insert(&stream.messages[it].body.subject);
                consumer.superseded = matching.into_iter().rev().filter(is_superseded).collect();
                1
            }
            _ => 1,
        };
        Ok(consumer)
    }

    /// A drained consumer with this info.
    pub(super) fn observed(stream: &Stream, info: &Value) -> Predicted<Consumer> {
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let mut consumer = Consumer::new(stream, &info["config"], 1)?;
        let position = number(&info["delivered"]["stream_seq"]);
        let is_ahead = position.max(consumer.rules.start_sequence) > stream.last_sequence;
        unpredictable_if(is_ahead, "a consumer may wait beyond the end")?;
        unpredictable_if(info["paused"] == true, "a pause is under way")?;

        consumer.next = consumer.undelivered(stream).last().unwrap_or(0).max(position) + 1;
        consumer.deliveries = number(&info["delivered"]["consumer_seq"]);
        consumer.has_unknown_exhausted =
            consumer.rules.max_deliver == 1 || number(&info["num_redelivered"]) > 0;
        consumer.has_changed_filter = true;
        consumer.has_unclear_floor = consumer.rules.max_deliver < u64::MAX;
        Ok(consumer)
    }

    /// Whether the consumer is stored in another way, or on other servers, than its stream.
    pub(super) fn has_own_storage(&self) -> bool {
        self.rules.is_in_memory || self.rules.replicas > 0
    }

    /// The sequences that have yet to get their first delivery.
    pub(crate) fn undelivered(&self, stream: &Stream) -> impl Iterator<Item = u64> {
        let later = stream.messages.range(self.next..);
        let wanted = later.filter(|(at, it)| {
            !self.superseded.contains(at) && self.rules.matches(&it.body.subject)
        });
        wanted.map(|(sequence, _)| *sequence)
    }

    /// The sequences that the consumer may still deliver, for the first time or again.
    pub(crate) fn owed(&self, stream: &Stream) -> impl Iterator<Item = u64> {
        self.pending.keys().copied().chain(self.undelivered(stream))
    }

    /// Whether an interest stream must keep a message for this consumer.
    pub(super) fn needs(&self, sequence: u64, body: &Body) -> bool {
        let is_open = self.pending.contains_key(&sequence) || self.exhausted.contains(&sequence);
        (sequence >= self.next || is_open) && self.rules.matches(&body.subject)
    }

    /// Whether the consumer will skip some messages that match its filters, without delivering
    /// them.
    pub(super) fn will_skip(&self, stream: &Stream) -> bool {
        self.next > stream.last_sequence + 1 || self.superseded.range(self.next..).next().is_some()
    }

    /// Whether a pending message has had its last delivery.
    fn is_spent(&self, pending: &Pending) -> bool {
        pending.count >= self.rules.max_deliver
    }

    /// Whether any delivered message may still be unacknowledged.
    pub(super) fn has_open(&self) -> bool {
        !self.pending.is_empty() || self.has_given_up()
    }

    /// Whether any unacknowledged message may have had its last delivery.
    pub(super) fn has_given_up(&self) -> bool {
        !self.exhausted.is_empty()
            || self.has_unknown_exhausted
            || self.pending.values().any(|it| self.is_spent(it))
    }

    /// The sequences that await their acknowledgement, in ascending order.
    pub(super) fn pending_sequences(&self) -> impl Iterator<Item = u64> {
        self.pending.keys().copied()
    }

    /// Whether the consumer has delivered messages, and its ack floor may lie before the sequence
    /// that precedes the stream's first message.
    pub(super) fn may_have_low_floor(&self, stream: &Stream) -> bool {
        let start = stream.messages.keys().next().map_or(stream.last_sequence, |first| first - 1);
        let acknowledged = self.acknowledged.range(start..).next();
        let has_passed = acknowledged.is_some_and(|it| self.pending.range(..it).next().is_none());
        self.deliveries > 0 && start > 0 && (self.has_unclear_floor || !has_passed)
    }

    /// Whether the last delivery of a pending message has timed out.
    pub(crate) fn has_spent(&self, now: Time) -> bool {
        self.pending.values().any(|it| self.is_spent(it) && it.timeout.latest <= now)
    }

    /// The windows in which a timeout, or the end of a pause, can cause a delivery.
    pub(crate) fn timers(&self) -> impl Iterator<Item = Window> {
        self.pending.values().map(|it| it.timeout).chain(self.pause)
    }

    /// Returns the time window of the next delivery, if a timer triggers that delivery and has no
    /// other effect.
    pub(crate) fn next_wake_up(&self, stream: &Stream, now: Time) -> Option<Window> {
        if let Some(pause) = self.pause.filter(|it| now <= it.latest) {
            let has_message = self.pending.is_empty() && self.undelivered(stream).next().is_some();
            return has_message.then_some(pause);
        }
        let has_spent = self.pending.values().any(|it| self.is_spent(it));
        let first = self.pending.values().map(|it| it.timeout).min()?;
        (!has_spent && self.choices(stream, now).is_empty()).then_some(first)
    }

    /// The sequences that the next delivery may have. There are several only if timeouts coincide.
    pub(crate) fn choices(&self, stream: &Stream, now: Time) -> Vec<u64> {
        if self.pause.is_some_and(|it| now < it.earliest) {
            return Vec::new();
        }
        let timed_out = self.pending.iter().filter(|(_, it)| it.timeout.earliest <= now);
        let (spent, due): (Vec<_>, Vec<_>) = timed_out.partition(|(_, it)| self.is_spent(it));
        if due.is_empty() {
            let has_room = ((self.pending.len() - spent.len()) as u64) < self.max_ack_pending;
            let next = if has_room { self.undelivered(stream).next() } else { None };
            return Vec::from_iter(next);
        }

        let precedes = |one: &(&u64, &Pending), other: &(&u64, &Pending)| {
            // Equal windows of timers that have started at different times are a coincidence.
            let is_tie = (one.1.timeout, one.1.started) == (other.1.timeout, other.1.started)
                && one.1.place.is_some();
            one.1.timeout.latest < other.1.timeout.earliest
                || (is_tie && one.0 < other.0 && one.1.place < other.1.place)
        };
        let first = due.iter().filter(|it| !due.iter().any(|other| precedes(other, it)));
        first.map(|(sequence, _)| **sequence).collect()
    }

    /// Gives up on the messages whose last allowed delivery has timed out. A server does so only
    /// when it looks for the next message to deliver.
    pub(super) fn give_up_spent(&mut self, now: Time) {
        if self.pause.is_none_or(|it| it.latest < now) {
            let max_deliver = self.rules.max_deliver;
            let is_over = |it: &Pending| it.count >= max_deliver && it.timeout.latest <= now;
            self.exhausted.extend(self.pending.iter().filter(|(_, it)| is_over(it)).map(|it| it.0));
            self.pending.retain(|_, it| !is_over(it));
        }
    }

    /// How long the consumer waits for the acknowledgement of delivery number `count`.
    fn ack_wait(&self, count: u64) -> Duration {
        let backoff = elements(&self.config["backoff"]).take(count as usize).last();
        let nanos = backoff.unwrap_or(&self.config["ack_wait"]).as_u64();
        nanos.map_or(Duration::from_secs(30), Duration::from_nanos)
    }

    /// How long a message waits after a NAK that names no delay.
    fn nak_delay(&self, count: u64) -> Option<Duration> {
        let list = text(&self.config["metadata"]["nak_backoff"]);
        let entry = list.split_terminator(',').take(count as usize).last()?;
        let millis = entry.trim_end_matches("ms").parse().expect("programs give milliseconds");
        (count < self.rules.max_deliver).then_some(Duration::from_millis(millis))
    }

    /// Returns the messages that an answer has finished.
    fn answer(&mut self, sequence: u64, answer: Answer, when: Window) -> Vec<u64> {
        if answer.is_final() {
            let first = if self.rules.is_explicit { sequence } else { 0 };
            let covered = first..=sequence;
            let mut finished = Vec::from_iter(self.pending.range(covered.clone()).map(|it| *it.0));
            self.acknowledged.extend(&finished);
            finished.extend(self.exhausted.range(covered.clone()));
            self.pending.retain(|at, _| !covered.contains(at));
            self.exhausted.retain(|at| !covered.contains(at));
            self.has_unconfirmed = answer == Answer::Ack || finished.is_empty();
            return finished;
        }

        let Some(Pending { count, timeout, place, .. }) = self.pending.get(&sequence).copied()
        else {
            return Vec::new();
        };
        let delay = match answer {
            Answer::Nak => self.nak_delay(count),
            // The NAK's delay replaces only the first value of `backoff`, so a later delivery also
            // waits for the difference between its own value and the first.
            Answer::NakWithDelay => {
                Some(Answer::NAK_DELAY + self.ack_wait(count) - self.ack_wait(1))
            }
            _ => Some(self.ack_wait(count)),
        };
        let mut changed = delay.map_or(when, |it| when.later_by(it).extended_by(self.slack));
        if timeout.earliest <= when.latest {
            // The timeout may have passed before this answer, so the message may already be queued
            // for redelivery, or given up.
            changed.earliest = timeout.earliest;
        }
        self.pending
            .insert(sequence, Pending { count, timeout: changed, started: when.earliest, place });
        self.has_unconfirmed = true;
        Vec::new()
    }

    /// Notes a message that the stream has stored.
    pub(super) fn notice(&mut self, sequence: u64, body: &Body) {
        self.stored_below_start +=
            u64::from(sequence < self.next && self.rules.matches(&body.subject));
    }

    /// Forgets a message that has left the stream.
    pub(super) fn forget(&mut self, sequence: u64) {
        self.has_unclear_floor |= self.pending.remove(&sequence).is_some();
        self.exhausted.remove(&sequence);
        self.acknowledged.remove(&sequence);
        self.has_lost_latest_value |= !self.superseded.remove(&sequence)
            && self.superseded.range(..sequence).next_back().is_some_and(|it| *it >= self.next);
    }

    fn update(&mut self, stream: &Stream, config: &Value, when: Window) -> Predicted {
        const FIXED: [&str; 7] = [
            "ack_policy",
            "deliver_policy",
            "opt_start_seq",
            "opt_start_time",
            "mem_storage",
            "deliver_subject",
            "max_waiting",
        ];
        let is_changed =
            |field: &&str| !config[field].is_null() && config[field] != self.config[field];
        unpredictable_if(FIXED.iter().any(is_changed), "an update changes a fixed setting")?;
        let changed = Consumer::new(stream, config, self.next)?;
        let has_new_limit = changed.rules.max_deliver != self.rules.max_deliver;
        unpredictable_if(
            has_new_limit && self.has_open(),
            "a message may or may not be given up yet",
        )?;

        if changed.rules.filters != self.rules.filters {
            // The server's read position in the stream is somewhere between the last delivery and
            // the next, so it may already have passed a message that the new filter matches.
            let reach = self.undelivered(stream).next().unwrap_or(u64::MAX);
            let may_be_passed = changed.undelivered(stream).next().is_some_and(|it| it < reach);
            let mut open = self.pending.keys().chain(&self.exhausted);
            let is_left_out =
                open.any(|it| !changed.rules.matches(&stream.messages[it].body.subject));
            let is_unclear =
                may_be_passed || is_left_out || config["deliver_policy"] == "last_per_subject";
            unpredictable_if(is_unclear, "a new filter meets a position that nobody shows")?;
            self.has_changed_filter = true;
        }

        let waits = |it: &Consumer| [it.ack_wait(1), it.ack_wait(2)];
        if waits(&changed) != waits(self) {
            let longest = changed.ack_wait(1).max(changed.ack_wait(2));
            self.blur_timeouts(when.earliest, when.latest + longest + self.slack);
        }
        (self.config, self.rules) = (changed.config, changed.rules);
        self.max_ack_pending = changed.max_ack_pending;
        Ok(())
    }

    /// Widens the timeout window of every pending message to include `earliest` and `latest`.
    fn blur_timeouts(&mut self, earliest: Time, latest: Time) {
        for pending in self.pending.values_mut() {
            pending.timeout.earliest = pending.timeout.earliest.min(earliest);
            pending.timeout.latest = pending.timeout.latest.max(latest);
            pending.place = None;
        }
    }

    pub(super) fn reopen(&mut self, now: Time) -> Predicted {
        unpredictable_if(self.has_lost_latest_value, "a superseded value may return")?;
        self.restart_timeouts(now);
        Ok(())
    }

    /// A new leader does not know which messages were queued for redelivery, and first gives the
    /// workers time to answer. Meanwhile, new messages overtake the overdue messages.
    pub(super) fn restart_timeouts(&mut self, now: Time) {
        let longest = self.ack_wait(1).max(self.ack_wait(2));
        self.blur_timeouts(Time::MAX, now + longest + STORED_PRECISION + self.slack);
    }

    fn reset(&mut self, stream: &Stream, sequence: u64) -> Predicted<Value> {
        let policy = self.config["deliver_policy"].as_str().unwrap_or("all");
        let next = if sequence == 0 {
            let has_clear_floor =
                policy == "all" && !self.has_changed_filter && !self.has_unclear_floor;
            unpredictable_if(!has_clear_floor, "the ack floor may pass skipped messages")?;
            self.pending.keys().next().copied().unwrap_or(self.next)
        } else {
            unpredictable_if(policy == "by_start_time", "the start may have moved")?;
            if !self.rules.reads_backlog || sequence < self.rules.start_sequence {
                return Ok(refusal(10204));
            }
            sequence
        };
        let fresh = Consumer::new(stream, &self.config, next)?;
        *self = Consumer { pause: self.pause, max_ack_pending: self.max_ack_pending, ..fresh };
        Ok(success(if sequence == 0 { json!({}) } else { json!({ "reset_seq": sequence }) }))
    }

    /// The pattern of a page of the unacknowledged messages.
    fn unacked(&self, request: &Value) -> Value {
        if self.has_unknown_exhausted || self.rules.max_deliver == 1 {
            return success(json!({}));
        }
        let pending = self.pending.iter().map(|(at, it)| match self.is_spent(it) {
            true => (*at, json!({ "seq": at })),
            false => (*at, json!({ "seq": at, "state": "pending", "deliveries": it.count })),
        });
        let exhausted =
            self.exhausted.iter().map(|at| (*at, json!({ "seq": at, "state": "exhausted" })));
        let open = BTreeMap::from_iter(pending.chain(exhausted));

        let mut rest = open.range(request["seq"].as_u64().unwrap_or(0)..);
        let size = request["limit"].as_u64().unwrap_or(256) as usize;
        let page = Vec::from_iter(rest.by_ref().take(size).map(|(_, pattern)| pattern));
        success(json!({ "messages": page, "next_seq": rest.next().map(|(at, _)| at) }))
    }

    /// The pattern of the consumer's info.
    pub(crate) fn info(&self, stream: &Stream, now: Time) -> Value {
        let is_live = |it: &&Pending| !self.is_spent(it) || now < it.timeout.earliest;
        let live = self.pending.iter().filter(|(_, it)| is_live(it)).map(|(sequence, _)| *sequence);
        let live = Vec::from_iter(live);
        // Positions may or may not include the sequences that the consumer will skip.
        let end = self.next.max(stream.highest_sequence() + 1);
        let upcoming = self.undelivered(stream).next().unwrap_or(end);
        let first_pending = self.pending.keys().next().copied().unwrap_or(u64::MAX);
        let last_passed = self.acknowledged.range(..first_pending).next_back();
        let floor = if self.has_unclear_floor { 0 } else { last_passed.copied().unwrap_or(0) };

        let undelivered = self.undelivered(stream).count() as u64;
        let mut info = json!({
            "num_pending": between(undelivered, undelivered + self.stored_below_start),
            "num_ack_pending": between(live.len() as u64, self.pending.len() as u64),
            "delivered": {
                "consumer_seq": self.deliveries,
                "stream_seq": between(self.last_delivered, upcoming - 1),
            },
            "ack_floor": { "stream_seq": between(floor, live.first().unwrap_or(&upcoming) - 1) },
        });
        if !self.has_unknown_exhausted && self.rules.max_deliver > 1 {
            let repeated = self.pending.values().filter(|it| it.count > 1);
            info["num_redelivered"] = (repeated.count() + self.exhausted.len()).into();
        }
        success(info)
    }
}

impl Stream {
    /// Handles `CONSUMER.VERB.STREAM.NAME`.
    pub(super) fn call_consumer(
        &mut self,
        verb: &str,
        name: &str,
        body: &Value,
        when: Window,
    ) -> Predicted<Value> {
        let config = &body["config"];
        if verb == "CREATE"
            && let Some(code) = settings::consumer_error(self, name, config)
        {
            return Ok(refusal(code));
        }
        let Some(mut consumer) = self.consumers.remove(name) else {
            unpredictable_if(verb == "RESET", "nobody answers")?;
            if verb != "CREATE" {
                return Ok(refusal(CONSUMER_NOT_FOUND));
            }
            self.consumers.insert(name.to_owned(), Consumer::starting(self, config)?);
            return Ok(success(json!({})));
        };

        let reply = match verb {
            "DELETE" => return Ok(success(json!({ "success": true }))),
            "CREATE" => {
                consumer.update(self, config, when)?;
                let may_share = self.rules.limits.retention == Retention::WorkQueue
                    && consumer.rules.filters.is_empty()
                    && !self.consumers.is_empty();
                unpredictable_if(may_share, "two consumers compete for the jobs of a work queue")?;
                success(json!({}))
            }
            "RESET" => consumer.reset(self, body["seq"].as_u64().unwrap_or(0))?,
            "PAUSE" => {
                let end = parse_time(&text(&body["pause_until"]));
                let window = Window { earliest: end, latest: end.max(when.latest) + self.slack };
                consumer.pause = (end > when.earliest).then_some(window);
                success(json!({}))
            }
            "UNACKED" => consumer.unacked(body),
            "INFO" => consumer.info(self, when.latest),
            _ => anything(),
        };
        self.consumers.insert(name.to_owned(), consumer);
        Ok(reply)
    }

    pub(super) fn answer(&mut self, name: &str, sequence: u64, answer: Answer, when: Window) {
        let consumer = self.consumers.get_mut(name).expect("only a consumer delivers");
        let finished = consumer.answer(sequence, answer, when);
        if self.rules.limits.retention == Retention::WorkQueue {
            self.remove(&finished);
        }
    }

    pub(super) fn deliver(&mut self, name: &str, delivery: &Delivery, when: Window) -> Checked {
        let Delivery { body, count, sequence, consumer_sequence, left } = delivery;
        let (stream, consumer) = (text(&self.config["name"]), &self.consumers[name]);
        let choices = consumer.choices(self, when.latest);
        require!(
            choices.contains(sequence),
            WrongDelivery,
            &stream,
            "{stream}.{name} has delivered sequence {sequence} instead of one of {choices:?}"
        );
        let stored = &self.messages[sequence].body;
        require!(
            **stored == *body,
            Changed,
            &stream,
            "sequence {sequence} is delivered with {:?}",
            body.headers
        );

        let before = consumer.pending.get(sequence).map_or(0, |it| it.count);
        let rest = consumer.undelivered(self).filter(|it| it != sequence).count() as u64;
        let rest = left.map_or(rest, |it| it.clamp(rest, rest + consumer.stored_below_start));
        let (expected, found) = (
            [before + 1, consumer.deliveries + 1, rest],
            [*count, *consumer_sequence, left.unwrap_or(rest)],
        );
        require!(
            found == expected,
            WrongCount,
            &stream,
            "{stream}.{name} delivers {sequence} with the count, consumer sequence and rest {found:?} instead of {expected:?}"
        );

        let consumer = self.consumers.get_mut(name).expect("the consumer was just read");
        if before == 0 {
            consumer.give_up_spent(when.latest);
            consumer.next = sequence + 1;
            consumer.last_delivered = *sequence;
        }
        consumer.deliveries += 1;
        consumer.has_unclear_floor |= *count >= consumer.rules.max_deliver;
        consumer.has_unconfirmed = true;
        if consumer.rules.needs_no_acks {
            consumer.acknowledged.insert(*sequence);
            self.release();
            self.removed.clear();
        } else {
            let timeout = when.later_by(consumer.ack_wait(*count)).extended_by(self.slack);
            consumer.pending.insert(
                *sequence,
                Pending {
                    count: *count,
                    timeout,
                    started: when.earliest,
                    place: Some(*consumer_sequence),
                },
            );
        }
        Ok(())
    }
}
