//! Helpers that send an operator's requests to a simulated cluster. An *asset* is a stream (`S`) or
//! a consumer (`S.c`).

use super::script::{error_code, text};
use super::test_cluster::TestCluster;
use crate::meta::assignment::StreamAssignment;
use crate::meta::convergence::Asset;
use jetstream_api::message::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

/// Whether `value` has all fields of `expected`, at any depth. `null` stands for a missing field.
fn has(value: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => fields.iter().all(|(name, field)| has(&value[name], field)),
        _ => value == expected,
    }
}

/// Asserts that `value` has all fields of the JSON that follows, at any depth.
macro_rules! assert_has {
    ($value:expr, $($expected:tt)+) => {
        $crate::shard::tests::operator::assert_fields(&$value, &serde_json::json!($($expected)+))
    };
}
pub(crate) use assert_has;

#[track_caller]
pub(crate) fn assert_fields(value: &Value, expected: &Value) {
    assert!(has(value, expected), "expected {expected}\nin {value}");
}

/// Asserts that a response is an error with that code, whose description contains `part`.
#[track_caller]
pub(crate) fn assert_refused(response: &Value, code: u64, part: &str) {
    let description = response["error"]["description"].as_str().unwrap_or_default();
    assert!(error_code(response) == code && description.contains(part), "{response}");
}

/// The numbers of the servers in the `cluster` object of an info, sorted.
pub(crate) fn peers_in(info: &Value) -> Vec<usize> {
    let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
    let names = replicas.map(|replica| &replica["name"]).chain([&info["cluster"]["leader"]]);
    let mut peers: Vec<usize> = names.filter_map(number_of).collect();
    peers.sort_unstable();
    peers
}

fn number_of(name: &Value) -> Option<usize> {
    name.as_str()?.strip_prefix('s')?.parse().ok()
}

pub(crate) fn payloads(messages: &[Incoming]) -> Vec<String> {
    messages.iter().map(|message| text(&message.payload)).collect()
}

/// The value of a header; empty if it is missing.
pub(crate) fn header_of(message: &Incoming, name: &str) -> String {
    jetstream_api::headers::value(&message.header, name).map(text).unwrap_or_default()
}

/// The configuration of a durable consumer with these further fields.
pub(crate) fn durable(name: &str, mut config: Value) -> Value {
    (config["name"], config["durable_name"]) = (name.into(), name.into());
    config
}

/// The configuration of the ephemeral consumer `e`, which outlasts any test. It has one replica
/// under limits retention.
pub(crate) fn ephemeral() -> Value {
    json!({ "name": "e", "inactive_threshold": 3_600 * super::script::SECOND })
}

fn kind_of(asset: &str) -> &'static str {
    if asset.contains('.') { "CONSUMER" } else { "STREAM" }
}

fn body_of(request: &Value) -> String {
    if request.is_null() { String::new() } else { request.to_string() }
}

impl TestCluster {
    /// The response to a request to the API, which may be an error. `null` is an empty body.
    #[track_caller]
    pub(crate) fn call(&mut self, call: &str, request: Value) -> Value {
        let response = self.ask(self.any(), &format!("$JS.API.{call}"), &body_of(&request));
        response.unwrap_or_else(|| panic!("no response to {call}\n{}", self.log()))
    }

    /// The response to a request to the API that must succeed.
    #[track_caller]
    pub(crate) fn call_ok(&mut self, call: &str, request: Value) -> Value {
        let response = self.call(call, request);
        assert_eq!(error_code(&response), 0, "{call}: {response}\n{}", self.log());
        response
    }

    /// Sends requests at the same time through different servers; returns the error codes, sorted.
    pub(crate) fn call_at_once(&mut self, requests: &[(String, Value)]) -> Vec<u64> {
        let inbox = self.subscribe(0, "responses");
        self.transit().delay = Duration::from_millis(5);
        for (n, (call, request)) in requests.iter().enumerate() {
            let subject = format!("$JS.API.{call}");
            self.publish(n % self.servers(), &subject, "responses", "", &body_of(request));
        }
        self.seconds(2);
        self.transit().delay = Duration::ZERO;
        self.unsubscribe(inbox);
        let mut codes: Vec<u64> = self.take_json(inbox).iter().map(error_code).collect();
        codes.sort_unstable();
        codes
    }

