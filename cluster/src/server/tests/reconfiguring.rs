//! Streams and consumers that are scaled, moved, or given another retention (spec 10a §4 to §6, §12).

use super::net::Net;
use super::operator::{assert_has, assert_refused, durable, ephemeral, payloads, peers_in};
use super::script::{SECOND, error_code, numbers};
use crate::meta::group::Group;
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::raft::types::PeerId;
use serde_json::{Value, json};
use std::ops::Range;
use std::time::Duration;

/// Keeps changes of peers from advancing, until [`Net::drop_nothing`].
fn stall_changes(net: &mut Net) {
    net.drop_messages("ASSIGNMENT.RECONCILE", None);
}

fn placed_in(cluster: &str) -> Value {
    json!({ "placement": { "tags": [cluster] } })
}

fn peer_ids(servers: Range<usize>) -> Vec<PeerId> {
    servers.map(|server| peer_id(&format!("s{server}"))).collect()
}

/// Two clusters of three. The stream is in `C0`, with ten messages and a consumer that has acknowledged four.
fn two_clusters(replicas: usize) -> Net {
    let mut net = Net::super_cluster(&[3, 3]);
    net.add_stream(json!({ "num_replicas": replicas, "placement": { "tags": ["C0"] } }));
    net.add_consumer(json!({}));
    net.fill(0..10);
    net.consume("c", 4);
    net
}

/// Waits until the stream of [`two_clusters`] and its consumer are in a cluster, and checks their state.
#[track_caller]
fn assert_arrives(net: &mut Net, cluster: &str, replicas: usize) {
    let peers = net.settled("S");
    assert!(
        peers.len() == replicas && peers.iter().all(|peer| net.profiles[*peer].cluster == cluster),
        "{peers:?}"
    );
    assert_eq!(net.settled("S.c"), peers);
    assert_eq!(net.assignment("S").group.cluster, cluster);
    assert_eq!(net.content("S"), numbers(0..10));
    assert_has!(net.info("S.c"), { "cluster": { "name": cluster }, "ack_floor": { "stream_seq": 4 } });
}

fn cancel_move(net: &mut Net) -> Value {
    net.call_as_system("ACCOUNT.STREAM.CANCEL_MOVE.A.S", Value::Null)
}

#[test]
fn scaling_keeps_the_leader_and_the_messages() {
    let mut net = Net::new(6);
    net.add_stream(json!({ "num_replicas": 1 }));
    net.fill(0..10);
    let leader = net.leader("S");
    for steps in [&[3][..], &[5], &[3, 5], &[3], &[1], &[3, 1], &[3, 1, 3]] {
        for replicas in steps {
            net.update("S", json!({ "num_replicas": replicas }));
        }
        let peers = net.settled("S");
        assert_eq!((Some(&peers.len()), net.leader("S")), (steps.last(), leader), "{steps:?}");
        assert_eq!(net.content("S"), numbers(0..10));
        for server in 0..6 {
            let groups = net
                .running(server)
                .group_reports(|asset, _| asset.stream == "S", net.now)
                .expect("reports");
            let sizes: Vec<usize> = groups.iter().map(|group| group.size as usize).collect();
            assert_eq!(
                sizes,
                Vec::from_iter((peers.contains(&server) && peers.len() > 1).then_some(peers.len()))
            );
        }
    }
    net.restart_all(true);
    assert_eq!(net.content("S"), numbers(0..10));
}

#[test]
fn a_stream_goes_on_sourcing_while_it_is_scaled_from_and_to_one_replica() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    net.add_stream(json!({ "name": "T", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    net.fill(0..5);
    for (replicas, end) in [(3, 10), (1, 15)] {
        net.step_down("T");
        let leader = net.leader("T");
        net.update("T", json!({ "num_replicas": replicas }));
        net.settled("T");
        net.fill(end - 5..end);
        assert_eq!((net.content("T"), net.leader("T")), (numbers(0..end), leader));
    }
}

#[test]
fn a_consumer_keeps_its_leader_and_its_state_while_it_is_scaled() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "num_replicas": 1 }));
    net.fill(0..15);
    net.consume("c", 5);
    for (replicas, end) in [(3, 10), (1, 15)] {
        net.step_down("S.c");
        let leader = net.leader("S.c");
        net.update("S.c", json!({ "num_replicas": replicas }));
        assert_eq!((net.settled("S.c").len(), net.leader("S.c")), (replicas, leader));
        assert_eq!(net.consume("c", 5), numbers(end - 5..end));
        net.assert_on_replicas("S.c", json!({ "ack_floor": { "consumer_seq": end } }));
    }
}

