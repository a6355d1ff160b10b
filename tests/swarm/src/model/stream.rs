//! A stream: its messages, the checks of a publish, limits, retention and timers.

use super::pattern::{between, one_of, refusal, refusal_with, success};
use super::settings::first_error;
use super::{Consumer, Predicted, Unpredictable, Window, unpredictable_if};
use crate::ledger::SurveyedStream;
use crate::ledger::rules::{Retention, StreamRules, limit, matches, text};
use crate::{Message, Time};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Messages expire, and schedules fire, on a clock that ticks once a second.
const TIMER_TICK: Duration = Duration::from_secs(1);

pub(super) const SOURCE: &str = "Nats-Stream-Source";
/// A placeholder for the hash of the origin's creation time, which is the last part of the
/// `Nats-Stream-Source` header.
pub(super) const ANY_IDENTITY: &str = "identity";

const WRONG_LAST_SEQUENCE: u64 = 10071;
const STORE_FAILED: u64 = 10077;
const SEALED: u64 = 10109;
const ROLLUP_FAILED: u64 = 10111;

/// What a publisher has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Body {
    pub subject: String,
    pub headers: BTreeMap<String, String>,
    pub payload: Vec<u8>,
}

impl Body {
    pub(crate) fn new(subject: &str, header_block: &str, payload: &[u8]) -> Body {
        let fields = header_block.lines().filter_map(|line| line.split_once(':'));
        let mut headers = BTreeMap::from_iter(
            fields.map(|(name, value)| (name.to_owned(), value.trim().to_owned())),
        );
        if let Some(source) = headers.get_mut(SOURCE)
            && let Some(space) = source.rfind(' ')
        {
            source.replace_range(space + 1.., ANY_IDENTITY);
        }
        Body { subject: subject.to_owned(), headers, payload: payload.to_vec() }
    }

    pub(crate) fn of(message: &Message) -> Body {
        Body::new(&message.subject, &message.header, &message.payload)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub(crate) fn is_schedule(&self) -> bool {
        self.headers.contains_key("Nats-Schedule")
    }

    /// The bytes of the header block and the payload.
    pub(super) fn size(&self) -> u64 {
        let lines = self.headers.iter().map(|(name, value)| name.len() + value.len() + 4);
        let frame = if self.headers.is_empty() { 0 } else { "NATS/1.0\r\n\r\n".len() };
        (frame + lines.sum::<usize>() + self.payload.len()) as u64
    }
}

/// A stored message.
#[derive(Clone)]
pub(crate) struct Entry {
    pub body: Rc<Body>,
    /// The bounds of the timestamp.
    pub stored: Window,
    /// What the message counts towards `max_bytes`.
    bytes: u64,
    /// When the message fires, if the message is a schedule that nobody has cancelled.
    pub fires: Option<Window>,
}

/// The latest message with a given `Nats-Msg-Id`.
#[derive(Clone, Copy)]
struct Original {
    sequence: u64,
    stored: Window,
    /// The window has changed, or the id's message is neither in a file nor in a backup.
    may_be_forgotten: bool,
}

#[derive(Clone)]
pub(crate) struct Stream {
    pub config: Rc<Value>,
    pub rules: StreamRules,
    pub messages: BTreeMap<u64, Entry>,
    pub last_sequence: u64,
    pub consumers: BTreeMap<String, Consumer>,
    pub(super) slack: Duration,
    /// Because of an update or an outage, no message is required to have expired before this time.
    expires_from: Time,

    originals: BTreeMap<String, Original>,
    /// Messages from before this time may have ids that `originals` lacks.
    knows_ids_from: Option<Time>,
    /// The id of the last message, which may be empty; `None` if the id is unknown.
    last_id: Option<String>,

