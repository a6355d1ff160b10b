//! What `/jsz`, `/raftz`, `/varz`, `STATSZ` and the metrics show of a cluster.

use crate::health::wait_until_healthy;
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Cluster, eventually};

/// A cluster with the stream `S` and its consumer `c` on all three servers. Of 10 messages, 4 were
/// delivered and the first 2 acknowledged.
fn busy_cluster() -> Cluster {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    client.create_consumer(
        "S",
        json!({ "durable_name": "c", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64 }),
    );
    for _ in 0..10 {
        client.publish("s", "x");
    }
    for n in 0..4 {
        let message = client.fetch("S", "c");
        if n < 2 {
            client.ack(&message);
        }
    }
    (0..3).for_each(|n| wait_until_healthy(&cluster, n));
    cluster
}

/// Waits until `is` accepts a server's document, and returns the document.
#[track_caller]
fn document(cluster: &Cluster, n: usize, path: &str, is: impl Fn(&Value) -> bool) -> Value {
    eventually(path, || {
        let found = cluster[n].monitor(path);
        if is(&found) { Ok(found) } else { Err(format!("S{n}: {found}")) }
    })
}

fn subject(cluster: &Cluster, n: usize, service: &str) -> String {
    let varz = cluster[n].monitor("/varz");
    format!("$SYS.REQ.SERVER.{}.{service}", varz["server_id"].as_str().expect("an id"))
}

fn ask(system: &mut Client, subject: &str, options: &Value) -> Value {
    system.request(subject, &options.to_string()).json()
}

fn names(replicas: &Value) -> Vec<&str> {
    replicas
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|replica| replica["name"].as_str())
        .collect()
}

fn others(n: usize) -> Vec<String> {
    (0..3).filter(|other| *other != n).map(|other| format!("S{other}")).collect()
}

#[test]
#[ignore = "long"]
fn every_server_shows_the_meta_group() {
    let cluster = busy_cluster();
    let leader = cluster.meta_leader();
    let leader_name = format!("S{leader}");
    let leader_id = cluster[leader].monitor("/raftz")["SYS"]["_meta_"]["id"].clone();
    let mut system = cluster.system(0);
    for n in 0..3 {
        let jsz =
            document(&cluster, n, "/jsz", |jsz| jsz["ha_assets"] == 3 && jsz["messages"] == 10);
        let varz =
            document(&cluster, n, "/varz", |varz| varz["jetstream"]["stats"]["ha_assets"] == 3);
        // A server counts its own replica, and the account all three.
        assert_eq!(varz["jetstream"]["stats"]["storage"], jsz["bytes"]);
        let total = 3 * jsz["bytes"].as_u64().expect("bytes");
        cluster.client(n).api_until("INFO", |info| info["storage"] == total);
        document(&cluster, n, "/jsz?acc=A", |jsz| jsz["account_details"][0]["storage"] == total);
        let statsz = ask(&mut system, &subject(&cluster, n, "STATSZ"), &json!({}));
        let statsz = &statsz["statsz"]["jetstream"]["meta"];
        for meta in [&jsz["meta_cluster"], &varz["jetstream"]["meta"], statsz] {
            assert_eq!(
                (&meta["leader"], &meta["peer"]),
                (&json!(leader_name), &leader_id),
                "{meta}"
            );
            let figures =
                ["cluster_size", "quorum_needed", "pending", "rescue"].map(|key| &meta[key]);
            assert_eq!(json!(figures), json!([3, 2, 0, null]), "{meta}");
            assert!(
                meta["snapshot"]["pending_entries"].is_u64()
                    && meta["snapshot"]["pending_size"].is_u64()
            );
        }
        for meta in [&jsz["meta_cluster"], &varz["jetstream"]["meta"]] {
            assert_eq!(meta["name"], "C0");
            assert_eq!(names(&meta["replicas"]), others(n));
            assert!(meta["replicas"][0]["peer"].is_string(), "{meta}");
        }
        let expected = if n == leader { ("C0", 2) } else { ("_meta_", 0) };
        assert_eq!(
            (statsz["name"].as_str().expect("a name"), names(&statsz["replicas"]).len()),
            expected
        );
        let text = cluster[n].monitor_text("/jsz?leader-only=true");
        assert_eq!(text.contains("filtered response: not leader"), n != leader, "{text}");
    }
    let only = json!({ "leader_only": true });
    assert_eq!(ask(&mut system, "$SYS.REQ.SERVER.PING.JSZ", &only)["server"]["name"], leader_name);
    let follower = subject(&cluster, cluster.other_than(&[leader]), "JSZ");
    let response =
        system.try_request(&follower, &[], only.to_string().as_bytes(), Duration::from_millis(200));
    assert!(response.is_none());
    document(&cluster, leader, "/jsz", |jsz| {
        let snapshot = &jsz["meta_cluster"]["snapshot"];
        snapshot["last_time"].as_str().is_some_and(|time| time.starts_with('2'))
            && snapshot["pending_entries"] == 0
    });
}

