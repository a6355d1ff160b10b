//! Servers are replaced and fail under load (docs/replacing.md; SCENARIOS 1 and 5).
//!
//! The exchange replaces this server by itself. With `NATS_PEER_BIN` it begins on a cluster of that program, and
//! goes back to it.

use crate::harness::{Cluster, Layout, Workload, eventually};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Waits until all replicas of the workload are current, as an operator does before the next server.
fn wait_until_current(cluster: &Cluster, workload: &Workload) {
    workload.wait_for_progress();
    let mut client = cluster.client(0);
    for call in ["STREAM.INFO.ORDERS", "STREAM.INFO.KV_COUNTER", "CONSUMER.INFO.ORDERS.worker"] {
        eventually(call, || {
            let info = client.try_api(call, &Value::Null)?;
            let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
            let current = followers.filter(|follower| follower["current"] == true).count();
            if current + 1 == cluster.nodes.len() { Ok(()) } else { Err(info.to_string()) }
        });
    }
}

/// Replaces each server by this one, then by the other program again; `end` stops a server.
fn exchange_and_go_back(end: [fn(&mut Cluster, usize); 2]) {
    let other = std::env::var_os("NATS_PEER_BIN").map(PathBuf::from);
    let mut cluster = Cluster::plan(Layout::of(3));
    cluster.nodes.iter_mut().for_each(|node| node.program.clone_from(&other));
    cluster.start_all();
    let workload = Workload::start(&cluster);
    for (program, end) in [None, other].into_iter().zip(end) {
        for n in 0..3 {
            wait_until_current(&cluster, &workload);
            end(&mut cluster, n);
            cluster.nodes[n].program.clone_from(&program);
            cluster.launch(n);
        }
    }
    wait_until_current(&cluster, &workload);
    workload.check(&cluster);
}

#[test]
fn servers_are_exchanged_one_by_one_and_back() {
    exchange_and_go_back([Cluster::stop; 2]);
}

#[test]
fn servers_are_exchanged_after_kill_9() {
    exchange_and_go_back([Cluster::kill; 2]);
}

#[test]
fn five_servers_lose_nothing_when_paused_cut_off_or_all_killed() {
    let mut cluster = Cluster::start_proxied(5);
    let workload = Workload::start(&cluster);
    wait_until_current(&cluster, &workload);

    let leader = cluster.stream_leader("ORDERS");
    cluster.pause(leader);
    workload.wait_for_progress();
    cluster.resume(leader);
    wait_until_current(&cluster, &workload);

    let leader = cluster.stream_leader("KV_COUNTER");
    cluster.partition(&[leader, cluster.other_than(&[leader])]);
    workload.wait_for_progress();
    cluster.heal();
    wait_until_current(&cluster, &workload);

    (0..5).for_each(|n| cluster.kill(n));
    cluster.start_all();
    wait_until_current(&cluster, &workload);
    workload.check(&cluster);
}

/// Changes every file below `dir` that has content.
fn damage(dir: &Path, change: fn(&mut Vec<u8>)) -> usize {
    let one = |path: PathBuf| {
        if path.is_dir() {
            return damage(&path, change);
        }
        let is_data =
            path.extension().is_some_and(|extension| extension == "blk" || extension == "db")
                || path.parent().is_some_and(|parent| parent.ends_with("snapshots"));
        let mut bytes = std::fs::read(&path).expect("read");
        if !is_data || bytes.is_empty() {
            return 0;
        }
        change(&mut bytes);
        std::fs::write(&path, bytes).expect("written");
        1
    };
    std::fs::read_dir(dir)
        .expect("a directory")
        .map(|entry| one(entry.expect("an entry").path()))
        .sum()
}

/// Message blocks, indexes, RAFT logs and snapshots of one server at a time.
#[test]
fn flipped_bits_and_truncated_files_of_a_minority_are_repaired() {
    let flip: fn(&mut Vec<u8>) = |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x10;
    };
    let truncate: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() / 2);
    let mut cluster = Cluster::start(3);
    let workload = Workload::start(&cluster);
    for change in [flip, truncate] {
        wait_until_current(&cluster, &workload);
        let leader = cluster.stream_leader("ORDERS");
        cluster.stop(leader);
        assert!(damage(cluster.nodes[leader].store.path(), change) > 0);
        cluster.launch(leader);
    }
    wait_until_current(&cluster, &workload);
    workload.check(&cluster);
}
