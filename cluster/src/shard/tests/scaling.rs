//! Changes of the number of replicas, of streams and of consumers.

use super::inspection::figures;
use super::script::{SECOND, error_code, numbers, text};
use super::test_cluster::{Profile, TestCluster};
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) fn replicas(count: usize) -> Value {
    json!({ "num_replicas": count })
}

/// Servers with the stream and its consumer, which has acknowledged four of ten messages.
pub(crate) fn half_consumed(
    mut cluster: TestCluster,
    stream: Value,
    consumer: Value,
) -> TestCluster {
    cluster.add_stream(stream);
    cluster.add_consumer(consumer);
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));
    cluster
}

#[test]
#[ignore = "long"]
fn a_group_gets_a_new_name_only_when_it_scales_to_or_from_one_replica() {
    for (asset, kind) in [("S", 'S'), ("S.c", 'C')] {
        let stream = replicas(if asset == "S" { 1 } else { 5 });
        let mut cluster = half_consumed(TestCluster::new(5), stream, replicas(1));
        for (count, named) in [(1, 1), (3, 3), (1, 1), (5, 5), (3, 5)] {
            if asset == "S" {
                cluster.edit("S", replicas(count))
            } else {
                cluster.add_durable("c", replicas(count))
            }
            cluster.converge();
            let (group, info) = (cluster.assigned(asset).name, cluster.info_of(asset));
            assert!(group.starts_with(&format!("{kind}-R{named}F-")), "{group} for {count}");
            assert_eq!(info["config"]["num_replicas"], count);
            assert_eq!(info["cluster"]["replicas"].as_array().map_or(0, Vec::len), count - 1);
            let logs = (0..5).flat_map(|server| cluster.stored_logs(server));
            assert_eq!(
                logs.filter(|log| log.starts_with(kind)).count(),
                if count > 1 { count } else { 0 }
            );
            assert_eq!(
                (cluster.content("S"), cluster.progress("S.c")),
                (numbers(0..10), vec![4, 4, 0])
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn server_that_missed_a_scale_down_drops_its_replica_or_joins_the_new_group() {
    for (asset, ends_with, is_killed, by_snapshot) in [
        ("S", 1, true, false),
        ("S", 3, true, false),
        ("S", 3, true, true),
        ("S", 3, false, false),
        ("S.c", 3, true, true),
        ("S.c", 3, false, false),
    ] {
        let mut cluster = half_consumed(TestCluster::new(3), json!({}), json!({}));
        let (away, old) = (cluster.followers(asset)[0], cluster.assigned(asset).name);
        if is_killed {
            cluster.stop(away)
        } else {
            cluster.cut_off(away, true)
        }
        cluster.seconds(15);
        for (count, messages) in [(1, 10..12), (ends_with, 12..14)] {
            if asset == "S" {
                cluster.edit("S", replicas(count))
            } else {
                cluster.add_durable("c", replicas(count))
            }
            cluster.converge();
            cluster.fill(messages);
            assert_eq!(cluster.consume("c", 1).len(), 1);
        }
        if by_snapshot {
            cluster.outdate_log("");
        }
        if is_killed {
            cluster.start(away)
        } else {
            cluster.cut_off(away, false)
        }
        cluster.converge();
        assert_eq!(cluster.content("S"), numbers(0..14));
        assert!(!cluster.stored_logs(away).contains(&old), "{asset} {ends_with} {is_killed}");
        if ends_with == 3 {
            cluster.hand_over("S.c", away);
        }
        assert_eq!(cluster.consume("c", 20), numbers(6..14));
    }
}

#[test]
#[ignore = "long"]
fn consumers_scale_with_their_stream_and_keep_their_state() {
    let mut cluster = half_consumed(TestCluster::new(5), replicas(5), replicas(1));
    cluster.add_durable("all", json!({}));
    cluster.add_durable("three", json!({ "num_replicas": 3, "filter_subject": "s.b" }));
    cluster.add_consumer(json!({ "name": "ephemeral", "inactive_threshold": 3_600 * SECOND }));
    // The scale-down removes the server of the consumer that has one replica.
    let host = cluster.leading("S.c");
    cluster.hand_over("S", (host + 1) % 5);
    // The filter of `three` matches none of the new subjects.
    for (count, expected) in [
        (5, [(1, 1), (0, 5), (3, 3), (0, 1)]),
        (3, [(1, 1), (0, 3), (3, 3), (0, 1)]),
        (1, [(1, 1), (0, 1), (1, 1), (0, 1)]),
        (3, [(1, 1), (0, 3), (1, 1), (0, 1)]),
    ] {
        cluster.edit("S", json!({ "num_replicas": count, "subjects": ["s.a"] }));
        let seen = ["S.c", "S.all", "S.three", "S.ephemeral"].map(|name| {
            let info = cluster.info_of(name);
            let others = info["cluster"]["replicas"].as_array().map_or(0, Vec::len);
            (figures(&info, "config/num_replicas")[0], others + 1)
        });
        assert_eq!(seen, expected, "with {count} replicas");
        assert_eq!(cluster.progress("S.c"), [4, 4, 0]);
        let meta = cluster.leading("");
        let assigned = cluster.meta_of(meta).facts.assignments.consumer("A", "S", "c");
        assert_eq!(assigned.expect("it exists").state, None, "the meta group carries no state");
    }
    assert_ne!(cluster.leading("S.c"), host);
}

#[test]
#[ignore = "long"]
fn the_consumers_of_a_work_queue_scale_up_with_it() {
    let mut cluster =
        TestCluster::with_stream(json!({ "num_replicas": 1, "retention": "workqueue" }));
    let inbox = cluster.subscribe(0, "deliver");
    cluster.add_consumer(json!({ "name": "ephemeral", "deliver_subject": "deliver" }));
    cluster.edit("S", replicas(3));
    assert_eq!(cluster.peers("S.ephemeral"), [0, 1, 2]);
    cluster.fill(0..1);
    let message = cluster.take(inbox).pop().expect("a message");
    cluster.ask(0, &text(&message.reply), "+ACK").expect("a confirmation");
    assert_eq!(cluster.extent("S"), [0, 2, 1]);
}

#[test]
#[ignore = "long"]
fn a_scale_down_keeps_the_leader_and_the_peers_that_are_online() {
    for (asset, down) in [("S", 2), ("S", 3), ("S.c", 2)] {
        let mut cluster = half_consumed(TestCluster::new(7), replicas(5), json!({}));
        let (leader, followers) = (cluster.leading(asset), cluster.followers(asset));
        cluster.hand_over("", leader);
        followers[..down].iter().for_each(|server| cluster.kill(*server, false));
        cluster.seconds(12);
        if asset == "S" {
            cluster.begin_edit(replicas(3))
        } else {
            cluster.add_durable("c", replicas(3))
        }
        cluster.seconds(5);
        if down == 3 {
            // Two of five members are not a quorum, so they cannot remove the other members.
            assert_eq!(cluster.peers("S").len(), 5);
            cluster.start(followers[2]);
        }
        cluster.converge();
        let (peers, mut online) = (cluster.peers(asset), followers[down..].iter().chain([&leader]));
        assert!(
            peers.len() == 3 && online.all(|server| peers.contains(server)),
            "{asset} {down}: {peers:?}"
        );
        assert_eq!(cluster.consume("c", 10), numbers(4..10));
    }
}

#[test]
#[ignore = "long"]
fn scale_down_without_a_quorum_completes_when_the_quorum_returns() {
    let mut cluster = half_consumed(TestCluster::new(5), replicas(2), json!({}));
    let leader = cluster.leading("S");
    cluster.cut_off(leader, true);
    cluster.seconds(20);
    cluster.begin_edit(replicas(1));
    cluster.seconds(10);
    cluster.cut_off(leader, false);
    cluster.converge();
    assert_eq!((cluster.peers("S").len(), cluster.content("S")), (1, numbers(0..10)));
}

#[test]
#[ignore = "long"]
fn scale_down_without_a_quorum_completes_when_the_dead_peers_are_removed() {
    for (removes_servers, was_being_removed) in [(false, false), (true, false), (false, true)] {
        let mut cluster = half_consumed(TestCluster::new(5), json!({}), json!({}));
        let (leader, followers) = (cluster.leading("S"), cluster.followers("S"));
        let (survivor, dead) = (followers[0], [followers[1], leader]);
        cluster.hand_over("", survivor);
        cluster.kill(dead[0], false);
        if was_being_removed {
            // The survivor's log has the entry that removes the survivor, and this entry can never
            // be committed.
            let peer = cluster.cluster_of(survivor).facts.own;
            cluster.with_leader("S", |raft, time, effects| {
                raft.remove_peer(peer, time, effects).expect("it leads");
            });
        }
        cluster.kill(dead[1], false);
        cluster.seconds(15);
        cluster.begin_edit(replicas(1));
        cluster.seconds(2);
        for server in dead {
            if removes_servers {
                let responses =
                    cluster.administer("SERVER.REMOVE", &format!(r#"{{"peer":"s{server}"}}"#));
                assert_eq!(responses[0]["success"], true);
            } else {
                assert_eq!(cluster.remove_peer(server), 0);
            }
        }
        cluster.converge();
        assert_eq!((cluster.peers("S"), cluster.peers("S.c")), (vec![survivor], vec![survivor]));
        assert_eq!(cluster.meta_members(survivor).len(), if removes_servers { 3 } else { 5 });
        cluster.fill(10..11);
        assert_eq!(cluster.consume("c", 10), numbers(4..11));
    }
}

/// The only server with the data goes down before the change reaches it, and learns of the change
/// from a snapshot.
#[test]
#[ignore = "long"]
fn a_scale_up_waits_for_the_server_that_has_the_data() {
    for asset in ["S", "S.c"] {
        let stream = replicas(if asset == "S" { 1 } else { 3 });
        let mut cluster = half_consumed(TestCluster::new(3), stream, replicas(1));
        let host = cluster.leading(asset);
        cluster.hand_over("", (host + 1) % 3);
        cluster.kill(host, true);
        if asset == "S" {
            cluster.begin_edit(replicas(3));
        } else {
            let config =
                json!({ "durable_name": "c", "ack_policy": "explicit", "num_replicas": 3 });
            let request = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(cluster.any(), "$JS.API.CONSUMER.CREATE.S.c", "nobody", "", &request);
        }
        cluster.seconds(10);
        cluster.outdate_log("");
        cluster.start(host);
        cluster.converge();
        cluster.hand_over(asset, (host + 1) % 3);
        assert_eq!(
            (cluster.content("S"), cluster.progress("S.c")),
            (numbers(0..10), vec![4, 4, 0])
        );
    }
}

#[test]
#[ignore = "long"]
fn one_update_scales_a_stream_and_changes_its_subjects_and_sources() {
    for (from, to) in [(3, 1), (1, 3)] {
        let mut cluster =
            TestCluster::with_stream(json!({ "num_replicas": from, "sources": [{ "name": "O" }] }));
        cluster.fill(0..1);
        (0..3).for_each(|_| cluster.step_down("S"));
        let changes = json!({ "num_replicas": to, "subjects": ["s.>", "t"], "sources": null });
        let response = cluster.try_update("S", changes);
        assert_eq!((error_code(&response), &response["sources"]), (0, &Value::Null));
        cluster.converge();
        assert_eq!(cluster.send("t", "", "1")["seq"], 2);
        assert_eq!(cluster.content("S"), numbers(0..2));
    }
}

#[test]
#[ignore = "long"]
fn messages_expire_on_time_on_replicas_that_were_added_later() {
    for (storage, purged) in [("file", 0), ("memory", 0), ("file", 10), ("memory", 10)] {
        let mut cluster = TestCluster::with_stream(
            json!({ "num_replicas": 1, "storage": storage, "max_age": 20 * SECOND }),
        );
        cluster.fill(0..purged);
        cluster.api(0, "STREAM.PURGE.S", "");
        cluster.fill(0..10);
        cluster.seconds(8);
        cluster.edit("S", replicas(3));
        assert_eq!(cluster.content("S"), numbers(0..10));
        cluster.seconds(11);
        assert_eq!(cluster.common_content("S").map(|left| left.len()), Ok(0), "{storage} {purged}");
    }
}

#[test]
#[ignore = "long"]
fn new_replicas_get_their_source_positions_from_a_snapshot() {
    let configure = |settings: &mut jetstream::shard::Settings| settings.snapshot_sources = true;
    let mut cluster = TestCluster::three_of(Profile { configure, ..Profile::default() });
    cluster.add_stream(json!({}));
    cluster.add_stream(json!({ "name": "T", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    cluster.fill(0..5);
    assert_eq!(cluster.content("T"), numbers(0..5));
    // Delete all messages but the first. That message must not rewind the position in the source
    // when the new replicas receive it.
    (2..=5).for_each(|sequence| {
        drop(cluster.call_ok("STREAM.MSG.DELETE.T", json!({ "seq": sequence })))
    });
    cluster.edit("T", replicas(3));
    cluster.step_down("T");
    cluster.fill(5..6);
    cluster.seconds(5);
    assert_eq!(cluster.content("T"), ["0", "5"]);
}

/// Regression test: the position was dropped, and the source copied its messages again.
#[test]
fn a_source_resumes_at_the_position_from_a_snapshot_that_arrived_before_the_source_config() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "T" }));
    cluster.fill(0..10);
    // Simulate a replica that received the snapshot before it received the assignment that adds the
    // source.
    for server in 0..3 {
        let member = cluster.member(server);
        let replica = member
            .engine()
            .hosted("A", "T")
            .and_then(|id| member.engine_mut().replica(id))
            .expect("a replica");
        let position =
            jetstream_store::source_positions::SourcePosition { sequence: 7, ..Default::default() };
        replica.store().with(|store| store.set_source_position("S > >", position));
    }
    cluster.edit("T", json!({ "sources": [{ "name": "S" }] }));
    assert_eq!(cluster.content("T"), numbers(7..10));
}

#[test]
#[ignore = "long"]
fn retention_change_takes_effect_only_after_all_consumers_are_on_all_peers() {
    let running = |cluster: &TestCluster| {
        let config = |server| {
            let member = cluster.running(server);
            json!(member.engine().stream(member.engine().hosted("A", "S")?)?.config().retention)
                .as_str()
                .map(str::to_owned)
        };
        (0..3).filter_map(config).collect::<Vec<_>>()
    };
    for ends_with in ["interest", "limits"] {
        let mut cluster = half_consumed(
            TestCluster::new(3),
            json!({ "placement": { "cluster": "C" } }),
            replicas(1),
        );
        cluster.add_consumer(
            json!({ "name": "e", "inactive_threshold": 3_600 * SECOND, "deliver_policy": "new" }),
        );
        cluster.mute(&["$SYS.JSC.CONSUMER."]);
        let response =
            cluster.try_update("S", json!({ "retention": "interest", "placement": null }));
        assert_eq!(response["config"]["retention"], "interest");
        // A client edits another field of the configuration that it is shown.
        let mut config = cluster.info_of("S")["config"].take();
        assert_eq!(
            (&config["retention"], &config["placement"]),
            (&json!("interest"), &Value::Null)
        );
        (config["description"], config["retention"]) = (json!("edited"), json!(ends_with));
        cluster.api(0, "STREAM.UPDATE.S", &config.to_string());
        assert_eq!(
            (cluster.content("S"), running(&cluster)),
            (numbers(0..10), vec!["limits".to_owned(); 3])
        );
        cluster.mute(&[]);
        cluster.converge();
        assert_eq!(running(&cluster), [ends_with; 3]);
        assert_eq!(cluster.info_of("S")["config"]["description"], "edited");
        if ends_with == "interest" {
            assert_eq!((cluster.peers("S.c").len(), cluster.peers("S.e").len()), (3, 3));
            assert_eq!(cluster.content("S"), numbers(4..10));
            cluster.edit("S", json!({ "retention": "limits" }));
        }
        assert_eq!(cluster.peers("S.e").len(), 1);
    }
}

#[test]
#[ignore = "long"]
fn a_stream_becomes_an_interest_stream_while_its_consumers_work() {
    for (count, storage) in [(1, "file"), (3, "file"), (3, "memory")] {
        let stream = json!({ "num_replicas": count, "storage": storage });
        let mut cluster = half_consumed(TestCluster::new(3), stream, json!({}));
        cluster.add_durable("d", json!({ "ack_policy": "all", "num_replicas": 1 }));
        assert_eq!(cluster.consume("d", 8), numbers(0..8));
        let under_way = cluster.fetch("c", 2);
        cluster.begin_edit(json!({ "retention": "interest" }));
        under_way
            .iter()
            .for_each(|message| cluster.publish(0, &text(&message.reply), "", "", "+ACK"));
        cluster.run_for(Duration::from_millis(1));
        assert_eq!(
            cluster.assigned("S").desired.is_some(),
            count > 1,
            "one replica needs no steps"
        );
        cluster.fill(10..12);
        cluster.converge();
        assert_eq!(cluster.content("S"), numbers(6..12));
    }
}
