//! When a server reports that it is healthy, or that an asset is created, the next request works.

use super::script::error_code;
use super::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use serde_json::{Value, json};
use std::time::Duration;

#[test]
fn new_cluster_elects_a_meta_leader_within_one_second() {
    for seed in 0..5 {
        let profiles = vec![Profile::default(); 3];
        let mut cluster = TestCluster::started(profiles, Settings::default(), seed);
        cluster.seconds(1);
        assert!(cluster.meta_leader().is_some(), "seed {seed}");
    }
}

/// Each server expects a meta group of two members, as it does if its `routes` list only the other
/// two servers.
#[test]
#[ignore = "long"]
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

/// Sends a request to the API through a server. Returns the inbox of the reply.
fn request(cluster: &mut TestCluster, server: usize, call: &str, body: &Value) -> usize {
    let reply = format!("reply.{call}");
    let inbox = cluster.subscribe(server, &reply);
    cluster.publish(server, &format!("$JS.API.{call}"), &reply, "", &body.to_string());
    inbox
}

fn error_codes(cluster: &mut TestCluster, inbox: usize) -> Vec<u64> {
    cluster.take_json(inbox).iter().map(error_code).collect()
}

/// Regression test: the leader refused the stream while it lacked a server's statistics, or the
/// third member.
#[test]
#[ignore = "long"]
fn a_stream_is_created_as_soon_as_a_new_cluster_has_a_meta_leader() {
    for (expected_servers, seed) in [2, 3].into_iter().flat_map(|n| (0..5).map(move |s| (n, s))) {
        let settings = Settings { expected_servers, ..Settings::default() };
        let mut cluster = TestCluster::started(vec![Profile::default(); 3], settings, seed);
        cluster.transit().delay = Duration::from_millis(2);
        cluster.drop_messages("ID2.STATSZ", None);
        cluster.run_until(|cluster| cluster.meta_leader().is_some());

        let config = json!({ "name": "S", "num_replicas": 3 });
        let inbox = request(&mut cluster, 0, "STREAM.CREATE.S", &config);
        cluster.run_for(Duration::from_millis(100));
        cluster.drop_nothing();
        cluster.notify();
        cluster.seconds(3);
        assert_eq!(error_codes(&mut cluster, inbox), [0], "{expected_servers}, seed {seed}");
    }
}

#[test]
fn new_meta_leader_refuses_a_stream_with_more_replicas_than_servers() {
    let mut cluster = TestCluster::started(vec![Profile::default(); 3], Settings::default(), 0);
    cluster.run_until(|cluster| cluster.meta_leader().is_some());
    let config = json!({ "name": "S", "num_replicas": 5 });
    for wait in [Duration::from_millis(2_100), Duration::from_millis(1)] {
        let inbox = request(&mut cluster, 0, "STREAM.CREATE.S", &config);
        cluster.run_for(wait);
        assert_eq!(error_codes(&mut cluster, inbox), [10005]);
    }
}

/// Regression test: the meta leader replied "offline" until the restarted server's statistics
/// arrived.
#[test]
fn unreplicated_assets_are_not_offline_once_their_server_is_healthy() {
    let mut cluster = TestCluster::new(3);
    cluster.make_meta_leader(0);
    cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s2"] } }));
    cluster.add_consumer(json!({ "ack_policy": "none" }));
    cluster.take_down(2);
    let inbox = request(&mut cluster, 1, "STREAM.INFO.S", &json!({}));
    cluster.run_for(Duration::from_millis(1));
    assert_eq!(error_codes(&mut cluster, inbox), [10118], "a stopped server is offline at once");

    cluster.drop_messages(".STATSZ", Some(0));
    cluster.profiles[2].id_suffix = "b";
    let requests_for_statistics = cluster.subscribe_as_system(2, "$SYS.REQ.SERVER.ID2b.STATSZ");
    cluster.start(2);
    cluster.run_until(|cluster| cluster.health_problem(2).is_none());
    assert_eq!(cluster.take(requests_for_statistics).len(), 1);

    // Delay the messages. Another server must not refuse a request before the restarted server's
    // reply arrives.
    cluster.transit().delay = Duration::from_millis(5);
    let consumer = |name| json!({ "stream_name": "S", "config": { "durable_name": name } });
    let calls = [
        ("STREAM.INFO.S", json!({})),
        ("STREAM.CREATE.S", json!(cluster.assignment("S").stream.config)),
        ("CONSUMER.CREATE.S.c", consumer("c")),
        ("CONSUMER.CREATE.S.d", consumer("d")),
    ];
    let inboxes = calls.map(|(call, body)| (call, request(&mut cluster, 0, call, &body)));
    cluster.run_for(Duration::from_millis(100));
    cluster.drop_nothing();
    cluster.notify();
    cluster.run_for(Duration::from_millis(500));
    for (call, inbox) in inboxes {
        assert_eq!(error_codes(&mut cluster, inbox), [0], "{call}");
    }
}

