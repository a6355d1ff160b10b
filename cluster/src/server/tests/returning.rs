//! Servers that come back: what they have missed, and what they have lost.

use super::net::Net;
use super::operating::LOGS;
use super::script::{SECOND, numbers, text};
use crate::raft::types::EntryKind;
use jetstream::disk::{Disk, remove_dir_if_exists};
use serde_json::json;
use std::path::Path;
use std::time::Duration;

fn remove(net: &Net, server: usize, dir: &str) {
    assert!(net.disk(server).exists(Path::new(dir)), "{dir}");
    remove_dir_if_exists(net.disk(server), Path::new(dir)).expect("removed");
}

#[test]
fn a_server_learns_what_was_created_changed_deleted_and_recreated_meanwhile() {
    for by_snapshot in [false, true] {
        let mut net = Net::with_stream(json!({}));
        net.add_stream(json!({ "name": "T", "subjects": ["t"] }));
        net.send_all(&[("t", "", "old"); 5]);
        ["c", "gone", "again"].into_iter().for_each(|name| net.add_durable(name, json!({})));
        net.add_durable("push", json!({ "deliver_subject": "before" }));
        net.fill(0..3);
        assert_eq!((net.consume("c", 1).len(), net.consume("again", 3).len()), (1, 3));
        let away = (net.leading("") + 1) % 3;
        net.stop(away);
        net.seconds(6);
        net.edit("S", json!({ "description": "updated" }));
        for call in ["STREAM.DELETE.T", "CONSUMER.DELETE.S.gone", "CONSUMER.DELETE.S.again"] {
            net.api(net.any(), call, "");
        }
        net.add_stream(json!({ "name": "T", "subjects": ["u"] }));
        net.send("u", "", "new");
        ["again", "new"].into_iter().for_each(|name| net.add_durable(name, json!({})));
        net.add_durable("push", json!({ "deliver_subject": "after" }));
        let inboxes = ["before", "after"].map(|subject| net.subscribe(net.any(), subject));
        if by_snapshot {
            net.outdate_log("");
        }
        net.start(away);
        net.converge();
        assert_eq!((net.content("S"), net.content("T")), (numbers(0..3), vec!["new".to_owned()]));
        assert_eq!(net.stored_logs(away), net.stored_logs((away + 1) % 3));
        let member = net.running(away);
        let consumers = member.running_consumers(member.hosted("A", "S").expect("a replica"));
        let names: Vec<&str> = consumers.iter().map(|(name, ..)| name.as_str()).collect();
        assert_eq!(names, ["again", "c", "new", "push"]);
        ["S.c", "S.again", "S.push"].into_iter().for_each(|name| net.hand_over(name, away));
        assert_eq!((net.consume("c", 3), net.consume("again", 3)), (numbers(1..3), numbers(0..3)));
        assert_eq!(inboxes.map(|inbox| net.take(inbox).is_empty()), [true, false]);
    }
}

#[test]
fn replaying_the_meta_log_opens_only_the_last_stream_of_a_name() {
    let mut net = Net::with_stream(json!({}));
    ["c", "d"].into_iter().for_each(|name| net.add_durable(name, json!({})));
    // The snapshot has the first stream; all that follows is in the log.
    net.seconds(3);
    net.api(0, "CONSUMER.DELETE.S.d", "");
    net.try_update("S", json!({ "num_replicas": 1 }));
    for config in [json!({}), json!({ "num_replicas": 1, "subjects": ["s.a"] })] {
        net.api(0, "STREAM.DELETE.S", "");
        net.add_stream(config);
    }
    net.add_consumer(json!({}));
    let config = net.info_of("S")["config"].take();
    net.restart_all(true);
    net.converge();
    assert_eq!(net.info_of("S")["config"], config);
    assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    assert!((0..3).all(|server| net.stored_logs(server).is_empty()));
}

