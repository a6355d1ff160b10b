//! The state of one RAFT group of which this server is a member.

use super::partners::Partners;
use super::transport::Transport;
use super::unapplied::UnappliedEntries;
use crate::write_budget::Reservation;
use cluster_raft::storage::{GroupLog, LogOptions};
use cluster_raft::types::{PeerId, PeerState};
use cluster_raft::{Config, Raft};
use cluster_raft::{Liveness, State};
use jetstream::shard::{Crowd, GroupId};
use jetstream_api::config::StorageType;
use jetstream_store::memory_budget::Purpose;
use jetstream_util::meter::Charge;
use jetstream_util::time::{Instant, Time};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The number of bytes of unwritten entries, and separately of unapplied entries, that each group
/// may still keep when the entries of all groups together exceed the memory budget.
pub(super) const MAX_BYTES_OVER_BUDGET: usize = 512 << 10;

pub(super) struct Group {
    pub(super) transport: Transport,
    pub(super) raft: Raft,
    pub(super) log: GroupLog,
    pub(super) deadline: Time,
    /// When the log next needs a job even without new writes or reads.
    pub(super) log_deadline: Option<Instant>,
    pub(super) unapplied: UnappliedEntries,
    /// The size in bytes of the entries that have not been passed to a log job yet.
    pub(super) unwritten_bytes: usize,
    /// The memory budget's charge for the unapplied and the unwritten entries.
    pub(super) memory: Charge,
    /// Whether the unwritten entries come from a catch-up, and are therefore written within the
    /// [`WriteBudget`].
    pub(super) refills: bool,
    /// The bytes of a catch-up whose arrival has not been acknowledged to the leader.
    pub(super) unacknowledged_bytes: usize,
    /// The part of the write budget that is reserved for the log's running job or, if no job is
    /// running, for the next job.
    pub(super) reservation: Option<Reservation>,
    /// The settings needed to reopen the log.
    pub(super) origin: Box<(Config, LogOptions)>,
    /// Whether the log has been asked to read committed entries that are no longer in memory.
    pub(super) reads: bool,
    /// Whether the group's log is in the [`WorkQueue`].
    pub(super) has_work: bool,
    /// See [`HeldLogs`](super::held_logs::HeldLogs).
    pub(super) crowd: Crowd,
    /// Whether a job on another thread holds the log's files.
    pub(super) is_out: bool,
    /// The partner shards under which [`Partners`] has registered this group.
    pub(super) partners: SmallVec<u64, 2>,
    /// The end of the group's last turn to hold an election; see [`Groups::wake`].
    pub(super) elects_until: Time,
}

impl Group {
    /// Returns whether the group's timers are paused until [`Groups::wake`]. A paused member still
    /// votes, and follows any leader that it hears from.
    pub(super) fn awaits_election(&self, now: Time) -> bool {
        self.origin.0.managed
            && self.raft.state() != State::Leader
            && !self.raft.has_live_leader(now)
            && self.elects_until <= now
    }

    /// Returns whether the group's catch-ups count against the [`WriteBudget`]. The meta group is
    /// exempt, because no stream may delay it.
    pub(super) fn uses_budget(&self) -> bool {
        self.origin.0.managed && self.origin.1.storage == StorageType::File
    }

    /// Returns whether the entries of all groups exceed the memory budget by themselves.
    pub(super) fn is_over_budget(&self) -> bool {
        let memory = &self.origin.1.memory;
        memory.used_for(Purpose::RaftEntries) > memory.limit()
    }

    /// Charges the memory budget for the group's entries. The unapplied entries and the unwritten
    /// entries both lie at the end of the log, so they share the same memory.
    pub(super) fn count_memory(&mut self) {
        if self.unapplied.bytes() > MAX_BYTES_OVER_BUDGET && self.is_over_budget() {
            self.unapplied.shrink_to(MAX_BYTES_OVER_BUDGET);
        }
        self.memory.set_rounded(self.unapplied.bytes().max(self.unwritten_bytes) as u64);
    }

    /// Updates `partners` to match the engine. Returns whether anything changed.
    pub(super) fn update_partners(&mut self, id: GroupId, partners: &mut Partners) -> bool {
        if self.raft.partners().map(Liveness::id).eq(self.partners.iter().copied()) {
            return false;
        }
        self.partners.drain(..).for_each(|partner| partners.set(partner, id, None));
        self.partners.extend(self.raft.partners().map(Liveness::id));
        let last = self.raft.last();
        let hash =
            xxh64(self.transport.name().as_bytes(), last.term.0.rotate_left(40) ^ last.index.0);
        self.partners.iter().for_each(|partner| partners.set(*partner, id, Some(hash)));
        true
    }

    /// Updates the group's entry in `due` to match the log's deadline.
    pub(super) fn record_log_deadline(
        &mut self,
        id: GroupId,
        due: &mut BTreeSet<(Instant, GroupId)>,
    ) {
        if let Some(before) = std::mem::replace(&mut self.log_deadline, self.log.next_deadline()) {
            due.remove(&(before, id));
        }
        if let Some(at) = self.log_deadline {
            due.insert((at, id));
        }
    }
}

/// A group while its log is being opened.
pub(super) struct UnopenedGroup {
    pub(super) name: String,
    pub(super) account: Arc<str>,
    pub(super) config: Config,
    pub(super) options: LogOptions,
}

/// Returns whether a group may use our protocol extensions. This is the case if none of the
/// `go_servers` is in the group or about to join. `members` is the membership known so far.
pub(super) fn has_extensions(
    go_servers: &BTreeSet<PeerId>,
    config: &Config,
    members: &PeerState,
) -> bool {
    let is_known = members.peers.len() >= members.cluster_size as usize;
    let mut peers = members.peers.iter().chain(&config.assigned);
    go_servers.is_empty() || (is_known && !peers.any(|peer| go_servers.contains(peer)))
}