#[test]
fn every_server_shows_its_replicas_and_their_groups() {
    let cluster = busy_cluster();
    let (stream_leader, consumer_leader) =
        (cluster.stream_leader("S"), cluster.consumer_leader("S", "c"));
    let mut system = cluster.system(0);
    for n in 0..3 {
        let stream_of = |jsz: &Value| jsz["account_details"][0]["stream_detail"][0].clone();
        let jsz = document(&cluster, n, "/jsz?consumers=true&raft=true", |jsz| {
            let consumer = &stream_of(jsz)["consumer_detail"][0];
            let positions = ["delivered", "ack_floor"]
                .map(|key| [&consumer[key]["stream_seq"], &consumer[key]["consumer_seq"]]);
            json!(positions) == json!([[4, 4], [2, 2]])
                && consumer["num_ack_pending"] == 2
                && jsz["messages"] == 10
        });
        let led = ["streams_leader", "consumers_leader"].map(|key| jsz[key].as_u64().unwrap_or(0));
        assert_eq!(led, [n == stream_leader, n == consumer_leader].map(u64::from), "{jsz}");
        let stream = stream_of(&jsz);
        assert_eq!(stream["consumer_raft_groups"][0]["name"], "c");
        let raftz = cluster[n].monitor("/raftz?acc=A");
        assert_eq!(raftz["A"].as_object().map(serde_json::Map::len), Some(2), "{raftz}");
        for (peers, name, leader) in [
            (&stream["cluster"], &stream["stream_raft_group"], stream_leader),
            (
                &stream["consumer_detail"][0]["cluster"],
                &stream["consumer_raft_groups"][0]["raft_group"],
                consumer_leader,
            ),
        ] {
            let shown = ["name", "raft_group", "leader", "system_account", "traffic_account"]
                .map(|key| &peers[key]);
            assert_eq!(json!(shown), json!(["C0", name, format!("S{leader}"), true, "SYS"]));
            assert_eq!(names(&peers["replicas"]), others(n));

            let name = name.as_str().expect("a name");
            let group = &raftz["A"][name];
            let state = if n == leader { "LEADER" } else { "FOLLOWER" };
            let shown =
                ["state", "size", "quorum_needed", "ever_had_leader"].map(|key| &group[key]);
            assert_eq!(json!(shown), json!([state, 3, 2, true]), "{group}");
            assert_eq!(group["leader"] == group["id"], n == leader, "{group}");
            assert_eq!(group["leader_since"].is_string(), n == leader, "{group}");
            assert!(
                group["applied"].as_u64() > Some(1) && group["wal"]["last_seq"].as_u64() > Some(1),
                "{group}"
            );
            let members = group["peers"].as_object().expect("peers").values();
            let mut members: Vec<&str> = members.filter_map(|peer| peer["name"].as_str()).collect();
            members.sort_unstable();
            assert_eq!(members, others(n));
            let one = ask(
                &mut system,
                &subject(&cluster, n, "RAFTZ"),
                &json!({ "account": "A", "group": name }),
            );
            let groups = one["data"]["A"].as_object().expect("groups");
            assert_eq!(groups.keys().collect::<Vec<_>>(), [name]);
        }
        assert_eq!(cluster[n].monitor("/raftz?acc=nobody"), json!({}));
        let plain = stream_of(&cluster[n].monitor("/jsz?consumers=true"));
        assert!(
            plain["stream_raft_group"].is_null() && plain["consumer_raft_groups"].is_null(),
            "{plain}"
        );
        let led = stream_of(&cluster[n].monitor("/jsz?streams=true&stream-leader-only=true"));
        assert_eq!(led.is_object(), n == stream_leader, "{led}");
    }
}

