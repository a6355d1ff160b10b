//! Faults that strike while servers recover from an earlier fault.
//!
//! The faults hit all servers, because an intact replica would hide the loss by repairing it.
//! Clients pause meanwhile, because their next write would sync the files that recovery has left
//! unsynced.

use crate::shard::tests::test_cluster::TestCluster;
use jetstream::shard::Settings;
use jetstream_disk::{
    Disk, Fault, JOURNAL_DIR, OpenMode, SimDisk, remove_dir_if_exists, remove_file_if_exists,
    written_len,
};
use jetstream_store::file::encryption::{Cipher, EncryptionConfig};
use jetstream_store::keys::Keys;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

const KEY: &str = "key";
const STORE: &str = "/js";
const LOGS: &str = "/js/$SYS/_js_";
/// Long enough for an election and a replay.
const RECOVERY: Duration = Duration::from_millis(1_500);

/// Turns on encryption at rest.
pub(super) fn encrypt(settings: &mut Settings) {
    settings.keys =
        Some(Keys { current: KEY.into(), previous: String::new(), cipher: Cipher::ChaCha });
}

/// Opens the key files of the clients' streams after [`encrypt`].
pub(super) fn encryption() -> EncryptionConfig {
    EncryptionConfig::new(KEY, "A", Cipher::ChaCha)
}

/// Streams that are created and filled just before an outage. Their keys and their full blocks are
/// then in the page cache only, whereas the clients' small messages never fill a block.
#[derive(Default)]
pub(super) struct FreshStreams {
    /// The acknowledged payloads of each stream, by sequence.
    acknowledged: BTreeMap<String, BTreeMap<u64, String>>,
}

impl FreshStreams {
    /// Adds a stream and fills a few of its blocks. Records only the messages that the cluster
    /// acknowledges in time.
    pub(super) fn add(&mut self, cluster: &mut TestCluster) {
        let name = format!("FRESH{}", self.acknowledged.len());
        let acknowledged = self.acknowledged.entry(name.clone()).or_default();
        // A limit this small results in blocks of 32 kB.
        let config =
            json!({ "name": name, "num_replicas": 3, "max_bytes": 120_000, "discard": "new" });
        let (reply, payload) = (format!("acks.{name}"), "x".repeat(17_000));
        let inbox = cluster.subscribe(0, &reply);
        for round in 0..20 {
            if acknowledged.is_empty() && round % 5 == 0 {
                let subject = format!("$JS.API.STREAM.CREATE.{name}");
                cluster.publish(0, &subject, "nobody", "", &config.to_string());
            }
            cluster.publish(0, &name, &reply, "", &payload);
            cluster.run_for(Duration::from_millis(100));
            for (_, ack) in cluster.take_routed(inbox) {
                let ack: Value = serde_json::from_slice(&ack.payload).unwrap_or_default();
                let sequence = if ack["error"].is_null() { ack["seq"].as_u64() } else { None };
                acknowledged.extend(sequence.map(|sequence| (sequence, payload.clone())));
            }
            if acknowledged.len() >= 4 {
                return;
            }
        }
    }

    /// Returns an error unless all replicas have every acknowledged message.
    pub(super) fn check_end(&self, cluster: &mut TestCluster) -> Result<(), String> {
        for (name, acknowledged) in self.acknowledged.iter().filter(|(_, acks)| !acks.is_empty()) {
            let stored = cluster.common_content(name)?;
            if let Some(lost) =
                acknowledged.keys().find(|it| stored.get(it) != acknowledged.get(it))
            {
                return Err(format!("{name} has lost sequence {lost}"));
            }
        }
        Ok(())
    }
}

/// Kills and starts all servers two or three times in a row. Some starts find a full disk, and some
/// crash at a random disk call.
pub(super) fn repeat_outages(cluster: &mut TestCluster, random: &mut Random) {
    let last = 1 + random.below(2);
    for outage in 0..=last {
        let is_clean = outage > 0 && random.below(3) > 0;
        let loses_power = outage == last || random.below(3) == 0;
        cluster.record(&format!("outage: clean stop {is_clean}, power loss {loses_power}"));
        for server in 0..cluster.servers() {
            if is_clean {
                cluster.stop(server);
            }
            cluster.kill(server, loses_power);
            cluster.disk(server).kill_process();
        }
        let is_full = random.below(4) == 0;
        for server in 0..cluster.servers() {
            let disk = cluster.disk(server).clone();
            if is_full {
                disk.fill_up();
            } else if outage < last && random.below(3) == 0 {
                disk.set_fault(disk.calls() + random.below(200), Fault::Crash);
            }
            cluster.start(server);
            disk.set_capacity(None);
            if is_full && !cluster.runs(server) {
                // The disk was too full to replay the journal, so the server refused to start.
                // Start it again now that there is room.
                cluster.start(server);
            }
        }
        if outage < last {
            run_until_crashes(cluster, random.duration(2 * RECOVERY));
        }
    }
}

