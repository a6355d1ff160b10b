//! What replicated consumers deliver and remember, and which messages interest retention removes
//! for them.

use super::operator::{assert_has, assert_refused, durable, ephemeral, payloads};
use super::script::{SECOND, numbers, text};
use super::test_cluster::{Profile, TestCluster};
use jetstream_api::consumer::subjects::AckFormat;
use jetstream_api::message::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

/// The fields of a consumer's info for its last delivery and its ack floor, each a consumer and a
/// stream sequence.
fn position(delivered: (u64, u64), ack_floor: (u64, u64)) -> Value {
    let pair = |(consumer, stream)| json!({ "consumer_seq": consumer, "stream_seq": stream });
    json!({ "delivered": pair(delivered), "ack_floor": pair(ack_floor) })
}

fn acknowledge(cluster: &mut TestCluster, message: &Incoming) {
    cluster.ask(cluster.any(), &text(&message.reply), "+ACK").expect("a confirmation");
}

/// Waits for the next delivery to a subscription; returns it with the milliseconds that it took.
fn next_delivery(cluster: &mut TestCluster, inbox: usize) -> (Incoming, u64) {
    for waited in (0..10_000).step_by(10) {
        if let Some(message) = cluster.take(inbox).pop() {
            return (message, waited);
        }
        cluster.run_for(Duration::from_millis(10));
    }
    panic!("no delivery\n{}", cluster.log());
}

#[test]
#[ignore = "long"]
fn new_consumer_leader_reports_the_same_info_and_redelivers_nothing() {
    for is_push in [false, true] {
        let mut cluster = TestCluster::new(5);
        cluster.add_stream(json!({}));
        let subject = is_push.then_some("pushed");
        cluster.add_consumer(json!({ "deliver_subject": subject, "ack_wait": 600 * SECOND }));
        let leader = cluster.leader("S.c");
        let inbox = cluster.subscribe((leader + 1) % 5, "pushed");
        let receive = |cluster: &mut TestCluster| {
            if is_push { cluster.take(inbox) } else { cluster.fetch("c", 10) }
        };
        cluster.fill(0..5);
        receive(&mut cluster)[..3].iter().for_each(|message| acknowledge(&mut cluster, message));
        let state = |cluster: &mut TestCluster| {
            let info = cluster.info("S.c");
            ["config", "created", "delivered", "ack_floor", "num_ack_pending", "num_pending"].map(
                |field| {
                    let mut value = info[field].clone();
                    value.as_object_mut().map(|fields| fields.remove("last_active"));
                    value
                },
            )
        };
        let before = state(&mut cluster);
        cluster.take_down(leader);
        assert_eq!(state(&mut cluster), before);
        cluster.fill(5..10);
        assert_eq!(payloads(&receive(&mut cluster)), numbers(5..10));
        assert_has!(cluster.info("S.c"), (position((10, 10), (3, 3))));
    }
}

#[test]
#[ignore = "long"]
fn all_replicas_show_the_position_of_a_filtered_consumer() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "filter_subject": "s.b" }));
    cluster.send("s.b", "", "wanted");
    cluster.fill(0..10);
    cluster.assert_on_replicas("S.c", position((0, 0), (0, 0)));
    assert_eq!(cluster.fetch("c", 1).len(), 1);
    cluster.assert_on_replicas("S.c", position((1, 1), (0, 0)));
    assert!(cluster.fetch("c", 1).is_empty());
    let delivered = cluster.info("S.c")["delivered"]["stream_seq"].clone();
    cluster.assert_on_replicas(
        "S.c",
        json!({ "delivered": { "consumer_seq": 1, "stream_seq": delivered } }),
    );
}

#[test]
#[ignore = "long"]
fn all_replicas_show_the_same_ack_floor_after_redeliveries() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "ack_wait": SECOND }));
    cluster.fill(0..10);
    cluster.fetch("c", 10);
    cluster.seconds(1);
    let again = cluster.fetch("c", 10);
    for (acknowledged, floor) in
        [(&[8, 2, 0, 5, 7, 1, 4, 3][..], (6, 6)), (&[6], (9, 9)), (&[9], (20, 10))]
    {
        acknowledged.iter().for_each(|n| acknowledge(&mut cluster, &again[*n]));
        cluster.assert_on_replicas("S.c", position((20, 10), floor));
    }
}

