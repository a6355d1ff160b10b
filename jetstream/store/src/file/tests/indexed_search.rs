//! Searches in blocks that are not loaded give the same results as a plain scan, whatever has
//! happened to their indexes.

use std::collections::BTreeMap;

use super::*;
use crate::PurgeRequest;
use crate::file::format::files::SUMMARY_SUFFIX;
use crate::read_budget::{ALLOWANCE, quickly};

type Subjects = BTreeMap<u64, String>;

fn store(rig: &mut Rig, subject: &str, payload: &[u8]) -> u64 {
    rig.now += 1_000;
    let message = NewMessage { subject: subject.as_bytes(), payload, ..NewMessage::default() };
    let now = rig.time();
    rig.store().store_message(message, now).unwrap().sequence.get()
}

/// Creates a stream that exceeds its cache, and whose indexes have several pages, long lists and
/// long subjects.
fn mixed(random: &mut TestRandom, cipher: Option<Cipher>) -> (Rig, Subjects) {
    let mut rig = Rig::new();
    rig.close_roughly();
    rig.disk = SimDisk::new(7);
    (rig.block_size, rig.cache_bytes, rig.summaries_from) = (256 << 10, 256 << 10, 0);
    rig.encryption = cipher.map(|cipher| EncryptionConfig::new("key", "$G", cipher));
    rig.open();

    let mut subjects = Subjects::new();
    for _ in 0..8_000 {
        let subject = match random.below(40) {
            0 => String::new(),
            1 => format!("long.{}.{}", "x".repeat(300), random.below(20)),
            2..14 => "dense".to_owned(),
            _ => format!("k{}.{}.e{}", random.below(3), random.below(500), random.below(2)),
        };
        subjects.insert(store(&mut rig, &subject, &[b'x'; 100]), subject);
    }
    (rig, subjects)
}

fn random_filter(random: &mut TestRandom) -> SubjectFilter {
    let (kind, key) = (random.below(3), random.below(510));
    match random.below(9) {
        0 => filter("dense"),
        1 => filter("long.>"),
        2 => filter("*.*.*"),
        3 => filter(&format!("k{kind}.>")),
        4 => filter(&format!("k{kind}.{key}.*")),
        5 => filter(&format!("*.{key}.e1")),
        6 => SubjectFilter::any([format!("k0.{key}.e0"), format!("k2.{key}.>"), "long.*.7".into()]),
        _ => filter(&format!("k{kind}.{key}.e0")),
    }
}

fn matches(subjects: &Subjects, which: &SubjectFilter) -> Vec<u64> {
    let matching = subjects.iter().filter(|(_, subject)| which.matches(subject.as_bytes()));
    matching.map(|(number, _)| *number).collect()
}

fn check_searches(rig: &mut Rig, subjects: &Subjects, which: &SubjectFilter, start: u64) {
    let all = matches(subjects, which);
    let context = format!("{which:?} from {start}");
    let number = |found: Option<crate::message::StoredMessage>| {
        found.map(|message| message.sequence().get())
    };

    // A quick read that gives up must leave no partial result behind.
    let expected = all.iter().copied().find(|it| *it >= start);
    for mut allowance in [1, ALLOWANCE / 30] {
        let found = quickly(rig.store(), &mut allowance, |it| it.load_next(which, seq(start)));
        assert!(found.is_none_or(|it| number(it.unwrap().found()) == expected), "{context}");
    }
    let store = rig.store();
    assert_eq!(number(store.load_next(which, seq(start)).unwrap().found()), expected, "{context}");

    let previous = number(store.load_previous(which, seq(start)).unwrap().found());
    assert_eq!(previous, all.iter().copied().rfind(|it| *it <= start), "{context}");
    assert_eq!(number(store.load_last(which).unwrap()), all.last().copied(), "{context}");
    let pending = store.num_pending(seq(start), which, false).unwrap().total;
    assert_eq!(pending, all.iter().filter(|it| **it >= start).count() as u64, "{context}");

    let earlier = all.iter().filter(|it| **it <= start);
    let lasts = BTreeMap::from_iter(earlier.map(|it| (&subjects[it], seq(*it))));
    let mut lasts = Vec::from_iter(lasts.into_values());
    lasts.sort_unstable();
    let found = store.multi_last_sequences(std::slice::from_ref(which), seq(start), 0);
    assert_eq!(found, Ok(lasts), "{context}");
}

