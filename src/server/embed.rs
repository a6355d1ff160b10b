//! Embeds the server in another program; see docs/embedding.md.
//!
//! Unlike the `nats-server` command, nothing here changes process-wide state: signals, the panic
//! hook, the allocator, resource limits or the exit status.

#[doc(inline)]
pub use nats_base::config::options::Options;
#[doc(inline)]
pub use nats_base::config::options::auth::{
    ConnectionType, Permissions, ResponsePermission, SubjectPermission,
};
#[doc(inline)]
pub use nats_base::logging::Level;
#[doc(inline)]
pub use nats_base::tls::peer::Peer;
#[doc(inline)]
pub use nats_core::auth::custom::{Grant, LoginRequest};
#[doc(inline)]
pub use nats_core::auth::{ConnectOptions, SignatureError, verify_signature};

use super::Server;
use super::reload::reload_from;
use super::startup::{log_banner, log_configuration, log_options};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::report::Report;
use nats_base::config::validate::Finding;
use nats_base::config::validate::validate;
use nats_base::jwt::VerifiedClaims;
use nats_base::logging::{LogSink, Logger};
use nats_connections::server::Listener;
use nats_connections::worker::{ConnectionOrigin, ReactorMessage};
use nats_core::auth::Authenticator;
use nats_core::auth::custom::CustomAuthenticator;
use nats_services::monitor::healthz::{HealthzOptions, healthz};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

/// The polling interval of [`EmbeddedServer::wait_until_ready`].
const READY_INTERVAL: Duration = Duration::from_millis(10);

/// An error from parsing a configuration, starting or reloading. The text is the one that the
/// `nats-server` command prints.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    fn of(cause: impl fmt::Display) -> Error {
        Error(cause.to_string())
    }
}

/// A server configuration. Defaults and validation are applied at startup or on reload.
#[derive(Default)]
pub struct Config {
    /// The options, which the program may change.
    pub options: Options,
    /// The warnings from parsing the configuration, to be logged.
    report: Report,
}

impl From<Options> for Config {
    fn from(options: Options) -> Config {
        Config { options, report: Report::default() }
    }
}

impl Config {
    /// Reads a text in the syntax of a configuration file.
    ///
    /// # Errors
    /// The text has errors.
    pub fn from_text(text: &str) -> Result<Config, Error> {
        let mut options = Options { logtime: true, ..Options::default() };
        let report = options.load_text_with(&ProcessEnvironment, &VerifiedClaims, text);
        Ok(Config { options, report: report.map_err(Error::of)? })
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    /// The file cannot be read or has errors.
    pub fn from_file(path: &str) -> Result<Config, Error> {
        let mut options = Options { logtime: true, ..Options::default() };
        let report = options.load_file(&ProcessEnvironment, &VerifiedClaims, path);
        Ok(Config { options, report: report.map_err(Error::of)? })
    }

    fn validated(self, log: &Logger) -> Result<Options, Finding> {
        let Config { mut options, report } = self;
        for line in report.to_string().lines() {
            log_warn!(log, "{line}");
        }
        if !options.pid_file.is_empty() || !options.ports_file_dir.is_empty() {
            let text = "an embedded server has no pid_file and no ports_file_dir";
            return Err(Finding::new("pid_file|ports_file_dir", text));
        }

        options.apply_defaults();
        validate(&mut options, &VerifiedClaims)?;
        Ok(options)
    }
}

/// The settings for starting a server. A reload replaces only the configuration.
#[must_use]
pub struct Builder {
    config: Config,
    log: Option<LogSink>,
    authenticator: Option<CustomAuthenticator>,
}

impl Builder {
    /// A server with this [`Config`] or these [`Options`].
    pub fn new(config: impl Into<Config>) -> Builder {
        Builder { config: config.into(), log: None, authenticator: None }
    }

    /// Leaves the client port closed. Other listeners are opened only if they are configured.
    pub fn without_client_port(mut self) -> Builder {
        self.config.options.no_client_port = true;
        self
    }

    /// Passes the log to `sink` in place of the configured destination. The server's threads call
    /// `sink`, so `sink` must not block, panic or call the server.
    pub fn log(self, sink: impl Fn(Level, &str) + Send + Sync + 'static) -> Builder {
        Builder { log: Some(Box::new(sink)), ..self }
    }

