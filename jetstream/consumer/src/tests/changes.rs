//! Updating and resetting a consumer, and changes of its stream.

use super::*;
use jetstream_api::config::{DeliverPolicy, PriorityPolicy};
use jetstream_store::PurgeRequest;
use jetstream_store::filter::SubjectFilter;

fn update(fixture: &mut Fixture, change: impl FnOnce(&mut ConsumerConfig)) -> Result<(), String> {
    let mut config = fixture.consumer.config().clone();
    change(&mut config);
    let result = fixture.turn(|consumer, turn| consumer.update_config(turn, config));
    fixture.deliver();
    result.map_err(|error| error.to_string())
}

fn reset(fixture: &mut Fixture, body: &str) -> String {
    let replied = |consumer: &mut Consumer, turn: &mut Turn<'_>| {
        consumer.reply_to_reset(turn, b"", body.as_bytes(), None)
    };
    let (json, _) = fixture.turn(replied);
    fixture.deliver();
    text(&json)
}

pub(super) fn purge(fixture: &mut Fixture, subject: &str, below: u64, keep: u64) {
    let filter = SubjectFilter::new(subject);
    let request = PurgeRequest { filter, below: below.into(), keep };
    fixture.store.purge_matching(&request).expect("purged");
    fixture.pass_on(None);
    let subject = Some(subject).filter(|subject| !subject.is_empty());
    fixture.turn(|consumer, turn| super::purged(consumer, turn, subject));
    fixture.deliver();
}

#[test]
fn raising_max_ack_pending_resumes_delivery_at_once() {
    let mut fixture = Fixture::new(push(|config| config.max_ack_pending = 1));
    fixture.publish_many(3);
    assert_eq!(fixture.take_sequences(), [1]);
    update(&mut fixture, |config| config.max_ack_pending = 2).expect("allowed");
    assert_eq!(fixture.take_sequences(), [2]);
}

#[test]
fn changed_filter_recounts_pending_messages_and_does_not_rewind() {
    let mut fixture = Fixture::new(pull(|config| config.filter_subject = "a".to_owned()));
    for subject in ["a", "b", "a", "b", "b"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "2");
    assert_eq!(fixture.take_sequences(), [1, 3]);
    update(&mut fixture, |config| config.filter_subject = "b".to_owned()).expect("allowed");
    assert_eq!(fixture.info().num_pending, 2);
    fixture.publish("a", "");
    fixture.publish("b", "");
    assert_eq!(fixture.info().num_pending, 3);
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [4, 5, 7]);
}

#[test]
fn removing_the_filter_delivers_messages_of_all_subjects() {
    let mut fixture = Fixture::new(pull(|config| {
        config.filter_subjects = vec!["one".to_owned(), "two".to_owned()].into();
    }));
    for subject in ["one", "two", "three"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "1");
    update(&mut fixture, |config| config.filter_subjects = [].into()).expect("allowed");
    assert_eq!(fixture.info().num_pending, 2);
    fixture.pull("r", "1");
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [1, 2, 3]);
}

#[test]
fn changed_filter_makes_an_interest_stream_recheck_its_messages() {
    let store = memory(stream(|config| config.retention = RetentionPolicy::Interest));
    let mut fixture = Fixture::on(store, pull(|config| config.filter_subject = "a".to_owned()));
    fixture.publish("a", "");
    update(&mut fixture, |config| config.filter_subject = "b".to_owned()).expect("allowed");
    let from = StreamSequence::new(1);
    assert_eq!(fixture.others, [ConsumerEffect::InterestChanged { from }]);
}

#[test]
fn pending_messages_are_redelivered_to_a_changed_deliver_subject() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish_many(2);
    fixture.take_got();
    let in_use = update(&mut fixture, |config| config.deliver_subject = "other".to_owned());
    assert_eq!(in_use, Err("consumer name already in use (10013)".to_owned()));
    fixture.deaf.0.borrow_mut().insert(b"deliver".to_vec());
    update(&mut fixture, |config| config.deliver_subject = "other".to_owned()).expect("allowed");
    let got = fixture.take_got();
    let seen: Vec<_> = got.iter().map(|got| (got.to.as_str(), got.sequence())).collect();
    assert_eq!(seen, [("other", 1), ("other", 2)]);
}

