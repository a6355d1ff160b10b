//! Messages that are traced, and those that are only traced.

use super::*;
use crate::context::Resources;
use jetstream_api::message::TraceOutcome;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

fn trace(
    bench: &mut Bench,
    subject: &str,
    fields: &[(&str, &str)],
    payload: &str,
    only: bool,
) -> TraceOutcome {
    let message = InboundMessage {
        subject: Bytes::copy_from_slice(subject.as_bytes()),
        reply: Bytes::from_static(b"reply"),
        header: header(fields),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        from: Origin::Client,
    };
    bench.stream.start_traced(message, only, bench.now);
    loop {
        if let Some(traced) = bench.stream.take_traced() {
            return traced;
        }
        bench.stream.next_step(bench.now);
    }
}

fn transformed() -> StreamConfig {
    let transform = jetstream_api::config::SubjectTransformConfig {
        source: "foo".to_owned(),
        destination: "bar".to_owned(),
    };
    StreamConfig { subject_transform: Some(transform), max_msg_size: 100, ..config(&["foo"]) }
}

#[test]
fn traced_message_is_stored_and_reported_under_its_transformed_subject() {
    let mut bench = Bench::new(transformed());
    let stored = TraceOutcome { subject: "bar".into(), ..TraceOutcome::default() };
    assert_eq!(trace(&mut bench, "foo", &[], "x", true), stored);
    assert_eq!(bench.stream.last_sequence(), sequence(0));
    assert_eq!(bench.sent(), []);
    assert_eq!(trace(&mut bench, "foo", &[], "x", false), stored);
    assert_eq!(bench.stream.last_sequence(), sequence(1));
    assert_eq!(bench.sent()[0].payload, r#"{"stream":"S","seq":1}"#);
}

#[test]
fn refused_publish_is_traced_with_its_error_and_not_stored() {
    let mut bench = Bench::new(transformed());
    bench.ack("foo", &[("Nats-Msg-Id", "one")], "x");
    let long = "x".repeat(200);
    for (field, value, payload, error) in [
        ("Nats-Expected-Stream", "T", "x", "expected stream does not match"),
        ("Nats-Msg-Id", "one", "x", "msgid is duplicate"),
        (
            "Nats-Expected-Last-Subject-Sequence",
            "10",
            "x",
            "last sequence by subject mismatch: 10 vs 1",
        ),
        ("Nats-Expected-Last-Sequence", "10", "x", "last sequence mismatch: 10 vs 1"),
        ("Nats-Expected-Last-Msg-Id", "two", "x", "last msgid mismatch: \"two\" vs \"one\""),
        ("Nats-Rollup", "sub", "x", "rollup not permitted"),
        ("Nats-TTL", "1s", "x", "message TTL disabled"),
        ("A", "b", &long, "maximum payload exceeded"),
    ] {
        for only in [true, false] {
            let traced = trace(&mut bench, "foo", &[(field, value)], payload, only);
            let wanted = TraceOutcome { error: error.to_owned(), ..TraceOutcome::default() };
            assert_eq!(traced, wanted, "{field} {only}");
            assert_eq!(bench.sent().len(), 1, "{field}: the publisher is told");
        }
    }
    assert_eq!(bench.stream.last_sequence(), sequence(1));
    let mut allowing = Bench::new(StreamConfig { allow_rollup_hdrs: true, ..transformed() });
    let traced = trace(&mut allowing, "foo", &[("Nats-Rollup", "wrong")], "x", true);
    assert_eq!(traced.error, "rollup value invalid: \"wrong\"");
}

#[test]
fn trace_reports_that_no_consumer_wants_a_message() {
    let interest = StreamConfig {
        retention: jetstream_api::config::RetentionPolicy::Interest,
        ..config(&["foo"])
    };
    let mut bench = Bench::new(interest);
    let wanted =
        TraceOutcome { subject: "foo".into(), no_interest: true, ..TraceOutcome::default() };
    assert_eq!(trace(&mut bench, "foo", &[], "x", true), wanted);
    assert_eq!(bench.stream.last_sequence(), sequence(0));
    assert_eq!(trace(&mut bench, "foo", &[], "x", false), wanted);
    assert_eq!(bench.stream.last_sequence(), sequence(1));
}

#[test]
fn server_limits_also_apply_to_trace_only_messages() {
    #[derive(Default)]
    struct Switch(AtomicBool);
    impl Resources for Switch {
        fn server_exhausted(&self, _: StorageType) -> bool {
            self.0.load(Ordering::Relaxed)
        }
        fn account_allows(&self, _: StorageType, _: i64, _: u64) -> Result<(), ApiError> {
            Ok(())
        }
    }
    let switch = Arc::new(Switch::default());
    let context = StreamContext { resources: switch.clone(), ..StreamContext::default() };
    let mut bench = Bench::with(config(&["foo"]), context);
    switch.0.store(true, Ordering::Relaxed);
    for only in [true, false] {
        let traced = trace(&mut bench, "foo", &[], "x", only);
        assert_eq!(traced.error, "insufficient resources (10023)");
        assert_eq!(traced.subject, "");
    }
}

#[test]
fn message_refused_by_the_store_is_traced_with_its_subject() {
    let full = StreamConfig {
        max_msgs: 1,
        discard: jetstream_api::config::DiscardPolicy::New,
        ..config(&["foo"])
    };
    let mut bench = Bench::new(full);
    bench.ack("foo", &[], "x");
    let traced = trace(&mut bench, "foo", &[], "x", false);
    assert_eq!((&traced.subject[..], &*traced.error), (&b"foo"[..], "maximum messages exceeded"));
}

#[test]
fn trace_only_message_does_not_start_a_batch() {
    let batches = StreamConfig { allow_atomic: true, ..config(&["foo"]) };
    let mut bench = Bench::new(batches);
    let fields = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1")];
    assert_eq!(trace(&mut bench, "foo", &fields, "x", true).error, "");
    let next = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "2")];
    let (published, _) = bench.publish_all("foo", &next, "x", "");
    assert!(matches!(published, PublishOutcome::Refused(_)), "{published:?}");
    assert_eq!(trace(&mut bench, "foo", &fields, "x", false).subject, "foo");
}

#[test]
fn a_traced_message_does_not_use_the_disk_reserve() {
    struct FullDisk;

    impl Resources for FullDisk {
        fn server_exhausted(&self, _: StorageType) -> bool {
            false
        }

        fn is_disk_full(&self) -> bool {
            true
        }

        fn account_allows(&self, _: StorageType, _: i64, _: u64) -> Result<(), ApiError> {
            Ok(())
        }
    }

    let context = StreamContext { resources: Arc::new(FullDisk), ..StreamContext::default() };
    let mut bench = Bench::with(config(&["foo"]), context);
    bench.stream.config.storage = StorageType::File;
    for only in [true, false] {
        assert_eq!(trace(&mut bench, "foo", &[], "x", only).error, "no space left on device");
    }
    assert_eq!(bench.stream.last_sequence(), sequence(0));
}
