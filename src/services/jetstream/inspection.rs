//! Opens a store directory of this machine for reading: for `nats-server store`, `--migrate` and
//! `--recover`.

use super::clock::now;
use super::settings::{self, StoreDir};
use super::worker::SystemRandom;
use cluster::inspect::{Entries, Findings, Inspector};
use cluster_raft::storage::StoredLogs;
use jetstream_disk::{Disk, DiskFile, OpenMode, RealDisk};
use jetstream_store::RandomSource;
use nats_base::config::options::Options;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use super::store_lock::check_unused;

/// Returns the directory that contains the account directories of a server with these options.
pub fn store_dir(options: &Options) -> PathBuf {
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = settings::store_dir(options);
    dir
}

/// Opens `dir` with the keys of `options`. Fails if it does not exist.
pub fn inspect(
    dir: &Path,
    options: &Options,
    entries: Entries,
    findings: &mut Findings,
) -> io::Result<Inspector> {
    let stored = StoredLogs {
        disk: Arc::new(RealDisk),
        store_dir: dir.canonicalize()?,
        keys: settings::keys(&options.jetstream),
        secrets: Arc::new(|| Box::new(SystemRandom)),
    };
    Ok(Inspector::open(stored, Arc::new(scratch_file), entries, now(), findings))
}

/// Creates a file under a name that nobody can guess, and unlinks it at once.
fn scratch_file() -> io::Result<Box<dyn DiskFile>> {
    let mut name = [0; 16];
    SystemRandom.fill(&mut name);
    let path = std::env::temp_dir().join(format!("nats-store-{:x}", u128::from_le_bytes(name)));
    let file = RealDisk.open(&path, OpenMode::CreateTruncate)?;
    RealDisk.remove_file(&path)?;
    Ok(file)
}
