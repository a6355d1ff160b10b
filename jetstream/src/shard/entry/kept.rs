//! `kept.db`: which messages an unreplicated stream may remove at startup.
//!
//! At startup, a stream removes the messages that no consumer needs, to finish interrupted
//! acknowledgements and deletions. This is correct only if the stream knows all its consumers.
//! However, after a restart the stream does not know consumers with `mem_storage` or consumers that
//! a backup has left out. The stream therefore needs this file, or a cluster's assignments, to
//! confirm that no consumer is missing. A Go server ignores the file. A work queue has the file
//! only if a mirror or source reads the same messages as the queue's workers.
//!
//! Invariant: if the file is missing, unreadable or outdated, the messages are kept. The stream
//! takes no input until a change of the file is synced or has failed.

use super::retention::Release;
use super::store_jobs::{Cost, Moment, StoreHandle};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::{Level, ShardContext, StreamEntry};
use jetstream_api::config::{AckPolicy, ConsumerConfig, RetentionPolicy, StorageType};
use jetstream_api::consumer::config::COPY_RETURN_TIMEOUT;
use jetstream_api::types::StreamSequence;
use jetstream_disk::{DiskJob, Durability, SharedDisk, SideFile};
use jetstream_store::Store;
use jetstream_store::limits::limit;
use jetstream_util::time::Instant;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::time::Duration;

/// How long after a failure the file is written again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of durable consumers in the file. The whole file is rewritten for each new
/// durable.
const MAX_DURABLES: usize = 1_024;

/// The content of `kept.db`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Record {
    /// Startup may remove only the messages after this sequence.
    through: StreamSequence,
    /// Whether the stream has a consumer in memory, which may need any message.
    has_volatile: bool,
    #[serde(default)]
    durables: Vec<Durable>,
    /// The durable consumers that mirrors and sources still have to request after the retention has
    /// changed to `interest`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sources: Vec<String>,
    /// The last sequence at a clean stop. If the stream now ends at a different sequence, another
    /// server has run the stream since.
    stopped_at: Option<StreamSequence>,
}

impl Record {
    /// Whether the stored consumers are all the consumers of the stream, which now ends at `last`.
    fn is_complete(&self, last: StreamSequence) -> bool {
        !self.has_volatile && self.stopped_at.is_none_or(|at| at == last)
    }

    fn encode(&self) -> Vec<u8> {
        SideFile::Kept.encode(serde_json::json!(self).to_string().as_bytes())
    }

    fn decode(file: &[u8]) -> io::Result<Record> {
        Ok(serde_json::from_slice(SideFile::Kept.decode(file)?)?)
    }
}

/// A durable consumer in memory, which its client may recreate after a restart. Its filters are
/// omitted, because the file is not encrypted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Durable {
    name: String,
    /// The last message that the consumer may need.
    through: StreamSequence,
    /// In nanoseconds, 0 for none.
    inactive_threshold: i64,
}

impl Durable {
    fn expiry(&self, absent_since: Instant) -> Option<Instant> {
        let threshold = limit(self.inactive_threshold).map(Duration::from_nanos)?;
        Some(absent_since.saturating_add(threshold))
    }
}

/// A stream's in-memory view of its `kept.db`.
#[derive(Default, Debug)]
pub(crate) struct KeptMessages {
    /// Startup removes no message up to this sequence.
    pub(crate) through: StreamSequence,
    /// The durable consumers that were lost in a restart, sorted by [`Durable::through`].
    absent: Vec<Durable>,
    /// The [`Record::sources`] whose direct consumers were lost in a restart. The stream keeps all
    /// messages for them, including new messages.
    absent_sources: Vec<String>,
    started_at: Instant,
    stored: Option<Box<Record>>,
    /// The last change of the file has failed.
    has_failed: bool,
}

