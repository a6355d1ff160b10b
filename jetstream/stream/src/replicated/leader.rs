//! The state that only the leader of a replicated stream keeps.

use super::Change;
use super::queue::{OVERHEAD, PublishQueue, QueuedMessage};
use super::window::{ProposalSummary, Window};
use crate::batch::FastReply;
use crate::context::Label;
use crate::outbox::Outbox;
use bytes::Bytes;
use jetstream_api::stream::publish_headers::{PublishHeaders, expected_sequence};
use jetstream_api::types::StreamSequence;
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_store::age::ExpiredRange;
use jetstream_store::epochs::EpochRecord;
use jetstream_store::limits::Limits;
use jetstream_util::meter::Charge;
use jetstream_util::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The retention scan (the search for messages that no consumer needs) pauses while this many
/// removals are in flight.
const MAX_REMOVALS: usize = 4_096;
/// Once this many removals are deferred, they are proposed without waiting for the next message.
const MAX_DEFERRED: usize = 64;
/// The smallest difference between two servers' clocks that is logged.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);
/// [`Leader::check_invariants`] skips a leader with more queued and proposed messages than this,
/// because the check runs after every entry of a shard.
const MAX_CHECKED: usize = 64;

/// The proposals of one leadership, and the messages that wait for those proposals.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// The changes that the driver has not taken yet.
    proposals: Vec<Change>,
    /// The size of the messages in `proposals`.
    proposed_bytes: u64,
    window: Window,
    queue: PublishQueue,
    /// Reports the bytes in flight to the account's other leaders on this server, which share the
    /// account's storage limit.
    charge: Charge,
    /// The upper bound of `charge`: the most by which the stream can still grow.
    max_growth: Option<u64>,
    /// Charges the messages in flight and in the queue to the account's working memory.
    memory: Charge,
    /// The number of purges in flight. A purge can move the last sequence, so all messages wait.
    purges: usize,
    /// The messages whose removal is in flight.
    removals: BTreeSet<StreamSequence>,
    /// How many of `proposals` are removals that may wait for the next message.
    deferred: usize,
    /// The removal that was deferred last. It is cleared when that removal is applied.
    last_deferred: Option<StreamSequence>,
    /// The latest timestamp in the stream or in flight.
    latest: Timestamp,
    has_warned_of_clock: bool,
    /// The limits that were proposed last, or were in force at the election.
    limits: Limits,
    /// The number of [`Change::Limits`] in flight.
    limit_changes: usize,
}

impl Leader {
    pub(super) fn new(latest: Timestamp, limits: Limits, charge: Charge, memory: Charge) -> Leader {
        Leader { latest, limits, charge, memory, ..Leader::default() }
    }

    pub(super) fn window(&self) -> &Window {
        &self.window
    }

    pub(super) fn queue(&self) -> &PublishQueue {
        &self.queue
    }

    pub(super) fn into_queue(self) -> PublishQueue {
        self.queue
    }

    /// Changes the queue, and charges its new size to the account.
    pub(super) fn change_queue<T>(&mut self, change: impl FnOnce(&mut PublishQueue) -> T) -> T {
        let changed = change(&mut self.queue);
        self.update_charges();
        changed
    }

    /// See [`PublishQueue::start_turn`].
    pub(super) fn start_turn(&mut self) {
        self.queue.start_turn();
    }

    /// Takes the first queued message. The account stays charged for the message until the next
    /// [`Leader::change_queue`], so that [`Leader::put_back`] need not charge the account again.
    pub(super) fn pop_queued(&mut self) -> Option<QueuedMessage> {
        self.queue.pop()
    }

    /// See [`PublishQueue::put_back`].
    pub(super) fn put_back(&mut self, queued: QueuedMessage, is_unblocked: bool) {
        self.queue.put_back(queued, is_unblocked);
    }

    /// Whether the account's working memory has room for another message of this leader.
    pub(super) fn fits_into(&self, memory: &WorkingMemory) -> bool {
        memory.admits(Use::Proposals, &self.memory)
    }

    /// Returns the bytes in flight of this stream, and those of the account's other streams.
    pub(super) fn bytes_in_flight(&self) -> (u64, u64) {
        (self.window.bytes(), self.charge.others())
    }

    /// Sets how many bytes in flight can count towards the account's storage limit.
    pub(super) fn set_max_growth(&mut self, max_growth: Option<u64>) {
        self.max_growth = max_growth;
    }

    fn update_charges(&mut self) {
        self.charge.set_rounded(self.window.bytes().min(self.max_growth.unwrap_or(u64::MAX)));
        let records = self.window.len() as u64 * OVERHEAD;
        self.memory.set_rounded(self.window.bytes() + records + self.queue.bytes());
    }

    /// Proposes a message or a gap.
    pub(super) fn propose(&mut self, summary: ProposalSummary, change: Change) {
        self.proposed_bytes += summary.bytes;
        self.window.push(summary);
        self.update_charges();
        self.proposals.push(change);
    }

    /// Forgets the proposals before `next`, which have been applied.
    pub(super) fn applied_before(&mut self, next: u64) {
        while self.window.pop_applied(next) {
            self.update_charges();
        }
    }

    /// See [`Window::has_subject`].
    pub(super) fn is_in_flight(&mut self, subject: &[u8]) -> bool {
        self.window.has_subject(subject)
    }

    /// Returns the header and payload of the newest value in flight for the counter on `subject`.
    pub(crate) fn counter_in_flight(&mut self, subject: &[u8]) -> Option<(Bytes, Bytes)> {
        self.window.counter(subject)
    }

