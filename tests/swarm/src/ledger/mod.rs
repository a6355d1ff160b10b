//! The oracle for races: a record of what clients have asked and were told, and of the faults.
//!
//! The ledger is not a second server. The ledger does not order concurrent requests, and does not
//! know where a replica is. For each message, the ledger only derives whether the message must
//! stay, may stay or must go, and which consumers owe the message ([`fate`]). A request without a
//! reply, or a fault that is documented to lose data, makes the affected messages uncertain. Later
//! messages are certain again. A *copy* is a mirror or a stream with sources, and a consumer *owes*
//! a message if it must deliver that message.
//!
//! A check ([`verify`]) compares the servers with those verdicts. The state that a check has
//! accepted then replaces the history. Only the doubts in [`Lifetime`] outlast a check.
//!
//! Invariant: the runner sends one request to the API at a time. Each `request_` method is followed
//! by its `answer_` method before the next `request_` method.

mod consumers;
mod fate;
mod problems;
pub(crate) mod rules;
#[cfg(test)]
mod tests;
mod verify;

pub(crate) use fate::OVERHEAD_BYTES;
pub(crate) use verify::{Certainty, Survey, SurveyedStream};

use crate::violation::{Checked, require};
use crate::{Kind, Setup, Time, Violation};
use consumers::Consumer;
use rules::{Configs, Retention, StreamRules, text};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The position of a message in [`Ledger::messages`]. Each payload begins with this number.
pub(crate) type MessageId = usize;

/// The subject of a message that a schedule produces ends with this token.
pub(crate) const FIRED: &str = ".fired";

/// The end of an interval that lasts until the next check.
const NEXT_CHECK: Time = Time::MAX;

/// How long after a fault a server may need to learn the current assignments.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(12);

/// How far an eventual read may lag behind the leader. A replica that is cut off serves reads for about 4 s,
/// and a pause lasts 4.5 s at most.
const MAX_STALENESS: Duration = Duration::from_secs(6);

/// What a client has learned about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Confirmed,
    /// The request has had no effect.
    Refused,
    /// The request may take effect at any time before the next check.
    Unknown,
}

/// The data that a server loses in a fault. Each variant except `Files` includes the variants
/// before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss<'a> {
    Memory,
    /// What the process has not written yet.
    Buffers,
    /// What the process has not synced yet.
    PageCache,
    Disk,
    /// The buffers, and any part of the message files of this stream.
    Files(&'a str),
}

/// A message that a client has published, or that a schedule will produce.
#[derive(Clone, Debug, Default)]
pub(crate) struct Published {
    pub subject: String,
    pub payload_bytes: usize,
    pub sent: Time,
    pub headers: BTreeMap<String, String>,
    /// The messages of the atomic batch that has this message; empty without a batch.
    pub batch: Range<MessageId>,
    /// The schedule that produces this message.
    pub schedule: Option<MessageId>,
    /// The schedule that this message cancels by using the schedule's subject.
    pub cancels: Option<MessageId>,
}

impl Published {
    /// The stream that takes the subject.
    fn stream(&self) -> &str {
        self.subject.split('.').next().unwrap_or_default()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    fn is_schedule(&self) -> bool {
        self.header("Nats-Schedule").is_some()
    }

    /// A bound on the bytes that the message takes in a stream.
    fn stored_bytes(&self, stream: &str) -> u64 {
        const FRAMING_AND_SUBJECT: usize = 120;
        const HEADERS_OF_SERVER: usize = 250;
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len() + 4);
        let is_as_published = stream == self.stream() && self.schedule.is_none();
        let added = FRAMING_AND_SUBJECT + if is_as_published { 0 } else { HEADERS_OF_SERVER };
        (self.payload_bytes + headers.sum::<usize>() + added) as u64
    }

    fn time_to_live(&self) -> Option<Duration> {
        let seconds = self.header("Nats-TTL")?.strip_suffix('s')?.parse().ok()?;
        Some(Duration::from_secs(seconds))
    }
}

/// What is known about one message in one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Unanswered,
    Refused,
    /// The stream had the message at some time between `since` and `until`.
    Stored {
        sequence: u64,
        since: Time,
        until: Time,
    },
    /// The stream did not have the message at the last check.
    Absent,
}

/// A purge, the deletion of a message, or a rollup.
#[derive(Clone, Debug)]
struct Removal {
    filter: String,
    sequences: Range<u64>,
    /// The request spares some of the matching messages.
    keeps_some: bool,
    /// The message that carries the rollup.
    rollup: Option<MessageId>,
    sent: Time,
    /// The request takes no effect after this time.
    settled: Time,
    outcome: Outcome,
}

/// What a backup must bring back.
#[derive(Default)]
struct Backup {
    /// The sequence of each message.
    messages: BTreeMap<MessageId, u64>,
    consumers: Vec<String>,
    /// When the backup was complete.
    ended: Time,
}

