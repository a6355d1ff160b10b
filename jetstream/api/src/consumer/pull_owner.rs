//! The *owner* of a pull request is the connection of the client that has sent the request.
//!
//! A consumer's leader keeps waiting requests only in memory, and a link can lose a request in
//! transit. Only the client's connection ends together with the client, so the connection records
//! each request and counts the deliveries. When a request may be lost, the owner sends the rest of
//! the request again, and the client notices nothing. A request may be lost if:
//!
//! * a server reports the loss with `409 Leadership Change` or `409 Server Shutdown`;
//! * the subscriptions that receive the request have changed;
//! * a heartbeat is missing, or the status that ends an expired request is missing.
//!
//! A request that only seems lost may still have deliveries in transit. So resending a request,
//! called a *repetition*, has [two steps](super::pull_tag). In the first step, the *probe*, the
//! consumer drops the subscription's requests, and confirms that after its last delivery. In the
//! second step, the owner sends the remainder of each request. The reply subject is always the
//! client's, because permissions and imports on the way may allow no other subject.
//!
//! A Go server cannot drop requests, and [refuses](PROBE_LEVEL) the probe. The owner then sends
//! only the requests that are known to be lost. Each repetition probes again, because the leader
//! may have changed. A Go server before 2.12 serves the probe as a request, and so may hold a copy
//! of a request.
//!
//! Invariant: the client gets at most one final status for a request. The owner withholds a status
//! only for a request that it tracks, and delivers the withheld status if the repetition fails.

mod phase;
mod transmissions;

use super::pull_request::PullRequest;
use super::pull_tag::{
    FIRST, PROBE_LEVEL, PROBES, PULL_OWNER, PullTag, REPLACES, RESENT, WITHDRAWN,
};
use super::subjects::is_pull_by_ack;
use crate::consumer::pull_status::PIN_ID;
use crate::consumer::pull_status::status_with_counts;
use crate::consumer::pull_status::{PIN_TIME_LEFT, pin_time_left};
use crate::headers;
use bytes::Bytes;
use phase::Phase;
use std::collections::VecDeque;
use std::time::Duration;
use transmissions::Transmissions;
use xxhash_rust::xxh64::xxh64;

/// How often the driver checks who receives the open requests, unless an account has very many.
pub const RECEIVERS_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before requests are resent. The statuses and deliveries that one event causes arrive
/// within this delay.
const RESEND_DELAY: Duration = Duration::from_millis(10);
/// The delay before resending after a new receiver has appeared. The former leader's status arrives
/// within this delay, and may name a pinned client.
const NEW_RECEIVER_DELAY: Duration = Duration::from_millis(50);
/// The minimum time by which a heartbeat must be late to count as missing.
const MIN_HEARTBEAT_DELAY: Duration = Duration::from_secs(1);
/// How long the owner waits for the status of an expired request while no message arrives.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the owner waits for the answer to a probe. Our servers answer within five seconds even
/// if the consumer has no leader. A Go server drops the probe in that case.
const PROBE_TIMEOUT: Duration = Duration::from_secs(7);
/// The statuses with which a consumer reports that it has dropped a request that its next leader
/// could serve.
const INTERRUPTIONS: [&str; 2] = ["Leadership Change", SERVER_SHUTDOWN];
const SERVER_SHUTDOWN: &str = "Server Shutdown";
/// For how long after its last message an unreachable consumer is expected to return.
const RETURN_TIMEOUT: Duration = Duration::from_secs(300);
/// Client libraries put a random token of 22 bytes into the subject of an inbox.
const MIN_RANDOM_TOKEN_BYTES: usize = 16;
/// The maximum number of open requests of one subscription. Client libraries have one or two.
const MAX_REQUESTS: usize = 128;
/// The maximum total size of a request's subject, reply subject, headers and body.
const MAX_REQUEST_BYTES: usize = 1_024;

/// A pull request as a client has published it.
#[derive(Clone, Copy, Debug)]
pub struct PublishedPull<'a> {
    /// The subject, in the client's account.
    pub subject: &'a [u8],
    /// The reply subject, which the owner's subscription matches.
    pub reply: &'a [u8],
    /// The header block, or empty.
    pub header: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

/// The action that the driver must take for a request that the client has published.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullAction {
    /// Publish the request unchanged. The owner does not track the request.
    Ignore,
    /// Publish the request with this header block, and then call [`PullOwner::sent`].
    Send(Vec<u8>),
    /// Publish nothing now. The request is sent together with the open requests that are about to
    /// be resent.
    Defer,
}