    /// Authenticates clients with `decide` instead of the configured users, tokens and callouts.
    /// Returning `None` rejects the client. `decide` is called again on each reload. It runs on a
    /// reactor, so it must not block.
    pub fn authenticator(
        self,
        decide: impl Fn(&LoginRequest<'_>) -> Option<Grant> + Send + Sync + 'static,
    ) -> Builder {
        Builder { authenticator: Some(Arc::new(decide)), ..self }
    }

    /// Starts the server, and returns when it accepts clients.
    ///
    /// # Errors
    /// The configuration is invalid, or a port or the store cannot be opened. In that case,
    /// everything that was started is stopped again.
    pub fn start(self) -> Result<EmbeddedServer, Error> {
        super::build_output::install();
        let log = Arc::new(self.log.map_or_else(Logger::new, Logger::to_sink));
        log.configure(&log_options(&self.config.options)).map_err(Error::of)?;
        let options = Arc::new(self.config.validated(&log).map_err(Error::of)?);

        // From here on, an early return shuts down whatever has been started.
        let embedded =
            EmbeddedServer(Server::new(options.clone(), log.clone()).map_err(Error::of)?);
        let server = &embedded.0;

        if self.authenticator.is_some() {
            if server.core().authenticator().operators().is_some() {
                return Err(Error::of("a custom authenticator cannot be used in operator mode"));
            }
            let account = |name: Option<&str>| server.core().account_or_global(name);
            let configured = Authenticator::new(&options, account, server.core().internal_user());
            server.core().replace_options(
                options.clone(),
                Arc::new(configured.with_custom(self.authenticator)),
            );
        }

        log_banner(server.core(), &options, &log);
        server.start_profiling().map_err(Error::of)?;
        log_configuration(server.services(), &options, &log);
        server.start().map_err(Error::of)?;
        Ok(embedded)
    }
}

/// A running server. Dropping this value shuts the server down.
#[must_use]
pub struct EmbeddedServer(Arc<Server>);

impl EmbeddedServer {
    /// Returns the address of the client port, if the port is open.
    pub fn client_address(&self) -> Option<SocketAddr> {
        self.0.core().address()
    }

    /// The URL for a client on this machine, if the client port is open.
    pub fn client_url(&self) -> Option<String> {
        let mut address = self.client_address()?;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let scheme = if self.0.core().info().tls_required { "tls" } else { "nats" };
        Some(format!("{scheme}://{address}"))
    }

    /// Opens a connection of the type `IN_PROCESS`, which speaks the client protocol from INFO on.
    ///
    /// # Errors
    /// The server has stopped, or the system has no descriptors left.
    pub fn connect(&self) -> io::Result<UnixStream> {
        if !self.0.core().is_ready() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let (own, other) = eventloop::local_pair()?;
        let reactors = &self.0.connections().reactors;
        let reactor = reactors.get(reactors.choose()).ok_or(io::ErrorKind::ConnectionRefused)?;
        reactor.send(ReactorMessage::Adopt(
            ConnectionOrigin::Client(Listener::InProcess),
            own,
            eventloop::LOCAL_PEER,
        ));
        Ok(other)
    }

    /// Waits until `/healthz` would succeed: JetStream has recovered and, in a cluster, is current.
    ///
    /// # Errors
    /// Returns the remaining health error after `timeout`.
    pub fn wait_until_ready(&self, timeout: Duration) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            let (_, health) = healthz(self.0.services(), &HealthzOptions::default());
            if health.status == "ok" {
                return Ok(());
            }
            if began.elapsed() >= timeout
                || self.0.core().lifetime.sleep_unless_stopped(READY_INTERVAL)
            {
                return Err(Error(health.error));
            }
        }
    }

    /// Applies another configuration, by the rules of SIGHUP.
    ///
    /// # Errors
    /// The configuration is invalid, or changes an option that cannot be reloaded. In both cases
    /// nothing is changed.
    pub fn reload(&self, config: impl Into<Config>) -> Result<(), Error> {
        let mut config = config.into();
        config.options.no_client_port = self.0.core().options().no_client_port;
        reload_from(&self.0, || Ok(config.validated(&self.0.core().log)?)).map_err(Error::of)
    }

    /// Closes clients gradually, as lame duck mode does, then shuts down.
    pub fn lame_duck_shutdown(self) {
        self.0.lame_duck_shutdown();
    }

    /// Stops the server. When this returns, its ports and its store directory are free.
    pub fn shutdown(self) {
        drop(self);
    }
}

impl Drop for EmbeddedServer {
    fn drop(&mut self) {
        self.0.shutdown();
        for account in &self.0.core().accounts() {
            account.dissolve();
        }
    }
}
