//! The leader's side of a replicated stream: checks that take uncommitted proposals into account.
//!
//! A check reads the store. A message whose check depends on a proposal in flight waits in a queue
//! until that proposal is applied, and so do the messages behind it. Most messages depend on none.
//! The Go server refuses such messages (10158, 10164); here the publisher gets the reply that it
//! would get with nothing in flight.

use super::{BatchPosition, Change, ReplicatedMessage, StoreRules, Verdict};
use crate::apply::{BatchMember, StorePosition};
use crate::batch::FastReply;
use crate::check::{Proposal, unreadable};
use crate::message::{Inbound, Published, SubscriptionId};
use crate::{Stream, rules};
use bytes::Bytes;
use jetstream_api::config::DiscardPolicy;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::{PublishHeaders, expected_sequence, given};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::StreamSequence;
use jetstream_api::working_memory::Use;
use jetstream_store::age::ExpiredRange;
use jetstream_store::epochs::EpochRecord;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::limits::{Admission, Limits, StreamUsage, limit};
use jetstream_store::{Access, Cause};
use jetstream_util::meter::Charge;
use jetstream_util::time::Timestamp;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;
use sublist::subject::subject_has_wildcard;

/// The maximum number of proposals in flight; further messages wait. The window is large enough to
/// keep the pipeline full, and small enough for a route's buffer.
const WINDOW_MESSAGES: usize = 32_768;
const WINDOW_BYTES: u64 = 16 << 20;
/// The maximum number of queued messages that are admitted in one turn.
const MAX_DRAINED_PER_TURN: usize = 4_096;
/// The memory overhead of a waiting message, in bytes.
const OVERHEAD: u64 = 200;
/// An estimate of the most bytes that a transform, a source or a counter adds to a message.
const MAX_ADDED_BYTES: u64 = 1_024;
/// Removals in flight at which a review of the stream's retention pauses.
const MAX_REMOVALS: usize = 4_096;
/// The number of deferred removals that are proposed without waiting for the next message.
const MAX_DEFERRED: usize = 64;
/// The smallest difference between two servers' clocks that is logged.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The limits of a stream leader's queue. Publishers of further messages get status 429.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLimits {
    /// The maximum number of queued messages.
    pub messages: u64,
    /// The maximum size of the queued messages, in bytes.
    pub bytes: u64,
}

impl Default for QueueLimits {
    fn default() -> QueueLimits {
        QueueLimits { messages: u64::MAX, bytes: 128 << 20 }
    }
}

/// A message for the leader; with a subscription if it comes from the origin of a mirror or source.
#[derive(Debug)]
pub(crate) struct Queued {
    pub message: Inbound,
    pub link: Option<SubscriptionId>,
    /// Set for a marker or a scheduled message.
    pub cause: Option<Box<Cause>>,
}

impl Queued {
    fn size(&self) -> u64 {
        let Inbound { subject, reply, header, payload, .. } = &self.message;
        (subject.len() + reply.len() + header.len() + payload.len()) as u64 + OVERHEAD
    }

    fn max_stored_size(&self) -> u64 {
        self.size() + MAX_ADDED_BYTES
    }
}

/// The state that only the leader keeps.
#[derive(Debug, Default)]
pub(super) struct Leader {
    /// Changes that the driver has not taken yet.
    proposals: Vec<Change>,
    proposed_bytes: u64,
    in_flight: VecDeque<InFlight>,
    bytes_in_flight: u64,
    /// Shows `bytes_in_flight` to the account's other leaders on this server, which share its limit.
    charge: Charge,
    /// The limit of `charge`: see [`Stream::max_growth`].
    max_growth: Option<u64>,
    /// The messages in flight and in the queue, in the account's working memory.
    memory: Charge,
    /// The subjects of the first `indexed` proposals in flight. Few checks need this index, so the
    /// other proposals are added on demand.
    subjects: HashMap<Bytes, SubjectInFlight, ahash::RandomState>,
    indexed: usize,
    ids: HashSet<Bytes, ahash::RandomState>,
    /// Messages in flight that replace others.
    rollups: usize,
    /// Purges in flight. All messages wait for them: a purge can move the last sequence.
    purges: usize,
    removals: BTreeSet<StreamSequence>,
    /// How many of `proposals` are removals that may wait for the next message.
    deferred: usize,
    /// The removal that was deferred last, until it is applied.
    last_deferred: Option<StreamSequence>,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    /// The first queued message waits only for the next turn.
    is_unblocked: bool,
    /// The latest time stamp in the stream or in flight.
    latest: Timestamp,
    has_warned_of_clock: bool,
    /// The limits that were proposed last, or were in force at the election.
    limits: Limits,
    /// Changes of limits in flight.
    limit_changes: usize,
}

