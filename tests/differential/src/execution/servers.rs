//! The processes of one side. They serve many programs, each in accounts of its own.

use super::poll;
use super::wire::Wire;
use crate::mode::Side;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{self, Child, Command};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// The numbers of the accounts. All have two digits, because names count in sizes.
pub const TENANTS: Range<usize> = 10..42;

/// One server or a cluster. Dropping it kills the processes and removes their files.
pub struct Servers {
    side: Side,
    directory: TempDir,
    addresses: Vec<SocketAddr>,
    processes: Vec<Child>,
}

impl Servers {
    /// Starts servers with empty stores, and waits until they take streams.
    pub fn start(side: &Side) -> io::Result<Servers> {
        let mut addresses = free_addresses(2 * side.servers)?;
        let routes = addresses.split_off(side.servers);
        let directory = tempfile::tempdir()?;
        let mut servers =
            Servers { side: side.clone(), directory, addresses, processes: Vec::new() };
        for number in 0..side.servers {
            fs::write(servers.file(number, "conf"), servers.configuration(number, &routes))?;
        }

        match servers.launch() {
            Ok(()) => Ok(servers),
            Err(error) => Err(io::Error::other(format!("{error}\n{}", servers.last_logs()))),
        }
    }

    /// Returns what these servers were started as.
    pub fn side(&self) -> &Side {
        &self.side
    }

    /// Connects to the first server.
    pub fn connect(&self, user: &str, name: &str) -> io::Result<Wire> {
        Wire::connect(self.addresses[0], user, name)
    }

    /// Stops all servers in order, and starts them on the same stores.
    pub fn restart(&mut self) -> io::Result<()> {
        for process in &self.processes {
            kill(Pid::from_raw(process.id().cast_signed()), Signal::SIGTERM)?;
        }
        for process in &mut self.processes {
            poll("a server to stop", || process.try_wait())?;
        }
        self.processes.clear();
        self.launch()
    }

    /// Returns the end of each server's log, or the start of its panic.
    pub fn last_logs(&self) -> String {
        const LINES: usize = 8;
        let excerpt = |number| {
            let log = fs::read_to_string(self.file(number, "log"));
            let log = log.unwrap_or_else(|error| error.to_string());
            let panic = log.lines().position(|line| line.contains("panic"));
            let first = panic.unwrap_or(log.lines().count().saturating_sub(LINES));
            let lines = log.lines().skip(first).take(LINES);
            lines.map(|line| format!("  n{number}: {line}\n")).collect::<Vec<_>>()
        };
        (0..self.side.servers).flat_map(excerpt).collect()
    }

    fn launch(&mut self) -> io::Result<()> {
        for number in 0..self.side.servers {
            let log = File::create(self.file(number, "log"))?;
            let mut command = Command::new(&self.side.binary);
            command.arg("-c").arg(self.file(number, "conf")).env("TZ", "UTC");
            self.processes.push(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        }

        let timeout = Duration::from_secs(2);
        let count = self.side.servers;
        let mut system = poll("a server to listen", || Ok(self.connect("System", "start").ok()))?;
        poll("healthy servers", || {
            let replies = system.gather("$SYS.REQ.SERVER.PING.HEALTHZ", b"", count, timeout)?;
            let healthy = replies.iter().filter(|reply| reply["data"]["status"] == "ok");
            Ok((healthy.count() == count).then_some(()))
        })?;

        // A healthy meta leader may not know yet that its peers can take streams.
        let mut spare = self.connect("Spare", "start")?;
        let config = json!({"name": "S", "num_replicas": count}).to_string();
        poll("a first stream", || {
            let replies = spare.gather("$JS.API.STREAM.CREATE.S", config.as_bytes(), 1, timeout)?;
            Ok(replies.iter().any(|reply| reply["config"].is_object()).then_some(()))
        })?;
        spare.request("$JS.API.STREAM.DELETE.S", "").map(drop)
    }

    fn configuration(&self, number: usize, routes: &[SocketAddr]) -> String {
        let accounts =
            |tenant: usize| include_str!("accounts.conf").replace("%%", &tenant.to_string());
        let accounts: String = TENANTS.map(accounts).collect();
        let mut text = format!(
            "server_name: n{number}
            listen: \"{address}\"
            jetstream {{store_dir: {store:?}, max_memory_store: 64MB, max_file_store: 1GB}}
            system_account: SYS
            accounts {{
              SYS {{users: [{{user: System, password: x}}]}}
              SPARE {{jetstream: enabled, users: [{{user: Spare, password: x}}]}}
              {accounts}
            }}\n",
            address = self.addresses[number],
            store = self.file(number, "store"),
        );
        if routes.len() > 1 {
            let urls: Vec<_> = routes.iter().map(|route| format!("nats://{route}")).collect();
            let own = routes[number];
            text += &format!(
                "cluster {{name: three, listen: \"{own}\", pool_size: 1, routes: {urls:?}}}\n"
            );
        }
        text
    }

    fn file(&self, number: usize, extension: &str) -> PathBuf {
        self.directory.path().join(format!("n{number}.{extension}"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            if let Err(error) = process.kill().and_then(|()| process.wait()) {
                eprintln!("server {} is left running: {error}", process.id());
            }
        }
    }
}

/// Returns ephemeral ports on a loopback address of their own, where other tests do not take them
/// while a server is down.
fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    let [.., high, low] = process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, 1 + NEXT.fetch_add(1, Ordering::Relaxed) % 254, high, low);
    let listeners: io::Result<Vec<_>> = (0..count).map(|_| TcpListener::bind((host, 0))).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}