#[test]
fn a_single_replica_that_restarts_during_a_scale_up_keeps_its_messages() {
    for milliseconds in [0, 6, 12, 50, 120, 300] {
        let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
        net.fill(0..3);
        let host = net.leader("S");
        net.make_meta_leader((host + 1) % 3);
        net.update("S", json!({ "num_replicas": 3 }));
        net.run_for(Duration::from_millis(milliseconds));
        net.kill(host, true);
        net.start(host);
        assert_eq!(net.settled("S"), [0, 1, 2]);
        assert_eq!(net.content("S"), numbers(0..3), "killed after {milliseconds} ms");
    }
}

#[test]
fn a_scale_up_takes_messages_while_one_new_peer_has_not_heard_of_it() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    net.fill(0..1);
    let host = net.leader("S");
    net.make_meta_leader(host);
    net.drop_messages("_meta_", Some((host + 1) % 3));
    net.update("S", json!({ "num_replicas": 3 }));
    net.fill(1..2);
    net.fill(2..3);
    assert_eq!(net.leader("S"), host);
    net.drop_nothing();
    assert_eq!(net.content("S"), numbers(0..3));
}

#[test]
fn a_scale_up_adds_no_offline_peer_that_would_cost_the_quorum() {
    for offline_newcomer in 0..2 {
        let mut net = Net::new(5);
        net.add_stream(json!({}));
        let (peers, leader, follower) = (net.settled("S"), net.leader("S"), net.follower("S"));
        net.make_meta_leader(leader);
        stall_changes(&mut net);
        net.update("S", json!({ "num_replicas": 5 }));
        let newcomer = (0..5)
            .filter(|server| !peers.contains(server))
            .nth(offline_newcomer)
            .expect("a server");
        [follower, newcomer].into_iter().for_each(|server| net.take_down(server));
        net.drop_nothing();
        for n in 0..5 {
            net.fill(n..n + 1);
        }
        assert_eq!(net.settled("S"), [0, 1, 2, 3, 4]);
        [follower, newcomer].into_iter().for_each(|server| net.start(server));
        assert_eq!(net.content("S"), numbers(0..5));
    }

    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    let host = net.leader("S");
    net.make_meta_leader(host);
    stall_changes(&mut net);
    net.update("S", json!({ "num_replicas": 2 }));
    let wanted = net.assignment("S").target_peers().to_vec();
    let newcomer = (0..3)
        .find(|n| *n != host && wanted.contains(&peer_id(&format!("s{n}"))))
        .expect("a server");
    net.take_down(newcomer);
    net.drop_nothing();
    net.seconds(30);
    net.fill(0..1);
}

/// Lets ten seconds pass in small steps, and calls `check` after each.
fn watch(net: &mut Net, mut check: impl FnMut(&mut Net)) {
    for _ in 0..500 {
        net.run_for(Duration::from_millis(20));
        check(net);
    }
}

fn consumer_peers(net: &Net, name: &str) -> usize {
    net.assignments().consumer("A", "S", name).expect("a consumer").group.peers.len()
}

#[test]
fn an_ephemeral_consumer_is_on_every_peer_just_while_retention_needs_it() {
    let mut net = Net::new(5);
    net.add_stream(json!({}));
    net.add_consumer(ephemeral());
    net.fill(0..3);
    assert_eq!(net.settled("S.e").len(), 1);
    net.update("S", json!({ "retention": "interest" }));
    watch(&mut net, |net| {
        let removes = |server: usize| {
            let member = net.running(server);
            member
                .hosted("A", "S")
                .and_then(|id| member.stream(id))
                .is_some_and(|stream| stream.removes_acknowledged())
        };
        assert!(consumer_peers(net, "e") == 3 || !(0..5).any(removes));
    });
    assert_eq!((net.settled("S.e"), net.content("S")), (net.settled("S"), numbers(0..3)));

    net.update("S", json!({ "retention": "limits", "num_replicas": 5 }));
    watch(&mut net, |net| assert!(consumer_peers(net, "e") <= 3));
    assert_eq!((net.settled("S").len(), net.settled("S.e").len()), (5, 1));
}

#[test]
fn a_scale_builds_on_a_change_under_way_but_a_move_does_not() {
    let mut net = Net::new(5);
    net.add_stream(json!({}));
    net.add_consumer(ephemeral());
    assert_refused(
        &net.try_update("S", json!({ "num_replicas": 5, "placement": { "tags": ["x"] } })),
        10123,
        "",
    );
    stall_changes(&mut net);
    for change in [
        json!({ "retention": "interest" }),
        json!({ "num_replicas": 5 }),
        json!({ "num_replicas": 4 }),
    ] {
        net.update("S", change);
        assert_refused(&net.try_update("S", placed_in("x")), 10226, "");
        assert_has!(net.info("S")["cluster"]["desired"], { "origin": { "replicas": 3, "retention": "limits" } });
    }
    net.drop_nothing();
    let peers = net.settled("S");
    assert_eq!((net.settled("S.e"), peers.len()), (peers, 4));
    net.fill(0..2);
    net.consume("e", 1);
    assert_eq!(net.content("S"), ["1"]);
}