    /// The response to a request of the system account.
    #[track_caller]
    pub(crate) fn call_as_system(&mut self, call: &str, request: Value) -> Value {
        let (server, subject) = (self.any(), format!("$JS.API.{call}"));
        let reply = format!("response.{}", self.now.nanos());
        let inbox = self.subscribe_as_system(server, &reply);
        self.publish_as_system(server, &subject, &reply, body_of(&request).as_bytes());
        for _ in 0..500 {
            self.run_for(Duration::from_millis(10));
            if let Some(response) = self.take_json(inbox).pop() {
                self.unsubscribe(inbox);
                return response;
            }
        }
        panic!("no response to {call}\n{}", self.log());
    }

    /// The JSON messages that came for a subscription.
    pub(crate) fn take_json(&mut self, client: usize) -> Vec<Value> {
        let parse = |message: &Incoming| serde_json::from_slice(&message.payload).expect("JSON");
        self.take(client).iter().map(parse).collect()
    }

    /// The response to a request to create a stream with exactly this configuration.
    #[track_caller]
    pub(crate) fn try_stream(&mut self, config: Value) -> Value {
        self.call(&format!("STREAM.CREATE.{}", config["name"].as_str().expect("a name")), config)
    }

    /// The response to a request to create a consumer with this configuration.
    #[track_caller]
    pub(crate) fn try_consumer(&mut self, stream: &str, config: Value) -> Value {
        let call = format!("CONSUMER.CREATE.{stream}.{}", config["name"].as_str().expect("a name"));
        self.call(&call, json!({ "stream_name": stream, "config": config }))
    }

    /// The assignment of a stream.
    pub(crate) fn assignment(&self, stream: &str) -> StreamAssignment {
        (*self.assignments().stream("A", stream).expect("an assignment").assignment).clone()
    }

    /// The response to an update that changes these fields of an asset's configuration.
    #[track_caller]
    pub(crate) fn try_update(&mut self, asset: &str, changes: Value) -> Value {
        let changed = |mut config: Value| {
            let fields = changes.as_object().expect("an object").clone();
            config.as_object_mut().expect("an object").extend(fields);
            config
        };
        let Some((stream, name)) = asset.split_once('.') else {
            let config = changed(json!(self.assignment(asset).stream.config));
            return self.call(&format!("STREAM.UPDATE.{asset}"), config);
        };
        let consumer = self.assignments().consumer("A", stream, name).expect("an assignment");
        self.try_consumer(stream, changed(json!(consumer.consumer.config)))
    }

    /// The response to an update of a stream or consumer that must succeed.
    #[track_caller]
    pub(crate) fn update(&mut self, asset: &str, changes: Value) -> Value {
        let response = self.try_update(asset, changes);
        assert_eq!(error_code(&response), 0, "{response}\n{}", self.log());
        response
    }

    /// The response to a request for the info of an asset.
    #[track_caller]
    pub(crate) fn info(&mut self, asset: &str) -> Value {
        self.call(&format!("{}.INFO.{asset}", kind_of(asset)), Value::Null)
    }

    /// The server that leads an asset.
    #[track_caller]
    pub(crate) fn leader(&mut self, asset: &str) -> usize {
        let info = self.info(asset);
        number_of(&info["cluster"]["leader"]).unwrap_or_else(|| panic!("no leader in {info}"))
    }

    /// Returns the server that has won the election of an asset's group, even if it is not serving
    /// yet.
    pub(crate) fn elected(&self, asset: &str) -> Option<usize> {
        let (stream, consumer) = asset
            .split_once('.')
            .map_or((asset, None), |(stream, name)| (stream, Some(name.into())));
        let asset = Asset { account: "A".into(), stream: stream.into(), consumer };
        (0..self.servers()).filter(|server| self.runs(*server)).find(|server| {
            let member = &self.shards(*server)[self.holder(*server, stream)];
            member.role.streams().is_some_and(|cluster| {
                let raft = cluster
                    .assets
                    .replicas()
                    .group_of(&asset, member.engine())
                    .and_then(|id| cluster.services.groups.raft(id));
                raft.is_some_and(|raft| raft.leader() == Some(cluster.services.facts.own))
            })
        })
    }

