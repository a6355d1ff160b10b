//! A stream with replicas on several servers.
//!
//! The leader checks a message and proposes it ([`propose`]). Every replica stores what the RAFT
//! group has committed, in the same order and at the same sequences ([`apply`]). The leader takes
//! every decision that depends on local state, and writes the decision into the log entry, so that
//! all followers make the same change.
//!
//! Invariants:
//! - The store holds only committed messages. After a restart it may be ahead of the log entries
//!   applied so far (the `position`); replay then compares entries with the store instead of
//!   storing them again.
//! - The effect of an entry on the store does not depend on the replica's configuration, because
//!   the meta group changes that configuration at a different point of the log on each server. See
//!   [`StoreRules`].
//! - A leader sends no reply that depends on a proposal until that proposal is applied.

mod apply;
mod dependencies;
mod leader;
mod log_batch;
mod propose;
mod queue;
mod replica;
mod retention_scan;
mod review;
mod tail;
mod truncation;
mod window;

use super::Stream;
pub use apply::Repairs;
use bytes::Bytes;
use jetstream_api::error::ErrorKind;
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::types::StreamSequence;
use jetstream_api::working_memory::Use;
use jetstream_store::age::{AgeRule, ExpiredRange};
use jetstream_store::epochs::EpochRecord;
use jetstream_store::error::StoreError;
use jetstream_store::limits::Limits;
use jetstream_util::time::{Now, Timestamp};
pub(super) use leader::Leader;
pub use queue::QueueLimits;
pub(super) use queue::QueuedMessage;
pub(super) use replica::Replication;
pub use retention_scan::Demand;
use std::time::Duration;
pub use tail::StoreTail;

/// A message as the log of a replicated stream carries it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicatedMessage {
    /// In the log, this is the sequence of the previous message plus the number of committed
    /// messages that were refused. In a catch-up, this is the message's own sequence.
    pub after: u64,
    /// The timestamp with which every replica stores the message.
    pub timestamp: Timestamp,
    /// The subject before the stream's transform.
    pub subject: Bytes,
    /// The subject for the acknowledgement.
    pub reply: Bytes,
    /// The header block to store.
    pub header: Bytes,
    /// The payload to store.
    pub payload: Bytes,
    /// Whether the message comes from the origin of a mirror.
    pub from_mirror: bool,
    /// What the leader has decided.
    pub verdict: Verdict,
    /// `None` if the leader is a Go server. The replica's own configuration then applies.
    pub rules: Option<StoreRules>,
}

/// How a message is stored, according to the leader's configuration when it proposed the message.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoreRules {
    /// The limits in force.
    pub limits: Limits,
    /// Whether the message's headers may remove other messages.
    pub allows_rollup: bool,
    /// The subject after the stream's transform; empty if the transform has not changed the
    /// subject.
    pub subject: Bytes,
}

impl ReplicatedMessage {
    /// Whether the entry represents a skipped sequence, which has no message.
    fn is_skip(&self) -> bool {
        self.subject.is_empty() && self.header.is_empty() && self.payload.is_empty()
    }
}

/// What the leader has decided about a message. The Go server ignores this, and decides on each
/// replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Verdict {
    /// The leader is a Go server: each replica checks `Nats-Expected-Last-Msg-Id` and
    /// interest itself.
    #[default]
    Open,
    /// The message has passed all checks.
    Store,
    /// No consumer of this interest stream wants the message, so the message gets a sequence but is
    /// not stored.
    NoInterest,
}

/// The position of a message in an atomic batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchPosition {
    /// The batch's id.
    pub id: Bytes,
    /// The number of the message in the batch, from 1.
    pub sequence: u64,
    /// Whether the message is the last of the batch.
    pub commits: bool,
}

/// A change that the leader of a stream proposes to its RAFT group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Store a message.
    Message(ReplicatedMessage),
    /// Store a message together with the others of its atomic batch.
    Batched(BatchPosition, ReplicatedMessage),
    /// Remove a message that no consumer needs.
    Removal(StreamSequence),
    /// Remove a message that has expired.
    Expired(StreamSequence),
    /// Remove messages that have passed `max_age` or their time to live.
    Expiry(ExpiredRange),
    /// Remove all messages up to this sequence, because an interest stream has no consumers.
    Purge(StreamSequence),
    /// Enforce these limits, and remove the messages below this sequence, which have expired.
    Limits(Limits, StreamSequence),
    /// Record the stream's epochs, and those of the sources that have changed.
    Epochs(Box<EpochRecord>),
    /// Skip sequences for which the origin of a mirror has no messages.
    Gap {
        /// The first sequence of the gap.
        first: u64,
        /// The number of sequences in the gap.
        count: u64,
    },
}

