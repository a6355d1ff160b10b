//! Fault injection: faults occur one after another, and disk damage is timed to do the most harm.

use std::time::Duration;

use super::{RunningMember, SERVERS, Server, SimEvent, World};
use crate::Effects;
use crate::sim::coverage::CoverageEvent;
use crate::sim::disk::DiskDamage;
use crate::sim::faults::{Fault, Faults};
use crate::types::Index;
use jetstream_util::time::Time;

/// How disk damage is combined with other faults.
#[derive(Clone, Copy)]
pub(super) enum DamagePattern {
    Alone,
    /// The leader fails too, and only a damaged member and a lagging member are left.
    WithLeader,
    /// The damaged member ends up in the same partition as a former leader.
    WithFormerLeader(usize),
    /// Like `WithLeader`, after the given member has been cut off. The damaged member has lost the
    /// end of its log, and gets some of those entries again from old messages.
    WithLateEntries(usize),
    /// A group of two has gained a third member while its follower was cut off. The leader loses
    /// its disk and the new member is cut off. When the follower then gets the leader's empty vote,
    /// the follower believes that it has the votes of all members.
    WithUnknownMember {
        leader: usize,
        newcomer: usize,
    },
}

impl World {
    pub(super) fn cause_fault(&mut self) -> Result<(), String> {
        if self.has_successions {
            let pause = Duration::from_millis(1200 + self.random.below(600));
            self.after(pause, SimEvent::Fault);
            self.begin_succession();
            return Ok(());
        }

        let pause = Duration::from_millis(5 + self.random.below(100));
        self.after(pause, SimEvent::Fault);
        let Some(fault) = self.faults.any(&mut self.random) else { return Ok(()) };
        let at = self.random.below(SERVERS as u64) as usize;
        let other = (at + 1 + self.random.below(SERVERS as u64 - 1) as usize) % SERVERS;
        let end = self.now + Duration::from_millis(self.random.below(600));
        match fault {
            Fault::Partitions => {
                let side = self.random.next();
                for from in 0..SERVERS {
                    for to in 0..SERVERS {
                        if (side >> from ^ side >> to) & 1 == 1 {
                            self.network.block(from, to, end);
                        }
                    }
                }
            }
            Fault::OneWayPartitions => self.network.block(at, other, end),
            Fault::Flapping => {
                let end = self.now + Duration::from_millis(self.random.below(60));
                (0..SERVERS).for_each(|to| self.network.block(at, to, end));
                (0..SERVERS).for_each(|from| self.network.block(from, at, end));
            }
            Fault::PowerLoss => self.crash(at, true, 300),
            Fault::PowerLossEverywhere if self.random.below(4) == 0 => {
                (0..SERVERS).for_each(|at| self.crash(at, true, 300));
            }
            Fault::Kill => self.crash(at, false, 300),
            Fault::Pause => self.servers[at].paused_until = end,
            Fault::SlowSyncs => {
                // The leader fails while its last entries are still being written to one disk.
                if let Some(leader) = self.leader().filter(|leader| *leader != at) {
                    self.servers[at].stuck_syncs = 1;
                    let soon = self.now + Duration::from_millis(700);
                    self.isolate(leader, soon);
                }
            }
            Fault::Damage => self.plan_damage(at),
            Fault::Membership => self.change_wanted(at),
            Fault::Transfers if self.leader() == Some(at) => {
                let now = self.local(at);
                let preferred = self.servers[other].id;
                let mut effects = Effects::default();
                self.running(at).raft.step_down(preferred, now, &mut effects);
                self.coverage.count(CoverageEvent::Transfers);
                return self.carry_out(at, effects);
            }
            _ => {}
        }
        Ok(())
    }

    fn crash(&mut self, at: usize, power: bool, longest: u64) {
        if self.servers[at].running.is_some() {
            self.coverage.count(CoverageEvent::PowerLosses);
            self.stop(at, power);
            let delay = Duration::from_millis(1 + self.random.below(longest));
            self.after(delay, SimEvent::Start(at));
        }
    }

    pub(super) fn isolate(&mut self, at: usize, end: Time) {
        for other in 0..SERVERS {
            self.network.block(at, other, end);
            self.network.block(other, at, end);
        }
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| self.servers[*at].running.as_ref().is_some_and(|it| it.leading);
        (0..SERVERS)
            .filter(leads)
            .max_by_key(|at| self.servers[*at].running.as_ref().map(|it| it.raft.hard_state().term))
    }

    /// Schedules damage for a time when not all members have every confirmed entry.
    fn plan_damage(&mut self, other: usize) {
        let soon = Duration::from_millis(20 + self.random.below(150));
        let (pattern, delay) = match (self.random.below(3), self.leader()) {
            (0, Some(leader)) if leader != other => {
                self.isolate(other, self.now + soon);
                (DamagePattern::WithLeader, soon)
            }
            (1, Some(leader)) => {
                let later = Duration::from_millis(350 + self.random.below(300));
                self.isolate(leader, self.now + later);
                (DamagePattern::WithFormerLeader(leader), later)
            }
            _ => (DamagePattern::Alone, Duration::ZERO),
        };
        self.after(delay, SimEvent::Damage(pattern));
    }

    /// Whether a majority has sound files even if one more member is damaged.
    pub(super) fn may_damage(&self) -> bool {
        let members = &self.members.1;
        let is_member = |server: &Server| members.peers.contains(&server.id);
        let harmed = |server: &&Server| {
            let damaged = server.running.as_ref().is_some_and(|it| it.raft.damaged());
            is_member(server) && (damaged || server.harmed || !server.was_member)
        };
        self.servers.iter().filter(harmed).count() < (members.peers.len().max(1) - 1) / 2
            && self.members.0 > Index(0)
    }

