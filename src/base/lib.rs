//! The parts that need no running server: configuration, keys and tokens, TLS, logging, and the
//! process.
//!
//! This example reads a configuration, and finds two options that contradict each other:
//!
//! ```
//! use nats_base::config::claims::UnverifiedClaims;
//! use nats_base::config::environment::ProcessEnvironment;
//! use nats_base::config::{Options, validate::validate};
//!
//! let mut options = Options::default();
//! let text = "server_name: edge, max_payload: 2MB, max_pending: 1MB";
//! let report = options.load_text(&ProcessEnvironment, text).unwrap();
//! assert!(report.warnings.is_empty());
//! assert_eq!(options.server_name, "edge");
//! assert_eq!(options.max_payload, 2 << 20);
//!
//! options.apply_defaults();
//! let finding = validate(&mut options, &UnverifiedClaims).unwrap_err();
//! assert!(finding.to_string().contains("max_pending"));
//! ```
//!
//! Start with [`config`], which turns files and flags into the options that all higher crates read.

#![warn(unreachable_pub)]

// Declared first, so that its macros are in scope in the other modules.
#[macro_use]
pub mod logging;

pub mod advertise;
pub mod closed;
pub mod config;
pub mod credentials;
pub mod encoding;
pub mod files;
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
