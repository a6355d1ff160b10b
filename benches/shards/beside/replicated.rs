//! Measures the longest step on three servers in this process: with a replicated consumer that has
//! a million pending messages, with thousands of replicated consumers, and while all of them lose
//! and regain their replicas. The servers share the processors, so a step includes more time
//! waiting for a processor.

use super::{BURST, Fallible, INTERVAL, LARGE, Publisher, longest_stall, start};
use nats_server::server::Server;
use nats_services::jetstream::LongestStep;
use nats_services::monitor::healthz::{HealthzOptions, healthz};
use rig::reserved_address;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use sublist::Subscription;

/// Ends a run that hangs. Scaling 5,000 consumers up takes 110 s on two processors.
const TIMEOUT: Duration = Duration::from_secs(600);

fn measure(
    servers: &[Arc<Server>],
    name: &str,
    work: impl FnOnce() -> Fallible<()>,
) -> Fallible<()> {
    let take_longest = || {
        let handles = servers.iter().filter_map(|server| server.services().jetstream());
        handles
            .map(|handle| handle.take_longest_step())
            .fold(LongestStep::default(), LongestStep::max)
    };
    take_longest();
    let (began, is_over) = (Instant::now(), AtomicBool::new(false));
    let (outcome, stalled) = std::thread::scope(|scope| {
        let witness = scope.spawn(|| longest_stall(&is_over));
        let outcome = work();
        is_over.store(true, Ordering::Relaxed);
        (outcome, witness.join())
    });
    let (took, stalled) = (began.elapsed(), stalled.map_err(|_| "the witness panicked")?);
    let LongestStep { wall, processor } = take_longest();
    println!(
        "beside/replicated/{name}: {took:.0?}, longest step {wall:.1?} (processor {processor:.1?}), witness {stalled:.1?}"
    );
    outcome
}

/// Repeats an attempt until it succeeds.
fn patiently(mut attempt: impl FnMut() -> Fallible<()>) -> Fallible<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(100 * INTERVAL),
            outcome => return outcome,
        }
    }
}

fn await_health(servers: &[Arc<Server>]) -> Fallible<()> {
    servers.iter().try_for_each(|server| {
        patiently(|| match healthz(server.services(), &HealthzOptions::default()) {
            (_, health) if health.status == "ok" => Ok(()),
            (_, health) => Err(health.error.into()),
        })
    })
}

fn scenarios(servers: &[Arc<Server>], messages: usize, idle: Duration) -> Fallible<()> {
    let then_wait = |done: Fallible<()>| done.map(|()| std::thread::sleep(idle));
    await_health(servers)?;
    let account = servers[0].core().account("BULK").ok_or("no account")?;
    let mut bulk = Publisher::new(&servers[0], &account, LARGE)?;
    // The reply to a create request can arrive before the new subscriptions of the server that sent
    // it, so wait for those subscriptions.
    let await_interest = |subject: &str| {
        let is_taken = || {
            account
                .sublist()
                .match_subject(subject.as_bytes())
                .plain()
                .iter()
                .any(|found| found.subject() != b"$JS.API.>")
        };
        patiently(
            || if is_taken() { Ok(()) } else { Err(format!("nobody takes {subject}").into()) },
        )
    };
    let config = format!(r#"{{"name":"{LARGE}","subjects":["large.>"],"num_replicas":3}}"#);
    patiently(|| bulk.request("CREATE", &config))?;
    await_health(servers)?;
    await_interest("large.0.0")?;
    measure(servers, "fill", || bulk.fill_with_ids(messages))?;
    let fields = r#""ack_policy":"explicit","ack_wait":600000000000,"filter_subject":"large.*.*""#;
    let watcher = format!(r#"{fields},"num_replicas":1,"deliver_policy":"last_per_subject""#);
    let body = format!(r#"{{"stream_name":"{LARGE}","config":{{"durable_name":"w",{watcher}}}}}"#);
    let create = format!("$JS.API.CONSUMER.CREATE.{LARGE}.w");
    measure(servers, "watcher", || bulk.ask_for(&create, &body, 1))?;
    measure(servers, "consumer", || bulk.set_consumer(fields))?;
    await_interest(&format!("$JS.API.CONSUMER.MSG.NEXT.{LARGE}.c"))?;
    // This measurement includes snapshots, because every 65,536 deliveries cause a snapshot.
    measure(servers, "deliver", || bulk.pull(messages).map(drop))?;
    let step_down = format!("$JS.API.CONSUMER.LEADER.STEPDOWN.{LARGE}.c");
    measure(servers, "election", || then_wait(bulk.ask_for(&step_down, "", 1)))?;
    let consumer = |n| {
        let config = format!(r#"{{"durable_name":"c{n}","ack_policy":"explicit"}}"#);
        (
            format!("$JS.API.CONSUMER.CREATE.{LARGE}.c{n}"),
            format!(r#"{{"stream_name":"{LARGE}","config":{config}}}"#),
        )
    };
    measure(servers, "create_consumers", || bulk.request_all((0..messages / 200).map(consumer)))?;
    measure(servers, "health", || await_health(servers))?;
    measure(servers, "idle", || then_wait(Ok(())))?;
    for replicas in [1, 3] {
        measure(servers, &format!("scale_to_{replicas}"), || {
            bulk.request("UPDATE", &config.replace(":3}", &format!(":{replicas}}}")))?;
            patiently(|| {
                let cluster = bulk.ask("INFO", "")?["cluster"].take();
                let peers = cluster["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
                let is_done = peers.len() + 1 == replicas
                    && cluster["desired"].is_null()
                    && peers.iter().all(|peer| peer["current"] == true);
                if is_done { Ok(()) } else { Err(cluster.to_string().into()) }
            })?;
            await_health(servers)
        })?;
    }
    Ok(())
}

pub fn run(messages: usize, idle: Duration) -> Fallible<()> {
    let store = tempfile::tempdir()?;
    let addresses = [reserved_address(), reserved_address(), reserved_address()];
    let routes = addresses.map(|address| format!("nats://{address}"));
    let mut servers = Vec::new();
    for (number, address) in addresses.iter().enumerate() {
        let config = format!(
            "server_name: S{number}\n{}\ncluster {{ name: C, listen: \"{address}\", routes: {routes:?} }}",
            super::ACCOUNTS
        );
        servers.push(start(&store.path().join(number.to_string()), &config)?);
    }
    let outcome = scenarios(&servers, messages.next_multiple_of(BURST), idle);
    servers.iter().for_each(|server| server.shutdown());
    outcome
}
