//! Which groups this server leads: step-downs on request, lame duck mode, observers, and spreading leaders after
//! a restart.

use crate::meta::nodes::peer_id;
use crate::meta::placement::shuffle;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::{ClusterContext, ClusterState, Settings, is_over_after};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::requests::StepdownRequest;
use jetstream::config::Placement;
use jetstream::shard::{GroupId, Level};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;

/// Leader balancing starts this long after a server joins, by which time it has opened its groups.
const BALANCE_AFTER: Time = Time::from_secs(3);
/// Balancing ends this long after its start or its last transfer. Otherwise leaders stay where operators put them.
const BALANCE_FOR: Time = Time::from_secs(60);
/// A server transfers a group if, of the groups it shares with a peer, it leads this many more than the peer.
const IMBALANCE: i64 = 3;

/// A round of leader balancing in progress.
struct Balancing {
    from: Time,
    until: Time,
    /// Each group is handed over once: the successor may be an observer that does not take it.
    transferred: BTreeSet<GroupId>,
}

/// Why this server may not lead.
pub(crate) struct Leadership {
    is_lame_duck: bool,
    /// The groups that have yet to follow a change of whether this server may lead.
    pub unchecked: BTreeSet<GroupId>,
    /// This server extends another cluster's domain over a leafnode; the meta leader is in that cluster.
    is_meta_observer: bool,
    /// Accounts whose leafnode connection is down.
    observed_accounts: BTreeSet<String>,
    /// Accounts that join `observed_accounts` at the given time.
    observed_from: BTreeMap<String, Time>,
    balancing: Option<Balancing>,
}

impl Leadership {
    pub fn new(settings: &Settings) -> Leadership {
        Leadership {
            is_lame_duck: false,
            unchecked: BTreeSet::new(),
            is_meta_observer: settings.is_observer,
            observed_accounts: BTreeSet::new(),
            observed_from: BTreeMap::new(),
            balancing: None,
        }
    }

    pub fn is_meta_observer(&self) -> bool {
        self.is_meta_observer
    }

    /// Schedules leader balancing, because a server has joined that leads nothing yet.
    pub fn balance_soon(&mut self, now: Time) {
        let from = now + BALANCE_AFTER;
        self.balancing =
            Some(Balancing { from, until: from + BALANCE_FOR, transferred: BTreeSet::new() });
    }
}

impl ClusterState {
    /// Serves a request to step down as a group's leader. Does nothing for an asset without a group.
    pub(crate) fn step_down(
        &mut self,
        id: Option<GroupId>,
        StepdownRequest { placement }: StepdownRequest,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let Some(id) = id else { return Ok(()) };
        let successor = placement.map(|placement| self.successor(id, &placement)).transpose()?;
        self.transfer(id, successor, cx);
        Ok(())
    }

    fn successor(&mut self, id: GroupId, placement: &Placement) -> Result<PeerId, ApiError> {
        let mut peers =
            self.groups.raft(id).map(|raft| raft.members().peers.clone()).unwrap_or_default();
        let refuse = |text: String| ErrorKind::ClusterNoPeers.with(text);
        if !placement.preferred.is_empty() {
            let (name, peer) = (&placement.preferred, peer_id(&placement.preferred));
            return if peer == self.own {
                Err(refuse(format!("preferred server {name:?} is already leader")))
            } else if peers.contains(&peer) {
                Ok(peer)
            } else {
                Err(refuse(format!("preferred server {name:?} not known")))
            };
        }
        shuffle(&mut peers, &mut self.random);
        let suits = |peer: &PeerId| {
            self.nodes.get(*peer).is_some_and(|node| {
                node.online
                    && (placement.cluster.is_empty() || placement.cluster == node.cluster)
                    && placement.tags.iter().all(|tag| node.tags.contains(&tag.to_lowercase()))
            })
        };
        let found = peers.into_iter().filter(|peer| *peer != self.own).find(suits);
        found.ok_or_else(|| refuse("no replacement peer connected".to_owned()))
    }

