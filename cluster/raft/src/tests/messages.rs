//! Tests of a single member that receives reordered, outdated, duplicate or invalid messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::group::{Group, id, peers};
use crate::types::{
    AppendEntry, AppendEntryResponse, Entry, EntryKind, Extension, ExtensionKind, HardState, Inbox,
    Index, LogEvent, LogReadOutcome, PeerState, Position, ReadContent, Record, RecoveredState,
    Term, VoteRequest, VoteResponse,
};
use crate::{Event, Incoming, Input, Liveness, Notice, Outgoing, Parameters, RaftError, State};

const B: usize = 1;
const C: usize = 2;

/// Returns a group of the members `A`, `B` and `C`, in which only `A` runs.
fn member() -> Group {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| config.initializing = true);
    group
}

fn normal() -> Vec<Entry> {
    vec![Entry { kind: EntryKind::Normal, data: Bytes::from_static(b"x") }]
}

fn entry(leader: usize, term: u64, previous: (u64, u64), entries: Vec<Entry>) -> AppendEntry {
    AppendEntry {
        leader: Some(id(leader)),
        term: Term(term),
        commit: Index(0),
        previous: Position::new(previous.0, previous.1),
        entries,
        sender_term: Term(0),
    }
}

fn heartbeat(leader: usize, term: u64, last: (u64, u64), commit: u64) -> AppendEntry {
    AppendEntry { commit: Index(commit), ..entry(leader, term, last, Vec::new()) }
}

fn hear(group: &mut Group, entry: AppendEntry, by: Option<Inbox>) {
    let record = Arc::new(Record::new(entry));
    let reply = Some(Inbox(Bytes::from_static(b"leader")));
    group.step(0, Input::Message(Incoming::AppendEntry { record, reply, by }));
}

/// Returns the replies to entries since the last call, each with its catch-up inbox, if any.
fn responses(group: &mut Group) -> Vec<(AppendEntryResponse, Option<Inbox>)> {
    let sent = std::mem::take(&mut group.sent);
    let answer = |(_, message)| match message {
        Outgoing::AppendEntryResponse { response, reply, .. } => Some((response, reply)),
        _ => None,
    };
    sent.into_iter().filter_map(answer).collect()
}

fn confirmed(term: u64, index: u64) -> (AppendEntryResponse, Option<Inbox>) {
    let position = Position::new(term, index);
    (AppendEntryResponse { position, peer: id(0), success: true }, None)
}

fn request_vote(group: &mut Group, candidate: usize, term: u64, last: (u64, u64)) -> VoteResponse {
    group.sent.clear();
    let last = Position::new(last.0, last.1);
    let request = VoteRequest { term: Term(term), last, candidate: id(candidate) };
    let reply = Inbox(Bytes::from_static(b"candidate"));
    group.step(0, Input::Message(Incoming::VoteRequest { request, reply }));
    let vote = |(_, message): &(usize, Outgoing)| match message {
        Outgoing::VoteResponse { response, .. } => Some(*response),
        _ => None,
    };
    group.sent.iter().find_map(vote).expect("an answer")
}

/// Makes `B` elect the member.
fn elect(group: &mut Group) -> Term {
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
    let term = group.raft(0).hard_state().term;
    let response = VoteResponse { term, voter: id(B), granted: true, empty: false };
    group.step(0, Input::Message(Incoming::VoteResponse(response)));
    assert_eq!(group.raft(0).state(), State::Leader);
    term
}

fn confirm(group: &mut Group, peer: usize, position: (u64, u64)) {
    let position = Position::new(position.0, position.1);
    let response = AppendEntryResponse { position, peer: id(peer), success: true };
    group.step(0, Input::Message(Incoming::AppendEntryResponse { response, reply: None }));
}

fn hear_extension(group: &mut Group, kind: ExtensionKind, from: usize, term: u64) {
    let index = last(group).index;
    let message = Extension { kind, from: id(from), term: Term(term), id: from as u64, index };
    let reply = Inbox(Bytes::from_static(b"peer"));
    let shard = Liveness::new(message.id);
    shard.record_heartbeat(group.now);
    group.step(0, Input::Message(Incoming::Extension { message, reply, shard: Some(shard) }));
}

fn commit(group: &Group) -> u64 {
    group.raft(0).progress().0.0
}

fn last(group: &Group) -> Position {
    group.raft(0).last()
}

#[test]
fn a_follower_acks_entries_and_heartbeats_but_not_a_heartbeat_right_after_an_entry() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    hear(&mut group, entry(B, 1, (1, 1), normal()), None);
    hear(&mut group, heartbeat(B, 1, (1, 2), 1), None);
    assert_eq!(responses(&mut group), [confirmed(1, 1), confirmed(1, 2)]);
    assert_eq!(commit(&group), 1);
    group.run(Duration::from_millis(100));
    hear(&mut group, heartbeat(B, 1, (1, 2), 1), None);
    assert_eq!(responses(&mut group), [confirmed(1, 2)]);
}

