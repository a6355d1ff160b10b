use crate::meta::nodes::peer_id;
use crate::shard::tests::hand_over::mixed_with_consumers;
use cluster_replication::groups::successors;
use std::collections::BTreeSet;
use std::time::Duration;

#[test]
fn failing_leader_considers_a_go_server_as_successor_only_on_a_retry() {
    let mut cluster = mixed_with_consumers(1);
    cluster.seconds(1);
    let id = cluster.group_id(0, "S.c0").expect("a group");
    for (is_retry, names) in [(false, &["s1"][..]), (true, &["s1", "s2"])] {
        let mut chosen = BTreeSet::new();
        for _ in 0..32 {
            cluster.run_for(Duration::from_millis(1));
            chosen.extend(cluster.inside(0, "S", |shard, cx| {
                let consumer = shard.assets.replicas().consumer(id)?.consumer();
                let (raft, entry) = (cx.groups.raft(id)?, cx.engine.entry(consumer)?);
                successors::ready(id, raft, entry, true, is_retry, cx.facts, cx.time)
            }));
        }
        assert_eq!(chosen, names.iter().map(|name| peer_id(name)).collect());
    }
}
