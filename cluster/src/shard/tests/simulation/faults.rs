//! The faults of a run. Each seed uses a random subset of the faults, because with all faults at
//! once nothing would make progress.
//!
//! Only one server, the *unlucky* server, ever loses data that it has synced, because durability is
//! guaranteed only while a majority keeps its disks.

use super::{Coverage, recovery};
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use jetstream_api::guarantees::Commit;
use jetstream_disk::{Disk, Fault as DiskFault, SimDisk};
use jetstream_store::file::record::{NamedHash, Record};
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use std::path::Path;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Kill,
    PowerLoss,
    PowerLossEverywhere,
    PowerLossInAWrite,
    Restart,
    Isolation,
    CutLink,
    LostMessages,
    SlowDisk,
    FullDisk,
    WipedDisk,
    FlippedBit,
    StepDown,
    RepeatedOutage,
    DamagedLogTail,
    KillWithoutJournal,
}

impl Fault {
    /// Returns whether the fault stops and starts all servers itself, so that no other fault may be
    /// in progress.
    fn is_exclusive(self) -> bool {
        matches!(self, Fault::RepeatedOutage | Fault::DamagedLogTail | Fault::KillWithoutJournal)
    }
}

const ALL: [Fault; 16] = {
    use Fault::*;
    [
        Kill,
        PowerLoss,
        PowerLossEverywhere,
        PowerLossInAWrite,
        Restart,
        Isolation,
        CutLink,
        LostMessages,
        SlowDisk,
        FullDisk,
        WipedDisk,
        FlippedBit,
        StepDown,
        RepeatedOutage,
        DamagedLogTail,
        KillWithoutJournal,
    ]
};

/// The names of the faults in the coverage, in the order of [`ALL`].
pub(super) const NAMES: [&str; 16] = [
    "kill",
    "power loss",
    "power loss everywhere",
    "power loss in a write",
    "restart",
    "isolation",
    "cut link",
    "lost messages",
    "slow disk",
    "full disk",
    "wiped disk",
    "flipped bit",
    "step-down",
    "repeated outage",
    "damaged log tail",
    "kill without journal",
];

/// Five servers: the first three have the tag `low`, the last three `high`.
pub(super) fn profiles() -> Vec<Profile> {
    let tags: [&[&str]; 5] = [&["low"], &["low"], &["low", "high"], &["high"], &["high"]];
    let profile = |tags: &[&str]| Profile {
        tags: tags.iter().map(ToString::to_string).collect(),
        ..Profile::default()
    };
    tags.map(profile).into()
}

const USUAL_JOB: Duration = Duration::from_millis(4);

pub(super) struct Faults {
    random: Random,
    servers: usize,
    chosen: Vec<Fault>,
    unlucky: usize,
    /// Only the unlucky server ever stops, so a stream in memory must survive.
    spares_memory: bool,
    /// Whether the servers have a `sync_interval`. In that case, only the unlucky server ever loses
    /// power.
    syncs_late: bool,
    /// The faults that are still active, each with its end time and its server.
    lasting: Vec<(Timestamp, Fault, usize)>,
    fresh_streams: recovery::FreshStreams,
}

impl Faults {
    pub(super) fn choose(servers: usize, mut random: Random) -> Faults {
        let spares_memory = random.below(6) == 0;
        let mut chosen: Vec<Fault> =
            (0..4).map(|_| ALL[random.below(ALL.len() as u64) as usize]).collect();
        chosen.retain(|fault| {
            !spares_memory || !(*fault == Fault::PowerLossEverywhere || fault.is_exclusive())
        });
        chosen.push(Fault::Kill);
        let unlucky = random.below(servers as u64) as usize;
        Faults {
            random,
            servers,
            chosen,
            unlucky,
            spares_memory,
            syncs_late: false,
            lasting: Vec::new(),
            fresh_streams: recovery::FreshStreams::default(),
        }
    }

    /// For every fifth seed, restarts the servers with a `sync_interval`. Nothing may be lost then
    /// either, while a majority keeps its power.
    pub(super) fn choose_sync_interval(&mut self, seed: u64, cluster: &mut TestCluster) {
        if seed % 5 == 1 {
            self.use_sync_interval(cluster);
        }
    }

    /// Restarts the servers with a `sync_interval`.
    pub(super) fn use_sync_interval(&mut self, cluster: &mut TestCluster) {
        self.syncs_late = true;
        self.chosen.retain(|fault| {
            !matches!(
                fault,
                Fault::PowerLossEverywhere | Fault::RepeatedOutage | Fault::DamagedLogTail
            )
        });
        for server in 0..self.servers {
            cluster.profiles[server].configure =
                |settings| settings.guarantees.commit = Commit::Lazy(Duration::from_secs(2));
            cluster.stop(server);
            cluster.start(server);
        }
        cluster.converge();
    }

