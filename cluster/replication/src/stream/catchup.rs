//! Catch-up from store to store: a replica fetches from its leader the messages that are no longer
//! in any log.
//!
//! The replica asks on the assignment's sync subject, and appends what the [`Transfer`] brings. The
//! replica applies no log entries meanwhile. Stored messages survive a restart, after which the
//! replica asks for the rest. Without a leader, see [`super::unserved`].
//!
//! Invariant: the leader's positions in the stream's sources are made durable before the catch-up's
//! last entry is stored. A replica that restarts after storing that entry does not ask again, and
//! the messages from which the positions could be derived may no longer be in any store or log.

use super::StreamReplica;
use super::apply::{Progress, StoreJob, awaits_blocks};
use super::repair::{self, UnfetchedRange};
use super::state::Phase;
use super::transfer::{
    EPOCHS, LOST_SUBJECTS, MAX_BYTES_PER_TURN, OVERHEAD, REMOVED_IDS, SOURCE_POSITIONS,
    SyncRequest, Transfer, adopt_records, json_header, weight,
};
use super::unserved::UnservedCatchUp;
use crate::entries::stream::StreamOp;
use crate::facts::ClusterFacts;
use crate::turn::ReplicaTurn;
use cluster_raft::types::PeerId;
use jetstream::shard::Level;
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreError;
use jetstream_store::source_positions::ExportedPositions;
use jetstream_stream::{Repairs, Stream};
use jetstream_util::time::Time;

/// How often the progress of a long catch-up is logged.
const REPORT_EVERY: Time = Time::from_secs(10);

/// The catch-up of a replica on this server.
#[derive(Default)]
pub(super) struct CatchUp {
    pub(super) transfer: Transfer,
    /// The last sequence that the replica needs.
    pub(super) last: StreamSequence,
    /// A peer that has asked for a repair since the last request. This peer gets the next request
    /// if the group has no leader.
    pub(super) damaged_peer: Option<PeerId>,
    /// Set while all peers are reachable, and none of them serves as the leader.
    pub(super) unserved: Option<UnservedCatchUp>,
    /// Whether the [`SOURCE_POSITIONS`] of the open request have been passed to a job that saves
    /// them.
    has_positions: bool,
    /// Whether the peer has sent ids of removed messages, or lost subjects.
    has_records: bool,
    /// The open request is [urgent](SyncRequest::urgent).
    is_urgent: bool,
    /// When the progress was last logged.
    reported: Time,
}

/// Why a catch-up has stopped storing messages in one turn.
enum Stop {
    /// The catch-up continues with further messages, or in a later turn.
    Paused,
    /// A job must save the leader's positions before the last message is stored.
    SavesPositions,
    /// The peer has sent its last message, or a message was lost in transit.
    Ended,
    /// A message cannot be decoded.
    Garbled,
    /// The store has failed to adopt the limits of the next message.
    LimitsFailed(StoreError),
    /// The store has failed to store a message.
    Failed(StoreError),
}

impl CatchUp {
    /// Buffers a message, or records that the peer has not fetched the messages either.
    pub(super) fn received(&mut self, message: &Incoming, now: Time) {
        match (UnfetchedRange::decode(&message.payload, now), &mut self.unserved) {
            (Some(unfetched), Some(unserved)) => unserved.declined(unfetched),
            (Some(_), None) => {}
            (None, _) => self.transfer.push(message.clone()),
        }
    }

    /// Makes the catch-up save the leader's positions again when they next arrive.
    pub(super) fn forget_positions(&mut self) {
        self.has_positions = false;
    }

    /// Returns the peer to which the next request is sent if no leader accepts requests.
    fn next_source(&mut self, now: Time) -> Option<PeerId> {
        let damaged = self.damaged_peer.take();
        self.unserved.as_mut().map_or(damaged, |it| it.ask_next(damaged, now))
    }

    /// Stores the messages of one turn, as far as the write budget allows.
    fn store_messages(&mut self, progress: &mut Progress, cx: &mut ReplicaTurn<'_>) -> Stop {
        let mut left = if self.transfer.end_job() { 0 } else { MAX_BYTES_PER_TURN };
        let mut stored = 0;
        while left > 0
            && !cx.engine.out.is_turn_over_after(stored)
            && let Some(Incoming { header, payload, .. }) = self.transfer.front().cloned()
        {
            let op = StreamOp::decode(&payload).ok();
            let size = op.as_ref().map_or(payload.len(), |op| weight(op, &payload)) + OVERHEAD;
            if let Some(op) = &op
                && let Some(stop) = self.prepare(op, &header, size, progress, cx)
            {
                return stop;
            }

            let stream = cx.entry.stream_mut();
            let (outcome, stop) = match op {
                _ if payload.is_empty() => (Ok(()), Some(Stop::Ended)),
                Some(StreamOp::Message(message)) => (stream.fill(&message, cx.now), None),
                Some(StreamOp::Gap { first, count }) => {
                    (stream.fill_gap(first, count, cx.now), None)
                }
                _ => (Err(StoreError::Other("bad catchup msg".to_owned())), Some(Stop::Garbled)),
            };
            self.transfer.acknowledge(&outcome, progress, cx);
            match (stop, outcome) {
                (Some(stop), _) => return stop,
                // The next request fetches the lost message again.
                (None, Err(StoreError::SequenceMismatch)) => return Stop::Ended,
                (None, Err(error)) => return Stop::Failed(error),
                (None, Ok(())) => {}
            }

            left = left.saturating_sub(size + header.len());
            stored += 1;
        }
        Stop::Paused
    }

