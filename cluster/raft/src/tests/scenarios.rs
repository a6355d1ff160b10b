//! Tests of whole groups: elections, catch-ups and membership changes.

use std::time::Duration;

use super::group::{Group, id, peers};
use crate::types::{
    Condition, Damage, EntryKind, Index, LogEvent, LogWrite, PeerId, PeerState, Position,
    RecoveredState, Term, VoteResponse,
};
use crate::{
    Config, Effects, Incoming, Input, Notice, Outgoing, Raft, RaftError, Safeguard, State,
};

const SECOND: Duration = Duration::from_secs(1);

fn all_applied(group: &Group, expected: &str) -> bool {
    (0..group.members.len()).all(|at| group.applied(at) == expected)
}

fn sizes(group: &Group) -> Vec<u32> {
    group.members.iter().flat_map(|at| &at.raft).map(|raft| raft.members().cluster_size).collect()
}

/// Starts a server that the meta layer has assigned to a group that exists.
fn join(group: &mut Group, assigned: &[usize]) -> usize {
    let at = group.members.len();
    let known: Vec<PeerId> = assigned.iter().map(|at| id(*at)).chain([id(at)]).collect();
    let members = PeerState::expecting(known.len() as u32, &known);
    group.add(at, &RecoveredState::nothing(members, false), |config| {
        (config.initializing, config.joining) = (true, true);
    });
    at
}

#[test]
fn all_members_apply_the_leaders_proposals_in_order() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    for round in 1..=20 {
        group.propose(leader, "x");
        group.run(SECOND / 100);
        assert!(all_applied(&group, &["x"; 20][..round].join(",")));
    }
}

#[test]
fn split_vote_between_two_survivors_is_resolved_within_a_second() {
    let mut group = Group::new(3);
    group.run(SECOND);
    let survivors = group.followers();
    group.stop(group.leader().unwrap());

    // Both members time out before either member hears from the other.
    group.now += 10 * SECOND;
    survivors.iter().for_each(|at| group.step(*at, Input::Time));
    assert_eq!(group.states(), [State::Candidate; 2]);

    group.run(SECOND);
    assert_eq!(group.leader(), Some(survivors[1]));
}

#[test]
fn a_member_that_was_away_gets_the_entries_that_it_missed() {
    for new_leader in [false, true] {
        let mut group = Group::new(3);
        let leader = group.leader().unwrap();
        let away = group.followers()[0];
        group.stop(away);
        group.propose(leader, "a");
        group.run(SECOND);
        if new_leader {
            group.with(leader, |raft, now, effects| raft.step_down(None, now, effects)).unwrap();
        }
        group.restart(away);
        group.wait_for("the log is the same", |group| all_applied(group, "a"));
    }
}

#[test]
fn a_member_that_was_away_too_long_gets_a_snapshot() {
    for restart in [false, true] {
        let mut group = Group::new(3);
        let leader = group.leader().unwrap();
        let [away, other] = group.followers()[..] else { panic!("there are two") };
        group.stop(away);
        group.propose(leader, "a");
        group.run(SECOND);
        group.compact(leader);
        group.stop(other);
        group.propose(leader, "b");
        if restart {
            group.restart(leader);
        }
        group.restart(away);
        group.wait_for("both have all", |group| {
            group.applied(leader) == "a,b" && group.applied(away) == "a,b"
        });
        group.restart(other);
        group.wait_for("the last one too", |group| all_applied(group, "a,b"));
    }
}

#[test]
fn a_leader_transfers_leadership_to_the_requested_member() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let chosen = group.followers()[1];
    let before = group.raft(leader).hard_state();
    group.run(SECOND);
    group.sent.clear();
    group
        .with(leader, |raft, now, effects| raft.step_down(Some(id(chosen)), now, effects))
        .unwrap();
    assert_eq!(group.raft(leader).state(), State::Follower);
    assert_eq!(group.raft(leader).hard_state(), before, "the vote stands");
    let transfer = group.sent.iter().any(|(_, message)| {
        matches!(message, Outgoing::AppendEntry { record, .. }
            if record.entry.entries[0].kind == EntryKind::LeaderTransfer
                && record.entry.entries[0].data[..] == id(chosen).0)
    });
    assert!(transfer);
    let began = group.now;
    assert_eq!(group.wait_for_leader(), chosen);
    assert!(group.now - began < SECOND / 10);
    let refused =
        group.with(leader, |raft, now, effects| raft.step_down(None, now, effects)).unwrap_err();
    assert_eq!(refused, RaftError::NotLeader);
}

#[test]
fn a_leadership_transfer_to_an_observer_yields_a_leader_without_an_election_timeout() {
    for count in [2, 3] {
        let mut group = Group::new(count);
        group.run(SECOND);
        let leader = group.leader().unwrap();
        let followers = group.followers();
        (0..count).for_each(|at| group.with(at, |raft, _, _| raft.set_extensions(true)));
        group.with(followers[0], |raft, now, _| raft.set_observer(true, now));

        let observer = Some(id(followers[0]));
        group.with(leader, |raft, now, effects| raft.step_down(observer, now, effects)).unwrap();
        let began = group.now;
        assert_eq!(group.wait_for_leader(), followers.get(1).copied().unwrap_or(leader));
        assert!(group.now - began < 2 * SECOND);
    }
}

