//! Streams with three replicas.

use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

const CREATE: &str = r#"{"name":"S","subjects":["s.>"],"num_replicas":3}"#;

fn with_stream() -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.api(0, "STREAM.CREATE.S", CREATE);
    cluster
}

/// The server that leads the stream.
fn leader(cluster: &mut TestCluster) -> usize {
    let info = cluster.api(0, "STREAM.INFO.S", "");
    let leader = info["cluster"]["leader"].as_str().expect("a leader").to_owned();
    leader.trim_start_matches('s').parse().expect("a number")
}

/// Returns the state of each replica.
fn stream_replicas(cluster: &mut TestCluster) -> Vec<(u64, u64)> {
    let state = |cluster: &mut TestCluster, server| {
        let id = cluster.member(server).engine().hosted("A", "S").expect("it has a copy");
        let state =
            cluster.member(server).engine().stream(id).map(|it| it.state()).expect("it is there");
        (state.messages, state.last_seq.get())
    };
    (0..3).map(|server| state(cluster, server)).collect()
}

#[test]
#[ignore = "long"]
fn all_replicas_store_the_published_messages() {
    let mut cluster = with_stream();
    for n in 0..30 {
        let ack = cluster.ask(n % 3, "s.a", "hello").expect("an acknowledgement");
        assert_eq!(ack, json!({ "stream": "S", "seq": n + 1 }));
    }
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(stream_replicas(&mut cluster), [(30, 30); 3]);
    let info = cluster.api(1, "STREAM.INFO.S", "");
    assert_eq!(info["cluster"]["replicas"].as_array().map(Vec::len), Some(2), "{info}");
    cluster.api(2, "STREAM.PURGE.S", r#"{"keep":10}"#);
    cluster.api(1, "STREAM.MSG.DELETE.S", r#"{"seq":25}"#);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(stream_replicas(&mut cluster), [(9, 30); 3]);
    cluster.api(1, "STREAM.DELETE.S", "");
    assert_eq!(cluster.api(2, "STREAM.NAMES", "")["total"], 0);
}

#[test]
#[ignore = "long"]
fn no_acknowledged_message_is_lost_when_the_leader_fails() {
    let mut cluster = with_stream();
    let mut acknowledged = 0;
    for round in 0..4 {
        for _ in 0..20 {
            acknowledged += u64::from(cluster.ask(round % 3, "s.a", "x").is_some());
        }
        let leader = leader(&mut cluster);
        cluster.kill(leader, true);
        cluster.wait_until("another leader", |cluster| cluster.meta_leader().is_some());
        cluster.start(leader);
        cluster.run_for(Duration::from_secs(12));
    }
    assert!(acknowledged >= 80, "{acknowledged}");
    let stream_replicas = stream_replicas(&mut cluster);
    assert_eq!(stream_replicas, [stream_replicas[0]; 3]);
    assert!(stream_replicas[0].0 >= acknowledged);
}

#[test]
fn publish_expectations_take_messages_in_flight_into_account() {
    let mut cluster = with_stream();
    let inbox = cluster.subscribe(0, "acks");
    let header = |sequence| format!("NATS/1.0\r\nNats-Expected-Last-Sequence: {sequence}\r\n\r\n");
    let of_subject =
        |sequence| format!("NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {sequence}\r\n\r\n");
    for n in 0..5 {
        cluster.publish(0, "s.a", "acks", &header(n), "x");
        cluster.publish(0, "s.a", "acks", &header(n), "x");
    }
    cluster.run_for(Duration::from_secs(1));
    let taken = |cluster: &mut TestCluster| {
        let responses = cluster.take(inbox);
        let refused = responses.iter().filter(|a| a.payload.windows(7).any(|w| w == b"\"error\""));
        (responses.len(), refused.count())
    };
    assert_eq!(taken(&mut cluster), (10, 5), "one of two that expect the same");
    for _ in 0..2 {
        cluster.publish(0, "s.a", "acks", &of_subject(5), "x");
        cluster.publish(0, "s.b", "acks", &of_subject(0), "x");
        cluster.publish(0, "s.c", "acks", "NATS/1.0\r\nNats-Msg-Id: once\r\n\r\n", "x");
    }
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(taken(&mut cluster), (6, 2));
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(stream_replicas(&mut cluster), [(8, 8); 3]);
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_can_be_replicated() {
    let mut cluster = with_stream();
    for n in 0..10 {
        cluster.ask(n % 3, "s.a", "hello").expect("an acknowledgement");
    }
    cluster.api(1, "STREAM.MSG.DELETE.S", r#"{"seq":4}"#);
    cluster.api(0, "STREAM.CREATE.M", r#"{"name":"M","mirror":{"name":"S"},"num_replicas":3}"#);
    cluster.api(0, "STREAM.CREATE.T", r#"{"name":"T","sources":[{"name":"S"}],"num_replicas":3}"#);
    cluster.run_for(Duration::from_secs(20));
    cluster.ask(2, "s.a", "late").expect("an acknowledgement");
    cluster.run_for(Duration::from_secs(5));
    for server in 0..3 {
        let state = |cluster: &mut TestCluster, name| {
            let id = cluster.member(server).engine().hosted("A", name).expect("it has a copy");
            let state = cluster
                .member(server)
                .engine()
                .stream(id)
                .map(|it| it.state())
                .expect("it is there");
            (state.messages, state.last_seq.get())
        };
        assert_eq!(
            (state(&mut cluster, "M"), state(&mut cluster, "T")),
            ((10, 11), (10, 10)),
            "{server}"
        );
    }
}

#[test]
fn leaders_step_down_when_they_are_asked_to() {
    let mut cluster = with_stream();
    let before = leader(&mut cluster);
    let wanted = (before + 1) % 3;
    let body = format!(r#"{{"placement":{{"preferred":"s{wanted}"}}}}"#);
    assert_eq!(cluster.api(2, "STREAM.LEADER.STEPDOWN.S", &body)["success"], true);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(leader(&mut cluster), wanted);
    cluster.ask(0, "s.a", "on").expect("an acknowledgement");
}

/// The messages that were published meanwhile are no longer in any log.
#[test]
#[ignore = "long"]
fn a_server_that_was_down_for_long_catches_up_from_the_leaders_store() {
    for (storage, is_cut_off) in [("file", false), ("memory", false), ("file", true)] {
        let mut cluster = TestCluster::new(3);
        let config = json!({
            "name": "S", "subjects": ["s.>"], "num_replicas": 3, "storage": storage,
            "max_msgs_per_subject": 20,
        });
        cluster.api(0, "STREAM.CREATE.S", &config.to_string());
        for n in 0..10 {
            cluster.ask(0, &format!("s.{n}"), "before").expect("an acknowledgement");
        }
        let away = (leader(&mut cluster) + 1) % 3;
        let client = (away + 1) % 3;
        if is_cut_off {
            cluster.cut_off(away, true)
        } else {
            cluster.kill(away, false)
        }
        cluster.run_for(Duration::from_secs(15));
        for n in 0..50 {
            cluster.ask(client, &format!("s.{}", n % 2), &"x".repeat(2_000)).expect("an answer");
        }
        cluster.run_for(Duration::from_secs(130));
        if is_cut_off {
            cluster.cut_off(away, false)
        } else {
            cluster.start(away)
        }
        cluster.run_for(Duration::from_secs(30));
        cluster.ask(away, "s.late", "x").expect("an acknowledgement");
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(
            stream_replicas(&mut cluster),
            [(49, 61); 3],
            "{storage} {is_cut_off}\n{}",
            cluster.log()
        );
    }
}

#[test]
#[ignore = "long"]
fn replicas_that_all_lose_power_keep_every_acknowledged_message() {
    let mut cluster = with_stream();
    for n in 0..40 {
        cluster.ask(n % 3, "s.a", "x").expect("an acknowledgement");
    }
    (0..3).for_each(|server| cluster.kill(server, true));
    (0..3).for_each(|server| cluster.start(server));
    cluster.wait_until("a meta leader", |cluster| cluster.meta_leader().is_some());
    cluster.run_for(Duration::from_secs(12));
    cluster.ask(0, "s.a", "x").expect("an acknowledgement");
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(stream_replicas(&mut cluster), [(41, 41); 3]);
}