#[test]
fn changed_backoff_takes_effect() {
    let mut fixture = Fixture::new(push(|config| config.ack_wait = 100_000_000));
    fixture.publish_many(1);
    update(&mut fixture, |config| {
        config.backoff = vec![200_000_000, 400_000_000].into();
        config.ack_wait = 200_000_000;
    })
    .expect("allowed");
    fixture.take_got();
    fixture.advance_millis(199);
    assert!(fixture.take_got().is_empty());
    fixture.advance_millis(3);
    assert_eq!(fixture.take_got().len(), 1);
    fixture.advance_millis(390);
    assert!(fixture.take_got().is_empty());
    fixture.advance_millis(15);
    assert_eq!(fixture.take_got().len(), 1);
}

#[test]
fn update_of_an_immutable_field_is_refused_and_changes_nothing() {
    let mut fixture = Fixture::new(pull(|_| {}));
    let before = fixture.consumer.config().clone();
    let refused = update(&mut fixture, |config| {
        config.ack_policy = AckPolicy::All;
        config.description = "new".into();
    });
    assert_eq!(refused, Err("ack policy can not be updated (10012)".to_owned()));
    assert_eq!(fixture.consumer.config(), &before);
}

#[test]
fn closed_consumer_cannot_change() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.consumer.stop(START).expect("stopped");
    let refused = update(&mut fixture, |config| config.description = "new".into());
    assert_eq!(refused, Err("consumer does not exist (10149)".to_owned()));
}