#[test]
#[ignore = "long"]
fn an_acknowledgement_of_an_undelivered_message_changes_nothing() {
    let with_v2 = |settings: &mut jetstream::shard::Settings| settings.ack_format = AckFormat::V2;
    for profile in [Profile::default(), Profile { configure: with_v2, ..Profile::default() }] {
        let mut cluster = TestCluster::three_of(profile);
        cluster.add_stream(json!({ "retention": "workqueue" }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..3);
        let first = cluster.fetch("c", 1).remove(0);
        let reply = text(&first.reply);
        let prefix = reply.split_once(".c.").expect("the consumer's name").0;
        for sequences in ["10000000000.0", "3.3"] {
            assert_eq!(cluster.ask(0, &format!("{prefix}.c.1.{sequences}.0.0"), ""), None);
        }
        acknowledge(&mut cluster, &first);
        cluster.step_down("S.c");
        cluster.assert_on_replicas("S.c", position((1, 1), (1, 1)));
        assert_eq!(cluster.consume("c", 3), numbers(1..3));
        cluster.assert_on_replicas("S.c", position((3, 3), (3, 3)));
    }
}

#[test]
#[ignore = "long"]
fn logged_ack_of_an_undelivered_message_does_not_skip_messages() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.fill(0..3);
        cluster.add_consumer(json!({}));
        let acknowledged = [8, 100, 100];
        cluster.propose_bytes("S.c", &acknowledged);
        cluster.seconds(1);
        cluster.step_down("S.c");
        assert_eq!(cluster.consume("c", 3), numbers(0..3));
    }
}

#[test]
#[ignore = "long"]
fn a_new_consumer_reports_its_start_position_and_pending_count() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let start_at = |cluster: &mut TestCluster, name: &str, sequence: u64| {
        let config = json!({ "name": name, "deliver_policy": "by_start_sequence", "opt_start_seq": sequence });
        cluster.add_consumer(config)["delivered"]["stream_seq"].clone()
    };
    assert_eq!(start_at(&mut cluster, "future", 20), 19);
    cluster.call_ok("STREAM.PURGE.S", json!({ "seq": 10 }));
    assert_eq!(start_at(&mut cluster, "still_future", 20), 19);
    assert_eq!(start_at(&mut cluster, "past", 5), 9);

    cluster.fill(0..10);
    cluster.subscribe(0, "pushed");
    for (name, replicas) in [("single", 1), ("replicated", 3)] {
        let config = json!({ "name": name, "deliver_subject": "pushed", "num_replicas": replicas });
        assert_has!(cluster.add_consumer(config), { "num_pending": 10 });
    }

    cluster.transit().delay = Duration::from_millis(5);
    let request =
        json!({ "stream_name": "S", "config": durable("c", json!({ "filter_subject": "s.a" })) });
    cluster.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "", "", &request.to_string());
    for _ in 0..100 {
        cluster.publish(1, "s.a", "", "", "while it is created");
        cluster.run_for(Duration::from_millis(1));
    }
    cluster.seconds(1);
    assert_has!(cluster.info("S.c"), { "num_pending": 110 });
}

#[test]
#[ignore = "long"]
fn expired_and_exhausted_messages_are_no_longer_pending() {
    let mut cluster = TestCluster::with_stream(json!({ "max_age": 20 * SECOND }));
    cluster.fill(0..10);
    let (patient, hasty) = (cluster.subscribe(0, "patient"), cluster.subscribe(0, "hasty"));
    cluster.add_consumer(json!({ "deliver_subject": "patient", "ack_wait": 3 * SECOND }));
    let config = json!({ "deliver_subject": "hasty", "ack_wait": SECOND / 10, "max_deliver": 2, "max_ack_pending": 5 });
    cluster.add_consumer(durable("d", config));
    cluster.seconds(4);
    assert_eq!((cluster.take(patient).len(), cluster.take(hasty).len()), (20, 20));
    assert_has!(cluster.info("S.c"), { "num_ack_pending": 10, "num_redelivered": 10 });
    assert_has!(cluster.info("S.d"), { "num_ack_pending": 0 });
    cluster.unsubscribe(patient);
    cluster.seconds(20);
    assert_has!(cluster.info("S.c"), { "num_ack_pending": 0 });
}

