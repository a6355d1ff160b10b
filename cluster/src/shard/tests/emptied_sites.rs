//! Empty servers that are as many as their configuration names, while their meta group exists
//! elsewhere. The *site* is the servers 0 to 2.

use super::script::numbers;
use super::test_cluster::{Profile, TestCluster};
use crate::shard::Settings;
use crate::shard::meta::directories;
use crate::shard::meta::foreign_cluster::ClusterId;
use serde_json::json;

/// What the other servers are to the site.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Others {
    /// Two servers of its cluster that its routes do not name.
    Routed,
    /// A cluster of three behind a gateway.
    Gateway,
    /// So many leafnodes that extend it.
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

/// One meta group and its id. The stream `S` has five messages, and replicas outside the site.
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

/// Empties the site, which founds a meta group while its links are down. They stay down.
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

/// The leafnodes refused every candidate of their hub, and never campaigned.
#[test]
fn an_emptied_site_gets_the_meta_log_from_the_other_servers() {
    for others in TOPOLOGIES {
        let (mut cluster, id) = in_use(others);
        empty_site(&mut cluster);
        assert_reunited(&mut cluster, id);
    }
}

#[test]
fn a_majority_of_leafnodes_elects_nobody_while_the_hub_is_down() {
    let (mut cluster, _) = in_use(Others::Leafnodes(4));
    (0..3).for_each(|server| cluster.kill(server, false));
    cluster.seconds(30);
    assert_eq!(cluster.meta_leader(), None);
    assert!(!cluster.log().contains("campaigns in place of"));
}

/// It had the name of a member, so they followed it, and could append its entries to their logs.
#[test]
fn members_ignore_the_leader_of_a_second_group_that_has_no_id_yet() {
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
