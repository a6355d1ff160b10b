//! The leader's side of a replicated stream: checks that take uncommitted proposals into account.
//!
//! A check reads the store. A message whose check depends on a proposal in flight waits in a queue
//! until that proposal is applied, and so do all later messages. Most messages depend on no
//! proposal. The Go server refuses a dependent message (10158, 10164). In this server, the
//! publisher gets the same reply as if no proposal had been in flight.

use super::dependencies::Dependencies;
use super::queue::{PublishQueue, QueuedMessage};
use super::window::ProposalSummary;
use super::{BatchPosition, Change, Leader, ReplicatedMessage, StoreRules, Verdict};
use crate::apply::{BatchMember, StorePosition};
use crate::check::Proposal;
use crate::message::{InboundMessage, PublishOutcome};
use crate::quota::StorageLimits;
use crate::{Stream, rules};
use bytes::Bytes;
use jetstream_api::config::DiscardPolicy;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_store::Access;
use jetstream_store::error::StoreError;
use jetstream_store::limits::{Limits, limit};
use jetstream_util::time::{Now, Timestamp};

/// The maximum number of queued messages that are admitted in one turn.
const MAX_DRAINED_PER_TURN: usize = 4_096;

impl Stream {
    /// Returns the size of the messages that [`Stream::take_proposals`] would return. Returns
    /// `None` if there are no proposals, or only removals that wait for the next message.
    pub fn proposed_bytes(&self) -> Option<u64> {
        self.replication.leader()?.due_bytes(self.flow.is_steady())
    }

    /// Whether the store still has acknowledged messages whose removal this leader has deferred.
    pub fn has_deferred_removals(&self) -> bool {
        self.replication.leader().is_some_and(Leader::has_deferred_removals)
    }

    /// The bytes of the messages that wait to be proposed.
    pub fn queued_bytes(&self) -> u64 {
        self.replication.leader().map_or(0, |leader| leader.queue().bytes())
    }

    /// Takes the changes to propose, in order. The driver must propose all these changes in one
    /// call, or end the leadership.
    pub fn take_proposals(&mut self) -> Vec<Change> {
        self.replication.leader_mut().map(Leader::take_proposals).unwrap_or_default()
    }

    /// The last sequence once all proposals in flight are applied.
    pub fn expected_last(&self) -> u64 {
        self.replication.expected_last(self.last_sequence)
    }

    /// Records that the driver has proposed a purge. Messages wait until
    /// [`Stream::purge_applied`].
    pub fn purge_proposed(&mut self) {
        if let Some(leader) = self.replication.leader_mut() {
            leader.purge_proposed();
        }
    }

    /// Records that the driver has proposed to delete a message. A publish that expects this
    /// message to be the last of its subject waits until the deletion is applied.
    pub fn removal_proposed(&mut self, sequence: StreamSequence) {
        if let Some(leader) = self.replication.leader_mut() {
            leader.removal_proposed(sequence);
        }
    }

    /// Handles or queues a message on the leader. A follower drops the message. A replica that has
    /// not replayed its log yet, or has transferred its leadership, refuses the message.
    pub(crate) fn admit(&mut self, queued: QueuedMessage, now: Now) -> PublishOutcome {
        let Some(leader) = self.replication.leader() else {
            // A publish can reach a replica that does not lead if it has waited in the shard's
            // backlog, or has waited while the stream was synced before its first RAFT log was
            // created.
            let has_handed_over = self.replication.has_handed_over();
            if queued.link.is_none() && (has_handed_over || !self.replica_status().is_consistent) {
                return self.refuse(&queued.message.reply, ErrorKind::ClusterNotAvail.into());
            }
            return PublishOutcome::OutOfSequence;
        };

        // A marker or a scheduled message must not be dropped, because the store requests it only
        // once.
        let may_refuse = queued.cause.is_none();
        if may_refuse && !leader.fits_into(&self.context.memory) {
            self.outbox.intervene(Intervention::WorkingMemory, queued.message.subject.clone());
            return self.drop_queued(&queued);
        }
        if leader.queue().is_empty() && !self.must_wait(&queued) {
            return self.take_in_queued(queued, now);
        }

        let limits = self.replication.queue_limits();
        let Some(leader) = self.replication.leader_mut() else {
            return PublishOutcome::OutOfSequence;
        };
        if may_refuse && !leader.queue().has_room(&queued, limits) {
            return self.drop_queued(&queued);
        }
        leader.change_queue(|queue| queue.push(queued));
        PublishOutcome::Staged
    }

