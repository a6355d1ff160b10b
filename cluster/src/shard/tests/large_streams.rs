//! Streams with many consumers or messages, whose changes take several turns.

use super::script::{SECOND, error_code};
use super::test_cluster::TestCluster;
use crate::meta::nodes::peer_id;
use jetstream_api::responses::AccountLimits;
use serde_json::json;
use std::time::Duration;

pub(crate) const CONSUMERS: usize = 70;

/// An interest stream whose consumer `cN` takes `s.N`.
pub(crate) fn crowded(replicas: usize) -> TestCluster {
    let mut cluster =
        TestCluster::with_stream(json!({ "num_replicas": replicas, "retention": "interest" }));
    for number in 0..CONSUMERS {
        let (name, filter) = (format!("c{number:02}"), format!("s.{number}"));
        cluster
            .add_consumer(json!({ "name": name, "durable_name": name, "filter_subject": filter }));
    }
    assert_eq!(cluster.send("s.69", "", "for the last")["seq"], 1);
    cluster
}

#[test]
#[ignore = "long"]
fn a_stream_with_many_replicated_consumers_is_deleted_and_created_again() {
    let mut cluster = crowded(3);
    let inbox = cluster.subscribe(0, "deleted");
    cluster.publish(0, "$JS.API.STREAM.DELETE.S", "deleted", "", "");
    cluster.seconds(2);
    let responses = cluster.take(inbox);
    assert!(!responses.is_empty() && responses.iter().all(|m| m.payload.ends_with(b"true}")));
    for server in 0..3 {
        assert_eq!(cluster.stored_logs(server), [] as [String; 0]);
        assert!(
            !cluster
                .disk(server)
                .exists(&cluster.running(server).engine().files().stream_dir("A", "S"))
        );
    }
    cluster.add_stream(json!({}));
    cluster.fill(0..2);
    assert_eq!(cluster.content("S").len(), 2);
}

#[test]
#[ignore = "long"]
fn an_account_with_many_groups_is_removed_and_added_again() {
    let mut cluster = crowded(3);
    for server in 0..3 {
        cluster.allowing_syncs(|cluster| {
            cluster.drive_all(server, |member, now, out| {
                while let Some(closing) = member.remove_account_step("A", now, out) {
                    assert_eq!(
                        closing.run(member.engine().files().parallel_for(), now),
                        [] as [String; 0]
                    );
                }
            });
        });
        assert!(cluster.running(server).engine().hosted("A", "S").is_none());
        assert_eq!(cluster.stored_logs(server).len(), CONSUMERS + 1);
    }
    cluster.set_limits(AccountLimits::UNLIMITED);
    cluster.seconds(15);
    assert_eq!(cluster.consume("c69", 1), ["for the last"]);
}

#[test]
#[ignore = "long"]
fn large_stream_keeps_its_messages_through_a_lowered_limit_and_scaling() {
    let mut cluster = TestCluster::with_stream(json!({}));
    assert_eq!(cluster.send_all(&[("s.a", "", "x"); 1_200]).len(), 1_200);
    cluster.edit("S", json!({ "max_msgs": 1_100 }));
    assert_eq!(cluster.content("S").len(), 1_100);
    cluster.edit("S", json!({ "num_replicas": 1 }));
    cluster.restart_all(true);
    cluster.edit("S", json!({ "num_replicas": 3 }));
    assert_eq!((cluster.hosts("S").len(), cluster.content("S").len()), (3, 1_100));
}

const BACKLOG: usize = 6_000;

/// Fills a stream with messages that alternate between `s.0` and `s.1`.
fn fill_backlog(cluster: &mut TestCluster) {
    for _ in 0..BACKLOG / 1_000 {
        assert_eq!(
            cluster.send_all(&[[("s.0", "", "x"), ("s.1", "", "y")]; 500].concat()).len(),
            1_000
        );
    }
}

