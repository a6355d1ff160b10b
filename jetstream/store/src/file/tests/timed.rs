//! Age, time to live, delete markers and schedules.

use super::*;
use crate::age::{AgeRule, ExpiredRange};

const SECOND: i64 = 1_000_000_000;

#[test]
fn messages_expire_by_age_at_the_reported_deadline() {
    let mut rig = Rig::small(250, |config| config.max_age = 10 * SECOND);
    rig.put_many("foo", 10);
    rig.wait(5.0);
    rig.put_many("foo", 10);
    let due = rig.deadline().unwrap();
    assert!(due <= rig.now + 10 * SECOND);
    rig.tick_after(4.0);
    assert_eq!(rig.shape(), (20, 1, 20));
    rig.tick_after(1.5);
    assert_eq!(rig.shape(), (10, 11, 20));
    let deadline = rig.store().expiry.deadline().unwrap();
    assert!(deadline > rig.now && deadline <= rig.now + 5 * SECOND);
    rig.tick_after(5.0);
    assert_eq!(rig.shape(), (0, 21, 20));
    rig.lose_index();
    assert_eq!(rig.shape(), (0, 21, 20));
}

#[test]
fn messages_expire_while_the_store_is_closed() {
    let mut rig = Rig::small(250, |config| config.max_age = 10 * SECOND);
    rig.put_many("foo", 10);
    rig.wait(8.0);
    rig.put_many("bar", 5);
    let now = rig.time();
    rig.store().stop(now).unwrap();
    rig.close_roughly();
    rig.wait(5.0);
    rig.open();
    assert_eq!(rig.shape(), (5, 11, 15));
    assert_eq!(rig.state().num_subjects, 1);
    rig.close_roughly();
    rig.wait(100.0);
    rig.open();
    assert_eq!(rig.shape(), (0, 16, 15));
    rig.reopen();
    assert_eq!(rig.shape(), (0, 16, 15));
}

#[test]
fn a_message_whose_ttl_is_never_is_exempt_from_max_age_even_after_a_restart() {
    let mut rig = Rig::with(|config| {
        config.max_age = SECOND;
        config.allow_msg_ttl = true;
    });
    rig.put("foo", "x");
    rig.put_with("bar", "NATS/1.0\r\nNats-TTL: never\r\n\r\n", "x");
    rig.put("foo", "x");
    rig.tick_after(2.0);
    assert_eq!(rig.sequences(), [2]);
    rig.lose_index();
    assert_eq!(rig.sequences(), [2]);
}

#[test]
fn messages_expired_by_ttl_stay_removed_without_the_index() {
    let mut rig = Rig::small(400, |config| config.allow_msg_ttl = true);
    for n in 1..=10 {
        rig.put_with("foo", &format!("NATS/1.0\r\nNats-TTL: {n}s\r\n\r\n"), "x");
        rig.put("foo", "y");
    }
    for n in 1..=5 {
        rig.tick_after(1.0);
        assert_eq!(rig.shape().0, 20 - n, "after {n} seconds");
    }
    let left = rig.sequences();
    rig.lose_index();
    assert_eq!(rig.sequences(), left);
    rig.reopen();
    rig.tick_after(1.0);
    assert_eq!(rig.shape().0, 14);
    rig.tick_after(100.0);
    assert_eq!(rig.shape().0, 10);
}

#[test]
fn message_ttls_are_recovered_if_thw_db_is_missing_or_corrupt_or_the_index_is_lost() {
    let mut rig = Rig::small(400, |config| config.allow_msg_ttl = true);
    for n in 1..=8 {
        rig.put_with("foo", &format!("NATS/1.0\r\nNats-TTL: {}\r\n\r\n", 2 * n), "x");
    }
    for how in 0..3 {
        let now = rig.time();
        rig.store().stop(now).unwrap();
        rig.close_roughly();
        match how {
            0 => rig.disk.remove_file(&rig.file("thw.db")).unwrap(),
            1 => rig.write_file("thw.db", b"\x01garbage"),
            _ => {
                rig.disk.remove_file(&rig.file("index.db")).unwrap();
            }
        }
        rig.open();
        let before = rig.shape().0;
        rig.tick_after(2.0);
        assert_eq!(rig.shape().0, before - 1, "{how}");
    }
}