#[test]
fn a_leader_of_an_older_term_is_rejected_and_changes_nothing() {
    let mut group = member();
    hear(&mut group, entry(B, 20, (0, 0), normal()), None);
    responses(&mut group);
    for previous in [(0, 0), (1, 1), (20, 1)] {
        hear(&mut group, entry(C, 3, previous, normal()), None);
        let [(response, None)] = responses(&mut group)[..] else { panic!("one answer") };
        assert_eq!((response.position, response.success), (Position::new(20, 1), false));
    }
    assert_eq!((last(&group), group.raft(0).leader()), (Position::new(20, 1), Some(id(B))));
    assert_eq!(group.raft(0).hard_state().term, Term(20));
}

#[test]
fn a_candidate_keeps_campaigning_when_it_hears_a_leader_of_an_older_term() {
    let mut group = member();
    hear(&mut group, entry(B, 4, (0, 0), normal()), None);
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
    hear(&mut group, heartbeat(B, 4, (4, 1), 0), None);
    assert_eq!(group.raft(0).state(), State::Candidate);
    assert_eq!(group.raft(0).hard_state().term, Term(5));
    hear(&mut group, heartbeat(C, 5, (4, 1), 0), None);
    assert_eq!((group.raft(0).state(), group.raft(0).leader()), (State::Follower, Some(id(C))));
    assert_eq!(group.raft(0).hard_state().vote, Some(id(0)), "the vote stands");
}

