//! Failures that occur in real clusters.

use super::script::{SECOND, error_code, header, numbers, text};
use super::test_cluster::TestCluster;
use cluster_replication::settings::Compaction;
use cluster_replication::settings::Settings;
use serde_json::json;
use std::time::Duration;

/// The server that leads a consumer is restarted, or killed.
#[test]
#[ignore = "long"]
fn pull_requests_of_a_former_leader_end_with_a_status() {
    for is_killed in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        let leader = cluster.consumer_leader();
        // The request has no pull owner, because another connection gets its messages.
        let inbox = cluster.subscribe((leader + 1) % 3, "waiting");
        cluster.publish((leader + 2) % 3, "$JS.API.CONSUMER.MSG.NEXT.S.c", "waiting", "", "1");
        cluster.seconds(1);
        if is_killed {
            cluster.kill(leader, true)
        } else {
            cluster.stop(leader)
        }
        cluster.seconds(2);
        let statuses: Vec<String> =
            cluster.take(inbox).iter().map(|status| text(&status.header)).collect();
        assert!(!statuses.is_empty(), "killed: {is_killed}\n{}", cluster.log());
        assert!(statuses.iter().all(|status| status == "NATS/1.0 409 Leadership Change\r\n\r\n"));
        cluster.fill(0..3);
        assert_eq!(cluster.consume("c", 3), numbers(0..3));
    }
}

/// A server is restarted while it catches up.
#[test]
#[ignore = "long"]
fn a_restarted_catch_up_resumes_after_the_messages_that_it_has_stored() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let away = (cluster.leader_of("S") + 1) % 3;
    cluster.kill(away, false);
    cluster.seconds(3);
    let body = "x".repeat(8_000);
    assert_eq!(cluster.send_all(&vec![("s.a", "", body.as_str()); 1_500]).len(), 1_500);
    cluster.seconds(130);
    cluster.transit().delay = Duration::from_millis(100);
    cluster.start(away);
    let stored = |cluster: &TestCluster| {
        let member = cluster.running(away);
        member
            .engine()
            .hosted("A", "S")
            .and_then(|id| member.engine().stream(id).map(|it| it.state()))
            .map_or(0, |state| state.messages)
    };
    cluster.wait_until("a part", |cluster| stored(cluster) > 300);
    assert!(stored(&cluster) < 1_500);
    cluster.kill(away, false);
    cluster.start(away);
    assert_eq!(cluster.content("S").len(), 1_500);
    let log = cluster.log();
    let begins = log
        .lines()
        .filter_map(|line| line.split_once("is at sequence ")?.1.strip_suffix(" of 1500"));
    let begins: Vec<u64> = begins.map(|sequence| sequence.parse().expect("a number")).collect();
    assert!(matches!(begins[..], [0, second] if second >= 200), "{begins:?}");
}

/// All disks are slow for a minute.
#[test]
#[ignore = "long"]
fn slow_disks_cause_no_elections() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let elections = |cluster: &TestCluster| cluster.log().matches("leader for").count();
    let before = elections(&cluster);
    cluster.transit().job_time = (0..3).map(|server| (server, Duration::from_secs(12))).collect();
    for n in 0..60 {
        cluster.publish(0, "s.a", "", "", &n.to_string());
        cluster.seconds(1);
    }
    cluster.transit().job_time.clear();
    cluster.seconds(15);
    assert_eq!(cluster.content("S"), numbers(0..60));
    assert_eq!(cluster.consume("c", 100), numbers(0..60));
    assert_eq!(elections(&cluster), before, "{}", cluster.log());
}

/// A rolling restart with a stream in memory.
#[test]
#[ignore = "long"]
fn a_stream_in_memory_survives_a_rolling_restart() {
    let mut cluster = TestCluster::with_stream(json!({ "storage": "memory" }));
    cluster.add_consumer(json!({}));
    for server in 0..3 {
        cluster.fill(server * 10..server * 10 + 10);
        assert_eq!(cluster.consume("c", 5), numbers(server * 5..server * 5 + 5));
        cluster.stop(server);
        cluster.start(server);
        assert_eq!(cluster.content("S"), numbers(0..server * 10 + 10));
        cluster.seconds(3);
    }
    assert_eq!(cluster.consume("c", 100), numbers(15..30));
}