    /// Starts the work that must precede the storing of `op`. Returns `None` if there is no such work.
    fn prepare(
        &mut self,
        op: &StreamOp,
        header: &[u8],
        size: usize,
        progress: &mut Progress,
        cx: &mut ReplicaTurn<'_>,
    ) -> Option<Stop> {
        if let StreamOp::Message(message) = op {
            if let Some(limits) = cx.entry.stream().limits_needed_for(message) {
                let enforced = cx.entry.enforce_limits(limits, &mut cx.engine);
                return Some(enforced.map_or_else(Stop::LimitsFailed, |()| Stop::Paused));
            }
            if awaits_blocks(message, cx) {
                return Some(Stop::Paused);
            }
        }

        if let Some(positions) = self.positions_to_save(op, header, cx.entry.stream_mut()) {
            cx.entry.end_applying(&mut cx.engine);
            if cx.entry.can_apply() && cx.entry.spawn_repair(positions, &mut cx.engine) {
                self.transfer.begin_job();
                self.has_positions = true;
                progress.job = Some(StoreJob::Other);
            }
            return Some(Stop::SavesPositions);
        }

        (matches!(op, StreamOp::Message(_)) && !cx.reserve_write(size)).then_some(Stop::Paused)
    }

    /// Returns the leader's source positions if `op`, which has this `header`, is the last message of
    /// the catch-up, and there are positions, epochs, ids or lost subjects to save. One job saves
    /// them all, because no catch-up would bring them again after that message and a crash.
    fn positions_to_save(
        &mut self,
        op: &StreamOp,
        header: &[u8],
        replica: &mut Stream,
    ) -> Option<Repairs> {
        self.has_records |=
            [REMOVED_IDS, LOST_SUBJECTS].iter().any(|name| headers::value(header, name).is_some());
        let end = match op {
            StreamOp::Message(committed) => committed.after,
            StreamOp::Gap { first, count } => first.saturating_add(*count).saturating_sub(1),
            _ => return None,
        };
        if end < self.last.get() || self.has_positions {
            return None;
        }

        adopt_records(header, replica);
        let has_new_epochs = replica.import_epochs(json_header(header, EPOCHS));
        let sent: Option<ExportedPositions> = json_header(header, SOURCE_POSITIONS);
        let has_sources =
            !replica.config().sources.is_empty() || sent.as_ref().is_some_and(|it| !it.is_empty());
        (has_sources || has_new_epochs || self.has_records)
            .then(|| Repairs { positions: Some(sent), ..Repairs::default() })
    }
}

impl StreamReplica {
    /// Starts fetching the messages after a replica's last message, up to `last`.
    pub(super) fn start_catch_up(&mut self, last: StreamSequence, cx: &mut ReplicaTurn<'_>) {
        let catch_up = CatchUp { last, reported: cx.time, ..CatchUp::default() };
        self.start_transfer(Phase::CatchingUp(catch_up.into()), false, cx);
        self.report_catch_up(cx);
    }

    fn report_catch_up(&self, cx: &mut ReplicaTurn<'_>) {
        let Some(CatchUp { last, .. }) = self.phase.catch_up() else { return };
        let (label, stored) = (self.label(), cx.entry.stream().last_sequence());
        let text = format!("Catchup for stream {label} is at sequence {stored} of {last}");
        cx.engine.out.log(Level::Info, &text);
    }

    /// Returns whether the catch-up blocks a consumer that is only on this server.
    fn is_catch_up_urgent(&self, facts: &ClusterFacts) -> bool {
        let assigned = facts.assignments.stream(&self.account, &self.name);
        let mut consumers = assigned.into_iter().flat_map(|stream| stream.consumers.values());
        consumers.any(|it| it.group.peers == [facts.own])
    }

