//! `--recover`: the part of a start that a Go server cannot do, without serving or reaching peers.

use super::settings::{self, StoreDir};
use super::worker::{SystemRandom, now};
use super::{StartError, store_lock};
use crate::base::config::options::Options;
use cluster::raft::storage::StoredLogs;
use jetstream::disk::{Disk, JournaledDisk, RealDisk};
use std::fmt::Display;
use std::sync::Arc;

/// Replays the journal into the files, syncs them, removes the journal and verifies the RAFT logs.
/// Adds what it did to `report`. It may be interrupted and repeated.
///
/// # Errors
/// The directory is missing, in use or not writable, the key is wrong, or a log is damaged.
pub fn recover_store(options: &Options, report: &mut Vec<String>) -> Result<(), StartError> {
    settings::check(options)?;
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = settings::store_dir(options);
    let failed = |error: &dyn Display| StartError(format!("could not recover {dir:?}: {error}"));
    RealDisk.list(&dir).map_err(|error| failed(&error))?;
    let _lock = store_lock::take(&dir, |warning| report.push(warning))?;
    let logs = StoredLogs {
        disk: Arc::new(JournaledDisk::new(Arc::new(RealDisk), dir.clone())),
        store_dir: dir.clone(),
        keys: settings::keys(&options.jetstream),
        secrets: Arc::new(|| Box::new(SystemRandom)),
    };
    let lines = cluster::recover_store(&logs).map_err(|error| failed(&error))?;
    report.extend(lines.into_iter().map(|(_, text)| text));
    if logs.disk.journal().is_some_and(|journal| !journal.is_restored()) {
        return Err(failed(&"some files lack changes that only the journal has"));
    }
    let damaged = logs.verify(now(), report).map_err(|error| failed(&error))?;
    if !damaged.is_empty() {
        return Err(failed(&format!(
            "the RAFT logs {} may lack confirmed entries, which a Go server would not notice; \
             run this server until its peers have repaired them",
            damaged.join(", ")
        )));
    }
    report.push(format!("{dir:?} is ready for a Go server"));
    Ok(())
}
