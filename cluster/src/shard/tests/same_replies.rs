//! A single server and a cluster give the same replies to the same requests.

use super::script::error_code;
use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

/// The requests in the order in which they are sent, each as the expected error code, the subject
/// and the body. `!` before a subject requires an API level that no server has. `COPIES` is 1 or 3,
/// and `PAD` makes a body long.
const REQUESTS: &str = r#"
0 STREAM.CREATE.S {"name":"S","subjects":["s"],"num_replicas":COPIES}
0 STREAM.CREATE.D {"name":"D","deny_purge":true,"deny_delete":true,PAD"num_replicas":COPIES}
10056 STREAM.CREATE.T
10025 STREAM.CREATE.T {"name":1}
10025 STREAM.CREATE.T {"name":"T",PAD"unknown":1}
10056 STREAM.CREATE.T {"name":"U"}
10128 STREAM.CREATE.a/b {"name":"a/b"}
10058 STREAM.CREATE.S {"name":"S","subjects":["other"]}
10065 STREAM.CREATE.T {"name":"T","subjects":["s"]}
10185 !STREAM.CREATE.T nonsense
0 STREAM.UPDATE.S {"name":"S","subjects":["s","t"],"num_replicas":COPIES}
10025 STREAM.UPDATE.S {
10056 STREAM.UPDATE.S {"name":"T"}
10052 STREAM.UPDATE.S {"name":"T","max_age":1}
10059 STREAM.UPDATE.T {"name":"T"}
0 STREAM.INFO.S nonsense
10025 STREAM.INFO.S {"offset":"1"}
10059 STREAM.INFO.T
10185 !STREAM.INFO.S
0 STREAM.NAMES {"subject":"s"}
0 STREAM.LIST nonsense
10025 STREAM.NAMES {"offset":"1"}
10025 STREAM.LIST {"subject":1}
10185 !INFO
0 STREAM.PURGE.S
0 STREAM.PURGE.S nonsense
0 STREAM.PURGE.S {PAD"keep":1}
10003 STREAM.PURGE.S {"seq":1,"keep":1}
10025 STREAM.PURGE.S {"seq":-1}
10110 STREAM.PURGE.D
10059 STREAM.PURGE.T
10003 STREAM.MSG.GET.S { }
10003 STREAM.MSG.GET.S {"seq":1,"last_by_subj":"s"}
10025 STREAM.MSG.GET.S nonsense
10037 STREAM.MSG.GET.S {"seq":1}
10003 STREAM.MSG.DELETE.S
10003 STREAM.MSG.DELETE.S {}
10025 STREAM.MSG.DELETE.S []
10057 STREAM.MSG.DELETE.S {"seq":9}
10057 STREAM.MSG.DELETE.D {"seq":1}
10003 STREAM.SNAPSHOT.S {}
10015 STREAM.SNAPSHOT.S {"deliver_subject":"a..b"}
10015 STREAM.SNAPSHOT.S {"deliver_subject":"$JS.API.STREAM.DELETE.S"}
10025 STREAM.SNAPSHOT.S nonsense
10003 STREAM.RESTORE.T {}
10025 STREAM.RESTORE.T nonsense
10130 STREAM.RESTORE.S {"config":{"name":"S"}}
10052 STREAM.RESTORE.S {"config":{"max_age":-1}}
10185 !STREAM.RESTORE.R {"config":{"name":"R"}}
0 CONSUMER.CREATE.S.c {"stream_name":"S",PAD"config":{"durable_name":"c","ack_policy":"explicit"}}
10025 CONSUMER.CREATE.S.d nonsense
10056 CONSUMER.CREATE.S.d {"stream_name":"T","config":{}}
10059 CONSUMER.CREATE.T.d {"stream_name":"T","config":{}}
10017 CONSUMER.DURABLE.CREATE.S.d {"stream_name":"S","config":{"durable_name":"e"}}
10149 CONSUMER.CREATE.S.d {"stream_name":"S","action":"update","config":{}}
0 CONSUMER.INFO.S.c { }
10038 CONSUMER.INFO.S.c nonsense
10014 CONSUMER.INFO.S.d
0 CONSUMER.NAMES.S
10059 CONSUMER.NAMES.T
10025 CONSUMER.LIST.S {"offset":"1"}
0 CONSUMER.PAUSE.S.c nonsense
10025 !CONSUMER.PAUSE.S.c {"unknown":1}
10014 CONSUMER.PAUSE.S.d
10025 CONSUMER.REDELIVER.S.c {}
10025 CONSUMER.REDELIVER.S.c {"seqs":["1"]}
10014 CONSUMER.REDELIVER.S.d {"seqs":[1]}
10025 CONSUMER.UNPIN.S.c {}
10160 CONSUMER.UNPIN.S.c {"group":"g"}
10038 CONSUMER.DELETE.S.c nonsense
0 CONSUMER.DELETE.S.c { }
10014 CONSUMER.DELETE.S.c
0 STREAM.CREATE.L {"name":"L","num_replicas":COPIES}
0 CONSUMER.CREATE.L.w {"stream_name":"L","config":{"durable_name":"w","ack_policy":"explicit","metadata":{"dead_letter_subject":"dead.w"}}}
10069 STREAM.UPDATE.L {"name":"L","subjects":["dead.*"],"num_replicas":COPIES}
0 STREAM.UPDATE.L {"name":"L","subjects":["dead.other"],"num_replicas":COPIES}
0 STREAM.CREATE.M {"name":"M","storage":"memory","num_replicas":COPIES}
10043 STREAM.MSG.DELETE.M {"seq":9}
10038 STREAM.DELETE.S {"a":1}
0 STREAM.DELETE.S { }
10059 STREAM.DELETE.S
"#;

fn reply(server: &mut TestCluster, subject: &str, body: &str) -> Value {
    let (subject, header) = match subject.strip_prefix('!') {
        Some(subject) => (subject, "NATS/1.0\r\nNats-Required-Api-Level: 999\r\n\r\n"),
        None => (subject, ""),
    };
    let client = server.subscribe(0, "reply");
    let body =
        body.replace("COPIES", &server.servers().to_string()).replace("PAD", &" ".repeat(20_000));
    server.publish(0, &format!("$JS.API.{subject}"), "reply", header, &body);
    let reply = (0..500).find_map(|_| {
        server.run_for(Duration::from_millis(10));
        server.take(client).pop()
    });
    let mut reply = serde_json::from_slice(&reply.expect(subject).payload).expect("JSON");
    remove_times_and_peers(&mut reply);
    reply
}

fn remove_times_and_peers(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(remove_times_and_peers),
        Value::Object(fields) => {
            fields.retain(|name, _| {
                !["created", "ts", "cluster", "num_replicas"].contains(&name.as_str())
            });
            fields.values_mut().for_each(remove_times_and_peers);
        }
        _ => {}
    }
}