#[test]
fn duplicate_entries_are_neither_stored_nor_confirmed_again() {
    let mut group = member();
    for index in 0..4 {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    hear(&mut group, heartbeat(B, 1, (1, 4), 2), None);
    group.apply(0);
    group.compact(0);
    responses(&mut group);
    for index in 0..4 {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    assert_eq!(responses(&mut group), []);
    assert_eq!((last(&group), commit(&group)), (Position::new(1, 4), 2));
    // The next entry is stored as usual.
    hear(&mut group, entry(B, 1, (1, 4), normal()), None);
    assert_eq!(responses(&mut group), [confirmed(1, 5)]);
}

#[test]
fn entries_that_overtake_each_other_need_no_catch_up() {
    let mut group = member();
    for index in [2, 0, 1] {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    assert_eq!(last(&group), Position::new(1, 3));
    group.run(Duration::from_secs(1));
    assert_eq!(responses(&mut group), [confirmed(1, 1), confirmed(1, 2), confirmed(1, 3)]);
}

#[test]
fn a_follower_requests_missed_entries_and_is_current_when_it_has_them() {
    let mut group = member();
    let current = |group: &Group| group.raft(0).current(group.now);
    hear(&mut group, heartbeat(B, 1, (1, 3), 3), None);
    group.run(Duration::from_millis(30));
    let (request, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("an inbox") };
    assert_eq!((request.position, request.success), (Position::START, false));
    assert!(inbox.0.starts_with(b"$NRG.CR."));
    for index in 0..3 {
        assert!(!current(&group));
        let missed = AppendEntry {
            sender_term: Term(1),
            commit: Index(index),
            ..entry(B, 1, (index.min(1), index), normal())
        };
        hear(&mut group, missed, Some(inbox.clone()));
    }
    assert!(!current(&group));
    hear(&mut group, heartbeat(B, 1, (1, 3), 3), None);
    assert!(current(&group));
    assert_eq!((last(&group), commit(&group)), (Position::new(1, 3), 3));
    // The inbox is closed now.
    hear(&mut group, entry(B, 1, (1, 3), normal()), Some(inbox));
    assert_eq!(last(&group), Position::new(1, 3));
}

#[test]
fn a_catch_up_from_a_go_leader_is_not_interrupted_at_any_link_speed() {
    let requests_until_heartbeat = |group: &mut Group, milliseconds: u64| {
        group.run(Duration::from_millis(milliseconds));
        hear(group, heartbeat(B, 1, (1, 100), 0), None);
        group.run(Duration::from_millis(25));
        Vec::from_iter(responses(group).into_iter().filter_map(|(_, inbox)| inbox))
    };

    // Each case has the milliseconds between two entries, and the pause after which the remaining
    // entries must be requested.
    for (interval, pause) in [(1, 200), (25, 500), (100, 1500), (1000, 2000), (3500, 2000)] {
        let mut group = member();
        let inboxes = requests_until_heartbeat(&mut group, 0);
        assert_eq!(inboxes.len(), 1);

        // The leader's heartbeats wait behind these three windows.
        for index in 0..12 {
            group.run(Duration::from_millis(interval));
            let large = vec![Entry { kind: EntryKind::Normal, data: vec![0; 512 << 10].into() }];
            hear(&mut group, entry(B, 1, (index.min(1), index), large), inboxes.first().cloned());
        }
        assert_eq!(last(&group), Position::new(1, 12), "{interval} ms");

        assert_eq!(requests_until_heartbeat(&mut group, pause).len(), 1, "{interval} ms");
        assert_eq!(requests_until_heartbeat(&mut group, 2000).len(), 1, "a lost request");
    }
}

#[test]
fn a_follower_abandons_its_catch_up_when_it_votes_in_a_later_term() {
    let mut group = member();
    hear(&mut group, heartbeat(B, 1, (1, 2), 0), None);
    group.run(Duration::from_millis(30));
    let (_, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("an inbox") };
    hear(&mut group, entry(B, 1, (0, 0), normal()), Some(inbox.clone()));
    assert_eq!(last(&group), Position::new(1, 1));
    assert!(request_vote(&mut group, C, 2, (1, 1)).granted);
    hear(&mut group, entry(B, 1, (1, 1), normal()), Some(inbox));
    assert_eq!(last(&group), Position::new(1, 1));
}

#[test]
fn follower_replaces_conflicting_entries_from_the_last_matching_index() {
    let mut group = member();
    for index in 0..3 {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    hear(&mut group, heartbeat(B, 1, (1, 1), 1), None);
    responses(&mut group);
    // The new leader's entries 3 and 4 follow entry 2. A quorum has entry 2, but no member knows
    // that it is committed.
    hear(&mut group, entry(C, 2, (2, 3), normal()), None);
    let (request, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("an inbox") };
    assert_eq!(request.position, Position::new(1, 1));
    assert_eq!(last(&group), Position::new(1, 3), "nothing is cut before its successor is there");
    for (term, previous) in [(1, (1, 1)), (2, (1, 2)), (2, (2, 3))] {
        let sent = AppendEntry { sender_term: Term(2), ..entry(C, term, previous, normal()) };
        hear(&mut group, sent, Some(inbox.clone()));
    }
    assert_eq!((last(&group), commit(&group)), (Position::new(2, 4), 1));
    hear(&mut group, heartbeat(C, 2, (2, 4), 4), None);
    assert_eq!(commit(&group), 4);
}

#[test]
fn entry_of_a_later_term_replaces_an_uncommitted_entry_without_a_catch_up() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    hear(&mut group, entry(B, 1, (1, 1), normal()), None);
    hear(&mut group, entry(C, 2, (1, 1), normal()), None);
    assert_eq!(last(&group), Position::new(2, 2));
    hear(&mut group, heartbeat(C, 2, (2, 2), 2), None);
    assert_eq!(commit(&group), 2);
}

#[test]
fn entry_of_a_later_term_replaces_an_uncommitted_entry_right_after_a_snapshot() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    hear(&mut group, entry(B, 1, (1, 1), normal()), None);
    hear(&mut group, heartbeat(B, 1, (1, 1), 1), None);
    group.compact(0);
    hear(&mut group, heartbeat(C, 3, (1, 1), 1), None);
    assert_eq!((last(&group), commit(&group)), (Position::new(1, 2), 1));
    hear(&mut group, entry(C, 3, (1, 1), normal()), None);
    assert_eq!((last(&group), commit(&group)), (Position::new(3, 2), 1));
}

#[test]
fn a_leader_that_contradicts_committed_entries_changes_nothing() {
    let mut group = member();
    for index in 0..5 {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    hear(&mut group, heartbeat(B, 1, (1, 5), 5), None);
    for _ in 0..3 {
        hear(&mut group, entry(C, 2, (2, 5), normal()), None);
    }
    assert_eq!((last(&group), commit(&group)), (Position::new(1, 5), 5));
    let diverged = Notice::Diverged { at: Position::new(2, 5), leader: Some(id(C)) };
    assert_eq!(group.members[0].notices, [diverged]);
}

#[test]
fn a_member_votes_once_per_term_and_only_for_a_log_that_is_at_least_as_up_to_date() {
    let mut group = member();
    let first = request_vote(&mut group, B, 1, (0, 0));
    assert_eq!((first.granted, first.empty), (true, false), "the group is new");
    assert!(!request_vote(&mut group, C, 1, (0, 0)).granted);
    assert!(request_vote(&mut group, B, 1, (0, 0)).granted, "the answer may have been lost");
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    hear(&mut group, entry(B, 1, (1, 1), normal()), None);
    let refused = request_vote(&mut group, C, 2, (1, 1));
    assert_eq!((refused.granted, refused.term), (false, Term(2)));
    assert_eq!(group.raft(0).hard_state(), HardState { term: Term(2), vote: None });
    // The member's own log is more up to date, so it campaigns soon.
    assert!(group.raft(0).deadline() - group.now < Duration::from_secs(1));
}

#[test]
fn a_vote_request_from_an_older_term_does_not_postpone_an_election() {
    let mut group = member();
    hear(&mut group, entry(B, 5, (0, 0), normal()), None);
    let due = group.raft(0).deadline();
    group.now += Duration::from_millis(500);
    let refused = request_vote(&mut group, C, 4, (4, 9));
    assert_eq!((refused.granted, refused.term), (false, Term(5)));
    assert_eq!(group.raft(0).deadline(), due);
}

#[test]
fn a_member_with_an_empty_log_flags_its_vote_as_empty() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState { peers: peers(3), ..RecoveredState::default() }, |_| {});
    let vote = request_vote(&mut group, B, 1, (0, 0));
    assert_eq!((vote.granted, vote.empty), (true, true));
}

#[test]
fn candidate_with_an_empty_log_needs_the_votes_of_all_members() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState { peers: peers(3), ..RecoveredState::default() }, |_| {});
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
    group.run(Duration::from_millis(30));
    let term = group.raft(0).hard_state().term;
    for (voter, state) in [(B, State::Candidate), (C, State::Leader)] {
        let response = VoteResponse { term, voter: id(voter), granted: true, empty: false };
        group.step(0, Input::Message(Incoming::VoteResponse(response)));
        assert_eq!(group.raft(0).state(), state);
    }
}

