//! Reclaiming disk space by compaction, compression and the removal of blocks.

use super::*;
use crate::file::directory::store_files::file_is_compressed;
use jetstream_util::time::{Instant, Now};

/// Which blocks are compressed in their files.
pub(super) fn compressed(rig: &mut Rig) -> Vec<bool> {
    let store = rig.store.as_ref().unwrap();
    store
        .blocks
        .iter()
        .map(|block| file_is_compressed(&store.files, block).expect("readable"))
        .collect()
}

/// Asserts that recovery, with and without the index, finds the same state.
fn assert_recovers(rig: &mut Rig) {
    let (state, all) = (rig.state(), rig.all());
    rig.reopen();
    assert_eq!((&rig.state(), &rig.all()), (&state, &all), "with index");
    rig.lose_index();
    assert_eq!((&rig.state(), &rig.all()), (&state, &all), "without index");
}

#[test]
fn compact_returns_the_number_of_removed_messages_and_leaves_one_block() {
    Rig::each(
        512,
        |_| {},
        |rig| {
            for _ in 0..10 {
                rig.put("A", &"ABC".repeat(33));
            }
            assert_eq!(rig.spans().len(), 4);
            assert_eq!(rig.store().compact(seq(10)), Ok(9));
            assert_eq!((rig.spans(), rig.store().blocks.len()), (vec![(10, 10)], 1));
            assert_eq!(rig.store().subjects_totals(b"").unwrap(), [((*b"A").into(), 1)]);
            rig.store().sync().unwrap();
            assert_eq!(rig.files(".blk"), ["4.blk"]);
        },
    );
}

#[test]
fn compact_does_not_count_messages_that_were_already_removed() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put_many("foo", 10);
            for number in [2, 3, 4] {
                assert_eq!(rig.store().erase(seq(number), &mut TestRandom(1)), Ok(true));
            }
            for number in [7, 8, 9] {
                assert!(rig.remove(number));
            }
            assert_eq!(rig.store().compact(seq(6)), Ok(2));
            assert_eq!(rig.sequences(), [6, 10]);
        },
    );
}

#[test]
#[ignore = "long"]
fn compacting_most_of_a_large_compressed_block_keeps_its_remaining_messages() {
    Rig::each(
        8 << 20,
        |_| {},
        |rig| {
            let mut random = TestRandom(3);
            let mut payloads = Vec::new();
            for number in 1..=50 {
                let mut payload = vec![0; 64 << 10];
                random.fill(&mut payload);
                let now = Now::from_wall(Timestamp::from_nanos(rig.now + number));
                let message =
                    NewMessage { subject: b"zzz", payload: &payload, ..NewMessage::default() };
                rig.store().store_message(message, now).unwrap();
                payloads.push(payload);
            }
            rig.roll();
            rig.tick_after(1.0);
            assert_eq!(rig.store().compact(seq(45)), Ok(44));
            for restart in [false, true] {
                if restart {
                    rig.reopen();
                }
                assert_eq!(rig.shape(), (6, 45, 50));
                for number in 45..=50 {
                    let message = rig.store().load(seq(number)).unwrap().unwrap();
                    assert_eq!(message.payload(), payloads[number as usize - 1]);
                }
            }
            let raw = rig.store().utilization().unwrap().0;
            assert!(raw < 8 * (64 << 10), "{raw}");
        },
    );
}

#[test]
fn compaction_drops_tombstones_of_blocks_that_are_gone() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            for _ in 0..3 {
                rig.put("foo", "");
            }
            rig.roll();
            rig.put("foo", "");
            assert!(rig.remove(3) && rig.remove(2));
            assert_eq!((rig.shape(), rig.state().deleted), ((2, 1, 4), vec![2, 3]));
            assert!(rig.remove(1));
            rig.roll();
            assert_eq!(rig.spans(), [(4, 4)]);
            assert!(rig.store().blocks[0].file().raw_len() > 33);
            rig.maintenance();
            assert_eq!(rig.store().blocks[0].file().raw_len(), 33);
            assert_recovers(rig);
            assert_eq!(rig.shape(), (1, 4, 4));
        },
    );
}