/// The action that the driver must take for a status that is addressed to the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StatusAction {
    /// Deliver the status unchanged.
    Deliver,
    /// Deliver the status without the header [`PULL_OWNER`].
    RemoveTag,
    /// Deliver this header block, which was withheld, because the repetition has failed.
    Replace(String),
    /// Do not deliver the status, because the request continues or has already ended.
    Withhold,
}

/// The result of publishing a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PullOutcome {
    /// A consumer, a link or the queue of a consumer without a leader has taken the request.
    Taken,
    /// Nobody has taken the request. The consumer may be behind a link that is down.
    Unreachable,
    /// The request addresses this server's JetStream, which knows no such consumer.
    UnknownConsumer,
}

/// A change of the subscriptions that receive the requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReceiverChange {
    /// A new subscription has appeared: a new leader, or a link that has reconnected.
    Appeared,
    /// Another server process leads the consumer now. A new leader holds none of the earlier
    /// requests.
    Moved,
    /// All subscriptions have ended.
    Gone,
}

/// What the driver must do for a [`PullOwner`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OwnerEffect {
    /// Publish a request to [`PullOwner::subject`] in the client's name. Call [`PullOwner::sent`]
    /// after the last request.
    Resend {
        /// The reply subject.
        reply: Bytes,
        /// The header block.
        header: Vec<u8>,
        /// The body.
        body: String,
    },
    /// Send a status to the client's subscription.
    Status {
        /// The reply subject of the request.
        reply: Bytes,
        /// The header block.
        header: String,
    },
    /// Tell the client that the request with this reply subject has found no responder.
    NoResponders(Bytes),
}

/// Messages and bytes that a client expects. Bytes count only for requests with `max_bytes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Counts {
    messages: i64,
    bytes: i64,
}

struct OpenRequest {
    /// The number in the request's [`PullTag`].
    number: u64,
    /// The number of the transmission that a consumer may hold; `None` if the request is known to
    /// be lost, or has not been sent. No consumer holds a probe.
    held: Option<u64>,
    /// The last of the [`INTERRUPTIONS`] that was withheld for the request.
    withheld: Option<&'static str>,
    /// The request as it was last sent.
    request: PullRequest,
    /// The client's own header block.
    header: Bytes,
    expires_at: Option<Duration>,
}

/// The open requests with one reply subject.
///
/// A delivery does not say which of these requests it serves. The owner therefore keeps one count
/// for all these requests together, as client libraries do.
struct OpenReply {
    subject: Bytes,
    expected: Counts,
    has_byte_limit: bool,
    /// The oldest request comes first.
    requests: VecDeque<OpenRequest>,
}

/// The pinned client that a former leader has named.
struct Pin {
    id: String,
    until: Duration,
}

/// The pull requests whose messages go to one subscription of a client; see the module.
///
/// All times are durations since any fixed instant. The driver:
///
/// 1. passes each request to [`PullOwner::pull`], and each message for the subscription to
///    [`PullOwner::delivered`] or [`PullOwner::status`];
/// 2. reports [`PullOwner::receivers_changed`] before each request, and every
///    [`RECEIVERS_INTERVAL`] while requests are open;
/// 3. calls [`PullOwner::tick`] at [`PullOwner::deadline`].
pub struct PullOwner {
    phase: Phase,
    subject: Bytes,
    replies: Vec<OpenReply>,
    transmissions: Transmissions,
    /// When the client last received a message or a status, or began to wait.
    silent_since: Duration,
    /// When the consumer last sent a message or a heartbeat.
    served_at: Option<Duration>,
    /// When the next step of a repetition is due. New requests are deferred until then.
    resend_at: Option<Duration>,
    /// When the open requests were last resent.
    resent_at: Option<Duration>,
    /// The expiry times of the copies that a Go server before 2.12 may hold in addition to the
    /// original requests.
    copies: Vec<Duration>,
    pin: Option<Pin>,
}

impl PullOwner {
    /// Creates the owner for a subscription with that subject in that account. `random` must differ
    /// between the connections of one client.
    pub fn new(account: &str, subscription: &[u8], random: u64) -> PullOwner {
        // Clearing the upper bits leaves room for incrementing the number.
        let first = random >> 2;
        // Use an inbox hash that survives a reconnect only if the subject has a random token.
        // Unrelated connections may share a short subject or a wildcard such as `_INBOX.>`.
        let is_private = !subscription.ends_with(b">")
            && subscription
                .split(|byte| *byte == b'.')
                .any(|it| it.len() >= MIN_RANDOM_TOKEN_BYTES);
        let scope = if is_private { xxh64(account.as_bytes(), 0) } else { random };
        let mut transmissions = Transmissions::new(xxh64(subscription, scope), first);
        // A library with one reply subject pulls a whole new batch after a reconnect. A library with
        // a reply subject for each request, such as the Java client, still counts its earlier
        // requests.
        if sublist::subject::subject_is_literal(subscription) {
            transmissions.require_replacement();
        }
        PullOwner {
            phase: Phase::Open,
            subject: Bytes::new(),
            replies: Vec::new(),
            transmissions,
            silent_since: Duration::ZERO,
            served_at: None,
            resend_at: None,
            resent_at: None,
            copies: Vec::new(),
            pin: None,
        }
    }