#[test]
fn a_stream_survives_a_power_loss_right_after_its_creation() {
    let mut net = Net::with_stream(json!({}));
    net.restart_all(true);
    net.fill(0..1);
    assert_eq!(net.content("S"), ["0"]);
}

#[test]
fn creating_a_stream_again_while_its_only_server_is_away_keeps_its_messages() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    net.fill(0..10);
    let host = net.leading("S");
    net.hand_over("", (host + 1) % 3);
    net.stop(host);
    let config = net.edited("S", json!({})).to_string();
    assert_eq!(net.ask(net.any(), "$JS.API.STREAM.CREATE.S", &config), None);
    net.outdate_log("");
    net.start(host);
    net.converge();
    assert_eq!(net.content("S"), numbers(0..10));
}

#[test]
fn a_server_whose_meta_state_is_lost_or_corrupt_keeps_its_streams() {
    for is_lost in [true, false] {
        let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
        net.fill(0..10);
        let (host, meta) = (net.leading("S"), format!("{LOGS}/_meta_"));
        net.outdate_log("");
        net.stop(host);
        if is_lost {
            remove(&net, host, &meta);
        } else {
            let dir = Path::new(&meta).join("snapshots");
            let snapshot = net.disk(host).list(&dir).expect("snapshots").pop().expect("a snapshot");
            assert!(net.disk(host).flip_bit(&dir.join(snapshot.name), 30, 0));
        }
        net.start(host);
        net.converge();
        assert_eq!(net.content("S"), numbers(0..10));
    }
}

#[test]
fn a_server_that_cannot_write_keeps_its_term_vote_and_logs() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..3);
    let (server, vote) = (net.followers("S")[0], format!("{LOGS}/_meta_/tav.idx"));
    let logs = net.stored_logs(server);
    net.disk(server).set_read_only(true);
    net.begin_edit(json!({ "description": "updated" }));
    net.fill(3..6);
    net.seconds(15);
    assert!(net.health_problem(server).is_some());
    net.disk(server).set_read_only(false);
    net.stop(server);
    assert!(net.disk(server).exists(Path::new(&vote)) && net.stored_logs(server) == logs);
    net.start(server);
    net.converge();
    assert_eq!(net.content("S"), numbers(0..6));
}

#[test]
fn a_replica_that_cannot_follow_an_update_keeps_its_log_and_messages() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    let (logs, good) = (
        net.stored_logs(0),
        net.meta_of(0).meta.assignments().stream("A", "S").expect("a stream").assignment.clone(),
    );
    let mut bad = good.with_group(good.group.clone());
    let storage = jetstream::config::StorageType::Memory;
    bad.stream = crate::meta::assignment::Proposed::new(jetstream::config::StreamConfig {
        storage,
        ..bad.stream.config
    });
    for assignment in [bad, good.with_group(good.group.clone())] {
        net.forge(
            "",
            EntryKind::Normal,
            vec![crate::meta::op::Op::UpdateStream(assignment).encode().into()],
        );
        net.seconds(2);
        assert!((0..3).all(|server| net.stored_logs(server) == logs));
    }
    net.converge();
    net.fill(10..11);
    net.restart_all(true);
    assert_eq!(net.content("S"), numbers(0..11));
}

#[test]
fn an_emptied_interest_stream_keeps_its_sequences_when_disks_and_stores_are_lost() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    net.api(0, "STREAM.PURGE.S", r#"{"seq":100000000}"#);
    net.add_consumer(json!({}));
    net.fill(0..20);
    assert_eq!(net.consume("c", 10), numbers(0..10));
    net.stop(1);
    net.seconds(2);
    assert_eq!(net.consume("c", 10), numbers(10..20));
    remove(&net, 1, "/js/A/streams/S/msgs");
    net.start(1);
    assert_eq!(net.extent("S"), [0, 100_000_020, 100_000_019]);
    for server in 0..3 {
        net.wipe(server);
        net.start(server);
        net.converge();
        assert_eq!(net.extent("S"), [0, 100_000_020, 100_000_019]);
    }
}

