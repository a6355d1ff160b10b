//! The state of a replicated consumer is the same whichever replica leads.

use super::inspection::figures;
use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use jetstream_disk::Disk;
use serde_json::{Value, json};
use std::time::Duration;

fn acknowledge<'a>(cluster: &mut TestCluster, messages: impl IntoIterator<Item = &'a Incoming>) {
    for message in messages {
        cluster.ask(cluster.any(), &text(&message.reply), "+ACK").expect("a confirmation");
    }
}

/// Lets each server lead `c` in turn. All servers must show the same numbers at these paths of the
/// consumer's info.
fn on_every_leader(cluster: &mut TestCluster, paths: &str) -> Vec<u64> {
    let seen = [0, 1, 2].map(|server| {
        cluster.hand_over("S.c", server);
        figures(&cluster.info_of("S.c"), paths)
    });
    assert!(seen.iter().all(|other| *other == seen[0]), "{paths}: {seen:?}");
    seen[0].clone()
}

const FLOOR: &str = "ack_floor/stream_seq ack_floor/consumer_seq num_ack_pending";

#[test]
#[ignore = "long"]
fn acknowledgements_out_of_order_leave_the_same_floor_on_every_replica() {
    for retention in ["limits", "interest"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        cluster.fill(0..21);
        let messages = cluster.fetch("c", 21);
        acknowledge(&mut cluster, (0..20).map(|n| &messages[n * 7 % 20]));
        assert_eq!(on_every_leader(&mut cluster, FLOOR), [20, 20, 1]);
        cluster.restart_all(false);
        cluster.converge();
        assert_eq!(on_every_leader(&mut cluster, FLOOR), [20, 20, 1]);
        acknowledge(&mut cluster, messages.last());
        assert_eq!(on_every_leader(&mut cluster, FLOOR), [21, 21, 0]);
    }
}

/// Acknowledges a message at the leader of `c`, without asking for a confirmation.
fn acknowledge_in_passing(cluster: &mut TestCluster, message: &Incoming) -> usize {
    let leader = cluster.consumer_leader();
    cluster.publish(leader, &text(&message.reply), "", "", "+ACK");
    cluster.run_for(Duration::from_millis(1));
    leader
}

fn entries_of_consumer(cluster: &mut TestCluster) -> u64 {
    let mut last = 0;
    cluster.with_leader("S.c", |raft, _, _| last = raft.last().index.0);
    last
}

#[test]
#[ignore = "long"]
fn unconfirmed_acknowledgements_share_one_log_entry() {
    for (retention, entries) in [("limits", 1), ("workqueue", 3)] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        cluster.fill(0..3);
        let messages = cluster.fetch("c", 3);
        let before = entries_of_consumer(&mut cluster);
        let mut leader = 0;
        for message in &messages {
            leader = acknowledge_in_passing(&mut cluster, message);
        }
        cluster.run_for(Duration::from_millis(5));
        assert_eq!(entries_of_consumer(&mut cluster) - before, entries, "{retention}");
        cluster.kill(leader, true);
        cluster.consumer_leader();
        assert_eq!(figures(&cluster.info_of("S.c"), FLOOR), [3, 3, 0]);
    }
}

#[test]
#[ignore = "long"]
fn leader_proposes_its_buffered_acks_before_a_step_down_or_shutdown() {
    for stops in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        cluster.fill(0..1);
        let messages = cluster.fetch("c", 1);
        let leader = acknowledge_in_passing(&mut cluster, &messages[0]);
        if stops {
            cluster.stop(leader)
        } else {
            cluster.step_down("S.c")
        }
        assert_ne!(cluster.consumer_leader(), leader);
        assert_eq!(figures(&cluster.info_of("S.c"), FLOOR), [1, 1, 0], "stops: {stops}");
    }
}

