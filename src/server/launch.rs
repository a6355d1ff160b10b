//! The process's command line, which a reload evaluates again, and the ports file.

use super::Server;
use nats_base::process::errno::PathError;
use nats_base::process::host;
use nats_base::process::ports_file::{self, Ports};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// How the process was started.
pub struct Launch {
    /// The arguments after the program's name.
    pub arguments: Vec<String>,
    /// The program's name.
    pub argv0: String,
    /// The path of the ports file, once it is written.
    ports_file: Mutex<Option<PathBuf>>,
}

impl Launch {
    /// Records the command line of the process.
    pub fn new(arguments: Vec<String>, argv0: String) -> Launch {
        Launch { arguments, argv0, ports_file: Mutex::new(None) }
    }
}

impl Server {
    /// Writes the ports file, if the options ask for one.
    pub fn write_ports_file(&self) {
        let options = self.core().options();
        let Some(launch) = self.launch() else { return };
        if options.ports_file_dir.is_empty() {
            return;
        }
        let directory = Path::new(&options.ports_file_dir);
        match self.write_ports_to(directory, launch) {
            Ok(path) => *launch.ports_file.lock() = Some(path),
            Err(e) => {
                let path = e.path.display();
                log_error!(self.core().log, "Error writing ports file ({path}): {e}");
            }
        }
    }

    fn write_ports_to(&self, directory: &Path, launch: &Launch) -> Result<PathBuf, PathError> {
        let interfaces = host::interface_addresses();
        let urls = |scheme: &str, address: Option<SocketAddr>| {
            address.map(|a| ports_file::urls(scheme, a, &interfaces)).unwrap_or_default()
        };

        let nats = if self.core().info().tls_required { "tls" } else { "nats" };
        let monitoring = if self.core().options().https_port.is_set() { "https" } else { "http" };
        let ports = Ports {
            nats: urls(nats, self.core().address()),
            monitoring: urls(monitoring, self.services().monitor_address()),
            profile: urls("http", self.services().profiling_address()),
            websocket: {
                let port = self.connections().websocket();
                let secure = port.is_some_and(|port| port.tls().is_some());
                urls(if secure { "wss" } else { "ws" }, port.and_then(|port| port.address()))
            },
            cluster: {
                let cluster = self.connections().cluster();
                let secure = cluster.is_some_and(|cluster| cluster.tls().is_some());
                let scheme = if secure { "tls" } else { "nats" };
                urls(scheme, cluster.map(|cluster| cluster.address()))
            },
        };

        let path = ports_file::path(directory, &launch.argv0, std::process::id());
        ports_file::write(&path, &ports)?;
        Ok(path)
    }

    /// Removes the ports file, if there is one.
    pub fn remove_ports_file(&self) {
        let Some(path) = self.launch().and_then(|launch| launch.ports_file.lock().take()) else {
            return;
        };
        if let Err(e) = ports_file::remove(&path) {
            let path = path.display();
            log_error!(self.core().log, "Error cleaning up ports file {path}: {e}");
        }
    }
}
