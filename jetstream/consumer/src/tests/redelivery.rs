//! Messages that are not acknowledged in time.

use super::*;
use crate::advisory::DeliveryInfo;

const WAIT: i64 = 100_000_000;

fn waiting(change: impl FnOnce(&mut ConsumerConfig)) -> Fixture {
    Fixture::new(push(|config| {
        config.ack_wait = WAIT;
        change(config);
    }))
}

#[test]
fn unacknowledged_messages_are_delivered_again_in_stream_order() {
    let mut fixture = waiting(|_| {});
    fixture.publish_many(3);
    fixture.ack(2);
    fixture.take_got();
    fixture.advance_millis(99);
    assert!(fixture.take_got().is_empty());
    fixture.advance_millis(2);
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 4, 2, 0), (3, 5, 2, 0)]);
    fixture.advance_millis(102);
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 6, 3, 0), (3, 7, 3, 0)]);
    assert_eq!(fixture.info().num_redelivered, 2);
}

#[test]
fn ack_of_a_redelivery_moves_the_ack_floor_to_the_first_delivery() {
    let mut fixture = waiting(|_| {});
    fixture.publish_many(2);
    fixture.advance_millis(102);
    let again = fixture.last_of(1);
    assert_eq!(again.numbers().1, 3);
    fixture.respond(&again, "");
    assert_eq!(fixture.positions().1, (1, 1));
    fixture.ack(2);
    assert_eq!(fixture.positions(), ((4, 2), (4, 2)));
    assert_eq!(fixture.info().num_redelivered, 0);
}

#[test]
fn backoff_gives_each_redelivery_its_own_wait() {
    let mut fixture = waiting(|config| {
        config.backoff = vec![WAIT, 2 * WAIT, 5 * WAIT].into();
        config.max_deliver = 5;
    });
    fixture.publish_many(1);
    fixture.take_got();
    let mut delivered = fixture.now;
    for millis in [100, 200, 500, 500] {
        while fixture.take_got().is_empty() {
            fixture.advance_millis(1);
        }
        let waited = fixture.now.steady.saturating_since(delivered.steady);
        let late = waited.checked_sub(Duration::from_millis(millis));
        assert!(late.is_some_and(|late| late <= Duration::from_millis(2)), "{waited:?}");
        delivered = fixture.now;
    }
}

/// Answers each delivery with `nak`, and expects the redeliveries after `delays` in seconds.
fn assert_nak_delays(backoff: &[i64], nak_backoff: Option<&str>, nak: &str, delays: [u32; 4]) {
    // A stored state rounds times up to whole seconds.
    for (restarts, tolerance_millis) in [(false, 2), (true, 1_002)] {
        let mut fixture = Fixture::new(pull(|config| {
            config.backoff = backoff.iter().map(|seconds| seconds * 10 * WAIT).collect();
            if let Some(list) = nak_backoff {
                config.metadata.insert("nak_backoff", list);
            }
        }));
        fixture.publish_many(1);
        fixture.pull("r", "1");
        for seconds in delays {
            let got = fixture.take_got().pop().expect("a delivery");
            fixture.respond(&got, nak);
            if restarts {
                fixture = fixture.restarted();
            }
            fixture.pull("r", "1");
            fixture.advance_millis((seconds * 1_000 - 1).into());
            assert!(fixture.got.is_empty(), "{nak}: sooner than {seconds} s");
            fixture.advance_millis(tolerance_millis);
            assert_eq!(fixture.got.len(), 1, "{nak}: later than {seconds} s");
        }
    }
}

#[test]
fn a_nak_delay_is_adjusted_by_the_difference_between_the_current_and_first_backoff() {
    assert_nak_delays(&[1, 3, 6, 12], None, "-NAK 1s", [1, 3, 6, 12]);
    assert_nak_delays(&[2, 4, 7], None, "-NAK 3s", [3, 5, 8, 8]);
    assert_nak_delays(&[7, 4, 2], None, "-NAK 6s", [6, 3, 1, 1]);
}

#[test]
fn nak_backoff_applies_only_to_a_nak_without_a_valid_delay() {
    let list = Some("1s, 10s,1m");
    for backoff in [&[][..], &[2, 4, 7], &[7, 4, 2]] {
        assert_nak_delays(backoff, list, "-NAK", [1, 10, 60, 60]);
        assert_nak_delays(backoff, list, "-NAK soon", [1, 10, 60, 60]);
    }
    assert_nak_delays(&[], list, "-NAK 2s", [2; 4]);
}

