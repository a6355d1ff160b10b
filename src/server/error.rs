//! Startup errors.

use nats_base::advertise::HostPortError;
use nats_base::listen::ListenError;
use nats_services::monitor::service::MonitorError;
use parser::compat::quote::quote;
use std::io;

/// The reason why the server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener could not be opened; the text is what the Go server prints.
    #[error("Error listening on port: {}, {}", .0.address(), quote(&.0.to_string()))]
    Listen(ListenError),
    /// The monitoring port cannot be served.
    #[error("{0}")]
    Monitor(MonitorError),
    /// `client_advertise` is not a valid address.
    #[error("Error setting server INFO with ClientAdvertise value of {0}, err={1}")]
    Advertise(String, HostPortError),
    /// The accounts, TLS or another port could not be set up; the text is what the Go server
    /// prints.
    #[error("{0}")]
    Other(String),
    /// The Unix socket at that path could not be opened.
    #[error("Unable to listen on Unix socket {0}: {1}")]
    UnixSocket(String, io::Error),
    /// JetStream cannot run; the text is what the Go server prints.
    #[error("Can't start JetStream: {0}")]
    JetStream(String),
    /// The operating system failed to provide a thread, a poll instance or random bytes.
    #[error("{0}")]
    System(#[from] io::Error),
}

impl StartError {
    /// A hint for the operator on how to fix the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            StartError::Listen(e) => e.hint("-p, or `port` in the configuration"),
            StartError::Monitor(MonitorError::Listen(e)) => {
                e.hint("-m, or `http_port` in the configuration")
            }
            _ => None,
        }
    }
}
