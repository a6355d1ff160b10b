//! Servers that come back: what they have missed, and what they have lost.

use super::inspection::LOGS;
use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use crate::raft::types::EntryKind;
use jetstream::disk::{Disk, remove_dir_if_exists};
use serde_json::json;
use std::path::Path;
use std::time::Duration;

fn remove(cluster: &TestCluster, server: usize, dir: &str) {
    assert!(cluster.disk(server).exists(Path::new(dir)), "{dir}");
    remove_dir_if_exists(cluster.disk(server), Path::new(dir)).expect("removed");
}

#[test]
fn a_server_learns_what_was_created_changed_deleted_and_recreated_meanwhile() {
    for by_snapshot in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(json!({ "name": "T", "subjects": ["t"] }));
        cluster.send_all(&[("t", "", "old"); 5]);
        ["c", "gone", "again"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        cluster.add_durable("push", json!({ "deliver_subject": "before" }));
        cluster.fill(0..3);
        assert_eq!((cluster.consume("c", 1).len(), cluster.consume("again", 3).len()), (1, 3));
        let away = (cluster.leading("") + 1) % 3;
        cluster.stop(away);
        cluster.seconds(6);
        cluster.edit("S", json!({ "description": "updated" }));
        for call in ["STREAM.DELETE.T", "CONSUMER.DELETE.S.gone", "CONSUMER.DELETE.S.again"] {
            cluster.api(cluster.any(), call, "");
        }
        cluster.add_stream(json!({ "name": "T", "subjects": ["u"] }));
        cluster.send("u", "", "new");
        ["again", "new"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        cluster.add_durable("push", json!({ "deliver_subject": "after" }));
        let inboxes = ["before", "after"].map(|subject| cluster.subscribe(cluster.any(), subject));
        if by_snapshot {
            cluster.outdate_log("");
        }
        cluster.start(away);
        cluster.converge();
        assert_eq!(
            (cluster.content("S"), cluster.content("T")),
            (numbers(0..3), vec!["new".to_owned()])
        );
        assert_eq!(cluster.stored_logs(away), cluster.stored_logs((away + 1) % 3));
        let member = cluster.running(away);
        let entry = member.engine().hosted("A", "S").and_then(|id| member.engine().entry(id));
        let consumers = entry.expect("a replica").consumers().public();
        let names: Vec<&str> = consumers.map(|consumer| consumer.name()).collect();
        assert_eq!(names, ["again", "c", "new", "push"]);
        ["S.c", "S.again", "S.push"].into_iter().for_each(|name| cluster.hand_over(name, away));
        assert_eq!(
            (cluster.consume("c", 3), cluster.consume("again", 3)),
            (numbers(1..3), numbers(0..3))
        );
        assert_eq!(inboxes.map(|inbox| cluster.take(inbox).is_empty()), [true, false]);
    }
}

#[test]
fn replaying_the_meta_log_opens_only_the_last_stream_of_a_name() {
    let mut cluster = TestCluster::with_stream(json!({}));
    ["c", "d"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
    // The snapshot has the first stream; all that follows is in the log.
    cluster.seconds(3);
    cluster.api(0, "CONSUMER.DELETE.S.d", "");
    cluster.try_update("S", json!({ "num_replicas": 1 }));
    for config in [json!({}), json!({ "num_replicas": 1, "subjects": ["s.a"] })] {
        cluster.api(0, "STREAM.DELETE.S", "");
        cluster.add_stream(config);
    }
    cluster.add_consumer(json!({}));
    let config = cluster.info_of("S")["config"].take();
    cluster.restart_all(true);
    cluster.converge();
    assert_eq!(cluster.info_of("S")["config"], config);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    assert!((0..3).all(|server| cluster.stored_logs(server).is_empty()));
}

#[test]
fn a_stream_survives_a_power_loss_right_after_its_creation() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.restart_all(true);
    cluster.fill(0..1);
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
fn creating_a_stream_again_while_its_only_server_is_away_keeps_its_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.fill(0..10);
    let host = cluster.leading("S");
    cluster.hand_over("", (host + 1) % 3);
    cluster.stop(host);
    let config = cluster.edited("S", json!({})).to_string();
    assert_eq!(cluster.ask(cluster.any(), "$JS.API.STREAM.CREATE.S", &config), None);
    cluster.outdate_log("");
    cluster.start(host);
    cluster.converge();
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
fn a_server_whose_meta_state_is_lost_or_corrupt_keeps_its_streams() {
    for is_lost in [true, false] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
        cluster.fill(0..10);
        let (host, meta) = (cluster.leading("S"), format!("{LOGS}/_meta_"));
        cluster.outdate_log("");
        cluster.stop(host);
        if is_lost {
            remove(&cluster, host, &meta);
        } else {
            let dir = Path::new(&meta).join("snapshots");
            let snapshot =
                cluster.disk(host).list(&dir).expect("snapshots").pop().expect("a snapshot");
            assert!(cluster.disk(host).flip_bit(&dir.join(snapshot.name), 30, 0));
        }
        cluster.start(host);
        cluster.converge();
        assert_eq!(cluster.content("S"), numbers(0..10));
    }
}

#[test]
fn a_server_that_cannot_write_keeps_its_term_vote_and_logs() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let (server, vote) = (cluster.followers("S")[0], format!("{LOGS}/_meta_/tav.idx"));
    let logs = cluster.stored_logs(server);
    cluster.disk(server).set_read_only(true);
    cluster.begin_edit(json!({ "description": "updated" }));
    cluster.fill(3..6);
    cluster.seconds(15);
    assert!(cluster.health_problem(server).is_some());
    cluster.disk(server).set_read_only(false);
    cluster.stop(server);
    assert!(cluster.disk(server).exists(Path::new(&vote)) && cluster.stored_logs(server) == logs);
    cluster.start(server);
    cluster.converge();
    assert_eq!(cluster.content("S"), numbers(0..6));
}