#[test]
fn nak_backoff_does_not_delay_the_advisory_of_the_last_delivery() {
    let mut fixture = waiting(|config| {
        config.max_deliver = 2;
        config.metadata.insert("nak_backoff", "1s");
    });
    fixture.publish_many(1);
    let first = fixture.take_got().pop().expect("a delivery");
    fixture.respond(&first, "-NAK");
    fixture.advance_millis(1_002);
    let last = fixture.take_got().pop().expect("a redelivery");
    fixture.take_events();
    fixture.respond(&last, "-NAK");
    assert!(fixture.take_events().contains(&Event::MaxDeliver { stream_seq: 1, deliveries: 2 }));
}

#[test]
fn an_invalid_stored_nak_backoff_counts_as_not_set() {
    for (list, expected) in [("1ns,2ns", Some(1)), ("1ns,x", None), ("", None)] {
        let config = pull(|config| config.metadata.insert("nak_backoff", list));
        assert_eq!(config.nak_backoff(1), expected, "{list}");
    }
}

#[test]
fn message_is_no_longer_delivered_after_max_deliver() {
    let mut fixture = waiting(|config| config.max_deliver = 3);
    fixture.publish_many(1);
    fixture.take_events();
    fixture.advance_millis(1_000);
    assert_eq!(fixture.take_got().len(), 3);
    assert_eq!(fixture.take_events(), [Event::MaxDeliver { stream_seq: 1, deliveries: 3 }]);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_redelivered), (0, 1));
    // The floor moves past the exhausted message with the next acknowledgement.
    fixture.publish_many(1);
    fixture.ack(2);
    assert_eq!(fixture.positions().1, (4, 2));
}

#[test]
fn message_is_exhausted_after_ack_wait_with_max_deliver_one() {
    let mut fixture = waiting(|config| config.max_deliver = 1);
    fixture.publish_many(2);
    fixture.take_events();
    fixture.advance_millis(102);
    assert_eq!(fixture.take_got().len(), 2);
    let given_up = |stream_seq| Event::MaxDeliver { stream_seq, deliveries: 1 };
    assert_eq!(fixture.take_events(), [given_up(1), given_up(2)]);
    let info = fixture.info();
    // `num_redelivered` is 0, because it would count only messages that were given up.
    assert_eq!((info.num_ack_pending, info.num_redelivered), (0, 0));
    fixture.publish_many(1);
    assert_eq!(fixture.take_got()[0].numbers(), (3, 3, 1, 0));
    assert_eq!(fixture.info().num_pending, 0);
}

#[test]
fn a_pull_consumer_drops_a_message_at_max_deliver_only_when_the_next_request_arrives() {
    let mut fixture = Fixture::new(pull(|config| {
        config.ack_wait = WAIT;
        config.max_deliver = 2;
    }));
    fixture.publish_many(1);
    fixture.pull("r", "1");
    fixture.advance_millis(150);
    fixture.pull("r", "1");
    fixture.take_events();
    fixture.advance_millis(150);
    assert_eq!(fixture.info().num_ack_pending, 1);
    assert!(fixture.take_events().is_empty());
    fixture.pull("r", "1");
    assert_eq!(fixture.take_got().len(), 2);
    assert_eq!(fixture.info().num_ack_pending, 0);
    assert_eq!(fixture.take_events(), [Event::MaxDeliver { stream_seq: 1, deliveries: 2 }]);
}