#[test]
fn small_blocks_are_compacted_down_to_their_messages() {
    Rig::each(
        1000,
        |config| config.max_msgs_per_subject = 1,
        |rig| {
            let subjects: Vec<String> = ('A'..='T').map(String::from).collect();
            for subject in &subjects {
                rig.put(subject, &"Z".repeat(19));
            }
            assert_eq!(rig.store().blocks.len(), 1);
            let (raw, live) = rig.store().utilization().unwrap();
            assert_eq!((raw, live), (1000, 1000));
            for subject in &subjects[1..19] {
                rig.put(subject, &"Z".repeat(19));
            }
            let block = &rig.store().blocks[0];
            assert_eq!((block.file().raw_len(), block.bytes()), (1000, 100));
            rig.maintenance();
            let block = &rig.store().blocks[0];
            assert_eq!((block.file().raw_len(), block.bytes()), (100, 100));
            assert_recovers(rig);
        },
    );
}

#[test]
fn compaction_leaves_no_dead_bytes() {
    let mut rig = Rig::new();
    for subject in 'A'..='J' {
        rig.put(&subject.to_string(), &"Z".repeat(1024));
    }
    for number in 2..10 {
        assert!(rig.remove(number));
    }
    rig.roll();
    let (raw, live) = rig.store().utilization().unwrap();
    assert!(raw > live);
    rig.maintenance();
    assert_eq!(rig.store().utilization().unwrap(), (live, live));
    assert_eq!(rig.sequences(), [1, 10]);
}

#[test]
fn compaction_keeps_interior_deletes_and_ends_the_block_at_its_last_message() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            for _ in 0..6 {
                rig.put("foo", "");
            }
            for number in [1, 3, 4, 6] {
                assert!(rig.remove(number));
            }
            rig.roll();
            rig.put("foo", "");
            let deletes = |rig: &mut Rig| {
                let block = &rig.store().blocks[0];
                (block.first().seq, block.last().seq, block.deleted().iter().collect::<Vec<_>>())
            };
            assert_eq!(deletes(rig), (2, 6, vec![3, 4, 6]));
            rig.store().rewrite_live(0).unwrap();
            assert_eq!(deletes(rig), (2, 5, vec![3, 4]));
            assert_eq!(rig.shape(), (3, 2, 7));
            rig.lose_index();
            assert_eq!(deletes(rig), (2, 5, vec![3, 4]));
            assert!(rig.remove(5));
            rig.store().rewrite_live(0).unwrap();
            assert_eq!(deletes(rig), (2, 2, vec![]));
            rig.lose_index();
            assert_eq!(deletes(rig), (2, 2, vec![]));
            assert_eq!(rig.shape(), (2, 2, 7));
        },
    );
}

#[test]
fn removing_the_first_message_after_compaction_keeps_the_totals_correct() {
    Rig::each(
        1 << 20,
        |_| {},
        |rig| {
            for _ in 0..100 {
                rig.put("foo", "");
            }
            for number in 2..=40 {
                assert!(rig.remove(number));
            }
            rig.roll();
            rig.store().rewrite_live(0).unwrap();
            rig.store().check_invariants();
            assert!(rig.remove(1));
            assert_eq!(rig.shape(), (60, 41, 100));
            assert_recovers(rig);
        },
    );
}

#[test]
#[ignore = "long"]
fn compaction_frees_space_without_changing_the_stream_state() {
    Rig::each(
        1 << 20,
        |_| {},
        |rig| {
            for number in 1..=1000 {
                rig.put(&format!("kv.{}", number % 10), &"ABC".repeat(33));
            }
            rig.roll();
            let last = rig.store().totals.last;
            rig.store().append_tombstone(last.seq, last.timestamp).unwrap();
            type Change = fn(&mut Rig);
            let changes: [Change; 3] = [
                |rig| assert!(rig.remove(1)),
                |rig| (997..=1000).rev().for_each(|number| assert!(rig.remove(number))),
                |rig| {
                    for number in [500, 502, 504, 506, 508, 510] {
                        assert_eq!(rig.store().erase(seq(number), &mut TestRandom(1)), Ok(true));
                    }
                },
            ];
            for change in changes {
                change(rig);
                let (state, (raw, live)) = (rig.state(), rig.store().utilization().unwrap());
                rig.store().rewrite_live(0).unwrap();
                let (after, kept) = rig.store().utilization().unwrap();
                assert_eq!((rig.state(), kept), (state, live));
                assert!(after < raw);
            }
            assert_recovers(rig);
        },
    );
}

