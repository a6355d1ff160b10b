//! The verdicts: which messages a stream must have, and which messages a consumer owes.
//!
//! Three questions decide the fate of a message in a stream. Has the message arrived? Has a request
//! or a limit removed the message? Has the retention policy removed the message? Each answer is
//! yes, no or maybe.

use super::consumers::Consumer;
use super::rules::{Origin, Retention, StreamRules, matches};
use super::{Entry, Ledger, MessageId, Outcome, Published, Stream, Survey, SurveyedStream};
use crate::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A bound on the subject, headers and framing of a stored message.
const OVERHEAD_BYTES: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    MustStay,
    /// With the reason for the uncertainty.
    MayStay(&'static str),
    /// With the reason.
    MustGo(&'static str),
}

/// Whether a message was removed. Of two causes, the greater decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Removed {
    No,
    Maybe,
    /// With the reason.
    Yes(&'static str),
}

impl Removed {
    fn by(reason: &'static str, is_possible: bool, is_certain: bool) -> Removed {
        match (is_possible, is_certain) {
            (_, true) => Removed::Yes(reason),
            (true, false) => Removed::Maybe,
            (false, false) => Removed::No,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Arrival {
    /// With the reason.
    Never(&'static str),
    /// With the reason for the uncertainty.
    Maybe(&'static str),
    Certain(Stay),
}

/// A message that a stream has stored, or will store, between `since` and `until`.
#[derive(Clone, Copy, Debug)]
struct Stay {
    sequence: Option<u64>,
    since: Time,
    until: Time,
}

/// The ledger's verdicts at one time.
pub(super) struct Judge<'a> {
    ledger: &'a Ledger,
    survey: &'a Survey,
    now: Time,
    /// The sequence of each message that the surveyed streams hold.
    present: &'a BTreeMap<&'a str, BTreeMap<MessageId, u64>>,
    /// What the limits of count and size do to each sequence of each stream.
    evictions: BTreeMap<&'a str, BTreeMap<u64, Removed>>,
    /// A bound on the size of any message.
    largest_bytes: u64,
}

impl<'a> Judge<'a> {
    pub(super) fn new(
        ledger: &'a Ledger,
        survey: &'a Survey,
        present: &'a BTreeMap<&'a str, BTreeMap<MessageId, u64>>,
        now: Time,
    ) -> Judge<'a> {
        let largest = ledger.messages.iter().map(|it| it.payload_bytes as u64).max().unwrap_or(0);
        let largest_bytes = largest + OVERHEAD_BYTES;
        let mut judge =
            Judge { ledger, survey, now, present, evictions: BTreeMap::new(), largest_bytes };
        for (name, surveyed) in &survey.streams {
            let evictions = judge.evictions_of(&ledger.streams[name], surveyed);
            judge.evictions.insert(name, evictions);
        }
        judge
    }

    pub(super) fn fate(&self, name: &str, id: MessageId) -> Fate {
        let stay = match self.arrival(name, id) {
            Arrival::Never(reason) => return Fate::MustGo(reason),
            Arrival::Maybe(reason) => return Fate::MayStay(reason),
            Arrival::Certain(stay) => stay,
        };
        match (self.removed(name, id, stay), self.consumed(name, id, stay)) {
            (Removed::Yes(reason), _) | (_, Removed::Yes(reason)) => Fate::MustGo(reason),
            (Removed::Maybe, _) => Fate::MayStay("a request or limit may have removed it"),
            (_, Removed::Maybe) => Fate::MayStay("retention may have removed it"),
            (Removed::No, Removed::No) => Fate::MustStay,
        }
    }

    /// Whether a consumer that exists must deliver a message.
    pub(super) fn owes(&self, name: &str, consumer: &Consumer, id: MessageId) -> bool {
        let stream = &self.ledger.streams[name];
        let (message, present) = (&self.ledger.messages[id], self.sequence_in(name, id));
        let sequence = match self.arrival(name, id) {
            _ if present.is_some() && !stream.is_doubted(message.sent) => present,
            Arrival::Certain(stay) if self.removed(name, id, stay) == Removed::No => stay.sequence,
            _ => return false,
        };
        let is_backlog = consumer.is_new
            && consumer.exists_since.is_some()
            && consumer.configs.always(|rules| rules.reads_backlog)
            && present.is_some();
        let may_lose_deliveries =
            self.ledger.is_disturbed && !consumer.configs.always(|rules| rules.is_reliable);
        (is_backlog || is_older(consumer, message))
            && selects(consumer, message, sequence)
            && !may_lose_deliveries
    }

    /// Whether a mirror or source must be able to read an origin.
    pub(super) fn is_linked(&self, copy: &str, origin: &str) -> bool {
        let (stream, source) = (&self.ledger.streams[copy], &self.ledger.streams[origin]);
        let has_rewound = self.ledger.with_origins(origin).iter().any(|it| it.lifetime.has_rewound);
        // A work queue gives a message to one consumer only.
        let has_rival = source.configs.ever(|rules| rules.limits.retention == Retention::WorkQueue)
            && (!source.consumers.is_empty() || source.lifetime.readers.len() > 1);
        let may_stop =
            stream.configs.ever(|rules| rules.may_refuse || (has_rewound && rules.is_mirror));
        self.survey.streams.contains_key(origin) && !has_rival && !may_stop
    }

    fn sequence_in(&self, name: &str, id: MessageId) -> Option<u64> {
        self.present.get(name)?.get(&id).copied()
    }

    fn arrival(&self, name: &str, id: MessageId) -> Arrival {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let is_copy = name != message.stream();
        let stay = match stream.entries.get(&id) {
            Some(Entry::Refused) => return Arrival::Never("its publisher was refused"),
            Some(Entry::Absent) if is_copy || !stream.doubts.is_empty() => {
                return Arrival::Maybe("it may return");
            }
            Some(Entry::Absent) => return Arrival::Never("it was absent at the last check"),
            Some(Entry::Stored { sequence, since, until }) => {
                Stay { sequence: Some(*sequence), since: *since, until: *until }
            }
            Some(Entry::Unanswered) if !self.will_fire(message) => {
                return Arrival::Maybe("its publisher has had no reply");
            }
            None if !self.may_be_copied(stream, id) => {
                return Arrival::Never("no origin offers it");
            }
            None if !self.will_be_copied(name, id) => {
                return Arrival::Maybe("it need not be copied");
            }
            Some(Entry::Unanswered) | None => {
                Stay { sequence: None, since: message.sent, until: Time::MAX }
            }
        };
        if !is_copy && stream.deleted.is_some_and(|sent| stay.until < sent) {
            Arrival::Never("its stream was deleted")
        } else if stream.is_doubted(stay.since) {
            Arrival::Maybe("its stream may have lost it")
        } else {
            Arrival::Certain(stay)
        }
    }

    /// Whether a message belongs to a schedule that nothing can remove before its time.
    fn will_fire(&self, message: &Published) -> bool {
        let Some(schedule) = message.schedule else { return false };
        let (name, stream) = (message.stream(), &self.ledger.streams[message.stream()]);
        let Arrival::Certain(stay) = self.arrival(name, schedule) else { return false };
        stream
            .configs
            .always(|rules| rules.limits.retention == Retention::Limits && !rules.may_refuse)
            && self.removed_from_outside(name, schedule, stay) == Removed::No
    }

    fn may_be_copied(&self, stream: &Stream, id: MessageId) -> bool {
        let subject = &self.ledger.messages[id].subject;
        let offers = |origin: &Origin| {
            let source = &self.ledger.streams[&origin.name];
            let is_in_origin = match source.entries.get(&id) {
                Some(entry) => *entry != Entry::Refused,
                None => self.may_be_copied(source, id),
            };
            is_in_origin && matches(&origin.filter, subject)
        };
        stream.configs.ever(|rules| rules.limits.origins.iter().any(offers))
    }

    fn will_be_copied(&self, name: &str, id: MessageId) -> bool {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        // What a copy does with these headers depends on its own settings and on timing.
        let has_instructions = message.schedule.is_some()
            || ["Nats-Rollup", "Nats-TTL", "Nats-Schedule", "Nats-Msg-Id"]
                .iter()
                .any(|it| message.header(it).is_some());
        let Some(rules) = stream.configs.confirmed.as_ref() else { return false };
        if has_instructions || !stream.configs.unconfirmed.is_empty() {
            return false;
        }

        rules.limits.origins.iter().any(|Origin { name: origin, filter }| {
            let source = &self.ledger.streams[origin];
            if !matches(filter, &message.subject)
                || !self.is_linked(name, origin)
                || source.is_doubted(message.sent)
            {
                return false;
            }
            // An interest stream drops the messages from before the copy has its consumer there.
            let waits_for_copy =
                source.configs.always(|it| it.limits.retention != Retention::Interest)
                    || (source.configs.always(|it| it.limits.retention == Retention::Interest)
                        && stream.linked_origins.contains(origin)
                        && source.doubts.is_empty());
            let is_kept = match self.arrival(origin, id) {
                Arrival::Certain(stay) => {
                    waits_for_copy && self.removed(origin, id, stay) == Removed::No
                }
                _ => false,
            };
            is_kept || self.sequence_in(origin, id).is_some()
        })
    }

    /// Whether anything but the retention policy has removed a message.
    fn removed(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let is_schedule = self.ledger.messages[id].header("Nats-Schedule").is_some();
        let by_firing = if is_schedule { Removed::Maybe } else { Removed::No };
        self.removed_from_outside(name, id, stay).max(by_firing)
    }

    fn removed_from_outside(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        self.removed_by_request(name, id, stay)
            .max(self.expired(name, id, stay))
            .max(self.evicted(name, stay))
    }

    fn removed_by_request(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let mut removed = Removed::No;
        if name != message.stream()
            && self.ledger.with_origins(name).iter().any(|it| it.lifetime.has_rollups)
        {
            removed = Removed::Maybe;
        }

        for removal in &stream.removals {
            let is_unbounded = removal.sequences == (0..u64::MAX);
            let is_in_range = stay.sequence.map(|sequence| removal.sequences.contains(&sequence));
            // A purge up to a sequence makes a mirror skip the messages that have yet to arrive.
            let is_over =
                removal.settled < stay.since && (is_unbounded || name == message.stream());
            let is_possible = removal.outcome != Outcome::Refused
                && !is_over
                && is_in_range != Some(false)
                && matches(&removal.filter, &message.subject);
            let is_earlier = match removal.rollup {
                Some(_) => is_in_range == Some(true) && !stream.is_doubted(removal.sent),
                None => stay.until < removal.sent && (is_unbounded || is_in_range == Some(true)),
            };
            let is_certain = is_possible
                && is_earlier
                && removal.outcome == Outcome::Confirmed
                && !removal.keeps_some
                && name == message.stream();
            removed = removed.max(Removed::by(
                "it was purged, deleted or rolled up",
                is_possible,
                is_certain,
            ));
        }
        removed
    }

    fn expired(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let is_past = |start: Time, age: Duration| start.saturating_add(age) <= self.now;
        let ttl = message.time_to_live().unwrap_or(Duration::MAX);
        let is_possible = is_past(message.sent, ttl)
            || stream.configs.ever(|it| is_past(message.sent, it.max_age));

        // A time to live overrides `max_age`, and means nothing to a copy that does not allow it.
        let age = match self.survey.streams.get(name) {
            Some(surveyed) if message.header("Nats-TTL").is_none() => surveyed.rules.max_age,
            _ if name == message.stream() => ttl,
            _ => Duration::MAX,
        };
        Removed::by("it has expired", is_possible, is_past(stay.until, age))
    }

    fn evicted(&self, name: &str, stay: Stay) -> Removed {
        let limits = Smallest::of(&self.ledger.streams[name]);
        let Some(surveyed) = self.survey.streams.get(name) else {
            return Removed::by("", limits.any(), false);
        };
        match stay.sequence {
            Some(sequence) => self.evictions[name].get(&sequence).copied().unwrap_or(Removed::No),
            None => {
                let count = surveyed.content.last_sequence;
                Removed::by(
                    "",
                    limits.are_exceeded(count, count, count * self.largest_bytes),
                    false,
                )
            }
        }
    }

    /// Goes through a stream from its end. A limit may have removed a message if all later
    /// sequences together exceed the limit, and must have if the later messages that are present do.
    fn evictions_of(&self, stream: &Stream, surveyed: &SurveyedStream) -> BTreeMap<u64, Removed> {
        let mut known = BTreeMap::new();
        for (id, entry) in &stream.entries {
            if let Entry::Stored { sequence, since, .. } = entry
                && !stream.is_doubted(*since)
            {
                known.insert(*sequence, &self.ledger.messages[*id]);
            }
        }

        let smallest = Smallest::of(stream);
        let (max_messages, max_bytes) = surveyed.rules.removes_beyond();
        let max_per_subject = surveyed.rules.limits.messages_per_subject;
        let (mut stored, mut present, mut unknown) = (Totals::default(), Totals::default(), 0);
        let mut evictions = BTreeMap::new();
        let first = known.keys().next().copied().unwrap_or(u64::MAX);
        for sequence in (first..=surveyed.content.last_sequence).rev() {
            if let Some(message) = known.get(&sequence) {
                let bytes = message.payload_bytes as u64;
                let of_subject = stored.add(&message.subject, bytes + OVERHEAD_BYTES);
                let is_possible = smallest.are_exceeded(
                    stored.messages + unknown,
                    of_subject + unknown,
                    stored.bytes + unknown * self.largest_bytes,
                );
                let is_certain = present.messages >= max_messages
                    || present.of_subject(&message.subject) >= max_per_subject
                    || present.bytes + bytes > max_bytes;
                evictions
                    .insert(sequence, Removed::by("it is beyond a limit", is_possible, is_certain));
            } else {
                unknown += 1;
            }
            if let Some(message) = surveyed.content.messages.get(&sequence) {
                present.add(&message.subject, message.payload.len() as u64);
            }
        }
        evictions
    }

    /// Whether the retention policy has removed a message.
    fn consumed(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let always = |retention| stream.configs.always(|rules| rules.limits.retention == retention);
        if always(Retention::Limits) {
            return Removed::No;
        }

        let consumers = stream.consumers.iter();
        let readers: Vec<_> = consumers
            .filter(|(_, it)| it.configs.ever(|rules| rules.matches(&message.subject)))
            .collect();
        let has_copies = !stream.lifetime.readers.is_empty();
        let may_have_finished = |consumer: &Consumer| {
            !consumer.configs.always(|rules| rules.is_reliable)
                || consumer.skipped_below > 1
                || consumer.deliveries.get(&id).is_some_and(|it| it.finished.is_some())
        };
        // A consumer that has nothing pending has also processed the unconfirmed acknowledgements.
        let has_finished = |(name, consumer): &(&String, &Consumer)| {
            let Some(delivery) = consumer.deliveries.get(&id) else { return false };
            let is_drained = self.survey.is_drained && self.has_consumer(message.stream(), name);
            let sent =
                if is_drained { delivery.finished } else { delivery.confirmed.map(|it| it.sent) };
            sent.is_some_and(|sent| consumer.remembers(sent) && sent > stay.since)
                && consumer
                    .configs
                    .always(|rules| rules.is_reliable && rules.matches(&message.subject))
        };
        let is_simple = !has_copies && !stream.was_restored && name == message.stream();

        if always(Retention::WorkQueue) {
            let is_possible = has_copies || readers.iter().any(|(_, it)| may_have_finished(it));
            return Removed::by(
                "it was acknowledged",
                is_possible,
                is_simple && readers.iter().any(has_finished),
            );
        }
        let is_held = readers.iter().any(|(consumer_name, consumer)| {
            self.has_consumer(name, consumer_name)
                && is_older(consumer, message)
                && selects(consumer, message, stay.sequence)
                && !may_have_finished(consumer)
        });
        let is_possible =
            !is_held || stream.configs.ever(|it| it.limits.retention == Retention::WorkQueue);
        // A restored stream without consumers keeps its messages, also beyond a check.
        let is_unwanted = always(Retention::Interest)
            && is_simple
            && id >= self.ledger.first_unchecked
            && readers.iter().all(has_finished);
        Removed::by("no consumer needs it", is_possible, is_unwanted)
    }

    fn has_consumer(&self, stream: &str, consumer: &str) -> bool {
        self.survey.streams.get(stream).is_some_and(|it| it.consumers.contains_key(consumer))
    }
}

/// Whether a consumer was confirmed before a message was sent.
fn is_older(consumer: &Consumer, message: &Published) -> bool {
    consumer.exists_since.is_some_and(|since| since <= message.sent)
}

/// Whether a message is within the filters and after the start of a consumer, whichever of its
/// configurations was in force.
fn selects(consumer: &Consumer, message: &Published, sequence: Option<u64>) -> bool {
    let sequence = sequence.unwrap_or(1);
    sequence >= consumer.skipped_below
        && consumer
            .configs
            .always(|rules| rules.matches(&message.subject) && sequence >= rules.start_sequence)
}

/// The smallest limits that may have made a stream remove messages since the last check.
struct Smallest {
    messages: u64,
    per_subject: u64,
    bytes: u64,
}

impl Smallest {
    fn of(stream: &Stream) -> Smallest {
        let seen = &stream.configs.seen;
        let smallest =
            |limit: fn(&StreamRules) -> u64| seen.iter().map(limit).min().unwrap_or(u64::MAX);
        Smallest {
            messages: smallest(|it| it.removes_beyond().0),
            per_subject: smallest(|it| it.limits.messages_per_subject),
            bytes: smallest(|it| it.removes_beyond().1),
        }
    }

    fn any(&self) -> bool {
        self.are_exceeded(u64::MAX, u64::MAX, u64::MAX)
    }

    fn are_exceeded(&self, messages: u64, of_subject: u64, bytes: u64) -> bool {
        messages > self.messages || of_subject > self.per_subject || bytes > self.bytes
    }
}

#[derive(Default)]
struct Totals<'a> {
    messages: u64,
    bytes: u64,
    subjects: BTreeMap<&'a str, u64>,
}

impl<'a> Totals<'a> {
    /// Returns the new number of messages with the subject.
    fn add(&mut self, subject: &'a str, bytes: u64) -> u64 {
        self.messages += 1;
        self.bytes += bytes;
        *self.subjects.entry(subject).or_default() += 1;
        self.of_subject(subject)
    }

    fn of_subject(&self, subject: &str) -> u64 {
        self.subjects.get(subject).copied().unwrap_or(0)
    }
}

impl Ledger {
    /// The messages that a stream had from `since` until `now` without a break, with their sequences.
    pub(super) fn certainly_stored(
        &self,
        name: &str,
        since: Time,
        now: Time,
    ) -> BTreeMap<MessageId, u64> {
        let (survey, present) = (Survey::default(), BTreeMap::new());
        let judge = Judge::new(self, &survey, &present, now);
        let mut stored = BTreeMap::new();
        for (id, entry) in self.streams.get(name).into_iter().flat_map(|stream| &stream.entries) {
            if let Entry::Stored { sequence, until, .. } = entry
                && *until <= since
                && judge.fate(name, *id) == Fate::MustStay
            {
                stored.insert(*id, *sequence);
            }
        }
        stored
    }

    /// The streams that may have a message: its own stream and the copies of that stream.
    pub(super) fn streams_of(&self, message: &Published) -> BTreeSet<&str> {
        let own = &self.streams[message.stream()];
        let has_own = |name: &&str| self.with_origins(name).iter().any(|it| std::ptr::eq(*it, own));
        self.streams.keys().map(String::as_str).filter(has_own).collect()
    }
}