#[test]
#[ignore = "long"]
fn the_ack_floor_advances_past_pending_messages_removed_by_stream_limits() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs": 1, "max_age": 60 * SECOND }));
    cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
    let mut messages = Vec::new();
    for n in 0..5 {
        cluster.fill(n..n + 1);
        messages.extend(cluster.fetch("c", 1));
    }
    assert_eq!(on_every_leader(&mut cluster, FLOOR), [4, 4, 1]);
    acknowledge(&mut cluster, &messages);
    assert_eq!(on_every_leader(&mut cluster, FLOOR), [5, 5, 0]);
    cluster.fill(5..6);
    assert_eq!(cluster.fetch("c", 1).len(), 1);
    cluster.seconds(61);
    assert_eq!(on_every_leader(&mut cluster, FLOOR), [6, 6, 0]);
}

#[test]
#[ignore = "long"]
fn a_pending_message_that_is_deleted_while_there_is_no_leader_blocks_nothing() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(
        json!({ "max_ack_pending": 1, "ack_wait": 2 * SECOND, "filter_subject": "s.b" }),
    );
    cluster.send_all(&[
        ("s.a", "", "x"),
        ("s.b", "", "deleted"),
        ("s.a", "", "x"),
        ("s.b", "", "next"),
    ]);
    assert_eq!(cluster.fetch("c", 1).len(), 1);
    cluster.mute(&["$NRG.V.C-"]);
    cluster.step_down("S.c");
    cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    cluster.mute(&[]);
    cluster.leading("S.c");
    cluster.seconds(3);
    assert_eq!(cluster.consume("c", 1), ["next"]);
}

#[test]
#[ignore = "long"]
fn messages_past_max_deliver_get_one_advisory_each_and_are_cleared_by_a_purge() {
    let configs = [
        json!({}),
        json!({ "mem_storage": true }),
        json!({ "num_replicas": 1 }),
        json!({ "max_deliver": 2 }),
    ];
    for config in configs {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(super::script::merged(
            json!({ "max_deliver": 1, "ack_wait": SECOND, "max_ack_pending": 3 }),
            config.clone(),
        ));
        let advisories = cluster.subscribe(0, "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>");
        cluster.fill(0..3);
        let deliveries = config["max_deliver"].as_u64().unwrap_or(1);
        for _ in 0..deliveries {
            assert_eq!(cluster.fetch("c", 3).len(), 3);
            cluster.seconds(2);
        }
        assert!(cluster.fetch("c", 1).is_empty());
        cluster.fill(3..5);
        let paths = "delivered/stream_seq num_ack_pending num_redelivered num_pending";
        let before = figures(&cluster.info_of("S.c"), paths);
        assert_eq!(
            (&before[..], cluster.take(advisories).len()),
            (&[3, 0, 3 * (deliveries - 1), 2][..], 3)
        );
        let leader = cluster.leading("S.c");
        cluster.stop(leader);
        cluster.start(leader);
        cluster.converge();
        cluster.seconds(3);
        assert_eq!(
            (figures(&cluster.info_of("S.c"), paths), cluster.take(advisories).len()),
            (before, 0),
            "{config}"
        );
        assert_eq!(cluster.fetch("c", 5).len(), 2);
        cluster.api(0, "STREAM.PURGE.S", "");
        if config["num_replicas"].is_null() {
            assert_eq!(on_every_leader(&mut cluster, "num_ack_pending num_redelivered"), [0, 0]);
        }
    }
}

#[test]
#[ignore = "long"]
fn each_new_leader_recounts_the_pending_messages() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.send_all(&[("s.a", "", "0"), ("s.b", "", "1")]);
    for (filter, pending) in [("s.*", 2), ("s.b", 1)] {
        assert_eq!(
            cluster.add_consumer(json!({ "filter_subject": filter }))["num_pending"],
            pending
        );
        assert_eq!(
            on_every_leader(&mut cluster, "num_pending delivered/consumer_seq"),
            [pending, 0]
        );
    }
}

