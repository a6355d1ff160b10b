//! A query loads only the blocks that it needs.

use super::*;
use crate::file::DEFAULT_CACHE_EXPIRE;
use crate::file::cache::BlockCache;
use jetstream_util::work_counter;

#[test]
fn load_last_with_a_wildcard_loads_only_the_block_of_the_match() {
    let mut rig = Rig::small(512, |_| {});
    rig.put("bus.40.dep", "08:15");
    rig.put("bus.40.arr", "08:15");
    rig.put_many("bus.63.gps", 300);
    rig.unload();
    let found = rig.store().load_last(&filter("bus.40.*")).unwrap().unwrap();
    assert_eq!(found.sequence(), seq(2));
    let loaded = rig.loaded();
    assert!(loaded.iter().filter(|first| **first != 1).count() <= 1, "{loaded:?}");
    assert!(loaded.contains(&1));
}

#[test]
#[ignore = "long"]
fn a_put_does_not_scan_the_blocks_between_earlier_values_of_its_key() {
    for reopens in [false, true] {
        let mut rig = Rig::small(4 << 10, |config| {
            config.max_msgs_per_subject = 1;
            config.discard = jetstream_api::config::DiscardPolicy::New;
        });
        for key in 0..1_000 {
            rig.put(&format!("k.{key}"), &format!("{key:0>100}"));
        }
        rig.put("k.1", "second");
        if reopens {
            rig.reopen();
        }
        rig.unload();

        let before = rig.disk.bytes_read();
        rig.put("k.1", "third");
        let read = rig.disk.bytes_read() - before;
        assert!(read < 10_000, "{read} bytes");
        assert_eq!(rig.state().messages, 1_000);
    }
}

#[test]
fn search_skips_blocks_that_cannot_match() {
    for (even, from) in [("a", 0), ("c", 0), ("a", 3), ("c", 3)] {
        for wanted in [filter("b"), SubjectFilter::any(["b", "d"])] {
            Rig::each(
                0,
                |_| {},
                |rig| {
                    for number in 0..10 {
                        rig.put(if number % 2 == 0 { even } else { "a" }, "");
                        if number % 2 == 1 {
                            rig.roll();
                        }
                    }
                    rig.put("b", "");
                    rig.unload();
                    let found = rig.store().load_next(&wanted, seq(from)).unwrap().found().unwrap();
                    assert_eq!(found.sequence(), seq(11));
                    // The block in which a search begins may be loaded.
                    let loaded = rig.loaded();
                    let begin = if from == 0 { 1 } else { 3 };
                    assert!(loaded.iter().all(|first| [begin, 11].contains(first)), "{loaded:?}");
                },
            );
        }
    }
}

#[test]
fn load_next_loads_only_one_block_for_a_subject_that_first_appears_near_the_end() {
    let mut rig = Rig::small(4096, |_| {});
    for _ in 0..500 {
        rig.put("foo.A", &"ZZZ".repeat(33));
    }
    rig.roll();
    for _ in 0..10 {
        rig.put("foo.B", &"ZZZ".repeat(33));
    }
    rig.reopen();
    rig.unload();
    let found = rig.store().load_next(&filter("foo.B"), seq(0)).unwrap();
    assert_eq!(found.sequence(), seq(501));
    assert_eq!(rig.loaded(), [501]);
}

#[test]
fn search_past_the_last_match_does_not_load_earlier_blocks() {
    let mut rig = Rig::small(128, |_| {});
    let names =
        ["BB", "AA", "BB", "BB", "BB", "BB", "BB", "BB", "AA", "AA", "BB", "BB", "BB", "BB"];
    for name in names {
        rig.put(&format!("foo.{name}.bar"), "hello");
    }
    assert_eq!(rig.spans().len(), 7);
    assert!(rig.remove(1) && rig.remove(2));
    assert_eq!(rig.spans().len(), 6);
    rig.unload();
    let found = rig.store().load_next(&filter("foo.AA.bar"), seq(11)).unwrap();
    assert_eq!(found.found(), None);
    assert!(rig.loaded().len() <= 1, "{:?}", rig.loaded());
    let found = rig.store().load_next(&filter("foo.AA.bar"), seq(4)).unwrap();
    assert_eq!(found.sequence(), seq(9));
}

