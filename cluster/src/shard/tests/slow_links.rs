//! Catch-ups over links with a limited bandwidth.

use super::lost_peers::stored_on;
use super::quiescence::{add_consumers, led_by, name};
use super::test_cluster::{Profile, TestCluster};
use bytes::Bytes;
use cluster_replication::settings::Settings;
use jetstream_util::random::Random;
use serde_json::json;
use std::time::Duration;

/// 10 Mbit/s, in bytes per second.
const SLOW: u64 = 1_250_000;
/// Below the size from which messages are compressed.
const MESSAGE_BYTES: usize = 8_000;
const LARGE_BYTES: usize = 1_000_000;

/// Where the leaders have the messages that a server has missed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Logs,
    Stores,
    /// Every second stream has compacted its log.
    Both,
}

fn publish(cluster: &mut TestCluster, subject: &str, count: usize, bytes: usize) {
    let mut random = Random::new(1);
    let body: Bytes = (0..bytes / 8).flat_map(|_| random.next().to_le_bytes()).collect();
    for _ in 0..count {
        cluster.publish_bytes(0, subject, "", body.clone());
    }
}

/// Restarts the third server behind a link with this `bandwidth` in bytes per second, while each of
/// its `streams` lacks `messages` messages of `bytes` bytes. Asserts that the link carries these
/// messages only once, without a pause and without an election.
fn assert_sent_once(source: Source, bandwidth: u64, streams: usize, messages: usize, bytes: usize) {
    // Use more servers with large messages, because each additional leader puts one more whole
    // message on the link.
    let servers = if bytes < LARGE_BYTES { 3 } else { 5 };
    let profiles = vec![Profile { shards: 2, ..Profile::default() }; servers];
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    let names: Vec<String> = (0..streams).map(|n| format!("T{n}")).collect();
    names
        .iter()
        .for_each(|name| cluster.add_stream(json!({ "name": name, "num_replicas": servers })));
    // Wait until the leader balancing after startup has ended.
    cluster.seconds(70);
    cluster.take_down(2);
    names.iter().for_each(|name| _ = cluster.leading(name));

    let (compacted, logged) = names.split_at(match source {
        Source::Logs => 0,
        Source::Stores => streams,
        Source::Both => streams / 2,
    });
    for name in compacted {
        publish(&mut cluster, name, messages, bytes);
        cluster.seconds(1);
        cluster.discard_log(Some(name));
    }
    logged.iter().for_each(|name| publish(&mut cluster, name, messages, bytes));
    cluster.seconds(2);

    let terms = |cluster: &TestCluster| -> Vec<_> {
        let term = |name| cluster.raft_of(0, name).expect("a member").hard_state().term;
        names.iter().map(String::as_str).chain([""]).map(term).collect()
    };
    let stored = |cluster: &TestCluster, name: &String| {
        let engines = cluster.shards(2).iter().map(|shard| shard.engine());
        let mut found = engines.filter_map(|it| it.stream(it.hosted("A", name)?));
        found.next().map_or(0, |stream| stream.last_sequence().get())
    };
    let (terms_before, start) = (terms(&cluster), cluster.now);
    cluster.transit().delay = Duration::from_millis(2);
    cluster.transit().bandwidth.insert(2, bandwidth);
    cluster.start(2);
    let missing = (streams * messages * bytes) as f64;
    let needed = missing / bandwidth as f64;
    cluster.run_for(Duration::from_secs_f64(0.9 * needed));
    cluster.wait_until("the catch-ups", |cluster| {
        names.iter().all(|name| stored(cluster, name) == messages as u64)
    });

    let sent = cluster.transit().carried[&2] as f64 / missing;
    let took = cluster.now.saturating_since(start).as_secs_f64();
    let case = format!("{source:?}: sent {sent:.2} times, in {took:.1} s instead of {needed:.1} s");
    println!("{case}");
    assert!((1.0..1.2).contains(&sent) && took < 1.2 * needed + 3.0, "{case}");
    assert_eq!(terms(&cluster), terms_before, "{case}\n{}", cluster.log());
}

