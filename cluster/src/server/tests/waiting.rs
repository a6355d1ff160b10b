//! Replicas leave slow work on their stores to tasks, and still agree. [`Net`] itself checks that no shard of a healthy
//! server waits for a sync.

use super::net::Net;
use super::operator::assert_has;
use super::script::{error_code, header, numbers, text};
use jetstream::disk::Disk;
use serde_json::json;
use std::time::Duration;

/// The header lines of a batch's message.
fn in_batch(number: usize, last: usize, lines: &str) -> String {
    let commit = if number == last { "\r\nNats-Batch-Commit: 1" } else { "" };
    format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {number}{commit}{lines}")
}

/// A large stream's roll-up waited for the end of the replica's turn. The messages before that displaced old ones, and
/// their number differed between replicas.
#[test]
fn messages_behind_a_rollup_find_the_room_that_it_makes() {
    for (storage, is_batch) in [("file", false), ("memory", false), ("file", true)] {
        let mut net = Net::with_stream(json!({
            "storage": storage, "max_msgs": 1_100, "allow_rollup_hdrs": true, "allow_atomic": true,
        }));
        net.fill(0..1_000);
        net.send_all(&[("s.key", "", "old"); 100]);
        let lines = |number, lines: &str| match is_batch {
            true => in_batch(number, 21, &format!("\r\n{lines}")),
            false => lines.to_owned(),
        };
        let (rollup, rest): (_, Vec<_>) =
            (lines(1, "Nats-Rollup: sub"), (2..=21).map(|n| lines(n, "A: b")).collect());
        let mut messages = vec![("s.key", &*rollup, "new")];
        messages.extend(rest.iter().map(|lines| ("s.a", &**lines, "behind")));
        assert!(net.send_all(&messages).iter().all(|answer| error_code(answer) == 0));
        assert_eq!(net.extent("S"), [1_020, 2, 1_121], "{storage}, in a batch: {is_batch}");
    }
}

#[test]
fn a_rollup_of_a_small_bucket_at_its_limit_syncs_in_a_task() {
    let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 3, "allow_rollup_hdrs": true }));
    net.fill(0..5);
    assert_has!(net.send("s.a", "Nats-Rollup: sub", "new"), { "seq": 6 });
    assert_eq!((net.content("S"), net.syncs_in_steps), (vec!["new".to_owned()], 0));
}

/// Replay finds a displaced message missing, and stores everything from there on again.
#[test]
fn a_task_truncates_a_replica_for_its_replay() {
    for is_batch in [false, true] {
        let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 2, "allow_atomic": true }));
        let lines: Vec<_> =
            (1..=5).map(|n| if is_batch { in_batch(n, 5, "") } else { String::new() }).collect();
        let (subjects, bodies) = (["s.b", "s.a", "s.a", "s.a", "s.a"], numbers(0..5));
        let messages: Vec<_> = (0..5).map(|n| (subjects[n], &*lines[n], &*bodies[n])).collect();
        net.send_all(&messages);
        let follower = net.followers("S")[0];
        let member = net.member(follower);
        let id = member.hosted("A", "S").expect("a replica");
        member.replica(id).expect("a replica").sync().expect("synced");
        net.kill(follower, false);
        net.start(follower);
        assert_eq!(net.content("S"), ["0", "3", "4"]);
        let member = net.running(follower);
        let replica = member.hosted("A", "S").and_then(|id| member.stream(id)).expect("a replica");
        assert!(replica.removed_bytes() > 0, "nothing was truncated");
        assert_eq!(net.syncs_in_steps, 0, "in a batch: {is_batch}");
    }
}

#[test]
fn a_large_batch_is_stored_in_parts_and_seen_as_a_whole() {
    let mut net = Net::with_stream(json!({ "allow_atomic": true }));
    let inbox = net.subscribe(0, "watch");
    net.add_consumer(json!({ "deliver_subject": "watch", "ack_policy": "none" }));
    let (leader, body) = (net.leader_of("S"), "x".repeat(60_000));
    for number in 1..=600 {
        net.publish(leader, "s.a", "", &header(&in_batch(number, 600, "")), &body[..number * 100]);
    }
    let stored = |net: &Net| {
        let member = net.running(leader);
        let stream = member.hosted("A", "S").and_then(|id| member.stream(id)).expect("a replica");
        (stream.last_sequence().get(), stream.committed_sequence().get())
    };
    net.settle_until(|net| stored(net).0 > 0);
    let (last, visible) = stored(&net);
    assert!((1..600).contains(&last) && visible == 0, "{last} stored, {visible} visible");
    net.run_for(Duration::from_secs(1));
    assert_eq!((net.extent("S"), net.take(inbox).len()), (vec![600, 1, 600], 600));
}

/// The replica went on with the next entry, and kept the messages for good.
#[test]
fn a_rollup_that_fails_for_a_while_is_repeated() {
    let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 3, "allow_rollup_hdrs": true }));
    net.fill(0..5);
    let (leader, follower) = (net.leader_of("S"), net.followers("S")[0]);
    let id = net.running(follower).hosted("A", "S").expect("a replica");
    net.transit().job_time = [(follower, Duration::from_millis(50))].into();
    net.publish(leader, "s.a", "", &header("Nats-Rollup: sub"), "new");
    net.wait_until("the roll-up's task", |net| !net.running(follower).can_apply(id));
    net.disk(follower).fill_up();
    net.disk(follower).set_descriptors(Some(0));
    net.wait_until("its failure", |net| net.log().contains("failed to store"));
    net.disk(follower).set_capacity(None);
    net.disk(follower).set_descriptors(None);
    net.send("s.b", "", "later");
    net.seconds(5);
    assert_eq!(net.content("S"), ["new", "later"]);
}

#[test]
fn publishers_that_have_waited_for_the_sync_of_a_scale_up_are_answered() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    let leader = net.leader_of("S");
    net.transit().job_time = [(leader, Duration::from_millis(20))].into();
    let inbox = net.subscribe(leader, "answer");
    net.begin_edit(json!({ "num_replicas": 3 }));
    let mut sent = 0;
    while net.subjects_of(leader, false).contains(&"s.>".to_owned()) && sent < 2_000 {
        net.publish(leader, "s.a", "answer", "", "x");
        net.run_for(Duration::from_millis(5));
        sent += 1;
    }
    net.converge();
    let answers = net.take(inbox);
    let stored = answers.iter().filter(|answer| !text(&answer.payload).contains("error")).count();
    assert!(stored < sent, "no message has waited");
    assert_eq!((answers.len(), net.content("S").len()), (sent, stored));
}

#[test]
fn many_orphaned_logs_are_removed_by_several_checks() {
    let mut net = Net::with_stream(json!({}));
    net.stop(0);
    for number in 0..200 {
        let log = format!("/js/$SYS/_js_/C-R3F-{number}");
        net.disk(0).create_dir_all(log.as_ref()).expect("a directory");
    }
    assert_eq!(net.stored_logs(0).len(), 201);
    net.start(0);
    net.seconds(60);
    assert_eq!(net.stored_logs(0).len(), 1);
    assert_eq!(net.syncs_in_steps, 4);
}
