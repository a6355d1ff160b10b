//! A request about a few messages of a large stream costs what these messages cost. The costs are
//! jobs and the steps of [`work_counter`], so no clock is involved.

use super::test_server::{Message, TestServer, both};
use super::*;
use jetstream_util::random::Random;
use jetstream_util::{seeds, work_counter};
use serde_json::json;

/// Creates the stream `S`, in which the subjects `s.{n}.e` take turns.
fn fill(server: &mut TestServer, storage: &str, subjects: u64, messages: u64) {
    let (rollups, batches) = ("allow_rollup_hdrs", "allow_atomic");
    server.stream(
        json!({"name": "S", "subjects": ["s.>"], "storage": storage, rollups: true, batches: true}),
    );
    // With this payload, a million messages fill enough blocks to get summaries.
    let names = (0..messages - 1).map(|n| format!("s.{}.e", n % subjects));
    server.store_with_payload("S", names, &[b'x'; 50]);
    server.publish(&format!("s.{}.e", (messages - 1) % subjects), "x");
}

fn add_consumer(server: &mut TestServer, name: &str, filter: &str, policy: &str) {
    let mut config = json!({
        "durable_name": name, "ack_policy": "explicit", "filter_subject": filter,
        "deliver_policy": policy, "max_ack_pending": -1, "ack_wait": 3_600_000_000_000_u64
    });
    // Both starts are at the first message.
    match policy {
        "by_start_sequence" => config["opt_start_seq"] = json!(1),
        "by_start_time" => config["opt_start_time"] = json!("1971-01-01T00:00:00Z"),
        _ => {}
    }
    server.consumer("S", config);
}

/// Sends an API request. Returns its reply, and the number of long jobs that it has caused.
fn long_jobs_of(server: &mut TestServer, call: &str, body: &Value) -> (Value, u64) {
    let before = server.engine.jobs.long_finished;
    let reply = server.api(call, body);
    (reply, server.engine.jobs.long_finished - before)
}

fn check_requests_about_one_subject(subjects: u64, messages: u64) {
    both(|server, storage| {
        fill(server, storage, subjects, messages);
        // The caches expire.
        server.seconds(130);
        let versions = messages / subjects;

        for filter in ["s.7.e", "s.7.*", "s.7.>"] {
            let request = json!({ "subjects_filter": filter });
            let (info, long) = long_jobs_of(server, "STREAM.INFO.S", &request);
            assert_eq!(info["state"]["subjects"], json!({ "s.7.e": versions }));
            assert_eq!(long, 0, "{storage}: {filter}");
        }
        for (request, purged) in [
            (json!({"filter": "s.7.e"}), versions),
            (json!({"filter": "s.7.e"}), 0),
            (json!({"filter": "s.8.e", "keep": 1}), versions - 1),
            (json!({"filter": "s.9.e", "seq": subjects}), 1),
        ] {
            let (reply, long) = long_jobs_of(server, "STREAM.PURGE.S", &request);
            assert_eq!((&reply["purged"], long), (&json!(purged), 0), "{storage}: {request}");
        }

        for (call, request) in [
            ("STREAM.INFO.S", json!({"subjects_filter": "s.*.e", "offset": subjects - 2})),
            ("STREAM.INFO.S", json!({"subjects_filter": "s.1.e", "deleted_details": true})),
            ("STREAM.PURGE.S", json!({"filter": "*.10.*"})),
        ] {
            assert_eq!(long_jobs_of(server, call, &request).1, 1, "{storage}: {request}");
        }
    });
}

#[test]
fn a_request_about_one_subject_of_a_large_stream_is_no_long_job() {
    check_requests_about_one_subject(1_200, 3_600);
}

#[test]
#[ignore = "long"]
fn a_request_about_one_subject_of_a_million_messages_is_no_long_job() {
    check_requests_about_one_subject(100_000, 1_000_000);
}

#[test]
fn an_erasure_in_a_large_memory_stream_is_no_long_job() {
    let server = &mut TestServer::new();
    fill(server, "memory", 1_200, 3_600);
    let (reply, jobs) = long_jobs_of(server, "STREAM.MSG.DELETE.S", &json!({"seq": 7}));
    assert_eq!((&reply["success"], jobs), (&json!(true), 0));
}