#[derive(Default)]
struct Stream {
    configs: Configs<StreamRules>,
    /// A mirror or source has entries only for the messages from before the last check.
    entries: BTreeMap<MessageId, Entry>,
    removals: Vec<Removal>,
    /// The stream may have lost the messages and the removals that were sent up to any of these
    /// times.
    doubts: Vec<Time>,
    /// How many of the `doubts` are due to a single flipped bit.
    flipped_bits: usize,
    /// The time at which a confirmed deletion of the stream was sent, unless a restore has
    /// followed.
    deleted: Option<Time>,
    /// The messages that were sent and stored within this interval are newer than the restored
    /// backup.
    undone: Range<Time>,
    /// The servers that may have lost their replica since the last check.
    losers: BTreeSet<usize>,
    /// The stream was restored, so it may have had a single replica, whatever its configuration
    /// says.
    was_restored: bool,
    consumers: BTreeMap<String, Consumer>,
    /// The origins that the stream was connected to at the last check.
    linked_origins: BTreeSet<String>,
    /// The retention changed at a time when a mirror or source may have had no consumer on this
    /// stream.
    may_have_dropped_copies: bool,
    lifetime: Lifetime,
}

/// The facts about a stream that persist across checks, and across a deletion of the stream.
#[derive(Default)]
struct Lifetime {
    /// The stream may have used a sequence twice.
    has_rewound: bool,
    /// The latest time at which the stream may have lost the consumers of its mirrors and sources.
    replaced: Time,
    has_changed_retention: bool,
    /// A purge may have ended beyond the last sequence.
    has_skipped_sequences: bool,
    has_been_in_memory: bool,
    has_been_compressed: bool,
    /// An update may have turned the stream from a mirror into an ordinary stream.
    has_been_promoted: bool,
    /// The latest time at which file corruption may have destroyed the record of a removal on a
    /// majority of the replicas.
    damaged: Option<Time>,
    /// The configurations that the operator's copy of the directory may have.
    copied_configs: Vec<StreamRules>,
    /// The stream has been a work queue, whose limits and times to live discard jobs.
    may_discard_jobs: bool,
    /// The stream has had a limit or a time to live that removes messages.
    may_discard: bool,
    /// A server has lost power while the stream may have had only one replica.
    has_lost_power_alone: bool,
    shortest_duplicate_window: Option<Duration>,
    /// The number of publishes that were not stored, excluding duplicates and failed
    /// compare-and-set operations.
    failed_publishes: usize,
    /// The mirrors and sources that were configured to read the stream.
    readers: BTreeSet<String>,
    origins: BTreeSet<String>,
    /// The destructive faults and operations, for [`Violation::history`].
    events: BTreeSet<&'static str>,
    backup: Backup,
}

impl Stream {
    fn is_doubted(&self, since: Time) -> bool {
        self.doubts.iter().any(|until| since <= *until)
    }

    fn doubt(&mut self, until: Time, event: &'static str) {
        self.doubts.push(until);
        self.lifetime.has_rewound = true;
        self.lifetime.events.insert(event);
    }

    /// Whether removed messages may be back: after a crash during a request without a reply, or
    /// after damage to the record of the removal. The consumers have forgotten those messages.
    fn may_undo_removals(&self) -> bool {
        !self.configs.unconfirmed.is_empty()
            || self.lifetime.damaged.is_some_and(|time| self.is_doubted(time))
            || self.removals.iter().any(|it| it.outcome == Outcome::Unknown)
    }

    fn fewest_replicas(&self) -> u64 {
        let fewest = self.configs.seen.iter().map(|rules| rules.replicas).min().unwrap_or(1);
        if self.was_restored { 1 } else { fewest }
    }
}

/// Whether fewer than a majority of the replicas remain.
fn is_majority_lost(losers: &BTreeSet<usize>, replicas: u64) -> bool {
    2 * losers.len() as u64 >= replicas
}

