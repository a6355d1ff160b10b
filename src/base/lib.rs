//! The parts that need no running server: configuration, keys and tokens, TLS, logging, and the
//! process.
//!
//! Start with [`config`], which turns files and flags into the options that all higher crates read.

#![warn(unreachable_pub)]

// First, so that its macros are in scope in the other modules.
#[macro_use]
pub mod logging;

pub mod advertise;
pub mod closed;
pub mod config;
pub mod credentials;
pub mod encoding;
pub mod format;
pub mod histogram;
pub mod http;
pub mod identity;
pub mod info;
pub mod jwt;
pub mod listen;
pub mod lookup;
pub mod nkey;
pub mod ocsp;
pub mod oidc;
pub mod process;
pub mod progress;
pub mod runbook;
pub mod thread_pool;
pub mod tls;
