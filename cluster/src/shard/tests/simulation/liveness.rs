//! Progress *during* a fault that leaves a healthy majority, with the real timers. `SEEDS` chooses
//! the seeds.

use super::run_seeds;
use crate::shard::tests::script::{SECOND, text};
use crate::shard::tests::test_cluster::TestCluster;
use cluster_replication::settings::Settings;
use jetstream_util::random::Random;
use serde_json::json;
use std::time::Duration;

const GROUPS: [&str; 3] = ["", "S", "S.c"];
/// The maximum time in seconds for which a fault may keep clients from making progress.
const MAX_PAUSE: u64 = 10;

/// Returns three servers, of which the first leads the stream. The seed chooses the other leaders,
/// and whether the groups are quiescent. Every fifth seed has a `sync_interval`.
fn prepare(seed: u64) -> TestCluster {
    let mut random = Random::new(seed);
    let mut cluster = TestCluster::with(3, Settings::default(), seed << 16);
    let interval = if seed % 5 == 1 { "2s" } else { "always" };
    cluster.add_stream(json!({ "metadata": { "sync_interval": interval } }));
    cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
    cluster.fill(0..3);
    cluster.hand_over("S", 0);
    cluster.hand_over("", random.below(3) as usize);
    cluster.hand_over("S.c", (seed % 3) as usize);
    cluster.transit().delay = Duration::from_millis(random.below(5));
    cluster.run_for(random.duration(Duration::from_secs(8)));
    cluster
}

fn terms(cluster: &TestCluster) -> [u64; 3] {
    GROUPS.map(|name| cluster.raft_of(1, name).expect("a member").hard_state().term.0)
}

/// Asserts that the clients of each server can use the API, publish and consume at the first
/// attempt, and that the leaders do not change afterwards.
fn assert_progress(cluster: &mut TestCluster) {
    let before = terms(cluster);
    for server in 0..3 {
        let job = format!("job{server}");
        cluster.api(server, "STREAM.NAMES", "");
        let stored = cluster.ask(server, "s.a", &job);
        assert!(stored.is_some_and(|it| it["error"].is_null()), "{job}\n{}", cluster.log());

        let inbox =
            cluster.pull_at(server, "c", &job, json!({ "batch": 9, "expires": SECOND / 2 }));
        cluster.seconds(1);
        let message = cluster.take(inbox).into_iter().find(|it| it.payload == job);
        let message = message.unwrap_or_else(|| panic!("{job}\n{}", cluster.log()));
        cluster.ask(server, &text(&message.reply), "+ACK").expect("a confirmation");
    }
    cluster.seconds(30);
    assert_eq!(terms(cluster), before, "{}", cluster.log());
}

#[test]
fn clients_make_progress_while_the_disk_of_a_leader_hangs() {
    run_seeds(0..6, |seed, _| {
        let mut cluster = prepare(seed);
        let until = cluster.now.saturating_add(Duration::from_secs(60));
        cluster.transit().hung_until.insert(0, until);
        cluster.publish(1, "$JS.API.STREAM.PURGE.S", "nobody", "", "");
        cluster.seconds(MAX_PAUSE);

        assert_progress(&mut cluster);
        let is_healthy = [0, 1, 2].map(|server| cluster.health_problem(server).is_none());
        assert_eq!(is_healthy, [false, true, true]);
        cluster.converge();
        assert_eq!(cluster.content("S"), ["job0", "job1", "job2"]);
        cluster.assert_space_comes_back();
    });
}

#[test]
fn clients_of_every_server_make_progress_while_one_route_is_broken() {
    run_seeds(0..6, |seed, _| {
        let mut cluster = prepare(seed);
        cluster.transit().cuts.insert((0, 2));
        cluster.seconds(MAX_PAUSE);
        assert_progress(&mut cluster);

        // Regression test: the first leader refused to take the leadership back for five minutes.
        cluster.transit().cuts.clear();
        cluster.seconds(MAX_PAUSE);
        cluster.transit().cuts.insert((1, 2));
        cluster.seconds(MAX_PAUSE);
        assert_progress(&mut cluster);
        cluster.transit().cuts.clear();
        cluster.assert_space_comes_back();
    });
}

#[test]
fn clients_of_every_server_make_progress_while_one_connection_of_a_route_stalls() {
    run_seeds(0..6, |seed, _| {
        let mut cluster = prepare(seed);
        cluster.transit().stalls.insert(if seed % 2 == 1 { (0, 2) } else { (2, 0) });
        cluster.seconds(MAX_PAUSE);
        assert_progress(&mut cluster);
    });
}

#[test]
#[ignore = "long"]
fn no_election_is_caused_by_slow_disks_or_by_all_disks_hanging_at_once() {
    for (slow, hung) in [(0..1, 0..0), (0..3, 0..0), (0..0, 0..3)] {
        let mut cluster = prepare(0);
        let (before, until) =
            (terms(&cluster), cluster.now.saturating_add(Duration::from_secs(20)));
        cluster.transit().job_time.extend(slow.map(|server| (server, Duration::from_secs(3))));
        cluster.transit().hung_until.extend(hung.map(|server| (server, until)));
        for _ in 0..40 {
            cluster.publish(1, "s.a", "", "", "x");
            cluster.seconds(1);
        }
        assert_eq!(terms(&cluster), before, "{}", cluster.log());
    }
}

#[test]
#[ignore = "long"]
fn a_member_that_receives_nothing_does_not_cause_endless_leadership_transfers() {
    let mut cluster = prepare(0);
    let before = terms(&cluster);
    cluster.drop_messages("$NRG.", Some(2));
    for _ in 0..60 {
        cluster.publish(1, "s.a", "", "", "x");
        cluster.seconds(1);
    }
    assert_eq!(terms(&cluster)[1], before[1] + 1, "{}", cluster.log());
}
