//! The log of changes: what a restart finds after kills, power losses, damage and other servers.

use super::*;
use crate::store::change_log::{FILES, check};
use crate::store::changes::MAX_CHANGES;
use crate::store::files::merge_log;
use jetstream_store::file::audit::Verdict;
use jetstream_util::random::Random;

const LAZY: Commit = Commit::Lazy(Duration::from_secs(120));

impl ConsumerStore {
    /// Writes what the confirmation of an acknowledgement waits for.
    fn confirm(&mut self, now: Now) -> StoreResult<()> {
        if self.write_without_sync(None, now) {
            return Ok(());
        }
        self.end_write()?;
        self.hurry();
        self.start_write(None, true, now);
        self.end_write()
    }
}

impl TestFiles {
    /// Returns the files as a kill would leave them.
    fn copy(&self, seed: u64) -> TestFiles {
        let disk = self.disk.fork_unsynced(seed);
        TestFiles { disk, encryption: self.encryption.clone(), commit: self.commit }
    }

    fn write(&self, file: &str, content: &[u8]) {
        let path = Path::new(DIR).join(file);
        self.disk.write_atomic(&path, content, Durability::Synced).expect("written");
    }

    fn has_log(&self) -> bool {
        FILES.iter().any(|file| self.disk.exists(&Path::new(DIR).join(file)))
    }

    fn stored_pending(&self) -> usize {
        codec::decode(&self.read("o.dat")).expect("sound").pending.len()
    }
}

/// Returns a store with messages 1 to 4 in `o.dat`, and three records that each acknowledge one.
fn with_three_records(encryption: Option<EncryptionConfig>) -> (TestFiles, ConsumerStore) {
    let files = TestFiles::new(encryption);
    let mut store = files.open().expect("new");
    (1..=4).for_each(|number| deliver(&mut store, number, number, 1).expect("valid"));
    store.tick(NOW).expect("written");
    for number in 1..=3 {
        ack(&mut store, number, number).expect("pending");
        store.confirm(NOW).expect("written");
    }
    (files, store)
}

/// Makes any of the changes that a store offers, whether a consumer would make it or not.
fn change(store: &mut ConsumerStore, random: &mut Random, now: Now) {
    let SequencePair { consumer, stream } = state(store).delivered;
    let old = StreamSequence::new(stream.get().saturating_sub(random.below(12)).max(1));
    let first = state(store).pending.get(&old).map_or(consumer, |it| it.sequence);
    // Files keep whole seconds.
    let time = Timestamp::from_seconds(now.wall.seconds() - random.below(5).cast_signed());
    match random.below(40) {
        0..=15 => drop(store.update_delivered(consumer.next(), stream.next(), 1, time)),
        16..=20 => drop(store.update_delivered(consumer.next(), old, 2 + random.below(3), time)),
        21 => drop(store.update_exhausted(first, old, 4, time)),
        22..=31 => drop(store.update_acks(first, old)),
        32 => store.drop_unacknowledged(old),
        33 => store.advance(state(store).delivered, SequencePair { consumer: first, stream: old }),
        34 => store.remove_redelivered_below(old),
        35 => store.update_starting(stream.next()),
        36 => store.set_run(Some(DeliveryRun { first: old, filters: 7 })),
        37 => store.set_stream_end(old),
        38 if random.below(4) == 0 => store.shift_pending(-1_000_000_000),
        39 if random.below(4) == 0 => drop(store.reset(old, now.wall)),
        _ => {}
    }
}

