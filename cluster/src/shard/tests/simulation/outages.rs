//! Outages of servers, routes and disks, as the background of the simulations in this folder. The
//! swarm test has the faults that damage files or strike during a recovery.
//!
//! Each seed uses a random subset of the outages, because with all of them at once nothing would
//! make progress. Only one server, the *unlucky* server, ever loses acknowledged data, because
//! durability is guaranteed only while a majority keeps its data.

use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::guarantees::Commit;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outage {
    Kill,
    PowerLoss,
    PowerLossEverywhere,
    Restart,
    Isolation,
    CutLink,
    LostMessages,
    SlowDisk,
    FullDisk,
    WipedDisk,
}

const ALL: [Outage; 10] = {
    use Outage::*;
    [
        Kill,
        PowerLoss,
        PowerLossEverywhere,
        Restart,
        Isolation,
        CutLink,
        LostMessages,
        SlowDisk,
        FullDisk,
        WipedDisk,
    ]
};

const USUAL_JOB: Duration = Duration::from_millis(4);

pub(super) struct Outages {
    random: Random,
    chosen: Vec<Outage>,
    unlucky: usize,
    /// Only the unlucky server ever stops, so a stream in memory must survive.
    pub spares_memory: bool,
    /// The servers have a `sync_interval`, so only the unlucky server ever loses power.
    pub syncs_late: bool,
    /// The outages that are still active, each with its end time and its server.
    lasting: Vec<(Timestamp, Outage, usize)>,
}

impl Outages {
    pub(super) fn choose(servers: usize, mut random: Random) -> Outages {
        let spares_memory = random.below(6) == 0;
        let mut chosen =
            Vec::from_iter((0..4).map(|_| ALL[random.below(ALL.len() as u64) as usize]));
        chosen.retain(|outage| !spares_memory || *outage != Outage::PowerLossEverywhere);
        chosen.push(Outage::Kill);
        let unlucky = random.below(servers as u64) as usize;
        Outages { random, chosen, unlucky, spares_memory, syncs_late: false, lasting: Vec::new() }
    }

    /// For every fifth seed, restarts the servers with a `sync_interval`.
    pub(super) fn choose_sync_interval(&mut self, seed: u64, cluster: &mut TestCluster) {
        if seed % 5 == 1 {
            self.use_sync_interval(cluster);
        }
    }

    /// Restarts the servers with a `sync_interval`.
    pub(super) fn use_sync_interval(&mut self, cluster: &mut TestCluster) {
        self.syncs_late = true;
        self.chosen.retain(|outage| *outage != Outage::PowerLossEverywhere);
        for server in 0..cluster.servers() {
            cluster.profiles[server].configure =
                |settings| settings.guarantees.commit = Commit::Lazy(Duration::from_secs(2));
            cluster.stop(server);
            cluster.start(server);
        }
        cluster.converge();
    }

    /// Leaves out the outages that destroy acknowledged data, which a single replica cannot
    /// survive.
    pub(super) fn keep_synced_data(&mut self) {
        self.chosen.retain(|it| *it != Outage::WipedDisk);
        self.chosen.retain(|it| !self.syncs_late || *it != Outage::PowerLoss);
    }

    /// Makes messages and jobs take time.
    pub(super) fn begin(&mut self, cluster: &mut TestCluster) {
        let job_time = (0..cluster.servers()).map(|server| (server, USUAL_JOB)).collect();
        let transit = cluster.transit();
        transit.random = Random::new(self.random.next());
        transit.delay = Duration::from_millis([1, 5, 25][self.random.below(3) as usize]);
        transit.job_time = job_time;
    }

    /// Ends the outages whose time is over, and now and then begins another one.
    pub(super) fn strike(&mut self, cluster: &mut TestCluster) {
        while let Some(due) = self.lasting.iter().position(|(end, ..)| *end <= cluster.now) {
            let (_, outage, server) = self.lasting.remove(due);
            self.end(cluster, outage, server);
        }
        if self.lasting.len() >= 2 || self.random.below(25) > 0 {
            return;
        }

        let outage = self.chosen[self.random.below(self.chosen.len() as u64) as usize];
        let loses_data = match outage {
            Outage::WipedDisk => true,
            Outage::PowerLoss => self.spares_memory || self.syncs_late,
            Outage::Kill | Outage::Restart | Outage::FullDisk => self.spares_memory,
            _ => false,
        };
        let any = self.random.below(cluster.servers() as u64) as usize;
        let server = if loses_data { self.unlucky } else { any };
        if cluster.runs(server) && !self.affects(server) {
            start(cluster, outage, server, &mut self.random);
            let length = self.random.duration(Duration::from_millis(2_500));
            self.lasting.push((cluster.now.saturating_add(length), outage, server));
        }
    }

    /// Ends all outages.
    pub(super) fn heal(&mut self, cluster: &mut TestCluster) {
        while let Some((_, outage, server)) = self.lasting.pop() {
            self.end(cluster, outage, server);
        }
    }

    fn affects(&self, server: usize) -> bool {
        self.lasting.iter().any(|(.., other)| *other == server)
    }

    fn end(&mut self, cluster: &mut TestCluster, outage: Outage, server: usize) {
        cluster.record(&format!("end of {outage:?} of {server}"));
        match outage {
            Outage::Isolation => cluster.cut_off(server, false),
            Outage::CutLink => cluster.transit().cuts.clear(),
            Outage::LostMessages => cluster.transit().loss = 0,
            Outage::SlowDisk => _ = cluster.transit().job_time.insert(server, USUAL_JOB),
            Outage::FullDisk => cluster.disk(server).set_capacity(None),
            _ => {}
        }
        // A server that lost power together with all others starts only when its own outage is over
        // too.
        for server in 0..cluster.servers() {
            if !cluster.runs(server) && !self.affects(server) {
                // Nothing on the disk depends on the number of shards.
                cluster.profiles[server].shards = 1 + self.random.below(3) as usize;
                cluster.start(server);
            }
        }
    }
}

fn start(cluster: &mut TestCluster, outage: Outage, server: usize, random: &mut Random) {
    cluster.record(&format!("{outage:?} of {server}"));
    match outage {
        Outage::Kill => cluster.kill(server, false),
        Outage::PowerLoss => cluster.kill(server, true),
        Outage::PowerLossEverywhere => (0..cluster.servers()).for_each(|it| cluster.kill(it, true)),
        Outage::Restart => cluster.stop(server),
        Outage::Isolation => cluster.cut_off(server, true),
        Outage::CutLink => {
            let other = (server + 1) % cluster.servers();
            cluster.transit().cuts.insert((server.min(other), server.max(other)));
        }
        Outage::LostMessages => cluster.transit().loss = 10 + random.below(100),
        Outage::SlowDisk => {
            cluster.transit().job_time.insert(server, Duration::from_millis(600));
        }
        // Fill the first server's disk without a checkpoint, so that its journal still has space to
        // release.
        Outage::FullDisk if server == 0 => cluster.disk(server).fill_up(),
        Outage::FullDisk => cluster.synced_disk(server).fill_up(),
        Outage::WipedDisk => cluster.wipe(server),
    }
}
