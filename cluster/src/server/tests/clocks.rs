//! Replicated consumers while wall clocks are set. Their logs and snapshots carry the times of the leader's clock.

use super::net::Net;
use super::script::{SECOND, text};
use jetstream::clock::WallClock;
use jetstream::time::Timestamp;
use serde_json::json;
use std::time::Duration;

/// Message 0 is unacknowledged, with an ack wait of 30 s. Message 1 has a NAK with a delay of 100 s.
fn with_pending_messages() -> Net {
    let mut net = Net::with_stream(json!({}));
    net.add_consumer(json!({ "ack_wait": 30 * SECOND }));
    net.fill(0..2);
    let messages = net.fetch("c", 2);
    net.ask(0, &text(&messages[1].reply), "-NAK 100s").expect("a confirmation");
    net.seconds(1);
    net
}

/// Sets the clocks of all servers; those that run notice it.
fn set_clocks(net: &mut Net, seconds: i64) {
    let then = Timestamp::from_nanos(net.now.nanos() + seconds * SECOND);
    let step = WallClock::new(net.now, Duration::ZERO).look(then, Duration::ZERO).expect("a step");
    for server in 0..net.servers() {
        if net.runs(server) {
            net.drive_all(server, |shard, _, _| shard.clock_stepped(step));
        }
    }
    net.now = then;
}

/// At most 20 s may have passed since the deliveries.
#[track_caller]
fn assert_waits_keep_their_length(net: &mut Net) {
    assert!(net.consume("c", 2).is_empty(), "before the ack wait has ended");
    net.seconds(35);
    assert_eq!(net.consume("c", 2), ["0"], "after the ack wait");
    net.seconds(70);
    assert_eq!(net.consume("c", 2), ["1"], "after the delay");
}

/// Only the leader shifted the times of pending messages. Its successor waited until the clock was back.
#[test]
fn a_new_leader_redelivers_in_time_after_the_clocks_were_set() {
    for seconds in [-1_200, 1_200] {
        let mut net = with_pending_messages();
        set_clocks(&mut net, seconds);
        net.step_down("S.c");
        assert_waits_keep_their_length(&mut net);
    }
}

/// A follower whose clock is behind its leader's sees the same: entries and snapshots from the future.
#[test]
fn logs_and_snapshots_of_a_clock_that_was_ahead_delay_no_redelivery() {
    for has_snapshot in [false, true] {
        let mut net = with_pending_messages();
        if has_snapshot {
            net.compact_logs();
        }
        (0..3).for_each(|server| net.kill(server, false));
        set_clocks(&mut net, -1_200);
        (0..3).for_each(|server| net.start(server));
        net.seconds(12);
        assert_waits_keep_their_length(&mut net);
    }
}
