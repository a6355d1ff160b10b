//! Scenarios that random faults rarely produce. In each, a leader is cut off with entries that no
//! other member has, and a successor is elected. Every fourth seed runs these and no other faults.

use std::time::Duration;

use super::fault_injection::DamagePattern;
use super::{SERVERS, SimEvent, World};
use crate::Outgoing;
use crate::sim::disk::DiskDamage;

/// What happens after the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// The former leader's disk is still busy with its last entries when they are replaced.
    LateSync,
    /// The former leader leads again, sends its old entries to a majority, and fails before that
    /// majority has an entry of the former leader's new term. Then the intermediate leader, which
    /// has an entry of its own, comes back.
    OldTerms,
    /// A voter forgets its vote and meets the former leader.
    ForgottenVote,
}

pub(super) struct Succession {
    scenario: Scenario,
    former: usize,
    successor: Option<usize>,
}

impl World {
    /// Starts a random scenario, replacing the previous one.
    pub(super) fn begin_succession(&mut self) {
        self.succession = None;
        let Some(former) = self.leader() else { return };
        let scenario = match self.random.below(4) {
            0 => Scenario::LateSync,
            1 => Scenario::OldTerms,
            2 => Scenario::ForgottenVote,
            _ => return self.plan_late_entries(former),
        };
        if scenario == Scenario::LateSync {
            // By then, the former leader is syncing entries that no other member has.
            self.after(Duration::from_millis(50), SimEvent::SlowDisk(former));
        }
        self.isolate(former, self.now + Duration::from_secs(1));
        self.succession = Some(Succession { scenario, former, successor: None });
    }

    /// Schedules a scenario in which one member lags behind, another member loses the end of its
    /// log and receives old messages, and the leader is gone.
    fn plan_late_entries(&mut self, leader: usize) {
        let members = &self.members.1.peers;
        let others: Vec<usize> = (0..SERVERS)
            .filter(|at| *at != leader && members.contains(&self.servers[*at].id))
            .collect();
        if others.is_empty() {
            return;
        }
        let behind = others[self.random.below(others.len() as u64) as usize];
        let soon = Duration::from_millis(50 + self.random.below(100));
        self.isolate(behind, self.now + soon);
        self.after(soon, SimEvent::Damage(DamagePattern::WithLateEntries(behind)));
    }

    /// Continues the scenario when a successor is elected, before any member hears from it.
    pub(super) fn record_leader(&mut self, at: usize) {
        let Some(succession) = &mut self.succession else { return };
        if succession.successor.is_some() || succession.former == at {
            return;
        }
        succession.successor = Some(at);
        let scenario = succession.scenario;
        let former = succession.former;
        self.network.heal();
        if scenario != Scenario::LateSync {
            self.isolate(at, self.now + Duration::from_secs(1));
        }
        let members = &self.members.1.peers;
        let voter = (0..SERVERS).find(|other| {
            ![at, former].contains(other) && members.contains(&self.servers[*other].id)
        });
        if let Some(voter) = voter
            && scenario == Scenario::ForgottenVote
            && self.may_damage()
        {
            let harm = [DiskDamage::Votes, DiskDamage::Everything][self.random.below(2) as usize];
            self.harm(voter, harm);
        }
    }

    /// Whether a member confirms an entry of an earlier term to the former leader, which leads
    /// again.
    pub(super) fn confirms_old_entry(&self, at: usize, message: &Outgoing) -> bool {
        let Some(Succession { scenario: Scenario::OldTerms, former, successor: Some(_) }) =
            self.succession
        else {
            return false;
        };
        let (Outgoing::AppendEntryResponse { response, .. }, Some(it)) =
            (message, &self.servers[at].running)
        else {
            return false;
        };
        response.success
            && response.position.term < it.raft.hard_state().term
            && it.raft.leader() == Some(self.servers[former].id)
    }

    /// Cuts the former leader off again, and brings the intermediate leader back.
    pub(super) fn end_succession(&mut self) {
        if let Some(Succession { former, .. }) = self.succession.take() {
            self.network.heal();
            self.isolate(former, self.now + Duration::from_millis(900));
        }
    }
}
