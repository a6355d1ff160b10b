//! `nats-server store`: reads the directory of a stopped server (docs/store.md).
//! [`cluster::inspect`] does the reading; this module has the command line and the output.

mod arguments;
mod dump;
mod export;
mod list;
mod report;
mod session;

use arguments::{Arguments, Command};
use clap::Parser;
use jetstream_store::error::{RemoteError, StoreError};
use report::Report;
use session::OpenDirectory;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

/// The first command-line argument, which selects this tool.
pub const COMMAND: &str = "store";

const DAMAGE_STATUS: u8 = 1;
/// The exit status of a failed command, and of a mistake in the command line.
const FAILURE_STATUS: u8 = 2;

#[derive(Debug, thiserror::Error)]
enum Error {
    /// The command cannot carry out the request.
    #[error("{0}")]
    Refused(String),
    #[error("cannot write: {0}")]
    Output(#[from] io::Error),
    /// One stream or log cannot be read. This is reported as corruption, and the command continues
    /// with the next one.
    #[error("{0}")]
    Unreadable(#[from] cluster::inspect::Failure),
    /// Remote storage cannot be reached. Nothing is damaged, and the command fails.
    #[error("{0}")]
    Remote(RemoteError),
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Error {
        match error {
            StoreError::Remote(error) => Error::Remote(error),
            error => Error::Unreadable(error.into()),
        }
    }
}

/// Runs the tool. `arguments` begin with [`COMMAND`].
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    match execute(&Arguments::parse_from(arguments).command) {
        Ok(status) => status,
        // The reader, such as `head`, has closed the pipe.
        Err(Error::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            ExitCode::from(FAILURE_STATUS)
        }
        Err(error) => {
            // If standard error is closed, there is nowhere to report that.
            let _ = writeln!(io::stderr(), "nats-server store: {error}");
            ExitCode::from(FAILURE_STATUS)
        }
    }
}

fn execute(command: &Command) -> Result<ExitCode, Error> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut report = Report::default();
    let reads_messages = matches!(command, Command::Dump(_) | Command::Export(_));
    let session = OpenDirectory::open(command.source(), reads_messages, report.findings())?;
    let done = match command {
        Command::List(_) => list::list(&session, &mut report),
        Command::Verify(_) => list::verify(&session, &mut report),
        Command::Dump(wanted) => dump::dump(&session, wanted, report.findings(), &mut out),
        Command::Export(wanted) => export::export(&session, wanted, &mut report),
    };
    let closed = session.close(report.findings());

    // Print the report even after a failure, because its findings may explain the failure.
    out.flush()?;
    if done.is_err() || matches!(command, Command::Dump(_)) {
        report.print(command.source().json, &mut io::stderr())?;
    } else {
        report.print(command.source().json, &mut out)?;
    }
    done.and(closed)?;

    let is_sound = report.findings().damages().next().is_none();
    if is_sound && matches!(command, Command::Verify(source) if !source.json) {
        writeln!(out, "No damage was found.")?;
    }
    out.flush()?;
    Ok(if is_sound { ExitCode::SUCCESS } else { ExitCode::from(DAMAGE_STATUS) })
}
