//! Blocks in remote storage, on the simulated disk and a simulated bucket.

mod crashes;
mod damage;
mod deletion;
mod model;
mod reading;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{Rig, TestRandom, filter, seq};
use crate::error::{RemoteError, StoreError, StoreResult};
use crate::file::RemoteAccess;
use crate::file::encryption::{Cipher, EncryptionConfig};
use crate::filter::SubjectFilter;
use crate::{PurgeRequest, Store, StoreEffect};
use jetstream_api::config::{StoreCompression, StreamConfig};
use jetstream_api::level;
use jetstream_api::remote::{REMOTE_AFTER, RemoteInfo};
use jetstream_disk::{Disk, SimDisk};
use jetstream_remote::sim::{BucketFault, SimBucket, SimRemote};
use jetstream_remote::{RemoteOptions, Stub};

/// A stream whose blocks leave the disk after ten seconds.
pub(super) struct Tiered {
    rig: Rig,
    bucket: SimBucket,
    remote: SimRemote,
    /// The usage that the effects have reported since the store was opened.
    usage: i64,
    warnings: Vec<String>,
}

fn set_after(config: &mut StreamConfig, value: &str) {
    config.metadata.insert(REMOTE_AFTER, value);
    let required = level::required_by_stream(config);
    level::set_required(&mut config.metadata, required);
}

/// A payload of about 300 bytes that shows its sequence.
fn payload(number: u64) -> String {
    format!("<payload {number}>").repeat(25)
}

fn store_dir() -> &'static Path {
    Path::new("/jetstream")
}

impl Tiered {
    /// A stream with about ten messages in each block.
    fn new() -> Tiered {
        Tiered::with(|_| {})
    }

    fn with(edit: impl FnOnce(&mut Rig)) -> Tiered {
        let mut rig = Rig::with(|config| set_after(config, "10s"));
        rig.close_roughly();
        rig.disk = SimDisk::new(7);
        rig.block_size = 3_500;
        edit(&mut rig);
        let mut tiered = Tiered::unopened(rig, SimBucket::default(), |_| {});
        tiered.open().unwrap();
        tiered.rig.store().sync().unwrap();
        tiered
    }

    /// Runs `test` on a plain, a compressed and an encrypted stream.
    fn each(test: impl Fn(Tiered)) {
        test(Tiered::new());
        test(Tiered::with(|rig| rig.config.compression = StoreCompression::S2));
        test(Tiered::with(|rig| {
            rig.encryption = Some(EncryptionConfig::new("k", "A", Cipher::Aes))
        }));
    }

    /// Starts a server's run on the disk of `rig`.
    fn unopened(
        mut rig: Rig,
        bucket: SimBucket,
        change: impl FnOnce(&mut RemoteOptions),
    ) -> Tiered {
        rig.close_roughly();
        let remote = SimRemote::with(&bucket, Arc::new(rig.disk.clone()), store_dir(), change);
        let storage = remote.storage.clone();
        rig.remote = Some(RemoteAccess { storage, account: "A".into(), is_offline: false });
        Tiered { rig, bucket, remote, usage: 0, warnings: Vec::new() }
    }

    fn open(&mut self) -> StoreResult<()> {
        self.rig.try_open()?;
        self.usage = 0;
        let effects = std::mem::take(&mut self.rig.opened);
        self.count(effects);
        Ok(())
    }

    /// Ends the run without stopping the store, and begins the next one.
    fn killed(self) -> Tiered {
        let mut next = Tiered::unopened(self.rig, self.bucket, |_| {});
        next.open().unwrap();
        next
    }

    fn restarted(mut self) -> Tiered {
        let now = self.rig.time();
        self.rig.store().stop(now).unwrap();
        self.killed()
    }

    fn count(&mut self, effects: Vec<StoreEffect>) {
        for effect in effects {
            match effect {
                StoreEffect::Added { bytes, .. } => self.usage += bytes as i64,
                StoreEffect::Removed { bytes, .. } | StoreEffect::RemovedMany { bytes, .. } => {
                    self.usage -= bytes as i64;
                }
                StoreEffect::Usage { bytes } => self.usage += bytes,
                StoreEffect::Warn { text } => self.warnings.push(text),
                StoreEffect::ReadFailed(error) => {
                    self.warnings.push(format!("read failed: {error}"))
                }
                _ => {}
            }
        }
    }

    fn try_fill(&mut self, count: u64) -> StoreResult<()> {
        for _ in 0..count {
            let number = self.rig.shape().2 + 1;
            self.rig.try_put(&format!("s.{}", number % 7), "", &payload(number))?;
        }
        self.rig.store().sync().map(drop)
    }

