use crate::entries::stream::StreamOp;
use crate::shard::meta::status;
use crate::shard::tests::balancing::slow;
use crate::shard::tests::lost_peers::stored_on;
use crate::shard::tests::operator::assert_has;
use crate::shard::tests::script::numbers;
use crate::shard::tests::test_cluster::TestCluster;
use cluster_replication::settings::Settings;

use serde_json::{Value, json};

/// Asks the leader of `S` for messages as a replica would; returns the subscription for them.
fn request_catch_up(cluster: &mut TestCluster, request: Value) -> usize {
    let inbox = format!("wiretap.{}", cluster.now.nanos());
    let (client, sync) = (cluster.subscribe_as_system(0, &inbox), cluster.assignment("S").sync);
    cluster.publish_as_system(0, &sync, &inbox, request.to_string().as_bytes());
    cluster.seconds(1);
    client
}

#[test]
#[ignore = "long"]
fn a_catch_up_sends_a_run_of_missing_sequences_as_one_entry() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.call_ok("STREAM.PURGE.S", json!({ "seq": 1_000_000 }));
    cluster.restart_all(false);
    cluster.send_all(&[("s.a", "", "0"), ("s.a", "", ""), ("s.a", "", "2")]);
    let wiretap = cluster.subscribe_as_system(0, "$JSC.R.*");
    cluster.update("S", json!({ "num_replicas": 3 }));
    cluster.settled("S");
    assert_eq!(cluster.content("S"), ["0", "", "2"]);
    assert_has!(cluster.info("S")["state"], { "first_seq": 1_000_000 });
    let sent = cluster.take(wiretap).len();
    assert!(
        (2 * 4..=2 * 5).contains(&sent),
        "{sent}: for each, a gap at most, the messages and the end"
    );

    cluster.take_down(2);
    cluster.fill(0..100);
    cluster.discard_log(Some("S"));
    cluster.call_ok("STREAM.PURGE.S", Value::Null);
    cluster.fill(100..105);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(100..105));
    assert_eq!(cluster.take(wiretap).len(), 2, "the gap and the end");
}

#[test]
#[ignore = "long"]
fn leader_serves_a_catch_up_only_if_it_has_applied_the_requested_index() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.send("s.b", "", "first");
    cluster.fill(2..100);
    cluster.send("s.b", "", "last");
    cluster.call_ok("STREAM.PURGE.S", json!({ "filter": "s.a" }));
    let request = |sequence: u64, applied: u64| json!({ "peer": "peer", "first_seq": sequence, "last_seq": sequence, "delete_ranges": true, "min_applied": applied });
    for is_last_deleted in [false, true] {
        if is_last_deleted {
            cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 100 }));
        }
        let client = request_catch_up(&mut cluster, request(5, 0));
        let [gap, end] = &cluster.take(client)[..] else { panic!("not two entries") };
        assert!(matches!(StreamOp::decode(&gap.payload), Ok(StreamOp::Gap { first: 5, count: 1 })));
        assert!(end.payload.is_empty());
    }
    for (applied, entries) in [(1, 2), (1_000, 0)] {
        let client = request_catch_up(&mut cluster, request(1, applied));
        assert_eq!(cluster.take(client).len(), entries);
    }
}

#[test]
fn a_catch_up_asks_for_an_ack_only_once_per_batch_of_small_messages() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..100);
    let request = json!({ "peer": "peer", "first_seq": 1, "last_seq": 100 });
    let client = request_catch_up(&mut cluster, request);
    let sent = cluster.take(client);
    assert_eq!(sent.len(), 101, "the messages and the end");
    assert!(!sent[99].reply.is_empty(), "the last message");
    let with_reply = sent.iter().filter(|it| !it.reply.is_empty()).count();
    assert!((2..=10).contains(&with_reply), "{with_reply} reply subjects");
}

fn begin_refill(cluster: &mut TestCluster, server: usize) {
    cluster.wipe(server);
    cluster.start(server);
    cluster.wait_until("the first message", |cluster| stored_on(cluster, server) > 0);
}

/// Creates consumers with one replica until one is on `server`. Returns false if no consumer is
/// placed there.
fn places_consumer_on(cluster: &mut TestCluster, server: usize) -> bool {
    (0..30).any(|n| {
        let name = format!("c{n}");
        cluster.add_durable(&name, json!({ "num_replicas": 1 }));
        cluster.peers(&format!("S.{name}")) == [server]
    })
}