    /// Drops a message for which the leader has no room. A publisher gets status 429. A mirror or
    /// source notices the gap, and asks its origin again.
    fn drop_queued(&mut self, queued: &QueuedMessage) -> PublishOutcome {
        if queued.link.is_none() {
            self.dropped(&queued.message.reply);
        }
        PublishOutcome::Handled
    }

    fn take_in_queued(&mut self, queued: QueuedMessage, now: Now) -> PublishOutcome {
        match (queued.link, queued.cause) {
            (Some(link), _) => {
                self.take_from_origin(link, queued.message, now);
                PublishOutcome::Handled
            }
            (None, Some(cause)) => self.publish_timed(queued.message, &cause, now),
            (None, None) => self.take_in(queued.message, now),
        }
    }

    /// Admits a bounded number of the queued messages that no longer need to wait.
    pub(crate) fn drain_queue(&mut self, now: Now) {
        let mut left = MAX_DRAINED_PER_TURN;
        if let Some(leader) = self.replication.leader_mut() {
            leader.start_turn();
        }

        while !self.has_rollup()
            && !self.lookup.has_suspended()
            && !self.atomic.is_committing()
            && let Some(queued) = self.replication.leader_mut().and_then(Leader::pop_queued)
        {
            let waits = self.must_wait(&queued) || self.check_must_load(&queued.message);
            let Some(leader) = self.replication.leader_mut() else { return };
            if waits || left == 0 {
                leader.put_back(queued, !waits);
                return;
            }

            left -= 1;
            leader.change_queue(PublishQueue::release_memory);
            self.take_in_queued(queued, now);
        }
    }

    /// Whether the window is full, or the outcome of a message's check depends on a proposal in
    /// flight. If the outcome depends on deferred removals, those removals become due.
    fn must_wait(&mut self, queued: &QueuedMessage) -> bool {
        let waits_for_rollup = queued.cause.is_some() && self.has_rollup();
        let limits = StorageLimits::new(
            &self.config,
            &self.context,
            &self.store,
            &self.outbox,
            &self.replication,
        );
        let Some(leader) = self.replication.leader_mut() else { return false };
        let mut dependencies =
            Dependencies::new(leader, &self.config, limits, self.transform.is_set());
        if dependencies.depends_on_deferred(queued) {
            self.end_flow();
            return true;
        }
        waits_for_rollup || dependencies.must_wait(queued, &mut self.atomic, &self.sourcing)
    }

    /// Whether the check of a message must wait for a block to be loaded. The blocks of the older
    /// messages that a new message displaces are loaded only when the new message is applied,
    /// unless the check needs the size of those messages.
    fn check_must_load(&mut self, message: &InboundMessage) -> bool {
        let access = self.access_of(&message.subject, &message.header, &message.payload);
        let Some(Access::Publish { bytes, last_of, .. }) = &access else { return false };
        let is_full = self.config.discard == DiscardPolicy::New
            && limit(self.config.max_bytes)
                .is_some_and(|max| self.store.fast_state().bytes + *bytes > max);
        (is_full || last_of.is_some()) && self.prefetch.must_wait(access, &mut self.store)
    }