#[test]
fn enabling_ttls_applies_stored_ttl_headers_and_disabling_drops_the_timers() {
    let mut rig = Rig::new();
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "x");
    rig.tick_after(2.0);
    assert_eq!(rig.shape().0, 1);
    let mut config = rig.config.clone();
    config.allow_msg_ttl = true;
    let now = rig.time();
    rig.store().update_config(config.clone(), now).unwrap();
    assert_eq!(rig.shape().0, 0, "it was overdue");
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "x");
    config.allow_msg_ttl = false;
    rig.store().update_config(config, now).unwrap();
    rig.tick_after(5.0);
    assert_eq!(rig.shape().0, 1);
}

#[test]
fn the_last_expired_message_of_a_subject_is_replaced_by_a_delete_marker() {
    let mut rig = Rig::with(|config| {
        config.max_age = SECOND;
        config.allow_msg_ttl = true;
        config.subject_delete_marker_ttl = 60 * SECOND;
        config.allow_rollup_hdrs = true;
    });
    rig.put("foo", "1");
    rig.put("foo", "2");
    rig.put("bar", "3");
    rig.effects();
    rig.tick_after(1.5);
    let effects = rig.effects();
    let marker =
        b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: 1m0s\r\nNats-Rollup: sub\r\n\r\n";
    let mut proposed = Vec::new();
    let mut published = Vec::new();
    for effect in effects {
        match effect {
            StoreEffect::ProposeRemoval { sequence } => proposed.push(sequence.get()),
            StoreEffect::Publish { subject, header, payload, .. } => {
                assert_eq!(header.as_ref(), marker);
                assert!(payload.is_empty());
                published.push(String::from_utf8(subject.to_vec()).unwrap());
            }
            _ => {}
        }
    }
    assert_eq!(proposed, [1]);
    assert_eq!(published, ["foo", "bar"]);
    assert_eq!(rig.shape().0, 3, "the stream removes, not the store");
    rig.tick_after(0.5);
    assert!(rig.effects().is_empty(), "not proposed again so soon");
    rig.remove(1);
    rig.effects();
    rig.tick_after(2.5);
    let again = rig.effects();
    assert_eq!(again.len(), 2, "{again:?}");
    rig.store().reset_proposals();
    rig.reopen();
    assert_eq!(rig.shape().0, 2, "nothing expires at open");
}

#[test]
fn a_stale_expiry_proposal_does_not_cause_a_delete_marker_while_a_newer_value_exists() {
    let mut rig = Rig::with(|config| {
        config.max_age = 10 * SECOND;
        config.subject_delete_marker_ttl = 60 * SECOND;
    });
    rig.put("foo", "1");
    rig.roll();
    rig.tick_after(11.0);
    rig.put("foo", "2");
    rig.store().compact(seq(2)).unwrap();
    rig.wait(5.0);
    rig.put("foo", "3");
    rig.effects();
    rig.tick_after(6.0);
    assert_eq!(rig.effects(), [StoreEffect::ProposeRemoval { sequence: seq(2) }]);
}

#[test]
fn store_that_proposes_expiry_removes_a_message_itself_only_when_long_overdue() {
    let mut rig = Rig::with(|config| config.max_age = SECOND);
    rig.store().set_proposes_expiry(true);
    rig.put("foo", "1");
    rig.effects();
    rig.tick_after(2.0);
    assert_eq!(rig.effects(), [StoreEffect::ProposeRemoval { sequence: seq(1) }]);
    rig.tick_after(10.0);
    assert_eq!(rig.shape().0, 0);
}

