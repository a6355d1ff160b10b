//! The state of a replicated consumer is the same whichever replica leads.

use super::net::Net;
use super::operating::figures;
use super::script::{SECOND, numbers, text};
use jetstream::server::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

fn acknowledge<'a>(net: &mut Net, messages: impl IntoIterator<Item = &'a Incoming>) {
    for message in messages {
        net.ask(net.any(), &text(&message.reply), "+ACK").expect("a confirmation");
    }
}

/// Lets each server lead `c` in turn; they must show the same numbers at these paths of its info.
fn on_every_leader(net: &mut Net, paths: &str) -> Vec<u64> {
    let seen = [0, 1, 2].map(|server| {
        net.hand_over("S.c", server);
        figures(&net.info_of("S.c"), paths)
    });
    assert!(seen.iter().all(|other| *other == seen[0]), "{paths}: {seen:?}");
    seen[0].clone()
}

const FLOOR: &str = "ack_floor/stream_seq ack_floor/consumer_seq num_ack_pending";

#[test]
fn acknowledgements_out_of_order_leave_the_same_floor_on_every_replica() {
    for retention in ["limits", "interest"] {
        let mut net = Net::with_stream(json!({ "retention": retention }));
        net.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        net.fill(0..21);
        let messages = net.fetch("c", 21);
        acknowledge(&mut net, (0..20).map(|n| &messages[n * 7 % 20]));
        assert_eq!(on_every_leader(&mut net, FLOOR), [20, 20, 1]);
        net.restart_all(false);
        net.converge();
        assert_eq!(on_every_leader(&mut net, FLOOR), [20, 20, 1]);
        acknowledge(&mut net, messages.last());
        assert_eq!(on_every_leader(&mut net, FLOOR), [21, 21, 0]);
    }
}

/// Acknowledges a message at the leader of `c`, without asking for a confirmation.
fn acknowledge_in_passing(net: &mut Net, message: &Incoming) -> usize {
    let leader = net.consumer_leader();
    net.publish(leader, &text(&message.reply), "", "", "+ACK");
    net.run_for(Duration::from_millis(1));
    leader
}

fn entries_of_consumer(net: &mut Net) -> u64 {
    let mut last = 0;
    net.with_leader("S.c", |raft, _, _| last = raft.last().index.0);
    last
}

#[test]
fn acknowledgements_that_nobody_waits_for_share_an_entry() {
    for (retention, entries) in [("limits", 1), ("workqueue", 3)] {
        let mut net = Net::with_stream(json!({ "retention": retention }));
        net.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        net.fill(0..3);
        let messages = net.fetch("c", 3);
        let before = entries_of_consumer(&mut net);
        let mut leader = 0;
        for message in &messages {
            leader = acknowledge_in_passing(&mut net, message);
        }
        net.run_for(Duration::from_millis(5));
        assert_eq!(entries_of_consumer(&mut net) - before, entries, "{retention}");
        net.kill(leader, true);
        net.consumer_leader();
        assert_eq!(figures(&net.info_of("S.c"), FLOOR), [3, 3, 0]);
    }
}

#[test]
fn a_leader_that_steps_down_or_stops_first_proposes_the_acknowledgements_that_linger() {
    for stops in [false, true] {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        net.fill(0..1);
        let messages = net.fetch("c", 1);
        let leader = acknowledge_in_passing(&mut net, &messages[0]);
        if stops {
            net.stop(leader)
        } else {
            net.step_down("S.c")
        }
        assert_ne!(net.consumer_leader(), leader);
        assert_eq!(figures(&net.info_of("S.c"), FLOOR), [1, 1, 0], "stops: {stops}");
    }
}

