//! `kept.db`: the messages that the start of an unreplicated stream must not remove.
//!
//! A start removes what no stored consumer needs, to finish interrupted acknowledgements and
//! deletions. Other messages look the same: those of a consumer with `mem_storage`, those of a
//! backup without consumers, and jobs that their consumer has skipped. A Go server ignores the file.
//!
//! Invariant: until a change of the file is synced, the stream takes no input, and a consumer that
//! has skipped jobs does not write its state. If the write fails, it is tried again, also at a
//! stop, and the stream refuses the publishes that a start would remove.

use super::retention::Release;
use super::store_jobs::{Cost, Moment, StoreHandle};
use crate::config::{RetentionPolicy, StorageType};
use crate::disk::{DiskJob, Durability, SharedDisk};
use crate::shard::recovery::paths;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::{ConsumerId, Level, ShardContext, StreamEntry};
use crate::store::Store;
use crate::types::StreamSequence;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::time::Duration;

/// How long after a failure the file is written again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The content of `kept.db`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Record {
    through: StreamSequence,
    /// A consumer in memory may need any message.
    has_volatile: bool,
}

impl Record {
    /// Stands for an unreadable file, because a removal cannot be undone.
    const EVERYTHING: Record = Record { through: StreamSequence::MAX, has_volatile: true };

    /// Returns `None` if a stream that begins at `first` needs no file.
    fn new(first: StreamSequence, through: StreamSequence, has_volatile: bool) -> Option<Record> {
        let through = if first <= through { through } else { StreamSequence::ZERO };
        (has_volatile || !through.is_zero()).then_some(Record { through, has_volatile })
    }

    fn encode(self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }
}

/// What a stream knows of its `kept.db`.
#[derive(Default, Debug)]
pub(crate) struct KeptMessages {
    /// A start removes no message up to this sequence.
    pub(crate) through: StreamSequence,
    stored: Option<Record>,
    /// The last change of the file has failed.
    has_failed: bool,
    /// The consumers whose states wait for the file.
    waiting: Vec<ConsumerId>,
}

impl KeptMessages {
    /// Whether a consumer must not write its state yet.
    pub(crate) fn delays(&self, id: ConsumerId) -> bool {
        self.waiting.contains(&id)
    }
}

/// Writes the file of a stream that is being restored in `dir` and begins at `first`.
pub(crate) fn save_restored(
    disk: &SharedDisk,
    dir: &Path,
    first: StreamSequence,
    through: StreamSequence,
) -> io::Result<()> {
    let Some(record) = Record::new(first, through, false) else { return Ok(()) };
    disk.write_atomic(&paths::kept_messages(dir), &record.encode(), Durability::Synced)
}

/// Sets [`KeptMessages::through`] for a stream that begins to run unreplicated. `delivered` is the
/// position of its furthest consumer.
pub(super) fn recover(
    entry: &mut StreamEntry,
    delivered: StreamSequence,
    cx: &mut ShardContext<'_>,
) {
    let stored = read(entry, cx);
    let last = entry.stream.last_sequence();
    let mut through = entry.sync.kept.through;
    if let Some(record) = stored {
        through = through.max(record.through);
        // A former replica has all its consumers, and a cluster creates them again.
        if record.has_volatile && entry.is_starting() && !cx.files.has_confirmed_assignments() {
            through = through.max(last);
        }
    }
    if through.is_zero() && entry.stream.keeps_restored() {
        // Another server has unpacked the backup.
        through = last;
    }
    if entry.is_starting() && entry.stream.store().is_taken_over() {
        // That server has recorded nothing, and its clean stop has interrupted nothing.
        let is_interest = entry.stream.config().retention == RetentionPolicy::Interest;
        through = through.max(if is_interest { last } else { delivered.min(last) });
    }

    // A reset beyond the stream's end may have been taken back.
    entry.sync.kept.through = through.min(last.max(delivered));
    entry.sync.kept.stored = stored;
    check(entry, cx);
}

/// Records that a consumer of a work queue may be past jobs that it takes and has not finished.
pub(crate) fn record_skip(entry: &mut StreamEntry, id: ConsumerId, cx: &mut ShardContext<'_>) {
    let stream = &entry.stream;
    if stream.config().retention != RetentionPolicy::WorkQueue || stream.is_replicated() {
        return;
    }
    let Some(found) = entry.consumers.get(id) else { return };

    entry.sync.kept.through = entry.sync.kept.through.max(found.consumer.last_passed());
    if wanted(entry) != entry.sync.kept.stored {
        entry.sync.kept.waiting.push(id);
        check(entry, cx);
    }
}

