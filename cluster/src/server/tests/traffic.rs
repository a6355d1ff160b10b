//! The account that carries the RAFT messages of streams and consumers (spec 08a §2).

use super::net::{Net, Profile};
use super::operator::assert_has;
use super::script::numbers;
use jetstream::api::responses::AccountLimits;
use serde_json::json;

fn owning() -> Profile {
    Profile { owns_cluster_traffic: true, ..Profile::default() }
}

fn with_consumer(profile: Profile) -> Net {
    let mut net = Net::three_of(profile);
    net.add_stream(json!({}));
    net.add_consumer(json!({}));
    net
}

/// Asserts where the groups of `S` and `S.c` listen, and that the next message goes through both.
#[track_caller]
fn assert_replicates_in(net: &mut Net, account: &str, message: usize) {
    net.converge();
    let is_system = account == "$SYS";
    for asset in ["S", "S.c"] {
        let info = net.info_of(asset);
        assert_has!(info["cluster"], { "traffic_account": account, "system_account": is_system.then_some(true) });
        let (group, leader) = (net.assigned(asset).name, net.leading(asset));
        for server in (0..3).filter(|server| net.runs(*server)) {
            let count = |of_system| {
                net.subjects_of(server, of_system)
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
    assert!(net.subjects_of(net.any(), true).contains(&"$NRG.AE._meta_".to_owned()));
    net.fill(message..message + 1);
    assert_eq!(net.consume("c", 2), numbers(message..message + 1));
}

#[test]
fn groups_follow_the_setting_of_their_account_without_an_election() {
    let mut net = with_consumer(Profile::default());
    let elections = |net: &Net| net.log().matches("cluster new ").count();
    let before = elections(&net);
    for (round, account) in ["$SYS", "A", "$SYS", "A"].into_iter().enumerate() {
        net.profiles.iter_mut().for_each(|profile| profile.owns_cluster_traffic = account == "A");
        net.set_limits(AccountLimits::UNLIMITED);
        assert_replicates_in(&mut net, account, round);
    }
    assert_eq!(elections(&net), before, "{}", net.log());
    net.api(0, "STREAM.DELETE.S", "");
    assert!((0..3).all(|server| net.subjects_of(server, false) == ["$JS.API.>"]));
}

#[test]
fn a_member_that_cannot_follow_keeps_its_groups_in_the_system_account() {
    let mut net = with_consumer(owning());
    assert_replicates_in(&mut net, "A", 0);
    for (round, flags, account) in [(1, 3, "$SYS"), (2, 7, "A")] {
        (net.profiles[2].flags, net.profiles[2].owns_cluster_traffic) = (flags, flags == 7);
        net.stop(2);
        net.start(2);
        assert_replicates_in(&mut net, account, round);
    }
}

#[test]
fn groups_return_to_their_account_after_a_restart_without_one_member() {
    let mut net = with_consumer(owning());
    (0..3).for_each(|server| net.kill(server, true));
    (0..2).for_each(|server| net.start(server));
    assert_replicates_in(&mut net, "A", 0);
    net.start(2);
    assert_eq!(net.content("S"), numbers(0..1));
}

#[test]
fn a_wildcard_in_the_owners_account_does_not_hide_a_lost_leader_from_other_groups() {
    let mut net = with_consumer(owning());
    let lost = net.leading("S");
    net.hand_over("", lost);
    net.subscribe((lost + 1) % 3, "$NRG.>");
    net.seconds(2);
    net.kill(lost, false);
    net.seconds(2);
    assert!(net.meta_leader().is_some(), "{}", net.log());
}

#[test]
fn a_stream_does_not_store_its_own_replication() {
    let mut net = Net::three_of(owning());
    net.add_stream(json!({ "subjects": ["one", "$NRG.>"], "no_ack": true }));
    net.publish(0, "one", "", "", "1");
    net.seconds(3);
    let info = net.call_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
    let subjects = info["state"]["subjects"].as_object().expect("subjects");
    assert!(
        subjects.contains_key("one") && !subjects.keys().any(|s| s.starts_with("$NRG.")),
        "{info}"
    );
}