#[test]
fn the_floor_passes_messages_that_the_stream_has_dropped() {
    let mut net = Net::with_stream(json!({ "max_msgs": 1, "max_age": 60 * SECOND }));
    net.add_consumer(json!({ "ack_wait": 600 * SECOND }));
    let mut messages = Vec::new();
    for n in 0..5 {
        net.fill(n..n + 1);
        messages.extend(net.fetch("c", 1));
    }
    assert_eq!(on_every_leader(&mut net, FLOOR), [4, 4, 1]);
    acknowledge(&mut net, &messages);
    assert_eq!(on_every_leader(&mut net, FLOOR), [5, 5, 0]);
    net.fill(5..6);
    assert_eq!(net.fetch("c", 1).len(), 1);
    net.seconds(61);
    assert_eq!(on_every_leader(&mut net, FLOOR), [6, 6, 0]);
}

#[test]
fn a_pending_message_that_is_deleted_while_there_is_no_leader_blocks_nothing() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(
        json!({ "max_ack_pending": 1, "ack_wait": 2 * SECOND, "filter_subject": "s.b" }),
    );
    net.send_all(&[
        ("s.a", "", "x"),
        ("s.b", "", "deleted"),
        ("s.a", "", "x"),
        ("s.b", "", "next"),
    ]);
    assert_eq!(net.fetch("c", 1).len(), 1);
    net.mute(&["$NRG.V.C-"]);
    net.step_down("S.c");
    net.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    net.mute(&[]);
    net.leading("S.c");
    net.seconds(3);
    assert_eq!(net.consume("c", 1), ["next"]);
}

#[test]
fn messages_past_their_last_delivery_are_reported_once_and_forgotten_by_a_purge() {
    let configs = [
        json!({}),
        json!({ "mem_storage": true }),
        json!({ "num_replicas": 1 }),
        json!({ "max_deliver": 2 }),
    ];
    for config in configs {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(super::script::merged(
            json!({ "max_deliver": 1, "ack_wait": SECOND, "max_ack_pending": 3 }),
            config.clone(),
        ));
        let advisories = net.subscribe(0, "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>");
        net.fill(0..3);
        let deliveries = config["max_deliver"].as_u64().unwrap_or(1);
        for _ in 0..deliveries {
            assert_eq!(net.fetch("c", 3).len(), 3);
            net.seconds(2);
        }
        assert!(net.fetch("c", 1).is_empty());
        net.fill(3..5);
        let paths = "delivered/stream_seq num_ack_pending num_redelivered num_pending";
        let before = figures(&net.info_of("S.c"), paths);
        assert_eq!(
            (&before[..], net.take(advisories).len()),
            (&[3, 0, 3 * (deliveries - 1), 2][..], 3)
        );
        let leader = net.leading("S.c");
        net.stop(leader);
        net.start(leader);
        net.converge();
        net.seconds(3);
        assert_eq!(
            (figures(&net.info_of("S.c"), paths), net.take(advisories).len()),
            (before, 0),
            "{config}"
        );
        assert_eq!(net.fetch("c", 5).len(), 2);
        net.api(0, "STREAM.PURGE.S", "");
        if config["num_replicas"].is_null() {
            assert_eq!(on_every_leader(&mut net, "num_ack_pending num_redelivered"), [0, 0]);
        }
    }
}

#[test]
fn each_leader_counts_anew_what_is_pending() {
    let mut net = Net::with_stream(json!({}));
    net.send_all(&[("s.a", "", "0"), ("s.b", "", "1")]);
    for (filter, pending) in [("s.*", 2), ("s.b", 1)] {
        assert_eq!(net.add_consumer(json!({ "filter_subject": filter }))["num_pending"], pending);
        assert_eq!(on_every_leader(&mut net, "num_pending delivered/consumer_seq"), [pending, 0]);
    }
}

#[test]
fn an_acknowledgement_in_flight_at_a_change_of_leader_blocks_no_redelivery() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "ack_wait": 3 * SECOND }));
    net.fill(0..3);
    let (leader, messages) = (net.leading("S.c"), net.fetch("c", 3));
    net.transit().delay = Duration::from_millis(10);
    net.publish(leader, &text(&messages[0].reply), "", "", "+ACK");
    net.step_down("S.c");
    net.hand_over("S.c", leader);
    net.seconds(3);
    assert!(net.consume("c", 3).ends_with(&numbers(1..3)));
}

