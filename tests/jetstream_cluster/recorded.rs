//! Every format that a release stores, and its backup repositories, compared with what that release
//! itself has read from them. `data/README.md` lists the archives, and `data/observe.py` makes the
//! same requests as this module.

use crate::upgrades::{data_file, start, unpack};
use flate2::read::GzDecoder;
use serde_json::{Value, json};
use std::fs::File;
use std::io::BufReader;
use std::process::Command;
use support::harness::{Client, Cluster, Layout, error_code, eventually};
use support::mqtt_wire::{Device, Hello, text};

/// The releases whose archives have the results of the release itself.
const RELEASES: [&str; 2] = ["0.4", "0.5"];
const NO_MESSAGE_FOUND: u64 = 10037;
const SYNC_INTERVAL: &str = "sync_interval: \"1h\"";
/// These describe the running server, and so change with each release.
const SERVER_METADATA: [&str; 2] = ["_nats.ver", "_nats.level"];
/// A server that cannot read one of these files names the file in a warning, and continues.
const OPTIONAL_FILES: [&str; 9] = [
    "lost.db",
    "kept.db",
    "reserved.db",
    "emptied.db",
    "refilling.db",
    "last-log",
    "epochs.db",
    "changes.",
    ".summary.fss",
];

#[test]
fn consumer_logs_and_summaries_of_each_release_are_read() {
    goes_on("files", 1, "");
}

#[test]
#[ignore = "long"]
fn encrypted_consumer_logs_and_summaries_of_each_release_are_read() {
    goes_on("files-encrypted", 1, "key: secret");
}

#[test]
#[ignore = "long"]
fn sequences_that_a_release_has_reserved_are_skipped_after_a_power_loss() {
    goes_on("interval", 1, SYNC_INTERVAL);
}

#[test]
#[ignore = "long"]
fn a_cluster_of_each_release_with_a_sync_interval_recovers_from_a_power_loss() {
    goes_on("interval-cluster", 3, SYNC_INTERVAL);
}

#[test]
#[ignore = "long"]
fn a_repair_that_a_release_has_begun_is_completed() {
    goes_on("lost", 3, "");
}

#[test]
#[ignore = "long"]
fn a_refill_that_a_release_has_begun_is_completed() {
    goes_on("refilling", 3, "");
}

#[test]
#[ignore = "long"]
fn a_scale_down_that_a_release_has_begun_is_completed() {
    goes_on("last-log", 3, "");
}

#[test]
#[ignore = "long"]
fn a_stream_that_a_release_has_started_empty_is_usable() {
    goes_on("emptied", 3, "");
}

#[test]
#[ignore = "long"]
fn mqtt_5_sessions_of_each_release_keep_their_packet_ids_and_their_shared_backlog() {
    archives("mqtt").for_each(|name| resume_sessions(&name));
}

fn resume_sessions(name: &str) {
    let expected = read_expected(name);
    let mut server = unpack(name, Layout::of(1));
    start(&mut server);
    expect_streams(&server, &expected["streams"]);

    let user_property = [vec![0x26], text("from"), text("shop")].concat();
    let mut holder = resume(&server, "holder");
    let held = [holder.message(), holder.message()];
    for (message, payload) in held.iter().zip(["held1", "held2"]) {
        assert_eq!(message.brief(), ("exact/1", payload, 2));
        assert_eq!(json!(message.id), expected["held"][payload]);
        assert_eq!(message.properties, user_property);
        holder.acknowledge(message);
    }

    // In version 0.4, this share has the same consumer as the parent level of `jobs/#`.
    let mut newcomer = crate::mqtt::connect(&server, 0, &Hello::clean("newcomer"));
    assert_eq!(newcomer.subscribe(&[("$share/workers/jobs", 1)]), [1]);
    newcomer.publish("jobs", 1, false, "same");
    assert_eq!(newcomer.receive().brief(), ("jobs", "same", 1));
    newcomer.leave();

    let mut worker = resume(&server, "worker2");
    let mut jobs = [(); 5].map(|()| worker.receive());
    jobs.sort_by(|a, b| a.payload.cmp(&b.payload));
    assert_eq!(jobs[4].brief(), ("jobs", "same", 1));
    let backlog = [("jobs/1", "job1"), ("jobs/1", "job2"), ("jobs/1", "job3"), ("jobs", "parent")];
    for (job, (topic, payload)) in jobs.iter().zip(backlog) {
        assert_eq!(job.brief(), (topic, payload, 1));
        assert_eq!(job.properties, user_property);
    }
    server.client(0).wait_for_messages("$MQTT_msgs", 0);
    worker.leave();

    let mut other_worker = resume(&server, "worker1");
    holder.publish("jobs/1", 1, false, "job4");
    assert_eq!(other_worker.receive().brief(), ("jobs/1", "job4", 1));
    holder.publish("jobs", 1, false, "job5");
    assert_eq!(other_worker.receive().brief(), ("jobs", "job5", 1));
    let mut newcomer = crate::mqtt::connect(&server, 0, &Hello::clean("newcomer"));
    assert_eq!(newcomer.subscribe(&[("$share/workers/jobs", 1)]), [1]);
    assert_eq!(newcomer.receive().brief(), ("jobs", "job5", 1));
    server.client(0).wait_for_messages("$MQTT_msgs", 0);
}