#[derive(Debug, Default)]
struct InFlight {
    /// The `after` of the proposal that follows.
    end: u64,
    subject: Bytes,
    id: Bytes,
    bytes: u64,
    rolls_up: bool,
    /// Header and payload, if the message is the value of a counter.
    counter: Option<Box<(Bytes, Bytes)>>,
    fast: Option<Box<FastReply>>,
}

#[derive(Debug, Default)]
struct SubjectInFlight {
    messages: usize,
    counter: Option<Box<(Bytes, Bytes)>>,
}

impl Leader {
    pub(super) fn new(latest: Timestamp, limits: Limits, charge: Charge, memory: Charge) -> Leader {
        Leader { latest, limits, charge, memory, ..Leader::default() }
    }

    fn update_charges(&mut self) {
        self.charge.set_rounded(self.bytes_in_flight.min(self.max_growth.unwrap_or(u64::MAX)));
        let records = self.in_flight.len() as u64 * OVERHEAD;
        self.memory.set_rounded(self.bytes_in_flight + records + self.queued_bytes);
    }

    /// Forgets the proposals that are applied, which are those before `next`.
    pub(super) fn applied_before(&mut self, next: u64) {
        while self.in_flight.front().is_some_and(|first| first.end <= next)
            && let Some(applied) = self.in_flight.pop_front()
        {
            self.bytes_in_flight = self.bytes_in_flight.saturating_sub(applied.bytes);
            self.update_charges();
            self.rollups -= usize::from(applied.rolls_up);
            if !applied.id.is_empty() {
                self.ids.remove(&applied.id);
            }

            if self.indexed == 0 {
                continue;
            }
            self.indexed -= 1;
            if let Some(subject) = self.subjects.get_mut(&applied.subject) {
                subject.messages -= 1;
                if subject.messages == 0 {
                    self.subjects.remove(&applied.subject);
                }
            }
        }
    }

    /// The fast batch of the oldest proposal in flight.
    pub(super) fn take_fast(&mut self) -> Option<FastReply> {
        self.in_flight.front_mut()?.fast.take().map(|fast| *fast)
    }

    pub(super) fn removal_applied(&mut self, sequence: StreamSequence) {
        self.removals.remove(&sequence);
        if self.last_deferred == Some(sequence) {
            self.last_deferred = None;
        }
    }

    /// Whether the removal of the message that `header` expects on its subject is in flight.
    fn removes_expected(&self, header: &[u8]) -> bool {
        if self.removals.is_empty() || header.is_empty() {
            return false;
        }
        expected_sequence(PublishHeaders::parse(header).expected_last_subject_sequence)
            .is_some_and(|expected| self.removals.contains(&StreamSequence::new(expected)))
    }

    pub(super) fn purge_applied(&mut self) {
        self.purges = self.purges.saturating_sub(1);
    }

    /// Checks that the sums and indexes agree with the proposals in flight and the queue.
    fn check_invariants(&self) {
        let in_flight = || self.in_flight.iter();
        assert!(in_flight().map(|one| one.end).is_sorted(), "order of proposals");
        assert_eq!(self.bytes_in_flight, in_flight().map(|one| one.bytes).sum::<u64>());
        assert_eq!(self.rollups, in_flight().filter(|one| one.rolls_up).count());
        assert_eq!(self.queued_bytes, self.queue.iter().map(Queued::size).sum::<u64>());
        let indexed: usize = self.subjects.values().map(|subject| subject.messages).sum();
        assert!(indexed == self.indexed && indexed <= self.in_flight.len(), "indexed subjects");
        assert!(self.deferred <= self.proposals.len(), "deferred removals");
        let is_in_flight = |id| in_flight().any(|one| one.id == id);
        assert!(self.ids.iter().all(is_in_flight), "an id stays after its proposal");
    }

