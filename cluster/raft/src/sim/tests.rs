//! Runs of many seeds. `SEEDS=1000..2000` chooses other seeds, and `RAFT_LOG=1` prints their steps.

use super::*;
use jetstream_util::seeds::{self, are_chosen};

/// Returns the single safeguard to disable, as chosen with, for example,
/// `RAFT_WITHOUT=LostVotesAreInquired`.
fn chosen_safeguard() -> Option<Safeguard> {
    let chosen = std::env::var("RAFT_WITHOUT").ok()?;
    let is_chosen = |safeguard: &Safeguard| format!("{safeguard:?}") == chosen;
    Some(Safeguard::ALL.into_iter().find(is_chosen).expect("the name of a safeguard"))
}

/// Runs a seed. A panic counts as a failure like any other.
fn attempt(options: &Options) -> Result<Report, String> {
    match std::panic::catch_unwind(|| run(options)) {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(failure)) => Err(failure.to_string()),
        Err(_) => Err(format!("seed {} panicked", options.seed)),
    }
}

#[test]
fn groups_recover_from_random_faults_without_losing_confirmed_entries() {
    let (mut coverage, mut steps, mut failures) = (Coverage::default(), 0, Vec::new());
    let log = std::env::var("RAFT_LOG").is_ok();
    for seed in seeds::chosen(0..300) {
        let options = Options { log, without: chosen_safeguard(), ..Options::new(seed) };
        match attempt(&options) {
            Ok(report) => {
                if seed % 10 == 0 || !are_chosen() {
                    assert_eq!(Ok(&report), attempt(&options).as_ref(), "a seed is one run");
                }
                coverage.add(&report.coverage);
                steps += report.steps;
            }
            Err(failure) => failures.push(failure),
        }
    }
    println!("{steps} steps: {coverage:?}");
    failures.iter().for_each(|failure| println!("{failure}"));
    assert!(failures.is_empty(), "{} seeds failed", failures.len());
    if !are_chosen() && seeds::includes_long_tests() {
        assert_eq!(coverage.missing(), []);
    }
}

/// Our members both lead and follow members that behave like the Go server.
#[test]
fn groups_with_simulated_go_members_recover_from_random_faults_without_losing_entries() {
    let mut failures = Vec::new();
    let log = std::env::var("RAFT_LOG").is_ok();
    // In seed 6100455, a conflict lies more than one catch-up window after the follower's commit
    // index.
    for seed in seeds::chosen((0..100).chain([6_100_455])) {
        let options = Options { log, is_mixed: true, ..Options::new(seed) };
        failures.extend(attempt(&options).err());
    }
    failures.iter().take(3).for_each(|failure| println!("{failure}"));
    assert!(failures.is_empty(), "{} seeds failed", failures.len());
}

/// Runs groups on the real log, whose simulated disk loses and keeps data as a real disk may.
#[test]
fn groups_with_real_log_storage_lose_no_entries_under_random_faults() {
    let mut failures = Vec::new();
    for seed in seeds::chosen(0..15) {
        let options = Options { real_log: true, steps: 4000, ..Options::new(seed) };
        failures.extend(attempt(&options).err());
    }
    failures.iter().take(3).for_each(|failure| println!("{failure}"));
    assert!(failures.is_empty(), "{} seeds failed", failures.len());
}

/// Disables each safeguard in turn. The absence of some safeguards is detected within a few seeds,
/// whereas others take up to hundreds of seeds. The following command prints which seed detects
/// which safeguard. `RAFT_WITHOUT=OnlyOwnTermCommits` tries only that safeguard.
///
/// `SEEDS=0..1000 cargo test -p cluster-raft safeguard -- --include-ignored --nocapture`
#[test]
#[ignore = "long"]
fn safeguards_are_missed_when_they_are_taken_out() {
    use Safeguard::{BetterLogsWin, EntriesAreSaved, MatchingEntriesStay, VotesAreSaved};
    let thorough = are_chosen();
    let quick = [
        VotesAreSaved,
        EntriesAreSaved,
        BetterLogsWin,
        MatchingEntriesStay,
        Safeguard::ReadsNeedQuorum,
        Safeguard::ReadsAwaitOwnTerm,
    ];
    let chosen: Vec<Safeguard> = match chosen_safeguard() {
        Some(safeguard) => vec![safeguard],
        // `LostVotesConfirmNoReads` is left out, because it has its own scenario test.
        None if thorough => Safeguard::ALL
            .into_iter()
            .filter(|it| *it != Safeguard::LostVotesConfirmNoReads)
            .collect(),
        None => quick.to_vec(),
    };
    let mut unnoticed = Vec::new();
    for safeguard in chosen {
        let without = |seed| Options { without: Some(safeguard), ..Options::new(seed) };
        match seeds::chosen(0..100).into_iter().find_map(|seed| attempt(&without(seed)).err()) {
            Some(failure) => println!("{safeguard:?}: {}", failure.lines().next().unwrap_or("")),
            None => unnoticed.push(safeguard),
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
}
