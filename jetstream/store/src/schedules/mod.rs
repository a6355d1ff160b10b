//! Message schedules: the schedules that a stream holds, and the messages that they publish.
//!
//! A schedule is a stored message, and is identified by its own subject. The store notifies
//! [`Schedules`] of every message that it stores or removes. The store calls [`Schedules::fire`] at
//! [`Schedules::next_deadline`], and passes the returned messages to the stream, which publishes
//! them. A schedule that has fired is *in flight*, and does not fire again until the stream has
//! stored the published message (whose header re-arms the schedule), the stream reports another
//! outcome as a [`ScheduleEvent`], or the server changes roles.
//!
//! File layout, integers little endian:
//! ```text
//! u8 1 | u64 entries | u64 high sequence
//!     | entries x (u16 subject length, subject, varint next fire ns, uvarint sequence)
//! ```

mod cron;
mod pattern;

pub use pattern::{Firing, InvalidSchedule, is_schedule, next_firing};

use crate::error::StoreResult;
use crate::message::StoredMessage;
use crate::timewheel::{HEADER_LEN, TimeWheel, WheelDecodeError, put_header, take_header};
use crate::{Cause, StoreEffect};
use bytes::Bytes;
use jetstream_api::headers;
use jetstream_api::ttl::InvalidTtl;
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{DateTime, Timestamp};
use jetstream_util::varint::{put_uvarint, put_varint, take_uvarint, take_varint};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The minimum interval between checks for due schedules, so that the checks do not slow down
/// storing.
pub const MIN_INTERVAL: Duration = Duration::from_millis(250);

/// The retry delay after a refused firing starts at one second, and doubles this many times.
const MAX_DOUBLINGS: u32 = 4;
/// The value of [`headers::SCHEDULE_NEXT`] that ends a schedule.
const NEXT_PURGE: &str = "purge";
/// The maximum payload bytes of one call of [`Schedules::fire`]. The remaining schedules stay due.
/// The limit is needed because many small schedules can all copy one large message.
const MAX_FIRED_BYTES: usize = 8 << 20;
/// Each byte of a schedule's header beyond [`USUAL_HEADER_BYTES`] counts as this many bytes of
/// fired payload. Parsing is slower than copying, and the size of the published message does not
/// include the schedule's own header fields.
const COST_OF_PARSING: usize = 16;
const USUAL_HEADER_BYTES: usize = 256;
/// The bytes of an entry in the file besides its subject.
const MAX_ENTRY_OVERHEAD: usize = 22;

/// The reason why the contents of `sched.db` cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScheduleDecodeError(WheelDecodeError);

impl fmt::Display for ScheduleDecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            WheelDecodeError::UnknownVersion => {
                f.write_str("msg scheduling: encoded version not known")
            }
            other => other.fmt(f),
        }
    }
}

impl std::error::Error for ScheduleDecodeError {}

impl From<WheelDecodeError> for ScheduleDecodeError {
    fn from(error: WheelDecodeError) -> Self {
        ScheduleDecodeError(error)
    }
}

/// Access to the messages to which schedules refer.
pub trait ScheduleSource {
    /// The schedule at a sequence, unless it is gone or cancelled.
    fn message(&mut self, sequence: u64) -> StoreResult<Option<StoredMessage>>;
    /// The last message of a subject.
    fn last_message(&mut self, subject: &[u8]) -> StoreResult<Option<StoredMessage>>;
}

/// A message a schedule publishes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduledMessage {
    /// The sequence of the schedule.
    pub sequence: u64,
    /// The subject of the schedule.
    pub subject: Bytes,
    /// The subject to publish to.
    pub target: Bytes,
    /// The header block.
    pub header: Bytes,
    /// The payload.
    pub payload: Bytes,
}

impl ScheduledMessage {
    /// Returns the request to publish this message. `seen` is the store's last sequence.
    pub(crate) fn into_effect(self, seen: StreamSequence) -> StoreEffect {
        let ScheduledMessage { sequence, subject, target, header, payload } = self;
        let cause = Cause { sequence: sequence.into(), subject, seen, is_schedule: true };
        StoreEffect::Publish { subject: target, header, payload, cause }
    }
}

