//! A message that arrives through an import may affect only the imported subjects. In earlier
//! versions, an account that could publish on one subject of a stream could also purge, copy and
//! write all other subjects.

use super::*;
use jetstream_api::stream::reach::Reach;

const INFO: &str = "Nats-Request-Info";
const OWN: (&str, &str) = (INFO, r#"{"acc":"B","imports":["s.own.*"]}"#);
const ALL: (&str, &str) = ("Nats-Rollup", "all");

fn bench() -> Bench {
    let mut bench = Bench::new(StreamConfig {
        allow_rollup_hdrs: true,
        allow_msg_schedules: true,
        allow_atomic: true,
        ..config(&["s.>", "t"])
    });
    bench.put("s.other");
    bench.put("s.own.a");
    bench
}

#[test]
fn rollup_through_an_import_is_limited_to_the_imported_subjects() {
    let mut bench = bench();
    for info in [OWN.1, r#"{"imports":[]}"#, r#"{"imports":["s.*","t"]}"#] {
        assert_eq!(bench.code("s.own.a", &[ALL, (INFO, info)]), 10111, "{info}");
    }
    let batch = [
        ("Nats-Batch-Id", "b"),
        ("Nats-Batch-Sequence", "1"),
        ("Nats-Batch-Commit", "1"),
        ALL,
        OWN,
    ];
    assert!(bench.ack("s.own.a", &batch, "").contains("10111"));

    bench.put_with("s.own.a", &[("Nats-Rollup", "sub"), OWN], "");
    assert_eq!(bench.held(), [1, 3]);
    for info in [r#"{"imports":["t","s.>"]}"#, r#"{"acc":"B"}"#] {
        let stored = bench.put_with("s.own.a", &[ALL, (INFO, info)], "");
        assert_eq!(bench.held(), [stored]);
        assert!(!bench.header_of(stored).contains(INFO));
    }
}

#[test]
fn schedule_through_an_import_is_limited_to_the_imported_subjects() {
    let schedule = |target: &'static str, source: &'static str| {
        [
            ("Nats-Schedule", "@every 1h"),
            ("Nats-Schedule-Target", target),
            ("Nats-Schedule-Source", source),
            OWN,
        ]
    };
    let cancel =
        |subject: &'static str| [("Nats-Schedule-Next", "purge"), ("Nats-Scheduler", subject), OWN];
    let mut bench = bench();
    assert_eq!(bench.code("s.own.timer", &schedule("s.other", "s.own.a")), 10190);
    assert_eq!(bench.code("s.own.timer", &schedule("s.own.b", "s.other")), 10203);
    assert_eq!(bench.code("s.own.b", &cancel("s.timer")), 10212);

    bench.put_with("s.own.timer", &schedule("s.own.b", "s.own.a"), "");
    bench.put_with("s.own.b", &cancel("s.own.timer"), "");
    assert_eq!(bench.held(), [1, 2, 4]);
}

#[test]
fn only_imports_that_cover_a_rollup_or_schedule_target_are_listed_for_a_message() {
    let imports: Vec<String> = (0..1_000).map(|n| format!("s.{n}.*")).collect();
    let listed = |field: (&str, &str)| {
        let block = header(&[field]);
        let reach = Reach::of(&block)?;
        Some(reach.select(imports.iter().map(String::as_bytes)).len())
    };
    assert_eq!(listed(("Nats-Rollup", "SUB")), None);
    assert_eq!(listed(("Nats-Schedule-Target", "s.999.a")), Some(1));
    assert_eq!(listed(("Nats-Schedule-Target", "t")), Some(0));
    assert_eq!(listed(ALL), Some(32));
}