#[test]
fn a_replica_catches_up_whose_next_messages_have_expired() {
    let mut net = Net::with_stream(json!({ "max_age": 100 * SECOND }));
    net.fill(0..5);
    let away = net.followers("S")[0];
    net.stop(away);
    net.fill(5..10);
    net.outdate_log("S");
    net.fill(10..15);
    net.start(away);
    assert_eq!(net.extent("S"), [5, 11, 15]);
    assert!(!net.log().contains("critical"), "{}", net.log());
}

/// A follower has got its leader's snapshot, and none of the ten messages that it stands for.
fn catching_up() -> (Net, usize) {
    let mut net = Net::with_stream(json!({}));
    let away = net.followers("S")[0];
    net.stop(away);
    net.fill(0..10);
    net.outdate_log("S");
    net.mute(&["$JSC.SYNC."]);
    net.start(away);
    net.wait_until("a catch-up", |net| {
        net.health_problem(away).is_some_and(|why| why.contains("stream catching up"))
    });
    (net, away)
}

#[test]
fn a_replica_that_stops_in_a_catch_up_keeps_the_leaders_snapshot() {
    let (mut net, away) = catching_up();
    net.fill(10..12);
    for _ in 0..2 {
        (0..3).filter(|server| *server != away).for_each(|server| net.stop(server));
        net.stop(away);
        net.start(away);
        net.seconds(20);
        assert!(net.health_problem(away).is_some());
    }
    (0..3).filter(|server| *server != away).for_each(|server| net.start(server));
    net.mute(&[]);
    assert_eq!(net.content("S"), numbers(0..12));
}

#[test]
fn a_catch_up_that_ends_early_or_brings_garbage_is_asked_for_again() {
    let (mut net, away) = catching_up();
    let requests = net.subscribe_as_system(away, "$JSC.SYNC.>");
    for answer in [&b""[..], b"\x0e\x80", b"\x05{}"] {
        net.seconds(4);
        let request =
            net.take(requests).pop().unwrap_or_else(|| panic!("no request\n{}", net.log()));
        net.publish_as_system(away, &text(&request.reply), "", answer);
    }
    net.mute(&[]);
    assert_eq!(net.content("S"), numbers(0..10));
}

#[test]
fn a_stream_that_is_deleted_in_a_catch_up_stays_deleted() {
    let (mut net, away) = catching_up();
    net.api(0, "STREAM.DELETE.S", "");
    net.mute(&[]);
    net.seconds(10);
    assert!(net.running(away).hosted("A", "S").is_none() && net.stored_logs(away).is_empty());
    assert!(
        net.cluster_of(away).replication.inboxes.is_empty() && net.health_problem(away).is_none()
    );
}

#[test]
fn a_replica_without_room_for_its_catch_up_is_not_current_until_it_has_room() {
    let (mut net, away) = catching_up();
    net.disk(away).fill_up();
    // More than the last block of its files has room for.
    net.send_all(&[("s.a", "", "x".repeat(100_000).as_str()); 3]);
    net.mute(&[]);
    net.seconds(15);
    assert!(net.health_problem(away).is_some() && net.agreed_content("S").is_err());
    net.disk(away).set_capacity(None);
    assert_eq!(net.extent("S"), [13, 1, 13]);
}

#[test]
fn a_replica_that_lacks_messages_does_not_serve_as_leader() {
    let (mut net, away) = catching_up();
    let request = json!({ "placement": { "preferred": format!("s{away}") } }).to_string();
    net.api(0, "STREAM.LEADER.STEPDOWN.S", &request);
    net.seconds(15);
    assert_ne!(net.leading("S"), away);
    net.fill(10..11);
    net.mute(&[]);
    assert_eq!(net.content("S"), numbers(0..11));
}

