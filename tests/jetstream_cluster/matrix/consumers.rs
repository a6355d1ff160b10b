//! Consumers.

use super::deployment::Side::{Far, Near};
use super::{Case, Session};
use serde_json::{Value, json};
use support::harness::{assert_contains, assert_error, cases};

pub const CASES: &[Case] = &cases![
    pulls_get_messages_under_their_own_subjects,
    every_pull_on_a_new_inbox_is_served,
    a_waiting_pull_gets_heartbeats_and_later_messages,
    a_pull_is_told_why_it_ends,
    the_pull_of_a_client_that_has_left_takes_no_message,
    a_nak_redelivers_and_a_term_does_not,
    a_message_without_an_ack_is_redelivered_up_to_the_maximum,
    an_ack_can_ask_for_the_next_message,
    push_consumers_follow_the_interest_in_their_subject,
    an_ephemeral_consumer_ends_after_its_subscriber,
    a_work_queue_holds_what_is_not_acknowledged,
    an_interest_stream_holds_what_some_consumer_needs,
    a_paused_consumer_delivers_when_it_is_resumed,
];

const MILLISECOND: u64 = 1_000_000;

fn pulls_get_messages_under_their_own_subjects(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    (1..=3).for_each(|n| _ = s.store(&format!("%.{n}"), &n.to_string()));
    s.pull("c", json!(3));
    for n in 1..=3 {
        let message = s.expect(&format!("%.{n}"), &n.to_string());
        let prefix = format!("$JS.ACK.{}.c.1.{n}.{n}.", s.name);
        assert!(message.reply.starts_with(&prefix) && !message.reply.contains('@'), "{message:?}");
        s.acknowledge(&message, "+ACK");
    }
    let info = s.api("CONSUMER.INFO.%.c", Value::Null);
    assert_contains(&info, json!({ "ack_floor": { "stream_seq": 3 }, "num_ack_pending": 0 }));
    s.pull("c", json!({ "no_wait": true }));
    s.expect_status(404);
}

fn every_pull_on_a_new_inbox_is_served(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    s.client.fill_stream(&s.expand("%.a"), 30);
    for n in 1..=30 {
        s.pull("c", json!({ "batch": 1 }));
        let message = s.expect("%.a", &n.to_string());
        s.send(&message.reply, "");
        s.client.unsubscribe_after(0);
    }
    s.wait_for_consumer("c", json!({ "ack_floor": { "consumer_seq": 30 } }));
}

/// For its first two seconds, a pull request is kept even without known interest in its inbox. The
/// test waits for three heartbeats, so that this grace period is over.
fn a_waiting_pull_gets_heartbeats_and_later_messages(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    s.pull(
        "c",
        json!({ "batch": 1, "expires": 60_000 * MILLISECOND, "idle_heartbeat": 750 * MILLISECOND }),
    );
    (0..3).for_each(|_| _ = s.expect_status(100));
    s.on(Far).store("%.a", "late");
    let message =
        std::iter::repeat_with(|| s.client.next_message()).find(|m| m.status() != Some(100));
    assert_eq!(message.expect("a message").text(), "late");
}

fn a_pull_is_told_why_it_ends(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({ "max_batch": 5 }));
    s.pull("c", json!({ "batch": 6 }));
    assert!(s.expect_status(409).header.contains("Exceeded MaxRequestBatch"));
    s.pull("c", json!({ "batch": 2, "expires": 100 * MILLISECOND }));
    assert_eq!(s.expect_status(408).value("Nats-Pending-Messages"), "2");
    s.pull("c", json!({ "batch": 1 }));
    s.wait_for_consumer("c", json!({ "num_waiting": 1 }));
    s.api("CONSUMER.DELETE.%.c", Value::Null);
    assert!(s.expect_status(409).header.contains("Consumer Deleted"));
}

fn the_pull_of_a_client_that_has_left_takes_no_message(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    let mut leaving = s.on(Near);
    leaving.pull("c", json!({ "batch": 1 }));
    s.wait_for_consumer("c", json!({ "num_waiting": 1 }));
    drop(leaving);
    s.wait_for_consumer("c", json!({ "num_waiting": 0 }));
    s.store("%.a", "m");
    s.pull("c", json!({ "batch": 1 }));
    assert!(s.expect("%.a", "m").reply.contains(".c.1.1.1."));
}

fn a_nak_redelivers_and_a_term_does_not(s: &mut Session<'_>) {
    let mut advisories = s.subscriber(Near, "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.%.c");
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({ "max_ack_pending": 1 }));
    s.client.fill_stream(&s.expand("%.a"), 2);
    s.pull("c", json!({ "batch": 3 }));
    for (payload, kind) in [("1", "-NAK"), ("1", "+TERM"), ("2", "+ACK")] {
        let message = s.expect("%.a", payload);
        s.acknowledge(&message, kind);
    }
    let advisory = advisories.client.next_message().json();
    assert_contains(&advisory, json!({ "stream_seq": 1, "deliveries": 2 }));
}

