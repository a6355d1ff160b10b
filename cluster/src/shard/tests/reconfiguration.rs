//! Streams and consumers that are scaled, moved, or given another retention.

use super::operator::{assert_has, assert_refused, durable, ephemeral, payloads, peers_in};
use super::script::{SECOND, error_code, numbers};
use super::test_cluster::TestCluster;
use crate::meta::group::Group;
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use cluster_raft::types::PeerId;
use serde_json::{Value, json};
use std::ops::Range;
use std::time::Duration;

/// Keeps changes of peers from advancing, until [`TestCluster::drop_nothing`].
pub(crate) fn stall_changes(cluster: &mut TestCluster) {
    cluster.drop_messages("ASSIGNMENT.RECONCILE", None);
}

pub(crate) fn placed_in(cluster: &str) -> Value {
    json!({ "placement": { "tags": [cluster] } })
}

pub(crate) fn peer_ids(servers: Range<usize>) -> Vec<PeerId> {
    servers.map(|server| peer_id(&format!("s{server}"))).collect()
}

/// Two clusters of three. The stream is in `C0`, with ten messages and a consumer that has
/// acknowledged four.
pub(crate) fn two_clusters(replicas: usize) -> TestCluster {
    let mut cluster = TestCluster::super_cluster(&[3, 3]);
    cluster.add_stream(json!({ "num_replicas": replicas, "placement": { "tags": ["C0"] } }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    cluster.consume("c", 4);
    cluster
}

/// Waits until the stream of [`two_clusters`] and its consumer are in a cluster, and checks their
/// state.
#[track_caller]
fn assert_arrives(servers: &mut TestCluster, cluster: &str, replicas: usize) {
    let peers = servers.settled("S");
    assert!(
        peers.len() == replicas
            && peers.iter().all(|peer| servers.profiles[*peer].cluster == cluster),
        "{peers:?}"
    );
    assert_eq!(servers.settled("S.c"), peers);
    assert_eq!(servers.assignment("S").group.cluster, cluster);
    assert_eq!(servers.content("S"), numbers(0..10));
    assert_has!(servers.info("S.c"), { "cluster": { "name": cluster }, "ack_floor": { "stream_seq": 4 } });
}

pub(crate) fn cancel_move(cluster: &mut TestCluster) -> Value {
    cluster.call_as_system("ACCOUNT.STREAM.CANCEL_MOVE.A.S", Value::Null)
}

#[test]
#[ignore = "long"]
fn scaling_keeps_the_leader_and_the_messages() {
    let mut cluster = TestCluster::new(6);
    cluster.add_stream(json!({ "num_replicas": 1 }));
    cluster.fill(0..10);
    let leader = cluster.leader("S");
    for steps in [&[3][..], &[5], &[3, 5], &[3], &[1], &[3, 1], &[3, 1, 3]] {
        for replicas in steps {
            cluster.update("S", json!({ "num_replicas": replicas }));
        }
        let peers = cluster.settled("S");
        assert_eq!((Some(&peers.len()), cluster.leader("S")), (steps.last(), leader), "{steps:?}");
        assert_eq!(cluster.content("S"), numbers(0..10));
        for server in 0..6 {
            let groups = cluster
                .running(server)
                .group_reports(|asset, _| asset.stream == "S", cluster.true_now())
                .expect("reports");
            let sizes: Vec<usize> = groups.iter().map(|group| group.size as usize).collect();
            assert_eq!(
                sizes,
                Vec::from_iter((peers.contains(&server) && peers.len() > 1).then_some(peers.len()))
            );
        }
    }
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
#[ignore = "long"]
fn a_stream_keeps_sourcing_while_it_is_scaled_from_and_to_one_replica() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.add_stream(json!({ "name": "T", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    cluster.fill(0..5);
    for (replicas, end) in [(3, 10), (1, 15)] {
        cluster.step_down("T");
        let leader = cluster.leader("T");
        cluster.update("T", json!({ "num_replicas": replicas }));
        cluster.settled("T");
        cluster.fill(end - 5..end);
        assert_eq!((cluster.content("T"), cluster.leader("T")), (numbers(0..end), leader));
    }
}

#[test]
#[ignore = "long"]
fn a_consumer_keeps_its_leader_and_its_state_while_it_is_scaled() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "num_replicas": 1 }));
    cluster.fill(0..15);
    cluster.consume("c", 5);
    for (replicas, end) in [(3, 10), (1, 15)] {
        cluster.step_down("S.c");
        let leader = cluster.leader("S.c");
        cluster.update("S.c", json!({ "num_replicas": replicas }));
        assert_eq!((cluster.settled("S.c").len(), cluster.leader("S.c")), (replicas, leader));
        assert_eq!(cluster.consume("c", 5), numbers(end - 5..end));
        cluster.assert_on_replicas("S.c", json!({ "ack_floor": { "consumer_seq": end } }));
    }
}

#[test]
#[ignore = "long"]
fn a_single_replica_that_restarts_during_a_scale_up_keeps_its_messages() {
    for milliseconds in [0, 6, 12, 50, 120, 300] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
        cluster.fill(0..3);
        let host = cluster.leader("S");
        cluster.make_meta_leader((host + 1) % 3);
        cluster.update("S", json!({ "num_replicas": 3 }));
        cluster.run_for(Duration::from_millis(milliseconds));
        cluster.kill(host, true);
        cluster.start(host);
        assert_eq!(cluster.settled("S"), [0, 1, 2]);
        assert_eq!(cluster.content("S"), numbers(0..3), "killed after {milliseconds} ms");
    }
}