#[test]
fn every_point_of_a_repository_of_each_release_is_restored() {
    restore_every_point("backup-plain", &[]);
}

#[test]
#[ignore = "long"]
fn every_point_of_an_encrypted_repository_of_each_release_is_restored() {
    restore_every_point("backup-encrypted", &["--key-file", "backup.key"]);
}

#[test]
#[ignore = "long"]
fn every_point_that_a_release_has_saved_from_a_go_server_is_restored() {
    restore_every_point("backup-of-go", &[]);
}

/// Returns what the release has shown after it opened an archive.
pub fn read_expected(name: &str) -> Value {
    let file = File::open(data_file(&format!("{name}.json.gz"))).expect("the expected results");
    serde_json::from_reader(BufReader::new(GzDecoder::new(file))).expect("JSON")
}

/// Waits until the account has exactly these streams, with their messages and consumers.
#[track_caller]
pub fn expect_streams(cluster: &Cluster, expected: &Value) {
    let mut client = cluster.client(0);
    eventually("the recorded streams", || compare("", &observe(&mut client)?, expected));
}

/// Returns the name of an archive in each of [`RELEASES`].
pub fn archives(name: &str) -> impl Iterator<Item = String> {
    RELEASES.into_iter().map(move |release| format!("{release}/{name}"))
}

fn goes_on(name: &str, size: usize, jetstream: &str) {
    archives(name).for_each(|name| archive_goes_on(&name, size, jetstream));
}

fn archive_goes_on(name: &str, size: usize, jetstream: &str) {
    println!("{name}");
    let expected = read_expected(name);
    let mut cluster = unpack(name, Layout { jetstream: jetstream.to_owned(), ..Layout::of(size) });
    start(&mut cluster);
    expect_streams(&cluster, &expected["streams"]);

    // Only a leader's copy can be read, and the recording has damaged one copy of this stream.
    if expected["streams"]["EVENTS"]["config"]["num_replicas"] == 3 {
        for n in cluster.running() {
            cluster.make_leader("EVENTS", n);
            expect_streams(&cluster, &expected["streams"]);
        }
    }
    for line in cluster.running().into_iter().flat_map(|n| cluster.whole_log(n)) {
        assert!(!OPTIONAL_FILES.iter().any(|file| line.contains(file)), "{line}");
    }

    work(&mut cluster.client(0), &expected["work"]);
    expect_streams(&cluster, &expected["after_work"]);
    for n in cluster.running() {
        cluster.stop(n);
    }
    start(&mut cluster);
    expect_streams(&cluster, &expected["after_work"]);
}

fn restore_every_point(name: &str, key: &[&str]) {
    archives(name).for_each(|name| restore_points_of(&name, key));
}

fn restore_points_of(name: &str, key: &[&str]) {
    println!("{name}");
    let dir = tempfile::tempdir().expect("a directory");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(data_file(&format!("{name}.tar.gz"))).current_dir(dir.path());
    assert!(tar.status().expect("tar runs").success());
    let backup = |arguments: &[&str]| {
        let mut command = Command::new(support::binary());
        command.arg("backup").args(arguments).args(key);
        command.current_dir(dir.path()).env_clear().env("TMPDIR", dir.path());
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };

    let expected = read_expected(name);
    let points = expected["points"].as_array().expect("points");
    assert!(points.len() > 1);
    for (n, point) in points.iter().enumerate() {
        let (server, address) = start_empty();
        let time = point["time"].as_str().expect("a time");
        backup(&["restore", "--from", "repo", "--server", &address, "--at", time]);
        expect_streams(&server, &point["streams"]);
        work(&mut server.client(0), &point["work"]);
        expect_streams(&server, &point["after_work"]);

        // The repository takes a further point, and still has the recorded points.
        if n == 0 {
            backup(&["save", "--to", "repo", "--server", &address]);
            let (copy, address) = start_empty();
            backup(&["restore", "--from", "repo", "--server", &address]);
            expect_streams(&copy, &point["after_work"]);
        }
    }
}

/// Returns a single server without streams, and its address.
fn start_empty() -> (Cluster, String) {
    let mut server = Cluster::plan(Layout::of(1));
    server.nodes[0].is_clustered = false;
    server.nodes[0].program = None;
    server.start_all();
    let address = server.nodes[0].client_port.address.to_string();
    (server, address)
}

