//! The stores in which the atomic batches of a stream in files wait for their commit.
//!
//! Invariant: the stage of a batch that is partly stored stays until the rest is stored too.

use crate::config::{StorageType, StreamConfig};
use crate::shard::recovery::paths;
use crate::shard::{Files, Host, Level};
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::store::file::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE};
use crate::stream::Stream;
use crate::stream::context::StagingArea;
use crate::util::time::{DateTime, Timestamp};
use std::path::{Path, PathBuf};

/// One store for each batch, in a directory of its own. It is encrypted like its stream.
pub(crate) struct FileStaging {
    files: Files,
    account: String,
    dir: PathBuf,
    now: Timestamp,
}

impl FileStaging {
    pub(crate) fn new(
        files: &Files,
        account: &str,
        stream_dir: &Path,
        now: Timestamp,
    ) -> FileStaging {
        let dir = paths::batches(stream_dir);
        FileStaging { files: files.clone(), account: account.to_owned(), dir, now }
    }

    /// Completes the batch that a stream was committing when the server stopped, and drops other
    /// ones.
    pub(crate) fn recover(mut self, stream: &mut Stream, out: &mut dyn Host) {
        let finished = stream.unfinished_batch().and_then(|unfinished| {
            let Some((hash, stored)) = unfinished else { return Ok(()) };
            stream.recover_batch(&mut *self.open(&hash)?, stored, self.now).map(drop)
        });
        if let Err(error) = finished {
            // The stage is kept: the next start may be able to read it to its end.
            let label = format!("'{} > {}'", self.account, stream.config().name);
            out.log(Level::Warn, &format!("  Error recovering a batch of stream {label}: {error}"));
            if error.is_io() {
                // Behind another message, the batch could never be completed.
                stream.store_failed(error);
            }
        } else {
            self.files.remove_dir(&self.dir, out);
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
    use crate::disk::Fault;
    use crate::shard::tests::*;

    /// A batch was half moved into its stream when the power went. A disk that fails while the rest
    /// is moved must not cost the rest: its stage was removed once the start was over.
    #[test]
    fn a_batch_whose_recovery_failed_keeps_its_stage() {
        const MESSAGES: usize = 8;
        let stage = std::path::Path::new("/js/$G/streams/S/batches");
        let is_staged = |disk: &SimDisk| disk.list(stage).is_ok_and(|found| !found.is_empty());
        let messages = |bench: &mut Bench| {
            bench.api("STREAM.INFO.S", "")["state"]["messages"].as_u64().unwrap_or(0)
        };
        let mut failed_recoveries = 0;
        // What a power loss leaves is for the disk's seed to say.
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
                bench.publish_in("$G", "S", "", &header, "x");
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
}
