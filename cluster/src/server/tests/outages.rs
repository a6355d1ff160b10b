//! Servers that are away or have lost files: what the API says meanwhile, and what they have when they return.

use super::net::{Net, Profile};
use super::operator::{assert_has, assert_refused, durable, peers_in};
use super::script::{SECOND, numbers};
use crate::replica::stream::StreamOp;
use crate::server::{MetaCompaction, Settings};
use jetstream::disk::{Disk, Durability};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

fn group_dir(net: &mut Net, asset: &str) -> PathBuf {
    Path::new("/js/$SYS/_js_")
        .join(net.info(asset)["cluster"]["raft_group"].as_str().expect("a name"))
}

fn leads_nowhere(net: &Net) -> bool {
    (0..net.servers())
        .filter(|server| net.runs(*server))
        .all(|server| net.running(server).leader_counts().0 == 0)
}

#[test]
fn groups_without_a_quorum_have_no_leader_and_the_api_says_so() {
    let mut net = Net::new(3);
    let elections = net.subscribe(0, "$JS.EVENT.ADVISORY.*.LEADER_ELECTED.>");
    net.add_stream(json!({ "num_replicas": 2 }));
    net.add_consumer(json!({}));
    let advised: Vec<Value> =
        net.take_json(elections).iter().map(|advisory| advisory["leader"].clone()).collect();
    assert_eq!(advised, ["S", "S.c"].map(|asset| format!("s{}", net.leader(asset))));

    let (survivor, follower) = (net.leader("S"), net.follower("S"));
    net.make_meta_leader(follower);
    net.stop(follower);
    net.seconds(25);
    assert!(net.meta_leader().is_some() && leads_nowhere(&net));
    assert_refused(&net.info("S.c"), 10008, "");

    net.stop(3 - survivor - follower);
    net.seconds(25);
    assert_eq!(net.meta_leader(), None);
    for (call, request) in [
        ("INFO", Value::Null),
        ("STREAM.CREATE.T", json!({ "name": "T" })),
        ("STREAM.UPDATE.T", json!({ "name": "T" })),
        ("STREAM.DELETE.S", Value::Null),
        ("STREAM.PURGE.S", Value::Null),
        ("STREAM.MSG.DELETE.S", json!({ "seq": 1 })),
        ("STREAM.LIST", Value::Null),
        ("CONSUMER.CREATE.S.d", json!({ "stream_name": "S", "config": { "name": "d" } })),
        ("CONSUMER.DELETE.S.d", Value::Null),
        ("CONSUMER.INFO.S.d", Value::Null),
        ("CONSUMER.LIST.S", Value::Null),
    ] {
        assert_refused(&net.call(call, request), 10008, "temporarily unavailable");
    }
}

#[test]
fn infos_show_a_server_as_offline_while_it_is_away() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..5);
    net.make_leader("S", 2);
    net.take_down(2);
    let replicas = |net: &mut Net| {
        let meta = json!(net.meta_shard(net.meta_leader().expect("a leader")).meta_report(net.now));
        [net.info("S")["cluster"]["replicas"].clone(), meta["replicas"].clone()]
    };
    for restarts in [false, true] {
        if restarts {
            [0, 1].into_iter().for_each(|server| net.stop(server));
            [0, 1].into_iter().for_each(|server| net.start(server));
            net.seconds(15);
        }
        net.fill(5..6);
        for sorted in replicas(&mut net) {
            assert_has!(sorted[0], { "current": true, "offline": null });
            assert_has!(sorted[1], { "name": "s2", "current": false, "offline": true });
        }
    }
    net.start(2);
    net.seconds(10);
    for sorted in replicas(&mut net) {
        assert_has!(sorted[1], { "current": true, "offline": null });
    }
}

