//! Why a server does not start.

use crate::base::advertise::HostPortError;
use crate::base::listen::ListenError;
use crate::services::monitor::service::MonitorError;
use std::io;

/// What went wrong at start.
#[derive(Debug)]
pub enum StartError {
    /// A listener could not be opened; the text is what the reference prints.
    Listen(ListenError),
    /// The accounts are inconsistent; the text is what the reference prints.
    Accounts(String),
    /// The monitoring port cannot be served.
    Monitor(MonitorError),
    /// `client_advertise` is not a valid address.
    Advertise(String, HostPortError),
    /// TLS is configured in a way that cannot work.
    Tls(String),
    /// The WebSocket port cannot be served; the text is what the reference prints.
    WebSocket(String),
    /// The port for routes cannot be opened; the text is what the reference prints.
    Routes(String),
    /// The MQTT port cannot be served; the text is what the reference prints.
    Mqtt(String),
    /// The port of the HTTP gateway could not be opened.
    HttpGateway(String),
    /// The Unix socket at that path could not be opened.
    UnixSocket(String, io::Error),
    /// JetStream cannot run; the text is what the reference prints.
    JetStream(String),
    /// The system refused a thread, a poll or randomness.
    System(io::Error),
}

impl std::fmt::Display for StartError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StartError::Listen(e) => {
                let quoted = parser::compat::quote::quote(e.to_string().as_bytes());
                write!(f, "Error listening on port: {}, {quoted}", e.address())
            }
            StartError::Accounts(text) => f.write_str(text),
            StartError::JetStream(text) => write!(f, "Can't start JetStream: {text}"),
            StartError::UnixSocket(path, e) => {
                write!(f, "Unable to listen on Unix socket {path}: {e}")
            }
            StartError::Monitor(e) => e.fmt(f),
            StartError::Advertise(text, e) => {
                let what = "Error setting server INFO with ClientAdvertise value of";
                write!(f, "{what} {text}, err={e}")
            }
            StartError::Tls(text)
            | StartError::WebSocket(text)
            | StartError::Routes(text)
            | StartError::HttpGateway(text)
            | StartError::Mqtt(text) => f.write_str(text),
            StartError::System(e) => e.fmt(f),
        }
    }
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

impl std::error::Error for StartError {}

impl From<io::Error> for StartError {
    fn from(e: io::Error) -> StartError {
        StartError::System(e)
    }
}