/// After a kill, a restart finds the last confirmed state or a later one. So it does after a power
/// loss, except that a `sync_interval` also allows any earlier state, but no mixture of states.
#[test]
#[ignore = "long"]
fn restart_recovers_a_past_state_that_includes_all_confirmed_changes() {
    for seed in 0..30 {
        let mut random = Random::new(seed);
        let mut files =
            TestFiles::new(if seed % 5 == 0 { key("secret", Cipher::Aes) } else { None });
        files.commit = if seed % 2 == 0 { LAZY } else { Commit::Durable };
        let config = config(if seed % 3 == 0 { AckPolicy::All } else { AckPolicy::Explicit });
        let mut store = files.open_with(config.clone()).expect("new");
        store.tick(NOW).expect("durable");

        let mut history = vec![ConsumerState::default()];
        let mut confirmed = 0;
        let mut now = NOW;
        let mut job = None;
        for step in 0..200 {
            now = now.saturating_add(Duration::from_millis(random.below(60)));
            change(&mut store, &mut random, now);
            history.push(state(&store).clone());
            if random.below(60) == 0 {
                let fault = if random.below(2) == 0 { Fault::Fail } else { Fault::Crash };
                files.disk.set_fault(files.disk.calls() + random.below(8), fault);
            }
            if seed % 4 >= 2 {
                // The disk is nearly full for half of the time.
                files.disk.set_reports_room(true);
                files.disk.set_capacity((step % 20 < 10).then_some(1 << 20));
            }
            match random.below(8) {
                0..=2 if store.confirm(now).is_ok() => confirmed = history.len() - 1,
                3 | 4 => job = store.start_write(None, false, now).or(job),
                5 => drop(job.take().map(|job| job.run())),
                6 => drop(store.end_write()),
                _ => {}
            }

            let is_crashed = files.disk.is_crashed();
            for loses_power in [false, true] {
                let copy = files.copy(step);
                if loses_power {
                    copy.disk.power_loss();
                }
                let oldest = if loses_power && files.commit == LAZY { 0 } else { confirmed };
                let context = format!("seed {seed}, step {step}, power loss: {loses_power}");
                let found = copy.open_with(config.clone()).expect(&context);
                assert!(history[oldest..].contains(state(&found)), "{context}");
                assert!(!found.has_lost_changes() || oldest == 0, "{context}");

                if loses_power == (step % 2 == 0) && (is_crashed || random.below(40) == 0) {
                    // Startup syncs the file system.
                    copy.disk.sync_all();
                    history = vec![state(&found).clone()];
                    (files, store, job, confirmed) = (copy, found, None, 0);
                    break;
                }
            }
        }
    }
}

/// Each record is long, so that both files are used and removed.
#[test]
#[ignore = "long"]
fn crash_at_any_disk_call_during_log_rotation_loses_no_confirmed_change() {
    const BATCH: u64 = 5_000;
    for commit in [Commit::Durable, LAZY] {
        for call in 0.. {
            let files = TestFiles { commit, ..TestFiles::new(None) };
            let mut store = files.open().expect("new");
            store.tick(NOW).expect("durable");
            files.disk.set_fault(files.disk.calls() + call, Fault::Crash);

            let mut confirmed = 0;
            let mut used = [false; 2];
            for round in 0..7 {
                let now = NOW.saturating_add(Duration::from_millis(400 * round));
                store.start_write(None, false, now);
                let last = (round + 1) * BATCH;
                store.advance(pair(0, 0), pair(round * BATCH, round * BATCH));
                (round * BATCH + 1..=last).for_each(|it| _ = deliver(&mut store, it, it, 1));
                if store.confirm(now).is_ok() {
                    confirmed = last;
                }
                let _ = store.end_write();
                if files.disk.is_crashed() {
                    break;
                }
                used = [0, 1].map(|at| used[at] || !files.read(FILES[at]).is_empty());
            }

            let copy = files.copy(call);
            if commit == Commit::Durable {
                copy.disk.power_loss();
            }
            let found = copy.open().expect("sound");
            let delivered = state(&found).delivered.stream.get();
            assert!(delivered >= confirmed, "{commit:?}, call {call}");
            assert_eq!(pending(&found).len() as u64, delivered.min(BATCH));
            if !files.disk.is_crashed() {
                assert!(used == [true; 2] && files.read(FILES[0]).len() < 100_000);
                break;
            }
        }
    }
}

#[test]
fn state_file_is_updated_within_a_second_and_a_clean_stop_removes_the_log() {
    let (files, mut store) = with_three_records(None);
    assert!(store.is_written() && files.stored_pending() == 4);
    let due = store.next_deadline().expect("`o.dat` is behind");
    assert_eq!(due, NOW.steady.saturating_add(Duration::from_secs(1)));
    let due = NOW.advanced_to(due);
    store.tick(due).expect("written");
    assert_eq!((store.next_deadline(), files.stored_pending()), (None, 1));

    for acknowledges in [false, true] {
        let files = files.copy(1);
        let mut store = files.open().expect("sound");
        if acknowledges {
            ack(&mut store, 4, 4).expect("pending");
            store.confirm(due).expect("written");
        }
        store.stop(due.wall).expect("written");
        assert!(!files.has_log() && files.stored_pending() == usize::from(!acknowledges));
    }
}

