//! No request and no message may make a turn of the engine long. Each part of the API, each field
//! of a configuration and each header is tested with the costliest content that we know of. The
//! tests measure the work of each call of the engine in steps ([`jetstream_util::work_counter`]),
//! without the work of jobs.
//!
//! The inputs are a fifth of a megabyte in size, and may take a quarter of the steps that are
//! allowed for a megabyte. Superlinear costs still show at that size, and the test finishes sooner.
//!
//! One message of 40 bytes once stopped JetStream for seconds, for all accounts.

use super::*;
use jetstream_api::headers;
use jetstream_store::file::archive::{ArchiveWriter, Entry};
use jetstream_store::file::compression::StreamEncoder;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;

/// The number of steps that one call of the engine may take for a megabyte of input, which
/// corresponds to some ten milliseconds.
pub(crate) const MAX_STEPS: u64 = 2_500_000;
const LENGTH: usize = 200_000;

impl Bench {
    /// Serves a message completely, and returns the steps of the longest call of the engine.
    pub(crate) fn longest_turn(&mut self, subject: &str, header: &str, body: &str) -> u64 {
        self.longest_turn_in("$G", subject, header, body)
    }

    pub(crate) fn longest_turn_in(
        &mut self,
        account: &str,
        subject: &str,
        header: &str,
        body: &str,
    ) -> u64 {
        let matching = |(a, s, _): &&(String, String, Target)| {
            a == account && match_literal(subject.as_bytes(), s.as_bytes())
        };
        let targets: Vec<Target> =
            self.world.subscriptions.iter().filter(matching).map(|(.., t)| *t).collect();
        assert!(!targets.is_empty(), "nobody takes {subject}");
        let message = Incoming {
            subject: Bytes::copy_from_slice(subject.as_bytes()),
            reply: Bytes::from_static(b"_INBOX.costs"),
            header: Bytes::copy_from_slice(header.as_bytes()),
            payload: Bytes::copy_from_slice(body.as_bytes()),
        };
        let Bench { engine, world, now, .. } = self;
        let mut longest = 0;
        let mut turn = |call: &mut dyn FnMut()| longest = longest.max(work_counter::of(call).0);
        for target in targets {
            let message = message.clone();
            turn(&mut || {
                engine.received(target, account, message.clone(), &NoRequester, *now, world);
            });
        }
        loop {
            if engine.next_deadline().is_some_and(|at| at <= now.steady) {
                turn(&mut || engine.tick(*now, world));
            }
            turn(&mut || engine.start_commit(*now, world));
            while let Some(job) = engine.next_job() {
                job.run();
                turn(&mut || engine.finish(&job, *now, world));
            }
            let is_due = engine.next_deadline().is_some_and(|at| at <= now.steady);
            if !(is_due || engine.has_work() || engine.has_uncommitted() || engine.has_jobs()) {
                return longest;
            }
            turn(&mut || engine.work(*now, world));
        }
    }

    fn check_costs(&mut self, what: &str, subject: &str, header: &str, body: &str) {
        let longest = self.longest_turn(subject, header, body);
        let max = if body.len() > 3 * LENGTH / 2 { MAX_STEPS } else { MAX_STEPS / 4 };
        assert!(longest <= max, "{what}: {longest} steps in one turn");
    }
}

/// Returns a JSON list with enough generated texts to reach `LENGTH` bytes.
fn list(text: impl Fn(usize) -> String) -> String {
    let (mut list, mut count) = ("[".to_owned(), 0);
    while list.len() < LENGTH {
        list.push_str(&text(count));
        list.push(',');
        count += 1;
    }
    list.pop();
    list + "]"
}

fn quoted(text: impl Fn(usize) -> String) -> String {
    list(|n| format!("\"{}\"", text(n)))
}

