//! `volatile.db`: a stream in files keeps messages for a durable consumer with `mem_storage`.
//!
//! Such a consumer leaves no files, so a start would take it for deleted and remove its messages
//! before its client can create it again. Only the file's existence counts. A Go server ignores it.
//!
//! Invariant: the stream takes no input between such a consumer's creation and the file's sync.

use super::retention::Release;
use super::store_jobs::{Cost, Moment, StoreHandle};
use crate::config::{RetentionPolicy, StorageType};
use crate::disk::DiskJob;
use crate::shard::recovery::paths;
use crate::shard::{Level, ShardContext, StreamEntry};
use crate::store::Store;
use crate::types::StreamSequence;

const CONTENT: &[u8] = b"This stream keeps messages for a durable consumer with mem_storage.\n";

/// What a stream knows of its `volatile.db`.
#[derive(Default, Debug)]
pub(crate) struct VolatileMarker {
    exists: bool,
    /// The last message that a consumer of an earlier run may need.
    kept_through: StreamSequence,
}

/// Looks for the file of a stream that begins to run unreplicated. Returns whether its messages may
/// be for consumers that were lost with the last run. A former replica has all its consumers.
pub(super) fn recover(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) -> bool {
    if entry.stream.config().storage != StorageType::File {
        return false;
    }
    let dir = cx.files.stream_dir(&entry.account, &entry.name);
    let found = cx.files.exists(&paths::volatile_marker(&dir));
    entry.sync.volatile.exists = found == Ok(true);

    // A removal cannot be undone, so an error counts as the file.
    let lacks_consumers =
        found != Ok(false) && entry.is_starting() && !cx.files.has_confirmed_assignments();
    if lacks_consumers {
        entry.sync.volatile.kept_through = entry.stream.last_sequence();
    }
    check(entry, cx);
    lacks_consumers
}

/// Queues [`update`] ahead of the stream's input, if the file must be written or removed.
pub(super) fn check(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    if is_needed(entry) != entry.sync.volatile.exists {
        entry.queue.push_release(Release::VolatileMarker, cx.backlog, cx.ready);
    }
}

/// Starts the job that writes or removes the file. After a failure, the next change of the stream's
/// consumers tries again.
pub(super) fn update(store: StoreHandle<'_>, cx: &mut ShardContext<'_>) {
    let entry = store.entry();
    let must_exist = is_needed(entry);
    if must_exist == entry.sync.volatile.exists {
        return;
    }

    let disk = cx.files.disk().clone();
    let dir = cx.files.stream_dir(&entry.account, &entry.name);
    let path = paths::volatile_marker(&dir);
    let change = move |_: &mut dyn Store| {
        let mut job = DiskJob::default();
        if must_exist {
            job.replace_together(disk, dir, vec![(path, CONTENT.to_vec())]);
        } else {
            job.remove_file(disk.clone(), path);
            job.sync_dir(disk, dir);
        }
        job.run().map_err(|failure| failure.error())
    };
    store.spawn_at(Cost::Waits, Moment::BeforeConsumers, change, cx, move |entry, changed, cx| {
        entry.sync.volatile.exists = must_exist && changed.is_ok();
        if let Err(error) = changed {
            let label = entry.label();
            let text = format!("Could not record the memory consumers of stream {label}: {error}");
            cx.out.log(Level::Warn, &text);
        }
    });
}

fn is_needed(entry: &StreamEntry) -> bool {
    let StreamEntry { stream, consumers, sync, .. } = entry;
    let config = stream.config();
    if config.storage != StorageType::File
        || !stream.removes_acknowledged()
        || stream.is_replicated()
    {
        return false;
    }

    // A work queue keeps what no consumer takes, and only a mirror or source shares a worker's jobs.
    let is_at_risk = consumers.has_volatile()
        && (config.retention == RetentionPolicy::Interest
            || consumers.configs().any(|(_, it)| it.sourcing));
    let state = stream.state();
    is_at_risk || (state.messages > 0 && state.first_seq <= sync.volatile.kept_through)
}

#[cfg(test)]
mod tests {
    use crate::disk::Disk;
    use crate::shard::tests::test_server::TestServer;
    use serde_json::{Value, json};

    fn durable(name: &str, in_memory: bool) -> Value {
        json!({"durable_name": name, "ack_policy": "explicit", "mem_storage": in_memory})
    }

    fn is_marked(server: &TestServer) -> bool {
        server.disk().try_exists("/js/$G/streams/S/volatile.db".as_ref()).expect("the disk works")
    }

    #[test]
    fn restarts_keep_what_only_a_lost_durable_needs() {
        for first_retention in ["interest", "limits"] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": first_retention}));
            server.consumer("S", durable("file", false));
            assert!(!is_marked(&server));
            server.consumer("S", durable("memory", true));
            server.change("S", &json!({"retention": "interest"}));
            server.publish("S", "");
            let message = server.pull_one("S", "file");
            server.ack(&message);

            for _ in 0..2 {
                server.restart();
                assert_eq!(server.messages("S"), 1, "{first_retention}");
            }
            server.consumer("S", durable("memory", true));
            assert_eq!(server.pull_one("S", "memory").stream_sequence(), 1);

            server.delete_consumer("S", "memory");
            server.restart();
            assert_eq!((server.messages("S"), is_marked(&server)), (0, false));
        }
    }
}