/// A count by subject in a large stream is a long job, so a purge that causes none has made no
/// consumer recount.
#[test]
#[ignore = "long"]
fn a_small_purge_makes_no_consumer_recount_or_search_its_deliveries() {
    const SUBJECTS: u64 = 4_000;
    both(|server, storage| {
        fill(server, storage, SUBJECTS, 2 * SUBJECTS);
        add_consumer(server, "start", "s.*.e", "all");
        add_consumer(server, "middle", "s.*.e", "all");
        add_consumer(server, "lasts", "s.*.e", "last_per_subject");
        let others = ["new", "last", "by_start_sequence", "by_start_time"];
        others.iter().for_each(|policy| add_consumer(server, policy, "s.*.e", policy));
        for _ in 0..SUBJECTS / 100 {
            assert_eq!(server.pull("S", "middle", 100).len(), 100);
        }

        let mut pending = [2 * SUBJECTS, SUBJECTS, SUBJECTS, 0];
        // Only the purges without a literal filter are jobs themselves.
        for (request, jobs, removed) in [
            (json!({"filter": "s.0.e"}), 0, [2, 1, 1, 0]),
            (json!({"filter": "s.2000.e"}), 0, [2, 1, 1, 0]),
            (json!({"filter": "s.1.*"}), 1, [2, 1, 1, 0]),
            (json!({"filter": "s.>", "seq": 6}), 1, [3, 0, 0, 0]),
            (json!({"seq": 11}), 1, [5, 0, 0, 0]),
            (json!({"seq": 11}), 1, [0; 4]),
            (json!({"keep": 2 * SUBJECTS - 20}), 1, [6, 0, 0, 0]),
        ] {
            let (steps, (_, long)) =
                work_counter::of(|| long_jobs_of(server, "STREAM.PURGE.S", &request));
            assert_eq!(long, jobs, "{storage}: {request}");
            // The steps of a file store are mostly those of its write and its sync.
            assert!(storage == "file" || steps < 1_000 || jobs > 0, "{request}: {steps} steps");

            for (at, name) in ["start", "middle", "lasts", "new"].into_iter().enumerate() {
                pending[at] -= removed[at];
                let info = server.consumer_info("S", name);
                assert_eq!(info["num_pending"], pending[at], "{storage}: {request}: {name}");
            }
            for (name, expected) in others[1..].iter().zip([1, pending[0], pending[0]]) {
                let info = server.consumer_info("S", name);
                assert_eq!(info["num_pending"], expected, "{storage}: {request}: {name}");
            }
        }
        assert_eq!(server.consumer_info("S", "middle")["num_ack_pending"], SUBJECTS - 17);
    });
}

#[test]
#[ignore = "long"]
fn a_purge_by_subject_does_not_visit_consumers_of_other_subjects() {
    for storage in ["memory", "file"] {
        let [few, many] = [1, 200].map(|consumers| {
            let server = &mut TestServer::new();
            fill(server, storage, 600, 1_200);
            for n in 0..consumers {
                add_consumer(server, &format!("c{n}"), &format!("s.{}.*", 100 + n), "all");
            }
            ["s.7.e", "s.8.*"]
                .map(|filter| work_counter::of(|| server.purge("S", json!({ "filter": filter }))).0)
        });
        assert!(many[0] <= few[0] + 20 && many[1] <= few[1] + 20, "{storage}: {few:?} {many:?}");
    }
}

/// The consumers `c0`, `c1`, … of [`check_random_purges`].
const CONSUMERS: [(&str, &str); 6] = [
    ("s.*.e", "all"),
    ("s.*.e", "last_per_subject"),
    (">", "last_per_subject"),
    ("", "all"),
    ("s.3.*", "all"),
    ("s.>", "all"),
];

/// Mixes pulls with small purges of the oldest subjects. After that, each consumer must deliver
/// exactly as many messages as it has counted, and wait only for messages that still exist.
fn check_random_purges(server: &mut TestServer, storage: &str, seed: u64) {
    fill(server, storage, 500, 1_500);
    for (at, (filter, policy)) in CONSUMERS.into_iter().enumerate() {
        add_consumer(server, &format!("c{at}"), filter, policy);
    }
    let pull = |server: &mut TestServer, at: usize, batch: u64| -> Vec<u64> {
        let got = server.pull("S", &format!("c{at}"), json!({"batch": batch, "no_wait": true}));
        got.iter().filter(|it| !it.reply.is_empty()).map(Message::stream_sequence).collect()
    };

    let mut random = Random::new(seed);
    let mut delivered = CONSUMERS.map(|_| Vec::new());
    for round in 0..30 {
        let first = server.state("S")["first_seq"].as_u64().expect("a number");
        let subject = |random: &mut Random| format!("s.{}.e", first - 1 + random.below(4));
        match random.below(7) {
            0 => _ = server.purge("S", json!({"filter": subject(&mut random)})),
            1 => _ = server.purge("S", json!({"filter": subject(&mut random), "keep": 1})),
            2 => _ = server.purge("S", json!({"filter": "s.>", "seq": first + random.below(4)})),
            3 => _ = server.purge("S", json!({"seq": first + 1 + random.below(4)})),
            4 => {
                // The stream removes the messages of all three rollups before it reports any.
                let id = round.to_string();
                for (member, key) in ["1", "2", "3"].into_iter().zip(first - 1..) {
                    let mut fields = vec![("Nats-Rollup", "sub"), ("Nats-Batch-Id", &id)];
                    fields.push(("Nats-Batch-Sequence", member));
                    fields.extend((member == "3").then_some(("Nats-Batch-Commit", "1")));
                    server.request_with(&format!("s.{key}.e"), &fields, "x");
                }
            }
            _ => {
                let at = random.below(CONSUMERS.len() as u64) as usize;
                delivered[at].extend(pull(server, at, 1 + random.below(20)));
            }
        }
    }

    for (at, delivered) in delivered.into_iter().enumerate() {
        let context = format!("{storage}, seed {seed}, consumer {at}");
        let info = server.consumer_info("S", &format!("c{at}"));
        let mut is_stored =
            |sequence: &u64| code(&server.api("STREAM.MSG.GET.S", json!({"seq": sequence}))) == 0;
        let awaited = delivered.iter().filter(|it| is_stored(it)).count();
        assert_eq!(info["num_ack_pending"], awaited, "{context}");
        assert_eq!(info["num_pending"], pull(server, at, 2_000).len(), "{context}");
    }
}

#[test]
#[ignore = "long"]
fn counts_of_consumers_are_exact_after_random_small_purges() {
    for seed in seeds::chosen(0..4) {
        both(|server, storage| check_random_purges(server, storage, seed));
    }
}