    /// Transfers leadership of a group, if this server leads it. Without a `successor`, prefers a member that is
    /// online, and so not in lame duck mode.
    fn transfer(&mut self, id: GroupId, successor: Option<PeerId>, cx: &mut ClusterContext<'_>) {
        let Some(raft) = self.groups.raft(id) else { return };
        let mut peers = raft.replicas();
        peers.retain(|found| raft.members().peers.contains(&found.peer));
        shuffle(&mut peers, &mut self.random);
        // Leafnodes that extend the domain never lead the meta group; they are in other clusters.
        let is_far =
            |peer| self.nodes.get(peer).is_none_or(|node| node.cluster != self.settings.cluster);
        let best = peers
            .iter()
            .min_by_key(|found| (!self.nodes.is_online(found.peer), is_far(found.peer), found.lag));
        self.hand_over(id, successor.or(best.map(|found| found.peer)), cx);
    }

    /// Whether this server must not lead a group.
    fn must_observe(&self, id: GroupId) -> bool {
        let leadership = &self.control.leadership;
        let account = self.control.assets.get(id).map(|group| &group.asset.account);
        leadership.is_lame_duck
            || (id == self.meta.id && leadership.is_meta_observer)
            || account.is_some_and(|account| leadership.observed_accounts.contains(account))
    }

    /// Makes this server an observer of a group, if it has to be one.
    pub(crate) fn apply_observer_rules(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        // A group of one has no other member to lead it.
        let has_others = self.groups.raft(id).is_some_and(|raft| raft.members().cluster_size > 1);
        if has_others && self.must_observe(id) {
            self.withdraw(id, cx);
        }
    }

    /// Transfers leadership of a group, and stops campaigning in it.
    pub(crate) fn withdraw(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        self.transfer(id, None, cx);
        let time = cx.time;
        self.groups.call(id, time, cx.out, |raft, _| raft.set_observer(true, time));
    }

    /// Transfers leadership of all groups, and stops campaigning. The replicas keep running and count towards quorums.
    /// Returns whether some groups are left for later turns.
    pub(crate) fn enter_lame_duck(&mut self, cx: &mut ClusterContext<'_>) -> bool {
        if !std::mem::replace(&mut self.control.leadership.is_lame_duck, true) {
            self.control.leadership.unchecked =
                self.control.assets.iter().map(|(id, _)| id).collect();
        }
        self.nodes.gone(&self.settings.server_name);
        self.apply_observer_rules(self.meta.id, cx);
        self.check_observed(cx)
    }

    /// Makes the next groups follow a change of [`ClusterState::must_observe`]. Returns whether any are left.
    pub(crate) fn check_observed(&mut self, cx: &mut ClusterContext<'_>) -> bool {
        let mut served = 0;
        while !is_over_after(served, cx.out)
            && let Some(id) = self.control.leadership.unchecked.pop_first()
        {
            served += 1;
            self.apply_observer_rules(id, cx);
            if !self.must_observe(id) {
                let time = cx.time;
                self.groups.call(id, time, cx.out, |raft, _| raft.set_observer(false, time));
            }
        }
        !self.control.leadership.unchecked.is_empty()
    }

