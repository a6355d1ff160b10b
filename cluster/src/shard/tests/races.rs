//! Requests that arrive at the worst moment, or in the worst form.

use super::script::error_code;
use super::test_cluster::TestCluster;
use crate::meta::op::Op;
use crate::raft::types::EntryKind;
use jetstream::disk::Disk;
use serde_json::json;
use std::time::Duration;

/// A header without its last line break hid the field that names the client's account. The other servers then took
/// the request for one of the system account.
#[test]
fn no_header_makes_a_request_one_of_the_system_account() {
    let mut cluster = TestCluster::with_stream(json!({}));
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
            cluster.publish(server, "$JS.API.ACCOUNT.PURGE.A", "nobody", &header, "")
        });
        cluster.seconds(1);
        assert_eq!(cluster.api(0, "STREAM.NAMES", "")["total"], 1, "{header:?}");
    }
}

#[test]
fn an_interest_stream_keeps_the_first_message_for_a_consumer_that_its_leader_hears_of_late() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    let late = (cluster.leading("") + 1) % 3;
    cluster.make_leader("S", late);
    cluster.seconds(2);
    cluster.drop_messages("_meta_", Some(late));
    let inbox = cluster.subscribe(0, "created");
    let request =
        json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    cluster.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "created", "", &request.to_string());
    for tenths in 0.. {
        cluster.run_for(Duration::from_millis(100));
        if !cluster.take(inbox).is_empty() {
            break;
        }
        assert!(tenths < 100, "no answer\n{}", cluster.log());
        if tenths == 10 {
            cluster.drop_nothing();
        }
    }
    assert_eq!(cluster.send("s.a", "", "first")["seq"], 1);
    cluster.drop_nothing();
    assert_eq!(cluster.content("S"), ["first"]);
}

/// The old files were removed by a job, which found the new stream in their place.
#[test]
fn a_stream_keeps_its_files_when_it_replaces_one_that_did_not_run() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    let (server, old) = (cluster.leading("S"), cluster.assignment("S"));
    cluster.allowing_syncs(|cluster| {
        cluster.inside(server, "S", |_, cx| {
            let id = cx.engine.hosted("A", "S").expect("it runs");
            cx.engine.unload_stream(id, cx.now, cx.out);
        });
    });
    let mut new = old.clone();
    new.created = cluster.now.to_date_time();
    let ops = [Op::RemoveStream(old), Op::AssignStream(new)];
    cluster.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    cluster.seconds(1);
    assert!(
        cluster.disk(server).exists(
            &cluster.running(server).engine().files().stream_dir("A", "S").join("meta.inf")
        )
    );
}

/// The log of the first membership was removed by a job, which found that of the second in its place.
#[test]
fn a_server_leaves_a_group_and_joins_it_again_at_once() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let (follower, with) = (cluster.follower("S"), cluster.assignment("S"));
    let mut without = with.clone();
    without.group.peers.retain(|peer| *peer != cluster.cluster_of(follower).own);
    let ops = [Op::UpdateStream(without), Op::UpdateStream(with)];
    cluster.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    cluster.converge();
    cluster.fill(3..4);
    assert_eq!((cluster.content("S").len(), cluster.stored_logs(follower).len()), (4, 1));
}

/// The new replicas had synced their logs, but not the messages that they had fetched from the old ones.
#[test]
fn a_stream_survives_a_power_loss_right_after_its_move() {
    let mut cluster = TestCluster::super_cluster(&[3, 3]);
    cluster.add_stream(json!({ "placement": { "cluster": "C0" } }));
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.edit("S", json!({ "placement": { "cluster": "C1" } }));
    assert_eq!(cluster.hosts("S"), [3, 4, 5]);
    cluster.restart_all(true);
    assert_eq!(cluster.content("S").len(), 10);
}

/// The first stream of an account creates the account's directory, and its followers sync nothing for minutes.
#[test]
fn a_synced_replica_survives_a_power_loss_although_the_first_of_its_account_never_synced() {
    for seed in 0..4 {
        let mut servers = TestCluster::with(3, Default::default(), seed << 16);
        servers.add_stream(json!({ "name": "FIRST" }));
        servers.add_stream(json!({}));
        servers.fill(0..3);
        servers.seconds(2);
        for server in 0..3 {
            let id = servers.group_id(server, "S").expect("a group");
            servers
                .inside(server, "S", |cluster, cx| cluster.assets.replicas_mut().compact(id, cx));
        }
        servers.seconds(1);
        for server in 0..3 {
            let meta =
                servers.running(server).engine().files().stream_dir("A", "S").join("meta.inf");
            servers.kill(server, true);
            servers.replay_journal(server);
            assert!(servers.disk(server).exists(&meta), "seed {seed}, server {server}");
        }
    }
}

