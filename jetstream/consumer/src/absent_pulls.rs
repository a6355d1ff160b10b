//! Pull requests whose clients are reconnecting.
//!
//! A request is not served while nobody subscribes to its reply subject. Most libraries pull again
//! after a reconnect, and the new request replaces the old request. Other libraries rely on the old
//! request until they miss its heartbeats, and their new connection has no
//! [owner](jetstream_api::consumer::pull_owner::PullOwner) for it. A request with an owner and
//! heartbeats is therefore set aside, and resumes when its subscription returns.

use super::wait_queue::WaitingRequest;
use super::{Consumer, Mode, OpenPull, Pull, Turn};
use jetstream_api::consumer::pull_tag::PullTag;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// How often the interest in the reply subjects is checked.
const INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks after which a request is dropped. After this minute, the client has left or
/// has missed its heartbeats.
const MAX_CHECKS: u8 = 120;
/// The maximum number of absent requests of one consumer, which is the default `max_waiting`.
/// Further requests are dropped.
const MAX_ABSENT: usize = 512;

struct Absent {
    request: WaitingRequest,
    checks: u8,
    /// The last check has found interest. The client then has one interval to replace the request.
    is_back: bool,
}

/// The requests that one consumer has set aside; see the module.
pub(super) struct AbsentPulls {
    requests: Vec<Absent>,
    /// When the requests are checked next.
    pub(super) due: Timestamp,
    /// The memory of the requests, as of the last check or addition.
    pub(super) bytes: u64,
}

impl AbsentPulls {
    pub(super) fn open_pulls(&self) -> impl Iterator<Item = OpenPull> {
        self.requests.iter().map(|absent| absent.request.open_pull())
    }

    /// Drops the requests that a request with `tag` replaces.
    pub(super) fn remove_replaced(&mut self, tag: PullTag) {
        self.requests.retain(|absent| !absent.request.is_replaced_by(tag));
    }

    /// Shifts the deadlines after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.due]);
        self.requests.iter_mut().for_each(|absent| step.shift(&mut absent.request.expires));
    }
}

impl Pull {
    /// Keeps a request whose reply subject has lost interest, if its client may reconnect and rely
    /// on it.
    pub(super) fn set_aside(&mut self, request: WaitingRequest, now: Timestamp) {
        if !request.may_outlive_connection() {
            return;
        }
        let all = self.absent.get_or_insert_with(|| {
            let due = now.saturating_add(INTERVAL);
            Box::new(AbsentPulls { requests: Vec::new(), due, bytes: 0 })
        });
        if all.requests.len() < MAX_ABSENT {
            let absent = Absent { request, checks: 0, is_back: false };
            all.bytes += absent.request.bytes();
            all.requests.push(absent);
        }
    }
}

impl Consumer {
    /// Requeues the requests whose clients have returned, and drops the requests that have been
    /// absent too long.
    pub(super) fn check_absent(&mut self, turn: &Turn<'_>) {
        let Mode::Pull(pull) = &mut self.mode else { return };
        let Some(mut all) = pull.absent.take() else { return };
        for mut absent in std::mem::take(&mut all.requests) {
            let was_back = absent.is_back;
            absent.is_back = absent.request.has_interest(turn.interest);
            absent.checks += 1;
            if was_back && absent.is_back {
                absent.request.next_heartbeat = Some(turn.now);
                // If the queue is full, the request is dropped, and the client notices the missing
                // heartbeats.
                self.ready |= pull.waiting.add(absent.request).is_ok();
            } else if absent.checks < MAX_CHECKS {
                all.requests.push(absent);
            }
        }

        all.due = turn.now.saturating_add(INTERVAL);
        all.bytes = all.requests.iter().map(|absent| absent.request.bytes()).sum();
        pull.absent = (!all.requests.is_empty()).then_some(all);
    }
}