#[test]
fn a_joining_member_campaigns_only_after_its_log_has_an_entry() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| config.joining = true);
    group.run(Duration::from_secs(60));
    assert_eq!(group.raft(0).state(), State::Follower);
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
}

/// This happens when a single replica moves to a Go server, because the Go server campaigns even
/// though its log is empty.
#[test]
fn the_only_member_with_data_is_elected_although_an_empty_peer_campaigns_first() {
    let mut group = Group::of(true);
    for at in 0..2 {
        group.add(at, &RecoveredState::nothing(peers(2), false), |config| {
            (config.initializing, config.has_only_state) = (true, at == 0);
        });
    }
    group.with(0, |raft, now, _| raft.postpone_campaign(now));
    group.with(1, |raft, now, _| raft.campaign_now(now));
    assert_eq!(group.wait_for_leader(), 0);
}

#[test]
fn joining_member_campaigns_after_a_restart_only_if_its_log_has_entries() {
    let restart = |group: &mut Group| {
        group.stop(0);
        let (recovered, _) = group.members[0].disk.open(peers(3), true, group.now);
        group.start_from(0, &recovered, None, |config| config.joining = true);
        group.run(Duration::from_secs(60));
        group.raft(0).state()
    };
    let mut group = member();
    assert_eq!(restart(&mut group), State::Follower);
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    assert_eq!(restart(&mut group), State::Candidate);
}

/// Regression test for seeds 80588 and 94214 of the simulator: the members could elect no leader
/// without this server's vote.
#[test]
fn non_member_with_a_newer_log_campaigns_after_refusing_three_votes_in_a_row() {
    let mut group = Group::of(true);
    let others = PeerState::expecting(2, &[id(B), id(C)]);
    group.add(0, &RecoveredState::nothing(others, false), |_| {});
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let refuse = |group: &mut Group, term| {
        assert!(!request_vote(group, C, term, (0, 0)).granted);
        group.run(Duration::from_secs(1));
        group.raft(0).state()
    };
    assert_eq!([2, 3].map(|term| refuse(&mut group, term)), [State::Follower; 2]);
    // The members have elected a leader without this server.
    hear(&mut group, heartbeat(B, 4, (1, 1), 0), None);
    assert_eq!([5, 6].map(|term| refuse(&mut group, term)), [State::Follower; 2]);
    assert_eq!(refuse(&mut group, 7), State::Candidate);
}

#[test]
fn snapshot_with_a_higher_term_than_its_sender_is_ignored() {
    let mut group = member();
    hear(&mut group, heartbeat(B, 1, (1, 9), 9), None);
    group.run(Duration::from_millis(30));
    let (_, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("an inbox") };
    let snapshot = vec![
        Entry { kind: EntryKind::Snapshot, data: Bytes::from_static(b"x") },
        Entry { kind: EntryKind::PeerState, data: peers(3).encode().into() },
    ];
    hear(&mut group, entry(B, 1, (u64::MAX, 9), snapshot), Some(inbox));
    assert_eq!(last(&group), Position::START);
}

#[test]
fn a_member_does_not_campaign_before_it_has_applied_all_committed_entries() {
    let mut group = member();
    hear(&mut group, heartbeat(B, 1, (1, 9), 9), None);
    group.run(Duration::from_millis(30));
    let (_, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("an inbox") };
    let members = peers(3).encode().into();
    let snapshot = vec![
        Entry { kind: EntryKind::Snapshot, data: Bytes::from_static(b"x") },
        Entry { kind: EntryKind::PeerState, data: members },
    ];
    group.members[0].applies = false;
    hear(&mut group, entry(B, 1, (1, 9), snapshot), Some(inbox));
    assert_eq!((last(&group), commit(&group)), (Position::new(1, 9), 9));
    group.run(Duration::from_secs(60));
    assert_eq!(group.raft(0).state(), State::Follower);
    group.members[0].applies = true;
    group.apply(0);
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
}

