//! Passes events to the catch-up or the repair of a replica, whichever is running.

use super::StreamReplica;
use super::state::Phase;
use crate::turn::ReplicaTurn;
use cluster_raft::types::PeerId;
use jetstream_api::message::Incoming;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreResult;

impl StreamReplica {
    /// Returns whether another server leads and accepts catch-up requests. A server that is elected
    /// while it lacks messages does not subscribe to the requests.
    pub(super) fn is_served(&self, cx: &ReplicaTurn<'_>) -> bool {
        self.leader.is_some_and(|leader| leader != cx.facts.own)
            && cx
                .engine
                .out
                .has_literal_interest(&cx.facts.settings.system_account, self.sync.as_bytes())
    }

    /// Begins a catch-up or a repair, and sends its first request.
    pub(super) fn start_transfer(
        &mut self,
        phase: Phase,
        keeps_lead: bool,
        cx: &mut ReplicaTurn<'_>,
    ) {
        self.phase.enter(phase);
        if self.leads() && !keeps_lead {
            cx.step_down(None);
        }
        cx.work.stalled.insert(self.id);
        self.update_status(cx);
        self.send_request(cx);
    }

    /// Closes the open request, and asks for the messages that are still missing.
    pub(super) fn send_request(&mut self, cx: &mut ReplicaTurn<'_>) {
        self.close_request(cx);
        match self.phase {
            Phase::CatchingUp(_) => self.request_catch_up(cx),
            Phase::Repairing(_) => self.request_repair(cx),
            Phase::Opening | Phase::Applying | Phase::Installing(_) => {}
        }
    }

    /// Ends the open request. The next request is sent soon afterwards.
    pub(super) fn close_request(&mut self, cx: &mut ReplicaTurn<'_>) {
        if let Some(catch_up) = self.phase.catch_up_mut() {
            catch_up.forget_positions();
        }
        if let Some(transfer) = self.phase.transfer_mut() {
            transfer.close(cx);
        }
    }

    /// Asks a new leader for the missing messages, unless the open request may continue.
    pub(super) fn transfer_from(&mut self, leader: PeerId, cx: &mut ReplicaTurn<'_>) {
        if self.phase.transfer_mut().is_some_and(|it| it.leader_changed(leader, cx.facts, cx.time))
        {
            self.send_request(cx);
        }
    }

    /// Buffers a message of the open request until it can be stored, unless the buffer is full.
    pub(crate) fn transfer_received(&mut self, message: &Incoming, cx: &mut ReplicaTurn<'_>) {
        if !self.phase.transfer_mut().is_some_and(|it| it.admit(message, cx)) {
            return;
        }
        match &mut self.phase {
            Phase::CatchingUp(catch_up) => catch_up.received(message, cx.time),
            Phase::Repairing(repair) => repair.transfer.push(message.clone()),
            Phase::Opening | Phase::Applying | Phase::Installing(_) => {}
        }
    }

    /// Handles the outcome of the job that has restored lost messages, or saved the positions in
    /// the stream's sources.
    pub(super) fn end_transfer_job(
        &mut self,
        restored: StoreResult<u64>,
        cx: &mut ReplicaTurn<'_>,
    ) {
        match (&mut self.phase, restored) {
            (Phase::Repairing(repair), Ok(count)) => repair.record_restored(count),
            (Phase::Repairing(_), Err(error)) => self.store_failed(&error, cx),
            (Phase::CatchingUp(catch_up), Err(error)) => {
                catch_up.forget_positions();
                self.store_failed(&error, cx);
            }
            _ => {}
        }
    }

    /// Runs the periodic check of a catch-up or a repair.
    pub(crate) fn check_transfer(&mut self, cx: &mut ReplicaTurn<'_>) {
        match &self.phase {
            Phase::CatchingUp(_) => self.check_catch_up(cx),
            Phase::Repairing(repair) if repair.transfer.has_stalled(cx) => self.send_request(cx),
            _ => {}
        }
    }

    /// Starts to sync the fetched messages up to `last`, which this server's log does not contain.
    pub(super) fn sync_fetched(&mut self, last: StreamSequence, cx: &mut ReplicaTurn<'_>) {
        self.progress.fetched = self.progress.fetched.max(last);
        cx.entry.sync_through(self.progress.fetched, &mut cx.engine);
    }

    /// Ends the catch-up or the repair, if one is running.
    pub(super) fn end_transfer(&mut self, cx: &mut ReplicaTurn<'_>) {
        if self.is_catching_up() {
            self.close_request(cx);
            self.phase.enter(Phase::Applying);
        }
    }
}
