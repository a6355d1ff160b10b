//! The processes of one side. They serve many programs, each in accounts of its own.

use super::poll;
use super::wire::Wire;
use crate::mode::Side;
use rig::{ServerProcess, reserved_address};
use serde_json::json;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The numbers of the accounts. All have two digits, because the length of a name affects the
/// reported sizes.
pub const TENANTS: Range<usize> = 10..42;

/// One server or a cluster. Dropping it kills the processes and removes their files.
pub struct Servers {
    side: Side,
    /// Dropped before the directory.
    processes: Vec<ServerProcess>,
    directory: TempDir,
    addresses: Vec<SocketAddr>,
}

impl Servers {
    /// Starts servers with empty stores, and waits until they take streams.
    pub fn start(side: &Side) -> io::Result<Servers> {
        let mut addresses: Vec<_> = (0..2 * side.servers).map(|_| reserved_address()).collect();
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

    /// Returns the side that these servers were started for.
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
            process.signal("TERM")?;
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
        let excerpt = |(number, process): (usize, &ServerProcess)| {
            let log = process.log_lines_after(0);
            let panic = log.iter().position(|line| line.contains("panic"));
            let first = panic.unwrap_or(log.len().saturating_sub(LINES));
            let lines = log.iter().skip(first).take(LINES);
            lines.map(|line| format!("  n{number}: {line}\n")).collect::<Vec<_>>()
        };
        self.processes.iter().enumerate().flat_map(excerpt).collect()
    }

    fn launch(&mut self) -> io::Result<()> {
        for number in 0..self.side.servers {
            let mut command = Command::new(&self.side.binary);
            command.arg("-c").arg(self.file(number, "conf")).env("TZ", "UTC");
            self.processes.push(ServerProcess::spawn(&mut command)?);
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
