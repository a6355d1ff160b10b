//! Controls which groups this server leads: requested step-downs, lame duck mode, observers, broken
//! routes, and leader balancing after a restart.
//!
//! Invariant: when this server gains or loses the permission to lead, each affected group stays in
//! the unchecked set or the pending queue until the change has been applied to the group.

use super::Assets;
use super::lame_duck::LameDuck;
use crate::meta::nodes::peer_id;
use cluster_raft::State;
use cluster_raft::types::PeerId;
use cluster_replication::context::ReplicationContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::successors::Successor;
use jetstream::shard::{GroupId, Level};
use jetstream_api::config::Placement;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Leader balancing starts this long after a server joins, by which time the server has opened its
/// groups.
const BALANCE_AFTER: Time = Time::from_secs(3);
/// Balancing ends this long after its start or its last transfer; [`BalancingRound::movable`] limits the
/// number of transfers. Outside this period, leaders stay where operators put them.
const BALANCE_FOR: Time = Time::from_secs(60);
/// A server transfers a group to a peer if, among the groups that the two servers share, the server
/// leads at least this many more than the peer. The threshold grows by 1 for every
/// `GROUPS_PER_IMBALANCE` groups in use, because among thousands of groups chance alone causes
/// larger differences.
const IMBALANCE: i64 = 3;
const GROUPS_PER_IMBALANCE: i64 = 50;

/// A shard waits longer between leader counts the more groups it has, because counting takes
/// milliseconds. The wait grows by one [`COUNT_INTERVAL`] per this number of groups.
const GROUPS_PER_COUNT: usize = 2_000;
/// After each count, a shard transfers one additional group per this number of groups that it has,
/// up to `MAX_BALANCED_PER_COUNT`. The limit exists because the restarted server is still opening
/// logs, and a transfer that takes too long ends in an election.
const GROUPS_PER_TRANSFER: usize = 100;
const MAX_BALANCED_PER_COUNT: usize = 32;
const COUNT_INTERVAL: Time = Time::from_millis(250);

/// The number of quiescent groups that a shard transfers at once when it must give up leadership.
/// The shard transfers `TRANSFERS_PER_TICK` more at each tick without a backlog of writes. Each
/// transfer keeps three servers busy for seconds. Groups that remain at shutdown hold an election,
/// as after a crash.
const FIRST_TRANSFERS: usize = if cfg!(test) { 8 } else { 256 };
const TRANSFERS_PER_TICK: usize = if cfg!(test) { 2 } else { 32 };

/// How long a route must have been known as broken before each round of transfers.
const BROKEN_ROUTE_INTERVAL: Time = Time::from_millis(2_500);
/// The minimum time between two transfers of the same group for a broken route. A transfer can fail
/// because the successor is an observer or lags.
const BROKEN_ROUTE_RETRY: Time = Time::from_secs(20);

/// The leadership transfers of a server that has a broken route.
struct BrokenRoute {
    round_due: Time,
    /// The time of each group's transfer, for transfers within the last [`BROKEN_ROUTE_RETRY`].
    transferred: BTreeMap<GroupId, Time>,
}

/// A round of leader balancing in progress.
struct BalancingRound {
    from: Time,
    until: Time,
    count_due: Time,
    /// The groups that existed when the server joined, and have not been transferred since. Each
    /// group is transferred only once, because the successor may be an observer that declines.
    /// Groups that were created later are excluded, because they could elect the new server
    /// themselves and would prolong the balancing indefinitely.
    movable: BTreeSet<GroupId>,
}

/// Tracks the reasons why this server may not lead, and transfers leadership accordingly.
#[derive(Default)]
pub(crate) struct Leadership {
    pub lame_duck: LameDuck,
    /// The groups that have not been updated since this server's permission to lead changed.
    unchecked: BTreeSet<GroupId>,
    /// The quiescent groups that this server still leads although it must not. Groups with clients
    /// come first.
    pending: VecDeque<GroupId>,
    /// How many of the pending groups may be transferred now.
    allowed_transfers: usize,
    /// Accounts whose leafnode connection is down.
    observed_accounts: BTreeSet<String>,
    /// Accounts that will be added to `observed_accounts`, each with the time at which that
    /// happens.
    observed_from: BTreeMap<String, Time>,
    balancing: Option<BalancingRound>,
    broken_route: Option<BrokenRoute>,
}

