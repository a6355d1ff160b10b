//! Disk and memory use follow the content of the streams.

use super::inspection::LOGS;
use super::script::error_code;
use super::test_cluster::TestCluster;
use jetstream_disk::{Disk, OpenMode, SimDisk};
use jetstream_store::file::block_size_for;
use serde_json::json;
use std::path::{Path, PathBuf};

/// The allowance for garbage in a stream's last block. If the stream's block size is smaller, the
/// block size is the allowance.
const LAST_BLOCK_BYTES: u64 = 1 << 20;
/// The maximum size of the entries that a log may keep although its snapshot covers them.
const LOG_BYTES: u64 = 256 << 10;
/// The allowance for the index, metadata, snapshots and consumer states of one stream or log.
const METADATA_BYTES: u64 = 32 << 10;
/// The allowance for the one damaged journal that a server keeps. No simulation writes more.
const DAMAGED_JOURNAL_BYTES: u64 = 16 << 20;
/// The allowance for everything else on a server: the journal and the meta group's log.
const SERVER_BYTES: u64 = 2 << 20;

/// All files and directories below `dir`, with their lengths.
fn entries(disk: &SimDisk, dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in disk.list(dir).expect("a directory") {
        let path = dir.join(entry.name);
        if entry.is_dir {
            found.extend(entries(disk, &path));
        }
        let len = disk.metadata(&path).expect("it is listed").len;
        found.push((path, len));
    }
    found
}

impl TestCluster {
    /// Ends a simulation: the disks must come within the bound of `docs/durability.md`, and deleting
    /// every stream must leave nothing behind.
    pub(crate) fn assert_space_comes_back(&mut self) {
        self.assert_bounded_at_rest();
        self.assert_deletion_leaves_nothing();
        self.wait_until("an account without usage", |cluster| {
            cluster.enabled_servers().all(|server| cluster.charged_bytes(server) == 0)
        });
    }

    /// The bytes on all servers that one server counts towards the account's limits.
    pub(crate) fn charged_bytes(&self, server: usize) -> u64 {
        let accounts = self.meta_shard(server).engine().accounts();
        let info = accounts.account_info_of(&self.meta_of(server).facts.assignments, "A");
        let total = info.expect("the account").total;
        total.memory + total.storage
    }

    /// Waits for five minutes at most until each stream, each log and the rest are within their bounds.
    pub(crate) fn assert_bounded_at_rest(&mut self) {
        let until = self.now.saturating_add(std::time::Duration::from_secs(300));
        while let Some(excess) = self.enabled_servers().find_map(|server| self.excess_on(server)) {
            assert!(self.now < until, "{excess}");
            self.seconds(2);
        }
    }

    /// The running servers that have not left the cluster's JetStream.
    fn enabled_servers(&self) -> std::vec::IntoIter<usize> {
        let is_enabled = |server: &usize| {
            self.runs(*server) && self.running(*server).disabled_reason().is_none()
        };
        Vec::from_iter((0..self.servers()).filter(is_enabled)).into_iter()
    }

    /// Describes a directory of a server that takes more than its bound.
    fn excess_on(&self, server: usize) -> Option<String> {
        let mut bounds = Vec::new();
        for stream in self.meta_of(server).facts.assignments.all() {
            let name = stream.assignment.name();
            let engine = self.shards(server)[self.holder(server, name)].engine();
            let Some(stream) = engine.hosted("A", name).and_then(|id| engine.stream(id)) else {
                continue;
            };
            let last_block = block_size_for(stream.config(), 0, false).min(LAST_BLOCK_BYTES);
            let live = 2 * stream.state().bytes + 60 * stream.state().messages;
            bounds.push((format!("/js/A/streams/{name}"), live + last_block + METADATA_BYTES));
        }
        for log in self.stored_logs(server) {
            bounds.push((format!("{LOGS}/{log}"), LOG_BYTES + METADATA_BYTES));
        }
        bounds.push(("/js/.snap-staging/damaged-journal".to_owned(), DAMAGED_JOURNAL_BYTES));
        bounds.push(("/js".to_owned(), SERVER_BYTES));

        let mut files = entries(self.disk(server), Path::new("/js"));
        bounds.into_iter().find_map(|(dir, bound)| {
            let own: Vec<_> = files.extract_if(.., |(path, _)| path.starts_with(&dir)).collect();
            let used: u64 = own.iter().map(|(_, len)| len).sum();
            (used > bound).then(|| format!("server {server} has {used} of {bound} bytes: {own:?}"))
        })
    }

    /// Deletes every stream, and asserts that no server keeps a file or an entry of a table for a
    /// stream, a consumer or their logs.
    fn assert_deletion_leaves_nothing(&mut self) {
        let tables = |cluster: &TestCluster| -> Vec<String> {
            cluster
                .enabled_servers()
                .flat_map(|server| cluster.tables_with_assets(server))
                .collect()
        };
        for _ in 0..240 {
            let leader = self.leading("");
            let streams = self.meta_of(leader).facts.assignments.all();
            let names: Vec<String> = streams.map(|it| it.assignment.name().to_owned()).collect();
            if names.is_empty() && self.files_of_assets().is_empty() && tables(self).is_empty() {
                return;
            }
            for name in names {
                self.publish(leader, &format!("$JS.API.STREAM.DELETE.{name}"), "nobody", "", "");
            }
            self.run_for(std::time::Duration::from_millis(500));
        }
        panic!("these stay: {:#?} {:#?}", self.files_of_assets(), tables(self));
    }