#[test]
#[ignore = "long"]
fn a_raised_max_deliver_applies_to_the_next_message() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for max_deliver in [2, 3] {
        cluster.add_consumer(json!({ "max_deliver": max_deliver }));
        cluster.fill(max_deliver..max_deliver + 1);
        for _ in 0..max_deliver {
            let messages = cluster.fetch("c", 2);
            assert_eq!(payloads(&messages), [max_deliver.to_string()]);
            cluster.publish(0, &text(&messages[0].reply), "", "", "-NAK");
        }
        assert!(cluster.fetch("c", 2).is_empty());
    }
}

#[test]
fn the_delay_of_a_nak_survives_a_change_of_leader() {
    let naks = [("-NAK 200ms", 200), ("-NAK 3s", 3_000), (r#"-NAK {"delay":50000000}"#, 50)];
    assert_nak_delays(json!({}), naks);
}

#[test]
#[ignore = "long"]
fn nak_delay_grows_with_backoff_across_leader_changes() {
    let config = json!({ "backoff": [SECOND, 3 * SECOND, 6 * SECOND] });
    assert_nak_delays(config, [1_000, 3_000, 6_000].map(|delay| ("-NAK 1s", delay)));
}

#[test]
#[ignore = "long"]
fn nak_backoff_survives_a_change_of_leader() {
    let config = json!({ "metadata": { "nak_backoff": "200ms,3s,5s" } });
    assert_nak_delays(config, [200, 3_000, 5_000].map(|delay| ("-NAK", delay)));
}

/// Expects each NAK's delay in milliseconds. The leader steps down during the second delay.
fn assert_nak_delays(mut config: serde_json::Value, naks: [(&str, u128); 3]) {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    let inbox = cluster.subscribe(0, "pushed");
    config["deliver_subject"] = "pushed".into();
    cluster.add_consumer(config);
    cluster.fill(0..1);
    let mut message = cluster.take(inbox).remove(0);
    for ((nak, delay), steps_down) in naks.into_iter().zip([false, true, false]) {
        let sent = cluster.now;
        cluster.publish(0, &text(&message.reply), "", "", nak);
        if steps_down {
            cluster.seconds(1);
            cluster.step_down("S.c");
        }
        message = next_delivery(&mut cluster, inbox).0;
        let took = cluster.now.saturating_since(sent).as_millis();
        assert!((delay..delay + 50).contains(&took), "{nak}: {took} ms");
    }
}

#[test]
#[ignore = "long"]
fn redeliveries_follow_the_backoff() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.fill(0..10);
    let backoff = [SECOND / 10, SECOND / 2, SECOND];
    let config = |max| json!({ "deliver_subject": "pushed", "filter_subject": "s.b", "backoff": backoff, "max_deliver": max });
    assert_refused(&cluster.try_consumer("S", durable("c", config(2))), 10116, "");
    assert_has!(cluster.add_consumer(config(6))["config"], { "ack_wait": SECOND / 10 });
    let inbox = cluster.subscribe(0, "pushed");
    cluster.publish(0, "s.b", "", "", "m");
    for expected in [0, 100, 500, 1_000, 1_000, 1_000] {
        let took = next_delivery(&mut cluster, inbox).1;
        assert!(took.abs_diff(expected) <= 20, "{took} ms, not {expected}");
    }
    cluster.seconds(5);
    assert!(cluster.take(inbox).is_empty());
}

#[test]
#[ignore = "long"]
fn the_times_of_the_last_delivery_and_acknowledgement_survive_a_change_of_leader() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    let seconds = |cluster: &mut TestCluster| {
        let info = cluster.info("S.c");
        ["delivered", "ack_floor"]
            .map(|field| info[field]["last_active"].as_str().map(|time| time[..19].to_owned()))
    };
    let now = |cluster: &TestCluster| Some(cluster.now.to_string()[..19].to_owned());
    assert_eq!(seconds(&mut cluster), [None, None]);
    let (delivered, message) = (now(&cluster), cluster.fetch("c", 1).remove(0));
    cluster.seconds(3);
    let expected = [delivered, now(&cluster)];
    acknowledge(&mut cluster, &message);
    assert_eq!(seconds(&mut cluster), expected);
    cluster.seconds(3);
    cluster.step_down("S.c");
    assert_eq!(seconds(&mut cluster), expected);
}

