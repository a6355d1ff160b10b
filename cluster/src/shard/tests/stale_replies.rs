//! A server that cannot know the current state does not reply with its own.

use super::script::error_code;
use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

const UNAVAILABLE: u64 = 10008;

/// Such a leader served reads until it stepped down, up to 20 s later.
#[test]
fn a_leader_that_is_cut_off_stops_serving_reads_before_the_election_timeout() {
    let reads = [
        ("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.a"}"#),
        ("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#),
        ("CONSUMER.INFO.S.c", ""),
        ("STREAM.INFO.NEW", ""),
        ("STREAM.NAMES", ""),
        ("CONSUMER.LIST.S", ""),
        ("STREAM.INFO.S", ""),
        ("DIRECT.GET.S.s.a", ""),
    ];
    let mut stale = Vec::new();
    for (call, body) in reads {
        let mut cluster = TestCluster::with_stream(json!({ "allow_direct": true }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..3);
        ["", "S", "S.c"].into_iter().for_each(|asset| cluster.hand_over(asset, 0));
        cluster.cut_off(0, true);
        cluster.run_for(Duration::from_millis(3_990));
        let reply = cluster.ask(0, &format!("$JS.API.{call}"), body);
        let is_right = match (call, &reply) {
            ("DIRECT.GET.S.s.a", _) => reply.is_none(),
            ("STREAM.INFO.S", Some(info)) => {
                info["cluster"]["leader"].is_null() && info["cluster"]["replicas"].is_array()
            }
            _ => reply.as_ref().map(error_code) == Some(UNAVAILABLE),
        };
        stale.extend((!is_right).then_some(call));
    }
    assert!(stale.is_empty(), "{stale:?}");
}

/// Its closed logs heard no leaders, so it replied as a member of groups that have none.
#[test]
fn a_server_with_a_full_disk_leaves_replies_to_the_leaders() {
    for spare_bytes in [0, 20_000] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        ["", "S", "S.c"].into_iter().for_each(|asset| cluster.hand_over(asset, 0));
        cluster.disk(2).set_capacity(Some(cluster.disk(2).used() + spare_bytes));
        cluster.update("S", json!({ "metadata": { "large": "x".repeat(50_000) } }));
        for stored in 1..=20 {
            cluster.send("s.a", "", &"x".repeat(50_000));
            assert_eq!(cluster.consume("c", 1).len(), 1);
            assert_eq!(cluster.api(2, "STREAM.INFO.S", "")["state"]["messages"], stored);
            assert_eq!(
                cluster.api(2, "STREAM.LIST", "")["streams"][0]["state"]["messages"],
                stored
            );
            cluster.api(2, "STREAM.MSG.GET.S", &json!({ "seq": stored }).to_string());
            cluster.api(2, "CONSUMER.INFO.S.c", "");
        }
        assert!(!cluster.log().contains("NO quorum"), "{}", cluster.log());
    }
}
