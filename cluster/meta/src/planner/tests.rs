//! Tests of what the planner records about a change in progress.

use super::*;
use crate::assignment::Requester;
use crate::nodes::Nodes;
use crate::placement::{Loads, Rules};
use jetstream_api::config::Placement;
use jetstream_api::config::RetentionPolicy::{Interest, Limits};
use jetstream_util::time::DateTime;

/// The peers that the letters stand for.
fn peers(letters: &str) -> Vec<PeerId> {
    letters.bytes().map(|letter| PeerId([letter; 8])).collect()
}

/// Runs the planner in a cluster in which no server has room for a new replica.
fn plan<T>(plan: impl FnOnce(&mut Planner<'_>) -> T) -> T {
    let (members, nodes, loads, rules) =
        (peers("abcdef"), Nodes::default(), Loads::new(), Rules::default());
    let choice = Choice { members: &members, nodes: &nodes, loads: &loads, rules: &rules };
    plan(&mut Planner { choice, random: &mut Random::new(1) })
}

fn group(letters: &str) -> Group {
    Group {
        name: "G".to_owned(),
        peers: peers(letters),
        cluster: "C1".to_owned(),
        ..Group::default()
    }
}

fn stream(num_replicas: i64, group: Group) -> StreamAssignment {
    let config = StreamConfig { num_replicas, ..StreamConfig::default() };
    StreamAssignment::new(Requester::default(), DateTime::ZERO, config, group, String::new())
}

fn consumer(group: Group) -> ConsumerAssignment {
    let durable = ConsumerConfig { durable_name: "c".to_owned(), ..ConsumerConfig::default() };
    ConsumerAssignment::new(Requester::default(), DateTime::ZERO, "S", "c", durable, group)
}

/// Returns the stream after an update. If `to` is given, the stream moves to those peers.
fn updated(
    old: &StreamAssignment,
    change: impl FnOnce(&mut StreamConfig),
    to: Option<&str>,
) -> StreamAssignment {
    let mut config = old.stream.config.clone();
    change(&mut config);
    let place =
        to.map(|to| ChosenPeers { peers: peers(to), cluster: "C2".to_owned(), preferred: None });
    let group = plan(|planner| planner.update_stream(old, &config, &[], place)).expect("allowed");
    StreamAssignment { stream: ProposedConfig::new(config), group, ..old.clone() }
}

fn desired(group: &Group) -> &DesiredState {
    group.desired.as_ref().expect("a change")
}

/// Regression test: if the stream scaled down to the peer that the consumer listed last, the
/// consumer was mistaken for one that was already moving there, and the stream waited for the
/// consumer forever.
#[test]
fn consumer_is_remapped_to_the_remaining_peer_of_a_scaled_down_stream() {
    for stays in peers("abc") {
        let stream =
            stream(1, plan(|planner| planner.retarget('S', &group("abc"), vec![stays], "")));
        let remapped = plan(|planner| planner.remap_consumer(&consumer(group("abc")), &stream));
        let Some(Op::AssignConsumer(next)) = remapped else { panic!("not remapped to {stays}") };
        assert_eq!(next.group.target(1), [stays]);
    }
}

#[test]
fn the_origin_field_of_a_desired_state_holds_the_assignment_before_the_first_change() {
    let origin = |stream: &StreamAssignment| {
        let origin = desired(&stream.group).origin.clone().expect("an origin");
        (origin.peers, origin.cluster, origin.replicas)
    };
    let before = (peers("abc"), "C1".to_owned(), 3);
    // Version 2.14 moves a stream by appending the new peers.
    for first in [group("abc"), group("abcdef")] {
        assert_eq!(
            origin(&updated(&stream(3, first), |config| config.retention = Interest, None)),
            before
        );
    }
    let moving = updated(&stream(3, group("abc")), |_| {}, Some("def"));
    assert_eq!(origin(&updated(&moving, |config| config.retention = Interest, None)), before);
    // A change that was not started by a request has no origin. If the next change is cancelled,
    // the stream reverts to the target of the first change.
    let healing =
        stream(3, plan(|planner| planner.retarget('S', &group("abc"), peers("def"), "C2")));
    let next = updated(&healing, |config| config.retention = Interest, None);
    assert_eq!(origin(&next), (peers("def"), "C2".to_owned(), 3));
    assert_eq!(
        updated(&stream(3, group("abc")), |config| config.max_msgs = 1, None).group.desired,
        None
    );
}

#[test]
fn old_placement_and_retention_stay_in_effect_until_the_peer_change_completes() {
    let in_cluster =
        |name: &str| Some(Placement { cluster: name.to_owned(), ..Placement::default() });
    let running = |stream: &StreamAssignment| {
        let config = stream.running_config();
        (config.placement, config.retention)
    };
    let mut first = stream(3, group("abc"));
    first.stream.config.placement = in_cluster("C1");
    let moved = updated(&first, |config| config.placement = in_cluster("C2"), Some("def"));
    let stricter = updated(&moved, |config| config.retention = Interest, None);
    assert_eq!(
        [running(&moved), running(&stricter)],
        [(in_cluster("C1"), Limits), (in_cluster("C1"), Limits)]
    );
    assert_eq!(running(&stricter.with_group(group("def"))), (in_cluster("C2"), Interest));
    // In two cases a new retention policy takes effect at once. Limits retention does not require a
    // peer to have any consumer, and a single replica always has all consumers.
    let relaxed =
        updated(&stricter.with_group(group("def")), |config| config.retention = Limits, None);
    let taken_back = updated(&stricter, |config| config.retention = Limits, None);
    assert_eq!((running(&relaxed).1, running(&taken_back).1), (Limits, Limits));
    let single = updated(&stream(1, group("a")), |config| config.retention = Interest, None);
    assert_eq!((running(&single).1, single.group.desired), (Interest, None));
    let moving = updated(&stream(1, group("a")), |_| {}, Some("d"));
    assert_eq!(running(&updated(&moving, |config| config.retention = Interest, None)).1, Limits);
}

#[test]
fn a_peer_stays_in_the_removed_list_of_the_desired_state_when_it_becomes_a_target_again() {
    let remove = |old: &StreamAssignment, letters| {
        let group =
            plan(|planner| planner.replace_peers(old, &peers(letters), Departure::Remove, &[]));
        old.with_group(group.expect("a change"))
    };
    let second = remove(&remove(&stream(3, group("abc")), "b"), "c");
    assert_eq!((&second.group.peers, &desired(&second.group).removed), (&peers("a"), &peers("bc")));
    let back = plan(|planner| planner.retarget('S', &second.group, peers("ab"), "C1"));
    assert_eq!(desired(&back).removed, peers("bc"));
}

#[test]
fn a_consumer_drops_the_peers_that_its_stream_has_lost() {
    let stream = stream(2, group("ab"));
    let remap =
        |old: &ConsumerAssignment| match plan(|planner| planner.remap_consumer(old, &stream)) {
            Some(Op::AssignConsumer(next)) => Some(next),
            _ => None,
        };
    // The consumer is already scaling down, and `c` is not among the peers that stay.
    let shrinking =
        consumer(plan(|planner| planner.retarget('C', &group("abc"), peers("ab"), "C1")));
    let next = remap(&shrinking).expect("a change");
    assert_eq!((&next.group.peers, &desired(&next.group).removed), (&peers("ab"), &peers("c")));
    assert_eq!(remap(&next), None);
    let mut anew = remap(&consumer(group("c"))).expect("a change").group.peers;
    anew.sort_unstable();
    assert_eq!(anew, peers("ab"));
}

#[test]
fn a_consumer_cannot_be_placed_if_its_stream_has_no_online_peers() {
    for letters in ["", "abc"] {
        let refused = plan(|planner| {
            planner.consumer_group(&stream(3, group(letters)), &ConsumerConfig::default())
        });
        assert!(refused.is_err_and(|error| error.is(ErrorKind::InsufficientResources)));
    }
}