#[test]
fn a_transfer_target_marked_as_unfit_is_elected_only_if_no_other_member_can_lead() {
    for (count, is_needed) in [(2, false), (3, false), (2, true)] {
        let mut group = Group::new(count);
        group.run(SECOND);
        let leader = group.leader().unwrap();
        let unfit = group.followers()[0];
        (0..count).for_each(|at| group.with(at, |raft, _, _| raft.set_extensions(true)));
        group.with(unfit, |raft, _, _| raft.set_unfit(true));
        group.with(leader, |raft, now, _| raft.set_observer(is_needed, now));

        let successor = Some(id(unfit));
        group.with(leader, |raft, now, effects| raft.step_down(successor, now, effects)).unwrap();
        let began = group.now;
        assert_eq!(group.wait_for_leader() == unfit, is_needed);
        assert!(group.now - began < 4 * SECOND, "sooner than by the election timeout");
    }
}

#[test]
fn all_members_vote_for_the_successor() {
    let mut group = Group::new(9);
    let leader = group.leader().unwrap();
    let term = group.raft(leader).hard_state().term;
    group.run(SECOND);
    group.with(leader, |raft, now, effects| raft.step_down(None, now, effects)).unwrap();
    let successor = group.wait_for_leader();
    for at in 0..9 {
        let hard_state = group.raft(at).hard_state();
        assert_eq!((hard_state.term, hard_state.vote), (Term(term.0 + 1), Some(id(successor))));
    }
}

#[test]
fn observers_apply_but_do_not_campaign() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    for at in group.followers() {
        group.with(at, |raft, now, _| raft.set_observer(true, now));
    }
    group.propose(leader, "a");
    group.run(SECOND);
    assert!(all_applied(&group, "a"));
    group.stop(leader);
    group.run(60 * SECOND);
    assert!(group.states().iter().all(|state| *state == State::Follower));
    for at in (0..3).filter(|at| *at != leader) {
        group.with(at, |raft, now, _| raft.set_observer(false, now));
    }
    group.wait_for_leader();
}

#[test]
fn followers_elect_a_new_leader_at_once_when_the_leader_becomes_unreachable() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let term = group.raft(leader).hard_state().term;
    let gone = id(leader);
    group.stop(leader);
    // The routes to the former leader's server are closed, and that server refuses new routes.
    for at in (0..3).filter(|at| *at != leader) {
        group.step(at, Input::Unreachable(gone));
    }
    let began = group.now;
    let next = group.wait_for_leader();
    assert!(group.now - began < SECOND, "sooner than by the election timeout");
    assert!(group.raft(next).hard_state().term > term);
}

#[test]
fn a_candidate_that_rejoins_after_a_partition_raises_the_term_of_all_members() {
    let mut group = Group::new(3);
    let lonely = group.followers()[0];
    group.cut.insert(lonely);
    group.run(60 * SECOND);
    let term = group.raft(lonely).hard_state().term;
    assert!(term.0 > 4);
    group.cut.clear();
    group.run(10 * SECOND);
    let leader = group.wait_for_leader();
    group.propose(leader, "a");
    group.wait_for("all follow", |group| all_applied(group, "a"));
    for at in 0..3 {
        assert!(group.raft(at).hard_state().term >= term);
        assert_ne!(group.raft(at).state(), State::Candidate);
    }
}

#[test]
fn committed_entries_survive_repeated_restarts_of_the_leader() {
    let mut group = Group::new(3);
    for round in 1..=10 {
        let leader = group.wait_for_leader();
        group.propose(leader, "x");
        let expected = ["x"; 10][..round].join(",");
        group.wait_for("all have it", |group| all_applied(group, &expected));
        group.restart(leader);
    }
}

#[test]
fn unreplicated_entry_of_a_dead_leader_is_discarded_after_its_restart() {
    for diverged in [false, true] {
        let mut group = Group::new(3);
        let dead = group.leader().unwrap();
        group.cut.insert(dead);
        group.propose(dead, "lost");
        group.stop(dead);
        let leader = group.wait_for_leader();
        if diverged {
            group.propose(leader, "kept");
        }
        group.cut.clear();
        group.restart(dead);
        let expected = if diverged { "kept" } else { "" };
        group.wait_for("the logs are the same", |group| {
            let last = group.raft(leader).last();
            all_applied(group, expected) && (0..3).all(|at| group.raft(at).last() == last)
        });
    }
}