#[test]
fn a_replica_that_cannot_follow_an_update_keeps_its_log_and_messages() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    let (logs, good) = (
        cluster.stored_logs(0),
        cluster
            .meta_of(0)
            .meta
            .assignments()
            .stream("A", "S")
            .expect("a stream")
            .assignment
            .clone(),
    );
    let mut bad = good.with_group(good.group.clone());
    let storage = jetstream::config::StorageType::Memory;
    bad.stream = crate::meta::assignment::Proposed::new(jetstream::config::StreamConfig {
        storage,
        ..bad.stream.config
    });
    for assignment in [bad, good.with_group(good.group.clone())] {
        cluster.forge(
            "",
            EntryKind::Normal,
            vec![crate::meta::op::Op::UpdateStream(assignment).encode().into()],
        );
        cluster.seconds(2);
        assert!((0..3).all(|server| cluster.stored_logs(server) == logs));
    }
    cluster.converge();
    cluster.fill(10..11);
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), numbers(0..11));
}

#[test]
fn an_emptied_interest_stream_keeps_its_sequences_when_disks_and_stores_are_lost() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.api(0, "STREAM.PURGE.S", r#"{"seq":100000000}"#);
    cluster.add_consumer(json!({}));
    cluster.fill(0..20);
    assert_eq!(cluster.consume("c", 10), numbers(0..10));
    cluster.stop(1);
    cluster.seconds(2);
    assert_eq!(cluster.consume("c", 10), numbers(10..20));
    remove(&cluster, 1, "/js/A/streams/S/msgs");
    cluster.start(1);
    assert_eq!(cluster.extent("S"), [0, 100_000_020, 100_000_019]);
    for server in 0..3 {
        cluster.wipe(server);
        cluster.start(server);
        cluster.converge();
        assert_eq!(cluster.extent("S"), [0, 100_000_020, 100_000_019]);
    }
}