    /// The last sequence of each origin that this copy has passed.
    pub(super) positions: BTreeMap<String, u64>,
    /// The origins and sequences of the messages that a source has dropped for lack of interest,
    /// since the source has last stored a message of the same origin. Each has the time of its
    /// publish, or zero if the model has taken the message from a check.
    pub(super) unwanted: Vec<(String, u64, Time)>,
    /// The sequence to which a mirror may have skipped. A mirror skips its origin's gaps either
    /// immediately or with the next message.
    pub(super) may_skip_to: u64,
    /// The filter of each copy of this stream.
    pub readers: Vec<String>,
    /// Whether the stream has ever had a copy. The consumer of a former copy stays until it is
    /// inactive.
    pub(super) has_had_reader: bool,
    /// What the current request has removed.
    pub(super) removed: Vec<(u64, Rc<Body>)>,
    /// See [`Model::displaced`](super::Model::displaced).
    pub(super) displaced: u64,
}

impl Stream {
    pub(super) fn new(config: &Value, slack: Duration, now: Time) -> Stream {
        Stream {
            config: Rc::new(config.clone()),
            rules: StreamRules::new(config),
            messages: BTreeMap::new(),
            last_sequence: config["first_seq"].as_u64().unwrap_or(0).saturating_sub(1),
            consumers: BTreeMap::new(),
            slack,
            expires_from: now,
            originals: BTreeMap::new(),
            knows_ids_from: None,
            last_id: Some(String::new()),
            positions: BTreeMap::new(),
            unwanted: Vec::new(),
            may_skip_to: 0,
            readers: Vec::new(),
            has_had_reader: false,
            removed: Vec::new(),
            displaced: 0,
        }
    }

    pub(super) fn observed(seen: &SurveyedStream, slack: Duration, now: Time) -> Predicted<Stream> {
        let mut stream = Stream::new(&seen.config, slack, now);
        stream.last_sequence = seen.content.last_sequence;
        stream.knows_ids_from = Some(now);
        stream.last_id = None;
        for (sequence, message) in &seen.content.messages {
            let body = Rc::new(Body::new(&message.subject, &message.header, &message.payload));
            let is_awaited = stream.rules.limits.retention == Retention::Interest;
            unpredictable_if(is_awaited, "nobody shows which consumer needs a message")?;
            let may_fire = body.is_schedule() && stream.allows_schedules();
            unpredictable_if(may_fire, "nobody shows whether a schedule is cancelled")?;
            stream.insert(*sequence, body, Window::new(message.time, Duration::ZERO));
        }
        for (name, info) in &seen.consumers {
            stream.consumers.insert(name.clone(), Consumer::observed(&stream, info)?);
        }
        Ok(stream)
    }

    pub(crate) fn has(&self, flag: &str) -> bool {
        self.config[flag] == true
    }

    fn allows_schedules(&self) -> bool {
        self.has("allow_msg_schedules")
    }

    fn allows_rollups(&self) -> bool {
        (self.rules.allows_rollups || self.allows_schedules()) && !self.has("sealed")
    }

    /// Whether the stream keeps a message regardless of what its consumers, mirrors and sources do.
    pub(crate) fn keeps_what_it_stores(&self) -> bool {
        self.rules.limits.retention == Retention::Limits
    }

    pub(crate) fn highest_sequence(&self) -> u64 {
        self.last_sequence.max(self.may_skip_to)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.messages.values().map(|it| it.bytes).sum()
    }

    /// The sequences of the messages that match a filter.
    pub(super) fn matching(&self, filter: &str) -> Vec<u64> {
        let matching = self.messages.iter().filter(|(_, it)| matches(filter, &it.body.subject));
        matching.map(|(sequence, _)| *sequence).collect()
    }

    /// The first sequence with this timestamp or a later one.
    pub(super) fn sequence_at(&self, time: &Value) -> Predicted<u64> {
        let time = parse_time(&text(time));
        let Some((sequence, first)) = self.messages.iter().find(|(_, it)| it.stored.latest >= time)
        else {
            return Ok(self.last_sequence + 1);
        };
        unpredictable_if(first.stored.earliest < time, "a timestamp is not known exactly")?;
        Ok(*sequence)
    }