/// The verdicts that the [model](crate::model) has reached since the last check.
#[derive(Default)]
pub(crate) struct Exact {
    /// The model has followed the messages before this id.
    below: MessageId,
    /// The messages that each stream still held, and that each consumer still had to deliver, when
    /// lockstep ended.
    open: BTreeSet<(String, MessageId)>,
    /// The messages that a request without a reply may have stored or removed.
    pub in_flight: BTreeSet<MessageId>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Ledger {
    is_standalone: bool,
    has_go_peer: bool,
    /// The servers have a `sync_interval`.
    syncs_late: bool,
    /// How far the times that two servers use may be apart.
    clock_skew: Duration,
    messages: Vec<Published>,
    streams: BTreeMap<String, Stream>,
    /// The first message after the last check.
    first_unchecked: MessageId,
    /// Since the last check, there was a fault, or a leader or worker has changed. A delivery may
    /// then be lost.
    is_disturbed: bool,
    /// Since the last check, the operator has changed a leader, a peer or a worker.
    has_moved: bool,
    /// Since the last check, a replica may have served reads while far behind its leader.
    allows_stale_reads: bool,
    /// For each schedule, the messages that may have cancelled the schedule.
    cancellations: BTreeMap<MessageId, Vec<MessageId>>,
    /// The messages that a cluster has acknowledged during a fault, or soon after.
    acknowledged_in_fault: BTreeSet<MessageId>,
    /// Until this time, a server may still act on an assignment that was replaced.
    lags_until: Time,
    /// Counts the faults that were allowed to lose the data of a stream or consumer.
    pub losses: usize,
    pub exact: Exact,
    /// Clients have raced, or there was a fault, at some time in the run.
    has_been_rough: bool,
    /// There was a fault, or a leader or worker has changed, at some time in the run.
    has_had_fault: bool,
    /// The times of the API calls that were refused or had no reply.
    failed_calls: Vec<Time>,
}

impl Ledger {
    pub(crate) fn new(setup: &Setup) -> Ledger {
        // The servers correct a clock that differs by more than a minute.
        let uncorrected = setup.clocks_ahead.iter().copied().filter(|millis| *millis <= 60_000);
        let mut ledger = Ledger {
            clock_skew: Duration::from_millis(uncorrected.max().unwrap_or(0)),
            is_standalone: setup.servers == 1,
            has_go_peer: setup.has_go_peer,
            syncs_late: setup.sync_interval,
            has_been_rough: !setup.lockstep,
            ..Ledger::default()
        };
        if setup.lockstep {
            ledger.begin_exact_verdicts();
        }
        ledger
    }

    pub(crate) fn begin_exact_verdicts(&mut self) {
        self.exact = Exact { below: MessageId::MAX, ..Exact::default() };
    }

    /// Records that the model has followed all messages so far. `open` has the messages that
    /// streams still hold, and that consumers still have to deliver.
    pub(crate) fn end_exact_verdicts(&mut self, open: BTreeSet<(String, MessageId)>) {
        self.exact.below = self.next_id();
        self.exact.open = open;
        self.has_been_rough = true;
    }

    /// Whether a server speaks only the protocols of a Go server.
    pub(crate) fn is_like_go(&self, server: usize) -> bool {
        self.has_go_peer && server == 0
    }

    /// Whether any stream has ever been a mirror or had sources.
    pub(crate) fn has_copies(&self) -> bool {
        self.streams.values().any(|it| !it.lifetime.origins.is_empty())
    }

    /// Whether no mirror, source or origin has ever reused a sequence or changed its retention.
    /// Each mirror and source has then used a single consumer for each origin.
    pub(crate) fn has_plain_copies(&self) -> bool {
        self.streams.values().map(|it| &it.lifetime).all(|it| {
            (it.origins.is_empty() && it.readers.is_empty())
                || !(it.has_rewound || it.has_changed_retention)
        })
    }

    pub(crate) fn stream_names(&self) -> Vec<String> {
        self.streams.keys().cloned().collect()
    }

    pub(crate) fn next_id(&self) -> MessageId {
        self.messages.len()
    }

    /// The highest sequence that a stream is known to have given to a matching message.
    pub(crate) fn last_sequence(&self, stream: &str, filter: &str) -> u64 {
        let entries = self.streams.get(stream).into_iter().flat_map(|stream| &stream.entries);
        let sequences = entries.filter_map(|(id, entry)| match entry {
            Entry::Stored { sequence, .. }
                if rules::matches(filter, &self.messages[*id].subject) =>
            {
                Some(*sequence)
            }
            _ => None,
        });
        sequences.max().unwrap_or(0)
    }

    /// The latest schedule that a stream is known to have stored, and its subject.
    pub(crate) fn last_schedule(&self, stream: &str) -> Option<(MessageId, String)> {
        let mut entries = self.streams.get(stream)?.entries.iter();
        let (id, _) = entries.rfind(|(id, entry)| {
            matches!(entry, Entry::Stored { .. }) && self.messages[**id].is_schedule()
        })?;
        Some((*id, self.messages[*id].subject.clone()))
    }

    /// The streams that have ever been in memory.
    pub(crate) fn memory_streams(&self) -> Vec<String> {
        let streams = self.streams.iter().filter(|(_, it)| it.lifetime.has_been_in_memory);
        streams.map(|(name, _)| name.clone()).collect()
    }

    /// Whether a mirror or source that last heard from its origin at `heard` still has its consumer
    /// on that origin. It notices only after some heartbeats that its origin was replaced.
    pub(crate) fn is_same_origin(&self, origin: &str, heard: Time) -> bool {
        self.streams.get(origin).is_none_or(|it| it.lifetime.replaced <= heard)
    }