    /// Stores a checked message, or proposes it if the stream is replicated. `subject` is the
    /// message's subject before the stream's transform.
    pub(crate) fn store_or_propose(
        &mut self,
        proposal: Proposal,
        subject: Bytes,
        place: StorePosition,
        member: BatchMember<'_>,
        now: Now,
    ) -> PublishOutcome {
        // The messages of batches are checked when they arrive.
        if matches!(member, BatchMember::No)
            && let Err(error) = self.storage_limits().check_disk_space()
        {
            return self.refuse(&proposal.reply, error);
        }
        if !self.is_replicated() {
            return self.apply_as(&proposal, place, member, now);
        }

        if let StorePosition::At { sequence, .. } = place
            && sequence.previous().get() != self.expected_last()
        {
            return PublishOutcome::OutOfSequence;
        }
        if let Err(error) = self.check_proposal(&proposal, &subject) {
            return self.refuse(&proposal.reply, error);
        }

        let (timestamp, from_mirror) = match place {
            StorePosition::At { timestamp, .. } => (timestamp, true),
            StorePosition::Next => (self.next_timestamp(now), false),
        };
        self.record_epochs();
        let (mut in_flight, committed) = self.prepare(proposal, subject, timestamp);
        if let BatchMember::Fast(fast) = member {
            in_flight.fast = Some(Box::new(fast.clone()));
        }
        let Some(leader) = self.replication.leader_mut() else {
            return PublishOutcome::OutOfSequence;
        };
        leader.propose(in_flight, Change::Message(ReplicatedMessage { from_mirror, ..committed }));
        self.record_flow(now);
        PublishOutcome::Staged
    }

    /// Proposes all checked messages of an atomic batch, each with its subject before the stream's
    /// transform.
    pub(crate) fn propose_batch(
        &mut self,
        id: &Bytes,
        messages: Vec<(Proposal, Bytes)>,
        now: Now,
    ) -> Result<(), ApiError> {
        messages.iter().try_for_each(|(proposal, subject)| check_lengths(proposal, subject))?;
        check_sequences_left(self.expected_last(), messages.len() as u64)?;
        // A purge may have been proposed between two steps of the batch's check. That purge could
        // skip the sequences of the batch's first messages.
        if self.replication.leader().is_some_and(Leader::has_purges) {
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }

        self.record_epochs();
        let count = messages.len() as u64;
        for (sequence, (proposal, subject)) in (1..).zip(messages) {
            let timestamp = self.next_timestamp(now);
            let (in_flight, committed) = self.prepare(proposal, subject, timestamp);
            let batch_position =
                BatchPosition { id: id.clone(), sequence, commits: sequence == count };
            if let Some(leader) = self.replication.leader_mut() {
                leader.propose(in_flight, Change::Batched(batch_position, committed));
            }
        }
        Ok(())
    }

    /// Returns the timestamp for the next message; see [`Leader::next_timestamp`].
    fn next_timestamp(&mut self, now: Now) -> Timestamp {
        let Some(leader) = self.replication.leader_mut() else { return now.wall };
        leader.next_timestamp(now.wall, self.context.label(&self.config), &mut self.outbox)
    }

    /// Sets how many of a leader's bytes in flight can count towards the account's limit.
    pub(super) fn update_max_growth(&mut self) {
        let max_growth = self.replication.leader().and_then(|_| self.storage_limits().max_growth());
        if let Some(leader) = self.replication.leader_mut() {
            leader.set_max_growth(max_growth);
        }
    }

    /// Builds the log entry of a checked message, and the record that tracks it while in flight.
    fn prepare(
        &mut self,
        proposal: Proposal,
        subject: Bytes,
        timestamp: Timestamp,
    ) -> (ProposalSummary, ReplicatedMessage) {
        let failed = self.replication.failed();
        let after = self.expected_last().saturating_add(failed);
        let is_unwanted =
            self.replica_status().knows_consumers && self.lacks_interest(&proposal.subject);
        let bytes = proposal.stored_size(self.config.storage);

        let Proposal { subject: stored_subject, reply, mut header, payload, .. } = proposal;
        if self.config.subject_delete_marker_ttl > 0
            && let Ok((_, raised)) =
                rules::time_to_live(&self.config, &PublishHeaders::parse(&header), &header)
        {
            header = raised;
        }

        self.update_max_growth();
        let rules = Some(StoreRules {
            limits: self.storage_limits().of_next_message(),
            allows_rollup: rules::allows_rollup(&self.config),
            subject: if stored_subject == subject { Bytes::new() } else { stored_subject.clone() },
        });

        let fields = PublishHeaders::parse(&header);
        let counts = self.config.allow_msg_counter;
        let in_flight = ProposalSummary {
            end: after.saturating_add(1),
            subject: stored_subject,
            id: given(fields.message_id).map(|id| header.slice_ref(id)).unwrap_or_default(),
            bytes,
            rolls_up: given(fields.rollup).is_some() || given(fields.schedule_next).is_some(),
            counter: counts.then(|| Box::new((header.clone(), payload.clone()))),
            fast: None,
        };

        let verdict = if is_unwanted { Verdict::NoInterest } else { Verdict::Store };
        let from_mirror = false;
        let committed = ReplicatedMessage {
            after,
            timestamp,
            subject,
            reply,
            header,
            payload,
            from_mirror,
            verdict,
            rules,
        };
        (in_flight, committed)
    }

