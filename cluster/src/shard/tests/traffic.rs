//! The account that carries the RAFT messages of streams and consumers.

use super::operator::assert_has;
use super::script::numbers;
use super::test_cluster::{Profile, TestCluster};
use jetstream::api::responses::AccountLimits;
use serde_json::json;

fn owning() -> Profile {
    Profile { owns_cluster_traffic: true, ..Profile::default() }
}

fn with_consumer(profile: Profile) -> TestCluster {
    let mut cluster = TestCluster::three_of(profile);
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster
}

/// Asserts where the groups of `S` and `S.c` listen, and that the next message goes through both.
#[track_caller]
fn assert_replicates_in(cluster: &mut TestCluster, account: &str, message: usize) {
    cluster.converge();
    let is_system = account == "$SYS";
    for asset in ["S", "S.c"] {
        let info = cluster.info_of(asset);
        assert_has!(info["cluster"], { "traffic_account": account, "system_account": is_system.then_some(true) });
        let (group, leader) = (cluster.assigned(asset).name, cluster.leading(asset));
        for server in (0..3).filter(|server| cluster.runs(*server)) {
            let count = |of_system| {
                cluster
                    .subjects_of(server, of_system)
                    .iter()
                    .filter(|s| s.starts_with("$NRG.") && s.ends_with(&group))
                    .count()
            };
            assert_eq!(
                (count(is_system), count(!is_system)),
                (if server == leader { 4 } else { 2 }, 0)
            );
        }
    }
    assert!(cluster.subjects_of(cluster.any(), true).contains(&"$NRG.AE._meta_".to_owned()));
    cluster.fill(message..message + 1);
    assert_eq!(cluster.consume("c", 2), numbers(message..message + 1));
}

#[test]
fn groups_follow_the_setting_of_their_account_without_an_election() {
    let mut cluster = with_consumer(Profile::default());
    let elections = |cluster: &TestCluster| cluster.log().matches("cluster new ").count();
    let before = elections(&cluster);
    for (round, account) in ["$SYS", "A", "$SYS", "A"].into_iter().enumerate() {
        cluster
            .profiles
            .iter_mut()
            .for_each(|profile| profile.owns_cluster_traffic = account == "A");
        cluster.set_limits(AccountLimits::UNLIMITED);
        assert_replicates_in(&mut cluster, account, round);
    }
    assert_eq!(elections(&cluster), before, "{}", cluster.log());
    cluster.api(0, "STREAM.DELETE.S", "");
    assert!((0..3).all(|server| cluster.subjects_of(server, false) == ["$JS.API.>"]));
}

#[test]
fn a_member_that_cannot_follow_keeps_its_groups_in_the_system_account() {
    let mut cluster = with_consumer(owning());
    assert_replicates_in(&mut cluster, "A", 0);
    for (round, flags, account) in [(1, 3, "$SYS"), (2, 7, "A")] {
        (cluster.profiles[2].flags, cluster.profiles[2].owns_cluster_traffic) = (flags, flags == 7);
        cluster.stop(2);
        cluster.start(2);
        assert_replicates_in(&mut cluster, account, round);
    }
}

#[test]
fn groups_return_to_their_account_after_a_restart_without_one_member() {
    let mut cluster = with_consumer(owning());
    (0..3).for_each(|server| cluster.kill(server, true));
    (0..2).for_each(|server| cluster.start(server));
    assert_replicates_in(&mut cluster, "A", 0);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(0..1));
}

#[test]
fn a_wildcard_in_the_owners_account_does_not_hide_a_lost_leader_from_other_groups() {
    let mut cluster = with_consumer(owning());
    let lost = cluster.leading("S");
    cluster.hand_over("", lost);
    cluster.subscribe((lost + 1) % 3, "$NRG.>");
    cluster.seconds(2);
    cluster.kill(lost, false);
    cluster.seconds(2);
    assert!(cluster.meta_leader().is_some(), "{}", cluster.log());
}

#[test]
fn a_stream_does_not_store_its_own_replication() {
    let mut cluster = TestCluster::three_of(owning());
    cluster.add_stream(json!({ "subjects": ["one", "$NRG.>"], "no_ack": true }));
    cluster.publish(0, "one", "", "", "1");
    cluster.seconds(3);
    let info = cluster.call_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
    let subjects = info["state"]["subjects"].as_object().expect("subjects");
    assert!(
        subjects.contains_key("one") && !subjects.keys().any(|s| s.starts_with("$NRG.")),
        "{info}"
    );
}
