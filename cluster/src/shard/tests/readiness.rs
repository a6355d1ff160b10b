//! When a server says that it is healthy, or that something is created, the next request works.

use super::test_cluster::{Profile, TestCluster};
use crate::shard::Settings;
use serde_json::json;
use std::time::Duration;

#[test]
fn a_new_cluster_does_not_wait_for_a_leader_that_it_never_had() {
    for seed in 0..5 {
        let profiles = vec![Profile::default(); 3];
        let mut cluster = TestCluster::started(profiles, Settings::default(), seed);
        cluster.seconds(1);
        assert!(cluster.meta_leader().is_some(), "seed {seed}");
    }
}

/// Servers whose `routes` name only the other two expect a meta group of two.
#[test]
fn a_server_is_healthy_only_when_streams_can_be_placed_on_it() {
    let settings = Settings { expected_servers: 2, ..Settings::default() };
    for seed in 0..5 {
        let mut cluster = TestCluster::started(vec![Profile::default(); 3], settings.clone(), seed);
        cluster.transit().delay = Duration::from_millis(2);
        cluster.run_until(|cluster| (0..3).all(|server| cluster.health_problem(server).is_none()));
        assert_eq!(cluster.meta_size(), 3, "seed {seed}");
        cluster.add_stream(json!({}));
    }
}

#[test]
fn only_the_leader_of_a_new_stream_answers_direct_gets() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_direct": true }));
    let answering = |cluster: &TestCluster| -> Vec<usize> {
        let subject = "$JS.API.DIRECT.GET.S".to_owned();
        (0..3).filter(|server| cluster.subjects_of(*server, false).contains(&subject)).collect()
    };
    cluster.fill(0..1);
    assert_eq!(answering(&cluster), [cluster.leading("S")]);
    cluster.seconds(3);
    assert_eq!(answering(&cluster), [0, 1, 2]);
}