    pub(super) fn syncs_late(&self) -> bool {
        self.syncs_late
    }

    pub(super) fn spares_memory(&self) -> bool {
        self.spares_memory
    }

    /// Makes messages and jobs take time.
    pub(super) fn begin(&mut self, cluster: &mut TestCluster) {
        let transit = cluster.transit();
        transit.random = Random::new(self.random.next());
        transit.delay = Duration::from_millis([1, 5, 25][self.random.below(3) as usize]);
        transit.job_time = (0..self.servers).map(|server| (server, USUAL_JOB)).collect();
        if cluster.profiles[0].is_like_go {
            // Make the jobs of the simulated Go server instantaneous, because a Go server
            // acknowledges an entry without waiting for a sync.
            cluster.transit().job_time.remove(&0);
        }
    }

    /// Ends the faults whose time is over, and now and then begins another one.
    pub(super) fn strike(&mut self, cluster: &mut TestCluster, coverage: &mut Coverage) {
        for (end, fault, server) in std::mem::take(&mut self.lasting) {
            if fault == Fault::PowerLossInAWrite && cluster.disk(server).is_crashed() {
                cluster.kill(server, true);
            }
            if end <= cluster.now {
                self.end(cluster, fault, server);
            } else {
                self.lasting.push((end, fault, server));
            }
        }
        let is_excluded = self.lasting.iter().any(|(_, fault, _)| fault.is_exclusive());
        if is_excluded || self.lasting.len() >= 2 || self.random.below(25) > 0 {
            return;
        }
        let fault = self.chosen[self.random.below(self.chosen.len() as u64) as usize];
        if fault.is_exclusive() {
            self.heal(cluster);
        }
        let stops = matches!(
            fault,
            Fault::Kill
                | Fault::PowerLoss
                | Fault::PowerLossInAWrite
                | Fault::Restart
                | Fault::FullDisk
        );
        let loses = matches!(fault, Fault::WipedDisk | Fault::FlippedBit)
            || (stops && self.spares_memory)
            || (self.syncs_late && matches!(fault, Fault::PowerLoss | Fault::PowerLossInAWrite));
        let server =
            if loses { self.unlucky } else { self.random.below(self.servers as u64) as usize };
        if cluster.runs(server) && self.lasting.iter().all(|(.., other)| *other != server) {
            cluster.record(&format!("{fault:?} of {server}"));
            *coverage.entry(NAMES[fault as usize]).or_default() += 1;
            self.start(cluster, fault, server);
            let end =
                cluster.now.saturating_add(self.random.duration(Duration::from_millis(2_500)));
            self.lasting.push((end, fault, server));
        }
    }

    /// The server that misses the entries which [`Fault::DamagedLogTail`] damages.
    fn lagging(&self) -> usize {
        (self.unlucky + 1) % self.servers
    }

    fn start(&mut self, cluster: &mut TestCluster, fault: Fault, server: usize) {
        match fault {
            Fault::Kill => cluster.kill(server, false),
            Fault::PowerLoss => {
                if self.syncs_late {
                    cluster.write_back(server, &[], |_| self.random.below(2) == 0);
                }
                cluster.kill(server, true);
            }
            Fault::PowerLossEverywhere => {
                (0..self.servers).for_each(|server| cluster.kill(server, true))
            }
            Fault::PowerLossInAWrite => {
                let disk = cluster.disk(server);
                disk.set_fault(disk.calls() + self.random.below(60), DiskFault::Crash);
            }
            Fault::Restart => cluster.stop(server),
            Fault::RepeatedOutage => {
                self.fresh_streams.add(cluster);
                recovery::repeat_outages(cluster, &mut self.random);
            }
            Fault::DamagedLogTail => cluster.kill(self.lagging(), false),
            Fault::KillWithoutJournal => recovery::restart_without_journal(cluster),
            Fault::Isolation => cluster.cut_off(server, true),
            Fault::CutLink => {
                let other = (server + 1) % self.servers;
                cluster.transit().cuts.insert((server.min(other), server.max(other)));
            }
            Fault::LostMessages => cluster.transit().loss = 10 + self.random.below(100),
            Fault::SlowDisk => {
                cluster.transit().job_time.insert(server, Duration::from_millis(600));
            }
            // Fill the first server's disk without a checkpoint, so that its journal still has
            // space to release.
            Fault::FullDisk if server == 0 => cluster.disk(server).fill_up(),
            Fault::FullDisk => cluster.synced_disk(server).fill_up(),
            Fault::WipedDisk => cluster.wipe(server),
            Fault::FlippedBit => {
                let stream = ["LOG", "KV", "QUEUE"][self.random.below(3) as usize];
                flip_detectable_bit(cluster.disk(server), stream, &mut self.random);
            }
            Fault::StepDown => {
                let calls = [
                    "STREAM.LEADER.STEPDOWN.LOG",
                    "STREAM.LEADER.STEPDOWN.KV",
                    "STREAM.LEADER.STEPDOWN.QUEUE",
                    "CONSUMER.LEADER.STEPDOWN.LOG.c",
                    "CONSUMER.LEADER.STEPDOWN.QUEUE.c",
                ];
                for call in calls {
                    cluster.publish(server, &format!("$JS.API.{call}"), "nobody", "", "");
                }
            }
        }
    }