#[test]
fn leader_commits_entries_of_earlier_terms_only_with_an_entry_of_its_own_term() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    hear(&mut group, entry(B, 2, (1, 1), normal()), None);
    let term = elect(&mut group).0;
    assert_eq!(last(&group), Position::new(term, 3));
    confirm(&mut group, B, (1, 1));
    confirm(&mut group, B, (2, 2));
    assert_eq!(commit(&group), 0);
    assert!(!group.members[0].leading);
    confirm(&mut group, B, (term, 3));
    assert_eq!(commit(&group), 3);
    assert!(group.members[0].leading, "it has applied everything now");
}

#[test]
fn acks_from_non_members_or_after_a_step_down_do_not_advance_the_commit_index() {
    let mut group = Group::of(true);
    let five = RecoveredState::nothing(peers(5), false);
    group.add(0, &five, |config| config.initializing = true);
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
    let term = group.raft(0).hard_state().term;
    for voter in [B, C] {
        let response = VoteResponse { term, voter: id(voter), granted: true, empty: false };
        group.step(0, Input::Message(Incoming::VoteResponse(response)));
    }
    assert_eq!(group.raft(0).state(), State::Leader);
    confirm(&mut group, B, (term.0, 1));
    confirm(&mut group, 9, (term.0, 1));
    assert_eq!(commit(&group), 0);
    // A step-down discards the counted confirmations, and confirmations to a former leader are
    // ignored.
    hear(&mut group, heartbeat(C, term.0 + 1, (term.0, 1), 0), None);
    confirm(&mut group, C, (term.0, 1));
    assert_eq!(commit(&group), 0);
}

#[test]
fn proposals_need_a_ready_leader_and_its_current_term() {
    let mut group = member();
    let propose = |group: &mut Group, term| {
        group.with(0, |raft, now, effects| raft.propose(Term(term), normal(), now, effects))
    };
    assert_eq!(propose(&mut group, 0), Err(RaftError::NotLeader));
    let term = elect(&mut group).0;
    assert_eq!(propose(&mut group, term), Err(RaftError::NotLeader));
    let inbox = Inbox(Bytes::from_static(b"proposer"));
    let forwarded = Incoming::Proposal { data: Bytes::new(), reply: Some(inbox.clone()) };
    group.step(0, Input::Message(forwarded.clone()));
    assert_eq!(last(&group).index, Index(1));
    confirm(&mut group, B, (term, 1));
    assert_eq!(propose(&mut group, term - 1), Err(RaftError::NotLeader));
    assert_eq!(propose(&mut group, term + 1), Err(RaftError::NotLeader));
    assert_eq!(propose(&mut group, term), Ok(()));
    group.step(0, Input::Message(forwarded));
    assert_eq!(last(&group).index, Index(3));
    let taken =
        |(_, message): &(usize, Outgoing)| matches!(message, Outgoing::Taken(to) if *to == inbox);
    assert_eq!(group.sent.iter().filter(|sent| taken(sent)).count(), 1);
}

#[test]
fn a_leader_keeps_its_log_when_it_hears_of_a_later_term() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let term = elect(&mut group).0;
    let position = Position::new(term + 1, 0);
    let response = AppendEntryResponse { position, peer: id(B), success: false };
    group.step(0, Input::Message(Incoming::AppendEntryResponse { response, reply: None }));
    assert_eq!((group.raft(0).state(), last(&group)), (State::Follower, Position::new(term, 2)));
}

#[test]
fn a_leader_sends_the_entries_that_a_member_lacks() {
    let mut group = member();
    for index in 0..3 {
        hear(&mut group, entry(B, 1, (index.min(1), index), normal()), None);
    }
    let term = elect(&mut group).0;
    for inbox in [b"first", b"again"] {
        group.sent.clear();
        let response =
            AppendEntryResponse { position: Position::new(1, 1), peer: id(C), success: false };
        let reply = Some(Inbox(Bytes::from_static(inbox)));
        group.step(
            0,
            Input::Message(Incoming::AppendEntryResponse { response, reply: reply.clone() }),
        );
        let sent = group.sent.iter().filter_map(|(_, message)| match message {
            Outgoing::AppendEntry { to, record, .. } if *to == reply => Some(&record.entry),
            _ => None,
        });
        let sent: Vec<_> = sent.map(|entry| (entry.previous, entry.sender_term)).collect();
        let expected = [(1, 1), (1, 2), (1, 3)].map(|(t, i)| (Position::new(t, i), Term(term)));
        assert_eq!(sent, expected);
    }
}

