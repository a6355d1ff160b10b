use crate::entries::stream::StreamOp;
use crate::shard::tests::operator::assert_has;
use crate::shard::tests::rejoin::catching_up;
use crate::shard::tests::script::{SECOND, numbers, text};
use crate::shard::tests::test_cluster::{Profile, TestCluster};

use serde_json::json;

#[test]
#[ignore = "long"]
fn a_replica_refuses_a_catch_up_entry_that_is_out_of_order() {
    use jetstream_stream::ReplicatedMessage;
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.take_down(2);
        cluster.fill(0..1);
        cluster.discard_log(Some("S"));
        let (leader, sync) = (cluster.leader("S"), cluster.assignment("S").sync);
        cluster.drop_messages(&sync, Some(leader));
        let requests = cluster.subscribe_as_system(2, &sync);
        cluster.start(2);
        cluster.seconds(5);
        let inbox = crate::shard::tests::script::text(
            &cluster.take(requests).pop().expect("a request").reply,
        );
        let skip =
            StreamOp::Message(ReplicatedMessage { after: 10, ..ReplicatedMessage::default() })
                .encode()
                .expect("an entry");
        let errors = cluster.subscribe_as_system(2, "errors");
        cluster.publish_as_system(2, &inbox, "errors", &skip);
        cluster.seconds(1);
        assert!(!cluster.take(errors).pop().expect("an answer").payload.is_empty());
        cluster.drop_nothing();
        assert_has!(cluster.send("s.a", "", "1"), { "seq": 2 });
        assert_eq!(cluster.content("S"), numbers(0..2));
    }
}

#[test]
#[ignore = "long"]
fn replica_catches_up_although_the_missed_messages_have_expired() {
    let mut cluster = TestCluster::with_stream(json!({ "max_age": 100 * SECOND }));
    cluster.fill(0..5);
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.fill(5..10);
    cluster.outdate_log("S");
    cluster.fill(10..15);
    cluster.start(away);
    assert_eq!(cluster.extent("S"), [5, 11, 15]);
    assert!(!cluster.log().contains("critical"), "{}", cluster.log());
}

#[test]
#[ignore = "long"]
fn replica_restarted_during_a_catch_up_stays_unhealthy_until_caught_up() {
    let (mut cluster, away) = catching_up();
    cluster.fill(10..12);
    for _ in 0..2 {
        (0..3).filter(|server| *server != away).for_each(|server| cluster.stop(server));
        cluster.stop(away);
        cluster.start(away);
        cluster.seconds(20);
        assert!(cluster.health_problem(away).is_some());
    }
    (0..3).filter(|server| *server != away).for_each(|server| cluster.start(server));
    cluster.mute(&[]);
    assert_eq!(cluster.content("S"), numbers(0..12));
}

