//! `cache.idx` identifies the [page cache](jetstream_disk::Disk::cache_id) that holds a log's
//! unsynced entries. It distinguishes a killed process, which has lost nothing, from a power loss.
//!
//! The file is never synced, and its errors are harmless: without the file, the unsynced entries
//! count as lost.

use jetstream_disk::OpenMode;

use super::location::LogLocation;

const FILE: &str = "cache.idx";

/// Returns the record of the current cache. The record ends in a newline, so that the remainder of
/// an earlier, longer name is ignored.
fn current(location: &LogLocation) -> Option<String> {
    Some(location.disk.cache_id(&location.dir)? + "\n")
}

/// Records the id of the current page cache. The caller must already have recorded any earlier loss
/// durably.
pub(super) fn record(location: &LogLocation) {
    if let Some(name) = current(location)
        && let Ok(file) = location.disk.open(&location.dir.join(FILE), OpenMode::Create)
    {
        // Without the record, the next startup assumes that the cache was lost, which is safe.
        let _ = file.write_at(name.as_bytes(), 0);
    }
}

/// Removes the record, because after an I/O error the page cache can return bytes that it will
/// never write to the disk.
pub(super) fn forget(location: &LogLocation) {
    // Ignore the error. If the removal fails too, the disk has to be remounted, which gives its
    // page cache a new id and so invalidates the record.
    let _ = location.disk.remove_file(&location.dir.join(FILE));
}

/// Returns whether the recorded cache is still the current cache.
pub(super) fn has_survived(location: &LogLocation) -> bool {
    let recorded = location.disk.read(&location.dir.join(FILE));
    current(location).is_some_and(|name| recorded.is_ok_and(|it| it.starts_with(name.as_bytes())))
}
