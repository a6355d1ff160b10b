//! Mirrors and sources miss nothing when their origin returns to an older state, and repeat nothing
//! when their origin merely restarts.

use super::test_server::TestServer;
use super::*;
use jetstream_disk::{Disk, Durability};
use jetstream_store::epochs::MAX_EPOCHS;
use serde_json::json;
use std::ops::Range;
use std::path::PathBuf;

type Files = Vec<(PathBuf, Vec<u8>)>;

fn files_of(disk: &SimDisk, stream: &str) -> Vec<PathBuf> {
    let dir = format!("/streams/{stream}/");
    disk.file_paths().into_iter().filter(|path| path.to_string_lossy().contains(&dir)).collect()
}

/// Copies the directory of a stream while the server is down.
fn copy_directory(server: &mut TestServer, stream: &str) -> Files {
    let mut copy = Vec::new();
    server.down_while(|disk| {
        for path in files_of(disk, stream) {
            copy.push((path.clone(), disk.read(&path).expect("a file")));
        }
    });
    server.seconds(3);
    copy
}

fn put_back(disk: &SimDisk, stream: &str, copy: &Files) {
    files_of(disk, stream).iter().for_each(|path| disk.remove_file(path).expect("removed"));
    for (path, content) in copy {
        disk.create_dir_all(path.parent().expect("a directory")).expect("created");
        disk.write_atomic(path, content, Durability::Synced).expect("written");
    }
    disk.sync_all();
}

fn publish(server: &mut TestServer, numbers: Range<u64>) {
    numbers.for_each(|number| _ = server.publish("O", &number.to_string()));
}

/// The numbers in the payloads of a stream.
fn content(server: &mut TestServer, stream: &str) -> Vec<u64> {
    let last = server.state(stream)["last_seq"].as_u64().expect("a stream");
    let load = |sequence| {
        let got = server.api(&format!("STREAM.MSG.GET.{stream}"), json!({"seq": sequence}));
        let payload = data_encoding::BASE64.decode(got["message"]["data"].as_str()?.as_bytes());
        String::from_utf8(payload.ok()?).ok()?.parse().ok()
    };
    (1..=last).filter_map(load).collect()
}

fn assert_has(server: &mut TestServer, stream: &str, numbers: Range<u64>) {
    assert_eq!(content(server, stream), Vec::from_iter(numbers), "{stream}");
}

fn mirror_error(server: &mut TestServer, stream: &str) -> Option<String> {
    server.info(stream)["mirror"]["error"]["description"].as_str().map(str::to_owned)
}

/// The origin `O` with its source `S` and its mirror `M`, and the copies `SM` and `MM` of `M`.
fn with_copies(origin: Value) -> TestServer {
    let mut server = TestServer::new();
    let mut origin = origin;
    origin["name"] = "O".into();
    server.stream(origin);
    for (source, mirror, of) in [("S", "M", "O"), ("SM", "MM", "M")] {
        server.stream(json!({"name": source, "sources": [{"name": of}]}));
        server.stream(json!({"name": mirror, "mirror": {"name": of}}));
    }
    server.seconds(1);
    server
}

#[test]
#[ignore = "long"]
fn origin_restarts_and_crashes_cause_no_duplicates_and_do_not_stop_mirrors() {
    for retention in ["limits", "interest"] {
        let mut server = with_copies(json!({"retention": retention}));
        for round in 0..12 {
            publish(&mut server, round * 2..round * 2 + 2);
            server.millis([0, 150, 3_000][round as usize % 3]);
            if round % 2 == 0 { server.crash() } else { server.restart() }
        }
        server.seconds(15);
        for stream in ["S", "M", "SM", "MM"] {
            assert_has(&mut server, stream, 0..24);
            assert_eq!(mirror_error(&mut server, stream), None);
        }
    }
}

#[test]
#[ignore = "long"]
fn crash_loop_that_overflows_the_epoch_list_causes_no_duplicates_or_stopped_mirrors() {
    let mut server = with_copies(json!({}));
    let last = MAX_EPOCHS as u64 + 10;
    publish(&mut server, 0..3);
    // The mirrors and sources wait at least 100 ms after a startup before they request their
    // consumers, so they copy nothing during this loop.
    for number in 3..last {
        server.crash();
        server.millis(1);
        publish(&mut server, number..number + 1);
    }
    assert_eq!(server.messages("S"), 3);
    server.seconds(15);
    for stream in ["S", "M", "SM", "MM"] {
        assert_has(&mut server, stream, 0..last);
    }
}

#[test]
#[ignore = "long"]
fn source_resumes_but_mirror_stops_when_the_origin_directory_is_rolled_back() {
    for (retention, restarts) in [("limits", 0), ("limits", 3), ("interest", 0), ("interest", 3)] {
        let mut server = with_copies(json!({"retention": retention}));
        publish(&mut server, 0..3);
        server.seconds(3);
        let older = copy_directory(&mut server, "O");
        for number in 3..8 {
            publish(&mut server, number..number + 1);
            server.seconds(3);
            if number < 3 + restarts {
                server.restart();
            }
        }

        server.down_while(|disk| put_back(disk, "O", &older));
        publish(&mut server, 8..18);
        server.seconds(30);
        assert_has(&mut server, "S", 0..18);
        assert_has(&mut server, "M", 0..8);
        let error = mirror_error(&mut server, "M").unwrap_or_default();
        assert!(error.contains("begun again at sequence 4"), "{error}");
    }
}