#[test]
fn assets_whose_servers_are_all_offline_are_listed_as_missing_and_can_only_be_deleted() {
    let mut net = Net::super_cluster(&[3, 2]);
    net.add_stream(json!({}));
    net.add_stream(json!({ "name": "GONE", "num_replicas": 2, "placement": { "cluster": "C1" } }));
    net.try_consumer("GONE", durable("c", json!({})));
    [3, 4].into_iter().for_each(|server| net.take_down(server));
    let before = net.now;
    assert_has!(net.call("STREAM.LIST", Value::Null), { "missing": ["GONE"] });
    assert_has!(net.call("CONSUMER.LIST.GONE", Value::Null), { "missing": ["c"] });
    assert!(net.now.saturating_since(before) < Duration::from_millis(100), "nobody is waited for");
    for (asset, code, delete) in
        [("GONE.c", 10119, "CONSUMER.DELETE.GONE.c"), ("GONE", 10118, "STREAM.DELETE.GONE")]
    {
        assert_refused(&net.info(asset), code, "offline");
        assert_refused(&net.try_update(asset, json!({ "num_replicas": 1 })), code, "offline");
        net.call_ok(delete, Value::Null);
    }
    assert_refused(&net.info("GONE"), 10059, "");

    [3, 4].into_iter().for_each(|server| net.start(server));
    net.add_consumer(json!({ "num_replicas": 1 }));
    let host = net.leader("S.c");
    net.take_down(host);
    assert_refused(&net.try_update("S.c", json!({ "num_replicas": 3 })), 10119, "offline");
}

#[test]
fn every_server_shows_those_of_a_lost_cluster_as_offline() {
    let mut net = Net::super_cluster(&[3, 2]);
    net.make_meta_leader(0);
    [3, 4].into_iter().for_each(|server| net.kill(server, false));
    net.seconds(160);
    for server in 0..3 {
        let replicas = net.meta_shard(server).meta_report(net.now).expect("a report").replicas;
        let offline =
            replicas.into_iter().filter(|replica| replica.offline).map(|replica| replica.name);
        assert_eq!(offline.collect::<Vec<_>>(), ["s3", "s4"]);
    }
}

#[test]
fn a_server_that_is_behind_with_the_assignments_does_not_deny_a_new_consumer() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s1"] } }));
    net.make_meta_leader(2);
    net.drop_messages("_meta_", Some(0));
    net.add_consumer(json!({}));
    assert_eq!(net.call_at_once(&[("CONSUMER.INFO.S.c".to_owned(), Value::Null)]), [0]);
}

#[test]
fn a_single_replica_returns_with_its_latest_stream_and_consumer() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s1"] } }));
    net.add_consumer(json!({}));
    net.fill(100..110);
    net.call_ok("STREAM.DELETE.S", Value::Null);
    net.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s1"] } }));
    net.add_consumer(json!({ "ack_wait": 2 * SECOND }));
    for (round, restarts_all) in [false, true].into_iter().enumerate() {
        net.fill(round * 3..round * 3 + 3);
        assert_eq!(net.consume("c", 10), numbers(round * 3..round * 3 + 3));
        net.stop(1);
        if restarts_all {
            net.restart_all(false)
        } else {
            net.start(1)
        }
        net.seconds(8);
        assert_has!(net.call("STREAM.LIST", Value::Null)["streams"][0], { "state": { "messages": round * 3 + 3 } });
        assert_has!(net.info("S.c"), { "ack_floor": { "consumer_seq": round * 3 + 3 } });
    }
    net.call_ok("CONSUMER.DELETE.S.c", Value::Null);
    net.restart_all(false);
    assert_refused(&net.info("S.c"), 10014, "");
}

#[test]
fn a_returning_server_ends_up_with_the_assets_that_exist_now() {
    for (is_down, by_snapshot) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut net = Net::with_stream(json!({}));
        net.fill(0..5);
        for name in ["c", "deleted"] {
            net.add_consumer(durable(name, json!({})));
        }
        net.consume("c", 5);
        for name in ["DELETED", "RECREATED"] {
            net.add_stream(json!({ "name": name }));
            net.send(name, "", "old");
        }
        if is_down {
            net.kill(2, false)
        } else {
            net.cut_off(2, true)
        }
        net.seconds(12);

        for call in [
            "STREAM.DELETE.DELETED",
            "STREAM.DELETE.RECREATED",
            "CONSUMER.DELETE.S.c",
            "CONSUMER.DELETE.S.deleted",
        ] {
            net.call_ok(call, Value::Null);
        }
        net.add_stream(json!({ "name": "PASSING" }));
        net.try_consumer("PASSING", durable("c", json!({})));
        net.call_ok("STREAM.DELETE.PASSING", Value::Null);
        net.add_stream(json!({ "name": "RECREATED", "storage": "memory" }));
        net.update("RECREATED", json!({ "subjects": ["updated"] }));
        net.send("updated", "", "new");
        net.add_consumer(json!({}));
        net.consume("c", 1);
        if by_snapshot {
            net.discard_log(None);
        }
        if is_down {
            net.start(2)
        } else {
            net.cut_off(2, false)
        }

        for restarts in [false, true] {
            if restarts {
                net.kill(2, false);
                net.start(2);
            }
            net.seconds(12);
            assert_eq!(net.settled("RECREATED"), [0, 1, 2]);
            assert_eq!(net.content("RECREATED"), ["new"]);
            net.assert_on_replicas(
                "S.c",
                json!({ "ack_floor": { "stream_seq": 1 }, "delivered": { "stream_seq": 1 } }),
            );
            assert_eq!(
                ["DELETED", "PASSING", "S.deleted"].map(|asset| net.hosts(asset).len()),
                [0; 3]
            );
            assert_eq!(net.health_problem(2), None);
        }
        net.make_leader("RECREATED", 2);
        assert_has!(net.info("RECREATED")["config"], { "storage": "memory", "subjects": ["updated"] });
    }
}

