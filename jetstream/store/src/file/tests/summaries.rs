//! Recovery from the summaries of blocks.

use super::*;
use crate::error::StoreResult;
use crate::file::block::summary_file::{self, Part};
use crate::file::block::{Block, Mark};
use crate::file::format::files::SUMMARY_SUFFIX;
use crate::file::record::NamedHash;
use crate::file::summary::Summary;
use crate::file::write::full_disk::Content;
use jetstream_disk::Fault;
use jetstream_util::time::Now;
use jetstream_util::varint::put_uvarint;

const WITH_ID: &str = "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n";

impl Rig {
    /// Recovers two copies of the disk, one without its summaries, and compares the stores. Returns
    /// the number of summaries.
    pub(super) fn assert_same_without_summaries(&self, context: &str) -> usize {
        let mut summaries = self.disk.file_paths();
        summaries.retain(|path| path.to_string_lossy().ends_with(SUMMARY_SUFFIX));
        let recover_without = |removed: &[PathBuf]| {
            let mut copy = self.fork(1);
            removed.iter().for_each(|path| copy.disk.remove_file(path).unwrap());
            if !removed.is_empty() {
                // This copy must not build summaries in memory either.
                copy.summaries_from = usize::MAX;
            }
            copy.open();
            // Ignore warnings about a block's index: a power loss may have left a summary that has
            // the right length but wrong bytes.
            let is_of_index = |text: &str| text.starts_with("The index of message block");
            copy.opened.retain(|it| !matches!(it, StoreEffect::Warn { text } if is_of_index(text)));
            let blocks = Vec::from_iter(copy.store().blocks.iter().map(|it| {
                (
                    it.file().raw_len(),
                    it.file().written(),
                    it.file().first_seq(),
                    it.file().highest_seq(),
                    it.file().is_sealed(),
                    it.is_without_ids(),
                )
            }));
            let timers = copy.timers_and_sources();
            (blocks, timers, copy.store().index_content(), copy.state(), copy.all(), copy.opened)
        };
        if !summaries.is_empty() {
            assert_eq!(recover_without(&[]), recover_without(&summaries), "{context}");
        }
        summaries.len()
    }

    /// Returns the TTLs, the schedules and the source positions, encoded as in their files.
    pub(super) fn timers_and_sources(&mut self) -> [Option<Vec<u8>>; 3] {
        let store = self.store();
        [
            store.expiry.ttls().map(|it| it.encode(0)),
            store.expiry.schedules().map(|it| it.encode(0)),
            store.sources.content(&store.totals),
        ]
    }

    /// A part of a block's summary, if that can be read without a key.
    fn summary_part(&self, number: u32, part: Part) -> Option<Vec<u8>> {
        let path = self.file(&format!("{number}{SUMMARY_SUFFIX}"));
        let packed = summary_file::read(&self.disk, &path, part, &new_block(number)).ok()??;
        summary_file::decompress(&packed)
    }

    /// Replaces a part of a block's summary, with a correct checksum.
    fn forge_summary(&self, number: u32, part: Part, content: &[u8]) {
        let [head, table] = [Part::Head, Part::Table].map(|it| {
            if it == part { content.to_vec() } else { self.summary_part(number, it).unwrap() }
        });
        let block = new_block(number);
        let file = summary_file::build(&head, Some(&table[..]), &block, &mut TestRandom(1));
        self.write_file(&format!("{number}{SUMMARY_SUFFIX}"), &file.unwrap());
    }

    /// A closed store on a copy of the disk.
    pub(super) fn fork(&self, seed: u64) -> Rig {
        let (config, encryption) = (self.config.clone(), self.encryption.clone());
        Rig {
            disk: self.disk.fork(seed),
            config,
            encryption,
            store: None,
            remote: None,
            opened: vec![],
            ..*self
        }
    }

    /// Syncs, and advances time far enough for the store to write its summaries but not its index
    /// file.
    pub(super) fn sum_up(&mut self) {
        self.store().sync().unwrap();
        for _ in 0..self.store().blocks.len() {
            self.tick_after(0.11);
            let now = self.time();
            self.store().tick(now).unwrap();
        }
    }

    pub(super) fn bytes_read_by(&mut self, work: impl FnOnce(&mut Rig)) -> u64 {
        let before = self.disk.bytes_read();
        work(self);
        self.disk.bytes_read() - before
    }