    /// What the members of the cluster have on their disks for streams and consumers.
    fn files_of_assets(&self) -> Vec<(usize, PathBuf)> {
        let is_of_asset = |path: &Path| {
            let is_log = path.starts_with(LOGS) && path.to_string_lossy().contains("-R");
            // An account's empty directories, such as `streams`, may stay.
            is_log || path.strip_prefix("/js/A").is_ok_and(|rest| rest.iter().count() > 1)
        };

        let mut found = Vec::new();
        for server in self.enabled_servers() {
            let all = entries(self.disk(server), Path::new("/js")).into_iter();
            found.extend(all.filter(|it| is_of_asset(&it.0)).map(|(path, _)| (server, path)));
        }
        found
    }

    /// Stores messages of 100 kB.
    fn send_large(&mut self, subject: &str, count: usize) {
        let acks = self.send_all(&vec![(subject, "", "x".repeat(100_000).as_str()); count]);
        assert_eq!(acks.iter().filter(|ack| error_code(ack) == 0).count(), count);
    }

    /// Asserts that no server has more than `bytes` bytes below `dir`.
    fn assert_holds_at_most(&self, dir: &str, bytes: u64) {
        for server in 0..self.servers() {
            let mut files = entries(self.disk(server), Path::new(dir));
            let used: u64 = files.iter().map(|(_, len)| len).sum();
            files.retain(|(_, len)| *len > 10_000);
            assert!(used <= bytes, "server {server} has {used} bytes: {files:#?}");
        }
    }
}

/// Regression test: a log that a snapshot had replaced stayed on the disk until the next snapshot.
#[test]
#[ignore = "long"]
fn an_idle_queue_uses_little_more_disk_space_than_its_waiting_jobs() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "filter_subject": "s.passes" }));
    cluster.send_large("s.stays", 2);
    for _ in 0..6 {
        cluster.send_large("s.passes", 10);
        assert_eq!(cluster.consume("c", 10).len(), 10);
    }

    cluster.seconds(300);
    cluster.assert_holds_at_most("/js", 400_000);
    cluster.assert_space_comes_back();
}

/// Regression test: the blocks stayed until the next snapshot synced the store.
#[test]
#[ignore = "long"]
fn a_partial_purge_frees_the_disks_at_once() {
    let mut cluster = TestCluster::with_stream(json!({ "max_bytes": 14 << 20 }));
    cluster.send_large("s.a", 60);
    cluster.api(0, "STREAM.PURGE.S", r#"{"keep":2}"#);
    cluster.seconds(3);
    cluster.assert_holds_at_most("/js/A", 400_000);
}

/// Creates, uses and deletes streams and consumers with new names in each round. Returns the number
/// of allocations that the servers then hold. Each entry that a table has leaked adds at least its
/// share of a tree node.
fn allocations_after(mut cluster: TestCluster, rounds: usize) -> i64 {
    let replicas = cluster.servers();
    for round in 0..rounds {
        for (storage, replicas) in [("file", replicas), ("memory", replicas), ("file", 1)] {
            let name = format!("{storage}{replicas}-{round:03}");
            cluster
                .add_stream(json!({ "name": name, "storage": storage, "num_replicas": replicas }));
            let config = json!({ "durable_name": name, "ack_policy": "explicit" });
            let request = json!({ "stream_name": name, "config": config }).to_string();
            cluster.api(0, &format!("CONSUMER.CREATE.{name}.{name}"), &request);
            cluster.ask(0, &name, "job").expect("an acknowledgement");
            let pull = format!("$JS.API.CONSUMER.MSG.NEXT.{name}.{name}");
            let worker = cluster.subscribe(0, "_INBOX.worker");
            cluster.publish(0, &pull, "_INBOX.worker", "", "2");
            cluster.seconds(1);
            assert_eq!(cluster.take(worker).len(), 1, "deliveries");
            if round % 2 == 0 {
                cluster.api(0, &format!("CONSUMER.DELETE.{name}.{name}"), "");
            }
            cluster.api(0, &format!("STREAM.DELETE.{name}"), "");
            // Unsubscribe, because the pull request's owner keeps its memory for as long as the
            // subscription exists.
            cluster.unsubscribe(worker);
        }
    }
    cluster.seconds(200);
    assert_eq!(cluster.files_of_assets(), []);

    let end_servers = || (0..replicas).for_each(|server| cluster.kill(server, false));
    let measured = allocation_counter::measure(end_servers);
    -measured.count_current
}

#[test]
#[ignore = "long"]
fn deleted_streams_and_consumers_leave_nothing_in_memory() {
    for start in [TestCluster::standalone, || TestCluster::new(3)] {
        let (few, many) = (allocations_after(start(), 6), allocations_after(start(), 30));
        assert!(few > 0 && many <= few + 5, "{few} allocations, and then {many}");
    }
}

/// Regression test: the power loss had undone some writes, and their space had since been used up,
/// so the replay of the journal found no space.
#[test]
fn a_single_server_starts_on_a_disk_that_has_filled_since_a_power_loss() {
    let mut cluster = TestCluster::standalone();
    cluster.add_stream(json!({ "num_replicas": 1 }));
    let disk = cluster.synced_disk(0).clone();
    disk.set_reports_room(true);
    // Each message is small enough to be synced only in the journal.
    for _ in 0..10 {
        assert_eq!(error_code(&cluster.send("s.a", "", &"x".repeat(30_000))), 0);
    }

    cluster.kill(0, false);
    let block = disk.open(Path::new("/js/A/streams/S/msgs/1.blk"), OpenMode::ReadWrite);
    block.and_then(|block| block.set_len(0)).expect("its writes are undone");
    disk.fill_up();

    cluster.start(0);
    assert!(cluster.runs(0));
    assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["messages"], 10);
}
