//! What an unreplicated stream or consumer does, done with three replicas and over changes of leader.

use super::net::Net;
use super::script::{SECOND, error_code, numbers, text};
use serde_json::{Value, json};
use std::time::Duration;

fn codes(answers: &[Value]) -> Vec<u64> {
    answers.iter().map(error_code).collect()
}

fn batched(id: &str, place: usize, commit: &str) -> String {
    let commit =
        if commit.is_empty() { String::new() } else { format!("\r\nNats-Batch-Commit: {commit}") };
    format!("Nats-Batch-Id: {id}\r\nNats-Batch-Sequence: {place}{commit}")
}

#[test]
fn atomic_batches_are_stored_whole_or_not_at_all() {
    let transform = json!({ "src": "s.>", "dest": "s.t.>" });
    let mut net = Net::with_stream(json!({ "allow_atomic": true, "subject_transform": transform }));
    let expects = format!("{}\r\nNats-Expected-Last-Sequence: 1", batched("a", 1, ""));
    let acks = net.send_all(&[
        ("s.a", "", "0"),
        ("s.a", &expects, "1"),
        ("s.b", &batched("a", 2, "1"), "2"),
    ]);
    assert_eq!(acks[1], json!({ "stream": "S", "seq": 3, "batch": "a", "count": 2 }));
    let acks =
        net.send_all(&[("s.a", &batched("b", 1, ""), "3"), ("s.a", &batched("b", 2, "eob"), "")]);
    assert_eq!(acks, [json!({ "stream": "S", "seq": 4, "batch": "b", "count": 1 })]);
    let acks = net.send_all(&[("s.a", &expects, "x"), ("s.a", &batched("a", 2, "1"), "x")]);
    assert_eq!(codes(&acks), [10071]);
    net.send_all(&[("s.a", &batched("c", 1, ""), "x")]);
    net.step_down("S");
    assert_eq!(error_code(&net.send("s.a", &batched("c", 2, "1"), "x")), 10176);
    net.restart_all(true);
    assert_eq!(net.content("S"), numbers(0..4));
    assert_eq!(net.api(0, "STREAM.MSG.GET.S", r#"{"seq":3}"#)["message"]["subject"], "s.t.b");
}

#[test]
fn a_fast_batch_goes_on_with_the_next_leader() {
    let mut net = Net::with_stream(json!({ "allow_batched": true }));
    let inbox = net.subscribe(0, "fast.>");
    let send = |net: &mut Net, place: usize, operation: u8| {
        net.publish(
            0,
            "s.a",
            &format!("fast.id.2.fail.{place}.{operation}.$FI"),
            "",
            &(place - 1).to_string(),
        );
    };
    let answers = |net: &mut Net| -> Vec<Value> {
        net.seconds(1);
        net.take(inbox)
            .iter()
            .map(|answer| serde_json::from_slice(&answer.payload).expect("JSON"))
            .collect()
    };
    (1..=4).for_each(|place| send(&mut net, place, u8::from(place > 1)));
    let flow: Vec<Value> = answers(&mut net).iter().map(|ack| ack["seq"].clone()).collect();
    assert_eq!(flow, [0, 2, 4]);
    net.step_down("S");
    assert_eq!(answers(&mut net)[0]["seq"], 4, "the new leader says how far it is");
    send(&mut net, 5, 1);
    send(&mut net, 6, 2);
    let last = answers(&mut net).pop().expect("an answer");
    assert_eq!(last, json!({ "stream": "S", "seq": 6, "batch": "id", "count": 6 }));
    assert_eq!(net.content("S"), numbers(0..6));
}

#[test]
fn counters_count_what_is_in_flight() {
    let mut net = Net::with_stream(json!({ "allow_msg_counter": true }));
    for round in 0..2 {
        let acks = net.send_all(&[
            ("s.a", "Nats-Incr: 2", ""),
            ("s.b", "Nats-Incr: -1", ""),
            ("s.a", "Nats-Incr: 3", ""),
        ]);
        let values: Vec<&str> = acks.iter().filter_map(|ack| ack["val"].as_str()).collect();
        assert_eq!(values, [["2", "-1", "5"], ["7", "-2", "10"]][round]);
        net.step_down("S");
    }
    assert_eq!(net.content("S").last().map(String::as_str), Some(r#"{"val":"10"}"#));
}

#[test]
fn limits_that_discard_new_messages_count_what_is_in_flight() {
    let mut net = Net::with_stream(json!({
        "discard": "new", "max_msgs": 3, "max_msgs_per_subject": 1, "discard_new_per_subject": true,
    }));
    let acks =
        net.send_all(&["s.a", "s.a", "s.b", "s.c", "s.d"].map(|subject| (subject, "", subject)));
    assert_eq!(codes(&acks), [0, 10077, 0, 0, 10077]);
    assert_eq!(acks[1]["error"]["description"], "maximum messages per subject exceeded");
    net.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    net.restart_all(false);
    assert_eq!(net.send("s.d", "", "s.d")["seq"], 4, "refused messages use up nothing");
    assert_eq!(net.content("S"), ["s.b", "s.c", "s.d"]);
}

#[test]
fn refused_messages_leave_no_trace() {
    let mut net = Net::with_stream(json!({ "allow_msg_ttl": true, "max_msg_size": 200 }));
    let large = "x".repeat(300);
    let acks = net.send_all(&[
        ("s.a", "Nats-Msg-Id: 1\r\nNats-TTL: soon", "x"),
        ("s.a", "Nats-Msg-Id: 1", &large),
    ]);
    assert_eq!(codes(&acks), [10165, 10054]);
    let acks = net.send_all(&[("s.a", "Nats-Msg-Id: 1", "0"), ("s.a", "Nats-Msg-Id: 1", "x")]);
    assert_eq!(
        acks,
        [json!({ "stream": "S", "seq": 1 }), json!({ "stream": "S", "seq": 1, "duplicate": true })]
    );
    assert_eq!(net.content("S"), ["0"]);
}

#[test]
fn a_schedule_fires_once_whoever_leads() {
    let mut net = Net::with_stream(json!({ "allow_msg_schedules": true }));
    let at = net.now.saturating_add(Duration::from_secs(5));
    net.send(
        "s.plan",
        &format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target"),
        "due",
    );
    net.step_down("S");
    net.seconds(6);
    net.step_down("S");
    net.restart_all(true);
    assert_eq!(net.content("S"), ["due"]);
    let message = &net.api(0, "STREAM.MSG.GET.S", r#"{"last_by_subj":"s.>"}"#)["message"];
    assert_eq!((&message["seq"], &message["subject"]), (&json!(2), &json!("s.target")));
}

#[test]
fn an_expired_subject_leaves_one_marker() {
    let mut net = Net::with_stream(
        json!({ "allow_msg_ttl": true, "subject_delete_marker_ttl": 20 * SECOND, "max_age": 25 * SECOND }),
    );
    net.fill(0..3);
    net.step_down("S");
    net.seconds(27);
    assert_eq!(net.content("S"), [""]);
    assert_eq!(net.api(0, "STREAM.INFO.S", "")["state"]["last_seq"], 4);
    net.seconds(25);
    assert_eq!(net.content("S"), numbers(0..0));
}

#[test]
fn messages_expire_on_a_replica_that_got_them_by_catch_up() {
    let mut net = Net::with_stream(json!({ "allow_msg_ttl": true }));
    let away = (net.leader_of("S") + 1) % 3;
    net.kill(away, false);
    // A short log stays although a snapshot covers it.
    let filler = "x".repeat(8_000);
    net.send_all(&[("s.a", "Nats-TTL: 1s", filler.as_str()); 40]);
    net.send_all(&[("s.a", "Nats-TTL: 200s", "short"), ("s.a", "", "long")]);
    net.seconds(130);
    net.start(away);
    assert_eq!(net.content("S"), ["short", "long"]);
    assert!(net.log().contains("Catchup for stream 'A > S' complete"));
    net.seconds(80);
    assert_eq!(net.content("S"), ["long"]);
}

/// In a large stream another thread does the work.
#[test]
fn purges_and_rollups_are_replayed_at_their_place_in_the_log() {
    for count in [10, 1_500] {
        let mut net = Net::with_stream(json!({ "allow_rollup_hdrs": true }));
        net.fill(0..count);
        net.send_all(&[("s.b", "", "old"), ("s.b", "Nats-Rollup: sub", "rolled")]);
        let purge = json!({ "filter": "s.a", "keep": 2 }).to_string();
        assert_eq!(net.api(1, "STREAM.PURGE.S", &purge)["purged"], count - 2);
        assert_eq!(net.api(1, "STREAM.PURGE.S", r#"{"filter":"s.c","seq":9999}"#)["purged"], 0);
        let beyond =
            net.ask(1, "$JS.API.STREAM.MSG.DELETE.S", &json!({ "seq": count + 3 }).to_string());
        assert_eq!(beyond.expect("an answer")["error"]["description"], "stream store EOF");
        net.send_all(&[("s.c", "", "later"), ("s.a", "", "last")]);
        let expected =
            [&(count - 2).to_string(), &(count - 1).to_string(), "rolled", "later", "last"];
        for power in [false, true] {
            assert_eq!(net.content("S"), expected);
            net.restart_all(power);
        }
        assert_eq!(net.content("S"), expected);
        assert_eq!(net.api(2, "STREAM.PURGE.S", "")["purged"], 5);
        net.fill(0..1);
        net.restart_all(false);
        assert_eq!(net.content("S"), ["0"]);
    }
}

#[test]
fn a_first_sequence_survives_replay() {
    let mut net = Net::with_stream(json!({ "first_seq": 1_000, "max_msgs": 2 }));
    net.fill(0..3);
    net.restart_all(true);
    assert_eq!(net.send("s.a", "", "3")["seq"], 1_003);
    assert_eq!(net.content("S"), numbers(2..4));
}

#[test]
fn only_the_leader_republishes() {
    let mut net = Net::with_stream(json!({ "republish": { "src": "s.>", "dest": "again.>" } }));
    let inbox = net.subscribe(1, "again.>");
    net.fill(0..2);
    net.step_down("S");
    net.fill(2..4);
    net.restart_all(false);
    assert_eq!(
        net.take(inbox).iter().map(|message| text(&message.payload)).collect::<Vec<_>>(),
        numbers(0..4)
    );
}

#[test]
fn an_interest_stream_keeps_only_what_a_consumer_takes() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    assert_eq!(net.send("s.a", "", "nobody")["seq"], 1);
    net.add_consumer(json!({ "filter_subjects": ["s.a", "s.b"] }));
    net.add_consumer(
        json!({ "name": "d", "durable_name": "d", "filter_subject": "s.a", "ack_policy": "all" }),
    );
    net.send_all(&[
        ("s.a", "", "both"),
        ("s.b", "", "one"),
        ("s.c", "", "nobody"),
        ("s.a", "", "both too"),
    ]);
    assert_eq!(net.content("S"), ["both", "one", "both too"]);
    net.add_consumer(json!({ "filter_subject": "s.a" }));
    assert_eq!(net.content("S"), ["both", "both too"]);
    assert_eq!(net.consume("c", 1), ["both"]);
    assert_eq!(net.content("S"), ["both", "both too"]);
    let last = net.fetch("d", 2).pop().expect("a message");
    net.ask(0, &text(&last.reply), "+ACK").expect("a confirmation");
    assert_eq!(net.content("S"), ["both too"]);
    net.api(0, "CONSUMER.DELETE.S.c", "");
    assert_eq!(net.content("S"), numbers(0..0));
    net.fill(0..3);
    net.api(0, "CONSUMER.DELETE.S.d", "");
    assert_eq!(net.content("S"), numbers(0..0));
}

/// A review once removed everything below a consumer's last delivery, whether a consumer took it or not.
#[test]
fn a_work_queue_keeps_what_no_consumer_has_acknowledged() {
    let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
    net.add_consumer(json!({ "filter_subject": "s.a" }));
    net.send_all(&[("s.b", "", "other"), ("s.a", "", "done"), ("s.a", "", "open")]);
    assert_eq!(net.consume("c", 1), ["done"]);
    net.step_down("S");
    assert_eq!(net.fetch("c", 1).len(), 1);
    net.api(0, "CONSUMER.DELETE.S.c", "");
    net.step_down("S");
    assert_eq!(net.content("S"), ["other", "open"]);
}

#[test]
fn mirrors_and_sources_copy_a_work_queue_over_changes_of_leader() {
    for origin in [json!({ "mirror": { "name": "S" } }), json!({ "sources": [{ "name": "S" }] })] {
        let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
        let mut config = origin;
        config["name"] = json!("COPY");
        net.add_stream(config);
        for (round, stream) in ["COPY", "S", "COPY"].into_iter().enumerate() {
            net.fill(round * 5..round * 5 + 5);
            let leader = net.leader_of(stream);
            net.kill(leader, true);
            net.seconds(3);
            net.start(leader);
            net.seconds(40);
            assert_eq!(net.content("COPY"), numbers(0..round * 5 + 5), "{}", net.log());
            assert_eq!(net.content("S"), numbers(0..0), "{}", net.log());
        }
    }
}

#[test]
fn a_source_waits_for_room_in_a_full_stream() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    net.add_stream(
        json!({ "name": "FULL", "sources": [{ "name": "S" }], "max_msgs": 5, "discard": "new" }),
    );
    net.seconds(5);
    assert_eq!(net.content("FULL"), numbers(0..5));
    net.api(0, "STREAM.PURGE.FULL", "");
    net.seconds(30);
    assert_eq!(net.content("FULL"), numbers(5..10));
}

#[test]
fn deliveries_and_confirmations_wait_for_the_quorum() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "ack_wait": 60 * SECOND }));
    net.fill(0..2);
    let first = net.fetch("c", 1).pop().expect("a message");
    let leader = net.consumer_leader();
    net.cut_off(leader, true);
    let inbox = net.pull_at(leader, "c", "alone", json!({ "batch": 1 }));
    net.publish(leader, &text(&first.reply), "alone", "", "+ACK");
    net.seconds(25);
    let heard: Vec<String> = net.take(inbox).iter().map(|message| text(&message.header)).collect();
    assert_eq!(heard, ["NATS/1.0 409 Leadership Change\r\n\r\n"]);
    net.cut_off(leader, false);
    net.seconds(40);
    assert_eq!(net.consume("c", 2), numbers(0..2));
}

#[test]
fn the_next_leader_knows_what_is_pending_and_how_often_it_was_delivered() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..2);
    net.add_consumer(json!({ "deliver_policy": "new", "ack_wait": 2 * SECOND, "max_deliver": 3 }));
    net.fill(2..3);
    for count in 1..=3 {
        net.step_down("S.c");
        net.seconds(2);
        let messages = net.fetch("c", 5);
        assert_eq!(messages.len(), 1);
        assert!(
            text(&messages[0].reply).starts_with(&format!("$JS.ACK.S.c.{count}.3.{count}.")),
            "{messages:?}"
        );
    }
    net.restart_all(true);
    assert!(net.fetch("c", 5).is_empty());
}

