//! The file `emptied.db`, which records that a stream has restarted without its messages.
//!
//! The next startup finds intact stream files, so without this file the `stream_emptied` problem
//! would no longer be reported. The file is not synced, because a server that has lost its disk
//! writes a file for each stream while holding the shard's lock. A Go server ignores the file.

use crate::shard::ClusterContext;
use jetstream::shard::{Level, Shard, StreamId};
use jetstream_api::config::StorageType;
use jetstream_api::problem::Kind;
use jetstream_disk::{SideFile, write_new};
use std::path::PathBuf;

/// Makes a stream report that it was emptied, and saves the report so that it survives a restart.
pub(crate) fn record(id: StreamId, cause: String, cx: &mut ClusterContext<'_>) {
    let saved = cx.engine.stream(id).map(|stream| stream.encode_loss(&cause, cx.now));
    if let Some((path, saved)) = path_of(id, cx.engine).zip(saved)
        && let Err(error) =
            write_new(cx.engine.disk().as_ref(), &path, &SideFile::Emptied.encode(&saved))
    {
        cx.out.log(Level::Warn, &format!("Could not write {}: {error}", path.display()));
    }
    cx.record_damage(id, Kind::StreamEmptied, cause);
}

/// Makes a newly opened stream report the loss that an earlier run recorded, if any.
pub(crate) fn recall(id: StreamId, cx: &mut ClusterContext<'_>) {
    let Some(path) = path_of(id, cx.engine) else { return };
    let Some(saved) = cx.engine.disk().read_if_exists(&path).transpose() else { return };
    let now = cx.now;
    let Some(stream) = cx.engine.replica(id) else { return };
    let recalled = saved.and_then(|file| {
        stream.recall_loss(Kind::StreamEmptied, SideFile::Emptied.decode(&file)?, now)
    });
    if let Err(error) = recalled {
        cx.out.log(Level::Warn, &format!("Could not read {}: {error}", path.display()));
    }
}

/// Returns the path of a stream's `emptied.db`, or `None` for a stream in memory.
fn path_of(id: StreamId, engine: &Shard) -> Option<PathBuf> {
    let stream = engine.stream(id).filter(|it| it.config().storage == StorageType::File)?;
    let dir = engine.files().stream_dir(stream.account(), &stream.config().name);
    Some(SideFile::Emptied.path(&dir))
}