#[test]
fn members_are_removed_one_at_a_time() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [first, second] = group.followers()[..] else { panic!("there are two") };
    let remove = |group: &mut Group, peer| {
        group.with(leader, |raft, now, effects| raft.remove_peer(peer, now, effects))
    };
    assert_eq!(remove(&mut group, PeerId(*b"deadbeef")), Err(RaftError::PeerNotFound));
    assert!(!group.raft(leader).membership_change_in_progress());
    assert_eq!(remove(&mut group, id(first)), Ok(()));
    assert_eq!(remove(&mut group, id(second)), Err(RaftError::MembershipChange));
    group.run(2 * SECOND);
    assert_eq!(sizes(&group), [2, 2, 2]);
    assert_eq!(remove(&mut group, id(second)), Ok(()));
    group.run(2 * SECOND);
    assert_eq!(group.raft(leader).members().peers, [id(leader)]);
    assert_eq!(remove(&mut group, id(leader)), Err(RaftError::LastPeer));
}

#[test]
fn an_uncommitted_add_peer_blocks_all_membership_changes_except_removing_that_peer() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let dead = group.followers()[0];
    group.stop(dead);
    group.with(leader, |raft, now, effects| raft.add_peer(id(3), now, effects).unwrap());
    group.propose(leader, "a");
    group.run(SECOND);
    assert_eq!(group.applied(leader), "");

    let refused = Err(RaftError::MembershipChange);
    group.with(leader, |raft, now, effects| {
        assert_eq!(raft.remove_peer(id(dead), now, effects), refused);
        assert_eq!(raft.remove_peer(id(3), now, effects), Ok(()));
        assert_eq!(raft.remove_peer(id(dead), now, effects), refused);
        assert_eq!(raft.add_peer(id(4), now, effects), refused);
    });
    group.run(SECOND);
    assert_eq!(group.applied(leader), "a");
    assert_eq!(group.raft(leader).committed_members(), peers(3));
}

#[test]
fn a_forwarded_removal_of_a_non_member_changes_nothing() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    group.step(leader, Input::Message(Incoming::Removal(PeerId(*b"deadbeef"))));
    assert!(!group.raft(leader).membership_change_in_progress());
    let removed = group.followers()[0];
    group.step(leader, Input::Message(Incoming::Removal(id(removed))));
    group.run(2 * SECOND);
    assert_eq!(sizes(&group), [2, 2, 2]);
}

#[test]
fn a_removal_needs_a_quorum_of_the_remaining_members() {
    for leader_leaves in [false, true] {
        let mut group = Group::new(3);
        let leader = group.leader().unwrap();
        let [first, second] = group.followers()[..] else { panic!("there are two") };
        group.cut.insert(first);
        let leaving = if leader_leaves { leader } else { second };
        group.with(leader, |raft, now, effects| {
            raft.remove_peer(id(leaving), now, effects).unwrap();
        });
        group.run(SECOND);
        assert!(group.raft(leader).membership_change_in_progress());
        group.cut.clear();
        group.wait_for("the member is gone", |group| {
            let next = group.leader().filter(|next| *next != leaving);
            next.is_some_and(|next| {
                let raft = group.raft(next);
                raft.members().peers.len() == 2 && !raft.membership_change_in_progress()
            })
        });
    }
}

#[test]
fn group_shrinks_to_one_member_and_grows_back_to_three() {
    let mut group = Group::new(3);
    for left in [2, 1] {
        let leader = group.wait_for_leader();
        group.with(leader, |raft, now, effects| {
            raft.remove_peer(id(leader), now, effects).unwrap();
        });
        group.wait_for("another one leads", |group| {
            group.leader().is_some_and(|next| {
                next != leader && group.raft(next).members().peers.len() == left
            })
        });
        group.stop(leader);
    }
    let last = group.leader().unwrap();
    group.propose(last, "a");
    group.run(SECOND);
    assert_eq!(group.applied(last), "a");
    for size in [2, 3] {
        let new = join(&mut group, &[last]);
        group.with(last, |raft, now, effects| raft.add_peer(id(new), now, effects).unwrap());
        group.wait_for("the new one has all", |group| {
            group.applied(new) == "a" && group.raft(new).members().cluster_size == size
        });
        group.run(2 * SECOND);
    }
}

#[test]
fn removed_members_stay_removed_after_a_restart() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [removed, other] = group.followers()[..] else { panic!("there are two") };
    group.with(leader, |raft, now, effects| {
        raft.remove_peer(id(removed), now, effects).unwrap();
    });
    group.run(2 * SECOND);
    group.stop(removed);
    group.restart(leader);
    group.restart(other);
    assert_eq!(group.raft(leader).members().peers.len(), 2);
    group.wait_for_leader();
    assert_eq!(group.raft(leader).members().peers.len(), 2);
}

#[test]
fn partitioned_leader_of_a_two_member_group_can_remove_its_follower() {
    let mut group = Group::new(2);
    let leader = group.leader().unwrap();
    let follower = group.followers()[0];
    group.cut.insert(leader);
    group.with(leader, |raft, now, effects| {
        raft.remove_peer(id(follower), now, effects).unwrap();
    });
    group.run(SECOND);
    assert_eq!(group.raft(leader).members().cluster_size, 1);
    assert!(!group.raft(leader).membership_change_in_progress());
    assert_eq!(group.raft(follower).members().cluster_size, 2);
    group.cut.clear();
    group.wait_for("it learns of its removal", |group| {
        group.raft(follower).members().cluster_size == 1
    });
    assert_ne!(group.raft(follower).state(), State::Leader);
}