fn a_message_without_an_ack_is_redelivered_up_to_the_maximum(s: &mut Session<'_>) {
    let mut advisories = s.subscriber(Near, "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.%.c");
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({ "ack_wait": 200 * MILLISECOND, "max_deliver": 2 }));
    s.store("%.a", "m");
    s.pull("c", json!({ "batch": 3 }));
    (1..=2).for_each(|n| assert!(s.expect("%.a", "m").reply.contains(&format!(".c.{n}.1.{n}."))));
    assert_eq!(advisories.client.next_message().json()["deliveries"], 2);
}

fn an_ack_can_ask_for_the_next_message(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    s.client.fill_stream(&s.expand("%.a"), 2);
    s.pull("c", json!(1));
    let first = s.expect("%.a", "1");
    s.client.send_subscription(&s.expand("next.%"));
    s.client.send(&first.reply, &s.expand("next.%"), &[], b"+NXT");
    s.expect("%.a", "2");
    s.wait_for_consumer("c", json!({ "ack_floor": { "stream_seq": 1 } }));
}

fn push_consumers_follow_the_interest_in_their_subject(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    for (name, group) in [("plain", ""), ("queue", "workers")] {
        let to = format!("{name}.%");
        s.create_consumer(
            name,
            json!({ "deliver_subject": to, "deliver_group": group, "deliver_policy": "new" }),
        );
        for (side, delivery) in [Near, Far, Near].into_iter().zip(1..) {
            s.wait_for_consumer(name, json!({ "name": name, "push_bound": null }));
            let sequence = s.store("%.a", "m");
            let mut subscriber = s.subscriber(side, &format!("{to} {group}"));
            let message = subscriber.expect("%.a", "m");
            let prefix = format!("$JS.ACK.{}.{name}.1.{sequence}.{delivery}.", s.name);
            assert!(message.reply.starts_with(&prefix), "{message:?}");
            subscriber.acknowledge(&message, "+ACK");
            assert_eq!(s.api(&format!("CONSUMER.INFO.%.{name}"), Value::Null)["push_bound"], true);
        }
    }
}

fn an_ephemeral_consumer_ends_after_its_subscriber(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    let mut subscriber = s.subscriber(Near, "push.%");
    s.create_consumer(
        "c",
        json!({
            "durable_name": null, "deliver_subject": "push.%",
            "inactive_threshold": 300 * MILLISECOND, "idle_heartbeat": 500 * MILLISECOND,
        }),
    );
    (0..3).for_each(|_| _ = subscriber.expect_status(100));
    drop(subscriber);
    s.wait_for_consumer("c", json!({ "error": { "err_code": 10014 } }));
}

fn a_work_queue_holds_what_is_not_acknowledged(s: &mut Session<'_>) {
    s.create_stream(json!({ "retention": "workqueue" }));
    s.create_pull_consumer("c", json!({}));
    let second = json!({ "stream_name": "%", "config": { "name": "d", "ack_policy": "explicit" } });
    assert_error(&s.call("CONSUMER.CREATE.%.d", second).json(), 10099, "");
    s.store("%.a", "job");
    s.pull("c", json!(1));
    let job = s.expect("%.a", "job");
    assert_eq!(s.api("STREAM.INFO.%", Value::Null)["state"]["messages"], 1);
    s.acknowledge(&job, "+ACK");
    s.wait_for_state(json!({ "messages": 0 }));
}

fn an_interest_stream_holds_what_some_consumer_needs(s: &mut Session<'_>) {
    s.create_stream(json!({ "retention": "interest" }));
    s.create_pull_consumer("c", json!({ "filter_subjects": ["%.a", "%.b"] }));
    s.create_pull_consumer("d", json!({ "filter_subject": "%.b" }));
    ["%.a", "%.b", "%.c"].iter().for_each(|subject| _ = s.store(subject, "m"));
    s.pull("c", json!(2));
    for subject in ["%.a", "%.b"] {
        let message = s.expect(subject, "m");
        s.acknowledge(&message, "+ACK");
    }
    s.wait_for_state(json!({ "messages": 1, "first_seq": 2 }));
    assert_eq!(s.api("CONSUMER.NAMES.%", Value::Null)["consumers"], json!(["c", "d"]));
    s.api("CONSUMER.DELETE.%.d", Value::Null);
    s.wait_for_state(json!({ "messages": 0 }));
}

fn a_paused_consumer_delivers_when_it_is_resumed(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_pull_consumer("c", json!({}));
    s.api("CONSUMER.PAUSE.%.c", json!({ "pause_until": "2200-01-01T00:00:00Z" }));
    s.wait_for_consumer("c", json!({ "paused": true }));
    s.store("%.a", "m");
    s.pull("c", json!(1));
    s.wait_for_consumer("c", json!({ "num_waiting": 1, "num_pending": 1 }));
    assert_eq!(s.api("CONSUMER.PAUSE.%.c", Value::Null)["paused"], false);
    s.expect("%.a", "m");
}