/// `meta_compact` and `meta_compact_size` once had no effect.
#[test]
fn the_meta_log_is_compacted_when_it_passes_a_configured_threshold() {
    for thresholds in
        [MetaCompaction { entries: 8, bytes: 0 }, MetaCompaction { entries: 0, bytes: 7_000 }]
    {
        let mut net = Net::new(3);
        net.seconds(5);
        (0..3).for_each(|server| {
            net.drive_all(server, |shard, _, _| shard.set_meta_compaction(thresholds))
        });
        let pending = |net: &Net| {
            json!(net.meta_shard(0).meta_report(net.now))["snapshot"]["pending_entries"].clone()
        };
        for (streams, entries) in [(0..3, 3), (3..12, 0)] {
            streams.for_each(|n| {
                net.add_stream(json!({ "name": format!("S{n}"), "num_replicas": 1 }))
            });
            net.seconds(70);
            assert_eq!(pending(&net), entries, "{thresholds:?}");
        }
    }
}

#[test]
fn a_replica_that_catches_up_gets_deletions_and_message_ids() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..2);
    net.update("S", json!({ "subjects": ["s.>", "t"] }));
    net.make_leader("S", 2);
    net.take_down(2);
    net.fill(2..20);
    net.send("s.a", "Nats-Msg-Id: once", "20");
    let delete = |net: &mut Net, sequence: u64| {
        net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": sequence }))
    };
    for sequence in [1, 10, 11] {
        delete(&mut net, sequence);
    }
    net.discard_log(Some("S"));
    delete(&mut net, 20);
    net.fill(21..25);
    let state = net.info("S")["state"].clone();
    net.start(2);
    let expected = [numbers(1..9), numbers(11..19), numbers(20..25)].concat();
    assert_eq!(net.content("S"), expected);
    net.settled("S");
    net.make_leader("S", 2);
    assert_eq!(net.info("S")["state"], state);
    assert_has!(net.send("s.a", "Nats-Msg-Id: once", "again"), { "seq": 21, "duplicate": true });
    net.restart_all(false);
    assert_eq!(net.content("S"), expected);
}

#[test]
fn a_replica_is_unhealthy_while_it_catches_up_and_follows_a_purge_meanwhile() {
    let mut net = Net::with_stream(json!({}));
    net.take_down(2);
    net.fill(0..10);
    net.discard_log(Some("S"));
    net.drop_messages("$JSC.SYNC", None);
    net.start(2);
    net.seconds(5);
    assert!(net.health_problem(2).is_some_and(|problem| problem.contains("stream catching up")));
    net.call_ok("STREAM.PURGE.S", Value::Null);
    net.drop_nothing();
    net.settled("S");
    net.seconds(5);
    assert_eq!(net.health_problem(2), None);
    net.make_leader("S", 2);
    assert_has!(net.info("S")["state"], { "messages": 0, "first_seq": 11 });
}

#[test]
fn a_catch_up_sends_a_run_of_missing_sequences_as_one_entry() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    net.call_ok("STREAM.PURGE.S", json!({ "seq": 1_000_000 }));
    net.restart_all(false);
    net.send_all(&[("s.a", "", "0"), ("s.a", "", ""), ("s.a", "", "2")]);
    let wiretap = net.subscribe_as_system(0, "$JSC.R.*");
    net.update("S", json!({ "num_replicas": 3 }));
    net.settled("S");
    assert_eq!(net.content("S"), ["0", "", "2"]);
    assert_has!(net.info("S")["state"], { "first_seq": 1_000_000 });
    let sent = net.take(wiretap).len();
    assert!(
        (2 * 4..=2 * 5).contains(&sent),
        "{sent}: for each, a gap at most, the messages and the end"
    );

    net.take_down(2);
    net.fill(0..100);
    net.discard_log(Some("S"));
    net.call_ok("STREAM.PURGE.S", Value::Null);
    net.fill(100..105);
    net.start(2);
    assert_eq!(net.content("S"), numbers(100..105));
    assert_eq!(net.take(wiretap).len(), 2, "the gap and the end");
}