    /// The pattern of `state` in the stream's info.
    pub(super) fn state(&self) -> Value {
        let subjects = BTreeSet::from_iter(self.messages.values().map(|it| &it.body.subject));
        let mut state = json!({
            "messages": self.messages.len(),
            "bytes": self.bytes(),
            "last_seq": between(self.last_sequence, self.highest_sequence()),
            "num_subjects": subjects.len(),
        });
        if let Some(first) = self.messages.keys().next() {
            let deleted = |last: u64| last + 1 - first - self.messages.len() as u64;
            state["first_seq"] = (*first).into();
            state["num_deleted"] =
                between(deleted(self.last_sequence), deleted(self.highest_sequence()));
        }
        if self.readers.is_empty() && self.rules.limits.retention == Retention::Limits {
            state["consumer_count"] = self.consumers.len().into();
        }
        state
    }

    pub(super) fn get(&self, request: &Value) -> Predicted<Value> {
        let first = match &request["start_time"] {
            Value::Null => request["seq"].as_u64().unwrap_or(0),
            time => self.sequence_at(time)?,
        };
        let found = match (request["last_by_subj"].as_str(), request["next_by_subj"].as_str()) {
            (Some(filter), _) => self.matching(filter).pop(),
            (_, Some(filter)) => self.matching(filter).into_iter().find(|it| *it >= first),
            _ => {
                unpredictable_if(first == 0, "an empty request")?;
                Some(first)
            }
        };
        Ok(match found.and_then(|sequence| self.messages.get_key_value(&sequence)) {
            Some((at, it)) => {
                success(json!({ "message": { "seq": at, "subject": it.body.subject } }))
            }
            None => refusal(10037),
        })
    }

    /// Checks and stores a message outside a batch. Returns the pattern of the acknowledgement.
    pub(super) fn publish(&mut self, body: &Rc<Body>, when: Window) -> Predicted<Value> {
        let mut body = body.clone();
        if body.is_schedule() && self.allows_schedules() {
            Rc::make_mut(&mut body).headers.insert("Nats-Rollup".to_owned(), "sub".to_owned());
        }
        if let Some(code) = self.header_error(&body) {
            return Ok(refusal(code));
        }

        // Only a replicated stream recognises a duplicate before it checks the expected sequences.
        let duplicate = self.original_of(&body, when)?;
        let duplicate = duplicate.map(|it| success(json!({ "seq": it, "duplicate": true })));
        let mut replies = [self.sequence_error(&body), duplicate];
        if self.rules.replicas > 1 {
            replies.reverse();
        }
        if let Some(reply) = replies.into_iter().flatten().next() {
            return Ok(reply);
        }

        if let Some(expected) = body.header("Nats-Expected-Last-Msg-Id") {
            let last = self.last_id.as_deref().ok_or(Unpredictable("the last id may be lost"))?;
            if expected != last {
                return Ok(refusal_with(10070, &format!("wrong last msg ID: {last}")));
            }
        }
        if body.header("Nats-Rollup").is_some() && !self.allows_rollups() {
            return Ok(refusal(ROLLUP_FAILED));
        }
        if let Some(limit) = self.full_limit(&body) {
            self.displaced += 1;
            return Ok(refusal_with(STORE_FAILED, limit));
        }
        self.store(body, when)?;
        Ok(success(json!({ "seq": self.last_sequence, "duplicate": false })))
    }