#[test]
fn a_reset_is_answered_once_and_outlives_its_leader() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    net.fill(0..5);
    assert_eq!(net.consume("c", 5), numbers(0..5));
    let answers = net.send_all(&[("$JS.API.CONSUMER.RESET.S.c", "", r#"{"seq":3}"#)]);
    assert_eq!(answers.iter().map(|answer| &answer["reset_seq"]).collect::<Vec<_>>(), [3]);
    net.restart_all(true);
    assert_eq!(net.consume("c", 5), numbers(2..5));
}

#[test]
fn a_purge_clears_what_all_replicas_of_a_consumer_have_pending() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    net.send_all(&[("s.a", "", "kept"), ("s.b", "", "purged"), ("s.b", "", "purged")]);
    assert_eq!(net.fetch("c", 3).len(), 3);
    net.api(0, "STREAM.PURGE.S", r#"{"filter":"s.b"}"#);
    net.seconds(1);
    net.step_down("S.c");
    assert_eq!(net.api(0, "CONSUMER.INFO.S.c", "")["num_ack_pending"], 1);
}

#[test]
fn the_next_leader_pins_a_client_anew() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "priority_policy": "pinned_client", "priority_groups": ["g"], "priority_timeout": 60 * SECOND }));
    net.fill(0..3);
    let pin = |net: &mut Net| {
        let inbox = net.pull("c", json!({ "batch": 1, "group": "g", "expires": SECOND / 2 }));
        net.seconds(1);
        let message = net.take(inbox).pop().expect("a message or a status");
        jetstream::headers::value(&message.header, "Nats-Pin-Id").map(text)
    };
    let first = pin(&mut net).expect("a pin");
    assert_eq!(pin(&mut net), None, "another client gets nothing");
    net.step_down("S.c");
    assert_ne!(pin(&mut net).expect("a pin"), first);
}

