//! Dispatches system account messages and periodic work to the parts of a shard that act on the
//! meta group's assignments.
//!
//! Invariant: the periodic work runs at most once per [`TICK`], no matter how often the shard's
//! tick is called.

use super::api::consumer;
use super::assets::{consumer_barrier, migration, start_over, startup_interest, watchers};
use super::meta::results::Report;
use super::meta::{directories, evacuation_room, legacy_leaders, merge, move_queue, status};
use super::monitor::usage;
use super::replica::stream_drains;
use super::requests::{interest_barrier, passed_requests};
use super::{ClusterContext, ClusterState};
use crate::meta::DecodeError;
use crate::meta::consumer_request::ConsumerRequest;
use crate::meta::convergence::{Asset, ReconcileRequest};
use jetstream_api::message::Incoming;
use jetstream_util::time::Time;

/// Interval of the periodic checks.
const TICK: Time = Time::from_millis(250);
/// How often waiting requests and changes check whether their account or stream is ready, and how
/// often catch-ups check whether another shard has made room in the write budget.
const RETRY: Time = Time::from_millis(10);

/// Tracks when the periodic checks and the retries are due.
#[derive(Default)]
pub(super) struct Timers {
    next_tick: Time,
    last_retry: Time,
}

impl Timers {
    /// Returns the time of the next check. Pass `true` for `waits` if any work is waiting for a
    /// retry.
    pub(super) fn deadline(&self, waits: bool) -> Time {
        if waits { self.next_tick.min(self.last_retry + RETRY) } else { self.next_tick }
    }

    fn take_retry(&mut self, now: Time) -> bool {
        let is_due = self.last_retry + RETRY <= now;
        if is_due {
            self.last_retry = now;
        }
        is_due
    }

    fn take_tick(&mut self, now: Time) -> bool {
        let is_due = self.next_tick <= now;
        if is_due {
            self.next_tick = now + TICK;
        }
        is_due
    }
}

/// Builds the name of a stream or, if `consumer` is given, of one of the stream's consumers.
pub(super) fn asset(account: &str, stream: &str, consumer: Option<&str>) -> Asset {
    let (account, stream) = (account.to_owned(), stream.to_owned());
    Asset { account, stream, consumer: consumer.map(str::to_owned) }
}

