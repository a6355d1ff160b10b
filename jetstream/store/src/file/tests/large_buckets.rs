//! Puts into buckets that exceed the cache.

use std::borrow::Cow;

use super::*;
use crate::Access;
use jetstream_api::config::DiscardPolicy;

const KEYS: u64 = 512;
/// The size of a record: 30 bytes of overhead, 5 bytes of key, and the value.
const RECORD: u64 = 2_048;
const IN_BLOCK: u64 = 128;

fn key(number: u64) -> String {
    format!("k.{number:03}")
}

fn value() -> String {
    "x".repeat(RECORD as usize - 35)
}

fn bucket(block_size: u64, edit: impl FnOnce(&mut StreamConfig)) -> Rig {
    let mut rig = Rig::small(block_size, edit);
    rig.cache_bytes = 1;
    rig.summaries_from = 0;
    rig.reopen();
    rig
}

fn oldest(rig: &mut Rig, key: &str) -> u64 {
    rig.store().load_next(&filter(key), seq(0)).unwrap().sequence().get()
}

/// Stores a value as the leader of a full bucket does. Returns the sequence that the value
/// displaces.
fn put(rig: &mut Rig, key: &str) -> u64 {
    let subject = Cow::Borrowed(key.as_bytes());
    rig.store().prefetch(&Access::Publish { subject, bytes: RECORD, last_of: None });
    let displaced = oldest(rig, key);
    rig.put(key, &value());
    displaced
}

/// Regression test: with history or at `max_bytes`, each put loaded the block of the displaced
/// value.
#[test]
#[ignore = "long"]
fn put_reads_only_a_small_range_around_the_replaced_value() {
    for (history, is_full, discard, restarts) in [
        (1_u64, true, DiscardPolicy::New, false),
        (1, true, DiscardPolicy::New, true),
        (3, true, DiscardPolicy::New, true),
        (3, false, DiscardPolicy::New, false),
        (3, false, DiscardPolicy::Old, true),
    ] {
        let case = format!("{history} {is_full} {discard:?} {restarts}");
        let mut rig = bucket(IN_BLOCK * RECORD, |config| {
            config.max_msgs_per_subject = history as i64;
            config.max_bytes = if is_full { (history * KEYS * RECORD) as i64 } else { -1 };
            config.discard = discard;
        });
        for number in 0..history * KEYS {
            rig.put(&key(number % KEYS), &value());
        }
        if restarts {
            rig.sum_up();
            rig.reopen();
        }

        // The order is descending, because a read just after the previous read's position counts as
        // a consumer's sequential read.
        for number in [120, 100, 70, 40] {
            for version in 0..history {
                rig.unload();
                let expected = version * KEYS + number + 1;
                let read =
                    rig.bytes_read_by(|rig| assert_eq!(put(rig, &key(number)), expected, "{case}"));
                // Skipping a block and searching it each need one read of its summary, or else of
                // the block itself.
                assert!(number >= 100 || read <= 16 << 10, "{case}: {read} bytes");
                assert!(rig.store().load(seq(expected)).unwrap().is_none(), "{case}");
            }
        }

        let larger = rig.try_put(&key(10), "", &value().repeat(2));
        assert_eq!(larger.err(), is_full.then_some(StoreError::MaxBytes), "{case}");
        assert_eq!(rig.state().messages, history * KEYS, "{case}");
    }
}

#[test]
fn max_msgs_per_subject_evicts_no_extra_value_when_the_oldest_value_is_corrupt() {
    let mut rig = bucket(0, |config| config.max_msgs_per_subject = 2);
    for (name, payload) in [("first", ""), ("key", "damaged"), ("key", "sound")] {
        rig.put(name, payload);
    }
    rig.roll();
    rig.store().sync().unwrap();
    rig.unload();
    assert_eq!(oldest(&mut rig, "key"), 2);

    rig.unload();
    let at = rig.read_file("1.blk").windows(7).position(|bytes| bytes == b"damaged").unwrap();
    assert!(rig.disk.flip_bit(&rig.file("1.blk"), at, 0));
    rig.put("key", "new");
    assert_eq!(rig.sequences(), [1, 3, 4]);
}

/// Regression test: recounting all subjects evicted the block, and the search continued with the
/// next block.
#[test]
fn a_search_that_finds_corruption_returns_the_intact_messages_of_that_block() {
    for subjects in ["k.a", "k.*"] {
        let mut rig = bucket(0, |_| {});
        rig.put("other", "damaged");
        for _ in 0..2 {
            rig.put("k.a", "");
            rig.roll();
        }
        rig.store().sync().unwrap();
        rig.unload();
        assert!(rig.disk.flip_bit(&rig.file("1.blk"), 30, 0));
        assert_eq!(oldest(&mut rig, subjects), 2, "{subjects}");
    }
}

/// Removing the values one by one would stall the shard, because each needs a lookup and an effect.
#[test]
fn lowering_max_msgs_per_subject_removes_many_values_in_one_bulk_removal() {
    let mut rig = Rig::new();
    rig.put_many("key", 1_100);
    rig.effects();
    let config = StreamConfig { max_msgs_per_subject: 1, ..rig.config.clone() };
    let now = rig.time();
    rig.store().update_config(config, now).unwrap();
    let is_one_report =
        |effect: &StoreEffect| matches!(effect, StoreEffect::RemovedMany { messages: 1_099, .. });
    assert!(rig.effects().iter().any(is_one_report));
    assert_eq!(rig.sequences(), [1_100]);
}
