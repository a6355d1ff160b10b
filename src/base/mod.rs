//! What needs no running server: configuration, keys and tokens, TLS, the log, the process.

pub mod advertise;
pub mod closed;
pub mod config;
pub mod encoding;
pub mod format;
pub mod histogram;
pub mod http;
pub mod identity;
pub mod info;
pub mod jwt;
pub mod listen;
pub mod logging;
pub mod nkey;
pub mod ocsp;
pub mod oidc;
pub mod process;
pub mod thread_pool;
pub mod tls;