/// Asks the leader of `S` for messages as a replica would; returns the subscription for them.
fn request_catch_up(net: &mut Net, request: Value) -> usize {
    let inbox = format!("wiretap.{}", net.now.nanos());
    let (client, sync) = (net.subscribe_as_system(0, &inbox), net.assignment("S").sync);
    net.publish_as_system(0, &sync, &inbox, request.to_string().as_bytes());
    net.seconds(1);
    client
}

#[test]
fn a_leader_serves_a_catch_up_only_from_what_it_has_applied() {
    let mut net = Net::with_stream(json!({}));
    net.send("s.b", "", "first");
    net.fill(2..100);
    net.send("s.b", "", "last");
    net.call_ok("STREAM.PURGE.S", json!({ "filter": "s.a" }));
    let request = |sequence: u64, applied: u64| json!({ "peer": "peer", "first_seq": sequence, "last_seq": sequence, "delete_ranges": true, "min_applied": applied });
    for is_last_deleted in [false, true] {
        if is_last_deleted {
            net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 100 }));
        }
        let client = request_catch_up(&mut net, request(5, 0));
        let [gap, end] = &net.take(client)[..] else { panic!("not two entries") };
        assert!(matches!(StreamOp::decode(&gap.payload), Ok(StreamOp::Gap { first: 5, count: 1 })));
        assert!(end.payload.is_empty());
    }
    for (applied, entries) in [(1, 2), (1_000, 0)] {
        let client = request_catch_up(&mut net, request(1, applied));
        assert_eq!(net.take(client).len(), entries);
    }
}

/// `max_outstanding_catchup` once had no effect.
#[test]
fn a_catch_up_keeps_to_its_window_and_ends_when_the_replica_reports_an_error() {
    let mut net = Net::with(3, Settings { max_catch_up_bytes: 1_024, ..Settings::default() }, 0);
    net.add_stream(json!({}));
    net.take_down(2);
    let body = "x".repeat(2_048);
    net.send_all(&[("s.a", "", body.as_str()); 20]);
    let client =
        request_catch_up(&mut net, json!({ "peer": "peer", "first_seq": 1, "last_seq": 20 }));
    for acknowledgement in ["", "an error"] {
        let [message] = &net.take(client)[..] else { panic!("not one message under way") };
        net.publish_as_system(
            0,
            &super::script::text(&message.reply),
            "",
            acknowledgement.as_bytes(),
        );
        net.seconds(1);
    }
    assert!(net.take(client).is_empty());
    assert!(!net.server_subscriptions().iter().any(|subject| subject.starts_with("$JSC.ACK.")));

    net.discard_log(Some("S"));
    net.start(2);
    assert_eq!(net.content("S").len(), 20);
    assert!(net.log().contains("Catchup for stream 'A > S' complete"));
}

#[test]
fn a_replica_refuses_a_catch_up_entry_that_is_out_of_order() {
    use jetstream::stream::Agreed;
    for storage in ["file", "memory"] {
        let mut net = Net::with_stream(json!({ "storage": storage }));
        net.take_down(2);
        net.fill(0..1);
        net.discard_log(Some("S"));
        let (leader, sync) = (net.leader("S"), net.assignment("S").sync);
        net.drop_messages(&sync, Some(leader));
        let requests = net.subscribe_as_system(2, &sync);
        net.start(2);
        net.seconds(5);
        let inbox = super::script::text(&net.take(requests).pop().expect("a request").reply);
        let skip = StreamOp::Message(Agreed { after: 10, ..Agreed::default() })
            .encode()
            .expect("an entry");
        let errors = net.subscribe_as_system(2, "errors");
        net.publish_as_system(2, &inbox, "errors", &skip);
        net.seconds(1);
        assert!(!net.take(errors).pop().expect("an answer").payload.is_empty());
        net.drop_nothing();
        assert_has!(net.send("s.a", "", "1"), { "seq": 2 });
        assert_eq!(net.content("S"), numbers(0..2));
    }
}

