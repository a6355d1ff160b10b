//! The client and the workloads that all benchmarks of a whole server share.
//!
//! The command `loadgen` runs one workload for the scripts, and its usage text in `main.rs` lists
//! the workloads with their options. The benches of `cargo bench` call [`prepare`] instead, and
//! build their other scenarios from [`Connection`] and [`Device`].

mod connection;
mod jetstream;
mod load;
mod mqtt;
mod pubsub;
mod transport;

pub use connection::{Connection, Message, write_publish};
pub use load::{Fallible, Latencies, Load, Outcome, cpu_seconds};
pub use mqtt::{Device, Session};
pub use transport::Transport;

use load::Arguments;

/// Connects the clients of a workload, and creates its streams. `workload` is the name and the
/// options, such as `pubsub subs=10 size=16`.
pub fn prepare(address: &str, workload: &str) -> Fallible<Load> {
    let mut words = workload.split_whitespace();
    let name = words.next().unwrap_or_default();
    let arguments = &Arguments::parse(address, words)?;
    let load = match name {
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
        _ => Err(format!("there is no scenario {name:?}").into()),
    }?;
    arguments.check_all_used()?;
    Ok(load)
}
