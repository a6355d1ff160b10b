//! Unused consumers whose leader has died. Consumer `c<n>` has the filter `s.<n>`.

use super::quiescence::{name, quiesce};
use super::script::{SECOND, merged, text};
use super::test_cluster::TestCluster;
use crate::raft::State;
use serde_json::{Value, json};

const CONSUMERS: usize = 8;

fn configure(cluster: &mut TestCluster, number: usize, more: Value) {
    let (name, filter) = (format!("c{number}"), format!("s.{number}"));
    let usual = json!({ "name": name, "durable_name": name, "filter_subject": filter });
    cluster.add_consumer(merged(usual, more));
}

/// Server 0 leads all consumers, which were last used by `prepare`, over a minute ago.
fn unused_since(prepare: impl FnOnce(&mut TestCluster)) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({}));
    (0..CONSUMERS).for_each(|number| configure(&mut cluster, number, json!({})));
    prepare(&mut cluster);
    cluster.seconds(65);
    (0..CONSUMERS).for_each(|number| cluster.hand_over(&name(number), 0));
    quiesce(&mut cluster);
    cluster
}

fn dormant() -> TestCluster {
    let mut cluster = unused_since(|_| {});
    cluster.kill(0, false);
    cluster.seconds(15);
    assert_eq!(led(&cluster), [0_usize; 0]);
    cluster
}

/// The consumers that have a leader.
fn led(cluster: &TestCluster) -> Vec<usize> {
    let has_leader = |number: &usize| {
        let running = (0..3).filter(|server| cluster.runs(*server));
        let mut members = running.filter_map(|server| cluster.raft_of(server, &name(*number)));
        members.any(|raft| raft.state() == State::Leader)
    };
    (0..CONSUMERS).filter(has_leader).collect()
}

#[test]
fn each_elects_when_it_is_asked_and_its_servers_stay_healthy() {
    let mut cluster = dormant();
    assert_eq!([1, 2].map(|server| cluster.health_problem(server)), [None, None]);
    assert!(!cluster.log().contains("NO quorum"), "{}", cluster.log());

    assert!(cluster.fetch("c0", 1).is_empty());
    assert_eq!(led(&cluster), [0]);
    assert!(cluster.api(1, "CONSUMER.INFO.S.c1", "")["cluster"]["leader"].is_string());
    configure(&mut cluster, 2, json!({ "description": "updated" }));
    cluster.api(2, "CONSUMER.LEADER.STEPDOWN.S.c3", "");
    cluster.api(2, "CONSUMER.RESET.S.c4", "");
    cluster.send("s.5", "", "counted");
    cluster.seconds(10);
    assert_eq!(led(&cluster), [0, 1, 2, 3, 4, 5]);

    cluster.api(1, "CONSUMER.DELETE.S.c6", "");
    let list = cluster.api(1, "CONSUMER.LIST.S", "");
    assert!(list["missing"].is_null(), "{list}");
    assert_eq!(led(&cluster), [0, 1, 2, 3, 4, 5, 7]);
}

#[test]
fn those_with_messages_timers_or_workers_elect_unasked() {
    let mut cluster = unused_since(|cluster| {
        configure(cluster, 0, json!({ "inactive_threshold": 600 * SECOND }));
        configure(cluster, 1, json!({ "ack_wait": 600 * SECOND }));
        cluster.send_all(&[("s.1", "", "unacknowledged"), ("s.2", "", "undelivered")]);
        assert_eq!(cluster.fetch("c1", 1).len(), 1);
    });
    let worker = cluster.pull("c3", json!({ "batch": 1, "expires": 600 * SECOND }));
    cluster.seconds(65);

    cluster.kill(0, false);
    // This pull comes before the followers have noticed the loss.
    cluster.pull("c4", json!({ "batch": 1 }));
    cluster.seconds(3);
    assert!(cluster.take(worker).iter().any(|it| text(&it.header).contains("409")));
    cluster.seconds(10);
    assert_eq!(led(&cluster), [0, 1, 2, 3, 4]);
}

#[test]
fn all_elect_when_the_server_returns_also_as_a_go_server() {
    for is_like_go in [false, true] {
        let mut cluster = dormant();
        cluster.profiles[0].is_like_go = is_like_go;
        cluster.start(0);
        cluster.wait_until("leaders", |cluster| led(cluster).len() == CONSUMERS);
        cluster.wait_until("health", |it| (0..3).all(|server| it.health_problem(server).is_none()));
    }
}

#[test]
fn none_is_dormant_without_a_quorum() {
    let mut cluster = dormant();
    cluster.kill(1, false);
    cluster.seconds(30);
    assert!((0..CONSUMERS).all(|number| {
        cluster.raft_of(2, &name(number)).is_some_and(|raft| !raft.is_quiescent())
    }));
}
