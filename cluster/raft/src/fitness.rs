//! Detects leaders that still have a quorum but should not lead. No election timeout ends their
//! term, so they ask the layer above to transfer the leadership. There are two cases:
//!
//! - The leader's disk hangs. The followers commit without the leader, but the leader soon cannot
//!   apply entries. Only a comparison with the followers reveals this, and the slower the disks are
//!   known to be, the longer the leader waits.
//! - A member has no route to the leader, so the member's clients cannot reach the leader either.
//!   The member keeps asking for pre-votes. A follower that hears both the member and the leader
//!   offers to lead.
//!
//! Invariant: nothing here changes a term, a vote or the log.

use super::effects::{Effects, Notice};
use super::engine::{Raft, Role};
use super::types::{Extension, ExtensionKind, Index, PeerId, Term};
use jetstream_util::time::Time;

/// A disk counts as stalled after this many heartbeats without a finished write, while a quorum is
/// ahead.
const STALLED_AFTER: u32 = 5;
/// [`STALLED_AFTER`] is extended by the recent duration of a write multiplied by this factor. When
/// all disks are slow, chance alone can put one disk seconds behind the others.
const WRITE_TIME_FACTOR: u32 = 10;
/// The maximum number of heartbeats to which [`STALLED_AFTER`] grows.
const MAX_STALLED_AFTER: u32 = 30;
/// The number of heartbeats for which a former leader that could not reach a member does not itself
/// offer to lead. Otherwise a member that no leader can reach would cause endless leadership
/// transfers.
const NO_OFFERS_FOR: u32 = 300;
/// [`NO_OFFERS_FOR`] ends early after this many heartbeats without a pre-vote request. The
/// unreached member has then found its leader, so a later pre-vote request indicates a new fault.
const SETTLED_AFTER: u32 = 10;

/// The facts from which a member judges whether it is fit to lead.
#[derive(Default)]
pub(super) struct Fitness {
    /// The time since which the disk has lacked committed entries and has not finished a write.
    behind_since: Option<Time>,
    /// The time since which the disk has had entries to write and has not finished a write.
    writing_since: Option<Time>,
    /// The duration of the slowest recent write. The value is halved with each further write.
    write_time: Time,
    /// The times of the first and the latest offer in a series of offers that this leader has
    /// received.
    offers: Option<(Time, Time)>,
    no_offers_until: Time,
    /// When this member last learned that another member cannot reach the leader.
    unreached_at: Time,
    /// The last term in which this member has asked for a leadership transfer.
    resigned_in: Term,
    /// See [`Raft::set_unfit`].
    pub(super) is_unfit: bool,
}

impl Fitness {
    /// Records that the log has finished a write.
    pub(super) fn record_sync(&mut self, now: Time) {
        let took = self.writing_since.take().map_or(Time::ZERO, |since| now.saturating_sub(since));
        self.write_time = took.max(self.write_time / 2);
        self.behind_since = None;
    }
}

impl Raft {
    /// Sets whether the layer above would be unable to serve as the leader, even if the log is
    /// current. An unfit member declines leadership transfers and does not offer to lead. Unlike an
    /// observer, an unfit member still campaigns, because it may be the only member that can win an
    /// election.
    pub fn set_unfit(&mut self, is_unfit: bool) {
        self.fitness.is_unfit = is_unfit;
    }

    /// Returns whether this member's disk has finished no write for seconds, while the disks of a
    /// quorum have kept finishing writes.
    pub fn has_stalled_disk(&self, now: Time) -> bool {
        let Some((writing, behind)) = self.fitness.writing_since.zip(self.fitness.behind_since)
        else {
            return false;
        };
        let quorum_time = behind.saturating_sub(writing);
        let allowance = WRITE_TIME_FACTOR * quorum_time.max(self.fitness.write_time);
        let heartbeat = self.parameters.heartbeat;
        let limit = (STALLED_AFTER * heartbeat + allowance).min(MAX_STALLED_AFTER * heartbeat);
        behind + limit <= now
    }

    /// Compares the disk with the commit index, after each step.
    pub(super) fn watch_disk(&mut self, now: Time, effects: &mut Effects) {
        let durable = self.log.durable_last().get().index;
        if durable < self.log.last().index {
            self.fitness.writing_since.get_or_insert(now);
        } else {
            self.fitness.writing_since = None;
        }

        if durable >= self.commit {
            self.fitness.behind_since = None;
            return;
        }
        self.fitness.behind_since.get_or_insert(now);
        if self.has_stalled_disk(now) {
            self.resign(Notice::StalledDisk, effects);
        }
    }

    /// Offers to lead, because `peer` asks for pre-votes while this member hears its leader.
    pub(super) fn offer_to_lead(&mut self, peer: PeerId, now: Time, effects: &mut Effects) {
        if self.fitness.unreached_at + SETTLED_AFTER * self.parameters.heartbeat <= now {
            self.fitness.no_offers_until = Time::ZERO;
        }
        self.fitness.unreached_at = now;

        let is_fit = matches!(self.role, Role::Follower(_))
            && !self.is_observer()
            && !self.fitness.is_unfit
            && !self.damaged()
            && !self.is_catching_up()
            && !self.has_stalled_disk(now)
            && self.fitness.no_offers_until <= now;
        if is_fit && self.has_extensions && self.members.contains(peer) {
            let about = (u64::from_le_bytes(peer.0), Index(0));
            self.send_extension(None, ExtensionKind::Wake, about, effects);
        }
    }

    /// Accepts a follower's offer to lead, which a `Wake` message may carry, once offers have kept
    /// arriving for a while. The delay is needed because the routes of a returning server do not
    /// all come up at once.
    pub(super) fn on_offer(&mut self, offer: Extension, now: Time, effects: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let peer = PeerId(offer.id.to_le_bytes());
        let silence = self.parameters.silence();
        if offer.term != self.hard_state.term
            || !self.members.contains(peer)
            || !self.members.contains(offer.from)
            || leader.is_live(peer, self.parameters.heartbeat, now)
        {
            return;
        }

        let run = self.fitness.offers.filter(|(_, latest)| now < *latest + silence);
        let first = run.map_or(now, |(first, _)| first);
        self.fitness.offers = Some((first, now));
        if first + silence <= now && !leader.is_live(peer, silence, now) {
            self.fitness.no_offers_until = now + NO_OFFERS_FOR * self.parameters.heartbeat;
            self.fitness.unreached_at = now;
            self.resign(Notice::Unreached { peer, successor: offer.from }, effects);
        }
    }

    /// Asks the layer above to transfer the leadership, at most once per term in which this member
    /// leads.
    fn resign(&mut self, reason: Notice, effects: &mut Effects) {
        if matches!(self.role, Role::Leader(_)) && self.fitness.resigned_in < self.hard_state.term {
            self.fitness.resigned_in = self.hard_state.term;
            effects.notice(reason);
        }
    }
}
