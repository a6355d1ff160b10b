//! Snapshots and restores.

use crate::{api, client, consumer, create, request, start};
use std::fs;
use std::path::Path;
use support::{Server, Wire, wait_until};

/// Takes a snapshot of a stream, acknowledging every chunk, and returns the archive.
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
#[ignore = "long"]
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
    assert_eq!(after["state"], before["state"]);
    assert_ne!(after["created"], before["created"]);
    assert_eq!(api(&mut wire, "CONSUMER.INFO.S.c", "")["num_pending"], 500);
    assert_eq!(request(&mut wire, "S", "x"), r#"{"stream":"S","seq":501}"#);
}

/// A restored stream has a new identity. On a Go server, that makes a source copy every message
/// again; this server must not.
#[test]
#[ignore = "long"]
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
    // Use a new connection, because the old one has also received the reply to the snapshot
    // request.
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

/// An edge with the stream `S`, and a hub whose stream `COPY` sources `S` over a leafnode connection.
struct Sites {
    hub: Server,
    edge: Server,
    stores: [tempfile::TempDir; 2],
    leaf_address: std::net::SocketAddr,
}

impl Sites {
    fn new(origin: &str) -> Sites {
        let stores = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let leaf_address = support::reserved_address();
        let hub = Sites::start_hub(stores[0].path(), leaf_address);
        let edge = Sites::start_edge(stores[1].path(), leaf_address);
        create(&mut client(&edge, ""), "S", origin);
        let source = r#","sources":[{"name":"S","external":{"api":"$JS.edge.API"}}]"#;
        create(&mut client(&hub, ""), "COPY", source);
        Sites { hub, edge, stores, leaf_address }
    }

    fn start_hub(store: &Path, leaf_address: std::net::SocketAddr) -> Server {
        start(store, "domain: hub", &format!("leafnodes {{ listen: \"{leaf_address}\" }}"))
    }

    fn start_edge(store: &Path, hub: std::net::SocketAddr) -> Server {
        let remote = format!("leafnodes {{ remotes: [{{ url: \"nats://{hub}\" }}] }}");
        start(store, "domain: edge", &remote)
    }

    /// Stops the edge, changes its store directory, and starts it again.
    fn restart_edge(&mut self, change: impl FnOnce(&Path)) {
        self.edge.signal("TERM");
        self.edge.wait_for_exit();
        change(self.stores[1].path());
        self.edge = Sites::start_edge(self.stores[1].path(), self.leaf_address);
    }

    fn publish(&self, numbers: std::ops::Range<u64>) {
        let mut wire = client(&self.edge, "");
        for number in numbers {
            assert!(!request(&mut wire, "S", &number.to_string()).contains("error"));
        }
    }

    /// Waits until the hub has stored the number `end - 1`, and asserts that the hub has each lower
    /// number exactly once.
    fn expect_copied(&self, end: u64) {
        let mut wire = client(&self.hub, "");
        let encoded = |number: u64| data_encoding::BASE64.encode(number.to_string().as_bytes());
        let mut get = |body: &str| api(&mut wire, "STREAM.MSG.GET.COPY", body)["message"].take();
        let last = wait_until("the last message", || {
            Some(get(r#"{"last_by_subj":"S"}"#)).filter(|it| it["data"] == encoded(end - 1))
        });
        assert_eq!(last["seq"], end);
        for number in 0..end {
            assert_eq!(get(&format!(r#"{{"seq":{}}}"#, number + 1))["data"], encoded(number));
        }
    }
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let copy = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_directory(&path, &copy);
        } else {
            fs::copy(&path, &copy).expect("a copy");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_hub_source_misses_no_message_after_the_leafnodes_store_is_rolled_back() {
    for retention in ["limits", "workqueue"] {
        let mut sites = Sites::new(&format!(r#","retention":"{retention}""#));
        let older = tempfile::tempdir().expect("a directory");
        sites.publish(0..3);
        sites.expect_copied(3);
        sites.restart_edge(|store| copy_directory(store, older.path()));
        sites.publish(3..8);
        sites.expect_copied(8);

        sites.restart_edge(|store| {
            fs::remove_dir_all(store).expect("removed");
            copy_directory(older.path(), store);
        });
        sites.publish(8..18);
        sites.expect_copied(18);
    }
}

#[test]
#[ignore = "long"]
fn a_hub_source_misses_no_message_if_its_origin_is_restored_twice_while_the_hub_is_down() {
    let mut sites = Sites::new("");
    sites.publish(0..3);
    let mut archive = snapshot(&sites.edge, "S", "");
    sites.publish(3..8);
    sites.expect_copied(8);
    sites.hub.signal("TERM");
    sites.hub.wait_for_exit();

    for numbers in [8..18, 18..20] {
        let mut wire = client(&sites.edge, "");
        assert_eq!(api(&mut wire, "STREAM.DELETE.S", "")["success"], true);
        assert!(restore(&mut wire, "S", &archive)["error"].is_null());
        sites.publish(numbers);
        archive = snapshot(&sites.edge, "S", "");
    }
    sites.hub = Sites::start_hub(sites.stores[0].path(), sites.leaf_address);
    sites.expect_copied(20);
}

#[test]
fn a_snapshot_is_aborted_when_its_receiver_disconnects() {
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
fn a_large_stream_detects_duplicates_after_a_restore_and_a_restart() {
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
    // Use a new connection, because the first one has also received the reply to the snapshot
    // request.
    let mut wire = client(&server, "");
    api(&mut wire, "STREAM.DELETE.S", "");
    assert_eq!(restore(&mut wire, "S", &archive)["state"]["messages"], 1_200);
    expect_duplicate(&mut wire);
    drop(server);
    let server = start(store.path(), "", "");
    expect_duplicate(&mut client(&server, ""));
}