#[test]
fn leader_steps_down_if_it_cannot_read_the_entries_for_a_catch_up() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let term = elect(&mut group).0;
    group.with(0, |raft, now, effects| {
        let response =
            AppendEntryResponse { position: Position::START, peer: id(C), success: false };
        let reply = Some(Inbox(Bytes::from_static(b"lacks")));
        let message = Incoming::AppendEntryResponse { response, reply };
        raft.step(Input::Message(message), now, effects);
        let read = effects.reads.pop().expect("it looks for the first entry");
        let outcome = LogReadOutcome { read, found: ReadContent::Nothing };
        raft.step(Input::Log(LogEvent::Read(outcome)), now, effects);
    });
    assert_eq!(group.raft(0).state(), State::Follower);
    assert!(last(&group) >= Position::new(term, 2), "nothing is cut");
}

#[test]
fn a_leader_knows_the_lag_of_each_member() {
    let mut group = member();
    let term = elect(&mut group);
    confirm(&mut group, B, (term.0, 1));
    for _ in 0..9 {
        let propose =
            group.with(0, |raft, now, effects| raft.propose(term, normal(), now, effects));
        assert_eq!(propose, Ok(()));
    }
    confirm(&mut group, B, (term.0, 10));
    confirm(&mut group, C, (term.0, 3));
    let lags: Vec<_> = group.raft(0).replicas().iter().map(|at| (at.peer, at.lag)).collect();
    assert_eq!(lags, [(id(B), 0), (id(C), 7)]);
}

#[test]
fn a_leader_with_too_many_uncommitted_entries_steps_down() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| {
        config.initializing = true;
        config.parameters.overrun = 5;
    });
    let term = elect(&mut group);
    confirm(&mut group, B, (term.0, 1));
    let propose = |group: &mut Group| {
        group.with(0, |raft, now, effects| raft.propose(term, normal(), now, effects))
    };
    for _ in 0..6 {
        assert_eq!(propose(&mut group), Ok(()));
    }
    assert_eq!(propose(&mut group), Err(RaftError::NotLeader));
    assert_eq!(group.raft(0).state(), State::Follower);
}

#[test]
fn a_follower_that_is_far_behind_in_applying_accepts_no_more_entries() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| {
        config.parameters.overrun = 5;
        config.parameters.overrun_end = 2;
    });
    group.members[0].applies = false;
    let next = |group: &mut Group, index: u64| {
        let entry = AppendEntry {
            commit: Index(index + 1),
            ..entry(B, 1, (index.min(1), index), normal())
        };
        hear(group, entry, None);
        responses(group).len()
    };
    for index in 0..6 {
        assert_eq!(next(&mut group, index), 1);
    }
    assert_eq!(next(&mut group, 6), 0);
    group.step(0, Input::Applied(Index(3)));
    assert_eq!(next(&mut group, 6), 0);
    group.step(0, Input::Applied(Index(4)));
    assert_eq!(next(&mut group, 6), 1);
    // Apply all entries, because a member campaigns only after it has applied everything committed.
    group.step(0, Input::Applied(Index(7)));
    group.wait_for("a candidate", |group| group.raft(0).state() == State::Candidate);
}

#[test]
fn a_follower_too_far_behind_in_applying_entries_cancels_its_catch_up() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| {
        config.parameters.overrun = 5;
        config.parameters.overrun_end = 2;
    });
    group.members[0].applies = false;
    hear(&mut group, heartbeat(B, 1, (1, 20), 20), None);
    group.run(Duration::from_millis(30));
    let (_, Some(inbox)) = responses(&mut group).pop().unwrap() else { panic!("a catch-up inbox") };
    let missed = |index: u64| AppendEntry {
        sender_term: Term(1),
        commit: Index(index + 1),
        ..entry(B, 1, (index.min(1), index), normal())
    };
    for index in 0..7 {
        hear(&mut group, missed(index), Some(inbox.clone()));
    }
    assert_eq!(last(&group), Position::new(1, 6));
    assert!(group.members[0].notices.contains(&Notice::Overrun));
    // The backlog is gone, but the old inbox stays closed: the leader may have a newer snapshot.
    group.step(0, Input::Applied(Index(6)));
    hear(&mut group, missed(6), Some(inbox.clone()));
    assert_eq!(last(&group), Position::new(1, 6));
    hear(&mut group, heartbeat(B, 1, (1, 20), 20), None);
    group.run(Duration::from_millis(30));
    let (request, next_inbox) = responses(&mut group).pop().unwrap();
    assert_eq!(request.position, Position::new(1, 6));
    assert!(next_inbox.is_some_and(|next| next != inbox));
}