#[test]
fn a_stream_moves_to_another_cluster_and_back_with_all_its_consumers() {
    for replicas in [1, 3] {
        let mut net = two_clusters(replicas);
        net.transit().delay = Duration::from_millis(5);
        let inboxes = ["durable", "e"].map(|subject| net.subscribe(0, subject));
        let pushing = |subject| json!({ "name": subject, "deliver_subject": subject, "ack_wait": 600 * SECOND });
        net.add_consumer(durable("durable", pushing("durable")));
        net.add_consumer(pushing("e"));
        let state = net.info("S")["state"].clone();
        for cluster in ["C1", "C0"] {
            net.update("S", placed_in(cluster));
            assert_arrives(&mut net, cluster, replicas);
            assert_eq!(net.info("S")["state"], state);
            assert_eq!(
                ["S.durable", "S.e"].map(|consumer| net.settled(consumer).len()),
                [replicas, 1]
            );
        }
        net.fill(10..12);
        for (inbox, consumer) in inboxes.into_iter().zip(["S.durable", "S.e"]) {
            assert_eq!(payloads(&net.take(inbox)), numbers(0..12));
            assert_has!(net.info(consumer), { "num_ack_pending": 12 });
        }
    }
}

#[test]
fn publishers_and_a_mirror_go_on_while_a_stream_moves() {
    let mut net = two_clusters(3);
    net.add_stream(json!({ "name": "M", "num_replicas": 1, "mirror": { "name": "S" }, "placement": { "tags": ["C1"] } }));
    net.transit().delay = Duration::from_millis(2);
    net.update("S", placed_in("C1"));
    let (acks, mut sent) = (net.subscribe(0, "acks"), 10);
    watch(&mut net, |net| {
        net.publish(0, "s.a", "acks", "", &sent.to_string());
        sent += 1;
    });
    assert_eq!(net.settled("S"), [3, 4, 5]);
    let stored = net.content("S");
    let acknowledged = net.take_json(acks).iter().filter(|ack| error_code(ack) == 0).count();
    assert!(acknowledged >= 495 && stored.len() >= 10 + acknowledged, "{acknowledged} of 500");
    net.seconds(30);
    assert_eq!(net.content("M"), stored);
}

#[test]
fn no_old_peer_leaves_before_the_new_ones_have_the_messages() {
    let mut net = two_clusters(3);
    net.discard_log(Some("S"));
    net.drop_messages("$JSC.SYNC", None);
    let leader = net.leader("S");
    net.update("S", placed_in("C1"));
    net.seconds(20);
    assert_eq!((peers_in(&net.info("S")), net.leader("S")), (vec![0, 1, 2, 3, 4, 5], leader));
    net.drop_nothing();
    assert_arrives(&mut net, "C1", 3);
}

#[test]
fn an_old_peer_that_cannot_catch_up_does_not_hold_up_a_move() {
    let mut net = two_clusters(3);
    net.take_down(2);
    net.send("s.a", "", "deleted");
    net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 11 }));
    net.discard_log(Some("S"));
    net.drop_messages("$JSC.R.", Some(2));
    net.start(2);
    net.seconds(5);
    assert!(net.health_problem(2).is_some_and(|problem| problem.contains("catching up")));
    net.update("S", placed_in("C1"));
    assert_arrives(&mut net, "C1", 3);
}

#[test]
fn a_move_under_way_can_be_cancelled_but_not_changed() {
    for milliseconds in [0, 20, 150] {
        let mut net = two_clusters(3);
        net.discard_log(Some("S"));
        net.drop_messages("$JSC.SYNC", None);
        net.update("S", placed_in("C1"));
        net.run_for(Duration::from_millis(milliseconds));
        for change in [json!({ "num_replicas": 1 }), placed_in("C0"), placed_in("C2")] {
            assert_refused(&net.try_update("S", change), 10124, "stream move already in progress");
        }
        assert_has!(cancel_move(&mut net), { "error": null });
        net.drop_nothing();
        assert_arrives(&mut net, "C0", 3);
        assert_has!(net.info("S")["config"], { "num_replicas": 3, "placement": { "tags": ["C0"] } });
    }
}

fn move_stream(net: &mut Net, from: Option<usize>, tags: &[String]) {
    let request = json!({ "server": from.map(|server| format!("s{server}")).unwrap_or_default(), "tags": tags });
    assert_has!(net.call_as_system("ACCOUNT.STREAM.MOVE.A.S", request), { "error": null });
}

