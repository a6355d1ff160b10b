//! Atomic batches that are in flight together. Independent batches share entries and syncs, and
//! every batch gets the reply that it would get with nothing in flight.

use super::script::{error_code, header, merged, text};
use super::test_cluster::TestCluster;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The subject and the further header lines of each message.
type Batch = Vec<(String, String)>;

/// Stages all batches, and then sends all their commits at once. Returns the subscription for the
/// replies to the commits.
fn send_batches(cluster: &mut TestCluster, batches: &[Batch], body: &str) -> usize {
    let leader = cluster.leader_of("S");
    let inbox = cluster.subscribe(leader, "committed.*");
    for commits in [false, true] {
        for (id, batch) in batches.iter().enumerate() {
            for (number, (subject, lines)) in (1..).zip(batch) {
                let lines = format!("Nats-Batch-Id: {id}\r\nNats-Batch-Sequence: {number}{lines}");
                if commits && number == batch.len() {
                    let header = header(&format!("{lines}\r\nNats-Batch-Commit: 1"));
                    cluster.publish(leader, subject, &format!("committed.{id}"), &header, body);
                } else if !commits && number < batch.len() {
                    cluster.publish(leader, subject, "", &header(&lines), body);
                }
            }
        }
    }
    inbox
}

/// Commits batches together. Returns the replies in the order of the batches.
fn commit(cluster: &mut TestCluster, batches: &[Batch], body: &str) -> Vec<Value> {
    let inbox = send_batches(cluster, batches, body);
    cluster.run_for(Duration::from_millis(20));
    let mut replies = cluster.take(inbox);
    cluster.unsubscribe(inbox);
    replies.sort_by_key(|reply| text(&reply.subject));
    replies.iter().map(|reply| serde_json::from_slice(&reply.payload).expect("JSON")).collect()
}

/// Returns a batch of five messages with ids, which expects that its subject is new.
fn independent(client: usize) -> Batch {
    let message = |number| {
        let expects = if number == 0 { "\r\nNats-Expected-Last-Subject-Sequence: 0" } else { "" };
        (format!("s.{client}"), format!("\r\nNats-Msg-Id: {client}.{number}{expects}"))
    };
    (0..5).map(message).collect()
}

/// Regression test: every commit waited until all earlier proposals were applied.
#[test]
fn eight_concurrent_batches_share_one_log_entry_and_one_sync_per_server() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
    cluster.fill(0..1);
    let leader = cluster.leader_of("S");
    let counts = |cluster: &TestCluster| {
        let entries = cluster.raft_of(leader, "S").expect("a group").progress().0.0;
        let syncs: u64 = (0..3).map(|server| cluster.disk(server).sync_counts().files).sum();
        (entries, syncs)
    };

    for clients in [0..1, 1..9] {
        let batches: Vec<_> = clients.map(independent).collect();
        let before = counts(&cluster);
        let replies = commit(&mut cluster, &batches, "x");
        let after = counts(&cluster);
        assert_eq!(replies.iter().filter(|reply| reply["count"] == 5).count(), batches.len());
        assert_eq!((after.0 - before.0, after.1 - before.1), (1, 3), "{} batches", batches.len());
    }
}

/// The batches are so large that a batch spans several log entries.
#[test]
#[ignore = "long"]
fn batches_in_flight_together_are_whole_or_absent_after_the_leader_loses_power() {
    let batches: Vec<_> = (0..8).map(independent).collect();
    let mut body = String::new();
    Random::new(1).append_name(20_000, &mut body);

    // An entry holds 14 messages.
    for (sent_entries, whole) in [(0, 0), (1, 2), (2, 5), (3, 8)] {
        let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
        cluster.fill(0..1);
        let leader = cluster.leader_of("S");
        let inbox = send_batches(&mut cluster, &batches, &body);
        cluster.run_round();
        cluster.drop_queued_after(sent_entries);
        cluster.unsubscribe(inbox);
        cluster.kill(leader, true);
        cluster.leader_of("S");
        cluster.start(leader);
        assert_eq!(cluster.content("S").len(), 1 + 5 * whole, "{sent_entries} entries");

        // Send the batches again. Stored batches are refused as duplicates. A batch that the crash
        // cut short is accepted, because the new leader does not know its message ids.
        let codes: Vec<_> = commit(&mut cluster, &batches, "x").iter().map(error_code).collect();
        let expected: Vec<_> = (0..8).map(|n| if n < whole { 10201 } else { 0 }).collect();
        assert_eq!((codes, cluster.content("S").len()), (expected, 41), "{sent_entries} entries");
    }
}