/// The disk of one replica is full.
#[test]
#[ignore = "long"]
fn leader_with_a_full_disk_steps_down_and_catches_up_once_space_is_freed() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    let full = cluster.leader_of("S");
    cluster.disk(full).fill_up();
    let large = "x".repeat(7_000);
    let mut stored = 10;
    for n in 0..60 {
        let id = format!("Nats-Msg-Id: {}", stored);
        let acks = cluster.send_all(&[("s.a", &id, &large)]);
        stored += acks.iter().filter(|ack| error_code(ack) == 0).count();
        // Each round takes a second, and the shortest election timeout is 4 s.
        assert!(n < 3 || !acks.is_empty(), "the others go on\n{}", cluster.log());
    }
    assert_ne!(cluster.leader_of("S"), full, "{}", cluster.log());
    let id = cluster.member(full).engine().hosted("A", "S").expect("it keeps its replica");
    assert!(
        cluster.member(full).engine().stream(id).map(|it| it.state()).expect("a state").messages
            >= 10
    );
    cluster.disk(full).set_capacity(None);
    assert_eq!(cluster.content("S").len(), stored);
    assert_eq!(cluster.log().matches("Catchup for stream").count(), 0, "nothing is copied anew");
}

/// Followers are restarted while publishers expect sequences and ids.
#[test]
#[ignore = "long"]
fn a_follower_accepts_and_rejects_the_same_messages_as_its_leader() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs_per_subject": 1 }));
    for revision in 0..6 {
        let follower = (cluster.leader_of("S") + 1 + revision % 2) % 3;
        let expects =
            format!("Nats-Expected-Last-Subject-Sequence: {revision}\r\nNats-Msg-Id: {revision}");
        let acks = cluster.send_all(&[
            ("s.key", &expects, "won"),
            ("s.key", &expects.replace("Id: ", "Id: x"), "lost"),
        ]);
        assert_eq!(acks.iter().map(error_code).collect::<Vec<_>>(), [0, 10071]);
        cluster.kill(follower, true);
        cluster.start(follower);
        assert_eq!(cluster.content("S"), ["won"]);
    }
    // Delete the last message and restart a follower. The follower then no longer knows the last
    // message id, but must still accept a publish that expects that id.
    cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":6}"#);
    let follower = (cluster.leader_of("S") + 1) % 3;
    cluster.stop(follower);
    cluster.start(follower);
    cluster.seconds(5);
    assert_eq!(cluster.send("s.key", "Nats-Expected-Last-Msg-Id: 5", "next")["seq"], 7);
    assert_eq!(error_code(&cluster.send("s.key", "Nats-Expected-Last-Msg-Id: 5", "late")), 10070);
    assert_eq!(cluster.content("S"), ["next"]);
}

/// A key is read again and again while a replica is cut off, or restarts.
#[test]
#[ignore = "long"]
fn only_current_replicas_answer_direct_gets() {
    let mut cluster = TestCluster::with_stream(json!({
        "allow_direct": true, "max_msgs_per_subject": 1, "metadata": { "read_consistency": "eventual" }
    }));
    cluster.send("s.key", "", "old");
    let away = (cluster.leader_of("S") + 1) % 3;
    let read = |cluster: &mut TestCluster, server| {
        let inbox = cluster.subscribe(server, &format!("read.{}", cluster.now.nanos()));
        cluster.publish(
            server,
            "$JS.API.DIRECT.GET.S.s.key",
            &format!("read.{}", cluster.now.nanos()),
            "",
            "",
        );
        cluster.run_for(Duration::from_millis(20));
        cluster.take(inbox).pop().map(|response| text(&response.payload))
    };
    cluster.seconds(3);
    cluster.cut_off(away, true);
    assert_eq!(read(&mut cluster, away).as_deref(), Some("old"), "a follower answers");
    cluster.seconds(4);
    assert_eq!(read(&mut cluster, away), None);
    cluster.kill(away, false);
    cluster.send("s.key", "", "new");
    cluster.start(away);
    cluster.seconds(15);
    assert_eq!(read(&mut cluster, away), None);
    cluster.cut_off(away, false);
    for _ in 0..300 {
        assert_ne!(read(&mut cluster, away).as_deref(), Some("old"));
    }
    cluster.content("S");
    cluster.cut_off(away, true);
    assert_eq!(read(&mut cluster, away).as_deref(), Some("new"));
}

