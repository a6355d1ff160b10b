//! Interest, heartbeats and flow control of push consumers.

use super::*;

const SECOND: i64 = 1_000_000_000;

fn with_flow_control(change: impl FnOnce(&mut ConsumerConfig)) -> Fixture {
    Fixture::new(push(|config| {
        config.flow_control = true;
        config.idle_heartbeat = SECOND;
        config.max_ack_pending = -1;
        change(config);
    }))
}

/// The reply of the flow control request that was sent last.
fn request(fixture: &mut Fixture) -> Option<String> {
    let statuses = std::mem::take(&mut fixture.statuses);
    let request = statuses
        .into_iter()
        .rev()
        .find(|(_, header, _)| header == "NATS/1.0 100 FlowControl Request\r\n\r\n");
    request.map(|(to, _, reply)| {
        assert_eq!(to, "deliver");
        reply
    })
}

#[test]
fn no_message_is_delivered_without_a_subscriber() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.consumer.interest_changed(false, START);
    fixture.publish_many(2);
    assert!(fixture.take_got().is_empty());
    assert!(!fixture.info().push_bound);
    fixture.consumer.interest_changed(true, START);
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1, 2]);
    assert!(fixture.info().push_bound);
}

#[test]
fn failed_delivery_pauses_the_consumer_until_a_subscriber_returns() {
    let mut fixture = Fixture::new(push(|config| config.ack_wait = 100_000_000));
    fixture.publish_many(1);
    fixture.deaf.0.borrow_mut().insert(b"deliver".to_vec());
    fixture.turn(|consumer, turn| consumer.delivery_failed(turn, 1.into(), b"deliver", 0));
    fixture.publish_many(1);
    fixture.advance_millis(1_000);
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.deaf.0.borrow_mut().clear();
    let now = fixture.now;
    fixture.consumer.interest_changed(true, now);
    fixture.deliver();
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 2, 1, 1), (2, 3, 1, 0)]);
}

/// A push consumer with three of four messages pending, which is its limit.
fn with_full_window(subject: &str, group: &str) -> Fixture {
    let mut fixture = Fixture::new(push(|config| {
        config.deliver_subject = subject.to_owned();
        config.deliver_group = group.into();
        config.max_ack_pending = 3;
    }));
    fixture.publish_many(4);
    fixture
}

/// An MQTT connection can NAK only the messages that have reached it. Messages that were still in
/// transit used to count against `max_ack_pending` until their ack wait ended.
#[test]
fn resumed_mqtt_session_first_gets_its_unacked_messages_in_order() {
    for (subject, group, expected) in [
        ("$MQTT.sub.x", "", &[1_u64, 2, 3][..]),
        ("$MQTT.deliver.pubrel.x", "", &[1, 2, 3]),
        ("$MQTT.sub.x", "group", &[1, 2, 3]),
        ("deliver", "", &[2]),
    ] {
        let mut fixture = with_full_window(subject, group);
        let got = fixture.take_got();
        let now = fixture.now;
        fixture.consumer.interest_changed(false, now);
        fixture.respond(&got[1], "-NAK");
        for _ in 0..2 {
            fixture.consumer.interest_changed(true, now);
            fixture.deliver();
        }
        assert_eq!(fixture.take_sequences(), expected, "{subject} {group}");
    }
}

#[test]
fn new_leader_resends_unacked_messages_to_an_mqtt_session_but_not_to_a_queue_group() {
    for (group, expected) in [("", 3), ("group", 0)] {
        let mut fixture = with_full_window("$MQTT.sub.x", group).restarted();
        let now = fixture.now;
        // Like a shard, start the consumer as if its deliver subject had no interest.
        fixture.consumer.set_active(false, now.steady);
        fixture.consumer.interest_changed(true, now);
        fixture.deliver();
        assert_eq!(fixture.take_got().len(), expected, "{group}");
    }
}

#[test]
fn heartbeats_report_the_last_delivery() {
    let mut fixture = Fixture::new(push(|config| config.idle_heartbeat = SECOND));
    fixture.publish_many(2);
    fixture.advance_millis(999);
    assert!(fixture.statuses.is_empty());
    fixture.advance_millis(1);
    let header =
        "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 2\r\nNats-Last-Stream: 2\r\n\r\n";
    assert_eq!(fixture.statuses, [("deliver".to_owned(), header.to_owned(), String::new())]);
    fixture.statuses.clear();
    fixture.advance_millis(500);
    fixture.publish_many(1);
    fixture.advance_millis(999);
    assert!(fixture.statuses.is_empty());
    fixture.advance_millis(3_001);
    assert_eq!(fixture.statuses.len(), 4);
}

#[test]
fn no_heartbeats_are_sent_without_a_subscriber() {
    let mut fixture = Fixture::new(push(|config| config.idle_heartbeat = SECOND));
    fixture.consumer.interest_changed(false, START);
    assert_eq!(fixture.consumer.next_deadline(fixture.now), None);
    fixture.advance_millis(5_000);
    assert!(fixture.statuses.is_empty());
}