#[test]
fn new_members_do_not_elect_a_member_that_restarted_while_it_was_joining() {
    let mut group = Group::new(1);
    group.propose(0, "a");
    group.cut.insert(0);
    for at in 1..5 {
        group.add(at, &RecoveredState::nothing(peers(5), false), |config| {
            (config.initializing, config.joining) = (true, true);
        });
    }
    group.restart(1);
    group.run(60 * SECOND);
    assert_eq!(group.raft(1).state(), State::Candidate);
}

#[test]
fn new_member_counts_towards_the_quorum_before_its_addition_is_committed() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [first, second] = group.followers()[..] else { panic!("there are two") };
    group.cut.extend([first, second]);
    let new = join(&mut group, &[0, 1, 2]);
    group.with(leader, |raft, now, effects| raft.add_peer(id(new), now, effects).unwrap());
    let another = join(&mut group, &[0, 1, 2, 3]);
    group.run(SECOND);
    // Two of four members are not a majority, and no other member is added meanwhile.
    assert_eq!(group.raft(leader).members().cluster_size, 4);
    assert!(group.raft(leader).membership_change_in_progress());
    let refused = group.with(leader, |raft, now, effects| raft.add_peer(id(another), now, effects));
    assert_eq!(refused, Err(RaftError::MembershipChange));
    // The other half cannot elect a leader either.
    group.cut = [leader, first].into();
    group.run(60 * SECOND);
    assert!(![second, new].iter().any(|at| group.raft(*at).state() == State::Leader));
    group.cut.clear();
    group.wait_for("it is a member", |group| {
        (0..4).all(|at| group.raft(at).committed_members().cluster_size == 4)
    });
}

#[test]
fn next_leader_completes_a_pending_membership_change() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let new = join(&mut group, &[0, 1, 2]);
    group.with(leader, |raft, now, effects| raft.add_peer(id(new), now, effects).unwrap());
    group.run(Duration::from_micros(1));
    group.cut.insert(leader);
    let next = group.wait_for_leader();
    assert_ne!(next, leader);
    group.cut.clear();
    group.wait_for("four members everywhere", |group| {
        (0..4).all(|at| group.raft(at).committed_members().cluster_size == 4)
    });
}

#[test]
fn the_vote_of_a_removed_member_does_not_count() {
    let mut group = Group::new(4);
    let leader = group.leader().unwrap();
    let [_, third, removed] = group.followers()[..] else { panic!("there are three") };
    group.cut.insert(removed);
    group.with(leader, |raft, now, effects| {
        raft.remove_peer(id(removed), now, effects).unwrap();
    });
    group.run(2 * SECOND);
    assert_eq!(group.raft(third).members().cluster_size, 3);
    // The two other members are cut off instead, so `third` reaches only the removed member.
    group.cut = (0..4).filter(|at| *at != third && *at != removed).collect();
    group.run(60 * SECOND);
    assert_ne!(group.raft(third).state(), State::Leader);
}

#[test]
fn any_server_that_responds_joins_the_meta_group() {
    let mut group = Group::of(false);
    for at in 0..3 {
        let expected = PeerState::expecting(3, &[id(at)]);
        group.add(at, &RecoveredState::nothing(expected, true), |_| {});
    }
    let leader = group.wait_for_leader();
    group.propose(leader, "a");
    group.run(SECOND);
    assert_eq!(sizes(&group), [3; 3]);
    for at in 3..9 {
        let expected = PeerState::expecting(3, &[id(at)]);
        group.add(at, &RecoveredState::nothing(expected, true), |_| {});
        group.wait_for("it has joined", |group| {
            sizes(group).iter().all(|size| *size == at as u32 + 1)
                && all_applied(group, "a")
                && group.members.iter().flat_map(|at| &at.raft).all(|raft| !raft.damaged())
        });
    }
}

/// A new server is meant to replace a dead server. The new server cannot tell whether it is new or
/// has lost its disk, and the dead server cannot answer its inquiry. Found by seeds 40021 and 88829
/// of the simulator.
#[test]
fn the_meta_group_refuses_to_remove_a_member_until_its_replacement_has_the_log() {
    let mut group = Group::of(false);
    for at in 0..2 {
        group.add(at, &RecoveredState::nothing(peers(2), false), |config| {
            config.initializing = true
        });
    }
    let leader = group.wait_for_leader();
    let remove = |group: &mut Group| {
        group.run(2 * SECOND);
        group.with(leader, |raft, now, effects| raft.remove_peer(id(1 - leader), now, effects))
    };
    group.with(leader, |raft, now, effects| raft.add_peer(id(2), now, effects).unwrap());
    assert_eq!(remove(&mut group), Err(RaftError::MembershipChange));
    assert!(!group.raft(leader).membership_change_in_progress());
    join(&mut group, &[0, 1]);
    assert_eq!(remove(&mut group), Ok(()));
}

