//! The staging stores in which the large atomic batches of a file stream wait for their commit.
//!
//! Invariant: if a batch is only partly stored in its stream, the batch's staging store is kept
//! until the rest is stored too.

use crate::shard::recovery::paths;
use crate::shard::{Files, Host, Level};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::file::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE, disk_error};
use jetstream_stream::Stream;
use jetstream_stream::context::StagingArea;
use jetstream_util::time::{DateTime, Now};
use std::path::{Path, PathBuf};

/// One staging store per batch, each in its own directory. The stores are encrypted like their
/// stream.
pub(crate) struct FileStaging {
    files: Files,
    account: String,
    dir: PathBuf,
    now: Now,
}

impl FileStaging {
    pub(crate) fn new(files: &Files, account: &str, stream_dir: &Path, now: Now) -> FileStaging {
        let dir = paths::batches(stream_dir);
        FileStaging { files: files.clone(), account: account.to_owned(), dir, now }
    }

    /// Completes the batch that a stream was committing when the server stopped.
    pub(crate) fn finish_batch(&mut self, stream: &mut Stream) -> StoreResult<()> {
        let now = self.now;
        stream.finish_batch(|hash| self.open_existing(hash), now)
    }

    fn open_existing(&mut self, hash: &str) -> StoreResult<Option<Box<dyn Store>>> {
        let dir = self.dir.join(hash);
        match self.files.disk().try_exists(&dir) {
            Ok(true) => self.open(hash).map(Some),
            Ok(false) => Ok(None),
            Err(error) => Err(disk_error("stat", &dir, &error)),
        }
    }

    /// Completes the batch that a stream was committing when the server stopped, and drops all
    /// other batches.
    pub(crate) fn recover(mut self, stream: &mut Stream, out: &mut dyn Host) {
        if let Err(error) = self.finish_batch(stream) {
            // Keep the staging store, because the next startup may be able to read it completely.
            let label = format!("'{} > {}'", self.account, stream.config().name);
            out.log(Level::Warn, &format!("  Error recovering a batch of stream {label}: {error}"));
            if error.is_io() {
                // Stop the stream: if another message were stored, the batch could never be
                // completed.
                stream.start_failed(error);
            }
        } else {
            self.remove_all(out);
        }
    }

    fn remove_all(&self, out: &mut dyn Host) {
        let disk = self.files.disk();
        let had_stores = disk.list(&self.dir).is_ok_and(|entries| !entries.is_empty());
        self.files.remove_dir(&self.dir, out);
        // A store that a power loss brings back could pass for that of a later batch with its id.
        if let Some(stream_dir) = self.dir.parent().filter(|_| had_stores)
            && let Err(error) = disk.sync_dir(stream_dir)
        {
            out.log(Level::Warn, &format!("Could not sync {}: {error}", stream_dir.display()));
        }
    }
}