impl ClusterState {
    /// Handles a message in the system account. Returns `false` if the subject belongs to another
    /// module.
    pub(super) fn control_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let payload = &message.payload;
        if subject.starts_with("$SYS.SERVER.") {
            self.server_event(subject, payload, cx);
        } else if subject == status::SUBJECT {
            status::received(payload, cx);
        } else if subject.starts_with(interest_barrier::PREFIX) {
            interest_barrier::answer(message, cx);
        } else if let Some(copy) = passed_requests::unpack(subject, message) {
            let (router, mut handlers) = self.api();
            router.passed(&copy, &mut handlers, cx);
        } else if subject.starts_with(stream_drains::PREFIX) {
            stream_drains::peer_replied(subject, payload, cx);
        } else if subject == directories::SUBJECT {
            self.directory_notice(payload, cx);
        } else if subject == merge::SUBJECT {
            self.merge_notice(payload, cx);
        } else if let Some(source) = subject.strip_prefix(usage::PREFIX) {
            self.usage.received(source, payload, cx);
        } else if subject.starts_with(consumer_barrier::PREFIX) {
            self.assets.confirmation_message(subject, message, cx);
        } else if subject.starts_with(migration::CHECK_PREFIX) {
            migration::reply_to_check(message, self.assets.replicas(), cx);
        } else if let Some(source) = subject.strip_prefix(self.assets.migrations().inbox()) {
            match source.split_once('.') {
                Some((legacy_leaders::REPLY_TOKEN, index)) => {
                    self.legacy_leaders.peer_replied(index, payload, &mut self.reconciler, cx);
                }
                Some((evacuation_room::REPLY_TOKEN, _)) => {
                    self.reconciler.room_mut().on_reply(subject, payload);
                    let inbox = self.assets.migrations().inbox();
                    move_queue::start_due(inbox, &mut self.reconciler, cx);
                }
                Some((startup_interest::REPLY_TOKEN, number)) => {
                    self.hosting.startup_interest_mut().confirm(number, payload);
                }
                _ => self.assets.migrations_mut().peer_replied(source, payload, cx),
            }
        } else if !subject.starts_with("$SYS.JSC.") {
            return false;
        } else if let Err(error) = self.assignment_message(subject, payload, cx) {
            let text =
                format!("JetStream cluster ignored an invalid message on {subject}: {error}");
            cx.out.warn_rate_limited(&text);
        }
        true
    }

    /// Handles a request or report that another server sends to the meta leader.
    fn assignment_message(
        &mut self,
        subject: &str,
        payload: &[u8],
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), DecodeError> {
        match subject.rsplit_once('.').unwrap_or_default() {
            (_, "RESULT") => {
                if let Ok(report) = serde_json::from_slice::<Report>(payload) {
                    report.handle(&mut self.failed_creations, cx);
                }
            }
            (_, "RECONCILE") => {
                let (asset, request) = ReconcileRequest::decode(payload)?;
                self.reconciler.reconcile(&asset, &request, cx);
            }
            _ if subject == watchers::SUBJECT => watchers::reassign(payload, cx)?,
            _ if subject == start_over::SUBJECT => start_over::replace(payload, cx)?,
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "CREATE") => {
                consumer::assign_restored_consumer(ConsumerRequest::decode(payload)?, cx);
            }
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "DELETE") => {
                consumer::remove_inactive_consumer(&ConsumerRequest::decode(payload)?, cx);
            }
            _ => return Err(DecodeError("unknown subject".to_owned())),
        }
        Ok(())
    }

    /// Returns the system account subjects that [`ClusterState::control_message`] handles.
    pub(super) fn control_subjects(&self, cx: &ClusterContext<'_>) -> Vec<String> {
        let migrations = self.assets.migrations();
        if !cx.shards.is_meta_shard() {
            let others = [consumer_barrier::subjects(cx.own), stream_drains::subjects(cx)];
            return [&migrations.subjects(cx.own)[..], &others].concat();
        }

        let events =
            ["STATSZ", "SHUTDOWN", "LAMEDUCK"].map(|event| format!("$SYS.SERVER.*.{event}"));
        let others = [
            format!("{}>", usage::PREFIX),
            migrations.responses(),
            status::SUBJECT.to_owned(),
            directories::SUBJECT.to_owned(),
            merge::SUBJECT.to_owned(),
            interest_barrier::subject(cx.own),
            passed_requests::subjects(cx.own),
        ];
        [&events[..], &others].concat()
    }

    /// Returns whether this shard is looking for orphans, or is changing which groups it may lead.
    pub(super) fn is_settling(&self) -> bool {
        self.hosting.orphans().is_checking() || self.leadership.has_work()
    }

    /// Acts on the entries that the groups have applied. The call is cheap if nothing has changed.
    pub(super) fn run_control(&mut self, cx: &mut ClusterContext<'_>) {
        self.check_recovered(cx);
        self.reconciler.run_tasks(cx);
        self.leadership.check_observed(&mut self.assets, cx);
        self.hosting.follow_restores(&self.assets, cx);
        self.hosting.host_queued(self.is_settling(), &mut self.assets, cx);
        self.held_requests.start.check(cx);
        // Look for orphans only while no change is queued, because a stream whose deletion is
        // queued would look like an orphan.
        if !cx.changes.has_queued() {
            self.hosting.orphans_mut().resume_check(&mut self.assets, cx);
        }
        self.assets.send_replies(cx);
        self.assets.resume_transfers(cx.time, cx);
    }

    pub(super) fn tick_control(&mut self, cx: &mut ClusterContext<'_>) {
        if self.timers.take_retry(cx.time) {
            let (router, mut handlers) = self.api();
            router.serve_waiting_requests(&mut handlers, cx);
            self.hosting.retry_blocked(cx);
            self.assets.retry_confirmations(cx);
            self.hosting.startup_interest_mut().tick(self.assets.migrations().inbox(), cx);
        }
        self.assets.tick_migrations(cx);

        if !self.timers.take_tick(cx.time) {
            return;
        }

        // Only the meta shard has a disk reserve.
        let is_full = self.disk_reserve.as_mut().is_some_and(|reserve| reserve.tick(cx));
        let is_unwritable = is_full
            || cx.groups.has_failed_logs()
            || cx.groups.needs_restart()
            || cx.engine.needs_restart()
            || self.hosting.failures().cannot_create_stores(cx.time);
        cx.shards.shared().unwritable.set(cx.shard.index, usize::from(is_unwritable));

        if cx.shards.is_meta_shard() {
            cx.groups.reopen_due(cx.time, cx.now, cx.out);
            self.tick_membership(is_full, cx);
            self.legacy_leaders.tick(self.assets.migrations().inbox(), &mut self.reconciler, cx);
            self.router.tick_balance(&mut self.reconciler, cx);
            move_queue::start_due(self.assets.migrations().inbox(), &mut self.reconciler, cx);
            self.orphan_sweeper.sweep(cx);
            self.usage.tick(cx);
        } else {
            if cx.nodes.is_impaired(cx.own) {
                self.watchers.begin(cx);
            } else if cx.nodes.has_unreadable(cx.own) {
                self.watchers.begin_unreadable(cx);
            }
            self.owed_credit.forget_idle(cx.time);
            self.hosting.tick_accounts(&mut self.assets, cx);
            self.hosting.retry_failures(cx);
            self.hosting.forget_closed_consumers(cx);
            self.assets.tick_leaderless(cx);
            self.hosting.orphans_mut().tick(&mut self.assets, cx);
            self.leadership.tick_observers(&mut self.assets, cx);
            self.leadership.tick_broken_route(&mut self.assets, cx);
            self.leadership.tick_balance(&mut self.assets, cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_interval_sets_the_timer_deadline_only_while_work_is_waiting() {
        let (mut timers, now) = (Timers::default(), Time::from_secs(1));
        assert!(timers.take_tick(now) && timers.take_retry(now));
        assert!(!timers.take_tick(now + RETRY) && !timers.take_retry(now));
        assert_eq!((timers.deadline(false), timers.deadline(true)), (now + TICK, now + RETRY));
    }
}