#[test]
fn empty_block_is_kept_until_its_tombstones_are_no_longer_needed() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put("foo", "");
            rig.put("foo", "");
            rig.roll();
            rig.put("foo", "");
            assert!(rig.remove(2) && rig.remove(3));
            for restart in [false, true] {
                if restart {
                    rig.lose_index();
                }
                assert_eq!((rig.shape(), rig.state().deleted), ((1, 1, 3), vec![2, 3]));
                assert_eq!(rig.store().load(seq(2)), Ok(None));
                assert_eq!(rig.store().load(seq(3)), Ok(None));
            }
            assert_eq!(rig.put("foo", ""), 4);
            assert!(rig.store().blocks.len() > 1);
            assert!(rig.remove(1));
            assert_eq!(rig.store().blocks.len(), 1);
            rig.lose_index();
            assert_eq!(rig.sequences(), [4]);
        },
    );
}

#[test]
fn removing_all_messages_in_stages_keeps_the_last_sequence_after_recovery() {
    for by_tombstone in [false, true] {
        Rig::each(
            330,
            |_| {},
            |rig| {
                for _ in 0..50 {
                    rig.put("foo", "");
                }
                (2..=49).for_each(|number| assert!(rig.remove(number)));
                rig.roll();
                for _ in 0..50 {
                    rig.put("foo", "");
                }
                (50..=100).for_each(|number| assert!(rig.remove(number)));
                assert_eq!(rig.shape(), (1, 1, 100));
                if by_tombstone {
                    // Simulates a kill after the tombstone was written but before the removal took
                    // effect.
                    rig.store().append_tombstone(1, 0).unwrap();
                } else {
                    assert!(rig.remove(1));
                    assert_eq!(rig.shape(), (0, 101, 100));
                }
                rig.lose_index();
                assert_eq!(rig.shape(), (0, 101, 100));
            },
        );
    }
}

#[test]
fn new_blocks_are_still_started_when_max_bytes_is_below_the_block_size() {
    Rig::each(
        512,
        |config| config.max_bytes = 300,
        |rig| {
            for _ in 0..200 {
                rig.put("zzz", &"ABC".repeat(33));
            }
            rig.store().sync().unwrap();
            let files = rig.files(".blk");
            assert_eq!(files.len(), 1, "{files:?}");
            let number: u32 = files[0].trim_end_matches(".blk").parse().unwrap();
            assert!(number > 60);
            assert!(rig.read_file(&files[0]).len() <= 512);
            assert_eq!(rig.sequences(), [199, 200]);
        },
    );
}

#[test]
fn erase_keeps_the_tombstones_in_the_same_block() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put("foo", "");
            rig.put("foo", "");
            rig.put("foo", "secret!");
            assert!(rig.remove(2));
            rig.put("foo", "");
            assert_eq!(rig.store().erase(seq(3), &mut TestRandom(1)), Ok(true));
            for restart in [false, true] {
                if restart {
                    rig.lose_index();
                }
                assert_eq!((rig.shape(), rig.state().deleted), ((2, 1, 4), vec![2, 3]));
                assert_eq!(rig.store().load(seq(2)), Ok(None));
                assert_eq!(rig.store().load(seq(3)), Ok(None));
            }
        },
    );
}

#[test]
fn erasing_the_last_message_of_a_block_keeps_its_tombstones_for_other_blocks() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put("foo", "");
            rig.put("foo", "");
            rig.roll();
            rig.put("foo", "secret!");
            assert!(rig.remove(2));
            assert_eq!(rig.store().erase(seq(3), &mut TestRandom(1)), Ok(true));
            assert_eq!(rig.spans(), [(1, 2)], "the erased message was alone in its block");
            for name in rig.files(".blk") {
                let content = rig.read_file(&name);
                assert!(!content.windows(7).any(|bytes| bytes == b"secret!"), "{name}");
            }
            for restart in [false, true] {
                if restart {
                    rig.lose_index();
                }
                assert_eq!((rig.shape(), rig.state().deleted), ((1, 1, 3), vec![2, 3]));
                assert_eq!(rig.store().load(seq(2)), Ok(None));
                assert_eq!(rig.store().load(seq(3)), Ok(None));
            }
        },
    );
}