/// An event that the stream reports about a schedule, because the store cannot infer the event from
/// the stored messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScheduleEvent {
    /// The stream has refused the message that the schedule at this sequence has published. The
    /// schedule must fire again.
    Refused(StreamSequence),
    /// A firing with this header has only used up a sequence, because no consumer has interest in
    /// the message.
    Skipped(Bytes),
    /// The schedule that was just stored comes from the RAFT log, which also contains all later
    /// firings of the schedule. The next firing is therefore computed from the schedule's own
    /// timestamp, however late the entry is applied. A backup or a catch-up, in contrast, may lack
    /// the firings.
    Committed {
        /// The sequence of the schedule.
        sequence: StreamSequence,
        /// The header block of the schedule.
        header: Bytes,
        /// The time that the leader gave the schedule.
        timestamp: Timestamp,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Schedule {
    sequence: u64,
    next: Timestamp,
    /// When the schedule fires: at `next`, or later after a refusal.
    due: Timestamp,
    /// The schedule has fired, and the published message is not stored yet.
    in_flight: bool,
}

impl Schedule {
    fn set_due(&mut self, due: Timestamp, wheel: &mut TimeWheel) {
        wheel.remove(self.sequence, self.due);
        wheel.insert(self.sequence, due);
        self.due = due;
    }
}

/// The schedules of one stream.
///
/// Invariants: `wheel` holds exactly the `due` and `sequence` of each schedule, and `subjects` maps
/// each schedule's sequence to its subject.
#[derive(Clone, Debug, Default)]
pub struct Schedules {
    by_subject: BTreeMap<Box<[u8]>, Schedule>,
    subjects: BTreeMap<u64, Box<[u8]>>,
    wheel: TimeWheel,
    /// The number of times that the current firing was refused, by the sequence of its schedule.
    refusals: BTreeMap<u64, u32>,
    /// When to fire next; moved forward only by [`Schedules::fire`].
    deadline: Option<Timestamp>,
    /// A message has re-armed or cancelled a schedule since [`Schedules::take_unsaved`].
    is_unsaved: bool,
}

impl Schedules {
    /// No schedules.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many schedules there are.
    pub fn len(&self) -> usize {
        self.by_subject.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.by_subject.is_empty()
    }

    /// When the schedule of a subject fires next, and its sequence.
    pub fn get(&self, subject: &[u8]) -> Option<(u64, Timestamp)> {
        self.by_subject.get(subject).map(|schedule| (schedule.sequence, schedule.next))
    }

    /// Records a stored message, which may set, replace, remove or re-arm a schedule.
    pub fn on_stored(
        &mut self,
        sequence: u64,
        subject: &[u8],
        header: &[u8],
        timestamp: Timestamp,
        now: Timestamp,
    ) {
        self.replay(sequence, subject, header, timestamp, now);
        if !header.is_empty() {
            self.arm(now);
        }
    }

    /// Like [`Schedules::on_stored`], but does not set the deadline. A new repeating schedule skips
    /// its times before `since`. Pass `timestamp` as `since` if all the schedule's firings are
    /// replayed too.
    pub fn replay(
        &mut self,
        sequence: u64,
        subject: &[u8],
        header: &[u8],
        timestamp: Timestamp,
        since: Timestamp,
    ) {
        if header.is_empty() && self.by_subject.is_empty() {
            return;
        }

        let firing = next_firing(header, timestamp, since).ok().flatten();
        if self.by_subject.contains_key(subject) && (firing.is_some() || ends_schedule(header)) {
            self.remove_subject(subject);
            self.is_unsaved = true;
        }
        if let Some(firing) = firing {
            self.insert(sequence, subject, firing.at());
        }
        self.on_fired(header);
    }

    /// Like [`Schedules::on_stored`], for a lost message that was restored. Does nothing if later
    /// messages have superseded the restored message.
    pub fn on_restored(
        &mut self,
        sequence: u64,
        subject: &[u8],
        header: &[u8],
        timestamp: Timestamp,
        now: Timestamp,
    ) {
        let is_replaced = self.get(subject).is_some_and(|(newer, _)| newer > sequence);
        let scheduler = headers::value(header, headers::SCHEDULER).and_then(|it| self.get(it));
        let has_gone_on =
            scheduler.is_some_and(|(newer, next)| newer > sequence || next > timestamp);
        if !is_replaced && !has_gone_on {
            self.on_stored(sequence, subject, header, timestamp, now);
        }
    }

    /// Returns the sequence of the schedule that the stream purges when it stores a message with
    /// this header.
    pub(crate) fn purged_by(&self, header: &[u8]) -> Option<u64> {
        if headers::value(header, headers::SCHEDULE_NEXT)? != NEXT_PURGE.as_bytes() {
            return None;
        }
        self.get(headers::value(header, headers::SCHEDULER)?).map(|(sequence, _)| sequence)
    }

    /// Handles a message that a schedule has published. Its header says when the schedule is due
    /// again, if ever.
    fn on_fired(&mut self, header: &[u8]) {
        let Some(next) = headers::value(header, headers::SCHEDULE_NEXT) else { return };
        let Some(subject) = headers::value(header, headers::SCHEDULER) else { return };
        if next == NEXT_PURGE.as_bytes() {
            // Remove the schedule now, because the server may crash before the stream has purged
            // it.
            self.remove_subject(subject);
            return;
        }

        let Some(next) = std::str::from_utf8(next).ok().and_then(|next| DateTime::parse(next).ok())
        else {
            return;
        };
        let Some(schedule) = self.by_subject.get_mut(subject) else { return };
        let next = next.to_timestamp();
        schedule.next = next;
        schedule.in_flight = false;
        schedule.set_due(next, &mut self.wheel);
        self.refusals.remove(&schedule.sequence);
        self.is_unsaved = true;
    }

    /// Handles an event that the stream reports.
    pub fn on_event(&mut self, event: ScheduleEvent, now: Timestamp) {
        match event {
            ScheduleEvent::Refused(sequence) => self.retry_later(sequence.get(), now),
            ScheduleEvent::Skipped(header) => self.on_fired(&header),
            ScheduleEvent::Committed { sequence, header, timestamp } => {
                if let Some(subject) = self.subjects.get(&sequence.get()).cloned()
                    && let Ok(Some(Firing::Repeating(next))) =
                        next_firing(&header, timestamp, timestamp)
                {
                    self.insert(sequence.get(), &subject, next);
                }
            }
        }
        self.arm(now);
    }

    fn retry_later(&mut self, sequence: u64, now: Timestamp) {
        let Some(subject) = self.subjects.get(&sequence) else { return };
        // A store may fail after it has stored the firing. The firing has then already re-armed the
        // schedule.
        let Some(schedule) = self.by_subject.get_mut(subject).filter(|it| it.in_flight) else {
            return;
        };

        let refusals = self.refusals.entry(sequence).or_default();
        let wait = Duration::from_secs(1 << MAX_DOUBLINGS.min(*refusals));
        *refusals = refusals.saturating_add(1);
        schedule.in_flight = false;
        schedule.set_due(now.saturating_add(wait), &mut self.wheel);
    }

    fn insert(&mut self, sequence: u64, subject: &[u8], next: Timestamp) {
        self.remove(sequence);
        self.remove_subject(subject);
        self.wheel.insert(sequence, next);
        self.subjects.insert(sequence, subject.into());
        self.by_subject
            .insert(subject.into(), Schedule { sequence, next, due: next, in_flight: false });
    }

    /// Records that the message at `sequence` was removed.
    pub fn remove(&mut self, sequence: u64) {
        if let Some(subject) = self.subjects.get(&sequence).cloned() {
            self.remove_subject(&subject);
        }
    }

    /// Removes the schedule of a subject.
    pub fn remove_subject(&mut self, subject: &[u8]) {
        if let Some(schedule) = self.by_subject.remove(subject) {
            self.wheel.remove(schedule.sequence, schedule.due);
            self.refusals.remove(&schedule.sequence);
            self.subjects.remove(&schedule.sequence);
        }
    }

    /// Keeps only the schedules whose sequences are still stored.
    pub fn retain(&mut self, is_stored: impl Fn(u64) -> bool) {
        let gone: Vec<u64> = self.subjects.keys().copied().filter(|it| !is_stored(*it)).collect();
        for sequence in gone {
            self.remove(sequence);
        }
    }

    /// Removes every schedule.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Allows every schedule that is in flight to fire again.
    pub fn clear_in_flight(&mut self) {
        for schedule in self.by_subject.values_mut() {
            schedule.in_flight = false;
        }
    }

    /// Sets the deadline to the next due time, but no sooner than [`MIN_INTERVAL`] from now and
    /// never later than the current deadline.
    pub fn arm(&mut self, now: Timestamp) {
        let Some(next) = self.wheel.next_expiry() else {
            self.deadline = None;
            return;
        };
        let deadline = next.max(now.saturating_add(MIN_INTERVAL));
        self.deadline = Some(self.deadline.map_or(deadline, |armed| armed.min(deadline)));
    }

    /// When to call [`Schedules::fire`].
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    /// Adjusts the deadlines after a step of the wall clock, which may make schedules due sooner.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.hasten(&mut self.deadline);
        for subject in self.refusals.keys().filter_map(|sequence| self.subjects.get(sequence)) {
            if let Some(schedule) = self.by_subject.get_mut(subject) {
                let next = schedule.next;
                schedule.set_due(next, &mut self.wheel);
            }
        }
    }

    /// Returns the messages that are due by `now`, in sequence order. Refused firings come last, so
    /// that they do not crowd out other firings. Schedules that cannot be executed are dropped.
    pub fn fire(
        &mut self,
        now: Timestamp,
        source: &mut dyn ScheduleSource,
    ) -> Vec<ScheduledMessage> {
        let mut due: Vec<(Option<u32>, u64)> = self
            .wheel
            .expired(now)
            .map(|(sequence, _)| (self.refusals.get(&sequence).copied(), sequence))
            .collect();
        due.sort_unstable();

        let mut messages = Vec::new();
        let mut bytes = 0;
        for (_, sequence) in due {
            if bytes >= MAX_FIRED_BYTES {
                break;
            }

            let Some(subject) = self.subjects.get(&sequence) else { continue };
            let Some(&Schedule { next: at, in_flight: false, .. }) = self.by_subject.get(subject)
            else {
                continue;
            };
            let subject = subject.clone();

            // A schedule that cannot be read now stays due.
            let Ok(stored) = read_schedule(sequence, source) else { continue };
            let parsed = stored.as_ref().map_or(0, |(schedule, _)| schedule.header().len());
            bytes += parsed.saturating_sub(USUAL_HEADER_BYTES) * COST_OF_PARSING;
            match stored.and_then(|stored| scheduled_message(sequence, at, now, stored)) {
                Some(message) => {
                    bytes += message.header.len() + message.payload.len();
                    messages.push(message);
                    if let Some(schedule) = self.by_subject.get_mut(&subject) {
                        schedule.in_flight = true;
                    }
                }
                None => self.remove_subject(&subject),
            }
        }

        self.deadline = None;
        self.arm(now);
        messages
    }

    /// The contents of `sched.db`, covering the sequences below `high_sequence`. Subjects are cut
    /// at 65535 bytes, which no stored subject exceeds.
    pub fn encode(&self, high_sequence: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_LEN + self.by_subject.len() * 48);
        put_header(&mut out, self.by_subject.len(), high_sequence);
        for (subject, schedule) in &self.by_subject {
            let len = u16::try_from(subject.len()).unwrap_or(u16::MAX);
            out.extend_from_slice(&len.to_le_bytes());
            out.extend(subject.iter().take(usize::from(len)));
            put_varint(&mut out, schedule.next.nanos());
            put_uvarint(&mut out, schedule.sequence);
        }
        out
    }

    /// Returns the result of [`Schedules::encode`] if a message has re-armed or cancelled a
    /// schedule since the last call, and the entries take no more than `max_bytes`.
    pub fn take_unsaved(&mut self, high_sequence: u64, max_bytes: usize) -> Option<Vec<u8>> {
        if !self.is_unsaved {
            return None;
        }
        let mut left = max_bytes;
        for subject in self.by_subject.keys() {
            left = left.checked_sub(subject.len() + MAX_ENTRY_OVERHEAD)?;
        }
        self.is_unsaved = false;
        Some(self.encode(high_sequence))
    }

    /// Reads what [`Schedules::encode`] wrote: the schedules and the high sequence.
    pub fn decode(bytes: &[u8]) -> Result<(Schedules, u64), ScheduleDecodeError> {
        let mut input = bytes;
        let (count, high_sequence) = take_header(&mut input)?;
        let mut schedules = Schedules::new();
        for _ in 0..count {
            let (subject, next, sequence) =
                take_entry(&mut input).ok_or(WheelDecodeError::UnexpectedEof)?;
            schedules.insert(sequence, subject, next);
        }
        Ok((schedules, high_sequence))
    }

    /// Panics when an invariant of the type does not hold.
    pub fn check_invariants(&self) {
        assert_eq!(self.by_subject.len(), self.subjects.len());
        assert_eq!(self.by_subject.len(), self.wheel.len());
        for (subject, schedule) in &self.by_subject {
            assert_eq!(self.subjects.get(&schedule.sequence), Some(subject));
            assert!(self.wheel.clone().remove(schedule.sequence, schedule.due));
        }
        assert!(self.refusals.keys().all(|sequence| self.subjects.contains_key(sequence)));
    }
}

