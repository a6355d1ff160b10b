//! Which messages are delivered, in which order and in which form.

use super::*;
use jetstream_api::config::{DeliverPolicy, ReplayPolicy};

#[test]
fn message_keeps_its_subject_header_and_payload() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish_with("orders.1", b"NATS/1.0\r\nA: b\r\n\r\n", "hello");
    fixture.deliver();
    let nanos = START.wall.nanos();
    assert_eq!(
        fixture.take_got(),
        [Got {
            to: "deliver".to_owned(),
            subject: "orders.1".to_owned(),
            reply: format!("$JS.ACK.S.C.1.1.1.{nanos}.0"),
            header: "NATS/1.0\r\nA: b\r\n\r\n".to_owned(),
            payload: "hello".to_owned(),
        }]
    );
}

#[test]
fn a_delivery_references_the_stored_payload_without_copying_it() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish("foo", "payload");
    let mut turn = Turn {
        store: StoreRef::Free(&mut *fixture.store),
        interest: &fixture.deaf,
        visible: StreamSequence::MAX,
        now: fixture.now,
    };
    fixture.consumer.deliver(&mut turn, Budget::default());
    let stored = fixture.store.load(1.into()).expect("readable").expect("the message");
    while let Some(effect) = fixture.consumer.poll_effect() {
        if let ConsumerEffect::Deliver(delivery) = effect {
            assert_eq!(delivery.payload_bytes().as_ptr(), stored.payload().as_ptr());
            assert_eq!(delivery.header_bytes().len(), 0);
            return;
        }
    }
    panic!("nothing was delivered");
}

#[test]
fn a_v2_ack_subject_contains_the_domain_and_v1_acks_are_still_accepted() {
    let config = checked(push(|_| {}), &stream(|_| {}));
    let context = ConsumerContext {
        domain: Some("HUB".to_owned()),
        ack_format: AckFormat::V2,
        ..(*context()).clone()
    };
    let new = NewConsumer { context: Arc::new(context), ..new_consumer(config) };
    let mut fixture = Fixture::with(memory(stream(|_| {})), new);
    fixture.publish_many(1);
    let got = fixture.take_got().remove(0);
    assert!(got.reply.starts_with("$JS.ACK.HUB."), "{}", got.reply);
    assert_eq!(got.numbers(), (1, 1, 1, 0));
    // Both versions are accepted.
    fixture.answer_with_reply("$JS.ACK.S.C.1.1.1.0.0", "inbox", "");
    assert_eq!(fixture.info().num_ack_pending, 0);
    assert_eq!(fixture.take_statuses(), [("inbox".to_owned(), String::new())]);
}

#[test]
fn names_with_percent_signs_are_literal_in_ack_subjects() {
    for (ack_format, start) in [(AckFormat::V1, "$JS.ACK."), (AckFormat::V2, "$JS.ACK._.")] {
        let mut store = memory(stream(|config| config.name = "TEST%".to_owned()));
        let config = checked(push(|_| {}), store.config());
        let context = ConsumerContext { ack_format, ..(*context()).clone() };
        let name = "dur%d".to_owned();
        let new = NewConsumer { name, context: Arc::new(context), ..new_consumer(config) };
        let deaf = Deaf::default();
        let mut turn = Turn {
            store: StoreRef::Free(&mut *store),
            interest: &deaf,
            visible: StreamSequence::MAX,
            now: START,
        };
        let mut consumer = Consumer::new(&mut turn, new).expect("a consumer");
        let message = NewMessage { subject: b"foo", payload: b"x", ..NewMessage::default() };
        turn.store.with(|store| store.store_message(message, START)).expect("stored");
        consumer.stored(1.into(), b"foo");
        consumer.deliver(&mut turn, Budget::default());
        let reply = std::iter::from_fn(|| consumer.poll_effect()).find_map(|effect| match effect {
            ConsumerEffect::Deliver(delivery) => Some(text(&delivery.reply)),
            _ => None,
        });
        let reply = reply.expect("a delivery");
        assert!(reply.starts_with(start), "{reply}");
        assert!(reply.contains(".TEST%.dur%d.1.1.1."), "{reply}");
        consumer.ack(&mut turn, reply.as_bytes(), b"", b"");
        assert_eq!(consumer.info(&mut turn).num_ack_pending, 0);
    }
}