#[test]
#[ignore = "long"]
fn consumers_that_must_search_a_large_stream_start_in_background_tasks() {
    const KEYS: usize = 3_000;
    let mut cluster = TestCluster::with_stream(json!({}));
    let keys: Vec<String> = (0..KEYS).map(|key| format!("s.{key}")).collect();
    let puts: Vec<_> = keys.iter().map(|key| (key.as_str(), "", "x")).collect();
    for part in puts.chunks(1_000).chain([&puts[..10]]) {
        assert_eq!(cluster.send_all(part).len(), part.len());
    }
    for (name, replicas) in [("alone", 1), ("replicated", 3)] {
        let inbox = cluster.subscribe(0, name);
        let info = cluster.add_consumer(json!({
            "name": name, "durable_name": name, "num_replicas": replicas, "deliver_subject": name,
            "filter_subject": "s.*", "deliver_policy": "last_per_subject", "max_ack_pending": -1
        }));
        assert_eq!(info["num_pending"], KEYS, "{info}");
        cluster.seconds(1);
        assert_eq!(cluster.take(inbox).len(), KEYS, "{name}");
    }
}

#[test]
#[ignore = "long"]
fn a_large_state_survives_elections_snapshots_and_restarts() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(
        json!({ "filter_subject": "s.*", "max_ack_pending": -1, "ack_wait": 3_600 * SECOND }),
    );
    fill_backlog(&mut cluster);
    let absent = cluster.follower("S.c");
    cluster.take_down(absent);
    let acks = cluster.fetch("c", BACKLOG - 10);
    assert_eq!(acks.len(), BACKLOG - 10);
    // Wait until a snapshot has replaced the log, so that the absent server must catch up from the
    // snapshot.
    cluster.seconds(125);
    cluster.start(absent);
    cluster.seconds(10);
    let expected = json!({ "num_ack_pending": BACKLOG - 10 });
    cluster.assert_on_replicas("S.c", expected.clone());
    cluster.make_leader("S.c", absent);
    assert_eq!(cluster.info("S.c")["num_pending"], 10);
    cluster.restart_all(true);
    cluster.assert_on_replicas("S.c", expected.clone());
    for replicas in [1, 3] {
        cluster.edit("S", json!({ "num_replicas": replicas }));
        cluster.assert_on_replicas("S.c", expected.clone());
    }
    assert_eq!(cluster.consume("c", 20).len(), 10);
}

#[test]
#[ignore = "long"]
fn one_ack_all_removes_many_replicated_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.add_consumer(
        json!({ "filter_subject": "s.0", "max_ack_pending": -1, "ack_policy": "all" }),
    );
    cluster.add_consumer(json!({ "name": "d", "durable_name": "d", "filter_subject": "s.1" }));
    fill_backlog(&mut cluster);
    let last = cluster.fetch("c", BACKLOG / 2).pop().expect("a delivery");
    cluster
        .ask(0, std::str::from_utf8(&last.reply).expect("text"), "+ACK")
        .expect("a confirmation");
    assert_eq!(cluster.content("S"), ["y"; BACKLOG / 2]);
}

#[test]
#[ignore = "long"]
fn the_reply_to_a_change_of_replicas_waits_for_the_pending_count() {
    let mut cluster = TestCluster::with_stream(json!({}));
    fill_backlog(&mut cluster);
    cluster.add_consumer(json!({ "filter_subject": "s.1" }));
    for replicas in [1, 3] {
        let info = cluster.update("S.c", json!({ "num_replicas": replicas }));
        assert_eq!(info["num_pending"], BACKLOG / 2, "{replicas} replicas");
        cluster.settled("S.c");
    }
}

