use super::*;

const ROLLUP: &str = "Nats-Rollup";

fn bench() -> Bench {
    let mut bench = Bench::new(StreamConfig { allow_rollup_hdrs: true, ..config(&["foo.*"]) });
    for subject in ["foo.a", "foo.b", "foo.a"] {
        bench.put(subject);
    }
    bench.effects();
    bench
}

#[test]
fn subject_rollup_keeps_the_messages_of_other_subjects() {
    let mut bench = bench();
    bench.put_with("foo.a", &[(ROLLUP, "SUB")], "");
    assert_eq!(bench.held(), [2, 4]);
}

#[test]
fn rollup_all_keeps_only_the_rollup_message() {
    let mut bench = bench();
    bench.put_with("foo.a", &[(ROLLUP, "all")], "");
    assert_eq!(bench.held(), [4]);
}

#[test]
fn a_rollup_reports_a_purge_with_the_new_first_sequences_to_consumers() {
    let mut bench = bench();
    let message = InboundMessage {
        subject: Bytes::from_static(b"foo.a"),
        header: header(&[(ROLLUP, "sub")]),
        ..InboundMessage::default()
    };
    bench.stream.publish(message, START);
    let purged: Vec<StreamEffect> = bench
        .effects()
        .into_iter()
        .filter(|effect| matches!(effect, StreamEffect::Purged { .. }))
        .collect();
    assert_eq!(
        purged,
        [StreamEffect::Purged {
            filter: filter("foo.a"),
            stream_first: sequence(2),
            matching_first: sequence(4),
            last: sequence(4),
            listed: None,
        }]
    );
}

#[test]
fn rollup_needs_allow_rollup_hdrs_and_a_valid_header_value() {
    let mut bench = bench();
    let error = bench.error("foo.a", &[(ROLLUP, "Some\"")], "");
    assert_eq!(error.description, r#"rollup value invalid: "some\"""#);
    for config in [config(&["foo.*"]), StreamConfig { deny_purge: true, ..config(&["foo.*"]) }] {
        let mut bench = Bench::new(config);
        let error = bench.error("foo.a", &[(ROLLUP, "sub")], "");
        assert_eq!((error.err_code, error.code), (10111, 500));
        assert_eq!(error.description, "rollup not permitted");
    }
}

#[test]
fn sourced_rollup_is_stored_but_applied_only_if_rollups_are_allowed() {
    let sourced = || InboundMessage {
        subject: Bytes::from_static(b"foo.a"),
        header: header(&[(ROLLUP, "sub")]),
        from: Origin::Source,
        ..InboundMessage::default()
    };
    let mut denying = Bench::new(config(&["foo.*"]));
    denying.put("foo.a");
    assert_eq!(denying.stream.publish(sourced(), START), PublishOutcome::Stored(sequence(2)));
    assert_eq!(denying.held(), [1, 2]);
    let mut allowing = bench();
    allowing.stream.publish(sourced(), START);
    assert_eq!(allowing.held(), [2, 4]);
}