#[test]
fn an_expired_delete_marker_is_not_replaced_by_another_marker() {
    let mut rig = Rig::with(|config| {
        config.allow_msg_ttl = true;
        config.subject_delete_marker_ttl = SECOND;
    });
    let marker = "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: 1s\r\n\r\n";
    rig.put_with("foo", marker, "");
    rig.effects();
    rig.tick_after(2.0);
    assert_eq!(rig.effects(), [StoreEffect::ProposeRemoval { sequence: seq(1) }]);
}

#[test]
fn schedules_fire_and_are_recovered() {
    for lose in [false, true] {
        let mut rig = Rig::with(|config| config.allow_msg_schedules = true);
        let header = "NATS/1.0\r\nNats-Schedule: @every 10s\r\nNats-Schedule-Target: out\r\n\r\n";
        rig.put_with("sched.1", header, "body");
        rig.put("other", "x");
        if lose {
            rig.lose_index();
        } else {
            rig.reopen();
        }
        rig.effects();
        rig.tick_after(12.0);
        let fired = rig.effects();
        match fired.as_slice() {
            [StoreEffect::Publish { subject, payload, .. }] => {
                assert_eq!((subject.as_ref(), payload.as_ref()), (&b"out"[..], &b"body"[..]));
            }
            other => panic!("{other:?}"),
        }
        rig.remove(1);
        rig.effects();
        rig.tick_after(30.0);
        assert!(rig.effects().is_empty());
    }
}

#[test]
fn idle_blocks_are_unloaded_and_reloaded_on_demand() {
    let mut rig = Rig::small(300, |_| {});
    rig.put_many("foo", 50);
    rig.store().sync().unwrap();
    rig.all();
    let held =
        |rig: &mut Rig| rig.store().blocks.iter().map(|block| block.loaded_bytes()).sum::<usize>();
    assert!(held(&mut rig) > 0);
    rig.tick_after(5.0);
    rig.tick_after(11.0);
    rig.tick_after(11.0);
    assert_eq!(held(&mut rig), 0);
    rig.put("foo", "after");
    assert_eq!(rig.all().len(), 51);
}

#[test]
fn the_index_is_written_periodically_and_is_accepted_after_a_kill() {
    let mut rig = Rig::new();
    rig.put_many("foo", 10);
    rig.tick_after(1.0);
    rig.tick_after(121.0);
    assert_eq!(rig.files("index.db"), ["index.db"]);
    rig.close_roughly();
    rig.open();
    assert!(rig.opened.iter().all(|effect| !matches!(effect, StoreEffect::Warn { .. })));
    assert_eq!(rig.shape(), (10, 1, 10));
}

/// Regression test: blocks that a limit or a purge removed entirely left their TTLs in the timer
/// wheel until the TTLs expired.
#[test]
fn dropping_a_block_removes_its_ttl_timers() {
    let mut rig = Rig::small(400, |config| config.allow_msg_ttl = true);
    let entries = |rig: &mut Rig| rig.store().expiry.ttls().map_or(0, |wheel| wheel.len());
    for _ in 0..40 {
        rig.put_with("foo", "NATS/1.0\r\nNats-TTL: 1h\r\n\r\n", "x");
    }
    assert_eq!(entries(&mut rig), 40);
    let config = StreamConfig { max_msgs: 25, ..rig.store().config().clone() };
    let now = rig.time();
    rig.store().update_config(config, now).unwrap();
    assert_eq!((rig.shape(), entries(&mut rig)), ((25, 16, 40), 25));
    rig.store().compact(seq(34)).unwrap();
    assert_eq!((rig.shape(), entries(&mut rig)), ((7, 34, 40), 7));
    rig.reopen();
    assert_eq!((rig.shape(), entries(&mut rig)), ((7, 34, 40), 7));
}

#[test]
fn never_expiring_messages_are_not_read_again_by_later_expiry_passes() {
    let mut rig = Rig::small(4_000, |config| {
        config.max_age = SECOND;
        config.allow_msg_ttl = true;
    });
    for _ in 0..100 {
        rig.put_with("bar", "NATS/1.0\r\nNats-TTL: never\r\n\r\n", &"x".repeat(900));
    }
    rig.tick_after(2.0);
    rig.unload();
    let (before, now) = (rig.disk.bytes_read(), rig.time());
    rig.store().expire(now).unwrap();
    assert!(rig.disk.bytes_read() - before < 10_000);

    rig.store().truncate(seq(50), now).unwrap();
    rig.put("foo", "x");
    rig.tick_after(2.0);
    assert_eq!(rig.shape().0, 50);
}