/// The layer above pauses by not reporting [`Input::Applied`].
#[test]
fn a_follower_is_not_current_while_it_has_committed_entries_left_to_apply() {
    let mut group = member();
    let current = |group: &Group| group.raft(0).current(group.now);
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    assert!(!current(&group), "nothing is committed yet");
    hear(&mut group, AppendEntry { commit: Index(1), ..entry(B, 1, (1, 1), normal()) }, None);
    group.members[0].applies = false;
    assert!(current(&group));
    hear(&mut group, heartbeat(B, 1, (1, 2), 2), None);
    assert!(!current(&group));
    group.members[0].applies = true;
    group.apply(0);
    assert!(current(&group));
}

/// Found by the simulator: a restarted leader added a removed server again, and the group then
/// waited for that server's vote.
#[test]
fn an_append_response_from_an_earlier_term_adds_no_member_to_the_meta_group() {
    let mut group = Group::of(false);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| config.initializing = true);
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let term = elect(&mut group).0;
    confirm(&mut group, B, (term, 2));
    let stranger = 3;
    confirm(&mut group, stranger, (1, 1));
    assert_eq!(group.raft(0).members().peers.len(), 3);
    confirm(&mut group, stranger, (term, 2));
    assert_eq!(group.raft(0).members().peers.len(), 4);
}

#[test]
fn heartbeats_of_a_removed_leader_do_not_make_it_a_member_again() {
    let mut group = Group::of(true);
    group.add(0, &RecoveredState::nothing(peers(2), false), |_| {});
    let removal = Entry { kind: EntryKind::RemovePeer, data: Bytes::copy_from_slice(&id(B).0) };
    hear(&mut group, entry(B, 1, (0, 0), vec![removal]), None);
    hear(&mut group, heartbeat(B, 1, (1, 1), 1), None);
    hear(&mut group, heartbeat(B, 1, (1, 1), 1), None);
    assert_eq!(group.raft(0).members(), &PeerState::expecting(1, &[id(0)]));
}

#[test]
fn a_new_leader_completes_a_pending_membership_change_before_it_makes_another() {
    let mut group = member();
    let removal = Entry { kind: EntryKind::RemovePeer, data: Bytes::copy_from_slice(&id(C).0) };
    hear(&mut group, entry(B, 1, (0, 0), vec![removal]), None);
    let term = elect(&mut group).0;
    let remove = |group: &mut Group| {
        group.with(0, |raft, now, effects| raft.remove_peer(id(B), now, effects))
    };
    assert_eq!(remove(&mut group), Err(RaftError::MembershipChange));
    group.step(0, Input::Message(Incoming::Removal(id(B))));
    assert_eq!(last(&group), Position::new(term, 2));
    confirm(&mut group, B, (term, 2));
    assert_eq!(remove(&mut group), Ok(()));
}

/// A second snapshot at the same index is refused, and so is a snapshot of unapplied entries.
#[test]
fn a_snapshot_must_cover_only_applied_entries_and_at_least_one_new_entry() {
    let mut group = member();
    let snapshot = |group: &mut Group, index| {
        group.with(0, |raft, _, effects| raft.snapshot(Index(index), Bytes::new(), effects))
    };
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    assert_eq!(snapshot(&mut group, 1), Err(RaftError::NoSnapshot));
    hear(&mut group, entry(B, 2, (1, 1), normal()), None);
    hear(&mut group, heartbeat(B, 2, (2, 2), 1), None);
    assert_eq!(snapshot(&mut group, 2), Err(RaftError::NoSnapshot));
    assert_eq!(snapshot(&mut group, 1), Ok(()));
    assert_eq!(snapshot(&mut group, 1), Err(RaftError::NoSnapshot));
    assert_eq!(group.raft(0).log_start(), Position::new(1, 1));
}

#[test]
fn impossible_terms_and_indexes_are_ignored() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let before = group.raft(0).hard_state();
    for term in [u64::MAX, 1 << 60] {
        hear(&mut group, entry(C, term, (1, 1), normal()), None);
        let last = Position::new(term, u64::MAX);
        let request = VoteRequest { term: Term(term), last, candidate: id(C) };
        let reply = Inbox(Bytes::from_static(b"candidate"));
        group.step(0, Input::Message(Incoming::VoteRequest { request, reply }));
        let vote = VoteResponse { term: Term(term), voter: id(C), granted: true, empty: false };
        group.step(0, Input::Message(Incoming::VoteResponse(vote)));
        let response = AppendEntryResponse { position: last, peer: id(C), success: false };
        group.step(0, Input::Message(Incoming::AppendEntryResponse { response, reply: None }));
    }
    hear(&mut group, entry(B, 1, (1, u64::MAX), normal()), None);
    hear(&mut group, AppendEntry { sender_term: Term(1), ..entry(B, 9, (1, 1), normal()) }, None);
    assert_eq!((group.raft(0).hard_state(), last(&group)), (before, Position::new(1, 1)));
}