#[test]
fn reset_without_a_sequence_rewinds_to_the_ack_floor() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish_many(4);
    fixture.ack(1);
    fixture.ack(3);
    fixture.take_got();
    let json = reset(&mut fixture, "");
    assert!(json.starts_with(r#"{"type":"io.nats.jetstream.api.v1.consumer_reset_response","stream_name":"S","name":"C","#), "{json}");
    assert!(json.contains(r#""delivered":{"consumer_seq":0,"stream_seq":1},"ack_floor":{"consumer_seq":0,"stream_seq":1},"num_ack_pending":0"#), "{json}");
    assert!(json.contains(r#""_nats.level":"5""#), "{json}");
    assert!(json.ends_with(r#""reset_seq":2}"#), "{json}");
    let numbers: Vec<_> = fixture.take_got().iter().map(Got::numbers).collect();
    assert_eq!(numbers, [(2, 1, 1, 2), (3, 2, 1, 1), (4, 3, 1, 0)]);
    fixture.advance_millis(60_000);
    assert_eq!(fixture.take_sequences(), [2, 3, 4]);
}

#[test]
fn reset_is_allowed_only_where_the_deliver_policy_permits() {
    let sequence = |n| format!(r#"{{"seq":{n}}}"#);
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish_many(5);
    fixture.take_got();
    assert!(reset(&mut fixture, &sequence(4)).ends_with(r#""reset_seq":4}"#));
    assert_eq!(fixture.take_sequences(), [4, 5]);
    assert!(reset(&mut fixture, &sequence(1)).ends_with(r#""reset_seq":1}"#));
    assert_eq!(fixture.take_sequences(), [1, 2, 3, 4, 5]);

    let mut fixture = Fixture::new(push(|config| {
        config.deliver_policy = DeliverPolicy::ByStartSequence;
        config.opt_start_seq = 3;
    }));
    fixture.publish_many(5);
    fixture.take_got();
    let refusal = |text: &str| {
        format!(
            r#"{{"type":"io.nats.jetstream.api.v1.consumer_reset_response","error":{{"code":400,"err_code":10204,"description":"invalid reset: {text}"}},"reset_seq":0}}"#
        )
    };
    assert_eq!(reset(&mut fixture, &sequence(2)), refusal("below start seq"));
    assert!(fixture.take_got().is_empty());
    reset(&mut fixture, &sequence(3));
    assert_eq!(fixture.take_sequences(), [3, 4, 5]);

    let mut fixture = Fixture::new(push(|config| {
        config.deliver_policy = DeliverPolicy::ByStartTime;
        let time = START.saturating_add(Duration::from_secs(1));
        config.opt_start_time = Some(time.wall.to_date_time());
    }));
    fixture.publish_many(2);
    fixture.advance_millis(1_000);
    fixture.publish_many(2);
    assert_eq!(reset(&mut fixture, &sequence(2)), refusal("below start time"));
    assert!(reset(&mut fixture, &sequence(3)).ends_with(r#""reset_seq":3}"#));

    let mut fixture = Fixture::new(push(|config| config.deliver_policy = DeliverPolicy::New));
    assert_eq!(reset(&mut fixture, &sequence(1)), refusal("not allowed"));
}

#[test]
fn invalid_reset_requests_are_refused() {
    let mut fixture = Fixture::new(push(|_| {}));
    let error = r#""err_code":10025,"description":"invalid JSON: json: cannot unmarshal string into Go struct field JSApiConsumerResetRequest.seq of type uint64"},"reset_seq":0}"#;
    assert!(reset(&mut fixture, r#"{"seq":"x"}"#).ends_with(error));
    let header = b"NATS/1.0\r\nNats-Required-Api-Level: 99\r\n\r\n";
    let (json, is_done) =
        fixture.turn(|consumer, turn| consumer.reply_to_reset(turn, header, b"", None));
    assert!(!is_done);
    assert!(text(&json).contains(r#""code":412,"err_code":10185"#));
}

#[test]
fn reset_keeps_waiting_pull_requests() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(1);
    fixture.pull("r", "3");
    fixture.take_got();
    reset(&mut fixture, r#"{"seq":1}"#);
    assert_eq!(fixture.take_sequences(), [1]);
    assert_eq!(fixture.info().num_waiting, 1);
}

#[test]
fn purge_up_to_a_sequence_clears_the_pending_acks_below_that_sequence() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(10);
    fixture.pull("r", "4");
    fixture.take_got();
    purge(&mut fixture, "", 4, 0);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (1, 6));
    assert_eq!(info.ack_floor.sequence.stream.get(), 3);
    fixture.ack_again(4);
    assert_eq!(fixture.positions().1, (4, 4));
    purge(&mut fixture, "", 8, 0);
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [8, 9, 10]);
}

#[test]
fn consumer_continues_after_a_purge_of_its_subject() {
    let mut fixture = Fixture::new(pull(|config| config.filter_subject = "a".to_owned()));
    for subject in ["a", "b", "a", "a", "b"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "1");
    fixture.take_got();
    purge(&mut fixture, "a", 0, 0);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (0, 0));
    fixture.publish("a", "");
    fixture.pull("r", "1");
    assert_eq!(fixture.take_sequences(), [6]);
}

#[test]
fn purge_of_one_filter_subject_keeps_the_messages_of_the_other_filter() {
    let mut fixture = Fixture::new(pull(|config| {
        config.filter_subjects = vec!["a".to_owned(), "b".to_owned()].into();
    }));
    for subject in ["a", "b", "a", "b", "b"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "3");
    fixture.take_got();
    purge(&mut fixture, "a", 0, 0);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (1, 2));
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [4, 5]);
}

#[test]
fn purge_of_a_subject_updates_the_counts_of_an_unfiltered_consumer() {
    let mut fixture = Fixture::new(pull(|_| {}));
    for subject in ["a", "b", "a", "b", "a"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "3");
    fixture.take_got();
    purge(&mut fixture, "a", 0, 0);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (1, 1));
    fixture.ack_again(2);
    assert_eq!(fixture.info().num_ack_pending, 0);
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [4]);
}

#[test]
fn purge_of_other_subjects_does_not_change_the_consumers_counts() {
    let mut fixture = Fixture::new(pull(|config| config.filter_subject = "a".to_owned()));
    for subject in ["a", "b", "a"] {
        fixture.publish(subject, "");
    }
    fixture.pull("r", "1");
    purge(&mut fixture, "b", 0, 0);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (1, 1));
}

#[test]
fn purge_with_keep_leaves_the_kept_messages_pending() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(10);
    purge(&mut fixture, "", 0, 3);
    assert_eq!(fixture.info().num_pending, 3);
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [8, 9, 10]);
}

#[test]
fn bulk_removal_recounts_messages_and_drops_their_pending_deliveries() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(10);
    fixture.pull("r", "3");
    fixture.take_got();
    fixture.take_events();
    fixture.store.compact(6.into()).expect("compacted");
    while fixture.store.poll_effect().is_some() {}
    fixture.turn(|consumer, turn| consumer.removed_many(turn, BulkCause::Other));
    fixture.turn(Consumer::removals_reported);
    let info = fixture.info();
    assert_eq!((info.num_ack_pending, info.num_pending), (0, 5));
    assert_eq!(fixture.take_events().len(), 3);
    fixture.pull("r", "9");
    assert_eq!(fixture.take_sequences(), [6, 7, 8, 9, 10]);
}

#[test]
fn a_restarted_consumer_drops_a_pending_message_that_is_no_longer_in_the_stream() {
    let mut fixture = Fixture::new(pull(|_| {}));
    fixture.publish_many(3);
    fixture.pull("r", "3");
    assert_eq!(fixture.store.remove(2.into()), Ok(true));
    while fixture.store.poll_effect().is_some() {}

    let mut fixture = fixture.restarted();
    fixture.advance_millis(1);
    assert_eq!(fixture.info().num_ack_pending, 2);
}

#[test]
fn consumer_info_is_serialized_to_the_exact_api_json() {
    let mut fixture = Fixture::new(push(|config| config.max_ack_pending = 10));
    let info = fixture.info();
    let json = text(&jetstream_api::gojson::to_vec(&info).expect("plain struct"));
    assert_eq!(
        json,
        concat!(
            r#"{"stream_name":"S","name":"C","created":"2023-11-14T22:13:20Z","config":{"durable_name":"C","name":"C","#,
            r#""deliver_policy":"all","ack_policy":"explicit","ack_wait":30000000000,"max_deliver":-1,"#,
            r#""replay_policy":"instant","max_ack_pending":10,"deliver_subject":"deliver","num_replicas":0},"#,
            r#""delivered":{"consumer_seq":0,"stream_seq":0},"ack_floor":{"consumer_seq":0,"stream_seq":0},"#,
            r#""num_ack_pending":0,"num_redelivered":0,"num_waiting":0,"num_pending":0,"push_bound":true,"#,
            r#""ts":"2023-11-14T22:13:20Z"}"#
        )
    );
    let mut fixture = Fixture::new(pull(|config| {
        config.priority_policy = PriorityPolicy::PinnedClient;
        config.priority_groups = vec!["A".to_owned(), "B".to_owned()].into();
    }));
    let info = fixture.info();
    let json = text(&jetstream_api::gojson::to_vec(&info).expect("plain struct"));
    assert!(
        json.ends_with(r#""priority_groups":[{"group":"A","pinned_ts":"0001-01-01T00:00:00Z"}]}"#)
    );
}

#[test]
fn sampling_may_be_switched_on() {
    let mut fixture = Fixture::new(push(|_| {}));
    update(&mut fixture, |config| config.sample_freq = "100%".into()).expect("allowed");
    fixture.publish_many(1);
    fixture.take_events();
    fixture.ack(1);
    assert!(matches!(fixture.take_events()[..], [Event::Acked { .. }]));
}

#[test]
fn consumer_behind_the_streams_first_message_continues_at_that_message() {
    let mut fixture = Fixture::new(push(|_| {}));
    fixture.publish_many(10);
    for sequence in 1..=10 {
        fixture.ack(sequence);
    }
    let state = fixture.consumer.store().state().expect("open").clone();
    fixture.consumer.stop(START).expect("stopped");
    fixture.store.compact(1_000_000.into()).expect("compacted");
    while fixture.store.poll_effect().is_some() {}
    let mut new = new_consumer(fixture.consumer.config().clone());
    new.store.force_update(state, START.wall).expect("a valid state");
    new.recovering = true;
    let mut turn = Turn {
        store: StoreRef::Free(&mut *fixture.store),
        interest: &fixture.deaf,
        visible: StreamSequence::MAX,
        now: START,
    };
    fixture.consumer = Consumer::new(&mut turn, new).expect("a consumer");
    fixture.collect();
    let info = fixture.info();
    assert_eq!(info.num_ack_pending, 0);
    // The delivered position is unchanged.
    assert_eq!(info.delivered.sequence.stream.get(), 10);
    assert_eq!(fixture.consumer.progress.next_stream().get(), 1_000_000);
    fixture.take_got();
    fixture.publish_many(1);
    assert_eq!(fixture.take_sequences(), [1_000_000]);
}

#[test]
fn purge_of_half_the_unacked_messages_keeps_positions_and_counts_exact() {
    let mut fixture = Fixture::new(pull(|config| config.ack_wait = 1_000_000_000));
    fixture.publish_many(100);
    fixture.pull("r", "100");
    fixture.take_got();
    purge(&mut fixture, "", 0, 50);
    fixture.advance_millis(2_000);
    let counts = |fixture: &mut Fixture| {
        let info = fixture.info();
        (info.num_ack_pending, info.num_pending, info.num_redelivered)
    };
    assert_eq!((fixture.positions().1, counts(&mut fixture)), ((50, 50), (50, 0, 0)));
    fixture.publish_many(100);
    assert_eq!((fixture.positions().1, counts(&mut fixture)), ((50, 50), (50, 100, 0)));
    fixture.pull("r", "50");
    let got = fixture.take_got();
    assert_eq!(got.len(), 50);
    assert_eq!(fixture.positions(), ((150, 100), (50, 50)));
    assert_eq!(counts(&mut fixture), (50, 100, 50));
    got.iter().for_each(|got| fixture.respond(got, "+ACK"));
    assert_eq!(fixture.positions(), ((150, 100), (150, 100)));
    assert_eq!(counts(&mut fixture), (0, 100, 0));
    fixture.pull("r", "100");
    let got = fixture.take_got();
    got.iter().for_each(|got| fixture.respond(got, "+ACK"));
    assert_eq!(fixture.positions(), ((250, 200), (250, 200)));
    assert_eq!(counts(&mut fixture), (0, 0, 0));
}

#[test]
fn last_per_subject_num_pending_is_exact_after_a_purge() {
    for (pulled, left) in [("1", &[4, 5, 6][..]), ("3", &[5, 6][..])] {
        let mut before = Fixture::new(pull(|_| {}));
        for subject in ["a", "b", "c", "b"] {
            before.publish(subject, "");
        }
        let config = pull(|config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subject = "*".to_owned();
        });
        let mut fixture = Fixture::on(before.store, config);
        fixture.pull("r", pulled);
        fixture.take_got();
        fixture.publish("b", "");
        fixture.publish("b", "");

        purge(&mut fixture, "c", 0, 0);
        assert_eq!(fixture.info().num_pending, left.len() as u64);
        fixture.pull("r", "9");
        assert_eq!(fixture.take_sequences(), left);
    }
}

/// Regression test: with policy `all`, followers were not told of a removed message that came after
/// a pending message.
#[test]
fn committed_state_has_no_pending_entries_for_purged_or_deleted_messages() {
    let cases = [(AckPolicy::All, true), (AckPolicy::All, false), (AckPolicy::Explicit, true)];
    for (policy, purges) in cases {
        for pattern in 0..16_u64 {
            let is_removed = |sequence: &u64| (pattern >> (*sequence - 1)) & 1 == 1;
            let mut fixture = Fixture::new(pull(|config| config.ack_policy = policy));
            fixture.consumer.replicate(None, false).expect("no state");
            for sequence in 1..=4_u64 {
                fixture.publish(if is_removed(&sequence) { "gone" } else { "kept" }, "");
            }
            fixture.pull("r", "4");

            let (gone, kept): (Vec<u64>, Vec<u64>) = (1..=4_u64).partition(is_removed);
            if purges {
                purge(&mut fixture, "gone", 0, 0);
            } else {
                gone.into_iter().for_each(|sequence| fixture.remove(sequence));
            }
            for effect in std::mem::take(&mut fixture.others) {
                if let ConsumerEffect::Propose(op) = effect {
                    fixture.consumer.apply_committed(&op, START);
                }
            }
            let state = fixture.consumer.committed_state().expect("a state");
            let pending: Vec<u64> = state.pending.keys().map(|sequence| sequence.get()).collect();
            assert_eq!(pending, kept, "{policy:?} {purges}");
        }
    }
}
