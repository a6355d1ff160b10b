//! Corrupt and malicious backups: each is either refused and leaves nothing behind, or becomes a
//! working stream.

use super::backups::{backup, compressed};
use super::requests::Choices;
use super::transfers::leftovers;
use super::*;
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_store::file::compression::StreamDecoder;
use std::time::{Duration, Instant};

const NUMBERS: [u64; 12] = [
    0,
    1,
    2,
    5,
    1 << 16,
    1 << 32,
    MAX_SEQUENCE - 1,
    MAX_SEQUENCE,
    MAX_SEQUENCE + 1,
    i64::MAX as u64,
    1 << 63,
    u64::MAX,
];

/// Optional fields for a stream's configuration.
const OF_STREAMS: [&str; 22] = [
    r#""retention":"interest""#,
    r#""retention":"workqueue""#,
    r#""max_msgs":2"#,
    r#""max_msgs_per_subject":1"#,
    r#""max_bytes":200"#,
    r#""max_age":1000000000,"duplicate_window":1000000000"#,
    r#""max_msg_size":60"#,
    r#""discard":"new""#,
    r#""compression":"s2""#,
    r#""allow_msg_ttl":true"#,
    r#""allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000,"allow_rollup_hdrs":true"#,
    r#""allow_msg_schedules":true,"allow_rollup_hdrs":true,"allow_msg_ttl":true"#,
    r#""allow_msg_counter":true"#,
    r#""allow_atomic":true"#,
    r#""allow_batched":true"#,
    r#""first_seq":5"#,
    r#""first_seq":4611686018427387903"#,
    r#""sealed":true"#,
    r#""republish":{"src":">","dest":"x.>"}"#,
    r#""subject_transform":{"src":"a","dest":"a.b"}"#,
    r#""sources":[{"name":"B"}]"#,
    r#""max_consumers":1"#,
];
/// Optional fields for a consumer's configuration.
const OF_CONSUMERS: [&str; 14] = [
    r#""deliver_subject":"d""#,
    r#""deliver_subject":"d","flow_control":true,"idle_heartbeat":1000000000"#,
    r#""deliver_policy":"last_per_subject","filter_subject":"a.*""#,
    r#""deliver_policy":"by_start_sequence","opt_start_seq":18446744073709551615"#,
    r#""deliver_policy":"by_start_sequence","opt_start_seq":2"#,
    r#""deliver_policy":"by_start_time","opt_start_time":"2023-11-14T22:13:20Z""#,
    r#""max_deliver":1"#,
    r#""max_deliver":3,"backoff":[1,1000000000]"#,
    r#""max_ack_pending":1"#,
    r#""filter_subjects":["a","b.*"]"#,
    r#""headers_only":true"#,
    r#""inactive_threshold":1000000000"#,
    r#""priority_policy":"pinned_client","priority_groups":["g"],"priority_timeout":1000000000"#,
    r#""mem_storage":true"#,
];

/// Returns a few of the members in `all`, each with a leading comma.
fn members(choices: &mut Choices<'_>, all: &[&str]) -> String {
    (0..choices.below(4)).map(|_| format!(",{}", choices.of(all))).collect()
}

fn number(choices: &mut Choices<'_>) -> u64 {
    NUMBERS[choices.below(NUMBERS.len())]
}

