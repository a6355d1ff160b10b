//! The cost of an operation depends on the size of its result, not on the size of the stream.
//!
//! Every operation of the API runs on two streams that exceed the cache, one ten times as large as
//! the other, after the caches have expired. The costs are the bytes read from the disk and the steps
//! of [`work_counter`], so no clock is involved. `--nocapture` prints both.
//!
//! Two in-memory loops are not counted in the steps: a search asks the Bloom filter of each block
//! between two matches, and a wildcard before the last literal token visits subjects that do not
//! match. A restore is left out, because it creates its stream. `store/file/tests/read_costs.rs`
//! has the operations of replicas, and streams that are encrypted, compressed or restarted.

use super::test_server::TestServer;
use super::*;
use jetstream_store::memory_budget::{MemoryBudget, Purpose};
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use serde_json::json;

/// The subjects of the smaller stream.
const SUBJECTS: u64 = 1_200;
/// The messages of each subject, which are spread evenly over the stream.
const VERSIONS: u64 = 4;
const PAYLOAD_BYTES: usize = 300;
/// The number of messages that are stored in each millisecond.
const PER_MILLISECOND: u64 = 100;
/// The larger stream may read this many more bytes than the smaller stream, because the blocks at
/// the same positions differ, and the Bloom filters have some false positives.
const SLACK_BYTES: u64 = 48 << 10;
const SLACK_STEPS: u64 = 6_000;

/// The quantity with which the cost of an operation may grow.
#[derive(Clone, Copy, PartialEq, Debug)]
enum CostFactor {
    /// The result, which has the same size in both streams.
    Result,
    /// The subjects that match, which are in memory. The bytes read must not grow.
    Subjects,
    /// The number of messages. The operation may read the summaries of all blocks, but no payloads.
    Messages,
    /// The bytes of the stream, which the operation reads about once.
    Bytes,
}

