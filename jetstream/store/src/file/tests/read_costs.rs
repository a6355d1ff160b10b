//! The bytes that an operation reads are proportional to the size of its result, not to the size of
//! the stream.
//!
//! Each operation runs on two streams that exceed the cache, one ten times as large as the other.
//! `--nocapture` prints the bytes. Opening, backups and lowering the limit per subject are left
//! out, because their results concern the whole stream.

use std::borrow::Cow;

use super::*;
use crate::deletes::DeleteBlock;
use crate::{Access, PurgeRequest};

const BLOCK_BYTES: u64 = 64 << 10;
/// The messages of the smaller stream, which fill 14 blocks.
const MESSAGES: u64 = 4_400;
/// The messages of each subject. They are spread evenly over the stream.
const HISTORY: u64 = 4;

/// A stream in which message `n + 1` has the subject with the number `n % subjects`.
struct LargeStream {
    rig: Rig,
    subjects: u64,
}

fn subject(number: u64) -> String {
    format!("s.{number:05}.e")
}

impl LargeStream {
    fn new(messages: u64, compression: StoreCompression, cipher: Option<Cipher>) -> LargeStream {
        let mut rig = Rig::with(|config| {
            config.max_msgs_per_subject = HISTORY as i64;
            config.compression = compression;
        });
        rig.close_roughly();
        rig.disk = SimDisk::new(7);
        (rig.block_size, rig.cache_bytes) = (BLOCK_BYTES, 4 * BLOCK_BYTES as usize);
        rig.encryption = cipher.map(|cipher| EncryptionConfig::new("key", "$G", cipher));
        rig.open();

        let subjects = messages / HISTORY;
        for number in 0..messages {
            let subject = subject(number % subjects);
            let payload = &[b'x'; 160];
            let message = NewMessage { subject: subject.as_bytes(), payload, ..Default::default() };
            rig.now += 1_000;
            let now = rig.time();
            rig.store().store_message(message, now).unwrap();
        }
        rig.sum_up();
        LargeStream { rig, subjects }
    }

    fn store(&mut self) -> &mut FileStore {
        self.rig.store()
    }

    /// Returns the sequence of a subject's message. Version 0 is the subject's first message.
    fn version(&self, number: u64, version: u64) -> StreamSequence {
        seq(version * self.subjects + number + 1)
    }

    /// Reads all matches as a consumer does.
    fn replay(&mut self, which: &SubjectFilter, expected: u64) {
        let mut start = seq(1);
        for left in (0..=expected).rev() {
            assert_eq!(self.store().num_pending(start, which, false).unwrap().total, left);
            let found = self.store().load_next(which, start).unwrap();
            start = found.sequence().next();
            assert_eq!(found.found().is_some(), left > 0);
        }
    }

    fn purge(&mut self, which: &str, keep: u64, expected: u64) {
        let request = PurgeRequest { filter: filter(which), below: seq(0), keep };
        assert_eq!(self.store().purge_matching(&request), Ok(expected));
    }

    fn update(&mut self, edit: impl FnOnce(&mut StreamConfig)) {
        edit(&mut self.rig.config);
        let (config, now) = (self.rig.config.clone(), self.rig.time());
        self.store().update_config(config, now).unwrap();
    }
}

