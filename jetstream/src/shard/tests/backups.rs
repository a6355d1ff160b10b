//! Taking and restoring backups in the format that is used since 2.15.

use super::transfers::leftovers;
use super::*;
use crate::backup::{EntryHeader, MAGIC};
use jetstream_store::file::compression::StreamEncoder;

const EVERYTHING: &str = r#"{"deleted_details":true}"#;

/// A backup of these entries: name, sequence, header and payload.
pub(crate) fn backup(entries: &[(&str, u64, &str, &str)], has_end: bool) -> Vec<u8> {
    let mut plain = MAGIC.to_vec();
    for (name, sequence, header, payload) in entries {
        let entry = EntryHeader {
            name: name.as_bytes().to_vec(),
            timestamp: 1_700_000_000_000_000_000,
            sequence: *sequence,
            header_len: header.len() as u64,
            payload_len: payload.len() as u64,
        };
        entry.encode(&mut plain);
        plain.extend_from_slice(header.as_bytes());
        plain.extend_from_slice(payload.as_bytes());
    }
    if has_end {
        EntryHeader::default().encode(&mut plain);
    }
    compressed(&plain)
}

pub(crate) fn compressed(plain: &[u8]) -> Vec<u8> {
    let (mut encoder, mut archive) = (StreamEncoder::default(), Vec::new());
    encoder.write(plain, &mut archive);
    encoder.finish(&mut archive);
    archive
}