type Operation = (&'static str, CostFactor, fn(&mut LargeStream));

/// A server with the stream `S`, whose message `n + 1` has the subject `s.{n % subjects}.e`.
struct LargeStream {
    server: TestServer,
    subjects: u64,
    began: Timestamp,
    memory: MemoryBudget,
}

fn subject(number: u64) -> String {
    format!("s.{number}.e")
}

impl LargeStream {
    /// Creates the stream with these `fields`, then the `consumers`, and then the messages.
    fn new(subjects: u64, fields: &Value, consumers: &[Value]) -> LargeStream {
        let memory = MemoryBudget::new(4 << 20);
        let settings = Settings { memory_budget: memory.clone(), ..settings() };
        let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        // A stream keeps the block size of its first limit, here 32,000 bytes, until a restart.
        let mut config = fields.clone();
        config["name"] = "S".into();
        config["subjects"] = json!(["s.>", "other.>"]);
        config["max_bytes"] = 100_000.into();
        // Disable atomic batches, because with them the block boundaries would depend on the timing
        // of syncs.
        config["allow_atomic"] = false.into();
        server.stream(config);
        server.change("S", &json!({"max_bytes": -1}));
        for config in consumers {
            server.consumer("S", config.clone());
        }

        let began = server.now.wall;
        for first in (0..subjects * VERSIONS).step_by(PER_MILLISECOND as usize) {
            let names = (first..first + PER_MILLISECOND).map(|n| subject(n % subjects));
            server.store_with_payload("S", names, &[b'x'; PAYLOAD_BYTES]);
            server.now = server.now.saturating_add(Duration::from_millis(1));
        }
        if fields["allow_atomic"] == true {
            server.change("S", &json!({"allow_atomic": true}));
        }
        // The acknowledgement shows that all messages are durable.
        server.publish("other.last", "x");
        server.seconds(130);
        LargeStream { server, subjects, began, memory }
    }

    /// The sequence of a subject's message. The oldest message is version 0.
    fn version(&self, number: u64, version: u64) -> u64 {
        version * self.subjects + number + 1
    }

    fn versions(&self, number: u64) -> Vec<u64> {
        Vec::from_iter((0..VERSIONS).map(|version| self.version(number, version)))
    }

    /// The time at which a message was stored.
    fn time_of(&self, sequence: u64) -> Timestamp {
        self.began.saturating_add(Duration::from_millis((sequence - 1) / PER_MILLISECOND))
    }

    /// The time of the first message of the third version.
    fn middle_time(&self) -> String {
        self.time_of(self.version(0, 2)).to_string()
    }

    fn state(&mut self, field: &str) -> u64 {
        self.server.state("S")[field].as_u64().expect("a number")
    }

    fn get(&mut self, request: Value, expected: u64) {
        assert_eq!(self.server.api("STREAM.MSG.GET.S", request)["message"]["seq"], expected);
    }

    fn direct(&mut self, request: Value, expected: &[u64]) {
        let replies = self.server.responses("$JS.API.DIRECT.GET.S", &request.to_string());
        let sequences = replies.iter().filter_map(|it| it.field("Nats-Sequence").parse().ok());
        assert_eq!(sequences.collect::<Vec<u64>>(), expected);
    }

    /// Creates the consumer `c`, and returns its pending count.
    fn create(&mut self, mut config: Value) -> u64 {
        config["durable_name"] = "c".into();
        config["ack_policy"] = "explicit".into();
        let created = self.server.create_consumer("S", config);
        created["num_pending"].as_u64().unwrap_or_else(|| panic!("{created}"))
    }

    /// Pulls and acknowledges messages, and returns their sequences.
    fn pull(&mut self, consumer: &str, count: usize) -> Vec<u64> {
        let mut messages =
            self.server.pull("S", consumer, json!({"batch": count, "no_wait": true}));
        messages.retain(|message| !message.reply.is_empty());
        messages.iter().for_each(|message| self.server.ack(message));
        Vec::from_iter(messages.iter().map(|message| message.stream_sequence()))
    }

    /// Creates a consumer that has exactly the `expected` messages, reads them, and deletes it.
    fn consume(&mut self, config: Value, expected: &[u64]) {
        assert_eq!(self.create(config), expected.len() as u64);
        assert_eq!(self.pull("c", expected.len() + 1), expected);
        self.server.delete_consumer("S", "c");
    }

    /// Creates a consumer, reads only its first message, and deletes it.
    fn consume_first(&mut self, config: Value, expected: u64) {
        assert!(self.create(config) > 0);
        assert_eq!(self.pull("c", 1), [expected]);
        self.server.delete_consumer("S", "c");
    }

    fn publish(&mut self, subject: &str, fields: &[(&str, &str)]) {
        let ack = self.server.publish_with(subject, fields, "x");
        assert!(ack["error"].is_null(), "{ack}");
    }

    fn purge(&mut self, request: Value, expected: u64) {
        assert_eq!(self.server.purge("S", request), expected);
    }

    /// Creates the stream `C`, which must copy the `expected` number of messages, and deletes it.
    fn copy(&mut self, mut config: Value, expected: u64) {
        config["name"] = "C".into();
        self.server.stream(config);
        self.server.seconds(1);
        assert_eq!(self.server.messages("C"), expected);
        assert_eq!(self.server.api("STREAM.DELETE.C", "")["success"], true);
    }

    /// Lowers a limit, which must remove at least 100 messages, and lifts the limit again.
    fn lower(&mut self, limit: &str, value: i64, unlimited: i64) {
        let before = self.state("messages");
        self.server.change("S", &json!({limit: value}));
        self.server.millis(1);
        self.server.change("S", &json!({limit: unlimited}));
        assert!((100..=200).contains(&(before - self.state("messages"))));
    }

    fn restart(&mut self, how: fn(&mut TestServer)) {
        let before = self.server.state("S");
        how(&mut self.server);
        assert_eq!(self.server.state("S"), before);
    }
}

/// Each operation has subjects of its own.
const READS: &[Operation] = &[
    ("stream info", CostFactor::Result, |it| assert_eq!(it.state("num_subjects"), it.subjects + 1)),
    ("stream list", CostFactor::Result, |it| {
        assert_eq!(it.server.api("STREAM.LIST", "")["total"], 1)
    }),
    ("account info", CostFactor::Result, |it| assert_eq!(it.server.api("INFO", "")["streams"], 1)),
    ("stream info, some subjects", CostFactor::Result, |it| {
        let info = it.server.api("STREAM.INFO.S", json!({"subjects_filter": "s.100.*"}));
        assert_eq!(info["state"]["subjects"], json!({"s.100.e": 4}));
    }),
    ("stream info, all subjects", CostFactor::Subjects, |it| {
        let info = it.server.api("STREAM.INFO.S", json!({"subjects_filter": "s.>"}));
        assert_eq!(info["total"], it.subjects);
    }),
    ("get by sequence", CostFactor::Result, |it| {
        it.get(json!({"seq": it.version(101, 2)}), it.version(101, 2));
    }),
    ("get by time", CostFactor::Result, |it| {
        it.get(json!({"start_time": it.middle_time()}), it.version(0, 2));
    }),
    ("get last", CostFactor::Result, |it| {
        it.get(json!({"last_by_subj": "s.102.e"}), it.version(102, 3));
    }),
    ("get last, wildcard", CostFactor::Result, |it| {
        it.get(json!({"last_by_subj": "*.103.*"}), it.version(103, 3));
    }),
    ("get last, wide wildcard", CostFactor::Result, |it| {
        it.get(json!({"last_by_subj": "s.>"}), it.subjects * VERSIONS);
    }),
    ("get last, no such subject", CostFactor::Result, |it| {
        it.direct(json!({"last_by_subj": "s.none.*"}), &[]);
    }),
    ("get next", CostFactor::Result, |it| {
        it.get(json!({"next_by_subj": "s.104.e", "seq": it.version(105, 1)}), it.version(104, 2));
    }),
    ("get next, wide wildcard", CostFactor::Result, |it| {
        it.get(json!({"next_by_subj": "s.*.e", "seq": it.version(105, 1)}), it.version(105, 1));
    }),
    ("get next after a time", CostFactor::Result, |it| {
        let request = json!({"next_by_subj": "s.106.*", "start_time": it.middle_time()});
        it.get(request, it.version(106, 2));
    }),
    ("direct get of a key", CostFactor::Result, |it| {
        let reply = it.server.request("$JS.API.DIRECT.GET.S.s.107.e", "");
        assert_eq!(reply.field("Nats-Sequence"), it.version(107, 3).to_string());
    }),
    ("direct batch", CostFactor::Result, |it| {
        let first = it.version(108, 1);
        it.direct(json!({"seq": first, "batch": 3}), &[first, first + 1, first + 2]);
    }),
    ("direct batch of a subject", CostFactor::Result, |it| {
        let request = json!({"next_by_subj": "s.109.e", "seq": it.version(0, 1), "batch": 9});
        it.direct(request, &it.versions(109)[1..]);
    }),
    ("multi_last", CostFactor::Result, |it| {
        let expected = [it.version(110, 3), it.version(610, 3)];
        it.direct(json!({"multi_last": ["s.110.e", "s.610.*"]}), &expected);
    }),
    ("multi_last up to a sequence", CostFactor::Result, |it| {
        let request = json!({"multi_last": ["s.111.e", "s.611.*"], "up_to_seq": it.version(0, 2)});
        it.direct(request, &[it.version(111, 1), it.version(611, 1)]);
    }),
    ("multi_last up to a time", CostFactor::Result, |it| {
        let request = json!({"multi_last": ["s.112.e"], "up_to_time": it.middle_time()});
        it.direct(request, &[it.version(112, 1)]);
    }),
    ("multi_last, too many", CostFactor::Result, |it| {
        it.direct(json!({"multi_last": ["s.>"]}), &[])
    }),
    ("consumer: all", CostFactor::Result, |it| it.consume_first(json!({}), 1)),
    ("consumer: all of a key (history)", CostFactor::Result, |it| {
        it.consume(json!({"filter_subject": "s.113.e"}), &it.versions(113));
    }),
    ("consumer: all of a wildcard", CostFactor::Result, |it| {
        it.consume(json!({"filter_subject": "*.114.*"}), &it.versions(114));
    }),
    ("consumer: all of two filters", CostFactor::Result, |it| {
        let both = (0..VERSIONS).flat_map(|n| [it.version(115, n), it.version(615, n)]);
        let expected = Vec::from_iter(both);
        it.consume(json!({"filter_subjects": ["s.115.e", "s.615.*"]}), &expected);
    }),
    ("consumer: all of nothing", CostFactor::Result, |it| {
        it.consume(json!({"filter_subject": "s.none.>"}), &[]);
    }),
    ("consumer: all of a wide wildcard", CostFactor::Subjects, |it| {
        it.consume_first(json!({"filter_subject": "s.>"}), 1);
    }),
    ("consumer: new (watch of updates)", CostFactor::Result, |it| {
        it.consume(json!({"deliver_policy": "new", "filter_subject": "s.>"}), &[]);
    }),
    ("consumer: last", CostFactor::Result, |it| {
        it.consume(json!({"deliver_policy": "last"}), &[it.subjects * VERSIONS + 1]);
    }),
    ("consumer: last of a wildcard", CostFactor::Result, |it| {
        let config = json!({"deliver_policy": "last", "filter_subject": "s.116.*"});
        it.consume(config, &[it.version(116, 3)]);
    }),
    ("consumer: last of a wide wildcard", CostFactor::Subjects, |it| {
        let config = json!({"deliver_policy": "last", "filter_subject": "s.>"});
        it.consume(config, &[it.subjects * VERSIONS]);
    }),
    ("consumer: last per subject (watch)", CostFactor::Result, |it| {
        let config = json!({"deliver_policy": "last_per_subject", "filter_subject": "s.117.*"});
        it.consume(config, &[it.version(117, 3)]);
    }),
    ("consumer: last per subject (keys)", CostFactor::Subjects, |it| {
        let config = json!({
            "deliver_policy": "last_per_subject", "filter_subject": "s.>", "headers_only": true,
        });
        it.consume_first(config, it.version(0, 3));
    }),
    ("consumer: from a sequence", CostFactor::Result, |it| {
        let first = it.version(118, 2);
        it.consume_first(from_sequence(first, ""), first);
    }),
    ("consumer: a subject from a sequence", CostFactor::Result, |it| {
        it.consume(from_sequence(it.version(0, 2), "s.119.*"), &it.versions(119)[2..]);
    }),
    ("consumer: wide wildcard near the end", CostFactor::Result, |it| {
        let last = it.subjects * VERSIONS;
        it.consume(from_sequence(last - 1, "s.>"), &[last - 1, last]);
    }),
    // The pending count covers half of the stream, so the indexes of those blocks are read.
    ("consumer: wide wildcard from the middle", CostFactor::Messages, |it| {
        it.consume_first(from_sequence(it.version(0, 2), "s.>"), it.version(0, 2));
    }),
    ("consumer: from a time", CostFactor::Result, |it| {
        it.consume_first(from_time(it.middle_time(), ""), it.version(0, 2));
    }),
    ("consumer: a subject from a time", CostFactor::Result, |it| {
        it.consume(from_time(it.middle_time(), "s.120.e"), &it.versions(120)[2..]);
    }),
    ("consumer: info, update, reset, pause", CostFactor::Result, |it| {
        assert_eq!(it.create(json!({"filter_subject": "s.121.e"})), 4);
        assert_eq!(it.pull("c", 2), it.versions(121)[..2]);
        assert_eq!(it.server.consumer_info("S", "c")["num_pending"], 2);
        assert_eq!(it.create(json!({"filter_subject": "s.122.*"})), 3);
        let reset = it.server.api("CONSUMER.RESET.S.c", json!({"seq": it.version(0, 3)}));
        assert_eq!(reset["num_pending"], 1, "{reset}");
        let until = json!({"pause_until": "2100-01-01T00:00:00Z"});
        assert_eq!(it.server.api("CONSUMER.PAUSE.S.c", until)["paused"], true);
        assert_eq!(it.server.api("CONSUMER.LIST.S", "")["total"], 1);
        it.server.delete_consumer("S", "c");
    }),
    ("consumer: redelivery", CostFactor::Result, |it| {
        it.create(from_sequence(it.version(0, 1), "s.123.e"));
        let message = it.server.pull_one("S", "c");
        it.server.reply(&message, "-NAK");
        assert_eq!(it.pull("c", 1), [it.version(123, 1)]);
        it.server.delete_consumer("S", "c");
    }),
    ("mirror of a subject", CostFactor::Result, |it| {
        it.copy(json!({"mirror": {"name": "S", "filter_subject": "s.124.*"}}), 4);
    }),
    ("source from a sequence", CostFactor::Result, |it| {
        let first = it.subjects * VERSIONS;
        it.copy(json!({"sources": [{"name": "S", "opt_start_seq": first}]}), 2);
    }),
    ("source of a subject from a time", CostFactor::Result, |it| {
        let time = it.middle_time();
        let source = json!({"name": "S", "filter_subject": "s.125.e", "opt_start_time": time});
        it.copy(json!({"sources": [source]}), 2);
    }),
    ("snapshot", CostFactor::Bytes, |it| {
        let inbox = it.server.subscribe("backup");
        let started = it.server.api("STREAM.SNAPSHOT.S", json!({"deliver_subject": "backup"}));
        assert_eq!(started["state"]["messages"], it.subjects * VERSIONS + 1);
        loop {
            let chunk = it.server.next(inbox);
            if chunk.body.is_empty() {
                break;
            }
            // The last chunk is not acknowledged.
            if !chunk.reply.is_empty() {
                it.server.ack(&chunk);
            }
        }
    }),
];

fn from_sequence(first: u64, filter: &str) -> Value {
    json!({"deliver_policy": "by_start_sequence", "opt_start_seq": first, "filter_subject": filter})
}

fn from_time(time: String, filter: &str) -> Value {
    json!({"deliver_policy": "by_start_time", "opt_start_time": time, "filter_subject": filter})
}

/// Each operation has subjects of its own. The operations that remove the oldest messages run late.
const CHANGES: &[Operation] = &[
    ("publish with an id", CostFactor::Result, |it| it.publish("other.a", &[("Nats-Msg-Id", "1")])),
    ("put at the limit of a key", CostFactor::Result, |it| it.publish("s.130.e", &[])),
    ("put with the expected revision", CostFactor::Result, |it| {
        let revision = it.version(131, 3).to_string();
        it.publish("s.131.e", &[("Nats-Expected-Last-Subject-Sequence", &revision)]);
    }),
    ("put with the revision of a wildcard", CostFactor::Result, |it| {
        let revision = it.version(132, 3).to_string();
        let fields = [
            ("Nats-Expected-Last-Subject-Sequence", &revision[..]),
            ("Nats-Expected-Last-Subject-Sequence-Subject", "s.132.*"),
        ];
        it.publish("s.132.f", &fields);
    }),
    ("atomic batch", CostFactor::Result, |it| {
        let fields =
            [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "1")];
        it.publish("s.133.e", &fields);
    }),
    ("rollup (purge of a key)", CostFactor::Result, |it| {
        let before = it.state("messages");
        it.publish("s.134.e", &[("Nats-Rollup", "sub")]);
        assert_eq!(it.state("messages"), before - 3);
    }),
    ("rollup beside a wide consumer", CostFactor::Result, |it| {
        let last = it.state("last_seq");
        assert_eq!(it.create(from_sequence(last, "s.>")), 1);
        it.publish("s.135.e", &[("Nats-Rollup", "sub")]);
        assert_eq!(it.server.consumer_info("S", "c")["num_pending"], 2);
        it.server.delete_consumer("S", "c");
    }),
    ("delete a message", CostFactor::Result, |it| {
        it.server.delete_message("S", it.version(136, 3))
    }),
    ("get last after a delete", CostFactor::Result, |it| {
        it.get(json!({"last_by_subj": "s.136.e"}), it.version(136, 2));
    }),
    ("erase a message", CostFactor::Result, |it| {
        let request = json!({"seq": it.version(137, 2)});
        assert_eq!(it.server.api("STREAM.MSG.DELETE.S", request)["success"], true);
    }),
    ("stream info, deleted messages", CostFactor::Result, |it| {
        let info = it.server.api("STREAM.INFO.S", json!({"deleted_details": true}));
        let deleted = info["state"]["deleted"].as_array().expect("a list");
        assert!(deleted.contains(&it.version(137, 2).into()));
    }),
    ("purge a subject (object delete)", CostFactor::Result, |it| {
        it.purge(json!({"filter": "s.138.e"}), 4);
    }),
    ("purge a wildcard", CostFactor::Result, |it| it.purge(json!({"filter": "*.139.*"}), 4)),
    ("purge a subject, keep one", CostFactor::Result, |it| {
        it.purge(json!({"filter": "s.140.e", "keep": 1}), 3);
    }),
    ("purge a subject below a sequence", CostFactor::Result, |it| {
        it.purge(json!({"filter": "s.141.*", "seq": it.version(0, 2)}), 2);
    }),
    ("purge nothing", CostFactor::Result, |it| it.purge(json!({"filter": "s.none.>"}), 0)),
    ("purge a wide wildcard below a sequence", CostFactor::Subjects, |it| {
        it.purge(json!({"filter": "s.>", "seq": 11}), 10);
    }),
    ("update the description", CostFactor::Result, |it| {
        it.server.change("S", &json!({"description": "large"}));
    }),
    ("allow TTLs and schedules", CostFactor::Result, |it| {
        it.server.change("S", &json!({"allow_msg_ttl": true, "allow_msg_schedules": true}));
    }),
    ("a TTL ends", CostFactor::Result, |it| {
        let before = it.state("messages");
        it.publish("other.b", &[("Nats-TTL", "1s")]);
        it.server.seconds(2);
        assert_eq!(it.state("messages"), before);
    }),
    ("raise the limit per subject", CostFactor::Result, |it| {
        it.server.change("S", &json!({"max_msgs_per_subject": 5}));
    }),
    ("purge below a sequence", CostFactor::Result, |it| {
        assert!(it.server.purge("S", json!({"seq": 121})) > 100);
    }),
    ("purge, keep most", CostFactor::Result, |it| {
        let keep = it.state("messages") - 120;
        it.purge(json!({"keep": keep}), 120);
    }),
    ("lower max_msgs", CostFactor::Result, |it| {
        let max = it.state("messages") - 120;
        it.lower("max_msgs", max as i64, -1);
    }),
    ("lower max_bytes", CostFactor::Result, |it| {
        let max = it.state("bytes") - 40_000;
        it.lower("max_bytes", max as i64, -1);
    }),
    ("lower max_age", CostFactor::Result, |it| {
        let last_expired = it.state("first_seq") + 100;
        let age = it.server.now.wall.nanos() - it.time_of(last_expired).nanos();
        it.lower("max_age", age, 0);
    }),
    ("publish at max_msgs", CostFactor::Result, |it| {
        let held = it.state("messages");
        it.server.change("S", &json!({"max_msgs": held}));
        it.publish("other.c", &[]);
        assert_eq!(it.state("messages"), held);
        it.server.change("S", &json!({"max_msgs": -1}));
    }),
    ("restart", CostFactor::Messages, |it| it.restart(TestServer::restart)),
    ("restart after a crash", CostFactor::Messages, |it| {
        // The server does not sync its block summaries. Sync them here, because a real operating
        // system would have written them back by now.
        it.server.disk().sync_all();
        it.publish("other.d", &[]);
        it.restart(TestServer::crash);
    }),
    // The result is about half of the stream.
    ("lower the limit per subject", CostFactor::Messages, |it| {
        let before = it.state("messages");
        it.server.change("S", &json!({"max_msgs_per_subject": 2}));
        assert!(it.state("messages") < before - it.subjects / 2);
    }),
    ("purge all", CostFactor::Result, |it| assert!(it.server.purge("S", "") > it.subjects)),
];

