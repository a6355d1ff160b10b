//! Assets that a newer server stored.

use super::*;
use jetstream_disk::Durability;
use jetstream_store::file::record::NamedHash;
use serde_json::json;
use std::path::{Path, PathBuf};

const REASON: &str = "unsupported - required API level: 99, current API level: 5";

/// Changes a `meta.inf` as a newer server would have written it.
pub(crate) fn edit(disk: &SimDisk, dir: &str, hashed: &str, change: impl FnOnce(&mut Value)) {
    let dir = PathBuf::from(dir);
    let content = disk.read(&dir.join("meta.inf")).expect("it is there");
    let mut meta: Value = serde_json::from_slice(&content).expect("JSON");
    change(&mut meta);
    let content = serde_json::to_vec(&meta).expect("JSON");
    let sum: String =
        NamedHash::new(hashed).sum(&content).iter().map(|byte| format!("{byte:02x}")).collect();
    for (file, content) in [("meta.inf", &content[..]), ("meta.sum", sum.as_bytes())] {
        disk.write_atomic(&dir.join(file), content, Durability::Synced).expect("it is written");
    }
}

pub(crate) fn level(meta: &mut Value) {
    meta["metadata"]["_nats.req.level"] = json!("99");
}

/// Stores the streams `S` and `T` with one consumer each, and then applies `change` to the disk.
pub(crate) fn stored(change: impl FnOnce(&SimDisk)) -> (Arc<SimDisk>, Bench) {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    for name in ["S", "T"] {
        bench.create(name, "");
        bench.consumer(name, "c", "");
        bench.request(name, "x");
    }
    bench.engine.stop(bench.now, &mut bench.world);
    change(&disk);
    let bench = Bench::on(disk.clone());
    (disk, bench)
}

impl Bench {
    /// Returns the reply to a request, and checks that it arrives after half a second, not
    /// immediately.
    fn late(&mut self, call: &str, body: &str) -> Value {
        let subject = format!("$JS.API.{call}");
        assert_eq!(self.request_in("$G", &subject, "", body), [] as [String; 0], "{call}");
        let inbox = format!("_INBOX.{}", self.inboxes);
        self.after(1);
        let response = self.world.sent.iter().find(|(to, ..)| *to == inbox).expect("an answer");
        serde_json::from_slice(&response.3).expect("JSON")
    }

    fn silent(&mut self, call: &str, body: &str) {
        let subject = format!("$JS.API.{call}");
        assert_eq!(self.request_in("$G", &subject, "", body), [] as [String; 0], "{call}");
        self.after(1);
        let inbox = format!("_INBOX.{}", self.inboxes);
        assert!(self.world.sent.iter().all(|(to, ..)| *to != inbox), "{call}");
    }
}

