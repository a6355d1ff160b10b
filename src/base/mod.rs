//! What needs no running server: configuration, keys and tokens, TLS, the log, the process.

// First, so that its macros are in scope in the other modules.
#[macro_use]
pub mod logging;

pub(crate) mod advertise;
pub mod closed;
pub mod config;
pub(crate) mod encoding;
pub(crate) mod format;
pub(crate) mod histogram;
pub mod http;
pub mod identity;
pub mod info;
pub mod jwt;
pub(crate) mod listen;
pub(crate) mod lookup;
pub mod nkey;
pub mod ocsp;
pub mod oidc;
pub mod process;
pub(crate) mod progress;
pub(crate) mod runbook;
pub(crate) mod thread_pool;
pub mod tls;
