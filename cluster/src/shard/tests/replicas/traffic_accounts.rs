use crate::shard::tests::operator::assert_has;
use crate::shard::tests::script::numbers;
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use jetstream_api::responses::AccountLimits;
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

/// Asserts that the groups of `S` and `S.c` subscribe in `account`, and that the next message
/// passes through both groups.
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
#[ignore = "long"]
fn groups_follow_the_cluster_traffic_setting_without_an_election() {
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
#[ignore = "long"]
fn groups_replicate_in_the_system_account_while_a_member_lacks_cluster_traffic_support() {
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
#[ignore = "long"]
fn raft_traffic_uses_the_owning_account_after_a_restart_with_one_member_down() {
    let mut cluster = with_consumer(owning());
    (0..3).for_each(|server| cluster.kill(server, true));
    (0..2).for_each(|server| cluster.start(server));
    assert_replicates_in(&mut cluster, "A", 0);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(0..1));
}

#[test]
fn wildcard_subscription_to_raft_subjects_does_not_delay_the_meta_election() {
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
fn a_stream_on_the_raft_subjects_does_not_store_raft_traffic() {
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

#[test]
#[ignore = "long"]
fn a_malformed_entry_stops_its_group_and_shows_in_the_health_check() {
    for (asset, entry, problem) in [
        ("S", [6, 1, 2, 3], "stream write error"),
        ("S.c", [255, 1, 2, 3], "consumer write error"),
        ("", [255, 1, 2, 3], "meta layer apply error"),
    ] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.add_stream(json!({ "name": "T" }));
        cluster.propose_bytes(asset, &entry);
        cluster.seconds(10);
        let problems = [0, 1, 2].map(|server| cluster.health_problem(server));
        assert!(problems.iter().flatten().any(|found| found.contains(problem)), "{problems:?}");
        assert_has!(cluster.send("T", "", "other groups go on"), { "seq": 1 });
    }
}