/// Leaders of an interest or work-queue stream and of its consumer fail.
#[test]
#[ignore = "long"]
fn acknowledged_messages_are_removed_from_all_replicas_and_never_return() {
    for retention in ["interest", "workqueue"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..12);
        for round in 0..3 {
            assert_eq!(cluster.consume("c", 3), numbers(round * 3..round * 3 + 3));
            let leader =
                if round == 1 { cluster.consumer_leader() } else { cluster.leader_of("S") };
            cluster.kill(leader, true);
            cluster.seconds(3);
            cluster.start(leader);
            assert_eq!(cluster.content("S"), numbers(round * 3 + 3..12), "{retention}");
        }
        cluster.restart_all(true);
        assert_eq!(cluster.consume("c", 10), numbers(9..12));
        assert_eq!(cluster.content("S"), numbers(0..0));
    }
}

/// A member is gone, and a pull consumer is idle.
#[test]
#[ignore = "long"]
fn snapshots_limit_log_size_and_idle_consumers_cause_no_disk_writes() {
    let compaction = Compaction { stream_bytes: 400_000, ..Compaction::default() };
    let mut cluster = TestCluster::with(3, Settings { compaction, ..Settings::default() }, 0);
    cluster.add_stream(json!({ "max_msgs": 10 }));
    cluster.add_consumer(json!({}));
    cluster.cut_off(2, true);
    cluster.seconds(12);
    let body = "x".repeat(25_000);
    cluster.leader_of("S");
    // 10 MB pass through the log, which frees its space in blocks of 4 MiB.
    for _ in 0..10 {
        assert_eq!(cluster.send_all(&vec![("s.a", "", body.as_str()); 40]).len(), 40);
        assert!(cluster.log_bytes(0) < 6 << 20, "{} bytes", cluster.log_bytes(0));
    }
    cluster.cut_off(2, false);
    assert_eq!(cluster.content("S").len(), 10);
    assert_eq!(cluster.consume("c", 10).len(), 10);
    cluster.seconds(300);
    let writes = |cluster: &TestCluster| {
        (0..3).map(|server| cluster.disk(server).sync_counts().writes).sum::<u64>()
    };
    let before = writes(&cluster);
    for _ in 0..50 {
        assert!(cluster.fetch("c", 1).is_empty());
    }
    assert_eq!(writes(&cluster), before);
}

/// A publish is repeated with the same id after a change of leader.
#[test]
#[ignore = "long"]
fn only_the_id_of_a_stored_message_makes_a_publish_a_duplicate() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({}));
    assert_eq!(cluster.send("s.a", "Nats-Msg-Id: stored", "0")["seq"], 1);
    assert_eq!(cluster.consume("c", 1), ["0"]);
    let leader = cluster.leader_of("S");
    cluster.cut_off(leader, true);
    let inbox = cluster.subscribe(leader, "acks");
    for _ in 0..2 {
        cluster.publish(leader, "s.a", "acks", &header("Nats-Msg-Id: lost"), "1");
    }
    cluster.seconds(25);
    for response in cluster.take(inbox) {
        assert!(text(&response.payload).contains("10008"), "{response:?}");
    }
    cluster.cut_off(leader, false);
    cluster.content("S");
    cluster.api(
        0,
        "STREAM.LEADER.STEPDOWN.S",
        &json!({ "placement": { "preferred": format!("s{leader}") } }).to_string(),
    );
    cluster.seconds(1);
    assert_eq!(cluster.send("s.a", "Nats-Msg-Id: lost", "1"), json!({ "stream": "S", "seq": 2 }));
    let again = cluster.send("s.a", "Nats-Msg-Id: stored", "0");
    assert_eq!(
        again,
        json!({ "stream": "S", "seq": 1, "duplicate": true }),
        "though it was consumed"
    );
}