/// Advances the time, and kills each server whose disk has reached its [`Fault::Crash`].
fn run_until_crashes(cluster: &mut TestCluster, duration: Duration) {
    let until = cluster.now.saturating_add(duration);
    while cluster.now < until {
        cluster.run_for(Duration::from_millis(25));
        for server in 0..cluster.servers() {
            if cluster.disk(server).is_crashed() {
                cluster.kill(server, false);
            }
        }
    }
}

/// Cuts the power of all servers, and flips a bit near the end of the journal or of each log of the
/// server `damaged`. That server starts first, together with `lagging`. The caller starts the other
/// servers.
pub(super) fn damage_log_tail(
    cluster: &mut TestCluster,
    damaged: usize,
    lagging: usize,
    random: &mut Random,
) {
    (0..cluster.servers()).for_each(|server| cluster.kill(server, true));
    let disk = cluster.disk(damaged).clone();
    let files = if random.below(2) == 0 {
        children(&disk, &Path::new(STORE).join(JOURNAL_DIR))
    } else {
        let groups = children(&disk, Path::new(LOGS));
        let files = groups.iter().flat_map(|group| children(&disk, &group.join("msgs")));
        files.filter(|file| file.extension().is_some_and(|suffix| suffix == "blk")).collect()
    };
    for file in files {
        let len = written_len(&disk.read(&file).expect("it was listed")) as u64;
        let offset = len.saturating_sub(1 + random.below(1_500));
        disk.flip_bit(&file, offset as usize, random.below(8) as u8);
        cluster.record(&format!("flipped a bit at {offset} of {len} in {}", file.display()));
    }
    cluster.start(damaged);
    cluster.start(lagging);
    cluster.run_for(RECOVERY);
}

/// Kills all servers, and starts them without the journal and marks, which Go servers do not read.
pub(super) fn restart_without_journal(cluster: &mut TestCluster) {
    for server in 0..cluster.servers() {
        cluster.kill(server, false);
        let disk = cluster.disk(server);
        remove_dir_if_exists(disk, &Path::new(STORE).join(JOURNAL_DIR)).expect("the disk works");
        for group in children(disk, Path::new(LOGS)) {
            remove_file_if_exists(disk, &group.join("mark.idx")).expect("the disk works");
        }
    }
    (0..cluster.servers()).for_each(|server| cluster.start(server));
}

fn children(disk: &SimDisk, dir: &Path) -> Vec<PathBuf> {
    disk.list(dir).unwrap_or_default().iter().map(|entry| dir.join(&entry.name)).collect()
}

/// Regression test: logs were opened without the entries that only the journal had.
#[test]
#[ignore = "long"]
fn a_server_does_not_start_before_it_has_room_to_replay_its_journal() {
    let mut cluster = TestCluster::new(3);
    for name in ["S", "T"] {
        let config = json!({ "name": name, "num_replicas": 3 });
        cluster.api(0, &format!("STREAM.CREATE.{name}"), &config.to_string());
    }
    cluster.run_for(Duration::from_secs(20));
    let mut synced = Vec::new();
    for disk in [0, 1, 2].map(|server| cluster.disk(server).clone()) {
        for group in children(&disk, Path::new(LOGS)) {
            let block = disk.open(&group.join("msgs/1.blk"), OpenMode::ReadWrite).ok();
            synced.extend(block.map(|block| (block.len().expect("a length"), block)));
        }
    }
    for name in ["S", "T"] {
        cluster.publish(0, name, "nobody", "", "kept");
    }
    cluster.run_for(Duration::from_millis(10));
    (0..3).for_each(|server| cluster.kill(server, false));
    synced.iter().for_each(|(len, block)| block.set_len(*len).expect("cut"));
    for server in 0..3 {
        cluster.disk(server).fill_up();
        cluster.start(server);
        assert!(!cluster.runs(server));
        cluster.disk(server).set_capacity(None);
        cluster.start(server);
    }
    assert!(cluster.log().contains("from the journal"), "{}", cluster.log());
    cluster.run_for(Duration::from_secs(30));
    for name in ["S", "T"] {
        assert_eq!(cluster.common_content(name), Ok(BTreeMap::from([(1, "kept".to_owned())])));
    }
}
