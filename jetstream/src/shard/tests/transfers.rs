//! Snapshots and restores over the API.

use super::*;
use jetstream_api::level::SERVER_VERSION;
use jetstream_store::file::encryption::Cipher;

const BACKUP: &str = "backup";

/// The received part of a snapshot: the chunks with their reply subjects, and the header of the
/// final message.
#[derive(Default, Debug)]
struct ReceivedChunks {
    chunks: Vec<(String, Vec<u8>)>,
    end: Option<String>,
}

impl ReceivedChunks {
    pub(crate) fn archive(&self) -> Vec<u8> {
        self.chunks.iter().flat_map(|(_, chunk)| chunk.iter().copied()).collect()
    }
}

impl Bench {
    /// A server that takes backups as servers before 2.15 did.
    pub(crate) fn with_archives(disk: SharedDisk) -> Bench {
        let settings = Settings { tar_backups: true, ..settings() };
        Bench::with(disk, settings, &[("$G", tiers(AccountLimits::UNLIMITED))])
    }

    fn arrived(&self) -> ReceivedChunks {
        let mut arrived = ReceivedChunks::default();
        for (_, reply, header, payload) in self.world.sent.iter().filter(|(to, ..)| to == BACKUP) {
            assert!(arrived.end.is_none(), "nothing follows the end");
            if payload.is_empty() {
                arrived.end = Some(String::from_utf8_lossy(header).trim_end().to_owned());
            } else {
                arrived.chunks.push((reply.clone(), payload.clone()));
            }
        }
        arrived
    }

    /// Takes a snapshot and acknowledges chunks until its end.
    pub(crate) fn snapshot(&mut self, stream: &str, rest: &str) -> (Value, Vec<u8>) {
        let response = self.start_snapshot(stream, rest);
        (response, self.rest_of_snapshot())
    }

