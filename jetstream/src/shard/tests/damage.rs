//! Streams whose files were damaged while the server was down.

use super::test_server::TestServer;
use super::*;
use jetstream_disk::{Disk as _, Durability, OpenMode};
use jetstream_store::file::encryption::Cipher;
use jetstream_store::file::record::NamedHash;
use serde_json::json;
use std::path::{Path, PathBuf};

const DIR: &str = "/js/$G/streams/TEST";

/// The message blocks of a stream, by number.
fn blocks(disk: &SimDisk) -> Vec<PathBuf> {
    let dir = Path::new(DIR).join("msgs");
    let names = disk.list(&dir).expect("a directory").into_iter().map(|entry| entry.name);
    let mut numbers: Vec<u64> =
        names.filter_map(|name| name.strip_suffix(".blk")?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|number| dir.join(format!("{number}.blk"))).collect()
}

pub(crate) fn write(disk: &SimDisk, file: &str, content: &[u8]) {
    disk.write_atomic(&Path::new(DIR).join(file), content, Durability::Synced).expect("writes");
}

/// Cuts the last byte off every block.
fn cut(disk: &SimDisk) {
    for block in blocks(disk) {
        let file = disk.open(&block, OpenMode::ReadWrite).expect("a block");
        let len = file.len().expect("a length");
        file.set_len(len.saturating_sub(1)).expect("cut");
        file.sync_data().expect("synced");
    }
}

#[test]
#[ignore = "long"]
fn lost_block_becomes_a_sequence_gap_and_max_bytes_is_still_enforced() {
    let mut server = TestServer::new();
    let limit = 10 << 20;
    server.stream(json!({"name": "TEST", "subjects": ["foo"], "max_bytes": limit}));
    let body = "Z".repeat((1 << 20) - 1);
    for _ in 0..20 {
        server.publish("foo", &body);
    }
    let before = server.state("TEST");
    server.down_while(|disk| {
        let all = blocks(disk);
        assert!(all.len() > 2);
        disk.remove_file(&all[all.len() - 2]).expect("it is there");
    });
    let after = server.api("STREAM.INFO.TEST", json!({"deleted_details": true}))["state"].clone();
    assert_eq!(after["last_seq"], 20);
    let lost = after["num_deleted"].as_u64().expect("some are lost");
    assert_eq!(after["messages"].as_u64(), before["messages"].as_u64().map(|n| n - lost));
    let deleted = after["deleted"].as_array().expect("a list").clone();
    assert_eq!(deleted.len() as u64, lost);
    for sequence in deleted {
        assert_eq!(code(&server.api("STREAM.MSG.GET.TEST", json!({"seq": sequence}))), 10037);
    }
    for _ in 0..20 {
        server.publish("foo", &body);
        assert!(server.state("TEST")["bytes"].as_u64() <= Some(limit));
    }
}

#[test]
#[ignore = "long"]
fn max_bytes_is_still_enforced_after_a_block_file_is_emptied() {
    let mut server = TestServer::new();
    let limit = 10 << 20;
    server.stream(json!({"name": "TEST", "subjects": ["*"], "max_bytes": limit}));
    let body = "A".repeat(1 << 20);
    for _ in 0..10 {
        // The server of this test takes payloads of a megabyte at most, without the header.
        server.publish("x", &body[..(1 << 20) - 1]);
    }
    assert_eq!(server.messages("TEST"), 9);
    server.down_while(|disk| write(disk, "msgs/1.blk", b""));
    for _ in 0..10 {
        server.publish("x", &body[..(1 << 20) - 1]);
    }
    assert!(server.state("TEST")["bytes"].as_u64() <= Some(limit));
}

#[test]
#[ignore = "long"]
fn truncated_blocks_do_not_bring_acknowledged_messages_back() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["test"], "retention": "interest"}));
    server.consumer(
        "TEST",
        json!({
            "name": "CONSUMER", "durable_name": "CONSUMER", "filter_subject": "test",
            "ack_policy": "explicit"
        }),
    );
    server.publish_many("test", 1000);
    for message in server.pull("TEST", "CONSUMER", json!({"batch": 500})) {
        server.ack(&message);
    }
    assert_eq!(server.consumer_info("TEST", "CONSUMER")["ack_floor"]["stream_seq"], 500);
    server.down_while(cut);
    let state = server.state("TEST");
    for (field, value) in [("messages", 500), ("first_seq", 501), ("last_seq", 1000)] {
        assert_eq!(state[field], value, "{field}: {state}");
    }
}

