//! Which messages streams keep for a consumer.

use super::*;

fn retaining(retention: RetentionPolicy, config: ConsumerConfig) -> Fixture {
    Fixture::on(memory(stream(|stream| stream.retention = retention)), config)
}

/// Returns the ranges that were reported to the stream as acknowledged.
fn acked(fixture: &mut Fixture) -> Vec<(u64, u64)> {
    let range = |effect: ConsumerEffect| match effect {
        ConsumerEffect::Acked { first, last } => Some((first.get(), last.get())),
        _ => None,
    };
    std::mem::take(&mut fixture.others).into_iter().filter_map(range).collect()
}

fn needed(fixture: &Fixture, subject: &str, up_to: u64) -> Vec<u64> {
    (1..=up_to).filter(|n| fixture.consumer.needs((*n).into(), subject.as_bytes())).collect()
}

#[test]
fn each_ack_or_term_releases_only_its_own_message_for_removal_from_a_work_queue() {
    let mut fixture = retaining(RetentionPolicy::WorkQueue, push(|_| {}));
    fixture.publish_many(3);
    fixture.ack(2);
    fixture.respond(&fixture.last_of(1), "+TERM");
    assert_eq!(acked(&mut fixture), [(2, 2), (1, 1)]);
    fixture.respond(&fixture.last_of(3), "-NAK");
    fixture.respond(&fixture.last_of(3), "+WPI");
    assert!(acked(&mut fixture).is_empty());
    assert_eq!(needed(&fixture, "foo", 5), [3, 4, 5]);
}

#[test]
fn acknowledgements_are_not_reported_to_a_limits_stream() {
    let mut fixture = retaining(RetentionPolicy::Limits, push(|_| {}));
    fixture.publish_many(1);
    fixture.ack(1);
    assert!(fixture.others.is_empty());
}

#[test]
fn ack_all_releases_only_the_pending_messages() {
    let config = push(|config| {
        config.ack_policy = AckPolicy::All;
        config.filter_subject = "a".to_owned();
    });
    let mut fixture = retaining(RetentionPolicy::Interest, config);
    for subject in ["a", "a", "b", "a", "a", "a"] {
        fixture.publish(subject, "");
    }
    fixture.deliver();
    fixture.respond(&fixture.last_of(5), "");
    assert_eq!(acked(&mut fixture), [(1, 2), (4, 5)]);
    assert_eq!(needed(&fixture, "a", 7), [6, 7]);
    assert!(needed(&fixture, "b", 7).is_empty());
}

/// Regression test: the sequence in an acknowledgement was assumed to have been delivered. On a
/// work queue, that removed jobs that were meant for another consumer, or that nobody had pulled
/// yet.
#[test]
fn forged_ack_sequence_releases_only_delivered_messages() {
    for ack_policy in [AckPolicy::Explicit, AckPolicy::All] {
        let config = push(|config| {
            config.ack_policy = ack_policy;
            config.filter_subject = "a".to_owned();
        });
        let mut fixture = retaining(RetentionPolicy::WorkQueue, config);
        for subject in ["b", "a", "b", "a", "b", "a"] {
            fixture.publish(subject, "");
        }
        fixture.deliver();
        fixture.answer_with_reply("$JS.ACK.S.C.1.5.2.0.0", "", "");
        let expected: &[(u64, u64)] =
            if ack_policy == AckPolicy::All { &[(2, 2), (4, 4)] } else { &[] };
        assert_eq!(acked(&mut fixture), expected, "{ack_policy:?}");
    }
}

#[test]
fn ack_all_releases_earlier_exhausted_messages() {
    let config = push(|config| {
        config.ack_policy = AckPolicy::All;
        config.max_deliver = 1;
        config.ack_wait = 100_000_000;
    });
    let mut fixture = retaining(RetentionPolicy::WorkQueue, config);
    fixture.publish_many(2);
    fixture.advance_millis(150);
    fixture.publish_many(1);
    assert!(acked(&mut fixture).is_empty());
    fixture.ack(3);
    assert_eq!(acked(&mut fixture), [(1, 3)]);
}

#[test]
fn with_ack_policy_none_a_message_counts_as_acked_for_retention_once_delivered() {
    let config = push(|config| config.ack_policy = AckPolicy::None);
    let mut fixture = retaining(RetentionPolicy::Interest, config);
    fixture.publish("foo", "");
    assert_eq!(needed(&fixture, "foo", 2), [1, 2]);
    fixture.deliver();
    assert_eq!(acked(&mut fixture), [(1, 1)]);
    assert_eq!(needed(&fixture, "foo", 2), [2]);
}

#[test]
fn exhausted_messages_stay_in_the_stream_until_acknowledged() {
    let mut fixture = retaining(
        RetentionPolicy::WorkQueue,
        push(|config| {
            config.max_deliver = 1;
            config.ack_wait = 100_000_000;
        }),
    );
    fixture.publish_many(2);
    fixture.advance_millis(150);
    assert!(acked(&mut fixture).is_empty());
    assert_eq!(needed(&fixture, "foo", 2), [1, 2]);
    fixture.ack(1);
    assert_eq!(acked(&mut fixture), [(1, 1)]);
    assert_eq!(needed(&fixture, "foo", 2), [2]);
}