#[test]
fn num_pending_decreases_with_each_first_delivery() {
    let mut fixture = Fixture::new(pull(|_| {}));
    for n in 0..4 {
        fixture.publish("foo", &n.to_string());
    }
    assert_eq!(fixture.info().num_pending, 4);
    fixture.pull("r", "3");
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 1, 1, 3), (2, 2, 1, 2), (3, 3, 1, 1)]);
    assert_eq!(fixture.info().num_pending, 1);
}

#[test]
fn filters_select_messages_in_stream_order() {
    let mut fixture = Fixture::new(push(|config| {
        config.filter_subjects = vec!["a.*".to_owned(), "c".to_owned()].into();
    }));
    for subject in ["a.1", "b.1", "c", "a.2", "d", "c"] {
        fixture.publish(subject, "");
    }
    assert_eq!(fixture.info().num_pending, 4);
    fixture.deliver();
    let got = fixture.take_got();
    assert_eq!(got.iter().map(Got::sequence).collect::<Vec<_>>(), [1, 3, 4, 6]);
    assert_eq!(fixture.info().num_pending, 0);
    assert_eq!(fixture.positions(), ((4, 6), (0, 0)));
    fixture.respond(&got[0], "");
    fixture.respond(&got[1], "");
    assert_eq!(fixture.positions().1, (2, 3));
    fixture.respond(&got[2], "");
    fixture.respond(&got[3], "");
    assert_eq!(fixture.positions().1, (4, 6));
}

#[test]
fn consumer_without_matching_messages_stays_idle() {
    let mut fixture = Fixture::new(push(|config| config.filter_subject = "x".to_owned()));
    fixture.deliver();
    fixture.publish("foo", "");
    assert!(!fixture.consumer.is_ready());
    assert_eq!(fixture.info().num_pending, 0);
    fixture.publish("x", "");
    assert!(fixture.consumer.is_ready());
}

#[test]
fn headers_only_omits_the_payload_and_reports_its_size() {
    let mut fixture = Fixture::new(push(|config| config.headers_only = true));
    fixture.publish("foo", "12345");
    fixture.publish_with("foo", b"NATS/1.0\r\nA: b\r\n\r\n", "");
    fixture.deliver();
    let got = fixture.take_got();
    assert_eq!(
        (got[0].header.as_str(), got[0].payload.as_str()),
        ("NATS/1.0\r\nNats-Msg-Size: 5\r\n\r\n", "")
    );
    assert_eq!(got[1].header, "NATS/1.0\r\nA: b\r\nNats-Msg-Size: 0\r\n\r\n");
}

#[test]
fn headers_only_can_be_turned_off_by_an_update() {
    let mut fixture = Fixture::new(push(|config| config.headers_only = true));
    fixture.publish_many(1);
    let mut config = fixture.consumer.config().clone();
    config.headers_only = false;
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.publish_many(1);
    let payloads: Vec<String> = fixture.take_got().into_iter().map(|got| got.payload).collect();
    assert_eq!(payloads, ["", "m0"]);
}

#[test]
fn ack_floor_equals_delivered_with_ack_policy_none() {
    let mut fixture = Fixture::new(push(|config| config.ack_policy = AckPolicy::None));
    fixture.publish_many(3);
    assert_eq!(fixture.positions(), ((3, 3), (3, 3)));
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_redelivered), (0, 0));
}

#[test]
fn delivery_pauses_at_max_ack_pending() {
    let mut fixture = Fixture::new(push(|config| config.max_ack_pending = 2));
    fixture.publish_many(4);
    assert_eq!(fixture.take_sequences(), [1, 2]);
    assert!(!fixture.consumer.is_ready());
    fixture.ack_again(1);
    assert_eq!(fixture.take_sequences(), [3]);
}