    /// Indexes the proposals that are not indexed yet, and returns what is in flight on `subject`.
    fn subject(&mut self, subject: &[u8]) -> Option<&SubjectInFlight> {
        for proposal in self.in_flight.range_mut(self.indexed..) {
            let entry = self.subjects.entry(proposal.subject.clone()).or_default();
            entry.messages += 1;
            entry.counter = proposal.counter.take();
        }
        self.indexed = self.in_flight.len();
        self.subjects.get(subject)
    }

    fn push(&mut self, proposal: InFlight, change: Change) {
        self.bytes_in_flight += proposal.bytes;
        self.proposed_bytes += proposal.bytes;
        self.rollups += usize::from(proposal.rolls_up);
        if !proposal.id.is_empty() {
            self.ids.insert(proposal.id.clone());
        }
        self.in_flight.push_back(proposal);
        self.update_charges();
        self.proposals.push(change);
    }
}

impl Stream {
    fn leader(&self) -> Option<&Leader> {
        self.replica.as_ref()?.leader.as_deref()
    }

    /// Checks a leader's invariants while it holds little: this runs after every entry of a shard.
    pub(crate) fn check_leader_invariants(&self) {
        let is_small = |leader: &&Leader| leader.in_flight.len() + leader.queue.len() <= 64;
        if let Some(leader) = self.leader().filter(is_small) {
            leader.check_invariants();
        }
    }

    pub(super) fn leader_mut(&mut self) -> Option<&mut Leader> {
        self.replica.as_mut()?.leader.as_deref_mut()
    }

    /// Returns the size of the messages that [`Stream::take_proposals`] would return. Returns
    /// `None` if there are no proposals, or only removals that wait for the next message.
    pub fn proposed_bytes(&self) -> Option<u64> {
        let leader = self.leader().filter(|leader| !leader.proposals.is_empty())?;
        let can_wait = leader.deferred == leader.proposals.len()
            && leader.deferred < MAX_DEFERRED
            && self.flow.is_steady();
        (!can_wait).then_some(leader.proposed_bytes)
    }

    /// Whether the store still has acknowledged messages whose removal this leader has deferred.
    pub fn has_deferred_removals(&self) -> bool {
        self.leader().is_some_and(|leader| leader.last_deferred.is_some())
    }

    /// The bytes of the messages that wait to be proposed.
    pub fn queued_bytes(&self) -> u64 {
        self.leader().map_or(0, |leader| leader.queued_bytes)
    }

    /// The changes to propose, in order. The driver must propose all of them in one call, or end
    /// the leadership.
    pub fn take_proposals(&mut self) -> Vec<Change> {
        let Some(leader) = self.leader_mut() else { return Vec::new() };
        leader.proposed_bytes = 0;
        leader.deferred = 0;
        std::mem::take(&mut leader.proposals)
    }

    /// The last sequence once all proposals in flight are applied.
    pub fn expected_last(&self) -> u64 {
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
        let last = self.leader().and_then(|leader| leader.in_flight.back());
        last.map_or(self.last_sequence.get(), |last| last.end.saturating_sub(failed))
    }

    /// The driver has proposed a purge. Messages wait until [`Stream::purge_applied`].
    pub fn purge_proposed(&mut self) {
        if let Some(leader) = self.leader_mut() {
            leader.purges += 1;
        }
    }

    /// The driver has proposed to delete a message. Publishes that expect it wait for that.
    pub fn removal_proposed(&mut self, sequence: StreamSequence) {
        if let Some(leader) = self.leader_mut() {
            leader.removals.insert(sequence);
        }
    }

    /// Handles or queues a message on the leader. A follower drops the message. A replica that has
    /// not replayed its log yet, or has transferred its leadership, refuses the message.
    pub(crate) fn admit(&mut self, queued: Queued, now: Timestamp) -> Published {
        let Some(leader) = self.leader() else {
            // The message has waited in the shard's backlog, or while the stream was synced for its
            // first log.
            let has_handed_over = self.replica.as_ref().is_some_and(|it| it.has_handed_over);
            if queued.link.is_none() && (has_handed_over || !self.replica_status().is_consistent) {
                return self.refuse(&queued.message.reply, ErrorKind::ClusterNotAvail.into());
            }
            return Published::OutOfSequence;
        };

        // The store asks only once for a marker or a scheduled message.
        let may_refuse = queued.cause.is_none();
        if may_refuse && !self.context.memory.admits(Use::Proposals, &leader.memory) {
            self.intervene(Intervention::WorkingMemory, queued.message.subject.clone());
            return self.drop_queued(&queued);
        }
        if leader.queue.is_empty() && !self.must_wait(&queued) {
            return self.take_in_queued(queued, now);
        }

        let limits = self.replica.as_ref().map(|replica| replica.limits).unwrap_or_default();
        let Some(leader) = self.leader_mut() else { return Published::OutOfSequence };
        let is_full = leader.queue.len() as u64 >= limits.messages
            || leader.queued_bytes.saturating_add(queued.size()) > limits.bytes;
        if is_full && may_refuse {
            return self.drop_queued(&queued);
        }

        leader.queued_bytes += queued.size();
        leader.queue.push_back(queued);
        leader.update_charges();
        Published::Staged
    }