#[test]
fn followers_of_a_new_stream_start_answering_direct_gets_later_than_the_leader() {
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

/// Regression test: the reply came immediately, and the stream's leader removed the messages up to
/// a second later.
#[test]
#[ignore = "long"]
fn narrowing_a_filter_is_confirmed_only_after_excluded_messages_are_removed() {
    for (replicas, consumer_leader, lags) in
        [(1, None, false), (3, Some(0), false), (3, Some(1), false), (3, Some(0), true)]
    {
        let mut cluster = TestCluster::new(3);
        cluster.make_meta_leader(0);
        cluster.add_stream(json!({ "retention": "interest", "num_replicas": replicas }));
        cluster.add_consumer(json!({ "filter_subject": "s.*" }));
        if let Some(server) = consumer_leader {
            cluster.hand_over("S", 1);
            cluster.hand_over("S.c", server);
        }
        cluster.fill(0..300);
        cluster.send("s.b", "", "kept");
        cluster.seconds(3);

        cluster.transit().delay = Duration::from_millis(2);
        cluster.transit().job_time.extend((0..3).map(|server| (server, Duration::from_millis(40))));
        if lags {
            cluster.drop_messages("_meta_", Some(1));
        }
        let config =
            json!({ "durable_name": "c", "ack_policy": "explicit", "filter_subject": "s.b" });
        let update = json!({ "stream_name": "S", "config": config });
        let inbox = request(&mut cluster, 2, "CONSUMER.CREATE.S.c", &update);
        let case = format!("R{replicas}, {consumer_leader:?}, {lags}");
        for elapsed in 0.. {
            assert!(elapsed < if lags { 2_500 } else { 500 }, "{case}");
            cluster.run_for(Duration::from_millis(1));
            if elapsed == 500 {
                cluster.drop_nothing();
            }
            if error_codes(&mut cluster, inbox) == [0] {
                break;
            }
        }
        assert_eq!(cluster.api(2, "STREAM.INFO.S", "")["state"]["messages"], 1, "{case}");
    }
}

#[test]
#[ignore = "long"]
fn narrowing_a_filter_waits_a_limited_time_for_a_lagging_stream_leader() {
    for (filter, millis) in [("s.>", 100), ("s.b", 3_400)] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        cluster.add_consumer(json!({ "filter_subject": "s.*" }));
        for (asset, server) in [("", 0), ("S", 1), ("S.c", 0)] {
            cluster.hand_over(asset, server);
        }
        cluster.drop_messages("_meta_", Some(1));
        let config =
            json!({ "durable_name": "c", "ack_policy": "explicit", "filter_subject": filter });
        let update = json!({ "stream_name": "S", "config": config });
        let inbox = request(&mut cluster, 2, "CONSUMER.CREATE.S.c", &update);
        cluster.run_for(Duration::from_millis(millis));
        assert_eq!(error_codes(&mut cluster, inbox), [0], "{filter}");
    }
}

/// A cluster whose server 2 has just restarted with the only replica of the stream `S` or of its
/// consumer. The other servers have not learned the subscriptions of server 2 yet.
fn restarted_with_unknown_interest(
    mut cluster: TestCluster,
    stream_replicas: usize,
) -> TestCluster {
    cluster.make_meta_leader(0);
    if stream_replicas == 1 {
        cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s2"] } }));
    } else {
        cluster.add_stream(json!({}));
        let placed = (0..50).map(|number| format!("c{number}")).find(|name| {
            cluster.add_consumer(json!({ "name": name, "durable_name": name, "num_replicas": 1 }));
            cluster.hosts(&format!("S.{name}")) == [2]
        });
        assert!(placed.is_some());
    }
    cluster.take_down(2);
    cluster.delay_interest_of(Some(2));
    cluster.start(2);
    cluster
}

/// Regression test: clients of other servers got "no responders" just after `/healthz` had passed.
#[test]
#[ignore = "long"]
fn a_restarted_server_is_healthy_only_when_its_peers_know_its_subscriptions() {
    for stream_replicas in [1, 3] {
        let mut cluster = restarted_with_unknown_interest(TestCluster::new(3), stream_replicas);
        cluster.seconds(4);
        let problem = cluster.health_problem(2).unwrap_or_default();
        assert!(problem.ends_with("subscriptions: s0, s1"), "R{stream_replicas}: {problem}");

        cluster.delay_interest_of(None);
        cluster.run_for(Duration::from_millis(300));
        assert_eq!(cluster.health_problem(2), None);
    }
}

#[test]
#[ignore = "long"]
fn a_restarted_server_becomes_healthy_although_a_peer_is_down_unresponsive_or_runs_go() {
    for (peer, seconds) in [("down", 3), ("Go", 3), ("silent", 8)] {
        let mut profiles = vec![Profile::default(); 3];
        profiles[1].is_like_go = peer == "Go";
        let cluster = TestCluster::of(profiles, Settings::default(), 0);
        let mut cluster = restarted_with_unknown_interest(cluster, 1);
        cluster.delay_interest_of(None);
        cluster.drop_messages("$JSC.INTEREST.", Some(1));
        if peer == "down" {
            cluster.kill(1, false);
        }
        cluster.seconds(seconds);
        assert_eq!(cluster.health_problem(2), None, "{peer}");
    }
}