    /// Checks and stores an atomic batch. Returns the pattern of the reply to its last message.
    pub(super) fn publish_batch(&mut self, batch: &[Rc<Body>], when: Window) -> Predicted<Value> {
        let is_large = batch.last().is_some_and(|it| it.size() > self.rules.max_message_bytes);
        let errors =
            [(self.has("sealed"), SEALED), (is_large, 10054), (!self.has("allow_atomic"), 10174)];
        if let Some(code) = first_error(errors) {
            return Ok(refusal(code));
        }

        let (mut changed, mut bytes) = (self.clone(), self.bytes());
        for (position, body) in batch.iter().enumerate() {
            let mut body = Body::clone(body);
            body.headers.remove("Nats-Required-Api-Level");
            if body.is_schedule() && self.allows_schedules() {
                body.headers.insert("Nats-Rollup".to_owned(), "sub".to_owned());
            }
            if let Some(reply) = self.batch_error(&body, &batch[..position], when)? {
                return Ok(reply);
            }
            bytes += self.stored_bytes(&body);
            if let Some(limit) = self.full_limit_of_batch(&body, &batch[..position], bytes) {
                return Ok(refusal_with(STORE_FAILED, limit));
            }
            changed.store(Rc::new(body), when)?;
        }
        *self = changed;
        Ok(success(json!({ "seq": self.last_sequence, "count": batch.len() })))
    }

    /// Why a message fails its batch. The stream does not have the `earlier` messages yet.
    fn batch_error(
        &self,
        body: &Body,
        earlier: &[Rc<Body>],
        when: Window,
    ) -> Predicted<Option<Value>> {
        let repeats_subject = earlier.iter().any(|it| it.subject == body.subject);
        let has = |name| body.header(name).is_some();
        if has("Nats-Expected-Last-Msg-Id") {
            return Ok(Some(refusal(10177)));
        }
        if let Some(code) = self.header_error(body) {
            return Ok(Some(refusal(code)));
        }
        if self.original_of(body, when)?.is_some() {
            return Ok(Some(refusal(10201)));
        }
        if has("Nats-Expected-Last-Sequence") && !earlier.is_empty() {
            return Ok(Some(refusal(WRONG_LAST_SEQUENCE)));
        }
        if has("Nats-Expected-Last-Subject-Sequence") && repeats_subject {
            return Ok(Some(refusal(10164)));
        }
        if self.sequence_error(body).is_some() {
            return Ok(Some(refusal(WRONG_LAST_SEQUENCE)));
        }
        let hits_batch = match body.header("Nats-Rollup") {
            None => return Ok(None),
            Some("sub") => repeats_subject,
            Some(_) => !earlier.is_empty(),
        };
        Ok((hits_batch || !self.allows_rollups()).then(|| refusal(ROLLUP_FAILED)))
    }

    /// Returns the error that a message gets regardless of the stream's content.
    fn header_error(&self, body: &Body) -> Option<u64> {
        let is_other = |name| self.config["name"] != name;
        first_error([
            (self.has("sealed"), SEALED),
            (body.size() > self.rules.max_message_bytes, 10054),
            (body.header("Nats-Expected-Stream").is_some_and(is_other), 10060),
            (body.header("Nats-TTL").is_some() && !self.has("allow_msg_ttl"), 10166),
            (body.is_schedule() && !self.allows_schedules(), 10188),
        ])
    }

    /// The refusal of a failed compare-and-set.
    fn sequence_error(&self, body: &Body) -> Option<Value> {
        let wrong = |header: &str, actual: &dyn Fn() -> u64| {
            let expected = body.header(header)?;
            Some(actual()).filter(|actual| expected.parse() != Ok(*actual))
        };
        let of_subject = || self.matching(&body.subject).pop().unwrap_or(0);
        let actual = wrong("Nats-Expected-Last-Subject-Sequence", &of_subject)
            .or_else(|| wrong("Nats-Expected-Last-Sequence", &|| self.last_sequence))?;
        Some(refusal_with(WRONG_LAST_SEQUENCE, &format!("wrong last sequence: {actual}")))
    }