    /// Stops a member for a moment and damages its files.
    pub(super) fn harm(&mut self, at: usize, harm: DiskDamage) {
        self.crash(at, true, 20);
        let server = &mut self.servers[at];
        if server.disk.harm(harm, self.now, &mut self.random) {
            server.harmed = true;
            self.coverage.count(match harm {
                DiskDamage::Tail => CoverageEvent::TailsLost,
                DiskDamage::Votes => CoverageEvent::VotesLost,
                DiskDamage::Snapshot => CoverageEvent::SnapshotsLost,
                DiskDamage::Everything => CoverageEvent::DisksWiped,
            });
        }
    }

    /// Damages a member, as long as a majority has sound files.
    pub(super) fn damage(&mut self, pattern: DamagePattern) {
        let changes = |it: &RunningMember| it.raft.membership_change_in_progress();
        if !self.may_damage() || self.servers.iter().flat_map(|it| &it.running).any(changes) {
            return;
        }

        let members = &self.members.1;
        let leader = self.leader();
        let spared = match pattern {
            DamagePattern::WithFormerLeader(former) => [leader, Some(former)],
            DamagePattern::WithLateEntries(behind) => [leader, Some(behind)],
            DamagePattern::WithLeader => [leader, None],
            DamagePattern::WithUnknownMember { leader, newcomer } => {
                if [leader, newcomer].iter().all(|at| members.peers.contains(&self.servers[*at].id))
                {
                    self.harm(leader, DiskDamage::Everything);
                    self.isolate(newcomer, self.now + Duration::from_millis(900));
                }
                return;
            }
            DamagePattern::Alone => [None, None],
        };
        let may_be_hit = |at: &usize| {
            let server = &self.servers[*at];
            server.running.is_some()
                && members.peers.contains(&server.id)
                && !spared.contains(&Some(*at))
        };
        let candidates: Vec<usize> = (0..SERVERS).filter(may_be_hit).collect();
        if candidates.is_empty() {
            return;
        }
        let at = candidates[self.random.below(candidates.len() as u64) as usize];

        let harms =
            [DiskDamage::Tail, DiskDamage::Votes, DiskDamage::Snapshot, DiskDamage::Everything];
        let harm = match pattern {
            DamagePattern::WithLateEntries(_) => DiskDamage::Tail,
            _ => harms[self.random.below(4) as usize],
        };
        self.harm(at, harm);

        // Some of the entries that are still in transit to the member arrive after its restart.
        let last_seen = std::mem::take(&mut self.servers[at].last_seen);
        let late = match pattern {
            DamagePattern::WithFormerLeader(_) => 0,
            _ => self.random.below(last_seen.len() as u64 + 1) as usize,
        };
        for message in last_seen.into_iter().take(late) {
            let delay = Duration::from_millis(20 + self.random.below(30));
            self.after(delay, SimEvent::Message(at, message));
        }

        match (pattern, leader) {
            (DamagePattern::WithLeader | DamagePattern::WithLateEntries(_), Some(leader)) => {
                self.crash(leader, true, 1000)
            }
            (DamagePattern::WithFormerLeader(former), _) => {
                let end = self.now + Duration::from_millis(400);
                for other in (0..SERVERS).filter(|other| ![at, former].contains(other)) {
                    for side in [at, former] {
                        self.network.block(other, side, end);
                        self.network.block(side, other, end);
                    }
                }
            }
            _ => {}
        }
    }

    /// Changes the set of wanted members. Occasionally all members except the leader are replaced
    /// by new members. If these were added together, they would form a majority that has no member
    /// in common with the old majority.
    fn change_wanted(&mut self, at: usize) {
        let fewest = if self.managed { 1 } else { 2 };
        let leader = match self.leader() {
            Some(leader) if self.random.below(3) == 0 => leader,
            _ => {
                if !self.wanted.insert(at) && self.wanted.len() > fewest {
                    self.wanted.remove(&at);
                }
                return;
            }
        };

        let members = &self.members.1.peers;
        let is_member = |at: &usize| members.contains(&self.servers[*at].id);
        let (old, new): (Vec<usize>, Vec<usize>) = (0..SERVERS).partition(is_member);
        if let ([first, second], [newcomer, ..]) = (old.as_slice(), new.as_slice())
            && self.managed
            && !self.options.is_mixed
            && self.random.below(2) == 0
        {
            let delay = Duration::from_millis(250);
            self.wanted.insert(*newcomer);
            self.isolate(if *first == leader { *second } else { *first }, self.now + delay);
            let pattern = DamagePattern::WithUnknownMember { leader, newcomer: *newcomer };
            return self.after(delay, SimEvent::Damage(pattern));
        }

        self.wanted.extend(new.iter().take(2));
        let end = self.now + Duration::from_millis(900);
        for old in old.into_iter().filter(|old| *old != leader) {
            for new in new.iter().chain([&leader]) {
                self.network.block(old, *new, end);
                self.network.block(*new, old, end);
            }
        }
    }

    /// Ends all faults and starts everything that is down.
    pub(super) fn heal(&mut self) {
        self.faults = Faults::none();
        self.has_successions = false;
        self.succession = None;
        self.network.heal();
        for at in 0..SERVERS {
            self.servers[at].paused_until = Time::ZERO;
            if self.servers[at].was_member {
                self.after(Duration::ZERO, SimEvent::Start(at));
            }
        }
    }
}
