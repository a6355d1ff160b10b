//! Work on many subjects reads each block at most once, however small the cache is.

use super::*;

const KEYS: u64 = 300;
const BLOCK_BYTES: u64 = 64_000;

/// A bucket with a cache of two blocks. The first values of its keys are scattered over 20 blocks,
/// and a short second value of each follows them.
fn bucket() -> Rig {
    let mut rig = Rig::small(BLOCK_BYTES, |config| config.max_msgs_per_subject = 5);
    rig.cache_bytes = 2 * BLOCK_BYTES as usize;
    rig.reopen();
    for payload in ["x".repeat(4_000), "second".to_owned()] {
        for number in 0..KEYS {
            rig.put(&format!("key.{}", number * 37 % KEYS), &payload);
        }
    }
    rig
}

/// Checks that `query` reads no more than the blocks hold, and a twentieth of that with summaries.
fn check_reads(prepare: impl Fn(&mut Rig), query: impl Fn(&mut Rig)) {
    for has_summaries in [false, true] {
        let mut rig = bucket();
        if has_summaries {
            rig.sum_up();
        }
        prepare(&mut rig);
        rig.unload();

        let (stored, _) = rig.store().utilization().unwrap();
        let allowed = if has_summaries { stored / 20 } else { stored };
        let read = rig.bytes_read_by(&query);
        assert!(read <= allowed, "{read} of {stored} bytes, summaries: {has_summaries}");
    }
}

fn lasts(rig: &mut Rig, max: u64) -> Vec<u64> {
    let found = rig.store().multi_last_sequences(&[filter("key.*")], seq(max), 0).unwrap();
    found.iter().map(|it| it.get()).collect()
}

fn remove_second_values(rig: &mut Rig) {
    for number in KEYS + 1..=2 * KEYS {
        assert!(rig.remove(number));
    }
}

/// A direct get with `multi_last` and `up_to_seq` makes this query, and so does a
/// `last_per_subject` consumer that is restored while delivering its initial values. Regression
/// test: each key had its own pass.
#[test]
#[ignore = "long"]
fn finding_the_last_values_up_to_a_sequence_reads_each_block_at_most_once() {
    for max in [100, KEYS, KEYS + 100] {
        let query = |rig: &mut Rig| {
            assert_eq!(lasts(rig, max), Vec::from_iter(max.saturating_sub(KEYS) + 1..=max));
        };
        check_reads(|_| {}, query);
        check_reads(Rig::reopen, query);
    }
}

#[test]
#[ignore = "long"]
fn search_up_to_a_sequence_does_not_corrupt_the_cached_last_values() {
    let mut rig = bucket();
    for max in [100, KEYS, KEYS + 10, KEYS + 200] {
        rig.reopen();
        lasts(&mut rig, max);
        assert_eq!(lasts(&mut rig, 0), Vec::from_iter(KEYS + 1..=2 * KEYS), "{max}");
    }
}

#[test]
fn multi_last_search_stops_once_all_subjects_or_too_many_are_found() {
    let mut rig = bucket();
    for (subjects, expected) in
        [("key.*", Err(StoreError::TooManyResults)), ("key.263", Ok(vec![seq(KEYS)]))]
    {
        rig.unload();
        let read = rig.bytes_read_by(|rig| {
            let found = rig.store().multi_last_sequences(&[filter(subjects)], seq(KEYS), 10);
            assert_eq!(found, expected);
        });
        assert!(read <= BLOCK_BYTES, "{subjects}: {read} bytes");
    }
}

#[test]
#[ignore = "long"]
fn finding_keys_whose_last_values_were_removed_reads_each_block_at_most_once() {
    check_reads(remove_second_values, |rig| assert_eq!(lasts(rig, 0), Vec::from_iter(1..=KEYS)));
    check_reads(remove_second_values, |rig| {
        let pending = rig.store().num_pending(seq(101), &filter("key.*"), true).unwrap();
        assert_eq!(pending.total, KEYS - 100);
    });
    // The store runs `pin_last_blocks` before it writes an index file.
    check_reads(remove_second_values, |rig| {
        rig.store().pin_last_blocks().unwrap();
        assert!(rig.store().subjects.values().all(|info| info.first_block == info.last_block));
    });
}

#[test]
fn lowering_the_history_reads_each_block_at_most_once() {
    let mut rig = bucket();
    rig.unload();
    let (stored, _) = rig.store().utilization().unwrap();
    let config = StreamConfig { max_msgs_per_subject: 1, ..rig.config.clone() };
    let now = rig.time();
    let read = rig.bytes_read_by(|rig| rig.store().update_config(config, now).unwrap());
    assert!(read < stored + BLOCK_BYTES, "{read} of {stored} bytes");
    assert_eq!(rig.shape(), (KEYS, KEYS + 1, 2 * KEYS));
}

/// Regression test: once a block had an index, a reader with a wildcard looked up every subject of
/// the block for each message, even if the next message matched.
#[test]
#[ignore = "long"]
fn the_work_of_a_replay_does_not_grow_with_the_subjects_of_an_indexed_block() {
    const MESSAGES: u64 = 1_000;
    for subjects in [10, 200] {
        let mut rig = Rig::small(1 << 20, |_| {});
        for number in 0..MESSAGES {
            rig.put(&format!("key.{}.{}", number % 10, number % subjects), "value");
        }
        // Repeated searches build the index.
        for _ in 0..4 {
            rig.store().load_next(&filter("key.*.none"), seq(1)).unwrap();
            rig.store().load_previous(&filter("key.0.0"), seq(MESSAGES)).unwrap();
        }
        assert!(rig.store().blocks[0].cached().loaded().unwrap().deserves_index());

        for (which, stride) in [("key.>", 1), ("key.9.*", 10)] {
            let which = filter(which);
            let (steps, ()) = jetstream_util::work_counter::of(|| {
                for start in (1..=MESSAGES).step_by(stride) {
                    let found = rig.store().load_next(&which, seq(start)).unwrap();
                    assert_eq!(found.sequence(), seq(start + stride as u64 - 1));
                }
            });
            assert!(steps <= 10 * MESSAGES, "{which:?}, {subjects} subjects: {steps} steps");
        }
    }
}