#[test]
#[ignore = "long"]
fn log_catch_ups_cross_a_slow_link_only_once() {
    assert_sent_once(Source::Logs, SLOW, 6, 400, MESSAGE_BYTES);
}

#[test]
#[ignore = "long"]
fn store_catch_ups_cross_a_slow_link_only_once() {
    assert_sent_once(Source::Stores, SLOW, 6, 400, MESSAGE_BYTES);
}

#[test]
#[ignore = "long"]
fn concurrent_log_and_store_catch_ups_cross_a_slow_link_only_once() {
    assert_sent_once(Source::Both, SLOW, 24, 100, MESSAGE_BYTES);
}

#[test]
#[ignore = "long"]
fn catch_ups_also_saturate_a_faster_link() {
    assert_sent_once(Source::Both, 10 * SLOW, 4, 1_000, MESSAGE_BYTES);
}

#[test]
#[ignore = "long"]
fn a_catch_up_over_a_slow_link_sends_each_large_message_only_once() {
    assert_sent_once(Source::Both, SLOW, 8, 3, LARGE_BYTES);
}

/// Each request waits for its turn so long that the replica repeats the request.
#[test]
#[ignore = "long"]
fn catch_ups_that_wait_in_a_long_queue_cross_the_link_only_once() {
    assert_sent_once(Source::Logs, SLOW, 120, 8, 100_000);
}

/// Regression test: healthy leaders moved to the server whose link was saturated, and their clients
/// waited.
#[test]
#[ignore = "long"]
fn leaders_are_balanced_only_after_the_catch_ups() {
    const CONSUMERS: usize = 8;
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "T" }));
    // Wait until the leader balancing after startup has ended.
    cluster.seconds(70);
    add_consumers(&mut cluster, 0..CONSUMERS);
    (0..CONSUMERS).for_each(|number| cluster.hand_over(&name(number), 0));
    cluster.hand_over("T", 0);
    cluster.take_down(2);
    publish(&mut cluster, "T", 500, MESSAGE_BYTES);
    cluster.seconds(2);

    // The catch-up takes 13 s.
    cluster.transit().delay = Duration::from_millis(2);
    cluster.transit().bandwidth.insert(2, SLOW / 4);
    cluster.start(2);
    // Trigger the balancing by hand. A simulated server keeps its id, so its peers do not notice
    // the restart.
    cluster.inside(0, "S", |shard, cx| shard.leadership.balance_soon(shard.assets, cx.time));
    cluster.seconds(10);
    assert_eq!(led_by(&cluster, 2, CONSUMERS), 0);
    cluster.wait_until("the balancing", |cluster| led_by(cluster, 2, CONSUMERS) > 0);
}

/// Regression test: the rate limit applied to the new messages too, so the replica never gained on
/// its leader.
#[test]
fn catch_up_rate_limit_does_not_count_newly_published_messages() {
    let rate = 10 * MESSAGE_BYTES;
    let mut cluster =
        TestCluster::with(3, Settings { max_catch_up_rate: rate, ..Settings::default() }, 0);
    cluster.add_stream(json!({}));
    cluster.take_down(2);
    cluster.leader_of("S");
    publish(&mut cluster, "s.a", 300, MESSAGE_BYTES);
    cluster.discard_log(Some("S"));
    cluster.start(2);
    cluster.wait_until("the first message", |cluster| stored_on(cluster, 2) > 0);

    // In 5 s, the rate allows 50 messages, and 100 are new.
    for _ in 0..50 {
        publish(&mut cluster, "s.a", 2, MESSAGE_BYTES);
        cluster.run_for(Duration::from_millis(100));
    }
    let stored = stored_on(&cluster, 2);
    assert!((140..=160).contains(&stored), "{stored}");
}