#[test]
fn mirror_continues_if_the_rolled_back_origin_lost_only_uncopied_messages() {
    let mut server = with_copies(json!({}));
    publish(&mut server, 0..3);
    let older = copy_directory(&mut server, "O");
    server.restart();
    server.publish("O", "lost before any copy has asked");
    server.down_while(|disk| put_back(disk, "O", &older));
    server.millis(1);
    publish(&mut server, 3..6);
    server.seconds(10);
    for stream in ["S", "M", "SM", "MM"] {
        assert_has(&mut server, stream, 0..6);
    }
}

/// The stored position of the source is 8 before and after the rewind.
#[test]
fn a_source_that_rewound_after_an_origin_rollback_keeps_its_new_position_after_a_crash() {
    let mut server = with_copies(json!({}));
    publish(&mut server, 0..3);
    let older = copy_directory(&mut server, "O");
    publish(&mut server, 3..8);
    server.down_while(|disk| put_back(disk, "O", &older));
    server.seconds(10);

    for (numbers, expected) in [(8..13, 13), (13..14, 14)] {
        server.crash();
        publish(&mut server, numbers);
        server.seconds(10);
        assert_has(&mut server, "S", 0..expected);
    }
}

/// No stored message records the position from which the source is rewound.
#[test]
fn a_source_rewound_for_a_recreated_origin_survives_a_crash_without_a_stored_last_message() {
    let mut server = TestServer::new();
    let origin = json!({"name": "O", "subjects": ["O", "unwanted"]});
    server.stream(origin.clone());
    server.stream(json!({"name": "S", "retention": "interest", "sources": [{"name": "O"}]}));
    server.consumer(
        "S",
        json!({"durable_name": "C", "filter_subject": "O", "ack_policy": "explicit"}),
    );
    publish(&mut server, 0..6);
    server.seconds(3);
    server.publish("unwanted", "dropped");
    server.seconds(1);

    server.api("STREAM.DELETE.O", "");
    server.stream(origin);
    server.seconds(10);
    server.crash();
    publish(&mut server, 6..12);
    server.seconds(10);
    assert_has(&mut server, "S", 0..12);
}

#[test]
#[ignore = "long"]
fn copies_of_a_mirror_detect_a_rollback_of_both_the_mirror_and_its_origin() {
    let mut server = with_copies(json!({}));
    publish(&mut server, 0..3);
    let older = ["O", "M"].map(|stream| (stream, copy_directory(&mut server, stream)));
    publish(&mut server, 3..8);
    server.seconds(3);

    server.down_while(|disk| older.iter().for_each(|(name, copy)| put_back(disk, name, copy)));
    publish(&mut server, 8..18);
    server.seconds(30);
    assert_eq!(content(&mut server, "M"), Vec::from_iter((0..3).chain(8..18)));
    assert_has(&mut server, "SM", 0..18);
    assert_has(&mut server, "MM", 0..8);
    assert!(mirror_error(&mut server, "MM").is_some());
}

#[test]
fn source_copies_new_messages_that_reuse_sequences_lost_by_its_origin() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O"}));
    server.stream(json!({"name": "S", "sources": [{"name": "O"}]}));
    publish(&mut server, 0..5);
    server.seconds(1);
    server.down_while(|disk| {
        let is_message_file = |path: &PathBuf| path.to_string_lossy().contains("/msgs/");
        for path in files_of(disk, "O").into_iter().filter(is_message_file) {
            let block = disk.read(&path).expect("a file");
            disk.remove_file(&path).expect("removed");
            if path.ends_with("1.blk") {
                let start = &block[..block.len() / 5 * 3];
                disk.write_atomic(&path, start, Durability::Synced).expect("written");
            }
        }
    });
    assert_eq!(server.publish("O", "5"), 4);
    publish(&mut server, 6..10);
    server.seconds(10);
    assert_has(&mut server, "S", 0..10);
}

#[test]
fn a_source_re_added_with_a_new_filter_misses_nothing_after_its_origin_was_rolled_back() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O"}));
    server.stream(json!({"name": "Q", "retention": "workqueue", "sources": [{"name": "O"}]}));
    publish(&mut server, 0..3);
    let older = copy_directory(&mut server, "O");
    publish(&mut server, 3..8);
    server.change("Q", &json!({"sources": null}));

    server.down_while(|disk| put_back(disk, "O", &older));
    publish(&mut server, 8..18);
    server.change("Q", &json!({"sources": [{"name": "O", "filter_subject": "O"}]}));
    server.seconds(10);
    assert_has(&mut server, "Q", 0..18);
}

#[test]
#[ignore = "long"]
fn corrupt_epoch_list_causes_no_duplicates_and_does_not_stop_mirrors() {
    for damaged in ["O", "S", "M"] {
        let mut server = with_copies(json!({}));
        for round in 0..2 {
            server.restart();
            publish(&mut server, round * 2..round * 2 + 2);
            server.seconds(3);
        }
        server.down_while(|disk| {
            let file = files_of(disk, damaged).into_iter().find(|it| it.ends_with("epochs.db"));
            assert!(disk.flip_bit(&file.expect("a list"), 14, 1));
        });
        publish(&mut server, 4..6);
        server.seconds(10);
        for stream in ["S", "M", "SM", "MM"] {
            assert_has(&mut server, stream, 0..6);
        }
    }
}

#[test]
fn stream_writes_no_epoch_list_until_its_first_message_after_a_restart() {
    let mut server = TestServer::new();
    let has_list = |server: &TestServer| {
        files_of(server.disk(), "O").iter().any(|path| path.ends_with("epochs.db"))
    };
    server.stream(json!({"name": "O"}));
    publish(&mut server, 0..1);
    server.restart();
    assert!(!has_list(&server));
    publish(&mut server, 1..2);
    assert!(has_list(&server));
}