#[test]
fn an_interest_stream_drops_what_all_consumers_have_acknowledged_also_on_a_replica_that_was_away() {
    let mut net = Net::new(5);
    net.add_stream(json!({ "retention": "interest" }));
    let names = ["c", "d", "e"];
    names.into_iter().for_each(|name| net.add_durable(name, json!({ "ack_wait": 600 * SECOND })));
    net.fill(0..5);
    let messages: Vec<Incoming> = names.into_iter().flat_map(|name| net.fetch(name, 5)).collect();
    let away = net.followers("S")[0];
    net.stop(away);
    net.seconds(2);
    acknowledge(&mut net, (0..15).map(|n| &messages[n * 7 % 15]));
    net.outdate_log("S");
    net.start(away);
    net.converge();
    net.hand_over("S", away);
    assert_eq!(net.extent("S"), [0, 6, 5]);
}

#[test]
fn an_interest_stream_drops_what_a_narrower_filter_leaves_out() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    net.add_consumer(json!({ "filter_subject": "s.>" }));
    net.send_all(&[("s.0", "", "0"), ("s.1", "", "1"), ("s.2", "", "2")]);
    net.add_consumer(json!({ "filter_subject": "s.1" }));
    assert_eq!(net.content("S"), ["1"]);
}

#[test]
fn a_work_queue_drops_what_was_delivered_before_a_filter_was_narrowed() {
    let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
    net.send_all(&[("s.a", "", "0"), ("s.b", "", "1")]);
    let inbox = net.subscribe(0, "deliver");
    for filters in [&["s.a", "s.b"][..], &["s.b"]] {
        net.add_consumer(json!({
            "deliver_subject": "deliver", "filter_subjects": filters,
            "ack_policy": "flow_control", "flow_control": true, "idle_heartbeat": SECOND,
        }));
        net.seconds(2);
    }
    let request =
        net.take(inbox).into_iter().find(|message| text(&message.header).contains("FlowControl"));
    let lines = super::script::header("Nats-Last-Consumer: 2\r\nNats-Last-Stream: 2");
    net.publish(0, &text(&request.expect("flow control").reply), "", &lines, "");
    assert_eq!(net.extent("S"), [0, 3, 2]);
}

#[test]
fn consumers_that_share_a_work_queue_get_all_their_messages_and_remove_no_others() {
    for replicas in [1, 3] {
        let mut net =
            Net::with_stream(json!({ "retention": "workqueue", "num_replicas": replicas }));
        net.transit().delay = Duration::from_millis(5);
        let bodies = numbers(0..60);
        let messages: Vec<_> = bodies
            .iter()
            .zip(["s.c", "s.d", "s.e"].iter().cycle())
            .map(|(body, subject)| (*subject, "", body.as_str()))
            .collect();
        ["c", "d", "e"].into_iter().for_each(|name| {
            net.add_durable(name, json!({ "filter_subject": format!("s.{name}") }))
        });
        net.send_all(&messages);
        for (n, name) in ["c", "d", "e"].into_iter().enumerate() {
            let messages = net.fetch(name, 60);
            assert!(
                messages.iter().map(|message| text(&message.payload)).eq(bodies
                    .iter()
                    .skip(n)
                    .step_by(3)
                    .cloned())
            );
            assert_eq!(
                net.content("S").len(),
                60 - 20 * n,
                "nothing goes before its acknowledgement"
            );
            messages
                .iter()
                .rev()
                .for_each(|message| net.publish(n, &text(&message.reply), "", "", "+ACK"));
            net.seconds(1);
            assert_eq!(
                figures(&net.info_of("S")["state"], "messages num_subjects"),
                [40 - 20 * n as u64, 2 - n as u64]
            );
        }
    }
}

