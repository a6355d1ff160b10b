//! Producers and workers that remember what the cluster has confirmed to them.

use crate::shard::tests::operator::durable;
use crate::shard::tests::script::{SECOND, error_code, header, text};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Sends requests through each server in turn, and pairs each reply with the `T` of its request.
pub(super) struct Requests<T> {
    prefix: String,
    inbox: usize,
    sent: Vec<T>,
}

impl<T: Clone> Requests<T> {
    pub(super) fn new(cluster: &mut TestCluster, prefix: String) -> Requests<T> {
        Requests { inbox: cluster.subscribe(0, &format!("{prefix}.*")), prefix, sent: Vec::new() }
    }

    pub(super) fn send(
        &mut self,
        cluster: &mut TestCluster,
        context: T,
        subject: &str,
        lines: &str,
        body: &str,
    ) {
        let (number, prefix) = (self.sent.len(), &self.prefix);
        let server = number % cluster.servers();
        if cluster.runs(server) {
            cluster.publish(server, subject, &format!("{prefix}.{number}"), &header(lines), body);
        }
        self.sent.push(context);
    }

    pub(super) fn replies(&self, cluster: &mut TestCluster) -> Vec<(T, Incoming)> {
        let number = |to: &str| to[self.prefix.len() + 1..].parse::<usize>().expect("a number");
        let replies = cluster.take_routed(self.inbox).into_iter();
        replies.map(|(to, reply)| (self.sent[number(&to)].clone(), reply)).collect()
    }
}

/// Publishes payloads that are all different, on the subject that is the name of its stream.
pub(super) struct Producer {
    stream: &'static str,
    requests: Requests<String>,
    acknowledged: BTreeSet<String>,
}

impl Producer {
    /// Creates the stream.
    pub(super) fn new(
        cluster: &mut TestCluster,
        stream: &'static str,
        retention: &str,
        replicas: u64,
    ) -> Producer {
        cluster.add_stream(
            json!({ "name": stream, "retention": retention, "num_replicas": replicas }),
        );
        cluster.record(&format!("{stream}: {retention}, R{replicas}"));
        let requests = Requests::new(cluster, format!("producer.{stream}"));
        Producer { stream, requests, acknowledged: BTreeSet::new() }
    }

    /// Publishes without an id, so that no duplicate window hides a message that is copied twice.
    pub(super) fn publish(&mut self, cluster: &mut TestCluster) {
        let payload = format!("{}-{}", self.stream, self.requests.sent.len());
        self.requests.send(cluster, payload.clone(), self.stream, "", &payload);
    }

    pub(super) fn acknowledged(&mut self, cluster: &mut TestCluster) -> &BTreeSet<String> {
        for (payload, reply) in self.requests.replies(cluster) {
            if serde_json::from_slice(&reply.payload).is_ok_and(|ack: Value| ack["error"].is_null())
            {
                self.acknowledged.insert(payload);
            }
        }
        &self.acknowledged
    }

    /// Returns an error if an acknowledged message is not in `stored`. Panics if any message is
    /// stored twice.
    pub(super) fn check(
        &mut self,
        cluster: &mut TestCluster,
        stored: &BTreeMap<u64, String>,
    ) -> Result<(), String> {
        let mut payloads = BTreeSet::new();
        for payload in stored.values() {
            assert!(payloads.insert(payload.clone()), "{payload} is stored twice");
        }
        let missing: Vec<_> = self.acknowledged(cluster).difference(&payloads).collect();
        missing.first().map_or(Ok(()), |one| Err(format!("{} missing, as {one}", missing.len())))
    }
}

#[derive(Clone, Copy)]
enum WorkerRequest {
    Pull(Timestamp),
    Ack(u64),
}

/// Pulls and acknowledges. Panics if a message returns after its acknowledgement was confirmed.
pub(super) struct Worker {
    consumer: String,
    requests: Requests<WorkerRequest>,
    last_pull: Timestamp,
    delivered: BTreeMap<u64, String>,
    confirmed: BTreeMap<u64, Timestamp>,
}

impl Worker {
    /// Creates the consumer. With 0 `replicas`, the consumer has as many replicas as its stream.
    pub(super) fn new(
        cluster: &mut TestCluster,
        stream: &str,
        name: &str,
        replicas: u64,
    ) -> Worker {
        let config =
            json!({ "ack_policy": "explicit", "ack_wait": SECOND, "num_replicas": replicas });
        assert_eq!(error_code(&cluster.try_consumer(stream, durable(name, config))), 0);
        Worker {
            consumer: format!("{stream}.{name}"),
            requests: Requests::new(cluster, format!("worker.{stream}.{name}")),
            last_pull: cluster.now,
            delivered: BTreeMap::new(),
            confirmed: BTreeMap::new(),
        }
    }

    /// The payloads by sequence.
    pub(super) fn delivered(&self) -> &BTreeMap<u64, String> {
        &self.delivered
    }

    pub(super) fn act(&mut self, cluster: &mut TestCluster) {
        for (request, reply) in self.requests.replies(cluster) {
            match request {
                WorkerRequest::Ack(sequence) => {
                    self.confirmed.entry(sequence).or_insert(cluster.now);
                }
                WorkerRequest::Pull(_) if reply.reply.is_empty() => {}
                WorkerRequest::Pull(sent) => self.acknowledge(cluster, &reply, sent),
            }
        }
        if cluster.now.saturating_since(self.last_pull) >= Duration::from_millis(150) {
            self.last_pull = cluster.now;
            let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}", self.consumer);
            let (pull, body) =
                (WorkerRequest::Pull(cluster.now), r#"{"batch":50,"expires":200000000}"#);
            self.requests.send(cluster, pull, &subject, "", body);
        }
    }

    fn acknowledge(&mut self, cluster: &mut TestCluster, message: &Incoming, pulled: Timestamp) {
        let (reply, payload, name) = (text(&message.reply), text(&message.payload), &self.consumer);
        let sequence = reply.rsplit('.').nth(3).and_then(|n| n.parse().ok()).expect("a sequence");
        if let Some(at) = self.confirmed.get(&sequence) {
            assert!(*at >= pulled, "{name}: {sequence} returns, its ack was confirmed at {at}");
        }
        let before = self.delivered.entry(sequence).or_insert_with(|| payload.clone());
        assert_eq!(*before, payload, "{name}: {sequence} stands for two messages");
        self.requests.send(cluster, WorkerRequest::Ack(sequence), &reply, "", "+ACK");
    }
}

/// Returns an error while a stream has messages.
pub(super) fn check_empty(cluster: &mut TestCluster, stream: &str) -> Result<(), String> {
    let left = cluster.common_content(stream)?;
    if left.is_empty() { Ok(()) } else { Err(format!("{stream} keeps {:?}", left.keys())) }
}