/// Returns whether a message ends the schedule of its subject. A message that another schedule has
/// published does not end it.
pub fn ends_schedule(header: &[u8]) -> bool {
    !headers::has_value(header, headers::SCHEDULER)
}

fn take_entry<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], Timestamp, u64)> {
    let (len, rest) = input.split_first_chunk::<2>()?;
    let (subject, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    *input = rest;
    let next = Timestamp::from_nanos(take_varint(input)?);
    Some((subject, next, take_uvarint(input)?))
}

/// The schedule at `sequence`, and the message whose content it publishes.
fn read_schedule(
    sequence: u64,
    source: &mut dyn ScheduleSource,
) -> StoreResult<Option<(StoredMessage, StoredMessage)>> {
    let Some(schedule) = source.message(sequence)? else { return Ok(None) };
    let content = match headers::value(schedule.header(), headers::SCHEDULE_SOURCE) {
        None | Some([]) => None,
        Some(subject) => source.last_message(subject)?,
    };
    let content = content.unwrap_or_else(|| schedule.clone());
    Ok(Some((schedule, content)))
}

/// Returns the message that the schedule at `sequence` publishes, or `None` if the schedule must be
/// dropped.
fn scheduled_message(
    sequence: u64,
    at: Timestamp,
    now: Timestamp,
    (schedule, content): (StoredMessage, StoredMessage),
) -> Option<ScheduledMessage> {
    let header = schedule.header();
    let firing = next_firing(header, at, now).ok()??;
    let ttl = schedule_ttl(header).ok()?;
    let target = headers::value(header, headers::SCHEDULE_TARGET)?;
    if target.is_empty() {
        return None;
    }
    let target = Bytes::copy_from_slice(target);
    let rollup = text(headers::value(header, headers::SCHEDULE_ROLLUP));

    let mut header = headers::without_conditions(&content.header_bytes()).to_vec();
    headers::remove_with_prefix(&mut header, "Nats-Schedule");
    headers::remove(&mut header, headers::MESSAGE_ID);
    headers::remove(&mut header, headers::TTL);
    headers::remove(&mut header, headers::ROLLUP);

    // These bytes identify the schedule later, and need not be UTF-8.
    parser::headers::append(&mut header, headers::SCHEDULER.as_bytes(), schedule.subject());
    match firing {
        Firing::Once(_) => headers::append(&mut header, headers::SCHEDULE_NEXT, NEXT_PURGE),
        Firing::Repeating(next) => {
            headers::append(&mut header, headers::SCHEDULE_NEXT, &next.to_string());
        }
    }
    if !ttl.is_empty() {
        headers::append(&mut header, headers::TTL, &ttl);
    }
    if !rollup.is_empty() {
        headers::append(&mut header, headers::ROLLUP, &rollup);
    }

    Some(ScheduledMessage {
        sequence,
        subject: Bytes::copy_from_slice(schedule.subject()),
        target,
        header: header.into(),
        payload: content.payload_bytes(),
    })
}

/// Returns the TTL for the published messages as written in the header, or an empty string if there
/// is no TTL.
fn schedule_ttl(header: &[u8]) -> Result<String, InvalidTtl> {
    match headers::value(header, headers::SCHEDULE_TTL) {
        None | Some([]) => Ok(String::new()),
        Some(ttl) => MessageTtl::parse(ttl).map(|_| text(Some(ttl))),
    }
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests;
