//! The errors of setting up gateways and leafnodes.

use nats_base::advertise::HostPortError;
use nats_base::tls::TlsError;

/// The reason why gateways or leafnodes cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// TLS cannot be used as configured.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The value of `advertise` is not a valid address.
    #[error("Error setting INFO with {option}.Advertise value of {advertise}, err={source}")]
    Advertise {
        /// The Go server's name for the block.
        option: &'static str,
        /// The configured value.
        advertise: String,
        /// The reason why the value is invalid.
        source: HostPortError,
    },
}