#[test]
fn a_second_server_of_the_same_name_is_reported() {
    let mut group = member();
    hear(&mut group, entry(0, 1, (0, 0), normal()), None);
    assert_eq!(group.members[0].notices, [Notice::SameId]);
    assert_eq!(last(&group), Position::START);
}

#[test]
fn a_leader_deposed_by_a_later_term_emits_the_not_leading_event() {
    let mut group = member();
    let term = elect(&mut group);
    confirm(&mut group, B, (term.0, 1));
    assert!(group.members[0].leading);
    let last_seen = Arc::new(Record::new(heartbeat(C, term.0 + 1, (term.0, 1), 1)));
    let events = group.with(0, |raft, now, effects| {
        let reply = Some(Inbox(Bytes::from_static(b"leader")));
        let message = Incoming::AppendEntry { record: last_seen, reply, by: None };
        raft.step(Input::Message(message), now, effects);
        format!("{:?}", effects.events)
    });
    assert!(events.contains(&format!("{:?}", Event::NotLeading(term))), "{events}");
    assert!(!group.members[0].leading);
}

#[test]
fn leader_becomes_quiescent_only_after_all_live_followers_have_quiesced() {
    let mut group = member();
    let term = elect(&mut group).0;
    group.with(0, |raft, _, _| raft.set_extensions(true));
    for _ in 0..8 {
        confirm(&mut group, B, (term, 1));
        confirm(&mut group, C, (term, 1));
        group.run(Duration::from_secs(1));
    }

    for follower in [B, C] {
        assert!(!group.raft(0).is_quiescent(), "a follower still expects heartbeats");
        hear_extension(&mut group, ExtensionKind::Quiesced, follower, term);
    }
    assert!(group.raft(0).is_quiescent());
}

#[test]
fn operations_share_an_entry_until_it_is_full() {
    let (max_bytes, max_operations) = Parameters::default().batch;
    for (size, count, entries) in [(1, 6, 1), (max_bytes / 2, 6, 3), (1, max_operations + 1, 2)] {
        let mut group = member();
        let term = elect(&mut group);
        confirm(&mut group, B, (term.0, 1));

        let operation = Entry { kind: EntryKind::Normal, data: Bytes::from(vec![b'x'; size]) };
        let operations = vec![operation; count];
        group.with(0, |raft, now, effects| raft.propose(term, operations, now, effects)).unwrap();
        assert_eq!(last(&group).index, Index(1 + entries), "{count} of {size} bytes");
    }
}

#[test]
fn a_late_confirmation_does_not_add_a_removed_server_to_the_meta_group_again() {
    let mut group = Group::of(false);
    group.add(0, &RecoveredState::nothing(peers(3), false), |config| config.initializing = true);
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    let term = elect(&mut group).0;
    confirm(&mut group, B, (term, 2));
    group.with(0, |raft, now, effects| raft.remove_peer(id(C), now, effects)).unwrap();
    confirm(&mut group, B, (term, 3));
    assert_eq!(commit(&group), 3);

    confirm(&mut group, C, (term, 3));
    assert_eq!(group.raft(0).members(), &peers(2));
}

#[test]
fn a_transfer_declined_message_starts_an_election_only_from_a_member_in_the_same_term() {
    let stranger = 3;
    let cases = [(C, 1, State::Follower), (stranger, 2, State::Follower), (C, 2, State::Candidate)];
    for (from, term, expected) in cases {
        let mut group = member();
        hear(&mut group, entry(B, 2, (0, 0), normal()), None);
        group.with(0, |raft, _, _| raft.set_extensions(true));

        hear_extension(&mut group, ExtensionKind::TransferDeclined, from, term);
        group.run(Duration::from_secs(1));
        assert_eq!(group.raft(0).state(), expected, "from {from} in term {term}");
    }
}

#[test]
fn a_new_leader_distinguishes_the_entries_of_its_term_from_older_entries() {
    let mut group = member();
    hear(&mut group, entry(B, 1, (0, 0), normal()), None);
    elect(&mut group);
    assert!(!group.raft(0).is_of_current_term(Index(1)));
    assert!(group.raft(0).is_of_current_term(Index(2)));
    assert!(!group.raft(0).is_of_current_term(Index(3)), "the log ends before it");
}

#[test]
fn a_new_meta_group_elects_a_leader_once_it_expects_only_the_servers_with_jetstream() {
    let mut group = Group::of(false);
    for at in 0..3 {
        let expected = PeerState::expecting(7, &[id(at)]);
        group.add(at, &RecoveredState::nothing(expected, true), |_| {});
    }
    group.run(Duration::from_secs(5));
    assert_eq!(group.leader(), None);

    for at in 0..3 {
        group.with(at, |raft, now, effects| raft.expect_members(3, now, effects));
    }
    let leader = group.wait_for_leader();
    assert_eq!(group.raft(leader).members().cluster_size, 3);
}