#[test]
#[ignore = "long"]
fn ack_in_flight_during_a_leader_change_does_not_block_redeliveries() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "ack_wait": 3 * SECOND }));
    cluster.fill(0..3);
    let (leader, messages) = (cluster.leading("S.c"), cluster.fetch("c", 3));
    cluster.transit().delay = Duration::from_millis(10);
    cluster.publish(leader, &text(&messages[0].reply), "", "", "+ACK");
    cluster.step_down("S.c");
    cluster.hand_over("S.c", leader);
    cluster.seconds(3);
    assert!(cluster.consume("c", 3).ends_with(&numbers(1..3)));
}

#[test]
#[ignore = "long"]
fn an_interest_stream_drops_acknowledged_messages_also_on_a_replica_that_was_down() {
    let mut cluster = TestCluster::new(5);
    cluster.add_stream(json!({ "retention": "interest" }));
    let names = ["c", "d", "e"];
    names
        .into_iter()
        .for_each(|name| cluster.add_durable(name, json!({ "ack_wait": 600 * SECOND })));
    cluster.fill(0..5);
    let messages: Vec<Incoming> =
        names.into_iter().flat_map(|name| cluster.fetch(name, 5)).collect();
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.seconds(2);
    acknowledge(&mut cluster, (0..15).map(|n| &messages[n * 7 % 15]));
    cluster.outdate_log("S");
    cluster.start(away);
    cluster.converge();
    cluster.hand_over("S", away);
    assert_eq!(cluster.extent("S"), [0, 6, 5]);
}

#[test]
fn an_interest_stream_drops_the_messages_that_a_narrowed_filter_excludes() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.add_consumer(json!({ "filter_subject": "s.>" }));
    cluster.send_all(&[("s.0", "", "0"), ("s.1", "", "1"), ("s.2", "", "2")]);
    cluster.add_consumer(json!({ "filter_subject": "s.1" }));
    assert_eq!(cluster.content("S"), ["1"]);
}

#[test]
#[ignore = "long"]
fn a_work_queue_drops_jobs_that_were_delivered_before_a_filter_was_narrowed() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.send_all(&[("s.a", "", "0"), ("s.b", "", "1")]);
    let inbox = cluster.subscribe(0, "deliver");
    for filters in [&["s.a", "s.b"][..], &["s.b"]] {
        cluster.add_consumer(json!({
            "deliver_subject": "deliver", "filter_subjects": filters,
            "ack_policy": "flow_control", "flow_control": true, "idle_heartbeat": SECOND,
        }));
        cluster.seconds(2);
    }
    let request = cluster
        .take(inbox)
        .into_iter()
        .find(|message| text(&message.header).contains("FlowControl"));
    let lines = super::script::header("Nats-Last-Consumer: 2\r\nNats-Last-Stream: 2");
    cluster.publish(0, &text(&request.expect("flow control").reply), "", &lines, "");
    assert_eq!(cluster.extent("S"), [0, 3, 2]);
}

/// Regression test: a leader that cannot remove an acknowledged job immediately leaves the job to
/// its next retention scan, and that scan considered only the consumers' current filters.
#[test]
#[ignore = "long"]
fn acked_job_outside_a_narrowed_filter_is_removed_despite_a_leader_crash() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "filter_subject": "s.*" }));
    cluster.fill(0..2);
    let job = cluster.fetch("c", 1).pop().expect("a job");
    let (leader, other) = (cluster.leading("S"), cluster.followers("S")[0]);
    cluster.hand_over("S.c", other);
    cluster.add_consumer(json!({ "filter_subject": "s.b" }));
    cluster.kill(leader, false);
    let confirmations = cluster.subscribe(other, "confirmed");
    cluster.publish(other, &text(&job.reply), "confirmed", "", "+ACK");
    cluster.seconds(15);
    assert_eq!(cluster.take(confirmations).len(), 1);
    cluster.start(leader);
    assert_eq!(cluster.content("S"), ["1"]);
}

