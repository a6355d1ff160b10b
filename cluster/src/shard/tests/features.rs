//! The features of unreplicated streams and consumers, tested with three replicas and across
//! changes of leader.

use super::script::{SECOND, error_code, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

fn codes(responses: &[Value]) -> Vec<u64> {
    responses.iter().map(error_code).collect()
}

fn batched(id: &str, place: usize, commit: &str) -> String {
    let commit =
        if commit.is_empty() { String::new() } else { format!("\r\nNats-Batch-Commit: {commit}") };
    format!("Nats-Batch-Id: {id}\r\nNats-Batch-Sequence: {place}{commit}")
}

#[test]
#[ignore = "long"]
fn atomic_batches_are_stored_whole_or_not_at_all() {
    let transform = json!({ "src": "s.>", "dest": "s.t.>" });
    let mut cluster =
        TestCluster::with_stream(json!({ "allow_atomic": true, "subject_transform": transform }));
    let expects = format!("{}\r\nNats-Expected-Last-Sequence: 1", batched("a", 1, ""));
    let acks = cluster.send_all(&[
        ("s.a", "", "0"),
        ("s.a", &expects, "1"),
        ("s.b", &batched("a", 2, "1"), "2"),
    ]);
    assert_eq!(acks[1], json!({ "stream": "S", "seq": 3, "batch": "a", "count": 2 }));
    let acks = cluster
        .send_all(&[("s.a", &batched("b", 1, ""), "3"), ("s.a", &batched("b", 2, "eob"), "")]);
    assert_eq!(acks, [json!({ "stream": "S", "seq": 4, "batch": "b", "count": 1 })]);
    let acks = cluster.send_all(&[("s.a", &expects, "x"), ("s.a", &batched("a", 2, "1"), "x")]);
    assert_eq!(codes(&acks), [10071]);
    cluster.send_all(&[("s.a", &batched("c", 1, ""), "x")]);
    cluster.step_down("S");
    assert_eq!(error_code(&cluster.send("s.a", &batched("c", 2, "1"), "x")), 10176);
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), numbers(0..4));
    assert_eq!(cluster.api(0, "STREAM.MSG.GET.S", r#"{"seq":3}"#)["message"]["subject"], "s.t.b");
}

#[test]
#[ignore = "long"]
fn a_fast_batch_continues_with_the_next_leader() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_batched": true }));
    let inbox = cluster.subscribe(0, "fast.>");
    let send = |cluster: &mut TestCluster, place: usize, operation: u8| {
        cluster.publish(
            0,
            "s.a",
            &format!("fast.id.2.fail.{place}.{operation}.$FI"),
            "",
            &(place - 1).to_string(),
        );
    };
    let responses = |cluster: &mut TestCluster| -> Vec<Value> {
        cluster.seconds(1);
        cluster
            .take(inbox)
            .iter()
            .map(|response| serde_json::from_slice(&response.payload).expect("JSON"))
            .collect()
    };
    (1..=4).for_each(|place| send(&mut cluster, place, u8::from(place > 1)));
    let flow: Vec<Value> = responses(&mut cluster).iter().map(|ack| ack["seq"].clone()).collect();
    assert_eq!(flow, [0, 2, 4]);
    cluster.step_down("S");
    assert_eq!(responses(&mut cluster)[0]["seq"], 4, "the new leader says how far it is");
    send(&mut cluster, 5, 1);
    send(&mut cluster, 6, 2);
    let last = responses(&mut cluster).pop().expect("an answer");
    assert_eq!(last, json!({ "stream": "S", "seq": 6, "batch": "id", "count": 6 }));
    assert_eq!(cluster.content("S"), numbers(0..6));
}