#[test]
#[ignore = "long"]
fn searches_agree_with_a_scan_while_the_stream_changes() {
    for seed in 0..4 {
        let mut random = TestRandom(seed);
        let (mut rig, mut subjects) = mixed(&mut random, (seed == 1).then_some(Cipher::Aes));
        // Without summaries, the indexes are built in memory.
        let has_summaries = seed < 3;
        if has_summaries {
            rig.sum_up();
        }

        for _ in 0..120 {
            let last = rig.shape().2;
            let (which, at) = (random_filter(&mut random), 1 + random.below(last));
            match random.below(20) {
                0 => rig.reopen(),
                1 => rig.kill_after_sync(),
                2 if has_summaries => rig.maintenance(),
                3 => {
                    let (cut, now) = (last - random.below(300), rig.time());
                    rig.store().truncate(seq(cut), now).unwrap();
                    subjects.split_off(&(cut + 1));
                }
                4..6 if subjects.remove(&at).is_some() => {
                    assert_eq!(rig.store().erase(seq(at), &mut TestRandom(1)), Ok(true));
                }
                6..9 => {
                    let all = matches(&subjects, &which);
                    let keep = (all.len() as u64).saturating_sub(1 + random.below(40));
                    let request = PurgeRequest { filter: which.clone(), below: seq(0), keep };
                    let purged = all.len() - keep as usize;
                    assert_eq!(rig.store().purge_matching(&request), Ok(purged as u64));
                    all[..purged].iter().for_each(|it| _ = subjects.remove(it));
                }
                9..13 => {
                    for _ in 0..random.below(100) {
                        let subject = format!("k0.{}.e0", random.below(500));
                        subjects.insert(store(&mut rig, &subject, b"later"), subject);
                    }
                }
                _ => rig.unload(),
            }
            rig.store().check_invariants();
            let start = at.min(rig.shape().2);
            check_searches(&mut rig, &subjects, &which, start);
        }
    }
}

#[test]
#[ignore = "long"]
fn searches_agree_with_a_scan_while_the_last_block_outgrows_its_index() {
    for seed in 0..3 {
        let mut random = TestRandom(seed);
        let (mut rig, mut subjects) = mixed(&mut random, (seed == 1).then_some(Cipher::ChaCha));
        rig.sum_up();
        rig.reopen();
        let filters = ["k0.1.e0", "k0.2.*", "*.3.e0", "dense"].map(filter);

        for _ in 0..150 {
            let last = rig.shape().2;
            match random.below(12) {
                0 => rig.reopen(),
                1 => rig.tick_after(11.0),
                2 | 3 => rig.unload(),
                4 | 5 => {
                    let at = last - random.below(200);
                    assert_eq!(rig.remove(at), subjects.remove(&at).is_some());
                }
                _ => {
                    for _ in 0..random.below(60) {
                        let subject = format!("k0.{}.e0", random.below(30));
                        subjects.insert(store(&mut rig, &subject, &[b'x'; 100]), subject);
                    }
                }
            }
            rig.store().check_invariants();
            let start = rig.shape().2 - random.below(600);
            check_searches(&mut rig, &subjects, &filters[random.below(4) as usize], start);
        }
    }
}

#[test]
#[ignore = "long"]
fn searches_by_a_wide_filter_agree_with_a_scan() {
    let mut random = TestRandom(5);
    let (mut rig, mut subjects) = mixed(&mut random, None);
    // Store more subjects than a search looks up individually, and a run of non-matching messages
    // that fills a whole block.
    for number in 0..9_000 {
        let is_other = number % 3 == 0 || (3_000..7_000).contains(&number);
        let subject = if is_other { "other".to_owned() } else { format!("wide.{number}") };
        subjects.insert(store(&mut rig, &subject, &[b'x'; 100]), subject);
    }
    rig.sum_up();

    for round in 0..30 {
        match round % 5 {
            0 => rig.reopen(),
            1 => rig.unload(),
            2 => rig.store().load_block(7).unwrap(),
            _ => _ = subjects.insert(store(&mut rig, "wide.new", b"x"), "wide.new".to_owned()),
        }
        let back = random.below([10, 2_000, 12_000][round % 3]);
        let start = rig.shape().2 - back;
        check_searches(&mut rig, &subjects, &filter("wide.*"), start);
    }
}

