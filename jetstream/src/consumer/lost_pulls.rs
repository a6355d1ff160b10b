//! Pull requests that were dropped while their clients may still count on them.
//!
//! A client with heartbeats pulls again when its request is ended, when it has reconnected,
//! or after it has missed them for half a minute. It does not notice that a leafnode or a gateway
//! has reconnected, so its request must be ended. After its own reconnect it has the same reply
//! subject, and would take that status for the end of its new request.
//!
//! Only the consumer sees new requests, so it decides, also for those that a cluster has kept
//! ([`Unserved::lost_pull`](super::Unserved::lost_pull)).
//!
//! Invariant: a lost request is ended once at most, and not if its client has pulled again.

use super::pull::{MAX_ALWAYS_CHECKED, interruption};
use super::pull_request::PullRequest;
use super::{Consumer, Mode, OpenPull, Pull, Turn, Wanted};
use crate::headers;
use crate::util::time::Timestamp;
use bytes::Bytes;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the interest in the reply subjects is checked.
const INTERVAL: Duration = Duration::from_millis(500);
/// The intervals that a client has for pulling again by itself. nats.js first asks for an info.
const GRACE_INTERVALS: u8 = 2;
/// After a minute the client has left, or has missed its heartbeats.
const MAX_CHECKS: u8 = 120;
/// The reply subjects of one consumer: twice the default `max_waiting`.
const MAX_LOST: usize = 1_024;
/// Longer than the inboxes of client libraries.
pub(super) const MAX_REPLY_BYTES: usize = 256;

/// The lost requests with one reply subject.
#[derive(Default)]
struct Lost {
    wanted: Wanted,
    checks: u8,
    /// How many checks in a row have found interest.
    reached: u8,
    /// The client has been told. The entry stays for [`Consumer::replace_lost`].
    is_ended: bool,
}

/// The lost requests of one consumer; see the module.
#[derive(Default)]
pub(super) struct LostPulls {
    by_reply: BTreeMap<Bytes, Lost>,
    /// When they are checked next.
    pub(super) due: Option<Timestamp>,
    gap: Option<Gap>,
}

/// How far [`Consumer::prepare_gap`] has come.
enum Gap {
    Expected,
    /// The first request, which had this [`inbox_of`], was ended.
    Announced(Bytes),
}

impl Pull {
    /// Records a request that is dropped for lack of interest, if it has heartbeats.
    pub(super) fn record_lost(&mut self, request: &OpenPull, now: Timestamp) {
        if let Some(more) = request.wanted
            && let Some(wanted) = self.lost_counts(&request.reply, now)
        {
            wanted.include(more);
        }
    }

    /// Records a request that another server or a former leader has lost.
    pub(super) fn record_reported(&mut self, reply: &[u8], reported: Wanted, now: Timestamp) {
        if self.waiting.open_pulls().take(MAX_ALWAYS_CHECKED).any(|it| it.reply == reply) {
            return;
        }
        // Several servers may report it. A count that is too high makes nats.js ask for too much.
        if let Some(wanted) = self.lost_counts(reply, now) {
            wanted.messages = wanted.messages.max(reported.messages);
            wanted.bytes = wanted.bytes.max(reported.bytes);
        }
    }

    /// When [`Consumer::check_lost`] is due.
    pub(super) fn lost_deadline(&self) -> Option<Timestamp> {
        self.lost.as_ref()?.due
    }

    /// Finds or adds a reply subject. If there is no room, its client has to miss its heartbeats.
    fn lost_counts(&mut self, reply: &[u8], now: Timestamp) -> Option<&mut Wanted> {
        let lost = self.lost.get_or_insert_default();
        lost.due.get_or_insert(now.saturating_add(INTERVAL));
        if lost.by_reply.len() < MAX_LOST && reply.len() <= MAX_REPLY_BYTES {
            lost.by_reply.entry(Bytes::copy_from_slice(reply)).or_default();
        }
        let entry = lost.by_reply.get_mut(reply)?;
        if entry.is_ended {
            *entry = Lost::default();
        }
        Some(&mut entry.wanted)
    }
}

impl Consumer {
    /// Forgets the lost requests of a client that has sent a new `request`.
    ///
    /// The counts that have ended them may be from a copy that has missed the last deliveries.
    /// nats.js then asks for that much more, and would stall if the consumer's limits refused it.
    /// So that request is cut to the limits.
    pub(super) fn replace_lost(&mut self, reply: &[u8], request: &mut PullRequest) {
        let Mode::Pull(Pull { lost: Some(lost), .. }) = &mut self.mode else { return };
        if lost.by_reply.remove(reply).is_some_and(|it| it.is_ended) {
            let config = self.config();
            if config.max_batch > 0 {
                request.batch = request.batch.min(config.max_batch);
            }
            if config.max_bytes > 0 {
                request.max_bytes = request.max_bytes.min(config.max_bytes);
            }
        }
    }