#[test]
fn a_new_server_joins_the_meta_group_while_another_one_is_dead() {
    let mut group = Group::of(false);
    for at in 0..3 {
        let expected = PeerState::expecting(3, &[id(at)]);
        group.add(at, &RecoveredState::nothing(expected, true), |_| {});
    }
    let leader = group.wait_for_leader();
    group.run(2 * SECOND);
    let dead = group.followers()[0];
    group.stop(dead);
    group.add(3, &RecoveredState::nothing(PeerState::expecting(3, &[id(3)]), true), |_| {});
    group.wait_for("it has joined", |group| {
        group.raft(leader).committed_members().cluster_size == 4 && !group.raft(3).damaged()
    });
    group.with(leader, |raft, now, effects| raft.remove_peer(id(dead), now, effects).unwrap());
    group.wait_for("the dead one is removed", |group| {
        group.raft(3).committed_members().cluster_size == 3
    });
}

/// In this case, Go servers elect the candidate of the two empty servers, and all confirmed entries
/// are lost.
#[test]
fn wiped_member_does_not_help_elect_a_leader_that_lacks_committed_entries() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [wiped, behind] = group.followers()[..] else { panic!("there are two") };
    group.cut.insert(behind);
    group.propose(leader, "a");
    group.run(SECOND);
    group.stop(leader);
    group.stop(wiped);
    group.members[wiped].disk = Default::default();
    group.cut.clear();
    let peers = peers(3);
    let recovered = RecoveredState::nothing(peers, true);
    group.start_again(wiped, &recovered);
    group.run(120 * SECOND);
    assert_eq!(group.leader(), None);
    assert_eq!(group.raft(wiped).waits_for(), [id(leader)]);
    assert!(group.members[wiped].notices.contains(&Notice::WaitsFor(vec![id(leader)])));
    group.restart(leader);
    group.wait_for("nothing is lost", |group| all_applied(group, "a"));
    group.wait_for("it is sound", |group| !group.raft(wiped).damaged());
    assert!(group.members[wiped].notices.contains(&Notice::Sound));
}

/// Regression test for seed 95292 of the simulator. A damaged member counted itself as sound after
/// hearing only from its restarted leader, and then won an election although it lacked a committed
/// entry.
#[test]
fn a_damaged_member_that_hears_only_a_restarted_leader_still_waits_for_the_third_member() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [damaged, other] = group.followers()[..] else { panic!("there are two") };
    group.run(2 * SECOND);
    let heartbeat = |(from, message): &(usize, Outgoing)| match message {
        Outgoing::AppendEntry { record, reply, .. } if *from == leader => {
            Some((record.clone(), Some(reply.clone())))
        }
        _ => None,
    };
    let (record, reply) = group.sent.iter().rev().find_map(heartbeat).unwrap();

    // As far as the damaged member knows, the damaged member and `other` may have confirmed entries
    // that the leader has lost.
    group.stop(other);
    group.restart(leader);
    group.stop(damaged);
    let (mut recovered, _) = group.members[damaged].disk.open(peers(3), true, group.now);
    recovered.condition = Condition::Damaged(Damage { mark: Position::START, votes_lost: false });
    group.start_again(damaged, &recovered);
    group.step(damaged, Input::Message(Incoming::AppendEntry { record, reply, by: None }));
    group.run(Duration::from_millis(1));
    assert_eq!(group.raft(damaged).leader(), Some(id(leader)));
    assert_eq!(group.raft(damaged).waits_for(), [id(other)]);
    assert!(group.raft(damaged).damaged());
}

/// Restarts a member whose log ends after `kept` entries, as after a flipped bit in the next one.
fn cut_log(group: &mut Group, at: usize, kept: u64, assigned: &[usize]) {
    group.stop(at);
    group.members[at].disk.write(LogWrite::Truncate(Index(kept)));
    group.stop(at);
    let (mut recovered, _) = group.members[at].disk.open(PeerState::default(), true, group.now);
    recovered.condition = Condition::Damaged(Damage::default());
    group.start_from(at, &recovered, None, |config| {
        config.assigned = assigned.iter().copied().map(id).collect()
    });
}

#[test]
fn a_member_whose_log_lost_an_add_peer_entry_does_not_elect_itself_alone() {
    // `_meta_` has no assignment, and knows the other member from `peers.idx`.
    for assigned in [&[0, 1][..], &[]] {
        let mut group = Group::new(1);
        let new = join(&mut group, &[0]);
        group.with(0, |raft, now, effects| raft.add_peer(id(new), now, effects).unwrap());
        group.propose(0, "a");
        group.wait_for("both have it", |group| all_applied(group, "a"));
        group.cut.insert(new);
        cut_log(&mut group, 0, 1, assigned);
        group.run(60 * SECOND);
        assert_eq!((group.leader(), group.raft(0).waits_for()), (None, vec![id(new)]));
        group.cut.clear();
        group.wait_for("it has the entry again", |group| group.applied(0) == "a");
    }
}

