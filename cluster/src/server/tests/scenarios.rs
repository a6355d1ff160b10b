//! What goes wrong in real clusters, by the numbers of SCENARIOS.md.

use super::net::Net;
use super::script::{SECOND, error_code, header, numbers, text};
use crate::server::{Compaction, Settings};
use jetstream::clock::WallClock;
use serde_json::json;
use std::time::Duration;

/// Scenario 2: the server that leads a consumer is restarted, or killed.
#[test]
fn pull_requests_of_a_former_leader_end_with_a_status() {
    for is_killed in [false, true] {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(json!({}));
        let leader = net.consumer_leader();
        let inbox = net.pull_at((leader + 1) % 3, "c", "waiting", json!({ "batch": 1 }));
        net.seconds(1);
        if is_killed {
            net.kill(leader, true)
        } else {
            net.stop(leader)
        }
        net.seconds(2);
        let statuses: Vec<String> =
            net.take(inbox).iter().map(|status| text(&status.header)).collect();
        assert!(!statuses.is_empty(), "killed: {is_killed}\n{}", net.log());
        assert!(statuses.iter().all(|status| status == "NATS/1.0 409 Leadership Change\r\n\r\n"));
        net.fill(0..3);
        assert_eq!(net.consume("c", 3), numbers(0..3));
    }
}

/// Scenario 4: a server is restarted while it catches up.
#[test]
fn a_catch_up_goes_on_behind_what_it_has_stored() {
    let mut net = Net::with_stream(json!({}));
    let away = (net.leader_of("S") + 1) % 3;
    net.kill(away, false);
    net.seconds(3);
    let body = "x".repeat(8_000);
    assert_eq!(net.send_all(&vec![("s.a", "", body.as_str()); 1_500]).len(), 1_500);
    net.seconds(130);
    net.transit().delay = Duration::from_millis(100);
    net.start(away);
    let stored = |net: &Net| {
        let member = net.running(away);
        member
            .hosted("A", "S")
            .and_then(|id| member.state_of_stream(id))
            .map_or(0, |state| state.messages)
    };
    net.wait_until("a part", |net| stored(net) > 300);
    assert!(stored(&net) < 1_500);
    net.kill(away, false);
    net.start(away);
    assert_eq!(net.content("S").len(), 1_500);
    let log = net.log();
    let begins = log
        .lines()
        .filter_map(|line| line.split_once("is at sequence ")?.1.strip_suffix(" of 1500"));
    let begins: Vec<u64> = begins.map(|sequence| sequence.parse().expect("a number")).collect();
    assert!(matches!(begins[..], [0, second] if second >= 200), "{begins:?}");
}

/// Scenario 7: all disks are slow for a minute.
#[test]
fn slow_disks_cause_no_elections() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    let elections = |net: &Net| net.log().matches("leader for").count();
    let before = elections(&net);
    net.transit().job_time = (0..3).map(|server| (server, Duration::from_secs(12))).collect();
    for n in 0..60 {
        net.publish(0, "s.a", "", "", &n.to_string());
        net.seconds(1);
    }
    net.transit().job_time.clear();
    net.seconds(15);
    assert_eq!(net.content("S"), numbers(0..60));
    assert_eq!(net.consume("c", 100), numbers(0..60));
    assert_eq!(elections(&net), before, "{}", net.log());
}

/// Scenario 8: a rolling restart with a stream in memory.
#[test]
fn a_stream_in_memory_survives_a_rolling_restart() {
    let mut net = Net::with_stream(json!({ "storage": "memory" }));
    net.add_consumer(json!({}));
    for server in 0..3 {
        net.fill(server * 10..server * 10 + 10);
        assert_eq!(net.consume("c", 5), numbers(server * 5..server * 5 + 5));
        net.stop(server);
        net.start(server);
        assert_eq!(net.content("S"), numbers(0..server * 10 + 10));
        net.seconds(3);
    }
    assert_eq!(net.consume("c", 100), numbers(15..30));
}

