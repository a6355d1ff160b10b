//! Which groups this server leads: step-downs on request, lame duck mode, observers, and spreading leaders after
//! a restart.
//!
//! Invariant: after a change of whether this server may lead, each group concerned is among the
//! unchecked or the pending ones until it has followed.

use super::Assets;
use crate::meta::nodes::peer_id;
use crate::meta::placement::shuffle;
use crate::raft::types::PeerId;
use crate::raft::{State, Time};
use crate::shard::{ClusterContext, Settings, is_over_after};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::config::Placement;
use jetstream::shard::GroupId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::PoisonError;

/// Leader balancing starts this long after a server joins, by which time it has opened its groups.
const BALANCE_AFTER: Time = Time::from_secs(3);
/// Balancing ends this long after its start or its last transfer. Otherwise leaders stay where operators put them.
const BALANCE_FOR: Time = Time::from_secs(60);
/// A server transfers a group if, of the groups it shares with a peer, it leads this many more than the peer,
/// and one more for each so many groups in use. Among thousands, chance makes more of a difference than that.
const IMBALANCE: i64 = 3;
const GROUPS_PER_IMBALANCE: i64 = 50;

/// A shard waits [`COUNT_INTERVAL`] for each so many groups before it counts them again, which takes milliseconds.
const GROUPS_PER_COUNT: usize = 2_000;
/// It hands over one more group after each count for so many groups, up to a limit: the server that has
/// returned is still opening logs, and a transfer that takes too long ends in an election.
const GROUPS_PER_TRANSFER: usize = 100;
const MAX_BALANCED_PER_COUNT: usize = 32;
const COUNT_INTERVAL: Time = Time::from_millis(250);

/// Of the quiescent groups that a shard must give up, it transfers so many at once, and so many more at each tick
/// without a backlog of writes. Each keeps three servers busy for seconds. Those that are left at a stop elect as
/// after a kill.
const FIRST_TRANSFERS: usize = if cfg!(test) { 8 } else { 256 };
const TRANSFERS_PER_TICK: usize = if cfg!(test) { 2 } else { 32 };

/// A round of leader balancing in progress.
struct Balancing {
    from: Time,
    until: Time,
    count_due: Time,
    /// Each group is handed over once: the successor may be an observer that does not take it.
    transferred: BTreeSet<GroupId>,
}