impl KeptMessages {
    /// Returns the last message that a durable consumer which was lost in a restart may need. The
    /// acknowledgements of other consumers remove no message up to this sequence.
    pub(super) fn awaited_through(&self) -> StreamSequence {
        self.absent.last().map_or(StreamSequence::ZERO, |durable| durable.through)
    }
}

/// A change of the file, for a job.
pub(crate) struct FileChange {
    change: DiskJob,
    removal: DiskJob,
}

impl FileChange {
    fn new(entry: &StreamEntry, record: Option<&Record>, cx: &ShardContext<'_>) -> FileChange {
        FileChange { change: job_for(entry, record, cx), removal: job_for(entry, None, cx) }
    }

    /// Changes the file. If the change fails, removes the file instead, because a removal needs no
    /// disk space. The inner result is the result of the change.
    ///
    /// # Errors
    /// The removal has failed too, so the file may still have its former content.
    pub(crate) fn run(self) -> io::Result<io::Result<()>> {
        let changed = self.change.run().map_err(|failure| failure.error());
        if changed.is_err() {
            self.removal.run().map_err(|failure| failure.error())?;
        }
        Ok(changed)
    }
}

/// Writes the file of a stream that is being restored in `dir`.
pub(crate) fn save_restored(
    disk: &SharedDisk,
    dir: &Path,
    through: StreamSequence,
) -> io::Result<()> {
    if through.is_zero() {
        return Ok(());
    }
    let record = Record { through, ..Record::default() };
    disk.write_atomic(&SideFile::Kept.path(dir), &record.encode(), Durability::Synced)
}

/// Sets the [`KeptMessages`] of a stream that begins to run unreplicated.
pub(super) fn recover(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let stored = read(entry, cx);
    let last = entry.stream.last_sequence();
    let recorded = stored.as_ref().map_or(StreamSequence::ZERO, |record| record.through);
    let through = entry.sync.kept.through.max(recorded).min(last);

    let is_shared = shares_messages(entry);
    let is_complete = stored.as_ref().map_or(!is_shared, |record| record.is_complete(last));
    let is_foreign = is_shared && entry.stream.store().with(|store| store.is_taken_over());
    // A stream that is not starting was a replica until now, and still has all its consumers. A
    // stream that is starting knows its consumers if the file says so, or if a cluster recreates
    // the consumers from their assignments.
    let knows_consumers = !entry.is_starting()
        || (!is_foreign && (is_complete || cx.files.has_confirmed_assignments()));
    let was_restored_elsewhere = through.is_zero() && entry.stream.keeps_restored();
    entry.sync.kept.through =
        if knows_consumers && !was_restored_elsewhere { through } else { last };

    if let Some(record) = stored.as_ref()
        && cx.settings.clustered.is_none()
    {
        await_durables(entry, &record.durables, cx);
    }
    if let Some(record) = stored.as_ref()
        && entry.is_starting()
    {
        let sources = record.sources.iter().take(MAX_DURABLES).cloned();
        entry.sync.kept.absent_sources = sources.collect();
        entry.sync.kept.started_at = cx.now.steady;
        await_sources(entry, cx);
    }
    entry.sync.kept.stored = stored.map(Box::new);
    check(entry, cx);
}

/// Keeps the stored messages for the `durables` that were lost in the restart.
fn await_durables(entry: &mut StreamEntry, durables: &[Durable], cx: &mut ShardContext<'_>) {
    let last = entry.stream.last_sequence();
    let mut absent: Vec<Durable> = durables
        .iter()
        .take(MAX_DURABLES)
        .map(|it| Durable { through: it.through.min(last), ..it.clone() })
        .filter(|it| has_messages_through(entry, it.through))
        .filter(|it| entry.consumers.id_of(&it.name).is_none())
        .collect();
    absent.sort_by_key(|durable| durable.through);

    let label = entry.label();
    for Durable { name, through, .. } in &absent {
        let text = format!(
            "Stream {label} keeps its messages up to {through} until consumer '{name}' is created again"
        );
        cx.out.log(Level::Info, &text);
    }
    entry.sync.kept.absent = absent;
    entry.sync.kept.started_at = cx.now.steady;
    expire_durables(entry, cx);
}

