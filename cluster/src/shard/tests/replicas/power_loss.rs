use crate::shard::tests::test_cluster::TestCluster;
use cluster_raft::storage::MAX_UNSYNCED_OPERATIONS;
use serde_json::json;

#[test]
fn sequences_are_skipped_after_a_power_loss_even_if_the_first_new_leader_fails() {
    let mut cluster = TestCluster::with_stream(json!({ "metadata": { "sync_interval": "2m" } }));
    cluster.fill(0..1);
    cluster.compact_logs();
    cluster.fill(1..2);
    (0..3).for_each(|server| cluster.kill(server, true));
    (0..3).for_each(|server| cluster.start(server));
    cluster.run_until(|cluster| {
        (0..3).all(|server| cluster.raft_of(server, "S").is_some_and(|raft| !raft.damaged()))
    });
    cluster.cut_off(cluster.elected("S").expect("a leader"), true);
    cluster.leader_of("S");
    assert!(cluster.send("s.a", "", "new")["seq"].as_u64() > Some(MAX_UNSYNCED_OPERATIONS));
}