#[test]
#[ignore = "long"]
fn an_ephemeral_push_consumer_lives_as_long_as_it_has_a_subscriber() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for (name, replicas) in [("unheard", 1), ("single", 1), ("replicated", 3)] {
        let config = json!({ "name": name, "deliver_subject": name, "num_replicas": replicas });
        assert_has!(cluster.add_consumer(config), { "push_bound": null });
    }
    let listeners = ["single", "replicated"].map(|subject| cluster.subscribe(2, subject));
    cluster.fill(0..3);
    cluster.seconds(10);
    assert_has!(cluster.info("S.replicated"), { "push_bound": true });
    assert_has!(cluster.call("CONSUMER.NAMES.S", Value::Null), { "consumers": ["replicated", "single"] });
    listeners.into_iter().for_each(|client| cluster.unsubscribe(client));
    cluster.seconds(10);
    assert_has!(cluster.call("CONSUMER.NAMES.S", Value::Null), { "consumers": [] });
}

#[test]
fn shutdown_sends_a_409_to_the_waiting_pulls_of_the_servers_unreplicated_consumers() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.add_consumer(ephemeral());
    let host = cluster.leader("S.e");
    let inbox = cluster.pull_at((host + 1) % 3, "e", "waiting", json!({ "batch": 1 }));
    cluster.seconds(1);
    cluster.take_down(host);
    let [status] = &cluster.take(inbox)[..] else { panic!("not one status") };
    assert!(status.header.starts_with(b"NATS/1.0 409 Server Shutdown"), "{status:?}");
}

#[test]
#[ignore = "long"]
fn messages_that_a_consumer_filters_out_do_not_grow_its_log() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.subscribe(0, "pushed");
    cluster.add_consumer(json!({ "deliver_subject": "pushed", "filter_subject": "s.b" }));
    for _ in 0..200 {
        cluster.ask(0, "s.a", "other").expect("an acknowledgement");
    }
    let groups = cluster
        .running(0)
        .group_reports(|asset, _| asset.consumer.is_some(), cluster.true_now())
        .expect("reports");
    assert!(groups[0].last_index < 20, "{} entries", groups[0].last_index);
    cluster.step_down("S.c");
    assert_has!(cluster.info("S.c"), { "num_pending": 0 });
}

#[test]
#[ignore = "long"]
fn interest_stream_keeps_a_message_until_its_filtered_consumer_acks_or_is_deleted() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.fill(0..3);
    assert_has!(cluster.info("S")["state"], { "messages": 0, "last_seq": 3 });
    let inbox = cluster.subscribe(0, "pushed");
    cluster.add_consumer(json!({ "filter_subject": "s.a" }));
    cluster.add_consumer(durable(
        "d",
        json!({ "filter_subject": "s.b", "deliver_subject": "pushed" }),
    ));
    let both = [("s.a", "", "a"), ("s.b", "", "b"), ("s.c", "", "nobody")].repeat(2);
    cluster.send_all(&both);
    assert_eq!(cluster.content("S"), ["a", "b", "a", "b"]);
    cluster.take(inbox).iter().for_each(|message| acknowledge(&mut cluster, message));
    assert_eq!(cluster.content("S"), ["a", "a"]);
    cluster.consume("c", 2);
    assert_eq!(cluster.content("S"), [""; 0]);
    cluster.send_all(&both);
    for (consumer, left) in [("d", &["a", "a"][..]), ("c", &[])] {
        cluster.call_ok(&format!("CONSUMER.DELETE.S.{consumer}"), Value::Null);
        assert_eq!(cluster.content("S"), left);
    }
}