#[test]
fn a_replica_whose_messages_expired_while_it_was_away_keeps_the_sequence() {
    let mut net = Net::with_stream(json!({ "max_age": 3 * SECOND }));
    net.fill(0..10);
    for _ in 0..2 {
        net.take_down(2);
        net.start(2);
        net.settled("S");
        net.compact_logs();
    }
    net.make_leader("S", 2);
    assert_has!(net.info("S")["state"], { "messages": 0, "first_seq": 11, "last_seq": 10 });
}

#[test]
fn a_replica_that_missed_messages_does_not_lead_without_them() {
    for is_wiped in [false, true] {
        let mut net = Net::with_stream(json!({}));
        net.fill(0..1);
        net.make_leader("S", 0);
        net.take_down(1);
        net.fill(1..3);
        [2, 0].into_iter().for_each(|server| net.stop(server));
        if is_wiped {
            net.wipe(2);
        }
        [1, 2].into_iter().for_each(|server| net.start(server));
        net.seconds(30);
        assert_eq!(leads_nowhere(&net), is_wiped, "an emptied server cannot vouch for what it had");
        if is_wiped {
            net.start(0);
        }
        net.fill(3..5);
        if !is_wiped {
            net.start(0);
        }
        assert_eq!(net.content("S"), numbers(0..5));
    }
}

#[test]
fn five_servers_keep_a_message_while_one_disk_has_it() {
    let mut net = Net::new(5);
    net.add_stream(json!({ "num_replicas": 5 }));
    net.fill(0..1);
    for server in 0..5 {
        net.stop(server);
        net.wipe(server);
        net.start(server);
        net.wait_until("its health", |net| net.health_problem(server).is_none());
        assert_has!(net.jsz(server)["stream_detail"][0], { "state": { "messages": 1 } });
    }
    net.restart_all(false);
    (0..5).for_each(|server| net.stop(server));
    for server in 0..4 {
        net.wipe(server);
        net.start(server);
    }
    net.seconds(30);
    assert!(net.meta_leader().is_none() && leads_nowhere(&net));
    net.start(4);
    net.settled("S");
    assert_eq!(net.content("S"), ["0"]);
}

/// The group once stayed without a leader: the new replicas had the longer logs, and did not campaign while they
/// waited for a catch-up.
#[test]
fn new_replicas_that_have_lost_their_files_wait_for_the_original_one() {
    for loses_logs in [true, false] {
        let mut net =
            Net::with_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s0"] } }));
        net.add_consumer(json!({}));
        net.fill(0..2);
        net.consume("c", 1);
        net.update("S", json!({ "num_replicas": 3, "placement": null }));
        net.settled("S");
        net.settled("S.c");
        let logs = ["S", "S.c"].map(|asset| group_dir(&mut net, asset));
        (0..3).for_each(|server| net.stop(server));
        for server in [1, 2] {
            net.disk(server).remove_dir_all(Path::new("/js/A/streams/S")).expect("removed");
            for log in logs.iter().filter(|_| loses_logs) {
                net.disk(server).remove_dir_all(log).expect("removed");
            }
            net.start(server);
        }
        net.seconds(20);
        assert!(
            net.send_all(&[("s.a", "", "too early")]).iter().all(|ack| ack["error"].is_object())
        );
        net.start(0);
        net.settled("S");
        assert_eq!(net.content("S"), numbers(0..2), "{}", net.log());
        net.assert_on_replicas("S.c", json!({ "ack_floor": { "stream_seq": 1 } }));
    }
}

#[test]
fn replicas_that_have_both_lost_their_logs_go_on_from_their_messages() {
    let mut net = Net::new(2);
    net.add_stream(json!({ "num_replicas": 2 }));
    net.fill(0..10);
    let log = group_dir(&mut net, "S");
    [0, 1].into_iter().for_each(|server| net.stop(server));
    for (server, dir) in [(0, log.join("snapshots")), (0, log.join("msgs")), (1, log)] {
        net.disk(server).remove_dir_all(&dir).expect("removed");
    }
    net.restart_all(false);
    net.fill(10..11);
    assert_eq!(net.content("S"), numbers(0..11));
}

#[test]
fn a_shutdown_leaves_one_snapshot_and_nothing_to_replay() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..1);
    net.seconds(2);
    let snapshots = group_dir(&mut net, "S").join("snapshots");
    for server in 0..3 {
        let groups = net
            .running(server)
            .group_reports(|asset, _| asset.stream == "S", net.now)
            .expect("reports");
        net.stop(server);
        let files = net.disk(server).list(&snapshots).expect("a directory");
        let index =
            |name: &str| name.rsplit('.').next().and_then(|index| index.parse::<u64>().ok());
        assert!(
            matches!(&files[..], [only] if index(&only.name) >= Some(groups[0].applied)),
            "{files:?}"
        );
    }
}