/// The case with muted status messages imitates a Go meta leader, which does not learn that a
/// server is rebuilding a replica.
#[test]
#[ignore = "long"]
fn a_new_consumer_avoids_a_rebuilding_replica_or_else_the_rebuild_runs_unthrottled() {
    for is_heard in [true, false] {
        let mut cluster = slow(3, 3);
        let followers = cluster.followers("S");
        cluster.make_meta_leader(followers[1]);
        if !is_heard {
            cluster.mute(&[status::SUBJECT]);
        }
        begin_refill(&mut cluster, followers[0]);
        cluster.seconds(1);
        assert_eq!(places_consumer_on(&mut cluster, followers[0]), !is_heard);
        assert_eq!(stored_on(&cluster, followers[0]) < 200, is_heard);
    }
}

#[test]
#[ignore = "long"]
fn replica_rebuild_is_not_rate_limited_while_a_consumer_on_that_server_waits() {
    let mut cluster = slow(3, 3);
    let follower = cluster.followers("S")[0];
    assert!(places_consumer_on(&mut cluster, follower));
    begin_refill(&mut cluster, follower);
    cluster.seconds(2);
    assert_eq!(stored_on(&cluster, follower), 200);
}

#[test]
#[ignore = "long"]
fn catch_up_is_rate_limited_until_the_quorum_needs_the_replica() {
    let mut cluster = slow(3, 3);
    let followers = cluster.followers("S");
    let stored = |cluster: &TestCluster| stored_on(cluster, followers[0]);
    begin_refill(&mut cluster, followers[0]);
    cluster.seconds(8);
    assert!((75..=85).contains(&stored(&cluster)), "{} messages", stored(&cluster));

    cluster.kill(followers[1], false);
    cluster.seconds(4);
    assert_eq!(stored(&cluster), 200);
}

/// Regression test: `max_outstanding_catchup` had no effect.
#[test]
#[ignore = "long"]
fn a_catch_up_obeys_max_outstanding_catchup_and_ends_when_the_replica_reports_an_error() {
    let mut cluster =
        TestCluster::with(3, Settings { max_catch_up_bytes: 1_024, ..Settings::default() }, 0);
    cluster.add_stream(json!({}));
    cluster.take_down(2);
    let body = "x".repeat(2_048);
    cluster.send_all(&[("s.a", "", body.as_str()); 20]);
    let client =
        request_catch_up(&mut cluster, json!({ "peer": "peer", "first_seq": 1, "last_seq": 20 }));
    for acknowledgement in ["", "an error"] {
        let [message] = &cluster.take(client)[..] else { panic!("not one message under way") };
        cluster.publish_as_system(
            0,
            &crate::shard::tests::script::text(&message.reply),
            "",
            acknowledgement.as_bytes(),
        );
        cluster.seconds(1);
    }
    assert!(cluster.take(client).is_empty());
    assert!(!cluster.server_subscriptions().iter().any(|subject| subject.starts_with("$JSC.ACK.")));

    cluster.discard_log(Some("S"));
    cluster.start(2);
    assert_eq!(cluster.content("S").len(), 20);
    assert!(cluster.log().contains("Catchup for stream 'A > S' complete"));
}

#[test]
#[ignore = "long"]
fn wiped_server_rebuilds_more_streams_than_the_concurrent_catch_up_limit() {
    let mut cluster = TestCluster::new(3);
    let names: Vec<String> = (0..40).map(|n| format!("T{n}")).collect();
    for name in &names {
        cluster.add_stream(json!({ "name": name, "num_replicas": 1 }));
        (0..5).for_each(|n| cluster.publish(0, name, "", "", &n.to_string()));
        cluster.update(name, json!({ "num_replicas": 3 }));
    }
    cluster.converge();
    cluster.mute(&["$JSC.SYNC."]);
    for _ in 0..2 {
        cluster.wipe(1);
        cluster.start(1);
        cluster.seconds(8);
        assert_eq!(cluster.replicas_of(1).worklists().open_catch_ups(), 32);
    }
    cluster.mute(&[]);
    cluster.converge();
    for name in &names {
        let id = cluster.running(1).engine().hosted("A", name).expect("a replica");
        let stored = cluster.running(1).engine().stream(id).expect("a stream").last_sequence();
        assert_eq!(stored.get(), 5, "{name} is healthy without its messages");
    }
    for name in &names {
        assert_eq!(cluster.content(name), numbers(0..5));
    }
}