#[test]
#[ignore = "long"]
fn new_work_queue_leader_keeps_a_job_until_both_worker_and_mirror_have_acked() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({}));
    cluster.add_stream(json!({ "name": "T", "mirror": { "name": "S" } }));
    cluster.fill(0..2);
    cluster.seconds(3);
    cluster.step_down("S");
    assert_eq!(cluster.content("S"), numbers(0..2));

    cluster.mute(&["$JS.M."]);
    cluster.fill(2..3);
    assert_eq!(cluster.consume("c", 3), numbers(0..3));
    cluster.step_down("S");
    assert_eq!(cluster.content("S"), ["2"]);
}

#[test]
#[ignore = "long"]
fn consumers_that_share_a_work_queue_get_all_their_messages_and_remove_no_others() {
    for replicas in [1, 3] {
        let mut cluster =
            TestCluster::with_stream(json!({ "retention": "workqueue", "num_replicas": replicas }));
        cluster.transit().delay = Duration::from_millis(5);
        let bodies = numbers(0..60);
        let messages: Vec<_> = bodies
            .iter()
            .zip(["s.c", "s.d", "s.e"].iter().cycle())
            .map(|(body, subject)| (*subject, "", body.as_str()))
            .collect();
        ["c", "d", "e"].into_iter().for_each(|name| {
            cluster.add_durable(name, json!({ "filter_subject": format!("s.{name}") }))
        });
        cluster.send_all(&messages);
        for (n, name) in ["c", "d", "e"].into_iter().enumerate() {
            let messages = cluster.fetch(name, 60);
            assert!(
                messages.iter().map(|message| text(&message.payload)).eq(bodies
                    .iter()
                    .skip(n)
                    .step_by(3)
                    .cloned())
            );
            assert_eq!(
                cluster.content("S").len(),
                60 - 20 * n,
                "nothing goes before its acknowledgement"
            );
            messages
                .iter()
                .rev()
                .for_each(|message| cluster.publish(n, &text(&message.reply), "", "", "+ACK"));
            cluster.seconds(1);
            assert_eq!(
                figures(&cluster.info_of("S")["state"], "messages num_subjects"),
                [40 - 20 * n as u64, 2 - n as u64]
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn a_consumer_starts_at_its_sequence_on_every_replica() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    let (start, inbox) = (
        json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 5 }),
        cluster.subscribe(1, "deliver"),
    );
    cluster.add_consumer(start.clone());
    assert_eq!(on_every_leader(&mut cluster, "delivered/stream_seq num_pending"), [4, 6]);
    assert_eq!(cluster.consume("c", 1), ["4"]);
    cluster.add_consumer(super::script::merged(
        start,
        json!({ "name": "e", "deliver_subject": "deliver" }),
    ));
    cluster.seconds(1);
    assert_eq!(cluster.take(inbox)[0].payload, "4");
}

#[test]
#[ignore = "long"]
fn a_stale_state_in_an_assignment_does_not_rewind_a_consumer() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..15);
    assert_eq!(cluster.consume("c", 10), numbers(0..10));
    let away = (cluster.leading("") + 1) % 3;
    let mut stale =
        (**cluster.meta_of(away).facts.assignments.consumer("A", "S", "c").expect("a consumer"))
            .clone();
    cluster.stop(away);
    let state = br#"{"delivered":{"consumer_seq":5,"stream_seq":5},"ack_floor":{"consumer_seq":5,"stream_seq":5}}"#;
    (stale.state, stale.reply) = (Some(state[..].into()), String::new());
    cluster.publish_as_system(
        cluster.any(),
        "$NRG.P._meta_",
        "",
        &crate::meta::op::Op::AssignConsumer(stale).encode(),
    );
    cluster.seconds(1);
    cluster.start(away);
    cluster.converge();
    assert_eq!(on_every_leader(&mut cluster, FLOOR), [10, 10, 0]);
    assert_eq!(cluster.consume("c", 10), numbers(10..15));
}

