//! Starts the moves that a balancing or an evacuation has queued. Runs on the meta leader.
//!
//! The queue is part of the assignments, so the next meta leader continues with the same queue.
//!
//! Invariant: a move starts only between servers that no stream is joining or leaving, and only
//! while all target peers of its stream are online. A stream without a leader does not block other
//! streams for long.

use super::evacuation_room::EvacuationRoom;
use super::reconcile::{Reconciler, check_single_move};
use crate::meta::assignment::StreamAssignment;
use crate::meta::assignments::{Assignments, Stream};
use crate::meta::balance::{self, Demand};
use crate::meta::group::{Group, PacedMove};
use crate::meta::op::Op;
use crate::meta::placement::{ChosenPeers, Loads};
use crate::meta::planner::Departure;
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use jetstream::shard::Level;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;

/// The maximum number of moves to start or drop in one round.
const MAX_PER_ROUND: usize = 32;
/// How long a peer change without a leader keeps its servers marked as busy. An election takes less
/// time.
const MAX_LEADERLESS: Time = Time::from_secs(15);

/// The time since which each stream that is changing its peers has had no leader, by group name.
#[derive(Default)]
pub(crate) struct LeaderlessChanges(BTreeMap<String, Time>);

impl LeaderlessChanges {
    fn update(&mut self, assignments: &Assignments, cx: &LeaderContext<'_>) {
        let before = std::mem::take(&mut self.0);
        for stream in assignments.all().map(|it| &*it.assignment) {
            if stream.is_changing() && is_leaderless(stream, cx) {
                let since = before.get(&stream.group.name).copied().unwrap_or(cx.time);
                self.0.insert(stream.group.name.clone(), since);
            }
        }
    }

    fn is_stalled(&self, stream: &StreamAssignment, now: Time) -> bool {
        self.0.get(&stream.group.name).is_some_and(|since| *since + MAX_LEADERLESS <= now)
    }
}

/// Returns whether a stream is replicated and has no leader that subscribes to catch-up requests.
pub(crate) fn is_leaderless(stream: &StreamAssignment, cx: &LeaderContext<'_>) -> bool {
    stream.group.is_replicated()
        && !cx.out.has_literal_interest(&cx.facts.settings.system_account, stream.sync.as_bytes())
}

/// Starts the queued moves that can start now. Streams report their sizes on subjects that begin
/// with `inbox`.
pub(crate) fn start_due(inbox: &str, reconciler: &mut Reconciler, cx: &mut LeaderContext<'_>) {
    // Wait for the reconciler's tasks, because one of them may be about to cancel the queued moves.
    if !cx.meta.leads() || reconciler.has_tasks() {
        return;
    }
    if !has_queued(cx) {
        reconciler.leaderless = LeaderlessChanges::default();
        return;
    }

    let assignments = cx.planned().clone();
    reconciler.leaderless.update(&assignments, cx);
    let mut busy = BTreeSet::new();
    let mut stalled_accounts = BTreeSet::new();
    for stream in assignments.all().map(|it| &*it.assignment) {
        if reconciler.leaderless.is_stalled(stream, cx.time) {
            stalled_accounts.insert(stream.account().to_owned());
        } else {
            busy.extend(changing_peers(stream));
        }
    }
    let room = reconciler.room_mut();
    room.expire(&busy, cx);
    let mut round = Round { busy, may_balance: obstacle(cx).is_none(), loads: None, room, inbox };

    // Accounts with a stalled move go last. Such an account may no longer exist, and for an
    // unreplicated stream that becomes apparent only when the stream moves.
    let mut queued: Vec<&Stream> =
        assignments.all().filter(|it| !it.assignment.group.queued_moves.is_empty()).collect();
    queued.sort_by_key(|it| stalled_accounts.contains(it.assignment.account()));
    let changes = queued.into_iter().filter_map(|stream| round.advance(stream, cx));
    let changes: Vec<StreamAssignment> = changes.take(MAX_PER_ROUND).collect();

    // Drop the clone first, or a proposal would have to copy the assignments that the clone shares.
    drop(assignments);
    for new in changes {
        reconciler.propose_stream_change(new, cx);
    }
}

