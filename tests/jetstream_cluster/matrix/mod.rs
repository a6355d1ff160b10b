//! What clients see, tested once for every topology. CONTRIBUTING.md says how to run it.
//!
//! A case is a function of a [`Session`], listed in the `CASES` of its module. It must pass on Go
//! servers too. The servers are healthy, so a request without a reply is a failure, not a reason to
//! ask again. Only [`pulls`] injects faults, on servers of its own.

mod buckets;
mod consumers;
mod deployment;
mod messaging;
mod mqtt;
mod pulls;
mod session;
mod streams;

use deployment::{Deployment, Topology};
use session::Session;
use support::harness::run_cases;

type Case = (&'static str, fn(&mut Session<'_>));

/// The number of rounds that together run every case in every topology.
const ROUNDS: usize = 3;
/// The number of cases that run at once. Cases mostly wait for links and timers.
const PARALLEL: usize = 4;

/// Returns the round that `MATRIX` names, or else a round derived from the commit id (0 without
/// git). `None` means all rounds, which is the default if `NATS_CASES` chooses the cases.
fn round() -> Option<usize> {
    match std::env::var("MATRIX").as_deref() {
        Ok("all") => None,
        Ok(number) => Some(number.parse().expect("MATRIX is a number or `all`")),
        Err(_) if std::env::var_os("NATS_CASES").is_some() => None,
        Err(_) => {
            let commit = std::process::Command::new("git").args(["rev-parse", "HEAD"]).output();
            Some(commit.map_or(0, |output| output.stdout.into_iter().map(usize::from).sum()))
        }
    }
}

fn run(topology: Topology) {
    let mut cases =
        [messaging::CASES, streams::CASES, consumers::CASES, buckets::CASES, mqtt::CASES].concat();
    // One server is cheap enough for all cases.
    if let Some(round) = round()
        && topology != Topology::Single
    {
        println!("repeat this with MATRIX={}", round % ROUNDS);
        let first = (round + topology as usize) % ROUNDS;
        cases = cases.into_iter().skip(first).step_by(ROUNDS).collect();
    }
    let deployment = Deployment::start(topology);
    run_cases(&cases, PARALLEL, |case| {
        let mut session = Session::new(&deployment);
        case(&mut session);
        // Delete the stream, because the heartbeats of its RAFT groups, if any, would slow the
        // later cases down.
        session.call("STREAM.DELETE.%", serde_json::Value::Null);
    });
}

#[test]
fn all_cases_pass_on_one_server() {
    run(Topology::Single);
}

#[test]
#[ignore = "long"]
fn all_cases_pass_on_a_follower() {
    run(Topology::Follower);
}

#[test]
#[ignore = "long"]
fn all_cases_pass_behind_a_gateway() {
    run(Topology::Gateway);
}

#[test]
#[ignore = "long"]
fn all_cases_pass_in_a_cluster_without_jetstream() {
    run(Topology::WithoutJetStream);
}

#[test]
#[ignore = "long"]
fn all_cases_pass_on_a_leafnode() {
    run(Topology::Leafnode);
}

#[test]
#[ignore = "long"]
fn all_cases_pass_in_operator_mode() {
    run(Topology::Operator);
}