#[test]
fn a_wildcard_search_at_the_end_of_a_block_does_not_enumerate_all_matching_subjects() {
    let mut rig = Rig::new();
    for number in 0..20_000 {
        store(&mut rig, &format!("wide.{number}"), b"x");
    }
    let end = store(&mut rig, "other", b"x");
    rig.roll();
    store(&mut rig, "wide.last", b"x");

    let next = || rig.store().load_next(&filter("wide.*"), seq(end)).unwrap();
    let (steps, found) = jetstream_util::work_counter::of(next);
    assert_eq!(found.sequence(), seq(end + 1));
    assert!(steps < 10_000, "{steps} steps");
}

#[test]
#[ignore = "long"]
fn a_search_reads_only_the_unindexed_tail_of_the_last_block() {
    const BLOCK_BYTES: u64 = 2 << 20;
    fn publish(rig: &mut Rig, messages: u64) {
        for number in 0..messages {
            store(rig, &format!("other.{number}"), &[b'x'; 1_000]);
        }
        rig.store().flush().unwrap();
    }
    type Step = fn(&mut Rig);
    let steps: [(&str, Step); 6] = [
        ("idle", |rig| rig.tick_after(11.0)),
        ("restarted", Rig::reopen),
        ("crashed and written", |rig| {
            rig.kill_after_sync();
            rig.store().blocks.iter_mut().for_each(crate::file::block::Block::unload);
            publish(rig, 10);
        }),
        ("idle with a short tail", |rig| {
            publish(rig, 50);
            rig.tick_after(11.0);
        }),
        ("written after being idle", |rig| {
            rig.tick_after(11.0);
            publish(rig, 10);
        }),
        ("idle with a long tail", |rig| {
            publish(rig, 300);
            rig.tick_after(11.0);
        }),
    ];

    for cipher in [None, Some(Cipher::Aes)] {
        let mut rig = Rig::new();
        rig.close_roughly();
        rig.disk = SimDisk::new(7);
        (rig.block_size, rig.cache_bytes) = (BLOCK_BYTES, 1 << 20);
        rig.encryption = cipher.map(|cipher| EncryptionConfig::new("key", "$G", cipher));
        rig.open();
        // All subjects have twelve adjacent messages in the last block.
        publish(&mut rig, 3_000);
        for number in 0..12 * steps.len() {
            store(&mut rig, &format!("s.{}.e", number / 12), &[b'x'; 1_000]);
        }
        rig.sum_up();

        for (number, (name, step)) in steps.iter().enumerate() {
            step(&mut rig);
            let read = rig.bytes_read_by(|rig| {
                let (which, first) = (filter(&format!("s.{number}.*")), 3_001 + 12 * number as u64);
                assert_eq!(
                    rig.store().num_pending(seq(first + 2), &which, false).unwrap().total,
                    10
                );
                assert_eq!(rig.store().load_next(&which, seq(1)).unwrap().sequence(), seq(first));
                let last = rig.store().load_last(&filter(&format!("s.{number}.e"))).unwrap();
                assert_eq!(last.unwrap().sequence(), seq(first + 11));
                let request = PurgeRequest { filter: which, below: seq(0), keep: 0 };
                assert_eq!(rig.store().purge_matching(&request), Ok(12));
            });
            assert!(read < BLOCK_BYTES / 4, "{name}, {cipher:?}: {read} bytes");
        }
        assert_eq!(rig.store().blocks.len(), 2);
    }
}

#[test]
fn a_purge_of_the_first_message_of_the_last_block_does_not_load_the_block() {
    let mut rig = Rig::small(2 << 20, |_| {});
    rig.cache_bytes = 1 << 20;
    for number in 1..=1_500 {
        store(&mut rig, &format!("s.{number}"), &[b'x'; 1_000]);
    }
    let second = rig.store().load(seq(2)).unwrap().unwrap().timestamp();
    rig.reopen();

    let read = rig.bytes_read_by(|rig| {
        let request = PurgeRequest { filter: filter("s.1"), below: seq(0), keep: 0 };
        assert_eq!(rig.store().purge_matching(&request), Ok(1));
    });
    assert!(read < 100_000, "{read} bytes");
    assert_eq!(rig.state().first_time, second);
}

