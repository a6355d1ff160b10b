//! Tests of empty servers that, according to their configuration, are enough to form a new meta
//! group, although their real meta group exists on other servers. The *site* is the servers 0 to 2.

use super::script::numbers;
use super::test_cluster::{Profile, TestCluster};
use crate::shard::meta::directories;
use cluster_replication::groups::cluster_id::ClusterId;
use cluster_replication::settings::Settings;
use jetstream_disk::SimDisk;
use serde_json::json;

/// How the other servers are connected to the site.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Others {
    /// Two more servers in the site's cluster, which the site's configured routes do not list.
    Routed,
    /// A cluster of three behind a gateway.
    Gateway,
    /// This many leafnodes that extend the site's domain.
    Leafnodes(usize),
}

const TOPOLOGIES: [Others; 4] =
    [Others::Routed, Others::Gateway, Others::Leafnodes(2), Others::Leafnodes(4)];

fn profiles(others: Others) -> Vec<Profile> {
    let mut profiles = match others {
        Others::Routed => Profile::clusters(&[5]),
        Others::Gateway => Profile::clusters(&[3, 3]),
        Others::Leafnodes(count) => Profile::clusters(&[3, count]),
    };
    for (server, profile) in profiles.iter_mut().enumerate() {
        profile.extends_hub = server >= 3 && matches!(others, Others::Leafnodes(_));
        if others == Others::Gateway {
            profile.nearest = vec![if server < 3 { "C1" } else { "C0" }.to_owned()];
        }
    }
    profiles
}

fn id_of(cluster: &TestCluster, server: usize) -> Option<ClusterId> {
    cluster.meta_of(server).groups.cluster_id()
}

fn wait_for_one_id(cluster: &mut TestCluster) -> ClusterId {
    cluster.wait_until("one cluster id", |cluster| {
        let id = id_of(cluster, 0);
        id.is_some() && (1..cluster.servers()).all(|server| id_of(cluster, server) == id)
    });
    id_of(cluster, 0).expect("an id")
}

/// Returns a cluster with one meta group, and the group's id. The stream `S` has five messages, and
/// replicas outside the site.
fn in_use(others: Others) -> (TestCluster, ClusterId) {
    let mut cluster = TestCluster::of(profiles(others), Settings::default(), 0);
    let id = wait_for_one_id(&mut cluster);
    cluster.add_stream(match others {
        Others::Routed => json!({ "num_replicas": 5 }),
        _ => json!({ "num_replicas": 2, "placement": { "cluster": "C1" } }),
    });
    cluster.fill(0..5);
    cluster.seconds(3);
    (cluster, id)
}

fn empty_site(cluster: &mut TestCluster) {
    (0..3).for_each(|server| cluster.wipe(server));
    for server in 0..3 {
        cluster.profiles[server].expected_servers = Some(3);
        cluster.start(server);
    }
}

fn cut_links(cluster: &mut TestCluster) {
    let servers = cluster.servers();
    cluster.transit().cuts.extend((0..3).flat_map(|own| (3..servers).map(move |it| (own, it))));
}

/// Wipes the site, which then forms a new meta group while its links are down. The links stay down.
fn found_second_group(cluster: &mut TestCluster) {
    cut_links(cluster);
    empty_site(cluster);
    cluster.seconds(12);
    assert!((0..3).any(|server| cluster.meta_of(server).meta.leads()), "{}", cluster.log());
}

/// Asserts that all servers end up in the group `id`, with its stream, and that no leafnode leads.
fn assert_reunited(cluster: &mut TestCluster, id: ClusterId) {
    cluster.seconds(20);
    assert_eq!(wait_for_one_id(cluster), id, "{}", cluster.log());
    cluster.wait_until("a leader that is no leafnode", |cluster| {
        cluster.meta_leader().is_some_and(|leader| !cluster.profiles[leader].extends_hub)
    });
    cluster.converge();

    for server in 0..cluster.servers() {
        let services = cluster.meta_of(server);
        let raft = services.groups.raft(services.meta.id()).expect("a meta group");
        assert_eq!(raft.members().peers.len(), cluster.servers());
        assert_eq!(raft.is_observer(), cluster.profiles[server].extends_hub);
    }
    assert_eq!(cluster.api(0, "STREAM.NAMES", "")["streams"], json!(["S"]));
    assert_eq!(cluster.content("S"), numbers(0..5));
}

/// Regression test: the leafnodes refused every candidate of their hub, and never campaigned.
#[test]
#[ignore = "long"]
fn site_with_wiped_disks_gets_the_meta_log_from_the_other_servers() {
    for others in TOPOLOGIES {
        let (mut cluster, id) = in_use(others);
        empty_site(&mut cluster);
        assert_reunited(&mut cluster, id);
    }
}

#[test]
#[ignore = "long"]
fn a_majority_of_leafnodes_elects_no_leader_while_the_hub_is_down() {
    let (mut cluster, _) = in_use(Others::Leafnodes(4));
    (0..3).for_each(|server| cluster.kill(server, false));
    cluster.seconds(30);
    assert_eq!(cluster.meta_leader(), None);
    assert!(!cluster.log().contains("is campaigning for meta leader"));
}