/// Resumes an MQTT 5 session that never expires.
fn resume(server: &Cluster, id: &str) -> Device {
    let device = Device::connect(&server[0], &Hello::v5(id, &[0x11, 0xff, 0xff, 0xff, 0xff]));
    assert!(device.present, "{id}");
    device
}

/// Publishes to each stream, and drains each consumer. The sequences, and the numbers of deliveries
/// of each message, must be those of the release.
fn work(client: &mut Client, expected: &Value) {
    for (stream, result) in expected.as_object().expect("streams") {
        let ack = client.ask(&format!("{stream}.new"), &[], b"new").json();
        assert_eq!(ack["seq"], result["sequence"], "{stream}: {ack}");

        for (consumer, deliveries) in result["deliveries"].as_object().expect("consumers") {
            let mut found: Vec<[u64; 2]> = Vec::new();
            for _ in deliveries.as_array().expect("deliveries") {
                let message = client.fetch(stream, consumer);
                client.ack(&message);
                let tokens: Vec<&str> = message.reply.rsplit('.').collect();
                found.push([3, 4].map(|n| tokens[n].parse::<u64>().expect("a number")));
            }
            found.sort_unstable();
            assert_eq!(&json!(found), deliveries, "{stream}.{consumer}");
        }
    }
}

/// Returns each stream of the account, with its configuration, state, messages and consumers.
fn observe(client: &mut Client) -> Result<Value, String> {
    let mut streams = json!({});
    for name in names(&call(client, "STREAM.NAMES", Value::Null)?["streams"]) {
        let info = call(client, &format!("STREAM.INFO.{name}"), json!({ "subjects_filter": ">" }))?;
        let mut stream = settings(&info);
        stream["state"] = info["state"].clone();
        stream["messages"] = Value::Array(messages(client, &name)?);
        stream["consumers"] = json!({});
        let listed = call(client, &format!("CONSUMER.NAMES.{name}"), Value::Null)?;
        for it in names(&listed["consumers"]) {
            stream["consumers"][it.as_str()] = consumer(client, &name, &it)?;
        }
        streams[name.as_str()] = stream;
    }
    Ok(streams)
}

fn messages(client: &mut Client, stream: &str) -> Result<Vec<Value>, String> {
    let mut found = Vec::new();
    let mut next: u64 = 1;
    loop {
        let body = json!({ "seq": next, "next_by_subj": ">" });
        let response = client.try_api(&format!("STREAM.MSG.GET.{stream}"), &body)?;
        if error_code(&response) == NO_MESSAGE_FOUND {
            return Ok(found);
        }
        next = response["message"]["seq"].as_u64().ok_or_else(|| response.to_string())? + 1;
        found.push(response["message"].clone());
    }
}

fn consumer(client: &mut Client, stream: &str, name: &str) -> Result<Value, String> {
    let info = call(client, &format!("CONSUMER.INFO.{stream}.{name}"), Value::Null)?;
    let mut consumer = settings(&info);
    for key in ["delivered", "ack_floor"] {
        consumer[key] = json!([info[key]["consumer_seq"], info[key]["stream_seq"]]);
    }
    for key in ["num_ack_pending", "num_redelivered", "num_pending", "num_held", "paused"] {
        consumer[key] = info[key].clone();
    }
    Ok(consumer)
}

fn settings(info: &Value) -> Value {
    let mut config = info["config"].clone();
    if let Some(metadata) = config.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|key, _| !SERVER_METADATA.contains(&key.as_str()));
    }
    json!({ "config": config, "created": info["created"] })
}

/// Makes one attempt of an API call that must succeed.
fn call(client: &mut Client, name: &str, body: Value) -> Result<Value, String> {
    let response = client.try_api(name, &body)?;
    if error_code(&response) == 0 { Ok(response) } else { Err(format!("{name}: {response}")) }
}

fn names(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the first difference, with its path. An expected `"*"` stands for a time that is
/// different in each run.
fn compare(path: &str, found: &Value, expected: &Value) -> Result<(), String> {
    match (found, expected) {
        (Value::Object(found_members), Value::Object(members)) => {
            for key in
                members.keys().chain(found_members.keys().filter(|it| !members.contains_key(*it)))
            {
                compare(&format!("{path}/{key}"), &found[key], &expected[key])?;
            }
            Ok(())
        }
        (Value::Array(found_items), Value::Array(items)) => {
            for n in 0..found_items.len().max(items.len()) {
                compare(&format!("{path}/{n}"), &found[n], &expected[n])?;
            }
            Ok(())
        }
        (Value::String(_), Value::String(any)) if any == "*" => Ok(()),
        _ if found == expected => Ok(()),
        _ => Err(format!("{path} is {found} instead of {expected}")),
    }
}
