//! What clients see of a stream whose old blocks are in remote storage.

use super::*;
use jetstream_remote::sim::{BucketFault, SimBucket, SimRemote};

const REMOTE: &str = r#","subjects":["S.*"],"allow_direct":true,"max_bytes":120000,"metadata":{"remote_after":"1s"}"#;

/// A server with remote storage.
struct RemoteBench {
    bench: Bench,
    disk: SimDisk,
    bucket: SimBucket,
    remote: SimRemote,
}

fn body(number: usize) -> String {
    format!("{number:01000}")
}

impl RemoteBench {
    fn start(
        disk: SimDisk,
        bucket: SimBucket,
        max_store: i64,
        limits: AccountLimits,
    ) -> RemoteBench {
        let remote = SimRemote::new(&bucket, Arc::new(disk.clone()), &settings().store_dir);
        let settings = Settings { remote: Some(remote.storage.clone()), max_store, ..settings() };
        let shared =
            jetstream_remote::DeletionDisk::new(Arc::new(disk.clone()), settings.store_dir.clone());
        let bench = Bench::with(Arc::new(shared), settings, &[("$G", tiers(limits))]);
        RemoteBench { bench, disk, bucket, remote }
    }

    /// A restarted server with 100 messages in the stream `S`, of which 90 are remote.
    fn cold(max_store: i64) -> RemoteBench {
        let start =
            |disk, bucket| RemoteBench::start(disk, bucket, max_store, AccountLimits::UNLIMITED);
        let mut server = start(SimDisk::new(1), SimBucket::default());
        assert_eq!(code(&server.bench.create("S", REMOTE)), 0);
        for number in 1..=100 {
            let subject = if number == 1 { "S.rare" } else { "S.x" };
            assert!(!server.bench.request(subject, &body(number)).contains("error"));
            if number % 10 == 0 {
                server.pass(4, 1_000);
            }
        }
        assert_eq!(server.bench.api("STREAM.INFO.S", "")["remote"]["last_seq"], 90);
        drop(server.bench);
        start(server.disk, server.bucket)
    }

    /// Restarts the server, which empties its caches.
    fn restarted(self) -> RemoteBench {
        drop(self.bench);
        RemoteBench::start(self.disk, self.bucket, 1 << 30, AccountLimits::UNLIMITED)
    }

    /// Lets the bucket and the engine work `times` times, each after `millis`.
    fn pass(&mut self, times: usize, millis: u64) {
        for _ in 0..times {
            let pause = Duration::from_millis(millis);
            self.remote.advance(pause);
            self.remote.work();
            self.bench.now = self.bench.now.saturating_add(pause);
            self.bench.after(0);
        }
    }

    fn ask(&mut self, call: &str, inbox: &str, request: &str) {
        self.bench.world.listeners.push(inbox.to_owned());
        self.bench.publish_in("$G", &format!("$JS.API.{call}"), inbox, "", request);
        self.bench.settle();
    }