#[test]
fn a_replica_that_could_not_be_created_is_tried_again() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.fill(0..3);
    let full = (0..3).find(|server| !cluster.hosts("S").contains(server)).expect("a third server");
    cluster.seconds(10);
    // A file is in the way of its directory.
    let dir = cluster.running(full).engine().files().stream_dir("A", "S");
    cluster.disk(full).create_dir_all(dir.parent().expect("a parent")).expect("room");
    cluster.disk(full).write_atomic(&dir, b"", jetstream::disk::Durability::Lazy).expect("room");
    cluster.begin_edit(json!({ "num_replicas": 3 }));
    cluster.seconds(3);
    assert!(cluster.log().contains("could not run stream"), "{}", cluster.log());
    cluster.disk(full).remove_file(&dir).expect("the file");
    cluster.converge();
    assert_eq!((cluster.hosts("S").len(), cluster.content("S").len()), (3, 3));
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
            let mut cluster = if asset == "S" {
                TestCluster::new(3)
            } else {
                TestCluster::with_stream(json!({}))
            };
            let inbox = cluster.subscribe(0, "created");
            cluster.publish(0, call, "created", "", request);
            cluster.run_until(|cluster| cluster.elected(asset).is_some());
            let leader = cluster.elected(asset).expect("a leader");
            (0..rounds).for_each(|_| _ = cluster.run_round());
            cluster.deliver_queued();
            if !cluster.take(inbox).is_empty() {
                assert!(rounds > 0, "{call} was answered before its leader could fall");
                break;
            }
            cluster.kill(leader, false);
            cluster.seconds(15);
            let responses: Vec<_> = cluster.take_json(inbox).iter().map(error_code).collect();
            assert_eq!(responses, [0], "{call} after {rounds} rounds");
        }
    }
}

#[test]
fn later_leaders_do_not_answer_a_creation_again() {
    let mut cluster = TestCluster::new(3);
    let inbox = cluster.subscribe(0, "created");
    for (asset, call, request) in CREATIONS {
        cluster.publish(0, call, "created", "", request);
        cluster.seconds(1);
        (0..3).for_each(|server| cluster.make_leader(asset, server));
        assert_eq!(cluster.take(inbox).len(), 1, "{asset}");
    }
}

/// No entry follows when a follower finds its old leader again, so none can show that the leader has answered.
#[test]
fn a_follower_that_missed_its_leader_during_an_update_does_not_answer_it_later() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let (follower, stream) = (cluster.follower("S"), cluster.assignment("S"));
    cluster.take_down(follower);
    cluster.drop_messages(&stream.group.name, Some(follower));
    cluster.start(follower);
    cluster.seconds(2);
    let inbox = cluster.subscribe(0, "updated");
    let config = json!(stream.stream.config).to_string();
    cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "updated", "", &config);
    cluster.run_for(Duration::from_millis(100));
    cluster.drop_nothing();
    cluster.seconds(2);
    cluster.make_leader("S", follower);
    assert_eq!(cluster.take(inbox).len(), 1);
}

/// Workers that start together each ask for their consumer, and create it if it is missing.
#[test]
fn every_info_request_gets_a_reply_while_its_asset_is_created() {
    let millis = std::time::Duration::from_millis;
    for replicas in [1, 3] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.transit().delay = millis(1);
        cluster.transit().delays_commands = false;
        cluster.transit().job_time.extend((0..3).map(|server| (server, millis(5))));
        let stream = json!({ "name": "T", "num_replicas": replicas });
        let config = json!({ "durable_name": "d", "num_replicas": replicas });
        let consumer = json!({ "stream_name": "S", "config": config });
        for (create, body, info) in [
            ("STREAM.CREATE.T", stream, "STREAM.INFO.T"),
            ("CONSUMER.CREATE.S.d", consumer, "CONSUMER.INFO.S.d"),
        ] {
            cluster.publish(0, &format!("$JS.API.{create}"), "created", "", &body.to_string());
            let mut clients = Vec::new();
            for n in 0..100 {
                let reply = format!("{info}.{n}");
                clients.push(cluster.subscribe(n % 3, &reply));
                cluster.publish(n % 3, &format!("$JS.API.{info}"), &reply, "", "");
                cluster.run_for(millis(1) / 2);
            }
            cluster.seconds(1);
            let first = |client| cluster.take_json(client).first().map(error_code);
            let codes: Vec<_> = clients.into_iter().map(first).collect();
            let is_true = |code: &Option<u64>| matches!(code, Some(0 | 10014 | 10059));
            assert!(codes.iter().all(is_true), "{info}, {replicas}: {codes:?}");
            assert_eq!(codes.last(), Some(&Some(0)));
        }
    }
}