#[test]
fn search_starting_in_a_removed_block_finds_the_next_match() {
    let mut rig = Rig::small(128, |_| {});
    for name in ["BB", "BB", "AA", "BB", "BB", "BB", "BB", "BB", "AA", "AA"] {
        rig.put(&format!("foo.{name}.bar"), "hello");
    }
    assert_eq!(rig.spans().len(), 5);
    assert!(rig.remove(3) && rig.remove(4));
    assert_eq!(rig.spans().len(), 4);
    let found = rig.store().load_next(&filter("foo.AA.bar"), seq(4)).unwrap();
    assert_eq!(found.sequence(), seq(9));
}

#[test]
fn a_search_that_starts_after_the_last_match_loads_only_its_starting_block() {
    let mut rig = Rig::small(128, |_| {});
    for _ in 0..2 {
        rig.put("bus.40.arr", "08:15");
        rig.put("bus.40.dep", "08:15");
    }
    for _ in 0..16 {
        rig.put("bus.40.dep", "08:15");
    }
    assert_eq!(rig.spans().len(), 10);
    rig.unload();
    let found = rig.store().load_next(&filter("bus.*.arr"), seq(4)).unwrap();
    assert_eq!(found.found(), None);
    assert_eq!(rig.loaded(), [3]);
}

#[test]
fn purge_of_a_subject_loads_its_blocks_only() {
    let mut rig = Rig::new();
    rig.put("foo", "");
    rig.roll();
    rig.put("bar", "");
    rig.roll();
    rig.put("baz", "");
    rig.unload();
    let request = crate::PurgeRequest { filter: filter("bar"), below: seq(0), keep: 0 };
    assert_eq!(rig.store().purge_matching(&request), Ok(1));
    assert!(!rig.loaded().contains(&1), "{:?}", rig.loaded());
}

#[test]
fn last_per_subject_count_from_the_first_sequence_loads_no_block() {
    let mut rig = Rig::small(1024, |_| {});
    let mut random = TestRandom(5);
    let mut subjects = Vec::new();
    for number in 1..=400 {
        let subject = format!("bus.{}.{number}", random.below(20) + 1);
        rig.put(&subject, &"gps".repeat(25));
        subjects.push(subject);
    }
    rig.reopen();
    rig.unload();
    let pending = rig.store().num_pending(seq(0), &filter("bus.*.*"), true).unwrap();
    assert_eq!((pending.total, rig.loaded()), (400, vec![]));
    for text in ["bus.13.*", "*.40.*", "*.*.317", "bus.5.299", "*.7.*"] {
        let start = 100 + random.below(100);
        let which = filter(text);
        let behind = &subjects[start as usize - 1..];
        let expected = behind.iter().filter(|s| which.matches(s.as_bytes())).count() as u64;
        let pending = rig.store().num_pending(seq(start), &which, true).unwrap();
        assert_eq!(pending.total, expected, "{text} from {start}");
    }
}

#[test]
fn block_stays_cached_while_read_and_is_evicted_when_idle() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put_many("foo.bar", 500);
            rig.unload();
            assert!(rig.loaded().is_empty());
            rig.tick_after(0.1);
            // A search for a subject loads the block.
            for _ in 0..5 {
                rig.tick_after(6.0);
                assert!(
                    rig.store().load_next(&filter("foo.bar"), seq(1)).unwrap().found().is_some()
                );
                assert_eq!(rig.loaded(), [1]);
            }
            rig.tick_after(11.0);
            assert!(rig.loaded().is_empty());
        },
    );
}

#[test]
fn reading_all_blocks_keeps_memory_within_the_cache_size() {
    let mut rig = Rig::small(100, |_| {});
    rig.cache_bytes = 1;
    for _ in 0..10 {
        rig.put("Z", &"Z".repeat(19));
    }
    rig.reopen();
    assert_eq!(rig.spans().len(), 5);
    for deleted in [false, true] {
        if deleted {
            assert!(rig.remove(2) && rig.remove(9));
        }
        for number in (1..=10).chain((1..=10).rev()) {
            let found = rig.store().load(seq(number));
            assert_eq!(found.unwrap().is_none(), deleted && [2, 9].contains(&number), "{number}");
            // These are the block that was read, the block being written, and the block written
            // before it.
            assert!(rig.loaded().len() <= 3);
        }
    }
}

#[test]
fn last_values_are_found_after_blocks_left_memory() {
    Rig::each(
        1024,
        |config| config.max_msgs_per_subject = 1,
        |rig| {
            for number in 1..=100 {
                rig.put(&format!("kv.{number}"), "value");
            }
            rig.reopen();
            assert_eq!(rig.store().fast_state().num_subjects, 100);
            rig.tick_after(20.0);
            assert!(rig.loaded().is_empty());
            assert_eq!(
                rig.store().load_last(&filter("kv.22")).unwrap().unwrap().sequence(),
                seq(22)
            );
            rig.tick_after(20.0);
            assert!(rig.loaded().is_empty());
            rig.put("kv.X", "Y");
            let state = rig.store().filtered_state(seq(1), &filter("kv.X")).unwrap();
            assert_eq!((state.messages, state.first, state.last), (1, seq(101), seq(101)));
        },
    );
}

