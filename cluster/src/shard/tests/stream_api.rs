//! Requests about streams and consumers in a cluster that has no faults.

use super::operator::{assert_has, assert_refused, durable, ephemeral, payloads, peers_in};
use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use jetstream_disk::Disk;
use serde_json::{Value, json};
use std::path::Path;

#[test]
#[ignore = "long"]
fn streams_of_any_storage_and_size_are_created_read_and_deleted() {
    let mut cluster = TestCluster::new(5);
    for (storage, replicas) in [("file", 1), ("file", 2), ("file", 3), ("memory", 3)] {
        let config = json!({ "storage": storage, "num_replicas": replicas });
        cluster.add_stream(config.clone());
        cluster.add_stream(config);
        cluster.fill(0..10);
        let info = cluster.info("S");
        let leader = format!("s{}", cluster.leader_of("S"));
        assert_has!(info, { "state": { "messages": 10 }, "cluster": { "name": "C", "leader": leader } });
        assert_eq!((peers_in(&info).len(), peers_in(&info)), (replicas, cluster.hosts("S")));
        assert_has!(cluster.call("CONSUMER.LIST.S", Value::Null), { "consumers": [] });

        for _ in 0..2 {
            let consumer = cluster.add_consumer(json!({}));
            assert_has!(consumer, { "num_pending": 10, "config": { "max_ack_pending": 1_000 } });
            assert_eq!(peers_in(&consumer), peers_in(&info));
        }
        assert_has!(cluster.call("CONSUMER.NAMES.S", Value::Null), { "consumers": ["c"] });
        assert_has!(cluster.call("CONSUMER.LIST.S", Value::Null)["consumers"][0], { "name": "c" });
        let inbox = cluster.subscribe(4, "pushed");
        cluster.add_consumer(durable("p", json!({ "deliver_subject": "pushed" })));
        cluster.seconds(1);
        assert_eq!(payloads(&cluster.take(inbox)), numbers(0..10));
        assert_eq!(cluster.fetch("c", 1).len(), 1);

        assert_has!(cluster.call("STREAM.MSG.GET.S", json!({ "seq": 1 })), { "message": { "data": "MA==" } });
        for sequence in [2, 4, 6] {
            cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": sequence }));
        }
        assert_has!(cluster.info("S")["state"], { "num_deleted": 3, "deleted": null });
        let detailed = cluster.call("STREAM.INFO.S", json!({ "deleted_details": true }));
        assert_has!(detailed["state"], { "deleted": [2, 4, 6] });
        assert_has!(cluster.call("STREAM.PURGE.S", Value::Null), { "purged": 7 });
        assert_has!(cluster.info("S")["state"], { "messages": 0, "first_seq": 11 });

        cluster.call_ok("CONSUMER.DELETE.S.c", Value::Null);
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        assert_has!(cluster.call("INFO", Value::Null), { "streams": 0, "consumers": 0 });
    }
}

#[test]
#[ignore = "long"]
fn sealing_a_stream_stops_ttl_expiry_under_every_leader() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_msg_ttl": true }));
    cluster.send("s.a", "Nats-TTL: 10s", "0");
    cluster.update("S", json!({ "sealed": true }));
    cluster.seconds(12);
    cluster.step_down("S");
    cluster.restart_all(false);
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
#[ignore = "long"]
fn sealed_and_append_only_streams_keep_their_messages() {
    let mut cluster =
        TestCluster::with_stream(json!({ "max_age": 600 * SECOND, "storage": "memory" }));
    assert_refused(&cluster.try_stream(json!({ "name": "T", "sealed": true })), 10052, "sealed");
    cluster.add_stream(json!({ "name": "AUDIT", "deny_delete": true, "deny_purge": true }));
    cluster.fill(0..2);
    cluster.send("AUDIT", "", "0");
    assert_has!(cluster.update("S", json!({ "sealed": true }))["config"], {
        "sealed": true, "max_age": 0, "discard": "new",
        "deny_delete": true, "deny_purge": true, "allow_rollup_hdrs": false,
    });
    assert_refused(&cluster.send("s.a", "", "x"), 10109, "");
    for (stream, undo, codes) in [
        ("S", json!({ "sealed": false }), [10109, 10109]),
        ("AUDIT", json!({ "deny_delete": false, "deny_purge": false }), [10057, 10110]),
    ] {
        assert_refused(&cluster.try_update(stream, undo), 10052, "");
        assert_refused(
            &cluster.call(&format!("STREAM.MSG.DELETE.{stream}"), json!({ "seq": 1 })),
            codes[0],
            "",
        );
        assert_refused(&cluster.call(&format!("STREAM.PURGE.{stream}"), Value::Null), codes[1], "");
        assert_eq!(cluster.content(stream)[0], "0");
        cluster.call_ok(&format!("STREAM.DELETE.{stream}"), Value::Null);
    }
}

