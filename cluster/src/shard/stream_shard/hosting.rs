//! Gives [`Hosting`](crate::shard::assets::assignments::Hosting) its turns, for one stream at a
//! time.

use super::StreamShard;
use crate::meta::convergence::asset;
use crate::shard::assets::assignments::{CHANGES_PER_TURN, stream_of};
use crate::shard::assets::{Files, GROUPS_PER_TURN, orphans};
use crate::shard::driver_call::DriverCall;
use jetstream::shard::{GroupId, StreamKey};

/// The maximum number of changes to examine in one turn, which matters when most changes must wait.
const BLOCKED_PER_TURN: usize = 1_024;
/// The maximum number of streams to compare with their assignments in one turn.
const CHECKED_PER_TURN: usize = 32;

impl StreamShard {
    /// Carries out the queued changes. The call is cheap if nothing has changed.
    pub(super) fn carry_out_assignments(&mut self, call: &mut DriverCall<'_>) {
        self.leadership.check_observed(&mut self.assets, &mut self.services.replication(call));
        self.follow_restores(call);
        for stream in self.hosting.take_freed(call.engine) {
            self.hosting.unblock(&mut self.services.hosting(&stream, call));
        }
        self.host_queued(call);

        let (facts, changes) = (&self.services.facts, &self.services.changes);
        if !self.has_started {
            let has_changes = changes.has_queued() || changes.has_blocked();
            self.has_started = !has_changes && !facts.assignments.is_recovering();
            facts.shared.started.set(facts.shard.index, usize::from(self.has_started));
        }

        // Look for orphans only while no change is queued, because a stream whose deletion is
        // queued would look like an orphan.
        if !changes.has_queued() {
            self.resume_orphan_check(call);
        }
    }

    /// Completes the restores whose archives have ended.
    fn follow_restores(&mut self, call: &mut DriverCall<'_>) {
        for stream in self.hosting.restores().running_streams() {
            self.hosting.follow_restore(&self.assets, &mut self.services.hosting(&stream, call));
        }
        self.hosting.restores_mut().forget_ended(&self.assets, &self.services.local(call));
    }

    /// Carries out a bounded number of queued changes.
    pub(super) fn host_queued(&mut self, call: &mut DriverCall<'_>) {
        let is_settling = self.is_settling();
        if let Some((id, consumers)) = self.services.changes.pop_reopening()
            && let Some(entry) = call.engine.entry(id).filter(|entry| entry.is_starting())
        {
            let stream = asset(&entry.key().account, &entry.key().name, None);
            let cx = &mut self.services.hosting(&stream, call);
            self.hosting.reopen_consumers(id, consumers, true, &mut self.assets, cx);
        }

        let mut left = CHANGES_PER_TURN;
        for _ in 0..BLOCKED_PER_TURN {
            let Some((change, origin)) = self.services.changes.pop() else { return };
            let stream = stream_of(&change);
            let cx = &mut self.services.hosting(&stream, call);
            if self.hosting.attempt(change, origin, is_settling, &mut self.assets, cx) {
                left -= 1;
                if left == 0 || call.out.is_turn_over() {
                    return;
                }
            }
        }
    }

    /// Moves blocked changes that no longer need to wait back to the front of the queue.
    pub(super) fn retry_blocked(&mut self, call: &mut DriverCall<'_>) {
        for stream in self.services.changes.blocked_streams() {
            self.hosting.unblock(&mut self.services.hosting(&stream, call));
        }
    }

    /// Queues a stream's changes again when a failed assignment of the stream, or of one of its
    /// consumers, is due for a retry.
    pub(super) fn retry_failures(&mut self, call: &mut DriverCall<'_>) {
        for stream in self.hosting.take_due_failures(call.time) {
            self.hosting.retry_failure(&mut self.services.hosting(&stream, call));
        }
    }

    /// Starts the streams of newly loaded accounts, and stops the groups of removed accounts.
    pub(super) fn follow_accounts(&mut self, call: &mut DriverCall<'_>) {
        for account in self.hosting.take_gone_accounts(&mut self.services.local(call)) {
            while self.leave_account_groups(&account, call) {}
        }
        for account in self.hosting.take_loaded_accounts(&mut self.services.local(call)) {
            self.services.changes.requeue(&account, None, &self.services.facts);
        }
    }

    /// Leaves a bounded number of the groups of an account that is being removed. Returns `true` if
    /// this call has left at least one group, in which case more groups may remain.
    pub(crate) fn leave_account_groups(
        &mut self,
        account: &str,
        call: &mut DriverCall<'_>,
    ) -> bool {
        let registry = self.assets.registry();
        let with_stream =
            |id: GroupId| Some((id, asset(account, &registry.get(id)?.asset.stream, None)));
        let groups: Vec<_> =
            registry.of_account(account).filter_map(with_stream).take(GROUPS_PER_TURN).collect();
        for (id, stream) in &groups {
            self.assets.stop_group(*id, Files::Keep, &mut self.services.hosting(stream, call));
        }
        !groups.is_empty()
    }

    /// Begins to compare the stored streams with the assignments.
    pub(super) fn begin_orphan_check(&mut self, call: &mut DriverCall<'_>) {
        self.hosting.orphans_mut().begin_check(&mut self.services.local(call));
        self.resume_orphan_check(call);
    }

    /// Takes the next step of the check for orphans, if one is in progress.
    fn resume_orphan_check(&mut self, call: &mut DriverCall<'_>) {
        let orphans = self.hosting.orphans_mut();
        let Some(mut check) = orphans.resume_check(&mut self.services.local(call)) else { return };
        for checked in 0..CHECKED_PER_TURN {
            if checked > 0 && call.out.is_turn_over() {
                break;
            }
            let Some(stream) = check.next_stream() else { break };
            check.visit(&mut self.assets, &mut self.services.hosting(&stream, call));
        }
        for adopted in orphans.end_step(check, &self.assets, &mut self.services.local(call)) {
            self.services.changes.requeue(
                &adopted.account,
                Some(&adopted.name),
                &self.services.facts,
            );
        }
    }

    /// Sets aside all stored streams. None of them may be running.
    pub(super) fn set_aside_all(&mut self, call: &mut DriverCall<'_>) {
        let stored = orphans::stored_streams(&mut self.services.local(call));
        for StreamKey { account, name } in stored.into_iter().flatten() {
            let stream = asset(&account, &name, None);
            orphans::move_files(false, &mut self.services.hosting(&stream, call));
        }
    }

    /// Closes all streams, and keeps or deletes their logs.
    pub(super) fn stop_all(&mut self, logs: Files, call: &mut DriverCall<'_>) {
        for StreamKey { account, name } in call.engine.accounts().hosted_streams() {
            let stream = asset(&account, &name, None);
            let cx = &mut self.services.hosting(&stream, call);
            while self.assets.leave_stream_groups(logs, cx).is_pending() {}
            cx.unload();
        }
        debug_assert_eq!(self.assets.replicas().count(), 0, "a replica has its stream");
    }
}
