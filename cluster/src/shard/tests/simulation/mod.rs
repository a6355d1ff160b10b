//! Simulates whole servers from one seed: real engines and stores on simulated disks, under a random
//! subset of the [`outages`]. Each module has clients that check what the swarm test does not.
//!
//! `SEEDS=200..300` chooses the seeds. A failure prints its seed, the end of the servers' logs (all
//! of them with `SIMULATION_LOG=1`).

mod clocks;
mod deadlines;
mod idle;
mod liveness;
mod outages;
mod power_cuts;
mod recovery;
mod replay;
mod space;
mod transfers;

use super::test_cluster::TestCluster;
use cluster_raft::Parameters;
use cluster_replication::settings::Compaction;
use cluster_replication::settings::Scrub;
use cluster_replication::settings::Settings;
use jetstream_util::random::Random;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// The time between two rounds of the clients.
const ROUND: Duration = Duration::from_millis(25);
/// Rounds with faults.
const ROUNDS: u32 = 320;
/// Within this time after healing, every client must have finished and all replicas must be equal.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// How often each rare event has happened.
type Coverage = BTreeMap<&'static str, u64>;

/// Small timers and thresholds, so that elections, snapshots and catch-ups happen within a
/// simulated second.
fn settings(random: &mut Random) -> Settings {
    let ms = Duration::from_millis;
    let raft = Parameters {
        election_timeout: (ms(500), ms(1_100)),
        campaign_timeout: (ms(20), ms(160)),
        campaign_retry: ms(200),
        vote_repeat: ms(50),
        heartbeat: ms(150),
        quorum_check: ms(1_200),
        catch_up_stall: ms(300),
        inquiry: ms(1_500),
        // A batch may span entries.
        batch: (256 << 10, [2, 512][random.below(2) as usize]),
        ..Parameters::default()
    };
    let entries = [8, 40, 1_000][random.below(3) as usize];
    let compaction = Compaction {
        stream_entries: entries,
        consumer_operations: entries as usize,
        interval: Duration::from_secs(5),
        ..Compaction::default()
    };
    let scrub = Scrub { first_after: ms(3_000), pause: ms(2_000), ..Scrub::default() };
    Settings { raft, compaction, scrub, ..Settings::default() }
}

/// Returns an error while a stream or consumer is changing its peers.
fn check_peers(cluster: &TestCluster) -> Result<(), String> {
    cluster.meta_leader().ok_or("no meta leader")?;
    let mut groups = cluster.assignments().all().flat_map(|stream| {
        stream.consumers.values().map(|consumer| &consumer.group).chain([&stream.assignment.group])
    });
    groups.find(|group| group.desired.is_some()).map_or(Ok(()), |group| Err(format!("{group:?}")))
}

/// The assigned groups, and each server's member of them.
fn describe(cluster: &TestCluster) -> String {
    let mut lines = Vec::new();
    for stream in cluster.meta_leader().into_iter().flat_map(|_| cluster.assignments().all()) {
        let groups = stream
            .consumers
            .values()
            .map(|consumer| &consumer.group)
            .chain([&stream.assignment.group]);
        lines.extend(groups.map(|group| format!("{}: {group:?}", stream.assignment.name())));
    }
    for server in 0..cluster.servers() {
        let groups = cluster
            .shards(server)
            .iter()
            .flat_map(|shard| shard.group_reports(|_, _| true, cluster.true_now()));
        lines.extend(groups.flatten().map(|group| format!("[{server}] {group:?}")));
        lines.extend(
            cluster
                .runs(server)
                .then(|| format!("[{server}] health: {:?}", cluster.health_problem(server))),
        );
    }
    lines.join("\n")
}

/// Runs the checks of one seed. A failure shows the end of the servers' logs.
fn explaining(seed: u64, cluster: &mut TestCluster, checks: impl FnOnce(&mut TestCluster)) {
    if catch_unwind(AssertUnwindSafe(|| checks(cluster))).is_err() {
        let log = cluster.log();
        let lines: Vec<&str> = log.lines().collect();
        let shown = if std::env::var_os("SIMULATION_LOG").is_some() { lines.len() } else { 40 };
        panic!("seed {seed} failed\n{}", lines[lines.len().saturating_sub(shown)..].join("\n"));
    }
}

/// Runs the seeds that `SEEDS` names, or else the usual seeds; returns their number and their coverage.
fn run_seeds(
    usual: impl IntoIterator<Item = u64>,
    run: impl Fn(u64, &mut Coverage),
) -> (usize, Coverage) {
    let seeds = jetstream_util::seeds::chosen(usual);
    let mut coverage = Coverage::new();
    let mut fails =
        |seed: &u64| catch_unwind(AssertUnwindSafe(|| run(*seed, &mut coverage))).is_err();
    let failed: Vec<u64> = seeds.iter().copied().filter(&mut fails).take(5).collect();
    println!("{coverage:#?}");
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    (seeds.len(), coverage)
}
