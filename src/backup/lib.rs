//! `nats-server backup`: incremental backups with restore points, in a directory or an S3 bucket
//! (docs/restore-points.md; the format is in docs/internals/backups.md).
//!
//! This example decodes a restore point, which is stored as compressed JSON:
//!
//! ```
//! use jetstream_store::file::compression::StreamEncoder;
//! use nats_backup::Point;
//!
//! // The stream has the messages 1 and 3, which are both in one segment.
//! let json = r#"{
//!     "config": {"name": "ORDERS"},
//!     "state": {"messages": 2, "first_seq": 1, "last_seq": 3},
//!     "consumers": {},
//!     "live": "AQACAA==",
//!     "parts": [{"id": "0123456789abcdef01234567", "first": 1, "last": 3, "level": 0}],
//!     "has_fingerprints": false
//! }"#;
//! let (mut encoder, mut object) = (StreamEncoder::default(), Vec::new());
//! encoder.write(json.as_bytes(), &mut object);
//! encoder.finish(&mut object);
//!
//! let point = Point::decode(&object).unwrap();
//! assert_eq!(point.stream(), "ORDERS");
//! assert_eq!(Point::decode(&point.encode().unwrap()).unwrap(), point);
//! ```
//!
//! The command is an ordinary blocking client of the snapshot and restore API, so it also works
//! with the Go server. Start with `save`, which turns a snapshot into segments and a [`Point`], and
//! `join`, which turns a point into a backup again. `repository` names, encrypts and stores the
//! objects, `nats` is the client, and `commands` applies each command to the selected streams.

mod archive;
mod arguments;
mod commands;
mod error;
mod join;
mod json;
pub mod lines;
mod mirrored;
mod nats;
mod output;
mod point;
mod prune;
mod repository;
mod save;
mod verify;

#[cfg(test)]
mod tests;

pub use point::{Point, PointError};

use clap::Parser;
use jetstream_util::time::Timestamp;
use nats_s3::process_variable as variable;
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

/// The first command-line argument, which selects this command.
pub const COMMAND: &str = "backup";

/// Opens connections to a server in this process. Dropping the connector stops the server.
pub type Connector = Box<dyn Fn() -> std::io::Result<UnixStream>>;

/// Starts a server without ports that has its store in the given directory, for trial restores.
pub type StartServer = fn(&Path) -> Result<Connector, Box<dyn std::error::Error>>;

/// Runs the command. `arguments` begin with [`COMMAND`].
pub fn run(arguments: impl Iterator<Item = OsString>, start_server: StartServer) -> ExitCode {
    let arguments = arguments::Arguments::parse_from(arguments);
    ExitCode::from(commands::run(&arguments, start_server) as u8)
}

fn now() -> Timestamp {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Timestamp::from_nanos(0).saturating_add(elapsed)
}

fn random<const N: usize>() -> error::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = getrandom::fill(&mut bytes);
    filled.map_err(|error| error::Error::Refused(format!("no random numbers: {error}")))?;
    Ok(bytes)
}

/// Returns 24 random hexadecimal digits.
fn unique_id() -> error::Result<String> {
    Ok(data_encoding::HEXLOWER.encode(&random::<12>()?))
}

fn is_unique_id(text: &str) -> bool {
    text.len() == 24 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
