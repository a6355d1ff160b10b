//! Snapshots and restores over the API.

use super::*;
use crate::api::level::SERVER_VERSION;
use crate::store::file::archive::{ArchiveWriter, Entry};
use crate::store::file::compression::StreamEncoder;
use crate::store::file::encryption::Cipher;

const BACKUP: &str = "backup";

/// What of a snapshot has arrived: chunks with their replies, and the header of the end.
#[derive(Default, Debug)]
struct Arrived {
    chunks: Vec<(String, Vec<u8>)>,
    end: Option<String>,
}

impl Arrived {
    fn archive(&self) -> Vec<u8> {
        self.chunks.iter().flat_map(|(_, chunk)| chunk.iter().copied()).collect()
    }
}

impl Bench {
    /// A server that takes backups as servers before 2.15 did.
    fn with_archives(disk: SharedDisk) -> Bench {
        let settings = Settings { tar_backups: true, ..settings() };
        Bench::with(disk, settings, &[("$G", tiers(AccountLimits::UNLIMITED))])
    }

    fn arrived(&self) -> Arrived {
        let mut arrived = Arrived::default();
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
    pub(super) fn snapshot(&mut self, stream: &str, rest: &str) -> (Value, Vec<u8>) {
        let response = self.start_snapshot(stream, rest);
        (response, self.rest_of_snapshot())
    }

    pub(super) fn start_snapshot(&mut self, stream: &str, rest: &str) -> Value {
        self.world.sent.clear();
        self.world.listeners.push(BACKUP.to_owned());
        let body = format!(r#"{{"deliver_subject":"{BACKUP}"{rest}}}"#);
        let response = self.api(&format!("STREAM.SNAPSHOT.{stream}"), &body);
        assert_eq!(code(&response), 0, "{response}");
        response
    }

    pub(super) fn rest_of_snapshot(&mut self) -> Vec<u8> {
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

    pub(super) fn start_restore(&mut self, stream: &str, body: &str) -> String {
        let response = self.api(&format!("STREAM.RESTORE.{stream}"), body);
        assert_eq!(code(&response), 0, "{response}");
        response["deliver_subject"].as_str().expect("a subject").to_owned()
    }

    pub(super) fn chunk(&mut self, to: &str, chunk: &[u8]) -> String {
        self.inboxes += 1;
        let inbox = format!("_INBOX.{}", self.inboxes);
        self.publish_in("$G", to, &inbox, "", chunk);
        self.settle();
        let responses: Vec<_> = self.world.sent.iter().filter(|(to, ..)| *to == inbox).collect();
        assert_eq!(responses.len(), 1, "every chunk is answered once: {:?}", self.world.log);
        String::from_utf8_lossy(&responses[0].3).into_owned()
    }

    /// Restores an archive; the last reply.
    pub(super) fn restore(&mut self, stream: &str, body: &str, archive: &[u8]) -> Value {
        let to = self.start_restore(stream, body);
        for chunk in archive.chunks(700) {
            assert_eq!(self.chunk(&to, chunk), "", "the last answer tells");
        }
        serde_json::from_str(&self.chunk(&to, b"")).expect("JSON")
    }

    /// A stream with messages, a gap, and a consumer that acknowledged some.
    fn with_data(&mut self) {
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

pub(super) fn leftovers(disk: &SimDisk) -> usize {
    disk.list(std::path::Path::new("/js/$G/__snapshots__")).map_or(0, |found| found.len())
}

#[test]
fn a_restored_stream_is_the_one_of_the_snapshot() {
    let disk = Arc::new(SimDisk::new(1));
    check_restored(disk.clone(), Bench::on(disk));
}

#[test]
fn a_restored_stream_is_the_one_of_the_old_archive() {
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
    let restored = bench.restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#, &archive);
    assert_eq!(code(&restored), 0, "{restored}");
    assert_eq!(restored["type"], "io.nats.jetstream.api.v1.stream_create_response");
    let check = |bench: &mut Bench| {
        let after = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#);
        assert_eq!(after["state"], before["state"]);
        assert_eq!(after["created"], before["created"]);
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
fn archives_become_streams_in_memory_too() {
    let mut bench = Bench::with_archives(Arc::new(SimDisk::new(1)));
    bench.with_data();
    let mut before = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#)["state"].clone();
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let config = r#"{"config":{"name":"S","subjects":["s.*"],"storage":"memory"}}"#;
    let restored = bench.restore("S", config, &archive);
    assert_eq!(code(&restored), 0, "{restored}");
    let mut after = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#)["state"].clone();
    // The storages account differently for a message, and its consumer stays behind.
    assert_eq!(after["consumer_count"], 0);
    for state in [&mut before, &mut after] {
        state["bytes"] = Value::Null;
        state["consumer_count"] = Value::Null;
    }
    assert_eq!(after, before);
    let consumer = bench.api("CONSUMER.INFO.S.c", "");
    assert_eq!(code(&consumer), 10014, "consumers of memory streams are not stored: {consumer}");
}

#[test]
fn snapshots_of_encrypted_streams_are_in_the_clear_and_restored_encrypted() {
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
fn chunks_wait_for_acknowledgements_of_the_window() {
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
fn a_snapshot_waits_a_moment_for_its_receiver_and_ends_without_it() {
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
fn a_snapshot_waits_for_a_subscription_of_its_own() {
    let mut bench = Bench::new();
    bench.with_data();
    // Somebody gets it, as a client does that has one subscription for all answers: those chunks
    // would be lost.
    bench.world.listeners.push("*".to_owned());
    bench.api("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
    assert_eq!(bench.arrived().chunks.len(), 0);
    let (id, _) = bench.world.watched.pop_first().expect("interest is watched");
    bench.engine.interest_changed(id, true, bench.now, &mut bench.world);
    bench.settle();
    assert_ne!(bench.arrived().chunks.len(), 0);
}

#[test]
fn snapshot_requests_are_checked() {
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

#[test]
fn restore_requests_are_checked() {
    let mut bench = Bench::new();
    bench.create("S", "");
    for (stream, body, expected) in [
        ("R", "", 10003),
        ("R", "{", 10025),
        ("R", r#"{"config":{"name":"X"}}"#, 10056),
        ("R/x", r#"{"config":{"name":"R/x"}}"#, 10128),
        ("R", r#"{"config":{"name":"R","max_age":-1}}"#, 10052),
        ("R", r#"{"config":{"name":"R","num_replicas":6}}"#, 10052),
        ("S", r#"{"config":{"name":"S"}}"#, 10130),
        ("R", r#"{"config":{"name":"R"},"state":{"messages":-1}}"#, 10025),
        ("R", r#"{"config":{"name":"R"},"state":{"subjects":{"a":"b"}}}"#, 10025),
    ] {
        let response = bench.api(&format!("STREAM.RESTORE.{stream}"), body);
        assert_eq!(code(&response), expected, "{stream} {body}: {response}");
        assert_eq!(response["deliver_subject"], "");
    }
    let state =
        r#"{"messages":1,"first_ts":"2024-01-01T00:00:00Z","subjects":{"a":1},"lost":null}"#;
    bench.start_restore("R", &format!(r#"{{"config":{{}},"state":{state}}}"#));
}

#[test]
fn interrupted_restores_leave_nothing() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.with_data();
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let config = r#"{"config":{"name":"S"}}"#;
    // No more chunks come, after so many that some of it is unpacked.
    bench.create("L", "");
    let mut random = 1u64;
    for _ in 0..300 {
        let mut body = String::new();
        while body.len() < 8_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            body.push_str(&format!("{:x}", random >> 16));
        }
        bench.request("L", &body);
    }
    let (_, large) = bench.snapshot("L", "");
    bench.api("STREAM.DELETE.L", "");
    let to = bench.start_restore("L", r#"{"config":{"name":"L"}}"#);
    assert_eq!(bench.chunk(&to, &large[..large.len() - 1]), "");
    assert_eq!(leftovers(&disk), 1);
    assert!(bench.engine.check_health("", "", "").is_ok(), "it is no stream yet");
    bench.after(6);
    assert_eq!(leftovers(&disk), 0);
    let log = "restore for stream '$G > L' is stalled";
    assert!(bench.world.log.iter().any(|line| line == log));
    // A chunk without a reply subject.
    let to = bench.start_restore("S", config);
    bench.chunk(&to, &archive[..2000]);
    bench.publish_in("$G", &to, "", "", &archive[2000..]);
    assert_eq!(leftovers(&disk), 0);
    // It ends too early.
    let to = bench.start_restore("S", config);
    bench.chunk(&to, &archive[..2000]);
    let response = bench.chunk(&to, b"");
    assert!(response.contains("\"err_code\":10062"), "{response}");
    // It is damaged.
    let mut damaged = archive.clone();
    damaged[30] ^= 0x55;
    let response = bench.restore("S", config, &damaged);
    assert_eq!(code(&response), 10062, "{response}");
    assert_eq!(leftovers(&disk), 0);
    // The server stops.
    let to = bench.start_restore("L", r#"{"config":{"name":"L"}}"#);
    bench.chunk(&to, &large[..large.len() - 1]);
    assert_eq!(leftovers(&disk), 1);
    drop(bench);
    let mut bench = Bench::on(disk.clone());
    assert_eq!(leftovers(&disk), 0);
    assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
    assert_eq!(code(&bench.restore("S", config, &archive)), 0);
}

#[test]
fn restored_streams_keep_to_the_limits_of_their_account() {
    let limits = AccountLimits { max_storage: 3000, max_streams: 1, ..AccountLimits::UNLIMITED };
    let mut source = Bench::new();
    source.with_data();
    let (_, archive) = source.snapshot("S", "");
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))]);
    let response = bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
    assert_eq!(code(&response), 10047, "{response}");
    assert_eq!(leftovers(&disk), 0);
    let response = bench.api("STREAM.RESTORE.S", r#"{"config":{"name":"S","max_bytes":4000}}"#);
    assert_eq!(code(&response), 10047);
    bench.create("T", "");
    assert_eq!(code(&bench.api("STREAM.RESTORE.S", r#"{"config":{"name":"S"}}"#)), 10027);
}

#[test]
fn a_stream_made_meanwhile_keeps_its_place() {
    let mut bench = Bench::new();
    bench.with_data();
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    let to = bench.start_restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#);
    bench.chunk(&to, &archive);
    bench.create("S", "");
    let response: Value = serde_json::from_str(&bench.chunk(&to, b"")).expect("JSON");
    assert_eq!(code(&response), 10130);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 0);
    bench.api("STREAM.DELETE.S", "");
    let to = bench.start_restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#);
    bench.chunk(&to, &archive);
    bench.create("T", r#","subjects":["s.1"]"#);
    let response: Value = serde_json::from_str(&bench.chunk(&to, b"")).expect("JSON");
    assert_eq!(code(&response), 10065);
    assert_eq!(bench.api("STREAM.NAMES", "")["streams"], serde_json::json!(["T"]));
}

#[test]
fn transfers_are_told_to_who_listens() {
    let mut bench = Bench::new();
    bench.with_data();
    bench.world.listeners.push("$JS.EVENT.ADVISORY.STREAM.>".to_owned());
    let (_, archive) = bench.snapshot("S", "");
    bench.api("STREAM.DELETE.S", "");
    bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
    let told = |kind: &str| -> Value {
        let subject = format!("$JS.EVENT.ADVISORY.STREAM.{}.S", kind.to_uppercase());
        let found = bench.world.sent.iter().find(|(to, ..)| *to == subject).expect("an advisory");
        let json: Value = serde_json::from_slice(&found.3).expect("JSON");
        assert_eq!(json["type"], format!("io.nats.jetstream.advisory.v1.{kind}"));
        assert_eq!(json["stream"], "S");
        json
    };
    assert_eq!(told("snapshot_create")["state"]["messages"], 199);
    assert!(told("snapshot_complete")["start"].is_string());
    assert!(told("restore_create").get("bytes").is_none());
    let complete = told("restore_complete");
    assert_eq!(complete["bytes"], archive.len());
    assert!(complete["end"].is_string());
}

#[test]
fn archives_that_lead_out_of_their_directory_are_refused() {
    let disk = Arc::new(SimDisk::new(1));
    for name in ["../fail1.txt", "/fail2.txt", "msgs/../../fail3.txt"] {
        let mut bench = Bench::on(disk.clone());
        let (mut tar, mut archive) = (Vec::new(), Vec::new());
        let mut writer = ArchiveWriter::new(bench.now);
        writer.entry(&Entry { name, content: b"x" }, &mut tar);
        writer.finish(&mut tar);
        let mut encoder = StreamEncoder::default();
        encoder.write(&tar, &mut archive);
        encoder.finish(&mut archive);
        let response = bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
        let text = "restore failed: unexpected content (account=$G)";
        assert_eq!(response["error"]["description"], text, "{name}");
        assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
        assert!(!disk.exists(std::path::Path::new("/js/$G")), "{name}");
    }
}

#[test]
fn old_archives_are_of_one_stream() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::with_archives(disk.clone());
    bench.with_data();
    let (_, archive) = bench.snapshot("S", "");
    let response = bench.restore("T", r#"{"config":{"name":"T"}}"#, &archive);
    assert_eq!(response["error"]["description"], "restore failed: stream names do not match");
    assert_eq!(leftovers(&disk), 0);
}

/// Reading and compressing a block held up every other stream.
#[test]
fn others_are_served_while_a_snapshot_is_read() {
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

/// The name in an archived consumer's metadata became its directory, which went when it expired.
#[test]
fn consumers_of_a_file_archive_are_validated() {
    let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
    bench.create("OTHER", "");
    let created = r#""Created":"2020-01-01T00:00:00Z""#;
    let oversized = format!(r#""Name":"c"{}"#, " ".repeat(8 << 20));
    for (fields, error) in [
        (r#""Name":"../../OTHER""#, "Invalid consumer name"),
        (r#""Name":"/js""#, "Invalid consumer name"),
        (r#""Name":"..""#, "Invalid consumer name"),
        (r#""Name":"d""#, "names do not match"),
        (r#""Name":"c","name":"../d""#, "names do not match"),
        (r#""Name":"c","durable_name":"../d""#, "durable name"),
        (r#""Name":"c","deliver_subject":"a.>""#, "wildcards"),
        (oversized.as_str(), "unexpected content"),
        (r#""Name":"c""#, "null"),
    ] {
        let meta = format!("{{{created},{fields}}}");
        let files = [("obs/c/meta.inf", meta.as_str()), ("obs/c/meta.sum", "")];
        let response = restore_files(&mut bench, &files);
        assert!(response["error"].to_string().contains(error), "{fields:.50}: {response}");
    }
}

#[test]
fn a_file_archive_cannot_plant_files_that_the_server_trusts() {
    let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
    for name in ["last-log", "obs/c/last-log", "meta.inf.tmp", "meta.key", "batches/b/meta.inf"] {
        let response = restore_files(&mut bench, &[(name, "_meta_")]);
        assert!(response.to_string().contains("unexpected content"), "{name}: {response}");
    }
}

/// Restores the stream `S` from an archive of its metadata and these files.
fn restore_files(bench: &mut Bench, files: &[(&str, &str)]) -> Value {
    let meta = ("meta.inf", r#"{"Created":"2020-01-01T00:00:00Z","name":"S"}"#);
    let (mut writer, mut tar) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
    for (name, content) in [meta].iter().chain(files) {
        writer.entry(&Entry { name, content: content.as_bytes() }, &mut tar);
    }
    writer.finish(&mut tar);
    let (mut encoder, mut archive) = (StreamEncoder::default(), Vec::new());
    encoder.write(&tar, &mut archive);
    encoder.finish(&mut archive);
    bench.restore("S", r#"{"config":{"name":"S"},"state":{}}"#, &archive)
}