#[test]
#[ignore = "long"]
fn a_stream_accepts_messages_while_one_new_peer_is_unaware_of_the_scale_up() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.fill(0..1);
    let host = cluster.leader("S");
    cluster.make_meta_leader(host);
    cluster.drop_messages("_meta_", Some((host + 1) % 3));
    cluster.update("S", json!({ "num_replicas": 3 }));
    cluster.fill(1..2);
    cluster.fill(2..3);
    assert_eq!(cluster.leader("S"), host);
    cluster.drop_nothing();
    assert_eq!(cluster.content("S"), numbers(0..3));
}

#[test]
#[ignore = "long"]
fn a_scale_up_does_not_add_an_offline_peer_if_the_group_would_lose_its_quorum() {
    for offline_newcomer in 0..2 {
        let mut cluster = TestCluster::new(5);
        cluster.add_stream(json!({}));
        let (peers, leader, follower) =
            (cluster.settled("S"), cluster.leader("S"), cluster.follower("S"));
        cluster.make_meta_leader(leader);
        stall_changes(&mut cluster);
        cluster.update("S", json!({ "num_replicas": 5 }));
        let newcomer = (0..5)
            .filter(|server| !peers.contains(server))
            .nth(offline_newcomer)
            .expect("a server");
        [follower, newcomer].into_iter().for_each(|server| cluster.take_down(server));
        cluster.drop_nothing();
        for n in 0..5 {
            cluster.fill(n..n + 1);
        }
        assert_eq!(cluster.settled("S"), [0, 1, 2, 3, 4]);
        [follower, newcomer].into_iter().for_each(|server| cluster.start(server));
        assert_eq!(cluster.content("S"), numbers(0..5));
    }

    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    let host = cluster.leader("S");
    cluster.make_meta_leader(host);
    stall_changes(&mut cluster);
    cluster.update("S", json!({ "num_replicas": 2 }));
    let wanted = cluster.assignment("S").target_peers().to_vec();
    let newcomer = (0..3)
        .find(|n| *n != host && wanted.contains(&peer_id(&format!("s{n}"))))
        .expect("a server");
    cluster.take_down(newcomer);
    cluster.drop_nothing();
    cluster.seconds(30);
    cluster.fill(0..1);
}

/// Lets ten seconds pass in small steps, and calls `check` after each.
fn watch(cluster: &mut TestCluster, mut check: impl FnMut(&mut TestCluster)) {
    for _ in 0..500 {
        cluster.run_for(Duration::from_millis(20));
        check(cluster);
    }
}

fn consumer_peers(cluster: &TestCluster, name: &str) -> usize {
    cluster.assignments().consumer("A", "S", name).expect("a consumer").group.peers.len()
}

