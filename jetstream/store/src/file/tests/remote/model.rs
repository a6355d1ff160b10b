//! Random operations, outages and power losses, against a set of sequences.

use super::*;
use std::collections::BTreeSet;

fn run(seed: u64) {
    let mut random = TestRandom(seed);
    let mut stream = Tiered::with(|rig| {
        rig.has_journal = seed.is_multiple_of(2);
        rig.max_spare_tombstones = seed % 3 * 20;
        rig.summaries_from = [1, 8][seed as usize / 2 % 2];
        rig.cache_bytes = [8_000, 1 << 20][seed as usize / 4 % 2];
        rig.config.compression =
            [StoreCompression::None, StoreCompression::S2][seed as usize % 5 / 4];
        rig.encryption =
            seed.is_multiple_of(7).then(|| EncryptionConfig::new("k", "A", Cipher::ChaCha));
    });
    let mut model = BTreeSet::new();
    let mut last = 0;

    for _ in 0..120 {
        let target = 1 + random.below(last);
        let store = stream.rig.store();
        match random.below(20) {
            0..5 => {
                let count = 1 + random.below(25);
                stream.try_fill(count).unwrap();
                model.extend(last + 1..=last + count);
                last += count;
            }
            5..10 => (0..5).for_each(|_| stream.try_step(3.0).unwrap()),
            10 if last > 0 => {
                assert_eq!(store.remove(seq(target)) == Ok(true), model.remove(&target))
            }
            11 if last > 0 => {
                assert_eq!(store.erase(seq(target), &mut random) == Ok(true), model.remove(&target))
            }
            12 => {
                store.purge_matching(&purge(&format!("s.{}", target % 7), 0, 0)).unwrap();
                model.retain(|number| number % 7 != target % 7);
            }
            13 if last > 0 => {
                store.compact(seq(target / 2 + 1)).unwrap();
                model.retain(|number| *number > target / 2);
            }
            14 => {
                let faults =
                    [BucketFault::Down, BucketFault::Garbles, BucketFault::LosesReplies(3)];
                stream
                    .bucket
                    .fail(faults.get(random.below(7) as usize).copied().unwrap_or_default());
            }
            15 => {
                let value = ["never", "1s", "10s", "10s"][random.below(4) as usize];
                let max_msgs = [-1, -1, 60][random.below(3) as usize];
                stream.set(|config| {
                    set_after(config, value);
                    config.max_msgs = max_msgs;
                });
            }
            16 => stream = stream.restarted(),
            17 => {
                store.sync().unwrap();
                stream.rig.close_roughly();
                stream.rig.disk.power_loss();
                stream = stream.killed();
            }
            _ => match store.load(seq(target)) {
                Ok(found) => assert_eq!(found.is_some(), model.contains(&target)),
                Err(error) => assert!(matches!(error, StoreError::Remote(_)), "{error}"),
            },
        }
        while stream.rig.config.max_msgs > 0 && model.len() > 60 {
            model.pop_first();
        }
        assert_eq!(stream.rig.shape().0, model.len() as u64);
    }

    stream.bucket.fail(BucketFault::None);
    stream.settle();
    stream.settle();
    assert_eq!(stream.replay(), Vec::from_iter(model));
    assert!(!stream.warnings.iter().any(|text| text.contains("damaged")), "{:?}", stream.warnings);
    stream.assert_no_garbage();

    // A stream at rest makes no transfers, and its usage is that of a fresh start.
    let (uploads, usage) = (stream.remote.storage.stats().uploads, stream.usage);
    stream.settle();
    if stream.remote.storage.stats().uploads == uploads && stream.usage == usage {
        assert_eq!(stream.restarted().usage, usage);
    } else {
        // The periodic compaction has rewritten a block.
        stream.settle();
        let uploads = stream.remote.storage.stats().uploads;
        (0..3).for_each(|_| stream.settle());
        assert_eq!(stream.remote.storage.stats().uploads, uploads);
    }
}

fn run_all(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        assert!(std::panic::catch_unwind(|| run(seed)).is_ok(), "seed {seed}");
    }
}

#[test]
fn remote_blocks_change_no_result() {
    run_all(0..2);
}

#[test]
#[ignore = "long"]
fn remote_blocks_change_no_result_with_more_seeds() {
    run_all(2..150);
}