/// Scenario 22: the disk of one replica is full.
#[test]
fn a_replica_with_a_full_disk_hands_over_and_resumes() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    let full = net.leader_of("S");
    net.disk(full).fill_up();
    let large = "x".repeat(7_000);
    let mut stored = 10;
    for n in 0..60 {
        let id = format!("Nats-Msg-Id: {}", stored);
        let acks = net.send_all(&[("s.a", &id, &large)]);
        stored += acks.iter().filter(|ack| error_code(ack) == 0).count();
        assert!(n < 5 || !acks.is_empty(), "the others go on\n{}", net.log());
    }
    assert_ne!(net.leader_of("S"), full, "{}", net.log());
    let id = net.member(full).hosted("A", "S").expect("it keeps its replica");
    assert!(net.member(full).state_of_stream(id).expect("a state").messages >= 10);
    net.disk(full).set_capacity(None);
    assert_eq!(net.content("S").len(), stored);
    assert_eq!(net.log().matches("Catchup for stream").count(), 0, "nothing is copied anew");
}

/// Scenario 23: followers are restarted while publishers expect sequences and ids.
#[test]
fn a_follower_never_decides_otherwise_than_its_leader() {
    let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 1 }));
    for revision in 0..6 {
        let follower = (net.leader_of("S") + 1 + revision % 2) % 3;
        let expects =
            format!("Nats-Expected-Last-Subject-Sequence: {revision}\r\nNats-Msg-Id: {revision}");
        let acks = net.send_all(&[
            ("s.key", &expects, "won"),
            ("s.key", &expects.replace("Id: ", "Id: x"), "lost"),
        ]);
        assert_eq!(acks.iter().map(error_code).collect::<Vec<_>>(), [0, 10071]);
        net.kill(follower, true);
        net.start(follower);
        assert_eq!(net.content("S"), ["won"]);
    }
    // A follower that restarts after the last message was deleted cannot know its id.
    net.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":6}"#);
    let follower = (net.leader_of("S") + 1) % 3;
    net.stop(follower);
    net.start(follower);
    net.seconds(5);
    assert_eq!(net.send("s.key", "Nats-Expected-Last-Msg-Id: 5", "next")["seq"], 7);
    assert_eq!(error_code(&net.send("s.key", "Nats-Expected-Last-Msg-Id: 5", "late")), 10070);
    assert_eq!(net.content("S"), ["next"]);
}

/// Scenario 24: a key is read again and again while a replica is cut off, or restarts.
#[test]
fn only_current_replicas_answer_direct_gets() {
    let mut net = Net::with_stream(json!({ "allow_direct": true, "max_msgs_per_subject": 1 }));
    net.send("s.key", "", "old");
    let away = (net.leader_of("S") + 1) % 3;
    let read = |net: &mut Net, server| {
        let inbox = net.subscribe(server, &format!("read.{}", net.now.nanos()));
        net.publish(
            server,
            "$JS.API.DIRECT.GET.S.s.key",
            &format!("read.{}", net.now.nanos()),
            "",
            "",
        );
        net.run_for(Duration::from_millis(20));
        net.take(inbox).pop().map(|answer| text(&answer.payload))
    };
    net.seconds(1);
    net.cut_off(away, true);
    assert_eq!(read(&mut net, away).as_deref(), Some("old"), "a follower answers");
    net.seconds(4);
    assert_eq!(read(&mut net, away), None);
    net.kill(away, false);
    net.send("s.key", "", "new");
    net.start(away);
    net.seconds(15);
    assert_eq!(read(&mut net, away), None);
    net.cut_off(away, false);
    for _ in 0..300 {
        assert_ne!(read(&mut net, away).as_deref(), Some("old"));
    }
    net.content("S");
    net.cut_off(away, true);
    assert_eq!(read(&mut net, away).as_deref(), Some("new"));
}