/// Treats the absent durables whose `inactive_threshold` has passed as deleted, and sets the timer
/// for the next expiry.
fn expire_durables(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let kept = &mut entry.sync.kept;
    let awaited = kept.awaited_through();
    let since = kept.started_at;
    kept.absent.retain(|durable| durable.expiry(since).is_none_or(|at| at > cx.now.steady));
    let next = kept.absent.iter().filter_map(|durable| durable.expiry(since)).min();

    if kept.awaited_through() < awaited {
        let release = match entry.stream.config().retention {
            RetentionPolicy::Interest => Release::acked(StreamSequence::ZERO, awaited),
            _ => Release::consumed(StreamSequence::ZERO, awaited),
        };
        entry.queue.push_release(release, cx.backlog, cx.ready);
    }
    if let Some(at) = next {
        cx.commits.sync_later(entry.id, &mut entry.sync, at);
    }
}

/// Makes the stream keep all messages until the absent mirrors and sources have created their
/// durable consumers, but no longer than their direct consumers would have waited.
fn await_sources(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let until = entry.sync.kept.started_at.saturating_add(COPY_RETURN_TIMEOUT);
    let consumers = &entry.consumers;
    let absent = &mut entry.sync.kept.absent_sources;
    absent.retain(|name| cx.now.steady < until && consumers.id_of(name).is_none());
    let waits = !absent.is_empty();

    let kept_all = entry.stream.keeps_all();
    entry.stream.set_awaits_source(waits);
    if waits {
        cx.commits.sync_later(entry.id, &mut entry.sync, until);
    } else if kept_all && !entry.stream.keeps_all() {
        let release = Release::acked(StreamSequence::ZERO, entry.stream.last_sequence());
        entry.queue.push_release(release, cx.backlog, cx.ready);
    }
}

/// Returns the change that must succeed before a consumer is created, if a restart would otherwise
/// remove the consumer's messages. An ephemeral consumer without acknowledgements needs no change,
/// because such a consumer must also work on a read-only disk.
pub(crate) fn before_consumer(
    entry: &StreamEntry,
    config: &ConsumerConfig,
    cx: &ShardContext<'_>,
) -> Option<FileChange> {
    let has_backlog = config.is_durable() || config.ack_policy != AckPolicy::None;
    let is_recorded = entry.sync.kept.stored.as_ref().is_some_and(|record| record.has_volatile);
    if !config.mem_storage || config.direct || !has_backlog || is_recorded {
        return None;
    }
    let record = Record { has_volatile: true, ..wanted(entry, cx)? };
    Some(FileChange::new(entry, Some(&record), cx))
}

/// Records a new consumer, which takes the place of an absent durable of that name.
pub(super) fn consumer_added(entry: &mut StreamEntry, name: &str, cx: &mut ShardContext<'_>) {
    let awaited = entry.sync.kept.awaited_through();
    entry.sync.kept.absent.retain(|durable| durable.name != name);
    await_sources(entry, cx);
    check(entry, cx);
    if entry.sync.kept.awaited_through() < awaited {
        let last = awaited.min(entry.consumers.furthest_position());
        entry.queue.push_release(
            Release::consumed(StreamSequence::ZERO, last),
            cx.backlog,
            cx.ready,
        );
    }
}

/// Queues [`update`] ahead of the stream's input, if the file must be written or removed.
pub(super) fn check(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    if wanted(entry, cx).as_ref() != entry.sync.kept.stored.as_deref() {
        entry.queue.push_release(Release::KeptMessages, cx.backlog, cx.ready);
    }
}

