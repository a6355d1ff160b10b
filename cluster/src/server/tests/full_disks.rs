//! Clusters whose disks fill up.

use super::net::Net;
use super::script::error_code;
use crate::server::Settings;
use serde_json::json;

const STORE_FAILED: u64 = 10077;

fn with_reserve() -> Net {
    let mut net = Net::with(3, Settings { disk_reserve_bytes: 400_000, ..Settings::default() }, 0);
    (0..3).for_each(|server| net.disk(server).set_tells_room(true));
    // Only now do the disks allocate space.
    net.restart_all(false);
    net.add_stream(json!({}));
    net.add_consumer(json!({}));
    net
}

fn leave_free(net: &Net, server: usize, bytes: u64) {
    net.disk(server).set_capacity(Some(net.disk(server).used() + bytes));
}

/// Publishes a message of 50 kB each second; returns how many were acknowledged.
fn publish(net: &mut Net, subject: &str, count: usize) -> usize {
    let acks = (0..count).flat_map(|_| net.send_all(&[(subject, "", &"x".repeat(50_000))]));
    acks.filter(|ack| error_code(ack) == 0).count()
}

/// No log could take an entry, so there was no leader, and no way to make room.
#[test]
fn a_stream_is_read_and_purged_when_a_majority_of_disks_is_full() {
    let cases = [[0, 0, 0], [900_000; 3], [90_000_000, 200_000, 1_500_000]];
    for (free, restarts) in cases.into_iter().flat_map(|free| [(free, false), (free, true)]) {
        let mut net = with_reserve();
        net.hand_over("S", 0);
        let mut stored = publish(&mut net, "s.a", 20);
        (0..3).for_each(|server| leave_free(&net, server, free[server]));
        stored += publish(&mut net, "s.a", 30);
        if restarts {
            net.restart_all(false);
        }
        assert_eq!(error_code(&net.send("s.a", "", "more")), STORE_FAILED, "{free:?}");
        net.api(0, "STREAM.MSG.GET.S", &json!({ "seq": stored }).to_string());
        net.seconds(15);
        assert_eq!(net.consume("c", 100).get(..stored).map(<[_]>::len), Some(stored), "{free:?}");
        net.api(0, "STREAM.PURGE.S", "");
        net.seconds(10);
        assert_eq!(publish(&mut net, "s.a", 2), 2, "{free:?}\n{}", net.log());
    }
}

#[test]
fn unreplicated_streams_leave_the_reserve_alone() {
    let mut net = with_reserve();
    net.add_stream(json!({ "name": "ONE", "num_replicas": 1 }));
    net.add_stream(json!({ "name": "MEMORY", "storage": "memory" }));
    (0..3).for_each(|server| net.disk(server).fill_up());
    net.seconds(2);
    assert_eq!((publish(&mut net, "ONE", 3), publish(&mut net, "MEMORY", 3)), (0, 3));
    net.api(0, "STREAM.DELETE.S", "");
    (0..3).for_each(|server| net.disk(server).set_capacity(None));
    net.seconds(2);
    assert_eq!(publish(&mut net, "ONE", 3), 3);
}

#[test]
fn mirrors_and_sources_copy_what_they_refused_on_full_disks() {
    for replicas in [1, 3] {
        let mut net = with_reserve();
        net.add_stream(json!({ "name": "O", "storage": "memory", "subjects": ["o.*"] }));
        let origin = json!({ "name": "O", "filter_subject": "o.a" });
        net.add_stream(json!({ "name": "M", "mirror": origin, "num_replicas": replicas }));
        net.add_stream(json!({ "name": "C", "sources": [origin], "num_replicas": replicas }));
        net.seconds(3);
        (0..3).for_each(|server| net.disk(server).fill_up());
        net.seconds(2);
        net.send_all(&[("o.a", "", "1"), ("o.b", "", "2"), ("o.a", "", "3")]);
        (0..3).for_each(|server| net.disk(server).set_capacity(None));
        net.seconds(60);
        for copy in ["M", "C"] {
            assert_eq!(net.info(copy)["state"]["messages"], 2, "{copy}, {replicas} replicas");
        }
    }
}

/// Every retry logged that the replica had recovered, and then that it had failed.
#[test]
fn a_disk_that_stays_full_is_not_reported_at_every_retry() {
    // Room for nothing, for opening the log, and for the entry but not the message.
    for free in [0, 20_000, 80_000] {
        let mut net = Net::with_stream(json!({}));
        let full = net.follower("S");
        net.disk(full).set_tells_room(true);
        leave_free(&net, full, free);
        publish(&mut net, "s.a", 1);
        net.seconds(10);
        let before = net.log().len();
        net.seconds(30);
        let log = net.log();
        let reports = log[before..].trim().lines();
        assert!(reports.count() <= 3, "{free}: {}", &log[before..]);
        net.disk(full).set_capacity(None);
        assert_eq!(net.content("S").len(), 1);
    }
}
