use super::*;
use crate::context::Resources;
use jetstream_api::error::ErrorKind;

const SCHEDULE: &str = "Nats-Schedule";
const TARGET: &str = "Nats-Schedule-Target";
const SOURCE: &str = "Nats-Schedule-Source";
const NEXT: &str = "Nats-Schedule-Next";
const SCHEDULER: &str = "Nats-Scheduler";

fn scheduled() -> StreamConfig {
    StreamConfig { allow_msg_schedules: true, ..config(&["s.*", "t.*"]) }
}

#[test]
fn schedule_headers_are_checked_in_order() {
    let mut bench = Bench::new(scheduled());
    let at = (SCHEDULE, "@every 1h");
    let to = (TARGET, "t.a");
    let long = "*,".repeat(600) + "* * * * * *";
    for (fields, err_code) in [
        (&[("Nats-Schedule-Time-Zone", "Nowhere/Land"), (SCHEDULE, "x")][..], 10223),
        (&[("Nats-Schedule-Time-Zone", ""), (SCHEDULE, "x")], 10223),
        (&[(SCHEDULE, "every now and then")], 10189),
        (&[at, ("Nats-Schedule-Time-Zone", "Europe/Berlin")], 10189),
        (&[at, ("Nats-Schedule-TTL", "x"), ("Nats-Schedule-Rollup", "all")], 10191),
        (&[at, ("Nats-Schedule-TTL", "1s"), ("Nats-Schedule-Rollup", "all")], 10192),
        (&[at, ("Nats-Schedule-TTL", "1s")], 10166),
        (&[(SCHEDULE, long.as_str()), to], 10189),
        (&[at], 10190),
        (&[at, (TARGET, "t.*")], 10190),
        (&[at, (TARGET, "s.a")], 10190),
        (&[at, (TARGET, "elsewhere"), (SOURCE, "t.*")], 10203),
        (&[at, (TARGET, "elsewhere")], 10190),
        (&[at, to, (SOURCE, "t.a")], 10203),
        (&[at, to, (SOURCE, "s.a")], 10203),
        (&[at, to, (SOURCE, "elsewhere")], 10203),
        (&[at, to, ("Nats-Rollup", "all")], 10192),
        (&[(NEXT, "soon"), (SCHEDULER, "s.b")], 10212),
        (&[(NEXT, "purge")], 10212),
        (&[(NEXT, "purge"), (SCHEDULER, "s.a")], 10212),
        (&[(NEXT, "purge"), (SCHEDULER, "s.*")], 10212),
        (&[(SCHEDULER, "s.b")], 10212),
    ] {
        assert_eq!(bench.code("s.a", fields), err_code, "{fields:?}");
    }
    let mut plain = Bench::new(config(&["s.*", "t.*"]));
    for fields in [
        &[at, to][..],
        &[(SCHEDULE, "x")],
        &[(SCHEDULE, "x"), ("Nats-Schedule-Time-Zone", "?")],
        &[(NEXT, "purge"), (SCHEDULER, "s.b")],
    ] {
        assert_eq!(plain.code("s.a", fields), 10188, "{fields:?}");
    }
}

/// Regression test: an interest stream acknowledged a schedule whose subject no consumer was
/// interested in, and then dropped the schedule.
#[test]
fn an_interest_stream_refuses_a_schedule_that_it_would_not_keep() {
    let retention = jetstream_api::config::RetentionPolicy::Interest;
    let mut bench = Bench::new(StreamConfig { retention, allow_atomic: true, ..scheduled() });
    let schedule = [(SCHEDULE, "@every 1h"), (TARGET, "t.a")];
    let batch = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "1")];

    bench.interested_in(&["t.a"]);
    assert_eq!(bench.code("s.a", &schedule), 10051);
    let reply = bench.ack("s.a", &[&schedule[..], &batch[..]].concat(), "");
    assert!(reply.contains("10051"), "{reply}");

    bench.interested_in(&["s.a", "t.a"]);
    assert_eq!(bench.put_with("s.a", &schedule, ""), 1);
}

#[test]
fn new_schedule_replaces_the_previous_schedule_on_its_subject() {
    let mut bench = Bench::new(scheduled());
    bench.put_with("s.a", &[(SCHEDULE, "@every 1h"), (TARGET, "t.a")], "one");
    bench.put_with("s.a", &[(SCHEDULE, "@every 1h"), (TARGET, "t.a")], "two");
    assert_eq!(bench.held(), [2]);
    assert_eq!(
        bench.header_of(2),
        "NATS/1.0\r\nNats-Schedule: @every 1h\r\nNats-Schedule-Target: t.a\r\n\
         Nats-Rollup: sub\r\n\r\n"
    );
}

#[test]
fn one_shot_schedule_fires_once_and_is_removed() {
    let mut bench = Bench::new(scheduled());
    let at = START.wall.saturating_add(seconds(5)).to_string();
    bench.put_with("s.a", &[(SCHEDULE, &format!("@at {at}")), (TARGET, "t.a"), ("A", "b")], "x");
    bench.wait(seconds(4));
    assert_eq!(bench.held(), [1]);
    bench.wait(seconds(2));
    assert_eq!(bench.held(), [2]);
    let fired = bench.load(2);
    assert_eq!((fired.subject(), fired.payload()), (&b"t.a"[..], &b"x"[..]));
    assert_eq!(
        bench.header_of(2),
        "NATS/1.0\r\nA: b\r\nNats-Scheduler: s.a\r\nNats-Schedule-Next: purge\r\n\r\n"
    );
    bench.wait(seconds(60));
    assert_eq!(bench.held(), [2]);
}