#[test]
fn a_server_that_starts_alone_answers_no_direct_get() {
    let mut net = Net::with_stream(json!({ "allow_direct": true }));
    net.fill(0..1);
    let answering = |net: &Net| {
        net.server_subscriptions().iter().filter(|s| s.contains("DIRECT.GET.S")).count()
    };
    assert_eq!(answering(&net), 3 * 2);
    (0..3).for_each(|server| net.stop(server));
    net.start(0);
    net.seconds(20);
    assert_eq!(answering(&net), 0);
    net.restart_all(false);
    assert_eq!(answering(&net), 3 * 2);
}

#[test]
fn an_encrypted_replica_is_refilled_when_the_keys_of_its_log_are_damaged() {
    use jetstream::{filestore::encryption::Cipher, server::Keys};
    let configure = |settings: &mut jetstream::server::Settings| {
        settings.keys =
            Some(Keys { current: "s3cr3t!!".into(), previous: String::new(), cipher: Cipher::Aes });
    };
    for length in [0, 70] {
        let mut net = Net::three_of(Profile { configure, ..Profile::default() });
        net.add_stream(json!({}));
        net.fill(0..5);
        net.compact_logs();
        net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 1 }));
        net.compact_logs();
        net.fill(5..10);
        let blocks = group_dir(&mut net, "S").join("msgs");
        net.kill(2, false);
        let files = net.disk(2).list(&blocks).expect("a directory");
        let keys: Vec<_> = files.iter().filter(|file| file.name.ends_with(".key")).collect();
        assert!(!keys.is_empty());
        for path in keys.iter().map(|key| blocks.join(&key.name)) {
            let key = net.disk(2).read(&path).expect("a key");
            net.disk(2)
                .write_atomic(&path, &key[..length.min(key.len() - 1)], Durability::Synced)
                .expect("written");
        }
        net.fill(10..15);
        net.start(2);
        assert_eq!(net.content("S"), numbers(1..15));
        net.wait_until("its health", |net| net.health_problem(2).is_none());
        assert_eq!(peers_in(&net.info("S")), [0, 1, 2]);
    }
}

#[test]
fn messages_whose_log_a_snapshot_has_replaced_survive_a_power_loss() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..3);
    net.discard_log(Some("S"));
    net.restart_all(true);
    assert_eq!(net.content("S"), numbers(0..3));
}

#[test]
fn a_stream_has_no_leader_while_all_leafnode_connections_are_down_and_gets_one_afterwards() {
    for delay in [0, 5] {
        let mut net = Net::with_stream(json!({}));
        net.fill(0..1);
        let observe = |net: &mut Net, delay| {
            for n in 0..3 {
                net.inside(n, "S", |cluster, turn| cluster.observe_account("A", delay, turn));
            }
        };
        let leads = |net: &Net| {
            let mut members = (0..3).map(|n| net.running(n));
            members.any(|member| member.hosted("A", "S").is_some_and(|id| member.leads_stream(id)))
        };
        observe(&mut net, Some(Duration::from_secs(delay)));
        if delay > 0 {
            net.seconds(delay - 1);
            assert!(leads(&net));
        }
        net.seconds(20);
        assert!(!leads(&net));
        // The meta group keeps its leader.
        net.api(net.any(), "STREAM.NAMES", "");
        observe(&mut net, None);
        net.settled("S");
        net.seconds(delay + 1);
        net.fill(1..2);
        assert_eq!(net.content("S"), numbers(0..2));
    }
}

#[test]
fn a_server_whose_leafnode_connection_is_down_hands_over_after_the_delay() {
    let mut net = Net::with_stream(json!({ "num_replicas": 2 }));
    net.add_consumer(json!({}));
    let cut = net.leader("S.c");
    net.inside(cut, "S", |cluster, turn| {
        cluster.observe_account("A", Some(Duration::from_secs(5)), turn)
    });
    net.seconds(4);
    assert_eq!(net.leader("S.c"), cut);
    for _ in 0..3 {
        net.seconds(2);
        net.settled("S.c");
        assert_ne!(net.leader("S.c"), cut);
        net.step_down("S.c");
    }
    net.inside(cut, "S", |cluster, turn| cluster.observe_account("A", None, turn));
    net.settled("S.c");
    net.make_leader("S.c", cut);
}
