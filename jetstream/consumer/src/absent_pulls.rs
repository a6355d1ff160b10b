//! Pull requests whose clients are reconnecting.
//!
//! A request is not served while nobody subscribes to its reply subject. Most libraries pull again
//! after a reconnect, and the new request replaces the old request. Other libraries rely on the old
//! request until its heartbeats are overdue, and their new connection has no
//! [owner](jetstream_api::consumer::pull_owner::PullOwner) for the old request. A request with an
//! owner and heartbeats is therefore set aside, and resumes when its subscription returns.

use super::wait_queue::{WaitingQueue, WaitingRequest};
use super::{OpenPull, Turn};
use jetstream_util::time::Instant;
use std::time::Duration;

/// How often the interest in the reply subjects is checked.
const INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks after which a request is dropped. The checks take one minute. By then, the
/// client has left or has noticed the missing heartbeats.
const MAX_CHECKS: u8 = 120;
/// The maximum number of absent requests of one consumer, which is the default `max_waiting`.
/// Further requests are dropped.
const MAX_ABSENT: usize = 512;

struct AbsentPull {
    request: WaitingRequest,
    checks: u8,
    /// The last check found interest in the reply subject. The request is requeued at the next
    /// check, unless the client has replaced the request by then.
    is_back: bool,
}

/// The requests that one consumer has set aside. Empty unless there are such requests.
#[derive(Default)]
pub(super) struct AbsentPulls(Option<Box<AbsentList>>);

struct AbsentList {
    requests: Vec<AbsentPull>,
    /// When the requests are checked next.
    due: Instant,
    /// The memory size of the requests, as of the last check or addition.
    bytes: u64,
}

impl AbsentPulls {
    /// Returns when [`AbsentPulls::check`] is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.as_ref().map(|all| all.due)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |all| all.bytes)
    }

    pub(super) fn open_pulls(&self) -> impl Iterator<Item = OpenPull> {
        self.0.iter().flat_map(|all| &all.requests).map(|absent| absent.request.open_pull())
    }

    /// Drops the requests that a new request replaces.
    pub(super) fn remove_replaced(&mut self, is_replaced: impl Fn(&WaitingRequest) -> bool) {
        if let Some(all) = &mut self.0 {
            all.requests.retain(|absent| !is_replaced(&absent.request));
        }
    }

    /// Takes back the count of a delivery of `size` bytes to `reply` that has reached nobody. The
    /// client still expects that message.
    pub(super) fn uncount_delivery(&mut self, reply: &[u8], size: usize) {
        let all = self.0.iter_mut().flat_map(|all| &mut all.requests);
        let mut requests = all.map(|absent| &mut absent.request);
        if let Some(request) = requests.find(|it| it.reply == reply && it.delivered > 0) {
            request.delivered -= 1;
            request.remaining = request.remaining.saturating_add(1);
            if request.bytes > 0 {
                request.bytes = request.bytes.saturating_add_unsigned(size as u64);
            }
        }
    }

    /// Keeps a request whose reply subject has lost interest, if the client may reconnect and still
    /// rely on the request.
    pub(super) fn set_aside(&mut self, request: WaitingRequest, now: Instant) {
        if !request.may_outlive_connection() {
            return;
        }
        let all = self.0.get_or_insert_with(|| {
            let due = now.saturating_add(INTERVAL);
            Box::new(AbsentList { requests: Vec::new(), due, bytes: 0 })
        });
        if all.requests.len() < MAX_ABSENT {
            let absent = AbsentPull { request, checks: 0, is_back: false };
            all.bytes += absent.request.bytes();
            all.requests.push(absent);
        }
    }

    /// Requeues the requests whose clients have returned, and drops the requests that have been
    /// absent too long. Returns whether any request was requeued.
    pub(super) fn check(&mut self, waiting: &mut WaitingQueue, turn: &Turn<'_>) -> bool {
        let Some(mut all) = self.0.take() else { return false };
        let mut has_requeued = false;
        for mut absent in std::mem::take(&mut all.requests) {
            let was_back = absent.is_back;
            absent.is_back = absent.request.has_interest(turn.interest);
            absent.checks += 1;
            if was_back && absent.is_back {
                absent.request.next_heartbeat = Some(turn.now.steady);
                // If the queue is full, the request is dropped, and the client notices the missing
                // heartbeats.
                has_requeued |= waiting.add(absent.request).is_ok();
            } else if absent.checks < MAX_CHECKS {
                all.requests.push(absent);
            }
        }

        all.due = turn.now.steady.saturating_add(INTERVAL);
        all.bytes = all.requests.iter().map(|absent| absent.request.bytes()).sum();
        self.0 = (!all.requests.is_empty()).then_some(all);
        has_requeued
    }
}