/// Returns whether any move is queued.
pub(crate) fn has_queued(cx: &LeaderContext<'_>) -> bool {
    cx.planned().all().any(|it| !it.assignment.group.queued_moves.is_empty())
}

/// Returns the reason why no balancing move may start now, or `None` if balancing may proceed.
pub(crate) fn obstacle(cx: &LeaderContext<'_>) -> Option<String> {
    let is_up =
        |peer| cx.facts.nodes.get(peer).is_some_and(|node| node.online && node.room.is_some());
    if let Some(peer) = cx.meta_members().iter().find(|peer| !is_up(**peer)) {
        return Some(format!("server {} is offline", cx.facts.nodes.names(&[*peer])));
    }
    go_server(cx).map(|peer| format!("server {} is a Go server", cx.facts.nodes.name(peer)))
}

/// Returns a Go server in the meta group, if any. A Go server would forget the queue if it became
/// the meta leader.
fn go_server(cx: &LeaderContext<'_>) -> Option<PeerId> {
    let is_go = |peer: &PeerId| cx.facts.nodes.is_old(*peer) || cx.facts.nodes.is_go(*peer);
    cx.meta_members().iter().copied().find(is_go)
}

/// Returns the servers that a stream is joining or leaving.
fn changing_peers(stream: &StreamAssignment) -> impl Iterator<Item = PeerId> {
    let target = stream.target_peers();
    let joining = target.iter().copied().filter(move |peer| stream.is_joining(*peer));
    let leaving = stream.group.peers.iter().copied().filter(move |peer| !target.contains(peer));
    joining.chain(leaving).chain(stream.group.paced_move().map(|it| it.from))
}

/// Proposes to replace a stream's queued moves with `moves`.
pub(crate) fn set_queue(old: &StreamAssignment, moves: Vec<PacedMove>, cx: &mut LeaderContext<'_>) {
    if moves != old.group.queued_moves {
        let group = Group { queued_moves: moves, preferred: None, ..old.group.clone() };
        cx.propose(Op::UpdateStream(old.with_group(group)));
    }
}

/// Queues a stream's move for an evacuation. Drops the stream's balancing moves, because the
/// balancing plan assumed that the evacuated server stays in use.
pub(crate) fn evacuate(
    old: &StreamAssignment,
    evacuation: PacedMove,
    reconciler: &mut Reconciler,
    cx: &mut LeaderContext<'_>,
) {
    let peer = evacuation.from;
    let mut queue = old.group.queued_moves.clone();
    queue.retain(|queued| queued.is_evacuation && queued.from != peer);

    // Do not queue the evacuation behind a change in progress that may be stuck on the server that
    // is being evacuated.
    let cannot_wait =
        old.is_joining(peer) || (old.is_changing() && old.group.paced_move().is_none());
    if old.group.involves(peer) && (cannot_wait || go_server(cx).is_some()) {
        let group = cx.plan(|p, _| p.replace_peers(old, &[peer], Departure::Evacuate, &[]));
        if let Some(group) = check_evacuated(old, peer, group, &mut cx.local()) {
            let group = Group { queued_moves: queue, ..group };
            return reconciler.propose_stream_change(old.with_group(group), cx);
        }
    } else if old.target_peers().contains(&peer) || !queue.is_empty() {
        // If the stream is not on the server, the queue entry only prevents evacuations earlier in
        // the queue from choosing that server as their destination.
        queue.push(evacuation);
    }
    set_queue(old, queue, cx);
}

/// Completes the group that the planner has chosen for an evacuation, and logs a warning if the
/// group lacks a peer.
fn check_evacuated(
    old: &StreamAssignment,
    peer: PeerId,
    group: Option<Group>,
    cx: &mut LocalContext<'_>,
) -> Option<Group> {
    let group = group.filter(|group| check_single_move(group, old.replicas(), cx.facts).is_ok());
    let is_short = |group: &Group| group.target(old.replicas()).len() < old.replicas();
    if group.as_ref().is_none_or(is_short) {
        let (account, name) = (old.account(), old.name());
        let text =
            format!("JetStream cluster could not replace peer for stream '{account} > {name}'");
        cx.out.log(Level::Warn, &text);
    }

    let mut group = group?;
    if is_short(&group) {
        group.excluded.push(peer);
    }
    Some(group)
}