#[test]
#[ignore = "long"]
fn a_consumer_in_use_is_not_deleted_as_inactive_by_its_followers_or_former_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..4);
    cluster
        .add_consumer(json!({ "name": "e", "num_replicas": 3, "inactive_threshold": 4 * SECOND }));
    let leader = cluster.leading("S.e");
    cluster.stop(leader);
    cluster.start(leader);
    cluster.seconds(2);
    cluster.step_down("S.e");
    for (message, response) in cluster.fetch("e", 4).iter().zip(["+ACK", "-NAK", "+TERM", "+WPI"]) {
        cluster.seconds(3);
        cluster.ask(0, &text(&message.reply), response).expect("a confirmation");
    }
    assert_eq!(cluster.progress("S.e")[0], 4);
    cluster.seconds(40);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
}

fn pause(cluster: &mut TestCluster, seconds: u64) -> Value {
    let until = cluster.now.saturating_add(Duration::from_secs(seconds));
    let request = if seconds == 0 { Value::Null } else { json!({ "pause_until": until }) };
    cluster.call("CONSUMER.PAUSE.S.c", request.clone())
}

#[test]
#[ignore = "long"]
fn a_pause_ends_on_time_under_any_leader_and_each_change_has_one_advisory() {
    let mut cluster = TestCluster::super_cluster(&[3, 1]);
    cluster.add_stream(json!({}));
    let advisories = cluster.subscribe(3, "$JS.EVENT.ADVISORY.CONSUMER.PAUSE.S.c");
    let told = |cluster: &mut TestCluster, seconds| -> Vec<bool> {
        cluster.seconds(seconds);
        cluster
            .take(advisories)
            .iter()
            .map(|advisory| text(&advisory.payload).contains(r#""paused":true"#))
            .collect()
    };
    cluster.fill(0..3);
    cluster
        .add_consumer(json!({ "pause_until": cluster.now.saturating_add(Duration::from_secs(3)) }));
    assert_eq!((told(&mut cluster, 1), cluster.fetch("c", 1).len()), (vec![true], 0));
    assert_eq!((told(&mut cluster, 3), cluster.consume("c", 1)), (vec![false], numbers(0..1)));
    for (seconds, is_paused) in [(600, true), (0, false), (60, true)] {
        assert_eq!(pause(&mut cluster, seconds)["paused"], is_paused);
        assert_eq!(told(&mut cluster, 1), [is_paused]);
        assert_eq!(cluster.info_of("S.c")["paused"] == true, is_paused);
    }
    cluster.step_down("S.c");
    cluster.restart_all(true);
    assert_eq!((told(&mut cluster, 1), cluster.fetch("c", 1).len()), (vec![], 0));
    assert_eq!((told(&mut cluster, 50), cluster.consume("c", 1)), (vec![false], numbers(1..2)));
}

#[test]
#[ignore = "long"]
fn a_paused_push_consumer_sends_heartbeats_and_accepts_many_concurrent_pauses() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let inbox = cluster.subscribe(1, "deliver");
    cluster.add_consumer(json!({ "deliver_subject": "deliver", "idle_heartbeat": SECOND / 4 }));
    let request =
        json!({ "pause_until": cluster.now.saturating_add(Duration::from_secs(5)) }).to_string();
    let responses = cluster.send_all(&[("$JS.API.CONSUMER.PAUSE.S.c", "", request.as_str()); 32]);
    assert_eq!(responses.iter().filter(|response| response["paused"] == true).count(), 32);
    cluster.fill(0..2);
    let last_seen = cluster.take(inbox);
    assert!(
        last_seen.len() >= 7
            && last_seen.iter().all(|message| text(&message.header).contains("100 Idle Heartbeat"))
    );
    cluster.seconds(4);
    assert_eq!(cluster.take(inbox).iter().filter(|message| !message.payload.is_empty()).count(), 2);
}

#[test]
#[ignore = "long"]
fn a_late_acknowledgement_for_a_deleted_stream_does_not_affect_the_recreated_consumer() {
    let config = json!({ "retention": "workqueue", "storage": "memory" });
    let mut cluster = TestCluster::with_stream(config.clone());
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    let old = cluster.fetch("c", 10);
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.add_stream(config);
    cluster.add_consumer(json!({}));
    cluster.fill(0..3);
    cluster.publish(0, &text(&old[9].reply), "", "", "+ACK");
    cluster.seconds(1);
    assert_eq!(
        on_every_leader(&mut cluster, "delivered/stream_seq ack_floor/stream_seq num_pending"),
        [0, 0, 3]
    );
    assert_eq!(cluster.consume("c", 3), numbers(0..3));
}

#[test]
#[ignore = "long"]
fn full_work_queue_subject_accepts_a_publish_once_the_ack_is_confirmed() {
    let full = json!({ "retention": "workqueue", "num_replicas": 1, "max_msgs_per_subject": 1 });
    let refusing = json!({ "discard": "new", "discard_new_per_subject": true });
    let mut cluster = TestCluster::with_stream(super::script::merged(full, refusing));
    cluster.add_consumer(json!({}));
    let (server, confirmations) = (cluster.leading("S"), cluster.subscribe(0, "confirmed"));
    for n in 0..5 {
        cluster.fill(n..n + 1);
        let reply = text(&cluster.fetch("c", 1)[0].reply);
        cluster.publish(server, &reply, "confirmed", "", "+ACK");
        let is_confirmed = |_| {
            cluster.run_for(Duration::from_millis(1));
            !cluster.take(confirmations).is_empty()
        };
        assert!((0..1_000).any(is_confirmed));
    }
}

#[test]
#[ignore = "long"]
fn a_memory_durable_keeps_its_interest_stream_backlog_after_all_servers_restart() {
    for (replicas, policy) in [(1, "new"), (1, "last"), (3, "new"), (3, "last")] {
        let config = json!({ "num_replicas": replicas, "retention": "interest" });
        let mut cluster = TestCluster::with_stream(config);
        cluster.add_consumer(json!({ "mem_storage": true, "deliver_policy": policy }));
        cluster.fill(0..4);
        cluster.seconds(3);
        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), numbers(0..4), "R{replicas}, {policy}");
        assert_eq!(cluster.consume("c", 4), numbers(0..4), "R{replicas}, {policy}");
    }
}

