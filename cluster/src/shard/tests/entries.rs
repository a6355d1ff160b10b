//! The replies that publishers get from a replicated stream, and log entries that only another
//! implementation writes.

use super::script::{error_code, header, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

#[test]
#[ignore = "long"]
fn duplicate_ids_are_detected_across_leader_changes_catch_ups_and_a_scale_down() {
    let mut cluster =
        TestCluster::with_stream(json!({ "duplicate_window": 3_600_000_000_000_i64 }));
    let twice = |cluster: &mut TestCluster, n: usize| {
        cluster.leading("S");
        let (id, body) = (format!("Nats-Msg-Id: {n}"), n.to_string());
        let acks = cluster.send_all(&[("s.a", id.as_str(), body.as_str()); 2]);
        let again = json!({ "stream": "S", "seq": n + 1, "duplicate": true });
        assert_eq!(acks, [json!({ "stream": "S", "seq": n + 1 }), again]);
        assert_eq!(cluster.send("s.a", "Nats-Msg-Id: 0", "x")["seq"], 1);
    };
    twice(&mut cluster, 0);
    cluster.step_down("S");
    twice(&mut cluster, 1);
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    twice(&mut cluster, 2);
    cluster.outdate_log("S");
    cluster.start(away);
    cluster.converge();
    cluster.hand_over("S", away);
    assert_eq!(cluster.send("s.a", "Nats-Msg-Id: 2", "x")["seq"], 3);
    twice(&mut cluster, 3);
    cluster.restart_all(true);
    twice(&mut cluster, 4);
    let warnings = cluster.log().len();
    assert_eq!(cluster.send_all(&[("s.a", "Nats-Msg-Id: 4", "x"); 2_000]).len(), 2_000);
    assert_eq!(cluster.log()[warnings..].trim(), "", "duplicates are no lag");
    cluster.edit("S", json!({ "num_replicas": 1 }));
    twice(&mut cluster, 5);
    assert_eq!(cluster.content("S"), numbers(0..6));
}

#[test]
#[ignore = "long"]
fn the_ids_of_removed_messages_survive_a_kill_during_a_catch_up() {
    for line in ["is at sequence", "complete"] {
        let mut cluster =
            TestCluster::with_stream(json!({ "duplicate_window": 3_600_000_000_000_i64 }));
        let away = cluster.followers("S")[0];
        cluster.stop(away);
        cluster.send_all(&[("s.a", "Nats-Msg-Id: 1", "x"), ("s.a", "Nats-Msg-Id: 2", "x")]);
        cluster.call_ok("STREAM.PURGE.S", json!({}));
        cluster.outdate_log("S");
        cluster.start(away);
        cluster.run_until(|it| it.log().contains(&format!("Catchup for stream 'A > S' {line}")));
        cluster.kill(away, false);
        cluster.start(away);
        cluster.converge();
        cluster.hand_over("S", away);
        assert_eq!(cluster.send("s.a", "Nats-Msg-Id: 2", "x")["duplicate"], true, "{line}");
    }
}

#[test]
#[ignore = "long"]
fn only_one_of_two_publishers_that_expect_the_same_revision_succeeds() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.transit().delay = Duration::from_millis(5);
        for server in 0..2 {
            for revision in 0..3 {
                let expects = header(&format!("Nats-Expected-Last-Subject-Sequence: {revision}"));
                cluster.publish(server, "s.key", "", &expects, &revision.to_string());
            }
        }
        assert_eq!(cluster.content("S"), numbers(0..3));
        let refused =
            cluster.send("s.new", "Nats-Msg-Id: 1\r\nNats-Expected-Last-Subject-Sequence: 1", "x");
        assert_eq!(refused["error"]["description"], "wrong last sequence: 0");
        let ack =
            cluster.send("s.new", "Nats-Msg-Id: 1\r\nNats-Expected-Last-Subject-Sequence: 0", "3");
        assert_eq!(ack, json!({ "stream": "S", "seq": 4 }));
    }
}

#[test]
fn a_transform_is_applied_once_and_before_expectations_for_every_kind_of_publish() {
    let transform = json!({ "src": ">", "dest": "to.>" });
    let mut cluster = TestCluster::with_stream(
        json!({ "subject_transform": transform, "allow_atomic": true, "allow_batched": true }),
    );
    let inbox = cluster.subscribe(0, "acks.>");
    let atomic = "\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: 1\r\nNats-Batch-Commit: 1";
    for (n, (reply, batch)) in
        [("acks.1", ""), ("acks.id.0.fail.1.2.$FI", ""), ("acks.1", atomic)].into_iter().enumerate()
    {
        for (expected, code) in [(n + 5, 10071), (n, 0)] {
            let lines = format!("Nats-Expected-Last-Subject-Sequence: {expected}{batch}");
            cluster.publish(0, "s.a", reply, &header(&lines), &n.to_string());
            cluster.seconds(1);
            let ack: Value =
                serde_json::from_slice(&cluster.take(inbox).pop().expect("an answer").payload)
                    .expect("JSON");
            assert_eq!(error_code(&ack), code, "{reply} {batch}: {ack}");
        }
    }
    assert_eq!(cluster.content("S"), numbers(0..3));
    assert_eq!(
        cluster.api(0, "STREAM.INFO.S", r#"{"subjects_filter":">"}"#)["state"]["subjects"],
        json!({ "to.s.a": 3 })
    );
}

#[test]
fn a_status_line_is_not_stored() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.publish(0, "s.a", "reply", "NATS/1.0 100 Description\r\n\r\n", "");
    assert_eq!((cluster.extent("S"), &*cluster.header_of("S", 1)), (vec![1, 1, 1], ""));
}