/// The last leader's clock was ahead.
#[test]
fn message_timestamps_never_decrease_when_the_clock_is_set_back() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..1);
    let earlier = cluster.now.saturating_sub(Duration::from_secs(30));
    cluster.set_clocks(earlier);
    cluster.step_down("S");
    cluster.fill(1..2);
    let time = |cluster: &mut TestCluster, sequence: u64| {
        let message = cluster.api(0, "STREAM.MSG.GET.S", &json!({ "seq": sequence }).to_string());
        let time = message["message"]["time"].as_str().expect("a time");
        jetstream_util::time::DateTime::parse(time).expect("RFC 3339").to_timestamp().nanos()
    };
    assert_eq!(time(&mut cluster, 2), time(&mut cluster, 1) + 1);
    assert_eq!(cluster.log().matches("the clocks of the servers differ").count(), 1);
}

/// Many replicated consumers are idle.
#[test]
#[ignore = "long"]
fn idle_groups_share_their_timers_and_close_their_files() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for n in 0..50 {
        cluster.add_consumer(json!({ "name": format!("c{n}"), "durable_name": format!("c{n}") }));
    }
    cluster.seconds(200);
    let (mut wake_ups, until) =
        (0, cluster.now_of(0).steady.saturating_add(Duration::from_secs(10)));
    let calls = cluster.disk(0).calls();
    while let Some(due) = cluster.member(0).next_deadline().filter(|due| *due < until) {
        cluster
            .run_for(due.saturating_since(cluster.now_of(0).steady).max(Duration::from_millis(1)));
        wake_ups += 1;
    }
    // Four checks and one heartbeat per second, and a leader's quorum check every ten seconds.
    assert!(wake_ups <= 50 + 52, "{wake_ups}");
    assert_eq!(cluster.disk(0).calls(), calls);
    assert!(cluster.disk(0).open_files() < 5, "{}", cluster.disk(0).open_files());
}

/// Watchers lose their connections.
#[test]
#[ignore = "long"]
fn consumers_without_clients_are_deleted_even_when_leaders_change() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for n in 0..6 {
        let (name, subject) = (format!("w{n}"), format!("watch.{n}"));
        cluster.add_consumer(json!({
            "name": name, "deliver_subject": subject, "inactive_threshold": 5 * SECOND, "num_replicas": 1 + n % 2 * 2,
        }));
    }
    cluster.subscribe(0, "watch.1");
    let leader = cluster.meta_leader().expect("a leader");
    cluster.kill(leader, false);
    cluster.seconds(3);
    cluster.start(leader);
    cluster.seconds(45);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["w1"]));
}

/// Publishers are faster than the disks.
#[test]
#[ignore = "long"]
fn publishers_get_429_when_the_queue_is_full() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs": 5 }));
    let leader = cluster.leader_of("S");
    cluster.transit().job_time = (0..3).map(|server| (server, Duration::from_secs(6))).collect();
    let (inbox, body) = (cluster.subscribe(leader, "acks"), "x".repeat(1 << 20));
    // Each publish waits for the first publish, whose id it repeats.
    for _ in 0..140 {
        cluster.publish(leader, "s.a", "acks", &header("Nats-Msg-Id: same"), &body);
    }
    cluster.run_for(Duration::from_millis(1));
    let refused = cluster.take(inbox);
    assert!(refused.iter().all(|response| response.header.starts_with(b"NATS/1.0 429")));
    assert_eq!(refused.len(), 140 - 1 - 127, "one is in flight, and 128 MiB wait");
    cluster.transit().job_time.clear();
    cluster.seconds(20);
    assert_eq!(cluster.take(inbox).len(), 1 + 127);
}

/// The origin of a source is down for hours, and is then recreated.
#[test]
#[ignore = "long"]
fn source_resumes_after_an_outage_and_starts_over_with_a_recreated_origin() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.add_stream(json!({ "name": "HUB", "sources": [{ "name": "S" }] }));
    cluster.fill(0..5);
    assert_eq!(cluster.content("HUB"), numbers(0..5));
    let edge = cluster.leader_of("S");
    cluster.cut_off(edge, true);
    (5..10).for_each(|n| cluster.publish(edge, "s.a", "", "", &n.to_string()));
    cluster.seconds(3_600);
    cluster.cut_off(edge, false);
    cluster.seconds(70);
    assert_eq!(cluster.content("HUB"), numbers(0..10));
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.add_stream(json!({ "num_replicas": 1 }));
    cluster.fill(10..12);
    cluster.seconds(70);
    assert_eq!(cluster.content("HUB"), numbers(0..12));
}