/// The value of the first sample of a metric that has all these labels.
fn sample(metrics: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let mut lines = metrics.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    let line = lines.find(|line| labels.iter().all(|label| line.contains(label)))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
#[ignore = "long"]
fn metrics_show_a_replica_that_is_missing() {
    let mut cluster = busy_cluster();
    let leader = cluster.stream_leader("S");
    let lost = cluster.other_than(&[leader, cluster.meta_leader()]);
    let (follower, lost_name) = (cluster.other_than(&[leader, lost]), format!("S{lost}"));
    let (stream, peer) = ("stream_name=\"S\"", format!("peer=\"{lost_name}\""));
    let metrics = cluster[follower].monitor_text("/metrics");
    let leader_label = format!("stream_leader=\"S{leader}\"");
    let labels =
        [stream, "is_stream_leader=\"false\"", &leader_label, "stream_raft_group=\"S-R3F-"];
    assert!(sample(&metrics, "jetstream_stream_total_messages", &labels).is_some(), "{metrics}");
    assert_eq!(
        sample(&metrics, "jetstream_raft_state", &[stream, "state=\"FOLLOWER\""]),
        Some(1.0)
    );
    assert_eq!(
        sample(&metrics, "jetstream_raft_has_leader", &["raft_group=\"_meta_\""]),
        Some(1.0)
    );
    assert_eq!(sample(&metrics, "jetstream_replica_lag_entries", &[stream]), None);
    assert_eq!(sample(&metrics, "jetstream_raft_term", &["consumer_name=\"c\""]), None);
    assert_eq!(sample(&metrics, "jetstream_repair_damaged_replicas_total", &[]), Some(0.0));
    let metrics = cluster[follower].monitor_text("/metrics?consumers=true");
    assert!(sample(&metrics, "jetstream_raft_term", &["consumer_name=\"c\""]) >= Some(1.0));
    assert!(sample(&metrics, "jetstream_server_disk_free_bytes", &[]) > Some(0.0));
    let names = |kind: &str| -> Vec<&str> {
        metrics.lines().filter_map(|line| line.strip_prefix(kind)?.split(' ').next()).collect()
    };
    assert_eq!(names("# HELP "), names("# TYPE "), "every family has a help text");

    cluster.kill(lost);
    let mut client = cluster.client(leader);
    for _ in 0..5 {
        client.publish("s", "x");
    }
    eventually("the lag", || {
        let metrics = cluster[leader].monitor_text("/metrics");
        let shows = sample(&metrics, "jetstream_replica_lag_entries", &[stream, &peer])
            >= Some(5.0)
            && sample(&metrics, "jetstream_replica_online", &[stream, &peer]) == Some(0.0)
            && sample(&metrics, "jetstream_raft_state", &[stream, "state=\"LEADER\""]) == Some(1.0)
            && sample(&metrics, "jetstream_cluster_streams_degraded", &[]) == Some(1.0);
        shows.then_some(()).ok_or(metrics)
    });
    cluster.launch(lost);
    eventually("no lag", || {
        let metrics = cluster[leader].monitor_text("/metrics");
        let shows = sample(&metrics, "jetstream_replica_lag_entries", &[stream, &peer])
            .is_none_or(|lag| lag == 0.0)
            && sample(&metrics, "jetstream_cluster_streams_degraded", &[]) == Some(0.0);
        shows.then_some(()).ok_or(metrics)
    });
}