/// The reason why a committed entry was not applied. The caller applies the entry again once the
/// cause is resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyError {
    /// The store lacks the messages before the entry, up to this sequence.
    Missing(StreamSequence),
    /// The store must first be given these limits.
    Limits(Limits),
    /// The store failed.
    Failed(StoreError),
    /// The stream has slow work to do first: see [`Stream::has_more`].
    Busy,
}

/// Which kinds of consumers a replicated work queue has, according to its assignments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum QueueReaders {
    /// The assignments date from before the server's startup, or the stream is not a replicated
    /// work queue.
    #[default]
    Unknown,
    /// The queue is read only by workers. Their filters do not overlap, so one acknowledgement
    /// finishes a job.
    Workers,
    /// The queue is also read by a mirror or source, which gets the same jobs as the workers.
    Copies,
}

/// The reason why a server subscribes to a stream's subjects before it becomes leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standby {
    /// Another server is transferring its leadership to this server.
    Transfer,
    /// The stream's only server is creating or dropping a RAFT log. No other store can be newer, so
    /// this server keeps answering direct gets.
    Scaling,
}

/// The state of a replica, as the cluster layer sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// Replay has ended and the store is a prefix of the stream without holes, so consumers may
    /// read it.
    pub is_consistent: bool,
    /// The replica is up to date with its leader, so it answers direct gets.
    pub is_current: bool,
    /// The replica is not current, but takes direct gets: they wait for the group's next leader, or
    /// fail for lack of a quorum.
    pub holds_gets: bool,
    /// The replica has only just been created, cannot read a block, or differs from its peers, so it
    /// answers direct gets only if it leads.
    pub avoids_gets: bool,
    /// This server runs all consumers assigned to the stream, so it can tell which messages none of
    /// them needs.
    pub knows_consumers: bool,
    /// The kinds of a work queue's consumers.
    pub readers: QueueReaders,
    /// Too few replicas have disk space for a quorum, so the leader refuses messages.
    pub lacks_space: bool,
    /// A Go server is in the group, and ignores the [`StoreRules`].
    pub has_go_member: bool,
    /// What the store does with expired messages.
    pub age_rule: AgeRule,
    /// The known difference between the servers' clocks. Creation times come from the meta leader
    /// and message timestamps from the stream leader, so times that are closer than this have no
    /// known order.
    pub clock_skew: Duration,
}

impl Stream {
    /// Makes the stream a replica whose log is applied from its first entry on.
    pub fn replicate(&mut self, limits: QueueLimits, now: Now) {
        let position = StreamSequence::new(self.config.first_seq).previous();
        self.replication = Replication::follower(position, limits);
        self.store.with(|store| store.set_replicated(true));
        self.epochs.follow_log();
        self.choose_expiry();
        self.sourcing.stop(&mut self.outbox);
        self.atomic.clear();
        self.start_id_recovery(now);
    }

    /// Makes the replica an unreplicated stream.
    pub fn stand_alone(&mut self) {
        self.replication = Replication::default();
        self.copies.stop_waiting();
        self.store.with(|store| store.set_replicated(false));
        self.take_over_timers();
    }

    /// Makes the store repeat its requests for the removals, markers and scheduled messages that
    /// are due. The store makes each request only once. Requests are lost while the replica is a
    /// follower, when a leadership ends, and when the stream stops being replicated.
    fn take_over_timers(&mut self) {
        self.choose_expiry();
        self.timers.clear_messages();
        self.store.notify(|store| store.reset_proposals());
    }

    /// Selects how messages expire. With strong reads, they expire through the log. If each replica
    /// used its own clock, one replica could return a key that another replica has reported as
    /// expired. A Go leader proposes no such removals.
    pub(super) fn choose_expiry(&mut self) {
        let follows_log =
            self.replication.replica().is_some_and(|replica| !replica.follows_go_leader());
        let is_strong = self.guarantees.reads == ReadConsistency::Strong;
        self.store.notify(move |store| store.set_proposes_expiry(follows_log && is_strong));

        // The age rule does not depend on `follows_go_leader`. A message from a Go server may be
        // replayed, so it does not prove that a Go server still leads.
        let rule = self.replica_status().age_rule;
        self.store.notify(move |store| store.set_age_rule(rule));
    }

    /// Whether the stream is a replica.
    pub fn is_replicated(&self) -> bool {
        self.replication.is_replicated()
    }