#[test]
fn redeliveries_continue_at_max_ack_pending() {
    let mut fixture = Fixture::new(push(|config| config.max_ack_pending = 2));
    fixture.publish_many(3);
    let first = fixture.last_of(1);
    fixture.take_got();
    fixture.respond(&first, "-NAK");
    assert_eq!(fixture.take_sequences(), [1]);
}

#[test]
fn negative_max_ack_pending_is_unlimited() {
    let mut fixture = Fixture::new(push(|config| config.max_ack_pending = -1));
    fixture.publish_many(3_000);
    assert_eq!(fixture.info().num_ack_pending, 3_000);
}

#[test]
fn one_deliver_call_stops_at_its_message_or_byte_budget() {
    let mut fixture = Fixture::new(push(|_| {}));
    for _ in 0..5 {
        fixture.publish("foo", "x");
    }
    let budget = Budget { messages: 2, bytes: 1 << 20 };
    let delivered = fixture.turn(|consumer, turn| consumer.deliver(turn, budget));
    assert_eq!(delivered.messages, 2);
    assert!(fixture.consumer.is_ready());
    let budget = Budget { messages: 100, bytes: 1 };
    let delivered = fixture.turn(|consumer, turn| consumer.deliver(turn, budget));
    assert_eq!(delivered.messages, 1);
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1, 2, 3, 4, 5]);
}

#[test]
fn rate_limit_spreads_messages_over_time() {
    let store = memory(stream(|config| config.max_msg_size = 1_000));
    // 1,000 bytes a second.
    let mut fixture = Fixture::on(store, push(|config| config.rate_limit_bps = 8_000));
    for _ in 0..30 {
        fixture.publish("foo", &"x".repeat(450));
    }
    fixture.deliver();
    let first = fixture.take_got();
    let size = |got: &Got| got.subject.len() + got.reply.len() + got.payload.len();
    let burst: usize = first.iter().map(size).sum();
    assert!(burst <= 1_000 && first.len() == 2, "{burst} bytes at once");
    fixture.advance_millis(10_000);
    let bytes: usize = fixture.take_got().iter().map(size).sum();
    assert!((9_000..=11_000).contains(&bytes), "{bytes} bytes in 10 seconds");
}

#[test]
fn an_update_that_removes_rate_limit_bps_ends_the_throttling() {
    let store = memory(stream(|config| config.max_msg_size = 100));
    let mut fixture = Fixture::on(store, push(|config| config.rate_limit_bps = 8));
    fixture.publish_many(10);
    assert!(fixture.take_got().len() < 3);
    let mut config = fixture.consumer.config().clone();
    config.rate_limit_bps = 0;
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.publish_many(1);
    assert!(fixture.take_got().len() >= 9);
}

#[test]
fn original_replay_paces_messages_until_the_consumer_has_caught_up() {
    for ack_policy in [AckPolicy::Explicit, AckPolicy::None] {
        replays_at_its_pace(ack_policy);
    }
}

fn replays_at_its_pace(ack_policy: AckPolicy) {
    let mut store = memory(stream(|_| {}));
    for (at, subject) in [(0, "a"), (500, "b"), (500, "c"), (2_000, "d")] {
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        let stored = START.wall.saturating_sub(Duration::from_secs(60));
        let stored = stored.saturating_add(Duration::from_millis(at));
        store.store_message(message, Now::from_wall(stored)).expect("stored");
        while store.poll_effect().is_some() {}
    }
    let config = push(|config| {
        config.replay_policy = ReplayPolicy::Original;
        config.ack_policy = ack_policy;
    });
    let mut fixture = Fixture::on(store, config);
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.advance_millis(499);
    assert!(fixture.take_sequences().is_empty());
    fixture.advance_millis(1);
    assert_eq!(fixture.take_sequences(), [2, 3]);
    fixture.advance_millis(1_499);
    assert!(fixture.take_sequences().is_empty());
    fixture.advance_millis(1);
    assert_eq!(fixture.take_sequences(), [4]);
    // From now on, new messages are delivered immediately.
    fixture.advance_millis(5_000);
    fixture.publish_many(2);
    assert_eq!(fixture.take_sequences(), [5, 6]);
}

