//! Streams that lose peers and get new peers.

use super::script::{error_code, numbers};
use super::test_cluster::{Profile, TestCluster};
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::placement::Rules;
use cluster_replication::settings::Settings;
use serde_json::json;

pub(crate) fn with_messages(mut cluster: TestCluster, config: serde_json::Value) -> TestCluster {
    cluster.add_stream(config);
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));
    cluster
}

#[test]
fn a_removed_peer_that_comes_back_stores_each_message_once() {
    let mut cluster = with_messages(TestCluster::new(4), json!({}));
    let (peers, first) = (cluster.peers("S"), cluster.followers("S")[0]);
    let spare = (0..4).find(|server| !peers.contains(server)).expect("a fourth server");
    let stored = |cluster: &TestCluster, server| {
        cluster.running(server).engine().usage().used.get(jetstream_api::config::StorageType::File)
    };
    let bytes = stored(&cluster, first);
    for (leaves, comes) in [(first, spare), (spare, first)] {
        assert_eq!(cluster.remove_peer(leaves), 0);
        cluster.converge();
        assert_eq!(cluster.content("S"), numbers(0..10));
        assert_eq!((stored(&cluster, leaves), stored(&cluster, comes)), (0, bytes));
    }
}

#[test]
#[ignore = "long"]
fn a_dead_server_is_removed_by_its_id_and_all_groups_agree_on_its_replacement() {
    let mut cluster = with_messages(TestCluster::new(4), json!({}));
    let dead = cluster.followers("S")[0];
    let id = cluster.cluster_of(dead).facts.own;
    (0..4).for_each(|server| cluster.stop(server));
    let others: Vec<usize> = (0..4).filter(|server| *server != dead).collect();
    others.iter().for_each(|server| cluster.start(*server));
    cluster.converge();
    for (request, code) in
        [(json!({ "peer_id": "some_bad" }), 10044), (json!({ "peer_id": id.to_string() }), 0)]
    {
        assert_eq!(error_code(&cluster.administer("SERVER.REMOVE", &request.to_string())[0]), code);
    }
    cluster.converge();
    for asset in ["", "S", "S.c"] {
        for server in &others {
            let members = &cluster.raft_of(*server, asset).expect("a member").members().peers;
            assert!(
                members.len() == 3 && !members.contains(&id),
                "{asset} on {server}: {members:?}"
            );
        }
    }
    assert_eq!(cluster.consume("c", 10), numbers(4..10));
}

/// Server `n` is in zone `n % 3`.
#[test]
#[ignore = "long"]
fn a_removed_peer_is_replaced_only_within_its_zone() {
    for (servers, code) in [(6, 0), (4, 10075)] {
        let rules = Rules { unique_tag: "az:".to_owned(), ..Rules::default() };
        let in_zone = |n| Profile { tags: vec![format!("az:{}", n % 3)], ..Profile::default() };
        let cluster = TestCluster::of(
            (0..servers).map(in_zone).collect(),
            Settings { rules, ..Settings::default() },
            0,
        );
        let mut cluster = with_messages(cluster, json!({}));
        let removed =
            cluster.peers("S").into_iter().find(|peer| peer % 3 == 1).expect("one in each zone");
        assert_eq!(cluster.remove_peer(removed), code);
        cluster.converge();
        let peers = cluster.peers("S");
        let zones: std::collections::BTreeSet<usize> = peers.iter().map(|peer| peer % 3).collect();
        assert_eq!((peers.contains(&removed), peers.len(), zones.len()), (code != 0, 3, 3));
        assert_eq!(cluster.consume("c", 10), numbers(4..10));
    }
}

#[test]
#[ignore = "long"]
fn a_stream_avoids_and_leaves_servers_with_an_excluded_tag() {
    let mut cluster = with_messages(TestCluster::new(3), json!({}));
    let without = |tags: &[&str]| json!({ "tags": tags });
    for (replicas, tags) in [(1, &["!s0", "!s1", "!s2"][..]), (2, &["!s0", "!s1"]), (3, &["!s1"])] {
        let config = json!({ "name": "T", "num_replicas": replicas, "placement": without(tags) });
        let error = cluster.call("STREAM.CREATE.T", config.clone())["error"].to_string();
        assert!(error.contains("tags excluded") && error.contains("'s1'"), "{error}");
    }
    assert_eq!(
        error_code(&cluster.try_update("S", json!({ "placement": without(&["!s0"]) }))),
        10005
    );
    cluster.edit("S", json!({ "num_replicas": 2 }));
    let leader = cluster.leading("S");
    cluster.edit("S", json!({ "placement": without(&[&format!("!s{leader}")]) }));
    assert_eq!(cluster.peers("S"), (0..3).filter(|server| *server != leader).collect::<Vec<_>>());
    assert_eq!(cluster.consume("c", 10), numbers(4..10));
}

/// Old versions recorded no cluster in an assignment; a cluster may also have been renamed since.
#[test]
#[ignore = "long"]
fn a_stream_whose_assignment_names_no_known_cluster_can_scale_up_and_move() {
    for (cluster, moves) in [("", false), ("OLD", false), ("OLD", true)] {
        let mut servers = with_messages(TestCluster::new(3), json!({ "num_replicas": 1 }));
        let group = Group { cluster: cluster.to_owned(), ..servers.assigned("S") };
        let stream = servers.meta_of(0).facts.assignments.stream("A", "S").expect("a stream");
        let update = Op::UpdateStream(stream.assignment.with_group(group)).encode();
        servers.publish_as_system(0, "$NRG.P._meta_", "", &update);
        servers.seconds(1);
        assert_eq!(servers.assigned("S").cluster, cluster);
        if moves {
            servers.edit("S", json!({ "placement": { "cluster": "C" } }));
        }
        servers.edit("S", json!({ "num_replicas": 3 }));
        assert_eq!((servers.content("S"), &*servers.assigned("S").cluster), (numbers(0..10), "C"));
    }
}

#[test]
#[ignore = "long"]
fn a_move_keeps_the_old_peer_while_the_catch_up_of_the_new_one_stalls() {
    let mut cluster = with_messages(TestCluster::new(3), json!({ "num_replicas": 1 }));
    let (old, new) = (cluster.leading("S"), (cluster.leading("S") + 1) % 3);
    cluster.mute(&["$JSC.R."]);
    cluster.begin_edit(json!({ "placement": { "tags": [format!("s{new}")] } }));
    for _ in 0..10 {
        cluster.seconds(7);
        let replica = cluster.info_of("S")["cluster"]["replicas"][0].take();
        assert_eq!(
            (&replica["name"], &replica["current"]),
            (&json!(format!("s{new}")), &json!(false))
        );
        assert_eq!(cluster.leading("S"), old);
    }
    cluster.mute(&[]);
    cluster.converge();
    assert_eq!((cluster.peers("S"), cluster.content("S")), (vec![new], numbers(0..10)));
}