#[test]
#[ignore = "long"]
fn single_records_are_read_without_loading_their_blocks() {
    Rig::each(
        64 << 10,
        |_| {},
        |rig| {
            rig.store().cache = BlockCache::new(1, DEFAULT_CACHE_EXPIRE);
            for number in 1..=600 {
                rig.put_with("foo", "NATS/1.0\r\nA: b\r\n\r\n", &format!("{number:0>300}"));
            }
            rig.store().flush().unwrap();
            let packs = rig.config.compression == StoreCompression::S2;
            if packs {
                for _ in 0..8 {
                    rig.tick_after(1.0);
                }
            }
            rig.unload();
            for number in [500, 250, 90, 410, 333, 2, 175, 1] {
                let message = rig.store().load(seq(number)).unwrap().unwrap();
                assert_eq!(message.payload(), format!("{number:0>300}").as_bytes());
                assert_eq!(message.header(), b"NATS/1.0\r\nA: b\r\n\r\n");
                assert_eq!(message.subject(), b"foo");
                if !packs {
                    assert!(rig.loaded().is_empty(), "{number}");
                }
            }
            assert!(rig.remove(251) && rig.remove(91));
            assert!(rig.store().load(seq(251)).expect("readable").is_none());
            assert_eq!(rig.sequences().len(), 598);
            rig.lose_index();
            assert_eq!(rig.sequences().len(), 598);
        },
    );
}

/// Regression test: a hundred lagging consumers evicted each other's blocks, and each consumer
/// reloaded its block every few messages.
#[test]
#[ignore = "long"]
fn readers_at_many_positions_load_no_whole_block() {
    Rig::each(
        64 << 10,
        |_| {},
        |rig| {
            let packs = rig.config.compression == StoreCompression::S2;
            for number in 1..=2_000 {
                rig.put("foo", &format!("{number:0>300}"));
            }
            // Reopen from the index file, which does not list the offsets of records.
            rig.reopen();
            assert!(rig.loaded().is_empty());
            let starts: Vec<u64> = rig.spans().iter().map(|(first, _)| *first).collect();
            let before = rig.disk.bytes_read();
            for step in 0..150 {
                for start in &starts {
                    let number = start + step;
                    let Some(message) = rig.store().load(seq(number)).unwrap() else { continue };
                    assert_eq!(message.payload(), format!("{number:0>300}").as_bytes());
                }
                if !packs {
                    assert!(rig.loaded().is_empty(), "{step}");
                }
            }
            let (read, held) = (rig.disk.bytes_read() - before, rig.state().bytes);
            assert!(read <= 2 * held, "{read} of {held}");
        },
    );
}

#[test]
fn cached_reads_are_not_served_after_a_truncation_reuses_their_sequences() {
    let mut rig = Rig::small(64 << 10, |_| {});
    for number in 1..=300 {
        rig.put("foo", &format!("old {number}"));
    }
    rig.unload();
    assert_eq!(rig.sequences().len(), 300);
    assert!(rig.loaded().is_empty());
    let now = rig.time();
    rig.store().truncate(seq(100), now).unwrap();
    for number in 101..=200 {
        assert_eq!(rig.put("foo", &format!("new {number}")), number);
    }
    rig.store().flush().unwrap();
    rig.store().blocks.iter_mut().for_each(crate::file::block::Block::unload);
    for (number, _, _, payload) in rig.all() {
        let age = if number > 100 { "new" } else { "old" };
        assert_eq!(payload, format!("{age} {number}"));
    }
}

#[test]
fn cache_grows_while_readers_reload_evicted_blocks() {
    let mut rig = Rig::small(10 << 10, |_| {});
    rig.cache_bytes = 40 << 10;
    for number in 0..1_000 {
        rig.put(&format!("foo.{}", number % 10), &format!("{number:0>100}"));
    }
    rig.reopen();
    let blocks = rig.spans();
    assert!(blocks.len() > 12);
    let walk = |rig: &mut Rig| {
        // Load each block explicitly, because a search by subject would read only the indexes.
        (0..blocks.len()).for_each(|position| rig.store().load_block(position).unwrap());
        rig.loaded().len()
    };
    assert!(walk(&mut rig) <= 3);
    for _ in 0..20 {
        walk(&mut rig);
    }
    assert_eq!(walk(&mut rig), blocks.len());
    // Once the readers stop, the cache shrinks to its original size.
    rig.tick_after(11.0);
    assert_eq!(rig.loaded().len(), 0);
    assert!(walk(&mut rig) <= 3);
}

