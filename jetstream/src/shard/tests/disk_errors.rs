//! A disk error is never mistaken for absent data. Each disk call of a startup and a workload fails
//! in turn, both once and persistently, and each file is corrupted in turn. No reply may be wrong,
//! other streams must keep working, and no acknowledged data may be missing once the disk has
//! recovered.
//!
//! A sample of the calls is tried by default, and all with `OUTAGE_STRIDE=1`.

use super::test_server::{Message, TestServer};
use super::*;
use jetstream_store::file::encryption::Cipher;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;

const STREAMS: &str = "/js/$G/streams";
const EXPECTED: &str = "Nats-Expected-Last-Subject-Sequence";

fn start(disk: SimDisk, is_encrypted: bool) -> TestServer {
    let keys = Keys { current: "secret".into(), previous: String::new(), cipher: Cipher::ChaCha };
    let settings = Settings { keys: is_encrypted.then_some(keys), ..settings() };
    TestServer::on(disk, settings, &[("$G", tiers(AccountLimits::UNLIMITED))])
}

fn durable(name: &str, filter: &str) -> Value {
    json!({"durable_name": name, "ack_policy": "explicit", "filter_subject": filter})
}

/// The disk of a server that was stopped or killed. It has keys in `K`, a counter in `N`, an
/// interest stream `I`, a schedule in `T`, and a work queue `Q` that sources `K`.
fn prepared(is_encrypted: bool, is_killed: bool) -> SimDisk {
    let mut server = start(SimDisk::new(1), is_encrypted);
    server.stream(json!({"name": "K", "subjects": ["k.*"], "allow_direct": true}));
    server.publish_with("k.a", &[("Nats-Msg-Id", "first")], "a");
    server.publish("k.b", "b");

    server.stream(json!({"name": "N", "allow_msg_counter": true}));
    server.publish_with("N", &[("Nats-Incr", "+1000")], "");

    server.stream(json!({"name": "I", "subjects": ["i.*"], "retention": "interest"}));
    server.consumer("I", durable("slow", "i.*"));
    server.consumer("I", durable("fast", "i.a"));
    server.publish_many("i.a", 2);

    server.stream(json!({"name": "T", "subjects": ["t.*"], "allow_msg_schedules": true}));
    let schedule =
        [("Nats-Schedule", "@at 2023-11-14T22:13:50Z"), ("Nats-Schedule-Target", "t.fired")];
    assert_eq!(server.publish_with("t.plan", &schedule, "due")["seq"], 1);

    let sources = json!([{"name": "K", "filter_subject": "k.b"}]);
    server.stream(json!({"name": "Q", "retention": "workqueue", "sources": sources}));
    server.consumer("Q", durable("worker", ""));
    server.seconds(1);
    let job = server.pull_one("Q", "worker");
    server.request(&job.reply, "+ACK");

    let mut disk = server.disk().fork(2);
    if !is_killed {
        server.down_while(|stopped| disk = stopped.fork(2));
    }
    disk
}

/// A client that accepts either an error or the correct reply, and remembers what was acknowledged.
struct Client {
    server: TestServer,
    /// The streams for which a request has failed.
    failed: BTreeSet<&'static str>,
    /// The replies that were wrong, with their streams.
    wrong: Vec<(&'static str, String)>,
    /// The increments of the counter that were acknowledged, and those that were sent.
    increments: (u64, u64),
    /// The messages of `I` that were acknowledged, and that its consumer `slow` needs.
    unconsumed: Vec<u64>,
}

impl Client {
    fn new(server: TestServer) -> Client {
        Client {
            server,
            failed: BTreeSet::new(),
            wrong: Vec::new(),
            increments: (0, 0),
            unconsumed: vec![1, 2],
        }
    }