/// These operations are separate because sources cannot be combined with schedules. The last
/// operations leave the stream unusable for others.
const SOURCES: &[Operation] = &[
    // The stream searches for earlier messages from the source.
    ("add a source", CostFactor::Messages, |it| {
        it.server.stream(json!({"name": "O"}));
        it.server.publish("O", "x");
        it.server.change("S", &json!({"sources": [{"name": "O"}]}));
        it.server.seconds(1);
        assert_eq!(it.state("messages"), it.subjects * VERSIONS + 2);
    }),
    ("add a source without messages", CostFactor::Messages, |it| {
        it.server.stream(json!({"name": "P"}));
        it.server.change("S", &json!({"sources": [{"name": "O"}, {"name": "P"}]}));
        it.server.seconds(1);
    }),
    ("restart with sources", CostFactor::Messages, |it| it.restart(TestServer::restart)),
    ("remove the sources", CostFactor::Result, |it| it.server.change("S", &json!({"sources": []}))),
    ("compress", CostFactor::Result, |it| it.server.change("S", &json!({"compression": "s2"}))),
    ("seal", CostFactor::Result, |it| it.server.change("S", &json!({"sealed": true}))),
    ("delete the stream", CostFactor::Result, |it| {
        assert_eq!(it.server.api("STREAM.DELETE.S", "")["success"], true);
    }),
];

