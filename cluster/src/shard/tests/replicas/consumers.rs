use crate::shard::tests::script::{SECOND, numbers, text};
use crate::shard::tests::test_cluster::TestCluster;
use cluster_replication::groups::GroupEvent;
use serde_json::json;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn deliveries_and_resets_on_a_partitioned_leader_do_not_change_the_consumer() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
        cluster.fill(0..5);
        assert_eq!(cluster.fetch("c", 2).len(), 2);
        let leader = cluster.leader("S.c");
        cluster.cut_off(leader, true);
        cluster.publish(leader, "$JS.API.CONSUMER.RESET.S.c", "", "", "");

        cluster.pull_at(leader, "c", "alone", json!({ "batch": 3, "expires": SECOND }));
        cluster.seconds(25);
        cluster.cut_off(leader, false);
        cluster.settled("S.c");
        cluster.make_leader("S.c", leader);
        assert_eq!(cluster.consume("c", 5), numbers(2..5));
    }
}

#[test]
fn consumer_leader_with_a_lagging_stream_replica_keeps_the_delivery_counts() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "ack_wait": SECOND / 2 }));
    let (leader, lagging) = (cluster.leader("S"), cluster.follower("S"));
    cluster.make_leader("S.c", leader);
    cluster.drop_messages("$NRG.AE.S-", Some(lagging));
    cluster.ask(0, "s.a", "0").expect("an acknowledgement");
    let mut replies = [cluster.fetch("c", 1), cluster.fetch("c", 1)].concat();
    cluster.make_leader("S.c", lagging);
    assert!(cluster.fetch("c", 1).is_empty());
    cluster.drop_nothing();
    cluster.seconds(2);
    replies.extend(cluster.fetch("c", 1));
    let counts = replies.iter().map(|message| text(&message.reply)[12..15].to_owned());
    assert_eq!(counts.collect::<Vec<_>>(), ["1.1", "2.1", "3.1"]);
}

#[test]
#[ignore = "long"]
fn deliveries_and_confirmations_wait_for_the_quorum() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "ack_wait": 60 * SECOND }));
    cluster.fill(0..2);
    let first = cluster.fetch("c", 1).pop().expect("a message");
    let leader = cluster.consumer_leader();
    cluster.cut_off(leader, true);
    let inbox = cluster.pull_at(leader, "c", "alone", json!({ "batch": 1, "expires": SECOND }));
    cluster.publish(leader, &text(&first.reply), "alone", "", "+ACK");
    cluster.seconds(25);
    let last_seen: Vec<String> =
        cluster.take(inbox).iter().map(|message| text(&message.header)).collect();
    assert!(matches!(&last_seen[..], [only] if only.starts_with("NATS/1.0 408")), "{last_seen:?}");
    cluster.cut_off(leader, false);
    cluster.seconds(40);
    assert_eq!(cluster.consume("c", 2), numbers(0..2));
}

#[test]
#[ignore = "long"]
fn a_kv_watcher_gets_no_superseded_value_after_a_restart() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs_per_subject": 2 }));
    (0..5).for_each(|n| cluster.fill(n..n + 1));
    let inbox = cluster.subscribe(0, "watch");
    cluster.add_consumer(json!({
        "deliver_subject": "watch", "deliver_policy": "last_per_subject", "filter_subject": "s.>",
        "ack_policy": "none", "num_replicas": 1, "mem_storage": true,
    }));
    cluster.restart_all(true);
    let values: Vec<String> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
    assert_eq!(values, ["4", "4"]);
}

#[test]
#[ignore = "long"]
fn max_ack_pending_per_subject_holds_while_the_stream_log_is_replayed() {
    for replicas in [1, 3] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({
            "num_replicas": replicas, "ack_wait": 600 * SECOND,
            "metadata": { "max_ack_pending_per_subject": "1" },
        }));
        cluster.fill(0..10);
        let first = cluster.fetch("c", 10);
        cluster.run_for(Duration::from_millis(500));
        // Block the stream's vote requests during the restart, so that the consumer elects its
        // leader before the stream does.
        cluster.mute(&["$NRG.V.S-"]);
        cluster.restart_all(true);
        cluster.mute(&[]);
        cluster.seconds(20);
        assert_eq!(cluster.fetch("c", 10).len(), 0, "R{replicas}");
        cluster.ask(0, &text(&first[0].reply), "+ACK").expect("a confirmation");
        assert_eq!(cluster.consume("c", 10), ["1"]);
    }
}

#[test]
#[ignore = "long"]
fn a_consumer_whose_replicas_have_all_failed_holds_elections_at_a_limited_rate() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.seconds(1);
    for server in 0..3 {
        let id = cluster.group_id(server, "S.c").expect("a group");
        cluster.inside(server, "S", |state, cx| {
            state.assets.replicas_mut().on_event(id, GroupEvent::Failed("broken".to_owned()), cx);
        });
    }
    let term = |it: &TestCluster| it.raft_of(0, "S.c").expect("a member").hard_state().term.0;

    cluster.seconds(90);
    let before = term(&cluster);
    cluster.seconds(20);
    let elections = term(&cluster) - before;
    assert!((1..=15).contains(&elections), "{elections}");
}