    /// Whether a stream has had exactly one replica since the last check.
    pub(crate) fn is_unreplicated(&self, stream: &str) -> bool {
        // A stream has additional replicas while it moves.
        (self.is_standalone || !self.has_moved)
            && self.streams.get(stream).is_some_and(|it| it.configs.always(|it| it.replicas == 1))
    }

    /// Returns the destructive events of a stream and of its origins. An empty name selects all
    /// streams.
    pub(crate) fn history(&self, stream: &str) -> BTreeSet<&'static str> {
        let streams = match stream {
            "" => self.streams.values().collect(),
            _ => self.with_origins(stream),
        };
        let events = streams.iter().flat_map(|it| it.lifetime.events.iter().copied());
        events.chain(self.syncs_late.then_some("sync_interval")).collect()
    }

    /// Whether a fault has damaged the files of a majority of a stream's replicas.
    pub(crate) fn has_lost_files(&self, name: &str) -> bool {
        self.streams.get(name).is_some_and(|stream| stream.lifetime.damaged.is_some())
    }

    /// Whether the disk of a stream's only replica may have failed a call.
    pub(crate) fn has_failed_disk(&self, name: &str) -> bool {
        const FAILURES: [&str; 2] = ["read error", "missing directory"];
        let has_failed =
            |it: &Stream| FAILURES.iter().any(|name| it.lifetime.events.contains(name));
        self.streams.get(name).is_some_and(|it| it.fewest_replicas() == 1 && has_failed(it))
    }

    /// Whether a server has lost power while a stream may have had only one replica.
    pub(crate) fn has_lost_power_alone(&self, name: &str) -> bool {
        self.streams.get(name).is_some_and(|it| it.lifetime.has_lost_power_alone)
    }

    /// A stream, and all streams that it has ever copied from, directly or not.
    fn with_origins(&self, name: &str) -> Vec<&Stream> {
        let Some(stream) = self.streams.get(name) else { return Vec::new() };
        let origins = stream.lifetime.origins.iter().flat_map(|origin| self.with_origins(origin));
        std::iter::once(stream).chain(origins).collect()
    }

    /// Whether a stream or one of its origins, directly or not, may have used a sequence twice.
    fn has_rewound(&self, name: &str) -> bool {
        let lifetime = &self.streams[name].lifetime;
        lifetime.has_rewound || lifetime.origins.iter().any(|origin| self.has_rewound(origin))
    }

    /// Whether a stream is `root`, or has ever copied from `root`, directly or not.
    fn descends_from(&self, name: &str, root: &str) -> bool {
        let mut origins = self.streams[name].lifetime.origins.iter();
        name == root || origins.any(|origin| self.descends_from(origin, root))
    }

    fn stream(&mut self, name: &str) -> &mut Stream {
        self.streams.entry(name.to_owned()).or_default()
    }

    /// The time after which a change of assignments with this outcome has no further effect.
    fn settled(&self, outcome: Outcome, now: Time) -> Time {
        let may_lag = now < self.lags_until && !self.is_standalone;
        if outcome == Outcome::Unknown || may_lag { NEXT_CHECK } else { now }
    }

    pub(crate) fn disturb(&mut self) {
        self.is_disturbed = true;
        self.has_moved = true;
        self.has_had_fault = true;
    }

    pub(crate) fn allow_stale_reads(&mut self) {
        self.allows_stale_reads = true;
    }

    /// Whether the same stream has stored both messages, and has given `earlier` the lower
    /// sequence.
    fn precedes(&self, earlier: MessageId, later: MessageId) -> bool {
        let stream = &self.streams[self.messages[later].stream()];
        let sequence = |id| match stream.entries.get(&id) {
            Some(Entry::Stored { sequence, .. }) => Some(*sequence),
            _ => None,
        };
        !stream.lifetime.has_rewound
            && sequence(earlier).zip(sequence(later)).is_some_and(|(one, other)| one < other)
    }

    /// Whether all faults have long ended, and nothing has moved since the last check.
    pub(crate) fn is_calm(&self, now: Time) -> bool {
        !self.has_moved && now >= self.lags_until
    }

    /// Records a fault that ends at `end`.
    pub(crate) fn fault(&mut self, end: Time) {
        self.has_been_rough = true;
        self.has_had_fault = true;
        self.is_disturbed = true;
        self.lags_until = self.lags_until.max(end + CATCHES_UP_WITHIN);
    }

    /// Whether a worker may miss a delivery of a message that was sent at this time.
    fn may_lose_delivery(&self, sent: Time) -> bool {
        // `lags_until` includes time for peers to catch up, which a standalone server does not
        // need.
        let spared = if self.is_standalone { CATCHES_UP_WITHIN } else { Duration::ZERO };
        self.has_moved || (self.is_disturbed && sent + spared <= self.lags_until)
    }

