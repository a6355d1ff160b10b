//! Simulates whole servers from one seed: real engines and stores on simulated disks, clients whose
//! histories are checked, and a random subset of the faults. A run first checks safety under
//! faults, and then progress after the faults have ended.
//!
//! `SEEDS=200..300` chooses the seeds. A failure prints its seed, the end of the servers' logs (all
//! of them with `SIMULATION_LOG=1`), and their groups.

mod clients;
mod clocks;
mod deadlines;
mod faults;
mod idle;
mod liveness;
mod power_cuts;
mod recovery;
mod replay;
mod space;
mod transfers;

use super::test_cluster::{Profile, TestCluster};
use clients::Clients;
use cluster_raft::Parameters;
use cluster_replication::settings::Compaction;
use cluster_replication::settings::Scrub;
use cluster_replication::settings::Settings;
use faults::Faults;
use jetstream_util::random::Random;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use xxhash_rust::xxh64::xxh64;

/// The time between two rounds of the clients.
const ROUND: Duration = Duration::from_millis(25);
/// Rounds with faults.
const ROUNDS: u32 = 320;
/// Within this time after healing, every client must have finished and all replicas must be equal.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Lines of the servers' logs that prove that a rare path was taken.
const RARE_PATHS: [&str; 9] = [
    "new stream leader",
    "new consumer leader",
    "lost quorum",
    "Catchup for stream 'A > LOG' complete",
    "the log is up to date, and this server votes normally again",
    "reopened its log",
    "resumed applying its RAFT log",
    "is damaged on this server",
    "is repaired",
];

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

/// Regression test: a log that failed on a full disk came back without entries that it had
/// confirmed through the journal. Another server lost its disk, which held the only other copy of
/// those entries.
#[test]
#[ignore = "long"]
fn regression_seeds_with_a_full_and_a_wiped_disk_lose_no_data() {
    for seed in [1222, 1487] {
        run(seed, &mut Coverage::default());
    }
}

/// Regression test: a store's totals kept counting the blocks that a failed truncation had removed.
#[test]
#[ignore = "long"]
fn regression_seed_with_a_disk_failure_during_truncation_loses_no_data() {
    run(1138, &mut Coverage::default());
}

/// Runs one seed; returns a hash of all that the servers have logged and the clients have seen.
fn run(seed: u64, coverage: &mut Coverage) -> u64 {
    let mut random = Random::new(seed);
    let servers = if random.below(6) == 0 { 5 } else { 3 };
    let mut profiles = vec![Profile::default(); servers];
    profiles.iter_mut().for_each(|profile| profile.shards = 1 + random.below(3) as usize);
    if seed % 4 == 3 {
        profiles[0].is_like_go = true;
    }
    if seed % 5 == 2 {
        profiles.iter_mut().for_each(|profile| profile.configure = recovery::encrypt);
    }
    let mut cluster = TestCluster::of(profiles, settings(&mut random), seed << 16);
    if seed % 4 == 3 {
        cluster.shorten_turns();
    }
    let mut faults = Faults::choose(servers, Random::new(random.next()));
    faults.choose_sync_interval(seed, &mut cluster);
    let mut clients =
        Clients::start(&mut cluster, faults.spares_memory(), Random::new(random.next()));
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        faults.begin(&mut cluster);
        for _ in 0..ROUNDS {
            clients.act(&mut cluster, true, coverage);
            faults.strike(&mut cluster, coverage);
            cluster.run_for(ROUND);
        }
        faults.heal(&mut cluster);
        let until = cluster.now.saturating_add(HEALED_WITHIN);
        while let Err(why) = check_peers(&cluster)
            .and_then(|()| faults.check_end(&mut cluster))
            .and_then(|()| clients.check_end(&mut cluster))
        {
            assert!(cluster.now < until, "not healed: {why}");
            for _ in 0..10 {
                clients.act(&mut cluster, false, coverage);
                cluster.run_for(ROUND);
            }
        }
        assert!(!cluster.log().contains("differs from its leader"), "digests have differed");
        let running = (0..servers).filter(|server| cluster.runs(*server));
        let mut ids: Vec<_> =
            running.filter_map(|server| cluster.meta_of(server).groups.cluster_id()).collect();
        ids.dedup();
        assert!(ids.len() <= 1 && !cluster.log().contains("belongs to another cluster"), "{ids:?}");
        assert!(!cluster.log().contains("this server is reset"));
        cluster.assert_space_comes_back();
    }));
    let log = cluster.log();
    if outcome.is_err() {
        let lines: Vec<&str> = log.lines().collect();
        let shown = if std::env::var_os("SIMULATION_LOG").is_some() { lines.len() } else { 150 };
        let end = lines[lines.len().saturating_sub(shown)..].join("\n");
        panic!("seed {seed} failed\n{end}\n{}", describe(&cluster));
    }
    for path in RARE_PATHS {
        *coverage.entry(path).or_default() += log.matches(path).count() as u64;
    }
    xxh64(log.as_bytes(), clients.trace())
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

#[test]
fn nothing_acknowledged_is_lost_or_doubled_whatever_fails() {
    let (count, coverage) = run_seeds(0..100, |seed, seen| _ = run(seed, seen));
    if count >= 100 {
        let expected = RARE_PATHS.iter().chain(&faults::NAMES).chain(&clients::OUTCOMES);
        let unseen: Vec<_> =
            expected.filter(|name| coverage.get(*name).is_none_or(|n| *n == 0)).collect();
        assert!(unseen.is_empty(), "never seen: {unseen:?}");
    }
}

#[test]
#[ignore = "long"]
fn simulation_is_deterministic_for_a_seed() {
    for seed in [1, 2] {
        assert_eq!(run(seed, &mut Coverage::new()), run(seed, &mut Coverage::new()), "seed {seed}");
    }
}
