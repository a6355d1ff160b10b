//! Starting on the store directories of earlier releases. `data/README.md` says what is in them.

use crate::mqtt::connect;
use crate::recorded::{archives, expect_streams, read_expected};
use data_encoding::BASE64;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use support::harness::{Client, Cluster, Layout, error_code, eventually};
use support::mqtt_wire::Hello;

/// Where version 0.1 keeps its journal.
const OLD_JOURNAL: &str = "jetstream/.journal";
const NO_MESSAGE_FOUND: u64 = 10037;

#[test]
#[ignore = "long"]
fn a_store_closed_by_version_0_1_is_usable() {
    goes_on(unpack("0.1/stopped", Layout::of(1)));
}

#[test]
#[ignore = "long"]
fn a_version_0_1_store_recovers_from_a_power_loss_using_its_journal() {
    goes_on(unpack("0.1/power-loss", Layout::of(1)));
}

/// The control for the test above: only the journal has the last writes.
#[test]
fn the_power_loss_fixture_loses_messages_if_its_journal_is_removed() {
    let mut cluster = unpack("0.1/power-loss", Layout::of(1));
    std::fs::remove_dir_all(cluster.nodes[0].store.path().join(OLD_JOURNAL)).expect("a journal");
    start(&mut cluster);
    expect_messages(&mut cluster.client(0), "LOG", "2:l2 4:l4 7:l7");
}

#[test]
#[ignore = "long"]
fn an_encrypted_store_of_version_0_1_recovers_after_a_power_loss() {
    let layout = Layout { jetstream: "key: secret".to_owned(), ..Layout::of(1) };
    goes_on(unpack("0.1/encrypted", layout));
}

#[test]
#[ignore = "long"]
fn a_killed_cluster_of_version_0_1_recovers() {
    goes_on(unpack("0.1/cluster", Layout::of(3)));
}

#[test]
#[ignore = "long"]
fn a_store_closed_by_version_0_2_is_usable() {
    goes_on(unpack("0.2/stopped", Layout::of(1)));
}

#[test]
#[ignore = "long"]
fn a_version_0_2_store_recovers_from_a_power_loss_using_its_journal() {
    goes_on(unpack("0.2/power-loss", Layout::of(1)));
}

#[test]
#[ignore = "long"]
fn an_encrypted_store_of_version_0_2_recovers_after_a_power_loss() {
    let layout = Layout { jetstream: "key: secret".to_owned(), ..Layout::of(1) };
    goes_on(unpack("0.2/encrypted", layout));
}

#[test]
#[ignore = "long"]
fn a_killed_cluster_of_version_0_2_recovers() {
    goes_on(unpack("0.2/cluster", Layout::of(3)));
}

#[test]
fn a_store_closed_by_version_0_3_is_usable() {
    goes_on(unpack("0.3/stopped", Layout::of(1)));
}

#[test]
#[ignore = "long"]
fn a_version_0_3_store_recovers_from_a_power_loss_using_its_journal() {
    goes_on(unpack("0.3/power-loss", Layout::of(1)));
}

#[test]
#[ignore = "long"]
fn an_encrypted_store_of_version_0_3_recovers_after_a_power_loss() {
    let layout = Layout { jetstream: "key: secret".to_owned(), ..Layout::of(1) };
    goes_on(unpack("0.3/encrypted", layout));
}

#[test]
#[ignore = "long"]
fn a_killed_cluster_of_version_0_3_recovers() {
    goes_on(unpack("0.3/cluster", Layout::of(3)));
}

#[test]
fn a_store_closed_by_a_later_release_is_usable() {
    is_unchanged_and_goes_on("stopped", 1, "");
}

#[test]
#[ignore = "long"]
fn a_later_releases_store_recovers_from_a_power_loss_using_its_journal() {
    is_unchanged_and_goes_on("power-loss", 1, "");
}

#[test]
#[ignore = "long"]
fn an_encrypted_store_of_a_later_release_recovers_after_a_power_loss() {
    is_unchanged_and_goes_on("encrypted", 1, "key: secret");
}

#[test]
#[ignore = "long"]
fn a_killed_cluster_of_a_later_release_recovers() {
    is_unchanged_and_goes_on("cluster", 3, "");
}

pub fn data_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/jetstream_cluster/data").join(name)
}