    /// Stores messages, and waits until their blocks have left.
    fn fill(&mut self, count: u64) {
        self.try_fill(count).unwrap();
        self.settle();
    }

    /// Lets time pass, with one tick of the store if that is due.
    fn try_step(&mut self, seconds: f64) -> StoreResult<()> {
        self.rig.wait(seconds);
        self.remote.advance(Duration::from_secs_f64(seconds));
        self.remote.work();
        let (now, due) = (self.rig.time(), self.rig.deadline());
        if due.is_some_and(|due| due <= self.rig.now) {
            self.rig.store().tick(now)?;
        }
        let effects = self.rig.effects();
        self.count(effects);
        self.rig.store().check_invariants();
        Ok(())
    }

    /// Lets about 90 s pass, which covers all transfers and the pause before deletions.
    fn try_settle(&mut self) -> StoreResult<()> {
        (0..60).try_for_each(|_| self.try_step(1.5))
    }

    fn settle(&mut self) {
        self.try_settle().unwrap();
    }

    fn set(&mut self, edit: impl FnOnce(&mut StreamConfig)) {
        self.try_set(edit).unwrap();
    }

    fn try_set(&mut self, edit: impl FnOnce(&mut StreamConfig)) -> StoreResult<()> {
        edit(&mut self.rig.config);
        let (config, now) = (self.rig.config.clone(), self.rig.time());
        self.rig.store().update_config(config, now)?;
        self.rig.store().sync().map(drop)
    }

    /// Repeats a read until remote storage no longer holds it up.
    fn patiently<T>(&mut self, read: impl Fn(&mut dyn Store) -> StoreResult<T>) -> StoreResult<T> {
        for _ in 0..100 {
            match read(self.rig.store()) {
                Err(StoreError::Remote(RemoteError::Fetching)) => self.try_step(0.001)?,
                Err(StoreError::Remote(_)) => self.try_step(1.5)?,
                read => return read,
            }
        }
        read(self.rig.store())
    }

    /// The sequences of all messages, each of which must have its payload.
    fn replay(&mut self) -> Vec<u64> {
        let mut found: Vec<u64> = Vec::new();
        loop {
            let start = seq(found.last().map_or(0, |last| last + 1));
            let next = self.patiently(|store| store.load_next(&SubjectFilter::All, start));
            let Some(message) = next.unwrap().found() else { return found };
            assert_eq!(message.payload(), payload(message.sequence().get()).as_bytes());
            found.push(message.sequence().get());
        }
    }

    fn info(&mut self) -> RemoteInfo {
        self.rig.store().remote().unwrap()
    }

    /// The object of each stub, by the name of its file.
    fn stubs(&self) -> BTreeMap<String, String> {
        let read = |name: String| {
            let stub = Stub::read(&self.rig.disk, &self.rig.file(&name)).unwrap()?;
            Some((name, stub.name().to_string()))
        };
        self.rig.files(".blk").into_iter().filter_map(read).collect()
    }

    /// Asserts that the bucket has exactly the objects that stubs name.
    #[track_caller]
    fn assert_no_garbage(&self) {
        let mut named = Vec::from_iter(self.stubs().into_values());
        named.sort();
        assert_eq!(self.bucket.blocks(), named);
    }

    fn downloads(&self) -> usize {
        self.remote.storage.stats().downloads as usize
    }

