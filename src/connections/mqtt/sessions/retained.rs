//! Loading the retained messages for new subscriptions.
//!
//! Each subscription queries JetStream, which has the latest state across servers and restarts. A
//! literal filter takes one request; a wildcard filter first lists the matching subjects, and then
//! [scans](Scan) for them or loads each. Messages go to the connection in batches, as fast as the
//! connection accepts them.
//!
//! Invariant: a request that gets no response is repeated once the stream answers again. If the
//! stream stays unavailable, the connection closes.

use super::context::{Purpose, SessionContext};
use super::retained_scan::Scan;
use super::{ApiResponse, Failure};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::message;
use crate::mqtt::names::{RETAINED, RETAINED_PREFIX, level_above};
use crate::mqtt::retained::RetainedMessage;
use ::sublist::subject::subject_has_wildcard;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of requests in flight for one SUBSCRIBE.
const MAX_OPEN: usize = 64;
/// A subject list is requested only while fewer than this many requests are in flight, because each
/// list may name all retained messages.
const MAX_OPEN_FOR_LIST: usize = 4;
/// The size at which a batch of messages is passed to the connection.
const BATCH_BYTES: usize = 64 * 1024;
/// The maximum number of batches that the connection may have outstanding.
const MAX_BATCHES: usize = 8;

/// A request is given up after this many attempts, if the stream has answered a probe before each
/// repetition. Its response is then presumably too large for a link, and closing the connection
/// would keep the client from all its other messages.
const MAX_ATTEMPTS: u8 = 3;
/// The pause before each probe of an unavailable stream.
const PROBE_MS: u64 = 250;
/// How long a SUBSCRIBE waits for an unavailable stream, enough to outlast several elections.
const MAX_OUTAGE_MS: u64 = 15_000;

/// The time of a stored message in milliseconds since the epoch.
pub(super) fn millis(time: &str) -> u64 {
    let stored = time.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_millisecond);
    u64::try_from(stored).unwrap_or(0)
}

/// When a stored message with that header expires, in milliseconds since the epoch.
pub(super) fn expires_at(header: &[u8], stored: &api::StoredMessage) -> Option<u64> {
    message::expires_at(header, millis(&stored.time))
}

/// The subject filters of the stored messages that a filter matches.
fn stored_filters(filter: &str) -> impl Iterator<Item = String> {
    let above = level_above(filter).map(|(_, subject)| subject);
    above.into_iter().chain([filter]).map(|subject| format!("{RETAINED_PREFIX}{subject}"))
}

/// A matching retained message: the index of the filter, the subject, and the message.
pub(super) type RetainedMatch = (usize, String, RetainedMessage);

/// A request for a filter's messages.
struct Lookup {
    /// The index of the filter.
    at: usize,
    subject: String,
    step: Step,
    attempts: u8,
}

enum Step {
    /// Lists the matching subjects from this offset.
    List(u64),
    /// Loads the next messages of the listed subjects.
    Scan(Box<Scan>),
    /// Loads the message of one subject.
    Load,
}

/// The next step while the stream is unavailable.
pub(super) enum OutageStep {
    /// Call [`RetainedMessages::outage_step`] again after this many milliseconds.
    Pause(u64),
    /// Send this request, and pass the response to [`RetainedMessages::probed`].
    Probe(Request),
    /// Close the connection.
    GiveUp,
}

/// The time during which requests have failed, and no probe has succeeded.
struct Outage {
    since: u64,
    /// When the next probe is due; `None` until the pause before it has begun.
    probe_at: Option<u64>,
}

/// The progress of loading retained messages for one SUBSCRIBE.
#[derive(Default)]
pub(super) struct RetainedMessages {
    /// Filters whose last message is still to be looked up.
    lookups: Vec<(usize, String)>,
    /// See [`RetainedMessages::last_sequence`].
    last: BTreeMap<usize, u64>,
    /// A list or a message was given up.
    pub has_failed: bool,
    /// Filters whose subjects are still to be listed.
    lists: VecDeque<Lookup>,
    /// Subjects whose messages are to be loaded.
    subjects: VecDeque<Lookup>,
    /// The requests in flight, by number.
    requested: BTreeMap<usize, Lookup>,
    last_number: usize,
    outage: Option<Outage>,
    ready: Vec<RetainedMatch>,
    ready_bytes: usize,
    /// The number of batches that the connection has not taken yet.
    batches: usize,
}