/// Ten blocks of 64 KiB, each with a page in its file. Every 700th message has the subject
/// `wanted`.
fn spread() -> Rig {
    let mut rig = Rig::small(64 << 10, |_| {});
    rig.cache_bytes = 64 << 10;
    rig.reopen();
    for number in 1..=4_600 {
        let other = format!("other.{number}");
        store(&mut rig, if number % 700 == 0 { "wanted" } else { &other }, &[b'x'; 100]);
    }
    rig.sum_up();
    rig.reopen();
    rig
}

/// Reads all messages of `wanted`, and returns the number of bytes read from the disk.
fn replay(rig: &mut Rig) -> u64 {
    rig.unload();
    rig.bytes_read_by(|rig| {
        for number in (700..4_600).step_by(700) {
            let found = rig.store().load_next(&filter("wanted"), seq(number - 699)).unwrap();
            assert_eq!(found.sequence(), seq(number));
        }
    })
}

/// The length of a summary file without its index.
fn len_without_index(file: &[u8]) -> usize {
    let len_at = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap()) as usize;
    8 + len_at(0) + len_at(4)
}

#[test]
#[ignore = "long"]
fn a_search_causes_missing_older_and_corrupt_indexes_to_be_rewritten() {
    type Edit = fn(&mut Vec<u8>);
    // The name of each case, and whether it is logged.
    let edits: [(&str, bool, Option<Edit>); 5] = [
        ("missing, as after the Go server", false, None),
        ("of version 0.2", false, Some(|file| file.truncate(len_without_index(file)))),
        ("torn", false, Some(|file| file.truncate(file.len() - 1))),
        ("its directory is corrupt", true, Some(|file| *file_byte(file, 20) ^= 1)),
        ("a page is corrupt", true, Some(|file| *file_byte(file, 1_500) ^= 1)),
    ];
    fn file_byte(file: &mut [u8], in_index: usize) -> &mut u8 {
        &mut file[len_without_index(file) + in_index]
    }

    let mut origin = spread();
    let indexed = replay(&mut origin);
    assert!(indexed < 6 * (24 << 10), "{indexed} bytes");
    for (name, is_logged, edit) in edits {
        let mut rig = origin.fork(1);
        for file in rig.files(SUMMARY_SUFFIX) {
            let mut content = rig.read_file(&file);
            match edit {
                Some(edit) => {
                    edit(&mut content);
                    rig.write_file(&file, &content);
                }
                None => rig.disk.remove_file(&rig.file(&file)).unwrap(),
            }
        }
        rig.open();
        assert!(replay(&mut rig) > indexed, "{name}");
        let effects = [rig.effects(), std::mem::take(&mut rig.opened)].into_iter().flatten();
        let warnings = Vec::from_iter(effects.filter_map(|effect| match effect {
            StoreEffect::Warn { text } => Some(text),
            _ => None,
        }));
        assert_eq!(!warnings.is_empty(), is_logged, "{name}: {warnings:?}");
        assert!(warnings.iter().all(|text| text.ends_with(name)), "{warnings:?}");

        // The store rebuilds the indexes even though the stream has not changed.
        rig.sum_up();
        rig.reopen();
        assert_eq!(replay(&mut rig), indexed, "{name}");
        assert_eq!(rig.state(), origin.state(), "{name}");
    }
}

/// Regression test: if indexing a block took longer than the pause, the next block was due
/// immediately, and a replay of twenty messages ended only when the whole stream was indexed.
#[test]
#[ignore = "long"]
fn indexing_pauses_between_blocks_even_on_a_slow_disk() {
    let mut rig = spread().fork(1);
    for file in rig.files(SUMMARY_SUFFIX) {
        rig.disk.remove_file(&rig.file(&file)).unwrap();
    }
    rig.open();
    replay(&mut rig);

    for written in 1..=3 {
        rig.tick_after(0.11);
        assert!(rig.deadline().unwrap() <= rig.now);
        // Simulate a slow disk, on which the previous tick took a second.
        rig.tick_after(1.0);
        assert_eq!(rig.files(SUMMARY_SUFFIX).len(), written);
        assert_eq!(rig.deadline().unwrap(), rig.now + 100_000_000);
    }
}

