//! Servers that join the cluster, and servers that an operator removes or evacuates (spec 10a §6.3, §6.5).

use super::net::Net;
use super::operator::{assert_has, assert_refused, durable, ephemeral};
use super::script::{error_code, numbers};
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use serde_json::{Value, json};

/// Asks for a server to leave the stream `S` (`STREAM.PEER.…`) or all streams (`SERVER.…`).
fn dismiss(net: &mut Net, call: &str, server: usize) -> Value {
    let request = json!({ "peer": format!("s{server}") });
    if call.starts_with("SERVER") {
        net.call_as_system(call, request)
    } else {
        net.call(&format!("{call}.S"), request)
    }
}

fn change_meta_leader(net: &mut Net) {
    assert_has!(net.call_as_system("META.LEADER.STEPDOWN", Value::Null), { "success": true });
    net.seconds(2);
}

#[test]
fn new_servers_join_the_meta_group_and_a_removed_one_may_return_later() {
    let mut net = Net::new(2);
    for size in [3, 4] {
        net.add_server();
        net.seconds(5);
        assert_eq!(net.meta_size(), size);
    }
    net.take_down(3);
    assert_eq!(net.meta_size(), 4);
    assert_has!(dismiss(&mut net, "SERVER.REMOVE", 3), { "success": true });
    net.start(3);
    net.seconds(60);
    assert_eq!(net.meta_size(), 3);
    net.seconds(260);
    assert_eq!(net.meta_size(), 4, "{}", net.log());
}