impl RetainedMessages {
    /// Schedules the lookup of a filter's last message, for the filter's snapshot.
    pub(super) fn look_up_last(&mut self, at: usize, filter: &str) {
        self.lookups.extend(stored_filters(filter).map(|stored| (at, stored)));
    }

    /// Returns the next request for a last message, unless too many are in flight.
    pub(super) fn next_lookup(&mut self, open: usize) -> Option<(Purpose, Request)> {
        if open >= MAX_OPEN {
            return None;
        }
        let (at, filter) = self.lookups.pop()?;
        Some((Purpose::LastRetained(at), api::load_last(RETAINED, &filter)))
    }

    /// Handles the last message of a filter.
    pub(super) fn found_last(&mut self, at: usize, response: Result<ApiResponse, Failure>) {
        let sequence = match response.map(|response| response.message) {
            Ok(Some(message)) => message.seq,
            Err(failure) if failure.is(code::NO_MESSAGE) => 0,
            // The lookup has failed, so assume that any message may belong to the snapshot.
            _ => u64::MAX,
        };
        let last = self.last.entry(at).or_default();
        *last = sequence.max(*last);
    }

    /// The sequence of a filter's last message, or 0; `None` if it was not looked up.
    pub(super) fn last_sequence(&self, at: usize) -> Option<u64> {
        self.last.get(&at).copied()
    }