#[test]
#[ignore = "long"]
fn ephemeral_consumer_is_replicated_only_while_the_stream_has_interest_retention() {
    let mut cluster = TestCluster::new(5);
    cluster.add_stream(json!({}));
    cluster.add_consumer(ephemeral());
    cluster.fill(0..3);
    assert_eq!(cluster.settled("S.e").len(), 1);
    cluster.update("S", json!({ "retention": "interest" }));
    watch(&mut cluster, |cluster| {
        let removes = |server: usize| {
            let member = cluster.running(server);
            member
                .engine()
                .hosted("A", "S")
                .and_then(|id| member.engine().stream(id))
                .is_some_and(|stream| stream.removes_acknowledged())
        };
        assert!(consumer_peers(cluster, "e") == 3 || !(0..5).any(removes));
    });
    assert_eq!(
        (cluster.settled("S.e"), cluster.content("S")),
        (cluster.settled("S"), numbers(0..3))
    );

    cluster.update("S", json!({ "retention": "limits", "num_replicas": 5 }));
    watch(&mut cluster, |cluster| assert!(consumer_peers(cluster, "e") <= 3));
    assert_eq!((cluster.settled("S").len(), cluster.settled("S.e").len()), (5, 1));
}

#[test]
#[ignore = "long"]
fn during_a_peer_change_a_stream_can_be_scaled_but_not_moved() {
    let mut cluster = TestCluster::new(5);
    cluster.add_stream(json!({}));
    cluster.add_consumer(ephemeral());
    assert_refused(
        &cluster.try_update("S", json!({ "num_replicas": 5, "placement": { "tags": ["x"] } })),
        10123,
        "",
    );
    stall_changes(&mut cluster);
    for change in [
        json!({ "retention": "interest" }),
        json!({ "num_replicas": 5 }),
        json!({ "num_replicas": 4 }),
    ] {
        cluster.update("S", change);
        assert_refused(&cluster.try_update("S", placed_in("x")), 10226, "");
        assert_has!(cluster.info("S")["cluster"]["desired"], { "origin": { "replicas": 3, "retention": "limits" } });
    }
    cluster.drop_nothing();
    let peers = cluster.settled("S");
    assert_eq!((cluster.settled("S.e"), peers.len()), (peers, 4));
    cluster.fill(0..2);
    cluster.consume("e", 1);
    assert_eq!(cluster.content("S"), ["1"]);
}

#[test]
#[ignore = "long"]
fn a_stream_moves_to_another_cluster_and_back_with_all_its_consumers() {
    for replicas in [1, 3] {
        let mut servers = two_clusters(replicas);
        servers.transit().delay = Duration::from_millis(5);
        let inboxes = ["durable", "e"].map(|subject| servers.subscribe(0, subject));
        let pushing = |subject| json!({ "name": subject, "deliver_subject": subject, "ack_wait": 600 * SECOND });
        servers.add_consumer(durable("durable", pushing("durable")));
        servers.add_consumer(pushing("e"));
        let state = servers.info("S")["state"].clone();
        for cluster in ["C1", "C0"] {
            servers.update("S", placed_in(cluster));
            assert_arrives(&mut servers, cluster, replicas);
            assert_eq!(servers.info("S")["state"], state);
            assert_eq!(
                ["S.durable", "S.e"].map(|consumer| servers.settled(consumer).len()),
                [replicas, 1]
            );
        }
        servers.fill(10..12);
        for (inbox, consumer) in inboxes.into_iter().zip(["S.durable", "S.e"]) {
            assert_eq!(payloads(&servers.take(inbox)), numbers(0..12));
            assert_has!(servers.info(consumer), { "num_ack_pending": 12 });
        }
    }
}

#[test]
#[ignore = "long"]
fn publishers_and_a_mirror_keep_working_while_a_stream_moves() {
    let mut cluster = two_clusters(3);
    cluster.add_stream(json!({ "name": "M", "num_replicas": 1, "mirror": { "name": "S" }, "placement": { "tags": ["C1"] } }));
    cluster.transit().delay = Duration::from_millis(2);
    cluster.update("S", placed_in("C1"));
    let (acks, mut sent) = (cluster.subscribe(0, "acks"), 10);
    watch(&mut cluster, |cluster| {
        cluster.publish(0, "s.a", "acks", "", &sent.to_string());
        sent += 1;
    });
    assert_eq!(cluster.settled("S"), [3, 4, 5]);
    let stored = cluster.content("S");
    let acknowledged = cluster.take_json(acks).iter().filter(|ack| error_code(ack) == 0).count();
    assert!(acknowledged >= 495 && stored.len() >= 10 + acknowledged, "{acknowledged} of 500");
    cluster.seconds(30);
    assert_eq!(cluster.content("M"), stored);
}