#[test]
fn exhausted_messages_free_their_max_ack_pending_slots() {
    let mut fixture = waiting(|config| {
        config.max_deliver = 1;
        config.max_ack_pending = 2;
    });
    fixture.publish_many(6);
    fixture.advance_millis(1_000);
    assert_eq!(fixture.take_sequences(), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn raising_max_deliver_does_not_redeliver_exhausted_messages() {
    let mut fixture = waiting(|config| config.max_deliver = 1);
    fixture.publish_many(1);
    fixture.advance_millis(150);
    let mut config = fixture.consumer.config().clone();
    config.max_deliver = 5;
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.advance_millis(1_000);
    assert_eq!(fixture.take_got().len(), 1);
    // The new limit applies to new messages.
    fixture.publish_many(1);
    fixture.advance_millis(2_000);
    assert_eq!(fixture.take_sequences(), [2; 5]);
}

#[test]
fn lowering_max_deliver_below_a_delivery_count_causes_one_advisory_with_the_full_count() {
    for (max_deliver, is_refused) in (1..=4).flat_map(|max| [(max, false), (max, true)]) {
        let mut fixture = waiting(|_| {});
        fixture.publish_many(1);
        fixture.advance_millis(350);
        let got = fixture.take_got();
        assert_eq!(got.len(), 4);

        let mut config = fixture.consumer.config().clone();
        config.max_deliver = max_deliver;
        fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
        if is_refused {
            fixture.respond(&got[3], "-NAK");
        }
        fixture.advance_millis(1_000);

        let mut events = fixture.take_events();
        events.retain(|event| matches!(event, Event::MaxDeliver { .. }));
        let expected = [Event::MaxDeliver { stream_seq: 1, deliveries: 4 }];
        assert_eq!(events, expected, "max_deliver {max_deliver}, NAK {is_refused}");
        assert!(fixture.take_got().is_empty());
        assert_eq!(fixture.info().num_ack_pending, 0);
    }
}

#[test]
fn failed_delivery_does_not_count_towards_max_deliver() {
    let mut fixture = waiting(|config| config.max_deliver = 2);
    fixture.publish_many(1);
    for _ in 0..3 {
        fixture.turn(|consumer, turn| consumer.delivery_failed(turn, 1.into(), b"deliver", 0));
        fixture.advance_millis(102);
    }
    let deliveries: Vec<u64> = fixture.take_got().iter().map(|got| got.numbers().2).collect();
    assert_eq!(deliveries, [1, 1, 1, 1]);
    fixture.advance_millis(1_000);
    let deliveries: Vec<u64> = fixture.take_got().iter().map(|got| got.numbers().2).collect();
    assert_eq!(deliveries, [2]);
}

#[test]
fn deleted_message_is_terminated_and_never_delivered_again() {
    let mut fixture = waiting(|_| {});
    fixture.publish_many(3);
    fixture.take_events();
    fixture.take_got();
    fixture.remove(2);
    let delivery = DeliveryInfo { consumer_seq: 2, stream_seq: 2, deliveries: 1 };
    let reason = "Unacknowledged message was deleted".to_owned();
    assert_eq!(fixture.take_events(), [Event::Terminated { delivery, reason }]);
    assert_eq!(fixture.info().num_ack_pending, 2);
    fixture.advance_millis(102);
    assert_eq!(fixture.take_sequences(), [1, 3]);
}

#[test]
fn deleted_message_does_not_acknowledge_others_of_an_ack_all_consumer() {
    let mut fixture = waiting(|config| config.ack_policy = AckPolicy::All);
    fixture.publish_many(3);
    fixture.take_got();
    fixture.remove(2);
    assert_eq!(fixture.info().num_ack_pending, 2);
    assert_eq!(fixture.info().ack_floor.last_active, Some(fixture.now.wall));
    fixture.advance_millis(102);
    assert_eq!(fixture.take_sequences(), [1, 3]);
    fixture.ack_again(3);
    assert_eq!(fixture.positions().1.1, 3);
}

#[test]
fn deleted_message_is_taken_off_the_redelivery_queue() {
    let mut fixture = Fixture::new(pull(|config| config.ack_wait = WAIT));
    fixture.publish_many(3);
    fixture.pull("r", "3");
    fixture.take_got();
    fixture.advance_millis(150);
    fixture.remove(1);
    fixture.pull("r", "3");
    assert_eq!(fixture.take_sequences(), [2, 3]);
}

#[test]
fn deleting_an_exhausted_message_clears_its_redelivery_count() {
    let mut fixture = waiting(|config| config.max_deliver = 2);
    fixture.publish_many(1);
    fixture.advance_millis(500);
    assert_eq!(fixture.info().num_redelivered, 1);
    fixture.remove(1);
    assert_eq!(fixture.info().num_redelivered, 0);
    assert!(fixture.consumer.store().state().expect("open").redelivered.is_empty());
}

#[test]
fn late_ack_of_an_exhausted_message_clears_its_redelivery_count() {
    let mut fixture = waiting(|config| config.max_deliver = 2);
    fixture.publish_many(1);
    fixture.advance_millis(500);
    fixture.ack(1);
    assert_eq!(fixture.info().num_redelivered, 0);
}

#[test]
fn pull_consumer_redelivers_only_when_a_request_arrives() {
    let mut fixture = Fixture::new(pull(|config| config.ack_wait = WAIT));
    fixture.publish_many(2);
    fixture.pull("r", "2");
    fixture.take_got();
    fixture.advance_millis(5_000);
    assert!(fixture.take_got().is_empty());
    fixture.pull("r", "5");
    assert_eq!(fixture.take_sequences(), [1, 2]);
}

#[test]
fn redelivery_too_large_for_a_request_stays_first_in_the_queue() {
    let mut fixture = Fixture::new(pull(|config| config.ack_wait = WAIT));
    for payload in ["large payload, too large for a small request", "a", "b"] {
        fixture.publish("foo", payload);
    }
    fixture.pull("r", "3");
    fixture.take_got();
    fixture.advance_millis(150);
    fixture.pull("small", r#"{"batch":1,"max_bytes":50,"expires":1000000000}"#);
    assert!(fixture.take_got().is_empty());
    fixture.pull("r", "3");
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(1, 4, 2, 0), (2, 5, 2, 0), (3, 6, 2, 0)]);
}

#[test]
fn shortened_ack_wait_takes_effect_soon() {
    let mut fixture = waiting(|config| config.ack_wait = 60_000_000_000);
    fixture.publish_many(1);
    fixture.take_got();
    let mut config = fixture.consumer.config().clone();
    config.ack_wait = 50_000_000;
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.advance_millis(101);
    assert_eq!(fixture.take_sequences(), [1]);
}

#[test]
fn redelivered_message_is_not_counted_as_pending_again() {
    let mut fixture = waiting(|_| {});
    fixture.publish_many(1);
    fixture.advance_millis(250);
    fixture.publish("foo", "");
    assert_eq!(fixture.info().num_pending, 1);
}

#[test]
fn purge_of_the_stream_clears_all_pending_messages() {
    let mut fixture = waiting(|_| {});
    fixture.publish_many(3);
    fixture.take_got();
    fixture.store.purge().expect("purged");
    fixture.pass_on(None);
    fixture.turn(|consumer, turn| super::purged(consumer, turn, None));
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (0, 0));
    fixture.advance_millis(1_000);
    assert!(fixture.take_got().is_empty());
    assert_eq!(fixture.positions(), ((3, 3), (3, 3)));
    fixture.publish_many(1);
    assert_eq!(fixture.take_sequences(), [4]);
}