#[test]
fn counters_include_increments_in_flight() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_msg_counter": true }));
    for round in 0..2 {
        let acks = cluster.send_all(&[
            ("s.a", "Nats-Incr: 2", ""),
            ("s.b", "Nats-Incr: -1", ""),
            ("s.a", "Nats-Incr: 3", ""),
        ]);
        let values: Vec<&str> = acks.iter().filter_map(|ack| ack["val"].as_str()).collect();
        assert_eq!(values, [["2", "-1", "5"], ["7", "-2", "10"]][round]);
        cluster.step_down("S");
    }
    assert_eq!(cluster.content("S").last().map(String::as_str), Some(r#"{"val":"10"}"#));
}

#[test]
#[ignore = "long"]
fn discard_new_limits_count_messages_in_flight() {
    let mut cluster = TestCluster::with_stream(json!({
        "discard": "new", "max_msgs": 3, "max_msgs_per_subject": 1, "discard_new_per_subject": true,
    }));
    let acks = cluster
        .send_all(&["s.a", "s.a", "s.b", "s.c", "s.d"].map(|subject| (subject, "", subject)));
    assert_eq!(codes(&acks), [0, 10077, 0, 0, 10077]);
    assert_eq!(acks[1]["error"]["description"], "maximum messages per subject exceeded");
    cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    cluster.restart_all(false);
    assert_eq!(cluster.send("s.d", "", "s.d")["seq"], 4, "refused messages use up nothing");
    assert_eq!(cluster.content("S"), ["s.b", "s.c", "s.d"]);
}

#[test]
fn refused_messages_use_up_neither_a_sequence_nor_a_message_id() {
    let mut cluster =
        TestCluster::with_stream(json!({ "allow_msg_ttl": true, "max_msg_size": 200 }));
    let large = "x".repeat(300);
    let acks = cluster.send_all(&[
        ("s.a", "Nats-Msg-Id: 1\r\nNats-TTL: soon", "x"),
        ("s.a", "Nats-Msg-Id: 1", &large),
    ]);
    assert_eq!(codes(&acks), [10165, 10054]);
    let acks = cluster.send_all(&[("s.a", "Nats-Msg-Id: 1", "0"), ("s.a", "Nats-Msg-Id: 1", "x")]);
    assert_eq!(
        acks,
        [json!({ "stream": "S", "seq": 1 }), json!({ "stream": "S", "seq": 1, "duplicate": true })]
    );
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
#[ignore = "long"]
fn a_schedule_fires_once_whichever_server_leads() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_msg_schedules": true }));
    let at = cluster.now.saturating_add(Duration::from_secs(5));
    cluster.send(
        "s.plan",
        &format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target"),
        "due",
    );
    cluster.step_down("S");
    cluster.seconds(6);
    cluster.step_down("S");
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), ["due"]);
    let message = &cluster.api(0, "STREAM.MSG.GET.S", r#"{"last_by_subj":"s.>"}"#)["message"];
    assert_eq!((&message["seq"], &message["subject"]), (&json!(2), &json!("s.target")));
}

#[test]
#[ignore = "long"]
fn a_subject_whose_messages_all_expire_gets_exactly_one_delete_marker() {
    let mut cluster = TestCluster::with_stream(
        json!({ "allow_msg_ttl": true, "subject_delete_marker_ttl": 20 * SECOND, "max_age": 25 * SECOND }),
    );
    cluster.fill(0..3);
    cluster.step_down("S");
    cluster.seconds(27);
    assert_eq!(cluster.content("S"), [""]);
    assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["last_seq"], 4);
    cluster.seconds(25);
    assert_eq!(cluster.content("S"), numbers(0..0));
}

#[test]
#[ignore = "long"]
fn messages_expire_on_a_replica_that_got_them_by_catch_up() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_msg_ttl": true }));
    let away = (cluster.leader_of("S") + 1) % 3;
    cluster.kill(away, false);
    // Make the log long enough to be removed, which forces a catch-up. A short log is kept even if
    // a snapshot covers it.
    let filler = "x".repeat(8_000);
    cluster.send_all(&[("s.a", "Nats-TTL: 1s", filler.as_str()); 40]);
    cluster.send_all(&[("s.a", "Nats-TTL: 200s", "short"), ("s.a", "", "long")]);
    cluster.seconds(130);
    cluster.start(away);
    assert_eq!(cluster.content("S"), ["short", "long"]);
    assert!(cluster.log().contains("Catchup for stream 'A > S' complete"));
    cluster.seconds(80);
    assert_eq!(cluster.content("S"), ["long"]);
}