#[test]
#[ignore = "long"]
fn an_interest_stream_with_high_sequences_waits_for_every_consumer() {
    for ack_policy in ["explicit", "none"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        cluster.call_ok("STREAM.PURGE.S", json!({ "seq": 100_000_000 }));
        cluster.add_consumer(json!({}));
        cluster.add_consumer(durable("d", json!({ "ack_policy": ack_policy })));
        cluster.fill(0..10);
        cluster.consume("c", 6);
        assert_eq!(cluster.content("S"), numbers(0..10));
        if ack_policy == "none" {
            cluster.fetch("d", 2).len()
        } else {
            cluster.consume("d", 2).len()
        };
        assert_eq!(cluster.content("S"), numbers(2..10));
        cluster.call_ok("CONSUMER.DELETE.S.d", Value::Null);
        assert_eq!(cluster.content("S"), numbers(6..10));
    }
}

#[test]
#[ignore = "long"]
fn a_message_that_has_used_up_its_deliveries_stays_in_an_interest_stream() {
    for replicas in [1, 3] {
        let mut cluster =
            TestCluster::with_stream(json!({ "retention": "interest", "num_replicas": replicas }));
        for name in ["c", "d"] {
            cluster
                .add_consumer(durable(name, json!({ "ack_wait": SECOND / 10, "max_deliver": 1 })));
        }
        cluster.fill(0..1);
        for name in ["c", "d"] {
            assert_eq!(cluster.fetch(name, 1).len(), 1);
            assert_has!(cluster.info(&format!("S.{name}")), {
                "delivered": { "stream_seq": 1 }, "num_ack_pending": 0, "num_pending": 0,
            });
        }
        assert_eq!(cluster.content("S"), ["0"], "{replicas} replicas");
    }
}

#[test]
#[ignore = "long"]
fn a_memory_stream_and_its_consumer_regain_their_state_on_a_restarted_server() {
    let mut cluster =
        TestCluster::with_stream(json!({ "retention": "interest", "storage": "memory" }));
    cluster.add_consumer(json!({}));
    cluster.take_down(2);
    cluster.fill(0..20);
    cluster.consume("c", 5);
    cluster.compact_logs();
    let state = cluster.info("S")["state"].clone();
    cluster.start(2);
    cluster.assert_on_replicas("S.c", position((5, 5), (5, 5)));
    assert_eq!(cluster.content("S"), numbers(5..20));
    cluster.make_leader("S", 2);
    cluster.make_leader("S.c", 2);
    assert_eq!(cluster.info("S")["state"], state);
    assert_eq!(cluster.consume("c", 20), numbers(5..20));
}

#[test]
#[ignore = "long"]
fn replica_unaware_of_a_new_consumer_keeps_that_consumers_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.make_meta_leader(0);
    cluster.make_leader("S", 0);
    cluster.drop_messages("_meta_", Some(2));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    assert_eq!(cluster.hosts("S.c"), [0, 1]);
    cluster.drop_nothing();
    cluster.settled("S.c");
    cluster.fill(1..2);
    assert_eq!(cluster.content("S"), numbers(0..2));
    cluster.make_leader("S.c", 2);
    assert_eq!(cluster.consume("c", 2), numbers(0..2));
    assert_eq!(cluster.content("S"), [""; 0]);
}

#[test]
#[ignore = "long"]
fn a_filtered_consumer_of_a_work_queue_continues_after_a_restart() {
    let mut cluster =
        TestCluster::with_stream(json!({ "retention": "workqueue", "discard": "new" }));
    cluster.add_consumer(json!({ "filter_subject": "s.a" }));
    for round in 1..=2 {
        cluster.send_all(&[("s.b", "", "other"), ("s.a", "", "work")].repeat(5));
        assert_eq!(cluster.consume("c", 10), ["work"; 5]);
        (0..3).for_each(|server| cluster.stop(server));
        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), ["other"].repeat(5 * round));
    }
}

#[test]
#[ignore = "long"]
fn deliver_new_consumer_keeps_its_start_position_after_all_disks_are_replaced() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.fill(0..10);
        cluster.add_consumer(json!({ "deliver_policy": "new" }));
        for server in 0..3 {
            cluster.stop(server);
            cluster.wipe(server);
            cluster.start(server);
            cluster.wait_until("its health", |cluster| cluster.health_problem(server).is_none());
            cluster.assert_on_replicas(
                "S.c",
                json!({ "delivered": { "consumer_seq": 0, "stream_seq": 10 }, "num_pending": 0 }),
            );
            assert_eq!(cluster.content("S"), numbers(0..10));
        }
    }
}