/// Why this server may not lead.
pub(crate) struct Leadership {
    is_lame_duck: bool,
    /// The groups that have yet to follow a change of whether this server may lead.
    unchecked: BTreeSet<GroupId>,
    /// Quiescent groups that this server still leads although it must not, those with clients first.
    pending: VecDeque<GroupId>,
    /// How many of them may be transferred now.
    allowed_transfers: usize,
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
            pending: VecDeque::new(),
            allowed_transfers: FIRST_TRANSFERS,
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
        self.balancing = Some(Balancing {
            from,
            until: from + BALANCE_FOR,
            count_due: now,
            transferred: BTreeSet::new(),
        });
    }

    /// Sets whether this server extends its hub's domain. Returns whether that is a change.
    pub fn set_meta_observer(&mut self, observes: bool) -> bool {
        std::mem::replace(&mut self.is_meta_observer, observes) != observes
    }

    /// Whether [`Leadership::check_observed`] has something to do.
    pub fn has_work(&self) -> bool {
        !self.unchecked.is_empty() || (!self.pending.is_empty() && self.allowed_transfers > 0)
    }

    /// Whether this server must not lead a group.
    pub fn must_observe(&self, id: GroupId, assets: &Assets, cx: &ClusterContext<'_>) -> bool {
        let account = assets.registry().get(id).map(|group| &group.asset.account);
        self.is_lame_duck
            || (id == cx.meta.id() && self.is_meta_observer)
            || account.is_some_and(|account| self.observed_accounts.contains(account))
    }

    /// Makes this server an observer of a group, if it has to be one.
    pub fn apply_observer_rules(
        &self,
        id: GroupId,
        assets: &mut Assets,
        cx: &mut ClusterContext<'_>,
    ) {
        // A group of one has no other member to lead it.
        let has_others = cx.groups.raft(id).is_some_and(|raft| raft.members().cluster_size > 1);
        if has_others && self.must_observe(id, assets, cx) {
            assets.withdraw(id, cx);
        }
    }

    /// Transfers leadership of all groups, and stops campaigning. The replicas keep running and count towards quorums.
    /// Returns whether some groups are left for the next turn; see also [`FIRST_TRANSFERS`].
    pub fn enter_lame_duck(&mut self, assets: &mut Assets, cx: &mut ClusterContext<'_>) -> bool {
        if !std::mem::replace(&mut self.is_lame_duck, true) {
            self.unchecked = assets.registry().iter().map(|(id, _)| id).collect();
        }
        cx.nodes.gone(&cx.settings.server_name);
        self.apply_observer_rules(cx.meta.id(), assets, cx);
        self.check_observed(assets, cx)
    }

    /// Makes the next groups follow a change of [`Leadership::must_observe`]. Returns [`Leadership::has_work`].
    pub fn check_observed(&mut self, assets: &mut Assets, cx: &mut ClusterContext<'_>) -> bool {
        let mut served = 0;
        while self.has_work() && !is_over_after(served, cx.out) {
            served += 1;
            if let Some(id) = self.unchecked.pop_first() {
                self.check(id, assets, cx);
            } else if let Some(id) = self.pending.pop_front() {
                self.allowed_transfers -= 1;
                self.apply_observer_rules(id, assets, cx);
            }
        }
        self.has_work()
    }

    fn check(&mut self, id: GroupId, assets: &mut Assets, cx: &mut ClusterContext<'_>) {
        let raft = cx.groups.raft(id);
        if !self.must_observe(id, assets, cx) {
            cx.groups.set_observer(id, false, cx.time, cx.out);
        } else if !raft.is_some_and(|raft| raft.state() == State::Leader && raft.is_quiescent()) {
            self.apply_observer_rules(id, assets, cx);
        } else if assets.replicas().has_clients(id, cx.time) {
            self.pending.push_front(id);
        } else {
            self.pending.push_back(id);
        }
    }

    /// Keeps this server from leading the groups of an account, or lets it again (`jetstream_cluster_migrate`).
    pub fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        assets: &mut Assets,
        cx: &mut ClusterContext<'_>,
    ) {
        let pending = &mut self.observed_from;
        match delay {
            Some(delay) => {
                pending.entry(account.to_owned()).or_insert(cx.time + delay);
            }
            None => {
                pending.remove(account);
                self.set_observed(account, false, assets, cx);
            }
        }
    }

    pub fn tick_observers(&mut self, assets: &mut Assets, cx: &mut ClusterContext<'_>) {
        if !cx.groups.has_backlog() {
            self.allowed_transfers =
                FIRST_TRANSFERS.min(self.allowed_transfers + TRANSFERS_PER_TICK);
        }
        let due = self.observed_from.iter().filter(|(_, from)| **from <= cx.time);
        for account in due.map(|(account, _)| account.clone()).collect::<Vec<_>>() {
            self.set_observed(&account, true, assets, cx);
        }
    }

    fn set_observed(
        &mut self,
        account: &str,
        observes: bool,
        assets: &mut Assets,
        cx: &mut ClusterContext<'_>,
    ) {
        let accounts = &mut self.observed_accounts;
        let has_changed =
            if observes { accounts.insert(account.to_owned()) } else { accounts.remove(account) };
        if !has_changed {
            return;
        }
        self.unchecked.extend(assets.registry().of_account(account));
        self.check_observed(assets, cx);
    }

    /// Hands groups over to the peer that leads the fewest of the groups that it shares with this server. Only groups
    /// with clients count and move: an idle leader costs nothing.
    pub fn tick_balance(&mut self, assets: &mut Assets, cx: &mut ClusterContext<'_>) {
        let now = cx.time;
        self.balancing.take_if(|balancing| balancing.until <= now);
        let Some(balancing) = self.balancing.as_mut().filter(|it| it.count_due <= now) else {
            return;
        };
        let groups = assets.replicas().count();
        balancing.count_due = now + COUNT_INTERVAL * (groups / GROUPS_PER_COUNT) as u32;
        // For each peer: how many more of the shared groups this server leads, and those that the peer could take.
        let mut surplus: BTreeMap<PeerId, (i64, Vec<GroupId>)> = BTreeMap::new();
        let mut in_use = 0;
        for (id, group) in assets.registry().iter() {
            let raft = cx.groups.raft(id).filter(|_| assets.replicas().has_clients(id, now));
            let Some(raft) = raft else { continue };
            in_use += 1;
            if let Some(leader) = raft.leader().filter(|leader| *leader != cx.own) {
                surplus.entry(leader).or_default().0 -= 1;
            }
            let is_free = group.leads.is_some()
                && !balancing.transferred.contains(&id)
                && assets.migrations().status(id).is_none();
            for replica in raft.replicas().iter().filter(|r| raft.members().peers.contains(&r.peer))
            {
                let (count, candidates) = surplus.entry(replica.peer).or_default();
                *count += 1;
                let is_current = replica.lag == 0
                    && now < replica.last_seen + Time::from_secs(2)
                    && assets.replicas().catch_up_lag(id, replica.peer).is_none();
                if is_free && is_current && cx.nodes.is_online(replica.peer) {
                    candidates.push(id);
                }
            }
        }
        // The surplus of the whole server counts. Every shard has published its own by the time one may act.
        let shared = cx.shards.shared().clone();
        let mut by_shard = shared.surplus_leaders.lock().unwrap_or_else(PoisonError::into_inner);
        let mut own: BTreeMap<PeerId, i64> =
            surplus.iter().map(|(peer, (count, _))| (*peer, *count)).collect();
        by_shard.insert(cx.shard.index, own.clone());
        let total = |peer| by_shard.values().filter_map(|counts| counts.get(&peer)).sum::<i64>();
        let offers = surplus
            .into_iter()
            .filter(|(_, (_, ids))| !ids.is_empty())
            .map(|(peer, (_, ids))| (total(peer), peer, ids));
        let least = IMBALANCE + in_use * by_shard.len() as i64 / GROUPS_PER_IMBALANCE;
        let best = offers.max().filter(|(excess, ..)| *excess >= least && balancing.from <= now);
        let Some((excess, peer, mut ids)) = best else { return };
        // Other servers hand over at the same time, so take only a part of the difference.
        let limit = 1 + (groups / GROUPS_PER_TRANSFER).min(excess as usize / 8);
        let ids = ids.split_off(ids.len().saturating_sub(limit.min(MAX_BALANCED_PER_COUNT)));
        let moved = ids.len() as i64;
        // Other shards must not hand over for the same surplus.
        own.iter_mut()
            .for_each(|(other, count)| *count -= moved * if *other == peer { 2 } else { 1 });
        by_shard.insert(cx.shard.index, own);
        drop(by_shard);
        balancing.transferred.extend(&ids);
        balancing.until = now + BALANCE_FOR;
        ids.into_iter().for_each(|id| assets.transfer(id, Some(peer), cx));
    }
}