    pub(crate) fn is_disturbed(&self) -> bool {
        self.is_disturbed
    }

    /// Adds a fault to the history of all streams. The fault does not justify any loss of data.
    pub(crate) fn add_event(&mut self, event: &'static str) {
        self.streams.values_mut().for_each(|stream| _ = stream.lifetime.events.insert(event));
    }

    /// Records the creation or update of a stream.
    pub(crate) fn request_stream(&mut self, name: &str, config: &Value) {
        let rules = StreamRules::new(config);
        for origin in &rules.limits.origins {
            self.stream(&origin.name).lifetime.readers.insert(name.to_owned());
            self.stream(name).lifetime.origins.insert(origin.name.clone());
        }
        let stream = self.stream(name);
        let shortest = stream.lifetime.shortest_duplicate_window.get_or_insert(Duration::MAX);
        *shortest = rules.duplicate_window.min(*shortest);
        stream.lifetime.has_been_in_memory |= rules.is_in_memory;
        stream.lifetime.has_been_compressed |= config["compression"] == "s2";
        stream.lifetime.has_been_promoted |=
            !rules.is_mirror && stream.configs.ever(|it| it.is_mirror);
        let discards = rules.removes_beyond() != (u64::MAX, u64::MAX)
            || rules.max_age < Duration::from_nanos(u64::MAX)
            || config["allow_msg_ttl"] == true
            || rules.has_markers;
        stream.lifetime.may_discard_jobs |=
            discards && rules.limits.retention == Retention::WorkQueue;
        stream.lifetime.may_discard |=
            discards || config["max_msgs_per_subject"].as_i64().is_some_and(|max| max > 0);
        stream.configs.request(Some(rules));
    }

    /// Records that an update is about to change the retention of a stream.
    pub(crate) fn change_retention(&mut self, name: &str, now: Time) {
        let is_calm = self.is_calm(now);
        let stream = self.stream(name);
        stream.lifetime.has_changed_retention = true;
        stream.may_have_dropped_copies |= !is_calm;
    }

    pub(crate) fn answer_stream(&mut self, name: &str, outcome: Outcome) {
        self.stream(name).configs.answer(outcome);
    }

    pub(crate) fn request_stream_deletion(&mut self, name: &str) {
        let stream = self.stream(name);
        stream.configs.request(None);
        stream.doubt(NEXT_CHECK, "deletion");
        stream.linked_origins.clear();
        stream.consumers.values_mut().for_each(Consumer::interrupt);
    }

    pub(crate) fn answer_stream_deletion(
        &mut self,
        name: &str,
        outcome: Outcome,
        sent: Time,
        now: Time,
    ) {
        let settled = self.settled(outcome, now);
        let stream = self.stream(name);
        if outcome == Outcome::Confirmed && stream.configs.unconfirmed.len() == 1 {
            stream.deleted = Some(sent);
        }

        stream.configs.answer(outcome);
        stream.lifetime.replaced = now;
        // Find the entry that this request added. Faults may have added later entries to `doubts`,
        // but only a request adds one that lasts until the next check.
        if let Some(doubt) = stream.doubts.iter_mut().rfind(|until| **until == NEXT_CHECK) {
            *doubt = settled;
        }
    }

    /// Records a purge or the deletion of a message. `request` is the body of the call.
    pub(crate) fn request_removal(
        &mut self,
        name: &str,
        is_purge: bool,
        request: &Value,
        now: Time,
    ) {
        let sequence = request["seq"].as_u64().unwrap_or(0);
        let sequences = match (is_purge, sequence) {
            (true, 0) => 0..u64::MAX,
            (true, _) => 0..sequence,
            (false, _) => sequence..sequence + 1,
        };
        self.stream(name).removals.push(Removal {
            filter: text(&request["filter"]),
            sequences,
            keeps_some: request["keep"].is_u64(),
            rollup: None,
            sent: now,
            settled: NEXT_CHECK,
            outcome: Outcome::Unknown,
        });
    }

    /// Records that a purge may make a stream skip sequences that the stream has not used yet.
    pub(crate) fn purge_beyond_the_end(&mut self, name: &str) {
        self.stream(name).lifetime.has_skipped_sequences = true;
    }

    pub(crate) fn answer_removal(&mut self, name: &str, outcome: Outcome, now: Time) {
        let removals = &mut self.stream(name).removals;
        let removal = removals.iter_mut().rfind(|it| it.rollup.is_none()).expect("a request");
        removal.outcome = outcome;
        if outcome != Outcome::Unknown {
            removal.settled = now;
        }
    }