#[test]
fn damaged_member_stops_waiting_for_the_entries_of_a_removed_member() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [damaged, other] = group.followers()[..] else { panic!("there are two") };
    group.propose(leader, "a");
    group.run(SECOND);
    group.cut.insert(leader);
    group.propose(leader, "only the leader has it");
    group.cut.clear();
    cut_log(&mut group, damaged, 1, &[0, 1, 2]);
    group.wait_for("both have answered", |group| group.raft(damaged).waits_for().is_empty());
    group.stop(leader);
    group.run(60 * SECOND);
    assert_eq!(group.leader(), None);

    for at in [damaged, other] {
        group.with(at, |raft, now, effects| {
            raft.assign(vec![id(damaged), id(other)], now, effects);
            raft.rescue(2, now).unwrap();
        });
    }
    assert_eq!(group.wait_for_leader(), other);
}

/// The dropped member cannot be evicted, because the four remaining members are a majority. Those
/// four still cannot elect a leader by majority, because two of them are damaged and cast empty
/// votes.
#[test]
fn an_election_with_damaged_voters_does_not_wait_for_a_dropped_member() {
    let mut group = Group::new(5);
    let gone = group.leader().unwrap();
    let rest = group.followers();
    group.propose(gone, "a");
    group.run(SECOND);
    group.stop(gone);
    for damaged in &rest[..2] {
        cut_log(&mut group, *damaged, 1, &rest);
    }
    let drop_it = |group: &mut Group| {
        rest.iter().for_each(|at| group.with(*at, |raft, _, _| raft.record_dropped(&[id(gone)])));
    };
    let assign = |group: &mut Group, assigned: &[usize]| {
        for at in &rest {
            group.with(*at, |raft, now, effects| {
                raft.assign(assigned.iter().copied().map(id).collect(), now, effects);
            });
        }
    };
    // Assigning the dropped member again cancels the drop. After that, merely leaving the member
    // out of the assignment does not drop it, so the election still waits for its vote.
    drop_it(&mut group);
    assign(&mut group, &[0, 1, 2, 3, 4]);
    assign(&mut group, &rest);
    group.run(60 * SECOND);
    assert_eq!(group.leader(), None);
    let evicted = group.with(rest[2], |raft, now, effects| raft.evict(&[id(gone)], now, effects));
    assert_eq!(evicted, Err(RaftError::QuorumPossible));

    drop_it(&mut group);
    group.wait_for("all have the entry", |group| rest.iter().all(|at| group.applied(*at) == "a"));
    let leader = group.wait_for_leader();
    assert!(rest[2..].contains(&leader));
    assert!(group.members[leader].notices.contains(&Notice::ElectedWithout(vec![id(gone)])));
}

#[test]
fn a_reopened_log_is_damaged_only_if_it_lacks_data_that_was_durable() {
    let mut group = Group::new(3);
    let member = group.followers()[0];
    let reopened = |group: &mut Group| group.members[member].disk.open(peers(3), true, group.now).0;
    let before = reopened(&mut group);
    group.propose(group.leader().unwrap(), "a");
    group.run(SECOND);

    // Losing a term that was never synced is not damage, because the member has promised nothing in
    // that term.
    let mut raft = group.members[member].raft.take().unwrap();
    let response = VoteResponse { term: Term(9), voter: id(5), granted: false, empty: false };
    raft.step(Input::Message(Incoming::VoteResponse(response)), group.now, &mut Effects::default());
    let mut whole = reopened(&mut group);
    raft.record_losses(&mut whole);
    assert_eq!(whole.condition, Condition::Sound);

    let mut short = before.clone();
    raft.record_losses(&mut short);
    let damaged = Condition::Damaged(Damage { mark: raft.last(), votes_lost: false });
    assert_eq!(short.condition, damaged);

    // The disk is still full, so the damage is not recorded in the files either.
    let raft = Raft::new(Config::new(id(member), 7, 0), &short, group.now, &mut Effects::default());
    let mut again = before;
    raft.record_losses(&mut again);
    assert_eq!(again.condition, damaged);
}