    fn update(&mut self, rest: &str) -> Value {
        self.bench.api("STREAM.UPDATE.S", &format!(r#"{{"name":"S"{rest}}}"#))
    }
}

#[test]
fn gets_wait_for_their_download_and_publishers_do_not() {
    let mut server = RemoteBench::cold(1 << 30);
    server.ask("DIRECT.GET.S", "direct", r#"{"seq":5}"#);
    server.ask("DIRECT.GET.S", "batch", r#"{"seq":28,"batch":40}"#);
    server.ask("STREAM.MSG.GET.S", "api", r#"{"seq":70}"#);
    let expects = "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 1\r\n\r\n";
    let stored = server.bench.request_in("$G", "S.rare", expects, "new");
    assert_eq!(stored, [r#"{"stream":"S","seq":101}"#]);
    assert!(["direct", "batch", "api"].iter().all(|inbox| server.bench.got(inbox).is_empty()));

    server.pass(5, 10);
    assert_eq!(server.bench.got("direct"), [body(5)]);
    assert_eq!(server.bench.got("batch")[..40], Vec::from_iter((28..68).map(body)));
    let response: Value = serde_json::from_str(&server.bench.got("api")[0]).unwrap();
    assert_eq!(response["message"]["seq"], 70);
}

#[test]
fn during_an_outage_gets_fail_temporarily_and_a_consumer_waits() {
    let mut server = RemoteBench::cold(1 << 30);
    server.bucket.fail(BucketFault::Down);
    assert_eq!(code(&server.bench.consumer("S", "c", "")), 0);
    server.ask("CONSUMER.MSG.NEXT.S.c", "pulled", r#"{"batch":100}"#);
    server.ask("STREAM.MSG.GET.S", "api", r#"{"seq":70}"#);
    server.pass(20, 500);

    let response: Value = serde_json::from_str(&server.bench.got("api")[0]).unwrap();
    assert_eq!((code(&response), &response["error"]["code"]), (10051, &500.into()));
    let direct = server.bench.request("$JS.API.DIRECT.GET.S", r#"{"seq":70}"#);
    assert!(
        direct.starts_with("NATS/1.0 500 remote storage is temporarily unavailable"),
        "{direct}"
    );
    let info = server.bench.api("STREAM.INFO.S", "");
    assert!(info["remote"]["error"].as_str().unwrap().contains("connection refused"));
    assert!(
        server.bench.got("pulled").is_empty()
            && server.bench.engine.check_health("", "", "").is_ok()
    );

    server.bucket.fail(BucketFault::None);
    server.pass(20, 500);
    assert_eq!(server.bench.got("pulled"), Vec::from_iter((1..=100).map(body)));
}

#[test]
fn during_an_outage_a_pull_without_waiting_is_not_told_that_there_is_no_message() {
    let mut server = RemoteBench::cold(1 << 30);
    server.bucket.fail(BucketFault::Down);
    let config = r#"{"stream_name":"S","config":{"name":"c","ack_policy":"explicit"}}"#;
    assert_eq!(code(&server.bench.api("CONSUMER.CREATE.S.c", config)), 0);
    server.ask("CONSUMER.MSG.NEXT.S.c", "first", r#"{"batch":1,"no_wait":true}"#);
    server.ask("CONSUMER.MSG.NEXT.S.c", "other", r#"{"batch":1,"expires":1000000000}"#);
    server.pass(16, 500);
    assert_eq!(server.bench.sent_to("first"), [""; 0]);

    server.bucket.fail(BucketFault::None);
    server.pass(20, 500);
    assert!(server.bench.sent_to("first")[0].ends_with(&body(1)));
}

#[test]
fn a_backup_has_the_remote_messages() {
    let mut server = RemoteBench::cold(1 << 30);
    let started = server.bench.start_snapshot("S", "");
    assert_eq!(started["config"]["metadata"]["_nats.req.level"], "0", "any server can restore it");
    server.pass(10, 20);
    let archive = server.bench.rest_of_snapshot();

    // A server without remote storage keeps them all on its disk.
    let mut other = Bench::new();
    let restored = other.restore("S", &format!(r#"{{"config":{{"name":"S"{REMOTE}}}}}"#), &archive);
    assert_eq!(restored["state"]["messages"], 100, "{restored}");
    assert!(other.request("$JS.API.DIRECT.GET.S", r#"{"seq":5}"#).ends_with(&body(5)));
}

#[test]
fn only_never_recalls_and_only_if_the_messages_fit() {
    let plain = r#","subjects":["S.*"],"allow_direct":true,"max_bytes":120000"#;
    let never = r#","subjects":["S.*"],"metadata":{"remote_after":"never"}"#;
    let mut server = RemoteBench::cold(80_000);
    for response in [server.bench.create("S", plain), server.update(plain)] {
        assert_eq!(response["config"]["metadata"]["remote_after"], "1s", "{response}");
    }
    assert_eq!(code(&server.update(r#","subjects":["S.*"],"allow_rollup_hdrs":true"#)), 10052);
    assert_eq!(code(&server.update(never)), 10047);

    let mut server = server.restarted();
    assert_eq!(code(&server.update(never)), 0);
    server.pass(40, 2_000);
    let info = server.bench.api("STREAM.INFO.S", "");
    assert_eq!(
        (&info["remote"]["blocks"], &info["config"]["metadata"]["_nats.req.level"]),
        (&0.into(), &"0".into())
    );
    assert_eq!(server.bench.api("INFO", "")["storage"], info["state"]["bytes"]);
    assert_eq!(server.bucket.blocks(), [""; 0]);
}

#[test]
fn deleting_a_stream_deletes_its_objects() {
    let mut server = RemoteBench::cold(1 << 30);
    assert_eq!(code(&server.bench.api("STREAM.DELETE.S", "")), 0);
    server.pass(40, 2_000);
    assert_eq!(
        (server.bucket.blocks().len(), &server.bench.api("INFO", "")["storage"]),
        (0, &0.into())
    );
}

#[test]
fn by_default_an_account_puts_no_more_into_the_bucket_than_onto_the_disk() {
    let limits = AccountLimits { max_storage: 50_000, ..AccountLimits::UNLIMITED };
    let mut server = RemoteBench::start(SimDisk::new(1), SimBucket::default(), 1 << 30, limits);
    assert_eq!(code(&server.bench.create("S", REMOTE)), 0);
    let is_stored = |number: &usize| {
        server.pass(1, 1_000);
        !server.bench.request("S.x", &body(*number)).contains("error")
    };
    assert!((70..80).contains(&(1..110).take_while(is_stored).count()));
    assert_eq!(server.bucket.blocks().len(), 1);
}

#[test]
fn a_server_without_remote_storage_refuses_the_key() {
    let response = Bench::new().create("S", REMOTE);
    assert!(response["error"]["description"].as_str().unwrap().contains("needs remote_storage"));
}

/// Returns the subjects on which the deliveries to `inbox` are acknowledged.
fn ack_subjects(bench: &Bench, inbox: &str) -> Vec<String> {
    let deliveries = bench.world.sent.iter().filter(|(to, ..)| to == inbox);
    deliveries.map(|(_, reply, ..)| reply.clone()).collect()
}

/// A restarted server whose consumer `c` has ten remote messages pending, and their ack subjects.
fn with_pending_messages(rest: &str) -> (RemoteBench, Vec<String>) {
    let mut server = RemoteBench::cold(1 << 30);
    let config = format!(r#","ack_wait":3600000000000{rest}"#);
    assert_eq!(code(&server.bench.consumer("S", "c", &config)), 0);
    server.ask("CONSUMER.MSG.NEXT.S.c", "first", r#"{"batch":10}"#);
    server.pass(10, 500);
    let acks = ack_subjects(&server.bench, "first");
    assert_eq!(acks.len(), 10);
    (server.restarted(), acks)
}

#[test]
fn redeliveries_wait_for_their_download_and_keep_their_order() {
    let (mut server, acks) = with_pending_messages("");
    server.bucket.fail(BucketFault::Down);
    acks.iter().for_each(|ack| server.bench.publish_in("$G", ack, "", "", "-NAK"));
    server.ask("CONSUMER.MSG.NEXT.S.c", "again", r#"{"batch":12}"#);
    server.pass(20, 300);
    server.bucket.fail(BucketFault::None);
    server.pass(20, 500);
    assert_eq!(server.bench.got("again"), Vec::from_iter((1..=12).map(body)));
}

#[test]
fn the_download_of_a_dead_letter_is_no_failed_attempt() {
    let (mut server, acks) = with_pending_messages(r#","metadata":{"dead_letter_subject":"D"}"#);
    server.bench.world.listeners.push("D".to_owned());
    server.bench.publish_in("$G", &acks[4], "", "", "+TERM");
    server.bench.settle();
    server.pass(10, 10);
    assert!(matches!(&server.bench.got("D")[..], [letter] if letter.ends_with(&body(5))));
    let info = server.bench.api("CONSUMER.INFO.S.c", "").to_string();
    assert!(!info.contains("download"), "{info}");
}

#[test]
fn an_atomic_stream_starts_although_its_newest_message_is_remote() {
    let mut server = RemoteBench::cold(1 << 30);
    assert_eq!(code(&server.update(&format!(r#"{REMOTE},"allow_atomic":true"#))), 0);
    server.bucket.fail(BucketFault::Down);
    assert_eq!(server.bench.api("STREAM.PURGE.S", r#"{"filter":"S.x"}"#)["purged"], 99);

    let mut server = server.restarted();
    assert_eq!(server.bench.request("S.x", "new"), r#"{"stream":"S","seq":101}"#);
}