    fn end(&mut self, cluster: &mut TestCluster, fault: Fault, server: usize) {
        cluster.record(&format!("end of {fault:?} of {server}"));
        match fault {
            Fault::Isolation => cluster.cut_off(server, false),
            Fault::CutLink => cluster.transit().cuts.clear(),
            Fault::DamagedLogTail => {
                recovery::damage_log_tail(cluster, self.unlucky, self.lagging(), &mut self.random);
            }
            Fault::LostMessages => cluster.transit().loss = 0,
            Fault::SlowDisk => drop(cluster.transit().job_time.insert(server, USUAL_JOB)),
            Fault::FullDisk => cluster.disk(server).set_capacity(None),
            Fault::PowerLossInAWrite if cluster.disk(server).is_crashed() => {
                cluster.kill(server, true)
            }
            Fault::PowerLossInAWrite => cluster.disk(server).clear_faults(),
            _ => {}
        }
        // A server that lost power together with all others starts only when its own fault is over
        // too.
        for server in 0..self.servers {
            let is_held = self.lasting.iter().any(|(.., other)| *other == server);
            if !cluster.runs(server) && !is_held {
                cluster.disk(server).set_capacity(None);
                cluster.disk(server).clear_faults();
                // Restart with a random number of shards, because nothing on the disk depends on
                // that number.
                cluster.profiles[server].shards = 1 + self.random.below(3) as usize;
                cluster.start(server);
            }
        }
    }

    /// Returns an error unless the streams that faults have created are complete.
    pub(super) fn check_end(&self, cluster: &mut TestCluster) -> Result<(), String> {
        self.fresh_streams.check_end(cluster)
    }

    /// Leaves out the faults that destroy acknowledged data, which a single replica cannot
    /// survive.
    pub(super) fn keep_synced_data(&mut self) {
        self.chosen.retain(|fault| {
            !matches!(fault, Fault::WipedDisk | Fault::FlippedBit | Fault::DamagedLogTail)
        });
        if self.syncs_late {
            self.chosen.retain(|it| !matches!(it, Fault::PowerLoss | Fault::PowerLossInAWrite));
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self, cluster: &mut TestCluster) {
        while let Some((_, fault, server)) = self.lasting.pop() {
            self.end(cluster, fault, server);
        }
    }
}

/// Flips a random bit of a stream's first block, unless that yields another valid record. Such a
/// flip changes the length of a subject or header, and no server repairs that change
/// (docs/limitations.md).
fn flip_detectable_bit(disk: &SimDisk, stream: &str, random: &mut Random) {
    let block = Path::new("/js/A/streams").join(stream).join("msgs/1.blk");
    let mut content = disk.read(&block).unwrap_or_default();
    let offset = random.below(content.len().max(1) as u64) as usize;
    let bit = random.below(8) as u8;
    let Some(byte) = content.get_mut(offset) else { return };
    *byte ^= 1 << bit;

    if let Ok(file) = disk.read(&block.with_extension("key"))
        && let Ok((key, _)) = recovery::encryption().open_key_file(&format!("{stream}:1"), &file)
    {
        key.apply_keystream(&mut content, 0);
    }
    let hash = NamedHash::for_block(stream, 1);
    let is_undetectable = (0..=offset).any(|start| {
        Record::read(&content[start..], &hash).is_ok_and(|it| offset < start + it.header.start)
    });
    if !is_undetectable {
        disk.flip_bit(&block, offset, bit);
    }
}