#[test]
fn erase_does_not_change_whether_a_block_is_compressed() {
    for in_last_block in [true, false] {
        Rig::each(
            0,
            |_| {},
            |rig| {
                let packs = rig.config.compression == StoreCompression::S2;
                for _ in 0..3 {
                    rig.put("foo", &"long and always the same ".repeat(20));
                }
                if !in_last_block {
                    rig.roll();
                    rig.maintenance();
                    assert_eq!(compressed(rig), [packs, false]);
                }
                assert_eq!(rig.store().erase(seq(2), &mut TestRandom(1)), Ok(true));
                assert_eq!((rig.shape(), rig.state().num_deleted), ((2, 1, 3), 1));
                assert_eq!(rig.put("foo", ""), 4);
                let expected = rig.state();
                for restart in 0..3 {
                    match restart {
                        0 => {}
                        1 => rig.reopen(),
                        _ => rig.lose_index(),
                    }
                    assert_eq!(rig.state(), expected);
                    let all = compressed(rig);
                    let (last, before) = all.split_last().unwrap();
                    assert!(!last && before.iter().all(|one| *one == packs), "{all:?}");
                }
            },
        );
    }
}

#[test]
fn truncate_decompresses_only_the_block_that_becomes_the_last_block() {
    for erased in [false, true] {
        Rig::each(
            0,
            |_| {},
            |rig| {
                let packs = rig.config.compression == StoreCompression::S2;
                let payload = "long and always the same ".repeat(20);
                rig.put("foo", &payload);
                rig.put("foo", &payload);
                rig.roll();
                rig.maintenance();
                assert_eq!(compressed(rig), [packs, false]);
                rig.put("foo", &payload);
                if erased {
                    assert_eq!(rig.store().erase(seq(2), &mut TestRandom(1)), Ok(true));
                } else {
                    assert!(rig.remove(2));
                }
                assert_eq!((rig.shape(), rig.state().num_deleted), ((2, 1, 3), 1));
                let now = rig.time();
                rig.store().truncate(seq(2), now).unwrap();
                assert_eq!((rig.shape(), rig.state().num_deleted), ((1, 1, 2), 1));
                assert_eq!(compressed(rig).last(), Some(&false));
                rig.maintenance();
                assert_eq!(compressed(rig)[0], packs);
                rig.reopen();
                assert_eq!(rig.put("foo", &payload), 3);
                rig.roll();
                rig.maintenance();
                let all = compressed(rig);
                let with_messages: Vec<bool> = all
                    .iter()
                    .zip(rig.store().blocks.iter())
                    .filter(|(_, block)| !block.is_empty())
                    .map(|(packed, _)| *packed)
                    .collect();
                assert!(with_messages.iter().all(|one| *one == packs), "{all:?}");
                assert_recovers(rig);
                assert_eq!(rig.sequences(), [1, 3]);
            },
        );
    }
}

#[test]
fn index_has_the_checksum_of_the_new_last_record_after_a_truncation() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            let mut third = [0; 8];
            for number in 1..=5 {
                rig.put("foo", "");
                if number == 3 {
                    third = rig.store().blocks[0].file().last_checksum();
                }
            }
            assert_ne!(rig.store().blocks[0].file().last_checksum(), third);
            let now = rig.time();
            rig.store().truncate(seq(3), now).unwrap();
            assert_eq!(rig.store().blocks[0].file().last_checksum(), third);
            assert_eq!(rig.store().index_content().last_checksum, third);
            if rig.encryption.is_none() {
                assert_eq!(rig.read_file("1.blk").last_chunk::<8>(), Some(&third));
            }
            rig.reopen();
            assert_eq!(rig.opened.len(), 1, "the index is believed: {:?}", rig.opened);
        },
    );
}