/// Lists of subjects that are hard to compare.
fn subjects() -> Vec<String> {
    let places = |n: usize| -> String {
        let token = |bit: usize| if n >> bit & 1 == 1 { "*." } else { "a." };
        (0..14).map(token).collect()
    };
    // The maximum number of subjects, which fill the largest request.
    let max = |text: &dyn Fn(usize) -> String| {
        let all: Vec<String> = (0..10_000).map(|n| format!("\"{}\"", text(n))).collect();
        format!("[{}]", all.join(","))
    };
    let long = "t".repeat(39);
    vec![
        max(&|n| format!("l.{n}.{long}")),
        max(&|n| format!("*.{n}.{long}")),
        max(&|n| format!("w.{n}.{long}.>")),
        max(&|n| format!("{}{n}", places(n))),
        quoted(|n| format!("l.{n}")),
        format!("[\"{}\"]", "t.".repeat(LENGTH / 2) + "t"),
        quoted(|_| "same".to_owned()),
    ]
}

pub(crate) fn sized(bench: &mut Bench, name: &str, rest: &str, messages: usize, subjects: usize) {
    bench.create(name, &format!(r#","subjects":["{name}.>"],"allow_direct":true{rest}"#));
    for number in 0..messages {
        bench.publish_in("$G", &format!("{name}.{}", number % subjects), "", "", "x");
    }
    bench.settle();
}

#[test]
#[ignore = "long"]
fn huge_stream_configurations_stay_within_the_turn_budget() {
    let mut bench = Bench::new();
    bench.create("O", r#","subjects":["o.*.>"]"#);
    let transforms = list(|n| format!(r#"{{"src":"a.{n}","dest":"b.{n}"}}"#));
    let mut fields: Vec<String> =
        subjects().into_iter().map(|subjects| format!(r#""subjects":{subjects}"#)).collect();
    let long = "t.".repeat(LENGTH / 2) + "t";
    fields.extend([
        format!(r#""sources":[{{"name":"O","subject_transforms":{transforms}}}]"#),
        format!(r#""mirror":{{"name":"O","subject_transforms":{transforms}}}"#),
        format!(r#""sources":{}"#, list(|n| format!(r#"{{"name":"X","filter_subject":"{n}"}}"#))),
        format!(
            r#""sources":{}"#,
            list(|n| format!(
                r#"{{"name":"O","filter_subject":"{n}","external":{{"api":"a.{n}","deliver":"d.{n}"}}}}"#
            ))
        ),
        format!(r#""placement":{{"tags":{}}}"#, quoted(|n| n.to_string())),
        format!(r#""metadata":{{"a":"{long}"}}"#),
        format!(r#""description":"{long}""#),
        format!(r#""republish":{{"src":">","dest":"{long}"}}"#),
        format!(r#""subject_transform":{{"src":">","dest":"{long}"}}"#),
        // Each repeated field is merged with the value before it.
        format!(
            r#""placement":{{"tags":{}}}{}"#,
            quoted(|n| n.to_string()),
            r#","placement":{}"#.repeat(5_000)
        ),
        format!(r#""unknown":{}{}"#, "[".repeat(LENGTH / 2), "]".repeat(LENGTH / 2)),
    ]);
    for (number, field) in fields.iter().enumerate() {
        let what = format!("field {number}, {}", field.get(..60).unwrap_or(field));
        let body = format!(r#"{{"name":"S","storage":"memory",{field}}}"#);
        for call in ["CREATE", "UPDATE", "CREATE"] {
            let subject = format!("$JS.API.STREAM.{call}.S");
            bench.check_costs(&format!("{call} with {what}"), &subject, "", &body);
        }
        let restore = format!(r#"{{"config":{body}}}"#);
        bench.check_costs(
            &format!("RESTORE with {what}"),
            "$JS.API.STREAM.RESTORE.T",
            "",
            &restore,
        );
        if bench.engine.hosted("$G", "S").is_some() {
            bench.check_costs("DELETE", "$JS.API.STREAM.DELETE.S", "", "");
        }
    }
}

#[test]
#[ignore = "long"]
fn huge_consumer_configurations_stay_within_the_turn_budget() {
    let mut bench = Bench::new();
    sized(&mut bench, "s", "", 100, 50);
    let mut fields: Vec<String> =
        subjects().into_iter().map(|list| format!(r#""filter_subjects":{list}"#)).collect();
    fields.extend([
        format!(r#""backoff":{}"#, list(|n| n.to_string())),
        format!(r#""priority_groups":{}"#, quoted(|n| n.to_string())),
        format!(r#""metadata":{{"a":"{}"}}"#, "b".repeat(LENGTH)),
        format!(r#""deliver_subject":"{}""#, "t.".repeat(LENGTH / 2) + "t"),
    ]);
    for (number, field) in fields.iter().enumerate() {
        let what = format!("field {number}, {}", field.get(..60).unwrap_or(field));
        let body = format!(r#"{{"stream_name":"s","config":{{"durable_name":"c",{field}}}}}"#);
        bench.check_costs(&what, "$JS.API.CONSUMER.DURABLE.CREATE.s.c", "", &body);
        bench.check_costs(&what, "$JS.API.CONSUMER.CREATE.s.c", "", &body);
    }
}

#[test]
#[ignore = "long"]
fn huge_api_requests_stay_within_the_turn_budget() {
    let mut bench = Bench::new();
    sized(&mut bench, "s", "", 3_000, 1_500);
    bench.consumer("s", "c", "");
    bench.consumer("s", "d", "");
    bench.create("t", "");
    let long = "t.".repeat(LENGTH / 2) + "t";
    let filters = quoted(|n| format!("s.{}", n % 900));
    let wildcards = quoted(|n| format!("s.*.{n}"));
    let bodies = [
        " ".repeat(LENGTH),
        "{".repeat(LENGTH),
        "[".repeat(LENGTH),
        "9".repeat(LENGTH),
        format!(r#"{{"seq":{}}}"#, "9".repeat(LENGTH)),
        format!(r#"{{"filter":"{long}"}}"#),
        format!(r#"{{"subjects_filter":"{long}"}}"#),
        format!(r#"{{"subject":"{long}"}}"#),
        format!(r#"{{"last_by_subj":"{long}"}}"#),
        format!(r#"{{"next_by_subj":"{long}"}}"#),
        format!(r#"{{"multi_last":{filters}}}"#),
        format!(r#"{{"multi_last":{wildcards}}}"#),
        format!(r#"{{"next_by_subj":"*.{}"}}"#, "x".repeat(60_000)),
        format!(r#"{{"last_by_subj":"{}z"}}"#, "*.".repeat(1_000)),
        format!(r#"{{"Multi_last":[{}1]}}"#, "1,".repeat(LENGTH / 2)),
        format!(r#"{{"group":"{long}"}}"#),
        format!(r#"{{"deliver_subject":"{long}"}}"#),
        format!("{{{}\"a\":1}}", "\"batch\":1,".repeat(LENGTH / 10)),
    ];
    let calls = [
        "INFO",
        "STREAM.NAMES",
        "STREAM.LIST",
        "STREAM.INFO.s",
        "STREAM.PURGE.s",
        "STREAM.MSG.GET.s",
        "STREAM.MSG.DELETE.s",
        "STREAM.SNAPSHOT.s",
        "STREAM.PEER.REMOVE.s",
        "STREAM.LEADER.STEPDOWN.s",
        "STREAM.CANCEL_MOVE.s",
        "STREAM.PEER.EVACUATE.s",
        "CONSUMER.NAMES.s",
        "CONSUMER.LIST.s",
        "CONSUMER.INFO.s.c",
        "CONSUMER.PAUSE.s.c",
        "CONSUMER.UNPIN.s.c",
        "CONSUMER.LEADER.STEPDOWN.s.c",
        "CONSUMER.PEER.EVACUATE.s.c",
        "CONSUMER.MSG.NEXT.s.c",
        "CONSUMER.RESET.s.c",
        "DIRECT.GET.s",
        "DIRECT.GET.s.s.1",
    ];
    for call in calls {
        let subject = format!("$JS.API.{call}");
        for (number, body) in bodies.iter().enumerate() {
            bench.check_costs(&format!("{call} with body {number}"), &subject, "", body);
        }
    }
    for call in ["CONSUMER.DELETE.s.d", "STREAM.DELETE.t"] {
        for body in &bodies {
            bench.check_costs(call, &format!("$JS.API.{call}"), "", body);
        }
    }
    for ack in ["+ACK", "-NAK", "+NXT", "+WPI", "+TERM"] {
        let subject = "$JS.ACK.s.c.1.1.1.1.1";
        for body in &bodies {
            bench.check_costs(ack, subject, "", &format!("{ack} {body}"));
        }
    }
}

#[test]
#[ignore = "long"]
fn huge_publish_headers_stay_within_the_turn_budget() {
    let names = [
        headers::TTL,
        headers::ROLLUP,
        headers::MARKER_REASON,
        headers::MESSAGE_ID,
        headers::SCHEDULE,
        headers::SCHEDULE_TIME_ZONE,
        headers::SCHEDULE_TTL,
        headers::SCHEDULE_TARGET,
        headers::SCHEDULE_SOURCE,
        headers::SCHEDULE_ROLLUP,
        headers::SCHEDULER,
        headers::SCHEDULE_NEXT,
        headers::EXPECTED_STREAM,
        headers::EXPECTED_LAST_SEQUENCE,
        headers::EXPECTED_LAST_SUBJECT_SEQUENCE,
        headers::EXPECTED_LAST_SUBJECT_SEQUENCE_SUBJECT,
        headers::EXPECTED_LAST_MESSAGE_ID,
        headers::INCREMENT,
        headers::COUNTER_SOURCES,
        headers::BATCH_ID,
        headers::BATCH_SEQUENCE,
        headers::BATCH_COMMIT,
        headers::STREAM_SOURCE,
        headers::REQUIRED_API_LEVEL,
        headers::REQUEST_INFO,
    ];
    let values = [
        "9".repeat(LENGTH),
        ",".repeat(LENGTH),
        "*.".repeat(LENGTH / 2) + ">",
        "1-59/1,".repeat(LENGTH / 7) + " * * * * *",
        ", * * * * *".to_owned(),
        "0 0 0 30 feb *".to_owned(),
        "59 59 23 29 feb *".to_owned(),
        "s.*".to_owned(),
        "1".to_owned(),
    ];
    let configurations = [
        "",
        r#","allow_msg_counter":true"#,
        r#","allow_msg_schedules":true,"allow_msg_ttl":true,"allow_atomic":true,"allow_batched":true"#,
    ];
    for rest in configurations {
        let mut bench = Bench::new();
        sized(&mut bench, "s", rest, if rest.contains("counter") { 0 } else { 50 }, 20);
        for name in names {
            for value in &values {
                let field = format!("{name}: {value}\r\n");
                let zone = format!("{}: America/New_York\r\n", headers::SCHEDULE_TIME_ZONE);
                let expected = format!("{}: 1\r\n", headers::EXPECTED_LAST_SUBJECT_SEQUENCE);
                let times = if field.len() < 60 { LENGTH / field.len() } else { 1 };
                for fields in [zone + &field, expected + &field.repeat(times)] {
                    let what = format!("{rest}: {}", fields.get(..80).unwrap_or(&fields));
                    let header = format!("NATS/1.0\r\n{fields}\r\n");
                    bench.check_costs(&what, "s.x", &header, "");
                }
            }
        }
    }
}

/// A chunk of a few hundred bytes can hold thousands of files, or expand to gigabytes of padding.
#[test]
#[ignore = "long"]
fn archives_are_unpacked_in_short_parts() {
    let packed = |tar: &[u8]| {
        let (mut encoder, mut packed) = (StreamEncoder::default(), Vec::new());
        encoder.write(tar, &mut packed);
        encoder.finish(&mut packed);
        packed
    };
    let mut writer = ArchiveWriter::new(Timestamp::from_seconds(1));
    let (mut files, mut zeros) = (Vec::new(), Vec::new());
    let meta = br#"{"Created":"2020-01-01T00:00:00Z","name":"F"}"#;
    writer.entry(&Entry { name: "meta.inf", content: meta }, &mut files);
    for number in 1..10_000 {
        writer.entry(&Entry { name: &format!("msgs/{number}.blk"), content: b"" }, &mut files);
    }
    writer.finish(&mut zeros);
    zeros.resize(40_000_000, 0);
    for (name, archive, max_total) in
        [("F", packed(&files), u64::MAX), ("Z", packed(&zeros), 2 * MAX_STEPS)]
    {
        let mut bench = Bench::new();
        let requested = format!(r#"{{"config":{{"name":"{name}"}}}}"#);
        let response = bench.api(&format!("STREAM.RESTORE.{name}"), &requested);
        let to = response["deliver_subject"].as_str().expect("a subject");
        bench.publish_in("$G", to, "unpacked", "", archive);
        let Bench { engine, world, now, .. } = &mut bench;
        let (mut parts, mut all) = (0, 0);
        while let Some(job) = engine.next_job() {
            let (taken, ()) = work_counter::of(|| job.run());
            assert!(taken <= MAX_STEPS, "{name}: {taken} steps in one part");
            let (turn, ()) = work_counter::of(|| engine.finish(&job, *now, world));
            assert!(turn <= 100_000, "{name}: {turn} steps in one turn");
            (parts, all) = (parts + 1, all + taken);
        }
        assert!(all <= max_total, "{name}: {all} steps in {parts} parts");
        assert!(world.sent.iter().any(|(to, ..)| to == "unpacked"), "{name}");
    }
}

/// The cost of common calls within a turn does not grow with the stream.
#[test]
#[ignore = "long"]
fn operations_on_large_streams_stay_within_the_turn_budget() {
    const MAX_STEPS: u64 = 60_000;
    for storage in ["file", "memory"] {
        let mut bench = Bench::new();
        let rest = format!(r#","storage":"{storage}","allow_rollup_hdrs":true"#);
        sized(&mut bench, "s", &rest, 12_000, 6_000);
        let limits = |max: i64| {
            format!(
                r#"{{"name":"s","subjects":["s.>"],"allow_direct":true,"max_msgs_per_subject":{max}{rest}}}"#
            )
        };
        let last = |name: &str| {
            format!(
                r#"{{"stream_name":"s","config":{{"name":"{name}","deliver_policy":"last_per_subject","filter_subject":"s.*"}}}}"#
            )
        };
        let rollup = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
        for (subject, header, body) in [
            ("$JS.API.STREAM.INFO.s", "", r#"{"subjects_filter":">"}"#.to_owned()),
            ("$JS.API.STREAM.INFO.s", "", r#"{"deleted_details":true}"#.to_owned()),
            ("$JS.API.STREAM.PURGE.s", "", r#"{"filter":"s.7"}"#.to_owned()),
            ("s.8", rollup, "new".to_owned()),
            ("$JS.API.CONSUMER.CREATE.s.a", "", last("a")),
            ("$JS.API.STREAM.PURGE.s", "", r#"{"filter":"s.*","keep":11000}"#.to_owned()),
            ("$JS.API.STREAM.UPDATE.s", "", limits(1)),
            ("$JS.API.STREAM.PURGE.s", "", r#"{"filter":"s.*"}"#.to_owned()),
        ] {
            let longest = bench.longest_turn(subject, header, &body);
            assert!(
                longest <= MAX_STEPS,
                "{storage}: {subject} {body}: {longest} steps in one turn"
            );
        }
        let responses = bench.world.sent.iter().filter(|(to, ..)| to == "_INBOX.costs");
        let responses: Vec<Value> =
            responses.filter_map(|(_, _, _, json)| serde_json::from_slice(json).ok()).collect();
        assert_eq!(responses.len(), 8, "{responses:?}");
        assert!(responses.iter().all(|response| response["error"].is_null()), "{responses:?}");
        assert_eq!(responses[0]["state"]["subjects"].as_object().map(|all| all.len()), Some(6_000));
        assert_eq!(responses[2]["purged"], 2);
        assert_eq!(responses[4]["num_pending"], 5_999);
    }
}

/// A store's maintenance does not run within a turn: rewriting blocks, writing the index file, and
/// expiring messages.
#[test]
#[ignore = "long"]
fn store_maintenance_takes_short_turns() {
    const MAX_STEPS: u64 = 9_000;
    let mut bench = Bench::new();
    bench.create("o", r#","storage":"memory""#);
    sized(&mut bench, "s", r#","max_age":1000000000000"#, 12_000, 6_000);
    bench.after(1);
    bench.api("STREAM.PURGE.s", r#"{"filter":"s.*","keep":4000}"#);
    for (seconds, left) in [(130, 4_000), (130, 4_000), (1_000, 0)] {
        bench.now = bench.now.saturating_add(Duration::from_secs(seconds));
        let longest = bench.longest_turn("o", "", "x");
        assert!(longest <= MAX_STEPS, "after {seconds} s: {longest} steps in one turn");
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], left);
    }
}

/// A consumer of a large stream that keeps only needed messages is deleted, or acknowledges all
/// messages at once.
#[test]
#[ignore = "long"]
fn unneeded_messages_are_removed_in_short_turns() {
    const MAX_STEPS: u64 = 30_000;
    let mut bench = Bench::new();
    let rest = r#","storage":"memory","retention":"interest""#;
    bench.create("s", &format!(r#","subjects":["s.>"]{rest}"#));
    let all = r#","ack_policy":"all""#;
    for name in ["a", "b", "c"] {
        let body = format!(
            r#"{{"stream_name":"s","config":{{"durable_name":"{name}","filter_subject":"s.{name}"{all}}}}}"#
        );
        assert_eq!(code(&bench.api(&format!("CONSUMER.CREATE.s.{name}"), &body)), 0);
    }
    for number in 0..15_000 {
        let consumer = ["a", "b", "c"][number % 3];
        bench.publish_in("$G", &format!("s.{consumer}"), "", "", "x");
    }
    bench.settle();
    for (call, left) in [("a", 10_000), ("b", 5_000), ("c", 0)] {
        let longest = bench.longest_turn(&format!("$JS.API.CONSUMER.DELETE.s.{call}"), "", "");
        assert!(longest <= MAX_STEPS, "{call}: {longest} steps in one turn");
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], left);
    }
}

/// The messages of a batch are checked and stored in steps, and nobody sees a part of them.
#[test]
#[ignore = "long"]
fn large_atomic_batches_stay_within_the_turn_budget() {
    // A batch has files of its own, which are made with its first message.
    for (storage, max_steps) in [("file", 70_000), ("memory", 8_000)] {
        let mut bench = Bench::new();
        let rest = format!(r#","storage":"{storage}","allow_atomic":true"#);
        sized(&mut bench, "s", &rest, 1_200, 600);
        let header = |number: usize, more: &str| {
            format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{more}\r\n")
        };
        // The first message expects a last sequence for a wildcard subject, which is slow to look
        // up.
        let expected = "Nats-Expected-Last-Subject-Sequence: 1200\r\n\
                        Nats-Expected-Last-Subject-Sequence-Subject: s.*\r\n";
        let mut longest = bench.longest_turn("s.1", &header(1, expected), "x");
        for number in 2..1_000 {
            bench.publish_in("$G", "s.2", "", &header(number, ""), "x");
        }
        let commit = header(1_000, "Nats-Batch-Commit: 1\r\n");
        longest = longest.max(bench.longest_turn("s.3", &commit, "x"));
        assert!(longest <= max_steps, "{storage}: {longest} steps in one turn");
        let response = &bench.world.sent.last().expect("an answer").3;
        assert_eq!(
            String::from_utf8_lossy(response),
            r#"{"stream":"s","seq":2200,"batch":"b","count":1000}"#
        );
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 2_200);
        assert_eq!(bench.engine.backlog.queue_count(), 0);
    }
}

/// A publisher may expect a last sequence for a wildcard that matches many subjects.
#[test]
#[ignore = "long"]
fn last_message_of_many_subjects_is_looked_up_in_a_job() {
    const MAX_STEPS: u64 = 9_000;
    let mut bench = Bench::new();
    sized(&mut bench, "s", "", 12_000, 6_000);
    for (expected, response) in [
        (12_000, r#"{"stream":"s","seq":12001}"#),
        (
            12_000,
            r#"{"error":{"code":400,"err_code":10071,"description":"wrong last sequence: 12001"},"stream":"s","seq":0}"#,
        ),
        (12_001, r#"{"stream":"s","seq":12002}"#),
    ] {
        let header = format!(
            "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {expected}\r\n\
             Nats-Expected-Last-Subject-Sequence-Subject: s.*\r\n\r\n"
        );
        let longest = bench.longest_turn("s.7", &header, "x");
        assert!(longest <= MAX_STEPS, "{longest} steps in one turn");
        let told = &bench.world.sent.last().expect("an answer").3;
        assert_eq!(String::from_utf8_lossy(told), response);
    }
}

/// Consumers recount their pending messages after a change that they cannot track incrementally.
#[test]
#[ignore = "long"]
fn pending_messages_are_recounted_in_a_job() {
    const MAX_STEPS: u64 = 20_000;
    let mut bench = Bench::new();
    sized(&mut bench, "s", r#","storage":"memory""#, 12_000, 6_000);
    let filter = |filter: &str| format!(r#","filter_subject":"{filter}""#);
    for number in 0..100 {
        bench.consumer("s", &format!("c{number}"), &filter("s.*"));
    }
    let requested = |filter: &str| {
        format!(
            r#"{{"stream_name":"s","config":{{"durable_name":"c7","ack_policy":"explicit","filter_subject":"{filter}"}}}}"#
        )
    };
    for (call, body, pending) in [
        ("STREAM.PURGE.s", r#"{"filter":"s.*","keep":11000}"#.to_owned(), [11_000, 11_000]),
        ("CONSUMER.CREATE.s.c7", requested("s.5999"), [2, 11_000]),
        ("CONSUMER.CREATE.s.c7", requested("*.*"), [11_000, 11_000]),
        ("CONSUMER.RESET.s.c7", r#"{"seq":11001}"#.to_owned(), [1_000, 11_000]),
        ("STREAM.PURGE.s", r#"{"filter":"s.5999"}"#.to_owned(), [999, 10_998]),
    ] {
        let longest = bench.longest_turn(&format!("$JS.API.{call}"), "", &body);
        assert!(longest <= MAX_STEPS, "{call}: {longest} steps in one turn");
        let told = bench.world.sent.iter().rfind(|(to, ..)| to == "_INBOX.costs");
        let told: Value = serde_json::from_slice(&told.expect("an answer").3).expect("JSON");
        assert!(told["error"].is_null(), "{told}");
        if !call.starts_with("STREAM") {
            assert_eq!(told["num_pending"], pending[0], "{call}");
        }
        for (name, pending) in ["c7", "c8"].into_iter().zip(pending) {
            let info = bench.api(&format!("CONSUMER.INFO.s.{name}"), "");
            assert_eq!(info["num_pending"], pending, "{name} after {call}");
        }
    }
}

/// A stream that begins to keep only needed messages must check all its messages.
#[test]
#[ignore = "long"]
fn retention_change_of_a_large_stream_stays_within_the_turn_budget() {
    const MAX_STEPS: u64 = 30_000;
    let mut bench = Bench::new();
    sized(&mut bench, "s", r#","storage":"memory""#, 12_000, 6_000);
    bench.consumer("s", "c", r#","filter_subject":"s.7""#);
    let config = r#"{"name":"s","subjects":["s.>"],"allow_direct":true,"storage":"memory","retention":"interest"}"#;
    let longest = bench.longest_turn("$JS.API.STREAM.UPDATE.s", "", config);
    assert!(longest <= MAX_STEPS, "{longest} steps in one turn");
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 2);
}

#[test]
#[ignore = "long"]
fn searches_among_many_subjects_take_short_turns() {
    const SUBJECTS: usize = 2 * jetstream_store::read_budget::MAX_VISITED;
    for storage in ["memory", "file"] {
        let mut bench = Bench::new();
        sized(&mut bench, "S", &format!(r#","storage":"{storage}""#), SUBJECTS, SUBJECTS);
        let gets = [
            (r#"{"seq":9,"batch":1,"next_by_subj":"S.*"}"#, format!("Pending: {}", SUBJECTS - 9)),
            (r#"{"multi_last":["*.*"],"up_to_seq":2}"#, "Nats-Last-Sequence: 2".to_owned()),
        ];
        for (body, expected) in gets {
            let longest = bench.longest_turn("$JS.API.DIRECT.GET.S", "", body);
            assert!(
                longest < SUBJECTS as u64 / 2,
                "{storage}, {body}: {longest} steps in one turn"
            );
            let end = bench.world.sent.last().map(|(_, _, header, _)| header.clone());
            let end = String::from_utf8(end.unwrap_or_default().to_vec()).expect("text");
            assert!(end.contains(&expected), "{storage}, {body}: {end}");
        }
    }
}

/// Regression test: a consumer without a limit checked all its pending messages in one turn, which
/// took half a second for a million messages.
#[test]
#[ignore = "long"]
fn many_pending_messages_expire_and_are_removed_in_short_turns() {
    check_many_pending("limits");
    check_many_pending("workqueue");
}

fn check_many_pending(retention: &str) {
    const PENDING: usize = 20_000;
    const MAX_STEPS: u64 = 15_000;
    let pending = |bench: &mut Bench| {
        let info = bench.api("CONSUMER.INFO.s.c", "");
        ["num_ack_pending", "num_redelivered"]
            .map(|field| info[field].as_u64().unwrap_or(0) as usize)
    };
    let mut bench = Bench::new();
    bench.create("o", r#","storage":"memory""#);
    sized(
        &mut bench,
        "s",
        &format!(r#","storage":"memory","retention":"{retention}""#),
        PENDING,
        2,
    );
    bench.consumer("s", "c", r#","max_ack_pending":-1"#);
    bench.world.listeners.push("inbox".to_owned());
    let pull = |bench: &mut Bench| {
        bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.c", "inbox", "", PENDING.to_string());
        bench.settle();
    };
    pull(&mut bench);
    bench.now = bench.now.saturating_add(Duration::from_secs(31));
    while bench.engine.next_deadline().is_some_and(|at| at <= bench.now.steady) {
        let Bench { engine, world, now, .. } = &mut bench;
        assert!(work_counter::of(|| engine.tick(*now, world)).0 <= MAX_STEPS);
        bench.settle();
    }
    pull(&mut bench);
    assert_eq!(pending(&mut bench), [PENDING; 2]);

    let limited = &*format!(
        r#"{{"name":"s","subjects":["s.>"],"storage":"memory","retention":"{retention}","max_msgs":100}}"#
    );
    for (call, body, left) in
        [("PURGE", r#"{"filter":"s.0"}"#, PENDING / 2), ("UPDATE", limited, 100)]
    {
        let longest = bench.longest_turn(&format!("$JS.API.STREAM.{call}.s"), "", body);
        assert!(longest <= MAX_STEPS, "{call}: {longest} steps in one turn");
        assert_eq!(pending(&mut bench), [left; 2], "{call}");
    }
}

/// The allocator's next size class is a quarter larger, and every idle consumer would use that
/// whole size.
#[test]
fn a_consumer_fits_into_one_kibibyte() {
    let size = size_of::<crate::shard::ConsumerEntry>();
    assert!(size <= 1024, "{size} bytes");
}
