//! Helpers that the tests of replicated streams share. The stream is `S` with the subjects `s.>`,
//! and its consumer is `c`.

use super::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) const SECOND: i64 = 1_000_000_000;

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub(crate) fn error_code(response: &Value) -> u64 {
    response["error"]["err_code"].as_u64().unwrap_or(0)
}

/// A header block with these lines.
pub(crate) fn header(lines: &str) -> String {
    if lines.is_empty() { String::new() } else { format!("NATS/1.0\r\n{lines}\r\n\r\n") }
}

pub(crate) fn merged(mut usual: Value, changes: Value) -> Value {
    let changes = changes.as_object().cloned().unwrap_or_default();
    usual.as_object_mut().expect("an object").extend(changes);
    usual
}

impl TestCluster {
    /// Three servers with the stream, whose configuration has these further fields.
    pub(crate) fn with_stream(config: Value) -> TestCluster {
        let mut cluster = TestCluster::new(3);
        cluster.add_stream(config);
        cluster
    }

    pub(crate) fn add_stream(&mut self, config: Value) {
        let mut usual = json!({ "name": "S", "num_replicas": 3 });
        if config["name"].is_null() {
            usual["subjects"] = json!(["s.>"]);
        }
        let config = merged(usual, config);
        let name = config["name"].as_str().expect("a name");
        self.api(self.any(), &format!("STREAM.CREATE.{name}"), &config.to_string());
    }

    /// Creates or updates a consumer of the stream; by default the durable `c` with explicit
    /// acknowledgements.
    pub(crate) fn add_consumer(&mut self, config: Value) -> Value {
        let mut usual = json!({ "name": "c", "ack_policy": "explicit" });
        if config["name"].is_null() {
            usual["durable_name"] = json!("c");
        }
        let config = merged(usual, config);
        let subject = format!("CONSUMER.CREATE.S.{}", config["name"].as_str().expect("a name"));
        self.api(self.any(), &subject, &json!({ "stream_name": "S", "config": config }).to_string())
    }