#[test]
fn rescue_lowers_the_quorum_so_that_a_minority_can_elect_a_leader() {
    let mut group = Group::new(5);
    let leader = group.leader().unwrap();
    group.propose(leader, "a");
    group.run(SECOND);
    let rescue =
        |group: &mut Group, at, quorum| group.with(at, |raft, now, _| raft.rescue(quorum, now));
    assert_eq!(rescue(&mut group, leader, 1), Err(RaftError::LeaderKnown));
    let [rest, other, ..] = group.followers()[..] else { panic!("there are four") };
    for at in 0..5 {
        if at != rest && at != other {
            group.stop(at);
        }
    }
    group.run(60 * SECOND);
    assert_eq!(group.leader(), None);
    assert_eq!(rescue(&mut group, rest, 0), Err(RaftError::RescueQuorum));
    assert_eq!(rescue(&mut group, rest, 4), Err(RaftError::RescueQuorum));
    assert_eq!(rescue(&mut group, rest, 2), Ok((3, 2)));
    rescue(&mut group, other, 2).unwrap();
    group.wait_for_leader();
    assert_eq!(group.raft(rest).quorum(), 2);
    // Removing the lost members lowers the normal quorum to the rescue quorum.
    for lost in (0..5).filter(|at| *at != rest && *at != other) {
        let at = group.wait_for_leader();
        group.with(at, |raft, now, effects| raft.remove_peer(id(lost), now, effects).unwrap());
        group.run(SECOND);
    }
    group.run(600 * SECOND);
    let at = group.wait_for_leader();
    assert_eq!((group.raft(at).quorum(), group.raft(at).members().peers.len()), (2, 2));
}

#[test]
fn lowered_rescue_quorum_expires_after_five_minutes() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [rest, other] = group.followers()[..] else { panic!("there are two") };
    group.stop(leader);
    group.stop(other);
    group.run(60 * SECOND);
    group.with(rest, |raft, now, _| raft.rescue(1, now)).unwrap();
    assert_eq!(group.wait_for_leader(), rest);
    group.run(301 * SECOND);
    assert_eq!(group.raft(rest).quorum(), 2);
    group.run(60 * SECOND);
    assert_eq!(group.leader(), None);
}

#[test]
fn minority_can_evict_removed_members_and_elect_a_leader() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let [rest, other] = group.followers()[..] else { panic!("there are two") };
    let evict = |group: &mut Group, at, peers: &[PeerId]| {
        group.with(at, |raft, now, effects| raft.evict(peers, now, effects))
    };
    assert_eq!(evict(&mut group, rest, &[id(other)]), Err(RaftError::NotLeaderless));
    group.stop(leader);
    group.stop(other);
    group.run(60 * SECOND);
    let majority = evict(&mut group, rest, &[]);
    assert_eq!(majority, Err(RaftError::QuorumPossible));
    let lost = [id(leader), id(other)];
    assert_eq!(evict(&mut group, rest, &lost).map(|evicted| evicted.len()), Ok(2));
    assert_eq!(group.wait_for_leader(), rest);
    group.propose(rest, "a");
    group.run(SECOND);
    assert_eq!(group.applied(rest), "a");
}

#[test]
fn eviction_also_removes_a_member_whose_add_peer_entry_is_uncommitted() {
    let mut group = Group::new(1);
    group.with(0, |raft, now, effects| raft.add_peer(id(1), now, effects).unwrap());
    group.propose(0, "a");
    group.run(60 * SECOND);
    let evicted = group.with(0, |raft, now, effects| raft.evict(&[id(1)], now, effects));
    assert_eq!(evicted, Ok(vec![id(1)]));
    group.wait_for_leader();
    assert_eq!(group.applied(0), "a");
}

/// Regression test: the eviction made two of three members lose an election that they would have
/// won without the eviction.
#[test]
fn election_after_an_eviction_does_not_wait_for_an_offline_new_peer() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let rest = group.followers();
    group.propose(leader, "a");
    group.run(SECOND);
    group.stop(leader);
    group.cut.extend(rest.iter().copied());
    group.run(30 * SECOND);
    for at in &rest {
        group.with(*at, |raft, now, effects| {
            raft.assign(vec![id(rest[0]), id(rest[1]), id(3)], now, effects);
            assert_eq!(raft.evict(&[id(leader)], now, effects), Ok(vec![id(leader)]));
        });
    }
    group.cut.clear();
    let next = group.wait_for_leader();
    assert_eq!(group.applied(next), "a");
}

#[test]
fn eviction_preserves_a_committed_entry_held_by_only_one_remaining_member() {
    let mut group = Group::new(5);
    let leader = group.leader().unwrap();
    let [removed, ahead, first, second] = group.followers()[..] else { panic!("four followers") };
    group.cut.extend([first, second]);
    group.propose(leader, "a");
    group.run(SECOND);
    assert_eq!(group.applied(leader), "a");

    group.stop(leader);
    group.stop(removed);
    group.cut.extend([ahead]);
    group.run(30 * SECOND);
    for at in [ahead, first, second] {
        group.with(at, |raft, now, effects| {
            raft.assign(vec![id(ahead), id(first), id(second)], now, effects);
            raft.evict(&[id(leader), id(removed)], now, effects).unwrap();
        });
    }

    group.cut.clear();
    group.cut.extend([ahead]);
    group.run(30 * SECOND);
    assert_eq!(group.leader(), None);

    group.cut.clear();
    assert_eq!(group.wait_for_leader(), ahead);
    group.run(5 * SECOND);
    assert_eq!(group.applied(first), "a");
}