fn pair(choices: &mut Choices<'_>, least: u64, last: u64) -> String {
    let mut one =
        || if choices.one_in(4) { number(choices) } else { least + choices.below(3) as u64 };
    let (consumer, stream) = (one(), one());
    let stream = if stream == 4 { last } else { stream };
    format!(r#"{{"consumer_seq":{consumer},"stream_seq":{stream}}}"#)
}

fn consumer(choices: &mut Choices<'_>, last: u64) -> String {
    let (delivered, floor) = (pair(choices, 2, last), pair(choices, 0, last));
    let mut state = format!(r#""delivered":{delivered},"ack_floor":{floor}"#);
    for list in ["pending", "redelivered"] {
        if choices.one_in(2) {
            let at = if choices.one_in(2) { last } else { number(choices) };
            let (a, b) = (number(choices).clamp(1, 3), number(choices) >> 1);
            let value = match list {
                "pending" => format!(r#"{{"Sequence":{a},"Timestamp":{b}}}"#),
                _ => a.to_string(),
            };
            state.push_str(&format!(r#","{list}":{{"{at}":{value}}}"#));
        }
    }
    let acks = choices.of(&["explicit", "explicit", "all", "none"]);
    let members = members(choices, &OF_CONSUMERS);
    format!(r#"{{"config":{{"ack_policy":"{acks}"{members}}},"state":{{{state}}}}}"#)
}

/// Returns a forged backup that is mostly valid.
fn forged(choices: &mut Choices<'_>) -> Vec<u8> {
    let mut sequence = if choices.one_in(3) { number(choices).max(1) } else { 1 };
    let first = sequence;
    let mut messages = Vec::new();
    for _ in 0..choices.below(6) {
        let subject = choices.of(&["a", "a.b", "b.c"]).to_owned();
        messages.push((subject, sequence, choices.header(4), "text".repeat(choices.below(9))));
        let gap = if choices.one_in(9) { number(choices) } else { choices.below(3) as u64 };
        sequence = sequence.saturating_add(1).saturating_add(gap);
    }
    let last = messages.last().map_or(first - 1, |message| message.1);
    let last = if choices.one_in(8) { number(choices) } else { last };
    let count = if choices.one_in(20) { number(choices) } else { messages.len() as u64 };
    let consumers = choices.below(3);
    let bytes = if choices.one_in(20) { number(choices) } else { 100 };
    let state = format!(
        r#"{{"messages":{count},"bytes":{bytes},"first_seq":{first},"last_seq":{last},"consumer_count":{consumers}}}"#
    );
    let mut entries = vec![("state.json".to_owned(), 0, String::new(), state)];
    for name in 0..consumers {
        let consumer = consumer(choices, last);
        entries.push((format!("consumers/c{name}"), 0, String::new(), consumer));
    }
    entries.append(&mut messages);
    let entries: Vec<_> =
        entries.iter().map(|(n, s, h, p)| (n.as_str(), *s, h.as_str(), p.as_str())).collect();
    backup(&entries, !choices.one_in(30))
}

pub(super) fn plain(archive: &[u8]) -> Vec<u8> {
    let (mut decoder, mut plain) = (StreamDecoder::default(), Vec::new());
    decoder.feed(archive);
    while let Ok(Some(chunk)) = decoder.next_chunk() {
        plain.extend_from_slice(&chunk);
    }
    plain
}

/// Changes some bytes of the uncompressed data, because the compression's checksums would detect
/// other changes.
fn damaged(choices: &mut Choices<'_>, archive: &[u8]) -> Vec<u8> {
    let mut plain = plain(archive);
    for _ in 0..=choices.below(3) {
        let at = choices.below(plain.len());
        match choices.below(4) {
            0 => plain.truncate(at),
            1 => drop(plain.drain(at..(at + 1 + choices.below(20)).min(plain.len()))),
            _ => plain[at] = u8::try_from(choices.below(256)).unwrap_or(0),
        }
        if plain.is_empty() {
            break;
        }
    }
    compressed(&plain)
}

/// Sends typical client requests to a stream, and ignores the replies.
fn use_stream(bench: &mut Bench) {
    bench.api("STREAM.INFO.A", r#"{"deleted_details":true,"subjects_filter":">"}"#);
    for subject in ["a", "a.b"] {
        bench.request_in("$G", subject, "", "more");
    }
    for name in ["c0", "c1"] {
        bench.api(&format!("CONSUMER.INFO.A.{name}"), "");
        bench.request_in("$G", &format!("$JS.API.CONSUMER.MSG.NEXT.A.{name}"), "", "3");
        for sequence in ["1", "2", "4611686018427387903", "18446744073709551615"] {
            let subject = format!("$JS.ACK.A.{name}.1.{sequence}.{sequence}.0.0");
            bench.publish_in("$G", &subject, "", "", "+ACK");
            bench.settle();
        }
    }
    bench.check();
    bench.after(40);
    bench.api("STREAM.MSG.DELETE.A", r#"{"seq":1}"#);
    bench.api("STREAM.PURGE.A", r#"{"filter":"a","keep":1}"#);
    bench.check();
}

/// Restores an archive and uses the resulting stream. Returns whether a stream was created.
fn survives(seed: u64, choices: &mut Choices<'_>, archive: &[u8]) -> bool {
    let disk = Arc::new(SimDisk::new(seed));
    let mut bench = Bench::on(disk.clone());
    let storage = choices.of(&["file", "memory"]);
    let more = members(choices, &OF_STREAMS);
    let config = format!(r#""name":"A","subjects":["a","a.*","b.*"],"storage":"{storage}"{more}"#);
    let requested = bench.api("STREAM.RESTORE.A", &format!(r#"{{"config":{{{config}}}}}"#));
    if code(&requested) != 0 {
        return false;
    }
    let to = requested["deliver_subject"].as_str().expect("a subject");
    for chunk in archive.chunks(300) {
        bench.chunk(to, chunk);
    }
    let response: Value = serde_json::from_str(&bench.chunk(to, b"")).expect("JSON");
    assert_eq!(leftovers(&disk), 0);
    if code(&response) != 0 {
        assert_eq!(code(&bench.api("STREAM.INFO.A", "")), 10059, "{response}");
        let usage = bench.api("INFO", "");
        assert_eq!((&usage["storage"], &usage["memory"]), (&0.into(), &0.into()), "{response}");
        return false;
    }
    use_stream(&mut bench);
    bench.engine.stop(bench.now, &mut bench.world);
    let mut bench = Bench::on(disk);
    use_stream(&mut bench);
    bench.api("STREAM.DELETE.A", "");
    assert_eq!(bench.api("INFO", "")["storage"], 0);
    true
}

/// Runs many seeds. Returns the number of archives that were accepted.
fn attack(make: impl Fn(&mut Choices<'_>) -> Vec<u8>) -> usize {
    let mut taken = 0;
    for seed in 0..400 {
        let mut random = jetstream_util::random::Random::new(seed + 1);
        let mut choose = |count: usize| usize::try_from(random.next() % count as u64).unwrap_or(0);
        let mut choices = Choices(&mut choose);
        let archive = make(&mut choices);
        let began = Instant::now();
        taken += usize::from(survives(seed, &mut choices, &archive));
        let took = began.elapsed();
        assert!(took < Duration::from_secs(10), "seed {seed} took {took:?}");
    }
    taken
}

#[test]
#[ignore = "long"]
fn forged_backups_are_refused_or_restore_to_usable_streams() {
    let taken = attack(forged);
    assert!((40..380).contains(&taken), "{taken} were taken: there is nothing to see");
}

#[test]
#[ignore = "long"]
fn corrupt_backups_are_refused_or_restore_to_usable_streams() {
    let taken = attack(|choices| {
        let archive = forged(choices);
        damaged(choices, &archive)
    });
    assert!(taken > 10, "{taken} were taken: there is nothing to see");
}

#[test]
fn corrupt_tar_backups_are_refused_or_restore_to_usable_streams() {
    let settings = Settings { tar_backups: true, ..settings() };
    let mut bench = Bench::with(
        Arc::new(SimDisk::new(1)),
        settings,
        &[("$G", tiers(AccountLimits::UNLIMITED))],
    );
    bench.create("A", r#","subjects":["a","a.*","b.*"]"#);
    for name in ["c0", "c1"] {
        bench.consumer("A", name, "");
    }
    for subject in ["a", "a.b", "b.c", "a"] {
        bench.request(subject, "text");
    }
    bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.A.c0", "", "3");
    let (_, archive) = bench.snapshot("A", "");
    let taken = attack(|choices| damaged(choices, &archive));
    assert!(taken > 10, "{taken} were taken: there is nothing to see");
}