impl StagingArea for FileStaging {
    fn open(&mut self, hash: &str) -> StoreResult<Box<dyn Store>> {
        let name = hash.to_owned();
        let storage = StorageType::File;
        let config = StreamConfig { name, storage, ..StreamConfig::default() };
        let disk = self.files.disk().clone();
        let random = self.files.secrets()();
        let mut options = FileStoreOptions::new(disk, self.dir.join(hash), DateTime::ZERO, random);
        options.block_size = MAX_BLOCK_SIZE;
        options.encryption = self.files.settings().encryption(&self.account);
        options.is_temporary = true;
        Ok(Box::new(FileStore::open(options, config, self.now)?))
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::disk_jobs::WatchedBench;
    use crate::shard::tests::*;
    use jetstream_disk::Fault;

    /// Publishes the batch `b`. Each message fills a block of a stream with a low `max_bytes`. The
    /// message that ends the batch is not stored, and is so large that the batch needs files.
    fn publish_batch(bench: &mut Bench, subjects: &[&str]) {
        let header = |n: usize, rest: &str| {
            format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {n}\r\n{rest}\r\n")
        };
        for (n, subject) in (1..).zip(subjects) {
            bench.publish_in("$G", subject, "", &header(n, ""), "x".repeat(20_000));
        }
        let end = header(subjects.len() + 1, "Nats-Batch-Commit: eob\r\n");
        bench.publish_in("$G", subjects[0], "", &end, "x".repeat(90_000));
    }

    /// The disk may keep a later block of the batch and lose an earlier block.
    #[test]
    #[ignore = "long"]
    fn a_batch_of_several_blocks_is_whole_or_absent_after_a_power_loss_at_any_call() {
        for seed in 0..8 {
            for step in 0.. {
                let disk = SimDisk::new(1_000 * seed + step);
                let mut bench = Bench::on(Arc::new(disk.clone()));
                bench.create("S", r#","subjects":["a"],"max_bytes":100000,"allow_atomic":true"#);
                bench.settle();

                disk.set_fault(disk.calls() + step, Fault::Crash);
                publish_batch(&mut bench, &["a"; 4]);
                bench.settle();
                if !disk.is_crashed() {
                    break;
                }

                drop(bench);
                disk.power_loss();
                disk.clear_faults();
                let info = Bench::on(Arc::new(disk)).api("STREAM.INFO.S", "");
                let held = info["state"]["messages"].as_u64();
                assert!(matches!(held, Some(0 | 4)), "seed {seed} at {step}: {info}");
            }
        }
    }

    /// Regression test: a stream whose last sequence had no message was assumed to have no
    /// unfinished batch.
    #[test]
    #[ignore = "long"]
    fn a_batch_with_some_messages_lacking_interest_stays_atomic_after_a_fault_at_any_disk_call() {
        for fault in [Fault::Crash, Fault::NoSpace] {
            for step in 0.. {
                let disk = SimDisk::new(step);
                let mut bench = Bench::on(Arc::new(disk.clone()));
                let config = r#","subjects":["a","b"],"retention":"interest","max_bytes":100000"#;
                bench.create("S", &format!(r#"{config},"allow_atomic":true"#));
                bench.consumer("S", "c", r#","filter_subject":"a""#);
                // The last message of this batch has no interest and is not stored, so recovery may
                // take the batch for unfinished. Recovery must not complete it from the next
                // batch's staging store.
                publish_batch(&mut bench, &["a", "b"]);
                bench.settle();

                let fails_at = disk.calls() + step;
                disk.set_fault(fails_at, fault);
                publish_batch(&mut bench, &["a", "b", "a"]);
                bench.settle();
                if !disk.is_crashed() {
                    if disk.calls() <= fails_at {
                        break;
                    }
                    bench.after(2);
                }

                drop(bench);
                disk.kill_process();
                disk.clear_faults();
                let info = Bench::on(Arc::new(disk)).api("STREAM.INFO.S", "");
                let held = info["state"]["messages"].as_u64();
                assert!(matches!(held, Some(1 | 3)), "{fault:?} at {step}: {info}");
            }
        }
    }

    /// A batch was half committed when power was lost. A disk failure during its recovery must not
    /// lose the rest of the batch. The staging store used to be removed at the end of startup
    /// regardless.
    #[test]
    #[ignore = "long"]
    fn staged_batch_is_kept_if_its_recovery_fails() {
        const MESSAGES: usize = 8;
        let stage = std::path::Path::new("/js/$G/streams/S/batches");
        let is_staged = |disk: &SimDisk| disk.list(stage).is_ok_and(|found| !found.is_empty());
        let messages = |bench: &mut Bench| {
            bench.api("STREAM.INFO.S", "")["state"]["messages"].as_u64().unwrap_or(0)
        };
        let mut failed_recoveries = 0;
        // The disk's seed determines which writes survive a power loss.
        let (mut seed, mut step) = (0, 0);
        while seed < 8 {
            let disk = SimDisk::new(seed * 1_000 + step);
            let mut bench = Bench::on(Arc::new(disk.clone()));
            bench.create("S", r#","allow_atomic":true"#);
            for n in 1..=MESSAGES {
                let commit = if n == MESSAGES { "Nats-Batch-Commit: 1\r\n" } else { "" };
                let header = format!(
                    "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {n}\r\n{commit}\r\n"
                );
                if n == MESSAGES {
                    disk.set_fault(disk.calls() + step, Fault::Crash);
                }
                bench.publish_in("$G", "S", "", &header, "x".repeat(17_000));
                bench.settle();
            }
            if !disk.is_crashed() {
                (seed, step) = (seed + 1, 0);
                continue;
            }
            drop(bench);
            disk.power_loss();
            let before = messages(&mut Bench::on(Arc::new(disk.fork(step))));
            for call in 0.. {
                if !is_staged(&disk) {
                    break;
                }
                let damaged = disk.fork(call);
                let fails_at = damaged.calls() + call;
                damaged.set_fault(fails_at, Fault::FailFromNow);
                let bench = Bench::on(Arc::new(damaged.clone()));
                let failed = bench.world.log.iter().any(|line| line.contains("recovering a batch"));
                let was_reached = damaged.calls() > fails_at;
                drop(bench);
                damaged.clear_faults();
                if failed {
                    failed_recoveries += 1;
                    assert!(is_staged(&damaged), "crash {step}, failure {call}");
                    let after = messages(&mut Bench::on(Arc::new(damaged)));
                    assert_eq!(after, before, "crash {step}, failure {call}");
                }
                if !was_reached {
                    break;
                }
            }
            assert!(before == 0 || before == MESSAGES as u64, "all of it or nothing");
            step += 1;
        }
        assert!(failed_recoveries > 0, "the case came up");
    }

    /// Regression test: a batch found the unsynced staging store of its predecessor, and was
    /// refused.
    #[test]
    fn pipelined_batches_may_reuse_a_batch_id_and_never_sync_under_the_shard_lock() {
        let mut watched = WatchedBench::new();
        watched.bench.create("S", r#","allow_atomic":true"#);
        let work = watched.under_lock(|watched| {
            (0..5).for_each(|_| publish_batch(&mut watched.bench, &["S", "S"]));
        });
        assert_eq!(watched.messages(), 10);
        assert_eq!(work.syncs, 0);
    }
}