/// In a large stream, another thread does the purge or roll-up.
#[test]
#[ignore = "long"]
fn purges_and_rollups_are_replayed_in_log_order_after_a_restart() {
    for count in [10, 1_500] {
        let mut cluster = TestCluster::with_stream(json!({ "allow_rollup_hdrs": true }));
        cluster.fill(0..count);
        cluster.send_all(&[("s.b", "", "old"), ("s.b", "Nats-Rollup: sub", "rolled")]);
        let purge = json!({ "filter": "s.a", "keep": 2 }).to_string();
        assert_eq!(cluster.api(1, "STREAM.PURGE.S", &purge)["purged"], count - 2);
        assert_eq!(cluster.api(1, "STREAM.PURGE.S", r#"{"filter":"s.c","seq":9999}"#)["purged"], 0);
        let beyond =
            cluster.ask(1, "$JS.API.STREAM.MSG.DELETE.S", &json!({ "seq": count + 3 }).to_string());
        assert_eq!(beyond.expect("an answer")["error"]["description"], "stream store EOF");
        cluster.send_all(&[("s.c", "", "later"), ("s.a", "", "last")]);
        let expected =
            [&(count - 2).to_string(), &(count - 1).to_string(), "rolled", "later", "last"];
        for power in [false, true] {
            assert_eq!(cluster.content("S"), expected);
            cluster.restart_all(power);
        }
        assert_eq!(cluster.content("S"), expected);
        assert_eq!(cluster.api(2, "STREAM.PURGE.S", "")["purged"], 5);
        cluster.fill(0..1);
        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), ["0"]);
    }
}

#[test]
#[ignore = "long"]
fn configured_first_seq_survives_log_replay() {
    let mut cluster = TestCluster::with_stream(json!({ "first_seq": 1_000, "max_msgs": 2 }));
    cluster.fill(0..3);
    cluster.restart_all(true);
    assert_eq!(cluster.send("s.a", "", "3")["seq"], 1_003);
    assert_eq!(cluster.content("S"), numbers(2..4));
}

#[test]
#[ignore = "long"]
fn only_the_leader_republishes() {
    let mut cluster =
        TestCluster::with_stream(json!({ "republish": { "src": "s.>", "dest": "again.>" } }));
    let inbox = cluster.subscribe(1, "again.>");
    cluster.fill(0..2);
    cluster.step_down("S");
    cluster.fill(2..4);
    cluster.restart_all(false);
    assert_eq!(
        cluster.take(inbox).iter().map(|message| text(&message.payload)).collect::<Vec<_>>(),
        numbers(0..4)
    );
}

#[test]
#[ignore = "long"]
fn an_interest_stream_keeps_only_messages_that_a_consumer_wants() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    assert_eq!(cluster.send("s.a", "", "nobody")["seq"], 1);
    cluster.add_consumer(json!({ "filter_subjects": ["s.a", "s.b"] }));
    cluster.add_consumer(
        json!({ "name": "d", "durable_name": "d", "filter_subject": "s.a", "ack_policy": "all" }),
    );
    cluster.send_all(&[
        ("s.a", "", "both"),
        ("s.b", "", "one"),
        ("s.c", "", "nobody"),
        ("s.a", "", "both too"),
    ]);
    assert_eq!(cluster.content("S"), ["both", "one", "both too"]);
    cluster.add_consumer(json!({ "filter_subject": "s.a" }));
    assert_eq!(cluster.content("S"), ["both", "both too"]);
    assert_eq!(cluster.consume("c", 1), ["both"]);
    assert_eq!(cluster.content("S"), ["both", "both too"]);
    let last = cluster.fetch("d", 2).pop().expect("a message");
    cluster.ask(0, &text(&last.reply), "+ACK").expect("a confirmation");
    assert_eq!(cluster.content("S"), ["both too"]);
    cluster.api(0, "CONSUMER.DELETE.S.c", "");
    assert_eq!(cluster.content("S"), numbers(0..0));
    cluster.fill(0..3);
    cluster.api(0, "CONSUMER.DELETE.S.d", "");
    assert_eq!(cluster.content("S"), numbers(0..0));
}