    fn any_file_has(&self, text: &str) -> bool {
        let files = self.disk.file_paths().into_iter().map(|path| self.disk.read(&path).unwrap());
        let heads = (1..=10).filter_map(|number| self.summary_part(number, Part::Head));
        files.chain(heads).any(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some())
    }

    fn lost(&mut self) -> Vec<u64> {
        self.state().lost.and_then(|lost| lost.messages).unwrap_or_default()
    }

    fn has_reported_a_loss(&self) -> bool {
        self.opened.iter().any(|effect| matches!(effect, StoreEffect::Unreadable { .. }))
    }
}

fn new_block(number: u32) -> Block {
    Block::new(number, NamedHash::for_block("S", number), None, Mark::default())
}

/// Stores 48 messages of 50 bytes, each on its own subject, and writes the summaries.
fn fill(rig: &mut Rig) {
    for number in 1..=48 {
        rig.put(&format!("subject.{number:02}"), "ten bytes.");
    }
    rig.sum_up();
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 9);
}

/// Creates nine blocks of five messages with their summaries, and a last block.
fn filled() -> Rig {
    let mut rig = Rig::small(250, |_| {});
    fill(&mut rig);
    rig
}

#[test]
#[ignore = "long"]
fn neither_startup_nor_truncation_reads_blocks_that_have_summaries() {
    for max_bytes in [-1, 3_200_000] {
        let check = |rig: &mut Rig| {
            let mut random = TestRandom(1);
            for _ in 0..1_000 {
                let payload = Vec::from_iter((0..245).map(|_| format!("{:016x}", random.next())));
                rig.put("foo", &payload.concat());
            }
            rig.sum_up();
            let state = rig.state();

            let read = rig.bytes_read_by(Rig::kill_after_sync);
            assert!(read < state.bytes / 20, "{read} of {} bytes", state.bytes);
            assert_eq!(rig.state(), state);

            let now = rig.time();
            let read = rig.bytes_read_by(|rig| rig.store().truncate(seq(997), now).unwrap());
            assert!(read < state.bytes / 20, "{read} of {} bytes", state.bytes);
            assert_eq!(rig.store().subjects_totals(b">").unwrap()[0].1, state.messages - 3);
        };
        Rig::each(16_000, |config| config.max_bytes = max_bytes, check);
    }
}

#[test]
fn partial_purge_does_not_read_the_blocks_that_it_removes_entirely() {
    let mut rig = Rig::small(10_000, |_| {});
    for number in 0..100 {
        rig.put(["odd", "even"][number % 2], &"x".repeat(2_400));
    }
    rig.remove(7);
    rig.sum_up();
    rig.unload();

    // Of the 22 removed blocks, only the second has a deleted message, and needs its table read.
    let read = rig.bytes_read_by(|rig| assert_eq!(rig.store().compact(seq(89)), Ok(87)));
    assert!(read < 10_000, "{read} bytes");
    let totals = rig.store().subjects_totals(b">").unwrap();
    assert_eq!(Vec::from_iter(totals.iter().map(|(_, messages)| *messages)), [6, 6]);

    rig.kill_after_sync();
    assert_eq!(rig.shape(), (12, 89, 100));
}

#[test]
fn a_block_is_summarised_from_memory_once_its_sync_has_ended() {
    let mut rig = filled();
    rig.put_many("foo", 4);
    rig.tick_after(0.2);
    let job = rig.store().start_sync().unwrap().unwrap();
    rig.tick_after(0.2);
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 9);

    job.run().unwrap();
    rig.store().end_sync().unwrap();
    assert_eq!(rig.deadline(), Some(rig.now));
    assert_eq!(rig.bytes_read_by(|rig| rig.tick_after(0.0)), 0);
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 10);
}

#[test]
fn blocks_without_summaries_get_them_gradually_after_the_first_write_to_the_stream() {
    let mut rig = filled();
    for name in rig.files(".fss") {
        rig.disk.remove_file(&rig.file(&name)).unwrap();
    }
    rig.reopen();
    assert_eq!(rig.bytes_read_by(Rig::sum_up), 0);

    rig.put("foo", "x");
    (0..3).for_each(|_| rig.tick_after(0.01));
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 1);
    rig.sum_up();
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 9);
}

