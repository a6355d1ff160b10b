//! The top-level server and its lifecycle: startup, reload and shutdown.

pub mod backup_tool;
pub mod build_output;
pub mod embed;
mod error;
mod launch;
mod ports;
pub mod reload;
mod replace;
mod start;
pub mod startup;
mod stop;
pub mod store_tool;
mod tpm;

pub use error::{ReloadError, StartError};
pub use launch::Launch;

use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_connections::server::ServerConnections;
use nats_core::server::ServerCore;
use nats_services::operator::loader::{self, Applier};
use nats_services::operator::resolver::Resolver;
use nats_services::server::ServerServices;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// A server. It owns the lower layers, and starts, reloads and stops them.
pub struct Server {
    services: Arc<ServerServices>,
    /// Held during a reload.
    reloading: Mutex<()>,
    launch: OnceLock<Launch>,
    /// The account resolver, until its thread takes it over.
    resolver: Mutex<Option<Resolver>>,
    /// The system account's claims are still to be fetched.
    bootstraps: bool,
}

impl Server {
    /// Creates a server that does not listen yet. The options must be validated and have their
    /// defaults applied.
    ///
    /// # Errors
    /// The system provides no randomness for the server's keys, the configured system account does
    /// not exist, or certificates are unusable.
    pub fn new(options: Arc<Options>, log: Arc<Logger>) -> Result<Arc<Server>, StartError> {
        let core = ServerCore::new(options.clone(), log.clone())?;
        let connections = ServerConnections::new(core.clone())?;

        let authenticator = core.authenticator();
        let mut resolver = None;
        let mut bootstraps = false;
        if let Some(operators) = authenticator.operators() {
            let now = jiff::Timestamp::now().as_second();
            resolver = Resolver::open(&options, now)?;
            if let Some(resolver) = &mut resolver {
                let applier = Applier {
                    accounts: core.account_registry(),
                    operators,
                    log: &log,
                    cluster: &options.cluster.name,
                    now,
                };
                let single = options.operators.len() == 1;
                bootstraps = loader::prepare_system_account(&applier, resolver, single)?;
            }
        }

        Ok(Arc::new(Server {
            services: ServerServices::new(connections),
            reloading: Mutex::new(()),
            launch: OnceLock::new(),
            resolver: Mutex::new(resolver),
            bootstraps,
        }))
    }

    /// The services layer.
    pub fn services(&self) -> &Arc<ServerServices> {
        &self.services
    }

    /// The connections layer.
    pub fn connections(&self) -> &Arc<ServerConnections> {
        self.services.connections()
    }

    /// The core layer.
    pub fn core(&self) -> &Arc<ServerCore> {
        self.services.core()
    }

    /// How the process was started, if that is known.
    pub fn launch(&self) -> Option<&Launch> {
        self.launch.get()
    }

    /// Records how the process was started.
    pub fn set_launch(&self, launch: Launch) {
        // A process is started once.
        let _ = self.launch.set(launch);
    }
}
