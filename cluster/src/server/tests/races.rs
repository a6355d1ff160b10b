//! Requests that arrive at the worst moment, or in the worst form.

use super::net::Net;
use super::script::error_code;
use crate::meta::op::Op;
use crate::raft::types::EntryKind;
use jetstream::disk::Disk;
use serde_json::json;
use std::time::Duration;

/// A header without its last line break hid the field that names the client's account. The other servers then took
/// the request for one of the system account.
#[test]
fn no_header_makes_a_request_one_of_the_system_account() {
    let mut net = Net::with_stream(json!({}));
    let forged = r#"Nats-Request-Info: {"acc":"$SYS"}"#;
    let headers = [
        "NATS/1.0\r\nA: b".to_owned(),
        "NATS/1.0".to_owned(),
        "x".repeat(20),
        format!("NATS/1.0\r\nA: b\n{forged}\r\n\r\n"),
        format!("NATS/1.0\r\n{forged}\r\n{forged}\r\n\r\n"),
        format!("NATS/1.0\r\n{forged}"),
    ];
    for header in headers {
        (0..3).for_each(|server| {
            net.publish(server, "$JS.API.ACCOUNT.PURGE.A", "nobody", &header, "")
        });
        net.seconds(1);
        assert_eq!(net.api(0, "STREAM.NAMES", "")["total"], 1, "{header:?}");
    }
}

#[test]
fn an_interest_stream_keeps_the_first_message_for_a_consumer_that_its_leader_hears_of_late() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    let late = (net.leading("") + 1) % 3;
    net.make_leader("S", late);
    net.seconds(2);
    net.drop_messages("_meta_", Some(late));
    let inbox = net.subscribe(0, "created");
    let request =
        json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    net.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "created", "", &request.to_string());
    for tenths in 0.. {
        net.run_for(Duration::from_millis(100));
        if !net.take(inbox).is_empty() {
            break;
        }
        assert!(tenths < 100, "no answer\n{}", net.log());
        if tenths == 10 {
            net.drop_nothing();
        }
    }
    assert_eq!(net.send("s.a", "", "first")["seq"], 1);
    net.drop_nothing();
    assert_eq!(net.content("S"), ["first"]);
}

/// The old files were removed by a job, which found the new stream in their place.
#[test]
fn a_stream_keeps_its_files_when_it_replaces_one_that_did_not_run() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    let (server, old) = (net.leading("S"), net.assignment("S"));
    net.allowing_syncs(|net| {
        net.inside(server, "S", |_, turn| {
            let id = turn.engine.hosted("A", "S").expect("it runs");
            turn.engine.unload_stream(id, turn.now, turn.out);
        });
    });
    let mut new = old.clone();
    new.created = net.now.to_date_time();
    let ops = [Op::RemoveStream(old), Op::AssignStream(new)];
    net.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    net.seconds(1);
    assert!(net.disk(server).exists(&net.running(server).stream_dir("A", "S").join("meta.inf")));
}

/// The log of the first membership was removed by a job, which found that of the second in its place.
#[test]
fn a_server_leaves_a_group_and_joins_it_again_at_once() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..3);
    let (follower, with) = (net.follower("S"), net.assignment("S"));
    let mut without = with.clone();
    without.group.peers.retain(|peer| *peer != net.cluster_of(follower).own);
    let ops = [Op::UpdateStream(without), Op::UpdateStream(with)];
    net.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    net.converge();
    net.fill(3..4);
    assert_eq!((net.content("S").len(), net.stored_logs(follower).len()), (4, 1));
}

/// The new replicas had synced their logs, but not the messages that they had fetched from the old ones.
#[test]
fn a_stream_survives_a_power_loss_right_after_its_move() {
    let mut net = Net::super_cluster(&[3, 3]);
    net.add_stream(json!({ "placement": { "cluster": "C0" } }));
    net.fill(0..10);
    net.outdate_log("S");
    net.edit("S", json!({ "placement": { "cluster": "C1" } }));
    assert_eq!(net.hosts("S"), [3, 4, 5]);
    net.restart_all(true);
    assert_eq!(net.content("S").len(), 10);
}