    /// Drops a message for which the leader has no room. A publisher gets status 429. A mirror or
    /// source notices the gap, and asks its origin again.
    fn drop_queued(&mut self, queued: &Queued) -> Published {
        if queued.link.is_none() {
            self.dropped(&queued.message.reply);
        }
        Published::Handled
    }

    fn take_in_queued(&mut self, queued: Queued, now: Timestamp) -> Published {
        match (queued.link, queued.cause) {
            (Some(link), _) => {
                self.take_from_origin(link, queued.message, now);
                Published::Handled
            }
            (None, Some(cause)) => self.publish_timed(queued.message, &cause, now),
            (None, None) => self.take_in(queued.message, now),
        }
    }

    /// Admits a bounded number of the queued messages that no longer need to wait.
    pub(crate) fn drain_queue(&mut self, now: Timestamp) {
        let mut left = MAX_DRAINED_PER_TURN;
        if let Some(leader) = self.leader_mut() {
            leader.is_unblocked = false;
        }

        while !self.has_rollup()
            && !self.has_suspended()
            && !self.atomic.is_committing()
            && let Some(queued) = self.leader_mut().and_then(|leader| leader.queue.pop_front())
        {
            let waits = self.must_wait(&queued) || self.check_must_load(&queued.message);
            let Some(leader) = self.leader_mut() else { return };
            if waits || left == 0 {
                leader.is_unblocked = !waits;
                leader.queue.push_front(queued);
                return;
            }

            left -= 1;
            leader.queued_bytes -= queued.size();
            leader.update_charges();
            if leader.queue.is_empty() {
                // Release the memory, so that a burst does not hold it permanently.
                leader.queue.shrink_to(64);
            }
            self.take_in_queued(queued, now);
        }
    }

    /// Whether [`Stream::drain_queue`] has left messages for the next turn.
    pub(crate) fn has_unblocked_queue(&self) -> bool {
        self.leader().is_some_and(|leader| leader.is_unblocked) && !self.has_rollup()
    }

    /// Whether the check of a message must wait for a block to be loaded. The messages that it
    /// displaces are loaded only when it is applied, unless the check needs their size.
    fn check_must_load(&mut self, message: &Inbound) -> bool {
        let access = self.access_of(&message.subject, &message.header, &message.payload);
        let Some(Access::Publish { bytes, last_of, .. }) = &access else { return false };
        let is_full = self.config.discard == DiscardPolicy::New
            && limit(self.config.max_bytes)
                .is_some_and(|max| self.store.fast_state().bytes + *bytes > max);
        (is_full || last_of.is_some()) && self.must_load(access)
    }

    /// Tells the publishers of queued messages that this server does not lead any more. Those
    /// messages were never proposed, so publishing them again is safe.
    pub(super) fn refuse_queued(&mut self, leader: Leader) {
        for queued in leader.queue.into_iter().filter(|queued| queued.link.is_none()) {
            self.refuse(&queued.message.reply, ErrorKind::ClusterNotAvail.into());
        }
    }