    /// The subject to which the open requests were published.
    pub fn subject(&self) -> &Bytes {
        &self.subject
    }

    /// The number of open requests. Each takes about a kilobyte at most.
    pub fn open_requests(&self) -> usize {
        self.replies.iter().map(|reply| reply.requests.len()).sum()
    }

    /// The bytes that the owner has allocated.
    pub fn heap_bytes(&self) -> usize {
        self.subject.len()
            + self.replies.capacity() * size_of::<OpenReply>()
            + self.replies.iter().map(OpenReply::heap_bytes).sum::<usize>()
            + self.copies.capacity() * size_of::<Duration>()
            + self.pin.as_ref().map_or(0, |pin| pin.id.capacity())
    }

    /// Records a request that the client has published.
    pub fn pull(
        &mut self,
        pull: PublishedPull<'_>,
        now: Duration,
        effects: &mut Vec<OwnerEffect>,
    ) -> PullAction {
        if self.has_missed_heartbeats(now) {
            // Forget the open requests, because client libraries abandon them and pull again after
            // two missed heartbeats.
            self.forget_requests();
        }
        let Some(request) = self.parse_if_followed(pull) else {
            self.disable(effects);
            return PullAction::Ignore;
        };

        if self.replies.is_empty() {
            self.silent_since = now;
            self.resend_at = None;
            self.resent_at = None;
        }
        let is_first = self.subject.is_empty();
        if self.subject != pull.subject {
            self.subject = Bytes::copy_from_slice(pull.subject);
            self.served_at = None;
        }

        // Replace the requests of the client's former connection only if this request has
        // heartbeats. A client that pulls without heartbeats does not repeat its request after a
        // reconnect, so it still needs the earlier request.
        let replaces = self.resend_at.is_none()
            && self.transmissions.take_must_replace()
            && !request.heartbeat.is_zero();
        if replaces {
            self.transmissions.record_replacement();
        }
        let tag = self.transmissions.next_tag();
        let lifetime =
            request.expires.map(|nanos| Duration::from_nanos(nanos.max(0).unsigned_abs()));
        let open = OpenRequest {
            number: tag.number,
            held: self.resend_at.is_none().then_some(tag.number),
            withheld: None,
            request,
            header: Bytes::copy_from_slice(pull.header),
            expires_at: lifetime.map(|lifetime| now.saturating_add(lifetime)),
        };
        match self.position(pull.reply) {
            Some(at) => self.replies[at].add(open),
            None => self.replies.push(OpenReply::new(pull.reply, open)),
        }

        if self.resend_at.is_some() {
            self.resend_by(now + RESEND_DELAY);
            return PullAction::Defer;
        }
        self.phase = self.phase.after_request();
        self.transmissions.begin_at(tag.number);
        let mut header = pull.header.to_vec();
        let value = if replaces {
            format!("{tag} {REPLACES}")
        } else if is_first {
            format!("{tag} {FIRST}")
        } else {
            tag.to_string()
        };
        headers::append(&mut header, PULL_OWNER, &value);
        PullAction::Send(header)
    }

    /// Permanently stops tracking the subscription's requests. The consumer's statuses, including
    /// the withheld statuses, then reach the client as they do on a Go server.
    pub fn disable(&mut self, effects: &mut Vec<OwnerEffect>) {
        if self.end_interrupted(|_| true, effects) {
            // The interrupted requests have just ended. Make their probes stale, so that the
            // answers to the probes do not end the requests again.
            self.transmissions.retire_all();
        }
        self.phase = Phase::Disabled;
        self.forget_requests();
    }