/// Regression test: the retention scan removed every message below a consumer's last delivered
/// sequence, even messages that no consumer had received.
#[test]
#[ignore = "long"]
fn a_work_queue_keeps_messages_that_no_consumer_has_acknowledged() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "filter_subject": "s.a" }));
    cluster.send_all(&[("s.b", "", "other"), ("s.a", "", "done"), ("s.a", "", "open")]);
    assert_eq!(cluster.consume("c", 1), ["done"]);
    cluster.step_down("S");
    assert_eq!(cluster.fetch("c", 1).len(), 1);
    cluster.api(0, "CONSUMER.DELETE.S.c", "");
    cluster.step_down("S");
    assert_eq!(cluster.content("S"), ["other", "open"]);
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_copy_a_work_queue_over_changes_of_leader() {
    for origin in [json!({ "mirror": { "name": "S" } }), json!({ "sources": [{ "name": "S" }] })] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
        let mut config = origin;
        config["name"] = json!("COPY");
        cluster.add_stream(config);
        for (round, stream) in ["COPY", "S", "COPY"].into_iter().enumerate() {
            cluster.fill(round * 5..round * 5 + 5);
            let leader = cluster.leader_of(stream);
            cluster.kill(leader, true);
            cluster.seconds(3);
            cluster.start(leader);
            cluster.seconds(40);
            assert_eq!(cluster.content("COPY"), numbers(0..round * 5 + 5), "{}", cluster.log());
            assert_eq!(cluster.content("S"), numbers(0..0), "{}", cluster.log());
        }
    }
}

#[test]
#[ignore = "long"]
fn a_source_waits_for_room_in_a_full_stream() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    cluster.add_stream(
        json!({ "name": "FULL", "sources": [{ "name": "S" }], "max_msgs": 5, "discard": "new" }),
    );
    cluster.seconds(5);
    assert_eq!(cluster.content("FULL"), numbers(0..5));
    cluster.api(0, "STREAM.PURGE.FULL", "");
    cluster.seconds(30);
    assert_eq!(cluster.content("FULL"), numbers(5..10));
}

#[test]
#[ignore = "long"]
fn the_next_leader_knows_the_pending_messages_and_their_delivery_counts() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..2);
    cluster
        .add_consumer(json!({ "deliver_policy": "new", "ack_wait": 2 * SECOND, "max_deliver": 3 }));
    cluster.fill(2..3);
    for count in 1..=3 {
        cluster.step_down("S.c");
        cluster.seconds(2);
        let messages = cluster.fetch("c", 5);
        assert_eq!(messages.len(), 1);
        assert!(
            text(&messages[0].reply).starts_with(&format!("$JS.ACK.S.c.{count}.3.{count}.")),
            "{messages:?}"
        );
    }
    cluster.restart_all(true);
    assert!(cluster.fetch("c", 5).is_empty());
}