/// Returns servers that have the directories of an archive, and do not run yet.
pub fn unpack(name: &str, layout: Layout) -> Cluster {
    let extra = "mqtt { listen: \"127.0.0.1:-1\" }".to_owned();
    let mut cluster = Cluster::plan(Layout { extra, ..layout });
    let is_clustered = cluster.nodes.len() > 1;
    for node in &mut cluster.nodes {
        node.is_clustered = is_clustered;
        node.program = None;
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(data_file(&format!("{name}.tar.gz")));
        tar.arg("--strip-components=1").arg(&node.name).current_dir(node.store.path());
        assert!(tar.status().expect("tar runs").success());
    }
    cluster
}

pub fn start(cluster: &mut Cluster) {
    cluster.start_all();
    for n in cluster.running() {
        cluster.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
    }
}

/// Like [`goes_on`], for the archives with the results of their releases.
fn is_unchanged_and_goes_on(name: &str, size: usize, jetstream: &str) {
    for name in archives(name) {
        println!("{name}");
        let layout = Layout { jetstream: jetstream.to_owned(), ..Layout::of(size) };
        let mut cluster = unpack(&name, layout);
        start(&mut cluster);
        expect_streams(&cluster, &read_expected(&name)["streams"]);
        goes_on(cluster);
    }
}

fn goes_on(mut cluster: Cluster) {
    start(&mut cluster);
    assert!(cluster.nodes.iter().all(|node| !node.store.path().join(OLD_JOURNAL).exists()));
    expect_recorded_state(&mut cluster.client(0));
    resume_session(&cluster, "queued");
    let mut publisher = connect(&cluster, 0, &Hello::clean("publisher"));
    publisher.publish("alerts/1", 1, false, "new");
    publisher.leave();
    work(&mut cluster.client(0));
    expect_state_after_work(&cluster);

    for n in cluster.running() {
        cluster.kill(n);
    }
    start(&mut cluster);
    expect_state_after_work(&cluster);
    resume_session(&cluster, "new");
    let mut client = cluster.client(0);
    assert_eq!(client.publish("jobs", "j8"), 8);
    finish(&mut client, "JOBS", "worker", "j7");
    finish(&mut client, "JOBS", "worker", "j8");
}

fn expect_recorded_state(client: &mut Client) {
    expect_messages(client, "LOG", "2:l2 4:l4 7:l7 8:l8");
    expect_messages(client, "KV_B", "2:a2 3:b1 5: 6: 7:a3");
    expect_messages(client, "JOBS", "2:j2 4:j4 6:j6");
    expect_messages(client, "DEAD", "1:j3");
    expect_messages(client, "NEWS", "2:n2 3:n3");
    expect_messages(client, "ORDERS", "1:a1 2:a2 3:b1");
    expect_messages(client, "MIRROR", "1:a1 2:a2 3:b1");
    expect_messages(client, "SOURCE", "1:a1 2:a2");
    let marker = client.ask("$JS.API.DIRECT.GET.KV_B.$KV.B.b", &[], b"");
    assert_eq!(marker.value("KV-Operation"), "DEL");

    expect_position(client, "JOBS.worker", [1, 5, 2, 1]);
    expect_position(client, "NEWS.fast", [2, 2, 0, 1]);
    expect_position(client, "NEWS.slow", [1, 1, 0, 2]);
    expect_position(client, "ORDERS.keyed", [0, 3, 1, 1]);
    client.wait_for("CONSUMER.INFO.JOBS.worker", json!({ "num_redelivered": 1 }));
    client.wait_for("CONSUMER.INFO.ORDERS.keyed", json!({ "num_held": 1 }));
}

fn work(client: &mut Client) {
    for sequence in 9..=11 {
        assert_eq!(client.publish("log.kept", &format!("l{sequence}")), sequence);
    }
    assert_eq!(client.publish("$KV.B.a", "a4"), 8);
    assert_eq!(client.publish("news", "n4"), 4);
    assert_eq!(client.publish("orders.a", "a3"), 4);

    // The ack wait of the pending jobs is long over. They may come before or after the new one.
    let mut jobs = [(); 3].map(|()| client.fetch("JOBS", "worker"));
    jobs.sort_by(|a, b| a.payload.cmp(&b.payload));
    for (job, (payload, deliveries)) in jobs.iter().zip([("j2", "3"), ("j4", "2"), ("j6", "1")]) {
        assert_eq!(job.text(), payload);
        assert_eq!(job.reply.rsplit('.').nth(4), Some(deliveries), "{}", job.reply);
    }
    client.ack(&jobs[0]);
    client.ask(&jobs[1].reply, &[], b"+TERM");
    client.ack(&jobs[2]);
    assert_eq!(client.publish("jobs", "j7"), 7);

    finish(client, "NEWS", "slow", "n2");
    finish(client, "NEWS", "fast", "n3");
    for order in ["a1", "a2", "a3"] {
        finish(client, "ORDERS", "keyed", order);
    }
}