#[test]
#[ignore = "long"]
fn standalone_and_clustered_servers_reply_identically_to_valid_and_malformed_requests() {
    let mut servers = [TestCluster::standalone(), TestCluster::new(3)];
    let mut wrong = Vec::new();
    for line in REQUESTS.trim().lines() {
        let (code, request) = line.split_once(' ').expect("a code");
        let (subject, body) = request.split_once(' ').unwrap_or((request, ""));
        let [alone, clustered] = servers.each_mut().map(|server| reply(server, subject, body));
        if alone != clustered || error_code(&alone).to_string() != code {
            wrong.push(format!("{line}\n  {alone}\n  {clustered}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Regression test: a leader let a message replace a smaller message in a full stream, so the
/// stream grew past `max_bytes`.
#[test]
fn messages_that_arrive_together_get_ascending_timestamps() {
    for (replicas, storage) in [(1, "file"), (1, "memory"), (3, "file")] {
        let config = json!({ "num_replicas": replicas, "storage": storage });
        let mut cluster = TestCluster::with_stream(config);
        assert_eq!(cluster.send_all(&[("s.a", "", "same"); 5]).len(), 5);
        let times = [1, 2, 3, 4, 5].map(|seq| {
            let found = cluster.call("STREAM.MSG.GET.S", json!({ "seq": seq }));
            let time = found["message"]["time"].as_str().expect("a time");
            jetstream_util::time::DateTime::parse(time).expect("RFC 3339").to_timestamp()
        });
        assert!(times.is_sorted_by(|a, b| a < b), "{replicas} {storage}: {times:?}");
    }
}

#[test]
#[ignore = "long"]
fn standalone_and_clustered_servers_accept_the_same_puts_to_a_bucket_at_max_bytes() {
    let puts: Vec<_> =
        (0..60).map(|n| (format!("s.{}", n % 5), "x".repeat(n * 37 % 200))).collect();
    let puts: Vec<_> = puts.iter().map(|(key, value)| (key.as_str(), "", value.as_str())).collect();
    for (storage, history) in [("file", 1), ("file", 2), ("memory", 1), ("memory", 2)] {
        let [alone, clustered] =
            [TestCluster::standalone(), TestCluster::new(3)].map(|mut server| {
                let replicas = server.servers();
                server.add_stream(json!({
                    "storage": storage, "num_replicas": replicas, "discard": "new",
                    "max_bytes": 600 * history, "max_msgs_per_subject": history,
                }));
                let codes: Vec<u64> = server.send_all(&puts).iter().map(error_code).collect();
                (codes, server.api(0, "STREAM.INFO.S", "")["state"]["bytes"].clone())
            });
        assert!(alone.0.contains(&10077), "{storage} {history}");
        assert_eq!(alone, clustered, "{storage} {history}");
    }
}