#[test]
fn backoff_list_as_long_as_max_deliver_applies_to_every_redelivery() {
    let mut fixture = waiting(|config| {
        config.backoff = vec![WAIT, 2 * WAIT, 3 * WAIT].into();
        config.max_deliver = 3;
    });
    fixture.publish_many(1);
    fixture.take_got();
    fixture.advance_millis(105);
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.advance_millis(190);
    assert!(fixture.take_got().is_empty());
    fixture.advance_millis(10);
    assert_eq!(fixture.take_sequences(), [1]);
    fixture.take_events();
    fixture.advance_millis(10_000);
    assert!(fixture.take_got().is_empty());
    assert_eq!(fixture.take_events(), [Event::MaxDeliver { stream_seq: 1, deliveries: 3 }]);
}

#[test]
fn long_backoff_of_one_message_does_not_delay_the_redelivery_of_another() {
    let mut fixture = waiting(|config| {
        config.backoff = vec![WAIT, 40 * WAIT].into();
        config.max_deliver = 3;
    });
    fixture.publish_many(1);
    fixture.advance_millis(110);
    assert_eq!(fixture.take_sequences(), [1, 1]);
    // The first message has moved on to a backoff of seconds. A new message still starts with the
    // shortest backoff.
    fixture.publish_many(1);
    fixture.take_got();
    fixture.advance_millis(105);
    assert_eq!(fixture.take_sequences(), [2]);
}

#[test]
fn ack_floor_moves_past_exhausted_messages_while_other_messages_are_pending() {
    let mut fixture = Fixture::new(pull(|config| {
        config.ack_wait = WAIT;
        config.max_deliver = 2;
    }));
    fixture.publish_many(3);
    for _ in 0..2 {
        fixture.pull("r", "3");
        fixture.advance_millis(150);
    }
    fixture.publish_many(1);
    fixture.take_got();
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [4]);
    let progress = &fixture.consumer.progress;
    assert_eq!((progress.pending().len(), progress.redelivered().len()), (1, 3));
    assert_eq!(progress.floor().stream.get(), 3);
}

#[test]
fn exhausted_messages_are_forgotten_after_a_purge_or_compaction() {
    let given_up = || {
        let mut fixture = waiting(|config| config.max_deliver = 2);
        fixture.publish_many(5);
        fixture.advance_millis(1_000);
        let state = fixture.consumer.store().state().expect("open");
        assert_eq!((state.redelivered.len(), state.pending.len()), (5, 0));
        fixture
    };
    let is_forgotten = |fixture: &mut Fixture| {
        assert_eq!(fixture.info().num_redelivered, 0);
        assert!(fixture.consumer.store().state().expect("open").redelivered.is_empty());
    };
    let mut fixture = given_up();
    fixture.store.compact(6.into()).expect("compacted");
    fixture.pass_on(None);
    fixture.turn(|consumer, turn| consumer.removed_many(turn, BulkCause::Other));
    fixture.turn(Consumer::removals_reported);
    is_forgotten(&mut fixture);
    let mut fixture = given_up();
    fixture.store.purge().expect("purged");
    fixture.pass_on(None);
    fixture.turn(|consumer, turn| super::purged(consumer, turn, None));
    is_forgotten(&mut fixture);
}