    /// Records the outcome of a transmission. Ends the requests that cannot wait for their
    /// consumer.
    pub fn sent(&mut self, outcome: PullOutcome, now: Duration, effects: &mut Vec<OwnerEffect>) {
        self.transmissions.set_taken(outcome == PullOutcome::Taken);
        if self.transmissions.is_taken() {
            return;
        }
        self.phase = self.phase.after_failure();
        let last_sent = self.transmissions.last_sent();
        self.record_lost(|held| held >= last_sent);

        // Keep the requests of a client that pulls continuously, instead of reporting "no
        // responders". After that status, such a client would stall until it misses heartbeats.
        let is_continuous = self.heartbeats().any(|interval| !interval.is_zero())
            && self.served_at.is_some_and(|at| now < at + RETURN_TIMEOUT);
        let was_accepted = self.resent_at.is_some();
        self.replies.retain(|reply| {
            let waits = outcome == PullOutcome::Unreachable
                && (is_continuous || was_accepted)
                && reply.expires_at().is_some();
            if !waits {
                let subject = reply.subject.clone();
                effects.push(match reply.requests.iter().find_map(|open| open.withheld) {
                    Some(why) => {
                        OwnerEffect::Status { reply: subject, header: reply.expected.status(why) }
                    }
                    None => OwnerEffect::NoResponders(subject),
                });
            }
            waits
        });
    }

    /// Counts a message that a consumer has delivered on `reply`. `size` is the sum of its subject,
    /// reply subject, headers and body in bytes.
    pub fn delivered(&mut self, reply: &[u8], header: &[u8], size: usize, now: Duration) {
        let Some(at) = self.position(reply) else { return };
        self.silent_since = now;
        self.served_at = Some(now);

        let open = &mut self.replies[at];
        open.expected.subtract(Counts { messages: 1, bytes: i64::try_from(size).unwrap_or(0) });
        open.record_pin_id(header);
        if open.is_complete() {
            self.replies.swap_remove(at);
        }
    }

    /// Handles a status, which is a message on `reply` that has headers and no body and is not a
    /// delivery.
    pub fn status(&mut self, reply: &[u8], header: &[u8], now: Duration) -> StatusAction {
        let Some(status) = parser::headers::status(header) else { return StatusAction::Deliver };
        let tag = PullTag::of(header);
        let deliver = if tag.is_some() { StatusAction::RemoveTag } else { StatusAction::Deliver };
        if status.code == 412 && self.transmissions.has_probed() {
            self.probe_refused(now);
            return StatusAction::Withhold;
        }
        let is_withdrawn = status.description == WITHDRAWN.as_bytes();
        let is_stale = tag.is_some_and(|tag| !self.is_current(tag));
        if self.phase == Phase::Disabled {
            return if is_withdrawn && is_stale { StatusAction::Withhold } else { deliver };
        }

        let interruption = INTERRUPTIONS
            .into_iter()
            .find(|text| status.code == 409 && status.description == text.as_bytes());
        if interruption.is_some() {
            self.record_pin(header, now);
        }
        if is_stale {
            // Deliver the status of a former connection's request to the client, unless that
            // request has been replaced.
            return if self.transmissions.has_replaced() {
                StatusAction::Withhold
            } else {
                deliver
            };
        }
        let position = self.position(reply);
        if let Some(tag) = tag
            && is_withdrawn
        {
            self.phase = self.phase.after_answer();
            self.record_lost(|held| held < tag.number);
            self.resend_by(now);
            return StatusAction::Withhold;
        }
        if tag.is_none() && interruption == Some(SERVER_SHUTDOWN) {
            // A Go server still accepts requests after this status, and drops them without a second
            // status. So a request with heartbeats waits for a new receiver or a missing heartbeat
            // instead.
            if let Some(at) = position
                && self.heartbeats().all(|interval| !interval.is_zero())
            {
                self.replies[at].interrupt(tag, SERVER_SHUTDOWN);
                return StatusAction::Withhold;
            }
        } else if let Some(why) = interruption
            && (tag.is_some() || position.is_some())
        {
            if let Some(at) = position {
                self.replies[at].interrupt(tag, why);
            }
            self.resend_by(now + RESEND_DELAY);
            return StatusAction::Withhold;
        }

        if tag.is_none()
            && status.description == b"Request Timeout"
            && self.ends_copy(position, now)
        {
            return StatusAction::Withhold;
        }

        if interruption.is_some()
            && tag.is_none()
            && position.is_none()
            && self.transmissions.has_replaced()
        {
            // Withhold a status that matches no open request. The status for an uncommitted
            // delivery has no tag, and can arrive after the owner has ended the request with a
            // timeout.
            return StatusAction::Withhold;
        }

        let Some(at) = position else { return deliver };
        self.silent_since = now;
        if status.code == 100 {
            self.served_at = Some(now);
        } else if status.description == b"Consumer Deleted" {
            self.served_at = None;
            self.forget_requests();
        } else {
            let ended = self.replies[at].end_request(tag, Counts::of_status(header), now);
            if self.replies[at].is_complete() {
                self.replies.swap_remove(at);
            }
            if status.code == 503
                && let Some(ended) = ended
                && let Some(why) = ended.withheld
            {
                return StatusAction::Replace(ended.counts().status(why));
            }
        }
        deliver
    }

