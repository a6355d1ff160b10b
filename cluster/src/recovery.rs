//! What every start does first with its store directory, also that of a single server.

use crate::raft::storage::StoredLogs;
use crate::shard::remove_disk_reserve;
use jetstream::disk::{Replayed, sync_store_dir};
use jetstream::shard::Level;
use std::io;

/// Replays the journal and makes the whole directory durable. Returns what to log. If the journal
/// is damaged, it may have had entries and votes of any RAFT group, so all logs count as damaged.
///
/// # Errors
/// The directory cannot be read or written. The journal then stays for another try.
pub fn recover_store(logs: &StoredLogs) -> io::Result<Vec<(Level, String)>> {
    // Recovery may need the space.
    for dir in logs.dirs().map_err(io::Error::other)? {
        remove_disk_reserve(&*logs.disk, &dir);
    }
    let Some(journal) = logs.disk.journal() else {
        return sync_store_dir(&*logs.disk, &logs.store_dir).map(|()| Vec::new());
    };
    let Replayed { restored, is_damaged, was_stale } =
        journal.recover(|| logs.mark_damaged().map_err(io::Error::other))?;
    let restoration = format!("Restored {restored} files and directories from the journal");
    let damage = "The journal is damaged: unreplicated streams and consumers may lack their last \
                  changes, and each RAFT group needs its peers to repair it";
    let staleness = "Discarded the journal, because another server has used the store since";
    let lines = [
        (restored > 0).then_some((Level::Info, restoration)),
        is_damaged.then(|| (Level::Warn, damage.to_owned())),
        was_stale.then(|| (Level::Info, staleness.to_owned())),
    ];
    Ok(lines.into_iter().flatten().collect())
}