#[test]
#[ignore = "long"]
fn move_keeps_the_old_peers_until_the_new_peers_have_the_messages() {
    let mut cluster = two_clusters(3);
    cluster.discard_log(Some("S"));
    cluster.drop_messages("$JSC.SYNC", None);
    let leader = cluster.leader("S");
    cluster.update("S", placed_in("C1"));
    cluster.seconds(20);
    assert_eq!(
        (peers_in(&cluster.info("S")), cluster.leader("S")),
        (vec![0, 1, 2, 3, 4, 5], leader)
    );
    cluster.drop_nothing();
    assert_arrives(&mut cluster, "C1", 3);
}

#[test]
#[ignore = "long"]
fn an_old_peer_that_cannot_catch_up_does_not_hold_up_a_move() {
    let mut cluster = two_clusters(3);
    cluster.take_down(2);
    cluster.send("s.a", "", "deleted");
    cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 11 }));
    cluster.discard_log(Some("S"));
    cluster.drop_messages("$JSC.R.", Some(2));
    cluster.start(2);
    cluster.seconds(5);
    assert!(cluster.health_problem(2).is_some_and(|problem| problem.contains("catching up")));
    cluster.update("S", placed_in("C1"));
    assert_arrives(&mut cluster, "C1", 3);
}

#[test]
#[ignore = "long"]
fn repeated_moves_never_spread_a_group_over_three_clusters() {
    let mut cluster = TestCluster::super_cluster(&[5, 5, 5]);
    cluster.add_stream(json!({ "num_replicas": 5, "placement": { "tags": ["C0"] } }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    cluster.consume("c", 4);
    cluster.transit().delay = Duration::from_millis(5);
    let (mut accepted, mut refused, mut largest) = (Vec::new(), 0, [0; 2]);
    for target in ["C1", "C2", "C0"].repeat(4) {
        let response = cluster.try_update("S", placed_in(target));
        if error_code(&response) == 0 {
            accepted.push(target);
        } else {
            assert_refused(&response, 10124, "stream move already in progress");
            refused += 1;
        }
        for _ in 0..20 {
            cluster.run_for(Duration::from_millis(20));
            let sizes = [cluster.assignment("S").group.peers.len(), consumer_peers(&cluster, "c")];
            largest = [0, 1].map(|n| largest[n].max(sizes[n]));
        }
    }
    assert!(refused > 0 && largest.iter().all(|size| (6..=10).contains(size)), "{largest:?}");
    assert_arrives(&mut cluster, accepted.last().expect("a move"), 5);
}

#[test]
#[ignore = "long"]
fn a_move_under_way_can_be_cancelled_but_not_changed() {
    for milliseconds in [0, 20, 150] {
        let mut cluster = two_clusters(3);
        cluster.discard_log(Some("S"));
        cluster.drop_messages("$JSC.SYNC", None);
        cluster.update("S", placed_in("C1"));
        cluster.run_for(Duration::from_millis(milliseconds));
        for change in [json!({ "num_replicas": 1 }), placed_in("C0"), placed_in("C2")] {
            assert_refused(
                &cluster.try_update("S", change),
                10124,
                "stream move already in progress",
            );
        }
        assert_has!(cancel_move(&mut cluster), { "error": null });
        cluster.drop_nothing();
        assert_arrives(&mut cluster, "C0", 3);
        assert_has!(cluster.info("S")["config"], { "num_replicas": 3, "placement": { "tags": ["C0"] } });
    }
}

pub(crate) fn move_stream(cluster: &mut TestCluster, from: Option<usize>, tags: &[String]) {
    let request = json!({ "server": from.map(|server| format!("s{server}")).unwrap_or_default(), "tags": tags });
    assert_has!(cluster.call_as_system("ACCOUNT.STREAM.MOVE.A.S", request), { "error": null });
}

#[test]
#[ignore = "long"]
fn a_stream_that_was_moved_to_another_cluster_is_scaled_there() {
    let mut cluster = two_clusters(3);
    cluster.update("S", json!({ "placement": null }));
    move_stream(&mut cluster, None, &["C1".to_owned()]);
    assert_has!(cluster.info("S")["cluster"], { "desired": { "name": "C1" } });
    assert_arrives(&mut cluster, "C1", 3);
    for replicas in [1, 3] {
        cluster.update("S", json!({ "num_replicas": replicas }));
        assert_arrives(&mut cluster, "C1", replicas);
    }
}

/// Begins a move to `C1` as a meta leader of version 2.14 does: it only appends the new peers.
fn begin_legacy_move(cluster: &mut TestCluster) {
    let old = cluster.assignment("S");
    let peers = [old.group.peers.clone(), peer_ids(3..3 + old.replicas())].concat();
    cluster
        .propose_to_meta(&Op::UpdateStream(old.with_group(Group { peers, ..old.group.clone() })));
}

#[test]
#[ignore = "long"]
fn a_move_started_by_an_older_version_meta_leader_can_be_completed_or_cancelled() {
    for cancels in [false, true] {
        let mut cluster = two_clusters(3);
        let origin = cluster.assignment("S").group.peers;
        begin_legacy_move(&mut cluster);
        cluster.wait_until("a desired state", |cluster| {
            cluster.assignment("S").group.desired.is_some()
        });
        let desired = cluster.assignment("S").group.desired.expect("a desired state");
        assert_eq!((desired.peers, &*desired.cluster), (peer_ids(3..6), "C1"));
        let recorded = desired.origin.expect("an origin");
        assert_eq!((recorded.peers, &*recorded.cluster, recorded.replicas), (origin, "C0", 3));
        if cancels {
            assert_has!(cancel_move(&mut cluster), { "error": null });
        }
        assert_arrives(&mut cluster, if cancels { "C0" } else { "C1" }, 3);
    }
}

/// Cancelling the move must restore the peers from before the move, not the combined peers of both
/// clusters.
#[test]
#[ignore = "long"]
fn retention_change_during_a_legacy_move_records_the_original_peers() {
    let mut cluster = two_clusters(1);
    let host = cluster.leader("S");
    cluster.take_down(host);
    begin_legacy_move(&mut cluster);
    cluster.seconds(15);
    let before = cluster.assignment("S");
    let mut config = json!(before.stream.config);
    config["retention"] = "interest".into();
    // Do not wait for a reply, because the stream has no leader.
    cluster.publish(cluster.any(), "$JS.API.STREAM.UPDATE.S", "reply", "", &config.to_string());
    cluster.seconds(1);
    let after = cluster.assignment("S");
    assert_has!(json!(after.stream.config), { "retention": "interest" });
    assert_eq!(after.group.peers, before.group.peers);
    let origin = after.group.desired.and_then(|desired| desired.origin).expect("an origin");
    assert_eq!((origin.peers, &*origin.cluster), (peer_ids(host..host + 1), "C0"));
}

#[test]
#[ignore = "long"]
fn a_legacy_move_whose_only_replica_is_down_can_be_cancelled_but_not_changed() {
    let mut cluster = two_clusters(1);
    let host = cluster.leader("S");
    cluster.take_down(host);
    begin_legacy_move(&mut cluster);
    cluster.seconds(15);
    let group = cluster.assignment("S").group;
    assert_eq!(group.desired, None, "{}", cluster.log());
    for change in [json!({ "num_replicas": 3 }), placed_in("C1")] {
        assert_refused(&cluster.try_update("S", change), 10124, "");
    }
    assert_eq!(cluster.assignment("S").group, group);
    cluster.publish_as_system(
        cluster.any(),
        "$JS.API.ACCOUNT.STREAM.CANCEL_MOVE.A.S",
        "reply",
        b"",
    );
    cluster.seconds(1);
    let desired = cluster.assignment("S").group.desired.expect("a desired state");
    assert_eq!(
        [desired.peers, desired.origin.expect("an origin").peers],
        [peer_ids(host..host + 1), peer_ids(host..host + 1)]
    );
    cluster.start(host);
    assert_arrives(&mut cluster, "C0", 1);
}

#[test]
fn cancel_move_is_refused_for_a_desired_state_without_an_origin() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let peers = cluster.assignment("S").group.peers;
    let request = json!({ "account": "A", "stream": "S", "term": u64::MAX }).to_string();
    cluster.publish_as_system(0, "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE", "", request.as_bytes());
    cluster.seconds(1);
    let desired = cluster.assignment("S").group.desired.expect("a desired state");
    assert_eq!((desired.peers, desired.origin), (peers, None));
    assert_refused(&cancel_move(&mut cluster), 10129, "");
}