/// A pass over the first queued move of each stream.
struct Round<'a> {
    /// The servers on which no move may start.
    busy: BTreeSet<PeerId>,
    may_balance: bool,
    /// The loads of the servers, computed when a move first needs them.
    loads: Option<Loads>,
    room: &'a mut EvacuationRoom,
    inbox: &'a str,
}

/// The decision about a queued move.
enum MoveDecision {
    Wait,
    /// The move is no longer needed, or no longer possible.
    Drop,
    /// The move starts, with this group and this new peer.
    Start(Box<Group>, Option<PeerId>),
}

impl Round<'_> {
    /// Returns a stream's next assignment if the stream's first queued move starts or is dropped
    /// now.
    fn advance(&mut self, stream: &Stream, cx: &mut LeaderContext<'_>) -> Option<StreamAssignment> {
        let old = &*stream.assignment;
        let (next, rest) = old.group.queued_moves.split_first()?;
        let verdict = match next.to {
            _ if old.is_changing() || old.stream.unsupported().is_some() => MoveDecision::Wait,
            _ if !old.group.has(next.from) => MoveDecision::Drop,
            _ if self.busy.contains(&next.from) || is_leaderless(old, cx) => MoveDecision::Wait,
            Some(to) => self.balance(stream, next, to, cx),
            None => self.evacuate(old, next.from, cx),
        };

        let group = match verdict {
            MoveDecision::Wait => return None,
            MoveDecision::Drop => old.group.clone(),
            MoveDecision::Start(mut group, to) => {
                group.desired.as_mut()?.paced_move = Some(PacedMove { to, ..*next });
                self.busy.insert(next.from);
                self.busy.extend(to);
                *group
            }
        };
        Some(old.with_group(Group { queued_moves: rest.to_vec(), ..group }))
    }

    fn loads(&mut self, cx: &LeaderContext<'_>) -> &Loads {
        let with_consumers = cx.facts.settings.rules.max_ha_assets > 0;
        self.loads.get_or_insert_with(|| cx.planned().loads(with_consumers))
    }

    fn balance(
        &mut self,
        stream: &Stream,
        next: &PacedMove,
        to: PeerId,
        cx: &mut LeaderContext<'_>,
    ) -> MoveDecision {
        if !self.may_balance || self.busy.contains(&to) {
            return MoveDecision::Wait;
        }

        // Check the placement again, because the stream or the destination may have changed since
        // the plan was made.
        let old = &*stream.assignment;
        let loads = self.loads(cx);
        let demand = Demand::default().with(stream, next.bytes);
        let group = cx.plan_with(loads, |planner, _| {
            let choice = &planner.choice;
            let peers =
                balance::replace(choice, stream, &old.group.peers, (next.from, to), demand)?;
            let cluster = choice.nodes.get(to)?.cluster.clone();
            let place = ChosenPeers { peers, cluster, preferred: None };
            planner.update_stream(old, &old.stream.config, &[], Some(place)).ok()
        });
        if let Some(group) = group {
            return MoveDecision::Start(Box::new(group), Some(to));
        }

        let account = old.account();
        let name = old.name();
        let server = cx.facts.nodes.name(to);
        let text = format!(
            "Balancing skipped stream '{account} > {name}': {server} is no longer a suitable \
             destination"
        );
        cx.out.log(Level::Warn, &text);
        MoveDecision::Drop
    }

    fn evacuate(
        &mut self,
        old: &StreamAssignment,
        from: PeerId,
        cx: &mut LeaderContext<'_>,
    ) -> MoveDecision {
        // Wait until the peers are online, because a move without a quorum would block all later
        // moves. The evacuated server itself may be down if the other peers form a quorum.
        let peers = &old.group.peers;
        let is_needed = |peer: &&PeerId| **peer != from || peers.len() <= 2;
        if !peers.iter().filter(is_needed).all(|peer| cx.facts.nodes.is_online(*peer)) {
            return MoveDecision::Wait;
        }

        let Poll::Ready(size) = self.room.poll_size(old, from, self.inbox, &mut cx.local()) else {
            self.busy.insert(from);
            return MoveDecision::Wait;
        };
        // A stream that has not reported its size is placed like a new stream, by its `max_bytes`.
        let bytes = size.unwrap_or(0);
        let members = cx.meta_members().iter().copied();
        let too_small: Vec<PeerId> =
            members.filter(|it| available(*it, old, cx.facts) < bytes).collect();
        let (group, new) = self.replace(old, from, &too_small, cx);
        if new.is_empty() && !self.replace(old, from, &[], cx).1.is_empty() {
            let (account, name) = (old.account(), old.name());
            let text = format!(
                "Evacuation skipped stream '{account} > {name}': no server has room for {bytes} bytes"
            );
            cx.out.log(Level::Warn, &text);
            return MoveDecision::Drop;
        }

        // Wait if recent moves may have used up the destination's space. Only the destination's
        // next statistics show whether enough space is left.
        let is_ready = |peer: &PeerId| {
            !self.busy.contains(peer)
                && cx.facts.nodes.is_online(*peer)
                && bytes.saturating_add(self.room.unreported(*peer))
                    <= available(*peer, old, cx.facts)
        };
        if !new.iter().all(is_ready) {
            // Skip the server's other streams in this round, because trying to place each of them
            // would take long.
            self.busy.insert(from);
            return MoveDecision::Wait;
        }

        let Some(group) = check_evacuated(old, from, group, &mut cx.local()) else {
            return MoveDecision::Drop;
        };
        for peer in &new {
            self.room.record_arrival(*peer, bytes, cx.time);
        }
        MoveDecision::Start(Box::new(group), new.first().copied())
    }

    /// Returns the new group of a stream that leaves `from`, and the group's new peers. A new peer
    /// is neither in `unfit` nor being evacuated itself.
    fn replace(
        &mut self,
        old: &StreamAssignment,
        from: PeerId,
        unfit: &[PeerId],
        cx: &mut LeaderContext<'_>,
    ) -> (Option<Group>, Vec<PeerId>) {
        let mut ignored: Vec<PeerId> = old.group.queued_moves.iter().map(|it| it.from).collect();
        ignored.extend(unfit);
        let loads = self.loads(cx);
        let group = cx.plan_with(loads, |planner, _| {
            planner.replace_peers(old, &[from], Departure::Evacuate, &ignored)
        });
        let target = group.iter().flat_map(|group| group.target(0)).copied();
        let new = target.filter(|peer| !old.group.has(*peer)).collect();
        (group, new)
    }
}