#[test]
fn flow_control_is_requested_at_half_the_window_and_delivery_stalls_at_the_full_window() {
    let mut fixture = with_flow_control(|_| {});
    let payload = "x".repeat(256 << 10);
    for _ in 0..4 {
        fixture.publish("foo", &payload);
    }
    fixture.deliver();
    let reply = request(&mut fixture).expect("a request past 1 MiB");
    assert!(reply.starts_with("$JS.FC.S.C.") && reply.len() == "$JS.FC.S.C.".len() + 4);
    for _ in 0..10 {
        fixture.publish("foo", &payload);
    }
    fixture.deliver();
    assert_eq!(fixture.take_got().len(), 8);
    assert_eq!(request(&mut fixture), None);
    // Heartbeats name the subject on which the flow control reply is awaited.
    fixture.advance_millis(1_000);
    let (_, header, _) = fixture.statuses.remove(0);
    assert!(header.ends_with(&format!("Nats-Consumer-Stalled: {reply}\r\n\r\n")), "{header}");
    // Only a reply to the latest request counts.
    fixture.turn(|consumer, turn| consumer.flow_control_reply(turn, b"$JS.FC.S.C.none", b""));
    fixture.deliver();
    assert!(fixture.take_got().is_empty());
    fixture.turn(|consumer, turn| consumer.flow_control_reply(turn, reply.as_bytes(), b""));
    fixture.deliver();
    assert_eq!(fixture.take_got().len(), 6);
    let next = request(&mut fixture).expect("another request");
    assert_ne!(next, reply);
}

#[test]
fn a_v2_flow_control_subject_has_tokens_for_the_domain_and_the_account() {
    let config = checked(
        push(|config| {
            config.flow_control = true;
            config.idle_heartbeat = SECOND;
        }),
        &stream(|_| {}),
    );
    let context = ConsumerContext { ack_format: AckFormat::V2, ..(*context()).clone() };
    let new = NewConsumer { context: Arc::new(context), ..new_consumer(config) };
    let mut fixture = Fixture::with(memory(stream(|_| {})), new);
    fixture.publish("foo", &"x".repeat(2 << 20));
    fixture.deliver();
    let reply = request(&mut fixture).expect("a request");
    assert!(reply.starts_with("$JS.FC._.") && reply.contains(".S.C."), "{reply}");
}

#[test]
fn flow_control_reply_acknowledges_everything_up_to_the_named_message() {
    let mut fixture = with_flow_control(|config| {
        config.ack_policy = AckPolicy::FlowControl;
        config.max_ack_pending = 3;
    });
    fixture.publish_many(6);
    assert_eq!(fixture.take_sequences(), [1, 2, 3]);
    let reply = request(&mut fixture).expect("asked for because of max_ack_pending");
    let header = b"NATS/1.0\r\nNats-Last-Consumer: 2\r\nNats-Last-Stream: 2\r\n\r\n";
    fixture.turn(|consumer, turn| consumer.flow_control_reply(turn, reply.as_bytes(), header));
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [4, 5]);
    assert_eq!(fixture.positions().1, (2, 2));
    assert_eq!(fixture.info().num_ack_pending, 3);
}

#[test]
fn an_idle_consumer_with_ack_policy_flow_control_sends_a_request_to_collect_acks() {
    let mut fixture = with_flow_control(|config| {
        config.ack_policy = AckPolicy::FlowControl;
        config.max_ack_pending = 100;
    });
    fixture.publish_many(2);
    assert_eq!(request(&mut fixture), None);
    fixture.advance_millis(1_000);
    let reply = request(&mut fixture).expect("a request with the heartbeat");
    // Until the reply arrives, the request is not repeated and no message is redelivered.
    fixture.advance_millis(60_000);
    assert_eq!(request(&mut fixture), None);
    assert_eq!(fixture.take_got().len(), 2);
    let header = b"NATS/1.0\r\nNats-Last-Consumer: 2\r\nNats-Last-Stream: 2\r\n\r\n";
    fixture.turn(|consumer, turn| consumer.flow_control_reply(turn, reply.as_bytes(), header));
    assert_eq!(fixture.positions().1, (2, 2));
    fixture.advance_millis(5_000);
    assert_eq!(request(&mut fixture), None);
}

#[test]
fn ordered_consumer_sees_gapless_numbers_and_no_redelivery() {
    let mut fixture = Fixture::new(push(|config| {
        config.durable_name.clear();
        config.ack_policy = AckPolicy::None;
        config.max_deliver = 1;
        config.mem_storage = true;
        config.num_replicas = 1;
        config.flow_control = true;
        config.idle_heartbeat = 5 * SECOND;
        config.ack_wait = 22 * 3600 * SECOND;
    }));
    fixture.publish_many(10);
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, (1..=10).map(|n| (n, n, 1, 10 - n)).collect::<Vec<_>>());
    fixture.advance_millis(60_000);
    assert!(fixture.take_got().is_empty());
}

#[test]
fn messages_outside_the_filter_do_not_postpone_idle_heartbeats() {
    let mut fixture = Fixture::new(push(|config| {
        config.filter_subject = "bar".to_owned();
        config.idle_heartbeat = 100_000_000;
    }));
    for _ in 0..20 {
        fixture.publish("foo", "");
        fixture.deliver();
        fixture.advance_millis(10);
    }
    assert_eq!(fixture.take_statuses().len(), 2);
}
