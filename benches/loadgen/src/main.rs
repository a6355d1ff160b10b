//! A load generator for any server that speaks NATS or MQTT.
//!
//! Publishes are encoded once and subscribers only count bytes, so that the server is the limit
//! even on a small machine. The result is one line of JSON: operations, seconds, the servers'
//! CPU seconds and resident KiB, and percentiles of the latency where clients wait for replies.
//!
//! ```text
//! loadgen ADDRESS PID[,PID...] SCENARIO [key=value ...]
//!
//! ADDRESS is HOST:PORT, ws://HOST:PORT or tls://HOST:PORT?ca=FILE. USER:PASSWORD@ may precede HOST.
//! The PIDs are the servers whose use is added up.
//!
//! pubsub    pubs=1 subs=1 size=16 msgs=2000000    every subscriber gets every message
//!           subject=S seen_as=S                   what is published, and what an import makes of it
//! queue     subs=4 size=16 msgs=2000000           one queue group
//! request   conns=1 inflight=1 size=16 msgs=50000 requests to one responder
//!           to=ADDRESS                            these three: where, and as who, subscribers connect
//! subjects  subs=100000 msgs=1000000              publishes scattered over literal subscriptions
//! wildcards subs=10000 msgs=1000000               random subjects against wildcard subscriptions
//! idle      conns=1000                            connections with one subscription each
//!
//! jspub     streams=1 pubs=1 inflight=1024        acknowledged publishes, `pubs` for each stream
//!           max_bytes=-1                          the limit of each stream
//!           compression=none                      or s2; all messages have the same payload
//! jskeys    inflight=1024                         puts into a bucket, each under a new key
//! jsobjects conns=4                               each writer replaces its object of `size` bytes
//! jsfetch   conns=1 batch=500                     one pull consumer, each message acknowledged
//!           retention=limits                      or workqueue
//! jsorder                                         a push consumer without acknowledgements
//! jsget     conns=16                              direct gets of the last value of 100 keys
//! jsjobs    streams=1 rate=1000                   work queues with a worker each, in an open loop
//!           replicas=1 storage=file size=128 msgs=200000    all of these
//!
//! mqtt      subs=1 qos=0 inflight=512 size=16 msgs=500000   ADDRESS is the MQTT listener
//! ```

use loadgen::Fallible;
use serde_json::{Value, json};
use std::process::ExitCode;

fn run(address: &str, pids: &str, workload: &[String]) -> Fallible<Value> {
    let pids = pids.split(',').map(str::parse).collect::<Result<Vec<u32>, _>>()?;
    let outcome = loadgen::prepare(address, &workload.join(" "))?.run(&pids)?;
    let micros = |percent| outcome.latency(percent).map(|it| it.as_secs_f64() * 1e6);
    Ok(json!({
        "operations": outcome.operations, "seconds": outcome.time.as_secs_f64(),
        "cpu_seconds": outcome.cpu_seconds, "resident_kib": outcome.resident_kib,
        "p50_us": micros(50), "p99_us": micros(99),
    }))
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [address, pids, _, ..] = words.as_slice() else {
        let head = include_str!("main.rs").lines().map_while(|line| line.strip_prefix("//!"));
        head.filter(|line| !line.contains("```")).for_each(|line| eprintln!("{line}"));
        return ExitCode::from(2);
    };
    match run(address, pids, &words[2..]) {
        Ok(result) => println!("{result}"),
        Err(error) => {
            eprintln!("loadgen: {error}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