/// The successful removal once had no audit advisory.
#[test]
fn the_removal_of_a_server_is_answered_and_audited_when_it_has_a_quorum() {
    let mut net = Net::new(5);
    net.make_meta_leader(0);
    let (inbox, audits) =
        (net.subscribe_as_system(0, "first"), net.subscribe_as_system(0, "$JS.EVENT.ADVISORY.API"));
    (2..5).for_each(|server| net.kill(server, false));
    net.publish_as_system(0, "$JS.API.SERVER.REMOVE", "first", br#"{"peer":"s4"}"#);
    net.seconds(1);
    assert!(net.take(inbox).is_empty());
    for server in [4, 3] {
        assert_refused(&dismiss(&mut net, "SERVER.REMOVE", server), 10202, "");
    }
    net.start(2);
    net.seconds(3);
    assert_has!(net.take_json(inbox)[0], { "success": true });
    assert_refused(&dismiss(&mut net, "SERVER.REMOVE", 4), 10044, "");
    let response = |audit: &Value| {
        serde_json::from_str(audit["response"].as_str().expect("text")).expect("JSON")
    };
    let codes: Vec<u64> =
        net.take_json(audits).iter().map(|audit| error_code(&response(audit))).collect();
    assert_eq!(codes, [10202, 10202, 0, 10044]);
}

#[test]
fn a_stream_on_three_servers_gives_up_a_peer_and_takes_the_next_server_that_joins() {
    for (call, replicas, peers_left, messages_left) in [
        ("STREAM.PEER.REMOVE", 1, 1, 0),
        ("STREAM.PEER.REMOVE", 3, 2, 5),
        ("STREAM.PEER.EVACUATE", 1, 1, 5),
        ("STREAM.PEER.EVACUATE", 3, 3, 5),
        ("SERVER.REMOVE", 1, 1, 0),
        ("SERVER.REMOVE", 3, 2, 5),
        ("SERVER.EVACUATE", 1, 1, 5),
        ("SERVER.EVACUATE", 3, 2, 5),
    ] {
        let case = format!("{call}, {replicas} replicas");
        let mut net = Net::with_stream(json!({ "num_replicas": replicas }));
        net.add_consumer(json!({}));
        net.fill(0..5);
        let leaving = net.leader("S");
        net.make_meta_leader((leaving + 1) % 3);
        let is_refused = peers_left == 3;
        assert_eq!(
            error_code(&dismiss(&mut net, call, leaving)),
            if is_refused { 10075 } else { 0 },
            "{case}"
        );
        let peers = net.settled("S");
        assert_eq!((peers.len(), peers.contains(&leaving)), (peers_left, is_refused), "{case}");
        assert_eq!(net.settled("S.c"), peers, "{case}");
        assert_eq!(net.meta_size(), if call == "SERVER.REMOVE" { 2 } else { 3 });
        assert_has!(net.send("s.a", "", "5"), { "seq": messages_left + 1 });

        let settled = net.assignments().clone();
        change_meta_leader(&mut net);
        assert!(*net.assignments() == settled, "{case}: a new meta leader finds nothing to change");

        let newcomer = net.add_server();
        net.seconds(5);
        let healed = if peers_left < replicas { [peers, vec![newcomer]].concat() } else { peers };
        assert_eq!([net.settled("S"), net.settled("S.c")], [healed.clone(), healed], "{case}");
        assert_eq!(net.content("S").len(), messages_left + 1);
        assert_eq!(net.assignment("S").group.excluded, []);
    }
}

#[test]
fn scaling_down_drops_the_offline_peer_that_could_not_be_evacuated() {
    let mut net = Net::with_stream(json!({}));
    net.take_down(2);
    let group = net.assignment("S").group;
    assert_refused(&dismiss(&mut net, "STREAM.PEER.EVACUATE", 2), 10075, "");
    assert_eq!(net.assignment("S").group, group);
    net.update("S", json!({ "num_replicas": 2 }));
    assert_eq!(net.settled("S"), [0, 1]);
}

#[test]
fn the_only_server_of_a_cluster_cannot_be_removed_from_its_stream() {
    let mut net = Net::super_cluster(&[1, 1, 1]);
    net.add_stream(json!({ "num_replicas": 1 }));
    assert_refused(&dismiss(&mut net, "STREAM.PEER.REMOVE", 0), 10075, "");
    assert_eq!(net.settled("S"), [0]);
}

#[test]
fn an_evacuated_server_stays_excluded_only_while_the_stream_lacks_a_replica() {
    for scales_down in [true, false] {
        let mut net = Net::with_stream(json!({}));
        net.make_meta_leader(0);
        dismiss(&mut net, "SERVER.EVACUATE", 2);
        assert_eq!(net.settled("S"), [0, 1]);
        assert_eq!(net.assignment("S").group.excluded, [peer_id("s2")]);
        if scales_down {
            net.update("S", json!({ "num_replicas": 2 }));
            net.settled("S");
            net.update("S", json!({ "num_replicas": 3 }));
            assert_eq!(net.settled("S"), [0, 1, 2]);
        } else {
            dismiss(&mut net, "SERVER.REMOVE", 2);
            change_meta_leader(&mut net);
            assert_eq!(net.assignment("S").group.excluded, [peer_id("s2")]);
            net.add_server();
            net.seconds(5);
            assert_eq!(net.settled("S"), [0, 1, 3]);
        }
        assert_eq!(net.assignment("S").group.excluded, []);
    }
}

#[test]
fn a_new_meta_leader_fills_a_replica_that_the_last_one_found_no_server_for() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    net.make_meta_leader(0);
    net.drop_messages("ID3.STATSZ", Some(0));
    net.add_server();
    net.seconds(5);
    dismiss(&mut net, "SERVER.EVACUATE", 2);
    assert_eq!(net.settled("S"), [0, 1]);
    net.make_meta_leader(1);
    net.drop_nothing();
    net.seconds(11);
    assert_eq!([net.settled("S"), net.settled("S.c")], [[0, 1, 3]; 2]);
}

#[test]
fn a_new_meta_leader_brings_a_consumer_back_to_the_peers_of_its_stream() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    let mut stray: ConsumerAssignment =
        (**net.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    stray.group.peers[2] = peer_id("removed long ago");
    net.propose_to_meta(&Op::AssignConsumer(stray));
    net.seconds(1);
    change_meta_leader(&mut net);
    assert_eq!(net.settled("S.c"), [0, 1, 2]);
}

