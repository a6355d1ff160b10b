//! Snapshots and restores.

use crate::{api, client, consumer, create, request, start};
use support::{Server, Wire, wait_until};

/// Takes a snapshot of a stream, acknowledging every chunk; the archive.
fn snapshot(server: &Server, stream: &str, rest: &str) -> Vec<u8> {
    let mut wire = client(server, "");
    let mut backup = server.client("\"headers\":true");
    backup.send("SUB backup 1\r\n");
    backup.expect_nothing();
    let body = format!(r#"{{"deliver_subject":"backup"{rest}}}"#);
    let response = api(&mut wire, &format!("STREAM.SNAPSHOT.{stream}"), &body);
    assert!(response["config"]["name"] == stream && response["state"].is_object(), "{response}");
    let mut archive = Vec::new();
    loop {
        let (line, payload) = backup.message();
        let fields: Vec<&str> = line.split(' ').collect();
        match fields.as_slice() {
            ["MSG", _, _, reply, _] => {
                backup.send(format!("PUB {reply} 0\r\n\r\n"));
                archive.extend_from_slice(&payload);
            }
            ["MSG", _, _, "0"] => return archive,
            ["MSG", _, _, _] => archive.extend_from_slice(&payload),
            _ => {
                assert_eq!(payload, b"NATS/1.0 204\r\n\r\n", "{line}");
                return archive;
            }
        }
    }
}

fn restore(wire: &mut Wire, stream: &str, archive: &[u8]) -> serde_json::Value {
    let body = format!(r#"{{"config":{{"name":"{stream}"}}}}"#);
    let response = api(wire, &format!("STREAM.RESTORE.{stream}"), &body);
    let to = response["deliver_subject"].as_str().expect("a subject").to_owned();
    for chunk in archive.chunks(100_000) {
        wire.send(format!("PUB {to} inbox {}\r\n", chunk.len()));
        wire.send(chunk);
        wire.send("\r\n");
        let (_, response) = wire.message();
        assert!(response.is_empty(), "{}", String::from_utf8_lossy(&response));
    }
    serde_json::from_str(&request(wire, &to, "")).expect("JSON")
}

/// Publishes messages that do not compress.
fn fill(wire: &mut Wire, messages: u32) {
    let mut random = 1u64;
    for _ in 0..messages {
        let mut body = String::new();
        while body.len() < 2000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            body.push_str(&format!("{random:x}"));
        }
        request(wire, "S", &body);
    }
}

#[test]
fn a_stream_moves_to_another_server() {
    let (from, to) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir());
    let to = to.expect("a directory");
    let server = start(from.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    consumer(&mut wire, "S", "c", "");
    fill(&mut wire, 500);
    let before = api(&mut wire, "STREAM.INFO.S", "");
    let archive = snapshot(&server, "S", r#","chunk_size":65536,"window_size":131072,"jsck":true"#);
    assert!(archive.len() > 500_000, "{} bytes", archive.len());
    let other = start(to.path(), "", "");
    let mut wire = client(&other, "");
    let restored = restore(&mut wire, "S", &archive);
    assert_eq!(restored["state"]["messages"], 500, "{restored}");
    let after = api(&mut wire, "STREAM.INFO.S", "");
    assert_eq!((&after["state"], &after["created"]), (&before["state"], &before["created"]));
    assert_eq!(api(&mut wire, "CONSUMER.INFO.S.c", "")["num_pending"], 500);
    assert_eq!(request(&mut wire, "S", "x"), r#"{"stream":"S","seq":501}"#);
}

/// The Go server gives a restored stream a new identity, so its sources copy every message again.
#[test]
fn a_source_does_not_copy_a_restored_origin_again() {
    let store = tempfile::tempdir().expect("a directory");
    let mut server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    create(&mut wire, "COPY", r#","sources":[{"name":"S"}]"#);
    let copied_up_to = |wire: &mut Wire, origin_sequence: u64| {
        wait_until("the source to catch up", || {
            let info = api(wire, "STREAM.INFO.COPY", "");
            (info["sources"][0]["seq"] == origin_sequence)
                .then(|| info["state"]["messages"].clone())
        })
    };
    fill(&mut wire, 5);
    assert_eq!(copied_up_to(&mut wire, 5), 5);
    let archive = snapshot(&server, "S", "");
    // The old connection has also received the reply to the snapshot request.
    let mut wire = client(&server, "");
    assert_eq!(api(&mut wire, "STREAM.DELETE.S", "")["success"], true);
    assert_eq!(restore(&mut wire, "S", &archive)["state"]["messages"], 5);
    fill(&mut wire, 1);
    // After a restart the source asks for a new consumer without waiting for missed heartbeats.
    server.signal("TERM");
    server.wait_for_exit();
    let server = start(store.path(), "", "");
    assert_eq!(copied_up_to(&mut client(&server, ""), 6), 6);
}

#[test]
fn a_receiver_that_leaves_ends_its_snapshot() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    fill(&mut wire, 20);
    let mut backup = server.client("\"headers\":true");
    backup.send("SUB backup 1\r\n");
    backup.expect_nothing();
    let requested = r#"{"deliver_subject":"backup","chunk_size":1024,"window_size":1024}"#;
    api(&mut wire, "STREAM.SNAPSHOT.S", requested);
    let (_, chunk) = backup.message();
    assert_eq!(chunk.len(), 1024, "the only one without an acknowledgement");
    drop(backup);
    server.wait_for_log("no interest");
}

/// The ids of a large stream are read by the thread that opens its store, not by its shard.
#[test]
fn a_large_stream_knows_its_message_ids_after_a_restore_and_a_restart() {
    let publish = |id: usize| {
        let header = format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
        format!("HPUB S inbox {0} {0}\r\n{header}\r\n", header.len())
    };
    let expect_duplicate = |wire: &mut Wire| {
        wire.send(publish(7));
        let ack: serde_json::Value = serde_json::from_slice(&wire.message().1).expect("JSON");
        assert!(ack["seq"] == 7 && ack["duplicate"] == true, "{ack}");
    };
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    wire.send((1..=1_200).map(publish).collect::<String>());
    for _ in 0..1_200 {
        wire.message();
    }
    let archive = snapshot(&server, "S", "");
    // The first connection has also got the reply to the snapshot request.
    let mut wire = client(&server, "");
    api(&mut wire, "STREAM.DELETE.S", "");
    assert_eq!(restore(&mut wire, "S", &archive)["state"]["messages"], 1_200);
    expect_duplicate(&mut wire);
    drop(server);
    let server = start(store.path(), "", "");
    expect_duplicate(&mut client(&server, ""));
}