#[test]
fn corruption_found_by_a_single_record_read_marks_only_that_message_as_lost() {
    let mut rig = Rig::small(64 << 10, |_| {});
    rig.store().cache = BlockCache::new(1, DEFAULT_CACHE_EXPIRE);
    for number in 1..=400 {
        rig.put("foo", &format!("{number:0>300}"));
    }
    rig.store().sync().unwrap();
    rig.unload();
    let at = rig.read_file("1.blk").windows(3).position(|bytes| bytes == b"050").unwrap();
    assert!(rig.disk.flip_bit(&rig.file("1.blk"), at, 3));
    assert!(rig.store().load(seq(130)).expect("readable").is_some());
    assert_eq!(rig.loaded().len(), 0);
    let error = rig.store().load(seq(50)).unwrap_err();
    assert!(matches!(error, crate::error::StoreError::CorruptMessage { .. }), "{error}");
    assert_eq!(rig.state().lost.and_then(|lost| lost.messages), Some(vec![50]));
    assert_eq!(rig.sequences().len(), 399);
}

#[test]
fn block_lookup_by_sequence_is_correct_when_blocks_cover_very_uneven_ranges() {
    let mut rig = Rig::small(200, |_| {});
    let mut random = TestRandom(5);
    for _ in 0..60 {
        match random.below(4) {
            0 => {
                let (next, now) = (rig.shape().2 + 1, rig.time());
                let count = 1 + random.below(500);
                rig.store().skip_many(seq(next), count, now).unwrap();
            }
            1 => rig.roll(),
            _ => rig.put_many("foo", 3),
        }
    }
    let store = rig.store();
    for number in 0..store.totals.last.seq + 700 {
        let expected = store.blocks.partition_point(|block| block.last().seq < number);
        assert_eq!(store.blocks.position_at_or_after(number), expected, "{number}");
    }
    assert_eq!(store.blocks.position_at_or_after(u64::MAX), store.blocks.len());
}

#[test]
#[ignore = "long"]
fn pending_count_over_many_blocks_is_exact_and_keeps_no_block_loaded_permanently() {
    let mut rig = Rig::small(1024, |config| config.max_msgs_per_subject = 1);
    for number in 1..=500 {
        rig.put(&format!("foo.A.{number}"), "abc");
        rig.put(&format!("foo.B.{number}"), "abc");
    }
    rig.unload();
    for (start, subjects, expected) in [(500, "foo.A.*", 250), (750, "foo.B.*", 126)] {
        let pending = rig.store().num_pending(seq(start), &filter(subjects), false).unwrap();
        assert_eq!(pending.total, expected, "{subjects} from {start}");
    }
    assert!(!rig.loaded().is_empty());
    rig.tick_after(11.0);
    assert!(rig.loaded().is_empty());
}

#[test]
fn num_pending_loads_no_block_if_the_filter_matches_every_message() {
    let mut rig = Rig::small(128, |_| {});
    for _ in 0..300 {
        rig.put("zzz", &"X".repeat(90));
    }
    assert_eq!(rig.spans().len(), 300);
    let mut expected = [181, 121];
    for removed in [None, Some(30), Some(270)] {
        if let Some(number) = removed {
            assert!(rig.remove(number));
            expected = expected.map(|count| count - u64::from(number > 180));
        }
        rig.unload();
        for (start, expected) in [120, 180].into_iter().zip(expected) {
            let pending = rig.store().num_pending(seq(start), &filter("zzz"), false).unwrap();
            assert_eq!(pending.total, expected, "from {start}, {removed:?} removed");
        }
        assert!(rig.loaded().is_empty());
    }
}

#[test]
fn purge_of_a_subject_leaves_no_more_loaded_than_the_cache_holds() {
    let mut rig = Rig::small(1024, |_| {});
    rig.cache_bytes = 4096;
    rig.reopen();
    for _ in 0..200 {
        rig.put("foo.foo", &"ABC".repeat(33));
        rig.put("foo.bar", &"ABC".repeat(33));
    }
    let request = crate::PurgeRequest { filter: filter("foo.bar"), below: seq(0), keep: 0 };
    assert_eq!(rig.store().purge_matching(&request), Ok(200));
    assert!(rig.spans().len() > 40);
    assert!(rig.loaded().len() <= 5, "{:?}", rig.loaded());
}