#[test]
#[ignore = "long"]
fn truncated_blocks_of_a_purged_stream_do_not_change_its_sequences() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["test"], "retention": "interest"}));
    server.consumer("TEST", json!({"durable_name": "CONSUMER", "ack_policy": "explicit"}));
    server.publish_many("test", 1000);
    server.purge("TEST", "");
    server.down_while(cut);
    let state = server.state("TEST");
    for (field, value) in [("messages", 0), ("first_seq", 1001), ("last_seq", 1000)] {
        assert_eq!(state[field], value, "{field}: {state}");
    }
    assert_eq!(server.consumer_info("TEST", "CONSUMER")["ack_floor"]["stream_seq"], 1000);
}

#[test]
fn messages_below_a_recovered_ack_floor_are_removed_at_startup() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"], "retention": "interest"}));
    server.consumer(
        "TEST",
        json!({
            "durable_name": "tap", "ack_policy": "explicit", "max_ack_pending": 10
        }),
    );
    server.publish_many("foo", 100);
    for message in server.pull("TEST", "tap", json!({"batch": 10})) {
        server.ack(&message);
    }
    // Write a state whose removals did not reach the disk: everything up to 90 is acknowledged.
    server.down_while(|disk| write(disk, "obs/tap/o.dat", &[22, 2, 90, 90, 90, 90, 0, 0]));
    assert_eq!(server.messages("TEST"), 10);
    assert_eq!(server.state("TEST")["first_seq"], 91);
}

#[test]
fn files_of_an_encrypted_stream_contain_no_plaintext() {
    for cipher in [Cipher::ChaCha, Cipher::Aes] {
        let keys = Keys { current: "hazelnut".into(), previous: String::new(), cipher };
        let settings = Settings { keys: Some(keys), ..settings() };
        let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        server.stream(json!({"name": "TEST", "subjects": ["foo", "bar", "baz"]}));
        for _ in 0..10 {
            server.publish("foo", "for nobody but us 2");
        }
        server.consumer("TEST", json!({"durable_name": "tap", "ack_policy": "explicit"}));
        for message in server.pull("TEST", "tap", json!({"batch": 5})) {
            server.ack(&message);
        }
        let look = |server: &mut TestServer| {
            let consumer = server.consumer_info("TEST", "tap");
            json!([
                server.info("TEST")["config"],
                server.state("TEST"),
                consumer["config"],
                consumer["ack_floor"]["stream_seq"],
                consumer["num_pending"]
            ])
        };
        let before = look(&mut server);
        server.down_while(|disk| {
            for (key, file, words) in [
                ("meta.key", "meta.inf", &["TEST", "foo", "bar", "baz", "max_msgs"][..]),
                ("msgs/1.key", "msgs/1.blk", &["for nobody but us 2", "foo"]),
                ("obs/tap/meta.key", "obs/tap/meta.inf", &["TEST", "tap", "ack_policy"]),
                ("obs/tap/meta.key", "obs/tap/o.dat", &[]),
            ] {
                assert!(disk.exists(&Path::new(DIR).join(key)), "{key}");
                let content = disk.read(&Path::new(DIR).join(file)).expect("it is there");
                for word in words {
                    let found = content.windows(word.len()).any(|part| part == word.as_bytes());
                    assert!(!found, "{word} in {file}");
                }
                if file.ends_with("o.dat") {
                    assert_ne!(content[..2], [22, 2], "the state of a consumer in the clear");
                }
            }
        });
        assert_eq!(look(&mut server), before);
        server.publish("foo", "x");
        assert_eq!(server.messages("TEST"), 11);
    }
}

#[test]
fn encrypted_stream_needs_no_index_file() {
    for cipher in [Cipher::ChaCha, Cipher::Aes] {
        let keys = Keys { current: "hazelnut".into(), previous: String::new(), cipher };
        let settings = Settings { keys: Some(keys), ..settings() };
        let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        server.publish("foo", "");
        let before = server.state("TEST");
        assert_eq!(before["messages"], 1);
        server.down_while(|disk| {
            let index = Path::new(DIR).join("msgs/index.db");
            disk.remove_file(&index).expect("it is there");
        });
        assert_eq!(server.state("TEST"), before);
        server.restart();
        assert_eq!(server.state("TEST"), before);
    }
}

#[test]
fn block_with_only_a_partial_message_is_recovered_as_empty() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    assert_eq!(server.publish("foo", ""), 1);
    server.down_while(|disk| {
        let file =
            disk.open(&Path::new(DIR).join("msgs/1.blk"), OpenMode::ReadWrite).expect("a block");
        file.set_len(1).expect("cut");
        file.sync_data().expect("synced");
        disk.remove_file(&Path::new(DIR).join("msgs/index.db")).expect("it is there");
    });
    assert_eq!(server.messages("TEST"), 0);
    assert_eq!(server.publish("foo", ""), 1);
}