/// Scenario 25: leaders of an interest or work-queue stream and of its consumer fail.
#[test]
fn acknowledged_messages_go_from_all_replicas_and_stay_away() {
    for retention in ["interest", "workqueue"] {
        let mut net = Net::with_stream(json!({ "retention": retention }));
        net.add_consumer(json!({}));
        net.fill(0..12);
        for round in 0..3 {
            assert_eq!(net.consume("c", 3), numbers(round * 3..round * 3 + 3));
            let leader = if round == 1 { net.consumer_leader() } else { net.leader_of("S") };
            net.kill(leader, true);
            net.seconds(3);
            net.start(leader);
            assert_eq!(net.content("S"), numbers(round * 3 + 3..12), "{retention}");
        }
        net.restart_all(true);
        assert_eq!(net.consume("c", 10), numbers(9..12));
        assert_eq!(net.content("S"), numbers(0..0));
    }
}

/// Scenario 26: a member is gone, and a pull consumer is idle.
#[test]
fn snapshots_bound_logs_and_idle_consumers_write_nothing() {
    let compaction = Compaction { stream_bytes: 400_000, ..Compaction::default() };
    let mut net = Net::with(3, Settings { compaction, ..Settings::default() }, 0);
    net.add_stream(json!({ "max_msgs": 10 }));
    net.add_consumer(json!({}));
    net.cut_off(2, true);
    net.seconds(12);
    let body = "x".repeat(25_000);
    net.leader_of("S");
    // 10 MB pass through the log, which frees its space in blocks of 4 MiB.
    for _ in 0..10 {
        assert_eq!(net.send_all(&vec![("s.a", "", body.as_str()); 40]).len(), 40);
        assert!(net.log_bytes(0) < 6 << 20, "{} bytes", net.log_bytes(0));
    }
    net.cut_off(2, false);
    assert_eq!(net.content("S").len(), 10);
    assert_eq!(net.consume("c", 10).len(), 10);
    net.seconds(300);
    let writes =
        |net: &Net| (0..3).map(|server| net.disk(server).sync_counts().writes).sum::<u64>();
    let before = writes(&net);
    for _ in 0..50 {
        assert!(net.fetch("c", 1).is_empty());
    }
    assert_eq!(writes(&net), before);
}

/// Scenario 27: a publish is repeated with the same id after a change of leader.
#[test]
fn only_what_is_stored_is_a_duplicate() {
    let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
    net.add_consumer(json!({}));
    assert_eq!(net.send("s.a", "Nats-Msg-Id: stored", "0")["seq"], 1);
    assert_eq!(net.consume("c", 1), ["0"]);
    let leader = net.leader_of("S");
    net.cut_off(leader, true);
    let inbox = net.subscribe(leader, "acks");
    for _ in 0..2 {
        net.publish(leader, "s.a", "acks", &header("Nats-Msg-Id: lost"), "1");
    }
    net.seconds(25);
    for answer in net.take(inbox) {
        assert!(text(&answer.payload).contains("10008"), "{answer:?}");
    }
    net.cut_off(leader, false);
    net.content("S");
    net.api(
        0,
        "STREAM.LEADER.STEPDOWN.S",
        &json!({ "placement": { "preferred": format!("s{leader}") } }).to_string(),
    );
    net.seconds(1);
    assert_eq!(net.send("s.a", "Nats-Msg-Id: lost", "1"), json!({ "stream": "S", "seq": 2 }));
    let again = net.send("s.a", "Nats-Msg-Id: stored", "0");
    assert_eq!(
        again,
        json!({ "stream": "S", "seq": 1, "duplicate": true }),
        "though it was consumed"
    );
}

/// Scenario 28: the last leader's clock was ahead.
#[test]
fn time_stamps_never_run_backwards() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..1);
    let earlier = net.now.saturating_sub(Duration::from_secs(30));
    let step =
        WallClock::new(net.now, Duration::ZERO).look(earlier, Duration::ZERO).expect("a step");
    (0..3).for_each(|server| net.drive_all(server, |shard, _, _| shard.clock_stepped(step)));
    net.now = earlier;
    net.step_down("S");
    net.fill(1..2);
    let time = |net: &mut Net, sequence: u64| {
        let message = net.api(0, "STREAM.MSG.GET.S", &json!({ "seq": sequence }).to_string());
        message["message"]["time"].as_str().expect("a time").to_owned()
    };
    assert_eq!(time(&mut net, 2), time(&mut net, 1));
    assert_eq!(net.log().matches("the clocks of the servers differ").count(), 1);
}