#[test]
fn messages_skipped_by_a_forward_reset_count_as_acked_for_interest_retention() {
    let mut fixture = retaining(RetentionPolicy::Interest, pull(|_| {}));
    fixture.publish_many(4);
    let result = fixture.turn(|consumer, turn| consumer.reset(turn, Some(4.into())));
    assert_eq!(result, Ok(4.into()));
    assert_eq!(acked(&mut fixture), [(1, 3)]);
    assert_eq!(needed(&fixture, "foo", 5), [4, 5]);
}

#[test]
fn removing_an_acked_work_queue_message_does_not_lower_the_pending_counts_again() {
    let mut fixture = retaining(RetentionPolicy::WorkQueue, pull(|_| {}));
    fixture.publish_many(3);
    fixture.pull("r", "2");
    fixture.ack(2);
    fixture.remove(2);
    assert_eq!(fixture.info().num_pending, 1);
    assert_eq!(fixture.info().num_ack_pending, 1);
}

#[test]
#[ignore = "long"]
fn consumer_state_never_marks_an_unacknowledged_job_as_acknowledged() {
    check_proofs(false);
}

#[test]
#[ignore = "long"]
fn replicated_consumer_state_never_marks_an_unacknowledged_job_as_acknowledged() {
    check_proofs(true);
}

/// Tries every sequence of five operations, and checks that the consumer's run of deliveries never
/// makes an unacknowledged message count as acknowledged.
fn check_proofs(is_replicated: bool) {
    const STEPS: u32 = 7;
    let subject = |job: u64| if job == 2 { "b" } else { "a" };
    let mut proofs = 0;
    for history in 0..STEPS.pow(5) {
        let config = pull(|config| {
            config.max_deliver = 1;
            config.ack_wait = 100_000_000;
        });
        let mut fixture = retaining(RetentionPolicy::WorkQueue, config);
        if is_replicated {
            fixture.consumer.replicate(None, false).expect("no state");
        }
        for job in 1..=5 {
            fixture.publish(subject(job), "");
        }

        let mut finished = Vec::new();
        let mut stored = 1..=5_u64;
        for step in (0..5).map(|at| history / STEPS.pow(at) % STEPS) {
            match step {
                0 | 1 => {
                    fixture.pull("r", r#"{"batch":1,"no_wait":true}"#);
                    if let Some(got) = fixture.take_got().pop()
                        && step == 0
                    {
                        fixture.answer_with_reply(&got.reply, "", "");
                        finished.push(got.sequence());
                    }
                }
                2 => fixture.advance_millis(150),
                3 => {
                    let mut config = fixture.consumer.config().clone();
                    let filter = if config.filter_subject.is_empty() { "a" } else { "" };
                    config.filter_subject = filter.to_owned();
                    fixture.turn(|it, turn| it.update_config(turn, config)).expect("allowed");
                }
                4 => {
                    super::changes::purge(&mut fixture, "a", 0, 0);
                    stored = 2..=2;
                }
                _ => {
                    let to = (step == 5).then_some(StreamSequence::new(3));
                    fixture.turn(|it, turn| it.reset(turn, to)).expect("allowed");
                }
            }
            for effect in std::mem::take(&mut fixture.others) {
                if let ConsumerEffect::Propose(op) = effect {
                    fixture.consumer.apply_committed(&op, fixture.now);
                }
            }

            let consumer = &fixture.consumer;
            for job in stored.clone().filter(|job| consumer.has_in_run((*job).into())) {
                let subject = subject(job).as_bytes();
                if consumer.takes(subject) && !consumer.needs(job.into(), subject) {
                    assert!(finished.contains(&job), "job {job} of history {history}");
                    proofs += 1;
                }
            }
        }
    }
    assert!(proofs > 0);
}

/// This case matters because the consumer of a mirror or source is reset to its ack floor at each
/// start.
#[test]
fn reset_to_the_ack_floor_keeps_the_record_of_acked_messages() {
    let mut fixture = retaining(RetentionPolicy::WorkQueue, push(|_| {}));
    fixture.publish_many(2);
    fixture.ack(1);
    fixture.turn(|consumer, turn| consumer.reset(turn, None)).expect("allowed");
    assert!(fixture.consumer.has_in_run(1.into()));
}

#[test]
fn a_closed_consumer_keeps_its_positions() {
    let mut fixture = retaining(RetentionPolicy::Interest, push(|_| {}));
    fixture.publish_many(3);
    fixture.ack(1);
    let consumer = &mut fixture.consumer;
    consumer.stop(Now::ZERO).expect("it is in memory");
    assert_eq!((consumer.first_retained().get(), consumer.recorded_position().get()), (2, 3));
}