#[test]
#[ignore = "long"]
fn a_catch_up_that_ends_early_or_delivers_garbage_is_requested_again() {
    let (mut cluster, away) = catching_up();
    let requests = cluster.subscribe_as_system(away, "$JSC.SYNC.>");
    for response in [&b""[..], b"\x0e\x80", b"\x05{}"] {
        cluster.seconds(4);
        let request =
            cluster.take(requests).pop().unwrap_or_else(|| panic!("no request\n{}", cluster.log()));
        cluster.publish_as_system(away, &text(&request.reply), "", response);
    }
    cluster.mute(&[]);
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
#[ignore = "long"]
fn a_follower_keeps_its_leader_while_catch_up_messages_arrive_even_without_heartbeats() {
    let (mut cluster, away) = catching_up();
    let has_leader = |cluster: &TestCluster| {
        assert_eq!(cluster.replicas_of(away).worklists().open_catch_ups(), 1);
        cluster.raft_of(away, "S").expect("its group").leader().is_some()
    };
    let requests = cluster.subscribe_as_system(away, "$JSC.SYNC.>");
    cluster.fill(10..11);
    cluster.seconds(4);
    let inbox = text(&cluster.take(requests).pop().expect("a request").reply);
    let group = cluster.assignment("S").group.name;
    cluster.drop_messages(&format!("$NRG.AE.{group}"), Some(away));

    for first in 1..10 {
        let gap = StreamOp::Gap { first, count: 1 }.encode().expect("an entry");
        cluster.publish_as_system(away, &inbox, "acknowledgements", &gap);
        cluster.seconds(2);
        assert!(has_leader(&cluster), "after {first} messages");
    }
    assert!(cluster.take(requests).is_empty());
    cluster.wait_until("a silent leader is given up", |cluster| !has_leader(cluster));
}

#[test]
#[ignore = "long"]
fn a_transfer_from_a_go_server_survives_a_pause_and_a_change_of_leader() {
    let mut profiles = vec![Profile { is_like_go: true, ..Profile::default() }; 3];
    profiles[2].is_like_go = false;
    let mut cluster = TestCluster::of(profiles, Default::default(), 1);
    cluster.add_stream(json!({}));
    cluster.take_down(2);
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.mute(&["$JSC.SYNC."]);
    let requests = cluster.subscribe_as_system(0, "$JSC.SYNC.>");
    cluster.start(2);

    // Unanswered requests are repeated after 3, 6 and 10 s.
    cluster.seconds(13);
    let inbox = text(&cluster.take(requests).pop().expect("a request").reply);
    let send = |cluster: &mut TestCluster, first| {
        let gap = StreamOp::Gap { first, count: 1 }.encode().expect("an entry");
        cluster.publish_as_system(2, &inbox, "acknowledgements", &gap);
    };
    let requests_within = |cluster: &mut TestCluster, seconds| {
        cluster.seconds(seconds);
        cluster.take(requests).len()
    };
    assert_eq!(requests_within(&mut cluster, 4), 0);

    send(&mut cluster, 1);
    assert_eq!(requests_within(&mut cluster, 8), 0, "a pause");
    let source = cluster.leader("S");
    cluster.make_leader("S", 1 - source);
    send(&mut cluster, 2);
    assert_eq!(requests_within(&mut cluster, 8), 0, "the former leader sends");
    assert_eq!(requests_within(&mut cluster, 4), 1, "the transfer has stopped");
    cluster.make_leader("S", source);
    // The replica asks at the election, and again when the new leader has subscribed.
    assert_eq!(requests_within(&mut cluster, 1), 2, "the former leader is silent");
}

#[test]
#[ignore = "long"]
fn stream_deleted_during_a_catch_up_stays_deleted() {
    let (mut cluster, away) = catching_up();
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.mute(&[]);
    cluster.seconds(10);
    assert!(
        cluster.running(away).engine().hosted("A", "S").is_none()
            && cluster.stored_logs(away).is_empty()
    );
    assert!(
        cluster.replicas_of(away).worklists().open_catch_ups() == 0
            && cluster.health_problem(away).is_none()
    );
}

#[test]
fn replica_with_a_full_disk_completes_its_catch_up_once_space_is_freed() {
    let (mut cluster, away) = catching_up();
    cluster.synced_disk(away).fill_up();
    // Publish more than fits into the last block of the replica's files.
    cluster.send_all(&[("s.a", "", "x".repeat(100_000).as_str()); 3]);
    cluster.mute(&[]);
    cluster.seconds(15);
    assert!(cluster.health_problem(away).is_some() && cluster.common_content("S").is_err());
    cluster.disk(away).set_capacity(None);
    assert_eq!(cluster.extent("S"), [13, 1, 13]);
}

/// Regression test: a publish that was repeated after a scale-up and a step-down was stored
/// again.
#[test]
#[ignore = "long"]
fn a_catch_up_transfers_the_ids_of_removed_messages() {
    // These ids need several pages, and the longer ids are sent as digests.
    let headers: Vec<String> =
        (1..=150).map(|n| format!("Nats-Msg-Id: {}", "é".repeat(n))).collect();
    let messages: Vec<_> = headers.iter().map(|it| ("s.a", it.as_str(), "")).collect();
    for (storage, keep) in [("file", 0_u64), ("file", 100), ("memory", 0)] {
        let config =
            json!({ "num_replicas": 1, "storage": storage, "duplicate_window": 600 * SECOND });
        let mut cluster = TestCluster::with_stream(config);
        let first = cluster.leader("S");
        cluster.send_all(&messages);
        cluster.call_ok("STREAM.PURGE.S", json!({ "keep": keep }));
        cluster.update("S", json!({ "num_replicas": 3 }));
        cluster.settled("S");
        assert_eq!(cluster.extent("S"), [keep, 151 - keep, 150]);

        cluster.make_leader("S", (first + 1) % 3);
        let acks = cluster.send_all(&messages);
        let duplicates = acks.iter().filter(|ack| ack["duplicate"] == true).count();
        assert_eq!(duplicates, 150, "{storage}, {keep} kept");
    }
}