#[test]
fn stream_of_a_newer_api_level_is_listed_but_offline() {
    let (disk, mut bench) = stored(|disk| edit(disk, "/js/$G/streams/S", "S", level));
    let described = |response: &Value| response["error"]["description"].clone();
    let offline = format!("stream is offline: {REASON}");
    let response = bench.late("STREAM.INFO.S", "");
    assert_eq!((code(&response), described(&response)), (10194, json!(offline)));
    assert_eq!(code(&bench.late("STREAM.UPDATE.S", r#"{"name":"S"}"#)), 10194);
    let create = r#"{"stream_name":"S","config":{"name":"n","ack_policy":"explicit"}}"#;
    assert_eq!(code(&bench.late("CONSUMER.CREATE.S.n", create)), 10194);
    assert_eq!(bench.api("STREAM.NAMES", "")["streams"], json!(["S", "T"]));
    let list = bench.api("STREAM.LIST", "");
    assert_eq!(list["total"], 2);
    assert_eq!(list["streams"].as_array().map(Vec::len), Some(1));
    assert_eq!((&list["missing"], &list["offline"]), (&json!(["S"]), &json!({"S": REASON})));
    bench.silent("STREAM.MSG.GET.S", r#"{"seq":1}"#);
    bench.silent("CONSUMER.PAUSE.S.c", "");
    bench.silent("CONSUMER.UNPIN.S.c", r#"{"group":"g"}"#);
    let purge = bench.api("STREAM.PURGE.S", "");
    assert_eq!((code(&purge), described(&purge)), (10051, json!("stream closed")));
    let delete = bench.api("STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    assert_eq!((code(&delete), described(&delete)), (10057, json!("stream closed")));
    assert_eq!(code(&bench.api("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"a"}"#)), 10064);
    assert_eq!(code(&bench.api("STREAM.RESTORE.S", r#"{"config":{}}"#)), 10130);
    assert_eq!(code(&bench.create("S", "")), 10058);
    assert_eq!(code(&bench.create("U", r#","subjects":["S"]"#)), 10065, "its subjects stay its");
    assert_eq!(bench.request_in("$G", "S", "", "x"), [] as [String; 0], "nothing is taken");
    assert_eq!(code(&bench.api("CONSUMER.INFO.S.c", "")), 10014);
    assert_eq!(bench.api("INFO", "")["streams"], 2);
    assert!(bench.engine.check_health("", "", "").is_ok());
    // The newer server finds everything as it left it.
    edit(&disk, "/js/$G/streams/S", "S", |meta| meta["metadata"]["_nats.req.level"] = json!("0"));
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 1);
    assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["num_pending"], 1);
}

#[test]
fn offline_stream_can_be_deleted() {
    let (disk, mut bench) = stored(|disk| edit(disk, "/js/$G/streams/S", "S", level));
    assert_eq!(code(&bench.api("STREAM.DELETE.S", "{\"a\":1}")), 10038);
    assert_eq!(bench.api("STREAM.DELETE.S", "")["success"], true);
    assert!(!disk.exists(Path::new("/js/$G/streams/S")));
    assert_eq!(bench.api("STREAM.NAMES", "")["streams"], json!(["T"]));
    assert_eq!(code(&bench.create("S", "")), 0);
}

#[test]
fn unknown_fields_keep_a_stream_offline() {
    let unknown = |meta: &mut Value| meta["new_field"] = json!(true);
    let (disk, mut bench) = stored(|disk| {
        edit(disk, "/js/$G/streams/S", "S", unknown);
        edit(disk, "/js/$G/streams/T", "T", |meta| {
            unknown(meta);
            level(meta);
        });
    });
    let offline = &bench.api("STREAM.LIST", "")["offline"];
    assert_eq!(offline["S"], "decoding error: json: unknown field \"new_field\"");
    assert_eq!(offline["T"], "unsupported - config error: unknown field \"new_field\"");
    let meta = disk.read(Path::new("/js/$G/streams/S/meta.inf")).expect("it is there");
    let meta: Value = serde_json::from_slice(&meta).expect("JSON");
    assert_eq!(meta["new_field"], true, "the file is left alone");
}

#[test]
fn a_stream_is_offline_while_one_of_its_consumers_requires_a_newer_api_level() {
    let (disk, mut bench) = stored(|disk| edit(disk, "/js/$G/streams/S/obs/c", "S/c", level));
    let stopped = "stopped - unsupported consumer \"c\"";
    assert_eq!(bench.api("STREAM.LIST", "")["offline"]["S"], stopped);
    assert_eq!(code(&bench.late("STREAM.INFO.S", "")), 10194);
    let response = bench.late("CONSUMER.INFO.S.c", "");
    let offline = format!("consumer is offline: {REASON}");
    assert_eq!(code(&response), 10195);
    assert_eq!(response["error"]["description"], json!(offline));
    assert_eq!(bench.api("CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    let list = bench.api("CONSUMER.LIST.S", "");
    assert_eq!((&list["missing"], &list["offline"]), (&json!(["c"]), &json!({"c": REASON})));
    assert_eq!(list["consumers"], json!([]));
    assert_eq!(code(&bench.api("CONSUMER.DELETE.S.nope", "")), 10014);
    assert_eq!(bench.api("CONSUMER.DELETE.S.c", "")["success"], true);
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 1, "nothing keeps it any more");
}

#[test]
fn assets_stored_without_a_required_api_level_get_it_on_update_but_not_on_create() {
    let without = |meta: &mut Value| {
        meta.as_object_mut().expect("an object").remove("metadata").expect("it was there");
    };
    let (_disk, mut bench) = stored(|disk| {
        edit(disk, "/js/$G/streams/S", "S", without);
        edit(disk, "/js/$G/streams/S/obs/c", "S.c", without);
    });
    let level = |response: &Value| response["config"]["metadata"]["_nats.req.level"].clone();
    let created = bench.create("S", "");
    assert_eq!((code(&created), level(&created)), (0, Value::Null), "{created}");
    let create = r#"{"stream_name":"S","action":"create","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    let created = bench.api("CONSUMER.DURABLE.CREATE.S.c", create);
    assert_eq!((code(&created), level(&created)), (0, Value::Null), "{created}");
    let updated = bench.api("STREAM.UPDATE.S", r#"{"name":"S"}"#);
    assert_eq!(level(&updated), "0");
    let updated = bench.api("CONSUMER.DURABLE.CREATE.S.c", &create.replace("create", "update"));
    assert_eq!(level(&updated), "0", "{updated}");
}

/// Deletes the consumer `c` of `S` while its files cannot be removed, and again when they can.
fn assert_deletion_can_be_repeated(disk: &SimDisk, bench: &mut Bench) {
    let dir = Path::new("/js/$G/streams/S/obs/c");
    disk.deny(dir);
    assert_eq!(code(&bench.api("CONSUMER.DELETE.S.c", "")), 10051);
    disk.end_outage();
    assert_eq!(bench.api("CONSUMER.DELETE.S.c", "")["success"], true);
    assert!(!disk.exists(dir));
}

#[test]
fn a_failed_deletion_of_an_offline_streams_consumer_can_be_repeated() {
    let (disk, mut bench) = stored(|disk| edit(disk, "/js/$G/streams/S/obs/c", "S/c", level));
    assert_deletion_can_be_repeated(&disk, &mut bench);
}

#[test]
fn a_failed_deletion_of_a_running_consumer_can_be_repeated() {
    let (disk, mut bench) = stored(|_| {});
    assert_deletion_can_be_repeated(&disk, &mut bench);
}