#[test]
fn the_system_account_moves_one_replica_at_a_time() {
    for replicas in 1..=3 {
        let mut net = Net::super_cluster(&[4, 1]);
        net.add_stream(json!({ "num_replicas": replicas }));
        net.add_consumer(json!({}));
        net.add_consumer(ephemeral());
        net.fill(0..10);
        let mut peers = net.settled("S");
        let bytes = net.call("INFO", Value::Null)["storage"].clone();
        for round in 0..6 {
            let (from, spare) =
                (peers[round % replicas], (0..4).find(|n| !peers.contains(n)).expect("a server"));
            let tags = Vec::from_iter((round % 3 > 0).then(|| format!("s{spare}")));
            move_stream(&mut net, (round < 5).then_some(from), &tags);
            let is_cancelled = round == 1 && error_code(&cancel_move(&mut net)) == 0;
            let before = std::mem::replace(&mut peers, net.settled("S"));
            let new: Vec<usize> =
                peers.iter().copied().filter(|peer| !before.contains(peer)).collect();
            assert_eq!(
                (peers.len(), new.len()),
                (replicas, usize::from(round != 1)),
                "round {round}"
            );
            assert!(is_cancelled || round == 5 || !peers.contains(&from));
            assert!(is_cancelled || tags.is_empty() || new == [spare]);
            assert_eq!(net.settled("S.c"), peers);
            assert_eq!(net.consume("e", 1), [round.to_string()]);
            assert_eq!(net.content("S"), numbers(0..10));
            assert_eq!(net.call("INFO", Value::Null)["storage"], bytes);
        }
    }
}

#[test]
fn a_stream_that_was_moved_to_another_cluster_is_scaled_there() {
    let mut net = two_clusters(3);
    net.update("S", json!({ "placement": null }));
    move_stream(&mut net, None, &["C1".to_owned()]);
    assert_has!(net.info("S")["cluster"], { "desired": { "name": "C1" } });
    assert_arrives(&mut net, "C1", 3);
    for replicas in [1, 3] {
        net.update("S", json!({ "num_replicas": replicas }));
        assert_arrives(&mut net, "C1", replicas);
    }
}

/// Begins a move to `C1` as a meta leader of version 2.14 does: it only appends the new peers.
fn begin_legacy_move(net: &mut Net) {
    let old = net.assignment("S");
    let peers = [old.group.peers.clone(), peer_ids(3..3 + old.replicas())].concat();
    net.propose_to_meta(&Op::UpdateStream(old.with_group(Group { peers, ..old.group.clone() })));
}

#[test]
fn a_move_that_an_older_meta_leader_began_is_completed_or_cancelled() {
    for cancels in [false, true] {
        let mut net = two_clusters(3);
        let origin = net.assignment("S").group.peers;
        begin_legacy_move(&mut net);
        net.wait_until("a desired state", |net| net.assignment("S").group.desired.is_some());
        let desired = net.assignment("S").group.desired.expect("a desired state");
        assert_eq!((desired.peers, &*desired.cluster), (peer_ids(3..6), "C1"));
        let recorded = desired.origin.expect("an origin");
        assert_eq!((recorded.peers, &*recorded.cluster, recorded.replicas), (origin, "C0", 3));
        if cancels {
            assert_has!(cancel_move(&mut net), { "error": null });
        }
        assert_arrives(&mut net, if cancels { "C0" } else { "C1" }, 3);
    }
}

#[test]
fn an_older_move_whose_only_replica_is_down_can_be_cancelled_but_not_changed() {
    let mut net = two_clusters(1);
    let host = net.leader("S");
    net.take_down(host);
    begin_legacy_move(&mut net);
    net.seconds(15);
    let group = net.assignment("S").group;
    assert_eq!(group.desired, None, "{}", net.log());
    for change in [json!({ "num_replicas": 3 }), placed_in("C1")] {
        assert_refused(&net.try_update("S", change), 10124, "");
    }
    assert_eq!(net.assignment("S").group, group);
    net.publish_as_system(net.any(), "$JS.API.ACCOUNT.STREAM.CANCEL_MOVE.A.S", "reply", b"");
    net.seconds(1);
    let desired = net.assignment("S").group.desired.expect("a desired state");
    assert_eq!(
        [desired.peers, desired.origin.expect("an origin").peers],
        [peer_ids(host..host + 1), peer_ids(host..host + 1)]
    );
    net.start(host);
    assert_arrives(&mut net, "C0", 1);
}

#[test]
fn a_desired_state_that_no_request_has_caused_cannot_be_cancelled() {
    let mut net = Net::with_stream(json!({}));
    let peers = net.assignment("S").group.peers;
    let request = json!({ "account": "A", "stream": "S", "term": u64::MAX }).to_string();
    net.publish_as_system(0, "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE", "", request.as_bytes());
    net.seconds(1);
    let desired = net.assignment("S").group.desired.expect("a desired state");
    assert_eq!((desired.peers, desired.origin), (peers, None));
    assert_refused(&cancel_move(&mut net), 10129, "");
}