/// The member that a request to step down asks for.
pub fn requested_successor(
    id: GroupId,
    placement: &Placement,
    cx: &mut ClusterContext<'_>,
) -> Result<PeerId, ApiError> {
    let mut peers = cx.groups.raft(id).map(|raft| raft.members().peers.clone()).unwrap_or_default();
    let refuse = |text: String| ErrorKind::ClusterNoPeers.with(text);
    if !placement.preferred.is_empty() {
        let (name, peer) = (&placement.preferred, peer_id(&placement.preferred));
        return if peer == cx.own {
            Err(refuse(format!("preferred server {name:?} is already leader")))
        } else if peers.contains(&peer) {
            Ok(peer)
        } else {
            Err(refuse(format!("preferred server {name:?} not known")))
        };
    }
    shuffle(&mut peers, cx.random);
    let suits = |peer: &PeerId| {
        cx.nodes.get(*peer).is_some_and(|node| {
            node.online
                && (placement.cluster.is_empty() || placement.cluster == node.cluster)
                && placement.tags.iter().all(|tag| node.tags.contains(&tag.to_lowercase()))
        })
    };
    let found = peers.into_iter().filter(|peer| *peer != cx.own).find(suits);
    found.ok_or_else(|| refuse("no replacement peer connected".to_owned()))
}

/// The member that is best placed to lead a group next.
pub(super) fn best_successor(id: GroupId, cx: &mut ClusterContext<'_>) -> Option<PeerId> {
    let raft = cx.groups.raft(id)?;
    let mut peers = raft.replicas();
    peers.retain(|found| raft.members().peers.contains(&found.peer));
    shuffle(&mut peers, cx.random);
    // Leafnodes that extend the domain never lead the meta group; they are in other clusters.
    let is_far = |peer| cx.nodes.get(peer).is_none_or(|node| node.cluster != cx.settings.cluster);
    let best = peers
        .iter()
        .min_by_key(|found| (!cx.nodes.is_online(found.peer), is_far(found.peer), found.lag));
    best.map(|found| found.peer)
}
