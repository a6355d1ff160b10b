//! `nats-server backup`. The crate [`nats_backup`] has the command; this module gives it a server for
//! its trial restores.

use super::embed::{Builder, Config};
use nats_backup::Connector;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

pub use nats_backup::COMMAND;

/// Runs the command. `arguments` begin with [`COMMAND`].
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    nats_backup::run(arguments, start_trial_server)
}

/// Starts a server whose limits admit any stream, even a stream whose `max_bytes` exceeds this
/// machine's disk.
fn start_trial_server(store: &Path) -> Result<Connector, Box<dyn std::error::Error>> {
    let text = format!(
        "max_payload: 64MB, max_pending: 256MB\n\
         jetstream {{ store_dir: {store:?}, max_file_store: {}, shards: 1 }}",
        1_u64 << 60
    );
    let config = Config::from_text(&text)?;
    let builder = Builder::new(config).without_client_port().log(|_, _| {});
    let server = builder.start()?;
    server.wait_until_ready(Duration::from_secs(60))?;
    Ok(Box::new(move || server.connect()))
}