    /// Sends a request, and returns its reply unless that is a failure of the server.
    fn ask(
        &mut self,
        stream: &'static str,
        subject: &str,
        fields: &[(&str, &str)],
        body: &str,
    ) -> Option<Message> {
        let is_failure = |reply: &Message| {
            let body: Value = serde_json::from_str(&reply.body).unwrap_or_default();
            reply.status().starts_with('5') || body["error"]["code"].as_u64() >= Some(500)
        };
        let reply = self.server.replies_in("$G", subject, fields, body).pop();
        let reply = reply.filter(|reply| !is_failure(reply));
        if reply.is_none() {
            self.failed.insert(stream);
        }
        reply
    }

    /// Sends a request whose reply must be a failure, or contain the correct answer `right`.
    fn expect(
        &mut self,
        stream: &'static str,
        subject: &str,
        fields: &[(&str, &str)],
        body: &str,
        right: &str,
    ) {
        if let Some(reply) = self.ask(stream, subject, fields, body)
            && !reply.body.contains(right)
        {
            self.wrong.push((stream, format!("{subject} {fields:?} {body}: {reply:?}")));
        }
    }

    /// Lets the caches expire, so that the next request reads the disk.
    fn idle(&mut self) {
        self.server.seconds(11);
    }

    fn work(&mut self) {
        self.expect("K", "k.c", &[("Nats-Msg-Id", "first")], "", r#""duplicate":"#);
        self.idle();
        self.expect("K", "k.a", &[(EXPECTED, "0")], "again", "wrong last sequence: 1");
        self.increment();
        self.publish_and_consume();
        for get in [
            r#"{"last_by_subj":"k.a"}"#,
            r#"{"seq":1}"#,
            r#"{"start_time":"2020-01-01T00:00:00Z"}"#,
        ] {
            self.idle();
            self.expect("K", "$JS.API.STREAM.MSG.GET.K", &[], get, r#""data":"YQ==""#);
            self.expect("K", "$JS.API.DIRECT.GET.K", &[], get, "a");
        }
        let fired = "$JS.API.STREAM.MSG.GET.T";
        if self.ask("T", fired, &[], r#"{"seq":1}"#).is_some()
            && self.server.engine.check_health("$G", "T", "").is_ok()
        {
            self.expect("T", fired, &[], r#"{"last_by_subj":"t.fired"}"#, r#""seq":2"#);
        }
        self.expect("Q", "$JS.API.STREAM.INFO.Q", &[], "", r#""last_seq":1,"#);
    }

    fn increment(&mut self) {
        self.increments.1 += 1;
        let Some(ack) = self.ask("N", "N", &[("Nats-Incr", "+1")], "") else { return };
        self.increments.0 += 1;
        let mut possible = self.increments.0..=self.increments.1;
        if !possible.any(|sum| ack.body.contains(&format!(r#""val":"{}""#, 1000 + sum))) {
            self.wrong.push(("N", ack.body));
        }
    }

    fn publish_and_consume(&mut self) {
        if let Some(ack) = self.ask("I", "i.b", &[], "") {
            let ack: Value = serde_json::from_str(&ack.body).expect("JSON");
            self.unconsumed.push(ack["seq"].as_u64().expect("a sequence"));
        }
        self.expect("I", "$JS.API.CONSUMER.INFO.I.slow", &[], "", r#""name":"slow""#);
        if let Some(message) = self.ask("I", "$JS.API.CONSUMER.MSG.NEXT.I.fast", &[], "") {
            self.server.ack(&message);
        }
    }

    /// Checks a server whose disk works again.
    fn check_healed(&mut self) {
        self.failed.clear();
        self.work();
        let got = self.server.pull("I", "slow", json!({"batch": 10}));
        let got: Vec<u64> = got.iter().map(Message::stream_sequence).collect();
        if !self.unconsumed.iter().all(|sequence| got.contains(sequence)) {
            self.wrong.push(("I", format!("{got:?} of {:?} are left", self.unconsumed)));
        }
        self.wrong.extend(self.failed.iter().map(|stream| (*stream, "it still fails".to_owned())));
        if let Err(problems) = self.server.engine.check_health("", "", "") {
            self.wrong.push(("", format!("{problems:?}")));
        }
    }

    /// Checks that only the streams that need `path` have failed.
    fn check_others(&mut self, path: &Path) {
        for stream in &self.failed {
            let dir = Path::new(STREAMS).join(stream);
            if !path.starts_with(&dir) && !dir.starts_with(path) {
                self.wrong.push((stream, "it fails with another stream".to_owned()));
            }
        }
    }
}

fn fail_each_call(is_encrypted: bool, is_killed: bool) {
    let stride = std::env::var("OUTAGE_STRIDE").map_or(13, |it| it.parse().expect("a number"));
    let stored = prepared(is_encrypted, is_killed);
    let mut wrong = Vec::new();
    // An odd stride alternates between single and persistent failures.
    for case in (0..).step_by(stride) {
        let (call, lasts) = (case / 2, case % 2 == 1);
        let disk = stored.fork(call);
        disk.plan_outage(call, lasts);
        let mut client = Client::new(start(disk.clone(), is_encrypted));
        client.work();
        let Some(path) = disk.end_outage() else {
            assert!(call > 100 && client.failed.is_empty(), "{call}: {:?}", client.failed);
            break;
        };
        client.check_others(&path);

        if is_killed {
            client.server.crash()
        } else {
            client.server.restart()
        }
        client.check_healed();
        if let Some(first) = client.wrong.first() {
            wrong.push(format!("call {call} for {path:?}, lasting: {lasts}: {first:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
#[ignore = "long"]
fn a_disk_failure_at_any_call_after_a_clean_restart_loses_no_data() {
    fail_each_call(false, false);
}

#[test]
#[ignore = "long"]
fn a_disk_failure_at_any_call_after_a_restart_from_a_kill_loses_no_data() {
    fail_each_call(false, true);
}

#[test]
#[ignore = "long"]
fn a_disk_failure_at_any_call_after_a_restart_of_an_encrypted_store_loses_no_data() {
    fail_each_call(true, true);
}

#[test]
#[ignore = "long"]
fn temporarily_unreadable_file_or_directory_causes_no_data_loss() {
    let stored = prepared(false, false);
    let files = stored.file_paths();
    for path in files.iter().flat_map(|file| file.ancestors()).collect::<BTreeSet<_>>() {
        let disk = stored.fork(1);
        disk.deny(path);
        let mut client = Client::new(start(disk.clone(), false));
        client.work();
        client.check_others(path);
        if !client.failed.is_empty() && path.extension().is_none_or(|it| it != "blk") {
            assert!(client.server.engine.check_health("", "", "").is_err(), "{path:?}");
        }

        disk.end_outage();
        client.server.restart();
        client.check_healed();
        assert_eq!(client.wrong, [], "{path:?}");
    }
}

/// Only the corrupt file's own content may be lost: once the flipped bit is restored, all other
/// data is intact.
#[test]
#[ignore = "long"]
fn a_temporarily_corrupt_file_causes_no_loss_of_data_in_other_files() {
    let stored = prepared(false, false);
    for path in stored.file_paths() {
        let disk = stored.fork(1);
        disk.flip_bit(&path, 0, 0);
        let damaged = disk.read(&path).ok();
        let mut client = Client::new(start(disk.clone(), false));
        client.work();
        client.check_others(&path);

        // Data in a corrupt block cannot be recovered, so accept wrong replies for that block's
        // stream.
        let is_hit = |stream: &str| path.starts_with(Path::new(STREAMS).join(stream));
        let is_block = path.extension().is_some_and(|it| it == "blk");
        if is_block {
            client.wrong.retain(|(stream, _)| !is_hit(stream));
        } else {
            client.server.down_while(|disk| {
                if disk.read(&path).ok() == damaged {
                    disk.flip_bit(&path, 0, 0);
                }
            });
            client.check_healed();
        }
        assert_eq!(client.wrong, [], "{path:?}");
    }
}

#[test]
fn a_block_that_is_unreadable_for_a_moment_fails_requests_and_delays_deliveries() {
    let mut client = Client::new(start(prepared(false, false), false));
    let config = json!({"durable_name": "watch", "deliver_subject": "d", "deliver_policy": "last_per_subject", "filter_subject": "k.*"});
    client.server.consumer("K", config);
    client.idle();
    client.idle();
    client.server.disk().deny(format!("{STREAMS}/K/msgs/1.blk"));
    let inbox = client.server.subscribe("d");
    client.work();
    assert_eq!((client.server.waiting(inbox), &client.failed), (0, &["K"].into()));

    client.server.disk().end_outage();
    client.check_healed();
    assert_eq!(client.wrong, []);
    let got: Vec<String> = client.server.take(inbox).into_iter().map(|it| it.body).collect();
    assert_eq!(got, ["a", "b"]);
}

#[test]
fn an_interest_stream_keeps_messages_for_an_unreadable_consumer_until_it_is_deleted() {
    let disk = prepared(false, false);
    disk.deny(format!("{STREAMS}/I/obs/slow/o.dat"));
    let mut server = start(disk, false);
    server.disk().end_outage();
    let inbox = server.subscribe("reply");
    let subject = "$JS.API.CONSUMER.CREATE.I.slow".to_owned();
    let body = json!({"stream_name": "I", "config": durable("slow", "i.*")}).to_string();
    server
        .send_in("$G", Message { subject, reply: "reply".to_owned(), header: String::new(), body });
    // Replies about offline assets are delayed.
    server.seconds(1);
    let refusal = server.next(inbox).body;
    assert!(refusal.contains("offline") && refusal.contains("o.dat"), "{refusal}");
    assert!(server.api("CONSUMER.LIST.I", "")["offline"]["slow"].is_string());
    server.delete_consumer("I", "fast");
    assert_eq!(server.messages("I"), 2);

    server.delete_consumer("I", "slow");
    assert_eq!(server.messages("I"), 0);
    assert_eq!(server.engine.check_health("", "", ""), Ok(()));
}

#[test]
fn recreated_corrupt_consumer_gets_its_retained_interest_stream_messages() {
    let disk = prepared(false, false);
    assert!(disk.flip_bit(&Path::new(STREAMS).join("I/obs/slow/meta.inf"), 0, 0));
    let mut server = start(disk, false);
    server.delete_consumer("I", "fast");
    server.consumer("I", durable("slow", "i.*"));
    assert_eq!(server.pull("I", "slow", json!({"batch": 10})).len(), 2);
    assert_eq!(server.engine.check_health("", "", ""), Ok(()));
}

/// Checks that the stream `K` is listed as offline because of its metadata.
fn assert_offline(server: &mut TestServer) {
    let list = server.api("STREAM.LIST", "");
    assert!(list["offline"]["K"].to_string().contains("meta.inf"), "{list}");
}

fn with_damaged_metadata() -> TestServer {
    let disk = prepared(false, false);
    assert!(disk.flip_bit(&Path::new(STREAMS).join("K/meta.inf"), 0, 0));
    start(disk, false)
}

#[test]
fn a_stream_with_damaged_metadata_is_offline_until_it_is_created_again() {
    let mut server = with_damaged_metadata();
    assert_ne!(code(&server.create(json!({"name": "K", "subjects": ["i.*"]}))), 0);
    assert_offline(&mut server);
    server.disk().deny(format!("{STREAMS}/K"));
    assert_ne!(code(&server.create(json!({"name": "K"}))), 0);
    assert_offline(&mut server);

    server.disk().end_outage();
    assert_eq!(server.stream(json!({"name": "K"}))["state"]["messages"], 2);
    assert_eq!(server.engine.check_health("", "", ""), Ok(()));
}

#[test]
fn an_offline_stream_stays_listed_if_its_deletion_fails() {
    let mut server = with_damaged_metadata();
    server.disk().deny(STREAMS);
    assert_ne!(code(&server.api("STREAM.DELETE.K", "")), 0);
    assert_offline(&mut server);

    server.disk().end_outage();
    assert_eq!(code(&server.api("STREAM.DELETE.K", "")), 0);
    assert_eq!(server.stream(json!({"name": "K"}))["state"]["messages"], 0);
}

#[test]
fn a_publish_fails_if_the_nats_last_sequence_header_of_its_republish_cannot_be_determined() {
    let mut server = TestServer::new();
    let republish = json!({"src": "s.*", "dest": "again"});
    server.stream(
        json!({"name": "S", "subjects": ["s.*"], "max_bytes": 100_000, "republish": republish}),
    );
    server.publish("s.a", &"x".repeat(30_000));
    server.publish("s.b", &"x".repeat(30_000));
    server.restart();
    server.seconds(22);
    let inbox = server.subscribe("again");

    server.disk().deny(format!("{STREAMS}/S/msgs/1.blk"));
    assert!(server.refusal("s.a", "").contains("1.blk"));
    server.disk().end_outage();
    assert_eq!(server.publish("s.a", ""), 3);
    assert_eq!(server.next(inbox).field("Nats-Last-Sequence"), "1");
}

/// A server whose stream `S` has `s.a` in its first block, and `s.b` in its second.
fn with_two_blocks(mut config: Value) -> TestServer {
    config["name"] = json!("S");
    config["subjects"] = json!(["s.*"]);
    config["max_bytes"] = json!(100_000);
    let mut server = TestServer::new();
    server.stream(config);
    let hour = 3_600_000_000_000_u64;
    server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit", "ack_wait": hour}));
    server.publish("s.a", &"x".repeat(30_000));
    server.publish("s.b", &"x".repeat(30_000));
    server.restart();
    server
}

/// Lets the first block of `S` leave the cache, and makes it unreadable.
fn deny_first_block(server: &mut TestServer) {
    server.seconds(30);
    server.disk().deny(format!("{STREAMS}/S/msgs/1.blk"));
}

/// Regression test: one failed read stopped the stream until a restart, and a rollup left the old
/// value permanently.
#[test]
fn a_failed_read_during_an_eviction_or_rollup_is_retried_and_the_stream_resumes() {
    let rollup = [("Nats-Rollup", "sub")];
    for (config, fields) in [
        (json!({"max_msgs_per_subject": 1}), &rollup[..0]),
        (json!({"max_msgs": 2}), &rollup[..0]),
        (json!({"allow_rollup_hdrs": true}), &rollup[..]),
        (json!({"allow_rollup_hdrs": true, "max_msgs_per_subject": 1}), &rollup[..]),
    ] {
        let mut server = with_two_blocks(config.clone());
        deny_first_block(&mut server);
        let ack = server.publish_with("s.a", fields, "new");
        assert!(ack["seq"] == 3 || !fields.is_empty(), "{config}: {ack}");
        server.seconds(3);
        assert!(server.refusal("s.c", "").contains("1.blk"), "{config}");
        assert!(!server.engine.needs_restart(), "{config}");

        server.disk().end_outage();
        server.seconds(3);
        assert_eq!(server.state("S")["first_seq"], 2, "{config}");
        assert_eq!(server.publish("s.c", ""), 4, "{config}");
        assert_eq!(server.engine.check_health("", "", ""), Ok(()), "{config}");
    }
}

/// Regression test: the message was not removed, and the next consumer got it again.
#[test]
fn unreadable_acknowledged_message_is_removed_later() {
    for (retention, is_replaced) in [("interest", false), ("workqueue", false), ("workqueue", true)]
    {
        let mut server = with_two_blocks(json!({"retention": retention}));
        let message = server.pull_one("S", "c");
        deny_first_block(&mut server);
        server.request(&message.reply, "+ACK");
        server.seconds(5);
        assert_eq!(server.messages("S"), 2, "{retention}");

        server.disk().end_outage();
        if is_replaced {
            server.delete_consumer("S", "c");
            server.consumer("S", durable("next", ""));
        } else {
            server.seconds(5);
        }
        assert_eq!(server.state("S")["first_seq"], 2, "{retention}, replaced: {is_replaced}");
    }
}