/// Changes the stored configuration of a stream as another version could have written it.
pub(crate) fn reconfigure(disk: &SimDisk, change: &Value) {
    let stored = disk.read(&Path::new(DIR).join("meta.inf")).expect("it is there");
    let mut meta: Value = serde_json::from_slice(&stored).expect("JSON");
    for (name, value) in change.as_object().expect("fields") {
        meta[name] = value.clone();
    }
    let stored = meta.to_string();
    let sum = NamedHash::new("TEST").sum(stored.as_bytes());
    let sum: String = sum.iter().map(|byte| format!("{byte:02x}")).collect();
    write(disk, "meta.inf", stored.as_bytes());
    write(disk, "meta.sum", sum.as_bytes());
}

#[test]
fn torn_first_consumer_state_is_discarded_with_one_warning() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("TEST", "");
    bench.consumer("TEST", "D", "");
    drop(bench);
    write(&disk, "obs/D/meta.sum", &[]);
    write(&disk, "obs/D/o.dat", &[22, 2, 0]);

    for expected in [1, 0] {
        let log = Bench::on(disk.clone()).world.log.join("\n");
        let warnings = log.matches("'$G > TEST > D' starts without its stored state").count();
        assert_eq!(warnings, expected, "{log}");
    }
}

/// Regression test: a consumer with an unreadable state was missing, and could not be recreated
/// either.
#[test]
fn consumer_whose_state_is_damaged_is_deleted() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    server.publish_many("foo", 3);
    server.consumer("TEST", json!({"durable_name": "D", "ack_policy": "explicit"}));
    server.pull_one("TEST", "D");
    server.down_while(|disk| {
        let len = disk.read(&Path::new(DIR).join("obs/D/o.dat")).expect("a state").len();
        write(disk, "obs/D/o.dat", &vec![0; len]);
    });
    assert_eq!(server.api("CONSUMER.NAMES.TEST", "")["consumers"], json!([]));
    assert_eq!(code(&server.api("CONSUMER.INFO.TEST.D", "")), 10014);
    assert!(!server.disk().exists(&Path::new(DIR).join("obs/D")));
    assert!(server.disk().exists(&Path::new(DIR).join("obs.bad/D/o.dat")));
    server.consumer("TEST", json!({"durable_name": "D", "ack_policy": "explicit"}));
    assert_eq!(server.pull_one("TEST", "D").body, "1");
}

#[test]
fn a_block_file_missing_from_the_index_is_renamed_to_blk_bad_and_not_loaded() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    server.publish("foo", "old");
    let first = Path::new(DIR).join("msgs/1.blk");
    let block = server.disk().read(&first).expect("a block");
    // A purge beyond the end replaces the block, however few messages it removes.
    server.purge("TEST", json!({"seq": 5}));
    server.publish("foo", "new");

    server.down_while(|disk| write(disk, "msgs/1.blk", &block));
    assert_eq!(server.messages("TEST"), 1);
    assert_eq!(server.disk().read(&first.with_extension("blk.bad")).expect("kept"), block);
}

fn reports_a_loss(server: &mut TestServer) -> bool {
    let id = server.engine.hosted("$G", "TEST").expect("a stream");
    let stream = &mut server.engine.entry_mut(id).expect("a stream").stream;
    let findings = stream.findings(Now::from_wall(stream.created()));
    findings.iter().any(|finding| finding.kind == jetstream_api::problem::Kind::MessagesLost)
}

#[test]
fn lost_sequences_known_to_the_index_or_a_consumer_are_not_reused() {
    for (lost, next) in [(&["msgs/1.blk"][..], 6), (&["msgs/1.blk", "msgs/index.db"][..], 5)] {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        server.publish_many("foo", 5);
        server.consumer("TEST", json!({"durable_name": "D", "ack_policy": "explicit"}));
        let policy = "by_start_sequence";
        server.consumer(
            "TEST",
            json!({"durable_name": "ahead", "deliver_policy": policy, "opt_start_seq": 90}),
        );
        for message in server.pull("TEST", "D", json!({"batch": 4})) {
            server.ack(&message);
        }

        server.down_while(|disk| {
            for file in lost {
                disk.remove_file(&Path::new(DIR).join(file)).expect("it is there");
            }
        });
        assert_eq!(server.publish("foo", "new"), next);
        assert_eq!(server.pull_one("TEST", "D").body, "new");
        assert!(reports_a_loss(&mut server));
    }
}

#[test]
fn missing_message_directory_is_reported_as_data_loss() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    server.restart();
    server.publish("foo", "");
    assert!(!reports_a_loss(&mut server));

    server.down_while(|disk| disk.remove_dir_all(&Path::new(DIR).join("msgs")).expect("removed"));
    assert!(reports_a_loss(&mut server));
}
