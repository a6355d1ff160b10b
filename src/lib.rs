//! A drop-in replacement for the NATS server, which a Rust program can run inside itself.
//!
//! The API is the module [`embed`]. This starts a server on a free loopback port, and reads the
//! INFO that it sends to a new client:
//!
//! ```
//! use nats_server::embed::{Builder, Config};
//! use std::io::{BufRead, BufReader};
//! use std::net::TcpStream;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::from_text(r#"listen: "127.0.0.1:-1""#)?;
//! let server = Builder::new(config).start()?;
//!
//! let address = server.client_address().ok_or("no client port")?;
//! let mut line = String::new();
//! BufReader::new(TcpStream::connect(address)?).read_line(&mut line)?;
//! assert!(line.starts_with("INFO "));
//!
//! server.shutdown();
//! # Ok(())
//! # }
//! ```

#![warn(unreachable_pub)]

#[macro_use]
extern crate nats_base;

// Public only for the command and the tests, and may change. A plain `doc(hidden)` would also turn
// off `missing_docs`.
#[cfg_attr(doc, doc(hidden))]
pub mod server;

#[doc(inline)]
pub use server::embed;
