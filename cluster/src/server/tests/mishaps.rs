//! Rare faults of a whole cluster: a majority without room, a long absence, a route between two clusters.

use super::net::Net;
use super::script::{SECOND, error_code, numbers};
use crate::server::Settings;
use serde_json::json;
use std::time::Duration;

#[test]
fn with_a_majority_of_full_disks_nothing_is_acknowledged_that_could_be_lost() {
    for spared in 0..2 {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(json!({}));
        net.fill(0..10);
        let spared = (net.leading("S") + spared) % 3;
        let full = [(spared + 1) % 3, (spared + 2) % 3];
        full.iter().for_each(|server| net.disk(*server).fill_up());
        let (mut acknowledged, mut last_round) = (numbers(0..10), 0);
        for round in 1..=40 {
            let body = format!("{round}{}", "x".repeat(50_000));
            if net.send_all(&[("s.a", "", &body)]).iter().any(|ack| error_code(ack) == 0) {
                acknowledged.push(body);
                last_round = round;
            }
        }
        assert!(last_round < 30, "the room that files had reserved is used up");
        // Only the full disks can have what was acknowledged.
        net.wipe(spared);
        full.iter().for_each(|server| net.disk(*server).set_capacity(None));
        net.start(spared);
        net.converge();
        net.fill(10..11);
        let content = net.content("S");
        assert!(acknowledged.iter().all(|body| content.contains(body)), "{}", net.log());
        assert_eq!(net.consume("c", 10), numbers(0..10));
    }
}

#[test]
fn a_member_that_returns_after_a_week_takes_over_what_has_happened() {
    const DAY: i64 = 24 * 3_600;
    let mut net = Net::with_stream(json!({ "max_age": (2 * DAY + 3_600) * SECOND }));
    net.add_consumer(json!({}));
    net.add_stream(json!({ "name": "GONE" }));
    net.add_stream(json!({ "name": "AGAIN" }));
    net.send("AGAIN", "", "old");
    net.fill(0..5);
    let away = net.leading("S");
    net.kill(away, true);
    net.seconds(10);
    net.call_ok("STREAM.DELETE.GONE", json!(null));
    net.call_ok("STREAM.DELETE.AGAIN", json!(null));
    net.add_stream(json!({ "name": "AGAIN" }));
    net.send("AGAIN", "", "new");
    assert_eq!(net.consume("c", 5), numbers(0..5));
    for day in 5..12 {
        net.now = net.now.saturating_add(Duration::from_secs(DAY.unsigned_abs()));
        net.converge();
        net.fill(day..day + 1);
        assert_eq!(net.consume("c", 5), numbers(day..day + 1));
    }
    net.discard_log(Some("S"));
    net.discard_log(None);
    net.start(away);
    net.converge();
    assert_eq!((net.content("S"), net.content("AGAIN")), (numbers(9..12), vec!["new".to_owned()]));
    assert_eq!((net.hosts("GONE"), net.meta_size()), (vec![], 3));
    ["", "S", "S.c"].into_iter().for_each(|asset| net.hand_over(asset, away));
    net.fill(12..13);
    assert_eq!(net.consume("c", 20), numbers(12..13));
}

/// The two meta groups once became one without a word in the log, with different assignments on its members, and had
/// no quorum when the route was removed.
#[test]
fn two_clusters_of_one_name_stay_apart_when_a_route_joins_them() {
    for (elections, compacts) in [(0, false), (1, false), (3, true)] {
        let mut net =
            Net::with(3, Settings { expected_servers: 3, ..Settings::default() }, elections);
        let border = || (0..3).flat_map(|left| (3..6).map(move |right| (left, right)));
        net.transit().cuts.extend(border());
        (3..6).for_each(|server| assert_eq!(net.add_server(), server));
        net.seconds(15);
        let sides = [(0, "LEFT"), (3, "RIGHT")];
        for (server, name) in sides {
            net.api(
                server,
                &format!("STREAM.CREATE.{name}"),
                &json!({ "name": name, "num_replicas": 3 }).to_string(),
            );
            assert_eq!(net.ask(server, name, "before").expect("an answer")["seq"], 1);
        }
        (0..elections).for_each(|_| drop(net.administer("META.LEADER.STEPDOWN", "")));
        if compacts {
            net.discard_log(None);
        }
        net.transit().cuts.clear();
        net.seconds(15);
        assert!(net.log().contains("remove the routes between the two clusters"), "{}", net.log());
        for server in 0..6 {
            net.stop(server);
            net.seconds(2);
            net.start(server);
            net.converge();
        }
        net.transit().cuts.extend(border());
        net.converge();
        for (server, name) in sides {
            assert_eq!(
                net.api(server, "STREAM.NAMES", "")["streams"],
                json!([name]),
                "{}",
                net.log()
            );
            assert_eq!(net.ask(server, name, "after").expect("an answer")["seq"], 2);
            assert_eq!(net.content(name), ["before", "after"]);
        }
        assert!((0..6).all(|server| net.cluster_of(server).meta_members().len() == 3));
    }
}

#[test]
fn a_member_follows_a_leader_that_has_joined_in_its_absence() {
    let mut net = Net::with_stream(json!({}));
    let away = (net.leading("") + 1) % 3;
    net.stop(away);
    let new = net.add_server();
    net.wait_until("four members", |net| net.meta_leader().is_some() && net.meta_size() == 4);
    net.converge();
    net.hand_over("", new);
    net.start(away);
    net.converge();
    assert_eq!(net.cluster_of(away).meta_members().len(), 4);
}

/// The meta log's directory could not be created, and that counted as a lasting error (seed 5360).
#[test]
fn a_server_that_starts_on_an_empty_full_disk_joins_when_there_is_room() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..3);
    let server = net.follower("S");
    net.wipe(server);
    net.start(server);
    net.disk(server).fill_up();
    net.seconds(2);
    net.disk(server).set_capacity(None);
    net.converge();
    assert_eq!(net.health_problem(server), None, "{}", net.log());
    assert_eq!((net.hosts("S").len(), net.content("S").len()), (3, 3));
}