    pub(crate) fn seconds(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    /// A server that clients can use.
    pub(crate) fn any(&self) -> usize {
        (0..self.servers()).find(|server| self.is_reachable(*server)).expect("a server")
    }

    fn leader_where(&mut self, leads: impl Fn(&TestCluster, usize) -> bool) -> usize {
        let find = |cluster: &TestCluster| {
            (0..cluster.servers()).find(|at| cluster.is_reachable(*at) && leads(cluster, *at))
        };
        self.wait_until("a leader", |cluster| find(cluster).is_some());
        find(self).expect("a leader")
    }

    /// Waits until a stream has a leader.
    pub(crate) fn leader_of(&mut self, stream: &str) -> usize {
        self.leader_where(|cluster, server| {
            let member = cluster.running(server);
            member
                .engine()
                .hosted("A", stream)
                .is_some_and(|id| member.engine().stream(id).is_some_and(|it| it.leads()))
        })
    }

    pub(crate) fn consumer_leader(&mut self) -> usize {
        self.leader_where(TestCluster::leads_consumer)
    }

    /// Makes the leader of a stream (`S`) or a consumer (`S.c`) step down.
    pub(crate) fn step_down(&mut self, name: &str) {
        let kind = if name.contains('.') { "CONSUMER" } else { "STREAM" };
        self.api(self.any(), &format!("{kind}.LEADER.STEPDOWN.{name}"), "");
        self.seconds(1);
    }

    /// Sends messages (subject, header lines, payload) at once. Returns the replies that arrive
    /// within a second.
    pub(crate) fn send_all(&mut self, messages: &[(&str, &str, &str)]) -> Vec<Value> {
        let (server, reply) = (self.any(), format!("reply.{}", self.now.nanos()));
        let inbox = self.subscribe(server, &reply);
        for (subject, lines, body) in messages {
            self.publish(server, subject, &reply, &header(lines), body);
        }
        self.seconds(1);
        let responses =
            self.take(inbox).into_iter().filter(|response| !response.payload.is_empty());
        responses.map(|response| serde_json::from_slice(&response.payload).expect("JSON")).collect()
    }

    /// Sends one message; returns its reply.
    pub(crate) fn send(&mut self, subject: &str, lines: &str, body: &str) -> Value {
        let response = self.send_all(&[(subject, lines, body)]).pop();
        response.unwrap_or_else(|| panic!("no answer on {subject}\n{}", self.log()))
    }

    /// Stores the numbers of a range as messages on `s.a`.
    pub(crate) fn fill(&mut self, numbers: std::ops::Range<usize>) {
        self.leader_of("S");
        let bodies: Vec<String> = numbers.map(|n| n.to_string()).collect();
        let messages: Vec<_> = bodies.iter().map(|body| ("s.a", "", body.as_str())).collect();
        let acks = self.send_all(&messages);
        assert_eq!(
            acks.iter().filter(|ack| error_code(ack) == 0).count(),
            bodies.len(),
            "{}",
            self.log()
        );
    }

    /// Sends a pull request to a consumer. Returns the subscription for the deliveries.
    pub(crate) fn pull(&mut self, consumer: &str, request: Value) -> usize {
        let (server, reply) = (self.servers() - 1, format!("pull.{}", self.now.nanos()));
        let server = if self.is_reachable(server) { server } else { self.any() };
        self.pull_at(server, consumer, &reply, request)
    }

    pub(crate) fn pull_at(
        &mut self,
        server: usize,
        consumer: &str,
        reply: &str,
        request: Value,
    ) -> usize {
        let inbox = self.subscribe(server, reply);
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{consumer}");
        self.publish(server, &subject, reply, "", &request.to_string());
        inbox
    }

    /// Up to `batch` messages that a consumer delivers within half a second.
    pub(crate) fn fetch(&mut self, consumer: &str, batch: usize) -> Vec<Incoming> {
        let inbox = self.pull(consumer, json!({ "batch": batch, "expires": SECOND / 2 }));
        self.run_for(Duration::from_millis(600));
        self.take(inbox).into_iter().filter(|message| !message.reply.is_empty()).collect()
    }

    /// Fetches messages, and acknowledges each until that is confirmed. Returns their payloads.
    pub(crate) fn consume(&mut self, consumer: &str, batch: usize) -> Vec<String> {
        let messages = self.fetch(consumer, batch);
        for message in &messages {
            self.ask(self.any(), &text(&message.reply), "+ACK").expect("a confirmation");
        }
        messages.iter().map(|message| text(&message.payload)).collect()
    }

    /// Waits until all replicas of a stream are equal; returns its payloads.
    pub(crate) fn content(&mut self, stream: &str) -> Vec<String> {
        self.seconds(1);
        for _ in 0..30 {
            if let Ok(content) = self.common_content(stream) {
                return content.into_values().collect();
            }
            self.seconds(1);
        }
        panic!("{:?}\n{}", self.common_content(stream), self.log());
    }

    /// Kills all servers, with or without a power loss, and starts them again.
    pub(crate) fn restart_all(&mut self, power: bool) {
        (0..self.servers()).for_each(|server| self.kill(server, power));
        (0..self.servers()).for_each(|server| self.start(server));
        self.seconds(12);
    }

    /// The bytes of the logs of all groups but the meta group on a server.
    pub(crate) fn log_bytes(&self, server: usize) -> u64 {
        use jetstream_disk::Disk;
        let (disk, groups) = (self.disk(server), std::path::Path::new("/js/$SYS/_js_"));
        let names = |dir: &std::path::Path| {
            disk.list(dir).unwrap_or_default().into_iter().map(|entry| entry.name)
        };
        let logs = names(groups)
            .filter(|name| name.contains("-R"))
            .map(|name| groups.join(name).join("msgs"));
        let blocks = logs.flat_map(|dir| {
            names(&dir).filter(|name| name.ends_with(".blk")).map(move |name| dir.join(name))
        });
        blocks.map(|block| disk.metadata(&block).map_or(0, |file| file.len)).sum()
    }
}

/// The numbers of a range as payloads.
pub(crate) fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}