    /// Looks for messages of these filters.
    pub(super) fn begin<'a>(&mut self, filters: impl Iterator<Item = (usize, &'a str)>) {
        for (at, filter) in filters {
            if self.last_sequence(at) == Some(0) {
                continue;
            }
            for stored in stored_filters(filter) {
                let is_literal = !subject_has_wildcard(stored.as_bytes());
                let step = if is_literal { Step::Load } else { Step::List(0) };
                self.queue(Lookup { at, subject: stored, step, attempts: 0 });
            }
        }
    }

    fn queue(&mut self, lookup: Lookup) {
        let is_list = matches!(lookup.step, Step::List(_));
        let queue = if is_list { &mut self.lists } else { &mut self.subjects };
        queue.push_back(lookup);
    }

    /// Whether there is nothing to look for.
    pub(super) fn is_done(&self) -> bool {
        self.lists.is_empty() && self.subjects.is_empty()
    }

    /// Returns the next request, unless too many requests or batches are outstanding.
    pub(super) fn next_request(&mut self, open: usize) -> Option<(Purpose, Request)> {
        if open >= MAX_OPEN || self.batches >= MAX_BATCHES || self.outage.is_some() {
            return None;
        }
        let lookup = match self.subjects.pop_front() {
            Some(lookup) => lookup,
            None if open >= MAX_OPEN_FOR_LIST => return None,
            None => self.lists.pop_front()?,
        };
        let request = match &lookup.step {
            Step::List(offset) => api::stream_subjects(RETAINED, &lookup.subject, *offset),
            Step::Scan(scan) => scan.request(&lookup.subject),
            Step::Load => api::load_last(RETAINED, &lookup.subject),
        };
        self.last_number += 1;
        self.requested.insert(self.last_number, lookup);
        Some((Purpose::Retained(self.last_number), request))
    }

    /// Returns the next step during an outage. Call it only while no request is in flight.
    pub(super) fn outage_step(&mut self, now: u64) -> Option<OutageStep> {
        let outage = self.outage.as_mut()?;
        if now.saturating_sub(outage.since) >= MAX_OUTAGE_MS {
            return Some(OutageStep::GiveUp);
        }
        let probe_at = *outage.probe_at.get_or_insert(now + PROBE_MS);
        if now < probe_at {
            return Some(OutageStep::Pause(probe_at - now));
        }
        outage.probe_at = None;
        Some(OutageStep::Probe(api::stream_info(RETAINED)))
    }

    /// Handles the response to [`OutageStep::Probe`].
    pub(super) fn probed(&mut self, response: &Result<ApiResponse, Failure>) {
        if !response.as_ref().is_err_and(Failure::is_outage) {
            self.outage = None;
        }
    }

    /// Handles the response to the request with this number. Returns a warning to log if a message
    /// cannot be sent.
    pub(super) fn replied(
        &mut self,
        number: usize,
        response: Result<ApiResponse, Failure>,
        context: &mut SessionContext,
    ) -> Option<String> {
        let mut lookup = self.requested.remove(&number)?;
        match (response, &mut lookup.step) {
            (Ok(response), &mut Step::List(offset)) => self.listed(lookup, offset, response),
            (Ok(response), Step::Load) => {
                return self.loaded(lookup.at, &response.message?, context);
            }
            (response, Step::Scan(scan)) => {
                let (messages, goes_on) = response.map(|it| scan.found(it)).unwrap_or_default();
                let at = lookup.at;
                match lookup.step {
                    Step::Scan(scan) if !goes_on => self.load_each(at, scan.into_rest()),
                    _ => self.queue(lookup),
                }
                let warnings = messages.iter().map(|it| self.loaded(at, it, context));
                return warnings.fold(None, Option::or);
            }
            (Err(failure), _) if failure.is(code::NO_MESSAGE) => {}
            (Err(failure), _) if failure.is_outage() && lookup.attempts + 1 < MAX_ATTEMPTS => {
                self.outage.get_or_insert(Outage { since: context.now, probe_at: None });
                self.queue(Lookup { attempts: lookup.attempts + 1, ..lookup });
            }
            (Err(failure), _) => {
                self.has_failed = true;
                return Some(format!("error loading retained messages: {failure}"));
            }
        }
        None
    }

    /// Handles a page of the subjects that match a filter.
    fn listed(&mut self, list: Lookup, offset: u64, response: ApiResponse) {
        let at = list.at;
        let mut state = response.state.unwrap_or_default();
        if let Some(scan) = Scan::take_from(&mut state, response.total) {
            return self.queue(Lookup { step: Step::Scan(scan.into()), attempts: 0, ..list });
        }

        let subjects = state.subjects.unwrap_or_default();
        let next = offset + subjects.len() as u64;
        if next < response.total && !subjects.is_empty() {
            self.queue(Lookup { step: Step::List(next), attempts: 0, ..list });
        }
        self.load_each(at, subjects.into_keys());
    }

    fn load_each(&mut self, at: usize, subjects: impl Iterator<Item = String>) {
        let load = |subject| Lookup { at, subject, step: Step::Load, attempts: 0 };
        self.subjects.extend(subjects.map(load));
    }

    /// Handles a loaded message. Returns a warning to log if the message cannot be used.
    fn loaded(
        &mut self,
        at: usize,
        stored: &api::StoredMessage,
        context: &mut SessionContext,
    ) -> Option<String> {
        let subject = stored.subject.strip_prefix(RETAINED_PREFIX)?.to_owned();
        match RetainedMessage::decode(stored.header(), stored.payload()) {
            Ok(retained) if retained.payload.is_empty() => {
                // The message is a removal marker. It was copied from another stream, or the server
                // that wrote it stopped before deleting it.
                if retained.origin == context.settings.server {
                    context.delete_marker_later(stored.seq);
                }
                None
            }
            Ok(mut retained) => {
                retained.sequence = stored.seq;
                retained.expires_at = expires_at(&retained.header, stored);
                if retained.expires_at.is_some_and(|at| at <= context.now) {
                    context.delete_marker_later(stored.seq);
                    return None;
                }
                self.ready_bytes += subject.len() + retained.header.len() + retained.payload.len();
                self.ready.push((at, subject, retained));
                None
            }
            Err(error) => {
                Some(format!("failed to load retained message for subject {subject:?}: {error}"))
            }
        }
    }

    /// Records that the connection has taken a batch.
    pub(super) fn took(&mut self) {
        self.batches = self.batches.saturating_sub(1);
    }

    /// Returns the next batch, and whether it is the last one.
    pub(super) fn take_batch(&mut self, open: usize) -> Option<(Vec<RetainedMatch>, bool)> {
        let done = open == 0 && self.is_done();
        if !done && self.ready_bytes < BATCH_BYTES {
            return None;
        }
        self.ready_bytes = 0;
        self.batches += usize::from(!done);
        Some((std::mem::take(&mut self.ready), done))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_list_requests_for_retained_messages_are_limited() {
        let mut messages = RetainedMessages::default();
        messages.begin((0..MAX_OPEN).map(|at| (at, "*")));
        let open = (0..MAX_OPEN).take_while(|open| messages.next_request(*open).is_some()).count();
        assert_eq!(open, MAX_OPEN_FOR_LIST);
        assert!(messages.next_request(open - 1).is_some());
    }
}