/// Returns a batch whose expectations hold for the last sequences in `known`, by subject.
fn draw(random: &mut Random, known: &BTreeMap<String, u64>, round: usize, counts: bool) -> Batch {
    let subject = |random: &mut Random| format!("s.{}", random.below(5));
    let last = |subject: &str| known.get(subject).copied().unwrap_or(0);
    let mut batch = Batch::new();
    for _ in 0..=random.below(3) {
        let (own, other) = (subject(random), subject(random));
        let expects = |sequence| format!("\r\nNats-Expected-Last-Subject-Sequence: {sequence}");
        let of = |subject| format!("\r\nNats-Expected-Last-Subject-Sequence-Subject: {subject}");
        let mut lines = match random.below(24) {
            0..=3 => format!("\r\nNats-Msg-Id: {round}.{}", random.below(3)),
            4..=6 => expects(last(&own)),
            7..=8 => expects(last(&other)) + &of(other.as_str()),
            9 => expects(last("s.*")) + &of("s.*"),
            10 => format!("\r\nNats-Expected-Last-Sequence: {}", last("s.*")),
            11 => "\r\nNats-Rollup: sub".to_owned(),
            12 => "\r\nNats-Rollup: all".to_owned(),
            _ => String::new(),
        };
        if counts {
            lines += "\r\nNats-Incr: +1";
        }
        batch.push((own, lines));
    }
    batch
}

/// The reference is an unreplicated stream that gets one batch at a time.
#[test]
#[ignore = "long"]
fn concurrent_batches_are_answered_like_sequential_batches() {
    let per_subject =
        json!({ "discard": "new", "discard_new_per_subject": true, "max_msgs_per_subject": 2 });
    let transform = json!({ "src": "s.0", "dest": "s.1" });
    let configs = [
        json!({}),
        json!({ "max_msgs": 4 }),
        json!({ "discard": "new", "max_msgs": 8 }),
        json!({ "discard": "new", "max_bytes": 20_000 }),
        per_subject,
        json!({ "subject_transform": transform }),
        json!({ "allow_msg_counter": true }),
        json!({ "allow_msg_counter": true, "max_msgs": 4 }),
    ];

    for (seed, config) in (0..).zip(configs) {
        let config = merged(json!({ "allow_atomic": true, "allow_rollup_hdrs": true }), config);
        let counts = config["allow_msg_counter"] == true;
        let body = if config["max_bytes"].is_null() { String::new() } else { "x".repeat(2_000) };
        let mut replicated = TestCluster::with_stream(config.clone());
        let mut reference = TestCluster::standalone();
        reference.add_stream(merged(config.clone(), json!({ "num_replicas": 1 })));

        let mut random = Random::new(seed);
        let mut known = BTreeMap::new();
        let mut accepted = 0;
        for round in 0..24 {
            let known_at_start = known.clone();
            let (mut batches, mut expected) = (Vec::new(), Vec::new());
            for id in 0..5 {
                let view = if random.below(2) == 0 { &known_at_start } else { &known };
                let batch = draw(&mut random, view, round, counts);
                let mut reply =
                    commit(&mut reference, std::slice::from_ref(&batch), &body).remove(0);
                if error_code(&reply) == 0 {
                    let last = reply["seq"].as_u64().expect("a sequence");
                    let subjects = batch.iter().map(|(subject, _)| subject.clone());
                    known.extend(subjects.zip(last + 1 - batch.len() as u64..));
                    known.insert("s.*".to_owned(), last);
                    reply["batch"] = id.to_string().into();
                    accepted += 1;
                }
                batches.push(batch);
                expected.push(reply);
            }
            assert_eq!(commit(&mut replicated, &batches, &body), expected, "{config} {batches:?}");

            if round % 2 == 1 {
                let [stored, expected] = [&mut replicated, &mut reference].map(|cluster| {
                    let stored = cluster.content("S");
                    cluster.api(0, "STREAM.PURGE.S", "");
                    stored
                });
                assert_eq!(stored, expected, "{config} {batches:?}");
                known.clear();
            }
        }
        assert!((24..115).contains(&accepted), "{config}: {accepted} of 120 batches");
    }
}