#[test]
#[ignore = "long"]
fn a_crash_during_an_erase_compaction_truncation_or_purge_leaves_no_wrong_summary() {
    type Change = fn(&mut FileStore, Now) -> StoreResult<()>;
    let changes: [(&str, Change); 6] = [
        ("erase", |store, _| store.erase(seq(7), &mut TestRandom(1)).map(drop)),
        ("erase in place", |store, _| store.erase_records(&[7].into(), Content::Kept).map(drop)),
        ("compact", |store, _| store.compact(seq(15)).map(drop)),
        ("truncate", |store, now| store.truncate(seq(38), now)),
        ("reset", |store, now| store.compact(seq(11)).and_then(|_| store.truncate(seq(0), now))),
        ("purge on a full disk", |store, _| store.purge_first_blocks()),
    ];
    let origin = filled();
    for (name, change) in changes {
        for attempt in 0.. {
            let mut rig = origin.fork(attempt);
            rig.open();
            rig.disk.set_fault(rig.disk.calls() + attempt / 3, Fault::Crash);
            let now = rig.time();
            let is_done = change(rig.store(), now).is_ok() && rig.store().sync().is_ok();
            rig.close_roughly();
            rig.disk.power_loss();
            rig.assert_same_without_summaries(&format!("{name}, attempt {attempt}"));
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn corrupt_or_mismatched_summary_is_ignored_and_removed() {
    let origin = filled();
    let (summary, block) = (origin.read_file("2.summary.fss"), origin.read_file("2.blk"));
    let mut other = Rig::small(250, |_| {});
    other.wait(0.001);
    other.put_many("other.subject", 11);
    assert_eq!(other.read_file("2.blk").len(), block.len());

    let mut flipped = summary.clone();
    flipped[20] ^= 1;
    for (name, content) in [
        ("2.summary.fss", flipped),
        ("2.summary.fss", Vec::new()),
        ("2.summary.fss", summary[..summary.len() - 1].to_vec()),
        ("2.summary.fss", origin.read_file("3.summary.fss")),
        ("2.blk", [&block[..], &block[200..]].concat()),
        ("2.blk", other.read_file("2.blk")),
    ] {
        let mut rig = origin.fork(1);
        rig.write_file(name, &content);
        rig.assert_same_without_summaries(name);
        rig.open();
        assert!(!rig.disk.exists(&rig.file("2.summary.fss")));
    }
}

#[test]
#[ignore = "long"]
fn no_forged_summary_breaks_the_invariants_of_a_store() {
    let origin = filled();
    let head = origin.summary_part(2, Part::Head).unwrap();
    for at in 0..head.len() {
        for byte in [0, 0x7f, 0xff] {
            let mut forged = head.clone();
            forged[at] = byte;
            let mut rig = origin.fork(1);
            rig.forge_summary(2, Part::Head, &forged);
            rig.open();
            assert_eq!(rig.sequences().len(), 48, "byte {at} is {byte}");
        }
    }
}

#[test]
#[ignore = "long"]
fn corrupt_or_forged_summary_table_does_not_change_the_effect_of_a_tombstone() {
    let mut origin = with_tombstone();
    let expected = (origin.state(), origin.all());

    let damaged = origin.fork(1);
    let mut file = damaged.read_file("2.summary.fss");
    *file.last_mut().unwrap() ^= 1;
    damaged.write_file("2.summary.fss", &file);
    damaged.assert_same_without_summaries("a damaged table");

    let table = origin.summary_part(2, Part::Table).unwrap();
    for at in 0..table.len() {
        for byte in [0, 1, 2, 0x7f, 0xff] {
            let mut forged = table.clone();
            forged[at] = byte;
            let mut rig = origin.fork(1);
            rig.forge_summary(2, Part::Table, &forged);
            rig.open();
            assert_eq!((rig.state(), rig.all()), expected, "byte {at} is {byte}");
        }
    }
}

/// Mutates a summary that has a tombstone, and gives it a correct checksum. `SUMMARY_MUTATIONS`
/// sets the number of mutations.
#[test]
#[ignore = "long"]
fn store_with_a_mutated_summary_opens_and_serves_only_stored_messages() {
    let rounds = std::env::var("SUMMARY_MUTATIONS").map_or(2_000, |text| text.parse().unwrap());
    let stored = filled().all();
    let origin = with_tombstone();
    let head = origin.summary_part(10, Part::Head).unwrap();

    let mut accepted = 0;
    for seed in 0..rounds {
        let mut random = TestRandom(seed);
        let mut forged = head.clone();
        for _ in 0..=random.below(3) {
            let mut number = Vec::new();
            put_uvarint(&mut number, random.next() >> random.below(64));
            let start = random.below(forged.len() as u64) as usize;
            let end = forged.len().min(start + random.below(3) as usize);
            forged = [&forged[..start], &number[..], &forged[end..]].concat();
        }
        if Summary::decode(&forged, new_block(10)).is_none() {
            continue;
        }

        accepted += 1;
        let mut rig = origin.fork(1);
        rig.forge_summary(10, Part::Head, &forged);
        rig.open();
        let is_stored = |message: &(u64, _, _, _)| message.0 == 49 || stored.contains(message);
        assert!(rig.all().iter().all(is_stored), "seed {seed}");
    }
    assert!(accepted > 0);
}

#[test]
fn summaries_leak_no_subject_of_erased_or_encrypted_messages_and_are_deleted_with_blocks() {
    let check = |rig: &mut Rig| {
        fill(rig);
        assert_eq!(rig.any_file_has("subject.07"), rig.encryption.is_none());
        rig.store().erase(seq(7), &mut TestRandom(1)).unwrap();
        assert!(!rig.any_file_has("subject.07"));
        rig.sum_up();
        assert!(!rig.any_file_has("subject.07"));
        assert_eq!(rig.assert_same_without_summaries("erased"), 9);

        rig.store().compact(seq(41)).unwrap();
        rig.store().sync().unwrap();
        assert_eq!(rig.files(SUMMARY_SUFFIX), ["9.summary.fss"]);
    };
    Rig::each(250, |_| {}, check);
}

/// Regression test: the loaded block kept the record, and the next erasure wrote the record to the
/// file again.
#[test]
fn a_message_erased_in_place_on_a_full_disk_does_not_reappear() {
    for erases_another in [false, true] {
        let mut rig = filled();
        rig.disk.fill_up();
        rig.remove(7);
        rig.store().sync().unwrap();
        rig.disk.set_capacity(None);
        if erases_another {
            rig.store().erase(seq(8), &mut TestRandom(1)).unwrap();
        }
        rig.sum_up();
        rig.kill_after_sync();
        assert_eq!(rig.shape().0, 47 - u64::from(erases_another));
    }
}

#[test]
fn corruption_in_a_summarised_block_is_found_by_a_read_and_remembered() {
    let mut rig = filled();
    rig.remove(17);
    for name in ["2.blk", "4.blk"] {
        assert!(rig.disk.flip_bit(&rig.file(name), 85, 0));
    }
    rig.kill_after_sync();
    assert!(rig.lost().is_empty() && !rig.has_reported_a_loss(), "{:?}", rig.opened);

    assert_eq!((rig.sequences().len(), rig.lost()), (46, vec![7]));
    rig.sum_up();
    rig.kill_after_sync();
    assert_eq!((rig.shape().0, rig.lost()), (46, vec![7]));
}

#[test]
fn summary_without_its_block_is_reported_as_data_loss() {
    let check = |origin: &mut Rig| {
        fill(origin);
        origin.remove(7);
        origin.store().sync().unwrap();
        for (names, lost, last) in [
            (vec!["1.blk"], vec![1, 2, 3, 4, 5], 48),
            (vec!["2.blk"], vec![6, 8, 9, 10], 48),
            (vec!["10.blk"], vec![], 45),
            (vec!["9.blk", "10.blk"], vec![41, 42, 43, 44, 45], 45),
        ] {
            let mut rig = origin.fork(1);
            names.iter().for_each(|name| rig.disk.remove_file(&rig.file(name)).unwrap());
            rig.open();
            assert!(rig.has_reported_a_loss());
            assert_eq!((rig.lost(), rig.shape().2), (lost, last));
        }
    };
    Rig::each(250, |_| {}, check);
}

#[test]
fn next_span_with_ids_returns_only_blocks_that_contain_message_ids() {
    let mut rig = filled();
    assert_eq!(rig.put_with("foo", WITH_ID, "x"), 49);
    rig.put_many("foo", 20);
    rig.sum_up();
    for restart in [Rig::kill_after_sync, Rig::reopen] {
        restart(&mut rig);
        assert_eq!(rig.store().next_span_with_ids(seq(1)), Some((seq(46), seq(49))));
    }

    rig.lose_index();
    assert_eq!(rig.store().next_span_with_ids(seq(50)), None);
    rig.put_with("foo", WITH_ID, "x");
    assert_eq!(rig.store().next_span_with_ids(seq(50)), Some((seq(68), seq(70))));
}

/// As [`filled`], with a summary for block 10, whose last record is the tombstone of message 7.
fn with_tombstone() -> Rig {
    let mut rig = filled();
    rig.remove(7);
    rig.roll();
    rig.put("foo", "x");
    rig.sum_up();
    rig
}

#[test]
#[ignore = "long"]
fn replica_still_reports_lost_messages_after_a_crash_during_recovery() {
    let mut origin = with_tombstone();
    origin.config.num_replicas = 3;
    for (kept, first_lost) in [(None, 46), (Some(0), 46), (Some(50), 47)] {
        for call in 0.. {
            let mut rig = origin.fork(call);
            match kept {
                None => rig.disk.remove_file(&rig.file("10.blk")).unwrap(),
                Some(len) => rig.write_file("10.blk", &rig.read_file("10.blk")[..len]),
            }
            rig.disk.sync_all();
            rig.disk.set_fault(rig.disk.calls() + call, Fault::Crash);
            let is_done = rig.try_open().is_ok();
            rig.close_roughly();
            rig.disk.power_loss();

            rig.open();
            assert_eq!(rig.lost(), Vec::from_iter(first_lost..=48), "{kept:?}, call {call}");
            assert!(!rig.sequences().contains(&7), "{kept:?}, call {call}");
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn a_damaged_tombstone_is_written_again_from_the_summary() {
    let mut rig = with_tombstone();
    assert!(rig.disk.flip_bit(&rig.file("10.blk"), 165, 0));
    rig.kill_after_sync();
    assert_eq!(rig.sequences().len(), 48);
    rig.store().scrub(seq(46)).unwrap();
    assert!(rig.effects().iter().any(|effect| matches!(effect, StoreEffect::Warn { .. })));

    rig.maintenance();
    assert_eq!(rig.read_file("10.blk").len(), 150);
    rig.lose_index();
    assert_eq!(rig.sequences().len(), 48);
}

/// Regression test: the limit mistook the current value for the oldest value, after its lookup had
/// dropped the old value.
#[test]
fn corruption_of_a_replaced_value_does_not_affect_the_current_value() {
    let mut rig = Rig::small(250, |config| config.max_msgs_per_subject = 1);
    fill(&mut rig);
    rig.put("subject.07", "current");
    assert!(rig.disk.flip_bit(&rig.file("2.blk"), 85, 0));
    rig.kill_after_sync();
    assert_eq!((rig.shape().0, rig.sequences().pop()), (48, Some(49)));
}

#[test]
fn tombstone_survives_corruption_of_its_record_and_of_a_message_in_its_block() {
    let mut rig = with_tombstone();
    for offset in [85, 165] {
        assert!(rig.disk.flip_bit(&rig.file("10.blk"), offset, 0));
    }
    let expected = Vec::from_iter((1..=49_u64).filter(|it| ![7, 47].contains(it)));
    for _ in 0..2 {
        rig.kill_after_sync();
        assert_eq!(rig.sequences(), expected);
        assert_eq!(rig.lost(), [47]);
    }

    rig.maintenance();
    assert_eq!(rig.read_file("10.blk").len(), 100);
    rig.lose_index();
    assert_eq!(rig.sequences(), expected);
}

/// Stores two values of `key.0` and `key.1`, with 200 blocks of other keys between them.
fn bucket_with_distant_versions(history: i64) -> Rig {
    let mut rig = Rig::small(16_000, |config| config.max_msgs_per_subject = history);
    rig.cache_bytes = 1 << 20;
    rig.reopen();
    for key in (0..800).chain(0..2) {
        rig.put(&format!("key.{key}"), &"x".repeat(3_900));
    }
    rig
}

#[test]
#[ignore = "long"]
fn startup_does_not_scan_the_blocks_between_the_values_of_a_key() {
    for hundreds in [1, 11] {
        let mut rig = bucket_with_distant_versions(1);
        for round in 0..hundreds {
            rig.put_many("key.1", 100);
            rig.put(&format!("other.{round}"), "keeps the block");
        }
        rig.sum_up();
        let state = rig.state();

        let read = rig.bytes_read_by(Rig::kill_after_sync);
        assert!(read < state.bytes / 10, "{read} of {} bytes", state.bytes);
        assert_eq!(rig.state(), state);
    }
}

#[test]
#[ignore = "long"]
fn puts_do_not_read_the_blocks_between_the_versions_of_their_keys() {
    for has_summaries in [true, false] {
        let mut rig = bucket_with_distant_versions(2);
        if has_summaries {
            rig.sum_up();
        }
        let [first, second] = ["key.0", "key.1"].map(|key| {
            rig.unload();
            rig.bytes_read_by(|rig| rig.put_many(key, 2))
        });
        assert!(first < 100_000 || !has_summaries, "{first} bytes");
        // Each displaced value is the first message of its block. The search reads and verifies the
        // record, and the removal then loads the block. In a real bucket, the extra read adds 16
        // KiB to a load of 4 MiB, but with these small blocks it doubles the bytes read.
        assert!(second < 56_000, "{second} bytes");
        assert_eq!(rig.shape(), (802, 3, 806));
    }
}

#[test]
#[ignore = "long"]
fn a_start_reads_no_whole_block_for_a_removed_message() {
    // Eight blocks of 260 messages, and a last one.
    let mut rig = Rig::small(1 << 20, |_| {});
    for number in 0..2_081 {
        rig.put(["foo", "bar"][number % 2], &"x".repeat(3_999));
    }
    for block in 0..8 {
        assert!(rig.remove(block * 260 + 2 + block * 35));
    }
    rig.sum_up();
    let state = rig.state();

    let read = rig.bytes_read_by(Rig::kill_after_sync);
    assert!(read < state.bytes / 20, "{read} of {} bytes", state.bytes);
    assert_eq!(rig.state(), state);
    assert_eq!(rig.assert_same_without_summaries("scattered removals"), 8);
}

#[test]
fn a_summary_that_could_not_be_written_is_tried_again() {
    for lacks_room in [true, false] {
        let mut rig = filled();
        rig.put_many("foo", 4);
        rig.store().sync().unwrap();
        if lacks_room {
            rig.disk.set_reports_room(true);
            rig.disk.set_capacity(Some(1 << 20));
        } else {
            rig.disk.set_descriptors(Some(0));
        }
        rig.tick_after(0.2);
        rig.disk.set_capacity(None);
        rig.disk.set_descriptors(None);
        assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 9);

        rig.maintenance();
        assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 10);
    }
}

#[test]
#[ignore = "long"]
fn summaries_are_removed_when_the_disk_is_nearly_full() {
    let mut rig = Rig::small(1_200_000, |_| {});
    rig.summaries_from = 0;
    rig.reopen();
    for _ in 0..5 {
        rig.put("foo", &"x".repeat(550_000));
    }
    rig.sum_up();

    rig.disk.set_reports_room(true);
    for (mebibytes, summaries) in [(160, 2), (100, 0), (160, 0), (300, 2)] {
        rig.disk.set_capacity(Some(mebibytes << 20));
        for _ in 0..2 {
            rig.maintenance();
            rig.put("foo", "small");
            rig.sum_up();
        }
        assert_eq!(rig.files(SUMMARY_SUFFIX).len(), summaries, "{mebibytes} MiB");
    }

    // Other streams fill the disk while this store is idle.
    rig.maintenance();
    rig.disk.set_capacity(Some(100 << 20));
    let due = rig.deadline().expect("a check of the free space");
    rig.store().tick(Now::from_wall(Timestamp::from_nanos(due))).unwrap();
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 0);

    rig.kill_after_sync();
    assert_eq!(rig.sequences().len(), 13);
}

#[test]
fn corruption_found_while_summarising_a_block_is_reported_as_a_loss() {
    let mut rig = filled();
    rig.put_many("foo", 4);
    rig.unload();
    assert!(rig.disk.flip_bit(&rig.file("10.blk"), 85, 0));
    rig.sum_up();
    assert_eq!(rig.lost(), [47]);
}

#[test]
fn blocks_with_only_tombstones_get_summaries() {
    let mut rig = filled();
    for number in (1..=48).filter(|number| number % 5 < 2) {
        assert!(rig.remove(number));
    }
    rig.roll();
    rig.sum_up();
    let closed = rig.store().blocks.len() - 1;
    assert!(closed > 10);
    assert_eq!(rig.assert_same_without_summaries("tombstones"), closed);

    let state = rig.state();
    rig.kill_after_sync();
    assert_eq!(rig.state(), state);
}

#[test]
fn compacted_blocks_get_their_summaries_without_a_pause() {
    let mut rig = filled();
    for position in 0..3 {
        rig.store().rewrite_live(position).unwrap();
    }
    rig.tick_after(0.0);
    assert_eq!(rig.files(SUMMARY_SUFFIX).len(), 9);
}