    /// Records that the open requests may be lost, because their receivers have changed.
    pub fn receivers_changed(&mut self, change: ReceiverChange, now: Duration) {
        if change == ReceiverChange::Moved {
            self.record_lost(|_| true);
        }
        if self.phase == Phase::Refused {
            self.phase = Phase::Open;
        }
        self.resend_by(match change {
            ReceiverChange::Appeared | ReceiverChange::Moved => now + NEW_RECEIVER_DELAY,
            // Wait longer before resending, because a new leader usually subscribes within this
            // time.
            ReceiverChange::Gone => now + RECEIVERS_INTERVAL,
        });
    }

    /// When [`PullOwner::tick`] has something to do.
    pub fn deadline(&self) -> Option<Duration> {
        if self.replies.is_empty() {
            return None;
        }

        let expiry = self.replies.iter().filter_map(OpenReply::expires_at).min();
        let missing_status = match expiry {
            Some(at) if self.transmissions.is_taken() => {
                Some(at.max(self.silent_since).saturating_add(STATUS_TIMEOUT))
            }
            unanswered => unanswered,
        };

        // A missing heartbeat causes only one repetition, because the client itself notices the
        // missing heartbeats soon afterwards.
        let shortest = self.heartbeats().filter(|interval| !interval.is_zero()).min();
        let late_at = shortest.map(|interval| {
            let delay = (interval / 2).max(MIN_HEARTBEAT_DELAY);
            self.silent_since.saturating_add(interval).saturating_add(delay)
        });
        let missing_heartbeat = late_at.filter(|late| self.resent_at.is_none_or(|at| at < *late));

        // A client can send statuses to itself, so the rate of repetitions is limited.
        let pause = RESEND_DELAY * self.open_requests() as u32;
        let earliest = self.resent_at.map_or(Duration::ZERO, |at| at + pause);
        let interrupted = self.resend_at.map(|due| due.max(earliest));

        [interrupted, missing_status, missing_heartbeat, self.probe_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Resends the requests that may be lost, and ends the requests that have expired.
    pub fn tick(&mut self, now: Duration, effects: &mut Vec<OwnerEffect>) {
        if self.probe_deadline().is_some_and(|due| due <= now) {
            self.end_interrupted(|open| open.request.heartbeat.is_zero(), effects);
        }
        if self.deadline().is_none_or(|due| now < due) {
            return;
        }
        let keeps_held = self.phase == Phase::Refused;
        if !keeps_held {
            self.transmissions.record_replacement();
            self.transmissions.require_replacement();
        }
        self.transmissions.begin_at(self.transmissions.next_number());
        self.resend_at = None;
        self.resent_at = Some(now);
        self.phase = self.phase.after_resend(now);

        // A client whose heartbeats are overdue is about to pull again by itself. A status would
        // make the client pull twice.
        let tells_client = !self.has_missed_heartbeats(now);
        let mut replies = std::mem::take(&mut self.replies);
        for reply in &mut replies {
            if let Some(expired) = reply.divide_among_requests(now)
                && tells_client
            {
                let header =
                    status_with_counts("408 Request Timeout", expired.messages, expired.bytes);
                effects.push(OwnerEffect::Status { reply: reply.subject.clone(), header });
                self.silent_since = now;
            }
            for open in &mut reply.requests {
                if !keeps_held || open.held.is_none() {
                    effects.push(self.resend(&reply.subject, open, now));
                }
            }
        }
        replies.retain(|reply| !reply.requests.is_empty());
        self.replies = replies;
    }

    /// Ends the requests that no consumer is known to hold, because the client's server closes the
    /// connection. Other requests may be served after the client has reconnected.
    pub fn shut_down(&mut self, effects: &mut Vec<OwnerEffect>) {
        let is_interrupted = self.requests().any(OpenRequest::is_interrupted);
        if is_interrupted || self.resend_at.is_some() || !self.transmissions.is_taken() {
            for OpenReply { subject, expected, .. } in self.replies.drain(..) {
                let header = expected.status(SERVER_SHUTDOWN);
                effects.push(OwnerEffect::Status { reply: subject, header });
            }
        }
    }

    /// Parses a request. Returns `None` if the owner could not attribute the request's messages, or
    /// has no room for the request.
    fn parse_if_followed(&mut self, pull: PublishedPull<'_>) -> Option<PullRequest> {
        let PublishedPull { subject, reply, header, body } = pull;
        self.replies.iter_mut().for_each(OpenReply::forget_served_requests);
        if headers::value(header, headers::REQUIRED_API_LEVEL).is_some() {
            // Do not track a request that requires an API level, because its refusal could not be
            // told apart from the refusal of a probe.
            self.transmissions.set_probed(false);
            return None;
        }
        if self.phase == Phase::Disabled
            || is_pull_by_ack(subject, body)
            || subject.len() + reply.len() + header.len() + body.len() > MAX_REQUEST_BYTES
            || self.open_requests() >= MAX_REQUESTS
            || (!self.replies.is_empty() && self.subject != subject)
            || headers::value(header, PULL_OWNER).is_some()
        {
            return None;
        }

        let mut request = PullRequest::parse(body).ok()?;
        request.batch = request.batch.max(1);
        request.max_bytes = request.max_bytes.max(0);
        let mixes_limits = self
            .position(reply)
            .is_some_and(|at| self.replies[at].has_byte_limit != (request.max_bytes > 0));
        (!mixes_limits).then_some(request)
    }

    fn position(&self, reply: &[u8]) -> Option<usize> {
        self.replies.iter().position(|open| open.subject == reply)
    }

    fn requests(&self) -> impl Iterator<Item = &OpenRequest> {
        self.replies.iter().flat_map(|reply| &reply.requests)
    }

    /// Whether no consumer has dropped the transmission with `tag` in favour of a later
    /// transmission.
    fn is_current(&self, tag: PullTag) -> bool {
        self.transmissions.is_current(tag)
            || self.requests().any(|open| open.held == Some(tag.number))
    }

    /// Records that no consumer holds the transmissions whose numbers `is_lost` accepts.
    fn record_lost(&mut self, is_lost: impl Fn(u64) -> bool) {
        for open in self.replies.iter_mut().flat_map(|reply| &mut reply.requests) {
            open.held.take_if(|held| is_lost(*held));
        }
    }

    /// Schedules the lost requests for a consumer that does not understand probes.
    fn probe_refused(&mut self, now: Duration) {
        self.copies.clear();
        self.phase = self.phase.after_failure();
        // Resend the lost requests now, unless a resend is already scheduled. That resend probes
        // again, and may reach another leader.
        if self.resend_at.is_none() && self.requests().any(|open| open.held.is_none()) {
            self.phase = Phase::Refused;
            self.resend_by(now);
        }
    }

    /// Returns when interrupted requests without heartbeats end if nobody answers their probes.
    /// Requests with heartbeats wait for their consumer.
    fn probe_deadline(&self) -> Option<Duration> {
        if self.resend_at.is_some() {
            return None;
        }
        let since = self.phase.unanswered_since()?;
        let is_limited =
            |open: &OpenRequest| open.is_interrupted() && open.request.heartbeat.is_zero();
        self.requests().any(is_limited).then(|| since + PROBE_TIMEOUT)
    }

    /// Ends the interrupted requests that `is_chosen` accepts, with the statuses that were
    /// withheld. Returns whether any request has ended.
    fn end_interrupted(
        &mut self,
        is_chosen: impl Fn(&OpenRequest) -> bool,
        effects: &mut Vec<OwnerEffect>,
    ) -> bool {
        let before = effects.len();
        for reply in &mut self.replies {
            if let Some(header) = reply.end_interrupted(&is_chosen) {
                effects.push(OwnerEffect::Status { reply: reply.subject.clone(), header });
            }
        }
        self.replies.retain(|reply| !reply.is_complete());
        effects.len() > before
    }

    fn forget_requests(&mut self) {
        self.replies = Vec::new();
        self.transmissions.require_replacement();
    }

    /// The heartbeat intervals of the open requests; zero for a request without heartbeats.
    fn heartbeats(&self) -> impl Iterator<Item = Duration> {
        self.requests().map(|open| open.request.heartbeat)
    }

    /// Whether no message has arrived for nearly two heartbeat intervals of every open request.
    fn has_missed_heartbeats(&self, now: Duration) -> bool {
        let silence = now.saturating_sub(self.silent_since);
        let is_missed =
            |interval: Duration| !interval.is_zero() && interval.saturating_mul(19) / 10 <= silence;
        !self.replies.is_empty() && self.heartbeats().all(is_missed)
    }

    fn resend_by(&mut self, due: Duration) {
        self.resend_at = Some(self.resend_at.map_or(due, |earlier| earlier.min(due)));
    }

    /// Returns whether a Go server's timeout status belongs to a copy whose original request has
    /// already ended. A client pulls again for each timeout, and would thereby keep the copy alive
    /// forever.
    fn ends_copy(&mut self, position: Option<usize>, now: Duration) -> bool {
        self.forget_old_copies(now);
        let mut requests = position.iter().flat_map(|at| &self.replies[*at].requests);
        if requests.any(|open| open.has_expired(now)) {
            return false;
        }
        let expired = self.copies.iter().position(|expires_at| *expires_at <= now);
        expired.map(|at| self.copies.swap_remove(at)).is_some()
    }

    fn forget_old_copies(&mut self, now: Duration) {
        self.copies.retain(|expires_at| now < expires_at.saturating_add(STATUS_TIMEOUT));
    }

    fn record_pin(&mut self, header: &[u8], now: Duration) {
        if header.len() <= MAX_REQUEST_BYTES
            && let Some((id, left)) = headers::value(header, PIN_ID).zip(pin_time_left(header))
        {
            let id = String::from_utf8_lossy(id).into_owned();
            self.pin = Some(Pin { id, until: now.saturating_add(left) });
        }
    }

    fn resend(&mut self, reply: &Bytes, open: &mut OpenRequest, now: Duration) -> OwnerEffect {
        let tag = self.transmissions.next_tag();
        open.number = tag.number;
        self.forget_old_copies(now);

        let mut header = open.header.to_vec();
        let step = if matches!(self.phase, Phase::Probing { .. }) {
            self.transmissions.set_probed(true);
            if self.copies.len() < MAX_REQUESTS {
                self.copies.extend(open.expires_at);
            }
            headers::append(&mut header, headers::REQUIRED_API_LEVEL, PROBE_LEVEL);
            PROBES
        } else {
            open.held = Some(tag.number);
            RESENT
        };
        let value = if self.transmissions.take_must_replace() {
            format!("{tag} {REPLACES} {step}")
        } else {
            format!("{tag} {step}")
        };
        headers::append(&mut header, PULL_OWNER, &value);
        if let Some(pin) = self.pin.as_ref().filter(|pin| now < pin.until) {
            headers::append(&mut header, PIN_ID, &pin.id);
            headers::append(&mut header, PIN_TIME_LEFT, &(pin.until - now).as_nanos().to_string());
        }

        let nanos_left = |at: Duration| i64::try_from((at - now).as_nanos()).unwrap_or(i64::MAX);
        open.request.expires = open.expires_at.map(nanos_left);
        OwnerEffect::Resend { reply: reply.clone(), header, body: open.request.encode() }
    }
}

impl Counts {
    /// Returns the remaining counts that a final status reports for its request.
    fn of_status(header: &[u8]) -> Option<Counts> {
        let number = |name| str::from_utf8(headers::value(header, name)?).ok()?.parse().ok();
        let messages = number("Nats-Pending-Messages")?;
        Some(Counts { messages, bytes: number("Nats-Pending-Bytes").unwrap_or(0) })
    }

    /// Returns the header block of the status 409 that ends requests with these remaining counts.
    fn status(self, description: &str) -> String {
        status_with_counts(&format!("409 {description}"), self.messages, self.bytes)
    }

    fn add(&mut self, more: Counts) {
        self.messages = self.messages.saturating_add(more.messages);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }

    fn subtract(&mut self, less: Counts) {
        self.messages = self.messages.saturating_sub(less.messages.max(0)).max(0);
        self.bytes = self.bytes.saturating_sub(less.bytes.max(0)).max(0);
    }

    fn is_exhausted(self, has_byte_limit: bool) -> bool {
        self.messages == 0 || (has_byte_limit && self.bytes == 0)
    }
}

impl OpenRequest {
    fn counts(&self) -> Counts {
        Counts { messages: self.request.batch, bytes: self.request.max_bytes }
    }

    /// Whether a status was withheld, and the request has not been sent again since.
    fn is_interrupted(&self) -> bool {
        self.withheld.is_some() && self.held.is_none()
    }

    fn has_tag(&self, tag: PullTag) -> bool {
        self.number == tag.number || self.held == Some(tag.number)
    }

    fn has_expired(&self, now: Duration) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

impl OpenReply {
    fn new(subject: &[u8], first: OpenRequest) -> OpenReply {
        OpenReply {
            subject: Bytes::copy_from_slice(subject),
            expected: first.counts(),
            has_byte_limit: first.request.max_bytes > 0,
            requests: VecDeque::from([first]),
        }
    }

    fn add(&mut self, open: OpenRequest) {
        self.expected.add(open.counts());
        self.requests.push_back(open);
    }

    fn heap_bytes(&self) -> usize {
        let of_request = |open: &OpenRequest| {
            let priority = open.request.priority.as_deref();
            open.header.len()
                + priority.map_or(0, |it| size_of_val(it) + it.group.capacity() + it.id.capacity())
        };
        self.subject.len()
            + self.requests.capacity() * size_of::<OpenRequest>()
            + self.requests.iter().map(of_request).sum::<usize>()
    }

    fn is_complete(&self) -> bool {
        self.requests.is_empty() || self.expected.is_exhausted(self.has_byte_limit)
    }

    /// When the last request expires; `None` if any request has no limit.
    fn expires_at(&self) -> Option<Duration> {
        self.requests.iter().try_fold(Duration::ZERO, |last, open| Some(last.max(open.expires_at?)))
    }

    /// Forgets the oldest requests if the newer requests alone cover all the messages and bytes
    /// that the client still expects.
    fn forget_served_requests(&mut self) {
        let mut left = self.expected;
        let is_needed = |open: &&OpenRequest| {
            let is_needed = !left.is_exhausted(self.has_byte_limit);
            left.subtract(open.counts());
            is_needed
        };
        let needed = self.requests.iter().rev().take_while(is_needed).count();
        self.requests.drain(..self.requests.len() - needed);
    }

    /// Records the pin id of a delivery. A consumer pins a client during a request, so the rest of
    /// the request needs the pin's id.
    fn record_pin_id(&mut self, header: &[u8]) {
        let Some(newest) = self.requests.back_mut() else { return };
        if let Some(priority) = &mut newest.request.priority
            && !priority.group.is_empty()
            && let Some(id) = headers::value(header, PIN_ID)
            && id.len() <= MAX_REQUEST_BYTES
            && priority.id.as_bytes() != id
        {
            priority.id = String::from_utf8_lossy(id).into_owned();
        }
    }

    /// Handles a status that reports the end of a leadership. One status applies to all requests
    /// with the same reply subject. A status for a probe is ignored, because the server that sent
    /// the status had no leader and knows nothing about the requests.
    fn interrupt(&mut self, tag: Option<PullTag>, why: &'static str) {
        let is_probe = |tag: PullTag| {
            let mut requests = self.requests.iter();
            requests.any(|open| open.number == tag.number && open.held != Some(tag.number))
        };
        if tag.is_some_and(is_probe) {
            return;
        }
        for open in &mut self.requests {
            open.held = None;
            open.withheld = Some(why);
        }
    }

    /// Removes the interrupted requests that `is_chosen` accepts. Returns one status for all of
    /// them.
    fn end_interrupted(&mut self, is_chosen: impl Fn(&OpenRequest) -> bool) -> Option<String> {
        let ends = |open: &OpenRequest| open.is_interrupted() && is_chosen(open);
        let why = self.requests.iter().find(|open| ends(open))?.withheld?;
        self.requests.retain(|open| !ends(open));

        let mut left = self.expected;
        self.requests.iter().for_each(|open| left.subtract(open.counts()));
        self.expected.subtract(left);
        Some(left.status(why))
    }

    /// Handles a final status, which may identify its request by a `tag` and report the remaining
    /// counts in `left`. Returns the request that has ended.
    fn end_request(
        &mut self,
        tag: Option<PullTag>,
        left: Option<Counts>,
        now: Duration,
    ) -> Option<OpenRequest> {
        let position = match (tag, left) {
            (Some(tag), _) => self.requests.iter().position(|open| open.has_tag(tag)),
            (None, Some(_)) => self.requests.iter().position(|open| open.has_expired(now)),
            // A status without a tag or counts is a refusal. It belongs to the newest request,
            // because a consumer refuses a request as soon as the request arrives.
            (None, None) => self.requests.len().checked_sub(1),
        };
        let ended = position.and_then(|at| self.requests.remove(at));
        self.expected
            .subtract(left.or(ended.as_ref().map(OpenRequest::counts)).unwrap_or_default());
        ended
    }

    /// Adjusts the unexpired requests so that together they ask for exactly the messages and bytes
    /// that the client still expects. No request grows beyond its original limits. Returns the
    /// counts that are left for expired requests, if any.
    fn divide_among_requests(&mut self, now: Duration) -> Option<Counts> {
        let has_expired = self.requests.iter().any(|open| open.has_expired(now));
        self.requests.retain(|open| !open.has_expired(now));
        self.forget_served_requests();

        let mut left = self.expected;
        for open in self.requests.iter_mut().rev() {
            // A `no_wait` request waits only for its first message.
            if open.request.no_wait && left.messages < open.request.batch {
                open.expires_at = None;
            }
            open.request.batch = open.request.batch.min(left.messages);
            open.request.max_bytes = open.request.max_bytes.min(left.bytes);
            left.subtract(open.counts());
        }

        if !has_expired || left.is_exhausted(self.has_byte_limit) {
            return None;
        }
        self.expected.subtract(left);
        Some(left)
    }
}

#[cfg(test)]
mod tests;
