//! Inactivity, pausing and deletion of consumers.

use super::*;

const SECOND: i64 = 1_000_000_000;

fn asks_to_be_deleted(fixture: &Fixture) -> bool {
    fixture.others.contains(&ConsumerEffect::Delete)
}

fn ephemeral(config: &mut ConsumerConfig) {
    config.durable_name.clear();
}

#[test]
fn ephemeral_reports_a_threshold_of_five_seconds_and_expires_shortly_after_it() {
    let mut fixture = Fixture::new(pull(ephemeral));
    assert_eq!(fixture.consumer.config().inactive_threshold, 5 * SECOND);
    fixture.advance_millis(5_099);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(901);
    assert!(asks_to_be_deleted(&fixture));
    fixture.others.clear();
    fixture.advance_millis(28_000);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(2_000);
    assert!(asks_to_be_deleted(&fixture), "the first request may be lost");
}

#[test]
fn durable_never_expires_without_an_inactive_threshold() {
    let mut fixture = Fixture::new(pull(|_| {}));
    assert_eq!(fixture.consumer.next_deadline(fixture.now), None);
    fixture.advance_millis(1_000_000);
    assert!(!asks_to_be_deleted(&fixture));
    let mut fixture = Fixture::new(pull(|config| config.inactive_threshold = SECOND));
    fixture.advance_millis(2_000);
    assert!(asks_to_be_deleted(&fixture));
}