impl Leadership {
    pub(crate) fn new() -> Leadership {
        Leadership { allowed_transfers: FIRST_TRANSFERS, ..Leadership::default() }
    }

    pub(crate) fn is_lame_duck(&self) -> bool {
        self.lame_duck.has_begun()
    }

    /// Schedules leader balancing, because a server has joined and does not lead any group yet.
    pub(crate) fn balance_soon(&mut self, assets: &Assets, now: Time) {
        let from = now + BALANCE_AFTER;
        self.balancing = Some(BalancingRound {
            from,
            until: from + BALANCE_FOR,
            count_due: now,
            movable: assets.registry().iter().map(|(id, _)| id).collect(),
        });
    }

    /// Returns whether [`Leadership::check_observed`] has something to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.unchecked.is_empty() || (!self.pending.is_empty() && self.allowed_transfers > 0)
    }

    /// Returns whether this server must not lead a group.
    pub(crate) fn must_observe(&self, id: GroupId, assets: &Assets) -> bool {
        let account = assets.registry().get(id).map(|group| &group.asset.account);
        self.is_lame_duck()
            || account.is_some_and(|account| self.observed_accounts.contains(account))
    }

    /// Makes this server an observer of a group if the server must not lead the group.
    pub(crate) fn apply_observer_rules(
        &self,
        id: GroupId,
        assets: &mut Assets,
        cx: &mut ReplicationContext<'_>,
    ) {
        // A group with a single member has no other member that could lead.
        let has_others = cx.groups.raft(id).is_some_and(|raft| raft.members().cluster_size > 1);
        if has_others && self.must_observe(id, assets) {
            assets.withdraw(id, cx);
        }
    }

    /// Transfers the leadership of all groups, and stops campaigning. The replicas keep running and
    /// count towards quorums. Returns `true` if some groups remain for the next turn; see also
    /// [`FIRST_TRANSFERS`].
    pub(crate) fn enter_lame_duck(
        &mut self,
        assets: &mut Assets,
        cx: &mut ReplicationContext<'_>,
    ) -> bool {
        if !self.is_lame_duck() {
            self.lame_duck.begin(cx.time);
            self.unchecked = assets.registry().iter().map(|(id, _)| id).collect();
        }

        self.check_observed(assets, cx)
    }

    /// Applies a change of [`Leadership::must_observe`] to the next batch of groups. Returns
    /// [`Leadership::has_work`], which is `true` if another call is needed.
    pub(crate) fn check_observed(
        &mut self,
        assets: &mut Assets,
        cx: &mut ReplicationContext<'_>,
    ) -> bool {
        let mut served = 0;
        while self.has_work() && !cx.out.is_turn_over_after(served) {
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

    fn check(&mut self, id: GroupId, assets: &mut Assets, cx: &mut ReplicationContext<'_>) {
        let raft = cx.groups.raft(id);
        if !self.must_observe(id, assets) {
            cx.with_raft(id, |raft, now, _| raft.set_observer(false, now));
        } else if !raft.is_some_and(|raft| raft.state() == State::Leader && raft.is_quiescent()) {
            self.apply_observer_rules(id, assets, cx);
        } else if assets.replicas().has_clients(id, cx.time) {
            self.pending.push_front(id);
        } else {
            self.pending.push_back(id);
        }
    }

    /// Stops this server from leading an account's groups after `delay`, or allows leading again if
    /// `delay` is `None` (`jetstream_cluster_migrate`).
    pub(crate) fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        assets: &mut Assets,
        cx: &mut ReplicationContext<'_>,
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

    pub(crate) fn tick_observers(&mut self, assets: &mut Assets, cx: &mut ReplicationContext<'_>) {
        if !cx.groups.work().has_backlog() {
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
        cx: &mut ReplicationContext<'_>,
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

    /// Transfers leadership while this server has no route to a running server, because the clients
    /// of that server cannot reach the leaders here. RAFT notices the broken route only in groups
    /// that include both servers.
    pub(crate) fn tick_broken_route(
        &mut self,
        assets: &mut Assets,
        cx: &mut ReplicationContext<'_>,
    ) {
        if !has_broken_route(cx) {
            self.broken_route = None;
            return;
        }
        let round_due = cx.time + BROKEN_ROUTE_INTERVAL;
        let route = self
            .broken_route
            .get_or_insert(BrokenRoute { round_due, transferred: BTreeMap::new() });
        if cx.time < route.round_due {
            return;
        }
        route.round_due = round_due;
        route.transferred.retain(|_, at| cx.time < *at + BROKEN_ROUTE_RETRY);

        let led = assets.registry().iter().filter(|(_, group)| group.leads.is_some());
        let mut led: Vec<GroupId> = led.map(|(id, _)| id).collect();
        led.retain(|id| !route.transferred.contains_key(id));
        led.sort_by_cached_key(|id| !assets.replicas().has_clients(*id, cx.time));

        let with_successor = |id| {
            let best = *assets.replicas().successors(id, cx).first()?;
            best.can_serve().then_some((id, best.peer))
        };
        let transfers: Vec<_> =
            led.into_iter().filter_map(with_successor).take(FIRST_TRANSFERS).collect();
        if !transfers.is_empty() {
            let count = transfers.len();
            let text = format!(
                "No route to a running server; transferring leadership of {count} RAFT groups"
            );
            cx.out.log(Level::Warn, &text);
        }
        for (id, peer) in transfers {
            route.transferred.insert(id, cx.time);
            assets.transfer(id, Some(peer), cx);
        }
    }

    /// Transfers leadership to the peer that leads the fewest of the groups that it shares with
    /// this server. Only groups with clients are counted and moved, because an idle leader costs
    /// nothing.
    pub(crate) fn tick_balance(&mut self, assets: &mut Assets, cx: &mut ReplicationContext<'_>) {
        let now = cx.time;
        self.balancing.take_if(|balancing| balancing.until <= now);
        let Some(balancing) = self.balancing.as_mut().filter(|it| it.count_due <= now) else {
            return;
        };
        // Postpone balancing while a catch-up window is full. A new leader would restart the
        // catch-up, and its election would wait behind the queued bytes.
        if cx.groups.windows().is_any_full() {
            balancing.from = now + BALANCE_AFTER;
            balancing.until = balancing.from + BALANCE_FOR;
            return;
        }
        let groups = assets.replicas().count();
        balancing.count_due = now + COUNT_INTERVAL * (groups / GROUPS_PER_COUNT) as u32;

        // For each peer, the number of shared groups that this server leads minus the number that
        // the peer leads, and the groups that the peer could take over.
        let mut surplus: BTreeMap<PeerId, (i64, Vec<GroupId>)> = BTreeMap::new();
        let mut in_use = 0;
        for (id, group) in assets.registry().iter() {
            let Some(raft) = cx.groups.raft(id) else { continue };
            if !assets.replicas().has_clients(id, now) {
                continue;
            }
            in_use += 1;
            if let Some(leader) = raft.leader().filter(|leader| *leader != cx.facts.own) {
                surplus.entry(leader).or_default().0 -= 1;
            }

            let is_free = group.leads.is_some()
                && balancing.movable.contains(&id)
                && !assets.owes_reply(id)
                && assets.migrations().status(id).is_none();
            for successor in assets.replicas().successors(id, cx) {
                let (count, candidates) = surplus.entry(successor.peer).or_default();
                *count += 1;
                if is_free && successor.is_seamless() {
                    candidates.push(id);
                }
            }
        }

        // Use the surplus of the whole server. Every shard has published its own surplus before any
        // shard starts to transfer groups.
        let shared = cx.facts.shared.clone();
        let mut by_shard = shared.surplus_leaders.lock();
        let mut own: BTreeMap<PeerId, i64> =
            surplus.iter().map(|(peer, (count, _))| (*peer, *count)).collect();
        by_shard.insert(cx.facts.shard.index, own.clone());
        let total = |peer| by_shard.values().filter_map(|counts| counts.get(&peer)).sum::<i64>();

        let offers = surplus
            .into_iter()
            .filter(|(_, (_, ids))| !ids.is_empty())
            .map(|(peer, (_, ids))| (total(peer), peer, ids));
        let least = IMBALANCE + in_use * by_shard.len() as i64 / GROUPS_PER_IMBALANCE;
        let best = offers.max().filter(|(excess, ..)| *excess >= least && balancing.from <= now);
        let Some((excess, peer, mut ids)) = best else { return };

        // Other servers transfer leadership at the same time, so move only part of the difference.
        let limit = 1 + (groups / GROUPS_PER_TRANSFER).min(excess as usize / 8);
        let ids = ids.split_off(ids.len().saturating_sub(limit.min(MAX_BALANCED_PER_COUNT)));
        let moved = ids.len() as i64;

        // Update the published surplus, so that other shards do not also transfer groups for it.
        for (other, count) in &mut own {
            // Each group that this server loses is gained by the successor, so the transfer counts
            // twice for the successor.
            *count -= moved * if *other == peer { 2 } else { 1 };
        }
        by_shard.insert(cx.facts.shard.index, own);
        drop(by_shard);

        balancing.until = now + BALANCE_FOR;
        for id in ids {
            balancing.movable.remove(&id);
            assets.transfer(id, Some(peer), cx);
        }
    }

    /// Panics if the state is inconsistent.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.allowed_transfers <= FIRST_TRANSFERS,
            "{} transfers at once",
            self.allowed_transfers
        );
        assert!(
            self.observed_accounts.iter().all(|it| self.observed_from.contains_key(it)),
            "an account is observed without a cause"
        );
        assert!(
            self.balancing.as_ref().is_none_or(|it| it.from <= it.until),
            "a balancing ends before it begins"
        );
    }
}

/// Returns whether this server is impaired because it cannot reach another server of its cluster,
/// or because a route keeps stalling. A stalled disk is handled by RAFT instead, which compares the
/// disk with the followers' disks.
fn has_broken_route(cx: &ReplicationContext<'_>) -> bool {
    let Some(own) = cx.facts.nodes.get(cx.facts.own) else { return false };
    let is_near = |peer: &PeerId| {
        cx.facts.nodes.get(*peer).is_none_or(|node| node.cluster == cx.facts.settings.cluster)
    };
    !cx.out.has_stalled_disk()
        && (own.has_stalling_route || (own.is_cut_off && own.status.missing.iter().any(is_near)))
}

/// Returns the member that matches the `placement` of a step-down request, or an error if no member
/// matches.
pub(crate) fn requested_successor(
    placement: &Placement,
    members: &[PeerId],
    ranked: &[Successor],
    facts: &ClusterFacts,
) -> Result<PeerId, ApiError> {
    let refuse = |text: String| ErrorKind::ClusterNoPeers.with(text);
    if !placement.preferred.is_empty() {
        let (name, peer) = (&placement.preferred, peer_id(&placement.preferred));
        return if peer == facts.own {
            Err(refuse(format!("preferred server {name:?} is already leader")))
        } else if members.contains(&peer) {
            Ok(peer)
        } else {
            Err(refuse(format!("preferred server {name:?} not known")))
        };
    }

    let suits = |peer: &PeerId| {
        facts.nodes.get(*peer).is_some_and(|node| {
            node.online
                && (placement.cluster.is_empty() || placement.cluster == node.cluster)
                && placement.tags.iter().all(|tag| node.tags.contains(&tag.to_lowercase()))
        })
    };
    let found = ranked.iter().map(|it| it.peer).find(suits);
    found.ok_or_else(|| refuse("no replacement peer connected".to_owned()))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::large_streams::{CONSUMERS, crowded};
    use crate::shard::tests::moves::with_messages;
    use crate::shard::tests::operator::assert_has;
    use crate::shard::tests::quiescence::{add_consumers, led_by, name, unused};
    use crate::shard::tests::script::error_code;
    use crate::shard::tests::sharding::with_streams;
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn lame_duck_server_gets_no_new_streams_and_leads_no_group() {
        let mut cluster = with_messages(TestCluster::new(3), json!({}));
        let leader = cluster.leading("");
        cluster.drain(leader);
        for n in 0..6 {
            let name = format!("T{n}");
            cluster.add_stream(json!({ "name": name, "num_replicas": 1 }));
            assert_ne!(cluster.peers(&name), [leader]);
        }
        // With two observers, only the third server can be elected.
        let next = cluster.leading("");
        cluster.drain(next);
        assert_eq!(["", "S", "S.c"].map(|asset| cluster.leading(asset)), [3 - leader - next; 3]);
    }

    #[test]
    #[ignore = "long"]
    fn server_gives_up_leadership_after_its_leafnode_connection_stays_down() {
        let mut servers = TestCluster::with_stream(json!({ "num_replicas": 2 }));
        servers.add_consumer(json!({}));
        let cut = servers.leader("S.c");
        servers.inside(cut, "S", |cluster, cx| {
            cluster.leadership.observe_account(
                "A",
                Some(Duration::from_secs(5)),
                cluster.assets,
                cx,
            )
        });
        servers.seconds(4);
        assert_eq!(servers.leader("S.c"), cut);
        for _ in 0..3 {
            servers.seconds(2);
            servers.settled("S.c");
            assert_ne!(servers.leader("S.c"), cut);
            servers.step_down("S.c");
        }
        servers.inside(cut, "S", |cluster, cx| {
            cluster.leadership.observe_account("A", None, cluster.assets, cx)
        });
        servers.settled("S.c");
        servers.make_leader("S.c", cut);
    }

    #[test]
    #[ignore = "long"]
    fn a_server_in_lame_duck_mode_transfers_its_groups_in_batches() {
        let mut cluster = crowded(3);
        cluster.shorten_turns();
        let led = |cluster: &TestCluster, server| {
            let clusters = cluster.shards(server).iter().filter_map(|shard| shard.role.streams());
            let led = clusters.map(|it| {
                let (replicas, services) = (it.assets.replicas(), &it.services);
                let leader = |id| services.groups.raft(id).and_then(|raft| raft.leader());
                let consumers =
                    replicas.groups().into_iter().filter(|id| replicas.consumer(*id).is_some());
                consumers.filter(|id| leader(*id) == Some(services.facts.own)).count()
            });
            led.sum::<usize>()
        };
        let duck = (0..3).max_by_key(|server| led(&cluster, *server)).expect("a server");
        let before = led(&cluster, duck);
        cluster.drive_all(duck, |member, now, out| _ = member.enter_lame_duck(now, out));
        assert!(led(&cluster, duck) + 2 >= before);
        cluster.seconds(2);
        assert_eq!((led(&cluster, duck), (0..3).map(|it| led(&cluster, it)).sum()), (0, CONSUMERS));
    }

    #[test]
    #[ignore = "long"]
    fn a_step_down_hands_over_to_a_peer_that_fits_its_placement() {
        let mut cluster = TestCluster::super_cluster(&[3, 2]);
        cluster.add_stream(json!({ "retention": "interest" }));
        cluster.add_consumer(json!({}));
        for (asset, call) in
            [("S", "STREAM.LEADER.STEPDOWN.S"), ("S.c", "CONSUMER.LEADER.STEPDOWN.S.c")]
        {
            cluster.make_leader(asset, 0);
            for placement in [
                json!({ "cluster": "unknown" }),
                json!({ "cluster": "C1" }),
                json!({ "preferred": "unknown" }),
                json!({ "preferred": "s0" }),
                json!({ "tags": ["unknown"] }),
                json!({ "tags": ["s1", "s2"] }),
            ] {
                assert_has!(cluster.call(call, json!({ "placement": placement })), { "error": { "code": 400, "err_code": 10005 } });
            }
            for (placement, successors) in [
                (json!({ "tags": ["s1"] }), 1..2),
                (json!({ "tags": ["s2", "C0"] }), 2..3),
                (json!({ "cluster": "C0", "tags": ["s0"] }), 0..1),
                (json!({ "cluster": "C0" }), 1..3),
            ] {
                cluster.call_ok(call, json!({ "placement": placement }));
                cluster.seconds(1);
                assert!(successors.contains(&cluster.leader(asset)), "{placement}");
            }
        }
    }

    /// No single shard leads three more groups than a peer, but the server as a whole does.
    #[test]
    #[ignore = "long"]
    fn leader_balancing_counts_the_leaders_on_all_shards_of_a_server() {
        let mut cluster = with_streams([16; 3], 6, 3);
        cluster.stop(2);
        // Simulated servers keep their ids. A real server restarts with a new id, which starts the
        // balancing.
        let earlier =
            json!({ "server": { "name": "s2", "id": "OLD", "cluster": "C", "flags": 1 } });
        cluster.publish_as_system(0, "$SYS.SERVER.OLD.STATSZ", "", earlier.to_string().as_bytes());
        cluster.seconds(12);
        cluster.start(2);
        cluster.seconds(30);
        let led = |server| {
            let counts = cluster.shards(server).iter().map(|shard| shard.leader_counts());
            counts.map(|(streams, consumers)| streams + consumers).sum::<usize>()
        };
        assert!((0..3).all(|server| (3..=5).contains(&led(server))), "{:?}", [0, 1, 2].map(led));
    }

    #[test]
    #[ignore = "long"]
    fn lame_duck_mode_transfers_groups_in_batches_starting_with_groups_in_use() {
        let mut cluster = unused(30);
        cluster.pull("c29", json!({ "batch": 1, "expires": 60_000_000_000_u64 }));
        cluster.seconds(1);
        cluster.drain(0);
        assert!((10..=16).contains(&led_by(&cluster, 0, 30)), "{}", led_by(&cluster, 0, 30));
        assert_ne!(cluster.leading(&name(29)), 0);
        cluster.wait_until("all transfers", |cluster| led_by(cluster, 0, 30) == 0);
    }

    #[test]
    #[ignore = "long"]
    fn groups_that_were_not_transferred_before_shutdown_elect_new_leaders() {
        let mut cluster = unused(30);
        cluster.stop(0);
        cluster
            .wait_until("leaders", |cluster| led_by(cluster, 1, 30) + led_by(cluster, 2, 30) == 30);
    }

    #[test]
    #[ignore = "long"]
    fn leader_balancing_moves_only_consumers_in_use_to_a_restarted_server() {
        let mut cluster = unused(24);
        cluster.stop(2);
        // A real server comes back with a new id, which starts the balancing.
        let earlier =
            json!({ "server": { "name": "s2", "id": "OLD", "cluster": "C", "flags": 1 } });
        cluster.publish_as_system(0, "$SYS.SERVER.OLD.STATSZ", "", earlier.to_string().as_bytes());
        cluster.seconds(12);
        cluster.fill(0..1);
        (0..12).for_each(|number| assert_eq!(cluster.consume(&format!("c{number}"), 1).len(), 1));
        cluster.start(2);
        cluster.seconds(30);
        assert!(led_by(&cluster, 2, 12) >= 2);
        assert_eq!(led_by(&cluster, 0, 24) - led_by(&cluster, 0, 12), 12);
    }

    /// Regression test: every transfer prolonged the balancing, and new consumers supplied further
    /// transfers.
    #[test]
    #[ignore = "long"]
    fn balancing_does_not_move_groups_created_after_it_started() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.inside(0, "S", |shard, cx| shard.leadership.balance_soon(shard.assets, cx.time));
        add_consumers(&mut cluster, 0..6);
        (0..6).for_each(|number| cluster.hand_over(&name(number), 0));
        cluster.seconds(10);
        assert_eq!(led_by(&cluster, 0, 6), 6);
    }

    #[test]
    #[ignore = "long"]
    fn balancing_moves_a_group_only_after_its_replies_are_sent() {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        add_consumers(&mut cluster, 0..6);
        cluster.hand_over("S", 1);
        (0..6).for_each(|number| cluster.hand_over(&name(number), 0));

        let inbox = cluster.subscribe(0, "updated");
        cluster.drop_messages("$JSC.KNOWS.", None);
        for name in (0..6).map(|number| format!("c{number}")) {
            let config = json!({ "durable_name": name, "ack_policy": "explicit" });
            let body = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.{name}"), "updated", "", &body);
        }
        cluster.inside(0, "S", |shard, cx| shard.leadership.balance_soon(shard.assets, cx.time));
        cluster.seconds(10);
        assert_eq!(led_by(&cluster, 0, 6), 6);

        cluster.drop_nothing();
        cluster.seconds(5);
        assert_eq!(cluster.take_json(inbox).iter().map(error_code).collect::<Vec<_>>(), [0; 6]);
        assert!(led_by(&cluster, 0, 6) < 6);
    }
}