#[test]
fn expired_messages_count_as_acknowledged() {
    let store = memory(stream(|config| config.max_age = 2_000_000_000));
    let mut fixture = Fixture::on(store, pull(|config| config.ack_wait = 1_000_000_000));
    fixture.publish_many(100);
    fixture.pull("r", "100");
    fixture.advance_millis(3_000);
    let now = fixture.now;
    fixture.store.tick(now).expect("expired");
    fixture.pass_on(None);
    assert_eq!(fixture.store.fast_state().messages, 0);
    assert_eq!(fixture.positions(), ((100, 100), (100, 100)));
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending, info.num_redelivered), (0, 0, 0));
}

#[test]
fn ack_all_consumer_redelivers_in_order_in_every_round() {
    let mut fixture = waiting(|config| config.ack_policy = AckPolicy::All);
    fixture.publish_many(100);
    fixture.advance_millis(450);
    let rounds: Vec<u64> = (0..5).flat_map(|_| 1..=100).collect();
    assert_eq!(fixture.take_sequences(), rounds);
}

#[test]
fn message_is_redelivered_after_each_of_ten_naks() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(1);
    for n in 1..=10 {
        fixture.pull("r", "1");
        let got = fixture.take_got().remove(0);
        assert_eq!(got.numbers(), (1, n, n, 0));
        fixture.respond(&got, "-NAK");
    }
}

#[test]
fn messages_past_max_deliver_count_in_num_redelivered_unless_max_deliver_is_1() {
    let mut fixture = Fixture::new(pull(|config| {
        config.ack_wait = WAIT;
        config.max_deliver = 1;
    }));
    fixture.publish_many(1);
    fixture.pull("r", "1");
    let counts = |fixture: &mut Fixture| {
        let info = fixture.info();
        (info.num_ack_pending, info.num_redelivered)
    };
    assert_eq!(counts(&mut fixture), (1, 0));
    fixture.advance_millis(150);
    assert_eq!(counts(&mut fixture), (0, 0));
    for max_deliver in [2, -1] {
        let mut config = fixture.consumer.config().clone();
        config.max_deliver = max_deliver;
        fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
        assert_eq!(counts(&mut fixture), (0, 1));
    }
}

#[test]
fn the_redelivery_timer_does_not_fire_repeatedly_during_a_long_backoff() {
    let mut fixture = waiting(|config| {
        config.backoff = vec![WAIT / 2, 5 * WAIT, 20 * WAIT].into();
        config.max_deliver = 1_000;
    });
    fixture.publish_many(1);
    fixture.advance_millis(560);
    assert_eq!(fixture.take_sequences(), [1, 1, 1]);
    let mut looks = 0;
    let end = fixture.now.steady.saturating_add(Duration::from_millis(1_900));
    while let Some(deadline) = fixture.consumer.next_deadline(fixture.now).filter(|at| *at <= end) {
        fixture.now = fixture.now.advanced_to(deadline);
        fixture.turn(super::tick);
        looks += 1;
    }
    assert!(looks <= 1, "{looks}");
}

#[test]
fn message_stored_after_a_purge_is_still_redelivered() {
    let mut fixture = waiting(|_| {});
    fixture.publish("foo.a", "purged");
    fixture.deliver();
    fixture.store.purge().expect("purged");
    fixture.pass_on(None);
    fixture.turn(|consumer, turn| super::purged(consumer, turn, None));
    fixture.publish("foo.b", "kept");
    fixture.deliver();
    fixture.advance_millis(150);
    assert_eq!(fixture.take_sequences(), [1, 2, 2]);
}

#[test]
fn nak_with_max_deliver_one_causes_no_redelivery() {
    let mut fixture = Fixture::new(pull(|config| config.max_deliver = 1));
    fixture.publish_many(2);
    fixture.pull("r", "2");
    let got = fixture.last_of(2);
    fixture.respond(&got, "-NAK");
    fixture.take_got();
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [] as [u64; 0]);
    assert_eq!(fixture.info().num_redelivered, 0);
}