    /// Records a complete backup that was requested at `sent`.
    pub(crate) fn backed_up(&mut self, name: &str, has_consumers: bool, sent: Time, now: Time) {
        let messages = self.certainly_stored(name, |_, _| true, sent, now);
        let stream = self.stream(name);
        let consumers = stream.consumers.iter().filter(|(_, it)| has_consumers && it.is_certain());
        let consumers = consumers.map(|(name, _)| name.clone()).collect();
        stream.lifetime.backup = Backup { messages, consumers, ended: now };
    }

    /// Records a restore of the latest backup, which has this configuration.
    pub(crate) fn request_restore(&mut self, name: &str, config: &Value) {
        self.request_stream(name, config);
        let deleted = self.stream(name).deleted.unwrap_or_default();
        self.rewind(name, "restore", NEXT_CHECK);
        let stream = self.stream(name);
        stream.was_restored = true;
        stream.undone = stream.lifetime.backup.ended..deleted;
    }

    /// Returns the consumers that the restore must have brought back.
    pub(crate) fn answer_restore(
        &mut self,
        name: &str,
        outcome: Outcome,
        now: Time,
    ) -> Vec<String> {
        let settled = self.settled(outcome, now);
        let stream = self.stream(name);
        stream.configs.answer(outcome);
        stream.lifetime.replaced = now;
        if let Some(doubt) = stream.doubts.iter_mut().rfind(|until| **until == NEXT_CHECK) {
            *doubt = settled;
        }
        if outcome != Outcome::Confirmed || stream.is_doubted(NEXT_CHECK) {
            return Vec::new();
        }

        let since = now + Duration::from_nanos(1);
        for (id, sequence) in &stream.lifetime.backup.messages {
            stream.entries.insert(*id, Entry::Stored { sequence: *sequence, since, until: since });
        }
        stream.lifetime.backup.consumers.clone()
    }

    /// Records that the operator has copied the directory of an unreplicated stream.
    pub(crate) fn directory_copied(&mut self, name: &str) {
        let stream = self.stream(name);
        stream.lifetime.copied_configs = stream.configs.seen.clone();
    }

    /// Records that the directory of an unreplicated stream was replaced by an older copy.
    pub(crate) fn older_directory(&mut self, name: &str, now: Time) {
        self.rewind(name, "older directory", now);
        self.losses += 1;
        let Stream { configs, lifetime, .. } = self.stream(name);
        lifetime.replaced = now;
        // Insert at the front, because the operator may have a request in flight, which must remain
        // the last entry.
        configs.seen.splice(..0, lifetime.copied_configs.clone());
        configs.unconfirmed.splice(..0, lifetime.copied_configs.iter().cloned().map(Some));
    }

    /// Records that a server's whole store directory was replaced by an older copy. For a group whose
    /// majority is elsewhere, that is no worse than an empty disk.
    pub(crate) fn older_store(&mut self, server: usize, now: Time) {
        self.lose(server, Loss::Disk, "older store", now);
        for name in self.stream_names() {
            let stream = &self.streams[&name];
            if is_majority_lost(&stream.losers, stream.fewest_replicas()) {
                self.rewind(&name, "older directory", now);
            }
        }
    }

    /// Records a clean stop, after which one bit changes in a block of a stream.
    pub(crate) fn flip_one_bit(&mut self, server: usize, name: &str, now: Time) {
        let Some(before) = self.streams.get(name).map(|it| it.doubts.len()) else {
            return self.lose(server, Loss::Memory, "restart", now);
        };
        self.lose(server, Loss::Files(name), "flipped bit", now);
        let stream = self.stream(name);
        // A compressed block is lost as a whole.
        if !stream.lifetime.has_been_compressed && stream.configs.always(|it| !it.is_in_memory) {
            stream.flipped_bits += stream.doubts.len() - before;
        }
    }

    /// Records that a stream and its consumers may return to an earlier state.
    fn rewind(&mut self, name: &str, event: &'static str, until: Time) {
        let stream = self.stream(name);
        stream.doubt(until, event);
        stream.deleted = None;
        stream.undone = Range::default();
        stream.linked_origins.clear();
        for consumer in stream.consumers.values_mut() {
            consumer.interrupt();
            consumer.configs.is_unknown = true;
        }
    }

    /// Records the removal of a server from the peers of a stream and its consumers, or of a single
    /// consumer. The removal may lose the server's copy only if the server `may_be_down`.
    pub(crate) fn peer_removed(
        &mut self,
        name: &str,
        consumer: Option<&str>,
        server: usize,
        may_be_down: bool,
    ) {
        let stream = self.stream(name);
        let replicas = stream.fewest_replicas();
        stream.lifetime.events.insert("peer removal");
        if consumer.is_none() && may_be_down {
            stream.losers.insert(server);
            if is_majority_lost(&stream.losers, replicas) {
                stream.doubt(NEXT_CHECK, "loss by peer removal");
            }
        }
        for (own_name, it) in &mut stream.consumers {
            // A consumer without a durable name goes with its stream's replica.
            if consumer.is_none_or(|name| name == own_name && may_be_down) {
                it.lose(server, replicas, NEXT_CHECK);
            }
        }
    }

