//! `--recover`: the part of a start that a Go server cannot do, without serving or reaching peers.

use super::settings::{self, StoreDir};
use super::worker::{SystemRandom, now};
use super::{StartError, store_lock};
use crate::base::config::options::Options;
use cluster::raft::storage::{Journal, JournalOptions};
use jetstream::disk::{Disk, RealDisk, sync_store_dir};
use std::fmt::Display;
use std::sync::Arc;

/// Replays the RAFT journal into the logs, verifies and syncs them, and removes the journal. Adds
/// what it did to `report`. It may be interrupted and repeated.
///
/// # Errors
/// The directory is missing, in use or not writable, the key is wrong, or a log is damaged.
pub fn recover_store(options: &Options, report: &mut Vec<String>) -> Result<(), StartError> {
    settings::check(options)?;
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = settings::store_dir(options);
    let failed = |error: &dyn Display| StartError(format!("could not recover {dir:?}: {error}"));
    let accounts = RealDisk.list(&dir).map_err(|error| failed(&error))?;
    let _lock = store_lock::take(&dir, |warning| report.push(warning))?;
    sync_store_dir(&RealDisk, &dir).map_err(|error| failed(&error))?;
    let mut damaged = Vec::new();
    let logs = accounts.iter().map(|account| dir.join(&account.name).join("_js_"));
    for logs in logs.filter(|logs| logs.is_dir()) {
        let options = JournalOptions {
            disk: Arc::new(RealDisk),
            dir: logs,
            keys: settings::keys(&options.jetstream),
            secrets: Arc::new(|| Box::new(SystemRandom)),
            spread: Arc::new(|count, call| (0..count).for_each(call)),
        };
        damaged.extend(Journal::recover_logs(&options, now(), report).map_err(|e| failed(&e))?);
    }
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