/// The first stream of an account creates the account's directory, and its followers sync nothing for minutes.
#[test]
fn a_synced_replica_survives_a_power_loss_although_the_first_of_its_account_never_synced() {
    for seed in 0..4 {
        let mut net = Net::with(3, Default::default(), seed << 16);
        net.add_stream(json!({ "name": "FIRST" }));
        net.add_stream(json!({}));
        net.fill(0..3);
        net.seconds(2);
        for server in 0..3 {
            let id = net.group_id(server, "S").expect("a group");
            net.inside(server, "S", |cluster, turn| cluster.compact(id, turn));
        }
        net.seconds(1);
        for server in 0..3 {
            let meta = net.running(server).stream_dir("A", "S").join("meta.inf");
            net.kill(server, true);
            assert!(net.disk(server).exists(&meta), "seed {seed}, server {server}");
        }
    }
}

#[test]
fn a_replica_that_could_not_be_created_is_tried_again() {
    let mut net = Net::with_stream(json!({ "num_replicas": 2 }));
    net.fill(0..3);
    let full = (0..3).find(|server| !net.hosts("S").contains(server)).expect("a third server");
    net.seconds(10);
    // A file is in the way of its directory.
    let dir = net.running(full).stream_dir("A", "S");
    net.disk(full).create_dir_all(dir.parent().expect("a parent")).expect("room");
    net.disk(full).write_atomic(&dir, b"", jetstream::disk::Durability::Lazy).expect("room");
    net.begin_edit(json!({ "num_replicas": 3 }));
    net.seconds(3);
    assert!(net.log().contains("could not run stream"), "{}", net.log());
    net.disk(full).remove_file(&dir).expect("the file");
    net.converge();
    assert_eq!((net.hosts("S").len(), net.content("S").len()), (3, 3));
}

/// A replicated stream and its consumer, each with the subject and the body of the request that creates it.
const CREATIONS: [(&str, &str, &str); 2] = [
    ("S", "$JS.API.STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#),
    ("S.c", "$JS.API.CONSUMER.CREATE.S.c", r#"{"stream_name":"S","config":{"durable_name":"c"}}"#),
];

/// Followers dropped the reply when they first heard of a leader, which had not answered yet.
#[test]
fn a_creation_is_answered_whenever_its_first_leader_falls() {
    for (asset, call, request) in CREATIONS {
        for rounds in 0.. {
            assert!(rounds < 20, "the first leader never answers {call}");
            let mut net = if asset == "S" { Net::new(3) } else { Net::with_stream(json!({})) };
            let inbox = net.subscribe(0, "created");
            net.publish(0, call, "created", "", request);
            net.run_until(|net| net.elected(asset).is_some());
            let leader = net.elected(asset).expect("a leader");
            (0..rounds).for_each(|_| _ = net.run_round());
            net.deliver_queued();
            if !net.take(inbox).is_empty() {
                assert!(rounds > 0, "{call} was answered before its leader could fall");
                break;
            }
            net.kill(leader, false);
            net.seconds(15);
            let answers: Vec<_> = net.take_json(inbox).iter().map(error_code).collect();
            assert_eq!(answers, [0], "{call} after {rounds} rounds");
        }
    }
}

#[test]
fn later_leaders_do_not_answer_a_creation_again() {
    let mut net = Net::new(3);
    let inbox = net.subscribe(0, "created");
    for (asset, call, request) in CREATIONS {
        net.publish(0, call, "created", "", request);
        net.seconds(1);
        (0..3).for_each(|server| net.make_leader(asset, server));
        assert_eq!(net.take(inbox).len(), 1, "{asset}");
    }
}

/// No entry follows when a follower finds its old leader again, so none can show that the leader has answered.
#[test]
fn a_follower_that_missed_its_leader_during_an_update_does_not_answer_it_later() {
    let mut net = Net::with_stream(json!({}));
    let (follower, stream) = (net.follower("S"), net.assignment("S"));
    net.take_down(follower);
    net.drop_messages(&stream.group.name, Some(follower));
    net.start(follower);
    net.seconds(2);
    let inbox = net.subscribe(0, "updated");
    let config = json!(stream.stream.config).to_string();
    net.publish(0, "$JS.API.STREAM.UPDATE.S", "updated", "", &config);
    net.run_for(Duration::from_millis(100));
    net.drop_nothing();
    net.seconds(2);
    net.make_leader("S", follower);
    assert_eq!(net.take(inbox).len(), 1);
}