#[test]
fn replay_at_the_original_pace_also_delays_a_pull_consumer() {
    let mut store = memory(stream(|_| {}));
    for at in [0, 100] {
        let message = NewMessage { subject: b"foo", ..NewMessage::default() };
        let stored = START.wall.saturating_sub(Duration::from_secs(1));
        let stored = stored.saturating_add(Duration::from_millis(at));
        store.store_message(message, Now::from_wall(stored)).expect("stored");
        while store.poll_effect().is_some() {}
    }
    let mut fixture =
        Fixture::on(store, pull(|config| config.replay_policy = ReplayPolicy::Original));
    fixture.pull("r", "5");
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.advance_millis(100);
    assert_eq!(fixture.take_sequences(), [2]);
}

#[test]
fn deleted_messages_are_skipped() {
    let mut fixture = Fixture::new(pull(|_| {}));
    for n in 0..5 {
        fixture.publish("foo", &n.to_string());
    }
    fixture.remove(2);
    fixture.remove(3);
    assert_eq!(fixture.info().num_pending, 3);
    fixture.pull("r", "10");
    assert_eq!(fixture.take_sequences(), [1, 4, 5]);
    assert_eq!(fixture.info().num_pending, 0);
}

#[test]
fn messages_displaced_by_a_limit_are_not_pending() {
    let store = memory(stream(|config| config.max_msgs_per_subject = 1));
    let mut fixture = Fixture::on(store, pull(|_| {}));
    for _ in 0..10 {
        fixture.publish("kv", "x");
    }
    assert_eq!(fixture.info().num_pending, 1);
    fixture.pull("r", "10");
    assert_eq!(fixture.take_sequences(), [10]);
}

#[test]
fn last_per_subject_delivers_the_last_of_each_subject_and_then_new_messages() {
    let mut store = memory(stream(|_| {}));
    for subject in ["a.1", "a.2", "a.1", "b", "a.2", "a.3"] {
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        store.store_message(message, START).expect("stored");
        while store.poll_effect().is_some() {}
    }
    let mut fixture = Fixture::on(
        store,
        pull(|config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subject = "a.*".to_owned();
        }),
    );
    let info = fixture.info();
    assert_eq!(info.num_pending, 3);
    fixture.publish("b", "");
    fixture.publish("a.1", "");
    assert_eq!(fixture.info().num_pending, 4);
    fixture.pull("r", "2");
    assert_eq!(fixture.take_sequences(), [3, 5]);
    fixture.remove(6);
    assert_eq!(fixture.info().num_pending, 1);
    fixture.pull("r", "5");
    assert_eq!(fixture.take_sequences(), [8]);
    assert_eq!(fixture.info().num_pending, 0);
}

#[test]
fn multi_filter_consumer_of_many_wildcards_gets_each_message_once() {
    let filters: Vec<String> = (0..50).map(|n| format!("f.{n}.*")).collect();
    let mut fixture = Fixture::new(push(|config| config.filter_subjects = filters.into()));
    for n in 0..100 {
        fixture.publish(&format!("f.{n}.x"), "");
    }
    assert_eq!(fixture.info().num_pending, 50);
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), (1..=50).collect::<Vec<_>>());
}

#[test]
fn idle_consumer_is_small_and_has_no_work() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.deliver();
    assert_eq!(fixture.consumer.next_deadline(fixture.now), None);
    assert!(!fixture.consumer.is_ready());
    assert!(size_of::<Consumer>() <= 1_600, "{} bytes", size_of::<Consumer>());
    fixture.publish_many(100);
    fixture.pull("r", "100");
    for sequence in 1..=100 {
        fixture.ack(sequence);
    }
    assert_eq!(fixture.consumer.outbox.capacity(), 0);
    let Mode::Pull(pull) = &fixture.consumer.mode else { panic!("a pull consumer") };
    assert!(pull.waiting().is_empty());
}

