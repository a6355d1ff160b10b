//! A load generator for any server that speaks NATS or MQTT.
//!
//! Publishes are encoded once and subscribers only count bytes, so that the server is the limit
//! even on a small machine. The result is one line of JSON: operations, seconds, the servers'
//! CPU seconds and resident KiB, and percentiles of the latency where clients wait for replies.
//!
//! ```text
//! loadgen ADDRESS PID[,PID...] SCENARIO [key=value ...]
//!
//! ADDRESS is HOST:PORT or ws://HOST:PORT. The PIDs are the servers whose use is added up.
//!
//! pubsub    pubs=1 subs=1 size=16 msgs=2000000    every subscriber gets every message
//! queue     subs=4 size=16 msgs=2000000           one queue group
//! request   conns=1 inflight=1 size=16 msgs=50000 requests to one responder
//!           to=ADDRESS                            these three: subscribers on another server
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
//! jsorder                                         a push consumer without acknowledgements
//! jsget     conns=16                              direct gets of the last value of 100 keys
//! jsjobs    streams=1 rate=1000                   work queues with a worker each, in an open loop
//!           replicas=1 storage=file size=128 msgs=200000    all of these
//!
//! mqtt      subs=1 qos=0 inflight=512 size=16 msgs=500000   ADDRESS is the MQTT listener
//! ```

mod connection;
mod jetstream;
mod load;
mod mqtt;
mod pubsub;
mod transport;

use load::{Arguments, Fallible};
use std::process::ExitCode;

fn run(scenario: &str, arguments: &Arguments) -> Fallible<serde_json::Value> {
    let load = match scenario {
        "pubsub" => pubsub::fan_out(arguments),
        "queue" => pubsub::queue(arguments),
        "request" => pubsub::request_reply(arguments),
        "subjects" => pubsub::scattered_subjects(arguments),
        "wildcards" => pubsub::wildcards(arguments),
        "idle" => pubsub::idle(arguments),
        "jspub" => jetstream::publish(arguments),
        "jskeys" => jetstream::keys(arguments),
        "jsobjects" => jetstream::objects(arguments),
        "jsfetch" => jetstream::fetch(arguments),
        "jsorder" => jetstream::ordered(arguments),
        "jsget" => jetstream::direct_get(arguments),
        "jsjobs" => jetstream::jobs(arguments),
        "mqtt" => mqtt::flow(arguments),
        _ => Err(format!("there is no scenario {scenario:?}").into()),
    }?;
    arguments.check_all_used()?;
    load.run(&arguments.pids)
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [address, pids, scenario, options @ ..] = words.as_slice() else {
        let head = include_str!("main.rs").lines().map_while(|line| line.strip_prefix("//!"));
        head.filter(|line| !line.contains("```")).for_each(|line| eprintln!("{line}"));
        return ExitCode::from(2);
    };
    match Arguments::parse(address, pids, options).and_then(|it| run(scenario, &it)) {
        Ok(result) => println!("{result}"),
        Err(error) => {
            eprintln!("loadgen: {error}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
