use crate::shard::tests::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn a_restore_reply_waits_a_limited_time_for_interest_in_its_chunk_subject_to_propagate() {
    let chunks = Some("$JS.SNAPSHOT.RESTORE.");
    for (still_hidden, millis) in [(None, 200), (chunks, 2_000)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        let inbox = cluster.subscribe(0, "reply");
        let config = json!({ "name": "T", "placement": { "tags": ["s1"] } });
        let request = json!({ "config": config, "state": {} }).to_string();
        cluster.hide_interest(chunks);
        cluster.publish(0, "$JS.API.STREAM.RESTORE.T", "reply", "", &request);
        cluster.seconds(1);
        assert_eq!(cluster.take(inbox).len(), 0);

        cluster.hide_interest(still_hidden);
        cluster.run_for(Duration::from_millis(millis));
        assert_eq!(cluster.take(inbox).len(), 1);
    }
}

#[test]
fn a_create_reply_waits_a_limited_time_for_other_servers_to_confirm_the_new_interest() {
    for (muted, replies) in
        [(&[][..], [1, 0]), (&[cluster_replication::interest_barrier::PREFIX][..], [0, 1])]
    {
        let mut cluster = TestCluster::with_stream(json!({}));
        let inbox = cluster.subscribe(0, "reply");
        cluster.mute(muted);
        cluster.publish(0, "$JS.API.STREAM.CREATE.T", "reply", "", r#"{"name":"T"}"#);
        for expected in replies {
            cluster.run_for(Duration::from_millis(200));
            assert_eq!(cluster.take(inbox).len(), expected);
        }
    }
}