/// A name, the maximum number of blocks that hold a part of the result, and the operation.
type Operation = (&'static str, u64, fn(&mut LargeStream));

/// Each operation has its own subjects. The operations that remove the oldest messages come last.
const OPERATIONS: &[Operation] = &[
    ("get by sequence", 1, |it| {
        let wanted = it.version(100, 2);
        assert!(it.store().load(wanted).unwrap().is_some());
    }),
    ("subject of a sequence", 1, |it| {
        let wanted = it.version(100, 1);
        assert_eq!(it.store().subject_for_sequence(wanted).unwrap().unwrap(), subject(100));
    }),
    ("metadata", 1, |it| {
        let wanted = it.version(100, 1);
        assert_eq!(it.store().next_metadata(wanted).unwrap().unwrap().sequence, wanted);
    }),
    ("sequence at a time", 1, |it| {
        let wanted = it.version(100, 2);
        let time = it.store().fast_state().first_time.nanos() + (wanted.get() as i64 - 1) * 1_000;
        assert_eq!(it.store().sequence_from_time(Timestamp::from_nanos(time)), Ok(wanted));
    }),
    ("last of a subject", 1, |it| {
        let found = it.store().load_last(&filter("s.00101.e")).unwrap().unwrap();
        assert_eq!(found.sequence(), it.version(101, 3));
    }),
    ("last of a wildcard", 1, |it| {
        let found = it.store().load_last(&filter("*.00102.*")).unwrap().unwrap();
        assert_eq!(found.sequence(), it.version(102, 3));
    }),
    ("next of a subject", 1, |it| {
        let start = it.version(104, 1);
        let found = it.store().load_next(&filter("s.00103.e"), start).unwrap();
        assert_eq!(found.sequence(), it.version(103, 2));
    }),
    ("previous of a subject", 1, |it| {
        let start = it.version(103, 2);
        let found = it.store().load_previous(&filter("s.00104.e"), start).unwrap();
        assert_eq!(found.sequence(), it.version(104, 1));
    }),
    ("replay of a subject", 4, |it| it.replay(&filter("s.00105.e"), 4)),
    ("replay by a wildcard", 4, |it| it.replay(&filter("s.00106.*"), 4)),
    ("replay by a wildcard without a prefix", 4, |it| it.replay(&filter("*.00107.e"), 4)),
    ("replay by two filters", 8, |it| {
        it.replay(&SubjectFilter::any(["s.00108.e", "s.00608.*"]), 8);
    }),
    ("replay of nothing", 0, |it| it.replay(&filter("s.*.none"), 0)),
    ("state of a subject", 0, |it| {
        let start = it.version(109, 1);
        let state = it.store().filtered_state(start, &filter("s.00109.e")).unwrap();
        assert_eq!((state.messages, state.first, state.last), (3, start, it.version(109, 3)));
    }),
    ("pending by last of subject", 0, |it| {
        let start = it.version(110, 3);
        assert_eq!(it.store().num_pending(start, &filter("s.00110.*"), true).unwrap().total, 1);
    }),
    ("last of several subjects up to a sequence", 0, |it| {
        let (which, max) = (["s.00111.e", "s.00611.*"].map(filter), it.version(0, 2));
        let found = it.store().multi_last_sequences(&which, max, 0).unwrap();
        assert_eq!(found, [it.version(111, 1), it.version(611, 1)]);
    }),
    ("state of the stream", 0, |it| {
        assert_eq!(it.store().subjects_totals(b">").unwrap().len() as u64, it.subjects);
        assert_eq!(it.store().state().num_subjects, it.subjects);
        assert!(!it.store().encoded_state(0).unwrap().is_empty());
    }),
    ("publish", 0, |it| _ = it.rig.put("other", "x")),
    ("publish at the limit of a subject", 3, |it| {
        let name = Cow::Borrowed(&b"s.00112.e"[..]);
        let last_of = Some(name.clone());
        it.store().prefetch(&Access::Publish { subject: name, bytes: 50, last_of });
        it.rig.put_many("s.00112.e", 2);
        let first = it.store().filtered_state(seq(1), &filter("s.00112.e")).unwrap().first;
        assert_eq!(first, it.version(112, 2));
    }),
    ("remove", 1, |it| {
        let wanted = it.version(113, 3);
        assert_eq!(it.store().remove(wanted), Ok(true));
    }),
    ("last of a subject after its removal", 1, |it| {
        let found = it.store().load_last(&filter("s.00113.e")).unwrap().unwrap();
        assert_eq!(found.sequence(), it.version(113, 2));
    }),
    ("deletes of a leader", 1, |it| {
        let range = DeleteBlock::Range { first: it.version(114, 1).get(), count: 2 };
        it.store().sync_deleted(&[range]).unwrap();
    }),
    ("purge of a subject", 4, |it| it.purge("s.00116.e", 0, 4)),
    ("purge of the first subject", 4, |it| it.purge("s.00000.e", 0, 4)),
    ("purge by a wildcard", 4, |it| it.purge("*.00117.*", 0, 4)),
    ("rollup", 3, |it| it.purge("s.00118.e", 1, 3)),
    ("maintenance and index file", 2, |it| it.rig.maintenance()),
    ("truncation", 3, |it| {
        let (last, now) = (it.subjects * HISTORY - 300, it.rig.time());
        it.store().truncate(seq(last), now).unwrap();
    }),
    ("erase", 2, |it| {
        let wanted = it.version(119, 2);
        assert_eq!(it.store().erase(wanted, &mut TestRandom(1)), Ok(true));
    }),
    ("raised limit", 0, |it| it.update(|config| config.max_msgs_per_subject += 1)),
    ("purge below a sequence", 2, |it| assert!(it.store().compact(seq(500)).unwrap() > 400)),
    ("lowered limit", 2, |it| {
        let held = it.store().fast_state().messages;
        it.update(|config| config.max_msgs = held as i64 - 500);
        assert_eq!(it.store().fast_state().messages, held - 500);
    }),
    ("purge of all", 0, |it| assert!(it.store().purge().unwrap() > 0)),
];

fn check_costs(compression: StoreCompression, cipher: Option<Cipher>, prepare: fn(&mut Rig)) {
    let mut streams =
        [MESSAGES, 10 * MESSAGES].map(|count| LargeStream::new(count, compression, cipher));
    let mut failures = Vec::new();
    for (name, blocks, operation) in OPERATIONS {
        let [small, large] = streams.each_mut().map(|stream| {
            prepare(&mut stream.rig);
            let before = stream.rig.disk.bytes_read();
            operation(stream);
            stream.store().check_invariants();
            stream.rig.disk.bytes_read() - before
        });
        println!("{compression:?} {cipher:?} {name:42} {small:8} {large:8}");

        // The Bloom filters give false positives for a few blocks, and the last blocks differ in
        // length.
        let slack = BLOCK_BYTES / 4;
        let block_bytes = streams[1]
            .rig
            .files(".blk")
            .into_iter()
            .map(|name| streams[1].rig.disk.metadata(&streams[1].rig.file(&name)).unwrap().len);
        let block_bytes = block_bytes.max().unwrap();
        if large > 2 * small + slack || large > blocks * block_bytes + slack {
            failures.push(format!("{name}: {small} bytes, and {large} in the larger stream"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "long"]
fn reads_are_proportional_to_the_result_in_a_stream_that_was_idle() {
    check_costs(StoreCompression::None, None, |rig| {
        rig.sum_up();
        rig.unload();
    });
}

#[test]
#[ignore = "long"]
fn reads_are_proportional_to_the_result_after_a_crash() {
    check_costs(StoreCompression::None, None, Rig::kill_after_sync);
}

#[test]
#[ignore = "long"]
fn reads_are_proportional_to_the_result_in_an_encrypted_stream_after_a_restart() {
    check_costs(StoreCompression::None, Some(Cipher::ChaCha), Rig::reopen);
}

#[test]
#[ignore = "long"]
fn reads_are_proportional_to_the_result_in_a_compressed_stream_after_a_restart() {
    check_costs(StoreCompression::S2, None, Rig::reopen);
}