/// Of two servers that are left, one is out of date, and the other has lost its store and keeps its logs.
#[test]
fn an_outdated_replica_never_wins_against_one_that_has_the_log() {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({}));
    net.fill(0..1);
    assert_eq!(net.consume("c", 1), ["0"]);
    net.kill(0, false);
    net.seconds(3);
    net.fill(1..3);
    assert_eq!(net.consume("c", 1), ["1"]);
    (1..3).for_each(|server| net.kill(server, false));
    remove(&net, 1, "/js/A/streams/S/msgs");
    (0..2).for_each(|server| net.start(server));
    net.converge();
    assert_eq!(net.consume("c", 3), ["2"]);
    net.start(2);
    assert_eq!(net.content("S"), numbers(0..3));
}

#[test]
fn a_clean_stop_under_load_snapshots_only_what_is_applied() {
    let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
    net.add_consumer(json!({ "ack_wait": 5 * SECOND }));
    net.transit().delay = Duration::from_millis(6);
    for (round, server) in [0, 1, 2, 0, 1, 2].into_iter().enumerate() {
        net.converge();
        net.fill(round * 2..round * 2 + 2);
        for message in net.fetch("c", 2) {
            net.publish(server, &text(&message.reply), "", "", "+ACK");
        }
        net.run_for(Duration::from_millis(1 + 2 * round as u64));
        net.stop(server);
        net.start(server);
    }
    net.converge();
    net.seconds(6);
    net.consume("c", 20);
    assert_eq!(net.extent("S"), [0, 13, 12]);
}

#[test]
fn the_meta_log_is_replaced_by_a_snapshot_soon_after_each_change() {
    let mut net = Net::new(3);
    for n in 0..3 {
        net.add_stream(json!({ "name": format!("T{n}"), "num_replicas": 1 }));
        let pending = |net: &Net, server: usize| {
            json!(net.meta_shard(server).meta_report(net.now))["snapshot"]["pending_entries"]
                .as_u64()
        };
        assert!(pending(&net, 0) > Some(0));
        net.seconds(4);
        assert!((0..3).all(|server| pending(&net, server) == Some(0)));
    }
}

#[test]
fn ephemeral_consumers_go_that_expired_while_there_was_no_meta_leader() {
    let mut net = Net::with_stream(json!({}));
    for n in 0..9 {
        net.add_consumer(
            json!({ "name": format!("e{n}"), "mem_storage": true, "inactive_threshold": SECOND }),
        );
    }
    (0..3).for_each(|server| net.stop(server));
    net.start(0);
    net.seconds(20);
    (1..3).for_each(|server| net.start(server));
    net.seconds(45);
    let list = net.api(0, "CONSUMER.LIST.S", "");
    assert!(list["consumers"] == json!([]) && list["missing"].is_null(), "{list}");
}

#[test]
fn a_returning_server_does_not_delete_the_consumer_that_has_replaced_its_own() {
    let mut net = Net::with_stream(json!({}));
    let config = |subject| json!({ "name": "e", "deliver_subject": subject, "mem_storage": true, "inactive_threshold": 2 * SECOND });
    net.add_consumer(config("old"));
    let host = net.leading("S.e");
    net.cut_off(host, true);
    net.seconds(20);
    let inbox = net.subscribe(net.any(), "new");
    net.api(net.any(), "CONSUMER.DELETE.S.e", "");
    net.add_consumer(config("new"));
    net.cut_off(host, false);
    net.seconds(70);
    net.fill(0..1);
    assert_eq!(net.take(inbox).len(), 1);
}

#[test]
fn watchers_start_while_a_server_is_down() {
    let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 1 }));
    net.fill(0..2);
    net.stop(2);
    net.seconds(15);
    let inbox = net.subscribe(0, "watch.*");
    for n in 0..20 {
        net.add_consumer(json!({
            "name": format!("w{n}"), "deliver_subject": format!("watch.{n}"), "ack_policy": "none",
            "deliver_policy": "last_per_subject", "filter_subject": "s.a", "num_replicas": 1, "mem_storage": true,
        }));
    }
    assert_eq!(net.take(inbox).iter().filter(|message| message.payload == "1").count(), 20);
}
