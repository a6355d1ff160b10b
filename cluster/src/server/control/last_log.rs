//! The file that names the log which a stream gives up as it scales down to one replica.
//!
//! Until the stream's own files are synced, acknowledged messages may be only in that log. A server that finds the file
//! at its start replays the log first.

use jetstream::disk::{Durability, SharedDisk, remove_file_if_exists};
use jetstream::server::JetStream;
use std::path::PathBuf;

const FILE: &str = "last-log";

pub(super) struct LastLog {
    disk: SharedDisk,
    /// The stream's directory; a stream in memory has none.
    dir: PathBuf,
}

impl LastLog {
    pub fn of(account: &str, stream: &str, engine: &JetStream) -> LastLog {
        LastLog { disk: engine.disk().clone(), dir: engine.stream_dir(account, stream) }
    }

    /// The name of the log, if one is recorded.
    pub fn read(&self) -> Option<String> {
        String::from_utf8(self.disk.read(&self.dir.join(FILE)).ok()?).ok()
    }

    /// Records a log, and waits for the disk. Returns whether that has succeeded.
    pub fn write(&self, log: &str) -> bool {
        let (disk, path) = (&self.disk, self.dir.join(FILE));
        !disk.exists(&self.dir)
            || disk.write_atomic(&path, log.as_bytes(), Durability::Synced).is_ok()
    }

    /// Removes the record, and waits for the disk if there was one: if it reappeared after a power loss, the remains of
    /// a deleted log would be replayed.
    pub fn clear(&self) {
        if remove_file_if_exists(self.disk.as_ref(), &self.dir.join(FILE)).unwrap_or_default() {
            // The stream's next sync meets the error too.
            let _ = self.disk.sync_dir(&self.dir);
        }
    }
}
