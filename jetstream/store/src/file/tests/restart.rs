//! The state of a store that is reopened after a stop or a kill, including the messages that
//! expired meanwhile.

use std::path::Path;

use super::*;
use crate::PurgeRequest;
use crate::error::StoreError;
use crate::file::index_db::{IndexFile, IndexedSubject, IndexedSubjects};
use crate::file::record::{NamedHash, NewRecord, RecordKind};

fn age(seconds: i64) -> impl Fn(&mut StreamConfig) {
    move |config| config.max_age = seconds * 1_000_000_000
}

fn purge(rig: &mut Rig, subject: &str) -> u64 {
    let request = PurgeRequest { filter: filter(subject), below: seq(0), keep: 0 };
    rig.store().purge_matching(&request).unwrap()
}

#[test]
fn stopped_store_refuses_calls_and_reopens_with_its_messages() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            let size = 30 + 3 + "[00000022] Hello World!".len() as u64;
            for round in 1..=2 {
                for number in 1..=100 {
                    rig.put("foo", &format!("[{number:08}] Hello World!"));
                }
                let now = rig.time();
                rig.store().stop(now).unwrap();
                assert_eq!(rig.try_put_closed("foo"), Err(StoreError::Closed));
                rig.open();
                let state = rig.state();
                assert_eq!((state.messages, state.bytes), (round * 100, round * 100 * size));
            }
            rig.store().purge().unwrap();
            rig.reopen();
            assert_eq!((rig.state().messages, rig.state().bytes), (0, 0));
            let number = rig.put("foo", "Hello");
            assert!(rig.remove(number));
            rig.reopen();
            assert_eq!(rig.state().first_seq, seq(number + 1));
        },
    );
}

/// Regression test: a server with a thousand streams took many seconds to stop, because it waited
/// for the disk three times for each stream in turn.
#[test]
fn stopping_waits_for_the_disk_only_in_its_job() {
    let mut rig = Rig::new();
    rig.put("foo", "Hello World");
    rig.store().sync().unwrap();
    let (now, disk) = (rig.time(), rig.disk.clone());
    let syncs = || (disk.sync_counts().files, disk.sync_counts().directories);
    let before = syncs();
    let job = rig.store().start_stop(now).unwrap().unwrap();
    assert_eq!(syncs(), before, "others wait");
    job.run().unwrap();
    assert_eq!(syncs(), (before.0 + 1, before.1 + 1));
    rig.open();
    assert_eq!(rig.state().messages, 1);
}

#[test]
#[ignore = "long"]
fn max_age_empties_the_store_repeatedly_even_with_interior_deletes() {
    Rig::each(256, age(1), |rig| {
        for round in 0..2 {
            for _ in 0..500 {
                rig.put("foo", "Hello World");
            }
            if round == 1 {
                for number in [502, 602, 702, 802] {
                    assert!(rig.remove(number));
                }
            }
            rig.tick_after(1.5);
            let state = rig.state();
            assert_eq!((state.messages, state.bytes), (0, 0));
            assert_eq!(state.first_seq, seq(500 * (round + 1) + 1));
        }
    });
}

#[test]
fn first_timestamp_is_correct_when_an_expired_block_is_followed_by_a_delete() {
    Rig::each(256, age(1), |rig| {
        for _ in 0..7 {
            rig.put("foo", "ZZ");
        }
        rig.wait(1.5);
        assert_eq!((rig.put("foo", "ZZ"), rig.put("foo", "ZZ")), (8, 9));
        let time = rig.now;
        assert_eq!(rig.spans()[1].0, 8);
        assert!(rig.remove(8));
        rig.reopen();
        let state = rig.state();
        assert_eq!((state.messages, state.first_seq), (1, seq(9)));
        assert_eq!(state.first_time.nanos(), time);
        rig.tick_after(2.0);
        let state = rig.state();
        assert_eq!((state.messages, state.first_seq, state.last_seq), (0, seq(10), seq(9)));
        assert_eq!(state.last_time.nanos(), time);
    });
}