/// Regression test: a worker lost its consumer in a short pause after a fetch without messages.
#[test]
fn inactivity_counts_from_the_expiry_of_the_last_request() {
    for seconds in 1..=12 {
        let mut fixture = Fixture::new(pull(ephemeral));
        fixture.pull("inbox", &format!(r#"{{"batch":1,"expires":{}}}"#, seconds * SECOND));
        (0..seconds * 10 + 49).for_each(|_| fixture.advance_millis(100));
        assert!(!asks_to_be_deleted(&fixture), "after a wait of {seconds} s");
        assert!(fixture.consumer.idle_time(fixture.now.steady).as_secs() < 5);
        (0..12).for_each(|_| fixture.advance_millis(100));
        assert!(asks_to_be_deleted(&fixture), "after a wait of {seconds} s");
    }
}

#[test]
fn inactivity_counts_from_the_end_of_a_waiting_request_whatever_ends_it() {
    for (seconds, end) in (1..=12).flat_map(|it| [(it, "left"), (it, "served"), (it, "too large")])
    {
        let mut fixture = Fixture::new(pull(|config| {
            ephemeral(config);
            config.ack_policy = AckPolicy::None;
            config.max_ack_pending = 0;
        }));
        let max_bytes = u8::from(end == "too large");
        let request = format!(r#"{{"batch":1,"max_bytes":{max_bytes},"expires":{}}}"#, 60 * SECOND);
        fixture.pull("inbox", &request);
        (0..seconds * 10).for_each(|_| fixture.advance_millis(100));
        if end == "left" {
            fixture.deaf.0.borrow_mut().insert(b"inbox".to_vec());
        } else {
            fixture.publish_many(1);
        }
        (0..49).for_each(|_| fixture.advance_millis(100));
        assert!(!asks_to_be_deleted(&fixture), "{end} after {seconds} s");
        (0..75).for_each(|_| fixture.advance_millis(100));
        assert!(asks_to_be_deleted(&fixture), "{end} after {seconds} s");
    }
}

#[test]
fn push_consumer_is_not_deleted_as_inactive_while_it_has_a_subscriber() {
    let mut fixture = Fixture::new(push(|config| {
        ephemeral(config);
        config.inactive_threshold = 10 * SECOND;
    }));
    fixture.advance_millis(60_000);
    assert!(!asks_to_be_deleted(&fixture));
    let now = fixture.now;
    fixture.consumer.interest_changed(false, now);
    fixture.advance_millis(9_000);
    let now = fixture.now;
    fixture.consumer.interest_changed(true, now);
    fixture.advance_millis(60_000);
    assert!(!asks_to_be_deleted(&fixture));
    let now = fixture.now;
    fixture.consumer.interest_changed(false, now);
    fixture.advance_millis(9_999);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(1);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn ephemeral_push_consumer_that_never_had_a_subscriber_is_deleted() {
    let config = checked(push(ephemeral), &stream(|_| {}));
    let new = NewConsumer { active: false, ..new_consumer(config) };
    let mut fixture = Fixture::with(memory(stream(|_| {})), new);
    fixture.advance_millis(6_000);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn acks_keep_a_push_consumer_without_a_subscriber_from_being_deleted_as_inactive() {
    let mut fixture = Fixture::new(push(|config| config.inactive_threshold = SECOND));
    fixture.publish_many(3);
    fixture.consumer.interest_changed(false, START);
    for sequence in 1..=3 {
        fixture.advance_millis(800);
        fixture.ack(sequence);
    }
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(1_000);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn requests_that_wait_keep_a_pull_consumer_alive() {
    let mut fixture = Fixture::new(pull(|config| config.inactive_threshold = SECOND));
    fixture.pull("r", r#"{"batch":1,"expires":30000000000}"#);
    fixture.advance_millis(29_000);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(4_000);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn pull_requests_whose_inbox_has_no_subscriber_do_not_keep_a_consumer_alive() {
    let mut fixture = Fixture::new(pull(|config| config.inactive_threshold = SECOND));
    fixture.pull("r", r#"{"batch":1,"expires":30000000000}"#);
    fixture.deaf.0.borrow_mut().insert(b"r".to_vec());
    fixture.advance_millis(5_000);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn unacknowledged_message_keeps_a_pull_consumer_alive() {
    let mut fixture = Fixture::new(pull(|config| {
        config.inactive_threshold = SECOND;
        config.ack_wait = 10 * SECOND;
    }));
    fixture.publish_many(1);
    fixture.pull("r", "1");
    // No further request arrives, but the message may still be acknowledged.
    fixture.advance_millis(10_900);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.ack(1);
    fixture.advance_millis(900);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(1_200);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn changed_inactive_threshold_is_measured_from_the_update() {
    let mut fixture = Fixture::new(pull(|config| config.inactive_threshold = SECOND));
    fixture.advance_millis(900);
    let mut config = fixture.consumer.config().clone();
    config.inactive_threshold = 5 * SECOND;
    fixture.turn(|consumer, turn| consumer.update_config(turn, config)).expect("allowed");
    fixture.advance_millis(4_000);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(2_100);
    assert!(asks_to_be_deleted(&fixture));
}

#[test]
fn creation_and_deletion_are_announced() {
    let mut fixture = Fixture::new(pull(|_| {}));
    assert_eq!(fixture.take_events(), [Event::Created]);
    fixture.pull("a", "1");
    fixture.pull("b", "1");
    fixture.consumer.delete(START).expect("deleted");
    fixture.collect();
    assert_eq!(fixture.take_events(), [Event::Deleted]);
    let header = "NATS/1.0 409 Consumer Deleted\r\n\r\n".to_owned();
    let told = |to: &str| (to.to_owned(), header.clone(), String::new());
    assert_eq!(fixture.statuses, [told("a"), told("b")]);
    // From now on, the consumer does nothing.
    fixture.statuses.clear();
    fixture.pull("c", "1");
    fixture.publish("foo", "");
    assert!(!fixture.consumer.is_ready());
    assert_eq!(fixture.consumer.next_deadline(fixture.now), None);
    assert!(fixture.statuses.is_empty() && fixture.got.is_empty());
}

#[test]
fn shutdown_is_reported_to_waiting_requests() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.pull("r", r#"{"batch":7,"max_bytes":500}"#);
    fixture.consumer.announce_shutdown();
    fixture.collect();
    let header = "NATS/1.0 409 Server Shutdown\r\nNats-Pending-Messages: 7\r\nNats-Pending-Bytes: 500\r\n\r\n";
    assert_eq!(fixture.statuses, [("r".to_owned(), header.to_owned(), String::new())]);
}

#[test]
fn paused_consumer_delivers_nothing_until_the_pause_ends() {
    let mut fixture = Fixture::new(push(|config| {
        config.ack_wait = 100_000_000;
        config.idle_heartbeat = SECOND;
    }));
    fixture.publish_many(2);
    fixture.take_got();
    fixture.take_events();
    let until = START.saturating_add(Duration::from_secs(10)).wall.to_date_time();
    fixture.turn(|consumer, turn| consumer.pause(turn, Some(until))).expect("written");
    assert_eq!(fixture.take_events(), [Event::Pause { paused: true, until }]);
    fixture.publish_many(1);
    fixture.advance_millis(4_000);
    // Not even redeliveries are sent, but heartbeats continue and acknowledgements are accepted.
    assert!(fixture.take_got().is_empty());
    assert_eq!(fixture.take_statuses().len(), 4);
    fixture.ack_again(1);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending, info.paused), (1, 1, true));
    assert_eq!(info.pause_remaining, Some(6_000_000_000));
    fixture.advance_millis(6_000);
    assert_eq!(fixture.take_sequences(), [2, 3]);
    assert_eq!(fixture.take_events(), [Event::Pause { paused: false, until }]);
    let info = fixture.info();
    assert_eq!((info.paused, info.pause_remaining), (false, None));
    assert_eq!(info.config.and_then(|config| config.pause_until), Some(until));
}

#[test]
fn pause_ends_early_when_asked() {
    let mut fixture = Fixture::new(push(|_| {}));
    let until = START.saturating_add(Duration::from_secs(3_600)).wall.to_date_time();
    fixture.turn(|consumer, turn| consumer.pause(turn, Some(until))).expect("written");
    fixture.publish_many(1);
    assert!(fixture.take_got().is_empty());
    fixture.take_events();
    fixture.turn(|consumer, turn| consumer.pause(turn, None)).expect("written");
    fixture.deliver();
    assert_eq!(fixture.take_sequences(), [1]);
    assert_eq!(fixture.take_events(), [Event::Pause { paused: false, until: DateTime::ZERO }]);
    assert_eq!(fixture.consumer.config().pause_until, None);
}

#[test]
fn pause_raises_the_required_api_level_and_stores_pause_until_in_utc() {
    let mut fixture = Fixture::new(push(|_| {}));
    let until = DateTime::parse("2030-01-01T02:00:00+02:00").expect("a date");
    fixture.turn(|consumer, turn| consumer.pause(turn, Some(until))).expect("written");
    let config = fixture.consumer.config();
    assert_eq!(config.metadata.get("_nats.req.level"), Some("1"));
    assert_eq!(
        config.pause_until.map(|until| until.to_string()).as_deref(),
        Some("2030-01-01T00:00:00Z")
    );
}

#[test]
fn consumer_created_paused_reports_the_pause_and_delivers_nothing() {
    let until = START.saturating_add(Duration::from_secs(5)).wall.to_date_time();
    let mut fixture = Fixture::new(push(|config| config.pause_until = Some(until)));
    assert_eq!(fixture.take_events(), [Event::Created, Event::Pause { paused: true, until }]);
    fixture.publish_many(1);
    assert!(fixture.take_got().is_empty());
    fixture.advance_millis(5_000);
    assert_eq!(fixture.take_sequences(), [1]);
}

#[test]
fn pull_requests_wait_and_expire_during_a_pause() {
    let mut fixture = Fixture::new(pull(|_| {}));
    let until = START.saturating_add(Duration::from_secs(5)).wall.to_date_time();
    fixture.turn(|consumer, turn| consumer.pause(turn, Some(until))).expect("written");
    fixture.publish_many(1);
    fixture.pull("short", r#"{"batch":1,"expires":1000000000}"#);
    fixture.pull("long", r#"{"batch":1,"expires":60000000000}"#);
    fixture.advance_millis(2_000);
    assert_eq!(fixture.take_statuses(), [("short".to_owned(), "408 Request Timeout".to_owned())]);
    fixture.advance_millis(3_000);
    assert_eq!(fixture.take_got()[0].to, "long");
}

#[test]
fn pause_until_in_the_past_does_not_pause() {
    let until = START.wall.saturating_sub(Duration::from_secs(5)).to_date_time();
    let mut fixture = Fixture::new(push(|config| config.pause_until = Some(until)));
    assert_eq!(fixture.take_events(), [Event::Created]);
    fixture.publish_many(1);
    assert_eq!(fixture.take_sequences(), [1]);
    assert!(!fixture.info().paused);
}

#[test]
fn a_pull_consumer_is_not_deleted_as_inactive_while_a_redelivery_backoff_runs() {
    let mut fixture = Fixture::new(pull(|config| {
        config.inactive_threshold = SECOND / 2;
        config.backoff = vec![2 * SECOND, 4 * SECOND].into();
    }));
    fixture.publish_many(1);
    fixture.pull("r", "1");
    fixture.advance_millis(2_100);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [1, 1]);
    fixture.advance_millis(3_900);
    assert!(!asks_to_be_deleted(&fixture));
    fixture.advance_millis(2_200);
    assert!(asks_to_be_deleted(&fixture));
}