#[test]
fn removing_a_block_removes_its_schedules() {
    let mut rig = Rig::small(700, |config| {
        config.allow_msg_schedules = true;
        config.max_msgs = 10;
    });
    for number in 0..10 {
        let header = format!(
            "NATS/1.0\r\nNats-Schedule: @at 2100-01-01T00:00:00Z\r\n             Nats-Schedule-Target: foo.target.{number}\r\n\r\n"
        );
        rig.put_with(&format!("foo.sched.{number}"), &header, "x");
    }
    let schedules = |rig: &mut Rig| rig.store().expiry.schedules().unwrap().len();
    assert_eq!(schedules(&mut rig), 10);
    let (_, end) = rig.spans()[0];
    assert!(end < 10);
    rig.store().compact(seq(end + 1)).unwrap();
    assert_eq!(schedules(&mut rig) as u64, 10 - end);
    let now = rig.time();
    let lowered = StreamConfig { max_msgs: 1, ..rig.config.clone() };
    rig.store().update_config(lowered, now).unwrap();
    assert_eq!((rig.sequences(), schedules(&mut rig)), (vec![10], 1));
}

#[test]
fn a_block_full_of_tombstones_that_are_still_needed_is_not_compacted_repeatedly() {
    let mut rig = Rig::small(1000, |_| {});
    rig.put_many("foo", 60);
    let spans = rig.spans();
    // Too few removals to compact the first blocks, so the removed records stay in their files.
    for (first, _) in &spans[..2] {
        for number in first + 1..first + 9 {
            assert!(rig.remove(number));
        }
    }
    // The tombstones were appended to the block that was the last block before the removals.
    let tombstones = spans.len() - 1;
    let (first, last) = spans[tombstones];
    for number in first + 1..=last {
        assert!(rig.remove(number));
    }
    rig.maintenance();
    let block = &rig.store().blocks[tombstones];
    assert!(
        block.bytes() * 2 < block.file().raw_len(),
        "{} of {}",
        block.bytes(),
        block.file().raw_len()
    );
    let store = rig.store();
    store.reclaimer.look_for_garbage(&store.blocks, &store.block_size, store.now.steady);
    assert_eq!(
        rig.store().reclaimer.next_pass(Instant::EARLIEST),
        None,
        "it would only be written again"
    );
    assert_recovers(&mut rig);
}

#[test]
#[ignore = "long"]
fn removals_in_a_large_block_are_compacted_with_the_next_tick() {
    let mut rig = Rig::new();
    for _ in 0..190 {
        rig.put("foo.22", &"Z".repeat(64 << 10));
    }
    let (first, last) = rig.spans()[0];
    for number in last.div_ceil(2)..=last {
        assert!(rig.remove(number));
    }
    rig.tick_after(1.0);
    let block = &rig.store().blocks[0];
    assert_eq!((block.first().seq, block.bytes()), (first, block.file().raw_len()));
}

#[test]
#[ignore = "long"]
fn tombstone_blocks_respect_the_block_size_and_are_removed_when_no_longer_needed() {
    Rig::each(
        256,
        |_| {},
        |rig| {
            assert_eq!(rig.store().compact(seq(1_000_000_000)), Ok(0));
            for number in 1..=300 {
                rig.put(&format!("foo.{number}"), "hello");
            }
            // Every block keeps a message, so that all tombstones are needed.
            let (kept, removed): (Vec<u64>, Vec<u64>) =
                (1_000_000_000..1_000_000_120).partition(|number| number % 6 == 0);
            for number in removed {
                assert!(rig.remove(number));
            }
            assert!(rig.store().blocks.iter().all(|block| block.file().raw_len() <= 256));
            let empty = |rig: &mut Rig| rig.store().blocks.iter().filter(|b| b.is_empty()).count();
            assert!(empty(rig) > 5, "{}", empty(rig));
            for number in kept {
                assert!(rig.remove(number));
            }
            rig.maintenance();
            // Besides the last block, one empty block may remain, because it holds tombstones for a
            // block that still has other messages.
            assert!(empty(rig) <= 2, "{}", empty(rig));
            assert_recovers(rig);
        },
    );
}

#[test]
fn stream_whose_only_message_is_removed_has_one_tombstone() {
    let mut rig = Rig::with(|config| config.max_msgs_per_subject = 1);
    rig.put("A", "hello");
    assert!(rig.remove(1));
    rig.store().sync().unwrap();
    let record = 36;
    assert_eq!(rig.store().utilization(), Ok((record + 30, 0)));
    assert_recovers(&mut rig);
}