fn expect_state_after_work(cluster: &Cluster) {
    let client = &mut cluster.client(0);
    for (stream, messages) in [
        ("LOG", "4:l4 7:l7 8:l8 9:l9 10:l10 11:l11"),
        ("KV_B", "3:b1 5: 6: 7:a3 8:a4"),
        ("JOBS", "7:j7"),
        ("DEAD", "1:j3 2:j4"),
        ("NEWS", "3:n3 4:n4"),
        ("ORDERS", "1:a1 2:a2 3:b1 4:a3"),
        ("MIRROR", "1:a1 2:a2 3:b1 4:a3"),
        ("SOURCE", "1:a1 2:a2 3:a3"),
    ] {
        expect_messages(client, stream, messages);
        expect_on_each_server(cluster, stream, messages.split(' ').count());
    }

    expect_position(client, "JOBS.worker", [6, 6, 0, 1]);
    expect_position(client, "NEWS.fast", [3, 3, 0, 1]);
    expect_position(client, "NEWS.slow", [2, 2, 0, 2]);
    expect_position(client, "ORDERS.keyed", [4, 4, 0, 0]);
}

/// The recorded MQTT session gets the message that waits for it, and a new one the retained message.
fn resume_session(cluster: &Cluster, waiting: &str) {
    let mut device = connect(cluster, 0, &Hello::new("device"));
    assert!(device.present);
    assert_eq!(device.receive().brief(), ("alerts/1", waiting, 1));
    cluster.client(0).wait_for_messages("$MQTT_msgs", 0);
    device.leave();

    let mut reader = connect(cluster, 0, &Hello::clean("reader"));
    reader.subscribe(&[("state/#", 0)]);
    assert_eq!(reader.receive().brief(), ("state/1", "retained", 0));
    reader.leave();
}

/// Acknowledges the next message of a consumer, which must have that payload.
#[track_caller]
fn finish(client: &mut Client, stream: &str, consumer: &str, payload: &str) {
    let message = client.fetch(stream, consumer);
    assert_eq!(message.text(), payload);
    client.ack(&message);
}

/// Waits until a stream has exactly these messages, each written as `sequence:payload`.
#[track_caller]
fn expect_messages(client: &mut Client, stream: &str, expected: &str) {
    eventually(&format!("{expected} in {stream}"), || {
        let mut found: Vec<String> = Vec::new();
        let mut next: u64 = 1;
        loop {
            let body = json!({ "seq": next, "next_by_subj": ">" });
            let response = client.try_api(&format!("STREAM.MSG.GET.{stream}"), &body)?;
            if error_code(&response) == NO_MESSAGE_FOUND {
                let found = found.join(" ");
                return if found == expected { Ok(()) } else { Err(found) };
            }
            let message = &response["message"];
            let sequence = message["seq"].as_u64().ok_or_else(|| response.to_string())?;
            let data = message["data"].as_str().unwrap_or_default();
            let payload = BASE64.decode(data.as_bytes()).expect("base64");
            found.push(format!("{sequence}:{}", String::from_utf8_lossy(&payload)));
            next = sequence + 1;
        }
    });
}

/// Waits until every server's own copy of a stream has that many messages.
#[track_caller]
fn expect_on_each_server(cluster: &Cluster, stream: &str, count: usize) {
    let is_complete = |it: &Value| it["name"] == stream && it["state"]["messages"] == count;
    for n in cluster.running() {
        eventually(&format!("{count} messages of {stream} on server {n}"), || {
            let jsz = cluster[n].monitor("/jsz?acc=A&streams=1");
            let streams = jsz["account_details"][0]["stream_detail"].as_array();
            let is_found = streams.into_iter().flatten().any(is_complete);
            if is_found { Ok(()) } else { Err(jsz.to_string()) }
        });
    }
}

#[track_caller]
fn expect_position(
    client: &mut Client,
    consumer: &str,
    [ack_floor, delivered, ack_pending, pending]: [u64; 4],
) {
    let expected = json!({
        "ack_floor": { "stream_seq": ack_floor },
        "delivered": { "stream_seq": delivered },
        "num_ack_pending": ack_pending,
        "num_pending": pending,
    });
    client.wait_for(&format!("CONSUMER.INFO.{consumer}"), expected);
}