    /// See [`Window::take_fast`].
    pub(super) fn take_fast(&mut self) -> Option<FastReply> {
        self.window.take_fast()
    }

    /// Returns the size of the messages that [`Leader::take_proposals`] would return, or `None` if
    /// no proposal is due.
    pub(super) fn due_bytes(&self, is_flow_steady: bool) -> Option<u64> {
        let can_wait =
            self.deferred == self.proposals.len() && self.deferred < MAX_DEFERRED && is_flow_steady;
        (!self.proposals.is_empty() && !can_wait).then_some(self.proposed_bytes)
    }

    pub(super) fn take_proposals(&mut self) -> Vec<Change> {
        self.proposed_bytes = 0;
        self.deferred = 0;
        std::mem::take(&mut self.proposals)
    }

    /// Proposes epochs. The caller must then propose a message or a gap.
    pub(crate) fn propose_epochs(&mut self, changes: EpochRecord) {
        self.proposals.push(Change::Epochs(Box::new(changes)));
    }

    /// Proposes to remove expired messages.
    pub(crate) fn propose_expiry(&mut self, expired: ExpiredRange) {
        self.proposals.push(Change::Expiry(expired));
    }

    /// Proposes to remove a message, unless its removal is already in flight.
    pub(crate) fn propose_removal(&mut self, sequence: StreamSequence) {
        if self.removals.insert(sequence) {
            self.proposals.push(Change::Removal(sequence));
        }
    }

    /// Like [`Leader::propose_removal`], for a message that has expired.
    pub(crate) fn propose_expired(&mut self, sequence: StreamSequence) {
        if self.removals.insert(sequence) {
            self.proposals.push(Change::Expired(sequence));
        }
    }

    /// Proposes to remove an acknowledged message. In a steady flow of messages, the removal is
    /// deferred, so that it shares a log entry with the next message.
    pub(crate) fn propose_acknowledged(&mut self, sequence: StreamSequence, is_flow_steady: bool) {
        if is_flow_steady && !self.removals.contains(&sequence) {
            self.deferred += 1;
            self.last_deferred = Some(sequence);
        }
        self.propose_removal(sequence);
    }

    /// Records a removal that the driver has proposed.
    pub(super) fn removal_proposed(&mut self, sequence: StreamSequence) {
        self.removals.insert(sequence);
    }

    pub(super) fn removal_applied(&mut self, sequence: StreamSequence) {
        self.removals.remove(&sequence);
        if self.last_deferred == Some(sequence) {
            self.last_deferred = None;
        }
    }

    pub(super) fn has_deferred_removals(&self) -> bool {
        self.last_deferred.is_some()
    }

    /// Whether so many removals are in flight that the search for more should pause.
    pub(super) fn has_many_removals(&self) -> bool {
        self.removals.len() >= MAX_REMOVALS
    }

    /// Whether `header` expects a last sequence for its subject, and the removal of the message
    /// with that sequence is in flight.
    pub(super) fn removes_expected(&self, header: &[u8]) -> bool {
        if self.removals.is_empty() || header.is_empty() {
            return false;
        }
        expected_sequence(PublishHeaders::parse(header).expected_last_subject_sequence)
            .is_some_and(|expected| self.removals.contains(&StreamSequence::new(expected)))
    }

    /// Proposes to remove all messages up to `last`.
    pub(super) fn propose_purge(&mut self, last: StreamSequence) {
        self.purge_proposed();
        self.proposals.push(Change::Purge(last));
    }

    /// Counts a purge as in flight.
    pub(super) fn purge_proposed(&mut self) {
        self.purges += 1;
    }

    pub(super) fn purge_applied(&mut self) {
        self.purges = self.purges.saturating_sub(1);
    }

    pub(super) fn has_purges(&self) -> bool {
        self.purges > 0
    }

    /// The limits that were proposed last, or were in force at the election.
    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Proposes `limits`, and the removal of the messages below `first`.
    pub(super) fn propose_limits(&mut self, limits: Limits, first: StreamSequence) {
        self.limits = limits;
        self.limit_changes += 1;
        self.proposals.push(Change::Limits(limits, first));
    }

    pub(super) fn limits_applied(&mut self) {
        self.limit_changes = self.limit_changes.saturating_sub(1);
    }

    pub(super) fn has_limits_in_flight(&self) -> bool {
        self.limit_changes > 0
    }

    /// The earliest timestamp that this leader gives a new message.
    pub(crate) fn timestamp_floor(&self) -> Timestamp {
        self.latest
    }

    /// Returns the timestamp for the next message, which is always later than the previous
    /// timestamp. This holds even if the previous timestamp is far ahead of this server's clock:
    /// if this server's clock is the wrong one, the next leader would expire the message too early.
    pub(super) fn next_timestamp(
        &mut self,
        now: Timestamp,
        label: Label<'_>,
        outbox: &mut Outbox,
    ) -> Timestamp {
        let ahead = self.latest.saturating_since(now);
        self.latest = self.latest.saturating_add(Duration::from_nanos(1)).max(now);
        if ahead >= CLOCK_TOLERANCE && !self.has_warned_of_clock {
            self.has_warned_of_clock = true;
            outbox.warn(format!(
                "JetStream stream {label} has a message {} ms ahead of this server's clock: \
                 the clocks of the servers differ",
                ahead.as_millis()
            ));
        }
        self.latest
    }

    /// Panics if the sums and indexes do not agree with the proposals and the queue.
    pub(crate) fn check_invariants(&self) {
        if self.window.len() + self.queue.len() <= MAX_CHECKED {
            self.window.check_invariants();
            self.queue.check_invariants();
            assert!(self.deferred <= self.proposals.len(), "deferred removals");
        }
    }
}