#[test]
#[ignore = "long"]
fn filtered_purge_clears_exhausted_messages_on_all_consumer_replicas() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "max_deliver": 2, "ack_wait": SECOND }));
    cluster.send_all(&[("s.a", "", "kept"), ("s.b", "", "purged"), ("s.b", "", "purged")]);
    for _ in 0..2 {
        assert_eq!(cluster.fetch("c", 3).len(), 3);
        cluster.seconds(2);
    }
    assert!(cluster.fetch("c", 1).is_empty());

    cluster.api(0, "STREAM.PURGE.S", r#"{"filter":"s.b"}"#);
    cluster.seconds(1);
    assert_eq!(on_every_leader(&mut cluster, "num_ack_pending num_redelivered"), [0, 1]);
}

/// Regression test: after a kill, a Go server rewound the consumer to the end of the stream's
/// blocks.
#[test]
#[ignore = "long"]
fn a_stream_replica_writes_messages_to_disk_before_an_r1_consumer_records_them() {
    let assert_written = |cluster: &mut TestCluster, payload: &str| {
        let host = cluster.leading("S.c");
        let block = cluster.disk(host).read("/js/A/streams/S/msgs/1.blk".as_ref());
        assert!(text(&block.expect("a block")).contains(payload), "{payload}");
    };
    for (stream, consumer) in [(2, 1), (3, 1), (3, 3)] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": stream }));
        cluster.send("s.a", "", "skipped");
        for replicas in [consumer, 1] {
            cluster.add_durable("c", json!({ "num_replicas": replicas, "deliver_policy": "new" }));
            cluster.converge();
        }
        assert_written(&mut cluster, "skipped");

        cluster.send("s.a", "", "confirmed");
        assert_eq!(cluster.consume("c", 1), ["confirmed"]);
        assert_written(&mut cluster, "confirmed");
    }
}
