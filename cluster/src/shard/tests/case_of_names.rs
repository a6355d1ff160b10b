//! Names that differ only in case. On a file system that ignores case, creating `ORDERS` used to
//! destroy `orders`.

use super::features::{back_up, restore};
use super::operator::{assert_refused, durable};
use super::script::{error_code, numbers};
use super::test_cluster::TestCluster;
use jetstream_disk::{Disk, SimDisk};
use serde_json::{Value, json};

const REASON: &str = "ignores case";

/// Servers of which the first `ignoring` have a file system that ignores case.
fn servers(count: usize, ignoring: usize) -> TestCluster {
    let mut cluster = if count == 1 { TestCluster::standalone() } else { TestCluster::new(count) };
    for server in 0..count {
        let disk = if server < ignoring { SimDisk::ignoring_case(1) } else { SimDisk::new(1) };
        cluster.swap_disk(server, disk);
    }
    (0..count).for_each(|server| cluster.start(server));
    cluster.seconds(15);
    cluster
}

/// Creates `S` with three messages, and its consumer `c`, which has acknowledged one message.
fn fill(cluster: &mut TestCluster) {
    cluster.add_stream(json!({ "num_replicas": cluster.servers() }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..3);
    assert_eq!(cluster.consume("c", 1), numbers(0..1));
}

fn assert_intact(cluster: &mut TestCluster) {
    cluster.seconds(2);
    cluster.restart_all(true);
    cluster.seconds(15);
    assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["messages"], 3);
    assert_eq!(cluster.consume("c", 2), numbers(1..3));
    for server in 0..cluster.servers() {
        assert!(cluster.disk(server).exists("/js/A/streams/S/meta.inf".as_ref()));
    }
}

#[test]
fn a_standalone_server_refuses_names_differing_in_case_only_on_a_case_insensitive_disk() {
    for ignoring in [0, 1] {
        let mut cluster = servers(1, ignoring);
        fill(&mut cluster);
        let stream = cluster.try_stream(json!({ "name": "s", "subjects": ["other"] }));
        let consumer = cluster.try_consumer("S", durable("C", json!({})));
        if ignoring == 1 {
            assert_refused(&stream, 10049, REASON);
            assert_refused(&consumer, 10012, REASON);
            // Assets in memory have no directories.
            cluster.add_stream(json!({ "name": "s", "storage": "memory", "num_replicas": 1 }));
            cluster.add_consumer(durable("C", json!({ "mem_storage": true })));
        } else {
            assert_eq!([error_code(&stream), error_code(&consumer)], [0, 0]);
        }
        cluster.call_ok("STREAM.DELETE.s", Value::Null);
        cluster.call_ok("CONSUMER.DELETE.S.C", Value::Null);
        assert_intact(&mut cluster);

        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        cluster.add_stream(json!({ "name": "s", "num_replicas": 1 }));
    }
}

#[test]
fn an_account_neither_reads_nor_writes_the_directory_of_another_account() {
    let mut cluster = servers(1, 1);
    fill(&mut cluster);
    cluster.stop(0);
    let disk = cluster.synced_disk(0).clone();
    for (from, to) in [("/js/A", "/js/moved"), ("/js/moved", "/js/a")] {
        disk.rename(from.as_ref(), to.as_ref()).expect("renamed");
    }
    cluster.start(0);

    assert_eq!(cluster.api(0, "STREAM.NAMES", "")["total"], 0);
    for name in ["S", "T"] {
        assert_refused(&cluster.try_stream(json!({ "name": name })), 10049, REASON);
    }
    assert!(disk.exists("/js/a/streams/S/obs/c/meta.inf".as_ref()));
}

#[test]
fn a_restore_does_not_replace_a_stream_whose_name_differs_in_case() {
    let mut cluster = servers(1, 1);
    cluster.add_stream(json!({ "num_replicas": 1 }));
    let (backup, chunks) = back_up(&mut cluster);
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    cluster.add_stream(json!({ "name": "s", "subjects": ["other"], "num_replicas": 1 }));
    cluster.send("other", "", "kept");

    let started = cluster.call_ok("STREAM.RESTORE.S", json!({ "config": backup["config"] }));
    let subject = started["deliver_subject"].as_str().expect("a subject");
    for chunk in &chunks {
        cluster.publish_bytes(0, subject, "nobody", chunk.clone());
        cluster.seconds(1);
    }
    let last = cluster.send(subject, "", "");
    assert!(last["error"].to_string().contains(REASON), "{last}");

    cluster.restart_all(true);
    assert_eq!(cluster.api(0, "STREAM.INFO.s", "")["state"]["messages"], 1);
    cluster.call_ok("STREAM.DELETE.s", Value::Null);
    restore(&mut cluster, &backup["config"], &chunks);
}

#[test]
#[ignore = "long"]
fn stream_whose_name_differs_only_in_case_never_touches_the_other_streams_directory() {
    for ignoring in [0, 1, 3] {
        let mut cluster = servers(3, ignoring);
        fill(&mut cluster);
        let config = json!({ "name": "s", "subjects": ["other"], "num_replicas": 3 });
        let created = cluster.try_stream(config);
        if ignoring == 3 {
            assert_refused(&created, 10049, REASON);
        } else {
            // The other two replicas are a quorum.
            assert_eq!(cluster.send("other", "", "x")["seq"], 1, "{created}");
            cluster.seconds(30);
            assert_eq!(cluster.hosts("s").len(), 3 - ignoring);
            cluster.call_ok("STREAM.DELETE.s", Value::Null);
        }
        cluster.add_consumer(durable("C", json!({})));
        cluster.call_ok("CONSUMER.DELETE.S.C", Value::Null);
        assert_intact(&mut cluster);
        assert_eq!(cluster.settled("S"), [0, 1, 2]);
    }
}
