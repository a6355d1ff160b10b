//! Clients that write at the same time share the syncs of a slow disk.

use super::script::text;
use super::test_cluster::TestCluster;
use jetstream_util::time::Timestamp;
use serde_json::json;
use std::time::Duration;

/// Ten times a network volume's, because the simulation's clock steps by milliseconds.
const SYNC_TIME: Duration = Duration::from_millis(100);
const LONGEST_DELAY: Duration = Duration::from_millis(3);
/// The servers learn the time of a sync during these.
const WARM_UP_SYNCS: u32 = 30;
const MEASURED_SYNCS: u32 = 60;

#[derive(Clone, Copy)]
enum Request {
    Publish,
    Fetch,
    /// Acknowledges the last delivery, and waits for the confirmation.
    Acknowledge,
}

const JOB: [Request; 3] = [Request::Publish, Request::Fetch, Request::Acknowledge];

/// Sends a round of requests again and again, each after the reply to the one before.
struct Client {
    server: usize,
    reply: String,
    inbox: usize,
    sent: usize,
    round_began: Timestamp,
}

impl Client {
    fn send(&mut self, cluster: &mut TestCluster, round: &[Request], ack_subject: &str) {
        let (subject, body) = match round[self.sent % round.len()] {
            Request::Publish => ("s.a", "job"),
            Request::Fetch => ("$JS.API.CONSUMER.MSG.NEXT.S.c", ""),
            Request::Acknowledge => (ack_subject, "+ACK"),
        };
        cluster.publish(self.server, subject, &self.reply, "", body);
        self.sent += 1;
    }
}

/// Returns the mean time of a round, in syncs.
fn syncs_per_round(cluster: &mut TestCluster, clients: usize, round: &[Request]) -> f64 {
    let transit = cluster.transit();
    (transit.sync_time, transit.has_serial_syncs) = (SYNC_TIME, true);
    transit.delay = LONGEST_DELAY;
    let measures_from = cluster.now.saturating_add(WARM_UP_SYNCS * SYNC_TIME);
    let end = measures_from.saturating_add(MEASURED_SYNCS * SYNC_TIME);

    let mut started: Vec<Client> = Vec::new();
    let mut times = Vec::new();
    for step in 0.. {
        // The clients start at different times, so nothing but the servers brings them in step.
        if step % 37 == 0 && started.len() < clients {
            let (server, reply) = (started.len() % cluster.servers(), format!("reply.{step}"));
            let inbox = cluster.subscribe(server, &reply);
            let client = Client { server, reply, inbox, sent: 0, round_began: cluster.now };
            started.push_mut(client).send(cluster, round, "");
        }
        cluster.run_for(Duration::from_millis(1));

        for client in &mut started {
            let Some(response) = cluster.take(client.inbox).pop() else { continue };
            assert!(response.header.is_empty() && !text(&response.payload).contains("error"));
            if client.sent % round.len() == 0 {
                let began = std::mem::replace(&mut client.round_began, cluster.now);
                times.extend((began >= measures_from).then(|| cluster.now.saturating_since(began)));
            }
            client.send(cluster, round, &text(&response.reply));
        }
        if cluster.now >= end {
            break;
        }
    }
    assert!(times.len() >= clients, "the clients stand still");
    times.iter().sum::<Duration>().div_duration_f64(SYNC_TIME) / times.len() as f64
}

fn single_server() -> TestCluster {
    let mut cluster = TestCluster::standalone();
    cluster.add_stream(json!({ "num_replicas": 1 }));
    cluster
}

fn work_queue() -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({}));
    cluster
}

#[test]
#[ignore = "long"]
fn eight_publishers_share_a_sync() {
    let alone = syncs_per_round(&mut single_server(), 8, &[Request::Publish]);
    assert!(alone <= 1.3, "one server: {alone}");
    let replicated =
        syncs_per_round(&mut TestCluster::with_stream(json!({})), 8, &[Request::Publish]);
    assert!(replicated <= 1.5, "three replicas: {replicated}");
}

#[test]
#[ignore = "long"]
fn eight_workers_finish_a_replicated_job_in_six_syncs() {
    for step_downs in 0..3 {
        let mut cluster = work_queue();
        (0..step_downs).for_each(|_| cluster.step_down("S.c"));
        let syncs = syncs_per_round(&mut cluster, 8, &JOB);
        assert!(syncs <= 6.0, "after {step_downs} step-downs: {syncs}");
    }
}

#[test]
fn a_lone_client_waits_for_nobody() {
    let alone = syncs_per_round(&mut single_server(), 1, &[Request::Publish]);
    assert!(alone < 1.03, "one server: {alone}");
    let job = syncs_per_round(&mut work_queue(), 1, &JOB);
    assert!(job < 4.4, "a replicated job: {job}");
}

/// Each write finds a sync running, and would join the next one at once: one and a half syncs.
#[test]
#[ignore = "long"]
fn occasional_writes_to_many_streams_are_not_held_back() {
    const STREAMS: usize = 20;
    for (mut cluster, replicas) in [(TestCluster::standalone(), 1), (TestCluster::new(3), 3)] {
        for number in 0..STREAMS {
            cluster.add_stream(json!({ "name": format!("T{number}"), "num_replicas": replicas }));
            cluster.send(&format!("T{number}"), "", "first");
        }
        let transit = cluster.transit();
        (transit.sync_time, transit.has_serial_syncs) = (SYNC_TIME, true);

        let inbox = cluster.subscribe(0, "acks");
        let (mut sent, mut waiting, mut waited) = (0, 0, Duration::ZERO);
        for step in 0..4_000 {
            if step % 17 == 0 {
                cluster.publish(0, &format!("T{}", sent % STREAMS), "acks", "", "x");
                (sent, waiting) = (sent + 1, waiting + 1);
            }
            cluster.run_for(Duration::from_millis(1));
            waited += Duration::from_millis(waiting);
            waiting -= cluster.take(inbox).len() as u64;
        }
        let syncs = waited.div_duration_f64(SYNC_TIME) / sent as f64;
        assert!(syncs <= 1.55, "R{replicas}: {syncs}");
    }
}