    /// Ends the lost requests whose clients are back, and forgets those that have waited in vain.
    pub(super) fn check_lost(&mut self, turn: &Turn<'_>) {
        let has_limits = self.config().max_batch > 0 || self.config().max_bytes > 0;
        let Mode::Pull(pull) = &mut self.mode else { return };
        let Some(lost) = &mut pull.lost else { return };

        let mut ended = Vec::new();
        lost.by_reply.retain(|reply, request| {
            request.checks += 1;
            request.reached =
                if turn.interest.has_interest(reply) { request.reached + 1 } else { 0 };
            if request.reached > GRACE_INTERVALS && !request.is_ended {
                ended.push((reply.clone(), request.wanted));
                request.is_ended = true;
            }
            request.checks < MAX_CHECKS && (has_limits || !request.is_ended)
        });
        lost.due = (!lost.by_reply.is_empty()).then(|| turn.now.saturating_add(INTERVAL));
        if lost.due.is_none() && lost.gap.is_none() {
            pull.lost = None;
        }

        for (reply, wanted) in ended {
            for header in interruption(wanted) {
                self.send_status(reply.clone(), header);
            }
        }
    }

    /// Adds the lost requests to the `open` ones, for a consumer that stops running here.
    pub(crate) fn with_lost_requests(&self, mut open: Vec<OpenPull>) -> Vec<OpenPull> {
        if let Mode::Pull(Pull { lost: Some(lost), .. }) = &self.mode {
            for (reply, request) in lost.by_reply.iter().filter(|(_, it)| !it.is_ended) {
                open.push(OpenPull { reply: reply.clone(), wanted: Some(request.wanted) });
            }
        }
        OpenPull::merge(open)
    }

    /// Records that this ordered consumer has lost its position, so that its client may take the
    /// first delivery for a gap.
    pub(crate) fn expect_gap(&mut self) {
        if let Mode::Pull(pull) = &mut self.mode {
            pull.lost.get_or_insert_default().gap.get_or_insert(Gap::Expected);
        }
    }

    /// Makes sure that a client counts on no request when it sees a gap. Returns what is left to
    /// serve of a new request.
    ///
    /// nats.js replaces the consumer at a gap, but goes on counting on its request: it asks the new
    /// one for nothing until it misses heartbeats. A 409 takes the counts back without causing a
    /// pull, so one message follows it. A `fetch` would drop that message. So the first request is
    /// only ended, after which only `consume` returns with the same inbox.
    pub(super) fn prepare_gap(
        &mut self,
        reply: &[u8],
        header: &[u8],
        request: PullRequest,
    ) -> Option<PullRequest> {
        let Mode::Pull(Pull { lost: Some(lost), waiting, .. }) = &mut self.mode else {
            return Some(request);
        };
        // A request for nothing gets one message, which is enough for a batch of one. A client that
        // does pull after the 409 finds its request waiting.
        let is_affected = request.batch > 1
            && !request.heartbeat.is_zero()
            && waiting.is_empty()
            && self.last_delivery.is_none();
        let Some(gap) = lost.gap.as_mut().filter(|_| is_affected) else { return Some(request) };

        let reply = Bytes::copy_from_slice(reply);
        let inbox = inbox_of(&reply, header);
        let [uncount, pull_again] = interruption(request.wanted());
        match gap {
            Gap::Expected => {
                *gap = Gap::Announced(inbox);
                self.send_status(reply.clone(), uncount);
                self.send_status(reply, pull_again);
                None
            }
            Gap::Announced(first) if *first == inbox => {
                self.send_status(reply, uncount);
                Some(PullRequest { batch: 0, max_bytes: 0, ..request })
            }
            Gap::Announced(_) => Some(request),
        }
    }
}

/// Identifies the inbox of a request's client. A service import gives each request a new reply
/// subject, and puts the original one into its header.
fn inbox_of(reply: &Bytes, header: &[u8]) -> Bytes {
    #[derive(Deserialize)]
    struct RequestInfo {
        reply: String,
    }
    let json = headers::value(header, headers::REQUEST_INFO);
    match json.map(serde_json::from_slice::<RequestInfo>) {
        Some(Ok(info)) if info.reply.len() <= MAX_REPLY_BYTES => Bytes::from(info.reply),
        _ => reply.clone(),
    }
}