#[test]
fn a_consumer_starts_at_its_sequence_on_every_replica() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    let (start, inbox) = (
        json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 5 }),
        net.subscribe(1, "deliver"),
    );
    net.add_consumer(start.clone());
    assert_eq!(on_every_leader(&mut net, "delivered/stream_seq num_pending"), [4, 6]);
    assert_eq!(net.consume("c", 1), ["4"]);
    net.add_consumer(super::script::merged(
        start,
        json!({ "name": "e", "deliver_subject": "deliver" }),
    ));
    net.seconds(1);
    assert_eq!(net.take(inbox)[0].payload, "4");
}

#[test]
fn a_stale_state_in_an_assignment_does_not_set_a_consumer_back() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    net.fill(0..15);
    assert_eq!(net.consume("c", 10), numbers(0..10));
    let away = (net.leading("") + 1) % 3;
    let mut stale =
        (**net.meta_of(away).meta.assignments().consumer("A", "S", "c").expect("a consumer"))
            .clone();
    net.stop(away);
    let state = br#"{"delivered":{"consumer_seq":5,"stream_seq":5},"ack_floor":{"consumer_seq":5,"stream_seq":5}}"#;
    (stale.state, stale.reply) = (Some(state[..].into()), String::new());
    net.publish_as_system(
        net.any(),
        "$NRG.P._meta_",
        "",
        &crate::meta::op::Op::AssignConsumer(stale).encode(),
    );
    net.seconds(1);
    net.start(away);
    net.converge();
    assert_eq!(on_every_leader(&mut net, FLOOR), [10, 10, 0]);
    assert_eq!(net.consume("c", 10), numbers(10..15));
}

#[test]
fn every_kind_of_consumer_goes_when_it_is_inactive() {
    for replicas in [1, 3] {
        let mut net =
            Net::with_stream(json!({ "num_replicas": replicas, "retention": "interest" }));
        net.add_durable("later", json!({}));
        let inbox = net.subscribe(0, "heard");
        for (name, is_durable, subject) in [
            ("a", false, ""),
            ("b", false, "nobody"),
            ("c", true, ""),
            ("d", true, "nobody"),
            ("later", true, ""),
            ("heard", false, "heard"),
        ] {
            let durable = if is_durable { name } else { "" };
            net.add_consumer(json!({ "name": name, "durable_name": durable, "deliver_subject": subject, "inactive_threshold": SECOND }));
        }
        (0..5).for_each(|n| net.fill(n..n + 1));
        assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["heard"]));
        assert_eq!(net.take(inbox).len(), 5);
        net.unsubscribe(inbox);
        net.seconds(4);
        assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
    }
}

#[test]
fn a_consumer_in_use_outlives_the_inactivity_that_its_followers_and_former_leader_see() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..4);
    net.add_consumer(json!({ "name": "e", "num_replicas": 3, "inactive_threshold": 4 * SECOND }));
    let leader = net.leading("S.e");
    net.stop(leader);
    net.start(leader);
    net.seconds(2);
    net.step_down("S.e");
    for (message, answer) in net.fetch("e", 4).iter().zip(["+ACK", "-NAK", "+TERM", "+WPI"]) {
        net.seconds(3);
        net.ask(0, &text(&message.reply), answer).expect("a confirmation");
    }
    assert_eq!(net.progress("S.e")[0], 4);
    net.seconds(40);
    assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
}

fn pause(net: &mut Net, seconds: u64) -> Value {
    let until = net.now.saturating_add(Duration::from_secs(seconds));
    let request = if seconds == 0 { Value::Null } else { json!({ "pause_until": until }) };
    net.call("CONSUMER.PAUSE.S.c", request.clone())
}