/// Ends the wait for expired durables, and repeats a write that has failed.
pub(crate) fn tick(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let kept = &entry.sync.kept;
    let has_timer = kept.has_failed || !kept.absent.is_empty() || !kept.absent_sources.is_empty();
    if has_timer && entry.queue.phase() == Phase::Running {
        expire_durables(entry, cx);
        await_sources(entry, cx);
        check(entry, cx);
    }
}

/// Returns the job that records a clean stop.
pub(super) fn start_stop(entry: &StreamEntry, cx: &ShardContext<'_>) -> Option<DiskJob> {
    // Leave the file unchanged if the stream is still starting, because the stream has not read the
    // file yet.
    if entry.queue.phase() != Phase::Running || entry.stream.is_replicated() {
        return None;
    }
    let record = Record { stopped_at: Some(entry.stream.last_sequence()), ..wanted(entry, cx)? };
    Some(job_for(entry, Some(&record), cx))
}

/// Starts the job that writes or removes the file.
pub(super) fn update(store: StoreHandle<'_>, cx: &mut ShardContext<'_>) {
    let entry = store.entry();
    let record = wanted(entry, cx);
    if record.as_ref() == entry.sync.kept.stored.as_deref() {
        return;
    }

    let change = FileChange::new(entry, record.as_ref(), cx);
    let change = move |_: &mut dyn Store| change.run().unwrap_or_else(Err);
    store.spawn_at(Cost::Waits, Moment::BeforeConsumers, change, cx, move |entry, changed, cx| {
        entry.sync.kept.stored = if changed.is_ok() { record.map(Box::new) } else { None };
        let had_failed = std::mem::replace(&mut entry.sync.kept.has_failed, changed.is_err());
        let Err(error) = changed else { return };
        cx.commits.sync_later(entry.id, &mut entry.sync, cx.now.steady.saturating_add(RETRY_AFTER));
        if !had_failed {
            let label = entry.label();
            let text = format!("Could not record which messages stream {label} keeps: {error}");
            cx.out.log(Level::Warn, &text);
        }
    });
}

/// The job that writes `record`, or removes the file.
fn job_for(entry: &StreamEntry, record: Option<&Record>, cx: &ShardContext<'_>) -> DiskJob {
    let disk = cx.files.disk().clone();
    let dir = cx.files.stream_dir(&entry.account, &entry.name);
    let path = SideFile::Kept.path(&dir);
    let mut job = DiskJob::default();
    if let Some(record) = record {
        job.replace_together(disk, dir, vec![(path, record.encode())]);
    } else {
        job.remove_file(disk.clone(), path);
        job.sync_dir(disk, dir);
    }
    job
}

fn read(entry: &StreamEntry, cx: &mut ShardContext<'_>) -> Option<Record> {
    if entry.stream.config().storage != StorageType::File {
        return None;
    }
    let path = SideFile::Kept.path(&cx.files.stream_dir(&entry.account, &entry.name));
    let file = cx.files.disk().read_if_exists(&path).transpose()?;
    let record = file.and_then(|file| Record::decode(&file));
    Some(record.unwrap_or_else(|error| {
        cx.out.log(Level::Warn, &format!("Could not read {}: {error}", path.display()));
        Record { through: StreamSequence::MAX, ..Record::default() }
    }))
}

/// Whether several consumers may need the same message.
fn shares_messages(entry: &StreamEntry) -> bool {
    entry.stream.config().retention == RetentionPolicy::Interest || entry.consumers.has_sourcing()
}

fn has_messages_through(entry: &StreamEntry, last: StreamSequence) -> bool {
    let state = entry.stream.state();
    state.messages > 0 && state.first_seq <= last
}

