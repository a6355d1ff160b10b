//! MQTT sessions and retained messages in a cluster (spec 09 §19, §27).

use crate::harness::{Cluster, Layout, eventually};
use crate::mqtt_wire::{Device, Hello};
use serde_json::{Value, json};

fn start(size: usize, options: &str) -> Cluster {
    let extra = format!("mqtt {{ listen: \"127.0.0.1:-1\"\n {options} }}");
    Cluster::start_with(Layout { extra, ..Layout::of(size) })
}

/// Connects again while the server has no answer from JetStream.
fn connect(cluster: &Cluster, n: usize, hello: &Hello) -> Device {
    eventually("a session", || {
        let mut device = Device::open(&cluster[n]);
        device.send(hello.packet());
        let (_, body) = device.packet().ok_or("closed")?;
        device.present = body[0] == 1;
        if body[1] == 0 { Ok(device) } else { Err(format!("refused with {}", body[1])) }
    })
}

#[track_caller]
fn expect_retained(cluster: &Cluster, expected: &[(&str, &str)]) {
    for n in cluster.running() {
        let mut device = connect(cluster, n, &Hello::clean(&format!("reader{n}")));
        let retained = device.retained("state/#");
        let mut found: Vec<(&str, &str)> =
            retained.iter().map(|m| (m.brief().0, m.brief().1)).collect();
        found.sort_unstable();
        assert_eq!(found, expected, "on server {n}");
        device.leave();
    }
}

fn replicas_of_streams(cluster: &Cluster) -> Vec<Value> {
    let list = cluster.client(0).api_ok("STREAM.LIST", Value::Null);
    let streams = list["streams"].as_array().cloned().unwrap_or_default();
    streams.iter().map(|stream| stream["config"]["num_replicas"].clone()).collect()
}

#[test]
fn a_session_moves_between_servers_and_survives_the_loss_of_one() {
    let mut cluster = start(3, "");
    let mut device = connect(&cluster, 0, &Hello::new("device"));
    assert!(!device.present);
    assert_eq!(device.subscribe(&[("one/#", 1), ("two/#", 2)]), [1, 2]);
    assert_eq!(replicas_of_streams(&cluster), vec![json!(3); 5]);
    let mut publisher = connect(&cluster, 1, &Hello::clean("publisher"));
    for (topic, qos) in [("one/a", 1), ("two/a", 2)] {
        publisher.publish(topic, qos, false, "live");
        assert_eq!(device.receive().brief(), (topic, "live", qos));
    }
    device.leave();
    publisher.publish("one/b", 1, false, "kept");

    cluster.kill(0);
    let mut device = connect(&cluster, 2, &Hello::new("device"));
    assert!(device.present);
    // An acknowledgement that was under way at the kill may have been lost.
    let kept =
        std::iter::repeat_with(|| device.receive()).find(|message| message.brief().1 != "live");
    assert_eq!(kept.expect("a message").brief(), ("one/b", "kept", 1));
    device.leave();
    // SCENARIOS 16: new sessions need only a quorum.
    let mut other = connect(&cluster, 1, &Hello::new("other"));
    assert_eq!(other.subscribe(&[("three", 1)]), [1]);
    assert!(!connect(&cluster, 1, &Hello::clean("device")).present);
}

/// SCENARIOS 58.
#[test]
fn what_is_retained_is_the_same_on_every_server_and_after_restarts() {
    let mut cluster = start(3, "");
    let mut devices: Vec<Device> =
        (0..3).map(|n| connect(&cluster, n, &Hello::clean(&format!("d{n}")))).collect();
    devices[0].publish("state/a", 1, true, "old");
    devices[0].publish("state/b", 1, true, "cleared");
    devices[1].publish("state/a", 1, true, "new");
    expect_retained(&cluster, &[("state/a", "new"), ("state/b", "cleared")]);
    devices[2].publish("state/b", 1, true, "");
    expect_retained(&cluster, &[("state/a", "new")]);
    (0..3).for_each(|n| cluster.kill(n));
    cluster.start_all();
    cluster.stream_leader("$MQTT_rmsgs");
    expect_retained(&cluster, &[("state/a", "new")]);
}

/// SCENARIOS 59.
#[test]
fn of_two_clients_with_one_id_on_two_servers_the_newer_one_wins() {
    let cluster = start(3, "");
    let mut older = connect(&cluster, 0, &Hello::new("twin"));
    older.subscribe(&[("t", 1)]);
    let mut newer = connect(&cluster, 1, &Hello::new("twin"));
    assert!(newer.present);
    older.expect_end();
    connect(&cluster, 2, &Hello::clean("publisher")).publish("t", 1, false, "m");
    assert_eq!(newer.receive().brief(), ("t", "m", 1));
    let lines = cluster[0].log_lines();
    assert_eq!(lines.iter().filter(|line| line.contains("same client ID")).count(), 1);
}

#[test]
fn the_replicas_of_the_streams_follow_the_configuration() {
    let mut cluster = start(3, "stream_replicas: 5");
    let mut refused = Device::open(&cluster[0]);
    refused.send(Hello::clean("early").packet());
    cluster.wait_for_log(0, "no suitable peers for placement");
    cluster.layout.extra = cluster.layout.extra.replace("stream_replicas: 5", "stream_replicas: 1");
    cluster.reload(0);
    let mut device = connect(&cluster, 0, &Hello::new("device"));
    assert_eq!(device.subscribe(&[("t", 1)]), [1]);
    assert_eq!(replicas_of_streams(&cluster), vec![json!(1); 5]);
    connect(&cluster, 1, &Hello::clean("late")).publish("t", 1, false, "m");
    cluster.wait_for_log(1, "stream replicas mismatch: current is 1 but configuration is 5");
    assert_eq!(device.receive().brief(), ("t", "m", 1));
}