#[test]
fn a_replica_catches_up_whose_next_messages_have_expired() {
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

/// A follower has got its leader's snapshot, and none of the ten messages that it stands for.
fn catching_up() -> (TestCluster, usize) {
    let mut cluster = TestCluster::with_stream(json!({}));
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.mute(&["$JSC.SYNC."]);
    cluster.start(away);
    cluster.wait_until("a catch-up", |cluster| {
        cluster.health_problem(away).is_some_and(|why| why.contains("stream catching up"))
    });
    (cluster, away)
}

#[test]
fn a_replica_that_stops_in_a_catch_up_keeps_the_leaders_snapshot() {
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
fn a_catch_up_that_ends_early_or_brings_garbage_is_asked_for_again() {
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
fn a_stream_that_is_deleted_in_a_catch_up_stays_deleted() {
    let (mut cluster, away) = catching_up();
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.mute(&[]);
    cluster.seconds(10);
    assert!(
        cluster.running(away).engine().hosted("A", "S").is_none()
            && cluster.stored_logs(away).is_empty()
    );
    assert!(
        cluster.cluster_of(away).work.open_catch_ups() == 0
            && cluster.health_problem(away).is_none()
    );
}

#[test]
fn a_replica_without_room_for_its_catch_up_is_not_current_until_it_has_room() {
    let (mut cluster, away) = catching_up();
    cluster.synced_disk(away).fill_up();
    // More than the last block of its files has room for.
    cluster.send_all(&[("s.a", "", "x".repeat(100_000).as_str()); 3]);
    cluster.mute(&[]);
    cluster.seconds(15);
    assert!(cluster.health_problem(away).is_some() && cluster.common_content("S").is_err());
    cluster.disk(away).set_capacity(None);
    assert_eq!(cluster.extent("S"), [13, 1, 13]);
}

#[test]
fn a_replica_that_lacks_messages_does_not_serve_as_leader() {
    let (mut cluster, away) = catching_up();
    let request = json!({ "placement": { "preferred": format!("s{away}") } }).to_string();
    cluster.api(0, "STREAM.LEADER.STEPDOWN.S", &request);
    cluster.seconds(15);
    assert_ne!(cluster.leading("S"), away);
    cluster.fill(10..11);
    cluster.mute(&[]);
    assert_eq!(cluster.content("S"), numbers(0..11));
}

/// Of two servers that are left, one is out of date, and the other has lost its store and keeps its logs.
#[test]
fn an_outdated_replica_never_wins_against_one_that_has_the_log() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    assert_eq!(cluster.consume("c", 1), ["0"]);
    cluster.kill(0, false);
    cluster.seconds(3);
    cluster.fill(1..3);
    assert_eq!(cluster.consume("c", 1), ["1"]);
    (1..3).for_each(|server| cluster.kill(server, false));
    remove(&cluster, 1, "/js/A/streams/S/msgs");
    (0..2).for_each(|server| cluster.start(server));
    cluster.converge();
    assert_eq!(cluster.consume("c", 3), ["2"]);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(0..3));
}

#[test]
fn a_clean_stop_under_load_snapshots_only_what_is_applied() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "ack_wait": 5 * SECOND }));
    cluster.transit().delay = Duration::from_millis(6);
    for (round, server) in [0, 1, 2, 0, 1, 2].into_iter().enumerate() {
        cluster.converge();
        cluster.fill(round * 2..round * 2 + 2);
        for message in cluster.fetch("c", 2) {
            cluster.publish(server, &text(&message.reply), "", "", "+ACK");
        }
        cluster.run_for(Duration::from_millis(1 + 2 * round as u64));
        cluster.stop(server);
        cluster.start(server);
    }
    cluster.converge();
    cluster.seconds(6);
    cluster.consume("c", 20);
    assert_eq!(cluster.extent("S"), [0, 13, 12]);
}

#[test]
fn the_meta_log_is_replaced_by_a_snapshot_soon_after_each_change() {
    let mut cluster = TestCluster::new(3);
    for n in 0..3 {
        cluster.add_stream(json!({ "name": format!("T{n}"), "num_replicas": 1 }));
        let pending = |cluster: &TestCluster, server: usize| {
            json!(cluster.meta_shard(server).meta_report(cluster.now))["snapshot"]["pending_entries"]
                .as_u64()
        };
        assert!(pending(&cluster, 0) > Some(0));
        cluster.seconds(4);
        assert!((0..3).all(|server| pending(&cluster, server) == Some(0)));
    }
}

#[test]
fn ephemeral_consumers_go_that_expired_while_there_was_no_meta_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for n in 0..9 {
        cluster.add_consumer(
            json!({ "name": format!("e{n}"), "mem_storage": true, "inactive_threshold": SECOND }),
        );
    }
    (0..3).for_each(|server| cluster.stop(server));
    cluster.start(0);
    cluster.seconds(20);
    (1..3).for_each(|server| cluster.start(server));
    cluster.seconds(45);
    let list = cluster.api(0, "CONSUMER.LIST.S", "");
    assert!(list["consumers"] == json!([]) && list["missing"].is_null(), "{list}");
}

#[test]
fn a_returning_server_does_not_delete_the_consumer_that_has_replaced_its_own() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let config = |subject| json!({ "name": "e", "deliver_subject": subject, "mem_storage": true, "inactive_threshold": 2 * SECOND });
    cluster.add_consumer(config("old"));
    let host = cluster.leading("S.e");
    cluster.cut_off(host, true);
    cluster.seconds(20);
    let inbox = cluster.subscribe(cluster.any(), "new");
    cluster.api(cluster.any(), "CONSUMER.DELETE.S.e", "");
    cluster.add_consumer(config("new"));
    cluster.cut_off(host, false);
    cluster.seconds(70);
    cluster.fill(0..1);
    assert_eq!(cluster.take(inbox).len(), 1);
}

#[test]
fn watchers_start_while_a_server_is_down() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs_per_subject": 1 }));
    cluster.fill(0..2);
    cluster.stop(2);
    cluster.seconds(15);
    let inbox = cluster.subscribe(0, "watch.*");
    for n in 0..20 {
        cluster.add_consumer(json!({
            "name": format!("w{n}"), "deliver_subject": format!("watch.{n}"), "ack_policy": "none",
            "deliver_policy": "last_per_subject", "filter_subject": "s.a", "num_replicas": 1, "mem_storage": true,
        }));
    }
    assert_eq!(cluster.take(inbox).iter().filter(|message| message.payload == "1").count(), 20);
}