#[test]
#[ignore = "long"]
fn stream_and_consumer_lists_show_the_state_from_each_assets_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "T" }));
    cluster.fill(0..10);
    let progress = [("a", 4, 2), ("b", 2, 0), ("c", 8, 6)];
    for (name, delivered, acknowledged) in progress {
        cluster.add_consumer(durable(name, json!({})));
        for message in &cluster.fetch(name, delivered)[..acknowledged] {
            cluster.ask(0, &text(&message.reply), "+ACK");
        }
    }
    let list = cluster.call("CONSUMER.LIST.S", Value::Null);
    for (n, (name, delivered, acknowledged)) in progress.into_iter().enumerate() {
        assert_has!(list["consumers"][n], {
            "name": name, "delivered": { "consumer_seq": delivered }, "ack_floor": { "consumer_seq": acknowledged },
        });
    }

    // The stream's leader has only some of these consumers.
    for n in 0..7 {
        cluster.add_consumer(durable(&format!("single{n}"), json!({ "num_replicas": 1 })));
    }
    assert_has!(cluster.info("S")["state"], { "consumer_count": 10 });
    assert_has!(cluster.call("STREAM.LIST", json!({})), { "total": 2 });
    let list = cluster.call("STREAM.LIST", json!({ "subject": "s.x" }));
    assert_eq!(list["streams"].as_array().map(Vec::len), Some(1));
    assert_has!(list["streams"][0], { "config": { "name": "S" }, "state": { "consumer_count": 10 } });
}

#[test]
fn a_consumer_may_have_fewer_replicas_than_its_stream_and_live_in_memory() {
    let mut cluster = TestCluster::with_stream(json!({}));
    assert_refused(
        &cluster.try_consumer("S", durable("c", json!({ "num_replicas": 5 }))),
        10126,
        "",
    );
    cluster.add_consumer(json!({ "num_replicas": 1 }));
    assert_has!(cluster.add_consumer(ephemeral())["cluster"], { "replicas": null });
    let in_memory = cluster.add_consumer(durable("m", json!({ "mem_storage": true })));
    assert_eq!(["S.c", "S.e", "S.m"].map(|consumer| cluster.settled(consumer).len()), [1, 1, 3]);
    let group = in_memory["cluster"]["raft_group"].as_str().expect("a name");
    assert!(group.starts_with("C-R3M-"), "{group}");
    for path in [format!("/js/$SYS/_js_/{group}/msgs"), "/js/A/streams/S/obs/m/o.dat".to_owned()] {
        assert!(!cluster.disk(0).exists(Path::new(&path)), "{path}");
    }
    for (name, left) in [("c", 2), ("m", 1)] {
        cluster.call_ok(&format!("CONSUMER.DELETE.S.{name}"), Value::Null);
        assert_has!(cluster.info("S")["state"], { "consumer_count": left });
    }
}