    /// Whether `meta.inf` of an unencrypted stream keeps other servers away.
    fn is_marked(&self) -> bool {
        let meta = self.rig.disk.read(&Rig::dir().join("meta.inf")).unwrap();
        String::from_utf8_lossy(&meta).contains(r#""_nats.req.level":"100500""#)
    }

    /// Whether any object or any file has `text`.
    fn shows(&self, text: &str) -> bool {
        let has = |bytes: &[u8]| memchr::memmem::find(bytes, text.as_bytes()).is_some();
        let in_bucket = self.bucket.0.lock().objects.values().any(|object| has(object));
        in_bucket
            || self.rig.disk.file_paths().iter().any(|it| has(&self.rig.disk.read(it).unwrap()))
    }
}

fn purge(subject: &str, below: u64, keep: u64) -> PurgeRequest {
    PurgeRequest { filter: filter(subject), below: seq(below), keep }
}

#[test]
fn old_blocks_leave_the_disk_and_return_with_never() {
    Tiered::each(|mut stream| {
        stream.try_fill(100).unwrap();
        let state = stream.rig.state();
        (0..6).for_each(|_| stream.try_step(1.5).unwrap());
        assert_eq!(stream.stubs().len(), 0, "the blocks are too young");

        stream.settle();
        let blocks = stream.rig.spans().len();
        assert_eq!((stream.stubs().len(), stream.info().blocks), (blocks - 1, blocks as u64 - 1));
        assert_eq!(stream.info().last_seq, stream.rig.spans()[blocks - 2].1);
        assert_eq!((stream.rig.state(), stream.info().error), (state.clone(), None));
        assert!(stream.usage > 0 && stream.usage < state.bytes as i64 / 2, "{}", stream.usage);
        stream.assert_no_garbage();

        let (usage, mut stream) = (stream.usage, stream.restarted());
        assert_eq!(stream.usage, usage);
        assert_eq!(stream.replay(), Vec::from_iter(1..=100));

        stream.set(|config| set_after(config, "never"));
        stream.settle();
        assert_eq!((stream.info(), stream.usage), (RemoteInfo::default(), state.bytes as i64));
        assert_eq!((stream.stubs().len(), stream.bucket.blocks().len()), (0, 0));
        stream.bucket.fail(BucketFault::Down);
        assert_eq!(stream.restarted().rig.sequences(), Vec::from_iter(1..=100));
    });
}

#[test]
fn messages_count_against_the_limits_as_soon_as_their_recall_begins() {
    let mut stream = Tiered::new();
    stream.fill(50);
    stream.bucket.fail(BucketFault::Down);
    stream.set(|config| set_after(config, "never"));
    let effects = stream.rig.effects();
    stream.count(effects);
    let bytes = stream.rig.state().bytes as i64;
    assert_eq!(stream.usage, bytes);
    assert_eq!(stream.killed().usage, bytes);
}

#[test]
fn a_block_that_an_erasure_has_recalled_leaves_again_although_the_age_was_raised() {
    let mut stream = Tiered::new();
    stream.fill(250);
    let (old, now) = (stream.rig.config.clone(), stream.rig.time().wall);
    stream.set(|config| {
        set_after(config, "720h");
        jetstream_api::remote::keep_due_blocks(&old, config, now);
    });
    let stubs = stream.stubs().len();
    assert!(stubs > 20, "{stubs}");

    // The last remote block returns first.
    let erased = Vec::from_iter(stream.rig.spans()[..stubs].iter().rev().map(|span| span.0));
    for number in &erased {
        assert!(stream.rig.store().erase(seq(*number), &mut TestRandom(1)).unwrap());
        (0..4).for_each(|_| stream.try_step(0.1).unwrap());
    }
    stream.settle();
    stream.settle();
    assert_eq!(stream.stubs().len(), stubs);
    assert!(!erased.iter().any(|number| stream.shows(&format!("<payload {number}>"))));
}

#[test]
fn the_mark_stays_until_the_last_block_is_back() {
    let mut stream = Tiered::new();
    stream.fill(50);
    stream.bucket.fail(BucketFault::Down);
    stream.set(|config| set_after(config, "never"));
    stream.settle();
    assert!(stream.is_marked() && stream.info().error.is_some_and(|it| it.contains("refused")));

    // Even a configuration that has lost the key finds the stubs.
    stream.rig.config.metadata = Default::default();
    let mut stream = stream.killed();
    stream.set(|config| config.max_msgs = 1_000);
    assert!(stream.is_marked());
    stream.bucket.fail(BucketFault::None);
    stream.settle();
    assert!(!stream.is_marked() && stream.stubs().is_empty());
    assert_eq!(stream.replay().len(), 50);
}

#[test]
fn a_key_that_another_server_has_stored_moves_nothing() {
    let mut stream = Tiered::with(|rig| level::set_required(&mut rig.config.metadata, 0));
    stream.fill(50);
    assert!(stream.bucket.blocks().is_empty() && stream.info().error.is_some());
}

#[test]
fn no_block_leaves_unless_its_object_is_read_back_whole() {
    for fault in [BucketFault::Down, BucketFault::Garbles] {
        let mut stream = Tiered::new();
        stream.try_step(1.0).unwrap();
        stream.bucket.fail(fault);
        stream.fill(50);
        assert!(stream.stubs().is_empty() && stream.info().error.is_some(), "{fault:?}");
        assert!(stream.remote.storage.stats().problem.is_some());

        stream.bucket.fail(BucketFault::None);
        stream.settle();
        assert!(stream.stubs().len() > 3 && stream.info().error.is_none());
        assert_eq!(stream.remote.storage.stats().problem, None);
        stream.assert_no_garbage();
    }
}

#[test]
fn a_block_that_changes_during_its_upload_is_uploaded_again() {
    let mut stream = Tiered::new();
    stream.try_step(1.0).unwrap();
    stream.try_fill(30).unwrap();
    stream.rig.tick_after(11.0);
    stream.remote.work();
    assert!(stream.stubs().is_empty() && !stream.bucket.blocks().is_empty());

    assert!(stream.rig.store().erase(seq(3), &mut TestRandom(1)).unwrap());
    stream.settle();
    assert!(!stream.stubs().is_empty() && !stream.shows("<payload 3>"));
    stream.assert_no_garbage();
}

#[test]
fn a_block_stays_while_its_ids_are_in_the_duplicate_window() {
    let mut stream = Tiered::with(|rig| rig.config.duplicate_window = 150_000_000_000);
    stream.rig.put_with("s.1", "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n", &payload(1));
    stream.fill(40);
    assert!(stream.stubs().is_empty());
    stream.settle();
    assert!(stream.stubs().contains_key("1.blk"));

    // Startup then needs no download, even for a longer window.
    stream.set(|config| config.duplicate_window *= 100);
    let mut stream = stream.restarted();
    let first_local = stream.info().last_seq + 1;
    let span = stream.rig.store().next_span_with_ids(seq(1));
    assert!(span.is_none_or(|(first, _)| first.get() >= first_local));
}

#[test]
fn an_account_at_its_limit_keeps_its_blocks_on_the_disk() {
    let Tiered { rig, bucket, .. } = Tiered::new();
    let mut stream = Tiered::unopened(rig, bucket, |_| {});
    stream.remote.storage.set_file_limit("A", Some(8_000));
    stream.open().unwrap();
    stream.fill(100);
    assert_eq!((stream.stubs().len(), stream.bucket.blocks().len()), (2, 2));
    assert!(stream.info().error.is_some_and(|text| text.contains("limit of 8000 bytes")));

    let mut stream = Tiered::unopened(stream.rig, stream.bucket, |options| {
        options.limits.others = Some(0);
        options.limits.named.insert("A".into(), 15_000);
    });
    stream.open().unwrap();
    stream.settle();
    assert_eq!(stream.stubs().len(), 4);
}

#[test]
fn objects_of_an_encrypted_stream_show_nothing_and_survive_a_new_key() {
    let key = |text: &str, cipher| EncryptionConfig::new(text, "A", cipher);
    let mut stream = Tiered::with(|rig| rig.encryption = Some(key("old", Cipher::ChaCha)));
    stream.try_fill(50).unwrap();
    let file = stream.rig.read_file("1.blk");
    stream.settle();
    assert_eq!(stream.replay().len(), 50);
    assert!(!stream.shows("<payload"));
    let object = stream.bucket.0.lock().objects[&stream.stubs()["1.blk"]].clone();
    assert!(object.len() == file.len() && object[..32] != file[..32], "the keystream is hidden");

    stream.bucket.fail(BucketFault::Down);
    stream.rig.encryption = Some(key("new", Cipher::ChaCha).with_previous_key("old"));
    let mut stream = stream.restarted();
    stream.rig.encryption = Some(key("new", Cipher::Aes));
    let mut stream = Tiered::unopened(stream.rig, stream.bucket, |_| {});
    assert!(stream.open().unwrap_err().to_string().contains("remote_after=never"));

    stream.rig.encryption = Some(key("new", Cipher::ChaCha));
    stream.bucket.fail(BucketFault::None);
    assert_eq!(stream.killed().replay().len(), 50);
}

#[test]
fn a_full_disk_recovers_when_the_bucket_returns() {
    let mut stream = Tiered::new();
    stream.fill(30);
    stream.bucket.fail(BucketFault::Down);
    stream.fill(100);
    stream.rig.disk.set_capacity(Some(stream.rig.disk.used() + 5_000));
    assert!(stream.try_fill(100).is_err());
    // Others free a little, such as the server's reserve.
    stream.rig.disk.set_capacity(Some(stream.rig.disk.used() + 3_000));

    stream.bucket.fail(BucketFault::None);
    for _ in 0..60 {
        let _ = stream.try_step(1.5);
        let _ = stream.rig.store().try_again();
    }
    stream.try_fill(20).unwrap();
    let last = stream.rig.shape().2;
    stream.rig.disk.set_capacity(None);
    assert_eq!(stream.replay(), Vec::from_iter(1..=last));
}