#[test]
fn filters_with_similar_wildcards_do_not_deliver_a_message_twice() {
    for (filters, subject, delivered) in [
        (["s.A", "s.A.>"], "s.A", 10),
        (["s.A", "s.*.A"], "s.A", 10),
        (["s.x.A", "s.x.A.>"], "s.x", 0),
        (["e.foo.*", "e.*.foo"], "e.foo.foo", 10),
    ] {
        let mut fixture = Fixture::new(push(|config| {
            config.filter_subjects = filters.iter().map(|filter| (*filter).to_owned()).collect();
        }));
        for _ in 0..10 {
            fixture.publish(subject, "");
        }
        assert_eq!(fixture.info().num_pending, delivered, "{filters:?}");
        fixture.deliver();
        assert_eq!(fixture.take_got().len() as u64, delivered, "{filters:?}");
        assert_eq!(fixture.info().num_pending, 0);
    }
}

#[test]
fn pull_consumer_may_use_ack_policy_none() {
    let mut fixture = Fixture::new(pull(|config| config.ack_policy = AckPolicy::None));
    fixture.publish_many(3);
    fixture.pull("r", "2");
    assert_eq!(fixture.take_sequences(), [1, 2]);
    assert_eq!(fixture.positions(), ((2, 2), (2, 2)));
    fixture.advance_millis(60_000);
    fixture.pull("r", "2");
    assert_eq!(fixture.take_sequences(), [3]);
}

#[test]
fn last_per_subject_counts_each_subject_once_however_many_messages_it_has() {
    let mut store = memory(stream(|config| config.max_msgs_per_subject = 2));
    for subject in ["p.a", "p.b", "p.c", "c.a", "c.b", "c.c", "p.b", "p.c"] {
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        store.store_message(message, START).expect("stored");
    }
    while store.poll_effect().is_some() {}
    let mut fixture = Fixture::on(
        store,
        pull(|config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subject = "p.*".to_owned();
        }),
    );
    assert_eq!(fixture.info().num_pending, 3);
    fixture.pull("r", "9");
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 1, 1, 2), (7, 2, 1, 1), (8, 3, 1, 0)]);
}

#[test]
fn last_per_subject_moves_the_ack_floor_to_just_before_the_first_unacked_message() {
    let mut store = memory(stream(|_| {}));
    for subject in ["e.1", "e.1", "d.1", "d.1", "d.1", "d.1", "d.1", "e.2", "e.2", "e.2", "o", "o"]
    {
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        store.store_message(message, START).expect("stored");
    }
    while store.poll_effect().is_some() {}
    let mut fixture = Fixture::on(
        store,
        push(|config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subjects = vec!["e.*".to_owned(), "d.>".to_owned()].into();
        }),
    );
    fixture.deliver();
    fixture.ack(2);
    fixture.ack(7);
    assert_eq!(fixture.positions(), ((3, 10), (2, 9)));
    assert_eq!(fixture.take_sequences(), [2, 7, 10]);
}

#[test]
fn redeliveries_precede_the_remaining_initial_messages_of_last_per_subject() {
    let mut store = memory(stream(|_| {}));
    for n in 0..20 {
        let subject = format!("foo.{n}");
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        store.store_message(message, START).expect("stored");
    }
    while store.poll_effect().is_some() {}
    let mut fixture = Fixture::on(
        store,
        pull(|config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subject = ">".to_owned();
            config.max_ack_pending = 10;
            config.ack_wait = 250_000_000;
        }),
    );
    fixture.pull("r", "10");
    assert_eq!(fixture.take_sequences(), (1..=10).collect::<Vec<_>>());
    fixture.advance_millis(500);
    fixture.pull("r", "10");
    let again = fixture.take_got();
    assert_eq!(again.iter().map(Got::sequence).collect::<Vec<_>>(), (1..=10).collect::<Vec<_>>());
    for got in &again {
        fixture.respond(got, "+ACK");
    }
    fixture.pull("r", "20");
    assert_eq!(fixture.take_sequences(), (11..=20).collect::<Vec<_>>());
}