/// Regression test: the acknowledgement was confirmed, but neither stored nor replicated.
#[test]
#[ignore = "long"]
fn ack_all_takes_effect_although_the_acked_message_was_deleted() {
    for replicas in [1, 3] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
        cluster.add_consumer(json!({ "ack_policy": "all", "max_deliver": 5 }));
        cluster.fill(0..5);
        let last = cluster.fetch("c", 5).pop().expect("a delivery");
        cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 5 }));
        cluster
            .ask(0, std::str::from_utf8(&last.reply).expect("text"), "+ACK")
            .expect("a confirmation");
        cluster.restart_all(true);
        assert_eq!(cluster.info("S.c")["num_ack_pending"], 0, "{replicas} replicas");
    }
}

/// Regression test: the batch was checked against a message that the log had purged by then.
#[test]
fn batch_is_refused_if_a_purge_interrupts_its_commit() {
    const MEMBERS: usize = 900;
    let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
    cluster.fill(0..1);
    let leader = cluster.leader_of("S");
    let inbox = cluster.subscribe(leader, "committed");
    for number in 1..=MEMBERS {
        let (reply, end) =
            if number == MEMBERS { ("committed", "Nats-Batch-Commit: 1\r\n") } else { ("", "") };
        let lines = format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{end}");
        cluster.publish(leader, "s.a", reply, &format!("NATS/1.0\r\n{lines}\r\n"), "x");
    }
    cluster.publish(leader, "$JS.API.STREAM.PURGE.S", "purged", "", "");
    assert_eq!(cluster.content("S"), [] as [String; 0]);
    assert_eq!(cluster.take_json(inbox)[0]["error"]["err_code"], 10176);
}

/// Regression test: when the end of a turn interrupted a record, the former leader applied the rest
/// of the record as a follower would.
#[test]
#[ignore = "long"]
fn leader_that_steps_down_still_acknowledges_all_committed_publishes() {
    const MESSAGES: usize = 8_000;
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.leader_of("S");
    let inbox = cluster.subscribe(leader, "acks");
    cluster.shorten_turns();
    for _ in 0..MESSAGES {
        cluster.publish(leader, "s.a", "acks", "", "x");
    }
    let stored = |cluster: &TestCluster| {
        let shard = &cluster.shards(leader)[cluster.holder(leader, "S")];
        shard
            .engine()
            .hosted("A", "S")
            .and_then(|id| shard.engine().stream(id).map(|it| it.state()))
            .expect("it runs")
            .messages
    };
    cluster.settle_until(|cluster| stored(cluster) > 0);
    assert!(stored(&cluster) < MESSAGES as u64 / 4);
    cluster.publish(leader, "$JS.API.STREAM.LEADER.STEPDOWN.S", "stepped", "", "");
    assert_eq!(cluster.content("S").len(), MESSAGES);
    assert!(cluster.take(inbox).len() >= MESSAGES);
}