    /// Runs the checks that an unreplicated stream runs while it stores a message. A leader must
    /// run them before it proposes the message.
    fn check_proposal(&mut self, proposal: &Proposal, subject: &[u8]) -> Result<(), ApiError> {
        check_lengths(proposal, subject)?;
        check_sequences_left(self.expected_last(), 1)?;
        if self.lost().is_some() {
            // The store has lost messages, so the checks may be wrong. Another replica takes over
            // as leader.
            return Err(ErrorKind::ClusterNotAvail.into());
        }

        let storage = self.config.storage;
        let (own, of_others) = self.replication.leader().map_or((0, 0), Leader::bytes_in_flight);
        let limits = self.storage_limits();
        let in_flight = own + of_others;
        if !limits.server_admits(proposal, in_flight) {
            self.outbox.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return Err(ErrorKind::InsufficientResources.into());
        }
        limits.check_account(proposal, own, of_others)?;
        let fields = PublishHeaders::parse(&proposal.header);
        rules::ttl(&fields)?;

        if self.config.discard != DiscardPolicy::New {
            return Ok(());
        }
        // Storing may raise the TTL, which changes the header's length.
        let (_, header) = rules::time_to_live(&self.config, &fields, &proposal.header)?;
        self.checker().check_discard_new(proposal, &header)
    }

    /// Proposes that a mirror skips all sequences up to `last`.
    pub(crate) fn propose_gap(&mut self, last: StreamSequence) {
        let expected = self.expected_last();
        let failed = self.replication.failed();
        let count = last.get().saturating_sub(expected);
        if count == 0 {
            return;
        }
        self.record_epochs();
        if let Some(leader) = self.replication.leader_mut() {
            let gap = ProposalSummary {
                end: last.get().saturating_add(failed),
                ..ProposalSummary::default()
            };
            leader.propose(gap, Change::Gap { first: expected + 1, count });
        }
    }

    /// Proposes the limits of the configuration, unless the log already has them. Returns whether
    /// the limits were proposed.
    pub fn propose_limits(&mut self) -> bool {
        let limits = Limits::of(&self.config);
        let Some(leader) = self.replication.take_limits_change(limits) else { return false };

        // Replicas remove all messages below `first`, so `first` must not pass a message that this
        // replica has only lost.
        let first = self.store.fast_state().first_seq;
        let first = self.store.lost().map_or(first, |(lost, _)| lost.min(first));
        leader.propose_limits(limits, first);
        true
    }

    /// Records that a [`Change::Limits`] is applied.
    pub fn limits_applied(&mut self) {
        if let Some(leader) = self.replication.leader_mut() {
            leader.limits_applied();
        }
    }

    /// Whether a [`Change::Limits`] of this leader is not applied yet.
    pub fn has_limits_in_flight(&self) -> bool {
        self.replication.leader().is_some_and(Leader::has_limits_in_flight)
    }
}

/// Checks that `messages` sequences remain after `last`. No replica could apply a message whose
/// sequence does not fit into a record.
fn check_sequences_left(last: u64, messages: u64) -> Result<(), ApiError> {
    if last.saturating_add(messages) > MAX_SEQUENCE {
        return Err(ErrorKind::StreamStoreFailed.with(StoreError::SequencesExhausted));
    }
    Ok(())
}

/// Checks that a message fits into a log entry, which has 16 bits for the length of each subject
/// and of the header.
fn check_lengths(proposal: &Proposal, subject: &[u8]) -> Result<(), ApiError> {
    if subject.len().max(proposal.subject.len()).max(proposal.reply.len()) > usize::from(u16::MAX) {
        return Err(ErrorKind::StreamStoreFailed.with(StoreError::MessageTooLarge));
    }
    if proposal.header.len() > usize::from(u16::MAX) {
        return Err(ErrorKind::StreamHeaderExceedsMaximum.into());
    }
    Ok(())
}