/// Returns the record that the file must contain now, or `None` if the stream needs no file.
fn wanted(entry: &StreamEntry, cx: &ShardContext<'_>) -> Option<Record> {
    let StreamEntry { stream, consumers, sync, .. } = entry;
    if stream.is_replicated() {
        // A replica keeps the file unchanged, because the file applies again after a scale-down.
        return sync.kept.stored.as_deref().cloned();
    }
    if stream.config().storage != StorageType::File || !stream.removes_acknowledged() {
        return None;
    }
    let keeps_any = has_messages_through(entry, sync.kept.through);
    if !keeps_any && !shares_messages(entry) {
        return None;
    }

    let absent = sync.kept.absent.iter().filter(|it| has_messages_through(entry, it.through));
    let present = consumers.volatile_durables().map(|consumer| Durable {
        name: consumer.name().to_owned(),
        through: StreamSequence::MAX,
        inactive_threshold: consumer.config().inactive_threshold,
    });
    // A cluster recreates its consumers from their assignments, so the file need not list them.
    let max_durables = if cx.settings.clustered.is_none() { MAX_DURABLES } else { 0 };
    let awaited = consumers.awaited_durables().map(str::to_owned);
    let sources = sync.kept.absent_sources.iter().cloned().chain(awaited);
    Some(Record {
        through: if keeps_any { sync.kept.through } else { StreamSequence::ZERO },
        has_volatile: consumers.has_volatile(),
        durables: absent.cloned().chain(present).take(max_durables).collect(),
        sources: sources.take(MAX_DURABLES).collect(),
        stopped_at: None,
    })
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::Bench;
    use crate::shard::tests::crash_points::interrupt_everywhere;
    use crate::shard::tests::test_server::TestServer;
    use jetstream_disk::{Disk, Durability, SimDisk};
    use jetstream_store::file::index_db::IndexFile;
    use jetstream_store::file::record::NamedHash;
    use serde_json::{Value, json};
    use std::path::Path;
    use std::sync::Arc;

    const FILE: &str = "/js/$G/streams/S/kept.db";

    fn durable(name: &str, in_memory: bool) -> Value {
        json!({"durable_name": name, "ack_policy": "explicit", "mem_storage": in_memory})
    }

    fn is_marked(server: &TestServer) -> bool {
        server.disk().try_exists(FILE.as_ref()).expect("the disk works")
    }

    #[test]
    fn an_interest_stream_keeps_the_backlog_of_a_memory_durable_that_a_restart_has_lost() {
        for first_retention in ["interest", "limits"] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": first_retention}));
            server.consumer("S", durable("file", false));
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
            assert_eq!(server.messages("S"), 0);
        }
    }

    #[test]
    fn restarts_keep_jobs_skipped_by_a_reset_or_an_earlier_filter() {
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
    fn failed_write_of_kept_db_loses_no_message_and_is_retried() {
        for crashes in [false, true] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": "interest"}));
            server.consumer("S", durable("file", false));
            server.disk().deny(format!("{FILE}.tmp"));
            server.consumer("S", durable("memory", true));
            server.publish("S", "");
            server.delete_consumer("S", "file");
            assert!(!is_marked(&server));

            if crashes {
                server.crash();
            } else {
                server.restart();
            }
            server.disk().end_outage();
            server.seconds(2);
            assert_eq!((server.messages("S"), is_marked(&server)), (1, true), "{crashes}");
        }
    }

    #[test]
    fn creating_a_memory_consumer_fails_if_the_kept_db_file_is_inaccessible() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", durable("file", false));
        server.disk().deny(FILE);
        assert!(server.create_consumer("S", durable("memory", true))["error"].is_object());
        server.disk().end_outage();
        server.consumer("S", durable("memory", true));
    }

    #[test]
    fn recreating_one_memory_durable_does_not_release_the_backlog_of_another() {
        for end in ["returns", "skips", "expires"] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": "interest"}));
            let mut second = durable("second", true);
            second["inactive_threshold"] = json!(60_000_000_000_u64);
            server.consumer("S", durable("first", true));
            server.consumer("S", second.clone());
            server.publish("S", "");

            for deletes in [true, false] {
                server.crash();
                server.consumer("S", durable("first", true));
                server.publish("S", "only for the first");
                for message in server.pull("S", "first", json!({"batch": 2})) {
                    server.ack(&message);
                }
                if deletes {
                    server.delete_consumer("S", "first");
                }
                assert_eq!(server.messages("S"), 1, "{end}");
            }

            match end {
                "returns" => {
                    server.consumer("S", second);
                    let message = server.pull_one("S", "second");
                    server.ack(&message);
                }
                "skips" => {
                    second["deliver_policy"] = json!("new");
                    server.consumer("S", second);
                }
                _ => server.seconds(61),
            }
            assert_eq!(server.messages("S"), 0, "{end}");
        }
    }

    #[test]
    fn an_ack_floor_written_by_a_go_server_removes_no_work_queue_message_at_startup() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "workqueue"}));
        server.consumer("S", durable("c", false));
        server.publish_many("S", 3);
        server.down_while(|disk| {
            let path = Path::new("/js/$G/streams/S/obs/c/o.dat");
            let state = [22, 2, 1, 2, 1, 2, 0, 0];
            disk.write_atomic(path, &state, Durability::Synced).expect("the disk works");
        });
        let job = server.pull_one("S", "c");
        server.ack(&job);
        server.restart();
        assert_eq!(server.messages("S"), 2);
    }

    /// A server that does not write `kept.db` leaves no `kept.db`, or the file from our last stop.
    #[test]
    fn no_message_is_removed_after_a_crash_if_the_kept_db_file_is_missing_or_outdated() {
        for was_ours in [false, true] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": "interest"}));
            let mut former = Vec::new();
            server.down_while(|disk| former = disk.read(FILE.as_ref()).expect("a record"));
            server.consumer("S", durable("memory", true));
            server.publish_many("S", 3);
            server.down_while(|disk| {
                disk.remove_file(FILE.as_ref()).expect("a record");
                if was_ours {
                    disk.write_atomic(FILE.as_ref(), &former, Durability::Synced).expect("written");
                }
            });
            server.crash();
            assert_eq!(server.messages("S"), 3, "{was_ours}");
        }
    }

    #[test]
    fn restart_keeps_the_messages_of_an_ephemeral_memory_consumer() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", json!({"name": "c", "ack_policy": "explicit", "mem_storage": true}));
        server.publish_many("S", 3);
        server.restart();
        assert_eq!(server.messages("S"), 3);
    }

    #[test]
    fn startup_completes_a_consumer_deletion_but_keeps_messages_of_lost_consumers() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", json!({"name": "c", "ack_policy": "explicit", "mem_storage": true}));
        server.publish("S", "kept");
        server.restart();

        server.consumer("S", durable("file", false));
        server.publish_many("S", 2);
        assert_eq!(server.messages("S"), 3);
        server.down_while(|disk| {
            disk.remove_dir_all(Path::new("/js/$G/streams/S/obs/file")).expect("the disk works");
        });
        assert_eq!(server.messages("S"), 1);
    }

    #[test]
    fn an_outdated_kept_db_file_removes_no_message_after_a_go_server_used_the_store() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": "interest"}));
        server.consumer("S", durable("memory", true));
        server.publish_many("S", 3);
        server.down_while(|disk| {
            let dir = Path::new("/js/$G/streams/S");
            // Restore the file as it was after this server was killed, before the other server ran.
            let former = super::Record::default().encode();
            disk.write_atomic(FILE.as_ref(), &former, Durability::Synced).expect("the disk works");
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
    #[ignore = "long"]
    fn an_interrupted_consumer_reset_loses_no_work_queue_message() {
        interrupt_everywhere("CONSUMER.RESET.Q.c", r#"{"seq":3}"#, |bench, _, context| {
            assert_eq!(bench.api("STREAM.INFO.Q", "")["state"]["messages"], 3, "{context}");
        });
    }

    #[test]
    fn restore_and_the_next_startup_keep_unacknowledged_messages() {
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