const WORK_QUEUE: &[Operation] = &[
    ("take the jobs of a subject", CostFactor::Result, |it| {
        it.consume(json!({"filter_subject": "s.150.*"}), &it.versions(150));
        assert_eq!(it.state("messages"), it.subjects * VERSIONS - 3);
    }),
    ("take the first job", CostFactor::Result, |it| {
        it.consume_first(json!({}), 1);
        assert_eq!(it.state("first_seq"), 2);
    }),
    ("restart", CostFactor::Messages, |it| it.restart(TestServer::restart)),
];

/// The consumer `all` holds every message.
const INTEREST: &[Operation] = &[
    ("acknowledge the first messages", CostFactor::Result, |it| {
        assert_eq!(it.pull("all", 3), [1, 2, 3]);
        assert_eq!(it.state("first_seq"), 4);
    }),
    ("consume a subject", CostFactor::Result, |it| {
        assert_eq!(it.create(json!({"filter_subject": "s.160.*"})), 4);
        assert_eq!(it.pull("c", 2), it.versions(160)[..2]);
    }),
    // The stream checks each message after the consumer's floor, whatever its subject.
    ("delete a consumer", CostFactor::Messages, |it| it.server.delete_consumer("S", "c")),
    ("restart", CostFactor::Messages, |it| it.restart(TestServer::restart)),
    ("delete the last consumer", CostFactor::Result, |it| {
        it.server.delete_consumer("S", "all");
        assert_eq!(it.state("messages"), 0);
    }),
];