#[test]
#[ignore = "long"]
fn a_reset_is_answered_once_and_survives_a_change_of_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..5);
    assert_eq!(cluster.consume("c", 5), numbers(0..5));
    let responses = cluster.send_all(&[("$JS.API.CONSUMER.RESET.S.c", "", r#"{"seq":3}"#)]);
    assert_eq!(responses.iter().map(|response| &response["reset_seq"]).collect::<Vec<_>>(), [3]);
    assert!(responses[0]["cluster"]["leader"].is_string(), "{responses:?}");
    cluster.restart_all(true);
    assert_eq!(cluster.consume("c", 5), numbers(2..5));
}

#[test]
fn a_purge_clears_the_pending_messages_on_all_replicas_of_a_consumer() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.send_all(&[("s.a", "", "kept"), ("s.b", "", "purged"), ("s.b", "", "purged")]);
    assert_eq!(cluster.fetch("c", 3).len(), 3);
    cluster.api(0, "STREAM.PURGE.S", r#"{"filter":"s.b"}"#);
    cluster.seconds(1);
    cluster.step_down("S.c");
    assert_eq!(cluster.api(0, "CONSUMER.INFO.S.c", "")["num_ack_pending"], 1);
}

#[test]
#[ignore = "long"]
fn new_consumer_leader_pins_a_client_with_a_new_pin_id() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "priority_policy": "pinned_client", "priority_groups": ["g"], "priority_timeout": 60 * SECOND }));
    cluster.fill(0..3);
    let pin = |cluster: &mut TestCluster| {
        let inbox = cluster.pull("c", json!({ "batch": 1, "group": "g", "expires": SECOND / 2 }));
        cluster.seconds(1);
        let message = cluster.take(inbox).pop().expect("a message or a status");
        jetstream_api::headers::value(&message.header, "Nats-Pin-Id").map(text)
    };
    let first = pin(&mut cluster).expect("a pin");
    assert_eq!(pin(&mut cluster), None, "another client gets nothing");
    cluster.step_down("S.c");
    assert_ne!(pin(&mut cluster).expect("a pin"), first);
}

#[test]
#[ignore = "long"]
fn unreplicated_consumer_keeps_its_position_while_its_stream_log_is_replayed() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "num_replicas": 1 }));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 6), numbers(0..6));
    cluster.restart_all(true);
    assert_eq!(cluster.consume("c", 10), numbers(6..10));
}

/// Takes a backup of the stream; returns the reply to the request, and the chunks.
pub(crate) fn back_up(cluster: &mut TestCluster) -> (Value, Vec<bytes::Bytes>) {
    let inbox = cluster.subscribe(0, "backup");
    let response = cluster.api(0, "STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
    cluster.seconds(2);
    let chunks = cluster.take(inbox).into_iter().map(|chunk| chunk.payload);
    (response, chunks.filter(|chunk| !chunk.is_empty()).collect())
}

/// Sends chunks to a new restore; returns the last reply.
pub(crate) fn restore(cluster: &mut TestCluster, config: &Value, chunks: &[bytes::Bytes]) -> Value {
    let server = 1 % cluster.servers();
    let started = cluster.api(
        server,
        "STREAM.RESTORE.S",
        &json!({ "config": config, "state": {} }).to_string(),
    );
    let subject = started["deliver_subject"].as_str().expect("a subject");
    for chunk in chunks {
        cluster.publish_bytes(server, subject, "ignored", chunk.clone());
        cluster.run_for(Duration::from_millis(100));
    }
    cluster.ask(server, subject, "").expect("an answer")
}

/// Regression test: a Go server that took over a directory without the consumer's configuration
/// emptied the interest stream.
#[test]
fn consumer_config_of_an_interest_stream_is_stored_on_every_replica() {
    use jetstream_disk::Disk;
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    let path = std::path::Path::new("/js/A/streams/S/obs/c/meta.inf");
    for filter in ["s.a", "s.b"] {
        cluster.add_consumer(json!({ "filter_subject": filter }));
        cluster.seconds(1);
        assert!((0..3).all(|server| {
            text(&cluster.disk(server).read(path).expect("a file")).contains(filter)
        }));
    }
    cluster.api(0, "CONSUMER.DELETE.S.c", "");
    cluster.seconds(1);
    assert!((0..3).all(|server| !cluster.disk(server).exists(path)));
}
