//! Simulates the transfer of data to mirrors and sources, and into backups.
//!
//! A seed runs one [`Workload`] on five servers. Besides the usual outages, an [`Operator`] changes
//! the leaders and the replicas of every stream and consumer, down to a single replica.
//! `SEEDS=200..300` chooses the seeds.

mod backups;
mod clients;
mod operator;
mod sources;

use super::outages::Outages;
use super::{HEALED_WITHIN, ROUND, ROUNDS, check_peers, describe, settings};
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use jetstream_util::random::Random;
use operator::Operator;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Streams, their clients, and the checks of the clients' observations.
trait Workload {
    /// Creates the streams and consumers.
    fn start(cluster: &mut TestCluster, random: Random) -> Self;

    /// Runs one round of the clients. They publish new messages only if `produces` is set.
    fn act(&mut self, cluster: &mut TestCluster, produces: bool);

    /// Called once the cluster is healthy again. An error says what has not settled yet.
    fn check_end(&mut self, cluster: &mut TestCluster) -> Result<(), String>;
}

/// Five servers: the first three have the tag `low`, the last three `high`.
fn profiles() -> Vec<Profile> {
    let tags: [&[&str]; 5] = [&["low"], &["low"], &["low", "high"], &["high"], &["high"]];
    let profile = |tags: &[&str]| Profile {
        tags: tags.iter().map(ToString::to_string).collect(),
        ..Profile::default()
    };
    tags.map(profile).into()
}

fn pick<T: Clone>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

fn check_health(cluster: &TestCluster) -> Result<(), String> {
    check_peers(cluster)?;
    (0..cluster.servers()).find_map(|server| cluster.health_problem(server)).map_or(Ok(()), Err)
}

/// Returns whether the seed has passed.
fn run<W: Workload>(seed: u64) -> bool {
    let mut random = Random::new(seed);
    let mut cluster = TestCluster::of(profiles(), settings(&mut random), seed << 16);
    let mut outages = Outages::choose(cluster.servers(), Random::new(random.next()));
    outages.choose_sync_interval(seed, &mut cluster);
    outages.keep_synced_data();
    let mut operator = Operator::new(Random::new(random.next()));
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut workload = W::start(&mut cluster, random);
        outages.begin(&mut cluster);
        for _ in 0..ROUNDS {
            workload.act(&mut cluster, true);
            // Inject faults only with even seeds, because few replica changes complete while
            // servers are down most of the time.
            if seed.is_multiple_of(2) {
                outages.strike(&mut cluster);
            }
            operator.act(&mut cluster);
            cluster.run_for(ROUND);
        }
        outages.heal(&mut cluster);
        let until = cluster.now.saturating_add(HEALED_WITHIN);
        while let Err(why) = check_health(&cluster).and_then(|()| workload.check_end(&mut cluster))
        {
            assert!(cluster.now < until, "not healed: {why}");
            for _ in 0..4 {
                workload.act(&mut cluster, false);
                cluster.run_for(ROUND * 2);
            }
        }
        cluster.assert_space_comes_back();
    }));
    if outcome.is_err() {
        eprintln!("seed {seed} failed; SIMULATION_LOG=1 shows the logs");
        if std::env::var_os("SIMULATION_LOG").is_some() {
            eprintln!("{}\n{}", cluster.log(), describe(&cluster));
        }
    }
    outcome.is_ok()
}

fn run_seeds<W: Workload>(usual: impl IntoIterator<Item = u64>) {
    let seeds = jetstream_util::seeds::chosen(usual).into_iter();
    let failed: Vec<u64> = seeds.filter(|seed| !run::<W>(*seed)).collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[test]
fn mirrors_and_sources_store_every_message_once() {
    // Seed 2274: replay truncated a replica, and its next start forgot its position in a source.
    run_seeds::<sources::Sources>((0..4).chain([2274]));
}

#[test]
fn backup_is_either_complete_or_fails_with_an_error() {
    run_seeds::<backups::Backups>(0..2);
}