#[derive(Clone, Copy, Debug)]
struct Cost {
    bytes: u64,
    steps: u64,
}

fn check_costs(fields: &Value, consumers: &[Value], tables: &[&[Operation]]) {
    let mut streams = [SUBJECTS, 10 * SUBJECTS].map(|it| LargeStream::new(it, fields, consumers));
    let stored = streams[1].state("bytes");
    let mut failures = Vec::new();
    for (name, follows, operation) in tables.iter().copied().flatten() {
        let [small, large] = streams.each_mut().map(|stream| {
            let before = stream.server.disk().bytes_read();
            let (steps, ()) = work_counter::of(|| operation(stream));
            let bytes = stream.server.disk().bytes_read() - before;

            stream.server.seconds(31);
            assert_eq!(stream.memory.used_for(Purpose::ReadWindows), 0, "idle after {name}");
            Cost { bytes, steps }
        });
        let line = format!(
            "{name:42} bytes {:8} {:8}   steps {:8} {:8}   {follows:?}",
            small.bytes, large.bytes, small.steps, large.steps
        );
        println!("{line}");

        let reads_alike = large.bytes <= small.bytes + SLACK_BYTES;
        // Quadratic work would grow a hundredfold.
        let is_linear = large.steps <= 30 * small.steps + SLACK_STEPS;
        let holds = match follows {
            CostFactor::Result => reads_alike && large.steps <= small.steps + SLACK_STEPS,
            CostFactor::Subjects => reads_alike && is_linear,
            CostFactor::Messages => large.bytes <= stored / 8 && is_linear,
            CostFactor::Bytes => large.bytes <= stored + stored / 8 && is_linear,
        };
        if !holds {
            failures.push(line);
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "long"]
fn the_cost_of_reads_and_of_sourcing_depends_on_the_size_of_the_result() {
    check_costs(&json!({"allow_direct": true}), &[], &[READS, SOURCES]);
}

#[test]
#[ignore = "long"]
fn cost_of_changes_depends_on_the_amount_changed() {
    let bucket =
        json!({"max_msgs_per_subject": 4, "allow_rollup_hdrs": true, "allow_atomic": true});
    check_costs(&bucket, &[], &[CHANGES]);
}

/// Regression test: each purge made every consumer recount its messages.
#[test]
#[ignore = "long"]
fn cost_of_a_purge_with_a_lagging_consumer_depends_on_the_messages_removed() {
    fn purge(large: &mut LargeStream, request: Value, purged: u64, undelivered: u64) {
        let pending = |it: &mut LargeStream| {
            it.server.consumer_info("S", "c")["num_pending"].as_u64().expect("a number")
        };
        let before = pending(large);
        large.purge(request, purged);
        assert_eq!(before - pending(large), undelivered);
    }
    const PURGES: &[Operation] = &[
        ("create and pull", CostFactor::Messages, |it| {
            it.create(json!({"filter_subject": "s.*.e"}));
            assert_eq!(it.pull("c", 3), [1, 2, 3]);
        }),
        ("a subject", CostFactor::Result, |it| purge(it, json!({"filter": "s.138.e"}), 4, 4)),
        ("partly delivered", CostFactor::Result, |it| purge(it, json!({"filter": "s.1.*"}), 4, 3)),
        ("one", CostFactor::Result, |it| purge(it, json!({"filter": "s.139.*", "keep": 3}), 1, 1)),
        ("nothing", CostFactor::Result, |it| purge(it, json!({"filter": "s.none.e"}), 0, 0)),
        ("unrelated", CostFactor::Result, |it| purge(it, json!({"filter": "other.last"}), 1, 0)),
    ];
    check_costs(&json!({}), &[], &[PURGES]);
}

/// Regression test: the first rollup made the consumers recount. A count that already included the
/// second rollup was then reduced by that rollup's messages again.
#[test]
fn num_pending_is_exact_after_a_batch_with_two_rollups() {
    let mut server = TestServer::new();
    server.stream(
        json!({"name": "S", "subjects": ["s.>"], "allow_rollup_hdrs": true, "allow_atomic": true}),
    );
    server.publish("s.first", "x");
    server.store_directly("S", (0..2_800).map(|number| format!("s.{}", number / 400)));
    server.publish("s.last", "x");
    let names = Vec::from_iter((0..30).map(|number| format!("c{number}")));
    for name in &names {
        server.consumer(
            "S",
            json!({"durable_name": name, "ack_policy": "explicit", "filter_subject": "s.*"}),
        );
    }

    let (rollup, batch) = (("Nats-Rollup", "sub"), ("Nats-Batch-Id", "b"));
    server.request_with("s.first", &[rollup, batch, ("Nats-Batch-Sequence", "1")], "x");
    let commit = [rollup, batch, ("Nats-Batch-Sequence", "2"), ("Nats-Batch-Commit", "1")];
    server.publish_with("s.3", &commit, "x");
    for name in &names {
        assert_eq!(server.consumer_info("S", name)["num_pending"], 2_403, "{name}");
    }
}

/// Regression test: a rollup made the consumers recount. That count already reflected the later
/// removals of the batch, which were then subtracted again.
#[test]
fn num_pending_is_exact_after_every_short_batch_of_puts_and_rollups() {
    let mut server = TestServer::new();
    server.stream(json!({
        "name": "S", "subjects": ["s.*"], "allow_rollup_hdrs": true, "allow_atomic": true,
        "max_msgs_per_subject": 1
    }));
    let keys = ["s.a", "s.b", "s.c"];
    for subject in ["s.first"].iter().chain(&keys) {
        server.publish(subject, "x");
    }
    server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));

    for rollups in 0..1 << keys.len() {
        for (index, subject) in keys.iter().enumerate() {
            let member = (index + 1).to_string();
            let mut fields = vec![("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", &member)];
            fields.extend((rollups >> index & 1 == 1).then_some(("Nats-Rollup", "sub")));
            fields.extend((index + 1 == keys.len()).then_some(("Nats-Batch-Commit", "1")));
            server.request_with(subject, &fields, "x");
        }
        assert_eq!(server.consumer_info("S", "c")["num_pending"], 4, "{rollups:b}");
    }
}

#[test]
#[ignore = "long"]
fn cost_of_a_work_queue_depends_on_the_jobs_consumed() {
    check_costs(&json!({"retention": "workqueue"}), &[], &[WORK_QUEUE]);
}

#[test]
#[ignore = "long"]
fn cost_of_an_interest_stream_depends_on_the_messages_consumed() {
    let all = json!({"durable_name": "all", "ack_policy": "explicit"});
    check_costs(&json!({"retention": "interest"}), &[all], &[INTEREST]);
}
