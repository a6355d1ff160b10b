//! Server processes and command lines for the benches. The client and the workloads are in
//! `loadgen`.

#![allow(dead_code, reason = "each bench uses a part")]

use loadgen::{Connection, Fallible, Outcome};
use rig::ServerProcess;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

/// Whether the bench only has to show that it works.
pub fn is_brief() -> bool {
    // Cargo passes `--bench` when it measures.
    let is_given = |flag| std::env::args().any(|argument| argument == flag);
    is_given("--test") || !is_given("--bench")
}

/// Whether the command line has a part of this scenario's name, or selects no scenario.
pub fn is_wanted(name: &str) -> bool {
    let parts = Vec::from_iter(std::env::args().skip(1).filter(|it| !it.starts_with('-')));
    parts.is_empty() || parts.iter().any(|part| name.contains(part.as_str()))
}

/// Runs a workload of `loadgen`, and measures the use of these servers.
pub fn measure(servers: &[Server], address: &str, workload: &str) -> Fallible<Outcome> {
    let mut pids = Vec::from_iter(servers.iter().map(|server| server.process.pid()));
    // Only Linux has the files that tell the use.
    pids.retain(|_| cfg!(target_os = "linux"));
    loadgen::prepare(address, workload)?.run(&pids)
}

pub struct Server {
    process: ServerProcess,
    pub address: SocketAddr,
    /// How long it took to be ready.
    pub start: Duration,
    own_dir: Option<tempfile::TempDir>,
}

impl Server {
    /// A single server with JetStream.
    pub fn start(dir: &Path) -> Fallible<Server> {
        Server::start_with(dir, rig::reserved_address(), "")
    }

    /// A server with JetStream and more configuration. Returns when it listens.
    pub fn start_with(dir: &Path, address: SocketAddr, config: &str) -> Fallible<Server> {
        let sync = std::env::var("BENCH_SYNC").map(|sync| format!("sync_interval: {sync:?}"));
        let store = format!("store_dir: {dir:?}, {}", sync.unwrap_or_default());
        Server::launch(
            dir,
            address,
            &format!("listen: \"{address}\"\njetstream {{ {store} }}\n{config}"),
        )
    }

    /// A server without JetStream, in a directory of its own.
    pub fn without_jetstream(config: &str) -> Fallible<Server> {
        let (address, dir) = (rig::reserved_address(), tempfile::tempdir()?);
        let mut server =
            Server::launch(dir.path(), address, &format!("listen: \"{address}\"\n{config}"))?;
        server.own_dir = Some(dir);
        Ok(server)
    }

    /// A server with exactly this configuration. Returns when it listens on `address`.
    pub fn launch(dir: &Path, address: SocketAddr, config: &str) -> Fallible<Server> {
        let binary = std::env::var("NATS_SERVER_BIN")
            .unwrap_or_else(|_| env!("CARGO_BIN_EXE_nats-server").to_owned());
        let file = dir.join("server.conf");
        std::fs::write(&file, config)?;
        let began = Instant::now();
        let process = ServerProcess::spawn(Command::new(binary).arg("-c").arg(file))?;
        let mut server = Server { process, address, start: Duration::ZERO, own_dir: None };
        server.wait_for_listener(address)?;
        server.start = began.elapsed();
        Ok(server)
    }

    /// Returns when the server accepts connections on `address`.
    pub fn wait_for_listener(&mut self, address: SocketAddr) -> Fallible<()> {
        let began = Instant::now();
        while TcpStream::connect(address).is_err() {
            self.check_running()?;
            if began.elapsed() > Duration::from_secs(600) {
                return Err("the server does not listen".into());
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Fails if the process has ended.
    pub fn check_running(&mut self) -> Fallible<()> {
        self.process
            .try_wait()?
            .map_or(Ok(()), |status| Err(format!("the server has ended: {status}").into()))
    }

    /// A new client that can send requests.
    pub fn client(&self) -> Fallible<Connection> {
        Connection::requester(&self.address.to_string())
    }

    /// The user and system time in seconds, or 0 if the system does not tell.
    pub fn cpu(&self) -> f64 {
        loadgen::cpu_seconds(&[self.process.pid()]).unwrap_or(0.0)
    }

    /// Resident KiB, or 0 if the process has ended.
    pub fn resident(&self) -> u64 {
        self.process.resident_bytes().unwrap_or(0) / 1024
    }

    /// Sends a signal that is named without its prefix, such as `TERM`.
    pub fn signal(&self, name: &str) -> Fallible<()> {
        Ok(self.process.signal(name)?)
    }

    pub fn stop(mut self) -> Fallible<()> {
        self.signal("TERM")?;
        self.process.wait()?;
        Ok(())
    }
}

/// The request that creates a stream. `config` is empty or begins with a comma.
pub fn stream(name: &str, storage: &str, config: &str) -> (String, String) {
    let subjects = format!(r#""name":"{name}","subjects":["{name}.>"]"#);
    let body = format!(r#"{{{subjects},"storage":"{storage}"{config}}}"#);
    (format!("$JS.API.STREAM.CREATE.{name}"), body)
}
