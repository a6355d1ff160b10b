//! A clustered server that cannot read a file, or finds it corrupt, deletes nothing and gives no
//! wrong reply. By default, the tests make a sample of the server's disk calls fail. With
//! `OUTAGE_STRIDE=1`, they test every call.

use super::repair::{BLOCK, at_rest, damage};
use super::script::{error_code, numbers};
use super::test_cluster::TestCluster;
use jetstream_disk::SimDisk;
use serde_json::json;
use std::path::Path;

const DIR: &str = "/js/A/streams/S";

/// Returns a cluster with an interest stream that has five messages, two of them consumed. Also
/// returns one of the stream's servers, which is stopped. The empty stream `T` is on all servers.
fn prepared(replicas: usize) -> (TestCluster, usize) {
    let mut cluster =
        TestCluster::with_stream(json!({ "num_replicas": replicas, "retention": "interest" }));
    cluster.add_consumer(json!({}));
    cluster.add_stream(json!({ "name": "T" }));
    cluster.fill(0..5);
    assert_eq!(cluster.consume("c", 2), numbers(0..2));
    let server = cluster.leading("S");
    cluster.stop(server);
    (cluster, server)
}

/// Checks that all servers become healthy, and that nothing is missing or was set aside.
fn check_healed(cluster: &mut TestCluster, server: usize, published: usize, context: &str) {
    cluster.converge();
    assert_eq!(cluster.content("S"), numbers(2..published), "{context}\n{}", cluster.log());
    assert_eq!(cluster.consume("c", 5), numbers(2..published), "{context}");
    assert!(!cluster.disk(server).exists(Path::new("/js/$SYS/.orphans")), "{context}");
}

fn has_block(disk: &SimDisk) -> bool {
    disk.exists(&Path::new(DIR).join("msgs/1.blk"))
}

#[test]
#[ignore = "long"]
fn an_unreadable_directory_stays_and_its_stream_runs_once_it_can_be_read() {
    for replicas in [1, 3] {
        for below in ["", "msgs", "meta.inf", "obs", "obs/c"] {
            let context = format!("R{replicas}, {below:?}");
            let (mut cluster, server) = prepared(replicas);
            cluster.disk(server).deny(Path::new(DIR).join(below));
            cluster.start(server);
            cluster.seconds(8);
            let problem = cluster.health_problem(server).unwrap_or_default();
            assert!(problem.contains(DIR), "{context}: {problem}");
            assert!(has_block(cluster.disk(server)), "{context}");

            cluster.disk(server).end_outage();
            check_healed(&mut cluster, server, 5, &context);
        }
    }
}