/// Scenario 33: many replicated consumers are idle.
#[test]
fn idle_groups_share_their_wake_ups_and_close_their_files() {
    let mut net = Net::with_stream(json!({}));
    for n in 0..50 {
        net.add_consumer(json!({ "name": format!("c{n}"), "durable_name": format!("c{n}") }));
    }
    net.seconds(200);
    let (mut wake_ups, until) = (0, net.now.saturating_add(Duration::from_secs(10)));
    let calls = net.disk(0).calls();
    while let Some(due) = net.member(0).next_deadline().filter(|due| *due < until) {
        net.run_for(due.saturating_since(net.now).max(Duration::from_millis(1)));
        wake_ups += 1;
    }
    // Four checks and one heartbeat a second, and a leader's look at its quorum every ten.
    assert!(wake_ups <= 50 + 52, "{wake_ups}");
    assert_eq!(net.disk(0).calls(), calls);
    assert!(net.disk(0).open_files() < 5, "{}", net.disk(0).open_files());
}

/// Scenario 34: watchers lose their connections.
#[test]
fn consumers_without_clients_go_also_when_leaders_change() {
    let mut net = Net::with_stream(json!({}));
    for n in 0..6 {
        let (name, subject) = (format!("w{n}"), format!("watch.{n}"));
        net.add_consumer(json!({
            "name": name, "deliver_subject": subject, "inactive_threshold": 5 * SECOND, "num_replicas": 1 + n % 2 * 2,
        }));
    }
    net.subscribe(0, "watch.1");
    let leader = net.meta_leader().expect("a leader");
    net.kill(leader, false);
    net.seconds(3);
    net.start(leader);
    net.seconds(45);
    assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["w1"]));
}

/// Scenario 35: publishers are faster than the disks.
#[test]
fn publishers_get_429_when_the_queue_is_full() {
    let mut net = Net::with_stream(json!({ "max_msgs": 5 }));
    let leader = net.leader_of("S");
    net.transit().job_time = (0..3).map(|server| (server, Duration::from_secs(6))).collect();
    let (inbox, body) = (net.subscribe(leader, "acks"), "x".repeat(1 << 20));
    // Each waits for the first one, whose id it repeats.
    for _ in 0..140 {
        net.publish(leader, "s.a", "acks", &header("Nats-Msg-Id: same"), &body);
    }
    net.run_for(Duration::from_millis(1));
    let refused = net.take(inbox);
    assert!(refused.iter().all(|answer| answer.header.starts_with(b"NATS/1.0 429")));
    assert_eq!(refused.len(), 140 - 1 - 127, "one is in flight, and 128 MiB wait");
    net.transit().job_time.clear();
    net.seconds(20);
    assert_eq!(net.take(inbox).len(), 1 + 127);
}

/// Scenario 48: the origin of a source is away for hours, and then made anew.
#[test]
fn a_source_resumes_behind_its_last_message_and_restarts_with_a_new_origin() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    net.add_stream(json!({ "name": "HUB", "sources": [{ "name": "S" }] }));
    net.fill(0..5);
    assert_eq!(net.content("HUB"), numbers(0..5));
    let edge = net.leader_of("S");
    net.cut_off(edge, true);
    (5..10).for_each(|n| net.publish(edge, "s.a", "", "", &n.to_string()));
    net.seconds(3_600);
    net.cut_off(edge, false);
    net.seconds(70);
    assert_eq!(net.content("HUB"), numbers(0..10));
    net.api(0, "STREAM.DELETE.S", "");
    net.add_stream(json!({ "num_replicas": 1 }));
    net.fill(10..12);
    net.seconds(70);
    assert_eq!(net.content("HUB"), numbers(0..12));
}