/// Queues [`update`] ahead of the stream's input, if the file must be written or removed.
pub(super) fn check(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    if wanted(entry) != entry.sync.kept.stored {
        entry.queue.push_release(Release::KeptMessages, cx.backlog, cx.ready);
    }
}

/// Repeats a write that has failed.
pub(crate) fn retry(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    if entry.sync.kept.has_failed && entry.queue.phase() == Phase::Running {
        check(entry, cx);
    }
}

/// Returns the job with which a stop repeats a write that has failed.
pub(super) fn last_retry(entry: &StreamEntry, cx: &ShardContext<'_>) -> Option<DiskJob> {
    unwritten(entry).map(|record| job_for(entry, Some(record), cx))
}

/// Whether a start would remove a message that is stored now, because a write has failed.
pub(super) fn endangers_new_messages(entry: &StreamEntry) -> bool {
    unwritten(entry).is_some_and(|record| record.has_volatile)
}

/// Starts the job that writes or removes the file.
pub(super) fn update(store: StoreHandle<'_>, cx: &mut ShardContext<'_>) {
    let entry = store.entry();
    let record = wanted(entry);
    if record == entry.sync.kept.stored && entry.sync.kept.waiting.is_empty() {
        return;
    }

    let job = job_for(entry, record, cx);
    let change = move |_: &mut dyn Store| job.run().map_err(|failure| failure.error());
    store.spawn_at(Cost::Waits, Moment::BeforeConsumers, change, cx, move |entry, changed, cx| {
        entry.sync.kept.stored = record.filter(|_| changed.is_ok());
        for id in std::mem::take(&mut entry.sync.kept.waiting) {
            cx.commits.hurry(id);
        }

        let had_failed = std::mem::replace(&mut entry.sync.kept.has_failed, changed.is_err());
        let Err(error) = changed else { return };
        cx.commits.sync_later(entry.id, &mut entry.sync, cx.now.saturating_add(RETRY_AFTER));
        if !had_failed {
            let label = entry.label();
            let text = format!("Could not record which messages stream {label} keeps: {error}");
            cx.out.log(Level::Warn, &text);
        }
    });
}

/// The job that writes `record`, or removes the file.
fn job_for(entry: &StreamEntry, record: Option<Record>, cx: &ShardContext<'_>) -> DiskJob {
    let disk = cx.files.disk().clone();
    let dir = cx.files.stream_dir(&entry.account, &entry.name);
    let path = paths::kept_messages(&dir);
    let mut job = DiskJob::default();
    if let Some(record) = record {
        job.replace_together(disk, dir, vec![(path, record.encode())]);
    } else {
        job.remove_file(disk.clone(), path);
        job.sync_dir(disk, dir);
    }
    job
}

/// What the file lacks after a failed write.
fn unwritten(entry: &StreamEntry) -> Option<Record> {
    if entry.sync.kept.has_failed { wanted(entry) } else { None }
}

fn read(entry: &StreamEntry, cx: &mut ShardContext<'_>) -> Option<Record> {
    if entry.stream.config().storage != StorageType::File {
        return None;
    }
    let path = paths::kept_messages(&cx.files.stream_dir(&entry.account, &entry.name));
    let file = cx.files.disk().read_if_exists(&path).transpose()?;
    let record = file.and_then(|file| serde_json::from_slice(&file).map_err(io::Error::from));
    Some(record.unwrap_or_else(|error| {
        cx.out.log(Level::Warn, &format!("Could not read {}: {error}", path.display()));
        Record::EVERYTHING
    }))
}

/// What the file must contain now.
fn wanted(entry: &StreamEntry) -> Option<Record> {
    let StreamEntry { stream, consumers, sync, .. } = entry;
    let config = stream.config();
    if stream.is_replicated() {
        // The file applies again after a scale-down.
        return sync.kept.stored;
    }
    if config.storage != StorageType::File || !stream.removes_acknowledged() {
        return None;
    }

    // A work queue keeps what no consumer takes, and only a mirror or source shares a worker's jobs.
    let is_at_risk = consumers.has_volatile()
        && (config.retention == RetentionPolicy::Interest
            || consumers.configs().any(|(_, it)| it.sourcing));
    Record::new(stream.state().first_seq, sync.kept.through, is_at_risk)
}

#[cfg(test)]
mod tests {
    use crate::disk::{Disk, Durability, SimDisk};
    use crate::shard::tests::Bench;
    use crate::shard::tests::crash_points::interrupt_everywhere;
    use crate::shard::tests::test_server::TestServer;
    use crate::store::file::index_db::IndexFile;
    use crate::store::file::record::NamedHash;
    use serde_json::{Value, json};
    use std::sync::Arc;