#[test]
#[ignore = "long"]
fn an_update_of_a_replicated_consumer_takes_effect_at_once() {
    let mut cluster = TestCluster::new(5);
    cluster.add_stream(json!({ "num_replicas": 2 }));
    cluster.fill(0..20);
    cluster.add_consumer(
        json!({ "deliver_subject": "first", "max_ack_pending": 5, "ack_wait": 60 * SECOND }),
    );
    cluster.update("S.c", json!({ "deliver_subject": "second", "description": "moved" }));
    let inbox = cluster.subscribe(0, "second");
    for (changes, delivered) in [
        (json!({ "rate_limit_bps": 0 }), 0..5),
        (json!({ "max_ack_pending": 8 }), 5..8),
        (json!({ "ack_wait": 2 * SECOND }), 0..5),
    ] {
        cluster.update("S.c", changes);
        cluster.seconds(1);
        assert_eq!(payloads(&cluster.take(inbox))[..delivered.len()], numbers(delivered));
    }
    cluster.update("S.c", json!({ "rate_limit_bps": 8_192 }));
    for changes in [
        json!({ "deliver_policy": "last" }),
        json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 22 }),
        json!({ "deliver_policy": "by_start_time", "opt_start_time": "2020-01-01T00:00:00Z" }),
        json!({ "ack_policy": "all" }),
        json!({ "replay_policy": "original" }),
        json!({ "idle_heartbeat": SECOND }),
        json!({ "idle_heartbeat": SECOND, "flow_control": true }),
    ] {
        assert_refused(&cluster.try_update("S.c", changes), 10012, "can not be updated");
    }
}

/// Returns the sorted kinds of the advisories that have arrived, such as `STREAM.CREATED`.
pub(crate) fn advisories(cluster: &mut TestCluster, inbox: usize) -> Vec<String> {
    cluster.seconds(1);
    let kind = |subject: &str| subject.split('.').skip(3).take(2).collect::<Vec<_>>().join(".");
    let mut kinds: Vec<String> =
        cluster.take_routed(inbox).iter().map(|(subject, _)| kind(subject)).collect();
    kinds.sort();
    kinds
}

#[test]
#[ignore = "long"]
fn a_backup_is_restored_with_other_subjects_storage_or_replicas() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.fill(0..10);
    let (_, chunks) = super::features::back_up(&mut cluster);
    for (storage, replicas) in [("file", 2), ("memory", 2), ("memory", 3)] {
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        let config =
            json!({ "name": "S", "subjects": ["t"], "storage": storage, "num_replicas": replicas });
        assert_has!(super::features::restore(&mut cluster, &config, &chunks), { "config": config });
        assert_eq!(cluster.settled("S").len(), replicas);
        assert_has!(cluster.send("t", "", "10"), { "seq": 11 });
        assert_eq!(cluster.content("S"), numbers(0..11));
    }
}

#[test]
#[ignore = "long"]
fn purging_an_account_deletes_its_files_permanently() {
    let mut cluster = TestCluster::new(3);
    let directories = |cluster: &TestCluster| -> usize {
        let names = |server, dir| cluster.disk(server).list(Path::new(dir)).unwrap_or_default();
        let logs =
            (0..3).flat_map(|n| names(n, "/js/$SYS/_js_")).filter(|log| log.name.contains("-R"));
        logs.chain((0..3).flat_map(|n| names(n, "/js/A/streams"))).count()
    };
    for is_account_gone in [false, true] {
        cluster.add_stream(json!({}));
        cluster.add_stream(json!({ "name": "T", "num_replicas": 1 }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..10);
        if is_account_gone {
            cluster.profiles.iter_mut().for_each(|profile| profile.limits = None);
        }
        cluster.restart_all(false);
        assert_eq!(directories(&cluster), 6 + 4);
        assert_has!(cluster.call_as_system("ACCOUNT.PURGE.A", Value::Null), { "initiated": true });
        cluster.seconds(2);
        assert_eq!(directories(&cluster), 0, "{}", cluster.log());
        cluster.restart_all(false);
        assert_eq!(directories(&cluster), 0);
    }
}