#[test]
fn repeating_schedule_fires_until_it_is_ended() {
    let mut bench = Bench::new(scheduled());
    bench.put_with("s.a", &[(SCHEDULE, "@every 10s"), (TARGET, "t.a")], "");
    bench.wait(seconds(25));
    assert_eq!(bench.held(), [1, 2, 3]);
    // A request to end a schedule fails if the named subject holds an ordinary message.
    assert_eq!(bench.code("t.b", &[(NEXT, "purge"), (SCHEDULER, "t.a")]), 10212);
    bench.put_with("t.b", &[(NEXT, "purge"), (SCHEDULER, "s.a")], "");
    assert_eq!(bench.held(), [2, 3, 4]);
    bench.wait(seconds(60));
    assert_eq!(bench.held(), [2, 3, 4]);
}

/// The reason why a stream refuses all messages.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Limit {
    Lifted,
    Server,
    Account,
    Disk,
    MessageSize,
}

impl Resources for Limit {
    fn server_exhausted(&self, _: StorageType) -> bool {
        *self == Limit::Server
    }

    fn is_disk_full(&self) -> bool {
        *self == Limit::Disk
    }

    fn account_allows(&self, _: StorageType, _: i64, _: u64) -> Result<(), ApiError> {
        if *self == Limit::Account {
            return Err(ErrorKind::AccountResourcesExceeded.into());
        }
        Ok(())
    }
}

fn set_limit(stream: &mut Stream, limit: Limit) {
    stream.context.resources = std::sync::Arc::new(limit);
    stream.config.max_msg_size = if limit == Limit::MessageSize { 10 } else { -1 };
    stream.config.storage =
        if limit == Limit::Disk { StorageType::File } else { StorageType::Memory };
}

#[test]
fn scheduled_messages_refused_by_a_limit_are_published_once_the_limit_is_lifted() {
    for limit in [Limit::Server, Limit::Account, Limit::Disk, Limit::MessageSize] {
        let mut bench = Bench::new(scheduled());
        let once = format!("@at {}", START.wall.saturating_add(seconds(5)));
        bench.put_with("s.a", &[(SCHEDULE, "@every 10s"), (TARGET, "t.a")], "again");
        bench.put_with("s.b", &[(SCHEDULE, once.as_str()), (TARGET, "t.b")], "once");
        set_limit(&mut bench.stream, limit);
        bench.wait(seconds(95));
        assert_eq!(bench.held(), [1, 2], "{limit:?}");

        // The refused firings are retried at 100 s and 105 s, and the repeating schedule fires
        // again at 115 s.
        set_limit(&mut bench.stream, Limit::Lifted);
        bench.wait(seconds(25));
        assert_eq!(bench.held(), [1, 3, 4, 5], "{limit:?}");
        assert_eq!([3, 4, 5].map(|number| bench.payload_of(number)), ["once", "again", "again"]);
    }
}

#[test]
fn message_on_the_subject_of_a_schedule_cancels_it() {
    let mut bench = Bench::new(scheduled());
    bench.put_with("s.a", &[(SCHEDULE, "@every 10s"), (TARGET, "t.a")], "");
    bench.put("s.a");
    bench.wait(seconds(60));
    assert_eq!(bench.held(), [1, 2]);
}

#[test]
fn last_message_of_an_expired_subject_leaves_a_marker() {
    let mut bench = Bench::new(StreamConfig {
        max_age: 10_000_000_000,
        subject_delete_marker_ttl: 60_000_000_000,
        ..config(&["foo.*"])
    });
    bench.put("foo.a");
    bench.put("foo.b");
    bench.wait(seconds(5));
    bench.put("foo.a");
    bench.wait(seconds(8));
    // The older message of `foo.a` was simply removed; the only message of `foo.b` was replaced by
    // a marker.
    assert_eq!(bench.held(), [3, 4]);
    assert_eq!(bench.load(4).subject(), b"foo.b");
    assert_eq!(
        bench.header_of(4),
        "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: 1m0s\r\nNats-Rollup: sub\r\n\r\n"
    );
    bench.wait(seconds(5));
    assert_eq!(bench.held(), [4, 5]);
    bench.wait(seconds(120));
    assert_eq!(bench.held(), [] as [u64; 0]);
}

#[test]
fn a_message_ttl_is_raised_to_the_delete_marker_ttl_unless_max_msgs_per_subject_is_1() {
    let marked = |max_msgs_per_subject| {
        Bench::new(StreamConfig {
            max_msgs_per_subject,
            subject_delete_marker_ttl: 60_000_000_000,
            ..config(&["foo"])
        })
    };
    let mut bench = marked(-1);
    bench.put_with("foo", &[("Nats-TTL", "5s"), ("A", "b")], "");
    assert_eq!(bench.header_of(1), "NATS/1.0\r\nA: b\r\nNats-TTL: 60\r\n\r\n");
    bench.put_with("foo", &[("Nats-TTL", "2m")], "");
    assert_eq!(bench.header_of(2), "NATS/1.0\r\nNats-TTL: 2m\r\n\r\n");
    let mut bench = marked(1);
    bench.put_with("foo", &[("Nats-TTL", "5s")], "");
    assert_eq!(bench.header_of(1), "NATS/1.0\r\nNats-TTL: 5s\r\n\r\n");
}