#[test]
#[ignore = "long"]
fn indexed_search_reports_the_loss_in_a_truncated_block() {
    let mut rig = spread();
    let block = rig.read_file("2.blk");
    rig.write_file("2.blk", &block[..block.len() / 3]);
    let found = rig.store().load_next(&filter("wanted"), seq(1)).unwrap();
    assert_eq!(found.sequence(), seq(1_400));
    assert!(rig.state().lost.unwrap().messages.unwrap().contains(&700));
    assert_eq!(rig.store().num_pending(seq(2), &filter("wanted"), false).unwrap().total, 5);
}

#[test]
fn block_index_directories_stay_in_memory_when_idle_and_are_freed_by_a_purge() {
    let mut rig = spread();
    let held = rig.store().index_bytes.total();
    assert!((4_000..4_600 * 3).contains(&held), "{held} bytes");
    replay(&mut rig);
    rig.tick_after(11.0);
    assert_eq!(rig.store().index_bytes.total(), held);
    assert!(rig.store().blocks.iter().all(|block| !block.is_cached()));

    rig.store().purge().unwrap();
    assert_eq!(rig.store().index_bytes.total(), 0);
}

/// If the consumer read 16 KiB for each matching message, it would read several times the size of
/// the stream.
#[test]
#[ignore = "long"]
fn a_consumer_with_many_matches_reads_the_stream_about_once() {
    let mut rig = Rig::small(512 << 10, |_| {});
    (rig.cache_bytes, rig.summaries_from) = (512 << 10, 0);
    rig.reopen();
    for number in 0..40_000 {
        store(&mut rig, &format!("k.{}", number % 70), b"x");
    }
    rig.sum_up();
    rig.reopen();

    let read = rig.bytes_read_by(|rig| {
        let mut start = seq(1);
        for number in (6..=40_000).step_by(70) {
            let found = rig.store().load_next(&filter("k.5"), start).unwrap().sequence();
            assert_eq!(found, seq(number));
            start = found.next();
        }
    });
    assert!(read < rig.state().bytes * 3 / 2, "{read} bytes");
}

#[test]
#[ignore = "long"]
fn filtered_readers_do_not_each_reread_a_stream_that_fits_in_the_cache() {
    let mut rig = Rig::small(512 << 10, |_| {});
    rig.summaries_from = 0;
    rig.reopen();
    for number in 0..40_000 {
        store(&mut rig, &format!("k.{}", number % 70), b"x");
    }
    rig.sum_up();
    rig.reopen();

    let read = rig.bytes_read_by(|rig| {
        for key in 0..20 {
            // The windows of one consumer are gone when the next consumer starts.
            rig.store().cache.forget_windows();
            let (which, mut start) = (filter(&format!("k.{key}")), seq(1));
            for number in (key + 1..=40_000).step_by(70) {
                let found = rig.store().load_next(&which, start).unwrap().sequence();
                assert_eq!(found, seq(number));
                start = found.next();
            }
        }
    });
    assert!(read < rig.state().bytes * 4, "{read} bytes");
}

#[test]
fn reading_newly_appended_messages_does_not_load_the_rest_of_the_block() {
    let mut rig = Rig::new();
    rig.put_many("old", 1_000);
    rig.unload();
    let read = rig.bytes_read_by(|rig| {
        for which in [">", "new.a", "new.*"] {
            let number = rig.put("new.a", "x");
            let found = rig.store().load_next(&filter(which), seq(number)).unwrap();
            assert_eq!(found.sequence(), seq(number));
            assert!(rig.remove(number));
        }
    });
    assert_eq!(read, 0);

    let read = rig.bytes_read_by(|rig| assert!(rig.store().load(seq(500)).unwrap().is_some()));
    assert!(read < 17 << 10, "{read} bytes");
}

#[test]
#[ignore = "long"]
fn blocks_of_small_messages_with_random_subjects_get_an_index() {
    let mut rig = Rig::small(256 << 10, |_| {});
    (rig.cache_bytes, rig.summaries_from) = (256 << 10, 0);
    rig.reopen();
    let mut random = TestRandom(1);
    for _ in 0..10_000 {
        let id = String::from_iter((0..36).map(|_| char::from(b'a' + random.below(26) as u8)));
        store(&mut rig, &format!("k.{id}"), b"x");
    }
    rig.sum_up();
    rig.reopen();
    assert!(rig.store().cold().index_of(0).unwrap().is_some());
}