/// Regression test: the second group's leader had the name of a member, so the members followed it,
/// and could append its entries to their logs.
#[test]
#[ignore = "long"]
fn members_ignore_the_leader_of_a_second_meta_group_without_a_cluster_id() {
    // The second group has a shorter log, or a longer one in an earlier term.
    for (elections, streams) in [(0, 0), (4, 20)] {
        let (mut cluster, _) = in_use(Others::Routed);
        (0..elections).for_each(|_| drop(cluster.administer("META.LEADER.STEPDOWN", "")));
        cluster.make_meta_leader(0);
        cluster.seconds(2);

        cluster.mute(&[directories::SUBJECT]);
        found_second_group(&mut cluster);
        for number in 0..streams {
            cluster.add_stream(json!({ "name": format!("T{number}"), "num_replicas": 1 }));
        }
        cluster.transit().cuts.clear();
        cluster.seconds(15);
        assert_eq!(id_of(&cluster, 0), None);
        assert_eq!([3, 4].map(|server| cluster.meta_of(server).meta.leader()), [None; 2]);
    }
}

/// Regression test: the site stayed healthy and without streams, and the other servers stayed
/// without a meta leader.
#[test]
#[ignore = "long"]
fn a_wiped_site_that_formed_its_own_meta_group_rejoins_the_original_after_reconnecting() {
    for others in TOPOLOGIES {
        let (mut cluster, id) = in_use(others);
        found_second_group(&mut cluster);
        assert!(id_of(&cluster, 0).is_some_and(|new| new != id), "{others:?}");
        cluster.transit().cuts.clear();
        assert_reunited(&mut cluster, id);
    }
}

#[test]
#[ignore = "long"]
fn a_member_that_was_down_when_a_duplicate_meta_group_dissolved_rejoins_the_original() {
    let (mut cluster, id) = in_use(Others::Gateway);
    found_second_group(&mut cluster);
    cluster.stop(2);
    cluster.transit().cuts.clear();
    cluster.wait_until("the end of the second group", |cluster| id_of(cluster, 0).is_none());
    cluster.seconds(5);
    cluster.start(2);
    assert_reunited(&mut cluster, id);
}

/// Regression test: after a restart, the only servers with data disabled JetStream, and advised
/// using an empty volume.
#[test]
#[ignore = "long"]
fn a_duplicate_meta_group_is_not_dissolved_while_it_has_a_stream() {
    for others in [Others::Routed, Others::Leafnodes(2)] {
        let (mut cluster, id) = in_use(others);
        found_second_group(&mut cluster);
        cluster.add_stream(json!({ "name": "NEW" }));
        assert_eq!(cluster.send("NEW", "", "kept")["seq"], 1);
        cluster.transit().cuts.clear();
        for server in [3, 4] {
            cluster.stop(server);
            cluster.start(server);
        }
        cluster.seconds(20);

        let log = cluster.log();
        assert!(log.contains("Keep this directory"), "{log}");
        for unwanted in ["DISABLED", "this server is reset", "remove the connection"] {
            assert!(!log.contains(unwanted), "{log}");
        }
        assert_eq!(cluster.content("NEW"), ["kept"]);

        cluster.api(0, "STREAM.DELETE.NEW", "");
        assert_reunited(&mut cluster, id);
    }
}

/// Two new clusters of three that have each formed a meta group. Their links are still down.
fn two_groups(profiles: Vec<Profile>) -> TestCluster {
    let settings = Settings { expected_servers: 3, ..Settings::default() };
    let mut cluster = TestCluster::started(profiles, settings, 0);
    cut_links(&mut cluster);
    cluster.seconds(15);
    assert_ne!(id_of(&cluster, 0), id_of(&cluster, 3));
    cluster
}

#[test]
#[ignore = "long"]
fn a_merge_keeps_the_meta_group_with_streams_or_else_the_group_with_the_higher_cluster_id() {
    for with_stream in [Some(0), Some(3), None] {
        let mut cluster = two_groups(profiles(Others::Gateway));
        let mut expected = id_of(&cluster, 0).max(id_of(&cluster, 3));
        if let Some(server) = with_stream {
            cluster.api(server, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#);
            expected = id_of(&cluster, server);
        }

        cluster.transit().cuts.clear();
        cluster.allowing_syncs(|cluster| {
            assert_eq!(Some(wait_for_one_id(cluster)), expected);
            cluster.converge();
        });
        assert_eq!(cluster.meta_members(0).len(), 6);
    }
}

#[test]
fn a_hub_without_streams_does_not_reset_itself_to_join_its_leafnodes_meta_group() {
    // Neither routes nor gateways connect the two clusters.
    let mut cluster = two_groups(Profile::clusters(&[3, 3]));
    cluster.api(3, "STREAM.CREATE.S", r#"{"name":"S"}"#);
    cluster.transit().cuts.clear();
    cluster.seconds(20);
    assert!(!cluster.log().contains("this server is reset"), "{}", cluster.log());
}

/// Regression test: the first server that got its volume back disabled JetStream.
#[test]
#[ignore = "long"]
fn cluster_recovers_when_its_original_volumes_are_remounted_one_by_one() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let id = wait_for_one_id(&mut cluster);
    cluster.fill(0..5);
    (0..3).for_each(|server| cluster.stop(server));
    let volumes = [0, 1, 2].map(|server| cluster.swap_disk(server, SimDisk::new(7)));
    (0..3).for_each(|server| cluster.start(server));
    assert_ne!(wait_for_one_id(&mut cluster), id);

    for (server, volume) in volumes.into_iter().enumerate() {
        cluster.swap_disk(server, volume);
        cluster.start(server);
        cluster.seconds(15);
        if server == 0 {
            let problem = cluster.health_problem(0).expect("no leader");
            assert!(problem.contains("1 of 3 servers available, 2 needed; without"), "{problem}");
        }
    }
    let log = cluster.log();
    assert!(!log.contains("DISABLED") && !log.contains("this server is reset"), "{log}");
    assert_reunited(&mut cluster, id);
}