/// Server 0 starts as the only member, and is removed when only some of its new peers have received
/// its entries.
#[test]
fn new_peers_that_lose_their_leader_elect_the_most_complete_log_once_all_have_voted() {
    for (reached, added) in [(0, None), (1, None), (3, None), (3, Some(1)), (3, Some(3))] {
        let case = format!("{reached} reached, {added:?} added");
        let mut group = Group::new(1);
        for others in [[0, 2, 3], [0, 1, 3], [0, 1, 2]] {
            join(&mut group, &others);
        }
        group.cut.extend((1..=3).skip(reached));
        group.propose(0, "a");
        group.run(3 * SECOND);
        if let Some(added) = added {
            group.with(0, |raft, now, effects| raft.add_peer(id(added), now, effects)).unwrap();
            group.run(SECOND);
        }
        group.cut.extend([2, 3]);
        group.propose(0, "b");
        group.run(SECOND);
        group.stop(0);
        group.run(10 * SECOND);

        group.cut = [1].into();
        for at in 1..=3 {
            group.with(at, |raft, now, effects| {
                raft.assign((1..=3).map(id).collect(), now, effects);
                raft.stop_joining(now);
                assert_eq!(raft.evict(&[id(0)], now, effects), Ok(vec![id(0)]), "{case}");
            });
        }
        group.run(30 * SECOND);
        assert!(!group.states().contains(&State::Leader), "{case}");

        group.cut.clear();
        group.run(60 * SECOND);
        let leader = group.wait_for_leader();
        group.propose(leader, "c");
        group.run(3 * SECOND);
        for at in 1..=3 {
            assert_eq!(group.applied(at), if reached == 0 { "c" } else { "a,b,c" }, "{case}");
        }
    }
}

/// Regression test: the follower kept naming the dead server as its leader, and so refused to evict
/// that server.
#[test]
fn follower_that_cannot_campaign_forgets_an_unresponsive_leader() {
    for is_observer in [false, true] {
        let mut group = Group::new(2);
        let (leader, follower) = (group.leader().unwrap(), group.followers()[0]);
        group.with(follower, |raft, now, _| raft.set_observer(is_observer, now));
        group.members[follower].applies = is_observer;
        group.propose(leader, "a");
        group.run(20 * SECOND);
        assert_eq!(group.raft(follower).leader(), Some(id(leader)));

        group.stop(leader);
        group.run(10 * SECOND);
        assert_eq!(group.raft(follower).leader(), None);
    }
}

#[test]
fn a_leader_that_hears_from_no_member_steps_down() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    group.run(SECOND);
    let replicas = group.raft(leader).replicas();
    assert_eq!(replicas.len(), 2);
    assert!(replicas.iter().all(|at| at.lag == 0 && group.now - at.last_seen <= SECOND));
    group.cut.insert(leader);
    group.run(25 * SECOND);
    assert_ne!(group.raft(leader).state(), State::Leader);
    assert!(group.members[leader].notices.contains(&Notice::LostQuorum));
}

#[test]
fn a_member_whose_disk_fails_sends_no_more_messages() {
    let mut group = Group::new(3);
    let leader = group.leader().unwrap();
    let failed = group.followers()[0];
    group.step(failed, Input::Log(LogEvent::Failed("no space left on device".into())));
    group.sent.clear();
    group.stop(leader);
    group.run(60 * SECOND);
    assert_eq!(group.raft(failed).state(), State::Closed);
    assert!(group.sent.iter().all(|(from, _)| *from != failed));
    let closed =
        group.with(failed, |raft, _, effects| raft.snapshot(Index(1), Default::default(), effects));
    assert_eq!(closed, Err(RaftError::Closed));
}

#[test]
fn a_group_of_one_member_commits_by_itself() {
    let mut group = Group::new(1);
    let leader = group.leader().unwrap();
    assert!(group.now < SECOND);
    group.propose(leader, "a");
    group.run(SECOND);
    assert_eq!(group.applied(leader), "a");
    assert_eq!(group.raft(leader).last(), Position::new(1, 2));
}

/// Tests `LostVotesConfirmNoReads`, whose absence the simulator's random runs do not detect.
#[test]
fn a_deposed_leader_cannot_use_a_wiped_member_to_reach_a_read_quorum() {
    for without in [None, Some(Safeguard::LostVotesConfirmNoReads)] {
        let mut group = Group::new(3);
        let deposed = group.leader().unwrap();
        group.cut.insert(deposed);
        group.wait_for("a successor", |group| group.leader().is_some());
        let successor = group.leader().unwrap();
        let wiped = 3 - deposed - successor;
        group.propose(successor, "a");
        group.run(SECOND / 10);
        group.stop(wiped);
        group.members[wiped].disk = Default::default();
        group.cut = [successor].into();
        let nothing = RecoveredState::nothing(peers(3), true);
        group.start_from(wiped, &nothing, None, |config| config.without = without);
        group.run(2 * SECOND);
        let ticket = group.with(deposed, |raft, now, effects| {
            raft.set_extensions(true);
            raft.read(now, effects).unwrap()
        });
        group.run(SECOND);
        assert_eq!(group.raft(deposed).can_read(ticket), without.is_some());
    }
}