    /// The sequence of the message that has the same id within the duplicate window.
    fn original_of(&self, body: &Body, when: Window) -> Predicted<Option<u64>> {
        const IN_DOUBT: &str = "an id may still be in the duplicate window";
        // A copy has no window by default, and a mirror never uses one.
        let has_window = self.rules.limits.origins.is_empty()
            || (!self.rules.is_mirror && limit(&self.config["duplicate_window"]) < u64::MAX);
        if !has_window {
            return Ok(None);
        }
        let Some(id) = body.header("Nats-Msg-Id") else { return Ok(None) };

        let end_of =
            |stored: Window| stored.later_by(self.rules.duplicate_window).extended_by(self.slack);
        let Some(original) = self.originals.get(id) else {
            let unknown = self.knows_ids_from.map(|time| end_of(Window::new(time, Duration::ZERO)));
            unpredictable_if(unknown.is_some_and(|end| when.earliest <= end.latest), IN_DOUBT)?;
            return Ok(None);
        };
        let end = end_of(original.stored);
        if end.latest < when.earliest {
            return Ok(None);
        }
        unpredictable_if(original.may_be_forgotten || end.overlaps(when), IN_DOUBT)?;
        Ok(Some(original.sequence))
    }

    /// The limit at which `discard: new` refuses a message.
    fn full_limit(&self, body: &Body) -> Option<&'static str> {
        if !self.rules.discards_new || !self.wants(&body.subject) {
            return None;
        }
        let (limits, size) = (&self.rules.limits, self.stored_bytes(body));
        let of_subject = self.matching(&body.subject);
        let is_subject_full = of_subject.len() as u64 >= limits.messages_per_subject;
        let oldest = if is_subject_full { of_subject.first() } else { None };
        let replaced = oldest.map(|it| self.messages[it].bytes);
        if is_subject_full
            && self.rules.discards_new_per_subject
            && body.header("Nats-Rollup").is_none()
        {
            Some("maximum messages per subject exceeded")
        } else if self.messages.len() as u64 >= limits.messages && replaced.is_none() {
            Some("maximum messages exceeded")
        } else if self.bytes() + size > limits.bytes && replaced < Some(size) {
            Some("maximum bytes exceeded")
        } else {
            None
        }
    }