    /// Whether this copy is fit to answer direct gets: it is current, or is the only copy of a stream
    /// that is being scaled.
    pub fn answers_gets(&self) -> bool {
        let status = self.replica_status();
        self.standby() == Some(Standby::Scaling)
            || (status.is_current && (self.leads() || !status.avoids_gets))
    }

    /// Whether this server serves the stream's publishers.
    pub fn leads(&self) -> bool {
        !self.is_replicated() || self.replication.leader().is_some()
    }

    /// Starts or stops serving publishers. A new leader has applied all entries of earlier leaders.
    pub fn set_leads(&mut self, leads: bool, now: Now) {
        let Some(replica) = self.replication.replica_mut() else { return };
        let former = replica.step_down();
        if leads {
            let latest = self.store.fast_state().last_time;
            let limits = Limits::of(self.store.config());
            let charge = self.context.proposed.of_tier(&self.config).charge(0);
            let memory = self.context.memory.charge(Use::Proposals);
            replica.lead(Leader::new(latest, limits, charge, memory), self.last_sequence);

            self.take_over_timers();
            self.start_epoch(now);
            self.copies.await_listed(
                &self.epochs.record().copies,
                self.config.retention,
                now.steady,
            );
            self.start_sourcing(now);
            let (fast, mut responder) = self.fast_and_responder();
            fast.resume(&mut responder);
        } else {
            self.epochs.follow_log();
            self.copies.stop_waiting();
            self.sourcing.stop(&mut self.outbox);
            self.atomic.clear();
            self.fast.forget_pending();
            self.lookup.clear();
            // The queued messages were never proposed, so their publishers can safely retry.
            let queued = former.into_iter().flat_map(|leader| leader.into_queue().into_messages());
            for queued in queued.filter(|queued| queued.link.is_none()) {
                self.refuse(&queued.message.reply, ErrorKind::ClusterNotAvail.into());
            }
        }
        self.settle(now);
    }

    /// Records that this leader has unsubscribed from the stream's subjects, and is about to step
    /// down.
    pub fn record_hand_over(&mut self) {
        if let Some(replica) = self.replication.replica_mut() {
            replica.hand_over();
        }
    }

    /// The reason why this replica subscribes to the stream's subjects even if it does not lead.
    pub fn standby(&self) -> Option<Standby> {
        self.standby
    }

    /// Sets [`Stream::standby`].
    pub fn set_standby(&mut self, standby: Option<Standby>) {
        self.standby = standby;
    }

    /// Returns the status of the replica as last set. An unreplicated stream is always consistent
    /// and current.
    pub fn replica_status(&self) -> ReplicaStatus {
        self.replication.status()
    }

    /// Whether a message with the timestamp `stored` may be older than a consumer with the creation
    /// time `created`; see [`ReplicaStatus::clock_skew`].
    pub fn may_precede(&self, stored: Timestamp, created: Timestamp) -> bool {
        stored <= created.saturating_add(self.replica_status().clock_skew)
    }

    /// Records what the cluster knows about the replica.
    pub fn set_replica_status(&mut self, replica_status: ReplicaStatus) {
        let Some(replica) = self.replication.replica_mut() else { return };
        let before = replica.replace_status(replica_status);
        if before.age_rule != replica_status.age_rule {
            self.choose_expiry();
        }
    }

    /// Whether the store holds messages that the applied entries do not account for.
    pub fn is_ahead_of_log(&self) -> bool {
        self.position() < self.last_sequence
    }

    /// Whether the store is exactly the result of the applied entries, so that a snapshot can
    /// replace those entries.
    pub fn matches_log(&self) -> bool {
        self.replication.replica().is_some_and(|replica| replica.ends_at(self.last_sequence))
            && self.write_error().is_none()
            // After a failed read, the store may not have enforced its limits yet.
            && !self.trouble().is_some_and(StoreError::is_failed_read)
            && !self.has_rollup()
            && self.lost().is_none()
    }

    /// The limits that the store enforces. A replica's limits follow its log, not its
    /// configuration.
    pub fn limits_in_force(&self) -> Limits {
        Limits::of(self.store.config())
    }

    /// Returns the limits that the store needs before it stores `committed`, if they differ from
    /// its current limits.
    pub fn limits_needed_for(&self, committed: &ReplicatedMessage) -> Option<Limits> {
        let limits =
            committed.rules.as_ref().map_or_else(|| Limits::of(&self.config), |it| it.limits);
        (limits != self.limits_in_force()).then_some(limits)
    }
}