#[test]
fn delivered_and_ack_floor_do_not_advance_over_filtered_out_messages() {
    let mut fixture = Fixture::new(pull(|config| config.filter_subject = "a".to_owned()));
    fixture.publish("a", "");
    fixture.publish("b", "");
    assert_eq!(fixture.positions(), ((0, 0), (0, 0)));
    fixture.pull("r", "2");
    assert_eq!(fixture.positions(), ((1, 1), (0, 0)));
    fixture.ack(1);
    assert_eq!(fixture.positions(), ((1, 1), (1, 1)));
}

#[test]
fn stream_limits_bound_the_pending_count() {
    let store = memory(stream(|config| config.max_msgs = 100));
    let mut fixture = Fixture::on(store, pull(|_| {}));
    for _ in 0..1_000 {
        fixture.publish("foo", "x");
    }
    assert_eq!(fixture.info().num_pending, 100);
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [901]);
}

#[test]
fn rate_limited_message_that_is_purged_before_delivery_leaves_no_timer() {
    let store = memory(stream(|config| config.max_msg_size = 100));
    let mut fixture = Fixture::on(store, push(|config| config.rate_limit_bps = 800));
    for _ in 0..3 {
        fixture.publish("foo", &"x".repeat(90));
    }
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.ack_again(1);
    fixture.store.purge().expect("purged");
    fixture.pass_on(None);
    fixture.turn(|consumer, turn| super::purged(consumer, turn, None));
    fixture.advance_millis(60_000);
    assert_eq!(fixture.consumer.next_deadline(fixture.now), None);
    assert!(fixture.take_got().is_empty());
}

#[test]
fn caught_up_consumer_skips_non_matching_messages_without_a_search() {
    let mut fixture = Fixture::new(push(|config| config.filter_subject = "a".to_owned()));
    fixture.publish("a", "");
    fixture.deliver();
    for _ in 0..100 {
        fixture.publish("b", "");
    }
    fixture.publish("a", "");
    assert_eq!(fixture.consumer.progress.next_stream().get(), 102);
    fixture.publish("a", "");
    assert_eq!(fixture.consumer.progress.next_stream().get(), 102);
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1, 102, 103]);
    // With another filter, the skipped message is delivered.
    fixture.publish("b", "");
    let mut config = fixture.consumer.config().clone();
    config.filter_subject.clear();
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.publish("a", "");
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [104, 105]);
}

#[test]
fn late_notifications_of_stored_messages_cause_no_duplicate_delivery_or_count() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.deliver();
    let message = NewMessage { subject: b"foo", ..NewMessage::default() };
    for _ in 0..3 {
        fixture.store.store_message(message, START).expect("stored");
    }
    while fixture.store.poll_effect().is_some() {}
    fixture.consumer.stored(1.into(), b"foo");
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1, 2, 3]);
    fixture.consumer.stored(2.into(), b"foo");
    fixture.consumer.stored(3.into(), b"foo");
    fixture.publish_many(1);
    assert_eq!(fixture.take_sequences(), [4]);
    assert_eq!(fixture.info().num_pending, 0);
}

#[test]
fn failed_background_search_is_retried_after_a_pause() {
    let long = "x".repeat(300);
    let mut fixture = Fixture::new(push(|config| config.filter_subject = format!("*.{long}")));
    fixture.publish(&format!("a.{long}"), "");
    let read = SlowRead { filter: fixture.consumer.filter.clone(), start: StreamSequence::new(1) };
    fixture.consumer.reading = Reading::Prepared;
    fixture.consumer.end_slow_read(&read, None);

    fixture.advance_millis(500);
    assert!(fixture.take_sequences().is_empty());
    fixture.advance_millis(600);
    assert_eq!(fixture.take_sequences(), [1]);
}