#[test]
#[ignore = "long"]
fn rollup_works_on_a_full_subject_and_on_a_subject_without_interest() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({
            "storage": storage, "allow_rollup_hdrs": true, "retention": "interest",
            "discard": "new", "discard_new_per_subject": true, "max_msgs_per_subject": 1,
        }));
        cluster.add_consumer(json!({ "filter_subjects": ["s.a", "s.b"] }));
        cluster.send_all(&[("s.a", "", "a"), ("s.b", "", "b")]);
        assert_eq!(
            cluster.send("s.a", "", "x")["error"]["description"],
            "maximum messages per subject exceeded"
        );
        for (subject, scope, extent) in
            [("s.a", "sub", [2, 2, 3]), ("s.a", "all", [1, 4, 4]), ("s.nobody", "all", [0, 6, 5])]
        {
            assert_eq!(
                error_code(&cluster.send(subject, &format!("Nats-Rollup: {scope}"), "x")),
                0
            );
            assert_eq!(cluster.extent("S"), extent);
        }
    }
}

#[test]
#[ignore = "long"]
fn no_replica_shows_a_rollup_together_with_the_messages_that_it_replaces() {
    let mut cluster =
        TestCluster::with_stream(json!({ "allow_rollup_hdrs": true, "allow_direct": true }));
    // With this many messages, the removal runs on another thread.
    cluster.fill(0..1_500);
    cluster.transit().job_time = (0..3).map(|server| (server, Duration::from_millis(20))).collect();
    let inbox = cluster.subscribe(0, "read.*");
    cluster.publish(0, "s.b", "", &header("Nats-Rollup: all"), "rolled");
    for n in 0..150 {
        cluster.publish(
            0,
            "$JS.API.DIRECT.GET.S",
            &format!("read.{n}"),
            "",
            r#"{"multi_last":["s.>"]}"#,
        );
        cluster.run_for(Duration::from_millis(10));
    }
    let mut reads = std::collections::BTreeMap::<String, String>::new();
    cluster
        .take_routed(inbox)
        .into_iter()
        .for_each(|(to, message)| *reads.entry(to).or_default() += &text(&message.payload));
    let seen: std::collections::BTreeSet<&str> = reads.values().map(String::as_str).collect();
    assert_eq!(Vec::from_iter(seen), ["1499", "rolled"]);
}

#[test]
#[ignore = "long"]
fn fast_batch_counts_duplicates_and_can_be_committed_again_after_a_leader_crash() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_batched": true }));
    let leader = cluster.leading("S");
    let inbox = cluster.subscribe(leader, "fast.>");
    let send = |cluster: &mut TestCluster, place: usize, operation: u8, id: usize| {
        let reply = format!("fast.id.4.fail.{place}.{operation}.$FI");
        cluster.publish(
            leader,
            "s.a",
            &reply,
            &header(&format!("Nats-Msg-Id: {id}")),
            &id.to_string(),
        );
    };
    let last = |cluster: &mut TestCluster| -> Value {
        cluster.seconds(1);
        serde_json::from_slice(&cluster.take(inbox).pop().expect("an answer").payload)
            .expect("JSON")
    };
    (1..=8)
        .for_each(|place| send(&mut cluster, place, u8::from(place > 1), usize::from(place == 8)));
    assert_eq!(last(&mut cluster)["seq"], 8);
    cluster.seconds(1);
    cluster.mute(&["$NRG.AE."]);
    send(&mut cluster, 9, 2, 2);
    cluster.run_for(Duration::from_millis(10));
    cluster.kill(leader, true);
    cluster.mute(&[]);
    cluster.leading("S");
    cluster.start(leader);
    cluster.seconds(2);
    send(&mut cluster, 9, 2, 2);
    assert_eq!(last(&mut cluster), json!({ "stream": "S", "seq": 3, "batch": "id", "count": 9 }));
    assert_eq!(cluster.content("S"), numbers(0..3));
}

#[test]
#[ignore = "long"]
fn replicas_of_a_full_work_queue_agree_on_which_messages_were_refused() {
    for limit in [json!({ "max_msgs": 10 }), json!({ "max_bytes": 400 })] {
        let mut cluster = TestCluster::with_stream(super::script::merged(
            json!({ "retention": "workqueue", "discard": "new" }),
            limit,
        ));
        cluster.add_consumer(json!({}));
        cluster.transit().delay = Duration::from_millis(5);
        let (mut accepted, mut consumed) = (0, 0);
        for _ in 0..4 {
            cluster.fetch("c", 6).iter().for_each(|message| {
                consumed += 1;
                cluster.publish(1, &text(&message.reply), "", "", "+ACK");
            });
            let codes: Vec<u64> =
                cluster.send_all(&[("s.a", "", "x"); 20]).iter().map(error_code).collect();
            accepted += codes.iter().filter(|code| **code == 0).count();
            assert!(codes.len() == 20 && codes.contains(&10077));
            assert_eq!(cluster.content("S").len(), accepted - consumed);
            cluster.step_down("S");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_message_can_be_deleted_on_all_replicas_during_a_running_snapshot() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let body = "x".repeat(100_000);
    cluster.send_all(&[("s.a", "", body.as_str()); 4]);
    cluster.subscribe(0, "backup");
    cluster.api(
        0,
        "STREAM.SNAPSHOT.S",
        r#"{"deliver_subject":"backup","chunk_size":1024,"window_size":1024}"#,
    );
    cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    assert_eq!(cluster.extent("S"), [3, 2, 4]);
}