#[test]
fn consumers_leave_a_departing_peer_and_otherwise_stay_where_they_are() {
    for (call, servers, replicas) in [
        ("STREAM.PEER.REMOVE", 3, 1),
        ("STREAM.PEER.EVACUATE", 3, 1),
        ("STREAM.PEER.REMOVE", 4, 3),
        ("STREAM.PEER.EVACUATE", 4, 3),
        ("SERVER.EVACUATE", 3, 3),
    ] {
        let mut net = Net::new(servers);
        net.add_stream(json!({ "num_replicas": replicas }));
        net.add_consumer(json!({}));
        net.add_consumer(ephemeral());
        let leaving = net.leader("S.e");
        let mut singles = vec![("e".to_owned(), leaving)];
        for n in 0..8 {
            let name = format!("single{n}");
            let mut config =
                if n % 2 == 0 { durable(&name, json!({ "num_replicas": 1 })) } else { ephemeral() };
            config["name"] = name.as_str().into();
            net.add_consumer(config);
            singles.push((name.clone(), net.leader(&format!("S.{name}"))));
        }
        assert_has!(dismiss(&mut net, call, leaving), { "success": true });
        net.settled("S");
        net.add_server();
        net.seconds(5);
        let peers = net.settled("S");
        assert_eq!((net.settled("S.c"), peers.len()), (peers.clone(), replicas));
        net.fill(0..1);
        for (n, (name, before)) in singles.into_iter().enumerate() {
            let (asset, is_ephemeral) = (format!("S.{name}"), n % 2 == 0);
            if before == leaving && is_ephemeral && call.ends_with("REMOVE") {
                assert_refused(&net.info(&asset), 10014, "");
                continue;
            }
            let [host] = net.settled(&asset)[..] else { panic!("{call}: {name} has grown") };
            assert!(
                peers.contains(&host) && (host == before) == (before != leaving),
                "{call}: {name}"
            );
            assert_eq!(net.consume(&name, 1), ["0"], "{call}: {name}");
        }
    }
}

#[test]
fn a_removed_peer_that_has_not_heard_of_it_does_not_rejoin_the_group() {
    let mut net = Net::new(5);
    net.add_stream(json!({}));
    let (leader, leaving) = (net.leader("S"), net.follower("S"));
    net.make_meta_leader(leader);
    net.drop_messages("_meta_", Some(leaving));
    dismiss(&mut net, "STREAM.PEER.REMOVE", leaving);
    for n in 0..3 {
        net.fill(n..n + 1);
    }
    net.drop_nothing();
    let peers = net.settled("S");
    assert!(peers.len() == 3 && !peers.contains(&leaving));
    for server in peers {
        let groups = net
            .running(server)
            .group_reports(|asset, _| asset.stream == "S", net.now)
            .expect("reports");
        assert!(
            groups[0].size == 3
                && groups[0].peers.iter().all(|peer| peer.name != format!("s{leaving}"))
        );
    }
    assert_eq!(net.content("S"), numbers(0..3));
}

#[test]
fn the_replacement_of_a_removed_server_is_in_the_streams_cluster() {
    let mut net = Net::super_cluster(&[2, 4]);
    net.add_stream(json!({}));
    net.fill(0..3);
    let leaving = net.follower("S");
    dismiss(&mut net, "SERVER.REMOVE", leaving);
    assert_eq!(net.settled("S"), (2..6).filter(|server| *server != leaving).collect::<Vec<_>>());
    assert_eq!(net.content("S"), numbers(0..3));
}

#[test]
fn a_step_down_hands_over_to_a_peer_that_fits_its_placement() {
    let mut net = Net::super_cluster(&[3, 2]);
    net.add_stream(json!({ "retention": "interest" }));
    net.add_consumer(json!({}));
    for (asset, call) in
        [("S", "STREAM.LEADER.STEPDOWN.S"), ("S.c", "CONSUMER.LEADER.STEPDOWN.S.c")]
    {
        net.make_leader(asset, 0);
        for placement in [
            json!({ "cluster": "unknown" }),
            json!({ "cluster": "C1" }),
            json!({ "preferred": "unknown" }),
            json!({ "preferred": "s0" }),
            json!({ "tags": ["unknown"] }),
            json!({ "tags": ["s1", "s2"] }),
        ] {
            assert_has!(net.call(call, json!({ "placement": placement })), { "error": { "code": 400, "err_code": 10005 } });
        }
        for (placement, successors) in [
            (json!({ "tags": ["s1"] }), 1..2),
            (json!({ "tags": ["s2", "C0"] }), 2..3),
            (json!({ "cluster": "C0", "tags": ["s0"] }), 0..1),
            (json!({ "cluster": "C0" }), 1..3),
        ] {
            net.call_ok(call, json!({ "placement": placement }));
            net.seconds(1);
            assert!(successors.contains(&net.leader(asset)), "{placement}");
        }
    }
}