    fn durable(name: &str, in_memory: bool) -> Value {
        json!({"durable_name": name, "ack_policy": "explicit", "mem_storage": in_memory})
    }

    fn is_marked(server: &TestServer) -> bool {
        server.disk().try_exists("/js/$G/streams/S/kept.db".as_ref()).expect("the disk works")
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

    #[test]
    fn restarts_keep_the_jobs_that_a_reset_or_a_former_filter_has_skipped() {
        for resets in [true, false] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "subjects": ["a", "b"], "retention": "workqueue"}));
            let mut config = durable("c", false);
            config["filter_subject"] = json!(if resets { "" } else { "b" });
            server.consumer("S", config);
            server.publish("a", "");
            server.publish("b", "");
            if resets {
                server.api("CONSUMER.RESET.S.c", json!({"seq": 2}));
            }
            let job = server.pull_one("S", "c");
            server.ack(&job);
            server.consumer("S", durable("c", false));

            for _ in 0..2 {
                server.restart();
                assert_eq!(server.messages("S"), 1, "{resets}");
            }
            server.api("CONSUMER.RESET.S.c", json!({"seq": 1}));
            let job = server.pull_one("S", "c");
            server.ack(&job);
            server.restart();
            assert_eq!((server.messages("S"), is_marked(&server)), (0, false));
        }
    }

    #[test]
    fn a_failed_write_refuses_publishes_and_is_repeated_by_a_timer_or_a_stop() {
        for stops in [false, true] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": "interest"}));
            server.consumer("S", durable("file", false));
            server.publish("S", "");
            server.disk().set_read_only(true);
            server.consumer("S", durable("memory", true));
            server.disk().set_read_only(false);
            server.send("S", "");
            assert_eq!((server.messages("S"), is_marked(&server)), (1, false));

            if stops {
                server.restart();
            } else {
                server.seconds(2);
                assert_eq!(server.publish("S", ""), 2);
                server.crash();
            }
            assert!(is_marked(&server), "{stops}");
        }
    }

    #[test]
    fn a_restart_keeps_the_messages_of_a_consumer_in_memory_that_is_not_durable() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", json!({"name": "c", "ack_policy": "explicit", "mem_storage": true}));
        server.publish_many("S", 3);
        server.restart();
        assert_eq!(server.messages("S"), 3);
    }

    #[test]
    fn starts_after_a_server_that_writes_no_record_remove_nothing() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", durable("memory", true));
        server.publish_many("S", 3);
        server.down_while(|disk| {
            let dir = std::path::Path::new("/js/$G/streams/S");
            disk.remove_file(&dir.join("kept.db")).expect("a record");
            let (path, hash) = (dir.join("msgs/index.db"), NamedHash::new("S"));
            let own = disk.read(&path).expect("an index");
            let own = IndexFile::open(&own, &hash, None).expect("it is sound");
            let mut file = IndexFile { has_all_tombstones: false, ..own }.encode();
            file.extend(hash.sum(&file));
            disk.write_atomic(&path, &file, Durability::Synced).expect("the disk works");
        });
        assert_eq!(server.messages("S"), 3);
        server.restart();
        assert_eq!(server.messages("S"), 3);
    }

    #[test]
    fn a_reset_that_is_cut_short_loses_no_job() {
        interrupt_everywhere("CONSUMER.RESET.Q.c", r#"{"seq":3}"#, |bench, _, context| {
            assert_eq!(bench.api("STREAM.INFO.Q", "")["state"]["messages"], 3, "{context}");
        });
    }

    #[test]
    fn a_restore_and_the_next_start_keep_what_nobody_has_acknowledged() {
        for (retention, options) in [("workqueue", ""), ("interest", r#","no_consumers":true"#)] {
            let mut bench = Bench::new();
            bench.create("S", &format!(r#","retention":"{retention}""#));
            bench.consumer("S", "c", "");
            bench.request("S", "x");
            if retention == "workqueue" {
                bench.api("CONSUMER.RESET.S.c", r#"{"seq":2}"#);
            }
            let (_, archive) = bench.snapshot("S", options);

            let disk = Arc::new(SimDisk::new(1));
            let request = json!({"config": {"name": "S", "retention": retention}});
            Bench::on(disk.clone()).restore("S", &request.to_string(), &archive);
            disk.power_loss();
            let info = Bench::on(disk).api("STREAM.INFO.S", "");
            assert_eq!(info["state"]["messages"], 1, "{retention}");
        }
    }
}