    /// Records that a server loses data at some time between now and `until`.
    pub(crate) fn lose(&mut self, server: usize, loss: Loss<'_>, event: &'static str, until: Time) {
        for (name, stream) in &mut self.streams {
            let configs = &stream.configs;
            let syncs_late = self.syncs_late || configs.ever(|it| it.syncs_late);
            let is_in_memory = configs.ever(|it| it.is_in_memory);
            let writes_late = configs.ever(|it| it.writes_late);
            let loses_everything = is_in_memory
                || match loss {
                    Loss::Memory => false,
                    Loss::Buffers | Loss::Files(_) => writes_late,
                    Loss::PageCache => writes_late || syncs_late,
                    Loss::Disk => true,
                };

            let (replicas, exists) = (stream.fewest_replicas(), configs.allows(|it| it.is_some()));
            stream.lifetime.has_lost_power_alone |= loss == Loss::PageCache && replicas == 1;
            if loses_everything || loss == Loss::Files(name) {
                stream.losers.insert(server);
                stream.lifetime.events.insert(event);
                if is_majority_lost(&stream.losers, replicas) {
                    self.losses += usize::from(exists);
                    // Add a nanosecond, because the messages of a restore that has just ended count
                    // as stored a nanosecond later.
                    stream.doubt(until + Duration::from_nanos(1), "loss");
                    stream.linked_origins.clear();
                    if loses_everything {
                        stream.lifetime.replaced = until;
                    }
                    if loss == Loss::Files(name) {
                        stream.lifetime.damaged = Some(until);
                    }
                    // Only a standalone server can lose the stream itself. In a cluster, the meta
                    // group remembers it.
                    stream.configs.may_vanish |=
                        self.is_standalone && (is_in_memory || loss == Loss::Disk);
                }
            }
            for consumer in stream.consumers.values_mut() {
                if loses_everything || consumer.configs.ever(|it| it.is_in_memory) {
                    let is_lost = consumer.lose(server, replicas, until);
                    self.losses +=
                        usize::from(is_lost && consumer.configs.allows(|it| it.is_some()));
                    if self.is_standalone {
                        consumer.ended_with_process.get_or_insert(until);
                    }
                }
            }
        }
    }

    /// Records a message before the message is sent. Its id is [`Ledger::next_id`].
    pub(crate) fn publish(&mut self, message: Published) {
        let id = self.next_id();
        if let Some(schedule) = message.cancels {
            self.cancellations.entry(schedule).or_default().push(id);
        }
        let stream = self.stream(message.stream());
        stream.entries.insert(id, Entry::Unanswered);
        stream.lifetime.failed_publishes += 1;
        if let Some(scope) = message.header("Nats-Rollup") {
            stream.removals.push(Removal {
                filter: if scope == "sub" { message.subject.clone() } else { String::new() },
                sequences: 0..u64::MAX,
                keeps_some: false,
                rollup: Some(id),
                sent: message.sent,
                settled: NEXT_CHECK,
                outcome: Outcome::Unknown,
            });
        }
        self.messages.push(message);
    }

    /// Records that a message was refused, together with the rest of its batch.
    pub(crate) fn refused(&mut self, id: MessageId) -> Checked {
        let name = self.messages[id].stream().to_owned();
        // A replica that has not learnt of its stream's deletion may answer in addition to the new
        // stream of the same name.
        if self.streams[&name].is_doubted(NEXT_CHECK) {
            return Ok(());
        }
        // A former leader that has not learnt of the new leader also receives the message, and
        // checks the message against an outdated state. The client has used the first reply.
        if self.acknowledged_in_fault.contains(&id) {
            return Ok(());
        }
        for id in self.batch_of(id) {
            let stream = self.stream(&name);
            let before = stream.entries.insert(id, Entry::Refused);
            require!(
                !matches!(before, Some(Entry::Stored { .. })),
                Kept,
                &name,
                "message {id} was stored, but its publisher was refused"
            );
            stream.removals.retain(|removal| removal.rollup != Some(id));
            self.cancellations.values_mut().for_each(|ids| ids.retain(|other| *other != id));
        }
        Ok(())
    }