    /// Whether the window is full, or the outcome of a message's check depends on a proposal in
    /// flight. If it depends on deferred removals, this makes them due.
    fn must_wait(&mut self, queued: &Queued) -> bool {
        if self.depends_on_deferred(queued) {
            self.end_flow();
            return true;
        }
        if let Some(cause) = &queued.cause
            && (self.has_rollup() || self.is_in_flight(&cause.subject))
        {
            return true;
        }

        let Some(leader) = self.leader() else { return false };
        if leader.purges > 0 || leader.removes_expected(&queued.message.header) {
            return true;
        }
        if leader.in_flight.is_empty() {
            return false;
        }
        if leader.in_flight.len() >= WINDOW_MESSAGES || leader.bytes_in_flight >= WINDOW_BYTES {
            return true;
        }

        let message = &queued.message;
        if queued.link.is_some_and(|link| !self.sourcing.is_delivery(link, message)) {
            // A reply to flow control acknowledges all earlier deliveries to the origin.
            return true;
        }

        let fields = PublishHeaders::parse(&message.header);
        if queued.link.is_none()
            && let Some(id) = given(fields.batch_commit).and(given(fields.batch_id))
        {
            return self.batch_must_wait(id, queued);
        }

        let may_change_subject = self.transform.is_some() || queued.link.is_some();
        (self.config.discard == DiscardPolicy::New
            && self.is_nearly_full(leader, 1, queued.max_stored_size()))
            || self.depends_on_in_flight(&message.subject, &fields, may_change_subject)
    }

    /// Whether a message's check reads a subject or an id that a message in flight may change.
    fn depends_on_in_flight(
        &mut self,
        subject: &[u8],
        fields: &PublishHeaders<'_>,
        may_change_subject: bool,
    ) -> bool {
        if self.config.discard == DiscardPolicy::New
            && self.config.discard_new_per_subject
            && (may_change_subject || self.is_in_flight(subject))
        {
            return true;
        }

        if given(fields.expected_last_subject_sequence).is_some() {
            let subject = given(fields.expected_subject).unwrap_or(subject);
            let has_rollups = self.leader().is_some_and(|leader| leader.rollups > 0);
            if may_change_subject || has_rollups || self.is_in_flight(subject) {
                return true;
            }
        }

        let is_repeated = |id: &[u8]| self.leader().is_some_and(|leader| leader.ids.contains(id));
        given(fields.message_id).is_some_and(is_repeated)
            || given(fields.expected_last_message_id).is_some()
            || given(fields.scheduler).is_some()
    }

    /// Whether the check of an atomic batch depends on the messages in flight. All messages of the
    /// batch are checked when its `commit` is admitted.
    fn batch_must_wait(&mut self, id: &[u8], commit: &Queued) -> bool {
        let Some(leader) = self.leader() else { return false };
        let (staged, staged_bytes) = self.atomic.size_of(id);
        let bytes = staged_bytes + staged * (OVERHEAD + MAX_ADDED_BYTES) + commit.max_stored_size();
        let is_nearly_full = self.is_nearly_full(leader, staged + 1, bytes);
        if (is_nearly_full && self.config.discard == DiscardPolicy::New)
            || self.check_quota(bytes, leader.bytes_in_flight, leader.charge.others()).is_err()
        {
            return true;
        }

        // A message in flight may displace or roll up the messages of other subjects.
        let may_remove_others = is_nearly_full || leader.rollups > 0;
        let reads_every_subject =
            self.config.allow_msg_counter || self.config.discard_new_per_subject;
        if may_remove_others && reads_every_subject {
            return true;
        }

        let member_must_wait = |stream: &mut Stream, subject: &[u8], header: &[u8]| {
            let fields = PublishHeaders::parse(header);
            given(fields.expected_last_sequence).is_some()
                || (may_remove_others && given(fields.expected_last_subject_sequence).is_some())
                || stream.leader().is_some_and(|leader| leader.removes_expected(header))
                || stream.depends_on_in_flight(subject, &fields, stream.transform.is_some())
        };
        member_must_wait(self, &commit.message.subject, &commit.message.header)
            || self.any_staged(id, member_must_wait)
    }

    /// Whether a message might be refused because of the messages whose removal was deferred.
    fn depends_on_deferred(&self, queued: &Queued) -> bool {
        let Some(leader) = self.leader().filter(|it| it.last_deferred.is_some()) else {
            return false;
        };

        let config = &self.config;
        let may_be_discarded = config.discard == DiscardPolicy::New
            && (config.discard_new_per_subject
                || self.is_nearly_full(leader, 1, queued.max_stored_size()));

        let (own, of_others) = (leader.bytes_in_flight, leader.charge.others());
        let lacks_room = self.context.resources.server_exhausted(config.storage)
            || self.check_quota(queued.size(), own, of_others).is_err();

        let fields = PublishHeaders::parse(&queued.message.header);
        may_be_discarded
            || lacks_room
            || given(fields.expected_last_subject_sequence).is_some()
            || given(fields.batch_commit).is_some()
    }