#[test]
fn purge_of_many_messages_does_not_write_or_sync_for_each() {
    let mut rig = Rig::new();
    rig.put("first", "");
    rig.put_many("many", 500);
    rig.put("last", "");
    rig.store().sync().unwrap();
    let before = rig.disk.calls();
    let request = crate::PurgeRequest { filter: filter("many"), below: seq(0), keep: 0 };
    assert_eq!(rig.store().purge_matching(&request), Ok(500));
    rig.store().sync().unwrap();
    assert!(rig.disk.calls() - before < 30, "{}", rig.disk.calls() - before);
    rig.lose_index();
    assert_eq!(rig.sequences(), [1, 502]);
}

/// Regression test: each purge of a key scanned all blocks that the key's history spans.
#[test]
fn repeated_purges_of_subjects_visit_only_their_messages() {
    let mut rig = Rig::new();
    for number in 0..900 {
        rig.put(&format!("key.{}", number % 100), "");
    }
    let mut purge = |key: u64, below, keep| {
        let filter = filter(&format!("key.{key}"));
        let request = crate::PurgeRequest { filter, below: seq(below), keep };
        work_counter::of(|| rig.store().purge_matching(&request).unwrap())
    };
    for key in 0..5 {
        purge(key, 0, 0);
    }

    for (key, below, keep, expected) in [(10, 0, 0, 9), (11, 0, 2, 7), (12, 313, 0, 3)] {
        let (steps, purged) = purge(key, below, keep);
        assert_eq!(purged, expected, "key {key}");
        assert!(steps < 100, "{steps} steps for key {key}");
    }
    let left = rig.sequences().into_iter().filter(|number| (11..=13).contains(&(number % 100)));
    assert_eq!(Vec::from_iter(left), [313, 413, 513, 613, 712, 713, 812, 813]);
}

#[test]
fn the_cost_of_a_flush_does_not_grow_with_earlier_flushes_of_the_block() {
    let mut rig = Rig::new();
    let steps = Vec::from_iter((0..300).map(|_| {
        rig.put("foo", "");
        work_counter::of(|| rig.store().flush().unwrap()).0
    }));
    assert!(steps[299] < steps[1] + 20, "{steps:?}");
}

#[test]
#[ignore = "long"]
fn stream_at_max_bytes_does_not_reread_its_blocks_if_they_fit_the_cache() {
    let mut rig = Rig::small(256 << 10, |config| config.max_bytes = 1 << 20);
    rig.cache_bytes = 2 << 20;
    rig.reopen();
    let payload = "x".repeat(16_000);
    let [_, read] = [256, 48].map(|count| {
        let before = rig.disk.bytes_read();
        for _ in 0..count {
            rig.put("foo", &payload);
        }
        rig.disk.bytes_read() - before
    });
    assert_eq!(read, 0);
}

#[test]
fn the_write_buffer_of_a_removed_block_is_kept_for_reuse_until_the_stream_is_idle() {
    let mut rig = Rig::with(|config| config.max_msgs_per_subject = 1);
    // Store a large value, because only a full-sized buffer is kept for reuse.
    rig.put("key", &"x".repeat(300 << 10));
    rig.roll();
    rig.put("key", "new");
    assert_eq!(rig.store().cache.spare_tails().count(), 1);

    rig.store().sync().unwrap();
    rig.tick_after(11.0);
    assert_eq!(rig.store().cache.spare_tails().count(), 0);
}

/// Covers both discard policies, because client libraries create buckets with the policy `new`.
#[test]
#[ignore = "long"]
fn put_does_not_load_the_block_of_the_replaced_value() {
    for discard in
        [jetstream_api::config::DiscardPolicy::Old, jetstream_api::config::DiscardPolicy::New]
    {
        let mut rig = Rig::small(256 << 10, |config| {
            config.max_msgs_per_subject = 1;
            config.discard = discard;
        });
        rig.cache_bytes = 512 << 10;
        rig.reopen();
        for key in 0..1_000 {
            rig.put(&format!("k.{key}"), &"x".repeat(4_000));
            rig.store().sync().unwrap();
        }

        let read = rig.bytes_read_by(|rig| _ = rig.put("k.100", "second"));
        assert!((1..32 << 10).contains(&read), "{read} bytes with {discard:?}");
        assert_eq!(rig.state().messages, 1_000);
    }
}