#[test]
fn a_consumer_with_one_replica_keeps_its_place_while_its_stream_refills() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "num_replicas": 1 }));
    net.fill(0..10);
    assert_eq!(net.consume("c", 6), numbers(0..6));
    net.restart_all(true);
    assert_eq!(net.consume("c", 10), numbers(6..10));
}

/// Takes a backup of the stream; returns the answer to the request, and the chunks.
pub(super) fn back_up(net: &mut Net) -> (Value, Vec<bytes::Bytes>) {
    let inbox = net.subscribe(0, "backup");
    let answer = net.api(0, "STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
    net.seconds(2);
    let chunks = net.take(inbox).into_iter().map(|chunk| chunk.payload);
    (answer, chunks.filter(|chunk| !chunk.is_empty()).collect())
}

/// Sends chunks to a new restore; returns the last answer.
pub(super) fn restore(net: &mut Net, config: &Value, chunks: &[bytes::Bytes]) -> Value {
    let started =
        net.api(1, "STREAM.RESTORE.S", &json!({ "config": config, "state": {} }).to_string());
    let subject = started["deliver_subject"].as_str().expect("a subject");
    for chunk in chunks {
        net.publish_bytes(1, subject, "ignored", chunk.clone());
        net.run_for(Duration::from_millis(100));
    }
    net.ask(1, subject, "").expect("an answer")
}

#[test]
fn a_backup_is_restored_to_all_replicas_with_its_consumers() {
    for (storage, replicas) in [("file", 3), ("memory", 3), ("file", 1)] {
        let mut net = Net::with_stream(json!({ "storage": storage, "num_replicas": replicas }));
        net.add_consumer(json!({}));
        net.fill(0..10);
        assert_eq!(net.consume("c", 4), numbers(0..4));
        let (backup, chunks) = back_up(&mut net);
        let request = json!({ "config": backup["config"] }).to_string();
        assert_eq!(
            error_code(&net.ask(0, "$JS.API.STREAM.RESTORE.S", &request).expect("an answer")),
            10130
        );
        net.api(0, "STREAM.DELETE.S", "");

        assert_ne!(error_code(&restore(&mut net, &backup["config"], &["no archive".into()])), 0);
        net.seconds(2);
        assert_eq!(net.api(0, "STREAM.NAMES", "")["total"], 0, "a failed restore leaves nothing");

        let restored = restore(&mut net, &backup["config"], &chunks);
        assert_eq!(restored["state"]["messages"], 10, "{restored}\n{}", net.log());
        net.seconds(3);
        assert_eq!(net.content("S"), numbers(0..10));
        if replicas > 1 {
            net.step_down("S");
            net.step_down("S.c");
        }
        assert_eq!(net.consume("c", 3), numbers(4..7), "{}", net.log());
        if storage == "file" {
            net.restart_all(true);
        }
        net.fill(10..11);
        assert_eq!(net.consume("c", 10), numbers(7..11));
        assert_eq!(net.content("S"), numbers(0..11));
    }
}

/// A reference server that took over a directory without it emptied the interest stream.
#[test]
fn the_consumer_of_an_interest_stream_has_its_configuration_on_every_disk() {
    use jetstream::disk::Disk;
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    let path = std::path::Path::new("/js/A/streams/S/obs/c/meta.inf");
    for filter in ["s.a", "s.b"] {
        net.add_consumer(json!({ "filter_subject": filter }));
        net.seconds(1);
        assert!(
            (0..3)
                .all(|server| text(&net.disk(server).read(path).expect("a file")).contains(filter))
        );
    }
    net.api(0, "CONSUMER.DELETE.S.c", "");
    net.seconds(1);
    assert!((0..3).all(|server| !net.disk(server).exists(path)));
}

/// The server started one job at a time, and always had a log or a stream to sync: the archive waited for a minute.
#[test]
fn a_restore_goes_on_while_its_server_is_short_of_processor_time() {
    let mut net = Net::with_stream(json!({}));
    let server = net.leader_of("S");
    let single = |name: &str| json!({ "name": name, "num_replicas": 1, "placement": { "tags": [format!("s{server}")] } });
    net.add_stream(single("ONE"));
    let request = json!({ "config": single("NEW"), "state": {} });
    let started = net.api(server, "STREAM.RESTORE.NEW", &request.to_string());
    let taken = net.subscribe(server, "taken");
    net.saturated = Some(server);
    for turn in 0..100 {
        net.publish(server, "s.a", "ack", "", "replicated");
        net.publish(server, "ONE", "ack", "", "single");
        if turn == 0 {
            net.publish(
                server,
                started["deliver_subject"].as_str().expect("a subject"),
                "taken",
                "",
                "chunk",
            );
        }
        net.run_for(Duration::from_millis(5));
        net.run_one_job(server);
    }
    assert_eq!(net.take(taken).len(), 1);
}