    /// A peer of an asset that does not lead it.
    pub(crate) fn follower(&mut self, asset: &str) -> usize {
        number_of(&self.info(asset)["cluster"]["replicas"][0]["name"]).expect("a follower")
    }

    /// Makes a server the leader of an asset.
    #[track_caller]
    pub(crate) fn make_leader(&mut self, asset: &str, server: usize) {
        if self.leader(asset) != server {
            let request = json!({ "placement": { "preferred": format!("s{server}") } });
            self.call_ok(&format!("{}.LEADER.STEPDOWN.{asset}", kind_of(asset)), request);
            self.run_for(Duration::from_millis(300));
        }
        assert_eq!(self.leader(asset), server, "{}", self.log());
    }

    /// Makes a server the meta leader.
    pub(crate) fn make_meta_leader(&mut self, server: usize) {
        if self.meta_leader() != Some(server) {
            let request = json!({ "placement": { "preferred": format!("s{server}") } });
            assert_has!(self.call_as_system("META.LEADER.STEPDOWN", request), { "success": true });
            self.wait_until("the meta leader", |cluster| cluster.meta_leader() == Some(server));
            self.run_for(Duration::from_millis(300));
        }
    }

    /// The running servers that have a replica of an asset.
    pub(crate) fn hosts(&self, asset: &str) -> Vec<usize> {
        let (stream, consumer) = asset.split_once('.').unwrap_or((asset, ""));
        let hosts = |server: &usize| {
            let member = self.running(*server);
            let stream = member.engine().hosted("A", stream);
            stream.is_some_and(|id| {
                consumer.is_empty() || member.engine().hosted_consumer(id, consumer).is_some()
            })
        };
        (0..self.servers()).filter(|server| self.runs(*server)).filter(hosts).collect()
    }

    /// Waits until an asset has a leader, no peer change in progress, and a current replica on
    /// every running peer and on no other server. Returns the asset's peers, sorted.
    #[track_caller]
    pub(crate) fn settled(&mut self, asset: &str) -> Vec<usize> {
        let (subject, mut info) = (format!("$JS.API.{}.INFO.{asset}", kind_of(asset)), Value::Null);
        for _ in 0..120 {
            self.run_for(Duration::from_millis(500));
            info = self.ask(self.any(), &subject, "").unwrap_or_default();
            let (cluster, peers) = (&info["cluster"], peers_in(&info));
            let is_current = |replica: &Value| {
                replica["current"] == true
                    || number_of(&replica["name"]).is_some_and(|n| !self.runs(n))
            };
            if cluster["leader"].is_string()
                && cluster["desired"].is_null()
                && cluster["replicas"].as_array().into_iter().flatten().all(is_current)
                && peers.iter().copied().filter(|peer| self.runs(*peer)).eq(self.hosts(asset))
            {
                return peers;
            }
        }
        panic!("{asset} on {:?} does not settle: {info}\n{}", self.hosts(asset), self.log());
    }

    /// Stops a server gracefully, and waits until the others have taken over and know that it is
    /// offline.
    pub(crate) fn take_down(&mut self, server: usize) {
        self.stop(server);
        self.seconds(8);
    }

    /// Asserts that a consumer has these fields in the `/jsz` of each of its servers.
    #[track_caller]
    pub(crate) fn assert_on_replicas(&mut self, consumer: &str, expected: Value) {
        self.seconds(1);
        let (stream, name) = consumer.split_once('.').expect("a consumer");
        let named = |list: &Value, name: &str| {
            list.as_array().into_iter().flatten().find(|found| found["name"] == name).cloned()
        };
        for server in self.settled(consumer) {
            let stream = named(&self.jsz(server)["stream_detail"], stream).expect("the stream");
            assert_fields(
                &named(&stream["consumer_detail"], name).expect("the consumer"),
                &expected,
            );
        }
    }

    /// The number of members of the meta group.
    pub(crate) fn meta_size(&self) -> u32 {
        let leader = self.meta_shard(self.meta_leader().expect("a meta leader"));
        leader.meta_report(self.true_now()).expect("a report").cluster_size
    }
}
