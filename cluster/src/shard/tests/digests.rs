//! The background comparison of replicas.

use super::repair::BLOCK;
use super::script::SECOND;
use super::test_cluster::TestCluster;
use crate::shard::RepairCounts;
use cluster_replication::settings::Scrub;
use cluster_replication::settings::Settings;
use jetstream_api::problem::Kind;
use jetstream_disk::{Disk, write_new};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

fn comparing(config: Value) -> TestCluster {
    let scrub =
        Scrub { first_after: Duration::ZERO, pause: Duration::from_secs(1), ..Scrub::default() };
    let mut cluster = TestCluster::with(3, Settings { scrub, ..Settings::default() }, 0);
    cluster.add_stream(config);
    cluster
}

fn counts(cluster: &TestCluster, server: usize) -> RepairCounts {
    cluster.running(server).repair_counts().expect("a cluster")
}

#[test]
fn follower_missing_a_message_publishes_one_replica_diverged_advisory() {
    let mut cluster = comparing(json!({ "storage": "memory" }));
    let advisories = cluster.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.REPLICA_DIVERGED.S");
    cluster.send_all(&[("s.a", "", "x".repeat(600_000).as_str()); 2]);
    cluster.fill(0..3);
    let follower = (cluster.leader_of("S") + 1) % 3;
    let member = cluster.member(follower);
    let replica = member
        .engine()
        .hosted("A", "S")
        .and_then(|id| member.engine_mut().replica(id))
        .expect("a replica");
    replica.store().with(|store| store.remove(4.into())).expect("it is removed");
    cluster.seconds(10);
    let [advisory] = &cluster.take(advisories)[..] else {
        panic!("one advisory\n{}", cluster.log())
    };
    let advisory: Value = serde_json::from_slice(&advisory.payload).expect("JSON");
    assert_eq!(advisory["server"], format!("s{follower}"));
    assert!(cluster.log().contains("differs from its leader between sequences 3 and 5"));
    assert!(counts(&cluster, follower).mismatched > 1);
    assert_eq!(counts(&cluster, (follower + 1) % 3).mismatched, 0);
    assert_eq!(cluster.findings(follower), [Kind::ReplicaDiffers]);

    // After a scale-down to one replica, only the leader's replica remains. The scale-up then
    // copies the other replicas from it.
    for replicas in [1, 3] {
        let mut config = cluster.info("S")["config"].clone();
        config["num_replicas"] = replicas.into();
        cluster.call_ok("STREAM.UPDATE.S", config);
        cluster.seconds(10);
    }
    assert_eq!(cluster.hosts("S").len(), 3);
    assert_eq!(cluster.findings(follower), []);
}