#[test]
fn message_does_not_inherit_the_ttl_of_a_truncated_message_with_its_sequence() {
    let mut rig = Rig::with(|config| config.allow_msg_ttl = true);
    rig.put("foo", "1");
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "2");
    let now = rig.time();
    rig.store().truncate(seq(1), now).unwrap();
    rig.put("foo", "3");
    rig.tick_after(2.0);
    assert_eq!(rig.shape().0, 2);
}

#[test]
fn a_new_leader_proposes_the_ttl_expiries_that_it_has_already_applied_locally() {
    let mut rig = Rig::with(|config| config.allow_msg_ttl = true);
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "1");
    rig.tick_after(2.0);
    rig.effects();
    rig.store().set_age_rule(AgeRule::Propose);
    rig.tick_after(1.0);
    let expired = ExpiredRange::by_ttl(1, rig.time().wall);
    assert!(rig.effects().contains(&StoreEffect::ProposeExpiry(expired)));
}

#[test]
fn committed_expiry_keeps_later_messages_and_messages_with_ttl_never() {
    let mut rig = Rig::with(|config| {
        config.max_age = 60 * SECOND;
        config.allow_msg_ttl = true;
    });
    rig.put("foo", "x");
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: never\r\n\r\n", "x");
    rig.put_many("foo", 2);
    rig.store().remove_expired(3).unwrap();
    assert_eq!(rig.sequences(), [2, 4]);
}

#[test]
fn a_replicated_message_with_an_old_timestamp_expires_by_that_timestamp() {
    let mut rig = Rig::with(|config| {
        config.max_age = 60 * SECOND;
        config.allow_msg_ttl = true;
    });
    // A pass that finds nothing to wait for schedules the next pass a whole `max_age` later.
    rig.put_with("foo", "NATS/1.0\r\nNats-TTL: never\r\n\r\n", "x");
    rig.tick_after(61.0);

    let now = rig.time();
    let published = Timestamp::from_nanos(rig.now - 55 * SECOND);
    let message = NewMessage { subject: b"foo", ..NewMessage::default() };
    let check = crate::DiscardNewCheck::Skip;
    rig.store().store_raw_message(message, seq(2), published, check, now).unwrap();
    rig.tick_after(4.0);
    assert_eq!(rig.sequences(), [1, 2]);
    rig.tick_after(2.0);
    assert_eq!(rig.sequences(), [1]);
}

/// Regression test: recovery counted expired messages against the limits, and so removed an older
/// message that never expires.
#[test]
fn recovery_with_stream_limits_and_never_expiring_messages_keeps_the_same_messages() {
    for seed in 0..60 {
        let mut random = TestRandom(seed);
        let mut rig = Rig::small([300, 4_000][random.below(2) as usize], |config| {
            config.max_age = 10 * SECOND;
            config.allow_msg_ttl = true;
            match seed % 3 {
                0 => config.max_msgs = 5,
                1 => config.max_bytes = 400,
                _ => config.max_msgs_per_subject = 3,
            }
        });
        for step in 0..40 {
            let subject = ["foo", "bar"][random.below(2) as usize];
            match random.below(10) {
                0 => _ = rig.put_with(subject, "NATS/1.0\r\nNats-TTL: never\r\n\r\n", "x"),
                1 | 2 => rig.tick_after(11.0),
                3 => _ = rig.sequences().last().map(|last| rig.remove(*last)),
                4 => {
                    let stored = rig.all();
                    rig.lose_index();
                    assert_eq!(rig.all(), stored, "seed {seed}, step {step}");
                }
                _ => _ = rig.put(subject, "x"),
            }
        }
    }
}