/// Returns the bytes that a server has free for a stream, according to the server's statistics.
fn available(peer: PeerId, stream: &StreamAssignment, facts: &ClusterFacts) -> u64 {
    facts.nodes.get(peer).map_or(0, |node| node.available(stream.stream.config.storage, 0))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::balancing::{finish, grown, progress, slow};
    use crate::shard::tests::membership::{change_meta_leader, dismiss};
    use crate::shard::tests::operator::assert_has;
    use serde_json::{Value, json};

    #[test]
    #[ignore = "long"]
    fn balance_plan_pauses_while_a_server_is_offline_and_survives_a_power_loss() {
        let mut cluster = grown(10, 2);
        assert_has!(cluster.call_as_system("META.BALANCE", Value::Null), { "total": 12 });
        let leader = cluster.meta_leader().expect("a leader");
        cluster.kill(leader, false);
        cluster.seconds(20);

        let paused = progress(&mut cluster);
        assert_eq!(paused["waiting_for"], format!("server s{leader} is offline"));
        cluster.seconds(10);
        assert_eq!(progress(&mut cluster), paused);

        cluster.start(leader);
        cluster.restart_all(true);
        assert_eq!(finish(&mut cluster), [6; 5]);
        (0..10).for_each(|n| assert_eq!(cluster.content(&format!("T{n}")), ["kept"]));
    }

    #[test]
    #[ignore = "long"]
    fn queued_evacuations_do_not_move_streams_to_another_evacuated_server() {
        let mut cluster = grown(6, 2);
        cluster.call_as_system("META.BALANCE", Value::Null);
        dismiss(&mut cluster, "SERVER.EVACUATE", 0);
        dismiss(&mut cluster, "SERVER.EVACUATE", 4);
        change_meta_leader(&mut cluster);
        assert_eq!(finish(&mut cluster), [0, 6, 6, 6, 0]);
    }

    #[test]
    fn a_stream_without_a_quorum_does_not_hold_up_the_evacuation_of_a_dead_server() {
        let mut cluster = grown(3, 1);
        cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s2"] } }));
        cluster.update("S", json!({ "placement": null }));
        cluster.take_down(2);
        dismiss(&mut cluster, "SERVER.EVACUATE", 2);
        cluster.seconds(15);
        assert_has!(progress(&mut cluster), { "remaining": 1, "waiting_for": "server s2 is offline" });

        cluster.start(2);
        assert_eq!(finish(&mut cluster)[2], 0);
    }

    /// Regression test: the move of a removed account's stream never ended, and all other moves
    /// waited for it.
    #[test]
    #[ignore = "long"]
    fn a_stream_without_a_leader_is_reported_and_blocks_no_other_move() {
        for has_begun in [false, true] {
            let mut cluster = grown(3, 1);
            let votes = format!("$NRG.V.{}", cluster.assigned("T0").name);
            cluster.mute(&["ASSIGNMENT.RECONCILE", &votes]);
            if has_begun {
                dismiss(&mut cluster, "SERVER.EVACUATE", 0);
                cluster.wait_until("a move", |it| it.assignment("T0").is_changing());
            }
            cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.T0", "nobody", "", "");
            cluster.seconds(2);
            cluster.mute(&[&votes]);
            if !has_begun {
                dismiss(&mut cluster, "SERVER.EVACUATE", 0);
            }

            cluster.seconds(40);
            let report = progress(&mut cluster);
            assert_has!(report, { "remaining": 1, "waiting_for": "stream 'A > T0' has no leader" });
            assert_eq!(cluster.assignment("T0").is_changing(), has_begun);
            cluster.mute(&[]);
            assert_eq!(finish(&mut cluster), [0, 3, 3, 3]);
        }
    }

    #[test]
    #[ignore = "long"]
    fn evacuation_keeps_the_old_replica_and_serves_consumers_until_the_copy_is_complete() {
        for replicas in [1, 3] {
            let mut cluster = slow(4, replicas);
            cluster.add_consumer(json!({}));
            let leaving = cluster.leader("S");
            dismiss(&mut cluster, "SERVER.EVACUATE", leaving);
            cluster.seconds(8);
            assert_eq!(cluster.hosts("S").len(), replicas + 1);
            assert_has!(cluster.send("s.a", "", "new"), { "seq": 201 });
            assert_eq!(cluster.fetch("c", 201).len(), 201, "{replicas} replicas");
            for name in ["d", "e", "f", "g"] {
                cluster.add_consumer(json!({ "name": name, "num_replicas": 1 }));
                assert_eq!(cluster.fetch(name, 201).len(), 201, "{name}, {replicas} replicas");
            }
            assert_eq!(cluster.hosts("S").len(), replicas + 1);
            assert!(cluster.running(leaving).degraded_streams(cluster.true_now()).is_empty());

            assert_eq!(finish(&mut cluster)[leaving], 0);
            assert_eq!(cluster.content("S").len(), 201);
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_move_to_a_server_that_was_removed_is_dropped() {
        let mut cluster = grown(8, 1);
        cluster.make_meta_leader(0);
        cluster.call_as_system("META.BALANCE", Value::Null);
        cluster.take_down(3);
        dismiss(&mut cluster, "SERVER.REMOVE", 3);
        assert_eq!(finish(&mut cluster), [8; 3]);
        assert!(cluster.log().contains("s3 is no longer a suitable destination"));
    }
}
