//! The file `emptied.db`, which records that a stream has restarted without its messages.
//!
//! The next startup finds intact stream files, so without this file the `stream_emptied` problem
//! would no longer be reported. The file is not synced, because a server that has lost its disk
//! writes a file for each stream while holding the shard's lock. A Go server ignores the file.

use jetstream::shard::Level;
use jetstream::shard::{Files, ShardContext, StreamEntry};
use jetstream_api::config::StorageType;
use jetstream_api::problem::Kind;
use jetstream_disk::{SideFile, write_new};
use jetstream_stream::Stream;
use jetstream_util::time::Now;
use std::path::PathBuf;

/// Makes a stream report that it was emptied, and saves the report so that it survives a restart.
pub fn record(entry: &mut StreamEntry, cause: String, now: Now, engine: &mut ShardContext<'_>) {
    let stream = entry.stream_mut();
    if let Some(path) = path_of(stream, engine.files) {
        let saved = SideFile::Emptied.encode(&stream.encode_loss(&cause, now));
        if let Err(error) = write_new(engine.files.disk().as_ref(), &path, &saved) {
            engine.out.log(Level::Warn, &format!("Could not write {}: {error}", path.display()));
        }
    }
    stream.record_damage(Kind::StreamEmptied, cause);
}

/// Makes a newly opened stream report the loss that an earlier run recorded, if any.
pub fn recall(entry: &mut StreamEntry, now: Now, engine: &mut ShardContext<'_>) {
    let stream = entry.stream_mut();
    let Some(path) = path_of(stream, engine.files) else { return };
    let Some(saved) = engine.files.disk().read_if_exists(&path).transpose() else { return };
    let recalled = saved.and_then(|file| {
        stream.recall_loss(Kind::StreamEmptied, SideFile::Emptied.decode(&file)?, now)
    });
    if let Err(error) = recalled {
        engine.out.log(Level::Warn, &format!("Could not read {}: {error}", path.display()));
    }
}

/// Returns the path of a stream's `emptied.db`, or `None` for a stream in memory.
fn path_of(stream: &Stream, files: &Files) -> Option<PathBuf> {
    let config = stream.config();
    let path = || SideFile::Emptied.path(&files.stream_dir(stream.account(), &config.name));
    (config.storage == StorageType::File).then(path)
}
