//! Dead letters and rate limits of streams that are on other servers (docs/extensions.md).

use serde_json::json;
use support::harness::{Cluster, eventually};

#[test]
fn dead_letters_and_stream_rate_limits_work_across_servers() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({"name": "S", "metadata": {"rate_limit_bytes": "1000"}}));
    let metadata = json!({"dead_letter_subject": "DEAD"});
    client.create_consumer(
        "S",
        json!({"durable_name": "c", "ack_policy": "explicit", "metadata": metadata}),
    );
    let host = cluster.stream_leader("S");
    client.create_stream(json!({"name": "DEAD", "num_replicas": 3}));
    eventually("another server leads the dead-letter stream", || {
        if cluster.stream_leader("DEAD") == host {
            client.api("STREAM.LEADER.STEPDOWN.DEAD", json!(null));
        }
        (cluster.stream_leader("DEAD") != host).then_some(()).ok_or_else(|| "the same".to_owned())
    });

    let other = cluster.other_than(&[host]);
    let mut client = cluster.client(other);
    eventually("a server without the stream delays its publisher", || {
        client.publish("S", &"x".repeat(1100));
        let varz = cluster[other].monitor("/varz");
        varz["rate_limits"]["delays"].as_u64().ok_or_else(|| "no delay".to_owned())
    });

    let message = client.fetch("S", "c");
    assert_eq!(client.request(&message.reply, "+TERM").status(), None);
    assert_eq!(client.api_ok("STREAM.INFO.DEAD", json!(null))["state"]["messages"], 1);
}