/// Reads from `S`, and publishes to `S` and `T`. Each reply must be either correct or a server
/// error. Returns which of the two publishes were acknowledged.
fn work(cluster: &mut TestCluster, server: usize) -> [bool; 2] {
    let mut expect = |subject: &str, body: &str, field: &str, right: u64| {
        let Some(reply) = cluster.ask(server, subject, body) else { return false };
        let has_failed = reply["error"]["code"].as_u64() >= Some(500);
        assert!(has_failed || reply.pointer(field) == Some(&json!(right)), "{subject}: {reply}");
        !has_failed
    };
    expect("$JS.API.STREAM.MSG.GET.S", r#"{"last_by_subj":"s.a"}"#, "/message/seq", 5);
    expect("$JS.API.CONSUMER.INFO.S.c", "", "/ack_floor/stream_seq", 2);
    let acknowledged = [expect("s.a", "5", "/seq", 6), expect("T", "5", "/seq", 1)];
    cluster.seconds(2);
    acknowledged
}

/// Whether a server passes its liveness probe.
fn is_live(cluster: &TestCluster, server: usize) -> bool {
    let mut shards = cluster.shards(server).iter();
    cluster.runs(server) && shards.all(|it| !it.needs_restart() && it.disabled_reason().is_none())
}

/// Fails one disk call of a startup and a workload. Returns `false` if the startup and the workload
/// make fewer than `call` calls.
fn fail_call(replicas: usize, call: u64, lasts: bool) -> bool {
    let (mut cluster, server) = prepared(replicas);
    cluster.disk(server).plan_outage(call, lasts);
    cluster.start(server);
    cluster.seconds(6);
    let acknowledged = work(&mut cluster, (server + 1) % 3);
    let other = cluster.common_content("T");
    let Some(path) = cluster.disk(server).end_outage() else {
        assert!(call > 50 && acknowledged == [true; 2]);
        return false;
    };

    let context = format!("call {call} for {path:?}, lasting: {lasts}");
    println!("{context}");
    assert!(has_block(cluster.disk(server)), "{context}");
    if path.starts_with(DIR) {
        assert_eq!(other.map(|it| it.len()), Ok(1), "{context}");
    }
    cluster.wait_until("health, or a failed liveness probe", |cluster| {
        !is_live(cluster, server) || cluster.health_problem(server).is_none()
    });

    cluster.kill(server, false);
    cluster.start(server);
    cluster.converge();
    let is_stored = ["S", "T"].map(|it| cluster.content(it).iter().any(|it| it == "5"));
    assert!((0..2).all(|stream| is_stored[stream] || !acknowledged[stream]), "{context}");
    check_healed(&mut cluster, server, 5 + usize::from(is_stored[0]), &context);
    assert!(!cluster.log().contains("may lack confirmed entries"), "{context}");
    true
}

fn fail_each_call(replicas: usize) {
    let stride = std::env::var("OUTAGE_STRIDE").map_or(61, |it| it.parse().expect("a number"));
    let mut failed = Vec::new();
    // An odd stride alternates between a single failure and a persistent failure.
    for case in (0..).step_by(stride) {
        match std::panic::catch_unwind(|| fail_call(replicas, case / 2, case % 2 == 1)) {
            Ok(true) => {}
            Ok(false) => break,
            Err(_) => failed.push(case),
        }
        assert!(failed.len() < 20, "failed cases: {failed:?}");
    }
    assert!(failed.is_empty(), "failed cases: {failed:?}");
}

#[test]
#[ignore = "long"]
fn no_failed_disk_call_loses_data_on_the_only_server_of_a_stream() {
    fail_each_call(1);
}

#[test]
#[ignore = "long"]
fn no_failed_disk_call_loses_data_on_a_replica() {
    fail_each_call(3);
}

#[test]
#[ignore = "long"]
fn a_replica_recovers_from_damage_in_any_file() {
    let (cluster, server) = prepared(3);
    for path in cluster.disk(server).file_paths() {
        let (mut cluster, server) = prepared(3);
        println!("{path:?}");
        assert!(cluster.disk(server).exists(&path));
        cluster.disk(server).flip_bit(&path, 0, 0);
        cluster.start(server);
        check_healed(&mut cluster, server, 5, &path.to_string_lossy());
    }
}

#[test]
#[ignore = "long"]
fn an_unreplicated_stream_with_damaged_metadata_can_be_deleted_and_created_again() {
    let (mut cluster, server) = prepared(1);
    cluster.disk(server).flip_bit(&Path::new(DIR).join("meta.inf"), 0, 0);
    cluster.start(server);
    cluster.seconds(8);
    assert!(cluster.health_problem(server).is_some() && has_block(cluster.disk(server)));
    for call in ["STREAM.INFO.S", "CONSUMER.INFO.S.c"] {
        let reply = cluster.ask((server + 1) % 3, &format!("$JS.API.{call}"), "");
        let error = reply.expect("a reply")["error"].to_string();
        assert!(error.contains("offline") && error.contains("meta.inf"), "{error}");
    }

    cluster.ask(server, "$JS.API.STREAM.DELETE.S", "");
    cluster.add_stream(json!({}));
    cluster.fill(0..1);
    cluster.converge();
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
#[ignore = "long"]
fn a_leader_does_not_report_a_damaged_message_as_not_found() {
    let get = "$JS.API.STREAM.MSG.GET.S";
    let create = ("s.7", "Nats-Expected-Last-Subject-Sequence: 0", "again");
    for request in [(get, "", r#"{"last_by_subj":"s.7"}"#), (get, "", r#"{"seq":8}"#), create] {
        let mut cluster = at_rest(json!({ "metadata": { "read_consistency": "strong" } }));
        let leader = cluster.leading("S");
        damage(&cluster, leader, 7);
        let replies = cluster.send_all(&[request; 3]);
        assert!(!replies.is_empty());
        for reply in replies {
            let is_right = reply["message"]["seq"] == 8 || error_code(&reply) == 10071;
            assert!(is_right || reply["error"]["code"].as_u64() >= Some(500), "{reply}");
        }
        assert_eq!(cluster.content("S").len(), 20);
    }
}

#[test]
fn a_server_reports_that_it_needs_a_restart_if_journal_replay_could_not_restore_a_file() {
    let mut server = TestCluster::standalone();
    server.api(0, "STREAM.CREATE.S", r#"{"name":"S"}"#);
    server.ask(0, "S", "text");
    server.kill(0, false);
    server.disk(0).deny(DIR);
    for needs_restart in [true, false] {
        server.start(0);
        server.disk(0).end_outage();
        assert_eq!(server.shards(0).iter().any(|shard| shard.needs_restart()), needs_restart);
        server.kill(0, false);
    }
}

/// Regression test: the replica stalled until a restart.
#[test]
#[ignore = "long"]
fn replica_converges_after_failing_to_read_a_message_that_is_being_replaced() {
    for (mut config, header) in [
        (json!({ "max_msgs_per_subject": 1 }), ""),
        (json!({ "max_msgs": 2 }), ""),
        (json!({ "allow_rollup_hdrs": true }), "Nats-Rollup: sub"),
    ] {
        // Each of the large messages gets a block.
        config["max_bytes"] = json!(100_000);
        let mut cluster = TestCluster::with_stream(config.clone());
        cluster.leader_of("S");
        cluster.send("s.a", "", &"x".repeat(30_000));
        cluster.send("s.b", "", &"x".repeat(30_000));
        cluster.seconds(130);

        let follower = cluster.followers("S")[0];
        cluster.synced_disk(follower).deny(BLOCK);
        cluster.send("s.a", header, "a");
        cluster.send("s.b", header, "b");
        cluster.seconds(3);
        assert!(is_live(&cluster, follower), "{config}");

        cluster.disk(follower).end_outage();
        cluster.converge();
        assert_eq!(cluster.content("S"), ["a", "b"], "{config}");
    }
}