    fn is_in_flight(&mut self, subject: &[u8]) -> bool {
        let leader = self.leader_mut().filter(|leader| !leader.in_flight.is_empty());
        leader.is_some_and(|it| subject_has_wildcard(subject) || it.subject(subject).is_some())
    }

    /// Whether the proposals in flight and so many further messages and bytes may exceed the
    /// stream's limits.
    fn is_nearly_full(&self, leader: &Leader, messages: u64, bytes: u64) -> bool {
        let state = self.store.fast_state();
        let messages = state.messages + leader.in_flight.len() as u64 + messages;
        let bytes = state.bytes + leader.bytes_in_flight + bytes;
        limit(self.config.max_msgs).is_some_and(|max| messages > max)
            || limit(self.config.max_bytes).is_some_and(|max| bytes > max)
    }

    /// Header and payload of the latest value of a counter that is in flight.
    pub(crate) fn counter_in_flight(&mut self, subject: &[u8]) -> Option<(Bytes, Bytes)> {
        self.leader_mut()?.subject(subject)?.counter.as_deref().cloned()
    }

    /// Stores a checked message, or proposes it if the stream is replicated. `subject` is the one
    /// before the stream's transform.
    pub(crate) fn store_or_propose(
        &mut self,
        proposal: Proposal,
        subject: Bytes,
        place: StorePosition,
        member: BatchMember<'_>,
        now: Timestamp,
    ) -> Published {
        // The messages of batches are checked when they arrive.
        if matches!(member, BatchMember::No)
            && let Err(error) = self.check_disk_space()
        {
            return self.refuse(&proposal.reply, error);
        }
        if self.replica.is_none() {
            return self.apply_as(&proposal, place, member, now);
        }

        if let StorePosition::At { sequence, .. } = place
            && sequence.previous().get() != self.expected_last()
        {
            return Published::OutOfSequence;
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
        let Some(leader) = self.leader_mut() else { return Published::OutOfSequence };
        leader.push(in_flight, Change::Message(ReplicatedMessage { from_mirror, ..committed }));
        self.record_flow(now);
        Published::Staged
    }

    /// Proposes all checked messages of an atomic batch, each with its subject before the stream's
    /// transform.
    pub(crate) fn propose_batch(
        &mut self,
        id: &Bytes,
        messages: Vec<(Proposal, Bytes)>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        messages.iter().try_for_each(|(proposal, subject)| check_lengths(proposal, subject))?;
        self.check_sequences_left(messages.len() as u64)?;
        // A purge was proposed between two parts of the check. It may use up the sequences of the
        // first messages.
        if self.leader().is_some_and(|leader| leader.purges > 0) {
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }

        self.record_epochs();
        let timestamp = self.next_timestamp(now);
        let count = messages.len() as u64;
        for (sequence, (proposal, subject)) in (1..).zip(messages) {
            let (in_flight, committed) = self.prepare(proposal, subject, timestamp);
            let batch_position =
                BatchPosition { id: id.clone(), sequence, commits: sequence == count };
            if let Some(leader) = self.leader_mut() {
                leader.push(in_flight, Change::Batched(batch_position, committed));
            }
        }
        Ok(())
    }

    /// Returns the earliest timestamp that this leader gives a new message. A mirror assigns no
    /// timestamps.
    pub(crate) fn timestamp_floor(&self) -> Option<Timestamp> {
        if self.config.mirror.is_some() {
            return None;
        }
        self.leader().map(|leader| leader.latest)
    }

    /// Returns the timestamp for the next message. It is never earlier than the previous timestamp,
    /// whichever server assigned that and however far ahead it is. This server's clock may be the
    /// wrong one, and then the next leader would expire the message too early.
    fn next_timestamp(&mut self, now: Timestamp) -> Timestamp {
        let Some(leader) = self.leader_mut() else { return now };
        let ahead = leader.latest.saturating_since(now);
        leader.latest = leader.latest.max(now);
        let timestamp = leader.latest;
        if ahead >= CLOCK_TOLERANCE && !leader.has_warned_of_clock {
            leader.has_warned_of_clock = true;
            self.warn(format!(
                "JetStream stream '{} > {}' has a message {} ms ahead of this server's clock: \
                 the clocks of the servers differ",
                self.context.account,
                self.config.name,
                ahead.as_millis()
            ));
        }
        timestamp
    }

    /// The limits with which the next message is stored.
    pub(crate) fn limits_of_next_message(&self) -> Limits {
        let configured = Limits::of(&self.config);
        // On a new leader, either set of limits may be out of date, and a removal cannot be undone.
        self.leader().map_or(configured, |leader| leader.limits.loosest(configured))
    }

    /// Sets how much of a leader's proposals can count towards the account's limit.
    pub(super) fn update_max_growth(&mut self) {
        let max_growth = self.leader().and_then(|_| self.max_growth());
        if let Some(leader) = self.leader_mut() {
            leader.max_growth = max_growth;
        }
    }

    /// Builds the log entry of a checked message, and the record that tracks it while in flight.
    fn prepare(
        &mut self,
        proposal: Proposal,
        subject: Bytes,
        timestamp: Timestamp,
    ) -> (InFlight, ReplicatedMessage) {
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
        let after = self.expected_last().saturating_add(failed);
        let is_unwanted =
            self.replica_status().knows_consumers && self.lacks_interest(&proposal.subject);
        let bytes = self.stored_size(&proposal);

        let Proposal { subject: stored_subject, reply, mut header, payload, .. } = proposal;
        if self.config.subject_delete_marker_ttl > 0
            && let Ok((_, raised)) = self.time_to_live(&PublishHeaders::parse(&header), &header)
        {
            header = raised;
        }

        self.update_max_growth();
        let rules = Some(StoreRules {
            limits: self.limits_of_next_message(),
            allows_rollup: self.allows_rollup(),
            subject: if stored_subject == subject { Bytes::new() } else { stored_subject.clone() },
        });

        let fields = PublishHeaders::parse(&header);
        let counts = self.config.allow_msg_counter;
        let in_flight = InFlight {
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

    /// No replica could apply a message whose sequence does not fit into a record.
    fn check_sequences_left(&self, messages: u64) -> Result<(), ApiError> {
        if self.expected_last().saturating_add(messages) > MAX_SEQUENCE {
            return Err(ErrorKind::StreamStoreFailed.with(StoreError::SequencesExhausted));
        }
        Ok(())
    }

    /// The checks that an unreplicated stream makes while it stores a message.
    fn check_proposal(&mut self, proposal: &Proposal, subject: &[u8]) -> Result<(), ApiError> {
        check_lengths(proposal, subject)?;
        self.check_sequences_left(1)?;
        if self.lost().is_some() {
            // The checks may have missed a message. Another replica takes over.
            return Err(ErrorKind::ClusterNotAvail.into());
        }

        let storage = self.config.storage;
        let (own, of_others) =
            self.leader().map_or((0, 0), |leader| (leader.bytes_in_flight, leader.charge.others()));
        let in_flight = own + of_others;
        if self.context.resources.server_exhausted(storage)
            && !self.is_within_allowance(proposal, in_flight)
        {
            self.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return Err(ErrorKind::InsufficientResources.into());
        }
        let size = self.stored_size(proposal);
        if let Err(error) = self.check_quota(size, own, of_others)
            && !self.is_within_allowance(proposal, in_flight)
        {
            return Err(error);
        }
        let fields = PublishHeaders::parse(&proposal.header);
        rules::ttl(&fields)?;

        if self.config.discard != DiscardPolicy::New {
            return Ok(());
        }
        // Storing may raise the TTL, which changes the header's length.
        let (_, header) = self.time_to_live(&fields, &proposal.header)?;
        let checked = self.check_discard_new(proposal, &header);
        checked.map_err(|error| unreadable(error, self.store.lost()))
    }

    /// Makes the store's check for a stream that discards new messages, which replicas skip.
    fn check_discard_new(&mut self, proposal: &Proposal, header: &[u8]) -> StoreResult<()> {
        let storage = self.config.storage;
        let subject: &[u8] = &proposal.subject;
        let stored_size = |header: &[u8], payload: &[u8]| {
            rules::stored_size(storage, subject.len(), header.len(), payload.len())
        };

        let of_subject = if self.config.max_msgs_per_subject > 0 {
            let totals = self.store.with(|store| store.subjects_totals(subject))?;
            totals.iter().find(|(other, _)| **other == *subject).map_or(0, |(_, count)| *count)
        } else {
            0
        };
        let state = self.store.fast_state();
        let held = StreamUsage { messages: state.messages, bytes: state.bytes, of_subject };

        let size = stored_size(header, &proposal.payload);
        Admission::check(&self.config, held, header, size)?.confirm(|| {
            let filter = SubjectFilter::Literal(subject.into());
            let oldest =
                self.store.with(|store| store.load_next(&filter, state.first_seq))?.found();
            Ok(oldest.map_or(0, |oldest| stored_size(oldest.header(), oldest.payload())))
        })?;
        Ok(())
    }

    /// Proposes epochs. The caller then proposes a message or a gap.
    pub(crate) fn propose_epochs(&mut self, changes: EpochRecord) {
        if let Some(leader) = self.leader_mut() {
            leader.proposals.push(Change::Epochs(Box::new(changes)));
        }
    }

    /// Proposes that a mirror uses up all sequences up to `last`.
    pub(crate) fn propose_gap(&mut self, last: StreamSequence) {
        let expected = self.expected_last();
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
        let count = last.get().saturating_sub(expected);
        if count == 0 {
            return;
        }
        self.record_epochs();
        if let Some(leader) = self.leader_mut() {
            let gap = InFlight { end: last.get().saturating_add(failed), ..InFlight::default() };
            leader.push(gap, Change::Gap { first: expected + 1, count });
        }
    }

    /// Proposes to remove a message, unless that is in flight already. A follower does nothing.
    pub(crate) fn propose_removal(&mut self, sequence: StreamSequence) {
        if let Some(leader) = self.leader_mut()
            && leader.removals.insert(sequence)
        {
            leader.proposals.push(Change::Removal(sequence));
        }
    }

    /// Proposes to remove an acknowledged message. In a steady flow, that waits for the next message.
    pub(crate) fn propose_acknowledged(&mut self, sequence: StreamSequence) {
        if self.flow.is_steady()
            && let Some(leader) = self.leader_mut()
            && !leader.removals.contains(&sequence)
        {
            leader.deferred += 1;
            leader.last_deferred = Some(sequence);
        }
        self.propose_removal(sequence);
    }

    /// Proposes to remove expired messages. A follower does nothing.
    pub(crate) fn propose_expiry(&mut self, expired: ExpiredRange) {
        if let Some(leader) = self.leader_mut() {
            leader.proposals.push(Change::Expiry(expired));
        }
    }

    /// Proposes the limits of the configuration, unless the log has them. Returns whether it did.
    pub fn propose_limits(&mut self) -> bool {
        let limits = Limits::of(&self.config);
        let Some(replica) = self.replica.as_deref_mut() else { return false };
        let Some(leader) = &mut replica.leader else { return false };
        let has_new_limits = std::mem::take(&mut replica.has_new_limits);
        if !has_new_limits && leader.limits == limits {
            return false;
        }

        // Other replicas must keep the messages that this replica has lost rather than removed.
        let first = self.store.fast_state().first_seq;
        let first = self.store.lost().map_or(first, |(lost, _)| lost.min(first));
        leader.limits = limits;
        leader.limit_changes += 1;
        leader.proposals.push(Change::Limits(limits, first));
        true
    }

    /// Records that a [`Change::Limits`] is applied.
    pub fn limits_applied(&mut self) {
        if let Some(leader) = self.leader_mut() {
            leader.limit_changes = leader.limit_changes.saturating_sub(1);
        }
    }

    /// Whether a [`Change::Limits`] of this leader is not applied yet.
    pub fn has_limits_in_flight(&self) -> bool {
        self.leader().is_some_and(|leader| leader.limit_changes > 0)
    }

    /// Proposes to remove all stored messages.
    pub(super) fn propose_purge(&mut self) {
        let last = self.last_sequence;
        if let Some(leader) = self.leader_mut() {
            leader.purges += 1;
            leader.proposals.push(Change::Purge(last));
        }
    }

    /// Whether so many removals are in flight that the search for more should pause.
    pub(super) fn has_many_removals(&self) -> bool {
        self.leader().is_some_and(|leader| leader.removals.len() >= MAX_REMOVALS)
    }
}

/// A log entry has 16 bits for the length of each subject.
fn check_lengths(proposal: &Proposal, subject: &[u8]) -> Result<(), ApiError> {
    if subject.len().max(proposal.subject.len()).max(proposal.reply.len()) > usize::from(u16::MAX) {
        return Err(ErrorKind::StreamStoreFailed.with(StoreError::MessageTooLarge));
    }
    if proposal.header.len() > usize::from(u16::MAX) {
        return Err(ErrorKind::StreamHeaderExceedsMaximum.into());
    }
    Ok(())
}