    /// Keeps this server from leading the groups of an account, or lets it again (`jetstream_cluster_migrate`).
    pub(crate) fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        cx: &mut ClusterContext<'_>,
    ) {
        let pending = &mut self.control.leadership.observed_from;
        match delay {
            Some(delay) => {
                pending.entry(account.to_owned()).or_insert(cx.time + delay);
            }
            None => {
                pending.remove(account);
                self.set_observed(account, false, cx);
            }
        }
    }

    pub(crate) fn tick_observers(&mut self, cx: &mut ClusterContext<'_>) {
        let due =
            self.control.leadership.observed_from.iter().filter(|(_, from)| **from <= cx.time);
        for account in due.map(|(account, _)| account.clone()).collect::<Vec<_>>() {
            self.set_observed(&account, true, cx);
        }
    }

    fn set_observed(&mut self, account: &str, observes: bool, cx: &mut ClusterContext<'_>) {
        let accounts = &mut self.control.leadership.observed_accounts;
        let has_changed =
            if observes { accounts.insert(account.to_owned()) } else { accounts.remove(account) };
        if !has_changed {
            return;
        }
        self.control.leadership.unchecked.extend(self.control.assets.of_account(account));
        self.check_observed(cx);
    }

    /// Sets whether this server extends its hub's domain, as a leafnode connection has shown.
    pub(crate) fn observe_meta(&mut self, observes: bool, cx: &mut ClusterContext<'_>) {
        if std::mem::replace(&mut self.control.leadership.is_meta_observer, observes) == observes {
            return;
        }
        self.remember_extension(observes, cx);
        if observes {
            let text = "JetStream extends the domain of its leafnode hub: the meta state of this server is reset";
            cx.out.log(Level::Warn, text);
            return self.reset_meta(cx);
        }
        cx.out.log(Level::Info, "Turning JetStream metadata controller Observer Mode off");
        if !self.must_observe(self.meta.id) && self.meta.failure.is_none() {
            let time = cx.time;
            self.groups.call(self.meta.id, time, cx.out, |raft, _| {
                raft.set_observer(false, time);
                raft.campaign(time);
            });
        }
    }

    /// Hands one group over to the peer that leads the fewest of the groups that it shares with this server.
    pub(crate) fn tick_balance(&mut self, cx: &mut ClusterContext<'_>) {
        let now = cx.time;
        self.control.leadership.balancing.take_if(|balancing| balancing.until <= now);
        let Some(balancing) = &self.control.leadership.balancing else { return };
        // For each peer: how many more of the shared groups this server leads, and one that the peer could take.
        let mut surplus: BTreeMap<PeerId, (i64, Option<GroupId>)> = BTreeMap::new();
        for (id, group) in self.control.assets.iter() {
            let Some(raft) = self.groups.raft(id) else { continue };
            if let Some(leader) = raft.leader().filter(|leader| *leader != self.own) {
                surplus.entry(leader).or_default().0 -= 1;
            }
            let is_free = group.leads.is_some()
                && !balancing.transferred.contains(&id)
                && self.control.migrations.status(id).is_none();
            for replica in raft.replicas().iter().filter(|r| raft.members().peers.contains(&r.peer))
            {
                let (count, candidate) = surplus.entry(replica.peer).or_default();
                *count += 1;
                let is_current = replica.lag == 0
                    && now < replica.last_seen + Time::from_secs(2)
                    && self.catch_up_lag(id, &replica.peer.to_string()).is_none();
                if is_free && is_current && self.nodes.is_online(replica.peer) {
                    *candidate = Some(id);
                }
            }
        }
        // The surplus of the whole server counts. Every shard has published its own by the time one may act.
        let shared = self.shards.shared.clone();
        let mut by_shard = shared.surplus_leaders.lock().unwrap_or_else(PoisonError::into_inner);
        let mut own: BTreeMap<PeerId, i64> =
            surplus.iter().map(|(peer, (count, _))| (*peer, *count)).collect();
        by_shard.insert(self.shard.index, own.clone());
        let total = |peer| by_shard.values().filter_map(|counts| counts.get(&peer)).sum::<i64>();
        let offers =
            surplus.into_iter().filter_map(|(peer, (_, id))| Some((total(peer), peer, id?)));
        let best = offers.max().filter(|_| balancing.from <= now);
        let Some((IMBALANCE.., peer, id)) = best else { return };
        // Other shards must not hand over for the same surplus.
        own.iter_mut().for_each(|(other, count)| *count -= if *other == peer { 2 } else { 1 });
        by_shard.insert(self.shard.index, own);
        drop(by_shard);
        if let Some(balancing) = &mut self.control.leadership.balancing {
            balancing.transferred.insert(id);
            balancing.until = now + BALANCE_FOR;
        }
        self.transfer(id, Some(peer), cx);
    }
}
