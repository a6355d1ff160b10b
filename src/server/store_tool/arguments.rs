//! The command line of `nats-server store`. The doc comments are its help.

use clap::{Args, Parser, Subcommand};
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use jetstream_util::time::Timestamp;
use nats_base::config::literal::written_path;
use std::path::PathBuf;
use std::time::Duration;

const AFTER_HELP: &str = "\
Exit status: 0 if no damage was found, 1 if some was, 2 if the command failed.

Examples:
  nats-server store verify -c /etc/nats-server.conf
  nats-server store dump /var/lib/nats --stream ORDERS --subject 'orders.eu.>'
  nats-server store export /var/lib/nats --output saved";

/// Reads the store directory of a stopped server, and changes nothing in it.
#[derive(Parser)]
#[command(bin_name = "nats-server store", after_help = AFTER_HELP)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Show accounts, streams and consumers, with their sizes
    List(StoreArguments),
    /// Check every checksum, and name what is lost
    Verify(StoreArguments),
    /// Print messages, a RAFT log or the assignments as lines of JSON
    Dump(Dump),
    /// Write backups that `nats backup restore` loads
    Export(ExportArguments),
}

#[derive(Args)]
pub(super) struct StoreArguments {
    /// The server's store_dir, or the directory `jetstream` in it
    #[arg(required_unless_present = "config")]
    pub dir: Option<PathBuf>,
    /// Take the directory and its keys from the server's configuration
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<String>,
    /// Decrypt with the key in FILE
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Only this account
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
    /// Only this stream, or this orphan
    #[arg(long, value_name = "NAME")]
    pub stream: Option<String>,
    /// Leave out log entries that are not known to be committed
    #[arg(long)]
    pub committed: bool,
    /// Print JSON in place of tables and sentences
    #[arg(long)]
    pub json: bool,
}

#[derive(Args)]
pub(super) struct Dump {
    #[command(flatten)]
    pub source: StoreArguments,
    /// Only messages of this subject, which may have wildcards
    #[arg(long, value_parser = subject)]
    pub subject: Option<SubjectFilter>,
    /// Begin with this sequence, or this index of a log
    #[arg(long, value_name = "NUMBER")]
    pub from_seq: Option<u64>,
    /// Begin at this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    pub from_time: Option<Timestamp>,
    #[command(flatten)]
    pub end: End,
    /// Print this RAFT log: one that `list` names, or _meta_
    #[arg(long, value_name = "GROUP")]
    #[arg(conflicts_with_all = ["account", "stream", "subject", "from_time", "to_time"])]
    pub log: Option<String>,
    /// Print the assignments of the cluster's streams and consumers
    #[arg(long, conflicts_with_all = ["log", "subject", "from_seq", "from_time", "End"])]
    pub assignments: bool,
}

#[derive(Args)]
pub(super) struct ExportArguments {
    #[command(flatten)]
    pub source: StoreArguments,
    /// Write each backup to DIR/ACCOUNT/STREAM
    #[arg(short, long, value_name = "DIR", value_parser = written_path::<PathBuf>)]
    pub output: PathBuf,
    #[command(flatten)]
    pub end: End,
}

#[derive(Args)]
pub(super) struct End {
    /// End with this sequence
    #[arg(long, value_name = "NUMBER")]
    pub to_seq: Option<u64>,
    /// End at this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    pub to_time: Option<Timestamp>,
}

impl Command {
    pub(super) fn source(&self) -> &StoreArguments {
        match self {
            Command::List(source) | Command::Verify(source) => source,
            Command::Dump(Dump { source, .. })
            | Command::Export(ExportArguments { source, .. }) => source,
        }
    }
}

impl StoreArguments {
    pub(super) fn selects(&self, account: &str, stream: &str) -> bool {
        self.account.as_ref().is_none_or(|wanted| wanted == account)
            && self.stream.as_ref().is_none_or(|wanted| wanted == stream)
    }

    pub(super) fn selects_all(&self) -> bool {
        self.account.is_none() && self.stream.is_none()
    }
}

impl End {
    /// Returns the last sequence in the store that the arguments select.
    pub(super) fn in_store(&self, store: &mut dyn Store) -> StoreResult<StreamSequence> {
        let last = self.to_seq.map_or(StreamSequence::MAX, StreamSequence::new);
        let Some(time) = self.to_time else { return Ok(last) };
        let later = store.sequence_from_time(time.saturating_add(Duration::from_nanos(1)))?;
        Ok(last.min(later.previous()))
    }
}

fn subject(text: &str) -> Result<SubjectFilter, &'static str> {
    let is_valid = sublist::subject::is_valid_subject(text.as_bytes());
    if is_valid { Ok(SubjectFilter::new(text)) } else { Err("it is no subject") }
}