    pub(crate) fn start_snapshot(&mut self, stream: &str, rest: &str) -> Value {
        self.world.sent.clear();
        self.world.listeners.push(BACKUP.to_owned());
        let body = format!(r#"{{"deliver_subject":"{BACKUP}"{rest}}}"#);
        let response = self.api(&format!("STREAM.SNAPSHOT.{stream}"), &body);
        assert_eq!(code(&response), 0, "{response}");
        response
    }

    pub(crate) fn rest_of_snapshot(&mut self) -> Vec<u8> {
        let mut acked = 0;
        loop {
            let arrived = self.arrived();
            if let Some(end) = &arrived.end {
                assert!(end == "NATS/1.0 204" || (end.is_empty() && arrived.chunks.len() == 1));
                return arrived.archive();
            }
            let new = &arrived.chunks[acked..];
            assert!(!new.is_empty(), "it goes on with every acknowledgement");
            acked = arrived.chunks.len();
            for (reply, _) in new {
                self.publish_in("$G", reply, "", "", "");
            }
            self.settle();
        }
    }

    pub(crate) fn start_restore(&mut self, stream: &str, body: &str) -> String {
        let response = self.api(&format!("STREAM.RESTORE.{stream}"), body);
        assert_eq!(code(&response), 0, "{response}");
        response["deliver_subject"].as_str().expect("a subject").to_owned()
    }

    pub(crate) fn chunk(&mut self, to: &str, chunk: &[u8]) -> String {
        self.inboxes += 1;
        let inbox = format!("_INBOX.{}", self.inboxes);
        self.publish_in("$G", to, &inbox, "", chunk);
        self.settle();
        let responses: Vec<_> = self.world.sent.iter().filter(|(to, ..)| *to == inbox).collect();
        assert_eq!(responses.len(), 1, "every chunk is answered once: {:?}", self.world.log);
        String::from_utf8_lossy(&responses[0].3).into_owned()
    }

    /// Restores an archive, and returns the last reply.
    pub(crate) fn restore(&mut self, stream: &str, body: &str, archive: &[u8]) -> Value {
        let to = self.start_restore(stream, body);
        for chunk in archive.chunks(700) {
            assert_eq!(self.chunk(&to, chunk), "", "the last answer tells");
        }
        serde_json::from_str(&self.chunk(&to, b"")).expect("JSON")
    }

    /// A stream with messages, a gap, and a consumer that acknowledged some.
    pub(crate) fn with_data(&mut self) {
        self.create("S", r#","subjects":["s.*"],"max_msgs_per_subject":500"#);
        self.consumer("S", "c", "");
        for n in 0..200 {
            let body = format!("{n} {}", (n * 7919) % 1009 * 104_729);
            self.request(&format!("s.{}", n % 10), &body);
        }
        self.api("STREAM.MSG.DELETE.S", r#"{"seq":100}"#);
        self.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "2");
        self.publish_in("$G", "$JS.ACK.S.c.1.1.1.0.0", "", "", "+ACK");
        self.settle();
    }
}

pub(crate) fn leftovers(disk: &SimDisk) -> usize {
    disk.list(std::path::Path::new("/js/$G/__snapshots__")).map_or(0, |found| found.len())
}

#[test]
fn restored_stream_matches_its_snapshot() {
    let disk = Arc::new(SimDisk::new(1));
    check_restored(disk.clone(), Bench::on(disk));
}

#[test]
fn restored_stream_matches_its_tar_archive() {
    let disk = Arc::new(SimDisk::new(1));
    check_restored(disk.clone(), Bench::with_archives(disk));
}

fn check_restored(disk: Arc<SimDisk>, mut bench: Bench) {
    bench.with_data();
    let before = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#);
    let consumer = bench.api("CONSUMER.INFO.S.c", "");
    let used = |bench: &mut Bench| {
        let info = bench.api("INFO", "");
        ["memory", "storage", "streams", "consumers"].map(|field| info[field].clone())
    };
    let used_before = used(&mut bench);
    let (response, archive) = bench.snapshot("S", r#","chunk_size":1024,"window_size":4096"#);
    assert_eq!(response["state"]["messages"], 199);
    assert_eq!(response["config"]["max_msgs_per_subject"], 500);
    bench.api("STREAM.DELETE.S", "");
    bench.after(1);
    let restored = bench.restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#, &archive);
    assert_eq!(code(&restored), 0, "{restored}");
    assert_eq!(restored["type"], "io.nats.jetstream.api.v1.stream_create_response");
    let check = |bench: &mut Bench| {
        let after = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#);
        assert_eq!(after["state"], before["state"]);
        assert_ne!(after["created"], before["created"], "it has a new identity");
        assert_eq!(after["config"]["max_msgs_per_subject"], -1, "the request's configuration");
        let shown = serde_json::json!({"_nats.ver": SERVER_VERSION, "_nats.level": "5"});
        assert_eq!(after["config"]["metadata"], shown, "nothing is added to what is stored");
        let after = bench.api("CONSUMER.INFO.S.c", "");
        for field in ["num_pending", "num_ack_pending", "created"] {
            assert_eq!(after[field], consumer[field], "{field}");
        }
        for field in ["ack_floor", "delivered"] {
            for sequence in ["consumer_seq", "stream_seq"] {
                assert_eq!(after[field][sequence], consumer[field][sequence], "{field}");
            }
        }
        let got = bench.api("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.9"}"#);
        assert_eq!(got["message"]["seq"], 200);
    };
    check(&mut bench);
    assert_eq!(used(&mut bench), used_before);
    assert_eq!(leftovers(&disk), 0);
    assert!(bench.request("s.1", "new").contains("\"seq\":201"));
    bench.api("STREAM.MSG.DELETE.S", r#"{"seq":201,"no_erase":true}"#);
    bench.api("STREAM.PURGE.S", r#"{"seq":1}"#);
    drop(bench);
    disk.power_loss();
    let mut bench = Bench::on(disk);
    let info = bench.api("STREAM.INFO.S", "");
    assert_eq!(info["config"]["metadata"].as_object().map(|m| m.len()), Some(2));
    let state = info["state"].clone();
    assert_eq!((&state["messages"], &state["last_seq"]), (&199.into(), &201.into()));
}

#[test]
fn consumers_can_be_left_out_of_a_snapshot() {
    let mut bench = Bench::new();
    bench.with_data();
    let (_, archive) = bench.snapshot("S", r#","no_consumers":true,"jsck":true"#);
    bench.api("STREAM.DELETE.S", "");
    bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["consumer_count"], 0);
}

#[test]
fn tar_archives_can_be_restored_as_memory_streams() {
    let mut bench = Bench::with_archives(Arc::new(SimDisk::new(1)));
    bench.with_data();
    let mut before = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#)["state"].clone();
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let config = r#"{"config":{"name":"S","subjects":["s.*"],"storage":"memory"}}"#;
    let restored = bench.restore("S", config, &archive);
    assert_eq!(code(&restored), 0, "{restored}");
    let mut after = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#)["state"].clone();
    // The two storage types count a message's bytes differently.
    for state in [&mut before, &mut after] {
        state["bytes"] = Value::Null;
    }
    assert_eq!(after, before);
    assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["ack_floor"]["stream_seq"], 1);
}

#[test]
fn a_snapshot_of_an_encrypted_stream_is_plaintext_and_is_encrypted_again_on_restore() {
    let keys = Keys { current: "s3cret".to_owned(), previous: String::new(), cipher: Cipher::Aes };
    let everybody = [("$G", tiers(AccountLimits::UNLIMITED))];
    let disk = Arc::new(SimDisk::new(1));
    let encrypted = Settings { keys: Some(keys), ..settings() };
    let mut bench = Bench::with(disk.clone(), encrypted.clone(), &everybody);
    bench.with_data();
    let before = bench.api("STREAM.INFO.S", "")["state"].clone();
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let mut plain = Bench::new();
    let config = r#"{"config":{"name":"S","subjects":["s.*"]}}"#;
    assert_eq!(code(&plain.restore("S", config, &archive)), 0);
    assert_eq!(plain.api("STREAM.INFO.S", "")["state"], before);
    assert_eq!(code(&bench.restore("S", config, &archive)), 0);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"], before);
    bench.engine.stop(bench.now, &mut bench.world);
    assert!(disk.exists(std::path::Path::new("/js/$G/streams/S/meta.key")));
    let mut bench = Bench::with(disk, encrypted, &everybody);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"], before);
    assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["ack_floor"]["stream_seq"], 1);
}

#[test]
fn snapshot_sends_only_a_window_of_unacknowledged_chunks() {
    let mut bench = Bench::with_archives(Arc::new(SimDisk::new(1)));
    bench.with_data();
    bench.world.listeners.push(BACKUP.to_owned());
    let requested = r#"{"deliver_subject":"backup","chunk_size":1,"window_size":2048}"#;
    bench.api("STREAM.SNAPSHOT.S", requested);
    let arrived = bench.arrived();
    assert_eq!(arrived.chunks.len(), 2, "as many as fit the window");
    assert!(arrived.chunks.iter().all(|(_, chunk)| chunk.len() == 1024), "the least there is");
    assert!(arrived.chunks[0].0.starts_with("$JS.SNAPSHOT.ACK.S."));
    assert!(arrived.chunks[1].0.ends_with(".1024.2"), "{:?}", arrived.chunks[1].0);
    assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", requested)), 10064, "one at a time");
    bench.publish_in("$G", &arrived.chunks[1].0, "", "", "");
    bench.settle();
    assert_eq!(bench.arrived().chunks.len(), 3);
    bench.after(6);
    assert_eq!(bench.arrived().end.as_deref(), Some("NATS/1.0 408 No Flow Response"));
    assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", requested)), 0, "another one can be taken");
}

#[test]
fn snapshot_waits_briefly_for_a_subscriber_and_ends_when_the_subscriber_leaves() {
    let mut bench = Bench::new();
    bench.with_data();
    let requested = r#"{"deliver_subject":"backup","chunk_size":1024,"window_size":1024}"#;
    bench.api("STREAM.SNAPSHOT.S", requested);
    assert_eq!(bench.arrived().chunks.len(), 0);
    let (id, subject) = bench.world.watched.pop_first().expect("interest is watched");
    assert_eq!(subject, (BACKUP.to_owned(), None));
    bench.engine.interest_changed(id, true, bench.now, &mut bench.world);
    bench.settle();
    assert_eq!(bench.arrived().chunks.len(), 1);
    bench.engine.interest_changed(id, false, bench.now, &mut bench.world);
    assert_eq!(bench.arrived().end.as_deref(), Some("NATS/1.0 408 No Interest"));
    bench.world.sent.clear();
    bench.api("STREAM.SNAPSHOT.S", requested);
    bench.after(2);
    assert_eq!(bench.arrived().chunks.len(), 1, "sent all the same");
    bench.api("STREAM.DELETE.S", "");
    assert_eq!(bench.arrived().end.as_deref(), Some("NATS/1.0 500 stream closed"));
    assert!(bench.world.watched.is_empty());
}

#[test]
fn a_snapshot_waits_for_a_literal_subscription_even_if_a_wildcard_matches() {
    let mut bench = Bench::new();
    bench.with_data();
    // Only a wildcard subscription matches, as with a client that has one subscription for all its
    // replies. Chunks that are sent to that subscription would be lost.
    bench.world.listeners.push("*".to_owned());
    bench.api("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
    assert_eq!(bench.arrived().chunks.len(), 0);
    let (id, _) = bench.world.watched.pop_first().expect("interest is watched");
    bench.engine.interest_changed(id, true, bench.now, &mut bench.world);
    bench.settle();
    assert_ne!(bench.arrived().chunks.len(), 0);
}

#[test]
fn invalid_snapshot_requests_are_refused() {
    let mut bench = Bench::with_archives(Arc::new(SimDisk::new(1)));
    bench.create("F", "");
    bench.create("M", r#","storage":"memory""#);
    for (stream, body, expected) in [
        ("F", "", 10003),
        ("F", "{}", 10003),
        ("nope", "{", 10059),
        ("F", "{", 10025),
        ("F", r#"{"deliver_subject":"a.*"}"#, 10015),
        ("F", r#"{"deliver_subject":"a.>"}"#, 10015),
        ("F", r#"{"no_consumers":true}"#, 10015),
        ("M", r#"{"deliver_subject":"a"}"#, 10064),
    ] {
        let response = bench.api(&format!("STREAM.SNAPSHOT.{stream}"), body);
        assert_eq!(code(&response), expected, "{stream} {body}");
        assert_eq!(response["type"], "io.nats.jetstream.api.v1.stream_snapshot_response");
        assert!(response.get("config").is_none() && response.get("state").is_none());
    }
    let response = bench.api("STREAM.SNAPSHOT.M", r#"{"deliver_subject":"a"}"#);
    assert_eq!(response["error"]["description"], "snapshot failed: no impl");
}

/// Regression test: reading and compressing a block blocked every other stream.
#[test]
fn other_streams_are_served_while_a_snapshot_is_read() {
    let mut bench = Bench::new();
    bench.with_data();
    bench.create("other", "");
    bench.world.listeners.push(BACKUP.to_owned());
    let requested = r#"{"deliver_subject":"backup"}"#;
    bench.publish_in("$G", "$JS.API.STREAM.SNAPSHOT.S", "answer", "", requested);
    bench.engine.commit(bench.now, &mut bench.world);
    let mut job = None;
    while job.is_none() {
        assert!(bench.engine.has_work(), "it is read by a job");
        bench.engine.work(bench.now, &mut bench.world);
        job = bench.engine.next_job();
    }
    let job = job.expect("a job");
    assert_eq!(bench.request("other", "x"), r#"{"stream":"other","seq":1}"#);
    assert_eq!(bench.arrived().chunks.len(), 0);
    job.run();
    bench.engine.finish(&job, bench.now, &mut bench.world);
    assert_ne!(bench.arrived().chunks.len(), 0);
}
