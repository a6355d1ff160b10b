//! The verdicts: which messages a stream must have, and which messages a consumer owes.
//!
//! Three questions decide the fate of a message in a stream. Has the message arrived? Has a request
//! or a limit removed the message? Has the retention policy removed the message? Each answer is
//! yes, no or maybe.

use super::consumers::Consumer;
use super::rules::{ConsumerRules, Origin, Retention, StreamRules, matches};
use super::{
    Entry, Ledger, MessageId, NEXT_CHECK, Outcome, Published, Stream, Survey, SurveyedStream,
};
use crate::Time;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// A bound on the subject, headers and framing of a stored message.
pub(crate) const OVERHEAD_BYTES: u64 = 600;

const MAY_BE_LOST: &str = "its stream may have lost it";
const MAY_BE_FULL: &str = "the copy may be full";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    MustStay,
    /// The stream may or may not have the message. The text is the reason for the uncertainty.
    MayStay(&'static str),
    /// The stream must not have the message. The text is the reason.
    MustGo(&'static str),
}

/// Whether a message was removed. If there are two causes, the greater value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Removed {
    No,
    Maybe,
    /// The message was certainly removed. The text is the reason.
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
    /// The message has certainly not arrived. The text is the reason.
    Never(&'static str),
    /// The message may have arrived. The text is the reason for the uncertainty.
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
    /// For each sequence of each stream, whether the limits on count and size have removed the
    /// message.
    evictions: BTreeMap<&'a str, BTreeMap<u64, Removed>>,
    /// A bound on the size of any message.
    largest_bytes: u64,
    /// The streams that may be refusing messages now.
    refusing: Vec<&'a str>,
    /// How many messages have each `Nats-Msg-Id`.
    uses_of_ids: BTreeMap<&'a str, usize>,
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
        let mut judge = Judge {
            ledger,
            survey,
            now,
            present,
            evictions: BTreeMap::new(),
            largest_bytes,
            refusing: Vec::new(),
            uses_of_ids: BTreeMap::new(),
        };
        for (name, surveyed) in &survey.streams {
            let evictions = judge.evictions_of(name, surveyed);
            judge.evictions.insert(name, evictions);
            if may_be_refusing(surveyed, largest_bytes) {
                judge.refusing.push(name);
            }
        }
        for (id, message) in ledger.messages.iter().enumerate() {
            if let Some(message_id) = message.header("Nats-Msg-Id")
                && ledger.streams[message.stream()].entries.get(&id) != Some(&Entry::Refused)
            {
                *judge.uses_of_ids.entry(message_id).or_default() += 1;
            }
        }
        judge
    }

    pub(super) fn fate(&self, name: &str, id: MessageId) -> Fate {
        let stay = match self.arrival(name, id) {
            Arrival::Never(reason) => return Fate::MustGo(reason),
            Arrival::Maybe(reason) => return Fate::MayStay(reason),
            Arrival::Certain(stay) => stay,
        };
        let has_moved =
            self.sequence_in(name, id).zip(stay.sequence).is_some_and(|(at, was)| at != was);
        if has_moved && self.ledger.has_rewound(name) {
            return Fate::MayStay("it was stored again");
        }
        match (self.removed(name, id, stay), self.consumed(name, id, stay)) {
            (Removed::Yes(reason), _) | (_, Removed::Yes(reason)) => Fate::MustGo(reason),
            (Removed::Maybe, _) => Fate::MayStay("a request or limit may have removed it"),
            (_, Removed::Maybe) => Fate::MayStay("retention may have removed it"),
            (Removed::No, Removed::No) => Fate::MustStay,
        }
    }

    /// Returns `Ok` if the consumer, provided that it exists, must deliver the message. Otherwise
    /// returns the reason why it need not.
    pub(super) fn owes(
        &self,
        name: &str,
        consumer: &Consumer,
        id: MessageId,
    ) -> Result<(), &'static str> {
        let stream = &self.ledger.streams[name];
        let (message, present) = (&self.ledger.messages[id], self.sequence_in(name, id));
        let sequence = match self.arrival(name, id) {
            _ if present.is_some() && !stream.is_doubted(message.sent) => present,
            Arrival::Certain(stay) if stream.is_doubted(stay.since) => return Err(MAY_BE_LOST),
            Arrival::Certain(stay) if self.removed(name, id, stay) == Removed::No => stay.sequence,
            Arrival::Certain(_) => return Err("a request or limit may have come first"),
            Arrival::Maybe(reason) | Arrival::Never(reason) => return Err(reason),
        };
        let is_backlog = consumer.is_new
            && consumer.exists_since.is_some()
            && consumer.configs.always(|rules| rules.reads_backlog)
            && present.is_some();
        if self.may_have_returned(name, id, sequence) {
            Err("a request or limit may have come first")
        } else if !is_backlog && !is_older(consumer, message) {
            Err("the consumer may be later")
        } else if !selects(consumer, message, sequence) {
            Err("a filter or reset may have skipped it")
        } else if self.ledger.may_lose_delivery(message.sent)
            && !consumer.configs.always(|rules| rules.is_reliable)
        {
            Err("the consumer need not repeat a lost delivery")
        } else {
            Ok(())
        }
    }

    /// Whether a restart may have undone the removal of a message, which the consumers have
    /// forgotten by then.
    pub(super) fn may_have_returned(
        &self,
        name: &str,
        id: MessageId,
        sequence: Option<u64>,
    ) -> bool {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        // A restart can undo a purge whose sync has failed, after the consumer has already skipped
        // the purged messages. The same applies to a rollup if the disk of the only replica fails
        // to write the rollup's message.
        let has_failed_disk = self.ledger.has_failed_disk(name);
        let may_be_purged = stream.removals.iter().any(|removal| {
            removal.outcome == Outcome::Unknown
                && (removal.rollup.is_none() || has_failed_disk)
                && message.sent <= removal.sent
                && sequence.is_none_or(|sequence| removal.sequences.contains(&sequence))
                && matches(&removal.filter, &message.subject)
        });
        // A restart can also undo the removals caused by the limits of an update whose sync has
        // failed.
        let stay = Stay { sequence, since: message.sent, until: self.now };
        let may_be_evicted = has_failed_disk
            && !stream.configs.unconfirmed.is_empty()
            && self.expired(name, id, stay).max(self.evicted(name, stay)) != Removed::No;
        // A publish that a failed write or a power loss has undone may have pushed the message
        // beyond a limit until the restart. `docs/limitations.md` lists all these cases.
        let may_be_displaced = (has_failed_disk || stream.lifetime.has_lost_power_alone)
            && Smallest::of(stream).any()
            && stream.entries.range(id + 1..).any(|(_, entry)| *entry == Entry::Unanswered)
            && self.may_be_outnumbered(name, stay);
        may_be_purged || may_be_evicted || may_be_displaced
    }

    /// Whether a stream has certainly never had a message.
    pub(super) fn never_had(&self, name: &str, id: MessageId) -> bool {
        matches!(self.arrival(name, id), Arrival::Never(_))
    }

    /// Whether a stream may be refusing messages now.
    pub(super) fn may_be_refusing(&self, name: &str) -> bool {
        self.refusing.contains(&name)
    }

    /// Returns the reason, if there is one, why a mirror or source may be unable to read its origin
    /// now.
    pub(super) fn obstacle(&self, copy: &str, origin: &str) -> Option<&'static str> {
        let (stream, source) = (&self.ledger.streams[copy], &self.ledger.streams[origin]);
        // A work queue gives a message to one consumer only.
        let has_rival = source.configs.ever(|rules| rules.limits.retention == Retention::WorkQueue)
            && (!source.consumers.is_empty() || source.lifetime.readers.len() > 1);
        if !self.survey.streams.contains_key(origin) || !self.survey.streams.contains_key(copy) {
            Some("the copy or its origin is gone")
        } else if has_rival {
            Some("a worker may have taken the job from the copy")
        } else if self.may_be_refusing(copy) {
            Some(MAY_BE_FULL)
        } else if self.ledger.has_rewound(origin)
            && stream.configs.ever(|rules| rules.is_mirror)
            && (stream.configs.ever(|rules| !rules.is_mirror)
                || !self.survey.streams[copy].connected_origins.contains(origin))
        {
            // Only a mirror that reports an error for its origin may have stopped.
            Some("the mirror may have stopped")
        } else if self.ledger.has_go_peer
            && self.ledger.has_rewound(origin)
            && stream.configs.ever(|rules| rules.is_mirror)
        {
            Some("a group with a Go member tells its mirrors nothing of reused sequences")
        } else {
            None
        }
    }

    /// Returns the sequence and time that a mirror must give a message, which are the same as in
    /// the mirror's origin.
    fn mirrored(&self, name: &str, id: MessageId) -> Option<Stay> {
        let stream = &self.ledger.streams[name];
        let origin = stream.lifetime.origins.first()?;
        if !stream.configs.always(|rules| rules.is_mirror) || self.ledger.has_rewound(origin) {
            return None;
        }
        let since = self.ledger.messages[id].sent;
        match self.ledger.streams[origin].entries.get(&id) {
            Some(&Entry::Stored { sequence, until, .. }) => {
                Some(Stay { sequence: Some(sequence), since, until })
            }
            _ => Some(Stay {
                sequence: Some(self.sequence_in(origin, id)?),
                since,
                until: Time::MAX,
            }),
        }
    }

    pub(super) fn sequence_in(&self, name: &str, id: MessageId) -> Option<u64> {
        self.present.get(name)?.get(&id).copied()
    }

    fn arrival(&self, name: &str, id: MessageId) -> Arrival {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let is_copy = name != message.stream();
        let unplaced = Stay { sequence: None, since: message.sent, until: Time::MAX };
        let stay = match stream.entries.get(&id) {
            Some(Entry::Refused) => return Arrival::Never("its publisher was refused"),
            Some(Entry::Absent) if is_copy || !stream.doubts.is_empty() => {
                return Arrival::Maybe("it may return");
            }
            // The expiry may have no record on a failing disk, and an update may end `max_age`.
            Some(Entry::Absent)
                if stream.may_undo_removals() && stream.lifetime.events.contains("read error") =>
            {
                return Arrival::Maybe("its removal may not have been written");
            }
            Some(Entry::Absent) => return Arrival::Never("it was absent at the last check"),
            Some(Entry::Stored { sequence, since, until }) => {
                Stay { sequence: Some(*sequence), since: *since, until: *until }
            }
            Some(Entry::Unanswered) if message.schedule.is_some() && !self.will_fire(message) => {
                return match message.schedule.map(|schedule| self.arrival(name, schedule)) {
                    Some(Arrival::Never("its publisher was refused")) => {
                        Arrival::Never("its schedule was refused")
                    }
                    _ => Arrival::Maybe("its schedule need not fire"),
                };
            }
            Some(Entry::Unanswered) if message.schedule.is_none() => {
                return Arrival::Maybe("its publisher has had no reply");
            }
            None if !self.may_be_copied(stream, id) => {
                return Arrival::Never("no origin offers it");
            }
            None => {
                let stay = self.mirrored(name, id).unwrap_or(unplaced);
                match self.will_be_copied(name, id) {
                    Ok(()) => stay,
                    // Whether or not the mirror has stored the message, the mirror's own limits
                    // would remove the message.
                    Err(_) if matches!(self.beyond_limits(name, id, stay), Removed::Yes(_)) => stay,
                    Err(reason) => return Arrival::Maybe(reason),
                }
            }
            Some(Entry::Unanswered) => unplaced,
        };
        if !is_copy && stream.deleted.is_some_and(|sent| stay.until < sent) {
            Arrival::Never("its stream was deleted")
        } else if !is_copy && stream.undone.start < message.sent && stay.until < stream.undone.end {
            Arrival::Never("it is later than the restored backup")
        } else if stream.is_doubted(stay.since) && !self.copies_again(name, id) {
            Arrival::Maybe(MAY_BE_LOST)
        } else {
            Arrival::Certain(stay)
        }
    }

    /// Whether a mirror or source that has lost some or all of its latest messages copies this new
    /// message from its origin again.
    fn copies_again(&self, name: &str, id: MessageId) -> bool {
        const LEAVE_HOLES: [&str; 2] = ["flipped bit", "missing file"];
        let has_limits = |stream: &Stream| {
            !stream.lifetime.has_changed_retention
                && stream.configs.always(|rules| rules.limits.retention == Retention::Limits)
        };
        let still_offers = |origin: &String| {
            self.sequence_in(origin, id).is_some()
                && has_limits(&self.ledger.streams[origin])
                && !self.ledger.has_rewound(origin)
        };
        let stream = &self.ledger.streams[name];
        !stream.entries.contains_key(&id)
            && stream.lifetime.origins.iter().any(still_offers)
            && has_limits(stream)
            && !stream.is_doubted(NEXT_CHECK)
            && !LEAVE_HOLES.iter().any(|event| stream.lifetime.events.contains(event))
    }

    /// Whether a mirror or source has a later message from the same origin. A full mirror or source
    /// does not skip messages.
    fn has_copied_beyond(&self, name: &str, id: MessageId) -> bool {
        let takes_any = |rules: &StreamRules| {
            rules.max_message_bytes == u64::MAX && !rules.discards_new_per_subject
        };
        let mut present = self.present.get(name).into_iter().flat_map(BTreeMap::keys);
        self.ledger.streams[name].configs.always(takes_any)
            && !self.ledger.has_rewound(name)
            && present.any(|other| self.ledger.precedes(id, *other))
    }

    /// Whether a stream still has an earlier message with this property. Limits and purges remove
    /// the oldest messages first, so if they have not removed the earlier message, they have not
    /// removed this message either.
    fn has_earlier(
        &self,
        name: &str,
        id: MessageId,
        stay: Stay,
        has_property: impl Fn(&Published) -> bool,
    ) -> bool {
        let is_in_origin_order = !self.ledger.has_rewound(name);
        self.present.get(name).into_iter().flatten().any(|(other, at)| {
            let is_earlier = match stay.sequence {
                Some(sequence) => *at < sequence,
                None => is_in_origin_order && self.ledger.precedes(*other, id),
            };
            is_earlier && has_property(&self.ledger.messages[*other])
        })
    }

    /// Whether a message belongs to a schedule that nothing can remove before its time.
    fn will_fire(&self, message: &Published) -> bool {
        let Some(schedule) = message.schedule else { return false };
        let (name, stream) = (message.stream(), &self.ledger.streams[message.stream()]);
        let Arrival::Certain(stay) = self.arrival(name, schedule) else { return false };
        stream
            .configs
            .always(|rules| rules.limits.retention == Retention::Limits && !rules.may_refuse())
            && !self.ledger.may_be_cancelled(schedule)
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

    /// Returns `Ok` if a mirror or source must copy a message of its origin. Otherwise returns the
    /// reason why it need not.
    fn will_be_copied(&self, name: &str, id: MessageId) -> Result<(), &'static str> {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let unsure = "the copy's origins are uncertain";
        let rules = stream.configs.confirmed.as_ref().ok_or(unsure)?;
        let offers = |origin: &&Origin| {
            matches(&origin.filter, &message.subject)
                && self.ledger.descends_from(&origin.name, message.stream())
        };
        let origin = rules.limits.origins.iter().find(offers).ok_or(unsure)?;
        if !stream.configs.allows_only(|it| it.limits.origins.contains(origin)) {
            return Err(unsure);
        }

        let uses_of_id = message.header("Nats-Msg-Id").and_then(|it| self.uses_of_ids.get(it));
        if !rules.is_mirror && uses_of_id > Some(&1) {
            return Err("the copy may take it for a duplicate");
        }
        if let Some(obstacle) = self.obstacle(name, &origin.name)
            && !(obstacle == MAY_BE_FULL && self.has_copied_beyond(name, id))
        {
            return Err(obstacle);
        }
        let source = &self.ledger.streams[&origin.name];
        let is_offered = self.sequence_in(&origin.name, id).is_some();
        // Returning to an older state may bring back a message that was removed before the mirror
        // or source reached it.
        let may_return =
            ["restore", "older directory"].iter().any(|it| source.lifetime.events.contains(it));
        if source.is_doubted(message.sent) && (!is_offered || may_return) {
            return Err("its origin may have lost it");
        }
        if is_offered {
            return Ok(());
        }

        let Arrival::Certain(stay) = self.arrival(&origin.name, id) else {
            return Err("its origin may never have had it");
        };
        if self.removed(&origin.name, id, stay) != Removed::No {
            return Err("its origin may have removed it before the copy");
        }
        if !self.waits_for_copy(&origin.name, name) {
            return Err("its origin may not have known the copy");
        }
        Ok(())
    }

    /// Whether the retention policy of an origin keeps each message until a copy has the message.
    fn waits_for_copy(&self, origin: &str, copy: &str) -> bool {
        let source = &self.ledger.streams[origin];
        let is_interest = |rules: &StreamRules| rules.limits.retention == Retention::Interest;
        if !source.configs.ever(is_interest) {
            return true;
        }

        // After a change of retention, only an unreplicated file stream remembers the consumer of
        // the mirror or source.
        let has_files = source.configs.always(|it| it.replicas == 1 && !it.is_in_memory)
            && !source.lifetime.events.contains("full disk");
        let survives_change = !source.may_have_dropped_copies
            && (!self.ledger.is_disturbed || (has_files && !self.ledger.has_moved));
        // An interest stream drops the messages that arrive before the mirror or source has created
        // its consumer on that stream.
        self.ledger.streams[copy].linked_origins.contains(origin)
            && source.doubts.is_empty()
            && (source.configs.always(is_interest) || survives_change)
    }

    /// Whether every mirror and source of the stream has finished with a message, or will have
    /// finished after catching up.
    fn is_released_by_copies(&self, name: &str, id: MessageId) -> bool {
        let lifetime = &self.ledger.streams[name].lifetime;
        lifetime.readers.iter().all(|copy| {
            // An earlier mirror or source of the same name, or an earlier configuration, may have
            // left a consumer behind on this stream, which would still hold the message.
            let may_have_lost_deletion =
                self.ledger.streams[copy].lifetime.has_been_promoted && self.ledger.has_had_fault;
            let is_plain = !lifetime.has_changed_retention
                && !self.ledger.has_rewound(copy)
                && !may_have_lost_deletion;
            is_plain
                && (self.sequence_in(copy, id).is_some() || self.obstacle(copy, name).is_none())
        })
    }

    /// Whether a copy may have acknowledged a message: the copy has the message, or may have had it.
    fn may_have_copied(&self, copy: &str, id: MessageId) -> bool {
        let (stream, message) = (&self.ledger.streams[copy], &self.ledger.messages[id]);
        let unplaced = Stay { sequence: None, since: message.sent, until: Time::MAX };
        let keeps_any = |rules: &StreamRules| {
            rules.limits.retention == Retention::Limits && rules.max_message_bytes == u64::MAX
        };
        self.sequence_in(copy, id).is_some()
            || !self.survey.streams.contains_key(copy)
            || self.ledger.has_rewound(copy)
            || !stream.configs.always(keeps_any)
            || message.header("Nats-Msg-Id").is_some()
            || self.removed(copy, id, unplaced) != Removed::No
    }

    /// Whether a purge beyond a mirror's end may have made the mirror start after a message of its
    /// origin. Nobody acknowledges that message, so a work queue keeps the message.
    fn may_be_skipped_by_mirror(&self, origin: &str, stay: Stay) -> bool {
        self.ledger.streams[origin].lifetime.readers.iter().any(|copy| {
            let copy = &self.ledger.streams[copy];
            copy.configs.ever(|rules| rules.is_mirror)
                && copy.removals.iter().any(|purge| {
                    purge.outcome != Outcome::Refused
                        && purge.sequences.start == 0
                        && purge.sequences.end < u64::MAX
                        && stay.sequence.is_none_or(|sequence| sequence < purge.sequences.end)
                })
        })
    }

    /// Whether a copy is configured to take a message from this origin.
    fn is_offered(&self, origin: &str, message: &Published) -> bool {
        let is_match = |it: &Origin| it.name == origin && matches(&it.filter, &message.subject);
        self.ledger.streams[origin].lifetime.readers.iter().any(|copy| {
            let configs = &self.ledger.streams[copy].configs;
            configs.is_certain()
                && configs
                    .confirmed
                    .as_ref()
                    .is_some_and(|it| it.limits.origins.iter().any(is_match))
        })
    }

    /// Whether anything but the retention policy has removed a message.
    fn removed(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let message = &self.ledger.messages[id];
        let is_schedule = name == message.stream() && message.is_schedule();
        let has_fired = is_schedule
            && self.survey.streams.contains_key(name)
            && !self.may_be_refusing(name)
            && !self.ledger.may_be_cancelled(id);
        let by_firing = Removed::by("its time has come", is_schedule, has_fired);
        self.removed_from_outside(name, id, stay).max(by_firing)
    }

    fn removed_from_outside(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        self.removed_by_request(name, id, stay).max(self.beyond_limits(name, id, stay))
    }

    fn beyond_limits(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let message = &self.ledger.messages[id];
        let removed = self.expired(name, id, stay).max(self.evicted(name, stay));
        if removed != Removed::Maybe || message.header("Nats-TTL").is_some() {
            return removed;
        }
        let counts_subjects = Smallest::of(&self.ledger.streams[name]).per_subject < u64::MAX;
        let is_alike = |other: &Published| {
            other.header("Nats-TTL").is_none()
                && (!counts_subjects || other.subject == message.subject)
        };
        if self.has_earlier(name, id, stay, is_alike) { Removed::No } else { Removed::Maybe }
    }

    fn removed_by_request(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let mut removed = Removed::No;
        // A promoted mirror carries out only the rollups that are published to it.
        let copies_rollups = |it: &StreamRules| it.allows_rollups && !it.limits.origins.is_empty();
        if name != message.stream() && stream.configs.ever(copies_rollups) {
            removed = Removed::Maybe;
        }

        for removal in &stream.removals {
            let is_unbounded = removal.sequences == (0..u64::MAX);
            let is_in_range = stay.sequence.map(|sequence| removal.sequences.contains(&sequence));
            // A purge that ended before the message arrived cannot have removed it, except on a
            // mirror: a purge up to a sequence makes a mirror skip messages that have yet to
            // arrive.
            let is_over = removal.settled < stay.since
                && (is_unbounded || !stream.configs.ever(|rules| rules.is_mirror));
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
            let is_spared = || {
                let is_selected = |other: &Published| matches(&removal.filter, &other.subject);
                removal.outcome == Outcome::Confirmed
                    && removal.sequences.start == 0
                    && self.has_earlier(name, id, stay, is_selected)
            };
            removed = removed.max(Removed::by(
                "it was purged, deleted or rolled up",
                is_possible && !is_spared(),
                is_certain,
            ));
        }
        removed
    }

    fn expired(&self, name: &str, id: MessageId, stay: Stay) -> Removed {
        let (stream, message) = (&self.ledger.streams[name], &self.ledger.messages[id]);
        let is_past = |start: Time, age: Duration| start.saturating_add(age) <= self.now;
        let ttl = message.time_to_live().unwrap_or(Duration::MAX);
        let earliest = message.sent.saturating_sub(self.ledger.clock_skew);
        let is_possible =
            is_past(earliest, ttl) || stream.configs.ever(|it| is_past(earliest, it.max_age));

        // A time to live overrides `max_age`. A mirror or source that does not allow message TTLs
        // ignores it.
        let age = match self.survey.streams.get(name) {
            // Nothing expires in a sealed stream.
            _ if stream.configs.ever(|rules| rules.max_message_bytes == 0) => Duration::MAX,
            Some(surveyed) if message.header("Nats-TTL").is_none() => surveyed.rules.max_age,
            _ if name == message.stream() => ttl,
            _ => Duration::MAX,
        };
        Removed::by("it has expired", is_possible, is_past(stay.until, age))
    }

    fn evicted(&self, name: &str, stay: Stay) -> Removed {
        let limits = Smallest::of(&self.ledger.streams[name]);
        let Some(surveyed) = self.survey.streams.get(name) else {
            return Removed::by("", limits.any() && self.may_be_outnumbered(name, stay), false);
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

    /// Whether the messages that were sent so far may have pushed a message beyond a limit.
    fn may_be_outnumbered(&self, name: &str, stay: Stay) -> bool {
        let stream = &self.ledger.streams[name];
        let knows_all = stream.lifetime.origins.is_empty()
            && stream.doubts.is_empty()
            && !stream.configs.ever(|rules| rules.has_markers);
        if !knows_all {
            return true;
        }
        let Some(first) = stay.sequence else { return true };

        let (mut later, mut subject) = (Totals::default(), "");
        for (id, entry) in &stream.entries {
            let message = &self.ledger.messages[*id];
            match entry {
                Entry::Stored { sequence, .. } if *sequence == first => subject = &message.subject,
                Entry::Stored { sequence, .. } if *sequence > first => {}
                Entry::Unanswered => {}
                _ => continue,
            }
            later.add(&message.subject, message.stored_bytes(name));
        }
        Smallest::of(stream).are_exceeded(later.messages, later.of_subject(subject), later.bytes)
    }

    /// Determines which messages the limits have removed, by scanning a stream backwards from its
    /// end. A message may have been removed if all later sequences together exceed a limit. It must
    /// have been removed if the later messages that are still present exceed the limit.
    fn evictions_of(&self, name: &str, surveyed: &SurveyedStream) -> BTreeMap<u64, Removed> {
        let stream = &self.ledger.streams[name];
        let mut known = BTreeMap::new();
        for (id, message) in self.ledger.messages.iter().enumerate() {
            let (sequence, since) = match stream.entries.get(&id) {
                Some(Entry::Stored { sequence, since, .. }) => (Some(*sequence), *since),
                Some(_) => continue,
                None => (self.mirrored(name, id).and_then(|stay| stay.sequence), message.sent),
            };
            if let Some(sequence) = sequence
                && (!stream.is_doubted(since) || self.copies_again(name, id))
            {
                known.insert(sequence, message);
            }
        }

        let smallest = Smallest::of(stream);
        let (max_messages, max_bytes) = surveyed.rules.removes_beyond();
        let max_per_subject = surveyed.rules.removes_beyond_per_subject();
        let (mut stored, mut present, mut unknown) = (Totals::default(), Totals::default(), 0);
        let mut evictions = BTreeMap::new();
        let first = known.keys().next().copied().unwrap_or(u64::MAX);
        for sequence in (first..=surveyed.content.last_sequence).rev() {
            if let Some(message) = known.get(&sequence) {
                let bytes = message.payload_bytes as u64;
                let of_subject = stored.add(&message.subject, message.stored_bytes(name));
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
        let readers: Vec<_> = consumers.filter(|(_, it)| it.may_take(&message.subject)).collect();
        let has_copies = !stream.lifetime.readers.is_empty();
        let may_have_finished = |consumer: &Consumer| {
            // A reset to the ack floor skips the messages that have reached `max_deliver`.
            let may_skip = consumer.skipped_below > 1
                || (consumer.was_reset && !consumer.configs.always(|rules| rules.is_reliable));
            // With the ack policy `all`, any acknowledgement covers this message, unless the
            // acknowledged message is earlier.
            let may_be_covered = || {
                let mut finished =
                    consumer.deliveries.iter().filter(|(_, it)| it.finished.is_some());
                consumer.configs.ever(|rules| rules.needs_no_acks)
                    || self.ledger.has_rewound(name)
                    || finished.any(|(other, _)| !self.ledger.precedes(*other, id))
            };
            (!consumer.configs.always(|rules| rules.is_explicit) && may_be_covered())
                || may_skip
                || consumer.deliveries.get(&id).is_some_and(|it| it.finished.is_some())
        };
        let has_finished = |(consumer_name, consumer): &(&String, &Consumer)| {
            let Some(delivery) = consumer.deliveries.get(&id) else { return false };
            if consumer
                .configs
                .always(|rules| rules.needs_no_acks && rules.matches(&message.subject))
            {
                return !self.ledger.is_disturbed && consumer.doubted_until.is_none();
            }
            // A consumer that has nothing pending has processed the unconfirmed acknowledgements.
            let is_drained = self.survey.is_drained
                && self.has_consumer(name, consumer_name)
                && consumer.configs.always(|rules| rules.is_reliable);
            let sent = if is_drained || (!self.ledger.is_disturbed && consumer.is_certain()) {
                delivery.finished
            } else {
                delivery.confirmed.map(|it| it.sent)
            };
            let releases = |rules: &ConsumerRules| {
                rules.is_explicit || (rules.max_deliver == u64::MAX && delivery.confirmed.is_some())
            };
            sent.is_some_and(|sent| consumer.remembers(sent) && sent > stay.since)
                && consumer
                    .configs
                    .always(|rules| releases(rules) && rules.matches(&message.subject))
        };
        // A mirror or source that has lost messages may store this message a second time, so no
        // verdict is certain for it.
        let is_simple = !stream.was_restored
            && (name == message.stream() || !self.ledger.has_rewound(name))
            && self.is_released_by_copies(name, id);

        if always(Retention::WorkQueue) {
            let is_possible = readers.iter().any(|(_, it)| may_have_finished(it))
                || stream.lifetime.readers.iter().any(|copy| self.may_have_copied(copy, id));
            let is_taken = if has_copies {
                stream.consumers.is_empty()
                    && self.is_offered(name, message)
                    && !self.may_be_skipped_by_mirror(name, stay)
            } else {
                // As on the Go server, an update may remove a filter beside other consumers. The
                // message then waits for both of its consumers.
                let may_wait = |reader: &(&String, &Consumer)| {
                    reader.1.configs.ever(|rules| rules.filters.is_empty())
                        && self.has_consumer(name, reader.0)
                        && !has_finished(reader)
                };
                readers.iter().any(has_finished) && !readers.iter().any(may_wait)
            };
            return Removed::by("it was acknowledged", is_possible, is_simple && is_taken);
        }

        // When a restart ends an in-memory consumer, the stream keeps the messages that this
        // consumer still needed, unless another consumer causes their removal.
        let is_awaited = |consumer: &Consumer| {
            consumer.ended_with_process.is_some_and(|end| stay.until < end)
                && consumer.configs.always(|rules| !rules.may_expire)
                && stream.consumers.values().all(|it| {
                    it.requests == 1 && it.ended_with_process == consumer.ended_with_process
                })
                && always(Retention::Interest)
                && !has_copies
        };
        let is_held = readers.iter().any(|(consumer_name, consumer)| {
            (self.has_consumer(name, consumer_name) || is_awaited(consumer))
                && is_older(consumer, message)
                && selects(consumer, message, stay.sequence)
                && !may_have_finished(consumer)
        });
        let is_possible = !is_held
            || self.may_have_returned(name, id, stay.sequence)
            || stream.configs.ever(|it| it.limits.retention == Retention::WorkQueue);
        // A consumer that was deleted needs nothing.
        let is_done = |reader: &(&String, &Consumer)| {
            has_finished(reader)
                || (!self.ledger.is_disturbed
                    && stream.doubts.is_empty()
                    && reader.1.configs.is_certain()
                    && reader.1.configs.confirmed.is_none())
        };
        // A new consumer cannot bring back a message that no consumer wanted when the message
        // arrived.
        let came_first = always(Retention::Interest)
            && !has_copies
            && !self.ledger.is_disturbed
            && readers.iter().all(|(_, it)| it.first_request.is_some_and(|at| stay.until < at));
        let is_interest_now =
            stream.configs.allows_only(|it| it.limits.retention == Retention::Interest);
        // After a restart has removed a consumer in memory, the stream does not know that
        // consumer's filters.
        let may_be_awaited = (stream.consumers.values())
            .any(|consumer| consumer.ended_with_process.is_some_and(|end| stay.since <= end));
        // A restored stream without consumers keeps its messages, even after a check.
        let is_unwanted = (always(Retention::Interest)
            || (is_interest_now && !self.ledger.is_disturbed))
            && is_simple
            && !may_be_awaited
            && id >= self.ledger.first_unchecked
            && (came_first || readers.iter().all(is_done));
        Removed::by("no consumer needs it", is_possible, is_unwanted)
    }

    fn has_consumer(&self, stream: &str, consumer: &str) -> bool {
        self.survey.streams.get(stream).is_some_and(|it| it.consumers.contains_key(consumer))
    }
}

/// Whether a stream may have no room for a message of this size.
fn may_be_refusing(stream: &SurveyedStream, bytes: u64) -> bool {
    let rules = &stream.rules;
    let mut totals = Totals::default();
    for message in stream.content.messages.values() {
        totals.add(&message.subject, message.payload.len() as u64 + OVERHEAD_BYTES);
    }
    let has_full_subject = rules.discards_new_per_subject
        && totals.subjects.values().any(|count| *count >= rules.limits.messages_per_subject);
    let is_full = totals.messages >= rules.limits.messages
        || totals.bytes + bytes > rules.limits.bytes
        || has_full_subject;
    bytes > rules.max_message_bytes || (rules.discards_new && is_full)
}

/// Whether a consumer was confirmed before a message was sent.
fn is_older(consumer: &Consumer, message: &Published) -> bool {
    consumer.exists_since.is_some_and(|since| since <= message.sent)
}

/// Whether a message matches a consumer's filters and lies after its start position, under every
/// configuration that the consumer may have had.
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
            per_subject: smallest(StreamRules::removes_beyond_per_subject),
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
    /// The matching messages that a stream had from `since` until `now` without a break, with their
    /// sequences.
    pub(super) fn certainly_stored(
        &self,
        name: &str,
        is_wanted: impl Fn(&Published, u64) -> bool,
        since: Time,
        now: Time,
    ) -> BTreeMap<MessageId, u64> {
        let (survey, present) = (Survey::default(), BTreeMap::new());
        let judge = Judge::new(self, &survey, &present, now);
        let mut stored = BTreeMap::new();
        for (id, entry) in self.streams.get(name).into_iter().flat_map(|stream| &stream.entries) {
            if let Entry::Stored { sequence, until, .. } = entry
                && *until <= since
                && is_wanted(&self.messages[*id], *sequence)
                && judge.fate(name, *id) == Fate::MustStay
            {
                stored.insert(*id, *sequence);
            }
        }
        stored
    }

    /// The messages with these sequences that a consumer must have delivered before a later message.
    pub(super) fn owed_in_order(
        &self,
        name: &str,
        consumer: &str,
        sequences: Range<u64>,
        now: Time,
    ) -> Vec<MessageId> {
        let stream = &self.streams[name];
        let consumer = &stream.consumers[consumer];
        if !consumer.configs.always(|rules| rules.keeps_order) {
            return Vec::new();
        }
        let (survey, present) = (Survey::default(), BTreeMap::new());
        let judge = Judge::new(self, &survey, &present, now);
        let owed = stream.entries.iter().filter(|(id, entry)| {
            matches!(entry, Entry::Stored { sequence, .. } if sequences.contains(sequence))
                && !self.may_lose_delivery(self.messages[**id].sent)
                && judge.owes(name, consumer, **id).is_ok()
        });
        owed.map(|(id, _)| *id).collect()
    }

    /// Whether a schedule may be stored without a timer: a message has cancelled the schedule, or
    /// damage has brought the schedule back after its firing.
    pub(super) fn may_be_cancelled(&self, schedule: MessageId) -> bool {
        let message = &self.messages[schedule];
        self.cancellations.get(&schedule).is_some_and(|ids| !ids.is_empty())
            || self.streams[message.stream()].lifetime.damaged >= Some(message.sent)
    }
}