#[test]
#[ignore = "long"]
fn evacuation_and_account_purge_reply_only_after_all_streams_are_processed() {
    let mut cluster = TestCluster::new(4);
    (0..12).for_each(|number| cluster.add_stream(json!({ "name": format!("S{number}") })));
    cluster.shorten_turns();
    let leaving = peer_id("s3");
    let staying = |cluster: &TestCluster| {
        cluster
            .assignments()
            .all()
            .filter(|it| it.assignment.target_peers().contains(&leaving))
            .filter(|it| it.assignment.group.queued_moves.is_empty())
            .count()
    };
    let streams = |cluster: &TestCluster| cluster.assignments().all().count();
    type Count<'a> = &'a dyn Fn(&TestCluster) -> usize;
    let requests: [(_, _, Count<'_>); 2] =
        [("SERVER.EVACUATE", r#"{"peer":"s3"}"#, &staying), ("ACCOUNT.PURGE.A", "", &streams)];
    for (call, body, left) in requests {
        let (inbox, before) = (cluster.subscribe_as_system(0, call), left(&cluster));
        cluster.publish_as_system(0, &format!("$JS.API.{call}"), call, body.as_bytes());
        cluster.settle_until(|cluster| left(cluster) < before);
        assert_eq!((left(&cluster), cluster.take(inbox).len()), (before - 1, 0), "{call}");
        cluster.run_for(Duration::ZERO);
        let responses: Vec<_> = cluster.take_json(inbox).iter().map(error_code).collect();
        assert_eq!((left(&cluster), responses), (0, vec![0]), "{call}");
    }
}

#[test]
#[ignore = "long"]
fn a_catch_up_is_sent_and_stored_in_parts() {
    const MESSAGES: usize = 500;
    let [(sent, stored), (sent_in_short_turns, _)] = [false, true].map(|shortens_sender| {
        let mut cluster = TestCluster::with_stream(json!({}));
        let absent = cluster.follower("S");
        cluster.take_down(absent);
        assert_eq!(cluster.send_all(&[("s.a", "", "x"); MESSAGES]).len(), MESSAGES);
        cluster.discard_log(Some("S"));
        let (leader, sent) = (cluster.leader("S"), cluster.subscribe_as_system(absent, "$JSC.R.>"));
        cluster.start(absent);
        if shortens_sender {
            cluster.shorten_turns();
        }
        cluster.run_until(|cluster| {
            cluster
                .running(leader)
                .role
                .streams()
                .is_some_and(|it| it.services.facts.shared.catch_ups.get() > 0)
        });
        cluster.shorten_turns();
        cluster.run_round();
        let (sent, shard) = (cluster.take(sent).len(), cluster.running(absent));
        let state = shard
            .engine()
            .hosted("A", "S")
            .and_then(|id| shard.engine().stream(id).map(|it| it.state()));
        let stored = state.expect("it runs").messages as usize;
        assert_eq!(cluster.content("S").len(), MESSAGES);
        (sent, stored)
    });
    assert!((1..sent).contains(&sent_in_short_turns), "{sent_in_short_turns} of {sent} were sent");
    assert!((1..sent).contains(&stored), "{stored} of {sent} were stored");
}

/// Regression test: startup read all blocks after a kill, and always read the blocks of the
/// duplicate window.
#[test]
#[ignore = "long"]
fn a_start_reads_less_than_a_twentieth_of_a_stream() {
    const BYTES: u64 = 8_000_000;
    // Entries of this size are not compressed, so the log is long enough to be removed.
    let body = "x".repeat(7_900);
    for (replicas, max_bytes) in [(1, -1), (1, BYTES as i64), (3, -1), (3, BYTES as i64)] {
        let mut cluster =
            if replicas == 1 { TestCluster::standalone() } else { TestCluster::new(3) };
        // The initial limit results in blocks of 32,000 bytes.
        cluster.add_stream(json!({ "num_replicas": replicas, "max_bytes": 100_000 }));
        let config = json!({
            "name": "S", "subjects": ["s.>"], "num_replicas": replicas, "max_bytes": max_bytes
        });
        cluster.api(0, "STREAM.UPDATE.S", &config.to_string());
        cluster.send_all(&[("s.a", "", body.as_str()); 520]);
        cluster.send("s.a", "Nats-Msg-Id: one", "");
        cluster.send_all(&[("s.a", "", body.as_str()); 520]);
        if replicas > 1 {
            cluster.compact_logs();
        }
        cluster.seconds(1);
        cluster.send("s.a", "", "last");

        for is_killed in [true, false] {
            for server in 0..replicas {
                if is_killed {
                    cluster.kill(server, false);
                    // Replay the journal before counting the bytes read, because the journal's size
                    // does not depend on the size of the stream.
                    cluster.replay_journal(server);
                } else {
                    cluster.stop(server);
                }
            }
            let before = cluster.disk(0).bytes_read();
            (0..replicas).for_each(|server| cluster.start(server));
            cluster.seconds(15);
            assert_eq!(cluster.send("s.a", "Nats-Msg-Id: one", "")["seq"], 521);

            let read = cluster.disk(0).bytes_read() - before;
            assert!(read < BYTES / 20, "R{replicas}, {max_bytes}, {is_killed}: {read} bytes");
        }
    }
}

/// Regression test: each new leader read all messages, to find those that no consumer needs.
#[test]
#[ignore = "long"]
fn a_new_leader_reads_less_than_a_twentieth_of_a_backlog() {
    const BYTES: u64 = 8_000_000;
    let body = "x".repeat(7_900);
    for retention in ["workqueue", "interest"] {
        // The initial limit results in blocks of 32,000 bytes.
        let mut cluster =
            TestCluster::with_stream(json!({ "retention": retention, "max_bytes": 100_000 }));
        cluster.edit("S", json!({ "max_bytes": -1 }));
        for name in ["c", "d"] {
            cluster.add_durable(name, json!({ "filter_subject": format!("s.{name}") }));
        }
        for _ in 0..2 {
            cluster.send_all(&[("s.c", "", body.as_str()); 520]);
            cluster.send("s.d", "", "x");
        }
        // One consumer's position is beyond the backlog of the other consumer.
        assert_eq!(cluster.fetch("d", 2).len(), 2);
        cluster.compact_logs();
        cluster.restart_all(false);

        let next = cluster.followers("S")[0];
        let before = cluster.disk(next).bytes_read();
        cluster.hand_over("S", next);
        cluster.seconds(3);
        let read = cluster.disk(next).bytes_read() - before;
        assert!(read < BYTES / 20, "{retention}: {read} bytes");

        // The retention scan after a consumer's deletion also uses the block summaries to find the
        // messages to remove.
        cluster.api(0, "CONSUMER.DELETE.S.d", "");
        let left = if retention == "interest" { 1_040 } else { 1_042 };
        assert_eq!(cluster.content("S").len(), left, "{retention}");
    }
}

#[test]
#[ignore = "long"]
fn a_new_consumer_starts_as_soon_as_a_job_returns_the_store() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    fill_backlog(&mut cluster);
    let (host, created) = (cluster.leader_of("S"), cluster.subscribe(0, "created"));
    for millis in [3, 5, 14] {
        let job_time = Duration::from_millis(millis);
        let until = cluster.now.saturating_add(job_time);
        cluster.transit().hung_until.insert(host, until);
        cluster.publish(
            0,
            "$JS.API.STREAM.MSG.DELETE.S",
            "erased",
            "",
            &format!(r#"{{"seq":{millis}}}"#),
        );
        let body = json!({ "stream_name": "S", "config": { "mem_storage": true } }).to_string();
        cluster.run_for(Duration::from_millis(1));
        cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.c{millis}"), "created", "", &body);

        cluster.run_for(job_time - Duration::from_millis(2));
        assert!(cluster.take(created).is_empty(), "the erasure has the store");
        cluster.run_for(Duration::from_millis(2));
        assert_eq!(cluster.take(created).len(), 1, "after a job of {millis} ms");
        cluster.seconds(1);
    }
}

/// Each new consumer searches the stream in a job, after which the stream's readers get a turn.
#[test]
#[ignore = "long"]
fn consumers_that_are_created_together_wait_only_for_the_searches_before_theirs() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    for part in 0..12 {
        let kind = if part < 10 { "old" } else { "new" };
        let subjects: Vec<String> = (0..1_000).map(|n| format!("s.{kind}.{part}-{n}")).collect();
        cluster.send_all(&subjects.iter().map(|it| (it.as_str(), "", "x")).collect::<Vec<_>>());
    }

    let created = cluster.subscribe(0, "created");
    cluster.subscribe(0, "push");
    // A job takes two steps of the simulation's clock.
    cluster.transit().job_time.extend((0..3).map(|server| (server, Duration::from_micros(100))));
    for number in 0..4 {
        let config =
            json!({ "mem_storage": true, "filter_subject": "s.new.*", "deliver_subject": "push" });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.c{number}"), "created", "", &body);
    }
    cluster.run_for(Duration::from_millis(20));
    assert_eq!(cluster.take(created).len(), 4);
}