#[test]
fn a_pause_ends_on_time_whoever_leads_and_each_change_has_one_advisory() {
    let mut net = Net::super_cluster(&[3, 1]);
    net.add_stream(json!({}));
    let advisories = net.subscribe(3, "$JS.EVENT.ADVISORY.CONSUMER.PAUSE.S.c");
    let told = |net: &mut Net, seconds| -> Vec<bool> {
        net.seconds(seconds);
        net.take(advisories)
            .iter()
            .map(|advisory| text(&advisory.payload).contains(r#""paused":true"#))
            .collect()
    };
    net.fill(0..3);
    net.add_consumer(json!({ "pause_until": net.now.saturating_add(Duration::from_secs(3)) }));
    assert_eq!((told(&mut net, 1), net.fetch("c", 1).len()), (vec![true], 0));
    assert_eq!((told(&mut net, 3), net.consume("c", 1)), (vec![false], numbers(0..1)));
    for (seconds, is_paused) in [(600, true), (0, false), (60, true)] {
        assert_eq!(pause(&mut net, seconds)["paused"], is_paused);
        assert_eq!(told(&mut net, 1), [is_paused]);
        assert_eq!(net.info_of("S.c")["paused"] == true, is_paused);
    }
    net.step_down("S.c");
    net.restart_all(true);
    assert_eq!((told(&mut net, 1), net.fetch("c", 1).len()), (vec![], 0));
    assert_eq!((told(&mut net, 50), net.consume("c", 1)), (vec![false], numbers(1..2)));
}

#[test]
fn a_paused_push_consumer_sends_heartbeats_and_takes_many_pauses_at_once() {
    let mut net = Net::with_stream(json!({}));
    let inbox = net.subscribe(1, "deliver");
    net.add_consumer(json!({ "deliver_subject": "deliver", "idle_heartbeat": SECOND / 4 }));
    let request =
        json!({ "pause_until": net.now.saturating_add(Duration::from_secs(5)) }).to_string();
    let answers = net.send_all(&[("$JS.API.CONSUMER.PAUSE.S.c", "", request.as_str()); 32]);
    assert_eq!(answers.iter().filter(|answer| answer["paused"] == true).count(), 32);
    net.fill(0..2);
    let heard = net.take(inbox);
    assert!(
        heard.len() >= 7
            && heard.iter().all(|message| text(&message.header).contains("100 Idle Heartbeat"))
    );
    net.seconds(4);
    assert_eq!(net.take(inbox).iter().filter(|message| !message.payload.is_empty()).count(), 2);
}

#[test]
fn a_late_acknowledgement_from_a_deleted_stream_does_not_move_the_consumer_of_its_successor() {
    let config = json!({ "retention": "workqueue", "storage": "memory" });
    let mut net = Net::with_stream(config.clone());
    net.add_consumer(json!({}));
    net.fill(0..10);
    let old = net.fetch("c", 10);
    net.api(0, "STREAM.DELETE.S", "");
    net.add_stream(config);
    net.add_consumer(json!({}));
    net.fill(0..3);
    net.publish(0, &text(&old[9].reply), "", "", "+ACK");
    net.seconds(1);
    assert_eq!(
        on_every_leader(&mut net, "delivered/stream_seq ack_floor/stream_seq num_pending"),
        [0, 0, 3]
    );
    assert_eq!(net.consume("c", 3), numbers(0..3));
}

#[test]
fn a_full_subject_of_a_work_queue_has_room_once_its_acknowledgement_is_confirmed() {
    let full = json!({ "retention": "workqueue", "num_replicas": 1, "max_msgs_per_subject": 1 });
    let refusing = json!({ "discard": "new", "discard_new_per_subject": true });
    let mut net = Net::with_stream(super::script::merged(full, refusing));
    net.add_consumer(json!({}));
    let (server, confirmations) = (net.leading("S"), net.subscribe(0, "confirmed"));
    for n in 0..5 {
        net.fill(n..n + 1);
        let reply = text(&net.fetch("c", 1)[0].reply);
        net.publish(server, &reply, "confirmed", "", "+ACK");
        let is_confirmed = |_| {
            net.run_for(Duration::from_millis(1));
            !net.take(confirmations).is_empty()
        };
        assert!((0..1_000).any(is_confirmed));
    }
}