    /// Checks that a message that the server reported as a duplicate may really have an original. A
    /// client treats that reply as a success.
    pub(crate) fn verify_duplicate(&self, id: MessageId) -> Checked {
        let id_header = |id: MessageId| self.messages[id].header("Nats-Msg-Id");
        let name = self.messages[id].stream();
        let is_original = |(other, entry): (&MessageId, &Entry)| {
            *other != id && *entry != Entry::Refused && id_header(*other) == id_header(id)
        };
        let stream = &self.streams[name];
        let may_be_copied = !stream.lifetime.origins.is_empty();
        let has_original =
            id_header(id).is_some() && (may_be_copied || stream.entries.iter().any(is_original));
        require!(has_original, Lost, name, "message {id} is a duplicate of no stored message");
        Ok(())
    }

    /// Records the acknowledgement of a publish.
    pub(crate) fn acknowledged(&mut self, id: MessageId, sequence: u64, now: Time) -> Checked {
        let name = self.messages[id].stream().to_owned();
        if !self.is_standalone && now < self.lags_until {
            self.acknowledged_in_fault.insert(id);
        }
        self.stored(&name, id, sequence, now)
    }

    fn batch_of(&self, id: MessageId) -> Range<MessageId> {
        let batch = &self.messages[id].batch;
        if batch.is_empty() { id..id + 1 } else { batch.clone() }
    }

    /// Records evidence that a stream has stored a message: an acknowledgement, a delivery or a read.
    fn stored(&mut self, name: &str, id: MessageId, sequence: u64, now: Time) -> Checked {
        let (batch, since) = (self.batch_of(id), self.messages[id].sent);
        let stream = self.stream(name);
        match stream.entries.get(&id) {
            Some(Entry::Unanswered) => {}
            Some(Entry::Refused) => {
                return Err(Violation::new(
                    Kind::Kept,
                    name,
                    format!("message {id} was refused, but has sequence {sequence}"),
                ));
            }
            Some(Entry::Stored { sequence: known, since, .. }) => {
                let is_stable = *known == sequence || stream.is_doubted(*since);
                let may_repeat = !stream.lifetime.origins.is_empty();
                require!(
                    is_stable || may_repeat,
                    Changed,
                    name,
                    "message {id} has the sequences {known} and {sequence}"
                );
                return Ok(());
            }
            Some(Entry::Absent) | None => return Ok(()),
        }

        // One message of an atomic batch proves that the whole batch was stored.
        for member in batch {
            let sequence = (sequence + member as u64).saturating_sub(id as u64);
            stream.entries.insert(member, Entry::Stored { sequence, since, until: now });
            if let Some(rollup) = stream.removals.iter_mut().find(|it| it.rollup == Some(member)) {
                rollup.sequences = 0..sequence;
                rollup.settled = now;
                rollup.outcome = Outcome::Confirmed;
            }
        }
        Ok(())
    }

    /// The message that has this subject and payload; `None` for a delete marker.
    fn identify(&self, stream: &str, subject: &str, payload: &[u8]) -> Checked<Option<MessageId>> {
        if payload.is_empty() {
            return Ok(None);
        }
        let digits = payload.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let id = id_of(subject, payload);
        let is_intact = id.and_then(|id| self.messages.get(id)).is_some_and(|message| {
            message.subject == subject
                && message.payload_bytes == payload.len()
                && payload[digits..] == padding(payload.len() - digits)
        });
        require!(
            is_intact,
            Changed,
            stream,
            "nobody has published message {id:?} like this on {subject}"
        );
        Ok(id)
    }
}

/// Returns the id in a payload. A message that a schedule produces has the schedule's payload, but
/// its id is one higher.
pub(crate) fn id_of(subject: &str, payload: &[u8]) -> Option<MessageId> {
    let digits = payload.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let number: MessageId = String::from_utf8_lossy(&payload[..digits]).parse().ok()?;
    Some(number + usize::from(subject.ends_with(FIRED)))
}

/// Checks that a delivered message still has the publisher's application headers, and has no header
/// with an instruction to the stream that the publisher did not set.
fn verify_header_block(stream: &str, published: &Published, found: &crate::Message) -> Checked {
    const INSTRUCTIONS: [&str; 3] = ["Nats-Batch-", "Nats-Expected-", "Nats-Msg-Id"];
    let subject = &published.subject;
    for (name, value) in published.headers.iter().filter(|(name, _)| !name.starts_with("Nats-")) {
        let is_intact = found.header_value(name) == Some(value.as_str());
        require!(is_intact, Changed, stream, "a message on {subject} has lost its header {name}");
    }
    for (name, _) in found.header.lines().filter_map(|line| line.split_once(':')) {
        let is_foreign =
            INSTRUCTIONS.iter().any(|it| name.starts_with(it)) && published.header(name).is_none();
        require!(!is_foreign, Changed, stream, "a message on {subject} has got the header {name}");
    }
    Ok(())
}

/// What follows the number in a payload.
pub(crate) fn padding(bytes: usize) -> Vec<u8> {
    vec![b'.'; bytes]
}