    /// The limit at which `discard: new` refuses a batch. The whole batch must fit beside the stored
    /// messages, even if the batch would replace some. `bytes` includes the batch up to `body`.
    fn full_limit_of_batch(
        &self,
        body: &Body,
        earlier: &[Rc<Body>],
        bytes: u64,
    ) -> Option<&'static str> {
        let limits = &self.rules.limits;
        let of_subject = self.matching(&body.subject).len()
            + earlier.iter().filter(|it| it.subject == body.subject).count();
        if !self.rules.discards_new {
            None
        } else if (self.messages.len() + earlier.len()) as u64 >= limits.messages {
            Some("maximum messages exceeded")
        } else if bytes > limits.bytes {
            Some("maximum bytes exceeded")
        } else if self.rules.discards_new_per_subject
            && body.header("Nats-Rollup").is_none()
            && of_subject as u64 >= limits.messages_per_subject
        {
            Some("maximum messages per subject exceeded")
        } else {
            None
        }
    }

    fn stored_bytes(&self, body: &Body) -> u64 {
        let framing = match (self.rules.is_in_memory, body.headers.is_empty()) {
            (true, _) => 16,
            (false, true) => 30,
            (false, false) => 34,
        };
        framing + body.subject.len() as u64 + body.size()
    }

    /// Whether the retention policy stores a message with this subject.
    pub(super) fn wants(&self, subject: &str) -> bool {
        self.rules.limits.retention != Retention::Interest
            || self.consumers.values().any(|it| it.rules.matches(subject))
            || self.readers.iter().any(|filter| matches(filter, subject))
    }

    /// Stores a message of an origin, with these bounds of its timestamp.
    pub(super) fn store_copied(
        &mut self,
        body: Rc<Body>,
        stored: Window,
        when: Window,
    ) -> Predicted {
        let is_refused =
            body.size() > self.rules.max_message_bytes || self.full_limit(&body).is_some();
        unpredictable_if(is_refused, "a full copy waits for room")?;
        if self.original_of(&body, stored)?.is_some() {
            return Ok(());
        }
        if stored.latest + self.max_age() < when.latest {
            self.expires_from = when.latest;
        }
        self.store(body, stored)
    }

    /// Gives a message the next sequence, and applies the limits and the message's rollup.
    fn store(&mut self, body: Rc<Body>, stored: Window) -> Predicted {
        let is_large = self.stored_bytes(&body) > self.rules.limits.bytes;
        unpredictable_if(is_large, "a message alone exceeds max_bytes")?;
        let may_have_skipped = !self.rules.is_mirror && self.may_skip_to > self.last_sequence;
        unpredictable_if(may_have_skipped, "a promoted mirror may have skipped its origin's gap")?;
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let id = body.header("Nats-Msg-Id");
        self.last_id = Some(id.unwrap_or_default().to_owned());
        if let Some(id) = id {
            self.originals
                .insert(id.to_owned(), Original { sequence, stored, may_be_forgotten: false });
        }

        if self.allows_schedules() {
            let cancelled = self.messages.values_mut().filter(|it| it.body.subject == body.subject);
            cancelled.for_each(|it| it.fires = None);
            let may_be_taken =
                body.is_schedule() && self.rules.limits.retention != Retention::Limits;
            unpredictable_if(may_be_taken, "a consumer may take a schedule")?;
        }
        if self.wants(&body.subject) {
            self.consumers.values_mut().for_each(|consumer| consumer.notice(sequence, &body));
            self.insert(sequence, body.clone(), stored);
            self.enforce_limits();
        }
        if let Some(scope) = body.header("Nats-Rollup")
            && self.allows_rollups()
        {
            let mut earlier = self.matching(if scope == "sub" { &body.subject } else { "" });
            earlier.retain(|it| *it < sequence);
            self.displace(&earlier);
        }
        Ok(())
    }

    fn insert(&mut self, sequence: u64, body: Rc<Body>, stored: Window) {
        let time = body.header("Nats-Schedule").and_then(|it| it.strip_prefix("@at "));
        let time = if self.allows_schedules() { time } else { None };
        let fires = time.map(|time| {
            let earliest = parse_time(time);
            Window { earliest, latest: earliest.max(stored.latest) + TIMER_TICK + self.slack }
        });
        let bytes = self.stored_bytes(&body);
        self.messages.insert(sequence, Entry { body, stored, bytes, fires });
    }

    /// Removes the oldest messages beyond the limits: first for each subject, then for the stream.
    fn enforce_limits(&mut self) {
        let per_subject = self.rules.removes_beyond_per_subject();
        if per_subject < u64::MAX {
            let mut counts = BTreeMap::new();
            let beyond = self.messages.iter().rev().filter(|(_, it)| {
                *counts.entry(&it.body.subject).and_modify(|count| *count += 1).or_insert(1)
                    > per_subject
            });
            self.displace(&Vec::from_iter(beyond.map(|(sequence, _)| *sequence)));
        }
        let (max_messages, max_bytes) = self.rules.removes_beyond();
        while (self.messages.len() as u64 > max_messages
            || (max_bytes < u64::MAX && self.bytes() > max_bytes))
            && let Some(first) = self.messages.keys().next().copied()
        {
            self.displace(&[first]);
        }
    }

    fn displace(&mut self, sequences: &[u64]) {
        self.displaced += sequences.len() as u64;
        self.remove(sequences);
    }

    pub(super) fn remove(&mut self, sequences: &[u64]) {
        for sequence in sequences {
            let Some(entry) = self.messages.remove(sequence) else { continue };
            self.removed.push((*sequence, entry.body));
            self.consumers.values_mut().for_each(|consumer| consumer.forget(*sequence));
        }
    }

    /// Removes what the retention policy no longer keeps. All copies have their messages by now.
    pub(super) fn release(&mut self) {
        let is_released = |(sequence, entry): &(&u64, &Entry)| match self.rules.limits.retention {
            Retention::Limits => false,
            Retention::Interest => {
                !self.consumers.values().any(|it| it.needs(**sequence, &entry.body))
            }
            Retention::WorkQueue => self.readers.iter().any(|it| matches(it, &entry.body.subject)),
        };
        if self.rules.limits.retention != Retention::Limits {
            let released = self.messages.iter().filter(is_released);
            self.remove(&Vec::from_iter(released.map(|(sequence, _)| *sequence)));
        }
    }

    pub(super) fn purge(&mut self, request: &Value) -> Predicted<Value> {
        if let Some(code) =
            first_error([(self.has("sealed"), SEALED), (self.has("deny_purge"), 10110)])
        {
            return Ok(refusal(code));
        }
        let filter = text(&request["filter"]);
        let mut purged = self.matching(&filter);
        purged
            .truncate(purged.len().saturating_sub(request["keep"].as_u64().unwrap_or(0) as usize));
        if let Some(end) = request["seq"].as_u64() {
            purged.retain(|sequence| *sequence < end);
            if filter.is_empty() && end > self.last_sequence + 1 {
                unpredictable_if(self.rules.is_mirror, "a mirror may skip future messages")?;
                self.last_sequence = end - 1;
            }
        }
        self.remove(&purged);
        Ok(success(json!({ "purged": purged.len() })))
    }

    pub(super) fn delete_message(&mut self, sequence: u64) -> Value {
        if let Some(code) =
            first_error([(self.has("sealed"), SEALED), (self.has("deny_delete"), 10057)])
        {
            return refusal(code);
        }
        if !self.messages.contains_key(&sequence) {
            // A file store's error code depends on whether a block still spans the sequence.
            let in_files = one_of(&[refusal(10043), refusal(10057)]);
            return if self.rules.is_in_memory { refusal(10043) } else { in_files };
        }
        self.remove(&[sequence]);
        success(json!({ "success": true }))
    }

    pub(super) fn update(&mut self, config: &Value, when: Window) -> Predicted {
        let (former, rules) = (&self.rules, StreamRules::new(config));
        if rules.limits.retention != former.limits.retention {
            unpredictable_if(self.has_had_reader, "a copy replaces its consumer")?;
            let is_unclear = |it: &Consumer| it.has_own_storage() || it.has_unknown_exhausted;
            unpredictable_if(self.consumers.values().any(is_unclear), "a consumer may not fit")?;
        }
        let keeps_origins =
            former.limits.origins.iter().all(|it| rules.limits.origins.contains(it));
        let is_promotion = former.is_mirror && rules.limits.origins.is_empty();
        unpredictable_if(!keeps_origins && !is_promotion, "an edited source may start over")?;
        if rules.duplicate_window != former.duplicate_window || !former.limits.origins.is_empty() {
            self.originals.values_mut().for_each(|it| it.may_be_forgotten = true);
        }

        self.config = Rc::new(config.clone());
        self.rules = rules;
        self.rules.discards_new |= self.has("sealed");
        self.expires_from = when.latest;
        self.enforce_limits();
        Ok(())
    }

    pub(super) fn reopen(&mut self, now: Time) -> Predicted {
        self.expires_from = now;
        self.last_id = None;
        if self.config["storage"] == "memory" {
            self.doubt_removed_ids(now);
        }
        self.consumers.values_mut().try_for_each(|consumer| consumer.reopen(now))
    }

    /// Whether a message has the id of a message that was removed.
    pub(super) fn repeats_removed_id(&self, body: &Body) -> bool {
        let original = body.header("Nats-Msg-Id").and_then(|id| self.originals.get(id));
        original.is_some_and(|it| !self.messages.contains_key(&it.sequence))
    }

    /// Only a stream's files keep the ids of removed messages.
    pub(super) fn doubt_removed_ids(&mut self, now: Time) {
        // A message that has expired in a backup, or during an outage, is not loaded.
        let is_live = |entry: &Entry| self.expiry(entry).is_none_or(|it| now < it.earliest);
        let live = self.messages.iter().filter(|(_, entry)| is_live(entry));
        let live = BTreeSet::from_iter(live.map(|(sequence, _)| *sequence));
        for original in self.originals.values_mut() {
            original.may_be_forgotten |= !live.contains(&original.sequence);
        }
    }

    pub(crate) fn max_age(&self) -> Duration {
        self.rules.max_age
    }

    fn expiry(&self, entry: &Entry) -> Option<Window> {
        let age = match entry.body.header("Nats-TTL") {
            Some("never") => return None,
            Some(ttl) if self.has("allow_msg_ttl") => {
                let seconds = ttl.trim_end_matches('s').parse().expect("programs give seconds");
                Duration::from_secs(seconds).min(self.max_age())
            }
            _ => self.max_age(),
        };
        if age == Duration::from_nanos(u64::MAX) || self.has("sealed") {
            return None;
        }
        let Window { earliest, latest } = entry.stored.later_by(age);
        Some(Window { earliest, latest: latest.max(self.expires_from) + TIMER_TICK + self.slack })
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = Window> {
        self.messages.values().flat_map(|it| [self.expiry(it), it.fires]).flatten()
    }

    /// Carries out the timers that have ended by `now`.
    pub(super) fn pass(&mut self, now: Time) -> Predicted {
        let has_ended = |timer: Option<Window>| timer.filter(|it| it.latest <= now);
        let expired = self.messages.iter().filter(|(_, it)| has_ended(self.expiry(it)).is_some());
        self.remove(&Vec::from_iter(expired.map(|(sequence, _)| *sequence)));

        for (sequence, entry) in self.messages.clone() {
            let Some(when) = has_ended(entry.fires) else { continue };
            let subject = entry.body.header("Nats-Schedule-Target").unwrap_or_default().to_owned();
            let headers =
                [("Nats-Scheduler", entry.body.subject.as_str()), ("Nats-Schedule-Next", "purge")];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            self.store(
                Rc::new(Body { subject, headers, payload: entry.body.payload.clone() }),
                when,
            )?;
            self.remove(&[sequence]);
        }
        Ok(())
    }

    /// Fails if the stream's future depends on the order of its own timers, or on hidden state.
    pub(super) fn require_predictable(&self) -> Predicted {
        unpredictable_if(self.rules.has_markers, "delete markers follow the order of timers")?;
        if self.rules.limits.retention == Retention::Interest {
            let skips = self.consumers.values().any(|it| it.will_skip(self));
            unpredictable_if(skips, "a consumer may release what it skips at any time")?;
        }

        let firings = Vec::from_iter(self.messages.values().filter_map(|it| it.fires));
        let Some(last) = firings.last() else { return Ok(()) };
        let limits = &self.rules.limits;
        let has_limits =
            limits.messages.min(limits.bytes).min(limits.messages_per_subject) < u64::MAX;
        let timers = self.timers().filter(|it| it.earliest <= last.latest).count();
        let is_orderly = firings.is_sorted()
            && (timers == 1 || !has_limits)
            && limits.retention == Retention::Limits
            && self.max_age() > Duration::from_secs(60)
            && !self.rules.may_refuse();
        unpredictable_if(!is_orderly, "a schedule races with a limit or another timer")
    }
}

pub(super) fn parse_time(text: &str) -> Time {
    let time: jiff::Timestamp = text.parse().expect("programs give valid times");
    time.as_duration().unsigned_abs()
}
