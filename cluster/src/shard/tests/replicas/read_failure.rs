use crate::shard::tests::repair::{BLOCK, at_rest, payloads};
use crate::shard::tests::test_cluster::TestCluster;
use serde_json::json;

/// Server 0 leads `S` and `S.c`, and cannot read the stream's block.
fn with_unreadable_leader() -> TestCluster {
    let mut cluster = at_rest(json!({ "allow_direct": true }));
    cluster.add_consumer(json!({}));
    cluster.make_leader("S", 0);
    cluster.make_leader("S.c", 0);
    cluster.discard_log(Some("S"));
    // Wait until the block is evicted from the cache.
    cluster.seconds(130);
    cluster.disk(0).deny(BLOCK);
    cluster
}

fn get(cluster: &mut TestCluster) {
    cluster.ask(1, "$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#);
}

fn elections(cluster: &TestCluster) -> usize {
    cluster.log().matches("new stream leader").count()
}

/// Regression test: the leader kept leading and reported itself healthy, while its readers
/// stalled although two intact replicas existed.
#[test]
#[ignore = "long"]
fn leadership_moves_when_any_kind_of_reader_hits_an_unreadable_block() {
    for reader in ["consumer", "get", "backup", "catch-up", "scrub"] {
        let mut cluster = with_unreadable_leader();
        match reader {
            "consumer" => assert!(cluster.fetch("c", 1).is_empty()),
            "get" => get(&mut cluster),
            "backup" => {
                cluster.subscribe(0, "backup");
                cluster.ask(0, "$JS.API.STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
            }
            "catch-up" => {
                cluster.wipe(2);
                cluster.start(2);
            }
            _ => cluster.seconds(400),
        }
        cluster.wait_until(reader, |cluster| {
            cluster.health_problem(0).is_some_and(|it| it.contains("cannot read"))
                && cluster.elected("S").is_some_and(|leader| leader != 0)
                && cluster.health_problem(2).is_none()
        });
        let seen: Vec<_> = (0..20).flat_map(|_| cluster.consume("c", 20)).collect();
        assert_eq!(seen, payloads(), "{reader}");
        let subjects = cluster.subjects_of(0, false);
        assert!(!subjects.iter().any(|it| it.contains("DIRECT.GET.S")), "{subjects:?}");
        for name in ["u", "v", "w"] {
            cluster.add_consumer(json!({ "name": name, "ack_policy": "none", "num_replicas": 1 }));
            assert_ne!(cluster.leader(&format!("S.{name}")), 0, "{reader}");
        }

        cluster.disk(0).end_outage();
        cluster.wait_until("a retry", |cluster| cluster.health_problem(0).is_none());
        assert_eq!(cluster.content("S"), payloads(), "{reader}");
    }
}

#[test]
#[ignore = "long"]
fn a_short_read_failure_moves_no_leader() {
    let mut cluster = with_unreadable_leader();
    let before = elections(&cluster);
    get(&mut cluster);
    cluster.seconds(1);
    cluster.disk(0).end_outage();
    cluster.seconds(10);
    assert_eq!((elections(&cluster), cluster.health_problem(0)), (before, None));
}

#[test]
#[ignore = "long"]
fn leadership_transfers_back_off_if_a_block_is_unreadable_on_every_replica() {
    let mut cluster = with_unreadable_leader();
    (1..3).for_each(|server| cluster.disk(server).deny(BLOCK));
    let before = elections(&cluster);
    for _ in 0..30 {
        get(&mut cluster);
        cluster.seconds(10);
    }
    let count = elections(&cluster) - before;
    assert!((3..=30).contains(&count), "{count} elections");
}
