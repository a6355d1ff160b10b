use crate::context::{BatchCount, BatchLimits, MemoryStaging, Resources, StagingArea};
use crate::tests::{Bench, START, config, seconds, sequence};
use crate::{PublishOutcome, StreamContext, StreamEffect};
use bytes::Bytes;
use jetstream_api::config::{DiscardPolicy, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_store::NewMessage;
use jetstream_store::error::StoreResult;
use proptest::prelude::*;
use std::sync::Arc;

const ID: &str = "Nats-Batch-Id";
const SEQUENCE: &str = "Nats-Batch-Sequence";
const COMMIT: &str = "Nats-Batch-Commit";

fn atomic() -> StreamConfig {
    StreamConfig { allow_atomic: true, ..config(&["foo.*"]) }
}

fn fast() -> StreamConfig {
    StreamConfig { allow_batched: true, ..config(&["foo.*"]) }
}

/// Publishes one message of an atomic batch, and gives the text of its reply.
fn add(bench: &mut Bench, id: &str, number: u64, fields: &[(&str, &str)]) -> String {
    add_to(bench, "foo.a", id, number, fields)
}

fn add_to(
    bench: &mut Bench,
    subject: &str,
    id: &str,
    number: u64,
    fields: &[(&str, &str)],
) -> String {
    let number = number.to_string();
    let mut all = vec![(ID, id), (SEQUENCE, number.as_str())];
    all.extend_from_slice(fields);
    let (published, sent) = bench.publish_all(subject, &all, &number, "reply");
    let responses: Vec<&Bytes> = sent
        .iter()
        .filter(|message| message.subject == "reply")
        .map(|message| &message.payload)
        .collect();
    assert_eq!(responses.len(), 1, "{published:?}");
    String::from_utf8(responses[0].to_vec()).expect("text")
}

fn is_error(response: &str, kind: ErrorKind) {
    let number = format!(r#""err_code":{}"#, kind.err_code());
    assert!(response.contains(&number), "{response} is not {kind:?}");
}

fn abandoned(bench: &mut Bench) -> Vec<String> {
    bench
        .effects()
        .into_iter()
        .filter_map(|effect| match effect {
            StreamEffect::Advisory { subject, json } => {
                assert_eq!(subject, "$JS.EVENT.ADVISORY.STREAM.BATCH_ABANDONED.S");
                let json = String::from_utf8(json).expect("text");
                Some(json.split_once(r#""batch":"#).expect("a batch").1.to_owned())
            }
            _ => None,
        })
        .collect()
}

#[test]
fn batch_is_stored_as_a_whole_when_it_is_committed() {
    let mut bench = Bench::new(atomic());
    bench.put("foo.z");
    assert_eq!(add(&mut bench, "b", 1, &[]), "");
    assert_eq!(add(&mut bench, "b", 2, &[]), "");
    assert_eq!(bench.held(), [1]);
    assert_eq!(
        add(&mut bench, "b", 3, &[(COMMIT, "1")]),
        r#"{"stream":"S","seq":4,"batch":"b","count":3}"#
    );
    assert_eq!(bench.held(), [1, 2, 3, 4]);
    assert_eq!(
        bench.header_of(4),
        "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: 3\r\nNats-Batch-Commit: 1\r\n\r\n"
    );
    assert_eq!(bench.stream.open_batches(), (0, 0));
}

#[test]
fn eob_commits_a_batch_without_storing_the_final_message() {
    let mut bench = Bench::new(atomic());
    add(&mut bench, "b", 1, &[]);
    add(&mut bench, "b", 2, &[]);
    assert_eq!(
        add(&mut bench, "b", 3, &[(COMMIT, "eob")]),
        r#"{"stream":"S","seq":2,"batch":"b","count":2}"#
    );
    assert_eq!(bench.held(), [1, 2]);
    assert!(bench.header_of(2).ends_with("Nats-Batch-Commit: 1\r\n\r\n"));
    is_error(&add(&mut bench, "c", 1, &[(COMMIT, "eob")]), ErrorKind::AtomicPublishIncompleteBatch);
}

#[test]
fn messages_with_invalid_batch_headers_are_refused() {
    let mut bench = Bench::new(config(&["foo.*"]));
    is_error(&add(&mut bench, "b", 1, &[]), ErrorKind::AtomicPublishDisabled);
    let mut bench = Bench::new(atomic());
    let long = "b".repeat(65);
    is_error(&add(&mut bench, &long, 1, &[]), ErrorKind::AtomicPublishInvalidBatchId);
    is_error(&add(&mut bench, "b", 2, &[]), ErrorKind::AtomicPublishIncompleteBatch);
    is_error(&add(&mut bench, "b", 1001, &[]), ErrorKind::AtomicPublishTooLargeBatch);
    is_error(
        &add(&mut bench, "b", 1001, &[(COMMIT, "eob")]),
        ErrorKind::AtomicPublishIncompleteBatch,
    );
    for number in ["", "x", "-1"] {
        let response = bench.ack("foo.a", &[(ID, "b"), (SEQUENCE, number)], "");
        is_error(&response, ErrorKind::AtomicPublishMissingSeq);
    }
    let response = bench.ack("foo.a", &[(ID, "b")], "");
    is_error(&response, ErrorKind::AtomicPublishMissingSeq);
    assert_eq!(bench.held(), [] as [u64; 0]);
}

#[test]
fn sequence_gap_or_invalid_commit_header_drops_the_batch() {
    let mut bench = Bench::new(atomic());
    add(&mut bench, "b", 1, &[]);
    is_error(&add(&mut bench, "b", 3, &[]), ErrorKind::AtomicPublishIncompleteBatch);
    is_error(&add(&mut bench, "b", 2, &[]), ErrorKind::AtomicPublishIncompleteBatch);
    for commit in ["", "2", "unsupported"] {
        add(&mut bench, "b", 1, &[]);
        let response = add(&mut bench, "b", 2, &[(COMMIT, commit)]);
        is_error(&response, ErrorKind::AtomicPublishInvalidBatchCommit);
        assert_eq!(bench.stream.open_batches(), (0, 0));
    }
}

#[test]
fn abandoned_batch_is_announced_in_both_accounts() {
    let mut bench = Bench::new(atomic());
    bench.publish_all("foo.a", &[(ID, "b"), (SEQUENCE, "1")], "", "");
    let message = |fields: &[(&str, &str)]| crate::InboundMessage {
        subject: Bytes::from_static(b"foo.a"),
        header: crate::tests::header(fields),
        ..crate::InboundMessage::default()
    };
    bench.stream.publish(message(&[(ID, "b"), (SEQUENCE, "5")]), START);
    let effects = bench.effects();
    let StreamEffect::SystemAdvisory { json, .. } = &effects[1] else { panic!("{effects:?}") };
    let json = String::from_utf8_lossy(json);
    assert!(
        json.ends_with(r#""account":"$G","stream":"S","batch":"b","reason":"incomplete"}"#),
        "{json}"
    );
    bench.stream.publish(message(&[(ID, "b"), (SEQUENCE, "1")]), START);
    let level = ("Nats-Required-Api-Level", "6");
    bench.stream.publish(message(&[(ID, "b"), (SEQUENCE, "2"), level]), START);
    assert_eq!(abandoned(&mut bench), [r#""b","reason":"unsupported"}"#]);
    for number in 1..=1001 {
        let number = number.to_string();
        bench.stream.publish(message(&[(ID, "b"), (SEQUENCE, &number)]), START);
    }
    assert_eq!(abandoned(&mut bench), [r#""b","reason":"large"}"#]);
    let level = ("Nats-Required-Api-Level", "0");
    let fields = &[(ID, "b"), (SEQUENCE, "1"), level, (COMMIT, "1")];
    assert_eq!(
        bench.stream.publish(message(fields), START),
        PublishOutcome::Stored(sequence(1)),
        "what is supported is taken off"
    );
    assert!(!bench.header_of(1).contains("Level"));
}

#[test]
fn silent_batch_times_out() {
    let mut bench = Bench::new(atomic());
    add(&mut bench, "b", 1, &[]);
    bench.wait(seconds(9));
    add(&mut bench, "b", 2, &[]);
    bench.wait(seconds(9));
    assert_eq!(bench.stream.open_batches(), (1, 0));
    bench.wait(seconds(2));
    assert_eq!(abandoned(&mut bench), [r#""b","reason":"timeout"}"#]);
    is_error(&add(&mut bench, "b", 3, &[]), ErrorKind::AtomicPublishIncompleteBatch);
}

#[test]
fn batch_above_the_message_limit_is_refused() {
    let batches = BatchLimits { max_messages: 2, ..BatchLimits::default() };
    let mut bench = Bench::with(atomic(), StreamContext { batches, ..StreamContext::default() });
    add(&mut bench, "b", 1, &[]);
    add(&mut bench, "b", 2, &[]);
    let response = add(&mut bench, "b", 3, &[(COMMIT, "1")]);
    is_error(&response, ErrorKind::AtomicPublishTooLargeBatch);
    assert!(response.contains("atomic publish batch is too large: 2"));
    add(&mut bench, "b", 1, &[]);
    add(&mut bench, "b", 2, &[]);
    add(&mut bench, "b", 3, &[(COMMIT, "eob")]);
    assert_eq!(bench.held(), [1, 2]);
}

#[test]
fn open_batches_are_bounded_per_stream_and_server() {
    let batch_count = Arc::new(BatchCount::default());
    let batches = BatchLimits { atomic_per_stream: 2, atomic_total: 3, ..BatchLimits::default() };
    let context =
        || StreamContext { batches, batch_count: batch_count.clone(), ..StreamContext::default() };
    let (mut one, mut other) = (Bench::with(atomic(), context()), Bench::with(atomic(), context()));
    for id in ["a", "b"] {
        assert_eq!(add(&mut one, id, 1, &[]), "");
    }
    let response = add(&mut one, "c", 1, &[]);
    is_error(&response, ErrorKind::AtomicPublishTooManyInflight);
    assert!(response.contains(r#""code":429"#));
    assert_eq!(add(&mut other, "a", 1, &[]), "");
    is_error(&add(&mut other, "b", 1, &[]), ErrorKind::AtomicPublishTooManyInflight);
    add(&mut one, "a", 2, &[(COMMIT, "1")]);
    assert_eq!(add(&mut other, "b", 1, &[]), "");
    drop(one);
    assert_eq!(add(&mut other, "a", 2, &[(COMMIT, "1")]).len(), 44);
    assert_eq!(add(&mut other, "c", 1, &[]), "");
}

/// Commits a batch of these messages, each a subject and fields, and gives the reply.
fn commit(bench: &mut Bench, messages: &[(&str, &[(&str, &str)])]) -> String {
    let mut response = String::new();
    for (number, (subject, fields)) in (1..).zip(messages) {
        let mut fields = fields.to_vec();
        if number == messages.len() as u64 {
            fields.push((COMMIT, "1"));
        } else {
            assert_eq!(response, "");
        }
        let text = number.to_string();
        let mut all = vec![(ID, "b"), (SEQUENCE, text.as_str())];
        all.extend_from_slice(&fields);
        response = bench.ack(subject, &all, "");
    }
    response
}

#[test]
fn any_invalid_message_drops_the_whole_batch() {
    let last = "Nats-Expected-Last-Sequence";
    let last_of = "Nats-Expected-Last-Subject-Sequence";
    let subject = "Nats-Expected-Last-Subject-Sequence-Subject";
    let id = "Nats-Msg-Id";
    let ok: (&str, &[(&str, &str)]) = ("foo.x", &[]);
    for (messages, kind) in [
        (
            &[ok, ("foo.a", &[("Nats-Expected-Last-Msg-Id", "x")][..])][..],
            ErrorKind::AtomicPublishUnsupportedHeaderBatch,
        ),
        (&[ok, ("foo.a", &[("Nats-Incr", "x")])], ErrorKind::MessageIncrInvalid),
        (&[ok, ("foo.a", &[("Nats-Incr", "1")])], ErrorKind::MessageIncrDisabled),
        (&[ok, ("foo.a", &[("Nats-Expected-Stream", "T")])], ErrorKind::StreamNotMatch),
        (&[ok, ("foo.a", &[("Nats-TTL", "1s")])], ErrorKind::MessageTtlDisabled),
        (&[ok, ("foo.a", &[("Nats-TTL", "soon")])], ErrorKind::MessageTtlDisabled),
        (
            &[("foo.a", &[(id, "1")]), ("foo.b", &[(id, "1")])],
            ErrorKind::AtomicPublishContainsDuplicateMessage,
        ),
        (&[ok, ("foo.b", &[(id, "known")])], ErrorKind::AtomicPublishContainsDuplicateMessage),
        (&[("foo.a", &[(last, "7")])], ErrorKind::StreamWrongLastSequence),
        (&[ok, ("foo.a", &[(last, "2")])], ErrorKind::StreamWrongLastSequenceConstant),
        (&[ok, ("foo.a", &[(last, "1")])], ErrorKind::StreamWrongLastSequence),
        (&[ok, ("foo.x", &[(last_of, "2")])], ErrorKind::StreamWrongLastSequenceConstant),
        (&[ok, ("foo.a", &[(last_of, "2")])], ErrorKind::StreamWrongLastSequence),
        (
            &[
                ("foo.a", &[(last_of, "1"), (subject, "foo.z")]),
                ("foo.b", &[(last_of, "2"), (subject, "foo.z")]),
            ],
            ErrorKind::StreamWrongLastSequence,
        ),
        (
            &[ok, ("foo.a", &[(subject, "foo.z")])],
            ErrorKind::StreamExpectedLastSeqPerSubjectInvalid,
        ),
        (&[ok, ("foo.a", &[("Nats-Schedule", "@every 1h")])], ErrorKind::MessageSchedulesDisabled),
        (&[ok, ("foo.a", &[("Nats-Rollup", "sub")])], ErrorKind::StreamRollupFailed),
    ] {
        let mut bench = Bench::new(atomic());
        bench.put_with("foo.z", &[(id, "known")], "");
        is_error(&commit(&mut bench, messages), kind);
        assert_eq!(bench.held(), [1], "{messages:?}");
        assert_eq!(bench.stream.open_batches(), (0, 0));
    }
}

#[test]
fn batch_with_satisfied_expectations_is_stored() {
    let last = "Nats-Expected-Last-Sequence";
    let last_of = "Nats-Expected-Last-Subject-Sequence";
    let subject = "Nats-Expected-Last-Subject-Sequence-Subject";
    let mut bench = Bench::new(atomic());
    bench.put("foo.a");
    bench.put("foo.b");
    let response = commit(
        &mut bench,
        &[
            ("foo.a", &[(last, "2"), (last_of, "1"), (subject, "foo.a"), ("Nats-Msg-Id", "x")]),
            ("foo.b", &[(last_of, "2"), (subject, "foo.b"), ("Nats-Msg-Id", "y")]),
        ],
    );
    assert_eq!(response, r#"{"stream":"S","seq":4,"batch":"b","count":2}"#);
    assert!(bench.header_of(3).contains("Nats-Expected-Last-Subject-Sequence: 1\r\n"));
    let response = commit(&mut bench, &[("foo.a", &[(last, "4")])]);
    assert_eq!(response, r#"{"stream":"S","seq":5,"batch":"b","count":1}"#);
    let response = commit(&mut bench, &[("foo.a", &[(last_of, "5")]), ("foo.a", &[])]);
    assert_eq!(response, r#"{"stream":"S","seq":7,"batch":"b","count":2}"#);
    let again: &[(&str, &str)] = &[(last_of, "7")];
    let response = commit(&mut bench, &[("foo.a", again), ("foo.a", again)]);
    is_error(&response, ErrorKind::StreamWrongLastSequenceConstant);
}

#[test]
fn several_messages_of_a_batch_may_expect_the_same_last_sequence_of_another_subject() {
    let last_of = "Nats-Expected-Last-Subject-Sequence";
    let subject = "Nats-Expected-Last-Subject-Sequence-Subject";
    let mut bench = Bench::new(atomic());
    bench.put("foo.z");
    let response = commit(
        &mut bench,
        &[
            ("foo.a", &[(last_of, "1"), (subject, "foo.z")]),
            ("foo.b", &[(last_of, "1"), (subject, "foo.z")]),
        ],
    );
    assert_eq!(response, r#"{"stream":"S","seq":3,"batch":"b","count":2}"#);
}

#[test]
fn rollup_in_a_batch_must_precede_the_batch_messages_that_it_would_replace() {
    let rolling = || {
        let mut bench = Bench::new(StreamConfig { allow_rollup_hdrs: true, ..atomic() });
        bench.put("foo.a");
        bench.put("foo.z");
        bench
    };
    let sub: &[(&str, &str)] = &[("Nats-Rollup", "sub")];
    let all: &[(&str, &str)] = &[("Nats-Rollup", "all")];
    let response = commit(&mut rolling(), &[("foo.a", &[]), ("foo.a", sub)]);
    assert!(response.contains("batch rollup sub invalid"), "{response}");
    let response = commit(&mut rolling(), &[("foo.a", &[]), ("foo.b", all)]);
    assert!(response.contains("batch rollup all invalid"), "{response}");
    let mut bench = rolling();
    commit(&mut bench, &[("foo.a", sub), ("foo.a", &[])]);
    assert_eq!(bench.held(), [2, 3, 4]);
    let mut bench = rolling();
    commit(&mut bench, &[("foo.b", all), ("foo.a", &[])]);
    assert_eq!(bench.held(), [3, 4]);
}

#[test]
fn stream_limits_count_the_earlier_messages_of_a_batch() {
    let full = |config: StreamConfig| {
        let mut bench = Bench::new(StreamConfig { discard: DiscardPolicy::New, ..config });
        bench.put("foo.a");
        commit(&mut bench, &[("foo.b", &[]), ("foo.b", &[])])
    };
    assert!(full(StreamConfig { max_msgs: 2, ..atomic() }).contains("maximum messages exceeded"));
    assert!(full(StreamConfig { max_bytes: 150, ..atomic() }).contains("maximum bytes exceeded"));
    let per_subject =
        StreamConfig { max_msgs_per_subject: 1, discard_new_per_subject: true, ..atomic() };
    assert!(full(per_subject).contains("maximum messages per subject exceeded"));
    assert!(full(StreamConfig { max_msgs: 3, ..atomic() }).contains(r#""count":2"#));
}

fn one_per_subject() -> StreamConfig {
    StreamConfig {
        discard: DiscardPolicy::New,
        max_msgs_per_subject: 1,
        discard_new_per_subject: true,
        ..atomic()
    }
}

#[test]
fn an_empty_rollup_header_does_not_bypass_max_msgs_per_subject() {
    let empty: &[(&str, &str)] = &[("Nats-Rollup", "")];
    let mut bench = Bench::new(one_per_subject());
    bench.put("foo.a");
    let response = commit(&mut bench, &[("foo.b", &[]), ("foo.a", empty), ("foo.c", &[])]);
    is_error(&response, ErrorKind::StreamStoreFailed);
    assert_eq!(bench.held(), [1]);

    bench.stream.replicate(Default::default(), START);
    bench.stream.set_leads(true, START);
    let response = bench.ack("foo.a", empty, "");
    assert!(response.contains("maximum messages per subject exceeded"), "{response}");
}

#[test]
fn the_max_bytes_check_of_a_batch_includes_ttl_headers_rewritten_by_the_server() {
    let bytes_stored = |max_bytes| {
        let mut bench = Bench::new(StreamConfig {
            discard: DiscardPolicy::New,
            subject_delete_marker_ttl: 60_000_000_000,
            max_bytes,
            ..atomic()
        });
        commit(&mut bench, &[("foo.a", &[("Nats-TTL", "1")]), ("foo.b", &[])]);
        i64::try_from(bench.stream.store().fast_state().bytes).expect("small")
    };
    let needed = bytes_stored(-1);
    assert!(needed > 0);
    assert_eq!(bytes_stored(needed), needed);
    assert_eq!(bytes_stored(needed - 1), 0);
}

/// Regression test: `eob` added its header after the limits were checked, and the store refused the
/// last message.
#[test]
fn a_batch_is_stored_completely_or_not_at_all_for_any_value_of_max_bytes() {
    for (end, count) in [("1", 3), ("eob", 2)] {
        let mut is_stored = false;
        for max_bytes in 100..300 {
            let mut bench =
                Bench::new(StreamConfig { discard: DiscardPolicy::New, max_bytes, ..atomic() });
            add(&mut bench, "b", 1, &[]);
            add(&mut bench, "b", 2, &[]);
            is_stored = add(&mut bench, "b", 3, &[(COMMIT, end)]).contains(r#""count""#);
            assert_eq!(bench.held().len(), if is_stored { count } else { 0 }, "{end} {max_bytes}");
        }
        assert!(is_stored, "{end}");
    }
}

#[test]
fn batch_is_not_acknowledged_after_the_store_refused_a_message() {
    let mut bench = Bench::new(atomic());
    bench.put("foo.a");
    // Set the limit only in the store, so that the batch passes the stream's checks.
    bench.stream.store().with(|store| store.update_config(one_per_subject(), START)).expect("open");
    let response = commit(&mut bench, &[("foo.a", &[]), ("foo.b", &[])]);
    is_error(&response, ErrorKind::StreamStoreFailed);
    assert_eq!(bench.held(), [1]);
}

/// Recovers a batch of one message on `foo.a`.
fn recover(bench: &mut Bench, fields: &[(&str, &str)]) -> StoreResult<u64> {
    let mut all = vec![(ID, "b"), (SEQUENCE, "1"), (COMMIT, "1")];
    all.extend_from_slice(fields);
    let header = crate::tests::header(&all);
    let message = NewMessage { subject: b"foo.a", header: &header, ..NewMessage::default() };
    let mut stage = MemoryStaging.open("b")?;
    stage.store_message(message, START)?;
    bench.stream.recover_batch(&mut *stage, 0, START)
}

#[test]
fn recovering_a_staged_batch_ignores_account_limits_but_fails_on_stream_limits() {
    let context = StreamContext { resources: Arc::new(Room(0)), ..StreamContext::default() };
    let mut bench = Bench::with(one_per_subject(), context);
    recover(&mut bench, &[]).expect("stored");
    assert_eq!(bench.held(), [1]);
    recover(&mut bench, &[]).expect_err("the subject is full");
}

#[test]
fn recovering_a_batch_completes_a_large_rollup_before_the_next_message() {
    for stored_before_crash in [0, 1] {
        let limited =
            StreamConfig { max_msgs: 1_502, allow_rollup_hdrs: true, ..config(&["foo.*"]) };
        let mut bench = Bench::new(limited);
        bench.put("foo.oldest");
        (0..1_500).for_each(|_| _ = bench.put("foo.a"));

        let rollup = crate::tests::header(&[(ID, "b"), (SEQUENCE, "1"), ("Nats-Rollup", "sub")]);
        let commit = crate::tests::header(&[(ID, "b"), (SEQUENCE, "2"), (COMMIT, "1")]);
        let first = NewMessage { subject: b"foo.a", header: &rollup, ..NewMessage::default() };
        let last = NewMessage { subject: b"foo.b", header: &commit, ..NewMessage::default() };
        if stored_before_crash == 1 {
            bench.stream.store.with(|store| store.store_message(first, START)).expect("room");
            bench.stream.last_sequence = bench.stream.last_sequence.next();
        }
        let mut stage = MemoryStaging.open("b").expect("a store");
        for message in [first, last] {
            stage.store_message(message, START).expect("room");
        }
        bench.stream.recover_batch(&mut *stage, stored_before_crash, START).expect("stored");
        assert_eq!(bench.held(), [1, 1_502, 1_503]);
    }
}

#[test]
fn recovering_a_staged_batch_strips_the_nats_request_info_header() {
    let mut bench = Bench::new(atomic());
    recover(&mut bench, &[("Nats-Request-Info", "{}")]).expect("stored");
    assert!(!bench.header_of(1).contains("Nats-Request-Info"));
}

#[test]
fn counter_increments_accumulate_within_a_batch() {
    let mut bench = Bench::new(StreamConfig { allow_msg_counter: true, ..atomic() });
    bench.put_with("foo.a", &[("Nats-Incr", "10")], "");
    commit(
        &mut bench,
        &[
            ("foo.a", &[("Nats-Incr", "1")]),
            ("foo.b", &[("Nats-Incr", "5")]),
            ("foo.a", &[("Nats-Incr", "2")]),
        ],
    );
    assert_eq!(bench.payload_of(4), r#"{"val":"13"}"#);
    assert_eq!(bench.payload_of(3), r#"{"val":"5"}"#);
    let response = commit(&mut bench, &[("foo.a", &[("Nats-Incr", "1")]), ("foo.a", &[])]);
    is_error(&response, ErrorKind::MessageIncrMissing);
    // The increments of the failed batch are forgotten.
    commit(&mut bench, &[("foo.a", &[("Nats-Incr", "1")])]);
    assert_eq!(bench.payload_of(5), r#"{"val":"14"}"#);
}

#[test]
fn later_message_of_a_batch_can_cancel_a_schedule_from_the_same_batch() {
    let mut bench = Bench::new(StreamConfig { allow_msg_schedules: true, ..atomic() });
    let schedule: &[(&str, &str)] =
        &[("Nats-Schedule", "@every 1h"), ("Nats-Schedule-Target", "foo.t")];
    let ends: &[(&str, &str)] = &[("Nats-Schedule-Next", "purge"), ("Nats-Scheduler", "foo.s")];
    let response = commit(&mut bench, &[("foo.s", &[]), ("foo.t", ends)]);
    is_error(&response, ErrorKind::MessageSchedulesSchedulerInvalid);
    commit(&mut bench, &[("foo.s", schedule), ("foo.t", ends)]);
    assert_eq!(bench.held(), [2]);
}

struct Room(u64);

impl Resources for Room {
    fn server_exhausted(&self, _storage: jetstream_api::config::StorageType) -> bool {
        false
    }

    fn account_allows(
        &self,
        _storage: jetstream_api::config::StorageType,
        _replicas: i64,
        bytes: u64,
    ) -> Result<(), ApiError> {
        if bytes > self.0 { Err(ErrorKind::AccountResourcesExceeded.into()) } else { Ok(()) }
    }
}

#[test]
fn batch_that_exceeds_the_account_limit_stores_no_message() {
    let context = StreamContext { resources: Arc::new(Room(200)), ..StreamContext::default() };
    let mut bench = Bench::with(atomic(), context);
    let response = commit(&mut bench, &[("foo.a", &[]), ("foo.b", &[]), ("foo.c", &[])]);
    is_error(&response, ErrorKind::AccountResourcesExceeded);
    assert_eq!(bench.held(), [] as [u64; 0]);
}

#[test]
fn interleaved_batches_are_committed_independently() {
    let mut bench = Bench::new(atomic());
    add(&mut bench, "a", 1, &[]);
    add(&mut bench, "b", 1, &[]);
    bench.put("foo.z");
    add(&mut bench, "b", 2, &[(COMMIT, "1")]);
    assert_eq!(
        add(&mut bench, "a", 2, &[(COMMIT, "1")]),
        r#"{"stream":"S","seq":5,"batch":"a","count":2}"#
    );
}

// Fast batches.

/// Publishes one message of a fast batch, and gives the texts of all answers.
fn send(bench: &mut Bench, place: &str, fields: &[(&str, &str)]) -> Vec<String> {
    let reply = format!("r.{place}.$FI");
    let (_, sent) = bench.publish_all("foo.a", fields, "", &reply);
    sent.into_iter()
        .map(|message| {
            assert_eq!(message.subject, reply);
            String::from_utf8(message.payload.to_vec()).expect("text")
        })
        .collect()
}

fn ack(sequence: u64, messages: u16) -> String {
    format!(r#"{{"type":"ack","seq":{sequence},"msgs":{messages}}}"#)
}

fn end(sequence: u64, count: u64) -> Vec<String> {
    vec![format!(r#"{{"stream":"S","seq":{sequence},"batch":"b","count":{count}}}"#)]
}

#[test]
fn fast_batch_is_acknowledged_at_intervals() {
    let mut bench = Bench::new(fast());
    assert_eq!(send(&mut bench, "b.2.fail.1.0", &[]), [ack(0, 2)]);
    assert_eq!(send(&mut bench, "b.2.fail.2.1", &[]), [ack(2, 2)]);
    assert_eq!(send(&mut bench, "b.2.fail.3.1", &[]), [] as [String; 0]);
    assert_eq!(send(&mut bench, "b.2.fail.4.1", &[]), [ack(4, 2)]);
    assert_eq!(send(&mut bench, "b.2.fail.5.2", &[]), end(5, 5));
    assert_eq!(bench.held(), [1, 2, 3, 4, 5]);
    assert_eq!(bench.stream.open_batches(), (0, 0));
}

#[test]
fn fast_batch_can_end_without_a_message() {
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.fail.1.0", &[]);
    assert_eq!(send(&mut bench, "b.9.fail.2.3", &[]), end(1, 1));
    assert_eq!(send(&mut bench, "b.9.fail.1.2", &[]), end(2, 1), "a batch of one");
    assert_eq!(bench.held(), [1, 2]);
}

#[test]
fn ack_interval_grows_gradually_while_another_fast_batch_is_open() {
    let mut bench = Bench::new(fast());
    send(&mut bench, "other.9.ok.1.0", &[]);
    assert_eq!(send(&mut bench, "b.5.ok.1.0", &[]), [ack(0, 1), ack(1, 2)]);
    assert_eq!(send(&mut bench, "b.5.ok.2.1", &[]), [] as [String; 0]);
    assert_eq!(send(&mut bench, "b.5.ok.3.1", &[]), [ack(3, 4)]);
}

#[test]
fn sequence_gap_is_reported_and_ends_a_fast_batch_in_fail_mode() {
    let gap =
        |expected, received| format!(r#"{{"type":"gap","last_seq":{expected},"seq":{received}}}"#);
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.ok.1.0", &[]);
    assert_eq!(send(&mut bench, "b.9.ok.4.1", &[]), [gap(2, 4)]);
    assert_eq!(send(&mut bench, "b.9.ok.5.2", &[]), end(3, 5));
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.fail.1.0", &[]);
    let mut responses = vec![gap(2, 4)];
    responses.extend(end(1, 1));
    assert_eq!(send(&mut bench, "b.9.fail.4.1", &[]), responses);
    is_error(&send(&mut bench, "b.9.fail.5.1", &[])[0], ErrorKind::BatchPublishUnknownBatchId);
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.ok.1.0", &[]);
    send(&mut bench, "b.9.ok.5.1", &[]);
    assert_eq!(send(&mut bench, "b.9.ok.3.1", &[]), end(2, 5), "going back ends any batch");
    assert_eq!(bench.held(), [1, 2]);
}

#[test]
fn a_fast_batch_ping_is_answered_with_the_latest_ack_and_any_gap() {
    let gap = r#"{"type":"gap","last_seq":3,"seq":8}"#;
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.2.ok.1.0", &[]);
    send(&mut bench, "b.2.ok.2.1", &[]);
    assert_eq!(send(&mut bench, "b.2.ok.2.4", &[]), [ack(2, 2)]);
    assert_eq!(send(&mut bench, "b.2.ok.7.4", &[]), [gap.to_owned(), ack(6, 2)]);
    assert_eq!(send(&mut bench, "b.2.ok.8.1", &[]), [ack(8, 2)]);
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.2.fail.1.0", &[]);
    send(&mut bench, "b.2.fail.2.1", &[]);
    let mut responses = vec![gap.to_owned()];
    responses.extend(end(2, 2));
    assert_eq!(send(&mut bench, "b.2.fail.7.4", &[]), responses);
}

#[test]
fn refused_message_is_reported_and_ends_a_fast_batch_in_fail_mode() {
    let wrong = &[("Nats-Expected-Stream", "T")][..];
    let told = |number| {
        format!(
            "{{\"type\":\"err\",\"seq\":{number},\"error\":{{\"code\":400,\"err_code\":10060,\
             \"description\":\"expected stream does not match\"}}}}"
        )
    };
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.ok.1.0", &[]);
    assert_eq!(send(&mut bench, "b.9.ok.2.1", wrong), [told(2)]);
    assert_eq!(send(&mut bench, "b.9.ok.3.2", &[]), end(2, 3));
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.fail.1.0", &[]);
    let mut responses = vec![told(2)];
    responses.extend(end(1, 1));
    assert_eq!(send(&mut bench, "b.9.fail.2.1", wrong), responses);
    let mut bench = Bench::new(fast());
    let responses = send(&mut bench, "b.9.fail.1.0", wrong);
    assert_eq!(responses[0], ack(0, 9));
    is_error(&responses[1], ErrorKind::StreamNotMatch);
    assert_eq!((responses.len(), bench.stream.open_batches()), (2, (0, 0)));
}

#[test]
fn error_on_the_committing_message_still_ends_the_batch() {
    let wrong = &[("Nats-Expected-Last-Sequence", "100")][..];
    for (gap, commit) in [("fail", 2), ("ok", 2), ("ok", 3)] {
        let mut bench = Bench::new(fast());
        assert_eq!(send(&mut bench, &format!("b.0.{gap}.1.0"), &[]), [ack(0, 10)]);
        let mut responses = send(&mut bench, &format!("b.0.{gap}.{commit}.2"), wrong);
        if commit == 3 {
            assert_eq!(responses.remove(0), r#"{"type":"gap","last_seq":2,"seq":3}"#);
        }
        assert!(responses[0].starts_with(&format!(r#"{{"type":"err","seq":{commit},"#)));
        assert!(responses[0].contains("wrong last sequence: 1"));
        assert_eq!(responses[1..], end(1, commit - 1));
        assert_eq!(bench.stream.open_batches(), (0, 0));
    }
}

#[test]
fn a_failed_fast_batch_that_stored_only_duplicates_reports_stream_sequence_zero() {
    let mut bench = Bench::new(fast());
    bench.put_with("foo.z", &[("Nats-Msg-Id", "x")], "");
    assert_eq!(send(&mut bench, "b.2.fail.1.0", &[("Nats-Msg-Id", "x")]), [ack(0, 2)]);
    let responses = send(&mut bench, "b.2.fail.2.1", &[("Nats-Expected-Last-Sequence", "100")]);
    assert!(responses[0].starts_with(r#"{"type":"err","seq":2,"#));
    assert_eq!(responses[1..], end(0, 1));
}

#[test]
fn every_message_of_a_batch_may_be_a_duplicate() {
    let id = [("Nats-Msg-Id", "x")];
    let mut bench = Bench::new(fast());
    bench.put_with("foo.z", &id, "");
    assert_eq!(send(&mut bench, "b.3.fail.1.0", &id), [ack(0, 3)]);
    assert_eq!(send(&mut bench, "b.3.fail.2.1", &id), [] as [String; 0]);
    assert_eq!(send(&mut bench, "b.3.fail.3.1", &id), [ack(3, 3)]);
    assert_eq!(send(&mut bench, "b.3.fail.4.1", &id), [] as [String; 0]);
    assert_eq!(send(&mut bench, "b.3.fail.5.2", &id), end(0, 5));
    // The first message is stored, the second repeats it.
    let id = [("Nats-Msg-Id", "y")];
    send(&mut bench, "b.9.fail.1.0", &id);
    send(&mut bench, "b.9.fail.2.1", &id);
    assert_eq!(send(&mut bench, "b.9.fail.3.3", &[]), end(2, 2));
}

#[test]
fn batch_sequence_that_would_overflow_is_refused() {
    for operation in [2, 3] {
        let mut bench = Bench::new(fast());
        assert_eq!(send(&mut bench, "b.1.ok.1.0", &[]), [ack(0, 1), ack(1, 1)]);
        let last = u64::MAX - 1;
        let gap = format!(r#"{{"type":"gap","last_seq":2,"seq":{last}}}"#);
        assert_eq!(send(&mut bench, &format!("b.1.ok.{last}.1"), &[]), [gap, ack(last, 1)]);
        let responses = send(&mut bench, &format!("b.1.ok.{}.{operation}", u64::MAX), &[]);
        is_error(&responses[0], ErrorKind::BatchPublishInvalidPattern);
    }
}

#[test]
fn fast_batches_are_bounded_over_all_streams() {
    let batch_count = Arc::new(BatchCount::default());
    let batches = BatchLimits { fast_total: 1, ..BatchLimits::default() };
    let context =
        || StreamContext { batches, batch_count: batch_count.clone(), ..StreamContext::default() };
    let (mut one, mut other) = (Bench::with(fast(), context()), Bench::with(fast(), context()));
    send(&mut one, "b.9.ok.1.0", &[]);
    is_error(&send(&mut other, "b.9.ok.1.2", &[])[0], ErrorKind::BatchPublishTooManyInflight);
    one.wait(seconds(11));
    is_error(&send(&mut one, "b.9.ok.2.2", &[])[0], ErrorKind::BatchPublishUnknownBatchId);
    assert_eq!(send(&mut other, "b.9.ok.1.2", &[]), end(1, 1));
}

#[test]
fn duplicate_messages_count_towards_a_fast_batch() {
    let id = |id: &'static str| [("Nats-Msg-Id", id)];
    let mut bench = Bench::new(fast());
    bench.put_with("foo.z", &id("x"), "");
    send(&mut bench, "b.2.ok.1.0", &id("y"));
    assert_eq!(send(&mut bench, "b.2.ok.2.1", &id("x")), [ack(2, 2)]);
    assert_eq!(send(&mut bench, "b.2.ok.3.2", &id("z")), end(3, 3));
    let mut bench = Bench::new(fast());
    bench.put_with("foo.z", &id("x"), "");
    send(&mut bench, "b.9.ok.1.0", &id("x"));
    assert_eq!(send(&mut bench, "b.9.ok.2.3", &[]), end(0, 1), "nothing but repetitions");
    assert_eq!(
        send(&mut bench, "b.9.fail.1.2", &id("x")),
        [r#"{"stream":"S","seq":1,"duplicate": true,"batch":"b","count":1}"#]
    );
}

#[test]
fn fast_batch_errors_are_checked_in_order() {
    let mut bench = Bench::new(config(&["foo.*"]));
    is_error(&send(&mut bench, "b.9.x.1.0", &[])[0], ErrorKind::BatchPublishDisabled);
    let mut bench = Bench::new(fast());
    is_error(&send(&mut bench, "b.9.x.1.0", &[])[0], ErrorKind::BatchPublishInvalidPattern);
    let long = format!("{}.9.ok.1.0", "b".repeat(65));
    is_error(&send(&mut bench, &long, &[])[0], ErrorKind::BatchPublishInvalidBatchId);
    is_error(&send(&mut bench, "b.9.ok.2.1", &[])[0], ErrorKind::BatchPublishUnknownBatchId);
    let level = [("Nats-Required-Api-Level", "6")];
    is_error(&send(&mut bench, "b.9.ok.1.0", &level)[0], ErrorKind::RequiredApiLevel);
    let level = [("Nats-Required-Api-Level", "5"), ("A", "b")];
    send(&mut bench, "b.9.ok.1.0", &level);
    assert_eq!(bench.header_of(1), "NATS/1.0\r\nA: b\r\n\r\n");
    let batches = BatchLimits { fast_per_stream: 1, ..BatchLimits::default() };
    let mut bench = Bench::with(fast(), StreamContext { batches, ..StreamContext::default() });
    send(&mut bench, "b.9.ok.1.0", &[]);
    is_error(&send(&mut bench, "c.9.ok.1.0", &[])[0], ErrorKind::BatchPublishTooManyInflight);
}

#[test]
fn silent_fast_batch_times_out_without_an_advisory() {
    let mut bench = Bench::new(fast());
    send(&mut bench, "b.9.ok.1.0", &[]);
    for number in 2..5 {
        bench.wait(seconds(9));
        send(&mut bench, &format!("b.9.ok.{number}.1"), &[]);
        assert_eq!(bench.stream.open_batches(), (0, 1), "every message gives it more time");
    }
    bench.wait(seconds(11));
    assert_eq!(bench.effects(), []);
    assert_eq!(bench.stream.open_batches(), (0, 0));
    is_error(&send(&mut bench, "b.9.ok.5.1", &[])[0], ErrorKind::BatchPublishUnknownBatchId);
    assert_eq!(send(&mut bench, "b.1000.ok.1.0", &[]), [ack(0, 500)], "no larger interval");
}

#[test]
fn fast_batch_on_a_stream_without_acks_still_gets_flow_control() {
    let mut bench = Bench::new(StreamConfig { no_ack: true, ..fast() });
    assert_eq!(send(&mut bench, "b.2.ok.1.0", &[]), [] as [String; 0]);
    assert_eq!(send(&mut bench, "b.2.ok.2.1", &[]), [ack(2, 2)]);
    assert_eq!(send(&mut bench, "b.2.ok.5.4", &[])[0], r#"{"type":"gap","last_seq":3,"seq":6}"#);
}

#[test]
fn a_fast_batch_message_without_interest_counts_in_the_final_ack_but_is_not_stored() {
    let interest = jetstream_api::config::RetentionPolicy::Interest;
    let mut bench = Bench::new(StreamConfig { retention: interest, ..fast() });
    send(&mut bench, "b.9.ok.1.0", &[]);
    assert_eq!(send(&mut bench, "b.9.ok.2.2", &[]), end(2, 2));
    assert_eq!(bench.stream.state().messages, 0);
}

proptest! {
    /// Whatever is sent in whatever order, a stream holds only complete batches, without
    /// interleaving.
    #[test]
    #[ignore = "long"]
    fn atomic_batches_are_stored_whole_or_not_at_all(
        steps in prop::collection::vec((0_usize..3, 1_u64..5, 0_u8..4), 1..60),
    ) {
        let mut bench = Bench::new(atomic());
        let mut next = [1; 3];
        let mut committed = 0;
        for (batch, number, end) in steps {
            // Usually send the next batch sequence, and occasionally an arbitrary one.
            let number = if end == 3 { number } else { next[batch] };
            let fields: &[(&str, &str)] = match end {
                1 => &[(COMMIT, "1")],
                2 => &[(COMMIT, "eob")],
                _ => &[],
            };
            let id = ["x", "y", "z"][batch];
            let response = add(&mut bench, id, number, fields);
            if response.is_empty() {
                next[batch] = number + 1;
            } else {
                next[batch] = 1;
                if !response.contains("error") {
                    committed += if end == 2 { number - 1 } else { number };
                    let expected = format!(r#"{{"stream":"S","seq":{committed},"batch":"{id}","#);
                    prop_assert!(response.starts_with(&expected), "{}", response);
                }
            }
            prop_assert_eq!(bench.stream.last_sequence(), sequence(committed));
        }
        let mut inside = None;
        for number in 1..=committed {
            let header = bench.header_of(number);
            let value = |name| jetstream_api::headers::value(header.as_bytes(), name).map(<[u8]>::to_vec);
            let (id, place) = (value(ID), value(SEQUENCE).expect("there"));
            let place: u64 = String::from_utf8(place).expect("text").parse().expect("a number");
            match &inside {
                None => prop_assert_eq!(place, 1),
                Some((current, last)) => {
                    prop_assert_eq!(&id, current);
                    prop_assert_eq!(place, last + 1);
                }
            }
            inside = if value(COMMIT).is_some() { None } else { Some((id, place)) };
        }
        prop_assert!(inside.is_none(), "the last batch is whole");
    }

    /// Whatever is sent, the stream counts what it stores, and acknowledgements never go back.
    #[test]
    #[ignore = "long"]
    fn fast_batches_acknowledge_no_more_than_was_sent(
        steps in prop::collection::vec((1_u64..12, 0_u8..5, any::<bool>()), 1..60),
    ) {
        let mut bench = Bench::new(fast());
        let mut highest = 0;
        for (number, operation, gap_ok) in steps {
            let gap = if gap_ok { "ok" } else { "fail" };
            let before = bench.stream.last_sequence();
            let reply = format!("r.b.3.{gap}.{number}.{operation}.$FI");
            let (published, sent) = bench.publish_all("foo.a", &[], "", &reply);
            let stored = u64::from(matches!(published, PublishOutcome::Stored(_)));
            prop_assert_eq!(bench.stream.last_sequence().get(), before.get() + stored);
            for message in sent {
                let json: serde_json::Value =
                    serde_json::from_slice(&message.payload).expect("json");
                if json["type"] == "ack" {
                    let acknowledged = json["seq"].as_u64().expect("a number");
                    prop_assert!(acknowledged <= 12);
                    prop_assert!(acknowledged >= highest || acknowledged == 0);
                    highest = acknowledged;
                } else {
                    highest = 0;
                }
            }
        }
    }
}

#[test]
fn each_wildcard_expectation_applies_to_its_own_subjects() {
    let mut bench = Bench::new(StreamConfig { allow_atomic: true, ..config(&["events.>"]) });
    let entities = ["x", "day.target", "entry", "day.old"];
    for entity in entities {
        bench.put(&format!("events.{entity}.balance"));
    }
    let last_of = "Nats-Expected-Last-Subject-Sequence";
    let subject = "Nats-Expected-Last-Subject-Sequence-Subject";
    let batch = [("entry", "3"), ("day.old", "4"), ("day.target", "2"), ("new", "0")];
    let responses = (1..).zip(batch).map(|(number, (entity, expected))| {
        let (own, all) = (format!("events.{entity}.balance"), format!("events.{entity}.*"));
        let mut fields = vec![(last_of, expected), (subject, all.as_str())];
        if number == batch.len() as u64 {
            fields.push((COMMIT, "1"));
        }
        add_to(&mut bench, &own, "b", number, &fields)
    });
    let committed = r#"{"stream":"S","seq":8,"batch":"b","count":4}"#;
    assert_eq!(responses.collect::<Vec<_>>(), ["", "", "", committed]);
}

#[test]
fn invalid_schedule_headers_in_a_batch_refuse_the_whole_batch() {
    let at = ("Nats-Schedule", "@at 1970-01-01T00:00:00Z");
    let cron = ("Nats-Schedule", "0 30 6 * * *");
    let target = "Nats-Schedule-Target";
    for (is_allowed, fields, kind) in [
        (false, &[at][..], ErrorKind::MessageSchedulesDisabled),
        (false, &[("Nats-Schedule", "disabled")], ErrorKind::MessageSchedulesDisabled),
        (true, &[at, ("Nats-Schedule-TTL", "1s")], ErrorKind::MessageTtlDisabled),
        (true, &[at, ("Nats-Schedule-TTL", "x")], ErrorKind::MessageSchedulesTtlInvalid),
        (true, &[at, ("Nats-Schedule-Rollup", "x")], ErrorKind::MessageSchedulesRollupInvalid),
        (true, &[("Nats-Schedule", "x")], ErrorKind::MessageSchedulesPatternInvalid),
        (
            true,
            &[cron, ("Nats-Schedule-Time-Zone", "Moon/Tycho")],
            ErrorKind::MessageSchedulesTimeZoneInvalid,
        ),
        (
            true,
            &[cron, ("Nats-Schedule-Time-Zone", "")],
            ErrorKind::MessageSchedulesTimeZoneInvalid,
        ),
        (true, &[at, (target, "out.of.reach")], ErrorKind::MessageSchedulesTargetInvalid),
        (true, &[at, (target, "foo.*")], ErrorKind::MessageSchedulesTargetInvalid),
        (true, &[at, (target, "foo.a")], ErrorKind::MessageSchedulesTargetInvalid),
    ] {
        let mut bench = Bench::new(StreamConfig { allow_msg_schedules: is_allowed, ..atomic() });
        let response = commit(&mut bench, &[("foo.x", &[]), ("foo.a", fields)]);
        is_error(&response, kind);
        assert_eq!(bench.held(), [] as [u64; 0], "{fields:?}");
    }
}

#[test]
fn a_fast_batch_starts_with_an_ack_per_message_only_if_another_fast_batch_is_open() {
    let mut bench = Bench::new(fast());
    assert_eq!(send(&mut bench, "a.1000.ok.1.0", &[]), [ack(0, 500)]);
    assert_eq!(send(&mut bench, "b.1000.ok.1.0", &[])[0], ack(0, 1));
    send(&mut bench, "a.1000.ok.2.2", &[]);
    send(&mut bench, "b.1000.ok.2.2", &[]);
    assert_eq!(send(&mut bench, "c.50.ok.1.0", &[]), [ack(0, 50)]);
    assert_eq!(send(&mut bench, "d.50.ok.1.0", &[])[0], ack(0, 1));
}