#[test]
fn log_is_replayed_up_to_a_bad_record_and_only_corruption_is_reported() {
    let (files, _) = with_three_records(None);
    let log = files.read(FILES[0]);
    let record_len = log.len() / 3;
    assert_eq!((log.len() % 3, check(&log)), (0, Verdict::Intact));

    for at in 0..log.len() {
        let mut flipped = log.clone();
        flipped[at] ^= 0x10;
        // Every flipped bit is reported as corruption, except in the length of the last record: a
        // larger length makes that record look torn.
        let is_noticed = check(&flipped) == Verdict::Corrupt;
        assert!(is_noticed || (4..8).contains(&(at - 2 * record_len)), "{at}");
        let zeroed = [&log[..at], &vec![0; log.len() - at]].concat();

        for (bad, is_corrupt) in [(&flipped[..], is_noticed), (&log[..at], false), (&zeroed, false)]
        {
            let files = files.copy(1);
            files.write(FILES[0], bad);
            let mut store = files.open().expect("usable");
            let expected: Vec<u64> = (1 + (at / record_len) as u64..=4).collect();
            assert_eq!((&pending(&store), store.has_lost_changes()), (&expected, is_corrupt));

            // The records after the bad record do not come back.
            ack(&mut store, 4, 4).expect("pending");
            store.confirm(NOW).expect("written");
            let reopened = files.open().expect("sound");
            assert!(state(&reopened) == state(&store) && !reopened.has_lost_changes(), "{at}");
        }
    }
}

#[test]
fn a_corrupt_record_whose_changes_are_in_the_state_file_loses_nothing() {
    let (files, mut store) = with_three_records(None);
    let later = NOW.saturating_add(Duration::from_secs(1));
    store.tick(later).expect("written");
    ack(&mut store, 4, 4).expect("pending");
    store.confirm(later).expect("written");
    assert!(files.disk.flip_bit(&Path::new(DIR).join(FILES[0]), 5, 3));
    let store = files.open().expect("usable");
    assert!(pending(&store).is_empty() && !store.has_lost_changes());
}

#[test]
fn log_is_ignored_after_another_server_has_rewritten_the_state_file() {
    let (files, _) = with_three_records(None);
    // Simulate another server that has reset the consumer, reached the same state again, and
    // written `o.dat` without a log version.
    files.write(
        "o.dat",
        &codec::encode(&codec::decode(&files.read("o.dat")).expect("sound"), NOW.wall),
    );
    let mut store = files.open().expect("sound");
    assert!(pending(&store) == [1, 2, 3, 4] && !store.has_lost_changes());
    ack(&mut store, 4, 4).expect("pending");
    store.confirm(NOW).expect("written");
    assert!(!files.has_log() && pending(&files.open().expect("sound")) == [1, 2, 3]);
}

#[test]
fn log_records_are_encrypted_and_survive_a_change_of_cipher() {
    let [plain, sealed] = [None, key("secret", Cipher::ChaCha)].map(|encryption| {
        let (mut files, _) = with_three_records(encryption);
        let log = files.read(FILES[0]);
        files.encryption = key("secret", Cipher::Aes);
        assert_eq!(pending(&files.open().expect("converted")), [4]);
        assert!(!files.has_log() && pending(&files.open().expect("sound")) == [4]);
        log
    });
    let floor_and_position = [22, 2, 1, 1, 4, 4];
    let shows_state = |log: &[u8]| log.windows(6).any(|bytes| bytes == floor_and_position);
    assert!(shows_state(&plain) && !shows_state(&sealed));
}

#[test]
fn merging_the_log_into_the_state_file_keeps_the_state_and_the_encryption_key() {
    for encryption in [None, key("secret", Cipher::ChaCha)] {
        let (files, store) = with_three_records(encryption);
        let key_file = files.read("meta.key");
        assert_eq!(merge_log(files.directory(), "tap"), Ok(true));
        files.disk.power_loss();
        assert!(!files.has_log() && files.read("meta.key") == key_file);
        assert_eq!(state(&files.open().expect("sound")), state(&store));
    }
}

#[test]
fn more_changes_than_fit_in_a_record_go_to_the_state_file() {
    let (files, mut store) = with_three_records(None);
    (5..6 + MAX_CHANGES as u64).for_each(|it| deliver(&mut store, it, it, 1).expect("valid"));
    store.confirm(NOW).expect("written");
    assert_eq!(files.stored_pending(), MAX_CHANGES + 2);
}

/// Regression test: the logs of idle consumers used up the last blocks of a full disk, and no
/// consumer could confirm an acknowledgement any more.
#[test]
fn nearly_full_disk_confirms_changes_through_the_state_file_instead_of_the_log() {
    for commit in [Commit::Durable, LAZY] {
        let files = TestFiles { commit, ..TestFiles::new(None) };
        let mut store = files.open().expect("new");
        (1..=4).for_each(|number| deliver(&mut store, number, number, 1).expect("valid"));
        store.tick(NOW).expect("written");

        files.disk.set_reports_room(true);
        files.disk.set_capacity(Some(1 << 20));
        ack(&mut store, 1, 1).expect("pending");
        store.confirm(NOW).expect("written");
        assert_eq!((files.has_log(), files.stored_pending()), (false, 3));

        files.disk.set_capacity(None);
        ack(&mut store, 2, 2).expect("pending");
        store.confirm(NOW).expect("written");
        assert_eq!((files.has_log(), files.stored_pending()), (true, 3));
    }
}