pub(crate) fn state(messages: u64, first: u64, last: u64, rest: &str) -> String {
    format!(r#"{{"messages":{messages},"first_seq":{first},"last_seq":{last}{rest}}}"#)
}

/// Text that does not compress, different for every number.
pub(crate) fn noise(number: u64, len: usize) -> String {
    let mut random = jetstream_util::random::Random::new(number + 1);
    let mut text = String::new();
    while text.len() < len {
        text.push_str(&format!("{:x}", random.next()));
    }
    text
}

/// In the Go server, a key that is overwritten while the backup is taken is missing from the
/// backup.
#[test]
#[ignore = "long"]
fn backup_has_the_original_messages_although_the_stream_changes_meanwhile() {
    for (storage, keys) in [("file", 100), ("file", 1_200), ("memory", 100), ("memory", 1_200)] {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        let rest = format!(r#","subjects":["k.*"],"max_msgs_per_subject":1,"storage":"{storage}""#);
        bench.create("S", &rest);
        for key in 0..keys {
            bench.request(&format!("k.{key}"), &noise(key, 50));
        }
        let before = bench.api("STREAM.INFO.S", EVERYTHING)["state"].clone();
        bench.start_snapshot("S", r#","chunk_size":1024,"window_size":1024"#);
        for key in 0..keys / 2 {
            bench.request(&format!("k.{key}"), "new");
        }
        bench.api("STREAM.MSG.DELETE.S", &format!(r#"{{"seq":{}}}"#, keys - 1));
        bench.api("STREAM.PURGE.S", &format!(r#"{{"filter":"k.{}"}}"#, keys - 1));
        bench.api("STREAM.PURGE.S", "");
        let archive = bench.rest_of_snapshot();
        assert_eq!(leftovers(&disk), 0, "what was kept is removed");
        let mut other = Bench::new();
        let restored =
            other.restore("S", &format!(r#"{{"config":{{"name":"S"{rest}}}}}"#), &archive);
        assert_eq!(code(&restored), 0, "{restored}");
        assert_eq!(other.api("STREAM.INFO.S", EVERYTHING)["state"], before, "{storage} {keys}");
        let got = other.api("STREAM.MSG.GET.S", r#"{"last_by_subj":"k.7"}"#);
        assert_eq!(got["message"]["seq"], 8);
    }
}

#[test]
fn a_backup_without_consumers_restores_the_messages_whatever_the_retention() {
    let one = state(1, 1, 1, "");
    let archive = backup(&[("state.json", 0, "", &one), ("S", 1, "", "x")], true);
    for retention in ["limits", "interest", "workqueue"] {
        let mut bench = Bench::new();
        let request = format!(r#"{{"config":{{"name":"S","retention":"{retention}"}}}}"#);
        assert_eq!(code(&bench.restore("S", &request, &archive)), 0);
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 1, "{retention}");
    }
}

#[test]
fn several_backups_of_a_stream_can_be_taken_at_once() {
    let mut bench = Bench::new();
    bench.create("S", "");
    for number in 0..30 {
        bench.request("S", &noise(number, 200));
    }
    let small = r#"{"deliver_subject":"other","chunk_size":1024,"window_size":1024}"#;
    bench.world.listeners.push("other".to_owned());
    assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", small)), 0);
    let (_, archive) = bench.snapshot("S", "");
    let response = bench.restore("T", r#"{"config":{"name":"T"}}"#, &archive);
    assert_eq!(response["state"]["messages"], 30, "under another name, for there is none in it");
    for _ in 1..16 {
        assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", small)), 0);
    }
    assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", small)), 10064, "not without end");
}

#[test]
fn slow_backup_client_cannot_fill_the_disk() {
    let limits = AccountLimits { max_storage: 20_000, ..AccountLimits::UNLIMITED };
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))]);
    bench.create("S", r#","max_msgs":50"#);
    let fill = |bench: &mut Bench, count: u64| {
        for number in 0..count {
            bench.request("S", &noise(number, 200));
        }
    };
    fill(&mut bench, 50);
    bench.world.listeners.push("other".to_owned());
    let small = r#"{"deliver_subject":"other","chunk_size":1024,"window_size":1024}"#;
    bench.api("STREAM.SNAPSHOT.S", small);
    fill(&mut bench, 50);
    let ends = |bench: &Bench| {
        let ends =
            bench.world.sent.iter().filter(|(to, _, _, body)| to == "other" && body.is_empty());
        ends.map(|(_, _, header, _)| String::from_utf8_lossy(header).into_owned())
            .collect::<Vec<_>>()
    };
    assert!(ends(&bench).is_empty(), "as much as the account may store is kept");
    bench.api("STREAM.SNAPSHOT.S", small);
    fill(&mut bench, 50);
    let text = "NATS/1.0 500 more was removed from the stream meanwhile than can be kept\r\n\r\n";
    assert_eq!(ends(&bench), [text]);
    assert_eq!(leftovers(&disk), 1);
}

#[test]
fn a_memory_stream_backup_can_be_restored_as_a_file_stream_and_vice_versa() {
    let mut bench = Bench::new();
    let consumer = r#","inactive_threshold":60000000000,"max_deliver":3"#;
    bench.create("S", r#","subjects":["s.*"],"storage":"memory""#);
    bench.consumer("S", "c", "");
    let body = format!(
        r#"{{"stream_name":"S","config":{{"name":"e","ack_policy":"explicit"{consumer}}}}}"#
    );
    bench.api("CONSUMER.CREATE.S.e", &body);
    for number in 0..20 {
        bench.request(&format!("s.{}", number % 3), &noise(number, 50));
    }
    bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "3");
    bench.publish_in("$G", "$JS.ACK.S.c.1.1.1.0.0", "", "", "+ACK");
    bench.settle();
    let seen = |bench: &mut Bench| {
        let mut state = bench.api("STREAM.INFO.S", EVERYTHING)["state"].clone();
        state["bytes"] = Value::Null;
        let consumers = ["c", "e"].map(|name| {
            let info = bench.api(&format!("CONSUMER.INFO.S.{name}"), "");
            let at = ["delivered", "ack_floor"]
                .map(|pair| ["consumer_seq", "stream_seq"].map(|field| info[pair][field].clone()));
            let rest = ["num_ack_pending", "num_pending", "created"].map(|f| info[f].clone());
            (info["config"].clone(), at, rest)
        });
        (state, consumers)
    };
    let before = seen(&mut bench);
    assert_eq!(before.1[1].0["durable_name"], Value::Null, "one that goes when nobody uses it");
    for storage in ["file", "memory", "memory", "file"] {
        let (response, archive) = bench.snapshot("S", "");
        assert_eq!(response["state"]["consumer_count"], 2);
        bench.api("STREAM.DELETE.S", "");
        let config =
            format!(r#"{{"config":{{"name":"S","subjects":["s.*"],"storage":"{storage}"}}}}"#);
        let restored = bench.restore("S", &config, &archive);
        assert_eq!(code(&restored), 0, "{restored}");
        assert_eq!(seen(&mut bench), before, "{storage}");
        let used = bench.api("INFO", "");
        let name = if storage == "file" { "storage" } else { "memory" };
        assert_eq!(used[name], bench.api("STREAM.INFO.S", "")["state"]["bytes"]);
        assert_eq!(used["memory"] == 0, storage == "file");
    }
    bench.after(61);
    assert_eq!(code(&bench.api("CONSUMER.INFO.S.e", "")), 10014, "it still goes");
    assert_eq!(code(&bench.api("CONSUMER.INFO.S.c", "")), 0);
}

/// The sequences after the last message and the sequences of expired messages are not reused.
#[test]
fn restore_keeps_the_last_sequence_when_the_last_messages_were_removed() {
    let mut bench = Bench::new();
    bench.create("S", r#","allow_msg_ttl":true"#);
    bench.request("S", "stays");
    bench.request_in("$G", "S", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "goes");
    let (_, expiring) = bench.snapshot("S", "");
    bench.request("S", "deleted");
    bench.api("STREAM.MSG.DELETE.S", r#"{"seq":3}"#);
    let (_, deleted) = bench.snapshot("S", "");
    bench.api("STREAM.PURGE.S", "");
    let (_, empty) = bench.snapshot("S", "");
    bench.after(5);
    for (archive, messages, last) in [(expiring, 1, 2), (deleted, 1, 3), (empty, 0, 3)] {
        bench.api("STREAM.DELETE.S", "");
        let restored =
            bench.restore("S", r#"{"config":{"name":"S","allow_msg_ttl":true}}"#, &archive);
        let state = &restored["state"];
        assert_eq!((&state["messages"], &state["last_seq"]), (&messages.into(), &last.into()));
        assert_eq!(state["first_seq"], if messages == 0 { last + 1 } else { 1 });
        assert!(bench.request("S", "next").contains(&format!("\"seq\":{}", last + 1)));
    }
}

/// The Go server cannot restore its own backup if `first_seq` was configured after messages were
/// stored.
#[test]
fn a_restore_ignores_a_first_seq_that_was_configured_after_the_messages_were_stored() {
    let mut bench = Bench::new();
    for storage in ["file", "memory"] {
        let config = format!(r#"{{"name":"S","storage":"{storage}","first_seq":50}}"#);
        bench.create("S", &format!(r#","storage":"{storage}""#));
        bench.request("S", "x");
        assert_eq!(code(&bench.api("STREAM.UPDATE.S", &config)), 0);
        let (_, archive) = bench.snapshot("S", "");
        bench.api("STREAM.DELETE.S", "");
        let restored = bench.restore("S", &format!(r#"{{"config":{config}}}"#), &archive);
        assert_eq!(restored["state"]["last_seq"], 1, "{restored}");
        assert_eq!(restored["config"]["first_seq"], 50);
        assert!(bench.request("S", "next").contains("\"seq\":2"));
        bench.api("STREAM.DELETE.S", "");
    }
}

#[test]
fn restored_stream_starts_working_only_when_the_restore_is_complete() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["in","out"],"allow_msg_schedules":true"#);
    let header =
        "NATS/1.0\r\nNats-Schedule: @at 2023-11-14T22:13:25Z\r\nNats-Schedule-Target: out\r\n\r\n";
    bench.request_in("$G", "in", header, "x");
    bench.consumer("S", "c", r#","deliver_subject":"deliver","filter_subject":"out""#);
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let config = r#"{"config":{"name":"S","subjects":["in","out"],"allow_msg_schedules":true}}"#;
    let to = bench.start_restore("S", config);
    bench.world.listeners.push("deliver".to_owned());
    bench.chunk(&to, &archive);
    bench.after(4);
    bench.chunk(&to, b"what follows is not looked at");
    bench.after(4);
    assert_eq!(code(&bench.api("STREAM.INFO.S", "")), 10059, "nobody knows of it");
    let response: Value = serde_json::from_str(&bench.chunk(&to, b"")).expect("JSON");
    assert_eq!((code(&response), &response["state"]["last_seq"]), (0, &1.into()), "{response}");
    bench.after(1);
    let state = bench.api("STREAM.INFO.S", "")["state"].clone();
    assert_eq!(state["last_seq"], 2, "the schedule fires");
    let delivered = bench.world.sent.iter().filter(|(to, ..)| to == "deliver").count();
    assert_eq!(delivered, 1);
}

#[test]
fn refused_restore_leaves_no_stream_usage_or_files() {
    let disk = Arc::new(SimDisk::new(1));
    let limits = AccountLimits { max_consumers: 1, ..AccountLimits::UNLIMITED };
    let mut bench = Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))]);
    let one = state(1, 1, 1, "");
    let with_consumers = |count: u64| state(0, 1, 0, &format!(r#","consumer_count":{count}"#));
    let (c1, c2) = (with_consumers(1), with_consumers(2));
    let ahead = r#"{"config":{"ack_policy":"explicit"},"state":{"delivered":{"consumer_seq":1,"stream_seq":1},"ack_floor":{"consumer_seq":2,"stream_seq":1}}}"#;
    let fine = r#"{"config":{"ack_policy":"explicit"},"state":{}}"#;
    let long = "x".repeat(2 << 20);
    let ttl = "NATS/1.0\r\nNats-TTL: never ever\r\n\r\n";
    type Entry<'a> = (&'a str, u64, &'a str, &'a str);
    let cases: [(&[Entry], &str); 19] = [
        (&[], "expected state.json first"),
        (&[("other", 0, "", "{}")], "expected state.json first"),
        (&[("state.json", 0, "", "{")], "error in state.json: "),
        (&[("state.json", 0, "", &state(3, 1, 2, ""))], "error in state.json: "),
        (&[("state.json", 0, "", &c1), ("S", 1, "", "x")], "expected consumer, found \"S\""),
        (
            &[("state.json", 0, "", &c1), ("consumers/c", 0, "", "[")],
            "failed to decode consumer \"c\" state: ",
        ),
        (
            &[("state.json", 0, "", &c1), ("consumers/c", 0, "", "{}")],
            "consumer \"c\" is missing config",
        ),
        (
            &[("state.json", 0, "", &c1), ("consumers/c", 0, "", r#"{"config":{}}"#)],
            "consumer \"c\" is missing state",
        ),
        (
            &[("state.json", 0, "", &c1), ("consumers/../c", 0, "", fine)],
            "failed to add consumer \"../c\": ",
        ),
        (
            &[("state.json", 0, "", &c1), ("consumers/", 0, "", fine)],
            "failed to add consumer \"\": ",
        ),
        (
            &[("state.json", 0, "", &c1), ("consumers/c", 0, "", ahead)],
            "failed to set consumer \"c\" state: ",
        ),
        (
            &[
                ("state.json", 0, "", &c2),
                ("consumers/c", 0, "", fine),
                ("consumers/c", 0, "", fine),
            ],
            "failed to add consumer \"c\": consumer already exists",
        ),
        (
            &[
                ("state.json", 0, "", &c2),
                ("consumers/c", 0, "", fine),
                ("consumers/d", 0, "", fine),
            ],
            "failed to add consumer \"d\": maximum consumers limit reached (10026)",
        ),
        (&[("state.json", 0, "", &one), ("S", 0, "", "x")], "expected message sequence"),
        (
            &[("state.json", 0, "", &one), ("S", 1, "", &long)],
            "message sequence 1 exceeds maximum payload size",
        ),
        (
            &[("state.json", 0, "", &one), ("S", 1, "", ""), ("S", 1, "", "")],
            "message sequence 1 out of order",
        ),
        (
            &[("state.json", 0, "", &one), ("S x\r\nPING\r\n", 1, "", "")],
            "message sequence 1 has an invalid subject",
        ),
        (&[("state.json", 0, "", &one), ("S", 1, ttl, "")], "failed to parse message TTL: "),
        (&[("state.json", 0, "", &one), ("S", u64::MAX, "", "")], "failed to process gap: "),
    ];
    let config = r#"{"config":{"name":"S","allow_msg_ttl":true}}"#;
    let mut refused = |archive: &[u8], expected: &str| {
        let response = bench.restore("S", config, archive);
        let error = response["error"]["description"].as_str().unwrap_or_default().to_owned();
        assert!(error.starts_with(&format!("restore failed: {expected}")), "{error} / {expected}");
        assert_eq!(code(&response), 10062);
        assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
        assert_eq!(bench.api("INFO", "")["storage"], 0);
        assert_eq!(leftovers(&disk), 0);
    };
    for (entries, expected) in cases {
        refused(&backup(entries, true), expected);
    }
    let whole = backup(&[("state.json", 0, "", &one), ("S", 1, "", "x")], true);
    refused(&backup(&[("state.json", 0, "", &one), ("S", 1, "", "x")], false), "EOF");
    refused(b"", "EOF");
    refused(&compressed(b"NATS"), "unexpected EOF");
    refused(&compressed(&[MAGIC, &[0xff; 20][..]].concat()), "archive: invalid archive stream");
    refused(&compressed(&[MAGIC, &b"\x0a\0\0\0\x02state"[..]].concat()), "unexpected EOF");
    refused(b"nothing of the kind", "");
    assert_eq!(code(&bench.restore("S", config, &whole)), 0);
}

/// Regression test: when its last sequence was the largest number, a stream iterated over its
/// messages forever, and listed every skipped sequence.
#[test]
fn restore_accepts_sequences_only_up_to_max_sequence() {
    let largest = jetstream_api::types::MAX_SEQUENCE;
    for storage in ["file", "memory"] {
        for last in [u64::MAX, u64::MAX - 1, u64::MAX >> 1, largest + 1, largest, largest - 1] {
            let mut bench = Bench::new();
            let config = format!(r#"{{"config":{{"name":"S","storage":"{storage}"}}}}"#);
            let one = state(1, last, last, "");
            let archive = backup(&[("state.json", 0, "", &one), ("S", last, "", "x")], true);
            let restored = bench.restore("S", &config, &archive);
            assert_eq!(code(&restored) == 0, last <= largest, "{storage} {last}: {restored}");
            if code(&restored) == 0 {
                assert_eq!(restored["state"]["last_seq"], last, "{storage}");
                bench.request("S", "next");
                bench.request("S", "next");
                let found = bench.api("STREAM.INFO.S", EVERYTHING);
                assert_eq!(found["state"]["last_seq"], largest, "{storage}");
            }
            let empty = backup(&[("state.json", 0, "", &state(0, last, last - 1, ""))], true);
            bench.restore("T", &config.replace("\"S\"", "\"T\""), &empty);
        }
    }
}

#[test]
#[ignore = "long"]
fn restored_stream_with_a_huge_sequence_gap_stays_usable() {
    let last = jetstream_api::types::MAX_SEQUENCE - 10;
    for storage in ["file", "memory"] {
        let mut bench = Bench::new();
        let consumer = format!(
            r#"{{"config":{{"ack_policy":"explicit"}},"state":{{"delivered":{{"consumer_seq":9,"stream_seq":{last}}},"ack_floor":{{"consumer_seq":1,"stream_seq":1}},"pending":{{"{last}":{{"Sequence":9,"Timestamp":1}}}}}}}}"#
        );
        let two = state(2, 1, last, r#","consumer_count":1"#);
        let entries = [
            ("state.json", 0, "", two.as_str()),
            ("consumers/c", 0, "", &consumer),
            ("S", 1, "", "x"),
            ("S", last, "", "y"),
        ];
        for retention in ["limits", "interest", "workqueue"] {
            let config = format!(
                r#"{{"config":{{"name":"S","storage":"{storage}","retention":"{retention}"}}}}"#
            );
            let restored = bench.restore("S", &config, &backup(&entries, true));
            assert_eq!(code(&restored), 0, "{restored}");
            let found = bench.api("STREAM.INFO.S", EVERYTHING);
            assert_eq!(found["state"]["last_seq"], last, "{storage} {retention}");
            bench.request("S", "next");
            bench.api("STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
            bench.start_snapshot("S", "");
            let again = bench.rest_of_snapshot();
            assert_eq!(code(&bench.restore("T", &config.replace("\"S\"", "\"T\""), &again)), 0);
            assert_eq!(code(&bench.api("CONSUMER.INFO.S.c", "")), 0);
            let purged = bench.api("STREAM.PURGE.S", &format!(r#"{{"seq":{}}}"#, last + 1));
            assert_eq!(code(&purged), 0, "{purged}");
            assert_eq!(
                code(&bench.api("STREAM.PURGE.S", &format!(r#"{{"seq":{}}}"#, u64::MAX))),
                0
            );
            let state = &bench.api("STREAM.INFO.S", "")["state"];
            assert_eq!([&state["messages"], &state["last_seq"]], [0, last + 1]);
            bench.api("STREAM.DELETE.S", "");
            bench.api("STREAM.DELETE.T", "");
        }
    }
}

#[test]
fn restore_is_refused_unless_there_is_room_for_it() {
    let limit = 1 << 30;
    let limits =
        AccountLimits { max_storage: limit, max_memory: 2_000, ..AccountLimits::UNLIMITED };
    let settings = Settings { max_store: 3 << 30, ..settings() };
    let mut bench = Bench::with(Arc::new(SimDisk::new(1)), settings, &[("$G", tiers(limits))]);
    let said = |bytes: i64| {
        let state = state(1, 1, 1, &format!(r#","bytes":{bytes}"#));
        backup(&[("state.json", 0, "", &state), ("S", 1, "", "x")], true)
    };
    // A stream may reserve all available space, and its backup may be that large.
    let config = format!(r#"{{"config":{{"name":"S","max_bytes":{limit}}}}}"#);
    let response = bench.restore("S", &config, &said(limit));
    assert_eq!(response["state"]["messages"], 1, "{response}");
    bench.api("STREAM.DELETE.S", "");
    assert_eq!(code(&bench.restore("S", &config, &said(limit + 1))), 10047);
    // The space that one restore claims is not available to another restore.
    let plain = |name: &str| format!(r#"{{"config":{{"name":"{name}"}}}}"#);
    let first = bench.start_restore("S", &plain("S"));
    let archive = said(limit - 1_000);
    bench.chunk(&first, &archive);
    assert_eq!(code(&bench.restore("T", &plain("T"), &archive)), 10047);
    assert!(bench.chunk(&first, b"").contains("\"messages\":1"));
    assert_eq!(code(&bench.restore("T", &plain("T"), &archive)), 0, "it is not needed any more");
    // The size that a backup announces may be wrong.
    let text = noise(1, 900);
    let messages: Vec<_> = (1..=3).map(|sequence| ("S", sequence, "", text.as_str())).collect();
    let state = state(3, 1, 3, "");
    let archive = backup(&[&[("state.json", 0, "", state.as_str())], &messages[..]].concat(), true);
    let response = bench.restore("M", r#"{"config":{"name":"M","storage":"memory"}}"#, &archive);
    assert_eq!(code(&response), 10028, "{response}");
}

#[test]
fn blocks_of_a_restored_sparse_stream_count_as_account_usage_until_purged() {
    const MESSAGES: u64 = 100;
    const GAP: u64 = 100_000;
    let limits = AccountLimits { max_storage: 2 << 20, ..AccountLimits::UNLIMITED };
    let disk = Arc::new(SimDisk::new(1));
    let start = || Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))]);
    let used = |bench: &mut Bench| bench.api("INFO", "")["storage"].as_u64().expect("bytes");

    let state = state(MESSAGES, GAP, MESSAGES * GAP, "");
    let mut entries = vec![("state.json", 0, "", state.as_str())];
    entries.extend((1..=MESSAGES).map(|n| ("s", n * GAP, "", "")));
    let archive = backup(&entries, true);

    let mut bench = start();
    assert_eq!(code(&bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive)), 0);
    let charged = used(&mut bench);
    assert!(charged > MESSAGES * 4096, "{charged}");
    assert_eq!(code(&bench.restore("T", r#"{"config":{"name":"T"}}"#, &archive)), 10047);

    drop(bench);
    let mut bench = start();
    assert_eq!(used(&mut bench), charged);
    bench.api("STREAM.PURGE.S", "");
    assert_eq!(used(&mut bench), 0);
}

/// Regression test: the store did not learn of the corruption, so every backup failed until a
/// client read that block.
#[test]
fn a_corrupt_message_found_by_a_backup_is_marked_as_lost_and_the_next_backup_succeeds() {
    for is_tar in [false, true] {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench =
            if is_tar { Bench::with_archives(disk.clone()) } else { Bench::on(disk.clone()) };
        bench.create("S", "");
        for _ in 0..3 {
            bench.request("S", "ten bytes.");
        }
        bench.after(1);
        assert!(disk.flip_bit(std::path::Path::new("/js/$G/streams/S/msgs/1.blk"), 66, 0));

        bench.start_snapshot("S", "");
        bench.after(1);
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2);

        let (_, archive) = bench.snapshot("S", "");
        let restored = Bench::new().restore("S", r#"{"config":{"name":"S"}}"#, &archive);
        assert_eq!(restored["state"]["messages"], 2, "{restored}");
    }
}

#[test]
fn a_consumer_reset_past_the_last_sequence_survives_a_restore_and_a_restart() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.request("S", "x");
    bench.consumer("S", "c", "");
    assert_eq!(code(&bench.api("CONSUMER.RESET.S.c", r#"{"seq":9}"#)), 0);
    let (_, archive) = bench.snapshot("S", "");

    let disk = Arc::new(SimDisk::new(1));
    let mut other = Bench::on(disk.clone());
    assert_eq!(code(&other.restore("S", r#"{"config":{"name":"S"}}"#, &archive)), 0);
    let mut other = other.restarted(&disk);
    assert_eq!(other.api("CONSUMER.INFO.S.c", "")["delivered"]["stream_seq"], 8);
}

/// A promoted mirror can have a rollup that it has never carried out.
#[test]
fn a_restart_does_not_carry_out_a_rollup_from_a_backup() {
    let (state, rollup) = (state(2, 1, 2, ""), "NATS/1.0\r\nNats-Rollup: all\r\n\r\n");
    let entries = [("state.json", 0, "", &*state), ("S", 1, "", "x"), ("S", 2, rollup, "y")];
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.restore(
        "S",
        r#"{"config":{"name":"S","allow_rollup_hdrs":true}}"#,
        &backup(&entries, true),
    );
    let mut bench = bench.restarted(&disk);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2);
}