    /// Asks the leader, or else the next peer in turn, for the messages that are still missing.
    pub(super) fn request_catch_up(&mut self, cx: &mut ReplicaTurn<'_>) {
        let is_urgent = self.is_catch_up_urgent(cx.facts);
        let is_served = self.is_served(cx);
        let may_ask = self.failure().is_none() && Transfer::may_open(cx);
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        catch_up.is_urgent = is_urgent;
        let Some(raft) = cx.group.raft().filter(|_| may_ask) else { return };

        let (own, first) = (cx.facts.own, cx.entry.stream().last_sequence().next());
        let mut request = SyncRequest::new(own, first, catch_up.last, raft.log_start().index);
        request.removed_ids = true;
        request.urgent = is_urgent;
        let (subject, source) = match (catch_up.next_source(cx.time), self.leader) {
            (Some(peer), _) if !is_served => {
                request.group = self.group.clone();
                (repair::subject(peer), peer)
            }
            (_, Some(leader)) if leader != own => (self.sync.clone(), leader),
            _ => return,
        };

        // If the request has no subscriber yet, repeat it at the next check. A Go leader subscribes
        // a moment after its election, and a 2.14 leader that moves a single replica leads for only
        // half a second at a time.
        let system = &cx.facts.settings.system_account;
        let is_seen = cx.engine.out.has_literal_interest(system, subject.as_bytes());
        catch_up.transfer.open(&subject, &request, is_seen.then_some(source), cx);
        if !is_seen {
            catch_up.transfer.repeat_soon(cx.time);
        }
    }

    /// Stores a bounded batch of the received messages, and ends the catch-up after its last message.
    pub(super) fn store_caught_up(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        if cx.work.write_back.holds_back(self.stream) {
            return;
        }
        cx.work.write_back.advance_soon();
        let stop = catch_up.store_messages(&mut self.progress, cx);
        let last = catch_up.last;
        let is_complete = cx.entry.stream().last_sequence() >= last;
        if !matches!(stop, Stop::SavesPositions) {
            cx.entry.end_applying(&mut cx.engine);
        }

        match stop {
            Stop::SavesPositions => {}
            Stop::LimitsFailed(error) => self.store_failed(&error, cx),
            Stop::Failed(error) => {
                self.close_request(cx);
                self.store_failed(&error, cx);
            }
            Stop::Paused | Stop::Ended | Stop::Garbled if is_complete => {
                self.sync_fetched(last, cx);
                let text = format!("Catchup for stream {} complete", self.label());
                cx.engine.out.log(Level::Info, &text);
                self.forget_missing_files(cx);
                self.end_transfer(cx);
            }
            Stop::Paused => {}
            Stop::Ended => self.close_request(cx),
            Stop::Garbled => {
                let text =
                    format!("Catchup for stream {} received an invalid message", self.label());
                cx.engine.out.log(Level::Warn, &text);
                self.close_request(cx);
            }
        }
    }

    /// Logs the progress of a long catch-up. Repeats the request if the catch-up has stalled or its
    /// urgency has changed.
    pub(super) fn check_catch_up(&mut self, cx: &mut ReplicaTurn<'_>) {
        let returns_to_leader = self.check_unserved(cx);
        let is_urgent = self.is_catch_up_urgent(cx.facts);
        let Some(catch_up) = self.phase.catch_up_mut() else { return };

        // Repeat the request if a different rate limit now applies. That is unnecessary with a Go
        // leader, which applies no rate limit.
        let changes_pace = (returns_to_leader || is_urgent != catch_up.is_urgent)
            && !catch_up.transfer.has_job()
            && self.leader.is_some_and(|leader| cx.facts.has_extensions(leader));
        let is_due = changes_pace || catch_up.transfer.has_stalled(cx);

        if catch_up.reported + REPORT_EVERY <= cx.time {
            catch_up.reported = cx.time;
            self.report_catch_up(cx);
        }
        if is_due {
            self.send_request(cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::pair::Pair;
    use jetstream_util::time::Time;

    fn numbers(count: usize) -> Vec<String> {
        (0..count).map(|number| number.to_string()).collect()
    }

    #[test]
    fn a_new_replica_fetches_the_messages_that_are_in_no_log_and_then_follows_the_log() {
        let mut pair = Pair::with_messages(1_000);
        pair.run_for(Time::from_secs(1));
        assert_eq!(pair.servers[1].logged("Catchup for stream 'A > S' complete"), 1);
        assert_eq!((pair.servers[1].payloads(), pair.requests), (numbers(1_000), 1));

        pair.servers[0].publish("1000", pair.now);
        pair.run_for(Time::from_secs(1));
        assert_eq!((pair.servers[1].payloads(), pair.requests), (numbers(1_001), 1));
    }

    #[test]
    fn a_message_that_is_lost_in_transit_is_requested_again() {
        for lost in [0, 5, 9] {
            let mut pair = Pair::with_messages(10);
            pair.lost_reply = Some(lost);
            pair.run_for(Time::from_secs(5));
            assert_eq!((pair.servers[1].payloads(), pair.requests), (numbers(10), 2), "{lost}");
        }
    }
}
