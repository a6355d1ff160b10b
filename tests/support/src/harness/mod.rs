//! A JetStream cluster of real processes, and a client for it.
//!
//! ```ignore
//! let mut cluster = Cluster::start(3);
//! let mut client = cluster.client(0);
//! client.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
//! let leader = cluster.stream_leader("S");
//! cluster.kill(leader);
//! cluster.restart(leader);
//! ```
//!
//! Servers are numbered from 0 and named `S0`, `S1`, … Each keeps its ports and its store directory
//! over restarts. The accounts are `A` (the default, with JetStream) and `SYS`. A test that fails
//! prints the logs of all servers.
//!
//! To run a test on a mixed cluster, name another server binary in `NATS_PEER_BIN` and the numbers
//! of the servers that use it in `NATS_PEERS` (`1,2`). Those servers take turns if there are
//! several binaries (`/a/server:/b/server`). `NATS_TEST_CONFIG` is added to every configuration
//! (`debug: true`). A failure prints the last 200 lines of each log, or all with
//! `NATS_WHOLE_LOGS=1`.

mod cases;
mod client;
mod cluster;
mod disk;
mod json;
mod network;
mod workload;

pub use crate::cases;
pub use cases::{run_cases, wanted_cases};
pub use client::{Client, Message, error_code};
pub use cluster::{ACCOUNTS, Cluster, Layout, Node, is_wanted, peer_program_of, peer_programs};
pub use disk::Disk;
pub use json::{assert_contains, assert_error, contains, merged};
pub use network::{Port, Proxy};
pub use workload::{Workload, payloads};

use std::time::{Duration, Instant};

/// The timeout for any cluster operation. It allows for several elections on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `check` until it succeeds. Its last error is the message of the failure.
#[track_caller]
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match check() {
            Ok(value) => return value,
            Err(last) => assert!(began.elapsed() < TIMEOUT, "timed out: {what}: {last}"),
        }
        // Back off, because many clients that poll during an election would starve it of processor
        // time.
        let pause = began.elapsed() / 8;
        std::thread::sleep(pause.clamp(Duration::from_millis(25), Duration::from_millis(400)));
    }
}