#[test]
#[ignore = "long"]
fn the_replica_that_differs_from_the_majority_serves_no_reader_until_the_difference_is_gone() {
    for is_leader in [false, true] {
        let mut cluster = comparing(json!({ "storage": "memory", "allow_direct": true }));
        cluster.fill(0..3);
        cluster.add_consumer(json!({}));
        let wrong = (cluster.leader_of("S") + usize::from(!is_leader)) % 3;
        cluster.make_leader("S.c", wrong);
        let member = cluster.member(wrong);
        let id = member.engine().hosted("A", "S").expect("a replica");
        let replica = member.engine_mut().replica(id).expect("it runs");
        replica.store().with(|store| store.remove(2.into())).expect("it is removed");
        cluster.seconds(15);

        for server in 0..3 {
            let expected = (server == wrong).then_some(true);
            assert_eq!(cluster.health_problem(server).map(|it| it.contains("differs")), expected);
        }
        assert!(cluster.leader("S") != wrong && cluster.leader("S.c") != wrong, "{is_leader}");
        for _ in 0..6 {
            assert_eq!(cluster.ask(wrong, "$JS.API.DIRECT.GET.S", r#"{"seq":2}"#), Some(json!(1)));
        }
        assert_eq!(cluster.consume("c", 3), ["0", "1", "2"]);

        cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
        cluster.seconds(5);
        assert_eq!(cluster.health_problem(wrong), None);
    }
}

#[test]
#[ignore = "long"]
fn a_replica_that_lacks_the_first_messages_serves_no_reader_until_its_peers_lack_them_too() {
    for is_leader in [false, true] {
        let mut cluster = comparing(json!({ "storage": "memory" }));
        cluster.fill(0..3);
        let wrong = (cluster.leader_of("S") + usize::from(!is_leader)) % 3;
        let member = cluster.member(wrong);
        let id = member.engine().hosted("A", "S").expect("a replica");
        let replica = member.engine_mut().replica(id).expect("it runs");
        replica.store().with(|store| store.compact(4.into())).expect("they are removed");
        cluster.seconds(15);

        for _ in 0..60 {
            cluster.run_for(Duration::from_millis(50));
            for server in 0..3 {
                assert_eq!(cluster.health_problem(server).is_some(), server == wrong);
            }
        }
        assert_ne!(cluster.leader("S"), wrong);

        cluster.api(0, "STREAM.PURGE.S", "");
        cluster.seconds(5);
        assert_eq!(cluster.health_problem(wrong), None);
    }
}

#[test]
#[ignore = "long"]
fn a_replica_that_differs_serves_no_reader_after_a_restart_either() {
    let mut cluster = comparing(json!({ "allow_direct": true }));
    cluster.fill(0..3);
    let wrong = (cluster.leader_of("S") + 1) % 3;
    // Without a snapshot, the replay of the log would bring the message back.
    cluster.stop(wrong);
    cluster.start(wrong);
    cluster.seconds(5);
    let member = cluster.member(wrong);
    let id = member.engine().hosted("A", "S").expect("a replica");
    let replica = member.engine_mut().replica(id).expect("it runs");
    replica.store().with(|store| store.remove(2.into())).expect("it is removed");
    cluster.seconds(15);

    cluster.stop(wrong);
    cluster.start(wrong);
    for _ in 0..100 {
        cluster.run_for(Duration::from_millis(50));
        assert!(cluster.health_problem(wrong).is_some(), "{}", cluster.log());
    }
    assert_eq!(cluster.ask(wrong, "$JS.API.DIRECT.GET.S", r#"{"seq":2}"#), Some(json!(1)));

    let suspect_file = |cluster: &TestCluster| {
        cluster.disk(wrong).file_paths().into_iter().find(|path| path.ends_with("suspect.db"))
    };
    let path = suspect_file(&cluster).expect("a suspicion");
    let saved = cluster.disk(wrong).read(&path).expect("a file");
    cluster.api(0, "STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    cluster.seconds(5);
    assert_eq!(cluster.health_problem(wrong), None);
    assert_eq!(suspect_file(&cluster), None);

    // A power loss can tear the file, which is not synced.
    cluster.stop(wrong);
    write_new(cluster.disk(wrong), &path, &saved[..saved.len() / 2]).expect("written");
    cluster.start(wrong);
    cluster.seconds(5);
    assert_eq!(suspect_file(&cluster), None);
}

#[test]
#[ignore = "long"]
fn expiring_messages_cause_no_digest_mismatch() {
    let mut cluster = comparing(json!({ "max_age": 3 * SECOND, "allow_msg_ttl": true }));
    cluster.transit().delay = Duration::from_millis(100);
    for n in 0..600 {
        let header = if n % 2 == 0 { "NATS/1.0\r\nNats-TTL: 1\r\n\r\n" } else { "" };
        cluster.publish(0, "s.a", "", header, "m");
        cluster.run_for(Duration::from_millis(30));
    }
    let all = (0..3)
        .map(|at| counts(&cluster, at))
        .fold(RepairCounts::default(), RepairCounts::with_shard);
    assert!(all.compared >= 10 && all.mismatched == 0, "{all:?}");
}

#[test]
#[ignore = "long"]
fn corrupt_length_field_outside_the_checksum_is_restored_without_a_peer() {
    // The offsets of the subject's length field, and of the header's.
    for (header, offset) in [("", 20), ("NATS/1.0\r\nA: b\r\n\r\n", 25)] {
        let mut cluster = comparing(json!({}));
        cluster.send_all(&[("s.a", header, "payload"), ("s.b", "", "last")]);
        cluster.seconds(130);
        let follower = (cluster.leader_of("S") + 1) % 3;
        cluster.stop(follower);
        cluster.replay_journal(follower);
        assert!(cluster.disk(follower).flip_bit(Path::new(BLOCK), offset, 2));
        cluster.start(follower);
        cluster.seconds(15);
        let RepairCounts { restored, mismatched, .. } = counts(&cluster, follower);
        assert_eq!((restored, mismatched), (0, 0), "{}", cluster.log());
        assert!(cluster.log().contains("a length in message 1 was restored"), "{}", cluster.log());
    }
}