#[test]
#[ignore = "long"]
fn messages_that_expired_while_the_store_was_closed_are_gone() {
    // The number of early messages, the number of later messages, the removed sequences, and the
    // expected result of `shape`.
    type Case = (u64, u64, &'static [u64], (u64, u64, u64));
    let cases: [Case; 6] = [
        (500, 0, &[], (0, 501, 500)),
        (10, 10, &[], (10, 11, 20)),
        (5, 15, &[], (15, 6, 20)),
        (150, 100, &[141, 142, 143, 144, 145, 146, 147, 148, 149, 150], (100, 151, 250)),
        (10, 10, &[2, 4, 6], (10, 11, 20)),
        (7, 3, &[8, 9, 10], (0, 11, 10)),
    ];
    for (early, late, removed, expected) in cases {
        for with_index in [true, false] {
            Rig::each(8 << 10, age(10), |rig| {
                let put = |rig: &mut Rig, count: u64| {
                    for number in 1..=count {
                        rig.put(&format!("orders.{}", number % 10), &"ABC".repeat(33));
                    }
                };
                put(rig, early);
                rig.wait(5.0);
                put(rig, late);
                for number in removed {
                    assert!(rig.remove(*number));
                }
                let now = rig.time();
                rig.store().stop(now).unwrap();
                rig.wait(6.0);
                if !with_index {
                    let _ = rig.disk.remove_file(&rig.file("index.db"));
                }
                rig.open();
                assert_eq!(rig.shape(), expected, "{early} and {late}");
                let (messages, first, last) = expected;
                let state = rig.store().filtered_state(seq(1), &filter("orders.*")).unwrap();
                assert_eq!(state.messages, messages);
                if messages > 0 {
                    assert_eq!((state.first, state.last), (seq(first), seq(last)));
                    let five = rig.store().filtered_state(seq(1), &filter("orders.5")).unwrap();
                    assert_eq!(five.messages, messages.div_ceil(10).min(late / 10 + late % 10 / 5));
                } else {
                    rig.store().sync().unwrap();
                    assert_eq!(rig.files(".blk").len(), 1, "one block remembers the sequence");
                }
            });
        }
    }
}

#[test]
fn time_of_the_last_message_survives_its_expiry() {
    Rig::each(0, age(1), |rig| {
        rig.put("foo", "a");
        rig.put("foo", "b");
        let time = rig.now;
        rig.tick_after(2.0);
        assert_eq!(rig.state().messages, 0);
        for _ in 0..2 {
            rig.reopen();
            assert_eq!(rig.state().last_time.nanos(), time);
        }
        rig.lose_index();
        assert_eq!(rig.state().last_time.nanos(), time);
        assert_eq!(rig.put("foo", "c"), 3);
        assert_eq!(rig.put("foo", "d"), 4);
        let time = rig.now;
        assert!(rig.remove(4) && rig.remove(3));
        rig.reopen();
        assert_eq!((rig.state().last_time.nanos(), rig.state().last_seq), (time, seq(4)));
    });
}

#[test]
fn store_with_only_skipped_sequences_keeps_its_last_sequence_across_restarts() {
    for at_once in [false, true] {
        let mut rig = Rig::new();
        let now = rig.time();
        if at_once {
            rig.store().skip_many(seq(0), 22, now).unwrap();
        } else {
            (0..22).for_each(|_| assert!(rig.store().skip(seq(0), now).is_ok()));
        }
        for _ in 0..5 {
            rig.reopen();
            assert_eq!(rig.shape(), (0, 23, 22));
        }
    }
}

#[test]
fn skip_many_must_start_at_the_next_sequence_and_counts_as_deleted() {
    let mut rig = Rig::small(1024, |_| {});
    let now = rig.time();
    assert_eq!(rig.store().skip_many(seq(10), 100, now), Err(StoreError::SequenceMismatch));
    rig.store().skip_many(seq(1), 100, now).unwrap();
    assert_eq!((rig.shape(), rig.store().blocks.len()), ((0, 101, 100), 1));
    rig.store().skip_many(seq(101), 100_000, now).unwrap();
    assert_eq!((rig.shape(), rig.store().blocks.len()), ((0, 100_101, 100_100), 1));
    for many in [true, false] {
        let mut rig = Rig::small(1024, |_| {});
        rig.put("foo", "");
        if many {
            rig.store().skip_many(seq(2), 10, now).unwrap();
        } else {
            (2..12).for_each(|number| assert!(rig.store().skip(seq(number), now).is_ok()));
        }
        assert_eq!(rig.shape(), (1, 1, 11));
        assert_eq!((rig.state().num_deleted, rig.state().deleted.len()), (10, 10));
        assert_eq!(rig.store().fast_state().num_deleted, 10);
        assert_eq!(rig.put("foo", ""), 12);
        for number in 1..=12 {
            let found = rig.store().load(seq(number)).unwrap();
            let skipped = (2..12).contains(&number);
            assert_eq!(found.is_none(), skipped);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_skipped_sequence_after_a_large_message_is_recovered_without_the_index() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            rig.put("foo", &"x".repeat(256 << 10));
            let now = rig.time();
            rig.store().skip(seq(2), now).unwrap();
            rig.store().compact(seq(2)).unwrap();
            assert_eq!(rig.shape(), (0, 3, 2));
            rig.store().skip(seq(3), now).unwrap();
            assert_eq!(rig.shape(), (0, 4, 3));
            rig.lose_index();
            assert_eq!((rig.shape(), rig.state().lost), ((0, 4, 3), None));
        },
    );
}

#[test]
#[ignore = "long"]
fn missing_first_middle_and_last_blocks_are_reported() {
    Rig::each(
        4096,
        |_| {},
        |rig| {
            for _ in 0..500 {
                rig.put("foo", "Hello World");
            }
            let lost = |rig: &mut Rig| rig.state().lost.and_then(|lost| lost.messages);
            let all = rig.spans();
            let mut expected: Vec<u64> = (1..=500).collect();
            let number_of = |rig: &mut Rig, span: (u64, u64)| {
                let blocks = &rig.store().blocks;
                let block = blocks.iter().find(|block| block.first().seq == span.0).unwrap();
                format!("{}.blk", block.index())
            };
            for gone in [all[0], all[all.len() - 1], all[all.len() - 3]] {
                let name = number_of(rig, gone);
                let now = rig.time();
                rig.store().stop(now).unwrap();
                rig.disk.remove_file(&rig.file(&name)).unwrap();
                rig.open();
                expected.retain(|number| !(gone.0..=gone.1).contains(number));
                assert_eq!(lost(rig), Some((gone.0..=gone.1).collect()));
                assert_eq!(rig.sequences(), expected);
                let state = rig.state();
                assert_eq!((state.first_seq, state.last_seq), (seq(expected[0]), seq(500)));
                assert_eq!(state.num_deleted, 500 - expected[0] + 1 - expected.len() as u64);
            }
        },
    );
}

#[test]
fn sequences_survive_the_loss_of_the_only_block_if_the_index_remains() {
    Rig::each(1024, age(2), |rig| {
        for _ in 0..100 {
            rig.put("foo", "Hello World");
        }
        rig.tick_after(2.5);
        let now = rig.time();
        rig.store().stop(now).unwrap();
        let blocks = rig.files(".blk");
        assert_eq!(blocks.len(), 1);
        rig.disk.remove_file(&rig.file(&blocks[0])).unwrap();
        rig.open();
        assert_eq!(rig.shape(), (0, 101, 100));
    });
}

#[test]
fn removed_block_that_reappears_after_a_crash_is_removed_again() {
    let mut rig = Rig::new();
    rig.put("test", "");
    rig.store().flush().unwrap();
    let old = rig.read_file("1.blk");
    assert!(rig.remove(1));
    rig.roll();
    rig.store().tidy().unwrap();
    let now = rig.time();
    rig.store().stop(now).unwrap();
    assert_eq!(rig.files(".blk"), ["2.blk"]);
    // Simulates a kill after the block with the tombstone was written but before the old block was
    // removed.
    rig.disk.remove_file(&rig.file("index.db")).unwrap();
    rig.write_file("1.blk", &old);
    rig.open();
    assert_eq!(rig.shape(), (0, 2, 1));
    assert_eq!(rig.files(".blk"), ["2.blk"]);
}

#[test]
#[ignore = "long"]
fn index_from_before_a_purge_is_not_trusted() {
    for keeps_first in [true, false] {
        Rig::each(
            1000,
            |_| {},
            |rig| {
                if keeps_first {
                    rig.put("foo.0", &"x".repeat(20));
                }
                for _ in 0..100 {
                    rig.put("foo.1", &"x".repeat(20));
                }
                rig.put("foo.2", "xxxxxx");
                rig.store().write_index().unwrap();
                let old = rig.read_file("index.db");
                assert_eq!(purge(rig, "foo.1"), 100);
                let (state, all) = (rig.state(), rig.all());
                assert_eq!(all.len(), if keeps_first { 2 } else { 1 });
                if !keeps_first {
                    assert_eq!(rig.spans().len(), 1);
                }
                rig.reopen();
                assert_eq!((&rig.state(), &rig.all()), (&state, &all));
                rig.lose_index();
                assert_eq!((&rig.state(), &rig.all()), (&state, &all));
                let now = rig.time();
                rig.store().stop(now).unwrap();
                rig.write_file("index.db", &old);
                rig.open();
                // The missing messages were removed, not lost, whatever the index says.
                assert_eq!(rig.all(), all);
                assert_eq!(rig.state().first_seq, state.first_seq);
            },
        );
    }
}

#[test]
fn purge_up_to_a_sequence_in_a_removed_tail_keeps_the_last_sequence() {
    let mut rig = Rig::new();
    for number in 1..=10 {
        rig.put(&format!("foo.{number}"), "abc");
    }
    assert!(rig.remove(8) && rig.remove(9) && rig.remove(10));
    let request = PurgeRequest { filter: SubjectFilter::All, below: seq(8), keep: 0 };
    assert_eq!(rig.store().purge_matching(&request), Ok(7));
    assert_eq!(rig.shape(), (0, 11, 10));
    rig.store().write_index().unwrap();
    assert_eq!(rig.shape(), (0, 11, 10));
    rig.reopen();
    assert_eq!(rig.shape(), (0, 11, 10));
}

#[test]
fn index_with_a_corrupt_subject_is_not_trusted() {
    let mut rig = Rig::new();
    rig.put("foo.bar", "ABC");
    rig.put("foo.baz", "XYZ");
    let now = rig.time();
    rig.store().stop(now).unwrap();
    let hash = NamedHash::new("S");
    let mut index = IndexFile::open(&rig.read_file("index.db"), &hash, None).unwrap();
    let mut subjects = IndexedSubjects::default();
    for found in index.subjects.iter() {
        let spoilt: &[u8] =
            if found.subject == b"foo.bar" { "foo\u{fffd}bar".as_bytes() } else { found.subject };
        subjects.push(IndexedSubject { subject: spoilt, ..found });
    }
    index.subjects = subjects;
    let mut file = index.encode();
    let sum = hash.sum(&file);
    file.extend_from_slice(&sum);
    rig.write_file("index.db", &file);
    rig.open();
    for (subject, payload) in [("foo.bar", "ABC"), ("foo.baz", "XYZ")] {
        let found = rig.store().load_last(&filter(subject)).unwrap().unwrap();
        assert_eq!(found.payload(), payload.as_bytes());
    }
}

/// A block of messages with these sequences.
fn block_of(numbers: &[u64]) -> Vec<u8> {
    let hash = NamedHash::for_block("S", 1);
    let mut block = Vec::new();
    for number in numbers {
        let record = NewRecord {
            seq: *number,
            timestamp: 1_700_000_000_000_000_000 + *number as i64,
            kind: RecordKind::Message,
            subject: b"foo",
            header: b"",
            payload: b"",
        };
        record.encode(&mut block, &hash).unwrap();
    }
    block
}

#[test]
fn out_of_order_and_duplicate_records_are_skipped() {
    for (numbers, live, deleted) in [
        (&[1, 3, 2, 4][..], &[1, 3, 4][..], &[2][..]),
        (&[1, 2, 2, 3], &[1, 2, 3], &[]),
        (&[2, 4, 12], &[2, 4, 12], &[3, 5, 6, 7, 8, 9, 10, 11]),
    ] {
        let mut rig = Rig::new();
        rig.close_roughly();
        rig.disk = SimDisk::new(7);
        rig.disk.create_dir_all(&Rig::dir().join("msgs")).unwrap();
        rig.write_file("1.blk", &block_of(numbers));
        rig.open();
        for restart in [false, true] {
            if restart {
                rig.reopen();
                rig.unload();
            }
            assert_eq!(rig.sequences(), live, "{numbers:?}");
            assert_eq!(rig.state().deleted, deleted, "{numbers:?}");
            for number in deleted {
                assert_eq!(rig.store().load(seq(*number)), Ok(None));
            }
        }
    }
}

#[test]
fn ttl_and_schedule_counts_of_a_block_are_recovered() {
    Rig::each(
        0,
        |config| (config.allow_msg_ttl, config.allow_msg_schedules) = (true, true),
        |rig| {
            let header =
                "NATS/1.0\r\nNats-TTL: 5\r\nNats-Schedule: @at 2100-01-01T00:00:00Z\r\n\r\n";
            rig.put_with("foo", header, "");
            for restart in 0..3 {
                match restart {
                    0 => {}
                    1 => rig.reopen(),
                    _ => rig.lose_index(),
                }
                let block = &rig.store().blocks[0];
                assert_eq!((block.ttls(), block.schedules()), (1, 1));
            }
        },
    );
}

#[test]
fn message_with_ttl_expires_without_the_index_and_the_ttl_file() {
    Rig::each(
        0,
        |config| config.allow_msg_ttl = true,
        |rig| {
            rig.put_with("test", "NATS/1.0\r\nNats-TTL: 1\r\n\r\n", "");
            let now = rig.time();
            rig.store().stop(now).unwrap();
            for name in ["index.db", "thw.db"] {
                rig.disk.remove_file(&rig.file(name)).unwrap();
            }
            rig.open();
            assert_eq!(rig.shape(), (1, 1, 1));
            rig.tick_after(2.0);
            assert_eq!(rig.shape(), (0, 2, 1));
        },
    );
}

#[test]
fn ttl_file_that_covers_all_messages_avoids_a_rescan() {
    let mut rig = Rig::with(|config| config.allow_msg_ttl = true);
    rig.put_with("test", "NATS/1.0\r\nNats-TTL: 120\r\n\r\n", "");
    let wheel = |rig: &mut Rig| rig.store().expiry.ttls().unwrap().len();
    assert_eq!(wheel(&mut rig), 1);
    // The TTL is cleared without the store's knowledge, so it returns only if the messages are
    // rescanned.
    rig.store().expiry.ttls_mut().unwrap().clear();
    rig.reopen();
    assert_eq!((rig.shape(), wheel(&mut rig)), ((1, 1, 1), 0));
}

#[test]
fn encrypted_stream_emptied_by_max_age_accepts_new_messages() {
    Rig::each(0, age(1), |rig| {
        for round in 0..2 {
            for _ in 0..5 {
                rig.put("foo", "Hello World");
            }
            rig.tick_after(1.5);
            assert_eq!(rig.shape(), (0, 10 * round + 6, 10 * round + 5));
            rig.reopen();
            for _ in 0..5 {
                rig.put("foo", "Hello World");
            }
            rig.unload();
            let last = seq(10 * round + 10);
            assert_eq!(rig.store().load(last).unwrap().unwrap().payload(), b"Hello World");
            rig.reopen();
            assert_eq!(rig.store().load(last).unwrap().unwrap().payload(), b"Hello World");
            rig.tick_after(1.5);
            rig.lose_index();
            assert_eq!(rig.shape(), (0, 10 * round + 11, 10 * round + 10));
        }
    });
}

#[test]
#[ignore = "long"]
fn an_encrypted_purge_is_undone_after_a_crash_between_staging_the_key_and_staging_the_block() {
    Rig::each(
        4 << 10,
        |_| {},
        |rig| {
            if rig.encryption.is_none() {
                return;
            }
            for _ in 0..40 {
                rig.put("foo", &"x".repeat(512));
            }
            rig.store().sync().unwrap();
            rig.close_roughly();
            rig.disk.sync_all();
            let before = rig.disk.fork(1);
            rig.open();
            let (state, all) = (rig.state(), rig.all());
            rig.store().purge().unwrap();
            rig.store().sync().unwrap();
            let number = rig.store().blocks[0].index();
            let (block, key) = (format!("{number}.blk"), format!("{number}.key"));
            let contents = (rig.read_file(&block), rig.read_file(&key));
            rig.close_roughly();
            // The old message directory is still in place. The key of the replacement block has
            // been staged, but the block has not.
            rig.disk = before;
            let _ = rig.disk.remove_file(&rig.file("index.db"));
            rig.write_file(&block, &contents.0);
            let staged = Rig::dir().join("__new_msgs__");
            rig.disk.create_dir_all(&staged).unwrap();
            let file = rig.disk.open(&staged.join(&key), OpenMode::CreateTruncate).unwrap();
            file.write_at(&contents.1, 0).unwrap();
            rig.disk.sync_all();
            rig.open();
            assert_eq!((rig.state(), rig.all()), (state, all));
            assert!(!rig.disk.exists(&staged));
            assert!(!rig.files(".blk").contains(&block));
        },
    );
}

#[test]
fn legacy_and_foreign_files_do_not_invalidate_the_index() {
    let mut rig = Rig::small(200, |_| {});
    rig.put_many("foo", 20);
    let (state, all) = (rig.state(), rig.all());
    let now = rig.time();
    rig.store().stop(now).unwrap();
    for name in ["1.idx", "2.fss", "10.blk.tmp", "10.blk.backup"] {
        rig.write_file(name, b"something");
    }
    rig.open();
    assert_eq!((rig.state(), rig.all()), (state, all));
    let warned = rig.opened.iter().any(|effect| matches!(effect, StoreEffect::Warn { .. }));
    assert!(!warned, "{:?}", rig.opened);
    assert_eq!((rig.files(".idx"), rig.files(".fss")), (vec![], vec![]));
}

#[test]
#[ignore = "long"]
fn index_of_very_many_subjects_is_read_back() {
    let mut rig = Rig::new();
    let mut random = TestRandom(11);
    let now = rig.time();
    for _ in 0..20_000 {
        let subject = format!("foo.{:x}.{:x}", random.next(), random.next());
        let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
        rig.store().store_message(message, now).unwrap();
    }
    let totals = rig.store().subjects_totals(b"").unwrap();
    assert_eq!(totals.len(), 20_000);
    rig.reopen();
    assert_eq!(rig.opened.len(), 1, "the index is believed");
    assert_eq!(rig.store().subjects_totals(b"").unwrap(), totals);
    assert!(rig.disk.exists(Path::new(&rig.file("index.db"))));
}

#[test]
fn discard_new_enforces_both_max_msgs_and_max_msgs_per_subject() {
    let edit = |config: &mut StreamConfig| {
        config.discard = jetstream_api::config::DiscardPolicy::New;
        config.discard_new_per_subject = true;
        (config.max_msgs, config.max_msgs_per_subject) = (100, 1);
    };
    Rig::each(128, edit, |rig| {
        for number in 1..=101 {
            let stored = rig.try_put(&format!("kv.{number}"), "", "value").map(|_| ());
            let full = number == 101;
            assert_eq!(stored, if full { Err(StoreError::MaxMessages) } else { Ok(()) });
        }
        for number in 1..=100 {
            let stored = rig.try_put(&format!("kv.{number}"), "", "value").map(|_| ());
            assert_eq!(stored, Err(StoreError::MaxMessagesPerSubject));
        }
        assert_eq!((rig.shape(), rig.state().deleted), ((100, 1, 100), vec![]));
        // Lower limits refuse new messages but remove none, not even at the next startup.
        let config = StreamConfig { max_msgs: 10, ..rig.config.clone() };
        let now = rig.time();
        rig.store().update_config(config.clone(), now).unwrap();
        rig.config = config;
        rig.reopen();
        assert_eq!(rig.shape(), (100, 1, 100));
    });
}

#[test]
fn multi_last_sequences_respects_the_maximum_sequence() {
    let mut rig = Rig::small(256, |_| {});
    for group in ["eu", "us"] {
        for _ in 0..40 {
            for name in ["in", "out"] {
                rig.put(&format!("{group}.{name}"), "abc");
            }
        }
    }
    let cases: [(&[&str], u64, &[u64]); 14] = [
        (&[">"], 0, &[79, 80, 159, 160]),
        (&[">"], 81, &[79, 80, 81]),
        (&["eu.*"], 0, &[79, 80]),
        (&["eu.*"], 2, &[1, 2]),
        (&["us.*"], 0, &[159, 160]),
        (&["us.*"], 80, &[]),
        (&["eu.in"], 2, &[1]),
        (&["eu.in"], 50, &[49]),
        (&["eu.out", "eu.in"], 7, &[6, 7]),
        (&["us.out", "us.in"], 0, &[159, 160]),
        (&["us.out", "us.in"], 80, &[]),
        (&["eu.in", "us.out"], 81, &[79]),
        // A subject that matches several filters is listed once.
        (&["*.in", "eu.in"], 0, &[79, 159]),
        (&["us.in", "us.>"], 100, &[99, 100]),
    ];
    for (filters, max, expected) in cases {
        let filters: Vec<_> = filters.iter().map(SubjectFilter::new).collect();
        let found = rig.store().multi_last_sequences(&filters, seq(max), 0).unwrap();
        let found: Vec<u64> = found.into_iter().map(StreamSequence::get).collect();
        assert_eq!(found, expected, "{filters:?} up to {max}");
    }
}

#[test]
fn unfiltered_state_reflects_deletes_and_purge() {
    Rig::each(
        1024,
        |_| {},
        |rig| {
            for _ in 0..100 {
                rig.put("foo", "Hello World");
            }
            let steps: [(&[u64], u64, (u64, u64)); 5] = [
                (&[], 1, (100, 1)),
                (&[2], 2, (98, 3)),
                (&[3, 4, 5], 2, (95, 6)),
                (&[], 6, (95, 6)),
                (&[8, 10, 12, 14, 16, 18], 7, (88, 7)),
            ];
            for (removed, start, (messages, first)) in steps {
                removed.iter().for_each(|number| assert!(rig.remove(*number)));
                let state = rig.store().filtered_state(seq(start), &SubjectFilter::All).unwrap();
                assert_eq!(
                    (state.messages, state.first, state.last),
                    (messages, seq(first), seq(100))
                );
            }
            rig.store().purge().unwrap();
            let state = rig.store().filtered_state(seq(0), &SubjectFilter::All).unwrap();
            assert_eq!((state.messages, state.first, state.last), (0, seq(101), seq(100)));
        },
    );
}

/// An old index still matches the last record of its last block, although a limit has removed the
/// preceding block and a new block has been added.
#[test]
fn outdated_index_that_matches_its_last_block_is_not_trusted() {
    let mut rig = Rig::small(256, |config| config.max_msgs_per_subject = 1);
    let put = |rig: &mut Rig, last: u64| {
        (1..=last).for_each(|n| {
            rig.put(&format!("foo.{n}"), "hello");
        })
    };
    put(&mut rig, 12);
    assert_eq!(rig.spans(), [(1, 6), (7, 12)]);
    rig.reopen();
    let now = rig.time();
    rig.store().stop(now).unwrap();
    let old = rig.read_file("index.db");
    rig.close_roughly();
    rig.open();
    put(&mut rig, 6);
    assert_eq!((rig.shape(), rig.spans()), ((12, 7, 18), vec![(7, 12), (13, 18)]));
    rig.store().stop(now).unwrap();
    rig.close_roughly();
    rig.write_file("index.db", &old);
    rig.open();
    assert_eq!(rig.shape(), (12, 7, 18));
    assert_eq!(rig.sequences(), (7..=18).collect::<Vec<_>>());
}

#[test]
fn missing_block_loses_only_its_own_messages() {
    Rig::each(
        0,
        |_| {},
        |rig| {
            for number in 1..=3 {
                if number > 1 {
                    rig.roll();
                }
                rig.put("foo", "");
            }
            let now = rig.time();
            rig.store().stop(now).unwrap();
            rig.disk.remove_file(&rig.file("2.blk")).unwrap();
            rig.open();
            assert_eq!(rig.sequences(), [1, 3]);
            let error = rig.store().load(seq(2)).unwrap_err();
            assert!(matches!(error, StoreError::CorruptMessage { .. }), "{error}");
        },
    );
}

#[test]
fn a_stale_index_is_rewritten_if_messages_were_appended_after_it_was_saved() {
    Rig::each(
        0,
        |config| config.max_msgs_per_subject = 1,
        |rig| {
            let put = |rig: &mut Rig, subjects: std::ops::RangeInclusive<char>| {
                for subject in subjects {
                    rig.put(&subject.to_string(), &"Z".repeat(19));
                }
            };
            put(rig, 'A'..='E');
            rig.reopen();
            let old = rig.read_file("index.db");
            put(rig, 'F'..='J');
            assert!(rig.remove(2));
            let (state, now) = (rig.state(), rig.time());
            rig.store().stop(now).unwrap();
            rig.write_file("index.db", &old);
            rig.open();
            assert_eq!(rig.state(), state);
            rig.reopen();
            assert_ne!(rig.read_file("index.db"), old);
            assert_eq!(rig.state(), state);
        },
    );
}

/// A compressed block begins with the bytes `cmp`. These records have lengths that encode to the
/// same bytes.
#[test]
#[ignore = "long"]
fn block_whose_first_bytes_look_like_the_cmp_magic_is_not_decompressed() {
    for (len, header) in [(0x0070_6d63, ""), (0x0170_6d63, ""), (0x0070_6d63, "NATS/1.0\r\n\r\n")] {
        let mut rig = Rig::new();
        let overhead = crate::file::record::stored_len(1, header.len(), 0) as usize;
        rig.put_with("a", header, &"x".repeat(len - overhead));
        rig.put_many("b", 3);
        rig.reopen();
        assert!(rig.read_file("1.blk").starts_with(b"cmp"));
        assert_eq!(rig.sequences(), [1, 2, 3, 4]);
        rig.lose_index();
        assert_eq!(rig.shape().0, 4);
        rig.disk.flip_bit(&rig.file("1.blk"), 100, 0);
        rig.lose_index();
        assert_eq!(rig.sequences(), [2, 3, 4], "damage costs only that record");
    }
}

/// A store of the Go server has no tombstone for a message that a rollup displaced.
#[test]
fn with_discard_new_per_subject_a_restart_removes_only_what_a_rollup_displaced() {
    let mut rig = Rig::with(|config| {
        config.discard = jetstream_api::config::DiscardPolicy::New;
        config.discard_new_per_subject = true;
        config.allow_rollup_hdrs = true;
        config.max_msgs_per_subject = 3;
    });
    rig.put_many("jobs", 3);
    rig.put("lock", "old");
    rig.put_with("lock", "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n", "new");
    rig.config.max_msgs_per_subject = 1;
    let lowered = rig.config.clone();
    let now = rig.time();
    rig.store().update_config(lowered, now).unwrap();

    rig.store().sync().unwrap();
    rig.close_roughly();
    rig.open();
    assert_eq!(rig.sequences(), [1, 2, 3, 5]);
    rig.reopen();
    assert_eq!(rig.sequences(), [1, 2, 3, 5]);
}
